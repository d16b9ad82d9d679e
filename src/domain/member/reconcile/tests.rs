//! Tests of reconciliation over all combinations of desired state, process state, data and data
//! mark: no action is unsafe, and recoverable states make progress.

use quorate_types::{Epoch, Lsn};

use super::{Action, EndReason, LocalState, ProcessState, reconcile, reconcile_before_handover};
use crate::fixture::{SYSTEM, any, at_ms, cluster, guard, holder, m, sealed, standby_duty};
use crate::member::data_identity::DurableLsn;
use crate::member::desired::{DesiredState, PrimaryDuty, StandbyDuty, Upstream};
use crate::member::member_record::{DataMark, MemberRecord};
use crate::protocol::lease::{HolderLease, LeaseTiming};
use crate::protocol::lineage::Lineage;
use crate::protocol::sync_config::SyncConfig;
use crate::state::TenureStage;
use crate::state::observation::{ConfirmedSync, DataDirState};

const NOW_MS: u64 = 10_000;

/// Returns the test cluster's timeline history: epoch 1, then 4 from LSN 100, then 5 from LSN 200.
fn lineage() -> Lineage {
    Lineage::root(Epoch(1)).with(Epoch(4), Lsn(100)).with(Epoch(5), Lsn(200))
}

fn follow(epoch: u64, active: bool) -> DesiredState {
    DesiredState::Follow(duty(epoch, active))
}

fn duty(epoch: u64, active: bool) -> StandbyDuty {
    let others = vec![m("b"), m("c")];
    StandbyDuty { lineage: lineage(), active, others, ..standby_duty(epoch) }
}

/// Builds the desired state of a cascading standby in `epoch`.
fn cascaded(epoch: u64) -> StandbyDuty {
    let upstream = Upstream { member: m("c"), address: "c.example:5432".to_owned() };
    StandbyDuty { upstream: Some(upstream), counted: false, ..duty(epoch, true) }
}

fn primary(epoch: u64, stage: TenureStage) -> PrimaryDuty {
    PrimaryDuty {
        epoch: Epoch(epoch),
        guard: guard(b'a'),
        stage,
        syncs: vec![config(1, "b c"), config(2, "b")],
        handover: None,
        others: vec![m("b"), m("c")],
        waived: false,
    }
}

fn config(seq: u64, list: &str) -> SyncConfig {
    SyncConfig { seq, ..any(5, 1, list) }
}

const ACTIVE: TenureStage = TenureStage::Active { postmaster_start_us: 1 };

fn local(process: ProcessState) -> LocalState {
    let record = MemberRecord {
        system_id: Some(SYSTEM),
        promised: Epoch(5),
        ..MemberRecord::new(cluster(), m("a"))
    };
    let data = DataDirState::Present { system_id: SYSTEM };
    LocalState { guard: Some(guard(b'a')), process, ..LocalState::new(record, data) }
}

fn sealed_at(promise: u64, wal_epoch: u64, lsn: u64) -> ProcessState {
    let position = Some(sealed("a", promise, wal_epoch, lsn));
    ProcessState::Sealed { promise: Epoch(promise), position }
}

fn unconfirmed(promise: u64) -> ProcessState {
    ProcessState::Sealed { promise: Epoch(promise), position: None }
}

fn following(epoch: u64) -> ProcessState {
    ProcessState::Following { epoch: Epoch(epoch), address: "b.example:5432".to_owned() }
}

fn running(epoch: u64, promoted: bool, writes_open: bool) -> ProcessState {
    ProcessState::Primary { epoch: Epoch(epoch), promoted, confirmed: None, writes_open }
}

fn lease(epoch: u64, sent_ms: u64) -> Option<HolderLease> {
    Some(HolderLease::from_renewal(Epoch(epoch), at_ms(sent_ms), &LeaseTiming::default()))
}

fn next_action(desired: &DesiredState, local: &LocalState) -> Action {
    reconcile(&m("a"), desired, local, at_ms(NOW_MS))
}

/// Returns the variant name of an agent's action, for table-driven tests.
fn action_name(action: &Action) -> String {
    let text = format!("{action:?}");
    let end = text.find(['(', ' ']).unwrap_or(text.len());
    text[..end].to_owned()
}

fn every_desired() -> Vec<DesiredState> {
    let mut all = vec![
        DesiredState::Adopt { system_id: SYSTEM, epoch: Epoch(3) },
        DesiredState::Removed,
        DesiredState::Register,
        DesiredState::Wait { reason: "test" },
        DesiredState::Bootstrap,
    ];
    for epoch in [4, 5, 6] {
        all.push(DesiredState::Sealed { promise: Epoch(epoch) });
        all.push(follow(epoch, false));
        all.push(follow(epoch, true));
        all.push(DesiredState::Follow(cascaded(epoch)));
        let asked = |active| StandbyDuty {
            restart: Some(guard(b'a')),
            reinitialize: Some(7),
            expendable: true,
            ..duty(epoch, active)
        };
        all.extend([asked(false), asked(true)].map(DesiredState::Follow));
        all.push(DesiredState::Follow(StandbyDuty {
            restart: Some(guard(b'a')),
            ..duty(epoch, true)
        }));
        for stage in [TenureStage::Granted, TenureStage::Promoted, ACTIVE] {
            let mut with_handover = primary(epoch, stage);
            with_handover.handover = Some(m("b"));
            let mut other = primary(epoch, stage);
            other.guard = guard(9);
            all.extend([primary(epoch, stage), with_handover, other].map(DesiredState::Primary));
        }
    }
    all
}

fn every_local() -> Vec<LocalState> {
    let mut all = Vec::new();
    let confirmed =
        Some(ConfirmedSync { syncs: vec![config(2, "b"), config(3, "c")], postmaster_start_us: 1 });
    let newer =
        ProcessState::Primary { epoch: Epoch(5), promoted: true, confirmed, writes_open: true };
    let processes = [
        ProcessState::Down,
        ProcessState::Exiting,
        unconfirmed(5),
        sealed_at(5, 4, 150),
        sealed_at(5, 4, 250),
        sealed_at(5, 5, 900),
        sealed_at(6, 6, 900),
        following(4),
        following(5),
        following(6),
        running(5, false, false),
        running(5, true, false),
        running(5, true, true),
        newer,
    ];
    let marks = [
        DataMark::Intact,
        DataMark::Initialising,
        DataMark::Replacing,
        DataMark::Copied { source: Epoch(0), until: None },
        DataMark::Copied { source: Epoch(4), until: None },
        DataMark::Copied { source: Epoch(5), until: Some(Lsn(300)) },
        DataMark::Foreign,
    ];
    let present = DataDirState::Present { system_id: SYSTEM };
    let flags = [(false, false), (true, true)];
    let each = processes.iter().flat_map(|p| flags.map(|f| (p.clone(), f)));
    for (process, (consistent, lost)) in each {
        for mark in marks {
            for data in [
                DataDirState::Unknown,
                DataDirState::Empty,
                DataDirState::Incomplete,
                present.clone(),
            ] {
                for (promised, ended) in [(0, 0), (4, 0), (5, 4), (5, 5), (6, 5)] {
                    for held_lease in [None, lease(5, NOW_MS - 100), lease(5, NOW_MS - 2_700)] {
                        let mut state = local(process.clone());
                        (state.consistent, state.upstream_lost) = (consistent, lost);
                        state.record.data = mark;
                        state.record.promised = Epoch(promised);
                        state.record.ended = Epoch(ended);
                        state.data = data.clone();
                        state.lease = held_lease;
                        all.push(state);
                    }
                }
            }
        }
    }
    all
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn next_action_is_safe_for_all_desired_and_local_states() {
    let mut cases = 0;
    for local in every_local() {
        for desired in every_desired() {
            let action = next_action(&desired, &local);
            let (record, context) = (&local.record, format!("{action:?}\n{desired:?}\n{local:?}"));
            let leased = local.lease.is_some_and(|l| l.may_write(Epoch(5), at_ms(NOW_MS)));
            match &action {
                Action::Accept { epoch } => {
                    let DesiredState::Primary(duty) = &desired else { panic!("{context}") };
                    assert!(duty.epoch == *epoch && record.may_hold(*epoch), "{context}");
                    assert!(duty.stage == TenureStage::Granted, "{context}");
                    assert!(local.guard.as_ref() == Some(&duty.guard), "{context}");
                    let confirmed =
                        matches!(local.process, ProcessState::Sealed { position: Some(_), .. });
                    assert!(confirmed, "{context}");
                }
                Action::Promote { epoch, .. } => {
                    assert!(leased && epoch.0 == 5 && record.ended < *epoch, "{context}");
                    assert!(local.process == running(5, false, false), "{context}");
                }
                Action::OpenWrites { .. } | Action::ConfirmSync { .. } => {
                    assert!(leased && record.ended.0 < 5, "{context}");
                    if let (
                        Action::OpenWrites { sync, .. },
                        ProcessState::Primary { confirmed, .. },
                    ) = (&action, &local.process)
                    {
                        let runs = confirmed.as_ref().and_then(|c| c.syncs.last());
                        assert_eq!(
                            runs,
                            Some(sync),
                            "the primary must run the newest synchronous configuration: {context}"
                        );
                    }
                    if let (
                        Action::ConfirmSync { syncs },
                        ProcessState::Primary { confirmed, .. },
                    ) = (&action, &local.process)
                    {
                        let runs = confirmed.as_ref().and_then(|c| c.syncs.last()).map(|c| c.seq);
                        assert!(
                            syncs.last().map(|c| c.seq) >= runs,
                            "the synchronous configuration must not go backward: {context}"
                        );
                    }
                }
                Action::Adopt { system_id, .. } => {
                    assert!(matches!(desired, DesiredState::Adopt { .. }), "{context}");
                    let present = DataDirState::Present { system_id: *system_id };
                    assert!(
                        local.process == ProcessState::Down && local.data == present,
                        "{context}"
                    );
                }
                Action::Retire => {
                    assert!(
                        desired == DesiredState::Removed && local.process != ProcessState::Down,
                        "{context}"
                    );
                }
                Action::Initialise => {
                    assert!(desired == DesiredState::Bootstrap, "{context}");
                    let own = record.data == DataMark::Initialising;
                    assert!(local.data == DataDirState::Empty || own, "{context}");
                    assert!(local.process == ProcessState::Down, "{context}");
                }
                Action::Follow(d) | Action::StartFollowing(d) => {
                    assert!(
                        record.promised <= d.epoch,
                        "must not follow the primary of an older epoch: {context}"
                    );
                    assert!(!matches!(local.process, ProcessState::Primary { .. }), "{context}");
                    assert!(
                        record.data != DataMark::Foreign,
                        "must not follow with externally promoted data: {context}"
                    );
                    assert!(!(local.upstream_lost && d.upstream.is_some()), "{context}");
                }
                Action::Restart => {
                    let DesiredState::Follow(d) = &desired else { panic!("{context}") };
                    assert!(matches!(local.process, ProcessState::Following { .. }), "{context}");
                    assert!(
                        d.restart == local.guard,
                        "the restart is for another guard instance: {context}"
                    );
                }
                Action::Rewind(d) | Action::Clone(d) => {
                    assert!(
                        record.promised <= d.epoch,
                        "must not follow the primary of an older epoch: {context}"
                    );
                    assert!(!matches!(local.process, ProcessState::Primary { .. }), "{context}");
                    if let ProcessState::Sealed { position: Some(p), .. } = &local.process
                        && record.data != DataMark::Foreign
                    {
                        assert!(
                            p.wal_epoch <= d.epoch,
                            "newer WAL must not be replaced: {context}"
                        );
                    }
                    let down = local.process == ProcessState::Down;
                    assert!(
                        !(down && local.data == DataDirState::Unknown),
                        "unknown data must not be treated as absent: {context}"
                    );
                }
                Action::EndEpoch { epoch, why: reason } => {
                    assert!(matches!(local.process, ProcessState::Primary { .. }), "{context}");
                    let newer = match &desired {
                        DesiredState::Primary(d) => {
                            d.epoch > *epoch || (d.epoch == *epoch && d.guard != guard(b'a'))
                        }
                        DesiredState::Follow(d) => d.epoch >= *epoch,
                        DesiredState::Sealed { promise } => promise > epoch,
                        _ => false,
                    };
                    assert!(
                        newer || *reason != EndReason::NotOurs,
                        "the epoch was ended for a stale desired state: {context}"
                    );
                }
                Action::Disown { epoch } => {
                    assert!(record.ended < *epoch, "{context}");
                    let mine = local.process == running(5, false, false)
                        || matches!(local.process, ProcessState::Primary { .. });
                    assert!(
                        !(mine && *epoch == Epoch(5)),
                        "a running primary must be killed first: {context}"
                    );
                }
                Action::StartSealed { .. } => {
                    assert!(local.process == ProcessState::Down, "{context}");
                    let known = match record.data {
                        DataMark::Intact => true,
                        DataMark::Copied { source, .. } => source.0 > 0 && local.consistent,
                        _ => false,
                    };
                    assert!(known, "started on data that is not known to be consistent: {context}");
                }
                Action::Seal { .. } => {
                    assert!(
                        !matches!(local.process, ProcessState::Primary { .. } | ProcessState::Down),
                        "{context}"
                    );
                }
                Action::ProveEnd => assert!(local.process == ProcessState::Exiting, "{context}"),
                Action::HandOver { .. } => assert!(leased, "{context}"),
                Action::Nothing { .. } => {}
            }
            cases += 1;
        }
    }
    assert!(cases > 100_000);
}

#[test]
fn standby_with_current_state_always_makes_progress() {
    // (process, data, mark, action) under Follow of epoch 5.
    let present = DataDirState::Present { system_id: SYSTEM };
    let table = [
        (ProcessState::Exiting, present.clone(), DataMark::Intact, "ProveEnd"),
        (ProcessState::Down, present.clone(), DataMark::Intact, "StartSealed"),
        (ProcessState::Down, present.clone(), DataMark::Replacing, "Clone"),
        (ProcessState::Down, present.clone(), DataMark::Initialising, "Clone"),
        (ProcessState::Down, present.clone(), copied(5), "StartFollowing"),
        (ProcessState::Down, present.clone(), copied(4), "Clone"),
        (ProcessState::Down, present.clone(), copied(0), "Clone"),
        (ProcessState::Down, present.clone(), DataMark::Foreign, "Rewind"),
        (ProcessState::Down, DataDirState::Unknown, DataMark::Foreign, "Nothing"),
        (ProcessState::Down, DataDirState::Incomplete, DataMark::Foreign, "Clone"),
        (ProcessState::Down, DataDirState::Empty, DataMark::Intact, "Clone"),
        (ProcessState::Down, DataDirState::Incomplete, DataMark::Intact, "Clone"),
        (ProcessState::Down, DataDirState::Unknown, DataMark::Intact, "Nothing"),
        (ProcessState::Down, DataDirState::Unknown, DataMark::Replacing, "Nothing"),
        (unconfirmed(5), present.clone(), DataMark::Intact, "Seal"),
        (sealed_at(5, 1, 100), present.clone(), DataMark::Intact, "Follow"),
        (sealed_at(5, 1, 101), present.clone(), DataMark::Intact, "Rewind"),
        (sealed_at(5, 3, 50), present.clone(), DataMark::Intact, "Rewind"),
        (sealed_at(5, 4, 200), present.clone(), DataMark::Intact, "Follow"),
        (sealed_at(5, 4, 201), present.clone(), DataMark::Intact, "Rewind"),
        (sealed_at(5, 5, 900), present.clone(), DataMark::Intact, "Follow"),
        (following(4), present.clone(), DataMark::Intact, "Seal"),
        (following(4), present.clone(), copied(4), "Clone"),
        (following(5), present.clone(), DataMark::Intact, "Nothing"),
        (following(5), present.clone(), copied(5), "Nothing"),
    ];
    for (process, data, mark, want) in table {
        for active in [false, true] {
            let mut state = local(process.clone());
            (state.data, state.record.data) = (data.clone(), mark);
            let action = next_action(&follow(5, active), &state);
            assert_eq!(
                action_name(&action),
                want,
                "{process:?} {data:?} {mark:?}, active {active}"
            );
        }
    }
}

fn copied(source: u64) -> DataMark {
    DataMark::Copied { source: Epoch(source), until: None }
}

/// A clone that does not count in quorums yet survives a failover: once it is consistent without
/// its source, its timeline history decides whether it can follow the new primary.
#[test]
fn consistent_clone_survives_failover() {
    // (process, source epoch of the clone, action under Sealed for 6, action under Follow of 5,
    // both actions if not consistent)
    let table = [
        (ProcessState::Down, 4, "StartSealed", "StartSealed", ["Nothing", "Clone"]),
        (ProcessState::Down, 5, "StartSealed", "StartFollowing", ["Nothing", "StartFollowing"]),
        (ProcessState::Down, 0, "Nothing", "Clone", ["Nothing", "Clone"]),
        (following(4), 4, "Seal", "Seal", ["Nothing", "Clone"]),
        (following(5), 5, "Seal", "Nothing", ["Nothing", "Nothing"]),
        (unconfirmed(5), 4, "Seal", "Seal", ["Seal", "Seal"]),
        (sealed_at(5, 4, 200), 4, "Seal", "Follow", ["Seal", "Follow"]),
        (sealed_at(5, 4, 201), 4, "Seal", "Rewind", ["Seal", "Rewind"]),
        (sealed_at(5, 3, 50), 4, "Seal", "Rewind", ["Seal", "Rewind"]),
    ];
    for (process, source, when_sealed, when_following, otherwise) in table {
        for until in [None, Some(Lsn(150))] {
            let mut state = local(process.clone());
            state.record.data = DataMark::Copied { source: Epoch(source), until };
            let both = |state: &LocalState| {
                let sealed = next_action(&DesiredState::Sealed { promise: Epoch(6) }, state);
                [action_name(&sealed), action_name(&next_action(&follow(5, true), state))]
            };
            assert_eq!(both(&state), otherwise, "{process:?} from {source}, not consistent");
            state.consistent = true;
            assert_eq!(both(&state), [when_sealed, when_following], "{process:?} from {source}");
            // Sealed or not, it must not become primary.
            let granted =
                next_action(&DesiredState::Primary(primary(5, TenureStage::Granted)), &state);
            assert!(!matches!(granted, Action::Accept { .. }), "{granted:?}");
        }
    }
}

#[test]
fn externally_promoted_data_is_rewound_and_never_started() {
    let mut state = local(ProcessState::Down);
    state.record.data = DataMark::Foreign;
    state.consistent = true;
    let early = |counted| DesiredState::Follow(StandbyDuty { counted, ..duty(5, false) });
    assert_eq!(
        action_name(&next_action(&DesiredState::Sealed { promise: Epoch(6) }, &state)),
        "Nothing"
    );
    assert_eq!(
        action_name(&next_action(&early(false), &state)),
        "Nothing",
        "the rewind is deferred while the primary does not need this standby"
    );
    assert_eq!(
        action_name(&next_action(&early(true), &state)),
        "Rewind",
        "the rewind starts because the primary waits for this standby"
    );
    assert_eq!(action_name(&next_action(&follow(5, true), &state)), "Rewind");
    // The process state and LSN make no difference.
    for process in
        [unconfirmed(5), sealed_at(5, 5, 100), sealed_at(5, 6, 900), following(4), following(5)]
    {
        state.process = process;
        assert_eq!(
            action_name(&next_action(&follow(5, true), &state)),
            "Rewind",
            "{:?}",
            state.process
        );
    }
    state.process = ProcessState::Down;
    state.rewind_failed = true;
    assert_eq!(action_name(&next_action(&follow(5, true), &state)), "Clone");
    state.record.promised = Epoch(6);
    assert_eq!(
        action_name(&next_action(&follow(5, true), &state)),
        "Nothing",
        "a stale desired state is ignored"
    );
}

#[test]
fn cascading_standby_chooses_its_source() {
    let streams = |action: Action| match action {
        Action::Follow(d) => format!("Follow {}", d.streams_from().0),
        Action::StartFollowing(d) => format!("StartFollowing {}", d.streams_from().0),
        other => action_name(&other),
    };
    let behind = |epoch| ProcessState::Following {
        epoch: Epoch(epoch),
        address: "c.example:5432".to_owned(),
    };
    // (process, mark, action while the upstream serves it, action while it cannot)
    let table = [
        (behind(5), DataMark::Intact, "Nothing", "Follow b"),
        (following(5), DataMark::Intact, "Follow c", "Nothing"),
        (sealed_at(5, 4, 200), DataMark::Intact, "Follow c", "Follow b"),
        (sealed_at(5, 5, 900), copied(4), "Follow c", "Follow b"),
        (ProcessState::Down, copied(5), "StartFollowing c", "StartFollowing b"),
        // The lineage check, rewind and clone all use the primary.
        (behind(4), DataMark::Intact, "Seal", "Seal"),
        (sealed_at(5, 4, 201), DataMark::Intact, "Rewind", "Rewind"),
        (behind(6), DataMark::Intact, "Nothing", "Nothing"),
        (ProcessState::Down, DataMark::Replacing, "Clone", "Clone"),
    ];
    for (process, mark, serves, lost) in table {
        for (upstream_lost, want) in [(false, serves), (true, lost)] {
            let mut state = local(process.clone());
            (state.record.data, state.upstream_lost) = (mark, upstream_lost);
            let action = next_action(&DesiredState::Follow(cascaded(5)), &state);
            assert_eq!(streams(action), want, "{process:?} {mark:?}, lost: {upstream_lost}");
        }
    }
    // The upstream may have WAL that the primary lacks. Clone only if the current source lacks it.
    let mut state = local(following(5));
    state.source_lacks_wal = true;
    assert_eq!(streams(next_action(&DesiredState::Follow(cascaded(5)), &state)), "Follow c");
    state.upstream_lost = true;
    assert_eq!(streams(next_action(&DesiredState::Follow(cascaded(5)), &state)), "Clone");
}

#[test]
fn unusable_data_is_recloned() {
    type Flag = fn(&mut LocalState);
    let flags: [(Flag, ProcessState, &str); 6] = [
        (|l| l.rewind_failed = true, sealed_at(5, 4, 201), "Clone"),
        (|l| l.rewind_failed = true, ProcessState::Down, "Clone"),
        (|l| l.source_lacks_wal = true, following(5), "Clone"),
        (|l| l.source_lacks_wal = true, sealed_at(5, 5, 900), "Clone"),
        (|l| l.source_lacks_wal = true, ProcessState::Down, "Clone"),
        (|l| l.unstartable = true, ProcessState::Down, "Clone"),
    ];
    for (set, process, want) in flags {
        let mut state = local(process.clone());
        set(&mut state);
        assert_eq!(action_name(&next_action(&follow(5, true), &state)), want, "{process:?}");
    }
}

#[test]
fn member_of_a_reverted_source_keeps_its_data_until_it_is_reinitialized() {
    let source = StandbyDuty { external: true, restart: Some(guard(b'a')), ..duty(5, true) };
    let reinit = StandbyDuty { reinitialize: Some(7), expendable: true, ..source.clone() };
    let action = |duty: &StandbyDuty, state: &LocalState| {
        action_name(&next_action(&DesiredState::Follow(duty.clone()), state))
    };
    let ahead = |process| {
        let mut state = local(process);
        state.record.ahead_of_source = Some(DurableLsn { epoch: Epoch(5), lsn: Lsn(900) });
        state
    };
    for (process, want) in [
        (following(5), "Seal"),
        (unconfirmed(5), "Seal"),
        (sealed_at(5, 5, 900), "Nothing"),
        (sealed_at(5, 4, 900), "Nothing"),
        (ProcessState::Down, "Nothing"),
    ] {
        for source_lacks_wal in [false, true] {
            let state = LocalState { source_lacks_wal, ..ahead(process.clone()) };
            assert_eq!(action(&source, &state), want, "{process:?}");
            assert_eq!(action(&reinit, &state), "Clone", "{process:?}");
        }
    }
    let emptied = LocalState { data: DataDirState::Empty, ..ahead(ProcessState::Down) };
    assert_eq!(action(&source, &emptied), "Clone");
    // The primary after a forced promotion needs its standbys for the barrier.
    assert_eq!(action(&duty(5, false), &ahead(sealed_at(5, 5, 900))), "Follow");
}

#[test]
fn promotion_steps_run_in_order() {
    let granted = DesiredState::Primary(primary(5, TenureStage::Granted));
    let mut state = local(sealed_at(5, 4, 150));
    state.record.ended = Epoch(4);
    assert_eq!(next_action(&granted, &state), Action::Accept { epoch: Epoch(5) });
    state.process = unconfirmed(5);
    assert_eq!(next_action(&granted, &state), Action::Seal { promise: Epoch(5) });
    state.process = running(5, false, false);
    assert_eq!(
        action_name(&next_action(&granted, &state)),
        "Nothing",
        "the primary has no lease yet"
    );
    state.lease = lease(4, NOW_MS - 100);
    assert_eq!(
        action_name(&next_action(&granted, &state)),
        "Nothing",
        "the lease belongs to another epoch"
    );
    state.lease = lease(5, NOW_MS - 100);
    let sync = config(2, "b");
    assert_eq!(next_action(&granted, &state), Action::Promote { epoch: Epoch(5), sync });
    state.process = running(5, true, false);
    let promoted = DesiredState::Primary(primary(5, TenureStage::Promoted));
    assert_eq!(action_name(&next_action(&promoted, &state)), "ConfirmSync");
    let active = DesiredState::Primary(primary(5, ACTIVE));
    assert_eq!(
        action_name(&next_action(&active, &state)),
        "ConfirmSync",
        "the synchronous configuration is not confirmed locally yet"
    );
    state.process = running(5, true, true);
    let mut with_handover = primary(5, ACTIVE);
    with_handover.handover = Some(m("b"));
    let target = m("b");
    assert_eq!(
        next_action(&DesiredState::Primary(with_handover), &state),
        Action::HandOver { epoch: Epoch(5), target }
    );
    state.hung = true;
    assert_eq!(
        next_action(&active, &state),
        Action::EndEpoch { epoch: Epoch(5), why: EndReason::Hung }
    );
    state.lease = lease(5, NOW_MS - 2_700);
    let expired = Action::EndEpoch { epoch: Epoch(5), why: EndReason::LeaseExpired };
    assert_eq!(next_action(&active, &state), expired);
}

/// Opening a primary for writes can take so long that a synchronous standby change is committed
/// meanwhile, and any step can fail. The opening and the change never wait for each other.
#[test]
fn opening_writes_and_sync_change_never_block_each_other() {
    let (first, second) = (config(1, "b c"), config(2, "b"));
    let mut duty = primary(5, ACTIVE);
    let mut state = local(running(5, true, false));
    state.lease = lease(5, NOW_MS - 100);
    let mut act_with = |syncs: &[&SyncConfig], confirmed: &[&SyncConfig], open: bool| {
        let list = |of: &[&SyncConfig]| of.iter().map(|c| (*c).clone()).collect::<Vec<_>>();
        duty.syncs = list(syncs);
        let done = ConfirmedSync { syncs: list(confirmed), postmaster_start_us: 1 };
        state.process = ProcessState::Primary {
            epoch: Epoch(5),
            promoted: true,
            confirmed: (!confirmed.is_empty()).then_some(done),
            writes_open: open,
        };
        next_action(&DesiredState::Primary(duty.clone()), &state)
    };
    let opens = |sync: &SyncConfig| Action::OpenWrites { epoch: Epoch(5), sync: sync.clone() };
    let both = [&first, &second];
    let confirms = Action::ConfirmSync { syncs: vec![first.clone(), second.clone()] };
    // It opens with the configuration that it runs with, and confirms a newer one afterwards.
    assert_eq!(act_with(&[&first], &[&first], false), opens(&first));
    assert_eq!(act_with(&both, &[&first], false), opens(&first));
    assert_eq!(act_with(&both, &[&first], true), confirms);
    // It opens with a newer configuration once that is confirmed, even if its own state is stale.
    assert_eq!(act_with(&both, &both, false), opens(&second));
    assert_eq!(act_with(&[&first], &both, false), opens(&second));
    // If no confirmation is known, after an agent restart or a manual change, the barrier comes
    // first.
    assert_eq!(act_with(&both, &[], false), confirms);
}

/// Preparing a switchover can take minutes, and one can be due just as the new primary is to open
/// for writes.
#[test]
fn primary_opens_and_confirms_while_preparing_handover() {
    let (first, second) = (config(1, "b c"), config(2, "b"));
    let mut duty = primary(5, ACTIVE);
    duty.handover = Some(m("b"));
    let with_handover = DesiredState::Primary(duty);
    let mut state = local(running(5, true, false));
    state.lease = lease(5, NOW_MS - 100);
    let next = |state: &LocalState| {
        assert_eq!(action_name(&next_action(&with_handover, state)), "HandOver");
        reconcile_before_handover(&m("a"), &with_handover, state, at_ms(NOW_MS))
    };
    assert_eq!(action_name(&next(&state)), "ConfirmSync");
    let confirmed = Some(ConfirmedSync { syncs: vec![first.clone()], postmaster_start_us: 1 });
    let as_primary = |confirmed, writes_open| ProcessState::Primary {
        epoch: Epoch(5),
        promoted: true,
        confirmed,
        writes_open,
    };
    state.process = as_primary(confirmed.clone(), false);
    assert_eq!(next(&state), Action::OpenWrites { epoch: Epoch(5), sync: first.clone() });
    state.process = as_primary(confirmed, true);
    assert_eq!(next(&state), Action::ConfirmSync { syncs: vec![first, second] });
}

#[test]
fn a_guard_that_changed_after_the_seal_disowns_the_grant_once() {
    let granted = DesiredState::Primary(primary(5, TenureStage::Granted));
    for process in [ProcessState::Down, sealed_at(5, 4, 150), unconfirmed(5)] {
        let mut state = local(process);
        state.guard = Some(guard(7));
        assert_eq!(next_action(&granted, &state), Action::Disown { epoch: Epoch(5) });
        state.record.ended = Epoch(5);
        assert_eq!(
            action_name(&next_action(&granted, &state)),
            "Nothing",
            "a disowned grant is not acted on"
        );
        let next = DesiredState::Sealed { promise: Epoch(6) };
        assert_ne!(
            action_name(&next_action(&next, &state)),
            "Nothing",
            "the member continues by sealing for the next epoch"
        );
    }
}

#[test]
fn stale_desired_state_is_harmless() {
    let mut writer = local(running(5, true, true));
    writer.lease = lease(5, NOW_MS - 100);
    for stale in [
        DesiredState::Register,
        DesiredState::Wait { reason: "test" },
        DesiredState::Bootstrap,
        DesiredState::Sealed { promise: Epoch(5) },
        follow(4, true),
        DesiredState::Primary(primary(4, ACTIVE)),
    ] {
        let action = action_name(&next_action(&stale, &writer));
        assert!(["Nothing", "Disown"].contains(&action.as_str()), "{stale:?}: {action}");
    }
    for process in [following(5), sealed_at(5, 5, 900)] {
        assert_eq!(action_name(&next_action(&follow(4, true), &local(process))), "Nothing");
    }
    let stale = DesiredState::Sealed { promise: Epoch(5) };
    assert_eq!(action_name(&next_action(&stale, &local(following(5)))), "Nothing");
}

#[test]
fn sealing_again_for_a_later_epoch() {
    let later = DesiredState::Sealed { promise: Epoch(6) };
    assert_eq!(
        next_action(&later, &local(sealed_at(5, 4, 150))),
        Action::Seal { promise: Epoch(6) }
    );
    let mut done = local(ProcessState::Sealed {
        promise: Epoch(6),
        position: Some(holder("a", 6, 4, 150, 4)),
    });
    done.record.promised = Epoch(6);
    assert_eq!(next_action(&later, &done), Action::Nothing { why: "sealed" });
}

#[test]
fn adopted_standby_starts_only_in_the_epoch_that_creates_internal_roles() {
    let mut local = LocalState { consistent: true, ..local(ProcessState::Down) };
    local.record.data = DataMark::Copied { source: Epoch(5), until: None };
    let sealed = DesiredState::Sealed { promise: Epoch(5) };
    assert_eq!(action_name(&next_action(&sealed, &local)), "StartSealed");
    local.record.users_from = Epoch(5);
    assert_eq!(action_name(&next_action(&sealed, &local)), "Nothing");
    assert_eq!(action_name(&next_action(&follow(5, false), &local)), "StartFollowing");
    assert_eq!(action_name(&next_action(&follow(6, false), &local)), "Clone");
}
