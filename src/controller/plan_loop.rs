//! The leader's planning loop, which runs the planner and proposes its changes.
//!
//! The loop never waits for a proposal. Each cluster has at most one in flight, and a change that
//! had to wait for its turn is planned again, so that no outdated decision is carried out.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use quorate_domain::ControlState;
use quorate_domain::plan::{self, Finding};
use quorate_domain::protocol::overload::{LATENESS_MIN, is_mass_outage, recovery_period};
use quorate_domain::state::command::{Change, Command};
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Boxed, Runtime as _, yield_now};
use quorate_types::{BootTime, ClusterName};

use crate::memory::Leadership;
use crate::proposal_queue::{Position, ProposalQueue};
use crate::proposals::{self, Outcome, Priority};
use crate::rejections::Rejections;
use crate::schedule::{self, Ticks};
use crate::transitions::Transitions;
use crate::{Consensus, LeaderMemory, contact_rounds, flush_recorder};

/// Maximum number of clusters that are planned before other tasks get their turn.
const PLAN_BATCH_SIZE: usize = 32;
/// Maximum number of proposals in flight, and the number up to which one of low priority starts.
const IN_FLIGHT_MAX: usize = 256;
const BOOTSTRAP_IN_FLIGHT_MAX: usize = 32;
const INFORMATIONAL_IN_FLIGHT_MAX: usize = 8;
/// Bounds of the interval between checks for overdue nodes. The loop's timer also measures how late
/// the leader is.
const NODE_CHECK_INTERVAL_MIN: Duration = Duration::from_millis(20);
const NODE_CHECK_INTERVAL_MAX: Duration = Duration::from_millis(750);
/// Time for which the count of unreachable nodes is reused, per cluster and at least. It visits all
/// clusters.
const OUTAGE_COUNT_TTL_PER_CLUSTER: Duration = Duration::from_micros(50);
const OUTAGE_COUNT_TTL_MIN: Duration = Duration::from_millis(100);
/// Ratio of the pause between checks for a leadership transfer to the duration of one check, which
/// visits all clusters.
const TRANSFER_PAUSE_FACTOR: u32 = 200;
const TRANSFER_PAUSE_MIN: Duration = Duration::from_millis(100);
const TRANSFER_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Settings of the planning loop.
#[derive(Debug, Clone)]
pub struct Options {
    /// Shortest interval at which a cluster is planned without an event.
    pub tick: Duration,
    /// Timeout for proposing one change to Raft.
    pub propose_timeout: Duration,
    /// Name of this node, used to move Raft leadership away from a node that hosts a primary.
    pub node: String,
    /// How long all clusters must be stable before Raft leadership is moved.
    pub transfer_delay: Duration,
}

impl Options {
    /// Returns the default settings of the planning loop for the named node.
    pub fn new(node: String) -> Self {
        Self {
            tick: Duration::from_millis(100),
            propose_timeout: Duration::from_secs(2),
            node,
            transfer_delay: Duration::from_secs(5),
        }
    }
}

/// Runs the Raft leader's planning loop until the future is dropped.
pub async fn run<R: Consensus, C: Clock>(
    options: Options,
    raft: R,
    memory: Arc<LeaderMemory>,
    clock: Arc<C>,
) {
    let mut role = raft.role();
    loop {
        let now_role = role.borrow_and_update().clone();
        memory.sync_with_role(&now_role, &*clock);
        if now_role.established {
            let task = PlanLoop {
                options: options.clone(),
                raft: raft.clone(),
                memory: memory.clone(),
                clock: clock.clone(),
                stable_since: None,
                planned: Arc::default(),
                waiting: ProposalQueue::default(),
                busy: BTreeSet::new(),
                rejections: Rejections::default(),
                transitions: Transitions::default(),
                ticks: Ticks::new(options.tick, 0, 0),
                check_nodes_at: BootTime::default(),
                count_outage_at: BootTime::default(),
                check_transfer_at: BootTime::default(),
            };
            let term_ends = role.wait_for(|role| !role.established || role.term != now_role.term);
            let ended = runtime::first_of(vec![
                Box::pin(async { term_ends.await.is_ok() }),
                Box::pin(async {
                    task.run().await;
                    true
                }),
                Box::pin(async {
                    flush_recorder::run(&raft, &memory, &*clock).await;
                    true
                }),
                Box::pin(async {
                    contact_rounds::run(&raft, &memory, &*clock, now_role.term).await;
                    true
                }),
            ]);
            if !ended.await {
                return;
            }
        } else if role.changed().await.is_err() {
            return;
        }
    }
}

/// The planning loop of one Raft term.
pub(super) struct PlanLoop<R: Consensus, C> {
    pub(super) options: Options,
    pub(super) raft: R,
    pub(super) memory: Arc<LeaderMemory>,
    pub(super) clock: Arc<C>,
    pub(super) stable_since: Option<BootTime>,
    /// The control plane state of the previous pass.
    planned: Arc<ControlState>,
    waiting: ProposalQueue,
    /// The clusters that have a proposal in flight.
    busy: BTreeSet<ClusterName>,
    rejections: Rejections,
    transitions: Transitions,
    ticks: Ticks,
    check_nodes_at: BootTime,
    count_outage_at: BootTime,
    check_transfer_at: BootTime,
}

/// Proposals in flight.
type InFlight = FuturesUnordered<Boxed<'static, (ClusterName, Outcome)>>;

impl<R: Consensus, C: Clock> PlanLoop<R, C> {
    async fn run(mut self) {
        let (mut applied, mut in_flight) = (self.raft.applied(), InFlight::new());
        loop {
            let began = self.clock.now();
            let state = applied.borrow_and_update().state.clone();
            let Some(due) = self.run_pass(&state, &mut in_flight) else { return };
            if in_flight.is_empty() && began >= self.check_transfer_at {
                self.maybe_transfer_leadership(&state).await;
                let now = self.clock.now();
                let pause = TRANSFER_PAUSE_FACTOR * now.since(began);
                self.check_transfer_at =
                    now.plus(pause.clamp(TRANSFER_PAUSE_MIN, TRANSFER_PAUSE_MAX));
            }
            drop(state);
            let (memory, wait) = (self.memory.clone(), due.since(self.clock.now()));
            let mut finished = runtime::first_of(vec![
                Box::pin(async {
                    match in_flight.next().await {
                        None => std::future::pending().await,
                        finished => finished,
                    }
                }),
                Box::pin(memory.wake.notified().map(|()| None)),
                Box::pin(applied.changed_or_pending().map(|()| None)),
                Box::pin(async {
                    if !wait.is_zero() {
                        R::Runtime::sleep(wait).await;
                    }
                    None
                }),
            ])
            .await;
            // Renewals and Raft run between any two passes.
            yield_now().await;
            let now = self.clock.now();
            if now.since(due.max(began)) >= LATENESS_MIN {
                memory.record_lateness(began, now);
            }
            while let Some((cluster, outcome)) = finished {
                self.busy.remove(&cluster);
                let was_applied = matches!(outcome, Outcome::Applied);
                match outcome {
                    Outcome::Rejected(change) => self.rejections.record(&cluster, *change, now),
                    Outcome::Applied | Outcome::Failed => self.rejections.forget(&cluster),
                }
                if let Some(leadership) = &mut *memory.lock() {
                    let again = if was_applied { now } else { now.plus(self.options.tick) };
                    leadership.schedule.plan_by(&cluster, again);
                }
                finished = in_flight.next().now_or_never().flatten();
            }
        }
    }

    /// Plans the clusters that are due, and starts the proposals whose turn it is. Returns the time
    /// of the next pass, or `None` if this node is not the leader.
    fn run_pass(
        &mut self,
        state: &Arc<ControlState>,
        in_flight: &mut InFlight,
    ) -> Option<BootTime> {
        let memory = self.memory.clone();
        let mut inner = memory.lock();
        let leadership = inner.as_mut()?;
        let now = self.clock.now();
        let before = std::mem::replace(&mut self.planned, state.clone());
        for name in state.removed_since(&before) {
            leadership.forget(&name);
            self.rejections.forget(&name);
        }
        for name in state.changed_since(&before) {
            leadership.record_event(name, now);
        }
        if state.level != before.level {
            state.clusters.keys().for_each(|name| leadership.record_event(name, now));
        }
        if now >= self.check_nodes_at {
            let (overdue, next) = leadership.sessions.expire(now);
            // Agents and proxies are told only if the planner then finds a difference.
            overdue.iter().for_each(|name| leadership.schedule.record_event(name, now));
            let overdue_members = leadership.sessions.overdue_members();
            self.ticks = Ticks::new(self.options.tick, state.clusters.len(), overdue_members);
            leadership.ledger.recovery_period = recovery_period(state.clusters.len());
            let was_late =
                !leadership.ledger.lateness.after(self.transitions.updated_at()).is_zero();
            self.transitions.update(state.clusters.len(), was_late, now);
            let wait = next.map_or(NODE_CHECK_INTERVAL_MAX, |next| next.since(now));
            self.check_nodes_at =
                now.plus(wait.clamp(NODE_CHECK_INTERVAL_MIN, NODE_CHECK_INTERVAL_MAX));
        }
        let mut budget = PLAN_BATCH_SIZE;
        while budget > 0
            && let Some(name) = leadership.schedule.pop_due(now)
        {
            budget -= 1;
            if let Some((change, why)) = self.plan(leadership, state, &name) {
                self.propose_or_queue((name, change, why), in_flight);
            }
        }
        let mut budget = PLAN_BATCH_SIZE;
        while budget > 0
            && let Some((_, name)) = self.next_waiting().filter(|next| self.has_room(next.0))
        {
            budget -= 1;
            self.waiting.remove(&name);
            if let Some((change, why)) = self.plan(leadership, state, &name) {
                match self.has_room(Priority::of(&change)) {
                    true => self.propose((name, change, why), in_flight),
                    false => self.propose_or_queue((name, change, why), in_flight),
                }
            }
        }
        let due = if budget == 0 { Some(now) } else { leadership.schedule.next_due() };
        if !leadership.changed.is_empty() {
            memory.notify_changed();
        }
        Some(due.map_or(self.check_nodes_at, |due| due.min(self.check_nodes_at)))
    }

    /// Runs the planner for one cluster and schedules its next run. Returns the change to propose,
    /// with its reason.
    fn plan(
        &mut self,
        leadership: &mut Leadership,
        state: &ControlState,
        name: &ClusterName,
    ) -> Option<(Change, String)> {
        let cluster = state.cluster(name).filter(|_| !self.busy.contains(name))?;
        let (now, wall) = (self.clock.now(), self.clock.wall());
        let observed = leadership.observations.entry(name.clone()).or_default();
        observed.level = state.level;
        observed.recovery_period = leadership.ledger.recovery_period;
        observed.flushed.note_recorded(state, name, leadership.may_lack_records);
        observed.observe_state(cluster, now);
        leadership.confirm(name);
        let observed = leadership.observations.get(name)?;
        if !leadership.unrecorded.contains(name)
            && observed.unrecorded_flushes(state, name, now).is_some()
        {
            leadership.unrecorded.insert(name.clone());
        }
        let mut plan = plan::plan(name, cluster, observed, &leadership.ledger, now, wall);
        let is_unreachable = |f: &Finding| matches!(f, Finding::HolderUnreachable { .. });
        if now >= self.count_outage_at && plan.findings.iter().any(is_unreachable) {
            let clusters = u32::try_from(state.clusters.len()).unwrap_or(u32::MAX);
            let ttl = (clusters * OUTAGE_COUNT_TTL_PER_CLUSTER).max(OUTAGE_COUNT_TTL_MIN);
            self.count_outage_at = now.plus(ttl);
            leadership.ledger.mass_outage = is_mass_outage(state, &leadership.ledger, now);
            plan = plan::plan(name, cluster, observed, &leadership.ledger, now, wall);
        }
        // Also with a proposal: a timeout must not wait for a queued change of low priority.
        let quiet = leadership.schedule.quiet_for(name, now);
        let renewed = leadership.ledger.last_acknowledged(name, cluster.epoch);
        let is_heard = leadership.sessions.heard_members(name) >= cluster.members.len();
        let is_renewed =
            renewed.is_some_and(|at| now.since(at) < cluster.spec.timing.overdue_timeout());
        let interval = schedule::interval(
            (cluster, observed),
            &plan,
            (quiet, is_heard, is_renewed),
            self.ticks,
        );
        let suspected_at =
            schedule::suspicion_deadline((name, cluster), observed, &leadership.ledger, now);
        let deadlines = [
            schedule::inherited_deadline(cluster, observed),
            suspected_at.filter(|_| !is_renewed || !is_heard),
        ];
        let ahead = deadlines.into_iter().flatten().filter(|deadline| *deadline > now);
        let interval = ahead.map(|deadline| deadline.since(now)).fold(interval, Duration::min);
        // No timeout leads to anything more urgent, and the cluster is planned again at its turn.
        if plan.proposal.as_ref().is_none_or(|change| Priority::of(change).begins().is_none()) {
            leadership.schedule.plan_by(name, now.plus(interval));
        }
        let retry_at = plan.proposal.as_ref().and_then(|c| self.rejections.retry_at(name, c, now));
        if let Some(retry_at) = retry_at {
            leadership.schedule.plan_by(name, retry_at);
        }
        let is_deferred = self.transitions.defers(cluster, &plan) || retry_at.is_some();
        let proposal = plan.proposal.filter(|_| !is_deferred).map(|change| {
            let decisive = plan.findings.iter().filter(|f| is_decisive(f));
            (change, decisive.map(Finding::to_string).collect::<Vec<_>>().join("; "))
        });
        leadership.record_findings(name, plan.findings, now);
        leadership.record_liveness(name, cluster, now);
        if cluster.active_primary().is_some() {
            self.transitions.finish(name);
        }
        proposal
    }

    /// Returns the first waiting change. Those that wait for other clusters to get their primary
    /// are skipped, because a change of lower priority may unblock commits.
    fn next_waiting(&self) -> Option<(Priority, ClusterName)> {
        self.waiting.first(|priority| self.transitions.admits(priority))
    }

    fn has_room(&self, priority: Priority) -> bool {
        self.transitions.admits(priority)
            && self.busy.len()
                < match priority {
                    Priority::Informational => INFORMATIONAL_IN_FLIGHT_MAX,
                    Priority::BeginBootstrap => BOOTSTRAP_IN_FLIGHT_MAX,
                    _ => IN_FLIGHT_MAX,
                }
    }

    /// Proposes a change if nothing of at least its priority waits, and queues its cluster otherwise.
    fn propose_or_queue(&mut self, planned: PlannedChange, in_flight: &mut InFlight) {
        let (name, priority) = (&planned.0, Priority::of(&planned.1));
        let earlier = self.waiting.remove(name);
        if self.has_room(priority) && self.next_waiting().is_none_or(|(p, _)| p > priority) {
            return self.propose(planned, in_flight);
        }
        let position = match (priority, earlier) {
            (Priority::BeginBootstrap, _) => {
                let members =
                    self.planned.cluster(name).into_iter().flat_map(|c| c.members.values());
                Position::Node(members.map(|member| &member.node).min().cloned())
            }
            (_, Some(since @ Position::Since(_))) => since,
            _ => Position::Since(self.clock.now()),
        };
        self.waiting.insert(name, priority, position);
    }

    fn propose(&mut self, (cluster, change, why): PlannedChange, in_flight: &mut InFlight) {
        if Priority::of(&change) != Priority::Informational {
            self.stable_since = None;
        }
        self.transitions.record_proposal(&cluster, Priority::of(&change), self.clock.now());
        self.busy.insert(cluster.clone());
        let command = Command { cluster: cluster.clone(), at: self.clock.wall(), change };
        let (raft, timeout) = (self.raft.clone(), self.options.propose_timeout);
        in_flight.push(Box::pin(async move {
            (cluster, proposals::propose(&raft, command, &why, timeout).await)
        }));
    }
}

/// A change that the planner wants to propose to Raft: the cluster, the change and the reason.
type PlannedChange = (ClusterName, Change, String);

/// Checks whether a diagnostic from the planner explains a change that it proposes, rather than
/// only reporting a problem.
fn is_decisive(finding: &Finding) -> bool {
    !matches!(
        finding,
        Finding::Settled
            | Finding::MemberUnreachable { .. }
            | Finding::SpecRefused { .. }
            | Finding::MemberProblem { .. }
            | Finding::RegistrationRefused { .. }
    )
}
