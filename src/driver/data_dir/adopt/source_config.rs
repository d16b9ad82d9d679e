//! Reads the configuration of a server that awaits adoption, and checks it against that server.
//!
//! An inspection runs every second beside a production server, so the expensive checks are repeated
//! only after a change or an interval.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use quorate_agent::driver::Error;
use quorate_domain::spec::preload_libraries::SHARED_SETTING;
use quorate_host::fs;
use quorate_postgres::auth::internal_roles::SETUP_NOTICE;
use quorate_postgres::config::libraries;
use quorate_postgres::data_dir::adopt::running_server::{self, FileTimes, LoadedConfig};
use quorate_postgres::data_dir::adopt::{self, AdoptedConfig, ConfigPaths};
use quorate_postgres::data_dir::unlogged;
use quorate_postgres::files;
use quorate_postgres::process::autostart::HostServices;
use quorate_postgres::wal::restore_command::{Archive, ArchivedTimelines};
use quorate_types::Timeline;
use quorate_types::lock::MutexExt;

use crate::data_dir::disk_usage::ScanGuard;
use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between searches of the WAL archive once the server has stopped, and an adoption is near.
const STOPPED_SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum duration of a search of the WAL archive. It must fit into the timeout of an inspection.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(4);

/// Results of the expensive checks. The answer of the running server still applies after it has
/// stopped.
#[derive(Clone, Default)]
pub(crate) struct SourceChecks {
    file_times: FileTimes,
    /// When the server was last asked, and the text of its `postmaster.pid` then.
    asked: Option<(Instant, String)>,
    /// The postmaster that was asked. A restart ends the validity of its answer.
    pid: String,
    query_error: Option<String>,
    /// The last answer, and the files at that time.
    answer: Option<(LoadedConfig, FileTimes)>,
    differences: Vec<String>,
    has_valid_settings: bool,
    /// When the data was last scanned, and whether the server was running.
    scanned: Option<(Instant, bool)>,
    unlogged_warning: Option<String>,
    archive_search: Option<ArchiveSearch>,
}

/// A search of the WAL archive for timelines after `known`.
#[derive(Clone)]
struct ArchiveSearch {
    at: Instant,
    command: String,
    known: Timeline,
    was_running: bool,
    found: ArchivedTimelines,
}

impl PgDatabase {
    /// Returns the configuration that the server runs with, or last ran with.
    pub(super) async fn read_source_config(&self, is_running: bool) -> Result<AdoptedConfig> {
        let (paths, mut config) = self.read_config_files(BTreeMap::new()).await?;
        let cache = &self.disk_scanner.source_checks;
        if !config.source.is_foreign {
            return Ok(config);
        }
        let mut checks = cache.lock_unpoisoned().clone();
        if checks.file_times != config.file_times {
            checks.file_times.clone_from(&config.file_times);
            (checks.asked, checks.has_valid_settings) = (None, false);
        }
        if is_running {
            self.ask_server(&mut checks).await?;
        }
        checks.differences.clear();
        if let Some((loaded, mut times)) = checks.answer.clone() {
            if !loaded.overrides.is_empty() {
                (_, config) = self.read_config_files(loaded.overrides.clone()).await?;
            }
            config.source.warnings.extend(loaded.overrides.keys().map(|name| {
                format!("{name} is taken from the running server, whose files have another value")
            }));
            times.retain(|file| checks.file_times.contains(file));
            let (paths, database) = (paths.clone(), loaded.login_database());
            checks.differences =
                self.inspect_files(move |_| loaded.differences(&paths, &times)).await?;
            // Like a difference, it can end without a change to any file.
            checks.differences.extend(database.import_problem().map(str::to_owned));
        }
        if !checks.has_valid_settings {
            let pgdata = &self.settings.layout.pgdata;
            let check =
                running_server::invalid_settings(&self.binaries, &self.user, pgdata, &paths);
            let problem = check.await.map_err(super::failed)?;
            checks.has_valid_settings = problem.is_none();
            config.problems.extend(problem);
        }
        *cache.lock_unpoisoned() = checks.clone();
        config.problems.extend(checks.differences);
        config.check_listen_addresses(&self.settings.listen_addresses);
        let layout = &self.settings.layout;
        if !self.settings.local_access.extra_socket_dirs.is_empty()
            || !layout.socket_dir.starts_with(&layout.run_dir)
        {
            config.check_shared_socket();
        }
        if paths.is_guess && checks.answer.is_none() {
            config.problems.push(format!(
                "the server took its configuration directory from PGDATA or a relative path, so it \
                 may not have run with {}; set adopt_config_dir in the [[member]] section to that \
                 directory, and restart hanode",
                paths.hba.display()
            ));
        }
        let warnings = &mut config.source.warnings;
        if checks.answer.is_none_or(|(_, times)| times != checks.file_times) {
            warnings.push(format!(
                "could not ask the server whether it ran with the present {} and {}: {}",
                paths.main.display(),
                paths.hba.display(),
                checks.query_error.as_deref().filter(|_| is_running).unwrap_or("it is stopped")
            ));
        }
        warnings.push(
            "the role postgres gets the password in superuser_password_file, or else a new one; on \
             Unix sockets, superuser_peer_auth replaces its pg_hba.conf rules"
                .to_owned(),
        );
        warnings.push(
            "if the role postgres is missing, NOLOGIN or not a superuser, it is left unchanged, \
             and hactl psql needs --user"
                .to_owned(),
        );
        warnings.push(SETUP_NOTICE.to_owned());
        self.check_data(config, is_running).await
    }

    /// See [`Archive::search`].
    pub(super) async fn search_archive(
        &self,
        command: String,
        own: Timeline,
        known: Timeline,
        is_running: bool,
    ) -> ArchivedTimelines {
        let cache = &self.disk_scanner.source_checks;
        let last = cache.lock_unpoisoned().archive_search.clone();
        let last = last.filter(|last| last.command == command && last.known == known);
        let interval = if is_running { RECHECK_INTERVAL } else { STOPPED_SEARCH_INTERVAL };
        if let Some(last) = &last
            && last.was_running == is_running
            && last.at.elapsed() < interval
        {
            return last.found;
        }
        let pgdata = &self.settings.layout.pgdata;
        let archive = Archive { restore_command: &command, user: &self.user, pgdata };
        let earlier = last.and_then(|last| last.found.newest);
        let found = Box::pin(archive.search(own, known, earlier, ARCHIVE_TIMEOUT)).await;
        cache.lock_unpoisoned().archive_search = Some(ArchiveSearch {
            at: Instant::now(),
            command,
            known,
            was_running: is_running,
            found,
        });
        found
    }

    async fn read_config_files(
        &self,
        overrides: BTreeMap<String, String>,
    ) -> Result<(ConfigPaths, AdoptedConfig)> {
        let dir = self.settings.adopt_config_dir.clone();
        self.inspect_files(move |pgdata| {
            let mut paths =
                adopt::locate_config_in(pgdata, &HostServices::default(), dir.as_deref());
            paths.overrides.extend(overrides);
            let config = adopt::read(pgdata, &paths).unwrap_or_else(|e| {
                let mut config = AdoptedConfig::default();
                config.problems.extend(paths.problems.clone());
                config.problems.push(format!("could not read the PostgreSQL configuration: {e}"));
                config
            });
            (paths, config)
        })
        .await
    }

    async fn ask_server(&self, checks: &mut SourceChecks) -> Result<()> {
        let read = |pgdata: &Path| files::read_if_exists(&pgdata.join("postmaster.pid"));
        let pid_file = self.inspect_files(read).await?.map_err(error::file)?.unwrap_or_default();
        let pid_file = String::from_utf8_lossy(&pid_file).into_owned();
        let is_current =
            |(at, then): &(Instant, String)| at.elapsed() < RECHECK_INTERVAL && *then == pid_file;
        // A reload ends a difference without changing any file.
        if checks.differences.is_empty() && checks.asked.as_ref().is_some_and(is_current) {
            return Ok(());
        }
        let pid = pid_file.lines().next().unwrap_or(&checks.pid).to_owned();
        if pid != checks.pid {
            (checks.pid, checks.answer) = (pid, None);
        }
        let logins = self.settings.keyring.logins.active();
        match LoadedConfig::query(&self.binaries, &self.user, &logins.superuser, &pid_file).await {
            Ok(loaded) => checks.answer = Some((loaded, checks.file_times.clone())),
            Err(error) => checks.query_error = Some(error.to_string()),
        }
        checks.asked = Some((Instant::now(), pid_file));
        Ok(())
    }

    /// Adds the findings about libraries, replication slots and unlogged tables.
    async fn check_data(
        &self,
        mut config: AdoptedConfig,
        is_running: bool,
    ) -> Result<AdoptedConfig> {
        let (scanner, binaries) = (self.disk_scanner.clone(), self.binaries.clone());
        self.inspect_files(move |pgdata| {
            let path = config.parameters.get("dynamic_library_path").map_or("$libdir", |p| &**p);
            let libdir = libraries::find_libdir(&binaries);
            let missing = libdir
                .as_ref()
                .and_then(|dir| libraries::first_missing(&config.parameters, path, dir, pgdata));
            config.problems.extend(missing.map(|missing| {
                format!("{} lists {}, which is not installed", missing.setting, missing.library)
            }));
            config.source.warnings.extend(slots_warning(pgdata));
            // Stored here, so that a scan that outlasts the inspection's timeout is not repeated.
            let cache = &scanner.source_checks;
            let scanned = cache.lock_unpoisoned().scanned;
            if scanned.is_none_or(|(at, ran)| at.elapsed() > RECHECK_INTERVAL || ran != is_running)
            {
                let list = config.parameters.get(SHARED_SETTING).map_or("", |list| &**list);
                let check = || unlogged::check_libraries(list, path, libdir.as_deref(), pgdata);
                let warning = unlogged_warning(pgdata, check);
                let mut checks = cache.lock_unpoisoned();
                checks.unlogged_warning = warning;
                checks.scanned = Some((Instant::now(), is_running));
            }
            config.source.warnings.extend(cache.lock_unpoisoned().unlogged_warning.clone());
            config
        })
        .await
    }

    /// Runs `work` on the data directory as PostgreSQL's user, who controls the paths in its files.
    pub(super) async fn inspect_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> T + Send + 'static,
    ) -> Result<T> {
        let (pgdata, user) = (self.settings.layout.pgdata.clone(), self.user.clone());
        let mark = self.begin_inspection()?;
        let result = blocking(move || {
            let _mark = mark;
            files::as_user(&user, &pgdata, || Ok(work(&pgdata)))
        });
        result.await?.map_err(error::file)
    }

    pub(super) fn begin_inspection(&self) -> Result<ScanGuard> {
        let reason = "an earlier inspection of the data directory is still blocked";
        ScanGuard::acquire(&self.disk_scanner, |s| &s.adopting)
            .ok_or_else(|| Error::NotReady(reason.to_owned()))
    }
}

fn unlogged_warning(
    pgdata: &Path,
    check_libraries: impl FnOnce() -> std::result::Result<(), unlogged::Error>,
) -> Option<String> {
    let found = match unlogged::has_relations(pgdata) {
        Ok(true) => check_libraries().map(|()| true),
        other => other,
    };
    let loss = match found {
        Ok(false) => return None,
        Ok(true) => {
            "unlogged tables keep their rows only if the primary is shut down cleanly, and \
                     every later switchover or failover empties them"
                .to_owned()
        }
        Err(error @ (unlogged::Error::GistIndex(_) | unlogged::Error::BackgroundWorker(_))) => {
            format!("the adoption EMPTIES all unlogged tables: {error}")
        }
        Err(error) => format!("the adoption may empty unlogged tables: {error}"),
    };
    Some(format!(
        "{loss}; list them in each database with SELECT oid::regclass FROM pg_class WHERE \
         relpersistence = 'u'"
    ))
}

fn slots_warning(pgdata: &Path) -> Option<String> {
    let entries = fs::read_dir(pgdata.join("pg_replslot")).ok()?.flatten();
    let mut names: Vec<_> = entries.map(|e| e.file_name().to_string_lossy().into_owned()).collect();
    names.retain(|name| !name.starts_with("quorate"));
    names.sort();
    (!names.is_empty()).then(|| {
        format!(
            "these replication slots are kept: {}; unused ones retain WAL until you drop them, and \
             logical ones need failover_slots = true to survive a failover",
            names.join(", ")
        )
    })
}
