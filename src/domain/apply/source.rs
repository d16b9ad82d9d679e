//! Applies the steps of following a source, and of a cutover. See [`crate::state::source`].

use std::collections::BTreeSet;

use quorate_types::{Epoch, MemberName, SystemId, WallMillis};

use super::{
    APPLIED, MEMBERS_MAX, bounded, expect_member, expect_not_paused, initial_tenure, operation,
    phase_name, record_event, verify,
};
use crate::member::commits::add_unwitnessed_epochs;
use crate::mutant::{Mutant, without};
use crate::protocol::source::{
    SourceEvidence, check_promotion, check_release, check_timeline, wrong_stage,
};
use crate::state::command::{Change, CommandReply, Rejection};
use crate::state::event::EventKind;
use crate::state::operation::Restart;
use crate::state::source::{
    CUTOVER_TIMEOUT_MS_MAX, CutoverPoint, Hold, Source, SourceChange, SourceConfig, SourceEvent,
    SourceNote, SourceRefusal, SourceStage, SourceStep, source_name,
};
use crate::state::{ClusterPhase, ClusterState, OperationOutcome};

/// Maximum size of [`SourceConfig::manager`], in bytes.
const MANAGER_BYTES_MAX: usize = 16 * 1024;
/// Maximum length of a PostgreSQL identifier, and of an address, in bytes.
const NAME_BYTES_MAX: usize = 63;
const ADDRESS_BYTES_MAX: usize = 261;
/// Maximum number of commands that may promote the source.
const PERMITS_MAX: usize = 16;

fn invalid<T>(why: impl Into<String>) -> Result<T, Rejection> {
    Err(SourceRefusal::Invalid { why: why.into() }.into())
}

pub(super) fn change(
    state: &mut ClusterState,
    at: WallMillis,
    change: &SourceChange,
) -> Result<CommandReply, Rejection> {
    verify::expect_verified(state)?;
    let mut source = state.source.clone().unwrap_or_default();
    if let SourceStep::Note(note) = &change.step {
        record_note(state, &mut source, change.expect_round, note)?;
        state.source = Some(source);
        return Ok(APPLIED);
    }
    source.expect_round(change.expect_round)?;
    if state.source.is_none() {
        source.round = at.0;
    }
    source.stage = state.source_stage().unwrap_or_default();
    let event = match &change.step {
        SourceStep::Configure { config, system_id, take_over, life } => {
            configure(state, &mut source, config, *system_id, take_over)?;
            if state.phase == ClusterPhase::AwaitingMembers {
                (state.phase, state.system_id) = (ClusterPhase::Following, Some(*system_id));
                // The clock can go backward.
                (source.stage, source.life) =
                    (SourceStage::Following, at.0.max(life.saturating_add(1)));
            }
            SourceEvent::Configured
        }
        _ if state.attached_source().is_none() => return Err(wrong_stage(state).into()),
        SourceStep::Detach if state.may_return_to_repository() => {
            return_to_repository(state);
            let (event, by) = (SourceEvent::Detached, bounded(&change.by));
            record_event(state, at, EventKind::Source { event, by });
            return Ok(APPLIED);
        }
        _ => advance(state, &mut source, at, change)?,
    };
    let reply = match source.stage {
        SourceStage::Demoting { operation, .. } => {
            CommandReply::Applied { operation: Some(operation) }
        }
        _ => APPLIED,
    };
    source.round = source.round.wrapping_add(1);
    state.source = Some(source);
    record_event(state, at, EventKind::Source { event, by: bounded(&change.by) });
    Ok(reply)
}

/// Forgets the cluster's data, which the members then maintain from the repositories alone.
fn return_to_repository(state: &mut ClusterState) {
    (state.phase, state.system_id, state.source) = (ClusterPhase::AwaitingMembers, None, None);
    (state.epoch, state.lineage, state.primary_end, state.promoted_after) = Default::default();
    (state.adopted, state.restored_after, state.restore_operation) = (None, None, None);
    (state.upgrade, state.upgrade_check, state.upgrade_losses) = (None, None, None);
    state.former_system_ids.clear();
}

fn record_note(
    state: &ClusterState,
    source: &mut Source,
    round: u64,
    note: &SourceNote,
) -> Result<(), Rejection> {
    state.attached_source().ok_or_else(|| wrong_stage(state))?;
    match note {
        SourceNote::TakePermit { holder } => {
            source.expect_round(round)?;
            if source.stage != SourceStage::Released {
                return Err(wrong_stage(state).into());
            }
            if holder.is_empty() || bounded(holder) != *holder {
                return invalid("permit_holder is empty or too long");
            }
            source.permits.insert(holder.clone());
            if source.permits.len() > PERMITS_MAX {
                return invalid(format!("it has {PERMITS_MAX} permits; add --revoke-permits"));
            }
        }
        SourceNote::ReturnPermit { holder } => _ = source.permits.remove(holder),
        SourceNote::Compared { compatible } => {
            source.compatible.extend(compatible.clone());
            source.compatible.retain(|at, _| state.members.values().any(|m| m.address == *at));
        }
    }
    Ok(())
}

/// Applies a step to an attached source. `source` is a copy, which is discarded on a rejection.
fn advance(
    state: &mut ClusterState,
    source: &mut Source,
    at: WallMillis,
    change: &SourceChange,
) -> Result<SourceEvent, Rejection> {
    use SourceStage::{Fenced, Following, Holding, Promoted, Released};
    let follows = state.phase == ClusterPhase::Following;
    Ok(match (&change.step, source.stage) {
        (SourceStep::Hold { timeout_ms, .. } | SourceStep::Demote { timeout_ms, .. }, _)
            if *timeout_ms > CUTOVER_TIMEOUT_MS_MAX =>
        {
            return invalid(format!("timeout_ms {timeout_ms} exceeds {CUTOVER_TIMEOUT_MS_MAX}"));
        }
        (SourceStep::Track { address, lineage }, _) if follows => {
            if !source.config.addresses.contains(address) {
                return invalid(format!("{address:?} is not one of its addresses"));
            }
            let epoch = check_timeline(state, source, lineage)?;
            if state.epoch > Epoch(0) {
                // The source's failover asked no member, although one may have acknowledged commits.
                add_unwitnessed_epochs(state, (state.epoch.0..epoch.0).map(Epoch));
            }
            state.epoch = epoch;
            state.lineage = lineage.clone();
            (source.stage, source.primary) = (Following, Some(address.clone()));
            SourceEvent::Tracked { address: address.clone() }
        }
        (SourceStep::Hold { after, timeout_ms }, stage) if follows => {
            match stage {
                Released if without(Mutant::HoldWhileReleased) => {}
                Released => return Err(wrong_stage(state).into()),
                _ => source.expect_no_permit()?,
            }
            expect_not_paused(state)?;
            source.stage = Holding(Hold { since: at, timeout_ms: *timeout_ms, after: *after });
            SourceEvent::Holding
        }
        (SourceStep::ConfirmFenced { stated_end }, Holding(hold)) => {
            source.stage = Fenced { hold, stated_end: *stated_end };
            SourceEvent::Fenced
        }
        (SourceStep::Abort { why }, Holding(_) | Fenced { .. }) => {
            source.stage = Following;
            SourceEvent::Aborted { why: bounded(why) }
        }
        (SourceStep::Abort { why }, SourceStage::Demoting { .. }) => {
            source.stage = Promoted;
            SourceEvent::DemotionAborted { why: bounded(why) }
        }
        (SourceStep::Promote { evidence, forced }, _) => {
            promote(state, source, at, evidence, *forced)?
        }
        (SourceStep::Demote { .. }, _) if follows => {
            source.stage = Released;
            SourceEvent::Released
        }
        (&SourceStep::Demote { expect_epoch, timeout_ms, unconfirmed, protected }, Promoted) => {
            let operation = stop_primary(state, at, expect_epoch, &change.by)?;
            source.stage = SourceStage::Demoting { operation, timeout_ms, unconfirmed, protected };
            SourceEvent::Demoting
        }
        (SourceStep::Release { evidence, replayed }, _) => {
            let end = check_release(state, evidence, *replayed)?;
            operation::finish(state, at, OperationOutcome::Completed);
            (state.phase, state.tenure, state.catch_up) = (ClusterPhase::Following, None, None);
            state.syncs.clear();
            for member in state.members.values() {
                source.compatible.entry(member.address.clone()).or_insert(true);
            }
            (source.stage, source.promoted_from) = (Released, None);
            source.end = Some(CutoverPoint { at: end, is_shutdown: false });
            SourceEvent::Released
        }
        (SourceStep::Detach, Promoted) => {
            if let Some(member) = state.members.keys().find(|name| state.awaits_takeover(name)) {
                return invalid(format!(
                    "it still has the data of {member}; take over or remove that member"
                ));
            }
            source.config = SourceConfig::default();
            SourceEvent::Detached
        }
        _ => return Err(wrong_stage(state).into()),
    })
}

/// Starts a restart in place, so that a demotion that fails leaves the same primary.
fn stop_primary(
    state: &mut ClusterState,
    at: WallMillis,
    expect_epoch: Epoch,
    by: &str,
) -> Result<u64, Rejection> {
    let restart =
        Restart::Primary { member: operation::expect_active(state, expect_epoch)?.clone() };
    let id = state.next_operation;
    operation::change(
        state,
        at,
        &Change::StartRestart { expect_epoch, restart, deadline_ms: 0, by: by.to_owned() },
    )?;
    Ok(id)
}

fn promote(
    state: &mut ClusterState,
    source: &mut Source,
    at: WallMillis,
    evidence: &SourceEvidence,
    forced: bool,
) -> Result<SourceEvent, Rejection> {
    expect_not_paused(state)?;
    let cutover = check_promotion(state, evidence, forced)?;
    if forced {
        source.expect_no_permit()?;
        // A member that is down may have more of the source's WAL.
        add_unwitnessed_epochs(state, [state.epoch].into_iter());
    }
    // No synchronous configuration is in force: any member with the WAL up to `end` has every commit.
    (state.phase, state.epoch) = (ClusterPhase::Running, cutover.base);
    state.tenure = Some(initial_tenure(cutover.base, &cutover.member, at));
    (source.stage, source.primary) = (SourceStage::Promoted, None);
    (source.end, source.promoted_from) = (Some(cutover.end), Some(cutover.end.at.epoch));
    state.promoted_after = source.promoted_from;
    Ok(SourceEvent::Promoted { end: cutover.end.at, forced })
}

fn configure(
    state: &ClusterState,
    source: &mut Source,
    config: &SourceConfig,
    system_id: SystemId,
    take_over: &BTreeSet<MemberName>,
) -> Result<(), Rejection> {
    if matches!(state.phase, ClusterPhase::Bootstrapping { .. } | ClusterPhase::Adopting { .. }) {
        return Err(Rejection::WrongPhase { phase: phase_name(&state.phase) });
    }
    if source.stage.hold().is_some() || matches!(source.stage, SourceStage::Demoting { .. }) {
        return Err(wrong_stage(state).into());
    }
    if let Some(own) = state.system_id.filter(|own| *own != system_id) {
        return invalid(format!("it has system identifier {system_id}, but the cluster has {own}"));
    }
    validate(state, config)?;
    take_over.iter().try_for_each(|member| expect_member(state, member))?;
    source.taken_over.extend(take_over.iter().cloned());
    source.taken_over.retain(|member| state.members.contains_key(member));
    source.config = config.clone();
    for (name, member) in &state.members {
        let address = &member.address;
        if source.taken_over.contains(name) {
            if source.primary.as_ref() == Some(address) {
                return invalid(format!("{name} cannot take over its primary at {address}"));
            }
            source.config.addresses.retain(|listed| listed != address);
        } else if config.addresses.contains(address)
            && state.system_id.is_some()
            && !state.awaits_takeover(name)
        {
            return invalid(format!("{address} is the address of member {name}"));
        }
    }
    if source.config.is_empty() && state.phase != ClusterPhase::Running {
        return invalid("it has no address");
    }
    Ok(())
}

fn validate(state: &ClusterState, config: &SourceConfig) -> Result<(), Rejection> {
    if state.members.contains_key(&source_name()) {
        return invalid("a member has the name \"source\", which is reserved for it");
    }
    if config.user.is_empty() {
        return invalid("user is not set");
    }
    let manager_bytes: usize =
        config.manager.iter().map(|(key, text)| key.len() + text.len()).sum();
    if config.addresses.len() > MEMBERS_MAX || manager_bytes > MANAGER_BYTES_MAX {
        return invalid(format!(
            "the limits are {MEMBERS_MAX} addresses and {MANAGER_BYTES_MAX} bytes in manager"
        ));
    }
    for address in &config.addresses {
        let is_plain = address.bytes().all(|b| b.is_ascii_alphanumeric() || b".-_:[]".contains(&b));
        let has_port = address
            .rsplit_once(':')
            .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
        if !is_plain || !has_port || address.len() > ADDRESS_BYTES_MAX {
            return invalid(format!("address {:?} is not HOST:PORT", bounded(address)));
        }
    }
    let slots = state.members.keys().filter_map(|member| config.slot_name(member));
    for name in slots.chain([config.user.clone(), config.slot_prefix.clone()]) {
        let is_plain = name.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'_'));
        if !is_plain || name.len() > NAME_BYTES_MAX {
            let name = bounded(&name);
            return invalid(format!(
                "{name:?} must be at most {NAME_BYTES_MAX} characters from a-z, 0-9 and '_'"
            ));
        }
    }
    Ok(())
}
