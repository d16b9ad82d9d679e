//! Durable storage of a controller: the RocksDB store under Raft, and offline recovery of its
//! contents.

#![forbid(unsafe_code)]

pub mod disk;
pub mod kv_rocks;
pub mod rescue;
pub mod wal_check;

pub use disk::{StoreDisk, StoreSpace};

#[cfg(test)]
mod tests;
