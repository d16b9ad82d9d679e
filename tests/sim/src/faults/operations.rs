//! Operator actions of a plan, such as switchover, pause and controller changes.
//!
//! Sends each request to the Raft leader and runs the steps of multi-step actions. An operator may
//! retry a request that got no response, but normally accepts a refusal.

use std::time::Duration;

use quorate_controller::Consensus as _;
use quorate_domain::state::command::Rejection;
use quorate_domain::state::membership::MembershipRefusal;
use quorate_types::MemberName;
use quorate_world::exec;
use quorate_world::schedule::{self, OperatorAction, Topology};
use tokio::sync::oneshot;

use super::FaultInjector;
use crate::node::daemon::Signal;
use crate::operator::{self, OperatorOutcome, OperatorRequest};
use crate::world::cluster_name;
use crate::{SimClock, node};

/// Delay before an operator retries a request.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which an operator repeats a refused step of an upgrade.
const BRIEF_RETRY_TIMEOUT: Duration = Duration::from_secs(6);

impl FaultInjector {
    pub(super) fn start_operation(&self, index: usize) {
        if exec::now() >= self.horizon() {
            return;
        }
        let injector = self.clone();
        drop(exec::spawn_on(
            exec::ScopeId::WORLD,
            async move { injector.run_operation(index).await },
        ));
    }

    async fn run_operation(self, index: usize) {
        let action = self.0.plan.operations[index].what.clone();
        let roles = self.roles();
        let report = |text: &str| {
            crate::trace(|| format!("operator {index}: {text}"));
            self.0.observer.log_operation(index, || text.to_owned());
        };
        report(&format!("begins: {action}"));
        let outcome = match action {
            OperatorAction::Switchover { target } => {
                let target = Some(Topology::member_name(target.resolve(&roles)));
                self.send_to_leader(OperatorRequest::Switchover { target }).await
            }
            OperatorAction::Failover { target, accept_data_loss } => {
                let target = target.map(|selector| Topology::member_name(selector.resolve(&roles)));
                self.send_to_leader(OperatorRequest::Failover { target, accept_data_loss }).await
            }
            OperatorAction::Restart { node } => {
                let member = Topology::member_name(node.resolve(&roles));
                self.send_to_leader(OperatorRequest::Restart { member: Some(member) }).await
            }
            OperatorAction::Roll => {
                self.send_to_leader(OperatorRequest::Restart { member: None }).await
            }
            OperatorAction::Reinitialise { node } => {
                let member = Topology::member_name(node.resolve(&roles));
                self.send_to_leader(OperatorRequest::Reinitialize { member }).await
            }
            OperatorAction::Pause { length_ms } => self.pause_and_resume(length_ms).await,
            OperatorAction::Leave { node, away_ms } => {
                self.remove_and_permit(Topology::member_name(node.resolve(&roles)), away_ms).await
            }
            OperatorAction::Retag { node, tags } => {
                let node = &self.0.nodes[node.resolve(&roles)];
                node.configure(|_, old| *old = old.as_ref().map(|_| tags));
                node.signal(Signal::LeaveRunning);
                OperatorOutcome::Accepted { text: "restarting the daemon".to_owned() }
            }
            OperatorAction::Set(setting) => {
                self.send_to_leader(OperatorRequest::UpdateSpec(setting)).await
            }
            OperatorAction::Drain { node, length_ms } => {
                let name = Topology::node_name(node.resolve(&roles));
                let outcome =
                    self.send_to_leader(OperatorRequest::Drain { name: name.clone() }).await;
                exec::sleep(Duration::from_millis(length_ms)).await;
                // A node that is still drained at the horizon stays so, and the cluster must heal.
                if exec::now() < self.horizon() {
                    self.retry_until_accepted(OperatorRequest::Undrain { name }).await;
                }
                outcome
            }
            OperatorAction::Upgrade { keep_back, check_only } => {
                let keep_back = keep_back.map(|node| Topology::member_name(node.resolve(&roles)));
                if keep_back.is_some() {
                    drop(exec::spawn_on(exec::ScopeId::WORLD, self.clone().release_kept_back()));
                }
                self.retry_briefly(OperatorRequest::Upgrade { keep_back, check_only }).await
            }
            OperatorAction::Cancel => self.send_to_leader(OperatorRequest::Cancel).await,
            OperatorAction::RevertUpgrade => {
                self.retry_briefly(OperatorRequest::RevertUpgrade).await
            }
            OperatorAction::FinishUpgrade => {
                self.retry_briefly(OperatorRequest::FinishUpgrade).await
            }
            OperatorAction::Promote { .. }
            | OperatorAction::Demote { .. }
            | OperatorAction::StopSource { .. } => self.act_on_source(&action).await,
            OperatorAction::ShutDown { node } => {
                self.0.nodes[node.resolve(&roles)].signal(Signal::HandOver);
                OperatorOutcome::Accepted { text: "shutting the node down".to_owned() }
            }
            OperatorAction::RestartDaemon { node } => {
                self.0.nodes[node.resolve(&roles)].signal(Signal::LeaveRunning);
                OperatorOutcome::Accepted { text: "restarting the daemon".to_owned() }
            }
            OperatorAction::TransferLeadership { to } => match self.0.nodes[to.resolve(&roles)]
                .raft_id()
            {
                Some(to) => self.send_to_leader(OperatorRequest::TransferLeadership { to }).await,
                None => OperatorOutcome::Refused { reason: "not a controller".to_owned() },
            },
            OperatorAction::AddController { node } => self.add_controller(node).await,
            OperatorAction::RemoveController { node } => {
                self.remove_controller(node.resolve(&roles)).await
            }
            OperatorAction::ReplaceController { node } => {
                self.replace_controller(node.resolve(&roles)).await
            }
        };
        report(&match outcome {
            OperatorOutcome::Accepted { text } => text,
            OperatorOutcome::Invited { id } => format!("joining as controller {id}"),
            OperatorOutcome::NotLeader => "no Raft leader was found".to_owned(),
            OperatorOutcome::Refused { reason } => format!("refused: {reason}"),
            OperatorOutcome::Unknown { reason } => format!("outcome unknown: {reason}"),
        });
    }

    /// Sends a request to the current Raft leader and runs it as a task of that daemon.
    pub(super) async fn send_to_leader(&self, request: OperatorRequest) -> OperatorOutcome {
        let Some(leader) = self.roles().leader else { return OperatorOutcome::NotLeader };
        let node = &self.0.nodes[leader];
        let (Some(controller), Some(scope)) = (node.active_controller(), node.daemon()) else {
            return OperatorOutcome::NotLeader;
        };
        let clock: SimClock = exec::MachineClock(node.location().machine);
        let (response_tx, response_rx) = oneshot::channel();
        drop(exec::spawn_on(scope, async move {
            let outcome = operator::execute(&controller, &clock, &cluster_name(), request).await;
            // The operator may have stopped waiting.
            let _ = response_tx.send(outcome);
        }));
        response_rx
            .await
            .unwrap_or(OperatorOutcome::Unknown { reason: "the daemon died".to_owned() })
    }

    /// Pauses the cluster and resumes it later. The resume is retried until it succeeds, so no
    /// pause is left behind.
    async fn pause_and_resume(&self, length_ms: u64) -> OperatorOutcome {
        let paused = self.send_to_leader(OperatorRequest::Pause).await;
        if !matches!(paused, OperatorOutcome::Accepted { .. } | OperatorOutcome::Unknown { .. }) {
            return paused;
        }
        exec::sleep(Duration::from_millis(length_ms)).await;
        loop {
            match self.send_to_leader(OperatorRequest::Resume).await {
                OperatorOutcome::Accepted { .. } => {
                    return OperatorOutcome::Accepted { text: "the cluster is resumed".to_owned() };
                }
                // The pause never took effect or has already ended.
                OperatorOutcome::Refused { reason }
                    if reason == Rejection::NotPaused.to_string() =>
                {
                    return paused;
                }
                _ => exec::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Removes a member and later permits it to rejoin, retrying until that succeeds.
    async fn remove_and_permit(&self, member: MemberName, away_ms: u64) -> OperatorOutcome {
        let outcome =
            self.send_to_leader(OperatorRequest::RemoveMember { member: member.clone() }).await;
        if !matches!(outcome, OperatorOutcome::Accepted { .. } | OperatorOutcome::Unknown { .. }) {
            return outcome;
        }
        let stays = || OperatorOutcome::Refused { reason: "the member was not removed".to_owned() };
        loop {
            match self
                .send_to_leader(OperatorRequest::CheckRemoved { member: member.clone() })
                .await
            {
                OperatorOutcome::Accepted { .. } => break,
                OperatorOutcome::Refused { reason } if reason == "the member was not removed" => {
                    return stays();
                }
                _ => exec::sleep(RETRY_INTERVAL).await,
            }
        }
        exec::sleep(Duration::from_millis(away_ms)).await;
        let needless = [
            MembershipRefusal::NothingToPermit { member: member.clone() },
            MembershipRefusal::MemberAlready { member: member.clone() },
        ];
        loop {
            match self.send_to_leader(OperatorRequest::Permit { member: member.clone() }).await {
                OperatorOutcome::Accepted { .. } => {
                    return OperatorOutcome::Accepted {
                        text: "the member was removed and may rejoin".to_owned(),
                    };
                }
                // An earlier attempt succeeded, but its response was lost.
                OperatorOutcome::Refused { reason }
                    if needless.iter().any(|refusal| reason.contains(&refusal.to_string())) =>
                {
                    return stays();
                }
                _ => exec::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Finishes any upgrade that keeps a member back after the horizon, so that the member returns.
    async fn release_kept_back(self) {
        exec::sleep(Duration::from_nanos(self.horizon().saturating_sub(exec::now()))).await;
        loop {
            let newest = self.0.observer.observed().newest.clone();
            let upgrade = newest.state.cluster(&cluster_name()).and_then(|c| c.upgrade.as_ref());
            if upgrade.is_some_and(|upgrade| upgrade.keep_back.is_some()) {
                self.send_to_leader(OperatorRequest::FinishUpgrade).await;
            }
            exec::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Repeats a request that has certainly failed, for a few seconds of the fault phase.
    async fn retry_briefly(&self, request: OperatorRequest) -> OperatorOutcome {
        let end = self.horizon().min(exec::now() + BRIEF_RETRY_TIMEOUT.as_nanos() as u64);
        loop {
            match self.send_to_leader(request.clone()).await {
                OperatorOutcome::NotLeader | OperatorOutcome::Refused { .. }
                    if exec::now() < end =>
                {
                    exec::sleep(RETRY_INTERVAL).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Retries a request until it succeeds or the fault phase ends.
    async fn retry_until_accepted(&self, request: OperatorRequest) -> OperatorOutcome {
        loop {
            let outcome = self.send_to_leader(request.clone()).await;
            match outcome {
                OperatorOutcome::Accepted { .. } | OperatorOutcome::Invited { .. } => {
                    return outcome;
                }
                _ if exec::now() + RETRY_INTERVAL.as_nanos() as u64 >= self.horizon() => {
                    return outcome;
                }
                _ => exec::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Requests a Raft ID for the node, and reconfigures the node if its current ID differs.
    async fn add_controller(&self, at: schedule::NodeIndex) -> OperatorOutcome {
        let node = &self.0.nodes[at];
        if node.raft_id().is_none() {
            return OperatorOutcome::Refused { reason: "not a controller".to_owned() };
        }
        let outcome = self
            .retry_until_accepted(OperatorRequest::AddController { name: Topology::node_name(at) })
            .await;
        if let OperatorOutcome::Invited { id } = outcome
            && node.raft_id() != Some(id)
        {
            let mut members = self.voters();
            members.insert(id, node.peer());
            node.configure(|raft, _| {
                if let Some(raft) = raft {
                    (raft.node_id, raft.members, raft.may_found) = (id, members, false);
                }
            });
            // A store with the old identity belongs to the old host.
            node.kill_daemon();
            node.disk().wipe();
        }
        outcome
    }

    async fn remove_controller(&self, node: schedule::NodeIndex) -> OperatorOutcome {
        match self.0.nodes[node].raft_id() {
            Some(id) => self.retry_until_accepted(OperatorRequest::RemoveController { id }).await,
            None => OperatorOutcome::Refused { reason: "not a controller".to_owned() },
        }
    }

    /// Removes the old identity, then adds a new one. The addition is refused until the removal is
    /// complete.
    async fn replace_controller(&self, node: schedule::NodeIndex) -> OperatorOutcome {
        match self.remove_controller(node).await {
            OperatorOutcome::Accepted { .. } => self.add_controller(node).await,
            outcome => outcome,
        }
    }

    /// Returns the voters according to the leader, or the plan's initial voters if there is none.
    fn voters(&self) -> std::collections::BTreeMap<u64, crate::raft::Peer> {
        let leader = self.roles().leader;
        let controller = leader.and_then(|leader| self.0.nodes[leader].active_controller());
        controller.map(|controller| controller.raft.metrics().voters).unwrap_or_else(|| {
            let voters = self.0.plan.topology.voters();
            node::peers(voters.iter().map(|n| (*n, Topology::node_name(*n))))
        })
    }
}
