//! Starting, promoting and stopping PostgreSQL, and sealing a standby.

pub(crate) mod analyze;
pub(crate) mod catalog_lock;
pub(crate) mod pending_logins;
pub(crate) mod preallocated_wal;
pub(crate) mod prewarm;
pub(crate) mod process;
pub(crate) mod promotion;
pub(crate) mod seal;
pub(crate) mod shutdown;
pub(crate) mod stalled_start;
pub(crate) mod start_failure;
pub(crate) mod subscriptions;
pub(crate) mod unlogged;
pub(crate) mod xid_bound;
