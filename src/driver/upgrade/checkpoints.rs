//! Checkpoints and restartpoints that keep the cost of an upgrade independent of recent writes.

use std::time::{Duration, Instant};

use quorate_agent::driver::CheckScope;
use quorate_postgres::sql::probe::{LastCheckpoint, last_checkpoint};
use quorate_postgres::sql::session::SqlSession;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::check::QUERY_TIMEOUT;
use crate::PgDatabase;

const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Amount of WAL that a rehearsal replays without a new checkpoint of the primary.
const BACKLOG_BYTES_MAX: u64 = 32 << 20;
/// Time by which the primary's check may seem to start before the standby's.
const START_SKEW: Duration = Duration::from_secs(3);

impl PgDatabase {
    /// Reduces the WAL that a standby's rehearsal copies and replays: the primary writes a
    /// checkpoint, and the standby waits for it. The rehearsal follows in any case. The check began at
    /// `started`.
    pub(super) async fn shorten_rehearsal(&self, scope: &CheckScope, started: Instant) {
        let mut session = SqlSession::new(self.target(), QUERY_TIMEOUT);
        let work = async {
            if scope.is_primary
                && last_checkpoint(&mut session).await?.wal_bytes > BACKLOG_BYTES_MAX
            {
                return session.checkpoint(CHECKPOINT_TIMEOUT).await;
            }
            if scope.is_primary || !scope.rehearses {
                return Ok(());
            }
            let mut previous = 0;
            loop {
                session.checkpoint(CHECKPOINT_TIMEOUT).await?;
                let LastCheckpoint { wal_bytes: bytes, age, .. } =
                    last_checkpoint(&mut session).await?;
                // Only a new checkpoint reduces the backlog, whatever the two clocks say.
                let is_fresh = bytes < previous || age <= started.elapsed() + START_SKEW;
                // The margin covers what the primary has written since it made its decision.
                if bytes <= 3 * BACKLOG_BYTES_MAX || is_fresh {
                    return Ok(());
                }
                previous = bytes;
                sleep(POLL_INTERVAL).await;
            }
        };
        let result = timeout(CHECKPOINT_TIMEOUT, work).await;
        debug!(?result, "prepared the rehearsal");
    }

    /// See [`quorate_agent::driver::MajorUpgrade::flush_before_link`].
    pub(crate) async fn flush_before_link(&self) {
        let mut session = SqlSession::new(self.target(), QUERY_TIMEOUT);
        loop {
            // Without a new checkpoint record, this does nothing.
            if let Err(error) = session.checkpoint(CHECKPOINT_TIMEOUT).await {
                debug!(%error, "could not run a restartpoint before the upgrade");
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
