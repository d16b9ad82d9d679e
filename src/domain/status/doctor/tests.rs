//! Tests that each doctor check reports its problem, and reports nothing on a healthy cluster.

mod outages;
mod sizing;

use std::sync::Arc;
use std::time::Duration;

use quorate_types::disk_space::{DiskSpace, Disks};
use quorate_types::{BootTime, Epoch, Lsn, WallMillis};

use super::{
    CHECK_NAMES, Diagnosis, DoctorInput, Severity, Voter, check_controllers, cluster as examine,
    proxies,
};
use crate::fixture::{Bench, WALL, any, at_ms, cluster, m, primary, report, standby};
use crate::member::replay::{BlockingSession, ReplayCause, ReplayStatus};
use crate::protocol::sync_config::SyncConfig;
use crate::spec::PendingSetting;
use crate::state::alarm::{Alarm, AlarmCode};
use crate::state::backup::BackupCoverage;
use crate::state::command::Change;
use crate::state::event::EventKind;
use crate::state::observation::{Fencing, MemberCondition, MemberReport, NodeInfo, Observations};
use crate::state::{
    CloseReason, ClusterPause, ClusterPhase, ClusterState, EpochClosure, SynchronousMode,
    TenureStage,
};

const NOW_MS: u64 = 50_000;

/// A cluster of three members in epoch 2, with `a` as primary and every member reporting.
struct Fixture {
    state: ClusterState,
    observations: Observations,
    lease_age: Duration,
    voters: Vec<Voter>,
}

fn with_node_info(report: MemberReport) -> MemberReport {
    let (hanode, postgresql) = ("1.0.0".into(), "15.6".into());
    let about = NodeInfo { hanode, postgresql, wall: WALL, ..NodeInfo::default() };
    MemberReport { about, ..report }
}

impl Fixture {
    fn healthy() -> Self {
        let state = Bench::active("a b c", 1).state().clone();
        let started = Some(at_ms(0));
        let observations = Observations { first_observed: started, ..Observations::default() };
        let mut case = Self {
            state,
            observations,
            lease_age: Duration::from_millis(200),
            voters: voters("x y z"),
        };
        case.receive("a", primary("a", 2, "b c", None));
        case.receive("b", standby("b", 2, 500));
        case.receive("c", standby("c", 2, 500));
        case
    }

    fn receive(&mut self, name: &str, report: MemberReport) {
        self.receive_at(name, with_node_info(report), at_ms(NOW_MS));
    }

    fn receive_at(&mut self, name: &str, report: MemberReport, at: BootTime) {
        // Replace the report regardless of its sequence number.
        self.observations.members.remove(&m(name));
        self.observations.record(m(name), report, at);
    }

    /// Modifies a member's report.
    fn edit_report(&mut self, name: &str, change: impl FnOnce(&mut MemberReport)) {
        change(Arc::make_mut(&mut self.observations.members.get_mut(&m(name)).unwrap().report));
    }

    fn findings(&self) -> Vec<Diagnosis> {
        self.run_checks(examine)
    }

    fn run_checks(&self, examine: impl Fn(&DoctorInput<'_>) -> Vec<Diagnosis>) -> Vec<Diagnosis> {
        let name = cluster();
        let (state, observations) = (&self.state, &self.observations);
        let now = at_ms(NOW_MS);
        let voters = &self.voters[..];
        let lease_age = Some(self.lease_age);
        examine(&DoctorInput {
            name: &name,
            state,
            observations,
            lease_age,
            voters,
            now,
            wall: WALL,
        })
    }

    /// Returns the only finding that the named doctor check reports.
    fn finding(&self, check: &str) -> Diagnosis {
        let all = self.findings();
        let mut found = all.iter().filter(|d| d.check == check).cloned();
        let finding = found.next().unwrap_or_else(|| panic!("no {check} in {all:?}"));
        assert_eq!(found.next(), None);
        assert!(CHECK_NAMES.contains(&check) && !finding.hint.is_empty());
        finding
    }

    fn passes(&self, check: &str) -> bool {
        self.findings().iter().all(|d| d.check != check)
    }
}

#[test]
fn healthy_cluster_has_no_findings() {
    assert_eq!(Fixture::healthy().findings(), []);
}

#[test]
fn reports_passwordless_hba_rules_matching_a_proxy() {
    let mut case = Fixture::healthy();
    let member = case.state.members.get_mut(&m("a")).unwrap();
    member.address = "10.0.0.1:5432".into();
    let node = member.node.to_string();
    let mut found = |rules: &str, proxy: &str| {
        case.state.spec.hba = rules.split(';').map(str::to_owned).collect();
        let found = case.run_checks(|p| proxies(p, &[proxy]));
        assert!(
            found.iter().all(|d| CHECK_NAMES.contains(&d.check) && !d.message.contains("secret"))
        );
        found.into_iter().map(|d| d.message).collect::<String>()
    };
    for rules in [
        "host all all 10.0.0.0/8 trust # secret",
        "hostssl app web 10.0.0.0 255.255.255.0 ident map=secret",
        "host all all samehost trust",
        "host all all 0.0.0.0/0 trust",
        "host all web all md5;host all all all trust",
        "host all all all md5;host replication all all trust",
    ] {
        assert!(found(rules, &node).contains(&format!("matches the proxy on {node},")), "{rules}");
    }
    for rules in [
        "host all all 10.0.0.0/8 scram-sha-256",
        "local all all trust",
        "host all all 127.0.0.1/32 trust",
        "host all all localhost trust",
        "host all all 10.0.0.2/31 trust",
        "host all all ::/0 trust",
        "host all all 10.0.0.1/32 md5;host all all 10.0.0.0/8 trust",
    ] {
        assert_eq!(found(rules, &node), "", "{rules}");
    }
    // The leader does not know the address of an application host.
    let message = found("local all all peer;host all all 10.1.0.0/16 trust", "web1");
    assert!(
        message
            .starts_with("hba rule 2 (host all all 10.1.0.0/16 trust) may match the proxy on web1")
    );
    assert_eq!(found("host all all 127.0.0.0/8 trust;host all all samehost trust", "web1"), "");
    case.state.spec.hba = vec!["host all all all trust".into()];
    assert_eq!(case.run_checks(|p| proxies(p, &[])), []);
}

#[test]
fn findings_are_sorted_by_severity() {
    let mut case = Fixture::healthy();
    case.edit_report("b", |r| r.fencing = Fencing::BestEffort);
    case.edit_report("c", |r| r.problems.push("it is broken".into()));
    let severities: Vec<Severity> = case.findings().iter().map(|d| d.severity).collect();
    assert_eq!(severities, [Severity::Problem, Severity::Warning]);
}

#[test]
fn broken_invariants() {
    let mut case = Fixture::healthy();
    case.state.syncs[0].members.insert(m("a"));
    let finding = case.finding("cluster.invariants");
    assert!(finding.message.contains("no primary waits for itself"), "{finding}");
    assert_eq!(finding.severity, Severity::Problem);
}

#[test]
fn no_primary_is_open_for_writes() {
    let mut case = Fixture::healthy();
    case.state.tenure.as_mut().unwrap().stage = TenureStage::Promoted;
    assert!(case.finding("cluster.primary").message.contains("a is being promoted"));
    case.state.tenure.as_mut().unwrap().closed =
        Some(EpochClosure { reason: CloseReason::LeaseLost, at: WALL });
    assert!(
        case.finding("cluster.primary").message.contains("a is no longer primary (timeline 2)")
    );
    // Checks that need a primary report nothing in addition.
    assert!(case.passes("member.follows") && case.passes("cluster.candidates"));
    let empty = Bench::registered("a b", SynchronousMode::Quorum, 1);
    case.state = empty.state().clone();
    assert_eq!(case.state.phase, ClusterPhase::AwaitingMembers);
    assert_eq!(case.finding("cluster.primary").severity, Severity::Warning);
}

#[test]
fn reports_stalled_changes() {
    let mut case = Fixture::healthy();
    let newer = SyncConfig { seq: case.state.syncs[0].seq + 1, ..case.state.syncs[0].clone() };
    let to = newer.clone();
    case.state.syncs.push(newer);
    let mut event = case.state.history.back().unwrap().clone();
    (event.at, event.kind) = (WALL, EventKind::SyncChanging { to });
    case.state.history.push_back(event);
    assert!(case.passes("cluster.sync-change"));
    case.state.history.back_mut().unwrap().at = WallMillis(WALL.0 - 90_000);
    assert!(case.finding("cluster.sync-change").message.contains("for 90 s, the oldest is ANY 1"));
    // A failover that has just begun does not inherit the age of an earlier change.
    let granted = case.state.history.iter().find(|e| matches!(e.kind, EventKind::Granted { .. }));
    let mut granted = granted.unwrap().clone();
    granted.at = WALL;
    case.state.history.push_back(granted);
    assert!(case.passes("cluster.sync-change"));

    let mut bench = Bench::active("a b c", 1);
    let mut spec = bench.state().spec.clone();
    spec.parameters.insert("work_mem".into(), "8MB".into());
    bench.ok(Change::UpdateSpec { expect_revision: 1, spec, by: "test".into() });
    let mut case = Fixture::healthy();
    case.state = bench.state().clone();
    case.edit_report("b", |r| r.settings.revision = 1);
    case.edit_report("c", |r| r.settings.revision = 2);
    case.state.spec_history.back_mut().unwrap().at = WALL;
    assert!(case.passes("member.specification"));
    case.state.spec_history.back_mut().unwrap().at = WallMillis(WALL.0 - 90_000);
    assert_eq!(case.finding("member.specification").member, Some(m("b")));
}

#[test]
fn reports_primary_that_is_down() {
    let mut case = Fixture::healthy();
    case.edit_report("a", |r| r.condition = MemberCondition::Down);
    let finding = case.finding("member.leads");
    assert_eq!((finding.severity, finding.member), (Severity::Problem, Some(m("a"))));
}

#[test]
fn reports_primary_with_expired_lease() {
    let mut case = Fixture::healthy();
    case.lease_age = Duration::from_secs(20);
    case.receive_at("a", primary("a", 2, "b c", None), at_ms(NOW_MS - 20_000));
    let finding = case.finding("cluster.primary");
    assert!(finding.message.contains("has not renewed its lease for 20 s"), "{finding}");
    assert!(case.passes("member.follows") && case.passes("cluster.candidates"));
}

#[test]
fn a_new_leader_raises_no_false_alarm() {
    let mut case = Fixture::healthy();
    case.observations =
        Observations { first_observed: Some(at_ms(NOW_MS - 300)), ..Default::default() };
    assert_eq!(case.findings(), []);
    case.observations.first_observed = Some(at_ms(NOW_MS - 10_000));
    assert!(!case.passes("member.reports"));
}

#[test]
fn a_restart_is_not_advised_where_it_does_not_help() {
    let mut case = Fixture::healthy();
    let lowered = PendingSetting {
        name: "max_connections".into(),
        running: "50".into(),
        wanted: "20".into(),
        from_alter_system: false,
        first: "no restart lowers it; set it to 50".into(),
    };
    case.edit_report("b", |r| {
        r.alarms.push(Alarm::new(AlarmCode::PendingRestart, "settings wait"));
        r.settings.pending.push(lowered);
    });
    assert_eq!(case.finding("member.alarm").hint, "no restart lowers it; set it to 50");
}

#[test]
fn reports_paused_cluster() {
    let mut case = Fixture::healthy();
    let at = WallMillis(WALL.0 - 7_200_000);
    case.state.paused = Some(ClusterPause { by: "ada@ops".into(), at, until: None });
    let finding = case.finding("cluster.paused");
    assert_eq!(finding.message, "paused by ada@ops 120 min ago: automatic failover is disabled");
    let until = Some(WallMillis(WALL.0 + 90_000));
    case.state.paused = Some(ClusterPause { by: "ada@ops".into(), at, until });
    assert!(case.finding("cluster.paused").message.contains(", for another 2 min"));
}

#[test]
fn reports_slow_or_invalid_timing() {
    let mut case = Fixture::healthy();
    case.state.spec.timing.ttl_ms = 30_000;
    assert_eq!(case.finding("cluster.timing").severity, Severity::Warning);
    case.state.spec.timing.ttl_ms = 3_000;
    case.state.spec.timing.kill_margin_ms = 4_000;
    assert_eq!(case.finding("cluster.timing").severity, Severity::Problem);
}

#[test]
fn reports_reduced_write_quorum() {
    let mut case = Fixture::healthy();
    case.state.spec.write_quorum = 2;
    assert_eq!(case.finding("cluster.synchronous").severity, Severity::Warning);
    case.state.spec.write_quorum_min = 2;
    assert_eq!(case.finding("cluster.synchronous").severity, Severity::Problem);
    case.state.spec.synchronous = SynchronousMode::Async;
    assert!(case.passes("cluster.synchronous"));
    case = Fixture::healthy();
    let both = SyncConfig { seq: case.state.syncs[0].seq, ..any(2, 2, "b c") };
    case.state.spec.write_quorum = 2;
    case.state.syncs = vec![both];
    assert!(case.passes("cluster.synchronous"));
}

#[test]
fn reports_too_few_failover_candidates() {
    let mut case = Fixture::healthy();
    case.edit_report("b", |r| r.disks = disks(1));
    let finding = case.finding("cluster.candidates");
    assert!(
        finding.severity == Severity::Warning && finding.message.contains("only c"),
        "{finding}"
    );
    case.receive("c", report("c", MemberCondition::Down));
    assert_eq!(case.finding("cluster.candidates").severity, Severity::Problem);
    let mut alone = Fixture::healthy();
    alone.state.members.retain(|name, _| *name == m("a"));
    assert!(alone.finding("cluster.candidates").message.contains("only member"));
    let mut two = Fixture::healthy();
    two.state.members.remove(&m("c"));
    assert!(two.passes("cluster.candidates"), "the only standby is a candidate, which is enough");
}

#[test]
fn candidate_hint_names_the_cause() {
    let hint = |change: fn(&mut Fixture)| {
        let mut case = Fixture::healthy();
        change(&mut case);
        case.finding("cluster.candidates").hint
    };
    assert_eq!(
        hint(|case| case.receive_at("b", standby("b", 2, 500), at_ms(NOW_MS - 9_000))),
        "start node node-b (`systemctl start quorate`)"
    );
    assert_eq!(
        hint(|case| case.edit_report("b", |r| r.disks = disks(1))),
        "free disk space on node-b"
    );
    assert_eq!(
        hint(|case| case.state.members.get_mut(&m("b")).unwrap().tags.nofailover = true),
        "remove the nofailover tag from b"
    );
    assert_eq!(
        hint(|case| case.receive("b", report("b", MemberCondition::Down))),
        "run `hactl logs b` to see why b is not streaming"
    );
}

#[test]
fn hints_name_the_member() {
    let mut case = Fixture::healthy();
    case.receive("b", report("b", MemberCondition::Down));
    assert_eq!(case.finding("member.follows").hint, "check `hactl logs b`");
}

#[test]
fn tags_that_make_failover_impossible() {
    let mut case = Fixture::healthy();
    for name in ["b", "c"] {
        case.state.members.get_mut(&m(name)).unwrap().tags.nofailover = true;
    }
    assert_eq!(case.finding("cluster.tags").severity, Severity::Problem);
    case = Fixture::healthy();
    let b = case.state.members.get_mut(&m("b")).unwrap();
    (b.tags.nofailover, b.priority) = (true, 5);
    assert!(case.finding("cluster.tags").message.contains("failover_priority 5"));
    case = Fixture::healthy();
    case.state.members.get_mut(&m("b")).unwrap().tags.replicatefrom = Some(m("z"));
    let finding = case.finding("cluster.tags");
    assert_eq!((finding.member, finding.node.as_deref()), (Some(m("b")), Some("node-b")));
}

#[test]
fn reports_recent_crashes() {
    let mut case = Fixture::healthy();
    case.state.crashes = vec![WallMillis(WALL.0 - 1000)];
    assert_eq!(case.finding("cluster.crashes").severity, Severity::Warning);
    case.state.crashes = vec![WallMillis(WALL.0 - 1000); 5];
    assert_eq!(case.finding("cluster.crashes").severity, Severity::Problem);
    case.state.crashes = vec![WallMillis(WALL.0 - case.state.spec.crash_window_ms - 1)];
    assert!(case.passes("cluster.crashes"));
}

#[test]
fn names_untested_builds() {
    for (version, vendor, named) in [
        ("19.0", "", "19.0, a version newer"),
        ("18rc1", "", "18rc1, a prerelease"),
        ("17.5", "(Acme 2)", "17.5 (Acme 2), a fork"),
    ] {
        let mut case = Fixture::healthy();
        for member in ["a", "b", "c"] {
            case.edit_report(member, |r| r.about.postgresql = version.into());
            case.edit_report(member, |r| r.about.postgresql_vendor = vendor.into());
        }
        assert!(case.finding("cluster.versions").message.contains(named), "{version}");
    }
}

#[test]
fn reports_version_mismatch() {
    let mut case = Fixture::healthy();
    case.edit_report("b", |r| r.about.hanode = "1.1.0".into());
    assert!(case.finding("cluster.versions").message.contains("1.0.0 (a, c), 1.1.0 (b)"));
    case = Fixture::healthy();
    case.edit_report("b", |r| r.about.postgresql = "15.7".into());
    assert_eq!(case.finding("cluster.versions").severity, Severity::Warning);
    case.edit_report("b", |r| r.about.postgresql = "16.1".into());
    assert_eq!(case.finding("cluster.versions").severity, Severity::Problem);
    // An unknown version is not a different version.
    case.edit_report("b", |r| r.about = NodeInfo::default());
    assert!(case.passes("cluster.versions"));
}

#[test]
fn reports_unreachable_members() {
    let mut case = Fixture::healthy();
    case.receive_at("b", standby("b", 2, 500), at_ms(NOW_MS - 9_000));
    assert!(case.finding("member.reports").message.contains("b has been unreachable for 9 s"));
    case.observations.members.remove(&m("b"));
    assert!(
        case.finding("member.reports")
            .message
            .contains("unreachable since the Raft leader was elected")
    );
    assert!(
        case.passes("member.follows"),
        "the replication state of an unreachable member is unknown"
    );
}

#[test]
fn reports_members_that_do_not_stream() {
    let cases = [
        (MemberCondition::Down, "is not running", Severity::Problem),
        (MemberCondition::Starting, "is starting or in recovery", Severity::Problem),
        (MemberCondition::Rewinding, "is being rewound", Severity::Warning),
        (
            MemberCondition::Cloning { source: m("a"), done_bytes: 1 << 20, total_bytes: 2 << 20 },
            "is being cloned from a: 1 of 2 MiB",
            Severity::Warning,
        ),
        (MemberCondition::Unknown, "the state of b is unknown", Severity::Problem),
    ];
    for (condition, part, severity) in cases {
        let mut case = Fixture::healthy();
        case.receive("b", report("b", condition));
        let finding = case.finding("member.follows");
        assert!(finding.message.contains(part) && finding.severity == severity, "{finding}");
    }
    let mut case = Fixture::healthy();
    case.receive("b", standby("b", 1, 500));
    assert!(case.finding("member.follows").message.contains("is not streaming"));
    case.receive("b", primary("b", 1, "", None));
    assert!(
        case.finding("member.follows")
            .message
            .contains("still running as primary on old timeline 1")
    );
}

#[test]
fn reports_standby_that_counts_in_no_quorum() {
    let mut case = Fixture::healthy();
    case.edit_report("b", |r| {
        let MemberCondition::Standby(view) = &mut r.condition else { panic!() };
        (view.counts, view.flushed) = (false, Lsn(1));
    });
    assert_eq!(case.finding("member.counts").member, Some(m("b")));
}

#[test]
fn reports_best_effort_fencing() {
    let mut case = Fixture::healthy();
    case.edit_report("a", |r| r.fencing = Fencing::BestEffort);
    assert_eq!(case.finding("member.fencing").member, Some(m("a")));
    case.edit_report("a", |r| r.fencing = Fencing::Cgroup);
    assert!(case.passes("member.fencing"));
}

#[test]
fn reports_clock_skew() {
    let mut case = Fixture::healthy();
    case.edit_report("b", |r| r.about.wall = WallMillis(WALL.0 + 2_500));
    assert!(case.finding("member.clock").message.contains("2.5 s ahead of the Raft leader's"));
    case.edit_report("b", |r| r.about.wall = WallMillis(WALL.0 - 60_000));
    assert!(case.finding("member.clock").message.contains("60.0 s behind"));
    case.edit_report("b", |r| r.about.wall = WallMillis(WALL.0 + 1_500));
    assert!(case.passes("member.clock"));
    // The age of the report is taken into account.
    let mut older = with_node_info(standby("b", 2, 500));
    older.about.wall = WallMillis(WALL.0 - 1_900);
    case.receive_at("b", older, at_ms(NOW_MS - 1_900));
    assert!(case.passes("member.clock"));
}

fn disks(free_mib: u64) -> Disks {
    let space = DiskSpace {
        free_bytes: free_mib << 20,
        total_bytes: 100 << 30,
        inodes: None,
        wal_segment_bytes: None,
    };
    Disks { data: Some(space), wal: None }
}

#[test]
fn reports_low_disk_space() {
    let mut case = Fixture::healthy();
    case.edit_report("a", |r| r.disks = disks(50_000));
    assert!(case.passes("member.space"));
    case.edit_report("a", |r| r.disks = disks(1_000));
    assert_eq!(case.finding("member.space").severity, Severity::Warning);
    case.edit_report("a", |r| {
        r.disks = disks(1);
        r.alarms = vec![Alarm::new(AlarmCode::SpaceCritical, "full")];
    });
    assert_eq!(case.finding("member.space").severity, Severity::Problem);
    assert!(case.passes("member.alarm"), "low disk space is reported only once");
}

#[test]
fn reports_configuration_drift_and_member_problems() {
    let mut case = Fixture::healthy();
    case.edit_report("b", |r| {
        r.problems = vec!["this node's configuration differs from x: y".into()]
    });
    assert_eq!(case.finding("member.configuration").severity, Severity::Warning);
    assert!(case.passes("member.problem"));
    case.edit_report("b", |r| r.problems = vec!["it does not start".into()]);
    assert_eq!(case.finding("member.problem").message, "it does not start");
    assert!(case.passes("member.configuration"));
}

#[test]
fn reports_active_alarms() {
    let mut case = Fixture::healthy();
    let alarm = Alarm::new(AlarmCode::PendingRestart, "settings wait");
    case.edit_report("b", |r| r.alarms = vec![alarm.clone()]);
    assert_eq!(case.finding("member.alarm").severity, Severity::Warning);
    case.edit_report("b", |r| r.alarms = vec![Alarm::new(AlarmCode::ArchiveFailing, "no")]);
    assert_eq!(case.finding("member.alarm").severity, Severity::Problem);
    // For an unreachable member, the alarms in the replicated state are used.
    case.observations.members.remove(&m("b"));
    assert!(case.passes("member.alarm"));
    case.state.alarms.insert(m("b"), vec![alarm]);
    assert!(case.finding("member.alarm").message.contains("pending-restart"));
    // The leader evaluates this alarm itself.
    case = Fixture::healthy();
    case.state.alarms.insert(m("a"), vec![Alarm::new(AlarmCode::CommitsWait, "waiting")]);
    assert!(case.passes("member.alarm"), "commits are no longer blocked");
    case.receive("a", primary("a", 2, "", None));
    let finding = case.finding("member.alarm");
    assert!(
        finding.severity == Severity::Problem && finding.message.contains("commits-wait"),
        "{finding}"
    );
}

#[test]
fn reports_ineffective_failsafe() {
    let check = "cluster.failsafe";
    let mut case = Fixture::healthy();
    for member in case.state.members.values_mut() {
        member.agent_address = Some(format!("{}:7400", member.node));
    }
    case.state.spec.failsafe = true;
    assert!(
        case.finding(check).message.contains("not in effect on timeline 2"),
        "{:?}",
        case.findings()
    );
    let tenure = case.state.tenure.as_mut().unwrap();
    tenure.failsafe = true;
    tenure.peers = [m("b"), m("c")].into();
    assert_eq!(case.findings(), []);

    // Two controllers share nodes with members and one is a witness: losing any two loses a member.
    case.voters = voters("node-a node-b z");
    assert!(
        case.finding(check).message.contains("2 of 3 controllers"),
        "{:?}",
        case.finding(check)
    );
    case.voters = voters("node-a y z");
    assert!(case.passes(check));

    case.state.members.get_mut(&m("b")).unwrap().agent_address = None;
    let finding = case.finding(check);
    assert!(finding.message.contains("its agent's address"), "{finding}");
    assert_eq!(finding.member, Some(m("b")));
    case.state.members.get_mut(&m("b")).unwrap().agent_address = Some("b:7400".to_owned());
    case.edit_report("b", |r| r.promised = Epoch(3));
    assert!(case.finding(check).message.contains("for a failover to timeline 3"));
    case.observations.members.remove(&m("b"));
    assert!(case.finding(check).message.contains("peer b is unreachable"));

    let mut case = Fixture { observations: Fixture::healthy().observations, ..case };
    case.state.tenure.as_mut().unwrap().peers = [m("c")].into();
    assert!(case.finding(check).message.contains("only one failsafe peer"));
    case.state.tenure.as_mut().unwrap().peers.clear();
    assert_eq!(case.finding(check).severity, Severity::Problem);

    case.state.tenure.as_mut().unwrap().peers = [m("b"), m("c")].into();
    case.state.spec.failsafe = false;
    assert!(case.finding(check).message.contains("still in effect"));
}

fn voters(hosts: &str) -> Vec<Voter> {
    let voter = |(i, host): (usize, &str)| Voter {
        name: format!("n{}", i + 1),
        host: host.to_owned(),
        is_leader: i == 0,
        since_last_response: Some(Duration::from_millis(100)),
        lag_entries: Some(0),
        ..Voter::default()
    };
    hosts.split_whitespace().enumerate().map(voter).collect()
}

#[test]
fn reports_even_or_colocated_controllers() {
    assert_eq!(check_controllers(&voters("x y z")), []);
    let checks =
        |voters: &[Voter]| check_controllers(voters).iter().map(|d| d.check).collect::<Vec<_>>();
    assert_eq!(checks(&voters("x y")), ["control-plane.voters"]);
    assert_eq!(checks(&voters("x")), ["control-plane.voters"]);
    assert_eq!(checks(&voters("x x x")), ["control-plane.hosts"]);
    assert!(
        check_controllers(&voters("w x y z"))[0]
            .message
            .contains("4 voters tolerate 1 failure, the same as 3")
    );
    for check in ["control-plane.voters", "control-plane.hosts", "control-plane.follows"] {
        assert!(CHECK_NAMES.contains(&check));
    }
}

#[test]
fn builds_of_one_version_are_told_apart() {
    let [old, new] =
        ["0", "1"].map(|last| format!("0.4.0+20261229232615.gc8ca20c1.s1234567{last}"));
    let mut case = Fixture::healthy();
    for (member, version) in [("a", &old), ("b", &new), ("c", &old)] {
        case.edit_report(member, |r| r.about.hanode = version.clone());
    }
    let expected = format!("{old} (a, c), {new} (b)");
    assert!(case.finding("cluster.versions").message.ends_with(&expected));

    let with = |second: &str| {
        let versions = [("a", old.as_str()), ("b", second), ("c", old.as_str())];
        let versions = versions.map(|(node, version)| (node.to_owned(), version.to_owned()));
        super::check_controller_versions(&versions.into())
    };
    assert_eq!((with(&old), with("")), (None, None));
    let finding = with(&new).unwrap();
    assert!(CHECK_NAMES.contains(&finding.check) && finding.message.ends_with(&expected));
}

#[test]
fn reports_unreachable_or_lagging_controllers() {
    let with = |since_last_response, lag_entries| {
        let mut voters = voters("x y z");
        (voters[2].since_last_response, voters[2].lag_entries) = (since_last_response, lag_entries);
        check_controllers(&voters)
    };
    let ms = |ms| Some(Duration::from_millis(ms));
    assert_eq!(with(ms(4_000), Some(900)), []);
    assert!(with(ms(7_000), Some(0))[0].message.contains("n3 has been unreachable for 7 s"));
    assert!(with(ms(0), Some(2_000))[0].message.contains("2000 entries"));
    let never = with(None, None);
    assert_eq!(never[0].node.as_deref(), Some("n3"));
    // The time of the last response is unknown, but the Raft log is complete.
    assert_eq!(with(None, Some(0)), []);

    let mut moved = voters("x y z");
    (moved[2].since_last_response, moved[2].address) = (ms(7_000), "z:7400".to_owned());
    moved[2].advertised = Some("w:7400".to_owned());
    assert!(
        check_controllers(&moved)[0]
            .hint
            .contains("n3 runs at w:7400, but the Raft leader contacts it at z:7400")
    );

    let mut stalled = voters("x y z");
    (stalled[1].lag_entries, stalled[1].stalled) = (Some(1), ms(9_000));
    assert_eq!(check_controllers(&stalled), []);
    stalled[1].stalled = ms(12_000);
    assert!(
        check_controllers(&stalled)[0]
            .message
            .contains("n2 responds but has accepted no Raft log entry")
    );
}

#[test]
fn standby_cluster_is_healthy_while_members_replay() {
    let mut case = Fixture::healthy();
    (case.state.phase, case.state.tenure) = (crate::state::ClusterPhase::AwaitingMembers, None);
    let follow = |case: &mut Fixture, member: &str, lag_ms, age_ms: u64| {
        let following = crate::member::standby_cluster::StandbyClusterMember {
            serves_reads: true,
            lag_ms,
            ..Default::default()
        };
        let coverage = BackupCoverage {
            looked: WallMillis(WALL.0 - age_ms),
            from: Some(WallMillis(1)),
            until: Some(WallMillis(WALL.0 - 600_000)),
            follows: Some("north".to_owned()),
            following: Some(following),
            ..BackupCoverage::default()
        };
        case.edit_report(member, |r| {
            (r.condition, r.backups, r.about.wall) = (MemberCondition::Down, Some(coverage), WALL)
        });
    };
    ["a", "b", "c"].into_iter().for_each(|member| follow(&mut case, member, 0, 0));
    assert!(
        ["cluster.primary", "cluster.backups", "member.follows"]
            .iter()
            .all(|check| case.passes(check))
    );
    follow(&mut case, "b", 900_000, 0);
    assert!(case.finding("member.follows").message.contains("b is 15 min behind"));
    follow(&mut case, "b", 0, 60_000);
    assert!(case.finding("member.follows").message.contains("b is not replaying"));
}

#[test]
fn reports_unrestorable_backups() {
    let case = |behind_s: u64, key_exported| {
        let mut case = Fixture::healthy();
        let at = |ago_s: u64| Some(WallMillis(WALL.0 - ago_s * 1000));
        let (from, until) = (at(86_400), at(behind_s));
        let coverage =
            BackupCoverage { looked: WALL, from, until, key_exported, ..BackupCoverage::default() };
        case.edit_report("a", |r| r.backups = Some(coverage));
        case
    };
    assert_eq!(case(2, Some(true)).findings(), []);
    let key = case(2, Some(false)).finding("cluster.backup-key");
    assert!(key.severity == Severity::Warning && key.hint.contains("`hactl backup key`"));
    let late = case(600, None).finding("cluster.backups");
    assert!(late.message.contains("from the last 10 min"), "{late}");
    let mut none = case(2, None);
    none.edit_report("a", |r| r.backups.as_mut().unwrap().from = None);
    assert!(none.finding("cluster.backups").message.contains("nothing can be restored"));
}

#[test]
fn only_lasting_replay_lag_is_reported() {
    let with = |backlog_bytes, rate, waiting_ms| {
        let (bytes_per_second, cause) = (Some(rate), ReplayCause::Disk);
        let replay =
            ReplayStatus { backlog_bytes, bytes_per_second, waiting_ms, stalled_ms: 0, cause };
        let mut case = Fixture::healthy();
        case.edit_report("b", |r| r.replay = Some(replay));
        case
    };
    assert_eq!(with(40 << 20, 1 << 20, 2000).findings(), [], "a burst");
    assert_eq!(with(2 << 20, 1 << 20, 9000).findings(), [], "nearly done");
    assert_eq!(with(9000, 100, 9000).findings(), [], "briefly starved");
    assert!(!with(9000, 100, 40_000).passes("member.replay"));
    let mut case = with(40 << 20, 1 << 20, 9000);
    let message = case.finding("member.replay").message;
    assert!(message.ends_with("limited by disk I/O; expected failover time: 40 s"), "{message}");
    case.state.members.get_mut(&m("b")).unwrap().tags.delay_ms = 60_000;
    assert!(case.passes("member.replay"));
}

#[test]
fn hints_name_the_query_that_keeps_a_standby_from_streaming() {
    let mut case = Fixture::healthy();
    case.receive("a", primary("a", 2, "", None));
    case.observations.last_streaming.clear();
    case.observations.members.remove(&m("c"));
    let session = Some(BlockingSession { pid: 77, ..BlockingSession::default() });
    let cause = ReplayCause::Query { session };
    case.edit_report("b", |r| r.replay = Some(ReplayStatus { cause, ..ReplayStatus::default() }));
    assert!(case.finding("member.follows").hint.contains("hactl logs"), "its receiver runs");
    case.edit_report("b", |r| {
        let MemberCondition::Standby(view) = &mut r.condition else { panic!("b is a standby") };
        view.streaming = None;
    });
    for check in ["member.follows", "cluster.candidates", "member.alarm"] {
        assert!(case.finding(check).hint.contains("pg_terminate_backend(77)"), "{check}");
    }
}
