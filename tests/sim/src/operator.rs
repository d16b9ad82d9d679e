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
use quorate_domain::command::Change;
use quorate_domain::invariants::spec_problem;
use quorate_domain::membership::MembershipChange;
use quorate_domain::nodes::{NodeChange, NodesAct, NodesCommand};
use quorate_domain::state::ClusterState;
use quorate_domain::view::ClusterView;
use quorate_domain::{Command, ControlState, Reply, plan};
use quorate_host::clock::Clock as _;
use quorate_types::{BootTime, ClusterName, MemberName, NodeName, WallMillis};
use quorate_world::schedule::Setting;

use crate::SimClock;
use crate::node;
use crate::node::front::Part;
use crate::raft::{Metrics, ProposeError};

/// Timeout of a read barrier, as in the API.
const BARRIER_MAX: Duration = Duration::from_secs(2);
/// Timeout of a proposal, as in the API.
const PROPOSAL_MAX: Duration = Duration::from_secs(5);
/// Time to wait for a node being added. This is the minimum that the API accepts, so that a run can
/// see it expire.
const EXPIRES_MS: u64 = 60_000;
/// Timeout of a Raft leadership transfer.
const TRANSFER_MAX: Duration = Duration::from_secs(2);

/// An operator request.
#[derive(Debug, Clone, PartialEq)]
pub enum Request {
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
    Reinitialise { member: MemberName },
    /// Pauses the cluster.
    Pause,
    /// Ends a pause.
    Resume,
    /// Removes a standby.
    Leave { member: MemberName },
    /// Changes the cluster configuration.
    Set(Setting),
    /// Permits a removed member to rejoin.
    Permit { member: MemberName },
    /// Checks whether a member has been removed. Refused if it still belongs to the cluster.
    Gone { member: MemberName },
    /// Transfers the Raft leadership.
    Transfer {
        /// Raft ID of the new leader.
        to: u64,
    },
    /// Adds a controller with the next free Raft ID.
    Add { name: NodeName },
    /// Removes a controller permanently.
    Remove {
        /// Raft ID of the controller.
        id: u64,
    },
}

/// Result of a request, as seen by the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The request was started or completed.
    Begun {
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
    Refused { why: String },
    /// The outcome is unknown.
    Unknown { why: String },
}

fn refused(why: impl ToString) -> Outcome {
    Outcome::Refused { why: why.to_string() }
}

/// Executes a request on the given controller.
pub async fn ask(
    part: &Part,
    clock: &SimClock,
    cluster: &ClusterName,
    request: Request,
) -> Outcome {
    match request {
        Request::Switchover { target } => switchover(part, clock, cluster, target).await,
        Request::Failover { target, accept_data_loss } => {
            failover(part, clock, cluster, target, accept_data_loss).await
        }
        Request::Restart { member } => restart(part, clock, cluster, member).await,
        Request::Reinitialise { member } => reinitialise(part, clock, cluster, member).await,
        Request::Pause => {
            let change = Change::Pause { until: None, by: by() };
            propose(part, clock, cluster, change).await
        }
        Request::Resume => {
            let change = Change::Resume { over: None, by: by() };
            propose(part, clock, cluster, change).await
        }
        Request::Leave { member } => leave(part, clock, cluster, member).await,
        Request::Set(setting) => {
            decided(part, clock, cluster, |agreed, _, _| {
                let spec = setting.within(&agreed.spec);
                let expect_revision = agreed.spec_revision;
                match spec_problem(&spec) {
                    Some(why) => Err(why),
                    None => Ok(Change::UpdateSpec { expect_revision, spec, by: by() }),
                }
            })
            .await
        }
        Request::Permit { member } => {
            let change = Change::Membership(MembershipChange::Permit { member, by: by() });
            propose(part, clock, cluster, change).await
        }
        Request::Gone { member } => match confirmed(part, clock, cluster).await {
            Ok((agreed, _)) if agreed.removed.contains_key(&member) => {
                Outcome::Begun { text: "it is removed".to_owned() }
            }
            Ok((agreed, _)) if agreed.leaving.contains_key(&member) => {
                Outcome::Unknown { why: "it is leaving still".to_owned() }
            }
            Ok(_) => refused("it stays"),
            Err(outcome) => outcome,
        },
        Request::Transfer { to } => match part.raft.transfer_leadership(to, TRANSFER_MAX).await {
            Ok(()) => Outcome::Begun { text: format!("controller {to} leads") },
            Err(error) => refused(error),
        },
        Request::Add { name } => add_node(part, clock, name).await.unwrap_or_else(|ended| ended),
        Request::Remove { id } => match leading(part).await {
            // An earlier attempt succeeded, but its response was lost.
            Ok(state) if state.nodes.is_removed(id) => {
                Outcome::Begun { text: "it goes".to_owned() }
            }
            Ok(_) => propose_nodes(part, clock, NodesAct::Remove { id }).await,
            Err(outcome) => outcome,
        },
    }
}

async fn add_node(part: &Part, clock: &SimClock, name: NodeName) -> Result<Outcome, Outcome> {
    let state = leading(part).await?;
    if let Some(NodeChange::Add { id, name: coming, .. }) = &state.nodes.change
        && *coming == name
    {
        return Ok(Outcome::Invited { id: *id });
    }
    let Metrics { voters, learners, .. } = part.raft.metrics();
    let id = state.nodes.free_id(voters.into_keys().chain(learners.into_keys()));
    let address = node::address(name.as_str());
    let expires_at = WallMillis(clock.wall().0.saturating_add(EXPIRES_MS));
    match propose_nodes(part, clock, NodesAct::Add { id, name, address, expires_at }).await {
        Outcome::Begun { .. } => Ok(Outcome::Invited { id }),
        outcome => Err(outcome),
    }
}

async fn propose_nodes(part: &Part, clock: &SimClock, act: NodesAct) -> Outcome {
    let command = NodesCommand { nodes_at: clock.wall(), by: by(), act };
    outcome(part.raft.propose_nodes(command, PROPOSAL_MAX).await)
}

/// Returns the committed state after a read barrier confirms this node as the leader.
async fn leading(part: &Part) -> Result<Arc<ControlState>, Outcome> {
    if !part.raft.role().get().is_leader {
        return Err(Outcome::NotLeader);
    }
    part.raft.read_barrier(BARRIER_MAX).await.map_err(refused)?;
    Ok(part.raft.applied().get().state.clone())
}

/// Returns the cluster state and the leader's observations after confirming leadership.
async fn confirmed(
    part: &Part,
    clock: &SimClock,
    cluster: &ClusterName,
) -> Result<(ClusterState, ClusterView), Outcome> {
    let state = leading(part).await?;
    let agreed = state.cluster(cluster).ok_or_else(|| refused("there is no such cluster"))?;
    let seen = part.memory.clusters(clock.now()).remove(cluster).unwrap_or_default();
    Ok((agreed.clone(), seen))
}

/// Proposes the change that `decide` derives from the committed state and the leader's
/// observations. An error from `decide` is the reason for refusal.
async fn decided(
    part: &Part,
    clock: &SimClock,
    cluster: &ClusterName,
    decide: impl FnOnce(&ClusterState, &ClusterView, BootTime) -> Result<Change, String>,
) -> Outcome {
    let (agreed, seen) = match confirmed(part, clock, cluster).await {
        Ok(found) => found,
        Err(outcome) => return outcome,
    };
    match decide(&agreed, &seen, clock.now()) {
        Err(why) => refused(why),
        Ok(change) => propose(part, clock, cluster, change).await,
    }
}

fn by() -> String {
    "operator".to_owned()
}

async fn switchover(
    part: &Part,
    clock: &SimClock,
    cluster: &ClusterName,
    target: Option<MemberName>,
) -> Outcome {
    decided(part, clock, cluster, |agreed, seen, now| {
        let checked = plan::switchover_check(agreed, &seen.observations, target.as_ref(), now);
        let target = checked.map_err(|problems| list(&problems))?;
        Ok(Change::StartSwitchover { expect_epoch: agreed.epoch, target, by: by() })
    })
    .await
}

async fn restart(
    part: &Part,
    clock: &SimClock,
    cluster: &ClusterName,
    member: Option<MemberName>,
) -> Outcome {
    decided(part, clock, cluster, |agreed, seen, now| {
        let seen = &seen.observations;
        let checked = plan::restart_check(agreed, seen, member.as_ref(), false, true, now);
        let restart = checked.map_err(|problems| list(&problems))?;
        let expect_epoch = agreed.epoch;
        Ok(Change::StartRestart { expect_epoch, restart, deadline_ms: 0, by: by() })
    })
    .await
}

async fn reinitialise(
    part: &Part,
    clock: &SimClock,
    cluster: &ClusterName,
    member: MemberName,
) -> Outcome {
    decided(part, clock, cluster, |agreed, seen, now| {
        plan::reinitialise_check(agreed, &seen.observations, &member, now)
            .map_err(|problems| list(&problems))?;
        let expect_epoch = agreed.epoch;
        Ok(Change::StartReinitialise { expect_epoch, member, deadline_ms: 0, by: by() })
    })
    .await
}

async fn leave(
    part: &Part,
    clock: &SimClock,
    cluster: &ClusterName,
    member: MemberName,
) -> Outcome {
    decided(part, clock, cluster, |agreed, seen, now| {
        plan::member_removal_check(agreed, &seen.observations, &member, now)
            .map_err(|problem| problem.to_string())?;
        let expect_epoch = agreed.epoch;
        let change = MembershipChange::BeginRemoval { expect_epoch, member, by: by() };
        Ok(Change::Membership(change))
    })
    .await
}

async fn failover(
    part: &Part,
    clock: &SimClock,
    cluster: &ClusterName,
    target: Option<MemberName>,
    accept_data_loss: bool,
) -> Outcome {
    decided(part, clock, cluster, |agreed, seen, now| {
        let (observed, age) = (&seen.observations, seen.lease_age);
        plan::failover_check(agreed, observed, age, target.as_ref(), accept_data_loss, now)
            .map_err(|problems| list(&problems))?;
        let expect_epoch = agreed.epoch;
        Ok(Change::StartFailover { expect_epoch, target, accept_data_loss, by: by() })
    })
    .await
}

fn list(problems: &[plan::OperationProblem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

async fn propose(part: &Part, clock: &SimClock, cluster: &ClusterName, change: Change) -> Outcome {
    let command = Command { cluster: cluster.clone(), at: clock.wall(), change };
    outcome(part.raft.propose(command, PROPOSAL_MAX).await)
}

fn outcome(proposed: Result<Reply, ProposeError>) -> Outcome {
    match proposed {
        Ok(Reply::Applied { operation: Some(id) }) => {
            Outcome::Begun { text: format!("operation {id}") }
        }
        Ok(Reply::Applied { operation: None }) => Outcome::Begun { text: "it is done".to_owned() },
        Ok(Reply::Nothing) => refused("it has no effect"),
        Ok(Reply::Rejected(rejection)) => refused(rejection),
        Err(ProposeError::NotLeader { .. }) => Outcome::NotLeader,
        Err(error) if error.is_unknown() => Outcome::Unknown { why: error.to_string() },
        Err(error) => refused(error),
    }
}
