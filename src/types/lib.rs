//! Basic value types shared by all modules: names, epochs, timelines, LSNs, identifiers and
//! timestamps.

#![forbid(unsafe_code)]

pub mod backoff;
pub mod calendar;
pub mod custom_tags;
pub mod disk_space;
pub mod hex;
pub mod lock;
pub mod pg_status;
pub mod plural;
pub mod shell;
pub mod version;

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Returns a duration in milliseconds, saturating at `u64::MAX`.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Error for a string that is not a valid name, LSN or identifier.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{value:?} is not a valid {what}: expected {rule}")]
pub struct ParseError {
    /// The expected kind of value, such as "member name".
    pub what: &'static str,
    pub value: String,
    /// The rule that the value violates.
    pub rule: &'static str,
}

/// Maximum length of any name, in bytes. A member's name becomes part of a slot name, and
/// PostgreSQL truncates identifiers at 63 bytes.
pub const NAME_BYTES_MAX: usize = 40;

const NAME_RULE: &str = "1 to 40 characters from a-z, 0-9, '_' and '-', starting with a letter";

fn check_name(what: &'static str, value: &str) -> Result<(), ParseError> {
    let ok = !value.is_empty()
        && value.len() <= NAME_BYTES_MAX
        && value.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-'))
        && value.as_bytes()[0].is_ascii_lowercase();
    if ok { Ok(()) } else { Err(ParseError { what, value: value.to_owned(), rule: NAME_RULE }) }
}

macro_rules! name_type {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        // Clones share the string, because applying a Raft log entry clones the names of all
        // clusters.
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(std::sync::Arc<str>);

        impl $name {
            /// Validates `value` as a name.
            pub fn new(value: impl Into<String>) -> Result<Self, ParseError> {
                let value = value.into();
                check_name($what, &value)?;
                Ok(Self(value.into()))
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl FromStr for $name {
            type Err = ParseError;
            fn from_str(s: &str) -> Result<Self, Self::Err> {
                Self::new(s)
            }
        }

        impl Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
                s.serialize_str(&self.0)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                let s = String::deserialize(d)?;
                Self::new(s).map_err(serde::de::Error::custom)
            }
        }
    };
}

name_type!(
    /// Name of a cluster: one PostgreSQL primary with its standbys.
    ClusterName,
    "cluster name"
);
name_type!(
    /// Name of a member: one PostgreSQL instance of a cluster. Unique within its cluster.
    MemberName,
    "member name"
);
name_type!(
    /// Name of a node: one host that runs `hanode`.
    NodeName,
    "node name"
);

name_type!(
    /// Name of a zone: a set of nodes that can fail together, such as an availability zone.
    ZoneName,
    "zone name"
);
name_type!(
    /// Name of a control plane.
    ControlPlaneName,
    "control plane name"
);
name_type!(
    /// Name of an API token, which identifies a caller of the API.
    KeyName,
    "API token name"
);

impl MemberName {
    /// Name of this member's physical replication slot on every other member. Slot names allow only
    /// `a-z0-9_` (PostgreSQL manual, section 27.2.6), so `-` becomes `_`.
    pub fn slot_name(&self) -> String {
        format!("quorate_{}", self.0.replace('-', "_"))
    }

    /// Joins names with commas.
    pub fn list(names: &[Self]) -> String {
        names.iter().map(Self::as_str).collect::<Vec<_>>().join(", ")
    }
}

/// Per-member options set by the operator.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tags {
    /// The member is never promoted automatically and never counts in a quorum.
    #[serde(default)]
    pub nofailover: bool,
    /// The member is never a synchronous standby. It can still be promoted.
    #[serde(default)]
    pub nosync: bool,
    /// The member is excluded from read load balancing.
    #[serde(default)]
    pub noloadbalance: bool,
    /// New standbys are cloned from this member instead of the primary, while this member is a
    /// standby.
    #[serde(default)]
    pub clonefrom: bool,
    /// Upstream for cascading replication. Used instead of the primary while the upstream is a
    /// standby.
    #[serde(default)]
    pub replicatefrom: Option<MemberName>,
    /// WAL apply delay in milliseconds, or 0 for none. A delayed member is never promoted.
    #[serde(default)]
    pub delay_ms: u64,
    /// Free-form tags, which health checks can match.
    #[serde(default, skip_serializing_if = "custom_tags::CustomTags::is_empty")]
    pub custom: custom_tags::CustomTags,
}

impl Tags {
    /// Checks whether the member may be promoted. A delayed standby would hold up a failover.
    pub fn is_promotable(&self) -> bool {
        !self.nofailover && self.delay_ms == 0
    }

    /// Checks whether commits of `primary` may wait for this member. It must be promotable, because
    /// members of the write quorum are also failover candidates. It must stream directly from the
    /// primary, which has to see its acknowledgments.
    pub fn may_acknowledge(&self, primary: &MemberName) -> bool {
        let follows = self.replicatefrom.as_ref().is_none_or(|from| from == primary);
        self.is_promotable() && !self.nosync && follows
    }
}

/// ID of a controller in the Raft group. Never reused for another store.
pub type NodeId = u64;

/// The number of one primary's term, used as a fencing token. It increases by one each time a
/// member is given the right to be primary, and equals the ID of the timeline that this primary
/// writes. It is unrelated to the Raft term.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Epoch(pub u64);

impl Epoch {
    pub fn next(self) -> Epoch {
        Epoch(self.0 + 1)
    }

    /// Returns the timeline that this epoch writes, which has the same number.
    pub fn timeline(self) -> Timeline {
        Timeline(u32::try_from(self.0).unwrap_or(u32::MAX))
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// A PostgreSQL timeline ID (PostgreSQL manual, section 26.3.5).
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Timeline(pub u32);

impl Timeline {
    /// Returns the epoch that wrote this timeline.
    pub fn epoch(self) -> Epoch {
        Epoch(u64::from(self.0))
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// Log sequence number: a byte position in the WAL (PostgreSQL manual, section 8.20).
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(pub u64);

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{:X}/{:X}", self.0 >> 32, self.0 & 0xFFFF_FFFF))
    }
}

impl fmt::Debug for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl FromStr for Lsn {
    type Err = ParseError;
    fn from_str(s: &str) -> Result<Self, Self::Err> {
        let error = || ParseError {
            what: "LSN",
            value: s.to_owned(),
            rule: "two hexadecimal numbers of at most 8 digits, separated by '/'",
        };
        let (hi, lo) = s.split_once('/').ok_or_else(error)?;
        let part = |p: &str| {
            if p.is_empty() || p.len() > 8 || !p.bytes().all(|b| b.is_ascii_hexdigit()) {
                return Err(error());
            }
            u64::from_str_radix(p, 16).map_err(|_| error())
        };
        Ok(Lsn(part(hi)? << 32 | part(lo)?))
    }
}

impl Serialize for Lsn {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Lsn {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        String::deserialize(d)?.parse().map_err(serde::de::Error::custom)
    }
}

/// PostgreSQL's system identifier, generated by `initdb`. Data directories with different
/// identifiers never belong to the same cluster. Always serialized as a string, because it exceeds
/// 2^53.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SystemId(pub u64);

impl fmt::Display for SystemId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl Serialize for SystemId {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for SystemId {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let s = String::deserialize(d)?;
        s.parse().map(SystemId).map_err(serde::de::Error::custom)
    }
}

/// ID of one run of a member's guard, and thus of one PostgreSQL process tree: 32 random
/// hexadecimal digits, generated when the guard starts. A lease belongs to a (member, guard) pair.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct GuardId(String);

impl GuardId {
    /// Parses 32 lowercase hexadecimal digits.
    pub fn new(value: impl Into<String>) -> Result<Self, ParseError> {
        let value = value.into();
        if value.len() == 32 && value.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')) {
            Ok(Self(value))
        } else {
            Err(ParseError { what: "guard ID", value, rule: "32 lowercase hexadecimal digits" })
        }
    }

    /// Creates a guard ID from 16 random bytes, as hexadecimal digits.
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(hex::encode(bytes))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for GuardId {
    type Error = ParseError;
    fn try_from(value: String) -> Result<Self, Self::Error> {
        Self::new(value)
    }
}

impl From<GuardId> for String {
    fn from(value: GuardId) -> Self {
        value.0
    }
}

impl fmt::Display for GuardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for GuardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "guard {}", &self.0[..8])
    }
}

/// A `CLOCK_BOOTTIME` reading, in nanoseconds since boot. The clock includes suspend and never
/// jumps. A reading is meaningless on another machine, so never send it over the network or store
/// it in the Raft log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BootTime(u64);

impl BootTime {
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Adds `d`, saturating on overflow.
    pub fn plus(self, d: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(d.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    pub fn since(self, earlier: BootTime) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Returns the time remaining from `now` until this instant, or zero if it has passed.
    pub fn remaining_from(self, now: BootTime) -> Duration {
        self.since(now)
    }
}

/// Wall-clock time in milliseconds since the Unix epoch. For display only: no decision depends on
/// it.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct WallMillis(pub u64);

/// A client's open transaction, for display.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenTransaction {
    pub user: String,
    /// The client's `application_name`.
    #[serde(default)]
    pub application: String,
    /// The client's address. Empty for a local connection.
    #[serde(default)]
    pub address: String,
    /// When the transaction began, by the clock of the member's node.
    pub began: WallMillis,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_validated() {
        for good in ["a", "node-1", "pg_main", "a23456789012345678901234567890123456789"] {
            assert!(MemberName::new(good).is_ok(), "{good}");
        }
        for bad in ["", "1a", "-a", "A", "a b", "a'b", "a/b", "ä", &"a".repeat(41)] {
            assert!(MemberName::new(bad).is_err(), "{bad}");
            let json = serde_json::to_string(bad).unwrap();
            assert!(serde_json::from_str::<MemberName>(&json).is_err(), "{bad}");
        }
    }

    #[test]
    fn lsn_round_trips() {
        for (text, value) in [("0/0", 0), ("0/3000148", 0x0300_0148), ("1A/F", 0x1A_0000_000F)] {
            let lsn: Lsn = text.parse().unwrap();
            assert_eq!(lsn, Lsn(value));
            assert_eq!(lsn.to_string(), text);
        }
        for bad in ["", "0", "/", "0/", "x/0", "0/0/0", "123456789/0", "+1/0"] {
            assert!(bad.parse::<Lsn>().is_err(), "{bad}");
        }
    }

    #[test]
    fn boot_time_never_goes_negative() {
        let a = BootTime::from_nanos(5);
        let b = a.plus(Duration::from_nanos(7));
        assert_eq!(b.since(a), Duration::from_nanos(7));
        assert_eq!(a.since(b), Duration::ZERO);
        assert_eq!(
            BootTime::from_nanos(u64::MAX).plus(Duration::from_secs(1)).as_nanos(),
            u64::MAX
        );
    }
}
