//! Backfills gaps in the WAL archive. A member releases its WAL only after it has seen it in the
//! repositories.
//!
//! A primary that was re-cloned or rewound while the repositories were unreachable lacks the same
//! WAL as they do, and continues archiving after a gap. The other members have retained that WAL
//! and upload it.

use std::ops::Range;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_domain::protocol::lineage::LineageEntry;
use quorate_types::{Lsn, Timeline};
use tracing::{info, warn};

use super::WalSource;
use super::archive_end::ListedChunk;
use super::chunk::{FOLDER_BYTES, SLICE_BYTES, align_down, contiguous_end, folder, next_boundary};
use super::chunk_writer::ChunkWriter;
use crate::mutant::{Mutant, without};
use crate::repositories::{TransferWindow, WriteTicket};
use crate::{Cipher, Error, Repositories};

/// Start of the writer ID of backfilled chunks. The WAL after them does not prove their upload.
const WRITER_PREFIX: &str = "fill";

/// A WAL position: a timeline, and an LSN on that timeline or one of its ancestors.
pub type TimelineLsn = (Timeline, Lsn);

/// Uploads local WAL to fill gaps in the WAL archive between `seen`, the archive's end at the last
/// check, and `reached`, its end now. `source` is this member's WAL directory, whose content is
/// final up to the LSN `own`.
///
/// Returns whether PostgreSQL may remove all WAL before `reached`. It may not while this member has
/// yet to receive WAL that the archive lacks.
///
/// # Errors
/// A repository fails, or the directory cannot be read.
pub async fn backfill_wal(
    (repositories, cipher): (&Repositories, &Cipher),
    source: &WalSource,
    own: Option<TimelineLsn>,
    seen: Option<TimelineLsn>,
    reached: TimelineLsn,
) -> Result<bool, Error> {
    if seen == Some(reached) || without(Mutant::GapsNotBackfilled) {
        return Ok(true);
    }
    let (repositories, bytes) = (repositories.skip_unreachable(), source.segment_bytes);
    let history = super::ancestry(&repositories, reached.0).await?;
    let seen =
        seen.map_or(Lsn(0), |(timeline, until)| history.shared_until(timeline, Lsn(0)).min(until));
    let oldest = source.oldest_lsn().await?;
    let from = align_down(seen, bytes).max(oldest.unwrap_or(reached.1));
    let own = own.filter(|own| own.0 == reached.0).map_or(Lsn(0), |own| own.1);
    // A recovery reads the segment in which a timeline begins from that timeline.
    let lineage = history.lineage().0;
    let ends = lineage.iter().skip(1).map(|next| align_down(next.start, bytes)).chain([reached.1]);
    let part = |(entry, end): (&LineageEntry, Lsn)| {
        (entry.epoch.timeline(), align_down(entry.start, bytes).max(from)..end)
    };
    let parts: Vec<_> = lineage.iter().zip(ends).map(part).collect();
    let writer = ChunkWriter::new(repositories.clone(), cipher.clone(), source.clone())
        .with_prefix(WRITER_PREFIX);
    let (mut window, mut is_complete) = (TransferWindow::for_uploads(&repositories, 1), true);
    for (timeline, range) in parts {
        for gap in find_gaps(&repositories, cipher, timeline, range).await? {
            if gap.end > own && !without(Mutant::BackfilledTooEarly) {
                return Ok(false);
            }
            let (mut next, mut sent, mut uploads) = (gap.start, 0, FuturesUnordered::new());
            loop {
                while next < gap.end
                    && let Some(slot) = window.try_start(uploads.len())
                {
                    let to = next_boundary(next, bytes.min(SLICE_BYTES)).min(gap.end);
                    let at = std::mem::replace(&mut next, to);
                    // The order does not matter, since later WAL is already archived.
                    let chunk = writer.chunk(timeline, at..to);
                    let upload = writer.clone().upload(chunk, timeline, WriteTicket::default());
                    uploads.push(async move { (upload.await, at, to, slot) });
                }
                let Some((result, at, to, slot)) = uploads.next().await else { break };
                window.finish(slot, matches!(result, Ok(true)));
                match result {
                    // An unreadable old file must not block the rest, and may be readable later.
                    Err(Error::Refused(reason)) => {
                        warn!(%timeline, %at, reason, "could not fill a gap in the archived WAL");
                        is_complete = false;
                    }
                    uploaded => sent += if uploaded? { to.0 - at.0 } else { 0 },
                }
            }
            info!(%timeline, from = %gap.start, to = %gap.end, sent, "uploaded the locally available WAL for a gap in the archive");
        }
    }
    Ok(is_complete)
}

/// Finds the parts of a WAL range that the repositories lack.
async fn find_gaps(
    repositories: &Repositories,
    cipher: &Cipher,
    timeline: Timeline,
    range: Range<Lsn>,
) -> Result<Vec<Range<Lsn>>, Error> {
    let (mut gaps, mut at) = (Vec::new(), range.start);
    while at < range.end {
        let end = next_boundary(at, FOLDER_BYTES).min(range.end);
        let mut chunks = Vec::new();
        for listed in ListedChunk::list(repositories, &folder(timeline, at)).await? {
            let chunk = &listed.chunk;
            let is_unproven = chunk.writer.starts_with(WRITER_PREFIX)
                && chunk.from < end
                && contiguous_end(&chunks, at.max(chunk.from)) < chunk.to;
            if !is_unproven || listed.is_complete(repositories, cipher).await? {
                chunks.push(listed.chunk);
            }
        }
        while let from = contiguous_end(&chunks, at)
            && from < end
        {
            let next = chunks.iter().map(|chunk| chunk.from).filter(|next| *next > from);
            at = next.fold(end, Lsn::min);
            gaps.push(from..at);
        }
        at = end;
    }
    Ok(gaps)
}
