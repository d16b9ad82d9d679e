//! Promotion, barrier and opening for writes. `crate::agent::steps` defines the order of the steps.

use std::time::Duration;

use quorate_agent::steps::{confirm, open, promote};
use quorate_domain::lineage::Lineage;
use quorate_domain::state::ClusterSpec;
use quorate_domain::sync::SyncConfig;
use quorate_host::runtime::BootRuntime;
use quorate_postgres::sql::Session;
use quorate_types::Epoch;
use tracing::warn;

use crate::error::Result;
use crate::server::{Beside, Server};
use crate::{PgDatabase, STATEMENT, lock};

/// Timeout of the first checkpoint after activation.
const CHECKPOINT: Duration = Duration::from_secs(300);

impl PgDatabase {
    pub(super) async fn promote(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        spec: &ClusterSpec,
    ) -> Result<Lineage> {
        let beside = Beside { database: self, spec };
        let mut session = self.take_worker();
        let mut server = Server::of(&mut session, self);
        let lineage = promote::promote::<BootRuntime, _>(&beside, &mut server, epoch, sync).await?;
        self.worker.put(session);
        let mut memory = lock(&self.memory);
        (memory.life.following, memory.life.settled) = (None, None);
        memory.life.known.primary = true;
        Ok(lineage)
    }

    pub(super) async fn confirm_sync(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        writes_open: bool,
        spec: &ClusterSpec,
    ) -> Result<i64> {
        let beside = Beside { database: self, spec };
        let mut session = self.take_worker();
        let mut server = Server::of(&mut session, self);
        let confirmed =
            confirm::confirm::<BootRuntime, _>(&beside, &mut server, epoch, sync, writes_open);
        let started_us = confirmed.await?;
        self.worker.put(session);
        if writes_open {
            self.show_address(true);
        }
        Ok(started_us)
    }

    pub(super) async fn open_writes(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        spec: &ClusterSpec,
    ) -> Result<()> {
        let beside = Beside { database: self, spec };
        let mut session = self.take_worker();
        let mut server = Server::of(&mut session, self);
        open::open_writes::<BootRuntime, _>(&beside, &mut server, epoch, sync).await?;
        self.worker.put(session);
        self.show_address(true);
        // The external slots that it mirrored are now the originals.
        lock(&self.memory).life.others.promoted();
        self.checkpoint_once();
        Ok(())
    }

    /// Starts a primary's first checkpoint, which `pg_rewind` on a diverged member requires. It
    /// runs in the background and ends with the server.
    pub(super) fn checkpoint_once(&self) {
        if std::mem::replace(&mut lock(&self.memory).life.checkpointed, true) {
            return;
        }
        let mut session = Session::new(self.target(), STATEMENT);
        let memory = self.memory.clone();
        tokio::spawn(async move {
            if let Err(e) = session.checkpoint(CHECKPOINT).await {
                warn!(error = %e, "the checkpoint after the promotion was not done");
                lock(&memory).life.checkpointed = false;
            }
        });
    }
}
