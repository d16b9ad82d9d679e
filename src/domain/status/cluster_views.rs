//! The leader's observations of the clusters, as part of one node view.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use elsa::sync::FrozenBTreeMap;
use quorate_types::ClusterName;

use crate::state::cluster_map::ClusterMap;
use crate::status::view::ClusterView;

/// One marker per observed cluster, replaced whenever the cluster gets a new report or finding, and
/// when a report or its primary's lease expires.
/// [`ClusterMap::changed_since`] names the clusters that changed between any two copies.
pub type ObservationVersions = ClusterMap<()>;

type Loader = Arc<dyn Fn(&ClusterName) -> Option<ClusterView> + Send + Sync>;

/// Observations by cluster. A cluster is copied from the leader's memory when it is first read, so
/// a node view costs nothing for the others. Its ages are valid only for the `now` of that view.
#[derive(Clone, Default)]
pub struct ClusterViews {
    given: BTreeMap<ClusterName, ClusterView>,
    loader: Option<Loader>,
    loaded: FrozenBTreeMap<ClusterName, Box<Option<ClusterView>>>,
}

impl ClusterViews {
    /// Creates views that `loader` provides on first use.
    pub fn lazy(
        loader: impl Fn(&ClusterName) -> Option<ClusterView> + Send + Sync + 'static,
    ) -> Self {
        Self { loader: Some(Arc::new(loader)), ..Self::default() }
    }

    /// Returns the observations of a cluster. Repeated calls return the same copy.
    pub fn get(&self, name: &ClusterName) -> Option<&ClusterView> {
        let Some(loader) = &self.loader else { return self.given.get(name) };
        let view = self.loaded.get(name);
        view.unwrap_or_else(|| self.loaded.insert(name.clone(), Box::new(loader(name)))).as_ref()
    }

    /// Returns one of the views that were given at construction.
    pub fn get_mut(&mut self, name: &ClusterName) -> Option<&mut ClusterView> {
        self.given.get_mut(name)
    }

    /// Returns the views that were given at construction.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut ClusterView> {
        self.given.values_mut()
    }
}

impl FromIterator<(ClusterName, ClusterView)> for ClusterViews {
    fn from_iter<I: IntoIterator<Item = (ClusterName, ClusterView)>>(views: I) -> Self {
        Self { given: views.into_iter().collect(), ..Self::default() }
    }
}

impl fmt::Debug for ClusterViews {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterViews").field("given", &self.given).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::fixture::cluster;

    #[test]
    fn cluster_is_loaded_once_and_only_when_read() {
        let loads = Arc::new(AtomicUsize::new(0));
        let counter = loads.clone();
        let views = ClusterViews::lazy(move |name| {
            counter.fetch_add(1, Ordering::Relaxed);
            (*name == cluster()).then(ClusterView::default)
        });
        assert_eq!(loads.load(Ordering::Relaxed), 0);
        let other = ClusterName::new("other").unwrap();
        for _ in 0..2 {
            assert!(views.get(&cluster()).is_some() && views.get(&other).is_none());
        }
        assert_eq!(loads.load(Ordering::Relaxed), 2);
    }
}
