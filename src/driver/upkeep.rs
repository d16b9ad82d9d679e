//! Periodic maintenance round: slots, settings, logins and alarms.
//!
//! Defines the order of the tasks, and holds the checks for weak `synchronous_commit` settings and
//! for logical slots. On a healthy server a round costs two statements and a few small file reads.

use std::time::{Duration, Instant};

use quorate_agent::driver::{Upkeep, UpkeepDuty};
use quorate_domain::alarm::{Alarm, AlarmCode};
use quorate_domain::specification::{PendingSetting, SettingsReport};
use quorate_domain::state::SynchronousMode;
use quorate_postgres::conf::{SLOT_SYNC_MAJOR, syncs_slots};
use quorate_postgres::connect::{self, Row};
use quorate_postgres::sql::Session;
use quorate_postgres::status::PrimaryStatus;

use crate::conf::Files;
use crate::error::{self, Result};
use crate::settings_report::held_alarms;
use crate::{PgDatabase, awake, hazards, lock};

/// Interval between checks for weak `synchronous_commit` settings.
const WEAKENED_EVERY: Duration = Duration::from_secs(30);
/// Maximum number of roles and databases that get their own alarm.
const WEAKENED_MAX: usize = 12;
/// Maximum number of names in one message.
const NAMES_MAX: usize = 8;

/// Cached result of the check for weak `synchronous_commit` settings.
#[derive(Debug, Default)]
pub(super) struct Weakened {
    asked: Option<Instant>,
    alarms: Vec<Alarm>,
}

/// Finds weak `synchronous_commit` values in role and database settings (PostgreSQL manual, section
/// 53.39), ALTER SYSTEM and the operator's own file. With a value below `on`, a commit is
/// acknowledged before a standby has flushed it (section 20.5.1).
const WEAKENED: &str = "\
WITH found AS (
 SELECT CASE WHEN s.setrole <> 0 THEN pg_get_userbyid(s.setrole) END AS role,
  d.datname AS database, split_part(c.text, '=', 2) AS value, false AS in_file
 FROM pg_db_role_setting s LEFT JOIN pg_database d ON d.oid = s.setdatabase
 CROSS JOIN LATERAL unnest(s.setconfig) AS c(text)
 WHERE lower(split_part(c.text, '=', 1)) = 'synchronous_commit'
 UNION ALL
 SELECT NULL, NULL, f.setting, true FROM pg_show_all_file_settings() f
 WHERE lower(f.name) = 'synchronous_commit' AND f.applied)
SELECT role, database, value, in_file, count(*) OVER () AS total FROM found
WHERE lower(value) NOT IN ('on', 'true', 'yes', '1', 'remote_apply')
ORDER BY role NULLS FIRST, database NULLS FIRST, in_file DESC";

/// Lists logical slots and whether standbys should synchronize them. The `failover` column exists
/// since version 17.
const LOGICAL: &str = "\
SELECT s.slot_name, coalesce((to_jsonb(s) ->> 'failover')::boolean, false) AS failover
FROM pg_get_replication_slots() s
WHERE s.slot_type = 'logical' AND NOT s.temporary
ORDER BY s.slot_name";

impl PgDatabase {
    pub(super) async fn maintain(&self, duty: &UpkeepDuty) -> Result<Upkeep> {
        self.running()?;
        self.prepare_encryption().await;
        let mut session = self.take_worker();
        let status = match session.primary_status().await {
            Ok(status) => status,
            Err(e @ connect::Error::Server { .. }) => {
                self.unlock().await?;
                if duty.active {
                    self.let_us_in().await;
                }
                return Err(error::sql(e));
            }
            Err(e) => return Err(error::sql(e)),
        };
        let standby = match status.in_recovery {
            true => Some(session.standby_status().await.map_err(error::sql)?),
            false => None,
        };
        let mut upkeep = Upkeep::default();
        let replay = standby.as_ref().and_then(|s| s.replay);
        self.keep_slots(&mut session, &status, replay, duty, &mut upkeep).await;

        let standby_paused = standby.as_ref().is_some_and(|s| s.replay_paused);
        let streams = standby.is_some_and(|s| s.receiver_status.as_deref() == Some("streaming"));
        let settled = {
            let memory = lock(&self.memory);
            let long = memory.life.following.as_ref().is_none_or(|f| !f.is_eager(awake()));
            // Rapid retries against a primary that is down would flood the server log.
            let settled = if streams || long { memory.life.settled.clone() } else { None };
            // The operator's settings may have changed since.
            let part = memory.life.installed.as_ref().map(Files::server_settings);
            match (settled, part) {
                (Some(files), Some(part)) => {
                    Some(files.with_server_settings(part, self.binaries.major()))
                }
                (settled, _) => settled,
            }
        };
        if let Some(files) = settled {
            self.reconfigure(&mut session, &files).await?;
            lock(&self.memory).life.settled = None;
        }
        upkeep.alarms.extend(self.put_right(&mut session, &status, duty).await?);
        if !status.in_recovery {
            upkeep.alarms.extend(self.weakened_commits(&mut session, duty).await?);
            if duty.spec.synchronous != SynchronousMode::Async && !duty.others.is_empty() {
                upkeep.alarms.extend(hazards::asynchronous_subscriptions(&mut session).await?);
            }
            upkeep.alarms.extend(hazards::wraparound(&mut session).await?);
            let major = self.binaries.major();
            upkeep.alarms.extend(logical_slots(&mut session, &status, major, duty).await?);
            upkeep.alarms.extend(self.impostor_alarms());
            upkeep.alarms.extend(self.canceled_commits().await);
        }
        match replay {
            Some(replay) => {
                self.keep_others_slots(&mut session, replay, duty, &mut upkeep).await?;
            }
            None if !status.in_recovery => self.remember_others_slots(&status).await?,
            None => {}
        }
        upkeep.slots = self.client_slots(&mut session, &status, duty).await?;
        upkeep.alarms.extend(self.kept_wal(&mut session, &status, replay).await?);
        upkeep.settings = self.settings_report(&mut session, duty).await?;
        if status.in_recovery && standby_paused {
            upkeep.restart = self.starved_of_settings(&mut session).await?;
        } else if status.in_recovery && !streams {
            let memory = lock(&self.memory);
            upkeep.restart = memory.life.following.as_ref().and_then(|f| f.restart_reason(awake()));
        }
        if status.in_recovery {
            self.follow_passwords().await?;
        } else {
            if duty.active {
                self.renew_passwords(&mut session).await?;
                upkeep.unlogged_tables = self.unlogged_tables(&mut session).await?;
                upkeep.alarms.extend(self.keep_logins(&mut session).await?);
            }
            upkeep.alarms.extend(self.keep_objects(duty, &upkeep.settings));
        }
        upkeep.alarms.extend(self.settings_alarms(&upkeep.settings, duty));
        upkeep.alarms.extend(self.system_alarms(duty).await?);
        upkeep.alarms.extend(self.unreadable_file().await?);
        upkeep.alarms.extend(self.absent_addresses());
        upkeep.alarms.extend(self.address_alarm());
        upkeep.alarms.extend(self.next_start(&mut session).await?);
        self.worker.put(session);
        upkeep.notices = lock(&self.memory).notices.drain(..).collect();
        Ok(upkeep)
    }

    /// Reloads the configuration. Returns any errors in the files, in which case PostgreSQL keeps
    /// its previous values.
    pub(super) async fn reload(&self) -> Result<Option<String>> {
        self.running()?;
        let mut session = self.take_worker();
        session.reload().await.map_err(error::sql)?;
        let problems = session.file_problems(self.binaries.major()).await.map_err(error::sql)?;
        self.worker.put(session);
        Ok((!problems.is_empty()).then(|| listed(&problems)))
    }

    fn settings_alarms(&self, report: &SettingsReport, duty: &UpkeepDuty) -> Vec<Alarm> {
        let mut alarms: Vec<Alarm> = held_alarms(report).collect();
        let one = |p: &PendingSetting| {
            let (running, wanted) = p.shown_values();
            format!("{} from {running} to {wanted}", p.name)
        };
        // A restart would not apply the others.
        let waits = report.pending.iter().filter(|p| p.first.is_empty());
        let names: Vec<String> = waits.map(one).collect();
        if !names.is_empty() {
            let text = format!("settings wait for a restart of PostgreSQL: {}", listed(&names));
            alarms.push(Alarm::new(AlarmCode::PendingRestart, text));
        }
        if let Some(why) = self.untried_settings(duty) {
            let text = format!(
                "whether PostgreSQL takes the cluster's parameters is not known, and they are not \
                 used yet: {why}"
            );
            alarms.push(Alarm::new(AlarmCode::ParametersRefused, text));
        } else if let Some(why) = self.refused_settings(duty) {
            let text =
                format!("the cluster's parameters are refused, the last good ones stay: {why}");
            alarms.push(Alarm::new(AlarmCode::ParametersRefused, text));
        }
        alarms
    }

    async fn weakened_commits(
        &self,
        session: &mut Session,
        duty: &UpkeepDuty,
    ) -> Result<Vec<Alarm>> {
        if duty.spec.synchronous == SynchronousMode::Async {
            return Ok(Vec::new());
        }
        {
            let known = &lock(&self.memory).life.weakened;
            if known.asked.is_some_and(|at| at.elapsed() < WEAKENED_EVERY) {
                return Ok(known.alarms.clone());
            }
        }
        let rows = session.query(WEAKENED).await.map_err(error::sql)?;
        let mut alarms = Vec::new();
        for row in rows.iter().take(WEAKENED_MAX) {
            alarms.push(weakened(row).map_err(error::sql)?);
        }
        if rows.len() > WEAKENED_MAX {
            let more = rows.len() - WEAKENED_MAX;
            let text = format!("{more} more roles and databases weaken their commits");
            alarms.push(Alarm::about(AlarmCode::WeakenedCommits, "others", text));
        }
        lock(&self.memory).life.weakened =
            Weakened { asked: Some(Instant::now()), alarms: alarms.clone() };
        Ok(alarms)
    }
}

/// Quotes a SQL identifier for display on one line.
pub(super) fn quoted(name: &str) -> String {
    let plain: String = name.chars().map(|c| if c.is_control() { '?' } else { c }).collect();
    format!("\"{}\"", plain.replace('"', "\"\""))
}

fn weakened(row: &Row) -> std::result::Result<Alarm, connect::Error> {
    let (role, database) = (row.optional("role")?, row.optional("database")?);
    let value = row.text("value")?;
    let (subject, command) = match (role, database) {
        (Some(role), Some(database)) => (
            format!("role {role} in database {database}"),
            format!("ALTER ROLE {} IN DATABASE {} RESET", quoted(role), quoted(database)),
        ),
        (Some(role), None) => {
            (format!("role {role}"), format!("ALTER ROLE {} RESET", quoted(role)))
        }
        (None, Some(database)) => {
            (format!("database {database}"), format!("ALTER DATABASE {} RESET", quoted(database)))
        }
        (None, None) if !row.flag("in_file")? => {
            ("all roles".to_owned(), "ALTER ROLE ALL RESET".to_owned())
        }
        (None, None) => ("the server".to_owned(), "ALTER SYSTEM RESET".to_owned()),
    };
    let text = format!(
        "with synchronous_commit = {value} commits of {subject} are acknowledged before a standby \
         has them, and a failover can lose them; if that is not meant: {command} \
         synchronous_commit"
    );
    Ok(Alarm::about(AlarmCode::WeakenedCommits, subject, text))
}

/// Joins names for a message, truncating a long list.
fn listed(names: &[String]) -> String {
    let more = names.len().saturating_sub(NAMES_MAX);
    let shown: Vec<_> = names.iter().take(NAMES_MAX).map(String::as_str).collect();
    let shown = shown.join(", ");
    if more == 0 { shown } else { format!("{shown} and {more} more") }
}

async fn logical_slots(
    session: &mut Session,
    status: &PrimaryStatus,
    major: u32,
    duty: &UpkeepDuty,
) -> Result<Option<Alarm>> {
    let any = status.slots.values().any(|s| !s.physical && !s.temporary);
    if !any || duty.others.is_empty() {
        return Ok(None);
    }
    let copied = syncs_slots(major, &duty.spec.parameters);
    let mut names = Vec::new();
    for row in session.query(LOGICAL).await.map_err(error::sql)? {
        if !(copied && row.flag("failover").map_err(error::sql)?) {
            names.push(row.text("slot_name").map_err(error::sql)?.to_owned());
        }
    }
    Ok(logical_alarm(&names, major, copied))
}

/// Builds the alarm for logical slots that a failover would lose. `copied` is whether standbys
/// synchronize failover slots.
fn logical_alarm(names: &[String], major: u32, copied: bool) -> Option<Alarm> {
    if names.is_empty() {
        return None;
    }
    let names = listed(names);
    let text = if major < SLOT_SYNC_MAJOR {
        format!(
            "logical slots are lost with this primary, since PostgreSQL {major} does not copy them \
             to standbys: {names}; after a failover make them again and have their consumers \
             begin anew, or upgrade to {SLOT_SYNC_MAJOR}"
        )
    } else if !copied {
        // From version 19, logical decoding also works with a lower `wal_level`.
        format!(
            "logical slots are lost with this primary, since standbys copy them with wal_level = \
             logical only: {names}; set parameters.wal_level to logical"
        )
    } else {
        format!(
            "logical slots are lost with this primary, since they were made without failover: \
             {names}; make them with failover = true (for a subscription: disable it, ALTER \
             SUBSCRIPTION ... SET (failover = true), enable it)"
        )
    };
    Some(Alarm::new(AlarmCode::LogicalSlots, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_bounded() {
        let names: Vec<_> = (0..1000).map(|n| format!("slot_{n}")).collect();
        for (major, copied) in [(15, false), (17, true), (19, false)] {
            let alarm = logical_alarm(&names, major, copied).unwrap();
            assert!(alarm.text.len() < 400 && alarm.text.contains("and 992 more"), "{alarm:?}");
        }
        let few = logical_alarm(&names[..2], 15, false).unwrap();
        assert!(few.text.contains(": slot_0, slot_1; "), "{few:?}");
        assert_eq!(logical_alarm(&[], 15, false), None);
    }

    #[test]
    fn names_are_quoted() {
        assert_eq!(quoted("a\"b\nc"), "\"a\"\"b?c\"");
    }
}
