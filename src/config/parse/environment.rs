//! Replaces `${env:NAME}` and `${env:NAME:-DEFAULT}` in the values of a configuration file.
//!
//! This works on parsed TOML, so a variable can never add an option. A plain `${NAME}` is left to
//! the shell that runs commands such as `backup.command`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::Path;

use quorate_host::fs;
use toml::{Table, Value};

use crate::ConfigProblem;
use crate::options::{SECTIONS, Type};

const OPENING: &str = "${env:";

type Lookup<'a> = &'a dyn Fn(&str) -> Option<OsString>;

#[derive(Debug, thiserror::Error)]
enum ReferenceError {
    #[error("has an invalid reference to an environment variable")]
    Syntax,
    #[error("environment variable {0} is not set, or is empty")]
    Unset(String),
    #[error("environment variable {0} is not valid UTF-8")]
    Encoding(String),
}

impl ReferenceError {
    fn hint(&self) -> String {
        match self {
            Self::Syntax => {
                "write ${env:NAME} or ${env:NAME:-DEFAULT}; $${env: stands for the text itself"
                    .into()
            }
            Self::Unset(name) => format!("set it, or give a default: ${{env:{name}:-DEFAULT}}"),
            Self::Encoding(_) => "correct its value".into(),
        }
    }
}

/// Checks whether the text of a configuration file may refer to environment variables.
pub fn refers_to_environment(text: &str) -> bool {
    text.contains(OPENING)
}

/// Reads a file of `NAME=VALUE` lines, which need not exist.
pub(crate) fn read_variables(file: &Path) -> Result<BTreeMap<String, String>, crate::Error> {
    let failed = |source| crate::Error::Read { file: file.to_owned(), source };
    let text = match fs::read_own_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        read => read.map_err(failed)?,
    };
    let mut variables = BTreeMap::new();
    for (line, number) in text.trim_start_matches('\u{feff}').lines().map(str::trim).zip(1..) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let pair = line.split_once('=').map(|(name, value)| (name.trim(), value.trim()));
        let Some((name, value)) = pair.filter(|(name, _)| is_name(name)) else {
            let problem =
                ConfigProblem::new(format!("line {number}"), "", "is invalid", "write NAME=VALUE");
            return Err(crate::Error::Invalid { file: file.to_owned(), problems: vec![problem] });
        };
        let unquoted = ['"', '\''].into_iter().find_map(|q| value.strip_prefix(q)?.strip_suffix(q));
        variables.insert(name.to_owned(), unquoted.unwrap_or(value).to_owned());
    }
    Ok(variables)
}

fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

/// Keeps an expanded value from being expanded again when it is written to another file.
pub(crate) fn escape(value: &mut Value) {
    match value {
        Value::Table(table) => table.iter_mut().for_each(|(_, value)| escape(value)),
        Value::Array(items) => items.iter_mut().for_each(escape),
        Value::String(text) => *text = text.replace(OPENING, "$${env:"),
        _ => {}
    }
}

/// Expands all references in `table`, and returns the problems.
pub(crate) fn expand(table: &mut Table, lookup: Lookup<'_>) -> Vec<ConfigProblem> {
    let mut expansion = Expansion { lookup, problems: Vec::new() };
    expansion.table(table, "");
    expansion.problems
}

struct Expansion<'a> {
    lookup: Lookup<'a>,
    problems: Vec<ConfigProblem>,
}

impl Expansion<'_> {
    fn table(&mut self, table: &mut Table, section: &str) {
        table.retain(|key, value| {
            let path = if section.is_empty() { key.to_owned() } else { format!("{section}.{key}") };
            self.value(value, &path, option_type(section, key))
        });
    }

    /// Returns `false` if the value expands to nothing, which counts as not set.
    fn value(&mut self, value: &mut Value, path: &str, kind: Option<Type>) -> bool {
        match value {
            Value::Table(table) => self.table(table, path),
            Value::Array(items) => items.retain_mut(|item| self.value(item, path, None)),
            Value::String(text) if text.contains(OPENING) => match self.text(text) {
                Ok(text) if text.is_empty() => return false,
                Ok(text) => *value = convert(text, kind),
                // The value is not shown, because it may contain a password.
                Err(e) => self.problems.push(ConfigProblem::new(path, "", e.to_string(), e.hint())),
            },
            _ => {}
        }
        true
    }

    fn text(&self, mut rest: &str) -> Result<String, ReferenceError> {
        let mut out = String::new();
        while let Some((before, after)) = rest.split_once(OPENING) {
            if let Some(before) = before.strip_suffix('$') {
                out.extend([before, OPENING]);
                rest = after;
                continue;
            }
            let (reference, after) = after.split_once('}').ok_or(ReferenceError::Syntax)?;
            out.extend([before, &self.variable(reference)?]);
            rest = after;
        }
        Ok(out + rest)
    }

    fn variable(&self, reference: &str) -> Result<String, ReferenceError> {
        let (name, default) =
            reference.split_once(":-").map_or((reference, None), |(name, d)| (name, Some(d)));
        if !is_name(name) || reference.contains("${") {
            return Err(ReferenceError::Syntax);
        }
        match (self.lookup)(name).filter(|value| !value.is_empty()) {
            Some(value) => value.into_string().map_err(|_| ReferenceError::Encoding(name.into())),
            None => default.map(str::to_owned).ok_or_else(|| ReferenceError::Unset(name.into())),
        }
    }
}

fn option_type(section: &str, key: &str) -> Option<Type> {
    let section = match section {
        "member.hooks" => "hooks",
        "backup.site" => "backup.repository",
        other => other,
    };
    let mut options = SECTIONS.iter().filter(|s| s.path == section).flat_map(|s| s.options);
    options.find(|option| option.name == key || option.former == Some(key)).map(|o| o.kind)
}

/// Converts expanded text to its option's type. Other text stays a string, which the option's own
/// validation accepts or reports.
fn convert(text: String, kind: Option<Type>) -> Value {
    let converted = match kind {
        Some(Type::Boolean) => text.parse().ok().map(Value::Boolean),
        Some(Type::Integer | Type::Duration | Type::Size) => text.parse().ok().map(Value::Integer),
        Some(Type::List) => Some(text.split(',').map(str::trim).collect::<Vec<_>>().into()),
        _ => None,
    };
    converted.unwrap_or(Value::String(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded(text: &str) -> Result<Table, Vec<String>> {
        let variables = [("N", "2"), ("EMPTY", ""), ("TOML", "a\"\nb = \"${env:N}")];
        let lookup = |name: &str| variables.iter().find(|v| v.0 == name).map(|v| v.1.into());
        let mut table = text.parse().unwrap();
        let problems: Vec<_> = expand(&mut table, &lookup).iter().map(|p| p.to_string()).collect();
        if problems.is_empty() { Ok(table) } else { Err(problems) }
    }

    #[test]
    fn values_get_the_type_of_their_option() {
        for (written, meant) in [
            ("raft.node_id = '${env:N}'", "raft.node_id = 2"),
            ("node.name = '${env:N}'", "node.name = '2'"),
            ("node.advertise = 'n${env:N}:${env:PORT:-7400}'", "node.advertise = 'n2:7400'"),
            ("node.roles = '${env:EMPTY:-agent, proxy}'", "node.roles = ['agent', 'proxy']"),
            ("node.roles = ['agent', '${env:MORE:-}']", "node.roles = ['agent']"),
            ("timing.ttl_ms = '${env:N}s'", "timing.ttl_ms = '2s'"),
            ("member = [{nosync = '${env:X:-true}'}]", "member = [{nosync = true}]"),
            ("member = [{hooks.timeout_ms = '${env:N}'}]", "member = [{hooks.timeout_ms = 2}]"),
            ("zone = '${env:ZONE:-}'", ""),
            ("zone = '${env:TOML}'", "zone = '''a\"\nb = \"${env:N}'''"),
            ("backup.command = '$N ${N} $$ $${env:N}'", "backup.command = '$N ${N} $$ ${env:N}'"),
        ] {
            assert_eq!(expanded(written), Ok(meant.parse().unwrap()), "{written}");
        }
    }

    #[test]
    fn all_bad_references_are_reported_without_the_value() {
        let text = "a = 'hidden${env:EMPTY}'\nb.c = '${env:N'\nd = '${env:X:-${env:N}}'";
        let problems = expanded(text).unwrap_err();
        assert_eq!(problems.len(), 3, "{problems:?}");
        assert!(problems[0].contains("EMPTY is not set") && !problems[0].contains("hidden"));
        assert!(problems[1].starts_with("b.c") && problems[2].contains("invalid reference"));
    }

    #[test]
    fn a_file_beside_the_configuration_supplies_unset_variables() {
        let dir = tempfile::tempdir().unwrap();
        let read = |variables: &str| {
            std::fs::write(dir.path().join("hanode.env"), variables).unwrap();
            let text = "a = '${env:FROM_THE_FILE}'\nb = '${env:PATH}'";
            crate::parse::read_table(text, &dir.path().join("hanode.toml"))
        };
        let table = read("\u{feff}# comment\r\n\nFROM_THE_FILE = \"x=1\"\r\nPATH=other").unwrap();
        assert_eq!(table["a"].as_str(), Some("x=1"));
        assert_eq!(table["b"].as_str(), std::env::var("PATH").ok().as_deref());
        assert!(read("A=1\nexport B=2").unwrap_err().to_string().contains("line 2"));
    }

    #[test]
    fn escaped_values_survive_an_expansion() {
        let original = Value::from(vec!["${env:N} $${env:N}"]);
        let mut escaped = original.clone();
        escape(&mut escaped);
        assert_eq!(expanded(&format!("a = {escaped}")).unwrap()["a"], original);
    }
}
