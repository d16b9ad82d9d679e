//! Finds client replication slots of the primary that a candidate for promotion lacks.

use std::collections::BTreeSet;

use quorate_types::{BootTime, MemberName};

use super::{PlanPass, fresh_report};
use crate::member::logical_slots::is_table_sync_slot;
use crate::state::ClusterState;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{CLIENT_SLOTS_MAX, ClientSlot, MemberCondition, Observations};

/// Maximum number of replication slot names listed in a message about slots that a switchover
/// target lacks.
const NAMES_MAX: usize = 8;

/// Returns the primary's slots that `target` would lack if it were promoted now.
pub fn slots_missing_on<'a>(
    state: &ClusterState,
    observed: &'a Observations,
    target: &MemberName,
    now: BootTime,
) -> Vec<&'a ClientSlot> {
    let report_of = |member| fresh_report(observed, member, now).map(|o| &o.report);
    let (Some(primary), Some(standby)) =
        (state.active_primary().and_then(report_of), report_of(target))
    else {
        return Vec::new();
    };
    // Older versions do not report their slots.
    if standby.about.level < FeatureLevel::SECOND {
        return Vec::new();
    }
    let has = |name: &str| standby.slots.iter().any(|s| s.copied && s.name == name);
    primary.slots.iter().filter(|s| !has(&s.name)).collect()
}

/// Returns the logical slots whose consumers can resume at the target of the running switchover.
/// `None` if a report is missing.
pub fn resumable_slots(
    state: &ClusterState,
    observed: &Observations,
    now: BootTime,
) -> Option<BTreeSet<String>> {
    let copied = |member: &MemberName| -> Option<BTreeSet<String>> {
        let slots = fresh_report(observed, member, now)?.report.slots.iter();
        Some(slots.filter(|s| s.logical && s.copied).map(|s| s.name.clone()).collect())
    };
    let primary = state.active_primary()?;
    match state.operation.as_ref().and_then(|op| op.kind.handover_target()) {
        Some(target) if target != primary => Some(&copied(primary)? & &copied(target)?),
        // An upgrade and a demotion begin as a restart, and their consumers need all changes from here.
        _ => Some(BTreeSet::new()),
    }
}

/// Returns those of a stopping primary's `current` logical slots that should survive its switchover
/// and are not `resumable`. A slot that is not `listed` is new: the operator was not told of its loss.
pub fn endangered_slots(
    state: &ClusterState,
    current: &BTreeSet<String>,
    listed: &[ClientSlot],
    resumable: &BTreeSet<String>,
) -> Vec<String> {
    let should_survive = |name: &&String| match listed.iter().find(|slot| slot.name == **name) {
        Some(slot) => slot.copied || (state.spec.failover_slots && is_table_sync_slot(name)),
        // A full list omits old slots too.
        None => listed.len() < CLIENT_SLOTS_MAX,
    };
    current.difference(resumable).filter(should_survive).take(CLIENT_SLOTS_MAX).cloned().collect()
}

impl PlanPass<'_> {
    /// Whether another standby has a usable copy of a logical slot and `member` has none. The
    /// standbys are compared with each other, because the primary may be gone.
    pub(super) fn lacks_logical_slots(&self, member: &MemberName) -> bool {
        let usable = |name: &MemberName| {
            let report = self.fresh_report(name).map(|o| &o.report);
            let report = report.filter(|r| !matches!(r.condition, MemberCondition::Primary(_)));
            report.into_iter().flat_map(|r| &r.slots).filter(|s| s.logical && s.copied)
        };
        self.state.spec.failover_slots
            && self
                .state
                .members
                .keys()
                .flat_map(usable)
                .any(|slot| usable(member).all(|own| own.name != slot.name))
    }
}

/// Formats slot names for a message, truncating long lists.
pub(super) fn format_slot_names(slots: impl Iterator<Item = impl ToString>) -> String {
    let names: Vec<String> = slots.map(|slot| slot.to_string()).collect();
    let more = names.len().saturating_sub(NAMES_MAX);
    let shown = names.iter().take(NAMES_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    if more == 0 { shown } else { format!("{shown} and {more} more") }
}
