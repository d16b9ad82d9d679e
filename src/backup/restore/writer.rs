//! The worker threads of a restore, which fetch and write the missing blocks of files.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use quorate_host::fs::{File, OpenOptions};
use quorate_postgres::process::os_user::{OsUser, lower_thread_priority};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::fetch::{FetchedFrames, FrameBatch};
use super::target_dir::{self, TargetDir};
use super::{Error, RestoreJob, run_as_user};
use crate::base::dedup::PackCache;
use crate::base::manifest::{EntryKind, Manifest};
use crate::base::pack::{self, PackContents};
use crate::base::part::{self, BLOCK_BYTES, Block, FilePart, Frame, PART_BYTES};
use crate::base::throttle::{Progress, RateLimiter};
use crate::{Cipher, Repositories};

/// Amount of file data that a restore thread handles per batch. One pack (a repository object that
/// bundles backed-up blocks) can describe this much.
const BATCH_BYTES: u64 = 64 << 20;

/// A file part to restore: the index of the file's manifest entry, the part's index in the file,
/// and the index of the part's block list in its pack (the repository object that stores it).
#[derive(Clone, Copy)]
struct PartRef {
    entry: u32,
    nth: u32,
    list: u32,
}

/// A unit of restore work: the file parts whose block lists are stored in the same repository
/// object.
struct PartBatch {
    pack: u32,
    parts: Vec<PartRef>,
}

/// A part of a file being restored, and which of its blocks must be fetched from the backup.
struct MissingBlocks {
    part_ref: PartRef,
    part: FilePart,
    blocks: Vec<bool>,
}

impl MissingBlocks {
    fn blocks(&self) -> impl Iterator<Item = (usize, &Block)> {
        self.part.blocks.iter().enumerate().filter(|(nth, _)| self.blocks[*nth])
    }
}

struct RestoreWriter {
    target_dir: Arc<TargetDir>,
    manifest: Arc<Manifest>,
    repositories: Repositories,
    cipher: Cipher,
    progress: Arc<Progress>,
    batches: Vec<PartBatch>,
    next: AtomicUsize,
    synced: AtomicUsize,
    pack_cache: PackCache,
    rate_limiter: RateLimiter,
    stop: AtomicBool,
    runtime: Handle,
    user: Option<OsUser>,
}

/// Stops the threads when the restore is canceled.
struct CancelGuard(Arc<RestoreWriter>);

impl Drop for CancelGuard {
    fn drop(&mut self) {
        self.0.stop.store(true, Ordering::Relaxed);
    }
}

/// Writes the content of all files, and syncs them.
pub async fn write_files(
    job: &RestoreJob,
    target_dir: &Arc<TargetDir>,
    manifest: &Arc<Manifest>,
    repositories: &Repositories,
    cipher: &Cipher,
    progress: &Arc<Progress>,
) -> Result<(), Error> {
    let (threads, is_low_priority) = (job.threads.max(1), job.bytes_per_second.is_some());
    let writer = CancelGuard(Arc::new(RestoreWriter {
        target_dir: Arc::clone(target_dir),
        manifest: Arc::clone(manifest),
        repositories: repositories.clone(),
        cipher: cipher.clone(),
        progress: Arc::clone(progress),
        batches: batches(manifest),
        next: AtomicUsize::new(0),
        synced: AtomicUsize::new(0),
        pack_cache: PackCache::default(),
        rate_limiter: RateLimiter::new(job.bytes_per_second),
        stop: AtomicBool::new(false),
        runtime: Handle::current(),
        user: job.user.clone(),
    }));
    for step in [RestoreWriter::write_batches, RestoreWriter::sync] {
        let (sender, mut results) = mpsc::channel(threads);
        for _ in 0..threads {
            let (writer, sender) = (Arc::clone(&writer.0), sender.clone());
            let work = move || {
                if is_low_priority {
                    lower_thread_priority();
                }
                let done = step(&writer);
                if done.is_err() {
                    writer.stop.store(true, Ordering::Relaxed);
                }
                // The receiver may have been dropped.
                let _ = sender.blocking_send(done);
            };
            let thread = std::thread::Builder::new().name("restore".to_owned()).spawn(work);
            thread.map_err(Error::at(&target_dir.data))?;
        }
        drop(sender);
        let (mut done, mut failed) = (0, None);
        while let Some(results) = results.recv().await {
            match results {
                Ok(()) => done += 1,
                // The other threads stop because of the one that failed, so its error takes
                // precedence.
                Err(error) if matches!(failed, None | Some(Error::Canceled)) => {
                    failed = Some(error)
                }
                Err(_) => {}
            }
        }
        match failed {
            Some(error) => return Err(error),
            None if done < threads => return Err(Error::Canceled),
            None => {}
        }
    }
    Ok(())
}

/// Splits the files to restore into batches, by the repository object that holds each file part's
/// block list.
fn batches(manifest: &Manifest) -> Vec<PartBatch> {
    let mut packs: BTreeMap<u32, Vec<PartRef>> = BTreeMap::new();
    for (entry, file) in (0..).zip(&manifest.list.entries) {
        let EntryKind::File { parts, .. } = &file.kind else { continue };
        for (nth, slot) in (0..).zip(parts) {
            if let Some(slot) = slot {
                packs.entry(slot.0).or_default().push(PartRef { entry, nth, list: slot.1 });
            }
        }
    }
    let mut batches = Vec::new();
    for (pack, mut parts) in packs {
        parts.sort_by_key(|part| part.list);
        let length = |part: &PartRef| {
            let offset = u64::from(part.nth) * PART_BYTES as u64;
            (manifest.list.entries[part.entry as usize].bytes() - offset).min(PART_BYTES as u64)
        };
        let (mut group, mut bytes) = (Vec::new(), 0);
        for part in parts {
            bytes += length(&part);
            group.push(part);
            if bytes >= BATCH_BYTES {
                batches.push(PartBatch { pack, parts: std::mem::take(&mut group) });
                bytes = 0;
            }
        }
        if !group.is_empty() {
            batches.push(PartBatch { pack, parts: group });
        }
    }
    batches
}

impl RestoreWriter {
    fn write_batches(&self) -> Result<(), Error> {
        while let Some(batch) = self.batches.get(self.next.fetch_add(1, Ordering::Relaxed)) {
            self.write_batch(batch)?;
        }
        Ok(())
    }

    fn write_batch(&self, batch: &PartBatch) -> Result<(), Error> {
        let pack = &self.manifest.list.packs[batch.pack as usize];
        let contents = self.pack_cache.get(&self.repositories, &self.cipher, pack);
        let contents = self.runtime.block_on(contents)?;
        // Adjacent parts have adjacent frames, in the packs of each earlier backup.
        let (mut group, mut frames) = (Vec::new(), FrameBatch::default());
        for (nth, part_ref) in batch.parts.iter().enumerate() {
            let missing = self.find_missing_blocks(*part_ref, &contents)?;
            missing.blocks().for_each(|(_, block)| frames.add(block.frame));
            group.push(missing);
            if frames.is_full() || nth + 1 == batch.parts.len() {
                let frames = std::mem::take(&mut frames);
                let fetched =
                    self.runtime.block_on(frames.fetch(&self.repositories, &contents.packs))?;
                group.drain(..).try_for_each(|part| self.write(&part, &contents, &fetched))?;
            }
        }
        Ok(())
    }

    /// Opens the file of a part. Returns it with the part's offset and the file's path.
    fn open(&self, part_ref: PartRef) -> Result<(File, u64, PathBuf), Error> {
        if self.stop.load(Ordering::Relaxed) {
            return Err(Error::Canceled);
        }
        let path = self.target_dir.path(&self.manifest.list.entries[part_ref.entry as usize]);
        // Repositories are never accessed with that user's permissions: the runtime would spawn
        // threads that keep them.
        let open = || {
            let file = OpenOptions::new().read(true).write(true).open(&path);
            file.map_err(Error::at(&path))
        };
        let file = run_as_user(self.user.as_ref(), &path, open)?;
        Ok((file, u64::from(part_ref.nth) * PART_BYTES as u64, path))
    }

    /// Finds the blocks of a part that are missing or differ in the existing file.
    fn find_missing_blocks(
        &self,
        part_ref: PartRef,
        contents: &PackContents,
    ) -> Result<MissingBlocks, Error> {
        let part = contents.part(part_ref.list)?;
        let mut blocks = vec![true; part.blocks.len()];
        if self.target_dir.existing_files.contains(&part_ref.entry) {
            self.rate_limiter.wait(part.bytes.into());
            let (file, offset, path) = self.open(part_ref)?;
            let mut content = vec![0; part.bytes as usize];
            file.read_exact_at(&mut content, offset).map_err(Error::at(&path))?;
            let both = content.chunks(BLOCK_BYTES).zip(&part.blocks);
            for (is_missing, (old, block)) in blocks.iter_mut().zip(both) {
                *is_missing = part::id(old) != block.id;
            }
        }
        Ok(MissingBlocks { part_ref, part, blocks })
    }

    /// Writes the fetched blocks of one file part to the restored file.
    fn write(
        &self,
        missing: &MissingBlocks,
        contents: &PackContents,
        fetched: &FetchedFrames,
    ) -> Result<(), Error> {
        let bytes = missing.part.bytes;
        if !self.target_dir.existing_files.contains(&missing.part_ref.entry) {
            self.rate_limiter.wait(bytes.into());
        }
        if missing.blocks.contains(&true) {
            let (file, offset, path) = self.open(missing.part_ref)?;
            let content = self.content(missing, contents, fetched)?;
            let mut at = 0;
            for group in missing.blocks.chunk_by(|a, b| a == b) {
                let range = at * BLOCK_BYTES..content.len().min((at + group.len()) * BLOCK_BYTES);
                if group[0] {
                    let to = offset + range.start as u64;
                    file.write_all_at(&content[range], to).map_err(Error::at(&path))?;
                }
                at += group.len();
            }
            start_writeback(&file);
        }
        self.progress.add(bytes.into());
        Ok(())
    }

    /// Assembles a buffer for one part of a restored file, with the fetched blocks at their
    /// offsets.
    fn content(
        &self,
        missing: &MissingBlocks,
        contents: &PackContents,
        fetched: &FetchedFrames,
    ) -> Result<Vec<u8>, Error> {
        let mut frames: BTreeMap<Frame, Vec<(usize, usize)>> = BTreeMap::new();
        for (to, block) in missing.blocks() {
            frames.entry(block.frame).or_default().push((block.nth as usize, to));
        }
        let mut content = vec![0; missing.part.bytes as usize];
        for (frame, blocks) in frames {
            let id = &contents.packs[frame.pack as usize];
            let open = |ciphertext: &[u8]| pack::decrypt_frame(&self.cipher, id, frame, ciphertext);
            let plaintext = match fetched.get(frame).map(open) {
                Some(Ok(plaintext)) => plaintext,
                // Another repository may have an intact copy.
                _ => {
                    let again = pack::read(&self.repositories, id, frame.range(), |ciphertext| {
                        open(&ciphertext)
                    });
                    self.runtime.block_on(again)?
                }
            };
            for (from, to) in blocks {
                let length = BLOCK_BYTES.min(content.len() - to * BLOCK_BYTES);
                let from = plaintext
                    .get(from * BLOCK_BYTES..from * BLOCK_BYTES + length)
                    .ok_or_else(|| {
                        let reason = "a frame has fewer blocks than its block list says".to_owned();
                        crate::Error::Damaged { name: pack::name(id), reason }
                    })?;
                content[to * BLOCK_BYTES..][..length].copy_from_slice(from);
            }
        }
        Ok(content)
    }

    /// Syncs restored files to disk until none is left.
    fn sync(&self) -> Result<(), Error> {
        run_as_user(self.user.as_ref(), &self.target_dir.data, || self.sync_files())
    }

    fn sync_files(&self) -> Result<(), Error> {
        let entries = &self.manifest.list.entries;
        while let Some(entry) = entries.get(self.synced.fetch_add(1, Ordering::Relaxed)) {
            if self.stop.load(Ordering::Relaxed) {
                return Err(Error::Canceled);
            }
            if matches!(entry.kind, EntryKind::File { .. }) {
                target_dir::sync(&self.target_dir.path(entry))?;
                self.progress.step();
            }
        }
        Ok(())
    }
}

/// Starts writeback of a file, so that the final sync has less to do.
fn start_writeback(file: &File) {
    use std::os::fd::AsRawFd as _;
    // SAFETY: the descriptor is open, and a zero length means the whole file. A failure only costs
    // time.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}
