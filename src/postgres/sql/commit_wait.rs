//! Finds out whether a primary's commits wait for standbys.
//!
//! After `synchronous_standby_names` was empty, they do only once the checkpointer has reloaded,
//! which it does not while it syncs a checkpoint. No view shows that, other than a waiting commit.

use std::time::Duration;

use super::connection::{Connection, Error, LocalTarget};

/// Number of commits that one probe makes at most, and how many are sent together.
const COMMITS_MAX: usize = 200;
const BATCH: usize = 10;
const COMMIT: &str = "BEGIN READ WRITE; SET LOCAL synchronous_commit = on; \
                      SELECT pg_logical_emit_message(true, 'quorate', 'barrier'); COMMIT;";
const WAITER: &str = "SELECT pid FROM pg_stat_get_activity(NULL) \
                      WHERE wait_event_type = 'IPC' AND wait_event = 'SyncRep' LIMIT 1";

/// Commits in one session and watches from another. `false` only means that no wait was seen.
///
/// # Errors
/// A connection or a statement fails, or takes longer than `timeout`.
pub async fn is_seen(target: &LocalTarget, timeout: Duration) -> Result<bool, Error> {
    let watcher = Connection::open_with_walsender_fallback(target, timeout).await?;
    let committer = Connection::open_with_walsender_fallback(target, timeout).await?;
    let watch = async {
        while watcher.query(WAITER, timeout).await?.is_empty() {}
        Ok(true)
    };
    let commit = async {
        for _ in 0..COMMITS_MAX / BATCH {
            committer.query(&COMMIT.repeat(BATCH), timeout).await?;
        }
        Ok(false)
    };
    tokio::select! {
        seen = watch => seen,
        seen = commit => seen,
    }
}
