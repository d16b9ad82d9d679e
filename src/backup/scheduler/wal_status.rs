//! Queries the local server for its role, WAL position and tablespaces.

use std::collections::BTreeSet;

use quorate_postgres::sql::assignment::{ASSIGNMENT_SQL, Assignment};
use quorate_postgres::sql::connection;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::{Timeline, WallMillis};

use super::{BackupScheduler, SchedulerError};
use crate::wal::{TimelineLsn, now};

/// The local PostgreSQL server's role and WAL position at one tick of the backup scheduler.
#[derive(Debug, Clone, Copy)]
pub(super) struct WalStatus {
    /// Time at which PostgreSQL was queried for its WAL position.
    pub(super) at: WallMillis,
    /// A primary's timeline and flush LSN; `None` for a standby, even if it was promoted manually.
    pub(super) primary_lsn: Option<TimelineLsn>,
    /// A streaming standby's timeline, and the LSN up to which its WAL files are complete.
    pub(super) standby_lsn: Option<TimelineLsn>,
    /// Whether replay is delayed or paused, so that a backup would be older than its time says.
    pub(super) is_replay_held: bool,
    /// The next transaction ID, read after the LSNs.
    pub(super) next_xid: u32,
}

impl BackupScheduler {
    pub(super) async fn query_wal_status(
        &mut self,
        session: &mut SqlSession,
    ) -> Result<WalStatus, SchedulerError> {
        // The first segment of a timeline is received from its beginning, long after that was
        // replayed. age() counts from the next transaction ID without assigning it; 3 is the first
        // normal one.
        let query = format!(
            "SELECT r AS standby, {ASSIGNMENT_SQL} AS assignment, \
                   CASE WHEN NOT r THEN substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8) END AS timeline, \
                   CASE WHEN NOT r THEN pg_current_wal_flush_lsn() END AS flushed, age('3'::xid) AS xid_age, \
                   CASE WHEN r THEN pg_is_wal_replay_paused() OR current_setting('recovery_min_apply_delay') <> '0' END AS held, \
                   w.received_tli AS streams, least(pg_last_wal_replay_lsn(), w.flushed_lsn) AS whole, \
                   (SELECT string_agg(oid::text, ' ') FROM pg_tablespace WHERE oid >= 16384) AS tablespaces, \
             (SELECT system_identifier::text FROM pg_control_system()) AS system \
                   FROM pg_is_in_recovery() r LEFT JOIN pg_stat_wal_receiver w ON w.status = 'streaming'"
        );
        let at = now();
        let row = session.row(&query).await?;
        // The session reconnects silently, perhaps to the server of another major version.
        if self.system.as_deref() != Some(row.text("system")?) {
            return Err(SchedulerError::SystemChanged);
        }
        // The problems of this tick start here. Those of the last one stand while the server is down.
        self.status.problems.clone_from(&self.survey_problems);
        let next_xid = row.parse::<i32>("xid_age")?.cast_unsigned().wrapping_add(3);
        let standby_lsn = match row.optional("streams")? {
            Some(_) => Some((Timeline(row.parse("streams")?), row.lsn("whole")?)),
            None => None,
        };
        let assignment = Assignment::parse(row.optional("assignment")?);
        let standby_lsn =
            standby_lsn.filter(|(timeline, _)| assignment.check(true, *timeline).is_ok());
        let oids = row.optional("tablespaces")?.unwrap_or_default().split(' ');
        let oids: BTreeSet<u32> = oids.filter_map(|oid| oid.parse().ok()).collect();
        let has_more = self.tablespaces.as_ref().is_some_and(|known| !oids.is_subset(known));
        self.tablespaces = Some(oids);
        if row.flag("standby")? {
            let is_replay_held = row.flag("held")?;
            return Ok(WalStatus { at, primary_lsn: None, standby_lsn, is_replay_held, next_xid });
        }
        let timeline = u32::from_str_radix(row.text("timeline")?, 16).map(Timeline);
        let timeline =
            timeline.map_err(|_| connection::Error::InvalidColumn("timeline".to_owned()))?;
        let primary_lsn = match assignment.check(false, timeline) {
            Ok(()) => Some((timeline, row.lsn("flushed")?)),
            Err(error) => {
                self.report_problem(&error.to_string());
                None
            }
        };
        if has_more && primary_lsn.is_some() {
            self.has_new_tablespace = true;
            self.survey.request();
        }
        Ok(WalStatus { at, primary_lsn, standby_lsn, is_replay_held: false, next_xid })
    }
}
