//! Swaps restored data in for the member's own, and rolls the swap back. See `domain::restore`.

use quorate_agent_rpc::Transport;
use quorate_domain::desired::Desired;
use quorate_domain::observation::Restored;
use quorate_domain::reconcile::Process;
use quorate_domain::restore::{Task, task};
use quorate_domain::state::ClusterState;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use tracing::{info, warn};

use super::{Pause, QUICK, SLOW, Worker};
use crate::driver::{Database, Error};
use crate::life::Symptoms;

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Performs the member's part of a restore operation, before any other action.
    pub(super) async fn attend_restore(
        &mut self,
        state: &ClusterState,
        wanted: &Desired,
    ) -> Option<Pause> {
        let task = {
            let inner = self.shared.lock();
            let task = task(state, &self.shared.member.name, wanted, &inner.record)?;
            // An epoch held here must end first, with proof.
            let ends = matches!(inner.process, Process::Primary { .. } | Process::Ending);
            (!ends || matches!(task, Task::Look { .. })).then_some(task)?
        };
        let outcome = match task {
            Task::Look { operation } => {
                self.look_at_restored(operation).await;
                return None;
            }
            Task::Place { operation } => {
                let placed = self.place_restored(operation).await;
                if let Err(error) = &placed {
                    // The error fails the operation, and the original data is then put back.
                    self.note_restored(operation, error.to_string());
                }
                placed
            }
            Task::TakeBack { operation } => self.take_back(operation).await,
        };
        Some(self.after(outcome))
    }

    /// Checks once per operation whether restored data exists.
    async fn look_at_restored(&mut self, operation: u64) {
        let known = self.shared.lock().past.restored.as_ref().map(|r| r.operation);
        if known == Some(operation) {
            return;
        }
        let work = self.shared.database.look_at_restored();
        let found = self.bounded("looking for restored data", QUICK, work).await;
        self.note_restored(operation, found.err().map_or_else(String::new, |e| e.to_string()));
    }

    fn note_restored(&self, operation: u64, problem: String) {
        let restored = Restored { operation, placed: false, problem };
        self.shared.update(|inner| inner.past.restored = Some(restored));
    }

    async fn place_restored(&mut self, operation: u64) -> Result<(), Error> {
        self.stop_server().await?;
        self.record(|r| r.displace(operation)).await?;
        let work = self.shared.database.place_restored(operation);
        self.bounded("putting restored data into place", SLOW, work).await?;
        self.know_exchanged().await;
        let data = self.shared.lock().data.clone();
        self.record(|r| r.take_restored(&data)).await?;
        info!(member = %self.shared.member.name, operation, "restored data is in its place");
        Ok(())
    }

    async fn take_back(&mut self, operation: u64) -> Result<(), Error> {
        self.stop_server().await?;
        let work = self.shared.database.take_back(operation);
        let is_back = self.bounded("putting the own data back", SLOW, work).await?;
        self.record(|r| r.take_back(is_back)).await?;
        self.know_exchanged().await;
        match is_back {
            true => info!(member = %self.shared.member.name, operation, "its own data is back"),
            false => warn!(
                member = %self.shared.member.name,
                operation,
                "what was kept aside for the restore is gone: its data is copied anew"
            ),
        }
        Ok(())
    }

    /// Discards the state of the previous data and inspects the current data.
    async fn know_exchanged(&mut self) {
        self.shared.lock().symptoms = Symptoms::default();
        let record = self.shared.lock().record.clone();
        let sight = self.see(&record).await;
        self.take_sight(sight);
    }
}
