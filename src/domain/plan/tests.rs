//! Tests of the planner's proposals for bootstrap, failover and synchronous standby changes.

use quorate_types::{Epoch, WallMillis};

use super::{FAILED_PROMOTION_TTL, FIRST_SYNC_TIMEOUT, PROMOTION_DEADLINE};
use crate::fixture::{
    Bench, SYSTEM, TERM, TestLeader, WALL, any, grant, guard, holder, m, numbered, primary,
    promotion, report, rules, sealed, sealed_report, spec, standby,
};
use crate::state::command::{Change, GrantBasis};
use crate::state::observation::{DataDirState, MemberCondition, MemberReport, PromotionProgress};
use crate::state::{CloseReason, SynchronousMode};

const QUORUM: SynchronousMode = SynchronousMode::Quorum;

/// Builds the report of a member that was primary in `epoch` and whose PostgreSQL processes are
/// proven to have exited.
pub fn ended_report(name: &str, epoch: u64, crashed: bool) -> MemberReport {
    let mut report = report(name, MemberCondition::Down);
    report.ended = Epoch(epoch);
    report.emptied = vec![guard(name.as_bytes()[0])];
    report.guard = None;
    report.crashed = crashed;
    report
}

pub fn grantee(change: Option<Change>) -> String {
    match change {
        Some(Change::Grant(grant)) => grant.member.to_string(),
        other => format!("{other:?}"),
    }
}

/// Builds a healthy cluster that is active in epoch 2: all members report and the primary renews
/// its lease.
pub fn healthy_cluster(list: &str, w: u32) -> (Bench, TestLeader) {
    let bench = Bench::active(list, w);
    let mut leader = TestLeader::new();
    leader.observed.observe_state(bench.state(), leader.now);
    report_healthy(&bench, &mut leader, list);
    (bench, leader)
}

pub fn report_healthy(bench: &Bench, leader: &mut TestLeader, list: &str) {
    let (first, others) = list.split_once(' ').unwrap_or((list, ""));
    leader.renewed(bench.state().epoch.0);
    leader.receive(first, primary(first, 2, others, Some(&bench.state().syncs)));
    for other in others.split_whitespace() {
        leader.receive(other, standby(other, 2, 500));
    }
}

/// Builds a cluster whose primary has provably crashed, before any standby has stopped streaming
/// for the failover.
fn crashed_cluster(list: &str, w: u32) -> (Bench, TestLeader) {
    let (mut bench, mut leader) = healthy_cluster(list, w);
    let first = list.split_whitespace().next().unwrap();
    leader.receive(first, ended_report(first, 2, true));
    let change = leader.plan(&bench).proposal;
    bench.ok(change.unwrap());
    (bench, leader)
}

#[test]
fn bootstrap_starts_only_when_all_members_are_empty() {
    let bench = Bench::registered("a b c", QUORUM, 1);
    let mut leader = TestLeader::new();
    let empty =
        |name| MemberReport { data: DataDirState::Empty, ..report(name, MemberCondition::Down) };
    let plan = leader.plan(&bench);
    assert_eq!(plan.proposal, None);
    assert!(rules(&plan).contains(&"bootstrap.all-members"));
    leader.receive("a", empty("a")).receive("b", empty("b"));
    assert_eq!(leader.plan(&bench).proposal, None, "c has not reported");
    for data in [
        DataDirState::Unknown,
        DataDirState::Incomplete,
        DataDirState::Present { system_id: SYSTEM },
    ] {
        leader.receive("c", MemberReport { data, ..empty("c") });
        assert_eq!(leader.plan(&bench).proposal, None);
    }
    assert!(rules(&leader.plan(&bench)).contains(&"data.no-bootstrap-beside"));
    leader.receive("c", empty("c"));
    let begin = Some(Change::BeginBootstrap { member: m("a") });
    assert_eq!(leader.plan(&bench).proposal, begin);
    leader.advance_ms(2_001);
    assert_eq!(leader.plan(&bench).proposal, None, "the reports are stale");
}

#[test]
fn bootstrap_waits_until_every_member_has_the_locale() {
    use crate::spec::initdb::{InitdbOptions, InitdbSupport};
    let with_locale = |locale: &str| InitdbOptions { locale: locale.into(), ..Default::default() };
    let choose = |bench: &Bench, locale| {
        let mut spec = bench.state().spec.clone();
        spec.initdb = with_locale(locale);
        Change::UpdateSpec { expect_revision: bench.state().spec_revision, spec, by: "t".into() }
    };
    let checked = |name, locale, problem: Option<&str>| {
        let mut report = report(name, MemberCondition::Down);
        let (options, problem) = (with_locale(locale), problem.map(str::to_owned));
        report.settings.initdb = Some(InitdbSupport { options, problem });
        MemberReport { data: DataDirState::Empty, ..report }
    };
    let mut bench = Bench::registered("a b c", QUORUM, 1);
    bench.ok(choose(&bench, "de_DE"));
    let mut leader = TestLeader::new();
    leader.receive("a", checked("a", "de_DE", None)).receive("b", checked("b", "de_DE", None));
    for (report, rule) in [
        (checked("c", "fr_FR", None), "bootstrap.all-members"),
        (checked("c", "de_DE", Some("not installed")), "bootstrap.locale"),
    ] {
        let plan = leader.receive("c", report).plan(&bench);
        assert_eq!(plan.proposal, None);
        assert!(rules(&plan).contains(&rule), "{:?}", rules(&plan));
    }
    let begin = leader.receive("c", checked("c", "de_DE", None)).plan(&bench).proposal;
    assert_eq!(begin, Some(Change::BeginBootstrap { member: m("a") }));
    bench.ok(begin.unwrap());
    let refusal = bench.rejected(choose(&bench, "C")).to_string();
    assert!(refusal.starts_with("initdb.locale cannot be changed"), "{refusal}");
}

#[test]
fn unreachable_bootstrap_member_is_awaited() {
    let mut bench = Bench::registered("a b c", QUORUM, 1);
    bench.ok(Change::BeginBootstrap { member: m("a") });
    let mut leader = TestLeader::new();
    for _ in 0..10 {
        leader.advance_ms(60_000);
        assert_eq!(leader.plan(&bench).proposal, None);
    }
    leader.receive("a", report("a", MemberCondition::Down));
    assert_eq!(leader.plan(&bench).proposal, None, "a has not finished the bootstrap");
    leader.receive("a", ended_report("a", 1, false));
    assert!(matches!(leader.plan(&bench).proposal, Some(Change::FinishBootstrap { .. })));
}

#[test]
fn first_epoch_is_granted_to_bootstrap_member() {
    let bench = Bench::initial("a b c", QUORUM, 1);
    let mut leader = TestLeader::new();
    leader.receive("a", sealed_report(&holder("a", 2, 1, 100, 1)));
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else {
        panic!("expected a grant")
    };
    assert_eq!((grant.member, grant.basis), (m("a"), GrantBasis::Stopped));
    assert_eq!(
        grant.sync,
        numbered(&bench, any(2, 1, "b c")),
        "with no standby available, all eligible members are listed"
    );
}

#[test]
fn healthy_cluster_needs_no_change() {
    for (list, w) in [("a", 1), ("a b", 1), ("a b c", 1), ("a b c", 2), ("a b c d e", 2)] {
        let (bench, mut leader) = healthy_cluster(list, w);
        for _ in 0..100 {
            leader.advance_ms(500);
            report_healthy(&bench, &mut leader, list);
            let plan = leader.plan(&bench);
            assert_eq!(plan.proposal, None, "{list}: {:?}", plan.findings);
            assert_eq!(rules(&plan), ["settled"], "{list}");
        }
    }
}

#[test]
fn proven_stop_closes_epoch_without_lease_wait() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    leader.receive("a", ended_report("a", 2, true));
    let change = leader.plan(&bench).proposal.unwrap();
    let want =
        Change::Close { expect_epoch: Epoch(2), reason: CloseReason::Crashed, stopped: true };
    assert_eq!(change, want);
    bench.ok(change);
    leader.receive("b", sealed_report(&sealed("b", 3, 2, 500)));
    assert_eq!(rules(&leader.plan(&bench)), ["takeover.read-quorum"]);
    leader.receive("c", sealed_report(&sealed("c", 3, 2, 400)));
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else {
        panic!("expected a grant")
    };
    assert_eq!((grant.member.clone(), grant.basis), (m("b"), GrantBasis::Stopped));
    assert_eq!(grant.sync, numbered(&bench, any(3, 1, "c")));
    bench.ok(Change::Grant(grant));
}

#[test]
fn only_the_granted_guard_proves_a_stop() {
    let (bench, mut leader) = healthy_cluster("a b c", 1);
    let mut clone = ended_report("a", 2, true);
    clone.emptied = vec![guard(9)];
    leader.receive("a", clone.clone());
    assert_eq!(leader.plan(&bench).proposal, None);
    clone.emptied = vec![guard(b'a')];
    clone.ended = Epoch(1);
    leader.receive("a", clone);
    assert_eq!(leader.plan(&bench).proposal, None, "the stop of an older epoch proves nothing");
}

#[test]
fn failover_of_unreachable_primary_waits_for_lease_expiry() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    leader.advance_ms(2_199);
    leader.receive("b", standby("b", 2, 500)).receive("c", standby("c", 2, 500));
    assert_eq!(leader.plan(&bench).proposal, None);
    leader.advance_ms(1);
    let change = leader.plan(&bench).proposal.unwrap();
    let want =
        Change::Close { expect_epoch: Epoch(2), reason: CloseReason::LeaseLost, stopped: false };
    assert_eq!(change, want);
    bench.ok(change);
    for left in [860, 100, 0] {
        leader.now = leader.ledger.expires(&crate::fixture::cluster(), Epoch(2), &timing());
        leader.now = quorate_types::BootTime::from_nanos(leader.now.as_nanos() - left * 1_000_000);
        leader.receive("b", sealed_report(&sealed("b", 3, 2, 500)));
        leader.receive("c", sealed_report(&sealed("c", 3, 2, 500)));
        let plan = leader.plan(&bench);
        if left > 0 {
            assert_eq!(plan.proposal, None, "{left} ms before the lease expires");
            assert!(rules(&plan).contains(&"takeover.expiry"));
        } else {
            let Some(Change::Grant(grant)) = plan.proposal else { panic!("expected a grant") };
            assert_eq!(grant.basis, GrantBasis::Expired { term: TERM });
        }
    }
}

fn timing() -> crate::protocol::lease::LeaseTiming {
    crate::protocol::lease::LeaseTiming::default()
}

#[test]
fn suspected_primary_keeps_epoch_without_read_quorum() {
    // (members, W, standbys that still report, whether the epoch is closed), all with `ANY W` of
    // the standbys.
    let table = [
        ("a b c", 1, "", false),
        ("a b c", 1, "b", false),
        ("a b c", 1, "b c", true),
        ("a b c", 2, "c", true),
        ("a b", 1, "b", true),
        ("a b c d e", 2, "b c", false),
        ("a b c d e", 2, "b c d", true),
    ];
    for (list, w, reporting, closes) in table {
        let (bench, mut leader) = healthy_cluster(list, w);
        leader.advance_ms(2_500);
        for name in reporting.split_whitespace() {
            leader.receive(name, standby(name, 2, 500));
        }
        let plan = leader.plan(&bench);
        assert_eq!(plan.proposal.is_some(), closes, "{list}, W = {w}, reporting: {reporting:?}");
        assert!(rules(&plan).contains(&"takeover.lease-lost"));
        assert_eq!(rules(&plan).contains(&"takeover.likely-quorum"), !closes);
    }
}

#[test]
fn abandoned_epoch_is_closed_without_a_quorum() {
    for (ended, closes) in [(1, false), (2, true)] {
        let (bench, mut leader) = healthy_cluster("a b c", 1);
        leader.advance_ms(2_500);
        // The end of the epoch is recorded but not proven, because the guard is unknown.
        let mut report = standby("a", 1, 500);
        (report.condition, report.ended) = (MemberCondition::Down, Epoch(ended));
        leader.receive("a", report).receive("b", standby("b", 2, 500));
        let plan = leader.plan(&bench);
        match plan.proposal {
            Some(Change::Close { reason, stopped, .. }) if closes => {
                assert_eq!((reason, stopped), (CloseReason::LeaseLost, false));
            }
            None if !closes => {}
            other => panic!("{ended}: {other:?}"),
        }
    }
}

#[test]
fn new_leader_waits_a_full_lease_period() {
    let (mut bench, _) = healthy_cluster("a b c", 1);
    let mut new = TestLeader::new();
    new.receive("b", standby("b", 2, 500)).receive("c", standby("c", 2, 500));
    assert_eq!(new.plan(&bench).proposal, None, "a new leader does not suspect the primary yet");
    bench.close(CloseReason::LeaseLost, false);
    new.receive("b", sealed_report(&sealed("b", 3, 2, 500)));
    new.receive("c", sealed_report(&sealed("c", 3, 2, 500)));
    assert_eq!(rules(&new.plan(&bench)).last(), Some(&"takeover.expiry"));
    new.advance_ms(3_060);
    new.receive("b", sealed_report(&sealed("b", 3, 2, 500)));
    new.receive("c", sealed_report(&sealed("c", 3, 2, 500)));
    assert_eq!(new.plan(&bench).proposal, None, "0.6 ms of the lease wait remain");
    new.advance_ms(1);
    assert_eq!(grantee(new.plan(&bench).proposal), "b");
}

#[test]
fn promotion_is_recorded_and_activation_waits_for_the_barrier() {
    let (mut bench, mut leader) = crashed_cluster("a b c", 1);
    let two = vec![sealed("b", 3, 2, 500), sealed("c", 3, 2, 500)];
    let change = grant(&bench, "b", two, any(3, 1, "c"));
    bench.ok(change);
    let mut view = primary("b", 3, "c", None);
    if let MemberCondition::Primary(p) = &mut view.condition {
        p.progress = PromotionProgress::Accepted;
    }
    leader.receive("b", view);
    assert_eq!(leader.plan(&bench).proposal, None);
    leader.receive("b", primary("b", 3, "c", None));
    let change = leader.plan(&bench).proposal.unwrap();
    assert!(matches!(change, Change::RecordPromotion { .. }));
    bench.ok(change);
    assert_eq!(leader.plan(&bench).proposal, None, "the barrier has not passed yet");
    let only_new = &bench.state().syncs[1..];
    leader.receive("b", primary("b", 3, "c", Some(only_new)));
    assert_eq!(
        leader.plan(&bench).proposal,
        None,
        "the barrier passed under other synchronous configurations"
    );
    let now = bench.state().syncs.clone();
    let mut other = primary("b", 3, "c", Some(&now));
    other.guard = Some(guard(9));
    leader.receive("b", other);
    assert_eq!(leader.plan(&bench).proposal, None, "the report is from another guard instance");
    leader.receive("b", primary("b", 3, "c", Some(&now)));
    let change = leader.plan(&bench).proposal.unwrap();
    assert!(matches!(change, Change::Activate { .. }));
    bench.ok(change);
}

#[test]
fn blocked_barrier_adds_available_standbys() {
    let (mut bench, mut leader) = crashed_cluster("a b c", 1);
    let two = vec![sealed("b", 3, 2, 500), sealed("c", 3, 2, 500)];
    let change = grant(&bench, "b", two, any(3, 1, "c"));
    bench.ok(change);
    let change = promotion(&bench, 600);
    bench.ok(change);
    // c dies; a comes back and streams.
    leader.receive("b", primary("b", 3, "a", None)).receive("a", standby("a", 3, 600));
    assert_eq!(
        leader.plan(&bench).proposal,
        None,
        "the original synchronous standbys may still connect"
    );
    leader.advance_ms(FIRST_SYNC_TIMEOUT.as_millis() as u64);
    leader.renewed(3);
    leader.receive("b", primary("b", 3, "a", None)).receive("a", standby("a", 3, 600));
    match leader.plan(&bench).proposal {
        Some(Change::BeginSyncChange { to, .. }) => {
            assert_eq!(to.members, any(3, 1, "a c").members)
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_barrier_without_synchronous_standbys_gets_the_whole_timeout() {
    let mut bench = Bench::initial("a b c", SynchronousMode::Async, 1);
    let state = bench.control.clusters.get_mut(&crate::fixture::cluster()).unwrap();
    state.spec.max_lag_bytes = Some(1 << 20);
    let mut leader = TestLeader::new();
    bench.ok(grant(&bench, "a", vec![holder("a", 2, 1, 100, 1)], any(2, 0, "")));
    leader.observed.observe_state(bench.state(), leader.now);
    leader.advance_ms(PROMOTION_DEADLINE.as_millis() as u64);
    bench.ok(promotion(&bench, 200));
    for is_overdue in [false, true] {
        leader.renewed(2);
        leader.receive("a", primary("a", 2, "b c", None));
        leader.receive("b", standby("b", 2, 300)).receive("c", standby("c", 2, 300));
        let proposal = leader.plan(&bench).proposal;
        assert_eq!(matches!(proposal, Some(Change::Close { .. })), is_overdue, "{proposal:?}");
        leader.advance_ms(PROMOTION_DEADLINE.as_millis() as u64);
    }
}

#[test]
fn stuck_promotion_times_out() {
    let (mut bench, mut leader) = crashed_cluster("a b c", 2);
    let change = grant(&bench, "b", vec![sealed("b", 3, 2, 500)], any(3, 2, "a c"));
    bench.ok(change);
    leader.plan(&bench);
    leader.advance_ms(PROMOTION_DEADLINE.as_millis() as u64);
    leader.renewed(3);
    leader.receive("c", standby("c", 2, 500)).receive("a", standby("a", 2, 500));
    match leader.plan(&bench).proposal {
        Some(Change::Close { reason: CloseReason::GivenUp, stopped: false, .. }) => {}
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_failed_promotion_lowers_the_rank_until_the_failover_is_over() {
    for reason in [CloseReason::GivenUp, CloseReason::Crashed, CloseReason::LeaseLost] {
        let (mut bench, mut leader) = crashed_cluster("a b c d", 2);
        let three: Vec<_> = ["b", "c", "d"].map(|n| sealed(n, 3, 2, 500)).to_vec();
        let change = grant(&bench, "b", three, any(3, 2, "c d"));
        bench.ok(change);
        leader.plan(&bench);
        bench.close(reason, reason != CloseReason::LeaseLost);
        leader.advance_ms(4_000);
        let send_reports = |leader: &mut TestLeader| {
            leader.receive("b", sealed_report(&holder("b", 4, 2, 500, 3)));
            leader.receive("c", sealed_report(&sealed("c", 4, 2, 500)));
            leader.receive("d", sealed_report(&sealed("d", 4, 2, 500)));
        };
        leader.plan(&bench);
        send_reports(&mut leader);
        assert_eq!(grantee(leader.plan(&bench).proposal), "c", "{reason:?}");
        leader.advance_ms(FAILED_PROMOTION_TTL.as_millis() as u64);
        send_reports(&mut leader);
        assert_eq!(grantee(leader.plan(&bench).proposal), "c", "{reason:?}");
        // With no other candidate, it is retried immediately.
        leader.observed.failed_promotions.insert(m("b"), leader.now);
        leader.advance_ms(3_000);
        leader.receive("b", sealed_report(&holder("b", 4, 2, 500, 3)));
        assert_eq!(grantee(leader.plan(&bench).proposal), "b", "{reason:?}");
    }
}

#[test]
fn repeated_crashes_stop_failovers() {
    let (mut bench, mut leader) = crashed_cluster("a b c", 1);
    for _ in 0..3 {
        let epoch = bench.state().epoch.0;
        let change = grant(
            &bench,
            "a",
            vec![holder("a", epoch + 1, 2, 500, epoch)],
            any(epoch + 1, 1, "b c"),
        );
        bench.ok(change);
        let steps = promotion(&bench, 600 + epoch);
        bench.ok(steps);
        let steps = crate::fixture::activation(&bench);
        bench.ok(steps);
        bench.close(CloseReason::Crashed, true);
    }
    let next = bench.state().epoch.0 + 1;
    let send_reports = |leader: &mut TestLeader| {
        leader.receive("b", sealed_report(&sealed("b", next, 2, 500)));
        leader.receive("c", sealed_report(&sealed("c", next, 2, 500)));
    };
    send_reports(&mut leader);
    assert_eq!(rules(&leader.plan(&bench)), ["takeover.crash-bound"]);
    // The crashed member itself may return.
    leader.receive("a", sealed_report(&holder("a", next, next - 1, 900, next - 1)));
    assert_eq!(grantee(leader.plan(&bench).proposal), "a");
    // If it stays down, other members become candidates after the crash window.
    leader.observed.members.remove(&m("a"));
    bench.wall = WallMillis(WALL.0 + 600_000);
    assert_eq!(grantee(leader.plan(&bench).proposal), "b");
    // A crash that a wrong clock dated in the future does not block the failover.
    bench.wall = WallMillis(WALL.0 - 1);
    assert_eq!(grantee(leader.plan(&bench).proposal), "b");
}

#[test]
fn sync_standbys_are_added_at_once_and_removed_after_a_delay() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    let wait = spec("a b c", SynchronousMode::Quorum, 1).shrink_after_ms;
    for step in 0..(wait / 500 + 1) {
        let proposal = leader.plan(&bench).proposal;
        assert_eq!(proposal.is_some(), step * 500 >= wait, "after {} ms", step * 500);
        leader.advance_ms(500);
        leader.renewed(2);
        leader.receive("a", primary("a", 2, "b", Some(&bench.state().syncs)));
        leader.receive("b", standby("b", 2, 500));
    }
    let change = leader.plan(&bench).proposal.unwrap();
    bench.ok(change);
    let both = bench.state().syncs.clone();
    assert_eq!(leader.plan(&bench).proposal, None, "the primary has not confirmed the change yet");
    leader.receive("a", primary("a", 2, "b", Some(&both)));
    let change = leader.plan(&bench).proposal.unwrap();
    assert!(matches!(change, Change::FinishSyncChange { .. }));
    bench.ok(change);
    // The last synchronous standby is never dropped; commits wait instead.
    leader.advance_ms(60_000);
    leader.renewed(2);
    leader.receive("a", primary("a", 2, "", Some(&bench.state().syncs)));
    let plan = leader.plan(&bench);
    assert!(rules(&plan).contains(&"sync.write-quorum"));
    let alarm = plan.proposal.unwrap();
    assert!(matches!(&alarm, Change::NoteHealth { alarms, .. } if alarms.len() == 1), "{alarm:?}");
    bench.ok(alarm);
    assert_eq!(leader.plan(&bench).proposal, None);
    // A clone that has not caught up does not count.
    let mut copy = standby("c", 2, 500);
    if let MemberCondition::Standby(view) = &mut copy.condition {
        view.counts = false;
    }
    leader.receive("a", primary("a", 2, "b c", Some(&bench.state().syncs)));
    leader.receive("b", standby("b", 2, 500)).receive("c", copy);
    let cleared = leader.plan(&bench).proposal.unwrap();
    assert!(
        matches!(&cleared, Change::NoteHealth { alarms, .. } if alarms.is_empty()),
        "{cleared:?}"
    );
    bench.ok(cleared);
    assert_eq!(leader.plan(&bench).proposal, None);
    leader.receive("c", standby("c", 2, 500));
    match leader.plan(&bench).proposal {
        Some(Change::BeginSyncChange { to, .. }) => {
            assert_eq!(to.members, any(2, 1, "b c").members)
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn alarm_survives_daemon_restart() {
    use crate::state::alarm::{Alarm, AlarmCode};
    let mut bench = Bench::active("a b c", 1);
    let mut leader = TestLeader::new();
    leader.renewed(2);
    leader.receive("a", primary("a", 2, "b c", Some(&bench.state().syncs)));
    leader.receive("c", standby("c", 2, 500));
    let report = |revision: u64, alarms: &[Alarm]| {
        let mut report = standby("b", 2, 500);
        (report.settings.revision, report.alarms) = (revision, alarms.to_vec());
        report
    };
    let notes_health = |change: &Option<Change>| matches!(change, Some(Change::NoteHealth { .. }));
    leader.receive("b", report(1, &[Alarm::new(AlarmCode::PendingRestart, "settings wait")]));
    let raised = leader.plan(&bench).proposal;
    assert!(notes_health(&raised), "{raised:?}");
    bench.ok(raised.unwrap());
    leader.receive("b", report(0, &[]));
    assert!(
        !notes_health(&leader.plan(&bench).proposal),
        "the restarted agent has not checked PostgreSQL yet"
    );
    leader.receive("b", report(1, &[]));
    assert!(notes_health(&leader.plan(&bench).proposal));
}
