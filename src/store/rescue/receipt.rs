//! The receipt of a retired controller, which proves that its store never votes or leads again.

use std::collections::BTreeSet;

use quorate_domain::state::generation::Generation;
use quorate_raft::storage::identity::RecoveringController;
use quorate_raft::storage::offline::StoreContents;
use quorate_raft::transport::wire::StoreId;
use quorate_types::WallMillis;
use serde::{Deserialize, Serialize};

use super::envelope::{self, EnvelopeError};
use super::recover::RecoveryRefusal;

const KIND: &str = "receipt";

/// The output of `hactl retire`: proof that a controller's Raft store will never vote or lead
/// again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// Name of the control plane.
    pub control_plane: String,
    /// The control plane generation that the retired controller belonged to.
    pub generation: Generation,
    /// Node ID of the controller.
    pub id: u64,
    /// Node name of the controller.
    pub node: String,
    pub store: StoreId,
    /// The highest Raft term in which the retired controller has voted.
    pub vote_term: u64,
    /// Term and index of the last log entry.
    pub last: (u64, u64),
    /// The only controller on which this receipt may be used to recover the control plane. `None`
    /// in receipts from older versions.
    #[serde(default)]
    pub beneficiary: Option<RecoveringController>,
    /// When the store was retired, by that machine's wall clock.
    pub at: WallMillis,
}

impl Receipt {
    /// Looks up the Raft voter `name` as the controller on which the control plane will be
    /// recovered after this store is retired.
    pub fn beneficiary(
        contents: &StoreContents,
        name: &str,
    ) -> Result<RecoveringController, RecoveryRefusal> {
        let voters: BTreeSet<u64> = contents.voters.iter().flatten().copied().collect();
        let others = || contents.nodes.iter().filter(|(id, _)| voters.contains(id));
        match others().find(|(_, peer)| peer.name == name) {
            Some((id, _)) if *id == contents.node_id => {
                Err(RecoveryRefusal::Itself(name.to_owned()))
            }
            Some((id, peer)) => Ok(RecoveringController { id: *id, name: peer.name.clone() }),
            None => Err(RecoveryRefusal::UnknownNode {
                name: name.to_owned(),
                known: others().map(|(_, peer)| peer.name.clone()).collect(),
            }),
        }
    }

    /// Creates the receipt showing that a Raft store is permanently disabled, for use in recovering
    /// the control plane on the controller `beneficiary`.
    pub fn new(
        contents: &StoreContents,
        beneficiary: RecoveringController,
        at: WallMillis,
    ) -> Self {
        let peer = contents.nodes.get(&contents.node_id);
        Self {
            control_plane: contents.control_plane.clone(),
            generation: contents.generation,
            id: contents.node_id,
            node: peer.map_or_else(|| contents.node_id.to_string(), |p| p.name.clone()),
            store: contents.store.clone(),
            vote_term: contents.vote_term,
            last: contents.last,
            beneficiary: Some(beneficiary),
            at,
        }
    }

    pub fn encode(&self) -> Result<Vec<u8>, EnvelopeError> {
        envelope::encode((KIND, envelope::VERSION), self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, EnvelopeError> {
        envelope::decode(KIND, bytes)
    }
}
