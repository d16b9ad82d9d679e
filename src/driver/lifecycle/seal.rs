//! Seals the running standby for a failover, so that it receives no more WAL from older epochs, and
//! determines the end of its WAL.

use std::time::Duration;

use quorate_agent::driver::{Error, SealedWalEnd};
use quorate_agent::steps;
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::state::ClusterSpec;
use quorate_host::runtime::BootRuntime;
use quorate_postgres::process::proc_stats::BlockDevice;
use quorate_postgres::wal::replay_progress;
use quorate_postgres::wal::tail::{self, WalTail};
use quorate_postgres::wal::timeline_history::{self, TimelineHistory};
use quorate_types::lock::MutexExt;
use quorate_types::pg_status::StandbyStatus;
use quorate_types::{Epoch, Lsn, Timeline};
use tracing::warn;

use super::catalog_lock::LastSeal;
use crate::error::{self, Result};
use crate::parameters::conf::ReplicationRole;
use crate::server::{PgServer, StepDriver};
use crate::{PgDatabase, blocking};

/// Sampling period for deciding whether a standby that is still replaying makes progress.
const PROGRESS_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// Builds a timeline's lineage (the start LSN of each epoch) from its history file. `None` stands
/// for a first timeline, which has no such file.
pub(crate) fn lineage(timeline: Timeline, history: Option<&TimelineHistory>) -> Lineage {
    history.map_or_else(|| Lineage::root(timeline.epoch()), TimelineHistory::lineage)
}

impl PgDatabase {
    pub(crate) async fn seal(&self, promise: Epoch, spec: &ClusterSpec) -> Result<SealedWalEnd> {
        self.running()?;
        // Pending follower settings must not overwrite those of the seal.
        self.state.lock_unpoisoned().process.conf_once_streaming = None;
        let driver = StepDriver { database: self, spec };
        let mut session = self.take_worker_session();
        let mut server = PgServer::for_database(&mut session, self);
        let sealed = steps::seal::seal::<BootRuntime, _>(&driver, &mut server, promise).await;
        self.worker_session.put(session);
        // The agent kills a server whose seal keeps timing out, which would not speed the disk up.
        if matches!(sealed, Err(Error::TimedOut { .. })) && self.settings_writes.is_writing() {
            let reason = "the disk has not written the configuration files yet";
            warn!(reason, "could not stop streaming for the failover");
            return Err(Error::NotReady(reason.to_owned()));
        }
        // Any other server is restarted sealed after repeated timeouts.
        let only_sealed = self.state.lock_unpoisoned().process.only_sealed;
        let is_locked = sealed.is_err() && only_sealed && self.awaits_replayed_lock().await;
        let position = if is_locked { Box::pin(self.seal_without_sql()).await? } else { sealed? };
        {
            let process = &mut self.state.lock_unpoisoned().process;
            process.following = None;
            process.last_seal =
                Some(LastSeal { timeline: position.wal_epoch.timeline(), is_locked });
        }
        // A restart would lose the evidence, so the worker has to record it first. Such a member is
        // not promoted.
        if !only_sealed && position.unreadable.is_none() {
            self.ensure_no_partial_timeline_switch(position.wal_epoch.timeline()).await?;
        }
        Ok(position)
    }

    /// See [`quorate_agent::driver::StandbyRole::seal_early`].
    pub(crate) async fn seal_early(
        &self,
        promise: Epoch,
        spec: &ClusterSpec,
    ) -> Result<Option<SealedWalEnd>> {
        self.running()?;
        self.state.lock_unpoisoned().process.conf_once_streaming = None;
        let driver = StepDriver { database: self, spec };
        let mut session = self.take_worker_session();
        let mut server = PgServer::for_database(&mut session, self);
        let sealed =
            steps::early_seal::seal_early::<BootRuntime, _>(&driver, &mut server, promise).await;
        self.worker_session.put(session);
        sealed
    }

    /// See [`quorate_agent::driver::StandbyRole::unblock_replay`].
    pub(crate) async fn unblock_replay(&self) -> Result<()> {
        self.running()?;
        let mut session = self.take_worker_session();
        let mut server = PgServer::for_database(&mut session, self);
        let status = steps::Server::standby_status(&mut server).await?;
        steps::seal::unblock_replay(&mut server, &status).await?;
        self.worker_session.put(session);
        Ok(())
    }

    /// See [`steps::Driver::unreadable_wal`].
    pub(crate) async fn unreadable_wal(
        &self,
        timeline: Timeline,
        replayed: Lsn,
        received: Option<Lsn>,
    ) -> Result<Option<String>> {
        let segment_bytes = self.segment_bytes().await?;
        let find = |written_here: bool| {
            let wal = self.settings.layout.wal_dir();
            blocking(move || {
                let booted = tail::boot_time();
                let tail = WalTail { timeline, replayed, received, written_here, booted };
                tail::find_damage(&wal, segment_bytes, &tail)
            })
        };
        let mut damage = find(false).await?.map_err(error::file)?;
        if damage.is_some()
            && self.load_record().await?.is_some_and(|record| record.held >= timeline.epoch())
        {
            damage = find(true).await?.map_err(error::file)?;
        }
        Ok(damage.map(|damage| damage.to_string()))
    }

    /// Fails if the server may have switched to a timeline after `own` without having any WAL
    /// record of that timeline. If promoted, it would read a half-written segment of that timeline
    /// and list it as an ancestor whose WAL its standbys cannot get. A restart fixes both.
    async fn ensure_no_partial_timeline_switch(&self, own: Timeline) -> Result<()> {
        let wal = self.settings.layout.wal_dir();
        match blocking(move || timeline_history::newest(&wal)).await? {
            Ok(Some(newest)) if newest.timeline > own => {
                Err(Error::WrongTimeline(format!("timeline {}", newest.timeline)))
            }
            Ok(_) => Ok(()),
            Err(error) => Err(Error::Failed(error.to_string())),
        }
    }

    /// See [`quorate_agent::driver::StandbyRole::idle_sealed`].
    pub(crate) async fn idle_sealed(&self, promise: Epoch, spec: &ClusterSpec) -> Result<()> {
        self.running()?;
        let role = ReplicationRole::SealedIdle { promised: promise };
        let files = self.config_files_in_effect(role, self.standby_sync(), spec).await?;
        let mut session = self.take_worker_session();
        self.reconfigure(&mut session, &files).await?;
        self.worker_session.put(session);
        Ok(())
    }

    /// Checks whether a standby that is still replaying makes progress. If its processes cannot be
    /// inspected, its own status is trusted.
    pub(crate) async fn is_making_progress(&self, status: &StandbyStatus) -> bool {
        let Some(postmaster) = self.postmaster_pid().await else { return false };
        let pgdata = self.settings.layout.pgdata.clone();
        // The lookup can block on the file system.
        let disk = tokio::time::timeout(
            PROGRESS_SAMPLE_INTERVAL,
            blocking(move || BlockDevice::for_path(&pgdata)),
        )
        .await;
        let disk = disk.ok().and_then(Result::ok).and_then(std::result::Result::ok).flatten();
        replay_progress::is_progressing(status, postmaster, disk, PROGRESS_SAMPLE_INTERVAL)
            .await
            .unwrap_or(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(timeline: u32, text: &str) -> Vec<(u64, u64)> {
        let history = TimelineHistory::parse(Timeline(timeline), text).unwrap();
        let lineage = lineage(Timeline(timeline), Some(&history));
        assert_eq!(lineage.problem(), None);
        lineage.0.iter().map(|e| (e.epoch.0, e.start.0)).collect()
    }

    #[test]
    fn histories_become_lineages() {
        assert_eq!(lineage(Timeline(4), None), Lineage::root(Epoch(4)));
        assert_eq!(parse(5, "1\t0/100\tx\n3\t0/200\tx\n"), [(1, 0), (3, 0x100), (5, 0x200)]);
        // Timeline 3 started at 0x300 and was left at 0x200, so it owns no WAL.
        assert_eq!(parse(5, "1\t0/300\tx\n3\t0/200\tx\n"), [(1, 0), (5, 0x200)]);
    }
}
