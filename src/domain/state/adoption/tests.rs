//! Tests of choosing the primary's data directory and of starting an adopted cluster.

use std::collections::BTreeMap;

use quorate_types::{ClusterName, Epoch, Lsn, MemberName, SystemId};

use super::{AdoptableData, AdoptedData, Adoption, AdoptionRefusal, LastRole, choose_primary_data};
use crate::fixture::{
    Bench, SYSTEM, TestLeader, activation, any, grant, holder, m, promotion, register, report,
    rules, sealed,
};
use crate::member::desired::{DesiredState, desired};
use crate::member::member_record::{DataMark, MemberRecord};
use crate::plan::tests::ended_report;
use crate::plan::{InspectionWait, check_adoption, preview_adoption, waived_refusals};
use crate::protocol::lineage::Lineage;
use crate::state::command::Change;
use crate::state::observation::{DataDirState, MemberCondition, MemberReport};
use crate::state::{CloseReason, ClusterPhase, SynchronousMode};

/// History of timeline 3, with timeline switches at LSN 100 and 200.
fn lineage() -> Lineage {
    Lineage::root(Epoch(1)).with(Epoch(2), Lsn(100)).with(Epoch(3), Lsn(200))
}

pub(super) fn data(last_role: LastRole, end: u64) -> AdoptableData {
    AdoptableData {
        system_id: SYSTEM,
        epoch: Epoch(3),
        end: Lsn(end),
        was: last_role,
        lineage: lineage(),
        problems: Vec::new(),
        steps: Vec::new(),
        parameters: BTreeMap::from([("work_mem".to_owned(), "8MB".to_owned())]),
        left_out: Vec::new(),
        hba: vec!["host all all 10.0.0.0/8 md5".to_owned()],
        ident: vec!["m root postgres".to_owned()],
        standby: last_role == LastRole::Standby,
        seen: Epoch(3),
        known: Epoch(0),
        life: 0,
        stored: None,
        source: Box::default(),
    }
}

fn found(list: &[(&str, AdoptableData)]) -> BTreeMap<MemberName, AdoptableData> {
    list.iter().map(|(name, data)| (m(name), data.clone())).collect()
}

#[test]
fn unexpected_system_id_or_timeline_is_refused() {
    let own = data(LastRole::Primary, 500);
    assert_eq!(own.refusal(SYSTEM, Epoch(3)), None);
    assert!(own.refusal(SYSTEM, Epoch(2)).unwrap().contains("timeline 3, expected"));
    assert!(own.refusal(SystemId(SYSTEM.0 + 1), Epoch(3)).is_some());
    let bad = AdoptableData { problems: vec!["it runs".to_owned()], ..own };
    assert_eq!(bad.refusal(SYSTEM, Epoch(3)).as_deref(), Some("it runs"));
}

#[test]
fn member_record_shows_completed_adoption() {
    let cluster = ClusterName::new("main").unwrap();
    let (base, life) = (Epoch(3), 1);
    let adopted = AdoptedData {
        life,
        member: m("a"),
        system_id: SYSTEM,
        epoch: base,
        lineage: lineage(),
        end: Lsn(500),
        base,
    };
    let mut record = MemberRecord::new(cluster, m("a"));
    record.reset_for_new_cluster(Some(SYSTEM));
    assert!(!record.has_adopted(&adopted));
    (record.held, record.ended, record.life) = (base, base, life);
    assert!(record.has_adopted(&adopted));
    assert!(!record.has_adopted(&AdoptedData { life: 2, ..adopted.clone() }));
    record.data = DataMark::Replacing;
    assert!(!record.has_adopted(&adopted));
}

#[test]
fn adopted_primary_is_detected_or_named_explicitly() {
    use LastRole::{Primary, Standby, Unclear};
    let rule = |list: &[(&str, AdoptableData)], named: Option<&str>| {
        let named = named.map(m);
        let found = found(list);
        match choose_primary_data(&found, named.as_ref()) {
            Ok((member, _)) => member.to_string(),
            Err(refusal) => refusal.rule().name.to_owned(),
        }
    };
    let (p, s) = (data(Primary, 500), data(Standby, 400));
    let on_second = |end| AdoptableData { epoch: Epoch(2), seen: Epoch(2), ..data(Standby, end) };
    let older = on_second(200);
    let with_received = |data: &AdoptableData, epoch: u64, lsn: u64| {
        let json = serde_json::json!({ "received": { "epoch": Epoch(epoch), "lsn": Lsn(lsn) } });
        AdoptableData { source: serde_json::from_value(json).unwrap(), ..data.clone() }
    };
    for behind in [with_received(&s, 3, 500), with_received(&on_second(150), 2, 200)] {
        assert_eq!(rule(&[("a", behind), ("b", p.clone())], None), "b");
    }
    assert_eq!(rule(&[("a", p.clone())], None), "a");
    assert_eq!(rule(&[("a", s.clone()), ("b", p.clone()), ("c", older)], None), "b");
    assert_eq!(rule(&[("a", data(Standby, 500)), ("b", p.clone())], None), "b");
    assert_eq!(rule(&[], None), "adopt.data");
    // Unproven cases and the rule that refuses each. Naming the member overrides them.
    let newer = AdoptableData { epoch: Epoch(4), ..s.clone() };
    let diverged = Lineage::root(Epoch(1)).with(Epoch(3), Lsn(150));
    for (other, expected_rule) in [
        (data(Primary, 400), "adopt.one-primary"),
        (data(Standby, 501), "adopt.newest"),
        (data(Unclear, 400), "adopt.newest"),
        (newer, "adopt.newest"),
        // It has followed another primary past the start of timeline 3.
        (on_second(201), "adopt.newest"),
        // It has yet to replay WAL that the primary lacks.
        (with_received(&s, 3, 501), "adopt.newest"),
        (with_received(&on_second(150), 2, 201), "adopt.newest"),
        (with_received(&on_second(150), 3, 501), "adopt.newest"),
        (AdoptableData { lineage: diverged, ..s.clone() }, "adopt.newest"),
    ] {
        let list = [("a", other), ("b", p.clone())];
        assert_eq!(rule(&list, None), expected_rule);
        assert_eq!(rule(&list, Some("b")), "b");
    }
    assert_eq!(rule(&[("a", data(Unclear, 500))], None), "adopt.one-primary");
    assert_eq!(rule(&[("a", data(Unclear, 500))], Some("a")), "a");
    assert_eq!(rule(&[("a", p.clone())], Some("b")), "adopt.primary");
    let foreign = AdoptableData { system_id: SystemId(1), ..s };
    assert_eq!(rule(&[("a", foreign), ("b", p)], Some("b")), "adopt.one-cluster");
}

fn report_adoptable(leader: &mut TestLeader, name: &str, data: &AdoptableData) {
    let mut report = report(name, MemberCondition::Adoptable(data.clone()));
    report.data = DataDirState::Present { system_id: data.system_id };
    report.guard = None;
    leader.receive(name, report);
}

#[test]
fn every_member_must_report_its_data() {
    let bench = Bench::registered("a b c", SynchronousMode::Quorum, 1);
    let mut leader = TestLeader::new();
    let check = |leader: &TestLeader| {
        let result =
            check_adoption(bench.state(), &leader.observed, None, "test".into(), leader.now, false);
        match result {
            Ok(adoption) => vec![adoption.member.to_string()],
            Err(problems) => problems.iter().map(|p| p.rule().name.to_owned()).collect(),
        }
    };
    assert_eq!(check(&leader), ["adopt.all-members"; 3]);
    report_adoptable(&mut leader, "b", &data(LastRole::Standby, 500));
    assert_eq!(check(&leader), ["adopt.all-members"; 2]);
    report_adoptable(&mut leader, "a", &data(LastRole::Primary, 500));
    assert_eq!(check(&leader), ["adopt.all-members"]);
    let mut empty = report("c", MemberCondition::Down);
    empty.data = DataDirState::Empty;
    leader.receive("c", empty);
    assert_eq!(check(&leader), ["a"]);
    // Nothing is bootstrapped beside the data, and the findings say what to do.
    let plan = leader.plan(&bench);
    assert_eq!(plan.proposal, None);
    assert!(rules(&plan).contains(&"adopt.waits"), "{plan:?}");
    let blocked =
        AdoptableData { problems: vec!["it runs".to_owned()], ..data(LastRole::Standby, 500) };
    report_adoptable(&mut leader, "b", &blocked);
    assert_eq!(check(&leader), ["adopt.ready"]);
    leader.advance_ms(2_001);
    assert_eq!(check(&leader), ["adopt.all-members"; 3], "stale reports are ignored");
}

#[test]
fn adoption_waits_for_inspections_that_began_after_the_request() {
    let mut leader = TestLeader::new();
    let inspected = |leader: &mut TestLeader, name, inspections| {
        leader.receive(name, MemberReport { inspections, ..report(name, MemberCondition::Down) });
    };
    inspected(&mut leader, "down", Some(3));
    leader.advance_ms(2_001);
    for (name, count) in [("a", Some(7)), ("b", Some(40)), ("released", None)] {
        inspected(&mut leader, name, count);
    }
    let (mut all, mut alone) = (InspectionWait::new(None), InspectionWait::new(Some(m("a"))));
    let mut poll = |leader: &TestLeader| {
        [&mut all, &mut alone].map(|wait| wait.poll(&leader.observed, leader.now))
    };
    let outdated = |name| Err(AdoptionRefusal::Outdated { member: m(name) });
    assert_eq!(poll(&leader), [outdated("a"), outdated("a")]);
    inspected(&mut leader, "a", Some(8));
    assert_eq!(poll(&leader), [outdated("a"), outdated("a")], "it may have begun earlier");
    inspected(&mut leader, "a", Some(9));
    assert_eq!(poll(&leader), [outdated("b"), Ok(())]);
    // The agent restarts.
    inspected(&mut leader, "b", None);
    assert_eq!(poll(&leader), [outdated("b"), Ok(())]);
    inspected(&mut leader, "b", Some(1));
    assert_eq!(poll(&leader), [Ok(()), Ok(())]);
    inspected(&mut leader, "down", Some(4));
    assert_eq!(poll(&leader), [outdated("down"), Ok(())], "its report may have been delayed");
}

#[test]
fn running_servers_are_previewed_but_not_adopted() {
    let bench = Bench::registered("a b", SynchronousMode::Quorum, 1);
    let mut leader = TestLeader::new();
    let mut running = data(LastRole::Unclear, 500);
    (running.problems, running.source.is_running) = (vec!["it runs".to_owned()], true);
    report_adoptable(&mut leader, "b", &running);
    for (standby, previewed, expected) in [
        (true, Some(m("b")), &["adopt.ready"; 2][..]),
        (false, None, &["adopt.ready", "adopt.ready", "adopt.one-primary"]),
    ] {
        report_adoptable(&mut leader, "a", &AdoptableData { standby, ..running.clone() });
        let (state, observed, now) = (bench.state(), &leader.observed, leader.now);
        let problems = check_adoption(state, observed, None, "t".into(), now, false).unwrap_err();
        assert_eq!(problems.iter().map(|p| p.rule().name).collect::<Vec<_>>(), expected);
        assert_eq!(preview_adoption(state, observed, None, now).map(|a| a.member), previewed);
    }
}

#[test]
fn a_timeline_that_no_member_is_on_is_refused_also_while_servers_run() {
    let bench = Bench::registered("a b", SynchronousMode::Quorum, 1);
    let is_refused = |name: &str, is_running: bool, change: fn(&mut AdoptableData)| {
        let mut leader = TestLeader::new();
        for (member, role) in [("a", LastRole::Primary), ("b", LastRole::Standby)] {
            let mut own = data(role, 500);
            if is_running {
                own.problems.push("it runs".to_owned());
                (own.was, own.source.is_running) = (LastRole::Unclear, true);
            }
            if member == name {
                change(&mut own);
            }
            report_adoptable(&mut leader, member, &own);
        }
        let (state, observed, now) = (bench.state(), &leader.observed, leader.now);
        let problems = check_adoption(state, observed, None, "t".into(), now, false).err();
        let is_refused = problems.iter().flatten().any(|p| p.to_string().contains("timeline 4"));
        assert_eq!(waived_refusals(observed, &m("a")).len(), usize::from(is_refused));
        is_refused
    };
    for (name, is_running) in [("a", false), ("a", true), ("b", false), ("b", true)] {
        assert!(is_refused(name, is_running, |own| own.source.archived_timeline = Some(Epoch(4))));
        assert!(is_refused(name, is_running, |own| {
            (own.seen, own.source.later_timeline) = (Epoch(4), Some(Epoch(4)));
        }));
        // A placeholder.
        assert!(!is_refused(name, is_running, |own| {
            (own.seen, own.source.archived_timeline) = (Epoch(4), Some(Epoch(4)));
        }));
        // An adoption that was rolled back.
        assert!(!is_refused(name, is_running, |own| {
            (own.known, own.source.archived_timeline) = (Epoch(4), Some(Epoch(4)));
        }));
    }
}

#[test]
fn naming_the_primary_lists_every_refusal_that_it_overrides() {
    let mut leader = TestLeader::new();
    report_adoptable(&mut leader, "a", &data(LastRole::Primary, 500));
    report_adoptable(&mut leader, "b", &data(LastRole::Unclear, 400));
    report_adoptable(&mut leader, "c", &data(LastRole::Standby, 501));
    report_adoptable(&mut leader, "d", &data(LastRole::Standby, 500));
    let waived = waived_refusals(&leader.observed, &m("a"));
    assert_eq!(Vec::from_iter(waived.iter().map(|text| &text[..1])), ["b", "c"]);
}

fn adoption(member: &str) -> Adoption {
    let data = data(LastRole::Primary, 500);
    Adoption {
        member: m(member),
        system_id: data.system_id,
        epoch: data.epoch,
        lineage: data.lineage,
        parameters: data.parameters,
        hba: data.hba,
        ident: data.ident,
        end: data.end,
        base: data.epoch,
        life: 0,
        named: false,
        by: "test".to_owned(),
    }
}

#[test]
fn an_adopted_cluster_begins_at_its_timeline_plus_one() {
    let mut bench = Bench::registered("a b", SynchronousMode::Quorum, 1);
    let mut leader = TestLeader::new();
    for (broken, rule) in [
        (Adoption { lineage: Lineage::root(Epoch(2)), ..adoption("a") }, "adopt.valid"),
        (Adoption { epoch: Epoch(0), ..adoption("a") }, "adopt.valid"),
        (adoption("x"), "member.exists"),
    ] {
        assert_eq!(bench.rejected(Change::Adopt(broken)).rule().name, rule);
    }
    bench.ok(Change::Adopt(adoption("a")));
    assert_eq!(bench.rejected(Change::Adopt(adoption("b"))).rule().name, "cluster.phase");
    assert_eq!(bench.state().spec.parameters["work_mem"], "8MB");
    assert_eq!(bench.state().spec.ident, ["m root postgres"]);
    let wanted = DesiredState::Adopt { system_id: SYSTEM, epoch: Epoch(3) };
    assert_eq!(desired(bench.state(), &m("a")), wanted);
    assert!(matches!(desired(bench.state(), &m("b")), DesiredState::Wait { .. }));

    // The data is not the cluster's until its agent has recorded the adoption.
    report_adoptable(&mut leader, "a", &data(LastRole::Primary, 500));
    assert_eq!(leader.plan(&bench).proposal, None);
    let mut down = ended_report("a", 2, false);
    leader.receive("a", down.clone());
    assert_eq!(leader.plan(&bench).proposal, None);
    down.ended = Epoch(3);
    // An earlier incarnation may have left the same ended epoch.
    leader.receive("a", down.clone());
    assert_eq!(leader.plan(&bench).proposal, None);
    down.life = bench.state().adopted.as_ref().unwrap().life;
    leader.receive("a", down);
    let change = leader.plan(&bench).proposal.unwrap();
    let foreign =
        Change::FinishBootstrap { member: m("a"), system_id: SystemId(1), epoch: Epoch(3) };
    assert_eq!(bench.rejected(foreign).rule().name, "cluster.phase");
    bench.ok(change);
    assert_eq!(bench.state().phase, ClusterPhase::Running);
    let tenure = bench.state().tenure.clone().unwrap();
    assert_eq!(tenure.closed.map(|c| c.reason), Some(CloseReason::Initial));

    // The first grant needs the member with the primary's data, and is for the next timeline.
    let with_lineage = |s: crate::state::observation::SealedState| {
        crate::state::observation::SealedState { lineage: lineage(), ..s }
    };
    let standby = grant(&bench, "b", vec![with_lineage(sealed("b", 4, 3, 400))], any(4, 1, "a"));
    assert_eq!(bench.rejected(standby).rule().name, "takeover.read-quorum");
    let mut evidence =
        vec![with_lineage(holder("a", 4, 3, 500, 3)), with_lineage(sealed("b", 4, 3, 400))];
    evidence[1].member = m("b");
    bench.ok(grant(&bench, "a", evidence, any(4, 1, "b")));
    bench.ok(promotion(&bench, 600));
    bench.ok(activation(&bench));
    assert_eq!(bench.state().lineage, lineage().with(Epoch(4), Lsn(600)));
    bench.ok(register("c", "node-c", Some(SYSTEM)));
}

#[test]
fn standby_cannot_be_named_as_adopted_primary() {
    use LastRole::{Primary, Standby, Unclear};
    let crashed = AdoptableData { standby: true, ..data(Unclear, 500) };
    for standby in [data(Standby, 500), crashed] {
        let found = found(&[("a", standby), ("b", data(Primary, 400))]);
        assert_eq!(
            choose_primary_data(&found, Some(&m("a"))).unwrap_err().rule().name,
            "adopt.standby"
        );
        assert_eq!(choose_primary_data(&found, Some(&m("b"))).unwrap().0, &m("b"));
    }
}

#[test]
fn only_a_prefix_of_the_adopted_wal_may_follow() {
    let mut bench = Bench::registered("a b", SynchronousMode::Quorum, 1);
    bench.ok(Change::Adopt(adoption("a")));
    let adopted = bench.state().adopted.clone().unwrap();
    let s = data(LastRole::Standby, 500);
    let older = |end| {
        let lineage = Lineage::root(Epoch(1)).with(Epoch(2), Lsn(100));
        AdoptableData { epoch: Epoch(2), seen: Epoch(2), lineage, ..data(LastRole::Standby, end) }
    };
    let diverged = Lineage::root(Epoch(1)).with(Epoch(3), Lsn(150));
    for (own, follows) in [
        (s.clone(), true),
        (data(LastRole::Standby, 501), false),
        (data(LastRole::Primary, 400), false),
        (data(LastRole::Unclear, 400), false),
        (older(200), true),
        (older(201), false),
        (AdoptableData { system_id: SystemId(1), ..s.clone() }, false),
        (AdoptableData { seen: Epoch(4), ..s.clone() }, false),
        (AdoptableData { epoch: Epoch(4), seen: Epoch(4), ..s.clone() }, false),
        (AdoptableData { lineage: diverged, ..s }, false),
    ] {
        assert_eq!(adopted.contains(&own), follows, "{own:?}");
    }
}

#[test]
fn first_grant_exceeds_epochs_of_earlier_incarnations() {
    let mut bench = Bench::registered("a b c", SynchronousMode::Quorum, 1);
    let mut leader = TestLeader::new();
    report_adoptable(&mut leader, "a", &data(LastRole::Primary, 500));
    let other = AdoptableData { known: Epoch(8), life: 1 << 60, ..data(LastRole::Standby, 400) };
    report_adoptable(&mut leader, "b", &other);
    let mut empty = report("c", MemberCondition::Down);
    (empty.data, empty.promised) = (DataDirState::Empty, Epoch(9));
    leader.receive("c", empty);
    let now = leader.now;
    let adoption =
        check_adoption(bench.state(), &leader.observed, None, "test".into(), now, false).unwrap();
    assert_eq!((adoption.epoch, adoption.base), (Epoch(3), Epoch(9)));
    bench.ok(Change::Adopt(adoption));
    assert!(bench.state().adopted.as_ref().unwrap().life > 1 << 60);
    bench.ok(Change::FinishBootstrap { member: m("a"), system_id: SYSTEM, epoch: Epoch(3) });
    assert_eq!((bench.state().epoch, bench.state().lineage.clone()), (Epoch(9), lineage()));
    let with_lineage = |s| crate::state::observation::SealedState { lineage: lineage(), ..s };
    // Holding epoch 8 in another incarnation does not count in this one.
    let old = grant(&bench, "b", vec![with_lineage(holder("b", 10, 3, 400, 8))], any(10, 1, "a"));
    assert_eq!(bench.rejected(old).rule().name, "takeover.read-quorum");
    bench.ok(grant(&bench, "a", vec![with_lineage(holder("a", 10, 3, 500, 9))], any(10, 1, "b")));
    bench.ok(promotion(&bench, 600));
    bench.ok(activation(&bench));
    assert_eq!(bench.state().lineage, lineage().with(Epoch(10), Lsn(600)));
}

#[test]
fn data_on_unlisted_member_blocks_bootstrap() {
    let mut bench = Bench::registered("a b", SynchronousMode::Quorum, 1);
    let mut leader = TestLeader::new();
    let empty = |name: &str| {
        let mut report = report(name, MemberCondition::Down);
        report.data = DataDirState::Empty;
        report
    };
    for name in ["a", "b"] {
        leader.receive(name, empty(name));
    }
    bench.ok(register("c", "node-c", None));
    assert!(matches!(leader.plan(&bench).proposal, Some(Change::BeginBootstrap { .. })));
    report_adoptable(&mut leader, "c", &data(LastRole::Primary, 500));
    let plan = leader.plan(&bench);
    assert_eq!(plan.proposal, None);
    assert!(rules(&plan).contains(&"adopt.waits"), "{plan:?}");
    leader.receive("c", report("c", MemberCondition::Down));
    assert_eq!(leader.plan(&bench).proposal, None);
}

#[test]
fn newer_data_on_unlisted_member_is_not_ignored() {
    let mut bench = Bench::registered("a b", SynchronousMode::Quorum, 1);
    bench.ok(register("c", "node-c", None));
    let mut leader = TestLeader::new();
    let check = |leader: &TestLeader, named: Option<&str>| {
        let (named, by) = (named.map(m), "test".to_owned());
        match check_adoption(bench.state(), &leader.observed, named.as_ref(), by, leader.now, false)
        {
            Ok(adoption) => vec![adoption.member.to_string()],
            Err(problems) => problems.iter().map(|p| p.rule().name.to_owned()).collect(),
        }
    };
    let listed = |leader: &mut TestLeader| {
        report_adoptable(leader, "a", &data(LastRole::Primary, 500));
        report_adoptable(leader, "b", &data(LastRole::Standby, 500));
    };
    listed(&mut leader);
    assert_eq!(check(&leader, None), ["a"]);
    for (other, rule) in [
        (data(LastRole::Standby, 501), "adopt.newest"),
        (data(LastRole::Primary, 501), "adopt.one-primary"),
        (
            AdoptableData { system_id: SystemId(1), ..data(LastRole::Primary, 501) },
            "adopt.one-cluster",
        ),
    ] {
        report_adoptable(&mut leader, "c", &other);
        assert_eq!(check(&leader, None), [rule]);
    }
    let blocked =
        AdoptableData { problems: vec!["it runs".to_owned()], ..data(LastRole::Standby, 400) };
    report_adoptable(&mut leader, "c", &blocked);
    assert_eq!(check(&leader, None), ["adopt.ready"]);

    // The last report of an unreachable member still counts. The operator may name another member,
    // but not that one.
    report_adoptable(&mut leader, "c", &data(LastRole::Primary, 501));
    leader.advance_ms(2_001);
    listed(&mut leader);
    assert_eq!(check(&leader, None), ["adopt.one-primary"]);
    assert_eq!(check(&leader, Some("a")), ["a"]);
    assert_eq!(check(&leader, Some("c")), ["adopt.all-members"]);
    report_adoptable(&mut leader, "c", &data(LastRole::Primary, 501));
    assert_eq!(check(&leader, Some("c")), ["c"]);
}
