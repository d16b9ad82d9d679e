//! Runs the server of a standby cluster's member, whose data and WAL come from backup repositories.
//!
//! The backup process compares the data with the repositories and restores it, so this member never
//! rewinds or clones. No replicated state is needed until a planned switchover is set up.

use quorate_agent_rpc::Transport;
use quorate_domain::member::desired::{DesiredState, StandbyDuty};
use quorate_domain::member::member_record::DataMark;
use quorate_domain::member::reconcile::{EndReason, ProcessState};
use quorate_domain::state::observation::DataDirState;
use quorate_domain::state::source::SourceStage;
use quorate_domain::state::{ClusterPhase, ClusterState};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{Epoch, SystemId};

use super::{LONG_OP_TIMEOUT, SHORT_OP_TIMEOUT, StepDelay, TICK_INTERVAL, Worker};
use crate::driver::{Database, Error, MAINTENANCE_ALARMS, RunRole};

const PROBLEM_KEY: &str = "follow";

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Takes one step as a member of a standby cluster. Returns `None` for any other member, and
    /// for stopped data that a promotion may adopt.
    pub(super) async fn step_standby_cluster(
        &mut self,
        state: &ClusterState,
        desired: &DesiredState,
    ) -> Option<StepDelay> {
        let uses_repository = state.source.as_ref().is_some_and(|s| s.config.uses_repository);
        let is_standby = match state.phase {
            ClusterPhase::AwaitingMembers => self.shared.member.standby_cluster,
            ClusterPhase::Following => uses_repository,
            _ => false,
        };
        let outcome = if is_standby {
            self.replay_repository(state, desired).await
        } else {
            self.shared.set_problem(PROBLEM_KEY, None);
            match uses_repository {
                true => self.end_replay().await,
                false => Ok(None),
            }
        };
        outcome.unwrap_or_else(|error| Some(self.handle_outcome(Err(error))))
    }

    /// Holds a member of a promoted cluster back until the repositories can no longer change its data.
    async fn end_replay(&mut self) -> Result<Option<StepDelay>, Error> {
        let process = self.shared.lock().process.clone();
        match process {
            ProcessState::Following { .. } => self.restart_for_replay(false).await,
            // The backup process takes its lock before it checks the cluster's phase.
            ProcessState::Down => {
                let work = self.shared.database.replay_task();
                let task =
                    self.with_timeout("reading the replay plan", SHORT_OP_TIMEOUT, work).await?;
                Ok(task.must_stop.then_some(StepDelay::For(TICK_INTERVAL)))
            }
            _ => Ok(None),
        }
    }

    async fn replay_repository(
        &mut self,
        state: &ClusterState,
        desired: &DesiredState,
    ) -> Result<Option<StepDelay>, Error> {
        let process = self.shared.lock().process.clone();
        match process {
            ProcessState::Exiting => return Ok(Some(self.prove_exit().await)),
            // This member has missed the demotion.
            ProcessState::Primary { epoch, .. } => {
                return Ok(Some(self.end_epoch(epoch, EndReason::NotOurs).await));
            }
            _ => {}
        }
        let database = self.shared.database.clone();
        database.set_source(state);
        let work = database.replay_task();
        let task = self.with_timeout("reading the replay plan", SHORT_OP_TIMEOUT, work).await?;
        let problem = (!task.problems.is_empty()).then(|| task.problems.join("; "));
        self.shared.set_problem(PROBLEM_KEY, problem);
        let duty = match desired {
            DesiredState::Follow(duty) => Some(duty.without_upstream()),
            _ => None,
        };
        let name = &self.shared.member.name;
        let restarts =
            state.guard_to_restart(name).is_some_and(|old| Some(old) == self.guard().as_ref());
        let copied_for = self.shared.lock().record.copied_for;
        if let Some(id) = state.reinit_operation_id(name).filter(|id| copied_for < *id) {
            self.abandon_copy(id, "the cluster has become a standby cluster").await?;
        }
        // A source that is behind the repositories was deposed, and may still be writing.
        let source = duty.filter(|duty| task.target.is_some_and(|(_, epoch)| epoch <= duty.epoch));
        self.enter_source(state, source.as_ref()).await?;
        match (process == ProcessState::Down, task.target) {
            (true, Some(target)) if task.may_start && !task.must_stop => {
                self.start_replay(target, source.as_ref()).await?;
            }
            (true, _) => return Ok(self.await_data(state).await),
            (false, _) if task.must_stop || restarts => {
                return self.stop_server().await.map(|()| Some(StepDelay::None));
            }
            (false, Some((_, epoch))) => {
                // The source may still need the end of the WAL.
                if state.source_stage() != Some(SourceStage::Released)
                    && let Some(delay) = self.restart_for_replay(true).await?
                {
                    return Ok(Some(delay));
                }
                let work = self.continue_replay(state, epoch, source.as_ref(), task.has_parameters);
                if let Some(reason) = work.await? {
                    return Ok(Some(self.restart_standby(reason).await));
                }
                self.reload(state).await;
            }
            (false, None) => {}
        }
        self.handle_outcome(Ok(()));
        Ok(Some(self.restart_if_due(state).await.unwrap_or(StepDelay::For(TICK_INTERVAL))))
    }

    /// Waits for the backup process, unless there is data to inspect for an adoption.
    async fn await_data(&mut self, state: &ClusterState) -> Option<StepDelay> {
        if state.phase == ClusterPhase::AwaitingMembers {
            let work = self.shared.database.inspect();
            let data = self.with_timeout("inspecting the data directory", SHORT_OP_TIMEOUT, work);
            // A restore in progress has no control file.
            if matches!(data.await, Ok(DataDirState::Present { .. })) {
                return self.inspect_adoptable(state).await;
            }
        }
        self.shared.update_if(|inner| inner.busy.take());
        Some(StepDelay::For(2 * TICK_INTERVAL))
    }

    async fn start_replay(
        &mut self,
        (system_id, epoch): (SystemId, Epoch),
        source: Option<&StandbyDuty>,
    ) -> Result<(), Error> {
        // The data may have been restored, so nothing that the record says about it holds.
        let old = self.shared.lock().record.clone();
        self.reset_record(Some(system_id), |r| {
            (r.promised, r.ended, r.life) = (old.promised, old.ended.max(old.held), old.life);
            r.follows_source = old.follows_source;
            r.data = DataMark::Copied { source: epoch, until: None };
        })
        .await?;
        let work = self.shared.database.start_replay(source);
        let started = self.with_timeout("starting PostgreSQL", LONG_OP_TIMEOUT, work).await;
        if !matches!(started, Ok(_) | Err(Error::NotReady(_))) {
            // Remove any remains of this attempt before the next one.
            self.mark_stopping(false);
        }
        let tree = started?;
        self.shared.lock().data = DataDirState::Present { system_id };
        self.running.replay_checked = Some(true);
        let (process, role) = following(epoch, source);
        self.record_started(tree, process, role).await
    }

    /// Returns why the server must restart, if so.
    async fn continue_replay(
        &mut self,
        state: &ClusterState,
        epoch: Epoch,
        source: Option<&StandbyDuty>,
        has_parameters: bool,
    ) -> Result<Option<String>, Error> {
        let stage = state.source_stage();
        let is_sealed = matches!(self.shared.lock().process, ProcessState::Sealed { .. });
        // A demoted cluster has nothing to replay until another one is promoted.
        if is_sealed && stage == Some(SourceStage::Released) && epoch <= state.epoch {
            return Ok(None);
        }
        let counts = has_parameters && self.shared.lock().postmaster.was_ready;
        let mark =
            if counts { DataMark::Intact } else { DataMark::Copied { source: epoch, until: None } };
        self.update_record(|r| r.data = mark).await?;
        self.persist_ready().await;
        let (process, role) = following(epoch, source);
        if self.shared.lock().process != process {
            self.shared.update(|inner| inner.process = process);
            // Nothing else clears what was found before a demotion.
            self.shared.set_alarms(MAINTENANCE_ALARMS, Vec::new());
            self.shared.set_problem("maintenance", None);
            self.persist_run_state(role).await?;
        }
        let is_cutover = stage.and_then(SourceStage::hold).is_some();
        let work = self.shared.database.configure_replay(source, is_cutover);
        self.with_timeout("configuring WAL replay", SHORT_OP_TIMEOUT, work).await
    }

    /// Records what a planned promotion needs: the cluster's incarnation and the source's epoch.
    async fn enter_source(
        &self,
        state: &ClusterState,
        source: Option<&StandbyDuty>,
    ) -> Result<(), Error> {
        let life = state.followed_source().map_or(0, |source| source.life);
        self.update_record(|r| {
            if r.life < life {
                r.data = DataMark::Copied { source: Epoch(0), until: None };
                (r.life, r.promised, r.held, r.ended) = (life, Epoch(0), Epoch(0), Epoch(0));
            }
            r.promised = r.promised.max(source.map_or(Epoch(0), |duty| duty.epoch));
            r.follows_source |= state.followed_source().is_some();
        })
        .await
    }

    /// Stops a server whose `restore_command` cannot be turned on or off while it runs.
    async fn restart_for_replay(&mut self, wanted: bool) -> Result<Option<StepDelay>, Error> {
        if self.running.replay_checked == Some(wanted) {
            return Ok(None);
        }
        let work = self.shared.database.needs_restart_for_replay(wanted);
        if self.with_timeout("checking restore_command", SHORT_OP_TIMEOUT, work).await? {
            return self.stop_server().await.map(|()| Some(StepDelay::None));
        }
        self.running.replay_checked = Some(wanted);
        Ok(None)
    }
}

fn following(archived: Epoch, source: Option<&StandbyDuty>) -> (ProcessState, RunRole) {
    let (epoch, address) =
        source.map_or((archived, String::new()), |duty| (duty.epoch, duty.address.clone()));
    let process = ProcessState::Following { epoch, address: address.clone() };
    (process, RunRole::Following { epoch, address })
}
