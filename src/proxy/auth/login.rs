//! Authentication of a client at the chosen server, up to the first ReadyForQuery.
//!
//! The server decides who may log in, and how. If it requests SCRAM and the user's verifier is
//! known, the proxy authenticates the client with the verifier and logs in on its behalf, which it
//! can repeat at the next primary. Otherwise the proxy relays the exchange between client and
//! server, and keeps the MD5 hash or the cleartext password if it can. The server's reported role is
//! checked before the client is told that the login succeeded.

use std::fmt;
use std::time::Duration;

use quorate_pgwire::error_response::{ErrorResponse, error_field};
use quorate_pgwire::frames::{HEADER_BYTES, message};
use quorate_pgwire::protocol::{authentication, backend, field, frontend};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use crate::auth::cleartext::CleartextPassword;
use crate::auth::credentials::{Credentials, RoleId, Secret, SecretScope, Verifier};
use crate::auth::delegation;
use crate::auth::hba::{Admission, AuthChallenge, Authenticator, ProxyRule};
use crate::auth::local_catalog::{LocalCatalog, Password, QueryError, Unavailable, simple_query};
use crate::auth::md5::Md5Hash;
use crate::auth::scram::{self, ScramClient, ScramKeys, ScramServer, ScramVerifier, ServerFirst};
use crate::backend::server_role::{RoleParameters, detect_role};
use crate::frontend::startup::{CancelKey, ReplicationMode, StartupMessage};
use crate::message_stream::MessageStream;
use crate::session::ProxyPort;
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

impl LoginFailure {
    /// Whether the credentials were refused (SQLSTATE class 28), so that a retry is pointless.
    pub(crate) fn is_unauthorized(&self) -> bool {
        let code = match self {
            Self::ServerError(error) => {
                error.get(HEADER_BYTES..).and_then(|body| error_field(body, field::CODE))
            }
            Self::Refused(refusal) => Some(refusal.code),
            Self::ClientClosed | Self::TryNextServer(_) => None,
        };
        code.is_some_and(|code| code.starts_with("28"))
    }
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
    /// The server's timeline ID, if a dedicated session resolves its commits there.
    pub(crate) timeline: Option<u64>,
    /// The server's cancel key for the session.
    pub(crate) key: Option<CancelKey>,
    /// The final authentication messages for the client, ending with AuthenticationOk.
    pub(crate) auth_ok: Vec<u8>,
    /// The server's startup messages to send to the client after AuthenticationOk, except
    /// BackendKeyData and ReadyForQuery.
    pub(crate) startup_messages: Vec<u8>,
    /// Whether the server reports being a primary or a standby.
    pub(crate) role: ServerRole,
    /// Credentials with which the proxy can log in for the client at another server.
    pub(crate) keys: Option<Credentials>,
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

/// The credentials obtained by authenticating a client, and the final SASL message to send to that
/// client once the server accepts the login.
#[derive(Debug)]
pub(crate) struct ClientProof {
    pub(crate) keys: Credentials,
    pub(crate) sasl_final: Vec<u8>,
    /// False for a password that the client has sent, but that nobody has checked yet.
    is_verified: bool,
}

impl ClientProof {
    pub(super) fn verified(keys: Credentials) -> Self {
        Self { keys, sasl_final: Vec::new(), is_verified: true }
    }
}

/// Authenticates a client at a server that has received its startup message. Once the client has
/// `proved` its identity, a server failure stays hidden from it and the login can continue at
/// another server.
pub(crate) async fn authenticate_client(
    client: &mut MessageStream,
    mut server: MessageStream,
    start: &StartupMessage,
    port: &ProxyPort,
    proved: &mut Option<ClientProof>,
) -> Result<AuthenticatedBackend, LoginFailure> {
    let mut authenticated = match proved {
        Some(ClientProof { keys, sasl_final: last, is_verified }) => {
            // No server has checked a cleartext password yet, so this one has to ask for it.
            if !*is_verified && !asks_for_password(&mut server).await? {
                return Err(Admission::unverifiable().into());
            }
            let mut authenticated =
                reauthenticate(server, start, &keys.without_borrowing()).await?;
            delegation::confirm_password(&mut authenticated.server, port, start, keys).await?;
            authenticated.keys = Some(keys.clone());
            authenticated.auth_ok.splice(..0, last.iter().copied());
            authenticated
        }
        None => {
            let verifiers = port.cluster.verifiers.as_ref();
            let login =
                ClientLogin { client, port, start, verifiers, proved, negotiation: Vec::new() };
            login.authenticate(server).await?
        }
    };
    if start.replication != ReplicationMode::No {
        // Only the commit guard uses the keys, for a connection of its own.
        authenticated.keys.take_if(|_| start.replication == ReplicationMode::Physical);
        return Ok(authenticated);
    }
    if let Some(keys) = authenticated.keys.take_if(|keys| keys.role_oid().is_none()) {
        let id =
            RoleId { oid: role_oid(&mut authenticated.server).await?, name: start.user.clone() };
        let scope = match keys.secret {
            Secret::None => SecretScope::NoPassword,
            Secret::Scram(_) | Secret::Md5(_) => SecretScope::StoredPassword,
            Secret::Cleartext(_) => SecretScope::Cleartext { database: start.names().1.to_vec() },
        };
        authenticated.keys = Some(port.cluster.credentials.register(id, scope, keys));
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
    port: &'a ProxyPort,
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
            let intercepts = self.client.stream.is_unix()
                || (self.client.stream.is_encrypted()
                    && (verifier.is_ok() || offers_mechanism(&first, scram::MECHANISM_PLUS)));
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
                finish_startup(
                    server,
                    self.start,
                    [self.negotiation, first].concat(),
                    Some(Credentials::default()),
                )
                .await
            }
            (AuthChallenge::Md5, _) => self.authenticate_md5(server, first).await,
            (AuthChallenge::Cleartext, _) => {
                let is_reusable =
                    ProxyRule::new(self.port, self.start).allows_password_reuse().await;
                let keep = |response| {
                    is_reusable.then(|| Secret::Cleartext(CleartextPassword::new(response).into()))
                };
                self.relay(server, &first, challenge, keep).await
            }
            _ => self.relay(server, &first, challenge, |_| None).await,
        }
    }

    /// Returns the role's password if it is a SCRAM verifier.
    async fn verifier(&self, refresh: bool) -> Result<Option<Password>, Unavailable> {
        let is_scram = |password: &Password| matches!(password.verifier, Verifier::Scram(_));
        let mut password = stored_password(self.port, self.start, refresh).await?;
        if !refresh && password.as_ref().is_some_and(|cached| !is_scram(cached)) {
            password = stored_password(self.port, self.start, true).await?;
        }
        Ok(password.filter(is_scram))
    }

    async fn negotiate(&mut self) -> Result<(), LoginFailure> {
        let negotiation = std::mem::take(&mut self.negotiation);
        self.client.send(&negotiation).await.map_err(|_| LoginFailure::ClientClosed)
    }

    /// Verifies the client's password in the proxy. Returns the final SASL message and the client's
    /// credentials.
    async fn verify(
        &mut self,
        password: Option<Password>,
        scope: SecretScope,
    ) -> Result<(Vec<u8>, Credentials), LoginFailure> {
        self.negotiate().await?;
        let proof = verify_password(self.client, self.port, self.start, password, scope).await?;
        let proof = self.proved.insert(proof);
        Ok((proof.sasl_final.clone(), proof.keys.clone()))
    }

    /// Authenticates a client in the proxy when its `pg_hba.conf` rule requires a password but
    /// PostgreSQL trusts the proxy.
    async fn demand_password(
        mut self,
        server: MessageStream,
        auth_ok: Vec<u8>,
    ) -> Result<AuthenticatedBackend, LoginFailure> {
        let password = stored_password(self.port, self.start, true).await;
        let password = password.map_err(|_| Admission::unverifiable())?;
        let (last, keys) = self.verify(password, SecretScope::NoPassword).await?;
        finish_startup(server, self.start, [last, auth_ok].concat(), Some(keys)).await
    }

    /// Runs one SCRAM exchange with the server and another with the client.
    async fn intercept_scram(
        mut self,
        mut server: MessageStream,
        offered: &[u8],
        cached: Option<Password>,
    ) -> Result<AuthenticatedBackend, LoginFailure> {
        let (scram_client, server_first) = begin_sasl(&mut server, offered).await?;
        let was_cached = cached.is_some();
        // A new password always has a new salt.
        let is_current = |password: &Password| match &password.verifier {
            Verifier::Scram(verifier) => verifier.matches_salt(&server_first),
            Verifier::Md5(_) => false,
        };
        let mut verifier = cached.filter(is_current);
        if let Some(verifiers) = self.verifiers.filter(|_| was_cached && verifier.is_none()) {
            verifiers.forget(&String::from_utf8_lossy(self.start.names().0));
            verifier = self.verifier(true).await.ok().flatten().filter(is_current);
        }
        // The local member may lag, so only the server's salt shows that a role has no password.
        let user = self.start.names().0;
        if verifier.is_none()
            && let Some(verifiers) = self.verifiers
            && verifiers.control_file().await.is_some_and(|file| server_first.is_mock(user, &file))
        {
            self.negotiate().await?;
            return Err(refuse_password(self.client, self.start, Some(&server_first)).await);
        }
        let (last, keys) = match verifier {
            Some(_) => self.verify(verifier, SecretScope::StoredPassword).await?,
            None if was_cached => {
                let reason = "the local member has not replayed the role's new password yet";
                return Err(LoginFailure::TryNextServer(reason.to_owned()));
            }
            None => (Vec::new(), self.derive_scram_keys(&server_first).await?),
        };
        let own = keys.without_borrowing().scram_keys(&server_first).ok_or_else(no_password)?;
        finish_sasl(&mut server, scram_client, &own, &server_first).await?;
        let auth_ok = [last, read_auth_ok(&mut server).await?].concat();
        finish_startup(server, self.start, auth_ok, Some(keys)).await
    }

    /// Asks a client on a confidential connection for its cleartext password.
    async fn ask_for_password(&mut self) -> Result<Vec<u8>, LoginFailure> {
        self.negotiate().await?;
        let request =
            message(backend::AUTHENTICATION, &authentication::CLEARTEXT_PASSWORD.to_be_bytes());
        self.client.send(&request).await.map_err(|_| LoginFailure::ClientClosed)?;
        let answer = read_auth_response(self.client).await?;
        Ok(answer.into_iter().take_while(|byte| *byte != 0).collect())
    }

    /// Keeps a secret that the server has yet to check, in case another server must be tried.
    fn keep_unverified(&mut self, secret: Secret) -> Credentials {
        let proof = ClientProof { keys: secret.into(), sasl_final: Vec::new(), is_verified: false };
        self.proved.insert(proof).keys.clone()
    }

    async fn derive_scram_keys(
        &mut self,
        server_first: &ServerFirst,
    ) -> Result<Credentials, LoginFailure> {
        let (password, server_first) = (self.ask_for_password().await?, server_first.clone());
        // Key derivation takes milliseconds and would block other sessions.
        let derive = move || ScramKeys::from_password(&password, &server_first);
        let Ok(Ok(keys)) = tokio::task::spawn_blocking(derive).await else {
            let text = "the server's SCRAM iteration count is out of range";
            return Err(ErrorResponse::unsupported(
                text,
                "Set the password with a lower scram_iterations.",
            )
            .into());
        };
        Ok(self.keep_unverified(Secret::Scram(keys)))
    }

    /// Lets the server check an MD5 password, and obtains its hash from the local member or else
    /// from the client.
    async fn authenticate_md5(
        mut self,
        mut server: MessageStream,
        request: Vec<u8>,
    ) -> Result<AuthenticatedBackend, LoginFailure> {
        let salt = &request[HEADER_BYTES + 4..];
        let stored = stored_password(self.port, self.start, true).await;
        if stored.is_ok() || !self.client.stream.is_confidential() {
            let keep = |response: Vec<u8>| match stored.ok()??.verifier {
                Verifier::Md5(hash) if hash.accepts(salt, &response) => Some(Secret::Md5(hash)),
                _ => None,
            };
            return self.relay(server, &request, AuthChallenge::Md5, keep).await;
        }
        let hash = Md5Hash::from_password(&self.ask_for_password().await?, self.start.names().0);
        let keys = self.keep_unverified(Secret::Md5(hash.clone()));
        let auth_ok = send_password(&mut server, &hash.response(salt)).await?;
        finish_startup(server, self.start, auth_ok, Some(keys)).await
    }

    /// Passes the authentication messages between client and server. If the server accepts the
    /// client after a single response, `keep` may turn that into a secret for later logins.
    async fn relay(
        mut self,
        mut server: MessageStream,
        first: &[u8],
        challenge: AuthChallenge,
        keep: impl FnOnce(Vec<u8>) -> Option<Secret>,
    ) -> Result<AuthenticatedBackend, LoginFailure> {
        self.negotiate().await?;
        self.client.send(first).await.map_err(|_| LoginFailure::ClientClosed)?;
        let (mut awaits_answer, mut answers, mut last_answer) = (true, 0_u64, Vec::new());
        loop {
            let received = tokio::select! {
                received = server.read_message() => received,
                answer = read_auth_response(self.client), if awaits_answer => {
                    (answers, last_answer) = (answers + 1, answer?);
                    // If the send fails, the server may already have sent an error that explains
                    // it.
                    let _ = server.send(&message(frontend::PASSWORD, &last_answer)).await;
                    awaits_answer = false;
                    continue;
                }
            };
            let (tag, received) = received.map_err(lost_during_login(false))?;
            match auth_request_code(tag, &received) {
                Some(authentication::OK) => {
                    let keys = keep(last_answer).filter(|_| answers == 1).map(Credentials::from);
                    *self.proved = keys.clone().map(ClientProof::verified);
                    return finish_startup(server, self.start, received, keys).await;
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

/// Reads the password of a client's role from the local member. `refresh` bypasses the cache.
pub(crate) async fn stored_password(
    port: &ProxyPort,
    start: &StartupMessage,
    refresh: bool,
) -> Result<Option<Password>, Unavailable> {
    // The catalog cannot be queried for a name that is not UTF-8.
    let user = std::str::from_utf8(start.names().0).map_err(|_| Unavailable)?;
    port.cluster.verifiers.as_ref().ok_or(Unavailable)?.password(user, refresh).await
}

/// Applies the port's timeout to an exchange with a client.
pub(crate) async fn within_login_timeout<T>(
    port: &ProxyPort,
    exchange: impl Future<Output = Result<T, LoginFailure>>,
) -> Result<T, LoginFailure> {
    timeout(port.login_timeout, exchange).await.unwrap_or_else(|_| {
        let text = format!("authentication timed out after {} ms", port.login_timeout.as_millis());
        Err(ErrorResponse::protocol_violation(text).into())
    })
}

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
    Ok(ClientProof { keys, sasl_final, is_verified: true })
}

/// Runs a mock SCRAM exchange for a role without a usable password.
async fn refuse_password(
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
    keys: &Credentials,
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
fn untrusted_server() -> LoginFailure {
    let text = "the server's certificate is not signed by the control plane's CA, and channel binding \
         is not possible";
    LoginFailure::TryNextServer(text.to_owned())
}

fn unsupported_auth() -> LoginFailure {
    LoginFailure::TryNextServer(
        "the server requested an authentication method that the proxy cannot use".to_owned(),
    )
}

fn no_password() -> LoginFailure {
    LoginFailure::Refused(ErrorResponse {
        code: "28P01",
        message: "the proxy has no valid password of the kind that the server requests".to_owned(),
        hint: "Reconnect, and check the pg_hba.conf rule for the proxy's address.".to_owned(),
    })
}

/// Answers a request for an MD5 or cleartext password. Returns the server's AuthenticationOk.
async fn send_password<S>(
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
    Ok(AuthenticatedBackend { server, key, auth_ok, startup_messages, role, keys, timeline: None })
}
