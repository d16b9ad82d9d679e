//! Plans the recovery of a control plane that has lost its majority: a new Raft group, built from
//! the store of a surviving controller.
//!
//! Every other voter of the old group must be accounted for: either a receipt from `hactl retire`
//! shows that its store never votes again, or the operator states that its machine is permanently
//! off. With receipts from a majority, counting this node, the newest state is among them and the
//! old group can never commit again, whichever nodes are alive. Without such a majority both
//! guarantees rest on the operator's statement, and the recovered state is in doubt (possibly
//! stale).

use std::collections::{BTreeMap, BTreeSet};

use quorate_domain::apply;
use quorate_domain::rule;
use quorate_domain::rule::Rule;
use quorate_domain::state::generation::Generation;
use quorate_domain::state::recovery::{Recovery, RecoverySource};
use quorate_raft::Peer;
use quorate_raft::storage::identity::EndOfService;
use quorate_raft::storage::offline::{NewGeneration, StoreContents};
use quorate_types::WallMillis;

use super::generation_after;
use super::receipt::Receipt;

/// The operator's assertions about the other nodes when recovering a control plane that has lost
/// its majority.
#[derive(Debug, Clone, Default)]
pub struct OperatorStatement {
    /// Receipts of retired controllers.
    pub receipts: Vec<Receipt>,
    /// Names of nodes whose machines are permanently off.
    pub lost: Vec<String>,
    /// Whether the operator asserts that the recovered control plane state, which may be stale,
    /// lists every existing PostgreSQL cluster member.
    pub members_complete: bool,
    /// The operator's name.
    pub by: String,
    /// When the operator requested the control plane recovery.
    pub at: WallMillis,
}

/// Why a recovery was refused. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryRefusal {
    #[error(
        "this Raft store belongs to generation {own}, but the control plane was already \
         recovered elsewhere as generation {by}"
    )]
    Superseded { own: Generation, by: Generation },
    #[error(
        "cannot recover from node {node}: it was removed from the Raft group. The remaining \
         controllers are among {}",
        .others.join(", ")
    )]
    Removed {
        node: String,
        /// Names of the other nodes of the Raft group, according to the Raft log of the store being
        /// recovered.
        others: Vec<String>,
    },
    #[error("node {0} is not a voter according to its own Raft log: recover on another controller")]
    NotAVoter(String),
    #[error("node {name} does not exist; known nodes: {}", .known.join(", "))]
    UnknownNode { name: String, known: Vec<String> },
    #[error("cannot assign ID {id} to {name}: it belongs to {holder}, and IDs are never reused")]
    IdTaken {
        id: u64,
        /// Name of the node that was to be given a node ID that is already taken.
        name: String,
        /// Name of the node that has, or once had, the requested node ID.
        holder: String,
    },
    /// The node on which the recovery runs cannot itself be declared lost.
    #[error("{0} is this node and cannot be declared lost")]
    Itself(String),
    #[error("{0} is declared lost but also has a receipt: pass either --lost or --receipt")]
    Twice(String),
    #[error(
        "generation {above} cannot have existed: apart from clock skew, a generation never \
         exceeds the Unix time of its recovery in microseconds, and the current time is {now}"
    )]
    Above { above: Generation, now: u64 },
    #[error(
        "no receipt for {}: every other controller of the old Raft group must be retired or \
         declared permanently lost",
        .0.join(", ")
    )]
    Unaccounted(Vec<String>),
    /// A retired controller's receipt is not valid for this control plane recovery.
    #[error("the receipt of {node} is not valid: {reason}")]
    Receipt { node: String, reason: String },
    /// Another node's Raft log is more up to date.
    #[error(
        "the Raft log of {node} ends at entry {} of term {}, but this node's ends at entry {} of \
         term {}: recover on {node} instead, with a receipt from this node",
        .theirs.1, .theirs.0, .own.1, .own.0
    )]
    Behind {
        node: String,
        /// Term and index of the last Raft log entry of the node that is more up to date.
        theirs: (u64, u64),
        /// Term and index of this node's last entry.
        own: (u64, u64),
    },
}

impl RecoveryRefusal {
    /// Returns the rule that the refused control plane recovery would have violated.
    pub fn rule(&self) -> Rule {
        match self {
            RecoveryRefusal::Superseded { .. } => rule!("recovery.newest-generation"),
            RecoveryRefusal::Removed { .. } => rule!("recovery.removed"),
            RecoveryRefusal::NotAVoter(_) => rule!("recovery.voter"),
            RecoveryRefusal::UnknownNode { .. }
            | RecoveryRefusal::Itself(_)
            | RecoveryRefusal::Twice(_) => {
                rule!("recovery.statement")
            }
            RecoveryRefusal::Above { .. } => rule!("recovery.above"),
            RecoveryRefusal::IdTaken { .. } => rule!("recovery.id"),
            RecoveryRefusal::Unaccounted(_) => rule!("recovery.all-controllers"),
            RecoveryRefusal::Receipt { .. } => rule!("recovery.receipt"),
            RecoveryRefusal::Behind { .. } => rule!("recovery.longest-log"),
        }
    }
}

#[derive(Debug, Clone)]
pub struct RecoveryPlan {
    /// The record of this control plane recovery that is added to each cluster's history.
    pub recovery: Recovery,
    /// The contents of the Raft store after the recovery.
    pub new_generation: NewGeneration,
}

/// Validates and plans the recovery of the control plane from a surviving controller's Raft store.
pub fn plan(
    contents: &StoreContents,
    statement: &OperatorStatement,
) -> Result<RecoveryPlan, RecoveryRefusal> {
    if let Some(EndOfService::Superseded { by }) = contents.ended {
        return Err(RecoveryRefusal::Superseded { own: contents.generation, by });
    }
    let name = |id: &u64| contents.nodes.get(id).map_or_else(|| id.to_string(), |p| p.name.clone());
    let own_name = name(&contents.node_id);
    if contents.removed {
        let others = contents.nodes.keys().filter(|id| **id != contents.node_id);
        return Err(RecoveryRefusal::Removed {
            node: own_name,
            others: others.map(name).collect(),
        });
    }
    let voters: BTreeSet<u64> = contents.voters.iter().flatten().copied().collect();
    if !voters.contains(&contents.node_id) {
        return Err(RecoveryRefusal::NotAVoter(own_name));
    }
    let mut retired = BTreeMap::new();
    for receipt in &statement.receipts {
        check_receipt(contents, &voters, receipt)?;
        retired.insert(receipt.id, receipt);
    }
    let members = contents.state.clusters.values().flat_map(|c| c.members.values());
    let mut known: BTreeSet<String> = members.map(|m| m.node.to_string()).collect();
    known.extend(contents.nodes.values().map(|p| p.name.clone()));
    let lost: BTreeSet<&String> = statement.lost.iter().collect();
    for node in &lost {
        if **node == own_name {
            return Err(RecoveryRefusal::Itself(own_name));
        }
        if !known.contains(*node) {
            let known = known.into_iter().collect();
            return Err(RecoveryRefusal::UnknownNode { name: (*node).clone(), known });
        }
        if retired.keys().any(|id| name(id) == **node) {
            return Err(RecoveryRefusal::Twice((*node).clone()));
        }
    }
    let accounted_for =
        |id: &u64| *id == contents.node_id || retired.contains_key(id) || lost.contains(&name(id));
    let unaccounted: Vec<String> =
        voters.iter().filter(|id| !accounted_for(id)).map(name).collect();
    if !unaccounted.is_empty() {
        return Err(RecoveryRefusal::Unaccounted(unaccounted));
    }
    // A receipt commits its store to this recovery, whereas a lost node's contents are unknown. A
    // store that is retired for another node counts only there. So at most one recovery is proven:
    // two majorities would overlap in a store that serves both.
    let free = contents.ended.is_none();
    let counts = |id: &u64| (*id == contents.node_id && free) || retired.contains_key(id);
    let proven = contents
        .voters
        .iter()
        .all(|set| 2 * set.iter().filter(|id| counts(id)).count() > set.len());
    let terms = retired.values().map(|r| r.vote_term.max(r.last.0));
    let term = terms.fold(contents.vote_term.max(contents.last.0), u64::max) + 1;
    let recovery = Recovery {
        generation: generation_after(contents.generation, statement.at, contents.node_id),
        source: RecoverySource::Survivor,
        node: own_name,
        by: statement.by.clone(),
        at: statement.at,
        lost: lost.into_iter().cloned().collect(),
        retired: retired.values().map(|r| r.node.clone()).collect(),
        proven,
        members_complete: statement.members_complete,
    };
    let mut state = contents.state.clone();
    apply::recover(&mut state, &recovery);
    let peer: Peer = contents.nodes.get(&contents.node_id).cloned().unwrap_or_default();
    state.nodes.next_id = state.nodes.next_free_id(contents.nodes.keys().copied());
    state.nodes.start_new_generation(
        contents.node_id,
        &peer.name,
        &peer.address,
        statement.at,
        proven,
    );
    let new_generation = NewGeneration {
        node_id: contents.node_id,
        peer,
        control_plane: contents.control_plane.clone(),
        store: contents.store.clone(),
        generation: recovery.generation,
        at: (term, contents.last.1 + 1),
        state,
    };
    Ok(RecoveryPlan { recovery, new_generation })
}

fn check_receipt(
    contents: &StoreContents,
    voters: &BTreeSet<u64>,
    receipt: &Receipt,
) -> Result<(), RecoveryRefusal> {
    let refused =
        |reason: String| Err(RecoveryRefusal::Receipt { node: receipt.node.clone(), reason });
    if receipt.control_plane != contents.control_plane {
        return refused(format!("it belongs to control plane {:?}", receipt.control_plane));
    }
    if receipt.generation != contents.generation {
        let (theirs, own) = (receipt.generation, contents.generation);
        return refused(format!(
            "it belongs to generation {theirs}, but this Raft store belongs to generation {own}"
        ));
    }
    if receipt.id == contents.node_id {
        return refused("it was issued by this node".to_owned());
    }
    match &receipt.beneficiary {
        Some(b) if b.id == contents.node_id => {}
        Some(b) => {
            return refused(format!(
                "its Raft store was retired for a recovery on {} only: recover there, or declare \
                 it lost with --lost",
                b.name
            ));
        }
        None => {
            return refused(
                "it does not name the controller to recover on: declare the node lost with \
                 --lost"
                    .to_owned(),
            );
        }
    }
    if !voters.contains(&receipt.id) {
        return refused("that node is not a voter in this Raft group".to_owned());
    }
    if contents.peers.get(&receipt.id).is_some_and(|known| *known != receipt.store) {
        return refused(
            "it was issued for a different Raft store than the one that voted in this group"
                .to_owned(),
        );
    }
    if receipt.last > contents.last {
        return Err(RecoveryRefusal::Behind {
            node: receipt.node.clone(),
            theirs: receipt.last,
            own: contents.last,
        });
    }
    Ok(())
}
