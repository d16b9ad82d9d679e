//! A client's prepared statements.
//!
//! Each Parse reaches a server under the client's own name, so it means what it would mean on a
//! direct connection. After the client has moved, a statement is prepared again when it is first
//! used, with its original parameter types, under its original time zone and date style, and with a
//! check of its result columns. With the server library, an equal statement can take its place.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::frontend;
use quorate_pgwire::quote;
use quorate_pgwire::sql::{self, Lexer, Token, is_relative_time, split_cstring, truncate_name};

use super::parameters::ReportedParameters;
use crate::recovery::StatementTexts;
use crate::routing::read_classifier::{self, ReadClass};
use crate::sql::footprint::Footprint;
use crate::sql::mentions::Key;
use crate::sql::session_tracker::SessionTracker;
use crate::sql::statement_effects::StatementEffect;

static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// The content of a Parse message.
#[derive(Debug)]
pub(super) struct StatementSource {
    /// The message body after the name: the text, and the declared parameter types.
    body: Box<[u8]>,
    pub(super) effect: StatementEffect,
    pub(super) footprint: Footprint,
    keys: Box<[Key]>,
    /// The other prepared statements that this statement's SQL text refers to.
    pub(super) references: Vec<StatementReference>,
    routing: OnceLock<(ReadClass, Vec<Box<[u8]>>)>,
    constants: OnceLock<ConstantKind>,
}

/// The kind of constants that make a prepared statement's meaning depend on when, and under which
/// settings, it is parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ConstantKind {
    None,
    /// The statement has string constants, which are parsed according to the session's settings.
    Strings,
    /// The statement has a constant such as `'now'`, whose value depends on when it is parsed.
    RelativeTime,
}

impl StatementSource {
    pub(super) fn new(body: &[u8]) -> Self {
        let text = split_cstring(body).0;
        let effect = StatementEffect::from_text(text);
        let references = references(text, effect);
        let mut keys = Vec::new();
        let footprint = Footprint::of_statement(text, &mut |key| keys.push(key));
        keys.sort_unstable();
        keys.dedup();
        Self {
            body: body.into(),
            effect,
            footprint,
            keys: keys.into(),
            references,
            routing: OnceLock::new(),
            constants: OnceLock::new(),
        }
    }

    /// Records that a session prepares this statement.
    pub(super) fn track(&self, name: &[u8], tracker: &mut SessionTracker) {
        let is_prepared = self.effect.is_kept(name);
        self.keys.iter().for_each(|key| tracker.names.mentions.insert(*key, is_prepared));
        tracker.parse(name, self.text(), self.effect);
    }

    pub(super) fn has_body(&self, body: &[u8]) -> bool {
        *self.body == *body
    }

    pub(super) fn text(&self) -> &[u8] {
        split_cstring(&self.body).0
    }

    /// Returns whether the statement could run on a standby, and the identifiers in its text.
    pub(super) fn routing(&self) -> &(ReadClass, Vec<Box<[u8]>>) {
        self.routing.get_or_init(|| {
            let mut names = Vec::new();
            let reads = read_classifier::classify(self.text(), &mut names);
            (reads, names.into_iter().map(Into::into).collect())
        })
    }

    fn constants(&self) -> ConstantKind {
        let of = |token: Token<'_>| {
            let is_relative = is_relative_time(&token.string()?);
            Some(if is_relative { ConstantKind::RelativeTime } else { ConstantKind::Strings })
        };
        let all = || sql::lexers(self.text()).flatten().filter_map(of).max();
        *self.constants.get_or_init(|| all().unwrap_or(ConstantKind::None))
    }

    /// Whether PostgreSQL insists that the result columns stay the same. It does not for utility
    /// statements.
    fn has_fixed_result(&self) -> bool {
        let first = Lexer::new(self.text(), false).next();
        !first.is_some_and(|word| word.is_any(&["fetch", "execute", "call", "show", "explain"]))
    }
}

/// A use of prepared statements in SQL text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum StatementReference {
    /// The SQL text executes or describes the prepared statement of this name, so the backend needs
    /// its definition.
    Definition(Box<[u8]>),
    /// The SQL only needs a prepared statement of this name to exist: it deallocates the name, or
    /// prepares it a second time.
    Name(Box<[u8]>),
    /// The SQL text reads `pg_prepared_statements`, and so refers to all of the client's prepared
    /// statements.
    All,
}

/// Returns the prepared statements that an SQL text refers to.
pub(super) fn references(text: &[u8], effect: StatementEffect) -> Vec<StatementReference> {
    let mut found = Vec::new();
    for lexer in effect.names_statements.then(|| sql::lexers(text)).into_iter().flatten() {
        let mut previous: Option<Token<'_>> = None;
        for token in lexer {
            match (previous.replace(token), token.name()) {
                (_, Some(name)) if *name == *b"pg_prepared_statements" => {
                    found.push(StatementReference::All)
                }
                (Some(word), Some(name)) if word.is("execute") => {
                    found.push(StatementReference::Definition(name.into()));
                }
                (Some(word), Some(name)) if word.is_any(&["deallocate", "prepare"]) => {
                    found.push(StatementReference::Name(name.into()));
                }
                _ => {}
            }
        }
    }
    found
}

/// The server's description of a statement when it was first prepared.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct StatementDescription {
    /// The body of ParameterDescription, which has the layout of the types in Parse.
    pub(super) parameter_types: Box<[u8]>,
    /// The prepared statement's result columns, as encoded by [`result_columns`]; empty if the
    /// server sent NoData.
    pub(super) columns: Box<[u8]>,
}

/// The name, type and type modifier of each column in the body of a RowDescription.
pub(super) fn result_columns(body: &[u8]) -> Box<[u8]> {
    let (mut columns, mut rest) = (Vec::new(), body.get(2..).unwrap_or_default());
    while !rest.is_empty() {
        let (name, after) = split_cstring(rest);
        let Some((field, after)) = after.split_first_chunk::<18>() else { break };
        columns.extend([name, b"\0", &field[6..10], &field[12..16]].concat());
        rest = after;
    }
    columns.into()
}

/// A statement that a server has accepted from a client.
#[derive(Debug, Clone)]
pub(super) struct Statement {
    /// Distinguishes this prepared statement from earlier ones of the same name.
    pub(super) id: u64,
    pub(super) source: Arc<StatementSource>,
    pub(super) description: Option<StatementDescription>,
    /// The server's ParameterStatus values, such as the time zone, when the statement was first
    /// prepared.
    parsed_under: Arc<ReportedParameters>,
    /// The `prepare_time` from `pg_prepared_statements`, if the statement was created by SQL
    /// `PREPARE`.
    pub(super) prepare_time: Option<Vec<u8>>,
}

impl Statement {
    pub(super) fn new(source: Arc<StatementSource>, parsed_under: Arc<ReportedParameters>) -> Self {
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Self { id, source, description: None, parsed_under, prepare_time: None }
    }

    /// Describes the copy that is about to be prepared, unless it cannot serve other clients.
    pub(super) fn share(&self) -> Option<SharedStatement> {
        let source = &self.source;
        let is_shareable = self.description.is_some()
            && self.prepare_time.is_none()
            && source.references.is_empty()
            && source.constants() != ConstantKind::RelativeTime
            && source.has_fixed_result();
        let next_id = NEXT_ID.load(Ordering::Relaxed);
        is_shareable.then(|| SharedStatement { statement: self.clone(), next_id })
    }

    /// Encodes the Parse message that prepares this statement again on another backend.
    pub(super) fn encode_parse(&self, name: &[u8]) -> Vec<u8> {
        let (text, declared) = split_cstring(&self.source.body);
        let types = self.description.as_ref().map_or(declared, |d| &d.parameter_types);
        message(frontend::PARSE, &[name, b"\0", text, b"\0", types].concat())
    }

    /// Returns two queries to run before and after preparing this statement again. The first
    /// applies the settings, such as the time zone, under which its string constants were first
    /// parsed; the second reverts them. `None` if no setting needs to change.
    pub(super) fn settings_swap(
        &self,
        current: Option<&ReportedParameters>,
    ) -> Option<[String; 2]> {
        let (mut apply, mut revert) = (Vec::new(), Vec::new());
        let has_strings = self.source.constants() != ConstantKind::None;
        for (name, value) in self.parsed_under.affecting_constants(current).filter(|_| has_strings)
        {
            // The server keeps the current value: it does not report a change before the end of the
            // batch.
            let (saved, value) =
                (format!("quorate.saved_{name}"), quote::literal(&String::from_utf8_lossy(value)));
            let set =
                |name: &str, value: &str| format!("pg_catalog.set_config('{name}', {value}, true)");
            let get = |name: &str| format!("pg_catalog.current_setting('{name}')");
            apply.extend([set(&saved, &get(name)), set(name, &value)]);
            revert.push(set(name, &get(&saved)));
        }
        (!apply.is_empty())
            .then(|| [apply, revert].map(|calls| format!("SELECT {}", calls.join(", "))))
    }

    /// Whether `columns` differ from the result columns that the client knows for this prepared
    /// statement, so that it would misread rows.
    pub(super) fn conflicts_with(&self, columns: &[u8]) -> bool {
        self.description.as_ref().is_some_and(|d| *d.columns != *columns)
            && self.source.has_fixed_result()
    }
}

/// A statement that the proxy has prepared again on a backend.
#[derive(Debug)]
pub(super) struct SharedStatement {
    /// Has the ID of the statement that it currently stands for.
    statement: Statement,
    /// Statements from this ID on are newer than the copy. Their names may mean newer objects.
    next_id: u64,
}

impl SharedStatement {
    /// Makes the copy stand for `wanted`, if it is still `loaded` and preparing `wanted` instead
    /// would have given the same statement. The settings must not have changed since then.
    pub(super) fn pass_to(&mut self, wanted: &Statement, loaded: &mut LoadedStatement) -> bool {
        let copy = &mut self.statement;
        let is_equal = *loaded == LoadedStatement::Statement(copy.id)
            && wanted.id < self.next_id
            && wanted.prepare_time.is_none()
            && wanted.source.body == copy.source.body
            && wanted.description == copy.description
            && wanted.parsed_under.affecting_constants(Some(&copy.parsed_under)).next().is_none();
        if is_equal {
            (copy.id, *loaded) = (wanted.id, LoadedStatement::Statement(wanted.id));
        }
        is_equal
    }
}

/// Undo log entry: a prepared statement name, and the statement that it referred to before the
/// change.
type UndoEntry = (Box<[u8]>, Option<Statement>);

/// The statements of a client by name. The unnamed statement has the empty name.
#[derive(Debug, Default)]
pub(super) struct Statements {
    by_name: BTreeMap<Box<[u8]>, Statement>,
    /// Undo log of the changes since [`Self::checkpoint`].
    undo: Option<Vec<UndoEntry>>,
}

impl StatementTexts for Statements {
    fn text(&self, name: &[u8]) -> Option<&[u8]> {
        Some(self.get(truncate_name(name))?.source.text())
    }
}

impl Statements {
    pub(super) fn get(&self, name: &[u8]) -> Option<&Statement> {
        self.by_name.get(name)
    }

    pub(super) fn get_mut(&mut self, name: &[u8]) -> Option<&mut Statement> {
        self.by_name.get_mut(name)
    }

    /// The names of the named statements.
    pub(super) fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.by_name.keys().map(|name| &**name).filter(|name| !name.is_empty())
    }

    /// Defines a statement, or with `None` removes it.
    pub(super) fn set(&mut self, name: &[u8], statement: Option<Statement>) {
        let previous = match statement {
            Some(statement) => self.by_name.insert(name.into(), statement),
            None => self.by_name.remove(name),
        };
        if let Some(undo) = &mut self.undo {
            undo.push((name.into(), previous));
        }
    }

    /// Starts recording changes to the client's prepared statements, so that they can be undone if
    /// its messages are retried on another server.
    pub(super) fn checkpoint(&mut self) {
        self.undo.get_or_insert_default().clear();
    }

    /// Reverts the changes to the client's prepared statements since the last checkpoint.
    pub(super) fn rollback(&mut self) {
        for (name, previous) in self.undo.take().into_iter().flatten().rev() {
            self.set(&name, previous);
        }
    }

    /// Whether a statement has a constant such as `'now'`, and so would mean something else if it
    /// were parsed again.
    pub(super) fn depend_on_parse_time(&self) -> bool {
        // The unnamed statement lives too briefly to be worth a connection.
        self.by_name
            .iter()
            .filter(|(name, _)| !name.is_empty())
            .any(|(_, statement)| statement.source.constants() == ConstantKind::RelativeTime)
    }
}

/// The kind of statement that a server connection has under one of its client's statement names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LoadedStatement {
    /// The backend has prepared the client's actual statement, identified by its [`Statement::id`].
    Statement(u64),
    /// An empty statement that only occupies the name. Unlike the real one, it can always be
    /// prepared.
    Placeholder,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn statement(text: &str, parameters: &Arc<ReportedParameters>) -> Option<Statement> {
        let source = StatementSource::new(format!("{text}\0\0\0").as_bytes());
        Some(Statement::new(Arc::new(source), parameters.clone()))
    }

    #[test]
    fn references_are_found_outside_strings_and_comments() {
        let text = b"EXPLAIN EXECUTE A(1); /* execute b */ DEALLOCATE \"C\"; SELECT 'execute d'";
        let expected = [
            StatementReference::Definition(b"a"[..].into()),
            StatementReference::Name(b"C"[..].into()),
        ];
        assert_eq!(references(text, StatementEffect::from_text(text)), expected);
    }

    #[test]
    fn only_constants_tie_a_statement_to_its_settings() {
        let (before, mut after) =
            (Arc::new(ReportedParameters::default()), ReportedParameters::default());
        after.set("TimeZone", b"Asia/Tokyo");
        let swaps = |text, current| {
            statement(text, &before).and_then(|s| s.settings_swap(Some(current))).is_some()
        };
        assert!(
            !swaps("SELECT $1::timestamptz", &after)
                && !swaps("SELECT timestamptz '2026-01-01'", &before)
        );
        assert!(swaps("SELECT timestamptz '2026-01-01'", &after));
        let mut statements = Statements::default();
        statements.set(b"a", statement("SELECT 'nowhere'", &before));
        assert!(!statements.depend_on_parse_time());
        statements.set(b"a", statement("SELECT 'Now'::timestamp", &before));
        assert!(statements.depend_on_parse_time());
        for text in [
            "SELECT '10:00 today'::timestamp",
            "SELECT 'today UTC'::timestamptz",
            "SELECT 'today 10:00 PM MET DST'::timestamptz",
            "SELECT 'tomorrow at 10:00 pm on Monday America/New_York AD'::timestamptz",
            "SELECT 'at now'::timestamptz",
            "SELECT 'now()'::timestamptz",
            "SELECT '[now,)'::tstzrange",
            "SELECT '{yesterday}'::date[]",
        ] {
            statements.set(b"a", statement(text, &before));
            assert!(statements.depend_on_parse_time(), "{text}");
        }
        for text in ["SELECT 'Buy now!'", "SELECT 'pay-now'", "SELECT 'Order ships today'"] {
            statements.set(b"a", statement(text, &before));
            assert!(!statements.depend_on_parse_time(), "{text}");
        }
    }

    #[test]
    fn changes_since_a_checkpoint_can_be_reverted() {
        let (parameters, mut statements) = (Arc::default(), Statements::default());
        statements.set(b"a", statement("SELECT 1", &parameters));
        statements.checkpoint();
        statements.set(b"a", None);
        statements.set(b"a", statement("SELECT 2", &parameters));
        statements.set(b"b", statement("SELECT 3", &parameters));
        statements.rollback();
        assert!(statements.names().eq([b"a"]));
        assert_eq!(statements.get(b"a").map(|s| s.source.text()), Some(&b"SELECT 1"[..]));
    }
}
