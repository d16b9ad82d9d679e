//! Tells the proxies' listeners that every committed notification has been signaled to them.
//!
//! A commit becomes visible before its backend signals the listeners. Only a superuser can see
//! whether a backend is between the two steps. `proxy/recovery/listeners.rs` reads the result.

use std::time::{Duration, Instant};

use crate::sql::connection::Error;
use crate::sql::session::SqlSession;

const SIGNAL_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Returns a number that grows whenever a transaction ends, and the backends that may be finishing
/// a commit: they are busy, but have neither a transaction ID nor a snapshot.
const FINISHING_SQL: &str = "\
SELECT pg_snapshot_xmax(s)::text::bigint - (SELECT count(*) FROM pg_snapshot_xip(s)) AS ended,
 array_to_string(ARRAY(SELECT pid FROM pg_stat_get_activity(NULL)
  WHERE datid IS NOT NULL AND backend_xid IS NULL AND backend_xmin IS NULL
  AND backend_type NOT IN ('walsender', 'autovacuum worker')
  AND (wait_event = 'ClientRead' OR wait_event_type IN ('Activity', 'Extension', 'Timeout')) IS NOT TRUE
 ), ' ') AS pids
FROM pg_current_snapshot() s";

/// Waits until the transactions that have committed so far have signaled their listeners. Declares
/// that with an advisory lock, whose second key identifies the snapshot.
pub async fn declare_signaled(session: &mut SqlSession) -> Result<(), Error> {
    let (started, first) = (Instant::now(), session.row(FINISHING_SQL).await?);
    let mut awaited: Vec<&str> = first.text("pids")?.split_whitespace().collect();
    while !awaited.is_empty() {
        if started.elapsed() >= SIGNAL_TIMEOUT {
            return Err(Error::Timeout(SIGNAL_TIMEOUT));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let row = session.row(FINISHING_SQL).await?;
        let busy = row.text("pids")?;
        awaited.retain(|pid| busy.split_whitespace().any(|other| other == *pid));
    }
    let key = first.parse::<u64>("ended")? % (1 << 31);
    session.query(&format!("SELECT pg_try_advisory_lock_shared(1903521651, {key})")).await.map(drop)
}
