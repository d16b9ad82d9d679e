//! State machine that validates the operator's settings and falls back to the last known-good ones.
//!
//! It does no I/O and reads no clock. Settings are rejected by a syntax check, by `postgres -C`, by
//! a new file error after a reload, or by experiment: the server exited twice with a fatal error
//! before it accepted connections, and then started with other settings.
//!
//! A reload does not prove that settings are good. With `ssl = on` and no certificate it only logs
//! an error, but the next start fails. The settings of the last successful start are therefore
//! saved as well.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use quorate_domain::spec::{RefusedSpec, SettingsReport};
use quorate_domain::state::ClusterSpec;
use quorate_postgres::config::pg_settings::ConfigFileError;
use serde::{Deserialize, Serialize};

/// Consecutive failed starts with new settings after which the last known-good ones are tried.
const START_FAILURES_MAX: u32 = 2;
/// Maximum number of remembered sets of settings with which PostgreSQL failed to start.
const FAILED_SETTINGS_MAX: usize = 4;
/// Interval at which settings that were rejected before use are validated again.
const REVALIDATE_INTERVAL: Duration = Duration::from_secs(20);

/// The operator's settings: the parts of the cluster configuration that PostgreSQL reads.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServerSettings {
    pub parameters: BTreeMap<String, String>,
    pub hba: Vec<String>,
    pub ident: Vec<String>,
}

impl ServerSettings {
    /// `segment_bytes` is the WAL segment size of the data, or 0 if that is unknown. The cluster's
    /// `initdb` options do not show that of adopted data.
    pub(crate) fn from_spec(spec: &ClusterSpec, segment_bytes: u64) -> Self {
        let ClusterSpec { mut parameters, hba, ident, .. } = spec.clone();
        let two_segments_mb = 2 * (segment_bytes.max(spec.initdb.wal_segment_bytes) >> 20);
        // PostgreSQL rounds `wal_keep_size` down to whole segments, so our default could keep none.
        let mut defaults = vec![("wal_keep_size", quorate_postgres::config::conf::WAL_KEEP_MB)];
        if segment_bytes > spec.initdb.wal_segment_bytes {
            // Our `initdb` has not raised these, and the server does not start with less.
            defaults.extend([("min_wal_size", 80), ("max_wal_size", 1024)]);
        }
        for (name, default_mb) in defaults {
            if two_segments_mb > default_mb
                && !parameters.keys().any(|k| k.eq_ignore_ascii_case(name))
            {
                parameters.insert(name.to_owned(), format!("{two_segments_mb}MB"));
            }
        }
        Self { parameters, hba, ident }
    }

    /// Returns the configured PostgreSQL parameter that the error `message` mentions, or an empty
    /// string.
    pub(crate) fn parameter_in(&self, message: &str) -> String {
        let is_separator = |c: char| !(c.is_ascii_alphanumeric() || "_.$".contains(c));
        let message = message.to_ascii_lowercase();
        let mut named = message.split(is_separator).map(|word| word.trim_end_matches('.'));
        let found = named.find(|word| self.parameters.keys().any(|k| k.eq_ignore_ascii_case(word)));
        found.unwrap_or_default().to_owned()
    }
}

/// Known-good PostgreSQL settings: the server ran with them while no restart was pending.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KnownGoodSettings {
    pub revision: u64,
    #[serde(rename = "operator")]
    pub settings: ServerSettings,
    /// Configuration file errors that PostgreSQL reported although it accepted these settings.
    #[serde(default)]
    remarks: BTreeSet<String>,
}

impl KnownGoodSettings {
    pub(crate) fn new(revision: u64, settings: ServerSettings) -> Self {
        Self { revision, settings, remarks: BTreeSet::new() }
    }
}

/// Persistent state of PostgreSQL settings validation, including the last known-good settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SettingsRecord {
    /// Last settings that a running server accepted.
    #[serde(default)]
    pub good: Option<KnownGoodSettings>,
    /// Last settings with which a postmaster started successfully. The revision is 0 if unknown.
    #[serde(default)]
    started: Option<KnownGoodSettings>,
    /// Data directory that was last discarded because PostgreSQL failed to start from it. Cleared
    /// once a server responds. It is identified by the inode of `global`, which no clone shares.
    #[serde(default)]
    pub given_up: Option<u64>,
}

/// Settings with which the server exited before it accepted connections.
#[derive(Debug, Clone)]
struct StartFailure {
    settings: ServerSettings,
    /// Number of failed starts with these settings since PostgreSQL last responded.
    count: u32,
    /// PostgreSQL's fatal error from the last failed start with these settings.
    message: String,
}

impl StartFailure {
    fn rejection(&self) -> SettingsRejection {
        let reason = format!("with this value, PostgreSQL fails to start: {}", self.message);
        SettingsRejection { setting: self.settings.parameter_in(&self.message), reason }
    }
}

/// Reason for rejecting settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SettingsRejection {
    pub setting: String,
    pub reason: String,
}

/// Validation state of the operator's settings.
#[derive(Default)]
pub(crate) struct SettingsValidator {
    /// Persistent record of the known-good PostgreSQL settings, once loaded.
    pub record: Option<SettingsRecord>,
    /// Whether the last PostgreSQL server was killed. If so it logged no fatal error, and earlier
    /// errors are not why it exited.
    pub killed: bool,
    /// The PostgreSQL settings last validated before being written to the configuration files, and
    /// why they were rejected, if they were.
    validated: Option<(ServerSettings, Option<SettingsRejection>)>,
    /// Time at which PostgreSQL settings were last validated before use.
    validated_at: Option<Instant>,
    /// Settings whose validation did not complete, and the reason.
    validation_error: Option<(ServerSettings, String)>,
    /// Settings that a running or starting PostgreSQL rejected.
    rejected: Option<(ServerSettings, SettingsRejection)>,
    /// Settings that the server was started with.
    started_with: Option<ServerSettings>,
    /// Failed starts since the server last responded.
    failures: Vec<StartFailure>,
    /// The PostgreSQL settings last checked after a reload, and the configuration file errors
    /// found.
    checked: Option<(ServerSettings, BTreeSet<String>)>,
    /// Errors that PostgreSQL's configuration files already had just before new settings were
    /// written.
    existing_errors: BTreeSet<String>,
}

impl SettingsValidator {
    fn good(&self) -> Option<&KnownGoodSettings> {
        self.record.as_ref()?.good.as_ref()
    }

    /// Returns other PostgreSQL settings that have worked before, as fallbacks, best first.
    pub(crate) fn alternatives<'a, 'w>(
        &'a self,
        wanted: &'w ServerSettings,
    ) -> impl Iterator<Item = &'a KnownGoodSettings> + use<'a, 'w> {
        let record = self.record.iter().flat_map(|k| k.good.iter().chain(&k.started));
        record.filter(move |good| good.settings != *wanted)
    }

    /// Returns the `wal_level` that the running server was started with, if known.
    pub(crate) fn running_wal_level(&self) -> Option<String> {
        let record = || self.record.as_ref()?.started.as_ref().map(|started| &started.settings);
        let started = self.started_with.as_ref().or_else(record)?;
        let level = started.parameters.iter().find(|(k, _)| k.eq_ignore_ascii_case("wal_level"));
        Some(level.map_or("replica", |(_, level)| level).to_owned())
    }

    fn repeated_failure(&self, settings: &ServerSettings) -> Option<&StartFailure> {
        self.failures.iter().find(|d| d.settings == *settings && d.count >= START_FAILURES_MAX)
    }

    fn is_rejected(&self, settings: &ServerSettings) -> bool {
        self.rejected.as_ref().is_some_and(|(refused, _)| refused == settings)
    }

    /// Returns the settings to fall back to if `wanted` is rejected.
    fn fallback(&self, wanted: &ServerSettings) -> Option<&KnownGoodSettings> {
        let usable = |g: &&KnownGoodSettings| {
            self.repeated_failure(&g.settings).is_none() && !self.is_rejected(&g.settings)
        };
        self.alternatives(wanted).find(usable)
    }

    /// Returns the cached reason why these PostgreSQL settings were rejected, if any, without
    /// querying PostgreSQL.
    pub(crate) fn rejection(&self, wanted: &ServerSettings) -> Option<SettingsRejection> {
        if let Some((refused, rejection)) = &self.rejected
            && refused == wanted
        {
            return Some(rejection.clone());
        }
        if let Some(failure) = self.repeated_failure(wanted)
            && self.fallback(wanted).is_some()
        {
            return Some(failure.rejection());
        }
        self.validated
            .as_ref()
            .filter(|(validated, _)| validated == wanted)
            .and_then(|(_, v)| v.clone())
    }

    /// Returns why the validation of these settings did not complete.
    pub(crate) fn validation_error(&self, wanted: &ServerSettings) -> Option<&str> {
        self.validation_error
            .as_ref()
            .filter(|(of, _)| of == wanted)
            .map(|(_, reason)| reason.as_str())
    }
}

/// Validation of PostgreSQL settings before they are written to the configuration files.
impl SettingsValidator {
    /// Checks whether rejected PostgreSQL settings should be validated again. A missing file may
    /// have been installed on this node since.
    pub(crate) fn is_stale(&self, wanted: &ServerSettings, now: Instant) -> bool {
        let refused = self.validated.as_ref().is_some_and(|(j, v)| j == wanted && v.is_some());
        let again = |at| now.saturating_duration_since(at) >= REVALIDATE_INTERVAL;
        refused && self.validated_at.is_none_or(again)
    }

    /// Checks whether these PostgreSQL settings have had the validation that precedes writing them
    /// to the configuration files.
    pub(crate) fn is_validated(&self, wanted: &ServerSettings) -> bool {
        self.validated.as_ref().is_some_and(|(validated, _)| validated == wanted)
    }

    /// Records the result of validating PostgreSQL settings before they are written. Returns the
    /// reason if they are newly rejected.
    pub(crate) fn record_validation(
        &mut self,
        wanted: &ServerSettings,
        rejection: Option<SettingsRejection>,
        now: Instant,
    ) -> Option<String> {
        let before = self.validated.take().filter(|(validated, _)| validated == wanted);
        let changed = rejection.clone().filter(|v| before.and_then(|(_, v)| v).as_ref() != Some(v));
        (self.validated, self.validated_at) = (Some((wanted.clone(), rejection)), Some(now));
        changed.map(|rejection| rejection.reason)
    }

    /// Chooses the settings to write, after the validation of `wanted` has completed or failed.
    /// `installed` is what the files were last written from, and `None` means their current
    /// content. An incomplete validation is not an approval, so the files then stay unchanged.
    pub(crate) fn choose(
        &mut self,
        wanted: &ServerSettings,
        validated: Result<(), String>,
        installed: Option<ServerSettings>,
    ) -> Option<ServerSettings> {
        let reason = validated.err().filter(|_| !self.is_validated(wanted));
        self.validation_error = reason.map(|reason| (wanted.clone(), reason));
        if self.rejection(wanted).is_none() {
            let ran = self.good().is_some_and(|good| good.settings == *wanted);
            // If no other settings have ever worked, there is nothing to keep.
            let first = installed.is_none() && self.fallback(wanted).is_none();
            if self.validation_error.is_none() || ran || first {
                self.validation_error = None;
                return Some(wanted.clone());
            }
            if installed.is_some() {
                return installed;
            }
        }
        self.fallback(wanted).map(|good| good.settings.clone()).or(installed)
    }
}

/// Tracking of PostgreSQL starts, to attribute failed ones to the settings.
impl SettingsValidator {
    /// Records that PostgreSQL is being started with these settings.
    pub(crate) fn record_start(&mut self, settings: ServerSettings) {
        (self.started_with, self.killed, self.checked) = (Some(settings), false, None);
    }

    /// Records a failed start whose fatal error points to the settings.
    pub(crate) fn record_start_failure(&mut self, message: String) {
        let Some(settings) = self.started_with.clone() else { return };
        match self.failures.iter_mut().find(|d| d.settings == settings) {
            Some(failure) => {
                (failure.count, failure.message) = (failure.count.saturating_add(1), message)
            }
            None => {
                if self.failures.len() >= FAILED_SETTINGS_MAX {
                    self.failures.remove(0);
                }
                self.failures.push(StartFailure { settings, count: 1, message });
            }
        }
    }

    /// Checks whether the settings may have caused PostgreSQL's failed start. They remain suspect
    /// as long as other known-good settings are left to try.
    pub(crate) fn may_cause_start_failure(&self) -> bool {
        let Some(failed) = &self.started_with else { return false };
        let times = |o: &ServerSettings| {
            self.failures.iter().find(|d| d.settings == *o).map_or(0, |d| d.count)
        };
        // The last failure is counted only when the next start begins.
        times(failed) + 1 < START_FAILURES_MAX && self.alternatives(failed).next().is_some()
            || self.alternatives(failed).any(|g| times(&g.settings) < START_FAILURES_MAX)
    }

    /// Records that PostgreSQL responds and runs with the settings `running`. Returns whether the
    /// validator's persistent state has changed.
    pub(crate) fn record_response(
        &mut self,
        wanted: &KnownGoodSettings,
        running: &ServerSettings,
    ) -> bool {
        let settled = self.reject_failed_settings(running);
        let discarded = self.record.as_ref().is_some_and(|record| record.given_up.is_some());
        self.record_successful_start(wanted) || settled || discarded
    }

    /// Rejects the settings that failed to start, now that a start with other settings has
    /// succeeded. Returns whether the persistent state has changed.
    fn reject_failed_settings(&mut self, running: &ServerSettings) -> bool {
        if self.started_with.as_ref() != Some(running) {
            return false;
        }
        let failures = std::mem::take(&mut self.failures);
        let wrong = failures
            .into_iter()
            .filter(|d| d.settings != *running && d.count >= START_FAILURES_MAX);
        let mut changed = false;
        for failure in wrong {
            if let Some(record) = &mut self.record
                && record.good.as_ref().is_some_and(|good| good.settings == failure.settings)
            {
                // They survived a reload, but fail at startup.
                record.good = record.started.clone().filter(|s| s.settings != failure.settings);
                changed = true;
            }
            self.rejected = Some((failure.settings.clone(), failure.rejection()));
        }
        changed
    }

    /// Records the settings with which PostgreSQL started successfully. Returns whether they differ
    /// from those recorded before.
    fn record_successful_start(&mut self, wanted: &KnownGoodSettings) -> bool {
        let Some(settings) = self.started_with.clone() else { return false };
        let Some(record) = &mut self.record else { return false };
        let known = |g: &&KnownGoodSettings| g.settings == settings;
        let known = record.good.iter().chain(&record.started).find(known);
        let revision = match settings == wanted.settings {
            true => wanted.revision,
            false => known.map_or(0, |g| g.revision),
        };
        let started = Some(KnownGoodSettings::new(revision, settings));
        let changed = record.started != started;
        record.started = started;
        changed
    }
}

/// Verification of reloaded settings on the running PostgreSQL.
impl SettingsValidator {
    /// Checks whether these settings were verified on the running server.
    pub(crate) fn is_checked(&self, running: &ServerSettings) -> bool {
        self.checked.as_ref().is_some_and(|(of, _)| of == running)
    }

    /// Records the errors in the current configuration files before new ones are written, so that
    /// the new settings are not blamed for them.
    pub(crate) fn record_existing_errors(&mut self, found: &[ConfigFileError]) {
        self.existing_errors = found.iter().map(ConfigFileError::text).collect();
    }

    /// Records the configuration file errors found after a reload, and whether the new settings
    /// block new sessions (`locked_out`). Returns the reason to roll the settings back, if any.
    pub(crate) fn check(
        &mut self,
        running: &ServerSettings,
        found: Vec<ConfigFileError>,
        locked_out: Option<SettingsRejection>,
    ) -> Option<SettingsRejection> {
        self.checked = Some((running.clone(), found.iter().map(ConfigFileError::text).collect()));
        let fallback = self.fallback(running)?;
        let old =
            |text: &String| fallback.remarks.contains(text) || self.existing_errors.contains(text);
        let new = found.into_iter().find(|f| !old(&f.text()));
        locked_out.or(new.map(|f| SettingsRejection { reason: f.text(), setting: f.setting }))
    }

    /// Records that the server rejects these settings. Returns the ones to fall back to.
    pub(crate) fn reject(
        &mut self,
        running: &ServerSettings,
        rejection: SettingsRejection,
    ) -> Option<ServerSettings> {
        self.rejected = Some((running.clone(), rejection));
        self.fallback(running).map(|good| good.settings.clone())
    }

    /// Checks whether these settings may be blocking all new sessions (they are unverified or
    /// rejected), and known-good settings exist to fall back to.
    pub(crate) fn may_lock_out(&self, running: &ServerSettings) -> bool {
        let worked = self.is_checked(running) && !self.is_rejected(running);
        !worked && self.fallback(running).is_some()
    }

    /// Fills `report` with the revision in effect and any rejection of `wanted`. Returns new
    /// known-good settings to save. `settled` is whether no reload or restart is pending.
    pub(crate) fn report(
        &self,
        wanted: &KnownGoodSettings,
        running: &ServerSettings,
        settled: bool,
        report: &mut SettingsReport,
    ) -> Option<KnownGoodSettings> {
        let good = self.good();
        if *running == wanted.settings {
            report.revision = wanted.revision;
        } else if let Some(good) = good.filter(|good| good.settings == *running) {
            report.revision = good.revision;
        }
        let refused =
            self.rejection(&wanted.settings).map(|SettingsRejection { setting, reason }| {
                RefusedSpec {
                    revision: wanted.revision,
                    last_good: good.map_or(0, |good| good.revision),
                    setting,
                    why: reason,
                }
            });
        report.refused = refused;
        let checked = self.checked.as_ref().filter(|(of, _)| of == running);
        let remarks = checked.map(|(_, errors)| errors.clone()).unwrap_or_default();
        let new = KnownGoodSettings { remarks, ..wanted.clone() };
        let settled = settled && *running == wanted.settings && report.refused.is_none();
        (settled && good != Some(&new)).then_some(new)
    }
}

#[cfg(test)]
mod tests;
