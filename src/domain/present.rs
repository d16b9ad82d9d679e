//! What is the case now, as far as the leader can tell: who is primary, who streams, and whether
//! commits wait.
//!
//! What was agreed on says who may be primary, not who is: a host that lost its power is the holder
//! of an open epoch until that is closed. Status, explanation and doctor all ask here, so that they
//! never tell different things of one moment. Nothing is decided by it.

use std::fmt;
use std::time::Duration;

use quorate_types::{BootTime, MemberName};

use crate::alarm::{Alarm, AlarmCode};
use crate::observation::{Condition, Observations, Observed, PrimaryView, Progress, StandbyView};
use crate::plan::FRESH;
use crate::state::{ClusterState, Stage, Tenure};
use crate::sync::SyncConfig;

/// How long after its election a leader may not have heard of a member: agents find a new leader
/// within a second or two.
pub const GREETING: Duration = Duration::from_secs(3);
/// A standby that confirms nothing for so long, though its primary writes, does not stream.
pub const STALLED: Duration = Duration::from_secs(2);
/// How long a connection may be away: each change of the synchronous standbys makes all of them anew.
pub const BLINK: Duration = Duration::from_secs(1);
/// How long after a change of primary a standby may still be on its way to the new one.
pub const SETTLING: Duration = Duration::from_secs(5);

/// What a leader knows of a cluster at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Present<'a> {
    /// What was agreed on.
    pub state: &'a ClusterState,
    /// What its members report.
    pub observations: &'a Observations,
    /// Time since this leader acknowledged a renewal of the lease; `None` where it did not yet.
    pub lease_age: Option<Duration>,
    /// The leader's clock, by which the reports carry their time.
    pub now: BootTime,
}

/// Whether a member is heard of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hearing {
    /// It reports.
    Reports,
    /// It has not reported for so long.
    Silent(Duration),
    /// Not yet: the leader was elected a moment ago.
    Awaited,
    /// Never by this leader.
    Never,
}

/// Who is primary now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Primary<'a> {
    /// Nobody: no epoch is active.
    None,
    /// This member, and it renews its lease.
    Open(&'a MemberName),
    /// This member may be: it has not renewed its lease for so long, and that can still run.
    Quiet(&'a MemberName, Duration),
    /// Nobody: this member was, and its lease has run out.
    Lost(&'a MemberName, Duration),
    /// Nobody: this member was, and says itself that it is not any more.
    Ended(&'a MemberName),
}

impl<'a> Primary<'a> {
    /// The member that is open for writes, as far as is known.
    pub fn open(self) -> Option<&'a MemberName> {
        match self {
            Primary::Open(member) | Primary::Quiet(member, _) => Some(member),
            Primary::None | Primary::Lost(..) | Primary::Ended(_) => None,
        }
    }
}

/// Whether commits wait, where the primary can be asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Commits<'a> {
    /// What they wait for.
    pub config: &'a SyncConfig,
    /// How many of its members stream.
    pub streaming: usize,
}

impl Commits<'_> {
    /// Whether they wait for ever, unless a standby comes back.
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
    /// What a member reports, where that is new enough to say what it does now.
    pub fn report_of(&self, member: &MemberName) -> Option<&'a Observed> {
        let observed = self.observations.members.get(member)?;
        (self.now.since(observed.at) <= FRESH).then_some(observed)
    }

    /// Whether the member is heard of.
    pub fn hearing(&self, member: &MemberName) -> Hearing {
        match self.observations.members.get(member).map(|o| self.now.since(o.at)) {
            Some(age) if age <= FRESH => Hearing::Reports,
            Some(age) => Hearing::Silent(age),
            None if self.watched() < GREETING => Hearing::Awaited,
            None => Hearing::Never,
        }
    }

    /// Members that a new leader has not heard of yet.
    pub fn awaited(&self) -> Vec<&'a MemberName> {
        let all = self.state.members.keys();
        all.filter(|name| self.hearing(name) == Hearing::Awaited).collect()
    }

    /// For how long this leader has looked at the cluster.
    pub fn watched(&self) -> Duration {
        self.observations.begun.map_or(Duration::ZERO, |at| self.now.since(at))
    }

    /// Whether the epoch began a moment ago, as this leader saw it: the standbys are on their way.
    pub fn is_settling(&self) -> bool {
        let began = self.observations.epoch_seen.filter(|(epoch, _)| *epoch == self.state.epoch);
        began.is_some_and(|(_, at)| self.now.since(at) < SETTLING)
    }

    /// Who is primary now.
    pub fn primary(&self) -> Primary<'a> {
        let Some(tenure) = self.active() else { return Primary::None };
        let member = &tenure.member;
        let report = self.report_of(member).map(|o| &o.report.condition);
        let open = match report {
            Some(Condition::Primary(view)) => {
                view.epoch == tenure.epoch && matches!(view.progress, Progress::Promoted { .. })
            }
            // Unknown is not absent.
            None | Some(Condition::Unknown) => true,
            Some(_) => false,
        };
        if !open {
            return Primary::Ended(member);
        }
        let silence = self.lease_age.unwrap_or_else(|| self.watched());
        let timing = &self.state.spec.timing;
        // Its peers may keep its lease for it, for as long as they like.
        let may_run = tenure.failsafe || silence < timing.takeover_wait();
        if silence < timing.suspect() {
            Primary::Open(member)
        } else if may_run {
            Primary::Quiet(member, silence)
        } else {
            Primary::Lost(member, silence)
        }
    }

    /// What is not as it was agreed on, in one sentence.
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

    /// What the holder of the open epoch reports of itself, as long as it does.
    pub fn primary_view(&self) -> Option<&'a PrimaryView> {
        let tenure = self.state.open_tenure()?;
        match &self.report_of(&tenure.member)?.report.condition {
            Condition::Primary(view) if view.epoch == tenure.epoch => Some(view),
            _ => None,
        }
    }

    /// Whether the log of the current epoch reaches a standby.
    ///
    /// Neither side is enough: PostgreSQL calls a connection streaming for `wal_sender_timeout`
    /// after it was cut, and a standby's report can be older than its connection. What was confirmed
    /// since then proves it; nothing confirmed while the primary writes proves the contrary.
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

    /// The same, and also where the connection was there a moment ago: it is being made again.
    pub fn keeps_up(&self, member: &MemberName) -> bool {
        let listed = self.primary_view().is_some_and(|p| p.standbys.contains_key(member));
        let seen = self.observations.last_streaming.get(member);
        let was_there = !listed && seen.is_some_and(|at| self.now.since(*at) < BLINK);
        self.streams(member) || was_there
    }

    /// For how long a standby that is connected has confirmed nothing, though there is something.
    pub fn stalled(&self, member: &MemberName) -> Option<Duration> {
        let owes = self.observations.confirming.get(member)?.owes?;
        Some(self.now.since(owes)).filter(|since| *since >= STALLED)
    }

    /// The configurations that commits may wait by: the one that the primary has confirmed last, and
    /// those that were agreed on since. Where it has confirmed none, all of its epoch.
    pub fn may_run_with(&self) -> &'a [SyncConfig] {
        let syncs = self.state.syncs.as_slice();
        let confirmed = self.primary_view().and_then(|v| v.confirmed.as_ref()?.syncs.last());
        let known = confirmed.and_then(|c| syncs.iter().position(|s| s == c));
        let first = || syncs.iter().position(|s| s.epoch == self.state.epoch);
        known.or_else(first).and_then(|from| syncs.get(from..)).unwrap_or_default()
    }

    /// Whether commits can count on a standby: it keeps up, or did so less than `patience` ago.
    fn confirms(&self, member: &MemberName, patience: Duration) -> bool {
        let lately = |at: BootTime| self.now.since(at) < patience;
        let Observations { last_streaming, epoch_seen, confirming, .. } = self.observations;
        let listed = self.primary_view().and_then(|p| p.standbys.get(member));
        let connected = listed.filter(|p| p.streaming).map(|_| self.now);
        // At the beginning of an epoch all are on their way.
        let began = epoch_seen.map(|(_, at)| at);
        let there = connected.or(last_streaming.get(member).copied()).max(began);
        let owes = confirming.get(member).and_then(|c| c.owes);
        self.keeps_up(member) || there.is_some_and(lately) && owes.is_none_or(lately)
    }

    /// What commits wait for, and whether it is there; `None` where there is no primary, or where it
    /// cannot be seen. Where commits would wait for one of the configurations that the primary may run
    /// with, that one is told.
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

    /// The alarm of a primary whose commits wait: nobody but the leader can raise it. Standbys that
    /// were there less than `patience` ago are still counted on.
    pub fn commits_wait(&self, member: &MemberName, patience: Duration) -> Option<Alarm> {
        let commits = self.commits_within(patience).filter(Commits::wait)?;
        (self.primary().open() == Some(member))
            .then(|| Alarm::new(AlarmCode::CommitsWait, commits.to_string()))
    }

    /// What a member is doing, as a clause: `b replays its log, at 0/5000148 of 0/6000000`.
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
