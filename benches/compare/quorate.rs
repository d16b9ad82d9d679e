//! Sets up Quorate for the comparison.

use std::process::Command;

use quorate_bench::hosts::{VirtualHosts, run, try_run};
use quorate_bench::system::{HaSystem, SERVERS, ServerLocation};
use quorate_harness::config::{self, CLUSTER, Options};
use quorate_harness::{Node, Status, hactl_bin, hanode_bin, write_file};

/// Three nodes, each with a controller and a member.
pub struct Quorate {
    hosts: VirtualHosts,
    nodes: Vec<Node>,
}

impl Quorate {
    /// Starts Quorate on three hosts.
    pub async fn set_up(hosts: VirtualHosts, early_failover: bool) -> Quorate {
        Self::start(hosts, &Options { early_failover, ..Options::shipped_timing() })
    }

    /// Starts Quorate with `options`. Proxies, if there are any, resolve commits.
    pub fn start(hosts: VirtualHosts, options: &Options) -> Quorate {
        let addresses: Vec<String> = (0..SERVERS).map(VirtualHosts::address).collect();
        config::write(hosts.dir(), &addresses, options);
        let node = |(i, host)| Node::new(i, hosts.dir(), host, None, options.data_dir);
        let nodes = addresses.into_iter().enumerate().map(node).collect();
        let quorate = Quorate { hosts, nodes };
        for file in quorate.nodes.iter().map(Node::config) {
            let text = std::fs::read_to_string(&file).expect("read the configuration");
            let section = "[[proxy.cluster]]\n";
            let text = text.replace(section, &format!("{section}resolve_commits = true\n"));
            write_file(&file, &text, 0o644);
        }
        (0..SERVERS).for_each(|i| quorate.start_services(i));
        quorate
    }

    fn hactl(&self, arguments: &[&str]) -> Command {
        let nodes: Vec<String> = self.nodes.iter().map(Node::api).collect();
        let mut command = Command::new(hactl_bin());
        command.args(["-c", CLUSTER]).args(arguments);
        command.env("HACTL_ENDPOINTS", nodes.join(",")).env("XDG_CONFIG_HOME", "/nonexistent");
        command
    }

    async fn status(&self) -> Option<Status> {
        let mut command =
            tokio::process::Command::from(self.hactl(&["--timeout", "3s", "status", "-o", "json"]));
        let output = command.output().await.ok()?;
        serde_json::from_slice(&output.stdout).ok().map(Status)
    }
}

impl HaSystem for Quorate {
    fn hosts(&self) -> &VirtualHosts {
        &self.hosts
    }

    fn server(&self, i: usize) -> ServerLocation {
        let node = &self.nodes[i];
        let mut socket = node.sql();
        socket.host = node.socket_dir().display().to_string();
        ServerLocation { address: node.sql(), socket, data_dir: node.data_dir() }
    }

    fn start_services(&self, i: usize) {
        let mut command = self.hosts.root_command(i, hanode_bin());
        command.args(["run", "--config"]).arg(self.nodes[i].config());
        self.hosts.start_service(i, "hanode", command);
    }

    /// Quorate moves the Raft leader off the primary's node automatically.
    async fn is_ready_for_failover(&self, primary: usize) -> bool {
        let Some(status) = self.status().await else { return false };
        status.unhealthy_reason(SERVERS).is_none()
            && status.raft_leader().is_some_and(|leader| leader != self.nodes[primary].name)
    }

    /// Moves the primary to the Raft leader, which then stays there for a few seconds.
    async fn colocate_leader(&self, _primary: usize) {
        let leader = self.status().await.and_then(|status| status.raft_leader());
        let Some(node) = self.nodes.iter().find(|node| Some(&node.name) == leader.as_ref()) else {
            return;
        };
        if let Err(error) =
            try_run(self.hactl(&["switchover", "--yes", "--to", &node.member])).await
        {
            quorate_bench::log_progress(&format!("  switchover to {}: {error}", node.member));
        }
    }

    async fn is_leader_on(&self, i: usize) -> bool {
        self.status().await.is_some_and(|status| {
            status.unhealthy_reason(SERVERS).is_none()
                && status.raft_leader().as_ref() == Some(&self.nodes[i].name)
        })
    }

    async fn switch_over(&self, _primary: usize) {
        run(self.hactl(&["switchover", "--yes"])).await;
    }
}
