//! From a server that was chosen to a session that works.
//!
//! The server decides who may come in, and how. Where it asks for SCRAM and the verifier of the user is known, the
//! proxy lets the client in by that, and logs in for it: it can do so again at the next primary. Otherwise client
//! and server speak to each other, and the proxy passes it on. What the server says of itself after that is judged
//! before the client hears that it is in.

use std::fmt;

use tokio::io::{AsyncRead, AsyncWrite};

use crate::frames::{HEAD, message};
use crate::opening::{Key, Replication, Start};
use crate::refusal::{Refusal, field};
use crate::role::{Said, find_out};
use crate::scram::{self, Door, Guest, Keys, ServerFirst};
use crate::stream::Known;
use crate::verifiers::Verifiers;
use crate::wire::Wire;

#[allow(unused_imports)]
pub(crate) use crate::login_log::log_refusal;
pub(crate) use crate::role::{Role, columns};

/// Numbers of questions at a login (PostgreSQL manual, section 55.7, AuthenticationSASL and following).
const PASSWORD: u32 = 3;
const SASL: u32 = 10;
const CONTINUE: u32 = 11;
const FINAL: u32 = 12;

/// Why there is no session yet.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The client has gone.
    Gone,
    /// The server cannot be had. The client has not heard of it: another one can be tried.
    Elsewhere(String),
    /// The server has refused the client, in these words.
    Words(Vec<u8>),
    /// The client has to be told this.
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

/// A server that has let the client in. The client does not know it yet.
#[derive(Debug)]
pub(crate) struct Entered {
    pub(crate) server: Wire,
    /// By what the server knows the session, for cancelling.
    pub(crate) key: Option<Key>,
    /// That the client is in.
    pub(crate) okay: Vec<u8>,
    /// What the client is to be told after that, but for its key and that the server is ready.
    pub(crate) greeting: Vec<u8>,
    /// What the server is by its own word.
    pub(crate) role: Role,
    /// What is enough to log in for the client elsewhere.
    pub(crate) keys: Option<Keys>,
}

/// The number in an authentication request.
fn request(tag: u8, message: &[u8]) -> Option<u32> {
    let number = message.get(HEAD..)?.first_chunk::<4>()?;
    (tag == b'R').then(|| u32::from_be_bytes(*number))
}

/// Whether this one is among the ways to log in that a server offers.
fn offers(message: &[u8], wanted: &str) -> bool {
    let mut names = message.get(HEAD + 4..).unwrap_or_default().split(|b| *b == 0);
    names.any(|name| name == wanted.as_bytes())
}

/// An offer of SCRAM to a client, bound where it can be.
fn offer(is_bound: bool) -> Vec<u8> {
    let names = match is_bound {
        true => vec![scram::BOUND_NAME, scram::NAME],
        false => vec![scram::NAME],
    };
    let names = names.into_iter().flat_map(|name| [name.as_bytes(), b"\0"]);
    message(b'R', &[&SASL.to_be_bytes()[..], &names.collect::<Vec<_>>().concat(), b"\0"].concat())
}

/// Whether a server says that it starts or ends, and not that this client may not come in.
fn is_passing(error: &[u8]) -> bool {
    matches!(field(error, b'C'), Some("57P01" | "57P02" | "57P03"))
}

/// What a client has proved, and what it is to be told of that once it is in.
#[derive(Debug)]
pub(crate) struct Proved {
    keys: Keys,
    last: Vec<u8>,
}

/// Lets a client in at a server that has its first packet. A client that has `proved` who it is does not hear of a server that goes away
/// after that: it is let in at another one.
pub(crate) async fn enter(
    client: &mut Wire,
    server: Wire,
    start: &Start,
    verifiers: Option<&Verifiers>,
    proved: &mut Option<Proved>,
) -> Result<Entered, Failure> {
    let mut entered = admit(client, server, start, verifiers, proved).await?;
    if start.replication != Replication::No {
        // It goes on from where it was, which only its client knows.
        entered.keys = None;
    }
    Ok(entered)
}

async fn admit(
    client: &mut Wire,
    mut server: Wire,
    start: &Start,
    verifiers: Option<&Verifiers>,
    proved: &mut Option<Proved>,
) -> Result<Entered, Failure> {
    if let Some(Proved { keys, last }) = proved {
        let mut entered = again(server, start, keys).await?;
        entered.okay.splice(..0, last.iter().copied());
        return Ok(entered);
    }
    let mut spoken = false;
    loop {
        let said = tokio::select! {
            said = server.message() => said,
            answer = client.message() => {
                let (tag, answer) = answer.map_err(|_| Failure::Gone)?;
                if tag != b'p' || !spoken {
                    let message = format!("expected password response, got message type {tag}");
                    return Err(Refusal::protocol(message).into());
                }
                // If that fails the server may have said why.
                let _ = server.send(&answer).await;
                continue;
            }
        };
        let (tag, mut said) = match said {
            Ok(said) => said,
            Err(error) if !spoken => return Err(gone(error)),
            Err(error) => {
                let message = format!("the server went away during the login: {error}");
                return Err(Refusal::nobody(message).into());
            }
        };
        if request(tag, &said) == Some(SASL) && !spoken && offers(&said, scram::NAME) {
            if let Some(verifiers) = verifiers
                && let Some(verifier) = verifiers.of(&start.user, false).await
            {
                let known = (verifiers, verifier);
                return stand_between(client, server, start, &said, known, proved).await;
            }
            // A login cannot be bound to two connections, and a client that encrypts would take that for an attack.
            if client.stream.is_encrypted() && offers(&said, scram::BOUND_NAME) {
                return speak_for(client, server, start, &said, proved).await;
            }
            said = offer(false);
        }
        if tag == b'R' && !server.stream.is_trusted() {
            return Err(stranger());
        }
        match request(tag, &said) {
            Some(0) => return settle(server, start, said, None).await,
            _ if tag == b'E' && !spoken && is_passing(&said[HEAD..]) => {
                let why = field(&said[HEAD..], b'M').unwrap_or("it starts or ends");
                return Err(Failure::Elsewhere(why.to_owned()));
            }
            _ if tag == b'E' => return Err(Failure::Words(said)),
            _ => {}
        }
        client.send(&said).await.map_err(|_| Failure::Gone)?;
        spoken = true;
    }
}

/// Lets the client in by its verifier, and logs in for it.
async fn stand_between(
    client: &mut Wire,
    mut server: Wire,
    start: &Start,
    offered: &[u8],
    (verifiers, mut verifier): (&Verifiers, scram::Verifier),
    proved: &mut Option<Proved>,
) -> Result<Entered, Failure> {
    let (guest, asked) = shake(&mut server, offered).await?;
    // A password may have been changed: with another salt, always.
    if !verifier.is_of(&asked) {
        let anew = verifiers.of(&start.user, true).await.filter(|verifier| verifier.is_of(&asked));
        verifier =
            anew.ok_or_else(|| Failure::Elsewhere("its passwords are just changed".to_owned()))?;
    }
    let (last, keys) = prove_to_us(client, start, verifier).await?;
    *proved = Some(Proved { keys: keys.clone(), last: last.clone() });
    prove(&mut server, guest, &keys, &asked).await?;
    let okay = [last, let_in(&mut server).await?].concat();
    settle(server, start, okay, Some(keys)).await
}

/// Has a client prove by its verifier who it is. Returns what it is to be told of that once it is in, and what the
/// proxy logs in by for it.
pub(crate) async fn prove_to_us(
    client: &mut Wire,
    start: &Start,
    verifier: scram::Verifier,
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

/// Asks a client that encrypts for its password, and logs in for it.
async fn speak_for(
    client: &mut Wire,
    mut server: Wire,
    start: &Start,
    offered: &[u8],
    proved: &mut Option<Proved>,
) -> Result<Entered, Failure> {
    let (guest, asked) = shake(&mut server, offered).await?;
    let question = message(b'R', &PASSWORD.to_be_bytes());
    client.send(&question).await.map_err(|_| Failure::Gone)?;
    let answer = answer(client).await?;
    let password = answer.split(|b| *b == 0).next().unwrap_or_default();
    let password = String::from_utf8_lossy(password).into_owned();
    let first = asked.clone();
    // That takes milliseconds, in which others wait.
    let keys = tokio::task::spawn_blocking(move || Keys::of_password(&password, &first)).await;
    let Ok(Ok(keys)) = keys else { return Err(unknown()) };
    prove(&mut server, guest, &keys, &asked).await?;
    *proved = Some(Proved { keys: keys.clone(), last: Vec::new() });
    let okay = let_in(&mut server).await?;
    settle(server, start, okay, Some(keys)).await
}

/// Which way to log in a client has chosen, and its first message (PostgreSQL manual, section 55.7,
/// SASLInitialResponse).
fn chosen(answer: &[u8]) -> (String, String) {
    let mut parts = answer.splitn(2, |b| *b == 0);
    let mut part = || parts.next().unwrap_or_default();
    let (name, first) = (part(), part().get(4..).unwrap_or_default());
    (String::from_utf8_lossy(name).into_owned(), String::from_utf8_lossy(first).into_owned())
}

/// What a client answers to a question of its login.
async fn answer(client: &mut Wire) -> Result<Vec<u8>, Failure> {
    let (tag, mut answer) = client.message().await.map_err(|_| Failure::Gone)?;
    match tag {
        b'p' => Ok(answer.split_off(HEAD)),
        tag => {
            let text = format!("expected SASL response, got message type {tag}");
            Err(Refusal::protocol(text).into())
        }
    }
}

/// Logs in for a client that was let in before, at another server, which has its first packet.
pub(crate) async fn again(
    mut server: Wire,
    start: &Start,
    keys: &Keys,
) -> Result<Entered, Failure> {
    let okay = log_in(&mut server, &Secret::Keys(keys.clone())).await?;
    settle(server, start, okay, Some(keys.clone())).await
}

/// By what the proxy logs in.
pub(crate) enum Secret {
    /// What a client has proved.
    Keys(Keys),
    /// A password of its own.
    Password(String),
}

/// A server has gone away, and another one can be tried.
pub(crate) fn gone(error: std::io::Error) -> Failure {
    Failure::Elsewhere(format!("it went away: {error}"))
}

/// A server that may be anybody's.
fn stranger() -> Failure {
    let text = "its certificate is not by the authority of the control plane, and the login cannot be bound to it";
    Failure::Elsewhere(text.to_owned())
}

fn unknown() -> Failure {
    Failure::Elsewhere("its way to log in is not SCRAM-SHA-256".to_owned())
}

/// Logs in at a server that has the first packet. Returns its word that the user is in.
pub(crate) async fn log_in<S>(server: &mut Wire<S>, secret: &Secret) -> Result<Vec<u8>, Failure>
where
    S: AsyncRead + AsyncWrite + Known + Unpin,
{
    let (guest, asked) = match hear(server).await? {
        // It trusts this user.
        (0, okay) if server.stream.is_trusted() => return Ok(okay),
        (0, _) => return Err(stranger()),
        (SASL, offered) if offers(&offered, scram::NAME) => shake(server, &offered).await?,
        _ => return Err(unknown()),
    };
    let keys = match secret {
        Secret::Keys(keys) => keys.clone(),
        Secret::Password(password) => Keys::of_password(password, &asked).map_err(|_| unknown())?,
    };
    prove(server, guest, &keys, &asked).await?;
    let_in(server).await
}

/// What it means that a server refuses a client that has proved who it is, or is about to.
fn refused(words: Vec<u8>) -> Failure {
    match is_passing(&words[HEAD..]) {
        true => Failure::Elsewhere(Failure::Words(words).to_string()),
        false => Failure::Words(words),
    }
}

/// The next question of a login: its number, and all of it.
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
        (0, okay) => Ok(okay),
        _ => Err(unknown()),
    }
}

/// After the offer of the server: the first messages of both. The login is bound to the connection where it can be.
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

/// Proves what `keys` are, and has the server prove that it knows them.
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

/// What it means that a server goes away which has let the client in.
fn lost(has_proved: bool) -> impl Fn(std::io::Error) -> Failure {
    move |error| {
        let why = format!("it went away during the login: {error}");
        // Whoever was let in by the server itself would have to begin anew.
        if has_proved { Failure::Elsewhere(why) } else { Refusal::nobody(why).into() }
    }
}

/// Listens to what the server says of itself. `okay` has its word that the client is in.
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
