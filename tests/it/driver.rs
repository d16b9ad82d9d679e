//! Direct tests of the PostgreSQL driver, with real servers that each run under their own guard.
#![allow(clippy::disallowed_methods)] // tests of real processes wait in real time

mod analyze;
mod archive;
mod busy_standby;
mod cancellation;
mod commits;
mod consumers;
mod disk_full;
mod disks;
mod faults;
mod first_segment;
mod harness;
mod lifecycle;
mod links;
mod logins;
mod lost_commits;
mod maintenance;
mod pre_checkpoint;
mod prewarm;
mod readiness;
mod rejoin;
mod replication_timeouts;
mod resumed_clone;
mod settings;
mod shared_tablespaces;
mod slots;
mod start_failures;
mod subscriptions;
mod unlogged;
mod upgrade_check;
mod xid_bound;
