//! Raft interface of the simulated controllers: production Raft, or a simplified consensus model in
//! fast runs.
//!
//! The production controller and RPC code see one [`RaftHandle`] with the same methods and results
//! as the real one, and are identical in both modes.

mod fast_consensus;
mod fast_handle;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub use fast_consensus::FastConsensus;
pub use fast_handle::FastHandle;
pub use quorate_raft::*;

use quorate_controller::Consensus;
use quorate_domain::state::feature_level::{FeatureLevel, RaiseLevelCommand};
use quorate_domain::state::generation::Generation;
use quorate_domain::state::nodes::{MembershipStep, NodesCommand, RaftGroupView};
use quorate_domain::{Command, CommandReply};
use quorate_host::watch;

/// Handle of a controller that participates in consensus.
pub enum RaftHandle<RT: AsyncRuntime> {
    /// Backed by production Raft.
    Raft(quorate_raft::RaftHandle<RT>),
    /// Backed by the consensus model of a fast run.
    Fast(FastHandle),
}

impl<RT: AsyncRuntime> Clone for RaftHandle<RT> {
    fn clone(&self) -> Self {
        match self {
            Self::Raft(raft) => Self::Raft(raft.clone()),
            Self::Fast(seat) => Self::Fast(seat.clone()),
        }
    }
}

/// The leadership that a membership change step is bound to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipPrecondition {
    /// The anchor of production Raft.
    Raft(quorate_raft::MembershipPrecondition),
    /// The leader's term in a fast run.
    Fast(u64),
}

impl<RT: AsyncRuntime> Consensus for RaftHandle<RT> {
    type Runtime = RT;
    type Anchor = MembershipPrecondition;

    fn term(anchor: MembershipPrecondition) -> u64 {
        match anchor {
            MembershipPrecondition::Raft(anchor) => anchor.term(),
            MembershipPrecondition::Fast(term) => term,
        }
    }

    fn node_id(&self) -> u64 {
        match self {
            Self::Raft(raft) => raft.node_id(),
            Self::Fast(seat) => seat.options().node_id,
        }
    }

    fn generation(&self) -> Generation {
        match self {
            Self::Raft(raft) => raft.generation(),
            Self::Fast(_) => Generation::FIRST,
        }
    }

    fn observe_generation(&self, generation: Generation) {
        if let Self::Raft(raft) = self {
            raft.observe_generation(generation);
        }
    }

    fn superseded(&self) -> Option<FatalReason> {
        match self {
            Self::Raft(raft) => raft.superseded(),
            Self::Fast(_) => None,
        }
    }

    async fn propose(
        &self,
        command: Command,
        deadline: Duration,
    ) -> Result<CommandReply, ProposeError> {
        match self {
            Self::Raft(raft) => raft.propose(command, deadline).await,
            Self::Fast(seat) => seat.propose(Proposal::Cluster(command), deadline).await,
        }
    }

    async fn propose_nodes(
        &self,
        command: NodesCommand,
        deadline: Duration,
    ) -> Result<CommandReply, ProposeError> {
        match self {
            Self::Raft(raft) => raft.propose_nodes(command, deadline).await,
            Self::Fast(seat) => seat.propose(Proposal::Nodes(command), deadline).await,
        }
    }

    async fn raise_level(
        &self,
        to: FeatureLevel,
        deadline: Duration,
    ) -> Result<CommandReply, ProposeError> {
        match self {
            Self::Raft(raft) => raft.raise_level(to, deadline).await,
            Self::Fast(seat) => {
                seat.propose(Proposal::Level(RaiseLevelCommand { raise_level: to }), deadline).await
            }
        }
    }

    async fn read_barrier(&self, deadline: Duration) -> Result<Arc<AppliedState>, BarrierError> {
        match self {
            Self::Raft(raft) => raft.read_barrier(deadline).await,
            Self::Fast(seat) => seat.read_barrier(deadline).await,
        }
    }

    async fn probe_disk(&self, within: Duration) -> bool {
        match self {
            Self::Raft(raft) => raft.probe_disk(within).await,
            Self::Fast(seat) => seat.probe_disk(within).await,
        }
    }

    fn applied(&self) -> watch::Receiver<Arc<AppliedState>> {
        match self {
            Self::Raft(raft) => raft.applied(),
            Self::Fast(seat) => seat.applied(),
        }
    }

    fn role(&self) -> watch::Receiver<Role> {
        match self {
            Self::Raft(raft) => raft.role(),
            Self::Fast(seat) => seat.role(),
        }
    }

    fn known_leader(&self) -> Option<LeaderInfo> {
        match self {
            Self::Raft(raft) => raft.known_leader(),
            Self::Fast(seat) => seat.known_leader(),
        }
    }

    fn is_fit(&self) -> bool {
        self.fitness().get().is_fit()
    }

    fn fitness(&self) -> watch::Receiver<LeaderFitness> {
        match self {
            Self::Raft(raft) => raft.fitness(),
            Self::Fast(seat) => seat.fitness(),
        }
    }

    fn metrics(&self) -> RaftNodeMetrics {
        match self {
            Self::Raft(raft) => raft.metrics(),
            Self::Fast(seat) => seat.metrics(),
        }
    }

    fn level(&self) -> FeatureLevel {
        match self {
            Self::Raft(raft) => raft.level(),
            Self::Fast(seat) => seat.options().level,
        }
    }

    async fn peer_levels(&self, further: Option<(u64, Peer)>) -> BTreeMap<u64, FeatureLevel> {
        match self {
            Self::Raft(raft) => raft.peer_levels(further).await,
            Self::Fast(seat) => seat.peer_levels(further),
        }
    }

    async fn contact_rounds(&self) -> BTreeMap<u64, Option<u64>> {
        match self {
            Self::Raft(raft) => raft.contact_rounds().await,
            // The consensus model forgets no entry.
            Self::Fast(_) => self.metrics().voters.into_keys().map(|id| (id, None)).collect(),
        }
    }

    async fn announce_contact_round(&self, round: u64) {
        if let Self::Raft(raft) = self {
            raft.announce_contact_round(round).await;
        }
    }

    fn is_slow_to_elect(&self, to: u64) -> bool {
        matches!(self, Self::Raft(raft) if raft.is_slow_to_elect(to))
    }

    fn successors(&self, lag_max: u64) -> Vec<(u64, Peer)> {
        match self {
            Self::Raft(raft) => raft.successors(lag_max),
            Self::Fast(seat) => seat.successors(lag_max),
        }
    }

    async fn transfer_leadership(&self, to: u64, deadline: Duration) -> Result<(), TransferError> {
        match self {
            Self::Raft(raft) => raft.transfer_leadership(to, deadline).await,
            Self::Fast(seat) => seat.transfer_leadership(to, deadline).await,
        }
    }

    fn group(&self) -> Option<(RaftGroupView, MembershipPrecondition)> {
        match self {
            Self::Raft(raft) => {
                raft.group().map(|(group, anchor)| (group, MembershipPrecondition::Raft(anchor)))
            }
            Self::Fast(seat) => {
                seat.group().map(|(group, term)| (group, MembershipPrecondition::Fast(term)))
            }
        }
    }

    async fn change_nodes(
        &self,
        step: MembershipStep,
        peer: Peer,
        anchor: MembershipPrecondition,
        deadline: Duration,
    ) -> Result<(), MembershipError> {
        match (self, anchor) {
            (Self::Raft(raft), MembershipPrecondition::Raft(anchor)) => {
                raft.change_nodes(step, peer, anchor, deadline).await
            }
            (Self::Fast(seat), MembershipPrecondition::Fast(term)) => {
                seat.change_nodes(step, peer, term, deadline).await
            }
            _ => unreachable!("a run uses only one consensus implementation"),
        }
    }
}

impl<RT: AsyncRuntime> RaftHandle<RT> {
    pub async fn shutdown(&self) {
        match self {
            Self::Raft(raft) => raft.shutdown().await,
            Self::Fast(seat) => seat.shut_down(),
        }
    }

    pub async fn wait_for_fatal(&self) -> FatalReason {
        match self {
            Self::Raft(raft) => raft.wait_for_fatal().await,
            Self::Fast(seat) => {
                let ended = seat.role().wait_for(|role| role.ended.is_some()).await;
                ended.ok().and_then(|role| role.ended).unwrap_or(FatalReason::Stopped)
            }
        }
    }

    pub async fn wait_for_removal(&self) {
        match self {
            Self::Raft(raft) => raft.wait_for_removal().await,
            // In a fast run, a removed controller just receives no messages and its vote is not
            // counted.
            Self::Fast(_) => std::future::pending().await,
        }
    }
}
