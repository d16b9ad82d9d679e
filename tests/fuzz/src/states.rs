//! Initial control states for the fuzz targets, each built by applying commands.

use std::sync::LazyLock;

use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_domain::state::command::{Change, Command, Grant, GrantBasis};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::{ReportSequence, SealedState};
use quorate_domain::state::upgrade::{
    Assessment, Package, Readiness, StopCheckpoint, UpgradeChange, UpgradeRequest,
};
use quorate_domain::state::{CloseReason, ClusterSpec, SynchronousMode, Tags};
use quorate_domain::{CommandReply, ControlState, RaftPosition, apply};
use quorate_types::{ClusterName, Epoch, GuardId, Lsn, MemberName, NodeName, SystemId, WallMillis};

use crate::generate::MEMBERS;

/// Wall-clock time at which the states were built.
pub const BASE_TIME: WallMillis = WallMillis(1_000_000);

static STATES: LazyLock<Vec<ControlState>> = LazyLock::new(|| {
    let mut states = vec![
        ControlState::default(),
        running(3, SynchronousMode::Quorum, true),
        running(3, SynchronousMode::Quorum, false),
        running(2, SynchronousMode::Quorum, true),
        running(1, SynchronousMode::Async, true),
        running(5, SynchronousMode::Priority, true),
        running(3, SynchronousMode::Async, false),
        with_full_history(running(3, SynchronousMode::Quorum, true)),
        bootstrapping(),
    ];
    states.extend(upgrade_stages());
    states
});

/// Returns the number of initial states.
pub fn count() -> usize {
    STATES.len()
}

/// Returns the initial state with this index, modulo the number of states.
pub fn state(number: u8) -> ControlState {
    STATES[usize::from(number) % STATES.len()].clone()
}

/// Returns the name of the only cluster in these states.
pub fn main() -> ClusterName {
    ClusterName::new("main").expect("a valid name")
}

fn member(number: usize) -> MemberName {
    MemberName::new(MEMBERS[number]).expect("a valid name")
}

/// Returns the guard ID that appears in most reports of `member`.
fn guard(member: &MemberName) -> GuardId {
    GuardId::from_bytes([member.as_str().bytes().fold(7, u8::wrapping_add); 16])
}

fn must_apply(state: &mut ControlState, change: Change) {
    let command = Command { cluster: main(), at: BASE_TIME, change };
    let reply = apply(state, RaftPosition { term: 1, index: 1 }, &command);
    assert!(!matches!(reply, CommandReply::Rejected(_)), "{command:?}: {reply:?}");
}

fn created(members: usize, mode: SynchronousMode) -> ControlState {
    let mut state = ControlState::default();
    let names: Vec<MemberName> = (0..members).map(member).collect();
    let mut spec = ClusterSpec { synchronous: mode, ..ClusterSpec::new(names.clone()) };
    if mode == SynchronousMode::Async {
        spec.max_lag_bytes = Some(64);
    }
    must_apply(&mut state, Change::CreateCluster { spec });
    for name in names {
        let change = Change::RegisterMember {
            node: NodeName::new(format!("n-{name}")).expect("a valid name"),
            address: format!("{name}:5432"),
            agent_address: None,
            priority: 0,
            tags: Tags::default(),
            system_id: None,
            member: name,
        };
        must_apply(&mut state, change);
    }
    state
}

fn bootstrapping() -> ControlState {
    let mut state = created(3, SynchronousMode::Quorum);
    must_apply(&mut state, Change::BeginBootstrap { member: member(0) });
    state
}

/// Builds a cluster whose first member is active in epoch 2. Unless `open` is set, that epoch is
/// then closed.
fn running(members: usize, mode: SynchronousMode, open: bool) -> ControlState {
    let mut state = created(members, mode);
    let first = member(0);
    must_apply(&mut state, Change::BeginBootstrap { member: first.clone() });
    let system_id = SystemId(7_000);
    let epoch = Epoch(1);
    must_apply(&mut state, Change::FinishBootstrap { member: first.clone(), system_id, epoch });
    let syncs = state.clusters[&main()].syncs.clone();
    let others: std::collections::BTreeSet<MemberName> = (1..members).map(member).collect();
    let sync = match mode {
        SynchronousMode::Async => SyncConfig::asynchronous(Epoch(2), 2),
        _ if others.is_empty() => SyncConfig::asynchronous(Epoch(2), 2),
        SynchronousMode::Quorum => SyncConfig {
            epoch: Epoch(2),
            seq: 2,
            w: 1,
            members: others,
            order: Vec::new(),
            private: false,
        },
        SynchronousMode::Priority => SyncConfig {
            epoch: Epoch(2),
            seq: 2,
            w: 1,
            order: others.iter().rev().cloned().collect(),
            members: others,
            private: false,
        },
    };
    let evidence = SealedState {
        member: first.clone(),
        guard: guard(&first),
        promised: Epoch(2),
        wal_epoch: Epoch(1),
        lsn: Lsn(16),
        held: Epoch(0),
        lineage: Lineage::root(Epoch(1)),
        no_room: false,
        replaying: false,
        system_id: None,
    };
    let grant = Grant {
        expect_epoch: Epoch(1),
        expect_syncs: syncs,
        member: first.clone(),
        guard: guard(&first),
        basis: GrantBasis::Stopped,
        evidence: vec![evidence],
        sync,
        accept_data_loss: None,
        witnesses: Default::default(),
        within_lag_of: None,
        uncounted: Default::default(),
    };
    must_apply(&mut state, Change::Grant(grant));
    let lineage = Lineage::root(Epoch(1)).with(Epoch(2), Lsn(16));
    let expect_epoch = Epoch(2);
    must_apply(&mut state, Change::RecordPromotion { expect_epoch, guard: guard(&first), lineage });
    let expect_syncs = state.clusters[&main()].syncs.clone();
    let change = Change::Activate {
        expect_epoch,
        guard: guard(&first),
        expect_syncs,
        postmaster_start_us: 1,
    };
    must_apply(&mut state, change);
    if !open {
        let change = Change::Close { expect_epoch, reason: CloseReason::Crashed, stopped: true };
        must_apply(&mut state, change);
    }
    state
}

/// Builds the state after each step of an upgrade with a kept-back member, and of its reversal.
fn upgrade_stages() -> Vec<ControlState> {
    let mut state = running(3, SynchronousMode::Quorum, true);
    state.level = FeatureLevel::THIRD;
    let (operation, expect_epoch) = (state.clusters[&main()].next_operation, Epoch(2));
    let checkpoint =
        StopCheckpoint { system_id: SystemId(7_000), epoch: expect_epoch, lsn: Lsn(48) };
    let (digest, by) = (|| "0".repeat(64), || "operator".to_owned());
    let package = Package {
        checkpoint,
        system_id: SystemId(7_001),
        start: Lsn(80),
        digest: digest(),
        bytes: 1,
    };
    let ready = |number| Readiness {
        member: member(number),
        checkpoint,
        digest: digest(),
        shares_files: number < 2,
    };
    let request = UpgradeRequest { to: 18, keep_back: Some(member(2)), ..Default::default() };
    let steps = [
        UpgradeChange::Start { expect_epoch, request, from: 15, rehearser: member(1), by: by() },
        UpgradeChange::Assess(Assessment { operation, ..Default::default() }),
        UpgradeChange::Package { operation, package },
        UpgradeChange::Commit { operation, ready: (0..3).map(ready).collect() },
        UpgradeChange::StartRevert { expect_epoch: Epoch(3), by: by() },
        UpgradeChange::CommitRevert { operation: operation + 1, holder: member(2) },
    ];
    let next = |step: UpgradeChange| {
        let stops_primary = matches!(step, UpgradeChange::Assess(_));
        must_apply(&mut state, Change::Upgrade(step));
        if stops_primary {
            let reason = CloseReason::Switchover;
            must_apply(&mut state, Change::Close { expect_epoch, reason, stopped: true });
        }
        state.clone()
    };
    steps.into_iter().map(next).collect()
}

/// Fills the event history of `state` to its maximum length.
fn with_full_history(mut state: ControlState) -> ControlState {
    for number in 0..quorate_domain::state::HISTORY_MAX as u64 {
        let alarms = vec![Alarm::with_subject(AlarmCode::SpaceLow, number.to_string(), "full")];
        let upto = ReportSequence { run: 1, number: 0 };
        let change = Change::NoteHealth { member: member(1), alarms, notices: Vec::new(), upto };
        must_apply(&mut state, change);
    }
    state
}
