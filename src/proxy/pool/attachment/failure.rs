//! Recovery when a pooled server connection is lost or the client's session state cannot be
//! restored on it.

use std::time::Duration;

use quorate_pgwire::frames::{self, HEAD};
use quorate_pgwire::protocol::frontend;
use quorate_pgwire::refusal::{Refusal, field};
use quorate_pgwire::sql::{Lexer, split_cstring};
use tokio::time::Instant;
use tracing::warn;

use super::{Attachment, End, Phase};
use crate::account::count;
use crate::login::Failure;
use crate::moving::accepts_logins;
use crate::place::Now;
use crate::pool::client::Resume;
use crate::pool::exchange::{FAILED, IDLE, Interruption};
use crate::pool::internal::{Batch, Error};
use crate::pool::parameters::APPLICATION_NAME;
use crate::pool::session_state::Mobility;
use crate::sessions::lock;

/// Number of consecutive connections on which restoring the session state may fail before the
/// client's statement fails.
const RESET_ATTEMPTS: u8 = 3;
/// How long to wait for a routing change that explains a server shutdown.
const NEWS_TIMEOUT: Duration = Duration::from_millis(1500);

const ADMIN_SHUTDOWN: &str = "57P01";
const CRASH_SHUTDOWN: &str = "57P02";
pub(super) const QUERY_CANCELED: &str = "57014";

pub(super) fn sqlstate(error: &[u8]) -> &str {
    error.get(HEAD..).and_then(|body| field(body, b'C')).unwrap_or_default()
}

impl Attachment<'_> {
    pub(super) async fn on_interruption(&mut self, interruption: Interruption) -> End {
        self.is_broken = true;
        match interruption {
            Interruption::Fatal(error) => self.on_server_lost(error).await,
            Interruption::ResetFailed(error) if self.rewind() => self.on_reset_failure(error),
            Interruption::Refused if self.rewind() => {
                self.client.note_standby_failure();
                End::Discard
            }
            _ => {
                warn!(
                    cluster = &*self.port.place.name,
                    "a server's replies do not match the requests"
                );
                Refusal::protocol(
                    "terminating connection because protocol synchronization was lost",
                )
                .into()
            }
        }
    }

    pub(super) async fn on_internal_error(&mut self, error: Error) -> End {
        match error {
            Error::Connection(Failure::Words(error)) => self.on_server_lost(error).await,
            Error::Connection(_) | Error::Statement(_) => self.on_server_lost(Vec::new()).await,
        }
    }

    /// Runs a reset in its own round trip. Used when the client's batch could not be retried after
    /// a failed reset.
    pub(super) async fn reset_now(&mut self, handoff: Batch) -> Result<(), End> {
        match self.run_internal(handoff).await {
            Ok(()) => Ok(()),
            Err(Error::Statement(error)) => Err(self.on_reset_failure(error)),
            Err(Error::Connection(_)) => Err(End::Discard),
        }
    }

    /// Puts the current batch back into the client's input. Returns `false` if it cannot be repeated.
    fn rewind(&mut self) -> bool {
        let Some(mut replay) = self.replay.take() else { return false };
        let client = &mut *self.client;
        replay.append(&mut client.wire.rest);
        client.wire.rest = replay;
        client.session.statements.rollback();
        client.session.trace.answered(false);
        if self.is_movable && self.exchange.status != IDLE {
            client.resume = Some(if self.exchange.status == FAILED {
                Resume::Failed
            } else {
                Resume::ReadOnly
            });
        }
        true
    }

    /// Tries another connection. If the state cannot be restored on any, the statement fails and
    /// the session continues.
    fn on_reset_failure(&mut self, error: Vec<u8>) -> End {
        let client = &mut *self.client;
        if self.is_canceled && sqlstate(&error) == QUERY_CANCELED {
            client.reject_batch(&Refusal::cancelled());
            return End::Discard;
        }
        if self.server.epoch.is_none() {
            client.note_standby_failure();
            return End::Discard;
        }
        (client.reset_failures, client.connector.needs_unused) = (client.reset_failures + 1, true);
        if client.reset_failures < RESET_ATTEMPTS {
            return End::Discard;
        }
        client.reset_failures = 0;
        let (resets_settings, resets_role) = resets(&client.wire.rest);
        let session = &mut client.session;
        if resets_role && session.role.take().is_some() {
            return End::Discard;
        }
        let is_kept = |(name, _): &(Vec<u8>, Vec<u8>)| name == APPLICATION_NAME.as_bytes();
        if resets_settings
            && !(session.custom_settings.is_empty() && session.settings.iter().all(is_kept))
        {
            session.settings.retain(is_kept);
            session.custom_settings.clear();
            return End::Discard;
        }
        // Running the statement without the session's role or settings could expose another
        // tenant's rows.
        let refusal = Refusal {
            code: "55000",
            message: format!("could not restore the session's state: {}", Failure::Words(error)),
            hint: "Run RESET ROLE or DISCARD ALL, or connect again.".to_owned(),
        };
        match client.resume.is_none() && client.reject_batch(&refusal) {
            true => End::Discard,
            false => refusal.into(),
        }
    }

    /// Whether the session may have state that the proxy cannot restore.
    fn has_unknown_state(&self) -> bool {
        let session = &self.client.session;
        // A trigger may have changed a custom setting. Its previous value must not come back.
        let may_be_outdated = self.uninspected_since.is_some()
            && !self.is_movable
            && session.custom_settings.iter().any(|(_, value)| !value.is_empty())
            && lock(&self.client.connector.group.catalog)
                .as_ref()
                .is_some_and(|catalog| catalog.has_setters);
        self.exchange.observed.touched_and_committed || may_be_outdated
    }

    /// Whether only this backend was terminated, and its server is not shutting down.
    async fn is_terminated(&self, error: &[u8]) -> bool {
        let (Some(epoch), ADMIN_SHUTDOWN) = (self.server.epoch, sqlstate(error)) else {
            return false;
        };
        let stops = |now: &Now| (now.cluster.handover || now.cluster.is_over(epoch)).then_some(());
        let address = &self.server.slot.pool.address;
        tokio::select! {
            biased;
            news = self.port.place.find(Instant::now() + NEWS_TIMEOUT, stops) => news.is_none(),
            accepts = accepts_logins(self.port, address, &self.server.class.start) => accepts,
        }
    }

    /// Handles a broken connection, a fatal `error` from the server, or the end of the server's
    /// epoch.
    pub(super) async fn on_server_lost(&mut self, error: Vec<u8>) -> End {
        self.is_broken = true;
        let (may_commit, is_primary) = (self.may_commit(), self.server.epoch.is_some());
        if may_commit && error.is_empty() && !self.is_over() {
            self.client.guard.backend_lost();
        }
        let unknown = || {
            Refusal::unknown(
                "lost the session on the primary; the outcome of the last statement is unknown"
                    .to_owned(),
            )
        };
        if self.leaves_at.is_some() {
            return End::Session(Failure::Gone);
        }
        if self.client.guard.is_holding() && self.phase != Phase::Idle {
            return unknown().into();
        }
        self.client.guard.discard_held();
        if !matches!(sqlstate(&error), "" | ADMIN_SHUTDOWN | CRASH_SHUTDOWN) {
            return End::Session(Failure::Words(error));
        }
        // A fatal error comes after the replies to everything that has run. A read that crashed its
        // server could crash the next one too.
        let has_not_run =
            !self.exchange.has_executed || (!error.is_empty() && self.exchange.resetting > 0);
        if (has_not_run || (!is_primary && !error.is_empty())) && self.rewind() {
            self.client.needs_primary = true;
            return End::Discard;
        }
        let is_whole = self.exchange.is_between_messages() && self.to_server.is_empty();
        let is_idle = self.exchange.is_settled() && self.exchange.status == IDLE;
        let obstacle = match &self.client.session.mobility {
            Mobility::Pinned(reason) => Some(reason.clone()),
            _ => self
                .has_unknown_state()
                .then(|| "there was no time to ask for its state".to_owned()),
        };
        if (!is_idle || obstacle.is_some()) && self.is_terminated(&error).await {
            return End::Session(Failure::Words(error));
        }
        if is_primary && (may_commit || self.exchange.status == IDLE && !is_idle) {
            return unknown().into();
        }
        if let Some(reason) = obstacle {
            return Refusal::over(format!(
                "the session has lost its server and cannot continue: {reason}"
            ))
            .into();
        }
        let client = &mut *self.client;
        client.session.trace.answered(false);
        (client.session.needs_sequences, client.session.trace.is_seeded) = (false, false);
        match self.exchange.awaited() {
            _ if is_idle => {}
            Some(0) if self.is_movable && is_whole => {
                client.resume = Some(if self.exchange.status == FAILED {
                    Resume::Failed
                } else {
                    Resume::ReadOnly
                });
            }
            _ if !is_primary => {
                return Refusal::over("the session has lost its standby".to_owned()).into();
            }
            Some(awaited) if is_whole => {
                count(&self.port.place.counts.lost);
                client.resume = Some(Resume::Lost(awaited));
            }
            _ => return unknown().into(),
        }
        End::Discard
    }
}

/// Whether the statement at the start of the input resets all settings, and whether it replaces the role.
fn resets(input: &[u8]) -> (bool, bool) {
    let text = match frames::head(input) {
        Ok(Some((frontend::QUERY, length))) => input.get(HEAD..length),
        Ok(Some((frontend::PARSE, length))) => {
            input.get(HEAD..length).map(|body| split_cstring(body).1)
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
