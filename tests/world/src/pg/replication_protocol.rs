//! Messages of the streaming replication protocol between walreceiver and walsender (PostgreSQL
//! manual, section 55.4).
//!
//! Messages of the real protocol are merged here if nothing can happen between them.

use quorate_types::{Lsn, SystemId, Timeline};

use super::timeline_history::TimelineHistory;
use super::wal::WalRecord;

/// First message of a walreceiver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicationHello {
    /// The standby's `application_name`.
    pub name: String,
    /// The timeline that it is going to request.
    pub timeline: Timeline,
    /// Timelines whose history files it already has.
    pub known_histories: Vec<Timeline>,
}

/// Parameters of `START_REPLICATION`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Start {
    pub slot: Option<String>,
    pub timeline: Timeline,
    /// Start LSN, always at a segment boundary.
    pub from: Lsn,
    /// End LSN and digest of the standby's own WAL on this timeline. A walsender with identical WAL
    /// skips that part, since overwriting it would change nothing.
    pub own_wal_end: Option<(Lsn, u64)>,
    /// Whether `hot_standby_feedback` is on.
    pub feedback: bool,
}

/// A message on a replication connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicationMessage {
    /// From the walsender: its identity, and the history files that the standby lacks.
    Welcome {
        system_id: SystemId,
        /// The server's current timeline.
        timeline: Timeline,
        /// History files, from the requested timeline on.
        histories: Vec<TimelineHistory>,
    },
    /// From the walreceiver: `START_REPLICATION`.
    Start(Start),
    /// From the walsender: an error, after which it closes the connection.
    Refused { reason: String },
    /// From the walsender: WAL data.
    Wal {
        /// Records in LSN order.
        records: Vec<WalRecord>,
        /// LSN up to which WAL has been sent.
        upto: Lsn,
        /// The sender's flush LSN.
        end: Lsn,
    },
    /// From the walsender: the requested timeline has ended.
    EndOfTimeline {
        /// The switch point.
        at: Lsn,
        /// The next timeline.
        next: Timeline,
    },
    /// From the walsender: a keepalive.
    Keepalive {
        /// The sender's flush LSN.
        end: Lsn,
        /// Whether a reply is requested.
        reply: bool,
    },
    /// From the walreceiver: a standby status update.
    Reply {
        write: Lsn,
        flush: Lsn,
        apply: Lsn,
        /// Whether a reply is requested.
        reply: bool,
    },
}
