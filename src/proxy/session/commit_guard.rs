//! Keeps commits that the synchronous standbys have not flushed from being acknowledged or shown to clients.
//!
//! PostgreSQL commits locally first and then waits for its standbys. A cancel request or `pg_terminate_backend` ends
//! that wait, and the commit becomes visible although a failover can still lose it. The guard has two defenses:
//!
//! 1. A cancel request is not forwarded while its backend waits for standbys.
//! 2. Whenever a wait may have been interrupted all the same, the cluster's [`ReplyGate`] closes. It holds the
//!    primary's replies to all clients of this proxy until the statement turns out not to have committed, or until a
//!    [`Barrier`] proves that the standbys have flushed the primary's WAL.
//!
//! The gate also closes while the primary is cut off from its cluster. Replies that are held when their epoch ends are
//! never released.
//!
//! # Use
//!
//! Each client has one [`CommitGuard`], created at login. Its owner calls:
//!
//! | when | call |
//! |---|---|
//! | the client gets a server connection | [`attach`](CommitGuard::attach) |
//! | for each message from the server | [`observe`](CommitGuard::observe), with the whole body if [`needs_body`] says so |
//! | a ReadyForQuery leaves nothing outstanding | [`all_answered`](CommitGuard::settle), before `intercept` |
//! | after reading replies and before writing them | [`intercept`](CommitGuard::intercept); if `true`, do not write them |
//! | in each poll, and after `intercept` kept something | [`poll_release`](CommitGuard::poll_release); write what it returns |
//! | before writing replies | [`has_refused_write`](CommitGuard::has_refused_write); if `true`, buffer them and call `explain_refused_write` |
//! | before reading from the server | [`is_full`](CommitGuard::is_full); if `true`, do not read |
//! | to cancel, also for a client that has left | [`cancel`](CommitGuard::cancel); an error ends the session |
//! | to cancel when the server has answered already | [`cancel_held`](CommitGuard::cancel_held) |
//! | the connection breaks without a FATAL error while work may commit | [`backend_lost`](CommitGuard::backend_lost) |
//! | on `order::CHECK_ROUTES`, with an idle server connection | [`take_barrier`](CommitGuard::take_barrier), and run it there |
//!
//! While [`is_holding`](CommitGuard::is_holding), the client has not seen what the server has answered: send it nothing
//! else, and if the server or its epoch ends, end the session with 08007, unless nothing can have committed. After cancelling for a client that has left,
//! keep reading and observing until `settle`. Dropping the guard earlier is safe, but costs a barrier, which stalls all
//! clients if no standby is connected.

mod barrier;
mod gate;
mod logical_stream;
mod refused_write;
mod side_connection;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quorate_pgwire::error_response::{ErrorResponse, error_field};
use quorate_pgwire::protocol::{backend, field, transaction_status};
use quorate_types::backoff;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::warn;

use crate::auth::credentials::Credentials;
use crate::backend::cancel::CancelConnection;
use crate::frontend::startup::{CancelKey, ReplicationMode, StartupMessage};
use crate::session::ProxyPort;
use crate::session::relay::Row;

pub(crate) use barrier::Barrier;
use gate::HoldId;
pub(crate) use gate::ReplyGate;
use logical_stream::LogicalStream;
use side_connection::{BackendActivity, BackendInspector, SideConnector};

/// How long a cancel request waits for a commit that is waiting for standbys.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Initial and maximum interval between `pg_stat_activity` checks of a backend whose commit is
/// waiting for synchronous standbys.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(200));
/// How long held replies wait for the delivery of a cancel request before the proxy tries a barrier.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long held replies wait for the outcome of a cancel request before the proxy also tries a
/// barrier.
const OUTCOME_TIMEOUT: Duration = Duration::from_millis(100);
/// Minimum interval between cancel requests forwarded for one statement. Each one makes the proxy
/// hold the primary's replies to all clients.
const CANCEL_INTERVAL: Duration = Duration::from_secs(1);
/// Lower bound on how long the primary's replies may be held for replication, which is otherwise
/// `wait_ms`. A short `wait_ms` must not end sessions while a barrier commit is running.
const HOLD_TIMEOUT_MIN: Duration = Duration::from_secs(3);
/// Maximum number of reply bytes held back from one client while a commit may be unreplicated.
const HELD_MAX: usize = 64 * 1024;
/// Maximum number of reply bytes held back from a client after its cancel request. The request's
/// outcome only arrives after the rows that the server had already sent.
const HELD_AFTER_CANCEL_MAX: usize = 16 << 20;

/// The PostgreSQL routine named in the warning about an interrupted wait for synchronous
/// replication. Unlike the message text, it does not depend on `lc_messages`.
const SYNC_REP_ROUTINE: &str = "SyncRepWaitForLSN";
const QUERY_CANCELED: &str = "57014";

/// Whether [`CommitGuard::observe`] needs the whole body of a message.
pub(crate) fn needs_body(tag: u8) -> bool {
    use backend::{COMMAND_COMPLETE, ERROR_RESPONSE, NOTICE_RESPONSE, READY_FOR_QUERY};
    matches!(tag, COMMAND_COMPLETE | ERROR_RESPONSE | NOTICE_RESPONSE | READY_FOR_QUERY)
}

/// Whether a NoticeResponse says that a commit stopped waiting for standbys.
fn is_interrupted_wait(notice: &[u8]) -> bool {
    error_field(notice, field::ROUTINE) == Some(SYNC_REP_ROUTINE)
}

/// Holds back the primary's replies to one client while they could reveal a commit that the
/// synchronous standbys have not flushed.
pub(crate) struct CommitGuard {
    connector: Arc<SideConnector>,
    /// The epoch of the primary that the client is connected to; [`NOT_GUARDED`] on a standby.
    epoch: u64,
    /// Whether this is a replication session. Its replies never wait for a barrier, because the
    /// barrier commit may be waiting for this session.
    is_exempt: bool,
    /// Holds the replies of a logical replication session instead.
    stream: Option<Box<LogicalStream>>,
    in_transaction: bool,
    cancel: Option<ForwardedCancel>,
    held: Option<Box<HeldReplies>>,
    /// Whether the client's port promises a server that accepts writes.
    expects_writes: bool,
    /// The errors 25006 among the replies that the client has not been sent.
    refused_writes: Vec<Vec<u8>>,
}

/// Epoch value for a connection whose replies are never held, such as one to a standby. Higher than
/// every real epoch.
const NOT_GUARDED: u64 = u64::MAX;

/// A cancel request whose outcome is not known yet.
struct ForwardedCancel {
    hold: HoldId,
    sent: Instant,
    /// Whether the cancel request may have interrupted a commit's wait for synchronous standbys. If
    /// so, a later `query_canceled` error (57014) does not prove that the request was harmless.
    may_be_absorbed: bool,
}

struct HeldReplies {
    bytes: Vec<u8>,
    epoch: u64,
    deadline: Instant,
    /// Future that resolves to `true` when the held replies may be sent to the client, or to
    /// `false` at the deadline.
    released: Pin<Box<dyn Future<Output = bool> + Send + Sync>>,
}

impl CommitGuard {
    /// Creates the commit guard of one client. `keys` let it open server connections of its own as
    /// the client's user.
    pub(crate) fn new(
        port: &ProxyPort,
        start: &StartupMessage,
        keys: Option<&Credentials>,
    ) -> Self {
        let connector = Arc::new(SideConnector::new(port, start, keys));
        let is_logical = start.replication == ReplicationMode::Logical;
        Self {
            stream: is_logical.then(|| Box::new(LogicalStream::new(connector.clone()))),
            connector,
            epoch: NOT_GUARDED,
            is_exempt: start.replication != ReplicationMode::No,
            in_transaction: false,
            cancel: None,
            held: None,
            expects_writes: !port.is_read_only(),
            refused_writes: Vec::new(),
        }
    }

    fn gate(&self) -> &ReplyGate {
        &self.connector.cluster.replies
    }

    /// Sets the epoch of the server that replies come from; `None` for a standby.
    pub(crate) fn attach(&mut self, epoch: Option<u64>) {
        self.abandon_cancel();
        self.refused_writes.clear();
        self.epoch = epoch.filter(|_| !self.is_exempt).unwrap_or(NOT_GUARDED);
        self.stream.iter_mut().for_each(|stream| stream.epoch = epoch);
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Inspects a message from the server, before it is passed to [`Self::intercept`].
    #[inline]
    pub(crate) fn observe(&mut self, tag: u8, body: &[u8]) {
        match tag {
            backend::READY_FOR_QUERY => self.in_transaction = body != [transaction_status::IDLE],
            backend::ERROR_RESPONSE => self.observe_error(body),
            backend::NOTICE_RESPONSE if is_interrupted_wait(body) => self.wait_interrupted(),
            _ => {}
        }
        if self.cancel.is_some() {
            self.observe_after_cancel(tag, body);
        }
    }

    #[cold]
    fn wait_interrupted(&mut self) {
        warn!(
            cluster = &*self.connector.cluster.name,
            "a commit stopped waiting for synchronous standbys; replies are held until they have flushed it"
        );
        self.cancel.iter_mut().for_each(|cancel| cancel.may_be_absorbed = true);
        self.require_barrier(None);
    }

    #[cold]
    fn observe_after_cancel(&mut self, tag: u8, body: &[u8]) {
        let Some(cancel) = &mut self.cancel else { return };
        let is = |commands: &[&str]| commands.iter().any(|c| body.starts_with(c.as_bytes()));
        match tag {
            backend::ERROR_RESPONSE
                if !cancel.may_be_absorbed
                    && error_field(body, field::CODE) == Some(QUERY_CANCELED) =>
            {
                self.dismiss_cancel();
            }
            backend::COMMAND_COMPLETE => {
                // ROLLBACK too: what follows it is outside the transaction block.
                let ends_transaction = is(&["COMMIT", "PREPARE TRANSACTION", "ROLLBACK"]);
                let runs_procedure = !self.in_transaction && is(&["DO", "CALL"]);
                cancel.may_be_absorbed |= ends_transaction || runs_procedure;
            }
            backend::READY_FOR_QUERY => cancel.may_be_absorbed |= !self.in_transaction,
            _ => {}
        }
    }

    /// Records that the server has answered everything that was sent to it.
    #[inline]
    pub(crate) fn all_answered(&mut self) {
        match &self.cancel {
            None => {}
            Some(cancel) if cancel.may_be_absorbed => self.abandon_cancel(),
            Some(_) => self.dismiss_cancel(),
        }
    }

    /// Whether a cancel request was forwarded whose outcome has not been observed yet.
    pub(crate) fn awaits_cancel_outcome(&self) -> bool {
        self.cancel.is_some()
    }

    /// Stops holding replies on account of a cancel request that turned out to have interrupted no
    /// commit.
    fn dismiss_cancel(&mut self) {
        if let Some(cancel) = self.cancel.take() {
            self.gate().dismiss(cancel.hold);
        }
    }

    /// Stops waiting for the outcome of a cancel request and assumes that it interrupted a commit.
    /// The primary's replies stay withheld until a later synchronous commit proves that the
    /// standbys have caught up.
    fn abandon_cancel(&mut self) {
        if let Some(cancel) = self.cancel.take() {
            self.require_barrier(Some(cancel.hold));
        }
    }

    fn require_barrier(&self, hold: Option<HoldId>) {
        if self.epoch != NOT_GUARDED {
            self.hold(hold, Instant::now());
        }
    }

    /// Withholds the primary's replies from all clients until a barrier has started at `due` or
    /// later and completed.
    fn hold(&self, hold: Option<HoldId>, due: Instant) -> HoldId {
        let (hold, needs_worker) = self.gate().hold(self.epoch, hold, due, &self.connector);
        // A guard is also dropped when its runtime shuts down.
        if needs_worker && let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(barrier::run_until_open(self.connector.clone(), self.epoch));
        }
        hold
    }

    /// Records that the connection broke while a commit may have been waiting. PostgreSQL sends no
    /// error when it terminates such a backend, and `client_min_messages` can suppress the warning.
    pub(crate) fn backend_lost(&mut self) {
        let hold = self.cancel.take().map(|cancel| cancel.hold);
        self.require_barrier(hold);
    }

    /// Withholds the server's `replies` and returns `true` if they could reveal an unreplicated
    /// commit. Call it after reading them from the server: only then is any such commit certain to
    /// have been registered.
    #[inline]
    pub(crate) fn intercept(&mut self, replies: &[u8]) -> bool {
        if let Some(stream) = &mut self.stream {
            return stream.intercept(replies);
        }
        if self.held.is_none() && self.gate().is_open(self.epoch) {
            return false;
        }
        self.hold_replies(replies);
        true
    }

    #[cold]
    fn hold_replies(&mut self, replies: &[u8]) {
        let limit = self.connector.wait_timeout.max(HOLD_TIMEOUT_MIN);
        let (mut bytes, epoch, deadline) = match self.held.take() {
            Some(held) => (held.bytes, held.epoch.min(self.epoch), held.deadline),
            None => (Vec::new(), self.epoch, Instant::now() + limit),
        };
        bytes.extend_from_slice(replies);
        self.wait_for_release(bytes, epoch, deadline);
    }

    fn wait_for_release(&mut self, bytes: Vec<u8>, epoch: u64, deadline: Instant) {
        let released = self.gate().released(epoch, &self.connector);
        let released = Box::pin(async move { timeout_at(deadline, released).await.is_ok() });
        self.held = Some(Box::new(HeldReplies { bytes, epoch, deadline, released }));
    }

    /// Whether replies are being kept from the client.
    #[inline]
    pub(crate) fn is_holding(&self) -> bool {
        self.held.is_some() || self.stream.as_ref().is_some_and(|stream| stream.is_holding())
    }

    /// Whether nothing more may be read from the server until the held replies are released.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        let limit = || if self.cancel.is_some() { HELD_AFTER_CANCEL_MAX } else { HELD_MAX };
        self.held.as_ref().is_some_and(|held| held.bytes.len() >= limit())
            || self.stream.as_ref().is_some_and(|stream| stream.is_full())
    }

    /// The held replies, once the client may have them. Pending, without a wake-up, if there are
    /// none.
    ///
    /// # Errors
    /// They were held for too long. The session must end with this error.
    #[inline]
    pub(crate) fn poll_release(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Vec<u8>, ErrorResponse>> {
        if let Some(stream) = &mut self.stream {
            return stream.poll_release(cx);
        }
        let Some(held) = &mut self.held else { return Poll::Pending };
        if !ready!(held.released.as_mut().poll(cx)) {
            held.released = Box::pin(std::future::ready(false));
            return Poll::Ready(Err(self.held_too_long()));
        }
        Poll::Ready(Ok(self.held.take().map(|held| held.bytes).unwrap_or_default()))
    }

    #[cold]
    fn held_too_long(&self) -> ErrorResponse {
        let cause = match self.connector.cluster.snapshot().cluster.primary_isolated {
            true => "the primary cannot reach the rest of its cluster",
            false => "the synchronous standbys have not acknowledged an interrupted commit",
        };
        ErrorResponse::commit_outcome_unknown(format!(
            "the outcome of the last statement is unknown: {cause}"
        ))
    }

    /// Discards the server's replies that are being withheld from the client, when the session
    /// moves on. The caller answers the affected requests with errors.
    pub(crate) fn discard_held(&mut self) {
        self.held = None;
    }

    /// Handles a cancel request for a statement that the server has already answered, but whose
    /// replies the proxy is withholding until the commit is replicated. It only shortens the
    /// timeout of that wait.
    pub(crate) fn cancel_held(&mut self) {
        if let Some(held) = self.held.take() {
            let deadline = held.deadline.min(Instant::now() + COMMIT_TIMEOUT);
            self.wait_for_release(held.bytes, held.epoch, deadline);
        }
    }

    /// Cancels what the backend with `key` is running. Send nothing to it until this returns.
    /// `may_commit` is `false` only inside a transaction block that nothing outstanding can end.
    ///
    /// # Errors
    /// The backend keeps waiting for standbys and was not canceled, or the request may still arrive.
    /// The session must end with this error; closing the server connection does not interrupt the wait.
    pub(crate) async fn cancel(
        &mut self,
        address: &str,
        key: &CancelKey,
        may_commit: bool,
    ) -> Result<(), ErrorResponse> {
        let is_guarded = may_commit && self.epoch != NOT_GUARDED;
        if is_guarded && self.cancel.as_ref().is_some_and(|c| c.sent.elapsed() < CANCEL_INTERVAL) {
            return Ok(());
        }
        if is_guarded && self.await_commit(address, key.pid).await? == BackendActivity::Idle {
            return Ok(());
        }
        // Connect first, to keep the gate closed as briefly as possible.
        let Some(server) = CancelConnection::open(&self.connector.backend_connector, address).await
        else {
            return Ok(());
        };
        if is_guarded {
            // An earlier request keeps its own hold and due time, so that repeating it cannot
            // postpone the barrier.
            let (sent, may_be_absorbed) = (Instant::now(), self.cancel.is_some());
            let hold = self.hold(None, sent + DELIVERY_TIMEOUT);
            self.cancel = Some(ForwardedCancel { hold, sent, may_be_absorbed });
        }
        tokio::select! {
            sent = server.send(key) => sent.map_err(|late| late.into_response(may_commit))?,
            // The session leaves that backend anyway.
            () = self.connector.cluster.wait_for_epoch_end(self.epoch) => {}
        }
        if let Some(cancel) = self.cancel.as_ref().filter(|_| is_guarded) {
            self.hold(Some(cancel.hold), Instant::now() + OUTCOME_TIMEOUT);
        }
        Ok(())
    }

    /// Waits until the backend is no longer waiting for standbys, and returns its activity.
    async fn await_commit(
        &self,
        address: &str,
        pid: u32,
    ) -> Result<BackendActivity, ErrorResponse> {
        let inspector = BackendInspector::new(&self.connector, address, self.epoch);
        let mut activity = inspector.activity(pid).await;
        let (deadline, mut polls) = (Instant::now() + COMMIT_TIMEOUT, 0);
        while activity == BackendActivity::WaitsForStandbys {
            if Instant::now() >= deadline {
                let message =
                    "the commit is still waiting for synchronous standbys and cannot be canceled";
                return Err(ErrorResponse::commit_outcome_unknown(message.to_owned()));
            }
            sleep(backoff::exponential(POLL_INTERVALS.0, POLL_INTERVALS.1, polls)).await;
            polls += 1;
            match inspector.activity(pid).await {
                BackendActivity::Unknown => {}
                known => activity = known,
            }
        }
        Ok(activity)
    }

    /// Runs a query on a primary as the client's user, outside its session. Returns `None` if the
    /// server reports an error. The caller sets the deadline.
    pub(crate) async fn query(
        &self,
        address: &str,
        epoch: u64,
        sql: &str,
    ) -> std::io::Result<Option<Vec<Row>>> {
        BackendInspector::new(&self.connector, address, epoch).query_as_client(sql).await
    }

    /// Returns a barrier to run on this client's idle server connection, if the commit guard cannot
    /// open a connection of its own.
    pub(crate) fn take_barrier(&self) -> Option<Barrier> {
        let is_wanted = self.gate().accept_volunteer(self.epoch);
        is_wanted.then(|| Barrier::start(self.connector.cluster.clone(), self.epoch))
    }
}

impl Drop for CommitGuard {
    fn drop(&mut self) {
        self.abandon_cancel();
    }
}
