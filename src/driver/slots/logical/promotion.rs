//! Checks the copies of logical slots at promotion, and skips WAL that consumers may have received.

use std::time::{Duration, Instant};

use quorate_domain::member::logical_slots::{CopyRecord, WalGap, copy_defect};
use quorate_domain::state::alarm::NoticeCode;
use quorate_postgres::sql::connection;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::lock::MutexExt;
use tracing::{info, warn};

use super::Records;
use crate::PgDatabase;
use crate::error::{self, Result};

/// How long a promotion waits for the check of the copies. Measured in milliseconds unless the disk
/// or PostgreSQL hangs.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for writing one WAL segment.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(9);

impl PgDatabase {
    /// Drops the unusable copies before a promotion. If that fails, the promotion continues, and the
    /// check is repeated before writes are enabled.
    pub(crate) async fn prepare_copies_for_promotion(&self, session: &mut SqlSession) {
        match tokio::time::timeout(CHECK_TIMEOUT, self.discard_unusable_copies(session)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => warn!(%error, "could not check the logical slots before promotion"),
            Err(_) => warn!("timed out checking the logical slots before promotion"),
        }
    }

    /// Records that the copies are now this member's own slots. If that fails, the next maintenance
    /// round repeats it.
    pub(crate) async fn record_promoted_copies(&self) {
        let save = async { self.save_records(&self.load_records().await?).await };
        _ = tokio::time::timeout(CHECK_TIMEOUT, save).await;
    }

    /// Drops the copies that a consumer must not use, and makes the others this member's own slots.
    pub(crate) async fn discard_unusable_copies(&self, session: &mut SqlSession) -> Result<()> {
        let records = self.load_records().await?;
        let missing = self.stop_copying().into_iter().filter(|name| !records.contains_key(name));
        self.note_lost_slots(missing);
        if records.values().all(|record| record.original) {
            return Ok(());
        }
        let own = session.slot_listing().await.map_err(error::sql)?;
        let (wal, _) = session.standby_wal().await.map_err(error::sql)?;
        let (mut kept, mut busy) = (Records::new(), Vec::new());
        for (name, record) in &records {
            let Some(slot) = own.logical.get(name) else { continue };
            // A copy that a consumer advanced before this check counts as ahead, because nothing
            // shows any more whether it was usable.
            if let Some(defect) = copy_defect(slot, record, &wal) {
                self.note_lost_slots([name.clone()]);
                self.drop_copy(session, name, &defect.to_string()).await?;
                continue;
            }
            kept.insert(name.clone(), CopyRecord::original());
            busy.extend(slot.active.then_some(name.as_str()));
        }
        if !busy.is_empty() {
            // The backend of an aborted job keeps running, and would keep the consumer out.
            session.terminate_slot_jobs(&busy).await.map_err(error::sql)?;
        }
        // This is written to disk later, because a promotion must not wait for that.
        let state = &mut self.state.lock_unpoisoned().logical_slots;
        state.file.iter_mut().for_each(|file| file.slots.clone_from(&kept));
        state.is_unsaved = true;
        Ok(())
    }

    fn note_lost_slots(&self, names: impl IntoIterator<Item = String>) {
        let lost = &mut self.state.lock_unpoisoned().logical_slots.lost;
        lost.extend(names.into_iter().map(|name| (name, Instant::now())));
    }

    /// See [`quorate_agent::driver::Maintenance::skip_wal`].
    pub(crate) async fn skip_wal(&self, gap: WalGap) -> Result<()> {
        self.running()?;
        let mut session = self.take_worker_session();
        self.discard_unusable_copies(&mut session).await?;
        let own = session.slot_listing().await.map_err(error::sql)?;
        if own.logical.values().any(|slot| slot.is_resumable()) {
            let shortfall = loop {
                if self.is_wal_space_short().await? {
                    break Some("the disk is almost full".to_owned());
                }
                match session.switch_wal_below(gap.until, SWITCH_TIMEOUT).await {
                    Ok(false) => {}
                    Ok(true) => {
                        break gap.is_truncated.then(|| "too much WAL was lost".to_owned());
                    }
                    Err(error @ connection::Error::Server { .. }) => break Some(error.to_string()),
                    Err(error) => return Err(error::sql(error)),
                }
            };
            info!(until = %gap.until, "skipped the WAL that logical consumers may have received");
            if let Some(reason) = shortfall {
                let text = format!(
                    "could not skip all WAL that the previous primary may have sent to logical \
                     consumers ({reason}); resynchronize those that were connected directly"
                );
                self.queue_notice(NoticeCode::SlotDropped, text);
            }
        }
        self.worker_session.put(session);
        Ok(())
    }
}
