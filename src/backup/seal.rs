//! Compression and encryption of repository objects (zstd, AES-256-GCM). An object is bound to its
//! name, so a renamed one fails to decrypt.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use zstd::bulk::{Compressor, Decompressor};

use crate::Error;
use crate::keys::material::{Key, generation, hex};

/// The zstd level: the fastest that still compresses well.
const LEVEL: i32 = 1;
/// Size of the key number at the start of every encrypted object.
const NUMBER: usize = 4;
/// Maximum number of unknown key numbers that are remembered. Damaged objects yield arbitrary ones.
const UNKNOWN_MAX: usize = 64;

/// Encrypts and decrypts the objects of a repository. Clones share their keys, so a rotation reaches all of them.
#[derive(Clone)]
pub struct Seal(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// Newest first. The first one encrypts.
    keys: RwLock<Vec<Entry>>,
    /// Keys that only decrypt, since they may be of another cluster.
    spare: Mutex<Vec<Entry>>,
    /// Key numbers that objects named and that are not in `keys`; true once the repository was searched for one.
    unknown: Mutex<BTreeMap<[u8; NUMBER], bool>>,
}

#[derive(Clone)]
struct Entry {
    key: Key,
    number: [u8; NUMBER],
    generation: u32,
    deriver: hmac::Key,
}

impl Entry {
    /// Format 2 derives a key for each object, so the limit of 2^32 random nonces per AES-GCM key does not apply.
    fn cipher(&self, nonce: &[u8; NONCE_LEN], name: &str) -> LessSafeKey {
        let key = if self.generation == 0 {
            UnboundKey::new(&AES_256_GCM, &self.key)
        } else {
            let mut context = hmac::Context::with_key(&self.deriver);
            for part in [b"quorate backup object\0", &nonce[..], name.as_bytes()] {
                context.update(part);
            }
            UnboundKey::new(&AES_256_GCM, context.sign().as_ref())
        };
        LessSafeKey::new(key.expect("a key of AES-256 has 32 bytes"))
    }
}

impl std::fmt::Debug for Seal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let numbers: Vec<_> = self.entries().iter().map(|entry| hex(&entry.number)).collect();
        write!(f, "Seal({})", numbers.join(", "))
    }
}

// The zstd contexts are reused: each takes a megabyte, and creating one costs more than processing
// a small block.
thread_local! {
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> = const { RefCell::new(None) };
    static DECOMPRESSOR: RefCell<Option<Decompressor<'static>>> = const { RefCell::new(None) };
}

/// Runs `work` with this thread's zstd context, which is created on first use.
fn with<T, R>(
    kept: &'static std::thread::LocalKey<RefCell<Option<T>>>,
    new: impl FnOnce() -> std::io::Result<T>,
    work: impl FnOnce(&mut T) -> std::io::Result<R>,
) -> std::io::Result<R> {
    kept.with_borrow_mut(|kept| match kept {
        Some(kept) => work(kept),
        None => work(kept.insert(new()?)),
    })
}

impl Seal {
    /// Creates a cipher with one key.
    pub fn new(key: &[u8; 32]) -> Self {
        let seal = Self::empty();
        seal.add(key);
        seal
    }

    /// Creates a cipher without keys. It must get one before it encrypts.
    pub(crate) fn empty() -> Self {
        Self(Arc::default())
    }

    /// Adds a key. The highest generation encrypts, and within a generation the lowest number.
    pub(crate) fn add(&self, key: &Key) {
        let mut keys = self.0.keys.write().unwrap_or_else(PoisonError::into_inner);
        if keys.iter().all(|entry| entry.key != *key) {
            let deriver = hmac::Key::new(hmac::HMAC_SHA256, key);
            let (number, generation) = (Self::number(key), generation(key));
            keys.push(Entry { key: *key, number, generation, deriver });
            keys.sort_by_key(|entry| (Reverse(entry.generation), entry.number));
        }
    }

    /// Uses these keys only to decrypt from now on.
    pub(crate) fn demote(&self, is_demoted: impl Fn(&Key) -> bool) {
        let mut keys = self.0.keys.write().unwrap_or_else(PoisonError::into_inner);
        self.spare().extend(keys.extract_if(.., |entry| is_demoted(&entry.key)));
    }

    fn spare(&self) -> MutexGuard<'_, Vec<Entry>> {
        self.0.spare.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn entries(&self) -> RwLockReadGuard<'_, Vec<Entry>> {
        self.0.keys.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// All keys, newest first.
    pub(crate) fn keys(&self) -> Vec<Key> {
        self.entries().iter().map(|entry| entry.key).collect()
    }

    fn unknown(&self) -> MutexGuard<'_, BTreeMap<[u8; NUMBER], bool>> {
        self.0.unknown.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Numbers of keys that were needed to decrypt an object and have not been searched for yet.
    pub(crate) fn wanted_keys(&self) -> Vec<[u8; NUMBER]> {
        self.unknown().iter().filter(|(_, searched)| !**searched).map(|(key, _)| *key).collect()
    }

    /// Records that the repository was searched for these keys.
    pub(crate) fn mark_searched(&self, numbers: &[[u8; NUMBER]]) {
        self.unknown().extend(numbers.iter().map(|number| (*number, true)));
    }

    fn entry(&self, number: [u8; NUMBER]) -> Option<Entry> {
        let find = |entries: &[Entry]| entries.iter().find(|entry| entry.number == number).cloned();
        let entry = find(&self.entries());
        let entry = entry.or_else(|| find(&self.spare()));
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
    pub fn number(key: &[u8; 32]) -> [u8; NUMBER] {
        let key = hmac::Key::new(hmac::HMAC_SHA256, key);
        let all = hmac::sign(&key, b"quorate backup key number");
        all.as_ref().first_chunk().copied().expect("SHA-256 has 32 bytes")
    }

    /// Compresses and encrypts `plain` as the object `name`.
    ///
    /// # Panics
    /// The system's random number generator fails.
    pub fn close(&self, name: &str, plain: &[u8]) -> Vec<u8> {
        let mut nonce = [0; NONCE_LEN];
        getrandom::fill(&mut nonce).expect("the system has random numbers");
        let newest = self.entries().first().cloned().expect("an open repository has a key");
        let (number, key) = (newest.number, newest.cipher(&nonce, name));
        let most = zstd::zstd_safe::compress_bound(plain.len());
        let mut sealed = Vec::with_capacity(NUMBER + NONCE_LEN + most + AES_256_GCM.tag_len());
        sealed.extend(number);
        sealed.extend(nonce);
        // Compress directly into the output buffer: a WAL chunk has 16 MB.
        let mut room = Cursor::new(&mut sealed);
        room.set_position((NUMBER + NONCE_LEN) as u64);
        with(&COMPRESSOR, || Compressor::new(LEVEL), |by| by.compress_to_buffer(plain, &mut room))
            .expect("memory is compressed into memory");
        let (unique, about) = (Nonce::assume_unique_for_key(nonce), Aad::from(name.as_bytes()));
        let tag = key
            .seal_in_place_separate_tag(unique, about, &mut sealed[NUMBER + NONCE_LEN..])
            .expect("it is not that long");
        sealed.extend(tag.as_ref());
        sealed
    }

    /// Decrypts and decompresses the output of [`Seal::close`], up to `length` bytes.
    ///
    /// # Errors
    /// The object is corrupt or too long, or was encrypted under another name or key.
    pub fn open(&self, name: &str, sealed: &[u8], length: usize) -> Result<Vec<u8>, Error> {
        let damaged = |why: &str| Error::Damaged { name: name.to_owned(), why: why.to_owned() };
        let short = || damaged("it is too short");
        let (number, rest) = sealed.split_first_chunk::<NUMBER>().ok_or_else(short)?;
        let (nonce, rest) = rest.split_first_chunk::<NONCE_LEN>().ok_or_else(short)?;
        let Some(entry) = self.entry(*number) else {
            let number = hex(number);
            return Err(damaged(&format!("another key wrote it ({number}), or it has changed")));
        };
        let key = entry.cipher(nonce, name);
        let (unique, about) = (Nonce::assume_unique_for_key(*nonce), Aad::from(name.as_bytes()));
        let mut rest = rest.to_vec();
        let packed = key.open_in_place(unique, about, &mut rest);
        let packed = packed.map_err(|_| damaged("it has changed, or had another name"))?;
        // Use the size in the frame header: `length` may be far more than can be allocated.
        let said = zstd::zstd_safe::get_frame_content_size(packed).ok().flatten();
        let length = match said.map(usize::try_from) {
            Some(Ok(said)) if said <= length => said,
            _ => return Err(damaged("it is longer than it may be")),
        };
        with(&DECOMPRESSOR, Decompressor::new, |by| by.decompress(packed, length))
            .map_err(|error| damaged(&error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_closed_opens_by_its_name_and_key_alone() {
        let (seal, plain) = (Seal::new(&[7; 32]), vec![b'x'; 100_000]);
        let sealed = seal.close("a", &plain);
        assert!(sealed.len() < 1000, "{}", sealed.len());
        assert_eq!(seal.open("a", &sealed, plain.len()).unwrap(), plain);
        assert!(seal.open("b", &sealed, plain.len()).is_err());
        assert!(Seal::new(&[8; 32]).open("a", &sealed, plain.len()).is_err());
        assert!(seal.open("a", &sealed, 10).is_err(), "longer than it may be");
        assert!(seal.open("a", &sealed[..5], 10).is_err());
        assert!(seal.open("a", &sealed[..50], 10).is_err());
        assert_eq!(seal.open("a", &seal.close("a", b""), 0).unwrap(), b"");
    }

    #[test]
    fn the_newest_generation_encrypts_in_every_clone() {
        let (old, new) =
            ([7; 32], crate::keys::material::next_key(&[7; 32], b"secret", "").unwrap());
        let seal = Seal::new(&old);
        let (clone, before) = (seal.clone(), seal.close("a", b"before"));
        seal.add(&new);
        seal.add(&[9; 32]);
        let after = clone.close("a", b"after");
        assert_eq!(clone.open("a", &before, 10).unwrap(), b"before");
        assert_eq!(Seal::new(&new).open("a", &after, 10).unwrap(), b"after");
        assert!(Seal::new(&new).open("b", &after, 10).is_err());
        assert!(Seal::new(&old).open("a", &after, 10).is_err());
    }

    /// Follows docs/backup-format.md, without the code above.
    #[test]
    fn format_2_uses_a_key_derived_for_the_object() {
        let key = crate::keys::material::next_key(&[7; 32], b"secret", "").unwrap();
        let sealed = Seal::new(&key).close("wal/x", b"plain");
        let decrypt = |key: &[u8]| {
            let cipher = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).unwrap());
            let nonce = Nonce::try_assume_unique_for_key(&sealed[4..16]).unwrap();
            let mut rest = sealed[16..].to_vec();
            let packed = cipher.open_in_place(nonce, Aad::from("wal/x"), &mut rest).ok()?;
            zstd::decode_all(&*packed).ok()
        };
        let input = [b"quorate backup object\0", &sealed[4..16], b"wal/x"].concat();
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), &input);
        assert_eq!(decrypt(derived.as_ref()).unwrap(), b"plain");
        assert_eq!(decrypt(&key), None);
    }
}
