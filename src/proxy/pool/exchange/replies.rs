//! Matches the server's replies with pending requests and forwards them to the client.

use std::sync::Arc;

use quorate_pgwire::error_response::error_field;
use quorate_pgwire::frames::{self, HEADER_BYTES, INSPECT_BYTES_MAX, message};
use quorate_pgwire::protocol::{backend, field, transaction_status};
use quorate_pgwire::sql::split_cstring;

use super::{CopyIn, Exchange, PendingRequest, Remainder};
use crate::pool::library::NEEDS_PRIMARY;
use crate::pool::session_state::{BackendState, SessionState};
use crate::pool::statements::{LoadedStatement, Statement, StatementDescription, result_columns};
use crate::reasons::PinReason;
use crate::session::commit_guard::needs_body;
use crate::session::outdated_statement::RESULT_TYPE_CHANGED;

/// Why the server's replies cannot simply be passed on. The connection is unusable afterwards.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Interruption {
    /// The server ends the session with this ErrorResponse.
    Fatal(Vec<u8>),
    /// Resetting the backend's session for this client failed with this ErrorResponse, and the
    /// server has skipped the client's messages.
    ResetFailed(Vec<u8>),
    /// The server raised an error whose SQLSTATE the caller asked to handle itself, instead of
    /// having it forwarded to the client.
    Refused,
    /// The server library has found that a standby may answer differently than the primary.
    NeedsPrimary,
    /// A server reply does not match the oldest pending request.
    OutOfSync,
}

impl Exchange {
    /// Moves the server's replies in `input` that are meant for the client to `out`, and returns
    /// how many bytes are consumed. Stops with an error at an ErrorResponse whose SQLSTATE is in
    /// `refusals`. `observe` is called with the messages that are needed to detect commits that the
    /// synchronous standbys have not flushed.
    pub(crate) fn receive(
        &mut self,
        input: &[u8],
        (session, backend): (&mut SessionState, &mut BackendState),
        (refusals, mut observe): (&[&str], impl FnMut(u8, &[u8])),
        out: &mut Vec<u8>,
    ) -> Result<usize, Interruption> {
        let mut at = self.to_client.advance(input, out);
        while let Some((tag, length)) =
            frames::parse_header(&input[at..]).map_err(|_| Interruption::OutOfSync)?
        {
            let available = length.min(input.len() - at);
            let needed = match tag {
                _ if session.probe.is_some()
                    && matches!(self.pending.front(), Some(PendingRequest::Probe(_))) =>
                {
                    length
                }
                backend::DATA_ROW | backend::COPY_DATA => HEADER_BYTES,
                backend::ERROR_RESPONSE | backend::NOTICE_RESPONSE => length.min(INSPECT_BYTES_MAX),
                backend::FUNCTION_CALL_RESPONSE => HEADER_BYTES,
                _ => length,
            };
            if available < needed {
                break;
            }
            let body = &input[at + HEADER_BYTES..at + available];
            if needs_body(tag) && (self.resetting == 0 || tag == backend::ERROR_RESPONSE) {
                observe(tag, body);
            }
            let mut is_forwarded = match tag {
                backend::DATA_ROW | backend::COPY_DATA => self.resetting == 0 && !self.is_loading,
                backend::PARAMETER_STATUS
                    if self.is_split_read && self.resetting == 0 && body == NEEDS_PRIMARY =>
                {
                    return Err(Interruption::NeedsPrimary);
                }
                backend::PARAMETER_STATUS => {
                    backend.update_parameter(body);
                    false
                }
                backend::ERROR_RESPONSE => {
                    backend.has_mixed_plans |= session.trace.names.is_changing_constants;
                    self.handle_error(body, session, refusals, out)?
                }
                _ if self.resetting > 0 => {
                    self.resetting -= usize::from(matches!(
                        tag,
                        backend::COMMAND_COMPLETE | backend::CLOSE_COMPLETE
                    ));
                    false
                }
                backend::NOTICE_RESPONSE => {
                    // The client already received this statement's notices when it first prepared
                    // it.
                    !matches!(self.pending.front(), Some(PendingRequest::Load(..)))
                }
                backend::NOTIFICATION_RESPONSE => true,
                _ if self.resync.is_some() => self.resynchronize(tag, body, out),
                _ => self
                    .match_reply(tag, body, session, backend, out)
                    .ok_or(Interruption::OutOfSync)?,
            };
            if let Some(probe) = &mut session.probe
                && (is_forwarded || tag == backend::ERROR_RESPONSE)
                && let Some(replacement) = probe.received(tag, body)
            {
                out.extend(replacement);
                is_forwarded = false;
            }
            if is_forwarded {
                out.extend_from_slice(&input[at..at + available]);
            }
            self.to_client = Remainder { bytes: length - available, is_dropped: !is_forwarded };
            at += available;
        }
        Ok(at)
    }

    /// Matches a reply with the oldest request. Returns whether it is for the client; `None` if it
    /// does not match.
    fn match_reply(
        &mut self,
        tag: u8,
        body: &[u8],
        session: &mut SessionState,
        backend: &mut BackendState,
        out: &mut Vec<u8>,
    ) -> Option<bool> {
        // The probe removes its replies from the client's.
        if let PendingRequest::Probe(last) = self.pending.front()? {
            if tag == *last {
                self.pending.pop_front();
            }
            return Some(true);
        }
        if matches!(self.pending.front()?, PendingRequest::InternalQuery) {
            if tag == backend::COMMAND_COMPLETE {
                self.pending.pop_front();
            }
            return Some(false);
        }
        let in_query =
            matches!(self.pending.front()?, PendingRequest::Query | PendingRequest::FunctionCall);
        if in_query && self.resets.hides(tag, body) {
            return Some(false);
        }
        match tag {
            backend::COMMAND_COMPLETE => {
                self.copy = None;
                self.command_complete(split_cstring(body).0, session, backend);
                if in_query {
                    return Some(true);
                }
            }
            backend::COPY_IN_RESPONSE => {
                // The server reads what was sent behind the COPY as part of it, and ignores only
                // Sync.
                let behind = self.pending.split_off(1);
                behind
                    .iter()
                    .all(|request| matches!(request, PendingRequest::Sync))
                    .then_some(())?;
                self.copy = Some(CopyIn { has_early_sync: !behind.is_empty(), is_done: false });
                self.in_batch = !in_query;
                return Some(true);
            }
            backend::PARAMETER_DESCRIPTION => {
                if let Some(PendingRequest::Record(name)) = self.pending.front() {
                    let description = StatementDescription {
                        parameter_types: body.into(),
                        ..StatementDescription::default()
                    };
                    session.statements.get_mut(name)?.description = Some(description);
                }
                return Some(matches!(self.pending.front(), Some(PendingRequest::Describe)));
            }
            backend::READY_FOR_QUERY => {}
            _ if in_query => return Some(true),
            backend::PARSE_COMPLETE
            | backend::BIND_COMPLETE
            | backend::CLOSE_COMPLETE
            | backend::ROW_DESCRIPTION
            | backend::NO_DATA
            | backend::EMPTY_QUERY_RESPONSE
            | backend::PORTAL_SUSPENDED => {}
            // CopyOutResponse and CopyDone, in the course of an Execute.
            _ => {
                return matches!(self.pending.front(), Some(PendingRequest::Execute))
                    .then_some(true);
            }
        }
        self.complete_request(tag, body, session, backend, out)
    }

    /// Removes the oldest request after its last reply. The result is that of [`Self::match_reply`].
    fn complete_request(
        &mut self,
        tag: u8,
        body: &[u8],
        session: &mut SessionState,
        backend: &mut BackendState,
        out: &mut Vec<u8>,
    ) -> Option<bool> {
        let is_description = matches!(tag, backend::ROW_DESCRIPTION | backend::NO_DATA);
        let is_for_client = match (self.pending.pop_front()?, tag) {
            (PendingRequest::Parse(name, source), backend::PARSE_COMPLETE) => {
                let statement =
                    source.map(|source| Statement::new(source, session.parameters.clone()));
                if let Some(statement) = statement.as_ref().filter(|_| !name.is_empty()) {
                    backend
                        .statements
                        .insert(name.clone(), LoadedStatement::Statement(statement.id));
                }
                self.has_unnamed |= name.is_empty();
                session.statements.set(&name, statement);
                true
            }
            (PendingRequest::Bind, backend::BIND_COMPLETE) => true,
            (PendingRequest::Describe, _) if is_description => true,
            (
                PendingRequest::Execute,
                backend::COMMAND_COMPLETE
                | backend::EMPTY_QUERY_RESPONSE
                | backend::PORTAL_SUSPENDED,
            ) => true,
            (PendingRequest::Close(name), backend::CLOSE_COMPLETE) => {
                if let Some(name) = name {
                    backend.statements.remove(&name);
                    session.statements.set(&name, None);
                }
                true
            }
            (request, backend::READY_FOR_QUERY) if request.ends_batch() => {
                self.status = *body.first()?;
                self.observed.has_lasting_change |=
                    self.status == transaction_status::IDLE && session.trace.outlasts_transaction;
                if matches!(request, PendingRequest::Query) && session.statements.get(b"").is_some()
                {
                    session.statements.set(b"", None);
                }
                let is_for_client = !matches!(request, PendingRequest::InternalSync);
                backend.has_mixed_plans |= session.parses_differently();
                if is_for_client && backend.parameters_changed {
                    self.report_parameters(session, backend, out);
                }
                if self.pending.is_empty() && !self.in_batch {
                    session.trace.all_answered(self.status != transaction_status::IDLE);
                }
                is_for_client
            }
            (PendingRequest::Record(name), _) if is_description => {
                let description = session.statements.get_mut(&name)?.description.as_mut()?;
                description.columns = result_columns(body);
                false
            }
            (PendingRequest::Load(name, loaded), backend::PARSE_COMPLETE) => {
                match name.is_empty() {
                    true => self.has_unnamed = true,
                    false => _ = backend.statements.insert(name, loaded),
                }
                false
            }
            (PendingRequest::Verify(name), _) if is_description => {
                if session.statements.get(&name)?.conflicts_with(&result_columns(body)) {
                    // Until it is closed it counts as a placeholder, so that it is never used.
                    if let Some(loaded) = backend.statements.get_mut(&name) {
                        *loaded = LoadedStatement::Placeholder;
                    }
                    self.has_unnamed &= !name.is_empty();
                    self.stale = Some(name);
                }
                false
            }
            (PendingRequest::Exists, _) if is_description => false,
            (PendingRequest::Unload(name), backend::CLOSE_COMPLETE) => {
                name.and_then(|name| backend.statements.remove(&name));
                false
            }
            _ => return None,
        };
        Some(is_for_client)
    }

    /// Records the side effects, such as DDL or `RESET`, that the tag of a CommandComplete message
    /// reveals.
    fn command_complete(
        &mut self,
        tag: &[u8],
        session: &mut SessionState,
        backend: &mut BackendState,
    ) {
        // Drivers often set the time zone that is already in effect, which should cost no plans.
        backend.has_mixed_plans |= session.trace.names.is_changing_constants && tag != b"SET";
        match tag {
            [b'S', b'E', b'L', ..] | [b'U', b'P', ..] | b"BEGIN" => {}
            b"COMMIT" => self.observed.has_lasting_change |= session.trace.outlasts_transaction,
            [b'I', b'N', ..] => {
                (self.observed.insert, session.trace.advanced_sequence) = (true, true)
            }
            b"DEALLOCATE ALL" | b"DISCARD ALL" => {
                if tag == b"DISCARD ALL" {
                    self.observed.has_lasting_change |= !session.is_login_state();
                    session.needs_sequences = false;
                    session.trace.names.saw_builtin = true;
                }
                let names: Vec<Box<[u8]>> = session.statements.names().map(Into::into).collect();
                names.iter().for_each(|name| session.statements.set(name, None));
                backend.statements.clear();
                backend.internal = Default::default();
            }
            b"RESET" => session.trace.names.saw_builtin = true,
            b"LOAD" => {
                session.trace.pin_reason = Some((PinReason::Library, "it has loaded a library"))
            }
            // These could have put something else under the name of a statement of the proxy.
            b"PREPARE" | b"DO" => {
                backend.internal.invalidate();
                self.observed.ddl |= tag == b"DO";
            }
            _ => {
                let creates = tag.starts_with(b"CREATE ") && !tag.starts_with(b"CREATE TABLE");
                self.observed.ddl |= creates || tag.starts_with(b"ALTER ");
            }
        }
    }

    /// Sends ParameterStatus for the parameters that differ from the client's values.
    fn report_parameters(
        &self,
        session: &mut SessionState,
        backend: &mut BackendState,
        out: &mut Vec<u8>,
    ) {
        backend.parameters_changed = false;
        if backend.parameters == *session.parameters {
            return;
        }
        backend.has_mixed_plans |=
            backend.parameters.affecting_constants(Some(&session.parameters)).next().is_some();
        let mut current = backend.parameters.clone();
        // Drivers would take the connection for one to a standby.
        if current.get("in_hot_standby") == b"on" {
            for name in ["in_hot_standby", "default_transaction_read_only"] {
                current.set(name, session.parameters.get(name));
            }
        }
        current.encode_changes(&session.parameters, out);
        session.parameters = Arc::new(current);
    }

    /// Handles an ErrorResponse, and returns whether it is for the client.
    fn handle_error(
        &mut self,
        body: &[u8],
        session: &mut SessionState,
        refusals: &[&str],
        out: &mut Vec<u8>,
    ) -> Result<bool, Interruption> {
        // The body may be truncated, so the terminators are added again.
        let whole = || match body.ends_with(&[0, 0]) {
            true => message(backend::ERROR_RESPONSE, body),
            false => message(
                backend::ERROR_RESPONSE,
                &[body.strip_suffix(&[0]).unwrap_or(body), &[0, 0]].concat(),
            ),
        };
        session.trace.failed();
        if matches!(error_field(body, field::SEVERITY_NONLOCALIZED), Some("FATAL" | "PANIC")) {
            return Err(Interruption::Fatal(whole()));
        }
        if self.resetting > 0 {
            return Err(Interruption::ResetFailed(whole()));
        }
        if error_field(body, field::CODE).is_some_and(|code| refusals.contains(&code)) {
            return Err(Interruption::Refused);
        }
        let failed = self.pending.front().ok_or(Interruption::OutOfSync)?;
        if matches!(failed, PendingRequest::Parse(name, _) if name.is_empty()) {
            session.statements.set(b"", None);
        }
        let (is_rejection, ends_batch) =
            (matches!(failed, PendingRequest::Reject), failed.ends_batch());
        self.stale = None;
        if self.copy.take().is_some_and(|copy| copy.has_early_sync) {
            // Only the server knows whether it has read the early Sync as part of the COPY.
            self.pending.clear();
            self.resets = Default::default();
            (self.resync, self.resync_due) = (Some(0), true);
        } else if !ends_batch {
            let is_sync = |request: &PendingRequest| {
                matches!(request, PendingRequest::Sync | PendingRequest::InternalSync)
            };
            let sync = self.pending.iter().position(is_sync);
            self.pending.drain(..sync.unwrap_or(self.pending.len()));
            if sync.is_none() {
                self.is_skipping = true;
                self.in_batch |= !self.is_loading;
            }
        }
        if let Some(error) = self.resets.correct_position(body) {
            out.extend(error);
            return Ok(false);
        }
        if is_rejection {
            out.extend(message(backend::ERROR_RESPONSE, RESULT_TYPE_CHANGED));
        }
        Ok(!is_rejection)
    }

    /// Resynchronizes the protocol after a failed COPY by counting ReadyForQuery messages until the
    /// proxy's Close is answered. All but the last one answer the client.
    fn resynchronize(&mut self, tag: u8, body: &[u8], out: &mut Vec<u8>) -> bool {
        match (tag, &mut self.resync) {
            (backend::READY_FOR_QUERY, Some(count)) => {
                *count += 1;
                self.status = body.first().copied().unwrap_or(self.status);
            }
            (backend::CLOSE_COMPLETE, Some(count)) => {
                (1..*count)
                    .for_each(|_| out.extend(message(backend::READY_FOR_QUERY, &[self.status])));
                // Otherwise the server would still be waiting for a Sync of the client.
                self.is_skipping = *count == 1;
                (self.in_batch, self.resync) = (self.is_skipping, None);
            }
            _ => {}
        }
        false
    }
}
