//! Checks where logical consumers resume after a failover, and stops those that would miss rows.
//!
//! Only a consumer's first connection shows that, so the check runs with every observation of the
//! primary. Dropping a slot can block, and is left to the maintenance round.

use std::collections::BTreeMap;
use std::time::Instant;

use quorate_domain::member::logical_slots::{CopyRecord, Resumption, judge_resumption};
use quorate_domain::state::alarm::NoticeCode;
use quorate_postgres::sql::logical_slots::SlotListing;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::status::PrimaryStatus;
use quorate_types::lock::MutexExt;
use quorate_types::{Epoch, Lsn};

use super::{SlotLoss, force_drop};
use crate::PgDatabase;
use crate::error::{self, Result};

impl PgDatabase {
    /// Notes the end of the WAL before writes are enabled. No consumer may resume past it.
    pub(super) async fn await_consumers(
        &self,
        session: &mut SqlSession,
        own: &SlotListing,
    ) -> Result<()> {
        let wal_end = session.next_record_lsn().await.map_err(error::sql)?;
        let opened_at = own.primary_epoch.map(|epoch| (Epoch(epoch), wal_end));
        let state = &mut self.state.lock_unpoisoned().logical_slots;
        let Some(file) = &mut state.file else { return Ok(()) };
        for slot in own.logical.values().filter(|slot| slot.is_kept()) {
            file.slots
                .insert(slot.name.clone(), CopyRecord { opened_at, ..CopyRecord::original() });
        }
        state.resumed.retain(|_, resumption| *resumption != Resumption::Complete);
        // The next maintenance round writes this, because clients are waiting.
        state.is_unsaved = true;
        Ok(())
    }

    /// Returns the slots whose consumers have not resumed yet, with [`CopyRecord::opened_at`].
    pub(super) fn awaited_consumers(
        &self,
        status: &PrimaryStatus,
    ) -> BTreeMap<String, (Epoch, Lsn)> {
        let state = &self.state.lock_unpoisoned().logical_slots;
        let records = state.file.iter().flat_map(|file| &file.slots);
        records
            .filter(|(name, _)| !state.resumed.contains_key(*name))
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
            resumed.extend(resumption.map(|resumption| (name, resumption)));
        }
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
