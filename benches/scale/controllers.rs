//! The control plane under measurement: three controller processes without members.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use quorate_bench::{log_progress, machine, pause_for, since_ms};
use quorate_harness::{Cluster, Node, Options, STEP_TIMEOUT, hactl_bin, until, write_file};
use quorate_net::NodeIdentity;
use serde_json::Value;

/// Three controller processes.
pub struct Controllers(Cluster);

/// CPU time and memory of each controller at one moment, and the leader's index.
pub struct UsageSample {
    at: Instant,
    leader: usize,
    cpu: Vec<Duration>,
    rss_mb: Vec<f64>,
}

/// CPU and memory use of the controllers between two samples.
pub struct IdleUsage {
    pub leader_percent: f64,
    pub follower_percent: f64,
    pub all_percent: f64,
    pub leader_mb: f64,
    pub follower_mb: f64,
}

impl UsageSample {
    pub fn since(&self, before: &UsageSample) -> IdleUsage {
        let seconds = self.at.duration_since(before.at).as_secs_f64();
        let used = self.cpu.iter().zip(&before.cpu);
        let percent: Vec<f64> = used
            .map(|(now, then)| 100.0 * now.saturating_sub(*then).as_secs_f64() / seconds)
            .collect();
        if self.leader != before.leader {
            log_progress("the Raft leader changed during the measurement");
        }
        let follower_mean = |values: &[f64]| {
            (values.iter().sum::<f64>() - values[self.leader]) / (values.len() - 1) as f64
        };
        IdleUsage {
            leader_percent: percent[self.leader],
            follower_percent: follower_mean(&percent),
            all_percent: percent.iter().sum(),
            leader_mb: self.rss_mb[self.leader],
            follower_mb: follower_mean(&self.rss_mb),
        }
    }
}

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
        let options = Options { prepared: false, ..Options::default() };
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

    /// Returns the identity with which a node authenticates to the controllers.
    pub fn identity(&self) -> NodeIdentity {
        self.0.nodes[0].identity()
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
    async fn leader(&self) -> usize {
        let endpoints = self.addresses().join(",");
        until("a Raft leader is elected", STEP_TIMEOUT, || async {
            let listing = self.list_nodes(&endpoints).await?;
            let nodes = listing["nodes"].as_array()?;
            let leader_node = nodes.iter().find(|node| node["leader"] == true)?;
            self.0.nodes.iter().position(|node| leader_node["name"] == node.name.as_str())
        })
        .await
    }

    /// Samples each controller's cumulative CPU time and current memory.
    pub async fn sample(&self) -> UsageSample {
        let leader = self.leader().await;
        let dirs: Vec<_> =
            self.0.nodes.iter().map(|node| format!("/proc/{}", node.daemon().pid())).collect();
        let rss = |dir: &String| {
            let text = std::fs::read_to_string(format!("{dir}/status")).unwrap_or_default();
            let line = text.lines().find_map(|l| l.strip_prefix("VmRSS:"));
            let kb = line.and_then(|l| l.split_ascii_whitespace().next()?.parse::<f64>().ok());
            kb.unwrap_or_default() * 1024.0 / 1e6
        };
        UsageSample {
            at: Instant::now(),
            leader,
            cpu: dirs.iter().map(|dir| machine::cpu_time(dir)).collect(),
            rss_mb: dirs.iter().map(rss).collect(),
        }
    }

    /// Kills the leader and restarts it after `time`.
    pub async fn kill_leader_for(&self, time: Duration) {
        let node = &self.0.nodes[self.leader().await];
        node.kill_daemon().await;
        pause_for(time).await;
        node.start();
        pause_for(time / 4).await;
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
