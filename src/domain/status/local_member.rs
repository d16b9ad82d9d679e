//! Snapshot of a member on the local node, as its agent sees it. It is only displayed by that node
//! and never sent; other nodes receive a [`MemberReport`].

use quorate_types::pg_status::ClientLoad;
use quorate_types::{BootTime, ClusterName, Epoch, Lsn, MemberName, OpenTransaction, Tags};

use crate::member::replay::ReplayActivity;
use crate::protocol::lease::HolderLease;
use crate::state::observation::MemberReport;

/// Status of a member on this node.
#[derive(Debug, Clone, PartialEq)]
pub struct LocalMember {
    pub cluster: ClusterName,
    pub name: MemberName,
    /// Advertised PostgreSQL address, as `host:port`.
    pub address: String,
    /// Failover priority. Among equally good candidates, the highest is promoted.
    pub priority: i32,
    /// Tags that restrict how the member is used.
    pub tags: Tags,
    /// The member's status report, as sent to the Raft leader.
    pub report: MemberReport,
    /// Whether PostgreSQL is stopping, or has stopped without proof that all its processes exited.
    pub stopping: bool,
    /// Whether PostgreSQL answered the last status query.
    pub responsive: bool,
    /// Epoch in which the member was opened for writes as primary, if any.
    pub writable_epoch: Option<Epoch>,
    /// The lease that the running PostgreSQL holds, if any.
    pub lease: Option<HolderLease>,
    /// Last status read from PostgreSQL.
    pub server: ServerDetails,
}

impl LocalMember {
    /// Checks whether the member has started accepting writes as primary and its lease is still
    /// valid.
    pub fn accepts_writes(&self, now: BootTime) -> bool {
        let open = self.writable_epoch.filter(|_| !self.stopping);
        open.zip(self.lease).is_some_and(|(epoch, lease)| lease.may_write(epoch, now))
    }
}

/// Status details read from PostgreSQL, for display and estimates.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerDetails {
    /// Postmaster start time, in microseconds since 1970; 0 if unknown.
    pub started_us: i64,
    /// On a standby: end of the WAL received since the server started.
    pub received: Option<Lsn>,
    /// Whether replay is paused.
    pub paused: bool,
    /// On a standby: what its startup process is doing.
    pub replay: ReplayActivity,
    /// Commit time of the last replayed transaction, in microseconds since 1970.
    pub replayed_us: Option<i64>,
    /// Replication connections that stream from this server.
    pub streams: Vec<ReplicationConnection>,
    /// On a primary: the oldest client transaction.
    pub oldest: Option<OpenTransaction>,
    /// On a primary: its connections and transactions.
    pub load: Option<ClientLoad>,
    /// On a primary: the names of the usable replication slots that belong to clients.
    pub client_slots: Vec<String>,
}

/// A replication connection, as shown in `pg_stat_replication`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicationConnection {
    /// The client's `application_name`.
    pub name: String,
    /// Client address; empty for a local connection.
    pub address: String,
    /// Walsender state, such as `streaming`.
    pub state: String,
    /// The connection's `sync_state` in `pg_stat_replication`: `async`, `potential`, `sync` or
    /// `quorum`.
    pub sync_state: String,
    /// Priority among the synchronous standbys.
    pub sync_priority: i32,
}
