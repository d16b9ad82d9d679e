//! Operator requests to the control plane, following the same steps as the API.
//!
//! Switchover and failover run as on the production leader: confirm leadership with a read barrier,
//! check, then propose. Controller changes are proposed as the API proposes them. Changes that the
//! API would refuse because of current reachability are proposed anyway, since reachability can
//! change before any step is taken. Each request runs as a task of the node that receives it, so it
//! dies with that node.

use std::sync::Arc;
use std::time::Duration;

use quorate_controller::Consensus as _;
use quorate_domain::state::ClusterState;
use quorate_domain::state::command::Change;
use quorate_domain::state::invariants::spec_problem;
use quorate_domain::state::live_status::LiveStatus;
use quorate_domain::state::membership::MembershipChange;
use quorate_domain::state::nodes::{NodeChange, NodesAction, NodesCommand};
use quorate_domain::state::source::{SourceChange, SourceStep};
use quorate_domain::state::upgrade::{UpgradeChange, UpgradeRequest};
use quorate_domain::status::view::ClusterView;
use quorate_domain::{Command, CommandReply, ControlState, plan};
use quorate_host::clock::Clock as _;
use quorate_types::{BootTime, ClusterName, MemberName, NodeName, WallMillis};
use quorate_world::pg::data_dir::INITIAL_MAJOR;
use quorate_world::schedule::SpecChange;

use crate::node::services::ActiveController;
use crate::raft::{ProposeError, RaftNodeMetrics};
use crate::{SimClock, node};

/// Timeout of a read barrier, as in the API.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a proposal, as in the API.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time to wait for a node being added. This is the minimum that the API accepts, so that a run can
/// see it expire.
const INVITATION_TTL_MS: u64 = 60_000;
/// Timeout of a Raft leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// An operator request.
#[derive(Debug, Clone, PartialEq)]
pub enum OperatorRequest {
    /// Switches the primary over to another member.
    Switchover {
        /// The new primary, or `None` for the best candidate.
        target: Option<MemberName>,
    },
    /// Forces a failover from the current primary.
    Failover {
        /// The new primary, or `None` for the best candidate.
        target: Option<MemberName>,
        /// Whether acknowledged commits may be lost.
        accept_data_loss: bool,
    },
    /// Restarts one member (in place if it is the primary), or all members in turn.
    Restart {
        /// The member, or `None` for a rolling restart.
        member: Option<MemberName>,
    },
    /// Re-clones a standby.
    Reinitialize { member: MemberName },
    /// Pauses the cluster.
    Pause,
    /// Ends a pause.
    Resume,
    /// Removes a standby.
    RemoveMember { member: MemberName },
    /// Changes the cluster configuration.
    UpdateSpec(SpecChange),
    /// Permits a removed member to rejoin.
    Permit { member: MemberName },
    /// Checks whether a member has been removed. Refused if it still belongs to the cluster.
    CheckRemoved { member: MemberName },
    /// Drains a node, without the API's checks of the leader's observations.
    Drain { name: NodeName },
    /// Ends a drain. Succeeds if the node is not drained afterward.
    Undrain { name: NodeName },
    /// Upgrades to the next major version.
    Upgrade { keep_back: Option<MemberName>, check_only: bool },
    /// Cancels the running operation.
    Cancel,
    /// Reverts the last upgrade.
    RevertUpgrade,
    /// Releases the data from before the last upgrade.
    FinishUpgrade,
    /// Takes a step of following or of a cutover, if the cluster is still in `round`.
    ChangeSource { round: u64, step: SourceStep },
    /// Transfers the Raft leadership.
    TransferLeadership {
        /// Raft ID of the new leader.
        to: u64,
    },
    /// Adds a controller with the next free Raft ID.
    AddController { name: NodeName },
    /// Removes a controller permanently.
    RemoveController {
        /// Raft ID of the controller.
        id: u64,
    },
}

/// Result of a request, as seen by the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OperatorOutcome {
    /// The request was started or completed.
    Accepted {
        /// Text of the response.
        text: String,
    },
    /// A controller was invited to join.
    Invited {
        /// The Raft ID that it must use.
        id: u64,
    },
    /// This node is not the leader. Nothing was started.
    NotLeader,
    /// The request was refused. Nothing was started.
    Refused { reason: String },
    /// The outcome is unknown.
    Unknown { reason: String },
}

fn refused(reason: impl ToString) -> OperatorOutcome {
    OperatorOutcome::Refused { reason: reason.to_string() }
}

/// Executes a request on the given controller.
#[expect(clippy::too_many_lines, reason = "a table of cases")]
pub async fn execute(
    controller: &ActiveController,
    clock: &SimClock,
    cluster: &ClusterName,
    request: OperatorRequest,
) -> OperatorOutcome {
    match request {
        OperatorRequest::Switchover { target } => {
            switchover(controller, clock, cluster, target).await
        }
        OperatorRequest::Failover { target, accept_data_loss } => {
            failover(controller, clock, cluster, target, accept_data_loss).await
        }
        OperatorRequest::Restart { member } => restart(controller, clock, cluster, member).await,
        OperatorRequest::Reinitialize { member } => {
            reinitialize(controller, clock, cluster, member).await
        }
        OperatorRequest::Pause => {
            let change = Change::Pause { until: None, by: actor() };
            propose(controller, clock, cluster, change).await
        }
        OperatorRequest::Resume => {
            let change = Change::Resume { over: None, by: actor() };
            propose(controller, clock, cluster, change).await
        }
        OperatorRequest::RemoveMember { member } => {
            remove_member(controller, clock, cluster, member).await
        }
        OperatorRequest::UpdateSpec(setting) => {
            check_and_propose(controller, clock, cluster, |committed, _, _| {
                let spec = setting.applied_to(&committed.spec);
                let expect_revision = committed.spec_revision;
                match spec_problem(&spec) {
                    Some(reason) => Err(reason),
                    None => Ok(Change::UpdateSpec { expect_revision, spec, by: actor() }),
                }
            })
            .await
        }
        OperatorRequest::Permit { member } => {
            let change = Change::Membership(MembershipChange::Permit { member, by: actor() });
            propose(controller, clock, cluster, change).await
        }
        OperatorRequest::CheckRemoved { member } => {
            match read_cluster(controller, clock, cluster).await {
                Ok((committed, _)) if committed.removed.contains_key(&member) => {
                    OperatorOutcome::Accepted { text: "the member was removed".to_owned() }
                }
                Ok((committed, _)) if committed.leaving.contains_key(&member) => {
                    OperatorOutcome::Unknown { reason: "the removal is in progress".to_owned() }
                }
                Ok(_) => refused("the member was not removed"),
                Err(outcome) => outcome,
            }
        }
        OperatorRequest::Drain { name } => {
            propose_nodes(controller, clock, NodesAction::Drain { name }).await
        }
        OperatorRequest::Undrain { name } => match read_as_leader(controller).await {
            Ok(state) if !state.is_node_drained(name.as_str()) => {
                OperatorOutcome::Accepted { text: "the node is not drained".to_owned() }
            }
            Ok(_) => propose_nodes(controller, clock, NodesAction::Undrain { name }).await,
            Err(outcome) => outcome,
        },
        OperatorRequest::Upgrade { keep_back, check_only } => {
            check_and_propose(controller, clock, cluster, |committed, view, now| {
                let to = committed.upgrade.as_ref().map_or(INITIAL_MAJOR, |last| last.to) + 1;
                let request = UpgradeRequest { to, check_only, keep_back, ..Default::default() };
                let (observed, level) =
                    (&view.observations, controller.raft.applied().get().state.level);
                plan::check_upgrade(committed, observed, &request, &actor(), level, now)
                    .map_err(|rejection| rejection.to_string())
            })
            .await
        }
        OperatorRequest::Cancel => {
            check_and_propose(controller, clock, cluster, |committed, _, _| {
                let operation = committed.operation.as_ref().ok_or("no operation is running")?.id;
                Ok(Change::CancelOperation { operation, by: actor() })
            })
            .await
        }
        OperatorRequest::RevertUpgrade => {
            check_and_propose(controller, clock, cluster, |committed, view, now| {
                plan::check_revert(committed, &view.observations, &actor(), now)
                    .map_err(|rejection| rejection.to_string())
            })
            .await
        }
        OperatorRequest::FinishUpgrade => {
            let change = Change::Upgrade(UpgradeChange::Finish { by: actor() });
            propose(controller, clock, cluster, change).await
        }
        OperatorRequest::ChangeSource { round, step } => {
            change_source(controller, clock, cluster, round, step).await
        }
        OperatorRequest::TransferLeadership { to } => {
            match controller.raft.transfer_leadership(to, TRANSFER_TIMEOUT).await {
                Ok(()) => OperatorOutcome::Accepted { text: format!("controller {to} is leader") },
                Err(error) => refused(error),
            }
        }
        OperatorRequest::AddController { name } => {
            add_node(controller, clock, name).await.unwrap_or_else(|ended| ended)
        }
        OperatorRequest::RemoveController { id } => match read_as_leader(controller).await {
            // An earlier attempt succeeded, but its response was lost.
            Ok(state) if state.nodes.is_removed(id) => {
                OperatorOutcome::Accepted { text: "the controller was removed".to_owned() }
            }
            Ok(_) => propose_nodes(controller, clock, NodesAction::Remove { id }).await,
            Err(outcome) => outcome,
        },
    }
}

async fn add_node(
    controller: &ActiveController,
    clock: &SimClock,
    name: NodeName,
) -> Result<OperatorOutcome, OperatorOutcome> {
    let state = read_as_leader(controller).await?;
    if let Some(NodeChange::Add { id, name: coming, .. }) = &state.nodes.change
        && *coming == name
    {
        return Ok(OperatorOutcome::Invited { id: *id });
    }
    let RaftNodeMetrics { voters, learners, .. } = controller.raft.metrics();
    let id = state.nodes.next_free_id(voters.into_keys().chain(learners.into_keys()));
    let address = node::address(name.as_str());
    let expires_at = WallMillis(clock.wall().0.saturating_add(INVITATION_TTL_MS));
    match propose_nodes(controller, clock, NodesAction::Add { id, name, address, expires_at }).await
    {
        OperatorOutcome::Accepted { .. } => Ok(OperatorOutcome::Invited { id }),
        outcome => Err(outcome),
    }
}

async fn propose_nodes(
    controller: &ActiveController,
    clock: &SimClock,
    act: NodesAction,
) -> OperatorOutcome {
    let command = NodesCommand { nodes_at: clock.wall(), by: actor(), act };
    to_outcome(controller.raft.propose_nodes(command, PROPOSAL_TIMEOUT).await)
}

/// Returns the committed state after a read barrier confirms this node as the leader.
async fn read_as_leader(
    controller: &ActiveController,
) -> Result<Arc<ControlState>, OperatorOutcome> {
    if !controller.raft.role().get().is_leader {
        return Err(OperatorOutcome::NotLeader);
    }
    controller.raft.read_barrier(BARRIER_TIMEOUT).await.map_err(refused)?;
    Ok(controller.raft.applied().get().state.clone())
}

/// Returns the cluster state and the leader's observations after confirming leadership.
async fn read_cluster(
    controller: &ActiveController,
    clock: &SimClock,
    cluster: &ClusterName,
) -> Result<(ClusterState, ClusterView), OperatorOutcome> {
    let state = read_as_leader(controller).await?;
    let committed = state.cluster(cluster).ok_or_else(|| refused("the cluster does not exist"))?;
    let view = controller.memory.clusters(clock.now()).remove(cluster).unwrap_or_default();
    Ok((committed.clone(), view))
}

/// Proposes the change that `decide` derives from the committed state and the leader's
/// observations. An error from `decide` is the reason for refusal.
async fn check_and_propose(
    controller: &ActiveController,
    clock: &SimClock,
    cluster: &ClusterName,
    decide: impl FnOnce(&ClusterState, &ClusterView, BootTime) -> Result<Change, String>,
) -> OperatorOutcome {
    let (committed, view) = match read_cluster(controller, clock, cluster).await {
        Ok(found) => found,
        Err(outcome) => return outcome,
    };
    match decide(&committed, &view, clock.now()) {
        Err(reason) => refused(reason),
        Ok(change) => propose(controller, clock, cluster, change).await,
    }
}

fn actor() -> String {
    "operator".to_owned()
}

async fn switchover(
    controller: &ActiveController,
    clock: &SimClock,
    cluster: &ClusterName,
    target: Option<MemberName>,
) -> OperatorOutcome {
    check_and_propose(controller, clock, cluster, |committed, view, now| {
        let checked = plan::check_switchover(committed, &view.observations, target.as_ref(), now);
        let target = checked.map_err(|problems| join_problems(&problems))?;
        Ok(Change::StartSwitchover {
            expect_epoch: committed.epoch,
            target,
            by: actor(),
            requires_slots: false,
        })
    })
    .await
}

async fn change_source(
    controller: &ActiveController,
    clock: &SimClock,
    cluster: &ClusterName,
    expect_round: u64,
    step: SourceStep,
) -> OperatorOutcome {
    check_and_propose(controller, clock, cluster, |state, view, now| {
        let live = LiveStatus { state, observations: &view.observations, lease_age: None, now };
        live.check_source_step(&step, false).map_err(|refusal| refusal.to_string())?;
        Ok(Change::Source(Box::new(SourceChange { expect_round, step, by: actor() })))
    })
    .await
}

async fn restart(
    controller: &ActiveController,
    clock: &SimClock,
    cluster: &ClusterName,
    member: Option<MemberName>,
) -> OperatorOutcome {
    check_and_propose(controller, clock, cluster, |committed, observed, now| {
        let observed = &observed.observations;
        let checked = plan::check_restart(committed, observed, member.as_ref(), false, true, now);
        let restart = checked.map_err(|problems| join_problems(&problems))?;
        let expect_epoch = committed.epoch;
        Ok(Change::StartRestart { expect_epoch, restart, deadline_ms: 0, by: actor() })
    })
    .await
}

async fn reinitialize(
    controller: &ActiveController,
    clock: &SimClock,
    cluster: &ClusterName,
    member: MemberName,
) -> OperatorOutcome {
    check_and_propose(controller, clock, cluster, |committed, view, now| {
        plan::check_reinitialize(committed, &view.observations, &member, now)
            .map_err(|problems| join_problems(&problems))?;
        let expect_epoch = committed.epoch;
        Ok(Change::StartReinitialise { expect_epoch, member, deadline_ms: 0, by: actor() })
    })
    .await
}

async fn remove_member(
    controller: &ActiveController,
    clock: &SimClock,
    cluster: &ClusterName,
    member: MemberName,
) -> OperatorOutcome {
    check_and_propose(controller, clock, cluster, |committed, view, now| {
        plan::check_member_removal(committed, &view.observations, &member, now)
            .map_err(|problem| problem.to_string())?;
        let expect_epoch = committed.epoch;
        let change = MembershipChange::BeginRemoval { expect_epoch, member, by: actor() };
        Ok(Change::Membership(change))
    })
    .await
}

async fn failover(
    controller: &ActiveController,
    clock: &SimClock,
    cluster: &ClusterName,
    target: Option<MemberName>,
    accept_data_loss: bool,
) -> OperatorOutcome {
    check_and_propose(controller, clock, cluster, |committed, view, now| {
        let (observed, age) = (&view.observations, view.lease_age);
        plan::check_failover(committed, observed, age, target.as_ref(), accept_data_loss, now)
            .map_err(|problems| join_problems(&problems))?;
        let expect_epoch = committed.epoch;
        Ok(Change::StartFailover {
            expect_epoch,
            target,
            accept_data_loss,
            primary_is_down: false,
            by: actor(),
        })
    })
    .await
}

fn join_problems(problems: &[plan::OperationProblem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

async fn propose(
    controller: &ActiveController,
    clock: &SimClock,
    cluster: &ClusterName,
    change: Change,
) -> OperatorOutcome {
    let command = Command { cluster: cluster.clone(), at: clock.wall(), change };
    to_outcome(controller.raft.propose(command, PROPOSAL_TIMEOUT).await)
}

fn to_outcome(proposed: Result<CommandReply, ProposeError>) -> OperatorOutcome {
    match proposed {
        Ok(CommandReply::Applied { operation: Some(id) }) => {
            OperatorOutcome::Accepted { text: format!("operation {id}") }
        }
        Ok(CommandReply::Applied { operation: None }) => {
            OperatorOutcome::Accepted { text: "the command was applied".to_owned() }
        }
        Ok(CommandReply::Nothing) => refused("the command had no effect"),
        Ok(CommandReply::Rejected(rejection)) => refused(rejection),
        Err(ProposeError::NotLeader { .. }) => OperatorOutcome::NotLeader,
        Err(error) if error.is_unknown() => OperatorOutcome::Unknown { reason: error.to_string() },
        Err(error) => refused(error),
    }
}
