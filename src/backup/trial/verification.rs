//! Verification status of each repository, derived from test restores and repository checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_domain::backup::Coverage;
use quorate_types::{Lsn, WallMillis};

use super::{CHECK_PREFIX, FOLDER, Trial, Verdict, judge, open};
use crate::base::Summary;
use crate::check::{Report, RepositoryReport};
use crate::log::{Mark, Piece, Reach};
use crate::{Error, Seal, Sites};

/// Damage that was repaired stays an alarm for this long, or until a check finds none.
const REPAIRED_ALARM: Duration = Duration::from_secs(24 * 3600);

/// The recent test restores and the last repository check.
#[derive(Debug, Clone, Default)]
pub struct Verification {
    /// The test restores, newest last.
    pub trials: Vec<Trial>,
    /// The last check.
    pub check: Option<Report>,
    /// The names of the configured repositories.
    repositories: Vec<String>,
    /// Records never change, so each is downloaded once.
    cached_trials: BTreeMap<String, Trial>,
    cached_check: String,
}

impl Verification {
    /// Reads the records. Damaged records are skipped.
    ///
    /// # Errors
    /// No repository responds.
    pub async fn read(sites: &Sites, seal: &Seal) -> Result<Self, Error> {
        let mut verification = Self::default();
        verification.refresh(sites, seal).await?;
        Ok(verification)
    }

    /// Reads the records that are new, at the cost of one listing.
    ///
    /// # Errors
    /// No repository responds.
    pub async fn refresh(&mut self, sites: &Sites, seal: &Seal) -> Result<(), Error> {
        self.repositories = sites.names();
        let sites = &sites.available();
        let names = sites.list(FOLDER, "").await?.into_iter().map(|object| object.name);
        let (checks, trials): (Vec<_>, Vec<_>) = names.partition(|n| n.starts_with(CHECK_PREFIX));
        self.cached_trials.retain(|name, _| trials.contains(name));
        for name in trials {
            if !self.cached_trials.contains_key(&name)
                && let Some(trial) = open(sites, seal, &name).await?
            {
                self.cached_trials.insert(name, trial);
            }
        }
        self.trials = self.cached_trials.values().cloned().collect();
        match checks.into_iter().next_back() {
            Some(name) if name == self.cached_check => {}
            Some(name) => {
                self.check = open(sites, seal, &name).await?;
                self.cached_check = if self.check.is_some() { name } else { String::new() };
            }
            None => (self.check, self.cached_check) = (None, String::new()),
        }
        Ok(())
    }

    fn report_of(&self, repository: &str) -> Option<&RepositoryReport> {
        self.check.as_ref()?.of(repository)
    }

    fn lost_since(&self) -> Option<WallMillis> {
        self.check.as_ref()?.lost_since
    }

    /// Returns the last test restore that verified a repository, unless something has failed since.
    pub fn verified(&self, repository: &str) -> Option<&Trial> {
        let proves = |trial: &&Trial| match trial.repositories.is_empty() {
            // Earlier versions read the first repository, and did not record that.
            true => self.repositories.first().is_some_and(|first| first == repository),
            false => trial.verified_repositories.iter().any(|name| name == repository),
        };
        let trial = self.trials.iter().rev().take_while(|t| t.damage.is_none()).find(proves)?;
        let has_bad_objects = self.report_of(repository).is_some_and(|one| one.unrepaired > 0)
            || self.check.as_ref().is_some_and(|check| check.lacks_tail);
        (!has_bad_objects && self.lost_since() <= Some(trial.began)).then_some(trial)
    }

    /// The repositories that the next test restore reads, among the reachable ones: the one that
    /// was read longest ago, and all that are not verified.
    pub fn next_repositories(&self, reachable: &BTreeSet<usize>) -> BTreeSet<usize> {
        let verified = |index: &usize| self.verified(&self.repositories[*index]).map(|t| t.ended);
        let oldest = reachable.iter().filter(|i| verified(i).is_some()).min_by_key(|i| verified(i));
        reachable.iter().filter(|index| verified(index).is_none()).chain(oldest).copied().collect()
    }

    /// Returns the highest timeline and LSN that a test restore or a check has seen.
    pub fn wal_end(&self) -> Option<Mark> {
        let checked = self.check.as_ref().and_then(|check| check.wal_end);
        self.trials.iter().map(|trial| trial.until).max().max(checked)
    }

    /// Whether a backup, or the WAL from it to the end of `reach`, needs a lost object.
    pub fn is_broken(&self, backup: &Summary, reach: &Reach) -> bool {
        let Some(check) = &self.check else { return false };
        let segment = check.segment_bytes.unwrap_or(1);
        let first = Lsn(backup.start.0 - backup.start.0 % segment);
        let epochs = &reach.lineage.0;
        let is_needed = |piece: Piece| {
            let index = epochs.iter().position(|entry| entry.epoch.timeline() == piece.timeline);
            // Recovery reads the segment of a switch from the new timeline.
            let end = |index: usize| {
                epochs
                    .get(index + 1)
                    .map_or(reach.to, |next| Lsn(next.start.0 - next.start.0 % segment))
            };
            index.is_some_and(|index| first < piece.to && piece.from < end(index))
        };
        check.broken_backups.contains(&backup.id) || check.lost_wal().any(is_needed)
    }

    /// Returns the backups that can be restored to the end of the WAL range without a lost object.
    pub fn usable(&self, backups: &[Summary], reach: &Reach) -> Vec<Summary> {
        backups.iter().filter(|backup| !self.is_broken(backup, reach)).cloned().collect()
    }

    /// Decides whether a full base backup is needed and when the next test restore is due.
    pub fn judge(&self, newest: Option<&Summary>, every: Option<Duration>) -> Verdict {
        let mut verdict = judge(&self.trials, newest, every);
        let Some(last) = self.trials.last() else { return verdict };
        let is_new = |repository: &String| {
            self.verified(repository).is_none()
                && !self.trials.iter().any(|trial| trial.repositories.contains(repository))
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
    pub fn describe(&self, coverage: &mut Coverage) {
        let trials: Option<Vec<_>> = self.repositories.iter().map(|r| self.verified(r)).collect();
        let trials = trials.unwrap_or_default();
        coverage.verified = trials.iter().map(|trial| trial.ended).min();
        let newest = trials.iter().max_by_key(|trial| trial.ended);
        coverage.unchecked = newest.and_then(|trial| trial.skipped.as_ref()).map(|s| s.why.clone());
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
                "run `hactl backup check` for the details"
            } else if report.error.is_none()
                && report.repaired > report.late
                && age < REPAIRED_ALARM
            {
                "check its storage; `hactl backup check` clears this alarm"
            } else {
                continue;
            };
            problems.extend(report.summary().map(|summary| format!("{summary}: {hint}")));
        }
        let loss = self.check.as_ref().and_then(Report::loss);
        problems.extend(loss.map(|loss| {
            format!("{loss}: `hactl backup list` shows what can be restored. To clear this alarm, remove the \
                 affected backups with `hactl backup expire`, then run `hactl backup check`")
        }));
        let skipped = self.trials.last().and_then(|trial| trial.skipped.as_ref());
        problems.extend(skipped.filter(|skipped| skipped.failed).map(|skipped| {
            format!("the last test restore did not check the tables: {}", skipped.why)
        }));
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trial::Skipped;

    const WEEK: Duration = Duration::from_secs(7 * 86_400);

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    fn proving(verified: &[&str], at: u64) -> Trial {
        let (repositories, verified_repositories) = (names(&["north", "south"]), names(verified));
        Trial { repositories, verified_repositories, ..Trial::passed("b", WallMillis(at)) }
    }

    fn of(trials: Vec<Trial>) -> Verification {
        Verification { trials, repositories: names(&["north", "south"]), ..Verification::default() }
    }

    fn status(verification: &Verification) -> Coverage {
        let mut coverage = Coverage::default();
        verification.describe(&mut coverage);
        coverage
    }

    #[test]
    fn repositories_take_turns_and_the_oldest_counts() {
        let (mut verification, both) = (of(Vec::new()), BTreeSet::from([0, 1]));
        let mut turns = Vec::new();
        for at in 1..=4 {
            let next = verification.next_repositories(&both);
            let read: Vec<_> = next.iter().map(|index| ["north", "south"][*index]).collect();
            verification.trials.push(proving(&read, at));
            turns.push((read.join(" "), status(&verification).verified.unwrap().0));
        }
        let expected = [("north south", 1), ("north", 1), ("south", 2), ("north", 3)];
        assert_eq!(turns, expected.map(|(read, at)| (read.to_owned(), at)));
        assert_eq!(verification.next_repositories(&[0].into()), [0].into());
    }

    #[test]
    fn an_unread_repository_is_not_verified_and_is_due_once() {
        let newest = crate::trial::tests::backup(1);
        let mut verification = of(vec![Trial::passed("b", WallMillis(10))]);
        let due = |of: &Verification| of.judge(Some(&newest), Some(WEEK)).due.unwrap().0;
        assert!(
            verification.verified("north").is_some() && status(&verification).verified.is_none()
        );
        assert_eq!(due(&verification), 10);
        // The second repository was unreachable. That must not trigger back-to-back test restores.
        verification.trials.push(proving(&["north"], 20));
        assert!(status(&verification).verified.is_none() && due(&verification) > 20);
    }

    #[test]
    fn later_findings_withdraw_verified() {
        let good = of(vec![proving(&["north", "south"], 10)]);
        assert_eq!(status(&good).verified, Some(WallMillis(10)));
        let mut failed = good.clone();
        failed.trials.push(Trial { damage: Some("x".to_owned()), ..proving(&[], 20) });
        assert_eq!(status(&failed).verified, None);

        let with = |report| Verification { check: Some(report), ..good.clone() };
        let south =
            RepositoryReport { repository: "south".to_owned(), damaged: 1, ..Default::default() };
        let only = |south| Report { repositories: vec![south], ..Report::default() };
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
        let lost = with(Report { lost, lost_since: Some(WallMillis(20)), ..Report::default() });
        assert_eq!((status(&lost).verified, lost.problems(WallMillis(30)).len()), (None, 1));
    }

    #[test]
    fn a_skipped_check_shows_in_the_status() {
        let skipped = Some(Skipped { why: "pg_amcheck: no".to_owned(), failed: true });
        let verification = of(vec![Trial { skipped, ..proving(&["north", "south"], 10) }]);
        assert_eq!(status(&verification).unchecked.as_deref(), Some("pg_amcheck: no"));
        assert!(verification.problems(WallMillis(20))[0].contains("did not check the tables"));
    }
}
