//! Fuzzing of production code.
//!
//! Each *target* takes any bytes, feeds them to a part of the product, and panics where that part
//! breaks its word: a panic of its own, too much memory, a value that is read back differently, a
//! broken invariant. The engine (`src/bin/fuzz.rs`) makes the bytes and is guided by the code that
//! they reach; the test in `tests/` replays what is checked in. See `docs/fuzzing.md`.
//!
//! Raft and the session are compiled in by path, without RocksDB and the network.

mod alloc;
mod generate;
mod input;
mod judge;
mod postgresql;
mod run;
mod seeds;
mod states;
mod target;

pub use seeds::seeds;
pub use target::{TARGETS, Target, find};
