//! Basic types of the PostgreSQL model: IDs, latencies, disk faults, errors and output events.

use std::time::Duration;

use quorate_types::{BootTime, Timeline};

use super::stream::{Hello, Wire};

/// ID of a server process. Never reused.
pub type Pid = u64;

/// Client-chosen ID that matches a response to its request.
pub type Ticket = u64;

/// ID of a replication connection, unique within the world.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Conn {
    /// Number of the server that opened the connection.
    pub dialler: u32,
    /// Sequence number among that server's connections.
    pub number: u64,
}

/// A uniformly distributed range of durations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Span {
    pub least: Duration,
    pub most: Duration,
}

impl Span {
    /// Creates a range from bounds in milliseconds.
    pub const fn millis(least: u64, most: u64) -> Self {
        Self { least: Duration::from_millis(least), most: Duration::from_millis(most) }
    }

    /// Creates a range from bounds in microseconds.
    pub const fn micros(least: u64, most: u64) -> Self {
        Self { least: Duration::from_micros(least), most: Duration::from_micros(most) }
    }
}

/// Durations of a server's operations. All default to zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pace {
    /// From postmaster start to the start of recovery.
    pub start: Span,
    /// Replay of the existing WAL at startup.
    pub recover: Span,
    /// From a reload until the postmaster has read the files, and again until each process has.
    pub reload: Span,
    /// Flushing WAL to disk.
    pub fsync: Span,
    /// From the flush of a record on a standby to its replay.
    pub apply: Span,
    /// A requested checkpoint.
    pub checkpoint: Span,
    /// A spread checkpoint that no session waits for.
    pub spread: Span,
    /// Each of the two steps of a promotion.
    pub promote: Span,
    /// From the shutdown signal to the shutdown checkpoint.
    pub stop: Span,
    /// Time for which a process survives after its postmaster is killed.
    pub orphan: Span,
}

/// A server's random number generator (splitmix64).
#[derive(Debug, Clone)]
pub struct Dice(u64);

impl Dice {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub fn roll(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random duration within the range.
    pub fn within(&mut self, span: Span) -> Duration {
        let room = span.most.saturating_sub(span.least).as_nanos() as u64;
        if room == 0 {
            return span.least;
        }
        span.least + Duration::from_nanos(self.roll() % (room + 1))
    }
}

/// Fault state of the disk under a data directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Disk {
    /// The disk does not respond.
    pub hung: bool,
    /// The disk reports flushes that it did not perform.
    pub lies: bool,
    /// The disk has no free space.
    pub full: bool,
    /// Every write fails.
    pub fails: bool,
    /// Extra duration of each flush.
    pub slower: Duration,
}

impl Disk {
    /// Returns the server's error message if writes currently fail.
    pub(super) fn refuses(&self) -> Option<&'static str> {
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
pub struct Stopped {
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
pub enum Outcome {
    /// Completed without a warning.
    Acknowledged,
    /// Committed locally, with a warning that the wait for standbys was canceled. The commit may be
    /// lost.
    AckedWithWarning,
    /// Not executed.
    Refused(Refused),
    /// The connection was lost, so the outcome is unknown.
    Lost,
}

/// Reason why a server rejects a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    #[error("connection refused")]
    NotRunning,
    /// The processes that would respond are suspended, so no response ever arrives.
    #[error("no answer")]
    Silent,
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
pub enum Event {
    /// The server opens a replication connection.
    Dial {
        conn: Conn,
        address: String,
        /// The first message on the connection.
        hello: Hello,
    },
    /// The server sends a message on a replication connection.
    Send { conn: Conn, wire: Wire },
    /// The server's end of a connection closed. The kernel notifies the peer.
    Close { conn: Conn },
    /// A request completed, or its connection broke.
    Answered { ticket: Ticket, outcome: Outcome },
    /// The server terminated a session.
    SessionEnded { session: Pid },
    /// The postmaster has exited.
    Ended {
        /// Human-readable cause.
        how: String,
    },
    /// All processes of the server have exited.
    Empty,
    /// A commit stopped waiting for standbys. Its rows are now visible.
    GivenUp { rows: Vec<u64> },
    /// A standby started streaming from its upstream.
    Streams { timeline: Timeline },
    /// A server log message.
    Said { text: String },
}

/// Machine environment shared by all processes of a server.
#[derive(Debug, Clone)]
pub struct Env {
    /// The server's number.
    pub number: u32,
    pub pace: Pace,
    pub dice: Dice,
    pub disk: Disk,
    /// Output events not yet collected.
    pub out: Vec<Event>,
    /// Number of connection IDs allocated so far.
    pub(super) conns: u64,
    pub(super) pids: u64,
}

impl Env {
    pub(super) fn new(number: u32, seed: u64) -> Self {
        Self {
            number,
            pace: Pace::default(),
            dice: Dice::new(seed),
            disk: Disk::default(),
            out: Vec::new(),
            conns: 0,
            pids: 0,
        }
    }

    pub(super) fn pid(&mut self) -> Pid {
        self.pids += 1;
        self.pids
    }

    pub(super) fn conn(&mut self) -> Conn {
        self.conns += 1;
        Conn { dialler: self.number, number: self.conns }
    }

    pub(super) fn say(&mut self, text: impl Into<String>) {
        self.out.push(Event::Said { text: text.into() });
    }

    pub(super) fn answer(&mut self, ticket: Ticket, outcome: Outcome) {
        self.out.push(Event::Answered { ticket, outcome });
    }

    pub(super) fn send(&mut self, conn: Conn, wire: Wire) {
        self.out.push(Event::Send { conn, wire });
    }

    /// Returns a random completion time for work that starts now.
    pub(super) fn after(&mut self, now: BootTime, span: Span) -> BootTime {
        now.plus(self.dice.within(span))
    }
}
