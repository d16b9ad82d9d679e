//! Restores a session's state on another major version, which may reject parts of it.
//!
//! | Problem | Effect |
//! |---|---|
//! | a setting, role or channel is rejected | the session is terminated |
//! | a prepared statement is rejected | it is dropped with a warning, and fails when it is used |
//! | a prepared statement has other result types | the session is terminated |
//!
//! A client keeps the result types that it was once told, and would misread rows in binary format.
//! `extract`, for example, returns `float8` in PostgreSQL 13 and `numeric` in 14.

use quorate_pgwire::error_response::{ErrorResponse, error_field};
use quorate_pgwire::frames::{HEADER_BYTES, message};
use quorate_pgwire::protocol::{backend, field, frontend, target};
use quorate_pgwire::sql::split_cstring;

use super::{ResultTypes, SessionSnapshot, query_message};
use crate::auth::login::{LoginFailure, server_lost};
use crate::message_stream::MessageStream;
use crate::session::relay::MAX_RESPONSE_BYTES;

/// Number of requests that are sent before their replies are read. More could fill the socket
/// buffers in both directions.
const PIPELINE_DEPTH: usize = 32;

/// Returns the type OID of each column in the body of a RowDescription.
pub(crate) fn result_types(body: &[u8]) -> ResultTypes {
    let (mut types, mut rest) = (Vec::new(), body.get(2..).unwrap_or_default());
    while let Some((column, after)) = split_cstring(rest).1.split_first_chunk::<18>() {
        types.push(u32::from_be_bytes([column[6], column[7], column[8], column[9]]));
        rest = after;
    }
    types
}

fn describe_and_sync(name: &str) -> Vec<u8> {
    let describe = [&[target::STATEMENT], name.as_bytes(), b"\0"].concat();
    [message(frontend::DESCRIBE, &describe), message(frontend::SYNC, b"")].concat()
}

impl SessionSnapshot {
    /// Checks whether there are statements whose result types the server was not asked for yet.
    pub(crate) fn lacks_result_types(&self) -> bool {
        self.result_types.len() < self.statements.len()
    }

    /// Returns the messages that ask for the statements' result types, and the number of
    /// ReadyForQuery replies to expect.
    pub(crate) fn describe_messages(&self) -> (Vec<u8>, usize) {
        let messages = self.statements.iter().flat_map(|(name, ..)| describe_and_sync(name));
        (messages.collect(), self.statements.len())
    }

    /// Records the replies to [`Self::describe_messages`].
    pub(crate) fn set_result_types(&mut self, types: Vec<Option<ResultTypes>>) {
        self.result_types = types;
    }

    /// Checks that the statements restored on `server` have the result types that the client knows.
    /// DDL can change them without an upgrade.
    pub(crate) async fn verify_result_types(
        &self,
        server: &mut MessageStream,
        for_client: &mut Vec<u8>,
    ) -> Result<(), LoginFailure> {
        let (mut described, mut requests) = (Vec::new(), Vec::new());
        for (name, ..) in &self.statements {
            if let Some(types) = self.described_types.get(name.as_bytes()) {
                described.push((name, types));
                requests.push(describe_and_sync(name));
            }
        }
        let outcomes = run_requests(server, &requests, for_client).await?;
        for ((name, types), outcome) in described.into_iter().zip(outcomes) {
            if outcome.as_ref() != Ok(types) {
                let text = format!(
                    "the session cannot be migrated: the result types of prepared statement \
                     \"{name}\" have changed"
                );
                return Err(ErrorResponse::primary_changed(text).into());
            }
        }
        Ok(())
    }

    /// Restores this state in a new session, and returns it without the statements that the server
    /// has rejected. Messages for the client are appended to `for_client`. The caller sets the
    /// deadline.
    pub(crate) async fn restore_on_new_version(
        &self,
        server: &mut MessageStream,
        for_client: &mut Vec<u8>,
    ) -> Result<Self, LoginFailure> {
        let setup: Vec<_> = self.setup_queries().iter().map(|sql| query_message(sql)).collect();
        if let Some(Err(error)) =
            run_requests(server, &setup, for_client).await?.into_iter().find(Result::is_err)
        {
            return Err(unrestorable(&error).into());
        }
        let mut restored = Self { sql: Vec::new(), statements: Vec::new(), ..self.clone() };
        restored.result_types.clear();

        let prepares: Vec<_> = self.sql.iter().map(|(_, sql)| query_message(sql)).collect();
        for ((name, sql), outcome) in
            self.sql.iter().zip(run_requests(server, &prepares, for_client).await?)
        {
            match outcome {
                Ok(_) => restored.sql.push((name.clone(), sql.clone())),
                Err(error) => for_client.extend(dropped_warning(sql, &error)),
            }
        }

        let request = |statement: &super::ParsedStatement| {
            [super::parse_message(statement), describe_and_sync(&statement.0)].concat()
        };
        let parses: Vec<_> = self.statements.iter().map(request).collect();
        let outcomes = run_requests(server, &parses, for_client).await?;
        for (index, (statement, outcome)) in self.statements.iter().zip(outcomes).enumerate() {
            let (name, sql, _) = statement;
            let problem = match (outcome, self.result_types.get(index).and_then(Option::as_ref)) {
                (Err(error), _) => {
                    for_client.extend(dropped_warning(sql, &error));
                    continue;
                }
                // Without a result, there is nothing to misread.
                (Ok(types), known) if known.map_or(types.is_empty(), |known| *known == types) => {
                    restored.statements.push(statement.clone());
                    continue;
                }
                (Ok(_), Some(_)) => "have changed",
                (Ok(_), None) => "could not be compared",
            };
            let reason = format!("the result types of prepared statement \"{name}\" {problem}");
            return Err(unrestorable(&reason).into());
        }
        Ok(restored)
    }
}

/// Returns the error that terminates a session whose state does not fit the new major version.
pub(crate) fn unrestorable(reason: &str) -> ErrorResponse {
    let message =
        format!("the session cannot continue on the new major version of PostgreSQL: {reason}");
    ErrorResponse { hint: "Reconnect.".to_owned(), ..ErrorResponse::primary_changed(message) }
}

fn dropped_warning(sql: &str, error: &str) -> Vec<u8> {
    let text = format!(
        "a prepared statement was deallocated, because the new major version of PostgreSQL rejects \
         it: {error}"
    );
    let fields = [
        (field::SEVERITY, "WARNING"),
        (field::SEVERITY_NONLOCALIZED, "WARNING"),
        (field::CODE, "01000"),
        (field::MESSAGE, text.as_str()),
        (field::DETAIL, sql),
    ];
    let fields = fields.map(|(field, text)| [&[field], text.as_bytes(), b"\0"].concat());
    message(backend::NOTICE_RESPONSE, &[&fields.concat()[..], b"\0"].concat())
}

/// Runs requests that each end with one ReadyForQuery. Returns their result types, or the messages
/// of their errors.
async fn run_requests(
    server: &mut MessageStream,
    requests: &[Vec<u8>],
    for_client: &mut Vec<u8>,
) -> Result<Vec<Result<ResultTypes, String>>, LoginFailure> {
    let (mut outcomes, mut outcome) = (Vec::new(), Ok(Vec::new()));
    for requests in requests.chunks(PIPELINE_DEPTH) {
        server.send(&requests.concat()).await.map_err(server_lost)?;
        let expected = outcomes.len() + requests.len();
        while outcomes.len() < expected {
            let (tag, reply) =
                server.read_message_limited(MAX_RESPONSE_BYTES).await.map_err(server_lost)?;
            let body = &reply[HEADER_BYTES..];
            match tag {
                backend::READY_FOR_QUERY => {
                    outcomes.push(std::mem::replace(&mut outcome, Ok(Vec::new())));
                }
                backend::ROW_DESCRIPTION => outcome = Ok(result_types(body)),
                backend::ERROR_RESPONSE => {
                    let text = error_field(body, field::MESSAGE).unwrap_or_default().to_owned();
                    if is_transient(error_field(body, field::CODE).unwrap_or_default()) {
                        return Err(LoginFailure::TryNextServer(text));
                    }
                    outcome = Err(text);
                }
                backend::PARAMETER_STATUS
                | backend::NOTICE_RESPONSE
                | backend::NOTIFICATION_RESPONSE => for_client.extend_from_slice(&reply),
                _ => {}
            }
        }
    }
    Ok(outcomes)
}

/// Checks whether an error is a conflict, a lack of resources, a timeout or a shutdown. The same
/// request may then succeed later.
fn is_transient(sqlstate: &str) -> bool {
    sqlstate == "55P03" || ["40", "53", "57"].iter().any(|class| sqlstate.starts_with(class))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_types_are_read_from_a_row_description() {
        let column = |name: &str, oid: u32| {
            [name.as_bytes(), &[0; 7], &oid.to_be_bytes(), &[0xff; 6], &[0; 2]].concat()
        };
        let body = [vec![0, 2], column("a", 701), column("", 1700)].concat();
        assert_eq!(result_types(&body), [701, 1700]);
        assert!(result_types(&[0, 0]).is_empty() && result_types(&[]).is_empty());
    }
}
