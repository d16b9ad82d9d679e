use super::*;
use crate::fixture::{Bench, TestLeader, m, sealed, sealed_report, standby};
use crate::plan::tests::{ended_report, grantee, healthy_cluster};
use crate::spec::validate_spec;
use crate::state::ClusterSpec;
use crate::state::command::Change;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{ClientSlot, MemberReport, SealedState};
use crate::state::operation::Restart;

const SECOND: i64 = 1_000_000;

fn slot(confirmed: u64) -> LogicalSlot {
    LogicalSlot {
        name: "app".to_owned(),
        database_oid: 5,
        plugin: "pgoutput".to_owned(),
        catalog_xmin: Some(700),
        restart: Lsn(100),
        confirmed: Lsn(confirmed),
        ..LogicalSlot::default()
    }
}

fn primary(epoch: u64, theirs: LogicalSlot, feedback: &[u32]) -> PrimarySlots {
    let slots = [(theirs.name.clone(), theirs)].into();
    PrimarySlots { epoch: Epoch(epoch), slots, feedback: feedback.to_vec() }
}

fn wal(seconds: i64) -> StandbyWal {
    let now = Some(seconds * SECOND);
    StandbyWal { from: Lsn(50), replay: Lsn(1000), replayed_us: now, streamed_us: now }
}

/// Returns the record of a copy at LSN 300 that was verified in epoch 2 at second 100.
fn verified() -> CopyRecord {
    let mut record = CopyRecord::new(Lsn(300));
    review_copy(&slot(300), &mut record, &primary(2, slot(300), &[700]), &wal(100));
    assert_eq!(copy_defect(&slot(300), &record, &wal(100)), None);
    record
}

#[test]
fn a_copy_is_usable_once_it_is_protected_and_has_caught_up() {
    let mut record = CopyRecord::new(Lsn(200));
    let defect = |at, record: &CopyRecord| copy_defect(&slot(at), record, &wal(100));
    assert_eq!(defect(200, &record), Some(CopyDefect::Unprotected));
    review_copy(&slot(200), &mut record, &primary(2, slot(200), &[]), &wal(100));
    assert_eq!(defect(200, &record), Some(CopyDefect::Unprotected));
    // The second slot is that of a cascading upstream, and its ID is from before a wraparound.
    let held = [701, u32::MAX - 5];
    let action = review_copy(&slot(200), &mut record, &primary(2, slot(300), &held), &wal(100));
    assert_eq!(action, CopyAction::Advance(Lsn(300)));
    assert_eq!(defect(299, &record), Some(CopyDefect::Behind));
    assert_eq!(defect(300, &record), None);
    // A consumer that keeps advancing does not keep the copy unusable.
    let action = review_copy(&slot(300), &mut record, &primary(2, slot(5000), &held), &wal(105));
    assert_eq!((action, defect(300, &record)), (CopyAction::Advance(Lsn(1000)), None));
}

#[test]
fn a_copy_that_is_older_than_the_feedback_must_be_level_with_the_primary() {
    let mut record = CopyRecord::new(Lsn(200));
    let mut review = |own, theirs, held| {
        review_copy(&slot(own), &mut record, &primary(2, slot(theirs), &[held]), &wal(100));
        copy_defect(&slot(own), &record, &wal(100))
    };
    assert_eq!(review(200, 200, 701), None);
    assert_eq!(review(200, 300, 701), Some(CopyDefect::Behind));
    assert_eq!(review(300, 400, 700), Some(CopyDefect::Behind), "the feedback begins to hold it");
    assert_eq!(review(400, 500, 700), None);
}

#[test]
fn a_break_in_the_feedback_requires_a_new_verification() {
    let cut_off = StandbyWal { streamed_us: None, ..wal(100) };
    let mut record = verified();
    review_copy(&slot(300), &mut record, &primary(2, slot(400), &[]), &cut_off);
    assert_eq!(copy_defect(&slot(300), &record, &cut_off), None, "it has received nothing");
    assert_eq!(copy_defect(&slot(300), &record, &wal(140)), Some(CopyDefect::Unprotected));
    for (epoch, at) in [(2, 140), (3, 101)] {
        let mut record = verified();
        review_copy(&slot(300), &mut record, &primary(epoch, slot(400), &[700]), &wal(at));
        assert_eq!(copy_defect(&slot(300), &record, &wal(at)), Some(CopyDefect::Behind));
    }
}

#[test]
fn obsolete_and_damaged_copies_are_dropped() {
    let (recreated, defect) = (DropReason::Recreated, DropReason::Defect);
    let table = [
        (slot(300), LogicalSlot { name: "other".to_owned(), ..slot(300) }, DropReason::Gone),
        (slot(300), LogicalSlot { plugin: "wal2json".to_owned(), ..slot(400) }, recreated),
        (slot(300), LogicalSlot { database_oid: 6, ..slot(400) }, recreated),
        (slot(300), LogicalSlot { two_phase: true, ..slot(400) }, recreated),
        (slot(300), slot(250), recreated),
        (slot(401), slot(400), defect(CopyDefect::Ahead)),
        (LogicalSlot { lost: true, ..slot(300) }, slot(400), defect(CopyDefect::Invalidated)),
        (LogicalSlot { restart: Lsn(49), ..slot(300) }, slot(400), defect(CopyDefect::WalMissing)),
    ];
    for (own, theirs, reason) in table {
        let mut record = verified();
        let action = review_copy(&own, &mut record, &primary(2, theirs, &[700]), &wal(101));
        assert_eq!(action, CopyAction::Drop(reason));
        assert!(copy_defect(&own, &record, &wal(101)).is_some(), "{reason}");
    }
}

#[test]
fn a_former_primary_keeps_a_slot_that_is_ahead_of_the_new_one() {
    let mut record = CopyRecord::original();
    assert_eq!(copy_defect(&slot(500), &record, &wal(100)), None);
    for at in [100, 105] {
        let action = review_copy(&slot(500), &mut record, &primary(3, slot(300), &[700]), &wal(at));
        assert_eq!((action, copy_defect(&slot(500), &record, &wal(at))), (CopyAction::Keep, None));
    }
}

#[test]
fn only_lasting_slots_are_kept() {
    let named = |name: &str| LogicalSlot { name: name.to_owned(), ..slot(300) };
    assert!(slot(300).is_kept() && named("pg_main_sync_1_2").is_kept());
    for other in [
        slot(0),
        named("pg_16400_sync_16390_7311234567890123456"),
        LogicalSlot { temporary: true, ..slot(300) },
        LogicalSlot { lost: true, ..slot(300) },
        LogicalSlot { native: true, ..slot(300) },
    ] {
        assert!(!other.is_kept(), "{other:?}");
    }
}

fn cluster(members: &str) -> (Bench, TestLeader) {
    let (mut bench, mut leader) = healthy_cluster(members, 1);
    leader.observed.level = FeatureLevel::THIRD;
    let spec = ClusterSpec { failover_slots: true, ..bench.state().spec.clone() };
    let expect_revision = bench.state().spec_revision;
    bench.ok(Change::UpdateSpec { expect_revision, spec, by: "operator".to_owned() });
    (bench, leader)
}

fn with_slot(mut report: MemberReport, copied: bool) -> MemberReport {
    let name = "app".to_owned();
    report.slots = vec![ClientSlot { name, logical: true, copied, needs_restart: !copied }];
    report
}

#[test]
fn standbys_restart_one_at_a_time_and_never_stall_commits() {
    let restarted = |bench: &Bench, leader: &mut TestLeader| {
        leader.advance_ms(1);
        let mut bench = bench.clone();
        while let Some(change) = leader.plan(&bench).proposal {
            if let Change::StartRestart { restart: Restart::Member { member, .. }, .. } = &change {
                return Some((member.clone(), change));
            }
            bench.ok(change);
        }
        None
    };
    let (mut bench, mut leader) = cluster("a b c");
    assert_eq!(restarted(&bench, &mut leader), None);
    for name in ["b", "c"] {
        leader.receive(name, with_slot(standby(name, 2, 500), false));
    }
    let (member, change) = restarted(&bench, &mut leader).unwrap();
    assert_eq!(member, m("b"));

    // Commits would wait for c, which lags, so c restarts first.
    let mut report = crate::fixture::primary("a", 2, "b c", Some(&bench.state().syncs));
    if let crate::state::observation::MemberCondition::Primary(view) = &mut report.condition {
        view.flushed = Some(Lsn(32 << 20));
        view.standbys.get_mut(&m("b")).unwrap().flushed = Lsn(32 << 20);
    }
    leader.receive("a", report);
    assert_eq!(restarted(&bench, &mut leader).unwrap().0, m("c"));
    bench.ok(change);
    assert_eq!(restarted(&bench, &mut leader), None);

    let (bench, mut leader) = cluster("a b");
    leader.receive("b", with_slot(standby("b", 2, 500), false));
    assert_eq!(restarted(&bench, &mut leader), None);
}

#[test]
fn a_failover_prefers_the_standby_with_usable_slots() {
    for (ready, other) in [("b", "c"), ("c", "b")] {
        let (mut bench, mut leader) = cluster("a b c");
        leader.receive("a", ended_report("a", 2, true));
        bench.ok(leader.plan(&bench).proposal.unwrap());
        for (name, copied) in [(ready, true), (other, false)] {
            let lineage = bench.state().lineage.clone();
            let seal = SealedState { lineage, ..sealed(name, 3, 2, 900) };
            leader.receive(name, with_slot(sealed_report(&seal), copied));
        }
        assert_eq!(grantee(leader.plan(&bench).proposal), ready);
    }
}

#[test]
fn feedback_may_arrive_through_any_upstream() {
    let mut state = cluster("a b c d").0.state().clone();
    state.members.get_mut(&m("d")).unwrap().tags.replicatefrom = Some(m("c"));
    state.members.get_mut(&m("b")).unwrap().tags.nofailover = true;
    assert_eq!(slot_source(&state, &m("d")).unwrap().feedback_slots, ["quorate_d", "quorate_c"]);
    assert_eq!(slot_source(&state, &m("b")), None);
    state.spec.failover_slots = false;
    assert_eq!(slot_source(&state, &m("d")), None);
}

#[test]
fn a_failover_skips_what_the_old_primary_may_have_sent() {
    let closed = |reason| {
        let (mut bench, _) = cluster("a b c");
        bench.close(reason, true);
        let mut state = bench.state().clone();
        (state.epoch, state.lineage) = (Epoch(3), state.lineage.with(Epoch(3), Lsn(1000)));
        state
    };
    let gap = |from, is_truncated| Some(WalGap { until: Lsn(from), is_truncated });
    let mut state = closed(CloseReason::Crashed);
    let reported = |lsn| move |member: &MemberName| (*member == m("a")).then_some(Lsn(lsn));
    assert_eq!(wal_gap(&state, |_| None), gap(1000 + GAP_MARGIN_BYTES, false));
    assert_eq!(wal_gap(&state, reported(5000)), gap(5000 + GAP_MARGIN_BYTES, false));
    assert_eq!(wal_gap(&state, reported(1 << 40)), gap(1000 + GAP_BYTES_MAX, true));
    state.primary_end = Some((Epoch(2), Lsn(7000)));
    assert_eq!(wal_gap(&state, reported(5000)), gap(7000 + GAP_MARGIN_BYTES, false));
    state.spec.failover_slots = false;
    assert_eq!(wal_gap(&state, |_| None), None);
    let mut state = closed(CloseReason::Crashed);
    for event in state.history.iter_mut() {
        if let EventKind::EpochClosed { reason, .. } = &mut event.kind {
            *reason = CloseReason::Switchover;
        }
    }
    assert_eq!(wal_gap(&state, |_| None), None);
    state.primary_end = Some((Epoch(2), Lsn(1000)));
    assert_eq!(wal_gap(&state, reported(5000)), None);
    state.primary_end = Some((Epoch(2), Lsn(7000)));
    assert_eq!(wal_gap(&state, |_| None), gap(7000 + GAP_MARGIN_BYTES, false));
}

#[test]
fn the_old_primarys_lsn_is_kept_until_it_is_passed() {
    let (mut bench, _) = cluster("a b c");
    bench.close(CloseReason::Crashed, true);
    let mut state = bench.state().clone();
    (state.epoch, state.lineage) = (Epoch(3), state.lineage.with(Epoch(3), Lsn(1000)));
    state.primary_end = Some((Epoch(2), Lsn(300 << 20)));
    assert!(is_skip_pending(&state, Lsn(2000)));
    assert!(!is_skip_pending(&state, Lsn(300 << 20)));
    state.primary_end = Some((Epoch(2), Lsn(1 << 40)));
    assert!(!is_skip_pending(&state, Lsn(1000 + GAP_BYTES_MAX)));
    state.spec.failover_slots = false;
    assert!(!is_skip_pending(&state, Lsn(2000)));
}

#[test]
fn the_option_needs_feedback_and_upgraded_nodes() {
    let mut spec = cluster("a b c").0.state().spec.clone();
    assert_eq!(spec.required_level(), FeatureLevel::THIRD);
    let is_refused = |spec: &ClusterSpec| {
        validate_spec(spec, 3).iter().any(|p| p.problem.contains("failover_slots"))
    };
    assert!(!is_refused(&spec));
    spec.parameters.insert("hot_standby_feedback".to_owned(), "OFF".to_owned());
    assert!(is_refused(&spec));
}

fn judge(
    fork: Option<u64>,
    watched: bool,
    asked: Option<u64>,
    confirmed: u64,
) -> Option<Resumption> {
    let consumer = ConsumerLsns {
        requested: asked.map(Lsn),
        confirmed: Lsn(confirmed),
        restart: None,
        wal_end: Lsn(900),
    };
    judge_resumption(Lsn(500), Lsn(fork.unwrap_or(500)), watched, consumer)
}

#[test]
fn consumer_that_resumes_past_the_skipped_wal_is_ahead() {
    for watched in [true, false] {
        let judge = |requested, confirmed| judge(None, watched, requested, confirmed);
        assert_eq!(judge(None, 500), None);
        assert_eq!(judge(Some(0), 100), Some(Resumption::Complete));
        assert_eq!(judge(Some(500), 900), Some(Resumption::Complete));
        assert_eq!(judge(Some(501), 100), Some(Resumption::Ahead(Lsn(501))));
        assert_eq!(judge(Some(901), 600), Some(Resumption::Ahead(Lsn(901))));
        assert_eq!(judge(None, 901), Some(Resumption::Ahead(Lsn(901))));
    }
    assert_eq!(judge(None, true, Some(600), 600), Some(Resumption::Ahead(Lsn(600))));
}

#[test]
fn consumer_whose_first_request_may_have_been_missed_is_unknown() {
    assert_eq!(judge(None, true, None, 501), Some(Resumption::Unknown));
    assert_eq!(judge(None, false, Some(600), 600), Some(Resumption::Unknown));
    let after_fork = |requested, confirmed| judge(Some(200), true, requested, confirmed);
    assert_eq!(after_fork(None, 200), None);
    assert_eq!(after_fork(Some(200), 600), Some(Resumption::Complete));
    assert_eq!(after_fork(Some(201), 100), Some(Resumption::Unknown));
    assert_eq!(after_fork(None, 201), Some(Resumption::Unknown));
}

/// Appends a promotion at `start` to the history, after an epoch that ended for `reason`.
fn promote(state: &mut ClusterState, reason: CloseReason, data_loss_accepted: bool, start: u64) {
    let (closed, epoch, lsn) = (state.epoch, state.epoch.next(), Lsn(start));
    let is_grant = |event: &&Event| matches!(event.kind, EventKind::Granted { .. });
    let mut grant = Event { epoch, ..state.history.iter().find(is_grant).unwrap().clone() };
    let kind = EventKind::EpochClosed { closed, member: m("a"), reason, stopped: true };
    state.history.push_back(Event::new(grant.id, grant.at, closed, kind));
    if let EventKind::Granted { data_loss_accepted: accepted, .. } = &mut grant.kind {
        *accepted = data_loss_accepted;
    }
    state.history.push_back(grant);
    (state.epoch, state.lineage) = (epoch, state.lineage.with(epoch, lsn));
}

#[test]
fn major_upgrade_needs_no_check() {
    const START: u64 = 1 << 40;
    let mut state = cluster("a b c").0.state().clone();
    state.primary_end = None;
    promote(&mut state, CloseReason::Switchover, false, START);
    let (system_id, ready) = (crate::fixture::SYSTEM, Vec::new());
    let kind = EventKind::Upgrade(UpgradeEvent::Committed { from: 15, to: 18, system_id, ready });
    *state.history.back_mut().unwrap() = Event::new(0, Default::default(), state.epoch, kind);
    state.epoch = state.epoch.next();
    state.lineage = state.lineage.with(state.epoch, Lsn(START + 1));
    let check = consumer_check(&state);
    assert!(state.spec.failover_slots && check.switchover.is_none());
    assert!(check.lossy_forks.iter().all(|fork| fork.start < Lsn(START)));
}

#[test]
fn check_names_the_promotions_that_may_have_lost_wal() {
    const START: u64 = 1 << 40;
    for failover_slots in [true, false] {
        let mut state = cluster("a b c").0.state().clone();
        (state.spec.failover_slots, state.primary_end) = (failover_slots, None);
        promote(&mut state, CloseReason::Switchover, false, START + 1);
        promote(&mut state, CloseReason::Switchover, false, START + 2);
        promote(&mut state, CloseReason::Crashed, false, START + 3);
        promote(&mut state, CloseReason::Failover, true, START + 4);
        assert_eq!(consumer_check(&state).switchover, None);
        promote(&mut state, CloseReason::Switchover, false, START + 5);
        let check = consumer_check(&state);
        let forks = check.lossy_forks.iter().filter_map(|fork| fork.start.0.checked_sub(START));
        // The oldest switchover is no longer among the events.
        let expected = if failover_slots { vec![1, 3, 4] } else { vec![4] };
        assert_eq!(forks.collect::<Vec<_>>(), expected);
        assert_eq!(check.switchover, state.lineage.last().filter(|_| failover_slots));
    }
}

#[test]
fn the_lsn_is_recorded_for_slots_that_are_not_listed_yet() {
    let (bench, mut leader) = cluster("a b c");
    for has_unlisted_slots in [false, true] {
        let report = crate::fixture::primary("a", 2, "b c", Some(&bench.state().syncs));
        leader.receive("a", MemberReport { has_unlisted_slots, ..report });
        let proposal = leader.plan(&bench).proposal;
        assert_eq!(
            matches!(proposal, Some(Change::NotePosition { .. })),
            has_unlisted_slots,
            "{proposal:?}"
        );
    }
}
