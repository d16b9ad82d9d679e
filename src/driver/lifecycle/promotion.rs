//! Promotes PostgreSQL, waits until the synchronous standbys have all its WAL (the barrier), and
//! enables writes. `crate::agent::steps` defines the order of the steps.

use std::time::Duration;

use quorate_agent::steps::promote::{self, Access, Promoter};
use quorate_agent::steps::{Driver as _, confirm, open};
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::ClusterSpec;
use quorate_host::runtime::BootRuntime;
use quorate_postgres::config::conf::syncs_slots;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::lock::MutexExt;
use quorate_types::{Epoch, Timeline};
use tracing::warn;

use crate::error::Result;
use crate::parameters::conf::ReplicationRole;
use crate::server::{PgServer, StepDriver};
use crate::{PgDatabase, STATEMENT_TIMEOUT};

/// Timeout of a new primary's first checkpoint after it opens for writes.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval between checks whether new sessions see a reload.
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Promoter for StepDriver<'_> {
    fn is_locked_out(&self) -> bool {
        self.database.is_locked_out()
    }

    async fn awaits_replayed_lock(&self) -> bool {
        self.database.awaits_replayed_lock().await
    }

    fn timeline_for_signals(&self) -> Option<Timeline> {
        let process = &self.database.state.lock_unpoisoned().process;
        // The restore of unlogged tables must keep clients out, which only a login can verify.
        process.last_seal.filter(|_| process.unlogged_admission.is_none()).map(|seal| seal.timeline)
    }

    async fn attempt(&self, epoch: Epoch, sync: &SyncConfig, access: Access) -> Result<Lineage> {
        let (database, spec) = (self.database, self.spec);
        match access {
            Access::Sql => Box::pin(database.promote_with_sql(epoch, sync, spec)).await,
            Access::Signals { .. } => {
                Box::pin(database.promote_with_signals(epoch, sync, spec, access)).await
            }
        }
    }
}

impl PgDatabase {
    pub(crate) async fn promote(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        spec: &ClusterSpec,
    ) -> Result<Lineage> {
        promote::promote_despite_lock(&StepDriver { database: self, spec }, epoch, sync).await
    }

    async fn promote_with_signals(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        spec: &ClusterSpec,
        access: Access,
    ) -> Result<Lineage> {
        let driver = StepDriver { database: self, spec };
        Box::pin(self.block_subscriptions(None)).await?;
        let mut session = self.take_worker_session();
        let mut server = PgServer::for_database(&mut session, self);
        let lineage =
            promote::promote::<BootRuntime, _>(&driver, &mut server, epoch, sync, access).await?;
        self.worker_session.put(session);
        Ok(lineage)
    }

    async fn promote_with_sql(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        spec: &ClusterSpec,
    ) -> Result<Lineage> {
        let driver = StepDriver { database: self, spec };
        let mut session = self.take_worker_session();
        Box::pin(self.prepare_unlogged_tables(&mut session)).await?;
        let is_stale = Box::pin(self.block_subscriptions(Some(&mut session))).await?;
        let has_copies = spec.failover_slots || !self.managed_logical_slots().is_empty();
        if has_copies || syncs_slots(self.binaries.major(), &spec.parameters) {
            Box::pin(self.prepare_copies_for_promotion(&mut session)).await;
        }
        Box::pin(self.read_xid_bound(&driver, &mut session, epoch)).await;
        Box::pin(self.discard_surplus_wal(&mut session, epoch)).await;
        let mut server = PgServer::for_database(&mut session, self);
        let lineage =
            promote::promote::<BootRuntime, _>(&driver, &mut server, epoch, sync, Access::Sql)
                .await?;
        let were_clients_rejected = self.readmit_clients();
        if self.discard_early_xid_bound(&lineage) || were_clients_rejected {
            Box::pin(driver.write_primary(&mut server, epoch, sync, true)).await?;
        }
        Box::pin(self.record_xid_bound(&mut session)).await;
        Box::pin(self.claim_internal_roles(&mut session)).await;
        if is_stale {
            Box::pin(self.disable_stale_subscriptions(&mut session)).await?;
        }
        self.worker_session.put(session);
        if has_copies {
            self.record_promoted_copies().await;
        }
        let mut memory = self.state.lock_unpoisoned();
        (memory.process.following, memory.process.conf_once_streaming) = (None, None);
        memory.process.known_status.primary = true;
        Ok(lineage)
    }

    pub(crate) async fn confirm_sync(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        writes_open: bool,
        spec: &ClusterSpec,
    ) -> Result<i64> {
        self.recover_xid_bound().await;
        let driver = StepDriver { database: self, spec };
        let mut session = self.take_worker_session();
        let mut server = PgServer::for_database(&mut session, self);
        let confirmed =
            confirm::confirm::<BootRuntime, _>(&driver, &mut server, epoch, sync, writes_open);
        let started_us = confirmed.await?;
        self.worker_session.put(session);
        if writes_open {
            self.set_virtual_ip_active(true);
        }
        Ok(started_us)
    }

    pub(crate) async fn open_writes(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        spec: &ClusterSpec,
    ) -> Result<()> {
        let driver = StepDriver { database: self, spec };
        let mut session = self.take_worker_session();
        if spec.failover_slots {
            // The check before the promotion may have timed out.
            Box::pin(self.discard_unusable_copies(&mut session)).await?;
        }
        let mut server = PgServer::for_database(&mut session, self);
        open::open_writes::<BootRuntime, _>(&driver, &mut server, epoch, sync).await?;
        self.worker_session.put(session);
        self.set_virtual_ip_active(true);
        // The external slots that it mirrored are now the originals.
        self.state.lock_unpoisoned().process.external_slots.reset_after_promotion();
        self.checkpoint_once();
        Ok(())
    }

    /// See [`quorate_agent::driver::PrimaryRole::set_read_only`]. The caller applies a timeout.
    pub(crate) async fn set_read_only(&self, wanted: bool) -> Result<()> {
        self.running()?;
        let (installed, reload_due) = {
            let memory = self.state.lock_unpoisoned();
            (memory.process.installed.clone(), memory.process.reload_due)
        };
        // A reattached primary gets its settings when its synchronous configuration is confirmed.
        let Some(mut files) = installed else { return Ok(()) };
        // The barrier has passed, so the block is no longer installed.
        files.settings.may_have_subscriptions = false;
        let ReplicationRole::Primary { read_only, .. } = &mut files.settings.role else {
            return Ok(());
        };
        if std::mem::replace(read_only, wanted) != wanted || reload_due || !wanted {
            let mut session = self.take_worker_session();
            self.reconfigure(&mut session, &files).await?;
            self.worker_session.put(session);
        }
        loop {
            match self.new_session_settings().await {
                Ok(settings) if settings.held == Some(wanted) => return Ok(()),
                Ok(_) => tokio::time::sleep(RELOAD_POLL_INTERVAL).await,
                // The reload is done. Clients that the proxy holds meanwhile may occupy every
                // connection slot, so a failed login must not keep them waiting.
                Err(_) if !wanted => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Starts a primary's first checkpoint, which `pg_rewind` on a diverged member requires. It
    /// runs in the background and ends with the server.
    pub(crate) fn checkpoint_once(&self) {
        if std::mem::replace(&mut self.state.lock_unpoisoned().process.checkpointed, true) {
            return;
        }
        let mut session = SqlSession::new(self.target(), STATEMENT_TIMEOUT);
        let memory = self.state.clone();
        tokio::spawn(async move {
            if let Err(e) = session.checkpoint(CHECKPOINT_TIMEOUT).await {
                warn!(error = %e, "the checkpoint after promotion failed");
                memory.lock_unpoisoned().process.checkpointed = false;
            }
        });
    }
}
