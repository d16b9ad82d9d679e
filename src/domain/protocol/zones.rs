//! The zone rule: a commit is acknowledged only once it is outside the primary's zone.
//!
//! The rule only restricts which members a new synchronous configuration may list, as the `nosync`
//! tag does. Read quorums, early failover and failsafe reason about the configurations in force,
//! so they are unaffected. Because no listed standby shares the primary's zone, the loss of that
//! zone leaves all of them, and with them a read quorum.

use std::collections::BTreeSet;
use std::str::FromStr;

use quorate_types::plural::counted;
use quorate_types::{MemberName, ZoneName};
use serde::{Deserialize, Serialize};

use crate::mutant::{Mutant, without};
use crate::protocol::sync_config::SyncConfig;
use crate::rule::Rule;
use crate::state::{ClusterPhase, ClusterSpec, ClusterState, SynchronousMode};

/// The cluster option `cross_zone_commit`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CrossZoneCommit {
    /// The rule applies to a primary that has enough possible standbys in other zones, whether
    /// they are up or not.
    #[default]
    Auto,
    /// The rule always applies, and changes after which it could not be met are refused.
    Required,
    /// Zones do not affect the choice of synchronous standbys.
    Off,
}

impl CrossZoneCommit {
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Required => "required",
            Self::Off => "off",
        }
    }

    #[allow(clippy::trivially_copy_pass_by_ref)] // signature required by serde
    pub fn is_auto(&self) -> bool {
        *self == Self::Auto
    }
}

impl FromStr for CrossZoneCommit {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = [Self::Auto, Self::Required, Self::Off].into_iter();
        all.find(|mode| mode.name() == text).ok_or("must be auto, required or off")
    }
}

/// How well a member's zone suits a primary, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ZoneFit {
    /// The member is in `preferred_zone`, or no zone is preferred.
    Preferred,
    Other,
    /// The member has no zone, so the zone rule could not protect its commits.
    Unknown,
}

/// A reason to refuse a change because of the members' zones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum ZoneRefusal {
    #[error(
        "preferred_zone = \"{zone}\": no member that can be promoted is in this zone; zones of \
         such members: {}",
        list(known)
    )]
    UnknownZone { zone: ZoneName, known: BTreeSet<ZoneName> },
    #[error("cross_zone_commit = \"required\", but member {member} would have no zone")]
    NoZone { member: MemberName },
    #[error(
        "with cross_zone_commit = \"{}\", a primary in zone {zone} needs {} in other zones, but \
         would have {outside}",
        mode.name(),
        counted(*needed, "synchronous standby")
    )]
    TooFewOutside { mode: CrossZoneCommit, zone: ZoneName, outside: u32, needed: u32 },
}

impl ZoneRefusal {
    pub fn rule(&self) -> Rule {
        match self {
            Self::UnknownZone { .. } => rule!("zone.exists"),
            Self::NoZone { .. } => rule!("zone.every-member"),
            Self::TooFewOutside { .. } => rule!("zone.write-quorum"),
        }
    }
}

fn list(zones: &BTreeSet<ZoneName>) -> String {
    match zones.is_empty() {
        true => "none".to_owned(),
        false => zones.iter().map(ZoneName::as_str).collect::<Vec<_>>().join(", "),
    }
}

impl ClusterSpec {
    /// Whether the options ask for commits outside the primary's zone.
    pub fn wants_cross_zone_commits(&self) -> bool {
        self.cross_zone_commit != CrossZoneCommit::Off && self.synchronous != SynchronousMode::Async
    }
}

impl ClusterState {
    /// Whether the members are in at least two zones.
    pub fn spans_zones(&self) -> bool {
        let mut zones = self.zones.values();
        zones.next().is_some_and(|first| zones.any(|zone| zone != first))
    }

    /// Whether `member` is known to be in another zone than `primary`.
    pub fn is_outside_zone_of(&self, member: &MemberName, primary: &MemberName) -> bool {
        let primary = match &self.tenure {
            Some(tenure) if without(Mutant::ZoneOfOldPrimary) => &tenure.member,
            _ => primary,
        };
        match (self.zones.get(member), self.zones.get(primary)) {
            (Some(own), Some(primarys)) => own != primarys,
            (None, Some(_)) => without(Mutant::UnknownZoneIsOutside),
            (_, None) => false,
        }
    }

    /// Returns the members outside the zone of `primary` whose tags let them acknowledge its
    /// commits.
    pub fn standbys_outside_zone<'a>(
        &'a self,
        primary: &'a MemberName,
    ) -> impl Iterator<Item = &'a MemberName> {
        let eligible = self.members.iter().filter(move |(name, member)| {
            *name != primary
                && member.may_acknowledge(primary)
                && !self.leaving.contains_key(*name)
                && self.is_outside_zone_of(name, primary)
        });
        eligible.map(|(name, _)| name)
    }

    /// Whether the zone rule applies while `primary` is the primary. That depends on the replicated
    /// state alone, so no outage can turn the rule off.
    pub fn has_zone_rule(&self, primary: &MemberName) -> bool {
        let needed = self.spec.write_quorum_min.max(1) as usize;
        self.spec.wants_cross_zone_commits()
            && (self.spec.cross_zone_commit == CrossZoneCommit::Required
                || self.spans_zones() && self.standbys_outside_zone(primary).count() >= needed)
    }

    /// Whether the zone rule would still apply if `next` replaced `primary`. An outage must not turn
    /// it off.
    pub fn keeps_zone_rule(&self, next: &MemberName, primary: &MemberName) -> bool {
        self.has_zone_rule(next) || !self.has_zone_rule(primary)
    }

    /// Whether the zone rule lets `member` acknowledge the commits of `primary`.
    pub fn zone_may_acknowledge(&self, member: &MemberName, primary: &MemberName) -> bool {
        self.is_outside_zone_of(member, primary)
            || !self.has_zone_rule(primary)
            || without(Mutant::SameZoneAcknowledges)
    }

    /// Whether every commit that `primary` acknowledges under `config` is outside its zone.
    pub fn commits_leave_zone(&self, config: &SyncConfig, primary: &MemberName) -> bool {
        let inside = config.members.iter().filter(|m| !self.is_outside_zone_of(m, primary));
        inside.count() < config.w as usize
    }

    /// Whether the zone rule would let `primary` commit with only the standbys that are up.
    pub fn zone_rule_is_met(
        &self,
        primary: &MemberName,
        is_up: impl Fn(&MemberName) -> bool,
    ) -> bool {
        let up = self.standbys_outside_zone(primary).filter(|name| is_up(name));
        !self.has_zone_rule(primary) || up.count() >= self.spec.write_quorum_min as usize
    }

    pub fn zone_fit(&self, member: &MemberName) -> ZoneFit {
        let zone = self.zones.get(member);
        if zone.is_none() && self.spans_zones() && self.spec.wants_cross_zone_commits() {
            return ZoneFit::Unknown;
        }
        match self.spec.preferred_zone.is_none() || self.spec.preferred_zone.as_ref() == zone {
            true => ZoneFit::Preferred,
            false => ZoneFit::Other,
        }
    }

    fn possible_primaries(&self) -> impl Iterator<Item = &MemberName> {
        let promotable = self.members.iter().filter(|(_, member)| member.is_promotable());
        promotable.map(|(name, _)| name).filter(|name| !self.leaving.contains_key(*name))
    }
}

/// Checks that a primary in any zone would have `needed` standbys outside it. With "auto", the rule
/// does not apply to a primary that has none at all.
fn check_standbys_outside(
    state: &ClusterState,
    mode: CrossZoneCommit,
    needed: u32,
) -> Result<(), ZoneRefusal> {
    for primary in state.possible_primaries() {
        let Some(zone) = state.zones.get(primary) else { continue };
        let outside = state.standbys_outside_zone(primary).count() as u32;
        if outside < needed && (outside > 0 || mode == CrossZoneCommit::Required) {
            return Err(ZoneRefusal::TooFewOutside { mode, zone: zone.clone(), outside, needed });
        }
    }
    Ok(())
}

/// Checks that a promotable member is in the `preferred_zone` of `spec`.
pub fn check_preferred_zone(state: &ClusterState, spec: &ClusterSpec) -> Result<(), ZoneRefusal> {
    let known: BTreeSet<ZoneName> =
        state.possible_primaries().filter_map(|name| state.zones.get(name)).cloned().collect();
    match &spec.preferred_zone {
        Some(zone) if !known.contains(zone) => {
            Err(ZoneRefusal::UnknownZone { zone: zone.clone(), known })
        }
        _ => Ok(()),
    }
}

/// Checks that the members can meet the zone rule of `spec` with `needed` synchronous standbys.
fn check_rule(state: &ClusterState, spec: &ClusterSpec, needed: u32) -> Result<(), ZoneRefusal> {
    if !spec.wants_cross_zone_commits() {
        return Ok(());
    }
    if spec.cross_zone_commit == CrossZoneCommit::Required
        && let Some(member) = state.possible_primaries().find(|m| !state.zones.contains_key(*m))
    {
        return Err(ZoneRefusal::NoZone { member: member.clone() });
    }
    check_standbys_outside(state, spec.cross_zone_commit, needed)
}

/// Checks the zone options of a new cluster against its members.
pub fn check_bootstrap(state: &ClusterState) -> Result<(), ZoneRefusal> {
    check_preferred_zone(state, &state.spec)?;
    check_rule(state, &state.spec, state.spec.write_quorum_min)
}

/// Checks a new cluster configuration against the members' zones. Only what changes is checked, so
/// that an existing problem blocks neither other changes nor its own fix.
pub fn check_spec(state: &ClusterState, spec: &ClusterSpec) -> Result<(), ZoneRefusal> {
    // The members are still registering; the bootstrap checks the result.
    if state.phase == ClusterPhase::AwaitingMembers {
        return Ok(());
    }
    let old = &state.spec;
    if spec.preferred_zone != old.preferred_zone {
        check_preferred_zone(state, spec)?;
    }
    let is_stricter = !old.wants_cross_zone_commits()
        || (spec.cross_zone_commit != old.cross_zone_commit && old.cross_zone_commit.is_auto())
        || spec.write_quorum > old.write_quorum;
    if is_stricter {
        check_rule(state, spec, spec.write_quorum)
    } else if spec.write_quorum_min > old.write_quorum_min {
        check_rule(state, spec, spec.write_quorum_min)
    } else {
        Ok(())
    }
}

/// Refuses a change of the members after which a required zone rule could no longer be met.
pub fn check_member_change(
    state: &ClusterState,
    change: impl FnOnce(&mut ClusterState),
) -> Result<(), ZoneRefusal> {
    let (mode, needed) = (state.spec.cross_zone_commit, state.spec.write_quorum_min);
    if mode != CrossZoneCommit::Required
        || state.phase != ClusterPhase::Running
        || check_standbys_outside(state, mode, needed).is_err()
    {
        return Ok(());
    }
    let mut after = state.clone();
    change(&mut after);
    check_standbys_outside(&after, mode, needed)
}

/// Checks that the recorded zone of `member` may become `zone`.
pub fn check_zone_change(
    state: &ClusterState,
    member: &MemberName,
    zone: Option<&ZoneName>,
) -> Result<(), ZoneRefusal> {
    let is_required = state.spec.cross_zone_commit == CrossZoneCommit::Required;
    match zone {
        Some(zone) => {
            check_member_change(state, |after| _ = after.zones.insert(member.clone(), zone.clone()))
        }
        None if is_required => Err(ZoneRefusal::NoZone { member: member.clone() }),
        None => Ok(()),
    }
}

/// Checks that the removal of `member` does not end the zone rule of `primary`.
pub fn check_removal(
    state: &ClusterState,
    member: &MemberName,
    primary: &MemberName,
) -> Result<(), ZoneRefusal> {
    let is_outside = state.standbys_outside_zone(primary).any(|name| name == member);
    if let Some(zone) = state.zones.get(primary).filter(|_| is_outside)
        && !state.zone_rule_is_met(primary, |name| name != member)
    {
        let outside = state.standbys_outside_zone(primary).count() as u32 - 1;
        let (mode, needed) = (state.spec.cross_zone_commit, state.spec.write_quorum_min);
        return Err(ZoneRefusal::TooFewOutside { mode, zone: zone.clone(), outside, needed });
    }
    check_member_change(state, |after| _ = after.members.remove(member))
}
