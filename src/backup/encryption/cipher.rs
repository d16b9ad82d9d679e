//! Compression and encryption of repository objects (zstd, AES-256-GCM). An object is bound to its
//! name, so a renamed one fails to decrypt.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard};

use quorate_types::hex;
use quorate_types::lock::{MutexExt, RwLockExt};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use zstd::bulk::{Compressor, Decompressor};

use crate::Error;
use crate::encryption::keys::material::{Key, generation};

/// The zstd level: the fastest that still compresses well.
const ZSTD_LEVEL: i32 = 1;
/// Size of the key number at the start of every encrypted object.
const KEY_ID_BYTES: usize = 4;
/// Maximum number of unknown key numbers that are remembered. Damaged objects yield arbitrary ones.
const UNKNOWN_MAX: usize = 64;

/// Encrypts and decrypts the objects of a repository. Clones share their keys, so a rotation
/// reaches all of them.
#[derive(Clone)]
pub struct Cipher(Arc<KeyRing>);

#[derive(Default)]
struct KeyRing {
    /// The encryption keys, newest first. The first one encrypts new objects.
    keys: RwLock<Vec<KeyEntry>>,
    /// Keys that decrypt objects but never encrypt new ones, since they may belong to another
    /// cluster.
    decrypt_only: Mutex<Vec<KeyEntry>>,
    /// IDs of keys that encrypted objects refer to and that are not in `keys`. The value is true
    /// once the repository was searched for that key.
    unknown: Mutex<BTreeMap<[u8; KEY_ID_BYTES], bool>>,
}

#[derive(Clone)]
struct KeyEntry {
    key: Key,
    number: [u8; KEY_ID_BYTES],
    generation: u32,
    deriver: hmac::Key,
}

impl KeyEntry {
    /// Derives the AES-GCM key for one object in backup format 2. With a key per object, the limit
    /// of 2^32 random nonces per key does not apply.
    fn object_key(&self, nonce: &[u8; NONCE_LEN], name: &str) -> LessSafeKey {
        let key = if self.generation == 0 {
            UnboundKey::new(&AES_256_GCM, &self.key)
        } else {
            let mut context = hmac::Context::with_key(&self.deriver);
            for part in [b"quorate backup object\0", &nonce[..], name.as_bytes()] {
                context.update(part);
            }
            UnboundKey::new(&AES_256_GCM, context.sign().as_ref())
        };
        LessSafeKey::new(key.expect("an AES-256 key has 32 bytes"))
    }
}

impl std::fmt::Debug for Cipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let numbers: Vec<_> =
            self.entries().iter().map(|entry| hex::encode(entry.number)).collect();
        write!(f, "Cipher({})", numbers.join(", "))
    }
}

// The zstd contexts are reused: each takes a megabyte, and creating one costs more than processing
// a small block.
thread_local! {
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> = const { RefCell::new(None) };
    static DECOMPRESSOR: RefCell<Option<Decompressor<'static>>> = const { RefCell::new(None) };
}

/// Runs `work` with this thread's zstd context, which is created on first use.
fn with_context<T, R>(
    cached: &'static std::thread::LocalKey<RefCell<Option<T>>>,
    new: impl FnOnce() -> std::io::Result<T>,
    work: impl FnOnce(&mut T) -> std::io::Result<R>,
) -> std::io::Result<R> {
    cached.with_borrow_mut(|cached| match cached {
        Some(cached) => work(cached),
        None => work(cached.insert(new()?)),
    })
}

impl Cipher {
    /// Creates a cipher with one key.
    pub fn new(key: &[u8; 32]) -> Self {
        let cipher = Self::empty();
        cipher.add(key);
        cipher
    }

    /// Creates a cipher without keys. It must get one before it encrypts.
    pub(crate) fn empty() -> Self {
        Self(Arc::default())
    }

    /// Adds an encryption key. New objects are encrypted with the newest key (highest generation
    /// number); among keys of the same generation, with the one that has the lowest key ID.
    pub(crate) fn add(&self, key: &Key) {
        let mut keys = self.0.keys.write_unpoisoned();
        if keys.iter().all(|entry| entry.key != *key) {
            let deriver = hmac::Key::new(hmac::HMAC_SHA256, key);
            let (number, generation) = (Self::key_id(key), generation(key));
            keys.push(KeyEntry { key: *key, number, generation, deriver });
            keys.sort_by_key(|entry| (Reverse(entry.generation), entry.number));
        }
    }

    /// Restricts the keys that match `is_demoted` to decryption from now on.
    pub(crate) fn demote(&self, is_demoted: impl Fn(&Key) -> bool) {
        let mut keys = self.0.keys.write_unpoisoned();
        self.decrypt_only().extend(keys.extract_if(.., |entry| is_demoted(&entry.key)));
    }

    fn decrypt_only(&self) -> MutexGuard<'_, Vec<KeyEntry>> {
        self.0.decrypt_only.lock_unpoisoned()
    }

    fn entries(&self) -> RwLockReadGuard<'_, Vec<KeyEntry>> {
        self.0.keys.read_unpoisoned()
    }

    /// All keys, newest first.
    pub(crate) fn keys(&self) -> Vec<Key> {
        self.entries().iter().map(|entry| entry.key).collect()
    }

    fn unknown(&self) -> MutexGuard<'_, BTreeMap<[u8; KEY_ID_BYTES], bool>> {
        self.0.unknown.lock_unpoisoned()
    }

    /// Returns the IDs of missing encryption keys that objects refer to, and for which the
    /// repository has not been searched yet.
    pub(crate) fn wanted_keys(&self) -> Vec<[u8; KEY_ID_BYTES]> {
        self.unknown().iter().filter(|(_, searched)| !**searched).map(|(key, _)| *key).collect()
    }

    /// Records that the repository was searched for these keys.
    pub(crate) fn mark_searched(&self, numbers: &[[u8; KEY_ID_BYTES]]) {
        self.unknown().extend(numbers.iter().map(|number| (*number, true)));
    }

    fn entry(&self, number: [u8; KEY_ID_BYTES]) -> Option<KeyEntry> {
        let find =
            |entries: &[KeyEntry]| entries.iter().find(|entry| entry.number == number).cloned();
        let entry = find(&self.entries());
        let entry = entry.or_else(|| find(&self.decrypt_only()));
        if entry.is_none() {
            let mut unknown = self.unknown();
            if unknown.len() >= UNKNOWN_MAX {
                unknown.clear();
            }
            unknown.entry(number).or_default();
        }
        entry
    }

    /// The number of a key. Every object encrypted with the key begins with it.
    pub fn key_id(key: &[u8; 32]) -> [u8; KEY_ID_BYTES] {
        let key = hmac::Key::new(hmac::HMAC_SHA256, key);
        let all = hmac::sign(&key, b"quorate backup key number");
        all.as_ref().first_chunk().copied().expect("SHA-256 has 32 bytes")
    }

    /// Compresses and encrypts `plaintext` as the object `name`.
    ///
    /// # Panics
    /// The system's random number generator fails.
    pub fn encrypt(&self, name: &str, plaintext: &[u8]) -> Vec<u8> {
        let mut nonce = [0; NONCE_LEN];
        getrandom::fill(&mut nonce).expect("the system random number generator works");
        let newest = self.entries().first().cloned().expect("an open repository has a key");
        let (number, key) = (newest.number, newest.object_key(&nonce, name));
        let compressed_max = zstd::zstd_safe::compress_bound(plaintext.len());
        let mut ciphertext =
            Vec::with_capacity(KEY_ID_BYTES + NONCE_LEN + compressed_max + AES_256_GCM.tag_len());
        ciphertext.extend(number);
        ciphertext.extend(nonce);
        // Compress directly into the output buffer: a WAL chunk has 16 MB.
        let mut output = Cursor::new(&mut ciphertext);
        output.set_position((KEY_ID_BYTES + NONCE_LEN) as u64);
        with_context(
            &COMPRESSOR,
            || Compressor::new(ZSTD_LEVEL),
            |context| context.compress_to_buffer(plaintext, &mut output),
        )
        .expect("the buffer holds the compression bound");
        let (aead_nonce, aad) = (Nonce::assume_unique_for_key(nonce), Aad::from(name.as_bytes()));
        let tag = key
            .seal_in_place_separate_tag(
                aead_nonce,
                aad,
                &mut ciphertext[KEY_ID_BYTES + NONCE_LEN..],
            )
            .expect("the object is within the AES-GCM size limit");
        ciphertext.extend(tag.as_ref());
        ciphertext
    }

    /// Decrypts and decompresses the output of [`Cipher::encrypt`], up to `length` bytes.
    ///
    /// # Errors
    /// The object is corrupt or too long, or was encrypted under another name or key.
    pub fn decrypt(&self, name: &str, ciphertext: &[u8], length: usize) -> Result<Vec<u8>, Error> {
        self.decrypt_owned(name, ciphertext.to_vec(), length)
    }

    /// Like [`Cipher::decrypt`], but saves a copy by decrypting in place.
    pub(crate) fn decrypt_owned(
        &self,
        name: &str,
        mut ciphertext: Vec<u8>,
        length: usize,
    ) -> Result<Vec<u8>, Error> {
        let damaged =
            |reason: &str| Error::Damaged { name: name.to_owned(), reason: reason.to_owned() };
        let short = || damaged("the object is truncated");
        let (number, rest) =
            ciphertext.split_first_chunk_mut::<KEY_ID_BYTES>().ok_or_else(short)?;
        let (nonce, rest) = rest.split_first_chunk_mut::<NONCE_LEN>().ok_or_else(short)?;
        let Some(entry) = self.entry(*number) else {
            let number = hex::encode(number);
            return Err(damaged(&format!(
                "the object was encrypted with another key ({number}), or is corrupt"
            )));
        };
        let key = entry.object_key(nonce, name);
        let (aead_nonce, aad) = (Nonce::assume_unique_for_key(*nonce), Aad::from(name.as_bytes()));
        let compressed = key.open_in_place(aead_nonce, aad, rest);
        let compressed = compressed.map_err(|_| {
            damaged("decryption failed: the object is corrupt, or was modified or renamed")
        })?;
        // Use the size in the frame header: `length` may be far more than can be allocated.
        let declared = zstd::zstd_safe::get_frame_content_size(compressed).ok().flatten();
        let length = match declared.map(usize::try_from) {
            Some(Ok(declared)) if declared <= length => declared,
            _ => return Err(damaged("the object exceeds its maximum size")),
        };
        with_context(&DECOMPRESSOR, Decompressor::new, |context| {
            context.decompress(compressed, length)
        })
        .map_err(|error| damaged(&error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decryption_requires_the_same_name_and_key() {
        let (cipher, plaintext) = (Cipher::new(&[7; 32]), vec![b'x'; 100_000]);
        let ciphertext = cipher.encrypt("a", &plaintext);
        assert!(ciphertext.len() < 1000, "{}", ciphertext.len());
        assert_eq!(cipher.decrypt("a", &ciphertext, plaintext.len()).unwrap(), plaintext);
        assert!(cipher.decrypt("b", &ciphertext, plaintext.len()).is_err());
        assert!(Cipher::new(&[8; 32]).decrypt("a", &ciphertext, plaintext.len()).is_err());
        assert!(
            cipher.decrypt("a", &ciphertext, 10).is_err(),
            "plaintext above the size limit is rejected"
        );
        assert!(cipher.decrypt("a", &ciphertext[..5], 10).is_err());
        assert!(cipher.decrypt("a", &ciphertext[..50], 10).is_err());
        assert_eq!(cipher.decrypt("a", &cipher.encrypt("a", b""), 0).unwrap(), b"");
    }

    #[test]
    fn the_newest_generation_encrypts_in_every_clone() {
        let (old, new) = (
            [7; 32],
            crate::encryption::keys::material::next_key(&[7; 32], b"secret", "").unwrap(),
        );
        let cipher = Cipher::new(&old);
        let (clone, before) = (cipher.clone(), cipher.encrypt("a", b"before"));
        cipher.add(&new);
        cipher.add(&[9; 32]);
        let after = clone.encrypt("a", b"after");
        assert_eq!(clone.decrypt("a", &before, 10).unwrap(), b"before");
        assert_eq!(Cipher::new(&new).decrypt("a", &after, 10).unwrap(), b"after");
        assert!(Cipher::new(&new).decrypt("b", &after, 10).is_err());
        assert!(Cipher::new(&old).decrypt("a", &after, 10).is_err());
    }

    /// Checks the per-object key of format 2 by following docs/design/backup-format.md,
    /// independently of the production code.
    #[test]
    fn format_2_uses_a_key_derived_for_the_object() {
        let key = crate::encryption::keys::material::next_key(&[7; 32], b"secret", "").unwrap();
        let ciphertext = Cipher::new(&key).encrypt("wal/x", b"plain");
        let decrypt = |key: &[u8]| {
            let cipher = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).unwrap());
            let nonce = Nonce::try_assume_unique_for_key(&ciphertext[4..16]).unwrap();
            let mut rest = ciphertext[16..].to_vec();
            let compressed = cipher.open_in_place(nonce, Aad::from("wal/x"), &mut rest).ok()?;
            zstd::decode_all(&*compressed).ok()
        };
        let input = [b"quorate backup object\0", &ciphertext[4..16], b"wal/x"].concat();
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), &input);
        assert_eq!(decrypt(derived.as_ref()).unwrap(), b"plain");
        assert_eq!(decrypt(&key), None);
    }
}
