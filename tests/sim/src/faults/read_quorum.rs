//! Detects a wipe after which the rules of the read quorum allow no automatic failover.
//!
//! A standby whose clone or rewind is unfinished counts in no quorum, since it may have
//! acknowledged commits that it no longer has. It can only finish with a primary. Whether a wipe
//! finds standbys in that state depends on timing, so `FaultPlan::guarantees` cannot know.

use quorate_domain::protocol::sync_config::{SyncConfig, configs_to_cover};
use quorate_domain::state::{ClusterState, TenureStage};
use quorate_types::{Epoch, MemberName};
use quorate_world::schedule::{NodeIndex, Topology};

use crate::database::SimMachines;

/// Returns the newest epoch whose read quorum is lost if `wiped`, the current holder, loses its data.
///
/// That is an epoch of `wiped` in which at least W synchronous standbys have no data that counts.
/// The others are then fewer than the read quorum of N - W + 1.
pub fn epoch_lost_by_wipe(
    cluster: &ClusterState,
    wiped: NodeIndex,
    machines: &SimMachines,
) -> Option<Epoch> {
    let tenure = cluster.tenure.as_ref().filter(|t| Topology::node_of(&t.member) == Some(wiped))?;
    let holder = machines.machine(wiped)?;
    let is_active = matches!(tenure.stage, TenureStage::Active { .. });
    let lacks_data = |member: &MemberName| {
        let machine = Topology::node_of(member).and_then(|node| machines.machine(node));
        // A former primary must keep its data until its successor is active. If it has not, that
        // is a bug to report.
        machine.is_some_and(|m| !m.has_intact_data() && (is_active || !m.was_primary()))
    };
    let is_lost = |config: &SyncConfig| {
        let is_own = config.epoch == tenure.epoch || holder.was_primary_in(config.epoch);
        let lacking = config.members.iter().filter(|&member| lacks_data(member)).count();
        match config.w {
            // The result of initdb has no copy. No other asynchronous configuration is excused,
            // because a plan that allows one does not require recovery from a wipe.
            0 => tenure.epoch == Epoch(1),
            w => is_own && lacking >= w as usize,
        }
    };
    configs_to_cover(&cluster.syncs).into_iter().filter(is_lost).map(|config| config.epoch).max()
}

/// Checks whether one promotable member covers `epoch` alone, so that a failover needs no read
/// quorum for it.
pub fn is_covered_by_member(cluster: &ClusterState, epoch: Epoch, machines: &SimMachines) -> bool {
    let promotable = cluster.members.iter().filter(|(_, member)| member.is_promotable());
    promotable
        .filter_map(|(name, _)| machines.machine(Topology::node_of(name)?))
        .any(|machine| machine.covers_epoch(epoch))
}
