//! A model of PostgreSQL 15, limited to what high availability depends on: WAL, timelines,
//! recovery, streaming replication, synchronous commit, promotion, rewind, base backups, shutdowns
//! and crashes.
//!
//! The model is pure: it reads no clock and has no randomness of its own. Time is a parameter. Work
//! that takes time becomes due later ([`server::Server::next_due`]), with durations drawn from a
//! stream seeded by the world. Servers exchange values
//! ([`replication_protocol::ReplicationMessage`]), and the code that transports them decides what
//! is delayed or lost.
//!
//! Submodules model the data directory, each server process, the external tools (`pg_basebackup`,
//! `pg_rewind` and single-user mode), the status views and the guard. A test harness connects a few
//! servers with a zero-latency network.
//!
//! Each PostgreSQL behavior that the product's safety relies on has a test named after it, and a
//! twin test that runs on real PostgreSQL.

mod catalog_lock;
pub mod checkpoint;
pub mod data_dir;
pub mod guard;
pub mod harness;
pub mod replay_wait;
pub mod replication_protocol;
pub mod requests;
pub mod server;
pub mod session;
pub mod settings;
pub mod shutdown;
pub mod startup;
pub mod status;
pub mod syncrep;
pub mod timeline_history;
pub mod tools;
pub mod types;
pub mod upgrade;
pub mod wal;
pub mod walreceiver;
pub mod walsender;

pub use data_dir::{DataDir, DbState};
pub use harness::Harness;
pub use server::Server;
pub use settings::{Settings, SyncNames, SynchronousCommit, Upstream};
pub use shutdown::{ShutdownMode, SurvivingTail};
pub use status::SimStatus;
pub use timeline_history::TimelineHistory;
pub use tools::RewindOutcome;
pub use types::{
    ConnId, DiskFaults, DurationRange, Latencies, Pid, RequestOutcome, ServerError, ServerEvent,
    StoppedProcesses, Ticket,
};
