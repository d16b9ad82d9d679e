//! Slots that clients use on the primary: what they would not find on the next one.

use quorate_types::{BootTime, MemberName};

use super::fresh;
use crate::level::Level;
use crate::observation::{CLIENT_SLOTS_MAX, ClientSlot, Observations};
use crate::state::ClusterState;

/// So many names are listed in one text.
const NAMES_MAX: usize = 8;

/// Slots of the primary that `target` does not have now, and would lack as the primary.
pub fn lacked_slots<'a>(
    state: &ClusterState,
    observed: &'a Observations,
    target: &MemberName,
    now: BootTime,
) -> Vec<&'a ClientSlot> {
    let of = |member| fresh(observed, member, now).map(|o| &o.report);
    let (Some(primary), Some(own)) = (state.active_primary().and_then(of), of(target)) else {
        return Vec::new();
    };
    // Older versions say nothing of theirs, and nobody says all where there are too many.
    if own.about.level < Level::SECOND || own.slots.len() >= CLIENT_SLOTS_MAX {
        return Vec::new();
    }
    let has = |name: &str| own.slots.iter().any(|s| s.copied && s.name == name);
    primary.slots.iter().filter(|s| !has(&s.name)).collect()
}

/// Names of slots for a text, not more than a person reads.
pub(super) fn listed<'a>(slots: impl Iterator<Item = &'a ClientSlot>) -> String {
    let names: Vec<String> = slots.map(ToString::to_string).collect();
    let more = names.len().saturating_sub(NAMES_MAX);
    let shown = names.iter().take(NAMES_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    if more == 0 { shown } else { format!("{shown} and {more} more") }
}
