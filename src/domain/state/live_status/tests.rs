//! Tests of the live status: primary, streaming standbys and blocked commits.

use quorate_types::{Epoch, Lsn};

use super::*;
use crate::fixture::{Bench, TestLeader, any, cluster, m, numbered, primary, report, standby};
use crate::state::command::Change;
use crate::state::observation::MemberReport;

/// A three-member cluster in epoch 2 with primary `a`, and a leader that was elected long ago.
struct Fixture {
    bench: Bench,
    leader: TestLeader,
}

impl Fixture {
    fn healthy() -> Self {
        let mut case = Self { bench: Bench::active("a b c", 1), leader: TestLeader::new() };
        case.leader.plan(&case.bench);
        case.advance_ms(10_000);
        case.leader.renewed(2);
        case.all_report(500);
        case
    }

    fn advance_ms(&mut self, ms: u64) {
        self.leader.advance_ms(ms);
    }

    /// Reports that the primary has written up to `lsn` and both standbys have acknowledged it.
    fn all_report(&mut self, lsn: u64) {
        self.report_primary(lsn, lsn);
        self.leader.receive("b", standby("b", 2, lsn));
        self.leader.receive("c", standby("c", 2, lsn));
    }

    /// Reports that the primary has written up to `lsn` and both standbys have acknowledged up to
    /// `confirmed`.
    fn report_primary(&mut self, lsn: u64, confirmed: u64) {
        let mut report: MemberReport = primary("a", 2, "b c", Some(&[]));
        let MemberCondition::Primary(view) = &mut report.condition else { panic!() };
        view.flushed = Some(Lsn(lsn));
        view.standbys.values_mut().for_each(|s| s.flushed = Lsn(confirmed));
        self.leader.receive("a", report);
    }

    fn live_status(&self) -> LiveStatus<'_> {
        let renewed = self.leader.ledger.last_acknowledged(&cluster(), Epoch(2));
        LiveStatus {
            state: self.bench.state(),
            observations: &self.leader.observed,
            lease_age: renewed.map(|at| self.leader.now.since(at)),
            now: self.leader.now,
        }
    }
}

#[test]
fn a_primary_that_renews_is_open_and_commits_do_not_wait() {
    let case = Fixture::healthy();
    let status = case.live_status();
    assert_eq!(status.primary(), PrimaryStatus::Open(&m("a")));
    assert!(status.is_streaming(&m("b")) && status.is_streaming(&m("c")));
    assert_eq!(status.commit_status().map(|c| (c.streaming, c.is_blocked())), Some((2, false)));
    assert_eq!(status.describe_primary_problem(), None);
}

#[test]
fn dead_primary_is_not_open_despite_replicated_state() {
    let mut case = Fixture::healthy();
    case.advance_ms(2_900);
    assert!(
        matches!(case.live_status().primary(), PrimaryStatus::RenewalOverdue(a, _) if *a == m("a"))
    );
    case.advance_ms(18_000);
    let status = case.live_status();
    assert!(matches!(status.primary(), PrimaryStatus::LeaseExpired(..)));
    assert_eq!(status.primary().writable_member(), None);
    assert!(
        status
            .describe_primary_problem()
            .unwrap()
            .starts_with("no primary: a was primary on timeline 2")
    );
    assert_eq!(status.commit_status(), None, "there is no commit status without a primary");
}

#[test]
fn stopped_primary_is_reported_as_ended() {
    let mut case = Fixture::healthy();
    case.leader.receive("a", report("a", MemberCondition::Down));
    assert_eq!(case.live_status().primary(), PrimaryStatus::Ended(&m("a")));
    case.leader.receive("a", report("a", MemberCondition::Unknown));
    assert_eq!(
        case.live_status().primary(),
        PrimaryStatus::Open(&m("a")),
        "a primary in an unknown state does not count as stopped"
    );
}

#[test]
fn connection_without_acks_is_not_streaming() {
    let mut case = Fixture::healthy();
    // The port is blocked, but the primary and the standbys still report both connections as
    // streaming.
    for step in 1..=6 {
        case.advance_ms(500);
        case.leader.renewed(2);
        case.report_primary(500 + step * 100, 500);
        case.leader.receive("b", standby("b", 2, 500));
        case.leader.receive("c", standby("c", 2, 500));
    }
    let status = case.live_status();
    assert!(!status.is_streaming(&m("b")) && status.stalled_for(&m("b")).is_some());
    assert!(status.commit_status().unwrap().is_blocked());
    let waits = |name, ms| status.commit_wait_alarm(&m(name), Duration::from_millis(ms)).is_some();
    assert!(waits("a", 0) && !waits("b", 0));
    assert!(!waits("a", 5_000), "a longer threshold has not been reached yet");

    // Standbys that lag but make progress count as streaming.
    for step in 1..=6 {
        case.advance_ms(500);
        case.leader.renewed(2);
        case.report_primary(2_000 + step * 100, 1_000 + step * 100);
    }
    assert!(!case.live_status().commit_status().unwrap().is_blocked());
}

#[test]
fn newer_ack_overrides_older_standby_report() {
    let mut case = Fixture::healthy();
    // After a promotion, the standbys' last reports are slightly out of date.
    let mut before = standby("b", 2, 500);
    let MemberCondition::Standby(view) = &mut before.condition else { panic!() };
    view.streaming = None;
    case.leader.receive("b", before.clone());
    assert!(!case.live_status().is_streaming(&m("b")), "b reports that it is not streaming");
    case.advance_ms(300);
    case.report_primary(600, 600);
    assert!(case.live_status().is_streaming(&m("b")), "b has acknowledged WAL since its report");
    case.advance_ms(300);
    case.leader.receive("b", before);
    assert!(!case.live_status().is_streaming(&m("b")));
}

#[test]
fn a_new_leader_waits_for_the_first_reports() {
    let mut case = Fixture { bench: Bench::active("a b c", 1), leader: TestLeader::new() };
    case.leader.plan(&case.bench);
    case.advance_ms(400);
    let status = case.live_status();
    assert_eq!(status.awaited_members(), [&m("a"), &m("b"), &m("c")]);
    assert_eq!(
        status.primary(),
        PrimaryStatus::Open(&m("a")),
        "no report shows that the primary is down"
    );
    assert_eq!(
        status.commit_status(),
        None,
        "the commit status is unknown before the first reports"
    );
    case.advance_ms(5_000);
    assert_eq!(case.live_status().reachability(&m("b")), Reachability::NeverReported);
    assert!(matches!(case.live_status().primary(), PrimaryStatus::LeaseExpired(..)));
}

#[test]
fn reconnect_is_not_an_outage() {
    let mut case = Fixture::healthy();
    case.advance_ms(300);
    case.leader.receive("a", primary("a", 2, "", Some(&[])));
    let status = case.live_status();
    assert!(!status.is_streaming(&m("b")) && status.is_streaming_or_reconnecting(&m("b")));
    assert!(!status.commit_status().unwrap().is_blocked());
    case.advance_ms(1_000);
    case.leader.receive("a", primary("a", 2, "", Some(&[])));
    assert!(case.live_status().commit_status().unwrap().is_blocked());
}

#[test]
fn commit_status_covers_every_config_the_primary_may_use() {
    let mut case = Fixture::healthy();
    let older = case.bench.state().syncs.clone();
    let change = Change::BeginSyncChange {
        expect_epoch: Epoch(2),
        expect_syncs: older.clone(),
        to: numbered(&case.bench, any(2, 1, "b")),
    };
    case.bench.ok(change);
    // Only c streams: enough for the confirmed `ANY 1 (b, c)`, but not for `ANY 1 (b)`.
    case.advance_ms(1_500);
    case.leader.receive("a", primary("a", 2, "c", Some(&older)));
    case.leader.receive("c", standby("c", 2, 500));
    let waits =
        case.live_status().commit_status().map(|c| (c.is_blocked(), c.config.members.len()));
    assert_eq!(waits, Some((true, 1)));
    case.leader.receive("a", primary("a", 2, "b", Some(&older)));
    case.leader.receive("b", standby("b", 2, 500));
    assert_eq!(case.live_status().commit_status().map(|c| c.is_blocked()), Some(false));
}

#[test]
fn members_are_awaited_during_the_recovery_period() {
    let mut case = Fixture { bench: Bench::active("a b c", 1), leader: TestLeader::new() };
    case.leader.plan(&case.bench);
    case.advance_ms(5000);
    assert_eq!(case.live_status().reachability(&m("b")), Reachability::NeverReported);
    case.leader.observed.recovery_period = Duration::from_secs(10);
    assert_eq!(case.live_status().reachability(&m("b")), Reachability::Awaited);
    case.advance_ms(8000);
    assert_eq!(case.live_status().reachability(&m("b")), Reachability::NeverReported);
}
