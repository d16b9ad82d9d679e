//! Low-level control of one PostgreSQL instance: its programs, files, settings and SQL.
//!
//! This crate has the operations needed to initialize, clone, configure, seal, promote, rewind,
//! adopt and query an instance, and to inspect its WAL, control file and server log. It does not
//! start the server. [`process::start::StartSpec`] describes how to start it, and the guard does
//! so, which makes the guard the ancestor of every process that must die with the lease.

// This crate runs only against the real machine, so it may use tokio's tasks and timers directly.
#![allow(clippy::disallowed_methods)]

pub mod auth;
pub mod config;
pub mod data_dir;
pub mod files;
pub mod process;
pub mod sql;
pub mod tools;
pub mod wal;
