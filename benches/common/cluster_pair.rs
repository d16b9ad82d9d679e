//! A managed cluster and an equivalent baseline cluster, to be measured alternately.

use quorate_harness::{Cluster, Conn, Endpoint, HEAL_TIMEOUT, Options, until};

use crate::baseline::BaselineCluster;
use crate::pgbench;
use crate::settings::ServerSettings;

/// Cluster under measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The managed cluster.
    Product,
    /// The baseline: PostgreSQL set up manually.
    Hand,
}

/// A managed and a baseline cluster with `pgbench` tables of the same size.
pub struct ClusterPair {
    /// The managed cluster: three nodes, quorum mode.
    pub cluster: Cluster,
    /// The baseline, with the managed primary's settings and a slot for each standby.
    pub baseline: BaselineCluster,
    /// Settings that still differ between the primaries or between one standby of each side: name,
    /// managed value, baseline value.
    pub differences: Vec<(String, String, String)>,
}

impl ClusterPair {
    /// Creates both clusters and leaves them running.
    pub async fn start(name: &str, scale: u32) -> ClusterPair {
        let cluster = vec!["crash_failovers_max = 1000".to_owned()];
        let options = Options { cluster, prepared: false, ..Options::shipped_timing() };
        let cluster = Cluster::start(name, &options).await;
        crate::prepare(&cluster).await;
        let primary = cluster.primary().await;
        let conn = cluster.superuser(primary.index).await;
        let settings = ServerSettings::query(&conn).await;
        let baseline = BaselineCluster::start_like(settings.clone()).await;
        let mut differences =
            settings.differences(&ServerSettings::query(&baseline.superuser().await).await);
        let standby = cluster.standbys().await[0].index;
        let managed_standby = ServerSettings::query(&cluster.superuser(standby).await).await;
        let baseline_standby =
            ServerSettings::query(&baseline.superuser_of(baseline.standby()).await).await;
        let is_listed = |name: &String| differences.iter().any(|(listed, ..)| listed == name);
        let more = managed_standby
            .differences(&baseline_standby)
            .into_iter()
            .filter(|(name, ..)| !is_listed(name));
        let more: Vec<_> = more.map(|(n, a, b)| (format!("{n} (standby)"), a, b)).collect();
        differences.extend(more);
        let pair = ClusterPair { cluster, baseline, differences };
        for side in [Side::Product, Side::Hand] {
            pgbench::initialize(&pair.endpoint(side).await, scale).await;
        }
        pair
    }

    /// Prints the settings that differ unexpectedly.
    pub fn print_differences(&self) {
        println!("\nSettings that differ (except names, paths and addresses)");
        for (name, product, baseline_value) in &self.differences {
            println!("  {name}: product {product:?}, baseline {baseline_value:?}");
        }
        if self.differences.is_empty() {
            println!("  none");
        }
    }

    /// Returns the endpoint of one side's primary.
    pub async fn endpoint(&self, side: Side) -> Endpoint {
        match side {
            Side::Product => self.cluster.primary().await.sql(),
            Side::Hand => self.baseline.endpoints().swap_remove(self.baseline.primary()),
        }
    }

    /// Connects to one side's primary as the superuser.
    pub async fn primary(&self, side: Side) -> Conn {
        match side {
            Side::Product => self.cluster.superuser(self.cluster.primary().await.index).await,
            Side::Hand => self.baseline.superuser().await,
        }
    }

    /// Connects to each standby of one side as the superuser.
    pub async fn standbys(&self, side: Side) -> Vec<Conn> {
        let mut conns = Vec::new();
        match side {
            Side::Product => {
                for node in self.cluster.standbys().await {
                    conns.push(self.cluster.superuser(node.index).await);
                }
            }
            Side::Hand => {
                for i in (0..3).filter(|i| *i != self.baseline.primary()) {
                    conns.push(self.baseline.superuser_of(i).await);
                }
            }
        }
        conns
    }

    /// Starts a stopped side and waits until both standbys acknowledge commits.
    pub async fn resume(&mut self, side: Side) {
        match side {
            Side::Product => {
                self.cluster.nodes.iter().for_each(|n| n.start());
                self.cluster.wait_healthy().await;
            }
            Side::Hand => self.baseline.start_stopped().await,
        }
    }

    /// Shuts down all processes of one side cleanly.
    pub async fn halt(&mut self, side: Side) {
        match side {
            Side::Product => {
                let [a, b, c] = self.cluster.nodes.as_slice() else {
                    panic!("expected three nodes")
                };
                tokio::join!(a.stop(), b.stop(), c.stop());
            }
            Side::Hand => self.baseline.stop().await,
        }
    }

    /// Resets one side to the initial state of every measurement: both standbys synchronous, no
    /// dead rows, an empty history table, all WAL replayed, a checkpoint on every server and no
    /// unsynced data.
    pub async fn reset_for_run(&self, side: Side) {
        if side == Side::Product {
            self.cluster.wait_healthy().await;
        }
        let primary = self.primary(side).await;
        primary.must("TRUNCATE pgbench_history").await;
        for table in ["accounts", "branches", "tellers", "history"] {
            primary.must(&format!("VACUUM ANALYZE pgbench_{table}")).await;
        }
        primary.must("CHECKPOINT").await;
        let end = primary.must("SELECT pg_current_wal_flush_lsn()").await;
        for standby in self.standbys(side).await {
            let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
            until("the standby has replayed all WAL", HEAL_TIMEOUT, || async {
                (standby.must(&replayed).await == "t").then_some(())
            })
            .await;
            // Creates a restartpoint at the primary's checkpoint.
            standby.must("CHECKPOINT").await;
        }
        let sync_standbys_sql = "SELECT count(*) FROM pg_stat_replication \
                          WHERE state = 'streaming' AND sync_state = 'quorum'";
        until("both standbys are synchronous", HEAL_TIMEOUT, || async {
            (primary.must(sync_standbys_sql).await == "2").then_some(())
        })
        .await;
        nix::unistd::sync();
    }
}
