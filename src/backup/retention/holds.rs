//! Backups that an operator keeps or has expired by hand.
//!
//! Objects are written once, so each decision is a new object `hold/BACKUP/SEQUENCE`, and the
//! highest sequence number counts. No clock is involved.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{Cipher, Error, Repositories};

const PREFIX: &str = "hold";
const BYTES_MAX: usize = 64;

/// An operator's decision to keep, release or expire one backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hold {
    /// Retention never removes the backup.
    Keep,
    /// The backup is subject to the normal retention rules again.
    Release,
    /// The backup is expired: it is removed again even if it reappears from another repository.
    Expire,
}

/// The operators' decisions to keep, release or expire backups, as stored in the repositories.
#[derive(Debug, Default)]
pub struct Holds {
    /// For each backup: the operator's current decision, and the names of all its decision objects
    /// in order.
    all: BTreeMap<String, (Hold, Vec<String>)>,
}

impl Holds {
    /// Reads the operators' decisions to keep, release or expire backups. A backup whose decision
    /// is unreadable is kept.
    ///
    /// # Errors
    /// A repository does not respond: it may have the only copy of a decision.
    pub async fn read(repositories: &Repositories, cipher: &Cipher) -> Result<Self, Error> {
        let mut all = BTreeMap::<String, (Hold, Vec<String>)>::new();
        for object in repositories.list(PREFIX, "").await? {
            let Some(backup) = object.name.split('/').nth(1) else { continue };
            all.entry(backup.to_owned()).or_insert((Hold::Keep, Vec::new())).1.push(object.name);
        }
        for (hold, names) in all.values_mut() {
            let Some(newest) = names.last() else { continue };
            let text = match repositories.read_decrypted(cipher, newest, BYTES_MAX).await {
                Err(Error::Damaged { .. }) => None,
                text => text?,
            };
            *hold = text.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or(Hold::Keep);
        }
        Ok(Self { all })
    }

    /// Returns the backups for which an operator's current decision is `wanted`.
    pub fn backups_with(&self, wanted: Hold) -> BTreeSet<String> {
        let all = self.all.iter().filter(|(_, (hold, _))| *hold == wanted);
        all.map(|(backup, _)| backup.clone()).collect()
    }

    /// Records an operator's decision to keep, release or expire a backup, replacing the decision
    /// that was read earlier.
    ///
    /// # Errors
    /// It cannot be written, or another operator has decided at the same time.
    pub async fn set(
        &self,
        repositories: &Repositories,
        cipher: &Cipher,
        backup: &str,
        hold: Hold,
    ) -> Result<(), Error> {
        let names = self.all.get(backup).into_iter().flat_map(|(_, names)| names);
        let number = |name: &String| u64::from_str_radix(name.rsplit('/').next()?, 16).ok();
        let next = names.filter_map(number).max().map_or(0, |last| last.saturating_add(1));
        let name = format!("{PREFIX}/{backup}/{next:016x}");
        let text = serde_json::to_vec(&hold).expect("an enum can be serialized");
        repositories.create(&name, cipher.encrypt(&name, &text).into()).await
    }

    /// Returns the names of the stored operator decisions about backups that no longer exist.
    pub(super) fn obsolete(&self, exists: impl Fn(&str) -> bool) -> Vec<String> {
        let gone = self.all.iter().filter(|(backup, _)| !exists(backup));
        gone.flat_map(|(_, (_, names))| names.iter().cloned()).collect()
    }
}
