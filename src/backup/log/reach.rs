//! How far the sites have the log that leads to a timeline, and where it has gaps.

use std::collections::BTreeMap;

use quorate_domain::lineage::Lineage;
use quorate_domain::types::{Lsn, Timeline, WallMillis};

use super::gather::read;
use super::piece::{LOG, Piece};
use crate::mutant::{Mutant, without};
use crate::{Error, Seal, Sites};

/// Some of the log of a timeline and its ancestors, without a gap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reach {
    /// The epochs, up to the one in which it ends.
    pub lineage: Lineage,
    /// Its first position.
    pub from: Lsn,
    /// The first position behind it.
    pub to: Lsn,
    /// When the last of it was written, at the latest.
    pub until: WallMillis,
    /// Whether it ends at a gap: the cluster has written more, and the sites lack the next of that.
    pub is_cut: bool,
}

/// Log without a gap.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Run {
    to: Lsn,
    /// The piece that it ends in.
    last: Piece,
}

/// What pieces have, in whatever order they come, by where each run begins. It has an entry for each gap, and none for
/// each piece: there may be a million.
#[derive(Debug, Default)]
struct Runs(BTreeMap<Lsn, Run>);

impl Runs {
    fn add(&mut self, mut from: Lsn, mut run: Run) {
        while from < run.to
            && let Some((&begin, other)) = self.0.range(..=run.to).next_back()
            && other.to >= from
        {
            from = from.min(begin);
            if let Some(other) = self.0.remove(&begin).filter(|other| other.to > run.to) {
                run = other;
            }
        }
        if from < run.to {
            self.0.insert(from, run);
        }
    }
}

impl Reach {
    /// The timeline on which it ends.
    pub fn timeline(&self) -> Timeline {
        self.lineage.last().map_or(Timeline(1), |last| last.epoch.timeline())
    }

    /// Where a recovery has to take the log to end, if not where it does.
    pub fn cut(&self) -> Option<Lsn> {
        self.is_cut.then_some(self.to)
    }

    /// The log that leads to the end of a timeline: as much of it as has no gap before that. `None` if there is none.
    ///
    /// # Errors
    /// Not every site answers, or something there is damaged.
    pub async fn of(sites: &Sites, seal: &Seal, timeline: Timeline) -> Result<Option<Self>, Error> {
        Ok(Self::newest(sites, seal, timeline, 1).await?.pop())
    }

    /// The same, and after it what lies before each gap: the newest first.
    ///
    /// # Errors
    /// As with [`Reach::of`].
    pub async fn all(sites: &Sites, seal: &Seal, timeline: Timeline) -> Result<Vec<Self>, Error> {
        Self::newest(sites, seal, timeline, usize::MAX).await
    }

    async fn newest(
        sites: &Sites,
        seal: &Seal,
        timeline: Timeline,
        most: usize,
    ) -> Result<Vec<Self>, Error> {
        let lineage = super::ancestry(sites, timeline).await?.lineage();
        let (mut runs, mut end) = (Runs::default(), Lsn(u64::MAX));
        for entry in lineage.0.iter().rev() {
            // The first segment of a timeline has the end of its parent, which may be nowhere else.
            let begin = if without(Mutant::EndOfParentNeeded) { entry.start } else { Lsn(0) };
            let folder = format!("{LOG}/{:08X}", entry.epoch.timeline().0);
            let found = sites.fold(&folder, |runs: &mut Runs, object| {
                if let Some(last) = Piece::parse(&object.name) {
                    runs.add(last.from.max(begin), Run { to: last.to.min(end), last });
                }
            });
            for (from, run) in found.await?.into_iter().flat_map(|found| found.0) {
                runs.add(from, run);
            }
            // Ancestors end where it begins: they add nothing to what lies behind a gap after that.
            if runs.0.is_empty()
                || runs.0.keys().filter(|from| **from > entry.start).count() >= most
            {
                break;
            }
            end = entry.start;
        }
        let mut all = Vec::new();
        for (from, Run { to, last }) in runs.0.into_iter().rev().take(most) {
            let is_cut = !all.is_empty();
            let until = match read(sites, seal, &last).await {
                Ok(read) => read.map_or(WallMillis(0), |(time, _)| time),
                // What is wrong before a gap must not stand in the way of what is behind it.
                Err(Error::Damaged { .. }) if is_cut => WallMillis(0),
                Err(error) => return Err(error),
            };
            let ends_in = if is_cut { last.timeline } else { timeline };
            let epochs = lineage.0.iter().filter(|entry| entry.epoch.timeline() <= ends_in);
            let lineage = Lineage(epochs.copied().collect());
            all.push(Self { lineage, from, to, until, is_cut });
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn runs_have_what_pieces_have_and_do_not_touch(
            cuts in prop::collection::vec((0_u64..200, 0_u64..20), 0..30),
        ) {
            let mut runs = Runs::default();
            for (from, to) in cuts.iter().map(|(from, length)| (Lsn(*from), Lsn(from + length))) {
                let last = Piece { timeline: Timeline(1), from, to, writer: String::new() };
                runs.add(from, Run { to, last });
            }
            for at in 0..220 {
                let has = cuts.iter().any(|(from, length)| (*from..from + length).contains(&at));
                let found = runs.0.iter().filter(|(from, run)| (from.0..run.to.0).contains(&at));
                prop_assert_eq!(found.count(), usize::from(has));
            }
            for run in runs.0.values() {
                prop_assert!(run.last.to == run.to && !runs.0.contains_key(&run.to));
            }
        }
    }
}
