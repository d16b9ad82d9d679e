//! The control plane that is measured: three controllers without members, each a process of its own.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use quorate_bench::{machine, rest, since_ms, tell};
use quorate_harness::{Cluster, Node, Options, SOON, hactl_bin, put, until};
use quorate_net::Identity;
use serde_json::Value;

/// Three controllers.
pub struct Plane(Cluster);

/// The processor time of each controller, which of them leads, and its memory.
pub struct Sample {
    at: Instant,
    leader: usize,
    cpu: Vec<Duration>,
    rss_mb: Vec<f64>,
}

/// What they took in between.
pub struct Idle {
    pub leader_percent: f64,
    pub follower_percent: f64,
    pub all_percent: f64,
    pub leader_mb: f64,
    pub follower_mb: f64,
}

impl Sample {
    pub fn since(&self, before: &Sample) -> Idle {
        let seconds = self.at.duration_since(before.at).as_secs_f64();
        let used = self.cpu.iter().zip(&before.cpu);
        let percent: Vec<f64> = used
            .map(|(now, then)| 100.0 * now.saturating_sub(*then).as_secs_f64() / seconds)
            .collect();
        if self.leader != before.leader {
            tell("the leader changed while it was measured");
        }
        let rest = |values: &[f64]| {
            (values.iter().sum::<f64>() - values[self.leader]) / (values.len() - 1) as f64
        };
        Idle {
            leader_percent: percent[self.leader],
            follower_percent: rest(&percent),
            all_percent: percent.iter().sum(),
            leader_mb: self.rss_mb[self.leader],
            follower_mb: rest(&self.rss_mb),
        }
    }
}

/// The configuration of controller `i`.
fn text(i: usize, nodes: &[Node]) -> String {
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

impl Plane {
    /// Starts them, and waits until one leads.
    pub async fn start() -> Plane {
        let options = Options { prepared: false, ..Options::default() };
        let cluster = Cluster::prepare("scale", &options);
        for (i, node) in cluster.nodes.iter().enumerate() {
            put(&node.config(), &text(i, &cluster.nodes), 0o644);
        }
        for node in &cluster.nodes {
            node.start();
        }
        let plane = Plane(cluster);
        plane.leader().await;
        plane
    }

    /// Where they are asked.
    pub fn addresses(&self) -> Vec<String> {
        self.0.nodes.iter().map(Node::api).collect()
    }

    /// What a node shows to them.
    pub fn identity(&self) -> Identity {
        self.0.nodes[0].identity()
    }

    fn command(&self, endpoints: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(hactl_bin());
        command.args(["--timeout", "60s"]).args(arguments);
        command.env("HACTL_ENDPOINTS", endpoints).env("XDG_CONFIG_HOME", "/nonexistent");
        command.stdin(Stdio::null());
        command
    }

    async fn answer(&self, endpoints: &str, arguments: &[&str]) -> (f64, Vec<u8>, bool) {
        let mut command = self.command(endpoints, arguments);
        let begun = Instant::now();
        let output = tokio::task::spawn_blocking(move || command.output().expect("hactl"));
        let output = output.await.expect("no panic");
        // What it finds wrong is said by its exit code as well.
        let told = !output.stdout.is_empty();
        if !told {
            tell(&format!("hactl {arguments:?}: {}", String::from_utf8_lossy(&output.stderr)));
        }
        (since_ms(begun), output.stdout, told)
    }

    /// How long `hactl` takes with these arguments, in milliseconds, and how many bytes it says.
    pub async fn hactl(&self, arguments: &[&str]) -> (f64, usize) {
        let (took, text, _) = self.answer(&self.addresses().join(","), arguments).await;
        (took, text.len())
    }

    /// The same for a snapshot of the agreed state, with the bytes of its file.
    pub async fn save_snapshot(&self) -> (f64, u64) {
        let file = self.0.dir().join(format!("snapshot-{}", std::process::id()));
        let (took, _) = self.hactl(&["snapshot", "save", file.to_str().expect("UTF-8")]).await;
        (took, std::fs::metadata(&file).map_or(0, |m| m.len()))
    }

    async fn status(&self, endpoints: &str) -> Option<Value> {
        // Of the nodes alone: a status of all clusters would be measured with it.
        let (_, text, _) = self.answer(endpoints, &["node", "list", "-o", "json"]).await;
        serde_json::from_slice(&text).ok()
    }

    /// The number of the controller that leads, from 0.
    async fn leader(&self) -> usize {
        let endpoints = self.addresses().join(",");
        until("a controller leads", SOON, || async {
            let told = self.status(&endpoints).await?;
            let nodes = told["nodes"].as_array()?;
            let leads = nodes.iter().find(|node| node["leader"] == true)?;
            self.0.nodes.iter().position(|node| leads["name"] == node.name.as_str())
        })
        .await
    }

    /// What each has taken until now.
    pub async fn sample(&self) -> Sample {
        let leader = self.leader().await;
        let dirs: Vec<_> =
            self.0.nodes.iter().map(|node| format!("/proc/{}", node.daemon().pid())).collect();
        let rss = |dir: &String| {
            let text = std::fs::read_to_string(format!("{dir}/status")).unwrap_or_default();
            let line = text.lines().find_map(|l| l.strip_prefix("VmRSS:"));
            let kb = line.and_then(|l| l.split_ascii_whitespace().next()?.parse::<f64>().ok());
            kb.unwrap_or_default() * 1024.0 / 1e6
        };
        Sample {
            at: Instant::now(),
            leader,
            cpu: dirs.iter().map(|dir| machine::cpu_time(dir)).collect(),
            rss_mb: dirs.iter().map(rss).collect(),
        }
    }

    /// Kills the leader, and starts it again after this time.
    pub async fn without_leader(&self, time: Duration) {
        let node = &self.0.nodes[self.leader().await];
        node.kill_daemon().await;
        rest(time).await;
        node.start();
        rest(time / 4).await;
    }

    /// How long a follower takes from its start until it has all that is agreed on, in milliseconds.
    pub async fn restart_follower(&self) -> f64 {
        let leader = self.leader().await;
        let node = &self.0.nodes[(leader + 1) % self.0.nodes.len()];
        node.terminate_daemon().await;
        let endpoints = self.addresses().join(",");
        let begun = Instant::now();
        node.start();
        until("the follower has caught up", 2 * SOON, || async {
            let told = self.status(&endpoints).await?;
            let nodes = told["nodes"].as_array()?;
            let own = nodes.iter().find(|n| n["name"] == node.name.as_str())?;
            let contact = own["last_contact_ms"].as_u64()?;
            let heard = Duration::from_millis(contact) < begun.elapsed();
            (heard && own["lag_entries"].as_u64()? < 10).then_some(())
        })
        .await;
        since_ms(begun)
    }
}
