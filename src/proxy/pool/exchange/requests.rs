//! Queues the client's requests and forwards them to the server, preparing missing statements
//! first.

use std::sync::Arc;

use quorate_pgwire::frames::{
    self, FramingError, HEADER_BYTES, INSPECT_BYTES_MAX, message, statement_message,
};
use quorate_pgwire::protocol::{frontend, target};
use quorate_pgwire::sql::{split_cstring, truncate_name};

use super::{Exchange, PendingRequest, Remainder};
use crate::pool::internal::NAME_PREFIX;
use crate::pool::session_state::{BackendState, SessionState};
use crate::pool::statements::{LoadedStatement, StatementReference, StatementSource, references};
use crate::reasons::PinReason;
use crate::recovery::{CommitProbe, ProbeStep};
use crate::sql::footprint::LeftoverState;
use crate::sql::statement_effects::StatementEffect;

/// Maximum length of a Query or Parse that is examined. A longer one is passed on as it arrives,
/// and pins the session.
pub(crate) const TEXT_MAX: usize = 64 * 1024 * 1024;

/// Why [`Exchange::send`] has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SendStop {
    /// Forwarding has stopped because the client's next message has not arrived, or not enough of
    /// it.
    NeedsInput,
    /// The client's next message cannot be forwarded until the server has answered earlier
    /// requests.
    NeedsReplies,
    /// The next message is Terminate.
    Terminate,
}

/// Whether `available` bytes of a message are enough to handle it.
pub(crate) fn is_complete(tag: u8, length: usize, available: usize) -> bool {
    available
        >= match tag {
            frontend::QUERY | frontend::PARSE if length <= TEXT_MAX => length,
            frontend::COPY_DATA => HEADER_BYTES,
            _ => length.min(INSPECT_BYTES_MAX),
        }
}

/// Returns the messages that run a statement under a name of the proxy, without a Sync.
pub(crate) fn internal_query(sql: &str) -> Vec<u8> {
    const NAME: &str = "quorate_proxy_load";
    let close = |kind: u8| message(frontend::CLOSE, &[&[kind], NAME.as_bytes(), b"\0"].concat());
    // An error may have left the statement behind.
    let mut out = close(target::STATEMENT);
    out.extend(message(frontend::PARSE, format!("{NAME}\0{sql}\0\0\0").as_bytes()));
    out.extend(message(frontend::BIND, format!("{NAME}\0{NAME}\0\0\0\0\0\0\0").as_bytes()));
    out.extend(message(frontend::EXECUTE, format!("{NAME}\0\0\0\0\0").as_bytes()));
    out.extend([close(target::PORTAL), close(target::STATEMENT)].concat());
    out
}

/// Whether to forward, drop or delay a client's protocol message.
enum MessageAction {
    Forward,
    Drop,
    Wait,
}

/// One message of the client.
#[derive(Clone, Copy)]
struct ClientMessage<'a> {
    tag: u8,
    /// The part of the message body that has arrived so far.
    body: &'a [u8],
    is_whole: bool,
}

impl Exchange {
    /// Moves the client's messages from `input` to `out`, and returns how many bytes are consumed.
    /// With `one_batch`, a new batch or query waits until the previous one is answered.
    pub(crate) fn send(
        &mut self,
        input: &[u8],
        (session, backend): (&mut SessionState, &mut BackendState),
        one_batch: bool,
        out: &mut Vec<u8>,
    ) -> Result<(usize, SendStop), FramingError> {
        let mut at = self.to_server.advance(input, out);
        if self.to_server.bytes == 0 && std::mem::take(&mut self.resync_due) {
            out.extend(message(frontend::SYNC, b""));
            out.extend(message(
                frontend::CLOSE,
                &[&[target::PORTAL][..], b"quorate_proxy\0"].concat(),
            ));
            self.push_flush(out);
        }
        while let Some((tag, length)) = frames::parse_header(&input[at..])? {
            let available = length.min(input.len() - at);
            if tag == frontend::TERMINATE {
                return Ok((at, SendStop::Terminate));
            }
            if !is_complete(tag, length, available) {
                break;
            }
            let body = &input[at + HEADER_BYTES..at + available];
            let message = ClientMessage { tag, body, is_whole: available == length };
            let action = self.admit(message, session, backend, one_batch, out)?;
            if matches!(action, MessageAction::Wait) {
                if !self.is_flushed && self.to_server.bytes == 0 {
                    self.push_flush(out);
                }
                return Ok((at, SendStop::NeedsReplies));
            }
            let is_dropped = matches!(action, MessageAction::Drop);
            if !is_dropped {
                out.extend_from_slice(&input[at..at + available]);
                self.record_types(message, out);
                if tag == frontend::EXECUTE && message.is_whole {
                    self.execute_reset(body, out);
                }
            }
            self.to_server = Remainder { bytes: length - available, is_dropped };
            at += available;
        }
        Ok((at, SendStop::NeedsInput))
    }

    fn push_flush(&mut self, out: &mut Vec<u8>) {
        out.extend(message(frontend::FLUSH, b""));
        self.is_flushed = true;
    }

    fn push(&mut self, request: PendingRequest) {
        self.is_flushed = request.ends_batch();
        self.pending.push_back(request);
    }

    /// Queues an internal query of the proxy inside the client's transaction, without disturbing
    /// the client's prepared statements and portals.
    pub(super) fn push_query(&mut self, sql: &str, out: &mut Vec<u8>) {
        out.extend(internal_query(sql));
        for request in [
            PendingRequest::Unload(None),
            PendingRequest::InternalQuery,
            PendingRequest::Unload(None),
            PendingRequest::Unload(None),
        ] {
            self.push(request);
        }
    }

    /// Decides whether to forward, drop or delay a message, and queues its request.
    fn admit(
        &mut self,
        message: ClientMessage<'_>,
        session: &mut SessionState,
        backend: &mut BackendState,
        one_batch: bool,
        out: &mut Vec<u8>,
    ) -> Result<MessageAction, FramingError> {
        let tag = message.tag;
        let is_copy =
            matches!(tag, frontend::COPY_DATA | frontend::COPY_DONE | frontend::COPY_FAIL);
        if self.resync.is_some() {
            return Ok(MessageAction::Wait);
        }
        if let Some(copy) = &mut self.copy {
            return Ok(match tag {
                // The server interprets the messages after a COPY differently if it fails, so its
                // outcome must be known first.
                _ if copy.is_done => MessageAction::Wait,
                frontend::SYNC | frontend::FLUSH => MessageAction::Drop,
                frontend::COPY_DATA => MessageAction::Forward,
                frontend::COPY_DONE | frontend::COPY_FAIL => {
                    (copy.is_done, self.is_flushed) = (true, false);
                    MessageAction::Forward
                }
                _ => return Err(FramingError),
            });
        }
        if is_copy {
            // Outside a COPY the server ignores these.
            return Ok(if self.is_running() { MessageAction::Wait } else { MessageAction::Drop });
        }
        if tag == frontend::FLUSH {
            if !self.passes_probe(message, session, out) {
                return Ok(MessageAction::Wait);
            }
            Self::report_to_probe(message, session);
            self.is_flushed = true;
            return Ok(MessageAction::Forward);
        }
        if self.is_skipping {
            let was_loading = std::mem::take(&mut self.is_loading);
            if tag == frontend::QUERY && was_loading {
                // The error of the load is the result of this query, and ReadyForQuery has to
                // follow it.
                out.extend(frames::message(frontend::SYNC, b""));
                (self.is_skipping, self.in_batch) = (false, false);
                self.push(PendingRequest::Sync);
                return Ok(MessageAction::Drop);
            }
            if tag != frontend::SYNC {
                self.in_batch = true;
                return Ok(MessageAction::Drop);
            }
            self.is_skipping = false;
        }
        if (one_batch && !self.in_batch || self.is_loading) && self.is_running() {
            return Ok(MessageAction::Wait);
        }
        if let Some(name) = self.stale.take() {
            out.extend(statement_message(frontend::CLOSE, &name));
            out.extend(statement_message(frontend::DESCRIBE, &name));
            self.push(PendingRequest::Unload(Some(name)));
            self.push(PendingRequest::Reject);
            return Ok(MessageAction::Wait);
        }
        if !self.passes_probe(message, session, out) {
            return Ok(MessageAction::Wait);
        }
        self.admit_request(message, session, backend, out)
    }

    /// Loads the statements that a message needs, and records its effects once it can be forwarded.
    fn admit_request(
        &mut self,
        message: ClientMessage<'_>,
        session: &mut SessionState,
        backend: &mut BackendState,
        out: &mut Vec<u8>,
    ) -> Result<MessageAction, FramingError> {
        let ClientMessage { tag, body, is_whole, .. } = message;
        let (first, rest) = split_cstring(body);
        let (mut used, mut source, mut effect) = (None, None, StatementEffect::default());
        let mut referenced = Vec::new();
        match tag {
            frontend::QUERY => {
                effect = StatementEffect::from_prefix(first, is_whole);
                referenced = references(first, effect);
            }
            frontend::PARSE if is_whole => {
                // Many clients send the same unnamed statement again and again.
                let known = session.statements.get(b"").filter(|known| known.source.has_body(rest));
                let parsed = known
                    .map_or_else(|| Arc::new(StatementSource::new(rest)), |k| k.source.clone());
                referenced.clone_from(&parsed.references);
                if !first.is_empty() {
                    referenced.push(StatementReference::Name(truncate_name(first).into()));
                }
                source = Some(parsed);
            }
            frontend::BIND if !is_whole && !rest.contains(&0) => return Err(FramingError),
            frontend::BIND => used = Some(truncate_name(split_cstring(rest).0)),
            frontend::DESCRIBE => {
                used = first.strip_prefix(&[target::STATEMENT]).map(truncate_name)
            }
            frontend::PARSE
            | frontend::EXECUTE
            | frontend::CLOSE
            | frontend::SYNC
            | frontend::FUNCTION_CALL => {}
            _ => return Err(FramingError),
        }
        if let Some((name, statement)) =
            used.and_then(|name| Some((name, session.statements.get(name)?)))
            && !(name.is_empty() && (self.has_unnamed || self.batch_parses_unnamed()))
        {
            referenced.clone_from(&statement.source.references);
            if backend.statements.get(name) != Some(&LoadedStatement::Statement(statement.id)) {
                referenced.push(StatementReference::Definition(name.into()));
            }
        }
        let resets = is_whole && effect.changes_session && Self::query_resets(first, session);
        if resets && self.is_running() || tag == frontend::BIND && !self.bind_reset(body, session) {
            return Ok(MessageAction::Wait);
        }
        // Loading a statement can run code too, and may fail before the message is forwarded.
        let has_library = backend.library.is_active();
        if !has_library {
            self.extend_footprint(message, source.as_deref(), used, session);
        }
        if has_library || effect.names_statements {
            self.footprint.raise(LeftoverState::Unknown);
        }
        if !self.is_loading
            && !referenced.is_empty()
            && self.load(&referenced, session, backend, out)
        {
            return Ok(MessageAction::Wait);
        }
        if std::mem::take(&mut self.is_loading) && !self.in_batch {
            // Loading has taken a snapshot, which must not become that of the client's transaction.
            out.extend(frames::message(frontend::SYNC, b""));
            self.push(PendingRequest::InternalSync);
        }
        if tag == frontend::PARSE && first.starts_with(NAME_PREFIX.as_bytes()) {
            session.trace.pin_reason = Some((
                PinReason::PreparedStatement,
                "it has used a statement name that is reserved for the proxy",
            ));
            backend.internal.invalidate();
        }
        match (tag, &source) {
            (frontend::QUERY, _) if is_whole => {
                let (mentions, is_kept) = (&mut session.trace.names.mentions, effect.is_kept(b""));
                match has_library {
                    true => mentions.record(first, is_kept),
                    false => {
                        self.footprint.add_sql(first, &mut |key| mentions.insert(key, is_kept))
                    }
                }
                session.trace.query(first, effect);
            }
            (_, Some(source)) => source.track(first, &mut session.trace),
            _ => session.trace.sent(tag, body, is_whole),
        }
        if resets {
            self.send_resetting_query(first, session, backend, out);
        } else if let Some(source) = source.as_ref().filter(|source| source.effect.changes_session)
        {
            self.parse_reset(source.text(), session, out);
        } else if tag == frontend::BIND {
            self.refuse_null_value(body, session, out);
        }
        Self::report_to_probe(message, session);
        self.queue_request(tag, first, source);
        Ok(if resets { MessageAction::Drop } else { MessageAction::Forward })
    }

    /// Queues the request of a forwarded message, whose body starts with the string `first`.
    fn queue_request(&mut self, tag: u8, first: &[u8], source: Option<Arc<StatementSource>>) {
        let request = match tag {
            frontend::QUERY => PendingRequest::Query,
            frontend::PARSE => PendingRequest::Parse(truncate_name(first).into(), source),
            frontend::BIND => PendingRequest::Bind,
            frontend::DESCRIBE => PendingRequest::Describe,
            frontend::EXECUTE => PendingRequest::Execute,
            frontend::CLOSE => PendingRequest::Close(
                first.strip_prefix(&[target::STATEMENT]).map(|n| truncate_name(n).into()),
            ),
            frontend::SYNC => PendingRequest::Sync,
            _ => PendingRequest::FunctionCall,
        };
        self.has_executed |= matches!(
            request,
            PendingRequest::Query | PendingRequest::Execute | PendingRequest::FunctionCall
        );
        self.in_batch = !request.ends_batch();
        self.push(request);
    }

    /// Returns whether the commit probe lets a message pass. Otherwise it may send its own.
    fn passes_probe(
        &mut self,
        message: ClientMessage<'_>,
        session: &mut SessionState,
        out: &mut Vec<u8>,
    ) -> bool {
        let SessionState { probe: Some(probe), statements, trace, .. } = session else {
            return true;
        };
        let status = (!self.is_running() && !self.in_batch).then_some(self.status);
        let step = probe.admit((message.tag, message.body), status, statements);
        if step == ProbeStep::Probe {
            let messages = &probe.start(&trace.last_statement);
            self.pending.extend(CommitProbe::final_replies(messages).map(PendingRequest::Probe));
            out.extend_from_slice(messages);
            self.is_flushed = true;
        }
        step == ProbeStep::Forward
    }

    fn report_to_probe(message: ClientMessage<'_>, session: &mut SessionState) {
        if let Some(probe) = &mut session.probe {
            probe.sent((message.tag, message.body), message.is_whole, &session.statements);
        }
    }

    /// Checks whether the next message can only see a new unnamed statement. A Parse that is skipped
    /// after an error leaves the previous one, but an error in the same batch skips that message too.
    fn batch_parses_unnamed(&self) -> bool {
        let mut batch = self.pending.iter().rev().take_while(|request| !request.ends_batch());
        batch.any(|request| matches!(request, PendingRequest::Parse(name, _) if name.is_empty()))
    }

    /// Records what a message can run: the statement that it has `parsed`, or the prepared
    /// statement named `used`. A query's text is added when it is sent.
    fn extend_footprint(
        &mut self,
        ClientMessage { tag, is_whole, .. }: ClientMessage<'_>,
        parsed: Option<&StatementSource>,
        used: Option<&[u8]>,
        session: &SessionState,
    ) {
        let is_being_parsed = |name: &[u8]| {
            let mut pending = self.pending.iter().rev();
            pending
                .any(|request| matches!(request, PendingRequest::Parse(new, _) if **new == *name))
        };
        let is_replaced = used == Some(b"") && self.batch_parses_unnamed();
        let source = parsed.or_else(|| Some(&*session.statements.get(used?)?.source));
        match (tag, source) {
            _ if is_replaced => {}
            (frontend::QUERY, _) if is_whole => {}
            (_, Some(source)) if source.references.is_empty() => {
                self.footprint.merge(&source.footprint);
            }
            (frontend::BIND | frontend::DESCRIBE, None) if used.is_none_or(is_being_parsed) => {}
            (frontend::EXECUTE | frontend::CLOSE | frontend::SYNC, _) => {}
            _ => self.footprint.raise(LeftoverState::Unknown),
        }
    }

    /// Sends a Describe to record a prepared statement's types, which are needed to prepare it
    /// again after the client has moved to another server connection.
    fn record_types(&mut self, message: ClientMessage<'_>, out: &mut Vec<u8>) {
        if message.tag != frontend::PARSE || !message.is_whole {
            return;
        }
        let name = truncate_name(split_cstring(message.body).0);
        out.extend(statement_message(frontend::DESCRIBE, name));
        self.push(PendingRequest::Record(name.into()));
    }

    /// Prepares on this backend those prepared statements that a client's message refers to and
    /// that the backend lacks. Returns whether the message has to wait for that.
    fn load(
        &mut self,
        referenced: &[StatementReference],
        session: &SessionState,
        backend: &mut BackendState,
        out: &mut Vec<u8>,
    ) -> bool {
        let lists = referenced.contains(&StatementReference::All);
        let all = session.statements.names().filter(|_| lists).map(|name| (name, true));
        let named = referenced.iter().filter_map(|reference| match reference {
            StatementReference::Definition(name) => Some((&**name, true)),
            StatementReference::Name(name) => Some((&**name, false)),
            StatementReference::All => None,
        });
        let lacks = |(name, needs_definition): (&[u8], bool)| {
            let statement = session.statements.get(name)?;
            let is_loaded = match backend.statements.get(name) {
                Some(LoadedStatement::Statement(_)) => true,
                Some(LoadedStatement::Placeholder) => !needs_definition || lists,
                None => false,
            };
            (!is_loaded).then(|| (Box::<[u8]>::from(name), !needs_definition, statement))
        };
        let mut missing: Vec<_> =
            lists.then_some(all).into_iter().flatten().chain(named).filter_map(lacks).collect();
        missing.sort_by(|a, b| (&a.0, a.1).cmp(&(&b.0, b.1)));
        missing.dedup_by(|a, b| a.0 == b.0);
        // An outstanding request may close or deallocate the statement.
        if !missing.is_empty() && self.is_running() {
            return true;
        }
        if lists {
            for name in backend.internal.take_names() {
                out.extend(statement_message(frontend::CLOSE, name.as_bytes()));
                self.push(PendingRequest::Unload(None));
            }
        }
        self.is_loading = !missing.is_empty();
        self.has_restored |= self.is_loading;
        // A statement that executes another one is described by that one, which has to come first.
        missing.sort_by_key(|(_, _, statement)| !statement.source.references.is_empty());
        for (name, name_only, statement) in missing {
            if name_only {
                out.extend(message(frontend::PARSE, &[&name[..], &[0; 4]].concat()));
                self.push(PendingRequest::Load(name, LoadedStatement::Placeholder));
                continue;
            }
            if backend.statements.contains_key(&name) {
                out.extend(statement_message(frontend::DESCRIBE, &name));
                out.extend(statement_message(frontend::CLOSE, &name));
                self.push(PendingRequest::Exists);
                self.push(PendingRequest::Unload(Some(name.clone())));
            }
            // Settings changed by the current batch are not reported until it ends.
            let is_known = !(self.in_batch && session.trace.is_dirty);
            let swap = statement.settings_swap(is_known.then_some(&session.parameters));
            swap.iter().for_each(|[apply, _]| self.push_query(apply, out));
            if backend.library.is_active() && !name.is_empty() {
                backend.library.shared.extend(statement.share().map(|copy| (name.clone(), copy)));
            }
            out.extend(statement.encode_parse(&name));
            out.extend(statement_message(frontend::DESCRIBE, &name));
            self.push(PendingRequest::Load(name.clone(), LoadedStatement::Statement(statement.id)));
            self.push(PendingRequest::Verify(name));
            swap.iter().for_each(|[_, revert]| self.push_query(revert, out));
        }
        self.is_loading
    }
}
