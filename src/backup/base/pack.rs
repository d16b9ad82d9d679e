//! Packs: objects that hold new blocks and the block lists of the parts that contain them.
//!
//! Each pack has its own table of contents, so the uploads of an interrupted backup can be reused
//! without a manifest.
//!
//! A pack from before a major version upgrade stays under the prefix of its system identifier. Later
//! backups refer to it as `ID.SYSTEM`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use tracing::warn;

use super::manifest::Pack;
use super::part::{FilePart, Frame, PART_BYTES};
use super::varint::{VarintReader, put_varint};
use crate::{Cipher, Error, Repositories};

/// Size in bytes at which a pack of backup blocks is closed and uploaded.
const PACK_BYTES: usize = 6 << 20;
/// Amount of file data at which a pack (a repository object with data blocks) is completed and
/// uploaded. Data that is in no pack yet is processed again after an interrupted backup.
const PLAIN_BYTES: usize = 64 << 20;
/// Bytes of metadata (lists that describe the data blocks) at which a pack, a repository object
/// with data blocks, is completed and uploaded. The lists are kept in memory for deduplication.
const LISTS_BYTES: usize = 1 << 20;
/// Maximum size of the table of contents of a pack (a repository object with data blocks).
const CONTENTS_BYTES_MAX: usize = 8 << 20;
/// Size of the trailer of a pack (a repository object with data blocks). The trailer holds the
/// offset of the pack's table of contents.
const TRAILER_BYTES: usize = 8;

/// Returns the name under which a pack of backup blocks is stored in the repository.
pub fn name(id: &str) -> String {
    format!("pack/{id}")
}

/// Splits a pack's ID or name into that under its own prefix and, if it is from before an upgrade,
/// the system identifier of that prefix.
pub fn split_system(id: &str) -> (&str, Option<&str>) {
    match id.split_once('.') {
        Some((own, system)) if system.parse::<u64>().is_ok() => (own, Some(system)),
        _ => (id, None),
    }
}

/// Converts an ID or name that the backups of `system` use to the one that later systems use.
pub fn qualify(id: &str, system: &str) -> String {
    let (own, earlier) = split_system(id);
    format!("{own}.{}", earlier.unwrap_or(system))
}

/// Returns the earlier system identifiers that hold some of these packs.
pub fn systems(packs: &[Pack]) -> BTreeSet<String> {
    packs.iter().filter_map(|pack| split_system(&pack.id).1).map(str::to_owned).collect()
}

/// Returns the name to which the encryption of a frame (a group of blocks) is bound. It consists of
/// the ID of the pack, the repository object that holds the frame, and the frame's offset in it.
fn frame_name(id: &str, at: u32) -> String {
    format!("pack/{}@{at}", split_system(id).0)
}

/// Returns the name to which the encryption of a backup pack's table of contents is bound, so that
/// it decrypts under no other name.
fn contents_name(id: &str) -> String {
    format!("pack/{}@contents", split_system(id).0)
}

/// Builds a pack, a repository object with backup blocks, in memory.
pub struct PackWriter<'a> {
    cipher: &'a Cipher,
    bytes: Vec<u8>,
    /// IDs of the pack (repository object with data blocks) being built, and then of all other
    /// packs that hold unchanged blocks of its file parts.
    packs: Vec<String>,
    lists: Vec<u8>,
    lengths: Vec<usize>,
    /// Uncompressed size of the file data added so far to the pack, the repository object being
    /// built.
    plain: usize,
}

/// A complete pack of backup blocks, ready for upload.
pub struct FinishedPack {
    /// IDs of the packs (repository objects with data blocks) that hold the blocks of this pack's
    /// file parts, starting with its own.
    pub packs: Vec<String>,
    /// Byte offset of the table of contents within the pack, a repository object with data blocks.
    pub contents: u64,
    pub bytes: Bytes,
}

impl<'a> PackWriter<'a> {
    pub fn new(cipher: &'a Cipher, id: String) -> Self {
        let bytes = Vec::with_capacity(PACK_BYTES + PART_BYTES);
        Self { cipher, bytes, packs: vec![id], lists: Vec::new(), lengths: Vec::new(), plain: 0 }
    }

    /// Compresses and encrypts a group of data blocks as one unit (a frame), and appends it to the
    /// repository object being built.
    pub fn add_frame(&mut self, plain: &[u8]) -> Frame {
        let at =
            u32::try_from(self.bytes.len()).expect("a pack is closed long before u32 overflows");
        let encrypted = self.cipher.encrypt(&frame_name(&self.packs[0], at), plain);
        self.bytes.extend_from_slice(&encrypted);
        Frame {
            pack: 0,
            offset: at,
            bytes: u32::try_from(encrypted.len()).expect("a frame is small"),
        }
    }

    /// Returns the index by which the pack (repository object) being built refers to another pack
    /// that holds unchanged blocks.
    pub fn pack_index(&mut self, id: &str) -> u32 {
        let existing = self.packs.iter().position(|existing| existing == id);
        let number = existing.unwrap_or_else(|| {
            self.packs.push(id.to_owned());
            self.packs.len() - 1
        });
        u32::try_from(number).expect("a pack refers to few others")
    }

    /// Adds the block list of a file part to the pack (repository object) being built, and returns
    /// the part's index in that pack.
    pub fn add(&mut self, part: &FilePart) -> u32 {
        let before = self.lists.len();
        part.write(&mut self.lists);
        self.lengths.push(self.lists.len() - before);
        self.plain += part.bytes as usize;
        u32::try_from(self.lengths.len() - 1).expect("a pack is closed long before u32 overflows")
    }

    pub fn is_empty(&self) -> bool {
        self.lengths.is_empty()
    }

    /// Checks whether the pack (repository object) being built has reached one of its size limits
    /// and should be uploaded.
    pub fn is_full(&self) -> bool {
        self.bytes.len() >= PACK_BYTES
            || self.lists.len() >= LISTS_BYTES
            || self.plain >= PLAIN_BYTES
    }

    /// Completes the pack, a repository object with data blocks, by appending its table of contents
    /// and its trailer.
    pub fn finish(mut self) -> FinishedPack {
        let contents = self.bytes.len() as u64;
        let mut plain = Vec::with_capacity(self.lists.len() + 4096);
        put_varint(&mut plain, self.packs.len() as u64 - 1);
        for id in &self.packs[1..] {
            put_varint(&mut plain, id.len() as u64);
            plain.extend_from_slice(id.as_bytes());
        }
        put_varint(&mut plain, self.lengths.len() as u64);
        for length in &self.lengths {
            put_varint(&mut plain, *length as u64);
        }
        plain.extend_from_slice(&self.lists);
        self.bytes.extend(self.cipher.encrypt(&contents_name(&self.packs[0]), &plain));
        self.bytes.extend(contents.to_le_bytes());
        FinishedPack { packs: self.packs, contents, bytes: self.bytes.into() }
    }
}

/// The table of contents of a pack (a repository object with data blocks): its file parts and where
/// their blocks are stored.
pub struct PackContents {
    /// IDs of the packs (repository objects with data blocks) that hold the blocks of this pack's
    /// file parts, starting with its own.
    pub packs: Vec<String>,
    plain: Vec<u8>,
    lists: Vec<Range<usize>>,
}

impl PackContents {
    fn parse(id: &str, plain: Vec<u8>) -> Option<Self> {
        let mut from = VarintReader(&plain);
        let mut packs = vec![id.to_owned()];
        for _ in 0..from.length()? {
            let length = from.length()?;
            let other = str::from_utf8(from.take(length)?).ok()?;
            packs.push(split_system(id).1.map_or_else(|| other.to_owned(), |s| qualify(other, s)));
        }
        let count = from.length()?;
        let lengths: Option<Vec<usize>> = (0..count).map(|_| from.length()).collect();
        let (mut at, mut lists) = (plain.len() - from.0.len(), Vec::with_capacity(count));
        for length in lengths? {
            let end = at.checked_add(length).filter(|end| *end <= plain.len())?;
            lists.push(at..end);
            at = end;
        }
        Some(Self { packs, plain, lists })
    }

    /// Returns the number of file parts (runs of up to 256 blocks) that this repository object's
    /// table of contents lists.
    pub fn len(&self) -> u32 {
        u32::try_from(self.lists.len()).unwrap_or(u32::MAX)
    }

    /// Returns the block list of the `nth` file part (run of up to 256 blocks) in this repository
    /// object's table of contents.
    pub fn part(&self, nth: u32) -> Result<FilePart, Error> {
        let range = self.lists.get(nth as usize).cloned();
        let part = range.and_then(|range| FilePart::read(&self.plain[range]));
        let part = part.filter(|part| {
            part.blocks.iter().all(|block| (block.frame.pack as usize) < self.packs.len())
        });
        part.ok_or_else(|| damaged(&self.packs[0], "invalid table of contents"))
    }
}

fn damaged(id: &str, reason: &str) -> Error {
    Error::Damaged { name: name(id), reason: reason.to_owned() }
}

/// Makes a decryption error name the pack as the backup does.
fn blame(id: &str, error: Error) -> Error {
    match error {
        Error::Damaged { name, reason } => {
            Error::Damaged { name: name.replacen(split_system(id).0, id, 1), reason }
        }
        other => other,
    }
}

/// Like [`list`], and adds the packs of the `earlier` system identifiers.
pub async fn list_with(
    repositories: &Repositories,
    earlier: &BTreeSet<String>,
) -> Result<BTreeMap<String, u64>, Error> {
    let mut all = list(repositories).await?;
    for system in earlier {
        let found = list(&repositories.for_system(system)).await?;
        all.extend(found.into_iter().map(|(id, bytes)| (qualify(&id, system), bytes)));
    }
    Ok(all)
}

/// Lists all packs (repository objects with data blocks) with their sizes. An unreachable
/// repository is skipped: data that only it has is uploaded again.
async fn list(repositories: &Repositories) -> Result<BTreeMap<String, u64>, Error> {
    let found = match repositories.list("pack", "").await {
        Ok(found) => found,
        Err(error) => {
            let (reachable, _) = repositories.reachable().await?;
            warn!(%error, "could not list the packs of a repository; continuing the backup without it");
            reachable.list("pack", "").await?
        }
    };
    let id = |name: &str| name.trim_start_matches("pack/").to_owned();
    Ok(found.into_iter().map(|object| (id(&object.name), object.bytes)).collect())
}

/// Reads a byte range of a pack (a repository object with data blocks) that must exist, and decodes
/// it with the closure.
pub async fn read<T>(
    repositories: &Repositories,
    id: &str,
    range: Range<u64>,
    decode: impl Fn(Bytes) -> Result<T, Error>,
) -> Result<T, Error> {
    let found = repositories.read_as(&name(id), Some(range), decode).await?;
    found.ok_or_else(|| damaged(id, "the object is missing from every repository"))
}

/// Decrypts and decompresses a frame, a group of data blocks in a backup pack.
pub fn decrypt_frame(
    cipher: &Cipher,
    id: &str,
    frame: Frame,
    encrypted: &[u8],
) -> Result<Vec<u8>, Error> {
    cipher.decrypt(&frame_name(id, frame.offset), encrypted, PART_BYTES).map_err(|e| blame(id, e))
}

/// Reads the table of contents of a pack of `bytes` bytes. Its offset is taken from the trailer
/// unless it is given.
pub async fn contents(
    repositories: &Repositories,
    cipher: &Cipher,
    id: &str,
    bytes: u64,
    offset: Option<u64>,
) -> Result<PackContents, Error> {
    let end = bytes
        .checked_sub(TRAILER_BYTES as u64)
        .ok_or_else(|| damaged(id, "the object is truncated"))?;
    let offset = match offset {
        Some(offset) => offset,
        None => {
            let tail = read(repositories, id, end..bytes, Ok).await?;
            u64::from_le_bytes(tail[..].try_into().expect("the whole trailer was read"))
        }
    };
    if offset >= end || end - offset > CONTENTS_BYTES_MAX as u64 {
        return Err(damaged(id, "invalid table of contents offset in the trailer"));
    }
    read(repositories, id, offset..end, |encrypted| decrypt_contents(cipher, id, &encrypted)).await
}

/// Authenticates and parses the table of contents of a pack, a repository object with data blocks.
pub fn decrypt_contents(
    cipher: &Cipher,
    id: &str,
    encrypted: &[u8],
) -> Result<PackContents, Error> {
    let plain = cipher
        .decrypt(&contents_name(id), encrypted, CONTENTS_BYTES_MAX)
        .map_err(|e| blame(id, e))?;
    PackContents::parse(id, plain).ok_or_else(|| damaged(id, "invalid table of contents"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::part::{Block, id};

    #[tokio::test]
    async fn pack_is_self_describing() {
        let dir = tempfile::tempdir().unwrap();
        let (repositories, cipher) =
            (Repositories::directory(dir.path()).unwrap(), Cipher::new(&[1; 32]));
        let mut pack = PackWriter::new(&cipher, "b".to_owned());
        let frame = pack.add_frame(b"text");
        let old = Frame { pack: pack.pack_index("a"), offset: 7, bytes: 9 };
        assert_eq!((old.pack, pack.pack_index("a"), pack.pack_index("b")), (1, 1, 0));
        let parts = [frame, old].map(|frame| FilePart {
            path: b"base/1/2".to_vec(),
            nth: frame.pack,
            bytes: 4,
            blocks: vec![Block { id: id(b"text"), frame, nth: 0 }],
        });
        assert_eq!(parts.each_ref().map(|part| pack.add(part)), [0, 1]);
        let written = pack.finish();
        let length = written.bytes.len() as u64;
        repositories.create(&name("b"), written.bytes).await.unwrap();
        for offset in [None, Some(written.contents)] {
            let found = contents(&repositories, &cipher, "b", length, offset).await.unwrap();
            assert_eq!((found.len(), &found.packs), (2, &written.packs));
            assert_eq!([0, 1].map(|nth| found.part(nth).unwrap()), parts);
            assert!(found.part(2).is_err());
        }
        let encrypted = read(&repositories, "b", 0..frame.bytes.into(), Ok).await.unwrap();
        assert_eq!(decrypt_frame(&cipher, "b", frame, &encrypted).unwrap(), b"text");
        assert!(
            decrypt_frame(&cipher, "a", frame, &encrypted).is_err(),
            "a frame of another pack is rejected"
        );
        assert!(contents(&repositories, &cipher, "b", length - 1, None).await.is_err());
        assert!(contents(&repositories, &cipher, "c", length, None).await.is_err());
    }
}
