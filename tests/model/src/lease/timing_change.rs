//! Model of lease timing changes: the next epoch is never granted while the old primary runs.
//!
//! It follows one epoch, with its holder, one failsafe peer and any number of successive Raft
//! leaders. The lease model shows that Raft behaves like the single committed state used here, and
//! that a pending renewal counts like an acknowledged one. Production's code applies the changes,
//! ends them, and computes every lease, expiry and abstention.
//!
//! The holder may learn of a change arbitrarily late, replies and proposals may be delayed, both
//! agents may restart, and the guard's timer never moves back.

use quorate_domain::ControlState;
use quorate_domain::apply::{RaftPosition, apply};
use quorate_domain::mutant::{self, Mutant};
use quorate_domain::protocol::failsafe::{Abstention, FailsafeRule, PromiseRequest};
use quorate_domain::protocol::lease::LeaderLedger;
use quorate_domain::state::command::{Change, Command};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::Observations;
use quorate_domain::state::{ClusterSpec, ClusterState, Tenure, TenureStage};
use quorate_types::{ClusterName, Epoch, GuardId, MemberName, WallMillis};
use stateright::{Model, Property};

use super::cases::check;
use super::clocks::{Age, Clocks};
use crate::report::{Expected, ExplorationResult, Scale};

const EPOCH: Epoch = Epoch(2);
/// Lease durations that the operator chooses from, in ticks.
const TTLS: [u8; 3] = [1, 2, 3];

/// Index into [`TTLS`].
type Ttl = u8;
/// Index into [`TimingModel::versions`].
type VersionId = u16;

/// A rule of the agent that the model can disable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AgentRule {
    /// The holder uses a timing only once it is committed.
    CommittedTiming,
    /// A lease has the timing that the holder knew when it sent the renewal.
    TimingFromSending,
    /// A renewal confirms a change only if the holder knows it.
    HolderConfirms,
    /// A restarted agent takes its first state from a leader that a majority has confirmed.
    FreshStateAfterRestart,
    /// A failsafe round reads the clock before it reads the timing.
    ClockBeforeTiming,
}

/// One committed state, with the states that production's `apply` derives from it.
#[derive(Debug)]
struct Version {
    cluster: ClusterState,
    ttl: Ttl,
    /// The result of each possible timing change.
    changed: Vec<(Ttl, VersionId)>,
    /// The result of each command that ends a change and has an effect, by revision.
    finished: Vec<(u8, VersionId)>,
}

impl Version {
    fn view(&self) -> View {
        let pending = self.cluster.timing_change.map(|change| change.revision as u8);
        View { ttl: self.ttl, pending }
    }
}

/// The holder's copy of the committed state, which may be stale.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct View {
    ttl: Ttl,
    /// Revision of the pending timing change.
    pending: Option<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct TimingState {
    committed: VersionId,
    /// The committed state in which the epoch was closed.
    closed: Option<VersionId>,
    is_granted: bool,
    /// Age of the leader's election or of its last acknowledgment, whichever is later.
    renewed: Age,
    /// The revision that the holder confirmed to this leader, and when.
    confirmed: Option<(u8, Age)>,
    /// The revision whose end a leader has proposed.
    finishing: Option<u8>,
    view: View,
    /// Ticks until the guard's timer has killed PostgreSQL. 0 once it is dead.
    kill_in: u8,
    /// A renewal's reply or a failsafe round in transit: when it began, and with which timing.
    in_transit: Option<(Age, Ttl)>,
    peer: Peer,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Peer {
    /// The age of the peer's agent, and the promise that lasts longest.
    Following { started: Age, promise: Option<(Age, Ttl)> },
    /// The peer is a failsafe witness, or the epoch has no failsafe.
    Sealed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Tick,
    /// The operator's change is committed.
    Change(Ttl),
    /// The holder receives the committed state.
    Learn,
    /// The holder uses a timing that is never committed.
    LearnUncommitted(Ttl),
    /// The holder's agent restarts and reattaches to its guard.
    RestartHolder,
    /// The leader acknowledges a renewal. The reply may overtake an earlier one.
    Renew {
        is_delayed: bool,
    },
    BeginRound,
    /// The delayed reply arrives, or the peer promises and the round succeeds.
    Deliver,
    RestartPeer,
    Seal,
    Elect,
    ProposeFinish,
    CommitFinish,
    Close,
    /// The next epoch is granted by expiry, as planned in this committed state.
    Grant(VersionId),
}

#[derive(Debug)]
struct TimingModel {
    failsafe: bool,
    disabled: Option<AgentRule>,
    /// The clocks for each entry of [`TTLS`].
    clocks: [Clocks; 3],
    versions: Vec<Version>,
    initial: Vec<VersionId>,
    name: ClusterName,
    holder: MemberName,
}

impl TimingModel {
    /// Creates a model in which the operator changes the timing up to `changes` times.
    fn new(changes: u64, failsafe: bool, disabled: Option<AgentRule>) -> Self {
        let mut model = Self {
            failsafe,
            disabled,
            clocks: TTLS.map(Clocks::new),
            versions: Vec::new(),
            initial: Vec::new(),
            name: ClusterName::new("main").unwrap_or_else(|_| unreachable!("a valid name")),
            holder: MemberName::new("a").unwrap_or_else(|_| unreachable!("a valid name")),
        };
        for ttl in [0, 2] {
            let mut spec = ClusterSpec::new(vec![model.holder.clone()]);
            spec.timing = model.clocks(ttl).timing;
            let mut cluster = ClusterState::new(spec);
            cluster.tenure = Some(Tenure {
                epoch: EPOCH,
                member: model.holder.clone(),
                guard: GuardId::from_bytes([1; 16]),
                stage: TenureStage::Active { postmaster_start_us: 0 },
                closed: None,
                stopped: false,
                failsafe,
                failsafe_rule: FailsafeRule::AllPeers,
                peers: [].into(),
                waived: false,
            });
            let id = model.add_versions(cluster, ttl, changes);
            model.initial.push(id);
        }
        model
    }

    /// Adds a committed state and all that can follow it.
    fn add_versions(&mut self, cluster: ClusterState, ttl: Ttl, changes: u64) -> VersionId {
        let (mut changed, mut finished) = (Vec::new(), Vec::new());
        let expect_revision = cluster.spec_revision;
        for new in (0..3).filter(|new| *new != ttl && expect_revision <= changes) {
            let spec = ClusterSpec { timing: self.clocks(new).timing, ..cluster.spec.clone() };
            let change = Change::UpdateSpec { expect_revision, spec, by: String::new() };
            let next = self.applied(&cluster, change);
            assert_eq!(next.spec_revision, expect_revision + 1, "the change is accepted");
            changed.push((new, self.add_versions(next, new, changes)));
        }
        for revision in 2..=expect_revision {
            let next = self.applied(&cluster, Change::FinishTimingChange { revision });
            if next != cluster {
                finished.push((revision as u8, self.add_versions(next, ttl, changes)));
            }
        }
        self.versions.push(Version { cluster, ttl, changed, finished });
        (self.versions.len() - 1) as VersionId
    }

    fn applied(&self, cluster: &ClusterState, change: Change) -> ClusterState {
        let mut state = ControlState { level: FeatureLevel::THIRD, ..ControlState::default() };
        state.clusters.insert(self.name.clone(), cluster.clone().into());
        let command = Command { cluster: self.name.clone(), at: WallMillis(0), change };
        let _ = apply(&mut state, RaftPosition { term: 1, index: 1 }, &command);
        state.cluster(&self.name).unwrap_or(cluster).clone()
    }

    fn version(&self, id: VersionId) -> &Version {
        &self.versions[usize::from(id)]
    }

    fn clocks(&self, ttl: Ttl) -> &Clocks {
        &self.clocks[usize::from(ttl)]
    }

    /// Returns the clocks of the longest lease, whose ages saturate last.
    fn time(&self) -> &Clocks {
        &self.clocks[2]
    }

    fn without(&self, rule: AgentRule) -> bool {
        self.disabled == Some(rule)
    }

    /// Arms the guard with a lease that began `age` ticks ago.
    fn arm(&self, state: &mut TimingState, age: Age, ttl: Ttl) {
        state.kill_in = state.kill_in.max(self.clocks(ttl).kill_age.saturating_sub(age));
    }

    /// Returns the abstention of a peer, whose clock is fast like the leader's.
    fn abstention(&self, started: Age, promise: Option<(Age, Ttl)>) -> Abstention {
        let mut abstention = Abstention::new(self.time().leader_at(started));
        if let Some((age, ttl)) = promise {
            let timing = self.clocks(ttl).timing;
            let request = PromiseRequest {
                cluster: self.name.clone(),
                peer: self.holder.clone(),
                holder: self.holder.clone(),
                epoch: EPOCH,
                guard: GuardId::from_bytes([1; 16]),
                ttl_ms: timing.ttl_ms,
                clock_error_ppm: timing.clock_error_ppm,
                end: None,
            };
            abstention.promise(&request, self.time().leader_at(age));
        }
        abstention
    }

    fn tick(&self, state: &mut TimingState) {
        let older = |(age, ttl): (Age, Ttl)| (self.time().older(age), ttl);
        let is_running = |(age, ttl): &(Age, Ttl)| *age < self.clocks(*ttl).max_age;
        state.renewed = self.time().older(state.renewed);
        state.confirmed = state.confirmed.map(|(revision, age)| (revision, self.time().older(age)));
        state.kill_in = state.kill_in.saturating_sub(1);
        state.in_transit =
            state.in_transit.map(older).filter(|t| self.disabled.is_some() || is_running(t));
        if let Peer::Following { started, promise } = &mut state.peer {
            (*started, *promise) =
                (self.time().older(*started), promise.map(older).filter(is_running));
        }
    }

    fn renew(&self, state: &mut TimingState, is_delayed: bool) {
        state.renewed = 0;
        let committed = self.version(state.committed).view();
        let view = if self.without(AgentRule::HolderConfirms) { committed } else { state.view };
        // The confirmation of an earlier change has no effect.
        if let Some(revision) = view.pending.filter(|_| view.pending == committed.pending) {
            state.confirmed.get_or_insert((revision, 0));
        }
        let ttl = state.view.ttl;
        match is_delayed {
            true => state.in_transit = Some((0, ttl)),
            false => self.arm(state, 0, ttl),
        }
    }

    fn deliver(&self, state: &mut TimingState) -> Option<()> {
        let (mut age, mut ttl) = state.in_transit.take()?;
        if self.without(AgentRule::TimingFromSending) {
            ttl = state.view.ttl;
        }
        if self.without(AgentRule::ClockBeforeTiming) {
            age = 0;
        }
        if self.failsafe {
            let Peer::Following { promise, .. } = &mut state.peer else { return None };
            let remaining = |(age, ttl): &(Age, Ttl)| self.clocks(*ttl).max_age - age;
            *promise = promise.iter().copied().chain([(0, ttl)]).max_by_key(remaining);
        }
        self.arm(state, age, ttl);
        Some(())
    }

    fn step(&self, state: &mut TimingState, step: Step) -> Option<()> {
        let (version, now) = (self.version(state.committed), self.time().leader_now());
        let find = |all: &[(u8, VersionId)], key| Some(all.iter().find(|(k, _)| *k == key)?.1);
        match step {
            Step::Tick => self.tick(state),
            Step::Change(ttl) => {
                (state.committed, state.confirmed) = (find(&version.changed, ttl)?, None);
            }
            Step::Learn => state.view = version.view(),
            Step::LearnUncommitted(ttl) => state.view.ttl = ttl,
            Step::RestartHolder => {
                state.in_transit = None;
                state.view = version.view();
                if self.without(AgentRule::FreshStateAfterRestart) {
                    // The first version at or after this one is the root of its tree.
                    let root = self.initial.iter().find(|root| **root >= state.committed)?;
                    state.view = self.version(*root).view();
                }
            }
            Step::Renew { is_delayed } => self.renew(state, is_delayed),
            Step::BeginRound => state.in_transit = Some((0, state.view.ttl)),
            Step::Deliver => self.deliver(state)?,
            Step::RestartPeer => state.peer = Peer::Following { started: 0, promise: None },
            Step::Seal => {
                let Peer::Following { started, promise } = state.peer else { return None };
                let until = self.abstention(started, promise).until(Some(&version.cluster));
                state.peer = (now >= until).then_some(Peer::Sealed)?;
            }
            Step::Elect => (state.renewed, state.confirmed) = (0, None),
            Step::ProposeFinish => {
                let (revision, age) = state.confirmed?;
                let mut observed = Observations::default();
                observed.confirm_timing(revision.into(), self.time().leader_at(age));
                let remaining = observed.timing_change_remaining(&version.cluster, now)?;
                state.finishing = Some(remaining.is_zero().then_some(revision)?);
            }
            Step::CommitFinish => {
                let revision = state.finishing.take()?;
                (state.committed, state.confirmed) = (find(&version.finished, revision)?, None);
            }
            Step::Close => state.closed = Some(state.committed),
            Step::Grant(planned_in) => {
                let ledger = LeaderLedger::new(1, self.time().leader_at(state.renewed));
                let timing = self.version(planned_in).cluster.timing_bound();
                state.is_granted = now >= ledger.expires(&self.name, EPOCH, timing);
            }
        }
        Some(())
    }
}

impl Model for TimingModel {
    type State = TimingState;
    type Action = Step;

    fn init_states(&self) -> Vec<TimingState> {
        let start = |id: &VersionId| TimingState {
            committed: *id,
            closed: None,
            is_granted: false,
            renewed: 0,
            confirmed: None,
            finishing: None,
            view: self.version(*id).view(),
            kill_in: self.clocks(self.version(*id).ttl).kill_age,
            in_transit: None,
            peer: match self.failsafe {
                true => Peer::Following { started: self.time().max_age, promise: None },
                false => Peer::Sealed,
            },
        };
        self.initial.iter().map(start).collect()
    }

    fn actions(&self, state: &TimingState, steps: &mut Vec<Step>) {
        // A dead primary stays dead.
        if state.kill_in == 0 || state.is_granted {
            return;
        }
        steps.extend([Step::Tick, Step::Learn, Step::RestartHolder, Step::Deliver, Step::Elect]);
        steps.extend([Step::ProposeFinish, Step::CommitFinish]);
        steps.extend((0..3).map(Step::Change));
        if self.without(AgentRule::CommittedTiming) {
            steps.extend((0..3).map(Step::LearnUncommitted));
        }
        if state.peer != Peer::Sealed {
            steps.extend([Step::BeginRound, Step::RestartPeer]);
        }
        match state.closed {
            None => {
                steps.extend([Step::Close, Step::Renew { is_delayed: false }]);
                // With failsafe, the message in transit is a round.
                steps.extend((!self.failsafe).then_some(Step::Renew { is_delayed: true }));
            }
            Some(closed) if state.peer == Peer::Sealed => {
                steps.extend([Step::Grant(closed), Step::Grant(state.committed)]);
            }
            Some(_) => steps.push(Step::Seal),
        }
    }

    fn next_state(&self, last: &TimingState, step: Step) -> Option<TimingState> {
        let mut state = *last;
        self.step(&mut state, step)?;
        (state != *last && state.kill_in > 0).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let name = "no epoch is granted while the old primary runs";
        vec![Property::always(name, |_, state: &TimingState| !state.is_granted)]
    }
}

fn explore(
    name: &str,
    (changes, failsafe): (u64, bool),
    mutant: Option<Mutant>,
    rule: Option<AgentRule>,
) -> Option<ExplorationResult> {
    let is_intact = mutant.is_none() && rule.is_none();
    let expected = if is_intact { Expected::Holds } else { Expected::Violated };
    mutant::disable_rule(mutant);
    let model = || TimingModel::new(changes, failsafe, rule);
    let result = check(name, expected, model, |state, step| format!("{step:?} in {state:?}"));
    mutant::disable_rule(None);
    result
}

/// Checks the unmodified protocol, and then the protocol with one rule disabled at a time.
pub fn run(scale: Scale) -> Vec<ExplorationResult> {
    let more = u64::from(scale == Scale::Full);
    let holds = [("timing-holds", (2 + more, false)), ("timing-holds-failsafe", (1 + more, true))];
    let mutants = [
        ("timing-shortened-at-once", (1, false), Mutant::TimingShortenedAtOnce),
        ("timing-without-old-leases-expired", (1, false), Mutant::OldLeasesIgnored),
        ("timing-without-earlier-change", (2, false), Mutant::EarlierTimingForgotten),
        ("timing-without-compare-and-set", (2, false), Mutant::AnyTimingChangeFinishes),
        ("timing-without-longer-abstention", (1, true), Mutant::AbstainsByNewTiming),
    ];
    let rules = [
        ("timing-lengthened-before-commit", (0, false), AgentRule::CommittedTiming),
        ("timing-taken-from-reply", (1, false), AgentRule::TimingFromSending),
        ("timing-without-confirmation", (1, false), AgentRule::HolderConfirms),
        ("timing-without-fresh-state", (1, false), AgentRule::FreshStateAfterRestart),
        ("timing-without-clock-first", (1, true), AgentRule::ClockBeforeTiming),
    ];
    let holds = holds.map(|(name, bounds)| explore(name, bounds, None, None));
    let mutants = mutants.map(|(name, bounds, mutant)| explore(name, bounds, Some(mutant), None));
    let rules = rules.map(|(name, bounds, rule)| explore(name, bounds, None, Some(rule)));
    holds.into_iter().chain(mutants).chain(rules).flatten().collect()
}
