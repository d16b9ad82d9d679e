//! What tests and benchmarks of whole nodes share: real daemons, real PostgreSQL, real clients.
//!
//! Owns the processes that it starts: they are ended by their number when a [`Cluster`] is
//! dropped, also after a panic, and by a reaper of its own where the test itself is killed. It
//! knows the product only as an operator does: configuration files, programs, `hactl -o json`,
//! PostgreSQL. So it imports nothing of the library, and benchmarks may include it by path.

// Tests of real processes wait in real time, on the real machine.
#![allow(clippy::disallowed_methods)]
// Every test uses a part of it, and a benchmark another.
#![allow(dead_code, unused_imports)]

mod address;
mod browser;
mod client;
mod cluster;
pub mod config;
mod disk;
mod disturbance;
mod isolation;
mod journal;
mod line;
mod lists;
pub mod nemesis;
mod net;
mod node;
pub mod operator;
mod oracle;
pub mod process;
pub mod reaper;
pub mod register;
pub mod restored;
mod status;
mod tree;
mod writer;

use std::future::Future;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

pub use address::{API_PORT, Loopback, Turn};
pub use browser::Browser;
pub use client::{APP_PASSWORD, APP_USER, Conn, Endpoint, application, superuser};
pub use cluster::{Cluster, Hactl};
pub use config::{CLUSTER, Options, SUPERUSER_PASSWORD, put, restart_timing, text};
pub use disk::{HangingDisk, SmallDisk};
pub use journal::{Entry, Journal, Outcome};
pub use line::LongLine;
pub use lists::Lists;
pub use net::PrivateNetwork;
pub use node::Node;
pub use oracle::Verdict;
pub use process::Proc;
pub use quorate_testkit::port::free_port;
pub use status::{MemberStatus, Status};
pub use tree::Tree;
pub use writer::{Mode, Writer};

/// Longest wait for a state that a healthy product reaches in seconds. It only bounds a test that
/// would hang.
pub const HEAL: Duration = Duration::from_secs(90);
/// Longest wait for something small.
pub const SOON: Duration = Duration::from_secs(30);

/// The daemon that is tested: `HANODE_BIN` where it is set, else the one that was built.
pub fn hanode_bin() -> &'static str {
    static PATH: OnceLock<String> = OnceLock::new();
    PATH.get_or_init(|| program("HANODE_BIN", "hanode"))
}

/// The tool that is tested: `HACTL_BIN` where it is set, else the one that was built.
pub fn hactl_bin() -> &'static str {
    static PATH: OnceLock<String> = OnceLock::new();
    PATH.get_or_init(|| program("HACTL_BIN", "hactl"))
}

/// The directory of the programs of PostgreSQL that are tested, where `PGBIN` names one: any other
/// major version than the installed one.
pub fn given_bin_dir() -> Option<PathBuf> {
    std::env::var_os("PGBIN").map(PathBuf::from)
}

/// A program of PostgreSQL: of `PGBIN`, or else of the newest version below `/usr/lib/postgresql`.
pub fn postgres_program(name: &str) -> PathBuf {
    let newest = || {
        let versions = std::fs::read_dir("/usr/lib/postgresql").expect("PostgreSQL, or PGBIN set");
        let majors = versions.filter_map(|e| e.ok()?.file_name().to_str()?.parse::<u32>().ok());
        let newest = majors.max().expect("PostgreSQL, or PGBIN set");
        PathBuf::from(format!("/usr/lib/postgresql/{newest}/bin"))
    };
    given_bin_dir().unwrap_or_else(newest).join(name)
}

fn program(variable: &str, name: &str) -> String {
    let built = |_| quorate_testkit::build_dir().join(name).display().to_string();
    std::env::var(variable).unwrap_or_else(built)
}

/// Asks again and again until the answer is there; panics with `what` after `limit`.
pub async fn until<T, F>(what: &str, limit: Duration, mut look: impl FnMut() -> F) -> T
where
    F: Future<Output = Option<T>>,
{
    let begun = Instant::now();
    loop {
        let asked = Instant::now();
        if let Some(found) = look().await {
            return found;
        }
        assert!(begun.elapsed() < limit, "waited {limit:?} in vain: {what}");
        // What costs much, such as a run of `hactl`, is not asked without a break.
        let pause = asked.elapsed().clamp(Duration::from_millis(20), Duration::from_millis(200));
        tokio::time::sleep(pause).await;
    }
}

/// The same for something that is seen without waiting.
pub async fn until_seen<T>(what: &str, limit: Duration, mut look: impl FnMut() -> Option<T>) -> T {
    until(what, limit, || std::future::ready(look())).await
}
