//! Clients with session state on all proxy ports, which must see no error during an operation.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use crate::client::{Conn, Endpoint, application};
use crate::cluster::Cluster;
use crate::config::{AUTO_PORT, POOL_PORT, RO_PORT, RW_PORT};
use crate::journal::{Journal, Outcome};
use crate::writer::Writer;

const WRITE_PORTS: [u16; 3] = [RW_PORT, POOL_PORT, AUTO_PORT];
/// Timeout of one statement, including the time for which a proxy holds it.
pub(crate) const HELD_STATEMENT_TIMEOUT: Duration = Duration::from_secs(300);

/// Writers on the three ports that accept writes, and one reader per node on `ro_port`. Nodes
/// without a member get no clients, because their proxies migrate only sessions that use TLS.
pub struct ProxyClients {
    writers: Vec<Writer>,
    readers: Vec<JoinHandle<Result<Duration, String>>>,
    stop_reading: Arc<AtomicBool>,
    journal: Arc<Journal>,
    started: Instant,
}

/// The errors and waits that [`ProxyClients`] saw.
#[derive(Debug)]
pub struct ClientReport {
    pub errors: Vec<String>,
    /// The longest time in which no write was acknowledged.
    pub write_pause: Duration,
    /// The longest duration of a read.
    pub read_pause: Duration,
}

impl ProxyClients {
    /// Starts `writers` writers and the readers. Each runs one statement per `interval`.
    pub async fn start(cluster: &Cluster, writers: usize, interval: Duration) -> ProxyClients {
        let (nodes, journal) = (cluster.member_nodes(), cluster.journal.clone());
        let (started, stop_reading) = (Instant::now(), Arc::new(AtomicBool::new(false)));
        let mut readers = Vec::new();
        for node in nodes {
            let endpoint = Endpoint { host: node.host.clone(), port: RO_PORT };
            let config = application(&[endpoint], false);
            let open = || async { Conn::open(&config).await.ok() };
            let conn = crate::until("a proxy accepts a client", crate::HEAL_TIMEOUT, open).await;
            conn.must("SET app.one = '1'; PREPARE one AS SELECT current_setting('app.one')").await;
            readers.push(tokio::spawn(read(conn, interval, stop_reading.clone())));
        }
        let start = |i: usize| {
            let host = nodes[i / WRITE_PORTS.len() % nodes.len()].host.clone();
            let endpoint = Endpoint { host, port: WRITE_PORTS[i % WRITE_PORTS.len()] };
            Writer::start_uninterrupted(endpoint, interval, journal.clone())
        };
        let writers: Vec<Writer> = (0..writers).map(start).collect();
        cluster.wait_for_rows(3 * writers.len()).await;
        ProxyClients { writers, readers, stop_reading, journal, started }
    }

    pub async fn stop(self) -> ClientReport {
        self.stop_reading.store(true, Ordering::SeqCst);
        futures_util::future::join_all(self.writers.into_iter().map(Writer::stop)).await;
        let entries = self.journal.entries().into_iter().filter(|e| e.started >= self.started);
        let failed = entries.filter(|e| !matches!(e.outcome, Outcome::Acknowledged { .. }));
        let mut errors: Vec<String> = failed.map(|e| format!("write: {:?}", e.outcome)).collect();
        let mut read_pause = Duration::ZERO;
        for reader in self.readers {
            match reader.await.expect("the reader task does not panic") {
                Ok(longest) => read_pause = read_pause.max(longest),
                Err(error) => errors.push(format!("read: {error}")),
            }
        }
        ClientReport { errors, write_pause: self.journal.longest_outage(self.started), read_pause }
    }
}

/// Reads until `stop` is set or a read fails. Returns the duration of the slowest read.
async fn read(conn: Conn, interval: Duration, stop: Arc<AtomicBool>) -> Result<Duration, String> {
    let mut longest = Duration::ZERO;
    while !stop.load(Ordering::SeqCst) {
        let started = Instant::now();
        match tokio::time::timeout(HELD_STATEMENT_TIMEOUT, conn.rows("EXECUTE one")).await {
            Ok(Ok(rows)) if rows == [["1"]] => longest = longest.max(started.elapsed()),
            other => return Err(format!("{other:?}")),
        }
        tokio::time::sleep(interval).await;
    }
    Ok(longest)
}
