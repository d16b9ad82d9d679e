//! Simulated machine of a member: its guard, PostgreSQL and the files next to the data directory.
//!
//! A [`Machine`] outlives daemons. Every change goes through [`Machine::with`], which lets
//! PostgreSQL react and dispatches its messages. Later work is done by a task in its own scope,
//! which lives as long as the machine has power.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_agent::driver::Error;
use quorate_host::{runtime, watch};
use quorate_types::{BootTime, MemberName};
use quorate_world::exec::{self, MachineId, ScopeId};
use quorate_world::net;
use quorate_world::pg::guard::Host;
use quorate_world::pg::server::Phase;
use quorate_world::pg::{
    Disk, Event, Outcome, Pace, Pid, Refused, Server, Span, Status, Tail, Ticket,
};
use quorate_world::schedule::{self, Node, Topology};
use quorate_world::timeline::Class;
use tokio::sync::{Notify, oneshot};

use super::faults::Active;
use super::files::Files;
use super::links::Links;
use super::registry::Registry;
use super::remote;
use crate::Rt;
use crate::node::Place;
use crate::raft::AsyncRuntime as _;
use crate::world::Observer;

/// Durations of PostgreSQL's work on a simulated machine, as measured on a real one.
pub const PACE: Pace = Pace {
    start: Span::millis(20, 120),
    recover: Span::millis(20, 350),
    reload: Span::micros(500, 6_000),
    fsync: Span::micros(150, 1_500),
    apply: Span::micros(100, 1_500),
    checkpoint: Span::millis(10, 250),
    spread: Span::millis(500, 25_000),
    promote: Span::millis(8, 50),
    stop: Span::millis(30, 250),
    orphan: Span::millis(100, 15_000),
};

/// Default statement timeout, as in production.
pub const STATEMENT: Duration = Duration::from_secs(2);
/// Range of normal statement latency, in microseconds.
const STATEMENT_US: (u64, u64) = (80, 700);
/// Delay before overdue work is retried.
const HELD_UP: Duration = Duration::from_millis(1);
/// Polling interval for a hung disk.
const HUNG: Duration = Duration::from_millis(20);

/// Status of the process tree under the guard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TreeNews {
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

pub(super) struct Inner {
    pub host: Host,
    pub files: Files,
    pub links: Links,
    /// Executor scope of all PostgreSQL tasks.
    pub scope: ScopeId,
    tickets: Ticket,
    waiting: BTreeMap<Ticket, oneshot::Sender<Outcome>>,
    /// Waiters to notify when a session ends.
    pub sessions: BTreeMap<Pid, Arc<Notify>>,
    /// Next wake-up time of the machine's task.
    armed: Option<BootTime>,
    on: bool,
    /// Counter of PostgreSQL's work, for activity checks on its processes.
    pub work: u64,
    /// Whether PostgreSQL exited for lack of disk space since its last start.
    pub said_no_space: bool,
    pub tree: watch::Sender<TreeNews>,
    /// Timeline on which PostgreSQL accepts writes, if any.
    writes: Option<u64>,
    /// Whether PostgreSQL has left recovery.
    is_promoted: bool,
    pub active: Active,
}

struct Shared {
    node: Node,
    observer: Observer,
    name: MemberName,
    id: MachineId,
    registry: Registry,
    inner: Mutex<Inner>,
    wake: Notify,
    /// Version counter that increases with every change.
    changes: watch::Sender<u64>,
}

/// Simulated machine of a member. Clones share the same machine.
#[derive(Clone)]
pub struct Machine(Arc<Shared>);

impl Machine {
    /// Creates a powered-on machine on which nothing has run yet.
    pub(super) fn new(place: &Place, observer: Observer, registry: Registry) -> Self {
        let (name, id) = (Topology::member_name(place.node), place.machine);
        let seed = exec::stream(&format!("postgres/{name}")).draw();
        let mut server = Server::new(place.node as u32 + 1, seed);
        server.env_mut().pace = PACE;
        let inner = Inner {
            host: Host::new(server),
            files: Files::default(),
            links: Links::default(),
            scope: exec::scope(id, "postgres"),
            tickets: 0,
            waiting: BTreeMap::new(),
            sessions: BTreeMap::new(),
            armed: None,
            on: true,
            work: 0,
            said_no_space: false,
            tree: watch::Sender::new(TreeNews::Empty),
            writes: None,
            is_promoted: false,
            active: Active::default(),
        };
        let machine = Self(Arc::new(Shared {
            node: place.node,
            observer,
            name,
            id,
            registry,
            inner: Mutex::new(inner),
            wake: Notify::new(),
            changes: watch::Sender::new(0),
        }));
        machine.begin();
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
    pub(super) fn awake_for(&self) -> quorate_agent::steps::Awake {
        Duration::from_nanos(exec::monotonic(self.0.id))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        // Code that runs under this lock never leaves the data half-updated.
        self.0.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the timeline on which PostgreSQL accepts writes, if it does. That requires a running
    /// primary that is not read-only, with neither it nor its machine stopped and the kernel's
    /// timer not expired.
    pub fn writes(&self) -> Option<u64> {
        let inner = self.lock();
        let runs = || exec::is_running(inner.scope) && !inner.host.is_over(self.now());
        inner.writes.filter(|_| runs())
    }

    /// Records a message for the run's report, and optionally an event that faults may wait for.
    pub(super) fn note(&self, event: Option<schedule::Event>, class: Class, text: String) {
        self.trace(|| text.clone());
        self.0.observer.note(Some(self.0.node), class, format!("{}: {text}", self.0.name));
        if let Some(event) = event {
            self.0.observer.event(event);
        }
    }

    /// Records a step of the member that faults may wait for.
    pub(super) fn step(&self, event: schedule::Event, text: impl Into<String>) {
        self.note(Some(event), Class::Member, text.into());
    }

    /// Writes a line to the trace.
    pub(super) fn trace(&self, text: impl FnOnce() -> String) {
        crate::trace(|| format!("{}: {}", self.0.name, text()));
    }

    // ---- power ----

    /// Starts the machine's background tasks in their own scope.
    fn begin(&self) {
        let scope = self.lock().scope;
        drop(exec::spawn_on(scope, pump(self.clone())));
        super::links::serve(self, scope);
        remote::serve(self, scope);
    }

    /// Handles a power loss, which drops all tasks of the machine. `tail` is the number of unsynced
    /// WAL records that survive.
    pub(super) fn power_lost(&self, tail: Tail) {
        let mut inner = self.lock();
        inner.on = false;
        inner.host.crash(tail);
        inner.files.crash();
        inner.links = Links::default();
        // No task is left to receive these events.
        drop(inner.host.server.take_events());
        let waiting = std::mem::take(&mut inner.waiting);
        inner.sessions.clear();
        inner.tree.send_replace(TreeNews::Empty);
        inner.writes = None;
        drop(inner);
        drop(waiting);
    }

    /// Handles the machine's boot.
    pub(super) fn power_back(&self) {
        {
            let mut inner = self.lock();
            inner.on = true;
            inner.armed = None;
            inner.scope = exec::scope(self.0.id, "postgres");
        }
        self.begin();
    }

    // ---- changes ----

    /// Applies a change and processes all its immediate consequences.
    pub(super) fn with<T>(&self, act: impl FnOnce(&mut Inner, BootTime) -> T) -> T {
        let now = self.now();
        let mut inner = self.lock();
        // Kernel timers fire before any task that woke late.
        if inner.on && exec::is_running(inner.scope) && inner.host.is_over(now) {
            inner.host.tick(now);
        }
        let done = act(&mut inner, now);
        self.settle(&mut inner, now);
        drop(inner);
        self.0.changes.send_if_modified(|version| {
            *version += 1;
            true
        });
        done
    }

    /// Dispatches PostgreSQL's events and schedules the machine's task for the next due work.
    fn settle(&self, inner: &mut Inner, now: BootTime) {
        loop {
            if inner.on && exec::is_running(inner.scope) {
                inner.host.tick(now);
            }
            let events = inner.host.server.take_events();
            if events.is_empty() {
                break;
            }
            inner.work += events.len() as u64;
            for event in events {
                self.happened(inner, event);
            }
        }
        inner.writes = writes(&inner.host.server);
        let is = inner.host.server.run().is_some_and(|run| matches!(run.phase, Phase::Primary));
        if !std::mem::replace(&mut inner.is_promoted, is) && is {
            self.step(schedule::Event::Promoted, "it has left recovery");
        }
        let due = inner.host.due();
        if due.is_some_and(|due| inner.armed.is_none_or(|armed| due < armed)) {
            inner.armed = due;
            self.0.wake.notify_one();
        }
    }

    fn happened(&self, inner: &mut Inner, event: Event) {
        match event {
            Event::Dial { conn, address, hello } => {
                super::links::dial(self, inner, conn, address, hello);
            }
            Event::Send { conn, wire } => inner.links.send(&self.0.registry, conn, wire),
            Event::Close { conn } => inner.links.close(conn),
            Event::Answered { ticket, outcome } => {
                if let Some(waiting) = inner.waiting.remove(&ticket) {
                    // The receiver is gone if the request was abandoned.
                    let _ = waiting.send(outcome);
                }
            }
            Event::SessionEnded { session } => {
                if let Some(ended) = inner.sessions.remove(&session) {
                    ended.notify_one();
                }
            }
            Event::Ended { how } => {
                inner.said_no_space |= how.contains("No space left");
                self.note(None, Class::Member, format!("PostgreSQL ends: {how}"));
                inner.tree.send_replace(TreeNews::Ended { how });
            }
            Event::Empty => {
                self.trace(|| "no process of PostgreSQL is left".to_owned());
                inner.active.tree_ended();
                inner.tree.send_if_modified(|tree| {
                    let unheard = *tree == TreeNews::Running;
                    if unheard {
                        *tree = TreeNews::Ended { how: "the process tree was killed".to_owned() };
                    }
                    true
                });
            }
            Event::GivenUp { rows } => self.0.registry.cancelled(rows),
            Event::Streams { timeline } => {
                let text = format!("it streams timeline {timeline}");
                self.step(schedule::Event::Streams, text);
            }
            Event::Said { text } => self.trace(|| format!("PostgreSQL: {text}")),
        }
    }

    /// Allocates a request ticket and a receiver for its result.
    pub(super) fn ticket(inner: &mut Inner) -> (Ticket, oneshot::Receiver<Outcome>) {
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

    /// Runs a statement on an open session with the local server.
    pub(super) async fn sql<T>(
        &self,
        act: impl FnOnce(&mut Server, BootTime) -> Result<T, Refused>,
    ) -> Result<T, Error> {
        self.lag(STATEMENT_US).await;
        let done = self.with(|inner, now| {
            if inner.host.server.stopped().all {
                return Err(Refused::Silent);
            }
            act(&mut inner.host.server, now)
        });
        match done {
            Err(Refused::Silent) => {
                Rt::sleep(STATEMENT).await;
                Err(timed_out("a statement", STATEMENT))
            }
            other => other.map_err(refused),
        }
    }

    /// Queries the local server's status.
    pub(super) async fn status(&self) -> Result<Status, Error> {
        self.sql(|server, _| server.status()).await
    }

    /// Waits until `seen` returns a value, checking after every change on the machine. Returns
    /// `None` if `limit` passes first.
    pub(super) async fn until<T>(
        &self,
        limit: Duration,
        mut seen: impl FnMut(&Server, BootTime) -> Option<T>,
    ) -> Option<T> {
        let end = self.now().plus(limit);
        let mut changes = self.0.changes.subscribe();
        loop {
            let now = self.now();
            if let Some(value) = seen(&self.lock().host.server, now) {
                return Some(value);
            }
            if now >= end {
                return None;
            }
            let wait = end.since(now);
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
    pub(super) async fn awake(&self) {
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
        let disk = || -> Disk { self.lock().host.server.env().disk };
        if sync {
            let slower = disk().slower;
            Rt::sleep(slower).await;
            self.lag((150, 1_500)).await;
        }
        while disk().hung {
            Rt::sleep(HUNG).await;
        }
        match disk() {
            Disk { fails: true, .. } => Err(Error::Machine("Input/output error".to_owned())),
            _ => Ok(()),
        }
    }
}

/// Returns the error for a step that timed out, with an unknown outcome.
pub(super) fn timed_out(what: impl Into<String>, after: Duration) -> Error {
    Error::TimedOut { what: what.into(), seconds: after.as_secs_f64().ceil() as u64 }
}

/// Converts a rejected statement into the error of a step that can safely be retried.
pub(super) fn refused(why: Refused) -> Error {
    match why {
        Refused::NotRunning | Refused::Starting | Refused::ShuttingDown => {
            Error::NotReady(why.to_string())
        }
        Refused::Silent => timed_out("a statement", STATEMENT),
        other => Error::Failed(other.to_string()),
    }
}

fn writes(server: &Server) -> Option<u64> {
    let run = server.run().filter(|_| !server.stopped().all)?;
    let open = matches!(run.phase, Phase::Primary) && !run.postmaster.conf.read_only;
    open.then_some(u64::from(run.log.timeline.0))
}

/// Background task that runs a machine's due work.
async fn pump(machine: Machine) {
    loop {
        // Suppress the wake-up from this task's own call, or it would wake itself forever.
        machine.with(|inner, _| inner.armed = Some(BootTime::default()));
        let soonest = machine.now().plus(HELD_UP);
        let due = {
            let mut inner = machine.lock();
            // Work that is still due is blocked, so retry it a little later.
            inner.armed = inner.host.due().map(|at| if at <= machine.now() { soonest } else { at });
            inner.armed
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
pub(super) const REPLICATION: net::Port = crate::transport::REPLICATION;
/// Port for queries from other members.
pub(super) const QUESTIONS: net::Port = 5434;
