//! The hot path: passes messages both ways, in the client's task and without a buffer of its own.

use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use quorate_pgwire::error_response::ErrorResponse;
use quorate_pgwire::protocol::transaction_status;
use quorate_types::lock::MutexExt;
use tokio::time::Instant;

use super::{Attachment, ClientPhase};
use crate::auth::login::LoginFailure;
use crate::pool::client::{DISCONNECT_GRACE, NextInput, READ_AHEAD};
use crate::pool::exchange::{Interruption, SendStop};
use crate::pool::library::flag;
use crate::pool::session_state::Mobility;
use crate::pool::slot::SlotUsage;
use crate::recovery::{ListenerState, LostTransaction};
use crate::session::StandbyRouting;
use crate::session::buffer::{READ_BUFFER, WriteBuffer, poll_read_some};
use crate::session::registry::signals;

/// SQLSTATEs of a standby for which a query is repeated on the primary: a recovery conflict, a write,
/// a feature that a standby lacks, and a table, column, function, type, schema or grant that it may
/// have yet to replay.
const STANDBY_REFUSALS: [&str; 9] =
    ["40001", "25006", "0A000", "42P01", "42703", "42883", "42704", "3F000", "42501"];

/// Maximum size in bytes of a message buffer that is kept for reuse.
const BUFFER_MAX: usize = 128 * 1024;

thread_local! {
    static OUTPUT_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// An event that interrupts message forwarding between a pooled client and its server.
pub(super) enum ForwardEvent {
    Signals(u8),
    Timer,
    /// A transaction has ended, and the next one cannot start yet: the proxy must first query the
    /// session's state, handle DDL, or wait while new transactions are paused.
    TransactionEnd,
    /// The pool's allocator asks the client to release its server connection.
    Release,
    /// The client's next batch of messages may have to run on another member.
    Route,
    /// The client continues a transaction that was lost.
    LostTransaction,
    /// A switchover waits for the listener's delivery mark.
    MarkDue,
    /// The client's next replies wait until it is known why the primary has refused a write.
    WriteRefused,
    Interrupted(Interruption),
    ServerLost,
    End(LoginFailure),
}

/// Removes the consumed bytes from an input buffer.
fn consume(buffer: &mut Vec<u8>, count: usize) {
    buffer.drain(..count);
    if buffer.is_empty() && buffer.capacity() > BUFFER_MAX {
        *buffer = Vec::new();
    }
}

impl Attachment<'_> {
    pub(super) async fn next_event(&mut self) -> ForwardEvent {
        poll_fn(|cx| {
            READ_BUFFER.with_borrow_mut(|buffer| {
                OUTPUT_BUFFER.with_borrow_mut(|out| {
                    let polled = self.poll(cx, buffer, out);
                    consume(out, out.len());
                    polled.err().map_or(Poll::Pending, Poll::Ready)
                })
            })
        })
        .await
    }

    /// Forwards as many messages between client and server as possible without blocking.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
        out: &mut Vec<u8>,
    ) -> Result<(), ForwardEvent> {
        // An admitted batch is sent first, because a pipelined reset may be waiting for it.
        if self.phase == ClientPhase::Admitted {
            self.send(cx, out)?;
        }
        match self.client.open.control.take_signals(cx) {
            0 => {}
            signals => return Err(ForwardEvent::Signals(signals)),
        }

        loop {
            let has_received = self.poll_replies(cx, buffer, out)?.is_ready();
            if self.client.guard.has_refused_write() {
                return Err(ForwardEvent::WriteRefused);
            }
            if self.phase == ClientPhase::Busy && self.is_settled() {
                self.finish_batch()?;
            }
            if self.client.open.control.is_retiring() && self.is_at_rest() {
                return Err(ForwardEvent::Signals(signals::TERMINATE));
            }
            if self.is_held
                && self.is_at_rest()
                && self.client.open.control.status.is_listener(ListenerState::MarkDue)
            {
                return Err(ForwardEvent::MarkDue);
            }
            let may_release = self.is_at_rest() && self.lingers_until.is_none();
            if may_release && self.server.slot.status.poll_release(cx) {
                return Err(ForwardEvent::Release);
            }
            if !self.poll_requests(cx, buffer, out)?.is_ready() && !has_received {
                break;
            }
        }
        if self.disconnect_deadline.is_some() && self.has_nothing_to_finish() {
            return Err(ForwardEvent::End(LoginFailure::ClientClosed));
        }
        if self.timer_deadline.is_some() && self.timer.as_mut().poll(cx).is_ready() {
            self.timer_deadline = None;
            return Err(ForwardEvent::Timer);
        }
        Ok(())
    }

    /// Whether nothing that a disconnected client has sent could still commit.
    fn has_nothing_to_finish(&self) -> bool {
        let is_working = self.exchange.is_running() && !self.exchange.awaits_copy_data();
        !is_working || !(self.may_commit() || self.is_blocked)
    }

    /// Restarts `idle_in_transaction_timeout`.
    fn note_activity(&mut self) {
        if let Some(limit) = self.client.connector.pools.settings.idle_in_transaction_timeout {
            self.last_activity = Instant::now();
            self.arm(self.last_activity + limit);
        }
    }

    fn note_disconnect(&mut self) {
        let deadline =
            *self.disconnect_deadline.get_or_insert_with(|| Instant::now() + DISCONNECT_GRACE);
        self.client.to_client = WriteBuffer::default();
        self.client.guard.discard_held();
        self.arm(deadline);
    }

    /// Completes a batch once all of the client's requests are answered.
    fn finish_batch(&mut self) -> Result<(), ForwardEvent> {
        if self.exchange.status != transaction_status::IDLE {
            self.phase = ClientPhase::InTransaction;
            return Ok(());
        }
        let (client, status) = (&mut *self.client, &self.server.slot.status);
        (self.phase, client.idle_since) = (ClientPhase::Idle, Instant::now());
        status.set_idle_since(client.idle_since);
        client.open.control.status.open(false);
        self.transactions += 1;
        self.finished_at = Some(client.idle_since);
        if let Some(limit) = client.connector.pools.settings.client_idle_timeout {
            self.arm(self.client.idle_since + limit);
        }
        let backend = &mut self.server.backend;
        if std::mem::take(&mut backend.library.has_changed)
            && (backend.library.may_have(!flag::TRACES)
                || !backend.has_settings_of(&self.client.session))
        {
            (self.is_inspection_due, self.exchange.observed.has_lasting_change) = (true, true);
        }
        if self.client.session.trace.is_dirty
            || self.is_inspection_due
            || self.is_held
            || self.exchange.observed.ddl
            || self.needs_new_plans()
        {
            return Err(ForwardEvent::TransactionEnd);
        }
        self.linger_or_offer();
        Ok(())
    }

    fn poll_replies(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
        out: &mut Vec<u8>,
    ) -> Poll<Result<(), ForwardEvent>> {
        if let Poll::Ready(released) = self.client.guard.poll_release(cx) {
            let replies = released.map_err(|refusal| ForwardEvent::End(refusal.into()))?;
            self.note_delivery(&replies);
            self.client.to_client.bytes.extend(replies);
        }
        // The next batch may have been waiting for these replies to be delivered.
        let has_backlog = !self.client.to_client.is_empty();
        if ready!(self.client.to_client.flush(&mut self.client.wire.stream, cx)).is_err() {
            self.note_disconnect();
        }
        self.has_input |= has_backlog;
        if self.client.guard.is_full() {
            return Poll::Pending;
        }
        let (may_repeat, splits_message) = (self.can_repeat(), !self.is_client_at_boundary());
        self.exchange.is_split_read = self.is_movable;
        let Self { client, server, exchange, port, .. } = self;
        let mut count = 0;
        if !std::mem::take(&mut self.has_replies) {
            count = ready!(poll_read_some(&mut server.wire.stream, cx, buffer))
                .map_err(|_| ForwardEvent::ServerLost)?;
        }
        let rest = &mut server.wire.unread;
        let is_buffered = !rest.is_empty();
        if is_buffered {
            rest.extend_from_slice(&buffer[..count]);
        }
        let input = if is_buffered { &rest[..] } else { &buffer[..count] };
        let refusals: &[&str] = match may_repeat {
            true if server.epoch.is_none() => {
                &STANDBY_REFUSALS[..if port.is_read_only() { 1 } else { STANDBY_REFUSALS.len() }]
            }
            _ => &[],
        };
        out.clear();
        let (states, guard) = ((&mut client.session, &mut server.backend), &mut client.guard);
        let received =
            exchange.receive(input, states, (refusals, |tag, body| guard.observe(tag, body)), out);
        match received {
            Ok(consumed) if is_buffered => consume(rest, consumed),
            Ok(consumed) => rest.extend_from_slice(&buffer[consumed..count]),
            Err(Interruption::Fatal(_)) => {}
            // The batch may be repeated, so the client gets no part of this attempt.
            Err(_) => out.clear(),
        }
        if !exchange.is_running() {
            client.guard.all_answered();
        }
        if let Some(probe) = &mut client.session.probe {
            probe.hold(out, splits_message);
        }
        self.splits_message = splits_message;
        self.has_input = true;
        self.note_activity();
        if !(out.is_empty() || received.is_err() && self.client.request.can_drop(out)) {
            self.deliver(cx, out);
        }
        Poll::Ready(received.map(drop).map_err(ForwardEvent::Interrupted))
    }

    fn deliver(&mut self, cx: &mut Context<'_>, replies: &[u8]) {
        let client = &mut *self.client;
        if std::mem::take(&mut self.may_repeat) {
            (client.reset_failures, client.connector.needs_unused) = (0, false);
        }
        // Update the watermark before the client sees the reply and reads through another session.
        match (&client.watermark, self.server.epoch) {
            (Some(watermark), Some(_)) => watermark.lock_unpoisoned().record_primary_use(),
            (Some(watermark), None) => {
                watermark.lock_unpoisoned().record_standby_read(&self.server.slot.pool.address)
            }
            (None, _) => {}
        }
        if self.disconnect_deadline.is_some() {
            return;
        }
        if client.guard.intercept(replies) {
            // The next poll registers for their release.
            return cx.waker().wake_by_ref();
        }
        if client.guard.has_refused_write() {
            client.to_client.bytes.extend_from_slice(replies);
        } else if client.to_client.send(replies, &mut client.wire.stream, cx).is_err() {
            self.note_disconnect();
        }
        self.note_delivery(replies);
    }

    fn note_delivery(&mut self, replies: &[u8]) {
        if self.exchange.is_settled() {
            self.lost_transaction.answered(self.exchange.status);
        }
        self.exchange.observed.has_lasting_change |= self.client.session.trace.outlasts_rollback;
        let request = &mut self.client.request;
        request.delivered(replies, self.exchange.is_settled());
        if let Some(probe) = self.client.session.probe.as_mut().filter(|_| !request.is_open) {
            probe.delivered();
        }
        if request.has_replied || !request.is_open {
            self.client.session.statements.checkpoint();
        }
    }

    /// Whether the client has received only complete messages, apart from its backlog.
    pub(super) fn is_client_at_boundary(&self) -> bool {
        if self.client.guard.is_holding() {
            return !self.splits_message;
        }
        let held = self.client.session.probe.as_ref().and_then(|probe| probe.splits_message());
        held.map_or(self.exchange.can_send_to_client(), |splits| !splits)
    }

    fn poll_requests(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
        out: &mut Vec<u8>,
    ) -> Poll<Result<(), ForwardEvent>> {
        let has_backlog = !self.to_server.is_empty();
        if ready!(self.to_server.flush(&mut self.server.wire.stream, cx)).is_err() {
            // The server's last error is still to be read.
            return Poll::Pending;
        }
        if has_backlog {
            // The flush may have completed the batch.
            return Poll::Ready(Ok(()));
        }
        if !std::mem::take(&mut self.has_input) {
            if self.disconnect_deadline.is_some()
                || (self.is_blocked && self.client.wire.unread.len() >= READ_AHEAD)
            {
                return Poll::Pending;
            }
            match ready!(self.client.poll_read(cx, buffer)) {
                Ok(()) => self.note_activity(),
                Err(_) => self.note_disconnect(),
            }
        }
        if matches!(self.phase, ClientPhase::Idle | ClientPhase::InTransaction)
            && !self.begin_batch()?
        {
            return Poll::Ready(Ok(()));
        }
        Poll::Ready(self.send(cx, out))
    }

    /// Decides whether the client's next batch of messages can be sent to the server now.
    fn begin_batch(&mut self) -> Result<bool, ForwardEvent> {
        let next = self.client.peek_input();
        self.is_blocked = next != NextInput::Incomplete;
        match next {
            NextInput::Incomplete => return Ok(false),
            NextInput::Terminate => return Err(ForwardEvent::End(LoginFailure::ClientClosed)),
            // Only a notification or a notice is in the way.
            NextInput::Request if !self.is_settled() => return Ok(false),
            NextInput::Request => {}
        }
        if self.phase == ClientPhase::Idle {
            if self.is_held {
                return Ok(false);
            }
            if self.lingers_until.take().is_none() && !self.claim() {
                return Err(ForwardEvent::Release);
            }
            let types = &self.server.backend.types;
            if self.uninspected_since.is_some() && types.need_inspection_before(self.client) {
                return Err(ForwardEvent::TransactionEnd);
            }
            if self.client.session.mobility == Mobility::Free
                && (self.client.needs_other_connection()
                    || !self.client.accepts_types(types)
                    || types.are_inherited && self.client.may_hide_type())
            {
                return Err(ForwardEvent::Release);
            }
            self.client.note_request();
            if self.uninspected_since.is_none() {
                self.mark_uninspected();
                if self.is_held || self.is_epoch_over() {
                    return Err(ForwardEvent::Signals(signals::CHECK_ROUTES));
                }
            }
        }
        if self.lost_transaction == LostTransaction::Open {
            return Err(ForwardEvent::LostTransaction);
        }
        if self.is_routed() && (self.phase == ClientPhase::Idle || self.is_movable) {
            return Err(ForwardEvent::Route);
        }
        self.admit_batch(false);
        Ok(true)
    }

    /// Claims the client's idle server connection, so that the allocator cannot reclaim it. Returns
    /// `false` if the allocator has already asked for it.
    pub(super) fn claim(&self) -> bool {
        let status = &self.server.slot.status;
        status.change(SlotUsage::Idle, SlotUsage::Active) || status.usage() != SlotUsage::Releasing
    }

    fn is_routed(&self) -> bool {
        self.port
            .pooling
            .as_ref()
            .is_some_and(|sharing| sharing.standby_routing != StandbyRouting::Nothing)
    }

    /// Whether the proxy must stop forwarding a client's pipelined messages at the end of the
    /// current batch, for example to query the session's state or give the connection to a waiting
    /// client.
    fn wants_boundary(&self) -> bool {
        let slot = &self.server.slot;
        let is_wanted =
            slot.pool.is_wanted.load(Ordering::Relaxed) && !self.is_in_slice(Instant::now());
        self.exchange.resetting > 0
            || self.lost_transaction != LostTransaction::None
            || self.server.epoch.is_none()
            || self.is_held
            || self.is_inspection_due
            || (self.client.session.mobility == Mobility::Free
                && (is_wanted || slot.status.is_retired()))
    }

    fn send(&mut self, cx: &mut Context<'_>, out: &mut Vec<u8>) -> Result<(), ForwardEvent> {
        self.is_inspection_due |= self.server.backend.types.need_inspection_after(self.client);
        let one_batch = self.wants_boundary();
        if !self.client.wire.unread.is_empty() {
            self.open_request();
        }
        let Self { client, server, exchange, .. } = self;
        if let Some(probe) = &mut client.session.probe {
            probe.is_suspended =
                server.backend.timeline != Some(client.guard.epoch()) || client.guard.is_holding();
        }
        // The reset, if any, goes out in the same write.
        *out = if self.phase == ClientPhase::Admitted && !self.to_server.is_empty() {
            std::mem::take(&mut self.to_server).bytes
        } else {
            out.clear();
            std::mem::take(out)
        };
        if self.phase == ClientPhase::Busy && one_batch && exchange.is_settled() {
            // The replies are still on their way to the client. The boundary comes after them.
            self.is_blocked = true;
            return Ok(());
        }
        self.phase = ClientPhase::Busy;
        let input = &mut client.wire.unread;
        let sent = exchange.send(input, (&mut client.session, &mut server.backend), one_batch, out);
        let (consumed, stop) = sent.map_err(|_| {
            ForwardEvent::End(ErrorResponse::protocol_violation("invalid frontend message").into())
        })?;
        client.request.sent(&input[..consumed]);
        consume(input, consumed);
        if self.lost_transaction.would_seem_committed(&client.session.trace) {
            self.is_broken = true;
            return Err(ForwardEvent::End(ErrorResponse::transaction_lost().into()));
        }
        self.is_blocked = stop == SendStop::NeedsReplies;
        if !out.is_empty() {
            // If this fails, the server's last error is still to be read.
            let _ = self.to_server.send(out, &mut server.wire.stream, cx);
        }
        if stop == SendStop::Terminate && self.disconnect_deadline.is_none() {
            self.note_disconnect();
        }
        Ok(())
    }
}
