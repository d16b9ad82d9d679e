//! A cluster that follows a source, with faults aimed at each step of its promotions and demotions,
//! added to a part of another plan.

use super::fault::{Fault, FaultKind};
use super::fault_target::{Links, NodeSelector, Traffic};
use super::generate::{Profile, base_plan};
use super::operation::{CommandRun, OperatorAction, PlannedOperation, Trigger, TriggerEvent};
use super::plan::{ControllerRole, FaultPlan, NodePlan};
use super::random_faults::START_MS;
use super::rng::Rng;

/// Consecutive seeds take turns with the topologies, settings and faults of these profiles.
const BASES: [Profile; 8] = [
    Profile::Calm,
    Profile::Crashes,
    Profile::Data,
    Profile::Failsafe,
    Profile::Network,
    Profile::Jobs,
    Profile::Early,
    Profile::Maintenance,
];
/// Events of a promotion, each with the longest delay at which a fault still hits its step.
const PROMOTION_STEPS: &[(TriggerEvent, u64)] = &[
    (TriggerEvent::Holding, 100),
    (TriggerEvent::SourceStopping, 300),
    (TriggerEvent::Fenced, 100),
    (TriggerEvent::Closed, 20),
    (TriggerEvent::Granted, 100),
    (TriggerEvent::Recorded, 50),
];
const DEMOTION_STEPS: &[(TriggerEvent, u64)] = &[
    (TriggerEvent::HandOver, 300),
    (TriggerEvent::Closed, 100),
    (TriggerEvent::Released, 100),
    (TriggerEvent::Promoted, 100),
];

struct CutoverScript {
    rng: Rng,
    plan: FaultPlan,
    /// Time of the next operator action.
    at_ms: u64,
}

pub(super) fn plan(seed: u64) -> FaultPlan {
    let plan = base_plan(seed, BASES[(seed % BASES.len() as u64) as usize]);
    let mut script = CutoverScript { rng: Rng::new(seed, 50), plan, at_ms: START_MS + 6000 };
    script.adjust_base();
    for turn in 0..script.rng.between(2, 5) {
        script.cut_over(turn % 2 == 0);
    }
    let CutoverScript { mut plan, at_ms: horizon_ms, .. } = script;
    plan.horizon_ms = horizon_ms;
    plan.faults.retain(|fault| fault.at_ms < horizon_ms);
    plan.operations.retain(|operation| operation.at_ms < horizon_ms);
    plan.faults.sort_by_key(|fault| fault.at_ms);
    plan.operations.sort_by_key(|operation| operation.at_ms);
    plan
}

impl CutoverScript {
    /// Adds the source. Thins out the base plan so that cutovers pass their checks, and removes
    /// whatever could permanently disable the only member with the source's last record.
    fn adjust_base(&mut self) {
        let Self { rng, plan, .. } = self;
        let kept_percent = *rng.pick(&[0, 20, 50]);
        plan.faults.retain(|fault| match fault.what {
            FaultKind::WipeDisk { .. } | FaultKind::FailingPromotion { .. } => false,
            _ => rng.percent(kept_percent),
        });
        plan.operations.retain(|operation| match operation.what {
            OperatorAction::Retag { .. }
            | OperatorAction::AddController { .. }
            | OperatorAction::RemoveController { .. }
            | OperatorAction::ReplaceController { .. } => false,
            _ => rng.percent(kept_percent),
        });
        plan.settings.upgraded = true;
        plan.settings.spec.crash_failovers_max = 1000;
        let server = NodePlan { controller: ControllerRole::No, member: None, clock_ppm: 0 };
        for _ in 0..*rng.pick(&[1, 2, 2]) {
            plan.topology.source.push(plan.topology.nodes.len());
            plan.topology.nodes.push(server.clone());
        }
    }

    fn cut_over(&mut self, promotes: bool) {
        let steps = if promotes { PROMOTION_STEPS } else { DEMOTION_STEPS };
        if promotes && self.rng.percent(60) {
            let what = self.source_change();
            self.act(None, what);
            self.at_ms += self.rng.log_uniform(50, 8000);
        }
        for _ in 0..self.rng.below(4) {
            self.aim_fault(steps);
        }
        // A second operator repeats the command, or runs the opposite one.
        if self.rng.percent(40) {
            let promotes = self.rng.percent(50);
            let (on, what) = (self.trigger(steps), self.command(promotes));
            self.act(Some(on), what);
        }
        if promotes && self.rng.percent(15) {
            let (on, what) = (self.trigger(&steps[..1]), self.source_change());
            self.act(Some(on), what);
        }
        let what = self.command(promotes);
        self.act(None, what);
        self.at_ms += self.rng.between(4000, 12_000);
    }

    fn act(&mut self, on: Option<Trigger>, what: OperatorAction) {
        self.plan.operations.push(PlannedOperation { at_ms: self.at_ms, on, what });
    }

    fn trigger(&mut self, steps: &[(TriggerEvent, u64)]) -> Trigger {
        let (event, delay_max_ms) = *self.rng.pick(steps);
        Trigger { event, after_ms: self.rng.below(delay_max_ms) }
    }

    fn command(&mut self, promotes: bool) -> OperatorAction {
        let dies_at_step = self.rng.percent(20).then(|| self.rng.between(1, 2));
        let run = CommandRun { step_ms: self.rng.log_uniform(1, 2000), dies_at_step };
        match promotes {
            true => OperatorAction::Promote { run, waits_for_stop: self.rng.percent(40) },
            false => OperatorAction::Demote { run },
        }
    }

    /// Returns a restart or failover of the source, after which the members may stay cut off.
    fn source_change(&mut self) -> OperatorAction {
        if self.rng.percent(35) {
            let topology = &self.plan.topology;
            let select = |nodes: &[usize]| nodes.iter().copied().map(NodeSelector::Node).collect();
            let split = FaultKind::Split {
                left: select(&topology.source),
                right: select(&topology.members()),
            };
            let fault = Fault::at(self.at_ms, split).on(TriggerEvent::SourceStopped, 0);
            self.plan.faults.push(fault.lasting(self.rng.between(2000, 20_000)));
        }
        OperatorAction::StopSource {
            clean: self.rng.percent(70),
            fails_over: self.rng.percent(70),
            standby_lags: self.rng.percent(40),
        }
    }

    fn aim_fault(&mut self, steps: &[(TriggerEvent, u64)]) {
        let standby = NodeSelector::Standby(self.rng.index(4));
        let source = NodeSelector::Node(*self.rng.pick(&self.plan.topology.source));
        let node = *self.rng.pick(&[NodeSelector::Holder, NodeSelector::Leader, standby, source]);
        let links = |traffic| Links { from: Vec::new(), to: vec![node], traffic };
        let what = match self.rng.below(11) {
            0 | 1 => FaultKind::CrashMachine { node, torn: self.rng.percent(50) },
            2 | 3 => FaultKind::CrashDaemon { node },
            4 => FaultKind::CrashBackend { node },
            5 => FaultKind::Isolate { node, clients: false },
            6 => FaultKind::Suspend { node },
            7 => FaultKind::StuckReplay { node },
            8 => FaultKind::Cut { links: links(Traffic::Session) },
            _ => FaultKind::Cut { links: links(Traffic::Replication) },
        };
        let for_ms = what.lasts().then(|| self.rng.log_uniform(100, 15_000));
        let on = self.rng.percent(85).then(|| self.trigger(steps));
        self.plan.faults.push(Fault { at_ms: self.at_ms, on, for_ms, what });
    }
}
