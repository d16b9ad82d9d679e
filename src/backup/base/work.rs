//! Worker threads of a base backup: they read, deduplicate, encrypt and upload.

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_postgres::os_user::{OsUser, humble};
use quorate_types::Lsn;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tracing::warn;

use super::known::{Known, Packs, Shelf};
use super::manifest::{Name, Place};
use super::pace::{Pace, Progress};
use super::page::Relation;
use super::part::{self, BLOCK, Block, FRAME_BLOCKS, PART, Part};
use super::read::{self, Check};
use super::scan::{self, Unreadable};
use super::{Error, pack};
use crate::{Seal, Sites, files};

/// Maximum number of packs that a block list may refer to. Beyond it all blocks are stored again,
/// because a restore would need too many requests.
const PACKS_MAX: usize = 32;
/// Maximum number of damaged pages that are reported and reread.
pub const DOUBTS_MAX: usize = 20;

/// Result of one worker thread.
#[derive(Default)]
pub struct Done {
    /// Stored parts: file index, part index, size and location.
    pub parts: Vec<(u32, u32, u32, Place)>,
    /// Files that were deleted during the backup.
    pub gone: BTreeSet<u32>,
}

/// State shared by the worker threads.
pub struct Run {
    /// Backup ID.
    pub id: String,
    /// The data directory.
    pub data: PathBuf,
    /// The OS user with whose permissions files are opened.
    pub user: OsUser,
    pub files: Vec<Name>,
    /// Parts to read: file index and part index.
    pub todo: Vec<(u32, u32)>,
    /// Number of pages in a relation segment file, if checksums are verified.
    pub check: Option<u32>,
    pub sites: Sites,
    pub seal: Seal,
    pub pace: Pace,
    pub progress: Arc<Progress>,
    pub known: Arc<Known>,
    pub packs: Arc<Mutex<Packs>>,
    pub shelf: Shelf,
    /// Pages with a wrong checksum, and the LSN of their last change.
    pub doubts: Mutex<Vec<(String, Lsn)>>,
    /// Index of the next part to read.
    pub next: AtomicUsize,
    /// Set to cancel the backup.
    pub stop: Arc<AtomicBool>,
    /// The runtime on which uploads run.
    pub runtime: Handle,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The pack that a thread is filling, and the previous one while it uploads.
struct Out<'a> {
    run: &'a Run,
    pack: pack::Writer<'a>,
    number: u32,
    sent: VecDeque<JoinHandle<Result<(), crate::Error>>>,
}

impl<'a> Out<'a> {
    fn new(run: &'a Run) -> Self {
        let (pack, number) = Self::begin(run);
        Self { run, pack, number, sent: VecDeque::new() }
    }

    fn begin(run: &'a Run) -> (pack::Writer<'a>, u32) {
        let mut packs = lock(&run.packs);
        let id = format!("{}-{:06}", run.id, packs.all.len());
        let number = packs.number(&id);
        (pack::Writer::new(&run.seal, id), number)
    }

    /// Waits until at most `left` uploads are in progress.
    fn settle(&mut self, left: usize) -> Result<(), Error> {
        while self.sent.len() > left {
            let Some(sent) = self.sent.pop_front() else { break };
            self.run.runtime.block_on(sent).map_err(|_| Error::Stopped)??;
        }
        Ok(())
    }

    /// Starts uploading the current pack and begins the next one.
    fn send(&mut self) -> Result<(), Error> {
        self.settle(0)?;
        let (next, number) = Self::begin(self.run);
        let written = std::mem::replace(&mut self.pack, next).finish();
        self.number = number;
        let (length, contents) = (written.bytes.len() as u64, Some(written.contents));
        lock(&self.run.packs).describe(&written.packs, length, contents);
        let (sites, name) = (self.run.sites.clone(), pack::name(&written.packs[0]));
        let create = async move { sites.create(&name, written.bytes).await };
        self.sent.push_back(self.run.runtime.spawn(create));
        Ok(())
    }

    /// Stores a part, referring to the blocks that already exist.
    fn keep(&mut self, path: &Name, nth: u32, content: &[u8]) -> Place {
        let ids: Vec<_> = content.chunks(BLOCK).map(part::id).collect();
        let old = self.run.known.part(path, nth as usize).and_then(|place| self.run.list(place));
        let bytes = u32::try_from(content.len()).expect("a part is small");
        let same = |old: &Part| {
            old.bytes == bytes && old.blocks.iter().zip(&ids).all(|(block, id)| block.id == *id)
        };
        let (place, packs, old) = match old {
            Some((place, _, old)) if same(&old) => return place,
            Some((place, packs, old)) => (Some(place), packs, old),
            None => (None, Vec::new(), Part::default()),
        };
        let mut blocks: Vec<Option<Block>> = ids
            .iter()
            .enumerate()
            .map(|(nth, id)| {
                place.and(old.blocks.get(nth)).filter(|block| block.id == *id).copied()
            })
            .collect();
        let others: BTreeSet<u32> = blocks.iter().flatten().map(|b| b.frame.pack).collect();
        if others.len() > PACKS_MAX {
            blocks.fill(None);
        } else {
            for block in blocks.iter_mut().flatten() {
                block.frame.pack = self.pack.number(&packs[block.frame.pack as usize]);
            }
        }
        let new: Vec<usize> = (0..blocks.len()).filter(|nth| blocks[*nth].is_none()).collect();
        let mut plain = Vec::with_capacity(FRAME_BLOCKS * BLOCK);
        for some in new.chunks(FRAME_BLOCKS) {
            plain.clear();
            for nth in some {
                plain
                    .extend_from_slice(&content[nth * BLOCK..content.len().min((nth + 1) * BLOCK)]);
            }
            let frame = self.pack.frame(&plain);
            for (of_frame, nth) in (0..).zip(some) {
                blocks[*nth] = Some(Block { id: ids[*nth], frame, nth: of_frame });
            }
        }
        let blocks = blocks.into_iter().flatten().collect();
        Place(self.number, self.pack.add(&Part { path: path.0.clone(), nth, bytes, blocks }))
    }
}

impl Run {
    /// Loads the block list of a stored part and the packs that it refers to. Returns `None` if it
    /// cannot be read.
    fn list(&self, place: Place) -> Option<(Place, Vec<String>, Part)> {
        let pack = lock(&self.packs).all[place.0 as usize].clone();
        let contents = self.runtime.block_on(self.shelf.get(&self.sites, &self.seal, &pack));
        let part =
            contents.and_then(|contents| Ok((contents.packs.clone(), contents.part(place.1)?)));
        let part = part.inspect_err(|error| warn!(%error, "what it has is written once more"));
        part.ok().map(|(packs, part)| (place, packs, part))
    }

    /// Reads a part of a file. Returns `None` if the file was deleted.
    fn read<'a>(
        &self,
        path: &Name,
        nth: u32,
        into: &'a mut [u8; PART],
    ) -> Result<Option<&'a [u8]>, Error> {
        let (at, offset) = (self.data.join(path.path()), u64::from(nth) * PART as u64);
        let Some(file) = scan::there(&at, files::open(&self.user, &at))? else { return Ok(None) };
        let length = read::part(&file, offset, into).map_err(Unreadable::at(&at))?;
        let content = &mut into[..length];
        let name = path.path().file_name().and_then(|name| name.to_str());
        let relation = name.and_then(Relation::of).filter(|_| scan::has_pages(path.path()));
        let (Some(pages), Some(relation)) = (self.check, relation) else {
            return Ok(Some(content));
        };
        let patient = lock(&self.doubts).len() < DOUBTS_MAX;
        let check = Check { first: relation.segment.wrapping_mul(pages), patient };
        for doubt in read::check(&file, offset, content, check) {
            let mut doubts = lock(&self.doubts);
            if doubts.len() < DOUBTS_MAX {
                doubts
                    .push((format!("page {} of {}", doubt.page, path.path().display()), doubt.lsn));
            }
        }
        Ok(Some(content))
    }

    /// Backs up the control file. PostgreSQL writes it in one call, so two identical reads are not
    /// torn.
    pub fn control(&self, path: &Name) -> Result<(u64, Place), Error> {
        let (mut room, mut before) = (read::room(), Vec::new());
        let content = loop {
            match self.read(path, 0, &mut room)? {
                None | Some([]) => {
                    return Err(Error::Server("its control file is gone".to_owned()));
                }
                Some(content) if content == before => break before,
                Some(content) => before = content.to_vec(),
            }
        };
        let mut out = Out::new(self);
        let place = out.keep(path, 0, &content);
        if !out.pack.is_empty() {
            out.send()?;
        }
        out.settle(0)?;
        Ok((content.len() as u64, place))
    }

    /// Processes parts until none are left.
    pub fn work(&self) -> Result<Done, Error> {
        humble();
        let (mut done, mut out, mut room) = (Done::default(), Out::new(self), read::room());
        while let Some((file, nth)) = self.todo.get(self.next.fetch_add(1, Ordering::Relaxed)) {
            if self.stop.load(Ordering::Relaxed) {
                return Err(Error::Stopped);
            }
            let path = &self.files[*file as usize];
            let Some(content) = self.read(path, *nth, &mut room)? else {
                done.gone.insert(*file);
                continue;
            };
            if !content.is_empty() {
                let place = out.keep(path, *nth, content);
                done.parts.push((*file, *nth, content.len() as u32, place));
            }
            self.pace.wait(content.len() as u64);
            self.progress.add(content.len() as u64);
            if out.pack.is_full() {
                out.send()?;
            }
        }
        if !out.pack.is_empty() {
            out.send()?;
        }
        out.settle(0)?;
        Ok(done)
    }
}
