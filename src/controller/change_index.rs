//! Tracks the Raft log index at which the state sent to agents last changed, per cluster.
//!
//! An agent waits for changes to the clusters of its own members. With a thousand clusters
//! something is committed all the time, so unaffected agents are neither woken nor sent anything.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use quorate_domain::ControlState;
use quorate_host::runtime::{self, Boxed};
use quorate_host::watch;
use quorate_raft::AppliedState;
use quorate_types::ClusterName;
use quorate_types::lock::MutexExt;

/// The Raft log index of the last change of each cluster. An index may be too high, which only
/// causes a redundant update.
pub(super) struct ChangeIndex(Mutex<Inner>);

struct Inner {
    last_applied: Arc<AppliedState>,
    /// Raft log index of the last change that concerns every agent.
    common: watch::Sender<u64>,
    /// Raft log index at which a cluster was last added or removed. It is used for agents that ask
    /// for a cluster that does not exist.
    cluster_set: watch::Sender<u64>,
    clusters: BTreeMap<ClusterName, watch::Sender<u64>>,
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
            cluster_set: changed(),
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
        let Inner { last_applied, common, cluster_set, clusters } = inner;
        let index = latest.index;
        let mut set_changed = false;
        for name in latest.state.changed_since(&last_applied.state) {
            match clusters.get(name) {
                Some(changed) => _ = changed.send_replace(index),
                None => {
                    clusters.insert(name.clone(), watch::Sender::new(index));
                    set_changed = true;
                }
            }
        }
        if clusters.len() > latest.state.clusters.len() {
            clusters.retain(|name, changed| {
                let stays = latest.state.clusters.contains_key(name);
                if !stays {
                    changed.send_replace(index);
                }
                stays
            });
            set_changed = true;
        }
        if set_changed {
            cluster_set.send_replace(index);
        }
        if concerns_all(&last_applied.state, &latest.state) {
            common.send_replace(index);
        }
        *last_applied = latest;
    }

    /// Subscribes to the changes that concern an agent with members in these clusters.
    pub(super) fn subscribe(&self, clusters: &[ClusterName]) -> ChangeSubscription {
        let inner = self.0.lock_unpoisoned();
        let subscribe_to =
            |name| inner.clusters.get(name).unwrap_or(&inner.cluster_set).subscribe();
        ChangeSubscription(
            clusters.iter().map(subscribe_to).chain([inner.common.subscribe()]).collect(),
        )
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
        assert_eq!(next(&|state| _ = state.clusters.remove(&name(1))), (6, 5, 6));
        // New subscribers follow the cluster itself.
        assert_eq!((followed(10).last_change(), followed(1).last_change()), (5, 6));
        assert_eq!(next(&|state| run(state, name(10), pause())), (6, 5, 6));
        assert_eq!(followed(10).last_change(), 7);
    }
}
