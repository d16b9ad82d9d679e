//! Builds a member's settings report: the revision in effect, pending restarts and rejected
//! settings.
//!
//! Settings that prove good are saved along the way.

use std::time::{Duration, Instant};

use quorate_agent::driver::{Error, MaintenanceInput};
use quorate_domain::spec::sizing::ResourceReport;
use quorate_domain::spec::{PENDING_SETTINGS_MAX, PendingSetting, SettingsReport};
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_postgres::config::{conf, libraries, pg_settings};
use quorate_postgres::files;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::lock::MutexExt;
use tracing::info;

use crate::error::{self, Result};
use crate::parameters::conf::ConfigFiles;
use crate::parameters::validation::{KnownGoodSettings, ServerSettings};
use crate::{PgDatabase, blocking};

/// The command that changes a setting on a single member.
const ALTER_SYSTEM: &str = "ALTER SYSTEM";
/// Timeout for a session to see a reload. Measured: 3 to 12 ms.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl PgDatabase {
    /// Reports which cluster settings the running server has applied or rejected, and saves
    /// known-good settings.
    pub(crate) async fn settings_report(
        &self,
        session: &mut SqlSession,
        duty: &MaintenanceInput,
        problems: &mut Vec<String>,
    ) -> Result<SettingsReport> {
        let wanted = KnownGoodSettings::new(duty.revision, self.wanted_settings(&duty.spec));
        let mut report = SettingsReport { major: self.binaries.major(), ..Default::default() };
        let running = {
            let memory = self.state.lock_unpoisoned();
            // Settings that were written but not reloaded are not in effect.
            let read = memory.process.installed.as_ref().filter(|_| !memory.process.reload_due);
            read.map(ConfigFiles::server_settings)
        };
        let Some(running) = running else { return Ok(report) };
        self.load_settings_record().await?;
        let changed =
            self.state.lock_unpoisoned().settings_validation.record_response(&wanted, &running);
        if changed {
            // The server has started from this data.
            self.update_settings_record(|kept| kept.given_up = None).await?;
        }
        let obstacle = self.await_loaded(session).await?;
        let view = pg_settings::active_settings(session).await.map_err(error::sql)?;
        (report.preloaded, report.encrypts) = (view.preloaded, view.ssl_enabled);
        let (buffers, workers) = (view.shared_buffers_mb, view.max_parallel_workers);
        report.resources = blocking(move || resource_report(buffers, workers)).await?;
        if let Some(libdir) = libraries::find_libdir(&self.binaries) {
            let search = view.library_path;
            report.libraries =
                blocking(move || libraries::list_available(&search, &libdir)).await?;
        }
        report.pending = view.pending.into_iter().map(pending).collect();
        report.pending.extend(self.raised_settings(&running).await?);
        report.pending.extend(overridden_settings(&wanted.settings));
        self.explain_missing_sockets(&mut report.pending);
        report.pending.truncate(PENDING_SETTINGS_MAX);
        if let Some(obstacle) = obstacle {
            problems.push(format!("{}: {obstacle}", pg_settings::RELOAD_IGNORED));
            return Ok(report.bounded());
        }
        self.check_loaded_settings(session, &running).await?;
        let good = {
            let memory = self.state.lock_unpoisoned();
            // A setting that a restart would not change is not pending.
            let is_pending =
                report.pending.iter().any(|p| p.first.is_empty()) || memory.process.reload_due;
            memory.settings_validation.report(&wanted, &running, !is_pending, &mut report)
        };
        if let Some(good) = good {
            info!(
                revision = good.revision,
                "PostgreSQL is running with this revision of the cluster configuration"
            );
            self.update_settings_record(|kept| kept.good = Some(good)).await?;
        }
        Ok(report.bounded())
    }

    /// Waits until this SQL session has loaded the latest configuration files, because each session
    /// tracks pending restarts separately. Returns the error in them that prevents it, if any.
    async fn await_loaded(&self, session: &mut SqlSession) -> Result<Option<String>> {
        let requested_us = self.state.lock_unpoisoned().process.reloaded_us;
        let started = Instant::now();
        while pg_settings::conf_load_time_us(session).await.map_err(error::sql)? < requested_us {
            if started.elapsed() >= RELOAD_TIMEOUT {
                let obstacle = pg_settings::reload_obstacle(session).await.map_err(error::sql)?;
                if obstacle.is_some() {
                    return Ok(obstacle);
                }
                // PostgreSQL may have ignored the reload because of an error that is corrected now.
                self.state.lock_unpoisoned().process.reload_due = true;
                return Err(Error::NotReady(
                    "the configuration reload has not finished yet".to_owned(),
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(None)
    }

    /// Returns the settings that had to be raised above their configured values at startup, because
    /// a standby cannot start with less than a primary has run with.
    async fn raised_settings(&self, running: &ServerSettings) -> Result<Vec<PendingSetting>> {
        let path = self.settings.layout.pgdata.join(conf::FLOOR_FILE);
        let text = blocking(move || files::read_if_exists(&path)).await?.map_err(error::file)?;
        let text = text.unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let raised = text.lines().filter_map(|line| line.split_once(" = "));
        let pending = raised.filter_map(|(name, value)| {
            let wanted = running.parameters.get(name)?;
            (wanted != value).then(|| PendingSetting {
                name: name.to_owned(),
                running: value.to_owned(),
                wanted: wanted.clone(),
                from_alter_system: false,
                first: format!(
                    "a primary of this cluster has run with {value}, and no member can start \
                     with less, so a restart does not lower it; set it to {value}"
                ),
            })
        });
        Ok(pending.collect())
    }

    /// Returns why the operator's settings could not be validated, for display.
    pub(crate) fn settings_validation_error(&self, duty: &MaintenanceInput) -> Option<String> {
        let wanted = self.wanted_settings(&duty.spec);
        self.state
            .lock_unpoisoned()
            .settings_validation
            .validation_error(&wanted)
            .map(str::to_owned)
    }

    /// Returns why PostgreSQL rejected the operator's settings, for display.
    pub(crate) fn settings_rejection(&self, duty: &MaintenanceInput) -> Option<String> {
        let wanted = self.wanted_settings(&duty.spec);
        self.state.lock_unpoisoned().settings_validation.rejection(&wanted).map(|v| v.reason)
    }

    /// Checks whether a standby's replay has paused because a setting is lower than on the primary.
    /// Only a restart, which raises the setting, fixes that (PostgreSQL manual, section 27.4.3).
    pub(crate) async fn insufficient_setting(
        &self,
        session: &mut SqlSession,
    ) -> Result<Option<String>> {
        let pgdata = &self.settings.layout.pgdata;
        let control =
            quorate_postgres::tools::controldata::read(&self.binaries, &self.user, pgdata);
        let control = control.await.map_err(error::control)?;
        for (name, minimum) in &control.floor {
            let running = session.setting(name).await.map_err(error::sql)?;
            let running = running.and_then(|v| v.parse::<u64>().ok()).unwrap_or(u64::MAX);
            if running < *minimum {
                return Ok(Some(format!(
                    "replay has stopped because {name} is {running}, lower than the primary's \
                     {minimum}; a restart raises it"
                )));
            }
        }
        Ok(None)
    }
}

/// Measures the host each time, because a cgroup's limits can change.
fn resource_report(shared_buffers_mb: u64, max_parallel_workers: u64) -> Option<ResourceReport> {
    let memory = quorate_host::memory::usable()?;
    Some(ResourceReport {
        memory_mb: memory.bytes >> 20,
        is_shared: memory.is_shared,
        cpus: std::thread::available_parallelism().ok()?.get() as u64,
        shared_buffers_mb,
        max_parallel_workers,
    })
}

/// Converts a setting that is pending a restart to an entry of the settings report. One changed by
/// ALTER SYSTEM is not in the cluster configuration, and the server may fail to restart with it.
fn pending(found: pg_settings::PendingChange) -> PendingSetting {
    let pg_settings::PendingChange { name, running, wanted, from_alter_system: by_system } = found;
    let first = match by_system {
        true => {
            format!("{ALTER_SYSTEM} sets it on this member only; run {ALTER_SYSTEM} RESET {name}")
        }
        false => String::new(),
    };
    PendingSetting { name, running, wanted, first, from_alter_system: by_system }
}

/// Returns the parameters in the cluster configuration whose values are ignored, because Quorate
/// now manages them itself.
fn overridden_settings(wanted: &ServerSettings) -> impl Iterator<Item = PendingSetting> + use<'_> {
    wanted.parameters.iter().filter_map(|(name, value)| {
        let former = quorate_config::former_reason(name)?;
        let running = conf::former_value(name)?;
        (running != value).then(|| PendingSetting {
            name: name.clone(),
            running: running.to_owned(),
            wanted: value.clone(),
            from_alter_system: false,
            first: format!(
                "the configured value is now ignored ({}); remove it from the cluster \
                 configuration",
                former.reason
            ),
        })
    })
}

/// Returns alarms for configured settings that are not in effect and that a restart would not apply
/// either.
pub(crate) fn blocked_setting_alarms(
    report: &SettingsReport,
) -> impl Iterator<Item = Alarm> + use<'_> {
    // ALTER SYSTEM settings have their own alarm.
    let blocked = report.pending.iter().filter(|p| !p.first.is_empty());
    blocked.filter(|p| !p.from_alter_system).map(|p| {
        let text = format!("{} remains {} instead of {}: {}", p.name, p.running, p.wanted, p.first);
        Alarm::with_subject(AlarmCode::ParametersRefused, p.name.clone(), text)
    })
}
