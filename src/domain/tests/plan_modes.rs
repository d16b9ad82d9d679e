//! Tests of the planner under each synchronous replication mode and write quorum.

use quorate_types::{Epoch, Lsn};

use crate::fixture::{
    Bench, TestLeader, activation, any, grant, holder, m, primary, promotion, register, report,
    rules, sealed, sealed_report, standby, tagged, without_seq, without_status,
};
use crate::protocol::candidate::CandidateRefusal;
use crate::protocol::sync_config::SyncConfig;
use crate::state::alarm::AlarmCode;
use crate::state::command::{Change, Grant};
use crate::state::event::EventKind;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{LastCommit, MemberCondition, MemberReport, SealedState};
use crate::state::{CloseReason, ClusterSpec, SynchronousMode, Tags};

/// A test cluster whose first member is the active primary of epoch 2. The planner makes every
/// decision, starting with the choice of that primary.
pub(crate) struct Scenario {
    pub(crate) bench: Bench,
    pub(crate) leader: TestLeader,
    primary: String,
    /// The primary's LSN.
    primary_lsn: u64,
    /// If set, the simulated primary keeps confirming these synchronous configurations and never a
    /// newer one.
    stuck_with: Option<Vec<SyncConfig>>,
    status_query_fails: bool,
}

impl Scenario {
    pub(crate) fn new(list: &str, change: impl FnOnce(&mut ClusterSpec)) -> Self {
        let mut bench = Bench::empty();
        let members: Vec<_> = list.split_whitespace().map(m).collect();
        let first = members[0].clone();
        let mut spec = ClusterSpec::new(members.clone());
        change(&mut spec);
        bench.ok(Change::CreateCluster { spec });
        for name in &members {
            bench.ok(register(name.as_str(), &format!("node-{name}"), None));
        }
        bench.ok(Change::BeginBootstrap { member: first.clone() });
        let system_id = crate::fixture::SYSTEM;
        bench.ok(Change::FinishBootstrap { member: first.clone(), system_id, epoch: Epoch(1) });
        let leader = TestLeader::new();
        let mut scenario = Self {
            bench,
            leader,
            primary: first.to_string(),
            primary_lsn: 500,
            stuck_with: None,
            status_query_fails: false,
        };
        let first = holder(first.as_str(), 2, 1, 100, 1);
        scenario.leader.receive(&first.member.to_string(), sealed_report(&first));
        scenario.fail_over();
        let syncs = scenario.syncs();
        assert!(syncs.ends_with(&[without_seq(&scenario.bench.state().syncs).pop().unwrap()]));
        scenario
    }

    /// Applies the planner's choice of a new primary, then records that it is promoted and accepts
    /// writes.
    fn fail_over(&mut self) -> Grant {
        let plan = self.leader.plan(&self.bench);
        let Some(Change::Grant(grant)) = plan.proposal else { panic!("{:?}", plan.findings) };
        self.bench.ok(Change::Grant(grant.clone()));
        self.primary = grant.member.to_string();
        let start = promotion(&self.bench, self.bench.state().epoch.0 * 100);
        self.bench.ok(start);
        let active = activation(&self.bench);
        self.bench.ok(active);
        grant
    }

    pub(crate) fn syncs(&self) -> Vec<SyncConfig> {
        without_seq(&self.bench.state().syncs)
    }

    /// Returns the current value for `synchronous_standby_names`.
    pub(crate) fn setting(&self) -> String {
        self.bench.state().current_sync().unwrap().standby_names_setting()
    }

    /// Simulates half a second in which the given standbys stream, each with its lag in bytes.
    pub(crate) fn step(&mut self, streaming: &[(&str, u64)]) -> Vec<&'static str> {
        self.leader.advance_ms(500);
        let epoch = self.bench.state().epoch.0;
        self.leader.renewed(epoch);
        let names: Vec<&str> = streaming.iter().map(|s| s.0).collect();
        let syncs = self.stuck_with.clone().unwrap_or_else(|| self.bench.state().syncs.clone());
        let mut report = primary(&self.primary, epoch, &names.join(" "), Some(&syncs));
        if let MemberCondition::Primary(view) = &mut report.condition {
            view.flushed = Some(Lsn(self.primary_lsn));
            for (name, behind) in streaming {
                view.standbys.get_mut(&m(name)).unwrap().flushed = Lsn(self.primary_lsn - behind);
            }
        }
        if self.status_query_fails {
            report = without_status(report);
        }
        let primary = self.primary.clone();
        self.leader.receive(&primary, report);
        for (name, behind) in streaming {
            self.leader.receive(name, standby(name, epoch, self.primary_lsn - behind));
        }
        let plan = self.leader.plan(&self.bench);
        if let Some(change) = plan.proposal.clone() {
            self.bench.ok(change);
        }
        rules(&plan)
    }

    pub(crate) fn steps(&mut self, seconds: u64, streaming: &[(&str, u64)]) {
        for _ in 0..seconds * 2 {
            self.step(streaming);
        }
    }

    /// Simulates the loss of the primary. The given members report their final WAL positions for
    /// the failover, each with its lag in bytes.
    pub(crate) fn lose_primary(&mut self, sealed_at: &[(&str, u64)]) {
        self.bench.close(CloseReason::LeaseLost, false);
        self.report_sealed(sealed_at);
        self.leader.advance_ms(3_100);
        self.report_sealed(sealed_at);
    }

    fn report_sealed(&mut self, sealed_at: &[(&str, u64)]) {
        let epoch = self.bench.state().epoch.0;
        self.leader.observed.observe_state(self.bench.state(), self.leader.now);
        for (name, behind) in sealed_at {
            let report = sealed_report(&sealed(name, epoch + 1, epoch, self.primary_lsn - behind));
            self.leader.receive(name, report);
        }
    }
}

#[test]
fn strict_never_lowers_the_quorum() {
    let mut scenario = Scenario::new("a b c", |s| (s.write_quorum, s.write_quorum_min) = (2, 2));
    assert_eq!(scenario.setting(), "ANY 2 (\"b\", \"c\")");
    scenario.steps(60, &[("b", 0)]);
    assert_eq!(scenario.setting(), "ANY 2 (\"b\", \"c\")");
    assert!(scenario.step(&[("b", 0)]).contains(&"sync.write-quorum"));
    assert_eq!(scenario.bench.state().alarms[&m("a")].len(), 1);
    // A third standby replaces the lost one.
    scenario.bench.ok(register("d", "node-d", None));
    scenario.steps(3, &[("b", 0), ("d", 0)]);
    assert_eq!(scenario.setting(), "ANY 2 (\"b\", \"d\")");
    assert!(scenario.bench.state().alarms.is_empty());
}

/// With private standby names (an `application_name` with a secret suffix), a client that merely
/// uses a member's name cannot acknowledge commits.
#[test]
fn private_names_are_used_once_all_nodes_support_them() {
    let both = [("b", 0), ("c", 0)];
    let mut scenario = Scenario::new("a b c", |_| ());
    scenario.steps(3, &both);
    let private = |scenario: &Scenario| scenario.bench.state().current_sync().unwrap().private;
    assert!(!private(&scenario));
    scenario.leader.observed.level = FeatureLevel::SECOND;
    // A standby whose agent is unreachable would keep streaming under its plain name.
    scenario.leader.advance_ms(2_500);
    scenario.leader.renewed(2);
    let syncs = scenario.bench.state().syncs.clone();
    scenario
        .leader
        .receive("a", primary("a", 2, "b c", Some(&syncs)))
        .receive("b", standby("b", 2, 500));
    assert_eq!(scenario.leader.plan(&scenario.bench).proposal, None);
    scenario.steps(2, &both);
    assert!(private(&scenario));
    assert_eq!(scenario.bench.state().syncs.len(), 1);
    scenario.lose_primary(&both);
    assert!(scenario.fail_over().sync.private);
}

/// A standby added to the configuration acknowledges nothing until the primary applies that
/// configuration.
#[test]
fn commit_wait_alarm_uses_the_applied_config() {
    let mut scenario = Scenario::new("a b c", |_| ());
    scenario.steps(14, &[("c", 0)]);
    assert_eq!(scenario.setting(), "ANY 1 (\"c\")");
    scenario.stuck_with = Some(scenario.bench.state().syncs.clone());
    scenario.steps(3, &[("b", 0), ("c", 0)]);
    assert_eq!(scenario.setting(), "ANY 1 (\"b\", \"c\")");
    assert!(scenario.bench.state().alarms.is_empty());
    scenario.steps(7, &[("b", 0)]);
    assert!(scenario.step(&[("b", 0)]).contains(&"sync.write-quorum"));
    let alarms = &scenario.bench.state().alarms[&m("a")];
    assert!(alarms[0].text.contains("ANY 1 (c)"), "{alarms:?}");
    scenario.stuck_with = None;
    scenario.steps(1, &[("b", 0)]);
    assert!(scenario.bench.state().alarms.is_empty());
}

/// PostgreSQL reports a connection as streaming for a while after it was cut.
#[test]
fn stalled_acks_raise_alarm_before_connections_close() {
    let mut scenario = Scenario::new("a b c", |_| ());
    scenario.steps(14, &[("b", 0), ("c", 0)]);
    scenario.primary_lsn += 100;
    scenario.steps(4, &[("b", 100), ("c", 100)]);
    assert!(scenario.bench.state().alarms.is_empty());
    scenario.steps(3, &[("b", 100), ("c", 100)]);
    let alarms = &scenario.bench.state().alarms[&m("a")];
    assert_eq!(alarms[0].code, AlarmCode::CommitsWait, "{alarms:?}");
    scenario.steps(1, &[("b", 100), ("c", 0)]);
    assert!(scenario.bench.state().alarms.is_empty());
}

#[test]
fn write_quorum_shrinks_to_the_minimum_and_grows_again() {
    let mut scenario = Scenario::new("a b c", |s| s.write_quorum = 2);
    assert_eq!(scenario.setting(), "ANY 1 (\"b\", \"c\")", "no standby streams yet");
    scenario.steps(2, &[("b", 0), ("c", 0)]);
    assert_eq!(scenario.setting(), "ANY 2 (\"b\", \"c\")");
    scenario.steps(12, &[("b", 0)]);
    assert_eq!(scenario.setting(), "ANY 1 (\"b\")");
    scenario.steps(60, &[]);
    assert_eq!(
        scenario.setting(),
        "ANY 1 (\"b\")",
        "commits wait rather than use less than the minimum write quorum"
    );
    scenario.steps(2, &[("b", 0), ("c", 0)]);
    assert_eq!(scenario.setting(), "ANY 2 (\"b\", \"c\")");
}

#[test]
fn two_members_standby_is_not_promoted_after_primary_ran_alone() {
    let mut scenario = Scenario::new("a b", |_| {});
    assert_eq!(scenario.setting(), "", "no standby was available at bootstrap");
    scenario.steps(3, &[("b", 0)]);
    assert_eq!(scenario.setting(), "ANY 1 (\"b\")");
    scenario.steps(8, &[]);
    assert_eq!(scenario.setting(), "ANY 1 (\"b\")", "a brief outage does not shrink the quorum");
    scenario.steps(4, &[]);
    assert_eq!(scenario.setting(), "");
    // Only `a` has the commits that it acknowledged alone.
    scenario.lose_primary(&[("b", 0)]);
    let plan = scenario.leader.plan(&scenario.bench);
    assert!(rules(&plan).contains(&"takeover.read-quorum"), "{:?}", plan.findings);
    assert_eq!(plan.proposal, None);
    let a = sealed_report(&holder("a", 3, 2, 900, 2));
    scenario.leader.receive("a", a);
    assert_eq!(scenario.fail_over().member, m("a"));
}

#[test]
fn two_members_standby_is_promoted_alone() {
    let mut scenario = Scenario::new("a b", |_| {});
    scenario.steps(3, &[("b", 0)]);
    scenario.lose_primary(&[("b", 0)]);
    let grant = scenario.fail_over();
    assert_eq!(grant.member, m("b"));
    assert_eq!((grant.sync.w, grant.accept_data_loss), (0, None));
    scenario.primary = "b".to_owned();
    scenario.primary_lsn = 900;
    scenario.steps(3, &[("a", 0)]);
    assert_eq!(scenario.setting(), "ANY 1 (\"a\")");
}

#[test]
fn failover_lowers_write_quorum_down_to_the_minimum() {
    let mut scenario = Scenario::new("a b c", |s| s.write_quorum = 2);
    scenario.steps(3, &[("b", 0), ("c", 0)]);
    scenario.lose_primary(&[("b", 0), ("c", 0)]);
    let grant = scenario.fail_over();
    assert_eq!(
        (grant.member, grant.sync.standby_names_setting()),
        (m("b"), "ANY 1 (\"c\")".to_owned())
    );
    // With a minimum of two, the lost member has to return.
    let mut scenario = Scenario::new("a b c", |s| (s.write_quorum, s.write_quorum_min) = (2, 2));
    scenario.steps(3, &[("b", 0), ("c", 0)]);
    scenario.lose_primary(&[("b", 0), ("c", 0)]);
    let plan = scenario.leader.plan(&scenario.bench);
    let Some(Change::Grant(grant)) = plan.proposal else { panic!("{:?}", plan.findings) };
    assert_eq!(grant.sync.standby_names_setting(), "ANY 2 (\"a\", \"c\")");
}

/// A new primary's first synchronous configuration leaves out a long-unreachable member, which
/// would be missing from the next failover's read quorum.
#[test]
fn initial_sync_includes_old_primary_but_not_long_unreachable_members() {
    let lost = || {
        let mut scenario = Scenario::new("a b c", |_| ());
        scenario.steps(3, &[("b", 0), ("c", 0)]);
        scenario.steps(30, &[("c", 0)]);
        scenario
    };
    let mut scenario = lost();
    scenario.lose_primary(&[("c", 0)]);
    let grant = scenario.fail_over();
    assert_eq!(
        (grant.member, grant.sync.standby_names_setting()),
        (m("c"), "ANY 1 (\"a\")".to_owned())
    );
    // A newly elected leader cannot know that a member has been down for long.
    let mut scenario = lost();
    scenario.leader = TestLeader::new();
    scenario.lose_primary(&[("c", 0)]);
    assert_eq!(scenario.fail_over().sync.standby_names_setting(), "ANY 1 (\"a\", \"b\")");
}

#[test]
fn priority_mode_orders_standbys_by_priority() {
    let mut scenario = Scenario::new("a b c d", |s| s.synchronous = SynchronousMode::Priority);
    let prefer = |name: &str, value: i32| {
        let mut change = register(name, &format!("node-{name}"), None);
        if let Change::RegisterMember { priority, .. } = &mut change {
            *priority = value;
        }
        change
    };
    scenario.bench.ok(prefer("d", 9));
    scenario.bench.ok(prefer("c", 5));
    let all = [("b", 0), ("c", 0), ("d", 0)];
    scenario.steps(3, &all);
    assert_eq!(scenario.setting(), "FIRST 1 (\"d\", \"c\", \"b\")");
    // A new order is a new configuration, and goes through the usual joint change.
    scenario.bench.ok(prefer("b", 7));
    scenario.steps(2, &all);
    assert_eq!(scenario.setting(), "FIRST 1 (\"d\", \"b\", \"c\")");
    assert_eq!(scenario.bench.state().syncs.len(), 1);
    // Any of them may have acknowledged a commit, not only the first, so the read quorum needs all.
    scenario.lose_primary(&[("d", 0), ("c", 0)]);
    assert!(rules(&scenario.leader.plan(&scenario.bench)).contains(&"takeover.read-quorum"));
    scenario.report_sealed(&[("b", 0), ("c", 100), ("d", 100)]);
    assert_eq!(scenario.fail_over().member, m("b"));
}

#[test]
fn lagging_standby_is_dropped_until_it_catches_up() {
    let mut scenario = Scenario::new("a b c", |s| s.sync_lag_bytes_max = 1 << 20);
    scenario.primary_lsn = 1 << 30;
    scenario.steps(3, &[("b", 0), ("c", 0)]);
    assert_eq!(scenario.setting(), "ANY 1 (\"b\", \"c\")");
    scenario.steps(8, &[("b", 0), ("c", 2 << 20)]);
    assert_eq!(scenario.setting(), "ANY 1 (\"b\", \"c\")");
    scenario.steps(4, &[("b", 0), ("c", 2 << 20)]);
    assert_eq!(scenario.setting(), "ANY 1 (\"b\")");
    scenario.steps(4, &[("b", 0), ("c", 1 << 19)]);
    assert_eq!(scenario.setting(), "ANY 1 (\"b\")", "c still lags too much to be added back");
    scenario.steps(2, &[("b", 0), ("c", 1 << 17)]);
    assert_eq!(scenario.setting(), "ANY 1 (\"b\", \"c\")");
    // No standby is dropped if all lag or are down.
    scenario.steps(30, &[("b", 5 << 20)]);
    assert_eq!(scenario.setting(), "ANY 1 (\"b\", \"c\")");
    // With a minimum of zero, a lagging standby is still better than none.
    let mut scenario = Scenario::new("a b", |s| s.sync_lag_bytes_max = 1 << 20);
    scenario.primary_lsn = 1 << 30;
    scenario.steps(3, &[("b", 0)]);
    scenario.steps(30, &[("b", 5 << 20)]);
    assert_eq!(scenario.setting(), "ANY 1 (\"b\")");
    scenario.steps(12, &[]);
    assert_eq!(scenario.setting(), "");
}

#[test]
fn last_promotable_member_cannot_be_tagged_nofailover() {
    let mut scenario = Scenario::new("a b c", |_| {});
    scenario.steps(3, &[("b", 0), ("c", 0)]);
    for name in ["b", "c"] {
        scenario.bench.ok(tagged(name));
    }
    scenario.lose_primary(&[("b", 100), ("c", 0)]);
    assert_eq!(scenario.bench.rejected(tagged("a")).rule().name, "member.last-may-lead");
}

#[test]
fn candidates_cannot_be_tagged_during_failover() {
    let mut scenario = Scenario::new("a b c", |_| {});
    scenario.steps(3, &[("b", 0), ("c", 0)]);
    scenario.lose_primary(&[("b", 100), ("c", 0)]);
    for name in ["a", "b", "c"] {
        assert_eq!(scenario.bench.rejected(tagged(name)).rule().name, "member.settled-before-tags");
    }
    let primary = scenario.fail_over().member;
    let other = if primary == m("c") { "a" } else { "c" };
    scenario.bench.ok(tagged(other));
}

#[test]
fn tags_take_members_out_of_the_configuration() {
    type Set = fn(&mut Tags);
    let tags: [(&str, Set); 4] = [
        ("nosync", |t| t.nosync = true),
        ("nofailover", |t| t.nofailover = true),
        ("replicatefrom", |t| t.replicatefrom = Some(m("b"))),
        ("delay", |t| t.delay_ms = 60_000),
    ];
    for (what, set) in tags {
        let mut scenario = Scenario::new("a b c", |_| {});
        let both = [("b", 0), ("c", 0)];
        scenario.steps(3, &both);
        assert_eq!(scenario.setting(), "ANY 1 (\"b\", \"c\")");
        let mut change = register("c", "node-c", None);
        if let Change::RegisterMember { tags, .. } = &mut change {
            set(tags);
        }
        scenario.bench.ok(change);
        scenario.steps(2, &both);
        assert_eq!(scenario.setting(), "ANY 1 (\"b\")", "{what}");
        // `apply` also rejects a configuration with an ineligible member.
        let to = SyncConfig {
            seq: scenario.bench.state().next_sync,
            ..any(scenario.bench.state().epoch.0, 1, "c")
        };
        let refused = scenario.bench.rejected(Change::BeginSyncChange {
            expect_epoch: scenario.bench.state().epoch,
            expect_syncs: scenario.bench.state().syncs.clone(),
            to,
        });
        assert_eq!(refused.rule().name, "sync.valid", "{what}");
        // It can still be promoted if its tag allows that.
        scenario.lose_primary(&[("b", 100), ("c", 0)]);
        let promotable = matches!(what, "nosync" | "replicatefrom");
        assert_eq!(scenario.fail_over().member, m(if promotable { "c" } else { "b" }), "{what}");
    }
}

fn async_with_max_lag(max: u64) -> impl FnOnce(&mut ClusterSpec) {
    move |s| {
        s.synchronous = SynchronousMode::Async;
        (s.write_quorum, s.write_quorum_min, s.max_lag_bytes) = (0, 0, Some(max));
    }
}

#[test]
fn async_failover_loses_at_most_max_lag_bytes() {
    let mut scenario = Scenario::new("a b c", async_with_max_lag(1000));
    scenario.primary_lsn = 50_000;
    scenario.steps(3, &[("b", 200), ("c", 400)]);
    assert_eq!(scenario.setting(), "");
    // The primary is unreachable and a failover would succeed, so the epoch is closed.
    scenario.leader.advance_ms(2_300);
    for (name, behind) in [("b", 200), ("c", 400)] {
        let mut report: MemberReport = standby(name, 2, scenario.primary_lsn - behind);
        if let MemberCondition::Standby(view) = &mut report.condition {
            // It no longer streams, so the epoch of its last record is unknown.
            (view.streaming, view.wal_epoch) = (None, Epoch(0));
        }
        scenario.leader.receive(name, report);
    }
    let plan = scenario.leader.plan(&scenario.bench);
    assert!(matches!(plan.proposal, Some(Change::Close { .. })), "{:?}", plan.findings);
    scenario.lose_primary(&[("b", 200), ("c", 400)]);
    let grant = scenario.fail_over();
    assert_eq!((grant.member, grant.within_lag_of), (m("b"), Some(Lsn(50_000))));
    let granted = scenario.bench.state().history.iter().rev().find_map(|e| match &e.kind {
        EventKind::Granted { data_loss_accepted, at_stake, .. } => {
            Some((*data_loss_accepted, at_stake.clone().unwrap()))
        }
        _ => None,
    });
    let (accepted, stake) = granted.unwrap();
    assert!(accepted);
    assert_eq!((stake.by.as_str(), stake.primary_end), ("max_lag_bytes", Some(Lsn(50_000))));
    assert_eq!(stake.uncovered.len(), 1);
}

/// Starts a switchover to b, and closes epoch 2 for it.
fn close_for_switchover(bench: &mut Bench) {
    bench.ok(Change::StartSwitchover {
        expect_epoch: Epoch(2),
        target: m("b"),
        by: "test".to_owned(),
        requires_slots: false,
    });
    bench.close(CloseReason::Switchover, true);
}

/// A shutdown that was killed leaves commits that only the old primary has.
#[test]
fn async_switchover_waits_for_the_restarting_primary_despite_max_lag_bytes() {
    let standbys = [("b", 200), ("c", 400)];
    for is_reporting in [true, false] {
        let mut scenario = Scenario::new("a b c", async_with_max_lag(1000));
        scenario.primary_lsn = 50_000;
        scenario.steps(3, &standbys);
        close_for_switchover(&mut scenario.bench);
        // A new Raft leader receives the standbys' reports first.
        scenario.leader = TestLeader::new();
        scenario.report_sealed(&standbys);
        assert_eq!(scenario.leader.plan(&scenario.bench).proposal, None);
        scenario.leader.advance_ms(10_000);
        scenario.report_sealed(&standbys);
        if is_reporting {
            scenario.leader.receive("a", standby("a", 2, 0));
            assert_eq!(scenario.leader.plan(&scenario.bench).proposal, None);
            scenario.leader.receive("a", sealed_report(&holder("a", 3, 2, 50_000, 2)));
        }
        let plan = scenario.leader.plan(&scenario.bench);
        let within_lag_of = match plan.proposal {
            Some(Change::Grant(grant)) => grant.within_lag_of,
            Some(Change::CatchUp(_)) => None,
            _ => panic!("{:?}", plan.findings),
        };
        assert_eq!(within_lag_of.is_none(), is_reporting);
    }
}

/// Returns a cluster whose primary has stopped for a switchover to b, with its last commit at `end`.
/// Both standbys are sealed at LSN 400.
fn stopped_for_switchover(end: Option<u64>) -> (Scenario, Option<LastCommit>) {
    let mut scenario = Scenario::new("a b c", |_| ());
    scenario.steps(3, &[("b", 0), ("c", 0)]);
    scenario.leader.observed.level = FeatureLevel::THIRD;
    close_for_switchover(&mut scenario.bench);
    let last_commit = Some(LastCommit { epoch: Epoch(2), end: end.map(Lsn) });
    scenario.leader.receive("a", MemberReport { last_commit, ..standby("a", 2, 0) });
    scenario.report_sealed(&[("b", 100), ("c", 100)]);
    (scenario, last_commit)
}

#[test]
fn switchover_fetches_the_commits_that_only_the_old_primary_has() {
    assert_eq!(stopped_for_switchover(Some(400)).0.fail_over().member, m("b"));
    for end in [Some(401), None] {
        let (mut scenario, last_commit) = stopped_for_switchover(end);
        let plan = scenario.leader.plan(&scenario.bench);
        assert_eq!(
            (rules(&plan).last(), &plan.proposal),
            (Some(&"switchover.last-commits"), &None)
        );
        let lineage = scenario.bench.state().lineage.clone();
        let seal = sealed_report(&SealedState { lineage, ..holder("a", 3, 2, 500, 2) });
        scenario.leader.receive("a", MemberReport { last_commit, ..seal });
        let order = scenario.leader.plan(&scenario.bench).proposal.unwrap();
        assert!(matches!(&order, Change::CatchUp(order) if order.member == m("b")), "{order:?}");
        scenario.bench.ok(order);
        scenario.report_sealed(&[("b", 0)]);
        assert_eq!(scenario.fail_over().member, m("b"));
    }
}

#[test]
fn switchover_stops_waiting_for_an_old_primary_that_does_not_return() {
    let problems = vec!["a problem".to_owned()];
    let failed = MemberReport { problems, ..report("a", MemberCondition::Down) };
    for (waited_ms, latest) in
        [(2_000, Some(failed)), (5_000, None), (30_000, Some(standby("a", 2, 0)))]
    {
        let (mut scenario, last_commit) = stopped_for_switchover(Some(401));
        for (step_ms, is_granted) in [(waited_ms - 1, false), (1, true)] {
            scenario.leader.advance_ms(step_ms);
            scenario.report_sealed(&[("b", 100), ("c", 100)]);
            if let Some(latest) = latest.clone() {
                scenario.leader.receive("a", MemberReport { last_commit, ..latest });
            }
            let proposal = scenario.leader.plan(&scenario.bench).proposal;
            assert_eq!(matches!(proposal, Some(Change::Grant(_))), is_granted, "{proposal:?}");
        }
    }
}

#[test]
fn async_failover_is_refused_if_lag_is_too_high_or_unknown() {
    let mut scenario = Scenario::new("a b c", async_with_max_lag(1000));
    scenario.primary_lsn = 50_000;
    scenario.steps(3, &[("b", 2000), ("c", 4000)]);
    scenario.lose_primary(&[("b", 2000), ("c", 4000)]);
    let plan = scenario.leader.plan(&scenario.bench);
    assert_eq!(plan.proposal, None);
    assert_eq!(rules(&plan).last(), Some(&"takeover.max-lag"));
    // A leader without reports from the primary uses the LSN in the replicated state.
    let new_leader = |scenario: &mut Scenario| {
        scenario.leader = TestLeader::new();
        scenario.leader.plan(&scenario.bench);
        scenario.leader.advance_ms(10_000);
        scenario.report_sealed(&[("b", 2000), ("c", 4000)]);
    };
    let (epoch, recorded) = scenario.bench.state().primary_end.unwrap();
    assert_eq!((epoch, recorded), (Epoch(2), Lsn(50_000)));
    new_leader(&mut scenario);
    assert_eq!(rules(&scenario.leader.plan(&scenario.bench)).last(), Some(&"takeover.max-lag"));
    // Without a recorded LSN there is no failover, because a standby's information may be stale.
    scenario.bench.control.clusters.get_mut(&crate::fixture::cluster()).unwrap().primary_end = None;
    new_leader(&mut scenario);
    let mut b = sealed_report(&sealed("b", 3, 2, 48_000));
    if let MemberCondition::Standby(view) = &mut b.condition {
        view.primary_end = Some((Epoch(2), Lsn(48_000)));
    }
    scenario.leader.receive("b", b);
    let plan = scenario.leader.plan(&scenario.bench);
    assert_eq!(plan.proposal, None);
    assert_eq!(rules(&plan).last(), Some(&"takeover.read-quorum"));
    // `apply` checks again, whatever the proposer believed.
    scenario.bench.control.clusters.get_mut(&crate::fixture::cluster()).unwrap().primary_end =
        Some((Epoch(2), Lsn(50_000)));
    let evidence = vec![sealed("b", 3, 2, 48_000), sealed("c", 3, 2, 46_000)];
    let mut change = grant(&scenario.bench, "b", evidence, any(3, 0, ""));
    if let Change::Grant(grant) = &mut change {
        grant.within_lag_of = Some(Lsn(48_000));
    }
    assert_eq!(scenario.bench.rejected(change).rule().name, "takeover.max-lag");
}

#[test]
fn max_lag_bytes_never_overrides_a_synchronous_config() {
    let mut scenario = Scenario::new("a b c", |_| {});
    scenario.primary_lsn = 50_000;
    scenario.steps(3, &[("b", 0), ("c", 0)]);
    scenario.lose_primary(&[("b", 0)]);
    for (mode, max) in [
        (SynchronousMode::Quorum, Some(u64::MAX)),
        (SynchronousMode::Async, Some(u64::MAX)),
        (SynchronousMode::Async, None),
    ] {
        // The operator changed the mode, but the configuration in effect is still synchronous.
        let mut bench = scenario.bench.clone();
        let spec = &mut bench.control.clusters.get_mut(&crate::fixture::cluster()).unwrap().spec;
        (spec.synchronous, spec.max_lag_bytes) = (mode, max);
        let evidence = vec![sealed("b", 3, 2, 50_000)];
        let mut change = grant(&bench, "b", evidence, any(3, 1, "c"));
        if let Change::Grant(grant) = &mut change {
            grant.within_lag_of = Some(Lsn(50_000));
        }
        let refused = bench.rejected(change);
        assert_eq!(refused.rule().name, "takeover.read-quorum");
        assert!(matches!(
            refused,
            crate::state::command::Rejection::Candidate(CandidateRefusal::NotCovered { .. })
        ));
    }
}

#[test]
fn failing_status_query_removes_only_a_standby_that_is_down() {
    let mut scenario = Scenario::new("a b", |s| (s.write_quorum, s.write_quorum_min) = (1, 0));
    scenario.steps(10, &[("b", 0)]);
    scenario.status_query_fails = true;
    scenario.steps(60, &[("b", 0)]);
    assert_eq!(scenario.setting(), "ANY 1 (\"b\")");
    scenario.steps(15, &[]);
    assert_eq!(scenario.setting(), "");
}

#[test]
fn failing_status_query_gives_max_lag_bytes_no_lsn() {
    let mut scenario = Scenario::new("a b", async_with_max_lag(1000));
    (scenario.primary_lsn, scenario.status_query_fails) = (50_000, true);
    scenario.steps(3, &[]);
    scenario.lose_primary(&[("b", 40_000)]);
    assert_eq!(scenario.leader.plan(&scenario.bench).proposal, None);
}

#[test]
fn max_lag_bytes_uses_the_lsn_of_a_health_probe() {
    let mut scenario = Scenario::new("a b", async_with_max_lag(1000));
    scenario.steps(3, &[("b", 0)]);
    let mut report = without_status(primary("a", 2, "b", None));
    let MemberCondition::Primary(view) = &mut report.condition else { panic!() };
    view.commits.probed_end = Some(Lsn(50_000));
    scenario.leader.receive("a", report);
    scenario.lose_primary(&[("b", 0)]);
    assert_eq!(scenario.leader.plan(&scenario.bench).proposal, None);
}

#[test]
fn unknown_lsn_of_a_primary_is_zero_in_its_report() {
    let condition = without_status(primary("a", 2, "b", None)).condition;
    let MemberCondition::Primary(view) = condition else { panic!() };
    let sent = serde_json::to_value(&view).unwrap();
    assert_eq!(sent["flushed"], serde_json::to_value(Lsn(0)).unwrap());
    assert_eq!(view, serde_json::from_value(sent).unwrap());
}
