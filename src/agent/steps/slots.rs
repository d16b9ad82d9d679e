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

use quorate_domain::alarm::NoticeCode;
use quorate_types::Lsn;
use quorate_types::shown::Slot;

use super::Awake;
use crate::driver::{Other, UpkeepDuty};

/// Name prefix of all of Quorate's slots. See `MemberName::slot_name`.
pub const PREFIX: &str = "quorate_";
/// Name of the slot that retains WAL for the archive. No member name starts with '_'.
pub const ARCHIVE: &str = "quorate__archive";
/// Minimum distance worth advancing a slot by, because WAL is removed in whole segments.
const ADVANCE_BYTES_MIN: u64 = 1 << 20;
/// A member that has reported within this time is reachable and gets a slot.
const PRESENT: Duration = Duration::from_secs(10);
/// On a full disk, no WAL is retained for a member that has been unreachable this long.
const SILENT_MAX: Duration = Duration::from_secs(30);
/// Time for which an unused slot keeps its `xmin`. Its member may be reconnecting, and a restart
/// should not cancel the queries that run on it.
const XMIN_KEPT: Duration = Duration::from_secs(30);
/// Minimum idle time before a slot is dropped. A briefly unused slot belongs to a reconnecting
/// walreceiver, and a member that streams without reporting would not get a new one.
const IDLE_MIN: Duration = Duration::from_secs(5);

/// Single operations on the replication slots of a running server.
pub trait Slots: Send {
    type Error: Display + Send;

    /// Checks whether a call failed because the slot is active.
    fn is_in_use(error: &Self::Error) -> bool;

    /// Gives access to the slot state, which must be reset when the process tree exits.
    fn watch<T>(&self, look: impl FnOnce(&mut Watch) -> T) -> T;

    /// Records a notice for the operator.
    fn note(&self, code: NoticeCode, text: String);

    /// Creates a slot if it does not exist. Returns whether it was created.
    fn make(&mut self, name: &str) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// Drops and recreates a slot.
    fn remake(&mut self, name: &str) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Drops a slot. Returns whether it existed.
    fn remove(&mut self, name: &str) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// Advances an unused slot.
    fn advance(
        &mut self,
        name: &str,
        to: Lsn,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Clears the `xmin` of an unused slot.
    fn release(&mut self, name: &str) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// Slot observations from earlier rounds in this run of PostgreSQL.
#[derive(Debug, Default)]
pub struct Watch {
    /// Time since which each slot has been unused, as an [`Awake`] value.
    idle_since: BTreeMap<String, Awake>,
    /// Time since which each slot has been unused while its member is not known to stream from any
    /// source. The member may still be reporting.
    useless_since: BTreeMap<String, Awake>,
    /// Slots that have existed.
    seen: BTreeSet<String>,
    /// Slots that were dropped because their member was unreachable.
    dropped: BTreeSet<String>,
}

impl Watch {
    fn look(&mut self, slots: &BTreeMap<String, Slot>, others: &[Other], now: Awake) {
        let streams = |name: &str| {
            others.iter().any(|o| o.position.is_some() && o.member.slot_name() == name)
        };
        let useless = |s: &&Slot| s.active_pid.is_none() && !streams(&s.name);
        self.useless_since.retain(|name, _| slots.get(name).is_some_and(|s| useless(&s)));
        for slot in slots.values().filter(useless) {
            self.useless_since.entry(slot.name.clone()).or_insert(now);
        }
        self.idle_since.retain(|name, _| slots.get(name).is_some_and(|s| s.active_pid.is_none()));
        for slot in slots.values().filter(|s| s.active_pid.is_none()) {
            self.idle_since.entry(slot.name.clone()).or_insert(now);
        }
    }

    fn useless(&self, name: &str, now: Awake) -> Duration {
        self.useless_since.get(name).map_or(Duration::ZERO, |since| now.saturating_sub(*since))
    }

    /// Returns how long a slot has been unused.
    pub fn idle(&self, name: &str, now: Awake) -> Duration {
        self.idle_since.get(name).map_or(Duration::ZERO, |since| now.saturating_sub(*since))
    }
}

/// Action to take on a member's slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    Leave,
    Make,
    /// Recreate a slot that has lost its WAL.
    Remake,
    Drop,
    /// Clear its `xmin`.
    Release,
    /// Retain WAL only from this LSN on.
    Advance(Lsn),
}

/// Chooses the action for the slot of `other`. `idle` is how long the slot has been unused, and
/// `useless` how long its member has also not been known to stream from any source. `replay` is a
/// standby's replay LSN, or `None` on a primary. A recreated slot retains WAL only from then on.
fn step(
    slot: Option<&Slot>,
    other: &Other,
    duty: &UpkeepDuty,
    idle: Duration,
    useless: Duration,
    replay: Option<Lsn>,
) -> Step {
    let present = other.heard && other.silent < PRESENT;
    let Some(slot) = slot else {
        return if present { Step::Make } else { Step::Leave };
    };
    if slot.active_pid.is_some() || !slot.physical {
        return Step::Leave;
    }
    // A newly elected leader has no reports yet, but counts the time only from its election, so
    // that alone drops nothing.
    let away = other.silent.max(useless);
    let away = away >= Duration::from_millis(duty.spec.slot_ttl_ms)
        || (duty.out_of_space && away > SILENT_MAX);
    if away && idle >= IDLE_MIN {
        Step::Drop
    } else if slot.wal_status.as_deref() == Some("lost") {
        // A lost slot retains nothing. Recreated for an unreachable member, it would retain WAL to
        // no purpose.
        if present { Step::Remake } else { Step::Leave }
    } else if slot.holds_xmin && idle >= XMIN_KEPT {
        Step::Release
    } else {
        target(slot, replay, other.position.as_ref()).map_or(Step::Leave, Step::Advance)
    }
}

/// Returns the LSN to advance a standby's unused slot to. `replay` is the standby's replay LSN, or
/// `None` on a primary. `theirs` is the LSN of the slot's member.
pub fn target(slot: &Slot, replay: Option<Lsn>, theirs: Option<&Lsn>) -> Option<Lsn> {
    let to = replay?.min(*theirs?);
    let restart = slot.restart?;
    (is_worth_a_move(restart, to) && slot.active_pid.is_none()).then_some(to)
}

/// Checks whether the distance is large enough to advance a slot.
pub fn is_worth_a_move(from: Lsn, to: Lsn) -> bool {
    to.0.saturating_sub(from.0) >= ADVANCE_BYTES_MIN
}

/// Creates, advances, releases and drops the other members' slots. `shown` holds the existing
/// slots. `replay` is a standby's replay LSN, or `None` on a primary. Failures are added to
/// `problems`. Returns the names of physical slots that have Quorate's prefix but are not known to
/// be its own. Those are left alone.
pub async fn keep<S: Slots>(
    slots: &mut S,
    shown: &BTreeMap<String, Slot>,
    replay: Option<Lsn>,
    duty: &UpkeepDuty,
    now: Awake,
    problems: &mut Vec<String>,
) -> Vec<String> {
    slots.watch(|watch| watch.look(shown, &duty.others, now));
    for other in &duty.others {
        let name = other.member.slot_name();
        let (idle, useless) = slots.watch(|w| (w.idle(&name, now), w.useless(&name, now)));
        let step = step(shown.get(&name), other, duty, idle, useless, replay);
        match take_step(slots, &name, other, step).await {
            Ok(()) => {}
            // The member has just reconnected.
            Err(e) if S::is_in_use(&e) => {}
            Err(e) => problems.push(format!("slot {name} is not kept: {e}")),
        }
    }
    let wanted: BTreeSet<_> = duty.others.iter().map(|o| o.member.slot_name()).collect();
    let nobodys = shown.values().filter(|s| {
        s.name.starts_with(PREFIX)
            && !wanted.contains(&s.name)
            && s.name != ARCHIVE
            && s.physical
            && !s.temporary
    });
    let (obsolete, foreign): (Vec<&Slot>, Vec<&Slot>) = nobodys.partition(|slot| {
        duty.obsolete_slots.contains(&slot.name)
            || slots.watch(|watch| watch.seen.contains(&slot.name))
    });
    for slot in obsolete.into_iter().filter(|slot| slot.active_pid.is_none()).collect::<Vec<_>>() {
        match slots.remove(&slot.name).await {
            Ok(_) => tracing::info!(slot = %slot.name, "dropped the slot of a former member"),
            Err(e) => {
                problems.push(format!("slot {} is nobody's and was not dropped: {e}", slot.name))
            }
        }
        slots.watch(|watch| {
            watch.seen.remove(&slot.name);
            watch.dropped.remove(&slot.name);
        });
    }
    let there = shown.keys().filter(|name| wanted.contains(*name)).cloned();
    slots.watch(|watch| watch.seen.extend(there));
    foreign.into_iter().map(|slot| slot.name.clone()).collect()
}

async fn take_step<S: Slots>(
    slots: &mut S,
    name: &str,
    other: &Other,
    step: Step,
) -> Result<(), S::Error> {
    let member = &other.member;
    match step {
        Step::Leave => {}
        Step::Advance(to) => slots.advance(name, to).await?,
        Step::Make => {
            if !slots.make(name).await? {
                return Ok(());
            }
            let (seen, dropped) =
                slots.watch(|w| (!w.seen.insert(name.to_owned()), w.dropped.remove(name)));
            // Creating a member's first slot is not worth a notice.
            if dropped {
                let text = format!("{member} is heard of again: its slot was made again");
                slots.note(NoticeCode::SlotMade, text);
            } else if seen {
                let text = format!("the slot of {member} was gone, and was made again");
                slots.note(NoticeCode::SlotMade, text);
            }
        }
        Step::Remake => {
            slots.remake(name).await?;
            let text = format!("the slot of {member} had lost its WAL, and was made anew");
            slots.note(NoticeCode::SlotMade, text);
        }
        Step::Drop => {
            if !slots.remove(name).await? {
                return Ok(());
            }
            slots.watch(|watch| watch.dropped.insert(name.to_owned()));
            let silent = other.silent.as_secs();
            let text = format!(
                "{member} is away for {silent} s: its slot was dropped, and no WAL is kept for it"
            );
            slots.note(NoticeCode::SlotDropped, text);
        }
        Step::Release => {
            slots.release(name).await?;
            let text =
                format!("the slot of {member} is not used: it holds no dead rows back any more");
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

    fn slot() -> Slot {
        Slot {
            name: "quorate_b".into(),
            physical: true,
            temporary: false,
            active_pid: None,
            restart: Some(Lsn(10 * MIB)),
            wal_status: Some("reserved".into()),
            holds_xmin: false,
        }
    }

    #[test]
    fn only_unused_slots_of_a_standby_move() {
        let mut slot = slot();
        let to = |slot: &Slot, replay: u64, theirs: u64| {
            target(slot, Some(Lsn(replay * MIB)), Some(&Lsn(theirs * MIB))).map(|l| l.0 / MIB)
        };
        assert_eq!(to(&slot, 20, 15), Some(15));
        assert_eq!(to(&slot, 12, 15), Some(12));
        assert_eq!(to(&slot, 10, 15), None);
        assert_eq!(to(&slot, 9, 15), None);
        assert_eq!(target(&slot, None, Some(&Lsn(20 * MIB))), None);
        assert_eq!(target(&slot, Some(Lsn(20 * MIB)), None), None);
        slot.active_pid = Some(1);
        assert_eq!(to(&slot, 20, 15), None);
    }

    #[test]
    fn slots_are_made_for_who_is_there_and_dropped_for_who_is_away() {
        let unused = slot();
        let used = Slot { active_pid: Some(1), ..slot() };
        let lost = Slot { wal_status: Some("lost".into()), ..slot() };
        let holds = Slot { holds_xmin: true, ..slot() };
        let foreign = Slot { physical: false, ..slot() };
        // Slot, has reported, seconds since the report, out of space, seconds idle, expected
        // action.
        let table = [
            (None, true, 1, false, 0, Step::Make),
            (None, true, 11, false, 0, Step::Leave),
            (None, false, 1, false, 0, Step::Leave),
            (Some(&unused), true, 1, false, 0, Step::Leave),
            (Some(&unused), true, 59, false, 59, Step::Leave),
            (Some(&unused), true, 60, false, 60, Step::Drop),
            // The member streams without reporting, and has just reconnected.
            (Some(&unused), true, 60, false, 1, Step::Leave),
            (Some(&unused), false, 59, false, 59, Step::Leave),
            // A leader that has had no report for this long has enough evidence.
            (Some(&unused), false, 60, false, 60, Step::Drop),
            (Some(&used), true, 60, true, 0, Step::Leave),
            (Some(&unused), true, 30, true, 30, Step::Leave),
            (Some(&unused), true, 31, true, 31, Step::Drop),
            (Some(&lost), true, 1, false, 0, Step::Remake),
            (Some(&lost), true, 20, false, 20, Step::Leave),
            (Some(&lost), true, 60, false, 60, Step::Drop),
            (Some(&holds), true, 29, false, 29, Step::Leave),
            (Some(&holds), true, 1, false, 30, Step::Release),
            (Some(&holds), false, 0, false, 30, Step::Release),
            (Some(&holds), true, 60, false, 60, Step::Drop),
            (Some(&foreign), true, 60, true, 60, Step::Leave),
        ];
        for (slot, heard, silent, out_of_space, idle, expected) in table {
            let other = Other {
                member: MemberName::new("b").unwrap(),
                position: None,
                heard,
                silent: Duration::from_secs(silent),
                preloaded: Vec::new(),
            };
            let spec = ClusterSpec { slot_ttl_ms: 60_000, ..ClusterSpec::of(vec![]) };
            let duty = UpkeepDuty {
                obsolete_slots: Vec::new(),
                others: vec![],
                sync: None,
                spec,
                revision: 1,
                active: false,
                out_of_space,
            };
            let done = step(slot, &other, &duty, Duration::from_secs(idle), Duration::ZERO, None);
            assert_eq!(done, expected, "{slot:?} {heard} {silent} {out_of_space} {idle}");
        }
    }

    #[test]
    fn a_member_that_is_heard_of_and_never_streams_is_away_as_well() {
        let spec = ClusterSpec { slot_ttl_ms: 60_000, ..ClusterSpec::of(vec![]) };
        let other = Other {
            member: MemberName::new("b").unwrap(),
            position: None,
            heard: true,
            silent: Duration::ZERO,
            preloaded: Vec::new(),
        };
        for (useless, out_of_space, expected) in [
            (59, false, Step::Leave),
            (60, false, Step::Drop),
            (30, true, Step::Leave),
            (31, true, Step::Drop),
        ] {
            let duty = UpkeepDuty {
                obsolete_slots: Vec::new(),
                others: vec![],
                sync: None,
                spec: spec.clone(),
                revision: 1,
                active: false,
                out_of_space,
            };
            let since = Duration::from_secs(useless);
            let done = step(Some(&slot()), &other, &duty, since, since, None);
            assert_eq!(done, expected, "{useless} {out_of_space}");
        }
    }

    #[test]
    fn idleness_is_counted_from_the_first_look() {
        let now = Duration::from_secs(100);
        let after = |s| now + Duration::from_secs(s);
        let mut watch = Watch::default();
        let slots = |active: Option<i32>| {
            let slot = Slot { active_pid: active, ..slot() };
            BTreeMap::from([(slot.name.clone(), slot)])
        };
        watch.look(&slots(None), &[], now);
        watch.look(&slots(None), &[], after(5));
        assert_eq!(watch.idle("quorate_b", after(5)), Duration::from_secs(5));
        watch.look(&slots(Some(1)), &[], after(6));
        watch.look(&slots(None), &[], after(9));
        assert_eq!(watch.idle("quorate_b", after(10)), Duration::from_secs(1));
        watch.look(&BTreeMap::new(), &[], after(11));
        assert_eq!(watch.idle("quorate_b", after(12)), Duration::ZERO);
    }
}
