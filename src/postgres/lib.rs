//! Everything that touches PostgreSQL itself: its programs, files, settings and SQL.
//!
//! Owns what one PostgreSQL instance needs to be made, sealed, promoted, followed, rewound and
//! asked. It does not start the server: [`start::StartSpec`] says how, and the guard process
//! starts it, so that the guard is the parent of everything that must die with the lease.
//! May import `std`, `tokio`, `tokio-postgres`, `postgres-protocol`, `libc`, `nix`, `serde`,
//! `crc32c`, `thiserror`, `tracing`, types of the domain and rules of the configuration.
//!
//! ```text
//!   binaries  os_user  files            programs, the user they run as, durable writes
//!   layout  start                       where things are, how the server is started
//!   volume  outlying  made  aside       links, mount points, other disks, what was replaced
//!   mark                                what is half-done, also on another machine
//!   restored  cut                       restored data that takes the place of a member's
//!   standalone                          the configuration of restored data, without its old member
//!   own_files  shared_memory            what a copy leaves a machine, what a dead server has left
//!   conf  hba  credentials              what we write into a data directory
//!   controldata  history  wal           what we read out of one
//!   first_segment                       log that a half-written segment would hide
//!   wal_tail                            flushed WAL that cannot be replayed
//!   replication_conf                    the replication identity, outside the data directory
//!   initdb  basebackup  rewind          how one is made, copied, turned back
//!   connect  sql  status  shown  probe  questions to a running server, and the answers
//!   access  logins                      the ways in, for us and for other members
//!   settings_view                       what it says of its settings
//!   dry_start  libraries                what a start with other settings would say
//!   words  logs                         what it gave up with, and whom that blames; the end of its logs
//!   activity                            what its processes and its disk do
//!   installation  readiness             replaced binaries; the failover readiness checks
//!   remote                              questions to another member's server
//!   replay                              whether a standby gets on with its log
//!   feedback  manual_edits              slots of members that are away, files changed by hand
//!   adopt  distribution                 data that somebody else made, and what would start it
//! ```

// This module talks to the real machine only, so it may use tokio's tasks and timers directly.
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
