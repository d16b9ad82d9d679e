//! Low-level control of one PostgreSQL instance: its programs, files, settings and SQL.
//!
//! This crate has the operations needed to initialize, clone, configure, promote, rewind and query
//! an instance, to seal a standby, to adopt a data directory that Quorate did not create, and to
//! inspect the WAL, control file and server log. It does not start the server.
//! [`process::start::StartSpec`] describes how to start it, and the guard does so. That makes the
//! guard the ancestor of every process that must be killed when the primary's lease expires.

// This crate runs only against the real machine, so it may use tokio's tasks and timers directly.
#![allow(clippy::disallowed_methods)]

pub mod auth;
pub mod config;
pub mod data_dir;
pub mod files;
pub mod process;
pub mod scratch_space;
pub mod source;
pub mod sql;
pub mod tools;
pub mod upgrade;
pub mod wal;
