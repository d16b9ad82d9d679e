//! Sets up Patroni and etcd on the same three hosts, following the example in Patroni's repository.

use std::time::Duration;

use quorate_bench::{machine, rest};
use quorate_harness::{SOON, SUPERUSER_PASSWORD, until};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::etcd::{self, Client, Member};
use crate::hosts::{Hosts, PORT, run};
use crate::system::{SERVERS, System};

/// Port of Patroni's REST API.
const API: u16 = 8008;
/// Name of the cluster.
const SCOPE: &str = "compare";

/// Patroni and etcd on each of three hosts.
pub struct Patroni {
    hosts: Hosts,
    etcd: Vec<Member>,
    /// Interval of Patroni's main loop.
    loop_wait: Duration,
}

impl Patroni {
    /// Starts Patroni on three hosts, with its default timing or the shortest that it accepts.
    pub async fn set_up(hosts: Hosts, fast: bool) -> Patroni {
        let etcd = (0..SERVERS).map(|i| Member::new(Hosts::address(i), 2379, 2380)).collect();
        let loop_wait = Duration::from_secs(if fast { 1 } else { 10 });
        let patroni = Patroni { hosts, etcd, loop_wait };
        (0..SERVERS).for_each(|i| patroni.serve_etcd(i));
        // Wait for etcd first, because Patroni would retry only after five seconds.
        until("etcd has a leader", SOON, || async {
            let mut client = Client::connect(&patroni.etcd[0]).await?;
            client.put(1).await.ok()
        })
        .await;
        for i in 0..SERVERS {
            let text = configuration(&patroni.hosts, i, fast).to_string();
            patroni.hosts.write(i, "patroni.yml", &text);
            patroni.serve_patroni(i);
        }
        patroni
    }

    fn serve_etcd(&self, i: usize) {
        let mut command = self.hosts.command(i, "etcd");
        command.args(etcd::arguments(&self.etcd, i, &self.hosts.place(i).join("etcd")));
        self.hosts.serve(i, "etcd", command);
    }

    fn serve_patroni(&self, i: usize) {
        let mut command = self.hosts.command(i, "patroni");
        command.arg(self.hosts.place(i).join("patroni.yml"));
        self.hosts.serve(i, "patroni", command);
    }

    /// Checks whether a host other than `primary` is a synchronous standby, and so eligible for
    /// failover.
    async fn has_synchronous(&self, primary: usize) -> bool {
        let mut found = false;
        for i in 0..SERVERS {
            found |= i != primary && self.says(i, "sync").await;
        }
        found
    }

    /// Checks whether the given REST endpoint on host `i` returns 200.
    async fn says(&self, i: usize, question: &str) -> bool {
        let ask = async {
            let mut stream = TcpStream::connect((Hosts::address(i), API)).await.ok()?;
            let request = format!("GET /{question} HTTP/1.0\r\n\r\n");
            stream.write_all(request.as_bytes()).await.ok()?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.ok()?;
            answer.split(' ').nth(1).map(|code| code == "200")
        };
        matches!(timeout(Duration::from_secs(2), ask).await, Ok(Some(true)))
    }
}

/// Returns the contents of Patroni's configuration file. JSON is valid YAML.
fn configuration(hosts: &Hosts, i: usize, fast: bool) -> Value {
    let address = Hosts::address(i);
    let etcd: Vec<String> = (0..SERVERS).map(|i| format!("{}:2379", Hosts::address(i))).collect();
    let mut cluster = json!({
        "ttl": 30, "loop_wait": 10, "retry_timeout": 10, "maximum_lag_on_failover": 1_048_576,
        "synchronous_mode": true,
        "postgresql": {
            "use_pg_rewind": true,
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
        cluster["postgresql"]["parameters"] = json!({ "wal_retrieve_retry_interval": "100ms" });
    }
    json!({
        "scope": SCOPE,
        "name": Hosts::name(i),
        "restapi": {
            "listen": format!("{address}:{API}"), "connect_address": format!("{address}:{API}"),
        },
        "etcd3": { "hosts": etcd },
        "bootstrap": {
            "dcs": cluster,
            "initdb": [{ "encoding": "UTF8" }, "data-checksums"],
        },
        "postgresql": {
            "listen": format!("{address}:{PORT}"), "connect_address": format!("{address}:{PORT}"),
            "data_dir": hosts.place(i).join("data"),
            "bin_dir": machine::postgres_bin(),
            "pgpass": hosts.place(i).join("pgpass"),
            "authentication": {
                "superuser": { "username": "postgres", "password": SUPERUSER_PASSWORD },
                "replication": { "username": "replicator", "password": "a-standby" },
                "rewind": { "username": "rewind_user", "password": "a-rewind" },
            },
        },
    })
}

impl System for Patroni {
    fn hosts(&self) -> &Hosts {
        &self.hosts
    }

    fn serve(&self, i: usize) {
        self.serve_etcd(i);
        self.serve_patroni(i);
    }

    /// Only a standby that Patroni considers synchronous can be promoted. As with Quorate, the etcd
    /// leader must be on another host: a new leader would extend the failed primary's lease.
    async fn is_prepared(&self, primary: usize) -> bool {
        if !self.has_synchronous(primary).await {
            return false;
        }
        etcd::lead_elsewhere(&self.etcd, primary).await;
        // After one loop, a new etcd leader has renewed the lease, and a restarted primary has
        // retracted its stale synchronous standby.
        rest(self.loop_wait).await;
        self.has_synchronous(primary).await
    }

    async fn switch_over(&self, primary: usize) {
        let mut command = self.hosts.command(primary, "patronictl");
        command.arg("-c").arg(self.hosts.place(primary).join("patroni.yml"));
        command.args(["switchover", SCOPE, "--force"]);
        run(command).await;
    }
}
