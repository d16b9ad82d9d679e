//! Downloads archived WAL and reassembles it into segment files for recovery, with prefetching.

mod chunk_reader;

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use quorate_host::fs::{self, File};
use quorate_postgres::wal::Segment;
use quorate_postgres::wal::timeline_history::{self, TimelineHistory};
use quorate_types::lock::MutexExt;
use quorate_types::{Lsn, Timeline, WallMillis, calendar};
use tokio::task::spawn_blocking;

use self::chunk_reader::{ChunkReader, DOWNLOADS_MAX, LoadedChunk};
use super::chunk::{
    FOLDER_BYTES, SLICE_BYTES, WAL_PREFIX, WalChunk, align_down, contiguous_end, covering_chunks,
    folder,
};
use super::task::TransferTask;
use super::upload::TIME_BYTES;
use crate::mutant::{Mutant, without};
use crate::{Cipher, Error, Repositories};

/// Amount of WAL that is fetched into the spool directory, from the requested segment on. It exceeds
/// the concurrent downloads, so that they continue while a segment is replayed.
const PREFETCH_BYTES: u64 = (DOWNLOADS_MAX as u64 + 2) * SLICE_BYTES;
/// Maximum number of times a WAL fetch lists the archive again, because a listed chunk may since
/// have been replaced by a larger one.
const RELIST_MAX: usize = 3;

/// Fetches archived WAL for a recovery, following one timeline and its ancestors only.
#[derive(Debug)]
pub struct WalFetcher {
    reader: SegmentReader,
    /// A private directory for prefetched files.
    spool: PathBuf,
    prefetches: BTreeMap<String, TransferTask<FetchedSegment>>,
    /// The last folder that was listed for prefetching, and its chunks.
    listing: (String, Vec<WalChunk>),
    partial: Option<PartialSegment>,
    /// Upload time of the newest WAL chunk that the recovery has received.
    delivered: Option<WallMillis>,
}

/// The point at which a recovery's WAL was cut short because the archive is damaged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalDamage {
    /// The first LSN that the recovery did not receive.
    pub at: Lsn,
    /// Upload time of the last WAL chunk before the damage.
    pub until: Option<WallMillis>,
    /// The damaged WAL chunks that ended the recovery; empty if it ended at a gap.
    pub objects: Vec<WalChunk>,
    pub reason: String,
}

impl WalDamage {
    /// Returns the warning for a restore without a recovery target that stopped at damaged or
    /// missing WAL.
    pub fn warning(&self) -> String {
        let after =
            self.until.map_or_else(|| self.at.to_string(), |at| calendar::format_timestamp(at.0));
        format!(
            "WARNING: the WAL has a gap from {} on ({}). This restore ends there, and LOSES ALL \
             TRANSACTIONS COMMITTED AFTER {after}, and possibly some earlier ones",
            self.at, self.reason
        )
    }
}

/// Tells the caller of [`WalFetcher::stop_at_damage`] whether the WAL was ended early.
#[derive(Debug, Clone, Default)]
pub struct DamageStop(Arc<Mutex<Option<WalDamage>>>);

impl DamageStop {
    /// Returns the archive damage that cut the recovery's WAL short, if any.
    pub fn get(&self) -> Option<WalDamage> {
        self.0.lock_unpoisoned().clone()
    }

    fn set(&self, damage: WalDamage) {
        *self.0.lock_unpoisoned() = Some(damage);
    }
}

/// The result of writing a segment file.
#[derive(Debug, Default)]
struct FetchedSegment {
    /// The end of the WAL in the file; `None` if there is none.
    until: Option<Lsn>,
    /// Upload time of the last WAL chunk written to the segment file.
    time: Option<WallMillis>,
    damage: Option<WalDamage>,
}

/// The segment that is still being written, up to the LSN that a standby has received.
#[derive(Debug)]
struct PartialSegment {
    segment: Segment,
    path: PathBuf,
    until: Lsn,
}

#[derive(Debug, Clone)]
struct SegmentReader {
    repositories: Repositories,
    history: TimelineHistory,
    segment_bytes: u64,
    /// LSN at which the fetcher stops reading archived WAL for a recovery.
    cut: Lsn,
    /// If set, a damaged WAL chunk is recorded here and treated as the end of the WAL, instead of
    /// failing the recovery.
    stop: Option<DamageStop>,
    chunks: Arc<ChunkReader>,
}

impl WalFetcher {
    /// Creates a fetcher for the WAL that leads to `timeline`. `spool` is a private directory.
    ///
    /// # Errors
    /// The history of the timeline cannot be determined.
    pub async fn new(
        repositories: Repositories,
        cipher: Cipher,
        timeline: Timeline,
        segment_bytes: u64,
        spool: PathBuf,
    ) -> Result<Self, Error> {
        let history = super::usable_ancestry(&repositories, &cipher, timeline).await?;
        let chunks = Arc::new(ChunkReader::new(repositories.clone(), cipher));
        let reader = SegmentReader {
            repositories,
            history,
            segment_bytes,
            cut: Lsn(u64::MAX),
            stop: None,
            chunks,
        };
        Ok(Self {
            reader,
            spool,
            prefetches: BTreeMap::new(),
            listing: Default::default(),
            partial: None,
            delivered: None,
        })
    }

    /// Makes the fetcher treat a WAL object that is damaged or missing in all repositories as the
    /// end of the WAL, so that an earlier recovery target is still reached. PostgreSQL cannot tell
    /// that from the real end: the caller must check `stop` afterwards, and warn or fail.
    #[must_use]
    pub fn stop_at_damage(mut self, stop: &DamageStop) -> Self {
        self.reader.stop = Some(stop.clone());
        self
    }

    /// Makes the fetcher treat a known gap in the archive as the end of the WAL: see
    /// [`super::WalRange::gap_lsn`].
    #[must_use]
    pub fn cut_at(mut self, cut: Option<Lsn>) -> Self {
        self.reader.cut = cut.unwrap_or(Lsn(u64::MAX));
        self
    }

    /// The history of the timeline that the fetcher follows.
    pub(crate) fn history(&self) -> &TimelineHistory {
        &self.reader.history
    }

    /// The timeline under which a recovery first requests the segment with this number.
    pub fn timeline_of(&self, number: u64) -> Timeline {
        self.reader.requested_timeline(number)
    }

    /// Fetches a file that `restore_command` requests. The caller owns the returned file. `None` if
    /// every repository reports it as missing, or if its timeline is neither the recovery's target
    /// timeline nor an ancestor of it.
    ///
    /// # Errors
    /// It is unknown whether the file exists, or the WAL has a gap there. A recovery must not treat
    /// that as the end of the WAL.
    pub async fn get(&mut self, name: &str) -> Result<Option<PathBuf>, Error> {
        Ok(self.take(name).await?.map(|(path, _)| path))
    }

    /// Like `get`, for a standby that repeatedly requests the segment that is still being written.
    /// The segment is returned only if it has grown, and only the new part is downloaded.
    ///
    /// # Errors
    /// As with [`WalFetcher::get`].
    pub async fn get_incremental(&mut self, name: &str) -> Result<Option<PathBuf>, Error> {
        let bytes = self.reader.segment_bytes;
        let Some(segment) = Segment::parse(name, bytes) else { return self.get(name).await };
        let path = self.spool.join(name);
        let copy = async |from: &Path, to: &Path| {
            let from = from.to_owned();
            write_spooled(to, true, move |to| io::copy(&mut open_spooled(&from)?, to).map(drop))
                .await
        };
        if let Some(open) = self.partial.as_mut().filter(|open| open.segment == segment) {
            let fetched = self.reader.extend(segment, &open.path, open.until, false, None).await?;
            let Some(until) = fetched.until else { return Ok(None) };
            open.until = until;
            copy(&open.path, &path).await?;
            return Ok(Some(path));
        }
        self.partial = None;
        let Some((path, until)) = self.take(name).await? else { return Ok(None) };
        if until.0 < segment.start(bytes).0 + bytes {
            let partial_path = self.spool.join("open");
            copy(&path, &partial_path).await?;
            self.partial = Some(PartialSegment { segment, path: partial_path, until });
        }
        Ok(Some(path))
    }

    /// Waits until no archived WAL segment is being prefetched.
    #[cfg(test)]
    pub(super) async fn wait_for_prefetches(&self) {
        while self.prefetches.values().any(|task| !task.is_finished()) {
            tokio::task::yield_now().await;
        }
    }

    /// Fetches a file from the WAL archive, and returns its local path and the end LSN of the WAL
    /// in it.
    async fn take(&mut self, name: &str) -> Result<Option<(PathBuf, Lsn)>, Error> {
        let path = self.spool.join(name);
        if let Some(timeline) = timeline_history::parse_file_name(name) {
            let Some(text) = self.reader.history_file(timeline).await? else { return Ok(None) };
            write_spooled(&path, true, move |file| file.write_all(&text)).await?;
            return Ok(Some((path, Lsn(0))));
        }
        let Some(segment) = Segment::parse(name, self.reader.segment_bytes) else {
            return Ok(None);
        };
        let was_prefetched = self.prefetches.contains_key(name);
        let listed = self.prefetch(segment).await;
        let prefetched = match self.prefetches.remove(name) {
            Some(mut task) => Some(task.join().await),
            None => listed.err().map(Err),
        };
        let bytes = self.reader.segment_bytes;
        let fetched = match prefetched {
            Some(Ok(whole)) if whole.until == Some(Lsn(segment.start(bytes).0 + bytes)) => {
                Ok(whole)
            }
            // An older failure may have passed.
            Some(Err(error)) if !was_prefetched => Err(error),
            _ => self.reader.fetch(segment, &path, None).await,
        };
        if !matches!(fetched, Ok(FetchedSegment { until: Some(_), damage: None, .. })) {
            // Later segments may be archived by the time they are requested.
            (self.prefetches, self.listing) = Default::default();
        }
        let FetchedSegment { until, time, damage } = fetched?;
        self.delivered = self.delivered.max(time);
        if let Some((damage, stop)) = damage.zip(self.reader.stop.as_ref()) {
            self.reader.cut = damage.at;
            stop.set(WalDamage { until: self.delivered, ..damage });
        }
        Ok(until.map(|until| (path, until)))
    }

    /// Starts fetching the segments from `first` on, as far as they are archived completely.
    async fn prefetch(&mut self, first: Segment) -> Result<(), Error> {
        let bytes = self.reader.segment_bytes;
        // The limit is a slice boundary, so that the segments of one chunk share its download.
        let limit = align_down(first.start(bytes), SLICE_BYTES).0 + PREFETCH_BYTES.max(2 * bytes);
        let mut is_fresh = false;
        for number in first.number..limit.div_ceil(bytes) {
            let segment = match number == first.number {
                true => first,
                false => Segment { timeline: self.reader.requested_timeline(number), number },
            };
            let (name, start) = (segment.file_name(bytes), segment.start(bytes));
            let (end, folder) = (Lsn(start.0 + bytes), folder(segment.timeline, start));
            if self.prefetches.contains_key(&name) {
                continue;
            }
            if self.reader.end(segment.timeline).is_none_or(|cut| cut.min(self.reader.cut) < end) {
                break;
            }
            let is_complete = |chunks: &[WalChunk]| contiguous_end(chunks, start) >= end;
            if self.listing.0 != folder || !is_fresh && !is_complete(&self.listing.1) {
                let chunks = super::list_chunks(&self.reader.repositories, &folder).await?;
                (self.listing, is_fresh) = ((folder, chunks), true);
            }
            if !is_complete(&self.listing.1) {
                break;
            }
            let chunks = self.listing.1.iter().filter(|chunk| chunk.from < end && start < chunk.to);
            let chunks = Some(chunks.cloned().collect());
            let (reader, path) = (self.reader.clone(), self.spool.join(&name));
            let fetch = async move { reader.fetch(segment, &path, chunks).await };
            self.prefetches.insert(name, TransferTask::spawn(fetch));
        }
        Ok(())
    }
}

impl SegmentReader {
    /// Returns the history file of a timeline. Those of the recovery target's ancestors are derived
    /// from the target timeline's history, so their stored copies are not needed.
    async fn history_file(&self, timeline: Timeline) -> Result<Option<Vec<u8>>, Error> {
        // PostgreSQL needs a file for the target timeline, and accepts one without entries.
        const UNKNOWN: &[u8] = b"# the ancestors of this timeline are unknown\n";
        let all = &self.history.entries;
        let own = (timeline == self.history.timeline).then_some(all.len());
        match all.iter().position(|entry| entry.timeline == timeline).or(own) {
            Some(count @ 1..) => Ok(Some(
                TimelineHistory { timeline, entries: all[..count].to_vec() }.render().into(),
            )),
            _ if own.is_some() && timeline > Timeline(1) => Ok(Some(UNKNOWN.to_vec())),
            // Of other timelines PostgreSQL only wants to know whether they exist.
            _ => match super::history_text(&self.repositories, timeline).await {
                Err(Error::Damaged { .. }) => Ok(Some(UNKNOWN.to_vec())),
                text => Ok(text?.map(Vec::from)),
            },
        }
    }

    /// The timeline under which PostgreSQL first requests a segment: the newest that had begun
    /// there.
    fn requested_timeline(&self, number: u64) -> Timeline {
        self.history.timeline_of_segment(number, self.segment_bytes)
    }

    /// Returns the LSN at which the recovery switches from `timeline` to the next one; `None` if
    /// the timeline is not in the recovery's lineage.
    fn end(&self, timeline: Timeline) -> Option<Lsn> {
        let entry = self.history.entries.iter().find(|entry| entry.timeline == timeline);
        let own = (timeline == self.history.timeline).then_some(Lsn(u64::MAX));
        entry
            .map(
                |entry| if without(Mutant::DeposedWalReplayed) { Lsn(u64::MAX) } else { entry.end },
            )
            .or(own)
    }

    /// Returns the LSN at which a timeline's archived WAL resumes after the LSN `reached`. If there
    /// is one, the archive has a gap at `reached` and does not end there.
    async fn resume_lsn(
        &self,
        timeline: Timeline,
        chunks: &[WalChunk],
        reached: Lsn,
        cut: Lsn,
    ) -> Result<Option<Lsn>, Error> {
        let next = chunks.iter().map(|chunk| chunk.from).filter(|from| *from > reached).min();
        let next = match next {
            Some(next) => Some(next),
            None => {
                let folders =
                    self.repositories.folders(&format!("{WAL_PREFIX}/{:08X}", timeline.0)).await?;
                let begin = |name: &String| {
                    let number = u64::from_str_radix(name.rsplit('/').next()?, 16).ok()?;
                    Some(Lsn(number.checked_mul(FOLDER_BYTES)?))
                };
                folders.iter().filter_map(begin).find(|begin| *begin > reached)
            }
        };
        // An ancestor continues in the first segment of its successor.
        let switch_lsn = self.history.shared_until(timeline, Lsn(0));
        let successor = align_down(switch_lsn, self.segment_bytes);
        let successor =
            (timeline != self.history.timeline && reached < successor).then_some(successor);
        Ok(next.filter(|next| *next < cut).or(successor))
    }

    /// Writes a segment to a file, padded with zeros after the end of its WAL.
    async fn fetch(
        &self,
        segment: Segment,
        path: &Path,
        listed: Option<Vec<WalChunk>>,
    ) -> Result<FetchedSegment, Error> {
        let start = segment.start(self.segment_bytes);
        self.extend(segment, path, start, true, listed).await
    }

    /// Writes the archived part of a segment after `from`. A gap is distinguished from the end of
    /// the WAL only if `detect_gaps` is set. A prefetch passes the chunks that cover the segment as
    /// `listed`, and its file is valid only if it is complete.
    async fn extend(
        &self,
        segment: Segment,
        path: &Path,
        from: Lsn,
        detect_gaps: bool,
        mut listed: Option<Vec<WalChunk>>,
    ) -> Result<FetchedSegment, Error> {
        let Some(cut) = self.end(segment.timeline) else { return Ok(FetchedSegment::default()) };
        let start = segment.start(self.segment_bytes);
        let end = Lsn(start.0 + self.segment_bytes).min(cut).min(self.cut);
        let (mut fetched, mut at) = (FetchedSegment::default(), from);
        // Unreadable objects, with the reason. Others may overlap them.
        let (mut damaged, mut relists) = (Vec::<(WalChunk, Error)>::new(), 0);
        // A write of an aborted prefetch can run late, and must not empty another fetch's file.
        let (may_truncate, mut suspected_gap) = (listed.is_none(), None);
        'list: while at < end {
            let mut chunks = match listed.take() {
                Some(chunks) => chunks,
                None => {
                    super::list_chunks(&self.repositories, &folder(segment.timeline, start)).await?
                }
            };
            chunks.retain(|chunk| damaged.iter().all(|(bad, _)| bad != chunk));
            let mut links = owned(covering_chunks(&chunks, at, end));
            if links.is_empty() && damaged.iter().any(|(bad, _)| bad.to > at) {
                links = self.links_of_parent(segment, at..end, &damaged).await?;
            }
            let is_exhausted = links.is_empty();
            let (mut links, mut downloads) = (links.into_iter().peekable(), FuturesOrdered::new());
            loop {
                while let Some((chunk, _)) = links.peek() {
                    let is_shared = chunk.from < start || chunk.to > end;
                    let permit = match (is_shared, downloads.is_empty()) {
                        (true, _) => None,
                        (false, true) => self.chunks.permit().await,
                        (false, false) => self.chunks.spare_permit(),
                    };
                    // A shared download waits for its permit, so it must run alone.
                    let may_start = permit.is_some() || downloads.is_empty();
                    let Some((chunk, range)) = links.next_if(|_| may_start) else { break };
                    downloads.push_back(async move {
                        (self.chunks.read(&chunk, permit).await, chunk, range)
                    });
                    if is_shared {
                        break;
                    }
                }
                // The file is written in order, so that it has no WAL after a damaged chunk.
                let Some((loaded, chunk, range)) = downloads.next().await else { break };
                match loaded {
                    Ok(Some(loaded)) => {
                        let time = loaded.uploaded;
                        self.write(path, start, &chunk, loaded, range.clone(), may_truncate)
                            .await?;
                        (at, fetched.until, fetched.time) =
                            (range.end, Some(range.end), Some(time));
                        continue;
                    }
                    Ok(None) if relists < RELIST_MAX => relists += 1,
                    Ok(None) => {
                        let reason = "the object is listed but missing".to_owned();
                        damaged
                            .push((chunk.clone(), Error::Damaged { name: chunk.name(), reason }));
                    }
                    Err(error @ Error::Damaged { .. }) => damaged.push((chunk, error)),
                    Err(error) => return Err(error),
                }
                continue 'list;
            }
            if at == end {
                break;
            }
            let objects: Vec<_> = damaged.iter().map(|(chunk, _)| chunk.clone()).collect();
            let error = match damaged.iter().position(|(bad, _)| bad.to > at) {
                Some(_) if !is_exhausted => continue,
                Some(index) => damaged.swap_remove(index).1,
                None if !detect_gaps => break,
                None => match self.resume_lsn(segment.timeline, &chunks, at, cut).await? {
                    // A listing is not atomic, and can show a new chunk without the one before it.
                    Some(_) if suspected_gap.replace(at) != Some(at) => continue,
                    Some(resume_lsn) => Error::Refused(format!(
                        "the repositories have no WAL from {at} to {resume_lsn} on timeline {}: \
                         restore to a time before the gap, or from a backup taken after it",
                        segment.timeline
                    )),
                    None => break,
                },
            };
            if self.stop.is_none() {
                return Err(error);
            }
            fetched.damage =
                Some(WalDamage { at, until: None, objects, reason: error.to_string() });
            break;
        }
        Ok(fetched)
    }

    /// Finds WAL chunks of the parent timeline that can replace a damaged chunk in a timeline's
    /// first segment, which repeats the parent's WAL up to the switch.
    async fn links_of_parent(
        &self,
        segment: Segment,
        wanted: Range<Lsn>,
        damaged: &[(WalChunk, Error)],
    ) -> Result<Vec<(WalChunk, Range<Lsn>)>, Error> {
        let mut ancestors = self.history.entries.iter().filter(|e| e.timeline < segment.timeline);
        let Some(parent) = ancestors.find(|entry| entry.end > wanted.start) else {
            return Ok(Vec::new());
        };
        let mut chunks =
            super::list_chunks(&self.repositories, &folder(parent.timeline, wanted.start)).await?;
        chunks.retain(|chunk| damaged.iter().all(|(bad, _)| bad != chunk));
        Ok(owned(covering_chunks(&chunks, wanted.start, wanted.end.min(parent.end))))
    }

    /// Writes a range of an object's WAL into the file of the segment that begins at `start`.
    async fn write(
        &self,
        path: &Path,
        start: Lsn,
        chunk: &WalChunk,
        loaded: Arc<LoadedChunk>,
        range: Range<Lsn>,
        may_truncate: bool,
    ) -> Result<(), Error> {
        let (bytes, first) = (self.segment_bytes, chunk.from);
        write_spooled(path, may_truncate && range.start == start, move |file| {
            file.set_len(bytes)?;
            let offset = |lsn: Lsn| (lsn.0 - first.0) as usize;
            file.write_all_at(
                &loaded.wal[offset(range.start)..offset(range.end)],
                range.start.0 - start.0,
            )
        })
        .await
    }
}

/// Opens or creates a file in the WAL prefetch directory. The directory may belong to PostgreSQL's
/// user while this process is root, so a link that was planted there must not lead to another file.
fn open_spooled(path: &Path) -> io::Result<File> {
    let mut options = fs::OpenOptions::new();
    options.own_file().read(true).write(true).create(true).truncate(false);
    let file = options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?;
    let metadata = file.metadata()?;
    match metadata.is_file() && metadata.nlink() == 1 {
        true => Ok(file),
        false => Err(io::Error::other("the file is a link or a special file")),
    }
}

async fn write_spooled(
    path: &Path,
    truncate: bool,
    write: impl FnOnce(&mut File) -> io::Result<()> + Send + 'static,
) -> Result<(), Error> {
    let own = path.to_owned();
    let written = spawn_blocking(move || {
        let mut file = open_spooled(&own)?;
        if truncate {
            file.set_len(0)?;
        }
        write(&mut file)
    });
    let written = written.await.map_err(|error| Error::Refused(error.to_string()))?;
    written.map_err(|error| spool_error(path, &error))
}

fn owned(links: Vec<(&WalChunk, Range<Lsn>)>) -> Vec<(WalChunk, Range<Lsn>)> {
    links.into_iter().map(|(chunk, range)| (chunk.clone(), range)).collect()
}

fn spool_error(path: &Path, error: &io::Error) -> Error {
    Error::Refused(format!("could not write {}: {error}", path.display()))
}

/// Downloads and decrypts a WAL chunk. Returns its upload time and its WAL, or `None` if the chunk
/// no longer exists.
pub(super) async fn read_chunk(
    repositories: &Repositories,
    cipher: &Cipher,
    chunk: &WalChunk,
) -> Result<Option<(WallMillis, Vec<u8>)>, Error> {
    repositories
        .read_as(&chunk.name(), None, |ciphertext| decrypt_chunk(cipher, chunk, ciphertext))
        .await
}

/// Authenticates a WAL object, and returns its upload time and its WAL.
pub(crate) fn decrypt_chunk(
    cipher: &Cipher,
    chunk: &WalChunk,
    ciphertext: impl Into<Vec<u8>>,
) -> Result<(WallMillis, Vec<u8>), Error> {
    let name = chunk.name();
    let length = TIME_BYTES + usize::try_from(chunk.bytes()).unwrap_or(usize::MAX / 2);
    let mut content = cipher.decrypt_owned(&name, ciphertext.into(), length)?;
    let time = content.first_chunk::<TIME_BYTES>().map(|time| u64::from_be_bytes(*time));
    match time.filter(|_| content.len() == length) {
        Some(time) => {
            content.drain(..TIME_BYTES);
            Ok((WallMillis(time), content))
        }
        None => Err(Error::Damaged { name, reason: "the object is truncated".to_owned() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_symlink_in_the_spool_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let [other, symbolic, hard] =
            ["other", "symbolic", "hard"].map(|name| dir.path().join(name));
        std::fs::write(&other, "kept").unwrap();
        std::os::unix::fs::symlink(&other, &symbolic).unwrap();
        write_spooled(&symbolic, true, |file| file.write_all(b"WAL")).await.unwrap_err();
        std::fs::hard_link(&other, &hard).unwrap();
        write_spooled(&hard, true, |file| file.write_all(b"WAL")).await.unwrap_err();
        assert_eq!(std::fs::read(other).unwrap(), b"kept");
    }
}
