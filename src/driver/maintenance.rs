//! Periodic maintenance round: slots, settings, logins and alarms.
//!
//! Defines the order of the tasks, and holds the checks for weak `synchronous_commit` settings and
//! for logical slots. On a healthy server a round costs two statements and a few small file reads.

mod round;

use std::time::{Duration, Instant};

use quorate_agent::driver::{MaintenanceInput, MaintenanceResult};
use quorate_domain::spec::{PendingSetting, SettingsReport};
use quorate_domain::state::SynchronousMode;
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_postgres::config::conf::{SLOT_SYNC_MAJOR, syncs_slots};
use quorate_postgres::sql::connection::{self, Row};
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::status::PrimaryStatus;
use quorate_types::lock::MutexExt;

pub(super) use self::round::LastAlarms;
use self::round::Round;
use crate::error::{self, Result};
use crate::lifecycle::subscriptions;
use crate::parameters::conf::ConfigFiles;
use crate::parameters::hazards;
use crate::parameters::report::blocked_setting_alarms;
use crate::{PgDatabase, awake};

/// Interval between checks for `synchronous_commit` settings below `on`.
const WEAK_COMMIT_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of roles and databases that get their own alarm for a `synchronous_commit`
/// setting below `on`.
const WEAK_COMMIT_ALARMS_MAX: usize = 12;
/// Maximum number of settings, slots or configuration errors listed in one maintenance message.
const NAMES_MAX: usize = 8;

/// Cached result of the check for `synchronous_commit` settings below `on`.
#[derive(Debug, Default)]
pub(super) struct WeakCommitCache {
    checked_at: Option<Instant>,
    alarms: Vec<Alarm>,
}

/// Finds weak `synchronous_commit` values in role and database settings (PostgreSQL manual, section
/// 53.39), ALTER SYSTEM and the operator's own file. With a value below `on`, a commit is
/// acknowledged before a standby has flushed it (section 20.5.1).
const WEAK_COMMIT_QUERY: &str = "\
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
const LOGICAL_SLOTS_QUERY: &str = "\
SELECT s.slot_name, coalesce((to_jsonb(s) ->> 'failover')::boolean, false) AS failover
FROM pg_get_replication_slots() s
WHERE s.slot_type = 'logical' AND NOT s.temporary
ORDER BY s.slot_name";

impl PgDatabase {
    pub(super) async fn maintain(&self, duty: &MaintenanceInput) -> Result<MaintenanceResult> {
        self.running()?;
        self.state.lock_unpoisoned().has_outdated_nodes = duty.has_outdated_nodes;
        self.schedule_wal_removal();
        self.prepare_tls().await;
        let mut session = self.take_worker_session();
        let status = match session.primary_status().await {
            Ok(status) => status,
            Err(e @ connection::Error::Server { .. }) => {
                self.recover_from_lockout().await?;
                if duty.active {
                    self.repair_agent_login().await;
                }
                return Err(error::sql(e));
            }
            Err(e) => return Err(error::sql(e)),
        };
        let standby = match status.in_recovery {
            true => Some(session.standby_status().await.map_err(error::sql)?),
            false => None,
        };
        let mut round = Round::new(self);
        let block = Box::pin(self.maintain_tablespace_block(&mut session, self.shares_wal())).await;
        round.step("keep replay out of shared tablespaces", block)?;
        let replay = standby.as_ref().and_then(|s| s.replay);
        self.maintain_slots(&mut session, &status, replay, duty, &mut round.result).await;

        if standby.as_ref().is_some_and(|s| s.receive.is_some() && s.receive <= s.replay) {
            round.step("set the replication timeout", self.add_sender_timeout().await)?;
        }
        let standby_paused = standby.as_ref().is_some_and(|s| s.replay_paused);
        let streams =
            standby.as_ref().is_some_and(|s| s.receiver_status.as_deref() == Some("streaming"));
        if streams || !status.in_recovery {
            self.discard_saved_unlogged_tables();
            round.step("unmark subscriptions", self.unmark_stale_subscriptions(duty).await)?;
        }
        if duty.active && !status.in_recovery && !status.read_only {
            // Opening for writes has lifted the block, unless the path is on the command line or
            // from ALTER SYSTEM.
            round.step("start subscriptions", self.unblock_subscriptions().await)?;
        }
        if let Some(files) = self.steady_files(streams) {
            let outcome = self.reconfigure(&mut session, &files).await;
            if round.step("slow down connection attempts", outcome)?.is_some() {
                self.state.lock_unpoisoned().process.conf_once_streaming = None;
            }
        }
        let repaired = self.repair_settings(&mut session, &status, duty).await;
        round.check("check the managed settings", repaired)?;
        round.check("check the file format", hazards::unsupported_build(&mut session).await)?;
        if !status.in_recovery {
            Box::pin(self.collect_primary_alarms(&mut session, &status, duty, &mut round)).await?;
        }

        // Switchovers rely on the slots, settings and unlogged tables, so a failure to read those
        // ends the round.
        let result = &mut round.result;
        match replay {
            Some(replay) => self.mirror_external_slots(&mut session, replay, duty, result).await?,
            None if !status.in_recovery => self.record_external_slots(&status).await?,
            None => {}
        }
        result.slots = self.client_slots(&mut session, &status, duty).await?;
        Box::pin(self.maintain_logical_slots(&mut session, &status, duty, result)).await?;
        result.settings = self.settings_report(&mut session, duty, &mut result.problems).await?;

        let retained = self.wal_retention_alarms(&mut session, &status, replay).await;
        round.check("check the retained WAL", retained)?;
        if let Some(hazard) = self.tablespace_hazard().filter(|_| self.follows_source()) {
            round.result.restart = Some(hazard);
        } else if status.in_recovery && standby_paused {
            let cause = self.insufficient_setting(&mut session).await;
            round.result.restart = round.step("check why replay has paused", cause)?.flatten();
        } else if let Some(standby) = standby.filter(|_| !streams) {
            round.result.restart = Box::pin(self.stuck_replay(&standby)).await;
        }
        if status.in_recovery {
            round.step("use the rotated passwords", self.adopt_rotated_passwords().await)?;
        } else {
            if duty.active {
                self.schedule_analyze(&mut session, duty).await;
                // The repair would set the new passwords one by one, and standbys take the first
                // for all of them.
                let logins = async {
                    self.rotate_passwords(&mut session).await?;
                    self.maintain_logins(&mut session).await
                };
                round.check("maintain the internal roles", logins.await)?;
                self.list_unlogged_tables(&mut session, &mut round.result).await?;
            }
            round.result.alarms.extend(self.maintain_objects(duty, &round.result.settings));
        }
        round.result.alarms.extend(self.settings_alarms(&round.result.settings, duty));
        round.check("read the ALTER SYSTEM settings", self.alter_system_alarms(duty).await)?;
        round.check("check that the files can be copied", self.uncopyable_file().await)?;
        round.check("check the next start", self.restart_alarm(&mut session).await)?;
        let mut result = round.result;
        result.alarms.extend(self.listen_address_alarm());
        result.alarms.extend(self.virtual_ip_alarm());
        self.worker_session.put(session);
        result.notices = self.state.lock_unpoisoned().notices.drain(..).collect();
        Ok(result)
    }

    /// Runs the checks that apply only to a primary.
    async fn collect_primary_alarms(
        &self,
        session: &mut SqlSession,
        status: &PrimaryStatus,
        duty: &MaintenanceInput,
        round: &mut Round<'_>,
    ) -> Result<()> {
        round.check("check synchronous_commit", self.weak_commit_alarms(session, duty).await)?;
        if duty.spec.synchronous != SynchronousMode::Async && !duty.peers.is_empty() {
            round
                .check("check subscriptions", hazards::asynchronous_subscriptions(session).await)?;
        }
        let stale = Box::pin(subscriptions::stale_alarms(session, duty.active)).await;
        round.check("check for stale subscriptions", stale.map_err(error::sql))?;
        round.check("check for wraparound", hazards::wraparound(session).await)?;
        let stale = Box::pin(self.stale_object_alarms(session, duty.active)).await;
        round.check("check for stale indexes", stale)?;
        let lost = logical_slots(session, status, self.binaries.major(), duty).await;
        round.check("check the logical slots", lost)?;
        round.result.alarms.extend(hazards::harmful_parameters(&duty.spec.parameters));
        round.result.alarms.extend(self.impostor_alarms());
        round.result.alarms.extend(self.canceled_commits().await);
        Ok(())
    }

    /// Returns the files that end a standby's rapid connection attempts, once that is due.
    fn steady_files(&self, streams: bool) -> Option<ConfigFiles> {
        let memory = self.state.lock_unpoisoned();
        let past_eager_phase =
            memory.process.following.as_ref().is_none_or(|f| !f.is_eager(awake()));
        // Rapid retries against a primary that is down would flood the server log.
        let steady_files = if streams || past_eager_phase {
            memory.process.conf_once_streaming.clone()
        } else {
            None
        };
        // The operator's settings may have changed since.
        let server_settings = memory.process.installed.as_ref().map(ConfigFiles::server_settings);
        match (steady_files, server_settings) {
            (Some(files), Some(server_settings)) => {
                Some(files.with_server_settings(server_settings, self.binaries.major()))
            }
            (steady_files, _) => steady_files,
        }
    }

    /// Reloads the configuration. Returns any errors in the files, in which case PostgreSQL keeps
    /// its previous values.
    pub(super) async fn reload(&self) -> Result<Option<String>> {
        self.running()?;
        let mut session = self.take_worker_session();
        session.reload().await.map_err(error::sql)?;
        let problems = session.file_problems(self.binaries.major()).await.map_err(error::sql)?;
        self.worker_session.put(session);
        Ok((!problems.is_empty()).then(|| join_names(&problems)))
    }

    fn settings_alarms(&self, report: &SettingsReport, duty: &MaintenanceInput) -> Vec<Alarm> {
        let mut alarms: Vec<Alarm> = blocked_setting_alarms(report).collect();
        alarms.extend(self.source_alarms());
        let one = |p: &PendingSetting| {
            let (running, wanted) = p.redacted_values();
            format!("{} from {running} to {wanted}", p.name)
        };
        // A restart would not apply the others.
        let waits = report.pending.iter().filter(|p| p.first.is_empty());
        let names: Vec<String> = waits.map(one).collect();
        if !names.is_empty() {
            let text = format!(
                "parameter changes are pending a restart of PostgreSQL: {}",
                join_names(&names)
            );
            alarms.push(Alarm::new(AlarmCode::PendingRestart, text));
        }
        if let Some(reason) = self.settings_validation_error(duty) {
            let text = format!(
                "could not validate the cluster's PostgreSQL parameters, so they are not applied \
                 yet: {reason}"
            );
            alarms.push(Alarm::new(AlarmCode::ParametersRefused, text));
        } else if let Some(reason) = self.settings_rejection(duty) {
            let text = format!(
                "the cluster's PostgreSQL parameters were rejected, and the last valid ones \
                     remain in effect: {reason}"
            );
            alarms.push(Alarm::new(AlarmCode::ParametersRefused, text));
        }
        alarms
    }

    async fn weak_commit_alarms(
        &self,
        session: &mut SqlSession,
        duty: &MaintenanceInput,
    ) -> Result<Vec<Alarm>> {
        if duty.spec.synchronous == SynchronousMode::Async {
            return Ok(Vec::new());
        }
        {
            let cached = &self.state.lock_unpoisoned().process.weakened;
            if cached.checked_at.is_some_and(|at| at.elapsed() < WEAK_COMMIT_CHECK_INTERVAL) {
                return Ok(cached.alarms.clone());
            }
        }
        let rows = session.query(WEAK_COMMIT_QUERY).await.map_err(error::sql)?;
        let mut alarms = Vec::new();
        for row in rows.iter().take(WEAK_COMMIT_ALARMS_MAX) {
            alarms.push(weak_commit_alarm(row).map_err(error::sql)?);
        }
        if rows.len() > WEAK_COMMIT_ALARMS_MAX {
            let more = rows.len() - WEAK_COMMIT_ALARMS_MAX;
            let text =
                format!("additional roles and databases with a weak synchronous_commit: {more}");
            alarms.push(Alarm::with_subject(AlarmCode::WeakenedCommits, "others", text));
        }
        self.state.lock_unpoisoned().process.weakened =
            WeakCommitCache { checked_at: Some(Instant::now()), alarms: alarms.clone() };
        Ok(alarms)
    }
}

/// Quotes a SQL identifier for display on one line.
pub(super) fn quoted(name: &str) -> String {
    let plain: String = name.chars().map(|c| if c.is_control() { '?' } else { c }).collect();
    quorate_pgwire::quote::identifier(&plain)
}

fn weak_commit_alarm(row: &Row) -> std::result::Result<Alarm, connection::Error> {
    let (role, database) = (row.label("role")?, row.label("database")?);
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
        "synchronous_commit = {value} is set for {subject}, so commits return before a standby \
         has flushed them, and a failover can lose them; if that is not intended, run: {command} \
         synchronous_commit"
    );
    Ok(Alarm::with_subject(AlarmCode::WeakenedCommits, subject, text))
}

/// Joins names for a message, truncating a long list.
fn join_names(names: &[String]) -> String {
    let more = names.len().saturating_sub(NAMES_MAX);
    let shown: Vec<_> = names.iter().take(NAMES_MAX).map(String::as_str).collect();
    let shown = shown.join(", ");
    if more == 0 { shown } else { format!("{shown} and {more} more") }
}

async fn logical_slots(
    session: &mut SqlSession,
    status: &PrimaryStatus,
    major: u32,
    duty: &MaintenanceInput,
) -> Result<Option<Alarm>> {
    let any = status.slots.values().any(|s| !s.physical && !s.temporary);
    if !any || duty.peers.is_empty() || duty.spec.failover_slots {
        return Ok(None);
    }
    let copied = syncs_slots(major, &duty.spec.parameters);
    let (mut lost, mut synchronized) = (Vec::new(), Vec::new());
    for row in session.query(LOGICAL_SLOTS_QUERY).await.map_err(error::sql)? {
        let is_synchronized = copied && row.flag("failover").map_err(error::sql)?;
        let names = if is_synchronized { &mut synchronized } else { &mut lost };
        names.push(row.text("slot_name").map_err(error::sql)?.to_owned());
    }
    // The fix for these slots also keeps the lost ones, but not the other way around.
    if !synchronized.is_empty() && status.synchronous_standby_names.is_empty() {
        synchronized.append(&mut lost);
        let text = format!(
            "without a synchronous standby, the consumers of these logical replication slots can \
             miss rows after a failover: {}; run `hactl config set failover_slots=true`",
            join_names(&synchronized)
        );
        return Ok(Some(Alarm::new(AlarmCode::LogicalSlots, text)));
    }
    Ok(logical_alarm(&lost, major, copied))
}

/// Builds the alarm for logical slots that a failover would lose. `copied` is whether standbys
/// synchronize failover slots.
fn logical_alarm(names: &[String], major: u32, copied: bool) -> Option<Alarm> {
    if names.is_empty() {
        return None;
    }
    let names = join_names(names);
    let text = if major < SLOT_SYNC_MAJOR {
        format!(
            "a failover would lose logical replication slots, because PostgreSQL {major} does not \
             synchronize them to standbys: {names}; run `hactl config set failover_slots=true`"
        )
    } else if !copied {
        // From version 19, logical decoding also works with a lower `wal_level`.
        format!(
            "a failover would lose logical replication slots, because standbys synchronize them \
             only with wal_level = logical: {names}; run `hactl config set wal_level=logical`"
        )
    } else {
        format!(
            "a failover would lose logical replication slots, because they were created without \
             the failover option: {names}; recreate them with failover = true, or run \
             `hactl config set failover_slots=true`"
        )
    };
    Some(Alarm::new(AlarmCode::LogicalSlots, text))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::PathBuf;

    use quorate_agent::driver::MAINTENANCE_ALARMS;

    use super::*;

    /// Checks that every alarm code that the driver raises is in the list of codes that the agent
    /// clears after a maintenance round. Many alarms need a fault that no test provokes, so this
    /// test searches the source code.
    #[test]
    fn every_alarm_code_of_the_driver_is_listed() {
        // In two parts, so that the search does not find this line.
        let prefix = concat!("AlarmCode", "::");
        let mut used = BTreeSet::<String>::new();
        let mut paths = vec![PathBuf::from(env!("CARGO_MANIFEST_DIR"))];
        while let Some(path) = paths.pop() {
            if path.is_dir() {
                paths.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                for rest in fs::read_to_string(&path).unwrap().split(prefix).skip(1) {
                    used.insert(rest.chars().take_while(char::is_ascii_alphanumeric).collect());
                }
            }
        }
        let listed: BTreeSet<String> =
            MAINTENANCE_ALARMS.iter().map(|code| format!("{code:?}")).collect();
        assert_eq!(used, listed);
    }

    #[test]
    fn alarm_text_is_bounded() {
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
