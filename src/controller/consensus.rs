//! The controller's interface to Raft.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::generation::Generation;
use quorate_domain::level::Level;
use quorate_domain::nodes::{Group, NodesCommand, Step};
use quorate_domain::{Command, Reply};
use quorate_host::runtime::Runtime;
use quorate_host::watch;
use quorate_raft::{
    Anchor, Applied, BarrierError, FatalReason, Fitness, Handle, Leader, MembershipError, Metrics,
    Peer, ProposeError, Role, TransferError,
};

/// The Raft operations that the controller needs. Each method is documented on [`Handle`].
///
/// The simulator has a second implementation, which replaces openraft with a much faster model.
pub trait Consensus: Clone + Send + Sync + 'static {
    type Runtime: Runtime;
    /// Identifies one term and one membership, so that a change applies only to those.
    type Anchor: Copy + PartialEq + Send + Sync;

    fn term(anchor: Self::Anchor) -> u64;
    fn node_id(&self) -> u64;
    fn generation(&self) -> Generation;
    fn hear(&self, generation: Generation);
    fn superseded(&self) -> Option<FatalReason>;
    fn propose(
        &self,
        command: Command,
        deadline: Duration,
    ) -> impl Future<Output = Result<Reply, ProposeError>> + Send;
    fn propose_nodes(
        &self,
        command: NodesCommand,
        deadline: Duration,
    ) -> impl Future<Output = Result<Reply, ProposeError>> + Send;
    fn raise_level(
        &self,
        to: Level,
        deadline: Duration,
    ) -> impl Future<Output = Result<Reply, ProposeError>> + Send;
    fn read_barrier(
        &self,
        deadline: Duration,
    ) -> impl Future<Output = Result<Arc<Applied>, BarrierError>> + Send;
    fn disk_answers(&self, within: Duration) -> impl Future<Output = bool> + Send;
    fn applied(&self) -> watch::Receiver<Arc<Applied>>;
    fn role(&self) -> watch::Receiver<Role>;
    fn known_leader(&self) -> Option<Leader>;
    fn is_fit(&self) -> bool;
    fn fitness(&self) -> watch::Receiver<Fitness>;
    fn metrics(&self) -> Metrics;
    fn level(&self) -> Level;
    fn levels(
        &self,
        further: Option<(u64, Peer)>,
    ) -> impl Future<Output = BTreeMap<u64, Level>> + Send;
    fn successors(&self, lag_max: u64) -> Vec<(u64, Peer)>;
    fn transfer_leadership(
        &self,
        to: u64,
        deadline: Duration,
    ) -> impl Future<Output = Result<(), TransferError>> + Send;
    fn group(&self) -> Option<(Group, Self::Anchor)>;
    fn change_nodes(
        &self,
        step: Step,
        peer: Peer,
        anchor: Self::Anchor,
        deadline: Duration,
    ) -> impl Future<Output = Result<(), MembershipError>> + Send;
}

impl<RT: Runtime> Consensus for Handle<RT> {
    type Runtime = RT;
    type Anchor = Anchor;

    fn term(anchor: Anchor) -> u64 {
        anchor.term()
    }

    fn node_id(&self) -> u64 {
        Handle::node_id(self)
    }

    fn generation(&self) -> Generation {
        Handle::generation(self)
    }

    fn hear(&self, generation: Generation) {
        Handle::hear(self, generation)
    }

    fn superseded(&self) -> Option<FatalReason> {
        Handle::superseded(self)
    }

    fn propose(
        &self,
        command: Command,
        deadline: Duration,
    ) -> impl Future<Output = Result<Reply, ProposeError>> + Send {
        Handle::propose(self, command, deadline)
    }

    fn propose_nodes(
        &self,
        command: NodesCommand,
        deadline: Duration,
    ) -> impl Future<Output = Result<Reply, ProposeError>> + Send {
        Handle::propose_nodes(self, command, deadline)
    }

    fn raise_level(
        &self,
        to: Level,
        deadline: Duration,
    ) -> impl Future<Output = Result<Reply, ProposeError>> + Send {
        Handle::raise_level(self, to, deadline)
    }

    fn read_barrier(
        &self,
        deadline: Duration,
    ) -> impl Future<Output = Result<Arc<Applied>, BarrierError>> + Send {
        Handle::read_barrier(self, deadline)
    }

    fn disk_answers(&self, within: Duration) -> impl Future<Output = bool> + Send {
        Handle::disk_answers(self, within)
    }

    fn applied(&self) -> watch::Receiver<Arc<Applied>> {
        Handle::applied(self)
    }

    fn role(&self) -> watch::Receiver<Role> {
        Handle::role(self)
    }

    fn known_leader(&self) -> Option<Leader> {
        Handle::known_leader(self)
    }

    fn is_fit(&self) -> bool {
        Handle::is_fit(self)
    }

    fn fitness(&self) -> watch::Receiver<Fitness> {
        Handle::fitness(self)
    }

    fn metrics(&self) -> Metrics {
        Handle::metrics(self)
    }

    fn level(&self) -> Level {
        Handle::level(self)
    }

    fn levels(
        &self,
        further: Option<(u64, Peer)>,
    ) -> impl Future<Output = BTreeMap<u64, Level>> + Send {
        Handle::levels(self, further)
    }

    fn successors(&self, lag_max: u64) -> Vec<(u64, Peer)> {
        Handle::successors(self, lag_max)
    }

    fn transfer_leadership(
        &self,
        to: u64,
        deadline: Duration,
    ) -> impl Future<Output = Result<(), TransferError>> + Send {
        Handle::transfer_leadership(self, to, deadline)
    }

    fn group(&self) -> Option<(Group, Self::Anchor)> {
        Handle::group(self)
    }

    fn change_nodes(
        &self,
        step: Step,
        peer: Peer,
        anchor: Self::Anchor,
        deadline: Duration,
    ) -> impl Future<Output = Result<(), MembershipError>> + Send {
        Handle::change_nodes(self, step, peer, anchor, deadline)
    }
}
