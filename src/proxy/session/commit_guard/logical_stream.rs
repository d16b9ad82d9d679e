//! Holds back a logical replication stream until the synchronous standbys have flushed its WAL.
//!
//! A logical walsender sends a commit as soon as the primary has flushed it. If a failover loses
//! that commit, the consumer keeps rows that the cluster lacks, and resumes at an LSN beyond rows of
//! the new timeline. A barrier commit cannot prove the flush here, because the stream would carry it
//! and need another. So the proxy reads the primary's flush LSN after it has received the bytes, and
//! waits until the standbys' slots have reached that.

use std::mem;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quorate_pgwire::error_response::ErrorResponse;
use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::frontend;
use quorate_types::backoff;
use quorate_types::lock::MutexExt;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::HOLD_TIMEOUT_MIN;
use super::side_connection::{SideConnection, SideConnector};
use crate::parse_lsn;
use crate::session::relay::run_internal_query;

/// Maximum number of bytes that wait for the next check.
const WAITING_BYTES_MAX: usize = 1 << 20;
/// Initial and maximum interval between queries for the standbys' flush LSNs.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(100));

/// Returns the primary's flush LSN, and the LSN that enough synchronous standbys have flushed. Any
/// role may run it: it reads a standby's flush LSN from its slot, not from `pg_stat_replication`.
const LSNS_SQL: &str = "\
SELECT pg_current_wal_flush_lsn(), CASE WHEN names = '' THEN pg_current_wal_flush_lsn() ELSE (
 SELECT s.restart_lsn FROM pg_get_replication_slots() s, pg_stat_get_activity(s.active_pid) a
 WHERE a.pid = s.active_pid AND s.slot_type = 'physical' AND s.restart_lsn IS NOT NULL
  AND starts_with(s.slot_name, 'quorate_') AND strpos(names, '\"' || a.application_name || '\"') > 0
 ORDER BY 1 DESC OFFSET substring(names FROM '[0-9]+')::int - 1 LIMIT 1) END
FROM current_setting('synchronous_standby_names') AS names";

/// Yields the connection that it used, or `None` if the proxy cannot log in as the consumer's role.
type FlushCheck =
    Pin<Box<dyn Future<Output = Result<Option<SideConnection>, &'static str>> + Send>>;

/// The bytes that the primary has sent to one logical consumer and that it may not see yet.
pub(super) struct LogicalStream {
    connector: Arc<SideConnector>,
    /// The primary's epoch; `None` on a standby.
    pub(super) epoch: Option<u64>,
    server: Option<SideConnection>,
    /// The running check and the bytes that it releases. The mutex only makes it `Sync`.
    checking: Option<(Mutex<FlushCheck>, Vec<u8>)>,
    /// Bytes that arrived after the running check began.
    waiting: Vec<u8>,
    has_failed: bool,
}

impl LogicalStream {
    pub(super) fn new(connector: Arc<SideConnector>) -> Self {
        let (epoch, server, checking) = (None, None, None);
        Self { connector, epoch, server, checking, waiting: Vec::new(), has_failed: false }
    }

    /// Keeps `bytes` and returns `true`, unless the consumer may have them now.
    pub(super) fn intercept(&mut self, bytes: &[u8]) -> bool {
        let is_held = self.is_holding()
            || (self.epoch.is_some()
                && !self.connector.is_rejected()
                && self.connector.cluster.snapshot().cluster.failover_slots);
        if is_held {
            self.waiting.extend_from_slice(bytes);
        }
        is_held
    }

    pub(super) fn is_holding(&self) -> bool {
        self.has_failed || self.checking.is_some() || !self.waiting.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.waiting.len() >= WAITING_BYTES_MAX
    }

    /// Returns the oldest held bytes once the standbys have their WAL. More may remain held.
    pub(super) fn poll_release(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Vec<u8>, ErrorResponse>> {
        if self.checking.is_none() && !self.waiting.is_empty() && !self.has_failed {
            let (connector, epoch) = (self.connector.clone(), self.epoch.unwrap_or_default());
            let check: FlushCheck = Box::pin(check_flush(connector, epoch, self.server.take()));
            self.checking = Some((Mutex::new(check), mem::take(&mut self.waiting)));
        }
        let Some((check, bytes)) = &mut self.checking else { return Poll::Pending };
        let outcome = ready!(check.lock_unpoisoned().as_mut().poll(cx));
        let bytes = mem::take(bytes);
        (self.checking, self.has_failed) = (None, outcome.is_err());
        Poll::Ready(match outcome {
            Ok(server) => {
                self.server = server;
                Ok(bytes)
            }
            Err(reason) => {
                let cluster = &*self.connector.cluster.name;
                warn!(cluster, reason, "terminating a logical replication connection");
                Err(ErrorResponse::no_server(format!("logical replication stopped: {reason}")))
            }
        })
    }
}

/// Waits until the synchronous standbys have flushed all WAL that the primary has flushed now.
async fn check_flush(
    connector: Arc<SideConnector>,
    epoch: u64,
    server: Option<SideConnection>,
) -> Result<Option<SideConnection>, &'static str> {
    let primary = connector.cluster.snapshot().cluster.primary.clone();
    let server = match (server, primary) {
        (Some(server), _) => Some(server),
        (None, Some(primary)) => connector.connect(&primary.address).await,
        (None, None) => None,
    };
    let Some(mut server) = server else {
        if !connector.is_rejected() {
            return Err("the proxy could not open a second connection to the primary");
        }
        warn!(
            cluster = &*connector.cluster.name,
            "a logical replication stream is not held for the synchronous standbys, because the \
             proxy cannot log in as its role; use SCRAM authentication"
        );
        return Ok(None);
    };
    // The LSNs of another timeline prove nothing.
    let sql =
        format!("{LSNS_SQL} WHERE pg_walfile_name(pg_current_wal_lsn()) LIKE '{epoch:08X}%'\0");
    let query = message(frontend::QUERY, sql.as_bytes());
    let wait = async {
        let (mut target, mut polls) = (None, 0);
        loop {
            let rows =
                run_internal_query(&mut server.wire, &query, 1, &mut Vec::new()).await.ok()??;
            let row = rows.first()?;
            let lsn = |at: usize| parse_lsn(str::from_utf8(row.get(at)?.as_ref()?).ok()?);
            if lsn(1) >= Some(*target.get_or_insert(lsn(0)?)) {
                return Some(());
            }
            sleep(backoff::exponential(POLL_INTERVALS.0, POLL_INTERVALS.1, polls)).await;
            polls += 1;
        }
    };
    match timeout(connector.wait_timeout.max(HOLD_TIMEOUT_MIN), wait).await {
        Ok(Some(())) => Ok(Some(server)),
        Ok(None) => Err("the proxy could not query the primary"),
        Err(_) => Err("the synchronous standbys have not flushed the changes"),
    }
}
