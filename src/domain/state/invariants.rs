//! Invariants of the replicated state, one function each.
//!
//! They are checked after every applied command in tests and simulation, and by `hactl doctor` on a
//! live cluster. The invariants about running processes are checked externally, by probes:
//!
//! - Every commit acknowledged in an epoch, at any time, is in the WAL of every later epoch.
//! - A commit that starts after a later epoch was granted is never acknowledged in the older one.
//! - Without early failover, an epoch is granted only after the previous lease has ended, so no two
//!   primaries serve queries at the same instant.
//!
//! The second one holds for commits that wait for synchronous standbys. `docs/design/leases.md` has
//! the proof.

use std::collections::BTreeSet;
use std::fmt;

use quorate_types::{ClusterName, Epoch, MemberName};

use crate::state::command::{Change, Command, GrantBasis};
use crate::state::source::SourceStage;
use crate::state::{ClusterPhase, ClusterSpec, ClusterState, ControlState, TenureStage};

/// A broken invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvariantViolation {
    pub cluster: ClusterName,
    pub invariant: &'static str,
    /// The value that violates the invariant.
    pub found: String,
}

impl fmt::Display for InvariantViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster {}: {}: {}", self.cluster, self.invariant, self.found)
    }
}

type Check = fn(&ClusterState) -> Result<(), String>;

const CHECKS: &[(&str, Check)] = &[
    ("a tenure is of the highest granted epoch", tenure_is_current),
    ("there is no primary without data", no_tenure_without_data),
    ("the holder of an open epoch is a member", holder_is_member),
    ("a stop is recorded only for closed epochs", stopped_is_closed),
    ("a running cluster has a synchronous configuration in force", running_cluster_has_sync),
    ("synchronous configurations are valid", syncs_valid),
    ("the newest synchronous configuration is of the open epoch", newest_sync_is_current),
    ("synchronous configurations are numbered in order", syncs_numbered),
    ("no primary waits for itself", primary_not_in_sync),
    ("the lineage is in order and ends at or before the epoch", lineage_in_order),
    ("no two members share a slot name or an address", members_distinct),
    ("leaving members are members, and removed members are not", leaving_and_removed),
    (
        "no epoch is active, or granted too early, while the recovered state is unverified",
        unverified_state_is_inactive,
    ),
    ("the peers of an epoch are members other than its holder", peers_are_others),
    ("the system identifier is that of the last upgrade or its reversal", system_matches_upgrade),
    ("a cluster follows exactly while its source may accept writes", source_matches_phase),
    ("histories are bounded and numbered", histories_bounded),
    ("operations are numbered and stored by kind", operations_in_place),
    ("configuration revisions are numbered, and the newest is current", revisions_in_order),
];

/// Returns the invariant violations of all clusters.
pub fn check(state: &ControlState) -> Vec<InvariantViolation> {
    state.clusters.iter().flat_map(|(name, cluster)| check_cluster(name, cluster)).collect()
}

/// Returns the invariant violations of one cluster.
pub fn check_cluster(name: &ClusterName, cluster: &ClusterState) -> Vec<InvariantViolation> {
    let mut violations = Vec::new();
    for (invariant, check) in CHECKS {
        if let Err(found) = check(cluster) {
            violations.push(InvariantViolation { cluster: name.clone(), invariant, found });
        }
    }
    violations
}

/// Checks the invariants of a transition from one state to the next.
pub fn check_step(before: &ControlState, after: &ControlState) -> Vec<InvariantViolation> {
    let mut violations = Vec::new();
    for (name, old) in &before.clusters {
        let mut broken = |invariant, found: String| {
            violations.push(InvariantViolation { cluster: name.clone(), invariant, found });
        };
        let Some(new) = after.clusters.get(name) else {
            if !after.is_removed(name) {
                broken("a cluster is not forgotten", "it is gone".to_owned());
            }
            continue;
        };
        if old.may_return_to_repository() && new.phase == ClusterPhase::AwaitingMembers {
            continue;
        }
        if new.epoch < old.epoch {
            broken("epochs only grow", format!("{} after {}", new.epoch, old.epoch));
        }
        let is_replaced = |id| new.system_id != Some(id) && !new.is_former_system(id);
        if old.system_id.is_some_and(is_replaced) {
            broken("only an upgrade changes the system identifier", format!("{:?}", new.system_id));
        }
        if has_data(old) && !has_data(new) {
            broken("a cluster is never initialized twice", format!("{:?}", new.phase));
        }
        if let (Some(a), Some(b)) = (&old.tenure, &new.tenure) {
            if a.epoch == b.epoch && (a.member != b.member || a.guard != b.guard) {
                broken("an epoch has one holder", format!("epoch {}", a.epoch));
            }
            if a.epoch == b.epoch && a.closed.is_some() && b.closed.is_none() {
                broken("a closed epoch stays closed", format!("epoch {}", a.epoch));
            }
            // A peer added later was never asked to promise, so its seal would say nothing about
            // the others.
            if a.epoch == b.epoch && (a.failsafe != b.failsafe || !b.peers.is_subset(&a.peers)) {
                broken("no peer is added within an epoch", format!("epoch {}", a.epoch));
            }
            if a.epoch == b.epoch && a.failsafe_rule != b.failsafe_rule && b.closed.is_none() {
                broken("an open epoch keeps its failsafe rule", format!("epoch {}", a.epoch));
            }
            if b.epoch > a.epoch && a.closed.is_none() {
                broken("no grant while an epoch is open", format!("epoch {}", b.epoch));
            }
        }
        if new.spec_revision < old.spec_revision {
            broken("configuration revisions only grow", new.spec_revision.to_string());
        }
        if new.spec_revision == old.spec_revision && new.spec != old.spec {
            broken(
                "the configuration changes only with its revision",
                new.spec_revision.to_string(),
            );
        }
        let bound = new.timing_change.map_or(new.spec.timing, |change| change.bound);
        // Steps in between may have ended a change, and would have recorded an event.
        let is_change = new.spec.timing != old.spec.timing && new.next_event == old.next_event + 1;
        let earlier = old.timing_change.map_or(old.spec.timing, |change| change.bound);
        let needed = earlier.covering(&new.spec.timing);
        if old.tenure.is_some() && is_change && bound.covering(&needed) != bound {
            broken("a timing change covers every earlier timing", format!("{bound:?}"));
        }
        let counted = |m: &MemberName| old.syncs.iter().any(|c| c.members.contains(m));
        for removed in old.members.keys().filter(|m| !new.members.contains_key(*m)) {
            let was_holder = old.tenure.as_ref().is_some_and(|t| t.member == *removed);
            if was_holder || counted(removed) {
                broken("no member that a failover may need is removed", removed.to_string());
            }
        }
        if new.next_event < old.next_event || new.next_operation < old.next_operation {
            broken("numbers of events and operations only grow", String::new());
        }
    }
    violations
}

/// Checks the invariants of a command that was applied to `before`.
pub fn check_command(before: &ControlState, command: &Command) -> Vec<InvariantViolation> {
    let Change::Grant(grant) = &command.change else { return Vec::new() };
    let Some(cluster) = before.clusters.get(&command.cluster) else { return Vec::new() };
    if grant.basis != GrantBasis::Sealed {
        return Vec::new();
    }
    // Count the unsealed standbys, to be independent of the decision logic, which counts the sealed
    // ones.
    let is_sealed = |m: &MemberName| {
        grant.evidence.iter().any(|s| s.member == *m && s.promised > cluster.epoch)
    };
    let epochs: BTreeSet<Epoch> = cluster.syncs.iter().map(|c| c.epoch).collect();
    let can_acknowledge = |epoch: &Epoch| {
        let of_epoch = || cluster.syncs.iter().filter(|c| c.epoch == *epoch);
        let standbys: BTreeSet<&MemberName> = of_epoch().flat_map(|c| &c.members).collect();
        let unsealed = standbys.into_iter().filter(|m| !is_sealed(m)).count();
        of_epoch().any(|c| unsealed >= c.w as usize)
    };
    let broken = |epoch: Epoch| InvariantViolation {
        cluster: command.cluster.clone(),
        invariant: "nobody of an older epoch can acknowledge a commit after an early grant",
        found: format!("epoch {epoch}"),
    };
    epochs.into_iter().filter(can_acknowledge).map(broken).collect()
}

fn has_data(s: &ClusterState) -> bool {
    matches!(s.phase, ClusterPhase::Running | ClusterPhase::Following)
}

fn source_matches_phase(s: &ClusterState) -> Result<(), String> {
    let stage = s.source_stage();
    let grants = matches!(stage, None | Some(SourceStage::Promoted | SourceStage::Demoting { .. }));
    match grants == (s.phase == ClusterPhase::Following) {
        true => Err(format!("phase {:?}, stage {stage:?}", s.phase)),
        false => Ok(()),
    }
}

fn tenure_is_current(s: &ClusterState) -> Result<(), String> {
    match &s.tenure {
        Some(t) if t.epoch != s.epoch => Err(format!("{} and {}", t.epoch, s.epoch)),
        _ => Ok(()),
    }
}

fn no_tenure_without_data(s: &ClusterState) -> Result<(), String> {
    let running = s.phase == ClusterPhase::Running;
    if running == s.tenure.is_some() && has_data(s) == s.system_id.is_some() {
        return Ok(());
    }
    Err(format!("phase {:?}, system identifier {:?}", s.phase, s.system_id))
}

fn holder_is_member(s: &ClusterState) -> Result<(), String> {
    match s.open_tenure() {
        Some(t) if !s.members.contains_key(&t.member) => Err(t.member.to_string()),
        _ => Ok(()),
    }
}

fn stopped_is_closed(s: &ClusterState) -> Result<(), String> {
    match &s.tenure {
        Some(t) if t.stopped && t.closed.is_none() => Err(format!("epoch {}", t.epoch)),
        _ => Ok(()),
    }
}

fn running_cluster_has_sync(s: &ClusterState) -> Result<(), String> {
    // Until the first grant after a cutover, the end of the source's WAL protects its commits.
    let is_cutover = s.syncs.is_empty() && s.cutover_point().is_some() && s.open_tenure().is_none();
    if (s.phase == ClusterPhase::Running) == s.syncs.is_empty() && !is_cutover {
        return Err(format!("{} in force", s.syncs.len()));
    }
    Ok(())
}

fn syncs_valid(s: &ClusterState) -> Result<(), String> {
    for config in &s.syncs {
        if let Some(reason) = config.problem() {
            return Err(format!("{config}: {reason}"));
        }
        if config.epoch > s.epoch {
            return Err(format!("{config} is of an epoch that was never granted"));
        }
    }
    Ok(())
}

fn newest_sync_is_current(s: &ClusterState) -> Result<(), String> {
    match (s.open_tenure(), s.syncs.last()) {
        (Some(t), Some(config)) if config.epoch != t.epoch => Err(config.to_string()),
        _ => Ok(()),
    }
}

fn syncs_numbered(s: &ClusterState) -> Result<(), String> {
    let in_order = s.syncs.windows(2).all(|pair| pair[0].seq < pair[1].seq);
    let last_fits = s.syncs.last().is_none_or(|c| c.seq < s.next_sync);
    if in_order && last_fits { Ok(()) } else { Err("they are out of order".to_owned()) }
}

fn primary_not_in_sync(s: &ClusterState) -> Result<(), String> {
    let Some(tenure) = s.open_tenure() else { return Ok(()) };
    let own = s.syncs.iter().filter(|c| c.epoch == tenure.epoch);
    match own.into_iter().find(|c| c.members.contains(&tenure.member)) {
        Some(config) => Err(config.to_string()),
        None => Ok(()),
    }
}

fn lineage_in_order(s: &ClusterState) -> Result<(), String> {
    if s.phase != ClusterPhase::Running {
        return Ok(());
    }
    if let Some(reason) = s.lineage.problem() {
        return Err(reason);
    }
    match s.lineage.last() {
        Some(last) if last.epoch > s.epoch => Err(format!("it ends at epoch {}", last.epoch)),
        _ => Ok(()),
    }
}

fn unverified_state_is_inactive(s: &ClusterState) -> Result<(), String> {
    match (&s.verify, s.open_tenure()) {
        (Some(_), Some(t)) if matches!(t.stage, TenureStage::Active { .. }) => {
            Err(format!("epoch {} is active", t.epoch))
        }
        (Some(v), Some(t)) if !v.raised => Err(format!("epoch {} is open", t.epoch)),
        _ => Ok(()),
    }
}

fn members_distinct(s: &ClusterState) -> Result<(), String> {
    let mut slots = BTreeSet::new();
    let mut addresses = BTreeSet::new();
    for (name, member) in &s.members {
        if !slots.insert(name.slot_name()) || !addresses.insert(&member.address) {
            return Err(name.to_string());
        }
    }
    Ok(())
}

fn leaving_and_removed(s: &ClusterState) -> Result<(), String> {
    let non_member = s.leaving.keys().find(|m| !s.members.contains_key(*m));
    let both = s.removed.keys().find(|m| s.members.contains_key(*m));
    match non_member.or(both) {
        Some(name) => Err(name.to_string()),
        None => Ok(()),
    }
}

fn peers_are_others(s: &ClusterState) -> Result<(), String> {
    let Some(tenure) = &s.tenure else { return Ok(()) };
    let other = |m: &&MemberName| **m == tenure.member || !s.members.contains_key(*m);
    match tenure.peers.iter().find(other) {
        Some(peer) => Err(peer.to_string()),
        None => Ok(()),
    }
}

fn system_matches_upgrade(s: &ClusterState) -> Result<(), String> {
    let Some(upgrade) = &s.upgrade else { return Ok(()) };
    let (old, new) = (upgrade.package.checkpoint.system_id, upgrade.package.system_id);
    let (current, former) = if upgrade.reverted_after.is_some() { (old, new) } else { (new, old) };
    match s.system_id == Some(current) && s.is_former_system(former) && !s.is_former_system(current)
    {
        true => Ok(()),
        false => Err(format!("{:?}", s.system_id)),
    }
}

fn histories_bounded(s: &ClusterState) -> Result<(), String> {
    let in_order = s.history.iter().zip(s.history.iter().skip(1)).all(|(a, b)| a.id < b.id);
    let last_fits = s.history.back().is_none_or(|e| e.id + 1 == s.next_event);
    let bounded = s.history.len() <= crate::state::HISTORY_MAX
        && s.finished.len() <= crate::state::OPERATIONS_MAX
        && s.requests.len() <= crate::state::request_token::REQUESTS_MAX;
    if in_order && last_fits && bounded {
        Ok(())
    } else {
        Err("events are out of order".to_owned())
    }
}

fn operations_in_place(s: &ClusterState) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    let all = s.running_operations().chain(s.scheduled.values());
    for id in all.map(|op| op.id) {
        if id >= s.next_operation || !seen.insert(id) {
            return Err(format!("operation {id}"));
        }
    }
    if let Some(op) = &s.operation
        && (op.kind.job_member().is_some() || op.scheduled_for().is_some())
    {
        return Err(format!("operation {} is not cluster-wide", op.id));
    }
    for (member, job) in &s.jobs {
        if job.kind.job_member() != Some(member) {
            return Err(format!("operation {} is not a job of {member}", job.id));
        }
    }
    match s.scheduled.iter().find(|(id, op)| op.id != **id || op.scheduled_for().is_none()) {
        Some((id, _)) => Err(format!("operation {id} is not scheduled")),
        None if s.scheduled.len() > crate::state::operation::SCHEDULED_MAX => {
            Err(format!("{} are scheduled", s.scheduled.len()))
        }
        None => Ok(()),
    }
}

fn revisions_in_order(s: &ClusterState) -> Result<(), String> {
    let numbers: Vec<u64> = s.spec_history.iter().map(|r| r.revision).collect();
    let in_order = numbers.windows(2).all(|pair| pair[0] + 1 == pair[1]);
    let newest = s.spec_history.back();
    let in_force = newest.is_none_or(|r| r.revision == s.spec_revision && r.spec == s.spec);
    let bounded = numbers.len() <= crate::spec::REVISIONS_MAX;
    if in_order && in_force && bounded { Ok(()) } else { Err(format!("{numbers:?}")) }
}

/// Returns the reason why a cluster configuration is invalid, if any.
pub fn spec_problem(spec: &ClusterSpec) -> Option<String> {
    crate::spec::fatal_problem(spec).map(|problem| problem.to_string())
}

#[cfg(test)]
mod tests;
