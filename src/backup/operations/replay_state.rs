//! Samples of a standby's replay, and the lag that follows from them.

use std::time::Duration;

use quorate_postgres::sql::connection;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::{Lsn, Timeline, WallMillis};
use tokio::time::Instant;

const QUERY: &str = "WITH receiver AS (SELECT * FROM pg_stat_wal_receiver WHERE status = 'streaming' \
    AND pid NOT IN (SELECT pid FROM pg_stat_activity WHERE wait_event = 'WalReceiverUpstreamCatchup')) \
    SELECT r AS recovery, coalesce(pg_last_wal_replay_lsn(), '0/0') AS replayed, \
    CASE WHEN r THEN pg_is_wal_replay_paused() ELSE false END AS paused, \
    current_setting('listen_addresses') <> '' AS listens, \
    (SELECT coalesce(latest_end_lsn, '0/0') FROM receiver) AS source_end, \
    (SELECT received_tli FROM receiver) AS source_timeline, \
    (extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000)::bigint AS committed, \
    EXISTS (SELECT FROM pg_stat_activity WHERE backend_type = 'startup' \
        AND wait_event IN ('RecoveryRetrieveRetryInterval', 'RecoveryWalStream')) AS waits_for_wal \
    FROM pg_is_in_recovery() r";

/// The state of replay at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ReplaySample {
    /// False if the server was promoted manually.
    pub(crate) in_recovery: bool,
    /// Whether WAL replay is paused. PostgreSQL pauses when the WAL requires higher limits than it
    /// was started with.
    pub(crate) paused: bool,
    /// Whether clients can connect over the network.
    pub(crate) listens: bool,
    pub(crate) replayed: Lsn,
    /// End of the primary's WAL, while the server streams.
    pub(crate) source_end: Option<Lsn>,
    /// The timeline that the server streams.
    pub(crate) source_timeline: Option<Timeline>,
    /// Time of the last replayed commit.
    pub(crate) committed: Option<WallMillis>,
    /// Whether the startup process has replayed all that it could get.
    pub(crate) waits_for_wal: bool,
}

impl ReplaySample {
    pub(crate) async fn take(session: &mut SqlSession) -> Result<Self, connection::Error> {
        let row = session.row(QUERY).await?;
        Ok(Self {
            in_recovery: row.flag("recovery")?,
            paused: row.flag("paused")?,
            listens: row.flag("listens")?,
            replayed: row.lsn("replayed")?,
            source_end: row.parse_optional("source_end")?,
            source_timeline: row.parse_optional("source_timeline")?.map(Timeline),
            committed: row.parse_optional("committed")?.map(WallMillis),
            waits_for_wal: row.flag("waits_for_wal")?,
        })
    }
}

/// Tracks whether replay advances.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReplayProgress {
    pub(crate) replayed: Lsn,
    pub(crate) advanced_at: Instant,
    /// Whether the standby was observed waiting for more WAL at its current replay LSN.
    exhausted: bool,
}

impl ReplayProgress {
    pub(crate) fn new(now: Instant) -> Self {
        Self { replayed: Lsn(0), advanced_at: now, exhausted: false }
    }

    /// Returns whether replay has advanced since the last sample.
    pub(crate) fn record(&mut self, sample: &ReplaySample, now: Instant) -> bool {
        let advanced = sample.replayed != self.replayed;
        if advanced {
            *self = Self { replayed: sample.replayed, ..Self::new(now) };
        }
        self.exhausted |= sample.waits_for_wal;
        advanced
    }

    /// Checks whether no WAL has been available for `time`. A recovery conflict or a slow download
    /// does not count.
    pub(crate) fn is_exhausted_for(&self, time: Duration, now: Instant) -> bool {
        self.exhausted && now.duration_since(self.advanced_at) >= time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_replay_has_not_caught_up() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let sample = |lsn, waits_for_wal| ReplaySample {
            replayed: Lsn(lsn),
            waits_for_wal,
            ..ReplaySample::default()
        };
        let mut progress = ReplayProgress::new(start);
        assert!(progress.record(&sample(5, true), start));
        assert!(!progress.is_exhausted_for(second, start));
        assert!(
            !progress.record(&sample(5, false), start + second),
            "the server is still polling the repository"
        );
        assert!(progress.is_exhausted_for(second, start + second));
        assert!(progress.record(&sample(9, false), start + second));
        assert!(!progress.is_exhausted_for(second, start + 99 * second));
    }
}
