//! Seals the running standby and determines the end of its WAL.

use std::time::Duration;

use quorate_agent::driver::{Error, Position};
use quorate_agent::steps;
use quorate_domain::lineage::Lineage;
use quorate_domain::state::ClusterSpec;
use quorate_host::runtime::BootRuntime;
use quorate_postgres::activity::Device;
use quorate_postgres::history::{self, History};
use quorate_postgres::replay;
use quorate_postgres::wal_tail::{self, Tail};
use quorate_types::shown::StandbyStatus;
use quorate_types::{Epoch, Lsn, Timeline};

use crate::conf::Role;
use crate::error::{self, Result};
use crate::server::{Beside, Server};
use crate::{PgDatabase, blocking, lock};

/// Sampling period for deciding whether a standby that is still replaying makes progress.
const LOOK: Duration = Duration::from_millis(500);

/// Builds a timeline's lineage from its history. `None` stands for the history of a first timeline.
pub(super) fn lineage(timeline: Timeline, history: Option<&History>) -> Lineage {
    history.map_or_else(|| Lineage::root(timeline.epoch()), History::lineage)
}

impl PgDatabase {
    pub(super) async fn seal(&self, promise: Epoch, spec: &ClusterSpec) -> Result<Position> {
        self.running()?;
        // Pending follower settings must not overwrite those of the seal.
        lock(&self.memory).life.settled = None;
        let beside = Beside { database: self, spec };
        let mut session = self.take_worker();
        let mut server = Server::of(&mut session, self);
        let sealed = steps::seal::seal::<BootRuntime, _>(&beside, &mut server, promise).await;
        self.worker.put(session);
        let position = sealed?;
        lock(&self.memory).life.following = None;
        // A restart would lose the evidence, so the worker has to record it first. Such a member is not promoted.
        if !lock(&self.memory).life.only_sealed && position.unreadable.is_none() {
            self.refuse_half_turned(position.wal_epoch.timeline()).await?;
        }
        Ok(position)
    }

    /// See [`steps::Driver::unreadable_wal`].
    pub(super) async fn unreadable_wal(
        &self,
        timeline: Timeline,
        replayed: Lsn,
        received: Option<Lsn>,
    ) -> Result<Option<String>> {
        let segment_bytes = self.segment_bytes().await?;
        let find = |written_here: bool| {
            let wal = self.settings.layout.wal_dir();
            blocking(move || {
                let booted = wal_tail::boot_time();
                let tail = Tail { timeline, replayed, received, written_here, booted };
                wal_tail::find_damage(&wal, segment_bytes, &tail)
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

    /// Fails if the server may have switched to a timeline after `own` without having any record of
    /// it. If promoted, it would read a half-written segment of that timeline and list it as an
    /// ancestor whose WAL its standbys cannot get. A restart fixes both.
    async fn refuse_half_turned(&self, own: Timeline) -> Result<()> {
        let wal = self.settings.layout.wal_dir();
        match blocking(move || history::newest(&wal)).await? {
            Ok(Some(newest)) if newest.timeline > own => {
                Err(Error::Astray(format!("timeline {}", newest.timeline)))
            }
            Ok(_) => Ok(()),
            Err(error) => Err(Error::Failed(error.to_string())),
        }
    }

    /// See [`quorate_agent::driver::Database::rest`].
    pub(super) async fn rest(&self, promise: Epoch, spec: &ClusterSpec) -> Result<()> {
        self.running()?;
        let role = Role::Rested { promised: promise };
        let files = self.files_in_force(role, self.standby_sync(), spec).await?;
        let mut session = self.take_worker();
        self.reconfigure(&mut session, &files).await?;
        self.worker.put(session);
        Ok(())
    }

    /// Checks whether a standby that is still replaying makes progress. If its processes cannot be
    /// inspected, its own status is trusted.
    pub(super) async fn gets_on(&self, status: &StandbyStatus) -> bool {
        let Some(postmaster) = self.postmaster_pid().await else { return false };
        let pgdata = self.settings.layout.pgdata.clone();
        // The lookup can block on the file system.
        let disk = tokio::time::timeout(LOOK, blocking(move || Device::of(&pgdata))).await;
        let disk = disk.ok().and_then(Result::ok).and_then(std::result::Result::ok).flatten();
        replay::gets_on(status, postmaster, disk, LOOK).await.unwrap_or(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(timeline: u32, text: &str) -> Vec<(u64, u64)> {
        let history = History::parse(Timeline(timeline), text).unwrap();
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
