//! What a running server shows of itself, as plain values.
//!
//! Owns their types alone: the steps of a change of leadership judge by them, whether PostgreSQL is a
//! real one ([`quorate_postgres::status`] asks it) or a simulated one. What others are told can be serialised,
//! since a simulated network carries bytes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Lsn, SystemId, Timeline};

/// `application_name` of a copy's connections, and its label. No member can have this name, so a copy
/// never counts as a synchronous standby.
pub const COPY_NAME: &str = "quorate copy";
/// What a member of another data centre calls itself. With a blank it is the name of no member here.
pub const FOLLOWER_NAME: &str = "quorate follower";

/// A standby's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StandbyStatus {
    /// Whether it is a standby at all. What follows means little if not.
    pub in_recovery: bool,
    /// Replayed to here.
    pub replay: Option<Lsn>,
    /// Received and flushed to here; `None` when nothing was received since the start.
    pub receive: Option<Lsn>,
    /// Timeline of what is being received.
    pub received_timeline: Option<Timeline>,
    /// Whether a walreceiver process is there, whatever it does.
    pub has_receiver: bool,
    /// What the walreceiver does, such as `streaming`.
    pub receiver_status: Option<String>,
    /// Whether replay is paused.
    pub replay_paused: bool,
    /// What the startup process waits for, such as `RecoveryRetrieveRetryInterval`; `None` when it
    /// works.
    pub startup_wait: Option<String>,
    /// The kind of that wait, such as `Lock`.
    pub startup_wait_type: Option<String>,
    /// The startup process.
    pub startup_pid: Option<i32>,
    /// How far the other side was when it last said so, while a walreceiver runs.
    pub primary_end: Option<Lsn>,
    /// Start of the postmaster, in microseconds since 1970 on the server's clock.
    pub postmaster_start_us: i64,
    /// When the last transaction that was replayed was committed, in microseconds since 1970 on the
    /// clock of the primary that committed it.
    pub replayed_us: Option<i64>,
    /// Timeline of the last checkpoint or restartpoint.
    pub checkpoint_timeline: Timeline,
    /// Newest timeline that the control file knows.
    pub control_timeline: Timeline,
    /// `quorate.role` as this session sees it.
    pub role: Option<String>,
    /// `quorate.epoch` as this session sees it.
    pub epoch: Option<u64>,
}

/// One walsender.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Walsender {
    /// Its process.
    pub pid: i32,
    /// The name that the other side gave. It proves nothing.
    pub application_name: String,
    /// Where the other side is; `None` on this machine.
    pub client_address: Option<String>,
    /// The slot that it holds.
    pub slot: Option<String>,
    /// Whether that slot goes with the connection, as that of a base backup does.
    pub slot_is_temporary: bool,
    /// What it does, such as `streaming` or `backup`.
    pub state: String,
    /// Its start, in microseconds since 1970 on the server's clock.
    pub backend_start_us: i64,
    /// Sent to here.
    pub sent: Option<Lsn>,
    /// Written there to here.
    pub write: Option<Lsn>,
    /// Flushed there to here.
    pub flush: Option<Lsn>,
    /// Replayed there to here.
    pub replay: Option<Lsn>,
    /// `sync_state` as this session computes it.
    pub sync_state: String,
    /// `sync_priority` as the walsender computed it.
    pub sync_priority: i32,
    /// Last message from the other side, in microseconds since 1970 on its clock.
    pub reply_time_us: Option<i64>,
}

impl Walsender {
    /// Whether it streams WAL to somebody who confirms it: base backups and other data centres confirm nothing.
    pub fn confirms(&self) -> bool {
        let backup = self.state == "backup" || self.slot_is_temporary;
        !backup && ![COPY_NAME, FOLLOWER_NAME].contains(&self.application_name.as_str())
    }
}

/// One replication slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slot {
    /// Its name.
    pub name: String,
    /// Whether it is a physical one.
    pub physical: bool,
    /// Whether it goes with its connection.
    pub temporary: bool,
    /// The walsender that uses it.
    pub active_pid: Option<i32>,
    /// WAL is kept from here on.
    pub restart: Option<Lsn>,
    /// `reserved`, `extended`, `unreserved` or `lost`.
    pub wal_status: Option<String>,
    /// Whether it holds back the removal of dead rows.
    pub holds_xmin: bool,
}

/// A primary's state. On a standby the positions are `None`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrimaryStatus {
    /// Whether it is a standby after all.
    pub in_recovery: bool,
    /// WAL is written to here.
    pub write: Option<Lsn>,
    /// WAL is flushed to here.
    pub flush: Option<Lsn>,
    /// The timeline that it writes.
    pub timeline: Option<Timeline>,
    /// Start of the postmaster, in microseconds since 1970 on the server's clock.
    pub postmaster_start_us: i64,
    /// `synchronous_standby_names` as this session sees it.
    pub synchronous_standby_names: String,
    /// Whether transactions are read-only by default, by `quorate.read_only`: this session's own
    /// `default_transaction_read_only` is pinned.
    pub read_only: bool,
    /// `quorate.role` as this session sees it.
    pub role: Option<String>,
    /// `quorate.epoch` as this session sees it.
    pub epoch: Option<u64>,
    /// Its walsenders.
    pub walsenders: Vec<Walsender>,
    /// Its slots, by name.
    pub slots: BTreeMap<String, Slot>,
}

/// What a server says about where it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// Its system identifier.
    pub system_id: SystemId,
    /// What it writes; `None` for a standby.
    pub writes: Option<Writes>,
    /// Timeline of its last checkpoint.
    pub checkpoint_timeline: Timeline,
}

/// What a primary writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writes {
    /// The timeline.
    pub timeline: Timeline,
    /// WAL is flushed to here.
    pub flush: Lsn,
}

/// What a standby says about what it follows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// Its system identifier.
    pub system_id: SystemId,
    /// Whether it is a standby.
    pub in_recovery: bool,
    /// `quorate.role` of its settings.
    pub role: Option<String>,
    /// `quorate.epoch` of its settings: the epoch that it has promised, and follows where its role
    /// is that of a standby.
    pub epoch: Option<u64>,
    /// Whether its walreceiver is connected.
    pub receives: bool,
    /// End of the WAL that it has.
    pub end: Option<Lsn>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_backups_confirm_nothing() {
        let stream = Walsender { pid: 1, state: "streaming".into(), ..Walsender::default() };
        assert!(stream.confirms());
        assert!(!Walsender { state: "backup".into(), ..stream.clone() }.confirms());
        assert!(!Walsender { slot_is_temporary: true, ..stream.clone() }.confirms());
        for name in [COPY_NAME, FOLLOWER_NAME] {
            assert!(!Walsender { application_name: name.to_owned(), ..stream.clone() }.confirms());
        }
    }
}
