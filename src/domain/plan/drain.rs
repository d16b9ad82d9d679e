//! Moves the primary off a node that is drained or shutting down, and decides when the members of
//! such a node can stop without clients noticing.
//!
//! A drain is replicated state. A shutdown is only reported by the node's members, so it ends with
//! the daemon and needs no cleanup after the reboot. Neither affects safety: the members' WAL
//! counts in every quorum as before, and they are promoted if no other member can be.

use std::time::Duration;

use quorate_types::{BootTime, ClusterName, MemberName, NodeName, WallMillis};

use super::operation::{OperationProblem, SlotPolicy, check_switchover_with};
use super::replay::is_only_replay_lag;
use super::{Finding, PlanPass, fresh_report, successors};
use crate::state::command::Change;
use crate::state::drain::DrainRefusal;
use crate::state::observation::{MemberCondition, Observations, REPORT_TTL};
use crate::state::{ClusterState, OperationOutcome, SynchronousMode, Tenure};

/// Time from the start of a shutdown until the planner acts on it. Hosts that shut down together
/// have all reported that by then, so no primary moves to one of them.
const SHUTDOWN_SETTLE_DELAY: Duration = Duration::from_millis(500);
/// How long a primary that is shutting down waits for a standby to become a switchover target, and
/// to receive the clients' replication slots.
const SHUTDOWN_TARGET_TIMEOUT: Duration = Duration::from_secs(5);
/// Time in the shutdown after which a standby stops even if commits still wait for it.
const SHUTDOWN_SYNC_TIMEOUT: Duration = Duration::from_secs(15);
/// Replaces `shrink_after_ms` for a drained member that is down, because its absence is expected.
const DRAINED_SHRINK_DELAY: Duration = Duration::from_secs(1);
/// Delay after a failed switchover, which may have interrupted writes. It doubles with each further
/// failure.
const RETRY_BACKOFF_MIN: Duration = Duration::from_secs(10);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(3600);

/// Returns how long the member's node has been shutting down, if it is.
pub(super) fn shutdown_age(
    observed: &Observations,
    member: &MemberName,
    now: BootTime,
) -> Option<Duration> {
    fresh_report(observed, member, now)?.report.service.shutdown_ms.map(Duration::from_millis)
}

/// Checks whether the member's node is drained or shutting down.
pub(super) fn is_departing(
    state: &ClusterState,
    observed: &Observations,
    member: &MemberName,
    now: BootTime,
) -> bool {
    state.is_drained(member) || shutdown_age(observed, member, now).is_some()
}

/// One cluster as the Raft leader sees it, for questions about drains and shutdowns.
#[derive(Debug, Clone, Copy)]
pub struct DrainStatus<'a> {
    pub state: &'a ClusterState,
    pub observed: &'a Observations,
    pub now: BootTime,
    pub wall: WallMillis,
}

impl DrainStatus<'_> {
    fn shutdown_age(&self, member: &MemberName) -> Option<Duration> {
        shutdown_age(self.observed, member, self.now)
    }

    pub(super) fn is_departing(&self, member: &MemberName) -> bool {
        is_departing(self.state, self.observed, member, self.now)
    }

    fn condition(&self, member: &MemberName) -> Option<&MemberCondition> {
        fresh_report(self.observed, member, self.now).map(|o| &o.report.condition)
    }

    /// Returns the requester that a switchover away from `primary` is recorded with.
    fn requester(&self, primary: &MemberName) -> String {
        let cause = if self.state.is_drained(primary) { "drain" } else { "shutdown" };
        let node = self.state.members.get(primary).map_or("", |member| member.node.as_str());
        format!("quorate ({cause} of node {node})")
    }

    /// Returns why the last switchover of the requester `by` failed, while it is too early to retry.
    pub(super) fn recent_failure(&self, by: &str) -> Option<String> {
        let attempts = self.state.finished.iter().rev().filter(|done| done.operation.by == by);
        let mut failures = attempts.map_while(|done| match &done.outcome {
            OperationOutcome::Failed { why } => Some((done.at, why)),
            _ => None,
        });
        let (at, why) = failures.next()?;
        let doubled = 1 << failures.count().min(16);
        let backoff = RETRY_BACKOFF_MIN.saturating_mul(doubled).min(RETRY_BACKOFF_MAX);
        let age = Duration::from_millis(self.wall.0.checked_sub(at.0)?);
        (age < backoff).then(|| {
            format!(
                "the last switchover failed ({why}); it is retried after {} s",
                backoff.as_secs()
            )
        })
    }

    /// Returns the member that can replace `primary` now, or the reasons against each standby.
    fn target(&self, primary: &MemberName) -> Result<MemberName, String> {
        let Self { state, observed, now, .. } = *self;
        // The failover that would follow the shutdown loses the slots too.
        let slots = match self.shutdown_age(primary) {
            Some(age) if age >= SHUTDOWN_TARGET_TIMEOUT / 2 => SlotPolicy::AllowLoss,
            _ => SlotPolicy::Required,
        };
        check_switchover_with(state, observed, None, slots, now).map_err(|mut problems| {
            if problems == [OperationProblem::NoTarget] {
                let standbys = successors(state, observed, now).into_iter();
                problems.extend(standbys.flat_map(|standby| standby.problems));
            }
            problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
        })
    }

    /// Checks whether a switchover can start once standbys have replayed their WAL.
    fn awaits_replay(&self) -> bool {
        check_switchover_with(self.state, self.observed, None, SlotPolicy::Required, self.now)
            .is_err_and(|problems| is_only_replay_lag(&problems))
    }

    /// Like [`Self::target`], but backs off after a failed switchover.
    fn next_target(&self, primary: &MemberName) -> Result<MemberName, String> {
        self.recent_failure(&self.requester(primary)).map_or_else(|| self.target(primary), Err)
    }

    /// Counts the standbys that could acknowledge commits once the members on `node` and those that
    /// are shutting down have stopped.
    fn remaining_standbys(&self, primary: &MemberName, node: &NodeName) -> usize {
        let remains = |name: &MemberName| {
            // A standby may be reconnecting.
            let streamed = self.observed.last_streaming.get(name);
            streamed.is_some_and(|at| self.now.since(*at) <= REPORT_TTL)
                && matches!(self.condition(name), Some(MemberCondition::Standby(v)) if v.counts)
                && self.state.may_acknowledge(name, primary)
                && self.shutdown_age(name).is_none()
        };
        let others = self.state.members.iter().filter(|(_, member)| member.node != *node);
        others.filter(|(name, _)| *name != primary && remains(name)).count()
    }

    /// Checks whether a standby that is shutting down should leave the synchronous standbys first:
    /// commits would wait for it, and `write_quorum_min` lets them continue without it.
    fn should_leave_sync(&self, member: &MemberName) -> bool {
        let (Some(_), Some(primary)) = (self.shutdown_age(member), self.state.active_primary())
        else {
            return false;
        };
        let Some(node) = self.state.members.get(member).map(|member| &member.node) else {
            return false;
        };
        let spec = &self.state.spec;
        let needed = spec.write_quorum_min as usize..spec.write_quorum.max(1) as usize;
        self.shutdown_age(primary).is_none()
            && needed.contains(&self.remaining_standbys(primary, node))
    }

    /// Returns what a member whose node is shutting down should wait for before it stops. The agent
    /// limits the total wait.
    pub fn shutdown_wait(&self, member: &MemberName) -> Option<String> {
        let age = self.shutdown_age(member)?;
        // Any member may be needed for the read quorum, or as the new primary's standby.
        if let Some(target) = self.state.operation.as_ref().and_then(|op| op.kind.handover_target())
        {
            return Some(format!("the switchover to {target}"));
        }
        if self.state.active_primary() != Some(member) {
            let counts = self.state.syncs.iter().any(|config| config.members.contains(member));
            let waits = counts && age < SHUTDOWN_SYNC_TIMEOUT && self.should_leave_sync(member);
            return waits.then(|| "its removal from the synchronous standbys".to_owned());
        }
        if self.state.paused.is_some() || self.recent_failure(&self.requester(member)).is_some() {
            return None;
        }
        if let Ok(target) = self.target(member) {
            return Some(format!("the switchover to {target}"));
        }
        if self.awaits_replay() {
            return Some("the standbys to replay their WAL".to_owned());
        }
        // A standby may be reconnecting, or may not have found a newly elected leader yet.
        let grace = REPORT_TTL + self.observed.recovery_period;
        let is_new_leader =
            self.observed.first_observed.is_none_or(|at| self.now.since(at) <= grace);
        let may_become_target = |name: &MemberName| match self.condition(name) {
            Some(MemberCondition::Standby(_) | MemberCondition::Unknown) => true,
            Some(_) => false,
            None => is_new_leader,
        };
        let mut others = self.state.members.iter().filter(|(name, _)| !self.is_departing(name));
        let waits = age < SHUTDOWN_TARGET_TIMEOUT + self.observed.recovery_period
            && others.any(|(name, other)| other.is_promotable() && may_become_target(name));
        waits.then(|| "a standby that can be promoted".to_owned())
    }

    /// Checks whether proxies can move the read sessions of `member` to a server that stays.
    pub fn can_move_reads(&self, member: &MemberName) -> bool {
        let runs = |name: &MemberName| {
            let Some(observed) = fresh_report(self.observed, name, self.now) else { return false };
            let report = &observed.report;
            matches!(report.condition, MemberCondition::Standby(_) | MemberCondition::Primary(_))
                || report.backups.as_ref().is_some_and(|backups| backups.following.is_some())
        };
        runs(member)
            && self.state.active_primary() != Some(member)
            && self.state.members.keys().any(|name| runs(name) && !self.is_departing(name))
    }

    /// Describes what the drain of `node` still waits for in this cluster.
    pub fn pending(&self, node: &NodeName) -> Option<String> {
        let state = self.state;
        let holder = &state.tenure.as_ref()?.member;
        let is_here = state.members.get(holder).is_some_and(|member| member.node == *node);
        let running = state.operation.as_ref();
        // The holder changes before the new primary accepts writes.
        if let Some(target) = running.and_then(|op| op.kind.handover_target())
            && state.has_member_on(node)
        {
            return Some(format!("switching over to {target}"));
        }
        is_here.then(|| match self.next_target(holder) {
            Ok(target) => format!("switching over to {target}"),
            Err(why) => format!("the primary cannot move yet: {why}"),
        })
    }

    /// Checks whether commits would wait if `node` stopped now.
    pub fn commits_need(&self, node: &NodeName) -> bool {
        let spec = &self.state.spec;
        self.state.active_primary().is_some_and(|primary| {
            spec.synchronous != SynchronousMode::Async
                && self.state.has_member_on(node)
                && self.remaining_standbys(primary, node) < spec.write_quorum_min as usize
        })
    }
}

/// Checks that a switchover can move the primary of `cluster` off `node` now, if it is there.
pub fn check_drain(
    cluster: &ClusterName,
    status: DrainStatus<'_>,
    node: &NodeName,
) -> Result<(), DrainRefusal> {
    let Some(tenure) = status.state.open_tenure().filter(|_| status.state.has_primary_on(node))
    else {
        return Ok(());
    };
    let mut state = status.state.clone();
    state.drained_nodes.insert(node.clone());
    let drained = DrainStatus { state: &state, ..status };
    if drained.awaits_replay() {
        return Ok(());
    }
    drained.target(&tenure.member).map(drop).map_err(|why| DrainRefusal::NoTarget {
        node: node.clone(),
        cluster: cluster.clone(),
        why,
    })
}

impl<'a> PlanPass<'a> {
    pub(super) fn drain_status(&self) -> DrainStatus<'a> {
        DrainStatus { state: self.state, observed: self.observed, now: self.now, wall: self.wall }
    }

    /// Checks whether the member's node has been shutting down for long enough to act on it.
    fn is_shutdown_settled(&self, member: &MemberName) -> bool {
        shutdown_age(self.observed, member, self.now).is_some_and(|a| a >= SHUTDOWN_SETTLE_DELAY)
    }

    /// Starts a switchover if the active primary's node is drained or shutting down.
    pub(super) fn plan_drain(
        &self,
        tenure: &Tenure,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        let (status, primary) = (self.drain_status(), &tenure.member);
        let must_move = self.state.is_drained(primary) || self.is_shutdown_settled(primary);
        if !must_move || self.state.operation.is_some() {
            return None;
        }
        match status.next_target(primary) {
            Ok(target) => {
                findings.push(Finding::SwitchingOver { target: target.clone() });
                let by = status.requester(primary);
                let requires_slots = SlotPolicy::Required.is_rechecked(self.observed.level);
                Some(Change::StartSwitchover {
                    expect_epoch: tenure.epoch,
                    target,
                    by,
                    requires_slots,
                })
            }
            Err(why) => {
                findings.push(Finding::DrainWaits { member: primary.clone(), why });
                None
            }
        }
    }

    /// Checks whether commits must stop waiting for a standby because it is shutting down.
    pub(super) fn leaves_sync_for_shutdown(&self, member: &MemberName) -> bool {
        self.is_shutdown_settled(member) && self.drain_status().should_leave_sync(member)
    }

    /// Returns how long a synchronous standby may be absent before commits stop waiting for it.
    pub(super) fn shrink_delay(&self, member: &MemberName) -> Duration {
        let delay = Duration::from_millis(self.state.spec.shrink_after_ms);
        let is_down = match self.fresh_report(member) {
            Some(observed) => observed.report.condition == MemberCondition::Down,
            // A newly elected leader has no reports yet.
            None => self.now.since(self.ledger.elected()) > REPORT_TTL,
        };
        match is_down && self.state.is_drained(member) {
            true => delay.min(DRAINED_SHRINK_DELAY),
            false => delay,
        }
    }
}
