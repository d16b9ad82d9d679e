//! Encryption of repository objects: the cipher, and the keys that it uses.

pub(crate) mod cipher;
pub(crate) mod keys;
