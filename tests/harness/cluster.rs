//! A complete test cluster: its nodes, its clients and the operator's view of it.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::address::{ClusterPermit, Loopback};
use crate::client::{self, APP_PASSWORD, APP_USER, Conn, Endpoint};
use crate::config::{self, CLUSTER, Options};
use crate::journal::Journal;
use crate::net::PrivateNetwork;
use crate::node::Node;
use crate::oracle::{self, Verdict};
use crate::reaper::Reaper;
use crate::status::Status;
use crate::writer::{Mode, TABLE, Writer};
use crate::{HEAL_TIMEOUT, STEP_TIMEOUT, hactl_bin, process, until};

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
    _permit: ClusterPermit,
}

/// Exit code and output of a `hactl` run.
#[derive(Debug, Clone)]
pub struct HactlOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl HactlOutput {
    /// Parses stdout as JSON.
    pub fn json(&self) -> Option<serde_json::Value> {
        serde_json::from_str(&self.stdout).ok()
    }
}

impl Cluster {
    /// Starts a cluster with one loopback address per node and waits until it is healthy.
    pub async fn start(name: &str, options: &Options) -> Cluster {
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

    /// Creates the directories and configuration files, without starting anything.
    pub fn prepare(name: &str, options: &Options) -> Cluster {
        Cluster::lay_out(name, Network::Loopback(Loopback::take()), options)
    }

    fn lay_out(name: &str, network: Network, options: &Options) -> Cluster {
        let permit = ClusterPermit::acquire();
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
            _permit: permit,
        }
    }

    /// Starts every node and waits until the cluster is healthy.
    pub async fn bring_up(&self, options: &Options) {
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
        let conn = self.superuser(self.primary().await.index).await;
        let sql = format!(
            "CREATE ROLE {APP_USER} LOGIN PASSWORD '{APP_PASSWORD}';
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

    /// Builds a `hactl` command for all nodes without running it.
    pub fn hactl_command(&self, arguments: &[&str]) -> Command {
        let endpoint = |node: &Node| match self.uses_sockets {
            true => format!("unix:{}", node.state_dir().join("run/api.sock").display()),
            false => node.api(),
        };
        let endpoints: Vec<String> = self.nodes.iter().map(endpoint).collect();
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
    ///
    /// A new Raft leader refuses configuration changes until a member has sent it the list of
    /// parameters. Leadership moves in every test, so that refusal is retried.
    pub async fn hactl_with(
        &self,
        arguments: &[&str],
        environment: &[(&str, &str)],
    ) -> HactlOutput {
        until("the Raft leader has the catalog of PostgreSQL parameters", HEAL_TIMEOUT, || async {
            let answer = self.hactl_once(arguments, environment).await;
            let is_early = answer.code != 0 && answer.stderr.contains("spec.catalogue");
            (!is_early).then_some(answer)
        })
        .await
    }

    async fn hactl_once(&self, arguments: &[&str], environment: &[(&str, &str)]) -> HactlOutput {
        let mut command = self.hactl_command(arguments);
        command.envs(environment.iter().copied());
        let run = tokio::task::spawn_blocking(move || command.output().expect("hactl"));
        let output = run.await.expect("the hactl task does not panic");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        HactlOutput {
            code: output.status.code().unwrap_or(-1),
            stdout: text(&output.stdout),
            stderr: text(&output.stderr),
        }
    }

    /// Runs a switchover once its dry run passes. A newly elected leader may still lack reports,
    /// and a standby that just rejoined may have to catch up.
    pub async fn switchover(&self, to: &str) -> HactlOutput {
        until(&format!("a switchover to {to} passes its dry run"), HEAL_TIMEOUT, || async {
            let checked = self.hactl(&["switchover", "--to", to, "--dry-run"]).await;
            (checked.code == 0).then_some(())
        })
        .await;
        // These conditions can arise again after the dry run. A refusal changes nothing.
        let transient =
            ["target-streams", "target-reports", "target-lag", "target-proven", "read-quorum"];
        until(&format!("a switchover to {to} is accepted"), HEAL_TIMEOUT, || async {
            let answer = self.hactl(&["switchover", "--to", to, "--yes"]).await;
            let refused_by = |rule| answer.stderr.contains(&format!("switchover.{rule}"));
            let is_early = answer.code == 1 && transient.into_iter().any(refused_by);
            (!is_early).then_some(answer)
        })
        .await
    }

    /// Adds an API token, retrying until all nodes are known to support tokens.
    pub async fn add_token(&self, name: &str, role: &str) -> String {
        until("an API token is created", HEAL_TIMEOUT, || async {
            let added = self.hactl(&["access", "add", name, "--role", role]).await;
            let key = added.stdout.lines().find_map(|line| line.strip_prefix("key = "))?;
            Some(key.trim_matches('"').to_owned())
        })
        .await
    }

    /// Returns the status, or `None` if no node responds.
    pub async fn status(&self) -> Option<Status> {
        self.hactl(&["--timeout", "3s", "status", "-o", "json"]).await.json().map(Status)
    }

    /// Returns the leader's status, once a newly elected leader has had time to receive the
    /// members' reports.
    pub async fn leader_status(&self) -> Status {
        until("the Raft leader responds", STEP_TIMEOUT, || async {
            let status = self.status().await.filter(Status::is_from_leader)?;
            status.members().iter().all(|m| m.reachability != "awaited").then_some(status)
        })
        .await
    }

    /// Waits until there is one open primary and every other member streams from it and counts for
    /// quorums. Only reports that arrived after the last signal or daemon start are trusted.
    /// Returns that status.
    pub async fn wait_healthy(&self) -> Status {
        let started = Instant::now();
        let mut reason = String::from("no node responds");
        loop {
            let undisturbed = crate::disturbance::elapsed();
            if let Some(status) = self.status().await {
                let stale = || status.report_older_than(undisturbed);
                match status.unhealthy_reason(self.members).or_else(stale) {
                    None => return status,
                    Some(now) => reason = now,
                }
            }
            assert!(
                started.elapsed() < HEAL_TIMEOUT,
                "{} did not become healthy within {HEAL_TIMEOUT:?}: {reason}",
                self.name
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until an epoch newer than `epoch` is active.
    pub async fn wait_for_new_epoch(&self, epoch: u64) -> Status {
        until("a newer epoch is active", HEAL_TIMEOUT, || async {
            let status = self.status().await.filter(Status::is_from_leader)?;
            (status.epoch() > epoch && status.primary().is_some()).then_some(status)
        })
        .await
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

    /// Waits for an open primary and returns its node.
    pub async fn primary(&self) -> &Node {
        let check = || async { self.status().await.filter(Status::is_from_leader)?.primary() };
        let member = until("the cluster has a primary", HEAL_TIMEOUT, check).await;
        self.node_of(&member)
    }

    /// Returns the nodes of all members except the primary.
    pub async fn standbys(&self) -> Vec<&Node> {
        let primary = self.primary().await.index;
        self.member_nodes().iter().filter(|n| n.index != primary).collect()
    }

    /// Returns the node of the Raft leader.
    pub async fn raft_leader(&self) -> &Node {
        let name =
            self.leader_status().await.raft_leader().expect("the status names a Raft leader");
        self.nodes
            .iter()
            .find(|n| n.name == name)
            .expect("the Raft leader is a node of this cluster")
    }

    /// Returns the Raft leader's node once it is stable. The control plane moves leadership away
    /// from the primary's node.
    pub async fn stable_leader(&self) -> &Node {
        until("the Raft leader is not on the primary's node", HEAL_TIMEOUT, || async {
            let status = self.status().await.filter(Status::is_from_leader)?;
            let (leader, primary) = (status.raft_leader()?, status.primary()?);
            let leader = self.nodes.iter().find(|node| node.name == leader)?;
            (leader.member != primary).then_some(leader)
        })
        .await
    }

    /// Returns the history events, oldest first.
    pub async fn history(&self) -> Vec<serde_json::Value> {
        // The request can fail during a Raft election.
        let value = until("hactl lists the event history", STEP_TIMEOUT, || async {
            let answer = self.hactl(&["history", "-n", "400", "-o", "json"]).await;
            let value = answer.json();
            if value.is_none() {
                eprintln!("{answer:?}");
            }
            value
        })
        .await;
        match &value {
            serde_json::Value::Array(events) => events.clone(),
            _ => value["events"].as_array().cloned().unwrap_or_default(),
        }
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
fn tail(text: &str, lines: usize) -> String {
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
