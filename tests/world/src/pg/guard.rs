//! Simulated guard of a process tree, its kernel timer, and the host that both run on.
//!
//! Models the guarantees of the real guard: a `CLOCK_BOOTTIME` deadline after which no process of
//! the tree is left, whichever process is stopped or killed in the meantime; a unique ID for each
//! guard instance; and proof that all processes have exited.

use std::time::Duration;

use quorate_domain::mutant::{Mutant, without};
use quorate_types::{BootTime, GuardId};

use super::server::Server;
use super::shutdown::SurvivingTail;

/// One instance of the guard, which runs one process tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Guard {
    pub id: GuardId,
    /// Time at which the kernel kills the tree, if the timer is armed.
    pub kill_at: Option<BootTime>,
    /// Whether the guard process exists. Its tree dies with it.
    pub alive: bool,
    /// Whether the guard responds to requests. The kernel timer also fires while the guard is
    /// stopped.
    pub responsive: bool,
}

/// Reason why the guard rejects a deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ArmError {
    #[error("no process tree of that guard is there")]
    NoTree,
    #[error("the guard does not answer")]
    NoAnswer,
    #[error("a later deadline is armed")]
    Backwards,
}

/// A simulated machine that runs one server.
#[derive(Debug, Clone)]
pub struct SimHost {
    pub server: Server,
    /// The most recently started guard, until it is dismissed.
    guard: Option<Guard>,
    /// Boot counter.
    boot: u64,
}

impl SimHost {
    /// Creates a host on which nothing is running.
    pub fn new(server: Server) -> Self {
        Self { server, guard: None, boot: 0 }
    }

    /// Returns the most recently started guard, unless it was dismissed.
    pub fn guard(&self) -> Option<&Guard> {
        self.guard.as_ref()
    }

    /// Returns the boot counter, which increases with each crash of the host.
    pub fn boot(&self) -> u64 {
        self.boot
    }

    /// Starts a guard, and the server under it.
    ///
    /// # Errors
    /// A guard already exists, or the server exits immediately with this log message.
    pub fn start(&mut self, now: BootTime, id: GuardId, started_us: i64) -> Result<(), String> {
        if self.guard.is_some() || self.server.run().is_some() {
            return Err("a process tree is there already".to_owned());
        }
        self.guard = Some(Guard { id, kill_at: None, alive: true, responsive: true });
        self.server.start(now, started_us)
    }

    /// Arms or extends the kernel timer.
    ///
    /// # Errors
    /// See [`ArmError`].
    pub fn arm(&mut self, id: &GuardId, kill_at: BootTime) -> Result<(), ArmError> {
        let running = self.server.run().is_some_and(|run| run.postmaster.alive);
        let guard = self.guard.as_mut().filter(|g| g.id == *id && g.alive && running);
        let guard = guard.ok_or(ArmError::NoTree)?;
        if !guard.responsive {
            return Err(ArmError::NoAnswer);
        }
        if guard.kill_at.is_some_and(|armed| armed > kill_at) {
            return Err(ArmError::Backwards);
        }
        guard.kill_at = Some(kill_at);
        Ok(())
    }

    /// Returns the time of the host's next scheduled event.
    pub fn next_due(&self) -> Option<BootTime> {
        let running = self.server.run().is_some();
        let kill_at = self.guard.as_ref().and_then(|g| g.kill_at).filter(|_| running);
        [self.server.next_due(), kill_at].into_iter().flatten().min()
    }

    /// Runs everything that is due. The kernel timer fires first.
    pub fn tick(&mut self, now: BootTime) {
        if self.is_timer_expired(now) {
            self.kill();
        }
        self.server.tick(now);
    }

    /// Checks whether the kernel timer has expired. It kills the tree before anything else on the
    /// host runs, even after a suspend.
    pub fn is_timer_expired(&self, now: BootTime) -> bool {
        self.guard.as_ref().and_then(|g| g.kill_at).is_some_and(|at| at <= now)
    }

    /// Resumes the host after a suspend of length `slept`. `CLOCK_BOOTTIME` counts that time, so
    /// the kernel timer does not move.
    pub fn resume(&mut self, slept: Duration) {
        if without(Mutant::GuardCountsMonotonic)
            && let Some(at) = self.guard.as_mut().and_then(|g| g.kill_at.as_mut())
        {
            *at = at.plus(slept);
        }
    }

    /// Kills the process tree, including stopped processes.
    pub fn kill(&mut self) {
        self.server.kill_all();
    }

    /// Sends SIGKILL to the guard itself, which also kills its tree.
    pub fn kill_guard(&mut self) {
        if let Some(guard) = &mut self.guard {
            guard.alive = false;
        }
        self.kill();
    }

    /// Stops or continues the guard process.
    pub fn set_guard_responsive(&mut self, responsive: bool) {
        if let Some(guard) = &mut self.guard {
            guard.responsive = responsive;
        }
    }

    /// Dismisses the guard if all processes of its tree have exited. Returns whether they have.
    pub fn dismiss(&mut self) -> bool {
        let empty = self.server.run().is_none();
        if empty {
            self.guard = None;
        }
        empty
    }

    /// Crashes and reboots the host. All processes die, and no peer is notified.
    pub fn crash(&mut self, tail: SurvivingTail) {
        self.guard = None;
        self.boot += 1;
        self.server.crash(tail);
    }
}
