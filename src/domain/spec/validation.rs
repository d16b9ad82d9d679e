//! Spec validation: one set of rules for all callers.
//!
//! Configuration files, `hactl` and the API check all of them through [`problems`]. `apply`
//! enforces a subset, which may grow only with a new feature level, because nodes of different
//! versions must decide alike.

use std::fmt;

use super::options::{NUMBER_MAX, OptionKind, SPEC_OPTIONS};
use super::{ClusterSpec, OBJECTS_MAX, SPEC_BYTES_MAX, SynchronousMode, objects, settings};
use crate::protocol::zones::CrossZoneCommit;

/// A configuration error or warning, with a hint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigProblem {
    /// Dotted path of the key, such as `timing.ttl_ms` or `member[main/a].address`.
    pub key: String,
    /// The offending configuration value, as given. Empty if there is none, or if it could be a
    /// secret: an unknown key, a connection string, or the options of an hba line.
    pub value: String,
    /// The defect of the configuration value, as a clause without a period.
    pub problem: String,
    /// How to fix the configuration problem, as a clause without a period.
    pub hint: String,
}

impl ConfigProblem {
    /// Creates a problem for `key` with `value`. Control characters in the key are escaped, because
    /// keys are arbitrary text that is printed to terminals.
    pub fn new(
        key: impl Into<String>,
        value: impl fmt::Display,
        problem: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        Self {
            key: escape_control_chars(key.into()),
            value: value.to_string(),
            problem: problem.into(),
            hint: hint.into(),
        }
    }

    /// Formats the problem without the hint.
    pub fn without_hint(&self) -> String {
        let value = if self.value.is_empty() { "" } else { " = " };
        format!("{}{value}{}: {}", self.key, self.value, self.problem)
    }
}

impl fmt::Display for ConfigProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let period = if self.hint.ends_with('?') { "" } else { "." };
        write!(f, "{}. Hint: {}{period}", self.without_hint(), self.hint)
    }
}

fn escape_control_chars(text: String) -> String {
    if !text.contains(char::is_control) {
        return text;
    }
    let escaped = |c: char| match c.is_control() {
        true => c.escape_default().to_string(),
        false => c.to_string(),
    };
    text.chars().map(escaped).collect()
}

/// Where a validation rule is enforced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Enforcement {
    /// The validation rule is enforced by the Raft state machine (`apply`), for every cluster
    /// configuration.
    Always,
    /// The validation rule is enforced by the Raft state machine (`apply`), when an operator
    /// changes the cluster configuration.
    OnChange,
    /// The validation rule is enforced only where operator input is accepted, not by the Raft state
    /// machine.
    OnInput,
}

/// Returns all problems of the spec for a cluster with this many members.
pub fn validate_spec(spec: &ClusterSpec, members: usize) -> Vec<ConfigProblem> {
    let mut all: Vec<_> =
        validate_values(spec, members).into_iter().map(|(_, found)| found).collect();
    all.extend(validate_entries(spec, members));
    all
}

/// Returns a problem that makes the spec invalid for any cluster. Lease safety depends on these
/// rules, so `apply` always checks them again.
pub fn fatal_problem(spec: &ClusterSpec) -> Option<ConfigProblem> {
    let found = validate_values(spec, spec.bootstrap_members.len());
    found
        .into_iter()
        .find(|(enforcement, _)| *enforcement == Enforcement::Always)
        .map(|(_, found)| found)
}

/// Returns a problem that forbids changing a cluster with this many members to this spec.
pub fn change_problem(spec: &ClusterSpec, members: usize) -> Option<ConfigProblem> {
    let found = validate_values(spec, members)
        .into_iter()
        .filter(|(enforcement, _)| *enforcement <= Enforcement::OnChange);
    found
        .min_by_key(|(enforcement, _)| *enforcement)
        .map(|(_, found)| found)
        .or_else(|| storage_problem(spec))
}

/// Returns the problems of parameters, `hba` and `ident` lines, roles and databases.
pub fn validate_entries(spec: &ClusterSpec, members: usize) -> Vec<ConfigProblem> {
    let mut all = Vec::new();
    for key in SPEC_OPTIONS {
        let OptionKind::Lines { get, check, .. } = &key.kind else { continue };
        for (i, line) in get(spec).iter().enumerate() {
            if let Some((problem, hint)) = check(line) {
                // The line is not shown: its options can hold a password.
                let problem = format!("entry {} {problem}", i + 1);
                all.push(ConfigProblem::new(key.name, "", problem, hint));
            }
        }
    }
    let off = |value: &String| ["off", "false", "no", "0"].contains(&&*value.to_ascii_lowercase());
    let mut ssl = spec.parameters.iter().filter(|(name, _)| name.eq_ignore_ascii_case("ssl"));
    if spec.encryption_required && ssl.any(|(_, value)| off(value)) {
        let problem =
            "cannot be combined with parameters.ssl = \"off\", because no standby could connect";
        all.push(ConfigProblem::new(
            "encryption_required",
            true,
            problem,
            "remove parameters.ssl to keep TLS enabled",
        ));
    }
    settings::check_parameters(spec, members, &mut all);
    objects::check_objects(spec, &mut all);
    super::initdb::check_initdb(spec, &mut all);
    all.extend(super::feedback::feedback_problem(spec));
    all
}

/// Minimum `kill_margin_ms`, the time before lease expiry at which the kernel kills PostgreSQL.
/// Measured: 14 to 22 ms from the timer's signal until the last of 201 processes had exited.
pub const KILL_MARGIN_MS_MIN: u64 = 50;

/// Checks the lease timing, numeric options and synchronous mode, separately and in combination.
fn validate_values(spec: &ClusterSpec, members: usize) -> Vec<(Enforcement, ConfigProblem)> {
    let mut all = Vec::new();
    let mut refuse = |enforcement: Enforcement,
                      key: &str,
                      value: &dyn fmt::Display,
                      problem: &str,
                      hint: &str| {
        all.push((enforcement, ConfigProblem::new(key, value, problem, hint)));
    };
    let t = &spec.timing;
    for (key, ms) in [
        ("timing.renew_ms", t.renew_ms),
        ("timing.ttl_ms", t.ttl_ms),
        ("timing.fence_margin_ms", t.fence_margin_ms),
        ("timing.kill_margin_ms", t.kill_margin_ms),
        ("timing.suspect_ms", t.suspect_ms),
    ] {
        if ms == 0 || ms > 86_400_000 {
            let hint = "use a value in this range";
            refuse(Enforcement::Always, key, &ms, "must be between 1 ms and 1 day", hint);
        }
    }
    if !(t.kill_margin_ms < t.fence_margin_ms && t.fence_margin_ms < t.ttl_ms) {
        let problem = "must be greater than kill_margin_ms and less than ttl_ms";
        let hint = "choose values with kill_margin_ms < fence_margin_ms < ttl_ms";
        refuse(Enforcement::Always, "timing.fence_margin_ms", &t.fence_margin_ms, problem, hint);
    }
    if t.kill_margin_ms < KILL_MARGIN_MS_MIN {
        let problem = "leaves too little time to kill PostgreSQL before the lease expires";
        let hint = format!("raise it to {KILL_MARGIN_MS_MIN} or more");
        refuse(Enforcement::Always, "timing.kill_margin_ms", &t.kill_margin_ms, problem, &hint);
    }
    if t.clock_error_ppm >= 500_000 {
        let problem = "must be less than 500000 (a clock drift of 50%)";
        refuse(
            Enforcement::Always,
            "timing.clock_error_ppm",
            &t.clock_error_ppm,
            problem,
            "remove the option to use the default",
        );
    }
    if t.renew_ms.saturating_mul(2) > t.suspect_ms {
        let problem = "is too short for two lease renewals";
        let hint = "raise it to 2 * renew_ms or more";
        refuse(Enforcement::Always, "timing.suspect_ms", &t.suspect_ms, problem, hint);
    }
    let mut named = spec.bootstrap_members.clone();
    named.sort();
    named.dedup();
    if named.is_empty() || named.len() != spec.bootstrap_members.len() {
        let problem = "must list at least one member, without duplicates";
        refuse(
            Enforcement::Always,
            "bootstrap_members",
            &"",
            problem,
            "list each initial member once",
        );
    }
    for key in SPEC_OPTIONS {
        let OptionKind::Number { range, get, .. } = &key.kind else { continue };
        let Some(n) = get(spec).filter(|n| !range.contains(&(*n).min(NUMBER_MAX))) else {
            continue;
        };
        let enforcement = match key.name {
            "shrink_after_ms" => Enforcement::Always,
            "slot_ttl_ms" if n < *range.start() => Enforcement::Always,
            _ => Enforcement::OnInput,
        };
        let problem = match (range.start(), *range.end()) {
            (min, NUMBER_MAX) => format!("must be at least {min}"),
            (min, max) => format!("must be between {min} and {max}"),
        };
        refuse(enforcement, key.name, &n, &problem, "use a value in this range");
    }
    validate_synchronous(spec, members, refuse);
    all
}

/// Checks the synchronous mode against the quorum options and the number of members.
fn validate_synchronous(
    spec: &ClusterSpec,
    members: usize,
    mut refuse: impl FnMut(Enforcement, &str, &dyn fmt::Display, &str, &str),
) {
    let synchronous = spec.synchronous != SynchronousMode::Async;
    let (quorum, floor) = (spec.write_quorum, spec.write_quorum_min);
    let standbys = members.saturating_sub(1);
    if floor > quorum.max(u32::from(synchronous)) {
        let enforcement =
            if floor > quorum.max(1) { Enforcement::Always } else { Enforcement::OnChange };
        let problem = format!("must not exceed write_quorum, which is {quorum}");
        refuse(
            enforcement,
            "write_quorum_min",
            &floor,
            &problem,
            &format!("lower it to {quorum} or less, or raise write_quorum"),
        );
    }
    if synchronous && spec.max_lag_bytes.is_some() {
        let problem = "applies only to synchronous = \"async\"; with synchronous replication a failover \
             loses no commits";
        let hint = "remove max_lag_bytes";
        refuse(Enforcement::OnChange, "max_lag_bytes", &"", problem, hint);
    }
    if synchronous && quorum == 0 {
        let problem = "would acknowledge commits without a standby";
        let hint = "use 1 or more; set synchronous = \"async\" only if a failover may lose commits";
        refuse(Enforcement::OnChange, "write_quorum", &quorum, problem, hint);
    }
    if synchronous && quorum as usize > standbys {
        // A single member then accepts no writes, but `apply` has always allowed that.
        let enforcement = if members > 1 { Enforcement::OnChange } else { Enforcement::OnInput };
        let problem = format!(
            "exceeds the number of standbys ({members} - 1 primary = {standbys}), so no commit \
             would be acknowledged"
        );
        let hint = match standbys {
            0 => "add a member, or set synchronous = \"async\" to run without a standby".to_owned(),
            n => format!("lower it to {n} or less, or add members"),
        };
        refuse(enforcement, "write_quorum", &quorum, &problem, &hint);
    }
    if spec.cross_zone_commit == CrossZoneCommit::Required && (!synchronous || floor == 0) {
        let problem = "needs synchronous replication with a write_quorum_min of 1 or more";
        let hint = "raise write_quorum_min, or use cross_zone_commit = \"auto\"";
        refuse(Enforcement::OnChange, "cross_zone_commit", &"\"required\"", problem, hint);
    }
    if !synchronous && quorum > 0 {
        let problem = "has no effect with synchronous = \"async\"";
        let hint = "remove write_quorum, or set synchronous = \"quorum\"";
        refuse(Enforcement::OnInput, "write_quorum", &quorum, problem, hint);
    }
}

/// Checks that a cluster configuration is within the limits for storing ten revisions in the Raft
/// log. A configuration file may exceed them, because it may have created its cluster before the
/// limits existed.
fn storage_problem(spec: &ClusterSpec) -> Option<ConfigProblem> {
    let bytes = spec.size_bytes();
    if bytes > SPEC_BYTES_MAX {
        let problem = format!("is too large ({bytes} bytes, maximum {SPEC_BYTES_MAX})");
        return Some(ConfigProblem::new(
            "cluster configuration",
            "",
            problem,
            "shorten the parameters or the hba and ident lists",
        ));
    }
    for (key, count) in [("role", spec.roles.len()), ("database", spec.databases.len())] {
        if count > OBJECTS_MAX {
            let problem = format!("has too many entries ({count}, maximum {OBJECTS_MAX})");
            return Some(ConfigProblem::new(key, "", problem, "manage the others with SQL"));
        }
    }
    let texts = spec.hba.iter().chain(&spec.ident);
    let texts = texts.chain(spec.parameters.values()).chain(spec.parameters.keys());
    let broken = texts.into_iter().find(|text| text.contains(['\n', '\r', '\0']))?;
    let shown: String = broken.chars().take_while(|c| !c.is_control()).take(40).collect();
    let problem = "contains a line break";
    Some(ConfigProblem::new(
        format!("{shown:?}"),
        "",
        problem,
        "use one list element per line, and keep each parameter on one line",
    ))
}
