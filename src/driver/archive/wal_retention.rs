//! Alarms for WAL that accumulates on a member's disk because of slots or failed archiving.
//!
//! The archiver query returns one row and runs as often as slot maintenance.

use quorate_agent::steps::slots::ARCHIVE_SLOT;
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_postgres::sql::connection::{self, Row};
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::status::{PrimaryStatus, ReplicationSlot};
use quorate_types::Lsn;
use quorate_types::lock::MutexExt;

use crate::PgDatabase;
use crate::error::{self, Result};

/// Retained WAL size above which a slot raises an alarm.
const SLOT_BYTES_MAX: u64 = 4 << 30;
/// Maximum number of replication slots that get their own alarm for retaining too much WAL.
const SLOTS_MAX: usize = 8;

/// The archiver is failing if its last attempt failed (PostgreSQL manual, section 28.2.12). If it
/// is not running, as on a standby, the failure is from its last run and is ignored.
const ARCHIVER_QUERY: &str = "\
SELECT last_failed_wal, failed_count::text AS failed,
 to_char(last_failed_time AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS') AS last_failed,
 (current_setting('archive_mode') = CASE WHEN pg_is_in_recovery() THEN 'always'
   ELSE nullif(current_setting('archive_mode'), 'off') END AND last_failed_time IS NOT NULL
  AND (last_archived_time IS NULL OR last_failed_time > last_archived_time))::text AS fails
FROM pg_stat_get_archiver()";

impl PgDatabase {
    pub(crate) async fn wal_retention_alarms(
        &self,
        session: &mut SqlSession,
        status: &PrimaryStatus,
        replay: Option<Lsn>,
    ) -> Result<Vec<Alarm>> {
        let end = status.flush.or(replay).unwrap_or(Lsn(0));
        // On a primary, the archiver alarm covers the WAL retained for the archive.
        let is_reported = |s: &&ReplicationSlot| s.name != ARCHIVE_SLOT || replay.is_some();
        let slots = status.slots.values().filter(is_reported);
        let mut alarms: Vec<Alarm> = slots.filter_map(|s| slot_alarm(s, end)).collect();
        alarms.truncate(SLOTS_MAX);
        alarms.extend(self.state.lock_unpoisoned().archive.alarms());
        let rows = session.query(ARCHIVER_QUERY).await.map_err(error::sql)?;
        if let Some(row) = rows.first() {
            alarms.extend(archiver_alarm(row).map_err(error::sql)?);
        }
        Ok(alarms)
    }
}

fn slot_alarm(slot: &ReplicationSlot, end: Lsn) -> Option<Alarm> {
    let about = |text| Some(Alarm::with_subject(AlarmCode::SlotHoldsWal, slot.name.clone(), text));
    let name = &slot.name;
    if slot.wal_status.as_deref() == Some("lost") {
        return about(format!(
            "replication slot {name} is invalidated because the WAL that it needs was removed; \
             its consumer must be resynchronized"
        ));
    }
    let retained = end.0.saturating_sub(slot.restart_lsn?.0);
    let used = if slot.active_pid.is_some() { "active" } else { "inactive" };
    if retained <= SLOT_BYTES_MAX {
        return None;
    }
    if name == ARCHIVE_SLOT {
        return about(format!(
            "more than {} GiB of WAL is retained because the primary has not archived it; check \
             archive_command and its destination",
            SLOT_BYTES_MAX >> 30
        ));
    }
    about(format!(
        "{used} replication slot {name} retains more than {} GiB of WAL; check that its consumer \
         is making progress, or drop the slot if it is no longer needed",
        SLOT_BYTES_MAX >> 30
    ))
}

fn archiver_alarm(row: &Row) -> std::result::Result<Option<Alarm>, connection::Error> {
    if row.optional("fails")? != Some("true") {
        return Ok(None);
    }
    let wal = row.optional("last_failed_wal")?.unwrap_or_default();
    let (at, failed) = (row.optional("last_failed")?, row.optional("failed")?);
    let text = format!(
        "WAL archiving is failing: the last attempt for {wal} failed at {} UTC (total failures: \
         {}); WAL accumulates on disk until it is archived; check archive_command, its \
         destination, and the server log (`hactl logs`)",
        at.unwrap_or("?"),
        failed.unwrap_or("?"),
    );
    Ok(Some(Alarm::new(AlarmCode::ArchiveFailing, text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(restart: Option<u64>, wal_status: &str) -> ReplicationSlot {
        ReplicationSlot {
            name: "quorate_b".to_owned(),
            physical: true,
            temporary: false,
            active_pid: None,
            restart_lsn: restart.map(Lsn),
            wal_status: Some(wal_status.to_owned()),
            holds_xmin: false,
        }
    }

    #[test]
    fn large_or_lost_slots_raise_alarms() {
        let end = Lsn(9 << 30);
        assert_eq!(slot_alarm(&slot(Some(5 << 30), "extended"), end), None);
        assert_eq!(slot_alarm(&slot(None, "reserved"), end), None);
        let much = slot_alarm(&slot(Some((5 << 30) - 1), "extended"), end).unwrap();
        assert!(much.subject == "quorate_b" && much.text.contains("4 GiB"), "{much:?}");
        let lost = slot_alarm(&slot(None, "lost"), end).unwrap();
        assert!(lost.text.contains("is invalidated"), "{lost:?}");
    }
}
