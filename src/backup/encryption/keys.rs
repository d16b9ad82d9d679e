//! The encryption keys of a cluster's repositories.
//!
//! The newest key encrypts, and all of them decrypt. Each is stored wrapped for the secret of the
//! control plane, and can be printed in case all nodes and the secret are lost. This module decides
//! which objects belong under `key/`; `Repositories` reads and writes them.

pub(crate) mod material;
mod printed;
pub(crate) mod signature;
pub(crate) mod wrapping;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use quorate_types::hex;
use quorate_types::lock::MutexExt;
use serde::{Deserialize, Serialize};

use self::material::{Key, generation, key_id};
use self::wrapping::{
    KeyObject, parse, printed_name, record_name, secret_fingerprint, wrapping_name,
};
use crate::upgrade::UpgradeChain;
use crate::{Cipher, Error, Repositories};

/// The repository folder for wrapped encryption keys, their records and the markers that they were
/// printed.
pub(crate) const FOLDER: &str = "key";
const RECORD_BYTES_MAX: usize = 16 << 20;

/// The encryption keys of a cluster's backup repositories. Clones of this value share the keys.
#[derive(Clone)]
pub struct Keys {
    cipher: Cipher,
    state: Arc<Mutex<KeyState>>,
}

/// Which control plane secrets a process uses to wrap and unwrap backup encryption keys.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct SecretPolicy {
    /// Secrets that may unwrap a key.
    pub unwrapping: Vec<Vec<u8>>,
    /// Secrets that wrap encryption keys: every key is wrapped with the first, and a new key with
    /// all. Empty for a read-only process.
    pub wrapping: Vec<Vec<u8>>,
    /// Fingerprints of former control plane secrets, which a newer secret has replaced.
    pub retired: BTreeSet<String>,
    /// Fingerprints of secrets whose wrapped copies of the encryption keys are to be removed from
    /// the repositories.
    pub obsolete: BTreeSet<String>,
}

#[derive(Default)]
struct KeyState {
    policy: SecretPolicy,
    /// Digests of the unencrypted repository objects (`id` and `timeline/`) that are accepted
    /// without a signature.
    unsigned: BTreeSet<String>,
    /// Every name that was seen under `key/`, in any repository.
    listed: BTreeSet<String>,
    /// Keys that this process has created.
    created: Vec<Key>,
    /// IDs of the keys that a repository lists and that were needed to decrypt an object.
    needed: BTreeSet<String>,
}

/// The record stored with an encryption key as `key/NUMBER/generation-N`. It lists the unencrypted
/// objects (`id` and `timeline/`) that are accepted without a signature.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct KeyRecord {
    unsigned: BTreeSet<String>,
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Keys({:?})", self.cipher)
    }
}

impl Keys {
    /// Loads from the repositories the encryption keys that one of `secrets` can decrypt. Never
    /// writes.
    ///
    /// # Errors
    /// No repository responds, or no secret decrypts a key.
    pub async fn read(repositories: &Repositories, secrets: &[&[u8]]) -> Result<Self, Error> {
        let keys = Self::for_reader(None, secrets)?;
        keys.load(repositories).await?;
        Ok(keys)
    }

    /// Like [`Keys::read`], but creates the first encryption key where there is none, and wraps all
    /// keys with the first secret. It does not check who owns the repositories or that they are the
    /// expected ones, so members use [`crate::repositories::OpenRepository::open_existing`].
    ///
    /// # Errors
    /// The repositories have keys that none of these secrets unwraps.
    pub async fn open(repositories: &Repositories, secrets: &[&[u8]]) -> Result<Self, Error> {
        let keys = Self::for_reader(None, secrets)?;
        repositories.load_keys(&keys).await?;
        if keys.is_empty() && !keys.has_listed_keys() {
            keys.create_first(repositories).await?;
        }
        keys.require_any()?;
        keys.wrap_for(repositories, secrets).await?;
        Ok(keys)
    }

    /// Imports encryption keys from their exported text form. If `secrets` are given, the keys are
    /// wrapped with the first one.
    ///
    /// # Errors
    /// The text is mistyped, or has no key of these repositories.
    pub async fn import_printed(
        repositories: &Repositories,
        text: &str,
        secrets: &[&[u8]],
    ) -> Result<Self, Error> {
        let keys = Self::for_reader(Some(text), secrets)?;
        keys.load(repositories).await?;
        keys.wrap_for(repositories, secrets).await?;
        Ok(keys)
    }

    /// Creates a key set without contacting a repository.
    pub(crate) fn new(keys: &[Key], unsigned: BTreeSet<String>) -> Self {
        let cipher = Cipher::empty();
        keys.iter().for_each(|key| cipher.add(key));
        Self { cipher, state: Arc::new(Mutex::new(KeyState { unsigned, ..KeyState::default() })) }
    }

    /// Creates a reader's key set from printed keys and secrets, without contacting a repository.
    pub(crate) fn for_reader(printed: Option<&str>, secrets: &[&[u8]]) -> Result<Self, Error> {
        let parsed = printed.map(printed::parse_keys).transpose();
        let parsed =
            parsed.map_err(|reason| Error::Refused(format!("invalid encryption key: {reason}")))?;
        let keys = Self::new(&parsed.unwrap_or_default(), BTreeSet::new());
        keys.state().policy.unwrapping = secrets.iter().map(|secret| secret.to_vec()).collect();
        Ok(keys)
    }

    /// Loads the encryption keys that the secrets can unwrap, and checks that they belong to these
    /// repositories.
    pub(crate) async fn load(&self, repositories: &Repositories) -> Result<(), Error> {
        repositories.load_keys(self).await?;
        self.require_any()?;
        let own: Vec<_> = self.cipher.keys().iter().map(key_id).collect();
        let state = self.state();
        let listed: BTreeSet<_> = state.listed.iter().filter_map(|n| Some(parse(n)?.0)).collect();
        let is_own = |key: &Key| {
            // The cluster tag identifies the key even if its objects were removed to disable
            // signature checks.
            listed.contains(key_id(key).as_str())
                || material::is_of_cluster(key, repositories.prefix())
        };
        if listed.is_empty() {
            return Ok(());
        }
        if own.iter().any(|key| listed.contains(key.as_str())) {
            // One printed file has the keys of all clusters.
            self.cipher.demote(|key| !is_own(key));
            return Ok(());
        }
        Err(Error::Refused(format!(
            "wrong encryption key: the given key is {}, but the backups use key {}",
            own.join(" and "),
            Vec::from_iter(listed).join(" or ")
        )))
    }

    async fn wrap_for(&self, repositories: &Repositories, secrets: &[&[u8]]) -> Result<(), Error> {
        let Some(secret) = secrets.first() else { return Ok(()) };
        for name in self.objects_for(&[secret.to_vec()]) {
            let is_listed = self.state().listed.contains(&name);
            if let Some(content) = self.content(&name).filter(|_| !is_listed) {
                match repositories.create(&name, content).await {
                    // Another process wrote the same record, with another nonce.
                    Ok(()) | Err(Error::Conflict { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, KeyState> {
        self.state.lock_unpoisoned()
    }

    /// Encrypts and decrypts with these keys, including those that are added later.
    pub fn cipher(&self) -> Cipher {
        self.cipher.clone()
    }

    /// The generation (sequence number, raised by each rotation) of the current encryption key; 0
    /// for a key in the old format 1.
    pub fn generation(&self) -> u32 {
        self.cipher.keys().first().map_or(0, generation)
    }

    /// Returns the ID of the key that encrypts new objects.
    pub fn number(&self) -> String {
        self.cipher.keys().first().map(key_id).unwrap_or_default()
    }

    /// Checks that the last listing of the repositories showed no encryption key newer than those
    /// loaded. Makes no request.
    ///
    /// # Errors
    /// A newer key exists, so the newest backup data cannot be decrypted.
    pub fn require_newest(&self) -> Result<(), Error> {
        let (own, newest) = (self.cipher.keys(), self.generation());
        let own: Vec<_> = own.iter().map(key_id).collect();
        let state = self.state();
        let objects = || state.listed.iter().filter_map(|name| parse(name));
        // A record without a wrapping is left from an interrupted rotation.
        let is_wrapped = |key: &str| {
            objects().any(|(of, object)| of == key && matches!(object, KeyObject::Wrapping(_)))
        };
        let newer = objects().filter_map(|(key, object)| match object {
            KeyObject::Record(generation) if generation > newest && is_wrapped(key) => Some(key),
            _ => None,
        });
        let mut missing = newer.chain(state.needed.iter().map(String::as_str));
        match missing.find(|key| own.iter().all(|own| own != key)) {
            None => Ok(()),
            Some(key) => Err(Error::Refused(format!(
                "the backups have a newer encryption key ({key}) that is not available here, so \
                 nothing written since the key rotation or the change of the secret can be read. \
                 Hint: use the current secret, or pass the current output of `hactl backup key` \
                 as --key-file or key_file. If both are lost, restore with an explicit target, \
                 and give the new cluster another `address`"
            ))),
        }
    }

    pub(crate) fn require_any(&self) -> Result<(), Error> {
        if !self.is_empty() {
            return Ok(());
        }
        let reason = if self.has_listed_keys() {
            "the secret of this control plane cannot decrypt the encryption key of these \
             backups. Hint: use the secret that they were written with, or pass the output of \
             `hactl backup key` with --key-file. To continue these backups on a restored \
             cluster, run `hactl backup resume --key-file FILE`"
        } else {
            "the repositories have no encryption key for this cluster. Hint: check that they are \
             mounted and that `address` is correct, or pass the output of `hactl backup key` \
             with --key-file"
        };
        Err(Error::Refused(reason.to_owned()))
    }

    /// Exports all encryption keys as text, newest first, and records in the repositories that they
    /// were printed.
    ///
    /// # Errors
    /// That cannot be recorded.
    pub async fn export(&self, repositories: &Repositories) -> Result<String, Error> {
        let keys = self.cipher.keys();
        for key in &keys {
            match repositories.create(&printed_name(key), Bytes::from_static(b"\n")).await {
                // Only the name of the marker matters.
                Ok(()) | Err(Error::Conflict { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(keys.iter().map(printed::format_key).collect::<Vec<_>>().join("\n\n"))
    }

    /// Copies the records that keys were printed from one system identifier's prefix to another's.
    pub(crate) async fn copy_export_marks(
        &self,
        from: &Repositories,
        to: &Repositories,
    ) -> Result<(), Error> {
        let listed = from.list(FOLDER, "").await?;
        let names: Vec<_> = self.cipher.keys().iter().map(printed_name).collect();
        for name in names {
            if listed.iter().any(|object| object.name == name) {
                match to.create(&name, Bytes::from_static(b"\n")).await {
                    Ok(()) | Err(Error::Conflict { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// Checks whether all keys have been printed. Until then, losing all nodes means losing the
    /// backups.
    ///
    /// # Errors
    /// No repository responds.
    pub async fn are_exported(&self, repositories: &Repositories) -> Result<bool, Error> {
        let listed = repositories.skip_unreachable().list(FOLDER, "").await?;
        let is_printed = |key: &Key| listed.iter().any(|object| object.name == printed_name(key));
        Ok(self.cipher.keys().iter().all(is_printed))
    }

    /// Checks whether `content` is an intact copy of the named repository object under `key/`;
    /// `None` if the encryption key needed to verify it is not loaded.
    pub(crate) fn is_intact(&self, name: &str, content: &[u8]) -> Option<bool> {
        match parse(name)? {
            (_, KeyObject::Printed) => Some(true),
            (key, KeyObject::Record(_)) => {
                self.key(key).map(|_| self.open_record(name, content).is_some())
            }
            (_, KeyObject::Wrapping(of)) => {
                self.secret(of).map(|secret| wrapping::unwrap(&secret, name, content).is_some())
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count() == 0
    }

    pub(crate) fn count(&self) -> usize {
        self.cipher.keys().len()
    }

    /// Whether any repository has a wrapped key, for whichever secret.
    pub(crate) fn has_listed_keys(&self) -> bool {
        let is_wrapping = |name: &String| matches!(parse(name), Some((_, KeyObject::Wrapping(_))));
        self.state().listed.iter().any(is_wrapping)
    }

    pub(crate) fn unsigned(&self) -> BTreeSet<String> {
        self.state().unsigned.clone()
    }

    /// Sets which secrets wrap and unwrap the encryption keys. Returns whether that policy has
    /// changed.
    pub(crate) fn set_policy(&self, policy: SecretPolicy) -> bool {
        let mut state = self.state();
        let has_changed = state.policy != policy;
        state.policy = policy;
        has_changed
    }

    /// Whether this process writes the wrapped encryption keys under `key/` in the repositories, as
    /// opposed to only reading them.
    pub(crate) fn is_writer(&self) -> bool {
        !self.state().policy.wrapping.is_empty()
    }

    fn key(&self, wanted: &str) -> Option<Key> {
        self.cipher.keys().into_iter().find(|key| key_id(key) == wanted)
    }

    fn secret(&self, wanted: &str) -> Option<Vec<u8>> {
        self.state()
            .policy
            .unwrapping
            .iter()
            .find(|secret| secret_fingerprint(secret) == wanted)
            .cloned()
    }

    /// Records the object names that a repository listed under `key/`.
    pub(crate) fn record_listed(&self, names: &[String]) {
        self.state().listed.extend(names.iter().cloned());
    }

    /// Records the IDs of keys that were needed to decrypt objects. IDs that no repository lists
    /// come from damaged objects.
    pub(crate) fn record_needed(&self, numbers: &[[u8; 4]]) {
        let mut state = self.state();
        for key in numbers.iter().map(hex::encode) {
            if state.listed.iter().filter_map(|name| parse(name)).any(|(of, _)| of == key) {
                state.needed.insert(key);
            }
        }
        self.cipher.mark_searched(numbers);
    }

    /// Checks whether the named object is a still missing encryption key, wrapped with one of this
    /// process's secrets.
    pub(crate) fn can_learn_from(&self, name: &str) -> bool {
        let Some((key, KeyObject::Wrapping(of))) = parse(name) else { return false };
        self.key(key).is_none() && self.secret(of).is_some()
    }

    /// Decrypts a wrapped encryption key; `None` if the object is damaged.
    pub(crate) fn unwrap(&self, name: &str, content: &[u8]) -> Option<Key> {
        let (_, KeyObject::Wrapping(of)) = parse(name)? else { return None };
        wrapping::unwrap(&self.secret(of)?, name, content)
    }

    fn open_record(&self, name: &str, content: &[u8]) -> Option<KeyRecord> {
        read_record(&self.key(parse(name)?.0)?, content)
    }

    /// Adds an encryption key together with its record, so that no reader sees the key without the
    /// record's list of objects that need no signature.
    pub(crate) fn add(&self, key: &Key, record: Option<&[u8]>) {
        let record = record.and_then(|content| read_record(key, content)).unwrap_or_default();
        self.state().unsigned.extend(record.unsigned);
        self.cipher.add(key);
    }

    /// Adds the keys of `other`.
    pub(crate) fn merge(&self, other: &Self) {
        let unsigned = other.unsigned();
        self.state().unsigned.extend(unsigned);
        other.cipher.keys().iter().for_each(|key| self.cipher.add(key));
    }

    /// Creates the first encryption key of a cluster's backups. `Repositories` stores it before
    /// anything that is encrypted with it.
    pub(crate) async fn create_first(&self, repositories: &Repositories) -> Result<(), Error> {
        // Every repository must respond: an unreachable one may have the key.
        if !repositories.list("backup", "").await?.is_empty() {
            return self.require_any();
        }
        self.adopt(material::first_key(repositories.prefix())?, repositories).await
    }

    /// Creates the next encryption key for a key rotation. `Repositories` stores it before anything
    /// that is encrypted with it.
    pub(crate) async fn create_next(&self, repositories: &Repositories) -> Result<(), Error> {
        let secret = self.state().policy.wrapping.first().cloned();
        let (Some(newest), Some(secret)) = (self.cipher.keys().first().copied(), secret) else {
            return Err(Error::Refused(
                "the encryption key can be rotated only on a member of the cluster".to_owned(),
            ));
        };
        let exhausted = || {
            Error::Refused("the encryption key cannot be rotated more than 65535 times".to_owned())
        };
        self.adopt(
            material::next_key(&newest, &secret, repositories.prefix()).ok_or_else(exhausted)?,
            repositories,
        )
        .await
    }

    async fn adopt(&self, key: Key, repositories: &Repositories) -> Result<(), Error> {
        let mut unsigned = BTreeSet::new();
        if self.generation() == 0 {
            // From now on signatures are required. Existing objects are listed instead of
            // rewritten, which also works for a repository that is unreachable now.
            let chain = match self.is_empty() {
                true => UpgradeChain::single(repositories.system()),
                false => UpgradeChain::read(&repositories.skip_unreachable(), &self.cipher).await?,
            };
            for system in chain.systems() {
                let repositories = repositories.for_system(system);
                unsigned.extend(repositories.id_digests().await?);
                unsigned
                    .extend(crate::wal::history_digests(&repositories.skip_unreachable()).await?);
            }
        }
        let mut state = self.state();
        state.unsigned.extend(unsigned);
        state.created.push(key);
        self.cipher.add(&key);
        Ok(())
    }

    /// Whether the current encryption key is exposed: a repository lists a copy of it that is
    /// wrapped with a replaced control plane secret.
    pub(crate) fn is_exposed(&self) -> bool {
        let Some(newest) = self.cipher.keys().first().copied() else { return false };
        let state = self.state();
        state.policy.retired.iter().any(|of| state.listed.contains(&wrapping_name(&newest, of)))
    }

    /// Returns the names of the key objects that every repository must have, in the order in which
    /// they are written.
    pub(crate) fn required_objects(&self) -> Vec<String> {
        let secrets = self.state().policy.wrapping.clone();
        self.objects_for(&secrets)
    }

    fn objects_for(&self, secrets: &[Vec<u8>]) -> Vec<String> {
        let (mut names, created) = (Vec::new(), self.state().created.clone());
        for key in self.cipher.keys().iter().rev() {
            // A node that has not learned yet that a change of the secret is complete must not wrap
            // another node's new key for the old secret. Its own new key must be readable by nodes
            // that only have the old one.
            let count = if created.contains(key) { secrets.len() } else { 1 };
            names.extend(record_name(key));
            names.extend(
                secrets
                    .iter()
                    .take(count)
                    .map(|secret| wrapping_name(key, &secret_fingerprint(secret))),
            );
        }
        names
    }

    /// Returns the bytes to store for the named key record or wrapped key.
    pub(crate) fn content(&self, name: &str) -> Option<Bytes> {
        let (key, object) = parse(name)?;
        let key = self.key(key)?;
        match object {
            KeyObject::Wrapping(of) => Some(wrapping::wrap(&self.secret(of)?, name, &key).into()),
            KeyObject::Record(_) => {
                let record = serde_json::to_vec(&KeyRecord { unsigned: self.unsigned() }).ok()?;
                Some(Cipher::new(&key).encrypt(name, &record).into())
            }
            KeyObject::Printed => None,
        }
    }

    /// Whether the named object is an encryption key wrapped with an obsolete secret, and can be
    /// removed now. It stays until this process knows that key, and so has wrapped it with the
    /// current secret. It also stays until the key has been rotated, because it is the evidence
    /// that a rotation is due.
    pub(crate) fn is_obsolete(&self, name: &str) -> bool {
        let Some((key, KeyObject::Wrapping(of))) = parse(name) else { return false };
        let is_obsolete = self.state().policy.obsolete.contains(of);
        is_obsolete && self.key(key).is_some() && !self.is_exposed()
    }
}

fn read_record(key: &Key, content: &[u8]) -> Option<KeyRecord> {
    let plaintext = Cipher::new(key).decrypt(&record_name(key)?, content, RECORD_BYTES_MAX).ok()?;
    serde_json::from_slice(&plaintext).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &[u8] = b"the old secret";
    const NEW: &[u8] = b"the new secret";

    #[tokio::test]
    async fn reading_never_writes() {
        let dir = tempfile::tempdir().unwrap();
        let repositories = Repositories::directory(dir.path()).unwrap();
        let refusal = Keys::read(&repositories, &[OLD]).await.unwrap_err().to_string();
        assert!(refusal.contains("no encryption key"), "{refusal}");
        assert_eq!(repositories.list("", "").await.unwrap(), []);
        let ciphertext =
            Keys::open(&repositories, &[OLD]).await.unwrap().cipher().encrypt("a", b"plain");
        let keys = Keys::read(&repositories, &[NEW, OLD]).await.unwrap();
        assert_eq!(keys.cipher().decrypt("a", &ciphertext, 10).unwrap(), b"plain");
        let refusal = Keys::read(&repositories, &[NEW]).await.unwrap_err().to_string();
        assert!(refusal.contains("cannot decrypt the encryption key"), "{refusal}");
    }

    #[tokio::test]
    async fn printed_key_needs_no_secret() {
        let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let repositories = Repositories::directory(dir.path()).unwrap();
        let keys = Keys::open(&repositories, &[OLD]).await.unwrap();
        assert!(!keys.are_exported(&repositories).await.unwrap());
        let printed = keys.export(&repositories).await.unwrap();
        assert!(keys.are_exported(&repositories).await.unwrap());
        let ciphertext = keys.cipher().encrypt("backup/1", b"plain");
        let again = Keys::import_printed(&repositories, &printed, &[]).await.unwrap();
        assert_eq!(again.cipher().decrypt("backup/1", &ciphertext, 10).unwrap(), b"plain");
        Keys::import_printed(&repositories, &printed, &[NEW]).await.unwrap();
        Keys::read(&repositories, &[NEW]).await.unwrap();

        let elsewhere = Repositories::directory(other.path()).unwrap();
        Keys::open(&elsewhere, &[OLD]).await.unwrap();
        let refusal =
            Keys::import_printed(&elsewhere, &printed, &[]).await.unwrap_err().to_string();
        assert!(refusal.starts_with("wrong encryption key"), "{refusal}");
    }
}
