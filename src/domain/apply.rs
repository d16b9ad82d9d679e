//! Applies Raft commands to the replicated state. This is the only place where that state changes.
//!
//! `apply` is total: any command on any state returns a reply and never panics. It is
//! deterministic: no clock, no randomness, no unordered map. A rejected command changes nothing.
//! Every precondition is checked again here, regardless of what the proposer checked.

mod adopt;
mod clusters;
mod failsafe;
mod flushed;
mod members;
mod operation;
mod recovery;
mod source;
mod spec;
mod timing;
mod upgrade;
mod verify;
mod zones;

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::{Epoch, GuardId, MemberName, WallMillis};

use crate::member::restore::SUPERSEDED;
use crate::mutant::{self, Mutant};
use crate::protocol::candidate::{self, CandidateRefusal, GrantProof};
use crate::protocol::failsafe::FailsafeRule;
use crate::protocol::lineage::Lineage;
use crate::protocol::sync_config::{SyncConfig, UncoveredConfig};
use crate::protocol::zones::check_member_change;
use crate::state::alarm::{ALARMS_MAX, Alarm, NOTICES_MAX, Notice, bounded};
use crate::state::command::{Change, Command, CommandReply, Grant, GrantBasis, Rejection};
use crate::state::event::{DataLossRisk, Event, EventKind};
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{ReportSequence, SealedState};
use crate::state::source::source_name;
use crate::state::{
    CloseReason, ClusterPhase, ClusterState, ControlState, EpochClosure, HISTORY_MAX, Member,
    Operation, Tenure, TenureStage,
};

pub use recovery::recover;
pub use spec::check_spec;
pub(crate) use upgrade::{check_ready, check_revert_start, check_upgrade_start, package_problem};

/// Maximum number of synchronous configurations whose acknowledged commits a failover may have to
/// preserve at once.
pub const SYNCS_MAX: usize = 32;
/// Maximum number of PostgreSQL crash timestamps kept per cluster, for the limit on crash
/// failovers.
const CRASHES_MAX: usize = 100;
/// Maximum number of members in a cluster.
pub const MEMBERS_MAX: usize = 64;

/// Position of a command in the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftPosition {
    /// Term of the Raft leader that proposed the command.
    pub term: u64,
    pub index: u64,
}

/// Applies one Raft command to the replicated state, and returns the reply.
pub fn apply(state: &mut ControlState, position: RaftPosition, command: &Command) -> CommandReply {
    if let Change::CreateCluster { spec } = &command.change {
        return clusters::create_on_registration(state, command.at, &command.cluster, spec)
            .unwrap_or_else(CommandReply::Rejected);
    }
    if let Change::Clusters(change) = &command.change {
        return clusters::change(state, command.at, &command.cluster, change)
            .unwrap_or_else(CommandReply::Rejected);
    }
    if let Change::RecordFlushed { clusters } = &command.change {
        return flushed::record(state, clusters);
    }
    if let Err(rejection) = flushed::check_grant(state, command) {
        return CommandReply::Rejected(rejection);
    }
    let Some(cluster) = state.clusters.get_mut(&command.cluster) else {
        return CommandReply::Rejected(Rejection::UnknownCluster {
            cluster: command.cluster.clone(),
        });
    };
    if let Err(rejection) = timing::check_level(state.level, cluster, &command.change) {
        return CommandReply::Rejected(rejection);
    }
    let reply = apply_to_cluster(cluster, state.level, position, command.at, &command.change);
    // The member may be the cluster's first on a node that was drained earlier.
    if let (Change::RegisterMember { node, .. }, Ok(_)) = (&command.change, &reply)
        && state.nodes.drained.contains_key(node)
    {
        cluster.drained_nodes.insert(node.clone());
    }
    flushed::drop_void(state, &command.cluster);
    reply.unwrap_or_else(CommandReply::Rejected)
}

const APPLIED: CommandReply = CommandReply::Applied { operation: None };

// Every arm checks all of its preconditions before it changes anything.
fn apply_to_cluster(
    state: &mut ClusterState,
    level: FeatureLevel,
    position: RaftPosition,
    at: WallMillis,
    change: &Change,
) -> Result<CommandReply, Rejection> {
    match change {
        Change::CreateCluster { .. } | Change::Clusters(_) | Change::RecordFlushed { .. } => {
            Ok(CommandReply::Nothing)
        }
        Change::RegisterMember { .. } => register_member(state, at, change),
        Change::SetZone { member, zone } => zones::set_zone(state, at, member, zone.as_ref()),
        Change::BeginBootstrap { member } => begin_bootstrap(state, at, member),
        Change::AbandonBootstrap { member, why } => abandon_bootstrap(state, at, member, why),
        Change::FinishBootstrap { .. } => finish_bootstrap(state, at, change),
        Change::Close { expect_epoch, reason, stopped } => {
            expect_open(state, *expect_epoch)?;
            expect_not_paused(state)?;
            if *stopped && *reason == CloseReason::LeaseLost {
                return Err(Rejection::WrongStage {
                    epoch: *expect_epoch,
                    stage: "without a lease, but its primary is not confirmed stopped".to_owned(),
                });
            }
            close_epoch(state, at, *reason, *stopped);
            Ok(APPLIED)
        }
        Change::RecordStop { expect_epoch } => record_stop(state, at, *expect_epoch),
        Change::RaiseEpoch { expect_epoch, known, accept_missing } => {
            verify::raise_epoch(state, at, *expect_epoch, known, *accept_missing)
        }
        Change::Grant(grant) => apply_grant(state, level, position, at, grant),
        Change::RecordPromotion { expect_epoch, guard, lineage } => {
            record_promotion(state, at, *expect_epoch, guard, lineage)
        }
        Change::Activate { expect_epoch, guard, expect_syncs, postmaster_start_us } => {
            activate(state, at, *expect_epoch, guard, expect_syncs, *postmaster_start_us)
        }
        Change::BeginSyncChange { expect_epoch, expect_syncs, to } => {
            begin_sync_change(state, at, *expect_epoch, expect_syncs, to)
        }
        Change::FinishSyncChange { expect_epoch, expect_syncs } => {
            finish_sync_change(state, at, *expect_epoch, expect_syncs)
        }
        Change::Requested { token, change } => state.execute_once(token, |state| {
            self::apply_to_cluster(state, level, position, at, change)
        }),
        Change::CatchUp(order) => {
            expect_closed(state, order.epoch)?;
            expect_promotable(state, &order.member)?;
            expect_member(state, &order.source.member)?;
            crate::protocol::catch_up::apply(state, order)
        }
        Change::NotePosition { expect_epoch, lsn } => {
            expect_open(state, *expect_epoch)?;
            state.primary_end = state.primary_end.max(Some((*expect_epoch, *lsn)));
            state.primary_end_at = at;
            Ok(APPLIED)
        }
        Change::NoteHealth { member, alarms, notices, upto } => {
            record_health(state, at, member, alarms, notices, *upto)
        }
        Change::UpdateSpec { expect_revision, spec, by } => {
            spec::update(state, at, *expect_revision, spec, by)
        }
        Change::RollBackSpec { expect_revision, to, member, setting, why } => {
            let rejected = spec::RejectedSetting { member, setting, reason: why };
            spec::roll_back(state, at, *expect_revision, *to, &rejected)
        }
        Change::FinishTimingChange { revision } => Ok(timing::finish_change(state, at, *revision)),
        Change::Source(change) => source::change(state, at, change),
        Change::Adopt(adoption) => adopt::begin_adoption(state, at, adoption),
        Change::Upgrade(change) => upgrade::change(state, level, at, change),
        Change::Membership(change) => members::change(state, at, change),
        Change::StartSwitchover { .. }
        | Change::StartFailover { .. }
        | Change::StartRestart { .. }
        | Change::StartReload { .. }
        | Change::StartReinitialise { .. }
        | Change::StartRestore { .. }
        | Change::StepOperation { .. }
        | Change::Schedule { .. }
        | Change::StartScheduled { .. }
        | Change::CancelOperation { .. }
        | Change::Pause { .. }
        | Change::Resume { .. }
        | Change::FinishOperation { .. } => operation::change(state, at, change),
    }
}

// ---- preconditions ----

fn expect_epoch(state: &ClusterState, expected: Epoch) -> Result<(), Rejection> {
    if state.epoch == expected {
        Ok(())
    } else {
        Err(Rejection::StaleEpoch { expected, actual: state.epoch })
    }
}

fn expect_open(state: &ClusterState, epoch: Epoch) -> Result<&Tenure, Rejection> {
    expect_epoch(state, epoch)?;
    state.open_tenure().ok_or(Rejection::EpochClosed { epoch })
}

fn expect_closed(state: &ClusterState, epoch: Epoch) -> Result<&Tenure, Rejection> {
    expect_epoch(state, epoch)?;
    match &state.tenure {
        Some(tenure) if tenure.closed.is_some() => Ok(tenure),
        _ => Err(Rejection::EpochOpen { epoch }),
    }
}

fn expect_holder<'a>(
    state: &'a ClusterState,
    epoch: Epoch,
    guard: &GuardId,
) -> Result<&'a Tenure, Rejection> {
    let tenure = expect_open(state, epoch)?;
    if tenure.guard == *guard {
        Ok(tenure)
    } else {
        Err(Rejection::OtherGuard { epoch, member: tenure.member.clone() })
    }
}

fn expect_syncs(state: &ClusterState, expected: &[SyncConfig]) -> Result<(), Rejection> {
    if state.syncs == expected || mutant::without(Mutant::NoCompareAndSet) {
        Ok(())
    } else {
        Err(Rejection::StaleSyncs)
    }
}

fn expect_member(state: &ClusterState, member: &MemberName) -> Result<(), Rejection> {
    if state.members.contains_key(member) {
        return Ok(());
    }
    let known = state.members.keys().cloned().collect();
    Err(Rejection::UnknownMember { member: member.clone(), known })
}

fn expect_promotable(state: &ClusterState, member: &MemberName) -> Result<(), Rejection> {
    expect_member(state, member)?;
    match state.members.get(member) {
        Some(m) if !m.is_promotable() => Err(Rejection::Tagged { member: member.clone() }),
        _ => Ok(()),
    }
}

fn expect_not_paused(state: &ClusterState) -> Result<(), Rejection> {
    match &state.paused {
        Some(paused) => Err(Rejection::Paused { by: paused.by.clone() }),
        None => Ok(()),
    }
}

fn expect_no_operation(state: &ClusterState) -> Result<(), Rejection> {
    match &state.operation {
        Some(op) => Err(Rejection::OperationUnderWay { id: op.id }),
        None => Ok(()),
    }
}

fn check_sync(
    state: &ClusterState,
    sync: &SyncConfig,
    primary: &MemberName,
    epoch: Epoch,
) -> Result<(), Rejection> {
    let bad = |reason: String| Err(Rejection::BadSync { config: sync.to_string(), why: reason });
    if let Some(reason) = sync.problem() {
        return bad(reason);
    }
    if sync.epoch != epoch {
        return bad(format!("it must belong to timeline {epoch}"));
    }
    if sync.seq != state.next_sync {
        return bad(format!("it must have sequence number {}", state.next_sync));
    }
    if sync.members.contains(primary) {
        return bad("the primary cannot be its own synchronous standby".to_owned());
    }
    for member in &sync.members {
        expect_member(state, member)?;
        if !state.zone_may_acknowledge(member, primary) {
            return bad(format!("{member} is not outside the zone of primary {primary}"));
        }
        if !state.may_acknowledge(member, primary) {
            return bad(format!(
                "{member} cannot be a synchronous standby because of its tags or because it is \
                 being removed"
            ));
        }
        if state.is_data_discarded(member) {
            return bad(format!(
                "{member} cannot be a synchronous standby while it is being re-cloned"
            ));
        }
    }
    Ok(())
}

fn phase_name(phase: &ClusterPhase) -> String {
    match phase {
        ClusterPhase::AwaitingMembers => "waiting for its members".to_owned(),
        ClusterPhase::Bootstrapping { member } => format!("being initialized by {member}"),
        ClusterPhase::Adopting { member, .. } => {
            format!("being adopted from the data directory of {member}")
        }
        ClusterPhase::Running => "running".to_owned(),
        ClusterPhase::Following => "following an external primary".to_owned(),
    }
}

fn stage_name(stage: &TenureStage) -> String {
    match stage {
        TenureStage::Granted => "granted",
        TenureStage::Promoted => "promoted",
        TenureStage::Active { .. } => "active",
    }
    .to_owned()
}

// ---- event history ----

/// Records an event. If a cluster-wide operation is running and the event can be one of its steps,
/// links the event to it.
fn record_event(state: &mut ClusterState, at: WallMillis, kind: EventKind) {
    let operation = state.operation.clone();
    record_operation_event(state, at, kind, operation.as_ref());
}

fn record_operation_event(
    state: &mut ClusterState,
    at: WallMillis,
    kind: EventKind,
    operation: Option<&Operation>,
) {
    let id = state.next_event;
    state.next_event += 1;
    let event = Event::new(id, at, state.epoch, kind).with_operation(operation);
    state.history.push_back(event);
    while state.history.len() > HISTORY_MAX {
        // Evict member-reported events first, so that decisions are kept longer.
        let is_reported = |e: &Event| e.kind.is_member_report();
        let mostly_reported =
            state.history.iter().filter(|e| is_reported(e)).count() > HISTORY_MAX / 2;
        let oldest =
            state.history.iter().position(is_reported).filter(|_| mostly_reported).unwrap_or(0);
        state.history.remove(oldest);
    }
}

// ---- members and bootstrap ----

fn register_member(
    state: &mut ClusterState,
    at: WallMillis,
    change: &Change,
) -> Result<CommandReply, Rejection> {
    let Change::RegisterMember { member, node, address, agent_address, priority, tags, system_id } =
        change
    else {
        return Ok(CommandReply::Nothing);
    };
    members::expect_not_removed(state, member)?;
    if let Some(existing) = state.members.get(member)
        && existing.node != *node
    {
        return Err(Rejection::MemberOfOtherNode {
            member: member.clone(),
            owner: existing.node.clone(),
            node: node.clone(),
        });
    }
    let clash = |other: &MemberName, what: &str| {
        Err(Rejection::MemberClash {
            member: member.clone(),
            other: other.clone(),
            what: what.to_owned(),
        })
    };
    if state.source.is_some() && *member == source_name() {
        return clash(member, "that name is reserved for the cluster's source");
    }
    for (other, existing) in state.members.iter().filter(|(name, _)| *name != member) {
        if other.slot_name() == member.slot_name() {
            return clash(other, "both would use the same replication slot name");
        }
        if existing.address == *address {
            return clash(other, "both have the same address");
        }
    }
    if !state.members.contains_key(member) && state.members.len() >= MEMBERS_MAX {
        return Err(Rejection::BadSpec {
            why: format!("a cluster can have at most {MEMBERS_MAX} members"),
        });
    }
    match (state.system_id, *system_id) {
        (Some(expected), Some(found)) if expected != found && !state.is_former_system(found) => {
            return Err(Rejection::ForeignData { member: member.clone(), found, expected });
        }
        (None, Some(found))
            if !matches!(&state.phase, ClusterPhase::Bootstrapping { member: m } if m == member)
                && !matches!(&state.phase, ClusterPhase::Adopting { system_id, .. } if *system_id == found) =>
        {
            return Err(Rejection::UnknownData { member: member.clone(), found });
        }
        _ => {}
    }
    let new = Member {
        node: node.clone(),
        address: bounded(address),
        agent_address: agent_address.as_deref().map(bounded),
        priority: *priority,
        tags: tags.clone(),
    };
    let is_primary = state.open_tenure().is_some_and(|t| t.member == *member);
    let previous = state.members.get(member);
    if is_primary && previous.is_none_or(Member::is_promotable) && !new.is_promotable() {
        return Err(Rejection::PrimaryTagged { member: member.clone() });
    }
    if previous.is_some_and(Member::is_promotable) && !new.is_promotable() {
        let other_promotable =
            state.members.iter().any(|(name, m)| name != member && m.is_promotable());
        if !other_promotable {
            return Err(Rejection::LastTagged { member: member.clone() });
        }
        // During a change of primary, this member may be the one that holds the acknowledged
        // commits.
        let active = |t: &Tenure| matches!(t.stage, TenureStage::Active { .. });
        let stable = state.operation.is_none() && state.open_tenure().is_some_and(active);
        if state.tenure.is_some() && !stable {
            return Err(Rejection::TaggedInChange { member: member.clone() });
        }
    }
    if previous.is_some_and(|old| old.tags != new.tags) {
        check_member_change(state, |after| _ = after.members.insert(member.clone(), new.clone()))?;
    }
    // A kept-back member that lost its disk has been re-cloned on the new version.
    let is_released = *system_id == state.system_id && state.release_kept_back(member);
    match state.members.insert(member.clone(), new.clone()) {
        Some(old) if old == new && !is_released => return Ok(CommandReply::Nothing),
        Some(_) => record_event(state, at, EventKind::MemberChanged { member: member.clone() }),
        None => {
            let kind = EventKind::MemberRegistered {
                member: member.clone(),
                node: node.clone(),
                address: new.address,
            };
            record_event(state, at, kind);
        }
    }
    Ok(APPLIED)
}

fn begin_bootstrap(
    state: &mut ClusterState,
    at: WallMillis,
    member: &MemberName,
) -> Result<CommandReply, Rejection> {
    verify::expect_verified(state)?;
    expect_member(state, member)?;
    if state.phase != ClusterPhase::AwaitingMembers || state.system_id.is_some() {
        return Err(Rejection::WrongPhase { phase: phase_name(&state.phase) });
    }
    for expected in &state.spec.bootstrap_members {
        expect_member(state, expected)?;
    }
    state.phase = ClusterPhase::Bootstrapping { member: member.clone() };
    record_event(state, at, EventKind::BootstrapStarted { member: member.clone() });
    Ok(APPLIED)
}

fn abandon_bootstrap(
    state: &mut ClusterState,
    at: WallMillis,
    member: &MemberName,
    reason: &str,
) -> Result<CommandReply, Rejection> {
    if state.phase != (ClusterPhase::Bootstrapping { member: member.clone() }) {
        return Err(Rejection::WrongPhase { phase: phase_name(&state.phase) });
    }
    state.phase = ClusterPhase::AwaitingMembers;
    let kind = EventKind::BootstrapAbandoned { member: member.clone(), why: bounded(reason) };
    record_event(state, at, kind);
    Ok(APPLIED)
}

/// Returns the closed tenure of an epoch in which `member` got its data without being primary.
fn initial_tenure(epoch: Epoch, member: &MemberName, at: WallMillis) -> Tenure {
    Tenure {
        epoch,
        member: member.clone(),
        guard: GuardId::from_bytes([0; 16]),
        stage: TenureStage::Promoted,
        closed: Some(EpochClosure { reason: CloseReason::Initial, at }),
        stopped: true,
        failsafe: false,
        failsafe_rule: FailsafeRule::AllPeers,
        peers: BTreeSet::new(),
        waived: false,
    }
}

fn finish_bootstrap(
    state: &mut ClusterState,
    at: WallMillis,
    change: &Change,
) -> Result<CommandReply, Rejection> {
    let Change::FinishBootstrap { member, system_id, epoch } = change else {
        return Ok(CommandReply::Nothing);
    };
    let (lineage, adopted) = match &state.phase {
        ClusterPhase::Bootstrapping { member: m } if m == member => (Lineage::root(*epoch), false),
        ClusterPhase::Adopting { member: m, system_id: id, epoch: e, lineage }
            if (m, id, e) == (member, system_id, epoch) =>
        {
            (lineage.clone(), true)
        }
        phase => return Err(Rejection::WrongPhase { phase: phase_name(phase) }),
    };
    verify::expect_verified(state)?;
    if epoch.0 == 0 || epoch.0 >= u64::from(u32::MAX) {
        return Err(Rejection::BadSpec { why: format!("timeline {epoch} is out of range") });
    }
    // Start no lower than any epoch that a member knows from a previous incarnation of the cluster.
    let base = match (&state.adopted, adopted) {
        (Some(found), true) => found.base.max(*epoch),
        _ => *epoch,
    };
    state.phase = ClusterPhase::Running;
    state.system_id = Some(*system_id);
    state.epoch = base;
    state.lineage = lineage;
    // This epoch never had a primary. Only the member with the data covers its configuration, so
    // only that member can be granted the next epoch.
    let root = SyncConfig::asynchronous(base, state.next_sync);
    push_sync(state, root);
    state.tenure = Some(initial_tenure(base, member, at));
    let (member, system_id) = (member.clone(), *system_id);
    let kind = match adopted {
        true => EventKind::Adopted { member, system_id, epoch: *epoch },
        false => EventKind::BootstrapFinished { member, system_id },
    };
    record_event(state, at, kind);
    Ok(APPLIED)
}

// ---- epochs ----

fn close_epoch(state: &mut ClusterState, at: WallMillis, reason: CloseReason, stopped: bool) {
    let Some(tenure) = &mut state.tenure else { return };
    tenure.closed = Some(EpochClosure { reason, at });
    tenure.stopped = stopped;
    let (closed, member) = (tenure.epoch, tenure.member.clone());
    if reason == CloseReason::Crashed {
        state.crashes.push(at);
        let excess = state.crashes.len().saturating_sub(CRASHES_MAX);
        state.crashes.drain(..excess);
    }
    record_event(state, at, EventKind::EpochClosed { closed, member, reason, stopped });
}

fn record_stop(
    state: &mut ClusterState,
    at: WallMillis,
    epoch: Epoch,
) -> Result<CommandReply, Rejection> {
    if expect_closed(state, epoch)?.stopped {
        return Ok(CommandReply::Nothing);
    }
    let Some(tenure) = &mut state.tenure else { return Ok(CommandReply::Nothing) };
    tenure.stopped = true;
    let member = tenure.member.clone();
    record_event(state, at, EventKind::StopProven { closed: epoch, member });
    Ok(APPLIED)
}

/// Checks the preconditions of a grant that do not depend on the sealed LSNs. Returns its epoch.
fn check_grant(
    state: &ClusterState,
    position: RaftPosition,
    grant: &Grant,
) -> Result<Epoch, Rejection> {
    let epoch = grant.expect_epoch;
    expect_not_paused(state)?;
    if mutant::without(Mutant::GrantWhileFollowing) && state.followed_source().is_some() {
        return Ok(epoch.next());
    }
    // A cluster that follows a source has no tenure, so this refuses it too.
    let tenure = expect_closed(state, epoch)?;
    match grant.basis {
        GrantBasis::Stopped if !tenure.stopped => return Err(Rejection::NotStopped { epoch }),
        GrantBasis::Expired { term }
            if term != position.term && !mutant::without(Mutant::ExpiryOfAnyTerm) =>
        {
            return Err(Rejection::OtherLeadership { epoch });
        }
        GrantBasis::Sealed if !candidate::allows_early_failover(state) => {
            return Err(Rejection::NotStopped { epoch });
        }
        GrantBasis::Stopped | GrantBasis::Expired { .. } | GrantBasis::Sealed => {}
    }
    failsafe::expect_lapsed(state, tenure, grant)?;
    expect_syncs(state, &grant.expect_syncs)?;
    expect_member(state, &grant.member)?;
    check_restore_grant(state, grant)?;
    let next = epoch.next();
    if next.0 >= u64::from(u32::MAX) {
        return Err(Rejection::BadSpec { why: "timeline IDs are exhausted".to_owned() });
    }
    check_sync(state, &grant.sync, &grant.member, next)?;
    if state.syncs.len() >= SYNCS_MAX {
        return Err(Rejection::BadSync {
            config: grant.sync.to_string(),
            why: format!(
                "the limit of {SYNCS_MAX} synchronous configurations in effect is reached"
            ),
        });
    }
    Ok(next)
}

fn apply_grant(
    state: &mut ClusterState,
    level: FeatureLevel,
    position: RaftPosition,
    at: WallMillis,
    grant: &Grant,
) -> Result<CommandReply, Rejection> {
    let next = check_grant(state, position, grant)?;
    let (proof, by) = match (&state.operation, grant.accept_data_loss, grant.within_lag_of) {
        // Accepting data loss does not prove that the old primary can no longer acknowledge
        // commits.
        _ if grant.basis == GrantBasis::Sealed => (GrantProof::Fenced, String::new()),
        (_, None, None) => (GrantProof::Quorum, String::new()),
        (_, None, Some(end)) => (GrantProof::WithinLagOf(end), "max_lag_bytes".to_owned()),
        (Some(op), Some(id), _)
            if op.id == id && (op.accepts_loss() || state.pending_restore().is_some()) =>
        {
            (GrantProof::Waived, op.by.clone())
        }
        (_, Some(id), _) => return Err(Rejection::NoSuchOperation { id }),
    };
    if let Some(member) = grant.uncounted.first().filter(|_| proof != GrantProof::Waived) {
        let reason = "it may lack acknowledged commits, and data loss was not accepted".to_owned();
        let member = member.clone();
        return Err(Rejection::Candidate(CandidateRefusal::BadEvidence { member, why: reason }));
    }
    let preference = candidate::preferred_candidate(state, at);
    let chosen = candidate::choose(state, &grant.evidence, preference.as_ref(), proof)
        .map_err(Rejection::Candidate)?;
    if chosen.member != grant.member || chosen.guard != grant.guard {
        return Err(Rejection::Candidate(CandidateRefusal::NotTheBest {
            member: grant.member.clone(),
            better: chosen.member.clone(),
        }));
    }
    if chosen.replaying {
        let (member, why) = (chosen.member.clone(), "it has not replayed its WAL".to_owned());
        return Err(Rejection::Candidate(CandidateRefusal::BadEvidence { member, why }));
    }
    verify::expect_raised(state)?;
    let (wal_epoch, lsn) = (chosen.wal_epoch, chosen.lsn);
    let waived = grant.uncounted.contains(&chosen.member);
    let counts = |s: &&SealedState| !grant.uncounted.contains(&s.member);
    let proven: Vec<SealedState> = grant.evidence.iter().filter(counts).cloned().collect();
    // A waiver that turns out to be unnecessary does not count as data loss.
    let uncovered = candidate::uncovered(state, &proven);
    let has_more_wal = |s: &SealedState| (s.wal_epoch, s.lsn) > (wal_epoch, lsn);
    let sealed_members: BTreeSet<&MemberName> = grant.evidence.iter().map(|s| &s.member).collect();
    let in_doubt = !candidate::missing_from_evidence(state, &sealed_members).is_empty();
    let loss = matches!(proof, GrantProof::Waived | GrantProof::WithinLagOf(_))
        && (waived
            || !uncovered.is_empty()
            || crate::protocol::source::candidate_problem(state, chosen).is_some()
            || in_doubt
            || grant.evidence.iter().any(has_more_wal));
    if level >= FeatureLevel::FOURTH {
        crate::member::commits::note_unwitnessed_epochs(state, &proven, wal_epoch, loss);
    }
    if loss {
        drop_uncovered_syncs(state, &proven, &uncovered);
        if let Some(source) = &mut state.source {
            source.end = None;
        }
    }
    let primary_end = grant.within_lag_of;
    let at_stake = loss.then_some(DataLossRisk { by, uncovered, primary_end });
    let peers = failsafe::peers(state, &grant.member);
    if let Some((restore, _)) = state.pending_restore().filter(|_| level >= FeatureLevel::FOURTH) {
        (state.restored_after, state.restore_operation) =
            (Some(grant.expect_epoch), Some(restore.id));
    }
    if state.restore_reverts_upgrade(chosen) {
        upgrade::revert_by_restore(state, at, lsn);
    }
    state.catch_up = None;
    state.epoch = next;
    state.tenure = Some(Tenure {
        epoch: next,
        member: grant.member.clone(),
        guard: grant.guard.clone(),
        stage: TenureStage::Granted,
        closed: None,
        stopped: false,
        failsafe: state.spec.failsafe && !peers.is_empty(),
        failsafe_rule: match peers.is_empty() {
            true => FailsafeRule::AllPeers,
            false => FailsafeRule::for_grant(&state.spec, level),
        },
        peers,
        waived,
    });
    if mutant::without(Mutant::GrantReplacesSyncs) {
        state.syncs = vec![grant.sync.clone()];
        state.next_sync = grant.sync.seq + 1;
    } else {
        add_sync(state, grant.sync.clone());
    }
    members::cancel_removal_of_grantee(state, at, &grant.member);
    let kind = EventKind::Granted {
        member: grant.member.clone(),
        wal_epoch,
        lsn,
        data_loss_accepted: loss,
        at_stake,
        sync: grant.sync.clone(),
    };
    record_event(state, at, kind);
    Ok(APPLIED)
}

/// During an in-place restore, rejects making any member primary except the restoring member with
/// its restored data. Afterward, rejects counting the data that the restore has superseded.
fn check_restore_grant(state: &ClusterState, grant: &Grant) -> Result<(), Rejection> {
    let mut counted = grant.evidence.iter().filter(|s| !grant.uncounted.contains(&s.member));
    if let Some(sealed) = counted.find(|sealed| state.is_superseded(sealed)) {
        let (member, why) = (sealed.member.clone(), SUPERSEDED.to_owned());
        return Err(Rejection::Candidate(CandidateRefusal::BadEvidence { member, why }));
    }
    let Some((op, member)) = state.pending_restore() else { return Ok(()) };
    let restored = grant.member == *member
        && grant.accept_data_loss == Some(op.id)
        && grant.uncounted.contains(member);
    if restored { Ok(()) } else { Err(Rejection::OperationUnderWay { id: op.id }) }
}

/// Drops the synchronous configurations for which the members stopped for a failover (`evidence`)
/// form no read quorum, and so may lack acknowledged commits. The other configurations stay in
/// force: if the chosen member is lost before it opens for writes, the next failover needs a read
/// quorum for them too.
fn drop_uncovered_syncs(
    state: &mut ClusterState,
    evidence: &[SealedState],
    uncovered: &[UncoveredConfig],
) {
    state.syncs.retain(|c| !uncovered.iter().any(|u| u.config == *c));
    // If only a combination of an epoch's configurations is uncovered, keep the newest one of that
    // epoch.
    let mixed = candidate::uncovered(state, evidence);
    let newest: BTreeMap<Epoch, u64> = state.syncs.iter().map(|c| (c.epoch, c.seq)).collect();
    state.syncs.retain(|c| {
        !mixed.iter().any(|u| u.config.epoch == c.epoch) || newest.get(&c.epoch) == Some(&c.seq)
    });
}

fn record_promotion(
    state: &mut ClusterState,
    at: WallMillis,
    epoch: Epoch,
    guard: &GuardId,
    lineage: &Lineage,
) -> Result<CommandReply, Rejection> {
    let tenure = expect_holder(state, epoch, guard)?;
    if tenure.stage != TenureStage::Granted {
        return Ok(CommandReply::Nothing);
    }
    let member = tenure.member.clone();
    let bad = |reason: String| Err(Rejection::BadLineage { member: member.clone(), why: reason });
    if let Some(reason) = lineage.problem() {
        return bad(reason);
    }
    let start = match lineage.last() {
        Some(last) if last.epoch == epoch => last.start,
        _ => return bad(format!("it does not end at timeline {epoch}")),
    };
    if lineage.0.len() > 1 + state.epoch.0 as usize {
        return bad("it has more entries than the cluster has timelines".to_owned());
    }
    state.lineage = lineage.clone();
    if let Some(tenure) = &mut state.tenure {
        tenure.stage = TenureStage::Promoted;
    }
    record_event(state, at, EventKind::Promoted { member, start });
    Ok(APPLIED)
}

fn activate(
    state: &mut ClusterState,
    at: WallMillis,
    epoch: Epoch,
    guard: &GuardId,
    syncs: &[SyncConfig],
    postmaster_start_us: i64,
) -> Result<CommandReply, Rejection> {
    let tenure = expect_holder(state, epoch, guard)?;
    let member = tenure.member.clone();
    match tenure.stage {
        TenureStage::Promoted => {}
        TenureStage::Active { .. } => return Ok(CommandReply::Nothing),
        TenureStage::Granted => {
            let stage = stage_name(&tenure.stage);
            return Err(Rejection::WrongStage { epoch, stage });
        }
    }
    expect_syncs(state, syncs)?;
    keep_newest_sync(state);
    // The new primary's data is authoritative from now on, so verification ends.
    state.verify = None;
    if let Some(source) = &mut state.source {
        source.end = None;
    }
    if let Some(tenure) = &mut state.tenure {
        tenure.stage = TenureStage::Active { postmaster_start_us };
    }
    if let Some(upgrade) = state.upgrade.as_mut().filter(|u| u.reverted_after.is_none()) {
        upgrade.first_active.get_or_insert(epoch);
    }
    record_event(state, at, EventKind::Activated { member: member.clone() });
    if let Some(op) = &state.operation
        && op.epoch < epoch
    {
        let outcome = crate::state::operation::outcome(op, &member);
        operation::finish(state, at, outcome);
    }
    Ok(APPLIED)
}

// ---- alarms and notices from agents ----

fn record_health(
    state: &mut ClusterState,
    at: WallMillis,
    member: &MemberName,
    alarms: &[Alarm],
    notices: &[Notice],
    upto: ReportSequence,
) -> Result<CommandReply, Rejection> {
    expect_member(state, member)?;
    let reported: Vec<Alarm> = alarms.iter().take(ALARMS_MAX).map(Alarm::bounded).collect();
    let stored = state.alarms.get(member).cloned().unwrap_or_default();
    let has = |list: &[Alarm], alarm: &Alarm| list.iter().any(|a| a.key() == alarm.key());
    let mut changed = false;
    for alarm in reported.iter().filter(|a| !has(&stored, a)) {
        let (member, alarm) = (member.clone(), alarm.clone());
        record_event(state, at, EventKind::AlarmRaised { member, alarm });
        changed = true;
    }
    for alarm in stored.iter().filter(|a| !has(&reported, a)) {
        let (code, subject) = (alarm.code, alarm.subject.clone());
        record_event(state, at, EventKind::AlarmCleared { member: member.clone(), code, subject });
        changed = true;
    }
    if changed {
        // Keep the stored text of an alarm that is still raised. The member's report has the latest
        // text.
        let merged = reported
            .into_iter()
            .map(|a| stored.iter().find(|h| h.key() == a.key()).cloned().unwrap_or(a));
        let merged: Vec<Alarm> = merged.collect();
        match merged.is_empty() {
            true => _ = state.alarms.remove(member),
            false => _ = state.alarms.insert(member.clone(), merged),
        }
    }
    let last_number =
        state.noticed.get(member).filter(|s| s.run == upto.run).map_or(0, |s| s.number);
    let new = notices.iter().filter(|n| n.number > last_number && n.number <= upto.number);
    let new: Vec<&Notice> = new.take(NOTICES_MAX).collect();
    for notice in &new {
        let (code, text) = (notice.code, bounded(&notice.text));
        record_event(state, at, EventKind::Noticed { member: member.clone(), code, text });
        changed = true;
    }
    if !new.is_empty() {
        state.noticed.insert(member.clone(), upto);
    }
    Ok(if changed { APPLIED } else { CommandReply::Nothing })
}

// ---- synchronous configurations ----

/// Adds the synchronous configuration of a newer epoch to those that a failover must satisfy. Drops
/// each older configuration that is the only one of its epoch and whose read quorum is met whenever
/// that of the new one is. This keeps the list short however many promotions fail in a row.
fn add_sync(state: &mut ClusterState, sync: SyncConfig) {
    let all = state.syncs.clone();
    let alone = |c: &SyncConfig| all.iter().filter(|o| o.epoch == c.epoch).count() == 1;
    state.syncs.retain(|c| !(alone(c) && c.implied_by(&sync)));
    push_sync(state, sync);
}

fn push_sync(state: &mut ClusterState, sync: SyncConfig) {
    state.next_sync = sync.seq + 1;
    state.syncs.push(sync);
}

fn keep_newest_sync(state: &mut ClusterState) {
    let older = state.syncs.len().saturating_sub(1);
    state.syncs.drain(..older);
}

fn begin_sync_change(
    state: &mut ClusterState,
    at: WallMillis,
    epoch: Epoch,
    syncs: &[SyncConfig],
    to: &SyncConfig,
) -> Result<CommandReply, Rejection> {
    let primary = expect_open(state, epoch)?.member.clone();
    expect_syncs(state, syncs)?;
    check_sync(state, to, &primary, epoch)?;
    // Grants restore service, so they may fill the whole list. Configuration changes may use only
    // half of it.
    if state.syncs.len() >= SYNCS_MAX / 2 {
        return Err(Rejection::BadSync {
            config: to.to_string(),
            why: format!(
                "too many synchronous configurations are already in effect ({})",
                state.syncs.len()
            ),
        });
    }
    push_sync(state, to.clone());
    if mutant::without(Mutant::NoJointChange) {
        keep_newest_sync(state);
    }
    record_event(state, at, EventKind::SyncChanging { to: to.clone() });
    Ok(APPLIED)
}

fn finish_sync_change(
    state: &mut ClusterState,
    at: WallMillis,
    epoch: Epoch,
    syncs: &[SyncConfig],
) -> Result<CommandReply, Rejection> {
    let tenure = expect_open(state, epoch)?;
    if !matches!(tenure.stage, TenureStage::Active { .. }) {
        return Err(Rejection::WrongStage { epoch, stage: stage_name(&tenure.stage) });
    }
    expect_syncs(state, syncs)?;
    if state.syncs.len() < 2 {
        return Ok(CommandReply::Nothing);
    }
    keep_newest_sync(state);
    if let Some(to) = state.syncs.last().cloned() {
        record_event(state, at, EventKind::SyncChanged { to });
    }
    Ok(APPLIED)
}

#[cfg(test)]
mod tests;
