//! Keeps the variable types that one client has looked up from reaching another, on backends without
//! the server library.
//!
//! PL/pgSQL looks them up when a backend first calls a function, and no reset undoes that. An equal
//! `search_path` is not enough to share them: a session can change its path or role, or create a
//! temporary table, when it can no longer leave the backend. So a backend that may have called such
//! a function serves only that client, and only transactions that begin with the same path. If the
//! path is not certain, the backend is closed when the client releases it.
//!
//! A temporary table can hide any type. Its session gets an unused backend if that is known in time,
//! and no other client gets that backend. It can also hide a table in a function's plans, which
//! PostgreSQL notices only for a backend's first temporary table.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use quorate_pgwire::frames::{self, HEADER_BYTES};
use quorate_pgwire::protocol::frontend;
use quorate_pgwire::sql::{lexers, split_cstring, truncate_name};
use quorate_types::lock::MutexExt;

use super::client::PooledClient;
use super::server::PooledServer;
use super::session_state::SessionState;
use super::startup_settings::schemas;
use crate::reasons::DiscardReason;
use crate::sql::mentions::{Key, for_each_key};
use crate::sql::setting_use::{SettingUse, contains};
use crate::sql::statement_effects::StatementEffect;
use crate::sql::stored_settings::{Effect, StoredSettings};

/// Commands that call no function.
const SETTING_COMMANDS: &[&str] = &["set", "reset", "show", "discard"];
/// Number of bytes of a request that are searched for a command that changes the path.
const PREFIX_MAX: usize = 256;
/// Number of bytes of pipelined requests that are searched for a command that changes the path.
const PIPELINE_MAX: usize = 4096;

/// The session state that decides which schemas are searched. `None` stands for the default of the
/// connection's class.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SearchPath {
    setting: Option<Vec<u8>>,
    /// Replaces `$user`, and may lack the privilege to use a schema.
    role: Option<Vec<u8>>,
}

impl SearchPath {
    pub(super) fn of(session: &SessionState) -> Self {
        let setting = session.settings.iter().find(|(name, _)| name == b"search_path");
        // `a,b` and `a, b` are the same path.
        let setting =
            setting.map(|(_, value)| match str::from_utf8(value).ok().and_then(schemas) {
                Some(names) => names.join(",").into_bytes(),
                None => value.clone(),
            });
        Self { setting, role: session.role.clone() }
    }

    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The client that has looked up types, and its path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TypeOrigin {
    client: u64,
    /// `None` for any.
    path: Option<SearchPath>,
}

impl TypeOrigin {
    fn of(client: &PooledClient) -> Self {
        Self { client: client.id, path: Some(SearchPath::of(&client.session)) }
    }
}

/// The types that the functions of a backend may have cached.
#[derive(Debug, Default)]
pub(super) struct CachedTypes {
    origin: Option<TypeOrigin>,
    /// The [`PooledClient::presence`] of that client.
    owner: Weak<()>,
    /// Whether the server library compiles a function again if its types or constants would differ
    /// (`library/compiled_functions.c`). Nothing is then recorded, and they suit every client.
    are_recompiled: bool,
    /// Whether they are recompiled, or the backend's latest inspection found no such function.
    are_impossible: bool,
    /// Whether they may include those of another client than the current one.
    pub(super) are_inherited: bool,
    pub(super) has_temp_schema: bool,
    /// Whether the next client's temporary tables could go unnoticed by the plans of functions, or
    /// these plans could give it the time at which they were made.
    pub(super) need_new_plans: bool,
}

impl CachedTypes {
    pub(super) fn note_library(&mut self, is_active: bool) {
        (self.are_recompiled, self.are_impossible) = (is_active, is_active);
    }

    pub(super) fn note_handoff(&mut self) {
        self.are_inherited = !self.are_recompiled;
    }

    /// Returns a client's reason to need an unused backend, if it applies to this one.
    pub(super) fn unused_reason(&self, reason: Option<DiscardReason>) -> Option<DiscardReason> {
        reason.filter(|reason| !(self.are_recompiled && *reason == DiscardReason::SearchPath))
    }

    pub(super) fn suit(&self, required: Option<&TypeOrigin>) -> bool {
        self.origin.as_ref().zip(required).is_none_or(|(own, required)| {
            own.client == required.client && (required.path.is_none() || own.path == required.path)
        })
    }

    /// Whether the only client that could use the backend has disconnected.
    pub(super) fn are_abandoned(&self) -> bool {
        self.origin.is_some() && self.owner.strong_count() == 0
    }

    /// Whether the client's next request may change the path. Without an inspection before it, the
    /// earlier calls would count as made with either path.
    pub(super) fn need_inspection_before(&self, client: &PooledClient) -> bool {
        !self.are_impossible && client.may_change_path(PREFIX_MAX)
    }

    /// Whether the client's input may change the path, so that the requests behind that must not
    /// reach the types of the earlier path unchecked.
    pub(super) fn need_inspection_after(&self, client: &PooledClient) -> bool {
        self.origin.is_some() && client.may_change_path(PIPELINE_MAX)
    }
}

/// Records the types that a client may have cached since its previous inspection, which found
/// `earlier_path`.
pub(super) fn record(
    server: &mut PooledServer,
    client: &PooledClient,
    earlier_path: &SearchPath,
    ran_ddl: bool,
) {
    let types = &mut server.backend.types;
    if types.are_recompiled {
        return;
    }
    let Some(scan) = server.catalog.latest() else { return };
    let (stored, names) = (&scan.settings, &client.session.trace.names);
    types.are_impossible = stored.count_keys(&Effect::CachesTypes) == 0;
    types.need_new_plans = types.has_temp_schema && stored.has_code || stored.has_relative_time;
    let has_hidden = stored.had_recently(&Effect::HidesType, &names.mentions);
    server.taint = server.taint.or(has_hidden.then_some(DiscardReason::SearchPath));
    let has_called = stored.had_recently(&Effect::CachesTypes, &names.mentions);
    // `CREATE FUNCTION` compiles the function too.
    if types.are_impossible || !(has_called || ran_ddl) {
        return;
    }
    let origin = TypeOrigin::of(client);
    let is_mixed = names.changes_path
        || stored.had_recently(&Effect::ChangesSearchPath, &names.mentions)
        || origin.path.as_ref() != Some(earlier_path)
        || types.origin.as_ref().is_some_and(|earlier| *earlier != origin);
    (types.origin, types.owner) = (Some(origin), Arc::downgrade(&client.presence));
    server.taint = server.taint.or(is_mixed.then_some(DiscardReason::SearchPath));
}

impl PooledClient {
    /// Returns the cached types that the client's next transaction can use; `None` for any.
    pub(super) fn required_types(&self) -> Option<TypeOrigin> {
        if !self.connector.group.has_lacked_library.load(Ordering::Relaxed) {
            return None;
        }
        let stored = self.connector.group.stored_settings.lock_unpoisoned().clone();
        let stored = stored.filter(|stored| stored.count_keys(&Effect::CachesTypes) > 0)?;
        let (texts, is_complete) = first_batch_texts(&self.wire.unread, &self.session);
        let path = SearchPath::of(&self.session);
        // A client that has reset its path must not lose its backend to set the path again.
        let suits_any_path = is_complete
            && self.resume.is_none()
            && self.session.channels.is_empty()
            && texts.iter().all(|text| runs_with_any_path(text, &path, &stored));
        Some(TypeOrigin { client: self.id, path: (!suits_any_path).then_some(path) })
    }

    /// Checks whether the client's next transaction can run on a backend with these types.
    pub(super) fn accepts_types(&self, types: &CachedTypes) -> bool {
        types.origin.as_ref().is_none_or(|origin| *origin == TypeOrigin::of(self))
            || types.suit(self.required_types().as_ref())
    }

    /// Checks whether the client's next transaction begins with a temporary table that may hide a
    /// type. Before the pool's first scan, any may.
    pub(super) fn may_hide_type(&self) -> bool {
        let input = &self.wire.unread;
        // While all backends have the library, this matters only if the next one lacks it.
        if !self.connector.group.has_lacked_library.load(Ordering::Relaxed)
            && !contains(&input[..input.len().min(PREFIX_MAX)], "temp")
        {
            return false;
        }
        let stored = self.connector.group.stored_settings.lock_unpoisoned().clone();
        if stored.as_ref().is_some_and(|stored| stored.count_keys(&Effect::HidesType) == 0) {
            return false;
        }
        let texts = first_batch_texts(input, &self.session).0;
        texts.into_iter().filter(|text| contains(text, "temp")).any(|text| match &stored {
            Some(stored) => reaches(text, stored, &[Effect::HidesType]),
            None => contains(text, "create"),
        })
    }

    /// Searches the first `length` bytes of the input for a command that changes the path.
    fn may_change_path(&self, length: usize) -> bool {
        let prefix = &self.wire.unread[..self.wire.unread.len().min(length)];
        let has_any = |words: [&str; 2]| words.iter().any(|word| contains(prefix, word));
        // This finds `RESET ROLE` too.
        has_any(["search_path", "set role"])
            || has_any(["reset all", "discard all"]) && !SearchPath::of(&self.session).is_default()
    }
}

/// Returns the SQL texts of the first batch of messages, and whether it runs nothing else.
fn first_batch_texts<'a>(mut input: &'a [u8], session: &'a SessionState) -> (Vec<&'a [u8]>, bool) {
    let (mut texts, mut parsed) = (Vec::new(), None);
    while let Ok(Some((tag, length))) = frames::parse_header(input) {
        let Some(body) = input.get(HEADER_BYTES..length) else { break };
        let (first, rest) = split_cstring(body);
        let second = split_cstring(rest).0;
        match tag {
            frontend::QUERY => {
                texts.push(first);
                return (texts, true);
            }
            frontend::SYNC => return (texts, true),
            frontend::PARSE => {
                parsed = Some(first);
                texts.push(second);
            }
            frontend::BIND if parsed != Some(second) => {
                let Some(statement) = session.statements.get(truncate_name(second)) else { break };
                texts.push(statement.source.text());
            }
            frontend::FUNCTION_CALL => break,
            _ => {}
        }
        input = &input[length..];
    }
    (texts, false)
}

/// Checks that a text uses no cached types, and leaves neither an open transaction nor a pin in
/// which later statements could. A query qualifies only until the session has a path of its own.
fn runs_with_any_path(text: &[u8], path: &SearchPath, stored: &StoredSettings) -> bool {
    let mut has_query = false;
    for lexer in lexers(text) {
        let mut is_first = true;
        for token in lexer {
            let is_query = token.is("select");
            let is_allowed = is_query || token.is(";") || token.is_any(SETTING_COMMANDS);
            if is_first && !is_allowed || token.is("into") {
                return false;
            }
            has_query |= is_query;
            is_first = token.is(";");
        }
    }
    if !has_query {
        return true;
    }
    let effects = [
        Effect::CachesTypes,
        Effect::KeepsState,
        Effect::BindsBackend,
        Effect::Seeds,
        Effect::ComputesName,
        Effect::Unknown,
    ];
    let own = StatementEffect::from_text(text);
    let pins = own.outlasts_rollback || own.seeds || SettingUse::of_statement(text).computes_name;
    path.is_default() && !pins && !reaches(text, stored, &effects)
}

/// Checks whether a text may run stored code that has one of these effects.
fn reaches(text: &[u8], stored: &StoredSettings, effects: &[Effect]) -> bool {
    let has_effect = |key: Key| effects.iter().any(|effect| stored.can_have(effect, key));
    let mut is_reached = has_effect(Key::IMPLICIT);
    for_each_key(text, 0, &mut |key| is_reached |= has_effect(key));
    is_reached
}
