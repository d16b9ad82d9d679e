//! Keeps copies of the primary's logical replication slots on standbys (`failover_slots`).
//!
//! `quorate_domain::member::logical_slots` has the rules. This module runs them in each maintenance
//! round, `acquire` gets new copies, `jobs` decodes WAL in the background, and `promotion` keeps a
//! new primary from offering an unusable copy. `resumption` stops consumers that would miss rows,
//! and `consumer_record` passes that check on to later primaries.

mod acquire;
mod consumer_record;
mod jobs;
mod promotion;
mod resumption;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_agent::driver::{MaintenanceInput, MaintenanceResult};
use quorate_domain::member::logical_slots::{
    CopyAction, CopyRecord, PrimarySlots, SlotSource, StandbyWal, copy_defect, review_copy,
};
use quorate_domain::state::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_domain::state::observation::{CLIENT_SLOTS_MAX, ClientSlot};
use quorate_postgres::config::conf::STANDBY_DECODING_MAJOR;
use quorate_postgres::files;
use quorate_postgres::sql::logical_slots::SlotListing;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::status::PrimaryStatus;
use quorate_types::SystemId;
use quorate_types::lock::MutexExt;
use serde::{Deserialize, Serialize};

use crate::PgDatabase;
use crate::error::{self, Result};
use acquire::{Acquisition, Obstacle};
use jobs::{Job, JobKind};
pub(crate) use jobs::{SlotJobs, force_drop};
pub(crate) use resumption::ConsumerState;

/// Timeout of each query to the primary.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a new primary keeps the alarm about a slot that it lacks.
const LOST_ALARM_DURATION: Duration = Duration::from_secs(3600);
/// Maximum number of slots that get an alarm of their own on one member.
const ALARMS_MAX: usize = 12;

type Records = BTreeMap<String, CopyRecord>;

/// The logical slots that Quorate may advance and drop while this member is a standby.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct RecordFile {
    system_id: Option<SystemId>,
    slots: Records,
}

/// The state of logical slot copies that outlasts a restart of PostgreSQL.
#[derive(Default)]
pub(crate) struct LogicalSlotState {
    file: Option<RecordFile>,
    /// Whether `file` may differ from what is on disk.
    is_unsaved: bool,
    /// The names of the primary's slots at the last comparison.
    wanted: BTreeSet<String>,
    /// The WAL receiver's PID at the last comparison.
    receiver: Option<i32>,
    acquisitions: BTreeMap<String, Acquisition>,
    /// The slots that did not survive this member's promotion, with the time.
    lost: BTreeMap<String, Instant>,
}

impl PgDatabase {
    /// Maintains the logical slots of a primary or the copies of a standby, and corrects the slots
    /// in `result`.
    pub(crate) async fn maintain_logical_slots(
        &self,
        session: &mut SqlSession,
        status: &PrimaryStatus,
        duty: &MaintenanceInput,
        result: &mut MaintenanceResult,
    ) -> Result<()> {
        match (status.in_recovery, &duty.slot_source) {
            (false, _) => self.record_original_slots(session, status, duty, result).await,
            (true, Some(source)) => {
                if let Err(error) = self.synchronize_copies(session, source, duty, result).await {
                    let text = format!("could not copy the logical replication slots: {error}");
                    result.problems.push(text);
                }
                Ok(())
            }
            (true, None) => self.drop_all_copies(session, status).await,
        }
    }

    /// Returns the names of the logical slots that this module manages.
    pub(crate) fn managed_logical_slots(&self) -> BTreeSet<String> {
        let state = self.state.lock_unpoisoned();
        state.logical_slots.file.iter().flat_map(|file| file.slots.keys().cloned()).collect()
    }

    async fn record_original_slots(
        &self,
        session: &mut SqlSession,
        status: &PrimaryStatus,
        duty: &MaintenanceInput,
        result: &mut MaintenanceResult,
    ) -> Result<()> {
        // In case this failed before the promotion.
        self.discard_unusable_copies(session).await?;
        self.release_reserved_wal(session, status).await?;
        self.state.lock_unpoisoned().logical_slots.lost.retain(|name, at| {
            at.elapsed() < LOST_ALARM_DURATION && !status.slots.contains_key(name)
        });
        Box::pin(self.enforce_consumer_verdicts(session, status, duty, result)).await?;
        let any = status.slots.values().any(|slot| !slot.physical);
        let SlotListing { logical: own, unreachable, .. } = match duty.spec.failover_slots && any {
            true => session.slot_listing().await.map_err(error::sql)?,
            false => SlotListing::default(),
        };
        result.alarms.extend(unreachable.iter().take(ALARMS_MAX).map(|name| {
            slot_alarm(name, "would be lost in a failover; give its database a name in UTF-8")
        }));
        let kept = own.values().filter(|slot| slot.is_kept());
        let records: Records = kept.map(|s| (s.name.clone(), CopyRecord::original())).collect();
        for slot in &mut result.slots {
            slot.copied |= records.contains_key(&slot.name) && !unreachable.contains(&slot.name);
        }
        self.save_records(&records).await?;
        if !records.is_empty() && self.binaries.major() >= STANDBY_DECODING_MAJOR {
            // A standby that is creating a slot waits for such a record.
            session.query("SELECT pg_log_standby_snapshot()").await.map_err(error::sql)?;
        }
        let invalidated = own.values().filter(|slot| slot.lost).map(|slot| {
            slot_alarm(&slot.name, "was invalidated; recreate it and resynchronize its consumer")
        });
        result.alarms.extend(invalidated.take(ALARMS_MAX));
        let lost = &self.state.lock_unpoisoned().logical_slots.lost;
        let text = "was lost, because this member had no usable copy when it was promoted; \
                    recreate it and resynchronize its consumer";
        result.alarms.extend(lost.keys().take(ALARMS_MAX).map(|name| slot_alarm(name, text)));
        Ok(())
    }

    /// Drops the copies on a standby that is to keep none.
    async fn drop_all_copies(
        &self,
        session: &mut SqlSession,
        status: &PrimaryStatus,
    ) -> Result<()> {
        self.stop_copying();
        self.release_reserved_wal(session, status).await?;
        self.drop_recorded_copies(session, "this member keeps no logical slots any more").await
    }

    /// Drops the logical slots that a standby cluster's member has from its time in a primary
    /// cluster. They would retain WAL forever, and the new primary removes their catalog rows.
    pub(crate) async fn drop_former_slots(&self, session: &mut SqlSession) -> Result<()> {
        let reason = "another data center has the primary";
        self.drop_recorded_copies(session, reason).await?;
        let own = session.slot_listing().await.map_err(error::sql)?;
        for name in self.unprotected_slots(&own).await? {
            self.drop_copy(session, &name, reason).await?;
        }
        Ok(())
    }

    /// Returns the slots that nothing would invalidate if a standby lost their catalog rows.
    async fn unprotected_slots(&self, own: &SlotListing) -> Result<Vec<String>> {
        if self.binaries.major() >= STANDBY_DECODING_MAJOR {
            return Ok(Vec::new());
        }
        let records = self.load_records().await?;
        let slots = own.logical.values().filter(|slot| slot.is_resumable());
        Ok(slots.map(|slot| slot.name.clone()).filter(|name| !records.contains_key(name)).collect())
    }

    async fn drop_recorded_copies(&self, session: &mut SqlSession, reason: &str) -> Result<()> {
        let mut records = self.load_records().await?;
        if !records.is_empty() {
            // A standby cannot drop a slot that PostgreSQL synchronizes.
            let own = session.slot_listing().await.map_err(error::sql)?.logical;
            records.retain(|name, _| own.get(name).is_none_or(|slot| !slot.native));
        }
        for name in records.keys() {
            self.drop_copy(session, name, reason).await?;
        }
        self.save_records(&Records::new()).await
    }

    /// Ends all background work, and returns the names of the primary's slots as last seen.
    fn stop_copying(&self) -> BTreeSet<String> {
        let state = &mut *self.state.lock_unpoisoned();
        state.process.slot_jobs = SlotJobs::default();
        state.logical_slots.acquisitions.clear();
        std::mem::take(&mut state.logical_slots.wanted)
    }

    async fn synchronize_copies(
        &self,
        session: &mut SqlSession,
        source: &SlotSource,
        duty: &MaintenanceInput,
        result: &mut MaintenanceResult,
    ) -> Result<()> {
        let (wal, receiver) = session.standby_wal().await.map_err(error::sql)?;
        let mut records = self.load_records().await?;
        let mut obstacles = BTreeMap::new();
        if let Some(primary) = self.primary_slots(source).await? {
            {
                let state = &mut self.state.lock_unpoisoned().logical_slots;
                state.wanted = primary.slots.keys().cloned().collect();
                state.receiver = receiver;
                state.lost.clear();
            }
            let mut round =
                Round { source, duty, primary: &primary, wal, records, jobs: Vec::new() };
            self.review_copies(session, &mut round).await?;
            obstacles = self.acquire_copies(session, &mut round).await?;
            records = round.records;
            self.save_records(&records).await?;
            result.problems.extend(self.run_slot_jobs(round.jobs).await);
        } else if duty.out_of_space && wal.upstream_us().is_some() {
            // The primary refuses queries, so the copies cannot advance and retain ever more WAL.
            self.drop_recorded_copies(session, &Obstacle::DiskFull.to_string()).await?;
            records.clear();
        } else if let Some(now) = wal.upstream_us()
            && receiver == self.state.lock_unpoisoned().logical_slots.receiver
        {
            // The primary refuses queries, but feedback has flowed without a break.
            for record in records.values_mut().filter(|record| record.is_held) {
                record.protected_us = now;
            }
            self.save_records(&records).await?;
        }
        let own = session.slot_listing().await.map_err(error::sql)?;
        self.report_copies(&own, &records, &wal, &obstacles, result);
        Ok(())
    }

    /// Returns `None` unless the server responds as the primary of the expected epoch.
    async fn primary_slots(&self, source: &SlotSource) -> Result<Option<PrimarySlots>> {
        let listing = self.remote(&source.address)?.slot_listing(QUERY_TIMEOUT).await;
        let listing = listing.ok().filter(|found| found.primary_epoch == Some(source.epoch.0));
        Ok(listing.map(|SlotListing { logical, physical, unreachable, .. }| PrimarySlots {
            epoch: source.epoch,
            slots: logical
                .into_iter()
                .filter(|(name, slot)| slot.is_kept() && !unreachable.contains(name))
                .collect(),
            feedback: source.feedback_slots.iter().filter_map(|s| *physical.get(s)?).collect(),
        }))
    }

    /// Drops the copies that are obsolete or damaged, and plans to advance the others.
    async fn review_copies(&self, session: &mut SqlSession, round: &mut Round<'_>) -> Result<()> {
        // A slot that a running job is about to create must keep its record.
        let is_idle = self.state.lock_unpoisoned().process.slot_jobs.is_idle();
        let own = session.slot_listing().await.map_err(error::sql)?.logical;
        round.records.retain(|name, _| own.get(name).map_or(!is_idle, |slot| !slot.native));
        if self.binaries.major() < STANDBY_DECODING_MAJOR {
            // Nobody can use a logical slot on this standby, so it is left from a time as primary.
            for name in own.keys().filter(|name| round.primary.slots.contains_key(*name)) {
                round.records.entry(name.clone()).or_insert_with(CopyRecord::original);
            }
        }
        let mut obsolete = Vec::new();
        for (name, record) in &mut round.records {
            let Some(slot) = own.get(name) else { continue };
            let action = review_copy(slot, record, round.primary, &round.wal);
            let broken = self.state.lock_unpoisoned().process.slot_jobs.broken.remove(name);
            let reason = match (action, broken) {
                (CopyAction::Drop(reason), _) => reason.to_string(),
                (_, Some(error)) => error,
                _ if round.duty.out_of_space => Obstacle::DiskFull.to_string(),
                (CopyAction::Keep, None) => continue,
                (CopyAction::Advance(to), None) => {
                    let database = round.primary.slots.get(name).unwrap_or(slot).database.clone();
                    let kind = JobKind::Advance(to);
                    round.jobs.push(Job { slot: name.clone(), database, kind });
                    continue;
                }
            };
            record.floor = None;
            obsolete.push((name.clone(), reason));
        }
        self.save_records(&round.records).await?;
        for (name, reason) in obsolete {
            self.drop_copy(session, &name, &reason).await?;
            round.records.remove(&name);
        }
        Ok(())
    }

    /// Drops a copy, even if it is in use.
    async fn drop_copy(&self, session: &mut SqlSession, name: &str, reason: &str) -> Result<()> {
        if jobs::force_drop(session, name).await.map_err(error::sql)? {
            let text =
                format!("dropped this member's copy of logical replication slot {name}: {reason}");
            self.queue_notice(NoticeCode::SlotDropped, text);
        }
        Ok(())
    }

    /// Reports which of the primary's slots a consumer could use here, with alarms for the others.
    fn report_copies(
        &self,
        own: &SlotListing,
        records: &Records,
        wal: &StandbyWal,
        obstacles: &BTreeMap<String, Obstacle>,
        result: &mut MaintenanceResult,
    ) {
        let state = &mut self.state.lock_unpoisoned().logical_slots;
        let names: BTreeSet<&String> = state.wanted.iter().chain(records.keys()).collect();
        let mut alarms = Vec::new();
        for name in names {
            let obstacle = obstacles.get(name);
            let problem = match own.logical.get(name).zip(records.get(name)) {
                Some((slot, record)) => copy_defect(slot, record, wal).map(|d| d.to_string()),
                None => Some(obstacle.unwrap_or(&Obstacle::NoResponse).to_string()),
            };
            result.slots.retain(|slot| slot.name != *name);
            result.slots.push(ClientSlot {
                name: name.clone(),
                logical: true,
                copied: problem.is_none(),
                needs_restart: obstacle == Some(&Obstacle::Restart),
            });
            match problem {
                Some(problem) => {
                    let text = format!("would be lost in a failover to this standby: {problem}");
                    alarms.push(slot_alarm(name, &text));
                }
                None => _ = state.acquisitions.remove(name),
            }
        }
        result.slots.truncate(CLIENT_SLOTS_MAX);
        result.alarms.extend(alarms.into_iter().take(ALARMS_MAX));
    }

    fn logical_slots_file(&self) -> PathBuf {
        self.settings.state_dir.join("logical-slots.json")
    }

    async fn load_records(&self) -> Result<Records> {
        if let Some(file) = &self.state.lock_unpoisoned().logical_slots.file {
            return Ok(file.slots.clone());
        }
        let system_id_of = |file: &RecordFile| file.system_id;
        let (file, system_id) =
            self.read_state_file(self.logical_slots_file(), system_id_of).await?;
        let file = RecordFile { system_id, ..file.unwrap_or_default() };
        let slots = file.slots.clone();
        self.state.lock_unpoisoned().logical_slots.file = Some(file);
        Ok(slots)
    }

    async fn save_records(&self, slots: &Records) -> Result<()> {
        let is_unchanged = self.load_records().await? == *slots;
        if is_unchanged && !self.state.lock_unpoisoned().logical_slots.is_unsaved {
            return Ok(());
        }
        // The write may complete although this call is canceled.
        self.state.lock_unpoisoned().logical_slots.is_unsaved = true;
        let system_id = self.load_record().await?.and_then(|record| record.system_id);
        let file = RecordFile { system_id, slots: slots.clone() };
        let (path, owner) = (self.logical_slots_file(), self.owner.clone());
        let bytes = serde_json::to_vec_pretty(&file).unwrap_or_default();
        let write = move || files::write_atomic(&path, &bytes, 0o600, &owner);
        self.logical_slots_writes.write(write).await?.map_err(error::file)?;
        let state = &mut self.state.lock_unpoisoned().logical_slots;
        (state.file, state.is_unsaved) = (Some(file), false);
        Ok(())
    }
}

/// One comparison of a standby's copies with the primary's slots.
struct Round<'a> {
    source: &'a SlotSource,
    duty: &'a MaintenanceInput,
    primary: &'a PrimarySlots,
    wal: StandbyWal,
    records: Records,
    /// Work to start once `records` is durable.
    jobs: Vec<Job>,
}

fn slot_alarm(name: &str, text: &str) -> Alarm {
    let text = format!("logical replication slot {name} {text}");
    Alarm::with_subject(AlarmCode::LogicalSlots, name, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_file_round_trips() {
        let file = std::fs::read("../../tests/released/c8ca20c1/logical-slots.json").unwrap();
        let then: serde_json::Value = serde_json::from_slice(&file).unwrap();
        assert_eq!(serde_json::to_value(RecordFile::deserialize(&then).unwrap()).unwrap(), then);
    }
}
