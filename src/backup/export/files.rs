//! Reads the contents of a backup's files, in manifest order.

use std::collections::VecDeque;
use std::collections::btree_map::{self, BTreeMap};

use super::Error as ExportError;
use crate::base::dedup::PackCache;
use crate::base::manifest::{EntryKind, Manifest, ManifestEntry, PackSlot};
use crate::base::pack;
use crate::base::part::{BLOCK_BYTES, FilePart, PART_BYTES};
use crate::base::scan::CONTROL_FILE;
use crate::restore::fetch::{FetchedFrames, FrameBatch};
use crate::{Cipher, Error, Repositories};

/// Maximum number of file parts fetched in one batch. It limits the memory for block lists when the
/// data compresses very well.
const BATCH_PARTS: usize = 256;

/// Reads files of a base backup part by part. The compressed frames of several parts are fetched
/// together, so that small files do not cost a request each.
pub(super) struct PartReader<'a> {
    repositories: &'a Repositories,
    cipher: &'a Cipher,
    manifest: &'a Manifest,
    pack_cache: PackCache,
    slots: Box<dyn Iterator<Item = Option<PackSlot>> + Send + 'a>,
    /// The file parts of the current batch, whose compressed data is stored in the repository
    /// objects `packs`. `None` is a part that was truncated away during the backup.
    batch: VecDeque<Option<FilePart>>,
    packs: Vec<String>,
    fetched: Option<FetchedFrames>,
}

impl<'a> PartReader<'a> {
    pub(super) fn new(
        (repositories, cipher): (&'a Repositories, &'a Cipher),
        manifest: &'a Manifest,
        entries: impl Iterator<Item = &'a ManifestEntry> + Send + 'a,
    ) -> Self {
        let slots = entries.flat_map(|entry| match &entry.kind {
            EntryKind::File { parts, .. } => &parts[..],
            EntryKind::Directory | EntryKind::Link(_) => &[],
        });
        let (slots, pack_cache) = (Box::new(slots.copied()), PackCache::default());
        let (batch, packs) = (VecDeque::new(), Vec::new());
        Self { repositories, cipher, manifest, pack_cache, slots, batch, packs, fetched: None }
    }

    /// Returns the content of the next part of a backed-up file. Trailing zeros may be omitted, so
    /// it can be shorter than its range in the file.
    pub(super) async fn next(&mut self) -> Result<Vec<u8>, Error> {
        if self.batch.is_empty() {
            self.fetch_batch().await?;
        }
        let Some(part) = self.batch.pop_front().flatten() else { return Ok(Vec::new()) };
        let mut content = vec![0; part.bytes as usize];
        let mut frames = BTreeMap::new();
        for (block, to) in part.blocks.iter().zip(content.chunks_mut(BLOCK_BYTES)) {
            let (frame, id) = (block.frame, &self.packs[block.frame.pack as usize]);
            if let btree_map::Entry::Vacant(entry) = frames.entry(frame) {
                let open =
                    |ciphertext: &[u8]| pack::decrypt_frame(self.cipher, id, frame, ciphertext);
                let fetched = self.fetched.as_ref().and_then(|fetched| fetched.get(frame));
                entry.insert(match fetched.map(open) {
                    Some(Ok(plaintext)) => plaintext,
                    // Another repository may have it undamaged.
                    _ => {
                        pack::read(self.repositories, id, frame.range(), |ciphertext| {
                            open(&ciphertext)
                        })
                        .await?
                    }
                });
            }
            let start = block.nth as usize * BLOCK_BYTES;
            let from = frames[&frame].get(start..start + to.len());
            to.copy_from_slice(from.ok_or_else(|| damaged(pack::name(id), "a block is missing"))?);
            // A part whose blocks are spread over many frames must not hold them all.
            if frames.len() * crate::base::part::FRAME_BLOCKS * BLOCK_BYTES > 2 * PART_BYTES {
                frames.clear();
            }
        }
        Ok(content)
    }

    async fn fetch_batch(&mut self) -> Result<(), Error> {
        let mut frames = FrameBatch::default();
        let mut numbers = BTreeMap::new();
        (self.packs, self.fetched) = (Vec::new(), None);
        while !frames.is_full() && self.batch.len() < BATCH_PARTS {
            let Some(slot) = self.slots.next() else { break };
            let Some(PackSlot(pack, nth)) = slot else {
                self.batch.push_back(None);
                continue;
            };
            let pack = self.manifest.list.packs.get(pack as usize);
            let unknown = || damaged(self.manifest.summary.id.clone(), "a pack is not listed");
            let contents = self
                .pack_cache
                .get(self.repositories, self.cipher, pack.ok_or_else(unknown)?)
                .await?;
            let mut part = contents.part(nth)?;
            for block in &mut part.blocks {
                let id = &contents.packs[block.frame.pack as usize];
                if !numbers.contains_key(id) {
                    numbers.insert(id.clone(), self.packs.len() as u32);
                    self.packs.push(id.clone());
                }
                block.frame.pack = numbers[id];
                frames.add(block.frame);
            }
            self.batch.push_back(Some(part));
        }
        self.fetched = Some(frames.fetch(self.repositories, &self.packs).await?);
        Ok(())
    }
}

fn damaged(name: String, reason: &str) -> Error {
    Error::Damaged { name, reason: reason.to_owned() }
}

pub(super) async fn manifest(
    repositories: &Repositories,
    cipher: &Cipher,
    backup: &str,
) -> Result<Manifest, ExportError> {
    let manifest = Manifest::read(repositories, cipher, backup).await?;
    manifest.ok_or_else(|| ExportError::UnknownBackup(backup.to_owned()))
}

/// The WAL segment size of the cluster that a backup is from.
///
/// # Errors
/// The backup's control file cannot be read.
pub async fn segment_bytes(
    repositories: &Repositories,
    cipher: &Cipher,
    backup: &str,
) -> Result<u64, ExportError> {
    Ok(segment_bytes_of(repositories, cipher, &manifest(repositories, cipher, backup).await?)
        .await?)
}

pub(super) async fn segment_bytes_of(
    repositories: &Repositories,
    cipher: &Cipher,
    manifest: &Manifest,
) -> Result<u64, Error> {
    let control =
        manifest.list.entries.iter().filter(|entry| entry.path.0 == CONTROL_FILE.as_bytes());
    let control = PartReader::new((repositories, cipher), manifest, control).next().await?;
    // An export needs no PostgreSQL binaries. Offsets in pg_control differ between versions, but
    // in all of them the constant floatFormat is followed by blcksz, relseg_size, xlog_blcksz and
    // xlog_seg_size.
    let marker = control.chunks(8).position(|word| word == 1_234_567.0_f64.to_ne_bytes());
    let size = marker.and_then(|word| control.get(word * 8 + 20..)?.first_chunk().copied());
    let size = size.map(|bytes| u64::from(u32::from_ne_bytes(bytes)));
    size.filter(|size| size.is_power_of_two() && *size >= 1 << 20)
        .ok_or_else(|| damaged(CONTROL_FILE.to_owned(), "it has no WAL segment size"))
}
