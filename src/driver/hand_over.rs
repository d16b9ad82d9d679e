//! Clean shutdown of PostgreSQL. `crate::agent::steps` defines the order of the steps.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use quorate_agent::driver::{Asked, Unready};
use quorate_agent::steps::{Postmaster, Readying, Sight, ready, stop};
use quorate_host::clock::BootClock;
use quorate_host::runtime::BootRuntime;
use quorate_postgres::controldata;
use quorate_postgres::sql::Session;
use quorate_types::MemberName;
use quorate_types::shown::Walsender;

use crate::error::{self, Result};
use crate::server::CheckpointSession;
use crate::server::Server;
use crate::{PgDatabase, STATEMENT, blocking, lock};

impl PgDatabase {
    /// See [`quorate_agent::driver::Database::get_ready`].
    pub(super) async fn get_ready(&self) -> Result<Option<Unready>> {
        self.running()?;
        ready::get_ready::<BootRuntime, _>(self).await
    }

    pub(super) async fn hand_over(&self, target: &MemberName, asked: &Asked) -> Result<()> {
        self.running()?;
        let mut session = self.take_worker();
        let mut server = Server::of(&mut session, self);
        let stopped = stop::hand_over::<BootRuntime, _, _>(self, &mut server, target, asked).await;
        if stopped.is_err() {
            // The primary may keep running.
            self.worker.put(session);
        }
        stopped
    }
}

impl Postmaster for PgDatabase {
    type Clock = BootClock;
    type Checkpoints = CheckpointSession;

    fn clock(&self) -> BootClock {
        BootClock
    }

    fn member(&self) -> &MemberName {
        &self.settings.member
    }

    fn serves(&self, walsender: &Walsender, member: &MemberName) -> bool {
        self.settings.keyring.names.served(walsender).as_ref() == Some(member)
    }

    fn checkpoints(&self) -> CheckpointSession {
        CheckpointSession(Session::new(self.target(), STATEMENT))
    }

    fn readying<T>(&self, look: impl FnOnce(&mut Option<Readying>) -> T) -> T {
        look(&mut lock(&self.memory).life.readying)
    }

    async fn see_checkpoint(&self) -> Sight {
        PgDatabase::see_checkpoint(self).await
    }

    fn stopping(&self) -> &AtomicBool {
        &self.stopping
    }

    async fn begin_stop(&self) -> Result<()> {
        self.running()?.signal(libc::SIGINT).await.map_err(error::guard)
    }

    async fn ends_within(&self, wait: Duration) -> bool {
        PgDatabase::ends_within(self, wait).await
    }

    async fn is_shut_down(&self) -> Result<bool> {
        let pgdata = self.settings.layout.pgdata.clone();
        // An unreadable control file does not count as shut down, so the longer timeout applies.
        Ok(blocking(move || controldata::is_shut_down(&pgdata)).await?.unwrap_or(false))
    }

    async fn kill_and_wait(&self) -> Result<()> {
        PgDatabase::kill_and_wait(self).await
    }
}
