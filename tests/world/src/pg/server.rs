//! The simulated PostgreSQL [`Server`]: a data directory and the processes that run on it.
//!
//! Holds the public interface, WAL flushing, and the order in which the processes are stepped. Each
//! kind of process has its own module.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_types::{BootTime, Lsn, Timeline};

use super::checkpoint::Checkpointer;
use super::data_dir::{ControlFile, DataDir, Pages};
use super::replication_protocol::ReplicationMessage;
use super::session::BackendSession;
use super::settings::{Settings, Upstream};
use super::shutdown::ShutdownProgress;
use super::startup::StartupProcess;
use super::syncrep::SyncRep;
use super::types::{
    ConnId, DiskFaults, DurationRange, Pid, RequestOutcome, ServerEnv, ServerEvent,
    StoppedProcesses,
};
use super::wal::{RecordKind, WalRecord, Xid};
use super::walreceiver::WalReceiverProcess;
use super::walsender::WalSenderProcess;

/// `wal_writer_delay`: how long WAL that no commit waits for stays unflushed.
const WAL_WRITER_DELAY: DurationRange = DurationRange::millis(200, 200);

/// Lifecycle phase of a running server.
#[derive(Debug, Clone)]
pub enum ServerPhase {
    /// The postmaster is running, but recovery has not started.
    Starting {
        /// Time at which recovery starts.
        until: BootTime,
    },
    /// In recovery and not accepting connections.
    Recovering,
    /// Hot standby that accepts read-only queries.
    Standby,
    Primary,
    /// Shutting down cleanly.
    Stopping(ShutdownProgress),
}

/// State of the postmaster process.
#[derive(Debug, Clone)]
pub struct Postmaster {
    /// Whether the process exists. Without it no new process starts, and the others exit
    /// eventually.
    pub alive: bool,
    /// Settings as of the last reload. New child processes inherit them.
    pub conf: Arc<Settings>,
    /// Start time in microseconds since the Unix epoch.
    pub started_us: i64,
    /// Time at which the settings were last loaded.
    pub loaded_at: BootTime,
    pub(super) reload_at: Option<BootTime>,
}

/// A WAL flush in progress.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingFlush {
    pub upto: Lsn,
    /// Completion time; `None` while the disk hangs.
    pub at: Option<BootTime>,
}

/// Insert, write and flush LSNs of the server's WAL: generated WAL on a primary, received WAL on a
/// standby.
#[derive(Debug, Clone)]
pub struct WalPointers {
    pub timeline: Timeline,
    /// Last record in the WAL buffers.
    pub last: Option<WalRecord>,
    /// LSN up to which WAL was written to the operating system, and so survives a server crash.
    pub written: Lsn,
    /// LSN up to which the disk has reported WAL as flushed.
    pub flushed: Lsn,
    /// Whether recovery has found the end of WAL. Nothing is written before that.
    pub(super) end_found: bool,
    pub(super) flush_requested: Lsn,
    pub(super) flush: Option<PendingFlush>,
    pub(super) background_flush_at: Option<BootTime>,
}

impl WalPointers {
    /// Returns the insert LSN: the end of WAL in memory.
    pub fn inserted(&self) -> Lsn {
        self.last.map_or(self.written, |r| r.end.max(self.written))
    }
}

/// The processes of a running server, and their shared memory.
#[derive(Debug, Clone)]
pub struct ServerProcesses {
    pub postmaster: Postmaster,
    pub phase: ServerPhase,
    pub wal: WalPointers,
    pub pages: Pages,
    /// Rows of commits that wait for standbys and are not yet visible to other sessions.
    pub invisible_rows: BTreeMap<Xid, Vec<u64>>,
    /// Whether a transaction of a primary, or the startup process, keeps the catalog locked.
    pub(super) has_catalog_lock: bool,
    /// The startup process and its shared recovery state; `None` on a primary.
    pub startup: Option<StartupProcess>,
    /// Whether the startup process has exited after the postmaster died. The remaining processes
    /// still act as a standby, because the recovery flag is in shared memory.
    pub(super) startup_exited: bool,
    pub receiver: Option<WalReceiverProcess>,
    pub senders: BTreeMap<Pid, WalSenderProcess>,
    pub sessions: BTreeMap<Pid, BackendSession>,
    /// Wait queues of synchronous replication.
    pub sync: SyncRep,
    /// Timeline and LSN that the walreceiver last flushed, as reported through SQL.
    pub received: Option<(Timeline, Lsn)>,
    /// The upstream server in the settings that the startup process has loaded.
    pub(super) upstream: Option<Upstream>,
    /// Whether the last walreceiver exited because it reached the end of its timeline.
    pub(super) end_of_timeline: bool,
    pub(super) checkpointer: Checkpointer,
    /// Time at which the auxiliary processes notice that the postmaster has died.
    pub(super) orphan_exit_at: Option<BootTime>,
}

/// What a disk that ignores fsync has really persisted. A host crash reverts to this state.
#[derive(Debug, Clone)]
pub(super) struct PersistedState {
    /// Timeline of the WAL that is really persisted.
    pub timeline: Timeline,
    pub end: Lsn,
    /// The control file and rows that are really persisted, if they have changed since.
    pub files: Option<Box<(ControlFile, Pages)>>,
}

/// Sentinel end LSN: a disk that ignores fsync has not put any WAL at risk yet.
pub(super) const NO_WAL_AT_RISK: Lsn = Lsn(u64::MAX);

/// A simulated PostgreSQL server.
#[derive(Debug, Clone)]
pub struct Server {
    pub(super) env: ServerEnv,
    pub(super) dir: Option<DataDir>,
    pub(super) run: Option<ServerProcesses>,
    pub(super) stopped: StoppedProcesses,
    /// Messages that arrived while all processes were stopped; `None` is a connection close.
    pub(super) inbox: VecDeque<(ConnId, Option<ReplicationMessage>)>,
    pub(super) persisted: Option<PersistedState>,
}

/// Mutable view of a running server at one instant.
pub(super) struct RunningServer<'a> {
    pub now: BootTime,
    pub env: &'a mut ServerEnv,
    pub dir: &'a mut DataDir,
    pub run: &'a mut ServerProcesses,
    stopped: StoppedProcesses,
    persisted: &'a mut Option<PersistedState>,
}

impl RunningServer<'_> {
    pub(super) fn stopped_processes(&self) -> StoppedProcesses {
        self.stopped
    }

    /// Saves the persisted control file and rows of a disk that ignores fsync. Call before they
    /// change.
    pub(super) fn save_persisted_files(&mut self) {
        if let Some(persisted) = self.persisted
            && persisted.files.is_none()
        {
            persisted.files = Some(Box::new((self.dir.control.clone(), self.dir.pages.clone())));
        }
    }

    /// Records the LSN from which a disk that ignores fsync may lose WAL.
    pub(super) fn mark_persisted_wal_end(&mut self, timeline: Timeline, end: Lsn) {
        if let Some(persisted) = self.persisted
            && persisted.end == NO_WAL_AT_RISK
        {
            (persisted.timeline, persisted.end) = (timeline, end);
        }
    }

    /// Inserts a record into the WAL buffers.
    pub(super) fn append(&mut self, kind: RecordKind) -> WalRecord {
        let wal = &mut self.run.wal;
        let record = self.dir.wal.append(wal.last.as_ref(), wal.written, wal.timeline, kind);
        wal.last = Some(record);
        self.run.pages.apply(kind);
        let lazy = self.now.plus(WAL_WRITER_DELAY.min);
        wal.background_flush_at.get_or_insert(lazy);
        record
    }

    /// Requests a WAL flush up to `upto`.
    pub(super) fn request_flush(&mut self, upto: Lsn) {
        let wal = &mut self.run.wal;
        wal.flush_requested = wal.flush_requested.max(upto);
        if wal.flush.is_some() || wal.flush_requested <= wal.flushed {
            return;
        }
        let upto = wal.inserted();
        wal.written = upto;
        wal.background_flush_at = None;
        let latency =
            self.env.rng.duration_in(self.env.latencies.fsync) + self.env.disk.extra_flush_time;
        let at = (!self.env.disk.hung).then(|| self.now.plus(latency));
        self.run.wal.flush = Some(PendingFlush { upto, at });
    }

    fn step_flush(&mut self) -> Result<bool, String> {
        let now = self.now;
        let wal = &mut self.run.wal;
        let walwriter_active = !self.stopped.walwriter && self.run.startup.is_none();
        if walwriter_active && wal.background_flush_at.is_some_and(|at| at <= now) {
            wal.background_flush_at = None;
            let upto = wal.inserted();
            self.request_flush(upto);
            return Ok(true);
        }
        let Some(PendingFlush { upto, at: Some(at) }) = wal.flush else { return Ok(false) };
        // On a standby, the walreceiver does the flushing.
        if at > now || (self.stopped.receiver && self.run.receiver.is_some()) {
            return Ok(false);
        }
        if let Some(reason) = self.env.disk.write_error() {
            // Unflushed data may be lost, so PostgreSQL does not retry (`data_sync_retry`).
            return Err(format!("PANIC: {reason}"));
        }
        wal.flush = None;
        wal.flushed = wal.flushed.max(upto);
        let wanted = wal.flush_requested;
        self.on_commits_flushed();
        self.on_receiver_flush(upto);
        self.request_flush(wanted);
        Ok(true)
    }

    fn step_postmaster(&mut self) -> Result<bool, String> {
        let now = self.now;
        if let ServerPhase::Starting { until } = self.run.phase
            && until <= now
        {
            self.run.phase = ServerPhase::Recovering;
            self.begin_recovery()?;
            return Ok(true);
        }
        if self.run.postmaster.reload_at.is_some_and(|at| at <= now) {
            self.reload_all();
            return Ok(true);
        }
        Ok(false)
    }

    /// Reloads the configuration in the postmaster, and schedules a reload in each child after its
    /// own delay.
    fn reload_all(&mut self) {
        let (now, span) = (self.now, self.env.latencies.reload);
        let postmaster = &mut self.run.postmaster;
        postmaster.reload_at = None;
        postmaster.loaded_at = now;
        postmaster.conf = Arc::new(self.dir.conf.clone());
        let rng = &mut self.env.rng;
        let mut at = || Some(now.plus(rng.duration_in(span)));
        self.run.checkpointer.reload_at = at();
        if let Some(startup) = &mut self.run.startup {
            startup.conf_reload_at = at();
        }
        self.run.senders.values_mut().for_each(|s| s.reload_at = at());
        self.run.sessions.values_mut().for_each(|s| s.reload_at = at());
    }

    /// Runs one step of every process. An error terminates the server.
    pub(super) fn step(&mut self) -> Result<bool, String> {
        let mut progressed = false;
        if !self.stopped.postmaster && self.run.postmaster.alive {
            progressed |= self.step_postmaster()?;
        }
        progressed |= self.step_flush()?;
        progressed |= self.step_startup()?;
        if !self.stopped.receiver {
            progressed |= self.step_receiver();
        }
        let pids: Vec<Pid> = self.run.senders.keys().copied().collect();
        for pid in pids {
            progressed |= self.step_sender(pid);
        }
        let pids: Vec<Pid> = self.run.sessions.keys().copied().collect();
        for pid in pids {
            progressed |= self.step_session(pid);
        }
        if !self.stopped.checkpointer {
            progressed |= self.step_checkpointer();
        }
        Ok(progressed)
    }
}

impl Server {
    /// Creates a server without a data directory. `number` is unique within the simulation; `seed`
    /// determines its random choices.
    pub fn new(number: u32, seed: u64) -> Self {
        let env = ServerEnv::new(number, seed);
        let (stopped, inbox) = (StoppedProcesses::default(), VecDeque::new());
        Self { env, dir: None, run: None, stopped, inbox, persisted: None }
    }

    pub fn dir(&self) -> Option<&DataDir> {
        self.dir.as_ref()
    }

    /// Returns the data directory for direct changes. While the server runs, change only settings
    /// and files.
    pub fn dir_mut(&mut self) -> Option<&mut DataDir> {
        self.dir.as_mut()
    }

    /// Replaces the data directory. The server must not be running.
    pub fn set_dir(&mut self, dir: Option<DataDir>) -> Option<DataDir> {
        self.persisted = None;
        std::mem::replace(&mut self.dir, dir)
    }

    /// Returns the server's processes, if it is running.
    pub fn run(&self) -> Option<&ServerProcesses> {
        self.run.as_ref()
    }

    /// Returns the server's environment: number, latencies and disk behavior.
    pub fn env(&self) -> &ServerEnv {
        &self.env
    }

    /// Returns the environment for changes. For the disk, use [`Server::set_disk`].
    pub fn env_mut(&mut self) -> &mut ServerEnv {
        &mut self.env
    }

    /// Takes the events emitted since the last call.
    pub fn take_events(&mut self) -> Vec<ServerEvent> {
        std::mem::take(&mut self.env.events)
    }

    /// Returns which processes are stopped.
    pub fn stopped(&self) -> StoppedProcesses {
        self.stopped
    }

    /// Stops or continues processes, like SIGSTOP and SIGCONT.
    pub fn set_stopped(&mut self, now: BootTime, stopped: StoppedProcesses) {
        if self.run.is_none() {
            return;
        }
        self.stopped = stopped;
        if !stopped.receiver {
            self.with_running(now, |live| {
                if live.run.receiver.as_ref().is_some_and(|r| r.exit_requested) {
                    live.terminate_receiver(true);
                }
            });
        }
        // Messages whose recipient is still stopped are queued again, in the same order.
        for (conn, message) in std::mem::take(&mut self.inbox) {
            match message {
                Some(message) => self.receive(now, conn, message),
                None => self.on_connection_closed(now, conn),
            }
        }
        self.tick(now);
    }

    pub fn set_disk(&mut self, now: BootTime, disk: DiskFaults) {
        let before = std::mem::replace(&mut self.env.disk, disk);
        if disk.fake_sync && !before.fake_sync {
            let (timeline, end) = match (&self.run, &self.dir) {
                (Some(run), _) => (run.wal.timeline, run.wal.flushed),
                (None, _) => (Timeline(u32::MAX), NO_WAL_AT_RISK),
            };
            self.persisted = Some(PersistedState { timeline, end, files: None });
        } else if !disk.fake_sync {
            self.persisted = None;
        }
        let latency = self.env.rng.duration_in(self.env.latencies.fsync);
        if let Some(flush) = self.run.as_mut().and_then(|r| r.wal.flush.as_mut()) {
            flush.at = (!disk.hung).then(|| flush.at.unwrap_or(now.plus(latency)));
        }
    }

    pub(super) fn live(&mut self, now: BootTime) -> Option<RunningServer<'_>> {
        let stopped = self.stopped;
        let Self { env, dir, run, persisted, .. } = self;
        Some(RunningServer { now, env, dir: dir.as_mut()?, run: run.as_mut()?, stopped, persisted })
    }

    /// Starts the postmaster with the settings in the configuration files.
    ///
    /// # Errors
    /// The log message of a server that exits immediately.
    pub fn start(&mut self, now: BootTime, started_us: i64) -> Result<(), String> {
        if self.run.is_some() {
            return Err("FATAL: pre-existing shared memory block is still in use".to_owned());
        }
        let Some(dir) = &mut self.dir else {
            return Err("FATAL: there is no data directory".to_owned());
        };
        for slot in dir.slots.values_mut() {
            slot.restart_lsn = slot.saved_restart_lsn;
        }
        let conf = Arc::new(dir.conf.clone());
        let until = self.env.after(now, self.env.latencies.start);
        let until = self.env.after(until, self.env.latencies.recover);
        let wal = WalPointers {
            timeline: dir.control.timeline,
            last: None,
            written: Lsn(0),
            flushed: Lsn(0),
            end_found: false,
            flush_requested: Lsn(0),
            flush: None,
            background_flush_at: None,
        };
        let checkpointer = Checkpointer {
            conf: conf.clone(),
            reload_at: None,
            running: None,
            waiting: Vec::new(),
            next_at: now.plus(conf.checkpoint_timeout),
        };
        let postmaster = Postmaster {
            alive: true,
            conf: conf.clone(),
            started_us,
            loaded_at: now,
            reload_at: None,
        };
        self.run = Some(ServerProcesses {
            postmaster,
            phase: ServerPhase::Starting { until },
            wal,
            pages: Pages::default(),
            invisible_rows: BTreeMap::new(),
            has_catalog_lock: false,
            startup: None,
            startup_exited: false,
            receiver: None,
            senders: BTreeMap::new(),
            sessions: BTreeMap::new(),
            sync: SyncRep::default(),
            received: None,
            upstream: conf.primary.clone(),
            end_of_timeline: false,
            checkpointer,
            orphan_exit_at: None,
        });
        if let Some(mut live) = self.live(now) {
            live.update_sync_standbys_defined();
        }
        Ok(())
    }

    /// Returns the time of the next scheduled event, assuming no input before then.
    pub fn next_due(&self) -> Option<BootTime> {
        let run = self.run.as_ref()?;
        if self.stopped.all {
            return None;
        }
        let postmaster = run.postmaster.alive && !self.stopped.postmaster;
        let starting = match run.phase {
            ServerPhase::Starting { until } if postmaster => Some(until),
            _ => None,
        };
        // Replay has ended if the server is shutting down or its startup process has exited.
        let replay_ended = matches!(run.phase, ServerPhase::Stopping(_)) || run.startup_exited;
        let primary = run.startup.is_none();
        // The auxiliary processes wait for sessions and walsenders to exit.
        let no_clients = run.sessions.is_empty() && run.senders.is_empty();
        let flush_blocked = self.stopped.receiver && run.receiver.is_some();
        let awaits_receiver = run.receiver.as_ref().is_some_and(|r| r.exit_requested);
        let mut times = vec![
            starting,
            run.postmaster.reload_at.filter(|_| postmaster),
            run.wal.flush.and_then(|f| f.at).filter(|_| !flush_blocked),
            run.wal.background_flush_at.filter(|_| primary && !self.stopped.walwriter),
            run.startup
                .as_ref()
                .filter(|_| !awaits_receiver && !replay_ended)
                .and_then(StartupProcess::next_due),
            run.receiver
                .as_ref()
                .filter(|_| !self.stopped.receiver)
                .map(WalReceiverProcess::next_due),
            run.orphan_exit_at.filter(|_| no_clients && !self.holds_shared_memory()),
        ];
        if !self.stopped.checkpointer {
            times.push(run.checkpointer.next_due());
        }
        times.extend(run.senders.values().map(WalSenderProcess::next_due));
        times.extend(run.sessions.values().map(BackendSession::next_due));
        times.into_iter().flatten().min()
    }

    /// Runs everything that is due at `now`.
    pub fn tick(&mut self, now: BootTime) {
        while !self.stopped.all {
            let Some(mut live) = self.live(now) else { return };
            let progressed = match live.step() {
                Ok(progressed) => progressed,
                Err(reason) => {
                    self.exit_all(&reason, false);
                    return;
                }
            };
            if !self.step_shutdown(now) && !progressed {
                return;
            }
        }
    }

    /// Applies `act` to the running server, then runs whatever has become due.
    pub(super) fn with_running<T>(
        &mut self,
        now: BootTime,
        act: impl FnOnce(&mut RunningServer<'_>) -> T,
    ) -> Option<T> {
        let result = self.live(now).map(|mut live| act(&mut live));
        self.tick(now);
        result
    }

    /// Terminates all processes at once, losing the WAL buffers. With `silent`, peers are not
    /// notified, because the host itself is down.
    pub(super) fn exit_all(&mut self, reason: &str, silent: bool) {
        let Some(run) = self.run.take() else { return };
        self.stopped = StoppedProcesses::default();
        self.inbox.clear();
        if let Some(dir) = &mut self.dir {
            if run.startup.is_none() && run.wal.end_found {
                dir.wal.truncate(run.wal.timeline, run.wal.written);
            }
            dir.slots.retain(|_, slot| !slot.temporary);
            dir.slots.values_mut().for_each(|slot| slot.active_pid = None);
        }
        for (pid, session) in &run.sessions {
            if let Some(ticket) = session.ticket() {
                self.env.respond(ticket, RequestOutcome::Lost);
            }
            self.env.events.push(ServerEvent::SessionEnded { session: *pid });
        }
        for ticket in run.checkpointer.tickets() {
            self.env.respond(ticket, RequestOutcome::Lost);
        }
        if let Some(ticket) = run.startup.as_ref().and_then(|s| s.promote_ticket) {
            self.env.respond(ticket, RequestOutcome::Lost);
        }
        if !silent {
            let receiver = run.receiver.iter().map(|r| r.conn);
            for conn in run.senders.values().map(|s| s.conn).chain(receiver) {
                self.env.events.push(ServerEvent::Close { conn });
            }
        }
        if run.postmaster.alive {
            self.env.events.push(ServerEvent::PostmasterExited { cause: reason.to_owned() });
        }
        self.env.events.push(ServerEvent::AllExited);
    }
}
