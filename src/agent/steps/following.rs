//! Tracks a following standby's progress and diagnoses why it receives no WAL.
//!
//! Decides when to query the primary, and which results mean that the WAL will never arrive. An
//! uncertain result never causes a re-clone.

use std::time::Duration;

use quorate_types::Lsn;

use super::source::RemoteQuery;
use super::{MonotonicTime, Result};
use crate::driver::RunRole;

/// Time without WAL after which the primary is queried for the cause.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Consecutive observations needed before a standby counts as streaming.
const STREAMING_SAMPLES_MIN: u32 = 3;
/// Interval at which a stalled standby queries the primary for the cause.
const QUERY_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout of a stalled standby's query to the primary.
pub const UPSTREAM_QUERY_TIMEOUT: Duration = Duration::from_millis(600);
/// Period during which a standby retries connecting to its primary without delay.
const EAGER_PERIOD: Duration = Duration::from_secs(10);

/// Maximum time that replay may wait for WAL that the standby has already flushed, while its
/// primary responds.
const STUCK_REPLAY_TIMEOUT: Duration = Duration::from_secs(5);

/// The running standby's upstream and streaming progress.
#[derive(Debug, Clone)]
pub struct FollowProgress {
    /// The primary's `host:port`.
    address: String,
    /// Time at which the standby started to follow its current upstream.
    started: MonotonicTime,
    /// Time since which the standby has neither streamed nor replayed.
    stalled_since: MonotonicTime,
    /// The standby's replay LSN when its current stall began.
    replay: Lsn,
    /// Number of consecutive status samples in which the standby was streaming.
    streaming_samples: u32,
    /// Time at which the primary was last queried about the standby's stall.
    queried_at: Option<MonotonicTime>,
    /// Why the primary cannot supply the WAL that the standby needs, if the last query to the
    /// primary found that.
    missing_wal: Option<String>,
    /// Whether the primary, when last asked, could resend the WAL that the standby has flushed but
    /// cannot replay.
    can_refetch: bool,
}

impl FollowProgress {
    /// Starts tracking a standby's streaming progress from the upstream at this `host:port`.
    pub fn new(address: &str, now: MonotonicTime) -> Self {
        let address = address.to_owned();
        Self {
            address,
            started: now,
            stalled_since: now,
            replay: Lsn(0),
            streaming_samples: 0,
            queried_at: None,
            missing_wal: None,
            can_refetch: false,
        }
    }

    /// Returns the `host:port` of the upstream.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Records the replay LSN. A standby that is still replaying lacks no WAL, wherever its primary
    /// is.
    fn record_replay(&mut self, replay: Lsn, now: MonotonicTime) {
        if replay != self.replay {
            self.replay = replay;
            self.can_refetch = false;
            self.stalled_since = now;
        }
    }

    /// Records an observation of streaming. One is not enough: a walreceiver that requests removed
    /// WAL streams briefly before it gets the error.
    fn record_streaming(&mut self, now: MonotonicTime) {
        self.streaming_samples = self.streaming_samples.saturating_add(1);
        if self.streaming_samples >= STREAMING_SAMPLES_MIN {
            self.stalled_since = now;
            self.missing_wal = None;
            self.can_refetch = false;
        }
    }

    /// Returns the upstream's address if it is time to ask it why the standby receives no WAL.
    pub fn address_to_query(&mut self, now: MonotonicTime) -> Option<String> {
        let due = self.queried_at.is_none_or(|at| now.saturating_sub(at) >= QUERY_INTERVAL);
        if self.stalled_for(now) < STALL_TIMEOUT || !due {
            return None;
        }
        self.queried_at = Some(now);
        Some(self.address.clone())
    }

    /// Checks whether the standby has only just started to follow its upstream, and should
    /// therefore retry failed connections without delay.
    pub fn is_eager(&self, now: MonotonicTime) -> bool {
        now.saturating_sub(self.started) < EAGER_PERIOD
    }

    /// Why the standby needs a restart, if replay is stuck at a record that it has flushed and
    /// cannot read.
    ///
    /// PostgreSQL remembers the flush LSN for as long as it runs. It therefore rereads the damaged
    /// record at once, and ends each new WAL receiver before that has overwritten it.
    pub fn restart_reason(&self, now: MonotonicTime) -> Option<String> {
        (self.can_refetch && self.stalled_for(now) >= STUCK_REPLAY_TIMEOUT).then(|| {
            format!("WAL after LSN {} is unreadable and must be streamed again", self.replay)
        })
    }

    /// Returns the time for which the standby has neither streamed nor replayed.
    pub fn stalled_for(&self, now: MonotonicTime) -> Duration {
        now.saturating_sub(self.stalled_since)
    }

    /// Returns whether the standby was streaming when last observed.
    pub fn is_streaming(&self) -> bool {
        self.streaming_samples > 0
    }

    /// Creates the streaming progress tracker for a PostgreSQL that the agent has reattached to, if
    /// it is a following standby.
    pub fn from_run_role(role: &RunRole, now: MonotonicTime) -> Option<Self> {
        match role {
            RunRole::Following { address, .. } => Some(Self::new(address, now)),
            _ => None,
        }
    }
}

/// Records a standby's status, and returns the reason if its primary can no longer supply its WAL.
/// `awaits` is whether it has replayed all local WAL. The primary is queried only periodically.
pub async fn lacks_wal(
    querier: &impl RemoteQuery,
    streams: bool,
    awaits: bool,
    replay: Lsn,
    flushed: Lsn,
) -> Option<String> {
    let now = querier.now();
    if streams {
        querier.following(|following| following.record_streaming(now));
        return None;
    }
    let (due_address, cached) = querier.following(|following| {
        following.streaming_samples = 0;
        following.record_replay(replay, now);
        (awaits.then(|| following.address_to_query(now)).flatten(), following.missing_wal.clone())
    })?;
    let Some(address) = due_address else { return cached };
    let result = diagnose_missing_wal(querier, &address, flushed).await;
    let can_refetch = flushed > replay && matches!(result, Ok(None));
    let missing_wal = result.ok().flatten();
    querier.following(|following| {
        if following.address == address {
            following.missing_wal.clone_from(&missing_wal);
            following.can_refetch = can_refetch;
        }
    });
    missing_wal
}

async fn diagnose_missing_wal(
    querier: &impl RemoteQuery,
    address: &str,
    flushed: Lsn,
) -> Result<Option<String>> {
    let remote = querier.remote(address)?;
    // An upstream standby may lack WAL that the primary has.
    let Some(writes) = querier.query_wal_position(&remote, UPSTREAM_QUERY_TIMEOUT).await?.writes
    else {
        return Ok(None);
    };
    if let Some(own) =
        querier.newest_timeline_at(flushed).await?.filter(|own| *own > writes.timeline)
    {
        // This WAL came from a server that was promoted outside the control plane: no later epoch
        // is granted while a primary writes.
        return Ok(Some(format!(
            "this standby has WAL of timeline {own}, but {address} is on timeline {}",
            writes.timeline
        )));
    }
    let segment_bytes = querier.segment_bytes().await?;
    // A walreceiver requests WAL from the start of a segment.
    let segment_end = flushed.0 - flushed.0 % segment_bytes.max(1) + segment_bytes;
    if writes.flush.0 >= segment_end
        && !querier.has_wal(&remote, flushed, UPSTREAM_QUERY_TIMEOUT).await?
    {
        return Ok(Some(format!("WAL at LSN {flushed} has already been removed on {address}")));
    }
    Ok(None)
}
