//! Authentication of a client at the chosen server, up to the first ReadyForQuery.
//!
//! The server decides who may log in, and how. If it requests SCRAM and the user's verifier is
//! known, the proxy authenticates the client with the verifier and logs in on its behalf, which it
//! can repeat at the next primary. Otherwise the proxy relays the exchange between client and
//! server. The server's reported role is checked before the client is told that the login
//! succeeded.

use std::fmt;
use std::time::Duration;

use quorate_pgwire::frames::{HEAD, message};
use quorate_pgwire::protocol::{backend, frontend};
use quorate_pgwire::refusal::{Refusal, field};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use crate::credentials::{CheckedBy, CredentialRegistry, RoleId};
use crate::hba::{Admission, Authenticator, Challenge};
use crate::opening::{Key, Replication, Start};
use crate::role::{Said, find_out};
use crate::scram::{self, Door, Guest, Keys, ServerFirst, Verifier};
use crate::stream::Known;
use crate::verifiers::{QueryError, Unavailable, Verifiers, simple_query};
use crate::wire::Wire;

pub(crate) use crate::login_log::log_refusal;
pub(crate) use crate::role::{Role, columns};

/// Authentication request codes (PostgreSQL manual, section 55.7, AuthenticationSASL and
/// following).
const OK: u32 = 0;
const PASSWORD: u32 = 3;
const MD5: u32 = 5;
const SASL: u32 = 10;
const CONTINUE: u32 = 11;
const FINAL: u32 = 12;

/// Reads the OID of the session's role, under any settings that the client may have chosen and without privileges.
const ROLE_OID: &str = "SET LOCAL statement_timeout = 0; SET TRANSACTION ISOLATION LEVEL READ COMMITTED; \
                        SELECT pg_catalog.to_regrole(pg_catalog.quote_ident(session_user))::pg_catalog.oid";
const ROLE_OID_TIMEOUT: Duration = Duration::from_secs(10);

/// Reason why a login produced no session.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The client disconnected.
    Gone,
    /// The server is unavailable. The client has not been told, so another server can be tried.
    Elsewhere(String),
    /// The server rejected the client with this ErrorResponse.
    Words(Vec<u8>),
    /// The proxy rejects the client with this error.
    Refused(Refusal),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Gone => f.write_str("the other side has gone"),
            Self::Elsewhere(why) => f.write_str(why),
            Self::Words(words) => {
                let text = words.get(HEAD..).and_then(|body| field(body, b'M'));
                f.write_str(text.unwrap_or("it refuses"))
            }
            Self::Refused(refusal) => refusal.fmt(f),
        }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

/// A server connection that is authenticated for a client. The client has not been told yet.
#[derive(Debug)]
pub(crate) struct Entered {
    pub(crate) server: Wire,
    /// The server's cancel key for the session.
    pub(crate) key: Option<Key>,
    /// The final authentication messages for the client, ending with AuthenticationOk.
    pub(crate) okay: Vec<u8>,
    /// Messages to send to the client after those, except BackendKeyData and ReadyForQuery.
    pub(crate) greeting: Vec<u8>,
    /// The role that the server reports.
    pub(crate) role: Role,
    /// SCRAM keys with which the proxy can log in for the client at another server.
    pub(crate) keys: Option<Keys>,
}

/// Returns the code of an authentication request.
fn request(tag: u8, message: &[u8]) -> Option<u32> {
    let number = message.get(HEAD..)?.first_chunk::<4>()?;
    (tag == b'R').then(|| u32::from_be_bytes(*number))
}

/// Checks whether an AuthenticationSASL message offers the mechanism `wanted`.
fn offers(message: &[u8], wanted: &str) -> bool {
    let mut names = message.get(HEAD + 4..).unwrap_or_default().split(|b| *b == 0);
    names.any(|name| name == wanted.as_bytes())
}

/// Builds an AuthenticationSASL message that offers SCRAM, and also channel binding if `is_bound`.
fn offer(is_bound: bool) -> Vec<u8> {
    let names = match is_bound {
        true => vec![scram::BOUND_NAME, scram::NAME],
        false => vec![scram::NAME],
    };
    let names = names.into_iter().flat_map(|name| [name.as_bytes(), b"\0"]);
    message(b'R', &[&SASL.to_be_bytes()[..], &names.collect::<Vec<_>>().concat(), b"\0"].concat())
}

/// Checks whether an error means that the server is starting or shutting down, rather than
/// rejecting this client.
fn is_passing(error: &[u8]) -> bool {
    matches!(field(error, b'C'), Some("57P01" | "57P02" | "57P03"))
}

/// The keys that a client has proved, and the final SASL message to send once the server accepts
/// the login.
#[derive(Debug)]
pub(crate) struct Proved {
    keys: Keys,
    last: Vec<u8>,
}

/// Authenticates a client at a server that has received its startup message. Once the client has
/// `proved` its identity, a server failure stays hidden from it and the login can continue at
/// another server.
pub(crate) async fn enter(
    client: &mut Wire,
    mut server: Wire,
    start: &Start,
    verifiers: Option<&Verifiers>,
    proved: &mut Option<Proved>,
) -> Result<Entered, Failure> {
    let mut entered = match proved {
        Some(Proved { keys, last }) => {
            // No server has checked a cleartext password yet, so this one has to ask for it.
            if last.is_empty() && !asks_for_password(&mut server).await? {
                return Err(Admission::unverifiable().into());
            }
            let mut entered = again(server, start, keys).await?;
            entered.okay.splice(..0, last.iter().copied());
            entered
        }
        None => {
            let login = ClientLogin { client, start, verifiers, proved, negotiation: Vec::new() };
            login.authenticate(server).await?
        }
    };
    if start.replication != Replication::No {
        // A replication connection cannot migrate, because only its client knows where to resume.
        entered.keys = None;
    }
    if let Some(keys) = entered.keys.take_if(|keys| keys.role.is_none()) {
        let id = RoleId { oid: role_oid(&mut entered.server).await?, name: start.user.clone() };
        let unshared = CredentialRegistry::default();
        let registry = verifiers.map_or(&unshared, Verifiers::credentials);
        entered.keys = Some(registry.register(&id, keys, CheckedBy::Server));
    }
    Ok(entered)
}

/// Checks whether a server answers the startup message with anything but AuthenticationOk. The
/// answer stays unread.
async fn asks_for_password(server: &mut Wire) -> Result<bool, Failure> {
    let mut read = Vec::new();
    loop {
        let (tag, said) = server.message().await.map_err(gone)?;
        read.extend_from_slice(&said);
        if tag != backend::NEGOTIATE_PROTOCOL_VERSION {
            server.rest.splice(..0, read);
            return Ok(request(tag, &said) != Some(OK));
        }
    }
}

/// The authentication of a client at one server.
struct ClientLogin<'a> {
    client: &'a mut Wire,
    start: &'a Start,
    verifiers: Option<&'a Verifiers>,
    proved: &'a mut Option<Proved>,
    /// The server's NegotiateProtocolVersion. It is held back until the first authentication request, because another
    /// server may have to be tried until then and the client accepts only one.
    negotiation: Vec<u8>,
}

impl ClientLogin<'_> {
    async fn authenticate(mut self, mut server: Wire) -> Result<Entered, Failure> {
        let (number, mut first) = loop {
            let (tag, said) = server.message().await.map_err(gone)?;
            match (tag, request(tag, &said)) {
                (_, Some(number)) => break (number, said),
                (backend::ERROR_RESPONSE, _) => return Err(refused(said)),
                (backend::NEGOTIATE_PROTOCOL_VERSION, _) => self.negotiation = said,
                _ => {}
            }
        };
        let challenge = match number {
            OK => Challenge::None,
            PASSWORD => Challenge::Cleartext,
            MD5 => Challenge::Md5,
            SASL if offers(&first, scram::NAME) => Challenge::Scram,
            _ => Challenge::Other,
        };
        let authenticator = self.start.admission.authenticator(challenge, &server).await?;
        if challenge == Challenge::Scram {
            let verifier = self.verifier(false).await;
            // A relayed exchange cannot be bound to both connections, which an encrypting client takes for an attack.
            // Nor may the mechanisms offered to such a client depend on whether its role exists.
            let intercepts = self.client.stream.is_encrypted()
                && (verifier.is_ok() || offers(&first, scram::BOUND_NAME));
            let verifier = verifier.ok().flatten();
            if verifier.is_some() || intercepts {
                return self.intercept_scram(server, &first, verifier).await;
            }
            first = offer(false);
        }
        if !server.stream.is_trusted() {
            return Err(stranger());
        }
        match (challenge, authenticator) {
            (_, Authenticator::Proxy) => self.demand_password(server, first).await,
            (Challenge::None, _) => {
                settle(server, self.start, [self.negotiation, first].concat(), None).await
            }
            _ => self.relay(server, first, challenge).await,
        }
    }

    async fn verifier(&self, anew: bool) -> Result<Option<Verifier>, Unavailable> {
        // The catalog cannot be queried for a name that is not UTF-8.
        let user = std::str::from_utf8(self.start.names().0).map_err(|_| Unavailable)?;
        let password = self.verifiers.ok_or(Unavailable)?.password(user, anew).await?;
        Ok(password.map(|password| password.verifier))
    }

    async fn negotiate(&mut self) -> Result<(), Failure> {
        let negotiation = std::mem::take(&mut self.negotiation);
        self.client.send(&negotiation).await.map_err(|_| Failure::Gone)
    }

    /// Verifies the client's password in the proxy. Returns the last message of the exchange, and the keys.
    async fn verify(&mut self, verifier: Verifier) -> Result<(Vec<u8>, Keys), Failure> {
        self.negotiate().await?;
        let (last, keys) = exchange(self.client, self.start, verifier).await?;
        *self.proved = Some(Proved { keys: keys.clone(), last: last.clone() });
        Ok((last, keys))
    }

    /// Authenticates a client whose rule requires a password at a server that trusts the proxy.
    async fn demand_password(mut self, server: Wire, okay: Vec<u8>) -> Result<Entered, Failure> {
        let verifier = self.verifier(true).await.map_err(|_| Admission::unverifiable())?;
        let verifier = verifier.unwrap_or_else(|| Verifier::mock(self.start.names().0, None));
        let (last, keys) = self.verify(verifier).await?;
        settle(server, self.start, [last, okay].concat(), Some(keys)).await
    }

    /// Runs one SCRAM exchange with the server and another with the client.
    async fn intercept_scram(
        mut self,
        mut server: Wire,
        offered: &[u8],
        cached: Option<Verifier>,
    ) -> Result<Entered, Failure> {
        let (guest, asked) = shake(&mut server, offered).await?;
        let was_known = cached.is_some();
        // A new password always has a new salt.
        let mut verifier = cached.filter(|verifier| verifier.is_of(&asked));
        if let Some(verifiers) = self.verifiers.filter(|_| was_known && verifier.is_none()) {
            verifiers.forget(&String::from_utf8_lossy(self.start.names().0));
            verifier = self.verifier(true).await.ok().flatten().filter(|v| v.is_of(&asked));
        }
        // The local member may lag, so only the server's salt shows that a role has no password.
        let user = self.start.names().0;
        if verifier.is_none()
            && let Some(verifiers) = self.verifiers
            && verifiers.control_file().await.is_some_and(|file| asked.is_mock(user, &file))
        {
            verifier = Some(Verifier::mock(user, Some(&asked)));
        }
        let (last, keys) = match verifier {
            Some(verifier) => self.verify(verifier).await?,
            None if was_known => {
                let why = "the local member has not replayed the role's new password yet";
                return Err(Failure::Elsewhere(why.to_owned()));
            }
            None => (Vec::new(), self.ask_for_password(&asked).await?),
        };
        prove(&mut server, guest, &keys, &asked).await?;
        let okay = [last, let_in(&mut server).await?].concat();
        settle(server, self.start, okay, Some(keys)).await
    }

    /// Asks an encrypting client for its password, and derives the keys from it.
    async fn ask_for_password(&mut self, asked: &ServerFirst) -> Result<Keys, Failure> {
        self.negotiate().await?;
        let question = message(backend::AUTHENTICATION, &PASSWORD.to_be_bytes());
        self.client.send(&question).await.map_err(|_| Failure::Gone)?;
        let (answer, asked) = (answer(self.client).await?, asked.clone());
        // Key derivation takes milliseconds and would block other sessions.
        let derive =
            move || Keys::of_password(answer.split(|b| *b == 0).next().unwrap_or_default(), &asked);
        let Ok(Ok(keys)) = tokio::task::spawn_blocking(derive).await else {
            let text = "the server's SCRAM iteration count is out of range";
            return Err(Refusal::unsupported(
                text,
                "Set the password with a lower scram_iterations.",
            )
            .into());
        };
        *self.proved = Some(Proved { keys: keys.clone(), last: Vec::new() });
        Ok(keys)
    }

    /// Passes the authentication messages between client and server.
    async fn relay(
        mut self,
        mut server: Wire,
        first: Vec<u8>,
        challenge: Challenge,
    ) -> Result<Entered, Failure> {
        self.negotiate().await?;
        self.client.send(&first).await.map_err(|_| Failure::Gone)?;
        let mut awaits_answer = true;
        loop {
            let said = tokio::select! {
                said = server.message() => said,
                answer = answer(self.client), if awaits_answer => {
                    // If the send fails, the server may already have sent an error that explains
                    // it.
                    let _ = server.send(&message(frontend::PASSWORD, &answer?)).await;
                    awaits_answer = false;
                    continue;
                }
            };
            let (tag, said) = said.map_err(lost(false))?;
            match request(tag, &said) {
                Some(OK) => return settle(server, self.start, said, None).await,
                Some(number) => awaits_answer = number != FINAL,
                None if tag == backend::ERROR_RESPONSE => {
                    // The proxy refuses wrong passwords of existing roles itself. The two errors must look alike.
                    let is_masked = challenge == Challenge::Scram
                        && self.verifiers.is_some()
                        && field(&said[HEAD..], b'C') == Some("28P01");
                    return Err(match is_masked {
                        true => Refusal::password(&self.start.user).into(),
                        false => Failure::Words(said),
                    });
                }
                None => {}
            }
            self.client.send(&said).await.map_err(|_| Failure::Gone)?;
        }
    }
}

/// Authenticates a client against its SCRAM verifier. Returns the final SASL message, to be sent
/// once the login succeeds, and the keys with which the proxy logs in for it.
pub(crate) async fn prove_to_us(
    client: &mut Wire,
    start: &Start,
    verifier: Verifier,
) -> Result<(Vec<u8>, Keys), Failure> {
    start.admission.check_scram()?;
    exchange(client, start, verifier).await
}

/// Runs the server's side of SCRAM with a client.
async fn exchange(
    client: &mut Wire,
    start: &Start,
    verifier: Verifier,
) -> Result<(Vec<u8>, Keys), Failure> {
    let broken = |_| Refusal::protocol("malformed SCRAM message");
    let end_point = client.stream.end_point().map(<[u8]>::to_vec);
    client.send(&offer(end_point.is_some())).await.map_err(|_| Failure::Gone)?;
    let first = answer(client).await?;
    let (chosen, first) = chosen(&first);
    if end_point.is_some() && chosen == scram::NAME && first.starts_with('y') {
        return Err(Refusal::unbound().into());
    }
    let end_point = end_point.filter(|_| chosen == scram::BOUND_NAME);
    let (door, question) = Door::open(verifier, &first, end_point.as_deref()).map_err(broken)?;
    let question = [&CONTINUE.to_be_bytes()[..], question.as_bytes()].concat();
    client.send(&message(b'R', &question)).await.map_err(|_| Failure::Gone)?;
    let proof = answer(client).await?;
    let Ok((last, keys)) = door.judge(&String::from_utf8_lossy(&proof)) else {
        return Err(Refusal::password(&start.user).into());
    };
    let last = message(b'R', &[&FINAL.to_be_bytes()[..], last.as_bytes()].concat());
    Ok((last, keys))
}

/// Parses a SASLInitialResponse into the chosen mechanism and the client-first message (PostgreSQL
/// manual, section 55.7).
fn chosen(answer: &[u8]) -> (String, String) {
    let mut parts = answer.splitn(2, |b| *b == 0);
    let mut part = || parts.next().unwrap_or_default();
    let (name, first) = (part(), part().get(4..).unwrap_or_default());
    (String::from_utf8_lossy(name).into_owned(), String::from_utf8_lossy(first).into_owned())
}

/// Reads the body of the client's response to an authentication request.
async fn answer(client: &mut Wire) -> Result<Vec<u8>, Failure> {
    let (tag, mut answer) = client.message().await.map_err(|_| Failure::Gone)?;
    match tag {
        frontend::PASSWORD => Ok(answer.split_off(HEAD)),
        frontend::TERMINATE => Err(Failure::Gone),
        tag => {
            let text = format!("expected password response, got message type {tag}");
            Err(Refusal::protocol(text).into())
        }
    }
}

/// Logs in again for an authenticated client, at a server that has its startup message. Uses the newest keys of the
/// client's role, and refuses if the name now belongs to another role.
pub(crate) async fn again(
    mut server: Wire,
    start: &Start,
    keys: &Keys,
) -> Result<Entered, Failure> {
    let okay = log_in(&mut server, &Secret::Keys(keys.clone())).await?;
    let mut entered = settle(server, start, okay, Some(keys.clone())).await?;
    // The keys alone do not show it: a new role may have the same verifier, or the server may trust the proxy.
    if let Some(oid) = keys.role_oid().filter(|_| start.replication == Replication::No)
        && role_oid(&mut entered.server).await? != oid
    {
        return Err(Failure::Refused(Refusal {
            code: "28000",
            message: format!("role \"{}\" was replaced by another role of that name", start.user),
            hint: "Reconnect to log in as the new role.".to_owned(),
        }));
    }
    Ok(entered)
}

/// The OID of the role that a new server connection is logged in as.
async fn role_oid(server: &mut Wire) -> Result<u32, Failure> {
    let ask = async {
        let mut result = simple_query(server, ROLE_OID).await;
        // The client's statement_timeout applies until the first statement has run.
        for _ in 0..3 {
            if matches!(result, Err(QueryError::Rejected(_))) {
                result = simple_query(server, ROLE_OID).await;
            }
        }
        result
    };
    let failed = |why: &str| Failure::Elsewhere(format!("the role's OID cannot be read: {why}"));
    let rows = timeout(ROLE_OID_TIMEOUT, ask).await.map_err(|_| failed("timed out"))?;
    let rows = rows.map_err(|error| failed(&error.to_string()))?;
    let oid = rows.first().and_then(|row| std::str::from_utf8(row.first()?.as_deref()?).ok());
    oid.and_then(|oid| oid.parse().ok()).ok_or_else(|| failed("the role was dropped"))
}

/// Credentials with which the proxy logs in.
pub(crate) enum Secret {
    /// SCRAM keys that a client has proved.
    Keys(Keys),
    /// The proxy's own password.
    Password(String),
}

/// Maps a lost server connection to a failure that allows trying another server.
pub(crate) fn gone(error: std::io::Error) -> Failure {
    Failure::Elsewhere(format!("it went away: {error}"))
}

/// Returns the failure for a server whose identity cannot be verified.
fn stranger() -> Failure {
    let text = "its certificate is not by the authority of the control plane, and the login cannot be bound to it";
    Failure::Elsewhere(text.to_owned())
}

fn unknown() -> Failure {
    Failure::Elsewhere("its way to log in is not SCRAM-SHA-256".to_owned())
}

/// Logs in at a server that has received the startup message. Returns its AuthenticationOk.
pub(crate) async fn log_in<S>(server: &mut Wire<S>, secret: &Secret) -> Result<Vec<u8>, Failure>
where
    S: AsyncRead + AsyncWrite + Known + Unpin,
{
    let (guest, asked) = match hear(server).await? {
        // The server trusts this user.
        (OK, okay) if server.stream.is_trusted() => return Ok(okay),
        (OK, _) => return Err(stranger()),
        (SASL, offered) if offers(&offered, scram::NAME) => shake(server, &offered).await?,
        _ => return Err(unknown()),
    };
    let keys = match secret {
        Secret::Keys(keys) => keys.newest_for(&asked),
        Secret::Password(password) => {
            Keys::of_password(password.as_bytes(), &asked).map_err(|_| unknown())?
        }
    };
    prove(server, guest, &keys, &asked).await?;
    let_in(server).await
}

/// Classifies a server's ErrorResponse during login. Transient errors allow trying another server.
fn refused(words: Vec<u8>) -> Failure {
    match is_passing(&words[HEAD..]) {
        true => Failure::Elsewhere(Failure::Words(words).to_string()),
        false => Failure::Words(words),
    }
}

/// Reads the next authentication request. Returns its code and the whole message.
async fn hear<S>(server: &mut Wire<S>) -> Result<(u32, Vec<u8>), Failure>
where
    S: AsyncRead + AsyncWrite + Known + Unpin,
{
    loop {
        let (tag, said) = server.message().await.map_err(gone)?;
        match request(tag, &said) {
            Some(number) => return Ok((number, said)),
            None if tag == b'E' => return Err(refused(said)),
            None => {}
        }
    }
}

async fn let_in<S>(server: &mut Wire<S>) -> Result<Vec<u8>, Failure>
where
    S: AsyncRead + AsyncWrite + Known + Unpin,
{
    match hear(server).await? {
        (OK, okay) => Ok(okay),
        _ => Err(unknown()),
    }
}

/// Exchanges the client-first and server-first SCRAM messages after the server's offer. Uses
/// channel binding if possible.
async fn shake<S>(server: &mut Wire<S>, offered: &[u8]) -> Result<(Guest, ServerFirst), Failure>
where
    S: AsyncRead + AsyncWrite + Known + Unpin,
{
    let end_point = server.stream.end_point().filter(|_| offers(offered, scram::BOUND_NAME));
    if end_point.is_none() && !server.stream.is_trusted() {
        return Err(stranger());
    }
    let name = if end_point.is_some() { scram::BOUND_NAME } else { scram::NAME };
    let (guest, first) = Guest::knock(end_point).map_err(|_| unknown())?;
    let length = (first.len() as u32).to_be_bytes();
    let first = [name.as_bytes(), b"\0", &length, first.as_bytes()].concat();
    server.send(&message(b'p', &first)).await.map_err(gone)?;
    let (CONTINUE, asked) = hear(server).await? else { return Err(unknown()) };
    let asked = guest.hear(&String::from_utf8_lossy(&asked[HEAD + 4..])).map_err(|_| unknown())?;
    Ok((guest, asked))
}

/// Sends the client proof for `keys` and verifies the server's signature.
async fn prove<S>(
    server: &mut Wire<S>,
    guest: Guest,
    keys: &Keys,
    asked: &ServerFirst,
) -> Result<(), Failure>
where
    S: AsyncRead + AsyncWrite + Known + Unpin,
{
    let (host, proof) = guest.prove(keys, asked);
    server.send(&message(b'p', proof.as_bytes())).await.map_err(gone)?;
    match hear(server).await? {
        (FINAL, last) if host.is_known(&String::from_utf8_lossy(&last[HEAD + 4..])) => Ok(()),
        _ => Err(Failure::Elsewhere("it does not know the password of the user".to_owned())),
    }
}

/// Returns a mapping from a connection loss during login to a failure.
fn lost(has_proved: bool) -> impl Fn(std::io::Error) -> Failure {
    move |error| {
        let why = format!("it went away during the login: {error}");
        // A client that the server authenticated directly would have to start over.
        if has_proved { Failure::Elsewhere(why) } else { Refusal::nobody(why).into() }
    }
}

/// Reads the server's startup messages up to ReadyForQuery, and determines its role. `okay`
/// contains the AuthenticationOk.
async fn settle(
    mut server: Wire,
    start: &Start,
    okay: Vec<u8>,
    keys: Option<Keys>,
) -> Result<Entered, Failure> {
    let lost = lost(keys.is_some());
    let (mut greeting, mut key, mut said) = (Vec::new(), None, Said::default());
    loop {
        let (tag, message) = server.message().await.map_err(&lost)?;
        match tag {
            b'Z' => break,
            b'E' if keys.is_some() => return Err(refused(message)),
            b'E' => return Err(Failure::Words(message)),
            b'K' => key = Key::read(&message[HEAD..]),
            _ => {
                said.note(tag, &message[HEAD..]);
                greeting.extend(message);
            }
        }
    }
    let mut role = said.role(start.reads_only);
    if role == Role::Unknown && start.replication != Replication::Physical {
        role = find_out(&mut server, &mut greeting, &lost).await?;
    }
    Ok(Entered { server, key, okay, greeting, role, keys })
}
