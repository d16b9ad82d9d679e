//! Reports a write that a cut-off primary has refused as 40001, which applications retry.
//!
//! Its agent makes such a primary read-only. The resulting error, 25006, is the same as in a
//! transaction that the client has made read-only, so the server is asked for the reason.

use std::time::Duration;

use quorate_pgwire::error_response::{ErrorResponse, error_field};
use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::{backend, field};
use tokio::time::timeout;

use super::{CommitGuard, NOT_GUARDED};
use crate::session::buffer::WriteBuffer;

const READ_ONLY_TRANSACTION: &str = "25006";
const CUT_OFF_QUERY: &str = "SELECT WHERE current_setting('quorate.read_only', true) = 'on'";
/// Time after which the client gets the server's own error.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

impl CommitGuard {
    #[cold]
    pub(super) fn observe_error(&mut self, body: &[u8]) {
        if self.expects_writes
            && self.epoch != NOT_GUARDED
            && error_field(body, field::CODE) == Some(READ_ONLY_TRANSACTION)
        {
            self.refused_writes.push(message(backend::ERROR_RESPONSE, body));
        }
    }

    /// Whether replies must stay in the client's backlog until [`Self::explain_refused_write`].
    #[inline]
    pub(crate) fn has_refused_write(&self) -> bool {
        !self.refused_writes.is_empty()
    }

    /// Replaces the errors in the client's unsent replies, if the primary is cut off.
    pub(crate) async fn explain_refused_write(&mut self, backlog: &mut WriteBuffer) {
        let errors = std::mem::take(&mut self.refused_writes);
        if timeout(CHECK_TIMEOUT, self.is_cut_off()).await != Ok(true) {
            return;
        }
        let message =
            "the transaction was aborted because the primary cannot reach its cluster".to_owned();
        let retry = ErrorResponse { message, ..ErrorResponse::transaction_lost() }.encode_error();
        *backlog = WriteBuffer::new(backlog.remaining().to_vec());
        let replies = self.held.as_mut().map_or(&mut backlog.bytes, |held| &mut held.bytes);
        for error in errors {
            // The replies can begin within a message, so they cannot be parsed.
            if let Some(at) = replies.windows(error.len()).rposition(|bytes| bytes == error) {
                replies.splice(at..at + error.len(), retry.iter().copied());
            }
        }
    }

    async fn is_cut_off(&self) -> bool {
        let (cluster, epoch) = (&self.connector.cluster, self.epoch);
        let ask = async {
            let Some(primary) = cluster.snapshot().cluster.primary.clone() else { return true };
            match self.query(&primary.address, epoch, CUT_OFF_QUERY).await {
                Ok(rows) => rows.is_some_and(|rows| !rows.is_empty()),
                Err(_) if self.connector.is_rejected() => false,
                // If the server has been fenced meanwhile, its epoch is about to end.
                Err(_) => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = cluster.wait_for_epoch_end(epoch) => true,
            is_cut_off = cluster.checks.run(format!("cut off in {epoch}"), ask) => is_cut_off,
        }
    }
}
