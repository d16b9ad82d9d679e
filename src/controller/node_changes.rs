//! Carries out node additions and removals while this node is the Raft leader.
//!
//! A change is committed before any step is taken, so it continues under the next leader and after
//! a restart of all controllers. Every pass rereads the replicated state and the effective Raft
//! membership. Its decision is conditional on both, so a late pass has no effect. This task is
//! separate from the planning loop, so a membership change never blocks planning.

use std::sync::Arc;
use std::time::Duration;

use quorate_domain::state::nodes::{
    LAG_ENTRIES_MAX, MembershipStep, NodeChange, Nodes, NodesAction, NodesCommand, RaftGroupView,
    next_step,
};
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Runtime as _};
use quorate_raft::{MembershipError, Peer};
use tracing::{info, warn};

use crate::drain::successors_drained_last;
use crate::feature_level::LevelRaiser;
use crate::{Consensus, LeaderMemory};

/// Poll interval while a node is being added to or removed from the control plane. A longer one
/// applies otherwise.
const ACTIVE_POLL_INTERVAL: Duration = Duration::from_millis(200);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of one step of adding or removing a node. The step may still complete later; the next
/// pass sees the result.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before retrying a step of a node addition or removal that could not be taken.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);

/// Carries out node additions and removals whenever this node is the Raft leader. Runs until the
/// future is dropped.
pub async fn change_nodes<R: Consensus, C: Clock>(
    raft: R,
    memory: Arc<LeaderMemory>,
    clock: Arc<C>,
) {
    let mut raiser = LevelRaiser::default();
    let mut role = raft.role();
    let mut applied = raft.applied();
    loop {
        if !role.get().established {
            if role.changed().await.is_err() {
                return;
            }
            continue;
        }
        if !run_pass(&raft, &memory, &*clock, &mut raiser).await {
            R::Runtime::sleep(RETRY_BACKOFF).await;
        }
        let changing = applied.get().state.nodes.change.is_some();
        runtime::first_of(vec![
            Box::pin(role.changed_or_pending()),
            Box::pin(applied.changed_or_pending()),
            Box::pin(R::Runtime::sleep(if changing {
                ACTIVE_POLL_INTERVAL
            } else {
                IDLE_POLL_INTERVAL
            })),
        ])
        .await;
    }
}

/// Takes the next step of a pending node addition or removal. Returns `false` if the step could not
/// be taken.
async fn run_pass<R: Consensus>(
    raft: &R,
    memory: &LeaderMemory,
    clock: &impl Clock,
    raiser: &mut LevelRaiser,
) -> bool {
    if !raft.is_fit() {
        return true;
    }
    let Some((group, anchor)) = raft.group() else { return true };
    let nodes = raft.applied().get().state.nodes.clone();
    let now = clock.wall();
    let Some(step) = next_step(&group, &nodes, now) else {
        raiser.try_raise(raft, memory, clock, anchor).await;
        return true;
    };
    let outcome = match step {
        MembershipStep::TransferLeadership => hand_over(raft, &group, &nodes).await,
        MembershipStep::Expire(id) => {
            let by = "the control plane".to_owned();
            let command = NodesCommand { nodes_at: now, by, act: NodesAction::Expire { id } };
            let proposed = raft.propose_nodes(command, PROPOSE_TIMEOUT).await;
            proposed.map(drop).map_err(|e| e.to_string())
        }
        step => match raiser.check_admission(raft, step, joining_peer(&nodes), anchor).await {
            Err(why) => Err(why),
            Ok(()) => {
                match raft.change_nodes(step, joining_peer(&nodes), anchor, STEP_TIMEOUT).await {
                    // Another membership change is under way; the next pass rechecks.
                    Err(MembershipError::InProgress) => return false,
                    changed => changed.map_err(|e| e.to_string()),
                }
            }
        },
    };
    match &outcome {
        Ok(()) => info!(?step, "applied a Raft membership change"),
        Err(why) => warn!(?step, why, "Raft membership change is delayed"),
    }
    outcome.is_ok()
}

/// Returns the node that is being added.
fn joining_peer(nodes: &Nodes) -> Peer {
    match &nodes.change {
        Some(NodeChange::Add { name, address, .. }) => {
            Peer { name: name.to_string(), address: address.clone() }
        }
        _ => Peer::default(),
    }
}

/// Transfers leadership to the most up-to-date voter that stays in the group.
async fn hand_over<R: Consensus>(
    raft: &R,
    group: &RaftGroupView,
    nodes: &Nodes,
) -> Result<(), String> {
    let stays = |id: &u64| {
        let staying = group.configs.iter().all(|config| config.contains(id));
        staying && *id != group.leader && !nodes.is_removed(*id)
    };
    let candidates = successors_drained_last(raft, LAG_ENTRIES_MAX);
    let Some((to, _)) = candidates.into_iter().find(|(id, _)| stays(id)) else {
        return Err("no other controller can become Raft leader now".to_owned());
    };
    raft.transfer_leadership(to, STEP_TIMEOUT).await.map_err(|e| e.to_string())
}
