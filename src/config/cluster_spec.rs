//! Converts cluster specs from and to TOML: a `[[cluster]]` section of a configuration file, the
//! definition of a new cluster, and the document that an operator shows, edits and applies.
//!
//! The domain defines the keys and their rules.

pub(crate) mod initdb;
pub(crate) mod sizing;

use std::collections::{BTreeMap, BTreeSet};

use quorate_domain::protocol::lease::LeaseTiming;
use quorate_domain::spec::sizing::HostSize;
use quorate_domain::spec::{
    self, DatabaseSpec, NewClusterOptions, OptionKind, RoleSpec, SPEC_OPTIONS, mode_name,
    validate_entries, validate_spec,
};
use quorate_domain::state::{ClusterSpec, SynchronousMode};
use quorate_types::{ClusterName, MemberName};
use serde::Serialize;
use toml::{Table, Value};

use crate::ConfigProblem;
use crate::control_plane::timing;
use crate::options::renamed_cluster_options;
use crate::parse::section::{Section, describe_type};

/// Cluster options that cannot be changed and so must not appear in an edited cluster
/// configuration, each with the reason.
const IMMUTABLE_KEYS: [(&str, &str); 2] = [
    ("name", "a cluster cannot be renamed"),
    ("bootstrap_members", "cannot be changed after the cluster is created"),
];

/// Returns all option names that the cluster configuration parser recognizes, including those that
/// it rejects with a specific reason.
pub fn spec_keys() -> impl Iterator<Item = &'static str> {
    let fixed = IMMUTABLE_KEYS.iter().map(|(key, _)| *key);
    SPEC_OPTIONS
        .iter()
        .map(|key| standard_spec_key(key.name))
        .chain(fixed)
        .chain(["sizing", "strict", "timing"])
}

/// Returns the standard name of the cluster option `key`, which may be a former name.
pub fn standard_spec_key(key: &str) -> &str {
    renamed_cluster_options().find(|(_, former)| *former == key).map_or(key, |(name, _)| name)
}

/// Renames the options of a cluster configuration document to their former names, which programs
/// and earlier releases expect. An option set under both names is left for the parser to reject.
pub fn with_former_spec_keys(mut document: Table) -> Table {
    for (name, former) in renamed_cluster_options() {
        if !document.contains_key(former)
            && let Some(value) = document.remove(name)
        {
            document.insert(former.to_owned(), value);
        }
    }
    document
}

/// Rewrites a cluster definition so that a controller of an earlier release can parse it. Invalid
/// TOML is returned unchanged, for the controller to report.
pub fn definition_with_former_keys(text: &str) -> String {
    let rewritten = text.parse::<Table>().ok().and_then(|table| {
        let renamed = with_former_spec_keys(table.clone());
        toml::to_string(&renamed).ok().filter(|_| renamed != table)
    });
    rewritten.unwrap_or_else(|| text.to_owned())
}

/// Parses a spec document. `members` are the cluster's current members; defaults and bounds depend
/// on their number. A `[timing]` section is checked and then left out, because it has a meaning
/// only as a change to the current timing: see [`crate::parse_timing_update`].
///
/// # Errors
/// Every problem that was found.
pub fn parse_spec_document(
    mut table: Table,
    name: &ClusterName,
    members: &BTreeSet<MemberName>,
) -> Result<ClusterSpec, Vec<ConfigProblem>> {
    let mut found = Vec::new();
    for (key, reason) in IMMUTABLE_KEYS {
        if table.remove(key).is_some() {
            found.push(ConfigProblem::new(
                key,
                "",
                reason,
                "remove it from the cluster configuration",
            ));
        }
    }
    if let Some(Err(problems)) = table.remove("timing").map(crate::parse_timing_update) {
        found.extend(problems);
    }
    let all = members.iter().map(|m| Value::String(m.to_string())).collect();
    table.insert("bootstrap_members".to_owned(), Value::Array(all));
    // Only a new cluster gets failsafe without asking for it.
    table.entry("failsafe").or_insert(Value::Boolean(false));
    read_named(name, table, LeaseTiming::default(), found)
}

/// Parses the definition of a new cluster: the keys of one `[[cluster]]` without its name, and
/// optionally `[timing]`.
///
/// # Errors
/// All problems at once, each with its key and a hint.
pub fn parse_cluster_definition(
    name: &ClusterName,
    text: &str,
) -> Result<ClusterSpec, Vec<ConfigProblem>> {
    let mut table: Table = text.parse().map_err(|e: toml::de::Error| {
        let problem = e.message().trim().replace('\n', ", ");
        vec![ConfigProblem::new("cluster configuration", "", problem, "check the TOML syntax")]
    })?;
    let timing_values = match table.remove("timing") {
        None => Table::new(),
        Some(Value::Table(timing_values)) => timing_values,
        Some(other) => {
            let hint = "write it as a [timing] section";
            return Err(vec![ConfigProblem::new("timing", other, "must be a table", hint)]);
        }
    };
    if let Some(given) = table.get("name").filter(|given| given.as_str() != Some(name.as_str())) {
        let hint = "remove the option; the cluster name is a command-line argument";
        return Err(vec![ConfigProblem::new(
            "name",
            given,
            "differs from the name of the cluster to create",
            hint,
        )]);
    }
    let mut found = Vec::new();
    let timing_values = timing::read_timing(Section::new("timing", timing_values), &mut found);
    read_named(
        name,
        table,
        timing_values.map_or_else(LeaseTiming::default, |(timing_values, _)| timing_values),
        found,
    )
}

fn read_named(
    name: &ClusterName,
    mut table: Table,
    timing: LeaseTiming,
    mut found: Vec<ConfigProblem>,
) -> Result<ClusterSpec, Vec<ConfigProblem>> {
    table.insert("name".to_owned(), name.as_str().into());
    match read(Section::new("", table), timing, &mut found) {
        Some((_, spec, _)) if found.is_empty() => Ok(spec),
        _ => Err(found),
    }
}

/// Reads a `[[cluster]]` section; `None` if it has any problem.
pub(super) fn read(
    mut s: Section,
    timing: LeaseTiming,
    found: &mut Vec<ConfigProblem>,
) -> Option<(ClusterName, ClusterSpec, Option<HostSize>)> {
    if let Some(name) = s.peek("name").map(str::to_owned) {
        s.rename(format!("cluster[{name}]"));
    }
    let name = s.required("name", "\"main\"");
    let members = read_bootstrap_members(&mut s);
    let count = members.len();
    let mut spec = ClusterSpec { timing, ..ClusterSpec::new(members.into_iter().collect()) };
    spec.failsafe = NewClusterOptions::for_members(count).failsafe;
    let strict = s.flag("strict", false);
    let mut nested_problems = Vec::new();
    let size = sizing::read(s.table("sizing"), &mut nested_problems);
    for key in SPEC_OPTIONS {
        let name = standard_spec_key(key.name);
        match &key.kind {
            OptionKind::Mode => {
                use SynchronousMode::{Async, Priority, Quorum};
                let words = [Quorum, Priority, Async].map(|mode| (mode_name(mode), mode));
                spec.synchronous = s.choice(name, &words, spec.synchronous);
                if spec.synchronous == Async {
                    (spec.write_quorum, spec.write_quorum_min) = (0, 0);
                }
            }
            OptionKind::Number { range, set, .. } => {
                let Some(n) = s.number(name, range.clone()) else { continue };
                if strict && name == "write_quorum_min" {
                    let hint =
                        "remove one of them; strict = true sets write_quorum_min to write_quorum";
                    s.refuse(name, n, "cannot be combined with strict = true", hint);
                }
                set(&mut spec, n);
            }
            OptionKind::Flag { get, set } => {
                let default = get(&spec);
                set(&mut spec, s.flag(name, default));
            }
            OptionKind::Text { set, example, .. } => {
                let example = format!("{example:?}");
                let Some(text) = s.text(name, &example) else { continue };
                if let Err(problem) = set(&mut spec, &text) {
                    let hint = format!("use a value such as {example}, or remove the option");
                    s.refuse(name, format!("{text:?}"), problem, hint);
                }
            }
            OptionKind::Lines { set, example, .. } => set(&mut spec, s.texts(name, example)),
            OptionKind::Initdb => spec.initdb = initdb::read(s.table(name), &mut nested_problems),
            OptionKind::Parameters => {
                spec.parameters = read_parameters(s.table(name), &mut nested_problems)
            }
            OptionKind::Roles => {
                spec.roles = s
                    .tables(name)
                    .into_iter()
                    .map(|s| read_role(s, &mut nested_problems))
                    .collect();
            }
            OptionKind::Databases => {
                let databases = s.tables(name).into_iter();
                spec.databases =
                    databases.map(|s| read_database(s, &mut nested_problems)).collect();
            }
        }
    }
    if strict {
        spec.write_quorum_min = spec.write_quorum;
    }
    // If a value could not be read, checking it against others would only add noise.
    let clean = s.is_clean() && nested_problems.is_empty();
    let mut violations =
        if clean { validate_spec(&spec, count) } else { validate_entries(&spec, count) };
    violations.retain(|p| nested_problems.iter().all(|b| b.key != s.key(&p.key)));
    let clean = clean && violations.is_empty();
    for p in violations {
        s.refuse(&p.key, p.value, p.problem, p.hint);
    }
    s.finish(found);
    found.append(&mut nested_problems);
    // PostgreSQL parameter names are case-insensitive.
    let parameters = std::mem::take(&mut spec.parameters).into_iter();
    spec.parameters = parameters.map(|(name, value)| (name.to_ascii_lowercase(), value)).collect();
    if let Some(size) = size {
        sizing::add_parameters(size, &mut spec);
    }
    clean.then_some((name?, spec, size))
}

fn read_bootstrap_members(s: &mut Section) -> BTreeSet<MemberName> {
    let key = "bootstrap_members";
    let mut members = BTreeSet::new();
    for text in s.texts(key, "[\"a\", \"b\", \"c\"]") {
        match MemberName::new(text) {
            Err(e) => {
                s.refuse(key, format!("{:?}", e.value), e.to_string(), "correct the member name")
            }
            Ok(member) => {
                if !members.insert(member.clone()) {
                    s.refuse(key, member, "is listed twice", "remove the duplicate");
                }
            }
        }
    }
    if members.is_empty() && s.is_clean() {
        let hint = "list the names of the cluster's initial members";
        s.refuse(key, "", "must list at least one member", hint);
    }
    members
}

/// Reads PostgreSQL parameters, keeping the names as written and each value as unquoted text.
fn read_parameters(mut s: Section, found: &mut Vec<ConfigProblem>) -> BTreeMap<String, String> {
    let mut out = BTreeMap::new();
    for (key, value) in s.take_remaining() {
        let text = match &value {
            Value::String(text) => text.clone(),
            Value::Integer(n) => n.to_string(),
            Value::Float(x) if x.is_finite() => x.to_string(),
            Value::Boolean(b) => if *b { "on" } else { "off" }.to_owned(),
            Value::Table(inner) if !inner.is_empty() => {
                let name = inner.keys().next().map_or("", String::as_str);
                let hint = format!(
                    "quote a parameter name that contains a dot: {:?}",
                    format!("{key}.{name}")
                );
                s.refuse(&key, "", "a PostgreSQL parameter cannot be a table", hint);
                continue;
            }
            other => {
                let problem = format!("a PostgreSQL parameter cannot be {}", describe_type(other));
                s.refuse(
                    &key,
                    "",
                    problem,
                    format!("write the value as one string: {key} = \"...\""),
                );
                continue;
            }
        };
        out.insert(key, text);
    }
    s.finish(found);
    out
}

fn read_role(mut s: Section, found: &mut Vec<ConfigProblem>) -> RoleSpec {
    let role = RoleSpec {
        name: s.required_text("name", "\"app\"").unwrap_or_default(),
        login: s.flag("login", true),
        in_roles: s.texts("in_roles", "[\"readers\"]"),
        password_file: s.text("password_file", "\"/etc/quorate/app.password\""),
    };
    s.finish(found);
    role
}

fn read_database(mut s: Section, found: &mut Vec<ConfigProblem>) -> DatabaseSpec {
    let database = DatabaseSpec {
        name: s.required_text("name", "\"app\"").unwrap_or_default(),
        owner: s.text("owner", "\"app\""),
        extensions: s.texts("extensions", "[\"pg_stat_statements\"]"),
    };
    s.finish(found);
    database
}

/// Converts a cluster configuration to a TOML document with every key that has a value.
pub fn spec_to_document(spec: &ClusterSpec) -> Table {
    let value = |key: &spec::SpecOption| match &key.kind {
        OptionKind::Mode => Some(mode_name(spec.synchronous).into()),
        OptionKind::Number { get, .. } => {
            get(spec).map(|n| i64::try_from(n).unwrap_or(i64::MAX).into())
        }
        OptionKind::Flag { get, .. } => Some(get(spec).into()),
        OptionKind::Text { get, .. } => get(spec).map(Value::from),
        OptionKind::Lines { get, .. } => non_empty_toml(get(spec)),
        OptionKind::Initdb => non_empty_toml(initdb::initdb_to_table(&spec.initdb)),
        OptionKind::Parameters => non_empty_toml(&spec.parameters),
        OptionKind::Roles => non_empty_toml(&spec.roles),
        OptionKind::Databases => non_empty_toml(&spec.databases),
    };
    let entry =
        |key: &spec::SpecOption| Some((standard_spec_key(key.name).to_owned(), value(key)?));
    SPEC_OPTIONS.iter().filter_map(entry).collect()
}

/// Converts a list or table to TOML, omitting empty fields of its entries; `None` if it is empty
/// itself.
fn non_empty_toml(value: impl Serialize) -> Option<Value> {
    let empty = |value: &Value| match value {
        Value::Array(items) => items.is_empty(),
        Value::Table(items) => items.is_empty(),
        _ => false,
    };
    let mut value = Value::try_from(value).ok()?;
    for table in value.as_array_mut().into_iter().flatten().filter_map(Value::as_table_mut) {
        table.retain(|_, value| !empty(value));
    }
    (!empty(&value)).then_some(value)
}

#[cfg(test)]
mod tests;
