//! Queries to another member's server over the simulated network.
//!
//! Covers production's remote queries and the data that `pg_basebackup` and `pg_rewind` fetch. A
//! suspended server does not respond. A server that is not running refuses the connection.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent::driver::Error;
use quorate_agent::steps::MonotonicTime;
use quorate_agent::steps::following::FollowProgress;
use quorate_agent::steps::source::RemoteQuery;
use quorate_domain::state::source::SourceServerState;
use quorate_types::pg_status::{UpstreamInfo, WalPosition, WritePosition};
use quorate_types::{BootTime, Lsn, SystemId, Timeline};
use quorate_world::exec::{MachineId, ScopeId};
use quorate_world::net::{self, RequestError};
use quorate_world::pg::tools::{RewindSource, RunningBackup};
use quorate_world::pg::upgrade::ConvertedCatalogs;
use quorate_world::pg::{DataDir, ServerError};
use serde::{Deserialize, Serialize};

use super::SimDatabase;
use super::machine::{Machine, MachineState, QUERY_PORT, refusal_to_error, timed_out};

/// Size of a full packet.
pub(super) const PACKET_BYTES: usize = 1500;

/// A request to a remote server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RemoteRequest {
    /// Returns its argument.
    Echo(String),
    /// Gets the server's system identifier, timeline and flush LSN.
    Place,
    /// Gets the server's role, epoch and WAL receiver state.
    Standing,
    /// Gets the state of a server of the source, and creates a missing slot on a primary.
    SourceState { slot: Option<String> },
    /// Gets the state of a replication slot.
    Slot { name: String },
    /// Checks whether the server has the WAL segment that contains an LSN.
    HasWal { lsn: Lsn },
    /// Creates a replication slot if it does not exist.
    MakeSlot { name: String },
    /// Starts a base backup. A primary runs a checkpoint first.
    BeginBackup,
    /// Transfers one chunk of a data directory.
    Send,
    /// Ends the base backup and transfers the rest.
    EndBackup { backup: u64 },
    /// Gets everything that a rewind reads from its source.
    RewindSource,
    /// Gets the package of an upgrade. PostgreSQL need not be running.
    Package { operation: u64 },
}

/// A response from a remote server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RemoteResponse {
    Echo(String),
    Place(WalPosition),
    Standing(UpstreamInfo),
    Slot(Option<RemoteSlot>),
    HasWal(bool),
    SourceState(SourceServerState),
    Done,
    /// ID of a value in the registry.
    Value(u64),
    /// The server is not accepting connections.
    NotNow(String),
    /// The server rejected the request.
    Refused(String),
}

/// State of a member's replication slot on a remote server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RemoteSlot {
    pub active: bool,
    pub lost: bool,
}

/// Serves remote queries on a machine.
pub(super) fn serve(machine: &Machine, scope: ScopeId) {
    let machine = machine.clone();
    net::serve(
        scope,
        QUERY_PORT,
        Arc::new(move |_, bytes| {
            let machine = machine.clone();
            Box::pin(async move {
                let request: RemoteRequest = serde_json::from_slice(&bytes).ok()?;
                machine.lag((100, 1_500)).await;
                let reply = handle_request(&machine, request).await?;
                serde_json::to_vec(&reply).ok()
            })
        }),
    );
}

async fn handle_request(machine: &Machine, request: RemoteRequest) -> Option<RemoteResponse> {
    if request == RemoteRequest::BeginBackup {
        return begin_backup(machine).await;
    }
    if let RemoteRequest::Package { operation } = request {
        return Some(match machine.stored_package(operation) {
            Some(catalogs) => RemoteResponse::Value(machine.registry().put(catalogs)),
            None => RemoteResponse::Refused("there is no such package".to_owned()),
        });
    }
    let result = machine.with(|inner, now| build_response(machine, inner, now, request));
    match result {
        Ok(reply) => Some(reply),
        Err(ServerError::Unresponsive) => None,
        Err(
            reason @ (ServerError::NotRunning | ServerError::Starting | ServerError::ShuttingDown),
        ) => Some(RemoteResponse::NotNow(reason.to_string())),
        Err(reason) => Some(RemoteResponse::Refused(reason.to_string())),
    }
}

fn build_response(
    machine: &Machine,
    inner: &mut MachineState,
    now: BootTime,
    request: RemoteRequest,
) -> Result<RemoteResponse, ServerError> {
    let server = &mut inner.host.server;
    let stopped = server.stopped();
    if stopped.all || stopped.postmaster || server.blocks_logins() {
        // Each query opens a new connection.
        return Err(ServerError::Unresponsive);
    }
    let status = server.status()?;
    let dir = server.dir().ok_or(ServerError::NotRunning)?;
    let system_id = dir.control.system_id;
    Ok(match request {
        RemoteRequest::Echo(text) => RemoteResponse::Echo(text),
        RemoteRequest::Place => RemoteResponse::Place(WalPosition {
            system_id,
            writes: (!status.in_recovery)
                .then_some(WritePosition { timeline: status.timeline, flush: status.flushed }),
            checkpoint_timeline: dir.control.timeline,
        }),
        RemoteRequest::Standing => RemoteResponse::Standing(UpstreamInfo {
            system_id,
            in_recovery: status.in_recovery,
            role: Some(status.role),
            epoch: Some(status.epoch),
            receives: status.has_receiver,
            end: status.in_recovery.then_some(status.flushed),
        }),
        RemoteRequest::Slot { name } => {
            RemoteResponse::Slot(dir.slots.get(&name).map(|slot| RemoteSlot {
                active: slot.active_pid.is_some(),
                lost: slot.restart_lsn.is_some_and(|restart| restart < dir.wal.oldest()),
            }))
        }
        RemoteRequest::SourceState { slot } => {
            let state = super::source_access::server_state(&status, dir);
            if let Some(slot) = slot.filter(|_| !status.in_recovery) {
                _ = server.create_slot(&slot, true);
            }
            RemoteResponse::SourceState(state)
        }
        RemoteRequest::HasWal { lsn } => RemoteResponse::HasWal(dir.wal.has_segment(lsn)),
        RemoteRequest::MakeSlot { name } => match server.create_slot(&name, true) {
            Ok(()) | Err(ServerError::Exists) => RemoteResponse::Done,
            Err(reason) => return Err(reason),
        },
        RemoteRequest::Send | RemoteRequest::BeginBackup | RemoteRequest::Package { .. } => {
            RemoteResponse::Done
        }
        RemoteRequest::EndBackup { backup } => {
            let Some(backup) = machine.registry().take::<RunningBackup>(backup) else {
                return Ok(RemoteResponse::Refused("there is no such backup".to_owned()));
            };
            match server.end_backup(now, &backup) {
                Ok(dir) => RemoteResponse::Value(machine.registry().put(dir)),
                Err(reason) => RemoteResponse::Refused(reason),
            }
        }
        RemoteRequest::RewindSource => {
            let source = server.rewind_source()?;
            RemoteResponse::Value(machine.registry().put(source))
        }
    })
}

async fn begin_backup(machine: &Machine) -> Option<RemoteResponse> {
    let checkpoint = machine.with(|inner, now| {
        let primary = inner.host.server.status().is_ok_and(|s| !s.in_recovery);
        primary.then(|| {
            let (ticket, done) = Machine::ticket(inner);
            inner.host.server.checkpoint(now, ticket).map(|()| done)
        })
    });
    if let Some(requested) = checkpoint {
        match requested {
            Ok(done) => drop(done.await),
            Err(reason) => return Some(RemoteResponse::NotNow(reason.to_string())),
        }
    }
    Some(match machine.lock().host.server.begin_backup() {
        Ok(backup) => RemoteResponse::Value(machine.registry().put(backup)),
        Err(ServerError::Unresponsive) => return None,
        Err(reason) => RemoteResponse::NotNow(reason.to_string()),
    })
}

/// Client for another member's server.
pub(super) struct Remote<'a> {
    machine: &'a Machine,
    to: Option<MachineId>,
    pub address: String,
}

impl<'a> Remote<'a> {
    pub fn new(machine: &'a Machine, address: &str) -> Self {
        let to = machine.registry().resolve(address);
        Self { machine, to, address: address.to_owned() }
    }

    async fn send_request(
        &self,
        request: RemoteRequest,
        deadline: Duration,
    ) -> Result<RemoteResponse, Error> {
        let Some(to) = self.to else {
            return Err(Error::NotReady(format!("{} is not known", self.address)));
        };
        let bytes = serde_json::to_vec(&request).map_err(|e| Error::Failed(e.to_string()))?;
        let reply = match net::call(to, QUERY_PORT, bytes, deadline).await {
            Ok(reply) => reply,
            Err(RequestError::TimedOut) => return Err(timed_out("a statement", deadline)),
            Err(RequestError::Refused) => return Err(refusal_to_error(ServerError::NotRunning)),
        };
        match serde_json::from_slice(&reply) {
            Ok(RemoteResponse::NotNow(reason)) => Err(Error::NotReady(reason)),
            Ok(RemoteResponse::Refused(reason)) => Err(Error::Failed(reason)),
            Ok(reply) => Ok(reply),
            Err(e) => Err(Error::Failed(e.to_string())),
        }
    }

    fn unexpected_response<T>() -> Result<T, Error> {
        Err(Error::Failed("another question was answered".to_owned()))
    }

    pub async fn echo(&self, deadline: Duration) -> bool {
        self.send_request(RemoteRequest::Echo("x".repeat(PACKET_BYTES)), deadline).await.is_ok()
    }

    pub async fn wal_position(&self, deadline: Duration) -> Result<WalPosition, Error> {
        match self.send_request(RemoteRequest::Place, deadline).await? {
            RemoteResponse::Place(position) => Ok(position),
            _ => Self::unexpected_response(),
        }
    }

    pub async fn upstream_info(&self, deadline: Duration) -> Result<UpstreamInfo, Error> {
        match self.send_request(RemoteRequest::Standing, deadline).await? {
            RemoteResponse::Standing(info) => Ok(info),
            _ => Self::unexpected_response(),
        }
    }

    pub async fn source_state(
        &self,
        slot: Option<String>,
        deadline: Duration,
    ) -> Result<SourceServerState, Error> {
        match self.send_request(RemoteRequest::SourceState { slot }, deadline).await? {
            RemoteResponse::SourceState(state) => Ok(state),
            _ => Self::unexpected_response(),
        }
    }

    pub async fn slot(&self, name: &str, deadline: Duration) -> Result<Option<RemoteSlot>, Error> {
        match self.send_request(RemoteRequest::Slot { name: name.to_owned() }, deadline).await? {
            RemoteResponse::Slot(slot) => Ok(slot),
            _ => Self::unexpected_response(),
        }
    }

    pub async fn has_wal(&self, lsn: Lsn, deadline: Duration) -> Result<bool, Error> {
        match self.send_request(RemoteRequest::HasWal { lsn }, deadline).await? {
            RemoteResponse::HasWal(has) => Ok(has),
            _ => Self::unexpected_response(),
        }
    }

    pub async fn create_slot(&self, name: &str, deadline: Duration) -> Result<(), Error> {
        self.send_request(RemoteRequest::MakeSlot { name: name.to_owned() }, deadline)
            .await
            .map(drop)
    }

    /// Starts a base backup and returns its ID.
    pub async fn begin_backup(&self, deadline: Duration) -> Result<u64, Error> {
        match self.send_request(RemoteRequest::BeginBackup, deadline).await? {
            RemoteResponse::Value(backup) => Ok(backup),
            _ => Self::unexpected_response(),
        }
    }

    /// Fetches one chunk of a copy, retrying lost messages until `deadline`.
    pub async fn fetch_chunk(&self, deadline: Duration) -> Result<(), Error> {
        let end = self.machine.now().plus(deadline);
        loop {
            match self.send_request(RemoteRequest::Send, Duration::from_secs(1)).await {
                Err(Error::TimedOut { .. }) if self.machine.now() < end => {}
                done => return done.map(drop),
            }
        }
    }

    /// Ends a base backup and fetches the copy.
    pub async fn end_backup(&self, backup: u64, deadline: Duration) -> Result<DataDir, Error> {
        match self.send_request(RemoteRequest::EndBackup { backup }, deadline).await? {
            RemoteResponse::Value(id) => self.take_value(id),
            _ => Self::unexpected_response(),
        }
    }

    /// Fetches the data that a rewind reads from its source.
    pub async fn rewind_source(&self, deadline: Duration) -> Result<RewindSource, Error> {
        match self.send_request(RemoteRequest::RewindSource, deadline).await? {
            RemoteResponse::Value(id) => self.take_value(id),
            _ => Self::unexpected_response(),
        }
    }

    /// Fetches the package of an upgrade.
    pub async fn package(
        &self,
        operation: u64,
        deadline: Duration,
    ) -> Result<ConvertedCatalogs, Error> {
        match self.send_request(RemoteRequest::Package { operation }, deadline).await? {
            RemoteResponse::Value(id) => self.take_value(id),
            _ => Self::unexpected_response(),
        }
    }

    fn take_value<T: std::any::Any + Send>(&self, id: u64) -> Result<T, Error> {
        let value = self.machine.registry().take(id);
        // The reply was duplicated, and the first copy took the value.
        value.ok_or_else(|| Error::Failed("the connection is lost".to_owned()))
    }
}

impl RemoteQuery for SimDatabase {
    /// The remote server's address.
    type Remote = String;

    fn now(&self) -> MonotonicTime {
        self.machine.monotonic_now()
    }

    fn remote(&self, address: &str) -> Result<String, Error> {
        Ok(address.to_owned())
    }

    async fn query_wal_position(
        &self,
        remote: &String,
        deadline: Duration,
    ) -> Result<WalPosition, Error> {
        Remote::new(&self.machine, remote).wal_position(deadline).await
    }

    async fn query_upstream_info(
        &self,
        remote: &String,
        deadline: Duration,
    ) -> Result<UpstreamInfo, Error> {
        Remote::new(&self.machine, remote).upstream_info(deadline).await
    }

    async fn has_wal(&self, remote: &String, lsn: Lsn, deadline: Duration) -> Result<bool, Error> {
        Remote::new(&self.machine, remote).has_wal(lsn, deadline).await
    }

    async fn system_id(&self) -> Result<Option<SystemId>, Error> {
        Ok(self.machine.lock().files.record().and_then(|record| record.system_id))
    }

    async fn segment_bytes(&self) -> Result<u64, Error> {
        Ok(quorate_world::pg::wal::SEGMENT_SIZE)
    }

    async fn newest_timeline_at(&self, lsn: Lsn) -> Result<Option<Timeline>, Error> {
        Ok(self.machine.lock().host.server.dir().and_then(|dir| dir.wal.newest_timeline_at(lsn)))
    }

    fn following<T>(&self, f: impl FnOnce(&mut FollowProgress) -> T) -> Option<T> {
        self.memory().following.as_mut().map(f)
    }
}
