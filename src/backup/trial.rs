//! Test restore records, stored in the repositories so that all members see the results.
//!
//! The restore itself runs elsewhere. This module decides when one is due, what its result means
//! for the next base backup, and what to report. A test restore verifies a backup and the WAL after
//! it, or finds damage while it can still be remedied.
//!
//! ```text
//!   trial/WHEN-MEMBER   one test restore, encrypted
//!   trial/check-WHEN    the report of the last repository check, encrypted
//! ```

mod source;
mod verification;

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_types::{Lsn, Timeline, WallMillis};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use self::source::{Selection, Source};
pub use self::verification::Verification;
use crate::base::Summary;
use crate::{Error, Seal, Sites};

/// Repository folder of the records.
const FOLDER: &str = "trial";
/// Check reports share the folder, so that one listing finds both. They sort after all test restores.
pub(crate) const CHECK_PREFIX: &str = "trial/check-";
/// Upper bound for a record. A check report lists all lost objects.
const BYTES_MAX: usize = 64 << 20;
/// Number of records to retain, in addition to the last successful one. Decisions use the newest
/// records; the older ones are for operators.
const KEPT: usize = 12;

/// The result of one test restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trial {
    /// ID of the restored backup.
    pub backup: String,
    /// Member that ran the test restore.
    pub member: String,
    pub began: WallMillis,
    pub ended: WallMillis,
    /// Timeline and LSN up to which WAL was replayed.
    pub until: (Timeline, Lsn),
    /// Checks performed in addition to verifying that every block and all WAL are present.
    #[serde(default)]
    pub checked: Vec<String>,
    /// Description of the damage found, or `None` on success.
    #[serde(default)]
    pub damage: Option<String>,
    /// The repositories that were configured. Empty in records of earlier versions.
    #[serde(default)]
    pub repositories: Vec<String>,
    /// The repositories that were read completely and can each restore the backup alone.
    #[serde(default)]
    pub verified_repositories: Vec<String>,
    /// Why the tables were not checked, if they were not.
    #[serde(default)]
    pub skipped: Option<Skipped>,
}

/// Why a test restore did not check the tables.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Skipped {
    pub why: String,
    /// True if `pg_amcheck` failed, false if this PostgreSQL does not have it.
    pub failed: bool,
}

impl Trial {
    /// A successful test restore of `backup`.
    #[cfg(test)]
    pub(crate) fn passed(backup: &str, ended: WallMillis) -> Self {
        Self {
            backup: backup.to_owned(),
            member: "a".to_owned(),
            began: ended,
            ended,
            until: (Timeline(1), Lsn(7)),
            checked: Vec::new(),
            damage: None,
            repositories: Vec::new(),
            verified_repositories: Vec::new(),
            skipped: None,
        }
    }

    /// Stores the record in the repositories and removes old records.
    ///
    /// # Errors
    /// The record could not be stored.
    pub async fn create(&self, sites: &Sites, seal: &Seal) -> Result<(), Error> {
        let name = self.name();
        let text = serde_json::to_vec(self).expect("it has texts and numbers only");
        sites.create(&name, seal.close(&name, &text).into()).await?;
        // The record is stored. Old records that cannot be removed now are removed next time.
        if let Err(error) = remove_old(&sites.available(), seal).await {
            tracing::warn!(%error, "old test restore records stay");
        }
        Ok(())
    }

    fn name(&self) -> String {
        format!("{FOLDER}/{:013}-{}", self.ended.0, self.member)
    }
}

/// Reads all test restore records, oldest first.
///
/// # Errors
/// The records cannot be listed or read.
pub async fn read(sites: &Sites, seal: &Seal) -> Result<Vec<Trial>, Error> {
    Ok(Verification::read(sites, seal).await?.trials)
}

/// The objects that the last check found damaged or missing in every repository. A new backup must
/// not refer to them.
///
/// # Errors
/// No repository responds.
pub async fn lost_objects(sites: &Sites, seal: &Seal) -> Result<BTreeSet<String>, Error> {
    let Some(name) = check_names(sites).await?.pop() else { return Ok(BTreeSet::new()) };
    let report: Option<crate::check::Report> = open(&sites.available(), seal, &name).await?;
    Ok(report.map(|report| report.lost).unwrap_or_default())
}

/// Reads and decrypts a record. Returns `None` if it is missing or damaged.
async fn open<T: DeserializeOwned>(
    sites: &Sites,
    seal: &Seal,
    name: &str,
) -> Result<Option<T>, Error> {
    match sites.open_sealed(seal, name, BYTES_MAX).await {
        Err(Error::Damaged { .. }) => Ok(None),
        read => Ok(read?.and_then(|json| serde_json::from_slice(&json).ok())),
    }
}

/// The names of the test restore records and of the check reports, oldest first.
async fn names(sites: &Sites) -> Result<(Vec<String>, Vec<String>), Error> {
    let all = sites.available().list(FOLDER, "").await?.into_iter().map(|object| object.name);
    Ok(all.partition(|name| !name.starts_with(CHECK_PREFIX)))
}

pub(crate) async fn check_names(sites: &Sites) -> Result<Vec<String>, Error> {
    Ok(names(sites).await?.1)
}

/// A name for a check report that sorts after the previous one, whatever the hosts' clocks say.
pub(crate) fn check_name(ended: WallMillis, previous: Option<&String>) -> String {
    let previous = previous.and_then(|name| name.strip_prefix(CHECK_PREFIX)?.parse::<u64>().ok());
    format!("{CHECK_PREFIX}{:013}", ended.0.max(previous.map_or(0, |at| at.saturating_add(1))))
}

/// Returns the names of the records that are not about to be removed.
pub(crate) async fn current_names(sites: &Sites) -> Result<BTreeSet<String>, Error> {
    let (trials, mut checks) = names(sites).await?;
    Ok(trials.into_iter().rev().take(KEPT).chain(checks.pop()).collect())
}

async fn remove_old(sites: &Sites, seal: &Seal) -> Result<(), Error> {
    let (mut old, _) = names(sites).await?;
    old.truncate(old.len().saturating_sub(KEPT));
    if old.is_empty() {
        return Ok(());
    }
    // Retention keeps the backup of the last good test restore for as long as its record exists.
    let good = read(sites, seal).await?.into_iter().rfind(|trial| trial.damage.is_none());
    let good = good.map(|trial| trial.name());
    old.retain(|name| Some(name) != good.as_ref());
    sites.remove(&old).await
}

/// Returns the backups whose latest test restore failed. `trials` is ordered oldest first.
pub fn failed(trials: &[Trial]) -> BTreeSet<String> {
    let mut failed = BTreeSet::new();
    for trial in trials {
        match trial.damage {
            Some(_) => failed.insert(trial.backup.clone()),
            None => failed.remove(&trial.backup),
        };
    }
    failed
}

/// Conclusions from the test restores so far.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The last backup that was verified, and when.
    pub verified: Option<(String, WallMillis)>,
    /// Description of the damage and of the next step.
    pub damage: Option<String>,
    /// Whether a full base backup, which reuses no stored data, must be taken immediately.
    pub anew: bool,
    /// When the next test restore is due, which may be in the future. `None` if there is no backup
    /// to test or test restores are disabled.
    pub due: Option<WallMillis>,
}

/// Evaluates the test restores, oldest first, against the newest base backup.
pub fn judge(trials: &[Trial], newest: Option<&Summary>, every: Option<Duration>) -> Verdict {
    let good = trials.iter().rfind(|trial| trial.damage.is_none());
    let verified = good.map(|trial| (trial.backup.clone(), trial.ended));
    let later = |at: WallMillis, time: Duration| {
        WallMillis(at.0.saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
    };
    let due = newest.zip(every);
    let Some(last) = trials.last() else {
        return Verdict {
            verified,
            due: due.map(|(newest, _)| newest.ended),
            ..Verdict::default()
        };
    };
    let Some(what) = &last.damage else {
        let due = due.map(|(_, every)| later(last.ended, every));
        return Verdict { verified, due, ..Verdict::default() };
    };
    // A new full backup shows whether the backup or the data itself is damaged.
    let since = newest.filter(|newest| newest.began > last.began);
    let first = trials.iter().rev().nth(1).is_none_or(|before| before.damage.is_none());
    let next = match (first, since.is_some()) {
        (true, false) => "a full base backup is taken next",
        (true, true) => "a full base backup was taken and will be tested",
        (false, _) => {
            "the previous test restore failed too, so the data itself may be damaged: run pg_amcheck on each member"
        }
    };
    let (backup, member) = (&last.backup, &last.member);
    let damage = format!("the test restore of backup {backup} on {member} failed: {what}; {next}");
    let due = since.zip(every).map(|(newest, every)| match first {
        true => newest.ended,
        false => newest.ended.max(later(last.ended, every)),
    });
    Verdict { verified, damage: Some(damage), anew: first && since.is_none(), due }
}

#[cfg(test)]
mod tests {
    use quorate_types::SystemId;

    use super::*;

    const EVERY: Duration = Duration::from_millis(100);

    fn trial(at: u64, damage: Option<&str>) -> Trial {
        let passed = Trial::passed(&format!("b{at}"), WallMillis(at + 5));
        Trial { began: WallMillis(at), damage: damage.map(str::to_owned), ..passed }
    }

    pub(super) fn backup(at: u64) -> Summary {
        Summary {
            id: format!("b{at}"),
            label: String::new(),
            system: SystemId(1),
            version: 150_000,
            standby: false,
            timeline: Timeline(1),
            start: Lsn(1),
            stop_timeline: Timeline(1),
            stop: Lsn(2),
            began: WallMillis(at),
            ended: WallMillis(at + 5),
            next_xid: 3,
            data_bytes: 0,
            new_bytes: 0,
            damaged: Vec::new(),
        }
    }

    #[test]
    fn what_a_trial_means_for_the_next_backup_and_the_next_trial() {
        let (good, bad) = (|at| trial(at, None), |at| trial(at, Some("no log")));
        // Columns: test restores, newest backup, verified backup, whether a full backup is needed,
        // and when the next test is due.
        let cases = [
            (vec![], None, None, false, None),
            (vec![], Some(10), None, false, Some(15)),
            (vec![good(20)], Some(10), Some("b20"), false, Some(125)),
            (vec![good(20)], Some(30), Some("b20"), false, Some(125)),
            // After a failure, a full backup is taken immediately and then tested immediately.
            (vec![good(20), bad(130)], Some(120), Some("b20"), true, None),
            (vec![good(20), bad(130)], Some(140), Some("b20"), false, Some(145)),
            // The full backup failed too, so the normal interval applies from now on.
            (vec![bad(130), bad(150)], Some(140), None, false, None),
            (vec![bad(130), bad(150)], Some(240), None, false, Some(255)),
            (vec![bad(130), good(150)], Some(140), Some("b150"), false, Some(255)),
        ];
        for (trials, newest, verified, anew, due) in cases {
            let newest = newest.map(backup);
            let found = judge(&trials, newest.as_ref(), Some(EVERY));
            let is = (
                found.verified.as_ref().map(|(id, _)| id.as_str()),
                found.anew,
                found.due.map(|at| at.0),
            );
            assert_eq!(is, (verified, anew, due), "{trials:?} {newest:?}");
            let is_bad = trials.last().is_some_and(|last| last.damage.is_some());
            assert_eq!(found.damage.is_some(), is_bad);
            assert_eq!(judge(&trials, newest.as_ref(), None).due, None);
        }
    }

    #[tokio::test]
    async fn all_members_know_the_last_ones() {
        let dir = tempfile::tempdir().unwrap();
        let (sites, seal) = (Sites::directory(dir.path()).unwrap(), Seal::new(&[7; 32]));
        let all: Vec<_> = (1..=14).map(|at| trial(at, (at == 14).then_some("spoiled"))).collect();
        for trial in &all {
            trial.create(&sites, &seal).await.unwrap();
        }
        assert_eq!(read(&sites, &seal).await.unwrap(), all[2..]);
        assert_eq!(failed(&all), ["b14".to_owned()].into());
        // The last successful record is retained however many failures follow.
        for at in 15..30 {
            trial(at, Some("spoiled")).create(&sites, &seal).await.unwrap();
        }
        let left = read(&sites, &seal).await.unwrap();
        assert_eq!((left.len(), &left[0]), (KEPT + 1, &all[12]));
    }
}
