//! Sets up repmgr with `repmgrd` on each host, following its quick-start guide and its chapter on
//! automatic failover.
//!
//! repmgr neither fences nor makes commits wait for standbys.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use quorate_bench::hosts::{VirtualHosts, run};
use quorate_bench::machine;
use quorate_bench::system::{HaSystem, RECOVERY_TIMEOUT, SERVERS, primary, query_value, superuser};
use quorate_harness::{until, write_file};

/// Settings of the fast variant. The manual gives no minimum values.
const FAST_SETTINGS: &str = "monitor_interval_secs=1\nreconnect_attempts=2\nreconnect_interval=1\n";

/// PostgreSQL settings from repmgr's manual.
const SETTINGS: &str = "
listen_addresses = '*'
shared_preload_libraries = 'repmgr'
max_wal_senders = 10
max_replication_slots = 10
hot_standby = on
wal_log_hints = on
archive_mode = on
archive_command = '/bin/true'
";
const HBA_RULES: &str = "\
local all all trust
host replication repmgr 10.99.0.0/24 trust
host repmgr repmgr 10.99.0.0/24 trust
host all all 10.99.0.0/24 scram-sha-256
";

/// Substitute for `sshd`, since a switchover runs commands on other hosts over `ssh`. It runs the
/// jobs that arrive through the pipe `$1`.
const SSHD: &str = r#"
rm -f "$1"
mkfifo "$1"
exec 3<>"$1"
while read -r job <&3; do
  { sh "$job"; echo $? >"$job.code"; } >"$job.out" 2>/dev/null 3<&- &
done
"#;
/// Substitute for the `ssh` client. The last octet of an address is the host's number.
const SSH: &str = r#"#!/bin/sh
while :; do
  case $1 in
    -o) shift 2 ;;
    -*) shift ;;
    *) break ;;
  esac
done
asked=${0%/*}/h${1##*.}/ssh
shift
job=$(mktemp "$TMPDIR/job.XXXXXX")
printf '%s\n' "$*" >"$job"
mkfifo "$job.out"
echo "$job" >"$asked"
cat "$job.out"
exit "$(cat "$job.code")"
"#;

/// Three PostgreSQL servers, each with `repmgrd`.
pub struct Repmgr {
    hosts: VirtualHosts,
}

impl Repmgr {
    /// Starts repmgr on three hosts.
    pub async fn set_up(hosts: VirtualHosts, fast: bool) -> Repmgr {
        let system = Repmgr { hosts };
        write_file(&system.hosts.dir().join("ssh"), SSH, 0o755);
        for i in 0..SERVERS {
            system.hosts.write(i, "repmgr.conf", &system.configuration(i, fast));
        }
        let data = system.data_dir(0);
        run(system.command(0, &["initdb", "--auth", "trust", "-D", &data.to_string_lossy()])).await;
        // Keeps a promotion from waiting for a standby that sleeps between retries.
        let retry = if fast { "wal_retrieve_retry_interval = '100ms'\n" } else { "" };
        let settings = fs::read_to_string(data.join("postgresql.conf")).expect("postgresql.conf");
        system.hosts.write(0, "data/postgresql.conf", &(settings + SETTINGS + retry));
        system.hosts.write(0, "data/pg_hba.conf", HBA_RULES);
        system.start(0).await;
        run(system.command(0, &["createuser", "-s", "repmgr"])).await;
        run(system.command(0, &["createdb", "repmgr", "-O", "repmgr"])).await;
        run(system.repmgr(0, &["primary", "register"])).await;
        system.start_daemons(0);
        for i in 1..SERVERS {
            system.clone_standby(i, 0).await;
        }
        system
    }

    fn data_dir(&self, i: usize) -> PathBuf {
        self.hosts.host_dir(i).join("data")
    }

    fn configuration(&self, i: usize, fast: bool) -> String {
        let (place, bin) = (self.hosts.host_dir(i), machine::postgres_bin());
        let (place, bin) = (place.display(), bin.display());
        let ctl = format!("{bin}/pg_ctl -D {place}/data -l {place}/restarted.log -w");
        let repmgr = format!("{bin}/repmgr -f {place}/repmgr.conf standby");
        let (number, name, address) = (i + 1, VirtualHosts::name(i), VirtualHosts::address(i));
        format!(
            "node_id={number}\nnode_name='{name}'\n\
             conninfo='host={address} user=repmgr dbname=repmgr connect_timeout=2'\n\
             data_directory='{place}/data'\npg_bindir='{bin}'\nlog_file='{place}/repmgr.log'\n\
             failover=automatic\npromote_command='{repmgr} promote --log-to-file'\n\
             follow_command='{repmgr} follow --log-to-file --upstream-node-id=%n'\n\
             service_start_command='{ctl} start'\nservice_stop_command='{ctl} -m fast stop'\n\
             service_restart_command='{ctl} -m fast restart'\n\
             service_reload_command='{ctl} reload'\n{}",
            if fast { FAST_SETTINGS } else { "" },
        )
    }

    /// Builds a command for host `i` with the `ssh` substitute in its `PATH`.
    fn command(&self, i: usize, args: &[&str]) -> Command {
        let mut command = self.hosts.command(i, "sh");
        let script = r#"PATH=$0:$PATH; exec "$@""#;
        command.args(["-c", script]).arg(self.hosts.dir()).args(args);
        command
    }

    fn repmgr(&self, i: usize, args: &[&str]) -> Command {
        let file = self.hosts.host_dir(i).join("repmgr.conf");
        self.command(i, &[&["repmgr", "-f", &file.to_string_lossy()], args].concat())
    }

    /// Starts PostgreSQL and waits until it accepts connections.
    async fn start(&self, i: usize) {
        self.start_services(i);
        let socket = self.hosts.socket(i);
        let connect = || superuser(&socket, "postgres");
        until("PostgreSQL accepts connections", RECOVERY_TIMEOUT, connect).await;
    }

    /// Starts `repmgrd` and the `sshd` substitute.
    fn start_daemons(&self, i: usize) {
        let place = self.hosts.host_dir(i);
        let file = place.join("repmgr.conf");
        let args = ["repmgrd", "-f", &file.to_string_lossy(), "--no-pid-file", "--daemonize=false"];
        self.hosts.start_service(i, "repmgrd", self.command(i, &args));
        let pipe = place.join("ssh");
        let args = ["sh", "-c", SSHD, "sshd", &pipe.to_string_lossy()];
        self.hosts.start_service(i, "sshd", self.command(i, &args));
    }

    /// Clones `primary` to host `i` and registers it as a standby.
    async fn clone_standby(&self, i: usize, primary: usize) {
        let source = ["-h", &VirtualHosts::address(primary), "-U", "repmgr", "-d", "repmgr"];
        let clone = ["standby", "clone", "--fast-checkpoint"];
        run(self.repmgr(i, &[&source[..], &clone].concat())).await;
        self.start(i).await;
        run(self.repmgr(i, &["standby", "register", "--force"])).await;
        self.start_daemons(i);
    }
}

impl HaSystem for Repmgr {
    fn hosts(&self) -> &VirtualHosts {
        &self.hosts
    }

    fn start_services(&self, i: usize) {
        let data = self.data_dir(i);
        let args = ["postgres", "-D", &data.to_string_lossy()];
        self.hosts.start_service(i, "postgres", self.command(i, &args));
    }

    /// repmgr does not rejoin a failed primary. Cloning it again works whatever state it is in.
    async fn rejoin(&self, i: usize) {
        let (new, _) = primary(self).await.expect("find the primary");
        self.hosts.kill(i);
        fs::remove_dir_all(self.data_dir(i)).expect("remove the old primary's data directory");
        self.hosts.boot(i);
        self.clone_standby(i, new).await;
    }

    /// `repmgrd` notices a switchover only at its next reconnection attempt. If the new primary
    /// fails before that, it promotes no standby.
    async fn is_ready_for_failover(&self, primary: usize) -> bool {
        let primary_id = (primary + 1).to_string();
        for i in 0..SERVERS {
            let (sql, expected) = match i == primary {
                true => ("SELECT count(*) FROM repmgr.nodes WHERE active", "3"),
                false => ("SELECT repmgr.get_upstream_node_id()", primary_id.as_str()),
            };
            let Some(conn) = superuser(&self.hosts.socket(i), "repmgr").await else {
                return false;
            };
            if query_value(&conn, sql).await.as_deref() != Some(expected) {
                return false;
            }
        }
        true
    }

    /// The command runs on the standby to be promoted.
    async fn switch_over(&self, primary: usize) {
        let next = (primary + 1) % SERVERS;
        run(self.repmgr(next, &["standby", "switchover", "--siblings-follow"])).await;
    }
}
