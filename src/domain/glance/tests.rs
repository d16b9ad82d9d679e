use std::time::Duration;

use quorate_types::WallMillis;

use super::*;
use crate::doctor::{Patient, Voter};
use crate::fixture::{
    Bench, WALL, activation, any, at_ms, cluster, grant, m, primary, promotion, sealed, standby,
};
use crate::lease::Timing;
use crate::observation::{Observations, Report};
use crate::plan::{Finding, successors};
use crate::state::{CloseReason, ClusterState, Paused, SynchronousMode};

const NOW_MS: u64 = 50_000;

/// The leader's view of a cluster.
struct Case {
    state: ClusterState,
    observations: Observations,
    lease_age: Duration,
    voters: Vec<Voter>,
    wall: WallMillis,
}

impl Case {
    /// The first member of `list` is primary in epoch 2, the others are standbys, and every node is
    /// a controller.
    fn of(list: &str, w: u32) -> Self {
        let state = Bench::active(list, w).state().clone();
        let nodes = state.members.values().map(|m| m.node.to_string());
        let voter = |(n, name)| Voter {
            host: String::clone(&name),
            name,
            is_leader: n == 0,
            silent: Some(Duration::ZERO),
            lag_entries: Some(0),
            ..Voter::default()
        };
        let voters = nodes.enumerate().map(voter).collect();
        let observations = Observations { begun: Some(at_ms(0)), ..Observations::default() };
        let lease_age = Duration::from_millis(200);
        let mut case = Self { state, observations, lease_age, voters, wall: WALL };
        let (first, others) = list.split_once(' ').unwrap_or((list, ""));
        case.hears(first, primary(first, 2, others, None));
        for other in others.split_whitespace() {
            case.hears(other, standby(other, 2, 500));
        }
        case
    }

    fn hears(&mut self, name: &str, report: Report) {
        self.observations.members.remove(&m(name));
        self.observations.record(m(name), report, at_ms(NOW_MS));
    }

    fn loses(&mut self, name: &str) {
        self.observations.members.remove(&m(name));
        let node = self.state.members[&m(name)].node.to_string();
        for voter in self.voters.iter_mut().filter(|v| v.name == node) {
            voter.silent = None;
        }
    }

    fn patient<R>(&self, of: impl FnOnce(&Patient<'_>) -> R) -> R {
        let name = cluster();
        of(&Patient {
            name: &name,
            state: &self.state,
            observations: &self.observations,
            lease_age: Some(self.lease_age),
            voters: &self.voters,
            now: at_ms(NOW_MS),
            wall: self.wall,
        })
    }

    fn says(&self, findings: &[Finding]) -> (String, Standing) {
        let glance = self.patient(|p| glance(p, findings));
        (glance.sentence, glance.standing)
    }
}

fn said(sentence: &str, standing: Standing) -> (String, Standing) {
    (sentence.to_owned(), standing)
}

#[test]
fn a_cluster_that_is_well_says_what_it_survives() {
    let three = "a takes writes; both standbys confirm; survives the loss of one node";
    assert_eq!(Case::of("a b c", 1).says(&[]), said(three, Standing::Well));
    let five = "a takes writes; all four standbys confirm; survives the loss of two nodes";
    assert_eq!(Case::of("a b c d e", 2).says(&[]), said(five, Standing::Well));
    let one = "a takes writes; there is no second member";
    assert_eq!(Case::of("a", 0).says(&[]), said(one, Standing::Weak));
}

#[test]
fn what_is_missing_is_said() {
    let mut case = Case::of("a b c", 1);
    case.loses("c");
    case.hears("a", primary("a", 2, "b", None));
    let one = "a takes writes; one of two standbys confirms; one more loss may stop it";
    assert_eq!(case.says(&[]), said(one, Standing::Weak));
    case.loses("b");
    case.hears("a", primary("a", 2, "", None));
    assert_eq!(
        case.says(&[]),
        said("a is primary, and commits wait for a standby", Standing::Stopped)
    );
    let mut case = Case::of("a b c", 1);
    let (by, at) = ("ann".to_owned(), WALL);
    case.state.paused = Some(Paused { by, at, until: None });
    let (sentence, standing) = case.says(&[]);
    assert!(sentence.ends_with("; paused by ann") && standing == Standing::Weak, "{sentence}");
}

#[test]
fn two_members_on_one_node_are_lost_together() {
    let mut case = Case::of("a b c", 1);
    assert_eq!(case.patient(losses_survived), 1);
    let node = case.state.members[&m("a")].node.clone();
    for name in ["b", "c"] {
        case.state.members.get_mut(&m(name)).unwrap().node = node.clone();
    }
    assert_eq!(case.patient(losses_survived), 0);
}

#[test]
fn a_change_of_primary_is_told_as_it_happens() {
    let mut bench = Bench::active("a b c", 1);
    let mut case = Case::of("a b c", 1);
    bench.close(CloseReason::LeaseLost, false);
    let says = |case: &mut Case, bench: &Bench, ms: u64, findings: &[Finding]| {
        case.state = bench.state().clone();
        case.wall = WallMillis(WALL.0 + ms);
        case.lease_age = Duration::from_millis(2200 + ms);
        case.says(findings)
    };
    let left = Timing::default().takeover_wait() - Duration::from_millis(2300);
    let runs = [Finding::AwaitingExpiry { member: m("a"), remaining: left }];
    let lease =
        format!("No primary for 0.1 s: the old lease of a ends in {:.1} s", left.as_secs_f64());
    assert_eq!(says(&mut case, &bench, 100, &runs), said(&lease, Standing::Changing));
    let chosen = "No primary for 0.5 s: the next one is being chosen";
    assert_eq!(says(&mut case, &bench, 500, &[]), said(chosen, Standing::Changing));
    assert_eq!(says(&mut case, &bench, 60_000, &[]).1, Standing::Stopped);

    bench.wall = WallMillis(WALL.0 + 1500);
    let evidence = vec![sealed("b", 3, 2, 500), sealed("c", 3, 2, 400)];
    bench.ok(grant(&bench, "b", evidence, any(3, 1, "a c")));
    let promoted = "No primary for 1.6 s: b is being promoted";
    assert_eq!(says(&mut case, &bench, 1600, &[]), said(promoted, Standing::Changing));
    bench.wall = WallMillis(WALL.0 + 1700);
    bench.ok(promotion(&bench, 500));
    bench.wall = WallMillis(WALL.0 + 1800);
    bench.ok(activation(&bench));
    let all = takeovers(bench.state());
    let [last] = all.as_slice() else { panic!("{all:?}") };
    assert_eq!((last.from.as_str(), last.to.clone()), ("a", Some(m("b"))));
    let times = (last.stopped_ms, last.granted_ms, last.promoted_ms, last.active_ms);
    assert_eq!(times, (None, Some(1500), Some(1700), Some(1800)));
    assert_eq!((last.reason, last.grants, last.begun), (CloseReason::LeaseLost, 1, WALL));
    assert_eq!(last.before_ms, Some(Timing::default().suspect_ms));
}

#[test]
fn a_cluster_without_data_or_leader_says_so() {
    let empty = Bench::registered("a b", SynchronousMode::Quorum, 1);
    assert_eq!(agreed(empty.state()).sentence, "No data yet: waiting for a, b");
    assert_eq!(takeovers(empty.state()), []);
    let mut bench = Bench::active("a b c", 1);
    assert_eq!(agreed(bench.state()).standing, Standing::Unknown);
    bench.close(CloseReason::LeaseLost, false);
    assert_eq!(agreed(bench.state()).standing, Standing::Stopped);
}

#[test]
fn the_next_primary_comes_first_and_the_others_have_a_reason() {
    let mut case = Case::of("a b c d", 1);
    case.state.members.get_mut(&m("b")).unwrap().tags.nofailover = true;
    case.loses("d");
    let all = successors(&case.state, &case.observations, at_ms(NOW_MS));
    let told: Vec<(&str, bool, usize)> =
        all.iter().map(|s| (s.member.as_str(), s.is_next, s.problems.len())).collect();
    assert_eq!(told, [("c", true, 0), ("b", false, 1), ("d", false, 1)]);
}
