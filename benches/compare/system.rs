//! What is compared, and what every system has to be able to do for it.

use std::path::PathBuf;
use std::time::Duration;

use quorate_harness::{Conn, Endpoint, SUPERUSER_PASSWORD, until};
use tokio::time::timeout;
use tokio_postgres::Config;

use crate::hosts::{Hosts, PORT};

/// How many hosts have a PostgreSQL.
pub const SERVERS: usize = 3;
/// Longest wait for a system to come to rest, or back.
pub const PATIENCE: Duration = Duration::from_secs(240);
/// Longest wait for an answer of a server that may be gone.
const ANSWER: Duration = Duration::from_secs(1);

/// Where one PostgreSQL is.
pub struct Server {
    /// For clients on other hosts.
    pub address: Endpoint,
    /// For clients on its own host: the directory of its socket.
    pub socket: Endpoint,
    /// Its data.
    pub data_dir: PathBuf,
}

/// Three PostgreSQL that something watches over.
pub trait System {
    /// Their hosts.
    fn hosts(&self) -> &Hosts;

    /// The PostgreSQL of host `i`.
    fn server(&self, i: usize) -> Server {
        let address = Endpoint { host: Hosts::address(i), port: PORT };
        let hosts = self.hosts();
        Server { address, socket: hosts.socket(i), data_dir: hosts.place(i).join("data") }
    }

    /// Starts what starts with host `i`.
    fn serve(&self, i: usize);

    /// Does what a person has to do, by the manual, after host `i` lost the primary's role in a failover.
    async fn bring_back(&self, _i: usize) {}

    /// Whether it is prepared for the loss of this primary. Its standbys stream.
    async fn is_prepared(&self, primary: usize) -> bool;

    /// Moves the primary from host `primary` to another by the system's own command.
    async fn switch_over(&self, primary: usize);
}

/// The superuser in a database, through a socket.
pub async fn superuser(socket: &Endpoint, database: &str) -> Option<Conn> {
    let mut config = Config::new();
    config.host_path(&socket.host).port(socket.port).user("postgres").dbname(database);
    config.password(SUPERUSER_PASSWORD).application_name("superuser");
    timeout(ANSWER, Conn::open(&config)).await.ok()?.ok()
}

/// What one query answers within a second: the first column of the first row.
pub async fn ask(conn: &Conn, sql: &str) -> Option<String> {
    let rows = timeout(ANSWER, conn.rows(sql)).await.ok()?.ok()?;
    rows.into_iter().next()?.into_iter().next()
}

/// The timeline of a server that takes writes.
const TIMELINE: &str = "SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int \
                        WHERE NOT pg_is_in_recovery()";

/// The host whose PostgreSQL takes writes, with a connection to it. Of two it is the one that was promoted last.
pub async fn primary(system: &impl System) -> Option<(usize, Conn)> {
    let mut newest: Option<(Option<u32>, usize, Conn)> = None;
    for i in 0..SERVERS {
        let Some(conn) = superuser(&system.server(i).socket, "postgres").await else { continue };
        let timeline = ask(&conn, TIMELINE).await.and_then(|t| t.parse::<u32>().ok());
        if timeline > newest.as_ref().and_then(|(timeline, ..)| *timeline) {
            newest = Some((timeline, i, conn));
        }
    }
    newest.map(|(_, i, conn)| (i, conn))
}

/// Waits until all standbys stream from one primary, and the system is prepared to lose it.
pub async fn settled(system: &impl System) -> (usize, Conn) {
    let streaming = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' \
                     AND application_name !~ 'basebackup'";
    until("two standbys stream, and the system is prepared", PATIENCE, || async {
        let (i, conn) = primary(system).await?;
        let standbys = ask(&conn, streaming).await?.parse::<usize>().ok()?;
        (standbys == SERVERS - 1 && system.is_prepared(i).await).then_some((i, conn))
    })
    .await
}
