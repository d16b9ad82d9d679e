//! Requests of a dedicated session that no server will answer.

use std::io;

use quorate_pgwire::error_response::ErrorResponse;
use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::frontend;
use quorate_types::lock::MutexExt;

use super::{Direction, Relay, Withheld};
use crate::backend::own_query::OwnQuery;
use crate::frontend::startup::StartupMessage;
use crate::recovery::{
    Answer, CommitProgress, InterruptedRequest, InterruptedSession, LossCause, LostServer, Recovery,
};
use crate::session::ProxyPort;
use crate::session::protocol_state::ProtocolState;

impl Relay {
    /// Requeues or answers the request that a lost server leaves unanswered, if that is safe.
    /// Returns whether it will run again. An error means that the client is gone.
    pub(crate) async fn recover_request(
        &mut self,
        port: &ProxyPort,
        server: &LostServer,
        startup: &StartupMessage,
        cause: LossCause,
    ) -> io::Result<bool> {
        if !self.request.is_open || !self.is_client_at_boundary() {
            return Ok(false);
        }
        let request = InterruptedRequest {
            log: &self.request,
            effect: self.request.effect(&self.statements),
            commit: self
                .probe
                .as_mut()
                .map_or(CommitProgress::Untracked, |probe| probe.interrupt()),
            cause,
            is_dirty: self.has_unknown_state(),
        };
        let session = InterruptedSession { port, server, startup, guard: &self.guard };
        let recovery = session.recover(request, &self.control).await;
        if self.request.has_replied || matches!(recovery, Recovery::Committed(_)) {
            self.statements.delivered(true);
        } else if let (Some(tracker), Recovery::Resend | Recovery::Failed(_)) =
            (&mut self.tracker, &recovery)
        {
            // As far as the client can tell, the request has never run.
            tracker.is_dirty = self.request.was_dirty;
        }
        self.statements.discard_pending();
        let in_transaction = match recovery {
            Recovery::Unknown => return Ok(false),
            Recovery::Resend => {
                let in_transaction = self.request.in_transaction;
                self.request.requeue(&mut self.to_server.pending);
                self.request.was_resent = !in_transaction;
                in_transaction
            }
            Recovery::Committed(answer) | Recovery::Failed(answer) => {
                self.watermark.iter().for_each(|mark| mark.lock_unpoisoned().record_primary_use());
                self.answer(&answer).await?;
                answer.in_transaction
            }
        };
        self.protocol = match in_transaction {
            true => ProtocolState::in_failed_transaction(),
            false => ProtocolState::default(),
        };
        self.tracker.iter_mut().for_each(|tracker| tracker.all_answered(false));
        self.to_server = Direction::with_pending(std::mem::take(&mut self.to_server.pending));
        self.to_client.frames = Default::default();
        self.guard.discard_held();
        self.withheld = Withheld::default();
        Ok(self.request.was_resent)
    }

    async fn answer(&mut self, answer: &Answer) -> io::Result<()> {
        self.request.close();
        answer
            .send(&mut self.client, &mut self.to_server.pending, &mut self.to_client.backlog)
            .await?;
        self.to_server.needs_scan = !self.to_server.pending.is_empty();
        Ok(())
    }

    /// Rejects one query or batch that the client canceled, or sent after its transaction was lost.
    pub(crate) async fn reject_request(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.is_canceled) {
            return self
                .answer(&Answer::failure(ErrorResponse::query_canceled(), 0, true, false))
                .await;
        }
        let answer = Answer::for_lost_transaction(&self.to_server.pending, &self.statements);
        self.is_transaction_lost = answer.as_ref().is_some_and(|answer| answer.in_transaction);
        self.is_rolling_back = answer.is_none();
        let Some(answer) = answer else { return Ok(()) };
        if !answer.in_transaction {
            self.protocol = ProtocolState::default();
            self.start_internal_query(OwnQuery::command(), message(frontend::QUERY, b"ROLLBACK\0"));
        }
        self.answer(&answer).await
    }
}
