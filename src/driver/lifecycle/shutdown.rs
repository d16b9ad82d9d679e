//! Clean shutdown of PostgreSQL. `crate::agent::steps` defines the order of the steps.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use quorate_agent::driver::{Error, PendingShutdown, RedoDistance, StillRequested};
use quorate_agent::steps::{CheckpointSample, Postmaster, PreCheckpoint, pre_checkpoint, stop};
use quorate_domain::plan::ReplayQuorum;
use quorate_domain::state::source::{SourceStage, UncopiedData};
use quorate_host::clock::BootClock;
use quorate_host::runtime::BootRuntime;
use quorate_postgres::data_dir::{slot_image, unlogged};
use quorate_postgres::process::{proc_stats, walsenders};
use quorate_postgres::sql::notifications;
use quorate_postgres::sql::probe::last_checkpoint;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::tools::controldata;
use quorate_postgres::wal::last_commit::last_commit_end;
use quorate_types::lock::MutexExt;
use quorate_types::pg_status::Walsender;
use quorate_types::{Lsn, MemberName};
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::error::{self, Result};
use crate::monitoring::unlogged::UnloggedRelations;
use crate::server::{CheckpointSession, PgServer, WalsenderSession};
use crate::slots::external::usable_client_slots;
use crate::{PgDatabase, STATEMENT_TIMEOUT, blocking};

/// Number of times that listeners are told that all notifications are sent. A commit of the write
/// probe or of autovacuum outdates a declaration, and rounds lengthen the pause on a busy host.
const LISTENER_ROUNDS: u32 = 7;
/// The interval at which listeners check.
const LISTENER_INTERVAL: Duration = Duration::from_millis(20);
/// Time after which no further round begins.
const LISTENER_PAUSE_MAX: Duration = Duration::from_millis(750);
/// Time for which the write probe then waits for the shutdown.
const WRITE_PROBE_DELAY: Duration = Duration::from_millis(750);
const CHILDREN_SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);
const SECOND_SIGNAL_DELAY: Duration = Duration::from_millis(100);

impl PgDatabase {
    /// See [`quorate_agent::driver::PrimaryRole::await_replay`].
    pub(crate) async fn await_replay(&self, quorum: &ReplayQuorum) -> Result<Vec<MemberName>> {
        self.running()?;
        let mut session = self.take_worker_session();
        let mut server = PgServer::for_database(&mut session, self);
        let awaited = stop::await_replay::<BootRuntime, _, _>(self, &mut server, quorum).await;
        self.worker_session.put(session);
        awaited
    }

    /// See [`quorate_agent::driver::Monitoring::redo_distance`].
    pub(crate) async fn redo_distance(&self) -> Result<RedoDistance> {
        self.running()?;
        let mut session = self.take_worker_session();
        let last = last_checkpoint(&mut session).await.map_err(error::sql)?;
        self.worker_session.put(session);
        Ok(RedoDistance { redo: last.redo, bytes: last.wal_bytes })
    }

    /// See [`quorate_agent::driver::PrimaryRole::prepare_shutdown`].
    pub(crate) async fn prepare_shutdown(&self) -> Result<Option<PendingShutdown>> {
        self.running()?;
        // Maintenance schedules it again if the primary keeps running.
        self.state.lock_unpoisoned().process.analyze = None;
        pre_checkpoint::prepare_shutdown::<BootRuntime, _>(self).await
    }

    /// See [`quorate_agent::steps::Server::await_listeners`].
    pub(crate) async fn await_listeners(&self, session: &mut SqlSession) {
        let has_listeners = std::mem::take(&mut self.state.lock_unpoisoned().process.has_listeners);
        if !has_listeners || !session.is_open() {
            return;
        }
        let started = Instant::now();
        for _ in 0..LISTENER_ROUNDS {
            self.state.lock_unpoisoned().process.write_probe_after =
                Some(Instant::now() + WRITE_PROBE_DELAY);
            if let Err(error) = notifications::declare_signaled(session).await {
                warn!(
                    %error,
                    "could not verify that all notifications were sent; listeners may be disconnected"
                );
                return;
            }
            sleep(LISTENER_INTERVAL).await;
            if started.elapsed() >= LISTENER_PAUSE_MAX {
                return;
            }
        }
    }

    /// See [`quorate_agent::driver::PrimaryRole::list_logical_slots`].
    pub(crate) async fn list_logical_slots(&self) -> Result<BTreeSet<String>> {
        self.running()?;
        let mut session = self.take_worker_session();
        let status = session.primary_status().await.map_err(error::sql)?;
        self.worker_session.put(session);
        Ok(usable_client_slots(&status).filter(|s| !s.physical).map(|s| s.name.clone()).collect())
    }

    /// See [`quorate_agent::driver::PrimaryRole::uncopied_data`].
    pub(crate) async fn uncopied_data(&self, wanted: UncopiedData) -> Result<UncopiedData> {
        let pgdata = self.settings.layout.pgdata.clone();
        blocking(move || {
            let unlogged_tables = wanted.unlogged_tables
                && match unlogged::has_relations(&pgdata) {
                    Err(unlogged::Error::File(error)) => return Err(error::file(error)),
                    // Only an unlogged index causes another error.
                    found => found.unwrap_or(true),
                };
            let logical_slots = wanted.logical_slots
                && !slot_image::read_logical_slots(&pgdata).map_err(error::file)?.is_empty();
            Ok(UncopiedData { unlogged_tables, logical_slots })
        })
        .await?
    }

    /// See [`quorate_agent::driver::PrimaryRole::last_commit_end`].
    pub(crate) async fn last_commit_end(&self) -> Result<Lsn> {
        let pgdata = self.settings.layout.pgdata.clone();
        let read = move || {
            Ok((controldata::is_shut_down(&pgdata)?, controldata::stored_checkpoint(&pgdata)?))
        };
        let (is_shut_down, checkpoint) = blocking(read).await?.map_err(error::file)?;
        let checkpoint =
            checkpoint.ok_or_else(|| Error::Failed("the control file is truncated".to_owned()))?;
        if is_shut_down {
            return Ok(checkpoint);
        }
        let (wal, segment_bytes) = (self.settings.layout.wal_dir(), self.segment_bytes().await?);
        // Gigabytes of WAL can follow the checkpoint.
        let from = checkpoint.max(self.state.lock_unpoisoned().process.last_barrier);
        let found = blocking(move || last_commit_end(&wal, segment_bytes, from)).await?;
        found.map_err(|error| Error::Failed(error.to_string()))
    }

    pub(crate) async fn stop_for_switchover(
        &self,
        target: &MemberName,
        resumable_slots: &BTreeSet<String>,
        still_requested: &StillRequested,
    ) -> Result<()> {
        self.running()?;
        Box::pin(self.await_logical_consumers()).await;
        let mut session = self.take_worker_session();
        Box::pin(self.hand_over_consumers(&mut session)).await;
        let mut server = PgServer::for_database(&mut session, self);
        let stopped = stop::stop_for_switchover::<BootRuntime, _, _>(
            self,
            &mut server,
            target,
            resumable_slots,
            still_requested,
        )
        .await;
        if stopped.is_err() {
            // The primary may keep running.
            self.worker_session.put(session);
        }
        stopped
    }
}

impl Postmaster for PgDatabase {
    type Clock = BootClock;
    type Checkpoints = CheckpointSession;
    type ShutdownSession = WalsenderSession;

    fn clock(&self) -> BootClock {
        BootClock
    }

    fn member(&self) -> &MemberName {
        &self.settings.member
    }

    fn serves_successor(&self, walsender: &Walsender) -> bool {
        self.known_source().is_some_and(|source| source.stage.is_cutover())
            && self.settings.keyring.names.served_member(walsender).is_none()
    }

    fn serves(&self, walsender: &Walsender, member: &MemberName) -> bool {
        self.settings.keyring.names.served_member(walsender).as_ref() == Some(member)
    }

    fn checkpoints(&self) -> CheckpointSession {
        CheckpointSession(
            SqlSession::new(self.target(), STATEMENT_TIMEOUT).with_walsender_fallback(),
        )
    }

    fn with_pre_checkpoint<T>(&self, f: impl FnOnce(&mut Option<PreCheckpoint>) -> T) -> T {
        f(&mut self.state.lock_unpoisoned().process.pre_checkpoint)
    }

    async fn sample_checkpoint(&self) -> CheckpointSample {
        PgDatabase::sample_checkpoint(self).await
    }

    async fn sample_children(&self) -> Option<stop::ChildrenSample> {
        let postmaster = self.postmaster_pid().await?;
        let sample = blocking(move || {
            let children = proc_stats::children(postmaster).ok()?;
            let samples =
                children.iter().filter_map(|pid| proc_stats::sample_process(*pid).ok()?);
            let cpu_ticks = samples.map(|process| process.cpu).sum();
            Some(stop::ChildrenSample { count: children.len(), cpu_ticks })
        });
        timeout(CHILDREN_SAMPLE_TIMEOUT, sample).await.ok()?.ok()?
    }

    fn stopping(&self) -> &AtomicBool {
        &self.stopping
    }

    async fn may_keep_unlogged(&self) -> bool {
        self.unlogged_relations().await == UnloggedRelations::MayBeKept
    }

    fn must_finish_archiving(&self) -> bool {
        self.known_source()
            .is_some_and(|source| matches!(source.stage, SourceStage::Demoting { .. }))
            && self.state.lock_unpoisoned().archive.progress().is_some()
    }

    fn must_keep_unlogged(&self) -> bool {
        self.state.lock_unpoisoned().process.upgrades_unlogged
    }

    async fn open_shutdown_session(&self) -> Option<WalsenderSession> {
        if !self.state.lock_unpoisoned().process.known_status.primary {
            return None;
        }
        let opened =
            Box::pin(SqlSession::open_as_walsender(self.target(), STATEMENT_TIMEOUT)).await;
        if let Err(error) = &opened {
            warn!(%error, "could not connect; a shutdown that stalls can lose asynchronous commits");
        }
        opened.ok().map(WalsenderSession)
    }

    async fn begin_stop(&self) -> Result<()> {
        self.running()?.signal(libc::SIGINT).await.map_err(error::guard)
    }

    async fn terminate_all_walsenders(&self) -> bool {
        let Some(postmaster) = self.postmaster_pid().await else { return false };
        let terminate = blocking(move || {
            let count = walsenders::terminate_all(postmaster).ok()?;
            // One with a full socket blocks while it sends the error.
            std::thread::sleep(SECOND_SIGNAL_DELAY);
            walsenders::terminate_all(postmaster).ok().map(|_| count)
        });
        matches!(timeout(CHILDREN_SAMPLE_TIMEOUT, terminate).await, Ok(Ok(Some(1..))))
    }

    async fn exits_within(&self, wait: Duration) -> bool {
        PgDatabase::exits_within(self, wait).await
    }

    async fn is_shut_down(&self) -> Result<bool> {
        let pgdata = self.settings.layout.pgdata.clone();
        // An unreadable control file does not count as shut down, so the longer timeout applies.
        let read = blocking(move || controldata::is_shut_down(&pgdata).unwrap_or(false));
        tokio::time::timeout(STATEMENT_TIMEOUT, read).await.unwrap_or(Ok(false))
    }

    async fn kill_and_wait(&self) -> Result<()> {
        PgDatabase::kill_and_wait(self).await
    }
}
