//! The protocol state between one client and one server connection, without any I/O.
//!
//! Every request that is sent to the server is queued, and every reply is matched with the oldest request. So the
//! proxy knows exactly when nothing is outstanding, and which replies answer its own requests. Where the protocol is
//! ambiguous, as after a failed COPY, it asks the server instead of counting.

mod replies;
mod requests;

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_pgwire::protocol::transaction_status;

use super::statements::{LoadedStatement, StatementSource};

pub(super) use replies::Interruption;
pub(super) use requests::{SendStop, TEXT_MAX, is_complete};

type Name = Box<[u8]>;

/// A request that the server has yet to answer.
#[derive(Debug)]
enum PendingRequest {
    /// A client's Parse; without a source if it was too long to keep.
    Parse(Name, Option<Arc<StatementSource>>),
    Bind,
    Describe,
    Execute,
    /// A client's Close, with the name if it closes a statement.
    Close(Option<Name>),
    Sync,
    Query,
    FunctionCall,
    /// The proxy's Describe after a client's Parse, to record the types.
    Record(Name),
    /// The proxy's Parse of a statement that the backend lacks.
    Load(Name, LoadedStatement),
    /// The proxy's Describe of that statement, to compare the result columns.
    Verify(Name),
    /// The proxy's Describe of a placeholder. It fails if the client has deallocated the name.
    Exists,
    /// The proxy's Describe of a missing statement, to abort the transaction as a changed result type would.
    Reject,
    /// The proxy's Close, with the name if it closes a statement of the client.
    Unload(Option<Name>),
    /// The proxy's Parse, Bind and Execute of a query that belongs to a load.
    InternalQuery,
    /// The proxy's Sync.
    InternalSync,
}

impl PendingRequest {
    /// Whether the server answers it with ReadyForQuery.
    fn ends_batch(&self) -> bool {
        matches!(self, Self::Sync | Self::Query | Self::FunctionCall | Self::InternalSync)
    }
}

/// A `COPY FROM STDIN` in progress.
#[derive(Debug, Clone, Copy)]
struct CopyIn {
    /// A Sync was sent before the COPY was known to have started. The server ignores it, unless the COPY fails first.
    has_early_sync: bool,
    /// CopyDone or CopyFail has been sent.
    is_done: bool,
}

/// Effects seen in command tags since the caller last cleared them.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct ObservedCommands {
    /// A command may have changed functions, views or policies.
    pub(super) ddl: bool,
    /// `RESET` or `DISCARD ALL`.
    pub(super) reset: bool,
    /// `INSERT`, which may have used a sequence.
    pub(super) insert: bool,
    /// A transaction has ended whose text may have changed the session's state.
    pub(super) touched_and_committed: bool,
}

/// The part of a long message that has not arrived yet.
#[derive(Debug, Default, Clone, Copy)]
struct Remainder {
    bytes: usize,
    is_dropped: bool,
}

impl Remainder {
    /// Forwards or drops the bytes of `input` that belong to the message, and returns their number.
    fn advance(&mut self, input: &[u8], out: &mut Vec<u8>) -> usize {
        let count = self.bytes.min(input.len());
        self.bytes -= count;
        if !self.is_dropped {
            out.extend_from_slice(&input[..count]);
        }
        count
    }
}

/// Protocol state between one client and one server connection.
#[derive(Debug)]
pub(super) struct Exchange {
    pending: VecDeque<PendingRequest>,
    /// The transaction status of the latest ReadyForQuery.
    pub(super) status: u8,
    /// The client has sent extended-query messages and no Sync after them.
    in_batch: bool,
    /// After an error, everything up to the client's next Sync is ignored.
    is_skipping: bool,
    /// The server will send its replies to all pending requests without further input.
    is_flushed: bool,
    copy: Option<CopyIn>,
    /// After a failed COPY: the number of ReadyForQuery messages so far, until the proxy's Close is answered.
    resync: Option<usize>,
    /// The Close for resynchronization is still to be sent. It has to wait for the end of the
    /// current CopyData message.
    resync_due: bool,
    /// Number of commands of the pipelined reset that have not completed.
    pub(super) resetting: usize,
    /// Statements are being loaded for the client's next message, which waits.
    is_loading: bool,
    /// A reloaded statement whose result columns have changed.
    stale: Option<Name>,
    /// The backend's unnamed statement is the client's.
    has_unnamed: bool,
    to_server: Remainder,
    to_client: Remainder,
    /// Something has been sent for execution since the caller cleared this.
    pub(super) has_executed: bool,
    pub(super) observed: ObservedCommands,
}

impl Default for Exchange {
    fn default() -> Self {
        Self {
            pending: VecDeque::new(),
            status: transaction_status::IDLE,
            in_batch: false,
            is_skipping: false,
            is_flushed: true,
            copy: None,
            resync: None,
            resync_due: false,
            resetting: 0,
            is_loading: false,
            stale: None,
            has_unnamed: false,
            to_server: Remainder::default(),
            to_client: Remainder::default(),
            has_executed: false,
            observed: ObservedCommands::default(),
        }
    }
}

impl Exchange {
    /// Whether the server has requests to work on.
    pub(super) fn is_running(&self) -> bool {
        !self.pending.is_empty() || self.resync.is_some()
    }

    /// Whether the server waits for COPY data.
    pub(super) fn awaits_copy_data(&self) -> bool {
        self.copy.is_some_and(|copy| !copy.is_done)
    }

    /// Whether every batch is finished and answered. A transaction may still be open.
    pub(super) fn is_settled(&self) -> bool {
        !self.is_running() && !self.in_batch && !self.is_loading && self.is_between_messages()
    }

    /// Whether neither stream is in the middle of a message.
    pub(super) fn is_between_messages(&self) -> bool {
        self.to_server.bytes == 0 && self.can_send_to_client()
    }

    /// Whether a message can be sent to the client without corrupting another.
    pub(super) fn can_send_to_client(&self) -> bool {
        self.to_client.bytes == 0 || self.to_client.is_dropped
    }

    /// How many ReadyForQuery messages the client waits for; `None` in the middle of a batch.
    pub(super) fn awaited(&self) -> Option<u32> {
        let is_awaited = |request: &&PendingRequest| {
            matches!(
                request,
                PendingRequest::Sync | PendingRequest::Query | PendingRequest::FunctionCall
            )
        };
        let count = self.pending.iter().filter(is_awaited).count();
        (!self.in_batch && self.copy.is_none()).then(|| u32::try_from(count).unwrap_or(u32::MAX))
    }

    /// Records that the proxy has sent a simple query, which destroys the unnamed statement.
    pub(super) fn forget_unnamed(&mut self) {
        self.has_unnamed = false;
    }
}
