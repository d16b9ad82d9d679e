//! Live cluster status as the Raft leader sees it: which member is primary, which standbys stream,
//! and whether commits wait.
//!
//! The replicated state says who may be primary, not who is: a host that lost power stays listed as
//! primary until it is deposed. The status, explain and doctor commands all use this module, so
//! they never disagree about one moment. The planner uses it only for alarms, findings and the
//! timing of a failover, never to choose a primary.

use std::fmt;
use std::time::Duration;

use quorate_types::{BootTime, Lsn, MemberName};

use crate::protocol::sync_config::SyncConfig;
use crate::state::alarm::{Alarm, AlarmCode};
use crate::state::observation::{
    MemberCondition, Observations, PrimaryView, PromotionProgress, REPORT_TTL, ReceivedReport,
    StandbyView,
};
use crate::state::{ClusterState, Tenure, TenureStage};

/// Time after an election during which a missing report is expected. Agents find a new leader
/// within a second or two.
pub const FIRST_REPORT_GRACE: Duration = Duration::from_secs(3);
/// A standby that acknowledges nothing for this long while its primary writes is not considered
/// streaming.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a standby's replication connection may be absent while it still counts as reconnecting.
/// Every change of the synchronous standbys reconnects all of them.
pub const DISCONNECT_GRACE: Duration = Duration::from_secs(1);
/// Time after a promotion during which standbys may still be switching to the new primary.
pub const NEW_EPOCH_GRACE: Duration = Duration::from_secs(5);

/// The leader's view of a cluster at one moment.
#[derive(Debug, Clone, Copy)]
pub struct LiveStatus<'a> {
    /// The cluster's Raft-replicated state.
    pub state: &'a ClusterState,
    /// The members' latest status reports, as received by the Raft leader.
    pub observations: &'a Observations,
    /// Time since this leader last acknowledged a lease renewal; `None` if it never has.
    pub lease_age: Option<Duration>,
    /// The leader's clock, which also timestamps the reports.
    pub now: BootTime,
}

/// Whether a member's reports reach the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reachability {
    Reporting,
    /// The leader has received no report from the member for this long.
    Unreachable(Duration),
    /// The member has not reported yet, but the leader was only just elected.
    Awaited,
    /// This leader has never received a report from the member.
    NeverReported,
}

/// Current status of the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrimaryStatus<'a> {
    /// No member is recorded as a primary that is open for writes.
    None,
    /// This member is primary and renews its lease.
    Open(&'a MemberName),
    /// The primary has not renewed its lease for this long, but the lease may still be valid.
    RenewalOverdue(&'a MemberName, Duration),
    /// No primary: this member's lease has expired.
    LeaseExpired(&'a MemberName, Duration),
    /// No primary: this member reports that it is no longer primary.
    Ended(&'a MemberName),
}

impl<'a> PrimaryStatus<'a> {
    /// Returns the member that is open for writes, as far as is known.
    pub fn writable_member(self) -> Option<&'a MemberName> {
        match self {
            PrimaryStatus::Open(member) | PrimaryStatus::RenewalOverdue(member, _) => Some(member),
            PrimaryStatus::None | PrimaryStatus::LeaseExpired(..) | PrimaryStatus::Ended(_) => None,
        }
    }
}

/// The synchronous configuration that commits wait for, and how many of its standbys stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommitStatus<'a> {
    pub config: &'a SyncConfig,
    /// Number of standbys in the synchronous configuration that are streaming.
    pub streaming: usize,
}

impl CommitStatus<'_> {
    /// Checks whether commits block until a standby returns.
    pub fn is_blocked(&self) -> bool {
        self.streaming < self.config.w as usize
    }
}

impl fmt::Display for CommitStatus<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (config, required, streaming) = (self.config, self.config.w, self.streaming);
        match self.is_blocked() {
            true => write!(
                f,
                "commits are blocked waiting for synchronous standbys {config}: {required} \
                 required, {streaming} streaming"
            ),
            false => write!(
                f,
                "commits wait for synchronous standbys {config}: {required} required, \
                 {streaming} streaming"
            ),
        }
    }
}

impl<'a> LiveStatus<'a> {
    /// Returns the member's report if it is recent enough to be current.
    pub fn fresh_report(&self, member: &MemberName) -> Option<&'a ReceivedReport> {
        let observed = self.observations.members.get(member)?;
        (self.now.since(observed.at) <= REPORT_TTL).then_some(observed)
    }

    pub fn reachability(&self, member: &MemberName) -> Reachability {
        let grace = FIRST_REPORT_GRACE + self.observations.recovery_period;
        match self.observations.members.get(member).map(|o| self.now.since(o.at)) {
            Some(age) if age <= REPORT_TTL => Reachability::Reporting,
            Some(age) => Reachability::Unreachable(age),
            None if self.observed_for() < grace => Reachability::Awaited,
            None => Reachability::NeverReported,
        }
    }

    /// Returns the members that have not yet reported to a newly elected leader.
    pub fn awaited_members(&self) -> Vec<&'a MemberName> {
        let all = self.state.members.keys();
        all.filter(|name| self.reachability(name) == Reachability::Awaited).collect()
    }

    /// Returns how long this leader has observed the cluster.
    pub fn observed_for(&self) -> Duration {
        self.observations.first_observed.map_or(Duration::ZERO, |at| self.now.since(at))
    }

    /// Checks whether the Raft leader saw the current primary's epoch start so recently that
    /// standbys may still be connecting.
    pub fn is_new_epoch(&self) -> bool {
        let epoch_start =
            self.observations.epoch_seen.filter(|(epoch, _)| *epoch == self.state.epoch);
        epoch_start.is_some_and(|(_, at)| self.now.since(at) < NEW_EPOCH_GRACE)
    }

    /// Returns the current status of the primary.
    pub fn primary(&self) -> PrimaryStatus<'a> {
        let Some(tenure) = self.active_tenure() else { return PrimaryStatus::None };
        let member = &tenure.member;
        let report = self.fresh_report(member).map(|o| &o.report.condition);
        let open = match report {
            Some(MemberCondition::Primary(view)) => {
                view.epoch == tenure.epoch
                    && matches!(view.progress, PromotionProgress::Promoted { .. })
            }
            // A missing report or unknown state does not prove that it stopped.
            None | Some(MemberCondition::Unknown) => true,
            Some(_) => false,
        };
        if !open {
            return PrimaryStatus::Ended(member);
        }
        let silence = self.lease_age.unwrap_or_else(|| self.observed_for());
        let timing = self.state.timing_bound();
        // Under failsafe, its peers may extend its lease indefinitely.
        let may_run = tenure.failsafe || silence < timing.failover_wait();
        if silence < timing.suspect_timeout() {
            PrimaryStatus::Open(member)
        } else if may_run {
            PrimaryStatus::RenewalOverdue(member, silence)
        } else {
            PrimaryStatus::LeaseExpired(member, silence)
        }
    }

    /// Describes, in one sentence, how the primary's live status differs from the replicated state.
    pub fn describe_primary_problem(&self) -> Option<String> {
        let epoch = self.state.epoch;
        match self.primary() {
            PrimaryStatus::None => None,
            PrimaryStatus::Open(member) => {
                let problem = if self.commit_wait_alarm(member, STALL_TIMEOUT).is_some() {
                    "commits are waiting for a synchronous standby".to_owned()
                } else if let Reachability::Unreachable(age) = self.reachability(member) {
                    format!("has not reported for {} s", age.as_secs())
                } else {
                    return None;
                };
                Some(format!("{member} is primary on timeline {epoch}, but {problem}"))
            }
            PrimaryStatus::RenewalOverdue(member, silence) => Some(format!(
                "{member} is primary on timeline {epoch}, but has not renewed its lease for {} \
                 ms",
                silence.as_millis()
            )),
            PrimaryStatus::LeaseExpired(member, silence) => Some(format!(
                "no primary: {member} was primary on timeline {epoch}, but has not renewed its \
                 lease for {} s",
                silence.as_secs()
            )),
            PrimaryStatus::Ended(member) => Some(format!(
                "no primary: {member} was primary on timeline {epoch}, but {}",
                self.describe_activity(member)
            )),
        }
    }

    fn active_tenure(&self) -> Option<&'a Tenure> {
        self.state.open_tenure().filter(|t| matches!(t.stage, TenureStage::Active { .. }))
    }

    /// Returns the state that the current primary reported, unless it is deposed or its report is
    /// stale.
    pub fn primary_view(&self) -> Option<&'a PrimaryView> {
        let tenure = self.state.open_tenure()?;
        match &self.fresh_report(&tenure.member)?.report.condition {
            MemberCondition::Primary(view) if view.epoch == tenure.epoch => Some(view),
            _ => None,
        }
    }

    /// Returns the primary's flush LSN. If its status query fails, streaming standbys still know it.
    pub fn primary_lsn(&self) -> Option<Lsn> {
        let view = self.primary_view()?;
        view.flushed.or_else(|| {
            let standbys = self.observations.direct_standbys(view.epoch, self.now);
            let ends = standbys.filter_map(|(_, standby)| standby.primary_end);
            ends.filter(|(epoch, _)| *epoch == view.epoch).map(|(_, lsn)| lsn).max()
        })
    }

    /// Checks whether a standby reports that it receives no WAL and cannot reach the primary.
    fn is_cut_off(&self, member: &MemberName) -> bool {
        let blocked =
            self.fresh_report(member).and_then(|o| o.report.connectivity.blocked.as_ref());
        blocked.is_some_and(|b| b.epoch == self.state.epoch && !b.primary_responds)
    }

    /// Checks whether a standby receives the WAL of the current epoch.
    ///
    /// Neither side's report is enough: PostgreSQL shows a connection as streaming for
    /// `wal_sender_timeout` after it was cut, and a standby's report can be older than its
    /// connection. An acknowledgment after that report proves streaming; no acknowledgment while
    /// the primary writes disproves it.
    pub fn is_streaming(&self, member: &MemberName) -> bool {
        if self.is_cut_off(member) {
            return false;
        }
        let last = self.observations.members.get(member);
        let view = self.fresh_report(member).and_then(|o| match &o.report.condition {
            MemberCondition::Standby(view) => Some(view),
            _ => None,
        });
        let reports_streaming = view.is_some_and(|v| v.streaming == Some(self.state.epoch));
        let Some(primary) = self.primary_view().filter(|view| view.flushed.is_some()) else {
            return reports_streaming;
        };
        if view.is_some_and(|v: &StandbyView| v.upstream.is_some()) {
            return reports_streaming;
        }
        if !primary.standbys.get(member).is_some_and(|progress| progress.streaming) {
            return false;
        }
        match (self.observations.ack_progress.get(member), last) {
            (Some(c), _)
                if c.stalled_since.is_some_and(|at| self.now.since(at) >= STALL_TIMEOUT) =>
            {
                false
            }
            (Some(c), Some(last)) => reports_streaming || c.advanced_at > last.at,
            (None, Some(_)) => reports_streaming,
            (_, None) => true,
        }
    }

    /// Checks whether a standby streams, or was connected a moment ago and is reconnecting.
    pub fn is_streaming_or_reconnecting(&self, member: &MemberName) -> bool {
        let listed = self.primary_view().is_some_and(|p| p.standbys.contains_key(member));
        let last_streamed = self.observations.last_streaming.get(member);
        let recently_connected =
            !listed && last_streamed.is_some_and(|at| self.now.since(*at) < DISCONNECT_GRACE);
        self.is_streaming(member) || recently_connected
    }

    /// Checks whether a member with `delay_ms` is waiting out that delay.
    pub fn awaits_replay_delay(&self, member: &MemberName) -> bool {
        self.state.members.get(member).is_some_and(|m| m.tags.delay_ms > 0)
            && self.fresh_report(member).is_some_and(|o| o.report.awaits_replay_delay())
    }

    /// Returns how long a connected standby has left outstanding WAL unacknowledged, once that
    /// counts as a stall.
    pub fn stalled_for(&self, member: &MemberName) -> Option<Duration> {
        let stalled_since = self.observations.ack_progress.get(member)?.stalled_since?;
        Some(self.now.since(stalled_since)).filter(|since| *since >= STALL_TIMEOUT)
    }

    /// Returns the synchronous configurations that the primary may be running with: the last one it
    /// confirmed and all later ones, or all of its epoch if it has confirmed none.
    pub fn possible_sync_configs(&self) -> &'a [SyncConfig] {
        let syncs = self.state.syncs.as_slice();
        let confirmed = self.primary_view().and_then(|v| v.confirmed.as_ref()?.syncs.last());
        let confirmed_index = confirmed.and_then(|c| syncs.iter().position(|s| s == c));
        let first = || syncs.iter().position(|s| s.epoch == self.state.epoch);
        confirmed_index.or_else(first).and_then(|from| syncs.get(from..)).unwrap_or_default()
    }

    /// Checks whether a standby acknowledges commits, or did so less than `grace` ago.
    fn acknowledges(&self, member: &MemberName, grace: Duration) -> bool {
        let is_recent = |at: BootTime| self.now.since(at) < grace;
        let Observations { last_streaming, epoch_seen, ack_progress: confirming, .. } =
            self.observations;
        let listed = self.primary_view().and_then(|p| p.standbys.get(member));
        let connected = listed.filter(|p| p.streaming).map(|_| self.now);
        // At the start of an epoch, all standbys are still connecting.
        let epoch_start = epoch_seen.map(|(_, at)| at);
        let last_connected = connected.or(last_streaming.get(member).copied()).max(epoch_start);
        let stalled_since = confirming.get(member).and_then(|c| c.stalled_since);
        let was_recent =
            last_connected.is_some_and(is_recent) && stalled_since.is_none_or(is_recent);
        !self.is_cut_off(member) && (self.is_streaming_or_reconnecting(member) || was_recent)
    }

    /// Returns the commit status; `None` if there is no primary or the status is unknown. If commits
    /// would block under any configuration that the primary may be running with, that one is
    /// returned.
    pub fn commit_status(&self) -> Option<CommitStatus<'a>> {
        self.commit_status_with_grace(Duration::ZERO)
    }

    fn commit_status_with_grace(&self, grace: Duration) -> Option<CommitStatus<'a>> {
        self.primary().writable_member()?;
        if self.primary_view().is_none() {
            let config = self.state.current_sync()?;
            let streaming = config.members.iter().filter(|m| !self.is_cut_off(m)).count();
            return Some(CommitStatus { config, streaming }).filter(CommitStatus::is_blocked);
        }
        let status_for = |config: &'a SyncConfig| {
            let streaming = config.members.iter().filter(|m| self.acknowledges(m, grace)).count();
            CommitStatus { config, streaming }
        };
        let mut all = self.possible_sync_configs().iter().map(status_for);
        all.clone().find(CommitStatus::is_blocked).or_else(|| all.next_back())
    }

    /// Returns the alarm for a primary whose commits block, which only the leader can detect.
    /// Standbys that streamed less than `grace` ago still count.
    pub fn commit_wait_alarm(&self, member: &MemberName, grace: Duration) -> Option<Alarm> {
        let commits = self.commit_status_with_grace(grace).filter(CommitStatus::is_blocked)?;
        let text = match self.state.zones.get(member).filter(|_| self.state.has_zone_rule(member)) {
            Some(zone) => format!("{commits}; standbys in zone {zone} do not count"),
            None => commits.to_string(),
        };
        (self.primary().writable_member() == Some(member))
            .then(|| Alarm::new(AlarmCode::CommitsWait, text))
    }

    /// Describes a member's activity as a clause, such as `b is replaying WAL, at 0/5000148 of
    /// 0/6000000`.
    pub fn describe_activity(&self, member: &MemberName) -> String {
        let observed = match self.reachability(member) {
            Reachability::Reporting => self.fresh_report(member),
            Reachability::Unreachable(age) => {
                return format!("{member} has not reported for {} s", age.as_secs());
            }
            Reachability::Awaited => {
                return format!("{member} has not reported to the new Raft leader yet");
            }
            Reachability::NeverReported => {
                return format!("{member} has not reported since the last Raft election");
            }
        };
        match observed.map(|o| &o.report.condition) {
            None | Some(MemberCondition::Unknown) => {
                format!("{member} has not determined the state of PostgreSQL yet")
            }
            Some(MemberCondition::Down | MemberCondition::Adoptable(_)) => {
                format!("PostgreSQL on {member} is not running")
            }
            Some(MemberCondition::Starting) => {
                format!("PostgreSQL on {member} is starting or in recovery")
            }
            Some(MemberCondition::Initialising) => format!("{member} is running initdb"),
            Some(MemberCondition::BootstrapFailed { .. }) => {
                format!("{member} could not initialize its data directory")
            }
            Some(MemberCondition::Rewinding) => format!("{member} is being rewound"),
            Some(MemberCondition::Cloning { source, .. }) => {
                format!("{member} is being cloned from {source}")
            }
            Some(MemberCondition::Standby(view)) if view.sealed.is_some() => {
                format!(
                    "{member} stopped streaming for the failover at {}",
                    view.flushed.max(view.replay)
                )
            }
            Some(MemberCondition::Standby(_)) if self.is_streaming(member) => {
                format!("{member} is streaming")
            }
            Some(MemberCondition::Standby(view)) if view.flushed > view.replay => {
                format!("{member} is replaying WAL, at {} of {}", view.replay, view.flushed)
            }
            Some(MemberCondition::Standby(view)) => {
                format!("{member} is not streaming, and has replayed its WAL up to {}", view.replay)
            }
            Some(MemberCondition::Primary(view)) => {
                format!("{member} is still running as primary on timeline {}", view.epoch)
            }
        }
    }
}

#[cfg(test)]
mod tests;
