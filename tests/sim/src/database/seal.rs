//! Sealing of a running standby, and the start LSN of each epoch in its WAL.

use quorate_agent::driver::{Error, SealedWalEnd};
use quorate_agent::steps;
use quorate_domain::protocol::lineage::{Lineage, LineageEntry};
use quorate_types::{Epoch, Lsn, Timeline};
use quorate_world::pg::{DataDir, TimelineHistory};
use quorate_world::schedule::TriggerEvent;

use super::SimDatabase;
use super::catalog_lock::LastSeal;
use super::step_driver::SimSession;
use crate::Rt;

/// Builds the lineage of a timeline from its history.
pub(super) fn lineage(history: &TimelineHistory) -> Lineage {
    let mut bound = Lsn(u64::MAX);
    let mut entries: Vec<LineageEntry> = Vec::new();
    for (timeline, start) in history.newest_first() {
        // An ancestor that was followed but never reached starts after its own end.
        if start <= bound {
            bound = start;
            entries.push(LineageEntry { epoch: timeline.epoch(), start });
        }
    }
    entries.reverse();
    Lineage(entries)
}

/// Returns the start LSN of each epoch in the history of `timeline`.
pub(super) fn lineage_of(dir: &DataDir, timeline: Timeline) -> Lineage {
    lineage(&dir.history(timeline))
}

impl SimDatabase {
    pub(super) async fn seal_early(&self, promise: Epoch) -> Result<Option<SealedWalEnd>, Error> {
        self.running()?;
        self.memory().connected_settings = None;
        steps::early_seal::seal_early::<Rt, _>(&self, &mut SimSession(&self.machine), promise).await
    }

    pub(super) async fn unblock_replay(&self) -> Result<(), Error> {
        self.running()?;
        let mut server = SimSession(&self.machine);
        let status = steps::Server::standby_status(&mut server).await?;
        steps::seal::unblock_replay(&mut server, &status).await
    }

    pub(super) async fn seal(&self, promise: Epoch) -> Result<SealedWalEnd, Error> {
        self.running()?;
        self.memory().connected_settings = None;
        let mut server = SimSession(&self.machine);
        let sealed = steps::seal::seal::<Rt, _>(&self, &mut server, promise).await;
        let only_sealed = self.memory().only_sealed;
        let is_locked = sealed.is_err() && only_sealed && self.is_locked_without_receiver();
        let position = if is_locked { self.seal_without_sql().await? } else { sealed? };
        let last_seal = LastSeal { timeline: position.wal_epoch.timeline(), is_locked };
        self.memory().last_seal = Some(last_seal);
        self.memory().following = None;
        self.machine
            .step(TriggerEvent::Sealed, format!("sealed for epoch {promise} at {}", position.lsn));
        Ok(position)
    }
}
