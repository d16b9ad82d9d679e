//! Makes the processes of one proxy act as one service: they share limits and pauses.
//!
//! After a restart or reload, the old process keeps its clients. Processes with a port in common
//! stay connected, and each sends its whole [`ProcessState`] as a line of JSON whenever that
//! changes. No client waits for another process, so a stuck one only keeps what it has.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _};
use std::os::unix::net::UnixStream as StdStream;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_host::clock::boot_now;
use quorate_types::lock::MutexExt;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::pool::{Loads, PauseChange, Pools};
use crate::session::registry::{ClientCounts, SessionRegistry};

/// Interval at which a process publishes its state and applies that of the others.
const SYNC_INTERVAL: Duration = Duration::from_millis(50);
const SYNC_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// Time for which a starting process waits for the state of all others.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum wait for each of them, so that a stuck one does not use up the time of the next.
const JOIN_TIMEOUT_MIN: Duration = Duration::from_millis(100);

/// The state that a process publishes to the others, which may run another version.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct ProcessState {
    /// Start of the process in nanoseconds since boot, which identifies it.
    started: u64,
    clients: ClientCounts,
    servers: Loads,
    pauses: Vec<PauseChange>,
}

/// This process's view of the other processes of its proxy.
pub(crate) struct ProcessGroup {
    started: u64,
    join_deadline: Instant,
    sessions: Arc<SessionRegistry>,
    pools: Arc<Pools>,
    /// Has one receiver for each connection to another process.
    own: watch::Sender<Arc<ProcessState>>,
    others: Mutex<BTreeMap<u64, Arc<ProcessState>>>,
    connected: Notify,
}

impl ProcessGroup {
    pub(crate) fn new(sessions: Arc<SessionRegistry>, pools: Arc<Pools>) -> Arc<Self> {
        Arc::new(Self {
            started: boot_now().as_nanos(),
            join_deadline: Instant::now() + JOIN_TIMEOUT,
            sessions,
            pools,
            own: watch::Sender::default(),
            others: Mutex::default(),
            connected: Notify::new(),
        })
    }

    /// Records that this process no longer accepts clients.
    pub(crate) fn set_replaced(&self) {
        self.pools.is_replaced.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_replaced(&self) -> bool {
        self.pools.is_replaced.load(Ordering::Relaxed)
    }

    /// Applies the state of an older process. It blocks, because no client may be admitted before
    /// the pauses are known. Returns the bytes read, for [`Self::exchange`].
    pub(crate) fn inherit(&self, stream: &StdStream) -> io::Result<Vec<u8>> {
        let remaining = self.join_deadline.saturating_duration_since(Instant::now());
        stream.set_read_timeout(Some(remaining.max(JOIN_TIMEOUT_MIN)))?;
        stream.set_nonblocking(false)?;
        let (mut reader, mut read) = (io::BufReader::new(stream), Vec::new());
        if reader.read_until(b'\n', &mut read).is_ok() && self.receive(&read).is_some() {
            self.sync();
        }
        read.extend(reader.buffer());
        stream.set_nonblocking(true)?;
        Ok(read)
    }

    /// Exchanges state with another process until it exits.
    pub(crate) async fn exchange(self: Arc<Self>, mut stream: UnixStream, unread: Vec<u8>) {
        let ((reader, mut writer), mut own) = (stream.split(), self.own.subscribe());
        self.sync();
        self.connected.notify_one();
        let send = async {
            loop {
                let state = own.borrow_and_update().clone();
                let mut line = serde_json::to_vec(&*state).ok()?;
                line.push(b'\n');
                writer.write_all(&line).await.ok()?;
                own.changed().await.ok()?;
            }
        };
        let mut other = None;
        let receive = async {
            let mut lines = BufReader::new(unread.as_slice().chain(reader)).split(b'\n');
            while let Ok(Some(line)) = lines.next_segment().await {
                other = self.receive(&line).or(other);
            }
            Some(())
        };
        tokio::select! {
            biased;
            ended = receive => ended,
            ended = send => ended,
        };
        self.others.lock_unpoisoned().retain(|started, _| Some(*started) != other);
        self.sync();
    }

    /// Stores the state of another process, and returns its ID.
    fn receive(&self, line: &[u8]) -> Option<u64> {
        let state: ProcessState = serde_json::from_slice(line).ok()?;
        state.pauses.iter().for_each(|change| self.pools.apply_pause(change));
        let started = state.started;
        self.others.lock_unpoisoned().insert(started, Arc::new(state));
        Some(started)
    }

    /// Keeps the limits divided for as long as there are other processes.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.connected.notified().await;
            while self.own.receiver_count() > 0 {
                let started = Instant::now();
                self.sync();
                // With thousands of pools, this must not keep the allocator's lock busy.
                sleep((20 * started.elapsed()).clamp(SYNC_INTERVAL, SYNC_INTERVAL_MAX)).await;
            }
        }
    }

    fn sync(&self) {
        let mut all = self.others.lock_unpoisoned().clone();
        let clients = self.sessions.share_limits(all.values().map(|state| &state.clients));
        // The division uses the published state, which the others have had time to see.
        all.insert(self.started, self.own.borrow().clone());
        let loads = all.values().map(|state| state.servers.clone()).collect();
        let servers = self.pools.share_limits(loads, all.range(..self.started).count());
        let pauses = self.pools.pause_changes();
        let state = ProcessState { started: self.started, clients, servers, pauses };
        if **self.own.borrow() != state {
            self.own.send_replace(Arc::new(state));
        }
    }
}
