//! Maps a member to Patroni's states, roles, tags and value formats.
//!
//! Tools compare these strings and numbers, so each must mean the same as in Patroni (see its
//! `docs/rest_api.rst`, and its table of states, whose numbers are fixed).

use quorate_domain::member::standby_cluster::StandbyClusterMember;
use quorate_domain::state::observation::{
    DataDirState, MemberCondition, PromotionProgress, StandbyView,
};
use quorate_domain::status::local_member::LocalMember;
use quorate_types::{BootTime, Tags, calendar};
use serde_json::{Map, Value, json};

/// The Patroni version whose API is emulated.
pub(crate) const PATRONI_VERSION: &str = "4.1.4";

/// State of a member's PostgreSQL server, in Patroni's terms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PatroniState {
    Initializing,
    InitializingFailed,
    Cloning,
    Running,
    Starting,
    Stopping,
    Stopped,
    Crashed,
    /// The server is running but did not respond to the last query.
    Unknown,
}

impl PatroniState {
    pub(crate) fn from_member(local: &LocalMember) -> Self {
        if local.stopping {
            return Self::Stopping;
        }
        match &local.report.condition {
            _ if standby_cluster_replay(local).is_some() => Self::Running,
            MemberCondition::Initialising => Self::Initializing,
            MemberCondition::BootstrapFailed { .. } => Self::InitializingFailed,
            MemberCondition::Cloning { .. } => Self::Cloning,
            MemberCondition::Standby(_) if local.responsive => Self::Running,
            // A standby that is being sealed still serves reads.
            MemberCondition::Starting if local.responsive => Self::Running,
            MemberCondition::Starting | MemberCondition::Rewinding => Self::Starting,
            MemberCondition::Primary(_) if local.responsive => Self::Running,
            MemberCondition::Standby(_)
            | MemberCondition::Primary(_)
            | MemberCondition::Unknown => Self::Unknown,
            MemberCondition::Down | MemberCondition::Adoptable(_) if local.report.crashed => {
                Self::Crashed
            }
            MemberCondition::Down | MemberCondition::Adoptable(_) => Self::Stopped,
        }
    }

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Initializing => "initializing new cluster",
            Self::InitializingFailed => "initdb failed",
            Self::Cloning => "creating replica",
            Self::Running => "running",
            Self::Starting => "starting",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::Crashed => "crashed",
            Self::Unknown => "unknown",
        }
    }

    /// Returns the value for the `patroni_postgres_state` metric.
    pub(crate) fn number(self) -> u8 {
        match self {
            Self::Initializing => 0,
            Self::InitializingFailed => 1,
            Self::Cloning => 4,
            Self::Running => 5,
            // Patroni has no number for an unresponsive server. Like a starting one, it accepts no
            // sessions.
            Self::Starting | Self::Unknown => 6,
            Self::Stopping => 11,
            Self::Stopped => 12,
            Self::Crashed => 14,
        }
    }
}

/// A member's role, in Patroni's terms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PatroniRole {
    /// The member is the primary: it accepts writes and its lease is valid.
    Primary,
    Replica,
    /// The member has been promoted, but does not accept writes yet.
    Promoted,
    /// The member was accepting writes, but its lease has expired.
    Demoted,
    /// The member has no data yet.
    Uninitialized,
}

impl PatroniRole {
    pub(crate) fn from_member(local: &LocalMember, now: BootTime) -> Self {
        match &local.report.condition {
            _ if local.accepts_writes(now) => Self::Primary,
            MemberCondition::Primary(_) if local.writable_epoch.is_some() => Self::Demoted,
            MemberCondition::Primary(view)
                if matches!(view.progress, PromotionProgress::Promoted { .. }) =>
            {
                Self::Promoted
            }
            MemberCondition::Primary(_) => Self::Replica,
            _ if matches!(local.report.data, DataDirState::Empty | DataDirState::Incomplete) => {
                Self::Uninitialized
            }
            _ => Self::Replica,
        }
    }

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Primary => "primary",
            Self::Replica => "replica",
            Self::Promoted => "promoted",
            Self::Demoted => "demoted",
            Self::Uninitialized => "uninitialized",
        }
    }
}

/// Checks whether the member is streaming from its primary or configured upstream.
pub(crate) fn is_streaming(local: &LocalMember) -> bool {
    matches!(
        &local.report.condition,
        MemberCondition::Standby(StandbyView { streaming: Some(_), .. })
    ) || standby_cluster_replay(local).is_some_and(|state| state.streaming)
}

/// Returns the WAL replay status of a member of a standby (disaster recovery) cluster. Returns
/// `None` once its PostgreSQL server is promoted.
pub(crate) fn standby_cluster_replay(local: &LocalMember) -> Option<&StandbyClusterMember> {
    let is_standby = !matches!(local.report.condition, MemberCondition::Primary(_));
    StandbyClusterMember::from_report(&local.report).filter(|_| is_standby)
}

/// Builds the `tags` object. As in Patroni, tags with default values are omitted.
pub(crate) fn tags(tags: &Tags, priority: i32) -> Map<String, Value> {
    let flags = [
        ("nofailover", tags.nofailover),
        ("nosync", tags.nosync),
        ("noloadbalance", tags.noloadbalance),
        ("clonefrom", tags.clonefrom),
    ];
    let set = flags.into_iter().filter(|(_, set)| *set);
    let mut out: Map<_, _> = set.map(|(name, _)| (name.to_owned(), json!(true))).collect();
    out.extend(tags.custom.iter().map(|(name, value)| (name.clone(), json!(value))));
    if let Some(from) = &tags.replicatefrom {
        out.insert("replicatefrom".to_owned(), json!(from.as_str()));
    }
    if priority > 0 {
        out.insert("failover_priority".to_owned(), json!(failover_priority(tags, priority)));
    }
    out
}

/// Converts to Patroni's `failover_priority`, where 0 means never and 1 is the default.
pub(crate) fn failover_priority(tags: &Tags, priority: i32) -> i32 {
    if tags.nofailover { 0 } else { priority.saturating_add(1) }
}

/// Converts a version string to `server_version_num`, such as 150006 for "15.6". Returns 0 if it is
/// unknown.
pub(crate) fn server_version(text: &str) -> u32 {
    let number = |text: &str| -> u32 {
        let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        text[..digits].parse().unwrap_or(0)
    };
    let (major, minor) = text.split_once('.').unwrap_or((text, ""));
    number(major) * 10_000 + number(minor)
}

/// Converts a version to Patroni's numeric form, such as 40104 for "4.1.4".
pub(crate) fn version_number(text: &str) -> u32 {
    text.split('.').take(3).fold(0, |sum, part| sum * 100 + part.parse::<u32>().unwrap_or(0))
}

/// Formats microseconds since the Unix epoch as Python does, with `between` separating the date and
/// the time.
pub(crate) fn format_timestamp(us: i64, between: char) -> String {
    let us = u64::try_from(us).unwrap_or(0);
    let (days, of_day) = (us / 86_400_000_000, us % 86_400_000_000);
    let (year, month, day) = calendar::date(days);
    let s = of_day / 1_000_000;
    let (hour, minute, second, us) = (s / 3600, s / 60 % 60, s % 60, of_day % 1_000_000);
    format!("{year:04}-{month:02}-{day:02}{between}{hour:02}:{minute:02}:{second:02}.{us:06}+00:00")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_and_timestamps_match_patroni() {
        assert_eq!(server_version("15.18 (Debian 15.18-1)"), 150_018);
        assert_eq!(server_version("19beta1"), 190_000);
        assert_eq!(server_version(""), 0);
        assert_eq!(version_number(PATRONI_VERSION), 40_104);
        assert_eq!(
            format_timestamp(1_709_210_096_000_789, ' '),
            "2024-02-29 12:34:56.000789+00:00"
        );
        assert_eq!(format_timestamp(0, 'T'), "1970-01-01T00:00:00.000000+00:00");
    }
}
