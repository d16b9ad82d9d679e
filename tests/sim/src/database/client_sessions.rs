//! Application sessions on the simulated servers, and the ground truth that checkers may read.

use std::sync::Arc;

use quorate_world::check::RowId;
use quorate_world::clients::{BackendId, CommitResult, Servers, SessionError, SessionRole};
use quorate_world::pg::{self, RequestOutcome};
use quorate_world::schedule::NodeIndex;
use tokio::sync::Notify;

use super::SimMachines;
use super::machine::Machine;

fn to_client_error(reason: pg::ServerError) -> SessionError {
    match reason {
        pg::ServerError::Unresponsive => SessionError::Unresponsive,
        pg::ServerError::NoSession => SessionError::Gone,
        other => SessionError::Rejected(other.to_string()),
    }
}

/// Returns the server role as seen by a session.
fn role(server: &pg::Server, session: BackendId) -> Result<SessionRole, SessionError> {
    if server.stopped().all {
        return Err(SessionError::Unresponsive);
    }
    let run = server.run().ok_or(SessionError::Gone)?;
    let found = run.sessions.get(&session).ok_or(SessionError::Gone)?;
    let standby = run.startup.is_some();
    let timeline = run.startup.as_ref().map_or(run.wal.timeline, |s| s.replay_timeline);
    Ok(SessionRole {
        standby,
        read_only: standby || found.read_only.unwrap_or(found.conf.read_only),
        timeline: u64::from(timeline.0),
    })
}

impl SimMachines {
    fn require_machine(&self, node: NodeIndex) -> Result<Machine, SessionError> {
        self.machine(node).ok_or_else(|| SessionError::Rejected("connection refused".to_owned()))
    }
}

impl Servers for SimMachines {
    fn open(&self, node: NodeIndex, override_read_only: bool) -> Result<BackendId, SessionError> {
        self.require_machine(node)?.with(|inner, now| {
            let session = inner.host.server.connect(now, "client").map_err(to_client_error)?;
            if override_read_only {
                inner.host.server.set_read_only(session, false).map_err(to_client_error)?;
            }
            if self.async_commits {
                let level = pg::SynchronousCommit::Off;
                inner
                    .host
                    .server
                    .set_synchronous_commit(session, level)
                    .map_err(to_client_error)?;
            }
            inner.sessions.insert(session, Arc::new(Notify::new()));
            Ok(session)
        })
    }

    fn role(&self, node: NodeIndex, session: BackendId) -> Result<SessionRole, SessionError> {
        role(&self.require_machine(node)?.lock().host.server, session)
    }

    fn rows(
        &self,
        node: NodeIndex,
        session: BackendId,
    ) -> Result<(SessionRole, Vec<(RowId, RowId)>), SessionError> {
        let machine = self.require_machine(node)?;
        let inner = machine.lock();
        let role = role(&inner.host.server, session)?;
        let rows = inner.host.server.rows().map_err(to_client_error)?;
        Ok((role, rows.ranges().to_vec()))
    }

    async fn insert(
        &self,
        node: NodeIndex,
        session: BackendId,
        value: RowId,
    ) -> Result<CommitResult, SessionError> {
        let machine = self.require_machine(node)?;
        // Suspended processes handle the write when they resume.
        machine.wait_until_resumed().await;
        let (done, timeline) = machine.with(|inner, now| {
            let (ticket, done) = Machine::ticket(inner);
            let timeline = inner.host.server.run().map_or(0, |run| run.wal.timeline.0);
            inner.host.server.write(now, session, value, ticket);
            (done, u64::from(timeline))
        });
        match done.await {
            Ok(RequestOutcome::Acknowledged) => {
                if !self.async_commits && self.is_only_in_zone_of(node, value) {
                    self.registry.record_single_zone_commit(node, value);
                }
                Ok(CommitResult::Acknowledged(timeline))
            }
            Ok(RequestOutcome::AckedWithWarning) => Ok(CommitResult::Unconfirmed),
            Ok(RequestOutcome::Refused(pg::ServerError::NoSession)) => Err(SessionError::Gone),
            Ok(RequestOutcome::Refused(reason)) => Ok(CommitResult::Refused(reason.to_string())),
            // The session ended before the client got a result.
            Ok(RequestOutcome::Lost) | Err(_) => Err(SessionError::Gone),
        }
    }

    fn cancel(&self, node: NodeIndex, session: BackendId) {
        if let Ok(machine) = self.require_machine(node) {
            machine.with(|inner, now| inner.host.server.cancel(now, session));
        }
    }

    fn close(&self, node: NodeIndex, session: BackendId) {
        if let Ok(machine) = self.require_machine(node) {
            machine.with(|inner, now| {
                inner.sessions.remove(&session);
                inner.host.server.disconnect(now, session);
            });
        }
    }

    async fn ended(&self, node: NodeIndex, session: BackendId) {
        let Ok(machine) = self.require_machine(node) else { return };
        let ended = machine.lock().sessions.get(&session).cloned();
        if let Some(ended) = ended {
            ended.notified().await;
        }
    }
}

// Ground truth that no client can observe.
impl SimMachines {
    /// Returns the servers that would accept and acknowledge a write now, with their timelines.
    pub fn writers(&self) -> Vec<(NodeIndex, u64)> {
        self.machines.iter().filter_map(|(node, m)| Some((*node, m.writable_timeline()?))).collect()
    }

    /// Returns the number of standbys that stream this timeline.
    pub fn streaming_count(&self, timeline: u64) -> usize {
        let streams = |machine: &Machine| machine.lock().host.server.status().ok()?.streaming;
        self.machines.values().filter_map(streams).filter(|t| u64::from(t.0) == timeline).count()
    }

    /// Returns the rows whose commit stopped waiting for standbys since the last call.
    pub fn take_canceled(&self) -> Vec<RowId> {
        self.registry.take_canceled()
    }
}
