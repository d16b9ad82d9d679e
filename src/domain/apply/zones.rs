//! Records the zones of members.

use quorate_types::{MemberName, WallMillis, ZoneName};

use super::{APPLIED, expect_member, record_event};
use crate::protocol::zones::check_zone_change;
use crate::state::ClusterState;
use crate::state::command::{CommandReply, Rejection};
use crate::state::event::EventKind;

pub(super) fn set_zone(
    state: &mut ClusterState,
    at: WallMillis,
    member: &MemberName,
    zone: Option<&ZoneName>,
) -> Result<CommandReply, Rejection> {
    expect_member(state, member)?;
    if state.zones.get(member) == zone {
        return Ok(CommandReply::Nothing);
    }
    check_zone_change(state, member, zone)?;
    match zone {
        Some(zone) => state.zones.insert(member.clone(), zone.clone()),
        None => state.zones.remove(member),
    };
    record_event(state, at, EventKind::ZoneChanged { member: member.clone(), zone: zone.cloned() });
    Ok(APPLIED)
}
