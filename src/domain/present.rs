//! Live cluster status as the leader sees it: which member is primary, which standbys stream, and
//! whether commits wait.
//!
//! The replicated state says who may be primary, not who is: a host that lost power holds its epoch
//! until that is closed. Status, explain and doctor all use this module, so they never disagree
//! about one moment. No decision is based on it.

use std::fmt;
use std::time::Duration;

use quorate_types::{BootTime, MemberName};

use crate::alarm::{Alarm, AlarmCode};
use crate::observation::{Condition, Observations, Observed, PrimaryView, Progress, StandbyView};
use crate::plan::FRESH;
use crate::state::{ClusterState, Stage, Tenure};
use crate::sync::SyncConfig;

/// Time after an election during which a missing report is expected. Agents find a new leader
/// within a second or two.
pub const GREETING: Duration = Duration::from_secs(3);
/// A standby that acknowledges nothing for this long while its primary writes is not considered
/// streaming.
pub const STALLED: Duration = Duration::from_secs(2);
/// How long a replication connection may be absent. Every change of the synchronous standbys
/// reconnects all of them.
pub const BLINK: Duration = Duration::from_secs(1);
/// Time after a promotion during which standbys may still be switching to the new primary.
pub const SETTLING: Duration = Duration::from_secs(5);

/// The leader's view of a cluster at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Present<'a> {
    /// Replicated state.
    pub state: &'a ClusterState,
    /// Member reports.
    pub observations: &'a Observations,
    /// Time since this leader last acknowledged a lease renewal; `None` if it never has.
    pub lease_age: Option<Duration>,
    /// The leader's clock, which also timestamps the reports.
    pub now: BootTime,
}

/// Whether a member's reports reach the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hearing {
    Reports,
    /// No report for this long.
    Silent(Duration),
    /// No report yet, but the leader was only just elected.
    Awaited,
    /// This leader has never received a report.
    Never,
}

/// Current status of the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Primary<'a> {
    /// No epoch is active.
    None,
    /// This member is primary and renews its lease.
    Open(&'a MemberName),
    /// This member has not renewed for this long, but its lease may still be valid.
    Quiet(&'a MemberName, Duration),
    /// No primary: this member's lease has expired.
    Lost(&'a MemberName, Duration),
    /// No primary: this member reports that it is no longer primary.
    Ended(&'a MemberName),
}

impl<'a> Primary<'a> {
    /// Returns the member that is open for writes, as far as is known.
    pub fn open(self) -> Option<&'a MemberName> {
        match self {
            Primary::Open(member) | Primary::Quiet(member, _) => Some(member),
            Primary::None | Primary::Lost(..) | Primary::Ended(_) => None,
        }
    }
}

/// The synchronous configuration that commits wait for, and how many of its standbys stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Commits<'a> {
    pub config: &'a SyncConfig,
    /// Number of its members that stream.
    pub streaming: usize,
}

impl Commits<'_> {
    /// Checks whether commits block until a standby returns.
    pub fn wait(&self) -> bool {
        self.streaming < self.config.w as usize
    }
}

impl fmt::Display for Commits<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (config, streaming) = (self.config, self.streaming);
        match self.wait() {
            true => write!(f, "commits wait: {config} and only {streaming} of its members stream"),
            false => write!(f, "commits wait for {config}, and {streaming} of its members stream"),
        }
    }
}

impl<'a> Present<'a> {
    /// Returns the member's report if it is recent enough to be current.
    pub fn report_of(&self, member: &MemberName) -> Option<&'a Observed> {
        let observed = self.observations.members.get(member)?;
        (self.now.since(observed.at) <= FRESH).then_some(observed)
    }

    pub fn hearing(&self, member: &MemberName) -> Hearing {
        match self.observations.members.get(member).map(|o| self.now.since(o.at)) {
            Some(age) if age <= FRESH => Hearing::Reports,
            Some(age) => Hearing::Silent(age),
            None if self.watched() < GREETING => Hearing::Awaited,
            None => Hearing::Never,
        }
    }

    /// Returns the members that have not yet reported to a newly elected leader.
    pub fn awaited(&self) -> Vec<&'a MemberName> {
        let all = self.state.members.keys();
        all.filter(|name| self.hearing(name) == Hearing::Awaited).collect()
    }

    /// Returns how long this leader has observed the cluster.
    pub fn watched(&self) -> Duration {
        self.observations.begun.map_or(Duration::ZERO, |at| self.now.since(at))
    }

    /// Checks whether this leader saw the epoch start so recently that standbys may still be
    /// connecting.
    pub fn is_settling(&self) -> bool {
        let began = self.observations.epoch_seen.filter(|(epoch, _)| *epoch == self.state.epoch);
        began.is_some_and(|(_, at)| self.now.since(at) < SETTLING)
    }

    /// Returns the current status of the primary.
    pub fn primary(&self) -> Primary<'a> {
        let Some(tenure) = self.active() else { return Primary::None };
        let member = &tenure.member;
        let report = self.report_of(member).map(|o| &o.report.condition);
        let open = match report {
            Some(Condition::Primary(view)) => {
                view.epoch == tenure.epoch && matches!(view.progress, Progress::Promoted { .. })
            }
            // A missing report or unknown state does not prove that it stopped.
            None | Some(Condition::Unknown) => true,
            Some(_) => false,
        };
        if !open {
            return Primary::Ended(member);
        }
        let silence = self.lease_age.unwrap_or_else(|| self.watched());
        let timing = &self.state.spec.timing;
        // Under failsafe, its peers may extend its lease indefinitely.
        let may_run = tenure.failsafe || silence < timing.takeover_wait();
        if silence < timing.suspect() {
            Primary::Open(member)
        } else if may_run {
            Primary::Quiet(member, silence)
        } else {
            Primary::Lost(member, silence)
        }
    }

    /// Describes, in one sentence, how the primary's live status differs from the replicated state.
    pub fn standing(&self) -> Option<String> {
        let epoch = self.state.epoch;
        match self.primary() {
            Primary::None | Primary::Open(_) => None,
            Primary::Quiet(member, silence) => Some(format!(
                "{member} is primary in epoch {epoch}, and has not renewed its lease for {} ms",
                silence.as_millis()
            )),
            Primary::Lost(member, silence) => Some(format!(
                "no primary: {member} held epoch {epoch}, and has not renewed its lease for {} s",
                silence.as_secs()
            )),
            Primary::Ended(member) => Some(format!(
                "no primary: {member} holds epoch {epoch}, and {}",
                self.doing(member)
            )),
        }
    }

    fn active(&self) -> Option<&'a Tenure> {
        self.state.open_tenure().filter(|t| matches!(t.stage, Stage::Active { .. }))
    }

    /// Returns the view of the open epoch's holder, if its report is current.
    pub fn primary_view(&self) -> Option<&'a PrimaryView> {
        let tenure = self.state.open_tenure()?;
        match &self.report_of(&tenure.member)?.report.condition {
            Condition::Primary(view) if view.epoch == tenure.epoch => Some(view),
            _ => None,
        }
    }

    /// Checks whether a standby receives the WAL of the current epoch.
    ///
    /// Neither side's report is enough: PostgreSQL shows a connection as streaming for
    /// `wal_sender_timeout` after it was cut, and a standby's report can be older than its
    /// connection. An acknowledgment after that report proves streaming; no acknowledgment while
    /// the primary writes disproves it.
    pub fn streams(&self, member: &MemberName) -> bool {
        let last = self.observations.members.get(member);
        let view = self.report_of(member).and_then(|o| match &o.report.condition {
            Condition::Standby(view) => Some(view),
            _ => None,
        });
        let says_so = view.is_some_and(|v| v.streaming == Some(self.state.epoch));
        let Some(primary) = self.primary_view() else { return says_so };
        if view.is_some_and(|v: &StandbyView| v.upstream.is_some()) {
            return says_so;
        }
        if !primary.standbys.get(member).is_some_and(|progress| progress.streaming) {
            return false;
        }
        match (self.observations.confirming.get(member), last) {
            (Some(c), _) if c.owes.is_some_and(|at| self.now.since(at) >= STALLED) => false,
            (Some(c), Some(last)) => says_so || c.moved > last.at,
            (None, Some(_)) => says_so,
            (_, None) => true,
        }
    }

    /// Checks whether a standby streams, or was connected a moment ago and is reconnecting.
    pub fn keeps_up(&self, member: &MemberName) -> bool {
        let listed = self.primary_view().is_some_and(|p| p.standbys.contains_key(member));
        let seen = self.observations.last_streaming.get(member);
        let was_there = !listed && seen.is_some_and(|at| self.now.since(*at) < BLINK);
        self.streams(member) || was_there
    }

    /// Returns how long a connected standby has left outstanding WAL unacknowledged, once that
    /// counts as a stall.
    pub fn stalled(&self, member: &MemberName) -> Option<Duration> {
        let owes = self.observations.confirming.get(member)?.owes?;
        Some(self.now.since(owes)).filter(|since| *since >= STALLED)
    }

    /// Returns the synchronous configurations that the primary may be running with: the last one it
    /// confirmed and all later ones, or all of its epoch if it has confirmed none.
    pub fn may_run_with(&self) -> &'a [SyncConfig] {
        let syncs = self.state.syncs.as_slice();
        let confirmed = self.primary_view().and_then(|v| v.confirmed.as_ref()?.syncs.last());
        let known = confirmed.and_then(|c| syncs.iter().position(|s| s == c));
        let first = || syncs.iter().position(|s| s.epoch == self.state.epoch);
        known.or_else(first).and_then(|from| syncs.get(from..)).unwrap_or_default()
    }

    /// Checks whether a standby acknowledges commits, or did so less than `grace` ago.
    fn confirms(&self, member: &MemberName, patience: Duration) -> bool {
        let lately = |at: BootTime| self.now.since(at) < patience;
        let Observations { last_streaming, epoch_seen, confirming, .. } = self.observations;
        let listed = self.primary_view().and_then(|p| p.standbys.get(member));
        let connected = listed.filter(|p| p.streaming).map(|_| self.now);
        // At the start of an epoch, all standbys are still connecting.
        let began = epoch_seen.map(|(_, at)| at);
        let there = connected.or(last_streaming.get(member).copied()).max(began);
        let owes = confirming.get(member).and_then(|c| c.owes);
        self.keeps_up(member) || there.is_some_and(lately) && owes.is_none_or(lately)
    }

    /// Returns the commit status; `None` if there is no primary or it does not report. If commits
    /// would block under any configuration that the primary may be running with, that one is
    /// returned.
    pub fn commits(&self) -> Option<Commits<'a>> {
        self.commits_within(Duration::ZERO)
    }

    fn commits_within(&self, patience: Duration) -> Option<Commits<'a>> {
        self.primary().open()?;
        self.primary_view()?;
        let of = |config: &'a SyncConfig| {
            let streaming = config.members.iter().filter(|m| self.confirms(m, patience)).count();
            Commits { config, streaming }
        };
        let mut all = self.may_run_with().iter().map(of);
        all.clone().find(Commits::wait).or_else(|| all.next_back())
    }

    /// Returns the alarm for a primary whose commits block, which only the leader can detect.
    /// Standbys that streamed less than `grace` ago still count.
    pub fn commits_wait(&self, member: &MemberName, patience: Duration) -> Option<Alarm> {
        let commits = self.commits_within(patience).filter(Commits::wait)?;
        (self.primary().open() == Some(member))
            .then(|| Alarm::new(AlarmCode::CommitsWait, commits.to_string()))
    }

    /// Describes a member's activity as a clause, such as `b replays its log, at 0/5000148 of
    /// 0/6000000`.
    pub fn doing(&self, member: &MemberName) -> String {
        let observed = match self.hearing(member) {
            Hearing::Reports => self.report_of(member),
            Hearing::Silent(age) => {
                return format!("{member} has not reported for {} s", age.as_secs());
            }
            Hearing::Awaited => return format!("{member} has not reported to the new leader yet"),
            Hearing::Never => return format!("{member} has not reported since the last election"),
        };
        match observed.map(|o| &o.report.condition) {
            None | Some(Condition::Unknown) => format!("{member} does not know its own state yet"),
            Some(Condition::Down | Condition::Adoptable(_)) => {
                format!("PostgreSQL of {member} does not run")
            }
            Some(Condition::Starting) => format!("PostgreSQL of {member} starts or recovers"),
            Some(Condition::Initialising) => format!("{member} makes its data directory"),
            Some(Condition::BootstrapFailed { .. }) => {
                format!("{member} could not make its data directory")
            }
            Some(Condition::Rewinding) => format!("{member} is being rewound"),
            Some(Condition::Cloning { source, .. }) => format!("{member} is copied from {source}"),
            Some(Condition::Standby(view)) if view.sealed.is_some() => {
                format!("{member} is sealed at {}", view.flushed.max(view.replay))
            }
            Some(Condition::Standby(_)) if self.streams(member) => format!("{member} streams"),
            Some(Condition::Standby(view)) if view.flushed > view.replay => {
                format!("{member} replays its log, at {} of {}", view.replay, view.flushed)
            }
            Some(Condition::Standby(view)) => {
                format!("{member} replays its log, at {}", view.replay)
            }
            Some(Condition::Primary(view)) => {
                format!("{member} still runs as primary of epoch {}", view.epoch)
            }
        }
    }
}

#[cfg(test)]
mod tests;
