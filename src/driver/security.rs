//! Passwords, TLS, and detection of standbys that use another member's identity.

pub(crate) mod cloned_standby;
pub(crate) mod encryption;
pub(crate) mod keyring;
pub(crate) mod logins;
