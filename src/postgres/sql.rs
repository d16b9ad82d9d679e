//! SQL connections to a server, and the queries that Quorate runs on them.

pub mod analyze;
pub mod assignment;
pub mod collations;
pub mod commit_wait;
pub mod connection;
pub mod hot_blocks;
pub mod logical_slots;
pub mod notifications;
pub mod ping;
pub mod probe;
pub mod readiness;
pub mod remote;
pub mod replay;
pub mod session;
pub mod slot_xmin;
pub mod source_probe;
pub mod status;
mod walsender_session;
pub mod xid_bound;
