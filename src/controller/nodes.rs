//! Carries out node additions and removals while this node is the Raft leader.
//!
//! A change is committed before any step is taken, so it continues under the next leader and after
//! a restart of all controllers. Every pass rereads the replicated state and the effective Raft
//! membership. Its decision is conditional on both, so a late pass has no effect. This task is
//! separate from the planning loop, so a membership change never blocks planning.

use std::sync::Arc;
use std::time::Duration;

use quorate_domain::nodes::{
    Group, LAG_ENTRIES_MAX, NodeChange, Nodes, NodesAct, NodesCommand, Step, next_step,
};
use quorate_host::clock::Clock;
use quorate_raft::{MembershipError, Peer};
use tracing::{info, warn};

use crate::Consensus;
use quorate_host::runtime::{self, Runtime as _};

use crate::Memory;
use crate::level::Raising;

/// Poll interval while a node change is in progress. A longer one applies otherwise.
const TICK: Duration = Duration::from_millis(200);
const IDLE: Duration = Duration::from_secs(1);
/// Timeout of one step. The step may still complete later; the next pass sees the result.
const STEP_DEADLINE: Duration = Duration::from_secs(5);
const PROPOSE_DEADLINE: Duration = Duration::from_secs(3);
/// Delay after a step that could not be taken.
const PAUSE: Duration = Duration::from_millis(500);

/// Runs until the future is dropped.
pub async fn run<R: Consensus, C: Clock>(raft: R, memory: Arc<Memory>, clock: Arc<C>) {
    let mut raising = Raising::default();
    let mut role = raft.role();
    let mut applied = raft.applied();
    loop {
        if !role.get().established {
            if role.changed().await.is_err() {
                return;
            }
            continue;
        }
        if !pass(&raft, &memory, &*clock, &mut raising).await {
            R::Runtime::sleep(PAUSE).await;
        }
        let changing = applied.get().state.nodes.change.is_some();
        runtime::first_of(vec![
            Box::pin(role.another()),
            Box::pin(applied.another()),
            Box::pin(R::Runtime::sleep(if changing { TICK } else { IDLE })),
        ])
        .await;
    }
}

/// Runs one pass. Returns `false` if a step could not be taken.
async fn pass<R: Consensus>(
    raft: &R,
    memory: &Memory,
    clock: &impl Clock,
    raising: &mut Raising,
) -> bool {
    if !raft.is_fit() {
        return true;
    }
    let Some((group, anchor)) = raft.group() else { return true };
    let nodes = raft.applied().get().state.nodes.clone();
    let now = clock.wall();
    let Some(step) = next_step(&group, &nodes, now) else {
        raising.consider(raft, memory, clock, anchor).await;
        return true;
    };
    let outcome = match step {
        Step::HandOver => hand_over(raft, &group, &nodes).await,
        Step::Expire(id) => {
            let by = "the control plane".to_owned();
            let command = NodesCommand { nodes_at: now, by, act: NodesAct::Expire { id } };
            let proposed = raft.propose_nodes(command, PROPOSE_DEADLINE).await;
            proposed.map(drop).map_err(|e| e.to_string())
        }
        step => match raising.admits(raft, step, coming(&nodes), anchor).await {
            Err(why) => Err(why),
            Ok(()) => match raft.change_nodes(step, coming(&nodes), anchor, STEP_DEADLINE).await {
                // Another membership change is under way; the next pass rechecks.
                Err(MembershipError::InProgress) => return false,
                changed => changed.map_err(|e| e.to_string()),
            },
        },
    };
    match &outcome {
        Ok(()) => info!(?step, "the nodes of the control plane are changed"),
        Err(why) => warn!(?step, why, "a change of the nodes has to wait"),
    }
    outcome.is_ok()
}

/// Returns the node that is being added.
fn coming(nodes: &Nodes) -> Peer {
    match &nodes.change {
        Some(NodeChange::Add { name, address, .. }) => {
            Peer { name: name.to_string(), address: address.clone() }
        }
        _ => Peer::default(),
    }
}

/// Transfers leadership to the most up-to-date voter that stays in the group.
async fn hand_over<R: Consensus>(raft: &R, group: &Group, nodes: &Nodes) -> Result<(), String> {
    let stays = |id: &u64| {
        let staying = group.configs.iter().all(|config| config.contains(id));
        staying && *id != group.own && !nodes.is_removed(*id)
    };
    let fit = raft.successors(LAG_ENTRIES_MAX);
    let Some((to, _)) = fit.into_iter().find(|(id, _)| stays(id)) else {
        return Err("no other controller can lead now".to_owned());
    };
    raft.transfer_leadership(to, STEP_DEADLINE).await.map_err(|e| e.to_string())
}
