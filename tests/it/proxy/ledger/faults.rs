//! The ledger's faults, and the ways to have a commit of every writer in doubt when one strikes.

use quorate_harness::nemesis::{self, Xorshift};
use quorate_harness::{Cluster, Conn, Node, STEP_TIMEOUT, until};

use super::clients::{Clients, Key};
use crate::proxy::proxy;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The primary's postmaster is killed.
    Crash,
    /// The primary's host loses power, without closing a connection.
    HostLost,
    /// The primary is cut off from all nodes, but the proxy still reaches PostgreSQL.
    Partition,
    /// The host of this standby, 0 or 1, loses power.
    StandbyLost(usize),
}

/// The state of the writers' commits when the fault strikes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Commits {
    /// Whatever the sessions happen to do.
    Random,
    /// Committed on the primary, which sends no more WAL.
    Unreplicated,
    /// Acknowledged by a standby, but the replies to the proxy are dropped.
    Replicated,
}

/// When the proxy gets to look up the outcomes. It is frozen until then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lookup {
    Immediate,
    /// After other transactions have committed under the IDs of the lost ones.
    AfterReuse,
    /// After that, and after the loss of the new primary's host.
    AfterSecondFailover,
}

#[derive(Debug, Clone, Copy)]
pub struct Round(pub Fault, pub Commits, pub Lookup);

/// The commits that a round is known to have put in doubt.
#[derive(Default)]
pub struct InDoubt {
    pub keys: Vec<Key>,
    /// Number of their transaction IDs that the new primary assigned again before the lookup.
    pub reused_ids: usize,
}

impl Round {
    pub fn random(rng: &mut Xorshift) -> Round {
        let fault = match rng.below(10) {
            0 => Fault::StandbyLost(rng.below(2) as usize),
            1..=3 => Fault::Crash,
            4..=6 => Fault::Partition,
            _ => Fault::HostLost,
        };
        let commits = match rng.below(4) {
            0 if fault.hits_primary() => Commits::Unreplicated,
            1 if fault.hits_primary() => Commits::Replicated,
            _ => return Round(fault, Commits::Random, Lookup::Immediate),
        };
        let lookup = match rng.below(5) {
            0 => Lookup::AfterSecondFailover,
            1 | 2 => Lookup::AfterReuse,
            _ => Lookup::Immediate,
        };
        Round(fault, commits, lookup)
    }

    /// Whether the proxy may see a server close a connection. The statement in flight may then be
    /// the cause, so it gets 40001 instead of another server.
    pub fn closes_connections(self) -> bool {
        matches!(self, Round(Fault::Crash | Fault::Partition, ..))
            || self.2 == Lookup::AfterSecondFailover
    }

    /// Runs the round on a healthy cluster, and leaves it healthy.
    pub async fn run(self, cluster: &Cluster, entry: &Node, clients: &mut Clients) -> InDoubt {
        let Round(fault, commits, lookup) = self;
        let (mut in_doubt, mut xids) = (InDoubt::default(), Vec::new());
        let epoch = cluster.wait_healthy().await.epoch();
        let mut node = match fault {
            Fault::StandbyLost(i) => cluster.standbys().await[i],
            _ => cluster.primary().await,
        };
        let mut frozen = None;
        if commits != Commits::Random {
            let conn = cluster.superuser(node.index).await;
            frozen = nemesis::inject(cluster, node, nemesis::Fault::WalsendersFrozen, 0, &[]).await;
            xids = wait_for_waiting_commits(&conn, clients.pending_writes().len()).await;
            in_doubt.keys = clients.pending_writes();
            if commits == Commits::Replicated {
                let (host, port) = (&entry.host, node.sql().port);
                filter(
                    cluster,
                    node,
                    &format!("-A OUTPUT -d {host} -p tcp --sport {port} -j DROP"),
                );
                frozen.take().expect("the walsenders are frozen").end(cluster, &[]).await;
                wait_for_waiting_commits(&conn, 0).await;
            }
        }

        let proxy = proxy(entry).await;
        if lookup != Lookup::Immediate {
            proxy.freeze().await;
        }
        fault.inject(cluster, node, entry).await;
        if let Some(frozen) = frozen {
            frozen.end(cluster, &[]).await;
        }
        if fault.hits_primary() {
            cluster.wait_for_new_epoch(epoch).await;
        }
        if fault == Fault::Crash {
            // The crashed member may be the primary again.
            cluster.network().heal(node.index);
        }
        if lookup != Lookup::Immediate {
            in_doubt.reused_ids = reuse_ids(cluster, &xids).await;
        }
        if lookup == Lookup::AfterSecondFailover {
            let epoch = repair(cluster, node).await;
            node = cluster.primary().await;
            Fault::HostLost.inject(cluster, node, entry).await;
            cluster.wait_for_new_epoch(epoch).await;
        }
        proxy.thaw();
        // A session's first success may be a reply from before the fault.
        clients.wait_for_successes(2).await;
        repair(cluster, node).await;
        in_doubt
    }
}

impl Fault {
    fn hits_primary(self) -> bool {
        !matches!(self, Fault::StandbyLost(_))
    }

    async fn inject(self, cluster: &Cluster, node: &Node, entry: &Node) {
        match self {
            Fault::Crash => node.tree().postmaster().kill().await,
            Fault::HostLost | Fault::StandbyLost(_) => {
                cluster.network().unplug(node.index);
                node.kill_everything().await;
            }
            Fault::Partition => {
                let (host, port) = (&entry.host, node.sql().port);
                filter(
                    cluster,
                    node,
                    &format!("-A INPUT -s {host} -p tcp --dport {port} -j ACCEPT"),
                );
                filter(
                    cluster,
                    node,
                    &format!("-A OUTPUT -d {host} -p tcp --sport {port} -j ACCEPT"),
                );
                cluster.network().cut_from_peers(node.index);
            }
        }
    }
}

fn filter(cluster: &Cluster, node: &Node, rule: &str) {
    cluster.network().filter(node.index, rule).expect("iptables");
}

/// Ends the faults of a node. Returns the epoch once the cluster is healthy.
async fn repair(cluster: &Cluster, node: &Node) -> u64 {
    cluster.network().heal(node.index);
    if node.exit_status().is_some() {
        node.start();
    }
    cluster.wait_healthy().await.epoch()
}

/// Waits until exactly `count` clients wait for a standby, and returns their transaction IDs.
async fn wait_for_waiting_commits(conn: &Conn, count: usize) -> Vec<u64> {
    let sql = "SELECT backend_xid FROM pg_stat_activity \
               WHERE wait_event = 'SyncRep' AND usename = 'app' AND backend_xid IS NOT NULL";
    until(&format!("{count} commits wait for a standby"), STEP_TIMEOUT, || async {
        let rows = conn.rows(sql).await.expect("list the waiting commits");
        let xids = rows.iter().map(|row| row[0].parse().expect("a transaction ID"));
        (rows.len() == count).then(|| xids.collect())
    })
    .await
}

/// Commits on the primary until it has passed all of `xids`. Returns how many of them it assigned.
async fn reuse_ids(cluster: &Cluster, xids: &[u64]) -> usize {
    let sql = "INSERT INTO filler DEFAULT VALUES RETURNING pg_current_xact_id()";
    let conn = cluster.superuser(cluster.primary().await.index).await;
    let mut reused = 0;
    loop {
        let insert = || async { conn.rows(sql).await.ok()?[0][0].parse::<u64>().ok() };
        let xid = until("the new primary accepts writes", STEP_TIMEOUT, insert).await;
        reused += usize::from(xids.contains(&xid));
        if xids.iter().all(|old| *old <= xid) {
            return reused;
        }
    }
}
