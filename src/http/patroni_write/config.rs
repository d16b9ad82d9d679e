//! Translates `PATCH /config` and `PUT /config` into a change of the cluster configuration.
//!
//! `GET /config` rounds durations and masks secrets. A value that is sent back as it was shown
//! therefore keeps the exact value behind it.

use quorate_domain::protocol::timing_change::TimingUpdate;
use quorate_domain::spec::REDACTED;
use quorate_domain::state::{ClusterSpec, SynchronousMode};
use serde_json::{Map, Value};

use super::action::{parse_amount, parse_flag, parse_milliseconds, plain_text};
use super::reply;
use crate::patroni_json::{masked_hba_rule, spec_json};
use crate::routes::HttpResponse;

const NO_EQUIVALENT: &str = "has no equivalent in Quorate; remove it";
const SIZE_UNITS: &[(&str, u64)] =
    &[("", 1), ("B", 1), ("kB", 1 << 10), ("MB", 1 << 20), ("GB", 1 << 30), ("TB", 1 << 40)];

/// The body of `PATCH /config` or `PUT /config`.
#[derive(Debug, Clone, PartialEq)]
pub struct ConfigPatch {
    fields: Map<String, Value>,
    /// Whether omitted parameters are removed, and an omitted `pause` resumes the cluster.
    replaces: bool,
}

/// The cluster configuration that a request asks for.
#[derive(Debug, Clone, PartialEq)]
pub struct PatchedConfig {
    /// The new configuration, with the current lease timing.
    pub spec: ClusterSpec,
    /// Only the timing options that were sent, because the API derives others from them.
    pub timing: TimingUpdate,
    pub pause: Option<bool>,
}

/// Builds the response to a change of the configuration: the same document as `GET /config`.
pub fn config_response(spec: &ClusterSpec, is_paused: bool) -> HttpResponse {
    HttpResponse::json(200, &spec_json(spec, is_paused))
}

impl ConfigPatch {
    /// Creates a patch that changes only the given keys.
    pub fn merge(fields: Map<String, Value>) -> Self {
        Self { fields, replaces: false }
    }

    pub(super) fn replace(fields: Map<String, Value>) -> Self {
        Self { fields, replaces: true }
    }

    /// Checks whether the request has any key other than `pause`, which needs a lower role.
    pub fn changes_spec(&self) -> bool {
        self.fields.keys().any(|key| key != "pause")
    }

    /// Applies the request to a copy of `current`.
    ///
    /// # Errors
    /// A response that names every key that is invalid or has no equivalent.
    pub fn apply(&self, current: &ClusterSpec) -> Result<PatchedConfig, HttpResponse> {
        let shown = spec_json(current, false);
        let missing = missing_keys(&shown, &self.fields, "");
        if self.replaces && !missing.is_empty() {
            let text = format!(
                "the configuration lacks {}: send all keys of GET /config, or use PATCH",
                missing.join(", ")
            );
            return Err(reply(400, text));
        }
        let (timing, pause) = (TimingUpdate::default(), self.replaces.then_some(false));
        let mut editor = ConfigEditor {
            new: PatchedConfig { spec: current.clone(), timing, pause },
            current,
            defaults: ClusterSpec::new(current.bootstrap_members.clone()),
            is_complete: missing.is_empty(),
            problems: Vec::new(),
        };
        if self.replaces {
            editor.new.spec.parameters.clear();
        }
        // The meaning of some keys depends on these, in this order.
        let first = ["synchronous_mode", "synchronous_node_count"];
        let others = self.fields.keys().map(String::as_str).filter(|key| !first.contains(key));
        for key in first.into_iter().chain(others) {
            let Some(value) = self.fields.get(key) else { continue };
            if let Err(problem) = editor.set(key, value, shown.get(key) == Some(value)) {
                editor.problems.push(format!("{key}: {problem}"));
            }
        }
        match editor.problems.is_empty() {
            true => Ok(editor.new),
            false => Err(reply(400, editor.problems.join("\n"))),
        }
    }
}

/// Lists the keys of `shown` that `sent` lacks. Parameters are the caller's to omit.
fn missing_keys(shown: &Value, sent: &Map<String, Value>, prefix: &str) -> Vec<String> {
    let mut missing = Vec::new();
    for (key, value) in shown.as_object().into_iter().flatten() {
        match sent.get(key) {
            None => missing.push(format!("{prefix}{key}")),
            Some(Value::Object(inner)) if key == "postgresql" => {
                missing.extend(missing_keys(value, inner, "postgresql."));
            }
            Some(_) => {}
        }
    }
    missing
}

struct ConfigEditor<'a> {
    new: PatchedConfig,
    current: &'a ClusterSpec,
    /// The values that null selects.
    defaults: ClusterSpec,
    /// Whether the request has every key, as an edited copy of `GET /config` does.
    is_complete: bool,
    problems: Vec<String>,
}

impl ConfigEditor<'_> {
    /// Applies one top-level key. `is_as_shown` says that `GET /config` has the same value.
    fn set(&mut self, key: &str, value: &Value, is_as_shown: bool) -> Result<(), String> {
        let (spec, timing, defaults) = (&mut self.new.spec, &mut self.new.timing, &self.defaults);
        let is_async = spec.synchronous == SynchronousMode::Async;
        let duration = |current: u64, default: u64| match value {
            _ if is_as_shown => Ok(current),
            Value::Null => Ok(default),
            _ => {
                parse_milliseconds(value).ok_or(format!("{value} is not a whole number of seconds"))
            }
        };
        let (now, default) = (spec.timing, defaults.timing);
        match key {
            "ttl" => timing.ttl_ms = Some(duration(now.ttl_ms, default.ttl_ms)?),
            "loop_wait" => timing.renew_ms = Some(duration(now.renew_ms, default.renew_ms)?),
            "retry_timeout" => {
                timing.suspect_ms = Some(duration(now.suspect_ms, default.suspect_ms)?);
            }
            "member_slots_ttl" => {
                spec.slot_ttl_ms = duration(spec.slot_ttl_ms, defaults.slot_ttl_ms)?;
            }
            "pause" => self.new.pause = Some(flag(value)?),
            "failsafe_mode" => spec.failsafe = flag(value)?,
            "synchronous_mode" => set_mode(spec, value)?,
            "synchronous_node_count" if is_as_shown => {}
            "synchronous_node_count" => set_node_count(spec, value)?,
            // Patroni's strict mode requires one synchronous standby, whatever the node count.
            "synchronous_mode_strict" => match flag(value)? {
                true if is_async && is_as_shown => {}
                true if is_async => return Err("requires synchronous_mode".to_owned()),
                true => spec.write_quorum_min = spec.write_quorum_min.max(1),
                false => spec.write_quorum_min = 0,
            },
            // Without a limit, GET shows Patroni's default. A copy of it must not allow data loss.
            "maximum_lag_on_failover" if is_as_shown && (self.is_complete || !is_async) => {}
            "maximum_lag_on_failover" if !is_async && !value.is_null() => {
                return Err("applies only without synchronous_mode; a failover now loses no \
                            commits, so remove it"
                    .to_owned());
            }
            "maximum_lag_on_failover" => spec.max_lag_bytes = size(value)?,
            "maximum_lag_on_syncnode" => {
                spec.sync_lag_bytes_max = size(value)?.unwrap_or(defaults.sync_lag_bytes_max);
            }
            "postgresql" => {
                for (key, value) in value.as_object().ok_or("must be an object")? {
                    if let Err(problem) = self.set_postgresql(key, value) {
                        self.problems.push(format!("postgresql.{key}: {problem}"));
                    }
                }
            }
            _ => return Err(NO_EQUIVALENT.to_owned()),
        }
        Ok(())
    }

    fn set_postgresql(&mut self, key: &str, value: &Value) -> Result<(), String> {
        match key {
            "parameters" if value.is_null() => self.new.spec.parameters.clear(),
            "parameters" => {
                for (name, value) in value.as_object().ok_or("must be an object")? {
                    if let Err(problem) = self.set_parameter(name, value) {
                        self.problems.push(format!("postgresql.parameters.{name}: {problem}"));
                    }
                }
            }
            "pg_hba" => self.new.spec.hba = unmask_rules(lines(value)?, &self.current.hba)?,
            "pg_ident" => self.new.spec.ident = lines(value)?,
            "use_pg_rewind" | "use_slots" if value.is_null() || flag(value)? => {}
            "use_pg_rewind" | "use_slots" => return Err("cannot be turned off".to_owned()),
            _ => return Err(NO_EQUIVALENT.to_owned()),
        }
        Ok(())
    }

    fn set_parameter(&mut self, name: &str, value: &Value) -> Result<(), String> {
        // PostgreSQL ignores the case of names.
        let stored = self.current.parameters.iter().find(|(n, _)| n.eq_ignore_ascii_case(name));
        let name = stored.map_or(name, |(name, _)| name.as_str()).to_owned();
        let text = match value {
            Value::Null => {
                self.new.spec.parameters.remove(&name);
                return Ok(());
            }
            Value::Bool(on) => if *on { "on" } else { "off" }.to_owned(),
            _ if *value == REDACTED => {
                stored.ok_or("is masked and has no current value; send the value itself")?.1.clone()
            }
            _ => plain_text(value).ok_or("must be a string, a number, a Boolean or null")?,
        };
        self.new.spec.parameters.insert(name, text);
        Ok(())
    }
}

fn set_mode(spec: &mut ClusterSpec, value: &Value) -> Result<(), String> {
    spec.synchronous = match flag(value) {
        _ if value.as_str().is_some_and(|text| text.eq_ignore_ascii_case("quorum")) => {
            SynchronousMode::Quorum
        }
        Ok(true) => SynchronousMode::Priority,
        Ok(false) => SynchronousMode::Async,
        Err(_) => return Err(format!("{value} is not true, false or \"quorum\"")),
    };
    if spec.synchronous == SynchronousMode::Async {
        (spec.write_quorum, spec.write_quorum_min) = (0, 0);
    } else {
        (spec.write_quorum, spec.max_lag_bytes) = (spec.write_quorum.max(1), None);
    }
    Ok(())
}

fn set_node_count(spec: &mut ClusterSpec, value: &Value) -> Result<(), String> {
    let count = if value.is_null() { Some(1) } else { parse_amount(value, &[("", 1)]) };
    let count = count.and_then(|count| u32::try_from(count).ok());
    let count = count.ok_or(format!("{value} is not a number of standbys"))?;
    match spec.synchronous {
        // 1 is what turning synchronous_mode on selects anyway.
        SynchronousMode::Async if count <= 1 => {}
        SynchronousMode::Async => return Err("requires synchronous_mode".to_owned()),
        _ => (spec.write_quorum, spec.write_quorum_min) = (count, spec.write_quorum_min.min(count)),
    }
    Ok(())
}

/// Replaces each masked rule by the next of the `current` rules that is shown like it.
fn unmask_rules(sent: Vec<String>, current: &[String]) -> Result<Vec<String>, String> {
    let mut unused: Vec<&String> = current.iter().collect();
    let unmask = |rule: String| {
        if !rule.ends_with(REDACTED) {
            return Ok(rule);
        }
        match unused.iter().position(|stored| masked_hba_rule(stored) == rule) {
            Some(at) => Ok(unused.remove(at).clone()),
            None => {
                Err(format!("{rule:?} is masked and matches no current rule; send its options"))
            }
        }
    };
    sent.into_iter().map(unmask).collect()
}

fn flag(value: &Value) -> Result<bool, String> {
    let flag = if value.is_null() { Some(false) } else { parse_flag(value) };
    flag.ok_or(format!("{value} is not true or false"))
}

fn size(value: &Value) -> Result<Option<u64>, String> {
    let bytes = parse_amount(value, SIZE_UNITS);
    match bytes.is_some() || value.is_null() {
        true => Ok(bytes),
        false => Err(format!("{value} is not a number of bytes")),
    }
}

fn lines(value: &Value) -> Result<Vec<String>, String> {
    let lines: Result<Option<Vec<String>>, _> = serde_json::from_value(value.clone());
    lines.map(Option::unwrap_or_default).map_err(|_| "must be a list of strings".to_owned())
}
