//! Shared support for tests and benchmarks of whole nodes, with real daemons, PostgreSQL servers
//! and clients.
//!
//! Started processes are killed by PID when a [`Cluster`] is dropped, also after a panic, or by a
//! reaper process if the test itself is killed. The product is driven as an operator would: through
//! configuration files, binaries, the API and PostgreSQL.

// Tests of real processes wait in real time, on the real machine.
#![allow(clippy::disallowed_methods)]
// Each test and benchmark uses only a part of this module.
#![allow(dead_code, unused_imports)]

mod address;
mod browser;
mod client;
mod cluster;
pub mod config;
mod cpu_quota;
mod disk;
mod disturbance;
mod isolation;
mod journal;
mod latency;
pub mod linearizability;
mod list_append;
pub mod nemesis;
mod net;
mod node;
pub mod operator;
mod oracle;
pub mod process;
pub mod production;
mod programs;
mod proxy_clients;
pub mod reaper;
pub mod restored;
mod status;
mod tree;
mod writer;

use std::future::Future;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

pub use address::{API_PORT, Loopback};
pub use browser::Browser;
pub use client::{APP_PASSWORD, APP_USER, Conn, Endpoint, application, superuser};
pub use cluster::{Cluster, tail};
pub use config::{CLUSTER, Options, SUPERUSER_PASSWORD, text, write_file};
pub use cpu_quota::CpuQuota;
pub use disk::{HangingDisk, SmallDisk};
pub use journal::{Entry, Journal, Outcome};
pub use latency::DelayedLink;
pub use list_append::ListWorkload;
pub use net::PrivateNetwork;
pub use node::Node;
pub use oracle::Verdict;
pub use process::Proc;
pub use programs::{HactlOutput, SupervisedClient, run_program};
pub use proxy_clients::{ClientReport, ProxyClients};
pub use quorate_testkit::host::postgres_program;
pub use quorate_testkit::port::free_port;
pub use status::{MemberStatus, Status};
pub use tree::Tree;
pub use writer::{Mode, Writer};

/// Timeout for a state that a healthy cluster reaches within seconds. It only bounds a test that
/// would hang.
pub const HEAL_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for a single small step.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the path of the daemon under test: `HANODE_BIN` if set, otherwise the built binary.
pub fn hanode_bin() -> &'static str {
    static PATH: OnceLock<String> = OnceLock::new();
    PATH.get_or_init(|| program("HANODE_BIN", "hanode"))
}

/// Returns the path of the CLI under test: `HACTL_BIN` if set, otherwise the built binary.
pub fn hactl_bin() -> &'static str {
    static PATH: OnceLock<String> = OnceLock::new();
    PATH.get_or_init(|| program("HACTL_BIN", "hactl"))
}

/// Returns the directory in `PGBIN`, which selects a PostgreSQL major version other than the
/// installed one.
pub fn given_bin_dir() -> Option<PathBuf> {
    std::env::var_os("PGBIN").map(PathBuf::from)
}

fn program(variable: &str, name: &str) -> String {
    let built = |_| quorate_testkit::build_dir().join(name).display().to_string();
    std::env::var(variable).unwrap_or_else(built)
}

/// Polls until the closure returns a value. Panics with `what` after `limit`.
pub async fn until<T, F>(what: &str, limit: Duration, mut check: impl FnMut() -> F) -> T
where
    F: Future<Output = Option<T>>,
{
    let started = Instant::now();
    loop {
        let check_started = Instant::now();
        let checked = tokio::time::timeout(limit + HEAL_TIMEOUT, check()).await;
        if let Some(found) = checked.unwrap_or_else(|_| panic!("the check that {what} hangs")) {
            return found;
        }
        assert!(started.elapsed() < limit, "timed out after {limit:?} waiting until {what}");
        // Pause longer after expensive checks, such as a run of `hactl`, so that polling leaves the
        // CPU to the servers.
        let pause = (check_started.elapsed() * 16)
            .clamp(Duration::from_millis(20), Duration::from_millis(400));
        tokio::time::sleep(pause).await;
    }
}

/// Polls a synchronous closure until it returns a value. Panics with `what` after `limit`.
pub async fn poll_until<T>(what: &str, limit: Duration, mut check: impl FnMut() -> Option<T>) -> T {
    until(what, limit, || std::future::ready(check())).await
}
