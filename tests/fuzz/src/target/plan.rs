//! Fuzz target for the planner and for each member's reconciliation. Both must be total and
//! consistent with `apply`.

use std::time::Duration;

use quorate_api::convert::{self, LeaderView};
use quorate_domain::apply::RaftPosition;
use quorate_domain::member::desired::{DesiredState, desired};
use quorate_domain::member::member_record::DataMark;
use quorate_domain::member::reconcile::{Action, LocalState, ProcessState, reconcile};
use quorate_domain::member::upgrade::{UpgradeTask, upgrade_task};
use quorate_domain::plan::{check_failover, check_switchover, plan};
use quorate_domain::protocol::lease::LeaderLedger;
use quorate_domain::state::TenureStage;
use quorate_domain::state::observation::{DataDirState, Observations};
use quorate_domain::{ClusterState, Command, CommandReply};
use quorate_types::{BootTime, MemberName, WallMillis};

use crate::checked_apply::CheckedLog;
use crate::input::FuzzInput;
use crate::{generate, states};

const STEPS_MAX: usize = 96;

/// Simulated control plane leader with one cluster.
struct SimulatedLeader {
    log: CheckedLog,
    observed: Observations,
    ledger: LeaderLedger,
    now: BootTime,
    term: u64,
    index: u64,
}

/// The first byte selects the initial state. The rest is a sequence of events.
pub fn run(bytes: &[u8]) {
    let mut input = FuzzInput::new(bytes);
    let now = BootTime::from_nanos(1_000_000_000_000);
    let mut leader = SimulatedLeader {
        log: CheckedLog::new(states::state(input.byte())),
        observed: Observations::default(),
        ledger: LeaderLedger::new(1, now),
        now,
        term: 1,
        index: 1,
    };
    for _ in 0..STEPS_MAX {
        if input.is_empty() {
            break;
        }
        leader.run_event(&mut input);
    }
    leader.run_planner();
    leader.check_status();
    leader.log.finish();
}

impl SimulatedLeader {
    fn cluster(&self) -> Option<&ClusterState> {
        self.log.state().cluster(&states::main())
    }

    fn wall(&self) -> WallMillis {
        WallMillis(states::BASE_TIME.0 + (self.now.as_nanos() / 1_000_000 - 1_000_000))
    }

    fn run_event(&mut self, input: &mut FuzzInput<'_>) {
        match input.byte() {
            0..=79 => self.receive_report(input),
            80..=119 => {
                let ms = input.below(16) as u64 * if input.rarely() { 10_000 } else { 250 };
                self.now = self.now.plus(Duration::from_millis(ms));
            }
            120..=191 => self.run_planner(),
            192..=207 => self.renew_lease(input),
            208..=231 => self.reconcile_member(input),
            232..=247 => {
                let command = generate::command(input, self.log.state(), self.wall(), self.term);
                self.propose(command);
            }
            _ => {
                self.term += 1;
                self.ledger = LeaderLedger::new(self.term, self.now);
                self.observed = Observations::default();
            }
        }
    }

    fn receive_report(&mut self, input: &mut FuzzInput<'_>) {
        let member = generate::member(input);
        self.index += 1;
        let Some(cluster) = self.log.state().clusters.get(&states::main()) else { return };
        let report = generate::report(input, cluster, &member, self.index);
        self.observed.observe_state(cluster, self.now);
        self.observed.record(member, report, self.now);
    }

    fn renew_lease(&mut self, input: &mut FuzzInput<'_>) {
        let Some(epoch) = self.cluster().map(|c| c.epoch) else { return };
        let epoch = generate::epoch(input, epoch);
        let ticket = self.ledger.record_arrival(states::main(), epoch, self.now);
        match input.below(3) {
            0 => assert!(self.ledger.acknowledge(ticket)),
            1 => self.ledger.refuse(ticket),
            _ => {}
        }
    }

    fn propose(&mut self, command: Command) -> &CommandReply {
        self.index += 1;
        self.log.apply(RaftPosition { term: self.term, index: self.index }, command)
    }

    fn run_planner(&mut self) {
        let main = states::main();
        let (now, wall) = (self.now, self.wall());
        let Some(cluster) = self.log.state().clusters.get(&main) else { return };
        self.observed.observe_state(cluster, now);
        let planned = plan(&main, cluster, &self.observed, &self.ledger, now, wall);
        let again = plan(&main, cluster, &self.observed, &self.ledger, now, wall);
        assert_eq!(planned, again, "the planner is not deterministic");
        assert!(!planned.findings.is_empty(), "the planner gave no explanation");
        for finding in &planned.findings {
            assert!(!finding.rule().name.is_empty() && !finding.to_string().is_empty());
        }
        if let Some(change) = planned.proposal {
            let description = format!("{change:?}");
            let reply = self.propose(Command { cluster: main, at: wall, change });
            assert!(
                !matches!(reply, CommandReply::Nothing),
                "the planner would propose a no-op command forever: {description}"
            );
        }
    }

    /// Reconciles one member and checks the resulting action.
    fn reconcile_member(&self, input: &mut FuzzInput<'_>) {
        let Some(cluster) = self.cluster() else { return };
        let member = generate::member(input);
        let local = generate::local(input, &states::main(), cluster, &member, self.now);
        let desired_state = desired(cluster, &member);
        let action = reconcile(&member, &desired_state, &local, self.now);
        assert_eq!(action, reconcile(&member, &desired_state, &local, self.now));
        check_action(&member, &desired_state, &local, self.now, &action);
        let progress = generate::upgrade_progress(input, cluster, &member);
        let task = upgrade_task(cluster, &member, &desired_state, &local, progress.as_ref());
        check_upgrade_task(cluster, &desired_state, &local, task.as_ref());
    }

    /// Checks that the status and history can always be converted for the API.
    fn check_status(&self) {
        for (name, cluster) in &self.log.state().clusters {
            let (observations, now, wall) = (&self.observed, self.now, self.wall());
            let live = LeaderView { observations, lease_age: None, now, wall };
            let converted = convert::cluster(name, cluster, Some(live));
            serde_json::to_vec(&converted).expect("serialize the status as JSON");
            assert!(!convert::committed_status_text(cluster).is_empty());
            for event in &cluster.history {
                let converted = convert::event(event);
                serde_json::to_vec(&converted).expect("serialize the event as JSON");
            }
            convert::hosts(cluster);
            for member in cluster.members.keys() {
                // Every target either passes the checks or gets a reason for the rejection.
                for target in [None, Some(member)] {
                    if let Err(problems) =
                        check_switchover(cluster, &self.observed, target, self.now)
                    {
                        assert!(!problems.is_empty());
                    }
                    let lease = Some(Duration::from_millis(1));
                    let checked =
                        check_failover(cluster, &self.observed, lease, target, false, self.now);
                    assert!(checked.is_ok() || !checked.unwrap_err().is_empty());
                }
            }
        }
    }
}

/// Asserts that a member's data is exchanged or discarded only when the protocol allows it.
fn check_upgrade_task(
    state: &ClusterState,
    desired_state: &DesiredState,
    local: &LocalState,
    task: Option<&UpgradeTask>,
) {
    let is_former = matches!(local.data, DataDirState::Present { system_id } if state.is_former_system(system_id));
    let is_primary = matches!(local.process, ProcessState::Primary { .. } | ProcessState::Exiting);
    let is_allowed = match task {
        Some(UpgradeTask::ForgetOldData) => true,
        Some(_) if is_primary => false,
        Some(UpgradeTask::Swap(swap)) => {
            local.record.swap == Some(*swap) || state.system_id == Some(swap.system_id)
        }
        Some(UpgradeTask::Discard) => {
            let is_lost = matches!(local.data, DataDirState::Empty | DataDirState::Incomplete);
            (is_former || is_lost) && matches!(desired_state, DesiredState::Follow(_))
        }
        Some(_) => true,
        // An in-place restore exchanges the data, and may start data from before an upgrade.
        None if local.record.displaced.is_some() => true,
        None if state.pending_restore().is_some()
            && matches!(desired_state, DesiredState::Sealed { .. }) =>
        {
            true
        }
        // Without a task, `reconcile` would start the data.
        None => is_primary || !is_former || local.record.data == DataMark::Replacing,
    };
    assert!(is_allowed, "{task:?} of {desired_state:?} and {local:?}");
}

/// Asserts that dangerous actions occur only under the conditions that the protocol requires.
fn check_action(
    member: &MemberName,
    desired_state: &DesiredState,
    local: &LocalState,
    now: BootTime,
    action: &Action,
) {
    let description = || format!("{member}: {action:?} of {desired_state:?} and {local:?}");
    let duty = match desired_state {
        DesiredState::Primary(duty) => Some(duty),
        _ => None,
    };
    let leased = |epoch| local.lease.is_some_and(|l| l.epoch == epoch && now < l.stop_at);
    let is_ours = |epoch| {
        duty.is_some_and(|d| d.epoch == epoch && Some(&d.guard) == local.guard.as_ref())
            && local.record.ended < epoch
    };
    match action {
        Action::Accept { epoch } => {
            let granted = duty.is_some_and(|d| d.stage == TenureStage::Granted);
            assert!(
                is_ours(*epoch) && granted && local.record.may_hold(*epoch),
                "{}",
                description()
            );
            let sealed = matches!(local.process, ProcessState::Sealed { position: Some(_), .. });
            assert!(sealed, "{}", description());
        }
        Action::Promote { epoch, .. } => {
            assert!(is_ours(*epoch) && leased(*epoch), "{}", description());
        }
        Action::OpenWrites { epoch, sync } => {
            let active = duty.is_some_and(|d| matches!(d.stage, TenureStage::Active { .. }));
            assert!(is_ours(*epoch) && leased(*epoch) && active, "{}", description());
            let ProcessState::Primary { confirmed: Some(confirmed), .. } = &local.process else {
                panic!("the primary opens for writes without confirmation: {}", description());
            };
            assert_eq!(confirmed.syncs.last(), Some(sync), "{}", description());
        }
        Action::Initialise => {
            assert_eq!(*desired_state, DesiredState::Bootstrap, "{}", description())
        }
        Action::Rewind(_) | Action::Clone(_) => {
            assert!(matches!(desired_state, DesiredState::Follow(_)), "{}", description());
        }
        _ => {}
    }
    if let ProcessState::Primary { epoch, .. } = local.process
        && local.lease.is_some_and(|l| l.epoch == epoch && now >= l.stop_at)
    {
        assert!(
            matches!(action, Action::EndEpoch { .. }),
            "the primary outlives its lease: {}",
            description()
        );
    }
}
