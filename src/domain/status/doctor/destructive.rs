//! Withholds destructive advice unless current reports support it.
//!
//! Advice comes from checks, from the rule table, and from stored alarms that a node of any version
//! wrote. It is therefore recognized by the command that it names, as findings leave `doctor` and
//! `explain`. A hint gives its safe step first, and a destructive one in a later clause.

use std::time::Duration;

use quorate_types::MemberName;

use super::controllers::has_quorum;
use super::{Diagnosis, DoctorInput, Voter};
use crate::state::live_status::{PrimaryStatus, Reachability};

/// A member that has been unreachable for less than this may only be restarting its daemon.
const ABSENCE_MIN: Duration = Duration::from_secs(10);
const WITHHELD: &str =
    "remove no data or member yet: first start all nodes and check `hactl status`";

/// The loss that a command causes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loss {
    /// A member, a controller, or an object on a member.
    Object,
    /// A member's copy of the data.
    DataDirectory,
    /// Acknowledged commits, or their protection.
    Commits,
}

const COMMANDS: &[(&str, Loss)] = &[
    ("hactl member remove", Loss::Object),
    ("hactl node remove", Loss::Object),
    ("hactl cluster remove", Loss::Object),
    ("pg_drop_replication_slot", Loss::Object),
    ("DROP SUBSCRIPTION", Loss::Object),
    ("hactl reinit", Loss::DataDirectory),
    ("hactl upgrade --finish", Loss::DataDirectory),
    ("--accept-data-loss", Loss::Commits),
    ("--primary-is-down", Loss::Commits),
    ("write_quorum_min=", Loss::Commits),
    ("cross_zone_commit=off", Loss::Commits),
];

/// Facts about the subject of a finding. The default supports no destructive advice.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Evidence {
    /// The subject is reporting to a Raft leader that has a quorum.
    is_current: bool,
    /// A reporting primary has all acknowledged commits.
    has_primary: bool,
    /// Every member is reporting, or has had time to.
    is_settled: bool,
}

impl Evidence {
    /// Returns the evidence about one member, or about all.
    pub(crate) fn about(input: &DoctorInput<'_>, member: Option<&MemberName>) -> Self {
        if !has_quorum(input.voters) {
            return Self::default();
        }
        let live = input.live_status();
        let reports = |name: &MemberName| live.fresh_report(name).is_some();
        Self {
            is_current: member.map_or_else(|| input.state.members.keys().all(reports), reports),
            has_primary: matches!(live.primary(), PrimaryStatus::Open(name) if reports(name)),
            is_settled: input.state.members.keys().all(|name| match live.reachability(name) {
                Reachability::Reporting => true,
                Reachability::Awaited => false,
                Reachability::Unreachable(age) => age >= ABSENCE_MIN,
                Reachability::NeverReported => live.observed_for() >= ABSENCE_MIN,
            }),
        }
    }

    pub(super) fn about_controllers(voters: &[Voter]) -> Self {
        Self { is_current: voters.iter().all(Voter::responds), ..Self::default() }
    }

    fn supports(self, loss: Loss) -> bool {
        match loss {
            Loss::Object => self.is_current,
            Loss::DataDirectory => self.is_current && self.has_primary,
            Loss::Commits => self.is_settled,
        }
    }

    /// Returns a hint up to the first clause that this evidence does not support.
    pub(crate) fn hint(self, hint: &str) -> &str {
        match split_at_command(hint, |loss| !self.supports(loss)) {
            Some(("", _)) => WITHHELD,
            Some((safe, _)) => safe,
            None => hint,
        }
    }

    /// Restricts the hint of a finding, and the advice that its message may end with.
    pub(super) fn restrict(self, finding: &mut Diagnosis) {
        finding.hint = self.hint(&finding.hint).to_owned();
        let split = split_at_command(&finding.message, |loss| !self.supports(loss));
        if let Some(length @ 1..) = split.map(|(facts, _)| facts.len()) {
            finding.message.truncate(length);
        }
    }
}

/// Returns the part of a hint that ends an outage at the risk of commits; empty if there is none.
pub fn last_resort(hint: &str) -> &str {
    split_at_command(hint, |loss| loss == Loss::Commits).map_or("", |(_, rest)| rest)
}

/// Splits `text` before the first clause that names a command with a matching loss.
fn split_at_command(text: &str, matches: impl Fn(Loss) -> bool) -> Option<(&str, &str)> {
    let commands = COMMANDS.iter().filter(|(_, loss)| matches(*loss));
    let before = &text[..commands.filter_map(|(command, _)| text.find(command)).min()?];
    let last = |separator: &str| before.rfind(separator).map(|at| (at, at + separator.len()));
    // ", or" starts a clause only if no comma follows: it also occurs within a condition.
    let alternative = last(", or ").filter(|(_, rest)| !before[*rest..].contains(", "));
    let clause = last("; ").max(last(". ")).max(alternative).or_else(|| last(": "));
    let (end, rest) = clause.unwrap_or_default();
    Some((&text[..end], &text[rest..]))
}
