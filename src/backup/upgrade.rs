//! Backups across major version upgrades.
//!
//! An upgrade gives the cluster a new system identifier, and so a new prefix in the repositories.
//! Timelines and LSNs continue. An [`UpgradeRecord`] under both prefixes joins them into one
//! history, which shares its encryption keys and its retention.

mod chain;
pub(crate) mod package;
pub(crate) mod shared_packs;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use quorate_pb::v1;
use quorate_postgres::data_dir::adopt::end_of_checkpoint;
use quorate_types::{Epoch, Lsn, Timeline, WallMillis, calendar};
use serde::{Deserialize, Serialize};

pub use self::chain::UpgradeChain;
use crate::repositories::OpenRepository;
use crate::{Cipher, Error, Repositories, RepositoryOwner, wal};

/// The repository folder of upgrade records and packages.
pub(crate) const FOLDER: &str = "upgrade";
const COMMITTED: &str = "committed";
const REVERTED: &str = "reverted";
const REINSTATED: &str = "reinstated";
const RECORD_BYTES_MAX: usize = 1 << 20;

/// A committed major version upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeRecord {
    /// ID of the upgrade operation, after which members name their files.
    pub operation: u64,
    /// Major version before the upgrade.
    pub from: u32,
    /// Major version after the upgrade.
    pub to: u32,
    /// Time of the commit. No transaction commits between the checkpoint and this time.
    pub at: WallMillis,
    pub old_system: String,
    pub new_system: String,
    /// Timeline of the old primary's shutdown checkpoint.
    pub timeline: Timeline,
    /// Start LSN of that checkpoint, the last WAL record of the old version.
    pub checkpoint: Lsn,
    /// LSN at which the WAL of the new version starts, on the next timeline.
    pub start: Lsn,
    /// SHA-256 of the package of converted catalogs, in hexadecimal.
    pub package_digest: String,
    pub package_bytes: u64,
    /// Whether the cluster has returned to the old data.
    pub reverted: bool,
}

impl From<&v1::Upgrade> for UpgradeRecord {
    fn from(upgrade: &v1::Upgrade) -> Self {
        Self {
            operation: upgrade.operation,
            from: upgrade.from_major,
            to: upgrade.to_major,
            at: WallMillis(upgrade.committed_unix_ms),
            old_system: upgrade.old_system_id.clone(),
            new_system: upgrade.new_system_id.clone(),
            timeline: Epoch(upgrade.checkpoint_epoch).timeline(),
            checkpoint: Lsn(upgrade.checkpoint_lsn),
            start: Lsn(upgrade.start_lsn),
            package_digest: upgrade.package_digest.clone(),
            package_bytes: upgrade.package_bytes,
            reverted: upgrade.reverted,
        }
    }
}

impl std::fmt::Display for UpgradeRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let at = calendar::format_timestamp(self.at.0);
        write!(f, "upgrade from PostgreSQL {} to {} at {at}", self.from, self.to)
    }
}

impl UpgradeRecord {
    /// Returns the system identifier on the other side of the upgrade, if `system` is on one side.
    pub(crate) fn counterpart(&self, system: &str) -> Option<&str> {
        match (self.old_system == system, self.new_system == system) {
            (true, _) => Some(&self.new_system),
            (_, true) => Some(&self.old_system),
            _ => None,
        }
    }

    /// Returns the end of the old version's WAL.
    pub(crate) fn old_wal_end(&self, segment_bytes: u64) -> Lsn {
        end_of_checkpoint(self.checkpoint, segment_bytes, self.from)
    }

    fn folder(&self) -> String {
        format!("{FOLDER}/{}-{}", self.old_system, self.new_system)
    }

    fn name(&self) -> String {
        format!("{}/{}", self.folder(), if self.reverted { REVERTED } else { COMMITTED })
    }

    /// Reads the record with this object name.
    async fn read(
        repositories: &Repositories,
        cipher: &Cipher,
        name: &str,
    ) -> Result<Option<Self>, Error> {
        let text = repositories.read_decrypted(cipher, name, RECORD_BYTES_MAX).await?;
        let damaged = |error: serde_json::Error| Error::Damaged {
            name: name.to_owned(),
            reason: error.to_string(),
        };
        text.map(|text| serde_json::from_slice(&text).map_err(damaged)).transpose()
    }

    /// Fails if this is the reversal of an upgrade whose data another data center has promoted since.
    /// `repositories` has the prefix of the old version.
    pub(crate) async fn refuse_deposed_reversal(
        &self,
        repositories: &Repositories,
        owner: &RepositoryOwner,
    ) -> Result<(), Error> {
        let (own, Some(keys)) = (repositories.skip_unreachable(), repositories.keys()) else {
            return Ok(());
        };
        let is_return = self.reverted && self.old_system == owner.system;
        if !is_return || record_names(&own).await?.contains_key(&self.name()) {
            return Ok(());
        }
        let new = own.for_system(&self.new_system).authenticated(keys, Default::default());
        // This loads the keys that were created there.
        _ = new.inspect().await;
        new.refuse_deposed(owner).await
    }

    /// Records that another data center continues the new version in spite of the reversal.
    pub(crate) async fn reinstate(&self, repository: &OpenRepository) -> Result<(), Error> {
        let record = Self { reverted: false, ..self.clone() };
        let text = serde_json::to_vec(&record).expect("a record has only strings and numbers");
        let name = format!("{}/{REINSTATED}", self.folder());
        for system in [&self.old_system, &self.new_system] {
            let side = repository.for_system(system);
            side.repositories.share_keys().await?;
            create(&side, &name, &text).await?;
        }
        Ok(())
    }

    /// Stores the record under both prefixes, unless they have it. `repository` is one of them.
    pub(crate) async fn store(&self, repository: &OpenRepository) -> Result<(), Error> {
        let (own, name) = (repository.skip_unreachable(), self.name());
        let Some(other) = self.counterpart(own.repositories.system()) else { return Ok(()) };
        let other = own.for_system(other);
        // A system that was never backed up gets no prefix, which would look like lost backups.
        let has_other = !other.repositories.folders("").await?.is_empty();
        // Only the record shows which times the old version's WAL skips.
        let is_return = self.reverted && own.repositories.system() == self.old_system;
        if !has_other && !is_return {
            return Ok(());
        }
        let text = serde_json::to_vec(self).expect("a record has only strings and numbers");
        if !record_names(&own.repositories).await?.contains_key(&name) {
            own.keys.copy_export_marks(&other.repositories, &own.repositories).await?;
            create(&own, &name, &text).await?;
        }
        if has_other && !record_names(&other.repositories).await?.contains_key(&name) {
            other.repositories.share_keys().await?;
            create(&other, &name, &text).await?;
        }
        Ok(())
    }
}

async fn create(repository: &OpenRepository, name: &str, content: &[u8]) -> Result<(), Error> {
    let ciphertext = repository.cipher.encrypt(name, content);
    match repository.repositories.create(name, ciphertext.into()).await {
        // Another member wrote the same content, with another nonce.
        Err(Error::Conflict { .. }) => Ok(()),
        written => written,
    }
}

/// Lists the upgrade records under a prefix, each with the two system identifiers in its name.
pub(crate) async fn record_names(
    repositories: &Repositories,
) -> Result<BTreeMap<String, [String; 2]>, Error> {
    let systems = |name: &str| {
        let (systems, kind) = name.strip_prefix(FOLDER)?.strip_prefix('/')?.split_once('/')?;
        let (old, new) = systems.split_once('-')?;
        let is_valid = [old, new].iter().all(|system| system.parse::<u64>().is_ok());
        let is_record = is_valid && [COMMITTED, REVERTED, REINSTATED].contains(&kind);
        is_record.then(|| [old, new].map(str::to_owned))
    };
    let names = repositories.list(FOLDER, "").await?.into_iter().map(|object| object.name);
    Ok(names.filter_map(|name| systems(&name).map(|systems| (name, systems))).collect())
}

/// Returns the system identifier that an upgrade or its reversal has put in the place of the one of
/// `repositories`. It uses only the names of objects, so that damage cannot hide the change.
pub(crate) async fn replacing_system(repositories: &Repositories) -> Result<Option<String>, Error> {
    let (names, system) = (record_names(repositories).await?, repositories.system());
    for [old, new] in names.values() {
        let is_reverted = names.contains_key(&format!("{FOLDER}/{old}-{new}/{REVERTED}"));
        if names.contains_key(&format!("{FOLDER}/{old}-{new}/{REINSTATED}")) {
            let last_old = last_timeline(repositories, old).await?;
            if old == system && last_old < last_timeline(repositories, new).await? {
                return Ok(Some(new.clone()));
            }
            continue;
        }
        if is_reverted && new == system && !outlasts_reversal(repositories, old, new).await? {
            return Ok(Some(old.clone()));
        }
        if !is_reverted && old == system {
            // A later timeline shows that a restored cluster has continued the old data.
            let last_old = wal::timelines(repositories).await?.pop_last();
            let first_new = wal::timelines(&repositories.for_system(new)).await?.pop_first();
            if first_new.is_none() || last_old <= first_new {
                return Ok(Some(new.clone()));
            }
        }
    }
    Ok(None)
}

async fn last_timeline(
    repositories: &Repositories,
    system: &str,
) -> Result<Option<Timeline>, Error> {
    Ok(wal::timelines(&repositories.for_system(system)).await?.pop_last())
}

/// Checks whether a cluster has continued the `new` version after the return to the `old` one, which
/// starts a timeline above all that existed then.
async fn outlasts_reversal(
    repositories: &Repositories,
    old: &str,
    new: &str,
) -> Result<bool, Error> {
    let last_old = last_timeline(repositories, old).await?;
    let mut timelines = wal::timelines(&repositories.for_system(new)).await?;
    // That cluster may have been upgraded again.
    let (mut pending, mut seen) = (vec![new.to_owned()], BTreeSet::from([old.to_owned()]));
    while let Some(system) = pending.pop() {
        for [from, to] in record_names(&repositories.for_system(&system)).await?.into_values() {
            if from == system && seen.insert(to.clone()) {
                timelines.extend(last_timeline(repositories, &to).await?);
                pending.push(to);
            }
        }
    }
    Ok(timelines.first() < last_old.as_ref() && last_old.as_ref() < timelines.last())
}

impl OpenRepository {
    /// Returns the backups of another system identifier of the same history, with the same keys.
    pub fn for_system(&self, system: &str) -> Self {
        Self { repositories: self.repositories.for_system(system), ..self.clone() }
    }

    /// Reads the upgrades that join these backups with those of other system identifiers.
    ///
    /// # Errors
    /// See [`UpgradeChain::read`].
    pub async fn upgrades(&self) -> Result<UpgradeChain, Error> {
        UpgradeChain::read(&self.repositories, &self.cipher).await
    }
}
