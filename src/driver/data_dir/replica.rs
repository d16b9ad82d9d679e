//! Inspects and initializes the data directory, and makes a standby follow its upstream.
//!
//! Also implements the individual queries to other members. `crate::agent::steps::source` evaluates
//! their results.

use std::time::{Duration, Instant};

use quorate_agent::driver::{ControlInfo, Error};
use quorate_agent::steps::following::FollowProgress;
use quorate_types::lock::MutexExt;
use quorate_types::pg_status::StandbyStatus;
use tracing::info;

use crate::error::{self, Result, timed_out};
use crate::parameters::conf::{ReplicationRole, host_and_port};
use crate::{PgDatabase, awake, blocking};
use quorate_agent::steps::seal::is_sealed;
pub(crate) use quorate_agent::steps::source::QUERY_TIMEOUT;
use quorate_agent::steps::source::RemoteQuery as _;
use quorate_agent::steps::{MonotonicTime, source};
use quorate_domain::member::desired::{StandbyDuty, Upstream};
use quorate_domain::member::member_record::DataMark;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::observation::DataDirState;
use quorate_host::fs;
use quorate_host::runtime::BootRuntime;
use quorate_postgres::data_dir::layout::RESTORE_MARKER;
use quorate_postgres::data_dir::volume;
use quorate_postgres::process::distribution::server_package;
use quorate_postgres::sql::remote::{RemoteServer, UpstreamInfo, WalPosition};
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::tools::basebackup::SourceServer;
use quorate_postgres::tools::controldata::{self, DataDirectory, DbState};
use quorate_postgres::tools::initdb;
use quorate_postgres::wal::abandoned_record::AbandonedRecord;
use quorate_postgres::wal::timeline_history;
use quorate_postgres::{files, wal};
use quorate_types::{Epoch, Lsn, SystemId, Timeline};

/// Timeout for a reload to reach the agent's session.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which a stalled standby is restarted although its WAL seems intact: damage inside its
/// incomplete last record is not detected.
const INCOMPLETE_RECORD_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

impl PgDatabase {
    pub(crate) async fn inspect(&self) -> Result<DataDirState> {
        self.rewind_task.finished().await?;
        self.resolve_data_dir().await?;
        let layout = &self.settings.layout;
        let found = controldata::inspect(&self.binaries, &self.user, &layout.pgdata)
            .await
            .map_err(error::control)?;
        let dirs = layout.clone();
        let (incomplete, aside) =
            blocking(move || Ok::<_, Error>((dirs.incomplete_reason(), dirs.list_aside_names())))
                .await??;
        let incomplete = incomplete.map_err(error::directory)?.is_some()
            || self.state.lock_unpoisoned().rewind_changed_data;
        let aside = !aside.map_err(error::directory)?.is_empty();
        let aside = match found {
            DataDirectory::Present(_) => aside,
            _ => self.has_upgrade_data().await? || aside,
        };
        if found == DataDirectory::Absent
            && !(incomplete || aside)
            && let Some((link, to)) =
                volume::find_dangling_symlink(&self.settings.configured_pgdata)
        {
            return Err(Error::Host(format!(
                "{} is a symbolic link to {}, which does not exist; mount its file system, or \
                 create the directory",
                link.display(),
                to.display()
            )));
        }
        Ok(match found {
            DataDirectory::Present(_) if incomplete => DataDirState::Incomplete,
            DataDirectory::Present(control) => {
                DataDirState::Present { system_id: control.system_id }
            }
            // A crash between the two renames of a replacement leaves the only data set aside. Such
            // a member must not count as empty.
            DataDirectory::Absent | DataDirectory::Empty if incomplete || aside => {
                DataDirState::Incomplete
            }
            DataDirectory::Absent | DataDirectory::Empty => DataDirState::Empty,
            DataDirectory::Foreign { why: reason } => {
                let (path, marker) = (layout.pgdata.display(), layout.pgdata.join(RESTORE_MARKER));
                // A restore holds a lock on its marker.
                let probe = move || fs::open(marker).map(|file| file.try_lock_shared());
                return Err(match blocking(probe).await? {
                    Ok(Ok(())) => Error::Failed(format!(
                        "a restore into {path} was interrupted; repeat it, or run `hactl reinit`"
                    )),
                    Ok(Err(_)) => Error::Host(format!("a restore is writing into {path}")),
                    Err(_) => Error::Host(format!("{path} is not a data directory: {reason}")),
                });
            }
            DataDirectory::OtherVersion { found } => {
                return Err(Error::Host(format!(
                    "{} was initialized by PostgreSQL {found}, but the binaries are version {}; \
                     install {}, or set bin_dir",
                    layout.pgdata.display(),
                    self.binaries.major(),
                    server_package(&found)
                )));
            }
        })
    }

    pub(crate) async fn initialize(&self, spec: &ClusterSpec) -> Result<SystemId> {
        self.ensure_stopped()?;
        self.prepare_dirs().await?;
        let was_initializing =
            self.load_record().await?.is_some_and(|r| r.data == DataMark::Initialising);
        if let (true, DataDirState::Present { system_id }) =
            (was_initializing, self.inspect().await?)
        {
            // The rename is the last step of initialization, so this is our own finished directory.
            // Only the record was not written.
            return Ok(system_id);
        }
        self.binaries.prefer_tested(&self.user).await;
        let settings = &self.settings;
        // The initial settings determine the minimum values that its standbys must have.
        let role = ReplicationRole::Sealed { promised: Epoch(0) };
        let files = self.config_files(role, self.standby_sync(), spec).await?;
        let control = initdb::create(
            &self.binaries,
            &self.user,
            &settings.layout,
            &settings.keyring.logins.active(),
            &spec.initdb,
            &files.settings,
        )
        .await
        .map_err(error::initdb)?;
        info!(system_id = %control.system_id, "initdb finished");
        Ok(control.system_id)
    }

    pub(crate) fn ensure_stopped(&self) -> Result<()> {
        match self.client() {
            Some(_) => Err(Error::Failed("PostgreSQL processes are still running".to_owned())),
            None => Ok(()),
        }
    }

    pub(crate) async fn follow(&self, duty: &StandbyDuty, spec: &ClusterSpec) -> Result<()> {
        self.running()?;
        self.ensure_on_lineage(duty).await?;
        Box::pin(self.ensure_no_abandoned_record(duty)).await?;
        let is_locked = self.is_locked_out();
        {
            let process = &mut self.state.lock_unpoisoned().process;
            (process.only_sealed, process.last_seal) = (false, None);
        }
        let eager = self.standby_role(duty, true).await?;
        let steady = eager.clone().without_fast_retry();
        let files = self.config_files_in_effect(eager, self.standby_sync(), spec).await?;
        let steady_files = self.config_files_in_effect(steady, self.standby_sync(), spec).await?;
        if is_locked {
            Box::pin(self.reconfigure_without_sql(&files)).await?;
        } else {
            let mut session = self.take_worker_session();
            self.reconfigure(&mut session, &files).await?;
            await_standby_settings(&mut session, duty.epoch).await?;
            self.worker_session.put(session);
        }
        let mut memory = self.state.lock_unpoisoned();
        memory.process.following = Some(FollowProgress::new(duty.streams_from().1, awake()));
        memory.process.conf_once_streaming = Some(steady_files);
        Ok(())
    }

    /// Fails if the running standby might stream before it has dropped an [`AbandonedRecord`].
    async fn ensure_no_abandoned_record(&self, duty: &StandbyDuty) -> Result<()> {
        let (wal, bytes) = (self.settings.layout.wal_dir(), self.segment_bytes().await?);
        let (dir, lineage) = (wal.clone(), duty.lineage.clone());
        let found = blocking(move || AbandonedRecord::find(&dir, &lineage, bytes)).await?;
        let Some(record) = found.map_err(error::file)? else { return Ok(()) };
        if !self.is_locked_out() {
            let mut session = self.take_worker_session();
            let status = session.standby_status().await.map_err(error::sql)?;
            self.worker_session.put(session);
            // A WAL receiver might write the same page.
            if status.has_receiver || !is_sealed(&status) {
                return Err(Error::AbandonedRecord);
            }
        }
        self.terminate_abandoned_record(duty, bytes).await?;
        // The startup process rereads pg_wal after it has learned of a timeline, and before it streams it.
        let newest = blocking(move || timeline_history::newest(&wal)).await?;
        match newest.map_err(|e| Error::Failed(e.to_string()))? {
            Some(known) if known.timeline > record.timeline => Err(Error::AbandonedRecord),
            _ => Ok(()),
        }
    }

    /// The server must be stopped or sealed.
    pub(crate) async fn terminate_abandoned_record(
        &self,
        duty: &StandbyDuty,
        segment_bytes: u64,
    ) -> Result<()> {
        let (wal, user) = (self.settings.layout.wal_dir(), self.user.clone());
        let lineage = duty.lineage.clone();
        let terminate = move || {
            let record = AbandonedRecord::find(&wal, &lineage, segment_bytes)?;
            record.map_or(Ok(()), |record| record.terminate(&user))
        };
        // New settings wait for this queue, so a canceled call cannot write under a WAL receiver.
        self.settings_writes.write(terminate).await?.map_err(error::file)
    }

    /// Returns why a standby that does not stream needs a restart. An incomplete last record alone is
    /// no reason: under load, every interrupted stream ends with one.
    pub(crate) async fn stuck_replay(&self, status: &StandbyStatus) -> Option<String> {
        let now = awake();
        let (reason, stalled) = self.following(|f| (f.restart_reason(now), f.stalled_for(now)))?;
        let reason = reason?;
        let may_wait = stalled < INCOMPLETE_RECORD_TIMEOUT
            && self.is_wal_intact(status.replay?, status.receive).await.unwrap_or(false);
        (!may_wait).then_some(reason)
    }

    async fn is_wal_intact(&self, replayed: Lsn, received: Option<Lsn>) -> Result<bool> {
        let Some(timeline) = self.newest_timeline_at(replayed).await? else { return Ok(false) };
        if self.unreadable_wal(timeline, replayed, received).await?.is_some() {
            return Ok(false);
        }
        // An upstream standby can pass its abandoned record on, just before it drops that itself.
        let (wal, bytes) = (self.settings.layout.wal_dir(), self.segment_bytes().await?);
        blocking(move || {
            let history =
                timeline_history::newest(&wal).map_err(|e| Error::Failed(e.to_string()))?;
            let Some(history) = history else { return Ok(true) };
            Ok(AbandonedRecord::find(&wal, &history.lineage(), bytes)
                .map_err(error::file)?
                .is_none())
        })
        .await?
    }

    /// Fails if the running standby may have switched to a timeline outside the timeline history
    /// that it is assigned to follow.
    async fn ensure_on_lineage(&self, duty: &StandbyDuty) -> Result<()> {
        let wal = self.settings.layout.wal_dir();
        let bytes = self.segment_bytes().await?;
        let lineage = duty.lineage.0.iter().map(|e| e.epoch.timeline()).collect();
        let found =
            blocking(move || timeline_history::stray_timelines(&wal, &lineage, bytes)).await?;
        let found = found.map_err(|e| Error::Failed(e.to_string()))?;
        if found.is_empty() {
            return Ok(());
        }
        let named: Vec<String> = found.iter().map(ToString::to_string).collect();
        Err(Error::WrongTimeline(format!("timeline {}", named.join(", "))))
    }

    pub(crate) fn remote(&self, address: &str) -> Result<RemoteServer> {
        let (host, port) = host_and_port(address)?;
        if let Some(remote) = self.source_remote(&host, port) {
            return Ok(remote);
        }
        let login = self.settings.keyring.logins.active().rewind.clone();
        Ok(RemoteServer { host, port, login, superuser: None, encrypted: self.requires_tls() })
    }

    /// Like [`Self::remote`], for the queries without which this member cannot rejoin. They may take
    /// a reserved connection, because the clients that hold all others may be waiting for it.
    pub(crate) fn remote_for_rejoin(&self, address: &str) -> Result<RemoteServer> {
        let superuser = Some(self.settings.keyring.logins.active().superuser.clone());
        let superuser = superuser.filter(|_| !self.is_source(address));
        Ok(RemoteServer { superuser, ..self.remote(address)? })
    }

    /// See [`quorate_agent::driver::DataStorage::control_info`].
    pub(crate) async fn control_info(&self) -> Result<ControlInfo> {
        let pgdata = &self.settings.layout.pgdata;
        let control =
            controldata::read(&self.binaries, &self.user, pgdata).await.map_err(error::control)?;
        let label = pgdata.join("backup_label");
        let label = blocking(move || files::exists(&label)).await?.map_err(error::file)?;
        let was_primary = matches!(
            control.state,
            DbState::ShutDown | DbState::ShuttingDown | DbState::InProduction
        );
        Ok(ControlInfo {
            self_contained: !label && !control.backup_end_required,
            primary_epoch: was_primary.then(|| control.newest_timeline().epoch()),
        })
    }

    /// See [`quorate_agent::driver::StandbyRole::check_standby`].
    pub(crate) async fn check_standby(
        &self,
        duty: &StandbyDuty,
        standby: &Upstream,
        spec: &ClusterSpec,
    ) -> Result<()> {
        source::check_standby(self, duty, standby, spec).await
    }

    pub(crate) async fn check_clone_source(
        &self,
        duty: &StandbyDuty,
        standby: &Upstream,
    ) -> Result<()> {
        source::check_clone_source::<BootRuntime>(self, duty, standby).await
    }

    pub(crate) async fn source(&self, address: &str, user: &str) -> Result<SourceServer> {
        let (mut host, port) = host_and_port(address)?;
        let remote = self.remote(address)?;
        let user = if self.is_source(address) { remote.login.user() } else { user };
        let mut connection = quorate_postgres::config::conf::connection(remote.encrypted);
        let addresses = self.resolve_host(&host).await;
        if !addresses.is_empty() {
            // Repeat the host name for each address, as in the walreceiver's connection string.
            host = vec![host.as_str(); addresses.len()].join(",");
            let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
            connection.insert("hostaddr".to_owned(), addresses.join(","));
        }
        let passfile = self.settings.passfile();
        Ok(SourceServer { host, port, user: user.to_owned(), passfile, connection })
    }

    pub(crate) async fn primary_lsn(&self, duty: &StandbyDuty) -> Result<(Epoch, Lsn)> {
        source::primary_lsn(self, duty).await
    }

    pub(crate) async fn await_primary(
        &self,
        duty: &StandbyDuty,
        checkpoint: bool,
    ) -> Result<WalPosition> {
        source::await_primary::<BootRuntime>(self, duty, checkpoint).await
    }

    pub(crate) async fn check_system_id(&self, found: SystemId) -> Result<()> {
        source::check_system_id(self, found).await
    }
}

impl source::RemoteQuery for PgDatabase {
    type Remote = RemoteServer;

    fn now(&self) -> MonotonicTime {
        awake()
    }

    fn remote(&self, address: &str) -> Result<RemoteServer> {
        self.remote_for_rejoin(address)
    }

    async fn query_wal_position(
        &self,
        remote: &RemoteServer,
        deadline: Duration,
    ) -> Result<WalPosition> {
        self.handle_remote_result(remote, remote.wal_position(deadline).await).await
    }

    async fn query_upstream_info(
        &self,
        remote: &RemoteServer,
        deadline: Duration,
    ) -> Result<UpstreamInfo> {
        self.handle_remote_result(remote, remote.upstream_info(deadline).await).await
    }

    async fn has_wal(&self, remote: &RemoteServer, lsn: Lsn, deadline: Duration) -> Result<bool> {
        remote.has_wal(lsn, self.segment_bytes().await?, deadline).await.map_err(error::sql)
    }

    async fn system_id(&self) -> Result<Option<SystemId>> {
        Ok(self.load_record().await?.and_then(|record| record.system_id))
    }

    async fn segment_bytes(&self) -> Result<u64> {
        self.segment_bytes().await
    }

    async fn newest_timeline_at(&self, lsn: Lsn) -> Result<Option<Timeline>> {
        let (dir, bytes) = (self.settings.layout.wal_dir(), self.segment_bytes().await?);
        Ok(blocking(move || wal::newest_timeline_at(&dir, lsn, bytes)).await?.ok())
    }

    fn following<T>(&self, f: impl FnOnce(&mut FollowProgress) -> T) -> Option<T> {
        self.state.lock_unpoisoned().process.following.as_mut().map(f)
    }
}

/// Waits until a reload has reached this SQL session, so that it shows the settings of a standby of
/// `epoch`. The postmaster signals the startup process in the same reload.
async fn await_standby_settings(session: &mut SqlSession, epoch: Epoch) -> Result<()> {
    let sql = "SELECT current_setting('quorate.role', true) AS role, \
               current_setting('quorate.epoch', true) AS epoch";
    let started = Instant::now();
    loop {
        let row = session.row(sql).await.map_err(error::sql)?;
        let text = |column| row.optional(column).map_err(error::sql);
        if text("role")? == Some("standby") && text("epoch")? == Some(&epoch.to_string()) {
            return Ok(());
        }
        if started.elapsed() >= RELOAD_TIMEOUT {
            return Err(timed_out("reloading the configuration", RELOAD_TIMEOUT));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
