//! Tests of the live status: primary, streaming standbys and blocked commits.

use quorate_types::{Epoch, Lsn};

use super::*;
use crate::command::Change;
use crate::fixture::{Bench, Leader, any, cluster, m, numbered, primary, report, standby};
use crate::observation::Report;

/// A three-member cluster in epoch 2 with primary `a`, and a leader that was elected long ago.
struct Case {
    bench: Bench,
    leader: Leader,
}

impl Case {
    fn well() -> Self {
        let mut case = Self { bench: Bench::active("a b c", 1), leader: Leader::new() };
        case.leader.plan(&case.bench);
        case.pass(10_000);
        case.leader.renewed(2);
        case.all_report(500);
        case
    }

    fn pass(&mut self, ms: u64) {
        self.leader.pass_ms(ms);
    }

    /// Reports that the primary has written up to `lsn` and both standbys have acknowledged it.
    fn all_report(&mut self, lsn: u64) {
        self.writes(lsn, lsn);
        self.leader.hears("b", standby("b", 2, lsn));
        self.leader.hears("c", standby("c", 2, lsn));
    }

    /// Reports that the primary has written up to `lsn` and both standbys have acknowledged up to
    /// `confirmed`.
    fn writes(&mut self, lsn: u64, confirmed: u64) {
        let mut report: Report = primary("a", 2, "b c", Some(&[]));
        let Condition::Primary(view) = &mut report.condition else { panic!() };
        view.flushed = Lsn(lsn);
        view.standbys.values_mut().for_each(|s| s.flushed = Lsn(confirmed));
        self.leader.hears("a", report);
    }

    fn present(&self) -> Present<'_> {
        let renewed = self.leader.ledger.last_acknowledged(&cluster(), Epoch(2));
        Present {
            state: self.bench.state(),
            observations: &self.leader.observed,
            lease_age: renewed.map(|at| self.leader.now.since(at)),
            now: self.leader.now,
        }
    }
}

#[test]
fn a_primary_that_renews_is_open_and_commits_do_not_wait() {
    let case = Case::well();
    let present = case.present();
    assert_eq!(present.primary(), Primary::Open(&m("a")));
    assert!(present.streams(&m("b")) && present.streams(&m("c")));
    assert_eq!(present.commits().map(|c| (c.streaming, c.wait())), Some((2, false)));
    assert_eq!(present.standing(), None);
}

#[test]
fn a_dead_primary_is_not_open_whatever_was_agreed_on() {
    let mut case = Case::well();
    case.pass(2_900);
    assert!(matches!(case.present().primary(), Primary::Quiet(a, _) if *a == m("a")));
    case.pass(18_000);
    let present = case.present();
    assert!(matches!(present.primary(), Primary::Lost(..)));
    assert_eq!(present.primary().open(), None);
    assert!(present.standing().unwrap().starts_with("no primary: a held epoch 2"));
    assert_eq!(present.commits(), None, "nobody commits");
}

#[test]
fn a_primary_whose_postgresql_ended_is_none() {
    let mut case = Case::well();
    case.leader.hears("a", report("a", Condition::Down));
    assert_eq!(case.present().primary(), Primary::Ended(&m("a")));
    case.leader.hears("a", report("a", Condition::Unknown));
    assert_eq!(case.present().primary(), Primary::Open(&m("a")), "unknown is not absent");
}

#[test]
fn a_connection_that_confirms_nothing_does_not_stream() {
    let mut case = Case::well();
    // The port is blocked, but the primary and the standbys still report both connections as
    // streaming.
    for step in 1..=6 {
        case.pass(500);
        case.leader.renewed(2);
        case.writes(500 + step * 100, 500);
        case.leader.hears("b", standby("b", 2, 500));
        case.leader.hears("c", standby("c", 2, 500));
    }
    let present = case.present();
    assert!(!present.streams(&m("b")) && present.stalled(&m("b")).is_some());
    assert!(present.commits().unwrap().wait());
    let waits = |name, ms| present.commits_wait(&m(name), Duration::from_millis(ms)).is_some();
    assert!(waits("a", 0) && !waits("b", 0));
    assert!(!waits("a", 5_000), "who has more patience sees the same a moment later");

    // Standbys that lag but make progress count as streaming.
    for step in 1..=6 {
        case.pass(500);
        case.leader.renewed(2);
        case.writes(2_000 + step * 100, 1_000 + step * 100);
    }
    assert!(!case.present().commits().unwrap().wait());
}

#[test]
fn a_confirmation_proves_more_than_an_older_word() {
    let mut case = Case::well();
    // After a promotion, the standbys' last reports are slightly out of date.
    let mut before = standby("b", 2, 500);
    let Condition::Standby(view) = &mut before.condition else { panic!() };
    view.streaming = None;
    case.leader.hears("b", before.clone());
    assert!(!case.present().streams(&m("b")), "it says so itself");
    case.pass(300);
    case.writes(600, 600);
    assert!(case.present().streams(&m("b")), "it has confirmed something since");
    case.pass(300);
    case.leader.hears("b", before);
    assert!(!case.present().streams(&m("b")));
}

#[test]
fn a_new_leader_waits_for_the_first_reports() {
    let mut case = Case { bench: Bench::active("a b c", 1), leader: Leader::new() };
    case.leader.plan(&case.bench);
    case.pass(400);
    let present = case.present();
    assert_eq!(present.awaited(), [&m("a"), &m("b"), &m("c")]);
    assert_eq!(present.primary(), Primary::Open(&m("a")), "nothing speaks against it");
    assert_eq!(present.commits(), None, "it cannot be seen yet");
    case.pass(5_000);
    assert_eq!(case.present().hearing(&m("b")), Hearing::Never);
    assert!(matches!(case.present().primary(), Primary::Lost(..)));
}

#[test]
fn a_connection_that_is_made_again_is_no_outage() {
    let mut case = Case::well();
    case.pass(300);
    case.leader.hears("a", primary("a", 2, "", Some(&[])));
    let present = case.present();
    assert!(!present.streams(&m("b")) && present.keeps_up(&m("b")));
    assert!(!present.commits().unwrap().wait());
    case.pass(1_000);
    case.leader.hears("a", primary("a", 2, "", Some(&[])));
    assert!(case.present().commits().unwrap().wait());
}

#[test]
fn commits_wait_for_what_the_primary_runs_with_and_not_for_what_is_agreed_on() {
    let mut case = Case::well();
    let older = case.bench.state().syncs.clone();
    let change = Change::BeginSyncChange {
        expect_epoch: Epoch(2),
        expect_syncs: older.clone(),
        to: numbered(&case.bench, any(2, 1, "b")),
    };
    case.bench.ok(change);
    // Only c streams: enough for the confirmed `ANY 1 (b, c)`, but not for `ANY 1 (b)`.
    case.pass(1_500);
    case.leader.hears("a", primary("a", 2, "c", Some(&older)));
    case.leader.hears("c", standby("c", 2, 500));
    let waits = case.present().commits().map(|c| (c.wait(), c.config.members.len()));
    assert_eq!(waits, Some((true, 1)));
    case.leader.hears("a", primary("a", 2, "b", Some(&older)));
    case.leader.hears("b", standby("b", 2, 500));
    assert_eq!(case.present().commits().map(|c| c.wait()), Some(false));
}
