//! The subsections of `[[member]]`: custom tags, hooks, and streaming from another data center.

pub(crate) mod custom_tags;
pub(crate) mod hooks;
pub(crate) mod local_access;
pub(crate) mod stream;
