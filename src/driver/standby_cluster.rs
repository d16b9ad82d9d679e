//! Configures the server of a standby cluster's member from the backup process's [`ReplayPlan`].

mod fallback;
mod streaming;

use std::time::{Duration, Instant};

use quorate_agent::driver::{Error, ReplayTask, StartMode, StartedTree};
use quorate_domain::member::desired::StandbyDuty;
use quorate_postgres::config::conf;
use quorate_postgres::data_dir::replay_plan::{ReplayFiles, ReplayLock, ReplayPlan};
use quorate_postgres::files;
use quorate_postgres::process::start;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::lock::MutexExt;

pub(crate) use self::fallback::SettingsFallback;
use crate::error::{self, Result};
use crate::monitoring::admission::CollationCheck;
use crate::parameters::conf::{ConfigFiles, ReplicationRole};
use crate::parameters::validation::ServerSettings;
use crate::{PgDatabase, blocking};

/// The first major version in which a reload changes `restore_command`.
const RELOADABLE_MAJOR: u32 = 14;
/// Interval between attempts to stream while clients wait for the source's last record.
const CUTOVER_RETRY_MS: u32 = 100;
/// Interval between checks of the running server.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Drops the slots of a demoted cluster's members, which would retain WAL forever.
const DROP_SLOTS: &str = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
    WHERE slot_type = 'physical' AND NOT active AND starts_with(slot_name, 'quorate_') \
    AND pg_is_in_recovery()";
const PENDING_RESTART: &str = "SELECT name FROM pg_settings WHERE pending_restart";

/// The state of one run of a standby cluster's server.
#[derive(Default)]
pub(crate) struct ReplayProcess {
    /// Keeps other processes from the data directory.
    lock: Option<quorate_host::fs::File>,
    checked_at: Option<Instant>,
    /// Whether the server was found to have no parameters that wait for a restart.
    is_current: bool,
    stream: streaming::StreamingState,
}

impl PgDatabase {
    /// Turns the files of a sealed or streaming standby into those of a standby cluster's member.
    /// It uses the connection `stream` unless it has a source.
    pub(crate) fn for_replay(
        &self,
        mut files: ConfigFiles,
        plan: &ReplayPlan,
        restores: bool,
        stream: String,
    ) -> ConfigFiles {
        let source = conf::primary_conninfo(&files.settings, None);
        files.settings.role = ReplicationRole::StandbyCluster {
            epoch: files.settings.role.epoch(),
            restore_command: if restores { plan.restore_command.clone() } else { String::new() },
            primary_conninfo: if source.is_empty() { stream } else { source },
            retry_ms: match restores {
                true => u32::try_from(plan.retry_ms).unwrap_or(u32::MAX),
                false => CUTOVER_RETRY_MS,
            },
        };
        // A parameter that this host rejects must not keep a removed access rule in force.
        files.rules.operator.clone_from(&plan.spec.hba);
        files.rules.ident.clone_from(&plan.spec.ident);
        files.rules.admits = self.admission(&files.settings.role);
        files
    }

    pub(crate) async fn with_replay_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ReplayFiles) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let (dir, files) =
            (&self.settings.state_dir, ReplayFiles::in_dir(&self.settings.state_dir));
        blocking(move || work(&files)).await?.map_err(|error| {
            Error::Host(format!("could not use the replay plan in {}: {error}", dir.display()))
        })
    }

    pub(crate) async fn replay_task(&self) -> Result<ReplayTask> {
        self.read_backup_status().await;
        let log_dir = self.settings.layout.log_dir.clone();
        if !blocking(move || log_dir.is_dir()).await? {
            self.prepare_dirs().await?;
        }
        self.prepare_tls().await;
        let read = |files: &ReplayFiles| {
            let requests = [ReplayLock::Promotion, ReplayLock::Inspection];
            let must_stop = requests.into_iter().any(|lock| files.is_locked(lock));
            // The backup process replaces an unreadable plan, for which it may need a stop.
            Ok((files.may_start(), files.read_plan().ok().flatten(), must_stop))
        };
        let (may_start, plan, must_stop) = self.with_replay_files(read).await?;
        let state = self.state.lock_unpoisoned();
        let mut problems: Vec<_> =
            state.archive.backup.iter().flat_map(|status| status.problems.clone()).collect();
        let fallback = &state.replay_fallback;
        let rejection = plan.as_ref().and_then(|plan| {
            let rejected = state
                .settings_validation
                .rejection(&ServerSettings::from_spec(&plan.spec, state.segment_bytes));
            rejected.map(|rejection| rejection.reason).or(fallback.start_error.clone())
        });
        let has_parameters =
            rejection.is_none() && plan.is_some() && fallback.is_reduced == Some(false);
        problems.extend(state.process.replay.stream.problem());
        problems.extend(fallback.port_error.iter().map(|error| {
            format!("{error}; until the port is free, this member replays WAL but serves no reads")
        }));
        problems.extend(rejection.map(|reason| {
            format!(
                "PostgreSQL does not start with the cluster's parameters, so this member cannot be \
                 promoted: {reason}. Hint: fix the cause, or override the parameter with `hactl \
                 config set`"
            )
        }));
        let target = plan.map(|plan| (plan.system_id, plan.timeline.epoch()));
        Ok(ReplayTask { target, may_start, must_stop, has_parameters, problems })
    }

    pub(crate) async fn start_replay(&self, source: Option<&StandbyDuty>) -> Result<StartedTree> {
        let claim = |files: &ReplayFiles| {
            let lock = files.try_lock(ReplayLock::Data)?;
            Ok(lock.filter(|_| files.may_start()).zip(files.read_plan()?))
        };
        let Some((lock, plan)) = self.with_replay_files(claim).await? else {
            return Err(Error::NotReady("another process uses the data directory".to_owned()));
        };
        self.resolve_data_dir().await?;
        let mode = match source {
            Some(duty) => StartMode::Following(duty.clone()),
            None => StartMode::Sealed { promise: plan.timeline.epoch() },
        };
        let started = self.start_with(&mode, &plan.spec, Some(&plan)).await?;
        self.state.lock_unpoisoned().process.replay.lock = Some(lock);
        self.with_replay_files(ReplayFiles::revoke_start).await?;
        Ok(started)
    }

    async fn check_replay_port(&self) -> Result<()> {
        let (addresses, port) = (self.settings.listen_addresses.clone(), self.settings.port);
        let error = blocking(move || start::check_port(&addresses, port)).await?.err();
        let is_mismatch = self.collation_check() == CollationCheck::Mismatch;
        let state = &mut *self.state.lock_unpoisoned();
        state.replay_fallback.port_error = error.map(|e| e.to_string());
        state.replay_fallback.has_other_collations = is_mismatch;
        Ok(())
    }

    /// Returns the command-line settings, and raises `floor`. They include a `restore_command` that a
    /// reload cannot change, so that a restarted agent finds it in `postmaster.opts`.
    pub(crate) async fn replay_arguments(
        &self,
        plan: &ReplayPlan,
        floor: &mut fallback::Limits,
        last_start_failed: bool,
    ) -> Result<Vec<String>> {
        self.check_replay_port().await?;
        let fatal = if last_start_failed { self.read_fatal_error().await? } else { None };
        let fallback = &mut self.state.lock_unpoisoned().replay_fallback;
        // PostgreSQL also exits where the WAL requires higher limits.
        if !fallback.raise_limits(floor) && last_start_failed {
            fallback.reduce(fatal.map(|fatal| fatal.text));
        }
        let mut settings: Vec<(&str, &str)> = fallback.begin_start(plan);
        if self.binaries.major() < RELOADABLE_MAJOR || !settings.is_empty() {
            settings.push(("restore_command", &plan.restore_command));
        }
        Ok(settings
            .iter()
            .flat_map(|(name, value)| ["-c".into(), format!("{name}={value}")])
            .collect())
    }

    pub(crate) async fn needs_restart_for_replay(&self, wanted: bool) -> Result<bool> {
        Ok(match self.read_command_line().await?.contains("\"restore_command=") {
            true => !wanted,
            false => wanted && self.binaries.major() < RELOADABLE_MAJOR,
        })
    }

    async fn read_command_line(&self) -> Result<String> {
        let path = self.settings.layout.pgdata.join("postmaster.opts");
        let command = blocking(move || files::read_if_exists(&path)).await?.map_err(error::file)?;
        match command.filter(|command| command.ends_with(b"\n")) {
            Some(command) => Ok(String::from_utf8_lossy(&command).into_owned()),
            None => Err(Error::NotReady("PostgreSQL is starting".to_owned())),
        }
    }

    pub(crate) async fn configure_replay(
        &self,
        source: Option<&StandbyDuty>,
        is_cutover: bool,
    ) -> Result<Option<String>> {
        let read =
            |files: &ReplayFiles| Ok((files.read_plan()?, files.try_lock(ReplayLock::Data)?));
        let (plan, lock) = self.with_replay_files(read).await?;
        let has_answered = {
            let process = &mut self.state.lock_unpoisoned().process;
            process.replay.lock = process.replay.lock.take().or(lock);
            // WAL that the source has removed comes from the repositories.
            (process.following, process.only_sealed, process.last_seal) = (None, false, None);
            process.known_status.answered
        };
        let Some(plan) = plan.filter(|_| has_answered) else { return Ok(None) };
        if self.state.lock_unpoisoned().replay_fallback.is_reduced.is_none() {
            let is_reduced = self.read_command_line().await?.contains("\"listen_addresses=\"");
            self.state.lock_unpoisoned().replay_fallback.is_reduced = Some(is_reduced);
        }
        self.discard_saved_unlogged_tables();
        let role = match source {
            Some(duty) => self.standby_role(duty, false).await?,
            None => ReplicationRole::Sealed { promised: plan.timeline.epoch() },
        };
        let files = match is_cutover {
            true => self.config_files_in_effect(role, self.standby_sync(), &plan.spec).await?,
            false => self.config_files(role, self.standby_sync(), &plan.spec).await?,
        };
        let stream = self.state.lock_unpoisoned().process.replay.stream.conninfo(&plan);
        let files = self.for_replay(files, &plan, !is_cutover, stream);
        let is_current = {
            let process = &self.state.lock_unpoisoned().process;
            process.installed.as_ref() == Some(&files) && !process.reload_due
        };
        let mut session = self.take_worker_session();
        if !is_current {
            self.reconfigure(&mut session, &files).await?;
        }
        let restart =
            if is_cutover { None } else { self.maintain_replay(&mut session, &plan).await? };
        self.worker_session.put(session);
        Ok(restart)
    }

    /// Checks the running server if that is due. Returns why it must restart, if so.
    async fn maintain_replay(
        &self,
        session: &mut SqlSession,
        plan: &ReplayPlan,
    ) -> Result<Option<String>> {
        let (is_reduced, is_current) = {
            let state = &mut *self.state.lock_unpoisoned();
            let replay = &mut state.process.replay;
            if replay.checked_at.is_some_and(|at| at.elapsed() < CHECK_INTERVAL) {
                return Ok(None);
            }
            replay.checked_at = Some(Instant::now());
            (
                state.replay_fallback.is_reduced == Some(true),
                state.process.started || replay.is_current,
            )
        };
        if is_reduced {
            self.check_replay_port().await?;
        } else if self.collation_check() == CollationCheck::Mismatch {
            return Ok(Some("closing the port because of a collation version mismatch".to_owned()));
        }
        if self.state.lock_unpoisoned().replay_fallback.take_retry(plan) {
            return Ok(Some("trying to serve reads with the cluster's parameters".to_owned()));
        }
        self.maintain_tablespace_block(session, true).await?;
        if let Some(hazard) = self.tablespace_hazard() {
            return Ok(Some(hazard));
        }
        let status = session.standby_status().await.map_err(error::sql)?;
        self.maintain_stream(plan, status.receiver_status.as_deref() == Some("streaming"));
        if status.replay_paused {
            return self.insufficient_setting(session).await;
        }
        if plan.has_joined {
            session.query(DROP_SLOTS).await.map_err(error::sql)?;
            // A demoted cluster that is promoted again keeps its logical slots.
            if plan.is_foreign_timeline {
                self.drop_former_slots(session).await?;
            }
            // A restart of hanode applies such parameters, as it did when it stopped the server.
            if !is_current && !session.query(PENDING_RESTART).await.map_err(error::sql)?.is_empty()
            {
                return Ok(Some("changed parameters need a restart".to_owned()));
            }
            self.state.lock_unpoisoned().process.replay.is_current = true;
        }
        Ok(None)
    }
}
