//! Starts, reattaches, arms and kills the process tree of guard and postmaster.
//!
//! This module holds the only handle to the guard. Arming and killing lock it just long enough to
//! clone it, and then wait only for the guard.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_agent::driver::{Attached, Emptiness, Error, StartMode, Started, Tree};
use quorate_agent::steps::following::Following;
use quorate_agent::steps::stop;
use quorate_domain::observation::Fencing;
use quorate_domain::state::ClusterSpec;
use quorate_guard::{
    Credentials, Exit, FencingKind, GuardClient, Proof, ProofError, Refusal, StartSpec, TreeState,
};
use quorate_postgres::start::{self, ServerIs, Signal};
use quorate_postgres::{conf, controldata, files, shared_memory};
use quorate_types::{BootTime, GuardId};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::error::{self, Result, timed_out};
use crate::specification::may_be_too_low;
use crate::{PgDatabase, awake, blocking, lock};

/// Timeout for starting a new guard.
const SPAWN: Duration = Duration::from_secs(10);
/// Timeout for attaching to a guard that may be alive. No lease lasts longer without a renewal, and
/// an unresponsive guard cannot be armed.
const ATTACH: Duration = Duration::from_secs(5);
/// Time that the guard has to kill its tree before it is killed itself. That also kills the tree,
/// without waiting for the guard.
const KILL: Duration = Duration::from_millis(200);
/// Timeout for proving that all processes of a tree have exited.
const PROOF: Duration = Duration::from_secs(10);
/// Time that a guard may take to notice an exit that the kernel has already reported.
const DISMISSAL: Duration = Duration::from_millis(500);
/// Clean shutdown timeouts of a standby that keeps making progress, and of a primary.
const STOP: Duration = Duration::from_secs(50);
const STOP_LEADING: Duration = Duration::from_secs(5);
/// Time for remaining processes to exit when the only evidence is a lock. See
/// [`PgDatabase::prove_without_guard`].
const SETTLE: Duration = Duration::from_secs(1);

/// A guard and the process tree that it runs.
#[derive(Clone)]
pub(super) struct Guarded {
    pub client: GuardClient,
    pub fencing: FencingKind,
    /// Cleared when this tree is reported gone, so that its late events do not affect the next
    /// tree.
    current: Arc<AtomicBool>,
}

impl Guarded {
    fn new(client: GuardClient, fencing: FencingKind) -> Self {
        Self { client, fencing, current: Arc::new(AtomicBool::new(true)) }
    }
}

impl PgDatabase {
    fn guarded(&self) -> Option<Guarded> {
        lock(&self.guarded).clone()
    }

    /// Returns the client of the current guard, if there is one.
    pub(super) fn client(&self) -> Option<GuardClient> {
        self.guarded().map(|g| g.client)
    }

    pub(super) fn running(&self) -> Result<GuardClient> {
        let running = *self.tree.borrow() == Tree::Running;
        self.client()
            .filter(|_| running)
            .ok_or_else(|| Error::Failed("PostgreSQL does not run".to_owned()))
    }

    /// Stores the guard's handle and publishes the state changes of its tree.
    fn watch_guard(&self, client: GuardClient, fencing: FencingKind) {
        let changes = client.watch();
        let guarded = Guarded::new(client, fencing);
        let current = guarded.current.clone();
        *lock(&self.guarded) = Some(guarded);
        self.tree.send_replace(Tree::Running);
        let (tree, memory) = (self.tree.clone(), self.memory.clone());
        let address = self.address.clone();
        // The task ends with the tree.
        tokio::spawn(async move {
            let (how, killed) = ended(changes).await;
            if current.load(Ordering::SeqCst) {
                lock(&memory).trial.killed = killed;
                if let Some(address) = address {
                    address.open(false);
                }
            }
            tree.send_if_modified(|now| {
                let running = *now == Tree::Running && current.load(Ordering::SeqCst);
                if running {
                    *now = Tree::Ending { how };
                }
                running
            });
        });
    }

    pub(super) async fn reattach(&self) -> Result<std::result::Result<Attached, Emptiness>> {
        if let Some(held) = self.guarded() {
            let status = held.client.status().await.map_err(error::guard)?;
            return Ok(Ok(self.attached(&held, status.deadline).await));
        }
        let run_dir = &self.settings.guard_dir;
        let found = match GuardClient::attach(run_dir, ATTACH).await {
            Ok(Some(client)) => match client.status().await {
                Ok(status) => Some((client, status)),
                Err(e) => {
                    warn!(error = %e, "the guard does not answer: its process tree is ended");
                    None
                }
            },
            Ok(None) => None,
            Err(e) => {
                warn!(error = %e, "the guard does not answer: its process tree is ended");
                None
            }
        };
        let Some((client, status)) = found else {
            return Ok(Err(self.prove_without_guard().await?));
        };
        if let (TreeState::Running, Some(fencing)) = (status.tree, status.fencing) {
            self.forget_tree();
            self.mark_logs().await?;
            self.watch_guard(client.clone(), fencing);
            let held = Guarded::new(client, fencing);
            let attached = self.attached(&held, status.deadline).await;
            if let Some(run) = &attached.run {
                let mut memory = lock(&self.memory);
                memory.life.following = Following::of_run(&run.role, awake());
                memory.life.taken_over = Some(run.role.clone());
            }
            self.recall_encryption().await;
            return Ok(Ok(attached));
        }
        // Only leftovers remain. A tree that has started to exit is never resumed.
        let fencing = status.fencing.unwrap_or(FencingKind::BestEffort);
        *lock(&self.guarded) = Some(Guarded::new(client, fencing));
        self.kill().await?;
        Ok(Err(self.prove_empty().await?))
    }

    async fn attached(&self, held: &Guarded, kill_at: Option<BootTime>) -> Attached {
        let guard = held.client.guard_id().clone();
        let run = self.read_run(&guard).await;
        Attached { guard, fencing: fencing(held.fencing), kill_at, run }
    }

    pub(super) async fn start(&self, mode: &StartMode, spec: &ClusterSpec) -> Result<Started> {
        if self.client().is_some() {
            return Err(Error::Failed("a process tree is there already".to_owned()));
        }
        let expected = self.load_record().await?.and_then(|r| r.system_id);
        let (role, following) = match mode {
            StartMode::Sealed { promise } => (conf::Role::Sealed { promised: *promise }, None),
            StartMode::Following(duty) => {
                let role = self.standby_role(duty, false).await?;
                (role, Some(Following::new(duty.streams_from().1, awake())))
            }
        };
        let settings = &self.settings;
        let (control, removed) = start::preflight(
            &self.binaries,
            &self.user,
            &settings.layout,
            expected,
            &settings.listen_addresses,
            settings.port,
        )
        .await
        .map_err(error::start)?;
        self.note_addresses().await?;
        if !removed.is_empty() {
            info!(?removed, "history files of timelines that were never written are removed");
        }
        self.say_last_word(control.segment_bytes).await;
        self.prepare().await?;
        let died = std::mem::take(&mut lock(&self.memory).never_answered);
        if died {
            self.note_death().await?;
        }
        self.prepare_encryption().await;
        let mut files = self.files_at_start(role, self.standby_sync(), spec).await?;
        files.settings.telling = died;
        if died {
            // Rule out the certificate as the cause. TLS is enabled again once the server runs.
            files.settings.encryption = None;
        }
        files.settings.waits_for_logical = false;
        let (layout, user) = (settings.layout.clone(), self.user.clone());
        let (installed, wanted) = (files.clone(), files.server_settings());
        let install = move || {
            // PostgreSQL always starts as a standby.
            start::set_signal(&layout, &user, Signal::Standby)?;
            start::install(&layout, &user, &files.settings, &files.rules, ServerIs::Stopped)
        };
        self.settings_turn.write(install).await?.map_err(error::start)?;
        let floor = settings.layout.pgdata.join(conf::FLOOR_FILE);
        let raised = blocking(move || files::read_if_exists(&floor)).await?.map_err(error::file)?;
        // Reevaluate raised settings: the operator may have configured higher values since.
        let raised = raised.is_some_and(|text| text != conf::HEADER.as_bytes());
        let auto = settings.layout.pgdata.join("postgresql.auto.conf");
        let auto = blocking(move || files::read_if_exists(&auto)).await?.map_err(error::file)?;
        // ALTER SYSTEM has precedence over every file of ours.
        let by_hand = names_any(&auto.unwrap_or_default(), control.floor.keys().copied());
        lock(&self.memory).raised = Default::default();
        let major = self.binaries.major();
        if died || raised || by_hand || may_be_too_low(&control.floor, &wanted, major) {
            // A standby's settings must not be lower than its WAL requires, or it would fail to
            // start or stop replaying.
            let work =
                start::raise_to_floor(&self.binaries, &self.user, &settings.layout, &control);
            let raised = work.await.map_err(error::start)?;
            if !raised.is_empty() {
                warn!(?raised, "settings are raised: a standby of this data needs as much");
            }
            lock(&self.memory).raised = raised;
        }

        self.forget_tree();
        self.mark_logs().await?;
        self.note_start(wanted);
        {
            let mut memory = lock(&self.memory);
            memory.segment_bytes = control.segment_bytes;
            memory.life.only_sealed = following.is_none();
            memory.life.following = following;
            memory.life.installed = Some(installed);
            memory.life.started = true;
        }
        let client = GuardClient::spawn(&settings.guard_program, &settings.guard_dir, SPAWN)
            .await
            .map_err(error::guard)?;
        let status = match client.start(&self.guard_spec()?).await {
            Ok(status) => status,
            Err(e) => {
                // Store the guard anyway, so that the exit proof covers its leftovers.
                let fencing = FencingKind::BestEffort;
                *lock(&self.guarded) = Some(Guarded::new(client, fencing));
                self.tree.send_replace(Tree::Ending { how: e.to_string() });
                if let Err(e) = self.kill().await {
                    warn!(error = %e, "a process tree that did not start could not be killed");
                }
                if let Err(e) = self.prove_empty().await {
                    warn!(error = %e, "a process tree that did not start is not proven empty");
                }
                return Err(error::guard(e));
            }
        };
        let guard = client.guard_id().clone();
        let kind = status.fencing.unwrap_or(FencingKind::BestEffort);
        self.watch_guard(client, kind);
        Ok(Started { guard, fencing: fencing(kind) })
    }

    fn guard_spec(&self) -> Result<StartSpec> {
        let spec = start::spec(&self.binaries, &self.user, &self.settings.layout);
        let text = |s: &std::ffi::OsStr| {
            s.to_str().map(str::to_owned).ok_or_else(|| {
                Error::Machine(format!("{} is not valid UTF-8", s.to_string_lossy()))
            })
        };
        let mut argv = vec![text(spec.program.as_os_str())?];
        for arg in &spec.args {
            argv.push(text(arg)?);
        }
        for (name, value) in &lock(&self.memory).raised {
            // Pass it on the command line, because postgresql.auto.conf would override the file of
            // minimum values.
            argv.extend(["-c".to_owned(), format!("{name}={value}")]);
        }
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
            cgroup: None,
            best_effort: self.settings.best_effort,
            only: None,
        })
    }

    pub(super) async fn arm(&self, guard: &GuardId, kill_at: BootTime) -> Result<()> {
        let Some(client) = self.client().filter(|client| client.guard_id() == guard) else {
            return Err(Error::Failed(format!("no process tree of {guard:?} is there")));
        };
        match client.arm(kill_at).await {
            Ok(_) => {
                if let Some(address) = &self.address {
                    address.extend(kill_at);
                }
                Ok(())
            }
            // A later renewal has overtaken this one.
            Err(quorate_guard::Error::Refused(Refusal::DeadlineBackwards { .. })) => Ok(()),
            Err(e) => Err(error::guard(e)),
        }
    }

    pub(super) async fn kill(&self) -> Result<()> {
        let Some(client) = self.client() else { return Ok(()) };
        let asked = tokio::time::timeout(KILL, client.kill()).await;
        match asked.unwrap_or(Err(quorate_guard::Error::TimedOut { after: KILL })) {
            Ok(())
            | Err(quorate_guard::Error::Refused(Refusal::NotRunning | Refusal::TreeEnded)) => {
                Ok(())
            }
            Err(e) => {
                warn!(error = %e, "the guard does not answer: it is killed with its tree");
                let killed =
                    quorate_guard::prove_empty(&self.settings.guard_dir, true, Duration::ZERO)
                        .await;
                match killed {
                    // The signals were sent. The exit proof determines whether the processes are
                    // gone.
                    Ok(_) | Err(ProofError::TreeAlive { .. } | ProofError::GuardAlive { .. }) => {
                        Ok(())
                    }
                    Err(e) => Err(Error::Machine(e.to_string())),
                }
            }
        }
    }

    pub(super) async fn prove_empty(&self) -> Result<Emptiness> {
        let Some(Guarded { client, fencing, .. }) = self.guarded() else {
            let emptiness = self.prove_without_guard().await?;
            self.tell_no_tree();
            return Ok(emptiness);
        };
        let guard = client.guard_id().clone();
        let mut emptiness = if fencing.is_fence() { Emptiness::Proven } else { Emptiness::Assumed };
        match client.empty(PROOF).await {
            Ok(()) => {
                // The kernel has reported the exit. The guard may notice it slightly later.
                let begun = Instant::now();
                loop {
                    match client.exit().await {
                        Ok(()) | Err(quorate_guard::Error::Lost) => break,
                        Err(quorate_guard::Error::Refused(Refusal::TreeAlive))
                            if begun.elapsed() < DISMISSAL =>
                        {
                            tokio::time::sleep(Duration::from_millis(1)).await;
                        }
                        // The guard may be frozen. Its tree is permanently empty, so it can be
                        // killed.
                        Err(_) => {
                            emptiness = self.prove_without_guard().await?;
                            break;
                        }
                    }
                }
                self.remove_stale_locks().await?;
            }
            Err(quorate_guard::Error::NotEmpty { after }) => {
                return Err(timed_out("the end of the process tree", after));
            }
            Err(e) => {
                warn!(error = %e, "the guard cannot tell whether its tree is empty");
                emptiness = self.prove_without_guard().await?;
            }
        }
        if let Err(e) = self.put_label_away(&guard).await {
            warn!(error = %e, "what a backup has left was not looked for");
        }
        if let Some(gone) = lock(&self.guarded).take() {
            gone.current.store(false, Ordering::SeqCst);
        }
        self.forget_tree();
        self.tell_no_tree();
        Ok(emptiness)
    }

    /// Publishes that no tree exists, but only on a change. Otherwise a task that failed after an
    /// earlier proof would be woken to fail again at once.
    fn tell_no_tree(&self) {
        let told = |now: &mut Tree| std::mem::replace(now, Tree::None) != Tree::None;
        self.tree.send_if_modified(told);
    }

    /// Kills the leftovers of an unreachable guard, and proves from its files on disk that its tree
    /// has exited.
    async fn prove_without_guard(&self) -> Result<Emptiness> {
        let dir = &self.settings.guard_dir;
        match quorate_guard::prove_empty(dir, true, PROOF).await {
            Ok(Proof::Empty) => self.remove_stale_locks().await.map(|()| Emptiness::Proven),
            // Keep PostgreSQL's own lock file: nothing else would stop a second server.
            Ok(Proof::NeverRan) => Ok(Emptiness::Assumed),
            Ok(Proof::Assumed) => {
                // Either fencing was best-effort, which the operator has accepted, or guard and
                // init ran in a PID namespace that is gone. In that case the kernel kills the
                // descendants of init just after it releases init's lock.
                tokio::time::sleep(SETTLE).await;
                warn!(dir = %dir.display(), "the end of an earlier process tree is assumed");
                Ok(Emptiness::Assumed)
            }
            Err(ProofError::TreeAlive { .. } | ProofError::GuardAlive { .. }) => {
                Err(timed_out("the end of the process tree", PROOF))
            }
            Err(e) => Err(Error::Machine(e.to_string())),
        }
    }

    /// Removes stale lock files and shared memory. Call this only after an exit proof.
    async fn remove_stale_locks(&self) -> Result<()> {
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
    pub(super) async fn ends_within(&self, wait: Duration) -> bool {
        let mut tree = self.tree.subscribe();
        let ended = tree.wait_for(|t| *t != Tree::Running);
        tokio::time::timeout(wait, ended).await.is_ok()
    }

    pub(super) async fn stop(&self) -> Result<()> {
        if self.running().is_err() {
            return Ok(());
        }
        // Nothing waits for a standby. A primary's clients are disconnected from here on, and a
        // failover starts only after it has exited.
        let leads = lock(&self.memory).life.known.primary;
        let limit = if leads { STOP_LEADING } else { STOP };
        stop::stop(self, limit).await
    }

    /// Kills the tree and waits for the postmaster to exit.
    pub(super) async fn kill_and_wait(&self) -> Result<()> {
        self.kill().await?;
        if self.ends_within(PROOF).await {
            Ok(())
        } else {
            Err(timed_out("the end of the postmaster", PROOF))
        }
    }

    /// Returns the WAL segment size of the data directory, in bytes.
    pub(super) async fn segment_bytes(&self) -> Result<u64> {
        let known = lock(&self.memory).segment_bytes;
        if known != 0 {
            return Ok(known);
        }
        let pgdata = &self.settings.layout.pgdata;
        let control =
            controldata::read(&self.binaries, &self.user, pgdata).await.map_err(error::control)?;
        lock(&self.memory).segment_bytes = control.segment_bytes;
        Ok(control.segment_bytes)
    }
}

/// Waits until the tree stops running. Returns the reason and whether it was killed.
async fn ended(mut changes: watch::Receiver<TreeState>) -> (String, bool) {
    let over = |state: &TreeState| {
        matches!(state, TreeState::PostmasterExited(_) | TreeState::Empty(_) | TreeState::Lost)
    };
    match changes.wait_for(over).await.as_deref() {
        Ok(TreeState::PostmasterExited(exit) | TreeState::Empty(Some(exit))) => {
            let killed = *exit == Exit::Signal(libc::SIGKILL);
            (format!("the postmaster ended with {exit}"), killed)
        }
        Ok(TreeState::Empty(None)) => ("the process tree was killed".to_owned(), true),
        _ => ("the guard is lost".to_owned(), true),
    }
}

/// Checks whether a configuration file mentions any of `names`.
fn names_any<'a>(text: &[u8], mut names: impl Iterator<Item = &'a str>) -> bool {
    let text = String::from_utf8_lossy(text).to_ascii_lowercase();
    names.any(|name| text.contains(name))
}

fn fencing(kind: FencingKind) -> Fencing {
    match kind {
        FencingKind::PidNamespace => Fencing::PidNamespace,
        FencingKind::Cgroup => Fencing::Cgroup,
        FencingKind::BestEffort => Fencing::BestEffort,
    }
}
