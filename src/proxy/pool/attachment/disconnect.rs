//! Cleans up after a client that has disconnected or was disconnected, in whatever protocol state.

use std::time::Duration;

use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::{backend, frontend, transaction_status};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout, timeout_at};

use super::Attachment;
use crate::auth::login::LoginFailure;
use crate::message_stream::send_and_close;
use crate::pool::server::CLOSE_TIMEOUT;
use crate::pool::session_state::Mobility;
use crate::pool::slot::SlotUsage;
use crate::session::wait_for_epoch_end;

/// Timeout for sending the final error to the client, so that it cannot delay the cleanup.
const WRITE_TIMEOUT: Duration = Duration::from_millis(100);
/// Interval between cancel requests for a backend that is still running after its client has
/// disconnected.
const CANCEL_INTERVAL: Duration = Duration::from_secs(2);
/// Delay before the next cancel request once one has taken effect. The client may have pipelined
/// more statements.
const NEXT_CANCEL_DELAY: Duration = Duration::from_millis(50);
/// Maximum time for which a disconnected client's backend that is still running counts against the
/// pool limits.
const EXIT_TIMEOUT: Duration = Duration::from_secs(600);

impl Attachment<'_> {
    /// Sends the client its last error and cleans up. Returns whether the connection can be reused.
    pub(super) async fn end_session(&mut self, failure: LoginFailure) -> bool {
        self.client.open.control.status.listens(false);
        let mut final_messages = self.client.final_messages(self.port, failure);
        // An error cannot be sent in the middle of another message.
        if !self.is_client_at_boundary() || self.disconnect_deadline.is_some() {
            final_messages.clear();
        }
        let stream = &mut self.client.wire.stream;
        let send = async { stream.write_all(&final_messages).await.and(stream.shutdown().await) };
        let _ = timeout(WRITE_TIMEOUT, send).await;
        if final_messages.is_empty() {
            return self.clean_for_reuse().await || self.terminate().await;
        }
        self.terminate().await;
        // Closing with unread input would reset the connection, and the client could lose its
        // error.
        send_and_close(&mut self.client.wire.stream, &[]).await;
        false
    }

    /// Rolls back a disconnected client's transaction and queries its session state. Returns
    /// whether a reset can make the connection reusable.
    async fn clean_for_reuse(&mut self) -> bool {
        let is_pinned = matches!(self.client.session.mobility, Mobility::Pinned(..));
        if self.is_broken || is_pinned || !self.exchange.is_settled() || self.exchange.resetting > 0
        {
            return false;
        }
        self.server.slot.status.set(SlotUsage::Releasing);
        if self.exchange.status != transaction_status::IDLE && self.roll_back().await.is_err() {
            return false;
        }
        if self.uninspected_since.is_some() && self.inspect(true).await.is_err() {
            return false;
        }
        let session = &self.client.session;
        !matches!(session.mobility, Mobility::Pinned(..)) && session.channels.is_empty()
    }

    /// Cancels the backend's work and waits until it has exited, so that the connection limits
    /// hold. Always returns `false`: the connection cannot be reused.
    pub(super) async fn terminate(&mut self) -> bool {
        let (port, epoch) = (self.port, self.server.epoch);
        // A connection that is broken has nothing left to run, or cannot be reached.
        let limit = if self.is_broken { WRITE_TIMEOUT } else { EXIT_TIMEOUT };
        tokio::select! {
            _ = timeout(limit, self.wait_for_exit()) => {}
            () = wait_for_epoch_end(&port.cluster, epoch) => {}
        }
        false
    }

    async fn wait_for_exit(&mut self) {
        let is_between_messages = self.exchange.is_between_messages() && self.to_server.is_empty();
        let wire = &mut self.server.wire;
        let close = async {
            if is_between_messages {
                wire.send(&message(frontend::TERMINATE, b"")).await?;
            }
            wire.stream.shutdown().await
        };
        let _ = timeout(WRITE_TIMEOUT, close).await;
        let mut replies = Vec::new();
        loop {
            let (may_commit, is_running) =
                (self.may_commit(), self.exchange.is_running() && !self.is_broken);
            let (client, server) = (&mut *self.client, &mut *self.server);
            if let Some(key) =
                server.cancel_key.as_ref().filter(|_| is_running && !self.awaits_standbys)
            {
                // A commit that waits for standbys is not canceled. Its backend counts until it has
                // finished.
                self.awaits_standbys =
                    client.guard.cancel(&server.slot.pool.address, key, may_commit).await.is_err();
            }
            let mut deadline =
                Instant::now() + if is_running { CANCEL_INTERVAL } else { CLOSE_TIMEOUT };

            loop {
                server.wire.unread.reserve(16 * 1024);
                match timeout_at(deadline, server.wire.stream.read_buf(&mut server.wire.unread))
                    .await
                {
                    Ok(Ok(1..)) => {}
                    Err(_) if is_running => break,
                    _ => return,
                }
                // The commit guard has to see the outcome of the cancel request.
                let (states, guard) =
                    ((&mut client.session, &mut server.backend), &mut client.guard);
                let observer = (&[][..], |tag, body: &[u8]| {
                    guard.observe(tag, body);
                    if tag == backend::ERROR_RESPONSE {
                        deadline = Instant::now() + NEXT_CANCEL_DELAY;
                    }
                });
                let consumed =
                    self.exchange.receive(&server.wire.unread, states, observer, &mut replies);
                server.wire.unread.drain(..consumed.unwrap_or(server.wire.unread.len()));
                replies.clear();
                if !self.exchange.is_running() {
                    client.guard.all_answered();
                }
                if Instant::now() >= deadline {
                    break;
                }
            }
        }
    }
}
