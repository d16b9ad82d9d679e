//! Tests the PostgreSQL layer against real servers.

// Tests against real processes wait in real time.
#![allow(clippy::disallowed_methods)]

mod server;

mod checks;
mod promotion;
mod standby;
mod upgrade;
mod wal_decoder;
