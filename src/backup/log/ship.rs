//! Uploads WAL from the primary's `pg_wal` to the repositories.
//!
//! The bytes below the flush LSN are final, so they are read from the files while PostgreSQL keeps
//! writing after them. A new primary first uploads the WAL that its failed predecessor had not.

use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_postgres::history::{self, History};
use quorate_postgres::os_user::OsUser;
use quorate_postgres::wal::{self, Segment};
use quorate_types::{Lsn, Timeline, WallMillis};
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tracing::{info, warn};

use super::piece::{LOG, Piece, SLICE_BYTES, above, below, reaches};
use crate::mutant::{Mutant, without};
use crate::{Error, Seal, Sites};

/// WAL page size. It is a compile-time option of PostgreSQL that no package changes.
const PAGE_BYTES: usize = 8192;
/// Number of chunks in a slice at which the small ones are merged. A quiet cluster uploads one per
/// second, for days.
const PARTS_MAX: usize = if cfg!(test) { 4 } else { 64 };
/// Time for which replaced chunks are kept. A listing is not atomic: one that saw neither them nor
/// their replacement would show a gap.
pub(super) const REPLACED: Duration = Duration::from_secs(60);
/// Size of a chunk's header, which holds the time at which its WAL was read.
pub(super) const TIME_BYTES: usize = 8;

/// The local WAL directory.
#[derive(Debug, Clone)]
pub struct Source {
    /// Path of `pg_wal`.
    pub wal: PathBuf,
    /// The user that PostgreSQL runs as, with whose permissions the WAL is read.
    pub user: OsUser,
    /// WAL segment size.
    pub segment_bytes: u64,
}

impl Source {
    /// Opens a segment for reading; `None` if there is no such file. It blocks.
    pub(super) fn open(&self, segment: Segment) -> io::Result<Option<File>> {
        match crate::files::open(&self.user, &self.wal.join(segment.file_name(self.segment_bytes)))
        {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// Runs blocking file accesses with the permissions of PostgreSQL's user.
    async fn read_as_user<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let source = self.clone();
        let read = blocking(move || source.user.with_file_rights(|| read(&source))).await?;
        read.map_err(|error| file_error(self, &error.to_string()))
    }

    pub(super) async fn segments(&self) -> Result<BTreeSet<Segment>, Error> {
        let found =
            self.read_as_user(|source| wal::segments(&source.wal, source.segment_bytes)).await?;
        found.map_err(|error| file_error(self, &error.source.to_string()))
    }
}

/// A range of WAL that neither the repositories nor this primary have. Unless another member
/// backfills it, a restore can neither stop in it nor replay across it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    pub timeline: Timeline,
    /// Start LSN, inclusive.
    pub from: Lsn,
    /// End LSN, exclusive.
    pub to: Lsn,
}

/// Uploads the WAL of one timeline from its primary.
#[derive(Debug)]
pub struct Shipper {
    sites: Sites,
    seal: Seal,
    source: Source,
    timeline: Timeline,
    writer: String,
    /// All WAL before this LSN is archived.
    until: Lsn,
    /// The chunks of the incomplete slice.
    parts: Vec<Piece>,
    replaced: VecDeque<Replaced>,
    gaps: Vec<Gap>,
}

/// Chunks that a larger one has replaced and that await deletion.
#[derive(Debug)]
struct Replaced {
    names: Vec<String>,
    by: String,
    at: Instant,
}

impl Shipper {
    pub(super) fn new(sites: Sites, seal: Seal, source: Source, timeline: Timeline) -> Self {
        let mut random = [0; 8];
        getrandom::fill(&mut random).expect("the system has random numbers");
        let writer = format!("{:016x}", u64::from_be_bytes(random));
        let (gaps, parts, until) = (Vec::new(), Vec::new(), Lsn(0));
        Self {
            sites,
            seal,
            source,
            timeline,
            writer,
            until,
            parts,
            replaced: VecDeque::new(),
            gaps,
        }
    }

    /// Finds the end of the archive, and uploads the missing WAL of earlier timelines and the
    /// timeline history. `timeline` and `flushed` are the running primary's timeline and flush LSN.
    ///
    /// # Errors
    /// A repository or a file operation fails. Nothing is lost: retry.
    ///
    /// # Panics
    /// The system's random number generator fails.
    pub async fn begin(
        sites: Sites,
        seal: Seal,
        source: Source,
        timeline: Timeline,
        flushed: Lsn,
    ) -> Result<Self, Error> {
        // WAL that only an unreachable repository has is uploaded again.
        let sites = if without(Mutant::EverySiteNeeded) { sites } else { sites.available() };
        let mut shipper = Self::new(sites, seal, source, timeline);
        let history =
            shipper.source.read_as_user(move |source| history::read(&source.wal, timeline)).await?;
        let history = history.map_err(|e| file_error(&shipper.source, &e.to_string()))?;
        let (mut start, mut known) = (Lsn(0), false);
        if let Some(history) = &history {
            known = without(Mutant::AncestorsNotSent) || shipper.send_ancestors(history).await?;
            if !without(Mutant::HistoryNotSent) {
                super::write_history(&shipper.sites, history).await?;
            }
            start = history.start();
        }
        // The first segment of a timeline begins as a copy of its parent's. A recovery requests
        // only that copy.
        let first =
            if without(Mutant::FirstSegmentCut) { start } else { shipper.segment_of(start) };
        let sent = end_of(&shipper.sites, timeline, first).await?;
        shipper.turn_to(timeline, sent, known, first..flushed).await?;
        Ok(shipper)
    }

    /// The start of the segment that holds an LSN.
    fn segment_of(&self, lsn: Lsn) -> Lsn {
        below(lsn, self.source.segment_bytes)
    }

    /// Switches to the range `log` of a timeline, and resumes after `sent`. `known` is set if the
    /// repositories have earlier WAL.
    async fn turn_to(
        &mut self,
        timeline: Timeline,
        sent: Option<(Lsn, Vec<Piece>)>,
        known: bool,
        log: Range<Lsn>,
    ) -> Result<(), Error> {
        self.timeline = timeline;
        (self.until, self.parts) = match sent {
            Some(sent) => sent,
            None if known => (log.start, Vec::new()),
            // Nothing of this cluster is archived yet. A backup from a standby may start a while
            // before the current LSN.
            None => (self.oldest(log.start, log.end).await?, Vec::new()),
        };
        Ok(())
    }

    /// The LSN before which all WAL of this primary's timeline is archived.
    pub fn until(&self) -> Lsn {
        self.until
    }

    /// The WAL that the repositories lack and this primary could not upload.
    pub fn gaps(&self) -> &[Gap] {
        &self.gaps
    }

    /// Uploads at most one slice of the WAL before `flushed`. Call it again while
    /// [`Shipper::until`] is behind.
    ///
    /// # Errors
    /// A repository or a file operation fails. Nothing is lost: retry.
    pub async fn ship(&mut self, flushed: Lsn) -> Result<(), Error> {
        let from = self.until;
        if flushed <= from {
            return Ok(());
        }
        let end = above(from, SLICE_BYTES);
        // Once the slice is complete, one chunk replaces all its parts, provided that their WAL is
        // still in `pg_wal`.
        let first = if flushed >= end { self.parts.first() } else { self.first_small(flushed) };
        let begin = first.map_or(from, |piece| piece.from);
        let Some(piece) = self.send(begin, end.min(flushed)).await? else {
            self.parts.clear();
            // Segments may be smaller than a slice, and uploaded ones are not retained.
            if begin == from || without(Mutant::SliceIsAll) {
                self.skip(flushed).await?;
            }
            return Ok(());
        };
        self.until = piece.to;
        let old = self.parts.extract_if(.., |part| piece.holds(part));
        let names: Vec<_> = old.filter(|part| *part != piece).map(|part| part.name()).collect();
        if !names.is_empty() {
            self.replaced.push_back(Replaced { names, by: piece.name(), at: Instant::now() });
        }
        match flushed < end {
            true => self.parts.push(piece),
            false => self.parts.clear(),
        }
        while let Some(Replaced { names, by, at }) = self.replaced.front()
            && at.elapsed() >= REPLACED
        {
            // A leftover chunk only costs space.
            if let Err(error) = self.sites.remove_replaced(names, by).await {
                warn!(%error, "pieces of the log that are not needed any more stay");
            }
            self.replaced.pop_front();
        }
        Ok(())
    }

    /// If there are too many chunks, returns the one from which they are merged: the first that is
    /// no larger than all WAL after it. So few remain, and a byte is uploaded again only into a
    /// much larger chunk.
    fn first_small(&self, flushed: Lsn) -> Option<&Piece> {
        let is_small = |part: &&Piece| part.bytes() <= flushed.0.saturating_sub(part.to.0);
        self.parts.iter().find(is_small).filter(|_| self.parts.len() >= PARTS_MAX)
    }

    /// Records a gap for WAL that was already removed locally, and continues with the WAL that
    /// exists before `flushed`.
    async fn skip(&mut self, flushed: Lsn) -> Result<(), Error> {
        let (timeline, from) = (self.timeline, self.until);
        let next = above(from, self.source.segment_bytes);
        let to = self.oldest(next, flushed).await?;
        warn!(%timeline, %from, %to, "the sites lack some of the log, and nobody here has it");
        self.gaps.push(Gap { timeline, from, to });
        self.until = to;
        Ok(())
    }

    /// Uploads the missing WAL of the ancestors, back to the first of which the repositories have
    /// something: its primary took care of the earlier ones. Returns whether they had any WAL of
    /// this lineage.
    async fn send_ancestors(&mut self, history: &History) -> Result<bool, Error> {
        let (mut lacking, mut known) = (Vec::new(), false);
        for pair in history.lineage().0.windows(2).rev() {
            let (timeline, first) = (pair[0].epoch.timeline(), self.segment_of(pair[0].start));
            let sent = end_of(&self.sites, timeline, first).await?;
            known = sent.is_some();
            lacking.push((timeline, sent, first, pair[1].start));
            if known {
                break;
            }
        }
        for (timeline, sent, first, end) in lacking.into_iter().rev() {
            let last = self.segment_of(end);
            self.turn_to(timeline, sent, known, first..last).await?;
            if self.until < last {
                info!(%timeline, from = %self.until, to = %end, "the sites get what they lack from before this primary");
            }
            while self.until < last {
                self.ship(last).await?;
            }
            // The rest is read where a recovery reads it, from the file of a later timeline: the
            // ancestor's own file may end before the fork if this member has not streamed all of
            // it. The later file is uploaded anyway, so its absence is not a gap here.
            let bytes = self.source.segment_bytes;
            let later = history.timeline_of_segment(last.0 / bytes, bytes);
            while self.until < end
                && let to = end.min(above(self.until, SLICE_BYTES))
                && self.send_of(later, self.until, to).await?.is_some()
            {
                self.until = to;
            }
        }
        Ok(known)
    }

    /// Returns the start of the first segment in `from..flushed` after which no local segment is
    /// missing, or `flushed` if there is none.
    async fn oldest(&self, from: Lsn, flushed: Lsn) -> Result<Lsn, Error> {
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

    /// Uploads a range of local WAL as one chunk. `None` if that WAL was already removed.
    pub(super) async fn send(&self, from: Lsn, to: Lsn) -> Result<Option<Piece>, Error> {
        self.send_of(self.timeline, from, to).await
    }

    /// Like `send`, but reads the segment files of the timeline `files`.
    async fn send_of(&self, files: Timeline, from: Lsn, to: Lsn) -> Result<Option<Piece>, Error> {
        let piece = Piece { timeline: self.timeline, from, to, writer: self.writer.clone() };
        self.sites.prepare_write().await;
        let (source, seal, name) = (self.source.clone(), self.seal.clone(), piece.name());
        let read = blocking(move || {
            let content = read(&source, files, from, to)?;
            Ok::<_, io::Error>(content.map(|content| seal.close(&name, &content)))
        });
        let read = read.await?.map_err(|error| file_error(&self.source, &error.to_string()))?;
        let Some(sealed) = read else { return Ok(None) };
        match self.sites.create(&piece.name(), sealed.into()).await {
            // A retry after a lost response: encrypting twice yields different bytes.
            Err(Error::Taken { .. }) => Ok(Some(piece)),
            done => done.map(|()| Some(piece)),
        }
    }
}

/// Returns the end of a timeline's archived WAL and the chunks of its last slice; `None` if it has
/// none. Only the last folder is listed: the earlier ones were complete when it was started.
pub(super) async fn end_of(
    sites: &Sites,
    timeline: Timeline,
    first: Lsn,
) -> Result<Option<(Lsn, Vec<Piece>)>, Error> {
    let folders = sites.folders(&format!("{LOG}/{:08X}", timeline.0)).await?;
    let Some(last) = folders.last().and_then(|name| name.rsplit('/').next()) else {
        return Ok(None);
    };
    let last = format!("{LOG}/{:08X}/{last}", timeline.0);
    let pieces = super::pieces(sites, &last).await?;
    let Some(begin) = pieces.iter().map(|piece| piece.from).min() else { return Ok(None) };
    // Other members backfill gaps, so the WAL after a gap counts.
    let mut run = begin.max(first);
    let mut until = reaches(&pieces, run);
    while let Some(next) = pieces.iter().map(|p| p.from).filter(|from| *from > until).min() {
        (run, until) = (next, reaches(&pieces, next));
    }
    let from = run.max(below(until, SLICE_BYTES));
    let last = pieces.into_iter().filter(|p| p.from >= from && p.to <= until);
    let mut last: Vec<_> = last.collect();
    last.sort();
    Ok(Some((until, last)))
}

fn file_error(source: &Source, why: &str) -> Error {
    Error::Refused(format!("{} cannot be read: {why}", source.wal.display()))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    spawn_blocking(work).await.map_err(|error| Error::Refused(format!("a task failed: {error}")))
}

/// Reads a chunk's content: the current time, and the WAL between two LSNs, which may span
/// segments. `None` if a file is gone or has other pages, since PostgreSQL recycles segments.
fn read(source: &Source, timeline: Timeline, from: Lsn, to: Lsn) -> io::Result<Option<Vec<u8>>> {
    let length = usize::try_from(to.0 - from.0).unwrap_or(usize::MAX);
    let mut content = vec![0; TIME_BYTES + length];
    let (time, mut rest) = content.split_at_mut(TIME_BYTES);
    time.copy_from_slice(&now().0.to_be_bytes());
    let mut at = from;
    while !rest.is_empty() {
        let segment = Segment::of(timeline, at, source.segment_bytes);
        let offset = at.0 - segment.start(source.segment_bytes).0;
        let here = usize::try_from(source.segment_bytes - offset).unwrap_or(usize::MAX);
        let (part, after) = rest.split_at_mut(here.min(rest.len()));
        let Some(file) = source.open(segment)? else { return Ok(None) };
        match file.read_exact_at(part, offset) {
            Ok(()) if has_pages(part, at) => {}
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
fn has_pages(part: &[u8], from: Lsn) -> bool {
    let page = PAGE_BYTES as u64;
    let skip = usize::try_from((page - from.0 % page) % page).unwrap_or_default();
    let mut at = from.0 + skip as u64;
    part.get(skip..).unwrap_or_default().chunks(PAGE_BYTES).all(|chunk| {
        let address = chunk.get(8..16).and_then(|bytes| <[u8; 8]>::try_from(bytes).ok());
        let fine =
            address.is_none_or(|bytes| matches!(u64::from_ne_bytes(bytes), a if a == 0 || a == at));
        at += page;
        fine
    })
}

/// The current wall-clock time, for operators who search by time. The order of WAL never depends on
/// it.
pub fn now() -> WallMillis {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    WallMillis(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}
