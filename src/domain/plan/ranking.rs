//! Ranks failover candidates by fitness for promotion, and has the fittest one fetch WAL that it
//! lacks from another member.
//!
//! Fitness never overrides the read quorum that protects acknowledged commits: an unfit member's
//! WAL still counts, and the member is promoted if no other can be.

use std::cmp::Reverse;
use std::time::Duration;

use quorate_types::{BootTime, MemberName};

use super::{Finding, PlanPass, TARGET_SEAL_TIMEOUT, fresh_report};
use crate::member::readiness;
use crate::mutant::{self, Mutant};
use crate::protocol::candidate::{self, CandidateRefusal, GrantProof};
use crate::protocol::catch_up::{self, CatchUp};
use crate::protocol::zones::ZoneFit;
use crate::state::ClusterState;
use crate::state::alarm::Alarm;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{MemberCondition, Observations, SealedState};
use crate::state::operation::requested_primary;

/// Time that a standby has, during a failover, to begin fetching missing WAL from another member.
pub const CATCH_UP_START_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time that a failover waits for a standby that is making progress fetching missing WAL
/// from another member.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of orders to fetch the same WAL that a standby gets, if the failover would
/// otherwise lose commits or have nobody to promote.
const CATCH_UP_ATTEMPTS_MAX: usize = 3;

/// How long the first grant after a cutover waits for the other members' seals.
const CUTOVER_SEAL_TIMEOUT: Duration = Duration::from_millis(500);

/// Reasons not to promote a member, from least to most serious.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Handicap {
    None,
    /// The candidate is outside `preferred_zone`, or has no zone.
    Zone(ZoneFit),
    /// The candidate lacks a usable copy of a logical slot that another standby has.
    LacksSlots,
    /// The candidate lacks the unlogged tables of the primary that stopped for an upgrade.
    LacksUnlogged,
    /// The candidate's node is drained or shutting down, so it may stop at any moment.
    Departing,
    /// One of the candidate's failover readiness checks fails.
    Unready,
    /// No other standby can connect to the candidate, or too few may acknowledge its commits.
    Unreachable,
    /// The member's promotion failed at this time. If all members fail, they are retried in turn.
    Failed(BootTime),
    /// The member's disk is full, so it is never promoted.
    NoSpace,
}

/// The outcome of ranking the failover candidates.
pub(super) enum CandidateSelection {
    /// Make `chosen` the primary of the next epoch.
    Grant { evidence: Vec<SealedState>, chosen: SealedState },
    /// A fitter failover candidate must first fetch the WAL that it lacks from another member.
    CatchUp(CatchUp),
}

/// Returns the failed readiness checks that currently count against a standby.
pub(super) fn readiness_failures<'a>(
    state: &ClusterState,
    observed: &'a Observations,
    member: &MemberName,
    now: BootTime,
) -> Vec<&'a Alarm> {
    let Some(latest) = fresh_report(observed, member, now) else { return Vec::new() };
    let primary = state.active_primary().and_then(|primary| fresh_report(observed, primary, now));
    let is_up = |peer: &str| {
        let peer = state.members.keys().find(|name| name.as_str() == peer);
        match peer.and_then(|peer| fresh_report(observed, peer, now)).map(|o| &o.report.condition) {
            Some(MemberCondition::Standby(_)) => true,
            Some(MemberCondition::Primary(_)) => state.active_primary().is_some(),
            _ => false,
        }
    };
    readiness::failures(&latest.report, primary.map(|o| &*o.report), is_up)
}

/// Whether none of the standbys that would acknowledge the commits of `member` can connect to it.
pub(super) fn is_unreachable(
    state: &ClusterState,
    observed: &Observations,
    member: &MemberName,
    now: BootTime,
) -> bool {
    let peers = state.members.keys().filter(|name| *name != member);
    let mut standbys = peers
        .filter(|name| state.may_acknowledge(name, member))
        .filter_map(|name| fresh_report(observed, name, now))
        .filter(|o| matches!(o.report.condition, MemberCondition::Standby(_)))
        .peekable();
    standbys.peek().is_some() && standbys.all(|o| readiness::cannot_reach(&o.report, member))
}

impl PlanPass<'_> {
    fn handicap(&self, member: &MemberName) -> Handicap {
        if !self.has_space(member) {
            return Handicap::NoSpace;
        }
        // An operator who names the member overrides everything that was known at that time.
        let naming = self
            .state
            .operation
            .as_ref()
            .filter(|op| requested_primary(op).as_ref() == Some(member));
        let named_at = naming.and_then(|op| self.observed.operations_seen.get(&op.id));
        if let Some(failed_at) = self.observed.failed_promotions.get(member)
            && named_at.is_none_or(|named_at| failed_at >= named_at)
            && !mutant::without(Mutant::FailedPromotionKeepsRank)
        {
            return Handicap::Failed(*failed_at);
        }
        if candidate::preferred_candidate(self.state, self.wall).as_ref() == Some(member) {
            return Handicap::None;
        }
        if self.was_unreachable(member) || self.lacks_standbys(member) {
            return Handicap::Unreachable;
        }
        if is_unreachable(self.state, self.observed, member, self.now) {
            Handicap::Unreachable
        } else if self.unlogged_holder() == Some(member) {
            // Passing it over loses rows for certain, whereas its promotion only might fail.
            Handicap::None
        } else if readiness_failures(self.state, self.observed, member, self.now).is_empty() {
            match self.state.zone_fit(member) {
                _ if self.drain_status().is_departing(member) => Handicap::Departing,
                _ if self.unlogged_holder().is_some() => Handicap::LacksUnlogged,
                _ if self.lacks_logical_slots(member) => Handicap::LacksSlots,
                ZoneFit::Preferred => Handicap::None,
                fit => Handicap::Zone(fit),
            }
        } else {
            Handicap::Unready
        }
    }

    /// Whether too few sealed members may acknowledge the commits of `member`, although another
    /// candidate has enough. If none has, the other handicaps decide.
    fn lacks_standbys(&self, member: &MemberName) -> bool {
        let state = self.state;
        let is_sealed = |name: &MemberName| self.current_seal(name).is_some();
        // Its unlogged rows are worth the wait for a standby.
        if self.unlogged_holder() == Some(member)
            && state.zone_rule_is_met(member, is_sealed)
            && state.can_commit(member, |_| true)
        {
            return false;
        }
        let is_candidate = |name: &&MemberName| {
            state.members[*name].is_promotable()
                && !state.leaving.contains_key(*name)
                && !state.is_kept_back(name)
                && state.keeps_zone_rule(name, member)
                && (is_sealed(name) || self.is_sealing(name))
        };
        state.members.keys().filter(is_candidate).any(|other| {
            !state.can_commit(member, |name| is_sealed(name) || name == other)
                && state.can_commit(other, is_sealed)
        })
    }

    /// Whether the member is about to report a seal for this failover.
    fn is_sealing(&self, name: &MemberName) -> bool {
        self.fresh_report(name).is_some_and(|o| match &o.report.condition {
            MemberCondition::Standby(view) => {
                view.counts && view.sealed.as_ref().is_none_or(|s| s.promised <= self.state.epoch)
            }
            MemberCondition::Starting => !super::replay::is_slow(&o.report),
            _ => false,
        })
    }

    /// Returns the failover candidates, setting `no_room` (the disk-full flag) on each that is less
    /// fit for promotion than the fittest of those with the most WAL. The flag is reused because
    /// controllers of all releases rank a member with it last among those with equal WAL.
    pub(super) fn ranked(&self, evidence: &[SealedState]) -> Vec<SealedState> {
        let end = evidence.iter().map(SealedState::wal_end).max();
        let longest = evidence.iter().filter(|s| Some(s.wal_end()) == end && !s.replaying);
        let least = longest.map(|sealed| self.handicap(&sealed.member)).min();
        let mark = |sealed: &SealedState| SealedState {
            no_room: sealed.no_room || Some(self.handicap(&sealed.member)) > least,
            ..sealed.clone()
        };
        evidence.iter().map(mark).collect()
    }

    /// Selects the fittest failover candidate that `proof` (the required guarantee against losing
    /// commits) allows, to be promoted now or after it has fetched missing WAL.
    pub(super) fn select(
        &self,
        sealed: &[SealedState],
        proof: GrantProof,
    ) -> Result<CandidateSelection, CandidateRefusal> {
        let preferred = candidate::preferred_candidate(self.state, self.wall);
        let grant = |evidence: &[SealedState]| {
            self.check_restarted(evidence)?;
            let evidence = self.ranked(evidence);
            let chosen =
                candidate::choose(self.state, &evidence, preferred.as_ref(), proof)?.clone();
            Ok::<_, CandidateRefusal>(CandidateSelection::Grant { evidence, chosen })
        };
        let ranked_seals = self.ranked(sealed);
        let longest = candidate::choose(self.state, &ranked_seals, preferred.as_ref(), proof)?;
        self.check_restarted(sealed)?;
        let mut candidates: Vec<&SealedState> = sealed.iter().filter(|s| !s.no_room).collect();
        // The old primary would otherwise take precedence over the target that has waited for it.
        let must_catch_up =
            |s: &SealedState| preferred.as_ref() == Some(&s.member) && self.may_lack_last_commit(s);
        candidates
            .sort_by_key(|s| (self.handicap(&s.member), !must_catch_up(s), Reverse(s.wal_end())));
        // Only a member that cannot be promoted at all justifies the loss of its commits.
        let hopeless = self.handicap(&longest.member) > Handicap::Unreachable;
        let is_full = !self.has_space(&longest.member);
        for next in candidates {
            let witnesses: Vec<SealedState> =
                sealed.iter().filter(|s| s.wal_end() <= next.wal_end()).cloned().collect();
            let direct = grant(&witnesses).ok();
            let lossless = proof == GrantProof::Quorum && !self.may_lack_last_commit(next);
            if (direct.is_none() || !lossless)
                && self.may_catch_up(next, longest, is_full || hopeless && direct.is_some())
                && let Some(order) = self.catch_up_order(next, longest)
            {
                return Ok(CandidateSelection::CatchUp(order));
            }
            let allowed = lossless || hopeless || next.wal_end() == longest.wal_end();
            if let Some(selection) = direct.filter(|_| allowed) {
                return Ok(selection);
            }
        }
        Err(CandidateRefusal::NoCandidate { epoch: self.state.epoch.next() })
    }

    /// Whether `behind` gets an order to fetch the WAL of `source`. It gets one attempt, and a few
    /// more if `is_needed`, once the previous order no longer has it try.
    fn may_catch_up(&self, behind: &SealedState, source: &SealedState, is_needed: bool) -> bool {
        let is_trying = catch_up::current(self.state).is_some_and(|order| {
            let from = &order.source.member;
            let seal = self.current_seal(from).or_else(|| self.early_seal(from));
            order.member == behind.member
                && seal.is_some_and(|seal| seal.wal_end() >= order.source.wal_end())
        });
        let attempts = self.observed.catch_up_attempts.iter();
        match attempts
            .filter(|(name, end)| *name == behind.member && *end >= source.wal_end())
            .count()
        {
            0 => true,
            count => is_needed && !is_trying && count < CATCH_UP_ATTEMPTS_MAX,
        }
    }

    /// Whether a failover may order a standby to fetch missing WAL from another: the feature level
    /// supports it, and the cluster is not paused.
    pub(super) fn supports_catch_up(&self) -> bool {
        self.observed.level >= FeatureLevel::THIRD
            && self.state.paused.is_none()
            && !mutant::without(Mutant::NoCatchUp)
    }

    fn catch_up_order(&self, behind: &SealedState, source: &SealedState) -> Option<CatchUp> {
        let possible = catch_up::is_possible(self.state, behind, source);
        (self.supports_catch_up() && possible).then(|| CatchUp {
            epoch: self.state.epoch,
            member: behind.member.clone(),
            source: source.clone(),
        })
    }

    /// Returns a finding if the failover should wait for a standby that is fetching missing WAL
    /// from another member.
    pub(super) fn awaited_catch_up(&self) -> Option<Finding> {
        let order = catch_up::current(self.state)?;
        let (_, seen) = self.observed.catch_up_seen.as_ref()?;
        let timeout = match (self.current_seal(&order.member), self.fresh_report(&order.member)) {
            (Some(sealed), _) if sealed.wal_end() >= order.source.wal_end() => return None,
            // The member's agent seals it again as soon as the stream stalls.
            (None, Some(o)) if o.report.condition == MemberCondition::Starting => CATCH_UP_TIMEOUT,
            _ => CATCH_UP_START_TIMEOUT,
        };
        (self.now.since(*seen) < timeout).then(|| catching_up(order))
    }

    /// Returns a finding if a fitter standby than `chosen` is about to become a failover candidate
    /// and is worth a short wait.
    pub(super) fn awaited_better_candidate(&self, chosen: &MemberName) -> Option<Finding> {
        let (_, closed) = self.observed.closed_seen?;
        let handicap = self.handicap(chosen);
        // One seal is enough after a cutover, but would leave no choice and no synchronous standby.
        let awaits_all = self.state.syncs.is_empty()
            && self.state.cutover_point().is_some()
            && self.now.since(closed) < CUTOVER_SEAL_TIMEOUT;
        if (handicap == Handicap::None && !awaits_all)
            || self.now.since(closed) >= TARGET_SEAL_TIMEOUT
        {
            return None;
        }
        let eligible = self.state.members.iter().filter(|(_, member)| member.is_promotable());
        let mut names = eligible.map(|(name, _)| name);
        let fitter = names
            .find(|name| self.is_sealing(name) && (awaits_all || self.handicap(name) < handicap))?;
        Some(Finding::AwaitingTarget { member: fitter.clone() })
    }
}

pub(super) fn catching_up(order: &CatchUp) -> Finding {
    let (member, source) = (order.member.clone(), order.source.member.clone());
    Finding::CatchingUp { member, source, lsn: order.source.lsn }
}
