//! Benchmark of how switchovers affect clients of the proxy, and of HAProxy and PgBouncer if these
//! are installed.
//!
//! Three nodes run on this machine, each with a proxy. Each client inserts a row every 20 ms on one
//! persistent connection through one node's proxy. It has a session setting and a prepared
//! statement, except behind PgBouncer, which cannot preserve them. The benchmark counts
//! unacknowledged rows and reports the longest wait. HAProxy checks the nodes every second, and
//! PgBouncer pools connections to HAProxy.
//!
//! `cargo bench --bench sessions -- --switchovers 20 --clients 32`

// Benchmarks drive real processes, so they use the real clock.
#![allow(clippy::disallowed_methods)]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use clap::Parser;
use quorate_bench::other_proxies::{
    HAPROXY_PORT, PGBOUNCER_PORT, haproxy_config, pgbouncer_config,
};
use quorate_bench::{log_progress, ms, pause_for, runtime};
use quorate_harness::{
    APP_PASSWORD, APP_USER, Cluster, Endpoint, Mode, Options, Outcome, Writer, write_file,
};

/// Measures how switchovers affect clients.
#[derive(Debug, Clone, Parser)]
struct Arguments {
    /// Number of switchovers per port.
    #[arg(long, default_value_t = 20)]
    switchovers: usize,
    /// Number of writing clients.
    #[arg(long, default_value_t = 32)]
    clients: usize,
    /// Passed by cargo.
    #[arg(long, hide = true)]
    bench: bool,
}

const PORTS: [(&str, u16); 3] = [("rw_port", 16_432), ("pool_port", 16_434), ("auto_port", 16_435)];

async fn start_cluster() -> Cluster {
    let options = Options::shipped_timing();
    let cluster = Cluster::prepare("sessions", &options);
    let ports: String = PORTS.iter().map(|(key, port)| format!("{key} = {port}\n")).collect();
    for node in &cluster.nodes {
        let text = fs::read_to_string(node.config()).expect("read the configuration");
        let text = text.replacen("roles = [", "roles = [\"proxy\", ", 1)
            + &format!("\n[proxy]\n[[proxy.cluster]]\nname = \"main\"\n{ports}");
        write_file(&node.config(), &text, 0o644);
    }
    cluster.bring_up(&options).await;
    cluster
}

/// An HAProxy or PgBouncer process that is killed on drop.
struct OtherProxy(Child);

impl Drop for OtherProxy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn find_program(name: &str) -> Option<PathBuf> {
    ["/usr/sbin", "/usr/bin"].iter().map(|dir| Path::new(dir).join(name)).find(|p| p.exists())
}

fn spawn(command: &mut Command) -> OtherProxy {
    let quiet = command.current_dir("/").stdout(Stdio::null()).stderr(Stdio::null());
    OtherProxy(quiet.spawn().expect("start the process"))
}

/// Ports of HAProxy and PgBouncer.
const OTHER_PROXY_PORTS: [(&str, u16); 2] =
    [("HAProxy", HAPROXY_PORT), ("PgBouncer", PGBOUNCER_PORT)];

fn start_other_proxies(cluster: &Cluster) -> Vec<OtherProxy> {
    let (Some(haproxy), Some(pgbouncer)) = (find_program("haproxy"), find_program("pgbouncer"))
    else {
        return Vec::new();
    };
    let text = haproxy_config(cluster.nodes.iter().map(quorate_harness::Node::sql));
    let file = |name: &str| cluster.dir().join(name);
    write_file(&file("haproxy.cfg"), &text, 0o644);
    write_file(&file("users"), &format!("\"{APP_USER}\" \"{APP_PASSWORD}\"\n"), 0o644);
    let text = pgbouncer_config("127.0.0.1", &file("users").to_string_lossy());
    write_file(&file("pgbouncer.ini"), &text, 0o644);
    let mut as_postgres = Command::new("setpriv");
    as_postgres.args(["--reuid=postgres", "--regid=postgres", "--clear-groups"]);
    vec![
        spawn(Command::new(haproxy).args(["-db", "-q", "-f"]).arg(file("haproxy.cfg"))),
        spawn(as_postgres.arg(pgbouncer).arg(file("pgbouncer.ini"))),
    ]
}

fn main() {
    let arguments = Arguments::parse();
    runtime().block_on(async {
        let cluster = start_cluster().await;
        println!(
            "\n{:<12}{:>8}{:>10}{:>10}{:>16}",
            "", "rows", "refused", "unknown", "longest wait"
        );
        let other_proxies = start_other_proxies(&cluster);
        let own = PORTS.map(|(key, port)| (key, cluster.nodes[0].host.as_str(), port));
        let others = OTHER_PROXY_PORTS.map(|(key, port)| (key, "127.0.0.1", port));
        for (key, host, port) in own.into_iter().chain(others.into_iter().take(other_proxies.len()))
        {
            let endpoint = Endpoint { host: host.to_owned(), port };
            let before = cluster.journal.entries().len();
            let mode = if key == "PgBouncer" { Mode::Held } else { Mode::Stateful };
            let start = || Writer::start(mode, vec![endpoint.clone()], cluster.journal.clone());
            let writers: Vec<Writer> = (0..arguments.clients).map(|_| start()).collect();
            cluster.wait_for_rows(200).await;
            for i in 0..arguments.switchovers {
                cluster.wait_healthy().await;
                let target = cluster.standbys().await[0].member.clone();
                let output = cluster.switchover(&target).await;
                if output.code != 0 {
                    log_progress(&format!("switchover {i}: {}", output.stderr));
                }
                cluster.wait_for_rows(100).await;
                pause_for(Duration::from_millis(500)).await;
            }
            for writer in writers {
                writer.stop().await;
            }
            let entries = cluster.journal.entries().split_off(before);
            let count = |which: fn(&Outcome) -> bool| {
                entries.iter().filter(|entry| which(&entry.outcome)).count()
            };
            let refused = count(|outcome| matches!(outcome, Outcome::Refused(_)));
            let unknown = count(|outcome| matches!(outcome, Outcome::Unknown(_)));
            let waited = entries.iter().map(|entry| entry.ended - entry.started).max();
            let waited = format!("{:.0} ms", ms(waited.unwrap_or_default()));
            println!("{key:<12}{:>8}{refused:>10}{unknown:>10}{waited:>16}", entries.len());
            let missed =
                entries.iter().filter(|e| !matches!(e.outcome, Outcome::Acknowledged { .. }));
            missed.take(5).for_each(|entry| log_progress(&format!("  {:?}", entry.outcome)));
        }
    });
}
