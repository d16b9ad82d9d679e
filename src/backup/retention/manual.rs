//! Keeps, releases or expires one backup at an operator's request.

use super::holds::{Hold, Holds};
use crate::base::{self, Backups};
use crate::keep::Place;
use crate::restore::windows;
use crate::trial::Verification;
use crate::{Error, Seal, Sites};

/// The reason why an operator's request was not carried out.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error(transparent)]
    Repository(#[from] Error),
    #[error("there is no backup {0:?}: `hactl backup list` shows their names")]
    Unknown(String),
    /// Keeping the backup would promise a restore that fails.
    #[error("backup {backup} can no longer be restored: {missing} is missing")]
    Incomplete {
        backup: String,
        /// An object that the backup needs.
        missing: String,
    },
    /// An operator has pinned the backup.
    #[error("backup {0} is kept by hand: run `hactl backup keep --release {0}` first")]
    Kept(String),
    /// No other backup restores the current data.
    #[error(
        "backup {0} is the last good one that leads to the current data: run `hactl backup now` first"
    )]
    Last(String),
}

async fn exists(sites: &Sites, backup: &str) -> Result<(), Refusal> {
    let name = format!("backup/{backup}");
    match sites.list("backup", "").await?.iter().any(|object| object.name == name) {
        true => Ok(()),
        false => Err(Refusal::Unknown(backup.to_owned())),
    }
}

/// Exempts a backup, and the WAL that makes it consistent, from retention.
///
/// # Errors
/// It does not exist or is incomplete, or a repository does not answer.
pub async fn keep(sites: &Sites, seal: &Seal, backup: &str) -> Result<(), Refusal> {
    let is_complete = async || match base::lacks(sites, seal, backup).await? {
        Some(missing) => Err(Refusal::Incomplete { backup: backup.to_owned(), missing }),
        None => Ok(()),
    };
    exists(sites, backup).await?;
    is_complete().await?;
    Holds::read(sites, seal).await?.set(sites, seal, backup, Hold::Keep).await?;
    // The primary may have been removing it just then.
    is_complete().await
}

/// Lets retention decide about a backup again.
///
/// # Errors
/// It does not exist, or a repository does not answer.
pub async fn release(sites: &Sites, seal: &Seal, backup: &str) -> Result<(), Refusal> {
    exists(sites, backup).await?;
    Ok(Holds::read(sites, seal).await?.set(sites, seal, backup, Hold::Release).await?)
}

/// Checks that a backup may be expired, and changes nothing.
///
/// # Errors
/// It may not, or a repository does not answer.
pub async fn may_expire(place: &Place, backup: &str) -> Result<(), Refusal> {
    let Place { sites, seal, .. } = place;
    exists(sites, backup).await?;
    let holds = Holds::read(sites, seal).await?;
    if holds.with(Hold::Keep).contains(backup) {
        return Err(Refusal::Kept(backup.to_owned()));
    }
    let all = Backups::read(sites, seal).await?.readable;
    // An unreadable backup restores nothing, and blocks all expiry until it is removed.
    if !all.iter().any(|summary| summary.id == backup) {
        return Ok(());
    }
    let (expired, doubted) = (holds.with(Hold::Expire), place.doubted().await);
    let mut rest = all;
    rest.retain(|other| other.id != backup && other.is_good());
    rest.retain(|other| !expired.contains(&other.id) && !doubted.contains(&other.id));
    let wal = place.reaches(None).await?;
    let checked = Verification::read(sites, seal).await?;
    let has_another = wal.iter().filter(|range| !range.is_cut).any(|range| {
        windows(&checked.usable(&rest, range), std::slice::from_ref(range)).next().is_some()
    });
    if has_another { Ok(()) } else { Err(Refusal::Last(backup.to_owned())) }
}

/// Removes a backup. Its data and WAL follow with the next expiry, unless other backups need them.
///
/// # Errors
/// As [`may_expire`], or a repository does not delete.
pub async fn expire(place: &Place, backup: &str) -> Result<(), Refusal> {
    may_expire(place, backup).await?;
    let Place { sites, seal, .. } = place;
    Holds::read(sites, seal).await?.set(sites, seal, backup, Hold::Expire).await?;
    // Two operators may each have expired one of the last two. Both see that here.
    if let Err(refusal) = may_expire(place, backup).await {
        if matches!(refusal, Refusal::Last(_)) {
            release(sites, seal, backup).await?;
        }
        return Err(refusal);
    }
    Ok(sites.remove(&[format!("backup/{backup}")]).await?)
}

#[cfg(test)]
mod tests {
    use quorate_types::{Lsn, Timeline, WallMillis};

    use super::*;
    use crate::log::Piece;
    use crate::retention::tidy::tests::one_day;
    use crate::retention::{GRACE_MS, Rules, tidy};

    /// Three daily backups, and readable WAL at the end.
    async fn three_days(dir: &std::path::Path) -> (Place, Vec<String>) {
        let sites = Sites::directory(dir).unwrap();
        let keys = crate::Keys::open(&sites, &[b"secret"]).await.unwrap();
        let place = Place { seal: keys.seal(), sites, keys };
        let mut ids = Vec::new();
        for day in 1..=3 {
            ids.push(one_day(&place.sites, &place.seal, day).await);
        }
        let (from, to) = (Lsn(4 << 30), Lsn((4 << 30) + 8));
        let name = Piece { timeline: Timeline(1), from, to, writer: "w".to_owned() }.name();
        let content = [(4 * GRACE_MS).to_be_bytes(), [0; 8]].concat();
        place.sites.create(&name, place.seal.close(&name, &content).into()).await.unwrap();
        (place, ids)
    }

    /// The backups that are left after two rounds of expiry, from this day on.
    async fn left(place: &Place, day: u64) -> Vec<String> {
        for day in [day, day + 1] {
            let now = WallMillis(day * GRACE_MS);
            tidy(&place.sites, &place.seal, &Rules::default(), now).await.unwrap();
        }
        let all = Backups::read(&place.sites, &place.seal).await.unwrap().readable;
        all.into_iter().map(|backup| backup.id).collect()
    }

    #[tokio::test]
    async fn a_kept_backup_outlives_retention_until_it_is_released() {
        let dir = tempfile::tempdir().unwrap();
        let (place, ids) = three_days(dir.path()).await;
        let Place { sites, seal, .. } = &place;
        keep(sites, seal, &ids[0]).await.unwrap();
        assert!(matches!(keep(sites, seal, "../id").await, Err(Refusal::Unknown(_))));
        assert!(matches!(expire(&place, &ids[0]).await, Err(Refusal::Kept(_))));
        assert_eq!(left(&place, 10).await, [&*ids[0], &*ids[2]]);
        assert_eq!(base::lacks(sites, seal, &ids[0]).await.unwrap(), None);
        assert!(sites.list("wal", "").await.unwrap()[0].name.contains("0000000040000000-"));

        release(sites, seal, &ids[0]).await.unwrap();
        let newest = dir.path().join(&sites.list("hold", "").await.unwrap()[1].name);
        let whole = std::fs::read(&newest).unwrap();
        std::fs::write(&newest, "damaged").unwrap();
        assert_eq!(left(&place, 20).await.len(), 2, "an unreadable decision keeps the backup");
        std::fs::write(&newest, whole).unwrap();
        assert_eq!(left(&place, 30).await, [&*ids[2]]);
        left(&place, 40).await;
        assert_eq!(sites.list("hold", "").await.unwrap(), []);
    }

    #[tokio::test]
    async fn a_backup_with_lost_data_replaces_no_intact_one() {
        let dir = tempfile::tempdir().unwrap();
        let (place, ids) = three_days(dir.path()).await;
        let broken_backups = [ids[1].clone(), ids[2].clone()].into();
        let report = crate::check::Report { broken_backups, ..Default::default() };
        let name = format!("{}1", crate::trial::CHECK_PREFIX);
        let sealed = place.seal.close(&name, &serde_json::to_vec(&report).unwrap());
        place.sites.create(&name, sealed.into()).await.unwrap();
        assert!(matches!(expire(&place, &ids[0]).await, Err(Refusal::Last(_))));
        assert_eq!(left(&place, 10).await, [&*ids[0]]);
    }

    #[tokio::test]
    async fn an_expired_backup_stays_away_and_the_last_one_stays() {
        let dir = tempfile::tempdir().unwrap();
        let (place, ids) = three_days(dir.path()).await;
        let manifest = |id: &str| dir.path().join("backup").join(id);
        let newest = std::fs::read(manifest(&ids[2])).unwrap();
        expire(&place, &ids[2]).await.unwrap();
        assert!(!manifest(&ids[2]).exists());
        std::fs::write(manifest(&ids[0]), "damaged").unwrap();
        expire(&place, &ids[0]).await.unwrap();
        // As if it had been copied back from another repository.
        std::fs::write(manifest(&ids[2]), newest).unwrap();
        assert!(matches!(expire(&place, &ids[1]).await, Err(Refusal::Last(_))));
        assert_eq!(left(&place, 10).await, [&*ids[1]]);
    }
}
