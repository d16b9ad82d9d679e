//! What the benchmarks share: a probe, a load, servers set up by hand to compare with, figures.
//!
//! Owns how an outage is measured and how results are shown. The clusters come from the support of
//! the tests, which knows the product only as an operator does.

pub mod calls;
pub mod domain;
pub mod figures;
pub mod floor;
pub mod group;
pub mod load;
pub mod machine;
pub mod outcome;
pub mod pair;
pub mod pgbench;
pub mod plot;
pub mod probe;
pub mod settings;

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::unistd::User;
use quorate_harness::Cluster;

/// Name of the user of probe and load.
pub const USER: &str = "bench";
/// Its password. It guards nothing: the servers listen on loopback or on a private network.
pub const PASSWORD: &str = "a-client-of-benchmarks";
/// Makes the user, and the table of the probe.
pub const PREPARE: &str = "CREATE ROLE bench LOGIN PASSWORD 'a-client-of-benchmarks';
    GRANT CREATE ON SCHEMA public TO bench;
    CREATE TABLE probe (id bigint PRIMARY KEY);
    GRANT ALL ON probe TO bench";

/// Prepares the database of a cluster for probe and load.
pub async fn prepare(cluster: &Cluster) {
    let primary = cluster.primary().await.index;
    cluster.superuser(primary).await.must(PREPARE).await;
}

/// An empty directory for servers that are not the product's. Its path is short, since those of Unix sockets are, and
/// the user `postgres` gets through.
pub fn open_directory() -> PathBuf {
    let dir = tempfile::Builder::new().prefix("quo-").tempdir_in("/tmp").expect("a directory");
    let dir = dir.keep();
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o755)).expect("chmod");
    dir
}

/// Whom such servers belong to, where root starts them. PostgreSQL refuses to run as root.
pub fn owner() -> Option<User> {
    nix::unistd::geteuid().is_root().then(|| {
        User::from_name("postgres").ok().flatten().expect("a user postgres: root starts none")
    })
}

/// Runs one part on a thread and a runtime of its own. A failure ends this part only: its panic
/// has cleaned up behind itself, and its message is returned.
pub fn isolated<T: Send + 'static>(part: impl FnOnce() -> T + Send + 'static) -> Result<T, String> {
    std::thread::spawn(part).join().map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|t| (*t).to_owned()));
        text.unwrap_or_else(|| "it panicked".to_owned())
    })
}

/// A runtime for one part.
pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime")
}

/// Milliseconds, for people and for JSON.
pub fn ms(d: Duration) -> f64 {
    d.as_secs_f64() * 1000.0
}

/// Waits a while: for a system to come to rest before it is measured.
pub async fn rest(time: Duration) {
    tokio::time::sleep(time).await;
}

/// Says on standard error what goes on.
pub fn tell(text: &str) {
    eprintln!("{text}");
}

/// Time since `begun` in milliseconds.
pub fn since_ms(begun: Instant) -> f64 {
    ms(begun.elapsed())
}
