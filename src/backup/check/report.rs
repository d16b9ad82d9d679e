//! The result of a repository check, as it is shown and stored.

use std::collections::BTreeSet;

use quorate_types::{Lsn, WallMillis};
use serde::{Deserialize, Serialize};

use crate::repositories::OpenRepository;
use crate::restore::{RangeEnd, RestorableRange};
use crate::wal::{TimelineLsn, WalChunk};
use crate::{Error, test_restore};

/// The result of checking the backup repositories for damaged or missing objects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CheckReport {
    /// Start time of the repository check.
    pub began: WallMillis,
    /// End time of the repository check.
    pub ended: WallMillis,
    /// Results for the repositories that this check read. A stored report also keeps the previous
    /// results of the others.
    pub repositories: Vec<RepositoryReport>,
    /// The objects that no repository has intact.
    pub lost: BTreeSet<String>,
    /// Lost packs that are still stored, but are not in `lost` because no listed backup is known to
    /// need them. A running or later backup must not refer to them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unusable_packs: BTreeSet<String>,
    /// Time when the latest lost object or WAL problem was discovered.
    pub lost_since: Option<WallMillis>,
    /// Backups that need a lost object.
    pub broken_backups: BTreeSet<String>,
    /// WAL that is missing from every repository.
    pub problems: Vec<String>,
    /// The highest archived LSN that this or an earlier repository check or test restore has seen.
    pub wal_end: Option<TimelineLsn>,
    /// Whether the archived WAL now ends before the highest LSN seen so far (`wal_end`).
    pub lacks_tail: bool,
    /// The WAL segment size.
    pub segment_bytes: Option<u64>,
    /// Why this check report could not be written to the backup repositories.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_stored: Option<String>,
}

/// The result of checking one backup repository for damaged or missing objects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepositoryReport {
    /// The repository's address.
    pub repository: String,
    /// When this repository was checked.
    pub checked: WallMillis,
    /// Why the check of this repository is incomplete.
    pub error: Option<String>,
    /// Number of objects that the check read from this repository.
    pub objects: u64,
    /// Total size in bytes of the objects that the check read from this repository.
    pub bytes: u64,
    /// The number of objects that were damaged.
    pub damaged: u64,
    /// The number of objects that were missing.
    pub missing: u64,
    /// Number of missing objects that are WAL from the last few minutes and may just have been
    /// late.
    pub late: u64,
    /// The number of objects that were repaired.
    pub repaired: u64,
    /// Number of objects that remain damaged or missing in this repository, not counting those that
    /// no repository has intact.
    pub unrepaired: u64,
    /// The first damaged or missing objects found in this repository. The list is limited in
    /// length.
    pub findings: Vec<BadCopy>,
    /// Point-in-time recovery ranges that this repository can restore on its own after the check,
    /// newest first.
    pub restorable: Vec<TimeRange>,
}

/// A damaged or missing copy of an object in one backup repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BadCopy {
    pub object: String,
    pub problem: CopyProblem,
    pub repaired: bool,
    /// Description of the copy's defect, including why a repair failed.
    pub detail: String,
}

/// Defect of one copy of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyProblem {
    /// The repository's copy of the object fails authentication or decompression.
    Damaged,
    Missing,
}

/// A point-in-time recovery range, as times and LSNs, in JSON output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeRange {
    pub from_unix_ms: u64,
    pub to_unix_ms: u64,
    pub from_lsn: Lsn,
    pub to_lsn: Lsn,
    /// Why a restore cannot go past the end of this time range.
    pub end: RangeEnd,
}

impl From<RestorableRange> for TimeRange {
    fn from(RestorableRange { window, end }: RestorableRange) -> Self {
        let ((from, to), (from_lsn, to_lsn)) = (window.times, window.lsns);
        Self { from_unix_ms: from.0, to_unix_ms: to.0, from_lsn, to_lsn, end }
    }
}

impl RepositoryReport {
    /// Checks whether this repository now has every object that any repository has intact.
    pub fn is_complete(&self) -> bool {
        self.error.is_none() && self.unrepaired == 0
    }

    /// Summarizes the problems in one line, or returns `None` if there were none.
    pub fn summary(&self) -> Option<String> {
        let Self { repository, damaged, missing, repaired, unrepaired, .. } = self;
        if let Some(error) = &self.error {
            return Some(format!("could not check repository {repository}: {error}"));
        }
        let example = self.findings.iter().find(|finding| finding.repaired == (*unrepaired == 0));
        let example =
            example.map_or_else(String::new, |one| format!(" (for example {})", one.object));
        let objects = if *missing == 1 { "object" } else { "objects" };
        let found = format!(
            "repository {repository}: {damaged} damaged and {missing} missing {objects}{example}"
        );
        match (repaired, unrepaired) {
            (0, 0) => None,
            (_, 0) => Some(format!("{found}, {repaired} repaired")),
            _ => Some(format!("{found}, {unrepaired} NOT repaired")),
        }
    }
}

impl CheckReport {
    /// Whether no object or WAL is lost, and every checked repository is complete after the
    /// repairs.
    pub fn is_healthy(&self) -> bool {
        self.lost.is_empty()
            && self.problems.is_empty()
            && self.repositories.iter().all(RepositoryReport::is_complete)
    }

    /// Whether this repository check found a lost object or a WAL gap that no earlier check had
    /// found.
    pub fn has_new_loss(&self) -> bool {
        self.lost_since >= Some(self.began)
    }

    /// Returns the result for the named repository.
    pub fn for_repository(&self, repository: &str) -> Option<&RepositoryReport> {
        self.repositories.iter().find(|one| one.repository == repository)
    }

    /// Returns the archived WAL objects that no repository has intact.
    pub fn lost_wal(&self) -> impl Iterator<Item = WalChunk> {
        self.lost.iter().filter_map(|name| WalChunk::parse(name))
    }

    /// Returns the packs that no repository has intact, whether or not a backup needs them.
    pub fn lost_packs(&self) -> BTreeSet<String> {
        let needed = self.lost.iter().filter(|name| name.starts_with("pack/"));
        needed.chain(&self.unusable_packs).cloned().collect()
    }

    /// Describes in one line what no repository has, or returns `None` if nothing is lost.
    pub fn loss(&self) -> Option<String> {
        let all: Vec<_> = self.lost_objects().into_iter().chain(self.problems.clone()).collect();
        (!all.is_empty()).then(|| all.join("; "))
    }

    fn lost_objects(&self) -> Option<String> {
        let first = self.lost.first()?;
        let objects = match self.lost.len() - 1 {
            0 => format!("{first} is"),
            1 => format!("{first} and 1 more object are"),
            more => format!("{first} and {more} more objects are"),
        };
        let backups: Vec<_> = self.broken_backups.iter().map(String::as_str).collect();
        let backups = match backups[..] {
            [] => String::new(),
            [one] => format!(" (needed by backup {one})"),
            _ => format!(" (needed by backups {})", backups.join(", ")),
        };
        Some(format!("{objects} damaged or missing in every repository{backups}"))
    }

    /// Completes this check report with the previous report's results for the configured
    /// repositories that were not checked this time.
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

    /// Writes this check report to the given repositories, replacing the previous one.
    pub(super) async fn store(
        &self,
        repo: &OpenRepository,
        repositories: &[usize],
    ) -> Result<(), Error> {
        let older = test_restore::check_names(&repo.repositories).await?;
        let name = test_restore::check_name(self.ended, older.last());
        let json = serde_json::to_vec(self).expect("the report has only strings and numbers");
        let encrypted = repo.cipher.encrypt(&name, &json).into();
        for index in repositories {
            repo.repositories.repair_copy(*index, &name, &encrypted).await?;
        }
        if !repositories.is_empty() && !older.is_empty() {
            // The newest report counts, so an older one that stays does no harm.
            drop(repo.repositories.skip_unreachable().remove(&older).await);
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
            CheckReport { repositories: vec![south], ..CheckReport::default() }
        };
        let after = |new: CheckReport| {
            new.merged_with(Some(of(None, 3)), &["south".to_owned()]).repositories[0].unrepaired
        };
        assert_eq!(
            [of(Some("down"), 0), CheckReport::default(), of(None, 0)].map(after),
            [3, 3, 0]
        );
    }
}
