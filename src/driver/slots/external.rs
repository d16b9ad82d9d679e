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

use quorate_agent::driver::{MaintenanceInput, MaintenanceResult};
use quorate_agent::steps::slots::{ARCHIVE_SLOT, SLOT_PREFIX, is_worth_advancing};
use quorate_domain::state::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_domain::state::observation::{CLIENT_SLOTS_MAX, ClientSlot};
use quorate_postgres::config::conf::syncs_slots;
use quorate_postgres::files;
use quorate_postgres::sql::connection;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::status::{PrimaryStatus, SlotEntry};
use quorate_types::lock::MutexExt;
use quorate_types::pg_status::ReplicationSlot;
use quorate_types::{Lsn, SystemId};
use serde::{Deserialize, Serialize};

use crate::PgDatabase;
use crate::error::{self, Result};

/// Interval between queries for the primary's slots, and the timeout of each query.
const SYNC_INTERVAL: Duration = Duration::from_secs(20);
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Idle time after which a slot is assumed to have no consumer.
const IDLE_THRESHOLD: Duration = Duration::from_secs(60);

/// Number of free replication slots reserved for joining members and the base backups that clone
/// them.
const RESERVED_SLOTS: usize = 3;

/// State of a standby's external replication slots, those of backup tools and logical consumers.
#[derive(Debug, Default)]
pub(crate) struct ExternalSlotState {
    checked_at: Option<Instant>,
    managed: Option<ManagedSlots>,
    /// Alarms for external replication slots that exist only on this standby or are not mirrored
    /// from the primary.
    alarms: Vec<Alarm>,
    /// Logical slots of the primary that were not synchronized at the last check.
    unsynced: BTreeSet<String>,
}

impl ExternalSlotState {
    /// Returns the names of this standby's replication slots that are known to be copies of the
    /// primary's.
    pub(crate) fn copies(&self) -> BTreeSet<String> {
        let slots = self.managed.iter().flat_map(|managed| &managed.slots);
        slots.filter(|(_, o)| **o == SlotOrigin::Copy).map(|(name, _)| name.clone()).collect()
    }

    /// Resets the state of mirrored replication slots after a promotion. The copies are now this
    /// member's own slots, and the next check records them as such. The old primary's slots are
    /// irrelevant once this member is a standby again.
    pub(crate) fn reset_after_promotion(&mut self) {
        *self = Self::default();
    }
}

/// Replication slots of backup tools and logical consumers that Quorate may advance or drop while
/// this member is a standby.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ManagedSlots {
    /// System identifier of the data directory that this list of managed replication slots belongs
    /// to.
    system_id: Option<SystemId>,
    slots: BTreeMap<String, SlotOrigin>,
}

/// How a replication slot of a backup tool or logical consumer came to be on this standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum SlotOrigin {
    /// The replication slot existed while this member was primary, and no other primary has had it
    /// since.
    Led,
    /// The replication slot is a copy of one that the primary has or had.
    Copy,
}

/// Inputs for planning a standby's slot changes.
struct MirrorInput<'a> {
    own: &'a [SlotEntry],
    primary: &'a [SlotEntry],
    managed: &'a BTreeMap<String, SlotOrigin>,
    replay: Lsn,
    out_of_space: bool,
    /// Number of replication slots still available for mirroring the primary's; negative if the
    /// copies use too many.
    free_slots: i64,
}

/// Action that a standby takes on a replication slot of a backup tool or logical consumer.
#[derive(Debug, Clone, PartialEq, Eq)]
enum MirrorAction {
    /// Create the replication slot: the primary has it and this standby does not.
    Create,
    /// Advance the standby's copy of the replication slot, because the primary's slot has advanced.
    Advance(Lsn),
    /// Drop the standby's copy of the replication slot: the primary's slot is gone, or this standby
    /// lacks disk space or free slots.
    DropCopy,
    /// Drop the standby's replication slot, because it blocks synchronization of the primary's
    /// slot.
    DropStale,
    /// Recreate the standby's copy of the replication slot, because it has lost its WAL.
    Recreate,
    /// Report that the primary's replication slot cannot be mirrored, because this standby has no
    /// free slot.
    NoFreeSlot,
    /// Report that the standby's replication slot is unused and does not exist on the primary.
    ReportOrphan,
    /// Report that the standby's replication slot is unused and has the name of a slot on the
    /// primary, but is not known to be a copy.
    ReportDuplicate,
}

/// Plans the slot changes on a standby. `idle` returns how long a slot has been unused.
fn plan_actions(
    view: &MirrorInput<'_>,
    idle: impl Fn(&str) -> Duration,
) -> Vec<(String, MirrorAction)> {
    let others = |s: &&SlotEntry| !s.temporary && !s.name.starts_with(SLOT_PREFIX);
    let theirs = |name: &str| view.primary.iter().find(|s| s.name == name);
    let mut remaining = view.free_slots;
    let mut steps = Vec::new();
    for slot in view.own.iter().filter(others).filter(|s| !s.active) {
        let theirs = theirs(&slot.name);
        let ours = view.managed.get(&slot.name).filter(|_| slot.physical);
        let step = match (ours, theirs.filter(|t| is_same_consumer(slot, t))) {
            _ if slot.synced => None,
            // Only a primary can have created it. PostgreSQL synchronizes no slots while it exists.
            (None, Some(theirs)) if !slot.physical && slot.failover && theirs.failover => {
                Some(MirrorAction::DropStale)
            }
            // Its consumer may just be reconnecting.
            _ if idle(&slot.name) < IDLE_THRESHOLD => None,
            (None, Some(_)) => Some(MirrorAction::ReportDuplicate),
            (None | Some(SlotOrigin::Led), None) => Some(MirrorAction::ReportOrphan),
            (Some(SlotOrigin::Copy), None) => Some(MirrorAction::DropCopy),
            (Some(_), Some(theirs)) if view.out_of_space && !theirs.lost => {
                Some(MirrorAction::DropCopy)
            }
            (Some(_), Some(_)) if remaining < 0 => {
                remaining += 1;
                Some(MirrorAction::DropCopy)
            }
            (Some(_), Some(theirs)) => match (slot.lost, theirs.restart, slot.restart) {
                (true, Some(_), _) => Some(MirrorAction::Recreate),
                (_, Some(to), Some(at)) if is_worth_advancing(at, to.min(view.replay)) => {
                    Some(MirrorAction::Advance(to.min(view.replay)))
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
        remaining -= 1;
        steps.push((
            slot.name.clone(),
            if remaining < 0 { MirrorAction::NoFreeSlot } else { MirrorAction::Create },
        ));
    }
    steps
}

/// Checks whether the standby's slot and the primary's serve the same consumer, so that one is
/// redundant.
fn is_same_consumer(own: &SlotEntry, theirs: &SlotEntry) -> bool {
    own.physical == theirs.physical && (own.physical || theirs.failover)
}

/// Returns the number of replication slots available for mirroring the primary's, after reserving
/// the member slots in `wanted`.
pub(super) fn places(max_slots: usize, own: &[SlotEntry], wanted: &BTreeSet<String>) -> i64 {
    let missing = wanted.iter().filter(|name| own.iter().all(|s| s.name != **name)).count();
    let taken = own.len() + missing + RESERVED_SLOTS;
    i64::try_from(max_slots).unwrap_or(i64::MAX) - i64::try_from(taken).unwrap_or(i64::MAX)
}

/// Returns the logical slots that PostgreSQL should have synchronized from the primary but has not.
/// It waits for their consumers to advance (PostgreSQL 17 manual, section 47.2.3). Promoting this
/// standby would lose them.
fn uncopied(own: &[SlotEntry], primary: &[SlotEntry]) -> BTreeSet<String> {
    let copied = |name: &str| own.iter().any(|s| s.name == name && s.synced && !s.temporary);
    let wanted = primary.iter().filter(|s| !s.physical && s.failover && !s.temporary && !s.lost);
    wanted.filter(|s| !copied(&s.name)).map(|s| s.name.clone()).collect()
}

/// Lists the clients' replication slots, which the Raft leader compares between the primary and the
/// target standby before a switchover. `copies` is whether standbys synchronize logical slots.
fn client_slots(own: &[SlotEntry], in_recovery: bool, copies: bool) -> Vec<ClientSlot> {
    let theirs = |s: &&SlotEntry| !s.temporary && !s.lost && !s.name.starts_with(SLOT_PREFIX);
    let slot = |s: &SlotEntry| ClientSlot {
        name: s.name.clone(),
        logical: !s.physical,
        copied: match (s.physical, in_recovery) {
            (true, _) => true,
            // A leftover slot is useless: PostgreSQL recreates it.
            (false, true) => s.synced,
            (false, false) => s.failover && copies,
        },
        needs_restart: false,
    };
    // A slot that was never used retains no WAL and can start anywhere.
    let used = |s: &&SlotEntry| !s.physical || s.restart.is_some();
    own.iter().filter(theirs).filter(used).take(CLIENT_SLOTS_MAX).map(slot).collect()
}

/// Returns the slots that [`client_slots`] would list, from a cheaper query.
pub(crate) fn usable_client_slots(
    status: &PrimaryStatus,
) -> impl Iterator<Item = &ReplicationSlot> {
    status.slots.values().filter(|s| {
        let is_usable =
            s.wal_status.as_deref() != Some("lost") && (!s.physical || s.restart_lsn.is_some());
        is_usable && !s.temporary && !s.name.starts_with(SLOT_PREFIX)
    })
}

impl PgDatabase {
    /// Lists the replication slots that belong to clients, such as backup tools and logical
    /// consumers.
    pub(crate) async fn client_slots(
        &self,
        session: &mut SqlSession,
        status: &PrimaryStatus,
        duty: &MaintenanceInput,
    ) -> Result<Vec<ClientSlot>> {
        if usable_client_slots(status).next().is_none() {
            return Ok(Vec::new());
        }
        let own = session.slot_entries().await.map_err(error::sql)?;
        let copies = syncs_slots(self.binaries.major(), &duty.spec.parameters);
        Ok(client_slots(&own, status.in_recovery, copies))
    }

    /// Mirrors the primary's external slots on a standby, and reports those that exist only here.
    pub(crate) async fn mirror_external_slots(
        &self,
        session: &mut SqlSession,
        replay: Lsn,
        duty: &MaintenanceInput,
        result: &mut MaintenanceResult,
    ) -> Result<()> {
        let address = {
            let process = &self.state.lock_unpoisoned().process;
            let due =
                process.external_slots.checked_at.is_none_or(|at| at.elapsed() >= SYNC_INTERVAL);
            process
                .following
                .as_ref()
                .filter(|_| due)
                .map(|following| following.address().to_owned())
        };
        if let Some(address) = address {
            self.update_mirror(session, &address, replay, duty, &mut result.problems).await?;
        }
        let memory = self.state.lock_unpoisoned();
        result.alarms.extend(memory.process.external_slots.alarms.iter().cloned());
        Ok(())
    }

    async fn update_mirror(
        &self,
        session: &mut SqlSession,
        address: &str,
        replay: Lsn,
        duty: &MaintenanceInput,
        problems: &mut Vec<String>,
    ) -> Result<()> {
        let primary = match self.is_source(address) {
            // The source's slots belong to its own standbys.
            true => Ok(Vec::new()),
            false => self.remote(address)?.slot_entries(QUERY_TIMEOUT).await,
        };
        // If the primary does not respond, only a full disk is a reason to change anything.
        let is_listed = primary.is_ok();
        if !is_listed && !duty.out_of_space {
            return Ok(());
        }
        let primary = primary.unwrap_or_default();
        let own = session.slot_entries().await.map_err(error::sql)?;
        let max_slots = session.setting("max_replication_slots").await.map_err(error::sql)?;
        let max_slots = max_slots.and_then(|n| n.parse().ok()).unwrap_or(usize::MAX);
        let wanted = duty.peers.iter().map(|o| o.member.slot_name());
        let wanted = wanted.chain([ARCHIVE_SLOT.to_owned()]).collect();
        let mut managed = self.managed_slots().await?;
        for slot in primary.iter().filter(|s| s.physical) {
            if let Some(origin) = managed.slots.get_mut(&slot.name) {
                *origin = SlotOrigin::Copy;
            }
        }
        let view = MirrorInput {
            own: &own,
            primary: &primary,
            managed: &managed.slots,
            replay,
            out_of_space: duty.out_of_space,
            free_slots: places(max_slots, &own, &wanted),
        };
        let now = crate::awake();
        let mut steps = plan_actions(&view, |name| {
            self.state.lock_unpoisoned().process.slots.idle_for(name, now)
        });
        let logical = self.managed_logical_slots();
        steps.retain(|(name, step)| {
            !logical.contains(name) && (is_listed || *step == MirrorAction::DropCopy)
        });
        // Record the slots before creating them: an unrecorded one would never be dropped.
        let created = steps.iter().filter(|(_, step)| *step == MirrorAction::Create);
        managed.slots.extend(created.map(|(name, _)| (name.clone(), SlotOrigin::Copy)));
        self.save_managed_slots(&managed).await?;
        let mut alarms = Vec::new();
        for (name, step) in steps {
            match self.apply_mirror_action(session, &name, &step).await {
                Ok(None) => {}
                Ok(Some(alarm)) => alarms.push(alarm),
                Err(e) => {
                    let problem = format!(
                        "could not synchronize replication slot {name} from the primary: {e}"
                    );
                    problems.push(problem);
                    continue;
                }
            }
            if step == MirrorAction::DropCopy {
                managed.slots.remove(&name);
            }
        }
        self.save_managed_slots(&managed).await?;
        if !is_listed {
            return Ok(());
        }
        let mut uncopied = uncopied(&own, &primary);
        if !uncopied.is_empty() || own.iter().any(|slot| slot.synced) {
            // PostgreSQL does not synchronize slots from a standby.
            let from = self.remote(address)?.upstream_info(QUERY_TIMEOUT).await;
            uncopied.retain(|_| from.as_ref().is_ok_and(|from| !from.in_recovery));
            if from.is_ok_and(|from| from.in_recovery) {
                alarms.extend(own.iter().filter(|slot| slot.synced).map(|s| frozen_alarm(&s.name)));
            }
            // A new slot is synchronized within half a minute.
            let before = &self.state.lock_unpoisoned().process.external_slots.unsynced;
            alarms.extend(uncopied.intersection(before).map(|name| unsynced_alarm(name)));
        }
        let state = &mut self.state.lock_unpoisoned().process.external_slots;
        (state.checked_at, state.alarms, state.unsynced) = (Some(Instant::now()), alarms, uncopied);
        Ok(())
    }

    /// Records a primary's external replication slots (those of backup tools and logical
    /// consumers). Once this member is a standby, they are managed as copies of the next primary's
    /// slots.
    pub(crate) async fn record_external_slots(&self, status: &PrimaryStatus) -> Result<()> {
        let mut managed = self.managed_slots().await?;
        let others = |name: &&String| {
            !name.starts_with(SLOT_PREFIX)
                && status.slots.get(*name).is_some_and(|s| s.physical && !s.temporary)
        };
        let slots = status.slots.keys().filter(others);
        managed.slots = slots.map(|name| (name.clone(), SlotOrigin::Led)).collect();
        self.save_managed_slots(&managed).await
    }

    fn managed_slots_file(&self) -> PathBuf {
        self.settings.state_dir.join("slots.json")
    }

    async fn managed_slots(&self) -> Result<ManagedSlots> {
        if let Some(managed) = &self.state.lock_unpoisoned().process.external_slots.managed {
            return Ok(managed.clone());
        }
        let system_id_of = |managed: &ManagedSlots| managed.system_id;
        let (managed, system_id) =
            self.read_state_file(self.managed_slots_file(), system_id_of).await?;
        let managed =
            managed.unwrap_or_else(|| ManagedSlots { system_id, ..ManagedSlots::default() });
        self.state.lock_unpoisoned().process.external_slots.managed = Some(managed.clone());
        Ok(managed)
    }

    async fn save_managed_slots(&self, managed: &ManagedSlots) -> Result<()> {
        if self.state.lock_unpoisoned().process.external_slots.managed.as_ref() == Some(managed) {
            return Ok(());
        }
        let (path, owner) = (self.managed_slots_file(), self.owner.clone());
        let bytes = serde_json::to_vec_pretty(managed).unwrap_or_default();
        let write = move || files::write_atomic(&path, &bytes, 0o600, &owner);
        self.managed_slots_writes.write(write).await?.map_err(error::file)?;
        self.state.lock_unpoisoned().process.external_slots.managed = Some(managed.clone());
        Ok(())
    }

    /// Applies one planned action to an external replication slot on a standby. Returns the alarm
    /// to raise, if any.
    async fn apply_mirror_action(
        &self,
        session: &mut SqlSession,
        name: &str,
        step: &MirrorAction,
    ) -> std::result::Result<Option<Alarm>, connection::Error> {
        match step {
            MirrorAction::ReportOrphan => return Ok(Some(orphan_alarm(name))),
            MirrorAction::ReportDuplicate => return Ok(Some(duplicate_alarm(name))),
            MirrorAction::NoFreeSlot => return Ok(Some(no_free_slot_alarm(name))),
            MirrorAction::Create => _ = session.create_slot(name, true).await?,
            MirrorAction::Advance(to) => session.advance_slot(name, *to).await?,
            MirrorAction::Recreate => {
                session.drop_slot(name).await?;
                session.create_slot(name, true).await?;
            }
            MirrorAction::DropCopy => {
                session.drop_slot(name).await?;
                let text =
                    format!("dropped this standby's copy of the primary's replication slot {name}");
                self.queue_notice(NoticeCode::SlotDropped, text);
            }
            MirrorAction::DropStale => {
                session.drop_slot(name).await?;
                let text = format!(
                    "dropped logical replication slot {name}, left over from when this member \
                     was primary; it will be synchronized from the current primary"
                );
                self.queue_notice(NoticeCode::SlotDropped, text);
            }
        }
        Ok(None)
    }
}

fn no_free_slot_alarm(name: &str) -> Alarm {
    let text = format!(
        "the primary's replication slot {name} is not copied to this standby, because the \
         remaining slots are reserved for members; a failover to this standby would lose it. \
         Raise max_replication_slots, or drop unused slots"
    );
    Alarm::with_subject(AlarmCode::SlotHoldsWal, name, text)
}

fn orphan_alarm(name: &str) -> Alarm {
    let text = format!(
        "inactive replication slot {name} exists only on this standby and retains WAL here; \
         create it on the primary if its consumer should continue there, or drop it here if it \
         is no longer needed"
    );
    Alarm::with_subject(AlarmCode::SlotHoldsWal, name, text)
}

fn duplicate_alarm(name: &str) -> Alarm {
    let text = format!(
        "inactive replication slot {name} retains WAL on this standby and is not a copy of the \
         primary's slot of the same name; if no consumer uses it on this standby, drop it here, \
         and it will be replaced by a copy"
    );
    Alarm::with_subject(AlarmCode::SlotHoldsWal, name, text)
}

fn unsynced_alarm(name: &str) -> Alarm {
    let text = format!(
        "logical replication slot {name} is not synchronized to this standby yet, so a failover \
         to this standby would lose it; it is synchronized once its consumer advances; drop the \
         slot if it no longer has a consumer"
    );
    Alarm::with_subject(AlarmCode::LogicalSlots, name, text)
}

fn frozen_alarm(name: &str) -> Alarm {
    let text = format!(
        "logical replication slot {name} no longer advances on this cascading standby, and retains \
         WAL; run `hactl restart MEMBER` to remove this copy"
    );
    Alarm::with_subject(AlarmCode::LogicalSlots, name, text)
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

    const LED: (&str, SlotOrigin) = ("tool", SlotOrigin::Led);
    const COPY: (&str, SlotOrigin) = ("tool", SlotOrigin::Copy);

    fn view<'a>(own: &'a [SlotEntry], primary: &'a [SlotEntry]) -> MirrorInput<'a> {
        const NONE: &BTreeMap<String, SlotOrigin> = &BTreeMap::new();
        let (replay, out_of_space) = (Lsn(50 * MIB), false);
        MirrorInput { own, primary, managed: NONE, replay, out_of_space, free_slots: 9 }
    }

    fn plan(
        view: MirrorInput<'_>,
        ours: &[(&str, SlotOrigin)],
        idle: Duration,
    ) -> Vec<MirrorAction> {
        let managed = ours.iter().map(|(name, origin)| ((*name).to_owned(), *origin)).collect();
        let steps = plan_actions(&MirrorInput { managed: &managed, ..view }, |_| idle);
        steps.into_iter().map(|(_, step)| step).collect()
    }

    fn plan_managed(own: &[SlotEntry], primary: &[SlotEntry]) -> Vec<MirrorAction> {
        plan(view(own, primary), &[LED], IDLE_THRESHOLD)
    }

    fn full<'a>(own: &'a [SlotEntry], primary: &'a [SlotEntry]) -> MirrorInput<'a> {
        MirrorInput { out_of_space: true, ..view(own, primary) }
    }

    #[test]
    fn reads_slots_of_released_versions() {
        for release in ["b3ad1af", "c8ca20c1"] {
            let path = format!("../../tests/released/{release}/slots.json");
            let file = std::fs::read_to_string(path).unwrap();
            let managed: ManagedSlots = serde_json::from_str(&file).unwrap();
            assert!(managed.system_id.is_some());
            assert_eq!(managed.slots["outside"], SlotOrigin::Led);
        }
    }

    #[test]
    fn external_slot_mirrors_the_primary() {
        let (old, new) = ([physical("tool", 10)], [physical("tool", 30)]);
        assert_eq!(plan(view(&[], &new), &[], IDLE_THRESHOLD), [MirrorAction::Create]);
        assert_eq!(plan_managed(&old, &new), [MirrorAction::Advance(Lsn(30 * MIB))]);
        assert_eq!(
            plan_managed(&old, &[physical("tool", 90)]),
            [MirrorAction::Advance(Lsn(50 * MIB))]
        );
        assert_eq!(plan_managed(&new, &old), []);
        assert_eq!(plan(view(&old, &[]), &[COPY], IDLE_THRESHOLD), [MirrorAction::DropCopy]);
        assert_eq!(
            plan_managed(&old, &[]),
            [MirrorAction::ReportOrphan],
            "the new primary never had the slot"
        );
        assert_eq!(plan(full(&old, &new), &[COPY], IDLE_THRESHOLD), [MirrorAction::DropCopy]);
        assert_eq!(plan(full(&[], &new), &[], IDLE_THRESHOLD), []);
        let used = [SlotEntry { active: true, ..physical("tool", 10) }];
        assert_eq!(plan(full(&used, &new), &[COPY], IDLE_THRESHOLD), []);
        let never = SlotEntry { restart: None, ..physical("tool", 1) };
        assert_eq!(plan_managed(&[], &[never]), []);
        let lost = SlotEntry { lost: true, ..physical("tool", 1) };
        assert_eq!(plan_managed(&[lost], &new), [MirrorAction::Recreate]);
        let members = [physical("quorate_b", 30)];
        assert_eq!(plan_managed(&[], &members), []);
        assert_eq!(plan_managed(&members, &[]), []);
    }

    #[test]
    fn slot_created_on_standby_is_left_alone() {
        let (old, new) = ([physical("tool", 10)], [physical("tool", 30)]);
        for out_of_space in [false, true] {
            let view = || MirrorInput { out_of_space, ..view(&old, &new) };
            assert_eq!(plan(view(), &[], IDLE_THRESHOLD - Duration::from_secs(1)), []);
            // For example, an unrecorded slot from this member's time as primary.
            assert_eq!(plan(view(), &[], IDLE_THRESHOLD), [MirrorAction::ReportDuplicate]);
        }
        assert_eq!(plan(view(&old, &[]), &[], IDLE_THRESHOLD), [MirrorAction::ReportOrphan]);
        // Its consumer is reconnecting.
        let moment = IDLE_THRESHOLD - Duration::from_secs(1);
        for primary in [&new[..], &[]] {
            assert_eq!(plan(view(&old, primary), &[COPY], moment), []);
        }
    }

    #[test]
    fn copies_leave_free_slots_for_members() {
        let own = [physical("quorate_b", 1), physical("tool", 30), physical("other", 30)];
        let wanted = ["quorate_b", "quorate_c", ARCHIVE_SLOT].map(str::to_owned).into();
        // Two members' slots are missing.
        let free = |max_slots| places(max_slots, &own, &wanted);
        assert_eq!((free(10), free(8), free(6)), (2, 0, -2));
        let theirs = [physical("tool", 30), physical("other", 30), physical("third", 30)];
        let ours = [COPY, ("other", SlotOrigin::Copy)];
        let at = |places| {
            plan(MirrorInput { free_slots: places, ..view(&own, &theirs) }, &ours, IDLE_THRESHOLD)
        };
        assert_eq!(at(1), [MirrorAction::Create]);
        assert_eq!(at(0), [MirrorAction::NoFreeSlot]);
        assert_eq!(at(-1), [MirrorAction::DropCopy, MirrorAction::NoFreeSlot]);
    }

    #[test]
    fn stale_logical_slot_is_dropped_for_sync() {
        let theirs = [logical("app", true, true)];
        let at =
            |own: SlotEntry, primary: &[SlotEntry], idle| plan(view(&[own], primary), &[], idle);
        assert_eq!(
            at(logical("app", true, false), &theirs, Duration::ZERO),
            [MirrorAction::DropStale]
        );
        assert_eq!(at(logical("app", true, true), &theirs, IDLE_THRESHOLD), []);
        assert_eq!(
            plan(view(&[], &theirs), &[], IDLE_THRESHOLD),
            [],
            "PostgreSQL synchronizes the slot"
        );
        // It would be the only remaining copy.
        for primary in [&[][..], &[logical("app", false, false)]] {
            assert_eq!(
                at(logical("app", true, false), primary, IDLE_THRESHOLD),
                [MirrorAction::ReportOrphan]
            );
        }
        // A client runs logical decoding on this standby.
        assert_eq!(at(logical("app", false, false), &theirs, Duration::ZERO), []);
        assert_eq!(
            at(logical("app", false, false), &theirs, IDLE_THRESHOLD),
            [MirrorAction::ReportDuplicate]
        );
    }

    #[test]
    fn client_slots_are_reported() {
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
        let reported = |in_recovery, copies| {
            let slots = client_slots(&own, in_recovery, copies).into_iter();
            slots.map(|s| format!("{s} {}", s.copied)).collect::<Vec<_>>().join(", ")
        };
        let with = |app, copy| {
            format!("tool true, app (logical) {app}, copy (logical) {copy}, own (logical) false")
        };
        assert_eq!(reported(false, true), with(true, true));
        assert_eq!(reported(false, false), with(false, false), "before PostgreSQL 17");
        assert_eq!(reported(true, true), with(false, true));
    }

    #[test]
    fn unsynced_logical_slots_are_detected() {
        let theirs = [logical("app", true, false), logical("own", false, false), physical("p", 1)];
        let names = |own: &[SlotEntry]| uncopied(own, &theirs).into_iter().collect::<Vec<_>>();
        assert_eq!(names(&[]), ["app"]);
        assert_eq!(
            names(&[logical("app", true, false)]),
            ["app"],
            "a local slot of the same name blocks synchronization"
        );
        // PostgreSQL has started to synchronize it but cannot finish.
        let partial = SlotEntry { temporary: true, ..logical("app", true, true) };
        assert_eq!(names(&[partial]), ["app"]);
        assert!(names(&[logical("app", true, true)]).is_empty());
    }
}
