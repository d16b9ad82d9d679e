//! Synchronous replication: wait queues of commits and their release (PostgreSQL's syncrep.c).
//!
//! The central rule: a commit is released by the walsender that receives an acknowledgment. That
//! walsender uses its *own* loaded settings, together with the priorities that the other walsenders
//! have published according to *their own* settings.

use quorate_types::Lsn;

use super::settings::{SyncNames, SynchronousCommit};
use super::types::Pid;
use super::walsender::{SenderState, WalSenderProcess};

/// What standbys must do with a commit before it is released.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitMode {
    Write,
    Flush,
    Apply,
}

impl WaitMode {
    const ALL: [WaitMode; 3] = [WaitMode::Write, WaitMode::Flush, WaitMode::Apply];

    /// Returns the wait mode of a `synchronous_commit` level, or `None` if it does not wait for
    /// standbys.
    pub fn from_level(level: SynchronousCommit) -> Option<WaitMode> {
        match level {
            SynchronousCommit::Off | SynchronousCommit::Local => None,
            SynchronousCommit::RemoteWrite => Some(WaitMode::Write),
            SynchronousCommit::On => Some(WaitMode::Flush),
            SynchronousCommit::RemoteApply => Some(WaitMode::Apply),
        }
    }
}

/// Shared memory state of synchronous replication.
#[derive(Debug, Clone, Default)]
pub struct SyncRep {
    /// LSN up to which commits were released, by mode. It never decreases while the server runs,
    /// and a commit at or below it does not wait at all.
    pub(super) released: [Lsn; 3],
    /// Whether synchronous standbys are configured, so that commits wait. Only the checkpointer
    /// changes it.
    pub(super) defined: bool,
    /// Waiting backends by mode, in LSN order.
    queues: [Vec<(Lsn, Pid)>; 3],
}

impl SyncRep {
    /// Queues a commit at `lsn` if it has to wait. Returns whether it does.
    pub(super) fn enqueue(&mut self, pid: Pid, lsn: Lsn, mode: WaitMode) -> bool {
        if !self.defined || lsn <= self.released[mode as usize] {
            return false;
        }
        let queue = &mut self.queues[mode as usize];
        let at = queue.partition_point(|(l, _)| *l <= lsn);
        queue.insert(at, (lsn, pid));
        true
    }

    /// Removes a backend from all wait queues.
    pub(super) fn dequeue(&mut self, pid: Pid) {
        for queue in &mut self.queues {
            queue.retain(|(_, p)| *p != pid);
        }
    }

    /// Iterates over the waiting backends of all modes, with the LSNs that they wait for.
    pub fn waiting(&self) -> impl Iterator<Item = (Lsn, Pid)> {
        self.queues.iter().flatten().copied()
    }

    /// Records whether `synchronous_standby_names` is set, after the checkpointer has reloaded. If
    /// it is empty, all waiters are released immediately (`SyncRepUpdateSyncStandbysDefined`).
    pub(super) fn set_standbys_defined(&mut self, defined: bool) -> Vec<Pid> {
        if self.defined == defined {
            return Vec::new();
        }
        self.defined = defined;
        if defined {
            return Vec::new();
        }
        self.queues.iter_mut().flat_map(std::mem::take).map(|(_, pid)| pid).collect()
    }

    fn wake(&mut self, mode: WaitMode, upto: Lsn) -> Vec<Pid> {
        let released = &mut self.released[mode as usize];
        if *released >= upto {
            return Vec::new();
        }
        *released = upto;
        let queue = &mut self.queues[mode as usize];
        let ready = queue.partition_point(|(lsn, _)| *lsn <= upto);
        queue.drain(..ready).map(|(_, pid)| pid).collect()
    }
}

/// Priority and LSNs of a walsender that counts as synchronous.
struct Candidate {
    pid: Pid,
    priority: u32,
    lsns: [Lsn; 3],
}

fn is_sync_candidate(sender: &WalSenderProcess) -> bool {
    matches!(sender.state, SenderState::Streaming | SenderState::Stopping)
        && sender.priority != 0
        && sender.flush > Lsn(0)
}

/// Returns the walsenders that count as synchronous under `names` (`SyncRepGetCandidateStandbys`):
/// all eligible ones in quorum mode, otherwise those with the highest priority.
fn candidates<'a>(
    names: &SyncNames,
    senders: impl Iterator<Item = (&'a Pid, &'a WalSenderProcess)>,
) -> Vec<Candidate> {
    let candidate = |(pid, s): (&Pid, &WalSenderProcess)| Candidate {
        pid: *pid,
        priority: s.priority,
        lsns: [s.write, s.flush, s.apply],
    };
    let mut found: Vec<_> = senders.filter(|(_, s)| is_sync_candidate(s)).map(candidate).collect();
    if names.first && found.len() > names.count {
        // Ties are broken by position in shared memory, modeled here as the older process first.
        found.sort_by_key(|c| (c.priority, c.pid));
        found.truncate(names.count);
    }
    found
}

/// Releases waiters after the walsender `me` has received an acknowledgment
/// (`SyncRepReleaseWaiters`). Returns the released sessions.
pub(super) fn release_waiters(
    sync: &mut SyncRep,
    me: Pid,
    senders: &std::collections::BTreeMap<Pid, WalSenderProcess>,
) -> Vec<Pid> {
    let Some(own) = senders.get(&me).filter(|s| is_sync_candidate(s)) else { return Vec::new() };
    let Some(names) = &own.conf.synchronous else { return Vec::new() };
    let found = candidates(names, senders.iter());
    if !found.iter().any(|c| c.pid == me) || found.len() < names.count || names.count == 0 {
        return Vec::new();
    }
    let mut woken = Vec::new();
    for mode in WaitMode::ALL {
        let mut at: Vec<Lsn> = found.iter().map(|c| c.lsns[mode as usize]).collect();
        at.sort();
        // FIRST: the LSN of the slowest chosen standby. ANY n: the n-th highest LSN of all.
        let upto = if names.first { at.first() } else { at.get(at.len() - names.count) };
        woken.extend(upto.map(|upto| sync.wake(mode, *upto)).unwrap_or_default());
    }
    woken
}
