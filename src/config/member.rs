//! The subsections of `[[member]]`: hooks, and streaming from another data center.

pub(crate) mod hooks;
pub(crate) mod local_access;
pub(crate) mod stream;
