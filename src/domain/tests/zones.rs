//! Tests of the zone rule, the preferred zone, and the doctor's checks of zones.

use std::sync::Arc;
use std::time::Duration;

use quorate_types::{MemberName, NodeName, ZoneName};

use crate::fixture::{
    Bench, TestLeader, any, cluster, grant, m, names, numbered, primary, register, report, rules,
    sealed, sealed_report, standby, tagged,
};
use crate::plan::check_switchover;
use crate::plan::tests::{grantee, healthy_cluster};
use crate::protocol::zones::CrossZoneCommit;
use crate::state::alarm::AlarmCode;
use crate::state::command::{Change, CommandReply};
use crate::state::feature_level::FeatureLevel;
use crate::state::membership::MembershipChange;
use crate::state::nodes::{NodesAction, NodesCommand};
use crate::state::observation::{DataDirState, MemberCondition, MemberReport};
use crate::state::{CloseReason, ClusterSpec, SynchronousMode, drain};
use crate::status::doctor::{self, DoctorInput, Voter};

fn zone(letter: char) -> Option<ZoneName> {
    ZoneName::new(letter).ok()
}

fn set_zone(member: &str, letter: char) -> Change {
    Change::SetZone { member: m(member), zone: zone(letter) }
}

/// A cluster with primary `a`, whose members `a`, `b`, ... report one zone each; `-` is none.
struct Zoned {
    bench: Bench,
    leader: TestLeader,
    zones: &'static str,
}

impl Zoned {
    fn new(zones: &'static str) -> Self {
        let list = &"a b c d e"[..zones.len() * 2 - 1];
        let (bench, mut leader) = healthy_cluster(list, 1);
        leader.observed.level = FeatureLevel::THIRD;
        let mut zoned = Self { bench, leader, zones };
        zoned.run(&list[2..]);
        zoned
    }

    fn receive(&mut self, name: &str, mut report: MemberReport) {
        let index = usize::from(name.as_bytes()[0] - b'a');
        report.about.zone = self.zones.chars().nth(index).and_then(zone);
        self.leader.receive(name, report);
    }

    /// Applies the planner's proposals for longer than `shrink_after_ms`, while only these standbys
    /// are up.
    fn run(&mut self, standbys: &str) {
        for _ in 0..30 {
            self.leader.advance_ms(1000);
            self.leader.renewed(2);
            let syncs = self.bench.state().syncs.clone();
            self.receive("a", primary("a", 2, standbys, Some(&syncs)));
            for name in standbys.split_whitespace() {
                self.receive(name, standby(name, 2, 500));
            }
            if let Some(change) = self.leader.plan(&self.bench).proposal {
                self.bench.ok(change);
            }
        }
    }

    fn synchronous(&self) -> String {
        let [sync] = self.bench.state().syncs.as_slice() else { panic!("a change is pending") };
        sync.members.iter().map(MemberName::as_str).collect()
    }

    fn update(&self, change: impl FnOnce(&mut ClusterSpec)) -> Change {
        let state = self.bench.state();
        let mut spec = state.spec.clone();
        change(&mut spec);
        Change::UpdateSpec { expect_revision: state.spec_revision, spec, by: "ada".to_owned() }
    }

    fn set(&mut self, change: impl FnOnce(&mut ClusterSpec)) {
        let change = self.update(change);
        self.bench.ok(change);
    }

    fn refusal(&mut self, change: impl FnOnce(&mut ClusterSpec)) -> &'static str {
        let change = self.update(change);
        self.bench.rejected(change).rule().name
    }

    fn alarms(&self) -> Vec<AlarmCode> {
        self.bench.state().alarms.values().flatten().map(|alarm| alarm.code).collect()
    }

    fn doctor(&self) -> Vec<String> {
        let findings = doctor::cluster(&DoctorInput {
            name: &cluster(),
            state: self.bench.state(),
            observations: &self.leader.observed,
            lease_age: Some(Duration::ZERO),
            voters: &[],
            now: self.leader.now,
            wall: self.bench.wall,
        });
        findings.into_iter().filter(|d| d.check == "cluster.zones").map(|d| d.message).collect()
    }

    /// Ends the primary's epoch, and returns the proposal once these members are sealed at these
    /// LSNs.
    fn fail_over(&mut self, seals: &[(&str, u64)]) -> Option<Change> {
        if self.bench.state().open_tenure().is_some() {
            self.leader.advance_ms(5000);
            self.bench.close(CloseReason::Crashed, true);
        }
        for (name, lsn) in seals {
            let mut seal = sealed(name, 3, 2, *lsn);
            seal.lineage = self.bench.state().lineage.clone();
            self.receive(name, sealed_report(&seal));
        }
        self.leader.plan(&self.bench).proposal
    }
}

#[test]
fn only_standbys_known_to_be_in_another_zone_are_synchronous() {
    for (zones, synchronous, alarm) in [
        ("xxyyz", "cde", false),
        ("x-y", "c", false),
        ("xxx", "bc", false),
        ("x--", "bc", false),
        ("-yz", "bc", true),
    ] {
        let zoned = Zoned::new(zones);
        assert_eq!(zoned.synchronous(), synchronous, "{zones}");
        assert_eq!(zoned.alarms() == [AlarmCode::SingleZoneCommits], alarm, "{zones}");
    }
}

#[test]
fn the_rule_follows_zone_changes_tags_and_the_option() {
    let mut zoned = Zoned::new("xxy");
    zoned.zones = "yxy";
    zoned.run("b c");
    assert_eq!(zoned.synchronous(), "b");
    zoned.bench.ok(tagged("b"));
    zoned.run("b c");
    assert_eq!(zoned.synchronous(), "c");
    assert_eq!(zoned.alarms(), [AlarmCode::SingleZoneCommits]);
    zoned.bench.ok(register("b", "node-b", None));
    zoned.set(|spec| spec.cross_zone_commit = CrossZoneCommit::Off);
    zoned.run("b c");
    assert_eq!(zoned.synchronous(), "bc");
    assert_eq!(zoned.alarms(), []);
}

#[test]
fn losing_every_outside_standby_never_falls_back_to_the_primarys_zone() {
    let mut zoned = Zoned::new("xxy");
    zoned.run("b");
    assert_eq!(zoned.synchronous(), "c");
    assert_eq!(zoned.alarms(), [AlarmCode::CommitsWait]);
    assert!(rules(&zoned.leader.plan(&zoned.bench)).contains(&"zone.standby-outside"));
    zoned.set(|spec| spec.write_quorum_min = 0);
    zoned.run("b");
    assert_eq!(zoned.synchronous(), "");
    assert_eq!(zoned.alarms(), [AlarmCode::SingleZoneCommits]);
    zoned.run("b c");
    assert_eq!(zoned.synchronous(), "c");
    assert_eq!(zoned.alarms(), []);
}

#[test]
fn the_first_member_of_a_second_zone_counts_once_it_is_cloned() {
    let mut zoned = Zoned::new("xxx");
    zoned.zones = "xxxy";
    zoned.bench.ok(register("d", "node-d", None));
    let cloning = MemberCondition::Cloning { source: m("a"), done_bytes: 0, total_bytes: 0 };
    zoned.receive("d", report("d", cloning));
    assert_eq!(zoned.leader.plan(&zoned.bench).proposal, None);
    zoned.run("b c d");
    assert_eq!(zoned.synchronous(), "d");
}

#[test]
fn apply_checks_the_rule_for_changes_and_grants() {
    let mut zoned = Zoned::new("xxyyz");
    let state = zoned.bench.state();
    let change = Change::BeginSyncChange {
        expect_epoch: state.epoch,
        expect_syncs: state.syncs.clone(),
        to: numbered(&zoned.bench, any(2, 1, "b c")),
    };
    assert_eq!(zoned.bench.rejected(change).rule().name, "sync.valid");
    let Some(Change::Grant(planned)) = zoned.fail_over(&[("c", 600), ("d", 500), ("e", 500)])
    else {
        panic!("the loss of the primary's zone leaves a read quorum")
    };
    assert_eq!((&planned.member, &planned.sync.members), (&m("c"), &names("e")));
    let own_zone = grant(&zoned.bench, "c", planned.evidence.clone(), any(3, 1, "d e"));
    assert_eq!(zoned.bench.rejected(own_zone).rule().name, "sync.valid");
    zoned.bench.ok(Change::Grant(planned));
}

#[test]
fn the_preferred_zone_wins_without_losing_wal() {
    let mut zoned = Zoned::new("xxyyz");
    let target = |z: &Zoned, to: Option<&MemberName>| {
        check_switchover(z.bench.state(), &z.leader.observed, to, z.leader.now)
    };
    assert_eq!(target(&zoned, Some(&m("b"))), Ok(m("b")), "b is not synchronous, but eligible");
    zoned.set(|spec| spec.preferred_zone = zone('z'));
    assert_eq!(target(&zoned, None), Ok(m("e")));
    let behind = zoned.fail_over(&[("c", 600), ("d", 500), ("e", 500)]);
    let Some(Change::CatchUp(order)) = behind else { panic!("{behind:?}") };
    assert_eq!((order.member, order.source.member), (m("e"), m("c")));
    assert_eq!(grantee(zoned.fail_over(&[("e", 600)])), "e");
}

#[test]
fn failover_prefers_a_member_with_enough_standbys_outside_its_zone() {
    let mut zoned = Zoned::new("xxyyz");
    zoned.set(|spec| (spec.write_quorum, spec.write_quorum_min) = (2, 2));
    zoned.run("b c d e");
    assert_eq!(grantee(zoned.fail_over(&[("c", 500), ("d", 500), ("e", 500)])), "e");
}

#[test]
fn a_drained_member_is_promoted_before_one_that_lacks_a_required_zone() {
    let mut zoned = Zoned::new("xyz");
    zoned.set(|spec| spec.cross_zone_commit = CrossZoneCommit::Required);
    zoned.bench.ok(register("d", "node-d", None));
    zoned.bench.control.level = FeatureLevel::THIRD;
    for node in ["node-b", "node-c"] {
        let act = NodesAction::Drain { name: NodeName::new(node).unwrap() };
        let command = NodesCommand { nodes_at: zoned.bench.wall, by: "ada".to_owned(), act };
        let reply = drain::apply(&mut zoned.bench.control, &command);
        assert_eq!(reply, CommandReply::Applied { operation: None });
    }
    let promoted = grantee(zoned.fail_over(&[("b", 500), ("c", 500), ("d", 500)]));
    assert!(promoted == "b" || promoted == "c", "{promoted}");
}

#[test]
fn switchover_needs_enough_standbys_outside_the_targets_zone() {
    let mut zoned = Zoned::new("xxyy");
    zoned.set(|spec| (spec.write_quorum, spec.write_quorum_min) = (2, 2));
    for (standbys, is_allowed) in [("c d", false), ("b c d", true)] {
        zoned.run(standbys);
        let (state, leader) = (zoned.bench.state(), &zoned.leader);
        let target = check_switchover(state, &leader.observed, Some(&m("c")), leader.now);
        assert_eq!(target.is_ok(), is_allowed, "{standbys}: {target:?}");
    }
}

#[test]
fn options_that_the_members_cannot_satisfy_are_refused() {
    let required = |spec: &mut ClusterSpec| spec.cross_zone_commit = CrossZoneCommit::Required;
    assert_eq!(Zoned::new("xxx").refusal(required), "zone.write-quorum");
    assert_eq!(Zoned::new("x-y").refusal(required), "zone.every-member");
    let mut zoned = Zoned::new("xxy");
    assert_eq!(zoned.refusal(|spec| spec.preferred_zone = zone('q')), "zone.exists");
    assert_eq!(zoned.refusal(|spec| spec.write_quorum = 2), "zone.write-quorum");
    let (expect_epoch, by) = (zoned.bench.state().epoch, String::new());
    let removal = MembershipChange::BeginRemoval { expect_epoch, member: m("c"), by };
    assert_eq!(zoned.bench.rejected(Change::Membership(removal)).rule().name, "zone.write-quorum");
    zoned.set(required);
    assert_eq!(zoned.refusal(|spec| spec.write_quorum_min = 0), "spec.valid");
    for (change, rule) in [
        (tagged("c"), "zone.write-quorum"),
        (set_zone("c", 'x'), "zone.write-quorum"),
        (set_zone("c", '-'), "zone.every-member"),
    ] {
        assert_eq!(zoned.bench.rejected(change).rule().name, rule);
    }
}

#[test]
fn a_new_cluster_waits_for_its_zones_and_starts_in_the_preferred_one() {
    let bench = Bench::registered("a b c", SynchronousMode::Quorum, 1);
    let mut zoned = Zoned { bench, leader: TestLeader::new(), zones: "xxy" };
    zoned.set(|spec| spec.preferred_zone = zone('q'));
    for name in ["a", "b", "c"] {
        let down = report(name, MemberCondition::Down);
        zoned.receive(name, MemberReport { data: DataDirState::Empty, ..down });
    }
    let plan = zoned.leader.plan(&zoned.bench);
    assert_eq!((rules(&plan), plan.proposal), (vec!["zone.version"], None));
    zoned.leader.observed.level = FeatureLevel::THIRD;
    while let Some(change) = zoned.leader.plan(&zoned.bench).proposal {
        assert!(matches!(change, Change::SetZone { .. }), "{change:?}");
        zoned.bench.ok(change);
    }
    assert_eq!(rules(&zoned.leader.plan(&zoned.bench)), ["zone.exists"]);
    zoned.set(|spec| spec.preferred_zone = zone('y'));
    let begin = Change::BeginBootstrap { member: m("c") };
    assert_eq!(zoned.leader.plan(&zoned.bench).proposal, Some(begin));
}

#[test]
fn an_older_agent_does_not_clear_its_zone() {
    let mut zoned = Zoned::new("xyz");
    let observed = zoned.leader.observed.members.get_mut(&m("c")).unwrap();
    let about = &mut Arc::make_mut(&mut observed.report).about;
    (about.zone, about.level) = (None, FeatureLevel::SECOND);
    let cleared = Some(set_zone("c", '-'));
    for _ in 0..5 {
        let proposal = zoned.leader.plan(&zoned.bench).proposal;
        assert_ne!(proposal, cleared);
        proposal.into_iter().for_each(|change| zoned.bench.ok(change));
    }
}

#[test]
fn doctor_names_the_zones_that_a_cluster_depends_on() {
    let assert_finds = |zoned: &Zoned, expected: &[&str]| {
        let found = zoned.doctor();
        let matches = found.iter().zip(expected).all(|(message, part)| message.contains(part));
        assert!(matches && found.len() == expected.len(), "{}: {found:?}", zoned.zones);
    };
    assert_finds(&Zoned::new("---"), &[]);
    assert_finds(&Zoned::new("xxx"), &["zone x: no member is in another zone"]);
    assert_finds(&Zoned::new("xyz-"), &["d has no zone"]);
    let two_zones = ["zone x: no commit would be lost", "zone y: commits would wait"];
    assert_finds(&Zoned::new("xxyy"), &two_zones);
    let mut zoned = Zoned::new("xxyyz");
    assert_finds(&zoned, &[]);
    zoned.set(|spec| spec.cross_zone_commit = CrossZoneCommit::Off);
    zoned.run("b c d e");
    assert_finds(&zoned, &["zone x: acknowledged commits could be lost"]);
}

#[test]
fn doctor_names_the_zones_that_the_control_plane_depends_on() {
    let findings = |zones: &str| -> Vec<String> {
        let since_last_response = Some(Duration::ZERO);
        let voter = |letter| Voter { zone: zone(letter), since_last_response, ..Voter::default() };
        let voters: Vec<Voter> = zones.chars().map(voter).collect();
        let all = doctor::check_controllers(&voters).into_iter();
        all.filter(|d| d.check == "control-plane.zones").map(|d| d.message).collect()
    };
    for zones in ["---", "xyz", "xxyyz"] {
        assert_eq!(findings(zones), [""; 0], "{zones}");
    }
    let found = findings("xxy");
    assert!(found.len() == 1 && found[0].contains("loss of zone x: 1 of 3"), "{found:?}");
    assert_eq!(findings("xy-").len(), 3, "a controller without a zone may be in either");
}

#[test]
fn member_without_a_zone_is_not_promoted_to_escape_the_zone_rule() {
    assert_eq!(grantee(Zoned::new("xy-").fail_over(&[("b", 500), ("c", 500)])), "b");
}
