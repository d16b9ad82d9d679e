//! The control plane under measurement: three controller processes without members.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use quorate_bench::{log_progress, machine, since_ms};
use quorate_harness::{Cluster, Node, Options, STEP_TIMEOUT, hactl_bin, until, write_file};
use serde_json::Value;

/// Three controller processes.
pub struct Controllers(Cluster);

/// Returns the configuration file of controller `i`.
fn controller_config(i: usize, nodes: &[Node]) -> String {
    let own = &nodes[i];
    let controller = |node: &Node| {
        let (id, name, address) = (node.index + 1, &node.name, node.api());
        format!("\n[[controller]]\nid = {id}\nname = \"{name}\"\naddress = \"{address}\"\n")
    };
    format!(
        "control_plane = \"test\"\nsecret_file = \"secret\"\n\n[node]\nname = \"{0}\"\n\
         roles = [\"controller\"]\nlisten = \"{1}\"\ndata_dir = \"{0}\"\n\n[raft]\nnode_id = {2}\n{3}",
        own.name,
        own.api(),
        i + 1,
        nodes.iter().map(controller).collect::<String>(),
    )
}

impl Controllers {
    /// Starts the controllers and waits for a leader.
    pub async fn start() -> Controllers {
        let options = Options { prepared: false, ..Options::shipped_timing() };
        let cluster = Cluster::prepare("scale", &options);
        for (i, node) in cluster.nodes.iter().enumerate() {
            write_file(&node.config(), &controller_config(i, &cluster.nodes), 0o644);
        }
        for node in &cluster.nodes {
            node.start();
        }
        let controllers = Controllers(cluster);
        controllers.leader().await;
        controllers
    }

    /// Returns the controllers' API addresses.
    pub fn addresses(&self) -> Vec<String> {
        self.0.nodes.iter().map(Node::api).collect()
    }

    /// Returns the configuration file of one controller.
    pub fn config(&self) -> PathBuf {
        self.0.nodes[0].config()
    }

    fn command(&self, endpoints: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(hactl_bin());
        command.args(["--timeout", "60s"]).args(arguments);
        command.env("HACTL_ENDPOINTS", endpoints).env("XDG_CONFIG_HOME", "/nonexistent");
        command.stdin(Stdio::null());
        command
    }

    async fn run_hactl(&self, endpoints: &str, arguments: &[&str]) -> (f64, Vec<u8>, bool) {
        let mut command = self.command(endpoints, arguments);
        let started = Instant::now();
        let output = tokio::task::spawn_blocking(move || command.output().expect("hactl"));
        let output = output.await.expect("the task did not panic");
        // The exit code also reflects problems in the cluster, so judge success by the output.
        let has_output = !output.stdout.is_empty();
        if !has_output {
            log_progress(&format!(
                "hactl {arguments:?}: {}",
                String::from_utf8_lossy(&output.stderr)
            ));
        }
        (since_ms(started), output.stdout, has_output)
    }

    /// Runs `hactl` and returns its duration in milliseconds and its output size in bytes.
    pub async fn hactl(&self, arguments: &[&str]) -> (f64, usize) {
        let (took, text, _) = self.run_hactl(&self.addresses().join(","), arguments).await;
        (took, text.len())
    }

    /// Saves a snapshot of the control state. Returns the duration in milliseconds and the file
    /// size in bytes.
    pub async fn save_snapshot(&self) -> (f64, u64) {
        let file = self.0.dir().join(format!("snapshot-{}", std::process::id()));
        let (took, _) = self.hactl(&["snapshot", "save", file.to_str().expect("UTF-8")]).await;
        (took, std::fs::metadata(&file).map_or(0, |m| m.len()))
    }

    async fn list_nodes(&self, endpoints: &str) -> Option<Value> {
        // List only the nodes, because a status of all clusters would distort the measurement.
        let (_, text, _) = self.run_hactl(endpoints, &["node", "list", "-o", "json"]).await;
        serde_json::from_slice(&text).ok()
    }

    /// Returns the zero-based index of the leader.
    pub async fn leader(&self) -> usize {
        let endpoints = self.addresses().join(",");
        until("a Raft leader is elected", STEP_TIMEOUT, || async {
            let listing = self.list_nodes(&endpoints).await?;
            let nodes = listing["nodes"].as_array()?;
            let leader_node = nodes.iter().find(|node| node["leader"] == true)?;
            self.0.nodes.iter().position(|node| leader_node["name"] == node.name.as_str())
        })
        .await
    }

    /// Returns the planner's explanation of a cluster's state.
    pub async fn explain(&self, cluster: &str) -> String {
        let arguments = ["explain", cluster];
        let (_, text, _) = self.run_hactl(&self.addresses().join(","), &arguments).await;
        String::from_utf8_lossy(&text).into_owned()
    }

    /// Returns the process ID of each controller that is running.
    fn pids(&self) -> impl Iterator<Item = Option<i32>> {
        self.0.nodes.iter().map(|node| node.exit_status().is_none().then(|| node.daemon().pid()))
    }

    /// Returns each controller's cumulative CPU time.
    pub fn cpu_times(&self) -> Vec<Duration> {
        self.pids().map(|pid| pid.map_or(Duration::ZERO, machine::precise_cpu_time)).collect()
    }

    /// Returns each controller's resident memory in megabytes.
    pub fn memory_mb(&self) -> Vec<f64> {
        let resident_kb = |pid: Option<i32>| {
            let text = std::fs::read_to_string(format!("/proc/{}/status", pid?)).ok()?;
            let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
            line.split_ascii_whitespace().next()?.parse::<f64>().ok()
        };
        self.pids().map(|pid| resident_kb(pid).unwrap_or_default() * 1024.0 / 1e6).collect()
    }

    pub async fn kill(&self, i: usize) {
        self.0.nodes[i].kill_daemon().await;
    }

    pub fn start_again(&self, i: usize) {
        self.0.nodes[i].start();
    }

    /// Restarts a follower and returns the milliseconds until it has caught up with the Raft log.
    pub async fn restart_follower(&self) -> f64 {
        let leader = self.leader().await;
        let node = &self.0.nodes[(leader + 1) % self.0.nodes.len()];
        node.terminate_daemon().await;
        let endpoints = self.addresses().join(",");
        let started = Instant::now();
        node.start();
        until("the follower has caught up", 2 * STEP_TIMEOUT, || async {
            let listing = self.list_nodes(&endpoints).await?;
            let nodes = listing["nodes"].as_array()?;
            let follower = nodes.iter().find(|n| n["name"] == node.name.as_str())?;
            let contact = follower["last_contact_ms"].as_u64()?;
            let contacted = Duration::from_millis(contact) < started.elapsed();
            (contacted && follower["lag_entries"].as_u64()? < 10).then_some(())
        })
        .await;
        since_ms(started)
    }
}
