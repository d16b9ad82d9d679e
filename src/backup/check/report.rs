//! The result of a repository check, as it is shown and stored.

use std::collections::BTreeSet;

use quorate_types::{Lsn, WallMillis};
use serde::{Deserialize, Serialize};

use crate::keep::{Place, RangeEnd, RestorableRange};
use crate::log::{Mark, Piece};
use crate::{Error, trial};

/// The result of a check.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// When the check began.
    pub began: WallMillis,
    /// When it ended.
    pub ended: WallMillis,
    /// The repositories that were read. A stored report keeps the previous result of the others.
    pub repositories: Vec<RepositoryReport>,
    /// The objects that no repository has intact.
    pub lost: BTreeSet<String>,
    /// When the last of them, or of the `problems`, was discovered.
    pub lost_since: Option<WallMillis>,
    /// The backups that need one of them.
    pub broken_backups: BTreeSet<String>,
    /// WAL that is missing from every repository.
    pub problems: Vec<String>,
    /// The furthest WAL position that this or an earlier check or test restore has seen.
    pub wal_end: Option<Mark>,
    /// Whether the WAL now ends before that.
    pub lacks_tail: bool,
    /// The WAL segment size.
    pub segment_bytes: Option<u64>,
    /// Why the report could not be stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_stored: Option<String>,
}

/// The result for one repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepositoryReport {
    /// Its address.
    pub repository: String,
    /// When it was checked.
    pub checked: WallMillis,
    /// Why it could not be checked completely.
    pub error: Option<String>,
    /// The number of objects read.
    pub objects: u64,
    /// Their size.
    pub bytes: u64,
    /// The number of objects that were damaged.
    pub damaged: u64,
    /// The number of objects that were missing.
    pub missing: u64,
    /// How many of the missing ones were WAL of the last minutes, which may just have been late.
    pub late: u64,
    /// The number of objects that were repaired.
    pub repaired: u64,
    /// The number of objects that are still bad here, not counting the lost ones.
    pub unrepaired: u64,
    /// The first findings.
    pub findings: Vec<Finding>,
    /// What this repository alone can restore after the check, newest first.
    pub restorable: Vec<TimeRange>,
}

/// A bad copy of an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The object.
    pub object: String,
    /// What was wrong.
    pub problem: Problem,
    /// Whether it was repaired.
    pub repaired: bool,
    /// The details, and why a repair failed.
    pub detail: String,
}

/// What is wrong with a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Problem {
    /// It does not authenticate or decompress.
    Damaged,
    /// It does not exist.
    Missing,
}

/// A restorable range in JSON output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeRange {
    /// Its first time.
    pub from_unix_ms: u64,
    /// Its last time.
    pub to_unix_ms: u64,
    /// Its first position.
    pub from_lsn: Lsn,
    /// Its last position.
    pub to_lsn: Lsn,
    /// What follows it.
    pub end: RangeEnd,
}

impl From<RestorableRange> for TimeRange {
    fn from(RestorableRange { window, end }: RestorableRange) -> Self {
        let ((from, to), (from_lsn, to_lsn)) = (window.times, window.positions);
        Self { from_unix_ms: from.0, to_unix_ms: to.0, from_lsn, to_lsn, end }
    }
}

impl RepositoryReport {
    /// Whether it now has every object that any repository has intact.
    pub fn is_complete(&self) -> bool {
        self.error.is_none() && self.unrepaired == 0
    }

    /// One line about what was wrong; `None` if nothing was.
    pub fn summary(&self) -> Option<String> {
        let Self { repository, damaged, missing, repaired, unrepaired, .. } = self;
        if let Some(error) = &self.error {
            return Some(format!("repository {repository} could not be checked: {error}"));
        }
        let example = self.findings.iter().find(|finding| finding.repaired == (*unrepaired == 0));
        let example = example.map_or_else(String::new, |one| format!(" (such as {})", one.object));
        let found = format!(
            "repository {repository}: {damaged} damaged and {missing} missing objects{example}"
        );
        match (repaired, unrepaired) {
            (0, 0) => None,
            (_, 0) => Some(format!("{found}, {repaired} repaired")),
            _ => Some(format!("{found}, {unrepaired} NOT repaired")),
        }
    }
}

impl Report {
    /// Whether every repository that was read has everything, after the repairs.
    pub fn is_healthy(&self) -> bool {
        self.lost.is_empty()
            && self.problems.is_empty()
            && self.repositories.iter().all(RepositoryReport::is_complete)
    }

    /// Whether this check was the first to find one of the lost objects or gaps.
    pub fn has_new_loss(&self) -> bool {
        self.lost_since >= Some(self.began)
    }

    /// The result for the repository with this name.
    pub fn of(&self, repository: &str) -> Option<&RepositoryReport> {
        self.repositories.iter().find(|one| one.repository == repository)
    }

    /// The lost WAL objects.
    pub fn lost_wal(&self) -> impl Iterator<Item = Piece> {
        self.lost.iter().filter_map(|name| Piece::parse(name))
    }

    /// One line about what no repository has; `None` if nothing is lost.
    pub fn loss(&self) -> Option<String> {
        let all: Vec<_> = self.lost_objects().into_iter().chain(self.problems.clone()).collect();
        (!all.is_empty()).then(|| all.join("; "))
    }

    fn lost_objects(&self) -> Option<String> {
        let first = self.lost.first()?;
        let objects = match self.lost.len() - 1 {
            0 => format!("{first} is"),
            more => format!("{first} and {more} more objects are"),
        };
        let backups: Vec<_> = self.broken_backups.iter().map(String::as_str).collect();
        let backups = match backups[..] {
            [] => String::new(),
            _ => format!(" (needed by backup {})", backups.join(", ")),
        };
        Some(format!("{objects} damaged or missing in every repository{backups}"))
    }

    /// Adds the previous results of the configured repositories that were not read this time.
    pub(super) fn merged_with(mut self, previous: Option<Self>, configured: &[String]) -> Self {
        for old in previous.into_iter().flat_map(|previous| previous.repositories) {
            match self.repositories.iter_mut().find(|new| new.repository == old.repository) {
                // An interrupted check does not prove that earlier damage is gone.
                Some(new) if new.error.is_some() => {
                    new.unrepaired = new.unrepaired.max(old.unrepaired)
                }
                None if configured.contains(&old.repository) => self.repositories.push(old),
                _ => {}
            }
        }
        self
    }

    /// Replaces the stored report in these repositories.
    pub(super) async fn store(&self, place: &Place, repositories: &[usize]) -> Result<(), Error> {
        let older = trial::check_names(&place.sites).await?;
        let name = trial::check_name(self.ended, older.last());
        let json = serde_json::to_vec(self).expect("it has only strings and numbers");
        let sealed = place.seal.close(&name, &json).into();
        for index in repositories {
            place.sites.repair_copy(*index, &name, &sealed).await?;
        }
        if !repositories.is_empty() && !older.is_empty() {
            // The newest report counts, so an older one that stays does no harm.
            drop(place.sites.available().remove(&older).await);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_is_remembered_until_a_check_completes() {
        let of = |error: Option<&str>, unrepaired| {
            let (repository, error) = ("south".to_owned(), error.map(str::to_owned));
            let south = RepositoryReport { repository, error, unrepaired, ..Default::default() };
            Report { repositories: vec![south], ..Report::default() }
        };
        let after = |new: Report| {
            new.merged_with(Some(of(None, 3)), &["south".to_owned()]).repositories[0].unrepaired
        };
        assert_eq!([of(Some("down"), 0), Report::default(), of(None, 0)].map(after), [3, 3, 0]);
    }
}
