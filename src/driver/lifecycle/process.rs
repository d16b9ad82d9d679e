//! Starts, reattaches to and kills the process tree of guard and postmaster, and arms the guard's
//! timer that kills the tree at lease expiry.
//!
//! This module holds the only handle to the guard. Arming and killing lock the handle just long
//! enough to clone it, and then wait only for the guard.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_agent::driver::{AttachedTree, Error, ExitProof, ProcessTree, StartMode, StartedTree};
use quorate_agent::steps::following::FollowProgress;
use quorate_agent::steps::{Postmaster, stop};
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::observation::Fencing;
use quorate_guard::{
    Credentials, FencingKind, GuardClient, GuardRefusal, ProcessExit, ProofError, StartSpec,
    TreeExitProof, TreeState,
};
use quorate_postgres::config::conf;
use quorate_postgres::data_dir::origins;
use quorate_postgres::data_dir::replay_plan::ReplayPlan;
use quorate_postgres::files;
use quorate_postgres::process::shared_memory;
use quorate_postgres::process::start::{self, ServerRunState, SignalFile};
use quorate_postgres::tools::controldata;
use quorate_types::lock::MutexExt;
use quorate_types::{BootTime, GuardId};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::error::{self, Result, timed_out};
use crate::parameters::spec_settings::may_be_too_low;
use crate::parameters::validation::ServerSettings;
use crate::{PgDatabase, awake, blocking};

/// The first major version that reports wait events with `track_activities = off`.
const UNCONDITIONAL_WAIT_EVENTS_MAJOR: u32 = 14;
/// Timeout for starting a new guard.
const SPAWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for connecting to a guard that may be alive. Waiting longer is pointless: the kill timer
/// of an unresponsive guard cannot be extended, and no lease lasts longer without a renewal.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that the guard has to kill its process tree before the agent kills the guard. That also
/// kills the tree, without waiting for the guard.
const KILL_TIMEOUT: Duration = Duration::from_millis(200);
/// Timeout for proving that all processes of a tree have exited.
const EXIT_PROOF_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a guard may take to notice a process exit that the kernel has already reported.
const GUARD_EXIT_TIMEOUT: Duration = Duration::from_millis(500);
/// Clean shutdown timeouts of a server that keeps making progress, and of a primary that loses
/// nothing if it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(50);
const PRIMARY_STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for remaining PostgreSQL processes to exit when their exit cannot be proven, only
/// that the guard's lock file was released. See [`PgDatabase::prove_without_guard`].
const ASSUMED_EXIT_DELAY: Duration = Duration::from_secs(1);

/// Handle to a guard.
#[derive(Clone)]
pub(crate) struct GuardHandle {
    pub client: GuardClient,
    pub fencing: FencingKind,
    /// Whether this is the current process tree. Cleared when the tree is reported gone, so that
    /// its late events do not affect the next one.
    current: Arc<AtomicBool>,
}

impl GuardHandle {
    fn new(client: GuardClient, fencing: FencingKind) -> Self {
        Self { client, fencing, current: Arc::new(AtomicBool::new(true)) }
    }
}

impl PgDatabase {
    fn guarded(&self) -> Option<GuardHandle> {
        self.guarded.lock_unpoisoned().clone()
    }

    /// Returns the client for talking to the guard, if there is one.
    pub(crate) fn client(&self) -> Option<GuardClient> {
        self.guarded().map(|g| g.client)
    }

    pub(crate) fn running(&self) -> Result<GuardClient> {
        let running = *self.tree.borrow() == ProcessTree::Running;
        self.client()
            .filter(|_| running)
            .ok_or_else(|| Error::Failed("PostgreSQL is not running".to_owned()))
    }

    /// Stores the handle of the guard, and publishes the state changes of the PostgreSQL process
    /// tree under it.
    fn watch_guard(&self, client: GuardClient, fencing: FencingKind) {
        let changes = client.watch();
        let guarded = GuardHandle::new(client, fencing);
        let current = guarded.current.clone();
        *self.guarded.lock_unpoisoned() = Some(guarded);
        self.tree.send_replace(ProcessTree::Running);
        let (tree, memory) = (self.tree.clone(), self.state.clone());
        let address = self.virtual_ip.clone();
        // The task ends with the tree.
        tokio::spawn(async move {
            let (how, killed) = await_exit(changes).await;
            if current.load(Ordering::SeqCst) {
                memory.lock_unpoisoned().settings_validation.killed = killed;
                if let Some(address) = address {
                    address.set_writable(false);
                }
            }
            tree.send_if_modified(|now| {
                let running = *now == ProcessTree::Running && current.load(Ordering::SeqCst);
                if running {
                    *now = ProcessTree::Exiting { how };
                }
                running
            });
        });
    }

    pub(crate) async fn reattach(&self) -> Result<std::result::Result<AttachedTree, ExitProof>> {
        if let Some(handle) = self.guarded() {
            let status = handle.client.status().await.map_err(error::guard)?;
            return Ok(Ok(self.attached(&handle, status.deadline).await));
        }
        let run_dir = &self.settings.guard_dir;
        let found = match GuardClient::attach(run_dir, ATTACH_TIMEOUT).await {
            Ok(Some(client)) => match client.status().await {
                Ok(status) => Some((client, status)),
                Err(e) => {
                    warn!(
                        error = %e,
                        "the guard is not responding; killing its PostgreSQL processes"
                    );
                    None
                }
            },
            Ok(None) => None,
            Err(e) => {
                warn!(error = %e, "the guard is not responding; killing its PostgreSQL processes");
                None
            }
        };
        let Some((client, status)) = found else {
            return Ok(Err(self.prove_without_guard().await?));
        };
        if let (TreeState::Running, Some(fencing)) = (status.tree, status.fencing) {
            self.reset_process_cache();
            self.record_log_offsets().await?;
            self.find_running_socket().await?;
            self.watch_guard(client.clone(), fencing);
            let handle = GuardHandle::new(client, fencing);
            let attached = self.attached(&handle, status.deadline).await;
            if let Some(run) = &attached.run {
                let mut memory = self.state.lock_unpoisoned();
                memory.process.following = FollowProgress::from_run_role(&run.role, awake());
                memory.process.role_at_reattach = Some(run.role.clone());
            }
            self.restore_tls_state().await;
            return Ok(Ok(attached));
        }
        // Only leftovers remain. A tree that has started to exit is never resumed.
        let fencing = status.fencing.unwrap_or(FencingKind::BestEffort);
        *self.guarded.lock_unpoisoned() = Some(GuardHandle::new(client, fencing));
        self.kill().await?;
        Ok(Err(self.prove_empty().await?))
    }

    async fn attached(&self, handle: &GuardHandle, kill_at: Option<BootTime>) -> AttachedTree {
        let guard = handle.client.guard_id().clone();
        let run = self.read_run(&guard).await;
        AttachedTree { guard, fencing: fencing(handle.fencing), kill_at, run }
    }

    pub(crate) async fn start(&self, mode: &StartMode, spec: &ClusterSpec) -> Result<StartedTree> {
        self.start_with(mode, spec, None).await
    }

    /// Starts PostgreSQL. With a `plan`, it also replays WAL from the backup repositories.
    pub(crate) async fn start_with(
        &self,
        mode: &StartMode,
        spec: &ClusterSpec,
        plan: Option<&ReplayPlan>,
    ) -> Result<StartedTree> {
        if self.client().is_some() {
            return Err(Error::Failed("PostgreSQL is already running".to_owned()));
        }
        let expected = self.load_record().await?.and_then(|r| r.system_id);
        let (role, following) = match mode {
            StartMode::Sealed { promise } => {
                (conf::ReplicationRole::Sealed { promised: *promise }, None)
            }
            StartMode::Following(duty) => {
                let role = self.standby_role(duty, false).await?;
                (role, Some(FollowProgress::new(duty.streams_from().1, awake())))
            }
        };
        let settings = &self.settings;
        let (mut control, removed) = start::preflight(
            &self.binaries,
            &self.user,
            &settings.layout,
            expected,
            // A standby cluster replays even without its port.
            if plan.is_some() { "" } else { &settings.listen_addresses },
            settings.port,
        )
        .await
        .map_err(error::start)?;
        self.record_absent_addresses().await?;
        if !removed.is_empty() {
            info!(?removed, "removed the history files of unused timelines");
        }
        self.record_final_archive_progress(control.segment_bytes).await;
        if let StartMode::Following(duty) = mode {
            self.terminate_abandoned_record(duty, control.segment_bytes).await?;
        }
        self.prepare_dirs().await?;
        self.prepare_sockets().await?;
        let last_start_failed = std::mem::take(&mut self.state.lock_unpoisoned().never_answered);
        if last_start_failed {
            self.record_start_failure().await?;
        }
        self.prepare_tls().await;
        self.expire_collation_check(control.system_id).await?;
        self.state.lock_unpoisoned().segment_bytes = control.segment_bytes;
        let mut files = self.config_files_at_start(role, self.standby_sync(), spec).await?;
        let mut replay_arguments = None;
        if let Some(plan) = plan {
            files = self.for_replay(files, plan, true, String::new());
            replay_arguments =
                Some(self.replay_arguments(plan, &mut control.floor, last_start_failed).await?);
        } else {
            self.state.lock_unpoisoned().replay_fallback = Default::default();
        }
        files.settings.startup_diagnostics = last_start_failed;
        if last_start_failed {
            // Rule out the certificate as the cause. TLS is enabled again once the server runs.
            files.settings.tls_files = None;
        }
        files.settings.logical_pending_restart = false;
        if let Err(error) = Box::pin(self.install_logical_slots(mode, &files.settings)).await {
            warn!(%error, "could not install the copies of logical replication slots");
        }
        let (layout, user) = (settings.layout.clone(), self.user.clone());
        let (installed, wanted) = (files.clone(), files.server_settings());
        let install = move || {
            // PostgreSQL always starts as a standby.
            start::set_signal_file(&layout, &user, SignalFile::Standby)?;
            start::install(&layout, &user, &files.settings, &files.rules, ServerRunState::Stopped)
        };
        self.settings_writes.write(install).await?.map_err(error::start)?;
        self.raise_limits(&mut control, &wanted, last_start_failed).await?;
        let mut arguments = match replay_arguments {
            Some(arguments) => arguments,
            None => self.save_unlogged_tables(&control).await?,
        };
        arguments.extend(Box::pin(self.stale_subscription_arguments()).await?);
        self.update_tablespace_block(plan.is_some() || self.shares_wal()).await?;
        if let Some(hazard) =
            self.tablespace_hazard().filter(|_| plan.is_some() || self.follows_source())
        {
            return Err(Error::Host(hazard));
        }

        self.reset_process_cache();
        self.record_log_offsets().await?;
        self.record_start(wanted);
        {
            let mut memory = self.state.lock_unpoisoned();
            memory.process.only_sealed = following.is_none() && plan.is_none();
            memory.process.following = following;
            memory.process.installed = Some(installed);
            memory.process.started = true;
        }
        self.start_guarded(arguments).await
    }

    /// Raises the server limits that are lower than the data directory requires.
    async fn raise_limits(
        &self,
        control: &mut controldata::ControlData,
        wanted: &ServerSettings,
        last_start_failed: bool,
    ) -> Result<()> {
        let settings = &self.settings;
        let floor = settings.layout.pgdata.join(conf::FLOOR_FILE);
        let raised = blocking(move || files::read_if_exists(&floor)).await?.map_err(error::file)?;
        // Reevaluate raised settings: the operator may have configured higher values since.
        let raised = raised.is_some_and(|text| text != conf::HEADER.as_bytes());
        let auto = settings.layout.pgdata.join("postgresql.auto.conf");
        let auto = blocking(move || files::read_if_exists(&auto)).await?.map_err(error::file)?;
        // ALTER SYSTEM has precedence over every file of ours.
        let set_by_alter_system =
            mentions_any(&auto.unwrap_or_default(), control.floor.keys().copied());
        self.state.lock_unpoisoned().raised = Default::default();
        let major = self.binaries.major();
        if major >= origins::OWN_LIMIT_MAJOR {
            // Data from another cluster's upgrade comes without the limit that the upgrade set.
            let pgdata = settings.layout.pgdata.clone();
            let count = blocking(move || origins::count(&pgdata)).await?;
            if count > origins::DEFAULT_LIMIT {
                control.floor.insert(origins::limit_parameter(major), count);
            }
        }
        if last_start_failed
            || raised
            || set_by_alter_system
            || may_be_too_low(&control.floor, wanted, major)
        {
            // A standby's settings must not be lower than its WAL requires, or it would fail to
            // start or stop replaying.
            let work = start::raise_to_floor(&self.binaries, &self.user, &settings.layout, control);
            let raised = work.await.map_err(error::start)?;
            if !raised.is_empty() {
                warn!(
                    ?raised,
                    "raised parameters to the minimum that a standby of this data directory \
                     requires"
                );
            }
            self.state.lock_unpoisoned().raised = raised;
        }
        Ok(())
    }

    /// Starts a guard, and PostgreSQL under it.
    async fn start_guarded(&self, mut arguments: Vec<String>) -> Result<StartedTree> {
        if self.binaries.major() < UNCONDITIONAL_WAIT_EVENTS_MAJOR {
            // Only a wait event shows that a sealed standby has replayed all its WAL.
            arguments.extend(["-c", "track_activities=on"].map(str::to_owned));
        }
        // While a catalog lock blocks all logins, only their titles tell that from a hung server.
        arguments.extend(["-c", "update_process_title=on"].map(str::to_owned));
        let settings = &self.settings;
        let client =
            GuardClient::spawn(&settings.guard_program, &settings.guard_dir, SPAWN_TIMEOUT)
                .await
                .map_err(error::guard)?;
        let status = match client.start(&self.guard_spec(arguments)?).await {
            Ok(status) => status,
            Err(e) => {
                // Store the guard anyway, so that the exit proof covers its leftovers.
                let fencing = FencingKind::BestEffort;
                *self.guarded.lock_unpoisoned() = Some(GuardHandle::new(client, fencing));
                self.tree.send_replace(ProcessTree::Exiting { how: e.to_string() });
                if let Err(e) = self.kill().await {
                    warn!(error = %e, "could not kill PostgreSQL processes after a failed start");
                }
                if let Err(e) = self.prove_empty().await {
                    warn!(
                        error = %e,
                        "could not verify that all PostgreSQL processes exited after a failed \
                         start"
                    );
                }
                return Err(error::guard(e));
            }
        };
        let guard = client.guard_id().clone();
        let kind = status.fencing.unwrap_or(FencingKind::BestEffort);
        self.watch_guard(client, kind);
        Ok(StartedTree { guard, fencing: fencing(kind) })
    }

    fn guard_spec(&self, extra_arguments: Vec<String>) -> Result<StartSpec> {
        let spec = start::spec(&self.binaries, &self.user, &self.settings.layout);
        let text = |s: &std::ffi::OsStr| {
            s.to_str()
                .map(str::to_owned)
                .ok_or_else(|| Error::Host(format!("{} is not valid UTF-8", s.to_string_lossy())))
        };
        let mut argv = vec![text(spec.program.as_os_str())?];
        for arg in &spec.args {
            argv.push(text(arg)?);
        }
        for (name, value) in &self.state.lock_unpoisoned().raised {
            // Pass it on the command line, because postgresql.auto.conf would override the file of
            // minimum values.
            argv.extend(["-c".to_owned(), format!("{name}={value}")]);
        }
        argv.extend(extra_arguments);
        argv.extend(self.socket_arguments());
        let mut env = Vec::new();
        for (name, value) in &spec.env {
            env.push((text(name)?, text(value)?));
        }
        let credentials =
            spec.user.map(|u| Credentials { uid: u.uid, gid: u.gid, groups: u.groups });
        Ok(StartSpec {
            program: spec.program,
            argv,
            env,
            credentials,
            working_dir: spec.dir,
            log_file: spec.log_file,
            umask: spec.umask,
            best_effort: self.settings.best_effort,
            only: None,
        })
    }

    pub(crate) async fn arm(&self, guard: &GuardId, kill_at: BootTime) -> Result<()> {
        let Some(client) = self.client().filter(|client| client.guard_id() == guard) else {
            return Err(Error::Failed(format!("PostgreSQL is not running under guard {guard:?}")));
        };
        match client.arm(kill_at).await {
            Ok(_) => {
                if let Some(address) = &self.virtual_ip {
                    address.extend(kill_at);
                }
                Ok(())
            }
            // A later renewal has overtaken this one.
            Err(quorate_guard::Error::Refused(GuardRefusal::DeadlineBackwards { .. })) => Ok(()),
            Err(e) => Err(error::guard(e)),
        }
    }

    pub(crate) async fn kill(&self) -> Result<()> {
        let Some(client) = self.client() else { return Ok(()) };
        let result = tokio::time::timeout(KILL_TIMEOUT, client.kill()).await;
        match result.unwrap_or(Err(quorate_guard::Error::TimedOut { after: KILL_TIMEOUT })) {
            Ok(())
            | Err(quorate_guard::Error::Refused(
                GuardRefusal::NotRunning | GuardRefusal::TreeEnded,
            )) => Ok(()),
            Err(e) => {
                warn!(
                    error = %e,
                    "the guard is not responding; killing it and its PostgreSQL processes"
                );
                let killed =
                    quorate_guard::prove_empty(&self.settings.guard_dir, true, Duration::ZERO)
                        .await;
                match killed {
                    // The signals were sent. The exit proof determines whether the processes are
                    // gone.
                    Ok(_) | Err(ProofError::TreeAlive { .. } | ProofError::GuardAlive { .. }) => {
                        Ok(())
                    }
                    Err(e) => Err(Error::Host(e.to_string())),
                }
            }
        }
    }

    pub(crate) async fn prove_empty(&self) -> Result<ExitProof> {
        let Some(GuardHandle { client, fencing, .. }) = self.guarded() else {
            let proof = self.prove_without_guard().await?;
            self.publish_no_tree();
            return Ok(proof);
        };
        let guard = client.guard_id().clone();
        let mut proof = if fencing.is_fence() { ExitProof::Proven } else { ExitProof::Assumed };
        match client.wait_empty(EXIT_PROOF_TIMEOUT).await {
            Ok(()) => {
                // The kernel has reported the exit. The guard may notice it slightly later.
                let started = Instant::now();
                loop {
                    match client.exit().await {
                        Ok(()) | Err(quorate_guard::Error::Lost) => break,
                        Err(quorate_guard::Error::Refused(GuardRefusal::TreeAlive))
                            if started.elapsed() < GUARD_EXIT_TIMEOUT =>
                        {
                            tokio::time::sleep(Duration::from_millis(1)).await;
                        }
                        // The guard may be frozen. Its tree is permanently empty, so it can be
                        // killed.
                        Err(_) => {
                            proof = self.prove_without_guard().await?;
                            break;
                        }
                    }
                }
                self.clean_up_after_exit().await?;
            }
            Err(quorate_guard::Error::NotEmpty { after }) => {
                return Err(timed_out("waiting for PostgreSQL processes to exit", after));
            }
            Err(e) => {
                warn!(
                    error = %e,
                    "the guard could not verify that all PostgreSQL processes have exited"
                );
                proof = self.prove_without_guard().await?;
            }
        }
        if let Err(e) = self.retire_backup_label(&guard).await {
            warn!(error = %e, "could not check for a leftover backup_label");
        }
        if let Some(gone) = self.guarded.lock_unpoisoned().take() {
            gone.current.store(false, Ordering::SeqCst);
        }
        self.reset_process_cache();
        self.publish_no_tree();
        Ok(proof)
    }

    /// Publishes that no PostgreSQL process tree exists, unless that is already the published
    /// state. A repeated notification would wake a task that failed after the tree's exit, only for
    /// it to fail again at once.
    fn publish_no_tree(&self) {
        let changed =
            |now: &mut ProcessTree| std::mem::replace(now, ProcessTree::None) != ProcessTree::None;
        self.tree.send_if_modified(changed);
    }

    /// Kills the processes left by an unreachable guard, and verifies from the guard's files on
    /// disk that all PostgreSQL processes have exited.
    async fn prove_without_guard(&self) -> Result<ExitProof> {
        let dir = &self.settings.guard_dir;
        match quorate_guard::prove_empty(dir, true, EXIT_PROOF_TIMEOUT).await {
            Ok(TreeExitProof::Empty) => {
                self.clean_up_after_exit().await.map(|()| ExitProof::Proven)
            }
            // Keep PostgreSQL's own lock file: nothing else would stop a second server.
            Ok(TreeExitProof::NeverRan) => {
                self.unblock_tablespaces().await;
                Ok(ExitProof::Assumed)
            }
            Ok(TreeExitProof::Assumed) => {
                // Either fencing was best-effort, which the operator has accepted, or guard and
                // init ran in a PID namespace that is gone. In that case the kernel kills the
                // descendants of init just after it releases init's lock.
                tokio::time::sleep(ASSUMED_EXIT_DELAY).await;
                warn!(
                    dir = %dir.display(),
                    "assuming, without proof, that the previous PostgreSQL processes have exited"
                );
                Ok(ExitProof::Assumed)
            }
            Err(ProofError::TreeAlive { .. } | ProofError::GuardAlive { .. }) => {
                Err(timed_out("waiting for PostgreSQL processes to exit", EXIT_PROOF_TIMEOUT))
            }
            Err(e) => Err(Error::Host(e.to_string())),
        }
    }

    /// Removes PostgreSQL's stale lock files, its shared memory and the tablespace block. Call this
    /// only after all its processes are proven to have exited.
    async fn clean_up_after_exit(&self) -> Result<()> {
        self.unblock_tablespaces().await;
        let (layout, port) = (self.settings.layout.clone(), self.settings.port);
        let user = self.user.clone();
        let remove = move || {
            // The lock file names the segment, so release the segment first.
            shared_memory::release(&layout.pgdata, &user);
            start::remove_stale_locks(&layout, port)
        };
        blocking(remove).await?.map(drop).map_err(error::start)
    }

    /// Waits up to `wait` for the postmaster to exit. Returns whether it has.
    pub(crate) async fn exits_within(&self, wait: Duration) -> bool {
        let mut tree = self.tree.subscribe();
        let ended = tree.wait_for(|t| *t != ProcessTree::Running);
        tokio::time::timeout(wait, ended).await.is_ok()
    }

    pub(crate) async fn stop(&self) -> Result<()> {
        if self.running().is_err() {
            return Ok(());
        }
        // Nothing waits for a standby. A primary's clients are disconnected from here on, and a
        // failover starts only after it has exited.
        let is_primary = self.state.lock_unpoisoned().process.known_status.primary;
        // No earlier checkpoint writes the pages of unlogged tables, and a kill would empty them.
        let limit = if is_primary && !Postmaster::may_keep_unlogged(self).await {
            PRIMARY_STOP_TIMEOUT
        } else {
            STOP_TIMEOUT
        };
        stop::stop(self, limit).await
    }

    /// Kills the PostgreSQL process tree and waits for the postmaster to exit.
    pub(crate) async fn kill_and_wait(&self) -> Result<()> {
        self.kill().await?;
        if self.exits_within(EXIT_PROOF_TIMEOUT).await {
            Ok(())
        } else {
            Err(timed_out("waiting for the postmaster to exit", EXIT_PROOF_TIMEOUT))
        }
    }

    /// Returns the WAL segment size of the data directory, in bytes.
    pub(crate) async fn segment_bytes(&self) -> Result<u64> {
        let cached = self.state.lock_unpoisoned().segment_bytes;
        if cached != 0 {
            return Ok(cached);
        }
        let pgdata = &self.settings.layout.pgdata;
        let control =
            controldata::read(&self.binaries, &self.user, pgdata).await.map_err(error::control)?;
        self.state.lock_unpoisoned().segment_bytes = control.segment_bytes;
        Ok(control.segment_bytes)
    }
}

/// Waits until the PostgreSQL process tree stops running. Returns the reason and whether it was
/// killed.
async fn await_exit(mut changes: watch::Receiver<TreeState>) -> (String, bool) {
    let over = |state: &TreeState| {
        matches!(state, TreeState::PostmasterExited(_) | TreeState::Empty(_) | TreeState::Lost)
    };
    match changes.wait_for(over).await.as_deref() {
        Ok(TreeState::PostmasterExited(exit) | TreeState::Empty(Some(exit))) => {
            let killed = *exit == ProcessExit::Signal(libc::SIGKILL);
            (format!("the postmaster terminated with {exit}"), killed)
        }
        Ok(TreeState::Empty(None)) => ("all PostgreSQL processes were killed".to_owned(), true),
        _ => ("lost the connection to the guard".to_owned(), true),
    }
}

/// Checks whether a configuration file mentions any of `names`.
fn mentions_any<'a>(text: &[u8], mut names: impl Iterator<Item = &'a str>) -> bool {
    let text = String::from_utf8_lossy(text).to_ascii_lowercase();
    names.any(|name| text.contains(name))
}

fn fencing(kind: FencingKind) -> Fencing {
    match kind {
        FencingKind::PidNamespace => Fencing::PidNamespace,
        FencingKind::BestEffort => Fencing::BestEffort,
    }
}
