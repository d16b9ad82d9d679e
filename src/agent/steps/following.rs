//! A standby that follows: whether it gets on, and why not.
//!
//! Owns when its primary is asked why no WAL comes, and which answers mean that none ever will. What is
//! not certain is no reason to copy anything.

use std::time::Duration;

use quorate_types::Lsn;

use super::source::Asker;
use super::{Awake, Result};
use crate::driver::RunRole;

/// How long a standby may wait for WAL without getting any before its primary is asked why.
const SILENT: Duration = Duration::from_secs(1);
/// How often in a row a standby must be seen to stream until it is believed.
const STREAMING_SEEN_MIN: u32 = 3;
/// How often it is asked.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// How long the primary may take to answer.
pub const ASK: Duration = Duration::from_millis(600);
/// How long a standby looks for its primary without a pause.
const EAGER_MAX: Duration = Duration::from_secs(10);

/// How long replay may wait for WAL that the standby has flushed already, although its primary answers.
const STUCK_MAX: Duration = Duration::from_secs(5);

/// What the running standby follows, and how that goes.
#[derive(Debug, Clone)]
pub struct Following {
    /// The primary's `host:port`.
    address: String,
    /// Since when it is followed.
    begun: Awake,
    /// Since when it neither streams nor gets on.
    silent_since: Awake,
    /// Where it was then.
    replay: Lsn,
    /// How often in a row it was seen to stream.
    seen_streaming: u32,
    /// When the primary was last asked why.
    asked: Option<Awake>,
    /// What it said.
    lacks: Option<String>,
    /// Whether the primary, when last asked, had the WAL from a flush LSN that replay does not reach.
    can_refetch: bool,
}

impl Following {
    /// From now on this `host:port` is followed.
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

    /// The `host:port` that it takes WAL from.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// One that still replays what it has lacks nothing, wherever its primary is.
    fn note_replay(&mut self, replay: Lsn, now: Awake) {
        if replay != self.replay {
            self.replay = replay;
            self.can_refetch = false;
            self.silent_since = now;
        }
    }

    /// A walreceiver that asks for WAL that is gone streams for a moment before it is told so.
    fn note_streaming(&mut self, now: Awake) {
        self.seen_streaming = self.seen_streaming.saturating_add(1);
        if self.seen_streaming >= STREAMING_SEEN_MIN {
            self.silent_since = now;
            self.lacks = None;
            self.can_refetch = false;
        }
    }

    /// Whom to ask why nothing comes, where it is time for that again.
    pub fn whom_to_ask(&mut self, now: Awake) -> Option<String> {
        let due = self.asked.is_none_or(|at| now.saturating_sub(at) >= ASK_EVERY);
        if now.saturating_sub(self.silent_since) < SILENT || !due {
            return None;
        }
        self.asked = Some(now);
        Some(self.address.clone())
    }

    /// Whether it was only just begun, so that the standby looks for its primary without a pause.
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

    /// Whether it was last seen to stream.
    pub fn streams(&self) -> bool {
        self.seen_streaming > 0
    }

    /// Of a server that is taken over as it runs.
    pub fn of_run(role: &RunRole, now: Awake) -> Option<Self> {
        match role {
            RunRole::Following { address, .. } => Some(Self::new(address, now)),
            _ => None,
        }
    }
}

/// Takes in what a standby shows, and says why its primary cannot serve it any more, where that is so.
/// `awaits`: it has replayed all WAL that it has. The primary is asked only from time to time.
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
    // A standby that serves others may lack what the primary has.
    let Some(writes) = asker.place(&remote, ASK).await?.writes else { return Ok(None) };
    if let Some(own) = asker.newest_timeline_at(flushed).await?.filter(|own| *own > writes.timeline)
    {
        // It was taken from a server that was promoted past the control plane: while a primary
        // writes, nobody was granted a later epoch.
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
    // A walreceiver asks from the beginning of a segment on.
    let segment_end = flushed.0 - flushed.0 % segment_bytes.max(1) + segment_bytes;
    if writes.flush.0 >= segment_end && !asker.has_wal(&remote, flushed, ASK).await? {
        return Ok(Some(format!("{address} does not have WAL of {flushed} any more")));
    }
    Ok(None)
}

/// Whether a standby that has stopped to stream waits for the rest of a record that was never finished: a
/// primary without room can end in the middle of one, and the next one goes on from before it. A server
/// looks for the rest in the segment that it would be in, so that is where it asks from, though nothing of
/// it is there yet; and it never looks at the beginning again.
fn waits_for_the_rest(flushed: Lsn, written: Lsn, segment_bytes: u64) -> bool {
    flushed > written && flushed.0.is_multiple_of(segment_bytes.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_of_a_record_that_was_never_finished_is_no_log_to_wait_for() {
        let waits = |flushed, written| waits_for_the_rest(Lsn(flushed), Lsn(written), 16 << 20);
        // As it was seen after all disks of a cluster had been full.
        assert!(waits(0x600_0000, 0x5FA_6C28));
        // A stream that begins, one that has caught up, and one that is ahead by a loss.
        assert!(!waits(0x600_0000, 0x600_0028));
        assert!(!waits(0x600_0000, 0x600_0000));
        assert!(!waits(0x5FA_6D00, 0x5FA_6C28));
    }
}
