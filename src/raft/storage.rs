//! The Raft log, state machine and snapshots on a key-value engine.

pub mod identity;
pub mod kv;
pub mod kv_mem;
pub mod log_store;
pub(crate) mod log_tail;
pub mod offline;
pub mod record;
pub(crate) mod snapshot;
pub mod state_machine;
