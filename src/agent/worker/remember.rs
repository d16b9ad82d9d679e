//! Persists the volume identity and the durable LSN of a running member.
//!
//! They are used to detect data that was reverted to an older state, which then counts in no
//! quorum. See `domain::place`.

use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::desired::{Desired, desired_on};
use quorate_domain::flushed::{has_regressed, replayable};
use quorate_domain::observation::Data;
use quorate_domain::place::{Part, Reached, missing};
use quorate_domain::reconcile::Process;
use quorate_domain::record::DataMark;
use quorate_domain::state::ClusterState;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{Epoch, Lsn};
use tracing::{debug, warn};

use super::{QUICK, Worker};
use crate::driver::{Database, Error, Position, Seen};

/// Interval for persisting the durable LSN. A reverted volume is detected if it lacks more than
/// this much recent WAL.
const REACHED_EVERY: Duration = Duration::from_secs(60);
/// Key of the reverted-data entry in the member's problems.
const OLDER: &str = "older";

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Persists the volume identity once the data was found there, and the durable LSN
    /// periodically. Any other action takes priority.
    pub(super) async fn keep_record(&mut self, state: &ClusterState) {
        let (unplaced, intact) = {
            let inner = self.shared.lock();
            let unplaced = !self.running.placed || inner.record.place.is_none();
            let intact = inner.record.data == DataMark::Intact;
            (unplaced && matches!(inner.data, Data::Present { .. }), intact)
        };
        if intact {
            self.shared.problem(OLDER, None);
        }
        if unplaced {
            let work = self.shared.database.place();
            if let Ok((place, true)) =
                self.interruptible("looking where the data lies", QUICK, work).await
            {
                self.running.placed = self.record(|r| r.place = Some(place)).await.is_ok();
            }
        }
        let now = self.shared.clock.now();
        if now >= self.parts_at {
            self.parts_at = now.plus(REACHED_EVERY);
            let work = self.shared.database.parts();
            let parts =
                self.interruptible("looking where parts of the data lie", QUICK, work).await;
            let record = self.shared.lock().record.clone();
            if let Ok(parts) = parts
                && missing(&record, &parts).is_none()
            {
                let parts: Vec<Part> = parts.iter().map(Part::known).collect();
                if let Err(error) = self.record(|r| r.parts = parts).await {
                    debug!(%error, "where parts of the data lie was not written down");
                }
            }
        }
        let wanted = desired_on(state, &self.shared.member.name, &self.shared.options.node);
        if let Err(error) = self.recheck_sealed().await {
            debug!(%error, "could not record that the member has lost WAL");
        }
        let Some(reached) = self.reached(&wanted) else { return };
        self.shared.lock().symptoms.flushed = Some(reached);
        let known = self.shared.lock().record.reached;
        let news = known.is_none_or(|known| known.epoch != reached.epoch);
        if known == Some(reached) || (!news && now < self.reached_at) {
            return;
        }
        self.reached_at = now.plus(REACHED_EVERY);
        if let Err(error) = self.record(|r| r.reached = Some(reached)).await {
            debug!(%error, "how far the data is was not written down");
        }
    }

    /// Returns the end of a complete WAL record that is known to be on the local disk.
    fn reached(&self, wanted: &Desired) -> Option<Reached> {
        let inner = self.shared.lock();
        if inner.record.data != DataMark::Intact {
            return None;
        }
        match (&inner.process, inner.life.seen.as_ref()?, wanted) {
            (
                Process::Following { epoch, .. },
                Seen::Standby { replay, flushed, streaming: Some(timeline), .. },
                Desired::Follow(duty),
            ) if timeline.epoch() == *epoch && duty.epoch == *epoch => {
                let last = duty.lineage.last().filter(|last| last.epoch == *epoch)?;
                Reached::new(*epoch, last.start, replayable(*flushed, *replay))
            }
            (
                Process::Primary { epoch, promoted: true, .. },
                Seen::Primary { flushed, standbys, .. },
                Desired::Primary(_),
            ) => {
                let last =
                    inner.life.lineage.as_ref()?.last().filter(|last| last.epoch == *epoch)?;
                let replayed = standbys.values().filter(|s| s.streaming).map(|s| s.replayed);
                let replayed = replayed.filter(|lsn| lsn <= flushed).max().unwrap_or_default();
                Reached::new(*epoch, last.start, replayable(*flushed, replayed))
            }
            _ => None,
        }
    }

    /// Keeps the WAL receiver's last LSN when a seal fails, because a restart of PostgreSQL forgets it.
    pub(super) fn note_flushed_before_restart(&self) {
        let inner = &mut *self.shared.lock();
        if let (Some(known), Some(Seen::Standby { replay, flushed, .. })) =
            (&mut inner.symptoms.flushed, &inner.life.seen)
        {
            known.lsn = known.lsn.max(replayable(*flushed, *replay));
        }
    }

    /// Returns the LSN that this agent or the leader saw the member flush, if its WAL now ends
    /// before that.
    fn missed_flush(&self, wal_epoch: Epoch, lsn: Lsn) -> Option<Reached> {
        let member = &self.shared.member;
        let snapshot = self.shared.known.get();
        let presence = snapshot.presence.get(&member.cluster).and_then(|p| p.get(&member.name));
        let own = self.shared.lock().symptoms.flushed;
        let marks = [own, presence.and_then(|p| p.flushed)];
        marks.into_iter().flatten().find(|mark| has_regressed(*mark, wal_epoch, lsn))
    }

    /// Compares a sealed member with the leader's high-water mark, which can arrive after the seal.
    async fn recheck_sealed(&mut self) -> Result<(), Error> {
        let (wal_epoch, lsn) = {
            let inner = self.shared.lock();
            match (&inner.process, inner.record.data) {
                (Process::Sealed { position: Some(at), .. }, DataMark::Intact) => {
                    (at.wal_epoch, at.lsn)
                }
                _ => return Ok(()),
            }
        };
        match self.missed_flush(wal_epoch, lsn) {
            Some(mark) => self.stop_counting(wal_epoch, older(wal_epoch, lsn, mark)).await,
            None => Ok(()),
        }
    }

    /// Checks that a newly sealed member can replay all WAL that it has ever flushed. If it cannot, commits that it has
    /// acknowledged may be missing, so it counts in no quorum, like a copy, until it has caught up.
    pub(super) async fn check_reached(&mut self, position: &Position) -> Result<(), Error> {
        let Position { wal_epoch, lsn, .. } = *position;
        let recorded = {
            let inner = &mut *self.shared.lock();
            if inner.record.data != DataMark::Intact {
                inner.symptoms.flushed = None;
                return Ok(());
            }
            inner.record.reached
        };
        let missed = recorded.filter(|r| !r.is_in(&position.lineage, lsn));
        let text = match (
            &position.unreadable,
            missed.or_else(|| self.missed_flush(wal_epoch, lsn)),
        ) {
            (Some(evidence), _) => format!(
                "its WAL cannot be replayed past {lsn} of epoch {wal_epoch}, but {evidence}: \
                 acknowledged commits may be missing, so it counts in no quorum until it has caught \
                 up with a primary; check its disk and its server log; if there is no primary, start \
                 the old one, or accept the loss with `hactl failover --accept-data-loss`"
            ),
            (None, Some(mark)) => older(wal_epoch, lsn, mark),
            (None, None) => return Ok(()),
        };
        self.stop_counting(wal_epoch, text).await
    }

    async fn stop_counting(&mut self, wal_epoch: Epoch, text: String) -> Result<(), Error> {
        warn!(member = %self.shared.member.name, %text, "the member has lost WAL");
        self.record(|r| {
            r.data = DataMark::Copied { source: wal_epoch, until: None };
            (r.held, r.reached) = (Epoch(0), None);
        })
        .await?;
        self.shared.lock().symptoms.flushed = None;
        self.shared.problem(OLDER, Some(text));
        Ok(())
    }
}

fn older(wal_epoch: Epoch, lsn: Lsn, mark: Reached) -> String {
    format!(
        "its data ends at {lsn} of epoch {wal_epoch}, and has been at {} of epoch {}: it is older than \
         it was, so it counts in no quorum until it has caught up with a primary; check for a wrong \
         volume, a reverted snapshot, deleted WAL or a clone of this member; if there is no primary, \
         start the old one, or accept the loss with `hactl failover --accept-data-loss`",
        mark.lsn, mark.epoch
    )
}
