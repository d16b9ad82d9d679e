//! Rules for a standby's copies of the primary's logical replication slots (`failover_slots`).
//!
//! A copy is *usable* if decoding from it yields every transaction that the consumer has not
//! confirmed. That needs three things:
//!
//! - The copy is not ahead of the consumer.
//! - The standby has all WAL from the copy's `restart_lsn`.
//! - No catalog row that decoding needs was vacuumed. The primary's own slot protects the rows for
//!   everything after its confirmed LSN. Once the standby's feedback holds the copy's
//!   `catalog_xmin` on the primary, no further row is lost. So the copy is safe from the moment it
//!   reaches the LSN that the primary's slot had confirmed when the feedback was first seen.
//!
//! PostgreSQL never lowers the `catalog_xmin` of a physical slot, so feedback does not hold a copy
//! that is older than those that the standby already had. Until its consumer has caught up with
//! them, only the primary's own slot protects it, and it must reach that slot in every comparison.

use std::collections::BTreeMap;

use quorate_types::{Epoch, Lsn, MemberName};
use serde::{Deserialize, Serialize};

use crate::protocol::lineage::LineageEntry;
use crate::state::event::{Event, EventKind};
use crate::state::upgrade::UpgradeEvent;
use crate::state::{CloseReason, ClusterState};

/// Requester name recorded for the restarts with which standbys load their copies.
pub const SLOT_RESTART: &str = "quorate (logical slots)";

/// Time, in microseconds, for which feedback that was seen on the primary is assumed to stay in
/// effect. A primary clears the `xmin` of an inactive member slot after 30 s.
const FEEDBACK_TTL_US: i64 = 25_000_000;
/// Allowance for the WAL that a lost primary wrote after its last report.
pub(crate) const GAP_MARGIN_BYTES: u64 = 64 << 20;
/// Maximum WAL that a new primary skips, because clients wait meanwhile.
const GAP_BYTES_MAX: u64 = 1 << 30;
/// Maximum number of events about past promotions that agents get.
const PROMOTION_EVENTS_MAX: usize = 4;

/// A logical replication slot, as a server shows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogicalSlot {
    pub name: String,
    pub database_oid: u32,
    /// Empty if the database has been dropped.
    pub database: String,
    pub plugin: String,
    pub two_phase: bool,
    pub temporary: bool,
    pub active: bool,
    /// Whether PostgreSQL has invalidated the slot.
    pub lost: bool,
    /// Whether it has the `failover` option, with which PostgreSQL synchronizes it itself.
    pub native: bool,
    pub catalog_xmin: Option<u32>,
    pub restart: Lsn,
    /// 0 while the slot is being created.
    pub confirmed: Lsn,
}

impl LogicalSlot {
    /// Whether Quorate keeps this slot of a primary across failovers.
    pub fn is_kept(&self) -> bool {
        self.is_resumable() && !self.native && !is_table_sync_slot(&self.name)
    }

    /// Whether a consumer of the previous primary can resume from this slot. It may have been
    /// copied by Quorate or synchronized by PostgreSQL.
    pub fn is_resumable(&self) -> bool {
        !self.temporary && !self.lost && self.confirmed > Lsn(0)
    }

    /// Whether both slots decode the same changes in the same way.
    pub fn decodes_like(&self, other: &Self) -> bool {
        (self.database_oid, &self.plugin, self.two_phase)
            == (other.database_oid, &other.plugin, other.two_phase)
    }
}

/// Whether a subscription made the slot for the initial copy of one table:
/// `pg_OID_sync_OID_SYSTEMID`. Such slots come and go too fast to restart standbys for them.
pub(crate) fn is_table_sync_slot(name: &str) -> bool {
    let parts: Vec<&str> = name.split('_').collect();
    matches!(parts[..], ["pg", a, "sync", b, c] if [a, b, c].iter().all(|n| n.parse::<u64>().is_ok()))
}

/// A member's durable record of a logical slot that Quorate manages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyRecord {
    /// Whether this member had the slot as primary, and has not compared it with another primary's
    /// since.
    pub original: bool,
    /// The epoch of the primary that the copy was last compared with.
    pub epoch: Epoch,
    /// That primary's confirmed LSN at the last comparison.
    pub source: Lsn,
    /// The highest LSN that the consumer is known to have confirmed.
    pub ceiling: Lsn,
    /// The LSN from which the copy's catalog rows are known to be retained.
    pub floor: Option<Lsn>,
    /// Whether the standby's feedback held the copy's `catalog_xmin` at the last comparison.
    pub is_held: bool,
    /// When the feedback was last known to be in effect, by the upstream's clock, in microseconds.
    pub protected_us: i64,
}

impl CopyRecord {
    /// Creates the record of a new copy whose consumer has confirmed `confirmed`.
    pub fn new(confirmed: Lsn) -> Self {
        Self { ceiling: confirmed, ..Self::default() }
    }

    /// Creates the record of a primary's own slot.
    pub fn original() -> Self {
        Self { original: true, ..Self::default() }
    }
}

/// The state of a standby's WAL.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StandbyWal {
    /// The LSN from which the standby has all WAL up to `replay`.
    pub from: Lsn,
    pub replay: Lsn,
    /// Commit time of the last replayed transaction, in microseconds.
    pub replayed_us: Option<i64>,
    /// If the standby is streaming: when the upstream sent its last message, in microseconds.
    pub streamed_us: Option<i64>,
}

impl StandbyWal {
    /// Returns the upstream's current time, if the standby is streaming. A cascading upstream's
    /// clock may be behind the primary's.
    pub fn upstream_us(&self) -> Option<i64> {
        self.streamed_us.map(|sent| sent.max(self.replayed_us.unwrap_or(sent)))
    }
}

/// Why a copy is not usable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CopyDefect {
    #[error("the copy was invalidated")]
    Invalidated,
    #[error("this member lacks WAL that the slot needs")]
    WalMissing,
    #[error("the copy is ahead of the slot's consumer")]
    Ahead,
    #[error("the primary is not known to retain the catalog rows that the copy needs")]
    Unprotected,
    #[error("the copy has not caught up with the primary's slot")]
    Behind,
}

/// Returns why a consumer must not use the copy if this standby is promoted now.
pub fn copy_defect(own: &LogicalSlot, record: &CopyRecord, wal: &StandbyWal) -> Option<CopyDefect> {
    if record.original {
        return own.lost.then_some(CopyDefect::Invalidated);
    }
    // WAL from after the feedback may have lapsed can remove catalog rows.
    let has_lapsed =
        wal.replayed_us.is_some_and(|at| at.saturating_sub(record.protected_us) > FEEDBACK_TTL_US);
    permanent_defect(own, record, wal).or(match record.floor.filter(|_| !has_lapsed) {
        None => Some(CopyDefect::Unprotected),
        Some(floor) => (own.confirmed < floor).then_some(CopyDefect::Behind),
    })
}

fn permanent_defect(
    own: &LogicalSlot,
    record: &CopyRecord,
    wal: &StandbyWal,
) -> Option<CopyDefect> {
    if own.lost {
        Some(CopyDefect::Invalidated)
    } else if own.restart < wal.from {
        Some(CopyDefect::WalMissing)
    } else {
        (own.confirmed > record.ceiling).then_some(CopyDefect::Ahead)
    }
}

/// The primary's slots, as a standby has just read them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PrimarySlots {
    pub epoch: Epoch,
    /// The slots that Quorate keeps, by name.
    pub slots: BTreeMap<String, LogicalSlot>,
    /// The `catalog_xmin` of each member slot through which this standby's feedback can arrive.
    pub feedback: Vec<u32>,
}

/// Why a standby drops a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DropReason {
    #[error("the primary's slot was dropped or invalidated, or PostgreSQL synchronizes it now")]
    Gone,
    #[error("the primary's slot was recreated or changed")]
    Recreated,
    #[error(transparent)]
    Defect(CopyDefect),
}

/// A standby's next action on its copy of a logical slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyAction {
    Keep,
    Advance(Lsn),
    Drop(DropReason),
}

/// Compares a copy with the primary's slot, and updates its record. The record must be durable
/// before the action is taken.
pub fn review_copy(
    own: &LogicalSlot,
    record: &mut CopyRecord,
    primary: &PrimarySlots,
    wal: &StandbyWal,
) -> CopyAction {
    if record.original {
        *record = CopyRecord::new(own.confirmed);
    }
    let Some(theirs) = primary.slots.get(&own.name) else {
        record.floor = None;
        return CopyAction::Drop(DropReason::Gone);
    };
    // A new primary's slot may be behind this copy, because both lagged behind the consumer.
    let is_same_primary = record.epoch == primary.epoch;
    let has_regressed = is_same_primary && theirs.confirmed < record.source.min(own.confirmed);
    if has_regressed || !own.decodes_like(theirs) {
        record.floor = None;
        return CopyAction::Drop(DropReason::Recreated);
    }
    record.ceiling = record.ceiling.max(theirs.confirmed);
    if let Some(defect) = permanent_defect(own, record, wal) {
        return CopyAction::Drop(DropReason::Defect(defect));
    }
    // A standby that receives no WAL loses no catalog rows.
    if let Some(now) = wal.upstream_us() {
        let retains = |held: &u32| own.catalog_xmin.is_some_and(|xmin| !xid_follows(*held, xmin));
        let is_held = primary.feedback.iter().any(retains);
        let is_continuous = is_same_primary
            && record.is_held
            && is_held
            && now.saturating_sub(record.protected_us) <= FEEDBACK_TTL_US;
        let floor = record.floor.filter(|_| is_continuous).unwrap_or(theirs.confirmed);
        (record.floor, record.is_held) = ((!primary.feedback.is_empty()).then_some(floor), is_held);
        (record.epoch, record.source, record.protected_us) = (primary.epoch, theirs.confirmed, now);
    }
    let target = theirs.confirmed.min(wal.replay);
    if target > own.confirmed { CopyAction::Advance(target) } else { CopyAction::Keep }
}

/// Compares transaction IDs modulo 2^32, as PostgreSQL does.
fn xid_follows(a: u32, b: u32) -> bool {
    a.wrapping_sub(b).cast_signed() > 0
}

/// Where a standby gets its copies of logical slots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotSource {
    /// The primary's epoch.
    pub epoch: Epoch,
    /// The primary's `host:port`.
    pub address: String,
    /// The member slots through which the standby's feedback can reach the primary: its own, and
    /// those of its cascading upstreams.
    pub feedback_slots: Vec<String>,
}

/// Returns where the standby `member` gets its copies, or `None` if it keeps none.
pub fn slot_source(state: &ClusterState, member: &MemberName) -> Option<SlotSource> {
    let primary = state.members.get(&state.tenure.as_ref()?.member)?;
    let is_wanted = state.spec.failover_slots && state.members.get(member)?.is_promotable();
    let chain = std::iter::successors(Some(member), |name| {
        state.members.get(*name)?.tags.replicatefrom.as_ref()
    });
    is_wanted.then(|| SlotSource {
        epoch: state.epoch,
        address: primary.address.clone(),
        feedback_slots: chain.take(state.members.len()).map(MemberName::slot_name).collect(),
    })
}

/// The WAL that a new primary skips before it accepts writes.
///
/// A consumer can have received WAL that no standby had. It resumes at an LSN past the start of the
/// new timeline, and PostgreSQL silently omits every commit below that LSN. So no commit may be
/// there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalGap {
    /// The LSN that the new primary must reach.
    pub until: Lsn,
    /// Whether the previous primary may have written WAL beyond `until`.
    pub is_truncated: bool,
}

/// Returns the latest events that [`wal_gap`] and [`consumer_check`] need, oldest first. Agents get
/// no other part of the history.
pub fn promotion_events(state: &ClusterState) -> impl DoubleEndedIterator<Item = &Event> {
    let is_needed = |event: &&Event| match event.kind {
        EventKind::EpochClosed { .. } | EventKind::Upgrade(UpgradeEvent::Committed { .. }) => {
            state.spec.failover_slots
        }
        EventKind::Granted { data_loss_accepted, .. } => {
            data_loss_accepted && !state.spec.failover_slots
        }
        _ => false,
    };
    let latest = state.history.iter().rev().filter(is_needed).take(PROMOTION_EVENTS_MAX);
    latest.collect::<Vec<_>>().into_iter().rev()
}

fn is_clean_stop(reason: CloseReason) -> bool {
    matches!(reason, CloseReason::Switchover | CloseReason::Initial)
}

/// Returns the WAL that the holder of the current epoch must skip, if any. `last_report` gives the
/// LSN that a member last reported.
pub fn wal_gap(
    state: &ClusterState,
    last_report: impl Fn(&MemberName) -> Option<Lsn>,
) -> Option<WalGap> {
    let start = state.lineage.last().filter(|_| state.spec.failover_slots)?.start;
    let closure = promotion_events(state).rev().find_map(|event| match &event.kind {
        EventKind::EpochClosed { member, reason, .. } => Some((member, *reason)),
        _ => None,
    });
    let recorded = state.primary_end.filter(|(epoch, _)| *epoch < state.epoch).map(|(_, lsn)| lsn);
    let known = recorded.max(closure.and_then(|(member, _)| last_report(member)));
    let is_clean = closure.is_some_and(|(_, reason)| is_clean_stop(reason));
    // A primary that died during a switchover's shutdown may not have sent all its WAL. Its last
    // report proves nothing, because it may already be streaming from the new primary.
    let has_lost_wal = recorded.is_some_and(|lsn| lsn > start);
    (!is_clean || has_lost_wal).then(|| gap_after(start, known))
}

/// Whether the current primary, whose WAL ends at `flushed`, has yet to skip past the LSN recorded
/// for an earlier primary. That record must stay, because a successor would have to skip it instead.
pub fn is_skip_pending(state: &ClusterState, flushed: Lsn) -> bool {
    state.primary_end.is_some_and(|(epoch, lsn)| epoch < state.epoch && lsn > flushed)
        && wal_gap(state, |_| None).is_some_and(|gap| flushed < gap.until)
}

fn gap_after(start: Lsn, known: Option<Lsn>) -> WalGap {
    let wanted = known.unwrap_or(start).max(start).0.saturating_add(GAP_MARGIN_BYTES);
    let limit = start.0.saturating_add(GAP_BYTES_MAX);
    WalGap { until: Lsn(wanted.min(limit)), is_truncated: wanted > limit }
}

/// The promotions in which logical consumers may have kept an LSN of lost WAL.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConsumerCheck {
    /// The timelines that they began, oldest first.
    pub lossy_forks: Vec<LineageEntry>,
    /// The current timeline, if a switchover began it. The old primary may have died in its
    /// shutdown, so this is one too unless it follows a shutdown checkpoint.
    pub switchover: Option<LineageEntry>,
    /// Whether only the slots that PostgreSQL synchronizes have survived them.
    pub is_native_only: bool,
}

/// Returns the promotions up to the current epoch after which consumers need a check.
pub fn consumer_check(state: &ClusterState) -> ConsumerCheck {
    let is_native_only = !state.spec.failover_slots;
    let events: Vec<&Event> = promotion_events(state).collect();
    let is_switchover = |epoch: Epoch| {
        events.iter().any(|event| {
            matches!(event.kind, EventKind::EpochClosed { closed, reason, .. }
                if closed.next() == epoch && is_clean_stop(reason))
        })
    };
    // The epoch that an upgrade adds has no primary.
    let is_upgrade = |epoch: Epoch| {
        events.iter().any(|e| matches!(e.kind, EventKind::Upgrade(_)) && e.epoch.next() == epoch)
    };
    let has_gap = wal_gap(state, |_| None).is_some();
    let mut check = ConsumerCheck { is_native_only, ..ConsumerCheck::default() };
    for (parent, fork) in state.lineage.0.iter().zip(state.lineage.0.iter().skip(1)) {
        let is_current = fork.epoch == state.epoch;
        let is_lossy = match is_native_only {
            // PostgreSQL holds these slots back, so only a loss of acknowledged commits affects them.
            true => events.iter().any(|e| parent.epoch < e.epoch && e.epoch <= fork.epoch),
            // A stop that the history no longer shows is not known to have been clean.
            false => is_current && has_gap || !is_switchover(fork.epoch) && !is_upgrade(fork.epoch),
        };
        if is_lossy {
            check.lossy_forks.push(*fork);
        } else if is_current && is_switchover(fork.epoch) {
            check.switchover = Some(*fork);
        }
    }
    check
}

/// How far a slot's consumer claims to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConsumerLsns {
    /// The LSN of its `START_REPLICATION` command, while it is connected and `track_activities` is
    /// on.
    pub requested: Option<Lsn>,
    pub confirmed: Lsn,
    /// The slot's `restart_lsn`, unless it is invalid.
    pub restart: Option<Lsn>,
    /// The end of the primary's WAL.
    pub wal_end: Lsn,
}

/// Where a consumer has resumed after a failover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resumption {
    /// It has asked for an LSN that precedes every commit since the failover.
    Complete,
    /// It has this LSN from the old primary, and skips the new primary's commits before it.
    Ahead(Lsn),
    /// It is past such commits, and nothing shows whether it has received them.
    Unknown,
}

/// Judges a consumer's first connection to a primary that opened for writes at `opened_at`, because
/// the [`WalGap`] is only an estimate. Returns `None` while the consumer has not resumed.
///
/// `safe_until` is lower than `opened_at` if an earlier primary has left the check unfinished.
/// `is_watched` is whether the previous observation of the primary checked its consumers too.
pub fn judge_resumption(
    opened_at: Lsn,
    safe_until: Lsn,
    is_watched: bool,
    consumer: ConsumerLsns,
) -> Option<Resumption> {
    let ConsumerLsns { requested, confirmed, wal_end, .. } = consumer;
    // Otherwise the consumer may have its LSN from an earlier connection to this primary.
    let is_first = is_watched || confirmed <= opened_at;
    match requested {
        Some(lsn) if lsn > wal_end || lsn > opened_at && is_first => Some(Resumption::Ahead(lsn)),
        _ if confirmed > wal_end => Some(Resumption::Ahead(confirmed)),
        Some(lsn) if lsn <= safe_until => Some(Resumption::Complete),
        Some(_) => Some(Resumption::Unknown),
        // It has come and gone, its command is hidden, or it advances the slot with SQL functions.
        None => (confirmed > safe_until).then_some(Resumption::Unknown),
    }
}

#[cfg(test)]
mod tests;
