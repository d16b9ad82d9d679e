//! A pooled client while it is attached to a server connection.
//!
//! The submodules forward messages in both directions, handle transaction boundaries (inspection,
//! routing and release), recover from a lost server or a failed state restore, and clean up after
//! the client disconnects.

mod boundary;
mod disconnect;
mod failure;
mod forward;
mod listener;

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_pgwire::error_response::ErrorResponse;
use quorate_pgwire::frames::first_batch_end;
use quorate_pgwire::protocol::transaction_status;
use tokio::time::{Instant, Sleep, sleep_until};

use super::catalog::release_after_lookup;
use super::client::{NextInput, PooledClient, ResumeTransaction, idle_timeout_error};
use super::exchange::Exchange;
use super::placeholders;
use super::reset::{self, Handoff, PreviousClient};
use super::routing::Route;
use super::server::PooledServer;
use super::session_state::Mobility;
use crate::auth::login::LoginFailure;
use crate::recovery::{LossCause, LostTransaction, REQUEST_BYTES_MAX, survives_promotion};
use crate::routing::cluster::LoadGuard;
use crate::session::ProxyPort;
use crate::session::buffer::WriteBuffer;
use crate::session::registry::signals;
use forward::ForwardEvent;

/// Maximum delay between the use of a pooled session and the query that records its state, so that
/// it can continue after a failover.
const INSPECTION_DELAY: Duration = Duration::from_secs(1);

/// How a client's use of a pooled server connection ends.
#[derive(Debug)]
enum AttachmentEnd {
    /// The client releases its server connection, whose session state was inspected and allows use
    /// by other clients.
    Release,
    /// The client continues without its server connection, which is unusable.
    Discard,
    /// The client's session ends for this reason.
    Session(LoginFailure),
}

impl From<ErrorResponse> for AttachmentEnd {
    fn from(refusal: ErrorResponse) -> Self {
        Self::Session(refusal.into())
    }
}

/// The client's position in the cycle of batches and transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientPhase {
    /// The client is between two transactions.
    Idle,
    /// The client is in a transaction, between two batches of messages.
    InTransaction,
    /// The client's next batch of messages has been routed to this server connection and is about
    /// to be sent.
    Admitted,
    /// A batch of the client's messages is incomplete or not yet answered.
    Busy,
}

pub(super) struct Attachment<'a> {
    client: &'a mut PooledClient,
    port: &'a ProxyPort,
    server: Box<PooledServer>,
    /// Counts the client toward its standby's session count, which read load balancing uses.
    _load_guard: Option<LoadGuard>,
    exchange: Exchange,
    to_server: WriteBuffer,
    phase: ClientPhase,
    /// Whether the client's input buffer must be examined again for messages to forward.
    has_input: bool,
    /// Whether the client's next message has arrived but cannot be forwarded yet, for example until
    /// the server has answered earlier requests.
    is_blocked: bool,
    /// Whether the buffer of the server connection holds replies that the proxy has not processed
    /// yet.
    has_replies: bool,
    /// Whether the client's current batch is retried on another connection if this one refuses it.
    may_repeat: bool,
    /// Whether the client has the start of the first message that the commit guard holds.
    splits_message: bool,
    /// Whether new transactions must wait, because the primary is about to stop or is cut off from
    /// its cluster, or because an upgrade is about to stop the standby.
    is_held: bool,
    /// Whether the open transaction is read-only on a standby, and can still move to another server
    /// between two batches of messages.
    is_movable: bool,
    lost_transaction: LostTransaction,
    /// Whether the backend has been seen waiting for synchronous standbys to acknowledge a commit,
    /// or a cancel request is still under way. It must not be canceled then.
    awaits_standbys: bool,
    /// Whether the client's server connection is known to be unusable.
    is_broken: bool,
    /// When the backend's session was first used after the proxy last queried its state.
    uninspected_since: Option<Instant>,
    /// When the latest transaction ended; `None` once another batch is admitted.
    finished_at: Option<Instant>,
    /// Whether the proxy must query the backend's session state at the next transaction boundary.
    is_inspection_due: bool,
    /// End of the time slice in which the client keeps the connection through short pauses while
    /// others wait.
    slice_end: Instant,
    /// Time until which the idle client keeps its pooled connection, in case its next transaction
    /// follows.
    lingers_until: Option<Instant>,
    /// Time of the client's last activity. Maintained only for `idle_in_transaction_timeout`.
    last_activity: Instant,
    /// Deadline until which the requests of a disconnected client may keep running; `None` while
    /// the client is connected.
    disconnect_deadline: Option<Instant>,
    /// Timer that fires no later than the attached client's earliest deadline. It is postponed only
    /// after it has fired.
    timer: Pin<Box<Sleep>>,
    timer_deadline: Option<Instant>,
    /// Number of the client's transactions that have not yet been added to the pool's statistics.
    transactions: u64,
}

impl<'a> Attachment<'a> {
    pub(super) fn new(
        client: &'a mut PooledClient,
        port: &'a ProxyPort,
        server: Box<PooledServer>,
        load_guard: Option<LoadGuard>,
    ) -> Self {
        let now = Instant::now();
        Self {
            slice_end: now + client.connector.pools.settings.time_slice,
            client,
            port,
            server,
            _load_guard: load_guard,
            exchange: Exchange::default(),
            to_server: WriteBuffer::default(),
            phase: ClientPhase::Idle,
            has_input: true,
            is_blocked: false,
            has_replies: false,
            may_repeat: false,
            splits_message: false,
            is_held: false,
            is_movable: false,
            lost_transaction: LostTransaction::None,
            awaits_standbys: false,
            is_broken: false,
            uninspected_since: None,
            finished_at: None,
            is_inspection_due: false,
            lingers_until: None,
            last_activity: now,
            disconnect_deadline: None,
            timer: Box::pin(sleep_until(now)),
            timer_deadline: None,
            transactions: 0,
        }
    }

    /// Serves the client until it releases the connection or its session ends.
    ///
    /// This future is allocated at each handoff, so its rare branches are boxed.
    pub(super) async fn run(mut self) -> Result<(), LoginFailure> {
        let mut result = self.attach().await;
        let end = loop {
            if let Err(end) = result {
                break end;
            }
            result = match self.next_event().await {
                ForwardEvent::Signals(signals) => Box::pin(self.handle_signals(signals)).await,
                ForwardEvent::Timer => Box::pin(self.on_timer()).await,
                ForwardEvent::TransactionEnd => self.finish_transaction().await,
                ForwardEvent::Release => self.release().await,
                ForwardEvent::Route => Box::pin(self.route()).await,
                ForwardEvent::LostTransaction => Box::pin(self.reject_lost()).await,
                ForwardEvent::WriteRefused => {
                    let PooledClient { guard, to_client, .. } = &mut *self.client;
                    Box::pin(guard.explain_refused_write(to_client)).await;
                    Ok(())
                }
                ForwardEvent::MarkDue => Box::pin(self.take_delivery_mark()).await,
                ForwardEvent::Interrupted(interruption) => {
                    Err(Box::pin(self.on_interruption(interruption)).await)
                }
                ForwardEvent::ServerLost => Err(Box::pin(self.on_server_lost(Vec::new())).await),
                ForwardEvent::End(failure) => Err(AttachmentEnd::Session(failure)),
            };
            self.has_input = true;
        };
        let result = match end {
            AttachmentEnd::Release | AttachmentEnd::Discard => Ok(()),
            AttachmentEnd::Session(_) => Err(LoginFailure::ClientClosed),
        };
        let is_reusable = match end {
            AttachmentEnd::Release => true,
            AttachmentEnd::Discard => Box::pin(self.terminate()).await,
            AttachmentEnd::Session(failure) => Box::pin(self.end_session(failure)).await,
        };
        let Self { client, server, transactions, .. } = self;
        let status = &client.open.control.status;
        status.backend(None);
        status.open(false);
        status.pinned(None);
        status.needs_primary(false);
        client.guard.attach(None);
        if client.request.is_open {
            client.request.close();
        }
        server.slot.pool.counters.count_transactions(transactions);
        if is_reusable {
            release_after_lookup(server);
        }
        result
    }

    /// Restores the client's session state on the backend, pipelined with the client's first batch
    /// if possible.
    async fn attach(&mut self) -> Result<(), AttachmentEnd> {
        // The client's first batch would be sent before its signals are handled.
        let control = &self.client.open.control;
        if control.is_reverted() {
            return Err(control.termination_error().into());
        }
        self.mark_uninspected();
        let is_listener = !self.client.session.channels.is_empty();
        let goes_first =
            is_listener && self.port.cluster.snapshot().primary_for_listeners().is_some();
        if (self.is_held && !goes_first) || self.is_epoch_over() {
            return Err(AttachmentEnd::Release);
        }
        // The pool may have learned more while the client was waiting.
        if !self.client.accepts_types(&self.server.backend.types) {
            return Err(AttachmentEnd::Release);
        }
        if self.server.last_client.is_none() {
            Box::pin(self.prepare_unused_backend()).await?;
        }
        if let Some(lost) = self.client.session.lost_uninspected {
            Box::pin(self.verify_after_loss(lost)).await?;
        }
        let (client, server) = (&mut *self.client, &mut self.server);
        placeholders::record_restored(server, &client.session);
        let is_previous = client.connector.note_use(server, client.id);
        let previous = match server.last_client.replace(client.id) {
            None => PreviousClient::Unused,
            Some(id) if id == client.id && is_previous => PreviousClient::SameClient,
            Some(_) => PreviousClient::OtherClient,
        };
        if previous == PreviousClient::OtherClient {
            server.slot.pool.counters.count_handoff();
            server.backend.types.note_handoff();
        }
        server.slot.status.client.store(client.open.key.pid, Ordering::Relaxed);
        let pid = server.cancel_key.as_ref().map_or(0, |key| key.pid);
        client.open.control.status.backend(Some((server.slot.pool.address.clone(), pid)));
        client.guard.attach(server.epoch);
        client.request_lsn_polling(self.port);
        // The next inspection determines the session's mobility on this connection.
        client.session.mobility = Mobility::Free;
        server.backend.parameters_changed = true;
        let Handoff { batch: handoff, restores_settings } =
            reset::handoff(&client.session, &mut server.backend, previous, server.epoch.is_some());
        self.exchange.has_restored = restores_settings;

        let is_ready = client.peek_input() == NextInput::Request
            && client.resume.is_none()
            && !is_listener
            && first_batch_end(&client.wire.unread).is_some_and(|end| end <= REQUEST_BYTES_MAX);
        let is_routed = server.epoch.is_some()
            || matches!(client.route(self.port, false), Route::Standby(unchecked) if unchecked.is_empty());
        if is_ready && is_routed {
            self.exchange.resetting = handoff.commands + handoff.closes;
            self.to_server = WriteBuffer::new(handoff.messages);
            self.admit_batch(true);
            return Ok(());
        }
        if !handoff.messages.is_empty() {
            Box::pin(self.reset_now(handoff)).await?;
        }
        (self.client.reset_failures, self.client.connector.needs_unused) = (0, false);
        if is_listener {
            Box::pin(self.exclude_notification_gap()).await?;
        }
        let resume = self.client.resume;
        if let Some(resume) = resume {
            Box::pin(self.resume_transaction(resume)).await?;
        }
        match self.client.peek_input() {
            _ if is_listener || matches!(resume, Some(ResumeTransaction::Lost(_))) => {}
            NextInput::Request if self.server.epoch.is_none() => {
                return Box::pin(self.check_names()).await;
            }
            NextInput::Request => self.admit_batch(false),
            NextInput::Incomplete | NextInput::Terminate => {}
        }
        // A session with `LISTEN` channels must not be asked to release the connection.
        self.is_inspection_due |= is_listener;
        match self.phase {
            ClientPhase::Idle => self.finish_transaction().await,
            _ => Ok(()),
        }
    }

    /// Allows the client's next batch of messages to go to the server. With `may_repeat`, the batch
    /// can be retried until the client gets a reply.
    fn admit_batch(&mut self, may_repeat: bool) {
        self.client.open.control.status.open(true);
        self.finished_at = None;
        if self.phase == ClientPhase::Idle {
            self.is_movable =
                self.server.epoch.is_none() && !self.client.has_chosen_standby(self.port);
        }
        (self.phase, self.exchange.has_executed) = (ClientPhase::Admitted, false);
        self.client.needs_primary &= self.server.epoch.is_none();
        self.may_repeat = may_repeat;
        self.open_request();
    }

    fn open_request(&mut self) {
        let PooledClient { request, session, .. } = &mut *self.client;
        if !request.is_open {
            let in_transaction = self.exchange.status != transaction_status::IDLE;
            request.open(in_transaction, session.trace.outlasts_transaction);
            session.statements.checkpoint();
        }
    }

    /// Records that the session's state may have changed, so that a switchover waits until the
    /// proxy has queried it again.
    fn mark_uninspected(&mut self) {
        let now = Instant::now();
        self.uninspected_since = Some(now);
        self.arm(now + INSPECTION_DELAY);
        self.refresh_routing();
    }

    /// Updates the attachment from the cluster's current routing state.
    fn refresh_routing(&mut self) {
        let is_needed = self.server.epoch.is_some() && self.uninspected_since.is_some();
        // Before the gate is read: see `Note::needs_primary`.
        self.client.open.control.status.needs_primary(is_needed);
        let routes = self.port.cluster.snapshot();
        if self.server.epoch.is_none()
            && self.server.generation == routes.generation
            && let Some(epoch) = routes.cluster.primary_epoch_at(&self.server.slot.pool.address)
            && !self.server.wire.stream.is_closed_by_peer()
        {
            // The standby has been promoted. Statements there may now write, and the attachment
            // ends with this epoch.
            (self.server.epoch, self.may_repeat, self.is_movable) = (Some(epoch), false, false);
            self.client.guard.attach(Some(epoch));
            return self.refresh_routing();
        }
        self.is_held = match self.server.epoch {
            Some(_) => routes.holds_statements(),
            None => {
                routes.is_standby_leaving(&self.server.slot.pool.address, self.server.generation)
            }
        };
    }

    /// Whether this connection's server was the primary and its epoch has ended, or an upgrade has
    /// replaced the server's data.
    fn is_epoch_over(&self) -> bool {
        let routes = self.port.cluster.snapshot();
        routes.generation != self.server.generation
            || self.server.epoch.is_some_and(|epoch| routes.cluster.has_epoch_ended(epoch))
    }

    /// Whether all of the client's requests are answered and the replies delivered.
    fn is_settled(&self) -> bool {
        self.exchange.is_settled()
            && self.to_server.is_empty()
            && self.client.to_client.is_empty()
            && !self.client.guard.is_holding()
            && self.server.wire.unread.is_empty()
    }

    /// Whether the proxy can run statements of its own on the client's server connection now.
    fn is_at_rest(&self) -> bool {
        self.phase == ClientPhase::Idle && self.is_settled()
    }

    /// Whether the server library shows that the session is as it is recorded.
    fn is_reported_unchanged(&self) -> bool {
        let backend = &self.server.backend;
        backend.library.is_uneventful() && backend.has_settings_of(&self.client.session)
    }

    /// Whether the client's handoffs cost so little that it gains nothing by keeping a connection.
    fn is_cheap_to_move(&self) -> bool {
        self.server.backend.library.is_uneventful()
            && !self.exchange.has_restored
            && !self.client.session.was_inspected
    }

    /// Whether the client may keep its connection while others wait.
    fn is_in_slice(&self, now: Instant) -> bool {
        now < self.slice_end && !self.is_cheap_to_move()
    }

    /// Whether the outstanding requests could commit a transaction.
    fn may_commit(&self) -> bool {
        self.exchange.is_running()
            && self.exchange.has_executed
            && (self.exchange.status == transaction_status::IDLE
                || self.client.session.trace.may_commit)
    }

    /// Arms the timer to fire no later than `deadline`.
    fn arm(&mut self, deadline: Instant) {
        if self.timer_deadline.is_none_or(|armed| deadline < armed) {
            self.timer_deadline = Some(deadline);
            self.timer.as_mut().reset(deadline);
        }
    }

    /// Returns whether a deadline has passed, and arms the timer for it otherwise.
    fn is_due(&mut self, deadline: Option<Instant>, now: Instant) -> bool {
        deadline.filter(|deadline| *deadline > now).inspect(|deadline| self.arm(*deadline));
        deadline.is_some_and(|deadline| deadline <= now)
    }

    async fn on_timer(&mut self) -> Result<(), AttachmentEnd> {
        let (now, pools) = (Instant::now(), self.client.connector.pools.clone());
        if self.is_due(self.disconnect_deadline, now) {
            return Err(AttachmentEnd::Session(LoginFailure::ClientClosed));
        }
        let is_idle = self.phase == ClientPhase::Idle;
        let waits_for_client = !self.exchange.is_running() && !self.client.guard.is_holding();
        let limit =
            pools.settings.idle_in_transaction_timeout.filter(|_| !is_idle && waits_for_client);
        if self.is_due(limit.map(|limit| self.last_activity + limit), now) {
            let message = "terminating connection due to idle-in-transaction timeout".to_owned();
            let hint = "The limit is idle_in_transaction_timeout_ms in [proxy].".to_owned();
            return Err(ErrorResponse { code: "25P03", message, hint }.into());
        }
        let limit = pools
            .settings
            .client_idle_timeout
            .filter(|_| is_idle && self.client.wire.unread.is_empty());
        if self.is_due(limit.map(|limit| self.client.idle_since + limit), now) {
            return Err(idle_timeout_error().into());
        }
        self.is_inspection_due |=
            self.is_due(self.uninspected_since.map(|since| since + INSPECTION_DELAY), now);
        if self.is_due(self.lingers_until, now) {
            self.lingers_until = None;
            self.offer();
        }
        if self.is_inspection_due && self.is_at_rest() && self.lingers_until.is_none() {
            self.inspect_in_place().await?;
        }
        let status = self.server.slot.status.clone();
        if pools.has_expired(&self.server, is_idle) {
            status.retire();
        }
        // Once the time has passed, the connection is only kept because it could not be replaced.
        let expires = (status.idle_since() + pools.settings.server_idle_timeout)
            .min(status.created + pools.settings.server_lifetime);
        self.arm(expires.max(now + INSPECTION_DELAY));
        Ok(())
    }

    async fn handle_signals(&mut self, signals: u8) -> Result<(), AttachmentEnd> {
        let control = self.client.open.control.clone();
        if signals & signals::TERMINATE != 0 {
            return Err(control.termination_error().into());
        }
        if signals & signals::CANCEL != 0 {
            let canceled = self.cancel().await;
            control.cancelled();
            canceled?;
        }
        if self.server.epoch.is_none()
            && self
                .port
                .cluster
                .snapshot()
                .cluster
                .primary_epoch_at(&self.server.slot.pool.address)
                .is_some()
            && !Box::pin(survives_promotion(&self.server.wire.stream)).await
        {
            return Ok(());
        }
        self.refresh_routing();
        // Completed replies reach the client first. The epoch is checked again at the end of that
        // transaction.
        let is_answered = self.phase == ClientPhase::Busy
            && self.exchange.is_settled()
            && self.exchange.status == transaction_status::IDLE
            && !self.client.guard.is_holding();
        if self.is_epoch_over() && is_answered {
            self.is_inspection_due = true;
        } else if self.is_epoch_over()
            || self.as_lost().is_unreachable_standby(self.port, &self.server.class.start).await
        {
            return Err(self.leave_server(Vec::new(), LossCause::Abandoned).await);
        } else if self.is_at_rest() && self.is_held {
            return self.finish_transaction().await;
        }
        self.offer_barrier().await
    }

    /// Handles a cancel request. Nothing is sent meanwhile, so that a late cancel request cannot
    /// hit the next statement.
    async fn cancel(&mut self) -> Result<(), ErrorResponse> {
        let may_commit = self.may_commit();
        match &self.server.cancel_key {
            Some(key) if self.exchange.is_running() => {
                self.client.request.is_canceled = true;
                let canceled =
                    self.client.guard.cancel(&self.server.slot.pool.address, key, may_commit).await;
                self.awaits_standbys = canceled.is_err();
                canceled?;
            }
            _ if self.client.guard.is_holding() => self.client.guard.cancel_held(),
            _ if self.is_at_rest() => _ = self.client.cancel_waiting().await,
            _ => {}
        }
        Ok(())
    }
}
