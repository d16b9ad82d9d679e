//! Requests of a dedicated session that no server will answer.

use std::io;

use quorate_pgwire::error_response::ErrorResponse;
use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::frontend;

use super::{Direction, Relay, Withheld};
use crate::backend::own_query::OwnQuery;
use crate::frontend::startup::StartupMessage;
use crate::recovery::{
    Answer, ClientLink, InterruptedRequest, InterruptedSession, LossCause, LostServer, Recovery,
};
use crate::session::ProxyPort;
use crate::session::protocol_state::ProtocolState;
use crate::sql::session_tracker::SessionTracker;

impl Relay {
    /// Has the unanswered request recovered, and forgets that it was sent to the lost server.
    /// Returns whether it will run again. An error means that the client is gone.
    pub(crate) async fn abandon_server(
        &mut self,
        port: &ProxyPort,
        server: &LostServer,
        startup: &StartupMessage,
        cause: LossCause,
    ) -> io::Result<bool> {
        if !self.request.is_open || !self.is_client_at_boundary() {
            return Ok(false);
        }
        let (has_replied, had_unknown_state) =
            (self.request.has_replied, self.request.had_unknown_state);
        // SQL may have given the name of a prepared read to a write.
        self.statements.is_uncertain |= had_unknown_state;
        let request = InterruptedRequest {
            effect: self
                .request
                .effect(&self.statements)
                .filter(|effect| !effect.hides_commit(self.tracker.as_ref())),
            has_unknown_state: self.has_unknown_state(),
            client: ClientLink {
                request: &mut self.request,
                stream: &mut self.client,
                input: &mut self.to_server.pending,
                backlog: &mut self.to_client.backlog,
            },
            watermark: self.watermark.as_deref(),
            probe: self.probe.as_deref_mut(),
            cause,
        };
        let session = InterruptedSession { port, server, startup, guard: &self.guard };
        let recovery = session.recover(request, &self.control).await?;
        if has_replied || recovery == Recovery::Committed {
            self.statements.delivered(true);
        } else if let Some(tracker) =
            self.tracker.as_mut().filter(|_| recovery != Recovery::Unknown)
        {
            // As far as the client can tell, the request has never run. Local settings are gone too.
            tracker.set_dirty(had_unknown_state);
            // The reported change is undone, so the next one must be reported again.
            self.is_change_reported = false;
        }
        self.statements.discard_pending();
        if recovery == Recovery::Unknown {
            return Ok(false);
        }
        self.protocol = match recovery.in_transaction() {
            true => ProtocolState::in_failed_transaction(),
            false => ProtocolState::default(),
        };
        self.tracker.iter_mut().for_each(SessionTracker::abandon_requests);
        self.to_server = Direction::with_pending(std::mem::take(&mut self.to_server.pending));
        self.to_client.frames = Default::default();
        self.guard.discard_held();
        self.withheld = Withheld::default();
        Ok(self.request.was_resent)
    }

    async fn answer(&mut self, answer: &Answer) -> io::Result<()> {
        let client = ClientLink {
            request: &mut self.request,
            stream: &mut self.client,
            input: &mut self.to_server.pending,
            backlog: &mut self.to_client.backlog,
        };
        answer.send(client).await?;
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
        let answer = self.lost_transaction.reject(&self.to_server.pending, &self.statements);
        let Some(answer) = answer else { return Ok(()) };
        if !answer.in_transaction {
            self.protocol = ProtocolState::default();
            self.start_internal_query(OwnQuery::command(), message(frontend::QUERY, b"ROLLBACK\0"));
        }
        self.answer(&answer).await
    }
}
