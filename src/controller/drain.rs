//! The controller's part in drains and shutdowns: which nodes should not be the Raft leader, and
//! when a member can stop.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_agent_rpc::wire::ShutdownAdvice;
use quorate_domain::ControlState;
use quorate_domain::plan::{self, DrainStatus};
use quorate_domain::state::observation::REPORT_TTL;
use quorate_host::clock::Clock;
use quorate_raft::Peer;
use quorate_types::{BootTime, ClusterName, Epoch, MemberName};

use crate::memory::Leadership;
use crate::{AwaitedProxies, Consensus, LeaderMemory};

/// How long a drained node remains the Raft leader, and how long while a cluster has no working
/// primary or is changing it. A new leader would have to wait for the old lease again.
const TRANSFER_DELAY: Duration = Duration::from_millis(500);
const UNSETTLED_TRANSFER_DELAY: Duration = Duration::from_secs(15);

/// No proxy ever reports this epoch as drained, so each is awaited for its whole `drain_ms`.
const NO_EPOCH: Epoch = Epoch(u64::MAX);

/// Returns the controllers that can take over from a leader that must go. Drained ones come last:
/// even they are better than an election timeout.
pub(super) fn successors_drained_last<R: Consensus>(raft: &R, lag_max: u64) -> Vec<(u64, Peer)> {
    let state = raft.applied().get().state.clone();
    let mut successors = raft.successors(lag_max);
    successors.sort_by_key(|(_, peer)| state.is_node_drained(&peer.name));
    successors
}

impl LeaderMemory {
    /// Checks whether the node is drained, or one of its members reports that it is shutting down.
    pub(super) fn is_departing(&self, state: &ControlState, node: &str, now: BootTime) -> bool {
        let mut inner = self.lock();
        inner.iter_mut().for_each(Leadership::confirm_all);
        let mut clusters = inner.iter().flat_map(|leadership| &leadership.observations);
        state.is_node_drained(node)
            || clusters.any(|(cluster, observed)| {
                observed.members.iter().any(|(name, latest)| {
                    let member = || state.cluster(cluster)?.members.get(name);
                    latest.report.service.shutdown_ms.is_some()
                        && now.since(latest.at) <= REPORT_TTL
                        && member().is_some_and(|member| member.node.as_str() == node)
                })
            })
    }

    /// Returns how long this node, being drained, should keep Raft leadership.
    pub(super) fn drained_transfer_delay(&self, state: &ControlState, now: BootTime) -> Duration {
        let inner = self.lock();
        let Some(leadership) = &*inner else { return UNSETTLED_TRANSFER_DELAY };
        let mut running = state.clusters.iter().filter(|(_, cluster)| cluster.tenure.is_some());
        let is_settled = running.all(|(name, cluster)| {
            let renewed = leadership.ledger.last_acknowledged(name, cluster.epoch);
            cluster.active_primary().is_some()
                && cluster.operation.as_ref().is_none_or(|op| op.kind.handover_target().is_none())
                && renewed.is_some_and(|at| now.since(at) < cluster.spec.timing.suspect_timeout())
        });
        if is_settled { TRANSFER_DELAY } else { UNSETTLED_TRANSFER_DELAY }
    }

    /// See [`plan::resumable_slots`].
    pub(super) fn resumable_slots(
        &self,
        state: &ControlState,
        cluster: &ClusterName,
        now: BootTime,
    ) -> Option<BTreeSet<String>> {
        let mut inner = self.lock();
        let leadership = inner.as_mut()?;
        leadership.confirm(cluster);
        plan::resumable_slots(state.cluster(cluster)?, leadership.observations.get(cluster)?, now)
    }

    /// Tells a member whose node has been shutting down for `age` whether it can stop.
    pub(super) fn shutdown_advice(
        &self,
        state: &ControlState,
        (cluster, member): (&ClusterName, &MemberName),
        age: Duration,
        proxies: Option<&AwaitedProxies>,
        clock: &impl Clock,
    ) -> Option<ShutdownAdvice> {
        let mut inner = self.lock();
        inner.as_mut()?.confirm(cluster);
        let (state, observed) =
            (state.cluster(cluster)?, inner.as_ref()?.observations.get(cluster)?);
        let status = DrainStatus { state, observed, now: clock.now(), wall: clock.wall() };
        let (wait, moves_reads) = (status.shutdown_wait(member), status.can_move_reads(member));
        drop(inner);
        let reads = || {
            let awaited = proxies.filter(|_| moves_reads)?((cluster, NO_EPOCH), age).proxies;
            (!awaited.is_empty()).then(|| "proxies to move read sessions".to_owned())
        };
        Some(wait.or_else(reads).map_or(ShutdownAdvice::Stop, ShutdownAdvice::Wait))
    }
}
