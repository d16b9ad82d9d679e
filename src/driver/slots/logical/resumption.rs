//! Checks where logical consumers resume after a failover, and stops those that would miss rows.
//!
//! Only a consumer's first connection shows that, so the check runs with every observation of the
//! primary. Dropping a slot can block, and is left to the maintenance round.

use std::time::{Duration, Instant};

use quorate_domain::member::logical_slots::{
    ConsumerCheck, CopyRecord, Resumption, judge_resumption,
};
use quorate_domain::state::alarm::{Alarm, NoticeCode};
use quorate_host::clock::{BootClock, Clock};
use quorate_postgres::sql::logical_slots::SlotListing;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::status::PrimaryStatus;
use quorate_types::lock::MutexExt;
use quorate_types::{Epoch, Lsn};

use super::{
    ALARMS_MAX, LOST_ALARM_DURATION, LogicalSlotState, Records, SlotLoss, force_drop, slot_alarm,
};
use crate::PgDatabase;
use crate::error::{self, Result};

const UNVERIFIED: &str = "has a consumer that may have missed rows in a failover, because the LSN \
                          at which it resumed is unknown; compare its data with the primary";

impl LogicalSlotState {
    /// Returns the slots that need a check, each with the earlier fork that it has not passed.
    fn slots_at_risk(
        &self,
        own: &SlotListing,
        check: &ConsumerCheck,
    ) -> Vec<(String, Option<Lsn>)> {
        let slots = own.logical.values();
        slots
            .filter(|slot| slot.is_resumable() && (slot.native || !check.is_native_only))
            .map(|slot| {
                let confirmed = self.promoted_at.get(&slot.name).unwrap_or(&slot.confirmed);
                (slot.name.clone(), check.unpassed_fork(slot.confirmed.min(*confirmed)))
            })
            .filter(|(_, fork)| check.may_have_lost_wal || fork.is_some())
            .collect()
    }

    fn open_at(&mut self, slots: Vec<(String, Option<Lsn>)>, at: (Epoch, Lsn), is_open: bool) {
        let Some(file) = &mut self.file else { return };
        for (name, unpassed_fork) in slots {
            // Clients may have committed since an earlier attempt to enable writes.
            let earlier = file.slots.get(&name).and_then(|record| record.opened_at);
            let is_awaited = earlier.is_some_and(|(epoch, _)| epoch == at.0);
            if is_open && is_awaited && !self.resumed.contains_key(&name) {
                continue;
            }
            if self.resumed.get(&name) == Some(&Resumption::Complete) {
                self.resumed.remove(&name);
            }
            let record =
                CopyRecord { opened_at: Some(at), unpassed_fork, ..CopyRecord::original() };
            file.slots.insert(name, record);
        }
        self.is_watched |= !is_open;
        self.is_unsaved = true;
    }
}

impl PgDatabase {
    /// Notes how far the slots are before a promotion, because a consumer can advance them before
    /// writes are enabled.
    pub(super) async fn note_confirmed_lsns(&self, session: &mut SqlSession) -> Result<()> {
        let own = session.slot_listing().await.map_err(error::sql)?;
        if own.primary_epoch.is_none() {
            let lsns = own.logical.into_iter().map(|(name, slot)| (name, slot.confirmed));
            self.state.lock_unpoisoned().logical_slots.promoted_at = lsns.collect();
        }
        Ok(())
    }

    /// Saves the end of the WAL before writes are enabled. No consumer may resume past it.
    pub(crate) async fn await_consumers(&self, check: &ConsumerCheck) -> Result<()> {
        self.running()?;
        let mut session = self.take_worker_session();
        self.discard_unusable_copies(&mut session).await?;
        let own = session.slot_listing().await.map_err(error::sql)?;
        let slots = self.state.lock_unpoisoned().logical_slots.slots_at_risk(&own, check);
        if let Some(epoch) = own.primary_epoch.filter(|_| !slots.is_empty()) {
            let at = (Epoch(epoch), session.next_record_lsn().await.map_err(error::sql)?);
            let is_open = !session.primary_status().await.map_err(error::sql)?.read_only;
            self.state.lock_unpoisoned().logical_slots.open_at(slots, at, is_open);
            // Writes wait for a slow disk, but a full one must not keep the cluster down.
            if let Err(error) = self.save_records(&self.load_records().await?).await {
                let text = format!(
                    "could not save the check of logical consumers ({error}); if hanode restarts \
                     before they resume, compare their data with the primary"
                );
                self.queue_notice(NoticeCode::SlotDropped, text);
            }
        }
        self.worker_session.put(session);
        Ok(())
    }

    /// Returns the records of the slots whose consumers have not resumed yet. That includes a
    /// verdict that has not been acted on, because a crash of the daemon would lose it.
    pub(super) fn awaited_consumers(&self, status: &PrimaryStatus) -> Records {
        let state = &self.state.lock_unpoisoned().logical_slots;
        let records = state.file.iter().flat_map(|file| &file.slots);
        records
            .filter(|(name, _)| state.resumed.get(*name) != Some(&Resumption::Complete))
            .filter(|(_, record)| {
                record.opened_at.is_some_and(|(of, _)| status.epoch == Some(of.0))
            })
            .map(|(name, record)| (name.clone(), record.clone()))
            .collect()
    }

    /// Returns whether the last observation checked the consumers. The current one counts only once
    /// it has too, because it may fail or be canceled.
    pub(crate) fn suspend_consumer_watch(&self) -> bool {
        std::mem::take(&mut self.state.lock_unpoisoned().logical_slots.is_watched)
    }

    /// Judges the consumers that have just resumed. A failure is retried at the next observation.
    pub(crate) async fn check_resumed_consumers(
        &self,
        session: &mut SqlSession,
        status: &PrimaryStatus,
        was_watched: bool,
    ) {
        let awaited = self.awaited_consumers(status);
        if awaited.is_empty() {
            return;
        }
        let Ok(consumers) = session.consumer_lsns().await else { return };
        let state = &mut self.state.lock_unpoisoned().logical_slots;
        let is_watched = std::mem::replace(&mut state.is_watched, true) || was_watched;
        for (name, record) in awaited {
            let resumption = match consumers.get(&name).zip(record.opened_at) {
                Some((consumer, (_, opened_at))) => {
                    judge_resumption(opened_at, record.unpassed_fork, is_watched, *consumer)
                }
                // A new slot of this name has nothing to do with the old primary.
                None => Some(Resumption::Complete),
            };
            if let Some(resumption) = resumption {
                state.resumed.entry(name).or_insert(resumption);
            }
        }
    }

    /// Returns alarms for the consumers that could not be judged. They keep their slots, because
    /// most have missed nothing. The history has a notice of each, which outlasts this primary.
    pub(super) fn unverified_consumers(&self, status: &PrimaryStatus) -> Vec<Alarm> {
        let (now, mut notices) = (BootClock.wall(), Vec::new());
        let memory = &mut *self.state.lock_unpoisoned();
        let state = &mut memory.logical_slots;
        let Some(file) = &mut state.file else { return Vec::new() };
        let before = file.unverified.clone();
        for (name, resumption) in &mut state.resumed {
            if *resumption == Resumption::Unknown {
                *resumption = Resumption::Complete;
                file.unverified.insert(name.clone(), now);
                notices.push(slot_alarm(name, UNVERIFIED).text);
            }
        }
        file.unverified.retain(|name, at| {
            let age = Duration::from_millis(now.0.saturating_sub(at.0));
            age < LOST_ALARM_DURATION && status.slots.contains_key(name)
        });
        state.is_unsaved |= file.unverified != before;
        let names = file.unverified.keys().take(ALARMS_MAX);
        let alarms = names.map(|name| slot_alarm(name, UNVERIFIED)).collect();
        for text in notices {
            memory.queue_notice(NoticeCode::SlotDropped, text);
        }
        alarms
    }

    /// Drops the slots of the consumers that are ahead. A consumer that is only disconnected would
    /// reconnect and continue with its gap.
    pub(super) async fn stop_consumers_ahead(&self, session: &mut SqlSession) -> Result<()> {
        let resumed = self.state.lock_unpoisoned().logical_slots.resumed.clone();
        for (name, resumption) in resumed {
            let Resumption::Ahead(lsn) = resumption else { continue };
            force_drop(session, &name).await.map_err(error::sql)?;
            let loss = SlotLoss::ConsumerAhead(lsn);
            self.queue_notice(NoticeCode::SlotDropped, loss.alarm(&name).text);
            let state = &mut self.state.lock_unpoisoned().logical_slots;
            state.resumed.insert(name.clone(), Resumption::Complete);
            state.lost.insert(name, (Instant::now(), loss));
        }
        Ok(())
    }
}
