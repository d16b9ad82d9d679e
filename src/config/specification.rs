//! Converts cluster specs from and to TOML: a `[[cluster]]` section of a configuration file, the
//! definition of a new cluster, and the document that an operator shows, edits and applies.
//!
//! The domain defines the keys and their rules.

use std::collections::{BTreeMap, BTreeSet};

use quorate_domain::lease::Timing;
use quorate_domain::specification::{
    self, DatabaseSpec, Form, KEYS, RoleSpec, entries, mode_name, problems,
};
use quorate_domain::state::{ClusterSpec, SynchronousMode};
use quorate_types::{ClusterName, MemberName};
use serde::Serialize;
use toml::{Table, Value};

use crate::reader::{Section, kind};
use crate::{Problem, timing};

/// Keys that cannot be changed and so must not appear in a document, each with the reason.
const FIXED: [(&str, &str); 3] = [
    ("name", "is the name of the cluster, which never changes"),
    ("bootstrap_members", "counted before there was data, and never changes"),
    ("timing", "never changes: leases that are held rest on it"),
];

/// Returns all keys that a document may have, and those that are refused with a reason.
pub fn specification_keys() -> impl Iterator<Item = &'static str> {
    let fixed = FIXED.iter().map(|(key, _)| *key);
    KEYS.iter().map(|key| key.name).chain(fixed).chain(["strict"])
}

/// Parses a spec document. `members` are the cluster's current members; defaults and bounds depend
/// on their number.
///
/// # Errors
/// Every problem that was found.
pub fn specification(
    mut table: Table,
    name: &ClusterName,
    members: &BTreeSet<MemberName>,
) -> Result<ClusterSpec, Vec<Problem>> {
    let mut found = Vec::new();
    for (key, why) in FIXED {
        if table.remove(key).is_some() {
            found.push(Problem::new(key, "", why, "remove it from the document"));
        }
    }
    let all = members.iter().map(|m| Value::String(m.to_string())).collect();
    table.insert("bootstrap_members".to_owned(), Value::Array(all));
    named(name, table, Timing::default(), found)
}

/// Parses the definition of a new cluster: the keys of one `[[cluster]]` without its name, and
/// optionally `[timing]`.
///
/// # Errors
/// All problems at once, each with its key and a hint.
pub fn definition(name: &ClusterName, text: &str) -> Result<ClusterSpec, Vec<Problem>> {
    let mut table: Table = text.parse().map_err(|e: toml::de::Error| {
        let problem = e.message().trim().replace('\n', ", ");
        vec![Problem::new("specification", "", problem, "correct the TOML")]
    })?;
    let times = match table.remove("timing") {
        None => Table::new(),
        Some(Value::Table(times)) => times,
        Some(other) => {
            let mend = "write it as a table: [timing]";
            return Err(vec![Problem::new("timing", other, "is no table", mend)]);
        }
    };
    if let Some(given) = table.get("name").filter(|given| given.as_str() != Some(name.as_str())) {
        let mend = "leave it out: the name is given beside the specification";
        return Err(vec![Problem::new("name", given, "is another cluster", mend)]);
    }
    let mut found = Vec::new();
    let times = timing::read_timing(Section::new("timing", times), &mut found);
    named(name, table, times.map_or_else(Timing::default, |(times, _)| times), found)
}

fn named(
    name: &ClusterName,
    mut table: Table,
    timing: Timing,
    mut found: Vec<Problem>,
) -> Result<ClusterSpec, Vec<Problem>> {
    table.insert("name".to_owned(), name.as_str().into());
    match read(Section::new("", table), timing, &mut found) {
        Some((_, spec)) if found.is_empty() => Ok(spec),
        _ => Err(found),
    }
}

/// Reads a `[[cluster]]` section; `None` if it has any problem.
pub(super) fn read(
    mut s: Section,
    timing: Timing,
    found: &mut Vec<Problem>,
) -> Option<(ClusterName, ClusterSpec)> {
    if let Some(name) = s.peek("name").map(str::to_owned) {
        s.rename(format!("cluster[{name}]"));
    }
    let name = s.required("name", "\"main\"");
    let members = bootstrap_members(&mut s);
    let count = members.len();
    let mut spec = ClusterSpec { timing, ..ClusterSpec::of(members.into_iter().collect()) };
    let strict = s.flag("strict", false);
    let mut below = Vec::new();
    for key in KEYS {
        let name = key.name;
        match &key.form {
            Form::Mode => {
                use SynchronousMode::{Async, Priority, Quorum};
                let words = [Quorum, Priority, Async].map(|mode| (mode_name(mode), mode));
                spec.synchronous = s.word(name, &words, spec.synchronous);
                if spec.synchronous == Async {
                    (spec.write_quorum, spec.write_quorum_min) = (0, 0);
                }
            }
            Form::Number { range, set, .. } => {
                let Some(n) = s.number(name, range.clone()) else { continue };
                if strict && name == "write_quorum_min" {
                    let mend =
                        "keep one of them: strict = true means that write_quorum is the least";
                    s.refuse(name, n, "is given beside strict = true", mend);
                }
                set(&mut spec, n);
            }
            Form::Flag { get, set } => {
                let default = get(&spec);
                set(&mut spec, s.flag(name, default));
            }
            Form::Lines { set, example, .. } => set(&mut spec, s.texts(name, example)),
            Form::Parameters => spec.parameters = parameters(s.table(name), &mut below),
            Form::Roles => {
                spec.roles = s.tables(name).into_iter().map(|s| role(s, &mut below)).collect();
            }
            Form::Databases => {
                let databases = s.tables(name).into_iter();
                spec.databases = databases.map(|s| database(s, &mut below)).collect();
            }
        }
    }
    if strict {
        spec.write_quorum_min = spec.write_quorum;
    }
    // If a value could not be read, checking it against others would only add noise.
    let clean = s.is_clean() && below.is_empty();
    let mut judged = if clean { problems(&spec, count) } else { entries(&spec, count) };
    judged.retain(|p| below.iter().all(|b| b.key != s.key(&p.key)));
    let clean = clean && judged.is_empty();
    for p in judged {
        s.refuse(&p.key, p.value, p.problem, p.mend);
    }
    s.finish(found);
    found.append(&mut below);
    // PostgreSQL parameter names are case-insensitive.
    let parameters = std::mem::take(&mut spec.parameters).into_iter();
    spec.parameters = parameters.map(|(name, value)| (name.to_ascii_lowercase(), value)).collect();
    clean.then_some((name?, spec))
}

fn bootstrap_members(s: &mut Section) -> BTreeSet<MemberName> {
    let key = "bootstrap_members";
    let mut members = BTreeSet::new();
    for text in s.texts(key, "[\"a\", \"b\", \"c\"]") {
        match MemberName::new(text) {
            Err(e) => s.refuse(key, format!("{:?}", e.value), e.to_string(), "correct the name"),
            Ok(member) => {
                if !members.insert(member.clone()) {
                    s.refuse(key, member, "is named twice", "keep it once");
                }
            }
        }
    }
    if members.is_empty() && s.is_clean() {
        let mend = "add bootstrap_members = [\"a\", \"b\", \"c\"] with the members that begin";
        s.refuse(key, "", "names no member", mend);
    }
    members
}

/// Reads PostgreSQL parameters, keeping the names as written and each value as unquoted text.
fn parameters(mut s: Section, found: &mut Vec<Problem>) -> BTreeMap<String, String> {
    let mut out = BTreeMap::new();
    for (key, value) in s.rest() {
        let text = match &value {
            Value::String(text) => text.clone(),
            Value::Integer(n) => n.to_string(),
            Value::Float(x) if x.is_finite() => x.to_string(),
            Value::Boolean(b) => if *b { "on" } else { "off" }.to_owned(),
            Value::Table(inner) if !inner.is_empty() => {
                let name = inner.keys().next().map_or("", String::as_str);
                let hint =
                    format!("put a name with a dot in quotes: {:?}", format!("{key}.{name}"));
                s.refuse(&key, "", "is a table, which no setting of PostgreSQL takes", hint);
                continue;
            }
            other => {
                let problem = format!("is {}, which no setting of PostgreSQL takes", kind(other));
                s.refuse(&key, "", problem, format!("write {key} = \"...\""));
                continue;
            }
        };
        out.insert(key, text);
    }
    s.finish(found);
    out
}

fn role(mut s: Section, found: &mut Vec<Problem>) -> RoleSpec {
    let role = RoleSpec {
        name: s.required_text("name", "\"app\"").unwrap_or_default(),
        login: s.flag("login", true),
        in_roles: s.texts("in_roles", "[\"readers\"]"),
        password_file: s.text("password_file", "\"/etc/quorate/app.password\""),
    };
    s.finish(found);
    role
}

fn database(mut s: Section, found: &mut Vec<Problem>) -> DatabaseSpec {
    let database = DatabaseSpec {
        name: s.required_text("name", "\"app\"").unwrap_or_default(),
        owner: s.text("owner", "\"app\""),
        extensions: s.texts("extensions", "[\"pg_stat_statements\"]"),
    };
    s.finish(found);
    database
}

/// Converts a spec to a TOML document with every key that has a value.
pub fn document(spec: &ClusterSpec) -> Table {
    let value = |key: &specification::Key| match &key.form {
        Form::Mode => Some(mode_name(spec.synchronous).into()),
        Form::Number { get, .. } => get(spec).map(|n| i64::try_from(n).unwrap_or(i64::MAX).into()),
        Form::Flag { get, .. } => Some(get(spec).into()),
        Form::Lines { get, .. } => filled(get(spec)),
        Form::Parameters => filled(&spec.parameters),
        Form::Roles => filled(&spec.roles),
        Form::Databases => filled(&spec.databases),
    };
    KEYS.iter().filter_map(|key| Some((key.name.to_owned(), value(key)?))).collect()
}

/// Converts a list or table to TOML, omitting empty fields of its entries; `None` if it is empty
/// itself.
fn filled(value: impl Serialize) -> Option<Value> {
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
