//! The proxy's own statements on pooled connections.
//!
//! They are prepared under names of their own, which leaves the client's unnamed statement alone
//! and saves planning them at every handoff. They run with the client's settings, so every name in
//! them is qualified.

use std::sync::LazyLock;

use quorate_pgwire::error_response::error_field;
use quorate_pgwire::frames::{HEADER_BYTES, message};
use quorate_pgwire::protocol::{backend, field, frontend, target, transaction_status};

use crate::auth::login::{LoginFailure, parse_data_row, server_lost};
use crate::message_stream::MessageStream;
use crate::pool::session_state::BackendState;
use crate::session::relay::Row;

/// Maximum length in bytes of a reply to one of the proxy's internal queries. A row can hold the
/// text of a prepared statement.
const REPLY_MAX: usize = 128 * 1024 * 1024;

/// The proxy's internal SQL statements that stay prepared on a pooled backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InternalStatement {
    Begin,
    Commit,
    Rollback,
    ResetAll,
    ResetRole,
    DiscardSequences,
    DiscardPlans,
    DiscardTraces,
    Seed,
    Set,
    Get,
    Summary,
    Settings,
    Temporary,
    Channels,
    Statements,
    StandbyCheck,
    SeedAndSet,
    CloseAll,
    UnlistenAll,
    AdvisoryLocks,
    ChangeCheck,
    FunctionVersions,
    /// Any internal statement that does not stay prepared, but is parsed again for each use.
    Once,
}

/// Name prefix of the proxy's prepared statements.
pub(super) const NAME_PREFIX: &str = "quorate_proxy_";

fn name(number: u32) -> &'static str {
    static NAMES: LazyLock<[String; u32::BITS as usize]> =
        LazyLock::new(|| std::array::from_fn(|number| format!("{NAME_PREFIX}{number}")));
    &NAMES[number as usize]
}

/// Bit sets of the internal statements that are prepared on a backend.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct PreparedSet {
    /// Bit set of the proxy's internal prepared statements that may exist on the backend, so that
    /// their names may be taken.
    present: u32,
    /// Bit set of the internal statements that are known to be prepared on the backend.
    usable: u32,
}

impl PreparedSet {
    /// Forces each of the proxy's internal statements to be prepared again before its next use.
    pub(super) fn invalidate(&mut self) {
        self.usable = 0;
    }

    /// Returns the names of the proxy's internal prepared statements that may exist on the backend,
    /// so that the caller can close them.
    pub(super) fn take_names(&mut self) -> impl Iterator<Item = &'static str> + use<> {
        let present = std::mem::take(self).present;
        (0..u32::BITS).filter(move |number| present & 1 << number != 0).map(name)
    }
}

/// Messages that run internal statements, without a Sync.
#[derive(Debug, Default)]
pub(super) struct InternalBatch {
    pub(super) messages: Vec<u8>,
    /// The number of CommandComplete messages that the server will send.
    pub(super) commands: usize,
    /// The number of CloseComplete messages.
    pub(super) closes: usize,
}

impl InternalBatch {
    /// Adds `BEGIN ISOLATION LEVEL READ COMMITTED`, which also works on a standby, whatever the
    /// client's default isolation level.
    pub(super) fn begin(&mut self, prepared: &mut PreparedSet) {
        self.execute(
            prepared,
            InternalStatement::Begin,
            "BEGIN ISOLATION LEVEL READ COMMITTED",
            &[],
        );
    }

    pub(super) fn commit(&mut self, prepared: &mut PreparedSet) {
        self.execute(prepared, InternalStatement::Commit, "COMMIT", &[]);
    }

    /// Adds one of the proxy's internal SQL statements to the batch, and returns the index of its
    /// result.
    pub(super) fn execute(
        &mut self,
        prepared: &mut PreparedSet,
        statement: InternalStatement,
        sql: &str,
        parameters: &[&[u8]],
    ) -> usize {
        let (name, bit) = (name(statement as u32), 1 << statement as u32);
        if prepared.usable & bit == 0 || statement == InternalStatement::Once {
            self.close(name.as_bytes());
            self.push(frontend::PARSE, &[name.as_bytes(), b"\0", sql.as_bytes(), b"\0\0\0"]);
            prepared.present |= bit;
            prepared.usable |= bit;
        }
        let count = (parameters.len() as u16).to_be_bytes();
        let mut values = Vec::with_capacity(parameters.iter().map(|value| 4 + value.len()).sum());
        for value in parameters {
            values.extend((value.len() as u32).to_be_bytes());
            values.extend_from_slice(value);
        }
        self.push(frontend::BIND, &[b"\0", name.as_bytes(), b"\0\0\0", &count, &values, b"\0\0"]);
        self.push(frontend::EXECUTE, &[&[0; 5]]);
        self.commands += 1;
        self.commands - 1
    }

    /// Adds a Close message for a prepared statement, which need not exist.
    pub(super) fn close(&mut self, name: &[u8]) {
        self.closes += 1;
        self.push(frontend::CLOSE, &[&[target::STATEMENT], name, b"\0"]);
    }

    /// Adds a Describe message for a prepared statement's parameter types and result columns.
    pub(super) fn describe(&mut self, name: &[u8]) {
        self.push(frontend::DESCRIBE, &[&[target::STATEMENT], name, b"\0"]);
    }

    fn push(&mut self, tag: u8, parts: &[&[u8]]) {
        let length = 4 + parts.iter().map(|part| part.len()).sum::<usize>();
        self.messages.push(tag);
        self.messages.extend((length as u32).to_be_bytes());
        parts.iter().for_each(|part| self.messages.extend_from_slice(part));
    }
}

/// The server's replies to a batch of the proxy's internal statements.
#[derive(Debug, Default)]
pub(super) struct BatchResults {
    /// The result rows of each SQL statement in the batch.
    commands: Vec<Vec<Row>>,
    /// The server's replies to Describe messages. For each, the body of ParameterDescription is
    /// followed by that of RowDescription or NoData.
    pub(super) descriptions: Vec<Vec<u8>>,
    /// The message texts of the notices that the server sent.
    pub(super) notices: Vec<String>,
}

impl BatchResults {
    pub(super) fn rows(&self, command: usize) -> &[Row] {
        self.commands.get(command).map_or(&[], |rows| rows)
    }

    /// A column of a command's first row; `None` for NULL.
    pub(super) fn value(&self, command: usize, column: usize) -> Option<&[u8]> {
        self.rows(command).first()?.get(column)?.as_deref()
    }
}

/// A column of a row; empty for NULL.
pub(super) fn column(row: &Row, index: usize) -> &[u8] {
    row.get(index).and_then(Option::as_deref).unwrap_or_default()
}

/// Failure of a batch of the proxy's internal statements.
#[derive(Debug)]
pub(super) enum Error {
    /// A statement has failed with this ErrorResponse. The connection is idle again.
    Statement(Vec<u8>),
    /// The connection is unusable. [`LoginFailure::ServerError`] has the server's last error.
    Connection(LoginFailure),
}

/// Runs a batch on a connection that has nothing outstanding. Notifications are appended to
/// `for_client`. The caller sets the deadline.
pub(super) async fn run(
    wire: &mut MessageStream,
    backend: &mut BackendState,
    batch: InternalBatch,
    for_client: &mut Vec<u8>,
) -> Result<BatchResults, Error> {
    let (results, error, mut status) = round_trip(wire, backend, batch, for_client).await?;
    let Some(error) = error else { return Ok(results) };
    // ROLLBACK itself can run into the client's statement_timeout.
    for _ in 0..3 {
        backend.internal.invalidate();
        if status == transaction_status::IDLE {
            return Err(Error::Statement(error));
        }
        let mut rollback = InternalBatch::default();
        rollback.execute(&mut backend.internal, InternalStatement::Rollback, "ROLLBACK", &[]);
        status = round_trip(wire, backend, rollback, for_client).await?.2;
    }
    Err(Error::Connection(LoginFailure::TryNextServer(
        "could not roll back the transaction".to_owned(),
    )))
}

async fn round_trip(
    wire: &mut MessageStream,
    backend: &mut BackendState,
    mut batch: InternalBatch,
    for_client: &mut Vec<u8>,
) -> Result<(BatchResults, Option<Vec<u8>>, u8), Error> {
    let lost = |error| Error::Connection(server_lost(error));
    batch.messages.extend_from_slice(&backend.activity);
    batch.messages.extend(message(frontend::SYNC, b""));
    wire.send(&batch.messages).await.map_err(lost)?;
    let (mut results, mut rows, mut error) = (BatchResults::default(), Vec::new(), None);
    loop {
        let (tag, whole) = wire.read_message_limited(REPLY_MAX).await.map_err(lost)?;
        let body = &whole[HEADER_BYTES..];
        match tag {
            backend::READY_FOR_QUERY => {
                return Ok((
                    results,
                    error,
                    body.first().copied().unwrap_or(transaction_status::IDLE),
                ));
            }
            backend::ERROR_RESPONSE
                if matches!(
                    error_field(body, field::SEVERITY_NONLOCALIZED),
                    Some("FATAL" | "PANIC")
                ) =>
            {
                return Err(Error::Connection(LoginFailure::ServerError(whole)));
            }
            backend::ERROR_RESPONSE => error = Some(whole),
            backend::DATA_ROW => {
                rows.push(
                    parse_data_row(body)
                        .into_iter()
                        .map(|value| value.map(<[u8]>::to_vec))
                        .collect(),
                );
            }
            backend::COMMAND_COMPLETE => results.commands.push(std::mem::take(&mut rows)),
            backend::PARAMETER_DESCRIPTION | backend::ROW_DESCRIPTION | backend::NO_DATA => {
                results.descriptions.push(body.to_vec());
            }
            backend::NOTICE_RESPONSE => {
                results.notices.extend(error_field(body, field::MESSAGE).map(str::to_owned))
            }
            backend::NOTIFICATION_RESPONSE => for_client.extend(whole),
            backend::PARAMETER_STATUS => backend.update_parameter(body),
            _ => {}
        }
    }
}
