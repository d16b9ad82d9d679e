//! Names of WAL chunks, and selection of the chunks that cover an LSN range. Performs no I/O.

use std::ops::Range;

use quorate_types::{Lsn, Timeline};

/// Folder of a backup repository that holds the archived WAL.
pub(super) const WAL_PREFIX: &str = "wal";
/// Bytes of WAL per folder of the WAL archive, which keeps listings short however long a timeline
/// is. No WAL segment is larger than this.
pub const FOLDER_BYTES: u64 = 1 << 30;
/// Size of a slice, the fixed-size range into which archived WAL is divided. No uploaded WAL chunk
/// crosses a slice boundary, and a chunk that holds a whole slice replaces the smaller ones.
pub const SLICE_BYTES: u64 = 16 << 20;

/// An archived range of the WAL of one timeline.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct WalChunk {
    pub timeline: Timeline,
    /// Start LSN, inclusive.
    pub from: Lsn,
    /// End LSN, exclusive.
    pub to: Lsn,
    /// ID of the process that uploaded the WAL chunk. It is random for each run, so that two
    /// writers never use the same object name.
    pub writer: String,
}

/// Returns the repository folder that holds the WAL chunks for an LSN of a timeline.
pub(super) fn folder(timeline: Timeline, lsn: Lsn) -> String {
    format!("{WAL_PREFIX}/{:08X}/{:09X}", timeline.0, lsn.0 / FOLDER_BYTES)
}

/// Rounds an LSN down to a multiple of `bytes`, such as the WAL segment size.
pub(super) fn align_down(lsn: Lsn, bytes: u64) -> Lsn {
    Lsn(lsn.0 - lsn.0 % bytes)
}

/// Returns the next boundary after an LSN, for a unit such as a WAL segment or a folder of the WAL
/// archive.
pub(super) fn next_boundary(lsn: Lsn, bytes: u64) -> Lsn {
    Lsn(align_down(lsn, bytes).0.saturating_add(bytes))
}

impl WalChunk {
    /// Returns the name under which this WAL chunk is stored in a backup repository.
    pub fn name(&self) -> String {
        let Self { timeline, from, to, writer } = self;
        format!("{}/{:016X}-{:016X}-{writer}", folder(*timeline, *from), from.0, to.0)
    }

    /// Parses the name of a repository object as a WAL chunk; `None` for any other name.
    pub fn parse(name: &str) -> Option<Self> {
        let mut parts = name.rsplit('/');
        let (last, _, timeline) = (parts.next()?, parts.next()?, parts.next()?);
        let mut last = last.splitn(3, '-');
        let mut lsn = || u64::from_str_radix(last.next()?, 16).ok().map(Lsn);
        let (from, to) = (lsn()?, lsn()?);
        let timeline = Timeline(u32::from_str_radix(timeline, 16).ok()?);
        let chunk = Self { timeline, from, to, writer: last.next()?.to_owned() };
        (chunk.name().ends_with(name) && from < to).then_some(chunk)
    }

    /// The amount of WAL in the chunk.
    pub fn bytes(&self) -> u64 {
        self.to.0.saturating_sub(self.from.0)
    }

    /// Checks whether this chunk contains all WAL of `other`.
    pub(super) fn contains(&self, other: &Self) -> bool {
        self.timeline == other.timeline && self.from <= other.from && other.to <= self.to
    }
}

/// Selects the chunks that cover the WAL from `from` without a gap, up to `to` at most, each with
/// the range to use. All chunks must be of the same timeline.
pub(super) fn covering_chunks(
    chunks: &[WalChunk],
    from: Lsn,
    to: Lsn,
) -> Vec<(&WalChunk, Range<Lsn>)> {
    let mut sorted: Vec<_> = chunks.iter().collect();
    sorted.sort_by_key(|chunk| chunk.from);
    let (mut sorted, mut chain, mut at) = (sorted.into_iter().peekable(), Vec::new(), from);
    while at < to {
        // Chunks that start before the previous link cannot extend past its end.
        let candidates = std::iter::from_fn(|| sorted.next_if(|chunk| chunk.from <= at));
        let next = candidates.max_by_key(|chunk| chunk.to).filter(|chunk| at < chunk.to);
        let Some(next) = next else { break };
        let end = next.to.min(to);
        chain.push((next, at..end));
        at = end;
    }
    chain
}

/// The end of the contiguous WAL that starts at `from`.
pub(super) fn contiguous_end(chunks: &[WalChunk], from: Lsn) -> Lsn {
    covering_chunks(chunks, from, Lsn(u64::MAX)).last().map_or(from, |(_, range)| range.end)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn chunk(from: u64, to: u64) -> WalChunk {
        WalChunk { timeline: Timeline(5), from: Lsn(from), to: Lsn(to), writer: "w-1".to_owned() }
    }

    #[test]
    fn chunk_name_round_trips() {
        let wal_chunk = chunk(0x1_4000_0000, 0x1_4000_0148);
        let name = "wal/00000005/000000005/0000000140000000-0000000140000148-w-1";
        assert_eq!(wal_chunk.name(), name);
        assert_eq!(WalChunk::parse(name), Some(wal_chunk.clone()));
        assert_eq!(
            WalChunk::parse(&name[4..]),
            Some(wal_chunk),
            "the name relative to the WAL directory is parsed"
        );
        for bad in ["", "wal/5/5/1-2-w", "wal/00000005/000000005/x", &name.replace("148", "000")] {
            assert_eq!(WalChunk::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_chain_ends_at_the_first_gap() {
        let all = [chunk(0, 10), chunk(5, 12), chunk(10, 11), chunk(12, 20), chunk(21, 30)];
        let taken: Vec<_> =
            covering_chunks(&all, Lsn(0), Lsn(100)).into_iter().map(|(_, r)| r).collect();
        assert_eq!(taken, [Lsn(0)..Lsn(10), Lsn(10)..Lsn(12), Lsn(12)..Lsn(20)]);
        assert_eq!(contiguous_end(&all, Lsn(3)), Lsn(20));
        assert_eq!(contiguous_end(&all, Lsn(20)), Lsn(20));
        assert_eq!(covering_chunks(&all, Lsn(0), Lsn(7)).len(), 1);
    }

    proptest! {
        #[test]
        fn a_chain_has_every_byte_once(
            cuts in prop::collection::vec((0_u64..200, 1_u64..40), 0..30), from in 0_u64..200,
        ) {
            let all: Vec<_> = cuts.iter().map(|(from, length)| chunk(*from, from + length)).collect();
            let mut at = from;
            for (wal_chunk, range) in covering_chunks(&all, Lsn(from), Lsn(150)) {
                prop_assert_eq!(range.start.0, at);
                prop_assert!(wal_chunk.from <= range.start && range.end <= wal_chunk.to && range.end > range.start);
                at = range.end.0;
            }
            let covered = |at: u64| all.iter().any(|wal_chunk| wal_chunk.from.0 <= at && at < wal_chunk.to.0);
            prop_assert!(at >= 150 || !covered(at));
        }
    }
}
