//! The member's reconciliation loop: executes the actions of `domain::reconcile`, one at a time.

mod adopt;
mod archive;
mod catch_up;
mod copy_failures;
mod course;
mod disk_space;
#[cfg(test)]
mod fixture;
mod generation;
mod hooks;
mod interrupt;
mod judge;
mod lead;
mod ready;
mod reattach;
mod register;
mod remember;
mod replace;
mod restore;
mod retire;
mod settings;
mod shutdown;
mod sight;
mod standby;
mod upkeep;

use std::collections::BTreeMap;
use std::future::Future;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::{Client, Transport};
use quorate_domain::alarm::NoticeCode;
use quorate_domain::desired::{Desired, desired_on};
use quorate_domain::generation::Generation;
use quorate_domain::observation::Data;
use quorate_domain::readiness::{AUTOMATIC_RESTART, PROMOTION_FAILED};
use quorate_domain::reconcile::{Action, EndReason, Process, reconcile};
use quorate_domain::record::MemberRecord;
use quorate_domain::state::{ClusterState, Phase, Stage};
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Runtime};
use quorate_host::watch;
use quorate_types::{BootTime, Epoch, GuardId, Lsn, MemberName, NodeName, SystemId};
use tracing::{debug, error, info, warn};

use crate::Member;
use crate::driver::{Database, Error, RunRole, RunState, StartMode, Tree};
use crate::poll::{Known, Snapshot};
use crate::shared::Shared;
use course::Course;
use standby::Stream;

/// Interval between steps when nothing wakes the worker.
const TICK: Duration = Duration::from_millis(500);
/// Retry delay when PostgreSQL was not ready.
const NOT_READY: Duration = Duration::from_millis(15);
/// Initial and maximum backoff after a failed action.
const BACKOFF_MIN: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Initial and maximum time during which no epoch is accepted after the pre-promotion hook has
/// declined a promotion.
const DECLINED_MIN: Duration = Duration::from_secs(2);
const DECLINED_MAX: Duration = Duration::from_secs(30);
/// Interval of periodic maintenance, such as of replication slots.
const UPKEEP_EVERY: Duration = Duration::from_secs(5);
/// Epoch of the timeline that `initdb` creates.
const FIRST_EPOCH: Epoch = Epoch(1);
/// Time allowed for sending the last report.
const FAREWELL: Duration = Duration::from_millis(300);
/// Number of consecutive exits during startup before the data directory may be discarded.
const STARTUP_DEATHS_MAX: u32 = 5;
/// Minimum duration of those startup failures.
const STARTUP_TROUBLE: Duration = Duration::from_secs(60);
/// Timeout of one seal attempt, and the time without progress after which the process tree is
/// killed.
const SEAL: Duration = Duration::from_secs(10);
const SEAL_MAX: Duration = Duration::from_secs(5);
/// Idle time after which a sealed standby polls for WAL less often.
const REST_AFTER: Duration = Duration::from_secs(10);
const REGISTER: Duration = Duration::from_secs(4);
/// Timeout of short database operations.
const QUICK: Duration = Duration::from_secs(10);
/// Timeout of the upstream check that runs just before following it.
const UPSTREAM: Duration = Duration::from_millis(1500);
/// Timeout of a start, seal, promotion or shutdown.
const SLOW: Duration = Duration::from_secs(60);
/// Message suffix that explains what happens to a removed member.
const KEPT: &str = "PostgreSQL is stopped, and its data kept";

pub(super) async fn run<RT: Runtime, T: Transport, D: Database, C: Clock>(
    shared: Arc<Shared<D, C>>,
    client: Client<T>,
    known: Known,
    stop: watch::Receiver<bool>,
) {
    let mut worker = Worker::<RT, T, D, C>::new(shared, client, &known, stop);
    worker.begin().await;
    let obeyed = worker.shared.lock().record.generation;
    known.raise(obeyed);
    loop {
        if *worker.stop.borrow_and_update() {
            if worker.stop().await {
                return;
            }
            RT::sleep(BACKOFF_MIN).await;
            continue;
        }
        let pause = worker.step().await;
        worker.wait(pause).await;
    }
}

struct Worker<RT, T, D, C> {
    shared: Arc<Shared<D, C>>,
    client: Client<T>,
    news: watch::Receiver<Arc<Snapshot>>,
    tree: watch::Receiver<Tree>,
    /// The data directory state sent in the last successful registration.
    registered: Option<Data>,
    register_at: BootTime,
    failures: u32,
    running: Running,
    /// Earliest time of the next standby restart that a settings change requires.
    restart_at: BootTime,
    ends: judge::Ends,
    /// The current or most recent action.
    doing: Option<Action>,
    /// Standbys used as a base backup source since the last verified copy, with the time of use.
    /// The next copy uses another source.
    spent_sources: BTreeMap<MemberName, BootTime>,
    copy_failures: copy_failures::CopyFailures,
    /// System identifier and cluster incarnation of the data adopted by this agent process.
    adopted: Option<(SystemId, u64)>,
    /// The last observed tenure: epoch, whether it is closed, and stage.
    tenure: Option<(Epoch, bool, Stage)>,
    /// Time when the tenure last changed.
    tenure_at: BootTime,
    /// Desired state at the last step.
    wish: Option<Wish>,
    /// Number of consecutive promotions that the hook declined, and the time until which no epoch
    /// is accepted.
    declined: u32,
    accept_at: BootTime,
    /// Whether PostgreSQL failed the last promotion.
    promotion_failed: bool,
    /// Earliest retry of a failed catch-up.
    catch_up_at: BootTime,
    /// Next times to persist the durable LSN and the locations of external directories.
    reached_at: BootTime,
    parts_at: BootTime,
    /// The record's state before an interrupted rewind, kept until the rewind's progress is known.
    before_rewind: Option<sight::Before>,
    stop: watch::Receiver<bool>,
    runtime: PhantomData<fn() -> RT>,
}

/// Worker state for the running server. Reset when its process tree is gone.
#[derive(Default)]
struct Running {
    /// The run state that was persisted for a restarted agent.
    state: Option<RunState>,
    /// Whether the data directory's volume identity has been persisted.
    placed: bool,
    /// The seal in progress.
    sealing: Option<Sealing>,
    /// The standby's known streaming configuration, and when it may reduce polling once sealed.
    stream: Option<Stream>,
    rest_at: Option<BootTime>,
    /// Time of the next maintenance run, and the inputs of the last one.
    upkeep_at: BootTime,
    kept_as: Option<KeptAs>,
}

/// Inputs of a maintenance run: whether the member is primary, the spec revision, and the
/// reachability of the other members.
type KeptAs = (bool, u64, Vec<(MemberName, bool)>);

/// A seal in progress.
#[derive(Debug, Clone, Copy)]
struct Sealing {
    promise: Epoch,
    /// Time of the last progress.
    since: BootTime,
    /// Last observed replay LSN.
    replay: Lsn,
}

/// Summary of a member's desired state. Any change ends the current backoff.
#[derive(Debug, PartialEq)]
struct Wish {
    generation: Generation,
    tenure: Option<(Epoch, bool, Stage)>,
    /// Spec revision. A new one may fix the failure.
    revision: Option<u64>,
    desired: Option<Desired>,
}

impl Wish {
    fn of(snapshot: &Snapshot, member: &Member, node: &NodeName) -> Self {
        let state = snapshot.clusters.get(&member.cluster);
        Self {
            generation: snapshot.generation,
            tenure: tenure_of(state),
            revision: state.map(|s| s.spec_revision),
            desired: state.map(|s| desired_on(s, &member.name, node)),
        }
    }
}

fn tenure_of(state: Option<&Arc<ClusterState>>) -> Option<(Epoch, bool, Stage)> {
    let tenure = state?.tenure.as_ref()?;
    Some((tenure.epoch, tenure.closed.is_some(), tenure.stage))
}

/// Wait between two steps.
enum Pause {
    /// Run the next step immediately.
    None,
    /// Wait this long, or until something changes.
    For(Duration),
    /// Wait this long, or until the desired state changes.
    Firmly(Duration),
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    fn new(
        shared: Arc<Shared<D, C>>,
        client: Client<T>,
        known: &Known,
        stop: watch::Receiver<bool>,
    ) -> Self {
        Self {
            news: known.watch(),
            tree: shared.tree.clone(),
            shared,
            client,
            registered: None,
            register_at: BootTime::default(),
            failures: 0,
            running: Running::default(),
            restart_at: BootTime::default(),
            ends: judge::Ends::default(),
            doing: None,
            spent_sources: BTreeMap::new(),
            copy_failures: copy_failures::CopyFailures::default(),
            adopted: None,
            tenure: None,
            tenure_at: BootTime::default(),
            wish: None,
            declined: 0,
            accept_at: BootTime::default(),
            promotion_failed: false,
            catch_up_at: BootTime::default(),
            reached_at: BootTime::default(),
            parts_at: BootTime::default(),
            before_rewind: None,
            stop,
            runtime: PhantomData,
        }
    }

    // ---- the loop ----

    async fn wait(&mut self, pause: Pause) {
        let now = self.shared.clock.now();
        let (limit, firm) = match pause {
            Pause::None => return,
            Pause::For(limit) => (limit, false),
            Pause::Firmly(limit) => (limit, true),
        };
        let lease = self.shared.lock().running_lease();
        let limit = match lease {
            Some(lease) => limit.min(lease.stop_at.since(now).max(Duration::from_millis(1))),
            None => limit,
        };
        let Self { tree, news, shared, stop, wish, .. } = self;
        runtime::first_of(vec![
            Box::pin(stop.another()),
            Box::pin(tree.another()),
            Box::pin(async {
                // A backoff ignores wakeups, but not a change of the desired state.
                loop {
                    news.another().await;
                    let snapshot = news.borrow_and_update().clone();
                    let now = Wish::of(&snapshot, &shared.member, &shared.options.node);
                    if !firm || wish.as_ref() != Some(&now) {
                        return;
                    }
                }
            }),
            Box::pin(async {
                match firm {
                    true => std::future::pending().await,
                    false => shared.wake.notified().await,
                }
            }),
            Box::pin(RT::sleep(limit)),
        ])
        .await;
    }

    async fn step(&mut self) -> Pause {
        self.notice_end();
        self.notice_steady();
        let cluster = self.shared.member.cluster.clone();
        let state = self.news.borrow().clusters.get(&cluster).cloned();
        self.register(state.as_deref()).await;
        let snapshot = self.news.borrow_and_update().clone();
        self.wish = Some(Wish::of(&snapshot, &self.shared.member, &self.shared.options.node));
        let obeyed = self.obeys(snapshot.generation).await;
        let state = snapshot.clusters.get(&cluster).filter(|_| obeyed);
        self.notice_tenure(tenure_of(state));
        let course = self.shared.course(&snapshot);
        let now = self.shared.clock.now();
        if !matches!(course, Course::Distrusted(_))
            && let Some(pause) = self.look_for_stranger().await
            && state.is_none_or(|s| s.phase != Phase::AwaitingMembers)
        {
            return pause;
        }
        match course {
            Course::Distrusted(why) => {
                let outcome = self.disown_data(&why).await;
                self.after(outcome)
            }
            Course::Blind => self.step_blindly(now).await,
            Course::Leave(why) => self.leave(why, now).await,
            Course::BeginAnew => self.retire().await,
            Course::Asked(state, wanted) => self.step_towards(&wanted, state, &snapshot, now).await,
        }
    }

    async fn step_towards(
        &mut self,
        wanted: &Desired,
        state: &ClusterState,
        snapshot: &Snapshot,
        now: BootTime,
    ) -> Pause {
        self.shared.problem("membership", None);
        if let Some(pause) = self.let_follow(state).await {
            return pause;
        }
        self.look_for_data(wanted).await;
        self.forget_another_life(state).await;
        if let Some(pause) = self.enter_life(state).await {
            return pause;
        }
        if let Some(pause) = self.look_at_adoptable(state).await {
            return pause;
        }
        if let Some(pause) = self.attend_restore(state, wanted).await {
            return pause;
        }
        if let Err(error) = self.offer_data(state, wanted).await {
            tracing::debug!(%error, "the data is not offered yet");
        }
        // Cloned outside the condition: otherwise the lock would be held through the body, which
        // locks again.
        let data = self.shared.lock().data.clone();
        let foreign = foreign(state, &data);
        self.shared.problem("foreign", foreign.clone());
        if foreign.is_some() {
            if self.shared.lock().process == Process::Down {
                // The operator may have moved the directory away.
                self.look_again(wanted).await;
            }
            return Pause::For(TICK);
        }
        self.remember_ready().await;
        if let Err(error) = self.record_bootstrap_hook().await {
            tracing::debug!(%error, "it is not recorded yet that a hook has run");
        }
        self.note_upstream(wanted, now);
        let action = reconcile(&self.shared.member.name, wanted, &self.shared.local(), now);
        if self.sees_otherwise(&action, wanted).await {
            return Pause::None;
        }
        self.carry_out(action, state, snapshot).await
    }

    async fn step_blindly(&mut self, now: BootTime) -> Pause {
        let (process, lease) = {
            let inner = self.shared.lock();
            (inner.process.clone(), inner.life.lease)
        };
        match process {
            Process::Ending => self.prove_end().await,
            Process::Primary { epoch, .. } if !lease.is_some_and(|l| l.may_write(epoch, now)) => {
                self.end_epoch(epoch, EndReason::LeaseExpired).await
            }
            _ => Pause::For(TICK),
        }
    }

    /// Resets the upstream's health state unless it was checked in this epoch.
    fn note_upstream(&self, wanted: &Desired, now: BootTime) {
        let Desired::Follow(duty) = wanted else { return };
        let mut inner = self.shared.lock();
        let Some(upstream) = &duty.upstream else { return inner.upstream.forget() };
        let there = Process::Following { epoch: duty.epoch, address: upstream.address.clone() };
        let there = inner.process == there;
        inner.upstream.ask(duty.epoch, upstream, there, now);
    }

    /// Resets failure state when the tenure changes, because earlier failures no longer apply.
    fn notice_tenure(&mut self, tenure: Option<(Epoch, bool, Stage)>) {
        if tenure == self.tenure {
            return;
        }
        let epoch = |t: &Option<(Epoch, bool, Stage)>| t.as_ref().map(|t| t.0);
        if epoch(&tenure) != epoch(&self.tenure) {
            let mut inner = self.shared.lock();
            inner.symptoms.rewind_failed = false;
            inner.symptoms.source_lacks_wal = false;
        }
        (self.failures, self.catch_up_at) = (0, BootTime::default());
        (self.tenure, self.tenure_at) = (tenure, self.shared.clock.now());
    }

    /// Detects an unexpected exit of the process tree.
    fn notice_end(&mut self) {
        let tree = self.tree.borrow_and_update().clone();
        let Tree::Ending { how } = tree else { return };
        let mut inner = self.shared.lock();
        if matches!(inner.process, Process::Down | Process::Ending) {
            return;
        }
        warn!(member = %self.shared.member.name, %how, "PostgreSQL has ended");
        let (now, led) = (self.shared.clock.now(), inner.primary_epoch().is_some());
        let unready = !led && !inner.life.was_ready;
        inner.symptoms.note_end(unready, now);
        self.ends.note(how, led);
        // A kill by the fence or the kernel timer is not a crash.
        let leased = inner.running_lease().is_some_and(|l| l.may_write(l.epoch, now));
        let crashed = inner.life.hung || (leased && inner.life.claim.is_some());
        inner.begin_end(crashed, now);
        drop(inner);
        self.shared.survey.notify_one();
    }

    async fn carry_out(
        &mut self,
        action: Action,
        state: &ClusterState,
        snapshot: &Snapshot,
    ) -> Pause {
        let spec = &state.spec;
        self.doing = Some(action.clone());
        if !matches!(action, Action::HandOver { .. }) {
            self.note_unready(None);
        }
        if !matches!(
            action,
            Action::Nothing { .. } | Action::ConfirmSync { .. } | Action::Seal { .. }
        ) {
            let Member { cluster, name: member, .. } = &self.shared.member;
            let operation = state.operation.as_ref().map(|operation| operation.id);
            let epoch = state.epoch;
            info!(%cluster, %member, action = %action.name(), %epoch, operation, "acting");
            debug!(?action, "in full");
        }
        let outcome = match action {
            Action::Nothing { .. } => {
                self.failures = 0;
                self.shared.problem("action", None);
                if let Some(pause) = self.catch_up(state).await {
                    return pause;
                }
                if state.active_primary().is_some() {
                    self.shared.problem("promotion", None);
                }
                self.keep_record(state).await;
                return self.upkeep(state, snapshot).await;
            }
            Action::Initialise => return self.initialise(state).await,
            Action::ProveEnd => return self.prove_end().await,
            Action::EndEpoch { epoch, why } => return self.end_epoch(epoch, why).await,
            Action::Disown { epoch } => self.disown(epoch).await,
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
                    return Pause::For(wait.min(TICK));
                }
                self.accept(epoch).await
            }
            Action::Promote { epoch, sync } => {
                let outcome = match self.before_promotion(epoch).await {
                    hooks::Verdict::LookAgain => return Pause::None,
                    hooks::Verdict::GiveUp(why) => {
                        self.hold_back();
                        Err(Error::Failed(why))
                    }
                    hooks::Verdict::GoOn => {
                        self.declined = 0;
                        let outcome = self.promote(epoch, &sync, state).await;
                        self.note_promotion(outcome.is_ok());
                        outcome
                    }
                };
                return match outcome {
                    Ok(()) => Pause::None,
                    Err(error) => {
                        error!(member = %self.shared.member.name, %epoch, %error, "promotion failed");
                        self.shared
                            .problem("promotion", Some(format!("{PROMOTION_FAILED}: {error}")));
                        self.end_epoch(epoch, EndReason::PromotionFailed).await
                    }
                };
            }
            Action::ConfirmSync { syncs } => {
                let outcome = self.confirm_sync(syncs, state).await;
                // Standbys may need a moment, so this is not a failure and has no backoff.
                match outcome {
                    Err(Error::TimedOut { .. } | Error::NotReady(_)) => {
                        return Pause::For(NOT_READY);
                    }
                    other => other,
                }
            }
            Action::OpenWrites { epoch, sync } => self.open_writes(epoch, &sync, state).await,
            Action::HandOver { epoch, target } => {
                if let Some(pause) = self.await_ready(state, snapshot).await {
                    return pause;
                }
                return self.hand_over(epoch, &target).await;
            }
            Action::Adopt { system_id, epoch } => return self.adopt(system_id, epoch, state).await,
            Action::Retire => return self.retire().await,
            Action::Follow(duty) => self.follow(&duty, state).await,
            Action::Rewind(duty) => {
                let work = self.rewind(&duty, spec).await;
                self.shared.update(|inner| inner.busy = None);
                work
            }
            Action::Restart => {
                let job = state.jobs.get(&self.shared.member.name);
                let text = match job.is_some_and(|job| job.by == AUTOMATIC_RESTART) {
                    true => "restarting to load the installed PostgreSQL binaries",
                    false => "it is restarted, as the operator asked",
                };
                self.shared.notice(NoticeCode::Restarted, text);
                self.stop_server().await
            }
            Action::Clone(duty) => {
                let work = self.clone_from(&duty, spec).await;
                self.shared.update(|inner| inner.busy = None);
                work
            }
        };
        self.after(outcome)
    }

    fn after(&mut self, outcome: Result<(), Error>) -> Pause {
        match outcome {
            Ok(()) => {
                self.failures = 0;
                self.shared.problem("action", None);
                Pause::None
            }
            Err(Error::NotReady(why)) => {
                self.shared.problem("action", None);
                tracing::debug!(member = %self.shared.member.name, %why, "not ready");
                Pause::For(NOT_READY)
            }
            Err(error) => {
                warn!(member = %self.shared.member.name, %error, "an action failed");
                self.shared.problem("action", Some(error.to_string()));
                let pause = BACKOFF_MIN.saturating_mul(1 << self.failures.min(8)).min(BACKOFF_MAX);
                self.failures += 1;
                Pause::Firmly(pause)
            }
        }
    }

    // ---- helpers ----

    async fn bounded<V>(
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
    async fn record(&self, change: impl FnOnce(&mut MemberRecord)) -> Result<(), Error> {
        let mut record = self.shared.lock().record.clone();
        let before = record.clone();
        change(&mut record);
        if record == before {
            return Ok(());
        }
        let database = &self.shared.database;
        self.bounded("writing the member's record", QUICK, database.save_record(&record)).await?;
        self.shared.lock().record = record;
        Ok(())
    }

    /// Resets the member record and applies `change`. Discards all state that refers to other data
    /// or to the epochs of another cluster incarnation.
    async fn begin_anew(
        &self,
        system_id: Option<SystemId>,
        change: impl FnOnce(&mut MemberRecord),
    ) -> Result<(), Error> {
        self.record(|r| {
            r.begin_anew(system_id);
            change(r);
        })
        .await?;
        let inner = &mut *self.shared.lock();
        (inner.symptoms, inner.past) = Default::default();
        inner.problems.remove("data");
        Ok(())
    }

    /// Persists the run state, so that a restarted agent can reattach.
    async fn remember(&mut self, role: RunRole) -> Result<(), Error> {
        let (guard, ready) = {
            let inner = self.shared.lock();
            (inner.life.guard.clone(), inner.life.was_ready)
        };
        let Some(guard) = guard else { return Ok(()) };
        let run = RunState { guard, role, ready };
        self.bounded("writing what runs", QUICK, self.shared.database.save_run(&run)).await?;
        self.running.state = Some(run);
        Ok(())
    }

    /// Persists that the server has accepted connections. Otherwise a restarted agent would mistake
    /// a hung server for one that is still starting, indefinitely.
    async fn remember_ready(&mut self) {
        let ready = self.shared.lock().life.was_ready;
        let known = self.running.state.clone().filter(|run| ready && !run.ready);
        if let Some(run) = known
            && let Err(error) = self.remember(run.role).await
        {
            tracing::debug!(%error, "it is not remembered that PostgreSQL answers");
        }
    }

    fn guard(&self) -> Option<GuardId> {
        self.shared.lock().life.guard.clone()
    }
}

/// Returns an error message if the data directory belongs to another cluster. Such data must not be
/// modified.
fn foreign(state: &ClusterState, data: &Data) -> Option<String> {
    match (state.system_id, data) {
        (Some(expected), Data::Present { system_id }) if expected != *system_id => Some(format!(
            "the data directory has system identifier {system_id}, and the cluster's is {expected}: \
             move it away, or join the cluster that it belongs to"
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
