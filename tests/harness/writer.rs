//! Clients that write rows continuously.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::client::{Conn, Endpoint, application};
use crate::journal::{Entry, Journal, Outcome};
use crate::proxy_clients::HELD_STATEMENT_TIMEOUT;

/// How a writer connects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// A new connection for every row, to the first host that accepts writes. It costs ten times as
    /// much as [`Mode::Held`], so use it where new logins are the subject.
    Fresh,
    /// One long-lived connection to the first host that accepts writes, replaced after any error.
    Held,
    /// One long-lived connection with session state: every row needs a setting and a prepared
    /// statement.
    Stateful,
    /// One long-lived connection to a fixed host, which writes only while that host accepts writes.
    /// It shows which servers would acknowledge a write, regardless of routing.
    Probe,
}

/// Interval between rows on a long-lived connection.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// Interval of the per-server probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// Shortest interval between logins. Each starts a backend on every host that it tries.
const LOGIN_INTERVAL: Duration = Duration::from_millis(150);
/// Timeouts for connecting, across all hosts, and for writing one row.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for both steps when the client has only one address and no alternative.
const SINGLE_HOST_TIMEOUT: Duration = Duration::from_secs(30);

/// DDL of the table that the writers insert into.
pub const TABLE: &str = "CREATE TABLE q_rows (id bigint, epoch bigint, server text)";

/// A client that writes rows until stopped.
pub struct Writer {
    stop: Arc<AtomicBool>,
    task: Option<tokio::task::JoinHandle<()>>,
    journal: Arc<Journal>,
}

impl Writer {
    /// Starts writing to `endpoints`.
    pub fn start(mode: Mode, endpoints: Vec<Endpoint>, journal: Arc<Journal>) -> Writer {
        let is_single_host = endpoints.len() == 1 && mode != Mode::Probe;
        Writer::spawn(Session {
            mode,
            interval: if mode == Mode::Probe { PROBE_INTERVAL } else { WRITE_INTERVAL },
            reconnects_silently: true,
            timeouts: if is_single_host {
                (SINGLE_HOST_TIMEOUT, SINGLE_HOST_TIMEOUT)
            } else {
                (CONNECT_TIMEOUT, WRITE_TIMEOUT)
            },
            config: application(&endpoints, mode != Mode::Probe),
            journal,
            held: None,
        })
    }

    /// Starts a [`Mode::Stateful`] writer that waits while a proxy holds it. If its session is
    /// terminated between two rows, the next row fails.
    pub fn start_uninterrupted(
        endpoint: Endpoint,
        interval: Duration,
        journal: Arc<Journal>,
    ) -> Writer {
        Writer::spawn(Session {
            mode: Mode::Stateful,
            interval,
            reconnects_silently: false,
            timeouts: (HELD_STATEMENT_TIMEOUT, HELD_STATEMENT_TIMEOUT),
            config: application(&[endpoint], false),
            journal,
            held: None,
        })
    }

    fn spawn(session: Session) -> Writer {
        let (stop, journal) = (Arc::new(AtomicBool::new(false)), session.journal.clone());
        journal.writers.fetch_add(1, Ordering::SeqCst);
        let task = Some(tokio::spawn(session.run(stop.clone())));
        Writer { stop, task, journal }
    }

    /// Stops after the current row.
    pub async fn stop(mut self) {
        self.stop.store(true, Ordering::SeqCst);
        if let Some(task) = self.task.take() {
            task.await.expect("the writer task does not panic");
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.journal.writers.fetch_sub(1, Ordering::SeqCst);
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

struct Session {
    mode: Mode,
    interval: Duration,
    /// Whether a connection that was closed between two rows is replaced without a failed row.
    reconnects_silently: bool,
    /// Timeouts for connecting and for writing one row.
    timeouts: (Duration, Duration),
    config: tokio_postgres::Config,
    journal: Arc<Journal>,
    held: Option<Conn>,
}

impl Session {
    async fn run(mut self, stop: Arc<AtomicBool>) {
        while !stop.load(Ordering::SeqCst) {
            let started = Instant::now();
            if let Some(outcome) = self.write_row(started).await {
                self.journal.record(outcome);
            }
            let searches = self.held.is_none() && self.config.get_hosts().len() > 1;
            let logs_in = searches || self.mode == Mode::Fresh;
            let interval = if logs_in { self.interval.max(LOGIN_INTERVAL) } else { self.interval };
            tokio::time::sleep(interval.saturating_sub(started.elapsed())).await;
        }
    }

    async fn open(&self) -> Result<Conn, tokio_postgres::Error> {
        let conn = Conn::open(&self.config).await?;
        if self.mode == Mode::Stateful {
            let insert = insert("$1 * current_setting('app.one')::int");
            conn.rows(&format!("SET app.one = '1'; PREPARE put (bigint) AS {insert}")).await?;
        }
        Ok(conn)
    }

    /// Tries to write one row. Returns `None` if a probe skips the write.
    async fn write_row(&mut self, started: Instant) -> Option<Entry> {
        let id = self.journal.next_id();
        let entry = |outcome| Some(Entry { id, started, ended: Instant::now(), outcome });
        let conn = match self.held.take().filter(|c| !(self.reconnects_silently && c.is_closed())) {
            Some(conn) => conn,
            None => match tokio::time::timeout(self.timeouts.0, self.open()).await {
                Ok(Ok(conn)) => conn,
                // A probe expects servers to be down at times.
                _ if self.mode == Mode::Probe => return None,
                Ok(Err(e)) => return entry(Outcome::Refused(e.to_string())),
                Err(_) => return entry(Outcome::Refused("connection timed out".to_owned())),
            },
        };
        if self.mode == Mode::Probe {
            let sql =
                "SELECT pg_is_in_recovery() OR current_setting('transaction_read_only')::bool";
            match tokio::time::timeout(self.timeouts.1, conn.rows(sql)).await {
                Ok(Ok(rows))
                    if rows.first().is_some_and(|r| r.first().is_some_and(|v| v == "f")) => {}
                Ok(Ok(_)) => {
                    self.held = Some(conn);
                    return None;
                }
                _ => return None,
            }
        }
        conn.take_notices();
        let sql = match self.mode {
            Mode::Stateful => format!("EXECUTE put ({id})"),
            _ => insert(&id.to_string()),
        };
        // Restart the clock, because the row can reach the server only from here on.
        let started = Instant::now();
        let entry = |outcome| Some(Entry { id, started, ended: Instant::now(), outcome });
        let answer = tokio::time::timeout(self.timeouts.1, conn.rows(&sql)).await;
        let notices = conn.take_notices();
        match answer {
            Err(_) => entry(Outcome::Unknown("statement timed out".to_owned())),
            Ok(Err(e)) => entry(classify_error(&e)),
            Ok(Ok(_)) if !notices.is_empty() => entry(Outcome::Unknown(notices.join("; "))),
            Ok(Ok(rows)) => match rows.first().map(Vec::as_slice) {
                Some([epoch, server]) => {
                    let epoch = epoch.parse().expect("parse the epoch");
                    let server = server.clone();
                    if self.mode != Mode::Fresh {
                        self.held = Some(conn);
                    }
                    entry(Outcome::Acknowledged { epoch, server })
                }
                _ => entry(Outcome::Unknown(format!("unexpected result: {rows:?}"))),
            },
        }
    }
}

fn insert(id: &str) -> String {
    format!(
        "INSERT INTO q_rows SELECT {id}, \
         ('x' || left(pg_walfile_name(pg_current_wal_insert_lsn()), 8))::bit(32)::bigint, \
         current_setting('cluster_name') RETURNING epoch, server"
    )
}

/// Classifies a failed write. A statement-level ERROR proves that it was not committed. An error
/// that closes the connection may have come after the commit.
fn classify_error(error: &tokio_postgres::Error) -> Outcome {
    match error.as_db_error() {
        Some(e) if e.severity() == "ERROR" => Outcome::Refused(e.to_string()),
        _ => Outcome::Unknown(error.to_string()),
    }
}
