//! Shutdown and crashes of a simulated server: clean shutdown, signals and host crashes.

use quorate_types::{BootTime, Lsn, Timeline};

use super::checkpoint::CheckpointKind;
use super::data_dir::{DataDir, DbState};
use super::server::{NO_WAL_AT_RISK, PersistedState, Server, ServerPhase};
use super::types::ServerEvent;
use super::walsender::SenderState;

/// Shutdown mode, as in `pg_ctl stop`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShutdownMode {
    /// Waits for clients to disconnect (SIGTERM).
    Smart,
    /// Terminates sessions and shuts down cleanly (SIGINT).
    Fast,
    /// Exits without a checkpoint (SIGQUIT).
    Immediate,
}

/// Progress of a clean shutdown.
#[derive(Debug, Clone)]
pub struct ShutdownProgress {
    mode: ShutdownMode,
    /// Whether all sessions have ended and the shutdown checkpoint has started.
    checkpoint_started: bool,
    /// Whether the shutdown checkpoint has completed.
    pub(super) checkpointed: bool,
}

/// How much unflushed WAL survives a host crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SurvivingTail {
    /// Number of surviving records; the next one is torn.
    pub records: usize,
}

impl SurvivingTail {
    /// No unflushed record survives.
    pub const NONE: SurvivingTail = SurvivingTail { records: 0 };
    /// All unflushed records survive.
    pub const ALL: SurvivingTail = SurvivingTail { records: usize::MAX };
}

impl Server {
    /// Requests a shutdown. Has no effect if no postmaster is running.
    pub fn stop(&mut self, now: BootTime, mode: ShutdownMode) {
        let Some(run) = &mut self.run else { return };
        if !run.postmaster.alive || self.stopped.all || self.stopped.postmaster {
            return;
        }
        if mode == ShutdownMode::Immediate {
            return self.exit_all("received immediate shutdown request", false);
        }
        match &mut run.phase {
            // The startup process exits before it has read anything (`StartupProcShutdownHandler`),
            // and no checkpointer exists yet that could record where recovery should start.
            ServerPhase::Starting { .. } => {
                return self.exit_all("the database system is shut down", false);
            }
            ServerPhase::Stopping(stopping) => stopping.mode = mode,
            phase => {
                *phase = ServerPhase::Stopping(ShutdownProgress {
                    mode,
                    checkpoint_started: false,
                    checkpointed: false,
                })
            }
        }
        self.tick(now);
    }

    /// Advances a shutdown, or the exit of orphaned processes. Returns whether it made progress.
    pub(super) fn step_shutdown(&mut self, now: BootTime) -> bool {
        let Some(run) = &self.run else { return false };
        if !run.postmaster.alive {
            return self.step_orphans(now);
        }
        let ServerPhase::Stopping(stopping) = &run.phase else { return false };
        let (mode, checkpoint_started, checkpointed) =
            (stopping.mode, stopping.checkpoint_started, stopping.checkpointed);
        if !checkpoint_started {
            if mode == ShutdownMode::Smart && !run.sessions.is_empty() {
                return false;
            }
            let Some(mut live) = self.live(now) else { return false };
            let sessions: Vec<_> = live.run.sessions.keys().copied().collect();
            for pid in &sessions {
                live.terminate(*pid);
            }
            if !live.run.sessions.is_empty() {
                // A backend in the middle of a flush exits after it.
                return false;
            }
            if live.awaits_receiver() {
                return false;
            }
            live.terminate_receiver(true);
            if live.run.startup.as_ref().is_some_and(|s| s.promotion.is_some()) {
                live.run.startup.iter_mut().for_each(|s| s.promotion = None);
            }
            if let ServerPhase::Stopping(stopping) = &mut live.run.phase {
                stopping.checkpoint_started = true;
            }
            live.run.upstream = None;
            live.begin_checkpoint(CheckpointKind::Shutdown, true);
            return true;
        }
        if !checkpointed {
            return false;
        }
        let Some(mut live) = self.live(now) else { return false };
        let drained: Vec<_> = live
            .run
            .senders
            .iter()
            .filter(|(_, s)| s.state == SenderState::Startup || s.state == SenderState::Stopping)
            .filter(|(_, s)| live.is_drained(s))
            .map(|(pid, _)| *pid)
            .collect();
        for pid in &drained {
            live.drop_sender(*pid, true);
        }
        if live.run.senders.is_empty() {
            self.exit_all("the database system is shut down", false);
            return true;
        }
        !drained.is_empty()
    }

    /// Sends SIGKILL to the postmaster only. Busy backends continue until they next wait, for a
    /// command or for standbys, and notice its death there.
    pub fn kill_postmaster(&mut self, now: BootTime) {
        let Some(run) = &mut self.run else { return };
        if !run.postmaster.alive {
            return;
        }
        run.postmaster.alive = false;
        let (dice, span) = (&mut self.env.rng, self.env.latencies.orphan);
        let mut ends = || Some(now.plus(dice.duration_in(span)));
        run.sessions.values_mut().for_each(|s| s.orphan_exit_at = ends());
        // The other processes are waiting most of the time, so they notice immediately.
        run.senders.values_mut().for_each(|s| s.orphan_exit_at = Some(now));
        run.orphan_exit_at = Some(now);
        let reason = "the postmaster was killed".to_owned();
        self.env.events.push(ServerEvent::PostmasterExited { cause: reason });
        self.tick(now);
    }

    /// Checks whether a stopped process that would otherwise exit keeps the server's shared memory
    /// attached.
    pub(super) fn holds_shared_memory(&self) -> bool {
        let stopped = self.stopped;
        let receives = self.run.as_ref().is_some_and(|run| run.receiver.is_some());
        stopped.checkpointer || stopped.walwriter || (stopped.receiver && receives)
    }

    fn step_orphans(&mut self, now: BootTime) -> bool {
        let Some(run) = &self.run else { return false };
        let rest = run.orphan_exit_at.is_some_and(|at| at <= now);
        if rest && !self.holds_shared_memory() && run.sessions.is_empty() && run.senders.is_empty()
        {
            self.exit_all("the last process has ended", false);
            return true;
        }
        let recovers = run.startup.is_some() && !run.startup_exited;
        if rest && (recovers || run.receiver.is_some()) {
            let Some(mut live) = self.live(now) else { return false };
            if live.awaits_receiver() {
                return false;
            }
            live.terminate_receiver(true);
            live.run.upstream = None;
            if let Some(run) = &mut self.run {
                run.startup_exited = true;
            }
            return true;
        }
        false
    }

    /// Sends SIGKILL to one child process. Shared memory may be corrupt, so all processes exit.
    /// With `restart_after_crash`, the server then restarts automatically.
    pub fn crash_backend(&mut self, now: BootTime) {
        let Some(run) = &self.run else { return };
        let restarts = run.postmaster.conf.restart_after_crash && run.postmaster.alive;
        let started_us = run.postmaster.started_us;
        self.exit_all("a server process was terminated by signal 9", false);
        if restarts {
            // The postmaster itself did not exit.
            self.env.events.retain(|e| {
                !matches!(e, ServerEvent::PostmasterExited { .. } | ServerEvent::AllExited)
            });
            if let Err(reason) = self.start(now, started_us) {
                self.env.log(reason);
            }
            self.tick(now);
        }
    }

    /// Sends SIGKILL to every process, as when the PID namespace dies.
    pub fn kill_all(&mut self) {
        self.exit_all("every process was killed", false);
    }

    /// Crashes the host without notifying peers. Unflushed WAL is lost, except for `tail`. So is
    /// anything that a disk which ignores fsync reported as flushed.
    pub fn crash(&mut self, tail: SurvivingTail) {
        let with_wal_end = self.run.as_ref().filter(|run| run.wal.end_found);
        let at = with_wal_end.map(|run| (run.wal.timeline, run.wal.flushed));
        self.exit_all("the machine went down", true);
        let Some(dir) = &mut self.dir else { return };
        if let Some((timeline, flushed)) = at {
            truncate_unflushed(dir, timeline, flushed, tail);
        }
        if let Some(persisted) = self.persisted.take() {
            if persisted.end < NO_WAL_AT_RISK {
                let newer = dir.wal.timelines().any(|(t, _)| t > persisted.timeline);
                let tail = if newer { SurvivingTail::NONE } else { tail };
                truncate_unflushed(dir, persisted.timeline, persisted.end, tail);
                dir.wal.retain(|t| t <= persisted.timeline);
                dir.histories.retain(|t| t <= persisted.timeline);
            }
            if let Some(files) = persisted.files {
                (dir.control, dir.pages) = *files;
                if dir.control.state != DbState::InProduction {
                    dir.standby_signal = true;
                }
            }
        }
        if self.env.disk.fake_sync {
            self.persisted = Some(PersistedState {
                timeline: Timeline(u32::MAX),
                end: NO_WAL_AT_RISK,
                files: None,
            });
        }
    }
}

fn truncate_unflushed(dir: &mut DataDir, timeline: Timeline, flushed: Lsn, tail: SurvivingTail) {
    let Some(log) = dir.wal.on_timeline(timeline) else { return };
    let unflushed = log.ending_after(flushed);
    let end = match unflushed.get(tail.records) {
        Some(torn) => torn.start,
        None => return,
    };
    dir.wal.truncate(timeline, end);
}
