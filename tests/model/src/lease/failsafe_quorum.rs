//! Model of the failsafe quorum: the next epoch is never granted by expiry while promises keep the
//! old primary running.
//!
//! It follows one epoch with the holder `a`, its peers `b` and `c`, and `d`, which joined later.
//! Production's code applies the changes of the synchronous configuration and the removal of `b`,
//! chooses the quorum of each round, judges the witnesses, and computes the expiry. The holder may
//! learn of a change arbitrarily late.
//!
//! A round is one step, because a delayed request only makes a promise outlast its lease by more.
//! The model of timing changes covers delays and restarts.

use quorate_domain::ControlState;
use quorate_domain::apply::{RaftPosition, apply};
use quorate_domain::mutant::{self, Mutant};
use quorate_domain::protocol::failsafe::{FailsafeRule, PromiseQuorum, Witnesses, is_lapsed};
use quorate_domain::protocol::lease::LeaderLedger;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::command::{Change, Command};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::membership::MembershipChange;
use quorate_domain::state::observation::Observations;
use quorate_domain::state::{ClusterPhase, ClusterSpec, ClusterState, Member, Tenure, TenureStage};
use quorate_types::{ClusterName, Epoch, GuardId, MemberName, NodeName, Tags, WallMillis};
use stateright::{Model, Property};

use super::cases::check;
use super::clocks::{Age, Clocks};
use crate::report::{Expected, ExplorationResult, Scale};

const EPOCH: Epoch = Epoch(2);
const STANDBYS: [&str; 3] = ["b", "c", "d"];
/// The synchronous configurations, as (W, N).
const CONFIGS: [(u32, Standbys); 4] = [(1, 0b011), (2, 0b111), (1, 0b100), (0, 0)];

/// A set of [`STANDBYS`], one bit each.
type Standbys = u8;
/// Index into [`QuorumModel::versions`].
type VersionId = u16;

fn member(name: &str) -> MemberName {
    MemberName::new(name).unwrap_or_else(|_| unreachable!("a valid name"))
}

fn cluster_name() -> ClusterName {
    ClusterName::new("main").unwrap_or_else(|_| unreachable!("a valid name"))
}

fn indexes(set: Standbys) -> impl Iterator<Item = usize> {
    (0..STANDBYS.len()).filter(move |i| set & (1 << i) != 0)
}

fn names(set: Standbys) -> impl Iterator<Item = MemberName> {
    indexes(set).map(|i| member(STANDBYS[i]))
}

fn sync_config((w, set): (u32, Standbys), seq: u64) -> SyncConfig {
    SyncConfig { w, members: names(set).collect(), ..SyncConfig::asynchronous(EPOCH, seq) }
}

fn initial_cluster(config: (u32, Standbys)) -> ClusterState {
    let spec = ClusterSpec::new(["a", "b", "c"].map(member).into());
    let mut cluster = ClusterState::new(ClusterSpec { write_quorum_min: 0, ..spec });
    cluster.spec.timing = Clocks::new(2).timing;
    for name in ["a", "b", "c", "d"] {
        let node = NodeName::new(name).unwrap_or_else(|_| unreachable!("a valid name"));
        let (address, tags) = (format!("{name}:5432"), Tags::default());
        let registered = Member { node, address, agent_address: None, priority: 0, tags };
        cluster.members.insert(member(name), registered);
    }
    (cluster.phase, cluster.epoch) = (ClusterPhase::Running, EPOCH);
    (cluster.syncs, cluster.next_sync) = (vec![sync_config(config, 1)], 2);
    cluster.tenure = Some(Tenure {
        epoch: EPOCH,
        member: member("a"),
        guard: GuardId::from_bytes([1; 16]),
        stage: TenureStage::Active { postmaster_start_us: 0 },
        closed: None,
        stopped: false,
        failsafe: true,
        failsafe_rule: FailsafeRule::SyncQuorum,
        peers: names(0b011).collect(),
        waived: false,
    });
    cluster
}

/// Returns the state after `changes`, unless the last one is rejected or has no effect.
fn applied(cluster: &ClusterState, changes: Vec<Change>) -> Option<ClusterState> {
    let mut state = ControlState { level: FeatureLevel::THIRD, ..ControlState::default() };
    state.clusters.insert(cluster_name(), cluster.clone().into());
    let mut before = None;
    for change in changes {
        before = state.cluster(&cluster_name()).cloned();
        let command = Command { cluster: cluster_name(), at: WallMillis(0), change };
        let _ = apply(&mut state, RaftPosition { term: 1, index: 1 }, &command);
    }
    state.cluster(&cluster_name()).cloned().filter(|after| before.as_ref() != Some(after))
}

/// One committed state, with what production's code derives from it.
#[derive(Debug)]
struct Version {
    cluster: ClusterState,
    /// The smallest sets whose promises extend the lease of a holder that knows this state.
    rounds: Vec<Standbys>,
    /// The sets of witnesses that allow a grant.
    sufficient: Vec<Standbys>,
    /// The states after the start of a configuration change, or after the removal.
    changed: Vec<VersionId>,
    /// The state after the end of the pending configuration change.
    finished: Option<VersionId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct QuorumState {
    committed: VersionId,
    /// The committed state that the holder knows.
    view: VersionId,
    is_closed: bool,
    is_granted: bool,
    /// Age of the leader's election or of its last acknowledgment, whichever is later.
    renewed: Age,
    /// How long ago this leader dropped a configuration, and the state before that.
    dropped: Option<(Age, VersionId)>,
    /// Age of the renewal or round on which the lease rests.
    lease: Age,
    /// Age of each standby's last promise.
    promised: [Age; 3],
    witnesses: Standbys,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Tick,
    Change(VersionId),
    /// The holder receives the committed state.
    Learn,
    /// The holder has confirmed the newest configuration, and the older ones are dropped.
    Finish,
    Renew,
    Round(Standbys),
    Elect,
    Close,
    /// A standby reports its seal.
    Seal(usize),
    Grant,
}

#[derive(Debug)]
struct QuorumModel {
    clocks: Clocks,
    versions: Vec<Version>,
    initial: Vec<VersionId>,
}

impl QuorumModel {
    /// Creates a model with up to `changes` changes of the synchronous configuration.
    fn new(changes: u8) -> Self {
        let mut model = Self { clocks: Clocks::new(2), versions: Vec::new(), initial: Vec::new() };
        for config in CONFIGS {
            let id = model.add_versions(initial_cluster(config), changes);
            model.initial.push(id);
        }
        let has_removal = model.versions.iter().any(|v| !v.cluster.removed.is_empty());
        assert!(has_removal && model.versions.iter().any(|v| v.finished.is_some()));
        model
    }

    /// Adds a committed state and all that can follow it.
    fn add_versions(&mut self, cluster: ClusterState, changes: u8) -> VersionId {
        let (expect_epoch, mut changed) = (EPOCH, Vec::new());
        let to = CONFIGS.map(|config| sync_config(config, cluster.next_sync));
        let is_new = |to: &SyncConfig| cluster.current_sync().is_some_and(|c| !c.same_as(to));
        for to in to.into_iter().filter(|to| changes > 0 && is_new(to)) {
            let expect_syncs = cluster.syncs.clone();
            let next =
                applied(&cluster, vec![Change::BeginSyncChange { expect_epoch, expect_syncs, to }]);
            changed.extend(next.map(|next| self.add_versions(next, changes - 1)));
        }
        let removal = [
            MembershipChange::BeginRemoval { expect_epoch, member: member("b"), by: String::new() },
            MembershipChange::FinishRemoval { expect_epoch, member: member("b") },
        ];
        let next = applied(&cluster, removal.map(Change::Membership).into());
        changed.extend(next.map(|next| self.add_versions(next, changes)));
        let finish = Change::FinishSyncChange { expect_epoch, expect_syncs: cluster.syncs.clone() };
        let finished = applied(&cluster, vec![finish]).map(|next| self.add_versions(next, changes));

        let Some(tenure) = &cluster.tenure else { unreachable!("the epoch has a holder") };
        let quorum = PromiseQuorum::for_round(&cluster, tenure);
        let is_round = |set: &Standbys| {
            quorum.is_some_and(|quorum| {
                names(*set).count() == quorum.needed
                    && names(*set).all(|m| quorum.members.contains(&m))
            })
        };
        let is_sufficient = |set: &Standbys| {
            let witnesses: Witnesses = names(*set).map(|m| (m, EPOCH.next())).collect();
            is_lapsed(&cluster, tenure, &witnesses)
        };
        let rounds = (0..8).filter(is_round).collect();
        let sufficient: Vec<Standbys> = (0..8).filter(is_sufficient).collect();
        // Failsafe must not block a failover that has a read quorum of standbys.
        for set in 0..8 {
            let has_read_quorum = |c: &SyncConfig| {
                names(set).filter(|m| c.members.contains(m)).count() + c.w as usize
                    > c.members.len()
            };
            assert!(sufficient.contains(&set) || !cluster.syncs.iter().all(has_read_quorum));
        }
        self.versions.push(Version { cluster, rounds, sufficient, changed, finished });
        (self.versions.len() - 1) as VersionId
    }

    fn version(&self, id: VersionId) -> &Version {
        &self.versions[usize::from(id)]
    }

    fn is_expired(&self, state: &QuorumState) -> bool {
        let (cluster, now) = (&self.version(state.committed).cluster, self.clocks.leader_now());
        let mut observed = Observations::default();
        if let Some((age, before)) = state.dropped {
            observed.observe_state(&self.version(before).cluster, self.clocks.leader_at(age));
            observed.observe_state(cluster, self.clocks.leader_at(age));
        }
        observed.observe_state(cluster, now);
        let ledger = LeaderLedger::new(1, self.clocks.leader_at(state.renewed));
        now >= ledger.expires(&cluster_name(), EPOCH, cluster.timing_bound())
            && observed.dropped_sync_expiry(cluster).is_none_or(|expiry| now >= expiry)
    }

    fn step(&self, state: &mut QuorumState, step: Step) -> Option<()> {
        let older = |age| self.clocks.older(age);
        match step {
            Step::Tick => {
                (state.renewed, state.lease) = (older(state.renewed), older(state.lease));
                state.promised = state.promised.map(older);
                state.dropped = state.dropped.map(|(age, before)| (older(age), before));
                state.dropped = state.dropped.filter(|(age, _)| *age < self.clocks.max_age);
            }
            Step::Change(next) => state.committed = next,
            Step::Learn => state.view = state.committed,
            Step::Finish => {
                let version = self.version(state.committed);
                let is_confirmed = self.version(state.view).cluster.syncs == version.cluster.syncs;
                state.dropped = Some((0, state.committed));
                state.committed = version.finished.filter(|_| is_confirmed)?;
            }
            Step::Renew => (state.renewed, state.lease) = (0, 0),
            Step::Round(set) => {
                state.lease = (set & state.witnesses == 0).then_some(0)?;
                indexes(set).for_each(|i| state.promised[i] = 0);
            }
            Step::Elect => (state.renewed, state.dropped) = (0, None),
            Step::Close => state.is_closed = true,
            Step::Seal(i) => {
                state.witnesses |=
                    (state.promised[i] >= self.clocks.max_age).then_some(1u8 << i)?;
            }
            Step::Grant => {
                state.is_granted =
                    self.version(state.committed).sufficient.contains(&state.witnesses)
                        && self.is_expired(state);
            }
        }
        Some(())
    }
}

impl Model for QuorumModel {
    type State = QuorumState;
    type Action = Step;

    fn init_states(&self) -> Vec<QuorumState> {
        let start = |id: &VersionId| QuorumState {
            committed: *id,
            view: *id,
            is_closed: false,
            is_granted: false,
            renewed: 0,
            dropped: None,
            lease: 0,
            promised: [self.clocks.max_age; 3],
            witnesses: 0,
        };
        self.initial.iter().map(start).collect()
    }

    fn actions(&self, state: &QuorumState, steps: &mut Vec<Step>) {
        if state.is_granted {
            return;
        }
        steps.extend([Step::Tick, Step::Elect]);
        steps.extend(self.version(state.view).rounds.iter().copied().map(Step::Round));
        if state.is_closed {
            steps.extend((0..STANDBYS.len()).map(Step::Seal).chain([Step::Grant]));
        } else {
            steps.extend([Step::Learn, Step::Finish, Step::Renew, Step::Close]);
            steps.extend(self.version(state.committed).changed.iter().copied().map(Step::Change));
        }
    }

    fn next_state(&self, last: &QuorumState, step: Step) -> Option<QuorumState> {
        let mut state = *last;
        self.step(&mut state, step)?;
        // A dead primary stays dead.
        (state != *last && state.lease < self.clocks.kill_age).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let name = "no epoch is granted while the old primary runs";
        vec![Property::always(name, |_, state: &QuorumState| !state.is_granted)]
    }
}

fn explore(name: &str, changes: u8, mutant: Option<Mutant>) -> Option<ExplorationResult> {
    let expected = if mutant.is_none() { Expected::Holds } else { Expected::Violated };
    mutant::disable_rule(mutant);
    let model = || QuorumModel::new(changes);
    let result = check(name, expected, model, |state, step| format!("{step:?} in {state:?}"));
    mutant::disable_rule(None);
    result
}

/// Checks the unmodified protocol, and then the protocol with one rule disabled at a time.
pub fn run(scale: Scale) -> Vec<ExplorationResult> {
    let holds = explore("failsafe-quorum-holds", 2 + u8::from(scale == Scale::Full), None);
    let mutants = [
        ("failsafe-quorum-with-one-witness", Mutant::OneWitnessSuffices),
        ("failsafe-quorum-of-newest-witnessed", Mutant::NewestSyncWitnessed),
        ("failsafe-quorum-of-oldest-promises", Mutant::OldestSyncPromises),
        ("failsafe-quorum-without-dropped-lease", Mutant::DroppedSyncLeaseIgnored),
    ];
    let mutants = mutants.map(|(name, mutant)| explore(name, 1, Some(mutant)));
    [holds].into_iter().chain(mutants).flatten().collect()
}
