//! The log, back into segments: as a recovery asks for them, and the next ones before it does.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use quorate_domain::types::{Lsn, Timeline, WallMillis};
use quorate_postgres::history::{self, History};
use quorate_postgres::wal::Segment;
use tokio::task::{JoinHandle, spawn_blocking};

use super::piece::{FOLDER_BYTES, LOG, Piece, below, chain, folder};
use super::ship::TIME_BYTES;
use crate::mutant::{Mutant, without};
use crate::{Error, Seal, Sites};

/// So many segments are fetched before they are asked for.
const AHEAD: u64 = 4;
/// How often pieces are looked for anew: one that was replaced by a larger one after the list was made is gone.
const LOOKS: usize = 3;

/// Gives a recovery the log of one lineage, and no other.
#[derive(Debug)]
pub struct Gatherer {
    way: Way,
    /// A directory of its own, for files that were not asked for yet.
    spool: PathBuf,
    ahead: BTreeMap<String, JoinHandle<Result<Option<Lsn>, Error>>>,
    open: Option<Open>,
}

/// The segment that is still being written, as far as it was given to a standby.
#[derive(Debug)]
struct Open {
    segment: Segment,
    path: PathBuf,
    until: Lsn,
}

#[derive(Debug, Clone)]
struct Way {
    sites: Sites,
    seal: Seal,
    history: History,
    segment_bytes: u64,
    /// Nothing behind it is read.
    cut: Lsn,
}

impl Gatherer {
    /// For the log that leads to `timeline`. `spool` is a directory of its own.
    ///
    /// # Errors
    /// It is not known what the history of the timeline is.
    pub async fn new(
        sites: Sites,
        seal: Seal,
        timeline: Timeline,
        segment_bytes: u64,
        spool: PathBuf,
    ) -> Result<Self, Error> {
        let history = super::ancestry(&sites, timeline).await?;
        let way = Way { sites, seal, history, segment_bytes, cut: Lsn(u64::MAX) };
        Ok(Self { way, spool, ahead: BTreeMap::new(), open: None })
    }

    /// The same for a log that is taken to end at a gap: see [`super::Reach::cut`].
    #[must_use]
    pub fn cut_at(mut self, cut: Option<Lsn>) -> Self {
        self.way.cut = cut.unwrap_or(Lsn(u64::MAX));
        self
    }

    /// The timeline by which a recovery asks for the segment of this number first.
    pub fn timeline_of(&self, number: u64) -> Timeline {
        self.way.asked_for(number)
    }

    /// The file of this name as `restore_command` asks for it; `None` if every site says that there is none, or if it
    /// is of another lineage. It is the caller's then.
    ///
    /// # Errors
    /// It is not known whether it is there, or the log has a hole there: a recovery must not end for that.
    pub async fn get(&mut self, name: &str) -> Result<Option<PathBuf>, Error> {
        Ok(self.take(name).await?.map(|(path, _)| path))
    }

    /// The same for a standby, which asks for the segment that is still being written again and again: it is given only
    /// if there is more than the last time, and only that is read.
    ///
    /// # Errors
    /// As with [`Gatherer::get`].
    pub async fn follow(&mut self, name: &str) -> Result<Option<PathBuf>, Error> {
        let bytes = self.way.segment_bytes;
        let Some(segment) = Segment::parse(name, bytes) else { return self.get(name).await };
        let path = self.spool.join(name);
        let copy = async |from: &Path, to: &Path| {
            let copied = tokio::fs::copy(from, to).await;
            copied.map(drop).map_err(|error| spool_error(to, &error))
        };
        if let Some(open) = self.open.as_mut().filter(|open| open.segment == segment) {
            let until = self.way.extend(segment, &open.path, open.until, false).await?;
            let Some(until) = until else { return Ok(None) };
            open.until = until;
            copy(&open.path, &path).await?;
            return Ok(Some(path));
        }
        self.open = None;
        let Some((path, until)) = self.take(name).await? else { return Ok(None) };
        if until.0 < segment.start(bytes).0 + bytes {
            let kept = self.spool.join("open");
            copy(&path, &kept).await?;
            self.open = Some(Open { segment, path: kept, until });
        }
        Ok(Some(path))
    }

    /// Waits until nothing is being fetched ahead.
    #[cfg(test)]
    pub(super) async fn rests(&self) {
        while self.ahead.values().any(|task| !task.is_finished()) {
            tokio::task::yield_now().await;
        }
    }

    /// The file, and up to where it has the log.
    async fn take(&mut self, name: &str) -> Result<Option<(PathBuf, Lsn)>, Error> {
        let path = self.spool.join(name);
        if let Some(timeline) = history::parse_file_name(name) {
            let Some(text) = super::history_text(&self.way.sites, timeline).await? else {
                return Ok(None);
            };
            tokio::fs::write(&path, text).await.map_err(|error| spool_error(&path, &error))?;
            return Ok(Some((path, Lsn(0))));
        }
        let Some(segment) = Segment::parse(name, self.way.segment_bytes) else { return Ok(None) };
        let was_ahead = self.ahead.contains_key(name);
        for number in segment.number..segment.number + AHEAD {
            let timeline = match number == segment.number {
                true => segment.timeline,
                false => self.way.asked_for(number),
            };
            let next = Segment { timeline, number };
            let name = next.file_name(self.way.segment_bytes);
            let (way, path) = (self.way.clone(), self.spool.join(&name));
            let fetch = || tokio::spawn(async move { way.fetch(next, &path).await });
            self.ahead.entry(name).or_insert_with(fetch);
        }
        let Some(fetched) = self.ahead.remove(name) else { return Ok(None) };
        let mut fetched =
            fetched.await.map_err(|error| Error::Refused(format!("a task failed: {error}")))?;
        // By now there may be more of it than when it was fetched ahead.
        let whole = segment.start(self.way.segment_bytes).0 + self.way.segment_bytes;
        if was_ahead && !matches!(fetched, Ok(Some(until)) if until.0 >= whole) {
            fetched = self.way.fetch(segment, &path).await;
        }
        if !matches!(fetched, Ok(Some(_))) {
            // What comes behind it may be there by the time that it is asked for.
            self.ahead.retain(|_, task| {
                task.abort();
                false
            });
        }
        Ok(fetched?.map(|until| (path, until)))
    }
}

impl Way {
    /// The timeline by which PostgreSQL asks for a segment first: the newest that had begun there.
    fn asked_for(&self, number: u64) -> Timeline {
        self.history.timeline_of_segment(number, self.segment_bytes)
    }

    /// Where the lineage leaves a timeline; `None` if it is not of it.
    fn end(&self, timeline: Timeline) -> Option<Lsn> {
        let entry = self.history.entries.iter().find(|entry| entry.timeline == timeline);
        let own = (timeline == self.history.timeline).then_some(Lsn(u64::MAX));
        entry.map(|entry| if without(Mutant::NoCut) { Lsn(u64::MAX) } else { entry.end }).or(own)
    }

    /// Where the log of a timeline goes on behind `reached`, which is no end then.
    async fn behind(
        &self,
        timeline: Timeline,
        pieces: &[Piece],
        reached: Lsn,
        cut: Lsn,
    ) -> Result<Option<Lsn>, Error> {
        let next = pieces.iter().map(|piece| piece.from).filter(|from| *from > reached).min();
        let next = match next {
            Some(next) => Some(next),
            None => {
                let folders = self.sites.folders(&format!("{LOG}/{:08X}", timeline.0)).await?;
                let begin = |name: &String| {
                    let number = u64::from_str_radix(name.rsplit('/').next()?, 16).ok()?;
                    Some(Lsn(number.checked_mul(FOLDER_BYTES)?))
                };
                folders.iter().filter_map(begin).find(|begin| *begin > reached)
            }
        };
        // An ancestor goes on with the first segment of its successor.
        let left = self.history.common(timeline, Lsn(0));
        let successor = below(left, self.segment_bytes);
        let successor =
            (timeline != self.history.timeline && reached < successor).then_some(successor);
        Ok(next.filter(|next| *next < cut).or(successor))
    }

    /// Writes a segment to a file, and zeros where its log ends. Up to where there is any of it.
    async fn fetch(&self, segment: Segment, path: &Path) -> Result<Option<Lsn>, Error> {
        let start = segment.start(self.segment_bytes);
        self.extend(segment, path, start, true).await
    }

    /// Writes what there is of a segment behind `from`. Up to where, if there is anything. Only where it is `looked` for is
    /// a gap told from the end.
    async fn extend(
        &self,
        segment: Segment,
        path: &Path,
        from: Lsn,
        looked: bool,
    ) -> Result<Option<Lsn>, Error> {
        let Some(cut) = self.end(segment.timeline) else { return Ok(None) };
        let start = segment.start(self.segment_bytes);
        let end = Lsn(start.0 + self.segment_bytes).min(cut).min(self.cut);
        if end <= from {
            return Ok(None);
        }
        for look in 1.. {
            let pieces = super::pieces(&self.sites, &folder(segment.timeline, start)).await?;
            let chain = chain(&pieces, from, end);
            let reached = chain.last().map_or(from, |(_, range)| range.end);
            if reached < end
                && looked
                && let Some(behind) = self.behind(segment.timeline, &pieces, reached, cut).await?
            {
                return Err(Error::Refused(format!(
                    "the sites have no log from {reached} to {behind} of timeline {}: restore to a time before it, \
                     or from a backup behind it",
                    segment.timeline
                )));
            }
            if chain.is_empty() {
                return Ok(None);
            }
            let mut options = File::options();
            options.write(true).create(true).truncate(from == start);
            let file = options.open(path).and_then(|file| {
                file.set_len(self.segment_bytes)?;
                Ok(std::sync::Arc::new(file))
            });
            let file = file.map_err(|error| spool_error(path, &error))?;
            let mut whole = true;
            for (piece, range) in chain {
                let Some((_, log)) = read(&self.sites, &self.seal, piece).await? else {
                    whole = false;
                    break;
                };
                let (file, offset) = (std::sync::Arc::clone(&file), range.start.0 - start.0);
                let (first, last) = (range.start.0 - piece.from.0, range.end.0 - piece.from.0);
                let write = spawn_blocking(move || {
                    let index = |n: u64| usize::try_from(n).unwrap_or(usize::MAX);
                    let log = log.get(index(first)..index(last)).unwrap_or_default();
                    file.write_all_at(log, offset)
                });
                let written = write.await.map_err(|error| Error::Refused(error.to_string()))?;
                written.map_err(|error| spool_error(path, &error))?;
            }
            if whole {
                return Ok(Some(reached));
            }
            if look == LOOKS {
                break;
            }
        }
        let name = folder(segment.timeline, start);
        Err(Error::Damaged { name, why: "its list names what is not there".to_owned() })
    }
}

fn spool_error(path: &Path, error: &io::Error) -> Error {
    Error::Refused(format!("{} cannot be written: {error}", path.display()))
}

/// When a piece was read, and its log; `None` if it is gone.
pub(super) async fn read(
    sites: &Sites,
    seal: &Seal,
    piece: &Piece,
) -> Result<Option<(WallMillis, Vec<u8>)>, Error> {
    let name = piece.name();
    let length = TIME_BYTES + usize::try_from(piece.bytes()).unwrap_or(usize::MAX / 2);
    let Some(mut content) = sites.open_sealed(seal, &name, length).await? else { return Ok(None) };
    let time = content.first_chunk::<TIME_BYTES>().map(|time| u64::from_be_bytes(*time));
    match time.filter(|_| content.len() == length) {
        Some(time) => Ok(Some((WallMillis(time), content.split_off(TIME_BYTES)))),
        None => Err(Error::Damaged { name, why: "it is too short".to_owned() }),
    }
}
