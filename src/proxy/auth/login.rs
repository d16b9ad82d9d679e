//! Authentication of a client at the chosen server, up to the first ReadyForQuery.
//!
//! The server decides who may log in, and how. If it requests SCRAM and the user's verifier is
//! known, the proxy authenticates the client with the verifier and logs in on its behalf, which it
//! can repeat at the next primary. Otherwise the proxy relays the exchange between client and
//! server. The server's reported role is checked before the client is told that the login
//! succeeded.

use std::fmt;
use std::time::Duration;

use quorate_pgwire::error_response::{ErrorResponse, error_field};
use quorate_pgwire::frames::{HEADER_BYTES, message};
use quorate_pgwire::protocol::{authentication, backend, field, frontend};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use crate::auth::credentials::{CheckedBy, CredentialRegistry, RoleId};
use crate::auth::hba::{Admission, AuthChallenge, Authenticator};
use crate::auth::local_catalog::{LocalCatalog, QueryError, Unavailable, simple_query};
use crate::auth::scram::{self, ScramClient, ScramKeys, ScramServer, ScramVerifier, ServerFirst};
use crate::backend::server_role::{RoleParameters, detect_role};
use crate::frontend::startup::{CancelKey, ReplicationMode, StartupMessage};
use crate::message_stream::MessageStream;
use crate::stream::PeerTrust;

pub(crate) use crate::auth::login_log::log_refusal;
pub(crate) use crate::backend::server_role::{ServerRole, parse_data_row};

/// Reads the OID of the session's role, under any settings that the client may have chosen and
/// without privileges.
const ROLE_OID_QUERY: &str = "SET LOCAL statement_timeout = 0; SET TRANSACTION ISOLATION LEVEL READ COMMITTED; \
                        SELECT pg_catalog.to_regrole(pg_catalog.quote_ident(session_user))::pg_catalog.oid";
const ROLE_OID_TIMEOUT: Duration = Duration::from_secs(10);

/// Reason why a login produced no session.
#[derive(Debug)]
pub(crate) enum LoginFailure {
    /// The client disconnected.
    ClientClosed,
    /// The login failed because the server is unavailable. The client has received no error, so
    /// another server can be tried.
    TryNextServer(String),
    /// The server rejected the client with this ErrorResponse.
    ServerError(Vec<u8>),
    /// The proxy rejects the client with this error.
    Refused(ErrorResponse),
}

impl fmt::Display for LoginFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ClientClosed => f.write_str("the connection was closed"),
            Self::TryNextServer(reason) => f.write_str(reason),
            Self::ServerError(error) => {
                let text =
                    error.get(HEADER_BYTES..).and_then(|body| error_field(body, field::MESSAGE));
                f.write_str(text.unwrap_or("the server rejected the connection"))
            }
            Self::Refused(refusal) => refusal.fmt(f),
        }
    }
}

impl From<ErrorResponse> for LoginFailure {
    fn from(refusal: ErrorResponse) -> Self {
        Self::Refused(refusal)
    }
}

/// A server connection on which a client's login has succeeded. AuthenticationOk has not been sent
/// to the client yet.
#[derive(Debug)]
pub(crate) struct AuthenticatedBackend {
    pub(crate) server: MessageStream,
    /// The server's cancel key for the session.
    pub(crate) key: Option<CancelKey>,
    /// The final authentication messages for the client, ending with AuthenticationOk.
    pub(crate) auth_ok: Vec<u8>,
    /// The server's startup messages to send to the client after AuthenticationOk, except
    /// BackendKeyData and ReadyForQuery.
    pub(crate) startup_messages: Vec<u8>,
    /// Whether the server reports being a primary or a standby.
    pub(crate) role: ServerRole,
    /// SCRAM keys with which the proxy can log in for the client at another server.
    pub(crate) keys: Option<ScramKeys>,
}

/// Returns the code of an authentication request.
fn auth_request_code(tag: u8, message: &[u8]) -> Option<u32> {
    let code = message.get(HEADER_BYTES..)?.first_chunk::<4>()?;
    (tag == backend::AUTHENTICATION).then(|| u32::from_be_bytes(*code))
}

/// Checks whether an AuthenticationSASL message offers the mechanism `wanted`.
fn offers_mechanism(message: &[u8], wanted: &str) -> bool {
    let mut names = message.get(HEADER_BYTES + 4..).unwrap_or_default().split(|b| *b == 0);
    names.any(|name| name == wanted.as_bytes())
}

/// Builds an AuthenticationSASL message that offers SCRAM, and also channel binding if `is_bound`.
fn scram_offer(is_bound: bool) -> Vec<u8> {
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

/// Checks whether an error means that the server is starting or shutting down, rather than
/// rejecting this client.
fn is_transient(error: &[u8]) -> bool {
    matches!(error_field(error, field::CODE), Some("57P01" | "57P02" | "57P03"))
}

/// The SCRAM keys obtained by authenticating a client, and the final SASL message to send to that
/// client once the server accepts the login.
#[derive(Debug)]
pub(crate) struct ClientProof {
    keys: ScramKeys,
    sasl_final: Vec<u8>,
}

/// Authenticates a client at a server that has received its startup message. Once the client has
/// `proved` its identity, a server failure stays hidden from it and the login can continue at
/// another server.
pub(crate) async fn authenticate_client(
    client: &mut MessageStream,
    mut server: MessageStream,
    start: &StartupMessage,
    verifiers: Option<&LocalCatalog>,
    proved: &mut Option<ClientProof>,
) -> Result<AuthenticatedBackend, LoginFailure> {
    let mut authenticated = match proved {
        Some(ClientProof { keys, sasl_final: last }) => {
            // No server has checked a cleartext password yet, so this one has to ask for it.
            if last.is_empty() && !asks_for_password(&mut server).await? {
                return Err(Admission::unverifiable().into());
            }
            let mut authenticated = reauthenticate(server, start, keys).await?;
            authenticated.auth_ok.splice(..0, last.iter().copied());
            authenticated
        }
        None => {
            let login = ClientLogin { client, start, verifiers, proved, negotiation: Vec::new() };
            login.authenticate(server).await?
        }
    };
    if start.replication != ReplicationMode::No {
        // Only the commit guard uses the keys, for a connection of its own.
        authenticated.keys.take_if(|_| start.replication == ReplicationMode::Physical);
        return Ok(authenticated);
    }
    if let Some(keys) = authenticated.keys.take_if(|keys| keys.role.is_none()) {
        let id =
            RoleId { oid: role_oid(&mut authenticated.server).await?, name: start.user.clone() };
        let unshared = CredentialRegistry::default();
        let registry = verifiers.map_or(&unshared, LocalCatalog::credentials);
        authenticated.keys = Some(registry.register(&id, keys, CheckedBy::Server));
    }
    Ok(authenticated)
}

/// Checks whether a server asks for authentication, that is, answers the startup message with
/// anything but AuthenticationOk. The answer stays unread.
async fn asks_for_password(server: &mut MessageStream) -> Result<bool, LoginFailure> {
    let mut read = Vec::new();
    loop {
        let (tag, received) = server.read_message().await.map_err(server_lost)?;
        read.extend_from_slice(&received);
        if tag != backend::NEGOTIATE_PROTOCOL_VERSION {
            server.unread.splice(..0, read);
            return Ok(auth_request_code(tag, &received) != Some(authentication::OK));
        }
    }
}

/// The authentication of a client at one server.
struct ClientLogin<'a> {
    client: &'a mut MessageStream,
    start: &'a StartupMessage,
    verifiers: Option<&'a LocalCatalog>,
    proved: &'a mut Option<ClientProof>,
    /// The server's NegotiateProtocolVersion. It is held back until the first authentication
    /// request, because another server may have to be tried until then and the client accepts only
    /// one.
    negotiation: Vec<u8>,
}

impl ClientLogin<'_> {
    async fn authenticate(
        mut self,
        mut server: MessageStream,
    ) -> Result<AuthenticatedBackend, LoginFailure> {
        let (code, mut first) = loop {
            let (tag, received) = server.read_message().await.map_err(server_lost)?;
            match (tag, auth_request_code(tag, &received)) {
                (_, Some(code)) => break (code, received),
                (backend::ERROR_RESPONSE, _) => return Err(classify_server_error(received)),
                (backend::NEGOTIATE_PROTOCOL_VERSION, _) => self.negotiation = received,
                _ => {}
            }
        };
        let challenge = match code {
            authentication::OK => AuthChallenge::None,
            authentication::CLEARTEXT_PASSWORD => AuthChallenge::Cleartext,
            authentication::MD5_PASSWORD => AuthChallenge::Md5,
            authentication::SASL if offers_mechanism(&first, scram::MECHANISM) => {
                AuthChallenge::Scram
            }
            _ => AuthChallenge::Other,
        };
        let authenticator = self.start.admission.authenticator(challenge, &server).await?;
        if challenge == AuthChallenge::Scram {
            let verifier = self.verifier(false).await;
            // A relayed exchange cannot be bound to both connections, which an encrypting client
            // takes for an attack. Nor may the mechanisms offered to such a client depend on
            // whether its role exists.
            let intercepts = self.client.stream.is_encrypted()
                && (verifier.is_ok() || offers_mechanism(&first, scram::MECHANISM_PLUS));
            let verifier = verifier.ok().flatten();
            if verifier.is_some() || intercepts {
                return self.intercept_scram(server, &first, verifier).await;
            }
            first = scram_offer(false);
        }
        if !server.stream.is_trusted() {
            return Err(untrusted_server());
        }
        match (challenge, authenticator) {
            (_, Authenticator::Proxy) => self.demand_password(server, first).await,
            (AuthChallenge::None, _) => {
                finish_startup(server, self.start, [self.negotiation, first].concat(), None).await
            }
            _ => self.relay(server, first, challenge).await,
        }
    }

    async fn verifier(&self, refresh: bool) -> Result<Option<ScramVerifier>, Unavailable> {
        // The catalog cannot be queried for a name that is not UTF-8.
        let user = std::str::from_utf8(self.start.names().0).map_err(|_| Unavailable)?;
        let password = self.verifiers.ok_or(Unavailable)?.password(user, refresh).await?;
        Ok(password.map(|password| password.verifier))
    }

    async fn negotiate(&mut self) -> Result<(), LoginFailure> {
        let negotiation = std::mem::take(&mut self.negotiation);
        self.client.send(&negotiation).await.map_err(|_| LoginFailure::ClientClosed)
    }

    /// Verifies the client's password in the proxy. Returns the final SASL message and the client's
    /// SCRAM keys.
    async fn verify(
        &mut self,
        verifier: ScramVerifier,
    ) -> Result<(Vec<u8>, ScramKeys), LoginFailure> {
        self.negotiate().await?;
        let (last, keys) = serve_scram(self.client, self.start, verifier).await?;
        *self.proved = Some(ClientProof { keys: keys.clone(), sasl_final: last.clone() });
        Ok((last, keys))
    }

    /// Authenticates a client in the proxy when its `pg_hba.conf` rule requires a password but
    /// PostgreSQL trusts the proxy.
    async fn demand_password(
        mut self,
        server: MessageStream,
        auth_ok: Vec<u8>,
    ) -> Result<AuthenticatedBackend, LoginFailure> {
        let verifier = self.verifier(true).await.map_err(|_| Admission::unverifiable())?;
        let verifier = verifier.unwrap_or_else(|| ScramVerifier::mock(self.start.names().0, None));
        let (last, keys) = self.verify(verifier).await?;
        finish_startup(server, self.start, [last, auth_ok].concat(), Some(keys)).await
    }

    /// Runs one SCRAM exchange with the server and another with the client.
    async fn intercept_scram(
        mut self,
        mut server: MessageStream,
        offered: &[u8],
        cached: Option<ScramVerifier>,
    ) -> Result<AuthenticatedBackend, LoginFailure> {
        let (scram_client, server_first) = begin_sasl(&mut server, offered).await?;
        let was_cached = cached.is_some();
        // A new password always has a new salt.
        let mut verifier = cached.filter(|verifier| verifier.matches_salt(&server_first));
        if let Some(verifiers) = self.verifiers.filter(|_| was_cached && verifier.is_none()) {
            verifiers.forget(&String::from_utf8_lossy(self.start.names().0));
            verifier =
                self.verifier(true).await.ok().flatten().filter(|v| v.matches_salt(&server_first));
        }
        // The local member may lag, so only the server's salt shows that a role has no password.
        let user = self.start.names().0;
        if verifier.is_none()
            && let Some(verifiers) = self.verifiers
            && verifiers.control_file().await.is_some_and(|file| server_first.is_mock(user, &file))
        {
            verifier = Some(ScramVerifier::mock(user, Some(&server_first)));
        }
        let (last, keys) = match verifier {
            Some(verifier) => self.verify(verifier).await?,
            None if was_cached => {
                let reason = "the local member has not replayed the role's new password yet";
                return Err(LoginFailure::TryNextServer(reason.to_owned()));
            }
            None => (Vec::new(), self.ask_for_password(&server_first).await?),
        };
        finish_sasl(&mut server, scram_client, &keys, &server_first).await?;
        let auth_ok = [last, read_auth_ok(&mut server).await?].concat();
        finish_startup(server, self.start, auth_ok, Some(keys)).await
    }

    /// Asks a TLS client for its cleartext password, and derives SCRAM keys from it.
    async fn ask_for_password(
        &mut self,
        server_first: &ServerFirst,
    ) -> Result<ScramKeys, LoginFailure> {
        self.negotiate().await?;
        let request =
            message(backend::AUTHENTICATION, &authentication::CLEARTEXT_PASSWORD.to_be_bytes());
        self.client.send(&request).await.map_err(|_| LoginFailure::ClientClosed)?;
        let (answer, server_first) = (read_auth_response(self.client).await?, server_first.clone());
        // Key derivation takes milliseconds and would block other sessions.
        let derive = move || {
            ScramKeys::from_password(
                answer.split(|b| *b == 0).next().unwrap_or_default(),
                &server_first,
            )
        };
        let Ok(Ok(keys)) = tokio::task::spawn_blocking(derive).await else {
            let text = "the server's SCRAM iteration count is out of range";
            return Err(ErrorResponse::unsupported(
                text,
                "Set the password with a lower scram_iterations.",
            )
            .into());
        };
        *self.proved = Some(ClientProof { keys: keys.clone(), sasl_final: Vec::new() });
        Ok(keys)
    }

    /// Passes the authentication messages between client and server.
    async fn relay(
        mut self,
        mut server: MessageStream,
        first: Vec<u8>,
        challenge: AuthChallenge,
    ) -> Result<AuthenticatedBackend, LoginFailure> {
        self.negotiate().await?;
        self.client.send(&first).await.map_err(|_| LoginFailure::ClientClosed)?;
        let mut awaits_answer = true;
        loop {
            let received = tokio::select! {
                received = server.read_message() => received,
                answer = read_auth_response(self.client), if awaits_answer => {
                    // If the send fails, the server may already have sent an error that explains
                    // it.
                    let _ = server.send(&message(frontend::PASSWORD, &answer?)).await;
                    awaits_answer = false;
                    continue;
                }
            };
            let (tag, received) = received.map_err(lost_during_login(false))?;
            match auth_request_code(tag, &received) {
                Some(authentication::OK) => {
                    return finish_startup(server, self.start, received, None).await;
                }
                Some(code) => awaits_answer = code != authentication::SASL_FINAL,
                None if tag == backend::ERROR_RESPONSE => {
                    // The proxy refuses wrong passwords of existing roles itself. The two errors
                    // must look alike.
                    let is_masked = challenge == AuthChallenge::Scram
                        && self.verifiers.is_some()
                        && error_field(&received[HEADER_BYTES..], field::CODE) == Some("28P01");
                    return Err(match is_masked {
                        true => ErrorResponse::invalid_password(&self.start.user).into(),
                        false => LoginFailure::ServerError(received),
                    });
                }
                None => {}
            }
            self.client.send(&received).await.map_err(|_| LoginFailure::ClientClosed)?;
        }
    }
}

/// Authenticates a client against its SCRAM verifier. Returns the final SASL message, to be sent
/// once the login succeeds, and the keys with which the proxy logs in for it.
pub(crate) async fn auth_with_verifier(
    client: &mut MessageStream,
    start: &StartupMessage,
    verifier: ScramVerifier,
) -> Result<(Vec<u8>, ScramKeys), LoginFailure> {
    start.admission.check_scram()?;
    serve_scram(client, start, verifier).await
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
fn parse_sasl_initial_response(answer: &[u8]) -> (String, String) {
    let mut parts = answer.splitn(2, |b| *b == 0);
    let mut part = || parts.next().unwrap_or_default();
    let (name, first) = (part(), part().get(4..).unwrap_or_default());
    (String::from_utf8_lossy(name).into_owned(), String::from_utf8_lossy(first).into_owned())
}

/// Reads the body of the client's response to an authentication request.
async fn read_auth_response(client: &mut MessageStream) -> Result<Vec<u8>, LoginFailure> {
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

/// Logs in again for an authenticated client, at a server that has its startup message. Uses the
/// newest keys of the client's role, and refuses if the name now belongs to another role.
pub(crate) async fn reauthenticate(
    mut server: MessageStream,
    start: &StartupMessage,
    keys: &ScramKeys,
) -> Result<AuthenticatedBackend, LoginFailure> {
    let auth_ok = log_in(&mut server, &LoginSecret::Keys(keys.clone())).await?;
    let mut authenticated = finish_startup(server, start, auth_ok, Some(keys.clone())).await?;
    // The keys alone do not show it: a new role may have the same verifier, or the server may trust
    // the proxy.
    if let Some(oid) = keys.role_oid().filter(|_| start.replication == ReplicationMode::No)
        && role_oid(&mut authenticated.server).await? != oid
    {
        return Err(LoginFailure::Refused(ErrorResponse {
            code: "28000",
            message: format!("role \"{}\" was replaced by another role of that name", start.user),
            hint: "Reconnect to log in as the new role.".to_owned(),
        }));
    }
    Ok(authenticated)
}

/// The OID of the role that a new server connection is logged in as.
async fn role_oid(server: &mut MessageStream) -> Result<u32, LoginFailure> {
    let ask = async {
        let mut result = simple_query(server, ROLE_OID_QUERY).await;
        // The client's statement_timeout applies until the first statement has run.
        for _ in 0..3 {
            if matches!(result, Err(QueryError::Rejected(_))) {
                result = simple_query(server, ROLE_OID_QUERY).await;
            }
        }
        result
    };
    let failed = |reason: &str| {
        LoginFailure::TryNextServer(format!("could not read the role's OID: {reason}"))
    };
    let rows = timeout(ROLE_OID_TIMEOUT, ask).await.map_err(|_| failed("timed out"))?;
    let rows = rows.map_err(|error| failed(&error.to_string()))?;
    let oid = rows.first().and_then(|row| std::str::from_utf8(row.first()?.as_deref()?).ok());
    oid.and_then(|oid| oid.parse().ok()).ok_or_else(|| failed("the role was dropped"))
}

/// Credentials with which the proxy logs in.
pub(crate) enum LoginSecret {
    /// SCRAM keys obtained by authenticating a client.
    Keys(ScramKeys),
    /// The proxy's own password.
    Password(String),
}

/// Maps a lost server connection to a failure that allows trying another server.
pub(crate) fn server_lost(error: std::io::Error) -> LoginFailure {
    LoginFailure::TryNextServer(format!("connection lost: {error}"))
}

/// Returns the failure for a server whose identity cannot be verified.
fn untrusted_server() -> LoginFailure {
    let text = "the server's certificate is not signed by the control plane's CA, and channel binding \
         is not possible";
    LoginFailure::TryNextServer(text.to_owned())
}

fn unsupported_auth() -> LoginFailure {
    LoginFailure::TryNextServer(
        "the server requested an authentication method other than SCRAM-SHA-256".to_owned(),
    )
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
        _ => return Err(unsupported_auth()),
    };
    let keys = match secret {
        LoginSecret::Keys(keys) => keys.newest_for(&server_first),
        LoginSecret::Password(password) => {
            ScramKeys::from_password(password.as_bytes(), &server_first)
                .map_err(|_| unsupported_auth())?
        }
    };
    finish_sasl(server, scram_client, &keys, &server_first).await?;
    read_auth_ok(server).await
}

/// Classifies a server's ErrorResponse during login. Transient errors allow trying another server.
fn classify_server_error(error: Vec<u8>) -> LoginFailure {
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

async fn read_auth_ok<S>(server: &mut MessageStream<S>) -> Result<Vec<u8>, LoginFailure>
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
async fn begin_sasl<S>(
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
async fn finish_sasl<S>(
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
fn lost_during_login(has_proved: bool) -> impl Fn(std::io::Error) -> LoginFailure {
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
async fn finish_startup(
    mut server: MessageStream,
    start: &StartupMessage,
    auth_ok: Vec<u8>,
    keys: Option<ScramKeys>,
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
    Ok(AuthenticatedBackend { server, key, auth_ok, startup_messages, role, keys })
}
