//! Checks the selected repositories before a test restore, and picks the one to restore from.

use std::collections::BTreeSet;

use super::Verification;
use crate::Error;
use crate::base::{BackupSummary, Progress};
use crate::check::{self, CheckReport, Options, Sample};
use crate::repositories::OpenRepository;
use crate::wal::WalRange;

/// Selects the repositories that a test restore reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RepositorySelection {
    /// Read the backup repository that was read longest ago, and all that no test restore has
    /// verified. Of a verified repository without damage, only a [`Sample`] is read.
    InTurn,
    /// Read only the backup repository with this index.
    One(usize),
    All,
}

/// The outcome of the repository check that precedes a test restore.
#[derive(Debug)]
pub struct TestRestoreSource {
    /// The repository that the test restore reads from. If none of the checked repositories is
    /// complete, it reads from all that respond.
    pub repository: OpenRepository,
    /// The backup repositories that count as verified if the test restore succeeds.
    pub complete: Vec<String>,
    /// Why the backup cannot be restored to the end of the WAL from any repository.
    pub damage: Option<String>,
    /// The full report of the repository check that precedes the test restore.
    pub report: CheckReport,
}

impl TestRestoreSource {
    /// Reads and repairs the objects of the backup repositories selected for a test restore. The
    /// restore itself skips blocks that an earlier test restore left on disk, so it would not
    /// notice damage to them in a repository.
    ///
    /// # Errors
    /// No repository responds.
    pub async fn check(
        repository: &OpenRepository,
        (backup, wal_range): (&BackupSummary, &WalRange),
        selection: RepositorySelection,
        options: Options,
        progress: &Progress,
    ) -> Result<Self, Error> {
        let mut verification =
            Verification::read(&repository.repositories, &repository.cipher).await?;
        let names = repository.repositories.names();
        let repositories: BTreeSet<_> = match selection {
            RepositorySelection::InTurn => {
                verification.next_repositories(&check::reachable(&repository.repositories).await)
            }
            RepositorySelection::One(index) => [index].into(),
            RepositorySelection::All => (0..names.len()).collect(),
        };
        // A report replaces the previous one, so known damage has to be found again.
        let is_clean = |report: &CheckReport| {
            let is_intact = |index: &usize| {
                let found = report.for_repository(&names[*index]);
                found.is_some_and(|one| one.is_complete() && one.damaged == 0)
            };
            report.lost.is_empty() && repositories.iter().all(is_intact)
        };
        let is_routine = selection == RepositorySelection::InTurn
            && repositories.iter().all(|index| verification.verified(&names[*index]).is_some());
        let previous = verification.check.as_ref().filter(|report| is_routine && is_clean(report));
        let sample =
            previous.map(|previous| Sample::new(backup, wal_range, previous.segment_bytes));
        let options = Options { repositories, sample, ..options };
        let report = check::check(repository, &options, progress).await?;
        verification.check = Some(report.clone());
        let is_short = wal_range.ends_at_gap || report.lacks_tail;
        let damage = (verification.is_broken(backup, wal_range) || is_short).then(|| {
            let gap = || format!("the WAL has a gap from {} on", wal_range.to);
            report.loss().unwrap_or_else(gap)
        });
        let is_complete =
            |name: &String| report.for_repository(name).is_some_and(|one| one.is_complete());
        let readable = match names.iter().position(is_complete) {
            Some(index) => repository.repositories.only(index)?,
            None => repository.repositories.reachable().await?.0,
        };
        let mut complete: Vec<_> = names.into_iter().filter(is_complete).collect();
        if damage.is_some() || report.has_new_loss() {
            complete.clear();
        }
        Ok(Self {
            repository: OpenRepository { repositories: readable, ..repository.clone() },
            complete,
            damage,
            report,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compile-time check that the future of `TestRestoreSource::check` is `Send`, because members
    /// run test restores in spawned tasks.
    #[expect(dead_code, reason = "it only has to compile")]
    fn can_be_spawned(
        repository: &OpenRepository,
        of: (&BackupSummary, &WalRange),
        options: Options,
        progress: &Progress,
    ) {
        fn spawned(_: impl Future + Send) {}
        spawned(TestRestoreSource::check(
            repository,
            of,
            RepositorySelection::All,
            options,
            progress,
        ));
        spawned(repository.catalog(None));
    }
}
