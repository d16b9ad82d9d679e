//! Checks a client's password in the proxy, which plays the server's part of SCRAM or MD5.

use std::time::Duration;

use quorate_pgwire::error_response::ErrorResponse;
use quorate_pgwire::frames::{HEADER_BYTES, message};
use quorate_pgwire::protocol::{authentication, backend, frontend};

use super::{ClientProof, LoginFailure, stored_password};
use crate::auth::credentials::{Credentials, Secret, SecretScope, Verifier};
use crate::auth::local_catalog::{Password, Unavailable, VISIBLE_LSN, parse_lsn, simple_query};
use crate::auth::md5::Md5Hash;
use crate::auth::scram::{self, ScramKeys, ScramServer, ScramVerifier, ServerFirst};
use crate::frontend::startup::{ReplicationMode, StartupMessage};
use crate::message_stream::MessageStream;
use crate::session::ProxyPort;
use crate::stream::PeerTrust;

/// Maximum wait for the local member to replay a possible password change.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Authenticates a client against its stored password.
pub(crate) async fn verify_password(
    client: &mut MessageStream,
    port: &ProxyPort,
    start: &StartupMessage,
    password: Option<Password>,
    scope: SecretScope,
) -> Result<ClientProof, LoginFailure> {
    let (role, sasl_final, secret) = match password {
        Some(Password { role, verifier: Verifier::Scram(verifier), .. }) => {
            let (last, keys) = serve_scram(client, start, verifier).await?;
            (role, last, Secret::Scram(keys))
        }
        Some(Password { role, verifier: Verifier::Md5(hash), .. })
            if start.admission.accepts_md5() =>
        {
            serve_md5(client, start, &hash).await?;
            (role, Vec::new(), Secret::Md5(hash))
        }
        _ => return Err(refuse_password(client, start, None).await),
    };
    let keys = port.cluster.credentials.register(role, scope, secret.into());
    Ok(ClientProof { sasl_final, ..ClientProof::verified(keys) })
}

/// Confirms that a password which only the local member has checked is also the one on `server`.
pub(super) async fn confirm_password(
    server: &mut MessageStream,
    port: &ProxyPort,
    start: &StartupMessage,
    keys: &Credentials,
) -> Result<(), LoginFailure> {
    let (sql, column) = match start.replication {
        ReplicationMode::Physical => ("IDENTIFY_SYSTEM".to_owned(), 2),
        _ => (format!("SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SELECT {VISIBLE_LSN}"), 0),
    };
    let rows = simple_query(server, &sql).await.map_err(|error| {
        LoginFailure::TryNextServer(format!("could not read the server's LSN: {error}"))
    })?;
    let lsn = rows.into_iter().flatten().nth(column).flatten().and_then(|lsn| parse_lsn(&lsn));
    let (member, lsn) =
        port.cluster.verifiers.as_ref().zip(lsn).ok_or(Unavailable).map_err(unverifiable)?;
    member.await_replay_within(lsn, CATCH_UP_TIMEOUT).await.map_err(unverifiable)?;
    match stored_password(port, start).await.map_err(unverifiable)? {
        Some(password) if password.verifier.accepts(&keys.secret) => Ok(()),
        _ => Err(ErrorResponse::invalid_password(&start.user).into()),
    }
}

/// The SQLSTATE of this error lets the client try its next host.
pub(crate) fn unverifiable(_: Unavailable) -> ErrorResponse {
    let text = "the proxy cannot verify the password: the member on its host is down or lagging";
    ErrorResponse::no_server(text.to_owned())
}

/// Runs a mock SCRAM exchange for a role without a usable password.
pub(super) async fn refuse_password(
    client: &mut MessageStream,
    start: &StartupMessage,
    server: Option<&ServerFirst>,
) -> LoginFailure {
    let outcome = serve_scram(client, start, ScramVerifier::mock(start.names().0, server)).await;
    outcome.err().unwrap_or_else(|| ErrorResponse::invalid_password(&start.user).into())
}

/// Runs the server's side of MD5 authentication with a client.
async fn serve_md5(
    client: &mut MessageStream,
    start: &StartupMessage,
    hash: &Md5Hash,
) -> Result<(), LoginFailure> {
    let mut salt = [0; 4];
    getrandom::fill(&mut salt)
        .map_err(|error| ErrorResponse::no_server(format!("could not generate a salt: {error}")))?;
    let request = [authentication::MD5_PASSWORD.to_be_bytes(), salt].concat();
    client
        .send(&message(backend::AUTHENTICATION, &request))
        .await
        .map_err(|_| LoginFailure::ClientClosed)?;
    match hash.accepts(&salt, &read_auth_response(client).await?) {
        true => Ok(()),
        false => Err(ErrorResponse::invalid_password(&start.user).into()),
    }
}

/// Runs the server's side of SCRAM with a client.
async fn serve_scram(
    client: &mut MessageStream,
    start: &StartupMessage,
    verifier: ScramVerifier,
) -> Result<(Vec<u8>, ScramKeys), LoginFailure> {
    let malformed = |_| ErrorResponse::protocol_violation("malformed SCRAM message");
    let channel_binding = client.stream.end_point().map(<[u8]>::to_vec);
    client
        .send(&scram_offer(channel_binding.is_some()))
        .await
        .map_err(|_| LoginFailure::ClientClosed)?;
    let first = read_auth_response(client).await?;
    let (mechanism, first) = parse_sasl_initial_response(&first);
    if channel_binding.is_some() && mechanism == scram::MECHANISM && first.starts_with('y') {
        return Err(ErrorResponse::channel_binding_downgrade().into());
    }
    let channel_binding = channel_binding.filter(|_| mechanism == scram::MECHANISM_PLUS);
    let (scram_server, request) =
        ScramServer::start(verifier, &first, channel_binding.as_deref()).map_err(malformed)?;
    let request = [&authentication::SASL_CONTINUE.to_be_bytes()[..], request.as_bytes()].concat();
    client
        .send(&message(backend::AUTHENTICATION, &request))
        .await
        .map_err(|_| LoginFailure::ClientClosed)?;
    let proof = read_auth_response(client).await?;
    let Ok((last, keys)) = scram_server.verify_proof(&String::from_utf8_lossy(&proof)) else {
        return Err(ErrorResponse::invalid_password(&start.user).into());
    };
    let last = message(
        backend::AUTHENTICATION,
        &[&authentication::SASL_FINAL.to_be_bytes()[..], last.as_bytes()].concat(),
    );
    Ok((last, keys))
}

/// Parses a SASLInitialResponse into the chosen mechanism and the client-first message (PostgreSQL
/// manual, section 55.7).
pub(super) fn parse_sasl_initial_response(answer: &[u8]) -> (String, String) {
    let mut parts = answer.splitn(2, |b| *b == 0);
    let mut part = || parts.next().unwrap_or_default();
    let (name, first) = (part(), part().get(4..).unwrap_or_default());
    (String::from_utf8_lossy(name).into_owned(), String::from_utf8_lossy(first).into_owned())
}

/// Reads the body of the client's response to an authentication request.
pub(super) async fn read_auth_response(
    client: &mut MessageStream,
) -> Result<Vec<u8>, LoginFailure> {
    let (tag, mut answer) = client.read_message().await.map_err(|_| LoginFailure::ClientClosed)?;
    match tag {
        frontend::PASSWORD => Ok(answer.split_off(HEADER_BYTES)),
        frontend::TERMINATE => Err(LoginFailure::ClientClosed),
        tag => {
            let text = format!("expected password response, got message type {tag}");
            Err(ErrorResponse::protocol_violation(text).into())
        }
    }
}

/// Builds an AuthenticationSASL message that offers SCRAM, and also channel binding if `is_bound`.
pub(super) fn scram_offer(is_bound: bool) -> Vec<u8> {
    let names = match is_bound {
        true => vec![scram::MECHANISM_PLUS, scram::MECHANISM],
        false => vec![scram::MECHANISM],
    };
    let names = names.into_iter().flat_map(|name| [name.as_bytes(), b"\0"]);
    message(
        backend::AUTHENTICATION,
        &[&authentication::SASL.to_be_bytes()[..], &names.collect::<Vec<_>>().concat(), b"\0"]
            .concat(),
    )
}
