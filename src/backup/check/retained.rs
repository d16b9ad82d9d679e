//! Decides which objects every repository should have.
//!
//! A repository that may not delete, or that was down during an expiry, keeps objects that the
//! others have removed. Those must neither be copied back nor count as missing.

use std::collections::BTreeSet;

use crate::retention::{self, Hold, Holds};
use crate::{Error, Seal, Sites, trial};

/// The objects that have not expired.
#[derive(Debug)]
pub(crate) struct Retained {
    /// Objects that retention has marked, and backups that the operator has expired.
    expired: BTreeSet<String>,
    /// The current versions of records that supersede each other.
    current_records: BTreeSet<String>,
}

impl Retained {
    pub(crate) async fn read(sites: &Sites, seal: &Seal) -> Result<Self, Error> {
        let mut expired: BTreeSet<_> = retention::marked(sites, seal).await?.into_keys().collect();
        let by_hand = Holds::read(sites, seal).await?.with(Hold::Expire);
        expired.extend(by_hand.iter().map(|id| format!("backup/{id}")));
        let mut current_records = trial::current_names(sites).await?;
        current_records.extend(sites.list("mark", "").await?.pop().map(|newest| newest.name));
        Ok(Self { expired, current_records })
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        match name.split('/').next() {
            Some("trial" | "mark") => self.current_records.contains(name),
            // These are only markers of work in progress.
            Some("busy" | "trying") => false,
            _ => !self.expired.contains(name),
        }
    }

    pub(super) fn has_backup(&self, id: &str) -> bool {
        self.has(&format!("backup/{id}"))
    }
}
