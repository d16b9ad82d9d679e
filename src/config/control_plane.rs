//! How a node takes part in its control plane: the join file, the known controllers, and Raft and
//! lease timing.

pub mod edit;
pub(crate) mod join;
pub(crate) mod peer_cache;
pub mod template;
pub(crate) mod timing;
pub(crate) mod timing_update;
