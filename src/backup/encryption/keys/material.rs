//! The 32 bytes of an encryption key.
//!
//! A format 1 key is random. A format 2 key carries its generation and a check value. The order of keys, and the duty to
//! authenticate control objects, therefore come with the key itself: nothing in the repository can be removed to undo them.
//!
//! ```text
//!   0..24   secret
//!   24..26  tag of the cluster
//!   26..28  generation, big-endian, from 1
//!   28..32  check value of the bytes before it
//! ```

use quorate_types::hex;
use ring::hmac;

use crate::{Cipher, Error};

/// An encryption key.
pub(crate) type Key = [u8; 32];

const TAG_AT: usize = 24;
const GENERATION_AT: usize = 26;
const CHECK_AT: usize = 28;

/// Derives a subkey from `key` as the HMAC-SHA256 of `label`.
pub(super) fn derive_key(key: &[u8], label: impl AsRef<[u8]>) -> [u8; 32] {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    hmac::sign(&key, label.as_ref()).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Decodes a key or a MAC from 64 hexadecimal digits.
pub(crate) fn decode_hex_32(text: &str) -> Option<[u8; 32]> {
    hex::decode(text)?.try_into().ok()
}

/// The number that identifies a key in names and messages.
pub(crate) fn key_id(key: &Key) -> String {
    hex::encode(Cipher::key_id(key))
}

fn check_value(key: &Key) -> [u8; 4] {
    *derive_key(&key[..CHECK_AT], "quorate backup key format 2")
        .first_chunk()
        .expect("the key is long enough")
}

/// Returns a key's generation, a sequence number that each rotation raises; 0 for a key in the old
/// format 1.
pub(crate) fn generation(key: &Key) -> u32 {
    let generation = *key[GENERATION_AT..].first_chunk().expect("the key is long enough");
    if key[CHECK_AT..] == check_value(key) { u16::from_be_bytes(generation).into() } else { 0 }
}

fn cluster_tag(prefix: &str) -> [u8; 2] {
    *derive_key(prefix.as_bytes(), "quorate backup cluster")
        .first_chunk()
        .expect("the key is long enough")
}

/// Checks whether an encryption key belongs to the cluster with the repository prefix
/// `CLUSTER/SYSTEM`. False for a key in the old format 1, which names no cluster.
pub(super) fn is_of_cluster(key: &Key, prefix: &str) -> bool {
    generation(key) > 0 && key[TAG_AT..GENERATION_AT] == cluster_tag(prefix)
}

fn format_2(mut key: Key, prefix: &str, generation: u16) -> Key {
    key[TAG_AT..GENERATION_AT].copy_from_slice(&cluster_tag(prefix));
    key[GENERATION_AT..CHECK_AT].copy_from_slice(&generation.to_be_bytes());
    let check = check_value(&key);
    key[CHECK_AT..].copy_from_slice(&check);
    key
}

/// Creates the first encryption key of a new backup repository.
pub(super) fn first_key(prefix: &str) -> Result<Key, Error> {
    let mut key = [0; 32];
    getrandom::fill(&mut key).map_err(|error| {
        Error::Refused(format!("could not generate an encryption key: {error}"))
    })?;
    Ok(format_2(key, prefix, 1))
}

/// Derives the next encryption key for a rotation. That requires both the current key and the
/// control plane secret, so neither an exported key nor a retired secret yields it. Members that
/// rotate at the same time, or again after a crash, derive the same key. `None` if the rotation
/// counter is exhausted.
pub(crate) fn next_key(newest: &Key, secret: &[u8], prefix: &str) -> Option<Key> {
    let key = derive_key(secret, [b"quorate backup next key\0", &newest[..]].concat());
    Some(format_2(key, prefix, u16::try_from(generation(newest) + 1).ok()?))
}
