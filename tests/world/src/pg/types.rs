//! Basic types of the PostgreSQL model: IDs, latencies, disk faults, errors and output events.

use std::time::Duration;

use quorate_types::{BootTime, Timeline};

use super::replication_protocol::{ReplicationHello, ReplicationMessage};

/// ID of a server process. Never reused.
pub type Pid = u64;

/// Client-chosen ID that matches a response to its request.
pub type Ticket = u64;

/// ID of a replication connection, unique within the world.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnId {
    /// Number of the server that opened the connection.
    pub initiator: u32,
    /// Sequence number among that server's connections.
    pub number: u64,
}

/// A uniformly distributed range of durations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DurationRange {
    pub min: Duration,
    pub max: Duration,
}

impl DurationRange {
    /// Creates a range from bounds in milliseconds.
    pub const fn millis(min: u64, max: u64) -> Self {
        Self { min: Duration::from_millis(min), max: Duration::from_millis(max) }
    }

    /// Creates a range from bounds in microseconds.
    pub const fn micros(min: u64, max: u64) -> Self {
        Self { min: Duration::from_micros(min), max: Duration::from_micros(max) }
    }
}

/// Durations of a server's operations. All default to zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Latencies {
    /// From postmaster start to the start of recovery.
    pub start: DurationRange,
    /// Replay of the existing WAL at startup.
    pub recover: DurationRange,
    /// From a reload until the postmaster has read the files, and again until each process has.
    pub reload: DurationRange,
    /// Flushing WAL to disk.
    pub fsync: DurationRange,
    /// From the flush of a record on a standby to its replay.
    pub apply: DurationRange,
    /// A requested checkpoint.
    pub checkpoint: DurationRange,
    /// A spread checkpoint that no session waits for.
    pub spread: DurationRange,
    /// Each of the two steps of a promotion.
    pub promote: DurationRange,
    /// From the shutdown signal to the shutdown checkpoint.
    pub stop: DurationRange,
    /// Time for which a process survives after its postmaster is killed.
    pub orphan: DurationRange,
}

/// A server's random number generator (splitmix64).
#[derive(Debug, Clone)]
pub struct ServerRng(u64);

impl ServerRng {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random duration within the range.
    pub fn duration_in(&mut self, range: DurationRange) -> Duration {
        let width = range.max.saturating_sub(range.min).as_nanos() as u64;
        if width == 0 {
            return range.min;
        }
        range.min + Duration::from_nanos(self.next_u64() % (width + 1))
    }
}

/// Fault state of the disk under a data directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskFaults {
    /// The disk does not respond.
    pub hung: bool,
    /// The disk reports flushes that it did not perform.
    pub fake_sync: bool,
    /// The disk has no free space.
    pub full: bool,
    /// Every write fails.
    pub fails: bool,
    /// Extra duration of each flush.
    pub extra_flush_time: Duration,
}

impl DiskFaults {
    /// Returns the server's error message if writes currently fail.
    pub(super) fn write_error(&self) -> Option<&'static str> {
        match (self.full, self.fails) {
            (true, _) => Some(NO_SPACE),
            (false, true) => Some("could not fsync file: Input/output error"),
            (false, false) => None,
        }
    }
}

/// Error message for a full disk.
pub const NO_SPACE: &str = "could not write to file: No space left on device";

/// The processes of a server that are suspended with SIGSTOP.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoppedProcesses {
    /// Every process.
    pub all: bool,
    /// The postmaster. Nothing is started or reloaded.
    pub postmaster: bool,
    /// The checkpointer.
    pub checkpointer: bool,
    /// The walwriter. WAL that no session waits for stays unflushed.
    pub walwriter: bool,
    /// The walreceiver. Incoming messages stay unread.
    pub receiver: bool,
}

/// Result of a client request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestOutcome {
    /// Completed without a warning.
    Acknowledged,
    /// Committed locally, with a warning that the wait for standbys was canceled. The commit may be
    /// lost.
    AckedWithWarning,
    /// Not executed.
    Refused(ServerError),
    /// The connection was lost, so the outcome is unknown.
    Lost,
}

/// Reason why a server rejects a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ServerError {
    #[error("connection refused")]
    NotRunning,
    /// The processes that would respond are suspended or wait for a lock, so no response arrives.
    #[error("no answer")]
    Unresponsive,
    /// The server is starting or has not reached consistency.
    #[error("the database system is starting up")]
    Starting,
    #[error("the database system is shutting down")]
    ShuttingDown,
    #[error("cannot execute INSERT in a read-only transaction")]
    ReadOnly,
    #[error("the connection is closed")]
    NoSession,
    #[error("another command is already in progress")]
    Busy,
    #[error("recovery is not in progress")]
    NotInRecovery,
    /// A slot with this name already exists.
    #[error("it already exists")]
    Exists,
    /// No slot has this name.
    #[error("it does not exist")]
    Missing,
    /// The slot is in use by a process.
    #[error("it is in use")]
    InUse,
}

/// Output event of a server.
#[derive(Debug, Clone)]
pub enum ServerEvent {
    /// The server opens a replication connection.
    Connect {
        conn: ConnId,
        address: String,
        /// The first message on the connection.
        hello: ReplicationHello,
    },
    /// The server sends a message on a replication connection.
    Send { conn: ConnId, wire: ReplicationMessage },
    /// The server's end of a connection closed. The kernel notifies the peer.
    Close { conn: ConnId },
    /// A request completed, or its connection broke.
    Answered { ticket: Ticket, outcome: RequestOutcome },
    /// The server terminated a session.
    SessionEnded { session: Pid },
    /// The postmaster has exited.
    PostmasterExited {
        /// Human-readable cause.
        cause: String,
    },
    /// All processes of the server have exited.
    AllExited,
    /// A commit stopped waiting for standbys. Its rows are now visible.
    SyncWaitCanceled { rows: Vec<u64> },
    /// A standby started streaming from its upstream.
    StreamingStarted { timeline: Timeline },
    /// A server log message.
    Log { text: String },
}

/// Machine environment shared by all processes of a server.
#[derive(Debug, Clone)]
pub struct ServerEnv {
    /// The server's number.
    pub number: u32,
    pub latencies: Latencies,
    pub rng: ServerRng,
    pub disk: DiskFaults,
    /// Limit of the replay rate.
    pub replay_bytes_per_s: Option<u64>,
    /// Output events not yet collected.
    pub events: Vec<ServerEvent>,
    /// Number of connection IDs allocated so far.
    pub(super) conns: u64,
    pub(super) pids: u64,
}

impl ServerEnv {
    pub(super) fn new(number: u32, seed: u64) -> Self {
        Self {
            number,
            latencies: Latencies::default(),
            rng: ServerRng::new(seed),
            disk: DiskFaults::default(),
            replay_bytes_per_s: None,
            events: Vec::new(),
            conns: 0,
            pids: 0,
        }
    }

    pub(super) fn next_pid(&mut self) -> Pid {
        self.pids += 1;
        self.pids
    }

    pub(super) fn next_conn(&mut self) -> ConnId {
        self.conns += 1;
        ConnId { initiator: self.number, number: self.conns }
    }

    pub(super) fn log(&mut self, text: impl Into<String>) {
        self.events.push(ServerEvent::Log { text: text.into() });
    }

    pub(super) fn respond(&mut self, ticket: Ticket, outcome: RequestOutcome) {
        self.events.push(ServerEvent::Answered { ticket, outcome });
    }

    pub(super) fn send(&mut self, conn: ConnId, message: ReplicationMessage) {
        self.events.push(ServerEvent::Send { conn, wire: message });
    }

    /// Returns a random completion time for work that starts now.
    pub(super) fn after(&mut self, now: BootTime, range: DurationRange) -> BootTime {
        now.plus(self.rng.duration_in(range))
    }
}
