//! Key wrapping, and the names of the objects under `key/`.

use quorate_types::hex;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use super::material::{Key, derive_key, generation, key_id};

/// Last path component of the marker object which records that an encryption key was printed.
const PRINTED: &str = "people";
const RECORD_PREFIX: &str = "generation-";
/// Name prefix of a wrapped format 2 key. Releases that know only format 1 do not find such an
/// object, so they cannot write with its key.
const WRAPPING_PREFIX: &str = "secret-";

/// The kind of a repository object in an encryption key's folder, `key/NUMBER/`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyObject<'a> {
    /// The key, wrapped for the secret with this fingerprint.
    Wrapping(&'a str),
    /// The metadata record of a format 2 key, with the key's generation (its rotation sequence
    /// number).
    Record(u32),
    /// The marker that the key was printed.
    Printed,
}

/// Parses an object name under `key/` into the key ID and the kind of object; `None` for any other
/// name.
pub(super) fn parse(name: &str) -> Option<(&str, KeyObject<'_>)> {
    let (number, rest) = name.strip_prefix("key/")?.split_once('/')?;
    let object = match rest.strip_prefix(RECORD_PREFIX) {
        Some(generation) => KeyObject::Record(generation.parse().ok()?),
        None if rest == PRINTED => KeyObject::Printed,
        None => KeyObject::Wrapping(rest.strip_prefix(WRAPPING_PREFIX).unwrap_or(rest)),
    };
    Some((number, object))
}

pub(super) fn wrapping_name(key: &Key, fingerprint: &str) -> String {
    let prefix = if generation(key) > 0 { WRAPPING_PREFIX } else { "" };
    format!("key/{}/{prefix}{fingerprint}", key_id(key))
}

/// The object name of an encryption key's metadata record; `None` for a key in the old format 1,
/// which has no record.
pub(crate) fn record_name(key: &Key) -> Option<String> {
    let generation = generation(key);
    (generation > 0).then(|| format!("key/{}/{RECORD_PREFIX}{generation:08}", key_id(key)))
}

pub(super) fn printed_name(key: &Key) -> String {
    format!("key/{}/{PRINTED}", key_id(key))
}

/// Identifies a secret in object names without revealing it.
pub(crate) fn secret_fingerprint(secret: &[u8]) -> String {
    hex::encode(&derive_key(secret, "quorate backup mark")[..8])
}

/// The key-encryption key of a secret.
fn key_encryption_key(secret: &[u8]) -> ([u8; 32], LessSafeKey) {
    let key = derive_key(secret, "quorate backup wrapping");
    let cipher = UnboundKey::new(&AES_256_GCM, &key).expect("an AES-256 key has 32 bytes");
    (key, LessSafeKey::new(cipher))
}

/// Encrypts a key for a secret. The nonce is derived from both keys, so that every member writes
/// the same bytes.
pub(super) fn wrap(secret: &[u8], name: &str, key: &[u8; 32]) -> Vec<u8> {
    let (outer, cipher) = key_encryption_key(secret);
    let nonce: [u8; NONCE_LEN] = {
        let both = [&outer[..], &key[..]].concat();
        derive_key(&both, "nonce").first_chunk().copied().expect("a key is longer than a nonce")
    };
    let mut wrapped = key.to_vec();
    let (aead_nonce, aad) = (Nonce::assume_unique_for_key(nonce), Aad::from(name.as_bytes()));
    cipher
        .seal_in_place_append_tag(aead_nonce, aad, &mut wrapped)
        .expect("a key is within the AES-GCM size limit");
    [&nonce[..], &wrapped[..]].concat()
}

pub(super) fn unwrap(secret: &[u8], name: &str, wrapped: &[u8]) -> Option<[u8; 32]> {
    let (nonce, rest) = wrapped.split_first_chunk::<NONCE_LEN>()?;
    let (aead_nonce, aad) = (Nonce::assume_unique_for_key(*nonce), Aad::from(name.as_bytes()));
    let mut rest = rest.to_vec();
    let key = key_encryption_key(secret).1.open_in_place(aead_nonce, aad, &mut rest).ok()?;
    (&*key).try_into().ok()
}
