//! Text envelope with a kind, a version and a checksum, for snapshot files and receipts.
//!
//! The format is one line, `quorate-KIND VERSION sha256=HEX`, followed by JSON. The checksum covers
//! the JSON and detects corruption and truncation. It is not a signature: anyone who can write the
//! file can forge it.

use quorate_types::hex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

/// Base version of the checksummed file format of control plane snapshots and retirement receipts.
pub(super) const VERSION: u32 = 1;
/// File format version for a control plane state that uses features beyond the first feature level.
/// Releases that predate feature levels reject this version, instead of silently dropping unknown
/// fields.
pub(super) const VERSION_WITH_LEVELS: u32 = 2;
/// Maximum size of a control plane snapshot file or retirement receipt, in bytes.
pub(super) const BYTES_MAX: u64 = 256 << 20;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EnvelopeError {
    #[error("not a control plane {kind}: the first line is not `quorate-{kind} ...`")]
    Kind {
        /// The kind of file that was expected, such as a snapshot or a receipt.
        kind: &'static str,
    },
    #[error("unsupported format version {got}: this program supports up to {VERSION_WITH_LEVELS}")]
    Version { got: String },
    #[error("the file is corrupt or truncated: checksum mismatch")]
    Damaged,
    /// The file's checksum matches, but its JSON content is invalid.
    #[error("invalid contents: {0}")]
    Content(String),
}

fn digest(body: &[u8]) -> String {
    hex::encode(Sha256::digest(body))
}

/// Serializes `value` in an envelope of this kind and version.
pub(super) fn encode<T: Serialize>(
    (kind, version): (&str, u32),
    value: &T,
) -> Result<Vec<u8>, EnvelopeError> {
    let mut body =
        serde_json::to_vec_pretty(value).map_err(|e| EnvelopeError::Content(e.to_string()))?;
    body.push(b'\n');
    let mut text = format!("quorate-{kind} {version} sha256={}\n", digest(&body)).into_bytes();
    text.append(&mut body);
    Ok(text)
}

/// Verifies an envelope of this kind and deserializes its content.
pub(super) fn decode<T: DeserializeOwned>(
    kind: &'static str,
    text: &[u8],
) -> Result<T, EnvelopeError> {
    let end = text.iter().position(|b| *b == b'\n').ok_or(EnvelopeError::Kind { kind })?;
    let (head, body) = text.split_at(end + 1);
    let head = String::from_utf8_lossy(head);
    let mut words = head.split_ascii_whitespace();
    if words.next() != Some(&format!("quorate-{kind}")) {
        return Err(EnvelopeError::Kind { kind });
    }
    match words.next() {
        Some(word) if [VERSION, VERSION_WITH_LEVELS].iter().any(|v| word == v.to_string()) => {}
        other => return Err(EnvelopeError::Version { got: other.unwrap_or("-").to_owned() }),
    }
    if words.next() != Some(&format!("sha256={}", digest(body))) {
        return Err(EnvelopeError::Damaged);
    }
    serde_json::from_slice(body).map_err(|e| EnvelopeError::Content(e.to_string()))
}
