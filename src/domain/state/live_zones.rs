//! The live status of the zone rule.

use quorate_types::{MemberName, ZoneName};

use crate::state::alarm::{Alarm, AlarmCode};
use crate::state::live_status::{LiveStatus, Reachability};

impl<'a> LiveStatus<'a> {
    /// Returns the primary's zone if too few standbys outside it are reachable to meet the zone
    /// rule.
    pub fn isolated_zone(&self) -> Option<&'a ZoneName> {
        let primary = &self.state.open_tenure()?.member;
        self.fresh_report(primary)?;
        let is_up = |name: &MemberName| {
            matches!(self.reachability(name), Reachability::Reporting | Reachability::Awaited)
                || self.is_streaming(name)
        };
        self.state.zones.get(primary).filter(|_| !self.state.zone_rule_is_met(primary, is_up))
    }

    /// Returns the alarm for a primary that acknowledges commits which may exist only in its own
    /// zone, although the cluster spans zones and asks for more.
    pub fn zone_alarm(&self, member: &MemberName) -> Option<Alarm> {
        let state = self.state;
        if !state.spans_zones()
            || !state.spec.wants_cross_zone_commits()
            || state.active_primary() != Some(member)
            || state.commits_leave_zone(state.current_sync()?, member)
        {
            return None;
        }
        let text = match state.zones.get(member) {
            None => {
                format!("commits may exist in only one zone, because primary {member} has no zone")
            }
            Some(zone) if state.has_zone_rule(member) => format!(
                "commits are acknowledged without leaving zone {zone}, because no standby in \
                 another zone is synchronous and write_quorum_min is {}",
                state.spec.write_quorum_min
            ),
            Some(zone) => format!(
                "commits are acknowledged without leaving zone {zone}, because too few members in \
                 other zones may be synchronous standbys"
            ),
        };
        Some(Alarm::new(AlarmCode::SingleZoneCommits, text))
    }
}
