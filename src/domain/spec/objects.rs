//! Validates the roles and databases that a spec declares.

use std::collections::BTreeSet;

use super::ClusterSpec;
use super::validation::ConfigProblem;

/// Maximum length of a PostgreSQL identifier, in bytes (manual, section 4.1.1).
const NAME_BYTES_MAX: usize = 63;

fn name_problem(name: &str) -> Option<&'static str> {
    if name.is_empty() {
        Some("must not be empty")
    } else if name.len() > NAME_BYTES_MAX {
        Some("is longer than 63 bytes")
    } else if name.contains(char::is_control) {
        Some("contains a control character")
    } else {
        None
    }
}

/// Returns the problem, if any, with the name of a role or database to create. `seen` holds the
/// preceding names, to detect duplicates.
fn new_name_problem<'a>(name: &'a str, seen: &mut BTreeSet<&'a str>) -> Option<&'static str> {
    let reserved = name.starts_with("pg_");
    let first = seen.insert(name);
    name_problem(name)
        .or(reserved.then_some("the prefix pg_ is reserved by PostgreSQL"))
        .or((!first).then_some("is listed twice"))
}

/// Appends the problems of the spec's roles and databases.
pub(super) fn check_objects(spec: &ClusterSpec, problems: &mut Vec<ConfigProblem>) {
    let mut refuse = |key: String, value: &str, problem: &str, hint: &str| {
        let value = if value.is_empty() { String::new() } else { format!("{value:?}") };
        problems.push(ConfigProblem::new(key, value, problem, hint));
    };
    let another = "choose another name";
    let mut seen = BTreeSet::new();
    for (i, role) in spec.roles.iter().enumerate() {
        let key = |key: &str| format!("role[#{}].{key}", i + 1);
        let internal = role.name.starts_with("quorate_") || role.name == "postgres";
        let problem = new_name_problem(&role.name, &mut seen);
        if let Some(problem) = problem.or(internal.then_some("is a role that Quorate manages")) {
            refuse(key("name"), &role.name, problem, another);
        }
        for other in &role.in_roles {
            if let Some(problem) = name_problem(other) {
                refuse(key("in_roles"), other, problem, another);
            }
        }
        let Some(path) = &role.password_file else { continue };
        if !path.starts_with('/') || path.contains(char::is_control) {
            let problem = "must be an absolute path";
            refuse(
                key("password_file"),
                path,
                problem,
                "use a full path that exists on every node",
            );
        }
        if !role.login {
            let problem = "has no effect on a role with login = false";
            refuse(key("password_file"), "", problem, "remove password_file, or set login = true");
        }
    }
    let mut seen = BTreeSet::new();
    for (i, database) in spec.databases.iter().enumerate() {
        let key = |key: &str| format!("database[#{}].{key}", i + 1);
        let template = matches!(database.name.as_str(), "template0" | "template1");
        let problem = new_name_problem(&database.name, &mut seen);
        if let Some(problem) = problem.or(template.then_some("is a PostgreSQL template database")) {
            refuse(key("name"), &database.name, problem, another);
        }
        let names = database.extensions.iter().map(|name| ("extensions", name));
        for (field, name) in names.chain(database.owner.iter().map(|name| ("owner", name))) {
            if let Some(problem) = name_problem(name) {
                refuse(key(field), name, problem, another);
            }
        }
    }
}
