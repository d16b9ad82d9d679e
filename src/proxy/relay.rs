//! Relays a session's bytes in both directions, in one task.
//!
//! Data is inspected in place and written immediately, so an idle session holds no buffer: all
//! sessions of a thread share one. Only bytes that the receiver has not accepted yet are kept, and
//! nothing more is read until they are written.

use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quorate_pgwire::frames::{self, Frames, HEAD, Verdict, WHOLE_MAX, message};
use quorate_pgwire::protocol::backend;
use quorate_pgwire::refusal::{Refusal, field};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::time::timeout;

use crate::commit_guard::{CommitGuard, inspects};
use crate::flow::{BUFFER, Backlog, read};
use crate::login::columns;
use crate::own_query::{OwnQuery, Progress};
use crate::positions::Sight;
use crate::sessions::{Control, lock, order};
use crate::stream::Stream;
use crate::talk::Talk;
use crate::touch::{Trace, gives_up};
use crate::wire::{Wire, farewell};

/// A result row of one of the proxy's internal queries.
pub(crate) type Row = Vec<Option<Vec<u8>>>;

/// Maximum size in bytes of a message in such a result, which may hold the text of a prepared
/// statement.
pub(crate) const ANSWER_MAX: usize = 64 * 1024 * 1024;
/// Timeout for reading the rest of a rejected batch.
const REFUSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the outcome of a cancel request is awaited after its client has left.
const CANCEL_OUTCOME_TIMEOUT: Duration = Duration::from_secs(2);

/// An event that interrupts relaying and that the session must handle.
#[derive(Debug)]
pub(crate) enum Event {
    /// The session received control signals: see [`crate::sessions::order`].
    Orders(u8),
    ClientGone,
    /// The server disconnected, and the client has received all its data.
    ServerGone,
    /// The server sent a fatal error, which [`Relay::last_words`] returns.
    ServerEnds,
    /// The client continues a lost transaction or a canceled request, which must be rejected.
    Lost,
    /// The session state may have changed and must be queried once the session is idle.
    Touched,
    /// The session is idle and the state query [is due](Relay::is_due).
    Rests,
    /// The state query is complete; `None` if it failed.
    State(Option<Vec<Row>>),
    /// Replies were held for too long: the session ends with this error.
    HeldTooLong(Box<Refusal>),
    /// The client violated the protocol.
    Broken,
}

/// State of one direction of the relay.
#[derive(Debug, Default)]
struct Way {
    frames: Frames,
    /// Bytes read but not forwarded, usually the start of an incomplete message.
    begun: Vec<u8>,
    /// Bytes that the receiver has not accepted yet.
    backlog: Backlog,
    /// Whether the pending bytes have yet to be scanned.
    is_new: bool,
    /// Whether the receiver has disconnected.
    is_closed: bool,
}

/// Reason why one direction of the relay stopped.
enum End {
    /// The sender disconnected.
    Source,
    /// The receiver disconnected.
    Sink,
    /// The bytes are not valid protocol messages.
    Broken,
}

/// Reason why reading ahead from a waiting client stopped.
#[derive(PartialEq)]
enum Heard {
    End,
    Enough,
}

impl Way {
    fn after(rest: Vec<u8>) -> Self {
        Self { is_new: !rest.is_empty(), begun: rest, ..Self::default() }
    }

    /// Checks whether the receiver has received only complete messages.
    fn is_between(&self) -> bool {
        self.frames.is_between() && self.backlog.is_empty()
    }

    /// Buffers input from a peer that has to wait, because its disconnect can only be detected
    /// after that input.
    fn listen(
        &mut self,
        from: &mut Stream,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<Heard> {
        // The pending bytes must fit into the shared buffer again.
        while self.begun.len() < WHOLE_MAX {
            let room = &mut buffer[self.begun.len()..WHOLE_MAX];
            let Ok(said) = ready!(read(from, cx, room)) else { return Poll::Ready(Heard::End) };
            self.begun.extend_from_slice(&room[..said]);
            self.is_new = true;
        }
        Poll::Ready(Heard::Enough)
    }

    /// Forwards available data. `Ready` means that some was processed; there may be more.
    fn pass(
        &mut self,
        cx: &mut Context<'_>,
        (from, to): (&mut Stream, &mut Stream),
        buffer: &mut [u8],
        matters: impl Fn(u8) -> bool,
        see: impl FnMut(u8, &[u8], bool) -> Verdict,
    ) -> Poll<Result<(), End>> {
        let length = ready!(self.receive(cx, (from, to), buffer, matters, see))?;
        if length > 0 && self.backlog.send(&buffer[..length], to, cx).is_err() {
            return Poll::Ready(Err(End::Sink));
        }
        Poll::Ready(Ok(()))
    }

    /// Reads into `buffer` once the backlog is sent. Returns how many bytes are to be passed on.
    fn receive(
        &mut self,
        cx: &mut Context<'_>,
        (from, to): (&mut Stream, &mut Stream),
        buffer: &mut [u8],
        matters: impl Fn(u8) -> bool,
        see: impl FnMut(u8, &[u8], bool) -> Verdict,
    ) -> Poll<Result<usize, End>> {
        if ready!(self.backlog.flush(to, cx)).is_err() {
            return Poll::Ready(Err(End::Sink));
        }
        let begun = self.begun.len();
        let there = if self.is_new {
            begun
        } else {
            match ready!(read(from, cx, &mut buffer[begun..])) {
                Ok(said) => begun + said,
                Err(_) => return Poll::Ready(Err(End::Source)),
            }
        };
        buffer[..begun].copy_from_slice(&self.begun);
        (self.begun, self.is_new) = (Vec::new(), false);
        let bytes = &buffer[..there];
        let Ok(passes) = self.frames.scan(bytes, matters, see) else {
            return Poll::Ready(Err(End::Broken));
        };
        self.begun = bytes[passes..].to_vec();
        Poll::Ready(Ok(passes))
    }
}

/// Summary of the messages that the commit guard is withholding from the client.
#[derive(Debug, Clone, Copy, Default)]
struct Withheld {
    /// Whether they include replies to a request.
    has_replies: bool,
    /// Whether that request may have committed.
    may_commit: bool,
    /// The number of ReadyForQuery messages among them.
    ready_count: u32,
    /// Whether the client has already received the start of the first one.
    splits_message: bool,
}

/// An established session between a client and a server.
pub(crate) struct Relay {
    client: Stream,
    server: Stream,
    up: Way,
    down: Way,
    /// Protocol and transaction state.
    pub(crate) talk: Talk,
    /// Whether the client must wait before starting its next transaction.
    pub(crate) is_held: bool,
    /// Tracks session state, if the session can migrate to another server.
    pub(crate) trace: Option<Trace>,
    /// The user's read watermark, if other sessions must read this session's writes.
    pub(crate) sight: Option<Arc<Mutex<Sight>>>,
    /// Whether the state query must run before the next transaction, however soon that starts.
    pub(crate) is_due: bool,
    /// Whether a possible state change has been reported as an event.
    is_told: bool,
    /// Whether the client has yet to be told that its transaction is lost.
    is_lost: bool,
    /// Whether the client's partly received request was canceled before it reached a server.
    is_cancelled: bool,
    pub(crate) guard: CommitGuard,
    withheld: Withheld,
    /// The running internal query. The client's next statement waits for it.
    own_query: Option<Box<OwnQuery>>,
    control: Arc<Control>,
}

impl Relay {
    /// Creates a relay after both sides have completed authentication.
    pub(crate) fn new(
        client: Wire,
        server: Wire,
        guard: CommitGuard,
        control: Arc<Control>,
    ) -> Self {
        let (up, down) = (Way::after(client.rest), Way::after(server.rest));
        let (client, server) = (client.stream, server.stream);
        let (talk, trace) = (Talk::default(), None);
        let (is_held, is_told, is_lost) = (false, false, false);
        Self {
            client,
            server,
            up,
            down,
            talk,
            is_held,
            trace,
            sight: None,
            is_cancelled: false,
            is_due: false,
            is_told,
            is_lost,
            guard,
            withheld: Withheld::default(),
            own_query: None,
            control,
        }
    }

    /// Relays bytes until an event needs handling.
    pub(crate) async fn next(&mut self) -> Event {
        poll_fn(|cx| BUFFER.with_borrow_mut(|buffer| self.poll(cx, buffer))).await
    }

    fn poll(&mut self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<Event> {
        match self.control.take(cx) {
            0 => {}
            orders => return Poll::Ready(Event::Orders(orders)),
        }
        loop {
            let replies = match self.own_query {
                None => self.pass_replies(cx, buffer),
                Some(_) => self.read_own_answer(cx, buffer),
            };
            let mut answered = match replies {
                Poll::Ready(Err(event)) => return Poll::Ready(event),
                Poll::Ready(Ok(())) => true,
                Poll::Pending => false,
            };
            if let Poll::Ready(released) = self.guard.poll_release(cx) {
                let released = match released {
                    Ok(released) => released,
                    Err(refusal) => return Poll::Ready(Event::HeldTooLong(Box::new(refusal))),
                };
                (self.withheld, answered) = (Withheld::default(), true);
                if self.down.backlog.send(&released, &mut self.client, cx).is_err() {
                    return Poll::Ready(Event::ClientGone);
                }
            }
            if self.is_due && self.can_run_own_query() {
                return Poll::Ready(Event::Rests);
            }
            if self.waits()
                && self.up.listen(&mut self.client, cx, buffer) == Poll::Ready(Heard::End)
            {
                return Poll::Ready(Event::ClientGone);
            }
            let moves = self.trace.is_some();
            let asked = !self.waits() && !self.up.is_closed && self.own_query.is_none() && {
                let Self { client, server, up, talk, trace, is_lost, is_cancelled, .. } = self;
                let mut refused = false;
                let see = |tag, body: &[u8], is_whole| {
                    if *is_cancelled || *is_lost && !gives_up(tag, body) {
                        refused = true;
                        return Verdict::Stop;
                    }
                    *is_lost = false;
                    talk.sent(tag);
                    trace.iter_mut().for_each(|trace| trace.sent(tag, body, is_whole));
                    Verdict::Pass
                };
                let matters = |tag| moves && matches!(tag, b'Q' | b'P' | b'B' | b'E' | b'C');
                match up.pass(cx, (client, server), buffer, matters, see) {
                    Poll::Ready(Err(End::Source)) => return Poll::Ready(Event::ClientGone),
                    Poll::Ready(Err(End::Broken)) => return Poll::Ready(Event::Broken),
                    Poll::Ready(Ok(())) if refused => return Poll::Ready(Event::Lost),
                    // The server may have sent an error, which the client should still receive.
                    Poll::Ready(Err(End::Sink)) => {
                        up.is_closed = true;
                        true
                    }
                    Poll::Ready(Ok(())) => true,
                    Poll::Pending => false,
                }
            };
            if !answered && !asked {
                self.control.note.open(!self.talk.is_idle());
                let touched = self.is_touched();
                if self.waits() && !touched && !self.withholds_replies() {
                    self.control.note.needs_primary(false);
                }
                if touched && !std::mem::replace(&mut self.is_told, true) {
                    return Poll::Ready(Event::Touched);
                }
                return Poll::Pending;
            }
        }
    }

    /// Passes the server's messages on to the client, or to the guard.
    fn pass_replies(&mut self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<Result<(), Event>> {
        let Self { client, server, down, talk, trace, sight, guard, .. } = self;
        if guard.is_full() {
            return Poll::Pending;
        }
        let mut kind =
            Withheld { splits_message: !down.frames.is_between(), ..Withheld::default() };
        let (mut ends, moves) = (false, trace.is_some());
        let see = |tag, body: &[u8], _| {
            // An error that answers no request can only end the session.
            let ends_it = || (moves && !talk.is_busy()) || field(body, b'V') == Some("FATAL");
            if tag == backend::ERROR_RESPONSE && ends_it() {
                ends = true;
                return Verdict::Stop;
            }
            use backend::{NOTICE_RESPONSE, NOTIFICATION_RESPONSE, PARAMETER_STATUS};
            if !matches!(tag, NOTICE_RESPONSE | NOTIFICATION_RESPONSE | PARAMETER_STATUS) {
                kind.has_replies = true;
                kind.may_commit |= may_commit(talk, trace.as_ref());
                kind.ready_count += u32::from(tag == backend::READY_FOR_QUERY);
            }
            talk.received(tag, body);
            guard.observe(tag, body);
            // Must happen before the client sees the reply and reads through another session.
            if let (Some(sight), backend::COMMAND_COMPLETE | backend::READY_FOR_QUERY) =
                (&sight, tag)
            {
                lock(sight).was_at_primary();
            }
            if !talk.is_busy() {
                guard.settle();
                trace.iter_mut().for_each(|trace| trace.answered(talk.is_within()));
            }
            Verdict::Pass
        };
        let length = match ready!(down.receive(cx, (server, client), buffer, inspects, see)) {
            Ok(length) => length,
            Err(End::Sink) => return Poll::Ready(Err(Event::ClientGone)),
            Err(_) => return Poll::Ready(Err(Event::ServerGone)),
        };
        self.deliver(&buffer[..length], kind, cx)?;
        Poll::Ready(if ends { Err(Event::ServerEnds) } else { Ok(()) })
    }

    fn deliver(&mut self, bytes: &[u8], kind: Withheld, cx: &mut Context<'_>) -> Result<(), Event> {
        if bytes.is_empty() {
            return Ok(());
        }
        let is_first = !self.guard.is_holding();
        if self.guard.intercept(bytes) {
            self.withheld.has_replies |= kind.has_replies;
            self.withheld.may_commit |= kind.may_commit;
            self.withheld.ready_count += kind.ready_count;
            self.withheld.splits_message |= is_first && kind.splits_message;
            return Ok(());
        }
        self.down.backlog.send(bytes, &mut self.client, cx).map_err(|_| Event::ClientGone)
    }

    /// Sends the rest of the internal query and reads its response.
    fn read_own_answer(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<Result<(), Event>> {
        let Some(query) = &mut self.own_query else { return Poll::Pending };
        // A failed write shows when the connection is read, after the server's last error.
        let _ = self.up.backlog.flush(&mut self.server, cx);
        if let Poll::Ready(Err(_)) = self.down.backlog.flush(&mut self.client, cx) {
            return Poll::Ready(Err(Event::ClientGone));
        }
        let read = ready!(read(&mut self.server, cx, &mut buffer[..WHOLE_MAX]));
        query.unread.extend_from_slice(&buffer[..read.map_err(|_| Event::ServerGone)?]);
        let mut for_client = Vec::new();
        let progress = query.advance(&mut for_client).map_err(|_| Event::ServerGone)?;
        self.deliver(&for_client, Withheld::default(), cx)?;
        let result = match progress {
            Progress::Incomplete => return Poll::Ready(Ok(())),
            Progress::Send(messages) => {
                self.up.backlog.bytes.extend(messages);
                return Poll::Ready(Ok(()));
            }
            Progress::Fatal => Err(Event::ServerEnds),
            Progress::BarrierComplete => Ok(()),
            Progress::State(rows) => {
                self.trace.iter_mut().for_each(|trace| trace.is_touched = false);
                (self.is_told, self.is_due) = (false, false);
                Err(Event::State(rows))
            }
        };
        self.down.begun = self.own_query.take().map(|query| query.unread).unwrap_or_default();
        self.down.is_new = !self.down.begun.is_empty();
        Poll::Ready(result)
    }

    /// Checks whether the session state may have changed since it was last queried.
    pub(crate) fn is_touched(&self) -> bool {
        self.trace.as_ref().is_some_and(|trace| trace.is_touched)
    }

    /// Checks that no request is outstanding and no message is partly forwarded.
    pub(crate) fn rests(&self) -> bool {
        self.talk.is_idle() && self.up.is_between() && self.down.is_between()
    }

    fn can_run_own_query(&self) -> bool {
        self.rests() && !self.talk.has_left() && self.own_query.is_none()
    }

    fn start_own_query(&mut self, mut query: OwnQuery, messages: Vec<u8>) {
        (query.unread, self.down.is_new) = (std::mem::take(&mut self.down.begun), false);
        (self.own_query, self.up.backlog) = (Some(Box::new(query)), Backlog::of(messages));
    }

    /// Starts the state query, after [`Event::Rests`]. [`Event::State`] has the result.
    pub(crate) fn query_state(&mut self, messages: Vec<u8>) {
        self.start_own_query(OwnQuery::state(&messages), messages);
    }

    /// Runs a barrier on the session's connection, if that is idle and the guard needs one.
    pub(crate) fn offer_barrier(&mut self) {
        if self.can_run_own_query()
            && let Some(barrier) = self.guard.take_barrier()
        {
            let messages = barrier.messages();
            self.start_own_query(OwnQuery::barrier(barrier), messages);
        }
    }

    /// Whether an outstanding request may commit.
    pub(crate) fn may_commit(&self) -> bool {
        self.talk.is_busy() && may_commit(&self.talk, self.trace.as_ref())
    }

    /// Whether the server has answered a request, and the client has not been told.
    fn withholds_replies(&self) -> bool {
        self.withheld.has_replies || self.withheld.splits_message
    }

    /// Whether the withheld replies cannot be replaced by errors that report a lost transaction.
    pub(crate) fn withholds_outcome(&self) -> bool {
        let Withheld { has_replies, may_commit, splits_message, .. } = self.withheld;
        may_commit || splits_message || (has_replies && !self.talk.is_within())
    }

    /// Returns the server's fatal error that has not been forwarded to the client, or an empty
    /// slice.
    pub(crate) fn last_words(&self) -> &[u8] {
        match frames::head(&self.down.begun) {
            Ok(Some((b'E', length))) => self.down.begun.get(..length).unwrap_or_default(),
            _ => &[],
        }
    }

    /// Switches to another server, on which the client is already authenticated. If `loss` is a
    /// transaction, that server is in a failed transaction. The client gets an error at once for
    /// each outstanding request, or else with its next request.
    pub(crate) fn go_on(&mut self, server: Wire, mut news: Vec<u8>, loss: Loss) {
        self.server = server.stream;
        self.guard.discard_held();
        self.withheld = Withheld::default();
        if self.own_query.take().is_some() {
            self.up.backlog = Backlog::default();
        }
        if let Loss::Transaction { awaited } = loss {
            (0..awaited).for_each(|_| news.extend(lost()));
            (self.talk, self.is_lost) = (Talk::failed(), awaited == 0);
            self.trace.iter_mut().for_each(|trace| trace.answered(false));
        }
        news.splice(..0, self.down.backlog.left().iter().copied());
        self.down = Way { backlog: Backlog::of(news), ..Way::after(server.rest) };
        (self.up.is_closed, self.is_held) = (false, false);
    }

    /// Returns what the client would lose with its server, or `None` if that cannot be determined.
    pub(crate) fn loss(&self) -> Option<Loss> {
        if self.withholds_outcome() {
            return None;
        }
        if self.rests() {
            return Some(Loss::Nothing);
        }
        let may_commit = self.trace.as_ref().is_none_or(|trace| trace.may_commit);
        let is_whole = self.up.is_between() && self.down.is_between();
        let awaited = self.talk.awaited().filter(|_| is_whole && !may_commit)?;
        let awaited = awaited + self.withheld.ready_count;
        self.talk.is_within().then_some(Loss::Transaction { awaited })
    }

    /// Rejects one query or batch that the client canceled, or sent after its transaction was lost.
    pub(crate) async fn refuse(&mut self) -> std::io::Result<()> {
        let (refusal, status) = match std::mem::take(&mut self.is_cancelled) {
            true => (Refusal::cancelled(), b"I"),
            false => (Refusal::lost(), b"E"),
        };
        let mut client =
            Wire { stream: &mut self.client, rest: std::mem::take(&mut self.up.begun) };
        let refuse = async {
            let mut is_told = false;
            loop {
                let (tag, _) = client.message_within(ANSWER_MAX).await?;
                if tag != b'S' && !std::mem::replace(&mut is_told, true) {
                    client.send(&refusal.encode_error()).await?;
                }
                if matches!(tag, b'Q' | b'F' | b'S') {
                    client.send(&message(b'Z', status)).await?;
                    return std::io::Result::Ok(is_told);
                }
            }
        };
        let told = timeout(REFUSE_TIMEOUT, refuse).await;
        (self.up.is_new, self.up.begun) = (!client.rest.is_empty(), client.rest);
        self.is_lost &= !told.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))?;
        Ok(())
    }

    /// Cancels a query or batch that the client sent between transactions and that has not reached
    /// a server.
    pub(crate) async fn cancel_waiting(&mut self) {
        if self.withholds_replies() {
            return self.guard.cancel_held();
        }
        if !self.rests() {
            return;
        }
        let Self { client, up, down, is_cancelled, .. } = self;
        poll_fn(|cx| {
            let _ = BUFFER.with_borrow_mut(|buffer| up.listen(client, cx, buffer));
            if let Some(end) = frames::batch(&up.begun) {
                up.begun.drain(..end);
                let answer = [Refusal::cancelled().encode_error(), message(b'Z', b"I")].concat();
                // A disconnect is detected by the next read.
                let _ = down.backlog.send(&answer, client, cx);
                *is_cancelled = false;
            } else {
                // The request is too long to buffer now. It is rejected when it is processed.
                *is_cancelled = up.begun.len() >= WHOLE_MAX;
            }
            up.is_new = !up.begun.is_empty();
            Poll::Ready(())
        })
        .await;
    }

    /// Waits for the client to disconnect while it has no server, and handles its cancel requests
    /// meanwhile.
    pub(crate) async fn client_gone(&mut self) {
        loop {
            let Self { client, up, control, .. } = self;
            let gone = async {
                let listens = poll_fn(|cx| BUFFER.with_borrow_mut(|b| up.listen(client, cx, b)));
                if listens.await == Heard::Enough {
                    client.gone().await;
                }
            };
            tokio::select! {
                () = gone => return,
                () = control.ordered(order::CANCEL) => {}
            }
            self.cancel_waiting().await;
            self.control.cancelled();
        }
    }

    /// Checks whether forwarding from the client is paused: the session is held and no request is
    /// in progress.
    fn waits(&self) -> bool {
        let silent = self.up.is_between() && (self.up.is_new || self.up.begun.is_empty());
        self.is_held && !self.is_cancelled && silent && self.talk.is_idle()
    }

    /// Ends the session of a client that has left. The outcome of its cancel request is read first: without it the guard
    /// would need a barrier, which stalls all clients while standbys are missing.
    pub(crate) async fn close(self) {
        let Self { client, mut server, mut down, mut talk, mut guard, .. } = self;
        drop(client);
        let observe = async {
            while guard.awaits_cancel_outcome() {
                let see = |tag, body: &[u8], _| {
                    talk.received(tag, body);
                    guard.observe(tag, body);
                    if !talk.is_busy() {
                        guard.settle();
                    }
                    Verdict::Pass
                };
                let Ok(seen) = down.frames.scan(&down.begun, inspects, see) else { return };
                down.begun.drain(..seen);
                down.begun.reserve(WHOLE_MAX);
                if guard.awaits_cancel_outcome()
                    && !matches!(server.read_buf(&mut down.begun).await, Ok(1..))
                {
                    return;
                }
            }
        };
        let _ = timeout(CANCEL_OUTCOME_TIMEOUT, observe).await;
    }

    /// Closes the server connection and ends the session, sending the client the encoded error, if
    /// any.
    pub(crate) async fn end(self, why: &[u8]) {
        let Self { mut client, server, down, guard, withheld, own_query, .. } = self;
        let is_between = match guard.is_holding() {
            true => !withheld.splits_message,
            false => down.frames.is_between(),
        };
        drop((server, guard, own_query));
        let mut words = down.backlog.left().to_vec();
        // An error cannot be inserted in the middle of another message.
        if is_between {
            words.extend(why);
        }
        farewell(&mut client, &words).await;
    }
}

/// Whether the outstanding requests run outside a transaction block, or may end it.
fn may_commit(talk: &Talk, trace: Option<&Trace>) -> bool {
    !talk.is_within() || trace.is_none_or(|trace| trace.may_commit)
}

/// What a client loses when its server is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loss {
    Nothing,
    /// An open transaction that was not being committed.
    Transaction {
        /// Number of responses that the client is waiting for.
        awaited: u32,
    },
}

/// Returns the response to a query in a lost transaction.
pub(crate) fn lost() -> Vec<u8> {
    [Refusal::lost().encode_error(), message(b'Z', b"E")].concat()
}

/// Puts a server into a failed transaction, so that it rejects everything until the client rolls
/// back the transaction that was lost on another server.
pub(crate) async fn fail(server: &mut Wire) -> std::io::Result<()> {
    let fail = ["BEGIN\0", "ROLLBACK TO SAVEPOINT transaction_lost\0"];
    let fail = fail.map(|sql| message(b'Q', sql.as_bytes())).concat();
    ask(server, &fail, 2, &mut Vec::new()).await.map(drop)
}

/// Sends internal messages and reads until `ready_count` ReadyForQuery messages have arrived.
/// Asynchronous messages for the client are appended to `for_client`. Returns `None` if the server
/// reports an error.
pub(crate) async fn ask<S>(
    server: &mut Wire<S>,
    messages: &[u8],
    answers: usize,
    aside: &mut Vec<u8>,
) -> std::io::Result<Option<Vec<Row>>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    server.send(messages).await?;
    let (mut rows, mut ready, mut is_refused) = (Vec::new(), 0, false);
    while ready < answers {
        let (tag, answer) = server.message_within(ANSWER_MAX).await?;
        match tag {
            b'Z' => ready += 1,
            b'E' => is_refused = true,
            b'D' => {
                let columns = columns(&answer[HEAD..]);
                rows.push(columns.into_iter().map(|column| column.map(<[u8]>::to_vec)).collect());
            }
            // ParameterStatus, NoticeResponse and NotificationResponse.
            b'S' | b'N' | b'A' => aside.extend(answer),
            _ => {}
        }
    }
    Ok((!is_refused).then_some(rows))
}
