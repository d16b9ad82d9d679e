//! Block lists: the blocks of one part of a file, and where each is stored.
//!
//! ```text
//!   block   8 KiB of a file: one PostgreSQL page
//!   part    256 blocks of a file: the unit of reading, with one block list
//!   frame   several blocks of one part, compressed and encrypted together
//!   pack    an object: frames, followed by a table of contents with block lists
//! ```
//!
//! An unchanged block stays in its old pack, and the new list refers to it. Every backup therefore
//! restores like a full one, but costs only what changed.

use super::varint::{VarintReader, put_varint};

pub const BLOCK_BYTES: usize = 8192;
pub const PART_BLOCKS: usize = 256;
pub const PART_BYTES: usize = BLOCK_BYTES * PART_BLOCKS;
/// Maximum number of data blocks that a backup compresses and encrypts together as one frame. More
/// compress better; fewer reduce the download needed for a single block.
pub const FRAME_BLOCKS: usize = 16;

/// A block's identifier: the first half of its SHA-256.
pub type BlockId = [u8; 16];

/// Computes a block's identifier from its content.
pub fn id(block: &[u8]) -> BlockId {
    let whole = ring::digest::digest(&ring::digest::SHA256, block);
    let mut id = [0; 16];
    id.copy_from_slice(&whole.as_ref()[..16]);
    id
}

/// Location in a backup pack of a frame: a group of blocks that are compressed and encrypted
/// together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Frame {
    /// The pack (repository object) that holds this group of blocks, as an index into the list of
    /// pack IDs in the table of contents that refers to it.
    pub pack: u32,
    /// Byte offset of this frame (a compressed group of blocks) in its pack, the repository object
    /// that holds it.
    pub offset: u32,
    /// Stored length in bytes of this frame (a compressed and encrypted group of blocks).
    pub bytes: u32,
}

impl Frame {
    /// Returns the byte range of this frame (a compressed group of blocks) in its pack, the
    /// repository object that holds it.
    pub fn range(self) -> std::ops::Range<u64> {
        u64::from(self.offset)..u64::from(self.offset) + u64::from(self.bytes)
    }
}

/// Hash and storage location of one 8 KiB block of a backed-up file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Block {
    /// Hash of the block's content, used for deduplication.
    pub id: BlockId,
    /// Location of the frame, the compressed and encrypted group of blocks, that contains this
    /// block.
    pub frame: Frame,
    /// Index of the block within its frame, the group of blocks that are compressed and encrypted
    /// together.
    pub nth: u32,
}

/// Up to 256 consecutive blocks of a backed-up file, with the storage location of each.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FilePart {
    /// Path of the backed-up file, relative to the data directory.
    pub path: Vec<u8>,
    /// Zero-based index of this part among the parts into which the backed-up file is split.
    pub nth: u32,
    /// Size in bytes of this part of a backed-up file. Less than [`PART_BYTES`] at the end of the
    /// file.
    pub bytes: u32,
    /// The file part's 8 KiB blocks, in order. The last one can be shorter.
    pub blocks: Vec<Block>,
}

impl FilePart {
    /// Serializes the hashes and locations of this file part's blocks, for the table of contents of
    /// the repository object that lists it.
    pub fn write(&self, to: &mut Vec<u8>) {
        put_varint(to, self.path.len() as u64);
        to.extend_from_slice(&self.path);
        put_varint(to, self.nth.into());
        put_varint(to, self.bytes.into());
        for block in &self.blocks {
            to.extend_from_slice(&block.id);
        }
        let mut rest = &self.blocks[..];
        while let Some(first) = rest.first() {
            // Run-length encode blocks that are adjacent in both the file and a frame.
            let run = rest.iter().zip(first.nth..);
            let run = run.take_while(|(b, nth)| b.frame == first.frame && b.nth == *nth).count();
            let Frame { pack, offset: at, bytes } = first.frame;
            for number in [pack, at, bytes, first.nth] {
                put_varint(to, number.into());
            }
            put_varint(to, run as u64);
            rest = &rest[run..];
        }
    }

    /// Parses the output of [`FilePart::write`]. Returns `None` if it is malformed.
    pub fn read(from: &[u8]) -> Option<Self> {
        let mut from = VarintReader(from);
        let length = from.length()?;
        let path = from.take(length)?.to_vec();
        let (nth, bytes) = (from.varint()?, from.varint()?);
        let count = usize::try_from(bytes).ok()?.div_ceil(BLOCK_BYTES);
        if count > PART_BLOCKS {
            return None;
        }
        let mut blocks = Vec::with_capacity(count);
        for _ in 0..count {
            let id = from.take(16)?.try_into().ok()?;
            blocks.push(Block { id, ..Block::default() });
        }
        let mut done = 0;
        while done < count {
            let frame =
                Frame { pack: from.varint()?, offset: from.varint()?, bytes: from.varint()? };
            let (first, run): (u32, usize) = (from.varint()?, from.varint()?);
            let run = blocks.get_mut(done..done.checked_add(run.max(1))?)?;
            done += run.len();
            for (block, nth) in run.iter_mut().zip(first..) {
                (block.frame, block.nth) = (frame, nth);
            }
        }
        Some(Self { path, nth, bytes, blocks })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn block() -> impl Strategy<Value = Block> {
        (any::<BlockId>(), 0..3_u32, 0..3_u32, 0..16_u32).prop_map(|(id, pack, at, nth)| {
            let frame = Frame { pack, offset: at * 70_000, bytes: 50_000 };
            Block { id, frame, nth }
        })
    }

    proptest! {
        #[test]
        fn block_list_round_trips(
            path in any::<Vec<u8>>(),
            nth in any::<u32>(),
            blocks in prop::collection::vec(block(), 0..=PART_BLOCKS),
            short in 0..BLOCK_BYTES as u32,
        ) {
            let bytes = (blocks.len() * BLOCK_BYTES) as u32;
            let part = FilePart { path, nth, bytes: bytes.saturating_sub(short), blocks };
            let mut written = Vec::new();
            part.write(&mut written);
            prop_assert_eq!(FilePart::read(&written), Some(part));
        }

        #[test]
        fn arbitrary_input_does_not_panic(bytes in any::<Vec<u8>>()) {
            let _ = FilePart::read(&bytes);
        }
    }
}
