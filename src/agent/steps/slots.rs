//! Maintains a replication slot for every other member, so that this member can serve them as soon
//! as it is promoted.
//!
//! On a standby the slots are unused, so they are advanced. On a primary an unused slot retains WAL
//! for a returning member. Nothing is retained for a member that is unreachable for too long. No
//! unused slot keeps its `xmin`, because dead rows would accumulate on every member.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::future::Future;
use std::time::Duration;

use quorate_domain::state::alarm::NoticeCode;
use quorate_domain::status::view::RejoinProgress;
use quorate_types::Lsn;
use quorate_types::pg_status::ReplicationSlot;

use super::MonotonicTime;
use crate::driver::{MaintenanceInput, PeerStatus};

/// Name prefix of all of Quorate's slots. See `MemberName::slot_name`.
pub const SLOT_PREFIX: &str = "quorate_";
/// Name of the slot that retains WAL for the archive. No member name starts with '_'.
pub const ARCHIVE_SLOT: &str = "quorate__archive";
/// Name of the slot that retains WAL on a standby until it has its copies of logical slots.
pub const LOGICAL_RESERVE_SLOT: &str = "quorate__logical";
/// Minimum distance worth advancing a slot by, because WAL is removed in whole segments.
const ADVANCE_BYTES_MIN: u64 = 1 << 20;
/// A member that has reported to the leader within this time counts as reachable and gets a
/// replication slot.
const REACHABLE_TIMEOUT: Duration = Duration::from_secs(10);
/// On a full disk, no WAL is retained for a member that has been unreachable this long.
const DISK_FULL_SLOT_TTL: Duration = Duration::from_secs(30);
/// Time for which an unused slot keeps its `xmin`. Its member may be reconnecting, and a restart
/// should not cancel the queries that run on it.
const XMIN_TTL: Duration = Duration::from_secs(30);
/// Minimum idle time before a slot is dropped. A briefly unused slot belongs to a reconnecting
/// walreceiver, and a member that streams without reporting would not get a new one.
const DROP_IDLE_MIN: Duration = Duration::from_secs(5);
/// Minimum duration of a rewind or a start that restarts the TTL. Shorter ones may be a loop of failed
/// attempts, or a stalled start that is not reported yet.
const RECOVERY_MIN: Duration = Duration::from_secs(60);
/// Age at which a member's report no longer shows that it is on its way to streaming.
const PROGRESS_TTL: Duration = Duration::from_secs(30);

/// Single operations on the replication slots of a running server.
pub trait SlotOps: Send {
    type Error: Display + Send;

    /// Checks whether an operation on a replication slot failed because the slot is active.
    fn is_in_use(error: &Self::Error) -> bool;

    /// Gives access to the earlier observations of replication slots, which must be reset when
    /// PostgreSQL's process tree exits.
    fn with_state<T>(&self, f: impl FnOnce(&mut SlotState) -> T) -> T;

    /// Records a notice for the operator.
    fn note(&self, code: NoticeCode, text: String);

    /// Creates a slot if it does not exist. Returns whether it was created.
    fn create(&mut self, name: &str) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// Drops and recreates a replication slot.
    fn recreate(&mut self, name: &str) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Drops a slot. Returns whether it existed.
    fn remove(&mut self, name: &str) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// Advances an unused slot.
    fn advance(
        &mut self,
        name: &str,
        to: Lsn,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Clears the `xmin` of an unused slot.
    fn release_xmin(&mut self, name: &str) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// An unused slot whose member is not known to stream from any source. It may still be reporting.
#[derive(Debug)]
struct AbandonedSlot {
    /// Time since which the member has not got closer to streaming.
    since: MonotonicTime,
    best: RejoinProgress,
    recovering_since: Option<MonotonicTime>,
}

/// Returns a member's progress, unless its node has failed since. The Raft leader keeps the last report.
fn current_progress(peer: &PeerStatus) -> Option<RejoinProgress> {
    peer.rejoin.filter(|_| peer.since_last_report <= PROGRESS_TTL)
}

/// Earlier observations of the replication slots since PostgreSQL started.
#[derive(Debug, Default)]
pub struct SlotState {
    /// Time since which each slot has been unused, as an [`MonotonicTime`] value.
    idle_since: BTreeMap<String, MonotonicTime>,
    abandoned: BTreeMap<String, AbandonedSlot>,
    /// Replication slots that have existed at some time in this run of PostgreSQL.
    seen: BTreeSet<String>,
    /// Slots that were dropped because their member was unreachable.
    dropped: BTreeSet<String>,
}

impl SlotState {
    fn observe(
        &mut self,
        slots: &BTreeMap<String, ReplicationSlot>,
        peers: &[PeerStatus],
        now: MonotonicTime,
    ) {
        let streams =
            |name: &str| peers.iter().any(|o| o.lsn.is_some() && o.member.slot_name() == name);
        let abandoned = |s: &&ReplicationSlot| s.active_pid.is_none() && !streams(&s.name);
        self.abandoned.retain(|name, _| slots.get(name).is_some_and(|s| abandoned(&s)));
        for slot in slots.values().filter(abandoned) {
            let new = AbandonedSlot {
                since: now,
                best: RejoinProgress::default(),
                recovering_since: None,
            };
            self.abandoned.entry(slot.name.clone()).or_insert(new);
        }
        self.idle_since.retain(|name, _| slots.get(name).is_some_and(|s| s.active_pid.is_none()));
        for slot in slots.values().filter(|s| s.active_pid.is_none()) {
            self.idle_since.entry(slot.name.clone()).or_insert(now);
        }
    }

    /// Restarts the TTL of a slot whose member is on its way to streaming. Only a new best counts, so
    /// that a clone that keeps failing does not retain WAL forever.
    fn record_progress(&mut self, name: &str, progress: RejoinProgress, now: MonotonicTime) {
        let Some(AbandonedSlot { since, best, recovering_since }) = self.abandoned.get_mut(name)
        else {
            return;
        };
        let before = *best;
        best.cloned_bytes = best.cloned_bytes.max(progress.cloned_bytes);
        best.replayed = best.replayed.max(progress.replayed);
        *recovering_since = progress.is_recovering.then(|| recovering_since.unwrap_or(now));
        let is_recovering =
            recovering_since.is_some_and(|at| now.saturating_sub(at) >= RECOVERY_MIN);
        if *best != before || progress.awaits_replay_delay || is_recovering {
            *since = now;
        }
    }

    fn abandoned_for(&self, name: &str, now: MonotonicTime) -> Duration {
        self.abandoned.get(name).map_or(Duration::ZERO, |slot| now.saturating_sub(slot.since))
    }

    /// Returns how long a slot has been unused.
    pub fn idle_for(&self, name: &str, now: MonotonicTime) -> Duration {
        self.idle_since.get(name).map_or(Duration::ZERO, |since| now.saturating_sub(*since))
    }
}

/// Action to take on a member's slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SlotAction {
    Keep,
    Create,
    /// Recreate a slot that has lost its WAL.
    Recreate,
    Drop,
    /// Clear the `xmin` of the unused replication slot, so that dead rows can be vacuumed.
    ReleaseXmin,
    /// Advance the replication slot, so that it retains WAL only from this LSN on.
    Advance(Lsn),
}

/// Chooses the action for the slot of `peer`. `idle` is how long the slot has been unused, and
/// `abandoned` how long its member has also not been known to stream from any source. `replay` is a
/// standby's replay LSN, or `None` on a primary. A recreated slot retains WAL only from then on.
fn choose_action(
    slot: Option<&ReplicationSlot>,
    peer: &PeerStatus,
    duty: &MaintenanceInput,
    idle: Duration,
    abandoned: Duration,
    replay: Option<Lsn>,
) -> SlotAction {
    let reachable = peer.has_reported && peer.since_last_report < REACHABLE_TIMEOUT;
    let Some(slot) = slot else {
        return if reachable { SlotAction::Create } else { SlotAction::Keep };
    };
    if slot.active_pid.is_some() || !slot.physical {
        return SlotAction::Keep;
    }
    // A newly elected leader has no reports yet, but counts the time only from its election, so
    // that alone drops nothing.
    let absent = peer.since_last_report.max(abandoned);
    let absent = absent >= Duration::from_millis(duty.spec.slot_ttl_ms)
        || (duty.out_of_space && absent > DISK_FULL_SLOT_TTL);
    // The wait for synchronous standbys would create it again.
    let is_awaited = slot.wal_status.is_none()
        && duty.sync.as_ref().is_some_and(|sync| sync.members.contains(&peer.member));
    if absent && idle >= DROP_IDLE_MIN && !is_awaited {
        SlotAction::Drop
    } else if slot.wal_status.as_deref() == Some("lost") {
        // A lost slot retains nothing. Recreated for an unreachable member, it would retain WAL to
        // no purpose.
        if reachable { SlotAction::Recreate } else { SlotAction::Keep }
    } else if slot.holds_xmin && idle >= XMIN_TTL {
        SlotAction::ReleaseXmin
    } else {
        advance_target(slot, replay, peer.lsn.as_ref())
            .map_or(SlotAction::Keep, SlotAction::Advance)
    }
}

/// Returns the LSN to advance a standby's unused slot to. `replay` is the standby's replay LSN, or
/// `None` on a primary. `member_lsn` is the LSN of the slot's member.
pub fn advance_target(
    slot: &ReplicationSlot,
    replay: Option<Lsn>,
    member_lsn: Option<&Lsn>,
) -> Option<Lsn> {
    let to = replay?.min(*member_lsn?);
    let restart = slot.restart_lsn?;
    (is_worth_advancing(restart, to) && slot.active_pid.is_none()).then_some(to)
}

/// Checks whether `to` is far enough ahead of `from` to make advancing a replication slot
/// worthwhile.
pub fn is_worth_advancing(from: Lsn, to: Lsn) -> bool {
    to.0.saturating_sub(from.0) >= ADVANCE_BYTES_MIN
}

/// Creates, advances, releases and drops the other members' slots. `existing` holds the existing
/// slots. `replay` is a standby's replay LSN, or `None` on a primary. Failures are added to
/// `problems`. Returns the names of physical slots that have Quorate's prefix but are not known to
/// be its own. Those are left alone.
pub async fn maintain<S: SlotOps>(
    slots: &mut S,
    existing: &BTreeMap<String, ReplicationSlot>,
    replay: Option<Lsn>,
    duty: &MaintenanceInput,
    now: MonotonicTime,
    problems: &mut Vec<String>,
) -> Vec<String> {
    let peers: Vec<PeerStatus> = duty.peers.iter().chain(&duty.source).cloned().collect();
    slots.with_state(|state| state.observe(existing, &peers, now));
    for peer in &peers {
        let name = peer.member.slot_name();
        let progress = current_progress(peer).filter(|_| !duty.out_of_space).unwrap_or_default();
        slots.with_state(|state| state.record_progress(&name, progress, now));
        let (idle, abandoned) =
            slots.with_state(|w| (w.idle_for(&name, now), w.abandoned_for(&name, now)));
        let action = choose_action(existing.get(&name), peer, duty, idle, abandoned, replay);
        match apply_action(slots, &name, peer, action).await {
            Ok(()) => {}
            // The member has just reconnected.
            Err(e) if S::is_in_use(&e) => {}
            Err(e) => problems.push(format!("could not maintain replication slot {name}: {e}")),
        }
    }
    let wanted: BTreeSet<_> = peers.iter().map(|o| o.member.slot_name()).collect();
    let unowned = existing.values().filter(|s| {
        s.name.starts_with(SLOT_PREFIX)
            && !wanted.contains(&s.name)
            && s.name != ARCHIVE_SLOT
            && s.name != LOGICAL_RESERVE_SLOT
            && s.physical
            && !s.temporary
    });
    let (obsolete, foreign): (Vec<&ReplicationSlot>, Vec<&ReplicationSlot>) =
        unowned.partition(|slot| {
            duty.obsolete_slots.contains(&slot.name)
                || slots.with_state(|state| state.seen.contains(&slot.name))
        });
    for slot in obsolete.into_iter().filter(|slot| slot.active_pid.is_none()).collect::<Vec<_>>() {
        match slots.remove(&slot.name).await {
            Ok(_) => {
                tracing::info!(
                    slot = %slot.name,
                    "dropped the replication slot of a removed member"
                )
            }
            Err(e) => problems
                .push(format!("could not drop obsolete replication slot {}: {e}", slot.name)),
        }
        slots.with_state(|state| {
            state.seen.remove(&slot.name);
            state.dropped.remove(&slot.name);
        });
    }
    let there = existing.keys().filter(|name| wanted.contains(*name)).cloned();
    slots.with_state(|state| state.seen.extend(there));
    foreign.into_iter().map(|slot| slot.name.clone()).collect()
}

async fn apply_action<S: SlotOps>(
    slots: &mut S,
    name: &str,
    peer: &PeerStatus,
    action: SlotAction,
) -> Result<(), S::Error> {
    let member = &peer.member;
    match action {
        SlotAction::Keep => {}
        SlotAction::Advance(to) => slots.advance(name, to).await?,
        SlotAction::Create => {
            if !slots.create(name).await? {
                return Ok(());
            }
            let (seen, dropped) =
                slots.with_state(|w| (!w.seen.insert(name.to_owned()), w.dropped.remove(name)));
            // Creating a member's first slot is not worth a notice.
            if dropped {
                let text =
                    format!("recreated the replication slot of {member}, which is reachable again");
                slots.note(NoticeCode::SlotMade, text);
            } else if seen {
                let text = format!("recreated the missing replication slot of {member}");
                slots.note(NoticeCode::SlotMade, text);
            }
        }
        SlotAction::Recreate => {
            slots.recreate(name).await?;
            let text = format!(
                "recreated the replication slot of {member}, which had been invalidated (WAL \
                 removed)"
            );
            slots.note(NoticeCode::SlotMade, text);
        }
        SlotAction::Drop => {
            if !slots.remove(name).await? {
                return Ok(());
            }
            slots.with_state(|state| state.dropped.insert(name.to_owned()));
            let since_report = peer.since_last_report.as_secs();
            let text = format!(
                "dropped the replication slot of {member}, which has been unreachable for \
                 {since_report} s; WAL is no longer retained for it"
            );
            slots.note(NoticeCode::SlotDropped, text);
        }
        SlotAction::ReleaseXmin => {
            slots.release_xmin(name).await?;
            let text = format!(
                "cleared the xmin of the inactive replication slot of {member}, so that it \
                     does not hold back vacuum"
            );
            slots.note(NoticeCode::SlotReleased, text);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_domain::state::ClusterSpec;
    use quorate_types::MemberName;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn slot() -> ReplicationSlot {
        ReplicationSlot {
            name: "quorate_b".into(),
            physical: true,
            temporary: false,
            active_pid: None,
            restart_lsn: Some(Lsn(10 * MIB)),
            wal_status: Some("reserved".into()),
            holds_xmin: false,
        }
    }

    #[test]
    fn only_unused_standby_slots_advance() {
        let mut slot = slot();
        let to = |slot: &ReplicationSlot, replay: u64, member_lsn: u64| {
            advance_target(slot, Some(Lsn(replay * MIB)), Some(&Lsn(member_lsn * MIB)))
                .map(|l| l.0 / MIB)
        };
        assert_eq!(to(&slot, 20, 15), Some(15));
        assert_eq!(to(&slot, 12, 15), Some(12));
        assert_eq!(to(&slot, 10, 15), None);
        assert_eq!(to(&slot, 9, 15), None);
        assert_eq!(advance_target(&slot, None, Some(&Lsn(20 * MIB))), None);
        assert_eq!(advance_target(&slot, Some(Lsn(20 * MIB)), None), None);
        slot.active_pid = Some(1);
        assert_eq!(to(&slot, 20, 15), None);
    }

    #[test]
    fn slots_follow_member_reachability() {
        let unused = slot();
        let used = ReplicationSlot { active_pid: Some(1), ..slot() };
        let lost = ReplicationSlot { wal_status: Some("lost".into()), ..slot() };
        let holds = ReplicationSlot { holds_xmin: true, ..slot() };
        let foreign = ReplicationSlot { physical: false, ..slot() };
        // Slot, has reported, seconds since the report, out of space, seconds idle, expected
        // action.
        let table = [
            (None, true, 1, false, 0, SlotAction::Create),
            (None, true, 11, false, 0, SlotAction::Keep),
            (None, false, 1, false, 0, SlotAction::Keep),
            (Some(&unused), true, 1, false, 0, SlotAction::Keep),
            (Some(&unused), true, 59, false, 59, SlotAction::Keep),
            (Some(&unused), true, 60, false, 60, SlotAction::Drop),
            // The member streams without reporting, and has just reconnected.
            (Some(&unused), true, 60, false, 1, SlotAction::Keep),
            (Some(&unused), false, 59, false, 59, SlotAction::Keep),
            // A leader that has had no report for this long has enough evidence.
            (Some(&unused), false, 60, false, 60, SlotAction::Drop),
            (Some(&used), true, 60, true, 0, SlotAction::Keep),
            (Some(&unused), true, 30, true, 30, SlotAction::Keep),
            (Some(&unused), true, 31, true, 31, SlotAction::Drop),
            (Some(&lost), true, 1, false, 0, SlotAction::Recreate),
            (Some(&lost), true, 20, false, 20, SlotAction::Keep),
            (Some(&lost), true, 60, false, 60, SlotAction::Drop),
            (Some(&holds), true, 29, false, 29, SlotAction::Keep),
            (Some(&holds), true, 1, false, 30, SlotAction::ReleaseXmin),
            (Some(&holds), false, 0, false, 30, SlotAction::ReleaseXmin),
            (Some(&holds), true, 60, false, 60, SlotAction::Drop),
            (Some(&foreign), true, 60, true, 60, SlotAction::Keep),
        ];
        for (slot, has_reported, since_report, out_of_space, idle, expected) in table {
            let peer = PeerStatus {
                member: MemberName::new("b").unwrap(),
                lsn: None,
                rejoin: None,
                has_reported,
                since_last_report: Duration::from_secs(since_report),
                preloaded: Vec::new(),
            };
            let spec = ClusterSpec { slot_ttl_ms: 60_000, ..ClusterSpec::new(vec![]) };
            let duty = MaintenanceInput {
                slot_source: None,
                has_outdated_nodes: false,
                has_active_primary: true,
                obsolete_slots: Vec::new(),
                source: None,
                peers: vec![],
                sync: None,
                spec,
                revision: 1,
                active: false,
                out_of_space,
            };
            let done =
                choose_action(slot, &peer, &duty, Duration::from_secs(idle), Duration::ZERO, None);
            assert_eq!(
                done, expected,
                "{slot:?} {has_reported} {since_report} {out_of_space} {idle}"
            );
        }
    }

    #[test]
    fn slot_of_reporting_member_that_never_streams_is_dropped() {
        let spec = ClusterSpec { slot_ttl_ms: 60_000, ..ClusterSpec::new(vec![]) };
        let peer = PeerStatus {
            member: MemberName::new("b").unwrap(),
            lsn: None,
            rejoin: None,
            has_reported: true,
            since_last_report: Duration::ZERO,
            preloaded: Vec::new(),
        };
        for (abandoned, out_of_space, expected) in [
            (59, false, SlotAction::Keep),
            (60, false, SlotAction::Drop),
            (30, true, SlotAction::Keep),
            (31, true, SlotAction::Drop),
        ] {
            let duty = MaintenanceInput {
                slot_source: None,
                has_outdated_nodes: false,
                has_active_primary: true,
                obsolete_slots: Vec::new(),
                source: None,
                peers: vec![],
                sync: None,
                spec: spec.clone(),
                revision: 1,
                active: false,
                out_of_space,
            };
            let since = Duration::from_secs(abandoned);
            let done = choose_action(Some(&slot()), &peer, &duty, since, since, None);
            assert_eq!(done, expected, "{abandoned} {out_of_space}");
        }
    }

    #[test]
    fn only_new_progress_restarts_the_ttl() {
        let (mut state, name) = (SlotState::default(), slot().name);
        state.observe(&[(name.clone(), slot())].into(), &[], Duration::ZERO);
        // A clone fails, is repeated, and is replayed until the delay holds it.
        let steps = [
            (5, 0, false, 0),
            (2, 0, false, 1),
            (5, 0, false, 2),
            (6, 0, false, 0),
            (0, 9, false, 0),
            (0, 9, false, 1),
            (0, 9, true, 0),
        ];
        for (second, (cloned_bytes, lsn, awaits_replay_delay, expected)) in (1..).zip(steps) {
            let now = Duration::from_secs(second);
            let progress = RejoinProgress {
                cloned_bytes,
                replayed: Lsn(lsn),
                awaits_replay_delay,
                is_recovering: false,
            };
            state.record_progress(&name, progress, now);
            assert_eq!(state.abandoned_for(&name, now).as_secs(), expected, "{second}");
        }
    }

    #[test]
    fn a_long_rewind_or_start_restarts_the_ttl() {
        let (mut state, name) = (SlotState::default(), slot().name);
        state.observe(&[(name.clone(), slot())].into(), &[], Duration::ZERO);
        // Two attempts fail at once. The third works for a while, and then stalls.
        let steps = [
            (true, 1),
            (false, 2),
            (true, 3),
            (false, 4),
            (true, 5),
            (true, 0),
            (true, 0),
            (false, 1),
        ];
        for (minute, (is_recovering, expected)) in (1..).zip(steps) {
            let progress = RejoinProgress { is_recovering, ..RejoinProgress::default() };
            state.record_progress(&name, progress, RECOVERY_MIN * minute);
            assert_eq!(state.abandoned_for(&name, RECOVERY_MIN * minute), RECOVERY_MIN * expected);
        }
    }

    #[test]
    fn last_report_of_a_failed_node_is_no_progress() {
        let rejoin = Some(RejoinProgress { is_recovering: true, ..RejoinProgress::default() });
        for (age_s, expected) in [(1, rejoin), (60, None)] {
            let peer = PeerStatus {
                member: "b".parse().unwrap(),
                lsn: None,
                rejoin,
                has_reported: true,
                since_last_report: Duration::from_secs(age_s),
                preloaded: Vec::new(),
            };
            assert_eq!(current_progress(&peer), expected);
        }
    }

    #[test]
    fn idle_time_counts_from_first_observation() {
        let now = Duration::from_secs(100);
        let after = |s| now + Duration::from_secs(s);
        let mut state = SlotState::default();
        let slots = |active: Option<i32>| {
            let slot = ReplicationSlot { active_pid: active, ..slot() };
            BTreeMap::from([(slot.name.clone(), slot)])
        };
        state.observe(&slots(None), &[], now);
        state.observe(&slots(None), &[], after(5));
        assert_eq!(state.idle_for("quorate_b", after(5)), Duration::from_secs(5));
        state.observe(&slots(Some(1)), &[], after(6));
        state.observe(&slots(None), &[], after(9));
        assert_eq!(state.idle_for("quorate_b", after(10)), Duration::from_secs(1));
        state.observe(&BTreeMap::new(), &[], after(11));
        assert_eq!(state.idle_for("quorate_b", after(12)), Duration::ZERO);
    }
}
