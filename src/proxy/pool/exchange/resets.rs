//! Makes `RESET` and `DISCARD ALL` return to the client's [startup
//! values](crate::pool::startup_settings).
//!
//! A `SET` directly follows each such statement, so that both are committed or rolled back
//! together. The client does not see its reply.

use std::collections::VecDeque;

use quorate_pgwire::frames::{message, statement_message};
use quorate_pgwire::protocol::{backend, frontend};
use quorate_pgwire::quote;
use quorate_pgwire::sql::{Lexer, Token, split_cstring, truncate_name};

use super::requests::internal_query;
use super::{Exchange, Name, PendingRequest};
use crate::pool::session_state::{BackendState, SessionState};
use crate::pool::startup_settings::{StartupSettings, set_statement};
use crate::pool::statements::StatementSource;
use crate::sql::setting_names::read_parameters;
use crate::sql::setting_use::{ALL, SettingUse, contains, is_default, split_target};

/// Client encodings in which a byte of a character can look like a backslash.
const UNSAFE_ENCODINGS: [&[u8]; 7] =
    [b"SJIS", b"SHIFT_JIS_2004", b"BIG5", b"GBK", b"UHC", b"GB18030", b"JOHAB"];
/// More tokens than any statement that resets a setting has.
const TOKENS_MAX: usize = 16;
/// The field of an error with its position in the query string.
const POSITION_FIELD: u8 = b'P';

/// The proxy's additions to the requests that are outstanding.
#[derive(Debug, Default)]
pub(super) struct Resets {
    /// For each `SET` and `RESET` of the running query, whether the proxy has added it.
    is_added: VecDeque<bool>,
    /// The positions and lengths, in characters, of the text that was added to the running query.
    insertions: Vec<(usize, usize)>,
    /// Whether the running query was sent in the extended protocol.
    is_converted: bool,
    /// The statements that must follow the execution of a portal.
    portals: Vec<(Name, Vec<String>)>,
}

/// A statement that starts with `SET`, `RESET` or `DISCARD ALL`.
struct SettingCommand {
    /// Byte offset after its last token.
    end: usize,
    is_discard: bool,
    /// The statements that must follow it.
    restores: Vec<String>,
}

fn may_reset(text: &[u8]) -> bool {
    contains(text, "set") || contains(text, "discard")
}

fn parse_command(tokens: &[Token<'_>], startup: &StartupSettings) -> Option<SettingCommand> {
    let (first, rest) = tokens.split_first()?;
    let is_discard = first.is("discard") && matches!(rest, [all] if all.is(ALL));
    if !is_discard && !first.is_any(&["set", "reset"]) {
        return None;
    }
    let (is_local, name, rest) = split_target(rest);
    let resets = if first.is("set") { is_default(&name, rest) } else { rest.is_empty() };
    let restores = startup
        .values()
        .filter(|(own, _)| resets && (name == own.as_bytes() || name == ALL.as_bytes()))
        .map(|(name, value)| set_statement(name, value, is_local));
    Some(SettingCommand { end: tokens.last()?.end(), is_discard, restores: restores.collect() })
}

/// Returns the commands of a query string that concern settings, and the number of all commands.
fn commands(text: &[u8], escapes: bool, startup: &StartupSettings) -> (Vec<SettingCommand>, usize) {
    let (mut found, mut count, mut statement) = (Vec::new(), 0, Vec::new());
    let mut lexer = Lexer::new(text, escapes);
    for token in lexer.by_ref().map(Some).chain([None]) {
        match token.filter(|token| !token.is(";")) {
            Some(token) if statement.len() < TOKENS_MAX => statement.push(token),
            Some(_) => {}
            None => {
                found.extend(parse_command(&statement, startup));
                count += usize::from(!statement.is_empty());
                statement.clear();
            }
        }
    }
    found.retain(|_| !lexer.is_unterminated);
    (found, count)
}

/// Returns a statement that fails instead of one whose reset of `name` the proxy cannot amend.
fn refusal(name: &str) -> String {
    let block = format!(
        "BEGIN RAISE feature_not_supported USING \
         MESSAGE = 'cannot return \"{name}\" to its startup value within this statement on a pooled connection', \
         HINT = 'Send RESET as a statement of its own, or retry the transaction.'; END"
    );
    format!("DO {}", quote::literal(&block))
}

fn nested_reset<'a>(text: &[u8], startup: &'a StartupSettings) -> Option<&'a str> {
    startup.detached().next()?;
    let resets = SettingUse::of_statement(text).resets;
    let mut names = startup.detached().map(|(name, _)| name);
    names.find(|name| resets.contains(*name) || resets.contains(ALL))
}

impl Exchange {
    /// Checks whether a query may have to be amended. It must then wait for earlier requests.
    pub(super) fn query_resets(text: &[u8], session: &SessionState) -> bool {
        let startup = &session.startup;
        let restores = |escapes| {
            commands(text, escapes, startup).0.iter().any(|command| !command.restores.is_empty())
        };
        startup.values().next().is_some()
            && may_reset(text)
            && (restores(false)
                || text.contains(&b'\\') && restores(true)
                || nested_reset(text, startup).is_some())
    }

    /// Sends a query for which [`Self::query_resets`] holds.
    pub(super) fn send_resetting_query(
        &mut self,
        text: &[u8],
        session: &SessionState,
        backend: &BackendState,
        out: &mut Vec<u8>,
    ) {
        let query = |text: &[u8]| message(frontend::QUERY, &[text, b"\0"].concat());
        let (startup, encoding) = (&session.startup, backend.parameters.get("client_encoding"));
        // Text must never be added within a string. Changes of these settings are reported only at
        // the end of a batch.
        let is_ambiguous = text.contains(&b'\\') && self.in_batch
            || !text.is_ascii() && UNSAFE_ENCODINGS.contains(&encoding);
        let first = startup.detached().next().map(|(name, _)| name);
        match nested_reset(text, startup).or(first.filter(|_| is_ambiguous)) {
            Some(name) => return out.extend(query(refusal(name).as_bytes())),
            None if is_ambiguous => return out.extend(query(text)),
            None => {}
        }
        let escapes = backend.parameters.get("standard_conforming_strings") == b"off";
        let (commands, count) = commands(text, escapes, startup);
        // DISCARD ALL fails in a query string with other statements.
        if let ([SettingCommand { is_discard: true, restores, .. }], 1) = (&commands[..], count) {
            // Like any simple query, it destroys the unnamed statement.
            out.extend(statement_message(frontend::CLOSE, b""));
            out.extend(internal_query("DISCARD ALL"));
            out.extend(restores.iter().flat_map(|sql| internal_query(sql)));
            out.extend(message(frontend::SYNC, b""));
            self.resets.is_added = vec![true; restores.len()].into();
            self.resets.is_converted = true;
            return;
        }
        let (mut amended, mut copied, mut characters) = (Vec::new(), 0, 0);
        for SettingCommand { end, restores, .. } in commands.iter().filter(|c| !c.is_discard) {
            self.resets.is_added.push_back(false);
            for sql in restores {
                let part = &text[std::mem::replace(&mut copied, *end)..*end];
                let begins_character = |b: &&u8| encoding != b"UTF8" || **b & 0xc0 != 0x80;
                characters += part.iter().filter(begins_character).count();
                amended.extend([part, b"; ", sql.as_bytes()].concat());
                self.resets.insertions.push((characters, sql.len() + 2));
                self.resets.is_added.push_back(true);
            }
        }
        amended.extend_from_slice(&text[copied..]);
        out.extend(query(&amended));
    }

    /// Examines a statement that is about to be prepared.
    pub(super) fn parse_reset(
        &mut self,
        text: &[u8],
        session: &mut SessionState,
        out: &mut Vec<u8>,
    ) {
        if !may_reset(text) {
            return;
        }
        let first = Lexer::new(text, false).find(|token| !token.is(";"));
        session.startup.has_prepared_reset |=
            first.is_some_and(|first| first.is_any(&["set", "reset", "discard"]));
        if let Some(name) = nested_reset(text, &session.startup) {
            self.push_query(&refusal(name), out);
        }
    }

    /// Examines a Bind message. Returns `false` if it must wait for the outcome of a Parse.
    pub(super) fn bind_reset(&mut self, body: &[u8], session: &SessionState) -> bool {
        if !session.startup.has_prepared_reset {
            return true;
        }
        let (portal, rest) = split_cstring(body);
        let name = truncate_name(split_cstring(rest).0);
        let restores = |source: &StatementSource| {
            let text = Some(source.text()).filter(|_| source.effect.changes_session)?;
            let command = commands(text, false, &session.startup).0.pop();
            command.filter(|command| !command.restores.is_empty())
        };
        let known = session.statements.get(name).and_then(|known| restores(&known.source));
        let parsed = self.being_parsed(name);
        if parsed.is_some_and(|new| known.is_some() || new.and_then(restores).is_some()) {
            return false;
        }
        self.resets.portals.retain(|(bound, _)| **bound != *portal);
        if let Some(SettingCommand { is_discard, mut restores, .. }) = known {
            // DISCARD ALL commits at once, whatever becomes of its batch.
            if is_discard {
                restores.insert(0, "BEGIN".to_owned());
                restores.push("COMMIT".to_owned());
            }
            self.resets.portals.push((portal.into(), restores));
        }
        true
    }

    /// Returns the source of the latest unanswered Parse of a statement.
    fn being_parsed(&self, name: &[u8]) -> Option<Option<&StatementSource>> {
        self.pending.iter().rev().find_map(|request| match request {
            PendingRequest::Parse(parsed, source) if **parsed == *name => Some(source.as_deref()),
            _ => None,
        })
    }

    /// Makes a Bind fail that may pass NULL to `set_config` for a detached setting.
    pub(super) fn refuse_null_value(
        &mut self,
        body: &[u8],
        session: &SessionState,
        out: &mut Vec<u8>,
    ) {
        let (statement, rest) = split_cstring(split_cstring(body).1);
        let statement = truncate_name(statement);
        let is_reset = |name: &&str| {
            let known = || session.statements.get(statement).map(|known| &*known.source);
            let Some(source) = self.being_parsed(statement).unwrap_or_else(known) else {
                return false;
            };
            let mut values = Vec::new();
            let may_be_null =
                read_parameters(rest, &mut values).is_none() || values.contains(&None);
            let is_passed =
                values.iter().flatten().any(|v| v.eq_ignore_ascii_case(name.as_bytes()));
            may_be_null && {
                let found = SettingUse::of_statement(source.text());
                found.may_reset.contains(*name) || is_passed && !found.name_parameters.is_empty()
            }
        };
        let names = session.startup.detached().map(|(name, _)| name);
        if let Some(name) = names.filter(|name| session.trace.names.may_reset(name)).find(is_reset)
        {
            self.push_query(&refusal(name), out);
        }
    }

    /// Follows an Execute message with the statements that its portal needs.
    pub(super) fn execute_reset(&mut self, body: &[u8], out: &mut Vec<u8>) {
        let portals = &mut self.resets.portals;
        if let Some(at) = portals.iter().position(|(name, _)| **name == *split_cstring(body).0) {
            portals.swap_remove(at).1.iter().for_each(|sql| self.push_query(sql, out));
        }
    }
}

impl Resets {
    /// Checks whether a reply to the running query answers something that the proxy has added.
    pub(super) fn hides(&mut self, tag: u8, body: &[u8]) -> bool {
        match tag {
            backend::COMMAND_COMPLETE if body.starts_with(b"SET") || body.starts_with(b"RESET") => {
                self.is_added.pop_front() == Some(true)
            }
            backend::PARSE_COMPLETE | backend::BIND_COMPLETE | backend::CLOSE_COMPLETE => {
                self.is_converted
            }
            backend::READY_FOR_QUERY => {
                self.is_added.clear();
                self.insertions.clear();
                self.is_converted = false;
                false
            }
            _ => false,
        }
    }

    /// Returns an error with its position in the client's own text, if the proxy has added to that.
    pub(super) fn correct_position(&self, body: &[u8]) -> Option<Vec<u8>> {
        if self.insertions.is_empty() || !body.ends_with(&[0, 0]) {
            return None;
        }
        let corrected = |field: &[u8]| {
            let digits = str::from_utf8(field.strip_prefix(&[POSITION_FIELD])?).ok()?;
            let remove = |position: usize, (at, length): &(usize, usize)| match position > *at {
                true => position.saturating_sub(*length).max(*at),
                false => position,
            };
            let position = self.insertions.iter().fold(digits.parse().ok()?, remove);
            Some([&[POSITION_FIELD], position.to_string().as_bytes()].concat())
        };
        let fields = body.split(|b| *b == 0).map(|f| corrected(f).unwrap_or_else(|| f.to_vec()));
        Some(message(backend::ERROR_RESPONSE, &fields.collect::<Vec<_>>().join(&0)))
    }
}
