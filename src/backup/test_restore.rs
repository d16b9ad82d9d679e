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

pub use self::source::{RepositorySelection, TestRestoreSource};
pub use self::verification::Verification;
use crate::base::BackupSummary;
use crate::{Cipher, Error, Repositories};

/// Folder of a backup repository that holds the test restore records.
const FOLDER: &str = "trial";
/// Name prefix of repository check reports. They share a folder with the test restore records, so
/// that one listing finds both, and sort after them.
pub(crate) const CHECK_PREFIX: &str = "trial/check-";
/// Maximum size of a test restore record or repository check report. A check report lists all lost
/// objects.
const RECORD_BYTES_MAX: usize = 64 << 20;
/// Number of test restore records to retain, in addition to the last successful one. Decisions use
/// the newest records; the older ones are for operators.
const RETAINED_RECORDS: usize = 12;

/// The result of one test restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestRestoreRecord {
    /// ID of the restored backup.
    pub backup: String,
    /// Member that ran the test restore.
    pub member: String,
    pub began: WallMillis,
    pub ended: WallMillis,
    /// Timeline and LSN up to which WAL was replayed.
    pub until: (Timeline, Lsn),
    /// Checks that the test restore performed in addition to verifying that every block and all WAL
    /// are present.
    #[serde(default)]
    pub checked: Vec<String>,
    /// Description of the damage found, or `None` on success.
    #[serde(default)]
    pub damage: Option<String>,
    /// The backup repositories that were configured at the time of the test restore. Empty in
    /// records of earlier versions.
    #[serde(default)]
    pub repositories: Vec<String>,
    /// The repositories that were read completely and can each restore the backup alone.
    #[serde(default)]
    pub verified_repositories: Vec<String>,
    /// Why the test restore did not check the tables with `pg_amcheck`, if it did not.
    #[serde(default)]
    pub skipped: Option<SkippedTableCheck>,
}

/// Why a test restore did not check the tables.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedTableCheck {
    pub why: String,
    /// True if `pg_amcheck` failed, false if this PostgreSQL does not have it.
    pub failed: bool,
}

impl TestRestoreRecord {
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
    pub async fn create(&self, repositories: &Repositories, cipher: &Cipher) -> Result<(), Error> {
        let name = self.name();
        let text = serde_json::to_vec(self).expect("the record has only strings and numbers");
        repositories.create(&name, cipher.encrypt(&name, &text).into()).await?;
        // The record is stored. Old records that cannot be removed now are removed next time.
        if let Err(error) = remove_old(&repositories.skip_unreachable(), cipher).await {
            tracing::warn!(%error, "could not remove old test restore records");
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
pub async fn read(
    repositories: &Repositories,
    cipher: &Cipher,
) -> Result<Vec<TestRestoreRecord>, Error> {
    let mut verification = Verification::default();
    verification.refresh_records(repositories, cipher).await?;
    Ok(verification.test_restores)
}

/// The objects that checks have found damaged or missing in every repository. A new backup must
/// not refer to them.
///
/// # Errors
/// No repository responds.
pub async fn lost_objects(
    repositories: &Repositories,
    cipher: &Cipher,
) -> Result<BTreeSet<String>, Error> {
    let Some(name) = check_names(repositories).await?.pop() else { return Ok(BTreeSet::new()) };
    let report: Option<crate::check::CheckReport> =
        read_record(&repositories.skip_unreachable(), cipher, &name).await?;
    Ok(report.map(|report| &report.lost | &report.unusable_packs).unwrap_or_default())
}

/// Reads and decrypts a record. Returns `None` if it is missing or damaged.
async fn read_record<T: DeserializeOwned>(
    repositories: &Repositories,
    cipher: &Cipher,
    name: &str,
) -> Result<Option<T>, Error> {
    match repositories.read_decrypted(cipher, name, RECORD_BYTES_MAX).await {
        Err(Error::Damaged { .. }) => Ok(None),
        read => Ok(read?.and_then(|json| serde_json::from_slice(&json).ok())),
    }
}

/// Lists the object names of the test restore records and of the repository check reports, oldest
/// first.
async fn list_names(repositories: &Repositories) -> Result<(Vec<String>, Vec<String>), Error> {
    let all = repositories
        .skip_unreachable()
        .list(FOLDER, "")
        .await?
        .into_iter()
        .map(|object| object.name);
    Ok(all.partition(|name| !name.starts_with(CHECK_PREFIX)))
}

pub(crate) async fn check_names(repositories: &Repositories) -> Result<Vec<String>, Error> {
    Ok(list_names(repositories).await?.1)
}

/// Returns the object name for a new repository check report. The name sorts after the previous
/// report's, even if the hosts' clocks disagree.
pub(crate) fn check_name(ended: WallMillis, previous: Option<&String>) -> String {
    let previous = previous.and_then(|name| name.strip_prefix(CHECK_PREFIX)?.parse::<u64>().ok());
    format!("{CHECK_PREFIX}{:013}", ended.0.max(previous.map_or(0, |at| at.saturating_add(1))))
}

/// Returns the object names of the test restore and check records that are not about to be removed.
pub(crate) async fn current_names(repositories: &Repositories) -> Result<BTreeSet<String>, Error> {
    let (records, mut checks) = list_names(repositories).await?;
    Ok(records.into_iter().rev().take(RETAINED_RECORDS).chain(checks.pop()).collect())
}

async fn remove_old(repositories: &Repositories, cipher: &Cipher) -> Result<(), Error> {
    let (mut old, _) = list_names(repositories).await?;
    old.truncate(old.len().saturating_sub(RETAINED_RECORDS));
    if old.is_empty() {
        return Ok(());
    }
    // Retention keeps the backup of the last good test restore for as long as its record exists.
    let good =
        read(repositories, cipher).await?.into_iter().rfind(|record| record.damage.is_none());
    let good = good.map(|record| record.name());
    old.retain(|name| Some(name) != good.as_ref());
    repositories.remove(&old).await
}

/// Returns the backups whose latest test restore failed. `records` is ordered oldest first.
pub fn failed(records: &[TestRestoreRecord]) -> BTreeSet<String> {
    let mut failed = BTreeSet::new();
    for record in records {
        match record.damage {
            Some(_) => failed.insert(record.backup.clone()),
            None => failed.remove(&record.backup),
        };
    }
    failed
}

/// Conclusions from the test restores: the last verified backup, any damage found, and when the
/// next backup and test restore are due.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TestRestoreVerdict {
    /// The last backup that was verified, and when.
    pub verified: Option<(String, WallMillis)>,
    /// Description of the backup damage that a test restore found, and of the next step.
    pub damage: Option<String>,
    /// Whether a full base backup, which reuses no stored data, must be taken immediately.
    pub needs_full_backup: bool,
    /// When the next test restore is due, which may be in the future. `None` if there is no backup
    /// to test or test restores are disabled.
    pub due: Option<WallMillis>,
}

/// Evaluates the test restores, oldest first, against the newest base backup.
pub fn evaluate(
    records: &[TestRestoreRecord],
    newest: Option<&BackupSummary>,
    interval: Option<Duration>,
) -> TestRestoreVerdict {
    let good = records.iter().rfind(|record| record.damage.is_none());
    let verified = good.map(|record| (record.backup.clone(), record.ended));
    let later = |at: WallMillis, time: Duration| {
        WallMillis(at.0.saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
    };
    let due = newest.zip(interval);
    let Some(last) = records.last() else {
        return TestRestoreVerdict {
            verified,
            due: due.map(|(newest, _)| newest.ended),
            ..TestRestoreVerdict::default()
        };
    };
    let Some(reason) = &last.damage else {
        let due = due.map(|(_, interval)| later(last.ended, interval));
        return TestRestoreVerdict { verified, due, ..TestRestoreVerdict::default() };
    };
    // A new full backup shows whether the backup or the data itself is damaged. One that began during
    // the test is an incremental one.
    let newer_backup = newest.filter(|newest| newest.began > last.ended);
    let is_first_failure = records.iter().rev().nth(1).is_none_or(|before| before.damage.is_none());
    let next = match (is_first_failure, newer_backup.is_some()) {
        (true, false) => "a full base backup will be taken next",
        (true, true) => "a full base backup was taken and will be tested",
        (false, _) => {
            "the previous test restore failed too, so the data itself may be damaged: run pg_amcheck on each member"
        }
    };
    let (backup, member) = (&last.backup, &last.member);
    let damage =
        format!("the test restore of backup {backup} on {member} failed: {reason}; {next}");
    let due = newer_backup.zip(interval).map(|(newest, interval)| match is_first_failure {
        true => newest.ended,
        false => newest.ended.max(later(last.ended, interval)),
    });
    TestRestoreVerdict {
        verified,
        damage: Some(damage),
        needs_full_backup: is_first_failure && newer_backup.is_none(),
        due,
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::SystemId;

    use super::*;

    const INTERVAL: Duration = Duration::from_millis(100);

    fn record_at(at: u64, damage: Option<&str>) -> TestRestoreRecord {
        let passed = TestRestoreRecord::passed(&format!("b{at}"), WallMillis(at + 5));
        TestRestoreRecord { began: WallMillis(at), damage: damage.map(str::to_owned), ..passed }
    }

    pub(super) fn backup(at: u64) -> BackupSummary {
        BackupSummary {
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
    fn result_schedules_next_backup_and_next_test_restore() {
        let (good, bad) = (|at| record_at(at, None), |at| record_at(at, Some("no log")));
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
            // A backup that began during the test is an incremental one.
            (vec![good(20), bad(130)], Some(132), Some("b20"), true, None),
            // The full backup failed too, so the normal interval applies from now on.
            (vec![bad(130), bad(150)], Some(140), None, false, None),
            (vec![bad(130), bad(150)], Some(240), None, false, Some(255)),
            (vec![bad(130), good(150)], Some(140), Some("b150"), false, Some(255)),
        ];
        for (records, newest, verified, needs_full_backup, due) in cases {
            let newest = newest.map(backup);
            let found = evaluate(&records, newest.as_ref(), Some(INTERVAL));
            let actual = (
                found.verified.as_ref().map(|(id, _)| id.as_str()),
                found.needs_full_backup,
                found.due.map(|at| at.0),
            );
            assert_eq!(actual, (verified, needs_full_backup, due), "{records:?} {newest:?}");
            let is_bad = records.last().is_some_and(|last| last.damage.is_some());
            assert_eq!(found.damage.is_some(), is_bad);
            assert_eq!(evaluate(&records, newest.as_ref(), None).due, None);
        }
    }

    #[tokio::test]
    async fn recent_records_and_last_success_are_retained() {
        let dir = tempfile::tempdir().unwrap();
        let (repositories, cipher) =
            (Repositories::directory(dir.path()).unwrap(), Cipher::new(&[7; 32]));
        let all: Vec<_> =
            (1..=14).map(|at| record_at(at, (at == 14).then_some("spoiled"))).collect();
        for record in &all {
            record.create(&repositories, &cipher).await.unwrap();
        }
        assert_eq!(read(&repositories, &cipher).await.unwrap(), all[2..]);
        assert_eq!(failed(&all), ["b14".to_owned()].into());
        // The last successful record is retained however many failures follow.
        for at in 15..30 {
            record_at(at, Some("spoiled")).create(&repositories, &cipher).await.unwrap();
        }
        let left = read(&repositories, &cipher).await.unwrap();
        assert_eq!((left.len(), &left[0]), (RETAINED_RECORDS + 1, &all[12]));
    }
}
