//! Tracks a following standby's progress and diagnoses why it receives no WAL.
//!
//! Decides when to query the primary, and which results mean that the WAL will never arrive. An
//! uncertain result never causes a re-clone.

use std::time::Duration;

use quorate_types::Lsn;

use super::source::Asker;
use super::{Awake, Result};
use crate::driver::RunRole;

/// Time without WAL after which the primary is queried for the cause.
const SILENT: Duration = Duration::from_secs(1);
/// Consecutive observations needed before a standby counts as streaming.
const STREAMING_SEEN_MIN: u32 = 3;
/// Interval between queries to the primary.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// Timeout of a query to the primary.
pub const ASK: Duration = Duration::from_millis(600);
/// Period during which a standby retries connecting to its primary without delay.
const EAGER_MAX: Duration = Duration::from_secs(10);

/// Maximum time that replay may wait for WAL that the standby has already flushed, while its
/// primary responds.
const STUCK_MAX: Duration = Duration::from_secs(5);

/// The running standby's upstream and streaming progress.
#[derive(Debug, Clone)]
pub struct Following {
    /// The primary's `host:port`.
    address: String,
    /// Time at which the standby started to follow it.
    begun: Awake,
    /// Time since which the standby has neither streamed nor replayed.
    silent_since: Awake,
    /// Replay LSN at that time.
    replay: Lsn,
    /// Consecutive observations of streaming.
    seen_streaming: u32,
    /// Time of the last query to the primary.
    asked: Option<Awake>,
    /// Result of that query: the reason that the WAL is unavailable, if it is.
    lacks: Option<String>,
    /// Whether the primary, when last asked, had the WAL from a flush LSN that replay does not reach.
    can_refetch: bool,
}

impl Following {
    /// Starts tracking the upstream at this `host:port`.
    pub fn new(address: &str, now: Awake) -> Self {
        let address = address.to_owned();
        Self {
            address,
            begun: now,
            silent_since: now,
            replay: Lsn(0),
            seen_streaming: 0,
            asked: None,
            lacks: None,
            can_refetch: false,
        }
    }

    /// Returns the `host:port` of the upstream.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Records the replay LSN. A standby that is still replaying lacks no WAL, wherever its primary
    /// is.
    fn note_replay(&mut self, replay: Lsn, now: Awake) {
        if replay != self.replay {
            self.replay = replay;
            self.can_refetch = false;
            self.silent_since = now;
        }
    }

    /// Records an observation of streaming. One is not enough: a walreceiver that requests removed
    /// WAL streams briefly before it gets the error.
    fn note_streaming(&mut self, now: Awake) {
        self.seen_streaming = self.seen_streaming.saturating_add(1);
        if self.seen_streaming >= STREAMING_SEEN_MIN {
            self.silent_since = now;
            self.lacks = None;
            self.can_refetch = false;
        }
    }

    /// Returns the address to query about the stall, if a query is due.
    pub fn whom_to_ask(&mut self, now: Awake) -> Option<String> {
        let due = self.asked.is_none_or(|at| now.saturating_sub(at) >= ASK_EVERY);
        if now.saturating_sub(self.silent_since) < SILENT || !due {
            return None;
        }
        self.asked = Some(now);
        Some(self.address.clone())
    }

    /// Checks whether following has only just started, so that the standby reconnects without
    /// delay.
    pub fn is_eager(&self, now: Awake) -> bool {
        now.saturating_sub(self.begun) < EAGER_MAX
    }

    /// Why the standby needs a restart, if replay is stuck at a record that it has flushed and cannot read.
    ///
    /// PostgreSQL remembers the flush LSN for as long as it runs. It therefore rereads the damaged record at
    /// once, and ends each new WAL receiver before that has overwritten it.
    pub fn restart_reason(&self, now: Awake) -> Option<String> {
        (self.can_refetch && now.saturating_sub(self.silent_since) >= STUCK_MAX).then(|| {
            format!("its WAL is unreadable after {}, and has to be fetched again", self.replay)
        })
    }

    /// Returns whether the standby was streaming when last observed.
    pub fn streams(&self) -> bool {
        self.seen_streaming > 0
    }

    /// Creates the state for a reattached server, if it is a following standby.
    pub fn of_run(role: &RunRole, now: Awake) -> Option<Self> {
        match role {
            RunRole::Following { address, .. } => Some(Self::new(address, now)),
            _ => None,
        }
    }
}

/// Records a standby's status, and returns the reason if its primary can no longer supply its WAL.
/// `awaits` is whether it has replayed all local WAL. The primary is queried only periodically.
pub async fn lacks_wal(
    asker: &impl Asker,
    streams: bool,
    awaits: bool,
    replay: Lsn,
    flushed: Lsn,
) -> Option<String> {
    let now = asker.now();
    if streams {
        asker.following(|following| following.note_streaming(now));
        return None;
    }
    let (whom, known) = asker.following(|following| {
        following.seen_streaming = 0;
        following.note_replay(replay, now);
        (awaits.then(|| following.whom_to_ask(now)).flatten(), following.lacks.clone())
    })?;
    let Some(address) = whom else { return known };
    let answer = ask_for_wal(asker, &address, flushed).await;
    let can_refetch = flushed > replay && matches!(answer, Ok(None));
    let lacks = answer.ok().flatten();
    asker.following(|following| {
        if following.address == address {
            following.lacks.clone_from(&lacks);
            following.can_refetch = can_refetch;
        }
    });
    lacks
}

async fn ask_for_wal(asker: &impl Asker, address: &str, flushed: Lsn) -> Result<Option<String>> {
    let remote = asker.remote(address)?;
    // An upstream standby may lack WAL that the primary has.
    let Some(writes) = asker.place(&remote, ASK).await?.writes else { return Ok(None) };
    if let Some(own) = asker.newest_timeline_at(flushed).await?.filter(|own| *own > writes.timeline)
    {
        // This WAL came from a server that was promoted outside the control plane: no later epoch
        // is granted while a primary writes.
        return Ok(Some(format!(
            "its log is of timeline {own}, and {address} writes {}",
            writes.timeline
        )));
    }
    let segment_bytes = asker.segment_bytes().await?;
    if waits_for_the_rest(flushed, writes.flush, segment_bytes) {
        return Ok(Some(format!(
            "its log ends in a part of a record, whose rest it awaits at {flushed}, and {address} has \
             never written that"
        )));
    }
    // A walreceiver requests WAL from the start of a segment.
    let segment_end = flushed.0 - flushed.0 % segment_bytes.max(1) + segment_bytes;
    if writes.flush.0 >= segment_end && !asker.has_wal(&remote, flushed, ASK).await? {
        return Ok(Some(format!("{address} does not have WAL of {flushed} any more")));
    }
    Ok(None)
}

/// Checks whether a standby that stopped streaming waits for the rest of a record that was never
/// completed. A primary with a full disk can exit in the middle of a record, and the next primary
/// continues from before it. The standby then requests the segment that would hold the rest,
/// although none of it exists yet, and never rereads the start of the record.
fn waits_for_the_rest(flushed: Lsn, written: Lsn, segment_bytes: u64) -> bool {
    flushed > written && flushed.0.is_multiple_of(segment_bytes.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_of_a_record_that_was_never_finished_is_no_log_to_wait_for() {
        let waits = |flushed, written| waits_for_the_rest(Lsn(flushed), Lsn(written), 16 << 20);
        // Values observed after all disks of a cluster had filled up.
        assert!(waits(0x600_0000, 0x5FA_6C28));
        // A stream that is starting, one that has caught up, and one that is ahead after data loss.
        assert!(!waits(0x600_0000, 0x600_0028));
        assert!(!waits(0x600_0000, 0x600_0000));
        assert!(!waits(0x5FA_6D00, 0x5FA_6C28));
    }
}
