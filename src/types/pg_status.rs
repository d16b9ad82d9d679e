//! Plain types for the status that a running server reports: standby and primary state, walsenders
//! and slots.
//!
//! The failover and switchover steps decide from these values, whether PostgreSQL is real
//! or simulated. Types that are sent to other members are
//! serializable, because the simulated network carries bytes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Lsn, SystemId, Timeline};

/// `application_name` and backup label of the base backup that clones a member. No member can have
/// this name, so a base backup never counts as a synchronous standby.
pub const COPY_APPLICATION_NAME: &str = "quorate copy";
/// `application_name` of a member of a standby cluster. The space makes it an invalid member name.
pub const STANDBY_CLUSTER_APPLICATION_NAME: &str = "quorate follower";

/// A standby's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StandbyStatus {
    /// Whether the server is a standby. If not, the other fields mean little.
    pub in_recovery: bool,
    /// Replay LSN.
    pub replay: Option<Lsn>,
    /// LSN received and flushed; `None` if nothing was received since startup.
    pub receive: Option<Lsn>,
    /// Timeline of the WAL being received.
    pub received_timeline: Option<Timeline>,
    /// Whether a walreceiver process exists, in any state.
    pub has_receiver: bool,
    /// Status of the walreceiver, such as `streaming`.
    pub receiver_status: Option<String>,
    /// Whether replay is paused.
    pub replay_paused: bool,
    /// Wait event of the startup process, such as `RecoveryRetrieveRetryInterval`; `None` if it is
    /// running.
    pub startup_wait: Option<String>,
    /// Wait event type of the startup process, such as `Lock`.
    pub startup_wait_type: Option<String>,
    pub startup_pid: Option<i32>,
    /// End of WAL as last reported by the upstream server, while a walreceiver runs.
    pub primary_end: Option<Lsn>,
    /// Start of the postmaster, in microseconds since 1970 on the server's clock.
    pub postmaster_start_us: i64,
    /// Commit time of the last replayed transaction, in Unix microseconds on the clock of the
    /// primary that committed it.
    pub last_replayed_commit_us: Option<i64>,
    /// Time at which the primary began the checkpoint of the last restartpoint, likewise.
    pub checkpoint_us: Option<i64>,
    /// Timeline of the last checkpoint or restartpoint.
    pub checkpoint_timeline: Timeline,
    /// Newest timeline in `pg_control`.
    pub control_timeline: Timeline,
    /// The server's `quorate.role` setting, as seen by the session that queried this status.
    pub role: Option<String>,
    /// The server's `quorate.epoch` setting, as seen by the session that queried this status.
    pub epoch: Option<u64>,
}

/// Status of a walsender.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Walsender {
    pub pid: i32,
    /// The `application_name` supplied by the replication client. It is not authenticated.
    pub application_name: String,
    /// The client's address; `None` for a local connection.
    pub client_address: Option<String>,
    /// The replication slot that this walsender holds.
    pub slot: Option<String>,
    /// Whether the slot is temporary, like that of a base backup.
    pub slot_is_temporary: bool,
    /// The walsender's state, such as `streaming` or `backup`.
    pub state: String,
    /// Process start time, in Unix microseconds on the server's clock.
    pub backend_start_us: i64,
    /// Last LSN sent.
    pub sent: Option<Lsn>,
    /// Last LSN written by the client.
    pub write: Option<Lsn>,
    /// Last LSN flushed by the client.
    pub flush: Option<Lsn>,
    /// Last LSN replayed by the client.
    pub replay: Option<Lsn>,
    /// The walsender's `sync_state` in `pg_stat_replication`, which the querying session computes.
    pub sync_state: String,
    /// `sync_priority` as the walsender computed it.
    pub sync_priority: i32,
    /// Time of the client's last reply, in Unix microseconds on the client's clock.
    pub reply_time_us: Option<i64>,
}

impl Walsender {
    /// Whether the client can acknowledge commits. Base backups and standby clusters cannot.
    pub fn can_acknowledge(&self) -> bool {
        let backup = self.state == "backup" || self.slot_is_temporary;
        !backup
            && ![COPY_APPLICATION_NAME, STANDBY_CLUSTER_APPLICATION_NAME]
                .contains(&self.application_name.as_str())
    }
}

/// Status of a replication slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicationSlot {
    pub name: String,
    pub physical: bool,
    /// Whether the slot is dropped when its connection closes.
    pub temporary: bool,
    /// Process ID of the walsender that is using this replication slot.
    pub active_pid: Option<i32>,
    /// `restart_lsn`: the oldest WAL that the slot retains.
    pub restart_lsn: Option<Lsn>,
    /// The slot's `wal_status`: `reserved`, `extended`, `unreserved` or `lost`.
    pub wal_status: Option<String>,
    /// Whether this replication slot keeps vacuum from removing dead rows.
    pub holds_xmin: bool,
}

/// A primary's state. On a standby, the LSNs are `None`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrimaryStatus {
    /// Whether the server is actually a standby.
    pub in_recovery: bool,
    /// Current write LSN.
    pub write: Option<Lsn>,
    /// Current flush LSN.
    pub flush: Option<Lsn>,
    /// The timeline on which the primary writes WAL.
    pub timeline: Option<Timeline>,
    /// Start of the postmaster, in microseconds since 1970 on the server's clock.
    pub postmaster_start_us: i64,
    /// `synchronous_standby_names`, as seen by the session that queried this status.
    pub synchronous_standby_names: String,
    /// Whether transactions are read-only by default. Read from `quorate.read_only`, because the
    /// querying session overrides its own `default_transaction_read_only`.
    pub read_only: bool,
    /// The server's `quorate.role` setting, as seen by the session that queried this status.
    pub role: Option<String>,
    /// The server's `quorate.epoch` setting, as seen by the session that queried this status.
    pub epoch: Option<u64>,
    pub walsenders: Vec<Walsender>,
    /// Replication slots, by name.
    pub slots: BTreeMap<String, ReplicationSlot>,
}

/// The load that clients put on a primary, for display.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientLoad {
    /// Number of client connections, without those of the agent.
    pub connections: u32,
    /// The 64-bit ID after that of the last completed write transaction.
    pub next_xid: u64,
}

/// A server's system identifier and WAL position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalPosition {
    pub system_id: SystemId,
    /// Current timeline and flush LSN; `None` for a standby.
    pub writes: Option<WritePosition>,
    /// Timeline of the last checkpoint.
    pub checkpoint_timeline: Timeline,
}

/// A primary's current timeline and flush LSN.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WritePosition {
    pub timeline: Timeline,
    pub flush: Lsn,
}

/// A standby's role, epoch and streaming state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamInfo {
    pub system_id: SystemId,
    /// Whether the upstream server is in recovery, that is, a standby.
    pub in_recovery: bool,
    /// The `quorate.role` setting.
    pub role: Option<String>,
    /// The server's `quorate.epoch` setting, which is the term number of a primary. The server
    /// accepts no WAL from primaries of earlier terms, and as a standby it replicates from the
    /// primary of this one.
    pub epoch: Option<u64>,
    /// Whether the upstream server's walreceiver is connected.
    pub receives: bool,
    /// End LSN of the standby's WAL.
    pub end: Option<Lsn>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_backups_cannot_acknowledge() {
        let stream = Walsender { pid: 1, state: "streaming".into(), ..Walsender::default() };
        assert!(stream.can_acknowledge());
        assert!(!Walsender { state: "backup".into(), ..stream.clone() }.can_acknowledge());
        assert!(!Walsender { slot_is_temporary: true, ..stream.clone() }.can_acknowledge());
        for name in [COPY_APPLICATION_NAME, STANDBY_CLUSTER_APPLICATION_NAME] {
            assert!(
                !Walsender { application_name: name.to_owned(), ..stream.clone() }
                    .can_acknowledge()
            );
        }
    }
}
