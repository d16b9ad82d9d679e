//! Shared fixtures of the domain tests: names, typical states, and a harness that checks every
//! invariant after every command.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_types::disk_space::Disks;
use quorate_types::{
    BootTime, ClusterName, Epoch, GuardId, Lsn, MemberName, NodeName, SystemId, WallMillis,
};

use crate::apply::{RaftPosition, apply};
use crate::member::desired::StandbyDuty;
use crate::plan::{Plan, plan};
use crate::protocol::lease::LeaderLedger;
use crate::protocol::lineage::Lineage;
use crate::protocol::sync_config::SyncConfig;
use crate::state::command::{Change, Command, CommandReply, Grant, GrantBasis, Rejection};
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{
    ConfirmedSync, DataDirState, Fencing, MemberCondition, MemberReport, NodeInfo, Observations,
    PrimaryView, PromotionProgress, ReportSequence, SealedState, StandbyProgress, StandbyView,
};
use crate::state::{
    CloseReason, ClusterSpec, ClusterState, ControlState, SynchronousMode, Tags, invariants,
};

/// System identifier of every test cluster.
pub const SYSTEM: SystemId = SystemId(7_000_000_000_000_000_001);
/// Default wall-clock time of Raft commands in tests.
pub const WALL: WallMillis = WallMillis(1_700_000_000_000);
/// Default Raft term of log entries and lease ledgers in tests.
pub const TERM: u64 = 4;

/// Time in milliseconds by which tests advance the clock to get past a new Raft leader's initial
/// wait.
pub const QUIET_MS: u64 = 4_000;

pub fn cluster() -> ClusterName {
    ClusterName::new("main").unwrap()
}

pub fn m(name: &str) -> MemberName {
    MemberName::new(name).unwrap()
}

pub fn guard(n: u8) -> GuardId {
    GuardId::from_bytes([n; 16])
}

pub fn at_ms(ms: u64) -> BootTime {
    BootTime::from_nanos(ms * 1_000_000)
}

pub fn names(list: &str) -> BTreeSet<MemberName> {
    list.split_whitespace().map(m).collect()
}

/// Builds the synchronous configuration `ANY w (list)` for an epoch, with sequence number 0.
pub fn any(epoch: u64, w: u32, list: &str) -> SyncConfig {
    SyncConfig {
        epoch: Epoch(epoch),
        seq: 0,
        w,
        members: names(list),
        order: Vec::new(),
        private: false,
    }
}

/// Returns the synchronous configurations with their sequence numbers set to 0.
pub fn without_seq(syncs: &[SyncConfig]) -> Vec<SyncConfig> {
    syncs.iter().map(|c| SyncConfig { seq: 0, ..c.clone() }).collect()
}

pub fn spec(list: &str, synchronous: SynchronousMode, write_quorum: u32) -> ClusterSpec {
    let members = list.split_whitespace().map(m).collect();
    let write_quorum_min = write_quorum.min(1);
    ClusterSpec { synchronous, write_quorum, write_quorum_min, ..ClusterSpec::new(members) }
}

/// Builds the report of a member that has stopped streaming for a failover: it accepts no WAL of
/// epochs below `promised`, and has WAL up to `(wal_epoch, lsn)`.
pub fn sealed(name: &str, promised: u64, wal_epoch: u64, lsn: u64) -> SealedState {
    SealedState {
        member: m(name),
        guard: guard(name.as_bytes()[0]),
        promised: Epoch(promised),
        wal_epoch: Epoch(wal_epoch),
        lsn: Lsn(lsn),
        held: Epoch(0),
        lineage: Lineage::root(Epoch(1)),
        no_room: false,
        replaying: false,
        system_id: None,
    }
}

/// Builds the report of a member that has stopped for a failover, was primary in epoch `held`, and
/// has not been rewound or re-cloned since.
pub fn holder(name: &str, promised: u64, wal_epoch: u64, lsn: u64, held: u64) -> SealedState {
    SealedState { held: Epoch(held), ..sealed(name, promised, wal_epoch, lsn) }
}

pub fn report(name: &str, condition: MemberCondition) -> MemberReport {
    MemberReport {
        guard: Some(guard(name.as_bytes()[0])),
        sequence: ReportSequence::default(),
        ended: Epoch(0),
        promised: Epoch(0),
        emptied: Vec::new(),
        crashed: false,
        data: DataDirState::Present { system_id: SYSTEM },
        condition,
        fencing: Fencing::PidNamespace,
        problems: Vec::new(),
        alarms: Vec::new(),
        notices: Vec::new(),
        disks: Disks::default(),
        aside: Vec::new(),
        life: 0,
        copied_for: 0,
        oldest: None,
        connectivity: Default::default(),
        abandoned_copy: None,
        upgrade: None,
        known_members: Vec::new(),
        old_data: None,
        unlogged_tables: Vec::new(),
        keeps_unlogged: false,
        unlogged_epoch: None,
        declined: None,
        last_commit: None,
        uncopied: None,
        source: None,
        upgrade_losses: None,
        load: None,
        backups: None,
        inspections: None,
        service: Default::default(),
        slots: Vec::new(),
        has_unlisted_slots: false,
        continuity: Default::default(),
        wal_time: None,
        reloaded: None,
        restored: None,
        about: NodeInfo { level: FeatureLevel::KNOWN, ..NodeInfo::default() },
        archived: None,
        early_seal: None,
        replay: None,
        problem_causes: Vec::new(),
        settings: Default::default(),
    }
}

/// Builds the status report of a standby that streams from the primary of `epoch`.
pub fn standby(name: &str, epoch: u64, lsn: u64) -> MemberReport {
    let view = StandbyView {
        streaming: Some(Epoch(epoch)),
        replay: Lsn(lsn),
        flushed: Lsn(lsn),
        wal_epoch: Epoch(epoch),
        held: Epoch(0),
        sealed: None,
        counts: true,
        primary_end: None,
        upstream: None,
        gone: None,
    };
    report(name, MemberCondition::Standby(view))
}

/// Builds the status report of a standby that has stopped streaming for a failover and knows its
/// final LSN.
pub fn sealed_report(s: &SealedState) -> MemberReport {
    let view = StandbyView {
        streaming: None,
        replay: s.lsn,
        flushed: s.lsn,
        wal_epoch: s.wal_epoch,
        held: s.held,
        sealed: Some(s.clone()),
        counts: true,
        primary_end: None,
        upstream: None,
        gone: None,
    };
    report(s.member.as_str(), MemberCondition::Standby(view))
}

/// Builds the status report of the primary of `epoch`, with the given standbys streaming.
pub fn primary(
    name: &str,
    epoch: u64,
    streaming: &str,
    acknowledged: Option<&[SyncConfig]>,
) -> MemberReport {
    let progress = StandbyProgress { streaming: true, flushed: Lsn(500), replayed: Lsn(500) };
    let view = PrimaryView {
        epoch: Epoch(epoch),
        progress: PromotionProgress::Promoted {
            lineage: Lineage::root(Epoch(1)).with(Epoch(epoch), Lsn(epoch * 100)),
        },
        flushed: Some(Lsn(500)),
        standbys: names(streaming).into_iter().map(|s| (s, progress.clone())).collect(),
        confirmed: acknowledged
            .map(|syncs| ConfirmedSync { syncs: syncs.to_vec(), postmaster_start_us: 1 }),
        failsafe: false,
        commits: Default::default(),
    };
    report(name, MemberCondition::Primary(view))
}

/// Turns a primary's report into the one that follows a failed status query.
pub fn without_status(mut report: MemberReport) -> MemberReport {
    if let MemberCondition::Primary(view) = &mut report.condition {
        view.flushed = None;
        view.standbys.clear();
    }
    report
}

/// Test harness with one cluster named `main`. Every command is checked against every invariant,
/// and a rejected one must leave the state unchanged, byte for byte.
#[derive(Debug, Clone)]
pub struct Bench {
    pub control: ControlState,
    pub at: RaftPosition,
    pub wall: WallMillis,
}

impl Bench {
    /// Creates a test harness in which no cluster exists.
    pub fn empty() -> Self {
        let at = RaftPosition { term: TERM, index: 0 };
        Self { control: ControlState::default(), at, wall: WALL }
    }

    /// Creates a test harness whose cluster has registered members but no data.
    pub fn registered(list: &str, mode: SynchronousMode, w: u32) -> Self {
        let mut bench = Self::empty();
        bench.ok(Change::CreateCluster { spec: spec(list, mode, w) });
        for name in list.split_whitespace() {
            bench.ok(register(name, &format!("node-{name}"), None));
        }
        bench
    }

    /// Creates a test harness in which the first member of `list` has run `initdb` (epoch 1), but
    /// no member is primary yet.
    pub fn initial(list: &str, mode: SynchronousMode, w: u32) -> Self {
        let mut bench = Self::registered(list, mode, w);
        let first = m(list.split_whitespace().next().unwrap());
        bench.ok(Change::BeginBootstrap { member: first.clone() });
        bench.ok(Change::FinishBootstrap { member: first, system_id: SYSTEM, epoch: Epoch(1) });
        bench
    }

    /// Creates a test harness in which the first member of `list` is the active primary of epoch 2,
    /// with `ANY w` of the others as synchronous standbys.
    pub fn active(list: &str, w: u32) -> Self {
        let mut bench = Self::initial(list, SynchronousMode::Quorum, w);
        let mut members = list.split_whitespace();
        let first = members.next().unwrap();
        let others: Vec<&str> = members.collect();
        let sync = if others.is_empty() { any(2, 0, "") } else { any(2, w, &others.join(" ")) };
        bench.ok(grant(&bench, first, vec![holder(first, 2, 1, 100, 1)], sync));
        bench.ok(promotion(&bench, 200));
        bench.ok(activation(&bench));
        bench
    }

    pub fn state(&self) -> &ClusterState {
        self.control.cluster(&cluster()).unwrap()
    }

    pub fn run(&mut self, change: Change) -> CommandReply {
        let before = self.control.clone();
        self.at.index += 1;
        let command = Command { cluster: cluster(), at: self.wall, change };
        let reply = apply(&mut self.control, self.at, &command);
        if matches!(reply, CommandReply::Applied { .. }) {
            assert_eq!(invariants::check_command(&before, &command), vec![]);
        } else {
            let bytes = |s: &ControlState| serde_json::to_string(s).unwrap();
            assert_eq!(bytes(&before), bytes(&self.control), "{reply:?} changed the state");
        }
        assert_eq!(invariants::check(&self.control), vec![], "after {command:?}");
        assert_eq!(invariants::check_step(&before, &self.control), vec![], "after {command:?}");
        reply
    }

    #[track_caller]
    pub fn ok(&mut self, change: Change) {
        let text = format!("{change:?}");
        let reply = self.run(change);
        assert!(matches!(reply, CommandReply::Applied { .. }), "{text}: {reply:?}");
    }

    #[track_caller]
    pub fn rejected(&mut self, change: Change) -> Rejection {
        let text = format!("{change:?}");
        match self.run(change) {
            CommandReply::Rejected(rejection) => rejection,
            reply => panic!("{text}: {reply:?}"),
        }
    }

    pub fn close(&mut self, reason: CloseReason, stopped: bool) {
        let expect_epoch = self.state().epoch;
        self.ok(Change::Close { expect_epoch, reason, stopped });
    }

    /// Starts a failover that accepts data loss.
    pub fn force_failover(&mut self, target: Option<&str>) {
        self.ok(Change::StartFailover {
            expect_epoch: self.state().epoch,
            target: target.map(m),
            accept_data_loss: true,
            primary_is_down: false,
            by: "test".into(),
        });
    }
}

pub fn register(name: &str, node: &str, system_id: Option<SystemId>) -> Change {
    Change::RegisterMember {
        member: m(name),
        node: NodeName::new(node).unwrap(),
        address: format!("{name}.example:5432"),
        agent_address: None,
        priority: 0,
        tags: Tags::default(),
        system_id,
    }
}

/// Builds a registration with the `nofailover` tag, which keeps a member out of every quorum.
pub fn tagged(name: &str) -> Change {
    retag(name, |tags| tags.nofailover = true)
}

/// Builds the command that registers a member again, with the tags that `set` gives it.
pub fn retag(name: &str, set: fn(&mut quorate_types::Tags)) -> Change {
    let mut change = register(name, &format!("node-{name}"), None);
    if let Change::RegisterMember { tags, .. } = &mut change {
        set(tags);
    }
    change
}

/// Builds the desired state of a standby that follows `b`, the active primary of `epoch`.
pub fn standby_duty(epoch: u64) -> StandbyDuty {
    StandbyDuty {
        epoch: Epoch(epoch),
        primary: m("b"),
        address: "b.example:5432".to_owned(),
        lineage: Lineage::root(Epoch(1)),
        active: true,
        counted: true,
        private: false,
        others: Vec::new(),
        upstream: None,
        clone_sources: Vec::new(),
        delay_ms: 0,
        restart: None,
        reinitialize: None,
        expendable: false,
        external: false,
        last_replaced_epoch: Epoch(0),
        unwitnessed_epochs: Vec::new(),
    }
}

/// Gives a synchronous configuration the test cluster's next sequence number.
pub fn numbered(bench: &Bench, config: SyncConfig) -> SyncConfig {
    SyncConfig { seq: bench.state().next_sync, ..config }
}

/// Builds the command that chooses member `to` as primary of the test cluster's next epoch,
/// matching the current state.
pub fn grant(bench: &Bench, to: &str, evidence: Vec<SealedState>, sync: SyncConfig) -> Change {
    let state = bench.state();
    let stopped = state.tenure.as_ref().is_some_and(|t| t.stopped);
    Change::Grant(Grant {
        expect_epoch: state.epoch,
        expect_syncs: state.syncs.clone(),
        member: m(to),
        guard: guard(to.as_bytes()[0]),
        basis: if stopped { GrantBasis::Stopped } else { GrantBasis::Expired { term: TERM } },
        evidence,
        sync: numbered(bench, sync),
        accept_data_loss: None,
        witnesses: Default::default(),
        within_lag_of: None,
        uncounted: Default::default(),
    })
}

/// Builds the command that records that the member chosen as primary of the current epoch was
/// promoted at LSN `start`.
pub fn promotion(bench: &Bench, start: u64) -> Change {
    let state = bench.state();
    Change::RecordPromotion {
        expect_epoch: state.epoch,
        guard: state.tenure.as_ref().unwrap().guard.clone(),
        lineage: state.lineage.with(state.epoch, Lsn(start)),
    }
}

/// Builds the command that opens the promoted primary for writes under the synchronous
/// configurations in force.
pub fn activation(bench: &Bench) -> Change {
    let state = bench.state();
    Change::Activate {
        expect_epoch: state.epoch,
        guard: state.tenure.as_ref().unwrap().guard.clone(),
        expect_syncs: state.syncs.clone(),
        postmaster_start_us: 1,
    }
}

/// A simulated Raft leader: its observations, its lease ledger and its clock.
#[derive(Debug, Clone)]
pub struct TestLeader {
    pub observed: Observations,
    pub ledger: LeaderLedger,
    pub now: BootTime,
    reports: u64,
}

impl TestLeader {
    /// Creates a simulated Raft leader that was elected an hour after boot and has observed
    /// nothing.
    pub fn new() -> Self {
        let now = at_ms(3_600_000);
        Self {
            observed: Observations::default(),
            ledger: LeaderLedger::new(TERM, now),
            now,
            reports: 0,
        }
    }

    pub fn advance_ms(&mut self, ms: u64) {
        self.now = self.now.plus(Duration::from_millis(ms));
    }

    pub fn receive(&mut self, name: &str, mut report: MemberReport) -> &mut Self {
        self.reports += 1;
        report.sequence = ReportSequence { run: 1, number: self.reports };
        self.observed.record(m(name), report, self.now);
        self
    }

    pub fn renewed(&mut self, epoch: u64) {
        let ticket = self.ledger.record_arrival(cluster(), Epoch(epoch), self.now);
        assert!(self.ledger.acknowledge(ticket));
    }

    pub fn plan(&mut self, bench: &Bench) -> Plan {
        self.observed.observe_state(bench.state(), self.now);
        plan(&cluster(), bench.state(), &self.observed, &self.ledger, self.now, bench.wall)
    }
}

/// Builds the command that begins a change of the synchronous configuration in epoch 2.
pub fn change_sync(bench: &Bench, w: u32, list: &str) -> Change {
    Change::BeginSyncChange {
        expect_epoch: Epoch(2),
        expect_syncs: bench.state().syncs.clone(),
        to: numbered(bench, any(2, w, list)),
    }
}

pub fn finish_sync(bench: &Bench) -> Change {
    let expect_syncs = bench.state().syncs.clone();
    Change::FinishSyncChange { expect_epoch: Epoch(2), expect_syncs }
}

/// Returns the rule names of the planner's findings in `plan`, in order.
pub fn rules(plan: &Plan) -> Vec<&'static str> {
    plan.findings.iter().map(|f| f.rule().name).collect()
}
