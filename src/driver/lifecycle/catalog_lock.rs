//! Observes, seals, promotes and redirects a standby on which a catalog lock blocks every login.
//!
//! A standby replays exclusive locks. If the primary fails during `VACUUM FULL` of a catalog, only a
//! promotion, or WAL from a new primary, releases them. These steps use files and signals instead of
//! SQL, and are taken only after the usual ones have failed on a lock.
//! [`quorate_agent::steps::promote`] defines their order in a promotion.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_agent::driver::{Error, SealedWalEnd, ServerStatus};
use quorate_postgres::auth::login_fallback::AGENT_ROLE;
use quorate_postgres::files;
use quorate_postgres::process::pending_logins::{LoginScope, PendingLogins};
use quorate_postgres::process::titles::{self, ReceiverActivity};
use quorate_postgres::process::{signals, start};
use quorate_postgres::sql::ping;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::tools::controldata;
use quorate_postgres::wal::local_end::{LocalEnd, LocalWal};
use quorate_postgres::wal::{newest_timeline_at, timeline_history};
use quorate_types::Timeline;
use quorate_types::lock::MutexExt;
use tracing::warn;

use super::seal::lineage;
use crate::error::{self, Result, failed};
use crate::parameters::conf::ConfigFiles;
use crate::{PgDatabase, STATEMENT_TIMEOUT, blocking};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The latest seal of the running standby.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LastSeal {
    pub timeline: Timeline,
    /// Whether a catalog lock has kept the agent out.
    pub is_locked: bool,
}

impl PgDatabase {
    /// Whether the running standby was sealed without SQL.
    pub(crate) fn is_locked_out(&self) -> bool {
        self.state.lock_unpoisoned().process.last_seal.is_some_and(|seal| seal.is_locked)
    }

    /// See [`quorate_agent::steps::promote::Promoter::awaits_replayed_lock`].
    pub(super) async fn awaits_replayed_lock(&self) -> bool {
        self.locked_standby().await == Some(ReceiverActivity::Absent)
    }

    async fn locked_standby(&self) -> Option<ReceiverActivity> {
        let postmaster = self.postmaster_pid().await?;
        let check = blocking(move || titles::locked_standby(postmaster, AGENT_ROLE));
        tokio::time::timeout(STATEMENT_TIMEOUT, check).await.ok()?.ok()?.ok()?
    }

    /// Returns the status of a standby that has lost its upstream, if a lock blocks the status
    /// query. No failover starts unless enough standbys report one.
    pub(crate) async fn status_without_sql(&self) -> Option<ServerStatus> {
        let known = {
            let process = &mut self.state.lock_unpoisoned().process;
            let known = process.locked_wal_end.take();
            // On a sealed server, the blocked query is the evidence for `awaits_replayed_lock`.
            let is_sealed = process.only_sealed || process.last_seal.is_some();
            (!is_sealed && process.commits.is_status_overdue()).then_some(known)?
        };
        self.locked_standby().await.filter(|receiver| *receiver != ReceiverActivity::Streaming)?;
        let end = match known {
            Some(end) => end,
            None => self.read_local_end().await.ok()?.0.lsn,
        };
        self.state.lock_unpoisoned().process.locked_wal_end = Some(end);
        Some(ServerStatus::Locked { wal_end: end })
    }

    pub(super) async fn known_postmaster(&self) -> Result<i32> {
        let unknown = || Error::NotReady("the postmaster's PID is unknown".to_owned());
        self.postmaster_pid().await.ok_or_else(unknown)
    }

    /// Reads from `pg_wal` where replay has stopped.
    async fn read_local_end(&self) -> Result<(LocalEnd, u64)> {
        let (layout, postmaster) = (&self.settings.layout, self.known_postmaster().await?);
        let control = controldata::read(&self.binaries, &self.user, &layout.pgdata).await;
        let (control, wal) = (control.map_err(error::control)?, layout.wal_dir());
        let read = move || {
            let (system_id, segment_bytes) = (control.system_id, control.segment_bytes);
            let newest = timeline_history::newest(&wal).map_err(failed)?;
            let history = newest.as_ref().filter(|newest| newest.timeline >= control.timeline);
            let checkpoint = (control.checkpoint, control.timeline);
            let local = LocalWal { dir: &wal, system_id, segment_bytes, checkpoint, history };
            let reached = titles::replayed_segment(postmaster, segment_bytes);
            let end = reached.map(|segment| local.find_end(segment.number)).transpose();
            let end = end.map_err(failed)?.flatten();
            let end = end.ok_or_else(|| Error::NotReady("replay has not finished".to_owned()))?;
            Result::Ok((end, segment_bytes))
        };
        blocking(read).await?
    }

    /// Determines the end of WAL of a server that was started sealed, so that its files are final.
    pub(super) async fn seal_without_sql(&self) -> Result<SealedWalEnd> {
        let (LocalEnd { lsn, damaged_page }, segment_bytes) = self.read_local_end().await?;
        let wal = self.settings.layout.wal_dir();
        let read = move || {
            let timeline = newest_timeline_at(&wal, lsn, segment_bytes).map_err(failed)?;
            Result::Ok((timeline, timeline_history::read(&wal, timeline).map_err(failed)?))
        };
        let (timeline, history) = blocking(read).await??;
        warn!(%lsn, "a catalog lock of the lost primary blocks all logins; read the end of WAL from pg_wal");
        let unreadable = match damaged_page {
            Some(page) => Some(format!("a page with a damaged header follows at {page}")),
            None => self.unreadable_wal(timeline, lsn, None).await?,
        };
        Ok(SealedWalEnd {
            wal_epoch: timeline.epoch(),
            lsn,
            lineage: lineage(timeline, history.as_ref()),
            unreadable,
            has_tail: true,
            wal_time: None,
        })
    }

    /// Like [`Self::reconfigure`]. On return, every new process has the settings.
    pub(crate) async fn reconfigure_without_sql(&self, files: &ConfigFiles) -> Result<()> {
        if let Some(name) = self.write_config_files(files).await?.first() {
            return Err(failed(format!("could not reset {name}, which ALTER SYSTEM has set")));
        }
        // A reload ignores all files if one has a syntax error.
        let name = "synchronous_standby_names";
        let names = self.configured_value(name).await?;
        if names != files.settings.synchronous.render() {
            return Err(failed(format!("the configuration files set {name} to \"{names}\"")));
        }
        signals::reload(self.known_postmaster().await?).map_err(failed)?;
        // Two pings span an iteration of the postmaster's loop.
        for _ in 0..2 {
            if !ping::is_accepting(&self.target(), STATEMENT_TIMEOUT).await {
                return Err(Error::NotReady("the postmaster does not respond".to_owned()));
            }
        }
        if files.settings.role.receives_wal() {
            self.unblock_subscriptions().await?;
        }
        self.state.lock_unpoisoned().process.reload_due = false;
        Ok(())
    }

    pub(super) async fn configured_value(&self, name: &str) -> Result<String> {
        let value =
            start::configured_value(&self.binaries, &self.user, &self.settings.layout, name);
        value.await.map_err(error::start)
    }

    /// See [`quorate_agent::steps::Server::terminate_all_connections`].
    pub(crate) async fn terminate_all_connections(&self) -> Result<()> {
        let postmaster = self.known_postmaster().await?;
        let terminate = move || {
            // With no session listed, every connection counts as a login.
            let mut all = PendingLogins::list(postmaster, LoginScope::All)?;
            all.update(&BTreeSet::new())?;
            all.terminate()
        };
        blocking(terminate).await?.map_err(failed)
    }

    /// Requests a promotion as `pg_ctl` does, and waits until `session` reaches a primary. The caller
    /// must apply a timeout.
    pub(crate) async fn signal_promotion(&self, session: &mut SqlSession) -> Result<()> {
        let postmaster = self.known_postmaster().await?;
        let (file, user) = (self.settings.layout.pgdata.join("promote"), self.user.clone());
        let request = move || {
            files::write_atomic(&file, b"", 0o600, &user).map_err(error::file)?;
            signals::check_promotion(postmaster).map_err(failed)?;
            Result::Ok(())
        };
        // A start waits for this queue and removes the request, so a canceled call promotes no later server.
        self.settings_writes.write(request).await??;
        while !matches!(session.is_in_recovery().await, Ok(false)) {
            // This wakes the WAL summarizer, for which a promotion waits.
            signals::reload(postmaster).map_err(failed)?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
