//! Loads the optional server library (`library/quorate_pool.c`), and reads its reports.
//!
//! A report lists a backend's settings, and counts the events that may have left any other state.
//! While the count is that of the latest inspection, the report describes the whole session.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use quorate_pgwire::quote;
use quorate_types::lock::MutexExt;
use tracing::info;

use super::catalog::STATELESS_EXTENSIONS;
use super::internal::{self, Error, InternalBatch, InternalStatement};
use super::server::PooledServer;
use super::session_state::{BackendState, SessionState};
use super::statements::SharedStatement;
use crate::auth::login::LoginFailure;
use crate::sql::setting_names::custom_name;

/// Any role may load a library from this directory. The number is the version of its interface.
const FILE: &str = "$libdir/plugins/quorate_pool_2";
const REPORT_NAME: &[u8] = b"quorate_pool\0";
/// Precedes the results of a query on a standby that has used something only the primary can answer.
pub(super) const NEEDS_PRIMARY: &[u8] = b"quorate_pool.route\0primary\0";
/// Discards sequence values and the random seed. It commits without a Sync.
pub(super) const DISCARD_TRACES: &str = "RESET quorate_pool.traces";

/// The flags of a report.
pub(super) mod flag {
    pub(in crate::pool) const USED_SEQUENCE: u8 = 1;
    const USED_RANDOM: u8 = 2;
    /// Settings may have had other values for a time.
    pub(in crate::pool) const TOUCHED_SETTINGS: u8 = 4;
    pub(in crate::pool) const TRACES: u8 = USED_SEQUENCE | USED_RANDOM | TOUCHED_SETTINGS;
    pub(in crate::pool) const HOLDS_LOCK: u8 = 8;
    pub(in crate::pool) const RAN_UNKNOWN_CODE: u8 = 16;
    pub(super) const SETTINGS_INCOMPLETE: u8 = 32;
    pub(in crate::pool) const LOADED_LIBRARY: u8 = 64;
    /// A client has set a seed since the proxy did. Older builds of the library never report it.
    pub(in crate::pool) const HAS_SEED: u8 = 128;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SettingKind {
    Defined,
    Custom,
    /// A custom setting that has been reset or rolled back, and reads as an empty string.
    EmptyPlaceholder,
}

#[derive(Debug, PartialEq, Eq)]
struct ReportedSetting {
    kind: SettingKind,
    name: Vec<u8>,
    value: Vec<u8>,
}

impl ReportedSetting {
    /// Whether this is an empty placeholder of the proxy, which belongs to no session.
    fn is_internal(&self) -> bool {
        self.kind == SettingKind::EmptyPlaceholder && self.name.starts_with(b"quorate.")
    }
}

/// The state of a backend after its latest transaction. Text is in the server's encoding.
#[derive(Debug)]
struct SessionReport {
    events: u64,
    flags: u8,
    role: Vec<u8>,
    settings: Vec<ReportedSetting>,
    is_ascii: bool,
}

impl SessionReport {
    fn parse(body: &[u8]) -> Option<Self> {
        let mut fields = body.strip_suffix(b"\0")?.split(|byte| *byte == 0);
        let events = str::from_utf8(fields.next()?).ok()?.parse().ok()?;
        let flags = str::from_utf8(fields.next()?).ok()?.parse().ok()?;
        let (role, mut settings) = (fields.next()?.to_vec(), Vec::new());
        while let Some(kind) = fields.next() {
            let kind = match kind {
                b"s" => SettingKind::Defined,
                b"c" => SettingKind::Custom,
                b"e" => SettingKind::EmptyPlaceholder,
                _ => return None,
            };
            let (name, value) = (fields.next()?.to_ascii_lowercase(), fields.next()?.to_vec());
            settings.push(ReportedSetting { kind, name, value });
        }
        Some(Self { events, flags, role, settings, is_ascii: body.is_ascii() })
    }
}

/// The proxy's record of the library in one backend.
#[derive(Debug, Default)]
pub(super) struct ServerLibrary {
    /// Whether the proxy has loaded it. A client that does so chooses the extensions to trust.
    is_trusted: bool,
    /// `None` without the library, and while the latest report is unknown.
    report: Option<SessionReport>,
    /// The event count after the latest inspection.
    inspected: Option<u64>,
    initial_role: Vec<u8>,
    /// Whether the settings or locks have changed since the caller last cleared this flag.
    pub(super) has_changed: bool,
    /// The prepared statements that can stay for the next client.
    pub(super) shared: BTreeMap<Box<[u8]>, SharedStatement>,
}

impl ServerLibrary {
    pub(super) fn is_active(&self) -> bool {
        self.report.is_some()
    }

    /// Whether any of these flags is set, or unknown.
    pub(super) fn may_have(&self, flags: u8) -> bool {
        self.report.as_ref().is_none_or(|report| report.flags & flags != 0)
    }

    /// Whether the backend has gained nothing but settings and traces since its inspection.
    pub(super) fn is_uneventful(&self) -> bool {
        !self.may_have(!flag::TRACES)
            && self.report.as_ref().map(|report| report.events) == self.inspected
    }

    pub(super) fn mark_inspected(&mut self) {
        self.inspected = self.report.as_ref().map(|report| report.events);
        self.has_changed = false;
    }

    /// Records that replies were read without looking for a report.
    pub(super) fn forget_report(&mut self) {
        (self.report, self.inspected) = (None, None);
    }

    pub(super) fn has_initial_role(&self) -> bool {
        self.report.as_ref().is_some_and(|report| report.role == self.initial_role)
    }
}

impl BackendState {
    /// Applies the body of a ParameterStatus message.
    pub(super) fn update_parameter(&mut self, body: &[u8]) {
        if body == NEEDS_PRIMARY {
            return;
        }
        let Some(body) = body.strip_prefix(REPORT_NAME) else {
            self.parameters_changed = true;
            return self.parameters.update(body);
        };
        if !self.library.is_trusted {
            return;
        }
        let (library, report) = (&mut self.library, SessionReport::parse(body));
        library.has_changed |=
            library.report.as_ref().zip(report.as_ref()).is_some_and(|(a, b)| {
                a.role != b.role
                    || a.settings != b.settings
                    || (a.flags ^ b.flags) & !flag::TRACES != 0
            });
        library.report = report;
    }

    /// Returns the report if it has all settings, spelled as the client would spell them.
    fn readable_report(&self) -> Option<&SessionReport> {
        self.library.report.as_ref().filter(|report| {
            report.flags & flag::SETTINGS_INCOMPLETE == 0
                && (report.is_ascii || !self.parameters.converts_text())
        })
    }

    /// Returns the names of all custom settings that the session has changed or created, if the
    /// library has listed them.
    pub(super) fn custom_names(&self) -> Option<BTreeSet<String>> {
        let settings = self.readable_report()?.settings.iter();
        let custom = settings.filter(|it| it.kind != SettingKind::Defined && !it.is_internal());
        custom.map(|setting| custom_name(&setting.name)).collect()
    }

    /// Whether the backend is known to have exactly the settings and the role of a session.
    pub(super) fn has_settings_of(&self, session: &SessionState) -> bool {
        let Some(report) = self.readable_report() else { return false };
        let recorded = || session.settings.iter().chain(&session.custom_settings);
        let is_equal = |reported: &ReportedSetting, (name, value): &(Vec<u8>, Vec<u8>)| {
            reported.name.eq_ignore_ascii_case(name) && reported.value == *value
        };
        report.role == *session.role.as_ref().unwrap_or(&self.library.initial_role)
            && recorded().all(|own| report.settings.iter().any(|it| is_equal(it, own)))
            && (report.settings.iter())
                .all(|it| it.is_internal() || recorded().any(|own| is_equal(it, own)))
    }
}

/// Returns a statement that runs `setup` and loads the library, or else runs `handler`. That keeps a
/// missing file out of the server log.
fn load_statement(setup: &str, handler: &str) -> String {
    let block = format!(
        "BEGIN SET LOCAL exit_on_error = off; \
         IF NOT pg_catalog.current_setting('quorate_pool.enabled', true)::pg_catalog.bool \
         THEN RAISE 'quorate_pool.enabled is off'; END IF; \
         {setup}; LOAD '{FILE}'; EXCEPTION WHEN OTHERS THEN {handler}; END"
    );
    format!("DO {}", quote::literal(&block))
}

/// Returns a statement that gives a connection outside the pools the catalog stamp, without any hook.
pub(crate) fn load_for_stamp() -> String {
    load_statement("NULL", "NULL")
}

/// Loads the library into an unused backend, if it is installed and enabled. The caller sets the
/// deadline.
pub(super) async fn load(server: &mut PooledServer) -> Result<(), Error> {
    let PooledServer { wire, backend, slot, .. } = server;
    let assumed = slot.pools.settings.stateless_extensions.iter().map(String::as_str);
    let stateless = Vec::from_iter(STATELESS_EXTENSIONS.iter().copied().chain(assumed)).join(",");
    let setup = format!("SET LOCAL quorate.stateless_extensions = {}", quote::literal(&stateless));
    let sql = load_statement(&setup, "RAISE INFO '%', SQLERRM");
    let (mut batch, prepared) = (InternalBatch::default(), &mut backend.internal);
    batch.begin(prepared);
    batch.execute(prepared, InternalStatement::Once, &sql, &[]);
    batch.commit(prepared);
    backend.library.is_trusted = true;
    let reason = match internal::run(wire, backend, batch, &mut Vec::new()).await {
        Ok(mut results) => results.notices.pop(),
        Err(Error::Statement(error)) => Some(LoginFailure::ServerError(error).to_string()),
        Err(error) => return Err(error),
    };
    let (library, pool) = (&mut backend.library, &slot.pool);
    library.initial_role = library.report.as_ref().map(|it| it.role.clone()).unwrap_or_default();
    let is_active = library.is_active();
    library.is_trusted = is_active;
    backend.types.note_library(is_active);
    pool.group.has_lacked_library.fetch_or(!is_active, Ordering::Relaxed);
    if pool.has_library.lock_unpoisoned().replace(is_active) != Some(is_active) {
        let (server, user, database) = (&*pool.address, &pool.group.user, &pool.group.database);
        match is_active {
            true => info!(server, ?user, ?database, "the pool uses the server library"),
            false => {
                info!(server, ?user, ?database, reason, "the pool runs without the server library")
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_and_equal_report_proves_a_session_unchanged() {
        let settings = vec![(b"TimeZone".to_vec(), b"UTC".to_vec())];
        let session = SessionState { settings, ..SessionState::default() };
        for (report, is_unchanged) in [
            ("1|0|none|s|TimeZone|UTC|", true),
            ("1|7|none|e|quorate.saved_datestyle||s|TimeZone|UTC|", true),
            ("2|0|none|s|TimeZone|UTC|", false),
            ("1|8|none|s|TimeZone|UTC|", false),
            ("1|64|none|s|TimeZone|UTC|", false),
            ("1|128|none|s|TimeZone|UTC|", false),
            ("1|0|admin|s|TimeZone|UTC|", false),
            ("1|0|none|s|TimeZone|GMT|", false),
            ("1|0|none|e|app.tenant||s|TimeZone|UTC|", false),
            ("1|0|none|", false),
            ("1|0|none|s|TimeZone|UTC|c|", false),
        ] {
            let mut backend = BackendState::default();
            backend.library.is_trusted = true;
            (backend.library.inspected, backend.library.initial_role) = (Some(1), b"none".into());
            backend.update_parameter(&[REPORT_NAME, report.replace('|', "\0").as_bytes()].concat());
            let found = backend.library.is_uneventful() && backend.has_settings_of(&session);
            assert_eq!(found, is_unchanged, "{report}");
            assert_eq!(backend.parameters, Default::default());
        }
    }
}
