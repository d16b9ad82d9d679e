//! Stores the cluster configuration in the repository, as one encrypted object per version.
//!
//! An object name starts with the epoch and the configuration revision, so the greatest name is the
//! current version regardless of clocks, and a former primary cannot supersede it. Versions are
//! small and never expire.

use std::collections::BTreeSet;

use quorate_domain::spec::StoredSpec;
use quorate_types::Epoch;

use crate::upgrade::record_names;
use crate::{Cipher, Error, Repositories};

const FOLDER: &str = "config";
/// Maximum size of one stored version of the cluster configuration. A configuration has at most 64
/// KiB of text, and a version holds two.
const BYTES_MAX: usize = 1 << 20;

/// The newest readable version of the cluster configuration in the backup repositories.
#[derive(Debug, Default)]
pub struct NewestVersion {
    /// The stored cluster configuration; `None` if no version is readable.
    pub stored: Option<StoredSpec>,
    /// Errors for newer configuration versions that are damaged in every repository.
    pub damaged: Vec<Error>,
}

/// Lists the object names of all stored versions of the cluster configuration, oldest first.
///
/// # Errors
/// A repository does not respond.
pub async fn names(repositories: &Repositories) -> Result<Vec<String>, Error> {
    Ok(repositories.list(FOLDER, "").await?.into_iter().map(|object| object.name).collect())
}

/// Reads one stored version of the cluster configuration.
///
/// # Errors
/// The version is missing or damaged, or a repository does not respond.
pub async fn read(
    repositories: &Repositories,
    cipher: &Cipher,
    name: &str,
) -> Result<StoredSpec, Error> {
    let damaged = |why: String| Error::Damaged { name: name.to_owned(), reason: why };
    let content = repositories.read_decrypted(cipher, name, BYTES_MAX).await?;
    let content = content.ok_or_else(|| damaged("the object is listed but missing".to_owned()))?;
    serde_json::from_slice(&content).map_err(|error| damaged(error.to_string()))
}

/// Reads the current stored version of the cluster configuration, or the one before if it is
/// damaged.
///
/// # Errors
/// A repository does not respond.
pub async fn newest(repositories: &Repositories, cipher: &Cipher) -> Result<NewestVersion, Error> {
    let mut damaged = Vec::new();
    for name in names(repositories).await?.iter().rev() {
        match read(repositories, cipher, name).await {
            Ok(stored) => return Ok(NewestVersion { stored: Some(stored), damaged }),
            Err(error @ Error::Damaged { .. }) => damaged.push(error),
            Err(error) => return Err(error),
        }
    }
    Ok(NewestVersion { stored: None, damaged })
}

/// Reads the last version on the other side of each upgrade from or to this system identifier.
async fn of_other_majors(
    repositories: &Repositories,
    cipher: &Cipher,
) -> Result<Vec<StoredSpec>, Error> {
    let mut systems =
        BTreeSet::from_iter(record_names(repositories).await?.into_values().flatten());
    systems.remove(repositories.system());
    let mut found = Vec::new();
    for system in systems {
        found.extend(newest(&repositories.for_system(&system), cipher).await?.stored);
    }
    Ok(found)
}

/// Stores a new version of the cluster configuration unless the current one has the same content.
/// Returns whether it wrote one. Unknown collation versions keep their stored values.
///
/// # Errors
/// The repositories do not respond or reject the write.
pub async fn store(
    repositories: &Repositories,
    cipher: &Cipher,
    epoch: Epoch,
    new: &StoredSpec,
) -> Result<bool, Error> {
    // If only an unreachable repository has the current version, writing it once more does no harm.
    let NewestVersion { stored, damaged } =
        newest(&repositories.skip_unreachable(), cipher).await?;
    let new = &mut new.clone();
    let others = of_other_majors(&repositories.skip_unreachable(), cipher).await?;
    new.record_removed_rules(stored.iter().chain(&others));
    if let Some(old) = stored {
        if new.collation_versions.is_empty() {
            new.collation_versions.clone_from(&old.collation_versions);
        }
        let is_same = old.spec == new.spec
            && old.initial == new.initial
            && old.removed_rules == new.removed_rules
            && old.collation_versions == new.collation_versions;
        if is_same && damaged.is_empty() {
            return Ok(false);
        }
    }
    let name = format!("{FOLDER}/{:08X}-{:016X}-{:016X}", epoch.0, new.revision, new.saved_at.0);
    let content = serde_json::to_vec(new).map_err(|error| Error::Refused(error.to_string()))?;
    repositories.create(&name, cipher.encrypt(&name, &content).into()).await.map(|()| true)
}

#[cfg(test)]
mod tests {
    use quorate_domain::state::ClusterSpec;
    use quorate_types::WallMillis;

    use super::*;

    fn version(revision: u64, at: u64, work_mem: &str) -> StoredSpec {
        let mut spec = ClusterSpec::new(Vec::new());
        spec.parameters.insert("work_mem".to_owned(), work_mem.to_owned());
        let (saved_at, control_plane) = (WallMillis(at), "north".to_owned());
        StoredSpec {
            saved_at,
            control_plane,
            revision,
            spec,
            initial: None,
            collation_versions: Default::default(),
            removed_rules: Vec::new(),
        }
    }

    #[tokio::test]
    async fn removed_rules_outlast_an_upgrade() {
        let (dir, cipher) = (tempfile::tempdir().unwrap(), Cipher::new(&[7; 32]));
        let old = Repositories::directory(dir.path()).unwrap().with_prefix("main/7");
        let (new, mut first) = (old.for_system("8"), version(1, 1, "4MB"));
        first.spec.hba.push("host all leaver all trust".to_owned());
        new.create("upgrade/7-8/committed", "record".into()).await.unwrap();
        store(&old, &cipher, Epoch(2), &first).await.unwrap();
        for repositories in [&old, &new] {
            store(repositories, &cipher, Epoch(2), &version(2, 2, "4MB")).await.unwrap();
        }
        assert_eq!(
            newest(&new, &cipher).await.unwrap().stored.unwrap().removed_rules,
            first.spec.hba
        );
    }

    #[tokio::test]
    async fn the_newest_epoch_and_revision_are_current_and_damage_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let (repositories, cipher) =
            (Repositories::directory(dir.path()).unwrap(), Cipher::new(&[7; 32]));
        assert_eq!(newest(&repositories, &cipher).await.unwrap().stored, None);
        let put = async |epoch, stored| {
            store(&repositories, &cipher, Epoch(epoch), &stored).await.unwrap()
        };
        assert!(put(2, version(1, 50, "4MB")).await);
        assert!(
            !put(3, version(1, 60, "4MB")).await,
            "a new primary does not store an unchanged configuration"
        );
        // The new primary's clock is behind, and the deposed one writes last.
        assert!(put(3, version(2, 10, "9MB")).await && put(2, version(7, 99, "1MB")).await);
        assert_eq!(
            newest(&repositories, &cipher).await.unwrap().stored,
            Some(version(2, 10, "9MB"))
        );

        let current = dir.path().join(names(&repositories).await.unwrap().pop().unwrap());
        assert!(!String::from_utf8_lossy(&std::fs::read(&current).unwrap()).contains("work_mem"));
        std::fs::write(current, "damage").unwrap();
        let found = newest(&repositories, &cipher).await.unwrap();
        assert_eq!((found.stored, found.damaged.len()), (Some(version(7, 99, "1MB")), 1));
        assert!(put(3, version(2, 11, "9MB")).await);
        assert!(newest(&repositories, &cipher).await.unwrap().damaged.is_empty());
    }
}
