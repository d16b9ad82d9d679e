//! The table of cluster options. It drives reading and writing of configuration files, value
//! validation, and revision diffs.

use std::ops::RangeInclusive;

use quorate_types::ZoneName;

use super::{ClusterSpec, hba};

/// An option of a `[[cluster]]` section.
pub struct SpecOption {
    /// The option's name in stored revisions of the cluster configuration, which never changes.
    /// Messages use [`display_name`].
    pub name: &'static str,
    pub kind: OptionKind,
}

/// Validator for one `pg_hba.conf` or `pg_ident.conf` line. Returns a problem and a hint if the
/// line is malformed.
type CheckLine = fn(&str) -> Option<(&'static str, &'static str)>;

/// Value type of an option, with its accessors in the spec.
pub enum OptionKind {
    /// The synchronous replication mode.
    Mode,
    /// A cluster option whose value is an integer.
    Number {
        /// Range of values that the integer option allows.
        range: RangeInclusive<u64>,
        /// Reads the integer option from a cluster configuration; `None` if unset.
        get: fn(&ClusterSpec) -> Option<u64>,
        /// Sets the integer option in a cluster configuration. The value must be in the allowed
        /// range.
        set: fn(&mut ClusterSpec, u64),
    },
    /// A cluster option whose value is a Boolean.
    Flag { get: fn(&ClusterSpec) -> bool, set: fn(&mut ClusterSpec, bool) },
    /// A cluster option whose value is a keyword or a name.
    Text {
        /// Reads the option; `None` if unset.
        get: fn(&ClusterSpec) -> Option<String>,
        /// Sets the option, or returns what is wrong with the value.
        set: fn(&mut ClusterSpec, &str) -> Result<(), String>,
        /// Example of a valid value other than the default.
        example: &'static str,
    },
    /// Lines of a PostgreSQL configuration file.
    Lines {
        get: fn(&ClusterSpec) -> &Vec<String>,
        set: fn(&mut ClusterSpec, Vec<String>),
        /// Validates one line of the PostgreSQL configuration file.
        check: CheckLine,
        /// Example of a valid value.
        example: &'static str,
    },
    /// The options of `initdb`.
    Initdb,
    /// PostgreSQL parameters.
    Parameters,
    /// The cluster option that lists the PostgreSQL roles to create if missing.
    Roles,
    /// The cluster option that lists the databases to create if missing.
    Databases,
}

macro_rules! number {
    ($key:ident, $range:expr) => {
        SpecOption {
            name: stringify!($key),
            kind: OptionKind::Number {
                range: $range,
                get: |spec| Some(u64::from(spec.$key)),
                // Values in the range always fit.
                set: |spec, n| spec.$key = n.try_into().unwrap_or_default(),
            },
        }
    };
}

macro_rules! lines {
    ($key:ident, $check:path, $example:expr) => {
        SpecOption {
            name: stringify!($key),
            kind: OptionKind::Lines {
                get: |spec| &spec.$key,
                set: |spec, lines| spec.$key = lines,
                check: $check,
                example: $example,
            },
        }
    };
}

const DAY_MS: u64 = 86_400_000;
/// Largest integer that a TOML file can hold.
pub(super) const NUMBER_MAX: u64 = i64::MAX as u64;

/// All cluster options that an operator can change. The synchronous mode comes first because other
/// defaults depend on it.
pub const SPEC_OPTIONS: &[SpecOption] = &[
    SpecOption { name: "synchronous", kind: OptionKind::Mode },
    number!(write_quorum, 0..=100),
    number!(write_quorum_min, 0..=100),
    number!(shrink_after_ms, 1000..=DAY_MS),
    number!(sync_lag_bytes_max, 1 << 20..=NUMBER_MAX),
    SpecOption {
        name: "max_lag_bytes",
        kind: OptionKind::Number {
            range: 0..=NUMBER_MAX,
            get: |spec| spec.max_lag_bytes,
            set: |spec, n| spec.max_lag_bytes = Some(n),
        },
    },
    number!(slot_ttl_ms, 1000..=365 * DAY_MS),
    number!(crash_failovers_max, 0..=1000),
    number!(crash_window_ms, 1000..=DAY_MS),
    SpecOption {
        name: "failsafe",
        kind: OptionKind::Flag { get: |spec| spec.failsafe, set: |spec, on| spec.failsafe = on },
    },
    SpecOption {
        name: "early_takeover",
        kind: OptionKind::Flag {
            get: |spec| spec.early_takeover,
            set: |spec, on| spec.early_takeover = on,
        },
    },
    SpecOption {
        name: "encryption_required",
        kind: OptionKind::Flag {
            get: |spec| spec.encryption_required,
            set: |spec, on| spec.encryption_required = on,
        },
    },
    SpecOption {
        name: "cross_zone_commit",
        kind: OptionKind::Text {
            get: |spec| Some(spec.cross_zone_commit.name().to_owned()),
            set: |spec, text| {
                spec.cross_zone_commit = text.parse().map_err(str::to_owned)?;
                Ok(())
            },
            example: "off",
        },
    },
    SpecOption {
        name: "preferred_zone",
        kind: OptionKind::Text {
            get: |spec| spec.preferred_zone.as_ref().map(ZoneName::to_string),
            set: |spec, text| {
                spec.preferred_zone = Some(ZoneName::new(text).map_err(|e| e.to_string())?);
                Ok(())
            },
            example: "eu-west-1a",
        },
    },
    SpecOption {
        name: "failover_slots",
        kind: OptionKind::Flag {
            get: |spec| spec.failover_slots,
            set: |spec, on| spec.failover_slots = on,
        },
    },
    number!(prewarm_ms, 0..=600_000),
    SpecOption {
        name: "analyze_after_promotion",
        kind: OptionKind::Flag {
            get: |spec| spec.analyze_after_promotion,
            set: |spec, on| spec.analyze_after_promotion = on,
        },
    },
    lines!(hba, hba::check_hba_line, "[\"host all all 10.0.0.0/8 scram-sha-256\"]"),
    lines!(ident, hba::check_ident_line, "[\"map system_user database_user\"]"),
    SpecOption { name: "initdb", kind: OptionKind::Initdb },
    SpecOption { name: "parameters", kind: OptionKind::Parameters },
    SpecOption { name: "role", kind: OptionKind::Roles },
    SpecOption { name: "database", kind: OptionKind::Databases },
];

/// Returns the name to show for the option that revisions and the history store as `stored`.
pub fn display_name(stored: &str) -> &str {
    match stored {
        "early_takeover" => "early_failover",
        other => other,
    }
}
