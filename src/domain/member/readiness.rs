//! Failover readiness checks: which ones a member runs and when, and how the leader weighs a
//! failure.
//!
//! A failed check is an alarm whose subject names the check. A check that has not run or has timed
//! out is not a failure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_types::{BootTime, MemberName};

use crate::state::alarm::{Alarm, AlarmCode};
use crate::state::cause::CauseKind;
use crate::state::observation::MemberReport;

/// Requester name recorded for the automatic restarts of members whose PostgreSQL binaries were
/// replaced on disk.
pub const AUTOMATIC_RESTART: &str = "quorate (binaries replaced)";
/// Prefix of the problem text that a member reports after a failed promotion.
pub const PROMOTION_FAILED: &str = "promotion failed";
/// Text of the alarm about a peer that does not answer. Leaders before feature level 3 look for it.
pub const NO_ANSWER: &str = "no answer to the TCP handshake";
/// Subject of the alarm about a PostgreSQL installation that a restart would not repair.
pub const INSTALLATION_SUBJECT: &str = "installation";

/// Delay before a failover readiness check is repeated after its first failure.
pub const RECHECK_DELAY: Duration = Duration::from_secs(2);
/// Retry interval of a failover readiness check that has failed, and the first backoff of one that
/// gave no result.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum backoff of a failover readiness check. A backend that waits for a hung disk cannot be
/// canceled, so checks must not pile up.
const BACKOFF_MAX: Duration = Duration::from_secs(600);
/// Average spacing of failover readiness checks of one kind. With many databases or peers, each
/// check's interval grows to keep this spacing.
const CHECK_SPACING_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of failover readiness alarms per member. One missing locale can affect every
/// database.
const FAILURES_MAX: usize = 12;

/// A failover readiness check.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadinessCheck {
    /// Checks that WAL replay is not paused.
    Replay,
    /// Checks that PostgreSQL can create and write a file in the data directory and in `pg_wal`.
    Write,
    /// Checks that PostgreSQL would reload its configuration files, which a seal and a promotion need.
    Reload,
    /// Checks that a new replication connection to the named member succeeds.
    Replication(MemberName),
    /// Checks that the named database opens, with its collation versions and its extension files.
    Database(String),
}

impl ReadinessCheck {
    /// Returns the subject of this check's alarm.
    pub fn subject(&self) -> String {
        match self {
            Self::Replay => "replay".to_owned(),
            Self::Write => "write".to_owned(),
            Self::Reload => "reload".to_owned(),
            Self::Replication(peer) => format!("{REPLICATION_PREFIX}{peer}"),
            Self::Database(name) => format!("{DATABASE_PREFIX}{name}"),
        }
    }

    fn interval(&self) -> Duration {
        Duration::from_secs(match self {
            Self::Replay => 3,
            Self::Write | Self::Reload => 10,
            Self::Replication(_) => 20,
            Self::Database(_) => 30,
        })
    }

    /// Returns how long the check must keep failing to raise an alarm. A peer that has just stopped
    /// still looks alive for some seconds.
    fn grace(&self) -> Duration {
        match self {
            Self::Replication(_) => Duration::from_secs(8),
            _ => RECHECK_DELAY,
        }
    }
}

const REPLICATION_PREFIX: &str = "replication to ";
const DATABASE_PREFIX: &str = "database ";

/// The result of one run of a failover readiness check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckResult {
    Passed,
    Failed(CauseKind, String),
    /// The readiness check timed out or was interrupted.
    Unknown,
}

impl CheckResult {
    /// Creates a failure whose cause the leader need not tell from others.
    pub fn failed(error: impl Into<String>) -> Self {
        Self::Failed(CauseKind::Other, error.into())
    }
}

/// The failover readiness checks of one member, with their results and due times.
#[derive(Debug, Default)]
pub struct ReadinessSchedule(BTreeMap<ReadinessCheck, ScheduleEntry>);

#[derive(Debug, Default)]
struct ScheduleEntry {
    due: BootTime,
    failing_since: Option<BootTime>,
    /// The readiness check's error, once it has kept failing for its grace period.
    error: Option<(CauseKind, String)>,
    backoff: Duration,
}

impl ReadinessSchedule {
    /// Replaces the set of scheduled readiness checks with `wanted`. New ones are due at once.
    pub fn set_checks(&mut self, wanted: BTreeSet<ReadinessCheck>) {
        self.0.retain(|check, _| wanted.contains(check));
        for check in wanted {
            self.0.entry(check).or_default();
        }
    }

    /// Returns the readiness check to run now, if any is due. Database checks come last, since
    /// there can be thousands of them.
    pub fn next(&self, now: BootTime) -> Option<&ReadinessCheck> {
        let due = self.0.iter().filter(|(_, entry)| entry.due <= now);
        let first = due.min_by_key(|(check, entry)| {
            let unconfirmed = entry.failing_since.is_some() && entry.error.is_none();
            (matches!(check, ReadinessCheck::Database(_)), !unconfirmed, entry.due)
        });
        first.map(|(check, _)| check)
    }

    /// Records the result of a readiness check, and schedules its next run.
    pub fn record(&mut self, check: &ReadinessCheck, verdict: CheckResult, now: BootTime) {
        let kind = std::mem::discriminant(check);
        let alike = self.0.keys().filter(|other| std::mem::discriminant(*other) == kind).count();
        let spread =
            CHECK_SPACING_INTERVAL.saturating_mul(u32::try_from(alike).unwrap_or(u32::MAX));
        let Some(entry) = self.0.get_mut(check) else { return };
        let delay = match verdict {
            CheckResult::Passed => {
                *entry = ScheduleEntry::default();
                check.interval().max(spread)
            }
            CheckResult::Failed(kind, error) => {
                entry.backoff = Duration::ZERO;
                let failing = now.since(*entry.failing_since.get_or_insert(now));
                if failing < check.grace() {
                    check.grace() - failing
                } else {
                    entry.error = Some((kind, error));
                    RETRY_INTERVAL.min(check.interval()).max(spread)
                }
            }
            CheckResult::Unknown => {
                entry.backoff = (entry.backoff * 2).clamp(RETRY_INTERVAL, BACKOFF_MAX);
                entry.backoff
            }
        };
        entry.due = now.plus(delay);
    }

    /// Whether the readiness check has failed for long enough to raise an alarm.
    pub fn fails(&self, check: &ReadinessCheck) -> bool {
        self.0.get(check).is_some_and(|entry| entry.error.is_some())
    }

    /// Returns the alarms of the failing readiness checks.
    pub fn alarms(&self) -> Vec<Alarm> {
        let alarm = |(check, entry): (&ReadinessCheck, &ScheduleEntry)| {
            let (kind, text) = entry.error.clone()?;
            Some(
                Alarm::with_subject(AlarmCode::ReadinessCheck, check.subject(), text)
                    .or_caused_by(kind),
            )
        };
        self.0.iter().filter_map(alarm).take(FAILURES_MAX).collect()
    }
}

/// Whether the member runs binaries that were replaced on disk.
pub fn has_replaced_binaries(report: &MemberReport) -> bool {
    report.alarms.iter().any(|alarm| alarm.code == AlarmCode::BinariesReplaced)
}

/// Returns the failed readiness checks that make a standby a worse failover candidate. `primary` is
/// the report of the running primary, and `is_up` tells whether a peer's PostgreSQL runs now.
pub fn failures<'a>(
    standby: &'a MemberReport,
    primary: Option<&MemberReport>,
    is_up: impl Fn(&str) -> bool,
) -> Vec<&'a Alarm> {
    let counts = |alarm: &&Alarm| match (alarm.code, unreachable_peer(alarm)) {
        (AlarmCode::BinariesReplaced | AlarmCode::LocaleMissing, _) => true,
        _ if lacks_wal_sender(alarm) => false,
        // A peer that does not answer counts against that peer alone.
        (_, Some(peer)) => is_up(peer) && alarm.cause().kind != CauseKind::PeerUnreachable,
        // A database that has the same defect on the primary gets no worse.
        (AlarmCode::ReadinessCheck, None) => {
            let shared = primary.is_some_and(|primary| {
                // Different builds may word the same defect differently.
                let is_comparable = primary.about.hanode == standby.about.hanode;
                let is_same =
                    |a: &Alarm| a.key() == alarm.key() && (!is_comparable || a.text == alarm.text);
                primary.alarms.iter().any(is_same)
            });
            !(shared && alarm.subject.starts_with(DATABASE_PREFIX))
        }
        _ => false,
    };
    standby.alarms.iter().filter(counts).collect()
}

/// Whether the member that sent `report` cannot open a replication connection to `peer`.
pub fn cannot_reach(report: &MemberReport, peer: &MemberName) -> bool {
    report.alarms.iter().any(|a| unreachable_peer(a) == Some(peer.as_str()) && !lacks_wal_sender(a))
}

/// Checks whether the alarm is about a peer without a free WAL sender. That must not block a
/// switchover, because raising the limit requires one.
fn lacks_wal_sender(alarm: &Alarm) -> bool {
    unreachable_peer(alarm).is_some() && alarm.cause().kind == CauseKind::NoWalSender
}

fn unreachable_peer(alarm: &Alarm) -> Option<&str> {
    alarm
        .subject
        .strip_prefix(REPLICATION_PREFIX)
        .filter(|_| alarm.code == AlarmCode::ReadinessCheck)
}

#[cfg(test)]
mod tests;
