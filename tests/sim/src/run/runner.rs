//! Runs one plan: a safety phase with clients and faults, a recovery phase without faults, and the
//! verdict.
//!
//! The checkers use only what clients report and what is observable from outside all processes.

use std::ops::ControlFlow;
use std::time::Duration;

use quorate_domain::state::event::EventKind;
use quorate_world::check::{Convergence, FinalState, Micros, RowId, RunChecker};
use quorate_world::clients::{self, Clients, Recorder, Servers};
use quorate_world::exec::{self, MachineId, ScopeId};
use quorate_world::schedule::{FaultPlan, NodeIndex};
use quorate_world::timeline::{EventClass, RunReport};
use tokio::sync::oneshot::error::TryRecvError;

use super::failure::LINES_MAX;
use super::history::{HistoryReader, describe_event};
use super::outcome::{RunOutcome, ViolationSummary};
use super::rest;
use super::upgrade_monitor::{UpgradeMonitor, is_upgrading};
use crate::database::SimMachines;
use crate::faults::read_quorum;
use crate::node;
use crate::world::{Observer, Sim, cluster_name};

/// Amount of detail recorded for a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verbosity {
    /// Only the outcome.
    OutcomeOnly,
    /// An event report.
    Report,
    /// An event report and the full trace.
    Trace,
    /// An event report, with each trace line printed as it occurs.
    Printed,
}

/// Results of a finished run.
#[derive(Debug, Clone)]
pub struct FinishedRun {
    pub outcome: RunOutcome,
    /// The event report, if requested.
    pub report: String,
    /// The trace, if requested.
    pub trace: Vec<String>,
}

/// Interval between member queries in the recovery phase, in milliseconds.
const POLL_INTERVAL_MS: u64 = 500;
/// Time to wait for a controller change. Longer than the expiry time of a controller invitation.
const CONTROLLER_CHANGE_TIMEOUT_MS: u64 = 120_000;
/// Interval between checks that a machine's listener is running.
const LISTENER_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of writes that the report of a violation describes.
const MAX_REPORTED_WRITES: usize = 5;

/// Passes client observations to the checker, and to the event log if a report is requested.
#[derive(Clone)]
struct ClientRecorder {
    observer: Observer,
    reporting: bool,
}

impl Recorder for ClientRecorder {
    fn with_checker<R>(&self, f: impl FnOnce(&mut RunChecker) -> R) -> R {
        f(&mut self.observer.observed().checker)
    }

    fn log(&self, node: Option<NodeIndex>, row: Option<RowId>, text: impl FnOnce() -> String) {
        let text = text();
        exec::trace(&text);
        if self.reporting
            && let Some(row) = row
        {
            self.observer.observed().event_log.record_row(micros(), node, row, text);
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
struct ActiveRun {
    sim: Sim,
    clients: Clients<ClientRecorder>,
    history: HistoryReader,
    upgrades: UpgradeMonitor,
    /// Index of the newest committed state inspected so far.
    index: u64,
    healed_ms: Option<u64>,
}

/// Runs a plan.
pub fn run_plan(plan: &FaultPlan, verbosity: Verbosity) -> FinishedRun {
    run_plan_with(plan, verbosity, |databases| databases)
}

/// Runs a plan whose clients reach the databases through a wrapper. Tests pass a faulty wrapper to
/// verify the checkers.
pub fn run_plan_with<S: Servers>(
    plan: &FaultPlan,
    verbosity: Verbosity,
    wrap: fn(SimMachines) -> S,
) -> FinishedRun {
    let sim = Sim::build(plan);
    let servers = wrap(sim.databases().clone());
    sim.world().keep_trace(verbosity == Verbosity::Trace);
    if verbosity == Verbosity::Printed {
        sim.world().print_trace();
    }
    let members: Vec<(NodeIndex, MachineId)> =
        plan.topology.servers().iter().map(|n| (*n, sim.nodes()[*n].location().machine)).collect();
    for (node, machine) in &members {
        let node = sim.nodes()[*node].clone();
        drop(exec::spawn_on(ScopeId::WORLD, keep_listening(servers.clone(), node, *machine)));
    }
    let recorder = ClientRecorder {
        observer: sim.observer().clone(),
        reporting: verbosity != Verbosity::OutcomeOnly,
    };
    let scope = exec::scope(sim.clients(), "clients");
    let clients = Clients::start(scope, &plan.settings.workload, &members, recorder);
    sim.start();
    let history = HistoryReader::new(plan.settings.workload.async_commits);
    let upgrades = UpgradeMonitor::default();
    let mut run = ActiveRun { sim, clients, history, upgrades, index: 0, healed_ms: None };
    if run.run_overload().is_continue() && run.run_until(plan.horizon_ms).is_continue() {
        run.check_failover_count();
        run.check_write_pause();
        // The checker has already recorded any violation.
        let _ = run.run_recovery_phase();
    }
    run.verdict(verbosity)
}

/// Keeps a machine's client listener running whenever the machine has power.
async fn keep_listening(servers: impl Servers, node: node::SimNode, machine: MachineId) {
    let mut scope = None;
    loop {
        if node.is_up() && scope.is_none_or(|scope| !exec::is_alive(scope)) {
            scope = Some(clients::start_listener(&servers, node.location().node, machine));
        }
        exec::sleep(LISTENER_CHECK_INTERVAL).await;
    }
}

/// `Break` ends a run early after a violation.
type Flow = ControlFlow<()>;

impl ActiveRun {
    /// Runs until a time in milliseconds, and runs the checkers after each step.
    fn run_until(&mut self, at_ms: u64) -> Flow {
        let ActiveRun { sim, history, upgrades, index, .. } = self;
        let flow = sim.run_until(at_ms, &mut |sim| check_step(sim, history, upgrades, index));
        match flow {
            ControlFlow::Continue(()) => ControlFlow::Continue(()),
            ControlFlow::Break(_) => ControlFlow::Break(()),
        }
    }

    fn check_failover_count(&self) {
        if let Some(expected) = self.sim.plan().settings.failovers {
            let count = self.history.counts().failovers;
            self.sim.observer().observed().checker.check_failover_count(micros(), count, expected);
        }
    }

    fn check_write_pause(&self) {
        let plan = self.sim.plan();
        let faults = plan.faults.iter().map(|fault| fault.at_ms);
        let first = faults.chain(plan.operations.iter().map(|operation| operation.at_ms)).min();
        if let Some((from_ms, max_ms)) = first.zip(plan.settings.pause_ms_max) {
            let checker = &mut self.sim.observer().observed().checker;
            checker.check_write_pause(from_ms * 1000, micros(), max_ms);
        }
    }

    /// Runs through the plan's overload, if it has one. Its failovers must complete while it lasts,
    /// and the control plane must come to rest after it.
    fn run_overload(&mut self) -> Flow {
        let Some(end_ms) = rest::overload_end_ms(self.sim.plan()) else {
            return ControlFlow::Continue(());
        };
        self.run_until(end_ms)?;
        self.check_failover_count();
        self.run_until(end_ms + rest::RECOVERY_MS)?;
        let before = self.sim.observer().observed().newest.state.clone();
        self.run_until(end_ms + rest::RECOVERY_MS + rest::OBSERVATION_MS)?;
        if let Some(reason) = rest::unrest(&self.sim, &before) {
            self.sim.observer().observed().checker.not_at_rest(micros(), reason);
        }
        ControlFlow::Continue(())
    }

    /// Queries all members. Returns `None` if a violation occurs in the meantime.
    fn query_members(&mut self) -> Option<Vec<FinalState>> {
        let mut answer = self.clients.query_all();
        loop {
            // The queries have their own timeout.
            if self.run_until(millis() + POLL_INTERVAL_MS / 5).is_break() {
                return None;
            }
            match answer.try_recv() {
                Ok(final_states) => return Some(final_states),
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Closed) => return Some(Vec::new()),
            }
        }
    }

    /// Runs the recovery phase. Without faults, some write must be acknowledged, and after the
    /// writers stop all members must hold the same rows.
    fn run_recovery_phase(&mut self) -> Flow {
        let plan = self.sim.plan();
        let deadline = plan.horizon_ms + plan.heal_ms;
        let (must_recover, horizon) = (plan.guarantees().heals, plan.horizon_ms);
        let before = self.clients.acknowledged();
        let mut final_states = Vec::new();
        let mut writes = false;
        while millis() < deadline {
            self.run_until(millis() + POLL_INTERVAL_MS)?;
            if !writes {
                writes = self.clients.acknowledged() > before;
                if writes {
                    self.clients.stop_writers();
                }
            }
            if !writes || self.clients.active_writers() > 0 {
                continue;
            }
            let Some(answers) = self.query_members() else { return ControlFlow::Break(()) };
            final_states = answers;
            if Convergence::evaluate(&final_states) == Convergence::Healed && !self.is_upgrading() {
                self.upgrades.check_members(micros(), &self.sim);
                self.healed_ms = Some(millis() - horizon);
                break;
            }
            // The plan does not guarantee recovery, only safety.
            if !must_recover && millis() > horizon + 30_000 {
                break;
            }
        }
        if writes {
            self.sim.observer().observed().checker.check_final_states(micros(), &final_states);
            if self.is_upgrading() {
                let reason = format!("an upgrade did not complete: {:?}", self.sim.findings());
                self.sim.observer().observed().checker.not_recovered(micros(), &reason);
            }
            return if must_recover {
                self.await_controller_change()
            } else {
                ControlFlow::Continue(())
            };
        }
        let Some(final_states) = self.query_members() else { return ControlFlow::Break(()) };
        if self.needs_operator() {
            return ControlFlow::Continue(());
        }
        let describe = |last: FinalState| match last.response {
            Ok((Some(epoch), _)) => format!("m{} accepts writes in epoch {epoch}", last.node),
            Ok((None, _)) => format!("m{} does not accept writes", last.node),
            Err(reason) => format!("m{} does not respond: {reason}", last.node),
        };
        let members: Vec<String> = final_states.into_iter().map(describe).collect();
        let waits = self.sim.findings().join("; ");
        let reason = format!(
            "no write is acknowledged; {}; Raft leader reports: {waits}",
            members.join("; ")
        );
        self.sim.observer().observed().checker.not_recovered(micros(), &reason);
        ControlFlow::Continue(())
    }

    /// Checks whether a wipe has left commits that no remaining member is proven to have.
    fn needs_operator(&self) -> bool {
        let Some(epoch) = self.sim.observer().observed().read_quorum_lost else { return false };
        let newest = self.sim.observer().observed().newest.clone();
        let Some(cluster) = newest.state.cluster(&cluster_name()) else { return false };
        !read_quorum::is_covered_by_member(cluster, epoch, self.sim.databases())
    }

    fn is_upgrading(&self) -> bool {
        let newest = self.sim.observer().observed().newest.clone();
        newest.state.cluster(&cluster_name()).is_some_and(is_upgrading)
    }

    /// Waits for a pending controller change to complete or expire.
    fn await_controller_change(&mut self) -> Flow {
        let deadline = millis() + CONTROLLER_CHANGE_TIMEOUT_MS;
        loop {
            let change = self.sim.observer().observed().newest.state.nodes.change.clone();
            let Some(change) = change else { return ControlFlow::Continue(()) };
            if millis() >= deadline {
                let reason = format!("a Raft membership change did not complete: {change:?}");
                self.sim.observer().observed().checker.not_recovered(micros(), &reason);
                return ControlFlow::Continue(());
            }
            self.run_until(millis() + POLL_INTERVAL_MS)?;
        }
    }

    fn verdict(self, verbosity: Verbosity) -> FinishedRun {
        let mut observed = self.sim.observer().observed();
        for panicked in self.sim.world().take_panics() {
            let node = panicked.scope.split('/').next().and_then(|n| n.strip_prefix('n'));
            let node = node.and_then(|n| n.parse().ok()).unwrap_or_default();
            observed.checker.panicked(panicked.at / 1000, node, &panicked.text);
        }
        let violation = observed.checker.violation().cloned();
        let (counts, changes) = (observed.checker.counts(), self.history.counts());
        let found = violation.as_ref().map(|v| ViolationSummary {
            rule: v.rule.name().to_owned(),
            at_us: v.at,
            what: v.message.clone(),
        });
        let outcome = RunOutcome {
            seed: self.sim.plan().seed,
            hash: self.sim.world().trace_hash(),
            simulated_ms: millis(),
            polls: self.sim.world().polls(),
            takeovers: changes.failovers,
            switchovers: changes.switchovers,
            upgrades: self.upgrades.upgrades,
            reverts: self.upgrades.reverts,
            promotions: changes.promotions,
            demotions: changes.demotions,
            acknowledged: counts.acknowledged,
            refused: counts.refused,
            unknown: counts.unknown,
            healed_ms: self.healed_ms,
            found,
        };
        let mut report = String::new();
        if verbosity != Verbosity::OutcomeOnly {
            if let Some(violation) = &violation {
                let node = violation.nodes.first().copied();
                let (at, text) = (violation.at, violation.message.clone());
                observed.event_log.record(at, node, EventClass::Violation, text);
            }
            let values = violation.iter().flat_map(|v| v.values.iter());
            let writes: Vec<String> = values
                .take(MAX_REPORTED_WRITES)
                .map(|v| observed.checker.history().describe_write(v))
                .collect();
            let (timeline, violation) = (&observed.event_log, violation.as_ref());
            report =
                RunReport { timeline, violation, writes: &writes, lines_max: LINES_MAX }.render();
        }
        let trace = self.sim.world().take_trace();
        drop(observed);
        FinishedRun { outcome, report, trace }
    }
}

/// Runs the checkers on the world's state after each step.
fn check_step(
    sim: &Sim,
    history: &mut HistoryReader,
    upgrades: &mut UpgradeMonitor,
    index: &mut u64,
) -> ControlFlow<String> {
    let mut observed = sim.observer().observed();
    let at = micros();
    if observed.newest.index > *index {
        *index = observed.newest.index;
        let newest = observed.newest.clone();
        if let Some(cluster) = newest.state.cluster(&cluster_name()) {
            for new_event in history.new_events(cluster) {
                let checker = &mut observed.checker;
                upgrades.observe(at, &new_event.event, cluster, sim.databases(), checker);
                if let Some((epoch, coverage)) = &new_event.accepted_loss {
                    observed.checker.accept_loss(*epoch, coverage);
                }
                if let EventKind::EpochClosed { closed, .. } = &new_event.event.kind {
                    observed.checker.epoch_closed(at, closed.0);
                }
                if !new_event.event.kind.is_member_report() {
                    observed.event_log.record(
                        at,
                        None,
                        EventClass::Control,
                        describe_event(&new_event.event),
                    );
                }
            }
        }
    }
    let databases = sim.databases();
    databases.take_canceled().into_iter().for_each(|row| observed.checker.sync_wait_canceled(row));
    for (node, row) in databases.take_single_zone_commits() {
        observed.checker.acknowledged_in_one_zone(at, node, row);
    }
    let writers = databases.writers();
    observed.checker.check_writers(at, &writers);
    if let Some((node, _)) =
        writers.iter().find(|(node, _)| sim.plan().topology.source.contains(node))
        && observed.newest.state.cluster(&cluster_name()).is_some_and(|c| c.tenure.is_some())
    {
        observed.checker.source_writable(at, *node);
    }
    match observed.checker.violation() {
        Some(violation) => ControlFlow::Break(violation.to_string()),
        None => ControlFlow::Continue(()),
    }
}
