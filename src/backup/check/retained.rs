//! Decides which objects every repository should have.
//!
//! A repository that may not delete, or that was down during an expiry, keeps objects that the
//! others have removed. Those must neither be copied back nor count as missing.

use std::collections::BTreeSet;

use crate::retention::{self, Hold, Holds};
use crate::{Cipher, Error, Repositories, test_restore};

/// The objects that have not expired, which every backup repository should therefore have.
#[derive(Debug)]
pub(crate) struct RetainedObjects {
    /// Objects that retention has marked for removal, and backups that the operator has expired.
    expired: BTreeSet<String>,
    /// Object names of the test restore, repository check and retention records that newer records
    /// have not superseded.
    current_records: BTreeSet<String>,
}

impl RetainedObjects {
    pub(crate) async fn read(repositories: &Repositories, cipher: &Cipher) -> Result<Self, Error> {
        let mut expired: BTreeSet<_> =
            retention::marked_for_expiry(repositories, cipher).await?.into_keys().collect();
        let manually_expired = Holds::read(repositories, cipher).await?.backups_with(Hold::Expire);
        expired.extend(manually_expired.iter().map(|id| format!("backup/{id}")));
        let mut current_records = test_restore::current_names(repositories).await?;
        current_records
            .extend(repositories.list("mark", "").await?.pop().map(|newest| newest.name));
        Ok(Self { expired, current_records })
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        match name.split('/').next() {
            Some("trial" | "mark") => self.current_records.contains(name),
            // These are only markers of work in progress.
            Some("busy" | "trying" | "successor") => false,
            _ => !self.expired.contains(name),
        }
    }

    pub(super) fn has_backup(&self, id: &str) -> bool {
        self.contains(&format!("backup/{id}"))
    }
}
