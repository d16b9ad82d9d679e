//! Moves Raft leadership away from a node that hosts a primary, or that is drained.

use std::time::Duration;

use quorate_domain::ControlState;
use quorate_domain::state::observation::{MemberCondition, REPORT_TTL};
use quorate_domain::state::{ClusterPhase, TenureStage};
use quorate_host::clock::Clock;
use quorate_types::MemberName;
use tracing::{info, warn};

use crate::Consensus;
use crate::plan_loop::PlanLoop;

/// Maximum number of Raft log entries by which the target of a leadership transfer may lag behind.
const LAG_ENTRIES_MAX: u64 = 10;
/// Timeout of a Raft leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(1000);
/// Longest round trip to a majority with which a routine Raft leadership transfer starts. A leader
/// keeps working on links that are too slow for the election that a transfer needs.
const TRANSFER_PROBE_TIMEOUT: Duration = Duration::from_millis(250);

impl<R: Consensus, C: Clock> PlanLoop<R, C> {
    /// Moves Raft leadership away from a node that hosts a primary once all clusters are stable.
    /// Losing that node would otherwise cost an election followed by a lease expiry.
    /// A drained node gives it up whether or not it hosts a primary, and never receives it.
    pub(super) async fn maybe_transfer_leadership(&mut self, state: &ControlState) {
        let now = self.clock.now();
        let first_primary = self.first_primary_in_initdb(state);
        let primaries_at = |node: &str| {
            let clusters = state.clusters.values();
            clusters
                .filter(|c| {
                    let primary =
                        c.active_primary().or(first_primary).and_then(|m| c.members.get(m));
                    primary.is_some_and(|m| m.node.as_str() == node)
                })
                .count()
        };
        let local_primaries = primaries_at(&self.options.node);
        let stable = state.clusters.values().all(|c| {
            c.operation.is_none()
                && c.syncs.len() <= 1
                && c.open_tenure().is_some_and(|t| matches!(t.stage, TenureStage::Active { .. }))
        });
        let is_drained = state.is_node_drained(&self.options.node);
        if !is_drained && (local_primaries == 0 || !stable && first_primary.is_none()) {
            self.stable_since = None;
            return;
        }
        let since = *self.stable_since.get_or_insert(now);
        let delay = match is_drained {
            true => self.memory.drained_transfer_delay(state, now),
            false if first_primary.is_some() => Duration::ZERO,
            false => self.options.transfer_delay,
        };
        if now.since(since) < delay {
            return;
        }
        self.stable_since = None;
        let candidates = self.raft.successors(LAG_ENTRIES_MAX).into_iter();
        let best = candidates
            .filter(|(_, peer)| !self.memory.is_departing(state, &peer.name, now))
            .filter(|(id, _)| is_drained || !self.raft.is_slow_to_elect(*id))
            .map(|(id, peer)| (primaries_at(&peer.name), id, peer.name))
            .min_by_key(|(count, id, _)| (*count, *id));
        if let Some((count, id, node)) = best
            && (is_drained || count < local_primaries)
            && (is_drained || first_primary.is_some() || self.members_are_quiet())
            && self.raft.read_barrier(TRANSFER_PROBE_TIMEOUT).await.is_ok()
        {
            let from = if is_drained { "a drained node" } else { "the node of a primary" };
            info!(to = %node, "moving Raft leadership away from {from}");
            if let Err(error) = self.raft.transfer_leadership(id, TRANSFER_TIMEOUT).await {
                warn!(to = %node, %error, "could not transfer Raft leadership");
            }
        }
    }

    /// Returns the member that is running `initdb` for the control plane's only cluster. An election
    /// disturbs nothing now, whereas later it would coincide with the operator's first commands.
    fn first_primary_in_initdb<'a>(&self, state: &'a ControlState) -> Option<&'a MemberName> {
        // A new leader might not raise the feature level before the first grant.
        if state.clusters.len() != 1 || state.level < self.raft.level() {
            return None;
        }
        let (name, cluster) = state.clusters.iter().next()?;
        let ClusterPhase::Bootstrapping { member } = &cluster.phase else { return None };
        let memory = self.memory.lock();
        let observed = memory.as_ref()?.observations.get(name)?.members.get(member)?;
        matches!(observed.report.condition, MemberCondition::Initialising).then_some(member)
    }

    /// Checks that no member is being initialized or rewound.
    fn members_are_quiet(&self) -> bool {
        let mut memory = self.memory.lock();
        let Some(leadership) = &mut *memory else { return false };
        leadership.confirm_all();
        let now = self.clock.now();
        let reports = leadership.observations.values().flat_map(|o| o.members.values());
        reports.filter(|o| now.since(o.at) <= REPORT_TTL).all(|o| {
            !matches!(
                o.report.condition,
                MemberCondition::Rewinding
                    | MemberCondition::Initialising
                    | MemberCondition::BootstrapFailed { .. }
            )
        })
    }
}
