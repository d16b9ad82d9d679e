//! Implements the failover step traits for a real PostgreSQL.
//!
//! Each call maps to `crate::postgres`. `crate::agent::steps` defines the order of the calls.

use std::time::Duration;

use quorate_agent::driver::{Error, unless_timed_out};
use quorate_agent::steps::promote::Access;
use quorate_agent::steps::{self, EffectiveSettings, WalsenderState};
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::ClusterSpec;
use quorate_host::clock::boot_now;
use quorate_postgres::config::conf::SEALED_RETRY_MS;
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::files;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::process::pending_logins::LoginScope;
use quorate_postgres::process::wal_receiver;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::{connection, ping};
use quorate_postgres::wal;
use quorate_postgres::wal::timeline_history;
use quorate_types::lock::MutexExt;
use quorate_types::pg_status::{PrimaryStatus, StandbyStatus};
use quorate_types::{BootTime, Epoch, GuardId, Lsn, MemberName, Timeline};
use tracing::warn;

use crate::error::{self, Result};
use crate::parameters::conf::{ReplicationRole, synchronous};
use crate::slots::member::SlotPurpose;
use crate::{PgDatabase, blocking};

/// Timeout of one wait for unfinished replication logins.
const LOGINS_TIMEOUT: Duration = Duration::from_secs(3);
const SUMMARIZER_WAKE_INTERVAL: Duration = Duration::from_millis(50);

/// A session with the server, plus access to its WAL files.
pub struct PgServer<'a> {
    session: &'a mut SqlSession,
    layout: &'a Layout,
    user: &'a OsUser,
    /// Driver of the member that this PostgreSQL server belongs to; `None` for a standalone server.
    database: Option<&'a PgDatabase>,
}

impl<'a> PgServer<'a> {
    /// Creates the failover step interface for a standalone PostgreSQL server that is reached
    /// through `session` and runs as `user` with its files at `layout`.
    pub fn new(session: &'a mut SqlSession, layout: &'a Layout, user: &'a OsUser) -> Self {
        Self { session, layout, user, database: None }
    }

    /// Creates the failover step interface for the member's PostgreSQL server, reached through
    /// `session`.
    pub(super) fn for_database(session: &'a mut SqlSession, database: &'a PgDatabase) -> Self {
        let (layout, user) = (&database.settings.layout, &database.user);
        Self { database: Some(database), ..Self::new(session, layout, user) }
    }

    fn managed_database(&self) -> Result<&'a PgDatabase> {
        self.database.ok_or_else(|| error::failed("the server does not belong to a member"))
    }
}

impl steps::Server for PgServer<'_> {
    const SEALED_RETRY_INTERVAL: Duration = Duration::from_millis(SEALED_RETRY_MS as u64);

    fn now(&self) -> BootTime {
        boot_now()
    }

    async fn clock_us(&mut self) -> Result<i64> {
        self.session.server_time_us().await.map_err(error::sql)
    }

    async fn accepts_sessions(&mut self) -> Result<bool> {
        match self.session.query("SELECT 1").await {
            Ok(_) => Ok(true),
            Err(error) if is_session_rejected(&error) => {
                warn!(
                    %error,
                    "could not connect to PostgreSQL; stopping it without waiting for the standbys"
                );
                Ok(false)
            }
            Err(error) => Err(error::sql(error)),
        }
    }

    fn close_session(&mut self) {
        self.session.close();
    }

    async fn is_in_recovery(&mut self) -> Result<bool> {
        self.session.is_in_recovery().await.map_err(error::sql)
    }

    async fn standby_status(&mut self) -> Result<StandbyStatus> {
        self.session.standby_status().await.map_err(error::sql)
    }

    async fn primary_status(&mut self) -> Result<PrimaryStatus> {
        self.session.primary_status().await.map_err(error::sql)
    }

    async fn current_timeline(&mut self) -> Result<Timeline> {
        self.session.current_timeline().await.map_err(error::sql)
    }

    async fn resume_replay(&mut self) -> Result<()> {
        self.session.resume_replay().await.map_err(error::sql)
    }

    async fn terminate_transactions(&mut self) -> Result<()> {
        self.session.terminate_transactions().await.map(drop).map_err(error::sql)
    }

    async fn terminate_clients(&mut self, before_us: Option<i64>) -> Result<u64> {
        self.session.terminate_clients(before_us).await.map_err(error::sql)
    }

    async fn await_replication_logins(&mut self) -> Result<()> {
        let Some(database) = self.database else { return Ok(()) };
        Box::pin(database.await_logins(self.session, LoginScope::Replication, LOGINS_TIMEOUT)).await
    }

    async fn exclude_clients(&mut self) -> Result<()> {
        let Some(database) = self.database else { return Ok(()) };
        Box::pin(database.exclude_clients(self.session)).await
    }

    async fn terminate_walsenders(&mut self, pids: &[i32]) -> Result<()> {
        self.session.terminate_walsenders(pids).await.map_err(error::sql)
    }

    async fn terminate_all_connections(&mut self) -> Result<()> {
        let database = self.managed_database()?;
        database.terminate_all_connections().await
    }

    async fn request_promotion(&mut self, access: Access) -> Result<()> {
        if access != Access::Sql {
            let database = self.managed_database()?;
            return Box::pin(database.signal_promotion(self.session)).await;
        }
        let summarizes = self.session.request_promotion().await.map_err(error::sql)?;
        // PostgreSQL does not wake the summarizer, which can sleep for 30 s. A reload does.
        let mut pause = SUMMARIZER_WAKE_INTERVAL;
        while summarizes && unless_timed_out(self.is_in_recovery().await)? != Some(false) {
            unless_timed_out(self.session.reload().await.map_err(error::sql))?;
            tokio::time::sleep(pause).await;
            pause = quorate_types::backoff::exponential(pause, SUMMARIZER_WAKE_INTERVAL * 16, 1);
        }
        Ok(())
    }

    async fn emit_wal_record(&mut self) -> Result<Lsn> {
        let flushed = self.session.emit_barrier_locally().await.map_err(error::sql)?;
        if let Some(database) = self.database {
            database.state.lock_unpoisoned().process.last_barrier = flushed;
        }
        Ok(flushed)
    }

    async fn await_listeners(&mut self) {
        if let Some(database) = self.database {
            Box::pin(database.await_listeners(self.session)).await;
        }
    }

    async fn is_promoting_to(&mut self, timeline: Timeline) -> Result<bool> {
        let history = self.layout.wal_dir().join(timeline_history::file_name(timeline));
        let signal = self.layout.pgdata.join("standby.signal");
        // Every server starts with the signal file. A promotion removes it before it writes the
        // history file, whereas a standby that has fetched that file keeps it.
        let check = move || -> std::result::Result<bool, files::Error> {
            Ok(files::exists(&history)? && !files::exists(&signal)?)
        };
        blocking(check).await?.map_err(error::file)
    }

    async fn fill_history_gap(&mut self, own: Timeline, wanted: Timeline) -> Result<()> {
        let (wal, user) = (self.layout.wal_dir(), self.user.clone());
        let filled =
            blocking(move || timeline_history::fill_history_gaps(&wal, own, wanted, &user)).await?;
        let written = filled.map_err(|e| Error::Failed(e.to_string()))?;
        if let Some(database) = self.database.filter(|_| !written.is_empty()) {
            // If a catalog lock blocks logins, this relies on the cached `archive_mode`.
            database.queue_history_files(self.session, written).await;
        }
        Ok(())
    }

    async fn lineage(&mut self, timeline: Timeline) -> Result<Option<Lineage>> {
        let wal = self.layout.wal_dir();
        let history = blocking(move || timeline_history::read(&wal, timeline)).await?;
        let history = history.map_err(|e| Error::Failed(e.to_string()))?;
        Ok(history.map(|history| history.lineage()))
    }
}

/// Checks whether the server responded but rejected the session.
fn is_session_rejected(error: &connection::Error) -> bool {
    matches!(error, connection::Error::Server { .. } | connection::Error::TooManyConnections(_))
}

/// A session that is used only for checkpoints.
pub struct CheckpointSession(pub(crate) SqlSession);

impl steps::Checkpoints for CheckpointSession {
    async fn checkpoint(&mut self, timeout: Duration) -> Result<bool> {
        match self.0.checkpoint(timeout).await {
            Ok(()) => Ok(true),
            Err(error) if is_session_rejected(&error) && !self.0.is_open() => Ok(false),
            Err(error) => Err(error::sql(error)),
        }
    }
}

/// A SQL session in a walsender.
pub struct WalsenderSession(pub(crate) SqlSession);

impl steps::ShutdownSession for WalsenderSession {
    fn is_open(&self) -> bool {
        self.0.is_open()
    }

    async fn flush_wal(&mut self) -> Result<()> {
        self.0.flush_wal_buffers().await.map_err(error::sql)
    }
}

/// Gives the failover steps in `agent::steps` access to a member's database and the current cluster
/// configuration.
pub(super) struct StepDriver<'a> {
    pub database: &'a PgDatabase,
    pub spec: &'a ClusterSpec,
}

impl<'a> steps::Driver for StepDriver<'a> {
    type Server = PgServer<'a>;

    fn guard(&self) -> Result<GuardId> {
        Ok(self.database.running()?.guard_id().clone())
    }

    fn member(&self) -> &MemberName {
        &self.database.settings.member
    }

    fn major(&self) -> u32 {
        self.database.binaries.major()
    }

    fn standby_names(&self, sync: &SyncConfig) -> String {
        self.database.render_standby_names(sync)
    }

    fn standby_name(&self, member: &MemberName, private: bool) -> String {
        self.database.settings.keyring.names.application_name(member, private)
    }

    fn walsenders<T>(&self, f: impl FnOnce(&mut WalsenderState) -> T) -> T {
        f(&mut self.database.state.lock_unpoisoned().process.walsenders)
    }

    async fn write_sealed(&self, server: &mut PgServer<'a>, promise: Epoch) -> Result<()> {
        let role = ReplicationRole::Sealed { promised: promise };
        let own = self.database.standby_sync();
        let files = self.database.config_files_in_effect(role, own, self.spec).await?;
        self.database.reconfigure(server.session, &files).await
    }

    async fn write_primary(
        &self,
        server: &mut PgServer<'a>,
        epoch: Epoch,
        sync: &SyncConfig,
        held: bool,
    ) -> Result<()> {
        let role = ReplicationRole::Primary { epoch, read_only: held };
        let names = synchronous(sync, &self.database.settings.keyring.names);
        let files = self.database.config_files_in_effect(role, names, self.spec).await?;
        self.database.reconfigure(server.session, &files).await
    }

    async fn apply_primary_without_sql(&self, epoch: Epoch, sync: &SyncConfig) -> Result<()> {
        let role = ReplicationRole::Primary { epoch, read_only: true };
        let names = synchronous(sync, &self.database.settings.keyring.names);
        let files = self.database.config_files_in_effect(role, names, self.spec).await?;
        Box::pin(self.database.reconfigure_without_sql(&files)).await
    }

    async fn ping_postmaster(&self) -> bool {
        ping::is_accepting(&self.database.target(), crate::STATEMENT_TIMEOUT).await
    }

    async fn effective_settings(&self) -> Result<EffectiveSettings> {
        self.database.new_session_settings().await
    }

    async fn create_slot(
        &self,
        server: &mut PgServer<'a>,
        member: &MemberName,
        urgent: bool,
    ) -> Result<()> {
        let purpose = if urgent { SlotPurpose::Promotion } else { SlotPurpose::Maintenance };
        let name = member.slot_name();
        let created = self.database.create_member_slot(server.session, &name, purpose).await;
        created.map(drop).map_err(error::sql)
    }

    async fn kill(&self) -> Result<()> {
        self.database.kill().await
    }

    async fn is_making_progress(&self, last: &StandbyStatus) -> bool {
        self.database.is_making_progress(last).await
    }

    async fn stop_receiver(&self) -> Result<bool> {
        let Some(postmaster) = self.database.postmaster_pid().await else { return Ok(false) };
        let stopped = blocking(move || wal_receiver::stop(postmaster)).await?;
        stopped.map_err(|e| Error::Failed(format!("could not stop the WAL receiver: {e}")))
    }

    async fn last_record_end(
        &self,
        timeline: Timeline,
        replayed: Lsn,
        received: Lsn,
    ) -> Result<Lsn> {
        let segment_bytes = self.database.segment_bytes().await?;
        let wal = self.database.settings.layout.wal_dir();
        let find =
            move || wal::tail::last_record_end(&wal, segment_bytes, timeline, replayed, received);
        blocking(find).await?.map_err(error::file)
    }

    async fn timeline_at(&self, lsn: Lsn) -> Result<Timeline> {
        let segment_bytes = self.database.segment_bytes().await?;
        let wal = self.database.settings.layout.wal_dir();
        let found = blocking(move || wal::newest_timeline_at(&wal, lsn, segment_bytes)).await?;
        found.map_err(|e| Error::Failed(e.to_string()))
    }

    async fn unreadable_wal(
        &self,
        timeline: Timeline,
        replayed: Lsn,
        received: Option<Lsn>,
    ) -> Result<Option<String>> {
        self.database.unreadable_wal(timeline, replayed, received).await
    }

    fn unblock_standbys(&self) {
        self.database.checkpoint_once();
        self.database.repair_standby_logins();
    }
}
