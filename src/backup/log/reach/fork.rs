//! Timeline switches as the WAL itself records them: their times, and lost history files.

use std::sync::atomic::{AtomicU64, Ordering};

use quorate_postgres::history::{Entry, History};
use quorate_types::{Lsn, Timeline, WallMillis};

use super::record::{Decoder, Event, PAGE_BYTES};
use crate::log::gather::read;
use crate::log::piece::{LOG, Piece, SLICE_BYTES, above, below, chain, folder};
use crate::log::{history, pieces, timelines};
use crate::restore::WallMicros;
use crate::{Error, Seal, Sites};

/// WAL is decoded in batches of at least this size, if that much is archived.
const CHUNK_BYTES: usize = 8 * PAGE_BYTES;

/// The result of searching a timeline's WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Search<T> {
    Found(T),
    /// The WAL ends without a match.
    Absent,
    /// A gap or a damaged object comes first.
    Unknown,
}

/// Decodes a timeline's WAL from `from` until `select` accepts an event.
async fn search<T>(
    sites: &Sites,
    seal: &Seal,
    (timeline, from): (Timeline, Lsn),
    select: impl Fn(Lsn, Event) -> Option<T>,
) -> Result<Search<T>, Error> {
    let (mut decoder, mut at) = (Decoder::default(), below(from, PAGE_BYTES as u64));
    loop {
        let listed = pieces(sites, &folder(timeline, at)).await?;
        let (mut chunk, mut is_damaged) = (Vec::new(), false);
        for (piece, range) in chain(&listed, at, above(at, SLICE_BYTES)) {
            let wal = match read(sites, seal, piece).await {
                Ok(Some((_, wal))) => wal,
                Ok(None) | Err(Error::Damaged { .. }) => {
                    is_damaged = true;
                    break;
                }
                Err(error) => return Err(error),
            };
            let offset = |lsn: Lsn| (lsn.0 - piece.from.0) as usize;
            chunk.extend_from_slice(&wal[offset(range.start)..offset(range.end)]);
            if chunk.len() >= CHUNK_BYTES {
                chunk.truncate(chunk.len() - chunk.len() % PAGE_BYTES);
                break;
            }
        }
        for page in chunk.chunks(PAGE_BYTES) {
            let mut events = decoder.page(at, page).into_iter().filter(|(lsn, _)| *lsn >= from);
            if let Some(found) = events.find_map(|(lsn, event)| select(lsn, event)) {
                return Ok(Search::Found(found));
            }
            at = Lsn(at.0 + page.len() as u64);
        }
        if is_damaged || chunk.is_empty() || chunk.len() % PAGE_BYTES != 0 {
            let continues = is_damaged
                || listed.iter().any(|piece| piece.to > at.max(from))
                || has_later_folder(sites, timeline, at).await?;
            return Ok(if continues { Search::Unknown } else { Search::Absent });
        }
    }
}

/// Whether a timeline has WAL in a folder after that of `lsn`.
async fn has_later_folder(sites: &Sites, timeline: Timeline, lsn: Lsn) -> Result<bool, Error> {
    let (prefix, own) = (format!("{LOG}/{:08X}", timeline.0), folder(timeline, lsn));
    for name in sites.folders(&prefix).await? {
        let other = format!("{prefix}/{name}");
        if other > own && !pieces(sites, &other).await?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The time of the first commit or promotion at or after an LSN of a timeline.
pub(crate) async fn first_time(
    sites: &Sites,
    seal: &Seal,
    from: (Timeline, Lsn),
) -> Result<Search<WallMicros>, Error> {
    let time = |_, event| match event {
        Event::Commit(at) => Some(at),
        Event::Switch { at, .. } => at,
    };
    search(sites, seal, from, time).await
}

/// A time up to which all commits are before a fork: that of the last commit found before it.
///
/// Both timelines are searched, since the child's first segment repeats the end of the parent.
/// Upload times are the last resort, because archiving may have lagged behind the commits.
pub(crate) async fn last_time_before(
    sites: &Sites,
    seal: &Seal,
    (parent, child): (Timeline, Timeline),
    fork: Lsn,
) -> Result<Option<WallMicros>, Error> {
    const SLICES_MAX: usize = 4;
    let mut end = fork;
    for _ in 0..SLICES_MAX {
        let slice = below(Lsn(end.0.saturating_sub(1)), SLICE_BYTES);
        let on_parent = last_commit(sites, seal, parent, (slice, end)).await?;
        let on_child = last_commit(sites, seal, child, (slice, end)).await?;
        if let Some(at) = on_parent.max(on_child) {
            return Ok(Some(at));
        }
        end = slice;
    }
    Ok(upload_time_before(sites, seal, (parent, fork)).await?.map(WallMicros::from))
}

/// The latest commit time in a part of one slice, up to the first gap or damaged object in it.
async fn last_commit(
    sites: &Sites,
    seal: &Seal,
    timeline: Timeline,
    (from, to): (Lsn, Lsn),
) -> Result<Option<WallMicros>, Error> {
    let listed = pieces(sites, &folder(timeline, from)).await?;
    let overlapping = listed.iter().filter(|piece| from < piece.to && piece.from < to);
    let Some(first) = overlapping.map(|piece| piece.from.max(from)).min() else { return Ok(None) };
    let start = Lsn(first.0.next_multiple_of(PAGE_BYTES as u64));
    // A `Cell` would keep the future from being `Send`.
    let latest = AtomicU64::new(0);
    let record = |lsn: Lsn, event: Event| {
        if lsn >= to {
            return Some(());
        }
        if let Event::Commit(at) = event {
            latest.fetch_max(at.0, Ordering::Relaxed);
        }
        None
    };
    search(sites, seal, (timeline, start), record).await?;
    let latest = latest.load(Ordering::Relaxed);
    Ok((latest > 0).then_some(WallMicros(latest)))
}

/// The upload time of the last readable object that ends at or before an LSN.
async fn upload_time_before(
    sites: &Sites,
    seal: &Seal,
    (timeline, lsn): (Timeline, Lsn),
) -> Result<Option<WallMillis>, Error> {
    const ATTEMPTS: usize = 4;
    let mut listed = pieces(sites, &folder(timeline, lsn)).await?;
    listed.retain(|piece| piece.to <= lsn);
    listed.sort_by_key(|piece| std::cmp::Reverse(piece.to));
    for piece in listed.iter().take(ATTEMPTS) {
        match read(sites, seal, piece).await {
            Ok(Some((time, _))) => return Ok(Some(time)),
            Ok(None) | Err(Error::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// The stored history of a timeline, unless it is missing, damaged or empty.
async fn intact_history(sites: &Sites, timeline: Timeline) -> Result<Option<History>, Error> {
    match history(sites, timeline).await {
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
    sites: &Sites,
    seal: &Seal,
    timeline: Timeline,
) -> Result<History, Error> {
    // The rebuilt entries, newest first.
    let (mut rebuilt, mut current) = (Vec::new(), timeline);
    let mut entries = loop {
        if current <= Timeline(1) {
            break Vec::new();
        }
        if let Some(history) = intact_history(sites, current).await? {
            break history.entries;
        }
        if let Some(entries) = from_descendant(sites, current).await? {
            break entries;
        }
        let Some(entry) = from_wal(sites, seal, current).await? else { break Vec::new() };
        current = entry.timeline;
        rebuilt.push(entry);
    };
    entries.extend(rebuilt.into_iter().rev());
    Ok(History { timeline, entries })
}

async fn from_descendant(sites: &Sites, timeline: Timeline) -> Result<Option<Vec<Entry>>, Error> {
    for later in timelines(sites).await?.into_iter().filter(|later| *later > timeline) {
        if let Some(History { mut entries, .. }) = intact_history(sites, later).await?
            && let Some(index) = entries.iter().position(|entry| entry.timeline == timeline)
        {
            entries.truncate(index);
            return Ok(Some(entries));
        }
    }
    Ok(None)
}

async fn from_wal(sites: &Sites, seal: &Seal, timeline: Timeline) -> Result<Option<Entry>, Error> {
    let prefix = format!("{LOG}/{:08X}", timeline.0);
    let Some(first) = sites.folders(&prefix).await?.into_iter().next() else { return Ok(None) };
    let listed = pieces(sites, &format!("{prefix}/{first}")).await?;
    let Some(Piece { from, .. }) = listed.into_iter().min() else { return Ok(None) };
    // The switch is in the first segment. Where that has expired, the search must not read the
    // whole timeline: it ends at the first event in a later segment.
    let Some(limit) = segment_end(sites, seal, (timeline, from)).await? else { return Ok(None) };
    let switch = |lsn, event| match event {
        Event::Switch { from, to, .. } if to == timeline && from < to => Some(Some((from, lsn))),
        _ => (lsn >= limit).then_some(None),
    };
    let Search::Found(Some((parent, end))) = search(sites, seal, (timeline, from), switch).await?
    else {
        return Ok(None);
    };
    Ok(Some(Entry { timeline: parent, end, reason: "rebuilt from the WAL".to_owned() }))
}

/// The end of the segment that begins at `from`; `None` if none begins there, or it is unreadable.
async fn segment_end(
    sites: &Sites,
    seal: &Seal,
    (timeline, from): (Timeline, Lsn),
) -> Result<Option<Lsn>, Error> {
    let listed = pieces(sites, &folder(timeline, from)).await?;
    let Some((piece, _)) = chain(&listed, from, Lsn(from.0 + 1)).pop() else { return Ok(None) };
    let wal = match read(sites, seal, piece).await {
        Ok(Some((_, wal))) => wal,
        Ok(None) | Err(Error::Damaged { .. }) => return Ok(None),
        Err(error) => return Err(error),
    };
    let bytes = super::record::segment_bytes(from, &wal);
    Ok(bytes.filter(|bytes| from.0.is_multiple_of(*bytes)).map(|bytes| Lsn(from.0 + bytes)))
}
