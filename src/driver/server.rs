//! Implements the failover step traits for a real PostgreSQL.
//!
//! Each call maps to `crate::postgres`. `crate::agent::steps` defines the order of the calls.

use std::time::Duration;

use quorate_agent::driver::Error;
use quorate_agent::steps::{self, InForce, Walsenders};
use quorate_domain::lineage::Lineage;
use quorate_domain::state::ClusterSpec;
use quorate_domain::sync::SyncConfig;
use quorate_host::clock::boot_now;
use quorate_postgres::conf::SEALED_RETRY_MS;
use quorate_postgres::layout::Layout;
use quorate_postgres::os_user::OsUser;
use quorate_postgres::sql::Session;
use quorate_postgres::{connect, history, wal};
use quorate_types::shown::{PrimaryStatus, StandbyStatus};
use quorate_types::{BootTime, Epoch, GuardId, Lsn, MemberName, Timeline};
use tracing::warn;

use crate::conf::{Role, synchronous};
use crate::error::{self, Result};
use crate::member_slot::Need;
use crate::{PgDatabase, blocking, lock};

/// A session with the server, plus access to its WAL files.
pub struct Server<'a> {
    session: &'a mut Session,
    layout: &'a Layout,
    user: &'a OsUser,
    /// The member's database, unless this is a standalone server.
    database: Option<&'a PgDatabase>,
}

impl<'a> Server<'a> {
    /// Wraps the server behind `session`, which runs as `user` with its files at `layout`.
    pub fn new(session: &'a mut Session, layout: &'a Layout, user: &'a OsUser) -> Self {
        Self { session, layout, user, database: None }
    }

    /// Wraps the server of `database`.
    pub(super) fn of(session: &'a mut Session, database: &'a PgDatabase) -> Self {
        let (layout, user) = (&database.settings.layout, &database.user);
        Self { database: Some(database), ..Self::new(session, layout, user) }
    }
}

impl steps::Server for Server<'_> {
    const SEALED_RETRY: Duration = Duration::from_millis(SEALED_RETRY_MS as u64);

    fn now(&self) -> BootTime {
        boot_now()
    }

    async fn clock_us(&mut self) -> Result<i64> {
        self.session.server_time_us().await.map_err(error::sql)
    }

    async fn lets_in(&mut self) -> Result<bool> {
        match self.session.query("SELECT 1").await {
            Ok(_) => Ok(true),
            Err(error) if keeps_out(&error) => {
                warn!(%error, "no session can be had: it is stopped without asking the standbys");
                Ok(false)
            }
            Err(error) => Err(error::sql(error)),
        }
    }

    fn leave(&mut self) {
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

    async fn loaded_us(&mut self) -> Result<i64> {
        self.session.loaded_us().await.map_err(error::sql)
    }

    async fn reload(&mut self) -> Result<()> {
        self.session.reload().await.map_err(error::sql)
    }

    async fn resume_replay(&mut self) -> Result<()> {
        self.session.resume_replay().await.map_err(error::sql)
    }

    async fn end_transactions(&mut self) -> Result<()> {
        self.session.terminate_transactions().await.map(drop).map_err(error::sql)
    }

    async fn end_clients(&mut self, before_us: Option<i64>) -> Result<u64> {
        self.session.terminate_clients(before_us).await.map_err(error::sql)
    }

    async fn end_walsender(&mut self, pid: i32) -> Result<()> {
        self.session.terminate_walsender(pid).await.map(drop).map_err(error::sql)
    }

    async fn request_promotion(&mut self) -> Result<()> {
        self.session.request_promotion().await.map_err(error::sql)
    }

    async fn emit(&mut self) -> Result<Lsn> {
        self.session.emit_local().await.map_err(error::sql)
    }

    async fn fill_below(&mut self, own: Timeline, wanted: Timeline) -> Result<()> {
        let (wal, user) = (self.layout.wal_dir(), self.user.clone());
        let filled = blocking(move || history::fill_below(&wal, own, wanted, &user)).await?;
        let filled = filled.map_err(|e| Error::Failed(e.to_string()))?;
        if let Some(database) = self.database.filter(|_| !filled.is_empty()) {
            database.hand_over_histories(self.session, filled).await;
        }
        Ok(())
    }

    async fn lineage(&mut self, timeline: Timeline) -> Result<Option<Lineage>> {
        let wal = self.layout.wal_dir();
        let history = blocking(move || history::read(&wal, timeline)).await?;
        let history = history.map_err(|e| Error::Failed(e.to_string()))?;
        Ok(history.map(|history| history.lineage()))
    }
}

/// Checks whether the server responded but rejected the session.
fn keeps_out(error: &connect::Error) -> bool {
    matches!(error, connect::Error::Server { .. } | connect::Error::TooManyConnections(_))
}

/// A session that is used only for checkpoints.
pub struct CheckpointSession(pub(crate) Session);

impl steps::Checkpoints for CheckpointSession {
    async fn checkpoint(&mut self, patience: Duration) -> Result<bool> {
        match self.0.checkpoint(patience).await {
            Ok(()) => Ok(true),
            Err(error) if keeps_out(&error) && !self.0.is_open() => Ok(false),
            Err(error) => Err(error::sql(error)),
        }
    }
}

/// Implements the step driver for a member's database and the current cluster configuration.
pub(super) struct Beside<'a> {
    pub database: &'a PgDatabase,
    pub spec: &'a ClusterSpec,
}

impl<'a> steps::Driver for Beside<'a> {
    type Server = Server<'a>;

    fn guard(&self) -> Result<GuardId> {
        Ok(self.database.running()?.guard_id().clone())
    }

    fn member(&self) -> &MemberName {
        &self.database.settings.member
    }

    fn major(&self) -> u32 {
        self.database.binaries.major()
    }

    fn names(&self, sync: &SyncConfig) -> String {
        self.database.names_of(sync)
    }

    fn name(&self, member: &MemberName, private: bool) -> String {
        self.database.settings.keyring.names.of(member, private)
    }

    fn walsenders<T>(&self, look: impl FnOnce(&mut Walsenders) -> T) -> T {
        look(&mut lock(&self.database.memory).life.walsenders)
    }

    async fn write_sealed(&self, server: &mut Server<'a>, promise: Epoch) -> Result<()> {
        let role = Role::Sealed { promised: promise };
        let own = self.database.standby_sync();
        let files = self.database.files_in_force(role, own, self.spec).await?;
        self.database.reconfigure(server.session, &files).await
    }

    async fn write_primary(
        &self,
        server: &mut Server<'a>,
        epoch: Epoch,
        sync: &SyncConfig,
        held: bool,
    ) -> Result<()> {
        let role = Role::Primary { epoch, read_only: held };
        let names = synchronous(sync, &self.database.settings.keyring.names);
        let files = self.database.files_in_force(role, names, self.spec).await?;
        self.database.reconfigure(server.session, &files).await
    }

    async fn in_force(&self) -> Result<InForce> {
        self.database.look_at_new_session().await
    }

    async fn make_slot(
        &self,
        server: &mut Server<'a>,
        member: &MemberName,
        urgent: bool,
    ) -> Result<()> {
        let need = if urgent { Need::Promotion } else { Need::Upkeep };
        let name = member.slot_name();
        let made = self.database.make_member_slot(server.session, &name, need).await;
        made.map(drop).map_err(error::sql)
    }

    async fn kill(&self) -> Result<()> {
        self.database.kill().await
    }

    async fn gets_on(&self, last: &StandbyStatus) -> bool {
        self.database.gets_on(last).await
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

    fn help_standbys(&self) {
        self.database.checkpoint_once();
        self.database.let_standbys_in();
    }
}
