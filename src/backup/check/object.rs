//! Validates one copy of an object, and merges damaged copies of a pack.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_types::WallMillis;

use crate::base::manifest;
use crate::base::pack::{self, Contents};
use crate::base::part::Frame;
use crate::keep::Place;
use crate::log::{self, Piece};
use crate::{Error, Seal};

/// Upper bound for the content of a control object. Retention marks are the largest.
const CONTROL_BYTES_MAX: usize = 256 << 20;
/// A pack ends with the offset of its table of contents.
const TRAILER_BYTES: usize = 8;

/// Information extracted from a valid object.
#[derive(Debug, Clone)]
pub(crate) enum Valid {
    Wal {
        uploaded: WallMillis,
        segment_bytes: Option<u64>,
    },
    /// A manifest, with the names of the packs that it needs.
    Manifest(Vec<String>),
    Other,
}

/// Authenticates and decompresses a whole object.
///
/// # Errors
/// The object is damaged.
pub(crate) fn validate(place: &Place, name: &str, content: &[u8]) -> Result<Valid, Error> {
    let seal = &place.seal;
    match name.split_once('/').unwrap_or_default() {
        (log::WAL_FOLDER, _) => {
            let Some(piece) = Piece::parse(name) else { return Ok(Valid::Other) };
            let (uploaded, wal) = log::open_piece(seal, &piece, content)?;
            Ok(Valid::Wal { uploaded, segment_bytes: log::segment_bytes(piece.from, &wal) })
        }
        ("backup", id) => {
            let packs = manifest::open_packs(seal, id, content)?;
            Ok(Valid::Manifest(packs.iter().map(|one| pack::name(&one.id)).collect()))
        }
        ("pack", id) => {
            let (contents, _) = table_of_contents(seal, id, content)?;
            for frame in own_frames(&contents)? {
                open_frame(seal, id, frame, content)?;
            }
            Ok(Valid::Other)
        }
        ("timeline", _) => {
            log::open_history(&place.sites, name, content)?;
            Ok(Valid::Other)
        }
        ("key", _) if place.keys.is_intact(name, content) == Some(false) => {
            Err(Error::Damaged { name: name.to_owned(), why: "it has changed".to_owned() })
        }
        (folder, _) if is_sealed(folder) => {
            seal.open(name, content, CONTROL_BYTES_MAX).map(|_| Valid::Other)
        }
        _ => Ok(Valid::Other),
    }
}

/// Folders of control objects that are encrypted under their own names.
pub(super) const SEALED_FOLDERS: [&str; 4] = ["config", "hold", "mark", "trial"];

fn is_sealed(folder: &str) -> bool {
    SEALED_FOLDERS.contains(&folder)
}

fn truncated(id: &str) -> Error {
    Error::Damaged {
        name: pack::name(id),
        why: "it is truncated, or its end has changed".to_owned(),
    }
}

/// Returns a pack's table of contents and its offset.
fn table_of_contents(seal: &Seal, id: &str, pack: &[u8]) -> Result<(Contents, usize), Error> {
    let (body, trailer) = pack.split_last_chunk::<TRAILER_BYTES>().ok_or_else(|| truncated(id))?;
    let offset = usize::try_from(u64::from_le_bytes(*trailer)).unwrap_or(usize::MAX);
    let sealed = body.get(offset..).ok_or_else(|| truncated(id))?;
    Ok((pack::open_contents(seal, id, sealed)?, offset))
}

/// Returns the frames that a pack holds itself. They fill it up to its table of contents.
fn own_frames(contents: &Contents) -> Result<BTreeSet<Frame>, Error> {
    let mut frames = BTreeSet::new();
    for nth in 0..contents.len() {
        let blocks = contents.part(nth)?.blocks.into_iter();
        frames.extend(blocks.map(|block| block.frame).filter(|frame| frame.pack == 0));
    }
    Ok(frames)
}

/// Returns a frame's encrypted bytes if they are intact in this copy.
fn open_frame<'a>(seal: &Seal, id: &str, frame: Frame, pack: &'a [u8]) -> Result<&'a [u8], Error> {
    let sealed = pack.get(frame.at as usize..).and_then(|rest| rest.get(..frame.bytes as usize));
    let sealed = sealed.ok_or_else(|| truncated(id))?;
    pack::open(seal, id, frame, sealed).map(|_| sealed)
}

/// Rebuilds a pack from copies that are damaged in different places.
pub(super) fn merge_pack(seal: &Seal, id: &str, copies: &[Bytes]) -> Option<Bytes> {
    let table = |copy| Some((table_of_contents(seal, id, copy).ok()?, copy));
    let ((contents, offset), source) = copies.iter().map(|copy| &copy[..]).find_map(table)?;
    let mut merged = Vec::with_capacity(source.len());
    for frame in own_frames(&contents).ok()? {
        merged.extend(copies.iter().find_map(|copy| open_frame(seal, id, frame, copy).ok())?);
    }
    (merged.len() == offset).then(|| {
        merged.extend(&source[offset..]);
        merged.into()
    })
}
