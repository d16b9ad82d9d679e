//! A pooled client while it has no server connection: idle, or waiting for one.

use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quorate_pgwire::error_response::ErrorResponse;
use quorate_pgwire::frames::{self, first_batch_end, message};
use quorate_pgwire::protocol::{backend, frontend, transaction_status};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::debug;

use super::attachment::Attachment;
use super::connect::PoolConnector;
use super::exchange::is_complete;
use super::group::GroupMembership;
use super::login::AdmittedClient;
use super::minimum;
use super::routing::{self, Route};
use super::server::PooledServer;
use super::session_state::{Isolation, SessionState};
use crate::auth::login::LoginFailure;
use crate::message_stream::{MessageStream, send_and_close};
use crate::recovery::{CommitProbe, RequestLog};
use crate::routing::cluster::LoadGuard;
use crate::routing::read_consistency::{POLL_REQUEST_INTERVAL, ReadWatermark, lagging_standbys};
use crate::session::buffer::{READ_BUFFER, WriteBuffer, poll_read_some};
use crate::session::commit_guard::CommitGuard;
use crate::session::registry::{SessionRegistration, signals};
use crate::session::{ProxyPort, StandbyRouting};
use crate::stats::increment;

/// Maximum number of bytes read ahead from a blocked client, in order to notice a disconnect.
pub(super) const READ_AHEAD: usize = 64 * 1024;
/// Time that requests sent just before a disconnect get to finish. Then they are canceled or
/// dropped.
pub(super) const DISCONNECT_GRACE: Duration = Duration::from_millis(200);
/// Number of failed reads on standbys after which a client's statements go only to the primary.
const STANDBY_FAILURES_MAX: u8 = 3;
/// Time after which those failures are forgotten, because replay lag may have caused them.
const STANDBY_FAILURE_TTL: Duration = Duration::from_secs(60);
/// Interval at which a read tries the standbys again while an upgrade has stopped the primary.
const STANDBY_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Assumed duration of a handoff until one has been measured, and the lowest estimate.
const INITIAL_HANDOFF_COST: Duration = Duration::from_millis(1);
/// The highest estimate. An idle client keeps its connection for twice as long while others wait.
const HANDOFF_COST_MAX: Duration = Duration::from_millis(10);

/// State of the client's buffered input at the start of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextInput {
    /// The client's next message has not arrived far enough to be examined.
    Incomplete,
    Request,
    Terminate,
}

/// A client's open transaction that the proxy has to continue on its next server connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResumeTransaction {
    /// A read-only transaction at `READ COMMITTED` that the proxy moved off a standby between two
    /// statements.
    ReadOnly,
    /// A failed transaction that the proxy moved off a standby, and that the client still has to
    /// end.
    Failed,
    /// A transaction that was lost when its primary went away. The value is the number of
    /// ReadyForQuery messages that the client still expects.
    Lost(u32),
}

pub(super) struct PooledClient {
    pub(super) id: u64,
    /// Shows a backend that is reserved for this client whether it is still connected.
    pub(super) presence: Arc<()>,
    /// The client connection. Its buffer holds input that has not been sent to a server.
    pub(super) wire: MessageStream,
    /// Number of bytes still to be received and discarded from a client message that the proxy
    /// ignores.
    to_skip: usize,
    pub(super) to_client: WriteBuffer,
    pub(super) open: SessionRegistration,
    pub(super) connector: PoolConnector,
    pub(super) session: SessionState,
    pub(super) guard: CommitGuard,
    pub(super) request: RequestLog,
    pub(super) resume: Option<ResumeTransaction>,
    /// When the client's latest transaction ended.
    pub(super) idle_since: Instant,
    /// When the latest inspection ended.
    pub(super) inspected_at: Instant,
    /// When the latest inspection or check for DDL ended. A client request that arrives during one
    /// is only noticed then.
    checked_at: Instant,
    /// Its duration, which estimates the cost of handing the connection to another client.
    pub(super) handoff_cost: Duration,
    /// Whether the client's latest pause between transactions was shorter than handing its
    /// connection to another client would have taken.
    pub(super) is_eager: bool,
    /// Number of consecutive connections on which restoring the session state failed.
    pub(super) reset_failures: u8,
    /// The generation of the cluster's data at the client's login.
    pub(super) login_generation: u64,
    /// Tracks the LSN that a standby must have replayed to serve this client. `None` if its reads
    /// never go to a standby.
    pub(super) watermark: Option<Arc<Mutex<ReadWatermark>>>,
    /// Whether the client's next batch of messages must run on the primary.
    pub(super) needs_primary: bool,
    /// The number of recent failures on standbys, and the time of the last.
    standby_failures: Option<(u8, Instant)>,
    last_standby: Option<Arc<str>>,
    /// When this client last asked the proxy to poll the servers for their current LSNs.
    lsns_requested_at: Option<Instant>,
    _membership: GroupMembership,
}

/// Serves a client until it disconnects.
pub(crate) async fn serve(wire: MessageStream, port: &ProxyPort, admitted: AdmittedClient) {
    let Some(sharing) = &port.pooling else { return };
    let AdmittedClient { class, defaults, generation, keys, open, membership, mut session } =
        admitted;
    session.probe = CommitProbe::new(&port.cluster, &class.start);
    let own_watermark = || (sharing.standby_routing != StandbyRouting::Nothing).then(Arc::default);
    let mut client = PooledClient {
        id: sharing.pools.next_id(),
        presence: Arc::new(()),
        wire,
        to_skip: 0,
        to_client: WriteBuffer::default(),
        open,
        session,
        guard: CommitGuard::new(port, &class.start, Some(&keys)),
        resume: None,
        request: RequestLog::default(),
        idle_since: Instant::now(),
        inspected_at: Instant::now(),
        checked_at: Instant::now(),
        handoff_cost: INITIAL_HANDOFF_COST,
        is_eager: false,
        reset_failures: 0,
        login_generation: generation,
        watermark: port.cluster.user_watermark(&class.start).or_else(own_watermark),
        needs_primary: false,
        standby_failures: None,
        last_standby: None,
        lsns_requested_at: None,
        connector: PoolConnector::new(
            sharing.pools.clone(),
            membership.0.clone(),
            (class, defaults, generation),
            keys,
        ),
        _membership: membership,
    };
    client.register_startup_settings();
    minimum::keep_for(&client.connector, port);
    let failure = loop {
        if let Err(failure) = client.wait_for_request().await {
            break failure;
        }
        // Boxed, so that an idle client stays small.
        if let Err(failure) = Box::pin(client.use_server(port)).await {
            break failure;
        }
    };
    let messages = client.final_messages(port, failure);
    if !messages.is_empty() {
        send_and_close(&mut client.wire.stream, &messages).await;
    }
}

impl PooledClient {
    /// Returns the bytes to send to the client when its session ends: pending replies and the final
    /// error.
    pub(super) fn final_messages(&mut self, port: &ProxyPort, failure: LoginFailure) -> Vec<u8> {
        let error = match failure {
            LoginFailure::ClientClosed => return Vec::new(),
            LoginFailure::ServerError(response) => response,
            LoginFailure::Refused(refusal) => {
                debug!(cluster = port.cluster.settings.name, %refusal, "terminating a pooled session");
                refusal.encode()
            }
            LoginFailure::TryNextServer(reason) => ErrorResponse::no_server(reason).encode(),
        };
        increment(&port.cluster.counters.ended);
        [std::mem::take(&mut self.to_client).remaining(), &error].concat()
    }

    /// Reads more input. A disconnect is an error.
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<Result<(), LoginFailure>> {
        let count = ready!(poll_read_some(&mut self.wire.stream, cx, buffer))
            .map_err(|_| LoginFailure::ClientClosed)?;
        self.wire.unread.extend_from_slice(&buffer[..count]);
        Poll::Ready(Ok(()))
    }

    /// Examines the input between two batches. Drops Flush and COPY messages, which have no effect
    /// there.
    pub(super) fn peek_input(&mut self) -> NextInput {
        let (input, mut at) = (&mut self.wire.unread, 0);
        let next = loop {
            let skipped = self.to_skip.min(input.len() - at);
            (self.to_skip, at) = (self.to_skip - skipped, at + skipped);
            match frames::parse_header(&input[at..]) {
                Ok(None) => break NextInput::Incomplete,
                Ok(Some((frontend::TERMINATE, _))) => break NextInput::Terminate,
                Ok(Some((
                    frontend::FLUSH
                    | frontend::COPY_DATA
                    | frontend::COPY_DONE
                    | frontend::COPY_FAIL,
                    length,
                ))) => self.to_skip = length,
                Ok(Some((tag, length))) if !is_complete(tag, length, input.len() - at) => {
                    break NextInput::Incomplete;
                }
                Ok(Some(_)) | Err(_) => break NextInput::Request,
            }
        };
        input.drain(..at);
        next
    }

    /// Records, when an idle client sends a request, whether its pause was too short to be worth
    /// handing its connection to another client.
    pub(super) fn note_request(&mut self) {
        self.is_eager = self.idle_since.max(self.checked_at).elapsed() <= 2 * self.handoff_cost;
    }

    /// Records the end of an inspection or of a check for DDL.
    pub(super) fn note_check(&mut self, started: Instant) {
        self.checked_at = Instant::now();
        self.handoff_cost =
            (self.checked_at - started).clamp(INITIAL_HANDOFF_COST, HANDOFF_COST_MAX);
    }

    /// Waits until the client needs a server connection.
    async fn wait_for_request(&mut self) -> Result<(), LoginFailure> {
        let mut timer = None;
        loop {
            if self.open.control.is_retiring() && self.resume.is_none() {
                return Err(self.open.control.termination_error().into());
            }
            // A client with `LISTEN` channels needs a connection even without a request.
            let needs_server = self.resume.is_some() || !self.session.channels.is_empty();
            match self.peek_input() {
                NextInput::Terminate => return Err(LoginFailure::ClientClosed),
                NextInput::Incomplete if !needs_server => {}
                NextInput::Request | NextInput::Incomplete => return Ok(()),
            }
            if self.wire.unread.is_empty() {
                self.wire.unread = Vec::new();
            }
            if let Some(limit) = self.connector.pools.settings.client_idle_timeout {
                timer.get_or_insert_with(|| Box::pin(sleep_until(self.idle_since + limit)));
            }
            let signals = poll_fn(|cx| {
                match self.open.control.take_signals(cx) {
                    0 => {}
                    signals => return Poll::Ready(Ok(signals)),
                }
                if timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_ready()) {
                    return Poll::Ready(Err(idle_timeout_error().into()));
                }
                ready!(self.to_client.flush(&mut self.wire.stream, cx))
                    .map_err(|_| LoginFailure::ClientClosed)?;
                READ_BUFFER.with_borrow_mut(|buffer| self.poll_read(cx, buffer)).map_ok(|()| 0)
            });
            match signals.await? {
                0 => self.note_request(),
                signals => _ = self.handle_signals_while_waiting(signals).await?,
            }
        }
    }

    /// Handles cancel and terminate signals while no server is working for the client. Returns
    /// whether the client's request was canceled.
    async fn handle_signals_while_waiting(&mut self, signals: u8) -> Result<bool, LoginFailure> {
        let is_canceled = signals & (signals::CANCEL | signals::TERMINATE) == signals::CANCEL
            && self.resume.is_none()
            && self.cancel_waiting().await;
        self.open.control.cancelled();
        match signals & signals::TERMINATE {
            0 => Ok(is_canceled),
            _ => Err(self.open.control.termination_error().into()),
        }
    }

    /// Cancels a client request that has not yet been sent to a server, between two transactions.
    /// Returns whether there was one.
    pub(super) async fn cancel_waiting(&mut self) -> bool {
        poll_fn(|cx| {
            // A disconnect is noticed again at the next read.
            while first_batch_end(&self.wire.unread).is_none()
                && matches!(
                    READ_BUFFER.with_borrow_mut(|buffer| self.poll_read(cx, buffer)),
                    Poll::Ready(Ok(()))
                )
                && self.wire.unread.len() < super::exchange::TEXT_MAX
            {}
            Poll::Ready(())
        })
        .await;
        self.peek_input() == NextInput::Request
            && self.reject_batch(&ErrorResponse::query_canceled())
    }

    /// Answers the client's next query or batch of messages with an error, outside a transaction.
    /// Returns `false` if it has not fully arrived.
    pub(super) fn reject_batch(&mut self, error: &ErrorResponse) -> bool {
        let Some(end) = first_batch_end(&self.wire.unread) else { return false };
        self.wire.unread.drain(..end);
        self.request.close();
        self.to_client.bytes.extend(error.encode_error());
        self.to_client.bytes.extend(message(backend::READY_FOR_QUERY, &[transaction_status::IDLE]));
        true
    }

    /// Obtains a pooled server connection, and serves the client on it until the connection is
    /// released.
    async fn use_server(&mut self, port: &ProxyPort) -> Result<(), LoginFailure> {
        self.choose_connection_class();
        self.connector.is_listener = !self.session.channels.is_empty();
        self.connector.placeholders = self.session.placeholders.clone();
        self.connector.types = self.required_types();
        self.connector.hides_type = self.may_hide_type();
        let obtained = match self.acquire_standby(port).await {
            Some((server, load_guard)) => {
                self.last_standby = Some(server.slot.pool.address.clone());
                Some((server, Some(load_guard)))
            }
            None => self.acquire_primary(port).await?.map(|server| (server, None)),
        };
        match obtained {
            Some((server, load_guard)) => {
                Attachment::new(self, port, server, load_guard).run().await
            }
            None => Ok(()),
        }
    }

    /// Waits for a connection to the primary. `None` if the client cancels its request, or if a
    /// standby may be able to answer it sooner.
    async fn acquire_primary(
        &mut self,
        port: &ProxyPort,
    ) -> Result<Option<Box<PooledServer>>, LoginFailure> {
        loop {
            let routes = port.cluster.snapshot();
            if let Some(server) = self.connector.try_primary(&routes).await {
                return Ok(Some(server));
            }
            let retries_standbys = routes.upgrade_hold.is_some()
                && routes.primary().is_none()
                && self.may_use_standby(port);
            let Self { connector, wire, open, to_client, .. } = self;
            open.control.status.waiting(true);
            let signals =
                poll_fn(|cx| match open.control.take_signals(cx) & !signals::CHECK_ROUTES {
                    0 => Poll::Pending,
                    signals => Poll::Ready(signals),
                });
            let disconnects = async {
                let closes = poll_fn(|cx| {
                    // Replies to earlier requests are delivered without waiting for the next one.
                    let _ = to_client.flush(&mut wire.stream, cx);
                    READ_BUFFER.with_borrow_mut(|buffer| {
                        while wire.unread.len() < READ_AHEAD {
                            let Ok(count) = ready!(poll_read_some(&mut wire.stream, cx, buffer))
                            else {
                                return Poll::Ready(());
                            };
                            wire.unread.extend_from_slice(&buffer[..count]);
                        }
                        Poll::Pending
                    })
                });
                if !retries_standbys {
                    closes.await;
                } else if timeout(STANDBY_RETRY_INTERVAL, closes).await.is_err() {
                    return Ok(None);
                }
                sleep(DISCONNECT_GRACE).await;
                Err(LoginFailure::ClientClosed)
            };
            let obtained = tokio::select! {
                biased;
                server = connector.primary(port) => Ok(server.map(Some)),
                signals = signals => Err(signals),
                outcome = disconnects => Ok(outcome),
            };
            open.control.status.waiting(false);
            match obtained {
                Ok(server) => return server,
                Err(signals) if self.handle_signals_while_waiting(signals).await? => {
                    return Ok(None);
                }
                Err(_) => {}
            }
        }
    }

    /// Whether the client has asked for all its statements to run on standbys, by connecting to a
    /// read-only port or by setting `quorate.route`.
    pub(super) fn has_chosen_standby(&self, port: &ProxyPort) -> bool {
        match self.session.custom_setting("quorate.route") {
            Some(b"standby") => true,
            Some(b"primary") => false,
            _ => port.is_read_only(),
        }
    }

    /// Decides whether the client's next batch of messages needs the primary or can run on a
    /// standby. `in_transaction` means that a read-only transaction is open that can still move to
    /// the primary.
    pub(super) fn route(&self, port: &ProxyPort, in_transaction: bool) -> Route {
        let session = &self.session;
        if port
            .pooling
            .as_ref()
            .is_none_or(|sharing| sharing.standby_routing == StandbyRouting::Nothing)
            || self.needs_primary
            || self.recent_standby_failures() >= STANDBY_FAILURES_MAX
            || !session.channels.is_empty()
            || session.isolation == Isolation::Serializable
            || session.custom_setting("quorate.route") == Some(b"primary")
        {
            return Route::Primary;
        }
        if self.has_chosen_standby(port) {
            return Route::Standby(Vec::new());
        }
        routing::route(
            &self.wire.unread,
            session,
            in_transaction,
            &self.connector.group,
            self.last_standby.as_deref(),
        )
    }

    /// Routes the next batch to the primary, because it failed on a standby.
    pub(super) fn note_standby_failure(&mut self) {
        self.needs_primary = true;
        self.standby_failures =
            Some((self.recent_standby_failures().saturating_add(1), Instant::now()));
    }

    fn recent_standby_failures(&self) -> u8 {
        let recent = self.standby_failures.filter(|(_, at)| at.elapsed() < STANDBY_FAILURE_TTL);
        recent.map_or(0, |(count, _)| count)
    }

    /// Asks the proxy to poll the servers' LSNs, which it needs to choose a standby that is up to
    /// date for this client.
    pub(super) fn request_lsn_polling(&mut self, port: &ProxyPort) {
        if self.watermark.is_none()
            || self.lsns_requested_at.is_some_and(|at| at.elapsed() <= POLL_REQUEST_INTERVAL)
        {
            return;
        }
        self.lsns_requested_at = Some(Instant::now());
        let PoolConnector { pools, group, class, keys, .. } = &self.connector;
        let (pools, group) = (Arc::downgrade(pools), Arc::downgrade(group));
        // These connections must not keep a database from being dropped or paused either.
        let may_connect = move || {
            let both = pools.upgrade().zip(group.upgrade());
            both.is_some_and(|(pools, group)| {
                !group.is_unused_for(POLL_REQUEST_INTERVAL) && !pools.is_paused(&group)
            })
        };
        port.cluster.lsns.request_polling(&class.start, keys, may_connect);
    }

    /// Returns the standbys whose replay is behind data that this client has already read or
    /// written, or `None` if all of them are.
    pub(super) async fn lagging_standbys(&mut self, port: &ProxyPort) -> Option<Vec<String>> {
        self.request_lsn_polling(port);
        lagging_standbys(&port.cluster, self.watermark.as_ref()?).await
    }

    /// Checks whether the client's next batch of messages may run on a standby that has caught up.
    fn may_use_standby(&self, port: &ProxyPort) -> bool {
        !matches!(self.resume, Some(ResumeTransaction::Lost(_) | ResumeTransaction::Failed))
            && !self.connector.pools.is_paused(&self.connector.group)
            && self.route(port, self.resume.is_some()) != Route::Primary
    }

    /// Acquires a connection to a standby, if one can answer the client's next batch of messages.
    async fn acquire_standby(
        &mut self,
        port: &ProxyPort,
    ) -> Option<(Box<PooledServer>, LoadGuard)> {
        if !self.may_use_standby(port) {
            return None;
        }
        let lagging = self.lagging_standbys(port).await?;
        let reader = port
            .cluster
            .choose_read_server(&port.cluster.snapshot(), &lagging)
            .filter(|reader| reader.epoch.is_none())?;
        match self.connector.standby(port, &reader.server.address, reader.generation).await {
            Ok(server) => Some((server?, reader.load_guard)),
            Err(reason) => {
                debug!(server = reader.server.name, %reason, "standby is not available; routing the read to the primary");
                if !matches!(reason, LoginFailure::TryNextServer(_)) {
                    self.note_standby_failure();
                }
                None
            }
        }
    }
}

/// Returns the error for `client_idle_timeout_ms`, worded like PostgreSQL's for
/// `idle_session_timeout`.
pub(super) fn idle_timeout_error() -> ErrorResponse {
    let message = "terminating connection due to idle-session timeout".to_owned();
    ErrorResponse {
        code: "57P05",
        message,
        hint: "The limit is client_idle_timeout_ms in [proxy].".to_owned(),
    }
}
