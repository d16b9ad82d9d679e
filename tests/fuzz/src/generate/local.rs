//! Generates a member's local state, as its agent sees it.

use quorate_domain::ClusterState;
use quorate_domain::member::member_record::{DataMark, MemberRecord};
use quorate_domain::member::reconcile::{LocalState, ProcessState};
use quorate_domain::protocol::lease::HolderLease;
use quorate_domain::state::observation::{ConfirmedSync, DataDirState};
use quorate_types::{BootTime, ClusterName, Epoch, MemberName};

use super::{epoch, guard, lsn, sealed, upgrade};
use crate::input::FuzzInput;

/// Generates a possible local state of `member` for the cluster state `state`.
pub fn local(
    input: &mut FuzzInput<'_>,
    cluster: &ClusterName,
    state: &ClusterState,
    member: &MemberName,
    now: BootTime,
) -> LocalState {
    let guard = match &state.tenure {
        Some(t) if !input.rarely() => t.guard.clone(),
        _ => guard(input),
    };
    let record = MemberRecord {
        cluster: cluster.clone(),
        member: member.clone(),
        system_id: input.option(|i| upgrade::data_system_id(i, state)),
        promised: epoch(input, state.epoch),
        held: epoch(input, state.epoch),
        led: Vec::new(),
        ended: if input.rarely() { epoch(input, state.epoch) } else { Epoch(0) },
        data: match input.byte() {
            0..=159 => DataMark::Intact,
            160..=179 => DataMark::Initialising,
            180..=199 => DataMark::Replacing,
            200..=229 => {
                let until = input.option(lsn);
                DataMark::Copied { source: epoch(input, state.epoch), until }
            }
            _ => DataMark::Foreign,
        },
        running: input.option(|_| guard.clone()),
        emptied: Vec::new(),
        copied_for: if input.rarely() { input.number(1) } else { 0 },
        abandoned_copy: None,
        bootstrap_hook: input.rarely(),
        generation: Default::default(),
        life: if input.rarely() { input.number(1) } else { 0 },
        users_from: if input.rarely() { epoch(input, state.epoch) } else { Epoch(0) },
        place: None,
        reached: None,
        parts: Vec::new(),
        offered: false,
        displaced: None,
        swap: upgrade::swap(input, state),
        known_members: Vec::new(),
        follows_source: false,
        ahead_of_source: None,
        old_data: upgrade::old_data(input, state),
    };
    let process_epoch = epoch(input, state.epoch);
    let lease = input.option(|i| HolderLease {
        epoch: epoch(i, state.epoch),
        stop_at: BootTime::from_nanos(i.number(now.as_nanos())),
        kill_at: BootTime::from_nanos(i.number(now.as_nanos())),
        renewed_at: None,
    });
    let bits = input.byte();
    LocalState {
        record,
        data: match input.byte() {
            0..=199 => DataDirState::Present { system_id: upgrade::data_system_id(input, state) },
            200..=229 => DataDirState::Empty,
            230..=239 => DataDirState::Unknown,
            _ => DataDirState::Incomplete,
        },
        guard: if input.rarely() { None } else { Some(guard) },
        process: match input.below(8) {
            0 | 1 => ProcessState::Down,
            2 => ProcessState::Exiting,
            3 | 4 => ProcessState::Sealed {
                promise: process_epoch,
                position: input.option(|i| sealed(i, state, member.clone())),
            },
            5 => {
                let address = match &state.tenure {
                    Some(t) => format!("{}:5432", t.member),
                    None => String::new(),
                };
                ProcessState::Following { epoch: process_epoch, address }
            }
            _ => ProcessState::Primary {
                epoch: process_epoch,
                promoted: input.flag(),
                confirmed: input.option(|_| ConfirmedSync {
                    syncs: state.syncs.clone(),
                    postmaster_start_us: 1,
                }),
                writes_open: input.flag(),
            },
        },
        lease,
        hung: bits & 1 != 0,
        rewind_failed: bits & 2 != 0,
        source_lacks_wal: bits & 4 != 0,
        unstartable: bits & 8 != 0,
        consistent: bits & 16 == 0,
        upstream_lost: bits & 32 != 0,
        failsafe_promise_until: BootTime::from_nanos(if input.rarely() { u64::MAX } else { 0 }),
    }
}
