//! Shared benchmark code: the outage probe, the load generator, the baseline cluster, Patroni on
//! virtual hosts, and result reporting.
//!
//! Managed clusters come from the integration tests' support code, which uses only the interfaces
//! available to an operator.

// Benchmarks drive real processes, so they use the real clock.
#![allow(clippy::disallowed_methods)]

pub mod baseline;
pub mod busy_outage;
pub mod cluster_pair;
pub mod domain;
pub mod etcd;
pub mod group;
pub mod hosts;
pub mod latency;
pub mod load;
pub mod machine;
pub mod other_proxies;
pub mod outcome;
pub mod patroni;
pub mod pgbench;
pub mod plot;
pub mod probe;
pub mod settings;
pub mod stats;
pub mod system;

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::unistd::User;
use quorate_harness::Cluster;

/// Role used by the probe and the load generator.
pub const USER: &str = "bench";
/// Password of that role. It is not a secret: the servers listen on loopback or on a private
/// network.
pub const PASSWORD: &str = "a-client-of-benchmarks";
/// SQL that creates the role and the probe's table.
pub const PREPARE_SQL: &str = "CREATE ROLE bench LOGIN PASSWORD 'a-client-of-benchmarks';
    GRANT CREATE ON SCHEMA public TO bench;
    CREATE TABLE probe (id bigint PRIMARY KEY);
    GRANT ALL ON probe TO bench";

/// Stores the same password with one SCRAM iteration instead of 4,096, which makes logins cheap.
pub const FAST_LOGIN_SQL: &str = "ALTER ROLE bench PASSWORD 'SCRAM-SHA-256$1:cXVvcmF0ZS1iZW5jaG1hcms=$\
    WKEpvxdLr8Udr1615pcW1GFl/tbQFGicnE8OqhV8FcA=:1iCJEyJ7IPh4ad2dskcsVg0tDsj3DuZax4weZHz8+gE='";

/// Creates the benchmark role and the probe's table in a cluster.
pub async fn prepare(cluster: &Cluster) {
    let primary = cluster.primary().await.index;
    cluster.superuser(primary).await.must(PREPARE_SQL).await;
}

/// Creates an empty directory for unmanaged servers. The path is short enough for Unix sockets, and
/// the user `postgres` can traverse it.
pub fn create_server_dir() -> PathBuf {
    let dir =
        tempfile::Builder::new().prefix("quo-").tempdir_in("/tmp").expect("create a directory");
    let dir = dir.keep();
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o755)).expect("chmod");
    dir
}

/// Returns the OS user for unmanaged servers when the benchmark runs as root. PostgreSQL refuses to
/// run as root.
pub fn server_user() -> Option<User> {
    nix::unistd::geteuid().is_root().then(|| {
        User::from_name("postgres")
            .ok()
            .flatten()
            .expect("user postgres exists (PostgreSQL cannot run as root)")
    })
}

/// Runs one part of a benchmark on its own thread. A panic fails only that part: unwinding cleans
/// up, and the panic message is returned.
pub fn isolated<T: Send + 'static>(part: impl FnOnce() -> T + Send + 'static) -> Result<T, String> {
    std::thread::spawn(part).join().map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|t| (*t).to_owned()));
        text.unwrap_or_else(|| "it panicked".to_owned())
    })
}

/// Creates the runtime for one part of a benchmark.
pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("create the runtime")
}

/// Converts a duration to milliseconds.
pub fn ms(d: Duration) -> f64 {
    d.as_secs_f64() * 1000.0
}

/// Sleeps to let a system settle before it is measured.
pub async fn pause_for(time: Duration) {
    tokio::time::sleep(time).await;
}

/// Prints a progress message to standard error.
pub fn log_progress(text: &str) {
    eprintln!("{text}");
}

/// Returns the elapsed time in milliseconds.
pub fn since_ms(started: Instant) -> f64 {
    ms(started.elapsed())
}

/// Returns the directory with the other systems' programs, downloading them if necessary.
pub fn peer_programs() -> PathBuf {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/get-ha-systems.sh");
    let output = std::process::Command::new(script)
        .stderr(std::process::Stdio::inherit())
        .output()
        .expect(script);
    assert!(output.status.success(), "{script}: {}", output.status);
    String::from_utf8_lossy(&output.stdout).trim().into()
}
