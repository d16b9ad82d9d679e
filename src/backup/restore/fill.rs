//! The worker threads of a restore, which fetch and write the missing blocks of files.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use quorate_postgres::os_user::{OsUser, humble};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::fetch::{Fetched, Frames};
use super::place::{self, Place};
use super::{Error, Job, acting};
use crate::base::known::Shelf;
use crate::base::manifest::{Kind, Manifest};
use crate::base::pace::{Pace, Progress};
use crate::base::pack::{self, Contents};
use crate::base::part::{self, BLOCK, Block, Frame, PART, Part};
use crate::{Seal, Sites};

/// Amount of file data per batch. One pack can describe this much.
const BATCH: u64 = 64 << 20;

/// A file part to restore: the index of its manifest entry, its index in the file, and the index of
/// its block list in the pack.
#[derive(Clone, Copy)]
struct Wanted {
    entry: u32,
    nth: u32,
    list: u32,
}

/// Parts whose block lists are in one pack.
struct Batch {
    pack: u32,
    parts: Vec<Wanted>,
}

/// A part, and which of its blocks must be fetched.
struct Lacking {
    wanted: Wanted,
    part: Part,
    blocks: Vec<bool>,
}

impl Lacking {
    fn blocks(&self) -> impl Iterator<Item = (usize, &Block)> {
        self.part.blocks.iter().enumerate().filter(|(nth, _)| self.blocks[*nth])
    }
}

struct Fill {
    place: Arc<Place>,
    manifest: Arc<Manifest>,
    sites: Sites,
    seal: Seal,
    progress: Arc<Progress>,
    batches: Vec<Batch>,
    next: AtomicUsize,
    synced: AtomicUsize,
    shelf: Shelf,
    pace: Pace,
    stop: AtomicBool,
    runtime: Handle,
    user: Option<OsUser>,
}

/// Stops the threads when the restore is canceled.
struct Guard(Arc<Fill>);

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.stop.store(true, Ordering::Relaxed);
    }
}

/// Writes the content of all files, and syncs them.
pub async fn fill(
    job: &Job,
    place: &Arc<Place>,
    manifest: &Arc<Manifest>,
    sites: &Sites,
    seal: &Seal,
    progress: &Arc<Progress>,
) -> Result<(), Error> {
    let (threads, is_humble) = (job.threads.max(1), job.bytes_per_second.is_some());
    let fill = Guard(Arc::new(Fill {
        place: Arc::clone(place),
        manifest: Arc::clone(manifest),
        sites: sites.clone(),
        seal: seal.clone(),
        progress: Arc::clone(progress),
        batches: batches(manifest),
        next: AtomicUsize::new(0),
        synced: AtomicUsize::new(0),
        shelf: Shelf::default(),
        pace: Pace::new(job.bytes_per_second),
        stop: AtomicBool::new(false),
        runtime: Handle::current(),
        user: job.user.clone(),
    }));
    for step in [Fill::work, Fill::sync] {
        let (tell, mut told) = mpsc::channel(threads);
        for _ in 0..threads {
            let (fill, tell) = (Arc::clone(&fill.0), tell.clone());
            let work = move || {
                if is_humble {
                    humble();
                }
                let done = step(&fill);
                if done.is_err() {
                    fill.stop.store(true, Ordering::Relaxed);
                }
                // The receiver may have been dropped.
                let _ = tell.blocking_send(done);
            };
            let thread = std::thread::Builder::new().name("restore".to_owned()).spawn(work);
            thread.map_err(Error::at(&place.data))?;
        }
        drop(tell);
        let (mut done, mut failed) = (0, None);
        while let Some(told) = told.recv().await {
            match told {
                Ok(()) => done += 1,
                // The other threads stop because of the one that failed, so its error takes
                // precedence.
                Err(error) if matches!(failed, None | Some(Error::Stopped)) => failed = Some(error),
                Err(_) => {}
            }
        }
        match failed {
            Some(error) => return Err(error),
            None if done < threads => return Err(Error::Stopped),
            None => {}
        }
    }
    Ok(())
}

/// Splits the work into batches, by the pack that holds each part's block list.
fn batches(manifest: &Manifest) -> Vec<Batch> {
    let mut packs: BTreeMap<u32, Vec<Wanted>> = BTreeMap::new();
    for (entry, file) in (0..).zip(&manifest.list.entries) {
        let Kind::File { parts, .. } = &file.kind else { continue };
        for (nth, place) in (0..).zip(parts) {
            if let Some(place) = place {
                packs.entry(place.0).or_default().push(Wanted { entry, nth, list: place.1 });
            }
        }
    }
    let mut batches = Vec::new();
    for (pack, mut parts) in packs {
        parts.sort_by_key(|part| part.list);
        let length = |part: &Wanted| {
            let offset = u64::from(part.nth) * PART as u64;
            (manifest.list.entries[part.entry as usize].bytes() - offset).min(PART as u64)
        };
        let (mut some, mut bytes) = (Vec::new(), 0);
        for part in parts {
            bytes += length(&part);
            some.push(part);
            if bytes >= BATCH {
                batches.push(Batch { pack, parts: std::mem::take(&mut some) });
                bytes = 0;
            }
        }
        if !some.is_empty() {
            batches.push(Batch { pack, parts: some });
        }
    }
    batches
}

impl Fill {
    fn work(&self) -> Result<(), Error> {
        while let Some(batch) = self.batches.get(self.next.fetch_add(1, Ordering::Relaxed)) {
            self.batch(batch)?;
        }
        Ok(())
    }

    fn batch(&self, batch: &Batch) -> Result<(), Error> {
        let pack = &self.manifest.list.packs[batch.pack as usize];
        let contents = self.shelf.get(&self.sites, &self.seal, pack);
        let contents = self.runtime.block_on(contents)?;
        // Adjacent parts have adjacent frames, in the packs of each earlier backup.
        let (mut some, mut frames) = (Vec::new(), Frames::default());
        for (nth, wanted) in batch.parts.iter().enumerate() {
            let lacking = self.lacking(*wanted, &contents)?;
            lacking.blocks().for_each(|(_, block)| frames.add(block.frame));
            some.push(lacking);
            if frames.is_full() || nth + 1 == batch.parts.len() {
                let frames = std::mem::take(&mut frames);
                let fetched = self.runtime.block_on(frames.fetch(&self.sites, &contents.packs))?;
                some.drain(..).try_for_each(|part| self.write(&part, &contents, &fetched))?;
            }
        }
        Ok(())
    }

    /// Opens the file of a part. Returns it with the part's offset and the file's path.
    fn open(&self, wanted: Wanted) -> Result<(File, u64, PathBuf), Error> {
        if self.stop.load(Ordering::Relaxed) {
            return Err(Error::Stopped);
        }
        let path = self.place.path(&self.manifest.list.entries[wanted.entry as usize]);
        // Repositories are never accessed with that user's permissions: the runtime would spawn
        // threads that keep them.
        let open = || {
            let file = OpenOptions::new().read(true).write(true).open(&path);
            file.map_err(Error::at(&path))
        };
        let file = acting(self.user.as_ref(), &path, open)?;
        Ok((file, u64::from(wanted.nth) * PART as u64, path))
    }

    /// Finds the blocks of a part that are missing or differ in the existing file.
    fn lacking(&self, wanted: Wanted, contents: &Contents) -> Result<Lacking, Error> {
        let part = contents.part(wanted.list)?;
        let mut blocks = vec![true; part.blocks.len()];
        if self.place.old.contains(&wanted.entry) {
            self.pace.wait(part.bytes.into());
            let (file, offset, path) = self.open(wanted)?;
            let mut content = vec![0; part.bytes as usize];
            file.read_exact_at(&mut content, offset).map_err(Error::at(&path))?;
            let both = content.chunks(BLOCK).zip(&part.blocks);
            for (lacks, (old, block)) in blocks.iter_mut().zip(both) {
                *lacks = part::id(old) != block.id;
            }
        }
        Ok(Lacking { wanted, part, blocks })
    }

    /// Writes the missing blocks of a part.
    fn write(
        &self,
        lacking: &Lacking,
        contents: &Contents,
        fetched: &Fetched,
    ) -> Result<(), Error> {
        let bytes = lacking.part.bytes;
        if !self.place.old.contains(&lacking.wanted.entry) {
            self.pace.wait(bytes.into());
        }
        if lacking.blocks.contains(&true) {
            let (file, offset, path) = self.open(lacking.wanted)?;
            let content = self.content(lacking, contents, fetched)?;
            let mut at = 0;
            for some in lacking.blocks.chunk_by(|a, b| a == b) {
                let range = at * BLOCK..content.len().min((at + some.len()) * BLOCK);
                if some[0] {
                    let to = offset + range.start as u64;
                    file.write_all_at(&content[range], to).map_err(Error::at(&path))?;
                }
                at += some.len();
            }
            begin_sync(&file);
        }
        self.progress.add(bytes.into());
        Ok(())
    }

    /// Returns a buffer for the part with the missing blocks at their offsets.
    fn content(
        &self,
        lacking: &Lacking,
        contents: &Contents,
        fetched: &Fetched,
    ) -> Result<Vec<u8>, Error> {
        let mut frames: BTreeMap<Frame, Vec<(usize, usize)>> = BTreeMap::new();
        for (to, block) in lacking.blocks() {
            frames.entry(block.frame).or_default().push((block.nth as usize, to));
        }
        let mut content = vec![0; lacking.part.bytes as usize];
        for (frame, blocks) in frames {
            let id = &contents.packs[frame.pack as usize];
            let open = |sealed: &[u8]| pack::open(&self.seal, id, frame, sealed);
            let plain = match fetched.get(frame).map(open) {
                Some(Ok(plain)) => plain,
                // Another repository may have an intact copy.
                _ => {
                    let again = pack::read(&self.sites, id, frame.range(), |sealed| open(&sealed));
                    self.runtime.block_on(again)?
                }
            };
            for (from, to) in blocks {
                let length = BLOCK.min(content.len() - to * BLOCK);
                let from = plain.get(from * BLOCK..from * BLOCK + length).ok_or_else(|| {
                    let why = "it has fewer blocks than its list says".to_owned();
                    crate::Error::Damaged { name: pack::name(id), why }
                })?;
                content[to * BLOCK..][..length].copy_from_slice(from);
            }
        }
        Ok(content)
    }

    /// Syncs files until none is left.
    fn sync(&self) -> Result<(), Error> {
        acting(self.user.as_ref(), &self.place.data, || self.sync_files())
    }

    fn sync_files(&self) -> Result<(), Error> {
        let entries = &self.manifest.list.entries;
        while let Some(entry) = entries.get(self.synced.fetch_add(1, Ordering::Relaxed)) {
            if self.stop.load(Ordering::Relaxed) {
                return Err(Error::Stopped);
            }
            if matches!(entry.kind, Kind::File { .. }) {
                place::sync(&self.place.path(entry))?;
                self.progress.step();
            }
        }
        Ok(())
    }
}

/// Starts writeback of a file, so that the final sync has less to do.
fn begin_sync(file: &File) {
    use std::os::fd::AsRawFd as _;
    // SAFETY: the descriptor is open, and a zero length means the whole file. A failure only costs
    // time.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}
