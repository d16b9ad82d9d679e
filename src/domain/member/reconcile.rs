//! Reconciliation: derives an agent's next action from its member's desired and actual state.
//!
//! This is pure: the agent reads the clock and process state, and executes the action. Every path
//! to becoming primary goes through [`Action::Accept`] and [`Action::Promote`].

use quorate_types::{BootTime, Epoch, GuardId, MemberName, SystemId};

use crate::member::desired::{DesiredState, PrimaryDuty, StandbyDuty};
use crate::member::member_record::{DataMark, MemberRecord};
use crate::mutant::{self, Mutant};
use crate::protocol::lease::HolderLease;
use crate::protocol::lineage::WalRelation;
use crate::protocol::sync_config::SyncConfig;
use crate::state::TenureStage;
use crate::state::observation::{ConfirmedSync, DataDirState, SealedState};

/// Actual state of a member, as known to its agent.
#[derive(Debug, Clone, PartialEq)]
pub struct LocalState {
    pub record: MemberRecord,
    /// State of the data directory.
    pub data: DataDirState,
    /// ID of the running guard, if any.
    pub guard: Option<GuardId>,
    pub process: ProcessState,
    /// The primary's lease, if a renewal was ever acknowledged for the running fencing process
    /// (guard).
    pub lease: Option<HolderLease>,
    /// Whether the agent considers PostgreSQL hung, so that a primary must be demoted.
    pub hung: bool,
    /// Whether the last rewind failed, so that the member must be re-cloned.
    pub rewind_failed: bool,
    /// Whether the replication source no longer has the required WAL, so that the member must be
    /// re-cloned.
    pub source_lacks_wal: bool,
    /// Whether PostgreSQL repeatedly failed to start from this data.
    pub unstartable: bool,
    /// Whether the data is consistent without more WAL from its clone source: the server has
    /// answered queries, or its control file says so. `false` if unknown.
    pub consistent: bool,
    /// Whether the upstream of this cascading standby cannot serve it.
    pub upstream_lost: bool,
    /// Time until which the member must take no part in a failover, as it promised a primary that
    /// runs without controllers (failsafe mode).
    pub failsafe_promise_until: BootTime,
}

impl LocalState {
    /// Creates the state of a member with nothing running yet.
    pub fn new(record: MemberRecord, data: DataDirState) -> Self {
        Self {
            record,
            data,
            guard: None,
            process: ProcessState::Down,
            lease: None,
            hung: false,
            rewind_failed: false,
            source_lacks_wal: false,
            unstartable: false,
            consistent: false,
            upstream_lost: false,
            failsafe_promise_until: BootTime::default(),
        }
    }
}

/// State of a member's PostgreSQL process tree.
#[derive(Debug, Clone, PartialEq)]
pub enum ProcessState {
    /// All of the member's PostgreSQL processes are proven to have exited.
    Down,
    /// PostgreSQL has exited, but it is not yet known whether any of its processes remain.
    Exiting,
    /// A sealed standby. `position` is set once its final LSN is confirmed.
    Sealed {
        /// The epoch for which the standby stopped streaming in a failover. It accepts no WAL of an
        /// older one.
        promise: Epoch,
        /// The standby's final WAL position, once it is confirmed to have stopped streaming for the
        /// failover.
        position: Option<SealedState>,
    },
    /// A standby that follows a primary.
    Following {
        /// Epoch of the primary.
        epoch: Epoch,
        /// `host:port` of the primary, or of the upstream standby.
        address: String,
    },
    /// A primary, or a member that is being promoted.
    Primary {
        epoch: Epoch,
        promoted: bool,
        /// The newest synchronous configuration that this primary has confirmed, by writing a WAL
        /// record that its synchronous standbys then flushed.
        confirmed: Option<ConfirmedSync>,
        writes_open: bool,
    },
}

/// The agent's next action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Nothing {
        why: &'static str,
    },
    /// Run `initdb`.
    Initialise,
    /// Prove that no process of the exited PostgreSQL remains, and record the proof.
    ProveEnd,
    /// Fence the primary: kill PostgreSQL's process tree, prove that no process remains, and record
    /// that its epoch has ended.
    EndEpoch {
        epoch: Epoch,
        why: EndReason,
    },
    /// Record that the member will never be primary in an epoch, because its current guard cannot
    /// run that epoch.
    Disown {
        epoch: Epoch,
    },
    /// For a failover, durably promise to accept no WAL of an older epoch, and start PostgreSQL as
    /// a standby that does not stream.
    StartSealed {
        /// Epoch to promise: the standby will accept no WAL of an older one.
        promise: Epoch,
    },
    /// For a failover, durably promise to accept no WAL of an older epoch and stop the running
    /// standby's streaming, or confirm that it has stopped.
    Seal {
        /// Epoch to promise: the standby will accept no WAL of an older one.
        promise: Epoch,
    },
    /// Accept the primary role: durably record that the member holds the granted epoch, and begin
    /// to renew its lease.
    Accept {
        epoch: Epoch,
    },
    /// Promote the standby, which has stopped streaming, to the new epoch's timeline.
    Promote {
        epoch: Epoch,
        /// Synchronous configuration to promote with.
        sync: SyncConfig,
    },
    /// Apply the newest synchronous configuration, and confirm it with a barrier.
    ConfirmSync {
        /// All synchronous configurations in effect; the last is to be confirmed by having its
        /// standbys flush a barrier WAL record.
        syncs: Vec<SyncConfig>,
    },
    /// Open the promoted primary for client writes.
    OpenWrites {
        /// The epoch in which the primary opens for writes.
        epoch: Epoch,
        /// Synchronous configuration to run with: the one under which standbys flushed this
        /// server's barrier WAL record.
        sync: SyncConfig,
    },
    /// Checkpoint the primary, then shut it down cleanly, so that the switchover target has all
    /// WAL.
    HandOver {
        /// The primary's epoch, which the switchover ends.
        epoch: Epoch,
        target: MemberName,
    },
    /// Point the running standby at its assigned cascading upstream, or at the primary if it has
    /// none.
    Follow(StandbyDuty),
    /// Start directly as a streaming standby, for data that needs the primary's WAL to become
    /// consistent.
    StartFollowing(StandbyDuty),
    /// Take over an existing, stopped PostgreSQL data directory: create Quorate's internal roles in
    /// it, and record it as the cluster's data.
    Adopt {
        /// System identifier that the data to adopt must have.
        system_id: SystemId,
        /// Timeline of the data to adopt.
        epoch: Epoch,
    },
    /// Shut PostgreSQL down cleanly and keep its data directory.
    Retire,
    /// Stop PostgreSQL, rewind its data to the primary's timeline history, and follow the primary.
    Rewind(StandbyDuty),
    /// Shut PostgreSQL down cleanly in order to restart it.
    Restart,
    /// Reinitialize the standby: stop PostgreSQL, set the old data directory aside, clone the
    /// primary, and stream from it.
    Clone(StandbyDuty),
}

impl Action {
    /// Returns the action's name for log messages.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Nothing { .. } => "Nothing",
            Self::Initialise => "Initialise",
            Self::ProveEnd => "ProveEnd",
            Self::EndEpoch { .. } => "EndEpoch",
            Self::Disown { .. } => "Disown",
            Self::StartSealed { .. } => "StartSealed",
            Self::Seal { .. } => "Seal",
            Self::Accept { .. } => "Accept",
            Self::Promote { .. } => "Promote",
            Self::ConfirmSync { .. } => "ConfirmSync",
            Self::OpenWrites { .. } => "OpenWrites",
            Self::HandOver { .. } => "HandOver",
            Self::Follow(_) => "Follow",
            Self::StartFollowing(_) => "StartFollowing",
            Self::Adopt { .. } => "Adopt",
            Self::Retire => "Retire",
            Self::Rewind(_) => "Rewind",
            Self::Restart => "Restart",
            Self::Clone(_) => "Clone",
        }
    }
}

/// Reason why a member stops being the primary of its epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndReason {
    LeaseExpired,
    /// The control plane stopped renewing this primary's lease, or chose the primary of a newer
    /// epoch.
    NotOurs,
    Hung,
    PromotionFailed,
}

/// Returns the agent's next action to bring its member to the desired state. `now` is the agent's
/// `CLOCK_BOOTTIME`.
pub fn reconcile(
    member: &MemberName,
    desired: &DesiredState,
    local: &LocalState,
    now: BootTime,
) -> Action {
    if local.process == ProcessState::Exiting {
        return Action::ProveEnd;
    }
    if let ProcessState::Primary { epoch, .. } = &local.process
        && let Some(reason) = end_reason(*epoch, desired, local, now)
    {
        return Action::EndEpoch { epoch: *epoch, why: reason };
    }
    match desired {
        DesiredState::Register => Action::Nothing { why: "not registered yet" },
        DesiredState::Adopt { system_id, epoch } => reconcile_adoption(*system_id, *epoch, local),
        DesiredState::Removed => reconcile_removed(local),
        DesiredState::Wait { reason } => Action::Nothing { why: reason },
        DesiredState::Bootstrap => reconcile_bootstrap(local),
        DesiredState::Sealed { promise } => reconcile_sealed(*promise, local),
        DesiredState::Primary(duty) => reconcile_primary(duty, local, now),
        DesiredState::Follow(duty) if duty.primary == *member => {
            Action::Nothing { why: "a primary does not stream from itself" }
        }
        DesiredState::Follow(duty) => reconcile_standby(duty, local),
    }
}

/// Returns a primary's next action while it prepares a switchover, as if it were staying primary.
/// The preparation can take any time, and the primary may not even be open for writes yet.
pub fn reconcile_before_handover(
    member: &MemberName,
    desired: &DesiredState,
    local: &LocalState,
    now: BootTime,
) -> Action {
    let mut without_handover = desired.clone();
    if let DesiredState::Primary(duty) = &mut without_handover {
        duty.handover = None;
    }
    reconcile(member, &without_handover, local, now)
}

/// Returns why the running primary must stop and end its epoch, if it must.
fn end_reason(
    epoch: Epoch,
    desired: &DesiredState,
    local: &LocalState,
    now: BootTime,
) -> Option<EndReason> {
    // Only a newer state ends an epoch: a state older than the grant does not know of it. The lease
    // covers the case that no newer state arrives.
    let superseded = match desired {
        DesiredState::Primary(duty) => {
            let other_guard = Some(&duty.guard) != local.guard.as_ref()
                && !mutant::without(Mutant::GuardNotCompared);
            duty.epoch > epoch || (duty.epoch == epoch && other_guard)
        }
        DesiredState::Follow(duty) => duty.epoch >= epoch,
        DesiredState::Sealed { promise } => *promise > epoch,
        // The server is shut down cleanly, as long as its lease allows.
        DesiredState::Register
        | DesiredState::Removed
        | DesiredState::Adopt { .. }
        | DesiredState::Wait { .. }
        | DesiredState::Bootstrap => false,
    };
    if superseded {
        return Some(EndReason::NotOurs);
    }
    match local.lease {
        Some(lease) if lease.epoch == epoch && !lease.may_write(epoch, now) => {
            Some(EndReason::LeaseExpired)
        }
        _ if local.hung => Some(EndReason::Hung),
        _ => None,
    }
}

fn reconcile_adoption(system_id: SystemId, epoch: Epoch, local: &LocalState) -> Action {
    match (&local.process, &local.data) {
        (ProcessState::Down, DataDirState::Present { system_id: found }) if *found == system_id => {
            Action::Adopt { system_id, epoch }
        }
        (ProcessState::Down, _) => {
            Action::Nothing { why: "the data directory to adopt is not on this node" }
        }
        _ => Action::Nothing { why: "PostgreSQL is running" },
    }
}

fn reconcile_removed(local: &LocalState) -> Action {
    match local.process {
        ProcessState::Down => {
            Action::Nothing { why: "the member was removed; its data directory is kept" }
        }
        _ => Action::Retire,
    }
}

fn reconcile_bootstrap(local: &LocalState) -> Action {
    match (&local.process, &local.data) {
        (_, DataDirState::Unknown) => Action::Nothing { why: "the data directory cannot be read" },
        (ProcessState::Down, DataDirState::Empty) => Action::Initialise,
        // Resume its own interrupted `initdb`.
        (ProcessState::Down, _) if local.record.data == DataMark::Initialising => {
            Action::Initialise
        }
        (_, DataDirState::Present { .. }) => Action::Nothing { why: "the data directory exists" },
        _ => Action::Nothing { why: "the data directory is not empty" },
    }
}

fn reconcile_sealed(promise: Epoch, local: &LocalState) -> Action {
    match &local.process {
        ProcessState::Down => match (&local.data, local.record.data) {
            (DataDirState::Present { .. }, DataMark::Intact) => Action::StartSealed { promise },
            (DataDirState::Present { .. }, _)
                if local.record.offered && local.record.is_uncounted() =>
            {
                Action::StartSealed { promise }
            }
            (DataDirState::Present { .. }, _) if mutant::without(Mutant::ReplacedCounts) => {
                Action::StartSealed { promise }
            }
            // It still counts in no quorum, but is immediately available to the next primary.
            (DataDirState::Present { .. }, mark) if can_check_lineage(mark, local) => {
                Action::StartSealed { promise }
            }
            (DataDirState::Present { .. }, DataMark::Copied { .. }) => Action::Nothing {
                why: "the clone has not caught up, and there is no primary to stream from",
            },
            (DataDirState::Present { .. }, DataMark::Foreign) => {
                Action::Nothing { why: "promoted manually, and there is no primary to stream from" }
            }
            _ => Action::Nothing { why: "no data, and there is no primary to clone from" },
        },
        ProcessState::Sealed { promise: promised, position: Some(_) }
            if *promised >= promise && local.record.promised >= promise =>
        {
            Action::Nothing { why: "sealed" }
        }
        ProcessState::Following { epoch, .. } if *epoch >= promise => {
            Action::Nothing { why: "the cluster state is stale" }
        }
        ProcessState::Following { .. }
            if !can_check_lineage(local.record.data, local) && !local.record.offered =>
        {
            Action::Nothing {
                why: "the clone has not caught up, so it cannot take part in a failover",
            }
        }
        ProcessState::Sealed { .. } | ProcessState::Following { .. } => Action::Seal { promise },
        ProcessState::Primary { .. } | ProcessState::Exiting => Action::Nothing { why: "ending" },
    }
}

/// Checks whether the primary's timeline history can decide if a standby's data may follow or must
/// be rewound, once the standby has stopped streaming and knows its WAL end. A clone qualifies if
/// it can start without its source. Either way, a clone counts in no quorum until it has caught up
/// again.
fn can_check_lineage(mark: DataMark, local: &LocalState) -> bool {
    match mark {
        DataMark::Intact => true,
        // Data of unknown origin is not trusted. Adopted data cannot be queried until it has
        // replayed the WAL that creates the internal roles.
        DataMark::Copied { source, .. } => {
            local.consistent && source != Epoch(0) && source != local.record.users_from
        }
        DataMark::Foreign | DataMark::Initialising | DataMark::Replacing => false,
    }
}

fn reconcile_primary(duty: &PrimaryDuty, local: &LocalState, now: BootTime) -> Action {
    if local.record.ended >= duty.epoch && !mutant::without(Mutant::StopNotFinal) {
        return Action::Nothing { why: "already stopped as primary of this timeline" };
    }
    if local.guard.as_ref() != Some(&duty.guard) && !mutant::without(Mutant::GuardNotCompared) {
        // The guard that was granted the epoch is gone. A new guard is distinguished from it only
        // after the old process tree was proven empty.
        return Action::Disown { epoch: duty.epoch };
    }
    let leased = local.lease.is_some_and(|lease| lease.may_write(duty.epoch, now))
        || mutant::without(Mutant::NoLease);
    let overridden = duty.waived && local.record.may_hold_by_override(duty.epoch);
    let granted =
        duty.stage == TenureStage::Granted && (overridden || local.record.may_hold(duty.epoch));
    match &local.process {
        ProcessState::Sealed { position: Some(_), .. }
            if granted && now < local.failsafe_promise_until =>
        {
            Action::Nothing { why: "a failsafe promise to the old primary has not expired yet" }
        }
        ProcessState::Sealed { position: Some(_), .. } if granted => {
            Action::Accept { epoch: duty.epoch }
        }
        ProcessState::Sealed { position: None, .. } if granted => {
            Action::Seal { promise: duty.epoch }
        }
        ProcessState::Primary { promoted: false, .. } => match duty.syncs.last() {
            Some(sync) if leased => Action::Promote { epoch: duty.epoch, sync: sync.clone() },
            _ => Action::Nothing { why: "waiting for the first lease renewal" },
        },
        ProcessState::Primary { promoted: true, .. } if !leased => {
            Action::Nothing { why: "waiting for a lease renewal" }
        }
        ProcessState::Primary { promoted: true, confirmed, writes_open, .. } => {
            if let Some(target) = &duty.handover {
                return Action::HandOver { epoch: duty.epoch, target: target.clone() };
            }
            if !writes_open && let Some(sync) = sync_config_for_writes(duty, confirmed.as_ref()) {
                return Action::OpenWrites { epoch: duty.epoch, sync: sync.clone() };
            }
            let newest = duty.syncs.last();
            let is_confirmed = |c: &ConfirmedSync| {
                c.syncs == duty.syncs || (duty.syncs.len() == 1 && c.syncs.last() == newest)
            };
            // Never return to an older configuration, even if a stale state asks for it.
            let newer = |c: &ConfirmedSync| c.syncs.last().map(|s| s.seq) > newest.map(|s| s.seq);
            if confirmed.as_ref().is_some_and(|c| is_confirmed(c) || newer(c)) || newest.is_none() {
                return Action::Nothing { why: "primary" };
            }
            Action::ConfirmSync { syncs: duty.syncs.clone() }
        }
        _ => Action::Disown { epoch: duty.epoch },
    }
}

/// Returns the synchronous configuration with which a primary may open for writes, or `None` if it
/// may not yet. This is the last one that it confirmed with a barrier, which stays in effect until
/// a newer one is confirmed. The newest may just have been committed and needs its own barrier
/// first; that barrier and opening for writes must not wait for each other.
fn sync_config_for_writes<'a>(
    duty: &'a PrimaryDuty,
    confirmed: Option<&'a ConfirmedSync>,
) -> Option<&'a SyncConfig> {
    let (last_confirmed, newest) = (confirmed.and_then(|c| c.syncs.last()), duty.syncs.last());
    match duty.stage {
        TenureStage::Active { .. } if mutant::without(Mutant::OpensWithNewest) => newest,
        TenureStage::Active { .. } if mutant::without(Mutant::NoBarrier) => {
            last_confirmed.or(newest)
        }
        TenureStage::Active { .. } => last_confirmed,
        _ if mutant::without(Mutant::OpensBeforeActive) => last_confirmed.or(newest),
        _ => None,
    }
}

fn reconcile_standby(duty: &StandbyDuty, local: &LocalState) -> Action {
    if local.record.promised > duty.epoch {
        return Action::Nothing { why: "already sealed for a later epoch" };
    }
    if duty.external && local.record.ahead_of_source.is_some() {
        return reconcile_ahead_of_source(duty, local);
    }
    // Selects only the WAL source. Rewinds and lineage checks always use the primary.
    let stream = || if local.upstream_lost { duty.without_upstream() } else { duty.clone() };
    let reinitialize = reinit_requested(duty, local);
    // It was started as a candidate for an operator override, and another member was chosen.
    let not_chosen = local.record.offered && !can_check_lineage(local.record.data, local);
    match &local.process {
        ProcessState::Down => reconcile_stopped_standby(duty, stream, local),
        // Externally promoted data is not trusted, whatever state it runs in.
        ProcessState::Sealed { .. } | ProcessState::Following { .. }
            if local.record.data == DataMark::Foreign =>
        {
            Action::Rewind(duty.clone())
        }
        // A start may wait forever for WAL that no member has.
        ProcessState::Sealed { position: None, .. } if reinitialize || not_chosen => {
            Action::Clone(duty.clone())
        }
        ProcessState::Sealed { position: None, .. } => Action::Seal { promise: duty.epoch },
        // Promise an epoch before taking its WAL, so that a stale state can never win later.
        ProcessState::Sealed { .. } if local.record.promised < duty.epoch => {
            Action::Seal { promise: duty.epoch }
        }
        ProcessState::Sealed { position: Some(at), .. } if at.wal_epoch > duty.epoch => {
            Action::Nothing { why: "the cluster state is stale" }
        }
        ProcessState::Sealed { position: Some(at), .. } => {
            match duty.lineage.relation_of(&at.lineage, at.wal_epoch, at.lsn) {
                _ if local.source_lacks_wal || reinitialize || not_chosen => {
                    Action::Clone(duty.clone())
                }
                WalRelation::Prefix => Action::Follow(stream()),
                _ if mutant::without(Mutant::FollowsDiverged) => Action::Follow(stream()),
                WalRelation::Diverged { .. } => reconcile_diverged(duty, local),
            }
        }
        ProcessState::Following { epoch, .. } if *epoch > duty.epoch => {
            Action::Nothing { why: "the cluster state is stale" }
        }
        ProcessState::Following { epoch, address } if *epoch == duty.epoch => {
            let stream = stream();
            if *address != stream.streams_from().1 {
                // Either the same server has a new address, or the source switches between primary
                // and upstream. Both have only WAL of this epoch and its ancestors.
                Action::Follow(stream)
            } else if local.source_lacks_wal || reinitialize {
                Action::Clone(duty.clone())
            } else if duty.restart.is_some() && duty.restart == local.guard {
                Action::Restart
            } else {
                Action::Nothing { why: "following" }
            }
        }
        // It missed a promotion, so its WAL end must be determined first. A clone that never became
        // consistent may not get that far without its source.
        ProcessState::Following { .. } if !can_check_lineage(local.record.data, local) => {
            Action::Clone(duty.clone())
        }
        ProcessState::Following { .. } => Action::Seal { promise: duty.epoch },
        ProcessState::Primary { .. } | ProcessState::Exiting => Action::Nothing { why: "ending" },
    }
}

/// Preserves what may be the only copy of the rows that a reverted source has lost.
fn reconcile_ahead_of_source(duty: &StandbyDuty, local: &LocalState) -> Action {
    let is_discarded = matches!(local.data, DataDirState::Empty | DataDirState::Incomplete)
        || local.record.data == DataMark::Replacing;
    match &local.process {
        ProcessState::Primary { .. } | ProcessState::Exiting => Action::Nothing { why: "ending" },
        _ if reinit_requested(duty, local) => Action::Clone(duty.clone()),
        ProcessState::Down if is_discarded => Action::Clone(duty.clone()),
        ProcessState::Following { .. } | ProcessState::Sealed { position: None, .. } => {
            Action::Seal { promise: duty.epoch }
        }
        // Even a sealed start is unsafe: a WAL receiver begins at the start of a segment, so the
        // source's new WAL may already have replaced the old in `pg_wal`.
        ProcessState::Down | ProcessState::Sealed { .. } => {
            Action::Nothing { why: "the source has lost WAL that this member has replayed" }
        }
    }
}

/// Checks whether a requested reinitialization is still to be done. Until the primary is open for
/// writes, this member may be the last with an epoch's WAL, so no request may discard its data.
fn reinit_requested(duty: &StandbyDuty, local: &LocalState) -> bool {
    duty.active
        && duty.expendable
        && duty.reinitialize.is_some_and(|id| local.record.copied_for < id)
}

fn reconcile_stopped_standby(
    duty: &StandbyDuty,
    stream: impl FnOnce() -> StandbyDuty,
    local: &LocalState,
) -> Action {
    let needs_clone = local.source_lacks_wal || reinit_requested(duty, local);
    let unusable = local.rewind_failed || local.unstartable || needs_clone;
    match (&local.data, local.record.data) {
        (DataDirState::Unknown, _) => Action::Nothing { why: "the data directory cannot be read" },
        (DataDirState::Empty | DataDirState::Incomplete, _)
        | (_, DataMark::Replacing | DataMark::Initialising) => Action::Clone(duty.clone()),
        (DataDirState::Present { .. }, _) if unusable => Action::Clone(duty.clone()),
        // Do not even start it: a later epoch may get its timeline ID.
        (DataDirState::Present { .. }, DataMark::Foreign) => reconcile_diverged(duty, local),
        // It may need WAL from its clone source to become consistent.
        (DataDirState::Present { .. }, DataMark::Copied { source, .. }) if source == duty.epoch => {
            Action::StartFollowing(stream())
        }
        (DataDirState::Present { .. }, mark) if can_check_lineage(mark, local) => {
            Action::StartSealed { promise: duty.epoch }
        }
        (DataDirState::Present { .. }, _) => Action::Clone(duty.clone()),
    }
}

fn reconcile_diverged(duty: &StandbyDuty, local: &LocalState) -> Action {
    if !duty.active && !duty.counted && !mutant::without(Mutant::RewindAtOnce) {
        // Until the primary is active, this member may be the one that covers the previous epoch.
        // Discard its data only if the primary is waiting for this very member.
        Action::Nothing { why: "diverged; the primary is not active yet" }
    } else if local.rewind_failed {
        Action::Clone(duty.clone())
    } else {
        Action::Rewind(duty.clone())
    }
}

#[cfg(test)]
mod tests;
