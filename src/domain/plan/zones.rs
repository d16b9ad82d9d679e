//! Plans the recording of the zones that members report, and explains waits that zones cause.

use quorate_types::{MemberName, ZoneName};

use super::{Finding, PlanPass};
use crate::protocol::zones::{check_bootstrap, check_zone_change};
use crate::state::ClusterPhase;
use crate::state::command::Change;
use crate::state::feature_level::FeatureLevel;

impl PlanPass<'_> {
    /// Returns the members whose reported zone is not the recorded one, with the reported zone.
    fn unrecorded_zones(&self) -> impl Iterator<Item = (&MemberName, Option<&ZoneName>)> {
        self.state.members.keys().filter(move |name| !self.is_outdated(name)).filter_map(
            move |name| {
                let zone = self.fresh_report(name)?.report.about.zone.as_ref();
                (zone != self.state.zones.get(name)).then_some((name, zone))
            },
        )
    }

    /// Records the zone of one member.
    ///
    /// The first zone of a standby waits until its data counts in quorums. The first member in a
    /// second zone turns the zone rule on, and commits must not wait for its base backup.
    pub(super) fn record_zones(&self, findings: &mut Vec<Finding>) -> Option<Change> {
        for (member, zone) in self.unrecorded_zones() {
            if self.observed.level < FeatureLevel::THIRD {
                findings.push(Finding::ZonesUnsupported);
                return None;
            }
            let is_due = self.state.phase != ClusterPhase::Running
                || self.state.zones.contains_key(member)
                || self.state.active_primary() == Some(member)
                || self.counts_in_quorum(member) && self.live_status().is_streaming(member);
            match is_due.then(|| check_zone_change(self.state, member, zone)) {
                Some(Ok(())) => {
                    return Some(Change::SetZone { member: member.clone(), zone: zone.cloned() });
                }
                Some(Err(refusal)) => {
                    findings.push(Finding::ZoneRefused { member: Some(member.clone()), refusal });
                }
                None => {}
            }
        }
        None
    }

    /// Whether a new cluster's zones are recorded and fit its options, so that the zone rule covers
    /// its first commit.
    pub(super) fn zones_are_ready(&self, findings: &mut Vec<Finding>) -> bool {
        if self.unrecorded_zones().next().is_some() {
            return false;
        }
        let Err(refusal) = check_bootstrap(self.state) else { return true };
        findings.push(Finding::ZoneRefused { member: None, refusal });
        false
    }

    /// Returns a finding if the primary cannot commit because its standbys in other zones are down.
    pub(super) fn awaited_zone(&self) -> Option<Finding> {
        let zone = self.live_status().isolated_zone()?.clone();
        let member = self.state.open_tenure()?.member.clone();
        Some(Finding::AwaitingOtherZone { member, zone })
    }
}
