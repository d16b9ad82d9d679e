//! Observes and seals a standby on which a catalog lock blocks all logins, as production does from
//! process titles and WAL files.

use std::time::Duration;

use quorate_agent::driver::{Error, SealedWalEnd, ServerStatus};
use quorate_agent::steps::promote::{self, Access, Promoter};
use quorate_agent::steps::{Driver, Server as _};
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_types::{Epoch, Lsn, Timeline};
use quorate_world::pg::SimStatus;
use quorate_world::pg::wal::segment;

use super::step_driver::SimSession;
use super::{Result, SimDatabase};
use crate::Rt;

/// Time without a response after which the status is read without SQL.
const STATUS_OVERDUE: Duration = Duration::from_secs(3);

/// The latest seal of the running standby.
#[derive(Debug, Clone, Copy)]
pub(super) struct LastSeal {
    pub timeline: Timeline,
    /// Whether a catalog lock has kept the agent out.
    pub is_locked: bool,
}

impl SimDatabase {
    /// Returns the status of a locked standby, and the end of the WAL in its files.
    fn locked_standby(&self) -> Option<(SimStatus, Lsn)> {
        let inner = self.machine.lock();
        let server = &inner.host.server;
        let status = server.status().ok().filter(|_| server.blocks_logins())?;
        let end = server.run()?.wal.flushed.max(status.replay);
        Some((status, end))
    }

    pub(super) fn is_locked_without_receiver(&self) -> bool {
        self.locked_standby().is_some_and(|(status, _)| !status.has_receiver)
    }

    /// Returns the end of WAL of a locked standby that does not stream, once replay has reached the
    /// last segment.
    fn local_end(&self) -> Option<Lsn> {
        let (status, end) = self.locked_standby()?;
        (status.streaming.is_none() && segment(status.replay) == segment(end)).then_some(end)
    }

    pub(super) fn status_without_sql(&self) -> Option<ServerStatus> {
        let since = {
            let memory = self.memory();
            memory.unanswered_since.filter(|_| !memory.only_sealed && memory.last_seal.is_none())?
        };
        let is_overdue = self.machine.now().since(since) >= STATUS_OVERDUE;
        self.local_end().filter(|_| is_overdue).map(|wal_end| ServerStatus::Locked { wal_end })
    }

    pub(super) async fn seal_without_sql(&self) -> Result<SealedWalEnd> {
        let unfinished = || Error::NotReady("replay has not finished".to_owned());
        let lsn = self.local_end().ok_or_else(unfinished)?;
        let timeline = Driver::timeline_at(&self, lsn).await?;
        let lineage = SimSession(&self.machine).lineage(timeline).await?;
        let unreadable = Driver::unreadable_wal(&self, timeline, lsn, None).await?;
        self.machine.trace(|| format!("all logins are blocked; the WAL files end at {lsn}"));
        let wal_epoch = timeline.epoch();
        let lineage = lineage.unwrap_or_else(|| Lineage::root(wal_epoch));
        Ok(SealedWalEnd { wal_epoch, lsn, lineage, unreadable, has_tail: true, wal_time: None })
    }
}

impl Promoter for SimDatabase {
    fn is_locked_out(&self) -> bool {
        self.memory().last_seal.is_some_and(|seal| seal.is_locked)
    }

    async fn awaits_replayed_lock(&self) -> bool {
        self.is_locked_without_receiver()
    }

    fn timeline_for_signals(&self) -> Option<Timeline> {
        self.memory().last_seal.map(|seal| seal.timeline)
    }

    async fn attempt(&self, epoch: Epoch, sync: &SyncConfig, access: Access) -> Result<Lineage> {
        let mut server = SimSession(&self.machine);
        promote::promote::<Rt, _>(&self, &mut server, epoch, sync, access).await
    }
}
