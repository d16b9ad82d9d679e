//! A cluster that resembles production, for benchmarks and campaigns.
//!
//! It has many tables, views and functions, pooled clients that write steadily, a periodic bulk
//! load, a long report on one standby, a logical subscriber and backups.

pub mod workload;

use std::time::Duration;

use tempfile::TempDir;

use crate::config::{POOL_PORT, RW_PORT};
use crate::{
    APP_PASSWORD, APP_USER, Cluster, Conn, Endpoint, Node, Options, PrivateNetwork, restored, until,
};

/// Timeout of a step whose duration grows with the data.
pub const DATA_TIMEOUT: Duration = Duration::from_secs(600);
pub const MAX_CONNECTIONS: u32 = 300;
/// Each table has about 5 MB.
const ROWS_PER_TABLE: u32 = 20_000;

/// Size of a [`ProductionCluster`], in percent of 1,000 tables (5 GB) and 500 clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scale(pub u32);

impl Scale {
    fn of(self, full: u32) -> u32 {
        (full / 100 * self.0).max(1)
    }

    pub fn tables(self) -> u32 {
        self.of(1000)
    }

    pub fn clients(self) -> u32 {
        self.of(500)
    }

    pub fn shared_buffers_mb(self) -> u32 {
        self.of(500).max(Options::default().shared_buffers_mb)
    }

    /// Returns the number of rows in one bulk load.
    pub fn bulk_rows(self) -> u32 {
        self.of(5_000_000)
    }
}

/// A loaded cluster with its workload running.
pub struct ProductionCluster {
    pub workload: workload::Workload,
    subscriber: Cluster,
    pub cluster: Cluster,
    _repository: TempDir,
}

impl ProductionCluster {
    /// Starts one node on each host of `network`, loads the data and starts the workload.
    pub async fn start(network: PrivateNetwork, mut options: Options, scale: Scale) -> Self {
        let repository = restored::repository_dir();
        options.proxies = true;
        options.cluster.insert(0, "failover_slots = true".to_owned());
        options.parameters.push("wal_level = \"logical\"".to_owned());
        options.member.push(restored::backup_section(repository.path(), 24));
        options.max_connections = MAX_CONNECTIONS;
        options.shared_buffers_mb = scale.shared_buffers_mb();
        let cluster = Cluster::start_on("production", network, &options).await;
        let primary = cluster.superuser(cluster.primary().await.index).await;
        create_schema(&primary, scale).await;
        let subscriber = subscribe(&cluster, &primary).await;
        let pool = |node: &Node| Endpoint { host: node.host.clone(), port: POOL_PORT };
        let pools = cluster.nodes.iter().map(pool).collect();
        let workload = workload::start(pools, cluster.standbys().await[0].sql(), scale);
        await_slot_copies(&cluster).await;
        let fixture = Self { workload, subscriber, cluster, _repository: repository };
        let has_orders = "SELECT count(*) > 0 FROM orders";
        fixture.subscriber.wait_for_result(&fixture.subscriber.nodes[0], has_orders, "t").await;
        fixture
    }

    /// Stops the workload, and waits until the subscriber has exactly the rows of `primary`.
    pub async fn verify_subscriber(&mut self, primary: &Conn) {
        self.workload.stop().await;
        let subscriber = self.subscriber.superuser(0).await;
        let sql = "SELECT (count(*), sum(id)) FROM orders";
        until("the subscriber has the primary's orders", DATA_TIMEOUT, || async {
            (subscriber.must(sql).await == primary.must(sql).await).then_some(())
        })
        .await;
    }
}

const ORDERS: &str = "CREATE TABLE orders (id bigserial PRIMARY KEY, account int NOT NULL)";

/// Creates and fills the tables, views and functions.
pub async fn create_schema(conn: &Conn, scale: Scale) {
    conn.must(&format!("SET ROLE {APP_USER}; {ORDERS}; CREATE TABLE staging (n int)")).await;
    for i in 0..scale.tables() {
        let sql = format!(
            "CREATE TABLE accounts_{i} AS SELECT id, 0 AS balance, repeat(md5(id::text), 6) AS note
              FROM generate_series(1, {ROWS_PER_TABLE}) id;
             ALTER TABLE accounts_{i} ADD PRIMARY KEY (id);
             CREATE VIEW total_{i} AS SELECT sum(balance) FROM accounts_{i};
             CREATE FUNCTION place_order_{i}(int) RETURNS void LANGUAGE plpgsql AS 'BEGIN
              UPDATE accounts_{i} SET balance = balance + 1 WHERE id = $1;
              INSERT INTO orders (account) VALUES ($1);
             END'"
        );
        conn.must(&sql).await;
    }
    conn.must("RESET ROLE").await;
}

/// Starts a separate server that subscribes to `orders` through the proxies.
async fn subscribe(cluster: &Cluster, primary: &Conn) -> Cluster {
    let publish = format!(
        "CREATE ROLE subscriber LOGIN REPLICATION PASSWORD '{APP_PASSWORD}';
         CREATE PUBLICATION orders FOR TABLE orders"
    );
    primary.must(&publish).await;
    let options = Options { nodes: 1, control_plane: "subscriber", ..Options::default() };
    let subscriber = Cluster::bootstrap("subscriber", &options).await;
    let hosts: Vec<&str> = cluster.nodes.iter().map(|node| node.host.as_str()).collect();
    let subscribe = format!(
        "CREATE SUBSCRIPTION orders CONNECTION 'host={} port={RW_PORT} dbname=postgres \
         user=subscriber password={APP_PASSWORD}' PUBLICATION orders WITH (copy_data = false)",
        hosts.join(",")
    );
    let conn = subscriber.superuser(0).await;
    conn.must(ORDERS).await;
    conn.must(&subscribe).await;
    subscriber
}

/// Waits until the standbys have the subscriber's slot, for which they may be restarted.
async fn await_slot_copies(cluster: &Cluster) {
    let standbys = cluster.standbys().await;
    // The only standby is not restarted automatically.
    if standbys.len() == 1 {
        return;
    }
    for standby in standbys {
        until("the standby has the logical slot", DATA_TIMEOUT, || async {
            let conn = Conn::open(&crate::superuser(standby)).await.ok()?;
            let sql = "SELECT 1 FROM pg_replication_slots WHERE slot_name = 'orders'";
            conn.rows(sql).await.ok()?.first()?;
            let check = cluster.hactl(&["switchover", "--dry-run", "--to", &standby.member]).await;
            (check.code == 0).then_some(())
        })
        .await;
    }
    cluster.wait_healthy().await;
}
