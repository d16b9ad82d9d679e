//! Selects the operator's settings for PostgreSQL's files from the cluster configuration.
//!
//! Validates settings with PostgreSQL before use, and stores the last known-good ones in a file.
//! The settings validator decides what follows from the results.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_agent::driver::Error;
use quorate_domain::spec::preload_libraries::{
    SHARED_SETTING, STATISTICS_LIBRARY, without_statistics,
};
use quorate_domain::state::ClusterSpec;
use quorate_postgres::config::{conf, dry_start, hba, libraries};
use quorate_postgres::files;
use quorate_postgres::process::start;
use quorate_types::lock::MutexExt;
use tracing::warn;

use crate::error::{self, Result};
use crate::parameters::conf::{ConfigFiles, WAL_SENDERS_MAX, parse_parameters};
use crate::parameters::validation::{ServerSettings, SettingsRecord, SettingsRejection};
use crate::{PgDatabase, blocking};

/// Timeouts for validating the operator's settings with PostgreSQL. A maintenance round lasts less
/// than twice the regular timeout. The timeout at startup is shorter, so that the wait does not
/// cause a failover.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(5);
const START_VALIDATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout at the first start of a data directory. After a major version upgrade, the fallback
/// would be the settings of the old version.
const FIRST_VALIDATION_TIMEOUT: Duration = Duration::from_secs(10);

impl PgDatabase {
    fn settings_record_file(&self) -> PathBuf {
        self.settings.state_dir.join("settings.json")
    }

    /// Returns the settings of `spec`, without `pg_stat_statements` if this node lacks it.
    pub(crate) fn wanted_settings(&self, spec: &ClusterSpec) -> ServerSettings {
        let segment_bytes = self.state.lock_unpoisoned().segment_bytes;
        let mut wanted = ServerSettings::from_spec(spec, segment_bytes);
        if self.state.lock_unpoisoned().lacks_statistics_library
            && let Some(others) = without_statistics(&spec.parameters)
        {
            wanted.parameters.insert(SHARED_SETTING.to_owned(), others);
        }
        wanted
    }

    async fn refresh_wanted_settings(&self, spec: &ClusterSpec) -> Result<ServerSettings> {
        // A restarted daemon has not read it yet, and there may be no data directory.
        _ = self.segment_bytes().await;
        if without_statistics(&spec.parameters).is_some() {
            let (binaries, pgdata) = (self.binaries.clone(), self.settings.layout.pgdata.clone());
            let is_missing = blocking(move || {
                libraries::find_libdir(&binaries).is_some_and(|libdir| {
                    libraries::find(STATISTICS_LIBRARY, "$libdir", &libdir, &pgdata).is_none()
                })
            })
            .await?;
            self.state.lock_unpoisoned().lacks_statistics_library = is_missing;
        }
        Ok(self.wanted_settings(spec))
    }

    /// Returns the operator's settings to write: those of `spec` if PostgreSQL accepts them,
    /// otherwise the last known-good ones. An incomplete validation is not an approval, so the
    /// files then stay unchanged.
    pub(crate) async fn server_settings(&self, spec: &ClusterSpec) -> Result<ServerSettings> {
        let wanted = self.refresh_wanted_settings(spec).await?;
        self.load_settings_record().await?;
        let due = {
            let validator = &self.state.lock_unpoisoned().settings_validation;
            validator.rejection(&wanted).is_none() || validator.is_stale(&wanted, Instant::now())
        };
        self.choose_settings(wanted, due, VALIDATION_TIMEOUT).await
    }

    /// Returns the operator's settings for a start, which neither fails nor waits long for
    /// validation. Rejected settings are not validated again.
    pub(crate) async fn server_settings_at_start(
        &self,
        spec: &ClusterSpec,
    ) -> Result<ServerSettings> {
        let wanted = self.refresh_wanted_settings(spec).await?;
        self.load_settings_record().await?;
        let due = self.state.lock_unpoisoned().settings_validation.rejection(&wanted).is_none();
        let managed = self.settings.layout.pgdata.join(conf::MANAGED_FILE);
        let timeout = match blocking(move || files::exists(&managed)).await? {
            Ok(false) => FIRST_VALIDATION_TIMEOUT,
            _ => START_VALIDATION_TIMEOUT,
        };
        self.choose_settings(wanted, due, timeout).await
    }

    async fn choose_settings(
        &self,
        wanted: ServerSettings,
        due: bool,
        timeout: Duration,
    ) -> Result<ServerSettings> {
        let validation = match due {
            true => match tokio::time::timeout(timeout, self.validate_settings(&wanted)).await {
                Ok(validation) => validation.map_err(|e| e.to_string()),
                Err(_) => Err(format!("timed out after {timeout:?}")),
            },
            false => Ok(()),
        };
        let chosen = {
            let memory = &mut *self.state.lock_unpoisoned();
            if let Err(reason) = &validation
                && !memory.settings_validation.is_validated(&wanted)
            {
                warn!(why = %reason, "could not validate the cluster's PostgreSQL parameters");
            }
            let installed = memory.process.installed.as_ref().map(ConfigFiles::server_settings);
            memory.settings_validation.choose(&wanted, validation, installed)
        };
        match chosen {
            Some(chosen) => Ok(chosen),
            None => Ok(self.settings_on_disk(wanted).await?.0),
        }
    }

    /// Returns the operator's settings that the running server already has. Newer ones are neither
    /// validated nor applied here, so that no failover step waits for validation.
    pub(crate) async fn server_settings_in_effect(
        &self,
        spec: &ClusterSpec,
    ) -> Result<ServerSettings> {
        if let Some(files) = &self.state.lock_unpoisoned().process.installed {
            return Ok(files.server_settings());
        }
        // After a reattach, the file shows which settings are in effect.
        self.load_settings_record().await?;
        let wanted = self.refresh_wanted_settings(spec).await?;
        let (written, text) = self.settings_on_disk(wanted.clone()).await?;
        let is_written = |o: &ServerSettings| {
            conf::render_operator(&o.parameters).is_ok_and(|rendered| rendered.as_bytes() == text)
        };
        let memory = self.state.lock_unpoisoned();
        let known = memory
            .settings_validation
            .alternatives(&wanted)
            .map(|g| &g.settings)
            .find(|o| is_written(o));
        Ok(match known {
            Some(known) if !is_written(&wanted) => known.clone(),
            _ => written,
        })
    }

    /// Returns the parameters in `quorate.spec.conf` combined with the access rules of `wanted`, if
    /// those are well formed, and the file's raw content.
    async fn settings_on_disk(&self, wanted: ServerSettings) -> Result<(ServerSettings, Vec<u8>)> {
        let path = self.settings.layout.pgdata.join("quorate.spec.conf");
        let text = blocking(move || files::read_if_exists(&path)).await?.map_err(error::file)?;
        let text = text.unwrap_or_default();
        let parameters = parse_parameters(&String::from_utf8_lossy(&text));
        let rules = check_syntax(&ServerSettings { parameters: BTreeMap::new(), ..wanted.clone() });
        let settings = match rules {
            None => ServerSettings { parameters, ..wanted },
            Some(_) => ServerSettings { parameters, ..ServerSettings::default() },
        };
        Ok((settings, text))
    }

    /// Validates settings once before use. Runs PostgreSQL only if the parameters differ from those
    /// in the files.
    async fn validate_settings(&self, wanted: &ServerSettings) -> Result<()> {
        {
            let validator = &self.state.lock_unpoisoned().settings_validation;
            if validator.is_validated(wanted) && !validator.is_stale(wanted, Instant::now()) {
                return Ok(());
            }
        }
        let mut rejection = check_syntax(wanted);
        if rejection.is_none() && self.settings.layout.pgdata.join("PG_VERSION").exists() {
            // Validation by PostgreSQL needs a data directory.
            let path = self.settings.layout.pgdata.join("quorate.spec.conf");
            let installed = blocking(move || files::read_if_exists(&path)).await?;
            let installed = installed.map_err(error::file)?;
            let text = conf::render_operator(&wanted.parameters).ok();
            if installed.as_deref() != text.as_deref().map(str::as_bytes) {
                let current = String::from_utf8_lossy(installed.as_deref().unwrap_or_default());
                let current = parse_parameters(&current);
                rejection = self.validate_with_postgres(wanted, &current).await?;
            }
        }
        if let Some(reason) = self.state.lock_unpoisoned().settings_validation.record_validation(
            wanted,
            rejection,
            Instant::now(),
        ) {
            warn!(
                why = %reason,
                "the cluster's PostgreSQL parameters were rejected; keeping the last valid ones"
            );
        }
        Ok(())
    }

    async fn validate_with_postgres(
        &self,
        wanted: &ServerSettings,
        current: &BTreeMap<String, String>,
    ) -> Result<Option<SettingsRejection>> {
        let (layout, user, parameters) = (&self.settings.layout, &self.user, &wanted.parameters);
        let checked =
            dry_start::check_settings(&self.binaries, user, layout, parameters, current).await;
        match checked {
            Ok(()) => Ok(None),
            Err(start::Error::Settings { message }) => Ok(Some(SettingsRejection {
                setting: wanted.parameter_in(&message),
                reason: message,
            })),
            Err(e) => Err(error::start(e)),
        }
    }

    pub(crate) async fn load_settings_record(&self) -> Result<()> {
        if self.state.lock_unpoisoned().settings_validation.record.is_some() {
            return Ok(());
        }
        let path = self.settings_record_file();
        let bytes = blocking(move || files::read_if_exists(&path)).await?.map_err(error::file)?;
        // An invalid file is treated as absent, and is written again.
        let record = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        self.state.lock_unpoisoned().settings_validation.record = Some(record.unwrap_or_default());
        Ok(())
    }

    pub(crate) async fn update_settings_record(
        &self,
        change: impl FnOnce(&mut SettingsRecord),
    ) -> Result<()> {
        let mut record =
            self.state.lock_unpoisoned().settings_validation.record.clone().unwrap_or_default();
        change(&mut record);
        let bytes = serde_json::to_vec_pretty(&record).map_err(|e| Error::Failed(e.to_string()))?;
        let (path, owner) = (self.settings_record_file(), self.owner.clone());
        // Access rules can contain a password.
        blocking(move || files::write_atomic(&path, &bytes, 0o600, &owner))
            .await?
            .map_err(error::file)?;
        self.state.lock_unpoisoned().settings_validation.record = Some(record);
        Ok(())
    }
}

/// Checks the syntax of settings. Returns a rejection if they cannot be rendered.
fn check_syntax(settings: &ServerSettings) -> Option<SettingsRejection> {
    if let Err(e) = conf::render_operator(&settings.parameters) {
        let reason = e.to_string();
        return Some(SettingsRejection { setting: settings.parameter_in(&reason), reason });
    }
    let rules = hba::HbaConfig {
        agent_os_user: String::new(),
        superuser_peers: Vec::new(),
        superuser: String::new(),
        replication: String::new(),
        rewind: String::new(),
        peers: Vec::new(),
        peers_tls: false,
        slot_sync: false,
        admits: Default::default(),
        operator: settings.hba.clone(),
        ident: settings.ident.clone(),
    };
    if let Err(e) = hba::render(&rules) {
        return Some(SettingsRejection { setting: "hba".to_owned(), reason: e.to_string() });
    }
    let ident = hba::render_ident(&rules).err()?;
    Some(SettingsRejection { setting: "ident".to_owned(), reason: ident.to_string() })
}

/// Checks, without running PostgreSQL, whether any setting (such as `max_connections`) may be below
/// the minimum in `floor`, which the data directory's WAL requires of a standby.
pub(crate) fn may_be_too_low(
    floor: &BTreeMap<&'static str, u64>,
    settings: &ServerSettings,
    major: u32,
) -> bool {
    floor.iter().any(|(name, minimum)| {
        let given = settings.parameters.iter().find(|(k, _)| k.eq_ignore_ascii_case(name));
        let effective = match given {
            Some((_, value)) => value.parse().unwrap_or(0),
            // PostgreSQL's defaults (manual, sections 20.3, 20.4, 20.6, 20.12).
            None => match *name {
                "max_connections" => 100,
                "max_worker_processes" => 8,
                "max_locks_per_transaction" if major >= 19 => 128,
                "max_locks_per_transaction" => 64,
                _ => 0,
            },
        };
        let effective = if *name == "max_wal_senders" {
            effective.max(u64::from(WAL_SENDERS_MAX))
        } else {
            effective
        };
        *minimum > effective
    })
}

impl ConfigFiles {
    /// Returns the operator's settings contained in this set of PostgreSQL configuration files.
    pub(crate) fn server_settings(&self) -> ServerSettings {
        ServerSettings {
            parameters: self.settings.operator.clone(),
            hba: self.rules.operator.clone(),
            ident: self.rules.ident.clone(),
        }
    }

    /// Replaces the operator's settings in this set of PostgreSQL configuration files.
    pub(crate) fn with_server_settings(mut self, settings: ServerSettings, major: u32) -> Self {
        self.rules.slot_sync = conf::syncs_slots(major, &settings.parameters);
        self.settings.operator = settings.parameters;
        (self.rules.operator, self.rules.ident) = (settings.hba, settings.ident);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_checks_minimums_only_when_needed() {
        let floor = BTreeMap::from([("max_connections", 100), ("max_wal_senders", 32)]);
        assert!(!may_be_too_low(&floor, &ServerSettings::default(), 15));
        let set = |value: &str| ServerSettings {
            parameters: BTreeMap::from([("max_connections".to_owned(), value.to_owned())]),
            ..Default::default()
        };
        assert!(may_be_too_low(&floor, &set("50"), 15));
        assert!(!may_be_too_low(&floor, &set("200"), 15));
        assert!(may_be_too_low(&floor, &set("0x64"), 15), "an unparsable value may be too low");
    }

    #[test]
    fn malformed_settings_are_rejected() {
        assert_eq!(check_syntax(&ServerSettings::default()), None);
        let hba = ServerSettings { hba: vec!["hosts all".into()], ..Default::default() };
        assert_eq!(check_syntax(&hba).unwrap().setting, "hba");
        let ident = ServerSettings { ident: vec!["a b".into()], ..Default::default() };
        assert_eq!(check_syntax(&ident).unwrap().setting, "ident");
        let owned = BTreeMap::from([("port".to_owned(), "1".to_owned())]);
        let owned = ServerSettings { parameters: owned, ..Default::default() };
        assert_eq!(check_syntax(&owned).unwrap().setting, "port");
    }
}
