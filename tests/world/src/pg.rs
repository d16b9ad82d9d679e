//! A model of PostgreSQL 15, limited to what high availability depends on: WAL, timelines,
//! recovery, streaming replication, synchronous commit, promotion, rewind, base backups, shutdowns
//! and crashes.
//!
//! The model is pure: it reads no clock and has no randomness of its own. Time is a parameter. Work
//! that takes time becomes due later ([`server::Server::next_due`]), with durations drawn from a stream
//! seeded by the world. Servers exchange values ([`stream::ReplicationMessage`]), and the code that transports
//! them decides what is delayed or lost.
//!
//! Submodules model the data directory, each server process, the external tools (`pg_basebackup`,
//! `pg_rewind` and single-user mode), the status views and the guard. A test harness connects a few
//! servers with a zero-latency network.
//!
//! Each PostgreSQL behavior that the product's safety relies on has a test named after it, and a
//! twin test that runs on real PostgreSQL.

pub mod ask;
pub mod base;
pub mod checkpoint;
pub mod conf;
pub mod directory;
pub mod guard;
pub mod harness;
pub mod history;
pub mod receiver;
pub mod sender;
pub mod server;
pub mod session;
pub mod startup;
pub mod stop;
pub mod stream;
pub mod syncrep;
pub mod tools;
pub mod view;
pub mod wal;

pub use base::{
    ConnId, DiskFaults, DurationRange, Latencies, Pid, RequestOutcome, ServerError, ServerEvent,
    StoppedProcesses, Ticket,
};
pub use conf::{Settings, SyncNames, SynchronousCommit, Upstream};
pub use directory::{DataDir, DbState};
pub use harness::Harness;
pub use history::TimelineHistory;
pub use server::Server;
pub use stop::{ShutdownMode, SurvivingTail};
pub use tools::RewindOutcome;
pub use view::SimStatus;
