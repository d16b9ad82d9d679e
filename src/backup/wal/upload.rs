//! Uploads WAL from the primary's `pg_wal` to the repositories.
//!
//! The bytes below the flush LSN are final, so they are read from the files while PostgreSQL keeps
//! writing after them. A new primary first uploads the WAL that its failed predecessor had not.
//!
//! The slices of a backlog are uploaded concurrently, but appear in the repositories in LSN order.
//! The archive thus has no gap at any moment, wherever the process stops.

use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::wal::layout::{PAGE_BYTES, PageHeader};
use quorate_postgres::wal::timeline_history::{self, TimelineHistory};
use quorate_postgres::wal::{self, Segment};
use quorate_types::{Lsn, Timeline, WallMillis};
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tracing::{info, warn};

use super::archive_end::{Precision, WalComparison, compare_wal_before, timeline_archive_end};
use super::chunk::{SLICE_BYTES, WalChunk, align_down, next_boundary};
use super::chunk_writer::ChunkWriter;
use super::task::TransferTask;
use crate::mutant::{Mutant, without};
use crate::repositories::{
    TRANSFERS_MAX, TransferSlot, TransferWindow, WriteSequence, WriteTicket,
};
use crate::{Cipher, Error, Repositories};

/// Number of archived chunks within one 16 MiB slice of WAL that triggers merging the small ones. A
/// quiet cluster uploads one chunk per second, for days.
const PARTS_MAX: usize = if cfg!(test) { 4 } else { 64 };
/// How long WAL chunks are kept after a merged chunk has replaced them. A repository listing is not
/// atomic: one that saw neither them nor their replacement would show a gap.
pub(super) const REPLACED_CHUNK_GRACE: Duration = Duration::from_secs(60);
/// Size of a chunk's header, which holds the time at which its WAL was read.
pub(super) const TIME_BYTES: usize = 8;

/// The local WAL directory.
#[derive(Debug, Clone)]
pub struct WalSource {
    /// Path of `pg_wal`.
    pub wal: PathBuf,
    /// The user that PostgreSQL runs as, with whose permissions the WAL is read.
    pub user: OsUser,
    /// WAL segment size.
    pub segment_bytes: u64,
}

impl WalSource {
    /// Opens a segment for reading; `None` if there is no such file. It blocks.
    pub(super) fn open(&self, segment: Segment) -> io::Result<Option<File>> {
        match crate::member::files::open(
            &self.user,
            &self.wal.join(segment.file_name(self.segment_bytes)),
        ) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// Runs blocking file accesses with the permissions of PostgreSQL's user.
    pub(super) async fn read_as_user<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let source = self.clone();
        let read = blocking(move || source.user.with_file_rights(|| read(&source))).await?;
        read.map_err(|error| file_error(self, &error.to_string()))
    }

    /// The start of the oldest segment of any timeline.
    pub(super) async fn oldest_lsn(&self) -> Result<Option<Lsn>, Error> {
        Ok(self.segments().await?.iter().map(|segment| segment.start(self.segment_bytes)).min())
    }

    async fn segments(&self) -> Result<BTreeSet<Segment>, Error> {
        let found =
            self.read_as_user(|source| wal::segments(&source.wal, source.segment_bytes)).await?;
        found.map_err(|error| file_error(self, &error.source.to_string()))
    }
}

/// A range of WAL that neither the repositories nor this primary have. Unless another member
/// backfills it, a restore can neither stop in it nor replay across it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalGap {
    pub timeline: Timeline,
    /// Start LSN, inclusive.
    pub from: Lsn,
    /// End LSN, exclusive.
    pub to: Lsn,
}

/// Uploads the WAL of one timeline from its primary.
#[derive(Debug)]
pub struct WalUploader {
    repositories: Repositories,
    cipher: Cipher,
    source: WalSource,
    timeline: Timeline,
    writer: ChunkWriter,
    /// The running uploads in LSN order. They continue the archived WAL without a gap.
    uploads: VecDeque<RunningUpload>,
    sequence: WriteSequence,
    window: TransferWindow,
    /// All WAL before this LSN is archived.
    archived_lsn: Lsn,
    /// The WAL chunks uploaded so far for the current, incomplete 16 MiB slice of the archive.
    parts: Vec<WalChunk>,
    replaced: VecDeque<ReplacedChunks>,
    gaps: Vec<WalGap>,
}

#[derive(Debug)]
struct RunningUpload {
    chunk: WalChunk,
    /// Yields false if the WAL was already removed.
    task: TransferTask<bool>,
    slot: TransferSlot,
}

/// Chunks that a larger one has replaced and that await deletion.
#[derive(Debug)]
struct ReplacedChunks {
    names: Vec<String>,
    by: String,
    at: Instant,
}

impl WalUploader {
    fn new(
        repositories: Repositories,
        cipher: Cipher,
        source: WalSource,
        timeline: Timeline,
    ) -> Self {
        Self {
            writer: ChunkWriter::new(repositories.clone(), cipher.clone(), source.clone()),
            window: TransferWindow::for_uploads(&repositories, TRANSFERS_MAX),
            repositories,
            cipher,
            source,
            timeline,
            uploads: VecDeque::new(),
            sequence: WriteSequence::default(),
            archived_lsn: Lsn(0),
            parts: Vec::new(),
            replaced: VecDeque::new(),
            gaps: Vec::new(),
        }
    }

    /// Finds the end of the archive, and uploads the missing WAL of earlier timelines and the
    /// timeline history. `timeline` and `flushed` are the running primary's timeline and flush LSN.
    ///
    /// # Errors
    /// A repository or a file operation fails. Nothing is lost: retry. [`Error::ForeignTimeline`]
    /// lasts until an operator intervenes.
    ///
    /// # Panics
    /// The system's random number generator fails.
    pub async fn start(
        repositories: Repositories,
        cipher: Cipher,
        source: WalSource,
        timeline: Timeline,
        flushed: Lsn,
    ) -> Result<Self, Error> {
        // WAL that only an unreachable repository has is uploaded again.
        let repositories = if without(Mutant::AllRepositoriesRequired) {
            repositories
        } else {
            repositories.skip_unreachable()
        };
        let mut uploader = Self::new(repositories, cipher, source, timeline);
        let history = uploader
            .source
            .read_as_user(move |source| timeline_history::read(&source.wal, timeline))
            .await?;
        let history = history.map_err(|e| file_error(&uploader.source, &e.to_string()))?;
        let (mut start, mut has_earlier_wal) = (Lsn(0), false);
        if let Some(history) = &history {
            has_earlier_wal = without(Mutant::AncestorWalNotUploaded)
                || uploader.upload_ancestors(history).await?;
            if !without(Mutant::HistoryNotUploaded) {
                super::write_history(&uploader.repositories, history).await?;
            }
            start = history.start();
        }
        // The first segment of a timeline begins as a copy of its parent's. A recovery requests
        // only that copy.
        let first = if without(Mutant::FirstSegmentTruncated) {
            start
        } else {
            uploader.segment_start(start)
        };
        let archived = uploader.archive_end(timeline, first).await?;
        if let Some((end, _)) = &archived {
            let comparison = uploader.compare_wal(timeline, first..flushed.min(*end)).await?;
            // No other member has WAL of this timeline that its primary has not written yet.
            // If the WAL is equal, another process has uploaded more since `flushed` was read.
            if comparison == WalComparison::Different
                || (comparison != WalComparison::Equal && *end > flushed)
            {
                return Err(Error::ForeignTimeline(timeline));
            }
        }
        uploader.switch_timeline(timeline, archived, has_earlier_wal, first..flushed).await?;
        Ok(uploader)
    }

    async fn archive_end(
        &self,
        timeline: Timeline,
        first: Lsn,
    ) -> Result<Option<(Lsn, Vec<WalChunk>)>, Error> {
        let archive = (&self.repositories, &self.cipher);
        timeline_archive_end(archive, &self.source, (timeline, first), Precision::Byte).await
    }

    /// Compares the end of `range` with the archive. Equal history files do not prove equal WAL: a
    /// cluster that starts twice from one disk snapshot begins the same timeline at the same LSN.
    async fn compare_wal(
        &self,
        timeline: Timeline,
        range: Range<Lsn>,
    ) -> Result<WalComparison, Error> {
        if range.is_empty() {
            return Ok(WalComparison::Unknown);
        }
        let archive = (&self.repositories, &self.cipher);
        Box::pin(compare_wal_before(archive, &self.source, (timeline, range.end))).await
    }

    /// The start of the segment that holds an LSN.
    fn segment_start(&self, lsn: Lsn) -> Lsn {
        align_down(lsn, self.source.segment_bytes)
    }

    /// Starts archiving `timeline`, whose WAL spans `range`, and resumes after its already archived
    /// part, `archived`. `has_earlier_wal` is set if the repositories have earlier WAL.
    async fn switch_timeline(
        &mut self,
        timeline: Timeline,
        archived: Option<(Lsn, Vec<WalChunk>)>,
        has_earlier_wal: bool,
        range: Range<Lsn>,
    ) -> Result<(), Error> {
        self.timeline = timeline;
        (self.archived_lsn, self.parts) = match archived {
            Some(archived) => archived,
            None if has_earlier_wal => (range.start, Vec::new()),
            // Nothing of this cluster is archived yet. A backup from a standby may start a while
            // before the current LSN.
            None => (self.oldest_local_lsn(range.start, range.end).await?, Vec::new()),
        };
        Ok(())
    }

    /// The LSN before which all WAL of this primary's timeline is archived.
    pub fn archived_lsn(&self) -> Lsn {
        self.archived_lsn
    }

    /// The WAL that the repositories lack and this primary could not upload.
    pub fn gaps(&self) -> &[WalGap] {
        &self.gaps
    }

    /// Archives the next 16 MiB or less of the WAL before `flushed`, and starts uploading the
    /// slices after it. Call it again while [`WalUploader::archived_lsn`] is behind.
    ///
    /// # Errors
    /// A repository or a file operation fails. Nothing is lost: retry.
    pub async fn upload_next(&mut self, flushed: Lsn) -> Result<(), Error> {
        self.upload_next_until(flushed, std::future::pending()).await
    }

    /// Like [`WalUploader::upload_next`], but returns early when `deadline` completes. The uploads
    /// then continue in the background.
    pub(crate) async fn upload_next_until(
        &mut self,
        flushed: Lsn,
        deadline: impl Future<Output = ()>,
    ) -> Result<(), Error> {
        // Behind other uploads, an incomplete slice is likely to be complete before its turn.
        self.start_uploads(align_down(flushed, SLICE_BYTES));
        if self.uploads.is_empty() {
            self.start_uploads(flushed);
        }
        let Some(first) = self.uploads.front_mut() else { return Ok(()) };
        let result = tokio::select! {
            biased;
            result = first.task.join() => result,
            () = deadline => return Ok(()),
        };
        let Some(RunningUpload { chunk, slot, .. }) = self.uploads.pop_front() else {
            return Ok(());
        };
        self.window.finish(slot, result.is_ok());
        if !matches!(result, Ok(true)) {
            (self.uploads, self.sequence) = Default::default();
        }
        if !result? {
            self.parts.clear();
            // Segments may be smaller than a slice, and uploaded ones are not retained.
            if chunk.from == self.archived_lsn || without(Mutant::PartialSliceSkipped) {
                self.skip_gap(flushed.max(chunk.to)).await?;
            }
            return Ok(());
        }
        self.record_archived(chunk);
        self.start_uploads(align_down(flushed, SLICE_BYTES));
        self.remove_replaced_chunks().await;
        Ok(())
    }

    /// Starts as many uploads of the WAL before `end` as the window allows.
    fn start_uploads(&mut self, end: Lsn) {
        while let Some(chunk) = self.next_chunk(end)
            && let Some(slot) = self.window.try_start(self.uploads.len())
        {
            let ticket = match without(Mutant::UploadsUnordered) {
                true => WriteTicket::default(),
                false => self.sequence.next_ticket(),
            };
            let upload = self.writer.clone().upload(chunk.clone(), self.timeline, ticket);
            self.uploads.push_back(RunningUpload {
                chunk,
                task: TransferTask::spawn(upload),
                slot,
            });
        }
    }

    /// Returns the chunk that follows the running uploads, if they leave any WAL before `end`.
    fn next_chunk(&self, end: Lsn) -> Option<WalChunk> {
        let last = self.uploads.back().map(|upload| &upload.chunk);
        let from = last.map_or(self.archived_lsn, |last| last.to);
        let slice = align_down(from, SLICE_BYTES)..next_boundary(from, SLICE_BYTES);
        // Once the slice is complete, one chunk replaces all its parts, provided that their WAL is
        // still in `pg_wal`.
        let first =
            if end >= slice.end { self.parts.first().or(last) } else { self.merge_start(end) };
        let begin = first.map_or(from, |chunk| chunk.from).max(slice.start);
        (from < end).then(|| self.writer.chunk(self.timeline, begin..slice.end.min(end)))
    }

    fn record_archived(&mut self, chunk: WalChunk) {
        self.archived_lsn = chunk.to;
        let old = self.parts.extract_if(.., |part| chunk.contains(part));
        let names: Vec<_> = old.filter(|part| *part != chunk).map(|part| part.name()).collect();
        if !names.is_empty() {
            self.replaced.push_back(ReplacedChunks { names, by: chunk.name(), at: Instant::now() });
        }
        match chunk.to.0.is_multiple_of(SLICE_BYTES) {
            true => self.parts.clear(),
            false => self.parts.push(chunk),
        }
    }

    async fn remove_replaced_chunks(&mut self) {
        while let Some(ReplacedChunks { names, by, at }) = self.replaced.front()
            && at.elapsed() >= REPLACED_CHUNK_GRACE
        {
            // A leftover chunk only costs space.
            if let Err(error) = self.repositories.remove_replaced(names, by).await {
                warn!(%error, "could not remove superseded WAL chunks");
            }
            self.replaced.pop_front();
        }
    }

    /// Selects the archived WAL chunk at which to start merging, if the current 16 MiB slice of the
    /// archive has too many chunks. It is the first chunk that is no larger than all later ones
    /// together, so few chunks remain, and a byte is uploaded again only as part of a much larger
    /// chunk.
    fn merge_start(&self, flushed: Lsn) -> Option<&WalChunk> {
        let is_small = |part: &&WalChunk| part.bytes() <= flushed.0.saturating_sub(part.to.0);
        self.parts.iter().find(is_small).filter(|_| self.parts.len() >= PARTS_MAX)
    }

    /// Records a gap for WAL that was already removed locally, and continues with the WAL that
    /// exists before `flushed`.
    async fn skip_gap(&mut self, flushed: Lsn) -> Result<(), Error> {
        let (timeline, from) = (self.timeline, self.archived_lsn);
        let next = next_boundary(from, self.source.segment_bytes);
        let to = self.oldest_local_lsn(next, flushed).await?;
        warn!(%timeline, %from, %to, "the archived WAL has a gap: the missing WAL is no longer in pg_wal");
        self.gaps.push(WalGap { timeline, from, to });
        self.archived_lsn = to;
        Ok(())
    }

    /// Uploads the unarchived WAL of ancestor timelines. It goes back only to the newest ancestor
    /// that has any archived WAL, because that timeline's primary has archived the earlier ones.
    /// Returns whether any ancestor had archived WAL.
    async fn upload_ancestors(&mut self, history: &TimelineHistory) -> Result<bool, Error> {
        let (mut missing, mut has_earlier_wal) = (Vec::new(), false);
        for pair in history.lineage().0.windows(2).rev() {
            let (timeline, first) = (pair[0].epoch.timeline(), self.segment_start(pair[0].start));
            let archived = self.archive_end(timeline, first).await?;
            has_earlier_wal = archived.is_some();
            if let Some((end, _)) = &archived {
                // A recovery reads the segment of the fork from the later timeline.
                let shared = first..self.segment_start(pair[1].start).min(*end);
                if self.compare_wal(timeline, shared).await? == WalComparison::Different {
                    return Err(Error::ForeignTimeline(timeline));
                }
            }
            missing.push((timeline, archived, first, pair[1].start));
            if has_earlier_wal {
                super::verify_ancestor(&self.repositories, history, timeline).await?;
                break;
            }
        }
        for (timeline, archived, first, end) in missing.into_iter().rev() {
            let last = self.segment_start(end);
            self.switch_timeline(timeline, archived, has_earlier_wal, first..last).await?;
            if self.archived_lsn < last {
                info!(%timeline, from = %self.archived_lsn, to = %end, "archiving missing WAL of an earlier timeline");
            }
            while self.archived_lsn < last {
                self.upload_next(last).await?;
            }
            // The rest is read where a recovery reads it, from the file of a later timeline: the
            // ancestor's own file may end before the fork if this member has not streamed all of
            // it. The later file is uploaded anyway, so its absence is not a gap here.
            let bytes = self.source.segment_bytes;
            let later = history.timeline_of_segment(last.0 / bytes, bytes);
            while self.archived_lsn < end
                && let to = end.min(next_boundary(self.archived_lsn, SLICE_BYTES))
                && let chunk = self.writer.chunk(timeline, self.archived_lsn..to)
                && self.writer.clone().upload(chunk, later, WriteTicket::default()).await?
            {
                self.archived_lsn = to;
            }
        }
        Ok(has_earlier_wal)
    }

    /// Returns the start of the first segment in `from..flushed` after which no local segment is
    /// missing, or `flushed` if there is none.
    async fn oldest_local_lsn(&self, from: Lsn, flushed: Lsn) -> Result<Lsn, Error> {
        let bytes = self.source.segment_bytes;
        let all = self.source.segments().await?.into_iter();
        // Preallocated and recycled segments also exist, after the written WAL.
        let counts =
            |s: &Segment| s.timeline == self.timeline && (from..flushed).contains(&s.start(bytes));
        let all: Vec<_> = all.filter(counts).collect();
        let gap = all.windows(2).rposition(|pair| pair[0].number + 1 != pair[1].number);
        let first = all.get(gap.map_or(0, |at| at + 1));
        Ok(first.map_or(flushed, |segment| segment.start(bytes)))
    }
}

pub(super) fn file_error(source: &WalSource, reason: &str) -> Error {
    Error::Refused(format!("could not read {}: {reason}", source.wal.display()))
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    spawn_blocking(work)
        .await
        .map_err(|error| Error::Refused(format!("a background task failed: {error}")))
}

/// Builds the content of a WAL chunk for upload: the current time, and the local WAL between two
/// LSNs, which may span segments. `None` if PostgreSQL has removed or recycled a segment file.
pub(super) fn read_chunk_content(
    source: &WalSource,
    timeline: Timeline,
    from: Lsn,
    to: Lsn,
) -> io::Result<Option<Vec<u8>>> {
    let length = usize::try_from(to.0 - from.0).unwrap_or(usize::MAX);
    let mut content = vec![0; TIME_BYTES + length];
    let (time, mut rest) = content.split_at_mut(TIME_BYTES);
    time.copy_from_slice(&now().0.to_be_bytes());
    let mut at = from;
    while !rest.is_empty() {
        let segment = Segment::containing(timeline, at, source.segment_bytes);
        let offset = at.0 - segment.start(source.segment_bytes).0;
        let here = usize::try_from(source.segment_bytes - offset).unwrap_or(usize::MAX);
        let (part, after) = rest.split_at_mut(here.min(rest.len()));
        let Some(file) = source.open(segment)? else { return Ok(None) };
        match file.read_exact_at(part, offset) {
            Ok(()) if has_expected_pages(part, at) => {}
            Ok(()) => return Ok(None),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            Err(error) => return Err(error),
        }
        at = Lsn(at.0 + part.len() as u64);
        rest = after;
    }
    Ok(Some(content))
}

/// Checks that every page that begins in `part` has the expected address. Pages after a segment
/// switch are empty.
fn has_expected_pages(part: &[u8], from: Lsn) -> bool {
    let page = PAGE_BYTES;
    let skip = usize::try_from((page - from.0 % page) % page).unwrap_or_default();
    let mut at = from.0 + skip as u64;
    part.get(skip..).unwrap_or_default().chunks(page as usize).all(|page_bytes| {
        let is_valid =
            PageHeader(page_bytes).address().is_none_or(|address| address == 0 || address == at);
        at += page;
        is_valid
    })
}

/// Returns the wall-clock time that is stored in an uploaded WAL chunk, so that operators can
/// search by time. The order of WAL never depends on it.
pub fn now() -> WallMillis {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    WallMillis(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}
