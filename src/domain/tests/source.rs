//! Cutovers beside other operations, and the planner's waits. The model checker covers the rest.

use quorate_types::{Epoch, Lsn};

use crate::fixture::*;
use crate::member::collations::CollationVerdict;
use crate::member::data_identity::DurableLsn;
use crate::member::source::{
    ReplayedRecord, has_lost_record, remembers_revert, reverted_source_alarm,
};
use crate::plan::check_restart;
use crate::protocol::lineage::Lineage;
use crate::protocol::zones::CrossZoneCommit;
use crate::state::alarm::{Alarm, AlarmCode};
use crate::state::archive::ArchiveProgress;
use crate::state::backup::BackupCoverage;
use crate::state::command::Change;
use crate::state::feature_level::FeatureLevel;
use crate::state::live_status::LiveStatus;
use crate::state::observation::{LastCommit, MemberCondition, MemberReport};
use crate::state::source::{
    FollowerWal, SourceChange, SourceConfig, SourceNote, SourceReport, SourceServerState,
    SourceStage, SourceStep, UncopiedData,
};
use crate::state::upgrade::{UpgradeChange, UpgradeRequest};
use crate::state::{CloseReason, SynchronousMode};

const ADDRESSES: [&str; 2] = ["first:5432", "second:5432"];
/// The end of the source's shutdown checkpoint.
const END: DurableLsn = DurableLsn { epoch: Epoch(1), lsn: Lsn(500) };
const TIMEOUT_MS: u64 = 1000;

fn round(bench: &Bench) -> u64 {
    bench.state().source.as_ref().map_or(0, |source| source.round)
}

fn change(bench: &Bench, step: SourceStep) -> Change {
    Change::Source(Box::new(SourceChange { expect_round: round(bench), step, by: String::new() }))
}

fn configure() -> SourceStep {
    let (addresses, user) = (ADDRESSES.map(str::to_owned).into(), "follower".to_owned());
    let config = SourceConfig { addresses, user, ..SourceConfig::default() };
    SourceStep::Configure { config, system_id: SYSTEM, take_over: names(""), life: 0 }
}

fn following() -> Bench {
    let mut bench = Bench::registered("a b", SynchronousMode::Quorum, 1);
    bench.control.level = FeatureLevel::FOURTH;
    bench.ok(change(&bench, configure()));
    let (address, lineage) = (ADDRESSES[0].to_owned(), Lineage::root(END.epoch));
    bench.ok(change(&bench, SourceStep::Track { address, lineage }));
    bench
}

fn fenced() -> Bench {
    let mut bench = following();
    bench.ok(change(&bench, SourceStep::Hold { after: None, timeout_ms: TIMEOUT_MS }));
    bench.ok(change(&bench, SourceStep::ConfirmFenced { stated_end: None }));
    bench
}

/// Reports a member at [`END`]. `primaries` says of each server that answers whether it is one.
fn source_report(bench: &Bench, primaries: &[bool]) -> SourceReport {
    let servers = ADDRESSES.into_iter().zip(primaries).map(|(address, is_primary)| {
        let lineage = is_primary.then(|| Lineage::root(END.epoch));
        (
            address.to_owned(),
            SourceServerState { end: END, highest: END.epoch, lineage, is_unassigned: false },
        )
    });
    let own = Some(FollowerWal {
        replayed: END,
        flushed: END.lsn,
        is_shutdown: true,
        highest: END.epoch,
    });
    SourceReport { round: round(bench), servers: servers.collect(), own, ..SourceReport::default() }
}

fn proposal(bench: &Bench, primaries: &[bool]) -> Option<Change> {
    proposal_for(bench, &source_report(bench, primaries))
}

fn proposal_for(bench: &Bench, source: &SourceReport) -> Option<Change> {
    let mut leader = TestLeader::new();
    for name in ["a", "b"] {
        let report = sealed_report(&sealed(name, 2, END.epoch.0, END.lsn.0));
        leader.receive(name, MemberReport { source: Some(source.clone()), ..report });
    }
    leader.plan(bench).proposal
}

#[test]
fn source_needs_its_feature_level() {
    let mut bench = Bench::registered("a b", SynchronousMode::Quorum, 1);
    bench.control.level = FeatureLevel::THIRD;
    bench.rejected(change(&bench, configure()));
}

#[test]
fn no_operation_gives_a_following_cluster_a_primary() {
    let (mut bench, expect_epoch, by) = (following(), END.epoch, String::new);
    let request = UpgradeRequest { to: 18, ..UpgradeRequest::default() };
    for change in [
        Change::BeginBootstrap { member: m("a") },
        Change::StartSwitchover { expect_epoch, target: m("a"), by: by(), requires_slots: false },
        Change::StartFailover {
            expect_epoch,
            target: None,
            accept_data_loss: true,
            primary_is_down: true,
            by: by(),
        },
        Change::StartRestore { expect_epoch, member: m("a"), by: by() },
        Change::Upgrade(UpgradeChange::Start {
            expect_epoch,
            request,
            from: 15,
            rehearser: m("b"),
            by: by(),
        }),
        grant(&bench, "a", vec![sealed("a", 2, 1, 500)], any(2, 1, "b")),
    ] {
        bench.rejected(change);
    }
}

#[test]
fn promotion_without_an_lsn_waits_for_every_server_until_its_timeout() {
    let mut bench = fenced();
    assert_eq!(proposal(&bench, &[false]), None);
    bench.wall.0 += TIMEOUT_MS;
    bench.ok(proposal(&bench, &[false]).unwrap());
    assert_eq!(bench.state().source_stage(), Some(SourceStage::Following));
}

#[test]
fn source_that_restarts_as_a_primary_stops_the_promotion_and_the_grant() {
    let mut bench = fenced();
    assert_eq!(proposal(&bench, &[true, false]), None);
    bench.ok(proposal(&bench, &[false, false]).unwrap());
    assert_eq!(bench.state().source_stage(), Some(SourceStage::Promoted));
    assert_eq!(proposal(&bench, &[true, false]), None);
    assert!(matches!(proposal(&bench, &[false, false]), Some(Change::Grant(_))));
}

#[test]
fn first_grant_waits_briefly_for_the_other_members() {
    let mut bench = fenced();
    bench.ok(proposal(&bench, &[false, false]).unwrap());
    let mut leader = TestLeader::new();
    leader.receive("a", sealed_report(&sealed("a", 2, 1, END.lsn.0)));
    leader.receive("b", standby("b", 1, END.lsn.0));
    assert_eq!(leader.plan(&bench).proposal, None);
    leader.advance_ms(500);
    assert!(matches!(leader.plan(&bench).proposal, Some(Change::Grant(_))));
}

#[test]
fn first_grant_needs_exactly_the_sources_wal() {
    let mut bench = fenced();
    bench.ok(proposal(&bench, &[false, false]).unwrap());
    let [behind, ahead, exact] =
        [499, 501, 500].map(|lsn| grant(&bench, "a", vec![sealed("a", 2, 1, lsn)], any(2, 1, "b")));
    bench.rejected(behind);
    bench.rejected(ahead);
    bench.ok(exact);
}

#[test]
fn neither_of_two_primaries_is_followed() {
    let bench = following();
    assert_eq!(proposal(&bench, &[true, true]), None);
    assert!(proposal(&bench, &[false, true]).is_some());
}

#[test]
fn manually_promoted_member_of_the_source_is_not_followed() {
    let bench = following();
    let mut report = source_report(&bench, &[false, true]);
    report.servers.values_mut().for_each(|server| server.is_unassigned = server.lineage.is_some());
    assert_eq!(proposal_for(&bench, &report), None);
}

#[test]
fn wal_that_a_failover_of_the_source_lost_may_have_been_acknowledged() {
    let mut bench = following();
    let mut track = |lineage: Lineage| {
        let address = ADDRESSES[1].to_owned();
        bench.ok(change(&bench, SourceStep::Track { address, lineage }));
        Vec::from_iter(bench.state().unwitnessed_epochs.iter().copied())
    };
    let (old, skipped) = (Lineage::root(END.epoch), END.epoch.next());
    assert_eq!(track(old.clone()), []);
    assert_eq!(track(old.with(skipped.next(), END.lsn)), [END.epoch, skipped]);
}

#[test]
fn wal_that_a_forced_promotion_lost_may_have_been_acknowledged() {
    for forced in [false, true] {
        let mut bench = fenced();
        let evidence = [(m("a"), source_report(&bench, &[false, false]))].into();
        bench.ok(change(&bench, SourceStep::Promote { evidence, forced }));
        assert_eq!(bench.state().unwitnessed_epochs.contains(&END.epoch), forced);
    }
}

#[test]
fn each_permit_blocks_promotions_until_it_is_returned() {
    let mut bench = following();
    let take = |run: &str| SourceStep::Note(SourceNote::TakePermit { holder: run.to_owned() });
    let hold = SourceStep::Hold { after: None, timeout_ms: TIMEOUT_MS };
    bench.rejected(change(&bench, take("early")));
    bench.ok(change(&bench, demote(&bench)));
    bench.ok(change(&bench, take("first")));
    bench.ok(change(&bench, take("second")));
    let returns = ["second", "first"].map(|run| {
        change(&bench, SourceStep::Note(SourceNote::ReturnPermit { holder: run.to_owned() }))
    });
    bench.ok(proposal(&bench, &[true]).unwrap());
    let evidence = [(m("a"), source_report(&bench, &[]))].into();
    let force = change(&bench, SourceStep::Promote { evidence, forced: true });
    for give_back in returns {
        bench.rejected(change(&bench, hold.clone()));
        bench.rejected(force.clone());
        bench.ok(give_back);
    }
    bench.clone().ok(force);
    bench.ok(change(&bench, hold));
}

fn demote(bench: &Bench) -> SourceStep {
    SourceStep::Demote {
        expect_epoch: bench.state().epoch,
        timeout_ms: TIMEOUT_MS,
        unconfirmed: true,
        protected: UncopiedData::NONE,
    }
}

fn share_repository(bench: &mut Bench) {
    let mut step = configure();
    if let SourceStep::Configure { config, .. } = &mut step {
        config.uses_repository = true;
    }
    bench.ok(change(bench, step));
}

#[test]
fn command_for_a_detached_source_is_void_for_the_next_one() {
    let mut bench = following();
    let stale = change(&bench, demote(&bench));
    share_repository(&mut bench);
    bench.ok(change(&bench, SourceStep::Detach));
    bench.wall.0 += TIMEOUT_MS;
    for _ in 0..4 {
        share_repository(&mut bench);
        bench.rejected(stale.clone());
    }
}

#[test]
fn possible_owner_of_the_repositories_is_not_detached() {
    let mut bench = following();
    share_repository(&mut bench);
    for (owner, is_allowed) in [(None, false), (Some(""), false), (Some("east"), true)] {
        let mut leader = TestLeader::new();
        let backups = Some(BackupCoverage {
            follows: owner.map(str::to_owned),
            looked: bench.wall,
            ..Default::default()
        });
        leader.receive("a", MemberReport { backups, ..standby("a", 1, END.lsn.0) });
        let live = LiveStatus {
            state: bench.state(),
            observations: &leader.observed,
            lease_age: None,
            now: leader.now,
        };
        assert_eq!(live.check_source_step(&SourceStep::Detach, false).is_ok(), is_allowed);
        assert_eq!(live.check_source_step(&SourceStep::Detach, true), Ok(()));
    }
}

#[test]
fn release_needs_every_complete_segment_in_the_archive() {
    const SEGMENT: u64 = 1 << 20;
    let mut bench = Bench::active("a b", 1);
    bench.control.level = FeatureLevel::FOURTH;
    bench.ok(change(&bench, configure()));
    bench.ok(change(&bench, demote(&bench)));
    bench.close(CloseReason::Switchover, true);
    let epoch = bench.state().epoch;
    let plan = |segments, ended| {
        let archived = Some(ArchiveProgress {
            epoch,
            ended,
            until: Lsn(segments * SEGMENT),
            histories: epoch.timeline(),
            start: Lsn(0),
            hole: Default::default(),
        });
        let mut leader = TestLeader::new();
        for name in ["a", "b"] {
            let seal = sealed(name, epoch.next().0, epoch.0, 3 * SEGMENT + 160);
            leader.receive(name, MemberReport { archived, ..sealed_report(&seal) });
        }
        leader.plan(&bench).proposal
    };
    assert_eq!(plan(2, false), None);
    assert!(matches!(step_of(plan(2, true)), SourceStep::Abort { .. }));
    assert!(matches!(step_of(plan(3, true)), SourceStep::Release { .. }));
}

fn step_of(proposal: Option<Change>) -> SourceStep {
    let Some(Change::Source(change)) = proposal else { panic!("{proposal:?}") };
    change.step
}

#[test]
fn release_needs_a_primary_without_protected_data() {
    let mut bench = Bench::active("a b", 1);
    bench.control.level = FeatureLevel::FOURTH;
    bench.ok(change(&bench, configure()));
    let (epoch, slots) =
        (bench.state().epoch, UncopiedData { logical_slots: true, ..UncopiedData::NONE });
    let step = SourceStep::Demote {
        expect_epoch: epoch,
        timeout_ms: TIMEOUT_MS,
        unconfirmed: true,
        protected: slots,
    };
    bench.ok(change(&bench, step));
    bench.close(CloseReason::Switchover, true);
    let plan = |uncopied| {
        let mut leader = TestLeader::new();
        for name in ["a", "b"] {
            let seal = sealed(name, epoch.next().0, epoch.0, 160);
            leader.receive(name, MemberReport { uncopied, ..sealed_report(&seal) });
        }
        leader.plan(&bench).proposal
    };
    let tables = UncopiedData { unlogged_tables: true, ..UncopiedData::NONE };
    assert!(matches!(step_of(plan(Some((epoch, tables)))), SourceStep::Release { .. }));
    for uncopied in [None, Some((Epoch(epoch.0 - 1), tables)), Some((epoch, slots))] {
        assert!(matches!(step_of(plan(uncopied)), SourceStep::Abort { .. }), "{uncopied:?}");
    }
}

#[test]
fn the_source_is_not_released_without_the_last_commit_of_the_primary() {
    let mut bench = Bench::active("a b c", 1);
    bench.control.level = FeatureLevel::FOURTH;
    bench.ok(change(&bench, configure()));
    let (epoch, protected) = (bench.state().epoch, UncopiedData::NONE);
    let (expect_epoch, timeout_ms) = (epoch, TIMEOUT_MS);
    let step = SourceStep::Demote { expect_epoch, timeout_ms, unconfirmed: false, protected };
    bench.ok(change(&bench, step));
    bench.close(CloseReason::Switchover, true);
    for (end, is_released) in [(160, true), (161, false)] {
        let mut leader = TestLeader::new();
        let last_commit = Some(LastCommit { epoch, end: Some(Lsn(end)) });
        leader.receive("a", MemberReport { last_commit, ..report("a", MemberCondition::Down) });
        let mut source = source_report(&bench, &[false]);
        source.servers.values_mut().for_each(|s| s.end = DurableLsn { epoch, lsn: Lsn(160) });
        for name in ["b", "c"] {
            let seal = sealed_report(&sealed(name, epoch.next().0, epoch.0, 160));
            leader.receive(name, MemberReport { source: Some(source.clone()), ..seal });
        }
        assert_eq!(leader.plan(&bench).proposal.is_some(), is_released);
    }
}

#[test]
fn an_aborted_demotion_waits_for_its_primary() {
    let mut bench = Bench::active("a b c", 1);
    bench.control.level = FeatureLevel::FOURTH;
    bench.ok(change(&bench, configure()));
    let (expect_epoch, protected) =
        (bench.state().epoch, UncopiedData { unlogged_tables: true, ..UncopiedData::NONE });
    bench.ok(change(
        &bench,
        SourceStep::Demote { expect_epoch, timeout_ms: TIMEOUT_MS, unconfirmed: true, protected },
    ));
    bench.close(CloseReason::Switchover, true);
    let seal = |name| sealed_report(&sealed(name, expect_epoch.next().0, expect_epoch.0, 160));
    let mut leader = TestLeader::new();
    let uncopied = Some((expect_epoch, protected));
    leader.receive("a", MemberReport { condition: MemberCondition::Down, uncopied, ..seal("a") });
    for name in ["b", "c"] {
        leader.receive(name, seal(name));
    }
    let abort = leader.plan(&bench).proposal.unwrap();
    bench.ok(abort);
    assert_eq!(leader.plan(&bench).proposal, None);
    leader.receive("a", seal("a"));
    let proposal = leader.plan(&bench).proposal.unwrap();
    bench.ok(proposal);
    assert_eq!(bench.state().tenure.as_ref().unwrap().member, m("a"));
}

#[test]
fn demotion_needs_the_lsn_of_the_primary() {
    let mut bench = Bench::active("a b", 1);
    bench.control.level = FeatureLevel::FOURTH;
    bench.ok(change(&bench, configure()));
    let mut source = source_report(&bench, &[false]);
    source.servers.values_mut().for_each(|server| server.end.epoch = bench.state().epoch);
    let report = MemberReport { source: Some(source), ..primary("a", 2, "b", None) };
    for (report, is_allowed) in [(report.clone(), true), (without_status(report), false)] {
        let mut leader = TestLeader::new();
        leader.receive("a", report);
        let (state, observations) = (bench.state(), &leader.observed);
        let live = LiveStatus { state, observations, lease_age: None, now: leader.now };
        assert_eq!(live.check_source_step(&demote(&bench), false).is_ok(), is_allowed);
    }
}

#[test]
fn hold_needs_members_that_could_commit() {
    let bench = following();
    let mut leader = TestLeader::new();
    for name in ["a", "b"] {
        let source = Some(source_report(&bench, &[true]));
        leader.receive(name, MemberReport { source, ..standby(name, 1, END.lsn.0) });
    }
    let hold = SourceStep::Hold { after: None, timeout_ms: TIMEOUT_MS };
    for (zones, nosync, is_allowed) in
        [(["x", "y"], false, true), (["x", "y"], true, false), (["x", "x"], false, false)]
    {
        let mut state = bench.state().clone();
        state.spec.write_quorum_min = 1;
        state.spec.cross_zone_commit = CrossZoneCommit::Required;
        for ((name, member), zone) in state.members.iter_mut().zip(zones) {
            member.tags.nosync = nosync;
            state.zones.insert(name.clone(), zone.parse().unwrap());
        }
        let (state, observations) = (&state, &leader.observed);
        let live = LiveStatus { state, observations, lease_age: None, now: leader.now };
        assert_eq!(live.check_source_step(&hold, false).is_ok(), is_allowed, "{zones:?} {nosync}");
    }
}

/// A member whose differing library is not in use reports `Unknown`, and may be promoted.
#[test]
fn hold_is_refused_while_a_member_has_other_collations() {
    let bench = following();
    let hold = SourceStep::Hold { after: None, timeout_ms: TIMEOUT_MS };
    for (verdict, rule) in [
        (None, None),
        (Some(CollationVerdict::Equal), None),
        (Some(CollationVerdict::Unknown), None),
        (Some(CollationVerdict::Mismatch), Some("source.collation")),
    ] {
        let mut leader = TestLeader::new();
        for (name, collations) in [("a", Some(CollationVerdict::Equal)), ("b", verdict)] {
            let source = Some(source_report(&bench, &[true]));
            let mut report = MemberReport { source, ..standby(name, 1, END.lsn.0) };
            report.service.collations = collations;
            leader.receive(name, report);
        }
        let (state, observations) = (bench.state(), &leader.observed);
        let live = LiveStatus { state, observations, lease_age: None, now: leader.now };
        let refusal = live.check_source_step(&hold, false).err();
        assert_eq!(refusal.map(|refusal| refusal.rule().name), rule, "{verdict:?}");
    }
}

#[test]
fn record_is_lost_only_if_the_primary_of_its_timeline_has_less_or_other_wal() {
    let bench = following();
    let is_lost = |is_primary, end, found| {
        let server = source_report(&bench, &[is_primary]).servers.into_values().next().unwrap();
        let record = ReplayedRecord { start: Lsn(8), end, header: [1; 24] };
        has_lost_record(bench.state(), &server, record, found)
    };
    let (same, other) = (Some([1; 24]), Some([2; 24]));
    assert!(is_lost(true, END, other));
    assert!(is_lost(true, DurableLsn { lsn: Lsn(600), ..END }, None));
    assert!(!is_lost(true, END, same));
    assert!(!is_lost(true, END, None));
    assert!(!is_lost(false, END, other));
    assert!(!is_lost(true, DurableLsn { epoch: END.epoch.next(), ..END }, other));
}

#[test]
fn only_the_primary_forgets_a_revert_of_the_source() {
    assert!(remembers_revert(following().state(), &m("a")));
    let bench = Bench::active("a b", 1);
    assert!(!remembers_revert(bench.state(), &m("a")));
    assert!(remembers_revert(bench.state(), &m("b")));
}

#[test]
fn hold_is_refused_while_a_member_has_wal_that_the_source_lost() {
    let bench = following();
    let hold = SourceStep::Hold { after: None, timeout_ms: TIMEOUT_MS };
    for (subject, rule) in [("/old/data", None), ("source", Some("source.last-record"))] {
        let mut leader = TestLeader::new();
        for name in ["a", "b"] {
            let source = Some(source_report(&bench, &[true]));
            let mut report = MemberReport { source, ..standby(name, 1, END.lsn.0) };
            if name == "b" {
                report.alarms.push(Alarm::with_subject(AlarmCode::LostCommits, subject, "lost"));
            }
            leader.receive(name, report);
        }
        let (state, observations) = (bench.state(), &leader.observed);
        let live = LiveStatus { state, observations, lease_age: None, now: leader.now };
        let refusal = live.check_source_step(&hold, false).err();
        assert_eq!(refusal.map(|refusal| refusal.rule().name), rule, "{subject}");
    }
}

#[test]
fn restart_is_refused_for_a_follower_with_wal_that_the_source_lost() {
    let rules_against = |bench: &Bench, report: MemberReport| -> Vec<&'static str> {
        let mut leader = TestLeader::new();
        leader.receive("b", report);
        let checked =
            check_restart(bench.state(), &leader.observed, Some(&m("b")), false, false, leader.now);
        checked.err().unwrap_or_default().iter().map(|problem| problem.rule().name).collect()
    };
    let mut running = standby("b", 1, END.lsn.0);
    assert!(rules_against(&following(), running.clone()).is_empty());
    running.alarms.push(reverted_source_alarm(&m("b"), END));
    let down = MemberReport { guard: None, condition: MemberCondition::Down, ..running.clone() };
    for report in [running.clone(), down] {
        assert_eq!(rules_against(&following(), report), ["restart.reverted-source"]);
    }
    // After a forced promotion, the member starts and streams again.
    assert!(rules_against(&Bench::active("a b", 1), running).is_empty());
}

/// `hactl` reads the source's LSN later than the members have reported theirs.
#[test]
fn hold_compares_members_with_the_source_as_of_their_reports() {
    let bench = following();
    let at = |mib: u64| DurableLsn { lsn: Lsn(END.lsn.0 + (mib << 20)), ..END };
    let hold = SourceStep::Hold { after: Some(at(100)), timeout_ms: TIMEOUT_MS };
    for (reported_mib, is_allowed) in [(0, true), (60, false)] {
        let mut source = source_report(&bench, &[true]);
        source.servers.values_mut().for_each(|server| server.end = at(reported_mib));
        let mut leader = TestLeader::new();
        for name in ["a", "b"] {
            let source = Some(source.clone());
            leader.receive(name, MemberReport { source, ..standby(name, 1, END.lsn.0) });
        }
        let (state, observations) = (bench.state(), &leader.observed);
        let live = LiveStatus { state, observations, lease_age: None, now: leader.now };
        assert_eq!(live.check_source_step(&hold, false).is_ok(), is_allowed, "{reported_mib}");
    }
}
