//! A client on each host, which writes whenever the PostgreSQL of its own host takes writes.
//!
//! It stands for programs that a cut off primary still reaches. So it shows for how long two servers acknowledge
//! writes, and what is lost of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_bench::outcome::Written;
use quorate_bench::rest;
use quorate_harness::Endpoint;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::system::{ask, superuser};

/// How long it waits for the next row.
const PAUSE: Duration = Duration::from_millis(50);
/// After this it gives up on a row: a synchronous primary without standbys does not answer.
const GIVE_UP: Duration = Duration::from_secs(2);
/// Between the first rows of two clients.
const APART: i64 = 1_000_000_000;

/// The clients. Dropping them ends them.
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

    /// Ends them. Returns the rows that each server acknowledged, oldest first.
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
        // A notice says that the wait for a standby was cancelled: that is no acknowledgement.
        if matches!(answer, Ok(Ok(_))) && conn.take_notices().is_empty() {
            rows.push(Written { id, begun, ended: Instant::now() });
            held = Some(conn);
        }
    }
    rows
}
