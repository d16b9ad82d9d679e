//! One client per host that writes whenever the host's own PostgreSQL accepts writes.
//!
//! It represents applications that can still reach a partitioned primary. This shows how long a
//! split brain lasts and which acknowledged writes are lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_bench::outcome::Written;
use quorate_bench::rest;
use quorate_harness::Endpoint;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::system::{ask, superuser};

/// Delay between two inserts.
const PAUSE: Duration = Duration::from_millis(50);
/// Timeout of an insert. A synchronous primary without standbys never responds.
const GIVE_UP: Duration = Duration::from_secs(2);
/// Distance between the first row IDs of two clients.
const APART: i64 = 1_000_000_000;

/// The host-local clients. Dropping this stops them.
pub struct Inside {
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<Vec<Written>>>,
}

impl Inside {
    /// Starts a client for each of these sockets.
    pub fn start(sockets: Vec<Endpoint>) -> Inside {
        let stop = Arc::new(AtomicBool::new(false));
        let client = |(i, at)| tokio::spawn(write(at, (i as i64 + 1) * APART, stop.clone()));
        let clients = sockets.into_iter().enumerate().map(client).collect();
        Inside { stop, clients }
    }

    /// Stops the clients. Returns the rows that each server acknowledged, oldest first.
    pub async fn stop(mut self) -> Vec<Vec<Written>> {
        self.stop.store(true, Ordering::SeqCst);
        let mut all = Vec::new();
        for client in std::mem::take(&mut self.clients) {
            all.push(client.await.expect("no panic"));
        }
        all
    }
}

impl Drop for Inside {
    fn drop(&mut self) {
        self.clients.iter().for_each(JoinHandle::abort);
    }
}

async fn write(at: Endpoint, first: i64, stop: Arc<AtomicBool>) -> Vec<Written> {
    let (mut rows, mut held) = (Vec::new(), None);
    for id in first.. {
        rest(PAUSE).await;
        if stop.load(Ordering::SeqCst) {
            break;
        }
        let conn = match held.take() {
            Some(conn) => conn,
            None => match superuser(&at, "postgres").await {
                Some(conn) => conn,
                None => continue,
            },
        };
        match ask(&conn, "SELECT pg_is_in_recovery()").await.as_deref() {
            Some("f") => {}
            Some(_) => {
                held = Some(conn);
                continue;
            }
            None => continue,
        }
        let begun = Instant::now();
        let answer = timeout(GIVE_UP, conn.rows(&format!("INSERT INTO probe VALUES ({id})"))).await;
        // A notice means that the wait for a standby was canceled, which is not an acknowledgment.
        if matches!(answer, Ok(Ok(_))) && conn.take_notices().is_empty() {
            rows.push(Written { id, begun, ended: Instant::now() });
            held = Some(conn);
        }
    }
    rows
}
