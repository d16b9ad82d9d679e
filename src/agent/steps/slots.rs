//! Slots of the other members: each has one here, so that this member can serve it at once when it
//! is promoted.
//!
//! Owns which slots there are, and what they hold back. On a standby they are moved forward, since
//! nobody uses them there; on a primary an unused one keeps the WAL for a member that will come
//! back. Nothing is kept for one that is away for too long, and no unused slot keeps dead rows:
//! they would be kept on every member.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::future::Future;
use std::time::Duration;

use quorate_domain::alarm::NoticeCode;
use quorate_types::Lsn;
use quorate_types::shown::Slot;

use super::Awake;
use crate::driver::{Other, UpkeepDuty};

/// Prefix of the names of all slots that are ours, see `MemberName::slot_name`.
pub const PREFIX: &str = "quorate_";
/// The slot that keeps WAL for the archive. No member has a name that begins with '_'.
pub const ARCHIVE: &str = "quorate__archive";
/// A slot that is less behind than this is left alone: WAL is removed in whole segments.
const ADVANCE_BYTES_MIN: u64 = 1 << 20;
/// A member that was heard of within this time is there: it gets a slot.
const PRESENT: Duration = Duration::from_secs(10);
/// Where there is no room left, nothing is kept for a member that is silent for so long.
const SILENT_MAX: Duration = Duration::from_secs(30);
/// An unused slot holds dead rows back for so long. Its member can be on its way back until then:
/// queries that run on it are not cancelled for a restart.
const XMIN_KEPT: Duration = Duration::from_secs(30);
/// A slot that is not used for a moment is that of a walreceiver which connects anew: so long it
/// must be unused to be dropped. One that streams without being heard of would not get another.
const IDLE_MIN: Duration = Duration::from_secs(5);

/// The slots of a running server, by one call each.
pub trait Slots: Send {
    /// Why a call failed.
    type Error: Display + Send;

    /// Whether it failed since somebody uses the slot.
    fn is_in_use(error: &Self::Error) -> bool;

    /// What is known of the slots. It is to be forgotten with the process tree.
    fn watch<T>(&self, look: impl FnOnce(&mut Watch) -> T) -> T;

    /// Tells the operator.
    fn note(&self, code: NoticeCode, text: String);

    /// Makes a slot where it is not there. Returns whether it was made.
    fn make(&mut self, name: &str) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// Drops a slot and makes it again.
    fn remake(&mut self, name: &str) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Drops a slot. Returns whether it was there.
    fn remove(&mut self, name: &str) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// Moves an unused slot forward.
    fn advance(
        &mut self,
        name: &str,
        to: Lsn,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Makes an unused slot hold no dead rows back.
    fn release(&mut self, name: &str) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// What is known of the slots from earlier looks at this run of PostgreSQL.
#[derive(Debug, Default)]
pub struct Watch {
    /// Since when a slot is not used, by [`Awake`].
    idle_since: BTreeMap<String, Awake>,
    /// Since when a slot is not used by a member of which it is not known that it streams from
    /// anybody: it may well be heard of all the while.
    useless_since: BTreeMap<String, Awake>,
    /// Slots that were there.
    seen: BTreeSet<String>,
    /// Slots that were dropped here, since their member was away.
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

    /// For how long a slot is not used.
    pub fn idle(&self, name: &str, now: Awake) -> Duration {
        self.idle_since.get(name).map_or(Duration::ZERO, |since| now.saturating_sub(*since))
    }
}

/// What is to be done with the slot of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Nothing.
    Leave,
    /// It is made.
    Make,
    /// It has lost its WAL, and is made anew.
    Remake,
    /// It is dropped.
    Drop,
    /// It holds no dead rows back any more.
    Release,
    /// It keeps WAL from here on only.
    Advance(Lsn),
}

/// What is to be done with the slot of `other`. `idle` is for how long it is not used, `useless` for
/// how long nobody is known to stream by it or to need less; `replay` is a standby's own position,
/// `None` on a primary. One that is made again keeps from then on: what it kept before is gone.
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
    // A leader that was elected just now has heard of nobody, and of their silence for a moment
    // only: nothing is dropped for that.
    let away = other.silent.max(useless);
    let away = away >= Duration::from_millis(duty.spec.slot_ttl_ms)
        || (duty.out_of_space && away > SILENT_MAX);
    if away && idle >= IDLE_MIN {
        Step::Drop
    } else if slot.wal_status.as_deref() == Some("lost") {
        // It holds nothing back. Made anew for one that is away it would, and serve nobody.
        if present { Step::Remake } else { Step::Leave }
    } else if slot.holds_xmin && idle >= XMIN_KEPT {
        Step::Release
    } else {
        target(slot, replay, other.position.as_ref()).map_or(Step::Leave, Step::Advance)
    }
}

/// Where an unused slot of a standby is to be moved: `replay` is the standby's own, `None` on a
/// primary; `theirs` is the member's that it is for.
pub fn target(slot: &Slot, replay: Option<Lsn>, theirs: Option<&Lsn>) -> Option<Lsn> {
    let to = replay?.min(*theirs?);
    let restart = slot.restart?;
    (is_worth_a_move(restart, to) && slot.active_pid.is_none()).then_some(to)
}

/// Whether an unused slot is to be moved.
pub fn is_worth_a_move(from: Lsn, to: Lsn) -> bool {
    to.0.saturating_sub(from.0) >= ADVANCE_BYTES_MIN
}

/// Makes, moves, releases and drops the slots of the other members. `shown` are the slots that there
/// are; `replay` is a standby's own position, `None` on a primary. What fails is added to `problems`.
/// Returns the names of physical slots that have our prefix but are not known to be ours. Those are left alone.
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
            // Its member has just come back.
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
            // The first one of a member is nothing that happened to it.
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
        // slot, heard, silent, out of room, idle (all in seconds), what is done
        let table = [
            (None, true, 1, false, 0, Step::Make),
            (None, true, 11, false, 0, Step::Leave),
            (None, false, 1, false, 0, Step::Leave),
            (Some(&unused), true, 1, false, 0, Step::Leave),
            (Some(&unused), true, 59, false, 59, Step::Leave),
            (Some(&unused), true, 60, false, 60, Step::Drop),
            // One that streams all the while, and has just connected anew.
            (Some(&unused), true, 60, false, 1, Step::Leave),
            (Some(&unused), false, 59, false, 59, Step::Leave),
            // A leader that has not heard of it for so long knows enough.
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
