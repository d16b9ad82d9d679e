//! Fuzz targets for production code.
//!
//! Each *target* accepts arbitrary bytes, feeds them to one part of the product, and fails on a
//! panic, excessive memory use, a failed round trip or a violated invariant. libFuzzer generates
//! the bytes, guided by coverage, and an integration test replays the checked-in inputs. See
//! `docs/design/fuzzing.md`.
//!
//! The Raft and agent RPC code is built without RocksDB and networking.

mod alloc;
mod checked_apply;
mod executor;
mod generate;
mod input;
mod pg_parsers;
mod seeds;
mod states;
mod target;

pub use seeds::seeds;
pub use target::{FuzzTarget, TARGETS, find};
