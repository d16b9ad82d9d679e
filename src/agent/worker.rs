//! Carries out what `domain::reconcile` asks for, one action at a time.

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

/// How often the worker looks without being woken.
const TICK: Duration = Duration::from_millis(500);
/// Pause after PostgreSQL was not ready.
const NOT_READY: Duration = Duration::from_millis(15);
/// First and longest pause after a failure.
const BACKOFF_MIN: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// First and longest time for which no epoch is accepted after the operator's program has declined
/// a promotion.
const DECLINED_MIN: Duration = Duration::from_secs(2);
const DECLINED_MAX: Duration = Duration::from_secs(30);
/// How often slots are looked after.
const UPKEEP_EVERY: Duration = Duration::from_secs(5);
/// The epoch of the timeline that `initdb` begins.
const FIRST_EPOCH: Epoch = Epoch(1);
/// How long the last report may take to leave.
const FAREWELL: Duration = Duration::from_millis(300);
/// How often in a row PostgreSQL may end before it was ready, until its data is given up.
const STARTUP_DEATHS_MAX: u32 = 5;
/// And for how long.
const STARTUP_TROUBLE: Duration = Duration::from_secs(60);
/// How long one attempt to seal may take, and all of them until the process tree is killed.
const SEAL: Duration = Duration::from_secs(10);
const SEAL_MAX: Duration = Duration::from_secs(5);
/// After how long without being needed a sealed standby looks for WAL seldom.
const REST_AFTER: Duration = Duration::from_secs(10);
/// How long one registration may take.
const REGISTER: Duration = Duration::from_secs(4);
/// How long a quick action of the database may take.
const QUICK: Duration = Duration::from_secs(10);
/// How long an upstream may take to answer, right before it is followed.
const UPSTREAM: Duration = Duration::from_millis(1500);
/// How long starting, sealing, promoting, or stopping may take.
const SLOW: Duration = Duration::from_secs(60);
/// What becomes of a member that was removed.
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
    /// What was registered, once it was.
    registered: Option<Data>,
    register_at: BootTime,
    failures: u32,
    running: Running,
    /// When a standby may be started anew again, where its settings ask for that.
    restart_at: BootTime,
    /// How PostgreSQL has ended by itself, and how often.
    ends: judge::Ends,
    /// The action that is under way, or was last.
    doing: Option<Action>,
    /// Standbys that a copy was begun from since the last one that was proven, and when: the next
    /// is taken from elsewhere.
    spent_sources: BTreeMap<MemberName, BootTime>,
    copy_failures: copy_failures::CopyFailures,
    /// The data that was taken over in this run of the agent, and for which life of the cluster.
    adopted: Option<(SystemId, u64)>,
    /// The leadership that was seen last: its epoch, whether it is closed, and how far it is.
    tenure: Option<(Epoch, bool, Stage)>,
    /// Since when.
    tenure_at: BootTime,
    /// What was asked of the member at the last step.
    wish: Option<Wish>,
    /// How many promotions in a row the operator's program has declined, and until when none is accepted.
    declined: u32,
    accept_at: BootTime,
    /// Whether PostgreSQL failed the last promotion.
    promotion_failed: bool,
    /// When a catch-up that failed may be tried again.
    catch_up_at: BootTime,
    /// When it is written down again how far the data is, and where parts of it lie.
    reached_at: BootTime,
    parts_at: BootTime,
    /// What the record said before a rewind that was left, until it is known how far that was.
    before_rewind: Option<sight::Before>,
    stop: watch::Receiver<bool>,
    runtime: PhantomData<fn() -> RT>,
}

/// What the worker knows of the server that runs, until nothing of it is left.
#[derive(Default)]
struct Running {
    /// What was remembered of it, for another agent.
    state: Option<RunState>,
    /// Whether it is written down where its data lies.
    placed: bool,
    /// The promise that is being sealed for, and since when.
    sealing: Option<Sealing>,
    /// How the standby is known to stream, and when it may rest once it is sealed.
    stream: Option<Stream>,
    rest_at: Option<BootTime>,
    /// When its upkeep is due, and as what it had it last.
    upkeep_at: BootTime,
    kept_as: Option<KeptAs>,
}

/// Whether as a primary, by which revision of the specification, and who else was heard of.
type KeptAs = (bool, u64, Vec<(MemberName, bool)>);

/// An attempt to seal that goes on.
#[derive(Debug, Clone, Copy)]
struct Sealing {
    promise: Epoch,
    /// Since when nothing has moved.
    since: BootTime,
    /// How far replay was seen to be.
    replay: Lsn,
}

/// What is asked of a member: where that changes, it is no time to wait any more.
#[derive(Debug, PartialEq)]
struct Wish {
    generation: Generation,
    tenure: Option<(Epoch, bool, Stage)>,
    /// The revision of the specification: it may mend what failed.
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

/// What a step leaves to wait for.
enum Pause {
    /// Look again at once.
    None,
    /// Look again after this long, or when something changes.
    For(Duration),
    /// Look again after this long, or when something else is asked of the member.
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
                // Firmly: deaf to what failed, not to a state that asks for something else.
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
        // Not in the condition: the lock would be held through the body, which takes it again.
        let data = self.shared.lock().data.clone();
        let foreign = foreign(state, &data);
        self.shared.problem("foreign", foreign.clone());
        if foreign.is_some() {
            if self.shared.lock().process == Process::Down {
                // It may be moved away.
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

    /// Nothing is known of an upstream that was not asked in this epoch.
    fn note_upstream(&self, wanted: &Desired, now: BootTime) {
        let Desired::Follow(duty) = wanted else { return };
        let mut inner = self.shared.lock();
        let Some(upstream) = &duty.upstream else { return inner.upstream.forget() };
        let there = Process::Following { epoch: duty.epoch, address: upstream.address.clone() };
        let there = inner.process == there;
        inner.upstream.ask(duty.epoch, upstream, there, now);
    }

    /// What failed under one leadership says nothing of the next.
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

    /// Sees whether the process tree has ended by itself.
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
        // A tree that the fence or the kernel's timer killed did not crash.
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
                    // Others are tried meanwhile.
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
                // Standbys may need a moment: no failure, and no backoff.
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

    /// Changes the durable record: on disk first, in memory after.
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

    /// Begins the record anew, with what `change` makes of it: what was known of other data, or by the
    /// numbers of another life of the cluster, is void.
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

    /// Remembers what runs, for an agent that takes it over.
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

    /// An agent that takes over what runs has to know that it did answer: else it would take a
    /// server that hangs for one that starts, for ever.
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

/// Data of another cluster, which must not be touched.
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
