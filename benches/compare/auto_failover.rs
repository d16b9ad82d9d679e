//! pg_auto_failover: a monitor on a host of its own, and a keeper beside each PostgreSQL, as in its tutorial.

use std::process::Command;

use quorate_harness::{SOON, until};

use crate::hosts::{Hosts, PORT, run, try_run};
use crate::system::{PATIENCE, SERVERS, System, ask, settled, superuser};

/// The host of the monitor, behind those of the servers.
const MONITOR: usize = SERVERS;

/// The monitor's settings where it is to be fast. Its manual names no least values. A primary that is alone has to stop
/// before another is promoted: see [`ALONE`].
const FAST: &str = "\
pgautofailover.health_check_period = 1000
pgautofailover.health_check_timeout = 1000
pgautofailover.health_check_retry_delay = 500
pgautofailover.node_considered_unhealthy_timeout = 5000
pgautofailover.primary_demote_timeout = 5000
pgautofailover.startup_grace_period = 1000
";
/// After so many seconds a primary stops that hears neither from the monitor nor from a standby, where it is to be fast.
const ALONE: &str = "5";

/// The monitor, and three nodes.
pub struct AutoFailover {
    hosts: Hosts,
}

impl AutoFailover {
    /// Starts it on four hosts, so that one standby has to confirm a commit.
    pub async fn set_up(hosts: Hosts, fast: bool) -> AutoFailover {
        let system = AutoFailover { hosts };
        let mut create = system.autoctl(MONITOR, &["create", "monitor"]);
        create.args(["--hostname", &Hosts::address(MONITOR), "--auth", "trust", "--no-ssl"]);
        run(create).await;
        if fast {
            system.append(MONITOR, "postgresql.conf", FAST);
        }
        system.serve(MONITOR);
        system.monitor("SELECT 1", "1").await;
        for i in 0..SERVERS {
            system.join(i, fast).await;
        }
        // The monitor asks for that by itself, since there is a second standby.
        system.monitor("SELECT number_sync_standbys FROM pgautofailover.formation", "1").await;
        settled(&system).await;
        system
    }

    async fn join(&self, i: usize, fast: bool) {
        let address = Hosts::address(MONITOR);
        let monitor = format!("postgres://autoctl_node@{address}:{PORT}/pg_auto_failover");
        let mut create = self.autoctl(i, &["create", "postgres", "--monitor", &monitor]);
        create.args(["--hostname", &Hosts::address(i), "--name", &Hosts::name(i)]);
        create.args(["--auth", "trust", "--no-ssl"]);
        run(create).await;
        if i == 0 {
            // Standbys copy it. Rules for them are written behind it.
            let clients = "host all bench 10.99.0.0/24 scram-sha-256\n";
            self.append(i, "pg_hba.conf", clients);
        }
        if fast {
            let key = "timeout.network_partition_timeout";
            run(self.autoctl(i, &["config", "set", key, ALONE])).await;
        }
        self.serve(i);
        let state = if i == 0 { "'single'" } else { "'secondary'" };
        let sql = format!(
            "SELECT count(*) FROM pgautofailover.node \
             WHERE nodename = '{}' AND reportedstate = {state} AND goalstate = reportedstate",
            Hosts::name(i)
        );
        self.monitor(&sql, "1").await;
    }

    /// Its program, about what is on host `i`.
    fn autoctl(&self, i: usize, arguments: &[&str]) -> Command {
        let mut command = self.hosts.command(i, "pg_autoctl");
        command.args(arguments).arg("--pgdata").arg(self.hosts.place(i).join("data"));
        command
    }

    fn append(&self, i: usize, file: &str, lines: &str) {
        let path = self.hosts.place(i).join("data").join(file);
        let text = std::fs::read_to_string(&path).expect(file) + lines;
        self.hosts.write(i, &format!("data/{file}"), &text);
    }

    /// Waits until the monitor gives this answer.
    async fn monitor(&self, sql: &str, answer: &str) {
        let what = format!("the monitor answers {answer} to {sql}");
        until(&what, PATIENCE, || async { self.monitor_says(sql, answer).await.then_some(()) })
            .await;
    }

    async fn monitor_says(&self, sql: &str, answer: &str) -> bool {
        let socket = self.hosts.socket(MONITOR);
        let Some(conn) = superuser(&socket, "pg_auto_failover").await else { return false };
        ask(&conn, sql).await.as_deref() == Some(answer)
    }
}

impl System for AutoFailover {
    fn hosts(&self) -> &Hosts {
        &self.hosts
    }

    fn serve(&self, i: usize) {
        self.hosts.serve(i, "pg_autoctl", self.autoctl(i, &["run"]));
    }

    async fn is_prepared(&self, _primary: usize) -> bool {
        let sql = "SELECT count(*) FROM pgautofailover.node \
                   WHERE reportedstate = goalstate AND health = 1 \
                   AND reportedstate IN ('primary', 'secondary')";
        self.monitor_says(sql, "3").await
    }

    /// Where a node reports at the same moment, its monitor refuses because of a deadlock.
    async fn switch_over(&self, _primary: usize) {
        until("the monitor begins a switchover", SOON, || async {
            try_run(self.autoctl(MONITOR, &["perform", "switchover"])).await.ok()
        })
        .await;
    }
}
