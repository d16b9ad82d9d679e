//! Configures the server of a standby cluster's member from the backup process's [`ReplayPlan`].

use quorate_agent::driver::{Error, ReplayTask, StartMode, StartedTree};
use quorate_domain::member::desired::StandbyDuty;
use quorate_postgres::config::conf;
use quorate_postgres::data_dir::replay_plan::{ReplayFiles, ReplayLock, ReplayPlan};
use quorate_postgres::files;
use quorate_types::lock::MutexExt;

use crate::error::{self, Result};
use crate::parameters::conf::{ConfigFiles, ReplicationRole};
use crate::parameters::validation::ServerSettings;
use crate::{PgDatabase, blocking};

/// The first major version in which a reload changes `restore_command`.
const RELOADABLE_MAJOR: u32 = 14;
/// Interval between attempts to stream while clients wait for the source's last record.
const CUTOVER_RETRY_MS: u32 = 100;

impl ConfigFiles {
    /// Turns the files of a sealed or streaming standby into those of a standby cluster's member.
    pub(crate) fn for_replay(mut self, plan: &ReplayPlan, restores: bool) -> Self {
        let source = conf::primary_conninfo(&self.settings, None);
        self.settings.role = ReplicationRole::StandbyCluster {
            epoch: self.settings.role.epoch(),
            restore_command: if restores { plan.restore_command.clone() } else { String::new() },
            primary_conninfo: if source.is_empty() {
                plan.primary_conninfo.clone()
            } else {
                source
            },
            retry_ms: match restores {
                true => u32::try_from(plan.retry_ms).unwrap_or(u32::MAX),
                false => CUTOVER_RETRY_MS,
            },
        };
        // A parameter that this host rejects must not keep a removed access rule in force.
        self.rules.operator.clone_from(&plan.spec.hba);
        self.rules.ident.clone_from(&plan.spec.ident);
        self
    }
}

impl PgDatabase {
    async fn with_replay_files<T: Send + 'static>(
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
        let rejection = plan.as_ref().and_then(|plan| {
            let rejected =
                state.settings_validation.rejection(&ServerSettings::from_spec(&plan.spec));
            rejected.map(|rejection| rejection.reason).or(state.replay_failure.clone())
        });
        let has_parameters =
            rejection.is_none() && plan.as_ref().is_some_and(|plan| plan.overrides.is_empty());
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
        let has_failed = self.state.lock_unpoisoned().never_answered;
        if plan.overrides.is_empty() {
            self.state.lock_unpoisoned().replay_failure = None;
        } else if has_failed && let Some(fatal) = self.read_fatal_error().await? {
            self.state.lock_unpoisoned().replay_failure = Some(fatal.text);
        }
        self.resolve_data_dir().await?;
        let mode = match source {
            Some(duty) => StartMode::Following(duty.clone()),
            None => StartMode::Sealed { promise: plan.timeline.epoch() },
        };
        let started = self.start_with(&mode, &plan.spec, Some(&plan)).await?;
        self.state.lock_unpoisoned().process.replay_lock = Some(lock);
        self.with_replay_files(ReplayFiles::revoke_start).await?;
        Ok(started)
    }

    /// Returns the command-line settings. They include a `restore_command` that a reload cannot
    /// change, so that a restarted agent finds it in `postmaster.opts`.
    pub(crate) fn replay_arguments(&self, plan: &ReplayPlan) -> Vec<String> {
        let mut settings = plan.overrides.clone();
        if self.binaries.major() < RELOADABLE_MAJOR || !settings.is_empty() {
            settings.insert("restore_command".to_owned(), plan.restore_command.clone());
        }
        settings.iter().flat_map(|(name, value)| ["-c".into(), format!("{name}={value}")]).collect()
    }

    pub(crate) async fn needs_restart_for_replay(&self, wanted: bool) -> Result<bool> {
        let path = self.settings.layout.pgdata.join("postmaster.opts");
        let command = blocking(move || files::read_if_exists(&path)).await?.map_err(error::file)?;
        let Some(command) = command.filter(|command| command.ends_with(b"\n")) else {
            return Err(Error::NotReady("PostgreSQL is starting".to_owned()));
        };
        Ok(match String::from_utf8_lossy(&command).contains("\"restore_command=") {
            true => !wanted,
            false => wanted && self.binaries.major() < RELOADABLE_MAJOR,
        })
    }

    pub(crate) async fn configure_replay(
        &self,
        source: Option<&StandbyDuty>,
        is_cutover: bool,
    ) -> Result<()> {
        let read =
            |files: &ReplayFiles| Ok((files.read_plan()?, files.try_lock(ReplayLock::Data)?));
        let (plan, lock) = self.with_replay_files(read).await?;
        let has_answered = {
            let process = &mut self.state.lock_unpoisoned().process;
            process.replay_lock = process.replay_lock.take().or(lock);
            // WAL that the source has removed comes from the repositories.
            (process.following, process.only_sealed) = (None, false);
            process.known_status.answered
        };
        let Some(plan) = plan.filter(|_| has_answered) else { return Ok(()) };
        self.discard_saved_unlogged_tables();
        let role = match source {
            Some(duty) => self.standby_role(duty, false).await?,
            None => ReplicationRole::Sealed { promised: plan.timeline.epoch() },
        };
        let files = match is_cutover {
            true => self.config_files_in_effect(role, self.standby_sync(), &plan.spec).await?,
            false => self.config_files(role, self.standby_sync(), &plan.spec).await?,
        };
        let files = files.for_replay(&plan, !is_cutover);
        let is_current = {
            let process = &self.state.lock_unpoisoned().process;
            process.installed.as_ref() == Some(&files) && !process.reload_due
        };
        if !is_current {
            let mut session = self.take_worker_session();
            self.reconfigure(&mut session, &files).await?;
            self.worker_session.put(session);
        }
        Ok(())
    }
}
