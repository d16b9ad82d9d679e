//! What an agent knows of a member of its own node at one moment. It is shown by that node, and never
//! sent: what others are told is in [`Report`].

use quorate_types::{BootTime, ClusterName, Epoch, Lsn, MemberName, OpenTransaction, Tags};

use crate::lease::HolderLease;
use crate::observation::Report;

/// A member of this node.
#[derive(Debug, Clone, PartialEq)]
pub struct Own {
    /// Its cluster.
    pub cluster: ClusterName,
    /// Its name.
    pub name: MemberName,
    /// `host:port` where others reach its PostgreSQL.
    pub address: String,
    /// Among equally good candidates the greatest is promoted.
    pub priority: i32,
    /// What it is to be used for, or not.
    pub tags: Tags,
    /// What the leader is told of it.
    pub report: Report,
    /// Whether its PostgreSQL ends, or has ended without a proof that nothing of it is left.
    pub ending: bool,
    /// Whether its PostgreSQL answered when it was last asked.
    pub answers: bool,
    /// The epoch that it leads, where it was opened for writes.
    pub open: Option<Epoch>,
    /// The lease of what runs.
    pub lease: Option<HolderLease>,
    /// What its PostgreSQL last said of itself.
    pub server: Server,
}

impl Own {
    /// Whether it takes writes at this moment: it was opened, and its lease runs.
    pub fn takes_writes(&self, now: BootTime) -> bool {
        let open = self.open.filter(|_| !self.ending);
        open.zip(self.lease).is_some_and(|(epoch, lease)| lease.may_write(epoch, now))
    }
}

/// What a PostgreSQL says of itself, and nothing is decided by.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Server {
    /// Start of the postmaster, in microseconds since 1970; 0 where not known.
    pub started_us: i64,
    /// End of the WAL received since the start, on a standby.
    pub received: Option<Lsn>,
    /// Whether replay is paused.
    pub paused: bool,
    /// When the last transaction that it has replayed was committed, in microseconds since 1970.
    pub replayed_us: Option<i64>,
    /// Who streams from it.
    pub streams: Vec<Stream>,
    /// The oldest transaction of a client, on a primary.
    pub oldest: Option<OpenTransaction>,
}

/// A connection by which somebody takes WAL from a server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stream {
    /// What the other side calls itself.
    pub name: String,
    /// Where it is; empty on this machine.
    pub address: String,
    /// What it does, such as `streaming`.
    pub state: String,
    /// `async`, `potential`, `sync` or `quorum`.
    pub sync_state: String,
    /// Its place among synchronous standbys.
    pub sync_priority: i32,
}
