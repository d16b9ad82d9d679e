//! Backups: WAL archiving and base backups in object stores, and point-in-time recovery (PITR).
//!
//! The central rule: **an object is written once, its name is never reused, and the name contains
//! the epoch that wrote it.** A deposed primary therefore cannot corrupt anything, even in a store
//! without conditional writes.
//!
//! The caller supplies the data directory and the cluster's lineage. This crate does not know the
//! control plane. It covers:
//!
//! - scheduling the backups of one member
//! - uploading WAL as it is written, and fetching it for recovery
//! - base backups of a running server
//! - restoring a data directory and choosing how far to replay WAL
//! - exporting a backup as a tar file, and WAL as plain segments
//! - test restores and their results
//! - checking every object of the repositories, and repairing them from each other
//! - retention of backups and WAL
//! - multiple repositories as one: written everywhere, read from any, and synchronized
//! - encryption keys, wrapped with a secret and in a human-readable form
//! - compression and encryption
//! - opening files under PGDATA as PostgreSQL's user
//! - the repositories and keys that a member remembers
//! - mutants: rules that simulations leave out

// This crate uses real files and servers, and never runs in the simulator.
#![allow(clippy::disallowed_methods)]

pub mod base;
pub mod check;
mod cipher;
pub mod configuration;
pub mod daemon;
mod error;
pub mod export;
pub mod files;
mod keys;
mod member_state;
mod mutant;
pub mod operations;
mod repositories;
pub mod restore;
pub mod retention;
pub mod scheduler;
pub mod test_restore;
pub mod wal;

pub use cipher::Cipher;
pub use error::Error;
pub use keys::Keys;
pub use repositories::{
    ObjectInfo, Repositories, RepositoryConfig, RepositoryHealth, RepositoryOwner, RequestCounts,
    problems,
};

/// Tunes glibc's allocator to return pack and WAL chunk buffers to the system once they are
/// uploaded. By default it keeps them for every thread that has used one, which doubles memory use.
pub fn tune_allocator() {
    #[cfg(target_env = "gnu")]
    // SAFETY: these calls only set allocator parameters. Buffers for file parts are below the
    // thresholds and are reused.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 3 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 5 << 20);
        libc::mallopt(libc::M_ARENA_MAX, 2);
    }
}

/// Returns free memory to the system. Otherwise glibc keeps the memory of exited threads until the
/// next backup, a day later.
pub fn trim_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `malloc_trim` touches only free memory.
    unsafe {
        libc::malloc_trim(0);
    }
}
