//! Reads timeline switches from the archived WAL itself, to find their times and to rebuild lost
//! history files.

use std::sync::atomic::{AtomicU64, Ordering};

use quorate_postgres::wal::layout;
use quorate_postgres::wal::timeline_history::{HistoryEntry, TimelineHistory};
use quorate_types::{Lsn, Timeline, WallMillis};

use super::record::{EventDecoder, WalEvent};
use crate::restore::WallMicros;
use crate::wal::chunk::{
    SLICE_BYTES, WAL_PREFIX, WalChunk, align_down, covering_chunks, folder, next_boundary,
};
use crate::wal::download::read_chunk;
use crate::wal::{history, list_chunks, timelines};
use crate::{Cipher, Error, Repositories};

const PAGE_BYTES: usize = layout::PAGE_BYTES as usize;
/// WAL is decoded in batches of at least this size, if that much is archived.
const BATCH_BYTES: usize = 8 * PAGE_BYTES;

/// The result of searching a timeline's WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SearchResult<T> {
    Found(T),
    /// The search reached the end of the timeline's archived WAL without finding a matching record.
    Absent,
    /// The search hit a gap, a damaged WAL chunk or an undecodable record before any match.
    Unknown,
}

/// Decodes a timeline's archived WAL from `from` until `select` accepts a commit or timeline switch
/// record.
async fn search<T>(
    repositories: &Repositories,
    cipher: &Cipher,
    (timeline, from): (Timeline, Lsn),
    select: impl Fn(Lsn, WalEvent) -> Option<T>,
) -> Result<SearchResult<T>, Error> {
    let (mut decoder, mut at) = (EventDecoder::default(), align_down(from, PAGE_BYTES as u64));
    loop {
        let listed = list_chunks(repositories, &folder(timeline, at)).await?;
        let (mut batch, mut is_damaged) = (Vec::new(), false);
        for (object, range) in covering_chunks(&listed, at, next_boundary(at, SLICE_BYTES)) {
            let wal = match read_chunk(repositories, cipher, object).await {
                Ok(Some((_, wal))) => wal,
                Ok(None) | Err(Error::Damaged { .. }) => {
                    is_damaged = true;
                    break;
                }
                Err(error) => return Err(error),
            };
            let offset = |lsn: Lsn| (lsn.0 - object.from.0) as usize;
            batch.extend_from_slice(&wal[offset(range.start)..offset(range.end)]);
            if batch.len() >= BATCH_BYTES {
                batch.truncate(batch.len() - batch.len() % PAGE_BYTES);
                break;
            }
        }
        for page in batch.chunks(PAGE_BYTES) {
            let mut events =
                decoder.decode_page(at, page).into_iter().filter(|(lsn, _)| *lsn >= from);
            if let Some(found) = events.find_map(|(lsn, event)| select(lsn, event)) {
                return Ok(SearchResult::Found(found));
            }
            if decoder.has_skipped {
                return Ok(SearchResult::Unknown);
            }
            at = Lsn(at.0 + page.len() as u64);
        }
        if is_damaged || batch.is_empty() || batch.len() % PAGE_BYTES != 0 {
            let continues = is_damaged
                || listed.iter().any(|object| object.to > at.max(from))
                || has_later_folder(repositories, timeline, at).await?;
            return Ok(if continues { SearchResult::Unknown } else { SearchResult::Absent });
        }
    }
}

/// Whether the archive has WAL of a timeline in a later folder than the one that holds `lsn`.
async fn has_later_folder(
    repositories: &Repositories,
    timeline: Timeline,
    lsn: Lsn,
) -> Result<bool, Error> {
    let (prefix, own) = (format!("{WAL_PREFIX}/{:08X}", timeline.0), folder(timeline, lsn));
    for name in repositories.folders(&prefix).await? {
        let other = format!("{prefix}/{name}");
        if other > own && !list_chunks(repositories, &other).await?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The time of the first commit or promotion at or after an LSN of a timeline.
pub(crate) async fn first_time(
    repositories: &Repositories,
    cipher: &Cipher,
    from: (Timeline, Lsn),
) -> Result<SearchResult<WallMicros>, Error> {
    let time = |_, event| match event {
        WalEvent::Commit(at) => Some(at),
        WalEvent::Switch { at, .. } => at,
    };
    search(repositories, cipher, from, time).await
}

/// Returns the time of the last commit found before a timeline fork. All commits up to that time
/// precede the fork.
///
/// Both timelines are searched, since the child's first segment repeats the end of the parent.
/// Upload times are the last resort, because archiving may have lagged behind the commits.
pub(crate) async fn last_time_before(
    repositories: &Repositories,
    cipher: &Cipher,
    (parent, child): (Timeline, Timeline),
    fork: Lsn,
) -> Result<Option<WallMicros>, Error> {
    const SLICES_MAX: usize = 4;
    let mut end = fork;
    for _ in 0..SLICES_MAX {
        let slice = align_down(Lsn(end.0.saturating_sub(1)), SLICE_BYTES);
        let on_parent = last_commit(repositories, cipher, parent, (slice, end)).await?;
        let on_child = last_commit(repositories, cipher, child, (slice, end)).await?;
        if let Some(at) = on_parent.max(on_child) {
            return Ok(Some(at));
        }
        end = slice;
    }
    Ok(upload_time_before(repositories, cipher, (parent, fork)).await?.map(WallMicros::from))
}

/// Returns the latest commit time in a range of archived WAL within one 16 MiB slice. Reading stops
/// at the first gap or damaged chunk.
async fn last_commit(
    repositories: &Repositories,
    cipher: &Cipher,
    timeline: Timeline,
    (from, to): (Lsn, Lsn),
) -> Result<Option<WallMicros>, Error> {
    let listed = list_chunks(repositories, &folder(timeline, from)).await?;
    let overlapping = listed.iter().filter(|object| from < object.to && object.from < to);
    let Some(first) = overlapping.map(|object| object.from.max(from)).min() else {
        return Ok(None);
    };
    let start = Lsn(first.0.next_multiple_of(PAGE_BYTES as u64));
    // A `Cell` would keep the future from being `Send`.
    let latest = AtomicU64::new(0);
    let record = |lsn: Lsn, event: WalEvent| {
        if lsn >= to {
            return Some(());
        }
        if let WalEvent::Commit(at) = event {
            latest.fetch_max(at.0, Ordering::Relaxed);
        }
        None
    };
    search(repositories, cipher, (timeline, start), record).await?;
    let latest = latest.load(Ordering::Relaxed);
    Ok((latest > 0).then_some(WallMicros(latest)))
}

/// Returns the upload time of the last readable WAL chunk that ends at or before an LSN.
async fn upload_time_before(
    repositories: &Repositories,
    cipher: &Cipher,
    (timeline, lsn): (Timeline, Lsn),
) -> Result<Option<WallMillis>, Error> {
    const ATTEMPTS: usize = 4;
    let mut listed = list_chunks(repositories, &folder(timeline, lsn)).await?;
    listed.retain(|object| object.to <= lsn);
    listed.sort_by_key(|object| std::cmp::Reverse(object.to));
    for object in listed.iter().take(ATTEMPTS) {
        match read_chunk(repositories, cipher, object).await {
            Ok(Some((time, _))) => return Ok(Some(time)),
            Ok(None) | Err(Error::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// The stored history of a timeline, unless it is missing, damaged or empty.
async fn intact_history(
    repositories: &Repositories,
    timeline: Timeline,
) -> Result<Option<TimelineHistory>, Error> {
    match history(repositories, timeline).await {
        Ok(found) => Ok(found.filter(|history| !history.entries.is_empty())),
        Err(Error::Damaged { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The ancestors of a timeline. A history file that is missing or damaged in all repositories is
/// rebuilt from a descendant's, or from the switch record in the timeline's first segment. If
/// neither exists, the timeline has no known ancestor.
///
/// # Errors
/// A repository does not respond.
pub async fn usable_ancestry(
    repositories: &Repositories,
    cipher: &Cipher,
    timeline: Timeline,
) -> Result<TimelineHistory, Error> {
    // The rebuilt entries, newest first.
    let (mut rebuilt, mut current) = (Vec::new(), timeline);
    let mut entries = loop {
        if current <= Timeline(1) {
            break Vec::new();
        }
        if let Some(history) = intact_history(repositories, current).await? {
            break history.entries;
        }
        if let Some(entries) = from_descendant(repositories, current).await? {
            break entries;
        }
        let Some(entry) = from_wal(repositories, cipher, current).await? else { break Vec::new() };
        current = entry.timeline;
        rebuilt.push(entry);
    };
    entries.extend(rebuilt.into_iter().rev());
    Ok(TimelineHistory { timeline, entries })
}

async fn from_descendant(
    repositories: &Repositories,
    timeline: Timeline,
) -> Result<Option<Vec<HistoryEntry>>, Error> {
    for later in timelines(repositories).await?.into_iter().filter(|later| *later > timeline) {
        if let Some(TimelineHistory { mut entries, .. }) =
            intact_history(repositories, later).await?
            && let Some(index) = entries.iter().position(|entry| entry.timeline == timeline)
        {
            entries.truncate(index);
            return Ok(Some(entries));
        }
    }
    Ok(None)
}

async fn from_wal(
    repositories: &Repositories,
    cipher: &Cipher,
    timeline: Timeline,
) -> Result<Option<HistoryEntry>, Error> {
    let prefix = format!("{WAL_PREFIX}/{:08X}", timeline.0);
    let Some(first) = repositories.folders(&prefix).await?.into_iter().next() else {
        return Ok(None);
    };
    let listed = list_chunks(repositories, &format!("{prefix}/{first}")).await?;
    let Some(WalChunk { from, .. }) = listed.into_iter().min() else { return Ok(None) };
    // The switch is in the first segment. Where that has expired, the search must not read the
    // whole timeline: it ends at the first event in a later segment.
    let Some(limit) = segment_end(repositories, cipher, (timeline, from)).await? else {
        return Ok(None);
    };
    let switch = |lsn, event| match event {
        WalEvent::Switch { from, to, .. } if to == timeline && from < to => Some(Some((from, lsn))),
        _ => (lsn >= limit).then_some(None),
    };
    let SearchResult::Found(Some((parent, end))) =
        search(repositories, cipher, (timeline, from), switch).await?
    else {
        return Ok(None);
    };
    Ok(Some(HistoryEntry { timeline: parent, end, reason: "rebuilt from the WAL".to_owned() }))
}

/// Returns the end LSN of the archived WAL segment that begins at `from`; `None` if none begins
/// there, or it is unreadable.
async fn segment_end(
    repositories: &Repositories,
    cipher: &Cipher,
    (timeline, from): (Timeline, Lsn),
) -> Result<Option<Lsn>, Error> {
    let listed = list_chunks(repositories, &folder(timeline, from)).await?;
    let Some((object, _)) = covering_chunks(&listed, from, Lsn(from.0 + 1)).pop() else {
        return Ok(None);
    };
    let wal = match read_chunk(repositories, cipher, object).await {
        Ok(Some((_, wal))) => wal,
        Ok(None) | Err(Error::Damaged { .. }) => return Ok(None),
        Err(error) => return Err(error),
    };
    let bytes = super::record::segment_bytes(from, &wal);
    Ok(bytes.filter(|bytes| from.0.is_multiple_of(*bytes)).map(|bytes| Lsn(from.0 + bytes)))
}
