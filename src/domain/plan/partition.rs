//! Failovers for network faults that the lease does not detect, and limits on how often they
//! happen.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_types::MemberName;

use super::{Finding, PlanPass};
use crate::mutant::{Mutant, without};
use crate::protocol::candidate::{self, GrantProof};
use crate::protocol::sync_config::SyncConfig;
use crate::state::command::Change;
use crate::state::event::EventKind;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{PrimaryView, REPORT_TTL, SealedState};
use crate::state::{CloseReason, Tenure};

/// Minimum time without WAL on the standbys before the primary is replaced. It is longer than
/// `wal_receiver_timeout`, so that they have tried a new connection.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(7);
/// Time allowed for that failover, so that commits resume after about `shrink_after_ms`.
const FAILOVER_ALLOWANCE: Duration = Duration::from_secs(3);
/// Time without a report from the primary after which its standbys' reports suffice.
const MISSING_REPORT_TIMEOUT: Duration = Duration::from_secs(4);
/// Minimum time after a failover for blocked replication until the next. It doubles with each one in
/// [`BACKOFF_PERIOD`], because a fault that follows the primary would make them endless.
const FAILOVER_INTERVAL_MIN: Duration = Duration::from_secs(20);
const FAILOVER_INTERVAL_MAX: Duration = Duration::from_secs(300);
const BACKOFF_PERIOD: Duration = Duration::from_secs(3600);
/// How long a primary that was replaced because its standbys could not connect is excluded as a
/// failover candidate. After that, it is better than no primary.
const EXCLUSION_TTL: Duration = Duration::from_secs(10);
/// Period after a failover for a lost lease in which early failover is suppressed: a network outage
/// must then last the full `suspect_ms` to cause another.
const DAMPING_INTERVAL: Duration = Duration::from_secs(60);

impl PlanPass<'_> {
    /// Deposes a primary whose commits wait because its WAL does not reach its standbys. This decides
    /// availability only: as in any failover, a new primary is chosen only after standbys have
    /// stopped streaming and the old lease has ended.
    pub(super) fn close_if_replication_blocked(
        &self,
        tenure: &Tenure,
        view: Option<&PrimaryView>,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        let sync = self.state.current_sync()?;
        if sync.w == 0
            || self.observed.level < FeatureLevel::THIRD
            || self.state.operation.is_some()
            || without(Mutant::UnreachablePrimaryKept)
        {
            return None;
        }
        let (delay, needed) = self.replacement_terms(tenure, sync, view)?;
        let reachable_from = |name: &MemberName| self.peers_of_blocked_standby(name, delay);
        if !sync.members.iter().any(|name| reachable_from(name).is_some()) {
            return None;
        }
        let seals = self.predicted_seals(true);
        let blocked = seals.iter().filter_map(|s| Some((&s.member, reachable_from(&s.member)?)));
        let standbys = mutually_reachable(blocked.collect());
        let quorum: Vec<SealedState> =
            seals.iter().filter(|s| standbys.contains(&s.member)).cloned().collect();
        // One of them becomes the primary, and needs others to acknowledge its commits.
        let can_commit =
            |next: &MemberName| self.state.can_commit(next, |name| standbys.contains(name));
        if quorum.len() <= needed as usize
            || (needed > 0 && !standbys.iter().any(can_commit))
            || candidate::choose(self.state, &quorum, None, GrantProof::Quorum).is_err()
        {
            return None;
        }
        let reason = CloseReason::Unreachable;
        let wait = self.time_left(reason, self.failover_interval());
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

    /// Returns how long replication must be blocked before the primary is replaced, and how many
    /// standbys its successor needs. Returns `None` if the primary's own report speaks against it.
    fn replacement_terms(
        &self,
        tenure: &Tenure,
        sync: &SyncConfig,
        view: Option<&PrimaryView>,
    ) -> Option<(Duration, u32)> {
        let spec = &self.state.spec;
        let shrink_after = Duration::from_millis(spec.shrink_after_ms);
        let timeout = shrink_after.saturating_sub(FAILOVER_ALLOWANCE).max(BLOCKED_TIMEOUT);
        let Some(view) = view else {
            // The fault that drops its WAL can also drop its reports. Without them its synchronous
            // configuration cannot change.
            let reported = self.observed.members.get(&tenure.member).map(|o| o.at);
            // If its renewals are missing too, `suspect_ms` applies instead.
            let renewed = self.ledger.last_acknowledged(self.cluster, tenure.epoch)?;
            let renews = self.now.since(renewed) < self.state.timing_bound().overdue_timeout();
            let silence = renewed.since(reported.unwrap_or(self.ledger.elected()));
            return (renews && silence >= MISSING_REPORT_TIMEOUT + self.observed.recovery_period)
                .then_some((timeout, spec.write_quorum_min));
        };
        let acknowledges = |name: &&MemberName| {
            self.observed.ack_progress.contains_key(*name)
                && self.unacknowledged_for(name).is_none()
        };
        let acknowledging = sync.members.iter().filter(acknowledges).count();
        // Without an LSN, PostgreSQL does not respond. The health checks tell hung from busy.
        if acknowledging >= sync.w as usize || view.flushed.is_none() {
            return None;
        }
        if acknowledging < spec.write_quorum_min as usize {
            return Some((timeout, spec.write_quorum_min));
        }
        // Removing the standbys from the synchronous configuration comes first.
        Some(((shrink_after + REPORT_TTL).max(timeout), sync.w))
    }

    /// Returns the members that a standby reaches, if it has had no WAL for `delay` because of the
    /// primary or the path to it.
    fn peers_of_blocked_standby(
        &self,
        name: &MemberName,
        delay: Duration,
    ) -> Option<&BTreeSet<MemberName>> {
        let blocked = self.fresh_report(name)?.report.connectivity.blocked.as_ref()?;
        let epoch_seen = self.observed.epoch_seen.map(|(_, at)| at);
        let streamed = self.observed.last_streaming.get(name).copied().or(epoch_seen);
        let disconnected = self.now.since(self.clamp_to_election(streamed));
        let stalled = blocked.stalled_ms.map_or(disconnected, Duration::from_millis);
        // A walsender that outlives its connection keeps the standby's slot. Other causes, such as
        // replay or a rejected login, would be the same under another primary.
        let live = self.live_status();
        let is_walsender_hung = live.primary_view().is_some() && live.stalled_for(name).is_some();
        let blames_primary = !blocked.primary_responds || is_walsender_hung;
        (blocked.epoch == self.state.epoch && stalled >= delay && blames_primary)
            .then_some(&blocked.reachable)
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

    /// Returns how long after the latest failover for blocked replication the next may begin.
    fn failover_interval(&self) -> Duration {
        let recent = self.ages(CloseReason::Unreachable).filter(|age| *age < BACKOFF_PERIOD);
        let double = |interval: Duration, _| FAILOVER_INTERVAL_MAX.min(2 * interval);
        recent.skip(1).fold(FAILOVER_INTERVAL_MIN, double)
    }

    /// Returns what remains of `interval` since a primary was last deposed for `reason`.
    fn time_left(&self, reason: CloseReason, interval: Duration) -> Option<Duration> {
        interval.checked_sub(self.ages(reason).next()?).filter(|left| !left.is_zero())
    }

    /// Returns how long ago each primary was deposed for `reason`, latest first. It uses the event
    /// history and wall time so that it survives a Raft election.
    fn ages(&self, reason: CloseReason) -> impl Iterator<Item = Duration> {
        let closings = self.state.history.iter().rev().filter(move |event| {
            matches!(&event.kind, EventKind::EpochClosed { reason: r, .. } if *r == reason)
        });
        // A clock that was set back must not extend an interval without bound.
        closings.map(|event| Duration::from_millis(self.wall.0.abs_diff(event.at.0)))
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
