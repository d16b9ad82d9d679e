//! Verification status of each repository, derived from test restores and repository checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_domain::state::backup::BackupCoverage;
use quorate_types::{Lsn, WallMillis};

use super::{CHECK_PREFIX, FOLDER, TestRestoreRecord, TestRestoreVerdict, evaluate, read_record};
use crate::base::{self, BackupList, BackupSummary};
use crate::check::{CheckReport, RepositoryReport};
use crate::wal::{TimelineLsn, WalChunk, WalRange};
use crate::{Cipher, Error, Repositories};

/// How long repaired damage in a backup repository remains an alarm, unless a later check finds no
/// damage.
const REPAIRED_ALARM_TTL: Duration = Duration::from_secs(24 * 3600);

/// Margin for clock skew when a backup's times are compared with a check's.
const CLOCK_SKEW_MS: u64 = 3_600_000;

/// The recent test restores and the last repository check.
#[derive(Debug, Clone, Default)]
pub struct Verification {
    /// The test restores, newest last.
    pub test_restores: Vec<TestRestoreRecord>,
    /// The report of the last integrity check of the backup repositories.
    pub check: Option<CheckReport>,
    /// The names of the configured repositories.
    repositories: Vec<String>,
    /// Cache of test restore records by object name. Records never change, so each is downloaded
    /// once.
    cached_test_restores: BTreeMap<String, TestRestoreRecord>,
    cached_check: String,
    /// The backups that have been compared with the lost objects of that check.
    compared_backups: BTreeSet<String>,
}

impl Verification {
    /// Reads the test restore records and the last check report from the backup repositories.
    /// Damaged records are skipped.
    ///
    /// # Errors
    /// No repository responds.
    pub async fn read(repositories: &Repositories, cipher: &Cipher) -> Result<Self, Error> {
        let mut verification = Self::default();
        verification.refresh(repositories, cipher).await?;
        Ok(verification)
    }

    /// Reads what is not cached yet. That costs one repository listing, and one of the backups while
    /// packs are lost.
    ///
    /// # Errors
    /// No repository responds.
    pub async fn refresh(
        &mut self,
        repositories: &Repositories,
        cipher: &Cipher,
    ) -> Result<(), Error> {
        self.refresh_records(repositories, cipher).await?;
        self.add_concurrent_backups(&repositories.skip_unreachable(), cipher).await
    }

    pub(super) async fn refresh_records(
        &mut self,
        repositories: &Repositories,
        cipher: &Cipher,
    ) -> Result<(), Error> {
        self.repositories = repositories.names();
        let repositories = &repositories.skip_unreachable();
        let names = repositories.list(FOLDER, "").await?.into_iter().map(|object| object.name);
        let (checks, records): (Vec<_>, Vec<_>) = names.partition(|n| n.starts_with(CHECK_PREFIX));
        self.cached_test_restores.retain(|name, _| records.contains(name));
        for name in records {
            if !self.cached_test_restores.contains_key(&name)
                && let Some(record) = read_record(repositories, cipher, &name).await?
            {
                self.cached_test_restores.insert(name, record);
            }
        }
        self.test_restores = self.cached_test_restores.values().cloned().collect();
        match checks.into_iter().next_back() {
            Some(name) if name == self.cached_check => {}
            Some(name) => {
                self.check = read_record(repositories, cipher, &name).await?;
                self.compared_backups.clear();
                self.cached_check = if self.check.is_some() { name } else { String::new() };
            }
            None => (self.check, self.cached_check) = (None, String::new()),
        }
        Ok(())
    }

    /// Adds the broken backups that were completed too late for the check to list them, and too
    /// early to know its report.
    async fn add_concurrent_backups(
        &mut self,
        repositories: &Repositories,
        cipher: &Cipher,
    ) -> Result<(), Error> {
        let Some(check) = self.check.as_mut() else { return Ok(()) };
        let lost_packs = check.lost_packs();
        if lost_packs.is_empty() {
            return Ok(());
        }
        for BackupSummary { id, began, ended, .. } in
            BackupList::read(repositories, cipher).await?.readable
        {
            let is_concurrent = began.0 <= check.ended.0.saturating_add(CLOCK_SKEW_MS)
                && check.began.0 <= ended.0.saturating_add(CLOCK_SKEW_MS);
            if !is_concurrent
                || check.broken_backups.contains(&id)
                || self.compared_backups.contains(&id)
            {
                continue;
            }
            let is_broken = match base::required_objects(repositories, cipher, &id).await {
                Ok(Some(needed)) => needed.iter().any(|name| lost_packs.contains(name)),
                // Its repository may have become unreachable.
                Ok(None) => continue,
                Err(Error::Damaged { .. }) => true,
                Err(error) => return Err(error),
            };
            check.broken_backups.extend(is_broken.then(|| id.clone()));
            self.compared_backups.insert(id);
        }
        Ok(())
    }

    fn report_of(&self, repository: &str) -> Option<&RepositoryReport> {
        self.check.as_ref()?.for_repository(repository)
    }

    fn lost_since(&self) -> Option<WallMillis> {
        self.check.as_ref()?.lost_since
    }

    /// Returns the last test restore that verified a repository, unless something has failed since.
    pub fn verified(&self, repository: &str) -> Option<&TestRestoreRecord> {
        let proves = |record: &&TestRestoreRecord| match record.repositories.is_empty() {
            // Earlier versions read the first repository, and did not record that.
            true => self.repositories.first().is_some_and(|first| first == repository),
            false => record.verified_repositories.iter().any(|name| name == repository),
        };
        let record =
            self.test_restores.iter().rev().take_while(|t| t.damage.is_none()).find(proves)?;
        let has_bad_objects = self.report_of(repository).is_some_and(|one| one.unrepaired > 0)
            || self.check.as_ref().is_some_and(|check| check.lacks_tail);
        (!has_bad_objects && self.lost_since() <= Some(record.began)).then_some(record)
    }

    /// The repositories that the next test restore reads, among the reachable ones: the one that
    /// was read longest ago, and all that are not verified.
    pub fn next_repositories(&self, reachable: &BTreeSet<usize>) -> BTreeSet<usize> {
        let verified = |index: &usize| self.verified(&self.repositories[*index]).map(|t| t.ended);
        let oldest = reachable.iter().filter(|i| verified(i).is_some()).min_by_key(|i| verified(i));
        reachable.iter().filter(|index| verified(index).is_none()).chain(oldest).copied().collect()
    }

    /// Returns the highest timeline and LSN of archived WAL that a test restore or a repository
    /// check has seen.
    pub fn wal_end(&self) -> Option<TimelineLsn> {
        let checked = self.check.as_ref().and_then(|check| check.wal_end);
        self.test_restores.iter().map(|record| record.until).max().max(checked)
    }

    /// Whether a backup, or the WAL from it to the end of `wal_range`, needs an object that is
    /// damaged or missing in every repository.
    pub fn is_broken(&self, backup: &BackupSummary, wal_range: &WalRange) -> bool {
        let Some(check) = &self.check else { return false };
        let segment = check.segment_bytes.unwrap_or(1);
        let first = Lsn(backup.start.0 - backup.start.0 % segment);
        let epochs = &wal_range.lineage.0;
        let is_needed = |chunk: WalChunk| {
            let index = epochs.iter().position(|entry| entry.epoch.timeline() == chunk.timeline);
            // Recovery reads the segment of a switch from the new timeline.
            let end = |index: usize| {
                epochs
                    .get(index + 1)
                    .map_or(wal_range.to, |next| Lsn(next.start.0 - next.start.0 % segment))
            };
            index.is_some_and(|index| first < chunk.to && chunk.from < end(index))
        };
        check.broken_backups.contains(&backup.id) || check.lost_wal().any(is_needed)
    }

    /// Returns the backups that can be restored to the end of the WAL range without a lost object.
    pub fn usable(&self, backups: &[BackupSummary], wal_range: &WalRange) -> Vec<BackupSummary> {
        backups.iter().filter(|backup| !self.is_broken(backup, wal_range)).cloned().collect()
    }

    /// Decides whether a full base backup is needed and when the next test restore is due.
    pub fn evaluate(
        &self,
        newest: Option<&BackupSummary>,
        interval: Option<Duration>,
    ) -> TestRestoreVerdict {
        let mut verdict = evaluate(&self.test_restores, newest, interval);
        let Some(last) = self.test_restores.last() else { return verdict };
        let is_new = |repository: &String| {
            self.verified(repository).is_none()
                && !self.test_restores.iter().any(|record| record.repositories.contains(repository))
        };
        if last.damage.is_none()
            && (self.repositories.iter().any(is_new) || self.lost_since() > Some(last.began))
        {
            verdict.due = verdict.due.map(|_| last.ended);
        }
        verdict
    }

    /// Fills in the verification fields of the backup status. The verification time is the oldest
    /// among the repositories.
    pub fn describe(&self, coverage: &mut BackupCoverage) {
        let records: Option<Vec<_>> = self.repositories.iter().map(|r| self.verified(r)).collect();
        let records = records.unwrap_or_default();
        coverage.verified = records.iter().map(|record| record.ended).min();
        let newest = records.iter().max_by_key(|record| record.ended);
        coverage.unchecked =
            newest.and_then(|record| record.skipped.as_ref()).map(|s| s.why.clone());
        let is_damaged = |name: &&String| self.report_of(name).is_some_and(|r| r.unrepaired > 0);
        coverage.damaged = self.repositories.iter().filter(is_damaged).cloned().collect();
    }

    /// Returns the alarms from the last repository check, and from a table check that failed to run
    /// in a test restore.
    pub fn problems(&self, now: WallMillis) -> Vec<String> {
        let mut problems = Vec::new();
        for report in self.repositories.iter().filter_map(|name| self.report_of(name)) {
            let age = Duration::from_millis(now.0.saturating_sub(report.checked.0));
            let hint = if report.unrepaired > 0 {
                "run `hactl backup check` for details"
            } else if report.error.is_none()
                && report.repaired > report.late
                && age < REPAIRED_ALARM_TTL
            {
                "check its storage; `hactl backup check` clears this alarm"
            } else {
                continue;
            };
            problems.extend(report.summary().map(|summary| format!("{summary}: {hint}")));
        }
        let loss = self.check.as_ref().and_then(CheckReport::loss);
        problems.extend(loss.map(|loss| {
            format!(
                "{loss}. Hint: `hactl backup list` shows what can be restored. To clear this \
                 alarm, remove the affected backups with `hactl backup expire`, then run `hactl \
                 backup check`"
            )
        }));
        let skipped = self.test_restores.last().and_then(|record| record.skipped.as_ref());
        problems.extend(skipped.filter(|skipped| skipped.failed).map(|skipped| {
            format!("the last test restore did not check the tables: {}", skipped.why)
        }));
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_restore::SkippedTableCheck;

    const WEEK: Duration = Duration::from_secs(7 * 86_400);

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    fn verifying(verified: &[&str], at: u64) -> TestRestoreRecord {
        let (repositories, verified_repositories) = (names(&["north", "south"]), names(verified));
        TestRestoreRecord {
            repositories,
            verified_repositories,
            ..TestRestoreRecord::passed("b", WallMillis(at))
        }
    }

    fn verification_with(records: Vec<TestRestoreRecord>) -> Verification {
        Verification {
            test_restores: records,
            repositories: names(&["north", "south"]),
            ..Verification::default()
        }
    }

    fn status(verification: &Verification) -> BackupCoverage {
        let mut coverage = BackupCoverage::default();
        verification.describe(&mut coverage);
        coverage
    }

    #[test]
    fn repositories_are_verified_in_turn_and_the_oldest_result_counts() {
        let (mut verification, both) = (verification_with(Vec::new()), BTreeSet::from([0, 1]));
        let mut turns = Vec::new();
        for at in 1..=4 {
            let next = verification.next_repositories(&both);
            let read: Vec<_> = next.iter().map(|index| ["north", "south"][*index]).collect();
            verification.test_restores.push(verifying(&read, at));
            turns.push((read.join(" "), status(&verification).verified.unwrap().0));
        }
        let expected = [("north south", 1), ("north", 1), ("south", 2), ("north", 3)];
        assert_eq!(turns, expected.map(|(read, at)| (read.to_owned(), at)));
        assert_eq!(verification.next_repositories(&[0].into()), [0].into());
    }

    #[test]
    fn an_unread_repository_is_not_verified_and_is_due_once() {
        let newest = crate::test_restore::tests::backup(1);
        let mut verification =
            verification_with(vec![TestRestoreRecord::passed("b", WallMillis(10))]);
        let due = |state: &Verification| state.evaluate(Some(&newest), Some(WEEK)).due.unwrap().0;
        assert!(
            verification.verified("north").is_some() && status(&verification).verified.is_none()
        );
        assert_eq!(due(&verification), 10);
        // The second repository was unreachable. That must not trigger back-to-back test restores.
        verification.test_restores.push(verifying(&["north"], 20));
        assert!(status(&verification).verified.is_none() && due(&verification) > 20);
    }

    #[test]
    fn later_damage_clears_verified_status() {
        let good = verification_with(vec![verifying(&["north", "south"], 10)]);
        assert_eq!(status(&good).verified, Some(WallMillis(10)));
        let mut failed = good.clone();
        failed
            .test_restores
            .push(TestRestoreRecord { damage: Some("x".to_owned()), ..verifying(&[], 20) });
        assert_eq!(status(&failed).verified, None);

        let with = |report| Verification { check: Some(report), ..good.clone() };
        let south =
            RepositoryReport { repository: "south".to_owned(), damaged: 1, ..Default::default() };
        let only = |south| CheckReport { repositories: vec![south], ..CheckReport::default() };
        let unrepaired = with(only(RepositoryReport { unrepaired: 1, ..south.clone() }));
        assert_eq!(
            (status(&unrepaired).verified, status(&unrepaired).damaged),
            (None, names(&["south"]))
        );
        let repaired = with(only(RepositoryReport { repaired: 1, ..south }));
        assert!(status(&repaired).verified.is_some());
        assert!(repaired.problems(WallMillis(30))[0].contains("south: 1 damaged"));
        assert_eq!(repaired.problems(WallMillis(2 * 86_400_000)), [""; 0]);
        let lost = ["pack/x".to_owned()].into();
        let lost =
            with(CheckReport { lost, lost_since: Some(WallMillis(20)), ..CheckReport::default() });
        assert_eq!((status(&lost).verified, lost.problems(WallMillis(30)).len()), (None, 1));
    }

    #[test]
    fn a_skipped_check_shows_in_the_status() {
        let skipped = Some(SkippedTableCheck { why: "pg_amcheck: no".to_owned(), failed: true });
        let verification = verification_with(vec![TestRestoreRecord {
            skipped,
            ..verifying(&["north", "south"], 10)
        }]);
        assert_eq!(status(&verification).unchecked.as_deref(), Some("pg_amcheck: no"));
        assert!(verification.problems(WallMillis(20))[0].contains("did not check the tables"));
    }
}
