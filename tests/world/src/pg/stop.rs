//! Shutdown and crashes of a simulated server: clean shutdown, signals and host crashes.

use quorate_types::{BootTime, Lsn, Timeline};

use super::base::Event;
use super::checkpoint::Work;
use super::directory::{DataDir, State};
use super::sender::SenderState;
use super::server::{NOTHING, Phase, Server, Shadow};

/// Shutdown mode, as in `pg_ctl stop`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Waits for clients to disconnect (SIGTERM).
    Smart,
    /// Terminates sessions and shuts down cleanly (SIGINT).
    Fast,
    /// Exits without a checkpoint (SIGQUIT).
    Immediate,
}

/// Progress of a clean shutdown.
#[derive(Debug, Clone)]
pub struct Stopping {
    mode: Mode,
    /// Whether all sessions have ended and the shutdown checkpoint has started.
    begun: bool,
    /// Whether the shutdown checkpoint has completed.
    pub(super) checkpointed: bool,
}

/// How much unflushed WAL survives a host crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tail {
    /// Number of surviving records; the next one is torn.
    pub records: usize,
}

impl Tail {
    /// No unflushed record survives.
    pub const NONE: Tail = Tail { records: 0 };
    /// All unflushed records survive.
    pub const ALL: Tail = Tail { records: usize::MAX };
}

impl Server {
    /// Requests a shutdown. Has no effect if no postmaster is running.
    pub fn stop(&mut self, now: BootTime, mode: Mode) {
        let Some(run) = &mut self.run else { return };
        if !run.postmaster.alive || self.stopped.all || self.stopped.postmaster {
            return;
        }
        if mode == Mode::Immediate {
            return self.end("received immediate shutdown request", false);
        }
        match &mut run.phase {
            // The startup process exits before it has read anything (`StartupProcShutdownHandler`),
            // and no checkpointer exists yet that could record where recovery should start.
            Phase::Starting { .. } => return self.end("the database system is shut down", false),
            Phase::Stopping(stopping) => stopping.mode = mode,
            phase => *phase = Phase::Stopping(Stopping { mode, begun: false, checkpointed: false }),
        }
        self.tick(now);
    }

    /// Advances a shutdown, or the exit of orphaned processes. Returns whether it made progress.
    pub(super) fn step_stop(&mut self, now: BootTime) -> bool {
        let Some(run) = &self.run else { return false };
        if !run.postmaster.alive {
            return self.step_orphans(now);
        }
        let Phase::Stopping(stopping) = &run.phase else { return false };
        let (mode, begun, checkpointed) = (stopping.mode, stopping.begun, stopping.checkpointed);
        if !begun {
            if mode == Mode::Smart && !run.sessions.is_empty() {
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
            live.end_receiver(true);
            if live.run.startup.as_ref().is_some_and(|s| s.promotion.is_some()) {
                live.run.startup.iter_mut().for_each(|s| s.promotion = None);
            }
            if let Phase::Stopping(stopping) = &mut live.run.phase {
                stopping.begun = true;
            }
            live.run.upstream = None;
            live.begin_checkpoint(Work::Shutdown, true);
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
            self.end("the database system is shut down", false);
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
        let (dice, span) = (&mut self.env.dice, self.env.pace.orphan);
        let mut ends = || Some(now.plus(dice.within(span)));
        run.sessions.values_mut().for_each(|s| s.orphan_ends = ends());
        // The other processes are waiting most of the time, so they notice immediately.
        run.senders.values_mut().for_each(|s| s.orphan_ends = Some(now));
        run.orphan_ends = Some(now);
        let how = "the postmaster was killed".to_owned();
        self.env.out.push(Event::Ended { how });
        self.tick(now);
    }

    /// Checks whether a stopped process that would otherwise exit keeps the server's shared memory
    /// attached.
    pub(super) fn holds_memory(&self) -> bool {
        let stopped = self.stopped;
        let receives = self.run.as_ref().is_some_and(|run| run.receiver.is_some());
        stopped.checkpointer || stopped.walwriter || (stopped.receiver && receives)
    }

    fn step_orphans(&mut self, now: BootTime) -> bool {
        let Some(run) = &self.run else { return false };
        let rest = run.orphan_ends.is_some_and(|at| at <= now);
        if rest && !self.holds_memory() && run.sessions.is_empty() && run.senders.is_empty() {
            self.end("the last process has ended", false);
            return true;
        }
        let recovers = run.startup.is_some() && !run.startup_ended;
        if rest && (recovers || run.receiver.is_some()) {
            let Some(mut live) = self.live(now) else { return false };
            if live.awaits_receiver() {
                return false;
            }
            live.end_receiver(true);
            live.run.upstream = None;
            if let Some(run) = &mut self.run {
                run.startup_ended = true;
            }
            return true;
        }
        false
    }

    /// Sends SIGKILL to one child process. Shared memory may be corrupt, so all processes exit.
    /// With `restart_after_crash`, the server then restarts automatically.
    pub fn crash_backend(&mut self, now: BootTime) {
        let Some(run) = &self.run else { return };
        let again = run.postmaster.conf.restart_after_crash && run.postmaster.alive;
        let started_us = run.postmaster.started_us;
        self.end("a server process was terminated by signal 9", false);
        if again {
            // The postmaster itself did not exit.
            self.env.out.retain(|e| !matches!(e, Event::Ended { .. } | Event::Empty));
            if let Err(why) = self.start(now, started_us) {
                self.env.say(why);
            }
            self.tick(now);
        }
    }

    /// Sends SIGKILL to every process, as when the PID namespace dies.
    pub fn kill_all(&mut self) {
        self.end("every process was killed", false);
    }

    /// Crashes the host without notifying peers. Unflushed WAL is lost, except for `tail`. So is
    /// anything that a disk which ignores fsync reported as flushed.
    pub fn crash(&mut self, tail: Tail) {
        let known = self.run.as_ref().filter(|run| run.log.known);
        let at = known.map(|run| (run.log.timeline, run.log.flushed));
        self.end("the machine went down", true);
        let Some(dir) = &mut self.dir else { return };
        if let Some((timeline, flushed)) = at {
            cut(dir, timeline, flushed, tail);
        }
        if let Some(shadow) = self.shadow.take() {
            if shadow.end < NOTHING {
                let newer = dir.wal.logs().any(|(t, _)| t > shadow.timeline);
                let tail = if newer { Tail::NONE } else { tail };
                cut(dir, shadow.timeline, shadow.end, tail);
                dir.wal.retain(|t| t <= shadow.timeline);
                dir.histories.retain(|t| t <= shadow.timeline);
            }
            if let Some(files) = shadow.files {
                (dir.control, dir.pages) = *files;
                if dir.control.state != State::InProduction {
                    dir.standby_signal = true;
                }
            }
        }
        if self.env.disk.lies {
            self.shadow = Some(Shadow { timeline: Timeline(u32::MAX), end: NOTHING, files: None });
        }
    }
}

fn cut(dir: &mut DataDir, timeline: Timeline, flushed: Lsn, tail: Tail) {
    let Some(log) = dir.wal.log(timeline) else { return };
    let behind = log.behind(flushed);
    let end = match behind.get(tail.records) {
        Some(torn) => torn.start,
        None => return,
    };
    dir.wal.cut(timeline, end);
}
