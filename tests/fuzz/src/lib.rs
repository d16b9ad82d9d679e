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

// Production code, of which only part is used here.
#[allow(dead_code)]
#[path = "../../../src/raft/mod.rs"]
pub mod raft;
#[allow(dead_code)]
#[path = "../../../src/runtime.rs"]
pub mod runtime;
#[allow(dead_code)]
#[path = "../../../src/session/mod.rs"]
pub mod session;

pub use quorate_api::{self as api, convert};
pub use quorate_config as config;
pub use quorate_domain::{self as domain, view};
pub use quorate_guard as guard;
pub use quorate_host::{clock, resolver, small_file, watch};
pub use quorate_net as net;
pub use quorate_pb as pb;
pub use quorate_postgres as postgres;
