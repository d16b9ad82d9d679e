//! Runs one plan: a safety phase with clients and faults, a recovery phase without faults, and the
//! verdict.
//!
//! The checkers use only what clients report and what is observable from outside all processes.

use std::ops::ControlFlow;
use std::time::Duration;

use quorate_domain::event::EventKind;
use quorate_world::check::{Final, Health, Judge, Micros, Value};
use quorate_world::clients::{self, Clients, Notes, Servers};
use quorate_world::exec::{self, MachineId, ScopeId};
use quorate_world::schedule::{Node, Plan};
use quorate_world::timeline::{Class, Story};
use tokio::sync::oneshot::error::TryRecvError;

use super::control::{Control, words};
use super::failure::LINES_MAX;
use super::outcome::{Found, Outcome};
use crate::database::Databases;
use crate::node;
use crate::world::{Observer, Sim, cluster_name};

/// Amount of detail recorded for a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Told {
    /// Only the outcome.
    Nothing,
    /// An event report.
    Story,
    /// An event report and the full trace.
    Trace,
    /// An event report, with each trace line printed as it occurs.
    Printed,
}

/// Results of a finished run.
#[derive(Debug, Clone)]
pub struct Played {
    pub outcome: Outcome,
    /// The event report, if requested.
    pub story: String,
    /// The trace, if requested.
    pub trace: Vec<String>,
}

/// Interval between member queries in the recovery phase, in milliseconds.
const ASK_MS: u64 = 500;
/// Time to wait for a controller change. Longer than the expiry time of a controller invitation.
const CHANGE_MS: u64 = 120_000;
/// Interval between checks that a machine's listener is running.
const SOCKETS: Duration = Duration::from_millis(20);
/// Maximum number of writes that the report of a violation describes.
const WRITES_TOLD: usize = 5;

/// Passes client observations to the checker, and to the event log if a report is requested.
#[derive(Clone)]
struct Book {
    observer: Observer,
    told: bool,
}

impl Notes for Book {
    fn judge<R>(&self, tell: impl FnOnce(&mut Judge) -> R) -> R {
        tell(&mut self.observer.seen().judge)
    }

    fn tell(&self, node: Option<Node>, row: Option<Value>, text: impl FnOnce() -> String) {
        let text = text();
        exec::trace(&text);
        if self.told
            && let Some(row) = row
        {
            self.observer.seen().timeline.row(micros(), node, row, text);
        }
    }
}

fn micros() -> Micros {
    exec::now() / 1000
}

fn millis() -> u64 {
    exec::now() / 1_000_000
}

/// A run in progress.
struct Run {
    sim: Sim,
    clients: Clients<Book>,
    control: Control,
    /// Index of the newest committed state inspected so far.
    index: u64,
    healed_ms: Option<u64>,
}

/// Runs a plan.
pub fn play(plan: &Plan, told: Told) -> Played {
    play_with(plan, told, |databases| databases)
}

/// Runs a plan whose clients reach the databases through a wrapper. Tests pass a faulty wrapper to
/// verify the checkers.
pub fn play_with<S: Servers>(plan: &Plan, told: Told, front: fn(Databases) -> S) -> Played {
    let sim = Sim::build(plan);
    let servers = front(sim.databases().clone());
    sim.world().keep_trace(told == Told::Trace);
    if told == Told::Printed {
        sim.world().print_trace();
    }
    let members: Vec<(Node, MachineId)> =
        plan.topology.members().iter().map(|n| (*n, sim.nodes()[*n].place().machine)).collect();
    for (node, machine) in &members {
        let node = sim.nodes()[*node].clone();
        drop(exec::spawn_on(ScopeId::WORLD, sockets(servers.clone(), node, *machine)));
    }
    let book = Book { observer: sim.observer().clone(), told: told != Told::Nothing };
    let scope = exec::scope(sim.clients(), "clients");
    let clients = Clients::start(scope, &plan.settings.workload, &members, book);
    sim.start();
    let control = Control::default();
    let mut run = Run { sim, clients, control, index: 0, healed_ms: None };
    if run.until(plan.horizon_ms).is_continue() {
        if let Some(expected) = plan.settings.failovers {
            let count = run.control.counted().takeovers;
            run.sim.observer().seen().judge.failovers(micros(), count, expected);
        }
        // The checker has already recorded any violation.
        let _ = run.heal();
    }
    run.verdict(told)
}

/// Keeps a machine's client listener running whenever the machine has power.
async fn sockets(servers: impl Servers, node: node::Node, machine: MachineId) {
    let mut scope = None;
    loop {
        if node.is_up() && scope.is_none_or(|scope| !exec::is_alive(scope)) {
            scope = Some(clients::attend(&servers, node.place().node, machine));
        }
        exec::sleep(SOCKETS).await;
    }
}

/// `Break` ends a run early after a violation.
type Flow = ControlFlow<()>;

impl Run {
    /// Runs until a time in milliseconds, and runs the checkers after each step.
    fn until(&mut self, at_ms: u64) -> Flow {
        let Run { sim, control, index, .. } = self;
        let flow = sim.run_until(at_ms, &mut |sim| look(sim, control, index));
        match flow {
            ControlFlow::Continue(()) => ControlFlow::Continue(()),
            ControlFlow::Break(_) => ControlFlow::Break(()),
        }
    }

    /// Queries all members. Returns `None` if a violation occurs in the meantime.
    fn ask(&mut self) -> Option<Vec<Final>> {
        let mut answer = self.clients.ask_all();
        loop {
            // The queries have their own timeout.
            if self.until(millis() + ASK_MS / 5).is_break() {
                return None;
            }
            match answer.try_recv() {
                Ok(finals) => return Some(finals),
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Closed) => return Some(Vec::new()),
            }
        }
    }

    /// Runs the recovery phase. Without faults, some write must be acknowledged, and after the
    /// writers stop all members must hold the same rows.
    fn heal(&mut self) -> Flow {
        let plan = self.sim.plan();
        let deadline = plan.horizon_ms + plan.heal_ms;
        let (asked, horizon) = (plan.guarantees().heals, plan.horizon_ms);
        let before = self.clients.acknowledged();
        let mut finals = Vec::new();
        let mut writes = false;
        while millis() < deadline {
            self.until(millis() + ASK_MS)?;
            if !writes {
                writes = self.clients.acknowledged() > before;
                if writes {
                    self.clients.stop_writers();
                }
            }
            if !writes || self.clients.writing() > 0 {
                continue;
            }
            let Some(answers) = self.ask() else { return ControlFlow::Break(()) };
            finals = answers;
            if Health::of(&finals) == Health::Healed {
                self.healed_ms = Some(millis() - horizon);
                break;
            }
            // The plan does not guarantee recovery, only safety.
            if !asked && millis() > horizon + 30_000 {
                break;
            }
        }
        if writes {
            self.sim.observer().seen().judge.end(micros(), &finals);
            return if asked { self.end_change() } else { ControlFlow::Continue(()) };
        }
        let Some(finals) = self.ask() else { return ControlFlow::Break(()) };
        let say = |last: Final| match last.answer {
            Ok((Some(epoch), _)) => format!("m{} is open in epoch {epoch}", last.node),
            Ok((None, _)) => format!("m{} is not open for writes", last.node),
            Err(why) => format!("m{} does not answer: {why}", last.node),
        };
        let members: Vec<String> = finals.into_iter().map(say).collect();
        let waits = self.sim.findings().join("; ");
        let why = format!("no write is acknowledged; {}; the leader: {waits}", members.join("; "));
        self.sim.observer().seen().judge.unhealed(micros(), &why);
        ControlFlow::Continue(())
    }

    /// Waits for a pending controller change to complete or expire.
    fn end_change(&mut self) -> Flow {
        let deadline = millis() + CHANGE_MS;
        loop {
            let change = self.sim.observer().seen().newest.state.nodes.change.clone();
            let Some(change) = change else { return ControlFlow::Continue(()) };
            if millis() >= deadline {
                let why = format!("a change of the controllers does not end: {change:?}");
                self.sim.observer().seen().judge.unhealed(micros(), &why);
                return ControlFlow::Continue(());
            }
            self.until(millis() + ASK_MS)?;
        }
    }

    fn verdict(self, told: Told) -> Played {
        let mut seen = self.sim.observer().seen();
        for panicked in self.sim.world().take_panics() {
            let node = panicked.scope.split('/').next().and_then(|n| n.strip_prefix('n'));
            let node = node.and_then(|n| n.parse().ok()).unwrap_or_default();
            seen.judge.panicked(panicked.at / 1000, node, &panicked.text);
        }
        let violation = seen.judge.violation().cloned();
        let (counts, counted) = (seen.judge.counts(), self.control.counted());
        let found = violation.as_ref().map(|v| Found {
            rule: v.rule.name().to_owned(),
            at_us: v.at,
            what: v.found.clone(),
        });
        let outcome = Outcome {
            seed: self.sim.plan().seed,
            hash: self.sim.world().trace_hash(),
            simulated_ms: millis(),
            polls: self.sim.world().polls(),
            takeovers: counted.takeovers,
            switchovers: counted.switchovers,
            acknowledged: counts.acknowledged,
            refused: counts.refused,
            unknown: counts.unknown,
            healed_ms: self.healed_ms,
            found,
        };
        let mut story = String::new();
        if told != Told::Nothing {
            if let Some(violation) = &violation {
                let node = violation.nodes.first().copied();
                let (at, text) = (violation.at, violation.found.clone());
                seen.timeline.note(at, node, Class::Violation, text);
            }
            let values = violation.iter().flat_map(|v| v.values.iter());
            let writes: Vec<String> =
                values.take(WRITES_TOLD).map(|v| seen.judge.promises().story(v)).collect();
            let (timeline, violation) = (&seen.timeline, violation.as_ref());
            story = Story { timeline, violation, writes: &writes, lines_max: LINES_MAX }.text();
        }
        let trace = self.sim.world().take_trace();
        drop(seen);
        Played { outcome, story, trace }
    }
}

/// Runs the checkers on the world's state after each step.
fn look(sim: &Sim, control: &mut Control, index: &mut u64) -> ControlFlow<String> {
    let mut seen = sim.observer().seen();
    let at = micros();
    if seen.newest.index > *index {
        *index = seen.newest.index;
        let newest = seen.newest.clone();
        if let Some(cluster) = newest.state.cluster(&cluster_name()) {
            for news in control.news(cluster) {
                if let Some((epoch, guards)) = &news.gave_up {
                    seen.judge.gave_up(*epoch, guards);
                }
                if let EventKind::EpochClosed { closed, .. } = &news.event.kind {
                    seen.judge.closed(at, closed.0);
                }
                if !news.event.kind.is_said() {
                    seen.timeline.note(at, None, Class::Control, words(&news.event));
                }
            }
        }
    }
    let databases = sim.databases();
    databases.take_cancelled().into_iter().for_each(|row| seen.judge.wait_cancelled(row));
    seen.judge.look_at_writers(at, &databases.writers());
    match seen.judge.violation() {
        Some(violation) => ControlFlow::Break(violation.to_string()),
        None => ControlFlow::Continue(()),
    }
}
