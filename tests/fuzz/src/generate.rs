//! Generates domain values from fuzzer input. Most are plausible for a running cluster, and a few
//! are deliberately implausible.

mod command;
mod local;
mod operation;
mod report;
mod upgrade;

use quorate_domain::ClusterState;
use quorate_domain::protocol::lineage::{Lineage, LineageEntry};
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::observation::SealedState;
use quorate_types::{ClusterName, Epoch, GuardId, Lsn, MemberName, NodeName, SystemId};

use crate::input::FuzzInput;

pub use command::command;
pub use local::local;
pub use report::report;
pub use upgrade::progress as upgrade_progress;

/// Member names. The last two map to the same slot name.
pub const MEMBERS: [&str; 6] = ["a", "b", "c", "d", "e-1", "e_1"];

pub fn member(input: &mut FuzzInput<'_>) -> MemberName {
    let name = input.pick(&MEMBERS);
    MemberName::new(name).expect("a valid name")
}

/// Generates a cluster name, usually "main".
pub fn cluster(input: &mut FuzzInput<'_>) -> ClusterName {
    let name = if input.rarely() { input.pick(&["second", "third"]) } else { "main" };
    ClusterName::new(name).expect("a valid name")
}

/// Generates a member's node name, usually derived from the member's name.
pub fn node(input: &mut FuzzInput<'_>, member: &MemberName) -> NodeName {
    let name = if input.rarely() { "elsewhere" } else { member.as_str() };
    NodeName::new(format!("n-{name}")).expect("a valid name")
}

/// Generates one of a few guard IDs.
pub fn guard(input: &mut FuzzInput<'_>) -> GuardId {
    let incarnation = input.below(4) as u8;
    GuardId::from_bytes([incarnation; 16])
}

/// Generates a guard ID for `member`, usually the one in most of its reports.
pub fn guard_of(input: &mut FuzzInput<'_>, member: &MemberName) -> GuardId {
    if input.rarely() {
        return guard(input);
    }
    GuardId::from_bytes([member.as_str().bytes().fold(7, u8::wrapping_add); 16])
}

/// Generates a system identifier, usually the same one.
pub fn system_id(input: &mut FuzzInput<'_>) -> SystemId {
    SystemId(if input.rarely() { input.word() } else { 7_000 })
}

/// Generates an epoch close to `near`.
pub fn epoch(input: &mut FuzzInput<'_>, near: Epoch) -> Epoch {
    Epoch(input.number(near.0))
}

/// Generates an LSN, usually a multiple of 16 so that equal values are frequent.
pub fn lsn(input: &mut FuzzInput<'_>) -> Lsn {
    let steps = input.below(16) as u64 * 16;
    Lsn(if input.rarely() { input.number(steps) } else { steps })
}

/// Generates a synchronous configuration close to what `state` would accept next for this primary
/// and epoch.
pub fn sync(
    input: &mut FuzzInput<'_>,
    state: &ClusterState,
    primary: Option<&MemberName>,
    at: Epoch,
) -> SyncConfig {
    let others = input.byte();
    let members: std::collections::BTreeSet<MemberName> = MEMBERS
        .iter()
        .enumerate()
        .filter(|(i, _)| others & (1 << i) != 0)
        .filter_map(|(_, name)| MemberName::new(*name).ok())
        .filter(|m| state.members.contains_key(m) && Some(m) != primary)
        .collect();
    let mut config = SyncConfig {
        epoch: at,
        seq: state.next_sync,
        w: (members.len() as u32).min(1 + input.below(2) as u32),
        members,
        order: Vec::new(),
        private: input.flag(),
    };
    if input.flag() {
        config.order = config.members.iter().rev().cloned().collect();
    }
    if input.rarely() {
        match input.below(5) {
            0 => config.epoch = epoch(input, at),
            1 => config.seq = input.number(state.next_sync),
            2 => config.w = input.number(1) as u32,
            3 => _ = config.members.insert(member(input)),
            _ => config.order = input.list(4, member),
        }
    }
    config
}

/// Generates a lineage: usually that of `state`, possibly with one more epoch.
pub fn lineage(input: &mut FuzzInput<'_>, state: &ClusterState) -> Lineage {
    let mut lineage = match input.byte() {
        0..=99 => state.lineage.clone(),
        100..=219 => {
            let start = lsn(input).max(state.lineage.last().map_or(Lsn(0), |e| e.start));
            state.lineage.with(state.epoch, start)
        }
        _ => Lineage(input.list(5, |i| LineageEntry { epoch: epoch(i, Epoch(2)), start: lsn(i) })),
    };
    if input.rarely() {
        lineage.0.pop();
    }
    lineage
}

/// Generates a sealed member's evidence for the next epoch.
pub fn sealed(input: &mut FuzzInput<'_>, state: &ClusterState, member: MemberName) -> SealedState {
    let last = state.lineage.last().map_or(Epoch(0), |e| e.epoch);
    let next = Epoch(state.epoch.0.saturating_add(1));
    let mut sealed = SealedState {
        guard: guard_of(input, &member),
        promised: next,
        wal_epoch: last,
        lsn: lsn(input),
        held: Epoch(0),
        lineage: state.lineage.clone(),
        no_room: false,
        replaying: false,
        system_id: upgrade::is_involved(state).then(|| upgrade::data_system_id(input, state)),
        member,
    };
    if input.below(4) == 1 {
        sealed.held = state.tenure.as_ref().map_or(Epoch(0), |t| t.epoch);
    }
    if input.rarely() {
        match input.below(6) {
            0 => sealed.promised = epoch(input, next),
            1 => sealed.wal_epoch = epoch(input, last),
            2 => sealed.held = epoch(input, state.epoch),
            3 => sealed.lineage = lineage(input, state),
            4 => sealed.no_room = input.flag(),
            _ => sealed.guard = guard(input),
        }
    }
    sealed
}
