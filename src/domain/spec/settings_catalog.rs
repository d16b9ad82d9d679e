//! Catalog of PostgreSQL settings, and validation of values against it.
//!
//! This module is pure. A running member sends its catalog to the leader, which keeps it in memory.
//! Requested settings are thus checked against the running version, and the catalog never enters
//! the Raft log.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Maximum number of settings in a catalog. PostgreSQL 17 has about 380, and extensions add more.
pub const ENTRIES_MAX: usize = 5000;

/// The settings of one PostgreSQL server, from `pg_settings` (manual, section 54.24).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct SettingsCatalog {
    /// PostgreSQL major version.
    pub major: u32,
    /// Settings by lowercase name.
    pub entries: BTreeMap<String, SettingDefinition>,
}

/// Definition of one setting.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SettingDefinition {
    pub kind: SettingType,
    /// When a change of the PostgreSQL setting takes effect.
    pub context: SettingContext,
    /// If Quorate manages the setting, the reason, as a clause for an error message.
    #[serde(default)]
    pub owned: Option<String>,
}

/// Value type of a setting.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SettingType {
    Bool,
    Text,
    Enum {
        /// Values that the enum setting allows.
        words: Vec<String>,
    },
    Integer {
        /// Minimum value of the setting, in `unit`.
        min: f64,
        /// Maximum value of the setting, in `unit`.
        max: f64,
        /// Unit, such as `8kB` or `ms`; empty for none.
        unit: String,
    },
    Real {
        /// Minimum value of the setting, in `unit`.
        min: f64,
        /// Maximum value of the setting, in `unit`.
        max: f64,
        /// Unit of the setting's value; empty for none.
        unit: String,
    },
}

/// When a change of a setting takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SettingContext {
    /// The setting cannot be changed: it is fixed at build time or by `initdb`.
    Internal,
    /// A change of the setting takes effect when PostgreSQL restarts.
    Restart,
    /// A change of the setting takes effect at a configuration reload, or when a session sets it.
    Reload,
}

impl SettingContext {
    /// Parses a value of `pg_settings.context`.
    pub fn parse(word: &str) -> Self {
        match word {
            "internal" => Self::Internal,
            "postmaster" => Self::Restart,
            _ => Self::Reload,
        }
    }
}

/// Validation error for a setting. Both fields are clauses for an error message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidSetting {
    pub problem: String,
    pub hint: String,
}

fn problem(problem: impl Into<String>, hint: impl Into<String>) -> InvalidSetting {
    InvalidSetting { problem: problem.into(), hint: hint.into() }
}

impl SettingsCatalog {
    /// Validates `value` for the setting `name`. An unknown name with a dot belongs to an extension
    /// that may not be loaded yet. It is accepted here and left for PostgreSQL to check.
    pub fn check(&self, name: &str, value: &str) -> Result<(), InvalidSetting> {
        let lower = name.to_ascii_lowercase();
        let Some(entry) = self.entries.get(&lower) else {
            if let Some(hint) = crate::spec::patroni_equivalent(&lower) {
                return Err(problem("is a Patroni option, not a PostgreSQL parameter", hint));
            }
            if lower.contains('.') {
                return Ok(());
            }
            let hint = match self.nearest(&lower) {
                Some(near) => format!("did you mean {near}?"),
                None => "run `SELECT name FROM pg_settings` to list the parameters".to_owned(),
            };
            return Err(problem(format!("is not a parameter of PostgreSQL {}", self.major), hint));
        };
        // A catalog from an earlier release, which always turned feedback on, may still be cached.
        let is_feedback = name.eq_ignore_ascii_case(super::feedback::HOT_STANDBY_FEEDBACK);
        if let Some(reason) = entry.owned.as_ref().filter(|_| !is_feedback) {
            return Err(problem(
                format!("is managed by Quorate: {reason}"),
                "remove the parameter",
            ));
        }
        if entry.context == SettingContext::Internal {
            return Err(problem(
                "is read-only: it is fixed at build time or by initdb",
                "remove the parameter",
            ));
        }
        check_value(&entry.kind, value)
    }

    /// Whether changing the setting requires a restart; `None` for an unknown setting.
    pub fn needs_restart(&self, name: &str) -> Option<bool> {
        let entry = self.entries.get(&name.to_ascii_lowercase())?;
        Some(entry.context == SettingContext::Restart)
    }

    /// Returns the known setting name most similar to the unknown `name`, if any is close enough to
    /// suggest.
    fn nearest(&self, name: &str) -> Option<&str> {
        let limit = (name.len() / 3).clamp(1, 4);
        let near = |known: &&String| known.len().abs_diff(name.len()) <= limit;
        let scored =
            self.entries.keys().filter(near).map(|known| (edit_distance(name, known), known));
        let best = scored.min().filter(|(edits, _)| *edits <= limit);
        best.map(|(_, known)| known.as_str())
    }
}

fn check_value(kind: &SettingType, value: &str) -> Result<(), InvalidSetting> {
    match kind {
        SettingType::Text => Ok(()),
        SettingType::Bool if parse_bool(value).is_some() => Ok(()),
        SettingType::Bool => Err(problem("requires a Boolean value", "use on or off")),
        SettingType::Enum { words } => {
            let found = words.iter().any(|w| w.eq_ignore_ascii_case(value));
            // Many enums with `on` and `off` accept every Boolean spelling.
            let spelled =
                words.iter().any(|w| w == "on" || w == "off") && parse_bool(value).is_some();
            if found || spelled {
                return Ok(());
            }
            let listed = words.join(", ");
            Err(problem("invalid value", format!("valid values are {listed}")))
        }
        SettingType::Integer { min, max, unit } => {
            let number = parse_with_unit(value, unit, true)?;
            in_range(number.round_ties_even(), *min, *max, unit)
        }
        SettingType::Real { min, max, unit } => {
            in_range(parse_with_unit(value, unit, false)?, *min, *max, unit)
        }
    }
}

fn in_range(number: f64, min: f64, max: f64, unit: &str) -> Result<(), InvalidSetting> {
    if number >= min && number <= max {
        return Ok(());
    }
    let unit = if unit.is_empty() { String::new() } else { format!(" in units of {unit}") };
    let message = format!("{number}{unit} is outside the valid range ({min} to {max})");
    Err(problem(message, format!("use a value from {min} to {max}{unit}")))
}

/// Parses a Boolean: any unambiguous prefix, case-insensitive (PostgreSQL manual, section 20.1.1).
pub fn parse_bool(value: &str) -> Option<bool> {
    let value = value.to_ascii_lowercase();
    let begins = |word: &str, least: usize| value.len() >= least && word.starts_with(&value);
    if value == "1" || value == "on" || begins("true", 1) || begins("yes", 1) {
        return Some(true);
    }
    (value == "0" || begins("off", 2) || begins("false", 1) || begins("no", 1)).then_some(false)
}

const MEMORY_UNITS: [(&str, f64); 5] = [
    ("B", 1.0),
    ("kB", 1024.0),
    ("MB", 1_048_576.0),
    ("GB", 1_073_741_824.0),
    ("TB", 1_099_511_627_776.0),
];
const TIME_UNITS: [(&str, f64); 6] = [
    ("us", 0.001),
    ("ms", 1.0),
    ("s", 1000.0),
    ("min", 60_000.0),
    ("h", 3_600_000.0),
    ("d", 86_400_000.0),
];

/// Parses the value of a setting whose unit is megabytes.
pub(super) fn megabytes(value: &str) -> Option<f64> {
    parse_with_unit(value, "MB", true).ok().map(f64::round_ties_even)
}

/// Parses a number with an optional unit and converts it to the setting's unit (PostgreSQL manual,
/// section 20.1.1).
fn parse_with_unit(value: &str, unit: &str, integer: bool) -> Result<f64, InvalidSetting> {
    let text = value.trim();
    let bad = || problem("is not a number", number_hint(unit));
    let (digits, suffix) = split_number(text, integer);
    let number = parse(digits, integer).ok_or_else(bad)?;
    let suffix = suffix.trim_start();
    if suffix.is_empty() {
        return Ok(number);
    }
    // A setting's unit can have a multiplier: 8kB, 16MB.
    let at = unit.find(|c: char| !c.is_ascii_digit()).unwrap_or(unit.len());
    let (multiplier, base_unit) = unit.split_at(at);
    let multiplier: f64 =
        if multiplier.is_empty() { 1.0 } else { multiplier.parse().unwrap_or(1.0) };
    for table in [&MEMORY_UNITS[..], &TIME_UNITS[..]] {
        let size = |word: &str| table.iter().find(|(u, _)| *u == word).map(|(_, size)| *size);
        if let Some(base_unit) = size(base_unit) {
            let Some(given) = size(suffix) else {
                let units: Vec<_> = table.iter().map(|(u, _)| *u).collect();
                let message = format!("has the invalid unit {suffix:?}");
                let hint = format!("valid units are {} (case-sensitive)", units.join(", "));
                return Err(problem(message, hint));
            };
            return Ok(number * given / (base_unit * multiplier));
        }
    }
    Err(problem(
        format!("has the unit {suffix:?}, but this parameter takes no unit"),
        "remove the unit",
    ))
}

/// Describes the format of a numeric setting in `unit`, for an error hint. It proposes no value,
/// because people paste hints.
fn number_hint(unit: &str) -> &'static str {
    match unit {
        "" => "use a number without a unit",
        _ if unit.ends_with('B') => "use a number with an optional unit (B, kB, MB, GB, TB)",
        _ => "use a number with an optional unit (us, ms, s, min, h, d)",
    }
}

/// Splits a setting's value into its number and its unit suffix.
fn split_number(text: &str, integer: bool) -> (&str, &str) {
    let sign = usize::from(text.starts_with(['-', '+']));
    let hex = integer && text.get(sign..sign + 2).is_some_and(|t| t.eq_ignore_ascii_case("0x"));
    let mut end = sign;
    let mut exponent = false;
    let bytes = text.as_bytes();
    while let Some(&b) = bytes.get(end) {
        let sign_of_exponent = exponent
            && matches!(b, b'+' | b'-')
            && bytes.get(end.wrapping_sub(1)).is_some_and(|e| matches!(e, b'e' | b'E'));
        let takes = if hex {
            b.is_ascii_hexdigit() || (end == sign + 1 && matches!(b, b'x' | b'X'))
        } else if matches!(b, b'e' | b'E') && !exponent && end > sign {
            // An `e` starts an exponent only if digits follow, although no unit starts with one.
            let next = bytes.get(end + 1);
            let digit = |b: Option<&u8>| b.is_some_and(u8::is_ascii_digit);
            exponent = digit(next)
                || (next.is_some_and(|n| matches!(n, b'+' | b'-')) && digit(bytes.get(end + 2)));
            exponent
        } else {
            b.is_ascii_digit() || b == b'.' || sign_of_exponent
        };
        if !takes {
            break;
        }
        end += 1;
    }
    text.split_at(end)
}

fn parse(digits: &str, integer: bool) -> Option<f64> {
    let (sign, plain) = match digits.strip_prefix('-') {
        Some(rest) => (-1.0, rest),
        None => (1.0, digits.strip_prefix('+').unwrap_or(digits)),
    };
    if integer && plain.bytes().all(|b| b.is_ascii_hexdigit() || matches!(b, b'x' | b'X')) {
        let hex = plain.strip_prefix("0x").or_else(|| plain.strip_prefix("0X"));
        if let Some(hex) = hex {
            return i64::from_str_radix(hex, 16).ok().map(|n| sign * n as f64);
        }
        // Octal, as in strtol(3). PostgreSQL would stop parsing at an 8 or 9.
        if plain.len() > 1 && plain.starts_with('0') && plain.bytes().all(|b| b.is_ascii_digit()) {
            return i64::from_str_radix(plain, 8).ok().map(|n| sign * n as f64);
        }
    }
    if !plain.bytes().any(|b| b.is_ascii_digit()) {
        return None;
    }
    plain.parse::<f64>().ok().filter(|n| n.is_finite()).map(|n| sign * n)
}

/// Returns the Levenshtein distance between two names.
pub fn edit_distance(a: &str, b: &str) -> usize {
    let b: Vec<u8> = b.bytes().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.bytes().enumerate() {
        let mut before = i;
        let mut left = i + 1;
        for (at, y) in b.iter().enumerate() {
            let above = row.get(at + 1).copied().unwrap_or(usize::MAX);
            let edit = if x == *y { before } else { 1 + before.min(above).min(left) };
            before = above;
            left = edit;
            if let Some(cell) = row.get_mut(at + 1) {
                *cell = edit;
            }
        }
        if let Some(first) = row.first_mut() {
            *first = i + 1;
        }
    }
    row.last().copied().unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn catalog() -> SettingsCatalog {
        let entry = |kind, context| SettingDefinition { kind, context, owned: None };
        let int = |min, max, unit: &str| SettingType::Integer { min, max, unit: unit.to_owned() };
        let words =
            |list: &[&str]| SettingType::Enum { words: list.iter().map(|w| (*w).into()).collect() };
        let mut entries = BTreeMap::from([
            ("work_mem".into(), entry(int(64.0, 2_147_483_647.0, "kB"), SettingContext::Reload)),
            (
                "shared_buffers".into(),
                entry(int(16.0, 1_073_741_823.0, "8kB"), SettingContext::Restart),
            ),
            ("max_connections".into(), entry(int(1.0, 262_143.0, ""), SettingContext::Restart)),
            (
                "statement_timeout".into(),
                entry(int(0.0, 2_147_483_647.0, "ms"), SettingContext::Reload),
            ),
            ("checkpoint_timeout".into(), entry(int(30.0, 86_400.0, "s"), SettingContext::Reload)),
            (
                "log_statement".into(),
                entry(words(&["none", "ddl", "mod", "all"]), SettingContext::Reload),
            ),
            (
                "wal_compression".into(),
                entry(words(&["pglz", "lz4", "on", "off"]), SettingContext::Reload),
            ),
            ("jit".into(), entry(SettingType::Bool, SettingContext::Reload)),
            ("block_size".into(), entry(int(8192.0, 8192.0, ""), SettingContext::Internal)),
            ("log_line_prefix".into(), entry(SettingType::Text, SettingContext::Reload)),
        ]);
        let cost = SettingType::Real { min: 0.0, max: 1.797e308, unit: String::new() };
        entries.insert("random_page_cost".into(), entry(cost, SettingContext::Reload));
        let delay = SettingType::Real { min: -1.0, max: 100.0, unit: "ms".into() };
        entries.insert("autovacuum_vacuum_cost_delay".into(), entry(delay, SettingContext::Reload));
        let owned = Some("it names the member".to_owned());
        let name =
            SettingDefinition { kind: SettingType::Text, context: SettingContext::Restart, owned };
        entries.insert("cluster_name".into(), name);
        SettingsCatalog { major: 15, entries }
    }

    #[test]
    fn valid_values_are_accepted() {
        let c = catalog();
        for (name, value) in [
            ("work_mem", "64MB"),
            ("work_mem", "64 MB"),
            ("work_mem", "4096"),
            ("Work_Mem", "0x1000"),
            ("work_mem", "0.5GB"),
            ("work_mem", "1e3"),
            ("shared_buffers", "128kB"),
            ("shared_buffers", "8TB".replace('8', "7").as_str()),
            ("statement_timeout", "1.5min"),
            ("statement_timeout", "500us"),
            ("checkpoint_timeout", "1d"),
            ("checkpoint_timeout", "30000ms"),
            ("max_connections", "0144"),
            ("log_statement", "DDL"),
            ("wal_compression", "true"),
            ("jit", "of"),
            ("jit", "y"),
            ("jit", "TRUE"),
            ("random_page_cost", "1.1"),
            ("random_page_cost", "1e1"),
            ("autovacuum_vacuum_cost_delay", "-1"),
            ("autovacuum_vacuum_cost_delay", "2ms"),
            ("log_line_prefix", "%m"),
            ("pg_stat_statements.max", "whatever"),
        ] {
            assert_eq!(c.check(name, value), Ok(()), "{name} = {value}");
        }
    }

    #[test]
    fn invalid_values_are_rejected_with_hint() {
        let c = catalog();
        for (name, value, part) in [
            ("work_men", "4MB", "did you mean work_mem?"),
            ("zzzzzzzzzz", "1", "pg_settings"),
            ("work_mem", "4 mb", "case-sensitive"),
            ("work_mem", "4s", "valid units are B, kB"),
            ("work_mem", "lots", "optional unit (B, kB"),
            ("work_mem", "", "use a number"),
            ("work_mem", "1kB", "from 64"),
            ("shared_buffers", "100TB", "to 1073741823"),
            ("max_connections", "10MB", "remove the unit"),
            ("max_connections", "-1", "from 1"),
            ("checkpoint_timeout", "1s", "from 30"),
            ("statement_timeout", "x", "optional unit (us, ms"),
            ("log_statement", "some", "none, ddl, mod, all"),
            ("jit", "o", "on or off"),
            ("jit", "", "on or off"),
            ("block_size", "8192", "remove the parameter"),
            ("cluster_name", "x", "remove the parameter"),
            ("random_page_cost", "nan", "without a unit"),
            ("postgresql.use_pg_rewind", "true", "always used"),
            ("postgresql.parameters.work_mem", "8MB", "set work_mem without the prefix"),
            ("synchronous_node_count", "2", "set write_quorum"),
        ] {
            let found = c.check(name, value).unwrap_err();
            assert!(found.hint.contains(part), "{name} = {value}: {found:?}");
        }
    }

    #[test]
    fn malformed_values_do_not_panic() {
        let c = catalog();
        for text in ["-", "+", "0x", "e", "1e", "1e+", "..", "1.2.3", "ä", "-ä", "0xä", "1 ä"] {
            for name in c.entries.keys() {
                let _ = c.check(name, text);
            }
        }
        assert_eq!(edit_distance("kitten", "sitting"), 3);
        assert_eq!(edit_distance("", "abc"), 3);
    }
}
