//! Recovery when a pooled server connection is lost or the client's session state cannot be
//! restored on it.

use quorate_pgwire::error_response::{ErrorResponse, sqlstate};
use quorate_pgwire::frames::{self, HEADER_BYTES};
use quorate_pgwire::protocol::{frontend, transaction_status};
use quorate_pgwire::sql::{Lexer, split_cstring};
use tokio::time::Instant;
use tracing::warn;

use super::{Attachment, AttachmentEnd, ClientPhase};
use crate::auth::login::LoginFailure;
use crate::pool::client::{PooledClient, ResumeTransaction};
use crate::pool::exchange::Interruption;
use crate::pool::internal::{Error, InternalBatch};
use crate::pool::session_state::Mobility;
use crate::recovery::{
    ClientLink, InterruptedRequest, InterruptedSession, LossCause, LostServer, NOTIFICATION_GAP,
    Recovery,
};
use crate::session::buffer::WriteBuffer;
use crate::session::snapshot::unrestorable;
use crate::sql::session_tracker::SEEDED;
use crate::sql::stored_settings::Effect;
use crate::stats::increment;

/// Number of consecutive connections on which restoring the session state may fail before the
/// client's statement fails.
const RESET_ATTEMPTS: u8 = 3;

const ADMIN_SHUTDOWN: &str = "57P01";
const CRASH_SHUTDOWN: &str = "57P02";
const UNDEFINED_OBJECT: &str = "42704";
const INVALID_PARAMETER_VALUE: &str = "22023";
pub(super) const QUERY_CANCELED: &str = "57014";

pub(super) const NOT_CAPTURED: &str = "its latest session state had not been captured yet";

pub(super) fn cannot_migrate(reason: &str) -> AttachmentEnd {
    let text = format!("the session lost its server connection and cannot be migrated: {reason}");
    ErrorResponse::primary_changed(text).into()
}

fn client_closed(_: std::io::Error) -> AttachmentEnd {
    AttachmentEnd::Session(LoginFailure::ClientClosed)
}

impl Attachment<'_> {
    pub(super) async fn on_interruption(&mut self, interruption: Interruption) -> AttachmentEnd {
        self.is_broken = true;
        let is_canceled = self.client.request.is_canceled;
        match interruption {
            Interruption::Fatal(error) => self.on_server_lost(error).await,
            Interruption::ResetFailed(error) if self.requeue_batch() => {
                self.on_reset_failure(error, is_canceled)
            }
            Interruption::Refused if self.requeue_batch() => {
                self.client.note_standby_failure();
                AttachmentEnd::Discard
            }
            Interruption::NeedsPrimary => {
                self.client.connector.group.note_ddl();
                if self.requeue_batch() {
                    self.client.note_standby_failure();
                    return AttachmentEnd::Discard;
                }
                let message = "terminating connection because a query that has begun on a standby needs the primary".to_owned();
                let hint = "A view or function has just changed. Reconnect, and retry the query."
                    .to_owned();
                ErrorResponse { code: "40001", message, hint }.into()
            }
            _ => {
                warn!(
                    cluster = &*self.port.cluster.name,
                    "a server's replies do not match the requests"
                );
                ErrorResponse::protocol_violation(
                    "terminating connection because protocol synchronization was lost",
                )
                .into()
            }
        }
    }

    pub(super) async fn on_internal_error(&mut self, error: Error) -> AttachmentEnd {
        match error {
            Error::Connection(LoginFailure::ServerError(error)) => self.on_server_lost(error).await,
            Error::Connection(_) | Error::Statement(_) => self.on_server_lost(Vec::new()).await,
        }
    }

    /// Resets a pooled connection to the client's session state in a separate round trip. Used when
    /// the client's batch could not be retried after a failed reset.
    pub(super) async fn reset_now(&mut self, handoff: InternalBatch) -> Result<(), AttachmentEnd> {
        match self.run_internal(handoff).await {
            Ok(()) => Ok(()),
            Err(Error::Statement(error)) => Err(self.on_reset_failure(error, false)),
            Err(Error::Connection(_)) => Err(AttachmentEnd::Discard),
        }
    }

    pub(super) fn can_repeat(&self) -> bool {
        self.may_repeat && self.client.request.is_repeatable()
    }

    /// Puts the client's current batch of messages back into its input buffer, to be retried.
    /// Returns `false` if the batch cannot be retried.
    fn requeue_batch(&mut self) -> bool {
        if !self.can_repeat() {
            return false;
        }
        let client = &mut *self.client;
        client.request.requeue(&mut client.wire.unread);
        client.session.probe.iter_mut().for_each(|probe| _ = probe.interrupt());
        client.session.statements.rollback();
        client.session.trace.abandon_requests();
        if self.is_movable && self.exchange.status != transaction_status::IDLE {
            client.resume = Some(if self.exchange.status == transaction_status::FAILED {
                ResumeTransaction::Failed
            } else {
                ResumeTransaction::ReadOnly
            });
        }
        true
    }

    /// Handles a failure to restore the client's session state by trying another connection. If it
    /// cannot be restored on any, the statement fails and the session continues.
    fn on_reset_failure(&mut self, error: Vec<u8>, is_canceled: bool) -> AttachmentEnd {
        let client = &mut *self.client;
        if is_canceled && sqlstate(&error) == QUERY_CANCELED {
            client.reject_batch(&ErrorResponse::query_canceled());
            return AttachmentEnd::Discard;
        }
        if self.server.epoch.is_none() {
            client.note_standby_failure();
            return AttachmentEnd::Discard;
        }
        (client.reset_failures, client.connector.needs_unused) = (client.reset_failures + 1, true);
        if client.reset_failures < RESET_ATTEMPTS {
            return AttachmentEnd::Discard;
        }
        client.reset_failures = 0;
        let (resets_settings, resets_role) = classify_reset(&client.wire.unread);
        let session = &mut client.session;
        if resets_role && session.role.take().is_some() {
            return AttachmentEnd::Discard;
        }
        if resets_settings {
            let settings = std::mem::take(&mut session.settings);
            let custom = std::mem::take(&mut session.custom_settings);
            session.apply_startup_values();
            if settings != session.settings || custom != session.custom_settings {
                return AttachmentEnd::Discard;
            }
        }
        // No retry helps with a setting that the new major version lacks, or a value that it rejects.
        if self.server.generation != client.login_generation
            && matches!(sqlstate(&error), UNDEFINED_OBJECT | INVALID_PARAMETER_VALUE)
        {
            return unrestorable(&LoginFailure::ServerError(error).to_string()).into();
        }
        // Running the statement without the session's role or settings could expose another
        // tenant's rows.
        let refusal = ErrorResponse {
            code: "55000",
            message: format!(
                "could not restore the session's state: {}",
                LoginFailure::ServerError(error)
            ),
            hint: "Run RESET ROLE or DISCARD ALL, or reconnect.".to_owned(),
        };
        match client.resume.is_none() && client.reject_batch(&refusal) {
            true => AttachmentEnd::Discard,
            false => refusal.into(),
        }
    }

    /// Whether stored code may have changed the session unnoticed.
    fn may_have_run_code(&self) -> bool {
        let is_reported = self.phase == ClientPhase::Idle && self.is_reported_unchanged();
        self.uninspected_since.is_some() && !self.is_movable && !is_reported
    }

    /// Whether the session may have state that the proxy cannot restore.
    fn has_unknown_state(&self) -> bool {
        let session = &self.client.session;
        let unseen = &self.client.connector.group.scans.unseen_code;
        // A trigger may have changed a setting. Its previous value must not come back.
        let may_be_outdated = self.may_have_run_code()
            && self.server.catalog.latest().is_some_and(|catalog| {
                catalog.settings.has_changed_since_capture(&session.trace.names.mentions)
                    || self.uninspected_since.is_some_and(|since| unseen.existed_after(since))
            });
        self.exchange.observed.has_lasting_change || may_be_outdated
    }

    /// Whether the session may have set a seed. A rollback does not undo that, and the server
    /// library reports it only after the transaction.
    fn may_have_seed(&self) -> bool {
        let trace = &self.client.session.trace;
        let is_from_code = self.server.catalog.latest().is_some_and(|catalog| {
            catalog.settings.had_recently(&Effect::Seeds, &trace.names.mentions)
        });
        !self.is_movable && (trace.is_seeded || trace.names.sets_seed || is_from_code)
    }

    /// Returns why the session cannot continue on another connection.
    fn obstacle(&self) -> Option<String> {
        let session = &self.client.session;
        match &session.mobility {
            Mobility::Pinned(_, reason) => Some(reason.clone()),
            _ if self.may_have_seed() => Some(SEEDED.to_owned()),
            _ if !session.channels.is_empty() && session.delivery_mark.is_none() => {
                Some(NOTIFICATION_GAP.to_owned())
            }
            _ => self.has_unknown_state().then(|| NOT_CAPTURED.to_owned()),
        }
    }

    fn is_between_transactions(&self) -> bool {
        self.exchange.is_settled() && self.exchange.status == transaction_status::IDLE
    }

    pub(super) fn as_lost(&self) -> LostServer {
        let server = &self.server;
        LostServer {
            address: server.slot.pool.address.clone(),
            epoch: server.epoch,
            generation: server.generation,
        }
    }

    /// Reports a lost transaction to the client when it tries to continue it.
    pub(super) async fn reject_lost(&mut self) -> Result<(), AttachmentEnd> {
        let PooledClient { request, wire, to_client: backlog, session, .. } = &mut *self.client;
        let Some(answer) = self.lost_transaction.reject(&wire.unread, &session.statements) else {
            return Ok(());
        };
        let client =
            ClientLink { request, stream: &mut wire.stream, input: &mut wire.unread, backlog };
        answer.send(client).await.map_err(client_closed)?;
        if !answer.in_transaction {
            // The next poll finishes the transaction.
            self.phase = ClientPhase::Busy;
            if let Err(error) = self.roll_back().await {
                return Err(self.on_internal_error(error).await);
            }
        }
        Ok(())
    }

    /// Has the unanswered request recovered, and forgets that it was sent to the lost server.
    /// Returns whether it will run again.
    async fn abandon_server(&mut self, cause: LossCause) -> Result<bool, AttachmentEnd> {
        let (server, client) = (self.as_lost(), &mut *self.client);
        client.open.control.status.needs_primary(false);
        let PooledClient { request, wire, to_client: backlog, session, guard, .. } = client;
        let may_continue =
            cause != LossCause::Closed && !request.is_canceled && !request.was_resent;
        // An inspection that pins the session may leave the text of a replaced statement.
        let is_current = !matches!(session.mobility, Mobility::Pinned(..));
        let interrupted = InterruptedRequest {
            effect: request
                .effect(&is_current.then_some(&session.statements))
                .filter(|effect| !effect.hides_commit(Some(&session.trace))),
            has_unknown_state: session.trace.outlasts_transaction,
            client: ClientLink {
                request,
                stream: &mut wire.stream,
                input: &mut wire.unread,
                backlog,
            },
            watermark: client.watermark.as_deref(),
            probe: session.probe.as_deref_mut(),
            cause,
        };
        let startup = &*self.server.class.start;
        let lost = InterruptedSession { port: self.port, server: &server, startup, guard };
        let recovery =
            lost.recover(interrupted, &client.open.control).await.map_err(client_closed)?;
        if recovery != Recovery::Committed {
            session.statements.rollback();
        }
        match recovery {
            Recovery::Unknown => return Ok(false),
            Recovery::Requeued { .. } => {
                // A read-only transaction continues on the next server.
                self.is_movable &= may_continue;
                request.was_resent |= self.is_movable;
                client.needs_primary = true;
            }
            Recovery::Committed => {
                self.exchange.observed.has_lasting_change |= session.trace.outlasts_transaction
            }
            Recovery::Failed { in_transaction } => self.is_movable &= !in_transaction,
        }
        self.exchange.abandon_requests(match recovery.in_transaction() {
            true if self.is_movable => self.exchange.status,
            true => transaction_status::FAILED,
            false => transaction_status::IDLE,
        });
        self.to_server = WriteBuffer::default();
        self.client.guard.discard_held();
        Ok(self.client.request.was_resent)
    }

    /// Handles a broken connection, or a fatal `error` from the server.
    pub(super) async fn on_server_lost(&mut self, error: Vec<u8>) -> AttachmentEnd {
        let cause = LossCause::of_disconnect(&error);
        Box::pin(self.leave_server(error, cause)).await
    }

    /// Continues the session without its server, if it can.
    pub(super) async fn leave_server(&mut self, error: Vec<u8>, cause: LossCause) -> AttachmentEnd {
        self.is_broken = true;
        let (may_commit, is_primary) = (self.may_commit(), self.server.epoch.is_some());
        if may_commit && error.is_empty() && !self.is_epoch_over() {
            self.client.guard.backend_lost();
        }
        let unknown = || {
            ErrorResponse::commit_outcome_unknown(
                "lost the connection to the primary; the outcome of the last statement is \
                 unknown"
                    .to_owned(),
            )
        };
        if self.disconnect_deadline.is_some() {
            return AttachmentEnd::Session(LoginFailure::ClientClosed);
        }
        let withholds_replies =
            |this: &Self| this.client.guard.is_holding() && this.phase != ClientPhase::Idle;
        if self.client.guard.is_holding() {
            self.client.session.delivery_mark = None;
        }
        let server_error = match withholds_replies(self) {
            true => unknown().into(),
            false => AttachmentEnd::Session(LoginFailure::ServerError(error.clone())),
        };
        if !matches!(sqlstate(&error), "" | ADMIN_SHUTDOWN | CRASH_SHUTDOWN) {
            // An error during the reset may be meant for the previous client, like an idle timeout.
            self.client.reset_failures = self.client.reset_failures.saturating_add(1);
            let may_retry =
                self.exchange.resetting > 0 && self.client.reset_failures < RESET_ATTEMPTS;
            return if may_retry && self.requeue_batch() {
                AttachmentEnd::Discard
            } else {
                server_error
            };
        }
        // A fatal error comes after the replies to everything that has run, so the batch has not.
        if !error.is_empty() && self.exchange.resetting > 0 && self.requeue_batch() {
            self.client.needs_primary = true;
            return AttachmentEnd::Discard;
        }
        // The client does not know of a backend that has only just been given its batch.
        let is_unnoticed = self.can_repeat() && (!is_primary || !self.exchange.has_executed);
        if cause == LossCause::Shutdown
            && !is_unnoticed
            && (!self.is_between_transactions()
                || withholds_replies(self)
                || self.obstacle().is_some())
            && self.as_lost().has_terminated_session(self.port, &self.server.class.start).await
        {
            return server_error;
        }
        if !self.is_client_at_boundary() {
            return unknown().into();
        }
        let mut runs_again = false;
        if self.client.request.is_open && (!self.exchange.is_settled() || withholds_replies(self)) {
            match self.abandon_server(cause).await {
                Ok(is_resent) => runs_again = is_resent,
                Err(end) => return end,
            }
        }
        let is_whole = self.exchange.is_between_messages() && self.to_server.is_empty();
        let (is_idle, obstacle) = (self.is_between_transactions(), self.obstacle());
        if withholds_replies(self)
            || self.may_commit()
            || self.exchange.status == transaction_status::IDLE && !is_idle
        {
            let text = "the session lost its connection to the standby".to_owned();
            return if is_primary { unknown() } else { ErrorResponse::primary_changed(text) }
                .into();
        }
        self.client.guard.discard_held();
        self.client.session.probe.iter_mut().for_each(|probe| _ = probe.interrupt());
        if let Some(reason) = obstacle {
            return cannot_migrate(&reason);
        }
        if runs_again {
            increment(&self.port.cluster.counters.resent);
        }
        if self.may_have_run_code() {
            self.client.session.lost_uninspected = Some(Instant::now());
        }
        let client = &mut *self.client;
        client.session.trace.abandon_requests();
        client.session.needs_sequences = false;
        match self.exchange.awaited() {
            _ if is_idle => {}
            Some(0) if self.is_movable && is_whole => {
                client.resume = Some(if self.exchange.status == transaction_status::FAILED {
                    ResumeTransaction::Failed
                } else {
                    ResumeTransaction::ReadOnly
                });
            }
            Some(awaited) if is_whole => {
                increment(&self.port.cluster.counters.lost);
                client.resume = Some(ResumeTransaction::Lost(awaited));
            }
            _ => return unknown().into(),
        }
        AttachmentEnd::Discard
    }
}

/// Classifies the client's next statement. Returns whether it resets all settings, as `RESET ALL`
/// does, and whether it replaces the session's role.
fn classify_reset(input: &[u8]) -> (bool, bool) {
    let text = match frames::parse_header(input) {
        Ok(Some((frontend::QUERY, length))) => input.get(HEADER_BYTES..length),
        Ok(Some((frontend::PARSE, length))) => {
            input.get(HEADER_BYTES..length).map(|body| split_cstring(body).1)
        }
        _ => None,
    };
    let tokens: Vec<_> = Lexer::new(text.unwrap_or_default(), false).take(2).collect();
    let is = |first, second| matches!(&tokens[..], [a, b] if a.is(first) && b.is(second));
    (
        is("discard", "all") || is("reset", "all"),
        is("discard", "all") || is("reset", "role") || is("set", "role"),
    )
}
