use std::time::Duration;

use quorate_types::WallMillis;

use super::*;
use crate::fixture::{
    Bench, WALL, activation, any, at_ms, cluster, grant, m, primary, promotion, sealed, standby,
};
use crate::plan::{Finding, successors};
use crate::protocol::lease::LeaseTiming;
use crate::state::observation::{MemberReport, Observations};
use crate::state::{CloseReason, ClusterPause, ClusterState, SynchronousMode};
use crate::status::doctor::{DoctorInput, Voter};

const NOW_MS: u64 = 50_000;

/// The leader's view of a cluster.
struct Fixture {
    state: ClusterState,
    observations: Observations,
    lease_age: Duration,
    voters: Vec<Voter>,
    wall: WallMillis,
}

impl Fixture {
    /// The first member of `list` is primary in epoch 2, the others are standbys, and every node is
    /// a controller.
    fn new(list: &str, w: u32) -> Self {
        let state = Bench::active(list, w).state().clone();
        let nodes = state.members.values().map(|m| m.node.to_string());
        let voter = |(n, name)| Voter {
            host: String::clone(&name),
            name,
            is_leader: n == 0,
            since_last_response: Some(Duration::ZERO),
            lag_entries: Some(0),
            ..Voter::default()
        };
        let voters = nodes.enumerate().map(voter).collect();
        let observations =
            Observations { first_observed: Some(at_ms(0)), ..Observations::default() };
        let lease_age = Duration::from_millis(200);
        let mut case = Self { state, observations, lease_age, voters, wall: WALL };
        let (first, others) = list.split_once(' ').unwrap_or((list, ""));
        case.receive(first, primary(first, 2, others, None));
        for other in others.split_whitespace() {
            case.receive(other, standby(other, 2, 500));
        }
        case
    }

    fn receive(&mut self, name: &str, report: MemberReport) {
        self.observations.members.remove(&m(name));
        self.observations.record(m(name), report, at_ms(NOW_MS));
    }

    fn lose_node(&mut self, name: &str) {
        self.observations.members.remove(&m(name));
        let node = self.state.members[&m(name)].node.to_string();
        for voter in self.voters.iter_mut().filter(|v| v.name == node) {
            voter.since_last_response = None;
        }
    }

    fn with_input<R>(&self, f: impl FnOnce(&DoctorInput<'_>) -> R) -> R {
        let name = cluster();
        f(&DoctorInput {
            name: &name,
            state: &self.state,
            observations: &self.observations,
            lease_age: Some(self.lease_age),
            voters: &self.voters,
            now: at_ms(NOW_MS),
            wall: self.wall,
        })
    }

    fn summary(&self, findings: &[Finding]) -> (String, Urgency) {
        let summary = self.with_input(|p| summarize(p, findings));
        (summary.sentence, summary.urgency)
    }
}

fn expected(sentence: &str, urgency: Urgency) -> (String, Urgency) {
    (sentence.to_owned(), urgency)
}

#[test]
fn healthy_summary_states_fault_tolerance() {
    let three = "Healthy: a is primary, 2 of 2 standbys streaming, tolerates 1 node failure";
    assert_eq!(Fixture::new("a b c", 1).summary(&[]), expected(three, Urgency::Healthy));
    let five = "Healthy: a is primary, 4 of 4 standbys streaming, tolerates 2 node failures";
    assert_eq!(Fixture::new("a b c d e", 2).summary(&[]), expected(five, Urgency::Healthy));
    let one = "Degraded: a is primary, no standbys";
    assert_eq!(Fixture::new("a", 0).summary(&[]), expected(one, Urgency::Degraded));
}

#[test]
fn degraded_summary_gives_a_reason_while_all_standbys_stream() {
    let two = "Degraded: a is primary, 1 of 1 standby streaming, a node failure may stop writes";
    assert_eq!(Fixture::new("a b", 1).summary(&[]), expected(two, Urgency::Degraded));
    let mut case = Fixture::new("a b c", 1);
    let mut broken = standby("b", 2, 500);
    broken.problems.push("it is broken".to_owned());
    case.receive("b", broken);
    let (sentence, _) = case.summary(&[]);
    assert!(sentence.starts_with("Degraded: ") && sentence.ends_with(", 1 problem"), "{sentence}");
}

#[test]
fn summary_reports_lost_standbys_and_pause() {
    let mut case = Fixture::new("a b c", 1);
    case.lose_node("c");
    case.receive("a", primary("a", 2, "b", None));
    let one = "Degraded: a is primary, 1 of 2 standbys streaming";
    assert_eq!(case.summary(&[]), expected(one, Urgency::Degraded));
    case.lose_node("b");
    case.receive("a", primary("a", 2, "", None));
    assert_eq!(
        case.summary(&[]),
        expected(
            "Writes blocked: a is primary, but commits are waiting for a synchronous standby",
            Urgency::Stopped
        )
    );
    let mut case = Fixture::new("a b c", 1);
    let (by, at) = ("ann".to_owned(), WALL);
    case.state.paused = Some(ClusterPause { by, at, until: None });
    let (sentence, urgency) = case.summary(&[]);
    assert!(sentence.ends_with("; paused by ann") && urgency == Urgency::Degraded, "{sentence}");
    assert!(sentence.starts_with("Degraded: a is primary"), "{sentence}");
}

#[test]
fn two_members_on_one_node_are_lost_together() {
    let mut case = Fixture::new("a b c", 1);
    assert_eq!(case.with_input(losses_survived), 1);
    let node = case.state.members[&m("a")].node.clone();
    for name in ["b", "c"] {
        case.state.members.get_mut(&m(name)).unwrap().node = node.clone();
    }
    assert_eq!(case.with_input(losses_survived), 0);
}

#[test]
fn summary_tracks_failover_phases() {
    let mut bench = Bench::active("a b c", 1);
    let mut case = Fixture::new("a b c", 1);
    bench.close(CloseReason::LeaseLost, false);
    let summary_at = |case: &mut Fixture, bench: &Bench, ms: u64, findings: &[Finding]| {
        case.state = bench.state().clone();
        case.wall = WallMillis(WALL.0 + ms);
        case.lease_age = Duration::from_millis(2200 + ms);
        case.summary(findings)
    };
    let left = LeaseTiming::default().failover_wait() - Duration::from_millis(2300);
    let runs = [Finding::AwaitingExpiry { member: m("a"), remaining: left }];
    let lease =
        format!("No primary for 0.1 s: the lease of a expires in {:.1} s", left.as_secs_f64());
    assert_eq!(summary_at(&mut case, &bench, 100, &runs), expected(&lease, Urgency::Changing));
    let chosen = "No primary for 0.5 s: selecting a candidate";
    assert_eq!(summary_at(&mut case, &bench, 500, &[]), expected(chosen, Urgency::Changing));
    assert_eq!(summary_at(&mut case, &bench, 60_000, &[]).1, Urgency::Stopped);

    bench.wall = WallMillis(WALL.0 + 1500);
    let evidence = vec![sealed("b", 3, 2, 500), sealed("c", 3, 2, 400)];
    bench.ok(grant(&bench, "b", evidence, any(3, 1, "a c")));
    let promoted = "No primary for 1.6 s: b is being promoted";
    assert_eq!(summary_at(&mut case, &bench, 1600, &[]), expected(promoted, Urgency::Changing));
    bench.wall = WallMillis(WALL.0 + 1700);
    bench.ok(promotion(&bench, 500));
    bench.wall = WallMillis(WALL.0 + 1800);
    bench.ok(activation(&bench));
    let all = recent_failovers(bench.state());
    let [last] = all.as_slice() else { panic!("{all:?}") };
    assert_eq!((last.from.as_str(), last.to.clone()), ("a", Some(m("b"))));
    let times = (last.stopped_ms, last.granted_ms, last.promoted_ms, last.active_ms);
    assert_eq!(times, (None, Some(1500), Some(1700), Some(1800)));
    assert_eq!((last.reason, last.grants, last.started), (CloseReason::LeaseLost, 1, WALL));
    assert_eq!(last.before_ms, Some(LeaseTiming::default().suspect_ms));
}

#[test]
fn summary_without_data_or_leader() {
    let empty = Bench::registered("a b", SynchronousMode::Quorum, 1);
    assert_eq!(
        summarize_without_leader(empty.state()).sentence,
        "Not initialized: waiting for a, b"
    );
    assert_eq!(recent_failovers(empty.state()), []);
    let mut bench = Bench::active("a b c", 1);
    assert_eq!(summarize_without_leader(bench.state()).urgency, Urgency::Unknown);
    bench.close(CloseReason::LeaseLost, false);
    assert_eq!(summarize_without_leader(bench.state()).urgency, Urgency::Stopped);
}

#[test]
fn the_next_primary_comes_first_and_the_others_have_a_reason() {
    let mut case = Fixture::new("a b c d", 1);
    case.state.members.get_mut(&m("b")).unwrap().tags.nofailover = true;
    case.lose_node("d");
    let all = successors(&case.state, &case.observations, at_ms(NOW_MS));
    let ranking: Vec<(&str, bool, usize)> =
        all.iter().map(|s| (s.member.as_str(), s.is_next, s.problems.len())).collect();
    assert_eq!(ranking, [("c", true, 0), ("b", false, 1), ("d", false, 1)]);
}
