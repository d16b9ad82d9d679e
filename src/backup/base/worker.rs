//! Worker threads of a base backup: they read, deduplicate, encrypt and upload.

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use quorate_postgres::process::os_user::{OsUser, lower_thread_priority};
use quorate_types::Lsn;
use quorate_types::lock::MutexExt;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tracing::warn;

use super::dedup::{DedupIndex, PackCache, PackTable};
use super::manifest::{FilePath, PackSlot};
use super::page::RelationFile;
use super::part::{self, BLOCK_BYTES, Block, FRAME_BLOCKS, FilePart, PART_BYTES};
use super::read::{self, PageCheck};
use super::scan::{self, ReadError};
use super::throttle::{Progress, RateLimiter};
use super::{Error, pack};
use crate::member::files;
use crate::{Cipher, Repositories};

/// Maximum number of packs (repository objects) over which the blocks of one file part may be
/// spread. Beyond it all its blocks are stored again, because a restore would need too many
/// requests.
const PACKS_MAX: usize = 32;
/// Maximum number of damaged pages that are reported and reread.
pub const CHECKSUM_FAILURES_MAX: usize = 20;

/// The file parts that one backup worker thread stored, and the files that it found deleted.
#[derive(Default)]
pub struct WorkerOutput {
    /// File parts that the backup thread stored, each as file index, part index, size and location.
    pub parts: Vec<(u32, u32, u32, PackSlot)>,
    /// Files that were deleted during the backup.
    pub deleted: BTreeSet<u32>,
}

/// State shared by the worker threads of one base backup.
pub struct BackupRun {
    pub id: String,
    /// The PostgreSQL data directory that is being backed up.
    pub data: PathBuf,
    /// The OS user with whose permissions files are opened.
    pub user: OsUser,
    pub files: Vec<FilePath>,
    /// File parts that the backup must read, each as file index and part index.
    pub todo: Vec<(u32, u32)>,
    /// Number of pages in a relation segment file, if checksums are verified.
    pub segment_pages: Option<u32>,
    pub repositories: Repositories,
    pub cipher: Cipher,
    pub limiter: RateLimiter,
    pub progress: Arc<Progress>,
    pub dedup: Arc<DedupIndex>,
    pub packs: Arc<Mutex<PackTable>>,
    pub pack_cache: PackCache,
    /// Pages with a wrong checksum, and the LSN of their last change.
    pub checksum_failures: Mutex<Vec<(String, Lsn)>>,
    /// Index in `todo` of the next file part for a worker thread to back up.
    pub next: AtomicUsize,
    /// Set to cancel the backup.
    pub stop: Arc<AtomicBool>,
    /// The async runtime on which the backup threads run their uploads.
    pub runtime: Handle,
}

/// Upload state of one backup thread: the repository object (pack) that it is filling with data
/// blocks, and the previous one while it uploads.
struct PackUploader<'a> {
    run: &'a BackupRun,
    pack: pack::PackWriter<'a>,
    number: u32,
    uploads: VecDeque<JoinHandle<Result<(), crate::Error>>>,
}

impl<'a> PackUploader<'a> {
    fn new(run: &'a BackupRun) -> Self {
        let (pack, number) = Self::new_pack(run);
        Self { run, pack, number, uploads: VecDeque::new() }
    }

    fn new_pack(run: &'a BackupRun) -> (pack::PackWriter<'a>, u32) {
        let mut packs = run.packs.lock_unpoisoned();
        let id = format!("{}-{:06}", run.id, packs.all.len());
        let number = packs.index_of(&id);
        (pack::PackWriter::new(&run.cipher, id), number)
    }

    /// Waits until at most `left` of this backup thread's uploads are in progress.
    fn await_uploads(&mut self, left: usize) -> Result<(), Error> {
        while self.uploads.len() > left {
            let Some(upload) = self.uploads.pop_front() else { break };
            self.run.runtime.block_on(upload).map_err(|_| Error::Stopped)??;
        }
        Ok(())
    }

    /// Starts uploading the current pack (a repository object with data blocks) and begins filling
    /// the next one.
    fn upload(&mut self) -> Result<(), Error> {
        self.await_uploads(0)?;
        let (next, number) = Self::new_pack(self.run);
        let written = std::mem::replace(&mut self.pack, next).finish();
        self.number = number;
        let (length, contents) = (written.bytes.len() as u64, Some(written.contents));
        self.run.packs.lock_unpoisoned().record(&written.packs, length, contents);
        let (repositories, name) = (self.run.repositories.clone(), pack::name(&written.packs[0]));
        let create = async move { repositories.create(&name, written.bytes).await };
        self.uploads.push_back(self.run.runtime.spawn(create));
        Ok(())
    }

    /// Adds a file part to the backup. Blocks that are already stored are referenced instead of
    /// stored again.
    fn store_part(&mut self, path: &FilePath, nth: u32, content: &[u8]) -> PackSlot {
        let ids: Vec<_> = content.chunks(BLOCK_BYTES).map(part::id).collect();
        let old =
            self.run.dedup.part(path, nth as usize).and_then(|slot| self.run.load_block_list(slot));
        let bytes = u32::try_from(content.len()).expect("a part is small");
        let same = |old: &FilePart| {
            old.bytes == bytes && old.blocks.iter().zip(&ids).all(|(block, id)| block.id == *id)
        };
        let (slot, packs, old) = match old {
            Some((slot, _, old)) if same(&old) => return slot,
            Some((slot, packs, old)) => (Some(slot), packs, old),
            None => (None, Vec::new(), FilePart::default()),
        };
        let mut blocks: Vec<Option<Block>> = ids
            .iter()
            .enumerate()
            .map(|(nth, id)| slot.and(old.blocks.get(nth)).filter(|block| block.id == *id).copied())
            .collect();
        let others: BTreeSet<u32> = blocks.iter().flatten().map(|b| b.frame.pack).collect();
        if others.len() > PACKS_MAX {
            blocks.fill(None);
        } else {
            for block in blocks.iter_mut().flatten() {
                block.frame.pack = self.pack.pack_index(&packs[block.frame.pack as usize]);
            }
        }
        let new: Vec<usize> = (0..blocks.len()).filter(|nth| blocks[*nth].is_none()).collect();
        let mut plain = Vec::with_capacity(FRAME_BLOCKS * BLOCK_BYTES);
        for some in new.chunks(FRAME_BLOCKS) {
            plain.clear();
            for nth in some {
                plain.extend_from_slice(
                    &content[nth * BLOCK_BYTES..content.len().min((nth + 1) * BLOCK_BYTES)],
                );
            }
            let frame = self.pack.add_frame(&plain);
            for (of_frame, nth) in (0..).zip(some) {
                blocks[*nth] = Some(Block { id: ids[*nth], frame, nth: of_frame });
            }
        }
        let blocks = blocks.into_iter().flatten().collect();
        PackSlot(self.number, self.pack.add(&FilePart { path: path.0.clone(), nth, bytes, blocks }))
    }
}

impl BackupRun {
    /// Loads the block list of a file part that is already backed up, and the IDs of the packs
    /// (repository objects) that hold its blocks. Returns `None` if it cannot be read.
    fn load_block_list(&self, slot: PackSlot) -> Option<(PackSlot, Vec<String>, FilePart)> {
        let pack = self.packs.lock_unpoisoned().all[slot.0 as usize].clone();
        let contents =
            self.runtime.block_on(self.pack_cache.get(&self.repositories, &self.cipher, &pack));
        let part =
            contents.and_then(|contents| Ok((contents.packs.clone(), contents.part(slot.1)?)));
        let part = part.inspect_err(|error| warn!(%error, "could not read a pack of an earlier backup; uploading its data again"));
        part.ok().map(|(packs, part)| (slot, packs, part))
    }

    /// Reads a part of a file. Returns `None` if the file was deleted.
    fn read<'a>(
        &self,
        path: &FilePath,
        nth: u32,
        into: &'a mut [u8; PART_BYTES],
    ) -> Result<Option<&'a [u8]>, Error> {
        let (at, offset) = (self.data.join(path.path()), u64::from(nth) * PART_BYTES as u64);
        let Some(file) = scan::if_exists(&at, files::open(&self.user, &at))? else {
            return Ok(None);
        };
        let length = read::part(&file, offset, into).map_err(ReadError::at(&at))?;
        let content = &mut into[..length];
        let name = path.path().file_name().and_then(|name| name.to_str());
        let relation = name.and_then(RelationFile::parse).filter(|_| scan::has_pages(path.path()));
        let (Some(pages), Some(relation)) = (self.segment_pages, relation) else {
            return Ok(Some(content));
        };
        let retry = self.checksum_failures.lock_unpoisoned().len() < CHECKSUM_FAILURES_MAX;
        let check = PageCheck { first: relation.segment.wrapping_mul(pages), retry };
        for failure in read::verify_pages(&file, offset, content, check) {
            let mut failures = self.checksum_failures.lock_unpoisoned();
            if failures.len() < CHECKSUM_FAILURES_MAX {
                failures.push((
                    format!("page {} of {}", failure.page, path.path().display()),
                    failure.lsn,
                ));
            }
        }
        Ok(Some(content))
    }

    /// Backs up the control file. PostgreSQL writes it in one call, so two identical reads are not
    /// torn.
    pub fn back_up_control_file(&self, path: &FilePath) -> Result<(u64, PackSlot), Error> {
        let (mut buffer, mut before) = (read::part_buffer(), Vec::new());
        let content = loop {
            match self.read(path, 0, &mut buffer)? {
                None | Some([]) => {
                    return Err(Error::Server("the control file is missing or empty".to_owned()));
                }
                Some(content) if content == before => break before,
                Some(content) => before = content.to_vec(),
            }
        };
        let mut uploader = PackUploader::new(self);
        let slot = uploader.store_part(path, 0, &content);
        if !uploader.pack.is_empty() {
            uploader.upload()?;
        }
        uploader.await_uploads(0)?;
        Ok((content.len() as u64, slot))
    }

    /// Runs one backup worker thread: reads and stores file parts until none are left.
    pub fn run_worker(&self) -> Result<WorkerOutput, Error> {
        lower_thread_priority();
        let (mut output, mut uploader, mut buffer) =
            (WorkerOutput::default(), PackUploader::new(self), read::part_buffer());
        while let Some((file, nth)) = self.todo.get(self.next.fetch_add(1, Ordering::Relaxed)) {
            if self.stop.load(Ordering::Relaxed) {
                return Err(Error::Stopped);
            }
            let path = &self.files[*file as usize];
            let Some(content) = self.read(path, *nth, &mut buffer)? else {
                output.deleted.insert(*file);
                continue;
            };
            if !content.is_empty() {
                let slot = uploader.store_part(path, *nth, content);
                output.parts.push((*file, *nth, content.len() as u32, slot));
            }
            self.limiter.wait(content.len() as u64);
            self.progress.add(content.len() as u64);
            if uploader.pack.is_full() {
                uploader.upload()?;
            }
        }
        if !uploader.pack.is_empty() {
            uploader.upload()?;
        }
        uploader.await_uploads(0)?;
        Ok(output)
    }
}
