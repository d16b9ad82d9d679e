//! Relays a session's bytes in both directions, in one task.
//!
//! Data is inspected in place and written immediately, so an idle session holds no buffer: all
//! sessions of a thread share one. Only bytes that the receiver has not accepted yet are kept, and
//! nothing more is read until they are written.

mod interrupted;

use std::borrow::Cow;
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quorate_pgwire::error_response::{ErrorResponse, error_field};
use quorate_pgwire::frames::{
    self, FrameScanner, HEADER_BYTES, INSPECT_BYTES_MAX, ScanAction, message,
};
use quorate_pgwire::protocol::{backend, field, frontend, transaction_status};
use quorate_types::lock::MutexExt;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::time::timeout;

use crate::auth::login::parse_data_row;
use crate::backend::own_query::{OwnQuery, QueryProgress};
use crate::message_stream::{MessageStream, send_and_close};
use crate::recovery::{CommitProbe, LostTransaction, ProbeStep, RequestLog};
use crate::routing::read_consistency::ReadWatermark;
use crate::session::buffer::{READ_BUFFER, WriteBuffer, poll_read_some};
use crate::session::commit_guard::{CommitGuard, needs_body};
use crate::session::described_types::DescribedTypes;
use crate::session::long_statement::StatementAssembler;
use crate::session::outdated_statement::{RESULT_TYPE_CHANGED, is_error_of_replacement};
use crate::session::protocol_state::ProtocolState;
use crate::session::registry::{SessionControl, signals};
use crate::session::snapshot::ResultTypes;
use crate::session::statements::{DEALLOCATE_ALL, ParsedStatements};
use crate::sql::session_tracker::SessionTracker;
use crate::sql::statement_effects::StatementEffect;
use crate::stream::Stream;

/// A result row of one of the proxy's internal queries.
pub(crate) type Row = Vec<Option<Vec<u8>>>;

/// Maximum size in bytes of a message in the result of a proxy-internal query, which may hold the
/// text of a prepared statement.
pub(crate) const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

/// How long the outcome of a cancel request is awaited after its client has left.
const CANCEL_OUTCOME_TIMEOUT: Duration = Duration::from_secs(2);

/// An event that interrupts relaying and that the session must handle.
#[derive(Debug)]
pub(crate) enum RelayEvent {
    /// The session received control signals: see [`crate::session::registry::signals`].
    Signals(u8),
    ClientClosed,
    /// The server disconnected, and the client has received all its data.
    ServerClosed,
    /// The server sent a fatal error, which [`Relay::fatal_error`] returns.
    ServerFatal,
    /// The client has sent a message that must be rejected, because it belongs to a canceled
    /// request or to a transaction that was lost with its server.
    RejectRequest,
    /// The session state may have changed and must be queried once the session is idle.
    StateChanged,
    /// The session is idle, and the proxy's query for its session state [is due](Relay::is_due).
    StateQueryDue,
    /// The proxy's query for the session state has returned these rows; `None` if it failed.
    StateQueried(Option<Vec<Row>>),
    /// The session is idle, and the result types of its prepared statements must be read.
    DescriptionDue,
    /// The server has described the session's prepared statements.
    Described(Vec<Option<ResultTypes>>),
    /// The session [wants to move](Relay::wants_move), is idle, and its state is known.
    ReadyToMove,
    /// The session must end with this error, so that the client gets no wrong outcome of a commit.
    Terminate(Box<ErrorResponse>),
    /// The client's next replies wait for [`Relay::explain_refused_write`].
    WriteRefused,
    /// The client violated the protocol.
    ProtocolViolation,
}

/// State of one direction of the relay.
#[derive(Debug, Default)]
struct Direction {
    frames: FrameScanner,
    /// Bytes read but not forwarded, usually the start of an incomplete message.
    pending: Vec<u8>,
    /// Bytes that the receiver has not accepted yet.
    backlog: WriteBuffer,
    /// Whether the bytes that were read but not forwarded have yet to be scanned for protocol
    /// messages.
    needs_scan: bool,
    /// Whether the receiver has disconnected.
    is_closed: bool,
}

/// Reason why one direction of the relay stopped.
enum StopReason {
    /// The sender disconnected.
    SenderClosed,
    /// The receiver disconnected.
    ReceiverClosed,
    /// The bytes are not valid protocol messages.
    InvalidMessage,
}

/// Why the proxy stopped buffering the input of a client that is waiting for a server.
#[derive(PartialEq)]
enum ReadAheadEnd {
    Closed,
    BufferFull,
}

impl Direction {
    fn with_pending(rest: Vec<u8>) -> Self {
        Self { needs_scan: !rest.is_empty(), pending: rest, ..Self::default() }
    }

    /// Checks whether the receiver has received only complete messages.
    fn is_at_boundary(&self) -> bool {
        self.frames.is_at_boundary() && self.backlog.is_empty()
    }

    /// Reads and buffers input from a peer whose messages cannot be forwarded yet. Otherwise its
    /// disconnect would go unnoticed behind the unread input.
    fn read_ahead(
        &mut self,
        from: &mut Stream,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<ReadAheadEnd> {
        // The pending bytes must fit into the shared buffer again.
        while self.pending.len() < INSPECT_BYTES_MAX {
            let space = &mut buffer[self.pending.len()..INSPECT_BYTES_MAX];
            let Ok(bytes_read) = ready!(poll_read_some(from, cx, space)) else {
                return Poll::Ready(ReadAheadEnd::Closed);
            };
            self.pending.extend_from_slice(&space[..bytes_read]);
            self.needs_scan = true;
        }
        Poll::Ready(ReadAheadEnd::BufferFull)
    }

    /// Reads from the sending peer into `buffer`, once all earlier bytes have been written to the
    /// receiver. Returns how many bytes are to be forwarded.
    fn receive(
        &mut self,
        cx: &mut Context<'_>,
        (from, to): (&mut Stream, &mut Stream),
        buffer: &mut [u8],
        needs_body: impl Fn(u8) -> bool,
        inspect: impl FnMut(u8, &[u8], bool) -> ScanAction,
    ) -> Poll<Result<usize, StopReason>> {
        if ready!(self.backlog.flush(to, cx)).is_err() {
            return Poll::Ready(Err(StopReason::ReceiverClosed));
        }
        // A request that is sent again can be longer than the buffer.
        let pending_len = self.pending.len().min(buffer.len());
        let available = if self.needs_scan {
            pending_len
        } else {
            match ready!(poll_read_some(from, cx, &mut buffer[pending_len..])) {
                Ok(bytes_read) => pending_len + bytes_read,
                Err(_) => return Poll::Ready(Err(StopReason::SenderClosed)),
            }
        };
        buffer[..pending_len].copy_from_slice(&self.pending[..pending_len]);
        self.needs_scan = self.pending.len() > pending_len;
        let bytes = &buffer[..available];
        let Ok(forward_len) = self.frames.scan(bytes, needs_body, inspect) else {
            return Poll::Ready(Err(StopReason::InvalidMessage));
        };
        self.pending = [&bytes[forward_len..], &self.pending[pending_len..]].concat();
        Poll::Ready(Ok(forward_len))
    }
}

/// Summary of the messages that the commit guard is withholding from the client.
#[derive(Debug, Clone, Copy, Default)]
struct Withheld {
    /// Whether the messages withheld from the client include replies to a request.
    has_replies: bool,
    /// Whether the request whose replies are withheld from the client may have committed.
    may_commit: bool,
    /// Number of ReadyForQuery messages withheld from the client.
    ready_count: u32,
    /// Whether the client has already received the start of the first withheld message.
    splits_message: bool,
}

/// An established session between a client and a server.
pub(crate) struct Relay {
    client: Stream,
    pub(super) server: Stream,
    to_server: Direction,
    to_client: Direction,
    /// Protocol and transaction state.
    pub(crate) protocol: ProtocolState,
    /// Whether the client must wait before starting its next transaction.
    pub(crate) is_held: bool,
    /// Whether the client is held so that its session can move to another server.
    pub(crate) wants_move: bool,
    /// Tracks session state, if the session can migrate to another server.
    pub(crate) tracker: Option<SessionTracker>,
    assembler: StatementAssembler,
    pub(super) statements: ParsedStatements,
    pub(super) request: RequestLog,
    pub(super) probe: Option<Box<CommitProbe>>,
    /// The server's timeline ID, if the commit probe needs it.
    pub(super) timeline: Option<u64>,
    /// Whether the commit probe keeps the client's next message waiting for replies.
    is_blocked: bool,
    /// The read watermark shared by this user's sessions, if they must see this session's writes.
    pub(crate) watermark: Option<Arc<Mutex<ReadWatermark>>>,
    /// Whether the proxy must query the session's state before the next transaction, however soon
    /// that starts.
    pub(crate) is_state_query_due: bool,
    /// Whether the result types of the prepared statements must be read before the server stops.
    pub(crate) is_description_due: bool,
    /// Whether the relay has already told the session that its state, such as settings, may have
    /// changed and must be queried.
    is_change_reported: bool,
    lost_transaction: LostTransaction,
    /// Whether the client's partly received request was canceled before it reached a server.
    is_canceled: bool,
    pub(crate) guard: CommitGuard,
    withheld: Withheld,
    /// The running internal query. The client's next statement waits for it.
    internal_query: Option<Box<OwnQuery>>,
    control: Arc<SessionControl>,
}

impl Relay {
    /// Creates a relay after both sides have completed authentication.
    pub(crate) fn new(
        client: MessageStream,
        server: MessageStream,
        guard: CommitGuard,
        control: Arc<SessionControl>,
    ) -> Self {
        let (up, down) =
            (Direction::with_pending(client.unread), Direction::with_pending(server.unread));
        let (client, server) = (client.stream, server.stream);
        let (protocol, trace) = (ProtocolState::default(), None);
        Self {
            client,
            server,
            to_server: up,
            to_client: down,
            protocol,
            is_held: false,
            wants_move: false,
            tracker: trace,
            assembler: StatementAssembler::default(),
            statements: ParsedStatements::default(),
            request: RequestLog::default(),
            probe: None,
            timeline: None,
            is_blocked: false,
            watermark: None,
            is_canceled: false,
            is_state_query_due: false,
            is_description_due: false,
            is_change_reported: false,
            lost_transaction: LostTransaction::None,
            guard,
            withheld: Withheld::default(),
            internal_query: None,
            control,
        }
    }

    /// Relays bytes until an event needs handling.
    pub(crate) async fn next_event(&mut self) -> RelayEvent {
        poll_fn(|cx| READ_BUFFER.with_borrow_mut(|buffer| self.poll(cx, buffer))).await
    }

    pub(crate) async fn explain_refused_write(&mut self) {
        // These are the replies that the commit probe may be waiting for.
        self.is_blocked = false;
        self.guard.explain_refused_write(&mut self.to_client.backlog).await;
    }

    fn poll(&mut self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<RelayEvent> {
        match self.control.take_signals(cx) {
            0 => {}
            signals => return Poll::Ready(RelayEvent::Signals(signals)),
        }
        loop {
            let replies = match self.internal_query {
                None => self.forward_replies(cx, buffer),
                Some(_) => self.read_internal_response(cx, buffer),
            };
            let mut got_replies = match replies {
                Poll::Ready(Err(event)) => return Poll::Ready(event),
                Poll::Ready(Ok(())) => true,
                Poll::Pending => false,
            };
            if self.guard.has_refused_write() {
                return Poll::Ready(RelayEvent::WriteRefused);
            }
            if let Poll::Ready(released) = self.guard.poll_release(cx) {
                let released = match released {
                    Ok(released) => released,
                    Err(error) => return Poll::Ready(RelayEvent::Terminate(Box::new(error))),
                };
                (self.withheld, got_replies) = (Withheld::default(), true);
                // A logical stream is released in parts, which can end within a message.
                self.withheld.splits_message = self.guard.is_holding();
                self.note_delivery(&released);
                if self.to_client.backlog.send(&released, &mut self.client, cx).is_err() {
                    return Poll::Ready(RelayEvent::ClientClosed);
                }
            }
            if self.control.is_retiring()
                && self.can_run_internal_query()
                && !self.guard.is_holding()
            {
                return Poll::Ready(RelayEvent::Signals(signals::TERMINATE));
            }
            // A failover could still undo a withheld commit, and the state that it has left.
            if self.is_state_query_due && self.can_run_internal_query() && !self.withholds_replies()
            {
                return Poll::Ready(RelayEvent::StateQueryDue);
            }
            if self.is_description_due && !self.is_state_dirty() && self.can_run_internal_query() {
                return Poll::Ready(RelayEvent::DescriptionDue);
            }
            if self.is_paused()
                && self.to_server.read_ahead(&mut self.client, cx, buffer)
                    == Poll::Ready(ReadAheadEnd::Closed)
            {
                return Poll::Ready(RelayEvent::ClientClosed);
            }
            self.is_blocked &= !got_replies;
            let sent_requests = match self.forward_requests(cx, buffer) {
                Poll::Ready(Err(event)) => return Poll::Ready(event),
                polled => polled.is_ready(),
            };
            if !got_replies && !sent_requests {
                self.control.status.open(!self.protocol.is_idle());
                let is_dirty = self.is_state_dirty();
                let is_captured = !is_dirty && !self.is_state_query_due && !self.is_description_due;
                if self.is_paused() && is_captured && !self.withholds_replies() {
                    self.control.status.needs_primary(false);
                    if self.wants_move && self.can_run_internal_query() {
                        return Poll::Ready(RelayEvent::ReadyToMove);
                    }
                }
                if is_dirty && !std::mem::replace(&mut self.is_change_reported, true) {
                    return Poll::Ready(RelayEvent::StateChanged);
                }
                return Poll::Pending;
            }
        }
    }

    /// Passes the client's messages on to the server.
    fn forward_requests(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<Result<(), RelayEvent>> {
        if self.is_paused() || self.to_server.is_closed || self.internal_query.is_some() {
            return Poll::Pending;
        }
        let Self { client, server, to_server: up, protocol, tracker, statements, probe, .. } = self;
        if self.is_blocked {
            // A failed write shows when the connection is read.
            let _ = up.backlog.flush(server, cx);
            if up.read_ahead(client, cx, buffer) == Poll::Ready(ReadAheadEnd::Closed) {
                // The server gets what a direct connection would have brought it.
                let _ = up.backlog.send(&up.pending, server, cx);
                return Poll::Ready(Err(RelayEvent::ClientClosed));
            }
            return Poll::Pending;
        }
        let is_lost = self.lost_transaction == LostTransaction::Forwarding;
        let (mut is_rejected, mut step) = (false, ProbeStep::Forward);
        let inspect = |tag, body: &[u8], is_whole| {
            // The rest of a failed COPY gets no reply. The server ignores it.
            let is_copy =
                matches!(tag, frontend::COPY_DATA | frontend::COPY_DONE | frontend::COPY_FAIL);
            let continues_lost = self.lost_transaction == LostTransaction::Open && !is_copy;
            is_rejected = (self.is_canceled || continues_lost) && tag != frontend::TERMINATE;
            if is_rejected {
                return ScanAction::Stop;
            }
            // The reply tells whether the next batch still belongs to the lost transaction.
            if is_lost && (protocol.awaits_ready() || self.withheld.ready_count > 0) {
                step = ProbeStep::Wait;
                return ScanAction::Stop;
            }
            if let Some(probe) = probe {
                probe.is_suspended =
                    self.timeline != Some(self.guard.epoch()) || self.guard.is_holding();
                step = probe.admit((tag, body), protocol.settled_status(), statements);
                if step != ProbeStep::Forward {
                    return ScanAction::Stop;
                }
                probe.sent((tag, body), is_whole, statements);
            }
            protocol.sent(tag);
            ScanAction::Pass
        };
        let needs_body = |tag| tracker.is_some() && tag != frontend::COPY_DATA;
        let bytes = match ready!(up.receive(cx, (client, server), buffer, needs_body, inspect)) {
            Ok(length) => &buffer[..length],
            Err(StopReason::SenderClosed) => return Poll::Ready(Err(RelayEvent::ClientClosed)),
            Err(StopReason::InvalidMessage) => {
                return Poll::Ready(Err(RelayEvent::ProtocolViolation));
            }
            // The server may have sent an error, which the client should still receive.
            Err(StopReason::ReceiverClosed) => {
                up.is_closed = true;
                return Poll::Ready(Ok(()));
            }
        };
        // Such bytes go out in one write with the probe, or only after they have been checked.
        let is_deferred = tracker.is_some() && (step == ProbeStep::Probe || is_lost);
        if !is_deferred && !bytes.is_empty() {
            up.is_closed = up.backlog.send(bytes, server, cx).is_err();
        }
        if let Some(tracker) = tracker {
            if protocol.is_busy() {
                self.request.open(protocol.in_transaction(), tracker.outlasts_transaction);
                self.request.sent(bytes);
            }
            self.assembler.feed(bytes, |tag, body, is_whole| {
                if (tag, body) == (frontend::QUERY, DEALLOCATE_ALL) {
                    tracker.query(body, StatementEffect::default());
                } else {
                    tracker.sent(tag, body, is_whole);
                }
                statements.sent(tag, body);
            });
            if self.lost_transaction.would_seem_committed(tracker) {
                let error = Box::new(ErrorResponse::transaction_lost());
                return Poll::Ready(Err(RelayEvent::Terminate(error)));
            }
            if let (Some(probe), ProbeStep::Probe) = (probe, step) {
                let bytes = [bytes, &probe.start(&tracker.last_statement)].concat();
                up.is_closed = up.backlog.send(&bytes, server, cx).is_err();
            } else if is_deferred && !bytes.is_empty() {
                up.is_closed = up.backlog.send(bytes, server, cx).is_err();
            }
        }
        self.is_blocked = step != ProbeStep::Forward;
        up.needs_scan |= self.is_blocked || is_rejected;
        Poll::Ready(if is_rejected { Err(RelayEvent::RejectRequest) } else { Ok(()) })
    }

    /// Passes the server's messages on to the client, or to the commit guard if they must be held
    /// back.
    fn forward_replies(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<Result<(), RelayEvent>> {
        let Self {
            client,
            server,
            to_client: down,
            protocol,
            tracker: trace,
            watermark,
            guard,
            probe,
            statements,
            ..
        } = self;
        if guard.is_full() {
            return Poll::Pending;
        }
        let held_split = probe.as_ref().and_then(|probe| probe.splits_message());
        let splits_message = held_split.unwrap_or(!down.frames.is_at_boundary());
        let mut summary = Withheld { splits_message, ..Withheld::default() };
        let is_probing = probe.as_ref().is_some_and(|probe| probe.is_probing());
        // The probe's replacements, by offset from the first message that starts in this read.
        let (mut edited, mut scanned) = (Vec::new(), 0);
        let (mut is_fatal, can_migrate) = (false, trace.is_some());
        let mut outdated_length = None;
        let inspect = |tag, body: &[u8], is_whole| {
            // An error that answers no request can only end the session.
            let ends_session = || {
                (can_migrate && !protocol.is_busy() && !is_probing)
                    || error_field(body, field::SEVERITY_NONLOCALIZED) == Some("FATAL")
            };
            if tag == backend::ERROR_RESPONSE {
                is_fatal = ends_session();
                if !is_fatal && is_whole && is_error_of_replacement(body) {
                    outdated_length = Some(HEADER_BYTES + body.len());
                }
                if is_fatal || outdated_length.is_some() {
                    return ScanAction::Stop;
                }
                trace.iter_mut().for_each(SessionTracker::failed);
            }
            guard.observe(tag, body);
            if let Some(probe) = probe {
                let start = scanned;
                scanned += HEADER_BYTES + body.len();
                if let Some(replacement) = probe.received(tag, body) {
                    let is_hidden = replacement.is_empty();
                    edited.push((start..scanned, replacement));
                    if is_hidden {
                        return ScanAction::Pass;
                    }
                }
            }
            use backend::{NOTICE_RESPONSE, NOTIFICATION_RESPONSE, PARAMETER_STATUS};
            if !matches!(tag, NOTICE_RESPONSE | NOTIFICATION_RESPONSE | PARAMETER_STATUS) {
                summary.has_replies = true;
                summary.may_commit |= may_commit(protocol, trace.as_ref());
                summary.ready_count += u32::from(tag == backend::READY_FOR_QUERY);
            }
            protocol.received(tag, body);
            statements.received(tag, body);
            // Must happen before the client sees the reply and reads through another session.
            if let (Some(watermark), backend::COMMAND_COMPLETE | backend::READY_FOR_QUERY) =
                (&watermark, tag)
            {
                watermark.lock_unpoisoned().record_primary_use();
            }
            if !protocol.is_busy() {
                guard.all_answered();
                statements.described.all_answered(protocol.in_transaction());
                trace.iter_mut().for_each(|trace| trace.all_answered(protocol.in_transaction()));
            }
            ScanAction::Pass
        };
        let needs_body = |tag| is_probing || needs_body(tag) || DescribedTypes::needs_body(tag);
        let length = match ready!(down.receive(cx, (server, client), buffer, needs_body, inspect)) {
            Ok(length) => length,
            Err(StopReason::ReceiverClosed) => return Poll::Ready(Err(RelayEvent::ClientClosed)),
            Err(_) => return Poll::Ready(Err(RelayEvent::ServerClosed)),
        };
        if let Some(end) = outdated_length {
            down.pending.splice(..end, message(backend::ERROR_RESPONSE, RESULT_TYPE_CHANGED));
            down.needs_scan = true;
        }
        let mut replies = Cow::Borrowed(&buffer[..length]);
        if let Some(probe) = probe {
            let (replies, first) = (replies.to_mut(), length - scanned);
            for (range, replacement) in edited.into_iter().rev() {
                replies.splice(first + range.start..first + range.end, replacement);
            }
            probe.hold(replies, splits_message);
        }
        if !(is_fatal && self.request.can_drop(&replies)) {
            self.deliver(&replies, summary, cx)?;
        }
        Poll::Ready(if is_fatal { Err(RelayEvent::ServerFatal) } else { Ok(()) })
    }

    fn deliver(
        &mut self,
        bytes: &[u8],
        summary: Withheld,
        cx: &mut Context<'_>,
    ) -> Result<(), RelayEvent> {
        if bytes.is_empty() {
            return Ok(());
        }
        let is_first = !self.guard.is_holding();
        if self.guard.intercept(bytes) {
            self.withheld.has_replies |= summary.has_replies;
            self.withheld.may_commit |= summary.may_commit;
            self.withheld.ready_count += summary.ready_count;
            self.withheld.splits_message |= is_first && summary.splits_message;
            return Ok(());
        }
        if self.guard.has_refused_write() {
            self.to_client.backlog.bytes.extend_from_slice(bytes);
            self.note_delivery(bytes);
            return Ok(());
        }
        let sent = self.to_client.backlog.send(bytes, &mut self.client, cx);
        self.note_delivery(bytes);
        sent.map_err(|_| RelayEvent::ClientClosed)
    }

    fn note_delivery(&mut self, replies: &[u8]) {
        let is_complete = !self.protocol.is_busy();
        self.request.delivered(replies, is_complete);
        if let Some(status) = self.protocol.settled_status() {
            self.lost_transaction.answered(status);
        }
        if is_complete || self.request.has_replied {
            self.statements.delivered(is_complete);
        }
    }

    /// Checks whether the client has received only complete messages, apart from its backlog.
    fn is_client_at_boundary(&self) -> bool {
        if self.guard.is_holding() {
            return !self.withheld.splits_message;
        }
        let held = self.probe.as_ref().and_then(|probe| probe.splits_message());
        held.map_or(self.to_client.frames.is_at_boundary(), |splits| !splits)
    }

    /// Sends the rest of the internal query and reads its response.
    fn read_internal_response(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<Result<(), RelayEvent>> {
        let Some(query) = &mut self.internal_query else { return Poll::Pending };
        // A failed write shows when the connection is read, after the server's last error.
        let _ = self.to_server.backlog.flush(&mut self.server, cx);
        if let Poll::Ready(Err(_)) = self.to_client.backlog.flush(&mut self.client, cx) {
            return Poll::Ready(Err(RelayEvent::ClientClosed));
        }
        let read = ready!(poll_read_some(&mut self.server, cx, &mut buffer[..INSPECT_BYTES_MAX]));
        query.unread.extend_from_slice(&buffer[..read.map_err(|_| RelayEvent::ServerClosed)?]);
        let mut for_client = Vec::new();
        let progress = query.advance(&mut for_client).map_err(|_| RelayEvent::ServerClosed)?;
        self.deliver(&for_client, Withheld::default(), cx)?;
        let result = match progress {
            QueryProgress::Incomplete => return Poll::Ready(Ok(())),
            QueryProgress::Send(messages) => {
                self.to_server.backlog.bytes.extend(messages);
                return Poll::Ready(Ok(()));
            }
            QueryProgress::Fatal => Err(RelayEvent::ServerFatal),
            QueryProgress::Complete => Ok(()),
            QueryProgress::Described(types) => Err(RelayEvent::Described(types)),
            QueryProgress::State(rows) => {
                self.tracker.iter_mut().for_each(|trace| trace.set_dirty(false));
                (self.is_change_reported, self.is_state_query_due) = (false, false);
                Err(RelayEvent::StateQueried(rows))
            }
        };
        self.to_client.pending =
            self.internal_query.take().map(|query| query.unread).unwrap_or_default();
        self.to_client.needs_scan = !self.to_client.pending.is_empty();
        Poll::Ready(result)
    }

    /// Checks whether the session state may have changed since it was last queried.
    pub(crate) fn is_state_dirty(&self) -> bool {
        self.tracker.as_ref().is_some_and(|trace| trace.is_dirty)
            || self.statements.is_uncertain
            || self.statements.has_changed
    }

    /// Checks whether the session may have state that only a query would reveal.
    pub(crate) fn has_unknown_state(&self) -> bool {
        self.tracker.as_ref().is_some_and(|trace| trace.outlasts_transaction)
            || self.statements.is_uncertain
    }

    /// Checks that no request is outstanding and no message is partly forwarded.
    pub(crate) fn is_idle(&self) -> bool {
        self.protocol.is_idle()
            && self.to_server.is_at_boundary()
            && self.to_client.is_at_boundary()
    }

    fn can_run_internal_query(&self) -> bool {
        self.is_idle() && !self.protocol.has_terminated() && self.internal_query.is_none()
    }

    fn start_internal_query(&mut self, mut query: OwnQuery, messages: Vec<u8>) {
        (query.unread, self.to_client.needs_scan) =
            (std::mem::take(&mut self.to_client.pending), false);
        self.internal_query = Some(Box::new(query));
        // The server may have yet to accept the rest of a failed COPY.
        self.to_server.backlog.bytes.extend(messages);
    }

    /// Starts the state query, after [`RelayEvent::StateQueryDue`]. [`RelayEvent::StateQueried`]
    /// has the result.
    pub(crate) fn query_state(&mut self, messages: Vec<u8>) {
        self.start_internal_query(OwnQuery::state(&messages), messages);
    }

    /// Starts to describe `count` prepared statements, after [`RelayEvent::DescriptionDue`].
    /// [`RelayEvent::Described`] has the result.
    pub(crate) fn describe_statements(&mut self, messages: Vec<u8>, count: usize) {
        self.start_internal_query(OwnQuery::describe(count), messages);
    }

    /// Runs a barrier on the session's server connection, if that is idle and the commit guard
    /// needs one.
    pub(crate) fn offer_barrier(&mut self) {
        if self.can_run_internal_query()
            && let Some(barrier) = self.guard.take_barrier()
        {
            let messages = barrier.messages();
            self.start_internal_query(OwnQuery::barrier(barrier), messages);
        }
    }

    /// Whether an outstanding request may commit.
    pub(crate) fn may_commit(&self) -> bool {
        self.protocol.is_busy() && may_commit(&self.protocol, self.tracker.as_ref())
    }

    /// Whether the server has answered a request, and the client has not been told.
    fn withholds_replies(&self) -> bool {
        self.withheld.has_replies || self.withheld.splits_message
    }

    /// Whether the replies withheld from the client may contain an outcome, so that they cannot be
    /// replaced by errors that report a lost transaction.
    pub(crate) fn withholds_outcome(&self) -> bool {
        let Withheld { has_replies, may_commit, splits_message, .. } = self.withheld;
        may_commit || splits_message || (has_replies && !self.protocol.in_transaction())
    }

    /// Returns the server's fatal error that has not been forwarded to the client, or an empty
    /// slice.
    pub(crate) fn fatal_error(&self) -> &[u8] {
        match frames::parse_header(&self.to_client.pending) {
            Ok(Some((backend::ERROR_RESPONSE, length))) => {
                self.to_client.pending.get(..length).unwrap_or_default()
            }
            _ => &[],
        }
    }

    /// Switches the session to another server, on which the client is already authenticated. If
    /// `loss` says that an open transaction was lost, the new backend must be in a failed
    /// transaction. The client then gets an error at once for each outstanding request, or else
    /// with its next request.
    pub(crate) fn switch_server(
        &mut self,
        server: MessageStream,
        mut for_client: Vec<u8>,
        loss: MigrationLoss,
    ) {
        self.server = server.stream;
        self.statements.described.all_answered(false);
        self.guard.discard_held();
        self.withheld = Withheld::default();
        if self.internal_query.take().is_some() {
            self.to_server.backlog = WriteBuffer::default();
        }
        if let MigrationLoss::Transaction { awaited } = loss {
            (0..awaited).for_each(|_| for_client.extend(transaction_lost_response()));
            (self.protocol, self.lost_transaction) =
                (ProtocolState::in_failed_transaction(), LostTransaction::Open);
            self.tracker.iter_mut().for_each(SessionTracker::abandon_requests);
        }
        for_client.splice(..0, self.to_client.backlog.remaining().iter().copied());
        self.to_client = Direction {
            backlog: WriteBuffer::new(for_client),
            ..Direction::with_pending(server.unread)
        };
        (self.to_server.is_closed, self.is_held) = (false, false);
        self.probe.iter_mut().for_each(|probe| _ = probe.interrupt());
        self.is_blocked = false;
        if self.request.is_open {
            self.request.close();
        }
        if loss == MigrationLoss::Nothing
            && let Some((query, messages)) = self.statements.restore_unnamed()
        {
            self.start_internal_query(query, messages);
        }
    }

    /// Returns what the client would lose if its server were replaced now, or `None` if that cannot
    /// be determined.
    pub(crate) fn loss(&self) -> Option<MigrationLoss> {
        if self.withholds_outcome() {
            return None;
        }
        let is_whole = (self.to_server.is_at_boundary() || self.internal_query.is_some())
            && self.to_client.frames.is_at_boundary();
        if self.protocol.is_idle() && is_whole {
            return Some(MigrationLoss::Nothing);
        }
        let may_commit = self.tracker.as_ref().is_none_or(|trace| trace.may_commit);
        let awaited = self.protocol.awaited().filter(|_| is_whole && !may_commit)?;
        let awaited = awaited + self.withheld.ready_count;
        self.protocol.in_transaction().then_some(MigrationLoss::Transaction { awaited })
    }

    /// Cancels a query or batch that the client sent between transactions and that has not reached
    /// a server.
    pub(crate) async fn cancel_waiting(&mut self) {
        if self.withholds_replies() {
            return self.guard.cancel_held();
        }
        if !self.is_idle() {
            return;
        }
        let Self { client, to_server: up, to_client: down, is_canceled, request, .. } = self;
        poll_fn(|cx| {
            let _ = READ_BUFFER.with_borrow_mut(|buffer| up.read_ahead(client, cx, buffer));
            if let Some(end) = frames::first_batch_end(&up.pending) {
                up.pending.drain(..end);
                request.close();
                let answer = [
                    ErrorResponse::query_canceled().encode_error(),
                    message(backend::READY_FOR_QUERY, &[transaction_status::IDLE]),
                ]
                .concat();
                // A disconnect is detected by the next read.
                let _ = down.backlog.send(&answer, client, cx);
                *is_canceled = false;
            } else {
                // The request is too long to buffer now. It is rejected when it is processed.
                *is_canceled = up.pending.len() >= INSPECT_BYTES_MAX;
            }
            up.needs_scan = !up.pending.is_empty();
            Poll::Ready(())
        })
        .await;
    }

    /// Waits for the client to disconnect while it has no server, and handles its cancel requests
    /// meanwhile.
    pub(crate) async fn wait_for_client_close(&mut self) {
        loop {
            let Self { client, to_server: up, control, .. } = self;
            let gone = async {
                let listens =
                    poll_fn(|cx| READ_BUFFER.with_borrow_mut(|b| up.read_ahead(client, cx, b)));
                if listens.await == ReadAheadEnd::BufferFull {
                    client.wait_for_close().await;
                }
            };
            tokio::select! {
                () = gone => return,
                () = control.wait_for_signal(signals::CANCEL) => {}
            }
            self.cancel_waiting().await;
            self.control.cancelled();
        }
    }

    /// Checks whether forwarding from the client is paused: new transactions have to wait, as
    /// during a switchover, and no request is in progress.
    fn is_paused(&self) -> bool {
        let silent = self.to_server.is_at_boundary()
            && (self.to_server.needs_scan || self.to_server.pending.is_empty());
        self.is_held && !self.is_canceled && silent && self.protocol.is_idle()
    }

    /// Ends the session of a client that has disconnected. First reads the outcome of its cancel
    /// request, which may have interrupted a commit's wait for standbys. Otherwise the proxy would
    /// have to hold all clients' replies until a synchronous commit of its own completes, which
    /// stalls them while standbys are missing.
    pub(crate) async fn close(self) {
        let Self { client, mut server, to_client: mut down, mut protocol, mut guard, .. } = self;
        drop(client);
        let observe = async {
            while guard.awaits_cancel_outcome() {
                let inspect = |tag, body: &[u8], _| {
                    protocol.received(tag, body);
                    guard.observe(tag, body);
                    if !protocol.is_busy() {
                        guard.all_answered();
                    }
                    ScanAction::Pass
                };
                let Ok(scanned) = down.frames.scan(&down.pending, needs_body, inspect) else {
                    return;
                };
                down.pending.drain(..scanned);
                down.pending.reserve(INSPECT_BYTES_MAX);
                if guard.awaits_cancel_outcome()
                    && !matches!(server.read_buf(&mut down.pending).await, Ok(1..))
                {
                    return;
                }
            }
        };
        let _ = timeout(CANCEL_OUTCOME_TIMEOUT, observe).await;
    }

    /// Closes the server connection and ends the session, sending the client the encoded error, if
    /// any.
    pub(crate) async fn terminate(self, error: &[u8]) {
        let at_boundary = self.is_client_at_boundary();
        self.control.status.listens(false);
        let Self { mut client, server, to_client: down, guard, internal_query: own_query, .. } =
            self;
        drop((server, guard, own_query));
        let mut output = down.backlog.remaining().to_vec();
        // An error cannot be inserted in the middle of another message.
        if at_boundary {
            output.extend(error);
        }
        send_and_close(&mut client, &output).await;
    }
}

/// Whether the outstanding requests run outside a transaction block, or may end it.
fn may_commit(protocol: &ProtocolState, tracker: Option<&SessionTracker>) -> bool {
    !protocol.in_transaction() || tracker.is_none_or(|tracker| tracker.may_commit)
}

/// The work that a client loses when its server is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MigrationLoss {
    Nothing,
    /// An open transaction that was not being committed.
    Transaction {
        /// Number of responses that the client is waiting for.
        awaited: u32,
    },
}

/// Returns the response to a query in a lost transaction.
pub(crate) fn transaction_lost_response() -> Vec<u8> {
    [
        ErrorResponse::transaction_lost().encode_error(),
        message(backend::READY_FOR_QUERY, &[transaction_status::FAILED]),
    ]
    .concat()
}

/// Puts a server into a failed transaction, so that it rejects everything until the client rolls
/// back the transaction that was lost on another server.
pub(crate) async fn enter_failed_transaction(server: &mut MessageStream) -> std::io::Result<()> {
    let fail = ["BEGIN\0", "ROLLBACK TO SAVEPOINT transaction_lost\0"];
    let fail = fail.map(|sql| message(frontend::QUERY, sql.as_bytes())).concat();
    run_internal_query(server, &fail, 2, &mut Vec::new()).await.map(drop)
}

/// Sends internal messages and reads until `ready_count` ReadyForQuery messages have arrived.
/// Asynchronous messages for the client are appended to `for_client`. Returns `None` if the server
/// reports an error.
pub(crate) async fn run_internal_query<S>(
    server: &mut MessageStream<S>,
    messages: &[u8],
    ready_count: usize,
    for_client: &mut Vec<u8>,
) -> std::io::Result<Option<Vec<Row>>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    server.send(messages).await?;
    let (mut rows, mut ready, mut has_error) = (Vec::new(), 0, false);
    while ready < ready_count {
        let (tag, response) = server.read_message_limited(MAX_RESPONSE_BYTES).await?;
        match tag {
            backend::READY_FOR_QUERY => ready += 1,
            backend::ERROR_RESPONSE => has_error = true,
            backend::DATA_ROW => {
                let columns = parse_data_row(&response[HEADER_BYTES..]);
                rows.push(columns.into_iter().map(|column| column.map(<[u8]>::to_vec)).collect());
            }
            backend::PARAMETER_STATUS
            | backend::NOTICE_RESPONSE
            | backend::NOTIFICATION_RESPONSE => for_client.extend(response),
            _ => {}
        }
    }
    Ok((!has_error).then_some(rows))
}
