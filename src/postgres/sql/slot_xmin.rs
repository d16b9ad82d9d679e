//! Clears the `xmin` of an inactive physical replication slot, using a minimal replication
//! connection.
//!
//! A physical slot keeps the `xmin` from its standby's last feedback (PostgreSQL manual, section
//! 27.2.6), even while the standby is down, which retains dead rows on the whole cluster. No SQL
//! function clears it, and copying the slot copies it (measured on 15). Only a hot standby feedback
//! message without an `xmin` does (manual, section 55.4), so we send one on the standby's behalf.
//! The slot keeps its WAL, and an interruption needs no cleanup.

use std::time::Duration;

use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use quorate_pgwire::protocol::{authentication, backend, field, frontend, replication};
use quorate_pgwire::quote;
use quorate_types::Lsn;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::auth::credentials::Login;
use crate::process::sockets::socket_path;
use crate::sql::connection::{Error, LocalTarget};
use crate::sql::session::SqlSession;

/// `application_name` of the replication connection that clears a slot's `xmin`. It is not a valid
/// member name.
const APPLICATION_NAME: &str = "quorate release";
/// Version 3.0 of the PostgreSQL wire protocol.
const PROTOCOL_VERSION: u32 = 196_608;
/// Maximum size of a server message. Only small ones, such as errors, are expected.
const MESSAGE_BYTES_MAX: u32 = 1 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Briefly acquires an inactive physical slot as `login` and clears its `xmin`. Polls the slot
/// through `session`, and returns once it has no `xmin` and is inactive again. Works on primaries
/// and standbys.
///
/// # Errors
/// The slot is active, for example because its standby has just reconnected, or the server rejects
/// the request.
pub async fn release_xmin(
    session: &mut SqlSession,
    login: &Login,
    slot: &str,
    timeout: Duration,
) -> Result<(), Error> {
    let target = session.target().clone();
    let work = async {
        let mut connection = ReplicationConnection::open(&target, login).await?;
        // Start at the end of WAL. Little will be sent, so the stream need not be read.
        let end = "SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
                   ELSE pg_current_wal_flush_lsn() END AS lsn";
        let from = session.row(end).await?.lsn("lsn")?;
        connection.start_replication(slot, from).await?;
        connection.send_empty_feedback().await?;
        let holds = "xmin IS NOT NULL OR catalog_xmin IS NOT NULL";
        await_slot(session, slot, holds).await?;
        drop(connection);
        await_slot(session, slot, "active_pid IS NOT NULL").await
    };
    match tokio::time::timeout(timeout, work).await {
        Ok(done) => done,
        Err(_) => {
            // The timeout may have interrupted a statement.
            session.close();
            Err(Error::Timeout(timeout))
        }
    }
}

/// Tests whether a standby could open a replication connection with this login.
pub async fn test_replication_login(
    target: &LocalTarget,
    login: &Login,
    timeout: Duration,
) -> Result<(), Error> {
    match tokio::time::timeout(timeout, ReplicationConnection::open(target, login)).await {
        Ok(opened) => opened.map(drop),
        Err(_) => Err(Error::Timeout(timeout)),
    }
}

/// Waits until the slot no longer matches `condition`.
async fn await_slot(session: &mut SqlSession, slot: &str, condition: &str) -> Result<(), Error> {
    let sql = format!(
        "SELECT EXISTS (SELECT FROM pg_get_replication_slots() \
         WHERE slot_name = {} AND ({condition})) AS yes",
        quote::literal(slot)
    );
    while session.row(&sql).await?.flag("yes")? {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// A replication connection over the Unix socket.
struct ReplicationConnection {
    stream: UnixStream,
}

fn connection_lost(error: std::io::Error) -> Error {
    Error::ConnectionLost(error.to_string())
}

fn protocol_error() -> Error {
    Error::ConnectionLost("unexpected protocol message from PostgreSQL".to_owned())
}

impl ReplicationConnection {
    async fn open(target: &LocalTarget, login: &Login) -> Result<Self, Error> {
        let path = socket_path(&target.socket_dir, target.port);
        let stream = quorate_host::fs::connect_stream(&path).map_err(connection_lost)?;
        let mut connection = Self { stream };
        let mut body = PROTOCOL_VERSION.to_be_bytes().to_vec();
        for text in ["user", login.user(), "replication", "true"] {
            push_cstring(&mut body, text);
        }
        for text in ["application_name", APPLICATION_NAME, ""] {
            push_cstring(&mut body, text);
        }
        connection.send(None, &body).await?;
        connection.authenticate(login).await?;
        Ok(connection)
    }

    /// Authenticates with SCRAM, the only method that our rules allow (manual, section 55.3.1).
    async fn authenticate(&mut self, login: &Login) -> Result<(), Error> {
        let password = login.password().reveal().as_bytes();
        let mut scram = ScramSha256::new(password, ChannelBinding::unsupported());
        loop {
            let (kind, body) = self.receive().await?;
            match kind {
                backend::READY_FOR_QUERY => return Ok(()),
                backend::AUTHENTICATION => {}
                // ParameterStatus, BackendKeyData or NoticeResponse.
                _ => continue,
            }
            let (code, data) = body.split_first_chunk::<4>().ok_or_else(protocol_error)?;
            match u32::from_be_bytes(*code) {
                authentication::OK => {}
                authentication::SASL => {
                    let mut response = Vec::new();
                    push_cstring(&mut response, SCRAM_SHA_256);
                    let first = scram.message();
                    response.extend_from_slice(&encode_length(first.len())?);
                    response.extend_from_slice(first);
                    self.send(Some(frontend::PASSWORD), &response).await?;
                }
                authentication::SASL_CONTINUE => {
                    scram.update(data).map_err(connection_lost)?;
                    let response = scram.message().to_vec();
                    self.send(Some(frontend::PASSWORD), &response).await?;
                }
                authentication::SASL_FINAL => scram.finish(data).map_err(connection_lost)?,
                other => {
                    return Err(Error::ConnectionLost(format!(
                        "the server requested unsupported authentication method {other}"
                    )));
                }
            }
        }
    }

    /// Acquires a physical replication slot and starts streaming WAL from it.
    async fn start_replication(&mut self, slot: &str, from: Lsn) -> Result<(), Error> {
        let mut body = Vec::new();
        // Up to PostgreSQL 14, a standby streams only after IDENTIFY_SYSTEM.
        push_cstring(&mut body, "IDENTIFY_SYSTEM");
        self.send(Some(frontend::QUERY), &body).await?;
        while self.receive().await?.0 != backend::READY_FOR_QUERY {}
        body.clear();
        // Slot names contain only lowercase letters, digits and underscores.
        push_cstring(&mut body, &format!("START_REPLICATION SLOT {slot} PHYSICAL {from}"));
        self.send(Some(frontend::QUERY), &body).await?;
        loop {
            match self.receive().await?.0 {
                backend::COPY_BOTH_RESPONSE => return Ok(()),
                backend::NOTICE_RESPONSE | backend::PARAMETER_STATUS => {}
                _ => return Err(protocol_error()),
            }
        }
    }

    /// Sends hot standby feedback without an `xmin`. The message reports no LSN.
    async fn send_empty_feedback(&mut self) -> Result<(), Error> {
        let mut body = vec![replication::HOT_STANDBY_FEEDBACK];
        // The time of sending, then xmin and catalog_xmin, each with an epoch.
        body.extend_from_slice(&[0; 8 + 4 * 4]);
        self.send(Some(frontend::COPY_DATA), &body).await
    }

    async fn send(&mut self, kind: Option<u8>, body: &[u8]) -> Result<(), Error> {
        let mut message: Vec<u8> = kind.into_iter().collect();
        message.extend_from_slice(&encode_length(body.len().saturating_add(4))?);
        message.extend_from_slice(body);
        self.stream.write_all(&message).await.map_err(connection_lost)
    }

    /// Reads the next message and returns its type and body. An ErrorResponse becomes an error.
    async fn receive(&mut self) -> Result<(u8, Vec<u8>), Error> {
        let kind = self.stream.read_u8().await.map_err(connection_lost)?;
        let length = self.stream.read_u32().await.map_err(connection_lost)?;
        let length = length.checked_sub(4).filter(|n| *n <= MESSAGE_BYTES_MAX);
        let mut body = vec![0; length.ok_or_else(protocol_error)? as usize];
        self.stream.read_exact(&mut body).await.map_err(connection_lost)?;
        if kind == backend::ERROR_RESPONSE { Err(server_error(&body)) } else { Ok((kind, body)) }
    }
}

fn push_cstring(body: &mut Vec<u8>, text: &str) {
    body.extend_from_slice(text.as_bytes());
    body.push(0);
}

fn encode_length(bytes: usize) -> Result<[u8; 4], Error> {
    i32::try_from(bytes).map(i32::to_be_bytes).map_err(|_| protocol_error())
}

/// Parses an ErrorResponse (manual, section 55.8).
fn server_error(body: &[u8]) -> Error {
    let value = |wanted: u8| {
        let mut fields = body.split(|b| *b == 0).filter_map(|f| f.split_first());
        let found = fields.find(|(kind, _)| **kind == wanted).map(|(_, text)| text);
        String::from_utf8_lossy(found.unwrap_or_default()).into_owned()
    };
    Error::Server { code: value(field::CODE), message: value(field::MESSAGE) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_error_response() {
        let body = b"SERROR\0C55006\0Mreplication slot \"x\" is active\0\0";
        let Error::Server { code, message } = server_error(body) else {
            panic!("expected a server error")
        };
        assert_eq!(
            (code.as_str(), message.as_str()),
            ("55006", "replication slot \"x\" is active")
        );
        assert!(matches!(server_error(b""), Error::Server { .. }));
        assert!(matches!(server_error(b"\0\0\xff\0"), Error::Server { .. }));
    }
}
