//! Promotion and primary duties of a simulated database. The sequence of steps is production's.

use std::time::Duration;

use quorate_agent::driver::Error;
use quorate_agent::steps::{confirm, open, promote};
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_types::lock::MutexExt;
use quorate_types::{Epoch, Lsn};
use quorate_world::pg::{Pid, RequestOutcome, Server, ServerError};

use super::SimDatabase;
use super::machine::{Machine, STATEMENT_TIMEOUT, refusal_to_error, timed_out};
use super::step_driver::SimSession;
use crate::Rt;
use crate::raft::AsyncRuntime as _;

impl SimDatabase {
    pub(super) async fn promote(&self, epoch: Epoch, sync: &SyncConfig) -> Result<Lineage, Error> {
        if self.machine.fails_promotion() {
            return Err(Error::Failed("could not create file \"promote\"".to_owned()));
        }
        let lineage = promote::promote_despite_lock(self, epoch, sync).await?;
        self.machine.trace(|| format!("promoted in epoch {epoch}"));
        let mut memory = self.memory();
        (memory.following, memory.connected_settings) = (None, None);
        memory.known_primary = true;
        Ok(lineage)
    }

    pub(super) async fn confirm_sync(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        writes_open: bool,
    ) -> Result<i64, Error> {
        let mut server = SimSession(&self.machine);
        confirm::confirm::<Rt, _>(&self, &mut server, epoch, sync, writes_open).await
    }

    pub(super) async fn open_writes(&self, epoch: Epoch, sync: &SyncConfig) -> Result<(), Error> {
        let mut server = SimSession(&self.machine);
        open::open_writes::<Rt, _>(&self, &mut server, epoch, sync).await?;
        self.checkpoint_once();
        Ok(())
    }

    /// Creates a slot unless a usable one exists. Returns whether it was created.
    pub(super) async fn ensure_slot(&self, name: &str) -> Result<bool, Error> {
        let create = |server: &mut Server, _| {
            let lost = server.dir().is_some_and(|dir| {
                let slot = dir.slots.get(name).filter(|slot| slot.active_pid.is_none());
                slot.and_then(|slot| slot.restart_lsn).is_some_and(|at| at < dir.wal.oldest())
            });
            if lost {
                server.drop_slot(name)?;
            }
            match server.create_slot(name, true) {
                Ok(()) => Ok(true),
                Err(ServerError::Exists) => Ok(false),
                Err(error) => Err(error),
            }
        };
        self.machine.sql(create).await
    }

    /// Starts the new primary's first checkpoint in the background. `pg_rewind` on a diverged
    /// member works correctly only after it.
    pub(super) fn checkpoint_once(&self) {
        if std::mem::replace(&mut self.memory().checkpointed, true) {
            return;
        }
        let (machine, memory) = (self.machine.clone(), self.shared_memory());
        drop(Rt::spawn(async move {
            if checkpoint(&machine).await.is_err() {
                memory.lock_unpoisoned().checkpointed = false;
            }
        }));
    }
}

impl Machine {
    /// Writes one WAL record, flushes it locally and returns its end LSN.
    pub(super) async fn emit_wal_record(&self) -> Result<Lsn, Error> {
        self.write_locally(STATEMENT_TIMEOUT).await?;
        Ok(self.status().await?.flushed)
    }

    /// Commits a small record with a local flush, without waiting for a standby.
    pub(super) async fn write_locally(&self, timeout: Duration) -> Result<(), Error> {
        let request = self.sql(|server, now| {
            let session = server.connect(now, "quorate")?;
            server.set_synchronous_commit(session, quorate_world::pg::SynchronousCommit::Local)?;
            Ok(session)
        });
        let session = request.await?;
        let _end = SessionGuard(self.clone(), session);
        let done = self.with(|inner, now| {
            let (ticket, done) = Machine::ticket(inner);
            inner.host.server.emit(now, session, ticket).map(|_| done)
        });
        match Rt::timeout(timeout, done.map_err(refusal_to_error)?).await {
            Ok(Ok(RequestOutcome::Acknowledged)) => Ok(()),
            Ok(_) => Err(Error::NotReady("the connection is lost".to_owned())),
            Err(_) => Err(timed_out("a statement", timeout)),
        }
    }
}

/// Runs `CHECKPOINT`, without a timeout.
pub(super) async fn checkpoint(machine: &Machine) -> Result<(), Error> {
    let request = machine.with(|inner, now| {
        let (ticket, done) = Machine::ticket(inner);
        inner.host.server.checkpoint(now, ticket).map(|()| done)
    });
    let done = request.map_err(refusal_to_error)?;
    match done.await {
        Ok(RequestOutcome::Acknowledged) => Ok(()),
        _ => Err(Error::NotReady("the connection is lost".to_owned())),
    }
}

/// Disconnects the driver's session on drop, including when its task is canceled.
struct SessionGuard(Machine, Pid);

impl Drop for SessionGuard {
    fn drop(&mut self) {
        if quorate_world::exec::in_world() {
            self.0.with(|inner, now| inner.host.server.disconnect(now, self.1));
        }
    }
}
