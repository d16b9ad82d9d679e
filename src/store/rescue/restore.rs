//! Plans the restore of a control plane from a snapshot file, as a new Raft group, after all
//! controllers are lost.
//!
//! The restored state may be arbitrarily stale, so it is never trusted as is: every cluster member
//! is queried before any is made primary. See `quorate_domain::state::recovery`.

use std::collections::BTreeSet;

use quorate_domain::apply;
use quorate_domain::state::generation::Generation;
use quorate_domain::state::recovery::{Recovery, RecoverySource};
use quorate_raft::Peer;
use quorate_raft::storage::offline::NewGeneration;
use quorate_raft::transport::wire::StoreId;

use super::recover::{OperatorStatement, RecoveryPlan, RecoveryRefusal};
use super::snapshot_file::{ControllerInfo, SavedSnapshot};
use super::{GENERATIONS_PER_MS, generation_after};

/// How far a generation number given for a restore may exceed the current Unix time.
/// Generation numbers are timestamps, and a typo would use up those that later recoveries need.
const CLOCK_SKEW_MAX: u64 = 24 * 60 * 60 * 1000 * GENERATIONS_PER_MS;

/// Validates and plans a restore of the control plane snapshot `saved` on the controller `node`.
/// `store` is a new store ID. The operator need not declare the old Raft store of `node` retired or
/// lost, because a snapshot is restored only where no store exists.
pub fn plan(
    saved: &SavedSnapshot,
    node: &ControllerInfo,
    store: StoreId,
    statement: &OperatorStatement,
    above: Generation,
) -> Result<RecoveryPlan, RecoveryRefusal> {
    let now = statement.at.0.saturating_mul(GENERATIONS_PER_MS);
    // A typo would use up the generation numbers that later recoveries need.
    if above.0 > now.saturating_add(CLOCK_SKEW_MAX) {
        return Err(RecoveryRefusal::Above { above, now });
    }
    let voter = saved.controllers.iter().find(|c| c.id == node.id && c.name != node.name);
    let voter = voter.map(|c| format!("node {}", c.name));
    if let Some(holder) =
        voter.or_else(|| saved.state.nodes.conflicting_id_owner(node.id, &node.name))
    {
        return Err(RecoveryRefusal::IdTaken { id: node.id, name: node.name.clone(), holder });
    }
    let members = saved.state.clusters.values().flat_map(|c| c.members.values());
    let mut known: BTreeSet<String> = members.map(|m| m.node.to_string()).collect();
    known.extend(saved.controllers.iter().map(|c| c.name.clone()));
    let mut retired = BTreeSet::new();
    for receipt in &statement.receipts {
        let refused =
            |reason: String| Err(RecoveryRefusal::Receipt { node: receipt.node.clone(), reason });
        if receipt.control_plane != saved.control_plane {
            return refused(format!("it belongs to control plane {:?}", receipt.control_plane));
        }
        if receipt.generation < saved.generation {
            return refused(format!(
                "it belongs to generation {}, but the snapshot belongs to generation {}",
                receipt.generation, saved.generation
            ));
        }
        retired.insert(receipt.node.clone());
    }
    let lost: BTreeSet<&String> = statement.lost.iter().collect();
    for name in &lost {
        if !known.contains(*name) {
            let known = known.into_iter().collect();
            return Err(RecoveryRefusal::UnknownNode { name: (*name).clone(), known });
        }
        if **name == node.name {
            return Err(RecoveryRefusal::Itself(node.name.clone()));
        }
        if retired.contains(*name) {
            return Err(RecoveryRefusal::Twice((*name).clone()));
        }
    }
    let accounted_for =
        |name: &String| *name == node.name || retired.contains(name) || lost.contains(name);
    let unaccounted: Vec<String> =
        saved.controllers.iter().map(|c| c.name.clone()).filter(|n| !accounted_for(n)).collect();
    if !unaccounted.is_empty() {
        return Err(RecoveryRefusal::Unaccounted(unaccounted));
    }
    let receipts = &statement.receipts;
    let newest = receipts.iter().map(|r| r.generation).fold(saved.generation, Generation::max);
    let terms = receipts.iter().map(|r| r.vote_term.max(r.last.0));
    let term = terms.fold(saved.term, u64::max) + 1;
    let index = receipts.iter().map(|r| r.last.1).fold(saved.index, u64::max) + 1;
    let recovery = Recovery {
        generation: generation_after(newest.max(above), statement.at, node.id),
        source: RecoverySource::Snapshot,
        node: node.name.clone(),
        by: statement.by.clone(),
        at: statement.at,
        lost: lost.into_iter().cloned().collect(),
        retired: retired.into_iter().collect(),
        proven: false,
        members_complete: statement.members_complete,
    };
    let mut state = saved.state.clone();
    apply::recover(&mut state, &recovery);
    state.nodes.next_id = state.nodes.next_free_id(saved.controllers.iter().map(|c| c.id));
    state.nodes.start_new_generation(node.id, &node.name, &node.address, statement.at, false);
    let new_generation = NewGeneration {
        node_id: node.id,
        peer: Peer { name: node.name.clone(), address: node.address.clone() },
        control_plane: saved.control_plane.clone(),
        store,
        generation: recovery.generation,
        at: (term, index),
        state,
    };
    Ok(RecoveryPlan { recovery, new_generation })
}
