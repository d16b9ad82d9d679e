//! Applies the adoption of an existing PostgreSQL instance into a cluster.

use quorate_types::WallMillis;

use super::{APPLIED, bounded, expect_member, expect_promotable, phase_name, record_event};
use crate::state::adoption::{AdoptedData, Adoption, AdoptionRefusal, IMPORTED_MAX};
use crate::state::command::{CommandReply, Rejection};
use crate::state::event::EventKind;
use crate::state::{ClusterPhase, ClusterState, invariants};

pub(super) fn begin_adoption(
    state: &mut ClusterState,
    at: WallMillis,
    adoption: &Adoption,
) -> Result<CommandReply, Rejection> {
    if state.phase != ClusterPhase::AwaitingMembers || state.system_id.is_some() {
        return Err(Rejection::WrongPhase { phase: phase_name(&state.phase) });
    }
    let member = &adoption.member;
    expect_promotable(state, member)?;
    for expected in &state.spec.bootstrap_members {
        expect_member(state, expected)?;
    }
    let bad =
        |reason: String| Err(AdoptionRefusal::Bad { member: member.clone(), why: reason }.into());
    let epoch = adoption.epoch;
    if epoch.0 == 0 || epoch.0 >= u64::from(u32::MAX) {
        return bad(format!("timeline {epoch} is out of range"));
    }
    let base = adoption.base.max(epoch);
    if base.0 >= u64::from(u32::MAX) {
        return bad(format!("a member has seen timeline {base}, so timeline IDs are exhausted"));
    }
    if let Some(reason) = adoption.lineage.problem() {
        return bad(reason);
    }
    if adoption.lineage.last().is_none_or(|last| last.epoch != epoch) {
        return bad(format!("its timeline history does not end at timeline {epoch}"));
    }
    if adoption.parameters.len().max(adoption.hba.len()).max(adoption.ident.len()) > IMPORTED_MAX {
        return bad(format!("it has more than {IMPORTED_MAX} parameters or access rules"));
    }
    let mut spec = state.spec.clone();
    for (name, value) in &adoption.parameters {
        spec.parameters.entry(name.clone()).or_insert_with(|| value.clone());
    }
    for line in &adoption.hba {
        if !spec.hba.contains(line) {
            spec.hba.push(line.clone());
        }
    }
    for line in &adoption.ident {
        if !spec.ident.contains(line) {
            spec.ident.push(line.clone());
        }
    }
    if let Some(reason) = invariants::spec_problem(&spec) {
        return Err(Rejection::BadSpec { why: reason });
    }
    super::spec::import(state, at, spec, &adoption.by);
    state.adopted = Some(AdoptedData {
        // The clock can go backward, so also stay above every value that a member reports.
        life: at.0.max(adoption.life.saturating_add(1)),
        member: member.clone(),
        system_id: adoption.system_id,
        epoch,
        lineage: adoption.lineage.clone(),
        end: adoption.end,
        base,
    });
    state.phase = ClusterPhase::Adopting {
        member: member.clone(),
        system_id: adoption.system_id,
        epoch,
        lineage: adoption.lineage.clone(),
    };
    let kind = EventKind::AdoptionStarted {
        member: member.clone(),
        system_id: adoption.system_id,
        epoch,
        named: adoption.named,
        by: bounded(&adoption.by),
    };
    record_event(state, at, kind);
    Ok(APPLIED)
}
