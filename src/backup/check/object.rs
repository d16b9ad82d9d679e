//! Validates one repository's copy of a backup object, and merges the intact parts of damaged
//! copies of a pack (an object with data blocks).

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_types::WallMillis;

use crate::base::manifest;
use crate::base::pack::{self, PackContents};
use crate::base::part::Frame;
use crate::repositories::OpenRepository;
use crate::wal::{self, WalChunk};
use crate::{Cipher, Error};

/// Maximum content size of a control object (metadata in a backup repository). The largest are
/// retention's lists of objects marked for expiry.
const CONTROL_BYTES_MAX: usize = 256 << 20;
/// Size of a pack's trailer, which holds the offset of the pack's table of contents.
const TRAILER_BYTES: usize = 8;

/// Information extracted from a backup repository object that passed validation.
#[derive(Debug, Clone)]
pub(crate) enum ValidObject {
    Wal {
        uploaded: WallMillis,
        segment_bytes: Option<u64>,
    },
    /// A backup manifest, with the names of the packs (repository objects with data blocks) that
    /// the backup needs.
    Manifest(Vec<String>),
    Other,
}

/// Authenticates and decompresses a whole object.
///
/// # Errors
/// The object is damaged.
pub(crate) fn validate(
    repo: &OpenRepository,
    name: &str,
    content: &[u8],
) -> Result<ValidObject, Error> {
    let cipher = &repo.cipher;
    match name.split_once('/').unwrap_or_default() {
        (wal::WAL_FOLDER, _) => {
            let Some(chunk) = WalChunk::parse(name) else { return Ok(ValidObject::Other) };
            let (uploaded, wal) = wal::decrypt_chunk(cipher, &chunk, content)?;
            Ok(ValidObject::Wal { uploaded, segment_bytes: wal::segment_bytes(chunk.from, &wal) })
        }
        ("backup", id) if name != manifest::RETENTION_LOCK => {
            let packs = manifest::decrypt_pack_list(cipher, id, content)?;
            Ok(ValidObject::Manifest(packs.iter().map(|one| pack::name(&one.id)).collect()))
        }
        ("pack", id) => {
            let (contents, _) = table_of_contents(cipher, id, content)?;
            for frame in own_frames(&contents)? {
                intact_frame(cipher, id, frame, content)?;
            }
            Ok(ValidObject::Other)
        }
        ("timeline", _) => {
            wal::open_history(&repo.repositories, name, content)?;
            Ok(ValidObject::Other)
        }
        ("key", _) if repo.keys.is_intact(name, content) == Some(false) => Err(Error::Damaged {
            name: name.to_owned(),
            reason: "the key object is corrupt or was modified".to_owned(),
        }),
        (folder, _) if is_encrypted(folder) => {
            cipher.decrypt(name, content, CONTROL_BYTES_MAX).map(|_| ValidObject::Other)
        }
        _ => Ok(ValidObject::Other),
    }
}

/// Repository folders of metadata objects whose encryption is bound to the object's own name.
pub(super) const ENCRYPTED_FOLDERS: [&str; 5] =
    ["config", "hold", "mark", "trial", crate::upgrade::FOLDER];

fn is_encrypted(folder: &str) -> bool {
    ENCRYPTED_FOLDERS.contains(&folder)
}

fn truncated(id: &str) -> Error {
    Error::Damaged {
        name: pack::name(id),
        reason: "the object is truncated, or its trailer is corrupt".to_owned(),
    }
}

/// Returns the table of contents of a pack (a repository object with data blocks), and its offset.
fn table_of_contents(
    cipher: &Cipher,
    id: &str,
    pack: &[u8],
) -> Result<(PackContents, usize), Error> {
    let (body, trailer) = pack.split_last_chunk::<TRAILER_BYTES>().ok_or_else(|| truncated(id))?;
    let offset = usize::try_from(u64::from_le_bytes(*trailer)).unwrap_or(usize::MAX);
    let encrypted = body.get(offset..).ok_or_else(|| truncated(id))?;
    Ok((pack::decrypt_contents(cipher, id, encrypted)?, offset))
}

/// Returns the frames (compressed groups of blocks) stored in this pack, a repository object, as
/// opposed to those it references in other packs. They fill the pack up to its table of contents.
fn own_frames(contents: &PackContents) -> Result<BTreeSet<Frame>, Error> {
    let mut frames = BTreeSet::new();
    for nth in 0..contents.len() {
        let blocks = contents.part(nth)?.blocks.into_iter();
        frames.extend(blocks.map(|block| block.frame).filter(|frame| frame.pack == 0));
    }
    Ok(frames)
}

/// Returns the encrypted bytes of a frame (a group of blocks) if they are intact in the given copy
/// of the repository object that holds it.
fn intact_frame<'a>(
    cipher: &Cipher,
    id: &str,
    frame: Frame,
    pack: &'a [u8],
) -> Result<&'a [u8], Error> {
    let encrypted =
        pack.get(frame.offset as usize..).and_then(|rest| rest.get(..frame.bytes as usize));
    let encrypted = encrypted.ok_or_else(|| truncated(id))?;
    pack::decrypt_frame(cipher, id, frame, encrypted).map(|_| encrypted)
}

/// Rebuilds a pack (a repository object with data blocks) from several repositories' copies that
/// are damaged in different places.
pub(super) fn merge_pack(cipher: &Cipher, id: &str, copies: &[Bytes]) -> Option<Bytes> {
    let table = |copy| Some((table_of_contents(cipher, id, copy).ok()?, copy));
    let ((contents, offset), source) = copies.iter().map(|copy| &copy[..]).find_map(table)?;
    let mut merged = Vec::with_capacity(source.len());
    for frame in own_frames(&contents).ok()? {
        merged.extend(copies.iter().find_map(|copy| intact_frame(cipher, id, frame, copy).ok())?);
    }
    (merged.len() == offset).then(|| {
        merged.extend(&source[offset..]);
        merged.into()
    })
}
