//! Lets clients with different settings in their startup messages share server connections.
//!
//! A setting in which the clients of a pool differ is *detached*: connections are opened without
//! it, and it moves with the session. `RESET` would return it to the server's default, so the proxy
//! sets it again afterwards. That is not possible within a function. A setting that code may reset
//! therefore stays in the startup message.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_pgwire::frames::{self, HEADER_BYTES};
use quorate_pgwire::protocol::frontend;
use quorate_pgwire::quote;
use quorate_pgwire::sql::split_cstring;
use quorate_types::lock::MutexExt;

use super::client::PooledClient;
use super::parameters::{APPLICATION_NAME, ReportedParameters};
use super::session_state::SessionState;
use crate::frontend::startup::{self, StartupMessage, parse_options};
use crate::sql::setting_names::{NAMES_MAX, custom_name};
use crate::sql::setting_use::{SettingUse, contains};
use crate::sql::stored_settings::StoredSettings;

/// Built-in settings that every user may change at any time, with the same effect as at login.
const DETACHABLE: &[&str] = &[
    "bytea_output",
    "client_min_messages",
    "datestyle",
    "default_transaction_isolation",
    "extra_float_digits",
    "idle_in_transaction_session_timeout",
    "intervalstyle",
    "jit",
    "lock_timeout",
    "maintenance_work_mem",
    "max_parallel_workers_per_gather",
    "plan_cache_mode",
    "random_page_cost",
    "row_security",
    "search_path",
    "statement_timeout",
    "timezone",
    "transaction_timeout",
    "work_mem",
];
/// The setting that lists the detached ones for the server library, which refuses their reset.
const STARTUP_NAMES: &str = "quorate.startup";
/// Length of the longest request that is searched for `temp_buffers`.
const SHORT_REQUEST_MAX: usize = 1024;

/// Settings by their names in lower case. Names and values are ASCII.
type Values = BTreeMap<String, String>;

/// The startup settings in which the clients of one user and database have differed.
#[derive(Debug, Default)]
pub(super) struct VaryingSettings {
    first: Option<Values>,
    names: BTreeSet<String>,
}

impl VaryingSettings {
    fn add(&mut self, values: &Values) {
        let first = self.first.get_or_insert_with(|| values.clone());
        let names = first.keys().chain(values.keys());
        let room = NAMES_MAX.saturating_sub(self.names.len());
        let differing = names.filter(|name| first.get(*name) != values.get(*name));
        self.names.extend(differing.take(room).cloned());
    }
}

/// The settings of one client's startup message.
#[derive(Debug, Default)]
pub(super) struct StartupSettings {
    detachable: Values,
    detached: Values,
    /// The value of [`STARTUP_NAMES`].
    detached_names: Option<String>,
    /// Always detached, because no result depends on it.
    application: Option<String>,
    /// Whether the client has prepared a statement that resets settings.
    pub(super) has_prepared_reset: bool,
}

impl StartupSettings {
    pub(super) fn new(application: Option<&[u8]>) -> Self {
        let application = application.map(|name| String::from_utf8_lossy(name).into_owned());
        Self { application, ..Self::default() }
    }

    /// Returns the startup values that the server connection does not know.
    pub(super) fn values(&self) -> impl Iterator<Item = (&str, &str)> {
        let application = self.application.as_deref().map(|name| (APPLICATION_NAME, name));
        let names = self.detached_names.as_deref().map(|names| (STARTUP_NAMES, names));
        self.detached().chain(application).chain(names)
    }

    /// Returns the detached settings on which results depend.
    pub(super) fn detached(&self) -> impl Iterator<Item = (&str, &str)> {
        self.detached.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

impl SessionState {
    /// Returns a detached setting that code may have reset, according to the latest inspection.
    pub(super) fn lost_startup_value(&self, stored: Option<&StoredSettings>) -> Option<&str> {
        let is_lost = |(name, _): &(&str, &str)| {
            let mut present = self.settings.iter().chain(&self.custom_settings);
            !present.any(|(set, _)| set.eq_ignore_ascii_case(name.as_bytes()))
                || stored.is_some_and(|code| code.may_have_reset(name, &self.trace.names.mentions))
        };
        self.startup.detached().find(is_lost).map(|(name, _)| name)
    }

    /// Gives each detached setting that has no other value its startup value, and returns these.
    pub(super) fn apply_startup_values(&mut self) -> Vec<(String, String)> {
        let mut applied = Vec::new();
        for (name, value) in self.startup.values() {
            let mut present = self.settings.iter().chain(&self.custom_settings);
            if present.any(|(known, _)| known.eq_ignore_ascii_case(name.as_bytes())) {
                continue;
            }
            if name.contains('.') {
                self.trace.names.add(name.as_bytes(), true);
                if name != STARTUP_NAMES {
                    Arc::make_mut(&mut self.placeholders).insert(name.to_owned());
                }
                self.custom_settings.push((name.into(), value.into()));
            } else {
                self.settings.push((name.into(), value.into()));
            }
            self.digests.clear();
            applied.push((name.to_owned(), value.to_owned()));
        }
        applied
    }
}

impl PooledClient {
    /// Compares a new client's startup settings with those of the others.
    pub(super) fn register_startup_settings(&mut self) {
        let values = detachable(&self.connector.start, &self.session.parameters);
        self.connector.group.varying_settings.lock_unpoisoned().add(&values);
        self.session.startup.detachable = values;
    }

    /// Examines the first request of a transaction. Returns whether it should not run on the kind
    /// of connection that the client has had so far.
    pub(super) fn needs_other_connection(&mut self) -> bool {
        let (input, session) = (&self.wire.unread, &mut self.session);
        let text = match frames::parse_header(input) {
            Ok(Some((frontend::QUERY, length))) => input.get(HEADER_BYTES..length),
            Ok(Some((frontend::PARSE, length))) => {
                input.get(HEADER_BYTES..length).map(|body| split_cstring(body).1)
            }
            _ => None,
        };
        let text = text.unwrap_or_default();
        // PostgreSQL refuses to change it in a backend that has used a temporary table.
        let mut is_needed = !session.sets_temp_buffers
            && text.len() <= SHORT_REQUEST_MAX
            && contains(text, "temp_buffers");
        if is_needed {
            (session.sets_temp_buffers, self.connector.needs_unused) = (true, true);
        }
        if !session.startup.detached.is_empty() {
            let names = &mut session.trace.names;
            names.note_resets(SettingUse::of_statement(text).may_reset);
            let stored = self.connector.group.stored_settings.lock_unpoisoned();
            is_needed |= session.startup.detached().any(|(name, _)| {
                names.may_reset(name) || stored.as_ref().is_some_and(|code| code.may_reset(name))
            });
        }
        is_needed
    }

    /// Decides with which startup message the client's next connection has been opened.
    pub(super) fn choose_connection_class(&mut self) {
        self.detach_settings();
        if self.needs_other_connection() {
            self.detach_settings();
        }
    }

    fn detach_settings(&mut self) {
        if self.connector.class.has_login_trigger {
            return;
        }
        let (session, group) = (&mut self.session, &self.connector.group);
        let StartupSettings { detachable, detached, .. } = &mut session.startup;
        // Without a valid password, only the connections that are open can serve the client.
        if detachable.is_empty() || detached.is_empty() && self.connector.keys.are_outdated() {
            return;
        }
        let Some(stored) = group.stored_settings.lock_unpoisoned().clone() else { return };
        let varying = group.varying_settings.lock_unpoisoned();
        let wanted = detachable.iter().filter(|(name, _)| {
            varying.names.contains(*name)
                && !stored.may_reset(name)
                && !session.trace.names.may_reset(name)
        });
        if wanted.clone().eq(detached.iter()) {
            return;
        }
        *detached = wanted.map(|(name, value)| (name.clone(), value.clone())).collect();
        let start = Arc::new(without(&self.connector.start, detached));
        self.connector.class = Arc::new(self.connector.class.with_start(start));
        let names = Vec::from_iter(detached.keys().map(String::as_str)).join(",");
        session.startup.detached_names = (!names.is_empty()).then(|| format!(",{names},"));
        session.custom_settings.retain(|(name, _)| name != STARTUP_NAMES.as_bytes());
        session.apply_startup_values();
    }
}

/// Returns the `SET` statement for a startup value. Unlike `set_config`, it takes no snapshot.
pub(super) fn set_statement(name: &str, value: &str, is_local: bool) -> String {
    let value = match name {
        "search_path" => schemas(value).unwrap_or_default().join(", "),
        _ => quote::literal(value),
    };
    format!("SET {}{} TO {value}", if is_local { "LOCAL " } else { "" }, quote::identifier(name))
}

/// Splits a `search_path` into literals; `None` if it is empty or has unusual names.
pub(super) fn schemas(path: &str) -> Option<Vec<String>> {
    let schema = |part: &str| {
        let quoted = part.strip_prefix('"').and_then(|part| part.strip_suffix('"'));
        let name = quoted.map_or_else(|| part.to_ascii_lowercase(), str::to_owned);
        (!name.is_empty() && !name.contains('"')).then(|| quote::literal(&name))
    };
    path.split(',').map(str::trim).map(schema).collect()
}

fn detachable(message: &StartupMessage, reported: &ReportedParameters) -> Values {
    let options = message.parameters().find(|(name, _)| *name == b"options").unwrap_or_default().1;
    let Some(options) = parse_options(options) else { return Values::new() };
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let direct =
        message.parameters().map(|(name, value)| (text(name).to_ascii_lowercase(), text(value)));
    // The server applies them in this order.
    let mut values = Values::new();
    values.extend(options.into_iter().chain(direct));
    // A date style can be given in part.
    if let Some(style) = values.get_mut("datestyle") {
        *style = text(reported.get("DateStyle"));
    }
    values.retain(|name, value| {
        let is_custom = custom_name(name.as_bytes()).is_some() && !name.starts_with("quorate.");
        (is_custom || name.starts_with("enable_") || DETACHABLE.contains(&name.as_str()))
            && name.is_ascii()
            && name.len() <= quorate_pgwire::sql::NAME_MAX
            && value.is_ascii()
            && (name != "search_path" || schemas(value).is_some())
    });
    values
}

/// Removes settings from a startup message.
fn without(message: &StartupMessage, settings: &Values) -> StartupMessage {
    let mut raw = message.raw[..startup::HEADER_BYTES].to_vec();
    for (name, value) in message.parameters() {
        let options = (name == b"options").then(|| parse_options(value)).flatten();
        let value = match options {
            Some(options) if options.iter().any(|(name, _)| settings.contains_key(name)) => {
                let kept = options.iter().filter(|(name, _)| !settings.contains_key(name));
                let kept: Vec<_> = kept.map(|(name, value)| encode_option(name, value)).collect();
                if kept.is_empty() {
                    continue;
                }
                kept.join(" ").into_bytes()
            }
            _ if settings.contains_key(&String::from_utf8_lossy(name).to_ascii_lowercase()) => {
                continue;
            }
            _ => value.to_vec(),
        };
        raw.extend([name, b"\0", &value, b"\0"].concat());
    }
    raw.push(0);
    let length = raw.len() as u32;
    raw[..4].copy_from_slice(&length.to_be_bytes());
    StartupMessage { raw, ..message.clone() }
}

fn encode_option(name: &str, value: &str) -> String {
    let escape = |c| matches!(c, '\\' | ' ' | '\t'..='\r').then_some('\\').into_iter().chain([c]);
    "-c ".chars().chain(format!("{name}={value}").chars().flat_map(escape)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontend::startup::{StartupPacket, encode_packet, parse};

    fn message(parameters: &[(&str, &str)]) -> StartupMessage {
        match parse(&encode_packet(&[parameters, &[("user", "app")]].concat())) {
            Ok(StartupPacket::Startup(start)) => start,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn settings_are_detached_in_any_notation() {
        let options = r#"-cwork_mem=1MB --search-path=A,\ "B" -c role=a\ b -c app.x="#;
        let full = message(&[("Work_Mem", "2MB"), ("options", options)]);
        let values = detachable(&full, &ReportedParameters::default());
        assert!(values.values().eq(["", "A, \"B\"", "2MB"]), "{values:?}");
        assert_eq!(without(&full, &values), message(&[("options", r"-c role=a\ b")]));
        assert_eq!(without(&full, &Values::new()), full);
        assert_eq!(
            set_statement("search_path", &values["search_path"], false),
            "SET \"search_path\" TO E'a', E'B'"
        );
        let switch = message(&[("work_mem", "2MB"), ("options", "-S 1024")]);
        assert!(detachable(&switch, &ReportedParameters::default()).is_empty());
    }
}
