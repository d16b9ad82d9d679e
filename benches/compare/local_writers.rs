//! One client per host that writes whenever the host's own PostgreSQL accepts writes.
//!
//! It represents applications that can still reach a partitioned primary. This shows how long a
//! split brain lasts and which acknowledged writes are lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_bench::outcome::WrittenRow;
use quorate_bench::pause_for;
use quorate_bench::system::{query_value, superuser};
use quorate_harness::Endpoint;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Delay between two inserts.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout of an insert. A synchronous primary without standbys never responds.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Distance between the first row IDs of two clients.
const ID_STRIDE: i64 = 1_000_000_000;

/// The host-local clients. Dropping this stops them.
pub struct LocalWriters {
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<Vec<WrittenRow>>>,
}

impl LocalWriters {
    /// Starts a client for each of these sockets.
    pub fn start(sockets: Vec<Endpoint>) -> LocalWriters {
        let stop = Arc::new(AtomicBool::new(false));
        let client =
            |(i, socket)| tokio::spawn(write(socket, (i as i64 + 1) * ID_STRIDE, stop.clone()));
        let clients = sockets.into_iter().enumerate().map(client).collect();
        LocalWriters { stop, clients }
    }

    /// Stops the clients. Returns the rows that each server acknowledged, oldest first.
    pub async fn stop(mut self) -> Vec<Vec<WrittenRow>> {
        self.stop.store(true, Ordering::SeqCst);
        let mut all = Vec::new();
        for client in std::mem::take(&mut self.clients) {
            all.push(client.await.expect("the task did not panic"));
        }
        all
    }
}

impl Drop for LocalWriters {
    fn drop(&mut self) {
        self.clients.iter().for_each(JoinHandle::abort);
    }
}

async fn write(socket: Endpoint, first: i64, stop: Arc<AtomicBool>) -> Vec<WrittenRow> {
    let (mut rows, mut cached_conn) = (Vec::new(), None);
    for id in first.. {
        pause_for(WRITE_INTERVAL).await;
        if stop.load(Ordering::SeqCst) {
            break;
        }
        let conn = match cached_conn.take() {
            Some(conn) => conn,
            None => match superuser(&socket, "postgres").await {
                Some(conn) => conn,
                None => continue,
            },
        };
        match query_value(&conn, "SELECT pg_is_in_recovery()").await.as_deref() {
            Some("f") => {}
            Some(_) => {
                cached_conn = Some(conn);
                continue;
            }
            None => continue,
        }
        let started = Instant::now();
        let result =
            timeout(WRITE_TIMEOUT, conn.rows(&format!("INSERT INTO probe VALUES ({id})"))).await;
        // A notice means that the wait for a standby was canceled, which is not an acknowledgment.
        if matches!(result, Ok(Ok(_))) && conn.take_notices().is_empty() {
            rows.push(WrittenRow { id, started, ended: Instant::now() });
            cached_conn = Some(conn);
        }
    }
    rows
}
