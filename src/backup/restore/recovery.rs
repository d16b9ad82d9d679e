//! Recovery targets, and the PostgreSQL settings for point-in-time recovery after a restore.

use std::cmp::Ordering;

use quorate_types::{Lsn, Timeline, WallMillis, calendar};

/// Microseconds since 1970: the precision of PostgreSQL's commit timestamps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct WallMicros(pub u64);

impl WallMicros {
    /// Rounds down to milliseconds.
    pub fn millis(self) -> WallMillis {
        WallMillis(self.0 / 1000)
    }
}

impl From<WallMillis> for WallMicros {
    fn from(at: WallMillis) -> Self {
        Self(at.0.saturating_mul(1000))
    }
}

impl PartialEq<WallMillis> for WallMicros {
    fn eq(&self, other: &WallMillis) -> bool {
        *self == Self::from(*other)
    }
}

impl PartialOrd<WallMillis> for WallMicros {
    fn partial_cmp(&self, other: &WallMillis) -> Option<Ordering> {
        Some(self.cmp(&Self::from(*other)))
    }
}

impl PartialEq<WallMicros> for WallMillis {
    fn eq(&self, other: &WallMicros) -> bool {
        other == self
    }
}

impl PartialOrd<WallMicros> for WallMillis {
    fn partial_cmp(&self, other: &WallMicros) -> Option<Ordering> {
        other.partial_cmp(self).map(Ordering::reverse)
    }
}

/// The point at which a recovery ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecoveryTarget {
    /// Recovery continues to the end of the WAL.
    Latest,
    /// A time. Transactions committed until then are replayed.
    Time(WallMicros),
    Lsn(Lsn),
    /// A restore point, made by `pg_create_restore_point`.
    Name(String),
    /// Recovery stops at the transaction with this ID.
    Transaction(u64),
}

impl RecoveryTarget {
    /// Creates a recovery target for a point in time.
    pub fn time(at: impl Into<WallMicros>) -> Self {
        Self::Time(at.into())
    }

    /// The time of a time target, rounded down to milliseconds.
    pub fn millis(&self) -> Option<WallMillis> {
        match self {
            Self::Time(at) => Some(at.millis()),
            _ => None,
        }
    }
}

/// The action at the recovery target: `recovery_target_action`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TargetAction {
    /// At the recovery target, the server is promoted to primary.
    #[default]
    Promote,
    /// The server pauses replay and accepts read-only queries, for inspection.
    Pause,
    /// At the recovery target, the server shuts down.
    Shutdown,
}

/// The settings of a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoverySettings {
    pub target: RecoveryTarget,
    /// Whether the record exactly at the target is replayed.
    pub inclusive: bool,
    /// The target timeline. It is always explicit: the newest one may be another cluster's, or a
    /// mistake.
    pub timeline: Timeline,
    /// The `restore_command` that fetches WAL.
    pub command: String,
    pub action: TargetAction,
}

impl RecoverySettings {
    /// Returns the PostgreSQL parameters for this recovery.
    pub fn settings(&self) -> Vec<(&'static str, String)> {
        let target = match &self.target {
            RecoveryTarget::Latest => None,
            RecoveryTarget::Time(at) => Some(("recovery_target_time", time(*at))),
            RecoveryTarget::Lsn(lsn) => Some(("recovery_target_lsn", lsn.to_string())),
            RecoveryTarget::Name(name) => Some(("recovery_target_name", name.clone())),
            // PostgreSQL compares the lower half.
            RecoveryTarget::Transaction(id) => {
                Some(("recovery_target_xid", (id & 0xFFFF_FFFF).to_string()))
            }
        };
        let action = match self.action {
            TargetAction::Promote => "promote",
            TargetAction::Pause => "pause",
            TargetAction::Shutdown => "shutdown",
        };
        let mut settings = vec![
            ("restore_command", self.command.clone()),
            ("recovery_target_timeline", self.timeline.to_string()),
        ];
        if let Some(target) = target {
            let inclusive = if self.inclusive { "on" } else { "off" };
            settings.extend([target, ("recovery_target_inclusive", inclusive.to_owned())]);
            settings.push(("recovery_target_action", action.to_owned()));
        }
        settings
    }

    /// Returns the content of `postgresql.auto.conf` with these settings in place of those of an
    /// earlier recovery: PostgreSQL accepts only one target.
    pub fn merge_into_conf(&self, old: &[u8]) -> Vec<u8> {
        let is_recovery_setting = |line: &[u8]| {
            let line = line.trim_ascii_start();
            line.starts_with(b"recovery_target") || line.starts_with(b"restore_command")
        };
        let mut new = Vec::new();
        for line in old.split_inclusive(|b| *b == b'\n').filter(|line| !is_recovery_setting(line)) {
            new.extend_from_slice(line);
        }
        if !new.is_empty() && !new.ends_with(b"\n") {
            new.push(b'\n');
        }
        for (name, value) in self.settings() {
            let value = value.replace('\\', "\\\\").replace('\'', "''");
            new.extend_from_slice(format!("{name} = '{value}'\n").as_bytes());
        }
        new
    }
}

/// Formats a time for PostgreSQL and for messages.
pub(super) fn time(at: impl Into<WallMicros>) -> String {
    let micros = at.into().0;
    let (seconds, rest) = (micros / 1_000_000, micros % 1_000_000);
    let fraction = if rest.is_multiple_of(1000) {
        format!("{:03}", rest / 1000)
    } else {
        format!("{rest:06}")
    };
    let (year, month, day) = calendar::date(seconds / 86_400);
    let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}.{fraction}+00")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_replace_those_of_an_earlier_recovery() {
        let recovery = |target| RecoverySettings {
            target,
            inclusive: false,
            timeline: Timeline(3),
            command: r"fetch 'a\b' %f %p".to_owned(),
            action: TargetAction::Pause,
        };
        let old =
            b"work_mem = '4MB'\n recovery_target_lsn = '0/1'\nrestore_command = 'x'\nport = 1";
        let new =
            recovery(RecoveryTarget::Time(WallMicros(1_798_086_245_678_009))).merge_into_conf(old);
        let expected = r"work_mem = '4MB'
port = 1
restore_command = 'fetch ''a\\b'' %f %p'
recovery_target_timeline = '3'
recovery_target_time = '2026-12-24 04:24:05.678009+00'
recovery_target_inclusive = 'off'
recovery_target_action = 'pause'
";
        assert_eq!(String::from_utf8(new).unwrap(), expected);
        let latest = recovery(RecoveryTarget::Latest).settings();
        assert_eq!(
            latest.iter().map(|(name, _)| *name).collect::<Vec<_>>(),
            ["restore_command", "recovery_target_timeline",]
        );
        let transaction = recovery(RecoveryTarget::Transaction((1 << 32) + 7)).settings();
        assert!(transaction.contains(&("recovery_target_xid", "7".to_owned())));
    }
}
