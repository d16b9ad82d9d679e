//! The node's side of the public gRPC API: its state, diagnostics and logs.

pub(crate) mod blocking_pool;
pub(crate) mod diagnostics;
pub(crate) mod logs;
pub(crate) mod source;
