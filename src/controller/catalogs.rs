//! The Raft leader's catalogs of PostgreSQL parameters.
//!
//! A catalog takes tens of kilobytes, and most clusters have the same one. Each distinct catalog is
//! therefore stored once, and not requested again.

use std::sync::{Arc, Weak};

use quorate_domain::spec::settings_catalog::SettingsCatalog;
use quorate_domain::state::ClusterState;
use quorate_domain::state::observation::MemberReport;
use quorate_types::ClusterName;
use rustc_hash::FxHashMap;

#[derive(Debug, Default)]
pub(super) struct Catalogs {
    by_cluster: FxHashMap<ClusterName, Arc<SettingsCatalog>>,
    by_digest: FxHashMap<u64, Weak<SettingsCatalog>>,
}

impl Catalogs {
    pub fn get(&self, cluster: &ClusterName) -> Option<Arc<SettingsCatalog>> {
        self.by_cluster.get(cluster).cloned()
    }

    pub fn remove(&mut self, cluster: &ClusterName) {
        self.by_cluster.remove(cluster);
    }

    /// Gives the cluster the catalog that `report` names, if that is better than its current one.
    /// Returns `true` if the catalog is unknown, so that the member has to send it.
    pub fn share_or_request(
        &mut self,
        (cluster, state): (&ClusterName, &ClusterState),
        report: &MemberReport,
    ) -> bool {
        if !report.has_better_catalog(state, self.by_cluster.get(cluster).map(|c| c.major)) {
            return false;
        }
        let known = report.settings.catalog_digest.and_then(|digest| self.find(digest));
        let Some(known) = known else { return true };
        self.by_cluster.insert(cluster.clone(), known);
        false
    }

    pub fn insert(&mut self, cluster: ClusterName, digest: u64, catalog: SettingsCatalog) {
        let shared = self.find(digest).unwrap_or_else(|| {
            let new = Arc::new(catalog);
            self.by_digest.retain(|_, catalog| catalog.strong_count() > 0);
            self.by_digest.insert(digest, Arc::downgrade(&new));
            new
        });
        self.by_cluster.insert(cluster, shared);
    }

    fn find(&self, digest: u64) -> Option<Arc<SettingsCatalog>> {
        self.by_digest.get(&digest)?.upgrade()
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::fixture::{Bench, standby};

    use super::*;

    #[test]
    fn only_unknown_catalogs_are_requested() {
        let state = Bench::active("a b c", 1).state().clone();
        let [first, second] = ["first", "second"].map(|name| ClusterName::new(name).unwrap());
        let is_requested = |catalogs: &mut Catalogs, digest| {
            let mut report = standby("b", 2, 100);
            (report.settings.major, report.settings.catalog_digest) = (15, digest);
            catalogs.share_or_request((&second, &state), &report)
        };
        let mut catalogs = Catalogs::default();
        catalogs.insert(first.clone(), 7, SettingsCatalog { major: 15, ..Default::default() });
        assert!(is_requested(&mut catalogs, None), "older agents report no digest");
        assert!(is_requested(&mut catalogs, Some(8)));
        assert_eq!(catalogs.get(&second), None);
        assert!(!is_requested(&mut catalogs, Some(7)));
        assert!(Arc::ptr_eq(&catalogs.get(&first).unwrap(), &catalogs.get(&second).unwrap()));
        catalogs.remove(&first);
        catalogs.remove(&second);
        assert!(is_requested(&mut catalogs, Some(7)), "an unused catalog is freed");
    }
}
