//! Session inspection: queries a backend for its session state.
//!
//! No connection passes to another client without an inspection, or a proof that it would find
//! nothing new. It does not matter how the state was created: a trigger, a view or a default leaves
//! the same traces as a statement. The usual case takes one round trip, for a summary row.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::Arc;

use quorate_pgwire::quote;
use tokio::time::Instant;

use super::catalog::{self, PendingVerdict, UnseenCode};
use super::internal::{
    self, BatchResults, Error, InternalBatch, InternalStatement, PreparedSet, column,
};
use super::library::flag;
use super::placeholders;
use super::server::PooledServer;
use super::session_state::{Isolation, Mobility, SessionState, SettingValues};
use super::statements::{
    LoadedStatement, Statement, StatementDescription, StatementSource, result_columns,
};
use crate::reasons::{DiscardReason, PinReason};
use crate::session::snapshot::{ALTERED_REASON, IS_ALTERED, TRANSACTION_SETTINGS};
use crate::sql::prepared;
use crate::sql::session_tracker::SEEDED;
use crate::sql::statement_effects::BOUND_TO_BACKEND;
use crate::sql::stored_settings::{Effect, TRIGRAM_LIMIT};

/// Maximum number of digests (hashes of all setting values) that a pooled session remembers to
/// detect changed settings.
const DIGESTS_MAX: usize = 4;

/// Query for the names of the settings whose values are compared each time a pooled session's state
/// is inspected. Reading all of `pg_settings` each time would take ten times as long.
const WATCHED_SETTINGS_QUERY: &str = "SELECT name FROM pg_catalog.pg_show_all_settings() \
    WHERE context OPERATOR(pg_catalog.=) 'user' OR name OPERATOR(pg_catalog.=) 'session_replication_role'";

/// Query that summarizes a backend's session state (settings, temporary schema, cursors,
/// prepared statements) in one row. `{watched}` stands for an array of the names of the settings to
/// compare.
const SUMMARY_QUERY: &str = "SELECT \
    (SELECT pg_catalog.string_agg(pg_catalog.current_setting(n, true), E'\\n') \
       FROM (SELECT pg_catalog.unnest({watched}::pg_catalog.text[])) s(n)), \
    pg_catalog.pg_my_temp_schema(), \
    (SELECT name FROM pg_catalog.pg_cursor() WHERE is_holdable LIMIT 1), \
    EXISTS (SELECT pg_catalog.pg_listening_channels()), \
    (SELECT pg_catalog.sum(CASE WHEN from_sql THEN 1000000 ELSE 1 END) FROM pg_catalog.pg_prepared_statement() \
       WHERE from_sql OR NOT pg_catalog.starts_with(name, 'quorate_proxy_')), \
    pg_catalog.current_setting('role'), \
    pg_catalog.current_setting('default_transaction_isolation')";

/// Columns of [`SUMMARY_QUERY`].
mod summary {
    pub(super) const SETTINGS: usize = 0;
    pub(super) const TEMP_SCHEMA: usize = 1;
    pub(super) const CURSOR: usize = 2;
    pub(super) const LISTENS: usize = 3;
    /// Column with the number of the client's prepared statements. A statement created by SQL
    /// `PREPARE` counts as 1,000,000, so that it is noticed.
    pub(super) const STATEMENTS: usize = 4;
    pub(super) const ROLE: usize = 5;
    pub(super) const ISOLATION: usize = 6;
}

/// This copies the server's whole lock table. PostgreSQL has no other way to list a session's locks.
const ADVISORY_LOCK_QUERY: &str = "SELECT 1 FROM pg_catalog.pg_lock_status() \
    WHERE locktype OPERATOR(pg_catalog.=) 'advisory' AND pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid() LIMIT 1";
/// The second column keeps it out of a parallel worker, which lacks the settings that were reset.
const GET_SETTING_QUERY: &str =
    "SELECT pg_catalog.current_setting($1, true), pg_catalog.pg_backend_pid()";
/// Query for the settings changed in the session, and for those with a dot in their name that a
/// library defines and that are therefore not custom settings.
const SETTINGS: &str = "SELECT name, setting, source, context FROM pg_catalog.pg_show_all_settings() \
    WHERE source OPERATOR(pg_catalog.=) 'session' OR name OPERATOR(pg_catalog.~~) '%.%'";
/// Query for any one temporary object of the session. It reads `pg_depend`, because objects of
/// every kind depend on their schema.
const TEMP_OBJECT_QUERY: &str = "SELECT pg_catalog.pg_describe_object(classid, objid, 0) FROM pg_catalog.pg_depend \
    WHERE refclassid OPERATOR(pg_catalog.=) 'pg_catalog.pg_namespace'::pg_catalog.regclass \
    AND refobjid OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema() LIMIT 1";
const CHANNELS_QUERY: &str = "SELECT pg_catalog.pg_listening_channels()";
const STATEMENTS: &str = "SELECT name, CASE WHEN from_sql THEN statement END, \
    pg_catalog.encode(pg_catalog.timestamptz_send(prepare_time), 'hex') FROM pg_catalog.pg_prepared_statement() \
    WHERE from_sql OR NOT pg_catalog.starts_with(name, 'quorate_proxy_')";
/// Sets a safe `search_path`, quoting and timeouts for catalog queries that are too long to schema-qualify
/// every name. The settings end with the transaction.
const CATALOG_SETTINGS: &str = "SELECT pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true), \
    pg_catalog.set_config('jit', 'off', true), pg_catalog.set_config('statement_timeout', '0', true), \
    pg_catalog.set_config('lock_timeout', '1s', true), \
    CASE WHEN pg_catalog.current_setting('transaction_timeout', true) IS NOT NULL \
      THEN pg_catalog.set_config('transaction_timeout', '0', true) END, \
    pg_catalog.set_config('standard_conforming_strings', 'on', true), \
    pg_catalog.set_config('quote_all_identifiers', 'off', true)";

/// Starts a transaction for catalog queries without qualified names.
pub(super) fn begin_catalog_query(prepared: &mut PreparedSet) -> InternalBatch {
    let mut batch = InternalBatch::default();
    batch.begin(prepared);
    batch.execute(prepared, InternalStatement::Once, CATALOG_SETTINGS, &[]);
    batch
}

/// One inspection of a pooled backend's session state, which must precede passing the connection to
/// another client.
pub(super) struct Inspection<'a> {
    pub(super) server: &'a mut PooledServer,
    pub(super) session: &'a mut SessionState,
    /// If this holds, the session has no advisory lock.
    pub(super) pending: Option<PendingVerdict>,
    /// The client has run nothing since this time.
    pub(super) idle_since: Instant,
    /// The client has run nothing between its last inspection and this time.
    pub(super) used_since: Instant,
    /// Whether the client has disconnected, so that its session settings need not be saved.
    pub(super) is_final: bool,
    /// Whether the proxy has chosen this standby, so that only plain reads have run there.
    pub(super) is_movable: bool,
    /// Buffer for the client's asynchronous notifications that arrive while its session state is
    /// being queried.
    pub(super) for_client: &'a mut Vec<u8>,
}

impl Inspection<'_> {
    /// Queries the backend to update the proxy's record of the session state. Decides whether the
    /// session can move to another server connection, and whether another client can reuse this
    /// one. The caller sets the deadline.
    pub(super) async fn run(&mut self) -> Result<(), Error> {
        let sql = self.summary_sql().await?;
        let known = self.server.catalog.clone();
        let (proofs, mut catalog) = (&known.proofs, known.latest());
        let is_shared = self.server.taint.is_none()
            && catalog.as_ref().is_none_or(|scan| scan.stateful.is_empty());
        if is_shared && self.server.backend.changes.is_none() {
            proofs.start_watch(self.server, self.for_client).await?;
        }
        let listed = self.listed_names();
        let library = &self.server.backend.library;
        let may_hold_lock = library.may_have(flag::HOLDS_LOCK);
        let may_have_run_c = library.may_have(flag::RAN_UNKNOWN_CODE);
        if library.is_active() && library.may_have(flag::LOADED_LIBRARY) {
            self.session.trace.pin_reason = Some((PinReason::Library, "it has loaded a library"));
        }
        self.session.trace.is_seeded |= library.is_active() && library.may_have(flag::HAS_SEED);
        // The pin for unknown names also stands for the private state of C code.
        let is_fully_listed = listed.is_some() && !may_have_run_c;
        if is_fully_listed {
            self.session.forget_unknown_names();
        }
        let (names, results, first, has_lock) = loop {
            let known = catalog.iter().flat_map(|catalog| &catalog.settings.names);
            let names: BTreeSet<String> = listed.clone().unwrap_or_else(|| {
                self.session
                    .trace
                    .names
                    .iter()
                    .chain(known)
                    .chain(&*self.session.placeholders)
                    .cloned()
                    .collect()
            });
            let (mut batch, prepared) =
                (InternalBatch::default(), &mut self.server.backend.internal);
            batch.begin(prepared);
            let first = batch.execute(prepared, InternalStatement::Summary, &sql, &[]);
            names.iter().for_each(|name| {
                _ = batch.execute(
                    prepared,
                    InternalStatement::Get,
                    GET_SETTING_QUERY,
                    &[name.as_bytes()],
                )
            });
            let check = catalog.as_ref().and_then(|catalog| catalog.connection_check.clone());
            check
                .iter()
                // The check would itself count as unknown code.
                .filter(|_| may_have_run_c)
                .for_each(|check| _ = batch.execute(prepared, InternalStatement::Once, check, &[]));
            let locks = (self.pending.is_none() && may_hold_lock).then(|| {
                batch.execute(prepared, InternalStatement::AdvisoryLocks, ADVISORY_LOCK_QUERY, &[])
            });
            let backend = &mut self.server.backend;
            let ddl_check = backend
                .changes
                .is_some()
                .then(|| proofs.add_check(&mut batch, backend, self.pending.as_ref()));
            let results = self.commit(batch).await?;
            if let Some(ddl_check) = ddl_check {
                proofs.finish_check(ddl_check, &results, &mut self.server.backend);
            }
            let has_lock = locks.is_some_and(|locks| !results.rows(locks).is_empty());
            let knows_locks = self.pending.take_if(|pending| !proofs.holds(pending)).is_none();
            let scanned =
                catalog::current_scan(self.server, self.idle_since, self.for_client).await?;
            let is_covered = scanned.connection_check == check
                && (listed.is_some() || scanned.settings.names.is_subset(&names));
            catalog = Some(scanned);
            if is_covered && knows_locks {
                break (names, results, first, has_lock);
            }
        };
        let value = |column| results.value(first, column).unwrap_or_default();
        let with_value = |(i, name): (usize, String)| {
            Some((name.into_bytes(), results.value(first + 1 + i, 0)?.to_vec()))
        };
        let custom: SettingValues = names.into_iter().enumerate().filter_map(with_value).collect();
        self.session
            .trace
            .names
            .drop_unset_guesses(|name| custom.iter().any(|(set, _)| set == name.as_bytes()));
        let has_computed =
            catalog.as_ref().is_some_and(|scan| self.record_stored_code(scan, is_fully_listed));
        let group = self.server.slot.pool.group.clone();
        placeholders::record(self.server, self.session, &group, &custom, has_computed);
        self.session.isolation = Isolation::parse(value(summary::ISOLATION));
        let role = value(summary::ROLE);
        self.session.role = (role != self.server.initial_role).then(|| role.to_vec());

        let pin = self.fetch_details(&results, first, custom).await?;
        let pin = pin.or(self.find_altered_setting().await?);
        let is_stateful = catalog.is_some_and(|catalog| !catalog.stateful.is_empty());
        self.decide_mobility((&results, first), pin, has_lock, is_stateful);
        Ok(())
    }

    /// Returns a pin if a saved value is not the server's, because of the client's encoding.
    async fn find_altered_setting(&mut self) -> Result<Option<(PinReason, String)>, Error> {
        let backend = &mut self.server.backend;
        // No conversion yields other ASCII characters than these.
        let is_suspect = |b: &u8| !b.is_ascii() || b"\\~".contains(b);
        let settings = self.session.settings.iter().chain(&self.session.custom_settings);
        let settings = settings.filter(|_| !self.is_final && backend.parameters.converts_text());
        let suspects: Vec<_> = settings.filter(|(_, value)| value.iter().any(is_suspect)).collect();
        if suspects.is_empty() {
            return Ok(None);
        }
        let sql =
            format!("SELECT 1 FROM pg_catalog.current_setting($1, true) v WHERE {IS_ALTERED}");
        let (mut batch, prepared) = (InternalBatch::default(), &mut backend.internal);
        batch.begin(prepared);
        let checks: Vec<_> = suspects
            .into_iter()
            .map(|(name, _)| batch.execute(prepared, InternalStatement::Once, &sql, &[name]))
            .collect();
        let results = self.commit(batch).await?;
        let is_altered = checks.into_iter().any(|check| !results.rows(check).is_empty());
        Ok(is_altered.then(|| (PinReason::UnknownState, ALTERED_REASON.to_owned())))
    }

    /// Records what stored code may have done to the session's settings. Returns whether it may have
    /// changed one locally under a computed name.
    fn record_stored_code(&mut self, scan: &catalog::CatalogScan, is_fully_listed: bool) -> bool {
        let (trace, stored, mut has_computed) = (&mut self.session.trace, &scan.settings, false);
        if !is_fully_listed {
            let names = &mut trace.names;
            // The query for its value has the name in UTF-8.
            let is_unreadable = self.server.backend.parameters.converts_text()
                && stored.changed_by(&names.mentions).any(|name| !name.is_ascii());
            // Earlier statements must not pin a client to a standby, where it cannot write.
            names.computes_name |= (is_unreadable || stored.computes_name(&names.mentions))
                && (self.server.epoch.is_some()
                    || stored.has_changed_since_capture(&names.mentions));
            has_computed = names.computes_local_name
                || stored.had_recently(&Effect::ComputesLocalName, &names.mentions);
            // The digest leaves out the settings that need a privilege.
            names.saw_builtin |= stored.has_changed_builtin(&names.mentions);
            if stored.had_recently(&Effect::SetsTrigramLimit, &names.mentions) {
                names.add(TRIGRAM_LIMIT.as_bytes(), true);
                names.saw_builtin = true;
            }
            trace.check_names();
            let unseen = &self.server.slot.pool.group.scans.unseen_code;
            if self.server.epoch.is_some() && unseen.existed_after(self.used_since) {
                trace.pin_reason.get_or_insert((PinReason::UnknownSetting, UnseenCode::REASON));
            }
        }
        // Neither a reset nor the server library reaches this state.
        if stored.had_recently(&Effect::BindsBackend, &trace.names.mentions) {
            trace.pin_reason = Some((PinReason::ReplicationFunction, BOUND_TO_BACKEND));
        }
        trace.is_seeded |= stored.had_recently(&Effect::Seeds, &trace.names.mentions);
        trace.names.mentions.covered_by = stored.number;
        has_computed
    }

    /// Decides whether the session can leave its connection, and another client can use that.
    fn decide_mobility(
        &mut self,
        (results, first): (&BatchResults, usize),
        mut pin: Option<(PinReason, String)>,
        has_lock: bool,
        is_stateful: bool,
    ) {
        let has_notice = |text: &str| results.notices.iter().any(|notice| notice == text);
        let backend = &self.server.backend;
        if let Some(cursor) = results.value(first, summary::CURSOR) {
            pin = Some((
                PinReason::Cursor,
                format!("it has the cursor {}", String::from_utf8_lossy(cursor)),
            ));
        }
        let reasons = [
            (has_lock, (PinReason::AdvisoryLock, "it holds an advisory lock")),
            (has_notice(catalog::HAS_DBLINK), (PinReason::Dblink, "it has a dblink connection")),
            (
                backend.parameters.get("session_authorization") != self.server.initial_user,
                (PinReason::SessionAuthorization, "it has changed its SESSION AUTHORIZATION"),
            ),
        ];
        let reason = reasons.into_iter().find_map(|(holds, reason)| holds.then_some(reason));
        let pin = pin.or_else(|| {
            reason.or(self.session.trace.pin_reason).map(|(reason, text)| (reason, text.to_owned()))
        });
        if has_notice(catalog::HAS_REMOTE) {
            self.server.taint = Some(DiscardReason::ForeignConnection);
        } else if is_stateful {
            self.server.taint = Some(DiscardReason::Extension);
        }
        let session = &mut *self.session;
        session.trace.retain_statements(|name| session.statements.get(name).is_some());
        session.mobility = match (pin, session.sticky_reason()) {
            (Some((reason, text)), _) => Mobility::Pinned(reason, text),
            (None, _) if session.trace.is_seeded && !self.is_movable => {
                Mobility::Pinned(PinReason::Seed, SEEDED.to_owned())
            }
            // On a standby that would keep the client from writing.
            (None, Some(reason)) if self.server.epoch.is_some() => Mobility::Sticky(reason),
            (None, _) => Mobility::Free,
        };
    }

    /// Returns the custom settings to read, if the server library has listed them.
    fn listed_names(&mut self) -> Option<BTreeSet<String>> {
        let (backend, session) = (&self.server.backend, &mut *self.session);
        if backend.library.is_active() && !backend.has_settings_of(session) {
            session.digests.clear();
        }
        let mut listed = backend.custom_names()?;
        // The session's next server may lack the library.
        listed.iter().for_each(|name| session.trace.names.add(name.as_bytes(), true));
        session.trace.check_names();
        // The proxy's own settings also count if their values are defaults.
        listed.extend(session.trace.names.iter().filter(|it| it.starts_with("quorate.")).cloned());
        Some(listed)
    }

    async fn commit(&mut self, mut batch: InternalBatch) -> Result<BatchResults, Error> {
        let PooledServer { wire, backend, .. } = self.server;
        batch.commit(&mut backend.internal);
        internal::run(wire, backend, batch, self.for_client).await
    }

    async fn summary_sql(&mut self) -> Result<Arc<str>, Error> {
        if let Some(sql) = &self.server.summary_sql {
            return Ok(sql.clone());
        }
        let (mut batch, prepared) = (InternalBatch::default(), &mut self.server.backend.internal);
        batch.begin(prepared);
        let listed = batch.execute(prepared, InternalStatement::Once, WATCHED_SETTINGS_QUERY, &[]);
        let results = self.commit(batch).await?;
        let names = results.rows(listed).iter().map(|row| String::from_utf8_lossy(column(row, 0)));
        // Exclude library settings: the loaded libraries differ between backends, and so would the
        // digests.
        let is_builtin = |name: &str| !name.contains('.') && !TRANSACTION_SETTINGS.contains(&name);
        let names: Vec<_> = names.filter(|name| is_builtin(name)).collect();
        let sql = SUMMARY_QUERY
            .replace("{watched}", &quote::literal(&format!("{{{}}}", names.join(","))));
        Ok(self.server.summary_sql.insert(sql.into()).clone())
    }

    /// Queries the details of the session state that the summary query found present or changed.
    /// Returns the reason, if any, why the session must stay pinned to its server connection.
    async fn fetch_details(
        &mut self,
        summary: &BatchResults,
        row: usize,
        custom: SettingValues,
    ) -> Result<Option<(PinReason, String)>, Error> {
        let value = |column| summary.value(row, column).unwrap_or_default();
        let (session, backend) = (&mut *self.session, &mut self.server.backend);
        let mut hasher = DefaultHasher::new();
        hasher.write(value(summary::SETTINGS));
        // A name with a dot is either custom, or defined by a library and listed. That is checked
        // when it appears.
        let is_custom =
            |name: &[u8]| session.custom_settings.iter().any(|(known, _)| known == name);
        for (name, value) in custom.iter().filter(|(name, _)| !is_custom(name)) {
            hasher.write(name);
            hasher.write(value);
        }
        let digest = hasher.finish();
        let settings_changed = !self.is_final
            && (std::mem::take(&mut session.trace.names.saw_builtin)
                || !session.digests.contains(&digest));
        let statement_count =
            str::from_utf8(value(summary::STATEMENTS)).ok().and_then(|n| n.parse().ok());
        backend.types.has_temp_schema = value(summary::TEMP_SCHEMA) != b"0";
        let wanted = [
            (settings_changed, InternalStatement::Settings, SETTINGS),
            (backend.types.has_temp_schema, InternalStatement::Temporary, TEMP_OBJECT_QUERY),
            (value(summary::LISTENS) == b"t", InternalStatement::Channels, CHANNELS_QUERY),
            (
                statement_count.unwrap_or(0) != backend.statements.len(),
                InternalStatement::Statements,
                STATEMENTS,
            ),
        ];
        session.channels.clear();
        if !settings_changed {
            session.custom_settings =
                custom.iter().filter(|(name, _)| is_custom(name)).cloned().collect();
        }
        if wanted.iter().all(|(is_wanted, ..)| !is_wanted) {
            return Ok(None);
        }
        let mut batch = InternalBatch::default();
        batch.begin(&mut backend.internal);
        let [settings, temporary, channels, statements] =
            wanted.map(|(is_wanted, statement, sql)| {
                is_wanted.then(|| batch.execute(&mut backend.internal, statement, sql, &[]))
            });
        let results = self.commit(batch).await?;
        let mut pin = None;
        if let Some(settings) = settings {
            pin = self.update_settings(&results, settings, custom, digest);
        }
        if let Some(object) = temporary.and_then(|temporary| results.value(temporary, 0)) {
            pin = Some((
                PinReason::TemporaryObject,
                format!("it has the temporary {}", String::from_utf8_lossy(object)),
            ));
        }
        for channel in channels.iter().flat_map(|channels| results.rows(*channels)) {
            if str::from_utf8(column(channel, 0)).is_err() {
                pin = Some((
                    PinReason::Listen,
                    "it listens on a channel whose name is not in UTF-8".to_owned(),
                ));
            }
            self.session.channels.push(column(channel, 0).to_vec());
        }
        if let Some(statements) = statements {
            pin = self.update_statements(&results, statements).await?.or(pin);
        }
        Ok(pin)
    }

    fn update_settings(
        &mut self,
        results: &BatchResults,
        command: usize,
        mut custom: SettingValues,
        digest: u64,
    ) -> Option<(PinReason, String)> {
        let rows = results.rows(command);
        custom
            .retain(|(name, _)| !rows.iter().any(|row| column(row, 0).eq_ignore_ascii_case(name)));
        let is_of_session = |row: &&_| {
            column(row, 2) == b"session"
                && !TRANSACTION_SETTINGS.iter().any(|name| name.as_bytes() == column(row, 0))
        };
        let rows = rows.iter().filter(is_of_session);
        let settings: SettingValues =
            rows.clone().map(|row| (column(row, 0).to_vec(), column(row, 1).to_vec())).collect();
        let session = &mut *self.session;
        if settings != session.settings || session.digests.len() >= DIGESTS_MAX {
            session.digests.clear();
        }
        (session.settings, session.custom_settings) = (settings, custom);
        session.has_login_settings = self.server.class.has_login_trigger;
        self.server.backend.has_mixed_plans |= session.parses_differently();
        // A SECURITY DEFINER function, or another role, can set what the user could not set again.
        let privileged =
            rows.filter(|_| !self.server.is_superuser).find(|row| column(row, 3) != b"user");
        if privileged.is_none() {
            session.digests.push(digest);
        }
        privileged.map(|row| {
            (
                PinReason::PrivilegedSetting,
                format!("it has changed the setting {}", String::from_utf8_lossy(column(row, 0))),
            )
        })
    }

    /// Synchronizes the session's prepared statements with changes made by SQL commands.
    async fn update_statements(
        &mut self,
        results: &BatchResults,
        command: usize,
    ) -> Result<Option<(PinReason, String)>, Error> {
        let present: BTreeMap<_, _> =
            results.rows(command).iter().map(|row| (column(row, 0), row)).collect();
        let statements = &mut self.session.statements;
        self.server.backend.statements.retain(|name, _| {
            if !present.contains_key(&**name) {
                statements.set(name, None);
            }
            present.contains_key(&**name)
        });
        let (mut new, mut batch) = (Vec::new(), InternalBatch::default());
        batch.begin(&mut self.server.backend.internal);
        for (name, row) in present {
            let prepare_time = Some(column(row, 2).to_vec());
            let is_from_sql = !column(row, 1).is_empty();
            if statements
                .get(name)
                .is_some_and(|known| !is_from_sql || known.prepare_time == prepare_time)
            {
                continue;
            }
            let query = str::from_utf8(column(row, 1)).ok().zip(str::from_utf8(name).ok());
            let query = query.and_then(|(text, name)| prepared::extract_query(text, name));
            let Some(query) = query.filter(|_| !name.starts_with(internal::NAME_PREFIX.as_bytes()))
            else {
                let name = String::from_utf8_lossy(name);
                return Ok(Some((
                    PinReason::PreparedStatement,
                    format!(
                        "its prepared statement {name} was created in a multi-statement query and \
                     cannot be extracted: send PREPARE as a separate query"
                    ),
                )));
            };
            let source = Arc::new(StatementSource::new(&[query.as_bytes(), &[0; 3]].concat()));
            let mut statement = Statement::new(source, self.session.parameters.clone());
            statement.prepare_time = prepare_time;
            batch.describe(name);
            new.push((name, statement));
        }
        if new.is_empty() {
            return Ok(None);
        }
        let described = self.commit(batch).await?;
        for ((name, mut statement), types) in
            new.into_iter().zip(described.descriptions.chunks_exact(2))
        {
            let (parameter_types, columns) =
                (types[0].as_slice().into(), result_columns(&types[1]));
            statement.description = Some(StatementDescription { parameter_types, columns });
            self.server
                .backend
                .statements
                .insert(name.into(), LoadedStatement::Statement(statement.id));
            statement.source.track(name, &mut self.session.trace);
            self.session.statements.set(name, Some(statement));
        }
        Ok(None)
    }
}
