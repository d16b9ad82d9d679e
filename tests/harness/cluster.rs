//! A complete test cluster: its nodes, its clients and the operator's view of it.

mod observe;
mod template;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use quorate_client::Client;
use quorate_testkit::Capability;

use crate::address::Loopback;
use crate::client::{self, APP_USER, APP_VERIFIER, Conn, Endpoint};
use crate::config::{self, CLUSTER, Options};
use crate::journal::Journal;
use crate::net::PrivateNetwork;
use crate::node::Node;
use crate::oracle::{self, Verdict};
use crate::programs::{HactlOutput, run_program};
use crate::reaper::Reaper;
use crate::tree::TreeExitWatch;
use crate::writer::{Mode, TABLE, Writer};
use crate::{HEAL_TIMEOUT, STEP_TIMEOUT, hactl_bin, poll_until, process, until};

/// The network that the nodes are attached to.
enum Network {
    Loopback(Loopback),
    Private(PrivateNetwork),
}

/// A running cluster. Dropping it kills every process and removes its directory.
pub struct Cluster {
    pub nodes: Vec<Node>,
    /// Outcomes of all client writes.
    pub journal: Arc<Journal>,
    /// Whether `hactl` uses the nodes' Unix sockets instead of their ports, for a closed API.
    pub uses_sockets: bool,
    name: String,
    dir: PathBuf,
    network: Network,
    reaper: Option<Reaper>,
    members: usize,
    dedicated_controllers: bool,
    moves_leadership: bool,
    early_failover: bool,
    api_client: Mutex<Option<Client>>,
    /// ID of the last event of the start from a template.
    inherited_events: u64,
}

impl Cluster {
    /// Starts a cluster with one loopback address per node and waits until it is healthy.
    /// It may be a restarted copy of a template, in which any member can be the primary. Its audit
    /// log and its list of operations may then begin with a switchover.
    pub async fn start(name: &str, options: &Options) -> Cluster {
        let mut cluster = Cluster::prepare(name, options);
        match cluster.template(options) {
            Some(template) => cluster.start_from(&template, options).await,
            None => cluster.bring_up(options).await,
        }
        cluster
    }

    /// Like [`Cluster::start`], but always runs `initdb`. The first member is the primary.
    pub async fn bootstrap(name: &str, options: &Options) -> Cluster {
        let cluster = Cluster::prepare(name, options);
        cluster.bring_up(options).await;
        cluster
    }

    /// Starts a cluster on a network that can be partitioned and waits until it is healthy.
    pub async fn start_on(name: &str, network: PrivateNetwork, options: &Options) -> Cluster {
        let cluster = Cluster::prepare_on(name, network, options);
        cluster.bring_up(options).await;
        cluster
    }

    /// Creates the directories and configuration files for a partitionable network, without
    /// starting anything.
    pub fn prepare_on(name: &str, network: PrivateNetwork, options: &Options) -> Cluster {
        let options = Options { nodes: network.count(), ..options.clone() };
        Cluster::lay_out(name, Network::Private(network), &options)
    }

    /// Adds a host without a node to the partitionable network. Its index follows the nodes'.
    pub fn add_spare_host(&mut self) {
        let Network::Private(network) = &mut self.network else { panic!("no private network") };
        network.add(network.count()).expect("add a host");
    }

    /// Creates the directories and configuration files, without starting anything.
    pub fn prepare(name: &str, options: &Options) -> Cluster {
        Cluster::lay_out(name, Network::Loopback(Loopback::take()), options)
    }

    fn lay_out(name: &str, network: Network, options: &Options) -> Cluster {
        Capability::PidNamespaces.require();
        let dir = quorate_testkit::scratch::dir();
        let dir = dir.keep();
        std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o755)).expect("chmod");
        let reaper = Some(Reaper::watch(&dir));
        let place = |i| match &network {
            Network::Loopback(l) => (l.host(i + 1), None),
            Network::Private(n) => (PrivateNetwork::host(i), Some(n.namespace(i))),
        };
        let places: Vec<_> = (0..options.nodes).map(place).collect();
        let hosts: Vec<String> = places.iter().map(|p| p.0.clone()).collect();
        config::write(&dir, &hosts, options);
        let nodes = places.into_iter().enumerate();
        let nodes = nodes.map(|(i, (host, ns))| {
            let mut node = Node::new(i, &dir, host, ns, options.data_dir);
            (node.member, node.isolated) = (options.member_name(i), options.isolated);
            node
        });
        let nodes = nodes.collect();
        let (name, journal) = (name.to_owned(), Arc::new(Journal::default()));
        let members = options.nodes - options.witnesses;
        let apart = options.dedicated_controllers;
        Cluster {
            nodes,
            journal,
            uses_sockets: false,
            name,
            dir,
            network,
            reaper,
            members,
            dedicated_controllers: apart,
            moves_leadership: options.moves_leadership(),
            early_failover: options.early_failover,
            api_client: Mutex::default(),
            inherited_events: 0,
        }
    }

    /// Starts every node and waits until the cluster is healthy.
    pub async fn bring_up(&self, options: &Options) {
        assert!(
            !options.timing.is_empty()
                || std::env::var("NEXTEST_TEST_GROUP").ok().is_none_or(|group| group == "lease"),
            "a test with the shipped lease needs spare CPU time: add it to the group `lease` in \
             .config/nextest.toml"
        );
        for node in &self.nodes {
            node.start();
        }
        self.wait_healthy().await;
        if self.nodes.iter().all(Node::runs_built_daemon) {
            self.wait_for_feature_level().await;
        }
        if options.prepared {
            self.prepare_database().await;
        }
    }

    /// Waits until a new cluster has raised its feature level, and is healthy again.
    ///
    /// The leader may do so seconds after the cluster first looks healthy. Until then it refuses
    /// some requests, and afterwards the standbys reconnect under private application names.
    pub async fn wait_for_feature_level(&self) {
        until("the feature level is raised", HEAL_TIMEOUT, || async {
            let status = self.status().await.filter(|status| status.0["repeatable"] == true)?;
            let conn = self.superuser(self.node_of(&status.primary()?).index).await;
            let rows = conn.rows("SHOW synchronous_standby_names").await.ok()?;
            let names = rows.first()?.first()?;
            (names.is_empty() || names.contains('.')).then_some(())
        })
        .await;
        self.wait_healthy().await;
    }

    /// Creates the application role and the writers' table.
    pub async fn prepare_database(&self) {
        // The status names the primary a moment before it enables writes.
        let conn = until("the primary accepts writes", HEAL_TIMEOUT, || async {
            let conn = self.superuser(self.primary().await.index).await;
            (conn.rows("SHOW transaction_read_only").await.ok()? == [["off"]]).then_some(conn)
        })
        .await;
        let sql = format!(
            "CREATE ROLE {APP_USER} LOGIN PASSWORD '{APP_VERIFIER}';
             GRANT CREATE ON SCHEMA public TO {APP_USER};
             {TABLE};
             GRANT ALL ON q_rows TO {APP_USER}"
        );
        conn.must(&sql).await;
    }

    /// Installs another PostgreSQL major version for every member; see [`Options::major`].
    pub fn install_postgres(&self, major: u32) {
        self.member_nodes().iter().for_each(|node| node.install_postgres(major));
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the partitionable network. Panics if the cluster is on loopback.
    pub fn network(&self) -> &PrivateNetwork {
        match &self.network {
            Network::Private(network) => network,
            Network::Loopback(_) => {
                panic!("this cluster uses loopback addresses, not network namespaces")
            }
        }
    }

    // ---- operator commands ----

    fn api_endpoints(&self) -> Vec<String> {
        let endpoint = |node: &Node| match self.uses_sockets {
            true => format!("unix:{}", node.state_dir().join("run/api.sock").display()),
            false => node.api(),
        };
        self.nodes.iter().map(endpoint).collect()
    }

    /// Builds a `hactl` command for all nodes without running it.
    pub fn hactl_command(&self, arguments: &[&str]) -> Command {
        let endpoints = self.api_endpoints();
        let mut command = Command::new(hactl_bin());
        command.args(["-c", CLUSTER]).args(arguments);
        command.env("HACTL_ENDPOINTS", endpoints.join(",")).env("XDG_CONFIG_HOME", "/nonexistent");
        command.stdin(Stdio::null());
        if self.nodes.iter().any(|node| node.isolated) {
            crate::isolation::isolate(&mut command, Some(&self.dir));
        }
        command
    }

    /// Runs `hactl` against all nodes.
    pub async fn hactl(&self, arguments: &[&str]) -> HactlOutput {
        self.hactl_with(arguments, &[]).await
    }

    /// Runs `hactl` with additional environment variables.
    pub async fn hactl_with(
        &self,
        arguments: &[&str],
        environment: &[(&str, &str)],
    ) -> HactlOutput {
        let mut command = self.hactl_command(arguments);
        command.envs(environment.iter().copied());
        run_program(command).await
    }

    /// Runs `hactl` once, as an operator's script would, and asserts that it succeeds.
    pub async fn must(&self, arguments: &[&str]) -> HactlOutput {
        let output = self.hactl(arguments).await;
        assert_eq!(output.code, 0, "hactl {}: {output:?}", arguments.join(" "));
        output
    }

    /// Runs `hactl switchover` to a member.
    pub async fn switchover(&self, to: &str) -> HactlOutput {
        self.hactl(&["switchover", "--to", to, "--yes"]).await
    }

    /// Adds an API token and returns it.
    pub async fn add_token(&self, name: &str, role: &str) -> String {
        let added = self.must(&["access", "add", name, "--role", role]).await;
        let key = added.stdout.lines().find_map(|line| line.strip_prefix("key = "));
        key.expect("hactl prints the token").trim_matches('"').to_owned()
    }

    /// The nodes that have a member.
    pub fn member_nodes(&self) -> &[Node] {
        &self.nodes[..self.members]
    }

    /// The nodes that have a controller.
    pub fn controllers(&self) -> &[Node] {
        if self.dedicated_controllers { &self.nodes[self.members..] } else { &self.nodes }
    }

    /// The node of this member.
    pub fn node_of(&self, member: &str) -> &Node {
        self.member_nodes()
            .iter()
            .find(|n| n.member == member)
            .expect("the member belongs to this cluster")
    }

    // ---- clients ----

    /// Connects as the superuser through the Unix socket of node `i`.
    pub async fn superuser(&self, i: usize) -> Conn {
        let config = client::superuser(&self.nodes[i]);
        let what = format!("a superuser can connect to {}", self.nodes[i].member);
        let open = || async { Conn::open(&config).await.ok() };
        until(&what, HEAL_TIMEOUT, open).await
    }

    /// Returns the member that accepts writes from a client that knows only `host`.
    pub async fn writes_at(&self, host: &str) -> Option<String> {
        self.answers_at(host, true).await
    }

    /// Returns the member that serves a client that knows only `host`.
    pub async fn reads_at(&self, host: &str) -> Option<String> {
        self.answers_at(host, false).await
    }

    async fn answers_at(&self, host: &str, read_write: bool) -> Option<String> {
        let at = Endpoint { host: host.to_owned(), port: self.nodes[0].sql().port };
        // `connect_timeout` covers only TCP. If a virtual IP moves during the login, the client
        // hears nothing more.
        let config = client::application(&[at], read_write);
        let conn = tokio::time::timeout(STEP_TIMEOUT, Conn::open(&config)).await.ok()?.ok()?;
        let rows =
            tokio::time::timeout(STEP_TIMEOUT, conn.rows("SHOW cluster_name")).await.ok()?.ok()?;
        rows.first()?.first()?.strip_prefix("main/").map(str::to_owned)
    }

    /// Returns the PostgreSQL endpoints of all members.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        self.member_nodes().iter().map(Node::sql).collect()
    }

    /// Starts a client that writes continuously.
    pub fn writer(&self, mode: Mode) -> Writer {
        Writer::start(mode, self.endpoints(), self.journal.clone())
    }

    /// Starts one client per server, which writes whenever that server accepts writes.
    pub fn probes(&self) -> Vec<Writer> {
        let probe = |n: &Node| Writer::start(Mode::Probe, vec![n.sql()], self.journal.clone());
        self.member_nodes().iter().map(probe).collect()
    }

    /// Waits until `more` additional rows have been acknowledged.
    pub async fn wait_for_rows(&self, more: usize) {
        let before = self.journal.acknowledged();
        until("more inserts are acknowledged", HEAL_TIMEOUT, || async {
            (self.journal.acknowledged() >= before + more).then_some(())
        })
        .await;
    }

    /// Asserts that the watched primary of `epoch` had exited before a later one acknowledged a row.
    pub async fn assert_fenced_first(&self, old: TreeExitWatch, epoch: u64) {
        assert!(!self.early_failover, "with early failover, both orders are legal: turn it off");
        let exited = old.exit_time().await;
        let first_row = || self.journal.first_above(epoch);
        let acknowledged =
            poll_until("a new primary acknowledges a row", HEAL_TIMEOUT, first_row).await;
        assert!(
            exited < acknowledged,
            "the old primary still ran when the new one acknowledged a row"
        );
    }

    /// Waits for a healthy cluster, stops the writers, and verifies every row.
    pub async fn verify_rows(&self, writers: Vec<Writer>, since: Instant) -> Verdict {
        self.wait_healthy().await;
        for writer in writers {
            writer.stop().await;
        }
        // A writer's last response may have come from a primary that has failed since.
        self.wait_healthy().await;
        let verdict = oracle::verify(self, since).await;
        eprintln!("{}: {verdict:?}", self.name);
        verdict
    }

    // ---- teardown ----

    fn dump_diagnostics(&self) {
        eprintln!("==== {} failed; its directory was {} ====", self.name, self.dir.display());
        for arguments in [
            &["--timeout", "3s", "status"][..],
            &["--timeout", "3s", "explain"],
            &["--timeout", "3s", "history", "-n", "60"],
        ] {
            if let Ok(output) = self.hactl_command(arguments).output() {
                eprintln!("$ hactl {}", arguments.join(" "));
                eprintln!("{}", String::from_utf8_lossy(&output.stdout));
                eprintln!("{}", String::from_utf8_lossy(&output.stderr));
            }
        }
        for node in &self.nodes {
            let daemon = std::fs::read(node.log_path()).unwrap_or_default();
            eprintln!("---- {} ----\n{}", node.name, tail(&String::from_utf8_lossy(&daemon), 60));
            if node.index < self.members {
                let log = node.postgres_log();
                eprintln!("---- PostgreSQL {} ----\n{}", node.member, tail(&log, 25));
            }
        }
    }
}

/// Returns the last `lines` lines of `text`.
pub fn tail(text: &str, lines: usize) -> String {
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let failed = std::thread::panicking();
        if failed {
            self.dump_diagnostics();
        }
        let left = process::kill_directory(&self.dir);
        for node in &self.nodes {
            // Reap the child.
            let _ = node.exit_status();
        }
        if !left.is_empty() {
            let titles: Vec<String> = left.iter().map(|p| p.title()).collect();
            eprintln!("{}: these processes did not exit: {titles:#?}", self.name);
            assert!(failed, "processes are still running after the test");
        }
        if std::env::var_os("QUORATE_TEST_KEEP").is_some() {
            // Rename the directory so that the reaper does not remove it.
            let _ = std::fs::rename(&self.dir, self.dir.with_extension("kept"));
        } else {
            let _ = std::fs::remove_dir_all(&self.dir);
        }
        drop(self.reaper.take());
    }
}
