//! Verifies the rows in the cluster against the outcomes that clients saw.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::client::{self, Conn};
use crate::cluster::Cluster;
use crate::journal::Outcome;
use crate::{HEAL_TIMEOUT, until};

/// Statistics of a successful verification.
#[derive(Debug, Clone)]
pub struct Verdict {
    /// Number of acknowledged rows.
    pub acknowledged: usize,
    /// Number of rows with an unknown outcome.
    pub unknown: usize,
    /// Number of refused rows.
    pub refused: usize,
    /// The longest time without an acknowledged row since the given moment.
    pub outage: Duration,
}

/// Verifies all rows. The cluster must be healthy and have no active writers.
///
/// - Every acknowledged row exists, with the epoch that acknowledged it.
/// - No refused row exists, and no row exists twice. Rows with an unknown outcome may or may not
///   exist.
/// - Every standby, once caught up, has exactly the rows of the primary.
/// - No two servers ever acknowledged writes at the same time.
pub async fn verify(cluster: &Cluster, since: Instant) -> Verdict {
    let writers = cluster.journal.writers.load(std::sync::atomic::Ordering::SeqCst);
    assert_eq!(writers, 0, "stop all writers before verifying their rows");
    let entries = cluster.journal.entries();
    if let Some(reason) = cluster.journal.find_split_brain() {
        panic!("split brain: {reason}");
    }
    let primary = cluster.primary().await;
    let on_primary = rows(&cluster.superuser(primary.index).await).await;
    let (mut acknowledged, mut unknown, mut refused) = (0, 0, 0);
    let mut violations = Vec::new();
    for entry in &entries {
        let stored = on_primary.get(&entry.id);
        match &entry.outcome {
            Outcome::Acknowledged { epoch, server } => {
                acknowledged += 1;
                if stored != Some(&(*epoch, server.clone())) {
                    violations.push(format!(
                        "acknowledged row is missing or differs, found {stored:?}: {entry:?}"
                    ));
                }
            }
            Outcome::Unknown(_) => unknown += 1,
            Outcome::Refused(_) => {
                refused += 1;
                if stored.is_some() {
                    violations
                        .push(format!("row is stored although its insert was refused: {entry:?}"));
                }
            }
        }
    }
    let count = violations.len();
    violations.truncate(10);
    assert!(violations.is_empty(), "{count} rows are wrong on {}: {violations:#?}", primary.member);
    for node in cluster.member_nodes().iter().filter(|n| n.index != primary.index) {
        wait_caught_up(cluster, primary.index, node.index).await;
        let on_standby = rows(&cluster.superuser(node.index).await).await;
        let missing: Vec<_> = on_primary.iter().filter(|r| !on_standby.contains_key(r.0)).collect();
        let extra: Vec<_> = on_standby.iter().filter(|r| !on_primary.contains_key(r.0)).collect();
        assert!(
            on_primary == on_standby,
            "{} differs from the primary {}: {} rows are missing and {} are extra, such as {:?}",
            node.member,
            primary.member,
            missing.len(),
            extra.len(),
            missing.first().or(extra.first())
        );
    }
    let outage = cluster.journal.longest_outage(since);
    Verdict { acknowledged, unknown, refused, outage }
}

/// Returns all rows by ID, and asserts that no ID occurs twice.
async fn rows(conn: &Conn) -> BTreeMap<i64, (u64, String)> {
    let rows = conn.rows("SELECT id, epoch, server FROM q_rows").await.expect("read q_rows");
    let mut all = BTreeMap::new();
    for row in rows {
        let [id, epoch, server] = row.as_slice() else { panic!("{row:?}") };
        let id = id.parse().expect("parse an integer");
        let twice = all.insert(id, (epoch.parse().expect("parse an integer"), server.clone()));
        assert_eq!(twice, None, "duplicate row {id}");
    }
    all
}

/// Waits until a standby has replayed up to the primary's current LSN.
pub async fn wait_caught_up(cluster: &Cluster, primary: usize, standby: usize) {
    let lsn = cluster.superuser(primary).await.must("SELECT pg_current_wal_lsn()").await;
    let conn = cluster.superuser(standby).await;
    let sql = format!("SELECT pg_last_wal_replay_lsn() >= '{lsn}'");
    let what = format!("{} has replayed WAL up to {lsn}", cluster.nodes[standby].member);
    until(&what, HEAL_TIMEOUT, || async { (conn.must(&sql).await == "t").then_some(()) }).await;
}
