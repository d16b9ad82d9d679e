//! Finds how far a timeline is archived, for members that then skip or release that WAL.
//!
//! A name in a listing does not prove an upload. A failed one can have reached too few repositories,
//! and some stores keep the beginning of an aborted request. Uploads complete in order, so the last
//! complete chunk vouches for the WAL before it.

use std::collections::BTreeMap;

use quorate_postgres::wal::layout::{FIRST_HEADER_BYTES, RECORD_HEADER_BYTES};
use quorate_types::{Lsn, Timeline};

use super::WalSource;
use super::chunk::{SLICE_BYTES, WAL_PREFIX, WalChunk, align_down, contiguous_end, folder};
use super::download::read_chunk;
use super::upload::{TIME_BYTES, read_chunk_content};
use crate::repositories::TRANSFERS_MAX;
use crate::{Cipher, Error, ObjectInfo, Repositories};

/// Maximum amount of WAL whose uploads can have failed together.
const IN_FLIGHT_BYTES: u64 = TRANSFERS_MAX as u64 * SLICE_BYTES;
/// Size of a page header and a segment switch record, which can be equal in two histories.
const INCONCLUSIVE_BYTES_MAX: u64 = FIRST_HEADER_BYTES + RECORD_HEADER_BYTES as u64;

/// A chunk in a listing of the repositories.
#[derive(Debug)]
pub(super) struct ListedChunk {
    pub(super) chunk: WalChunk,
    /// Whether `write_repositories` have it, with the size of its largest copy.
    has_quorum: bool,
}

impl ListedChunk {
    pub(super) async fn list(
        repositories: &Repositories,
        folder: &str,
    ) -> Result<Vec<Self>, Error> {
        let listings = repositories.fold(folder, Vec::<ObjectInfo>::push).await?;
        let mut sizes = BTreeMap::<String, Vec<u64>>::new();
        for object in listings.into_iter().flatten() {
            sizes.entry(object.name).or_default().push(object.bytes);
        }
        let listed = sizes.iter().filter_map(|(name, sizes)| {
            let copies = sizes.iter().filter(|size| Some(*size) == sizes.iter().max()).count();
            let has_quorum = copies >= repositories.write_quorum();
            Some(Self { chunk: WalChunk::parse(name)?, has_quorum })
        });
        Ok(listed.collect())
    }

    /// Downloads the chunk to check that its upload has succeeded.
    pub(super) async fn is_complete(
        &self,
        repositories: &Repositories,
        cipher: &Cipher,
    ) -> Result<bool, Error> {
        if !self.has_quorum {
            return Ok(false);
        }
        match Box::pin(read_chunk(repositories, cipher, &self.chunk)).await {
            Err(Error::Damaged { .. }) => Ok(false),
            found => Ok(found?.is_some()),
        }
    }
}

/// How much of the WAL before an archive's end must be proven to be archived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Precision {
    /// All of it, to continue archiving there.
    Byte,
    /// The whole segments, to release them. This rarely needs a download.
    Segment,
}

/// Returns the end LSN of a timeline's archived WAL and the chunks of its last 16 MiB slice; `None`
/// if it has no archived WAL. `first` is where the timeline's WAL starts.
pub(super) async fn timeline_archive_end(
    (repositories, cipher): (&Repositories, &Cipher),
    source: &WalSource,
    (timeline, first): (Timeline, Lsn),
    precision: Precision,
) -> Result<Option<(Lsn, Vec<WalChunk>)>, Error> {
    let prefix = format!("{WAL_PREFIX}/{:08X}", timeline.0);
    // The member can neither keep nor upload the WAL that it lacks.
    let mut trusted_until = source.oldest_lsn().await?.unwrap_or(Lsn(u64::MAX));
    let unit = source.segment_bytes.min(SLICE_BYTES);
    for name in repositories.folders(&prefix).await?.into_iter().rev() {
        let mut listed = ListedChunk::list(repositories, &format!("{prefix}/{name}")).await?;
        listed.sort_by_key(|listed| listed.chunk.to);
        while let Some(last) = listed.last() {
            let WalChunk { from, to, .. } = last.chunk;
            trusted_until = trusted_until.max(Lsn(to.0.saturating_sub(IN_FLIGHT_BYTES)));
            // The upload of an incomplete slice starts only when all earlier ones have succeeded.
            let is_irrelevant = precision == Precision::Segment && align_down(to, unit) <= from;
            if to <= trusted_until
                || is_irrelevant
                || last.is_complete(repositories, cipher).await?
            {
                let chunks = listed.into_iter().map(|listed| listed.chunk).collect();
                return Ok(last_run(chunks, first));
            }
            listed.pop();
        }
    }
    Ok(None)
}

/// The result of comparing archived WAL with the member's own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WalComparison {
    Equal,
    Different,
    NotArchived,
    /// A chunk is damaged, the member cannot read that WAL, or its segment has only zeros.
    Unknown,
}

/// Compares the archived and the local WAL of `timeline` just before `end`, within one segment.
///
/// Zeros prove nothing: they follow a segment switch, and a restored or preallocated segment can be
/// incomplete. The comparison therefore goes back to the last WAL that both sides have written.
pub(super) async fn compare_wal_before(
    (repositories, cipher): (&Repositories, &Cipher),
    source: &WalSource,
    (timeline, end): (Timeline, Lsn),
) -> Result<WalComparison, Error> {
    let last = Lsn(end.0.saturating_sub(1));
    let listed = ListedChunk::list(repositories, &folder(timeline, last)).await?;
    let chunks: Vec<WalChunk> = listed.into_iter().map(|listed| listed.chunk).collect();
    if chunk_before(&chunks, end).is_none() {
        return Ok(WalComparison::NotArchived);
    }
    let segment_start = align_down(last, source.segment_bytes);
    let (mut next_end, mut equal_bytes) = (end, 0_u64);
    while next_end > segment_start && equal_bytes <= INCONCLUSIVE_BYTES_MAX {
        let Some(chunk) = chunk_before(&chunks, next_end) else { break };
        let (from, to) = (chunk.from.max(segment_start), next_end);
        next_end = from;
        let local =
            source.read_as_user(move |source| read_chunk_content(source, timeline, from, to));
        // WAL that cannot be read ends the search: what precedes it may predate a revert.
        let Ok(Some(local)) = local.await? else { break };
        if local[TIME_BYTES..].iter().all(|&byte| byte == 0) {
            continue;
        }
        let archived = match Box::pin(read_chunk(repositories, cipher, chunk)).await {
            Ok(Some((_, archived))) => archived,
            Ok(None) | Err(Error::Damaged { .. }) => break,
            Err(error) => return Err(error),
        };
        let offset = usize::try_from(from.0 - chunk.from.0).unwrap_or_default();
        for (&theirs, &own) in archived[offset..].iter().zip(&local[TIME_BYTES..]) {
            if theirs == 0 || own == 0 {
                continue;
            }
            if theirs != own {
                return Ok(WalComparison::Different);
            }
            equal_bytes += 1;
        }
    }
    Ok(if equal_bytes == 0 { WalComparison::Unknown } else { WalComparison::Equal })
}

/// Returns the chunk that has the most WAL just before `end`.
fn chunk_before(chunks: &[WalChunk], end: Lsn) -> Option<&WalChunk> {
    chunks.iter().filter(|chunk| chunk.from < end && end <= chunk.to).min()
}

/// Returns the end of the chunks of one folder, and the contiguous ones in the last slice.
fn last_run(mut chunks: Vec<WalChunk>, first: Lsn) -> Option<(Lsn, Vec<WalChunk>)> {
    chunks.sort();
    // Other members backfill gaps, so the WAL after a gap counts.
    let mut run = chunks.first()?.from.max(first);
    let mut until = contiguous_end(&chunks, run);
    while let Some(next) = chunks.iter().find(|chunk| chunk.from > until) {
        (run, until) = (next.from, contiguous_end(&chunks, next.from));
    }
    let from = run.max(align_down(until, SLICE_BYTES));
    chunks.retain(|chunk| chunk.from >= from && chunk.to <= until);
    Some((until, chunks))
}
