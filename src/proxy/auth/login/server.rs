//! Logs in at a server, with a client's credentials or the proxy's own password.

use quorate_pgwire::error_response::{ErrorResponse, error_field};
use quorate_pgwire::frames::{HEADER_BYTES, message};
use quorate_pgwire::protocol::{authentication, backend, field, frontend};
use tokio::io::{AsyncRead, AsyncWrite};

use super::identity::{LoginIdentity, unidentified};
use super::{
    AuthenticatedBackend, FileValuesCache, LoginFailure, auth_request_code, offers_mechanism,
};
use crate::auth::credentials::Credentials;
use crate::auth::scram::{self, ScramClient, ScramKeys, ServerFirst};
use crate::backend::server_role::{RoleParameters, ServerRole, detect_role};
use crate::frontend::startup::{CancelKey, ReplicationMode, StartupMessage};
use crate::message_stream::MessageStream;
use crate::stream::PeerTrust;

/// Logs in again for an authenticated client, at a server that has its startup message. Uses the
/// newest keys of the client's role, and refuses if the name now belongs to another role.
pub(crate) async fn reauthenticate(
    mut server: MessageStream,
    start: &StartupMessage,
    keys: &Credentials,
    cache: &FileValuesCache,
) -> Result<AuthenticatedBackend, LoginFailure> {
    let auth_ok = log_in(&mut server, &LoginSecret::Keys(keys.clone())).await?;
    let mut authenticated = finish_startup(server, start, auth_ok, Some(keys.clone())).await?;
    let Some(oid) = keys.role_oid().filter(|_| start.replication == ReplicationMode::No) else {
        return Ok(authenticated);
    };
    // The keys alone do not show it: a new role may have the same verifier, or the server may trust
    // the proxy.
    authenticated.identity = LoginIdentity::query(&mut authenticated.server, start, cache).await?;
    if authenticated.identity.as_ref().ok_or_else(|| unidentified("the query failed"))?.role != oid
    {
        return Err(LoginFailure::Refused(ErrorResponse {
            code: "28000",
            message: format!("role \"{}\" was replaced by another role of that name", start.user),
            hint: "Reconnect to log in as the new role.".to_owned(),
        }));
    }
    Ok(authenticated)
}

/// Credentials with which the proxy logs in.
pub(crate) enum LoginSecret {
    /// Credentials obtained by authenticating a client.
    Keys(Credentials),
    /// The proxy's own password.
    Password(String),
}

/// Maps a lost server connection to a failure that allows trying another server.
pub(crate) fn server_lost(error: std::io::Error) -> LoginFailure {
    LoginFailure::TryNextServer(format!("connection lost: {error}"))
}

/// Returns the failure for a server whose identity cannot be verified.
pub(super) fn untrusted_server() -> LoginFailure {
    let text = "the server's certificate is not signed by the control plane's CA, and channel binding \
         is not possible";
    LoginFailure::TryNextServer(text.to_owned())
}

fn unsupported_auth() -> LoginFailure {
    LoginFailure::TryNextServer(
        "the server requested an authentication method that the proxy cannot use".to_owned(),
    )
}

pub(super) fn no_password() -> LoginFailure {
    LoginFailure::Refused(ErrorResponse {
        code: "28P01",
        message: "the proxy has no valid password of the kind that the server requests".to_owned(),
        hint: "Reconnect, and check the pg_hba.conf rule for the proxy's address.".to_owned(),
    })
}

/// Answers a request for an MD5 or cleartext password. Returns the server's AuthenticationOk.
pub(super) async fn send_password<S>(
    server: &mut MessageStream<S>,
    response: &[u8],
) -> Result<Vec<u8>, LoginFailure>
where
    S: AsyncRead + AsyncWrite + PeerTrust + Unpin,
{
    if !server.stream.is_trusted() {
        return Err(untrusted_server());
    }
    server.send(&message(frontend::PASSWORD, response)).await.map_err(server_lost)?;
    read_auth_ok(server).await
}

/// Logs in at a server that has received the startup message. Returns its AuthenticationOk.
pub(crate) async fn log_in<S>(
    server: &mut MessageStream<S>,
    secret: &LoginSecret,
) -> Result<Vec<u8>, LoginFailure>
where
    S: AsyncRead + AsyncWrite + PeerTrust + Unpin,
{
    let (scram_client, server_first) = match read_auth_request(server).await? {
        // The server trusts this user.
        (authentication::OK, auth_ok) if server.stream.is_trusted() => return Ok(auth_ok),
        (authentication::OK, _) => return Err(untrusted_server()),
        (authentication::SASL, offered) if offers_mechanism(&offered, scram::MECHANISM) => {
            begin_sasl(server, &offered).await?
        }
        (authentication::MD5_PASSWORD, request) => {
            let LoginSecret::Keys(keys) = secret else { return Err(unsupported_auth()) };
            let hash = keys.md5_hash().ok_or_else(no_password)?;
            return send_password(server, &hash.response(&request[HEADER_BYTES + 4..])).await;
        }
        (authentication::CLEARTEXT_PASSWORD, _) => {
            let LoginSecret::Keys(keys) = secret else { return Err(unsupported_auth()) };
            let address = server.stream.peer_address();
            let password = keys.cleartext_password().ok_or_else(no_password)?;
            let outcome =
                password.attempt(address, send_password(server, &password.response)).await;
            keys.publish_cleartext_outcome();
            return outcome.ok_or_else(no_password)?;
        }
        _ => return Err(unsupported_auth()),
    };
    let keys = match secret {
        LoginSecret::Keys(keys) => keys.scram_keys(&server_first).ok_or_else(no_password)?,
        LoginSecret::Password(password) => derive_keys(password.clone().into(), &server_first)
            .await
            .ok_or_else(unsupported_auth)?,
    };
    finish_sasl(server, scram_client, &keys, &server_first).await?;
    read_auth_ok(server).await
}

/// Logs in with the proxy's own password at a server on another host. Without channel binding, the
/// session could be read or taken over on the network, and it reads the verifiers of all roles.
pub(crate) async fn log_in_with_channel_binding(
    server: &mut MessageStream,
    password: String,
) -> Result<(), LoginFailure> {
    // An impostor could guess the password from the proof.
    if !server.stream.is_trusted() {
        return Err(untrusted_server());
    }
    let (code, offered) = read_auth_request(server).await?;
    if code != authentication::SASL
        || !offers_mechanism(&offered, scram::MECHANISM_PLUS)
        || server.stream.end_point().is_none()
    {
        return Err(LoginFailure::Refused(ErrorResponse {
            code: "28000",
            message: "the superuser's login does not use SCRAM over TLS".to_owned(),
            hint: "Check the pg_hba.conf rule for the proxy's address.".to_owned(),
        }));
    }
    let (scram_client, server_first) = begin_sasl(server, &offered).await?;
    let keys = derive_keys(password.into(), &server_first).await.ok_or_else(unsupported_auth)?;
    finish_sasl(server, scram_client, &keys, &server_first).await?;
    read_auth_ok(server).await.map(drop)
}

/// Derives SCRAM keys on another thread, because it takes milliseconds.
pub(super) async fn derive_keys(
    password: Vec<u8>,
    server_first: &ServerFirst,
) -> Option<ScramKeys> {
    let server_first = server_first.clone();
    let derive = move || ScramKeys::from_password(&password, &server_first);
    tokio::task::spawn_blocking(derive).await.ok()?.ok()
}

/// Classifies a server's ErrorResponse during login. Transient errors allow trying another server.
pub(super) fn classify_server_error(error: Vec<u8>) -> LoginFailure {
    match is_transient(&error[HEADER_BYTES..]) {
        true => LoginFailure::TryNextServer(LoginFailure::ServerError(error).to_string()),
        false => LoginFailure::ServerError(error),
    }
}

/// Reads the next authentication request. Returns its code and the whole message.
async fn read_auth_request<S>(server: &mut MessageStream<S>) -> Result<(u32, Vec<u8>), LoginFailure>
where
    S: AsyncRead + AsyncWrite + PeerTrust + Unpin,
{
    loop {
        let (tag, received) = server.read_message().await.map_err(server_lost)?;
        match auth_request_code(tag, &received) {
            Some(code) => return Ok((code, received)),
            None if tag == backend::ERROR_RESPONSE => return Err(classify_server_error(received)),
            None => {}
        }
    }
}

pub(super) async fn read_auth_ok<S>(server: &mut MessageStream<S>) -> Result<Vec<u8>, LoginFailure>
where
    S: AsyncRead + AsyncWrite + PeerTrust + Unpin,
{
    match read_auth_request(server).await? {
        (authentication::OK, auth_ok) => Ok(auth_ok),
        _ => Err(unsupported_auth()),
    }
}

/// Exchanges the client-first and server-first SCRAM messages after the server's offer. Uses
/// channel binding if possible.
pub(super) async fn begin_sasl<S>(
    server: &mut MessageStream<S>,
    offered: &[u8],
) -> Result<(ScramClient, ServerFirst), LoginFailure>
where
    S: AsyncRead + AsyncWrite + PeerTrust + Unpin,
{
    let channel_binding =
        server.stream.end_point().filter(|_| offers_mechanism(offered, scram::MECHANISM_PLUS));
    if channel_binding.is_none() && !server.stream.is_trusted() {
        return Err(untrusted_server());
    }
    let name = if channel_binding.is_some() { scram::MECHANISM_PLUS } else { scram::MECHANISM };
    let (scram_client, first) =
        ScramClient::start(channel_binding).map_err(|_| unsupported_auth())?;
    let length = (first.len() as u32).to_be_bytes();
    let first = [name.as_bytes(), b"\0", &length, first.as_bytes()].concat();
    server.send(&message(frontend::PASSWORD, &first)).await.map_err(server_lost)?;
    let (authentication::SASL_CONTINUE, server_first) = read_auth_request(server).await? else {
        return Err(unsupported_auth());
    };
    let server_first = scram_client
        .parse_server_first(&String::from_utf8_lossy(&server_first[HEADER_BYTES + 4..]))
        .map_err(|_| unsupported_auth())?;
    Ok((scram_client, server_first))
}

/// Sends the client proof for `keys` and verifies the server's signature.
pub(super) async fn finish_sasl<S>(
    server: &mut MessageStream<S>,
    scram_client: ScramClient,
    keys: &ScramKeys,
    server_first: &ServerFirst,
) -> Result<(), LoginFailure>
where
    S: AsyncRead + AsyncWrite + PeerTrust + Unpin,
{
    let (server_signature, proof) = scram_client.prove(keys, server_first);
    server.send(&message(frontend::PASSWORD, proof.as_bytes())).await.map_err(server_lost)?;
    match read_auth_request(server).await? {
        (authentication::SASL_FINAL, last)
            if server_signature.matches(&String::from_utf8_lossy(&last[HEADER_BYTES + 4..])) =>
        {
            Ok(())
        }
        _ => Err(LoginFailure::TryNextServer(
            "the server did not prove that it knows the user's password".to_owned(),
        )),
    }
}

/// Returns a closure that converts the I/O error of a lost server connection into a login failure.
pub(super) fn lost_during_login(has_proved: bool) -> impl Fn(std::io::Error) -> LoginFailure {
    move |error| {
        let reason = format!("connection lost during authentication: {error}");
        // A client that the server authenticated directly would have to start over.
        if has_proved {
            LoginFailure::TryNextServer(reason)
        } else {
            ErrorResponse::no_server(reason).into()
        }
    }
}

/// Reads the server's startup messages up to ReadyForQuery, and determines its role. `auth_ok`
/// contains the AuthenticationOk.
pub(super) async fn finish_startup(
    mut server: MessageStream,
    start: &StartupMessage,
    auth_ok: Vec<u8>,
    keys: Option<Credentials>,
) -> Result<AuthenticatedBackend, LoginFailure> {
    let lost = lost_during_login(keys.is_some());
    let (mut startup_messages, mut key, mut reported) =
        (Vec::new(), None, RoleParameters::default());
    loop {
        let (tag, message) = server.read_message().await.map_err(&lost)?;
        match tag {
            backend::READY_FOR_QUERY => break,
            backend::ERROR_RESPONSE if keys.is_some() => {
                return Err(classify_server_error(message));
            }
            backend::ERROR_RESPONSE => return Err(LoginFailure::ServerError(message)),
            backend::BACKEND_KEY_DATA => key = CancelKey::parse(&message[HEADER_BYTES..]),
            _ => {
                reported.observe(tag, &message[HEADER_BYTES..]);
                startup_messages.extend(message);
            }
        }
    }
    let mut role = reported.role(start.reads_only);
    if role == ServerRole::Unknown && start.replication != ReplicationMode::Physical {
        role = match detect_role(&mut server, &mut startup_messages, &lost).await {
            // The server may be shutting down.
            Err(LoginFailure::ServerError(error)) if keys.is_some() => {
                return Err(classify_server_error(error));
            }
            detected => detected?,
        };
    }
    Ok(AuthenticatedBackend {
        server,
        key,
        auth_ok,
        startup_messages,
        role,
        keys,
        timeline: None,
        identity: None,
    })
}

/// Checks whether an error means that the server is starting or shutting down, rather than
/// rejecting this client.
fn is_transient(error: &[u8]) -> bool {
    matches!(error_field(error, field::CODE), Some("57P01" | "57P02" | "57P03"))
}
