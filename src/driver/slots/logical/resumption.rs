//! Checks where logical consumers resume after a failover, and stops those that would miss rows.
//!
//! Only a consumer's first connection shows that, so the check runs with every observation of the
//! primary. Saving a verdict and dropping a slot can block, and are left to the maintenance round.

use std::collections::BTreeSet;

use quorate_agent::driver::{MaintenanceInput, MaintenanceResult};
use quorate_domain::member::logical_slots::ConsumerCheck;
use quorate_domain::state::alarm::{Alarm, NoticeCode};
use quorate_host::clock::{BootClock, Clock};
use quorate_postgres::sql::logical_slots::SlotListing;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::status::PrimaryStatus;
use quorate_postgres::wal::reader;
use quorate_types::lock::MutexExt;
use quorate_types::{Epoch, Lsn};
use tracing::warn;

use super::consumer_record::{ConsumerRecord, Promotion};
use super::{ALARMS_MAX, force_drop, slot_alarm};
use crate::error::{self, Result};
use crate::{PgDatabase, STATEMENT_TIMEOUT, blocking};

/// The check of consumers on a running primary.
#[derive(Default)]
pub(crate) struct ConsumerState {
    /// `None` until this primary has loaded the record.
    record: Option<ConsumerRecord>,
    /// Whether the database keeps the record. A cluster that has never had logical slots gets none.
    is_stored: bool,
    /// Whether a consumer that resumes is seen at the next observation.
    is_watched: bool,
}

fn consumer_alarm(name: &str, ahead: Option<Lsn>) -> Alarm {
    let text = match ahead {
        Some(lsn) => format!(
            "was dropped, because its consumer resumed at LSN {lsn} of the previous primary and \
             misses the commits before that LSN; recreate it and resynchronize its consumer"
        ),
        None => {
            "has a consumer that may have missed rows in a change of primary; compare its data \
                 with the primary"
                .to_owned()
        }
    };
    slot_alarm(name, &text)
}

impl PgDatabase {
    fn consumers<T>(&self, f: impl FnOnce(&mut ConsumerState) -> T) -> T {
        f(&mut self.state.lock_unpoisoned().process.consumers)
    }

    /// See [`quorate_agent::driver::Maintenance::await_consumers`].
    pub(crate) async fn await_consumers(&self, check: &ConsumerCheck, is_open: bool) -> Result<()> {
        self.running()?;
        let is_loaded = self.consumers(|state| state.record.is_some());
        if is_loaded && is_open {
            return Ok(());
        }
        let mut session = self.take_worker_session();
        if !is_loaded {
            self.load_consumer_record(&mut session, check, is_open).await?;
        }
        if self.has_pending_consumers() {
            // Writes wait for a slow disk, but a full one must not keep the cluster down.
            let saved = self.save_consumer_record(&mut session).await;
            _ = self.save_records(&self.load_records().await?).await;
            if let Err(error) = saved {
                let text = format!(
                    "could not save the check of logical consumers ({error}); it is saved later"
                );
                self.queue_notice(NoticeCode::SlotDropped, text);
            }
        }
        self.worker_session.put(session);
        Ok(())
    }

    async fn load_consumer_record(
        &self,
        session: &mut SqlSession,
        check: &ConsumerCheck,
        is_open: bool,
    ) -> Result<()> {
        self.discard_unusable_copies(session).await?;
        let own = session.slot_listing().await.map_err(error::sql)?;
        let Some(epoch) = own.primary_epoch.map(Epoch) else { return Ok(()) };
        let text = match session.consumer_record().await {
            // A lock must not keep the cluster down. Consumers that resume before a maintenance
            // round has loaded the record get an alarm.
            Err(error) if !is_open => {
                warn!(%error, "could not load the check of logical consumers");
                return Ok(());
            }
            text => text.map_err(error::sql)?,
        };
        // An unreadable record covers no promotion. A later epoch is from before a restore.
        let saved = text.map(|text| {
            let record = serde_json::from_str::<ConsumerRecord>(&text).ok();
            record.filter(|record| record.epoch <= epoch).unwrap_or_default()
        });
        let is_stored = saved.is_some();
        let (record, is_watched) = match saved {
            Some(record) if record.epoch == epoch => (record, false),
            earlier => {
                let promotion = self.promotion(session, epoch, &own, check, is_open).await?;
                let mut record = ConsumerRecord::inherit(earlier, &promotion);
                let (member, slots) = (&self.settings.member, self.unprotected_slots(&own).await?);
                for name in record.take_over(member, slots, BootClock.wall()) {
                    self.queue_notice(NoticeCode::SlotDropped, consumer_alarm(&name, None).text);
                }
                (record, !promotion.is_open)
            }
        };
        let is_stored = is_stored || !record.pending.is_empty();
        let loaded = ConsumerState { record: Some(record), is_stored, is_watched };
        self.consumers(|state| *state = loaded);
        Ok(())
    }

    async fn promotion(
        &self,
        session: &mut SqlSession,
        epoch: Epoch,
        own: &SlotListing,
        check: &ConsumerCheck,
        is_open: bool,
    ) -> Result<Promotion> {
        let slots = own.logical.values();
        let slots =
            slots.filter(|slot| slot.is_resumable() && (slot.native || !check.is_native_only));
        let mut promotion = Promotion {
            epoch,
            wal_end: session.next_record_lsn().await.map_err(error::sql)?,
            is_open,
            lossy_forks: check.lossy_forks.clone(),
            slots: slots.map(|slot| (slot.name.clone(), slot.restart)).collect(),
        };
        if !promotion.slots.is_empty() {
            // The daemon may have crashed just after it enabled writes.
            promotion.is_open |= !session.primary_status().await.map_err(error::sql)?.read_only;
            if let Some(fork) = check.switchover
                && !self.follows_shutdown(fork.start).await?
            {
                promotion.lossy_forks.push(fork);
            }
        }
        Ok(promotion)
    }

    /// Whether the WAL before `lsn` is known to end with a shutdown checkpoint, after which a
    /// primary sends nothing.
    async fn follows_shutdown(&self, lsn: Lsn) -> Result<bool> {
        let (dir, segment_bytes) = (self.settings.layout.wal_dir(), self.segment_bytes().await?);
        let read = blocking(move || reader::ends_with_shutdown(&dir, segment_bytes, lsn));
        tokio::time::timeout(STATEMENT_TIMEOUT, read).await.unwrap_or(Ok(false))
    }

    fn has_pending_consumers(&self) -> bool {
        self.consumers(|state| state.record.as_ref().is_some_and(|r| !r.pending.is_empty()))
    }

    /// Returns the slots whose consumers await a check, once the record is loaded.
    pub(crate) fn unchecked_consumers(&self) -> Option<BTreeSet<String>> {
        self.consumers(|state| Some(state.record.as_ref()?.pending.keys().cloned().collect()))
    }

    /// Saves the record. This is repeated without a change, because an administrator's
    /// `COMMENT ON TABLESPACE` overwrites it.
    async fn save_consumer_record(&self, session: &mut SqlSession) -> Result<()> {
        let text = self.consumers(|state| {
            serde_json::to_string(state.record.as_ref().filter(|_| state.is_stored)?).ok()
        });
        let Some(text) = text else { return Ok(()) };
        session.set_consumer_record(&text).await.map_err(error::sql)
    }

    /// Saves the latest verdicts before a switchover. The next primary could not repeat them.
    pub(crate) async fn hand_over_consumers(&self, session: &mut SqlSession) {
        if let Err(error) = self.save_consumer_record(session).await {
            warn!(%error, "could not save the check of logical consumers");
        }
    }

    /// Judges the consumers that have just resumed. Returns whether it could query them.
    pub(crate) async fn check_resumed_consumers(&self, session: &mut SqlSession) -> bool {
        if !self.has_pending_consumers() {
            return false;
        }
        // This observation counts only once it has completed, because it may fail or be canceled.
        let was_watched = self.consumers(|state| std::mem::take(&mut state.is_watched));
        let Ok(lsns) = session.consumer_lsns().await else { return false };
        let now = BootClock.wall();
        let judge = |record: &mut ConsumerRecord| record.judge(&lsns, was_watched, now);
        // They keep their slots, because most have missed nothing.
        for name in self.consumers(|state| state.record.as_mut().map(judge)).unwrap_or_default() {
            self.queue_notice(NoticeCode::SlotDropped, consumer_alarm(&name, None).text);
        }
        true
    }

    /// Notes that an observation which checked the consumers has completed.
    pub(crate) fn resume_consumer_watch(&self) {
        self.consumers(|state| state.is_watched = true);
    }

    /// Saves the verdicts, drops the slots of the consumers that are ahead, and reports the alarms.
    /// A consumer that is only disconnected would reconnect and continue with its gap.
    pub(super) async fn enforce_consumer_verdicts(
        &self,
        session: &mut SqlSession,
        status: &PrimaryStatus,
        duty: &MaintenanceInput,
        result: &mut MaintenanceResult,
    ) -> Result<()> {
        let ahead = self.consumers(|state| {
            let record = state.record.as_mut()?;
            record.has_outdated_nodes = duty.has_outdated_nodes;
            record.expire_alarms(|name| status.slots.contains_key(name), BootClock.wall());
            if status.slots.values().any(|slot| !slot.physical && !slot.temporary) {
                // The record also shows which promotions precede these slots.
                state.is_stored = true;
            }
            Some(record.slots_to_drop())
        });
        let Some(ahead) = ahead else { return Ok(()) };
        let mut saved = self.save_consumer_record(session).await;
        for (name, lsn) in &ahead {
            force_drop(session, name).await.map_err(error::sql)?;
            self.queue_notice(NoticeCode::SlotDropped, consumer_alarm(name, Some(*lsn)).text);
            self.consumers(|state| state.record.as_mut().map(|r| r.note_dropped(name)));
        }
        if !ahead.is_empty() {
            saved = self.save_consumer_record(session).await;
        }
        if let Err(error) = saved {
            result.problems.push(format!("could not save the check of logical consumers: {error}"));
        }
        self.consumers(|state| {
            let Some(record) = &state.record else { return };
            let is_due = |name: &str, ahead: Option<Lsn>| {
                ahead.is_none() || !record.pending.contains_key(name)
            };
            let alarms = record.alarms.iter().filter(|(name, alarm)| is_due(name, alarm.ahead));
            let alarms = alarms.map(|(name, alarm)| consumer_alarm(name, alarm.ahead));
            result.alarms.extend(alarms.take(ALARMS_MAX));
        });
        Ok(())
    }
}
