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
use quorate_bench::{ms, rest, runtime, tell};
use quorate_harness::{
    APP_PASSWORD, APP_USER, Cluster, Endpoint, Mode, Options, Outcome, Writer, put,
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

async fn cluster() -> Cluster {
    let options = Options::default();
    let cluster = Cluster::prepare("sessions", &options);
    let ports: String = PORTS.iter().map(|(key, port)| format!("{key} = {port}\n")).collect();
    for node in &cluster.nodes {
        let text = fs::read_to_string(node.config()).expect("a configuration");
        let text = text.replacen("roles = [", "roles = [\"proxy\", ", 1)
            + &format!("\n[proxy]\n[[proxy.cluster]]\nname = \"main\"\n{ports}");
        put(&node.config(), &text, 0o644);
    }
    cluster.bring_up(&options).await;
    cluster
}

/// An HAProxy or PgBouncer process that is killed on drop.
struct Peer(Child);

impl Drop for Peer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn program(name: &str) -> Option<PathBuf> {
    ["/usr/sbin", "/usr/bin"].iter().map(|dir| Path::new(dir).join(name)).find(|p| p.exists())
}

fn spawn(command: &mut Command) -> Peer {
    let quiet = command.current_dir("/").stdout(Stdio::null()).stderr(Stdio::null());
    Peer(quiet.spawn().expect("a process"))
}

/// Ports of HAProxy and PgBouncer.
const PEERS: [(&str, u16); 2] = [("HAProxy", 16_440), ("PgBouncer", 16_441)];

fn peers(cluster: &Cluster) -> Vec<Peer> {
    let (Some(haproxy), Some(pgbouncer)) = (program("haproxy"), program("pgbouncer")) else {
        return Vec::new();
    };
    let [(_, front), (_, pool)] = PEERS;
    let server = |node: &quorate_harness::Node| {
        let sql = node.sql();
        format!(" server {} {}:{} check port 8008\n", node.name, sql.host, sql.port)
    };
    let servers: String = cluster.nodes.iter().map(server).collect();
    let text = format!(
        "defaults\n mode tcp\n timeout connect 4s\n timeout client 30m\n timeout server 30m\n\
         listen primary\n bind 127.0.0.1:{front}\n option httpchk OPTIONS /primary\n \
         http-check expect status 200\n \
         default-server inter 1s fall 1 rise 1 on-marked-down shutdown-sessions\n{servers}"
    );
    let file = |name: &str| cluster.dir().join(name);
    put(&file("haproxy.cfg"), &text, 0o644);
    put(&file("users"), &format!("\"{APP_USER}\" \"{APP_PASSWORD}\"\n"), 0o644);
    let text = format!(
        "[databases]\n* = host=127.0.0.1 port={front}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
         listen_port = {pool}\nunix_socket_dir =\nauth_type = scram-sha-256\nauth_file = {}\n\
         pool_mode = transaction\nserver_login_retry = 1\n",
        file("users").display()
    );
    put(&file("pgbouncer.ini"), &text, 0o644);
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
        let cluster = cluster().await;
        println!(
            "\n{:<12}{:>8}{:>10}{:>10}{:>16}",
            "", "rows", "refused", "unknown", "longest wait"
        );
        let peers = peers(&cluster);
        let own = PORTS.map(|(key, port)| (key, cluster.nodes[0].host.as_str(), port));
        let others = PEERS.map(|(key, port)| (key, "127.0.0.1", port));
        for (key, host, port) in own.into_iter().chain(others.into_iter().take(peers.len())) {
            let way = Endpoint { host: host.to_owned(), port };
            let before = cluster.journal.entries().len();
            let mode = if key == "PgBouncer" { Mode::Held } else { Mode::Stateful };
            let start = || Writer::start(mode, vec![way.clone()], cluster.journal.clone());
            let writers: Vec<Writer> = (0..arguments.clients).map(|_| start()).collect();
            cluster.rows_flow(200).await;
            for i in 0..arguments.switchovers {
                cluster.healed().await;
                let target = cluster.standbys().await[0].member.clone();
                let answer = cluster.switchover(&target).await;
                if answer.code != 0 {
                    tell(&format!("switchover {i}: {}", answer.stderr));
                }
                cluster.rows_flow(100).await;
                rest(Duration::from_millis(500)).await;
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
            let waited = entries.iter().map(|entry| entry.ended - entry.begun).max();
            let waited = format!("{:.0} ms", ms(waited.unwrap_or_default()));
            println!("{key:<12}{:>8}{refused:>10}{unknown:>10}{waited:>16}", entries.len());
            let missed =
                entries.iter().filter(|e| !matches!(e.outcome, Outcome::Acknowledged { .. }));
            missed.take(5).for_each(|entry| tell(&format!("  {:?}", entry.outcome)));
        }
    });
}
