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
use quorate_pgwire::frames::{HEADER_BYTES, message, statement_message};
use quorate_pgwire::protocol::{backend, field, frontend};
use quorate_pgwire::sql::split_cstring;

use super::{ResultTypes, SessionSnapshot, parse_message, query_message};
use crate::auth::login::{LoginFailure, server_lost};
use crate::message_stream::MessageStream;
use crate::session::described_types::DescribedResults;
use crate::session::outdated_statement::{is_replacement, replacement};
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

pub(crate) fn describe_and_sync(name: &str) -> Vec<u8> {
    [statement_message(frontend::DESCRIBE, name.as_bytes()), message(frontend::SYNC, b"")].concat()
}

/// Returns why a client that has the `known` result types of a statement could misread its rows.
fn mismatch(
    name: &str,
    known: Option<&ResultTypes>,
    found: Option<&ResultTypes>,
) -> Option<String> {
    let problem = match (known, found) {
        // Without a result, there is nothing to misread. A FETCH has none while its cursor does not
        // exist, and an EXECUTE has none while its statement does not.
        (_, Some(found)) if found.is_empty() => return None,
        (Some(_), _) if known == found => return None,
        (Some(_), _) => "have changed",
        (None, _) => "could not be compared",
    };
    Some(format!("the result types of prepared statement \"{name}\" {problem}"))
}

impl SessionSnapshot {
    /// Checks that the statements restored on `server` have the result types that the client knows.
    /// DDL can change them without an upgrade. Such a statement is [replaced](replacement) if
    /// possible.
    pub(in crate::session) async fn verify_result_types(
        &self,
        results: &DescribedResults,
        server: &mut MessageStream,
        for_client: &mut Vec<u8>,
    ) -> Result<(), LoginFailure> {
        let refuse = |reason: String| {
            let text = format!("the session cannot be migrated: {reason}");
            Err(ErrorResponse::primary_changed(text).into())
        };
        let parsed = self.statements.iter().filter(|(_, sql, _)| !is_replacement(sql));
        let described: Vec<_> = parsed
            .map(|statement| (&statement.0, Some(statement)))
            .chain(self.sql.iter().map(|(name, _)| (name, None)))
            .filter_map(|(name, parsed)| Some((name, parsed, results.get(name.as_bytes())?)))
            .collect();
        let requests: Vec<_> = described.iter().map(|(name, ..)| describe_and_sync(name)).collect();
        let outcomes = run_requests(server, &requests, for_client).await?;
        let (mut reasons, mut replacements) = (Vec::new(), Vec::new());
        for ((name, parsed, known), outcome) in described.into_iter().zip(outcomes) {
            let Some(reason) = mismatch(name, known.as_ref(), outcome.as_ref().ok()) else {
                continue;
            };
            // A statement that may still be valid must not fail at every use.
            let (Some((_, sql, types)), Some(_)) = (parsed, known) else { return refuse(reason) };
            let close = statement_message(frontend::CLOSE, name.as_bytes());
            let parse = parse_message(&(name.clone(), replacement(sql), types.clone()));
            replacements.push([close, parse, message(frontend::SYNC, b"")].concat());
            reasons.push(reason);
        }
        let outcomes = run_requests(server, &replacements, for_client).await?;
        let failed = reasons.into_iter().zip(outcomes).find(|(_, outcome)| outcome.is_err());
        failed.map_or(Ok(()), |(reason, _)| refuse(reason))
    }

    /// Restores this state in a new session, and returns it without the statements that the server
    /// has rejected. Messages for the client are appended to `for_client`. The caller sets the
    /// deadline.
    pub(in crate::session) async fn restore_on_new_version(
        &self,
        results: &DescribedResults,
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

        let prepares: Vec<_> = self.sql.iter().map(|(_, sql)| query_message(sql)).collect();
        for ((name, sql), outcome) in
            self.sql.iter().zip(run_requests(server, &prepares, for_client).await?)
        {
            match outcome {
                Ok(_) => restored.sql.push((name.clone(), sql.clone())),
                Err(error) => for_client.extend(dropped_warning(sql, &error)),
            }
        }
        restored.verify_result_types(results, server, for_client).await?;

        let request = |statement: &super::ParsedStatement| {
            [parse_message(statement), describe_and_sync(&statement.0)].concat()
        };
        let parses: Vec<_> = self.statements.iter().map(request).collect();
        let outcomes = run_requests(server, &parses, for_client).await?;
        for (statement, outcome) in self.statements.iter().zip(outcomes) {
            let (name, sql, _) = statement;
            let known = results.get(name.as_bytes()).and_then(Option::as_ref);
            match outcome.map(|found| mismatch(name, known, Some(&found))) {
                Ok(None) => restored.statements.push(statement.clone()),
                Ok(Some(reason)) => return Err(unrestorable(&reason).into()),
                Err(error) => for_client.extend(dropped_warning(sql, &error)),
            }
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

    #[test]
    fn a_statement_that_has_lost_its_result_is_no_mismatch() {
        let (int4, text, none) = (vec![23], vec![25], Vec::new());
        assert_eq!(mismatch("fetch", Some(&int4), Some(&none)), None);
        for found in [Some(&text), None] {
            assert!(mismatch("select", Some(&int4), found).is_some());
        }
        assert!(mismatch("call", Some(&none), Some(&int4)).is_some());
    }
}
