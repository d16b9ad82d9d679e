//! Checks where logical consumers resume after a failover, and stops those that would miss rows.
//!
//! Only a consumer's first connection shows that, so the check runs with every observation of the
//! primary. Dropping a slot can block, and is left to the maintenance round.

use std::collections::BTreeMap;
use std::time::Instant;

use quorate_domain::member::logical_slots::{CopyRecord, Resumption, judge_resumption};
use quorate_domain::state::alarm::{Alarm, NoticeCode};
use quorate_postgres::sql::logical_slots::SlotListing;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::status::PrimaryStatus;
use quorate_types::lock::MutexExt;
use quorate_types::{Epoch, Lsn};

use super::{ALARMS_MAX, LOST_ALARM_DURATION, LogicalSlotState, SlotLoss, force_drop, slot_alarm};
use crate::PgDatabase;
use crate::error::{self, Result};

impl LogicalSlotState {
    fn open_at(&mut self, own: &SlotListing, epoch: Epoch, wal_end: Lsn, is_open: bool) {
        let Some(file) = &mut self.file else { return };
        for name in own.logical.values().filter(|slot| slot.is_resumable()).map(|slot| &slot.name) {
            // Clients may have committed since an earlier attempt to enable writes.
            let earlier = file.slots.get(name).and_then(|record| record.opened_at);
            let earlier = earlier
                .filter(|(of, _)| is_open && *of == epoch && !self.resumed.contains_key(name));
            let opened_at = earlier.or(Some((epoch, wal_end)));
            file.slots.insert(name.clone(), CopyRecord { opened_at, ..CopyRecord::original() });
        }
        self.resumed.retain(|_, resumption| *resumption != Resumption::Complete);
        self.is_unsaved = true;
    }
}

impl PgDatabase {
    /// Notes the end of the WAL before writes are enabled. No consumer may resume past it.
    pub(super) async fn await_consumers(
        &self,
        session: &mut SqlSession,
        own: &SlotListing,
    ) -> Result<()> {
        let wal_end = session.next_record_lsn().await.map_err(error::sql)?;
        let is_open = !session.primary_status().await.map_err(error::sql)?.read_only;
        if let Some(epoch) = own.primary_epoch {
            self.state.lock_unpoisoned().logical_slots.open_at(own, Epoch(epoch), wal_end, is_open);
            self.record_promoted_copies().await;
        }
        Ok(())
    }

    /// Returns the slots whose consumers have not resumed yet, with [`CopyRecord::opened_at`]. That
    /// includes a verdict that has not been acted on, because a crash of the daemon would lose it.
    pub(super) fn awaited_consumers(
        &self,
        status: &PrimaryStatus,
    ) -> BTreeMap<String, (Epoch, Lsn)> {
        let state = &self.state.lock_unpoisoned().logical_slots;
        let records = state.file.iter().flat_map(|file| &file.slots);
        records
            .filter(|(name, _)| state.resumed.get(*name) != Some(&Resumption::Complete))
            .filter_map(|(name, record)| Some((record.opened_at?, name)))
            .filter(|((epoch, _), _)| status.epoch == Some(epoch.0))
            .map(|(opened_at, name)| (name.clone(), opened_at))
            .collect()
    }

    /// Judges the consumers that have just resumed. A failure is retried at the next observation.
    pub(crate) async fn check_resumed_consumers(
        &self,
        session: &mut SqlSession,
        status: &PrimaryStatus,
    ) {
        let awaited = self.awaited_consumers(status);
        if awaited.is_empty() {
            return;
        }
        let Ok(consumers) = session.consumer_lsns().await else { return };
        let resumed = &mut self.state.lock_unpoisoned().logical_slots.resumed;
        for (name, (_, opened_at)) in awaited {
            let resumption = match consumers.get(&name) {
                Some(consumer) => judge_resumption(opened_at, *consumer),
                // A new slot of this name has nothing to do with the old primary.
                None => Some(Resumption::Complete),
            };
            if let Some(resumption) = resumption {
                resumed.entry(name).or_insert(resumption);
            }
        }
    }

    /// Returns alarms for the consumers that could not be judged. They keep their slots, because
    /// every failover would otherwise drop them.
    pub(super) fn unverified_consumers(&self, status: &PrimaryStatus) -> Vec<Alarm> {
        const TEXT: &str = "has a consumer that may have missed rows in the failover, which cannot \
                            be checked with track_activities = off; compare its data with the primary";
        let state = &mut self.state.lock_unpoisoned().logical_slots;
        for (name, resumption) in &mut state.resumed {
            if *resumption == Resumption::Unknown {
                *resumption = Resumption::Complete;
                state.unverified.insert(name.clone(), Instant::now());
            }
        }
        state.unverified.retain(|name, at| {
            at.elapsed() < LOST_ALARM_DURATION && status.slots.contains_key(name)
        });
        state.unverified.keys().take(ALARMS_MAX).map(|name| slot_alarm(name, TEXT)).collect()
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
