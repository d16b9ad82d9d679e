//! MD5 password authentication. The hash that PostgreSQL stores is enough to log in.

use std::fmt;

use md5::{Digest as _, Md5};
use quorate_types::hex;
use subtle::ConstantTimeEq as _;

/// The MD5 digest of a password and a user name.
#[derive(Clone)]
pub(crate) struct Md5Hash([u8; 16]);

impl Md5Hash {
    /// Parses the `pg_authid` format.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        Some(Self(hex::decode(text.strip_prefix("md5")?)?.try_into().ok()?))
    }

    pub(crate) fn from_password(password: &[u8], user: &[u8]) -> Self {
        Self(Md5::new().chain_update(password).chain_update(user).finalize().into())
    }

    /// The body of the PasswordMessage that answers a request with this salt.
    pub(crate) fn response(&self, salt: &[u8]) -> Vec<u8> {
        let digest = Md5::new().chain_update(hex::encode(self.0)).chain_update(salt).finalize();
        format!("md5{}\0", hex::encode(digest)).into_bytes()
    }

    pub(crate) fn accepts(&self, salt: &[u8], response: &[u8]) -> bool {
        self.response(salt).ct_eq(response).into()
    }
}

impl PartialEq for Md5Hash {
    fn eq(&self, other: &Self) -> bool {
        self.0[..].ct_eq(&other.0).into()
    }
}

impl fmt::Debug for Md5Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Md5Hash(hidden)")
    }
}
