//! Actions of a primary: accepting an epoch, promotion, the barrier and opening for writes.

use quorate_agent_rpc::Transport;
use quorate_domain::observation::Confirmed;
use quorate_domain::reconcile::Process;
use quorate_domain::record::DataMark;
use quorate_domain::state::ClusterState;
use quorate_domain::sync::SyncConfig;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{BootTime, Epoch};

use super::{QUICK, SLOW, Worker};
use crate::driver::{Database, Error, RunRole};

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    pub(super) async fn accept(&mut self, epoch: Epoch) -> Result<(), Error> {
        self.record(|r| {
            r.hold(epoch);
            r.promised = r.promised.max(epoch);
            // If the data was not intact, the operator forced this grant, so it is authoritative
            // now.
            (r.data, r.offered) = (DataMark::Intact, false);
            // The data that it displaced stays set aside.
            r.displaced = None;
        })
        .await?;
        let Some(guard) = self.guard() else {
            return Err(Error::NotReady("PostgreSQL has ended".to_owned()));
        };
        self.shared.update(|inner| {
            inner.process =
                Process::Primary { epoch, promoted: false, confirmed: None, writes_open: false };
            inner.life.claim = Some((epoch, guard));
            inner.life.seen = None;
            inner.past.crashed = false;
        });
        let role = RunRole::Primary { epoch, promoted: None, writes_open: false };
        if let Err(error) = self.remember(role).await {
            // Without a persisted run state a restarted agent could not reattach, so do not become
            // primary yet.
            self.shared.update(|inner| {
                let promise = inner.record.promised;
                inner.process = Process::Sealed { promise, position: None };
                inner.life.claim = None;
            });
            return Err(error);
        }
        self.shared.claims.notify_one();
        Ok(())
    }

    pub(super) async fn promote(
        &mut self,
        epoch: Epoch,
        sync: &SyncConfig,
        state: &ClusterState,
    ) -> Result<(), Error> {
        // Check the lease again right before promoting, because time may have passed.
        let leased = self.shared.lock().life.lease;
        if !leased.is_some_and(|l| l.may_write(epoch, self.shared.clock.now())) {
            return Err(Error::Failed("the lease ran out before the promotion".to_owned()));
        }
        let work = self.shared.database.promote(epoch, sync, &state.spec);
        let lineage = self.bounded("promotion", SLOW, work).await?;
        let role = RunRole::Primary { epoch, promoted: Some(lineage.clone()), writes_open: false };
        self.shared.update(|inner| {
            if let Process::Primary { promoted, .. } = &mut inner.process {
                *promoted = true;
            }
            inner.life.lineage = Some(lineage);
        });
        self.shared.problem("promotion", None);
        self.remember(role).await
    }

    pub(super) async fn confirm_sync(
        &mut self,
        syncs: Vec<SyncConfig>,
        state: &ClusterState,
    ) -> Result<(), Error> {
        let (epoch, writes_open) = match &self.shared.lock().process {
            Process::Primary { epoch, writes_open, .. } => (*epoch, *writes_open),
            _ => return Ok(()),
        };
        let Some(newest) = syncs.last().cloned() else { return Ok(()) };
        let work = self.shared.database.confirm_sync(epoch, &newest, writes_open, &state.spec);
        let postmaster_start_us = self.interruptible("the barrier", QUICK, work).await?;
        self.shared.update(|inner| {
            if let Process::Primary { confirmed, .. } = &mut inner.process {
                *confirmed = Some(Confirmed { syncs, postmaster_start_us });
            }
        });
        Ok(())
    }

    /// Enables writes with the configuration `sync`, which a barrier has confirmed.
    pub(super) async fn open_writes(
        &mut self,
        epoch: Epoch,
        sync: &SyncConfig,
        state: &ClusterState,
    ) -> Result<(), Error> {
        let leased = self.shared.lock().life.lease;
        if !leased.is_some_and(|l| l.may_write(epoch, self.shared.clock.now())) {
            return Err(Error::Failed("the lease ran out before writes were opened".to_owned()));
        }
        let work = self.shared.database.open_writes(epoch, sync, &state.spec);
        match self.interruptible("opening for writes", QUICK, work).await {
            Err(Error::Unconfirmed(why)) => {
                // The recorded confirmation is stale. Repeat the barrier, then retry.
                self.shared.update(|inner| {
                    if let Process::Primary { confirmed, .. } = &mut inner.process {
                        *confirmed = None;
                    }
                });
                return Err(Error::NotReady(why));
            }
            outcome => outcome?,
        }
        let lineage = self.shared.update(|inner| {
            if let Process::Primary { writes_open, .. } = &mut inner.process {
                *writes_open = true;
            }
            inner.life.lineage.clone()
        });
        self.running.upkeep_at = BootTime::default();
        self.remember(RunRole::Primary { epoch, promoted: lineage, writes_open: true }).await
    }
}
