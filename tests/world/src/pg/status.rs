//! Snapshot of a simulated server's status views and functions.

use quorate_types::{BootTime, Lsn, Timeline};

use super::replay_wait::ReplayWait;
use super::server::{Server, ServerPhase, ServerProcesses};
use super::startup::WalSource;
use super::types::{Pid, ServerError};
use super::wal::Xid;
use super::walreceiver::ReceiverState;
use super::walsender::SenderState;

/// A row of `pg_stat_replication`, joined with its slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalsenderRow {
    pub pid: Pid,
    /// `application_name`.
    pub name: String,
    /// The replication slot that it holds.
    pub slot: Option<String>,
    pub state: SenderState,
    /// `sync_priority`, as this walsender computed it.
    pub priority: u32,
    /// `sent_lsn`.
    pub sent: Lsn,
    /// `write_lsn`.
    pub write: Lsn,
    /// `flush_lsn`.
    pub flush: Lsn,
    /// `replay_lsn`.
    pub apply: Lsn,
    /// `backend_start`.
    pub started_at: BootTime,
}

/// Everything that can be queried about a server's replication state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SimStatus {
    /// `pg_is_in_recovery()`.
    pub in_recovery: bool,
    /// The timeline being written or replayed.
    pub timeline: Timeline,
    /// Flush LSN. On a standby, the greater of the receive and replay LSNs.
    pub flushed: Lsn,
    /// `pg_last_wal_replay_lsn()`; on a primary, the flush LSN.
    pub replay: Lsn,
    /// `pg_last_wal_receive_lsn()`.
    pub receive: Option<Lsn>,
    pub has_receiver: bool,
    /// The timeline being streamed, while the walreceiver is connected.
    pub streaming: Option<Timeline>,
    /// End of WAL last reported by the upstream server.
    pub primary_end: Option<Lsn>,
    /// Whether the startup process has run out of WAL and sleeps before a retry.
    pub waits_for_wal: bool,
    /// Whether replay is paused.
    pub paused: bool,
    pub replay_wait: Option<ReplayWait>,
    /// `synchronous_standby_names` as loaded by the postmaster.
    pub synchronous: String,
    /// Whether a commit would show the wait event `SyncRep`.
    pub commits_wait: bool,
    /// `default_transaction_read_only` as loaded by the postmaster.
    pub read_only: bool,
    /// `quorate.role`.
    pub role: String,
    /// `quorate.epoch`.
    pub epoch: u64,
    /// Postmaster start time in microseconds since the Unix epoch.
    pub started_us: i64,
    /// Time at which the postmaster last loaded its settings.
    pub loaded_at: BootTime,
    /// LSNs of the commits that wait for standbys.
    pub waiting: Vec<Lsn>,
    pub next_xid: Xid,
    /// The transactions that other sessions see as running. A commit does until it is acknowledged.
    pub open_xids: Vec<Xid>,
    pub walsenders: Vec<WalsenderRow>,
}

impl SimStatus {
    /// Returns the startup process's `wait_event_type` and `wait_event`.
    pub fn startup_wait_event(&self) -> Option<(&'static str, &'static str)> {
        match self.replay_wait {
            Some(ReplayWait::Disk) => Some(("IO", "DataFileRead")),
            Some(ReplayWait::Lock) => Some(("Lock", "relation")),
            None if self.waits_for_wal => Some(("Timeout", "RecoveryRetrieveRetryInterval")),
            None => (self.has_receiver && !self.paused && self.replay == self.flushed)
                .then_some(("Activity", "RecoveryWalStream")),
        }
    }
}

fn walsenders(run: &ServerProcesses) -> Vec<WalsenderRow> {
    let to_row = |(pid, s): (&Pid, &super::walsender::WalSenderProcess)| WalsenderRow {
        pid: *pid,
        name: s.name.clone(),
        slot: s.slot.clone(),
        state: s.state,
        priority: s.priority,
        sent: s.sent,
        write: s.write,
        flush: s.flush,
        apply: s.apply,
        started_at: s.started_at,
    };
    run.senders.iter().map(to_row).collect()
}

impl Server {
    /// Queries the server's status.
    ///
    /// # Errors
    /// The server is not running or does not accept statements now.
    pub fn status(&self) -> Result<SimStatus, ServerError> {
        let run = self.run().ok_or(ServerError::NotRunning)?;
        if self.stopped().all {
            return Err(ServerError::Unresponsive);
        }
        match run.phase {
            ServerPhase::Starting { .. } | ServerPhase::Recovering => {
                return Err(ServerError::Starting);
            }
            ServerPhase::Stopping(_) => return Err(ServerError::ShuttingDown),
            ServerPhase::Standby | ServerPhase::Primary => {}
        }
        let conf = &run.postmaster.conf;
        let receive = run.received.map(|(_, lsn)| lsn);
        let startup = run.startup.as_ref();
        let connected = run.receiver.as_ref().filter(|r| r.state == ReceiverState::Connected);
        let replay = startup.map_or(run.wal.flushed, |s| s.replay);
        Ok(SimStatus {
            in_recovery: startup.is_some(),
            timeline: startup.map_or(run.wal.timeline, |s| s.replay_timeline),
            flushed: match startup {
                Some(_) => receive.map_or(replay, |r| r.max(replay)),
                None => run.wal.flushed,
            },
            replay,
            receive,
            has_receiver: run.receiver.is_some(),
            streaming: connected.map(|r| r.timeline),
            primary_end: connected.and_then(|r| r.primary_end),
            waits_for_wal: startup
                .is_some_and(|s| matches!(s.source, WalSource::Sleeping { .. }) && !s.paused),
            paused: startup.is_some_and(|s| s.paused),
            replay_wait: startup.and_then(|s| s.wait).map(|(wait, _)| wait),
            commits_wait: run.sync.defined,
            synchronous: conf.synchronous.as_ref().map(|s| s.render()).unwrap_or_default(),
            read_only: conf.read_only,
            role: conf.role.clone(),
            epoch: conf.epoch,
            started_us: run.postmaster.started_us,
            loaded_at: run.postmaster.loaded_at,
            waiting: run.sync.waiting().map(|(lsn, _)| lsn).collect(),
            next_xid: run.pages.next_xid(),
            open_xids: run.pages.open_xids().chain(run.invisible_rows.keys().copied()).collect(),
            walsenders: walsenders(run),
        })
    }
}
