//! Compares what the ledger's clients saw with the rows that exist.

use std::collections::BTreeMap;

use quorate_harness::Cluster;

use super::clients::{Key, Reply};
use super::faults::{InDoubt, Round};

/// Counts that must stay 0.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Failures {
    /// Success without exactly one row, 40001 with a row, a duplicate, or a wrong value.
    wrong_outcomes: usize,
    unknown_outcomes: usize,
    /// Errors other than 40001, after which a client reconnects.
    lost_sessions: usize,
    errors_at_begin_or_read: usize,
}

#[derive(Debug, Default)]
pub struct Audit {
    pub failures: Failures,
    requests: usize,
    /// Commits that were known to be in doubt, by the answer that their clients got.
    pub resolved_as_committed: usize,
    pub resolved_as_aborted: usize,
    pub reused_ids: usize,
    /// Reads that got 40001 because they might have crashed their server.
    reads_not_resent: usize,
}

impl Audit {
    /// Adds the replies of a round, and prints those that are failures.
    pub async fn add(&mut self, cluster: &Cluster, round: Round, doubt: &InDoubt, new: &[Reply]) {
        self.requests += new.len();
        self.reused_ids += doubt.reused_ids;
        self.failures.wrong_outcomes += count_wrong_outcomes(cluster, new).await;
        for Reply { key, step, result, message } in new {
            let (is_ok, is_aborted) = (result == "ok", result == "40001");
            if doubt.keys.contains(key) {
                self.resolved_as_committed += usize::from(is_ok);
                self.resolved_as_aborted += usize::from(is_aborted);
            }
            if is_ok || (is_aborted && (step == "insert" || step == "commit")) {
                continue;
            }
            // JDBC sends BEGIN together with a read.
            let reads = step == "read" || (step == "begin" && key.0.starts_with("jdbc/"));
            let is_suspect = message.contains("may have crashed its server");
            if is_aborted && reads && is_suspect && round.closes_connections() {
                self.reads_not_resent += 1;
                continue;
            }
            eprintln!("   {key:?}: {result} at {step}: {message}");
            self.failures.unknown_outcomes += usize::from(step == "commit");
            self.failures.lost_sessions += usize::from(!is_aborted);
            self.failures.errors_at_begin_or_read += usize::from(step == "begin" || step == "read");
        }
    }
}

/// Prints and counts the replies that the primary's rows contradict.
pub async fn count_wrong_outcomes(cluster: &Cluster, replies: &[Reply]) -> usize {
    let writes = replies.iter().filter(|reply| !reply.key.0.ends_with("/read"));
    let first = writes.map(|reply| reply.key.1).min().expect("the clients have written");
    let sql = format!("SELECT session, n, count(*) FROM ledger WHERE n >= {first} GROUP BY 1, 2");
    let conn = cluster.superuser(cluster.primary().await.index).await;
    let rows = conn.rows(&sql).await.expect("read the ledger");
    let number = |text: &str| text.parse::<u64>().expect("a number");
    let counts: BTreeMap<Key, u64> =
        rows.iter().map(|row| ((row[0].clone(), number(&row[1])), number(&row[2]))).collect();
    let mut wrong = 0;
    for reply in replies {
        let count = counts.get(&reply.key).copied().unwrap_or(0);
        let is_right = match (&*reply.step, &*reply.result) {
            (_, "mismatch") => false,
            ("commit", "ok") => count == 1,
            (_, "40001") => count == 0,
            ("commit", _) => count <= 1,
            _ => count == 0,
        };
        if !is_right {
            eprintln!("   wrong outcome: {count} rows after {reply:?}");
            wrong += 1;
        }
    }
    wrong
}
