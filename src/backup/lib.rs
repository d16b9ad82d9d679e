//! Backups: WAL archiving and base backups in object stores, and point-in-time recovery (PITR).
//!
//! The central rule: **an object is written once, its name is never reused, and the name contains
//! the epoch that wrote it.** A deposed primary therefore cannot corrupt anything, even in a store
//! without conditional writes.
//!
//! There is one module per subject. Two modules drive the others:
//!
//! - `daemon`: the `hanode backup` process; it uses `operations`, never the reverse
//! - `operations`: the steps of restore, cloning, promotion and demotion
//!
//! The rest do not connect to the control plane:
//!
//! - `scheduler`: when one member archives WAL, takes backups and runs maintenance
//! - `wal`: uploading WAL as it is written, and fetching it for recovery
//! - `base`: base backups of a running server
//! - `restore`: the catalog of what is restorable, and restoring a data directory
//! - `export`: a backup as a tar file, and WAL as plain segments
//! - `test_restore`: the results of test restores
//! - `check`: verifying every object of the repositories, and repairing them from each other
//! - `retention`: expiring backups and WAL
//! - `upgrade`: the records that join the backups before and after a major version upgrade
//! - `repositories`: multiple repositories as one: written everywhere, read from any
//! - `encryption`: compression, the cipher and its keys
//! - `member`: the local member's settings, files and remembered state
//! - `mutant`: rules that the simulations disable

// This crate uses real files and servers, and never runs in the simulator.
#![allow(clippy::disallowed_methods)]

pub mod base;
pub mod check;
pub mod daemon;
mod encryption;
mod error;
pub mod export;
pub mod member;
mod mutant;
pub mod operations;
pub mod repositories;
pub mod restore;
pub mod retention;
pub mod scheduler;
pub mod test_restore;
pub mod upgrade;
pub mod wal;

pub use encryption::cipher::Cipher;
pub use encryption::keys::Keys;
pub use error::Error;
pub use repositories::{
    ObjectInfo, Repositories, RepositoryConfig, RepositoryHealth, RepositoryOwner, RequestCounts,
    problems,
};

/// Tunes glibc's allocator to return the buffers of backup data and archived WAL to the system once
/// they are uploaded. By default it keeps them for every thread that has used one, which doubles
/// memory use.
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
