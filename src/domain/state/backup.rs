//! Backup status of a cluster.
//!
//! The backup process writes this status for each member. The agent reads it and operators see it.
//! It has no effect on which member is primary.

use std::time::Duration;

use quorate_types::{Lsn, Timeline, WallMillis, calendar};
use serde::{Deserialize, Serialize};

use crate::duration::format_duration;
use crate::member::standby_cluster::{STALE_MS, StandbyClusterMember};
use crate::state::observation::Observations;

/// Status that the backup process reports for the member on its node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupStatus {
    /// Oldest LSN that is not yet in the repositories. Members retain WAL from here on. `None` if
    /// no WAL needs to be retained.
    pub log_wanted: Option<Lsn>,
    /// Timeline and LSN up to which the repositories have WAL without a gap.
    pub log_until: Option<(Timeline, Lsn)>,
    /// Maximum number of WAL bytes retained for the repositories.
    pub log_bytes_max: Option<u64>,
    pub coverage: BackupCoverage,
    /// Current backup problems of the member, each with a hint.
    pub problems: Vec<String>,
}

/// Recovery window and backup health of a cluster, as one member found them in the repositories.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupCoverage {
    /// When the member last listed the backups in the repositories; 0 if never.
    pub looked: WallMillis,
    /// Earliest point-in-time recovery target; `None` if no base backup connects to the newest WAL.
    pub from: Option<WallMillis>,
    /// Every transaction committed up to this time can be restored.
    pub until: Option<WallMillis>,
    /// The newest base backup.
    pub base: Option<BaseBackupInfo>,
    /// Oldest of the repositories' last successful test restores; `None` if a repository has not
    /// passed one.
    pub verified: Option<WallMillis>,
    /// Why the test restore reported in `verified` did not check the tables.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unchecked: Option<String>,
    /// The repositories that are down or lag behind the others.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub incomplete: Vec<String>,
    /// The backup repositories with damaged or missing objects that a repository check could not
    /// repair.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<String>,
    /// Number of unreachable repositories.
    pub sites_away: u32,
    /// Whether the encryption key has been exported; `None` if unknown.
    pub key_exported: Option<bool>,
    /// In a standby cluster, the control plane of the primary cluster that it follows. Empty while
    /// there is no primary cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub follows: Option<String>,
    /// Whether the member streams WAL from the primary cluster.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub streams: bool,
    /// Replay status of the member, while it is in a standby cluster and its server responds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub following: Option<StandbyClusterMember>,
    /// Status of the operator's custom backup command, if one is configured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<BackupCommandStatus>,
    /// Token that changes whenever a member asks the primary to archive its pending WAL and all
    /// members to reread the backup repositories. `None` if a member's version does not support
    /// such requests: it relies on continuous archiving and on polling.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refresh_token: Option<u64>,
}

/// Status of the operator's custom base backup command, as known to one member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupCommandStatus {
    /// When the custom backup command last succeeded, on any member.
    pub ended: Option<WallMillis>,
    /// When the current run of the custom backup command started on this member.
    pub since: Option<WallMillis>,
    /// Problem with the custom backup command on this member.
    pub problem: Option<String>,
}

/// Completion time and size of a base backup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BaseBackupInfo {
    /// When the base backup completed.
    pub ended: WallMillis,
    /// Total size of the backup's files.
    pub bytes: u64,
}

impl BackupCoverage {
    /// Merges the recovery window and backup health reported by several members, taking the newest
    /// value of each field. Returns `None` if no member has any information.
    pub fn merge<'a>(members: impl IntoIterator<Item = &'a Self>) -> Option<Self> {
        let all: Vec<_> = members.into_iter().filter(|coverage| coverage.is_known()).collect();
        let last_listed = *all.iter().max_by_key(|coverage| coverage.looked)?;
        // The primary reports its archived WAL and the reachable repositories every few seconds.
        let last_archived = all.iter().max_by_key(|coverage| coverage.until)?;
        let commands = || all.iter().filter_map(|coverage| coverage.command.as_ref());
        let command = commands().next().map(|_| BackupCommandStatus {
            ended: commands().filter_map(|status| status.ended).max(),
            since: commands().filter_map(|status| status.since).max(),
            problem: commands().find_map(|status| status.problem.clone()),
        });
        // A sum changes with every member's token, whatever their clocks say.
        let mut tokens = all
            .iter()
            .filter(|coverage| coverage.has_builtin_backups())
            .map(|coverage| coverage.refresh_token);
        let refresh_token = tokens.try_fold(0_u64, |sum, token| Some(sum.wrapping_add(token?)));
        Some(Self {
            refresh_token,
            command,
            until: last_archived.until,
            following: all
                .iter()
                .filter(|coverage| last_listed.looked.0 - coverage.looked.0 < STALE_MS)
                .filter_map(|coverage| coverage.following.as_ref())
                .min_by_key(|state| state.lag_ms)
                .cloned(),
            sites_away: last_archived.sites_away,
            streams: all.iter().any(|coverage| coverage.streams),
            incomplete: last_archived.incomplete.clone(),
            ..last_listed.clone()
        })
    }

    /// Whether there is any backup information, built-in or from a custom command.
    pub fn is_known(&self) -> bool {
        self.has_builtin_backups() || self.command.is_some()
    }

    /// Whether Quorate's built-in backups exist or are configured.
    pub fn has_builtin_backups(&self) -> bool {
        self.looked > WallMillis(0)
    }

    /// Returns the completion time of the newest base backup, built-in or from a custom command.
    pub fn last_base_backup_time(&self) -> Option<WallMillis> {
        let by_command = self.command.as_ref().and_then(|status| status.ended);
        self.base.map(|base| base.ended).max(by_command)
    }

    /// Merges the recovery window and backup health of all members that have reported.
    pub fn from_observations(observations: &Observations) -> Option<Self> {
        Self::merge(
            observations.members.values().filter_map(|observed| observed.report.backups.as_ref()),
        )
    }

    /// Returns the age of the latest restorable point (the current RPO), or `None` if nothing can
    /// be restored.
    pub fn recovery_lag(&self, now: WallMillis) -> Option<Duration> {
        // The last commit of an idle cluster is old, and a standby cluster that has replayed it
        // lacks nothing.
        let following =
            self.following.as_ref().filter(|_| now.0.saturating_sub(self.looked.0) < STALE_MS);
        let lag = following.map(|state| Duration::from_millis(state.lag_ms));
        self.from.and(self.until).map(|until| lag.unwrap_or_else(|| since(until, now)))
    }

    /// Returns a one-line summary of the cluster's recovery window and backup health, without a
    /// final period.
    pub fn summary(&self, now: WallMillis) -> String {
        let ago = |at: WallMillis| format!("{} ago", format_duration(since(at, now)));
        let command = self.command.as_ref().map(|status| match status.ended {
            Some(at) => format!("external base backup completed {}", ago(at)),
            None => "no external base backup yet".to_owned(),
        });
        if !self.has_builtin_backups() {
            return command.unwrap_or_default();
        }
        let command = command.map_or_else(String::new, |text| format!("; {text}"));
        let (Some(from), Some(until)) = (self.from, self.until) else {
            return format!("not recoverable yet: no base backup with its WAL exists{command}");
        };
        let lag = format_duration(self.recovery_lag(now).unwrap_or_default());
        let (from, until) =
            (calendar::format_timestamp(from.0), calendar::format_timestamp(until.0));
        let verified = match self.verified {
            Some(at) => match &self.unchecked {
                None => format!("verified {}", ago(at)),
                Some(reason) => format!("restored {} but tables not checked ({reason})", ago(at)),
            },
            None => "not verified yet".to_owned(),
        };
        let lagging = self.incomplete.iter().filter(|name| !self.damaged.contains(name));
        let lacking: Vec<_> = self.damaged.iter().chain(lagging).map(String::as_str).collect();
        let lacking = match lacking[..] {
            [] => String::new(),
            _ => format!("; not fully recoverable from {}", lacking.join(" or ")),
        };
        let unreachable = match self.sites_away {
            0 => "",
            1 => ", 1 repository unreachable",
            _ => ", all repositories unreachable",
        };
        let follows = match self.follows.as_deref() {
            None => String::new(),
            Some("") => "demoted to a standby cluster, no primary cluster yet; ".to_owned(),
            Some(leader) if self.streams => format!("standby cluster of {leader}, streaming; "),
            Some(leader) => format!("standby cluster of {leader}; "),
        };
        format!(
            "{follows}recoverable from {from} to {until}, {lag} behind, {verified}{unreachable}{lacking}{command}"
        )
    }
}

fn since(at: WallMillis, now: WallMillis) -> Duration {
    Duration::from_millis(now.0.saturating_sub(at.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000;

    fn coverage(looked: u64, from: u64, until: u64) -> BackupCoverage {
        let (from, until) = (Some(WallMillis(from)), Some(WallMillis(until)));
        BackupCoverage { looked: WallMillis(looked), from, until, ..BackupCoverage::default() }
    }

    #[test]
    fn merge_takes_newest_value_of_each_field() {
        let primary = BackupCoverage { sites_away: 1, ..coverage(5, 1, 90) };
        let verified = Some(WallMillis(3));
        let standby = BackupCoverage { verified, ..coverage(7, 2, 60) };
        let empty = BackupCoverage::default();
        let all = BackupCoverage::merge([&empty, &primary, &standby]);
        let expected = BackupCoverage { sites_away: 1, verified, ..coverage(7, 2, 90) };
        assert_eq!(all, Some(expected));
        assert_eq!(BackupCoverage::merge([&empty]), None);
    }

    #[test]
    fn the_refresh_token_follows_every_member_and_needs_all() {
        let token = |tokens: [Option<u64>; 2]| {
            let members =
                tokens.map(|refresh_token| BackupCoverage { refresh_token, ..coverage(5, 1, 9) });
            BackupCoverage::merge(&members).unwrap().refresh_token
        };
        assert_ne!(token([Some(90), Some(1)]), token([Some(90), Some(2)]));
        assert_eq!(token([Some(90), None]), None);
    }

    #[test]
    fn summary_describes_recovery_window() {
        let now = WallMillis(1_798_086_245_678);
        let base = coverage(1, now.0 - 9 * DAY, now.0 - 2_000);
        let prefix = "recoverable from 2026-12-15 04:24:05Z to 2026-12-24 04:24:03Z, 2.0 s behind";
        assert_eq!(base.summary(now), format!("{prefix}, not verified yet"));
        let verified = Some(WallMillis(now.0 - 3 * DAY));
        let tested = BackupCoverage { verified, sites_away: 1, ..base.clone() };
        assert_eq!(
            tested.summary(now),
            format!("{prefix}, verified 3 days ago, 1 repository unreachable")
        );
        let (unchecked, damaged) = (Some("no pg_amcheck".to_owned()), vec!["s3://b".to_owned()]);
        let degraded = BackupCoverage { verified, unchecked, damaged, ..base.clone() };
        let warnings = "restored 3 days ago but tables not checked (no pg_amcheck); not fully recoverable from s3://b";
        assert_eq!(degraded.summary(now), format!("{prefix}, {warnings}"));
        let none = BackupCoverage { from: None, ..base };
        assert_eq!(none.summary(now), "not recoverable yet: no base backup with its WAL exists");
        let command_status =
            |ended| Some(BackupCommandStatus { ended, ..BackupCommandStatus::default() });
        let other = BackupCoverage {
            command: command_status(Some(WallMillis(now.0 - DAY))),
            ..BackupCoverage::default()
        };
        assert_eq!(other.summary(now), "external base backup completed 24 h ago");
        let both = BackupCoverage { command: command_status(None), ..none.clone() };
        assert!(both.summary(now).ends_with("its WAL exists; no external base backup yet"));
        assert_eq!(BackupCoverage::merge([&other, &both]).unwrap().command, other.command);
        assert_eq!(
            (none.recovery_lag(now), tested.recovery_lag(now)),
            (None, Some(Duration::from_secs(2)))
        );
    }
}
