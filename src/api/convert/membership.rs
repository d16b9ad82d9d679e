//! Converts cluster list entries, removed clusters and removed members to protobuf.

use quorate_domain::state::ClusterState;
use quorate_domain::state::clusters::RemovedCluster;
use quorate_domain::state::membership::MemberTombstone;
use quorate_pb::v1;
use quorate_types::{ClusterName, MemberName};

fn count(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

/// Returns a cluster's entry for the cluster list.
pub fn cluster_summary(name: &ClusterName, state: &ClusterState) -> v1::ClusterSummary {
    v1::ClusterSummary {
        name: name.to_string(),
        summary: super::committed_status_text(state),
        system_id: state.system_id.map(|id| id.to_string()).unwrap_or_default(),
        epoch: state.epoch.0,
        primary: state.active_primary().map(ToString::to_string).unwrap_or_default(),
        members: count(state.members.len()),
    }
}

pub fn removed_cluster(removed: &RemovedCluster) -> v1::RemovedCluster {
    v1::RemovedCluster {
        name: removed.name.to_string(),
        system_id: removed.system_id.map(|id| id.to_string()).unwrap_or_default(),
        epoch: removed.epoch.0,
        members: removed.members,
        by: removed.by.clone(),
        at_unix_ms: removed.at.0,
        forced: removed.forced,
        lifted: removed.lifted,
    }
}

pub(super) fn removed_member(name: &MemberName, removed: &MemberTombstone) -> v1::RemovedMember {
    v1::RemovedMember {
        name: name.to_string(),
        node: removed.node.to_string(),
        address: removed.address.clone(),
        by: removed.by.clone(),
        at_unix_ms: removed.at.0,
    }
}
