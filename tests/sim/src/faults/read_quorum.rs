//! Detects a wipe after which no automatic failover is safe.
//!
//! A standby whose clone or rewind is unfinished counts in no quorum, since it may have
//! acknowledged commits that it no longer has. It can only finish with a primary. Whether a wipe
//! finds standbys in that state depends on timing, so `FaultPlan::guarantees` cannot know.

use quorate_domain::protocol::sync_config::configs_to_cover;
use quorate_domain::state::{ClusterState, TenureStage};
use quorate_types::MemberName;
use quorate_world::schedule::{NodeIndex, Topology};

use crate::database::SimMachines;

/// Checks whether `wiped` holds the newest epoch while at least W of its synchronous standbys have
/// no data that counts. The others are then fewer than the read quorum of N - W + 1.
pub fn is_lost_by_wipe(cluster: &ClusterState, wiped: NodeIndex, machines: &SimMachines) -> bool {
    let Some(tenure) = &cluster.tenure else { return false };
    if Topology::node_of(&tenure.member) != Some(wiped) {
        return false;
    }
    let is_active = matches!(tenure.stage, TenureStage::Active { .. });
    let lacks_data = |member: &MemberName| {
        let machine = Topology::node_of(member).and_then(|node| machines.machine(node));
        // A former primary must keep its data until its successor is active. If it has not, that
        // is a bug to report.
        machine.is_some_and(|m| !m.has_intact_data() && (is_active || !m.was_primary()))
    };
    configs_to_cover(&cluster.syncs).iter().any(|config| {
        let lacking = config.members.iter().filter(|&member| lacks_data(member)).count();
        config.epoch == tenure.epoch && config.w > 0 && lacking >= config.w as usize
    })
}
