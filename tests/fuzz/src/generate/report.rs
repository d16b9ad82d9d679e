//! Generates agents' status reports.

use std::collections::BTreeMap;

use quorate_domain::ClusterState;
use quorate_domain::state::alarm::{Alarm, AlarmCode, Notice, NoticeCode};
use quorate_domain::state::observation::{
    ConfirmedSync, DataDirState, Fencing, MemberCondition, MemberReport, PrimaryView,
    PromotionProgress, ReportSequence, StandbyProgress, StandbyView,
};
use quorate_types::disk_space::{DiskSpace, Disks, SetAsideDir};
use quorate_types::{Epoch, MemberName};

use super::{epoch, guard_of, lineage, lsn, member, sealed, upgrade};
use crate::input::FuzzInput;

fn space(input: &mut FuzzInput<'_>) -> DiskSpace {
    const GIB: u64 = 1 << 30;
    DiskSpace {
        free_bytes: input.number(10 * GIB),
        total_bytes: input.number(100 * GIB),
        inodes: None,
        wal_segment_bytes: None,
    }
}

/// Generates a report of `member` with a sequence number close to `number`.
pub fn report(
    input: &mut FuzzInput<'_>,
    state: &ClusterState,
    member: &MemberName,
    number: u64,
) -> MemberReport {
    let guard = input.byte();
    let guard = if guard > 240 { None } else { Some(guard_of(input, member)) };
    let held = state.tenure.as_ref().filter(|t| t.member == *member);
    // Occasionally the member has stopped in its epoch and reports the proof.
    let ended_tenure = held.filter(|_| input.below(6) == 1);
    MemberReport {
        guard,
        sequence: ReportSequence {
            run: if input.rarely() { 2 } else { 1 },
            number: input.number(number),
        },
        ended: match ended_tenure {
            Some(t) => t.epoch,
            None if input.rarely() => epoch(input, state.epoch),
            None => Epoch(0),
        },
        promised: if input.rarely() { epoch(input, state.epoch.next()) } else { Epoch(0) },
        emptied: ended_tenure.map(|t| t.guard.clone()).into_iter().collect(),
        crashed: input.flag(),
        data: match input.byte() {
            0..=159 => DataDirState::Present { system_id: upgrade::data_system_id(input, state) },
            160..=219 => DataDirState::Empty,
            220..=239 => DataDirState::Unknown,
            _ => DataDirState::Incomplete,
        },
        condition: condition(input, state, member),
        fencing: input.pick(&[
            Fencing::PidNamespace,
            Fencing::Unknown,
            Fencing::Cgroup,
            Fencing::BestEffort,
        ]),
        problems: if input.rarely() { vec![input.text()] } else { Vec::new() },
        alarms: if input.rarely() { input.list(3, alarm) } else { Vec::new() },
        notices: if input.rarely() { input.list(3, notice) } else { Vec::new() },
        disks: Disks {
            data: if input.rarely() { Some(space(input)) } else { None },
            wal: if input.rarely() { Some(space(input)) } else { None },
        },
        life: if input.rarely() { input.number(1) } else { 0 },
        copied_for: if input.rarely() { input.number(1) } else { 0 },
        oldest: None,
        connectivity: Default::default(),
        abandoned_copy: None,
        upgrade: upgrade::progress(input, state, member),
        known_members: Vec::new(),
        old_data: upgrade::old_data(input, state),
        unlogged_tables: Vec::new(),
        keeps_unlogged: false,
        unlogged_epoch: None,
        declined: None,
        last_commit: None,
        uncopied: None,
        source: None,
        upgrade_losses: None,
        load: None,
        backups: None,
        inspections: None,
        service: Default::default(),
        slots: Vec::new(),
        has_unlisted_slots: false,
        continuity: Default::default(),
        wal_time: None,
        reloaded: None,
        restored: None,
        about: Default::default(),
        archived: None,
        early_seal: None,
        replay: None,
        problem_causes: Vec::new(),
        aside: match input.rarely() {
            true => vec![SetAsideDir {
                path: input.text(),
                bytes: input.word(),
                reason: input.text(),
                at_unix_ms: input.word(),
            }],
            false => Vec::new(),
        },
        settings: Default::default(),
    }
}

fn alarm(input: &mut FuzzInput<'_>) -> Alarm {
    Alarm::with_subject(
        input.pick(&[AlarmCode::SpaceLow, AlarmCode::NewConnection]),
        "x",
        input.text(),
    )
}

fn notice(input: &mut FuzzInput<'_>) -> Notice {
    Notice { number: input.number(1), code: NoticeCode::Copied, text: input.text() }
}

fn condition(
    input: &mut FuzzInput<'_>,
    state: &ClusterState,
    name: &MemberName,
) -> MemberCondition {
    let is_primary = state.open_tenure().is_some_and(|t| t.member == *name);
    match input.byte() {
        0..=199 if is_primary => MemberCondition::Primary(primary(input, state)),
        0..=199 => MemberCondition::Standby(standby(input, state, name)),
        200..=209 => MemberCondition::Primary(primary(input, state)),
        210..=219 => MemberCondition::Standby(standby(input, state, name)),
        220..=225 => MemberCondition::Unknown,
        226..=231 => MemberCondition::Down,
        232..=235 => MemberCondition::Starting,
        236..=239 => MemberCondition::Initialising,
        240..=243 => MemberCondition::BootstrapFailed { why: input.text() },
        244..=247 => MemberCondition::Rewinding,
        _ => MemberCondition::Cloning {
            source: member(input),
            done_bytes: input.number(10),
            total_bytes: input.number(100),
        },
    }
}

fn standby(input: &mut FuzzInput<'_>, state: &ClusterState, name: &MemberName) -> StandbyView {
    let last = state.lineage.last().map_or(Epoch(0), |e| e.epoch);
    let is_sealed = state.open_tenure().is_none() != input.rarely();
    StandbyView {
        streaming: if is_sealed { None } else { Some(epoch(input, state.epoch)) },
        replay: lsn(input),
        flushed: lsn(input),
        wal_epoch: epoch(input, last),
        held: if input.rarely() { epoch(input, last) } else { Epoch(0) },
        sealed: is_sealed.then(|| sealed(input, state, name.clone())),
        counts: !input.rarely(),
        primary_end: if input.rarely() { Some((epoch(input, last), lsn(input))) } else { None },
        upstream: if input.rarely() { Some(member(input)) } else { None },
        gone: if input.rarely() { Some(epoch(input, last)) } else { None },
    }
}

fn primary(input: &mut FuzzInput<'_>, state: &ClusterState) -> PrimaryView {
    let mut standbys = BTreeMap::new();
    let member_mask = input.byte();
    for (i, name) in state.members.keys().enumerate() {
        if member_mask & (1 << (i % 8)) != 0 {
            let progress = StandbyProgress {
                streaming: !input.rarely(),
                flushed: lsn(input),
                replayed: lsn(input),
            };
            standbys.insert(name.clone(), progress);
        }
    }
    let mut syncs = state.syncs.clone();
    if input.rarely() {
        syncs.pop();
    }
    PrimaryView {
        epoch: epoch(input, state.epoch),
        progress: match input.below(4) {
            1 => PromotionProgress::Accepted,
            _ => PromotionProgress::Promoted {
                lineage: match input.rarely() {
                    true => lineage(input, state),
                    false => {
                        let start = state.lineage.last().map(|e| e.start).unwrap_or_default();
                        state.lineage.with(state.epoch, lsn(input).max(start))
                    }
                },
            },
        },
        flushed: Some(lsn(input)).filter(|lsn| lsn.0 != 0),
        standbys,
        confirmed: if input.flag() {
            Some(ConfirmedSync { syncs, postmaster_start_us: input.number(1) as i64 })
        } else {
            None
        },
        failsafe: input.flag(),
        commits: Default::default(),
    }
}
