//! Sealing of a running standby, and the start LSN of each epoch in its WAL.

use quorate_agent::driver::{Error, Position};
use quorate_agent::steps;
use quorate_domain::lineage::{Entry, Lineage};
use quorate_types::{Epoch, Lsn, Timeline};
use quorate_world::pg::{DataDir, History};
use quorate_world::schedule::Event;

use super::SimDatabase;
use super::server::Session;
use crate::Rt;

/// Builds the lineage of a timeline from its history.
pub(super) fn lineage(history: &History) -> Lineage {
    let mut bound = Lsn(u64::MAX);
    let mut kept: Vec<Entry> = Vec::new();
    for (timeline, start) in history.newest_first() {
        // An ancestor that was followed but never reached starts after its own end.
        if start <= bound {
            bound = start;
            kept.push(Entry { epoch: timeline.epoch(), start });
        }
    }
    kept.reverse();
    Lineage(kept)
}

/// Returns the start LSN of each epoch in the history of `timeline`.
pub(super) fn lineage_of(dir: &DataDir, timeline: Timeline) -> Lineage {
    lineage(&dir.history(timeline))
}

impl SimDatabase {
    pub(super) async fn seal(&self, promise: Epoch) -> Result<Position, Error> {
        self.running()?;
        self.memory().settled = None;
        let mut server = Session(&self.machine);
        let position = steps::seal::seal::<Rt, _>(&self, &mut server, promise).await?;
        self.memory().following = None;
        self.machine
            .step(Event::Sealed, format!("it is sealed for epoch {promise} at {}", position.lsn));
        Ok(position)
    }
}
