//! Replies that the proxy gives in a server's place.

use std::io;
use std::time::Duration;

use quorate_pgwire::error_response::ErrorResponse;
use quorate_pgwire::frames::{first_batch_end, message};
use quorate_pgwire::protocol::{backend, frontend, transaction_status};
use quorate_pgwire::sql::split_cstring;
use tokio::time::timeout;

use super::StatementTexts;
use crate::message_stream::{MessageStream, messages};
use crate::session::buffer::WriteBuffer;
use crate::session::relay::MAX_RESPONSE_BYTES;
use crate::sql::statement_kind::StatementKind;
use crate::stream::Stream;

/// Timeout for sending an answer, and for reading the rest of the batch that it rejects.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Answer {
    replies: Vec<u8>,
    /// Whether the client's input is then discarded up to the end of a batch.
    skips_batch: bool,
    /// Whether the client is left in a failed transaction block.
    pub(crate) in_transaction: bool,
}

fn ready(in_transaction: bool) -> Vec<u8> {
    let status = if in_transaction { transaction_status::FAILED } else { transaction_status::IDLE };
    message(backend::READY_FOR_QUERY, &[status])
}

impl Answer {
    pub(super) fn success(replies: Vec<u8>) -> Self {
        Self { replies, skips_batch: false, in_transaction: false }
    }

    /// Fails `batches` that were sent, and with `skips_batch` one whose end has not been.
    pub(crate) fn failure(
        error: ErrorResponse,
        batches: usize,
        skips_batch: bool,
        in_transaction: bool,
    ) -> Self {
        let mut replies = [error.encode_error(), ready(in_transaction)].concat().repeat(batches);
        if skips_batch {
            replies.extend(error.encode_error());
        }
        Self { replies, skips_batch, in_transaction }
    }

    /// Sends the answer after the `backlog`. `input` has the client's unprocessed messages.
    pub(crate) async fn send(
        &self,
        stream: &mut Stream,
        input: &mut Vec<u8>,
        backlog: &mut WriteBuffer,
    ) -> io::Result<()> {
        let mut client = MessageStream { stream, unread: std::mem::take(input) };
        let send = async {
            client.send(&[std::mem::take(backlog).remaining(), &self.replies].concat()).await?;
            if self.skips_batch {
                while !matches!(
                    client.read_message_limited(MAX_RESPONSE_BYTES).await?.0,
                    frontend::QUERY | frontend::FUNCTION_CALL | frontend::SYNC
                ) {}
                client.send(&ready(self.in_transaction)).await?;
            }
            Ok(())
        };
        let sent = timeout(ANSWER_TIMEOUT, send).await;
        *input = client.unread;
        sent?
    }

    /// Rejects the next batch of a lost transaction. Returns `None` for a rollback, which goes to
    /// the server. If the answer ends the transaction block, the caller must end the server's.
    ///
    /// One error is not enough. Drivers ignore those of their own requests, and the server would
    /// then answer a `COMMIT` without any.
    pub(crate) fn for_lost_transaction(
        input: &[u8],
        statements: &impl StatementTexts,
    ) -> Option<Self> {
        let batch = &input[..first_batch_end(input).unwrap_or(input.len())];
        let kind = messages(batch).find_map(|(tag, body)| {
            let second = split_cstring(split_cstring(body).1).0;
            match tag {
                frontend::QUERY => Some(StatementKind::of(body)),
                frontend::PARSE => Some(StatementKind::of(second)),
                frontend::BIND => {
                    Some(statements.text(second).map_or(StatementKind::Other, StatementKind::of))
                }
                _ => None,
            }
        });
        match kind {
            Some(StatementKind::Rollback) => None,
            _ if batch.first() == Some(&frontend::SYNC) => {
                Some(Self { replies: Vec::new(), skips_batch: true, in_transaction: true })
            }
            // Drivers do not roll back after a failed commit.
            _ => Some(Self::failure(
                ErrorResponse::transaction_lost(),
                0,
                true,
                kind != Some(StatementKind::Commit),
            )),
        }
    }
}
