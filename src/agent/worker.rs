//! The member's reconciliation loop: executes the actions of `domain::reconcile`, one at a time.

mod adopt;
mod archive;
mod catch_up;
mod copy_failures;
mod crashes;
mod data_check;
mod disk_space;
#[cfg(test)]
mod fixture;
mod generation;
mod hooks;
mod interrupt;
mod isolation;
mod maintenance;
mod needed_standby;
mod persist;
mod pre_shutdown;
mod preconditions;
mod prewarm;
mod primary;
mod proxy_drain;
mod reader_drain;
mod reattach;
mod register;
mod replace_data;
mod restore;
mod retire;
mod settings;
mod shutdown;
mod source;
mod standby;
mod standby_cluster;
mod upgrade;

use std::collections::BTreeMap;
use std::future::Future;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::{RpcClient, Transport};
use quorate_domain::member::desired::{DesiredState, desired_on};
use quorate_domain::member::member_record::MemberRecord;
use quorate_domain::member::readiness::PROMOTION_FAILED;
use quorate_domain::member::reconcile::{Action, EndReason, ProcessState, reconcile};
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::generation::Generation;
use quorate_domain::state::observation::DataDirState;
use quorate_domain::state::{ClusterPhase, ClusterState, TenureStage};
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Runtime};
use quorate_host::watch;
use quorate_types::backoff;
use quorate_types::{BootTime, Epoch, GuardId, Lsn, MemberName, NodeName, SystemId};
use tracing::{debug, error, info, warn};

use crate::ManagedMember;
use crate::driver::{Database, Error, ProcessTree, RunRole, RunState, StartMode};
use crate::problem_topic;
use crate::shared::MemberContext;
use crate::state_poll::{AgentSnapshot, StateCache};
use preconditions::Precondition;
use standby::StreamOptions;

/// Interval between iterations of the reconciliation loop when no event wakes it.
const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// Retry delay when PostgreSQL was not ready.
const NOT_READY_DELAY: Duration = Duration::from_millis(15);
/// Initial and maximum backoff after a failed action.
const BACKOFF_MIN: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Initial and maximum time during which the member refuses to become primary after the
/// pre-promotion hook has declined a promotion.
const DECLINED_BACKOFF_MIN: Duration = Duration::from_secs(2);
const DECLINED_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Interval of periodic maintenance, such as of replication slots.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);
/// Epoch of the timeline that `initdb` creates.
const FIRST_EPOCH: Epoch = Epoch(1);
/// Time allowed for sending the member's last status report before the agent stops.
const FINAL_REPORT_TIMEOUT: Duration = Duration::from_millis(300);
/// Number of consecutive exits during startup before the data directory may be discarded.
const STARTUP_FAILURES_MAX: u32 = 5;
/// Minimum time for which PostgreSQL must keep exiting during startup before the data directory may
/// be discarded.
const STARTUP_FAILURE_GRACE: Duration = Duration::from_secs(60);
/// Timeout of one attempt to stop a standby's replication and replay (seal it), and the time
/// without progress after which its process tree is killed.
const SEAL_TIMEOUT: Duration = Duration::from_secs(10);
const SEAL_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle time after which a sealed standby polls for WAL less often.
const SEALED_IDLE_DELAY: Duration = Duration::from_secs(10);
const REGISTER_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout of short database operations.
const SHORT_OP_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for checking an upstream standby just before streaming from it.
const UPSTREAM_CHECK_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout for starting, promoting or shutting down PostgreSQL, or for stopping a standby's
/// replication (sealing it).
const LONG_OP_TIMEOUT: Duration = Duration::from_secs(60);
/// Message suffix that explains what happens to a removed member.
const DATA_KEPT_MESSAGE: &str = "PostgreSQL is stopped and its data directory is kept";

pub(super) async fn run<RT: Runtime, T: Transport, D: Database, C: Clock>(
    shared: Arc<MemberContext<D, C>>,
    client: RpcClient<T>,
    cache: StateCache,
    stop: watch::Receiver<bool>,
) {
    let mut worker = Worker::<RT, T, D, C>::new(shared, client, &cache, stop);
    worker.start_up().await;
    let generation = worker.shared.lock().record.generation;
    cache.raise_generation(generation);
    loop {
        if *worker.stop.borrow_and_update() {
            if worker.stop().await {
                return;
            }
            RT::sleep(BACKOFF_MIN).await;
            continue;
        }
        let delay = worker.step().await;
        worker.wait(delay).await;
    }
}

struct Worker<RT, T, D, C> {
    shared: Arc<MemberContext<D, C>>,
    client: RpcClient<T>,
    snapshots: watch::Receiver<Arc<AgentSnapshot>>,
    tree: watch::Receiver<ProcessTree>,
    /// The state of the data directory when the member last registered successfully with the
    /// control plane.
    registered: Option<DataDirState>,
    register_at: BootTime,
    failures: u32,
    running: RunningServer,
    /// Earliest time of the next standby restart that a settings change requires.
    restart_at: BootTime,
    /// The epoch that this member last ended as primary, and how long its restart may be put off.
    restart_deadline: (Epoch, BootTime),
    crashes: crashes::CrashHistory,
    /// The reconciliation action that is running, or else the most recent one.
    current_action: Option<Action>,
    /// Standbys that served as a base backup source since the member's data was last verified, with
    /// the time of use. The next base backup uses another source.
    used_sources: BTreeMap<MemberName, BootTime>,
    copy_failures: copy_failures::CopyFailures,
    /// System identifier of the existing data directory that this agent process took over
    /// (adopted), and the cluster's incarnation number, which increases with each adoption.
    adopted: Option<(SystemId, u64)>,
    /// The last observed term of the cluster's primary: its epoch, whether the epoch is closed, and
    /// its stage.
    tenure: Option<(Epoch, bool, TenureStage)>,
    /// Time of the last change to the primary's term: a new epoch, a new promotion stage, or the
    /// end of its lease renewals.
    tenure_at: BootTime,
    /// Summary of the member's desired state at the last reconciliation step, for detecting
    /// changes.
    desired_key: Option<DesiredKey>,
    /// Number of consecutive promotions that the pre-promotion hook declined, and the time until
    /// which the member accepts no epoch as primary.
    declined: u32,
    accept_at: BootTime,
    /// Whether PostgreSQL failed the last promotion.
    promotion_failed: bool,
    /// Earliest time to retry after a failed attempt to fetch missing WAL from another standby
    /// during a failover.
    catch_up_at: BootTime,
    /// Next times to persist the durable LSN and the locations of external directories.
    persist_lsn_at: BootTime,
    persist_dirs_at: BootTime,
    /// The member record's data state before an interrupted `pg_rewind`, kept until it is known how
    /// far the rewind got.
    before_rewind: Option<data_check::PreRewindState>,
    stop: watch::Receiver<bool>,
    runtime: PhantomData<fn() -> RT>,
}

/// Worker state for the running server. Reset when its process tree is gone.
#[derive(Default)]
struct RunningServer {
    /// The running PostgreSQL's role and readiness, as last saved to disk for a restarted agent.
    state: Option<RunState>,
    /// Whether the data directory's volume identity has been persisted.
    volume_persisted: bool,
    /// Progress of sealing the standby, while that is under way.
    sealing: Option<SealProgress>,
    /// The standby's known streaming configuration, and when it may poll for WAL less often once it
    /// is sealed.
    stream: Option<StreamOptions>,
    idle_at: Option<BootTime>,
    /// Time of the next maintenance run, and the inputs of the last one.
    maintenance_at: BootTime,
    maintenance_inputs: Option<MaintenanceInputs>,
    /// Start of the last maintenance run that succeeded, or of the wait for the first.
    maintained_at: Option<BootTime>,
    /// Whether the last seal found no WAL beyond the replay LSN.
    is_sealed_without_tail: bool,
    /// The lineage to report when the promotion starts, if it is known in advance.
    announced_lineage: Option<Lineage>,
    /// The epoch that an upgrade has closed while this standby was running.
    paused_epoch: Option<Epoch>,
    /// Whether a `restore_command` was wanted when the server was found to need no restart for that.
    replay_checked: Option<bool>,
    replay_wait: Option<pre_shutdown::ReplayWait>,
    prewarm: Option<prewarm::PrewarmWait>,
    restart_preparation: Option<needed_standby::RestartPreparation>,
}

/// Inputs of a periodic maintenance run: whether the member is primary, the revision of the cluster
/// configuration, the reachability of the other members, and the names of a primary's client slots.
type MaintenanceInputs = (bool, u64, Vec<(MemberName, bool)>, Vec<String>);

/// Progress of sealing a standby, which stops its WAL reception and waits for replay to end.
#[derive(Debug, Clone, Copy)]
struct SealProgress {
    promise: Epoch,
    /// Time of the last progress in stopping the standby's replication and replay (sealing it).
    since: BootTime,
    /// Last observed replay LSN.
    replay: Lsn,
}

/// Summary of a member's desired state. Any change to it ends the backoff after a failed action.
#[derive(Debug, PartialEq)]
struct DesiredKey {
    generation: Generation,
    tenure: Option<(Epoch, bool, TenureStage)>,
    /// Revision of the cluster configuration. A new revision may fix the cause of a failed action.
    revision: Option<u64>,
    /// The running operation, whose steps may give the member another task.
    operation: Option<quorate_domain::state::Operation>,
    desired: Option<DesiredState>,
}

impl DesiredKey {
    fn new(snapshot: &AgentSnapshot, member: &ManagedMember, node: &NodeName) -> Self {
        let state = snapshot.clusters.get(&member.cluster);
        Self {
            generation: snapshot.generation,
            tenure: tenure_of(state),
            revision: state.map(|s| s.spec_revision),
            operation: state.and_then(|s| s.operation.clone()),
            desired: state.map(|s| desired_on(s, &member.name, node)),
        }
    }
}

fn tenure_of(state: Option<&Arc<ClusterState>>) -> Option<(Epoch, bool, TenureStage)> {
    if state?.followed_source().is_some() {
        // The source counts as a promoted primary, so that its failover voids earlier failures.
        return Some((state?.epoch, false, TenureStage::Promoted));
    }
    let tenure = state?.tenure.as_ref()?;
    Some((tenure.epoch, tenure.closed.is_some(), tenure.stage))
}

/// How long the reconciliation loop waits before its next step.
enum StepDelay {
    /// Run the next reconciliation step immediately.
    None,
    /// Wait this long before the next reconciliation step, or until any event wakes the worker.
    For(Duration),
    /// Back off this long before the next reconciliation step, or until the desired state changes.
    Backoff(Duration),
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    fn new(
        shared: Arc<MemberContext<D, C>>,
        client: RpcClient<T>,
        cache: &StateCache,
        stop: watch::Receiver<bool>,
    ) -> Self {
        Self {
            snapshots: cache.watch(),
            tree: shared.tree.clone(),
            shared,
            client,
            registered: None,
            register_at: BootTime::default(),
            failures: 0,
            running: RunningServer::default(),
            restart_at: BootTime::default(),
            restart_deadline: (Epoch(0), BootTime::default()),
            crashes: crashes::CrashHistory::default(),
            current_action: None,
            used_sources: BTreeMap::new(),
            copy_failures: copy_failures::CopyFailures::default(),
            adopted: None,
            tenure: None,
            tenure_at: BootTime::default(),
            desired_key: None,
            declined: 0,
            accept_at: BootTime::default(),
            promotion_failed: false,
            catch_up_at: BootTime::default(),
            persist_lsn_at: BootTime::default(),
            persist_dirs_at: BootTime::default(),
            before_rewind: None,
            stop,
            runtime: PhantomData,
        }
    }

    // ---- the loop ----

    async fn wait(&mut self, delay: StepDelay) {
        let now = self.shared.clock.now();
        let (limit, is_backoff) = match delay {
            StepDelay::None => return,
            StepDelay::For(limit) if limit == TICK_INTERVAL => {
                (self.shared.clock.until_tick(limit), false)
            }
            StepDelay::For(limit) => (limit, false),
            StepDelay::Backoff(limit) => (limit, true),
        };
        let lease = self.shared.lock().running_lease();
        let limit = match lease {
            Some(lease) => limit.min(lease.stop_at.since(now).max(Duration::from_millis(1))),
            None => limit,
        };
        let Self { tree, snapshots: news, shared, stop, desired_key: wish, .. } = self;
        runtime::first_of(vec![
            Box::pin(stop.changed_or_pending()),
            Box::pin(tree.changed_or_pending()),
            Box::pin(async {
                // A backoff ignores wakeups, but not a change of the desired state.
                loop {
                    news.changed_or_pending().await;
                    let snapshot = news.borrow_and_update().clone();
                    let now = DesiredKey::new(&snapshot, &shared.member, &shared.options.node);
                    if !is_backoff || wish.as_ref() != Some(&now) {
                        return;
                    }
                }
            }),
            Box::pin(async {
                match is_backoff {
                    true => std::future::pending().await,
                    false => shared.wake.notified().await,
                }
            }),
            Box::pin(RT::sleep(limit)),
        ])
        .await;
    }

    async fn step(&mut self) -> StepDelay {
        self.detect_exit();
        self.reset_crashes_if_stable();
        let cluster = self.shared.member.cluster.clone();
        let state = self.snapshots.borrow().clusters.get(&cluster).cloned();
        self.register(state.as_deref()).await;
        let snapshot = self.snapshots.borrow_and_update().clone();
        self.desired_key =
            Some(DesiredKey::new(&snapshot, &self.shared.member, &self.shared.options.node));
        let accepted = self.accept_generation(snapshot.generation).await;
        let state = snapshot.clusters.get(&cluster).filter(|_| accepted);
        self.track_tenure(tenure_of(state));
        let precondition = self.shared.check_preconditions(&snapshot);
        let now = self.shared.clock.now();
        if !matches!(precondition, Precondition::Distrusted(_))
            && let Some(delay) = self.check_foreign_server().await
            && state.is_none_or(|s| {
                s.phase != ClusterPhase::AwaitingMembers
                    && !s.awaits_takeover(&self.shared.member.name)
            })
        {
            return delay;
        }
        match precondition {
            Precondition::Distrusted(reason) => {
                let outcome = self.distrust_data(&reason).await;
                self.handle_outcome(outcome)
            }
            Precondition::NoState => self.step_without_state(now).await,
            Precondition::Leave(reason) => self.step_removed(reason, now).await,
            Precondition::Reset => self.retire().await,
            Precondition::Reconcile(state, desired) => {
                self.step_towards(&desired, state, &snapshot, now).await
            }
        }
    }

    async fn step_towards(
        &mut self,
        desired: &DesiredState,
        state: &ClusterState,
        snapshot: &AgentSnapshot,
        now: BootTime,
    ) -> StepDelay {
        self.shared.set_problem("membership", None);
        if let Some(delay) = Box::pin(self.step_standby_cluster(state, desired)).await {
            return delay;
        }
        if let Some(delay) = Box::pin(self.handle_source(state, desired)).await {
            return delay;
        }
        if let Some(delay) = self.check_rolled_back(state).await {
            return delay;
        }
        // An interrupted exchange of the data directory must not be mistaken for lost data.
        if self.shared.lock().record.swap.is_none() {
            self.poll_data(desired).await;
            self.reset_stale_record(state).await;
        }
        if let Some(delay) = self.handle_upgrade(state, desired).await {
            return delay;
        }
        if let Some(delay) = self.enter_incarnation(state).await {
            return delay;
        }
        if let Some(delay) = self.inspect_adoptable(state).await {
            return delay;
        }
        if let Some(delay) = self.handle_restore(state, desired).await {
            return delay;
        }
        if let Err(error) = self.offer_data(state, desired).await {
            tracing::debug!(%error, "could not offer the data for a forced failover");
        }
        // Cloned outside the condition: otherwise the lock would be held through the body, which
        // locks again.
        let data = self.shared.lock().data.clone();
        let mismatch = system_id_mismatch(state, &data);
        self.shared.set_problem("foreign", mismatch.clone());
        if mismatch.is_some() {
            let process = self.shared.lock().process.clone();
            match process {
                // The operator may have moved the directory away.
                ProcessState::Down => self.recheck_data(desired).await,
                ProcessState::Exiting => return self.prove_exit().await,
                // Its standby cluster was promoted on another major version, so its rows are outdated.
                ProcessState::Following { .. } if self.shared.member.standby_cluster => {
                    let stopped = self.stop_server().await;
                    return self.handle_outcome(stopped);
                }
                _ => {}
            }
            return StepDelay::For(TICK_INTERVAL);
        }
        self.persist_ready().await;
        if let Err(error) = self.record_bootstrap_hook().await {
            tracing::debug!(%error, "could not record that the after_bootstrap hook has run");
        }
        self.note_upstream(desired, now);
        let action = reconcile(&self.shared.member.name, desired, &self.shared.local(), now);
        if matches!(action, Action::StartSealed { .. })
            && let Some(delay) = self.restart_delay(state, now)
        {
            return StepDelay::For(delay);
        }
        if self.has_data_changed(&action, desired).await {
            return StepDelay::None;
        }
        let reverted = state.for_restored_data(&self.shared.lock().record);
        self.execute(action, reverted.as_deref().unwrap_or(state), snapshot).await
    }

    async fn step_without_state(&mut self, now: BootTime) -> StepDelay {
        let (process, lease) = {
            let inner = self.shared.lock();
            (inner.process.clone(), inner.postmaster.lease)
        };
        match process {
            ProcessState::Exiting => self.prove_exit().await,
            ProcessState::Primary { epoch, .. }
                if !lease.is_some_and(|l| l.may_write(epoch, now)) =>
            {
                self.end_epoch(epoch, EndReason::LeaseExpired).await
            }
            _ => StepDelay::For(TICK_INTERVAL),
        }
    }

    /// Resets the health check results of the cascading upstream standby if the assigned upstream
    /// or the primary's epoch has changed.
    fn note_upstream(&self, desired: &DesiredState, now: BootTime) {
        let DesiredState::Follow(duty) = desired else { return };
        let mut inner = self.shared.lock();
        let Some(upstream) = &duty.upstream else { return inner.upstream.clear() };
        let on_upstream =
            ProcessState::Following { epoch: duty.epoch, address: upstream.address.clone() };
        let on_upstream = inner.process == on_upstream;
        inner.upstream.set_upstream(duty.epoch, upstream, on_upstream, now);
    }

    /// Resets the worker's failure state when the primary's epoch or its promotion stage changes,
    /// because earlier failures no longer apply.
    fn track_tenure(&mut self, tenure: Option<(Epoch, bool, TenureStage)>) {
        if tenure == self.tenure {
            return;
        }
        let epoch = |t: &Option<(Epoch, bool, TenureStage)>| t.as_ref().map(|t| t.0);
        if epoch(&tenure) != epoch(&self.tenure) {
            let mut inner = self.shared.lock();
            inner.findings.rewind_failed = false;
            inner.findings.source_lacks_wal = false;
        }
        (self.failures, self.catch_up_at) = (0, BootTime::default());
        (self.tenure, self.tenure_at) = (tenure, self.shared.clock.now());
    }

    /// Detects an unexpected exit of the process tree.
    fn detect_exit(&mut self) {
        let tree = self.tree.borrow_and_update().clone();
        let ProcessTree::Exiting { how } = tree else { return };
        let mut inner = self.shared.lock();
        if matches!(inner.process, ProcessState::Down | ProcessState::Exiting) {
            return;
        }
        warn!(member = %self.shared.member.name, %how, "PostgreSQL exited");
        let (now, was_primary) = (self.shared.clock.now(), inner.primary_epoch().is_some());
        let during_startup = !was_primary && !inner.postmaster.was_ready;
        inner.findings.record_exit(during_startup, now);
        self.crashes.record(how, was_primary);
        // A kill by the fence or the kernel timer is not a crash.
        let leased = inner.running_lease().is_some_and(|l| l.may_write(l.epoch, now));
        let crashed = inner.postmaster.hung || (leased && inner.postmaster.claim.is_some());
        inner.begin_exit(crashed, now);
        drop(inner);
        self.shared.wake_disk_scanner.notify_one();
    }

    async fn execute(
        &mut self,
        action: Action,
        state: &ClusterState,
        snapshot: &AgentSnapshot,
    ) -> StepDelay {
        let spec = &state.spec;
        let previous = self.current_action.replace(action.clone());
        if !matches!(action, Action::HandOver { .. }) {
            self.report_shutdown_wait(None);
        }
        let is_logged = match action {
            Action::Nothing { .. } | Action::ConfirmSync { .. } | Action::Seal { .. } => false,
            // It polls many times a second while the primary prepares its shutdown.
            Action::HandOver { .. } => previous.as_ref() != Some(&action),
            _ => true,
        };
        if is_logged {
            let ManagedMember { cluster, name: member, .. } = &self.shared.member;
            let operation = state.operation.as_ref().map(|operation| operation.id);
            let epoch = state.epoch;
            info!(%cluster, %member, action = %action.name(), %epoch, operation, "running action");
            debug!(?action, "action details");
        }
        if matches!(
            action,
            Action::Nothing { .. } | Action::ConfirmSync { .. } | Action::HandOver { .. }
        ) {
            self.apply_isolation().await;
        }
        let outcome = match action {
            Action::Nothing { .. } => {
                self.failures = 0;
                self.shared.set_problem("action", None);
                if let Some(delay) = self.catch_up(state).await {
                    return delay;
                }
                if state.active_primary().is_some() {
                    self.shared.set_problem(problem_topic::PROMOTION, None);
                }
                self.persist_progress(state).await;
                return self.run_maintenance(state, snapshot).await;
            }
            Action::Initialise => return self.initialize(state).await,
            Action::ProveEnd => return self.prove_exit().await,
            Action::EndEpoch { epoch, why: reason } => return self.end_epoch(epoch, reason).await,
            Action::Disown { epoch } => self.disown_epoch(epoch).await,
            Action::StartSealed { promise } => {
                self.start(StartMode::Sealed { promise }, promise, state).await
            }
            Action::StartFollowing(duty) => {
                let promise = duty.epoch;
                self.start(StartMode::Following(duty), promise, state).await
            }
            Action::Seal { promise } => self.seal(promise, state).await,
            Action::Accept { epoch } => {
                let wait = self.accept_at.since(self.shared.clock.now());
                if !wait.is_zero() {
                    // The leader tries other candidates meanwhile.
                    return StepDelay::For(wait.min(TICK_INTERVAL));
                }
                self.prepare_announcement(state);
                self.accept_epoch(epoch).await
            }
            Action::Promote { epoch, sync } => {
                return self.try_promotion(epoch, &sync, state).await;
            }
            Action::ConfirmSync { syncs } => {
                let outcome = self.confirm_sync(syncs, state).await;
                // Standbys may need a moment, so this is not a failure and has no backoff.
                match outcome {
                    Err(Error::TimedOut { .. } | Error::NotReady(_)) => {
                        // A standby can be down for days, while slots and alarms still need care.
                        if state.active_primary().is_some()
                            && self.is_maintenance_overdue()
                            && self.shared.clock.now() >= self.running.maintenance_at
                        {
                            self.run_maintenance(state, snapshot).await;
                        }
                        return StepDelay::For(NOT_READY_DELAY);
                    }
                    other => other,
                }
            }
            Action::OpenWrites { epoch, sync } => self.open_writes(epoch, &sync, state).await,
            Action::HandOver { epoch, target } => {
                if let Some(delay) = self.await_pre_checkpoint(state, snapshot).await {
                    return delay;
                }
                return self.stop_for_switchover(epoch, &target, state).await;
            }
            Action::Adopt { system_id, epoch } => return self.adopt(system_id, epoch, state).await,
            Action::Retire => return self.retire().await,
            Action::Follow(duty) => self.follow(&duty, state).await,
            Action::Rewind(duty) => {
                let work = self.rewind(&duty, spec).await;
                self.shared.update(|inner| inner.busy = None);
                work
            }
            Action::Restart => return self.stop_for_restart(state, snapshot).await,
            Action::Clone(duty) => {
                let work = self.clone_from(&duty, spec).await;
                self.shared.update(|inner| inner.busy = None);
                work
            }
        };
        self.handle_outcome(outcome)
    }

    /// Runs the hook and the promotion, and ends the epoch if either fails.
    async fn try_promotion(
        &mut self,
        epoch: Epoch,
        sync: &SyncConfig,
        state: &ClusterState,
    ) -> StepDelay {
        let outcome = match self.run_promotion_hook(epoch).await {
            hooks::HookVerdict::Reevaluate => return StepDelay::None,
            hooks::HookVerdict::Abort(reason) => {
                self.back_off_after_decline();
                Err(Error::Failed(reason))
            }
            hooks::HookVerdict::Proceed => {
                self.declined = 0;
                let outcome = self.promote(epoch, sync, state).await;
                self.note_promotion(outcome.is_ok());
                outcome
            }
        };
        match outcome {
            Ok(()) => StepDelay::None,
            Err(error) => {
                error!(
                    member = %self.shared.member.name, %epoch, %error,
                    "promotion failed"
                );
                self.shared.set_problem(
                    problem_topic::PROMOTION,
                    Some(format!("{PROMOTION_FAILED}: {error}")),
                );
                self.end_epoch(epoch, EndReason::PromotionFailed).await
            }
        }
    }

    fn handle_outcome(&mut self, outcome: Result<(), Error>) -> StepDelay {
        match outcome {
            Ok(()) => {
                self.failures = 0;
                self.shared.set_problem("action", None);
                StepDelay::None
            }
            Err(Error::NotReady(reason)) => {
                self.shared.set_problem("action", None);
                tracing::debug!(member = %self.shared.member.name, why = %reason, "not ready");
                StepDelay::For(NOT_READY_DELAY)
            }
            Err(error) => {
                warn!(member = %self.shared.member.name, %error, "action failed");
                self.shared.set_problem("action", Some(error.to_string()));
                let delay = backoff::exponential(BACKOFF_MIN, BACKOFF_MAX, self.failures);
                self.failures += 1;
                StepDelay::Backoff(delay)
            }
        }
    }

    // ---- helpers ----

    async fn with_timeout<V>(
        &self,
        what: &str,
        limit: Duration,
        work: impl Future<Output = Result<V, Error>> + Send,
    ) -> Result<V, Error> {
        match RT::timeout(limit, work).await {
            Ok(outcome) => outcome,
            Err(_) => Err(Error::TimedOut { what: what.to_owned(), seconds: limit.as_secs() }),
        }
    }

    /// Updates the member record, first on disk and then in memory.
    async fn update_record(&self, change: impl FnOnce(&mut MemberRecord)) -> Result<(), Error> {
        let mut record = self.shared.lock().record.clone();
        let before = record.clone();
        change(&mut record);
        if record == before {
            return Ok(());
        }
        let database = &self.shared.database;
        self.with_timeout(
            "writing the member record",
            SHORT_OP_TIMEOUT,
            database.save_record(&record),
        )
        .await?;
        self.shared.lock().record = record;
        Ok(())
    }

    /// Resets the member record for a recreated or newly adopted cluster, and applies `change`.
    /// Discards all state that refers to the previous data or to the previous cluster's epochs.
    async fn reset_record(
        &self,
        system_id: Option<SystemId>,
        change: impl FnOnce(&mut MemberRecord),
    ) -> Result<(), Error> {
        self.update_record(|r| {
            r.reset_for_new_cluster(system_id);
            change(r);
        })
        .await?;
        let inner = &mut *self.shared.lock();
        (inner.findings, inner.epoch_memory) = Default::default();
        inner.problems.remove("data");
        Ok(())
    }

    /// Persists the running PostgreSQL's role, so that a restarted agent can reattach to it.
    async fn persist_run_state(&mut self, role: RunRole) -> Result<(), Error> {
        let (guard, ready) = {
            let inner = self.shared.lock();
            (inner.postmaster.guard.clone(), inner.postmaster.was_ready)
        };
        let Some(guard) = guard else { return Ok(()) };
        let run = RunState { guard, role, ready };
        self.with_timeout(
            "writing the run state",
            SHORT_OP_TIMEOUT,
            self.shared.database.save_run(&run),
        )
        .await?;
        self.running.state = Some(run);
        Ok(())
    }

    /// Persists that the server has accepted connections. Otherwise a restarted agent would mistake
    /// a hung server for one that is still starting, indefinitely.
    async fn persist_ready(&mut self) {
        let ready = self.shared.lock().postmaster.was_ready;
        let outdated = self.running.state.clone().filter(|run| ready && !run.ready);
        if let Some(run) = outdated
            && let Err(error) = self.persist_run_state(run.role).await
        {
            tracing::debug!(%error, "could not record that PostgreSQL accepts connections");
        }
    }

    fn guard(&self) -> Option<GuardId> {
        self.shared.lock().postmaster.guard.clone()
    }
}

/// Returns an error message if the data directory belongs to another cluster. Such data must not be
/// modified. Data from before an upgrade is handled by [`Worker::handle_upgrade`].
fn system_id_mismatch(state: &ClusterState, data: &DataDirState) -> Option<String> {
    match (state.system_id, data) {
        (Some(expected), DataDirState::Present { system_id })
            if expected != *system_id && !state.is_former_system(*system_id) =>
        {
            Some(format!(
                "the data directory has system identifier {system_id}, but the cluster has \
                 {expected}; move the directory away, or add this member to the cluster that it \
                 belongs to"
            ))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
