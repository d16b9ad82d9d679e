//! Sets up pg_auto_failover as in its tutorial: a monitor on its own host, and a keeper next to
//! each PostgreSQL.

use std::process::Command;

use quorate_bench::hosts::{PORT, VirtualHosts, run, try_run};
use quorate_bench::system::{
    HaSystem, RECOVERY_TIMEOUT, SERVERS, query_value, superuser, wait_until_stable,
};
use quorate_harness::{STEP_TIMEOUT, until};

/// Index of the monitor's host, which follows the database hosts.
const MONITOR: usize = SERVERS;

/// Monitor settings of the fast variant. The manual gives no minimum values. An isolated primary
/// must stop before another is promoted: see [`PARTITION_TIMEOUT_SECS`].
const FAST_SETTINGS: &str = "\
pgautofailover.health_check_period = 1000
pgautofailover.health_check_timeout = 1000
pgautofailover.health_check_retry_delay = 500
pgautofailover.node_considered_unhealthy_timeout = 5000
pgautofailover.primary_demote_timeout = 5000
pgautofailover.startup_grace_period = 1000
";
/// Seconds after which a primary that reaches neither the monitor nor a standby stops, in the fast
/// variant.
const PARTITION_TIMEOUT_SECS: &str = "5";

/// A pg_auto_failover monitor and three nodes.
pub struct AutoFailover {
    hosts: VirtualHosts,
}

impl AutoFailover {
    /// Starts pg_auto_failover on four hosts, with one synchronous standby required.
    pub async fn set_up(hosts: VirtualHosts, fast: bool) -> AutoFailover {
        let system = AutoFailover { hosts };
        let mut create = system.autoctl(MONITOR, &["create", "monitor"]);
        create.args(["--hostname", &VirtualHosts::address(MONITOR), "--auth", "trust", "--no-ssl"]);
        run(create).await;
        if fast {
            system.append(MONITOR, "postgresql.conf", FAST_SETTINGS);
        }
        system.start_services(MONITOR);
        system.wait_for_monitor("SELECT 1", "1").await;
        for i in 0..SERVERS {
            system.join(i, fast).await;
        }
        // The monitor sets this automatically once there is a second standby.
        system
            .wait_for_monitor("SELECT number_sync_standbys FROM pgautofailover.formation", "1")
            .await;
        wait_until_stable(&system).await;
        system
    }

    async fn join(&self, i: usize, fast: bool) {
        let address = VirtualHosts::address(MONITOR);
        let monitor = format!("postgres://autoctl_node@{address}:{PORT}/pg_auto_failover");
        let mut create = self.autoctl(i, &["create", "postgres", "--monitor", &monitor]);
        create.args(["--hostname", &VirtualHosts::address(i), "--name", &VirtualHosts::name(i)]);
        create.args(["--auth", "trust", "--no-ssl"]);
        run(create).await;
        if i == 0 {
            // Standbys copy this file. Their own rules are appended after this one.
            let clients = "host all bench 10.99.0.0/24 scram-sha-256\n";
            self.append(i, "pg_hba.conf", clients);
        }
        if fast {
            let key = "timeout.network_partition_timeout";
            run(self.autoctl(i, &["config", "set", key, PARTITION_TIMEOUT_SECS])).await;
        }
        self.start_services(i);
        let state = if i == 0 { "'single'" } else { "'secondary'" };
        let sql = format!(
            "SELECT count(*) FROM pgautofailover.node \
             WHERE nodename = '{}' AND reportedstate = {state} AND goalstate = reportedstate",
            VirtualHosts::name(i)
        );
        self.wait_for_monitor(&sql, "1").await;
    }

    /// Builds a `pg_autoctl` command for the data directory on host `i`.
    fn autoctl(&self, i: usize, arguments: &[&str]) -> Command {
        let mut command = self.hosts.command(i, "pg_autoctl");
        command.args(arguments).arg("--pgdata").arg(self.hosts.host_dir(i).join("data"));
        command
    }

    fn append(&self, i: usize, file: &str, lines: &str) {
        let path = self.hosts.host_dir(i).join("data").join(file);
        let text = std::fs::read_to_string(&path).expect(file) + lines;
        self.hosts.write(i, &format!("data/{file}"), &text);
    }

    /// Waits until a query on the monitor returns `answer`.
    async fn wait_for_monitor(&self, sql: &str, answer: &str) {
        let what = format!("the monitor returns {answer} for {sql}");
        until(&what, RECOVERY_TIMEOUT, || async {
            self.monitor_returns(sql, answer).await.then_some(())
        })
        .await;
    }

    async fn monitor_returns(&self, sql: &str, answer: &str) -> bool {
        let socket = self.hosts.socket(MONITOR);
        let Some(conn) = superuser(&socket, "pg_auto_failover").await else { return false };
        query_value(&conn, sql).await.as_deref() == Some(answer)
    }
}

impl HaSystem for AutoFailover {
    fn hosts(&self) -> &VirtualHosts {
        &self.hosts
    }

    fn start_services(&self, i: usize) {
        self.hosts.start_service(i, "pg_autoctl", self.autoctl(i, &["run"]));
    }

    async fn is_ready_for_failover(&self, _primary: usize) -> bool {
        let sql = "SELECT count(*) FROM pgautofailover.node \
                   WHERE reportedstate = goalstate AND health = 1 \
                   AND reportedstate IN ('primary', 'secondary')";
        self.monitor_returns(sql, "3").await
    }

    /// Retries, because the monitor fails with a deadlock if a node reports at the same moment.
    async fn switch_over(&self, _primary: usize) {
        until("the monitor begins a switchover", STEP_TIMEOUT, || async {
            try_run(self.autoctl(MONITOR, &["perform", "switchover"])).await.ok()
        })
        .await;
    }
}
