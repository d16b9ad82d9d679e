//! Starts, reattaches to and kills the simulated process tree: guard and postmaster.

use std::time::Duration;

use quorate_agent::driver::{AttachedTree, Error, ExitProof, ProcessTree, StartMode, StartedTree};
use quorate_agent::steps::following::FollowProgress;
use quorate_domain::state::observation::Fencing;
use quorate_host::runtime;
use quorate_types::lock::MutexExt;
use quorate_types::{BootTime, GuardId, Timeline};
use quorate_world::exec;
use quorate_world::pg::DataDir;
use quorate_world::pg::guard::ArmError;

use super::machine::{Machine, MachineState, TreeStatus, timed_out};
use super::settings::ConfiguredRole;
use super::{DriverCache, SimDatabase};
use crate::Rt;
use crate::raft::AsyncRuntime as _;

/// Timeout for the proof that a process tree is empty.
const EXIT_PROOF_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the guard's response.
const GUARD_TIMEOUT: Duration = Duration::from_secs(1);
/// Time from a kill until no process is left, in microseconds. Real measurements gave 14 to 22 ms.
const KILL_LATENCY_US: (u64, u64) = (8_000, 22_000);

/// Removes history files that a starting server would adopt although it has no WAL of their
/// timelines, as production does.
fn remove_unwritten(dir: &mut DataDir) -> Vec<Timeline> {
    let own = dir.control.newest_timeline();
    let mut newest = dir.histories.newest(own);
    let mut removed = Vec::new();
    while newest > own && dir.wal.on_timeline(newest).is_none() {
        dir.histories.remove(newest);
        removed.push(newest);
        newest.0 -= 1;
    }
    removed
}

fn guard_id(inner: &MachineState) -> Option<GuardId> {
    inner.host.guard().map(|g| g.id.clone())
}

impl SimDatabase {
    /// Returns the attached guard, or an error if its tree is not running.
    pub(super) fn running(&self) -> Result<GuardId, Error> {
        let running = *self.tree.borrow() == ProcessTree::Running;
        let guard = self.memory().guard.clone().filter(|_| running);
        guard.ok_or_else(|| Error::Failed("PostgreSQL does not run".to_owned()))
    }

    pub(super) fn ensure_not_running(&self) -> Result<(), Error> {
        match self.memory().guard {
            Some(_) => Err(Error::Failed("a process tree is there".to_owned())),
            None => Ok(()),
        }
    }

    /// Attaches to the guard and publishes the status of its tree from now on.
    fn adopt(&self, guard: GuardId) {
        let mut status = self.machine.lock().tree.subscribe();
        self.memory().guard = Some(guard.clone());
        self.tree.send_replace(ProcessTree::Running);
        let (tree, memory) = (self.tree.clone(), self.shared_memory());
        // The task exits with the tree.
        drop(Rt::spawn(async move {
            let exited = status.wait_for(|status| *status != TreeStatus::Running).await;
            let how = match &exited {
                Ok(TreeStatus::Ended { how }) => how.clone(),
                _ => "the guard is lost".to_owned(),
            };
            tree.send_if_modified(|now| {
                let current = memory.lock_unpoisoned().guard.as_ref() == Some(&guard);
                let running = *now == ProcessTree::Running && current;
                if running {
                    *now = ProcessTree::Exiting { how };
                }
                running
            });
        }));
    }

    /// Waits for the guard to respond. A stopped guard times out.
    pub(super) async fn wait_for_guard(&self) -> Result<(), Error> {
        self.machine.lag((60, 600)).await;
        let responds = || self.machine.lock().host.guard().is_none_or(|g| g.responsive);
        if responds() {
            return Ok(());
        }
        Rt::sleep(GUARD_TIMEOUT).await;
        if responds() { Ok(()) } else { Err(timed_out("the guard's answer", GUARD_TIMEOUT)) }
    }

    pub(super) async fn reattach(&self) -> Result<Result<AttachedTree, ExitProof>, Error> {
        let response = self.wait_for_guard().await;
        let (guard, alive, kill_at) = {
            let inner = self.machine.lock();
            let guard = inner.host.guard().cloned();
            let running = inner.host.server.run().is_some_and(|run| run.postmaster.alive);
            let kill_at = guard.as_ref().and_then(|g| g.kill_at);
            (guard.map(|g| g.id), running && response.is_ok(), kill_at)
        };
        match guard {
            Some(id) if alive => {
                let run = self.machine.lock().files.run(&id);
                {
                    let mut memory = self.memory();
                    *memory = DriverCache { guard: None, ..DriverCache::default() };
                    memory.following = run.as_ref().and_then(|run| {
                        FollowProgress::from_run_role(&run.role, self.machine.monotonic_now())
                    });
                }
                self.adopt(id.clone());
                let fencing = Fencing::PidNamespace;
                Ok(Ok(AttachedTree { guard: id, fencing, kill_at, run }))
            }
            Some(id) => {
                // Only remnants are left. A tree that has started to exit is never resumed.
                self.memory().guard = Some(id);
                self.kill().await?;
                Ok(Err(self.prove_empty().await?))
            }
            None => Ok(Err(self.prove_without_guard().await?)),
        }
    }

    pub(super) async fn start(&self, mode: &StartMode) -> Result<StartedTree, Error> {
        self.ensure_not_running()?;
        let (role, following) = match mode {
            StartMode::Sealed { promise } => (ConfiguredRole::Sealed(*promise), None),
            StartMode::Following(duty) => {
                let following =
                    FollowProgress::new(duty.streams_from().1, self.machine.monotonic_now());
                (ConfiguredRole::Standby(duty, false), Some(following))
            }
        };
        self.machine.lag((8_000, 40_000)).await;
        self.machine.write_disk(true).await?;
        let settings = self.settings(&role);
        {
            let mut inner = self.machine.lock();
            let expected = inner.files.record().and_then(|r| r.system_id);
            if let Some(reason) = &inner.files.incomplete {
                return Err(Error::Failed(format!("it cannot be started: {reason}")));
            }
            let disk = inner.host.server.env().disk;
            let Some(dir) = inner.host.server.dir_mut() else {
                return Err(Error::Failed("there is no data directory".to_owned()));
            };
            let found = dir.control.system_id;
            if let Some(expected) = expected.filter(|e| *e != found) {
                return Err(Error::Failed(format!("{found} is not of this cluster {expected}")));
            }
            if disk.full {
                return Err(Error::Host("No space left on device".to_owned()));
            }
            let removed = remove_unwritten(dir);
            dir.conf = settings.clone();
            // PostgreSQL never starts as a primary.
            dir.standby_signal = true;
            drop(inner);
            if !removed.is_empty() {
                self.machine
                    .trace(|| format!("removed history files of unused timelines {removed:?}"));
            }
        }
        self.forget_tree();
        if let StartMode::Following(duty) = mode {
            self.record_followed_epoch(duty);
        }
        {
            let mut memory = self.memory();
            memory.only_sealed = following.is_none();
            memory.following = following;
            memory.installed = Some(settings);
        }
        // The guard is spawned, and starts the init and the postmaster.
        self.machine.lag((10_000, 50_000)).await;
        let started_us = (exec::now() / 1_000) as i64;
        let started = self.machine.with(|inner, now| {
            let id = GuardId::from_bytes(exec::with_rng(self.machine.id(), |rng| {
                let (a, b) = (rng.draw(), rng.draw());
                let mut bytes = [0; 16];
                bytes[..8].copy_from_slice(&a.to_le_bytes());
                bytes[8..].copy_from_slice(&b.to_le_bytes());
                bytes
            }));
            inner.out_of_space = false;
            inner.has_agent_session = false;
            inner.files.ran = true;
            let started = inner.host.start(now, id.clone(), started_us);
            if started.is_ok() {
                inner.tree.send_replace(TreeStatus::Running);
            }
            started.map(|()| id)
        });
        match started {
            Ok(guard) => {
                self.machine.trace(|| format!("PostgreSQL starts under {guard:?}"));
                self.machine.record_start(&guard);
                self.adopt(guard.clone());
                Ok(StartedTree { guard, fencing: Fencing::PidNamespace })
            }
            Err(reason) => {
                // Attach to the guard anyway, so that the proof covers any remaining processes.
                let guard = guard_id(&self.machine.lock());
                self.memory().guard = guard;
                self.tree.send_replace(ProcessTree::Exiting { how: reason.clone() });
                self.kill().await?;
                self.prove_empty().await?;
                Err(Error::Host(reason))
            }
        }
    }

    /// Moves the deadline of the kernel's timer.
    pub(super) async fn arm(&self, guard: &GuardId, at: BootTime) -> Result<(), Error> {
        if self.memory().guard.as_ref() != Some(guard) {
            return Err(Error::Failed(format!("no process tree of {guard:?} is there")));
        }
        self.wait_for_guard().await?;
        match self.machine.with(|inner, _| inner.host.arm(guard, at)) {
            // A later renewal has overtaken this one.
            Ok(()) | Err(ArmError::Backwards) => Ok(()),
            Err(reason) => Err(Error::Failed(reason.to_string())),
        }
    }

    /// Kills the tree through the guard, or kills the guard too if it does not respond.
    pub(super) async fn kill(&self) -> Result<(), Error> {
        if self.memory().guard.is_none() {
            return Ok(());
        }
        self.machine.lag((60, 600)).await;
        self.machine.with(|inner, _| {
            if inner.host.guard().is_some_and(|g| g.responsive) {
                inner.host.kill();
            } else {
                inner.host.kill_guard();
            }
        });
        Ok(())
    }

    pub(super) async fn prove_empty(&self) -> Result<ExitProof, Error> {
        if self.memory().guard.is_none() {
            let proof = self.prove_without_guard().await?;
            self.tree.send_replace(ProcessTree::None);
            return Ok(proof);
        }
        self.machine.lag(KILL_LATENCY_US).await;
        let gone = |server: &quorate_world::pg::Server, _| server.run().is_none().then_some(());
        if self.machine.until(EXIT_PROOF_TIMEOUT, gone).await.is_none() {
            return Err(timed_out("the end of the process tree", EXIT_PROOF_TIMEOUT));
        }
        self.release_guard();
        Ok(ExitProof::Proven)
    }

    fn release_guard(&self) {
        self.machine.with(|inner, _| {
            inner.host.dismiss();
            inner.tree.send_replace(TreeStatus::Empty);
        });
        self.memory().guard = None;
        self.forget_tree();
        self.tree.send_replace(ProcessTree::None);
    }

    /// Proves the tree empty without a guard to query. The guard's file shows whether anything ever
    /// ran.
    async fn prove_without_guard(&self) -> Result<ExitProof, Error> {
        self.machine.lag((200, 2_000)).await;
        let (ran, runs) = {
            let inner = self.machine.lock();
            (inner.files.ran, inner.host.server.run().is_some())
        };
        if runs {
            // The guard is dead, so its tree must be dead too.
            self.machine.with(|inner, _| inner.host.kill());
            self.machine.lag(KILL_LATENCY_US).await;
        }
        Ok(if ran { ExitProof::Proven } else { ExitProof::Assumed })
    }

    /// Waits up to `wait` for the postmaster to exit. Returns whether it did.
    pub(super) async fn ends_within(&self, wait: Duration) -> bool {
        let mut tree = self.tree.subscribe();
        runtime::first_of(vec![
            Box::pin(async { tree.wait_for(|t| *t != ProcessTree::Running).await.is_ok() })
                as runtime::Boxed<'_, _>,
            Box::pin(async {
                Rt::sleep(wait).await;
                false
            }),
        ])
        .await
    }

    /// Kills the tree and waits for the postmaster to exit.
    pub(super) async fn kill_and_wait(&self) -> Result<(), Error> {
        self.kill().await?;
        match self.ends_within(EXIT_PROOF_TIMEOUT).await {
            true => Ok(()),
            false => Err(timed_out("the end of the postmaster", EXIT_PROOF_TIMEOUT)),
        }
    }
}

impl Machine {
    /// Checks whether the guard's process tree is running, for an outside observer.
    pub fn is_running(&self) -> bool {
        self.lock().host.server.run().is_some()
    }
}
