//! Promotion and primary duties of a simulated database. The sequence of steps is production's.

use std::time::Duration;

use quorate_agent::driver::Error;
use quorate_agent::steps::{confirm, open, promote};
use quorate_domain::lineage::Lineage;
use quorate_domain::sync::SyncConfig;
use quorate_types::{Epoch, Lsn};
use quorate_world::pg::{Outcome, Pid, Refused, Server};

use super::SimDatabase;
use super::machine::{Machine, STATEMENT, refused, timed_out};
use super::server::Session;
use crate::Rt;
use crate::raft::AsyncRuntime as _;

impl SimDatabase {
    pub(super) async fn promote(&self, epoch: Epoch, sync: &SyncConfig) -> Result<Lineage, Error> {
        if self.machine.fails_promotion() {
            return Err(Error::Failed("could not create file \"promote\"".to_owned()));
        }
        let mut server = Session(&self.machine);
        let lineage = promote::promote::<Rt, _>(&self, &mut server, epoch, sync).await?;
        self.machine.trace(|| format!("it is promoted in epoch {epoch}"));
        let mut memory = self.memory();
        (memory.following, memory.settled) = (None, None);
        memory.known_primary = true;
        Ok(lineage)
    }

    pub(super) async fn confirm_sync(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        writes_open: bool,
    ) -> Result<i64, Error> {
        let mut server = Session(&self.machine);
        confirm::confirm::<Rt, _>(&self, &mut server, epoch, sync, writes_open).await
    }

    pub(super) async fn open_writes(&self, epoch: Epoch, sync: &SyncConfig) -> Result<(), Error> {
        let mut server = Session(&self.machine);
        open::open_writes::<Rt, _>(&self, &mut server, epoch, sync).await?;
        self.checkpoint_once();
        Ok(())
    }

    /// Creates a slot unless a usable one exists. Returns whether it was created.
    pub(super) async fn make_slot(&self, name: &str) -> Result<bool, Error> {
        let made = |server: &mut Server, _| {
            let lost = server.dir().is_some_and(|dir| {
                let slot = dir.slots.get(name).filter(|slot| slot.active.is_none());
                slot.and_then(|slot| slot.restart).is_some_and(|at| at < dir.wal.oldest())
            });
            if lost {
                server.drop_slot(name)?;
            }
            match server.create_slot(name, true) {
                Ok(()) => Ok(true),
                Err(Refused::Exists) => Ok(false),
                Err(why) => Err(why),
            }
        };
        self.machine.sql(made).await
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
                super::lock(&memory).checkpointed = false;
            }
        }));
    }
}

impl Machine {
    /// Writes one WAL record, flushes it locally and returns its end LSN.
    pub(super) async fn emit(&self) -> Result<Lsn, Error> {
        self.write_locally(STATEMENT).await?;
        Ok(self.status().await?.flushed)
    }

    /// Commits a small record with a local flush, without waiting for a standby.
    pub(super) async fn write_locally(&self, patience: Duration) -> Result<(), Error> {
        let asked = self.sql(|server, now| {
            let session = server.connect(now, "quorate")?;
            server.set_level(session, quorate_world::pg::Level::Local)?;
            Ok(session)
        });
        let session = asked.await?;
        let _end = Ended(self.clone(), session);
        let done = self.with(|inner, now| {
            let (ticket, done) = Machine::ticket(inner);
            inner.host.server.emit(now, session, ticket).map(|_| done)
        });
        match Rt::timeout(patience, done.map_err(refused)?).await {
            Ok(Ok(Outcome::Acknowledged)) => Ok(()),
            Ok(_) => Err(Error::NotReady("the connection is lost".to_owned())),
            Err(_) => Err(timed_out("a statement", patience)),
        }
    }
}

/// Runs `CHECKPOINT`, without a timeout.
pub(super) async fn checkpoint(machine: &Machine) -> Result<(), Error> {
    let asked = machine.with(|inner, now| {
        let (ticket, done) = Machine::ticket(inner);
        inner.host.server.checkpoint(now, ticket).map(|()| done)
    });
    let done = asked.map_err(refused)?;
    match done.await {
        Ok(Outcome::Acknowledged) => Ok(()),
        _ => Err(Error::NotReady("the connection is lost".to_owned())),
    }
}

/// Disconnects the driver's session on drop, including when its task is canceled.
struct Ended(Machine, Pid);

impl Drop for Ended {
    fn drop(&mut self) {
        if quorate_world::exec::is_there() {
            self.0.with(|inner, now| inner.host.server.disconnect(now, self.1));
        }
    }
}
