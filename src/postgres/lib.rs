//! Low-level control of one PostgreSQL instance: its programs, files, settings and SQL.
//!
//! This crate has the operations needed to initialize, clone, configure, seal, promote, rewind,
//! adopt and query an instance, and to inspect its WAL, control file and server log. It does not
//! start the server. [`start::StartSpec`] describes how to start it, and the guard does so, which
//! makes the guard the ancestor of every process that must die with the lease.

// This crate runs only against the real machine, so it may use tokio's tasks and timers directly.
#![allow(clippy::disallowed_methods)]

pub mod access;
pub mod activity;
pub mod adopt;
pub mod archive;
pub mod aside;
pub mod basebackup;
pub mod binaries;
pub mod conf;
pub mod connect;
pub mod controldata;
pub mod credentials;
pub mod cut;
pub mod distribution;
pub mod dry_start;
pub mod feedback;
pub mod files;
pub mod first_segment;
pub mod hba;
pub mod history;
pub mod initdb;
pub mod installation;
pub mod layout;
pub mod libraries;
pub mod logins;
pub mod logs;
pub mod made;
pub mod manual_edits;
pub mod mark;
pub mod names;
pub mod os_user;
pub mod outlying;
pub mod own_files;
pub mod probe;
pub mod readiness;
pub mod remote;
pub mod replay;
pub mod replication_conf;
pub mod reserve;
pub mod restored;
pub mod rewind;
pub mod settings_view;
pub mod shared_memory;
pub mod sql;
pub mod standalone;
pub mod start;
pub mod status;
pub mod tls;
pub mod volume;
pub mod wal;
pub mod wal_tail;
pub mod words;
