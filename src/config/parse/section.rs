//! Reads a TOML table key by key and collects problems, so that all are reported at once and no key
//! is silently ignored.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use quorate_domain::spec::settings_catalog::edit_distance;
use toml::{Table, Value};

use crate::ConfigProblem;
use crate::options::{self, Spelling};
use crate::parse::units::{self, BaseUnit};

/// A TOML table being read, with its path in the file and the keys requested so far.
pub(crate) struct Section {
    path: String,
    table: Table,
    known_keys: Vec<&'static str>,
    spelling: Spelling,
    problems: Vec<ConfigProblem>,
}

impl Section {
    /// Wraps a table at the dotted path `path`, which is empty for the root.
    pub(crate) fn new(path: impl Into<String>, table: Table) -> Self {
        Self {
            path: path.into(),
            table,
            known_keys: Vec::new(),
            spelling: Spelling::default(),
            problems: Vec::new(),
        }
    }

    /// Dotted path of `key` in this table, under the name that the operator wrote.
    pub(crate) fn key(&self, key: &str) -> String {
        let key = self.spelling.of(key);
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    /// Returns the string at `key` without consuming it, for naming the section in messages.
    pub(crate) fn peek(&self, key: &str) -> Option<&str> {
        self.table.get(key).and_then(Value::as_str)
    }

    /// Checks whether `key` is present, and registers it as a known key.
    pub(crate) fn has(&mut self, key: &'static str) -> bool {
        self.register(key);
        self.table.contains_key(key)
    }

    /// Registers `key` as a known configuration option. If the table sets the option under its
    /// former name, the value is moved to `key`.
    fn register(&mut self, key: &'static str) {
        if self.known_keys.contains(&key) {
            return;
        }
        self.known_keys.push(key);
        let Some(former) = options::former_name(key) else { return };
        let Some(value) = self.table.remove(former) else { return };
        if self.table.contains_key(key) {
            let problem = format!("is the former name of {key}, which is also set");
            self.refuse(former, "", problem, format!("keep only {key}"));
        } else {
            self.table.insert(key.to_owned(), value);
            self.spelling.record(key, former);
        }
    }

    /// Returns the former names that were used for the options read so far.
    pub(crate) fn spelling(&self) -> Spelling {
        self.spelling.clone()
    }

    /// Sets the name under which error messages refer to this configuration section, to one that
    /// the operator recognizes.
    pub(crate) fn rename(&mut self, path: String) {
        self.path = path;
    }

    /// Returns true if no problem has been found in this configuration section so far.
    pub(crate) fn is_clean(&self) -> bool {
        self.problems.is_empty()
    }

    /// Records a validation problem for the configuration option `key`.
    pub(crate) fn refuse(
        &mut self,
        key: &str,
        value: impl Display,
        problem: impl Into<String>,
        hint: impl Into<String>,
    ) {
        let key = self.key(key);
        self.problems.push(ConfigProblem::new(key, value, problem, hint));
    }

    /// Sets an integer option, unless the operator has.
    pub(crate) fn set_default(&mut self, key: &'static str, value: u64) {
        self.register(key);
        self.table.entry(key).or_insert(i64::try_from(value).unwrap_or(i64::MAX).into());
    }

    /// Reads an option of any type.
    pub(crate) fn take(&mut self, key: &'static str) -> Option<Value> {
        self.register(key);
        self.table.remove(key)
    }

    /// Records that a configuration option has the wrong type. The error's hint must show the
    /// operator's own value in the correct syntax, or no value at all, because people paste hints
    /// into their files.
    fn wrong_type(&mut self, key: &str, value: &Value, expected: &str, hint: String) {
        let problem = format!("must be {expected}, not {}", describe_type(value));
        self.refuse(key, displayable_value(value), problem, hint);
    }

    fn missing(&mut self, key: &str, example: &str) {
        self.refuse(
            key,
            "",
            "is required",
            format!("set {key} to a value in the format {example}"),
        );
    }

    /// Reads an optional string option from this configuration section.
    pub(crate) fn text(&mut self, key: &'static str, example: &str) -> Option<String> {
        match self.take(key)? {
            Value::String(s) if s.trim().is_empty() => {
                self.refuse(key, "\"\"", "must not be empty", form_hint(key, example));
                None
            }
            Value::String(s) if s.contains(|c: char| c.is_control()) => {
                self.refuse(
                    key,
                    "",
                    "contains a control character",
                    "remove the line break or other control character",
                );
                None
            }
            Value::String(s) => Some(s),
            other => {
                let hint = match displayable_value(&other) {
                    value if value.is_empty() => form_hint(key, example),
                    value => format!("use {key} = \"{value}\""),
                };
                self.wrong_type(key, &other, "a string", hint);
                None
            }
        }
    }

    /// Reads a required string option from this configuration section.
    pub(crate) fn required_text(&mut self, key: &'static str, example: &str) -> Option<String> {
        if self.has(key) {
            return self.text(key, example);
        }
        self.missing(key, example);
        None
    }

    /// Reads an optional string option from this configuration section and parses it as `T`.
    pub(crate) fn parsed<T>(&mut self, key: &'static str, example: &str) -> Option<T>
    where
        T: FromStr,
        T::Err: Display,
    {
        let text = self.text(key, example)?;
        self.parse(key, text, example)
    }

    /// Reads a required string option from this configuration section and parses it as `T`.
    pub(crate) fn required<T>(&mut self, key: &'static str, example: &str) -> Option<T>
    where
        T: FromStr,
        T::Err: Display,
    {
        let text = self.required_text(key, example)?;
        self.parse(key, text, example)
    }

    /// Parses `text`, a value of `key`, and records a problem on failure.
    pub(crate) fn parse<T>(&mut self, key: &str, text: String, example: &str) -> Option<T>
    where
        T: FromStr,
        T::Err: Display,
    {
        match text.parse() {
            Ok(value) => Some(value),
            Err(e) => {
                let normalized = text.trim().to_ascii_lowercase();
                let hint = match normalized.parse::<T>() {
                    Ok(_) => format!("use {key} = {normalized:?}"),
                    Err(_) => form_hint(key, example),
                };
                self.refuse(key, format!("{text:?}"), e.to_string(), hint);
                None
            }
        }
    }

    /// Reads an optional path. A relative one is resolved against `base`.
    pub(crate) fn path(
        &mut self,
        key: &'static str,
        example: &str,
        base: &Path,
    ) -> Option<PathBuf> {
        self.text(key, example).map(|p| resolve(base, &p))
    }

    /// Reads a required path. A relative one is resolved against `base`.
    pub(crate) fn required_path(
        &mut self,
        key: &'static str,
        example: &str,
        base: &Path,
    ) -> Option<PathBuf> {
        self.required_text(key, example).map(|p| resolve(base, &p))
    }

    /// Reads a configuration option whose value is one of a fixed set of words; `default` if the
    /// key is absent.
    pub(crate) fn choice<T: Copy>(
        &mut self,
        key: &'static str,
        words: &[(&str, T)],
        default: T,
    ) -> T {
        let choices: Vec<String> = words.iter().map(|(w, _)| format!("{w:?}")).collect();
        let choices = choices.join(" or ");
        let Some(text) = self.text(key, &choices) else { return default };
        if let Some((_, value)) = words.iter().find(|(w, _)| *w == text) {
            return *value;
        }
        let hint = format!("valid values are {choices}");
        self.refuse(key, format!("{text:?}"), "invalid value", hint);
        default
    }

    /// Reads an optional integer. Durations and sizes may be strings with a unit.
    pub(crate) fn number(&mut self, key: &'static str, range: RangeInclusive<u64>) -> Option<u64> {
        let value = self.take(key)?;
        let unit = BaseUnit::from_option_name(key);
        let converted = unit.zip(value.as_str()).and_then(|(unit, text)| unit.convert(text));
        let bounds = match (range.start(), range.end()) {
            (min, max) if *max >= i64::MAX as u64 => format!("at least {min}"),
            (min, max) => format!("between {min} and {max}"),
        };
        let bounds = unit.map_or(bounds.clone(), |unit| format!("{bounds} {}", unit.name));
        let displayed = match value.as_str() {
            Some(text) if units::split(text).is_some() => format!("{text:?}"),
            _ => displayable_value(&value),
        };
        if converted.is_some() || value.is_integer() {
            let number = converted.or_else(|| u64::try_from(value.as_integer()?).ok());
            let number = number.filter(|n| range.contains(n));
            if number.is_none() {
                self.refuse(
                    key,
                    displayed,
                    format!("must be {bounds}"),
                    "use a value in this range",
                );
            }
            return number;
        }
        let intended: Option<u64> = match &value {
            Value::String(text) => text.trim().parse().ok(),
            // A smaller one, such as 1.000, may have been written with a thousands separator.
            Value::Float(x) if *x >= 1000.0 => x.to_string().parse().ok(),
            _ => None,
        };
        let hint = match (intended.filter(|n| range.contains(n)), unit) {
            (Some(n), _) => format!("use {key} = {n}"),
            (None, None) => format!("use an integer that is {bounds}"),
            (None, Some(unit)) => format!(
                "use a value that is {bounds}, as an integer or as a string with a unit ({})",
                unit.units()
            ),
        };
        let problem = match unit {
            Some(unit) => format!("must be a whole number of {}", unit.name),
            None => format!("must be an integer, not {}", describe_type(&value)),
        };
        self.refuse(key, displayed, problem, hint);
        None
    }

    /// Reads an integer configuration option, with a default.
    pub(crate) fn number_or(
        &mut self,
        key: &'static str,
        range: RangeInclusive<u64>,
        default: u64,
    ) -> u64 {
        self.number(key, range).unwrap_or(default)
    }

    /// Reads a boolean configuration option, with a default.
    pub(crate) fn flag(&mut self, key: &'static str, default: bool) -> bool {
        match self.take(key) {
            None => default,
            Some(Value::Boolean(b)) => b,
            Some(other) => {
                let word =
                    other.as_str().map_or_else(|| other.to_string(), str::to_ascii_lowercase);
                let hint = match word.trim() {
                    "true" | "on" | "yes" | "1" => format!("use {key} = true"),
                    "false" | "off" | "no" | "0" => format!("use {key} = false"),
                    _ => "use true or false, without quotes".to_owned(),
                };
                self.wrong_type(key, &other, "a Boolean", hint);
                default
            }
        }
    }

    /// Reads a list of strings; empty if the key is absent.
    pub(crate) fn texts(&mut self, key: &'static str, example: &str) -> Vec<String> {
        let items = match self.take(key) {
            None => return Vec::new(),
            Some(Value::Array(items)) => items,
            Some(other) => {
                let hint = match other {
                    Value::String(_) => format!("put the value in brackets: {key} = [\"...\"]"),
                    _ => form_hint(key, example),
                };
                self.wrong_type(key, &other, "a list of strings", hint);
                return Vec::new();
            }
        };
        let mut out = Vec::new();
        for item in items {
            match item {
                Value::String(s) => out.push(s),
                other => {
                    let hint = "put each element in quotes".to_owned();
                    self.wrong_type(key, &other, "a list of strings", hint);
                }
            }
        }
        out
    }

    /// Reads a subtable; empty if the key is absent.
    pub(crate) fn table(&mut self, key: &'static str) -> Section {
        let path = self.key(key);
        match self.take(key) {
            None => Section::new(path, Table::new()),
            Some(Value::Table(t)) => Section::new(path, t),
            Some(other) => {
                let problem = format!("must be a table, not {}", describe_type(&other));
                self.refuse(
                    key,
                    displayable_value(&other),
                    problem,
                    format!("write it as a [{path}] section"),
                );
                Section::new(path, Table::new())
            }
        }
    }

    /// Reads an array of tables; empty if the key is absent.
    pub(crate) fn tables(&mut self, key: &'static str) -> Vec<Section> {
        let path = self.key(key);
        let items = match self.take(key) {
            None => return Vec::new(),
            Some(Value::Array(items)) => items,
            Some(other) => {
                let problem = format!("must be a list of tables, not {}", describe_type(&other));
                let hint =
                    format!("write each entry as a [[{path}]] section, with double brackets");
                self.refuse(key, displayable_value(&other), problem, hint);
                return Vec::new();
            }
        };
        let mut out = Vec::new();
        for (i, item) in items.into_iter().enumerate() {
            let path = format!("{path}[#{}]", i + 1);
            match item {
                Value::Table(t) => out.push(Section::new(path, t)),
                other => {
                    let problem = format!("must be a table, not {}", describe_type(&other));
                    let hint = "write it as a section with double brackets";
                    self.problems.push(ConfigProblem::new(
                        path,
                        displayable_value(&other),
                        problem,
                        hint,
                    ));
                }
            }
        }
        out
    }

    /// Takes all remaining keys, for tables with free-form keys such as PostgreSQL parameters.
    pub(crate) fn take_remaining(&mut self) -> Table {
        std::mem::take(&mut self.table)
    }

    /// Finishes reading a configuration section and reports every key that was not requested as
    /// unknown. Their values are not shown, because one may be a misplaced password.
    pub(crate) fn finish(mut self, problems: &mut Vec<ConfigProblem>) {
        let unknown: Vec<String> = self.table.keys().cloned().collect();
        for key in unknown {
            // A misspelled former name leads to the standard name.
            let distance = |name: &str| {
                let former = options::former_name(name).unwrap_or(name);
                edit_distance(name, &key).min(edit_distance(former, &key))
            };
            let closest = self.known_keys.iter().min_by_key(|k| distance(k));
            let closest = closest.filter(|k| distance(k) <= 2);
            let hint = match closest {
                Some(k) => format!("did you mean {k}?"),
                None => format!("valid options in this section are {}", self.known_keys.join(", ")),
            };
            self.refuse(&key, "", "unknown option", hint);
        }
        problems.append(&mut self.problems);
    }
}

/// Returns an error hint that shows the form of an option's value, without proposing the example as
/// the value.
fn form_hint(key: &str, example: &str) -> String {
    format!("set {key} to a value in the format {example}")
}

/// Resolves `path` against `base`. Removes `.` and `..` lexically, without accessing the file
/// system.
pub(crate) fn resolve(base: &Path, path: &str) -> PathBuf {
    use std::path::Component;
    let mut out = PathBuf::new();
    for part in base.join(path).components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => {
                out.pop();
            }
            other => out.push(other),
        }
    }
    out
}

/// Returns the type of a TOML value in words.
pub(crate) fn describe_type(value: &Value) -> &'static str {
    match value {
        Value::String(_) => "a string",
        Value::Integer(_) => "an integer",
        Value::Float(_) => "a decimal number",
        Value::Boolean(_) => "a Boolean",
        Value::Datetime(_) => "a date",
        Value::Array(_) => "a list",
        Value::Table(_) => "a table",
    }
}

/// Formats a value for a message. Only numbers, booleans and dates are shown: a misplaced string
/// could be anything.
fn displayable_value(value: &Value) -> String {
    match value {
        Value::Integer(_) | Value::Float(_) | Value::Boolean(_) | Value::Datetime(_) => {
            value.to_string()
        }
        Value::String(_) | Value::Array(_) | Value::Table(_) => String::new(),
    }
}
