//! Backups: a cluster's log and files in object stores, and the way back to any second.
//!
//! One rule carries it: **an object is written once, its name is never used again, and the name says which
//! epoch wrote it.** So nobody who was deposed can spoil anything, also where a store knows no conditions.
//!
//! Told where the data is and what the cluster's lineage is; it knows no control plane.
//!
//! ```text
//!   keep       looks after the backups of one member
//!   log        the log: sent while it is written, and given back to a recovery
//!   base       backups of a running server's files
//!   restore    the way back: a data directory, and how far to replay the log
//!   export     a backup as a tar file, and WAL as plain segments
//!   trial      restores that were tried, and what follows from them
//!   check      reads every object of the repositories, and repairs them from each other
//!   retention  which backups and which log are still needed
//!   sites      all places as one: written everywhere, read from any, healed from each other
//!   keys       the key of a place: wrapped for a secret, and readable by people
//!   seal       compressed and encrypted, and back
//!   files      opens files under PGDATA as PostgreSQL's user
//!   member_state  the repositories and keys that a member remembers
//!   mutant     rules that simulations leave out
//! ```

// Real files and real servers: the simulator has neither.
#![allow(clippy::disallowed_methods)]

pub mod base;
pub mod check;
pub mod configuration;
pub mod daemon;
mod error;
pub mod export;
pub mod files;
pub mod keep;
mod keys;
pub mod log;
mod member_state;
mod mutant;
pub mod restore;
pub mod retention;
mod seal;
mod sites;
pub mod trial;

pub use error::Error;
pub use keys::Keys;
pub use seal::Seal;
pub use sites::{Health, Object, Owner, Place, Requests, Sites, problems};

/// Has this process give packs and pieces back to the system once they are sent. By itself the C library keeps them for
/// every thread that has had one, which doubles the memory.
pub fn spare_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: they only set numbers of the allocator. Parts of files are smaller, and are used again.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 3 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 5 << 20);
        libc::mallopt(libc::M_ARENA_MAX, 2);
    }
}

/// Gives back what is free. The C library keeps it for threads that have ended, until the next backup a day later.
pub fn return_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: it touches only what is free.
    unsafe {
        libc::malloc_trim(0);
    }
}
