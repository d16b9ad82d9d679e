//! Applies the creation and removal of clusters.

use quorate_types::{ClusterName, Epoch, WallMillis};

use super::{APPLIED, bounded, expect_epoch, record_event};
use crate::state::clusters::{ClustersChange, REMOVED_CLUSTERS_MAX, RemovedCluster};
use crate::state::command::{CommandReply, Rejection};
use crate::state::event::EventKind;
use crate::state::feature_level::FeatureLevel;
use crate::state::membership::MembershipRefusal;
use crate::state::{ClusterSpec, ClusterState, ControlState, invariants};

/// Creates a cluster when its first member registers, unless an operator has removed that cluster.
pub(super) fn create_on_registration(
    state: &mut ControlState,
    at: WallMillis,
    name: &ClusterName,
    spec: &ClusterSpec,
) -> Result<CommandReply, Rejection> {
    if state.clusters.contains_key(name) {
        return Ok(CommandReply::Nothing);
    }
    if state.is_removed(name) {
        return Err(MembershipRefusal::ClusterRemoved { cluster: name.clone() }.into());
    }
    insert_cluster(state, at, name, spec, EventKind::ClusterCreated)
}

pub(super) fn change(
    state: &mut ControlState,
    at: WallMillis,
    name: &ClusterName,
    change: &ClustersChange,
) -> Result<CommandReply, Rejection> {
    match change {
        ClustersChange::Create { spec, by } => {
            if state.clusters.contains_key(name) {
                return Err(MembershipRefusal::ClusterExists { cluster: name.clone() }.into());
            }
            let reply = insert_cluster(
                state,
                at,
                name,
                spec,
                EventKind::ClusterDefined { by: bounded(by) },
            )?;
            for removed in state.removed_clusters.iter_mut().filter(|r| r.name == *name) {
                (removed.lifted, removed.spec) = (true, None);
            }
            Ok(reply)
        }
        ClustersChange::Remove { expect_epoch, forced, by } => {
            remove_cluster(state, at, name, *expect_epoch, *forced, by)
        }
    }
}

fn insert_cluster(
    state: &mut ControlState,
    at: WallMillis,
    name: &ClusterName,
    spec: &ClusterSpec,
    event: EventKind,
) -> Result<CommandReply, Rejection> {
    if let Some(reason) = invariants::spec_problem(spec) {
        return Err(Rejection::BadSpec { why: reason });
    }
    let mut cluster = ClusterState::new(spec.clone());
    record_event(&mut cluster, at, event);
    state.clusters.insert(name.clone(), cluster.into());
    Ok(APPLIED)
}

fn remove_cluster(
    state: &mut ControlState,
    at: WallMillis,
    name: &ClusterName,
    epoch: Epoch,
    forced: bool,
    by: &str,
) -> Result<CommandReply, Rejection> {
    let Some(cluster) = state.clusters.get(name) else {
        return Err(Rejection::UnknownCluster { cluster: name.clone() });
    };
    expect_epoch(cluster, epoch)?;
    // Members are not queried here. The holder of the last grant may still be running unless its
    // stop is proven.
    if let Some(tenure) = cluster.tenure.as_ref().filter(|_| !forced)
        && !(tenure.closed.is_some() && tenure.stopped)
    {
        let (member, epoch) = (tenure.member.clone(), tenure.epoch);
        return Err(MembershipRefusal::NotStopped { member, epoch }.into());
    }
    let mut spec = None;
    if state.level >= FeatureLevel::SECOND {
        let bootstrap_members = cluster.members.keys().cloned().collect();
        spec = Some(Box::new(ClusterSpec { bootstrap_members, ..cluster.spec.clone() }));
    }
    let removed = RemovedCluster {
        spec,
        name: name.clone(),
        system_id: cluster.system_id,
        epoch: cluster.epoch,
        members: u32::try_from(cluster.members.len()).unwrap_or(u32::MAX),
        by: bounded(by),
        at,
        forced,
        lifted: false,
    };
    state.clusters.remove(name);
    state.flushed.remove(name);
    state.flush_gaps.remove(name);
    state.removed_clusters.push_back(removed);
    while state.removed_clusters.len() > REMOVED_CLUSTERS_MAX {
        let free = state.removed_clusters.iter().position(|r| r.lifted).unwrap_or(0);
        state.removed_clusters.remove(free);
    }
    Ok(APPLIED)
}
