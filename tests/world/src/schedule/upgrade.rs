//! Major version upgrades with faults aimed at their stages, added to a part of another plan.

use super::fault::{Fault, FaultKind};
use super::fault_target::{DiskSelector, Links, NodeSelector, Traffic, WipeScope};
use super::generate::{Profile, base_plan};
use super::operation::{OperatorAction, PlannedOperation, Trigger, TriggerEvent};
use super::plan::FaultPlan;
use super::random_faults::START_MS;
use super::rng::Rng;

/// Consecutive seeds take turns with the topologies, settings and faults of these profiles.
const BASES: [Profile; 10] = [
    Profile::Calm,
    Profile::Crashes,
    Profile::Data,
    Profile::Five,
    Profile::Failsafe,
    Profile::Network,
    Profile::Jobs,
    Profile::Early,
    Profile::Members,
    Profile::Disks,
];

/// Events of an upgrade, each with the longest delay at which a fault still hits its stage.
const UPGRADE_STAGES: &[(TriggerEvent, u64)] = &[
    (TriggerEvent::HandOver, 300),
    (TriggerEvent::Closed, 200),
    (TriggerEvent::Converting, 1000),
    (TriggerEvent::Packaged, 500),
    (TriggerEvent::Linked, 200),
    (TriggerEvent::Upgraded, 100),
    (TriggerEvent::Swapping, 60),
    (TriggerEvent::Swapping, 600),
    (TriggerEvent::Granted, 100),
    (TriggerEvent::Active, 1000),
];
/// Number of [`UPGRADE_STAGES`] that precede the commit.
const CANCELABLE_STAGES: usize = 5;
const REVERT_STAGES: &[(TriggerEvent, u64)] = &[
    (TriggerEvent::HandOver, 300),
    (TriggerEvent::Closed, 50),
    (TriggerEvent::Reverted, 300),
    (TriggerEvent::Swapping, 60),
    (TriggerEvent::Granted, 100),
    (TriggerEvent::CopyBegun, 1000),
];

struct UpgradeScript {
    rng: Rng,
    plan: FaultPlan,
    /// Time of the next operator action.
    at_ms: u64,
}

pub(super) fn plan(seed: u64) -> FaultPlan {
    let plan = base_plan(seed, BASES[(seed % BASES.len() as u64) as usize]);
    let mut script = UpgradeScript { rng: Rng::new(seed, 41), plan, at_ms: START_MS + 4000 };
    script.adjust_base();
    let members = script.plan.topology.members().len();
    // A wipe may destroy the only way back, so these plans never need one.
    let wipes = members > 3 && script.rng.percent(25);
    for round in 0..script.rng.between(1, 2) {
        if wipes && round == 0 {
            script.wipe_standby();
        }
        if !wipes && script.rng.percent(20) {
            // The reversal interrupts the first start of the new version.
            script.act_at(&[(TriggerEvent::Upgraded, 1000)], OperatorAction::RevertUpgrade);
        }
        script.upgrade(members > 2 && !wipes);
        match script.rng.below(10) {
            0..=4 if !wipes => script.revert(),
            5..=7 => script.act(OperatorAction::FinishUpgrade, 5000),
            _ => {}
        }
    }
    let UpgradeScript { mut plan, at_ms: horizon_ms, .. } = script;
    plan.horizon_ms = horizon_ms;
    plan.faults.retain(|fault| fault.at_ms < horizon_ms);
    plan.operations.retain(|operation| operation.at_ms < horizon_ms);
    plan.faults.sort_by_key(|fault| fault.at_ms);
    plan.operations.sort_by_key(|operation| operation.at_ms);
    plan
}

impl UpgradeScript {
    /// Thins out the base plan so that upgrades pass their check, and removes whatever would leave
    /// the only member with old data unable to become primary.
    fn adjust_base(&mut self) {
        let Self { rng, plan, .. } = self;
        let kept_percent = *rng.pick(&[0, 20, 50, 100]);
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
        let mut members = plan.topology.members();
        if let [_, _, .., last] = members[..]
            && let Some(member) = &mut plan.topology.nodes[last].member
            && rng.percent(15)
        {
            member.tags.delay_ms = rng.log_uniform(200, 8000);
        }
        let clone_percent = *rng.pick(&[0, 50, 100]);
        members.retain(|_| rng.percent(clone_percent));
        plan.topology.file_clones = members;
    }

    fn standby(&mut self) -> NodeSelector {
        NodeSelector::Standby(self.rng.index(4))
    }

    /// Schedules an action, and leaves it up to `length_ms` before the next one.
    fn act(&mut self, what: OperatorAction, length_ms: u64) {
        self.plan.operations.push(PlannedOperation { at_ms: self.at_ms, on: None, what });
        self.at_ms += self.rng.between(length_ms / 2, length_ms);
    }

    fn trigger(&mut self, stages: &[(TriggerEvent, u64)]) -> Trigger {
        let (event, delay_max_ms) = *self.rng.pick(stages);
        Trigger { event, after_ms: self.rng.below(delay_max_ms) }
    }

    fn upgrade(&mut self, may_keep_back: bool) {
        if self.rng.percent(15) {
            self.act(OperatorAction::Upgrade { keep_back: None, check_only: true }, 3000);
        }
        if self.rng.percent(40) {
            self.leave_standby_behind();
        }
        self.aim_faults(UPGRADE_STAGES);
        if self.rng.percent(15) {
            self.act_at(&UPGRADE_STAGES[..CANCELABLE_STAGES], OperatorAction::Cancel);
        }
        let keep_back = (may_keep_back && self.rng.percent(40)).then(|| self.standby());
        self.act(OperatorAction::Upgrade { keep_back, check_only: false }, 16_000);
        if let Some(node) = keep_back.filter(|_| self.rng.percent(30)) {
            let what = match self.rng.below(4) {
                0 => OperatorAction::Reinitialise { node },
                1 => OperatorAction::Leave { node, away_ms: self.rng.log_uniform(200, 8000) },
                2 => OperatorAction::Failover { target: Some(node), accept_data_loss: true },
                _ => OperatorAction::Roll,
            };
            self.act(what, 8000);
        }
    }

    fn revert(&mut self) {
        self.aim_faults(REVERT_STAGES);
        if self.rng.percent(15) {
            self.act_at(&REVERT_STAGES[..2], OperatorAction::Cancel);
        }
        self.act(OperatorAction::RevertUpgrade, 16_000);
    }

    fn act_at(&mut self, stages: &[(TriggerEvent, u64)], what: OperatorAction) {
        let (at_ms, on) = (self.at_ms, Some(self.trigger(stages)));
        self.plan.operations.push(PlannedOperation { at_ms, on, what });
    }

    /// Makes a standby miss the end of the old WAL.
    fn leave_standby_behind(&mut self) {
        let node = self.standby();
        let links = Links { from: Vec::new(), to: vec![node], traffic: Traffic::Replication };
        let what = match self.rng.below(4) {
            0 => FaultKind::CrashMachine { node, torn: false },
            1 => FaultKind::StuckReplay { node },
            _ => FaultKind::Cut { links },
        };
        let fault = Fault::at(self.at_ms - self.rng.below(1000), what);
        self.plan.faults.push(fault.lasting(self.rng.between(2000, 25_000)));
    }

    /// Wipes a standby, so that the upgrade finds it down or in the middle of a clone.
    fn wipe_standby(&mut self) {
        let what = *self.rng.pick(&[WipeScope::Data, WipeScope::Member]);
        let wipe = FaultKind::WipeDisk { node: self.standby(), what };
        let fault = Fault::at(self.at_ms - self.rng.below(1000), wipe);
        self.plan.faults.push(fault.lasting(self.rng.log_uniform(200, 15_000)));
    }

    fn aim_faults(&mut self, stages: &[(TriggerEvent, u64)]) {
        for _ in 0..self.rng.below(4) {
            let standby = self.standby();
            let node = *self.rng.pick(&[NodeSelector::Holder, NodeSelector::Leader, standby]);
            let disk = DiskSelector::Data;
            let links = Links { from: Vec::new(), to: vec![node], traffic: Traffic::Session };
            let what = match self.rng.below(15) {
                0..=2 => FaultKind::CrashMachine { node, torn: self.rng.percent(50) },
                3..=5 => FaultKind::CrashDaemon { node },
                6 => FaultKind::KillGuard { node },
                7 => FaultKind::Isolate { node, clients: false },
                8 => FaultKind::Suspend { node },
                9 => FaultKind::FailingUpgrade { node },
                10 => FaultKind::FailingDisk { node, disk },
                // The member keeps acting on a stale state.
                11 | 12 => FaultKind::Cut { links },
                13 => FaultKind::SlowDisk { node, disk, sync_ms: self.rng.log_uniform(50, 2000) },
                _ => FaultKind::FullDisk { node, disk },
            };
            let for_ms = what.lasts().then(|| self.rng.log_uniform(100, 20_000));
            let on = Some(self.trigger(stages));
            self.plan.faults.push(Fault { at_ms: self.at_ms, on, for_ms, what });
        }
    }
}
