//! Authenticates the control objects, `id` and `timeline/`, which are not encrypted.
//!
//! A signature has one MAC for each key that the writer knew, and any of them suffices. A cluster
//! that lacks the newest key must still be able to learn that another data center was promoted.

use quorate_types::hex;
use ring::{digest, hmac};

use super::Keys;
use super::material::{decode_hex_32, key_id};

fn message(name: &str, content: &[u8]) -> Vec<u8> {
    [b"quorate backup control\0", name.as_bytes(), b"\0", content].concat()
}

/// Returns the digest of an unencrypted object (`id` or `timeline/`). The record stored with an
/// encryption key lists such digests for the objects that need no signature.
pub(crate) fn unsigned_digest(name: &str, content: &[u8]) -> String {
    hex::encode(&digest::digest(&digest::SHA256, &message(name, content)).as_ref()[..16])
}

impl Keys {
    /// Signs an unencrypted repository object (`id` or `timeline/`): `NUMBER:MAC` for each
    /// encryption key, separated by spaces.
    pub(crate) fn sign(&self, name: &str, content: &[u8]) -> String {
        let message = message(name, content);
        let macs = self.cipher.keys().into_iter().map(|key| {
            let mac = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), &message);
            format!("{}:{}", key_id(&key), hex::encode(mac))
        });
        macs.collect::<Vec<_>>().join(" ")
    }

    /// Whether one of these keys made the signature.
    pub(crate) fn verify(&self, name: &str, content: &[u8], signature: &str) -> bool {
        let (message, keys) = (message(name, content), self.cipher.keys());
        let mut macs = signature.split(' ').filter_map(|mac| mac.split_once(':'));
        macs.any(|(signer, mac)| {
            let key = keys.iter().find(|key| key_id(key) == signer);
            key.zip(decode_hex_32(mac)).is_some_and(|(key, mac)| {
                hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, key), &message, &mac).is_ok()
            })
        })
    }

    /// Checks whether an unencrypted object (`id` or `timeline/`) is valid without a signature. It
    /// is if all keys have the old format 1, because releases that do not sign may still be
    /// writing, or if the object already had this content when the first format 2 key was created.
    pub(crate) fn allows_unsigned(&self, name: &str, content: &[u8]) -> bool {
        self.generation() == 0 || self.state().unsigned.contains(&unsigned_digest(name, content))
    }
}
