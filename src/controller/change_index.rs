//! Tracks the Raft log index at which the state sent to agents last changed, per cluster.
//!
//! An agent waits for changes to the clusters of its own members. With a thousand clusters
//! something is committed all the time, so unaffected agents are neither woken nor sent anything.

use std::sync::{Arc, Mutex, Weak};

use quorate_domain::ControlState;
use quorate_host::runtime::{self, Boxed};
use quorate_host::watch;
use quorate_raft::AppliedState;
use quorate_types::ClusterName;
use quorate_types::lock::MutexExt;
use rustc_hash::FxHashMap;

/// The Raft log index of the last change of each cluster. An index may be too high, which only
/// causes a redundant update.
pub(super) struct ChangeIndex(Mutex<Inner>);

struct Inner {
    last_applied: Arc<AppliedState>,
    /// Raft log index of the last change that concerns every agent.
    common: watch::Sender<u64>,
    /// Raft log index at which tracking began. A cluster may have been removed at any time before.
    first_index: u64,
    /// Includes removed clusters, and those that an agent waits for.
    clusters: FxHashMap<ClusterName, watch::Sender<u64>>,
}

impl ChangeIndex {
    /// Creates a change index in which every cluster counts as last changed at the Raft log index
    /// `last_applied`.
    pub(super) fn new(last_applied: Arc<AppliedState>) -> Self {
        let changed = || watch::Sender::new(last_applied.index);
        let clusters =
            last_applied.state.clusters.keys().map(|name| (name.clone(), changed())).collect();
        Self(Mutex::new(Inner {
            common: changed(),
            first_index: last_applied.index,
            clusters,
            last_applied,
        }))
    }

    /// Records which clusters have changed since the last applied Raft state seen. Several callers
    /// may supply states in any order.
    pub(super) fn update(&self, latest: Arc<AppliedState>) {
        let inner = &mut *self.0.lock_unpoisoned();
        if latest.index <= inner.last_applied.index {
            return;
        }
        let Inner { last_applied, common, clusters, .. } = inner;
        let index = latest.index;
        let removed = latest.state.removed_since(&last_applied.state);
        for name in latest.state.changed_since(&last_applied.state).into_iter().chain(&removed) {
            clusters.entry(name.clone()).or_default().send_replace(index);
        }
        if concerns_all(&last_applied.state, &latest.state) {
            common.send_replace(index);
        }
        *last_applied = latest;
    }

    /// Subscribes to the changes that concern an agent with members in these clusters.
    pub(super) fn subscribe(&self, clusters: &[ClusterName]) -> ChangeSubscription {
        let Inner { common, clusters: known, first_index, .. } = &mut *self.0.lock_unpoisoned();
        let subscribe_to = |name: &ClusterName| {
            known
                .entry(name.clone())
                .or_insert_with(|| watch::Sender::new(*first_index))
                .subscribe()
        };
        ChangeSubscription(clusters.iter().map(subscribe_to).chain([common.subscribe()]).collect())
    }
}

/// Checks whether the control plane state that agents receive has changed outside any cluster,
/// which concerns every agent.
fn concerns_all(before: &ControlState, after: &ControlState) -> bool {
    before.level != after.level
        || before.access.revision != after.access.revision
        || before.nodes != after.nodes
        || before.removed_clusters != after.removed_clusters
}

/// Feeds each applied Raft state into the change index, until the index is dropped or the Raft
/// store closes.
pub(super) async fn track_applied(
    changes: Weak<ChangeIndex>,
    mut applied: watch::Receiver<Arc<AppliedState>>,
) {
    loop {
        let latest = applied.borrow_and_update().clone();
        match changes.upgrade() {
            Some(changes) => changes.update(latest),
            None => return,
        }
        if applied.changed().await.is_err() {
            return;
        }
    }
}

/// One agent's subscription to the control plane changes that concern its members.
pub(super) struct ChangeSubscription(Vec<watch::Receiver<u64>>);

impl ChangeSubscription {
    /// Returns the Raft log index of the last change that concerns the subscribed agent.
    pub(super) fn last_change(&self) -> u64 {
        self.0.iter().map(watch::Receiver::get).max().unwrap_or_default()
    }

    /// Returns the Raft log index of the last change of the `i`th subscribed cluster.
    pub(super) fn last_change_of(&self, i: usize) -> u64 {
        self.0.get(i).map_or(u64::MAX, watch::Receiver::get)
    }

    /// Waits for the next control plane change that concerns the subscribed agent. Cancel-safe.
    pub(super) async fn next_change(&mut self) {
        let each = self.0.iter_mut().map(|one| Box::pin(one.changed_or_pending()) as Boxed<'_, ()>);
        runtime::first_of(each.collect()).await;
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::state::ClusterSpec;
    use quorate_domain::state::command::{Change, Command};
    use quorate_domain::state::feature_level::FeatureLevel;
    use quorate_domain::{CommandReply, RaftPosition, apply};
    use quorate_types::{MemberName, WallMillis};

    use super::*;

    fn name(n: u64) -> ClusterName {
        ClusterName::new(format!("c{n}")).unwrap()
    }

    /// Returns the applied test state after one more Raft log entry.
    fn next_state(
        before: &Arc<AppliedState>,
        change: impl FnOnce(&mut ControlState),
    ) -> Arc<AppliedState> {
        let mut after = AppliedState::clone(before);
        after.index += 1;
        change(Arc::make_mut(&mut after.state));
        Arc::new(after)
    }

    fn run(state: &mut ControlState, cluster: ClusterName, change: Change) {
        let command = Command { cluster, at: WallMillis(1), change };
        let reply = apply(state, RaftPosition { term: 1, index: 1 }, &command);
        assert!(matches!(reply, CommandReply::Applied { .. }), "{reply:?}");
    }

    #[test]
    fn agent_sees_only_its_clusters_and_global_changes() {
        let members = vec![MemberName::new("a").unwrap()];
        let create = || Change::CreateCluster { spec: ClusterSpec::new(members.clone()) };
        let pause = || Change::Pause { until: None, by: "a test".to_owned() };
        let mut at = next_state(&Arc::default(), |state| {
            (1..=9).for_each(|n| run(state, name(n), create()))
        });
        let changes = ChangeIndex::new(at.clone());
        let followed = |n| changes.subscribe(&[name(n)]);
        let (first, second, coming) = (followed(1), followed(2), followed(10));
        let mut next = |change: &dyn Fn(&mut ControlState)| {
            at = next_state(&at, change);
            changes.update(at.clone());
            (first.last_change(), second.last_change(), coming.last_change())
        };
        assert_eq!(next(&|_| {}), (1, 1, 1));
        assert_eq!(next(&|state| run(state, name(2), pause())), (1, 3, 1));
        assert_eq!(next(&|state| run(state, name(10), create())), (1, 3, 4));
        assert_eq!(next(&|state| state.level = FeatureLevel::SECOND), (5, 5, 5));
        assert_eq!(next(&|state| _ = state.clusters.remove(&name(1))), (6, 5, 5));
        assert_eq!((followed(10).last_change(), followed(1).last_change()), (5, 6));
        assert_eq!(next(&|state| run(state, name(10), pause())), (6, 5, 7));
        assert_eq!(followed(10).last_change(), 7);
    }
}
