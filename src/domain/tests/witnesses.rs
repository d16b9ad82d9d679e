//! Tests of how the leader compares the primary's report about a standby with the standby's own
//! report.

use quorate_types::{Epoch, Lsn, WallMillis};

use crate::fixture::{
    Bench, TestLeader, any, change_sync, cluster, finish_sync, grant, holder, m, names, primary,
    report, sealed, sealed_report, standby, without_status,
};
use crate::member::commits::CommitEvidence;
use crate::plan::tests::{grantee, healthy_cluster};
use crate::protocol::flushed::{FlushRecord, doubted_voters, is_bare_majority, record_end};
use crate::state::CloseReason;
use crate::state::command::{Change, CommandReply};
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{DataContinuity, MemberCondition, MemberReport, SealedState};

fn send_report(leader: &mut TestLeader, name: &str, mut report: MemberReport) {
    report.about.level = FeatureLevel::KNOWN;
    leader.receive(name, report);
}

/// The primary reports that `b` has flushed up to `lsn`.
fn acknowledge(bench: &Bench, leader: &mut TestLeader, lsn: u64) {
    let mut report = primary("a", 2, "b c", Some(&bench.state().syncs));
    let MemberCondition::Primary(view) = &mut report.condition else {
        panic!("expected a primary's report")
    };
    view.flushed = Some(Lsn(lsn));
    view.standbys.get_mut(&m("b")).unwrap().flushed = Lsn(lsn);
    leader.renewed(2);
    send_report(leader, "a", report);
}

fn started() -> (Bench, TestLeader) {
    let (bench, mut leader) = healthy_cluster("a b c", 1);
    leader.observed.level = FeatureLevel::SECOND;
    leader.observed.observe_state(bench.state(), leader.now);
    (bench, leader)
}

/// Builds a cluster whose primary failed after reporting that `b` had flushed up to `acknowledged`,
/// while `b` itself reports that its WAL ends at `lsn`.
fn failed(acknowledged: u64, lsn: u64) -> (Bench, TestLeader) {
    let (mut bench, mut leader) = started();
    acknowledge(&bench, &mut leader, acknowledged);
    bench.close(CloseReason::LeaseLost, false);
    bench.ok(Change::RecordStop { expect_epoch: Epoch(2) });
    leader.plan(&bench);
    leader.advance_ms(10_000);
    send_report(&mut leader, "b", sealed_report(&sealed("b", 3, 2, lsn)));
    send_report(&mut leader, "c", sealed_report(&sealed("c", 3, 2, 500)));
    (bench, leader)
}

#[test]
fn only_a_page_boundary_can_be_inside_a_record() {
    for lsn in [0, 8192, 8192 + 24, (16 << 20) + 40] {
        assert_eq!(record_end(Lsn(lsn)), None);
    }
    assert_eq!(record_end(Lsn(8192 + 64)), Some(Lsn(8192 + 64)));
}

#[test]
fn member_whose_lsn_regressed_is_excluded_from_read_quorum() {
    let (bench, mut leader) = failed(900, 600);
    let plan = leader.plan(&bench);
    assert_eq!(plan.proposal, None);
    let explains = plan.findings.iter().any(|f| f.to_string().contains("b: its WAL ends at 0/258"));
    assert!(explains, "{:?}", plan.findings);
    send_report(&mut leader, "a", sealed_report(&holder("a", 3, 2, 900, 2)));
    assert_eq!(grantee(leader.plan(&bench).proposal), "a");
}

#[test]
fn member_with_complete_or_cut_off_wal_counts_in_read_quorum() {
    for (acknowledged, lsn) in [(900, 900), (900, 1_000), (1 << 20, 600)] {
        let (bench, mut leader) = failed(acknowledged, lsn);
        assert_eq!(grantee(leader.plan(&bench).proposal), "b", "{acknowledged} {lsn}");
    }
}

#[test]
fn operator_can_fail_over_to_member_whose_lsn_regressed() {
    let (mut bench, mut leader) = failed(900, 600);
    bench.force_failover(Some("b"));
    let grant = leader.plan(&bench).proposal;
    assert_eq!(grantee(grant.clone()), "b");
    bench.ok(grant.unwrap());
    leader.plan(&bench);
    assert_eq!(leader.observed.flushed.mark_for(&m("b")), None, "the loss was accepted");
}

fn disconnected(lsn: u64) -> MemberReport {
    let mut report = standby("b", 2, lsn);
    let MemberCondition::Standby(view) = &mut report.condition else {
        panic!("expected a standby's report")
    };
    view.streaming = None;
    report
}

/// Feeds the leader fifteen seconds of reports. For each second, the arguments give standby `b`'s
/// own report and its LSN as seen by the primary.
fn compare(
    own: impl Fn(u64) -> MemberReport,
    acknowledged: impl Fn(u64) -> u64,
) -> (Bench, TestLeader) {
    let (bench, mut leader) = started();
    for second in 0..15 {
        leader.advance_ms(1_000);
        send_report(&mut leader, "b", own(second));
        send_report(&mut leader, "c", standby("c", 2, 500));
        acknowledge(&bench, &mut leader, acknowledged(second));
    }
    (bench, leader)
}

#[test]
fn an_impersonated_member_leaves_the_synchronous_standbys_until_it_streams() {
    for own in [disconnected(500), report("b", MemberCondition::Down)] {
        let (bench, mut leader) = compare(|_| own.clone(), |second| 600 + second);
        let proposal = leader.plan(&bench).proposal;
        let Some(Change::BeginSyncChange { to, .. }) = proposal else { panic!("{proposal:?}") };
        assert_eq!(to.members, names("c"));
        send_report(&mut leader, "b", standby("b", 2, 700));
        assert!(!leader.observed.impostors.impersonates(&m("b")));
    }
}

#[test]
fn walreceiver_denied_its_slot_does_not_hide_an_impostor() {
    let own = |second: u64| {
        if second.is_multiple_of(2) { standby("b", 2, 500) } else { disconnected(500) }
    };
    let (_, leader) = compare(own, |second| 600 + second);
    assert!(leader.observed.impostors.persists(&m("b"), leader.now));
}

#[test]
fn intermittent_status_query_does_not_hide_an_impostor() {
    let (bench, mut leader) = started();
    for second in 0..15 {
        leader.advance_ms(1_000);
        send_report(&mut leader, "b", disconnected(500));
        match second % 3 {
            0 => send_report(&mut leader, "a", without_status(primary("a", 2, "b c", None))),
            _ => acknowledge(&bench, &mut leader, 600 + second),
        }
    }
    assert!(leader.observed.impostors.persists(&m("b"), leader.now));
}

#[test]
fn ordinary_lsn_mismatches_are_not_impersonation() {
    let advancing = |second: u64| 600 + second;
    for (what, (_, leader)) in [
        ("a walsender outlives its standby", compare(|_| disconnected(500), |_| 600)),
        ("the standby streams an older timeline", compare(|s| disconnected(550 + s), advancing)),
        ("the standby is starting", compare(|_| report("b", MemberCondition::Starting), advancing)),
        (
            "the standby cannot be observed",
            compare(|_| report("b", MemberCondition::Unknown), advancing),
        ),
        (
            "the standby has just reconnected",
            compare(|s| if s < 11 { standby("b", 2, 500) } else { disconnected(500) }, advancing),
        ),
    ] {
        assert!(!leader.observed.impostors.impersonates(&m("b")), "{what}");
    }
}

/// Starts a leader that knows only the replicated state.
fn next_leader(bench: &Bench) -> TestLeader {
    let mut leader = TestLeader::new();
    leader.observed.level = FeatureLevel::FOURTH;
    leader.observed.flushed.note_recorded(&bench.control, &cluster(), false);
    leader.observed.observe_state(bench.state(), leader.now);
    leader
}

fn due_record(bench: &Bench, leader: &TestLeader) -> Option<Change> {
    let record = leader.observed.unrecorded_flushes(&bench.control, &cluster(), leader.now)?;
    Some(Change::RecordFlushed { clusters: [(cluster(), record)].into() })
}

fn report_commits(bench: &Bench, leader: &mut TestLeader, lsn: u64, commits: CommitEvidence) {
    let mut report = primary("a", 2, "b c", Some(&bench.state().syncs));
    let MemberCondition::Primary(view) = &mut report.condition else {
        panic!("expected a primary's report")
    };
    (view.flushed, view.commits) = (Some(Lsn(lsn)), commits);
    send_report(leader, "a", report);
}

/// Loses the primary and the leader after an impostor has acknowledged LSN 900 in place of `b`.
/// Also returns the command that recorded it.
fn failed_with_leader() -> (Bench, TestLeader, Change) {
    let mut bench = Bench::active("a b c", 1);
    let mut leader = next_leader(&bench);
    let commits =
        CommitEvidence { impersonated: [(m("b"), Lsn(900))].into(), ..Default::default() };
    report_commits(&bench, &mut leader, 900, commits);
    let record = due_record(&bench, &leader).unwrap();
    assert!(leader.observed.has_unrecorded_impostor(None));
    bench.ok(record.clone());
    assert!(!leader.observed.has_unrecorded_impostor(bench.control.flushed_lsns(&cluster())));
    bench.close(CloseReason::Crashed, true);
    let mut leader = next_leader(&bench);
    leader.advance_ms(10_000);
    send_report(&mut leader, "b", sealed_report(&sealed("b", 3, 2, 600)));
    send_report(&mut leader, "c", sealed_report(&sealed("c", 3, 2, 500)));
    (bench, leader, record)
}

#[test]
fn recorded_lsn_binds_the_next_leader() {
    let (mut bench, mut leader, _) = failed_with_leader();
    assert_eq!(leader.plan(&bench).proposal, None);
    let evidence = vec![sealed("b", 3, 2, 600), sealed("c", 3, 2, 500)];
    let reply = bench.run(grant(&bench, "b", evidence, any(3, 1, "c")));
    assert!(matches!(reply, CommandReply::Rejected(r) if r.rule().name == "takeover.evidence"));
    send_report(&mut leader, "a", sealed_report(&holder("a", 3, 2, 900, 2)));
    assert_eq!(grantee(leader.plan(&bench).proposal), "a");
}

#[test]
fn forced_failover_voids_the_recorded_lsn() {
    let (mut bench, mut leader, record) = failed_with_leader();
    bench.control.level = FeatureLevel::FOURTH;
    bench.force_failover(Some("b"));
    bench.ok(leader.plan(&bench).proposal.unwrap());
    assert_eq!(bench.run(record), CommandReply::Nothing, "a late record is ignored");
    assert!(bench.control.flushed_lsns(&cluster()).unwrap().keys().eq(&names("a c")));
    assert!(bench.state().unwitnessed_epochs.contains(&Epoch(2)));
}

#[test]
fn lsns_are_recorded_only_for_client_writes_and_change_no_cluster() {
    let mut bench = Bench::active("a b c", 1);
    let (mut leader, before) = (next_leader(&bench), bench.control.clone());
    for (lsn, client_lsn, is_due) in [(500, 500, true), (600, 500, false), (700, 700, true)] {
        let commits = CommitEvidence { client_lsn: Some(Lsn(client_lsn)), ..Default::default() };
        report_commits(&bench, &mut leader, lsn, commits);
        assert_eq!(due_record(&bench, &leader).map(|record| bench.ok(record)).is_some(), is_due);
    }
    send_report(&mut leader, "b", standby("b", 2, 800));
    bench.ok(due_record(&bench, &leader).expect("a late standby has the commit now"));
    send_report(&mut leader, "b", standby("b", 2, 900));
    assert_eq!(due_record(&bench, &leader), None);
    let last = MemberReport::clone(&leader.observed.members[&m("a")].report);
    send_report(&mut leader, "a", crate::fixture::without_status(last));
    assert!(due_record(&bench, &leader).is_some(), "its status query fails, but it may commit");
    leader.advance_ms(10_000);
    assert!(due_record(&bench, &leader).is_some(), "an unreachable primary may be busy");
    leader.observed.level = FeatureLevel::THIRD;
    assert_eq!(due_record(&bench, &leader), None);
    assert!(bench.control.changed_since(&before).is_empty(), "agents would be woken");
}

/// Returns the command that opens or closes the gap, if it is due.
fn gap_change(bench: &Bench, leader: &TestLeader, has_gap: bool) -> Option<Change> {
    let record = leader.observed.gap_record(&bench.control, &cluster(), has_gap, leader.now)?;
    Some(Change::RecordFlushed { clusters: [(cluster(), record)].into() })
}

fn restarted(sealed: &SealedState) -> MemberReport {
    MemberReport { continuity: DataContinuity::Restarted, ..sealed_report(sealed) }
}

/// Loses the primary `a` during a gap, in which only `b` acknowledged commits.
fn failed_during_gap() -> (Bench, TestLeader) {
    let mut bench = Bench::active("a b c", 1);
    bench.control.level = FeatureLevel::FOURTH;
    bench.ok(change_sync(&bench, 1, "b"));
    bench.ok(finish_sync(&bench));
    let mut leader = next_leader(&bench);
    report_commits(&bench, &mut leader, 300, CommitEvidence::default());
    bench.ok(gap_change(&bench, &leader, true).unwrap());
    bench.control = serde_json::from_str(&serde_json::to_string(&bench.control).unwrap()).unwrap();
    bench.close(CloseReason::Crashed, true);
    let mut leader = next_leader(&bench);
    leader.advance_ms(10_000);
    send_report(&mut leader, "c", restarted(&sealed("c", 3, 2, 550)));
    (bench, leader)
}

#[test]
fn majority_is_bare_if_one_revert_can_undo_it() {
    let cases = [(1, 0), (2, 0), (3, 0), (3, 1), (4, 1), (5, 1), (5, 2)];
    let bare = cases.into_iter().filter(|(voters, absent)| is_bare_majority(*voters, *absent));
    assert_eq!(Vec::from_iter(bare), [(1, 0), (3, 1), (5, 2)]);
}

#[test]
fn voters_that_missed_rounds_are_doubted_and_all_are_if_the_rest_is_no_majority() {
    let all = Some(&[0, 1, 2][..]);
    for (voters, rounds, doubted) in [
        (3, &[Some(100), Some(97)][..], Some(&[][..])),
        (3, &[Some(100), Some(96)], all),
        (3, &[Some(100), Some(80), Some(99)], Some(&[1])),
        (3, &[Some(100), Some(80), Some(80)], all),
        (3, &[Some(100), None], Some(&[])),
        (3, &[Some(100)], None),
        (2, &[Some(100), Some(100), Some(200)], Some(&[])),
        (5, &[Some(100), Some(100), Some(80)], Some(&[0, 1, 2, 3, 4])),
        (1, &[Some(100)], Some(&[0])),
    ] {
        let found = doubted_voters(&(0..voters).collect(), &(0..).zip(rounds.to_vec()).collect());
        assert_eq!(found.map(Vec::from_iter).as_deref(), doubted, "{rounds:?} of {voters}");
    }
}

#[test]
fn restarted_member_waits_until_the_raft_log_is_checked_and_for_a_gap_from_that_check() {
    let mut bench = Bench::active("a b", 1);
    bench.control.level = FeatureLevel::FOURTH;
    bench.close(CloseReason::Crashed, true);
    let is_granted = |bench: &Bench, may_lack_records| {
        let mut leader = next_leader(bench);
        leader.observed.flushed.note_recorded(&bench.control, &cluster(), may_lack_records);
        leader.advance_ms(10_000);
        send_report(&mut leader, "b", restarted(&sealed("b", 3, 2, 600)));
        leader.plan(bench).proposal.is_some()
    };
    assert!(!is_granted(&bench, true));
    assert!(is_granted(&bench, false));
    let clusters = [(cluster(), FlushRecord::opening_gap(Epoch(2)))].into();
    bench.ok(Change::RecordFlushed { clusters });
    assert!(!is_granted(&bench, false));
}

#[test]
fn restarted_member_is_not_the_only_witness_during_a_gap() {
    let (a, b) = (holder("a", 3, 2, 900, 2), sealed("b", 3, 2, 600));
    for (first, second) in [(&a, &b), (&b, &a)] {
        let (bench, mut leader) = failed_during_gap();
        send_report(&mut leader, first.member.as_str(), sealed_report(first));
        assert_eq!(grantee(leader.plan(&bench).proposal), first.member.as_str(), "it kept running");
        send_report(&mut leader, first.member.as_str(), restarted(first));
        let plan = leader.plan(&bench);
        assert_eq!(plan.proposal, None);
        let text = format!("{} has restarted, and only {} can", first.member, second.member);
        assert!(plan.findings.iter().any(|f| f.to_string().contains(&text)), "{:?}", plan.findings);
        send_report(&mut leader, second.member.as_str(), restarted(second));
        assert_eq!(grantee(leader.plan(&bench).proposal), "a");
    }
}

#[test]
fn fitter_restarted_member_is_not_promoted_without_the_old_primarys_wal() {
    let (bench, mut leader) = failed_during_gap();
    leader.observed.failed_promotions.insert(m("a"), leader.now);
    send_report(&mut leader, "a", restarted(&holder("a", 3, 2, 900, 2)));
    send_report(&mut leader, "b", restarted(&sealed("b", 3, 2, 600)));
    assert_eq!(grantee(leader.plan(&bench).proposal), "a");
}

#[test]
fn restarted_member_counts_if_nobody_can_know_better_or_the_operator_says_so() {
    let (mut bench, mut leader) = failed_during_gap();
    send_report(&mut leader, "b", restarted(&sealed("b", 3, 2, 600)));
    let starting = report("a", MemberCondition::Starting);
    send_report(&mut leader, "a", starting.clone());
    assert_eq!(leader.plan(&bench).proposal, None);
    let rewound = MemberReport { continuity: DataContinuity::Incomplete, ..starting.clone() };
    send_report(&mut leader, "a", rewound);
    assert_eq!(grantee(leader.plan(&bench).proposal), "b");
    send_report(&mut leader, "a", starting);
    bench.force_failover(None);
    assert_eq!(grantee(leader.plan(&bench).proposal), "b");
}

#[test]
fn gap_changes_only_under_a_running_primary_and_outlasts_a_restarted_standby() {
    let mut bench = Bench::active("a b c", 1);
    let mut leader = next_leader(&bench);
    report_commits(&bench, &mut leader, 300, CommitEvidence::default());
    assert_eq!(gap_change(&bench, &leader, true), None, "an older controller would ignore it");
    bench.control.level = FeatureLevel::FOURTH;
    assert_eq!(gap_change(&bench, &next_leader(&bench), true), None, "the primary may be down");
    bench.ok(gap_change(&bench, &leader, true).unwrap());
    assert_eq!(gap_change(&bench, &leader, true), None);
    send_report(&mut leader, "c", standby("c", 2, 300));
    let behind = MemberReport { continuity: DataContinuity::Restarted, ..standby("b", 2, 200) };
    send_report(&mut leader, "b", behind);
    assert_eq!(gap_change(&bench, &leader, false), None);
    send_report(&mut leader, "b", standby("b", 2, 300));
    bench.ok(gap_change(&bench, &leader, false).unwrap());
    assert!(!next_leader(&bench).observed.flushed.has_gap());
}

#[test]
fn restarted_member_that_is_long_behind_another_is_not_trusted() {
    for (own_ms, is_trusted) in [(99_000, true), (60_000, false)] {
        let mut bench = Bench::active("a b c", 1);
        bench.close(CloseReason::Crashed, true);
        let mut leader = next_leader(&bench);
        leader.advance_ms(10_000);
        for (name, lsn, written_ms) in [("b", 500, own_ms), ("c", 600, 100_000)] {
            let wal_time = Some(WallMillis(written_ms));
            let report = MemberReport { wal_time, ..restarted(&sealed(name, 3, 2, lsn)) };
            send_report(&mut leader, name, report);
        }
        assert_eq!(leader.plan(&bench).proposal.is_some(), is_trusted, "{own_ms:?}");
    }
}

#[test]
fn epoch_is_unwitnessed_unless_its_standbys_formed_the_read_quorum() {
    let (a, b, c) = (holder("a", 3, 2, 600, 2), sealed("b", 3, 2, 600), sealed("c", 3, 2, 500));
    for (level, evidence, is_unwitnessed) in [
        (FeatureLevel::FOURTH, vec![b, c.clone()], false),
        (FeatureLevel::FOURTH, vec![a.clone(), c.clone()], true),
        (FeatureLevel::THIRD, vec![a, c], false),
    ] {
        let mut bench = Bench::active("a b c", 1);
        bench.control.level = level;
        bench.close(CloseReason::Crashed, true);
        let chosen = evidence[0].member.clone();
        bench.ok(grant(&bench, chosen.as_str(), evidence, any(3, 1, "c")));
        assert_eq!(bench.state().unwitnessed_epochs.contains(&Epoch(2)), is_unwitnessed);
        bench.ok(crate::fixture::promotion(&bench, 600));
        bench.close(CloseReason::Crashed, true);
        bench.ok(grant(&bench, "c", vec![sealed("c", 4, 3, 700)], any(4, 1, "b")));
        let is_listed = bench.state().unwitnessed_epochs.contains(&Epoch(2));
        assert_eq!(is_listed, is_unwitnessed, "a later grant does not judge it again");
    }
}

/// The Raft log may have been reverted with `b`, so `a` may not be the last primary.
#[test]
fn restarted_primary_waits_to_be_compared_and_is_in_doubt_after_any_revert() {
    for (b_ms, is_granted) in [(100_000, true), (60_000, false)] {
        let mut bench = Bench::active("a b c", 1);
        bench.close(CloseReason::Crashed, true);
        let mut leader = next_leader(&bench);
        let written =
            |sealed, ms| MemberReport { wal_time: Some(WallMillis(ms)), ..restarted(&sealed) };
        send_report(&mut leader, "a", written(holder("a", 3, 2, 600, 2), 100_000));
        assert_eq!(leader.plan(&bench).proposal, None, "b has not reported yet");
        leader.advance_ms(3000);
        send_report(&mut leader, "a", written(holder("a", 3, 2, 600, 2), 100_000));
        send_report(&mut leader, "b", report("b", MemberCondition::Starting));
        assert_eq!(leader.plan(&bench).proposal, None, "b is starting");
        let mut later = leader.clone();
        later.advance_ms(8000);
        send_report(&mut later, "a", written(holder("a", 3, 2, 600, 2), 100_000));
        send_report(&mut later, "b", report("b", MemberCondition::Starting));
        assert_eq!(grantee(later.plan(&bench).proposal), "a", "b takes too long");
        send_report(&mut leader, "b", written(sealed("b", 3, 2, 500), b_ms));
        assert_eq!(leader.plan(&bench).proposal.is_some(), is_granted);
    }
}
