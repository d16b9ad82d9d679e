//! Unit tests that span several modules.

pub(crate) mod expiry;
