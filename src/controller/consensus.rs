//! The controller's interface to Raft.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::generation::Generation;
use quorate_domain::state::nodes::{MembershipStep, NodesCommand, RaftGroupView};
use quorate_domain::{Command, CommandReply};
use quorate_host::runtime::Runtime;
use quorate_host::watch;
use quorate_raft::{
    AppliedState, BarrierError, FatalReason, LeaderFitness, LeaderInfo, MembershipError,
    MembershipPrecondition, Peer, ProposeError, RaftHandle, RaftNodeMetrics, Role, TransferError,
};

/// The Raft operations that the controller needs. Each method is documented on [`RaftHandle`].
///
/// The simulator has a second implementation, which replaces openraft with a much faster model.
pub trait Consensus: Clone + Send + Sync + 'static {
    type Runtime: Runtime;
    /// Identifies one Raft term and membership, so that a membership change applies only while both
    /// are unchanged.
    type Anchor: Copy + PartialEq + Send + Sync;

    fn term(anchor: Self::Anchor) -> u64;
    fn node_id(&self) -> u64;
    fn generation(&self) -> Generation;
    fn observe_generation(&self, generation: Generation);
    fn superseded(&self) -> Option<FatalReason>;
    fn propose(
        &self,
        command: Command,
        deadline: Duration,
    ) -> impl Future<Output = Result<CommandReply, ProposeError>> + Send;
    fn propose_nodes(
        &self,
        command: NodesCommand,
        deadline: Duration,
    ) -> impl Future<Output = Result<CommandReply, ProposeError>> + Send;
    fn raise_level(
        &self,
        to: FeatureLevel,
        deadline: Duration,
    ) -> impl Future<Output = Result<CommandReply, ProposeError>> + Send;
    fn read_barrier(
        &self,
        deadline: Duration,
    ) -> impl Future<Output = Result<Arc<AppliedState>, BarrierError>> + Send;
    fn probe_disk(&self, within: Duration) -> impl Future<Output = bool> + Send;
    fn applied(&self) -> watch::Receiver<Arc<AppliedState>>;
    fn role(&self) -> watch::Receiver<Role>;
    fn known_leader(&self) -> Option<LeaderInfo>;
    fn is_fit(&self) -> bool;
    fn fitness(&self) -> watch::Receiver<LeaderFitness>;
    fn metrics(&self) -> RaftNodeMetrics;
    fn level(&self) -> FeatureLevel;
    fn peer_levels(
        &self,
        extra_peer: Option<(u64, Peer)>,
    ) -> impl Future<Output = BTreeMap<u64, FeatureLevel>> + Send;
    fn contact_rounds(&self) -> impl Future<Output = BTreeMap<u64, Option<u64>>> + Send;
    fn announce_contact_round(&self, round: u64) -> impl Future<Output = ()> + Send;
    fn successors(&self, lag_max: u64) -> Vec<(u64, Peer)>;
    fn is_slow_to_elect(&self, to: u64) -> bool;
    fn transfer_leadership(
        &self,
        to: u64,
        deadline: Duration,
    ) -> impl Future<Output = Result<(), TransferError>> + Send;
    fn group(&self) -> Option<(RaftGroupView, Self::Anchor)>;
    fn change_nodes(
        &self,
        step: MembershipStep,
        peer: Peer,
        anchor: Self::Anchor,
        deadline: Duration,
    ) -> impl Future<Output = Result<(), MembershipError>> + Send;
}

impl<RT: Runtime> Consensus for RaftHandle<RT> {
    type Runtime = RT;
    type Anchor = MembershipPrecondition;

    fn term(anchor: MembershipPrecondition) -> u64 {
        anchor.term()
    }

    fn node_id(&self) -> u64 {
        RaftHandle::node_id(self)
    }

    fn generation(&self) -> Generation {
        RaftHandle::generation(self)
    }

    fn observe_generation(&self, generation: Generation) {
        RaftHandle::observe_generation(self, generation)
    }

    fn superseded(&self) -> Option<FatalReason> {
        RaftHandle::superseded(self)
    }

    fn propose(
        &self,
        command: Command,
        deadline: Duration,
    ) -> impl Future<Output = Result<CommandReply, ProposeError>> + Send {
        RaftHandle::propose(self, command, deadline)
    }

    fn propose_nodes(
        &self,
        command: NodesCommand,
        deadline: Duration,
    ) -> impl Future<Output = Result<CommandReply, ProposeError>> + Send {
        RaftHandle::propose_nodes(self, command, deadline)
    }

    fn raise_level(
        &self,
        to: FeatureLevel,
        deadline: Duration,
    ) -> impl Future<Output = Result<CommandReply, ProposeError>> + Send {
        RaftHandle::raise_level(self, to, deadline)
    }

    fn read_barrier(
        &self,
        deadline: Duration,
    ) -> impl Future<Output = Result<Arc<AppliedState>, BarrierError>> + Send {
        RaftHandle::read_barrier(self, deadline)
    }

    fn probe_disk(&self, within: Duration) -> impl Future<Output = bool> + Send {
        RaftHandle::probe_disk(self, within)
    }

    fn applied(&self) -> watch::Receiver<Arc<AppliedState>> {
        RaftHandle::applied(self)
    }

    fn role(&self) -> watch::Receiver<Role> {
        RaftHandle::role(self)
    }

    fn known_leader(&self) -> Option<LeaderInfo> {
        RaftHandle::known_leader(self)
    }

    fn is_fit(&self) -> bool {
        RaftHandle::is_fit(self)
    }

    fn fitness(&self) -> watch::Receiver<LeaderFitness> {
        RaftHandle::fitness(self)
    }

    fn metrics(&self) -> RaftNodeMetrics {
        RaftHandle::metrics(self)
    }

    fn level(&self) -> FeatureLevel {
        RaftHandle::level(self)
    }

    fn peer_levels(
        &self,
        extra_peer: Option<(u64, Peer)>,
    ) -> impl Future<Output = BTreeMap<u64, FeatureLevel>> + Send {
        RaftHandle::peer_levels(self, extra_peer)
    }

    fn contact_rounds(&self) -> impl Future<Output = BTreeMap<u64, Option<u64>>> + Send {
        RaftHandle::contact_rounds(self)
    }

    fn announce_contact_round(&self, round: u64) -> impl Future<Output = ()> + Send {
        RaftHandle::announce_contact_round(self, round)
    }

    fn successors(&self, lag_max: u64) -> Vec<(u64, Peer)> {
        RaftHandle::successors(self, lag_max)
    }

    fn is_slow_to_elect(&self, to: u64) -> bool {
        RaftHandle::is_slow_to_elect(self, to)
    }

    fn transfer_leadership(
        &self,
        to: u64,
        deadline: Duration,
    ) -> impl Future<Output = Result<(), TransferError>> + Send {
        RaftHandle::transfer_leadership(self, to, deadline)
    }

    fn group(&self) -> Option<(RaftGroupView, Self::Anchor)> {
        RaftHandle::group(self)
    }

    fn change_nodes(
        &self,
        step: MembershipStep,
        peer: Peer,
        anchor: Self::Anchor,
        deadline: Duration,
    ) -> impl Future<Output = Result<(), MembershipError>> + Send {
        RaftHandle::change_nodes(self, step, peer, anchor, deadline)
    }
}
