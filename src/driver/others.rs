//! Mirrors external replication slots, those of backup tools and logical consumers, to standbys.
//!
//! A client that streams from the primary through its own slot needs that slot on the next primary.
//! So every standby keeps a copy, as it does for the members' slots. A slot that a user created on
//! the standby itself is left alone, whatever its name, so the slots that Quorate may advance and
//! drop are recorded on disk. From version 17, PostgreSQL synchronizes logical slots itself, but it
//! stops at a slot that the standby still has from its time as primary.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_agent::driver::{Upkeep, UpkeepDuty};
use quorate_agent::steps::slots::{ARCHIVE, PREFIX, is_worth_a_move};
use quorate_domain::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_domain::observation::{CLIENT_SLOTS_MAX, ClientSlot};
use quorate_postgres::conf::syncs_slots;
use quorate_postgres::sql::Session;
use quorate_postgres::status::{PrimaryStatus, SlotEntry};
use quorate_postgres::{connect, files};
use quorate_types::{Lsn, SystemId};
use serde::{Deserialize, Serialize};

use crate::error::{self, Result};
use crate::{PgDatabase, lock};

/// Interval between queries for the primary's slots, and the timeout of each query.
const EVERY: Duration = Duration::from_secs(20);
const ANSWER: Duration = Duration::from_secs(1);

/// Idle time after which a slot is assumed to have no consumer.
const IDLE: Duration = Duration::from_secs(60);

/// Number of free slots reserved for joining members and their clones.
const PLACES_KEPT: usize = 3;

/// State of the external slots on a standby.
#[derive(Debug, Default)]
pub(super) struct Watch {
    asked: Option<Instant>,
    ledger: Option<Ledger>,
    /// Alarms for slots that exist only here or are not mirrored.
    alarms: Vec<Alarm>,
    /// Logical slots of the primary that were not synchronized at the last check.
    uncopied: BTreeSet<String>,
}

impl Watch {
    /// Returns the slots known to be copies of the primary's.
    pub(super) fn copies(&self) -> BTreeSet<String> {
        let slots = self.ledger.iter().flat_map(|ledger| &ledger.slots);
        slots.filter(|(_, o)| **o == Origin::Copy).map(|(name, _)| name.clone()).collect()
    }

    /// Resets the state after a promotion. The copies are now this member's own slots, and the next
    /// check records them as such. The old primary's slots are irrelevant once this member is a
    /// standby again.
    pub(super) fn promoted(&mut self) {
        *self = Self::default();
    }
}

/// External slots that Quorate may change while this member is a standby.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Ledger {
    /// System identifier of the data that this record describes.
    system_id: Option<SystemId>,
    slots: BTreeMap<String, Origin>,
}

/// Origin of a managed external slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Origin {
    /// It existed while this member was primary, and no other primary has had it since.
    Led,
    /// The primary has it, or had it.
    Copy,
}

/// Inputs for planning a standby's slot changes.
struct View<'a> {
    own: &'a [SlotEntry],
    primary: &'a [SlotEntry],
    ledger: &'a BTreeMap<String, Origin>,
    replay: Lsn,
    out_of_space: bool,
    /// Number of slots still available for copies; negative if the copies use too many.
    places: i64,
}

/// Action to take on an external slot.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// Create it: the primary has it and this standby does not.
    Make,
    /// Advance it: the primary's slot has advanced.
    Advance(Lsn),
    /// Drop the copy: the primary's slot is gone, or this standby lacks disk space or free slots.
    DropCopy,
    /// Drop it: it blocks synchronization of the primary's slot.
    DropStale,
    /// Recreate the copy: it has lost its WAL.
    Remake,
    /// Report that the primary has it, but no slot is free here.
    NoPlace,
    /// Report that it is unused and the primary does not have it.
    Tell,
    /// Report that it is unused and has the name of a slot on the primary, but is not known to be a
    /// copy.
    TellDouble,
}

/// Plans the slot changes on a standby. `idle` returns how long a slot has been unused.
fn steps(view: &View<'_>, idle: impl Fn(&str) -> Duration) -> Vec<(String, Step)> {
    let others = |s: &&SlotEntry| !s.temporary && !s.name.starts_with(PREFIX);
    let theirs = |name: &str| view.primary.iter().find(|s| s.name == name);
    let mut crowd = view.places;
    let mut steps = Vec::new();
    for slot in view.own.iter().filter(others).filter(|s| !s.active) {
        let theirs = theirs(&slot.name);
        let ours = view.ledger.get(&slot.name).filter(|_| slot.physical);
        let step = match (ours, theirs.filter(|t| is_same(slot, t))) {
            _ if slot.synced => None,
            // Only a primary can have created it. PostgreSQL synchronizes no slots while it exists.
            (None, Some(theirs)) if !slot.physical && slot.failover && theirs.failover => {
                Some(Step::DropStale)
            }
            // Its consumer may just be reconnecting.
            _ if idle(&slot.name) < IDLE => None,
            (None, Some(_)) => Some(Step::TellDouble),
            (None | Some(Origin::Led), None) => Some(Step::Tell),
            (Some(Origin::Copy), None) => Some(Step::DropCopy),
            (Some(_), Some(theirs)) if view.out_of_space && !theirs.lost => Some(Step::DropCopy),
            (Some(_), Some(_)) if crowd < 0 => {
                crowd += 1;
                Some(Step::DropCopy)
            }
            (Some(_), Some(theirs)) => match (slot.lost, theirs.restart, slot.restart) {
                (true, Some(_), _) => Some(Step::Remake),
                (_, Some(to), Some(at)) if is_worth_a_move(at, to.min(view.replay)) => {
                    Some(Step::Advance(to.min(view.replay)))
                }
                _ => None,
            },
        };
        steps.extend(step.map(|step| (slot.name.clone(), step)));
    }
    let missing = |s: &&SlotEntry| {
        s.physical
            && !s.lost
            && s.restart.is_some()
            && !view.out_of_space
            && view.own.iter().all(|own| own.name != s.name)
    };
    for slot in view.primary.iter().filter(others).filter(missing) {
        crowd -= 1;
        steps.push((slot.name.clone(), if crowd < 0 { Step::NoPlace } else { Step::Make }));
    }
    steps
}

/// Checks whether the standby's slot and the primary's serve the same consumer, so that one is
/// redundant.
fn is_same(own: &SlotEntry, theirs: &SlotEntry) -> bool {
    own.physical == theirs.physical && (own.physical || theirs.failover)
}

/// Returns the number of slots available for copies after reserving the member slots in `wanted`.
fn places(table: usize, own: &[SlotEntry], wanted: &BTreeSet<String>) -> i64 {
    let missing = wanted.iter().filter(|name| own.iter().all(|s| s.name != **name)).count();
    let taken = own.len() + missing + PLACES_KEPT;
    i64::try_from(table).unwrap_or(i64::MAX) - i64::try_from(taken).unwrap_or(i64::MAX)
}

/// Returns the logical slots that PostgreSQL should have synchronized from the primary but has not.
/// It waits for their consumers to advance (PostgreSQL 17 manual, section 47.2.3). Promoting this
/// standby would lose them.
fn uncopied(own: &[SlotEntry], primary: &[SlotEntry]) -> BTreeSet<String> {
    let copied = |name: &str| own.iter().any(|s| s.name == name && s.synced && !s.temporary);
    let wanted = primary.iter().filter(|s| !s.physical && s.failover && !s.temporary && !s.lost);
    wanted.filter(|s| !copied(&s.name)).map(|s| s.name.clone()).collect()
}

/// Lists the client slots that the leader compares before a switchover. `copies` is whether
/// standbys synchronize logical slots.
fn client_slots(own: &[SlotEntry], in_recovery: bool, copies: bool) -> Vec<ClientSlot> {
    let theirs = |s: &&SlotEntry| !s.temporary && !s.lost && !s.name.starts_with(PREFIX);
    let slot = |s: &SlotEntry| ClientSlot {
        name: s.name.clone(),
        logical: !s.physical,
        copied: match (s.physical, in_recovery) {
            (true, _) => true,
            // A leftover slot is useless: PostgreSQL recreates it.
            (false, true) => s.synced,
            (false, false) => s.failover && copies,
        },
    };
    // A slot that was never used retains no WAL and can start anywhere.
    let used = |s: &&SlotEntry| !s.physical || s.restart.is_some();
    own.iter().filter(theirs).filter(used).take(CLIENT_SLOTS_MAX).map(slot).collect()
}

impl PgDatabase {
    /// Lists the slots that belong to clients.
    pub(super) async fn client_slots(
        &self,
        session: &mut Session,
        status: &PrimaryStatus,
        duty: &UpkeepDuty,
    ) -> Result<Vec<ClientSlot>> {
        // Skip the query if there are none.
        if !status.slots.values().any(|s| !s.temporary && !s.name.starts_with(PREFIX)) {
            return Ok(Vec::new());
        }
        let own = session.slot_entries().await.map_err(error::sql)?;
        let copies = syncs_slots(self.binaries.major(), &duty.spec.parameters);
        Ok(client_slots(&own, status.in_recovery, copies))
    }

    /// Mirrors the primary's external slots on a standby, and reports those that exist only here.
    pub(super) async fn keep_others_slots(
        &self,
        session: &mut Session,
        replay: Lsn,
        duty: &UpkeepDuty,
        upkeep: &mut Upkeep,
    ) -> Result<()> {
        let address = {
            let memory = &mut *lock(&self.memory);
            let due = memory.life.others.asked.is_none_or(|at| at.elapsed() >= EVERY);
            match memory.life.following.as_ref().filter(|_| due) {
                Some(following) => following.address().to_owned(),
                None => {
                    upkeep.alarms.extend(memory.life.others.alarms.iter().cloned());
                    return Ok(());
                }
            }
        };
        // If the primary does not respond, change nothing and retry later.
        let Ok(primary) = self.remote(&address)?.slot_entries(ANSWER).await else { return Ok(()) };
        let own = session.slot_entries().await.map_err(error::sql)?;
        let table = session.setting("max_replication_slots").await.map_err(error::sql)?;
        let table = table.and_then(|n| n.parse().ok()).unwrap_or(usize::MAX);
        let wanted = duty.others.iter().map(|o| o.member.slot_name());
        let wanted = wanted.chain([ARCHIVE.to_owned()]).collect();
        let mut ledger = self.ledger().await?;
        for slot in primary.iter().filter(|s| s.physical) {
            if let Some(origin) = ledger.slots.get_mut(&slot.name) {
                *origin = Origin::Copy;
            }
        }
        let view = View {
            own: &own,
            primary: &primary,
            ledger: &ledger.slots,
            replay,
            out_of_space: duty.out_of_space,
            places: places(table, &own, &wanted),
        };
        let now = crate::awake();
        let steps = steps(&view, |name| lock(&self.memory).life.slots.idle(name, now));
        // Record the slots before creating them: an unrecorded one would never be dropped.
        let made = steps.iter().filter(|(_, step)| *step == Step::Make);
        ledger.slots.extend(made.map(|(name, _)| (name.clone(), Origin::Copy)));
        self.keep_ledger(&ledger).await?;
        let mut alarms = Vec::new();
        for (name, step) in steps {
            match self.take_step_of_others(session, &name, &step).await {
                Ok(None) => {}
                Ok(Some(alarm)) => alarms.push(alarm),
                Err(e) => {
                    let problem = format!("slot {name} is not kept as on the primary: {e}");
                    upkeep.problems.push(problem);
                    continue;
                }
            }
            if step == Step::DropCopy {
                ledger.slots.remove(&name);
            }
        }
        self.keep_ledger(&ledger).await?;
        let mut uncopied = uncopied(&own, &primary);
        if !uncopied.is_empty() {
            // PostgreSQL does not synchronize slots from a standby.
            let from = self.remote(&address)?.standing(ANSWER).await;
            uncopied.retain(|_| from.as_ref().is_ok_and(|from| !from.in_recovery));
            // A new slot is synchronized within half a minute.
            let before = &lock(&self.memory).life.others.uncopied;
            alarms.extend(uncopied.intersection(before).map(|name| not_copied(name)));
        }
        upkeep.alarms.extend(alarms.iter().cloned());
        let watch = &mut lock(&self.memory).life.others;
        (watch.asked, watch.alarms, watch.uncopied) = (Some(Instant::now()), alarms, uncopied);
        Ok(())
    }

    /// Records a primary's external slots. Once it is a standby, they become copies of the next
    /// primary's.
    pub(super) async fn remember_others_slots(&self, status: &PrimaryStatus) -> Result<()> {
        let mut ledger = self.ledger().await?;
        let others = |name: &&String| {
            !name.starts_with(PREFIX)
                && status.slots.get(*name).is_some_and(|s| s.physical && !s.temporary)
        };
        let slots = status.slots.keys().filter(others);
        ledger.slots = slots.map(|name| (name.clone(), Origin::Led)).collect();
        self.keep_ledger(&ledger).await
    }

    fn ledger_file(&self) -> PathBuf {
        self.settings.state_dir.join("slots.json")
    }

    async fn ledger(&self) -> Result<Ledger> {
        if let Some(ledger) = &lock(&self.memory).life.others.ledger {
            return Ok(ledger.clone());
        }
        let whose = |ledger: &Ledger| ledger.system_id;
        let (ledger, system_id) = self.read_about_data(self.ledger_file(), whose).await?;
        let ledger = ledger.unwrap_or_else(|| Ledger { system_id, ..Ledger::default() });
        lock(&self.memory).life.others.ledger = Some(ledger.clone());
        Ok(ledger)
    }

    async fn keep_ledger(&self, ledger: &Ledger) -> Result<()> {
        if lock(&self.memory).life.others.ledger.as_ref() == Some(ledger) {
            return Ok(());
        }
        let (path, owner) = (self.ledger_file(), self.owner.clone());
        let bytes = serde_json::to_vec_pretty(ledger).unwrap_or_default();
        let write = move || files::write_atomic(&path, &bytes, 0o600, &owner);
        self.ledger_turn.write(write).await?.map_err(error::file)?;
        lock(&self.memory).life.others.ledger = Some(ledger.clone());
        Ok(())
    }

    /// Applies one action. Returns the alarm to raise, if any.
    async fn take_step_of_others(
        &self,
        session: &mut Session,
        name: &str,
        step: &Step,
    ) -> std::result::Result<Option<Alarm>, connect::Error> {
        match step {
            Step::Tell => return Ok(Some(alone(name))),
            Step::TellDouble => return Ok(Some(double(name))),
            Step::NoPlace => return Ok(Some(no_place(name))),
            Step::Make => _ = session.create_slot(name, true).await?,
            Step::Advance(to) => session.advance_slot(name, *to).await?,
            Step::Remake => {
                session.drop_slot(name).await?;
                session.create_slot(name, true).await?;
            }
            Step::DropCopy => {
                session.drop_slot(name).await?;
                let text = format!("the copy of the primary's slot {name} was dropped here");
                self.note(NoticeCode::SlotDropped, text);
            }
            Step::DropStale => {
                session.drop_slot(name).await?;
                let text = format!(
                    "logical slot {name} was left from when this member was the primary: it was \
                     dropped, and is copied from the primary again"
                );
                self.note(NoticeCode::SlotDropped, text);
            }
        }
        Ok(None)
    }
}

fn no_place(name: &str) -> Alarm {
    let text = format!(
        "slot {name} of the primary has no copy here, since the places left in this member's table of \
         slots are kept for members: after a failover to it, its consumer finds no slot. Raise \
         max_replication_slots, or drop slots that nobody needs"
    );
    Alarm::about(AlarmCode::SlotHoldsWal, name, text)
}

fn alone(name: &str) -> Alarm {
    let text = format!(
        "slot {name} is on this standby alone and not in use, and keeps WAL here: if its consumer has \
         to go on with the primary, make it there; if nobody needs it, drop it here"
    );
    Alarm::about(AlarmCode::SlotHoldsWal, name, text)
}

fn double(name: &str) -> Alarm {
    let text = format!(
        "slot {name} is on this standby, not in use, and keeps WAL here; it is no copy of the primary's \
         slot of that name: drop it here if nobody reads from this standby by it, and a copy takes its \
         place"
    );
    Alarm::about(AlarmCode::SlotHoldsWal, name, text)
}

fn not_copied(name: &str) -> Alarm {
    let text = format!(
        "logical slot {name} is not copied to this standby yet, and is lost where it becomes the \
         primary: it is copied once its consumer reads on; drop the slot if it has none any more"
    );
    Alarm::about(AlarmCode::LogicalSlots, name, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn physical(name: &str, restart: u64) -> SlotEntry {
        SlotEntry {
            name: name.to_owned(),
            physical: true,
            temporary: false,
            active: false,
            restart: Some(Lsn(restart * MIB)),
            lost: false,
            failover: false,
            synced: false,
        }
    }

    fn logical(name: &str, failover: bool, synced: bool) -> SlotEntry {
        SlotEntry { physical: false, failover, synced, ..physical(name, 1) }
    }

    const LED: (&str, Origin) = ("tool", Origin::Led);
    const COPY: (&str, Origin) = ("tool", Origin::Copy);

    fn view<'a>(own: &'a [SlotEntry], primary: &'a [SlotEntry]) -> View<'a> {
        const NONE: &BTreeMap<String, Origin> = &BTreeMap::new();
        let (replay, out_of_space) = (Lsn(50 * MIB), false);
        View { own, primary, ledger: NONE, replay, out_of_space, places: 9 }
    }

    fn look(view: View<'_>, ours: &[(&str, Origin)], idle: Duration) -> Vec<Step> {
        let ledger = ours.iter().map(|(name, origin)| ((*name).to_owned(), *origin)).collect();
        let steps = steps(&View { ledger: &ledger, ..view }, |_| idle);
        steps.into_iter().map(|(_, step)| step).collect()
    }

    fn ours(own: &[SlotEntry], primary: &[SlotEntry]) -> Vec<Step> {
        look(view(own, primary), &[LED], IDLE)
    }

    fn full<'a>(own: &'a [SlotEntry], primary: &'a [SlotEntry]) -> View<'a> {
        View { out_of_space: true, ..view(own, primary) }
    }

    #[test]
    fn the_slots_of_release_b3ad1af_are_read() {
        let file = include_str!("../../tests/released/b3ad1af/slots.json");
        let ledger: Ledger = serde_json::from_str(file).unwrap();
        assert!(ledger.system_id.is_some());
        assert_eq!(ledger.slots["outside"], Origin::Led);
    }

    #[test]
    fn a_tools_slot_is_kept_as_on_the_primary() {
        let (old, new) = ([physical("tool", 10)], [physical("tool", 30)]);
        assert_eq!(look(view(&[], &new), &[], IDLE), [Step::Make]);
        assert_eq!(ours(&old, &new), [Step::Advance(Lsn(30 * MIB))]);
        assert_eq!(ours(&old, &[physical("tool", 90)]), [Step::Advance(Lsn(50 * MIB))]);
        assert_eq!(ours(&new, &old), []);
        assert_eq!(look(view(&old, &[]), &[COPY], IDLE), [Step::DropCopy]);
        assert_eq!(ours(&old, &[]), [Step::Tell], "the new primary never had it");
        assert_eq!(look(full(&old, &new), &[COPY], IDLE), [Step::DropCopy]);
        assert_eq!(look(full(&[], &new), &[], IDLE), []);
        let used = [SlotEntry { active: true, ..physical("tool", 10) }];
        assert_eq!(look(full(&used, &new), &[COPY], IDLE), []);
        let never = SlotEntry { restart: None, ..physical("tool", 1) };
        assert_eq!(ours(&[], &[never]), []);
        let lost = SlotEntry { lost: true, ..physical("tool", 1) };
        assert_eq!(ours(&[lost], &new), [Step::Remake]);
        let members = [physical("quorate_b", 30)];
        assert_eq!(ours(&[], &members), []);
        assert_eq!(ours(&members, &[]), []);
    }

    #[test]
    fn what_somebody_has_made_on_a_standby_is_left_alone() {
        let (old, new) = ([physical("tool", 10)], [physical("tool", 30)]);
        for out_of_space in [false, true] {
            let view = || View { out_of_space, ..view(&old, &new) };
            assert_eq!(look(view(), &[], IDLE - Duration::from_secs(1)), []);
            // For example, an unrecorded slot from this member's time as primary.
            assert_eq!(look(view(), &[], IDLE), [Step::TellDouble]);
        }
        assert_eq!(look(view(&old, &[]), &[], IDLE), [Step::Tell]);
        // Its consumer is reconnecting.
        let moment = IDLE - Duration::from_secs(1);
        for primary in [&new[..], &[]] {
            assert_eq!(look(view(&old, primary), &[COPY], moment), []);
        }
    }

    #[test]
    fn copies_leave_places_for_members() {
        let own = [physical("quorate_b", 1), physical("tool", 30), physical("other", 30)];
        let wanted = ["quorate_b", "quorate_c", ARCHIVE].map(str::to_owned).into();
        // Two members' slots are missing.
        let free = |table| places(table, &own, &wanted);
        assert_eq!((free(10), free(8), free(6)), (2, 0, -2));
        let theirs = [physical("tool", 30), physical("other", 30), physical("third", 30)];
        let ours = [COPY, ("other", Origin::Copy)];
        let at = |places| look(View { places, ..view(&own, &theirs) }, &ours, IDLE);
        assert_eq!(at(1), [Step::Make]);
        assert_eq!(at(0), [Step::NoPlace]);
        assert_eq!(at(-1), [Step::DropCopy, Step::NoPlace]);
    }

    #[test]
    fn a_logical_slot_of_before_makes_way_for_a_copy() {
        let theirs = [logical("app", true, true)];
        let at =
            |own: SlotEntry, primary: &[SlotEntry], idle| look(view(&[own], primary), &[], idle);
        assert_eq!(at(logical("app", true, false), &theirs, Duration::ZERO), [Step::DropStale]);
        assert_eq!(at(logical("app", true, true), &theirs, IDLE), []);
        assert_eq!(look(view(&[], &theirs), &[], IDLE), [], "PostgreSQL copies it");
        // It would be the only remaining copy.
        for primary in [&[][..], &[logical("app", false, false)]] {
            assert_eq!(at(logical("app", true, false), primary, IDLE), [Step::Tell]);
        }
        // A client runs logical decoding on this standby.
        assert_eq!(at(logical("app", false, false), &theirs, Duration::ZERO), []);
        assert_eq!(at(logical("app", false, false), &theirs, IDLE), [Step::TellDouble]);
    }

    #[test]
    fn slots_that_serve_clients_are_told() {
        let own = [
            physical("quorate_b", 1),
            physical("tool", 1),
            SlotEntry { restart: None, ..physical("unused", 1) },
            SlotEntry { lost: true, ..physical("lost", 1) },
            SlotEntry { temporary: true, ..physical("backup", 1) },
            logical("app", true, false),
            logical("copy", true, true),
            logical("own", false, false),
        ];
        let told = |in_recovery, copies| {
            let slots = client_slots(&own, in_recovery, copies).into_iter();
            slots.map(|s| format!("{s} {}", s.copied)).collect::<Vec<_>>().join(", ")
        };
        let with = |app, copy| {
            format!("tool true, app (logical) {app}, copy (logical) {copy}, own (logical) false")
        };
        assert_eq!(told(false, true), with(true, true));
        assert_eq!(told(false, false), with(false, false), "before 17");
        assert_eq!(told(true, true), with(false, true));
    }

    #[test]
    fn logical_slots_that_are_not_copied_are_known() {
        let theirs = [logical("app", true, false), logical("own", false, false), physical("p", 1)];
        let names = |own: &[SlotEntry]| uncopied(own, &theirs).into_iter().collect::<Vec<_>>();
        assert_eq!(names(&[]), ["app"]);
        assert_eq!(names(&[logical("app", true, false)]), ["app"], "it is in the way");
        // PostgreSQL has started to synchronize it but cannot finish.
        let begun = SlotEntry { temporary: true, ..logical("app", true, true) };
        assert_eq!(names(&[begun]), ["app"]);
        assert!(names(&[logical("app", true, true)]).is_empty());
    }
}
