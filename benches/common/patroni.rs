//! Sets up Patroni and etcd on the same three hosts, following the example in Patroni's repository.

use std::time::Duration;

use quorate_harness::{STEP_TIMEOUT, SUPERUSER_PASSWORD, until};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::etcd::{self, EtcdClient, EtcdMember};
use crate::hosts::{PORT, VirtualHosts, run};
use crate::other_proxies::{haproxy_config, pgbouncer_config};
use crate::system::{HaSystem, SERVERS};
use crate::{machine, pause_for};

/// Port of Patroni's REST API.
const API_PORT: u16 = 8008;
/// Name of the cluster.
const SCOPE: &str = "compare";

/// Patroni and etcd on each of three hosts.
pub struct Patroni {
    hosts: VirtualHosts,
    etcd: Vec<EtcdMember>,
    /// Interval of Patroni's main loop.
    loop_wait: Duration,
}

impl Patroni {
    /// Starts Patroni on three hosts, with its default timing or the shortest that it accepts.
    pub async fn set_up(hosts: VirtualHosts, fast: bool) -> Patroni {
        Self::set_up_with(hosts, fast, json!({})).await
    }

    /// Like [`Self::set_up`], with an object of PostgreSQL settings.
    pub async fn set_up_with(hosts: VirtualHosts, fast: bool, parameters: Value) -> Patroni {
        let etcd =
            (0..SERVERS).map(|i| EtcdMember::new(VirtualHosts::address(i), 2379, 2380)).collect();
        let loop_wait = Duration::from_secs(if fast { 1 } else { 10 });
        let patroni = Patroni { hosts, etcd, loop_wait };
        (0..SERVERS).for_each(|i| patroni.start_etcd(i));
        // Wait for etcd first, because Patroni would retry only after five seconds.
        until("etcd has a leader", STEP_TIMEOUT, || async {
            let mut client = EtcdClient::connect(&patroni.etcd[0]).await?;
            client.put(1).await.ok()
        })
        .await;
        for i in 0..SERVERS {
            let text = configuration(&patroni.hosts, i, fast, parameters.clone()).to_string();
            patroni.hosts.write(i, "patroni.yml", &text);
            patroni.start_patroni(i);
        }
        patroni
    }

    /// Starts HAProxy on host `i`, and a PgBouncer for one user.
    pub fn start_proxies(&self, i: usize, user: &str, password: &str) {
        let hosts = self.hosts();
        let servers = (0..SERVERS).map(|i| self.server(i).address);
        let mut haproxy = hosts.command(i, "haproxy");
        haproxy.args(["-db", "-f", &hosts.write(i, "haproxy.cfg", &haproxy_config(servers))]);
        hosts.start_service(i, "haproxy", haproxy);
        let users = hosts.write(i, "users", &format!("\"{user}\" \"{password}\"\n"));
        let config = pgbouncer_config(&VirtualHosts::address(i), &users);
        let mut pgbouncer = hosts.command(i, "pgbouncer");
        pgbouncer.arg(hosts.write(i, "pgbouncer.ini", &config));
        hosts.start_service(i, "pgbouncer", pgbouncer);
    }

    fn start_etcd(&self, i: usize) {
        let mut command = self.hosts.command(i, "etcd");
        command.args(etcd::arguments(&self.etcd, i, &self.hosts.host_dir(i).join("etcd")));
        self.hosts.start_service(i, "etcd", command);
    }

    fn start_patroni(&self, i: usize) {
        let mut command = self.hosts.command(i, "patroni");
        command.arg(self.hosts.host_dir(i).join("patroni.yml"));
        self.hosts.start_service(i, "patroni", command);
    }

    /// Checks whether a host other than `primary` is a synchronous standby, and so eligible for
    /// failover.
    async fn has_synchronous(&self, primary: usize) -> bool {
        let mut found = false;
        for i in 0..SERVERS {
            found |= i != primary && self.endpoint_is_ok(i, "sync").await;
        }
        found
    }

    /// Checks whether the given REST endpoint on host `i` returns 200.
    async fn endpoint_is_ok(&self, i: usize, endpoint: &str) -> bool {
        let fetch = async {
            let mut stream = TcpStream::connect((VirtualHosts::address(i), API_PORT)).await.ok()?;
            let request = format!("GET /{endpoint} HTTP/1.0\r\n\r\n");
            stream.write_all(request.as_bytes()).await.ok()?;
            let mut response = String::new();
            stream.read_to_string(&mut response).await.ok()?;
            response.split(' ').nth(1).map(|code| code == "200")
        };
        matches!(timeout(Duration::from_secs(2), fetch).await, Ok(Some(true)))
    }
}

/// Returns the contents of Patroni's configuration file. JSON is valid YAML.
fn configuration(hosts: &VirtualHosts, i: usize, fast: bool, parameters: Value) -> Value {
    let address = VirtualHosts::address(i);
    let etcd: Vec<String> =
        (0..SERVERS).map(|i| format!("{}:2379", VirtualHosts::address(i))).collect();
    let mut cluster = json!({
        "ttl": 30, "loop_wait": 10, "retry_timeout": 10, "maximum_lag_on_failover": 1_048_576,
        "synchronous_mode": true,
        "postgresql": {
            "use_pg_rewind": true,
            "parameters": parameters,
            "pg_hba": [
                "local all all trust",
                "host replication replicator 10.99.0.0/24 scram-sha-256",
                "host all all 10.99.0.0/24 scram-sha-256",
            ],
        },
    });
    if fast {
        // The minimum values that Patroni's validator accepts, and no attempt to restart a crashed
        // primary.
        cluster["ttl"] = json!(20);
        cluster["loop_wait"] = json!(1);
        cluster["retry_timeout"] = json!(3);
        cluster["primary_start_timeout"] = json!(0);
        cluster["postgresql"]["parameters"]["wal_retrieve_retry_interval"] = json!("100ms");
    }
    json!({
        "scope": SCOPE,
        "name": VirtualHosts::name(i),
        "restapi": {
            "listen": format!("{address}:{API_PORT}"), "connect_address": format!("{address}:{API_PORT}"),
        },
        "etcd3": { "hosts": etcd },
        "bootstrap": {
            "dcs": cluster,
            "initdb": [{ "encoding": "UTF8" }, "data-checksums"],
        },
        "postgresql": {
            "listen": format!("{address}:{PORT}"), "connect_address": format!("{address}:{PORT}"),
            "data_dir": hosts.host_dir(i).join("data"),
            "bin_dir": machine::postgres_bin(),
            "pgpass": hosts.host_dir(i).join("pgpass"),
            "authentication": {
                "superuser": { "username": "postgres", "password": SUPERUSER_PASSWORD },
                "replication": { "username": "replicator", "password": "a-standby" },
                "rewind": { "username": "rewind_user", "password": "a-rewind" },
            },
        },
    })
}

impl HaSystem for Patroni {
    fn hosts(&self) -> &VirtualHosts {
        &self.hosts
    }

    fn start_services(&self, i: usize) {
        self.start_etcd(i);
        self.start_patroni(i);
    }

    /// Only a standby that Patroni considers synchronous can be promoted. As with Quorate, the etcd
    /// leader must be on another host: a new leader would extend the failed primary's lease.
    async fn is_ready_for_failover(&self, primary: usize) -> bool {
        if !self.has_synchronous(primary).await {
            return false;
        }
        etcd::move_leader(&self.etcd, primary, (primary + 1) % SERVERS).await;
        // After one loop, a new etcd leader has renewed the lease, and a restarted primary has
        // retracted its stale synchronous standby.
        pause_for(self.loop_wait).await;
        self.has_synchronous(primary).await
    }

    async fn colocate_leader(&self, primary: usize) {
        for other in (0..SERVERS).filter(|i| *i != primary) {
            etcd::move_leader(&self.etcd, other, primary).await;
        }
        // After one loop, Patroni has renewed its lease with the new etcd leader.
        pause_for(self.loop_wait).await;
    }

    async fn is_leader_on(&self, i: usize) -> bool {
        let Some(mut client) = EtcdClient::connect(&self.etcd[i]).await else { return false };
        client.check_leader().await
    }

    async fn switch_over(&self, primary: usize) {
        let mut command = self.hosts.command(primary, "patronictl");
        command.arg("-c").arg(self.hosts.host_dir(primary).join("patroni.yml"));
        command.args(["switchover", SCOPE, "--force"]);
        run(command).await;
    }
}
