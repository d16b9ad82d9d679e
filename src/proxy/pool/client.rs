//! A pooled client while it has no server connection: idle, or waiting for one.

use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quorate_pgwire::frames::{self, batch, message};
use quorate_pgwire::protocol::{backend, frontend};
use quorate_pgwire::refusal::Refusal;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::debug;

use super::attachment::Attachment;
use super::connect::Connector;
use super::exchange::is_complete;
use super::group::Membership;
use super::login::Welcome;
use super::routing::{self, Route};
use super::server::Server;
use super::session_state::{Isolation, SessionState};
use crate::account::count;
use crate::commit_guard::CommitGuard;
use crate::flow::{BUFFER, Backlog, read};
use crate::login::Failure;
use crate::place::Seat;
use crate::positions::{Sight, WANT, too_old};
use crate::session::{Port, Spread};
use crate::sessions::{Open, order};
use crate::wire::{Wire, farewell};

/// Maximum number of bytes read ahead from a blocked client, in order to notice a disconnect.
pub(super) const READ_AHEAD: usize = 64 * 1024;
/// Time that requests sent just before a disconnect get to finish. Then they are canceled or
/// dropped.
pub(super) const LEAVE_GRACE: Duration = Duration::from_millis(200);
/// A client whose reads have failed on standbys this often is served by the primary alone.
const STANDBY_FAILURES_MAX: u8 = 3;
/// The assumed duration of an inspection, until one has been measured.
const INITIAL_HANDOFF_COST: Duration = Duration::from_millis(1);

/// State of the client's buffered input at the start of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// Not enough of the next message has arrived.
    Incomplete,
    Request,
    Terminate,
}

/// A transaction that has to be continued on the next connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Resume {
    /// A read-only transaction at `READ COMMITTED` that has left a standby between two statements.
    ReadOnly,
    /// A transaction that left a standby after an error.
    Failed,
    /// A transaction that was lost with its primary. The client waits for this many ReadyForQuery
    /// messages.
    Lost(u32),
}

pub(super) struct Client {
    pub(super) id: u64,
    /// The client connection. Its buffer holds input that has not been sent to a server.
    pub(super) wire: Wire,
    /// Bytes of an ignored message that are still to arrive.
    to_skip: usize,
    pub(super) to_client: Backlog,
    pub(super) open: Open,
    pub(super) connector: Connector,
    pub(super) session: SessionState,
    pub(super) guard: CommitGuard,
    pub(super) resume: Option<Resume>,
    /// When the client's latest transaction ended.
    pub(super) idle_since: Instant,
    /// When the latest inspection ended. A request that arrives during one is only noticed then.
    pub(super) inspected_at: Instant,
    /// How long the latest inspection took.
    pub(super) handoff_cost: Duration,
    /// Whether the client's latest pause between transactions was shorter than a handoff would have
    /// been.
    pub(super) is_eager: bool,
    /// Number of consecutive connections on which restoring the session state failed.
    pub(super) reset_failures: u8,
    /// The client's read watermark. `None` if its reads never go to a standby.
    pub(super) sight: Option<Arc<Mutex<Sight>>>,
    /// The next batch must run on the primary.
    pub(super) needs_primary: bool,
    standby_failures: u8,
    /// When the client last requested polling of the members' LSNs.
    wanted_positions: Option<Instant>,
    _membership: Membership,
}

/// Serves a client until it disconnects.
pub(crate) async fn serve(wire: Wire, port: &Port, welcome: Welcome) {
    let Some(sharing) = &port.sharing else { return };
    let Welcome { class, keys, open, membership, session } = welcome;
    let own_sight = || (sharing.spread != Spread::Nothing).then(Arc::default);
    let mut client = Client {
        id: sharing.pools.next_id(),
        wire,
        to_skip: 0,
        to_client: Backlog::default(),
        open,
        session,
        guard: CommitGuard::new(port, &class.start, Some(&keys)),
        resume: None,
        idle_since: Instant::now(),
        inspected_at: Instant::now(),
        handoff_cost: INITIAL_HANDOFF_COST,
        is_eager: false,
        reset_failures: 0,
        sight: port.place.user_sight(&class.start).or_else(own_sight),
        needs_primary: false,
        standby_failures: 0,
        wanted_positions: None,
        connector: Connector::new(sharing.pools.clone(), membership.0.clone(), class, keys),
        _membership: membership,
    };
    let failure = loop {
        if let Err(failure) = client.wait_for_request().await {
            break failure;
        }
        // Boxed, so that an idle client stays small.
        if let Err(failure) = Box::pin(client.use_server(port)).await {
            break failure;
        }
    };
    let words = client.last_words(port, failure);
    if !words.is_empty() {
        farewell(&mut client.wire.stream, &words).await;
    }
}

impl Client {
    /// Returns the bytes to send to the client when its session ends: pending replies and the final
    /// error.
    pub(super) fn last_words(&mut self, port: &Port, failure: Failure) -> Vec<u8> {
        let error = match failure {
            Failure::Gone => return Vec::new(),
            Failure::Words(words) => words,
            Failure::Refused(refusal) => {
                debug!(cluster = port.place.settings.name, %refusal, "a pooled session ends");
                refusal.encode()
            }
            Failure::Elsewhere(why) => Refusal::nobody(why).encode(),
        };
        count(&port.place.counts.ended);
        [std::mem::take(&mut self.to_client).left(), &error].concat()
    }

    /// Reads more input. A disconnect is an error.
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<Result<(), Failure>> {
        let count = ready!(read(&mut self.wire.stream, cx, buffer)).map_err(|_| Failure::Gone)?;
        self.wire.rest.extend_from_slice(&buffer[..count]);
        Poll::Ready(Ok(()))
    }

    /// Examines the input between two batches. Drops Flush and COPY messages, which have no effect
    /// there.
    pub(super) fn next(&mut self) -> Next {
        let (input, mut at) = (&mut self.wire.rest, 0);
        let next = loop {
            let skipped = self.to_skip.min(input.len() - at);
            (self.to_skip, at) = (self.to_skip - skipped, at + skipped);
            match frames::head(&input[at..]) {
                Ok(None) => break Next::Incomplete,
                Ok(Some((frontend::TERMINATE, _))) => break Next::Terminate,
                Ok(Some((
                    frontend::FLUSH
                    | frontend::COPY_DATA
                    | frontend::COPY_DONE
                    | frontend::COPY_FAIL,
                    length,
                ))) => self.to_skip = length,
                Ok(Some((tag, length))) if !is_complete(tag, length, input.len() - at) => {
                    break Next::Incomplete;
                }
                Ok(Some(_)) | Err(_) => break Next::Request,
            }
        };
        input.drain(..at);
        next
    }

    /// Records that a request has arrived after an idle time.
    pub(super) fn note_request(&mut self) {
        self.is_eager = self.idle_since.max(self.inspected_at).elapsed() <= 2 * self.handoff_cost;
    }

    /// Waits until the client needs a server connection.
    async fn wait_for_request(&mut self) -> Result<(), Failure> {
        let mut timer = None;
        loop {
            // A client with `LISTEN` channels needs a connection even without a request.
            let needs_server = self.resume.is_some() || !self.session.channels.is_empty();
            match self.next() {
                Next::Terminate => return Err(Failure::Gone),
                Next::Incomplete if !needs_server => {}
                Next::Request | Next::Incomplete => return Ok(()),
            }
            if self.wire.rest.is_empty() {
                self.wire.rest = Vec::new();
            }
            if let Some(limit) = self.connector.pools.settings.client_idle_timeout {
                timer.get_or_insert_with(|| Box::pin(sleep_until(self.idle_since + limit)));
            }
            let orders = poll_fn(|cx| {
                match self.open.control.take(cx) {
                    0 => {}
                    orders => return Poll::Ready(Ok(orders)),
                }
                if timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_ready()) {
                    return Poll::Ready(Err(idle_timeout().into()));
                }
                ready!(self.to_client.flush(&mut self.wire.stream, cx))
                    .map_err(|_| Failure::Gone)?;
                BUFFER.with_borrow_mut(|buffer| self.poll_read(cx, buffer)).map_ok(|()| 0)
            });
            match orders.await? {
                0 => self.note_request(),
                orders => _ = self.obey_while_waiting(orders).await?,
            }
        }
    }

    /// Handles control signals while no server is working for the client. Returns whether its
    /// request was canceled.
    async fn obey_while_waiting(&mut self, orders: u8) -> Result<bool, Failure> {
        let is_canceled = orders & (order::CANCEL | order::END) == order::CANCEL
            && self.resume.is_none()
            && self.cancel_waiting().await;
        self.open.control.cancelled();
        match orders & order::END {
            0 => Ok(is_canceled),
            _ => Err(self.open.control.end_reason().into()),
        }
    }

    /// Cancels the request that waits between two transactions, and returns whether there was one.
    pub(super) async fn cancel_waiting(&mut self) -> bool {
        poll_fn(|cx| {
            // A disconnect is noticed again at the next read.
            while batch(&self.wire.rest).is_none()
                && matches!(
                    BUFFER.with_borrow_mut(|buffer| self.poll_read(cx, buffer)),
                    Poll::Ready(Ok(()))
                )
                && self.wire.rest.len() < super::exchange::TEXT_MAX
            {}
            Poll::Ready(())
        })
        .await;
        self.next() == Next::Request && self.reject_batch(&Refusal::cancelled())
    }

    /// Answers the next query or batch with an error, outside a transaction. Returns `false` if it is incomplete.
    pub(super) fn reject_batch(&mut self, error: &Refusal) -> bool {
        let Some(end) = batch(&self.wire.rest) else { return false };
        self.wire.rest.drain(..end);
        self.to_client.bytes.extend(error.encode_error());
        self.to_client.bytes.extend(message(backend::READY_FOR_QUERY, b"I"));
        true
    }

    /// Obtains a connection, and serves the client on it until it is released.
    async fn use_server(&mut self, port: &Port) -> Result<(), Failure> {
        let obtained = match self.standby(port).await {
            Some((server, seat)) => Some((server, Some(seat))),
            None => self.primary(port).await?.map(|server| (server, None)),
        };
        match obtained {
            Some((server, seat)) => Attachment::new(self, port, server, seat).run().await,
            None => Ok(()),
        }
    }

    /// Waits for a connection to the primary. `None` if the client cancels its request.
    async fn primary(&mut self, port: &Port) -> Result<Option<Box<Server>>, Failure> {
        loop {
            let Self { connector, wire, open, to_client, .. } = self;
            open.control.note.waits(true);
            let orders = poll_fn(|cx| match open.control.take(cx) & !order::LOOK {
                0 => Poll::Pending,
                orders => Poll::Ready(orders),
            });
            let disconnects = async {
                poll_fn(|cx| {
                    // Replies to earlier requests are delivered without waiting for the next one.
                    let _ = to_client.flush(&mut wire.stream, cx);
                    BUFFER.with_borrow_mut(|buffer| {
                        while wire.rest.len() < READ_AHEAD {
                            let Ok(count) = ready!(read(&mut wire.stream, cx, buffer)) else {
                                return Poll::Ready(());
                            };
                            wire.rest.extend_from_slice(&buffer[..count]);
                        }
                        Poll::Pending
                    })
                })
                .await;
                sleep(LEAVE_GRACE).await;
            };
            let obtained = tokio::select! {
                biased;
                server = connector.primary(port) => Ok(server),
                orders = orders => Err(orders),
                () = disconnects => Ok(Err(Failure::Gone)),
            };
            open.control.note.waits(false);
            match obtained {
                Ok(server) => return server.map(Some),
                Err(orders) if self.obey_while_waiting(orders).await? => return Ok(None),
                Err(_) => {}
            }
        }
    }

    /// Whether the client has chosen standbys for everything, by its port or by `quorate.route`.
    pub(super) fn has_chosen_standby(&self, port: &Port) -> bool {
        match self.session.custom_setting("quorate.route") {
            Some(b"standby") => true,
            Some(b"primary") => false,
            _ => port.only_reads(),
        }
    }

    /// Decides where the next batch can run. `in_transaction` means that a movable read-only
    /// transaction is open.
    pub(super) fn route(&self, port: &Port, in_transaction: bool) -> Route {
        let session = &self.session;
        if port.sharing.as_ref().is_none_or(|sharing| sharing.spread == Spread::Nothing)
            || self.needs_primary
            || self.standby_failures >= STANDBY_FAILURES_MAX
            || !session.channels.is_empty()
            || session.isolation == Isolation::Serializable
            || session.custom_setting("quorate.route") == Some(b"primary")
        {
            return Route::Primary;
        }
        if self.has_chosen_standby(port) {
            return Route::Standby(Vec::new());
        }
        routing::route(&self.wire.rest, session, in_transaction, &self.connector.group)
    }

    /// Routes the next batch to the primary, because it failed on a standby.
    pub(super) fn note_standby_failure(&mut self) {
        (self.needs_primary, self.standby_failures) =
            (true, self.standby_failures.saturating_add(1));
    }

    /// Requests polling of the members' LSNs, which the choice of a standby needs.
    pub(super) fn want_positions(&mut self, port: &Port) {
        if self.sight.is_none() || self.wanted_positions.is_some_and(|at| at.elapsed() <= WANT) {
            return;
        }
        self.wanted_positions = Some(Instant::now());
        let Connector { pools, group, class, keys, .. } = &self.connector;
        let (pools, group) = (Arc::downgrade(pools), Arc::downgrade(group));
        // These connections must not keep a database from being dropped or paused either.
        let may_connect = move || {
            let both = pools.upgrade().zip(group.upgrade());
            both.is_some_and(|(pools, group)| !group.is_deserted(WANT) && !pools.is_paused(&group))
        };
        port.place.positions.want(&class.start, keys, may_connect);
    }

    /// Returns the standbys that have not replayed everything that the client has seen, or `None`
    /// if all of them lag.
    pub(super) async fn lagging_standbys(&mut self, port: &Port) -> Option<Vec<String>> {
        self.want_positions(port);
        too_old(&port.place, self.sight.as_ref()?).await
    }

    /// A connection to a standby, if one can answer the next batch.
    async fn standby(&mut self, port: &Port) -> Option<(Box<Server>, Seat)> {
        if matches!(self.resume, Some(Resume::Lost(_) | Resume::Failed))
            || self.connector.pools.is_paused(&self.connector.group)
            || self.route(port, self.resume.is_some()) == Route::Primary
        {
            return None;
        }
        let lagging = self.lagging_standbys(port).await?;
        let reader = port
            .place
            .reader(&port.place.now(), &lagging)
            .filter(|reader| reader.epoch.is_none())?;
        match self.connector.standby(port, &reader.server.address).await {
            Ok(server) => Some((server?, reader.seat)),
            Err(why) => {
                debug!(server = reader.server.name, %why, "the primary answers for a standby");
                if !matches!(why, Failure::Elsewhere(_)) {
                    self.note_standby_failure();
                }
                None
            }
        }
    }
}

/// Returns the error for `client_idle_timeout_ms`, worded like PostgreSQL's for
/// `idle_session_timeout`.
pub(super) fn idle_timeout() -> Refusal {
    let message = "terminating connection due to idle-session timeout".to_owned();
    Refusal {
        code: "57P05",
        message,
        hint: "The limit is client_idle_timeout_ms in [proxy].".to_owned(),
    }
}
