//! Tracks the Raft log index at which the state sent to agents last changed, per cluster.
//!
//! An agent waits for changes to the clusters of its own members. With a thousand clusters
//! something is committed all the time, so unaffected agents are neither woken nor sent anything.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use quorate_domain::ControlState;
use quorate_host::runtime::{self, Boxed};
use quorate_host::watch;
use quorate_raft::Applied;
use quorate_types::ClusterName;

/// The Raft log index of the last change of each cluster. An index may be too high, which only
/// causes a redundant update.
pub(super) struct News(Mutex<Inner>);

struct Inner {
    seen: Arc<Applied>,
    /// Last change that concerns every agent.
    common: watch::Sender<u64>,
    /// Last change to the set of clusters, for agents that ask for one that does not exist.
    names: watch::Sender<u64>,
    clusters: BTreeMap<ClusterName, watch::Sender<u64>>,
}

impl News {
    /// Creates an index in which everything counts as just changed.
    pub(super) fn new(seen: Arc<Applied>) -> Self {
        let changed = || watch::Sender::new(seen.index);
        let clusters = seen.state.clusters.keys().map(|name| (name.clone(), changed())).collect();
        Self(Mutex::new(Inner { common: changed(), names: changed(), clusters, seen }))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the changes since the last seen state. Several callers may supply states in any
    /// order.
    pub(super) fn take(&self, now: Arc<Applied>) {
        let inner = &mut *self.lock();
        if now.index <= inner.seen.index {
            return;
        }
        let Inner { seen, common, names, clusters } = inner;
        let index = now.index;
        let mut others = false;
        for name in now.state.changed_since(&seen.state) {
            match clusters.get(name) {
                Some(changed) => _ = changed.send_replace(index),
                None => {
                    clusters.insert(name.clone(), watch::Sender::new(index));
                    others = true;
                }
            }
        }
        if clusters.len() > now.state.clusters.len() {
            clusters.retain(|name, changed| {
                let stays = now.state.clusters.contains_key(name);
                if !stays {
                    changed.send_replace(index);
                }
                stays
            });
            others = true;
        }
        if others {
            names.send_replace(index);
        }
        if concerns_all(&seen.state, &now.state) {
            common.send_replace(index);
        }
        *seen = now;
    }

    /// Subscribes to the changes that concern an agent with members in these clusters.
    pub(super) fn of(&self, clusters: &[ClusterName]) -> Followed {
        let inner = self.lock();
        let of = |name| inner.clusters.get(name).unwrap_or(&inner.names).subscribe();
        Followed(clusters.iter().map(of).chain([inner.common.subscribe()]).collect())
    }
}

/// Checks whether anything that agents receive has changed outside the clusters.
fn concerns_all(before: &ControlState, now: &ControlState) -> bool {
    before.level != now.level
        || before.access.revision != now.access.revision
        || before.nodes != now.nodes
        || before.removed_clusters != now.removed_clusters
}

/// Feeds applied states into the index until it is dropped or the Raft store closes.
pub(super) async fn follow(news: Weak<News>, mut applied: watch::Receiver<Arc<Applied>>) {
    loop {
        let latest = applied.borrow_and_update().clone();
        match news.upgrade() {
            Some(news) => news.take(latest),
            None => return,
        }
        if applied.changed().await.is_err() {
            return;
        }
    }
}

/// One agent's subscription to changes.
pub(super) struct Followed(Vec<watch::Receiver<u64>>);

impl Followed {
    /// Returns the Raft log index of the last change.
    pub(super) fn changed(&self) -> u64 {
        self.0.iter().map(watch::Receiver::get).max().unwrap_or_default()
    }

    /// Waits for the next change. Cancel-safe.
    pub(super) async fn another(&mut self) {
        let each = self.0.iter_mut().map(|one| Box::pin(one.another()) as Boxed<'_, ()>);
        runtime::first_of(each.collect()).await;
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::command::{Change, Command};
    use quorate_domain::level::Level;
    use quorate_domain::state::ClusterSpec;
    use quorate_domain::{Position, Reply, apply};
    use quorate_types::{MemberName, WallMillis};

    use super::*;

    fn name(n: u64) -> ClusterName {
        ClusterName::new(format!("c{n}")).unwrap()
    }

    /// Returns the state after one more entry.
    fn then(before: &Arc<Applied>, change: impl FnOnce(&mut ControlState)) -> Arc<Applied> {
        let mut after = Applied::clone(before);
        after.index += 1;
        change(Arc::make_mut(&mut after.state));
        Arc::new(after)
    }

    fn run(state: &mut ControlState, cluster: ClusterName, change: Change) {
        let command = Command { cluster, at: WallMillis(1), change };
        let reply = apply(state, Position { term: 1, index: 1 }, &command);
        assert!(matches!(reply, Reply::Applied { .. }), "{reply:?}");
    }

    #[test]
    fn an_agent_hears_of_its_own_clusters_and_of_what_concerns_all() {
        let members = vec![MemberName::new("a").unwrap()];
        let create = || Change::CreateCluster { spec: ClusterSpec::of(members.clone()) };
        let pause = || Change::Pause { until: None, by: "a test".to_owned() };
        let mut at =
            then(&Arc::default(), |state| (1..=9).for_each(|n| run(state, name(n), create())));
        let news = News::new(at.clone());
        let followed = |n| news.of(&[name(n)]);
        let (first, second, coming) = (followed(1), followed(2), followed(10));
        let mut next = |change: &dyn Fn(&mut ControlState)| {
            at = then(&at, change);
            news.take(at.clone());
            (first.changed(), second.changed(), coming.changed())
        };
        assert_eq!(next(&|_| {}), (1, 1, 1));
        assert_eq!(next(&|state| run(state, name(2), pause())), (1, 3, 1));
        assert_eq!(next(&|state| run(state, name(10), create())), (1, 3, 4));
        assert_eq!(next(&|state| state.level = Level::SECOND), (5, 5, 5));
        assert_eq!(next(&|state| _ = state.clusters.remove(&name(1))), (6, 5, 6));
        // New subscribers follow the cluster itself.
        assert_eq!((followed(10).changed(), followed(1).changed()), (5, 6));
        assert_eq!(next(&|state| run(state, name(10), pause())), (6, 5, 6));
        assert_eq!(followed(10).changed(), 7);
    }
}
