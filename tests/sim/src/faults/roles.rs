//! Resolves fault targets and trigger events from the committed control state, as seen by an
//! omniscient observer.

use quorate_domain::state::source::SourceStage;
use quorate_domain::state::upgrade::UpgradeStage;
use quorate_domain::state::{ClusterState, TenureStage};
use quorate_world::schedule::{FaultKind, NodeIndex, NodeSelector, Roles, Topology, TriggerEvent};

use crate::world::{Observed, cluster_name};

/// Returns the current roles of the nodes. `members` and `controllers` come from the plan.
pub fn roles(observed: &Observed, members: Vec<NodeIndex>, controllers: Vec<NodeIndex>) -> Roles {
    let newest = observed.applied.values().max_by_key(|applied| applied.index);
    let cluster = newest.and_then(|applied| applied.state.cluster(&cluster_name()));
    let tenure = cluster.and_then(|cluster| cluster.tenure.as_ref());
    let leading = observed.roles.iter().filter(|(_, role)| role.is_leader);
    Roles {
        members,
        controllers,
        holder: tenure.and_then(|tenure| Topology::node_of(&tenure.member)),
        leader: leading.max_by_key(|(_, role)| role.term).map(|(node, _)| *node),
    }
}

/// Returns the events between two committed cluster states, in protocol order.
pub fn events(before: Option<&ClusterState>, after: &ClusterState) -> Vec<TriggerEvent> {
    let cutover = cutover_event(after);
    let mut found = Vec::from_iter(cutover.filter(|_| cutover != before.and_then(cutover_event)));
    let old = before.and_then(|cluster| cluster.tenure.as_ref());
    let Some(new) = &after.tenure else { return found };
    let old = match old {
        Some(old) if old.epoch == new.epoch => Some(old),
        _ => {
            // A cutover closes an epoch that was never granted.
            if after.source.is_some() && after.syncs.is_empty() {
                return vec![TriggerEvent::Closed];
            }
            found.push(TriggerEvent::Granted);
            None
        }
    };
    let stage = |stage: &TenureStage| match stage {
        TenureStage::Granted => 0,
        TenureStage::Promoted => 1,
        TenureStage::Active { .. } => 2,
    };
    let was = old.map_or(0, |old| stage(&old.stage));
    if was < 1 && stage(&new.stage) >= 1 {
        found.push(TriggerEvent::Recorded);
    }
    if was < 2 && stage(&new.stage) >= 2 {
        found.push(TriggerEvent::Active);
    }
    if old.is_none_or(|old| old.closed.is_none()) && new.closed.is_some() {
        found.push(TriggerEvent::Closed);
    }
    let syncs = |cluster: &ClusterState| cluster.syncs.len();
    match before.map(syncs) {
        Some(n) if n < syncs(after) => found.push(TriggerEvent::SyncChangeBegun),
        Some(n) if n > syncs(after) => found.push(TriggerEvent::SyncChangeEnded),
        _ => {}
    }
    let upgrade = upgrade_event(after);
    found.extend(upgrade.filter(|_| upgrade != before.and_then(upgrade_event)));
    found
}

fn cutover_event(cluster: &ClusterState) -> Option<TriggerEvent> {
    match cluster.source_stage()? {
        SourceStage::Holding(_) => Some(TriggerEvent::Holding),
        SourceStage::Fenced { .. } => Some(TriggerEvent::Fenced),
        SourceStage::Released => Some(TriggerEvent::Released),
        _ => None,
    }
}

/// Returns the latest step of an upgrade that the state records.
fn upgrade_event(cluster: &ClusterState) -> Option<TriggerEvent> {
    match cluster.pending_upgrade() {
        Some((_, upgrade)) if matches!(upgrade.stage, UpgradeStage::Linking(_)) => {
            Some(TriggerEvent::Packaged)
        }
        _ => cluster.upgrade.as_ref().map(|upgrade| match upgrade.reverted_after {
            None => TriggerEvent::Upgraded,
            Some(_) => TriggerEvent::Reverted,
        }),
    }
}

/// Returns all node selectors in a fault.
fn selectors_mut(kind: &mut FaultKind) -> Vec<&mut NodeSelector> {
    match kind {
        FaultKind::Loss { links, .. }
        | FaultKind::Delay { links, .. }
        | FaultKind::Duplicate { links, .. }
        | FaultKind::Reorder { links, .. }
        | FaultKind::DropLargePackets { links, .. }
        | FaultKind::Cut { links } => links.from.iter_mut().chain(&mut links.to).collect(),
        FaultKind::Split { left, right } => left.iter_mut().chain(right).collect(),
        FaultKind::Ring | FaultKind::Overload { .. } => Vec::new(),
        FaultKind::CloneStandby { node, of } => vec![node, of],
        FaultKind::FailingReload { node, to } => vec![node, to],
        FaultKind::StuckWalsender { node, to } => {
            [Some(node), to.as_mut()].into_iter().flatten().collect()
        }
        FaultKind::Isolate { node, .. }
        | FaultKind::CutClients { node }
        | FaultKind::LoseZone { node, .. }
        | FaultKind::CrashDaemon { node }
        | FaultKind::CrashMachine { node, .. }
        | FaultKind::KillPostmaster { node, .. }
        | FaultKind::CrashBackend { node }
        | FaultKind::KillGuard { node }
        | FaultKind::StopByHand { node }
        | FaultKind::HangPostmaster { node }
        | FaultKind::Pause { node, .. }
        | FaultKind::Suspend { node }
        | FaultKind::ClockRate { node, .. }
        | FaultKind::WallStep { node, .. }
        | FaultKind::BootJump { node, .. }
        | FaultKind::Freeze { node }
        | FaultKind::SlowDisk { node, .. }
        | FaultKind::StuckDisk { node, .. }
        | FaultKind::FailingDisk { node, .. }
        | FaultKind::FullDisk { node, .. }
        | FaultKind::LyingDisk { node, .. }
        | FaultKind::WipeDisk { node, .. }
        | FaultKind::DamageWal { node, .. }
        | FaultKind::Snapshot { node }
        | FaultKind::SnapshotStore { node }
        | FaultKind::RevertStore { node }
        | FaultKind::Revert { node }
        | FaultKind::FailingPromotion { node, .. }
        | FaultKind::FailingSettings { node }
        | FaultKind::FailingUpgrade { node }
        | FaultKind::SlowReplay { node, .. }
        | FaultKind::LongQuery { node }
        | FaultKind::LockTable { node }
        | FaultKind::LockCatalog { node }
        | FaultKind::BulkLoad { node, .. }
        | FaultKind::StuckReplay { node } => vec![node],
    }
}

/// Returns the fault with every role resolved to a node.
pub fn resolve(kind: &FaultKind, roles: &Roles) -> FaultKind {
    let mut kind = kind.clone();
    for selector in selectors_mut(&mut kind) {
        *selector = NodeSelector::Node(selector.resolve(roles));
    }
    kind
}

/// Returns the node that a resolved fault targets, or `None` for a fault on links.
pub fn target_node(kind: &FaultKind) -> Option<NodeIndex> {
    let mut kind = kind.clone();
    if matches!(
        kind,
        FaultKind::Loss { .. }
            | FaultKind::Delay { .. }
            | FaultKind::Duplicate { .. }
            | FaultKind::Reorder { .. }
            | FaultKind::DropLargePackets { .. }
            | FaultKind::Cut { .. }
            | FaultKind::Split { .. }
    ) {
        return None;
    }
    match selectors_mut(&mut kind).first() {
        Some(NodeSelector::Node(node)) => Some(*node),
        _ => None,
    }
}
