//! Keeps, releases or expires one backup at an operator's request.

use super::holds::{Hold, Holds};
use crate::base::{self, BackupList};
use crate::repositories::OpenRepository;
use crate::restore::recovery_windows;
use crate::test_restore::Verification;
use crate::{Cipher, Error, Repositories};

/// Why a request to keep, release or expire a backup failed.
#[derive(Debug, thiserror::Error)]
pub enum HoldError {
    #[error(transparent)]
    Repository(#[from] Error),
    #[error("backup {0:?} does not exist. Hint: run `hactl backup list`")]
    UnknownBackup(String),
    /// The backup cannot be kept because it lacks an object, so restoring it would fail.
    #[error("backup {backup} can no longer be restored: {missing} is missing")]
    Incomplete {
        backup: String,
        /// Name of a missing object that the backup needs.
        missing: String,
    },
    /// An operator has pinned the backup.
    #[error("backup {0} is kept manually: run `hactl backup keep --release {0}` first")]
    Pinned(String),
    /// The backup cannot be expired because no other backup restores the current data.
    #[error(
        "backup {0} is the last good backup that can restore the current data: run `hactl backup \
         now` first"
    )]
    LastBackup(String),
}

async fn require_backup(repositories: &Repositories, backup: &str) -> Result<(), HoldError> {
    let name = format!("backup/{backup}");
    match base::manifest::list_manifests(repositories)
        .await?
        .iter()
        .any(|object| object.name == name)
    {
        true => Ok(()),
        false => Err(HoldError::UnknownBackup(backup.to_owned())),
    }
}

/// Exempts a backup, and the WAL that makes it consistent, from retention.
///
/// # Errors
/// It does not exist or is incomplete, or a repository does not answer.
pub async fn keep(
    repositories: &Repositories,
    cipher: &Cipher,
    backup: &str,
) -> Result<(), HoldError> {
    let is_complete = async || match base::find_missing_object(repositories, cipher, backup).await?
    {
        Some(missing) => Err(HoldError::Incomplete { backup: backup.to_owned(), missing }),
        None => Ok(()),
    };
    require_backup(repositories, backup).await?;
    is_complete().await?;
    Holds::read(repositories, cipher).await?.set(repositories, cipher, backup, Hold::Keep).await?;
    // The primary may have been removing it just then.
    is_complete().await
}

/// Lets retention decide about a backup again.
///
/// # Errors
/// It does not exist, or a repository does not answer.
pub async fn release(
    repositories: &Repositories,
    cipher: &Cipher,
    backup: &str,
) -> Result<(), HoldError> {
    require_backup(repositories, backup).await?;
    Ok(Holds::read(repositories, cipher)
        .await?
        .set(repositories, cipher, backup, Hold::Release)
        .await?)
}

/// Checks that a backup may be expired, and changes nothing.
///
/// # Errors
/// It may not, or a repository does not answer.
pub async fn may_expire(repository: &OpenRepository, backup: &str) -> Result<(), HoldError> {
    let OpenRepository { repositories, cipher, .. } = repository;
    require_backup(repositories, backup).await?;
    let holds = Holds::read(repositories, cipher).await?;
    if holds.backups_with(Hold::Keep).contains(backup) {
        return Err(HoldError::Pinned(backup.to_owned()));
    }
    // A backup from before an upgrade can go once the present version has one.
    let chain = repository.upgrades().await?;
    if chain.current() != repositories.system() {
        return require_other_backup(&repository.for_system(chain.current()), backup).await;
    }
    let all = BackupList::read(repositories, cipher).await?.readable;
    // An unreadable backup restores nothing, and blocks all expiry until it is removed.
    if !all.iter().any(|summary| summary.id == backup) {
        return Ok(());
    }
    require_other_backup(repository, backup).await
}

/// Checks that a good backup other than `backup` restores the current data.
async fn require_other_backup(repository: &OpenRepository, backup: &str) -> Result<(), HoldError> {
    let OpenRepository { repositories, cipher, .. } = repository;
    let expired = Holds::read(repositories, cipher).await?.backups_with(Hold::Expire);
    let suspect = repository.suspect_backups().await;
    let mut rest = BackupList::read(repositories, cipher).await?.readable;
    rest.retain(|other| other.id != backup && other.is_good());
    rest.retain(|other| !expired.contains(&other.id) && !suspect.contains(&other.id));
    let wal = repository.wal_ranges(None).await?;
    let verification = Verification::read(repositories, cipher).await?;
    let has_another = wal.iter().filter(|range| !range.ends_at_gap).any(|range| {
        recovery_windows(&verification.usable(&rest, range), std::slice::from_ref(range))
            .next()
            .is_some()
    });
    if has_another { Ok(()) } else { Err(HoldError::LastBackup(backup.to_owned())) }
}

/// Removes a backup. Its data and WAL follow with the next expiry, unless other backups need them.
///
/// # Errors
/// As [`may_expire`], or a repository does not delete.
pub async fn expire(repository: &OpenRepository, backup: &str) -> Result<(), HoldError> {
    may_expire(repository, backup).await?;
    let OpenRepository { repositories, cipher, .. } = repository;
    Holds::read(repositories, cipher)
        .await?
        .set(repositories, cipher, backup, Hold::Expire)
        .await?;
    // Two operators may each have expired one of the last two. Both see that here.
    if let Err(refusal) = may_expire(repository, backup).await {
        if matches!(refusal, HoldError::LastBackup(_)) {
            release(repositories, cipher, backup).await?;
        }
        return Err(refusal);
    }
    Ok(repositories.remove(&[format!("backup/{backup}")]).await?)
}

#[cfg(test)]
mod tests {
    use quorate_types::{Lsn, Timeline, WallMillis};

    use super::*;
    use crate::retention::expire::tests::one_day;
    use crate::retention::{GRACE_MS, RetentionRules, expire_backups};
    use crate::wal::WalChunk;

    /// Creates a test repository with three daily backups and readable WAL at the end.
    async fn three_days(dir: &std::path::Path) -> (OpenRepository, Vec<String>) {
        let repositories = Repositories::directory(dir).unwrap();
        let keys = crate::Keys::open(&repositories, &[b"secret"]).await.unwrap();
        let repository = OpenRepository { cipher: keys.cipher(), repositories, keys };
        let mut ids = Vec::new();
        for day in 1..=3 {
            ids.push(one_day(&repository.repositories, &repository.cipher, day).await);
        }
        let (from, to) = (Lsn(4 << 30), Lsn((4 << 30) + 8));
        let name = WalChunk { timeline: Timeline(1), from, to, writer: "w".to_owned() }.name();
        let content = [(4 * GRACE_MS).to_be_bytes(), [0; 8]].concat();
        repository
            .repositories
            .create(&name, repository.cipher.encrypt(&name, &content).into())
            .await
            .unwrap();
        (repository, ids)
    }

    /// The backups that are left after two rounds of expiry, from this day on.
    async fn remaining_backups(repository: &OpenRepository, day: u64) -> Vec<String> {
        for day in [day, day + 1] {
            let now = WallMillis(day * GRACE_MS);
            expire_backups(
                &repository.repositories,
                &repository.cipher,
                &RetentionRules::default(),
                now,
            )
            .await
            .unwrap();
        }
        let all =
            BackupList::read(&repository.repositories, &repository.cipher).await.unwrap().readable;
        all.into_iter().map(|backup| backup.id).collect()
    }

    #[tokio::test]
    async fn a_kept_backup_outlives_retention_until_it_is_released() {
        let dir = tempfile::tempdir().unwrap();
        let (repository, ids) = three_days(dir.path()).await;
        let OpenRepository { repositories, cipher, .. } = &repository;
        keep(repositories, cipher, &ids[0]).await.unwrap();
        assert!(matches!(
            keep(repositories, cipher, "../id").await,
            Err(HoldError::UnknownBackup(_))
        ));
        assert!(matches!(expire(&repository, &ids[0]).await, Err(HoldError::Pinned(_))));
        assert_eq!(remaining_backups(&repository, 10).await, [&*ids[0], &*ids[2]]);
        assert_eq!(base::find_missing_object(repositories, cipher, &ids[0]).await.unwrap(), None);
        assert!(repositories.list("wal", "").await.unwrap()[0].name.contains("0000000040000000-"));

        release(repositories, cipher, &ids[0]).await.unwrap();
        let newest = dir.path().join(&repositories.list("hold", "").await.unwrap()[1].name);
        let whole = std::fs::read(&newest).unwrap();
        std::fs::write(&newest, "damaged").unwrap();
        assert_eq!(
            remaining_backups(&repository, 20).await.len(),
            2,
            "an unreadable decision keeps the backup"
        );
        std::fs::write(&newest, whole).unwrap();
        assert_eq!(remaining_backups(&repository, 30).await, [&*ids[2]]);
        remaining_backups(&repository, 40).await;
        assert_eq!(repositories.list("hold", "").await.unwrap(), []);
    }

    #[tokio::test]
    async fn a_backup_with_lost_data_replaces_no_intact_one() {
        let dir = tempfile::tempdir().unwrap();
        let (repository, ids) = three_days(dir.path()).await;
        // The check has listed the backups just before the last one was completed.
        let report = crate::check::CheckReport {
            ended: WallMillis(3 * GRACE_MS),
            broken_backups: [ids[1].clone()].into(),
            lost: [format!("pack/{}-000000", ids[2])].into(),
            ..Default::default()
        };
        let name = format!("{}1", crate::test_restore::CHECK_PREFIX);
        let ciphertext = repository.cipher.encrypt(&name, &serde_json::to_vec(&report).unwrap());
        repository.repositories.create(&name, ciphertext.into()).await.unwrap();
        assert!(matches!(expire(&repository, &ids[0]).await, Err(HoldError::LastBackup(_))));
        assert_eq!(remaining_backups(&repository, 10).await, [&*ids[0]]);
    }

    #[tokio::test]
    async fn expired_backup_does_not_return_and_last_backup_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let (repository, ids) = three_days(dir.path()).await;
        let manifest = |id: &str| dir.path().join("backup").join(id);
        let newest = std::fs::read(manifest(&ids[2])).unwrap();
        expire(&repository, &ids[2]).await.unwrap();
        assert!(!manifest(&ids[2]).exists());
        std::fs::write(manifest(&ids[0]), "damaged").unwrap();
        expire(&repository, &ids[0]).await.unwrap();
        // As if it had been copied back from another repository.
        std::fs::write(manifest(&ids[2]), newest).unwrap();
        assert!(matches!(expire(&repository, &ids[1]).await, Err(HoldError::LastBackup(_))));
        assert_eq!(remaining_backups(&repository, 10).await, [&*ids[1]]);
    }
}
