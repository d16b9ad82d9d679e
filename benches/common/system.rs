//! The interface that each compared high-availability system implements.

use std::path::PathBuf;
use std::time::Duration;

use quorate_harness::{Conn, Endpoint, SUPERUSER_PASSWORD, until};
use tokio::time::timeout;
use tokio_postgres::Config;

use crate::hosts::{PORT, VirtualHosts};

/// Number of hosts that run PostgreSQL.
pub const SERVERS: usize = 3;
/// Maximum time for a system to stabilize or recover.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(240);
/// Timeout for a response from a server that may be down.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Endpoints and data directory of one PostgreSQL server.
pub struct ServerLocation {
    /// TCP endpoint, for clients on other hosts.
    pub address: Endpoint,
    /// Unix socket directory, for clients on the same host.
    pub socket: Endpoint,
    pub data_dir: PathBuf,
}

/// Three PostgreSQL servers managed by a high-availability system.
#[allow(async_fn_in_trait, reason = "each system is driven by the thread of its network namespace")]
pub trait HaSystem {
    fn hosts(&self) -> &VirtualHosts;

    /// Returns the PostgreSQL server of host `i`.
    fn server(&self, i: usize) -> ServerLocation {
        let address = Endpoint { host: VirtualHosts::address(i), port: PORT };
        let hosts = self.hosts();
        ServerLocation {
            address,
            socket: hosts.socket(i),
            data_dir: hosts.host_dir(i).join("data"),
        }
    }

    /// Starts the services that host `i` runs at boot.
    fn start_services(&self, i: usize);

    /// Performs the manual steps that the system documents for rejoining host `i` after a failover.
    async fn rejoin(&self, _i: usize) {}

    /// Checks whether the system is ready to lose `primary`. Called only while the standbys are
    /// streaming.
    async fn is_ready_for_failover(&self, primary: usize) -> bool;

    /// Makes one step toward having the consensus leader and the primary on the same host.
    async fn colocate_leader(&self, _primary: usize) {}

    /// Checks whether the consensus leader, if the system has one, is on host `i`.
    async fn is_leader_on(&self, _i: usize) -> bool {
        false
    }

    /// Switches over from host `primary` with the system's own command.
    async fn switch_over(&self, primary: usize);
}

/// Connects to a database as the superuser, over a Unix socket.
pub async fn superuser(socket: &Endpoint, database: &str) -> Option<Conn> {
    let mut config = Config::new();
    config.host_path(&socket.host).port(socket.port).user("postgres").dbname(database);
    config.password(SUPERUSER_PASSWORD).application_name("superuser");
    timeout(RESPONSE_TIMEOUT, Conn::open(&config)).await.ok()?.ok()
}

/// Returns the first column of a query's first row, or `None` on an error or after one second.
pub async fn query_value(conn: &Conn, sql: &str) -> Option<String> {
    let rows = timeout(RESPONSE_TIMEOUT, conn.rows(sql)).await.ok()?.ok()?;
    rows.into_iter().next()?.into_iter().next()
}

/// Query for the timeline ID of a primary. It returns no row on a standby.
const TIMELINE_SQL: &str = "SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int \
                        WHERE NOT pg_is_in_recovery()";

/// Returns the index of the primary's host and a connection to it. Of two primaries, it picks the
/// one promoted last.
pub async fn primary(system: &impl HaSystem) -> Option<(usize, Conn)> {
    let mut newest: Option<(Option<u32>, usize, Conn)> = None;
    for i in 0..SERVERS {
        let Some(conn) = superuser(&system.server(i).socket, "postgres").await else { continue };
        let timeline = query_value(&conn, TIMELINE_SQL).await.and_then(|t| t.parse::<u32>().ok());
        if timeline > newest.as_ref().and_then(|(timeline, ..)| *timeline) {
            newest = Some((timeline, i, conn));
        }
    }
    newest.map(|(_, i, conn)| (i, conn))
}

/// Waits until all standbys stream from one primary and the system is ready for a failover.
pub async fn wait_until_stable(system: &impl HaSystem) -> (usize, Conn) {
    let streaming = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' \
                     AND application_name !~ 'basebackup'";
    until("two standbys are streaming and failover is possible", RECOVERY_TIMEOUT, || async {
        let (i, conn) = primary(system).await?;
        let standbys = query_value(&conn, streaming).await?.parse::<usize>().ok()?;
        (standbys == SERVERS - 1 && system.is_ready_for_failover(i).await).then_some((i, conn))
    })
    .await
}
