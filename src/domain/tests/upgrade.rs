//! Major version upgrades, from the check to the first write and back.

mod losses;
mod lost_host;
mod restore;
mod settings;
mod status;

use quorate_types::{Epoch, Lsn, SystemId};

use crate::fixture::{
    Bench, SYSTEM, TestLeader, activation, any, cluster, grant, holder, m, promotion, register,
    sealed, sealed_report, standby,
};
use crate::member::desired::desired;
use crate::member::member_record::{DataMark, MemberRecord};
use crate::member::reconcile::{LocalState, ProcessState};
use crate::member::upgrade::{
    DataSwap, OldData, SwapDirection, UpgradeTask, retained_files, upgrade_task,
};
use crate::plan::tests::{ended_report, grantee, healthy_cluster};
use crate::plan::{check_revert, way_back_members};
use crate::protocol::candidate::CandidateRefusal;
use crate::protocol::lineage::Lineage;
use crate::state::command::{Change, Rejection};
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{DataDirState, LastCommit, MemberReport, SealedState};
use crate::state::upgrade::{
    Assessment, MemberCheck, MemberStep, Package, Readiness, StopCheckpoint, UpgradeChange,
    UpgradeProgress, UpgradeRefusal, UpgradeRequest,
};
use crate::state::{CloseReason, OperationOutcome};

const NEW_SYSTEM: SystemId = SystemId(7_000_000_000_000_000_002);
/// ID of the upgrade, which is the cluster's first operation.
const ID: u64 = 1;
/// End of the old primary's shutdown checkpoint.
const END: u64 = 620;

fn package() -> Package {
    let checkpoint = StopCheckpoint { system_id: SYSTEM, epoch: Epoch(2), lsn: Lsn(500) };
    let digest = "0123456789abcdef".repeat(4);
    Package { checkpoint, system_id: NEW_SYSTEM, start: Lsn(1000), digest, bytes: 4096 }
}

fn readiness(name: &str) -> Readiness {
    let Package { checkpoint, digest, .. } = package();
    Readiness { member: m(name), checkpoint, digest, shares_files: true }
}

fn at_step(mut report: MemberReport, step: MemberStep) -> MemberReport {
    report.upgrade = Some(UpgradeProgress { operation: ID, step });
    report
}

fn start(request: UpgradeRequest) -> Change {
    let (expect_epoch, rehearser, by) = (Epoch(2), m("b"), "test".to_owned());
    Change::Upgrade(UpgradeChange::Start { expect_epoch, request, from: 15, rehearser, by })
}

fn to_18(keep_back: Option<&str>) -> UpgradeRequest {
    UpgradeRequest { to: 18, keep_back: keep_back.map(m), ..UpgradeRequest::default() }
}

fn commit(ready: &str) -> Change {
    let ready = ready.split_whitespace().map(readiness).collect();
    Change::Upgrade(UpgradeChange::Commit { operation: ID, ready })
}

fn step(bench: &mut Bench, leader: &mut TestLeader) {
    let plan = leader.plan(bench);
    bench.ok(plan.proposal.unwrap_or_else(|| panic!("{:?}", plan.findings)));
}

fn failure(bench: &Bench) -> String {
    match &bench.state().finished.back().unwrap().outcome {
        OperationOutcome::Failed { why } => why.clone(),
        other => panic!("{other:?}"),
    }
}

/// Starts an upgrade, and has every member report this result of the check.
fn checked(request: UpgradeRequest, obstacles: &[&str]) -> (Bench, TestLeader) {
    let obstacles: Vec<_> = obstacles.iter().map(|&text| text.to_owned()).collect();
    checked_with(request, |_| MemberCheck {
        obstacles: obstacles.clone(),
        ..MemberCheck::default()
    })
}

fn checked_with(
    request: UpgradeRequest,
    check_of: impl Fn(&str) -> MemberCheck,
) -> (Bench, TestLeader) {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.control.level = FeatureLevel::THIRD;
    bench.ok(start(request));
    for name in ["a", "b", "c"] {
        assert_eq!(leader.plan(&bench).proposal, None, "{name} has not finished its check");
        let check = MemberCheck { pause_ms: Some(4000), ..check_of(name) };
        let report = (*leader.observed.members[&m(name)].report).clone();
        leader.receive(name, at_step(report, MemberStep::Checked(check)));
    }
    step(&mut bench, &mut leader);
    (bench, leader)
}

fn converting(keep_back: Option<&str>) -> (Bench, TestLeader) {
    let (mut bench, mut leader) = checked(to_18(keep_back), &[]);
    leader.receive("a", ended_report("a", 2, false));
    step(&mut bench, &mut leader);
    for name in ["b", "c"] {
        leader.receive(name, sealed_report(&old_seal(name, 3, END)));
    }
    (bench, leader)
}

fn linking(keep_back: Option<&str>) -> (Bench, TestLeader) {
    let (mut bench, mut leader) = converting(keep_back);
    assert_eq!(leader.plan(&bench).proposal, None, "no standby is promoted during the conversion");
    leader.receive("a", at_step(ended_report("a", 2, false), MemberStep::Converted(package())));
    step(&mut bench, &mut leader);
    (bench, leader)
}

fn old_seal(name: &str, promised: u64, lsn: u64) -> SealedState {
    let lineage = Lineage::root(Epoch(1)).with(Epoch(2), Lsn(200));
    SealedState { system_id: Some(SYSTEM), lineage, ..sealed(name, promised, 2, lsn) }
}

fn new_seal(name: &str) -> SealedState {
    SealedState { system_id: Some(NEW_SYSTEM), ..holder(name, 4, 3, 1100, 3) }
}

/// Builds a cluster in which `a` accepts writes on the new version.
fn upgraded(keep_back: Option<&str>) -> (Bench, TestLeader) {
    let (mut bench, leader) = linking(keep_back);
    bench.ok(commit("a b c"));
    bench.ok(grant(&bench, "a", vec![new_seal("a"), new_seal("b")], any(4, 1, "b")));
    bench.ok(promotion(&bench, 1100));
    bench.ok(activation(&bench));
    (bench, leader)
}

/// Builds the state of a stopped member with intact data.
fn stopped(system_id: SystemId) -> LocalState {
    let record =
        MemberRecord { system_id: Some(system_id), ..MemberRecord::new(cluster(), m("c")) };
    LocalState::new(record, DataDirState::Present { system_id })
}

fn task(bench: &Bench, local: &LocalState, step: Option<MemberStep>) -> Option<UpgradeTask> {
    let progress = step.map(|step| UpgradeProgress { operation: ID, step });
    let (state, name) = (bench.state(), m("c"));
    upgrade_task(state, &name, &desired(state, &name), local, progress.as_ref())
}

#[test]
fn a_check_never_stops_the_primary() {
    let (bench, _) = checked(UpgradeRequest { check_only: true, ..to_18(None) }, &[]);
    assert_eq!(bench.state().finished.back().unwrap().outcome, OperationOutcome::Completed);
    assert_eq!(bench.state().upgrade_check.as_ref().unwrap().pause_ms, 4000);

    let (bench, _) = checked(to_18(None), &["extension x is missing"]);
    let obstacles = &bench.state().upgrade_check.as_ref().unwrap().obstacles;
    assert_eq!(obstacles, &["a, b, c: extension x is missing"]);
    assert!(failure(&bench).contains("extension x") && bench.state().operation.is_none());

    let (bench, _) = checked(UpgradeRequest { max_pause_ms: 1000, ..to_18(None) }, &[]);
    assert!(failure(&bench).contains("--max-pause"));
}

#[test]
fn impossible_upgrades_are_refused() {
    let mut bench = Bench::active("a b", 1);
    let rule = |bench: &mut Bench, request| bench.rejected(start(request)).rule().name;
    assert_eq!(rule(&mut bench, to_18(None)), "operation.version");
    bench.control.level = FeatureLevel::THIRD;
    assert_eq!(rule(&mut bench, UpgradeRequest { to: 15, ..to_18(None) }), "upgrade.newer-version");
    assert_eq!(rule(&mut bench, to_18(Some("a"))), "upgrade.keep-back");
}

#[test]
fn the_commit_needs_the_primary_and_a_write_quorum_of_exact_standbys() {
    let (mut bench, _) = linking(None);
    let too_few = UpgradeRefusal::TooFewStandbys { need: 1, have: 0 };
    assert_eq!(bench.rejected(commit("a a")), too_few.clone().into());
    assert_eq!(bench.rejected(commit("b c")).rule().name, "upgrade.step");
    let mut behind = readiness("b");
    behind.checkpoint.lsn = Lsn(300);
    let ready = vec![readiness("a"), behind];
    let inexact = Change::Upgrade(UpgradeChange::Commit { operation: ID, ready });
    assert_eq!(bench.rejected(inexact).rule().name, "upgrade.step");
    bench.ok(commit("a c"));

    let (mut bench, _) = linking(Some("c"));
    assert_eq!(bench.rejected(commit("a c")), too_few.into());
    assert_eq!(bench.rejected(commit("a b")).rule().name, "upgrade.step");
}

#[test]
fn epochs_go_to_old_data_before_the_commit_and_to_new_data_after_it() {
    let bad_evidence = |rejection: Rejection| {
        assert!(
            matches!(rejection, Rejection::Candidate(CandidateRefusal::BadEvidence { .. })),
            "{rejection:?}"
        );
    };
    let (mut bench, mut leader) = linking(None);
    let disguised = SealedState { system_id: Some(NEW_SYSTEM), ..holder("a", 3, 2, END, 2) };
    bad_evidence(bench.rejected(grant(&bench, "a", vec![disguised], any(3, 1, "b c"))));

    let mut overtaken = bench.clone();
    let seals = vec![old_seal("b", 3, END), old_seal("c", 3, END)];
    overtaken.ok(grant(&overtaken, "b", seals, any(3, 1, "a c")));
    assert_eq!(overtaken.rejected(commit("a b")), Rejection::NoSuchOperation { id: ID });

    bench.ok(commit("a b"));
    let cancel = Change::CancelOperation { operation: ID, by: "test".to_owned() };
    assert_eq!(bench.rejected(cancel), Rejection::Irrevocable { id: ID });
    for system_id in [Some(SYSTEM), None] {
        let old = SealedState { system_id, ..holder("a", 4, 2, END, 2) };
        bad_evidence(bench.rejected(grant(&bench, "a", vec![old], any(4, 1, "b c"))));
    }
    // The former primary is lost. One linked standby has every commit.
    leader.plan(&bench);
    leader.advance_ms(6000);
    leader.receive("b", sealed_report(&new_seal("b")));
    leader.receive("c", sealed_report(&old_seal("c", 4, END)));
    assert_eq!(grantee(leader.plan(&bench).proposal), "b");
}

#[test]
fn a_failure_before_the_commit_aborts_the_upgrade() {
    let failed = || MemberStep::Failed { why: "disk full".to_owned() };
    let (mut bench, mut leader) = converting(None);
    leader.receive("a", at_step(ended_report("a", 2, false), failed()));
    step(&mut bench, &mut leader);
    assert_eq!(failure(&bench), "a: disk full; the cluster stays on PostgreSQL 15");
    assert_eq!(grantee(leader.plan(&bench).proposal), "b");

    let (mut bench, mut leader) = linking(None);
    leader.receive("b", at_step(standby("b", 2, END), failed()));
    assert_eq!(leader.plan(&bench).proposal, None, "c can still be linked");
    leader.receive("c", at_step(standby("c", 2, END), failed()));
    step(&mut bench, &mut leader);
    assert!(failure(&bench).starts_with("too few standbys"));

    let (mut bench, mut leader) = converting(None);
    leader.plan(&bench);
    leader.advance_ms(60_000);
    leader.receive("a", ended_report("a", 2, false));
    step(&mut bench, &mut leader);
    assert!(failure(&bench).starts_with("writes were paused for 60 s"));

    let (mut bench, mut leader) = checked(to_18(None), &[]);
    bench.close(CloseReason::Crashed, true);
    step(&mut bench, &mut leader);
    assert!(failure(&bench).starts_with("primary a failed"));
}

#[test]
fn a_standby_that_missed_the_checkpoint_fetches_it_during_the_conversion() {
    let (mut bench, mut leader) = converting(None);
    leader.receive("c", sealed_report(&old_seal("c", 3, 500)));
    step(&mut bench, &mut leader);
    let order = bench.state().catch_up.as_ref().unwrap();
    assert_eq!((&order.member, &order.source.member), (&m("c"), &m("b")));
    assert_eq!(leader.plan(&bench).proposal, None);
}

#[test]
fn a_needed_standby_that_can_no_longer_get_the_checkpoint_aborts_the_upgrade() {
    let (mut bench, mut leader) = linking(Some("c"));
    leader.receive("c", sealed_report(&old_seal("c", 3, 500)));
    step(&mut bench, &mut leader);
    assert!(bench.state().catch_up.is_some(), "b still runs, and has the checkpoint");
    leader.receive("b", at_step(ended_report("b", 0, false), MemberStep::Ready(readiness("b"))));
    step(&mut bench, &mut leader);
    assert!(failure(&bench).starts_with("c did not receive all WAL"), "{}", failure(&bench));
}

#[test]
fn the_write_pause_does_not_wait_for_a_member_that_needs_a_clone() {
    let (mut bench, mut leader) = linking(None);
    leader.receive("b", sealed_report(&old_seal("b", 3, 400)));
    leader.receive("c", ended_report("c", 0, false));
    assert_eq!(leader.plan(&bench).proposal, None, "c may be linking");
    let state = bench.control.clusters.get_mut(&cluster()).unwrap();
    state.upgrade_check.as_mut().unwrap().recloned.push(m("c"));
    step(&mut bench, &mut leader);
    assert!(failure(&bench).starts_with("too few standbys"), "{}", failure(&bench));
}

#[test]
fn a_member_swaps_its_data_only_after_the_commit() {
    let ready = || Some(MemberStep::Ready(readiness("c")));
    let sealed_at = |lsn| LocalState {
        process: ProcessState::Sealed { promise: Epoch(3), position: Some(old_seal("c", 3, lsn)) },
        ..stopped(SYSTEM)
    };
    let (mut bench, _) = linking(None);
    assert!(matches!(task(&bench, &sealed_at(END), None), Some(UpgradeTask::Link { .. })));
    assert_eq!(task(&bench, &sealed_at(500), None), None);
    assert_eq!(task(&bench, &stopped(SYSTEM), ready()), Some(UpgradeTask::StayStopped));
    bench.ok(commit("a b"));
    let Some(UpgradeTask::Swap(swap)) = task(&bench, &stopped(SYSTEM), ready()) else { panic!() };
    assert_eq!((swap.system_id, swap.epoch), (NEW_SYSTEM, Epoch(3)));

    // A crash in the middle leaves no data directory.
    let mut interrupted = LocalState { data: DataDirState::Empty, ..stopped(SYSTEM) };
    interrupted.record.swap = Some(swap);
    assert_eq!(task(&bench, &interrupted, None), Some(UpgradeTask::Swap(swap)));
    assert!(retained_files(bench.state(), &interrupted.record).all.contains(&ID));
    assert_eq!(task(&bench, &sealed_at(500), None), Some(UpgradeTask::StayStopped));
}

#[test]
fn a_late_member_is_linked_only_if_it_is_exact_and_trusted() {
    let (mut bench, _) = upgraded(None);
    assert_eq!(bench.state().upgrade.as_ref().unwrap().first_active, Some(Epoch(4)));
    let reply = bench.run(register("c", "node-c", Some(SYSTEM)));
    assert_eq!(reply, crate::state::command::CommandReply::Nothing);

    let mut late = stopped(SYSTEM);
    assert!(matches!(task(&bench, &late, None), Some(UpgradeTask::Link { .. })));
    let failed = Some(MemberStep::Failed { why: "not exact".to_owned() });
    assert_eq!(task(&bench, &late, failed), Some(UpgradeTask::Discard));

    // Its volume was reverted to a snapshot from before the swap.
    late.record.system_id = Some(NEW_SYSTEM);
    assert_eq!(task(&bench, &late, None), Some(UpgradeTask::Discard));
    late.record.discard_former_data();
    assert_eq!((task(&bench, &late, None), late.record.data), (None, DataMark::Replacing));
    assert!(!late.record.may_be_complete());
}

#[test]
fn hard_linked_data_is_a_way_back_only_until_the_first_grant() {
    let linked = OldData::new(ID, true);
    let (mut bench, mut leader) = linking(None);
    bench.ok(commit("a b c"));
    leader.receive("b", MemberReport { old_data: Some(linked), ..standby("b", 3, 1100) });
    assert!(check_revert(bench.state(), &leader.observed, "test", leader.now).is_ok());

    let (bench, _) = upgraded(None);
    let refusal = check_revert(bench.state(), &leader.observed, "test", leader.now).unwrap_err();
    assert_eq!(refusal.rule().name, "upgrade.way-back");
    let mut local = stopped(NEW_SYSTEM);
    local.record.old_data = Some(linked);
    assert_eq!(task(&bench, &local, None), Some(UpgradeTask::ForgetOldData));
}

#[test]
fn a_reversal_promotes_only_a_member_with_all_of_the_old_data() {
    let kept = OldData::new(ID, false);
    let (mut bench, mut leader) = upgraded(Some("c"));
    let mut local = stopped(SYSTEM);
    local.record.old_data = Some(kept);
    assert_eq!(task(&bench, &local, None), Some(UpgradeTask::StayStopped));
    assert!(!bench.state().may_acknowledge(&m("c"), &m("a")));

    leader.receive("c", MemberReport { old_data: Some(kept), ..ended_report("c", 0, false) });
    assert_eq!(way_back_members(bench.state(), &leader.observed, leader.now), [m("c")]);
    let mut finished = bench.clone();
    finished.ok(Change::Upgrade(UpgradeChange::Finish { by: "test".to_owned() }));
    assert!(check_revert(finished.state(), &leader.observed, "test", leader.now).is_err());

    bench.ok(check_revert(bench.state(), &leader.observed, "test", leader.now).unwrap());
    bench.close(CloseReason::Switchover, true);
    step(&mut bench, &mut leader);
    assert_eq!(bench.state().system_id, Some(SYSTEM));
    assert_eq!(task(&bench, &stopped(NEW_SYSTEM), None), Some(UpgradeTask::StayStopped));
    let direction = SwapDirection::Back;
    let back = DataSwap { operation: ID, system_id: SYSTEM, epoch: Epoch(2), direction };
    assert_eq!(task(&bench, &local, None), Some(UpgradeTask::Swap(back)));

    let behind = grant(&bench, "b", vec![old_seal("b", 5, 400)], any(5, 1, "a c"));
    assert_eq!(bench.rejected(behind).rule().name, "takeover.read-quorum");
    local.record.finish_swap(back);
    let exact = SealedState { held: local.record.held, ..old_seal("c", 5, END) };
    bench.ok(grant(&bench, "c", vec![exact], any(5, 1, "a b")));
}

#[test]
fn a_kept_back_member_can_be_released_when_the_cluster_needs_it() {
    let (mut recloned, _) = upgraded(Some("c"));
    recloned.ok(register("c", "node-c", Some(NEW_SYSTEM)));
    assert!(recloned.state().may_acknowledge(&m("c"), &m("a")));

    // The primary is lost, and its successor has no synchronous standby.
    let (mut bench, _) = upgraded(Some("c"));
    bench.close(CloseReason::Crashed, true);
    let finish = Change::Upgrade(UpgradeChange::Finish { by: "test".to_owned() });
    assert_eq!(bench.rejected(finish.clone()).rule().name, "epoch.open");
    let successor = SealedState { system_id: Some(NEW_SYSTEM), ..sealed("b", 5, 4, 1200) };
    bench.ok(grant(&bench, "b", vec![successor], any(5, 1, "a")));
    bench.ok(promotion(&bench, 1200));
    bench.ok(finish);
    assert!(bench.state().may_acknowledge(&m("c"), &m("b")));
}

#[test]
fn a_late_abort_waits_for_the_commits_that_only_the_primary_has() {
    let (mut bench, mut leader) = converting(None);
    leader.plan(&bench);
    leader.advance_ms(60_000);
    bench.ok(Change::CancelOperation { operation: ID, by: "test".to_owned() });
    let last_commit = Some(LastCommit { epoch: Epoch(2), end: Some(Lsn(END + 1)) });
    leader.receive("a", MemberReport { last_commit, ..ended_report("a", 2, false) });
    for name in ["b", "c"] {
        leader.receive(name, sealed_report(&old_seal(name, 3, END)));
    }
    assert_eq!(leader.plan(&bench).proposal, None);
    bench.wall.0 += 30_000;
    assert_eq!(grantee(leader.plan(&bench).proposal), "b");
}

#[test]
fn a_primary_with_unlogged_tables_is_awaited_after_the_commit_and_after_an_abort() {
    for is_committed in [true, false] {
        let (mut bench, mut leader) = healthy_cluster("a b c", 1);
        bench.control.level = FeatureLevel::THIRD;
        bench.ok(start(to_18(None)));
        let assessment = Assessment {
            operation: ID,
            at_risk: losses::objects("", true),
            ..Assessment::default()
        };
        bench.ok(Change::Upgrade(UpgradeChange::Assess(assessment)));
        bench.close(CloseReason::Switchover, true);
        bench.ok(Change::Upgrade(UpgradeChange::Package { operation: ID, package: package() }));
        let cancel = Change::CancelOperation { operation: ID, by: "test".to_owned() };
        bench.ok(if is_committed { commit("a b c") } else { cancel });
        let seal = |name| if is_committed { new_seal(name) } else { old_seal(name, 3, END) };
        leader.plan(&bench);
        leader.advance_ms(10_000);
        for name in ["b", "c"] {
            leader.receive(name, sealed_report(&seal(name)));
        }
        assert_eq!(grantee(leader.plan(&bench).proposal), "b", "a is not reporting");
        let mut elected = TestLeader::new();
        elected.plan(&bench);
        elected.advance_ms(4_000);
        for name in ["b", "c"] {
            elected.receive(name, sealed_report(&seal(name)));
        }
        assert_eq!(elected.plan(&bench).proposal, None, "a has not reached the new leader yet");
        leader.receive("a", ended_report("a", 2, false));
        assert_eq!(leader.plan(&bench).proposal, None);
        let mut later = bench.clone();
        later.wall.0 += 30_000;
        assert_eq!(leader.plan(&later).proposal, None, "a is busy with its files");
        let problems = vec!["could not start PostgreSQL".to_owned()];
        leader.receive("a", MemberReport { problems, ..ended_report("a", 2, false) });
        assert_eq!(grantee(leader.plan(&later).proposal), "b");
        let mut starting = ended_report("a", 2, false);
        starting.condition = crate::state::observation::MemberCondition::Starting;
        leader.receive("a", starting);
        assert_eq!(leader.plan(&later).proposal, None, "a is slow, but has not failed");
        later.wall.0 += 600_000;
        assert_eq!(grantee(leader.plan(&later).proposal), "b");
        later.ok(leader.plan(&later).proposal.unwrap());
        assert_eq!(later.state().promotion_deadline(None), crate::plan::PROMOTION_DEADLINE);
        leader.receive("a", sealed_report(&seal("a")));
        assert_eq!(grantee(leader.plan(&bench).proposal), "a");

        let mut tagged = bench.clone();
        tagged.ok(crate::fixture::retag("c", |tags| tags.nosync = true));
        leader.receive("b", ended_report("b", 2, false));
        let chosen = leader.plan(&tagged).proposal.map(|grant| grantee(Some(grant)));
        assert_ne!(chosen, Some("c".into()));
        leader.receive("b", sealed_report(&seal("b")));

        let mut drained = bench.clone();
        let node = drained.state().members[&m("a")].node.clone();
        drained
            .control
            .clusters
            .update_where(|_| true, |c| _ = c.drained_nodes.insert(node.clone()));
        assert_eq!(grantee(leader.plan(&drained).proposal), "a", "a is drained");

        bench.ok(leader.plan(&bench).proposal.unwrap());
        leader.plan(&bench);
        for (waited_ms, is_aborted) in [(61_000, false), (540_000, true)] {
            leader.advance_ms(waited_ms);
            leader.renewed(bench.state().epoch.0);
            for name in ["b", "c"] {
                leader.receive(name, sealed_report(&seal(name)));
            }
            let proposal = leader.plan(&bench).proposal;
            assert_eq!(matches!(proposal, Some(Change::Close { .. })), is_aborted, "{proposal:?}");
        }
    }
}

#[test]
fn a_loss_found_just_before_the_shutdown_aborts_the_upgrade_in_the_same_epoch() {
    let (mut bench, mut leader) = checked(to_18(None), &[]);
    let report = (*leader.observed.members[&m("a")].report).clone();
    leader.receive("a", at_step(report, MemberStep::Failed { why: "a loss".to_owned() }));
    step(&mut bench, &mut leader);
    assert_eq!(failure(&bench), "a: a loss; the cluster stays on PostgreSQL 15");
    assert_eq!(bench.state().active_primary(), Some(&m("a")));
}

#[test]
fn a_rehearsal_with_other_objects_than_the_primary_is_an_obstacle() {
    // An earlier release sends no digest.
    for (rehearsed, obstacles) in [(Some("same"), 0), (Some("other"), 1), (None, 0)] {
        let (bench, _) = checked_with(to_18(None), |name| {
            let digest = if name == "a" { Some("same") } else { rehearsed };
            MemberCheck { objects_digest: digest.map(str::to_owned), ..MemberCheck::default() }
        });
        assert_eq!(bench.state().upgrade_check.as_ref().unwrap().obstacles.len(), obstacles);
        assert_eq!(bench.state().pending_upgrade().is_some(), obstacles == 0);
    }
}
