//! Runs the failover readiness checks against the member's PostgreSQL.
//!
//! Each check uses a session of its own and closes it at once, so that `DROP DATABASE` and
//! `CREATE DATABASE`, which wait five seconds for other sessions, do not notice it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_agent::driver::{Error, Installation};
use quorate_domain::member::readiness::{CheckResult, NO_ANSWER, ReadinessCheck};
use quorate_domain::state::ClusterState;
use quorate_domain::state::cause::CauseKind;
use quorate_postgres::config::dry_start;
use quorate_postgres::config::pg_settings::{self, RELOAD_IGNORED};
use quorate_postgres::files;
use quorate_postgres::process::binaries::{self, Binaries};
use quorate_postgres::process::os_user;
use quorate_postgres::process::replaced_binaries::{
    self, FileFingerprint, WAL_RECEIVER_LIBRARY, is_server_executable,
};
use quorate_postgres::sql::readiness::{self, Library, WRITE_CHECK_FILE, persistent_error};
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::{collations, connection};
use quorate_types::lock::MutexExt;

use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

const STATEMENT_TIMEOUT: Duration = Duration::from_secs(5);
const TRIAL_START_INTERVAL: Duration = Duration::from_secs(60);

/// State of the failover readiness checks for one run of PostgreSQL.
#[derive(Default)]
pub(crate) struct ReadinessCache {
    libdir: Option<PathBuf>,
    /// Fingerprints of the PostgreSQL executable and the WAL receiver's library at the first
    /// readiness check, to detect their replacement.
    original: BTreeMap<PathBuf, Option<FileFingerprint>>,
    /// Extension libraries that were loaded successfully, and need not be again until they change.
    loaded: BTreeMap<PathBuf, FileFingerprint>,
    /// The replaced PostgreSQL binaries with which a test start last succeeded, and when.
    started: Option<(BTreeSet<PathBuf>, Instant)>,
}

impl PgDatabase {
    /// See [`quorate_agent::driver::Monitoring::check_installation`].
    pub(crate) async fn check_installation(&self, standby: bool) -> Result<Installation> {
        self.running()?;
        let mut session = SqlSession::new(self.target(), STATEMENT_TIMEOUT);
        let running = replaced_binaries::loaded_binaries(&mut session).await.map_err(error::sql)?;
        self.binaries.record_version(&running.version);
        let paths = [self.binaries.program("postgres"), running.libdir.join(WAL_RECEIVER_LIBRARY)];
        let read = move || paths.map(|path| (FileFingerprint::for_path(&path), path));
        let on_disk = blocking(read).await?;
        let mut replaced: BTreeSet<PathBuf> = running.unlinked;
        {
            let cache = &mut self.state.lock_unpoisoned().process.readiness;
            cache.libdir = Some(running.libdir);
            for (found, path) in on_disk {
                let Ok(found) = found else { continue };
                if *cache.original.entry(path.clone()).or_insert_with(|| found.clone()) != found {
                    replaced.insert(path);
                }
            }
        }
        let databases = readiness::databases(&mut session).await.map_err(error::sql)?;
        let mut receiver_error = None;
        if standby && let Err(failed) = replaced_binaries::load_wal_receiver(&mut session).await {
            let message = persistent_error(&failed).map(str::to_owned);
            receiver_error = Some(message.ok_or_else(|| error::sql(failed))?);
        }
        // A trial start would run this command, which can have side effects or prompt the operator.
        let passphrase = session.setting("ssl_passphrase_command").await.map_err(error::sql)?;
        let has_no_passphrase_command = passphrase.is_none_or(|command| command.is_empty());
        // Only standbys restart automatically, and one may wait for weeks with the same files.
        let is_recent = |(files, at): &(BTreeSet<PathBuf>, Instant)| {
            *files == replaced && at.elapsed() < TRIAL_START_INTERVAL
        };
        let passed =
            self.state.lock_unpoisoned().process.readiness.started.as_ref().is_some_and(is_recent);
        let try_start = standby && has_no_passphrase_command && !passed;
        drop(session);
        let defect = match &receiver_error {
            // The same executable would fail to load it again.
            Some(error) if !replaced.iter().any(|path| is_server_executable(path)) => {
                Some(format!("a new WAL receiver cannot start: {error}"))
            }
            _ if replaced.is_empty() => None,
            _ => self.installed_server_error(try_start).await?,
        };
        if try_start && defect.is_none() {
            self.state.lock_unpoisoned().process.readiness.started =
                Some((replaced.clone(), Instant::now()));
        }
        let replaced = replaced.iter().map(|path| path.display().to_string()).collect();
        Ok(Installation { replaced, receiver_error, defect, databases })
    }

    /// Returns the error with which a restart would fail, given the installed programs and
    /// preloaded libraries.
    async fn installed_server_error(&self, try_start: bool) -> Result<Option<String>> {
        let (dir, major) = (self.binaries.dir(), self.binaries.major());
        let error = match Binaries::check(&dir, Some(major), &self.user).await {
            Ok(_) if try_start => {
                let trial =
                    dry_start::startup_error(&self.binaries, &self.user, &self.settings.layout);
                trial.await.map_err(error::start)?
            }
            Ok(_) => None,
            Err(binaries::Error::Run(slow @ os_user::Error::Timeout { .. })) => {
                return Err(Error::NotReady(slow.to_string()));
            }
            Err(error) => Some(error.to_string()),
        };
        Ok(error
            .map(|error| format!("the installed PostgreSQL binaries would fail to start: {error}")))
    }

    /// See [`quorate_agent::driver::Monitoring::check_readiness`].
    pub(crate) async fn check_readiness(
        &self,
        check: &ReadinessCheck,
        state: &ClusterState,
    ) -> CheckResult {
        match check {
            ReadinessCheck::Replay if self.state.lock_unpoisoned().process.server.paused => {
                CheckResult::failed(
                    "WAL replay is paused; resume it with SELECT pg_wal_replay_resume()",
                )
            }
            ReadinessCheck::Replay => CheckResult::Passed,
            ReadinessCheck::Write => {
                verdict("PostgreSQL cannot write a file", self.probe_writes().await)
            }
            ReadinessCheck::Reload => {
                let mut session = SqlSession::new(self.target(), STATEMENT_TIMEOUT);
                verdict(RELOAD_IGNORED, pg_settings::reload_obstacle(&mut session).await)
            }
            ReadinessCheck::Replication(peer) => match state.members.get(peer) {
                Some(member) => match self.connect_to_peer(&member.address).await {
                    CheckResult::Failed(kind, error) => CheckResult::Failed(
                        kind,
                        format!("cannot open a replication connection to {peer}: {error}"),
                    ),
                    other => other,
                },
                None => CheckResult::Unknown,
            },
            ReadinessCheck::Database(name) => {
                verdict(&format!("database \"{name}\""), self.database_defect(name).await)
            }
        }
    }

    async fn probe_writes(&self) -> Defect {
        let mut session = SqlSession::new(self.target(), STATEMENT_TIMEOUT);
        for dir in [self.settings.layout.pgdata.clone(), self.settings.layout.wal_dir()] {
            let path = dir.join(WRITE_CHECK_FILE);
            let written = readiness::write_file(&mut session, &path).await;
            // After a timeout the disk may hang. The next check overwrites the file.
            if !written.as_ref().is_err_and(connection::Error::is_outcome_unknown) {
                let _ = blocking(move || files::remove_if_exists(&path)).await;
            }
            written?;
        }
        Ok(None)
    }

    async fn connect_to_peer(&self, address: &str) -> CheckResult {
        let user = self.settings.keyring.logins.active().replication.user().to_owned();
        let Ok(peer) = self.source(address, &user).await else { return CheckResult::Unknown };
        let verdict = readiness::connect_for_replication(&self.binaries, &self.user, &peer).await;
        if verdict == CheckResult::Unknown && readiness::drops_connections(&peer).await {
            return CheckResult::Failed(
                CauseKind::PeerUnreachable,
                format!("{NO_ANSWER} from {address}; check the firewall"),
            );
        }
        // Whichever of the two lags has the peer's passwords by the time that it is promoted.
        if matches!(verdict, CheckResult::Failed(..)) && self.has_other_passwords(address).await {
            return CheckResult::Unknown;
        }
        verdict
    }

    async fn database_defect(&self, name: &str) -> Defect {
        let mut session = SqlSession::new(self.target().with_database(name), STATEMENT_TIMEOUT);
        let major = self.binaries.major();
        if let Some(defect) = collations::recorded_mismatch(&mut session, major).await? {
            return Ok(Some(defect));
        }
        for library in readiness::libraries(&mut session).await? {
            if let Some(defect) = self.library_defect(&mut session, library).await? {
                return Ok(Some(defect));
            }
        }
        // A standby copies and advances a slot without loading its plugin.
        for plugin in readiness::output_plugins(&mut session).await? {
            let subject =
                format!("output plugin \"{}\" of slot {}", plugin.library.name, plugin.slot);
            if let Some(defect) = self.library_defect(&mut session, plugin.library).await? {
                return Ok(Some(format!("{subject}: {defect}")));
            } else if plugin.is_forbidden {
                return Ok(Some(format!("{subject} is not in output_plugin_libraries")));
            }
        }
        readiness::missing_extension(&mut session).await
    }

    async fn library_defect(&self, session: &mut SqlSession, library: Library) -> Defect {
        let Some(libdir) = self.state.lock_unpoisoned().process.readiness.libdir.clone() else {
            return Err(connection::Error::ConnectionLost("the server was restarted".to_owned()));
        };
        let (pgdata, wanted) = (self.settings.layout.pgdata.clone(), library.clone());
        let find = move || {
            let file = wanted.file(&libdir, &pgdata)?;
            Some((FileFingerprint::for_path(&file).ok()??, file))
        };
        let found =
            blocking(find).await.map_err(|e| connection::Error::ConnectionLost(e.to_string()))?;
        if let Some((fingerprint, file)) = &found {
            let memory = self.state.lock_unpoisoned();
            // Loading runs the library's code, which is not worth the risk on a primary.
            let is_primary = memory.process.known_status.primary;
            if is_primary || memory.process.readiness.loaded.get(file) == Some(fingerprint) {
                return Ok(None);
            }
        }
        let defect = readiness::load(session, &library).await?;
        if let (None, Some((fingerprint, file))) = (&defect, found) {
            self.state.lock_unpoisoned().process.readiness.loaded.insert(file, fingerprint);
        }
        Ok(defect)
    }
}

/// Result of a failover readiness check: the description of a defect, if one was found.
type Defect = std::result::Result<Option<String>, connection::Error>;

fn verdict(subject: &str, found: Defect) -> CheckResult {
    match found {
        Ok(None) => CheckResult::Passed,
        Ok(Some(defect)) => CheckResult::failed(format!("{subject}: {defect}")),
        Err(error) => match persistent_error(&error) {
            Some(message) => CheckResult::failed(format!("{subject}: {message}")),
            None => CheckResult::Unknown,
        },
    }
}
