//! Checks the selected repositories before a test restore, and picks the one to restore from.

use std::collections::BTreeSet;

use super::Verification;
use crate::Error;
use crate::base::{Progress, Summary};
use crate::check::{self, Options, Report};
use crate::keep::Place;
use crate::log::Reach;

/// Selects the repositories that a test restore reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Selection {
    /// The one that was read longest ago, and all that are not verified.
    InTurn,
    /// The repository with this index.
    One(usize),
    All,
}

/// The outcome of the check that precedes a test restore.
#[derive(Debug)]
pub struct Source {
    /// The repository to restore from; all that respond if no checked one is complete.
    pub place: Place,
    /// The repositories that are verified if the restore succeeds.
    pub complete: Vec<String>,
    /// Why the backup cannot be restored to the end of the WAL from any repository.
    pub damage: Option<String>,
    /// The full report of the check.
    pub report: Report,
}

impl Source {
    /// Reads every object of the selected repositories, and repairs them. The restore that follows
    /// skips blocks that an earlier one left on disk, so it would not notice damage there.
    ///
    /// # Errors
    /// No repository responds.
    pub async fn check(
        place: &Place,
        (backup, reach): (&Summary, &Reach),
        selection: Selection,
        options: Options,
        progress: &Progress,
    ) -> Result<Self, Error> {
        let mut verification = Verification::read(&place.sites, &place.seal).await?;
        let names = place.sites.names();
        let repositories: BTreeSet<_> = match selection {
            Selection::InTurn => {
                verification.next_repositories(&check::reachable(&place.sites).await)
            }
            Selection::One(index) => [index].into(),
            Selection::All => (0..names.len()).collect(),
        };
        let report = check::check(place, &Options { repositories, ..options }, progress).await?;
        verification.check = Some(report.clone());
        let is_short = reach.is_cut || report.lacks_tail;
        let damage = (verification.is_broken(backup, reach) || is_short).then(|| {
            let gap = || format!("the WAL has a gap from {} on", reach.to);
            report.loss().unwrap_or_else(gap)
        });
        let is_complete = |name: &String| report.of(name).is_some_and(|one| one.is_complete());
        let sites = match names.iter().position(is_complete) {
            Some(index) => place.sites.only(index)?,
            None => place.sites.answering().await?.0,
        };
        let mut complete: Vec<_> = names.into_iter().filter(is_complete).collect();
        if damage.is_some() || report.has_new_loss() {
            complete.clear();
        }
        Ok(Self { place: Place { sites, ..place.clone() }, complete, damage, report })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members run test restores in tasks of their own.
    #[expect(dead_code, reason = "it only has to compile")]
    fn can_be_spawned(
        place: &Place,
        of: (&Summary, &Reach),
        options: Options,
        progress: &Progress,
    ) {
        fn spawned(_: impl Future + Send) {}
        spawned(Source::check(place, of, Selection::All, options, progress));
        spawned(place.catalog(None));
    }
}
