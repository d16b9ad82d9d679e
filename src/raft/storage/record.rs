//! Checksummed encoding of values in the Raft store.
//!
//! The checksum also covers the key, which detects a value stored under the wrong key. It is
//! independent of the database's checksums, so it detects corruption that the database tolerates.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::storage::kv::{Batch, Error, Keyspace, KvEngine};

const CHECKSUM_BYTES: usize = 4;

fn checksum(space: Keyspace, key: &[u8], value: &[u8]) -> u32 {
    let crc = crc32c::crc32c(&[space.tag()]);
    let crc = crc32c::crc32c_append(crc, key);
    crc32c::crc32c_append(crc, value)
}

/// Formats a key of the Raft store for an error message.
fn describe_key(space: Keyspace, key: &[u8]) -> String {
    match (space, <[u8; 8]>::try_from(key)) {
        (Keyspace::Log, Ok(index)) => format!("Raft log entry {}", u64::from_be_bytes(index)),
        _ => format!("{space:?} {:?}", String::from_utf8_lossy(key)),
    }
}

/// Returns `value` prefixed with its checksum.
pub fn add_checksum(space: Keyspace, key: &[u8], value: &[u8]) -> Vec<u8> {
    let mut raw = Vec::with_capacity(CHECKSUM_BYTES + value.len());
    raw.extend_from_slice(&checksum(space, key, value).to_le_bytes());
    raw.extend_from_slice(value);
    raw
}

/// Verifies and strips the checksum added by [`add_checksum`]. Returns [`Error::Corrupt`] on a
/// mismatch.
pub fn verify_checksum<'a>(space: Keyspace, key: &[u8], raw: &'a [u8]) -> Result<&'a [u8], Error> {
    let corrupt =
        |reason: &str| Error::Corrupt { what: describe_key(space, key), reason: reason.to_owned() };
    let (head, value) = raw
        .split_first_chunk::<CHECKSUM_BYTES>()
        .ok_or_else(|| corrupt("the record is truncated"))?;
    if u32::from_le_bytes(*head) != checksum(space, key, value) {
        return Err(corrupt("checksum mismatch"));
    }
    Ok(value)
}

/// Serializes `value` as JSON.
pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, Error> {
    serde_json::to_vec(value).map_err(|e| Error::Io(format!("could not serialize a value: {e}")))
}

/// Verifies and deserializes a checksummed JSON value.
pub fn decode<T: DeserializeOwned>(space: Keyspace, key: &[u8], raw: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(verify_checksum(space, key, raw)?).map_err(|e| Error::Corrupt {
        what: describe_key(space, key),
        reason: format!("this version cannot decode the value: {e}"),
    })
}

/// Adds a checksummed JSON value to `batch`.
pub fn put<T: Serialize>(
    batch: &mut Batch,
    space: Keyspace,
    key: &[u8],
    value: &T,
) -> Result<(), Error> {
    batch.put(space, key, add_checksum(space, key, &encode(value)?));
    Ok(())
}

/// Reads a checksummed JSON value from `engine`.
pub fn get<T: DeserializeOwned>(
    engine: &dyn KvEngine,
    space: Keyspace,
    key: &[u8],
) -> Result<Option<T>, Error> {
    engine.get(space, key)?.map(|raw| decode(space, key, &raw)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_detects_every_bit_flip() {
        let raw = add_checksum(Keyspace::Log, b"k", b"value");
        assert_eq!(verify_checksum(Keyspace::Log, b"k", &raw).unwrap(), b"value");
        assert!(verify_checksum(Keyspace::Meta, b"k", &raw).is_err());
        assert!(verify_checksum(Keyspace::Log, b"j", &raw).is_err());
        for bit in 0..raw.len() * 8 {
            let mut bad = raw.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(
                matches!(verify_checksum(Keyspace::Log, b"k", &bad), Err(Error::Corrupt { .. })),
                "{bit}"
            );
        }
        for length in 0..raw.len() {
            assert!(verify_checksum(Keyspace::Log, b"k", &raw[..length]).is_err(), "{length}");
        }
    }
}
