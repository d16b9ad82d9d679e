//! Failovers for network faults that the lease does not detect, and limits on how often they
//! happen.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_types::MemberName;

use super::{Finding, PlanPass};
use crate::mutant::{Mutant, without};
use crate::protocol::candidate::{self, GrantProof};
use crate::state::command::Change;
use crate::state::event::EventKind;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{PrimaryView, REPORT_TTL, SealedState};
use crate::state::{CloseReason, Tenure};

/// Minimum time for which commits wait before an unreachable primary is replaced.
const BLOCKED_TIMEOUT_MIN: Duration = Duration::from_secs(10);
/// Minimum time between two failovers away from a primary that its standbys cannot connect to.
const FAILOVER_INTERVAL: Duration = Duration::from_secs(300);
/// How long a primary that was replaced because its standbys could not connect is excluded as a
/// failover candidate. After that, it is better than no primary.
const EXCLUSION_TTL: Duration = Duration::from_secs(10);
/// Period after a failover for a lost lease in which early failover is suppressed: a network outage
/// must then last the full `suspect_ms` to cause another.
const DAMPING_INTERVAL: Duration = Duration::from_secs(60);

impl PlanPass<'_> {
    /// Deposes a primary whose commits wait because its standbys cannot connect to it. This decides
    /// availability only: as in any failover, a new primary is chosen only after standbys have
    /// stopped streaming and the old lease has ended.
    pub(super) fn close_if_replication_blocked(
        &self,
        tenure: &Tenure,
        view: Option<&PrimaryView>,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        let (view, sync) = (view?, self.state.current_sync()?);
        let connected = sync.members.iter().filter(|name| view.standbys.contains_key(*name));
        if connected.count() >= sync.w as usize
            || self.observed.level < FeatureLevel::THIRD
            || self.state.operation.is_some()
            || without(Mutant::UnreachablePrimaryKept)
        {
            return None;
        }
        // Removing the standbys from the synchronous configuration comes first, where that is
        // allowed.
        let delay = (Duration::from_millis(self.state.spec.shrink_after_ms) + REPORT_TTL)
            .max(BLOCKED_TIMEOUT_MIN);
        let epoch_seen = self.observed.epoch_seen.map(|(_, at)| at);
        let reachable_from = |name: &MemberName| {
            let blocked = self.fresh_report(name)?.report.connectivity.blocked.as_ref()?;
            let streamed = self
                .clamp_to_election(self.observed.last_streaming.get(name).copied().or(epoch_seen));
            let lasts = self.now.since(streamed) >= delay && !view.standbys.contains_key(name);
            (blocked.epoch == tenure.epoch && lasts).then_some(&blocked.reachable)
        };
        let seals = self.predicted_seals(true);
        let blocked = seals.iter().filter_map(|s| Some((&s.member, reachable_from(&s.member)?)));
        let standbys = mutually_reachable(blocked.collect());
        let quorum: Vec<SealedState> =
            seals.iter().filter(|s| standbys.contains(&s.member)).cloned().collect();
        // One of them becomes the primary, and needs W others to acknowledge its commits.
        let meets_zone_rule =
            |next: &MemberName| self.state.zone_rule_is_met(next, |name| standbys.contains(name));
        if quorum.len() <= sync.w as usize
            || !standbys.iter().any(meets_zone_rule)
            || candidate::choose(self.state, &quorum, None, GrantProof::Quorum).is_err()
        {
            return None;
        }
        let reason = CloseReason::Unreachable;
        let wait = self.time_left(reason, FAILOVER_INTERVAL);
        findings.push(Finding::PrimaryUnreachable {
            member: tenure.member.clone(),
            standbys,
            wait,
        });
        wait.is_none().then_some(Change::Close {
            expect_epoch: tenure.epoch,
            reason,
            stopped: false,
        })
    }

    /// Whether `member` is the primary that was just deposed because its standbys could not
    /// connect.
    pub(super) fn was_unreachable(&self, member: &MemberName) -> bool {
        let closed = self.state.tenure.as_ref().filter(|tenure| tenure.member == *member);
        closed.and_then(|t| t.closed.as_ref()).is_some_and(|c| c.reason == CloseReason::Unreachable)
    }

    /// Checks whether `member` is excluded as a failover candidate because it was just deposed for
    /// being unreachable by its standbys. It has the most WAL, so it would otherwise win the
    /// failover if it reported its final LSN first.
    pub(super) fn is_excluded(&self, member: &MemberName) -> bool {
        let closed = self.observed.closed_seen.map_or(self.now, |(_, at)| at);
        self.was_unreachable(member) && self.now.since(closed) < EXCLUSION_TTL
    }

    /// Whether a lease was lost so recently that the next short outage must not move the primary
    /// again.
    pub(super) fn is_damped(&self) -> bool {
        self.time_left(CloseReason::LeaseLost, DAMPING_INTERVAL).is_some()
            && !without(Mutant::NoDamping)
    }

    /// Returns what remains of `interval` since a primary was last deposed for `reason`. It uses
    /// the event history and wall time so that it survives a Raft election.
    fn time_left(&self, reason: CloseReason, interval: Duration) -> Option<Duration> {
        let last = self.state.history.iter().rev().find(
            |event| matches!(&event.kind, EventKind::EpochClosed { reason: r, .. } if *r == reason),
        )?;
        // A clock that was set back must not extend the interval without bound.
        let elapsed = Duration::from_millis(self.wall.0.abs_diff(last.at.0));
        interval.checked_sub(elapsed).filter(|left| !left.is_zero())
    }
}

/// Returns a set of members that can all connect to each other, found by repeatedly dropping the
/// member with the most broken links.
fn mutually_reachable(
    mut reachable: BTreeMap<&MemberName, &BTreeSet<MemberName>>,
) -> BTreeSet<MemberName> {
    loop {
        let broken_links = |a: &MemberName| {
            let reaches = |from: &MemberName, to: &MemberName| {
                reachable.get(from).is_some_and(|peers| peers.contains(to))
            };
            let others = reachable.keys().copied().filter(|b| *b != a);
            others.filter(|b| !reaches(a, b) || !reaches(b, a)).count()
        };
        let worst = reachable.keys().copied().map(|name| (broken_links(name), name)).max();
        match worst {
            Some((broken, name)) if broken > 0 => reachable.remove(name),
            _ => return reachable.into_keys().cloned().collect(),
        };
    }
}
