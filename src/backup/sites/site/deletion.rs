//! Repositories in which objects cannot be deleted.

use super::{Site, lock};
use crate::Sites;

impl Site {
    /// False if the repository refused the last deletion.
    pub fn can_delete(&self) -> bool {
        lock(&self.deletion_refused).is_none()
    }
}

impl Sites {
    /// Addresses of the repositories that keep what [`Sites::remove`] was asked to delete: they are append-only, or
    /// they refused the last deletion. Neither is an error of `remove`, so call this after it.
    pub fn undeletable(&self) -> Vec<String> {
        let keeping = self.sites.iter().filter(|site| !site.can_delete());
        keeping.map(|site| site.address().to_owned()).collect()
    }

    /// One warning for each repository that refuses deletions and is not configured as append-only.
    pub fn warnings(&self) -> Vec<String> {
        let warning = |site: &Site| {
            Some(format!("{}: {}", site.address(), lock(&site.deletion_refused).as_ref()?))
        };
        self.sites.iter().filter_map(warning).collect()
    }
}
