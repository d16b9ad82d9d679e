//! The control plane of the upgrade model: its initial state, and the commands that it may accept.

use std::collections::BTreeSet;

use quorate_domain::fixture::TERM;
use quorate_domain::protocol::candidate::{self, GrantProof};
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::command::{Change, Grant, GrantBasis};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::SealedState;
use quorate_domain::state::upgrade::{Assessment, UpgradeChange, UpgradeRequest};
use quorate_domain::state::{CloseReason, ClusterSpec, OperationOutcome, SynchronousMode, Tags};
use quorate_domain::{ClusterState, ControlState};
use quorate_types::{ClusterName, Epoch, Lsn, MemberName, NodeName, WallMillis};

use super::member::{Reports, guard};
use super::{Bounds, CHECKPOINT, NEW, OLD, RESTORED_END, RESTORER, Violation, name};
use crate::search::applied;

pub fn cluster_name() -> ClusterName {
    ClusterName::new("main").expect("a valid name")
}

pub fn cluster(control: &ControlState) -> &ClusterState {
    control.clusters.values().next().expect("the cluster exists")
}

/// Returns the timeline history of the old primary.
pub fn first_lineage() -> Lineage {
    Lineage::root(Epoch(1)).with(CHECKPOINT.epoch, Lsn(100))
}

/// A command with its effect.
pub struct Decision {
    pub label: String,
    pub result: Result<ControlState, Violation>,
    /// Whether the leader is certain to propose it eventually, unlike an operator's request.
    pub is_automatic: bool,
}

fn grant(state: &ClusterState, evidence: Vec<SealedState>, proof: GrantProof) -> Option<Grant> {
    let preferred = candidate::preferred_candidate(state, WallMillis(0));
    let best = candidate::choose(state, &evidence, preferred.as_ref(), proof).ok()?;
    let (member, guard) = (best.member.clone(), best.guard.clone());
    let is_standby = |other: &MemberName| *other != member && state.may_acknowledge(other, &member);
    let members: BTreeSet<MemberName> = (0..3).map(name).filter(is_standby).collect();
    let sync = SyncConfig {
        w: u32::from(!members.is_empty()),
        members,
        ..SyncConfig::asynchronous(state.epoch.next(), state.next_sync)
    };
    Some(Grant {
        expect_epoch: state.epoch,
        expect_syncs: state.syncs.clone(),
        member,
        guard,
        basis: GrantBasis::Expired { term: TERM },
        evidence,
        sync,
        accept_data_loss: None,
        witnesses: Default::default(),
        within_lag_of: None,
        uncounted: Default::default(),
    })
}

fn activation(state: &ClusterState, index: usize) -> Change {
    let (expect_epoch, expect_syncs) = (state.epoch, state.syncs.clone());
    Change::Activate { expect_epoch, guard: guard(index), expect_syncs, postmaster_start_us: 1 }
}

/// Builds the state in which the check has passed and the primary has stopped.
pub fn initial_state(bounds: &Bounds) -> ControlState {
    let must = |control: ControlState, change: Change| {
        let text = format!("{change:?}");
        applied(&control, change).and_then(Result::ok).expect(&text)
    };
    let mut control = ControlState { level: FeatureLevel::FOURTH, ..ControlState::default() };
    let mut spec = ClusterSpec::new((0..3).map(name).collect());
    if bounds.nosync {
        spec.synchronous = SynchronousMode::Async;
    }
    control = must(control, Change::CreateCluster { spec });
    for member in (0..3).map(name) {
        let registration = Change::RegisterMember {
            node: NodeName::new(member.as_str()).expect("a valid name"),
            address: format!("{member}:5432"),
            agent_address: None,
            priority: 0,
            tags: Tags { nosync: bounds.nosync, ..Tags::default() },
            system_id: None,
            member,
        };
        control = must(control, registration);
    }
    let (first, expect_epoch) = (Epoch(1), CHECKPOINT.epoch);
    control = must(control, Change::BeginBootstrap { member: name(0) });
    control =
        must(control, Change::FinishBootstrap { member: name(0), system_id: OLD, epoch: first });
    let sealed = SealedState {
        member: name(0),
        guard: guard(0),
        promised: expect_epoch,
        wal_epoch: first,
        lsn: Lsn(100),
        held: first,
        lineage: Lineage::root(first),
        no_room: false,
        replaying: false,
        system_id: Some(OLD),
    };
    let granted = grant(cluster(&control), vec![sealed], GrantProof::Quorum)
        .expect("the first member has the data");
    control = must(control, Change::Grant(granted));
    let lineage = first_lineage();
    control = must(control, Change::RecordPromotion { expect_epoch, guard: guard(0), lineage });
    let activated = activation(cluster(&control), 0);
    control = must(control, activated);
    let (operation, keep_back) =
        (cluster(&control).next_operation, bounds.keep_back.then(|| name(2)));
    let request = UpgradeRequest { to: 18, keep_back, ..UpgradeRequest::default() };
    let (rehearser, by) = (name(1), "operator".to_owned());
    let start = UpgradeChange::Start { expect_epoch, request, from: 15, rehearser, by };
    control = must(control, Change::Upgrade(start));
    let assessment = Assessment { operation, ..Assessment::default() };
    control = must(control, Change::Upgrade(UpgradeChange::Assess(assessment)));
    must(control, Change::Close { expect_epoch, reason: CloseReason::Switchover, stopped: true })
}

fn subsets<T: Clone>(items: &[T]) -> impl Iterator<Item = Vec<T>> {
    (0..1_usize << items.len()).map(move |mask| {
        let chosen = items.iter().enumerate().filter(|(index, _)| mask & (1 << index) != 0);
        chosen.map(|(_, item)| item.clone()).collect()
    })
}

/// Returns the commands that advance or end the running operation.
fn operation_steps(state: &ClusterState, reports: &[&Reports; 3]) -> Vec<(String, Change)> {
    let Some(operation) = state.operation.as_ref().map(|operation| operation.id) else {
        return Vec::new();
    };
    let mut steps = Vec::new();
    if let Some(package) = reports[0].converted.clone() {
        steps.push((
            "records the package".to_owned(),
            UpgradeChange::Package { operation, package },
        ));
    }
    let ready: Vec<_> = reports.iter().filter_map(|report| report.ready.clone()).collect();
    for ready in subsets(&ready) {
        steps.push(("commits".to_owned(), UpgradeChange::Commit { operation, ready }));
    }
    for (index, report) in reports.iter().enumerate() {
        if report.old_data.is_some_and(|old| old.is_way_back(state)) {
            let holder = name(index);
            let label = format!("reverts to the data of {holder}");
            steps.push((label, UpgradeChange::CommitRevert { operation, holder }));
        }
    }
    let mut steps: Vec<_> =
        steps.into_iter().map(|(label, change)| (label, Change::Upgrade(change))).collect();
    let is_restore = state.pending_restore().is_some() || state.restore_operation.is_some();
    if is_restore || state.pending_upgrade().is_some() || state.pending_revert().is_some() {
        // A cancellation has the same effect.
        let outcome = OperationOutcome::Failed { why: "timed out".to_owned() };
        steps.push(("aborts".to_owned(), Change::FinishOperation { operation, outcome }));
    }
    steps
}

/// Returns the grant to restored data. One standby alone is a read quorum after it, as if the other
/// had been unreachable.
fn restore_grant(state: &ClusterState, reports: &Reports) -> Option<Change> {
    let (operation, member) = state.pending_restore()?;
    let mut granted = grant(state, vec![reports.restored.clone()?], GrantProof::Waived)?;
    granted.accept_data_loss = Some(operation.id);
    granted.uncounted.insert(member.clone());
    granted.sync.members = granted.sync.members.pop_last().into_iter().collect();
    Some(Change::Grant(granted))
}

/// Checks whether the WAL of `sealed` ends at the recovery target, or branches off there.
fn is_restored(sealed: &SealedState) -> bool {
    sealed.lsn == RESTORED_END || sealed.lineage.0.iter().any(|entry| entry.start == RESTORED_END)
}

/// Returns every command that the state accepts, given these reports.
pub fn decisions(
    control: &ControlState,
    reports: &[&Reports; 3],
    bounds: &Bounds,
) -> Vec<Decision> {
    let (state, mut found) = (cluster(control), Vec::new());
    let mut add = |label: String, result: Option<_>, is_automatic| {
        found.extend(result.map(|result| Decision { label, result, is_automatic }));
    };
    for (label, change) in operation_steps(state, reports) {
        add(label, applied(control, change), true);
    }
    let (expect_epoch, by) = (state.epoch, || "operator".to_owned());
    if !bounds.restores {
        let finish = Change::Upgrade(UpgradeChange::Finish { by: by() });
        add("finishes".to_owned(), applied(control, finish), false);
    }
    if state.upgrade.as_ref().is_some_and(|upgrade| state.next_operation == upgrade.operation + 1) {
        let way_back = match bounds.restores {
            true => Change::StartRestore { expect_epoch, member: name(RESTORER), by: by() },
            false => Change::Upgrade(UpgradeChange::StartRevert { expect_epoch, by: by() }),
        };
        add("starts to revert".to_owned(), applied(control, way_back), false);
    }
    if let Some(granted) = restore_grant(state, reports[RESTORER]) {
        add("grants an epoch to the restored data".to_owned(), applied(control, granted), true);
    }
    let is_upgraded = state.upgrade.as_ref().is_some_and(|u| u.reverted_after.is_none());
    let seals = reports.iter().filter_map(|report| report.sealed.as_ref());
    let sealed: Vec<_> = seals.clone().map(|(sealed, _)| sealed.clone()).collect();
    for granted in
        subsets(&sealed).filter_map(|evidence| grant(state, evidence, GrantProof::Quorum))
    {
        let Some((chosen, has_commit)) = seals.clone().find(|(s, _)| s.member == granted.member)
        else {
            continue;
        };
        let check = |after| match (chosen.system_id == Some(NEW), is_upgraded) {
            (true, false) => Err("new data gets no epoch outside the upgrade"),
            (false, true) => Err("old data gets no epoch after the commit"),
            _ if is_restored(chosen) != state.restored_after.is_some() => {
                Err("a restore takes effect exactly at its grant")
            }
            _ if !has_commit && !is_restored(chosen) => Err("no acknowledged commit is lost"),
            _ => Ok(after),
        };
        let label = format!("grants epoch {} to {}", state.epoch.next(), granted.member);
        add(label, applied(control, Change::Grant(granted)).map(|r| r.and_then(check)), true);
    }
    let holder = state.open_tenure().and_then(|t| (0..3).find(|index| name(*index) == t.member));
    let Some(index) = holder else { return found };
    if reports[index].ended >= expect_epoch {
        let close = Change::Close { expect_epoch, reason: CloseReason::Switchover, stopped: true };
        add("closes the epoch".to_owned(), applied(control, close), true);
    }
    // A restore deposes the primary, and the restored member may be lost before it is active.
    let is_restoring = state.pending_restore().is_some();
    let is_first = state.restored_after.map(Epoch::next) == Some(expect_epoch);
    if is_restoring || (is_first && state.active_primary().is_none()) {
        let close = Change::Close { expect_epoch, reason: CloseReason::Switchover, stopped: true };
        add("deposes the primary".to_owned(), applied(control, close), is_restoring);
    }
    if let Some(lineage) = reports[index].promoted.clone() {
        let promotion = Change::RecordPromotion { expect_epoch, guard: guard(index), lineage };
        let promoted = applied(control, promotion).and_then(Result::ok);
        let active = promoted.and_then(|promoted| applied(&promoted, activation(state, index)));
        add("activates the primary".to_owned(), active, true);
    }
    found
}
