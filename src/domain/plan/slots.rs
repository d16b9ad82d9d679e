//! Finds client replication slots of the primary that a switchover target lacks.

use quorate_types::{BootTime, MemberName};

use super::fresh_report;
use crate::state::ClusterState;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{CLIENT_SLOTS_MAX, ClientSlot, Observations};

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
    // Older versions do not report their slots, and a full list may be truncated.
    if standby.about.level < FeatureLevel::SECOND || standby.slots.len() >= CLIENT_SLOTS_MAX {
        return Vec::new();
    }
    let has = |name: &str| standby.slots.iter().any(|s| s.copied && s.name == name);
    primary.slots.iter().filter(|s| !has(&s.name)).collect()
}

/// Formats slot names for a message, truncating long lists.
pub(super) fn format_slot_names<'a>(slots: impl Iterator<Item = &'a ClientSlot>) -> String {
    let names: Vec<String> = slots.map(ToString::to_string).collect();
    let more = names.len().saturating_sub(NAMES_MAX);
    let shown = names.iter().take(NAMES_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    if more == 0 { shown } else { format!("{shown} and {more} more") }
}
