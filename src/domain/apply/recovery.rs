//! Adjusts the state for a manual recovery of the control plane. See [`crate::state::recovery`].

use quorate_types::{NodeName, WallMillis};

use super::{close_epoch, operation, record_event};
use crate::state::alarm::bounded;
use crate::state::event::EventKind;
use crate::state::feature_level::FeatureLevel;
use crate::state::recovery::{Recovery, Verification};
use crate::state::{CloseReason, ClusterState, ControlState, OperationOutcome};

/// Turns the replicated `state` into the initial state of the new Raft group that a manual recovery
/// of the control plane creates.
pub fn recover(state: &mut ControlState, recovery: &Recovery) {
    let level = state.level;
    state.clusters.update_all(|cluster| {
        if !recovery.proven {
            begin_verification(cluster, recovery, level);
        }
        let event = EventKind::ControlPlaneRecovered {
            generation: recovery.generation,
            source: recovery.source,
            node: bounded(&recovery.node),
            by: bounded(&recovery.by),
            lost: recovery.lost.iter().map(|n| bounded(n)).collect(),
            retired: recovery.retired.iter().map(|n| bounded(n)).collect(),
            proven: recovery.proven,
            members_complete: recovery.members_complete,
        };
        record_event(cluster, recovery.at, event);
    });
}

fn begin_verification(cluster: &mut ClusterState, recovery: &Recovery, level: FeatureLevel) {
    if cluster.open_tenure().is_some() {
        close_epoch(cluster, recovery.at, CloseReason::Recovered, false);
    } else if let Some(tenure) = &mut cluster.tenure {
        // The proven stop applies only to this epoch; a later one may have been granted since.
        tenure.stopped = false;
    }
    crate::protocol::failsafe::assume_failsafe(cluster, level);
    // A running switchover belongs to an epoch that is over.
    abandon_operation(cluster, recovery.at, "the control plane was recovered");
    let is_lost = |node: &NodeName| recovery.lost.iter().any(|lost| lost == node.as_str());
    let on_lost = cluster.members.iter().filter(|(_, m)| is_lost(&m.node));
    let lost = on_lost.map(|(name, _)| name.clone()).collect();
    cluster.verify = Some(Verification {
        raised: false,
        lost,
        unreachable: [].into(),
        complete: recovery.members_complete,
    });
}

/// Fails the cluster's running operation, because the control plane is being recovered.
fn abandon_operation(state: &mut ClusterState, at: WallMillis, reason: &str) {
    operation::finish(state, at, OperationOutcome::Failed { why: reason.to_owned() });
}

#[cfg(test)]
mod tests;
