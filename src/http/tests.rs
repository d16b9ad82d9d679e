//! Unit tests that span several modules of the HTTP server.

pub(crate) mod manual;
