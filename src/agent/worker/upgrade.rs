//! Performs the steps of a major version upgrade that need a stopped PostgreSQL. See
//! [`quorate_domain::member::upgrade`].

use std::future::Future;
use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::member::desired::DesiredState;
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::member::upgrade::{DataSwap, OldData, UpgradeTask, is_exact, upgrade_task};
use quorate_domain::state::ClusterState;
use quorate_domain::state::alarm::{AlarmCode, bounded};
use quorate_domain::state::upgrade::{MemberStep, Package, Readiness, UpgradeProgress};
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Runtime};
use quorate_types::Epoch;
use tracing::{info, warn};

use super::{LONG_OP_TIMEOUT, SHORT_OP_TIMEOUT, StepDelay, TICK_INTERVAL, Worker};
use crate::driver::{Database, Error};

/// Timeout for converting, fetching or linking. Before the commit, the Raft leader aborts the
/// upgrade at its own limit.
const UPGRADE_STEP_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Performs this member's next step in an upgrade. It takes priority over every other action.
    pub(super) async fn handle_upgrade(
        &mut self,
        state: &ClusterState,
        desired: &DesiredState,
    ) -> Option<StepDelay> {
        if self.drain_after_abort(state, desired).await {
            return Some(StepDelay::None);
        }
        let progress = self.shared.lock().epoch_memory.upgrade.clone();
        let (name, local) = (&self.shared.member.name, self.shared.local());
        let task = upgrade_task(state, name, desired, &local, progress.as_ref())?;
        self.current_action = None;
        let outcome = match task {
            UpgradeTask::Convert { operation, to, accept_slot_loss } => {
                let converted = self.convert(operation, to, accept_slot_loss, state).await;
                self.report_step(operation, converted.map(MemberStep::Converted))
            }
            UpgradeTask::Link { operation, to, package, keep_back } => {
                let ready = self.link(operation, to, &package, keep_back, state).await;
                self.report_step(operation, ready.map(MemberStep::Ready))
            }
            UpgradeTask::Hold { old, package } => self.hold_old_data(old, &package).await,
            UpgradeTask::Swap(swap) => self.swap(swap).await,
            UpgradeTask::Seal { promise } => self.seal(promise, state).await,
            UpgradeTask::Discard => self.discard_former_data().await,
            UpgradeTask::ForgetOldData => match self.forget_old_data().await {
                // A full disk must not keep a primary from its other steps.
                Err(_) if matches!(local.process, ProcessState::Primary { .. }) => return None,
                Err(_) if local.process == ProcessState::Exiting => return None,
                outcome => outcome,
            },
            UpgradeTask::StayStopped if local.process == ProcessState::Down => {
                self.handle_outcome(Ok(()));
                return Some(StepDelay::For(TICK_INTERVAL));
            }
            UpgradeTask::StayStopped => self.stop_server().await,
        };
        Some(self.handle_outcome(outcome))
    }

    /// Keeps the primary running, and has the leader abort the upgrade, if that would now lose more
    /// than the operator has accepted.
    pub(super) async fn recheck_upgrade(&self, state: &ClusterState) -> Result<(), Error> {
        let Some((op, upgrade)) = state.pending_upgrade() else { return Ok(()) };
        let scope = crate::upgrade::check_scope(op.id, upgrade, &self.shared.member.name);
        let work = self.shared.database.recheck_losses(scope);
        let result = self.interruptible("repeating the upgrade check", LONG_OP_TIMEOUT, work).await;
        let checked = state.upgrade_losses.as_ref().map(|r| r.at_risk.clone()).unwrap_or_default();
        let result = result.and_then(|now| {
            let objects = if now.slots != checked.slots && !scope.accept_slot_loss {
                "replication slots"
            } else if now.unlogged != checked.unlogged && !scope.accept_unlogged_loss {
                "unlogged tables"
            } else {
                return Ok(());
            };
            Err(Error::Failed(format!(
                "{objects} were created or dropped during the check; run the upgrade again"
            )))
        });
        result.or_else(|error| self.report_step(op.id, Err(error)))
    }

    /// Reports the result of a step to the leader, unless the step was interrupted.
    fn report_step(&self, operation: u64, result: Result<MemberStep, Error>) -> Result<(), Error> {
        let step = match &result {
            Ok(step) => step.clone(),
            Err(Error::NotReady(_)) => return result.map(drop),
            Err(error) => MemberStep::Failed { why: bounded(&error.to_string()) },
        };
        let progress = UpgradeProgress { operation, step };
        self.shared.update(|inner| inner.epoch_memory.upgrade = Some(progress));
        result.map(drop)
    }

    /// Runs `work` until the upgrade is aborted or reverted, or the agent stops.
    async fn while_upgrading<V: Send>(
        &self,
        operation: u64,
        what: &str,
        work: impl Future<Output = Result<V, Error>> + Send,
    ) -> Result<V, Error> {
        let (mut snapshots, mut stop) = (self.snapshots.clone(), self.stop.clone());
        let cluster = self.shared.member.cluster.clone();
        let is_wanted = move |state: &ClusterState| {
            state.pending_upgrade().is_some_and(|(op, _)| op.id == operation)
                || state.upgrade_in_effect().is_some_and(|upgrade| {
                    upgrade.operation == operation && state.pending_revert().is_none()
                })
        };
        let interrupted = async move {
            loop {
                let state = snapshots.borrow_and_update().clusters.get(&cluster).cloned();
                if *stop.borrow_and_update() || !state.is_some_and(|state| is_wanted(&state)) {
                    return Err(Error::NotReady("the upgrade step was interrupted".to_owned()));
                }
                let changes = vec![
                    Box::pin(snapshots.changed_or_pending()) as runtime::Boxed<'_, ()>,
                    Box::pin(stop.changed_or_pending()),
                ];
                runtime::first_of(changes).await;
            }
        };
        let work = runtime::first_of(vec![Box::pin(interrupted), Box::pin(work)]);
        self.with_timeout(what, UPGRADE_STEP_TIMEOUT, work).await
    }

    async fn convert(
        &mut self,
        operation: u64,
        to: u32,
        accept_slot_loss: bool,
        state: &ClusterState,
    ) -> Result<Package, Error> {
        self.stop_server().await?;
        info!(member = %self.shared.member.name, operation, to, "converting the catalogs");
        let options = state.pending_upgrade().map(|(_, upgrade)| upgrade.request.options.clone());
        let plan = state.upgrade_check.as_ref().map(|check| check.plan.clone());
        let (options, plan) = (options.unwrap_or_default(), plan.unwrap_or_default());
        let work = self.shared.database.convert_catalogs(
            operation,
            to,
            accept_slot_loss,
            &state.spec,
            &options,
            &plan,
        );
        self.while_upgrading(operation, "converting the catalogs", work).await
    }

    async fn link(
        &mut self,
        operation: u64,
        to: u32,
        package: &Package,
        keep_back: bool,
        state: &ClusterState,
    ) -> Result<Readiness, Error> {
        let (database, member) = (self.shared.database.clone(), self.shared.member.name.clone());
        let started = self.shared.clock.now();
        let is_down = self.shared.lock().process == ProcessState::Down;
        if is_down {
            // Fetch nothing for data that cannot use it.
            self.exact_checkpoint(package).await?;
        }
        // A kept-back member fetches the package too, because it may be the only standby. The last
        // primary is the likeliest to have it.
        let holder = state.tenure.as_ref().map(|tenure| &tenure.member);
        let mut others: Vec<_> = state.members.iter().filter(|(m, _)| **m != member).collect();
        others.sort_by_key(|(name, _)| Some(*name) != holder);
        let sources: Vec<String> =
            others.iter().filter_map(|(_, other)| other.agent_address.clone()).collect();
        let work = database.fetch_package(operation, to, package, &sources);
        self.while_upgrading(operation, "fetching the converted catalogs", work).await?;
        // A standby serves reads up to here.
        if !is_down {
            self.drain_before_link(package.epoch(), started).await;
        }
        self.stop_server().await?;
        let checkpoint = self.exact_checkpoint(package).await?;
        let shares_files = if keep_back {
            let old = OldData::new(operation, false);
            self.update_record(|r| r.old_data = Some(old)).await?;
            false
        } else {
            let work = database.link_data(operation, to, package);
            self.while_upgrading(operation, "linking the data files", work).await?
        };
        info!(%member, operation, keep_back, shares_files, "ready for the upgrade");
        Ok(Readiness { member, checkpoint, digest: package.digest.clone(), shares_files })
    }

    async fn hold_old_data(&mut self, old: OldData, package: &Package) -> Result<(), Error> {
        self.stop_server().await?;
        self.exact_checkpoint(package).await?;
        self.update_record(|r| r.old_data = Some(old)).await?;
        self.shared.wake_reporter.notify_one();
        Ok(())
    }

    async fn exact_checkpoint(
        &self,
        package: &Package,
    ) -> Result<quorate_domain::state::upgrade::StopCheckpoint, Error> {
        let work = self.shared.database.stop_checkpoint();
        let found = self.with_timeout("reading the control file", SHORT_OP_TIMEOUT, work).await?;
        match found {
            Some(checkpoint) if is_exact(found, package) => Ok(checkpoint),
            Some(checkpoint) => Err(Error::Failed(format!(
                "the data directory stopped at checkpoint {}, but the old primary at {}",
                checkpoint.lsn, package.checkpoint.lsn
            ))),
            None => Err(Error::Failed("PostgreSQL was not shut down cleanly".to_owned())),
        }
    }

    async fn swap(&mut self, swap: DataSwap) -> Result<(), Error> {
        self.stop_server().await?;
        self.update_record(|r| r.swap = Some(swap)).await?;
        let work = self.shared.database.swap_data(swap);
        let is_swapped =
            self.with_timeout("exchanging the data directory", LONG_OP_TIMEOUT, work).await?;
        self.update_record(|r| match is_swapped {
            true => r.finish_swap(swap),
            false => (r.swap, r.old_data) = (None, None),
        })
        .await?;
        self.shared.lock().epoch_memory.upgrade = None;
        self.reinspect_after_swap().await;
        let (member, system_id) = (&self.shared.member.name, swap.system_id);
        match is_swapped {
            true => info!(%member, %system_id, "exchanged the data directory"),
            false => warn!(%member, %system_id, "the data directory to put in place is missing"),
        }
        Ok(())
    }

    async fn discard_former_data(&mut self) -> Result<(), Error> {
        self.stop_server().await?;
        warn!(
            member = %self.shared.member.name,
            "the data directory is of another major version and cannot be linked; re-cloning"
        );
        self.update_record(|r| r.discard_former_data()).await
    }

    async fn forget_old_data(&mut self) -> Result<(), Error> {
        // A member that was kept back is ready without having linked its files, and must do so now.
        self.shared.lock().forget_upgrade_readiness();
        self.update_record(|r| r.old_data = None).await?;
        self.shared.wake_reporter.notify_one();
        Ok(())
    }

    /// Creates the old primary's logical slots before the first write on the new version. In a
    /// later epoch they would skip changes, so those that are missing are only reported.
    pub(super) async fn restore_upgraded_slots(
        &self,
        epoch: Epoch,
        state: &ClusterState,
    ) -> Result<(), Error> {
        if let Some(upgrade) = state.upgrade_in_effect().filter(|u| u.first_active == Some(epoch)) {
            let work = self.shared.database.restore_upgraded_slots(upgrade.operation);
            self.interruptible("creating replication slots", LONG_OP_TIMEOUT, work).await?;
        }
        self.report_upgrade_losses(state, true).await;
        Ok(())
    }

    /// Keeps an alarm on the active primary for each object that an upgrade has lost.
    pub(super) async fn report_upgrade_losses(&self, state: &ClusterState, is_active: bool) {
        let mut updated = None;
        if let Some(record) = state.decided_losses().filter(|_| is_active) {
            let work = self.shared.database.primary_contents();
            let found = self.interruptible("listing replication slots", SHORT_OP_TIMEOUT, work);
            // The next maintenance round tries again.
            let Ok(found) = found.await else { return };
            updated = Some(record.updated(state, &found, self.shared.clock.wall()));
        }
        let alarms = updated.iter().flat_map(|record| record.lost.alarms()).collect();
        self.shared.lock().postmaster.upgrade_losses = updated;
        self.shared.set_alarms(&[AlarmCode::UpgradeLoss], alarms);
    }
}
