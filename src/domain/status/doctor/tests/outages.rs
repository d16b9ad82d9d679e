//! Tests of root causes, and of the advice that is withheld.

use super::*;
use crate::status::doctor::{Causality, last_resort};

impl Fixture {
    fn with_causality(&self, causality: Causality) -> Vec<String> {
        let found = self.findings().into_iter().filter(|d| d.causality == causality);
        found.map(|d| d.member.map_or(d.check.into(), |m| format!("{} {m}", d.check))).collect()
    }

    fn crash(&mut self, name: &str, error: &str) {
        self.receive(name, report(name, MemberCondition::Down));
        self.edit_report(name, |r| r.problems = vec![format!("PostgreSQL has ended: {error}")]);
    }

    fn advises(&self, command: &str) -> bool {
        self.findings().iter().any(|finding| finding.to_string().contains(command))
    }
}

#[test]
fn each_failed_standby_has_one_cause() {
    let mut case = Fixture::healthy();
    case.observations.members.remove(&m("b"));
    case.state.alarms.insert(m("b"), vec![Alarm::new(AlarmCode::LostCommits, "x")]);
    case.crash("c", "No space left on device");
    case.receive("a", primary("a", 2, "", None));
    case.observations.last_streaming.clear();
    assert_eq!(case.with_causality(Causality::RootCause), ["member.reports b", "member.problem c"]);
    assert_eq!(case.with_causality(Causality::Independent), ["member.alarm b"]);
    assert!(case.findings().iter().any(|d| last_resort(&d.hint).starts_with("let commits")));

    let full =
        DiskSpace { free_bytes: 0, total_bytes: 1 << 30, inodes: None, wal_segment_bytes: None };
    case.edit_report("c", |r| r.disks.data = Some(full));
    case.edit_report("c", |r| r.problems.push("promotion failed: connection closed".into()));
    assert_eq!(case.with_causality(Causality::RootCause), ["member.reports b", "member.space c"]);
}

#[test]
fn the_error_of_a_working_member_explains_no_outage() {
    let mut case = Fixture::healthy();
    case.crash("a", "bad file");
    case.edit_report("b", |r| r.problems = vec!["PostgreSQL has ended: earlier".into()]);
    assert_eq!(case.with_causality(Causality::RootCause), ["member.problem a"]);
    assert_eq!(case.with_causality(Causality::Consequence), ["member.leads a"]);
    case.edit_report("a", |r| r.problems.clear());
    assert!(case.with_causality(Causality::Consequence).is_empty(), "no cause is known");
}

#[test]
fn destructive_advice_needs_current_reports() {
    for (code, text, command) in [
        (AlarmCode::StartStuck, "stuck", "hactl reinit"),
        (AlarmCode::ControllerDown, "stuck", "hactl node remove"),
        (AlarmCode::SlotHoldsWal, "stuck", "pg_drop_replication_slot"),
        (AlarmCode::NodeCopy, "stuck; run `hactl member remove b`", "hactl member remove"),
    ] {
        let mut case = Fixture::healthy();
        let alarms = vec![Alarm::new(code, text)];
        case.state.alarms.insert(m("b"), alarms.clone());
        case.edit_report("b", |r| r.alarms = alarms);
        assert!(case.advises(command), "{command}");
        case.voters.iter_mut().for_each(|voter| voter.since_last_response = None);
        assert!(!case.advises(command), "{command} without a quorum");
        case.voters = voters("x y z");
        case.observations.members.remove(&m("b"));
        assert!(case.advises(": stuck") && !case.advises(command), "{command} from a stored alarm");
    }
}

#[test]
fn no_copy_is_discarded_without_a_primary() {
    let mut case = Fixture::healthy();
    case.crash("b", "pg_controldata failed");
    assert!(case.advises("hactl reinit b"));
    case.observations.members.remove(&m("a"));
    assert!(case.finding("member.problem").hint.ends_with("its volume is mounted"));
}

#[test]
fn durability_is_not_lowered_for_a_short_absence() {
    for (absent_ms, is_advised) in [(3_000, false), (20_000, true)] {
        let mut case = Fixture::healthy();
        case.receive("a", primary("a", 2, "", None));
        case.observations.last_streaming.clear();
        case.receive_at("b", standby("b", 2, 500), at_ms(NOW_MS - absent_ms));
        assert!(case.advises("commits are blocked"));
        assert_eq!(case.advises("write_quorum_min="), is_advised);
    }
}
