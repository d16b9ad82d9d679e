//! WAL coverage: the contiguous archived ranges that lead to a timeline, and the gaps between them.

mod fork;
pub(super) mod record;

use std::collections::BTreeMap;

use quorate_domain::protocol::lineage::Lineage;
use quorate_postgres::wal::timeline_history::TimelineHistory;
use quorate_types::{Lsn, Timeline, WallMillis};

pub use self::fork::usable_ancestry;
pub(crate) use self::fork::{SearchResult, first_time, last_time_before};
pub(crate) use self::record::segment_bytes;
use super::chunk::{WAL_PREFIX, WalChunk, folder};
use super::download::read_chunk;
use crate::mutant::{Mutant, without};
use crate::{Cipher, Error, Repositories};

/// Folder of a backup repository that holds the archived WAL.
pub(crate) const WAL_FOLDER: &str = WAL_PREFIX;
/// Maximum number of unreadable WAL chunks that are skipped when searching for restorable WAL.
/// Without a limit, a missing encryption key would cause all WAL to be downloaded.
const UNREADABLE_MAX: usize = 256;

/// A contiguous range of archived WAL along a timeline and its ancestors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalRange {
    /// The timeline lineage of this WAL range, up to the timeline on which the range ends.
    pub lineage: Lineage,
    /// Start LSN, inclusive.
    pub from: Lsn,
    /// End LSN, exclusive.
    pub to: Lsn,
    /// Upper bound of the time at which the last WAL of this range was written.
    pub until: WallMillis,
    /// Whether this WAL range ends at a gap: the cluster has written more, but the next WAL chunk
    /// is missing or damaged.
    pub ends_at_gap: bool,
}

/// A contiguous run of WAL chunks.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ChunkRun {
    to: Lsn,
    /// The last WAL chunk of this contiguous run.
    last: WalChunk,
}

/// The contiguous LSN ranges that a set of archived WAL chunks covers, by start LSN. Chunks can be
/// added in any order. There is one entry per gap and not per chunk, since there may be a million
/// chunks.
#[derive(Debug, Clone, Default)]
pub(crate) struct ChunkRuns(BTreeMap<Lsn, ChunkRun>);

impl ChunkRuns {
    /// Adds a WAL chunk to the contiguous runs. All chunks must be of one timeline.
    pub(crate) fn insert(&mut self, chunk: &WalChunk) {
        self.add(chunk.from, ChunkRun { to: chunk.to, last: chunk.clone() });
    }

    /// Whether the chunks added so far contain all WAL of `chunk`.
    pub(crate) fn covers(&self, chunk: &WalChunk) -> bool {
        self.0.range(..=chunk.from).next_back().is_some_and(|(_, run)| run.to >= chunk.to)
    }

    fn merge(&mut self, other: Self) {
        other.0.into_iter().for_each(|(from, run)| self.add(from, run));
    }

    fn add(&mut self, mut from: Lsn, mut run: ChunkRun) {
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

impl WalRange {
    /// Returns the timeline on which this range of archived WAL ends.
    pub fn timeline(&self) -> Timeline {
        self.lineage.last().map_or(Timeline(1), |last| last.epoch.timeline())
    }

    /// The LSN at which a recovery must stop, if the range ends at a gap.
    pub fn gap_lsn(&self) -> Option<Lsn> {
        self.ends_at_gap.then_some(self.to)
    }

    /// Returns the newest contiguous range that leads to the end of a timeline; `None` if there is
    /// no WAL.
    ///
    /// # Errors
    /// Not every repository responds, or very many objects at the end are unreadable.
    pub async fn latest(
        repositories: &Repositories,
        cipher: &Cipher,
        timeline: Timeline,
    ) -> Result<Option<Self>, Error> {
        Ok(Self::newest(repositories, cipher, timeline, 1).await?.pop())
    }

    /// Returns all contiguous ranges that lead to a timeline, newest first.
    ///
    /// # Errors
    /// As with [`WalRange::latest`].
    pub async fn all(
        repositories: &Repositories,
        cipher: &Cipher,
        timeline: Timeline,
    ) -> Result<Vec<Self>, Error> {
        Self::newest(repositories, cipher, timeline, usize::MAX).await
    }

    async fn newest(
        repositories: &Repositories,
        cipher: &Cipher,
        timeline: Timeline,
        limit: usize,
    ) -> Result<Vec<Self>, Error> {
        let history = usable_ancestry(repositories, cipher, timeline).await?;
        WalIndex::new(repositories, cipher).ranges(&history, limit).await
    }
}

/// The archived WAL of one timeline before some LSN, according to a listing of the repositories.
#[derive(Debug, Clone, Default)]
struct WalListing {
    /// The contiguous runs of WAL chunks, without the chunks known to be unreadable.
    runs: ChunkRuns,
    /// End LSN of the last listed WAL chunk, readable or not.
    end: Lsn,
}

/// Computes the contiguous WAL ranges of timelines, and shares the listings between them.
///
/// Only the last object of each range is read. A damaged one there shortens the range.
#[derive(Debug)]
pub(crate) struct WalIndex<'a> {
    repositories: &'a Repositories,
    cipher: &'a Cipher,
    /// WAL chunks that no repository can supply, each with the reason.
    pub(crate) unreadable: BTreeMap<String, String>,
    listed: BTreeMap<(Timeline, Lsn), WalListing>,
    times: BTreeMap<WalChunk, WallMillis>,
}

impl<'a> WalIndex<'a> {
    pub(crate) fn new(repositories: &'a Repositories, cipher: &'a Cipher) -> Self {
        let (unreadable, listed, times) = Default::default();
        Self { repositories, cipher, unreadable, listed, times }
    }

    /// Reads a WAL chunk and returns its upload time; `None` if it is unreadable, which is
    /// remembered.
    pub(crate) async fn probe(&mut self, chunk: &WalChunk) -> Result<Option<WallMillis>, Error> {
        if let Some(time) = self.times.get(chunk) {
            return Ok(Some(*time));
        }
        let name = chunk.name();
        if self.unreadable.contains_key(&name) {
            return Ok(None);
        }
        let error = match read_chunk(self.repositories, self.cipher, chunk).await {
            Ok(Some((time, _))) => {
                return Ok(Some(*self.times.entry(chunk.clone()).or_insert(time)));
            }
            Ok(None) => {
                Error::Damaged { name: name.clone(), reason: "the object is missing".to_owned() }
            }
            Err(error @ Error::Damaged { .. }) => error,
            Err(error) => return Err(error),
        };
        if self.unreadable.len() >= UNREADABLE_MAX {
            return Err(error);
        }
        self.unreadable.insert(name, error.to_string());
        self.listed.clear();
        Ok(None)
    }

    async fn list(
        &mut self,
        timeline: Timeline,
        end: Lsn,
        begin: Lsn,
    ) -> Result<WalListing, Error> {
        if let Some(listed) = self.listed.get(&(timeline, end)) {
            return Ok(listed.clone());
        }
        let mut all = self.list_once(timeline, end, begin).await?;
        // A directory's listing can show a new chunk without the one before it. That one exists by
        // now, so a gap is real only if a second listing has it too.
        if all.runs.0.len() > 1 {
            let again = self.list_once(timeline, all.end, begin).await?;
            all.runs.merge(again.runs);
        }
        self.listed.insert((timeline, end), all.clone());
        Ok(all)
    }

    async fn list_once(
        &self,
        timeline: Timeline,
        end: Lsn,
        begin: Lsn,
    ) -> Result<WalListing, Error> {
        let (prefix, unreadable) = (format!("{WAL_PREFIX}/{:08X}", timeline.0), &self.unreadable);
        let found = self.repositories.fold(&prefix, |listed: &mut WalListing, object| {
            let Some(last) = WalChunk::parse(&object.name).filter(|chunk| chunk.from < end) else {
                return;
            };
            listed.end = listed.end.max(last.to.min(end));
            if !unreadable.contains_key(&object.name) {
                listed.runs.add(last.from.max(begin), ChunkRun { to: last.to.min(end), last });
            }
        });
        let mut all = WalListing::default();
        for listed in found.await? {
            all.end = all.end.max(listed.end);
            all.runs.merge(listed.runs);
        }
        Ok(all)
    }

    /// Lists the archived WAL along a timeline lineage, as far back as the newest `limit`
    /// contiguous ranges need.
    async fn compose(&mut self, lineage: &Lineage, limit: usize) -> Result<WalListing, Error> {
        let (mut all, mut end) = (WalListing::default(), Lsn(u64::MAX));
        let mut child = None;
        for entry in lineage.0.iter().rev() {
            // The first segment of a timeline has the end of its parent, which may be nowhere else.
            let begin = if without(Mutant::EndOfParentNeeded) { entry.start } else { Lsn(0) };
            let listed = self.list(entry.epoch.timeline(), end, begin).await?;
            // A gap at the start of the next timeline needs a second listing too.
            let resumes = all.runs.0.keys().next().copied().filter(|from| *from > end);
            if let Some(((child, begin), resumes)) = child.zip(resumes)
                && !listed.runs.0.is_empty()
            {
                all.runs.merge(self.list(child, resumes, begin).await?.runs);
            }
            child = Some((entry.epoch.timeline(), begin));
            all.end = all.end.max(listed.end);
            all.runs.merge(listed.runs);
            // Ancestors end where this timeline begins, so they add nothing to ranges after a later
            // gap.
            let later = all.runs.0.keys().filter(|from| **from > entry.start).count();
            if all.end == Lsn(0) || later >= limit {
                break;
            }
            end = entry.start;
        }
        Ok(all)
    }

    /// Reads backward from an unreadable WAL chunk to a readable one, so that a run of damaged
    /// chunks costs one more listing of the timeline rather than one each.
    async fn probe_before(&mut self, damaged: &WalChunk) -> Result<(), Error> {
        let mut chunks =
            super::list_chunks(self.repositories, &folder(damaged.timeline, damaged.from)).await?;
        chunks.retain(|chunk| chunk.to <= damaged.to);
        chunks.sort_by_key(|chunk| std::cmp::Reverse(chunk.to));
        for chunk in &chunks {
            if self.probe(chunk).await?.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the newest `limit` contiguous ranges of archived WAL that lead to a timeline, newest
    /// first.
    pub(crate) async fn ranges(
        &mut self,
        history: &TimelineHistory,
        limit: usize,
    ) -> Result<Vec<WalRange>, Error> {
        let lineage = history.lineage();
        'compose: loop {
            let WalListing { runs, end } = self.compose(&lineage, limit).await?;
            let mut all = Vec::new();
            for (from, ChunkRun { to, last }) in runs.0.into_iter().rev().take(limit) {
                let Some(until) = self.probe(&last).await? else {
                    self.probe_before(&last).await?;
                    continue 'compose;
                };
                let ends_at_gap = to < end;
                let ends_in = if ends_at_gap { last.timeline } else { history.timeline };
                let epochs = lineage.0.iter().filter(|entry| entry.epoch.timeline() <= ends_in);
                let lineage = Lineage(epochs.copied().collect());
                all.push(WalRange { lineage, from, to, until, ends_at_gap });
            }
            return Ok(all);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn runs_cover_exactly_the_chunks_and_are_not_adjacent(
            cuts in prop::collection::vec((0_u64..200, 0_u64..20), 0..30),
        ) {
            let mut runs = ChunkRuns::default();
            for (from, to) in cuts.iter().map(|(from, length)| (Lsn(*from), Lsn(from + length))) {
                let last = WalChunk { timeline: Timeline(1), from, to, writer: String::new() };
                runs.add(from, ChunkRun { to, last });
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
