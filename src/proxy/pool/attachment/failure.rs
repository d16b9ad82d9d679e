//! Recovery when a pooled server connection is lost or the client's session state cannot be
//! restored on it.

use std::time::Duration;

use quorate_pgwire::error_response::{ErrorResponse, error_field};
use quorate_pgwire::frames::{self, HEADER_BYTES};
use quorate_pgwire::protocol::{field, frontend, transaction_status};
use quorate_pgwire::sql::{Lexer, split_cstring};
use tokio::time::Instant;
use tracing::warn;

use super::{Attachment, AttachmentEnd, ClientPhase};
use crate::auth::login::LoginFailure;
use crate::pool::client::ResumeTransaction;
use crate::pool::exchange::Interruption;
use crate::pool::internal::{Error, InternalBatch};
use crate::pool::session_state::Mobility;
use crate::routing::cluster::RouteSnapshot;
use crate::session::migration::accepts_logins;
use crate::session::snapshot::unrestorable;
use crate::stats::increment;

/// Number of consecutive connections on which restoring the session state may fail before the
/// client's statement fails.
const RESET_ATTEMPTS: u8 = 3;
/// How long the proxy waits, after a server has shut down, for a routing update that explains the
/// shutdown.
const ROUTE_CHANGE_TIMEOUT: Duration = Duration::from_millis(1500);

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

pub(super) fn sqlstate(error: &[u8]) -> &str {
    error.get(HEADER_BYTES..).and_then(|body| error_field(body, field::CODE)).unwrap_or_default()
}

impl Attachment<'_> {
    pub(super) async fn on_interruption(&mut self, interruption: Interruption) -> AttachmentEnd {
        self.is_broken = true;
        match interruption {
            Interruption::Fatal(error) => self.on_server_lost(error).await,
            Interruption::ResetFailed(error) if self.requeue_batch() => {
                self.on_reset_failure(error)
            }
            Interruption::Refused if self.requeue_batch() => {
                self.client.note_standby_failure();
                AttachmentEnd::Discard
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
            Err(Error::Statement(error)) => Err(self.on_reset_failure(error)),
            Err(Error::Connection(_)) => Err(AttachmentEnd::Discard),
        }
    }

    /// Puts the client's current batch of messages back into its input buffer, to be retried.
    /// Returns `false` if the batch cannot be retried.
    fn requeue_batch(&mut self) -> bool {
        let Some(mut replay) = self.replay.take() else { return false };
        let client = &mut *self.client;
        replay.append(&mut client.wire.unread);
        client.wire.unread = replay;
        client.session.statements.rollback();
        client.session.trace.all_answered(false);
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
    fn on_reset_failure(&mut self, error: Vec<u8>) -> AttachmentEnd {
        let client = &mut *self.client;
        if self.is_canceled && sqlstate(&error) == QUERY_CANCELED {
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
        // A trigger may have changed a setting. Its previous value must not come back.
        let may_be_outdated = self.may_have_run_code()
            && self.server.slot.pool.catalog.latest().is_some_and(|catalog| {
                catalog.settings.has_changed_since_capture(&session.trace.names.mentions)
            });
        self.exchange.observed.touched_and_committed || may_be_outdated
    }

    /// Whether a fatal error means that only this client's backend was terminated, rather than that
    /// its whole server is shutting down.
    async fn is_terminated(&self, error: &[u8]) -> bool {
        let (Some(epoch), ADMIN_SHUTDOWN) = (self.server.epoch, sqlstate(error)) else {
            return false;
        };
        let primary_is_stopping = |routes: &RouteSnapshot| {
            (routes.cluster.switchover_pending || routes.cluster.has_epoch_ended(epoch))
                .then_some(())
        };
        let address = &self.server.slot.pool.address;
        tokio::select! {
            biased;
            change = self.port.cluster.wait_for(Instant::now() + ROUTE_CHANGE_TIMEOUT, primary_is_stopping) => change.is_none(),
            accepts = accepts_logins(self.port, address, &self.server.class.start) => accepts,
        }
    }

    /// Handles a broken connection, a fatal `error` from the server, or the end of the server's
    /// epoch.
    pub(super) async fn on_server_lost(&mut self, error: Vec<u8>) -> AttachmentEnd {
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
        if self.client.guard.is_holding() && self.phase != ClientPhase::Idle {
            return unknown().into();
        }
        self.client.guard.discard_held();
        if !matches!(sqlstate(&error), "" | ADMIN_SHUTDOWN | CRASH_SHUTDOWN) {
            return AttachmentEnd::Session(LoginFailure::ServerError(error));
        }
        // A fatal error comes after the replies to everything that has run. A read that crashed its
        // server could crash the next one too.
        let has_not_run =
            !self.exchange.has_executed || (!error.is_empty() && self.exchange.resetting > 0);
        if (has_not_run || (!is_primary && !error.is_empty())) && self.requeue_batch() {
            self.client.needs_primary = true;
            return AttachmentEnd::Discard;
        }
        let is_whole = self.exchange.is_between_messages() && self.to_server.is_empty();
        let is_idle =
            self.exchange.is_settled() && self.exchange.status == transaction_status::IDLE;
        let obstacle = match &self.client.session.mobility {
            Mobility::Pinned(_, reason) => Some(reason.clone()),
            _ => self.has_unknown_state().then(|| NOT_CAPTURED.to_owned()),
        };
        if (!is_idle || obstacle.is_some()) && self.is_terminated(&error).await {
            return AttachmentEnd::Session(LoginFailure::ServerError(error));
        }
        if is_primary
            && (may_commit || self.exchange.status == transaction_status::IDLE && !is_idle)
        {
            return unknown().into();
        }
        if let Some(reason) = obstacle {
            return cannot_migrate(&reason);
        }
        if self.may_have_run_code() {
            self.client.session.lost_uninspected = Some(Instant::now());
        }
        let client = &mut *self.client;
        client.session.trace.all_answered(false);
        (client.session.needs_sequences, client.session.trace.is_seeded) = (false, false);
        match self.exchange.awaited() {
            _ if is_idle => {}
            Some(0) if self.is_movable && is_whole => {
                client.resume = Some(if self.exchange.status == transaction_status::FAILED {
                    ResumeTransaction::Failed
                } else {
                    ResumeTransaction::ReadOnly
                });
            }
            _ if !is_primary => {
                return ErrorResponse::primary_changed(
                    "the session lost its connection to the standby".to_owned(),
                )
                .into();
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
