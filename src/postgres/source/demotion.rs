//! Finds the parameters with which a server would not be a fenced standby of the cluster, or could
//! not be promoted again.

use std::collections::BTreeMap;

use quorate_domain::spec::redacted_value;
use quorate_domain::spec::settings_catalog::parse_bool;
use quorate_domain::state::source::source_name;
use quorate_types::Epoch;

use super::SourceSession;
use crate::config::standby_names::parse_write_quorum;
use crate::data_dir::adopt::remote::StartSettings;
use crate::sql::connection::Error;
use crate::wal::restore_command::{FETCHED_FILE, fetch_script};
use crate::wal::timeline_history;

/// A cutover restarts only the primary, so a standby keeps the targets that it was started with.
const RUNNING_TARGETS: &str = "SELECT name, setting FROM pg_settings \
    WHERE name ~ '^recovery_target' AND setting <> boot_val AND pg_is_in_recovery()";

/// `pending_restart` alone is also set after a change was undone, or if the command line overrides it.
const PENDING_PORT: &str = "SELECT FROM pg_settings s WHERE name = 'port' AND pending_restart \
    AND source <> 'command line' AND setting <> coalesce((SELECT setting FROM pg_file_settings \
      WHERE lower(name) = 'port' ORDER BY seqno DESC LIMIT 1), \
      CASE source WHEN 'configuration file' THEN boot_val END)";

/// The value that applies once the write fence is removed.
const UNFENCED_STANDBY_NAMES: &str = "SELECT setting AS value FROM pg_file_settings \
    WHERE lower(name) = 'synchronous_standby_names' AND setting <> 'quorate_fence' ORDER BY seqno";
const STANDBYS: &str = "SELECT application_name AS value FROM pg_stat_replication";

const TRIGGER_FILE: &str = "promote_trigger_file";

/// Who gives the servers of a source their recovery parameters.
#[derive(Debug, Clone, Copy)]
pub enum Demoter<'a> {
    /// The source's manager, which may add this `restore_command`.
    Manager { restore_command: Option<&'a str> },
    /// The cutover itself, which will raise these limits.
    Cutover { limits: &'a [(&'a str, u64)] },
}

fn next_history_file(timeline: u64) -> String {
    timeline_history::file_name(Epoch(timeline).next().timeline())
}

impl SourceSession {
    /// Returns the lower of a limit's running value and its value after a restart.
    pub async fn lowest_limit(&self, name: &'static str) -> Result<u64, Error> {
        let next = match StartSettings::read(self).await?.values.remove(name) {
            Some(value) => value,
            None => {
                let sql =
                    format!("SELECT boot_val AS value FROM pg_settings WHERE name = '{name}'");
                self.values(&sql).await?.concat()
            }
        };
        let [running, next] = [self.setting(name).await?, next].map(|v| v.parse().unwrap_or(0));
        Ok(running.min(next))
    }

    /// Returns a problem if a demotion of the cluster would have to wait out this server's replay delay.
    pub async fn replay_delay(&self) -> Result<Option<String>, Error> {
        let (delay, address) = (self.setting("recovery_min_apply_delay").await?, &self.address);
        Ok((delay != "0").then(|| {
            format!(
                "{address} has recovery_min_apply_delay = '{delay}': writes would pause for as long; \
                 remove it until the demotion has finished"
            )
        }))
    }

    /// Returns a problem if this server's commits would hang after its promotion.
    pub async fn missing_standbys(&self) -> Result<Option<String>, Error> {
        let address = &self.address;
        // Only the former primary is promoted.
        let is_leader = self.setting("primary_slot_name").await? == source_name().slot_name();
        let names = self.values(UNFENCED_STANDBY_NAMES).await?.pop().unwrap_or_default();
        let mut connected = self.values(STANDBYS).await?;
        let listed = || names.split([',', '(', ')']).map(|name| name.trim().trim_matches('"'));
        connected.retain(|name| listed().any(|it| it == "*" || it.eq_ignore_ascii_case(name)));
        Ok((is_leader && parse_write_quorum(&names) as usize > connected.len()).then(|| {
            format!(
                "{address} has synchronous_standby_names = '{names}' and too few standbys, so its \
                 commits would hang; start them, or remove that line from its configuration (not with ALTER SYSTEM)"
            )
        }))
    }

    /// Returns the history file of the timeline after a primary's own, if it would find one as a
    /// standby. A restored copy that archives leaves such a file.
    async fn later_history_file(&self, restore_command: &str) -> Result<Option<String>, Error> {
        let name = next_history_file(self.state().await?.timeline);
        let exists = self.is_archived(restore_command, &name).await?
            || self.read_file(&format!("pg_wal/{name}")).await?.is_some();
        Ok(exists.then_some(name))
    }

    async fn is_archived(&self, restore_command: &str, name: &str) -> Result<bool, Error> {
        let remove = format!("rm -f {FETCHED_FILE}");
        self.run_script(&format!("{} || {remove}", fetch_script(restore_command, name))).await?;
        let fetched = self.read_file(FETCHED_FILE).await?;
        self.run_script(&remove).await?;
        Ok(fetched.is_some())
    }

    /// Returns a problem if this standby's archive has the timeline after its primary's `timeline`.
    pub async fn archived_timeline_problem(&self, timeline: u64) -> Result<Option<String>, Error> {
        let command = self.setting("restore_command").await?;
        let name = next_history_file(timeline);
        if command.is_empty() {
            return Ok(None);
        }
        let exists = match self.is_archived(&command, &name).await {
            Err(Error::Timeout(_)) => {
                return Ok(Some(format!(
                    "the restore_command of {} timed out while fetching {name}; fix or remove it",
                    self.address
                )));
            }
            result => result?,
        };
        Ok(exists.then(|| {
            format!(
                "the restore_command of {} finds {name}, and the cluster would archive another \
                 timeline with that ID; move the files of that timeline out of the archive",
                self.address
            )
        }))
    }

    fn setting_problem(&self, name: &str, value: &str, why: &str, fix: &str) -> String {
        format!("{} has {name} = '{}': {why}; {fix}", self.address, redacted_value(name, value))
    }

    /// Lists what would keep this server from being a standby of the cluster.
    pub async fn demotion_problems(&self, demoter: Demoter<'_>) -> Result<Vec<String>, Error> {
        let is_primary = self.state().await?.is_primary;
        let restore_command = match demoter {
            Demoter::Manager { .. } if !is_primary => return Ok(Vec::new()),
            Demoter::Manager { restore_command } => restore_command,
            Demoter::Cutover { .. } => None,
        };
        let (settings, mut problems) = (StartSettings::read(self).await?, Vec::new());
        if is_primary {
            problems = self.standby_problems(&settings.values, restore_command).await?;
        }
        if let Some(file) = settings.values.get(TRIGGER_FILE).filter(|file| !file.is_empty())
            && self.read_file(file).await?.is_some()
        {
            let why = "as a standby it would promote itself";
            problems.push(self.setting_problem(TRIGGER_FILE, file, why, "remove that file"));
        }
        if let Demoter::Cutover { limits } = demoter {
            problems.extend(self.configuration_problems(settings, is_primary, limits).await?);
        }
        Ok(problems)
    }

    /// Lists the problems that a primary would have as a standby, under any manager. That may give it
    /// another `restore_command`.
    async fn standby_problems(
        &self,
        values: &BTreeMap<String, String>,
        restore_command: Option<&str>,
    ) -> Result<Vec<String>, Error> {
        let mut problems = Vec::new();
        let own_command = values.get("restore_command").map_or("", String::as_str);
        let mut found = self.later_history_file(own_command).await?;
        if let Some(other) =
            restore_command.filter(|other| found.is_none() && *other != own_command)
        {
            found = self.later_history_file(other).await?;
        }
        if let Some(name) = found {
            problems.push(format!(
                "{} would not start as a standby, because it would find {name}; move the files of \
                 that timeline out of its pg_wal and its archive",
                self.address
            ));
        }
        for (name, value) in values.iter().filter(|(_, value)| !value.is_empty()) {
            let (why, fix) = match name.as_str() {
                "recovery_min_apply_delay" if value.contains(|c| matches!(c, '1'..='9')) => {
                    ("the way back would pause writes for as long", "remove it")
                }
                "archive_cleanup_command" => {
                    ("as a standby it would delete archived WAL", "remove it")
                }
                _ => continue,
            };
            problems.push(self.setting_problem(name, value, why, fix));
        }
        Ok(problems)
    }

    /// Lists what keeps the cutover from configuring this server as a standby.
    async fn configuration_problems(
        &self,
        mut settings: StartSettings,
        is_primary: bool,
        limits: &[(&str, u64)],
    ) -> Result<Vec<String>, Error> {
        let address = &self.address;
        for row in self.query(RUNNING_TARGETS).await? {
            settings.values.insert(row.parse("name")?, row.parse("setting")?);
        }
        let remove = if is_primary { "remove it" } else { "remove it, and restart the server" };
        let mut problems = Vec::from_iter(settings.problem.map(|why| format!("{address}: {why}")));
        if is_primary && !self.query(PENDING_PORT).await?.is_empty() {
            problems
                .push(format!("{address} would restart on another port; undo the change of port"));
        }
        for (name, value) in &settings.values {
            let is_off = parse_bool(value) == Some(false);
            let is_changed = match name.as_str() {
                "default_transaction_read_only" | "synchronous_standby_names" => true,
                "synchronous_commit" => is_off || value.eq_ignore_ascii_case("local"),
                "primary_conninfo" | "primary_slot_name" => is_primary,
                _ => limits.iter().any(|(limit, _)| limit == name),
            };
            let (why, fix) = match name.as_str() {
                "recovery_target"
                | "recovery_target_lsn"
                | "recovery_target_name"
                | "recovery_target_time"
                | "recovery_target_xid"
                    if !value.is_empty() =>
                {
                    ("as a standby it would stop there, or promote itself", remove)
                }
                "recovery_target_timeline" if value != "latest" => {
                    ("it would not follow the cluster", remove)
                }
                "hot_standby" | "allow_alter_system" if is_off => {
                    ("a cutover cannot configure it", "turn it on")
                }
                _ if is_changed && settings.on_command_line.contains(name) => {
                    ("a cutover must change that", "move it from the command line to a file")
                }
                _ => continue,
            };
            problems.push(self.setting_problem(name, value, why, fix));
        }
        Ok(problems)
    }
}
