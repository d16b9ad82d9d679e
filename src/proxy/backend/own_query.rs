//! Queries that the proxy runs on a client's server connection while the session is idle.
//!
//! The response is always read to the end, however long that takes, so that no part of it reaches
//! the client.

use quorate_pgwire::error_response::error_field;
use quorate_pgwire::frames::{self, FramingError, HEADER_BYTES, message, statement_message};
use quorate_pgwire::protocol::{backend, field, frontend};

use crate::auth::login::parse_data_row;
use crate::session::commit_guard::Barrier;
use crate::session::relay::{MAX_RESPONSE_BYTES, Row};
use crate::session::snapshot::{DBLINK_REASON, ResultTypes, result_types};

/// Why the proxy runs a query of its own on a client's server connection.
enum QueryPurpose {
    /// Reads the session's state, using the prepared statement with this name.
    State(Vec<u8>),
    /// Closes the prepared statement that reads the session's state, after an error has skipped its
    /// Close message.
    Cleanup,
    /// Runs a batch whose result does not matter.
    Command,
    Barrier(Barrier),
    /// Prepares and describes the unnamed statement, and closes it if it has other result types.
    Unnamed {
        expected: ResultTypes,
        has_changed: bool,
    },
    /// Reads the result types of prepared statements, each in a batch of its own.
    Describe {
        described: Vec<Option<ResultTypes>>,
        current: Option<ResultTypes>,
    },
}

/// Outcome of parsing the response received so far to one of the proxy's own queries.
pub(crate) enum QueryProgress {
    Incomplete,
    /// The caller must send these messages to the server, and then read their responses too.
    Send(Vec<u8>),
    /// The server is terminating the session during the proxy's own query. Its ErrorResponse is the
    /// first of the unread messages.
    Fatal,
    /// The query for the session's state is complete, with its rows, or `None` if it failed.
    State(Option<Vec<Row>>),
    Complete,
    /// The result types of each statement, or `None` for one that the server could not describe.
    Described(Vec<Option<ResultTypes>>),
}

pub(crate) struct OwnQuery {
    purpose: QueryPurpose,
    /// Bytes received from the server and not yet parsed.
    pub(crate) unread: Vec<u8>,
    /// The number of ReadyForQuery messages still to come.
    awaited: usize,
    rows: Vec<Row>,
    has_failed: bool,
}

impl OwnQuery {
    /// Starts tracking the response to the proxy's query for a session's state. `messages` are that
    /// query: they begin with a Parse and end with their only Sync.
    pub(crate) fn state(messages: &[u8]) -> Self {
        let name = messages.get(HEADER_BYTES..).unwrap_or_default().split(|b| *b == 0).next();
        Self::new(QueryPurpose::State(name.unwrap_or_default().to_vec()), 1)
    }

    pub(crate) fn command() -> Self {
        Self::new(QueryPurpose::Command, 1)
    }

    pub(crate) fn unnamed(expected: ResultTypes) -> Self {
        Self::new(QueryPurpose::Unnamed { expected, has_changed: true }, 1)
    }

    pub(crate) fn barrier(barrier: Barrier) -> Self {
        Self::new(QueryPurpose::Barrier(barrier), Barrier::READY_COUNT)
    }

    /// Starts tracking the responses to `count` batches that each describe a prepared statement.
    pub(crate) fn describe(count: usize) -> Self {
        Self::new(QueryPurpose::Describe { described: Vec::new(), current: None }, count)
    }

    fn new(purpose: QueryPurpose, awaited: usize) -> Self {
        Self { purpose, unread: Vec::new(), awaited, rows: Vec::new(), has_failed: false }
    }

    /// Parses the whole messages in `unread`. Those that are meant for the client are appended to
    /// `for_client`.
    pub(crate) fn advance(
        &mut self,
        for_client: &mut Vec<u8>,
    ) -> Result<QueryProgress, FramingError> {
        let mut at = 0;
        while self.awaited > 0
            && let Some((tag, length)) = frames::parse_header(&self.unread[at..])?
        {
            if length > MAX_RESPONSE_BYTES {
                return Err(FramingError);
            }
            let Some(whole) = self.unread.get(at..at + length) else { break };
            let body = &whole[HEADER_BYTES..];
            match tag {
                backend::ERROR_RESPONSE
                    if error_field(body, field::SEVERITY_NONLOCALIZED) == Some("FATAL") =>
                {
                    self.unread.drain(..at);
                    return Ok(QueryProgress::Fatal);
                }
                backend::ERROR_RESPONSE => self.has_failed = true,
                backend::READY_FOR_QUERY => self.awaited -= 1,
                backend::DATA_ROW => {
                    let values = parse_data_row(body).into_iter();
                    self.rows.push(values.map(|value| value.map(<[u8]>::to_vec)).collect());
                }
                // A `DO` block cannot return a row.
                backend::NOTICE_RESPONSE
                    if error_field(body, field::MESSAGE) == Some(DBLINK_REASON) =>
                {
                    self.rows.push(vec![Some(b"pin".to_vec()), Some(DBLINK_REASON.into())]);
                }
                backend::PARAMETER_STATUS | backend::NOTIFICATION_RESPONSE => {
                    for_client.extend_from_slice(whole);
                }
                _ => {}
            }
            match &mut self.purpose {
                QueryPurpose::Barrier(barrier) => barrier.observe(tag, body),
                QueryPurpose::Unnamed { expected, has_changed } => {
                    if matches!(tag, backend::ROW_DESCRIPTION | backend::NO_DATA) {
                        *has_changed = result_types(body) != *expected;
                    }
                }
                QueryPurpose::Describe { described, current } => match tag {
                    backend::ROW_DESCRIPTION | backend::NO_DATA => {
                        *current = Some(result_types(body));
                    }
                    backend::READY_FOR_QUERY => described.push(current.take()),
                    _ => {}
                },
                QueryPurpose::State(_) | QueryPurpose::Cleanup | QueryPurpose::Command => {}
            }
            at += length;
        }
        self.unread.drain(..at);
        Ok(if self.awaited > 0 { QueryProgress::Incomplete } else { self.complete() })
    }

    fn complete(&mut self) -> QueryProgress {
        match &self.purpose {
            QueryPurpose::State(name) if self.has_failed => {
                let close = close_and_sync(name);
                (self.purpose, self.awaited) = (QueryPurpose::Cleanup, 1);
                QueryProgress::Send(close)
            }
            QueryPurpose::Unnamed { has_changed: true, .. } => {
                (self.purpose, self.awaited) = (QueryPurpose::Command, 1);
                QueryProgress::Send(close_and_sync(b""))
            }
            QueryPurpose::State(_) => QueryProgress::State(Some(std::mem::take(&mut self.rows))),
            QueryPurpose::Cleanup => QueryProgress::State(None),
            QueryPurpose::Barrier(_) | QueryPurpose::Unnamed { .. } | QueryPurpose::Command => {
                QueryProgress::Complete
            }
            QueryPurpose::Describe { described, .. } => QueryProgress::Described(described.clone()),
        }
    }
}

fn close_and_sync(statement: &[u8]) -> Vec<u8> {
    [statement_message(frontend::CLOSE, statement), message(frontend::SYNC, b"")].concat()
}
