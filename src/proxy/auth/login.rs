//! Authentication of a client at the chosen server, up to the first ReadyForQuery.
//!
//! The server decides who may log in, and how. If it requests SCRAM and the user's verifier is
//! known, the proxy authenticates the client with the verifier and logs in on its behalf, which it
//! can repeat at the next primary. Otherwise the proxy relays the exchange between client and
//! server, and keeps the SCRAM keys, the MD5 hash or the cleartext password if it can. The server's
//! reported role is checked before the client is told that the login succeeded.

mod defaults;
mod identity;
mod password;
mod server;

use std::fmt;

use quorate_pgwire::error_response::{ErrorResponse, error_field};
use quorate_pgwire::frames::{HEADER_BYTES, message};
use quorate_pgwire::protocol::{authentication, backend, field, frontend};
use tokio::time::timeout;

use self::password::{
    confirm_password, parse_sasl_initial_response, read_auth_response, refuse_password, scram_offer,
};
use self::server::{
    begin_sasl, classify_server_error, derive_keys, finish_sasl, finish_startup, lost_during_login,
    no_password, read_auth_ok, send_password, untrusted_server,
};
use crate::auth::cleartext::CleartextPassword;
use crate::auth::credentials::{Credentials, RoleId, Secret, SecretScope, Verifier};
use crate::auth::hba::{Admission, AuthChallenge, Authenticator, ProxyRule};
use crate::auth::local_catalog::{LocalCatalog, Password, Unavailable};
use crate::auth::md5::Md5Hash;
use crate::auth::remote_catalog::FallbackServer;
use crate::auth::scram::{self, ServerFirst};
use crate::frontend::startup::{CancelKey, ReplicationMode, StartupMessage};
use crate::message_stream::MessageStream;
use crate::session::ProxyPort;
use crate::stream::PeerTrust;

pub(crate) use self::defaults::{FileValuesCache, LoginDefaults};
pub(crate) use self::identity::{DATABASE_OID_MAJOR, LoginIdentity, unidentified};
pub(crate) use self::password::{unverifiable, verify_password};
pub(crate) use self::server::{
    LoginSecret, log_in, log_in_with_channel_binding, reauthenticate, server_lost,
};
pub(crate) use crate::auth::login_log::log_refusal;
pub(crate) use crate::backend::server_role::{ServerRole, parse_data_row};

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
    /// Read only if the session may have to log in again.
    pub(crate) identity: Option<LoginIdentity>,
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

/// The credentials obtained by authenticating a client, and the final SASL message to send to that
/// client once the server accepts the login.
#[derive(Debug)]
pub(crate) struct ClientProof {
    pub(crate) keys: Credentials,
    pub(crate) sasl_final: Vec<u8>,
    check: PasswordCheck,
}

/// How far a client's password has been checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PasswordCheck {
    /// The client has sent it in clear text, and nobody has checked it yet.
    None,
    /// Against the local member, which may lag. No server will check it.
    Unconfirmed,
    Sufficient,
}

impl ClientProof {
    pub(super) fn verified(keys: Credentials) -> Self {
        Self { keys, sasl_final: Vec::new(), check: PasswordCheck::Sufficient }
    }

    pub(super) fn unconfirmed(self) -> Self {
        Self { check: PasswordCheck::Unconfirmed, ..self }
    }
}

/// Authenticates a client at a server that has received its startup message. Once the client has
/// `proved` its identity, a server failure stays hidden from it and the login can continue at
/// another server.
pub(crate) async fn authenticate_client(
    client: &mut MessageStream,
    (mut server, address): (MessageStream, &str),
    start: &StartupMessage,
    port: &ProxyPort,
    proved: &mut Option<ClientProof>,
) -> Result<AuthenticatedBackend, LoginFailure> {
    let cache = &port.connector.file_values;
    let mut authenticated = match proved {
        Some(ClientProof { keys, sasl_final: last, check }) => {
            // No server has checked a cleartext password yet, so this one has to ask for it.
            if *check == PasswordCheck::None && !asks_for_password(&mut server).await? {
                return Err(Admission::unverifiable().into());
            }
            let mut authenticated =
                reauthenticate(server, start, &keys.without_borrowing(), cache).await?;
            authenticated.keys = Some(keys.clone());
            authenticated.auth_ok.splice(..0, last.iter().copied());
            authenticated
        }
        None => {
            let verifiers = port.cluster.verifiers.as_ref();
            let fallback =
                FallbackServer { connector: port.connector.clone(), address: address.to_owned() };
            let negotiation = Vec::new();
            let login =
                ClientLogin { client, port, start, verifiers, fallback, proved, negotiation };
            login.authenticate(server).await?
        }
    };
    if let Some(proof) = proved.as_ref().filter(|proof| proof.check == PasswordCheck::Unconfirmed) {
        confirm_password(&mut authenticated.server, port, start, &proof.keys).await?;
    }
    if start.replication != ReplicationMode::No {
        // Only the commit guard uses the keys, for a connection of its own.
        authenticated.keys.take_if(|_| start.replication == ReplicationMode::Physical);
        return Ok(authenticated);
    }
    if authenticated.keys.is_some() && authenticated.identity.is_none() {
        authenticated.identity =
            LoginIdentity::query(&mut authenticated.server, start, cache).await?;
    }
    // Without an identity, the proxy could not tell whether another login reaches the same role.
    let role = authenticated.identity.as_ref().map(|identity| identity.role);
    if let Some((keys, role)) = authenticated.keys.take().zip(role) {
        authenticated.keys = Some(assign_role(port, start, keys, role, proved.as_mut())?);
    }
    Ok(authenticated)
}

/// Registers a client's `keys` for the role that the server has logged in.
fn assign_role(
    port: &ProxyPort,
    start: &StartupMessage,
    keys: Credentials,
    oid: u32,
    proof: Option<&mut ClientProof>,
) -> Result<Credentials, LoginFailure> {
    if keys.role_oid() == Some(oid) {
        return Ok(keys);
    }
    // If one of them lags, the member and the server can have different roles of this name.
    if proof.as_ref().is_some_and(|proof| proof.check == PasswordCheck::Unconfirmed) {
        let reason = "it has another role of this name than the local member";
        return Err(LoginFailure::TryNextServer(reason.to_owned()));
    }
    let scope = keys.scope().unwrap_or_else(|| match keys.secret {
        Secret::None => SecretScope::NoPassword,
        Secret::Scram(_) | Secret::Md5(_) => SecretScope::StoredPassword,
        Secret::Cleartext(_) => SecretScope::Cleartext { database: start.names().1.to_vec() },
    });
    let proof = proof.filter(|proof| proof.keys.role_oid().is_some());
    let keys =
        port.cluster.credentials.register(RoleId { oid, name: start.user.clone() }, scope, keys);
    if let Some(proof) = proof {
        proof.keys = keys.clone();
    }
    Ok(keys)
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
    /// The server of this login.
    fallback: FallbackServer,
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
            let verifier = self.verifier().await;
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

    /// Returns the role's password if it is a SCRAM verifier. The server's salt shows whether it is
    /// current, so an old one will do.
    async fn verifier(&self) -> Result<Option<Password>, Unavailable> {
        let is_scram = |password: &Password| matches!(password.verifier, Verifier::Scram(_));
        let (member, user) = catalog_for(self.port, self.start)?;
        let mut password = member.password(user, true, Some(&self.fallback)).await?;
        if password.as_ref().is_some_and(|cached| !is_scram(cached)) {
            password = member.password(user, false, Some(&self.fallback)).await?;
        }
        Ok(password.filter(is_scram))
    }

    /// Reads the role's password from the server of this login, for a local member that lags.
    async fn servers_password(&self) -> Option<Password> {
        let (member, user) = catalog_for(self.port, self.start).ok()?;
        member.password_at(&self.fallback, user).await
    }

    /// Obtains the secret of a relayed login that the server has accepted, if the local member lacks
    /// its password. Asking earlier would let the delay show that a role does not exist.
    async fn recover_secret(&self, challenge: &[u8], answers: &[Vec<u8>]) -> Option<Secret> {
        let data = challenge.get(HEADER_BYTES + 4..)?;
        match (auth_request_code(backend::AUTHENTICATION, challenge)?, answers) {
            (authentication::SASL_CONTINUE, [first, last]) => {
                let Verifier::Scram(verifier) = self.servers_password().await?.verifier else {
                    return None;
                };
                let first = parse_sasl_initial_response(first).1;
                let exchange = [&first, str::from_utf8(data).ok()?, str::from_utf8(last).ok()?];
                verifier.keys_from_exchange(exchange).ok().map(Secret::Scram)
            }
            (authentication::MD5_PASSWORD, [response]) => {
                accepted_md5(self.servers_password().await?, data, response)
            }
            _ => None,
        }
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
        let password = stored_password(self.port, self.start).await;
        let password = password.map_err(|_| Admission::unverifiable())?;
        let (last, keys) = self.verify(password, SecretScope::NoPassword).await?;
        *self.proved = self.proved.take().map(ClientProof::unconfirmed);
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
        let is_current = |password: &Password| match &password.verifier {
            Verifier::Scram(verifier) => verifier.matches_salt(&server_first),
            Verifier::Md5(_) => false,
        };
        let mut verifier = cached.filter(is_current);
        if let Some(verifiers) = self.verifiers.filter(|_| was_cached && verifier.is_none()) {
            verifiers.forget(&String::from_utf8_lossy(self.start.names().0));
            verifier = self.verifier().await.ok().flatten().filter(is_current);
        }
        // The local member may lag, so only the server's salt shows that a role has no password.
        let mut is_mock = false;
        if let Some(verifiers) = self.verifiers.filter(|_| verifier.is_none()) {
            let file = verifiers.control_file(&self.fallback).await;
            is_mock = file.is_some_and(|file| server_first.is_mock(self.start.names().0, &file));
        }
        if verifier.is_none()
            && (was_cached || !is_mock)
            && let Some(password @ Password { verifier: Verifier::Scram(_), .. }) =
                password_on_primary(self.port, self.start).await
        {
            if !is_current(&password) {
                let reason = "it has not replayed the role's password yet";
                return Err(LoginFailure::TryNextServer(reason.to_owned()));
            }
            verifier = Some(password);
        }
        if is_mock {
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
        let proof =
            ClientProof { check: PasswordCheck::None, ..ClientProof::verified(secret.into()) };
        self.proved.insert(proof).keys.clone()
    }

    async fn derive_scram_keys(
        &mut self,
        server_first: &ServerFirst,
    ) -> Result<Credentials, LoginFailure> {
        let Some(keys) = derive_keys(self.ask_for_password().await?, server_first).await else {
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
        let stored = stored_password(self.port, self.start).await;
        if stored.is_ok() || !self.client.stream.is_confidential() {
            let keep = |response: Vec<u8>| accepted_md5(stored.ok()??, salt, &response);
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
        let (mut awaits_answer, mut answers, mut request) = (true, Vec::new(), first.to_vec());
        loop {
            let received = tokio::select! {
                received = server.read_message() => received,
                answer = read_auth_response(self.client), if awaits_answer => {
                    let answer = answer?;
                    // If the send fails, the server may already have sent an error that explains
                    // it.
                    let _ = server.send(&message(frontend::PASSWORD, &answer)).await;
                    // No method that yields a secret has more than two.
                    answers.truncate(2);
                    answers.push(answer);
                    awaits_answer = false;
                    continue;
                }
            };
            let (tag, received) = received.map_err(lost_during_login(false))?;
            match auth_request_code(tag, &received) {
                Some(authentication::OK) => {
                    let mut secret = match &answers[..] {
                        [answer] => keep(answer.clone()),
                        _ => None,
                    };
                    if secret.is_none() {
                        secret = self.recover_secret(&request, &answers).await;
                    }
                    let keys = secret.map(Credentials::from);
                    *self.proved = keys.clone().map(ClientProof::verified);
                    return finish_startup(server, self.start, received, keys).await;
                }
                Some(authentication::SASL_FINAL) => awaits_answer = false,
                Some(_) => (awaits_answer, request) = (true, received.clone()),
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

/// Returns the role's MD5 hash if it explains the client's `response`.
fn accepted_md5(password: Password, salt: &[u8], response: &[u8]) -> Option<Secret> {
    match password.verifier {
        Verifier::Md5(hash) if hash.accepts(salt, response) => Some(Secret::Md5(hash)),
        _ => None,
    }
}

/// Reads the current password of a client's role from the local member.
pub(crate) async fn stored_password(
    port: &ProxyPort,
    start: &StartupMessage,
) -> Result<Option<Password>, Unavailable> {
    let (member, user) = catalog_for(port, start)?;
    member.password(user, false, None).await
}

/// Reads the password of a client's role from the primary, for a local member that lags. Only a login
/// that a server checks too may use it.
pub(crate) async fn password_on_primary(
    port: &ProxyPort,
    start: &StartupMessage,
) -> Option<Password> {
    let address = port.cluster.snapshot().cluster.live_primary()?.address.clone();
    let (member, user) = catalog_for(port, start).ok()?;
    member.password_at(&FallbackServer { connector: port.connector.clone(), address }, user).await
}

/// Returns the catalog that has the client's role, and the name of that role.
fn catalog_for<'a>(
    port: &'a ProxyPort,
    start: &'a StartupMessage,
) -> Result<(&'a LocalCatalog, &'a str), Unavailable> {
    // The catalog cannot be queried for a name that is not UTF-8.
    let user = str::from_utf8(start.names().0).map_err(|_| Unavailable)?;
    Ok((port.cluster.verifiers.as_ref().ok_or(Unavailable)?, user))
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
