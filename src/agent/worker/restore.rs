//! In-place restore: replaces the member's data directory with one restored from a backup, and can
//! roll that back. See `domain::restore`.

use quorate_agent_rpc::Transport;
use quorate_domain::member::desired::DesiredState;
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::member::restore::{RestoreTask, restore_task};
use quorate_domain::state::ClusterState;
use quorate_domain::state::observation::RestoredData;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::Epoch;
use tracing::{info, warn};

use super::{LONG_OP_TIMEOUT, SHORT_OP_TIMEOUT, StepDelay, Worker};
use crate::driver::{Database, Error};
use crate::scoped_state::DataFindings;

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Performs this member's part of an in-place restore from a backup. It takes priority over
    /// every other action.
    pub(super) async fn handle_restore(
        &mut self,
        state: &ClusterState,
        desired: &DesiredState,
    ) -> Option<StepDelay> {
        let task = {
            let inner = self.shared.lock();
            let task = restore_task(state, &self.shared.member.name, desired, &inner.record)?;
            // An epoch held here must end first, with proof.
            let holds_epoch =
                matches!(inner.process, ProcessState::Primary { .. } | ProcessState::Exiting);
            (!holds_epoch || matches!(task, RestoreTask::Inspect { .. })).then_some(task)?
        };
        let outcome = match task {
            RestoreTask::Inspect { operation } => {
                self.inspect_restored(operation).await;
                return None;
            }
            RestoreTask::Install { operation } => {
                let installed = self.install_restored(operation).await;
                if let Err(error) = &installed {
                    // The error fails the operation, and the original data is then put back.
                    self.report_restored(operation, error.to_string());
                }
                installed
            }
            RestoreTask::Keep { epoch } => self.keep_restored(epoch).await,
            RestoreTask::RollBack { operation } => self.roll_back_restore(operation).await,
        };
        Some(self.handle_outcome(outcome))
    }

    /// Checks, once per in-place restore, whether data restored from a backup is ready to replace
    /// the member's data directory.
    async fn inspect_restored(&mut self, operation: u64) {
        let inspected = self.shared.lock().epoch_memory.restored.as_ref().map(|r| r.operation);
        if inspected == Some(operation) {
            return;
        }
        let work = self.shared.database.check_restored_data();
        let found = self.with_timeout("checking the restored data", SHORT_OP_TIMEOUT, work).await;
        self.report_restored(operation, found.err().map_or_else(String::new, |e| e.to_string()));
    }

    fn report_restored(&self, operation: u64, problem: String) {
        let restored = RestoredData { operation, placed: false, problem };
        self.shared.update(|inner| inner.epoch_memory.restored = Some(restored));
    }

    async fn install_restored(&mut self, operation: u64) -> Result<(), Error> {
        self.stop_server().await?;
        self.update_record(|r| r.displace(operation)).await?;
        let work = self.shared.database.install_restored_data(operation);
        self.with_timeout("installing the restored data directory", LONG_OP_TIMEOUT, work).await?;
        self.reinspect_after_swap().await;
        let data = self.shared.lock().data.clone();
        self.update_record(|r| r.record_restored(&data)).await?;
        info!(
            member = %self.shared.member.name, operation,
            "installed the restored data directory"
        );
        Ok(())
    }

    async fn keep_restored(&mut self, epoch: Epoch) -> Result<(), Error> {
        // The next start seals the data again, as that of the epoch's holder.
        self.stop_server().await?;
        self.update_record(|r| r.keep_restored(epoch)).await
    }

    async fn roll_back_restore(&mut self, operation: u64) -> Result<(), Error> {
        self.stop_server().await?;
        let work = self.shared.database.undo_restore(operation);
        let is_back =
            self.with_timeout("moving the old data directory back", LONG_OP_TIMEOUT, work).await?;
        self.update_record(|r| r.undo_restore(is_back)).await?;
        self.reinspect_after_swap().await;
        match is_back {
            true => {
                info!(
                    member = %self.shared.member.name, operation,
                    "restore rolled back; the old data directory is back in place"
                )
            }
            false => warn!(
                member = %self.shared.member.name,
                operation,
                "the old data directory from before the restore is missing; the member will be \
                 re-cloned"
            ),
        }
        Ok(())
    }

    /// Inspects the data directory after a restore or upgrade has swapped it, and discards what was known
    /// about the previous one.
    pub(super) async fn reinspect_after_swap(&mut self) {
        self.shared.lock().findings = DataFindings::default();
        let record = self.shared.lock().record.clone();
        let check = self.check_data(&record).await;
        self.apply_data_check(check);
    }
}
