//! Simulated machine of a member: its guard, PostgreSQL and the files next to the data directory.
//!
//! A [`Machine`] outlives daemons. Every change goes through [`Machine::with`], which lets
//! PostgreSQL react and dispatches its messages. Later work is done by a task in its own scope,
//! which lives as long as the machine has power.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_agent::driver::Error;
use quorate_host::{runtime, watch};
use quorate_types::lock::MutexExt;
use quorate_types::{BootTime, GuardId, MemberName, SystemId};
use quorate_world::exec::{self, MachineId, ScopeId};
use quorate_world::net;
use quorate_world::pg::guard::SimHost;
use quorate_world::pg::server::ServerPhase;
use quorate_world::pg::{
    DiskFaults, DurationRange, Latencies, Pid, RequestOutcome, Server, ServerError, ServerEvent,
    SimStatus, SurvivingTail, Ticket,
};
use quorate_world::schedule::{self, NodeIndex, Topology};
use quorate_world::timeline::EventClass;
use tokio::sync::{Notify, oneshot};

use super::faults::ActiveFaults;
use super::files::MemberFiles;
use super::registry::Registry;
use super::remote;
use super::replication_links::ReplicationLinks;
use crate::Rt;
use crate::node::NodeLocation;
use crate::raft::AsyncRuntime as _;
use crate::world::Observer;

/// Durations of PostgreSQL's work on a simulated machine, as measured on a real one.
pub const PACE: Latencies = Latencies {
    start: DurationRange::millis(20, 120),
    recover: DurationRange::millis(20, 350),
    reload: DurationRange::micros(500, 6_000),
    fsync: DurationRange::micros(150, 1_500),
    apply: DurationRange::micros(100, 1_500),
    checkpoint: DurationRange::millis(10, 250),
    spread: DurationRange::millis(500, 25_000),
    promote: DurationRange::millis(8, 50),
    stop: DurationRange::millis(30, 250),
    orphan: DurationRange::millis(100, 15_000),
};

/// Default statement timeout, as in production.
pub const STATEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// Range of normal statement latency, in microseconds.
const STATEMENT_US: (u64, u64) = (80, 700);
/// Delay before overdue work is retried.
const OVERDUE_RETRY_DELAY: Duration = Duration::from_millis(1);
/// Polling interval for a hung disk.
const HUNG_DISK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Status of the process tree under the guard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TreeStatus {
    /// There is no process tree.
    Empty,
    /// The postmaster runs.
    Running,
    /// The postmaster has exited.
    Ended {
        /// Description of the exit.
        how: String,
    },
}

pub(super) struct MachineState {
    pub host: SimHost,
    pub files: MemberFiles,
    pub links: ReplicationLinks,
    /// Executor scope of all PostgreSQL tasks.
    pub scope: ScopeId,
    tickets: Ticket,
    waiting: BTreeMap<Ticket, oneshot::Sender<RequestOutcome>>,
    /// Waiters to notify when a session ends.
    pub sessions: BTreeMap<Pid, Arc<Notify>>,
    /// Whether the agent has logged in to the running server, so that it needs no further login.
    pub has_agent_session: bool,
    /// Next wake-up time of the machine's task.
    next_wake: Option<BootTime>,
    powered: bool,
    /// Counter of PostgreSQL's work, for activity checks on its processes.
    pub work: u64,
    /// Whether PostgreSQL exited for lack of disk space since its last start.
    pub out_of_space: bool,
    pub tree: watch::Sender<TreeStatus>,
    /// Timeline on which PostgreSQL accepts writes, if any.
    writable_timeline: Option<u64>,
    /// Whether PostgreSQL has left recovery.
    is_promoted: bool,
    pub faults: ActiveFaults,
    /// Whether the file system can clone files.
    pub can_clone_files: bool,
    /// System identifier of the data on which each guard started PostgreSQL.
    pub started_on: Vec<(GuardId, SystemId)>,
}

struct MachineShared {
    node: NodeIndex,
    observer: Observer,
    name: MemberName,
    id: MachineId,
    registry: Registry,
    inner: Mutex<MachineState>,
    wake: Notify,
    /// Version counter that increases with every change.
    changes: watch::Sender<u64>,
}

/// Simulated machine of a member. Clones share the same machine.
#[derive(Clone)]
pub struct Machine(Arc<MachineShared>);

impl Machine {
    /// Creates a powered-on machine on which nothing has run yet.
    pub(super) fn new(place: &NodeLocation, observer: Observer, registry: Registry) -> Self {
        let (name, id) = (Topology::member_name(place.node), place.machine);
        let seed = exec::rng_stream(&format!("postgres/{name}")).draw();
        let mut server = Server::new(place.node as u32 + 1, seed);
        server.env_mut().latencies = PACE;
        let inner = MachineState {
            host: SimHost::new(server),
            files: MemberFiles::default(),
            links: ReplicationLinks::default(),
            scope: exec::scope(id, "postgres"),
            tickets: 0,
            waiting: BTreeMap::new(),
            sessions: BTreeMap::new(),
            has_agent_session: false,
            next_wake: None,
            powered: true,
            work: 0,
            out_of_space: false,
            tree: watch::Sender::new(TreeStatus::Empty),
            writable_timeline: None,
            is_promoted: false,
            faults: ActiveFaults::default(),
            can_clone_files: false,
            started_on: Vec::new(),
        };
        let machine = Self(Arc::new(MachineShared {
            node: place.node,
            observer,
            name,
            id,
            registry,
            inner: Mutex::new(inner),
            wake: Notify::new(),
            changes: watch::Sender::new(0),
        }));
        machine.spawn_tasks();
        machine
    }

    /// Returns the name of the machine's member.
    pub fn name(&self) -> &MemberName {
        &self.0.name
    }

    pub fn id(&self) -> MachineId {
        self.0.id
    }

    pub(super) fn registry(&self) -> &Registry {
        &self.0.registry
    }

    /// Returns this machine's `CLOCK_BOOTTIME`.
    pub fn now(&self) -> BootTime {
        BootTime::from_nanos(exec::boot_time(self.0.id))
    }

    /// Returns this machine's `CLOCK_MONOTONIC`.
    pub(super) fn monotonic_now(&self) -> quorate_agent::steps::MonotonicTime {
        Duration::from_nanos(exec::monotonic(self.0.id))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, MachineState> {
        // Code that runs under this lock never leaves the data half-updated.
        self.0.inner.lock_unpoisoned()
    }

    /// Returns the timeline on which PostgreSQL accepts writes, if it does. That requires a running
    /// primary that is not read-only, with neither it nor its machine stopped and the kernel's
    /// timer not expired.
    pub fn writable_timeline(&self) -> Option<u64> {
        let inner = self.lock();
        let runs = || exec::is_running(inner.scope) && !inner.host.is_timer_expired(self.now());
        inner.writable_timeline.filter(|_| runs())
    }

    /// Records a message for the run's report, and optionally an event that faults may wait for.
    pub(super) fn note(
        &self,
        event: Option<schedule::TriggerEvent>,
        class: EventClass,
        text: String,
    ) {
        self.trace(|| text.clone());
        self.0.observer.log_event(Some(self.0.node), class, format!("{}: {text}", self.0.name));
        if let Some(event) = event {
            self.0.observer.emit_trigger(event);
        }
    }

    /// Records a step of the member that faults may wait for.
    pub(super) fn step(&self, event: schedule::TriggerEvent, text: impl Into<String>) {
        self.note(Some(event), EventClass::Member, text.into());
    }

    /// Records for the checkers on which data `guard` has started PostgreSQL.
    pub(super) fn record_start(&self, guard: &GuardId) {
        let mut inner = self.lock();
        let Some(dir) = inner.host.server.dir() else { return };
        let (system_id, mismatch) = (dir.control.system_id, dir.mismatch.clone());
        inner.started_on.push((guard.clone(), system_id));
        drop(inner);
        if let Some(reason) = mismatch {
            let checker = &mut self.0.observer.observed().checker;
            checker.mismatched_data_started(exec::now() / 1000, self.0.node, &reason);
        }
    }

    /// Writes a line to the trace.
    pub(super) fn trace(&self, text: impl FnOnce() -> String) {
        crate::trace(|| format!("{}: {}", self.0.name, text()));
    }

    // ---- power ----

    /// Starts the machine's background tasks in their own scope.
    fn spawn_tasks(&self) {
        let scope = self.lock().scope;
        drop(exec::spawn_on(scope, run_due_work(self.clone())));
        super::replication_links::serve(self, scope);
        remote::serve(self, scope);
    }

    /// Handles a power loss, which drops all tasks of the machine. `tail` is the number of unsynced
    /// WAL records that survive.
    pub(super) fn power_lost(&self, tail: SurvivingTail) {
        let mut inner = self.lock();
        inner.powered = false;
        inner.host.crash(tail);
        inner.files.crash();
        inner.links = ReplicationLinks::default();
        // No task is left to receive these events.
        drop(inner.host.server.take_events());
        let waiting = std::mem::take(&mut inner.waiting);
        inner.sessions.clear();
        inner.tree.send_replace(TreeStatus::Empty);
        inner.writable_timeline = None;
        drop(inner);
        drop(waiting);
    }

    /// Handles the machine's boot.
    pub(super) fn power_restored(&self) {
        {
            let mut inner = self.lock();
            inner.powered = true;
            inner.next_wake = None;
            inner.scope = exec::scope(self.0.id, "postgres");
        }
        self.spawn_tasks();
    }

    // ---- changes ----

    /// Applies a change and processes all its immediate consequences.
    pub(super) fn with<T>(&self, act: impl FnOnce(&mut MachineState, BootTime) -> T) -> T {
        let now = self.now();
        let mut inner = self.lock();
        // Kernel timers fire before any task that woke late.
        if inner.powered && exec::is_running(inner.scope) && inner.host.is_timer_expired(now) {
            inner.host.tick(now);
        }
        let result = act(&mut inner, now);
        self.process_events(&mut inner, now);
        drop(inner);
        self.0.changes.send_if_modified(|version| {
            *version += 1;
            true
        });
        result
    }

    /// Dispatches PostgreSQL's events and schedules the machine's task for the next due work.
    fn process_events(&self, inner: &mut MachineState, now: BootTime) {
        loop {
            if inner.powered && exec::is_running(inner.scope) {
                inner.host.tick(now);
            }
            let events = inner.host.server.take_events();
            if events.is_empty() {
                break;
            }
            inner.work += events.len() as u64;
            for event in events {
                self.handle_event(inner, event);
            }
        }
        inner.writable_timeline = writes(&inner.host.server);
        let is_primary =
            inner.host.server.run().is_some_and(|run| matches!(run.phase, ServerPhase::Primary));
        if !std::mem::replace(&mut inner.is_promoted, is_primary) && is_primary {
            self.step(schedule::TriggerEvent::Promoted, "recovery has ended");
        }
        let due = inner.host.next_due();
        if due.is_some_and(|due| inner.next_wake.is_none_or(|armed| due < armed)) {
            inner.next_wake = due;
            self.0.wake.notify_one();
        }
    }

    fn handle_event(&self, inner: &mut MachineState, event: ServerEvent) {
        match event {
            ServerEvent::Connect { conn, address, hello } => {
                super::replication_links::dial(self, inner, conn, address, hello);
            }
            ServerEvent::Send { conn, wire } => inner.links.send(&self.0.registry, conn, wire),
            ServerEvent::Close { conn } => inner.links.close(conn),
            ServerEvent::Answered { ticket, outcome } => {
                if let Some(waiting) = inner.waiting.remove(&ticket) {
                    // The receiver is gone if the request was abandoned.
                    let _ = waiting.send(outcome);
                }
            }
            ServerEvent::SessionEnded { session } => {
                if let Some(ended) = inner.sessions.remove(&session) {
                    ended.notify_one();
                }
            }
            ServerEvent::PostmasterExited { cause: how } => {
                inner.out_of_space |= how.contains("No space left");
                self.note(None, EventClass::Member, format!("PostgreSQL exited: {how}"));
                inner.tree.send_replace(TreeStatus::Ended { how });
            }
            ServerEvent::AllExited => {
                self.trace(|| "all PostgreSQL processes have exited".to_owned());
                inner.faults.tree_ended();
                inner.tree.send_if_modified(|tree| {
                    let unreported = *tree == TreeStatus::Running;
                    if unreported {
                        *tree = TreeStatus::Ended { how: "the process tree was killed".to_owned() };
                    }
                    true
                });
            }
            ServerEvent::SyncWaitCanceled { rows } => self.0.registry.record_canceled(rows),
            ServerEvent::StreamingStarted { timeline } => {
                let text = format!("streaming timeline {timeline}");
                self.step(schedule::TriggerEvent::Streams, text);
            }
            ServerEvent::Log { text } => self.trace(|| format!("PostgreSQL: {text}")),
        }
    }

    /// Allocates a request ticket and a receiver for its result.
    pub(super) fn ticket(inner: &mut MachineState) -> (Ticket, oneshot::Receiver<RequestOutcome>) {
        inner.tickets += 1;
        let (sender, receiver) = oneshot::channel();
        inner.waiting.insert(inner.tickets, sender);
        (inner.tickets, receiver)
    }

    // ---- statements ----

    /// Sleeps for a random duration in this range, drawn from the machine's generator.
    pub(super) async fn lag(&self, micros: (u64, u64)) {
        let micros = exec::with_rng(self.0.id, |rng| rng.between(micros.0, micros.1));
        Rt::sleep(Duration::from_micros(micros)).await;
    }

    /// Runs a statement on the agent's session with the local server.
    pub(super) async fn sql<T>(
        &self,
        act: impl FnOnce(&mut Server, BootTime) -> Result<T, ServerError>,
    ) -> Result<T, Error> {
        self.lag(STATEMENT_US).await;
        let result = self.with(|inner, now| {
            let server = &inner.host.server;
            if server.stopped().all || server.blocks_logins() && !inner.has_agent_session {
                return Err(ServerError::Unresponsive);
            }
            inner.has_agent_session = server.run().is_some_and(|run| {
                matches!(run.phase, ServerPhase::Standby | ServerPhase::Primary)
            });
            act(&mut inner.host.server, now)
        });
        match result {
            Err(ServerError::Unresponsive) => {
                Rt::sleep(STATEMENT_TIMEOUT).await;
                Err(timed_out("a statement", STATEMENT_TIMEOUT))
            }
            other => other.map_err(refusal_to_error),
        }
    }

    /// Sends a signal to the local server's processes, which needs no session.
    pub(super) async fn signal(
        &self,
        act: impl FnOnce(&mut Server, BootTime) -> Result<(), ServerError>,
    ) -> Result<(), Error> {
        self.lag(STATEMENT_US).await;
        let result = self.with(|inner, now| {
            let server = &mut inner.host.server;
            if !server.run().is_some_and(|run| run.postmaster.alive) {
                return Err(ServerError::NotRunning);
            }
            act(server, now)
        });
        result.map_err(refusal_to_error)
    }

    /// Queries the local server's status.
    pub(super) async fn status(&self) -> Result<SimStatus, Error> {
        self.sql(|server, _| server.status()).await
    }

    /// Waits until `check` returns a value, checking after every change on the machine. Returns
    /// `None` if `timeout` passes first.
    pub(super) async fn until<T>(
        &self,
        timeout: Duration,
        mut check: impl FnMut(&Server, BootTime) -> Option<T>,
    ) -> Option<T> {
        let deadline = self.now().plus(timeout);
        let mut changes = self.0.changes.subscribe();
        loop {
            let now = self.now();
            if let Some(value) = check(&self.lock().host.server, now) {
                return Some(value);
            }
            if now >= deadline {
                return None;
            }
            let wait = deadline.since(now);
            runtime::first_of(vec![
                Box::pin(async { drop(changes.changed().await) }),
                Box::pin(Rt::sleep(wait)),
            ])
            .await;
            // Each check takes as long as a statement.
            self.lag(STATEMENT_US).await;
        }
    }

    /// Waits while all processes of PostgreSQL are stopped.
    pub(super) async fn wait_until_resumed(&self) {
        let mut changes = self.0.changes.subscribe();
        while self.lock().host.server.stopped().all {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits for a small disk write, with or without a sync.
    pub(super) async fn write_disk(&self, sync: bool) -> Result<(), Error> {
        self.lag((20, 200)).await;
        let disk = || -> DiskFaults { self.lock().host.server.env().disk };
        if sync {
            let slower = disk().extra_flush_time;
            Rt::sleep(slower).await;
            self.lag((150, 1_500)).await;
        }
        while disk().hung {
            Rt::sleep(HUNG_DISK_POLL_INTERVAL).await;
        }
        match disk() {
            DiskFaults { fails: true, .. } => Err(Error::Host("Input/output error".to_owned())),
            _ => Ok(()),
        }
    }
}

/// Returns the error for a step that timed out, with an unknown outcome.
pub(super) fn timed_out(what: impl Into<String>, after: Duration) -> Error {
    Error::TimedOut { what: what.into(), seconds: after.as_secs_f64().ceil() as u64 }
}

/// Converts a rejected statement into the error of a step that can safely be retried.
pub(super) fn refusal_to_error(refusal: ServerError) -> Error {
    match refusal {
        ServerError::NotRunning | ServerError::Starting | ServerError::ShuttingDown => {
            Error::NotReady(refusal.to_string())
        }
        ServerError::Unresponsive => timed_out("a statement", STATEMENT_TIMEOUT),
        other => Error::Failed(other.to_string()),
    }
}

fn writes(server: &Server) -> Option<u64> {
    let run = server.run().filter(|_| !server.stopped().all)?;
    let open = matches!(run.phase, ServerPhase::Primary) && !run.postmaster.conf.read_only;
    open.then_some(u64::from(run.wal.timeline.0))
}

/// Background task that runs a machine's due work.
async fn run_due_work(machine: Machine) {
    loop {
        // Suppress the wake-up from this task's own call, or it would wake itself forever.
        machine.with(|inner, _| inner.next_wake = Some(BootTime::default()));
        let soonest = machine.now().plus(OVERDUE_RETRY_DELAY);
        let due = {
            let mut inner = machine.lock();
            // Work that is still due is blocked, so retry it a little later.
            inner.next_wake =
                inner.host.next_due().map(|at| if at <= machine.now() { soonest } else { at });
            inner.next_wake
        };
        let mut waits: Vec<runtime::Boxed<'_, ()>> = vec![Box::pin(machine.0.wake.notified())];
        if let Some(due) = due {
            let wait = due.since(machine.now());
            waits.push(Box::pin(Rt::sleep(wait)));
        }
        runtime::first_of(waits).await;
    }
}

/// Port for replication connections. Applications use PostgreSQL's own port.
pub(super) const REPLICATION_PORT: net::Port = 5433;
/// Port for queries from other members.
pub(super) const QUERY_PORT: net::Port = 5434;
