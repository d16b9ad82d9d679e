//! List-append workload: clients append to and read lists in transactions, and the results must fit
//! a single order.
//!
//! Each value is appended once. So a read reveals the order of all earlier appends, and every later
//! read must extend it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_types::lock::MutexExt;

use crate::client::{APP_USER, Conn, Endpoint, application};
use crate::cluster::Cluster;
use crate::nemesis::Xorshift;

/// Interval between the transactions of one client.
const TRANSACTION_INTERVAL: Duration = Duration::from_millis(50);
/// Timeouts for connecting and for a response.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of lists in use at a time, and the number of values for which each is used.
const LISTS: u64 = 4;
const VALUES: u64 = 100;

const TABLE: &str = "CREATE TABLE q_lists (k bigint PRIMARY KEY, v bigint[] NOT NULL)";

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ListOp {
    Append(u64, u64),
    /// A read, with its result once known.
    Read(u64, Option<Vec<u64>>),
}

/// Outcome of a transaction as seen by its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TxnOutcome {
    Committed,
    Refused,
    Unknown,
}

#[derive(Debug, Clone)]
struct Transaction {
    client: usize,
    started: Instant,
    ended: Instant,
    ops: Vec<ListOp>,
    outcome: TxnOutcome,
}

/// Statistics of a history that passed the check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ListStats {
    /// Number of acknowledged transactions.
    pub done: usize,
    /// Number of values that were read and later lost, all from unacknowledged appends. PostgreSQL
    /// makes a commit visible if its session is terminated while it waits for standbys.
    pub vanished: usize,
}

/// The running clients and their recorded transactions.
pub struct ListWorkload {
    transactions: Arc<Mutex<Vec<Transaction>>>,
    stop: Arc<AtomicBool>,
    clients: Vec<tokio::task::JoinHandle<()>>,
    started: Instant,
}

impl ListWorkload {
    /// Starts `count` clients.
    pub async fn start(cluster: &Cluster, count: usize, seed: u64) -> ListWorkload {
        let conn = cluster.superuser(cluster.primary().await.index).await;
        conn.must(&format!("{TABLE}; GRANT ALL ON q_lists TO {APP_USER}")).await;
        let (transactions, stop) = (Arc::new(Mutex::default()), Arc::new(AtomicBool::new(false)));
        let values = Arc::new(AtomicU64::new(0));
        let client = |number| {
            let client = Client {
                number,
                endpoints: cluster.endpoints(),
                transactions: Arc::clone(&transactions),
                values: values.clone(),
                rng: Xorshift::new(seed + number as u64),
            };
            tokio::spawn(client.run(stop.clone()))
        };
        let clients = (0..count).map(client).collect();
        ListWorkload {
            transactions: Arc::clone(&transactions),
            stop,
            clients,
            started: Instant::now(),
        }
    }

    /// Stops the clients after their current transactions.
    pub async fn stop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        for client in self.clients.drain(..) {
            client.await.expect("the client task does not panic");
        }
    }

    /// Checks that all results fit one order and the current table contents, and otherwise
    /// describes the violation. The cluster must be healthy and the clients stopped.
    pub async fn check(&self, cluster: &Cluster) -> Result<ListStats, String> {
        let conn = cluster.superuser(cluster.primary().await.index).await;
        let rows = conn.rows("SELECT k, array_to_string(v, ' ') FROM q_lists").await;
        let rows = rows.map_err(|error| error.to_string())?;
        let last: BTreeMap<u64, Vec<u64>> =
            rows.iter().map(|row| (number(&row[0]), numbers(&row[1]))).collect();
        check(&self.transactions.lock_unpoisoned(), &last)
    }

    /// Returns the history in the input format of the Elle checker (`--model list-append`).
    pub fn history(&self) -> String {
        let transactions = self.transactions.lock_unpoisoned();
        let nanos = |at: Instant| at.saturating_duration_since(self.started).as_nanos();
        let mut lines: Vec<(u128, usize, &str, String)> = Vec::new();
        for transaction in transactions.iter() {
            let invoked = transaction.ops.iter().map(|part| match part {
                ListOp::Read(list, _) => ListOp::Read(*list, None),
                append => append.clone(),
            });
            let (end, parts) = match transaction.outcome {
                TxnOutcome::Committed => ("ok", transaction.ops.clone()),
                TxnOutcome::Refused => ("fail", invoked.clone().collect()),
                TxnOutcome::Unknown => ("info", invoked.clone().collect()),
            };
            let client = transaction.client;
            lines.push((
                nanos(transaction.started),
                client,
                "invoke",
                edn(&invoked.collect::<Vec<_>>()),
            ));
            lines.push((nanos(transaction.ended), client, end, edn(&parts)));
        }
        lines.sort();
        let mut out = String::new();
        for (index, (time, client, kind, value)) in lines.iter().enumerate() {
            let _ = writeln!(
                out,
                "{{:index {index} :time {time} :type :{kind} :process {client} :f :txn :value {value}}}"
            );
        }
        out
    }
}

fn edn(parts: &[ListOp]) -> String {
    let one = |part: &ListOp| match part {
        ListOp::Append(list, value) => format!("[:append {list} {value}]"),
        ListOp::Read(list, None) => format!("[:r {list} nil]"),
        ListOp::Read(list, Some(values)) => {
            let values: Vec<String> = values.iter().map(ToString::to_string).collect();
            format!("[:r {list} [{}]]", values.join(" "))
        }
    };
    format!("[{}]", parts.iter().map(one).collect::<Vec<_>>().join(" "))
}

fn number(text: &str) -> u64 {
    text.parse().expect("parse an integer")
}

fn numbers(text: &str) -> Vec<u64> {
    text.split_ascii_whitespace().map(number).collect()
}

/// Checks the transactions against `last`, the final contents of the lists.
fn check(
    transactions: &[Transaction],
    last: &BTreeMap<u64, Vec<u64>>,
) -> Result<ListStats, String> {
    // Final index of each value in its list.
    let mut indexes: BTreeMap<u64, usize> = BTreeMap::new();
    for (list, values) in last {
        for (at, value) in values.iter().enumerate() {
            if indexes.insert(*value, at).is_some() {
                return Err(format!("{value} appears twice in list {list}: {values:?}"));
            }
        }
    }
    let mut open = BTreeSet::new();
    for transaction in transactions {
        for part in &transaction.ops {
            let ListOp::Append(list, value) = part else { continue };
            match (transaction.outcome, indexes.contains_key(value)) {
                (TxnOutcome::Committed, false) => {
                    return Err(format!(
                        "committed value {value} is not in list {list}: {transaction:?}"
                    ));
                }
                (TxnOutcome::Refused, true) => {
                    return Err(format!(
                        "{value} is stored although its append was refused: {transaction:?}"
                    ));
                }
                (TxnOutcome::Unknown, false) => drop(open.insert(*value)),
                _ => {}
            }
        }
    }
    // For each list, the lengths it is known to have had, and since when.
    let mut known: BTreeMap<u64, Vec<(Instant, usize)>> = BTreeMap::new();
    // Each read with the length that it saw.
    let mut reads = Vec::new();
    let mut stats = ListStats::default();
    for transaction in
        transactions.iter().filter(|transaction| transaction.outcome == TxnOutcome::Committed)
    {
        stats.done += 1;
        for part in &transaction.ops {
            let (list, length) = match part {
                ListOp::Append(list, value) => (list, indexes.get(value).map_or(0, |at| at + 1)),
                ListOp::Read(_, None) => continue,
                ListOp::Read(list, Some(values)) => {
                    let lasting: Vec<u64> =
                        values.iter().copied().filter(|value| !open.contains(value)).collect();
                    stats.vanished += values.len() - lasting.len();
                    let end = last.get(list).map(Vec::as_slice).unwrap_or_default();
                    if !end.starts_with(&lasting) {
                        return Err(format!(
                            "list {list} became {end:?}, contradicting {transaction:?}"
                        ));
                    }
                    reads.push((*list, lasting.len(), transaction));
                    (list, lasting.len())
                }
            };
            known.entry(*list).or_default().push((transaction.ended, length));
        }
    }
    for marks in known.values_mut() {
        marks.sort();
        let mut longest = 0;
        for (_, length) in marks {
            longest = longest.max(*length);
            *length = longest;
        }
    }
    for (list, seen, transaction) in reads {
        let marks = known.get(&list).map(Vec::as_slice).unwrap_or_default();
        let before = marks.partition_point(|(at, _)| *at < transaction.started);
        let length = before.checked_sub(1).map_or(0, |at| marks[at].1);
        if seen < length {
            return Err(format!(
                "stale read: list {list} had {length} values before the start of {transaction:?}"
            ));
        }
    }
    Ok(stats)
}

struct Client {
    number: usize,
    endpoints: Vec<Endpoint>,
    transactions: Arc<Mutex<Vec<Transaction>>>,
    /// Counter for the next value, which also selects the lists in use.
    values: Arc<AtomicU64>,
    rng: Xorshift,
}

impl Client {
    async fn run(mut self, stop: Arc<AtomicBool>) {
        let config = application(&self.endpoints, true);
        let mut held: Option<Conn> = None;
        while !stop.load(Ordering::SeqCst) {
            let started = Instant::now();
            let conn = match held.take().filter(|conn| !conn.is_closed()) {
                Some(conn) => Some(conn),
                None => tokio::time::timeout(CONNECT_TIMEOUT, Conn::open(&config))
                    .await
                    .ok()
                    .and_then(Result::ok),
            };
            if let Some(conn) = conn
                && self.transact(&conn).await != TxnOutcome::Unknown
            {
                held = Some(conn);
            }
            tokio::time::sleep(TRANSACTION_INTERVAL.saturating_sub(started.elapsed())).await;
        }
    }

    fn random_ops(&mut self) -> Vec<ListOp> {
        let count = 1 + self.rng.below(3);
        let one = |_| {
            let value = self.values.fetch_add(1, Ordering::SeqCst);
            let list = value / (LISTS * VALUES) * LISTS + self.rng.below(LISTS);
            match self.rng.below(2) {
                0 => ListOp::Read(list, None),
                _ => ListOp::Append(list, value),
            }
        };
        (0..count).map(one).collect()
    }

    async fn transact(&mut self, conn: &Conn) -> TxnOutcome {
        let mut parts = self.random_ops();
        let mut sql = "BEGIN ISOLATION LEVEL SERIALIZABLE;".to_owned();
        for part in &parts {
            let _ = match part {
                ListOp::Append(list, value) => write!(
                    sql,
                    "INSERT INTO q_lists VALUES ({list}, ARRAY[{value}]) \
                     ON CONFLICT (k) DO UPDATE SET v = q_lists.v || excluded.v;"
                ),
                ListOp::Read(list, _) => write!(
                    sql,
                    "SELECT coalesce((SELECT array_to_string(v, ' ') FROM q_lists WHERE k = {list}), '');"
                ),
            };
        }
        sql.push_str("COMMIT");
        conn.take_notices();
        let started = Instant::now();
        let answer = tokio::time::timeout(RESPONSE_TIMEOUT, conn.rows(&sql)).await;
        let ended = Instant::now();
        let end = match answer {
            // A notice means that the commit did not wait for standbys.
            Ok(Ok(_)) if !conn.take_notices().is_empty() => TxnOutcome::Unknown,
            Ok(Ok(rows)) => {
                let reads = parts.iter_mut().filter_map(|part| match part {
                    ListOp::Read(_, read) => Some(read),
                    ListOp::Append(..) => None,
                });
                for (read, row) in reads.zip(rows) {
                    *read = Some(numbers(&row[0]));
                }
                TxnOutcome::Committed
            }
            Ok(Err(error)) if error.as_db_error().is_some_and(|e| e.severity() == "ERROR") => {
                // The transaction failed either way. If the rollback fails too, the connection is
                // unusable.
                let _ = tokio::time::timeout(RESPONSE_TIMEOUT, conn.rows("ROLLBACK")).await;
                TxnOutcome::Refused
            }
            _ => TxnOutcome::Unknown,
        };
        let transaction =
            Transaction { client: self.number, started, ended, ops: parts, outcome: end };
        self.transactions.lock_unpoisoned().push(transaction);
        end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history_of(parts: &[(u64, u64, ListOp, TxnOutcome)]) -> Vec<Transaction> {
        let zero = Instant::now();
        let at = |ms: &u64| zero + Duration::from_millis(*ms);
        let one = |(started, ended, part, end): &(u64, u64, ListOp, TxnOutcome)| Transaction {
            client: 0,
            started: at(started),
            ended: at(ended),
            ops: vec![part.clone()],
            outcome: *end,
        };
        parts.iter().map(one).collect()
    }

    #[test]
    fn inconsistent_histories_are_detected() {
        use TxnOutcome::{Committed, Refused, Unknown};
        let append = |value| ListOp::Append(1, value);
        let read = |values: &[u64]| ListOp::Read(1, Some(values.to_vec()));
        type Case = (&'static str, Vec<(u64, u64, ListOp, TxnOutcome)>, &'static [u64]);
        let table: [Case; 10] = [
            ("", vec![(0, 1, append(7), Committed), (2, 3, read(&[7]), Committed)], &[7]),
            // Concurrent transactions may have either order.
            ("", vec![(0, 5, append(7), Committed), (2, 3, read(&[]), Committed)], &[7]),
            ("", vec![(0, 1, append(7), Unknown), (0, 1, append(8), Unknown)], &[8]),
            ("", vec![(0, 1, append(7), Unknown), (2, 3, read(&[7]), Committed)], &[8]),
            ("is not in list", vec![(0, 1, append(7), Committed)], &[]),
            ("was refused", vec![(0, 1, append(7), Refused)], &[7]),
            ("twice", vec![(0, 1, append(7), Committed)], &[7, 7]),
            ("became", vec![(0, 1, read(&[8]), Committed)], &[7, 8]),
            (
                "had 1 values",
                vec![(0, 1, append(7), Committed), (2, 3, read(&[]), Committed)],
                &[7],
            ),
            (
                "had 2 values",
                vec![(0, 1, read(&[7, 8]), Committed), (2, 3, read(&[7]), Committed)],
                &[7, 8],
            ),
        ];
        for (wrong, parts, last) in table {
            let found = check(&history_of(&parts), &BTreeMap::from([(1, last.to_vec())]));
            match wrong {
                "" => assert!(found.is_ok(), "{found:?}"),
                _ => {
                    assert!(found.as_ref().is_err_and(|reason| reason.contains(wrong)), "{found:?}")
                }
            }
        }
    }
}
