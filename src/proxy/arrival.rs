//! From a client's first byte to the packet by which it wants a session: whose connection a load balancer says it is,
//! and whether it encrypts.

use std::net::IpAddr;

use quorate_pgwire::refusal::Refusal;
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tracing::debug;

use crate::account::count;
use crate::balancer::{self, Header};
use crate::certificate::Certificate;
use crate::hba::{self, ClientAddress};
use crate::login::{Failure, log_refusal};
use crate::neighbours;
use crate::opening::{Opening, Replication, Start};
use crate::session::Port;
use crate::sessions::Connected;
use crate::settings::Encryption;
use crate::settings::Network;
use crate::tunnel::{self, Tunnel};
use crate::wire::Wire;

/// What holds for whoever arrives.
#[derive(Debug)]
pub(crate) struct Entrance {
    /// What clients are shown who encrypt; without, none can.
    pub(crate) certificate: watch::Receiver<Option<Certificate>>,
    /// Whether only they are let in.
    pub(crate) encryption_required: bool,
    /// Load balancers that say whose connections they pass on.
    pub(crate) balancers: Vec<Network>,
}

/// A client that has said what it wants, or has to hear why it gets nothing.
pub(crate) struct Arrived {
    pub(crate) client: Wire,
    pub(crate) wish: Result<Wish, Refusal>,
}

/// What a client wants.
pub(crate) enum Wish {
    /// A session.
    Session(Start),
    /// To speak to this server, which is ready for it, so that nobody else understands.
    Tunnel(Tunnel),
}

/// What a client wants next.
enum Next {
    /// A session.
    Start(Start),
    /// To encrypt, by this certificate; at once, or after it has asked.
    Encrypt(Certificate, Direct),
    /// To encrypt with its server.
    Pass(Direct),
    /// To be heard: its next packet says more.
    Say,
    /// Nothing more.
    Nothing,
}

/// Whether a client encrypts from its first byte on.
type Direct = bool;

/// What a client has asked for: each way of encrypting can be asked for once.
#[derive(Debug, Default)]
struct Asked {
    tls: bool,
    gss: bool,
}

/// Leads a client to its first packet, all within the time for a login. `None` where it wants no session, or
/// was refused here.
pub(crate) async fn arrive(
    mut client: Wire,
    port: &Port,
    connected: &mut Connected,
) -> Option<Arrived> {
    let mut deadline = Instant::now() + port.login;
    let late = || {
        let message = format!("no startup packet came within {} ms", port.login.as_millis());
        Refusal::protocol(message)
    };
    let (mut asked, peer) = (Asked::default(), connected.address);
    let begun = timeout_at(deadline, begin(&mut client, port, connected)).await;
    let mut next = begun.unwrap_or_else(|_| Err(late()));
    loop {
        match next {
            Ok(Next::Nothing) => return None,
            Ok(Next::Start(mut start)) => {
                let Err(failure) = admit(&mut client, port, connected, peer, &mut start).await
                else {
                    return Some(Arrived { client, wish: Ok(Wish::Session(start)) });
                };
                log_refusal(port, connected, &start.user, &failure);
                if let Failure::Refused(refusal) = failure {
                    count(&port.place.counts.refused);
                    client.refuse(&refusal).await;
                }
                return None;
            }
            Err(refusal) => return Some(Arrived { client, wish: Err(refusal) }),
            Ok(Next::Say) => {}
            Ok(Next::Pass(direct)) => {
                match pass(&mut client, port, connected, peer, direct).await {
                    Ok(Some(tunnel)) => {
                        return Some(Arrived { client, wish: Ok(Wish::Tunnel(tunnel)) });
                    }
                    // It may go on in clear text. The wait for a server was not its own.
                    Ok(None) => deadline = Instant::now() + port.login,
                    Err(Failure::Refused(refusal)) => {
                        return Some(Arrived { client, wish: Err(refusal) });
                    }
                    Err(_) => return None,
                }
            }
            Ok(Next::Encrypt(certificate, direct)) => {
                asked.tls = true;
                let greeted = timeout_at(deadline, client.encrypt(&certificate, direct)).await;
                client = match greeted {
                    Ok(Ok(client)) => client,
                    // It has heard that by TLS itself.
                    Ok(Err(error)) => {
                        debug!(client = %connected.address, %error, "a client does not encrypt with us");
                        return None;
                    }
                    Err(_) => return None,
                };
            }
        }
        let opens = open(&mut client, port, connected, &mut asked);
        next = timeout_at(deadline, opens).await.unwrap_or_else(|_| Err(late()));
    }
}

/// Applies the proxy's limits and `pg_hba.conf` to a startup message.
async fn admit(
    client: &mut Wire,
    port: &Port,
    connected: &mut Connected,
    peer: IpAddr,
    start: &mut Start,
) -> Result<(), Failure> {
    let (entrance, is_encrypted) = (&port.entrance, client.stream.is_encrypted());
    connected.database = start.database();
    if start.replication != Replication::No && port.only_reads() {
        let hint = "Connect to the member itself, or to the port for writes.";
        let message = "replication is not served on a port for reads";
        return Err(Refusal::unsupported(message, hint).into());
    }
    if entrance.encryption_required && !is_encrypted {
        return Err(Refusal::plain(passes(port) || entrance.certificate.borrow().is_some()).into());
    }
    connected.admit(&port.place.settings.name, &start.user)?;
    let address = ClientAddress { address: connected.address, peer };
    start.admission = tokio::select! {
        biased;
        admission = hba::check_login(port, address, is_encrypted, start) => admission?,
        () = client.gone() => return Err(Failure::Gone),
    };
    // The primary may stand in for a standby, and a standby may be promoted: a write must not work by chance.
    if port.only_reads() {
        start.only_read();
    }
    Ok(())
}

/// Finds the server that a client encrypts with, and tells it whether it can.
async fn pass(
    client: &mut Wire,
    port: &Port,
    connected: &mut Connected,
    peer: IpAddr,
    direct: Direct,
) -> Result<Option<Tunnel>, Failure> {
    connected.admit(&port.place.settings.name, "")?;
    let address = ClientAddress { address: connected.address, peer };
    let may_encrypt = tokio::select! {
        biased;
        checked = hba::check_tunnel(port, address) => checked?,
        () = client.gone() => return Err(Failure::Gone),
    };
    let tunnel = if may_encrypt { tunnel::open(client, port, !direct).await? } else { None };
    if !direct {
        client.send(if tunnel.is_some() { b"S" } else { b"N" }).await.map_err(|_| Failure::Gone)?;
    }
    Ok(tunnel)
}

fn passes(port: &Port) -> bool {
    port.place.settings.encryption == Encryption::Pass
}

/// What comes before the first packet.
async fn begin(client: &mut Wire, port: &Port, connected: &mut Connected) -> Result<Next, Refusal> {
    let (entrance, mut address) = (&port.entrance, connected.address);
    if entrance.balancers.iter().any(|network| network.has(address)) {
        let mut header = Vec::new();
        loop {
            match balancer::read(&header) {
                Header::Of(whose) => {
                    address = whose.unwrap_or(address);
                    break;
                }
                Header::Wants(more) => {
                    let there = header.len();
                    header.resize(there + more, 0);
                    if client.stream.read_exact(&mut header[there..]).await.is_err() {
                        // Whoever only looks whether somebody is there says nothing.
                        return Ok(Next::Nothing);
                    }
                }
                Header::None => {
                    let text = format!(
                        "no PROXY header came from {address}, which is in proxy_protocol_from"
                    );
                    return Err(Refusal::protocol(text));
                }
            }
        }
    }
    if !connected.locate(address) {
        return Ok(Next::Nothing);
    }
    let certificate = entrance.certificate.borrow().clone();
    match certificate {
        _ if passes(port) && client.stream.greets().await => Ok(Next::Pass(true)),
        Some(certificate) if client.stream.greets().await => Ok(Next::Encrypt(certificate, true)),
        _ => Ok(Next::Say),
    }
}

/// Reads packets until something has to be done.
async fn open(
    client: &mut Wire,
    port: &Port,
    connected: &Connected,
    asked: &mut Asked,
) -> Result<Next, Refusal> {
    let (entrance, address) = (&port.entrance, connected.address);
    loop {
        let Ok(opening) = client.opening().await else { return Ok(Next::Nothing) };
        let is_passed_on = client.rest.first_chunk().is_some_and(balancer::begins);
        let (asked, is_tls) = match opening {
            Err(_) if is_passed_on => {
                let text = format!(
                    "a PROXY header came from {address}, which is not in proxy_protocol_from"
                );
                return Err(Refusal::protocol(text));
            }
            Err(refusal) => return Err(refusal),
            Ok(Opening::Start(start)) => return Ok(Next::Start(start)),
            // Most clients ask for this without encryption, whatever else they do.
            Ok(Opening::Cancel(key)) => {
                if !port.sessions.cancel(&key).await {
                    neighbours::cancel(port, &key).await;
                    if passes(port) {
                        tunnel::cancel_anywhere(port, &key).await;
                    }
                }
                client.close().await;
                return Ok(Next::Nothing);
            }
            Ok(Opening::Tls) => (&mut asked.tls, true),
            Ok(Opening::Gss) => (&mut asked.gss, false),
        };
        if std::mem::replace(asked, true) {
            return Err(Refusal::protocol("encryption was asked for twice"));
        }
        let certificate = entrance.certificate.borrow().clone();
        let certificate = certificate.filter(|_| is_tls);
        let answer = if certificate.is_some() { b"S" } else { b"N" };
        // What somebody else has put there in clear must not be taken for a word of the client.
        let is_passed = is_tls && passes(port);
        if (certificate.is_some() || is_passed) && !client.rest.is_empty() {
            return Err(Refusal::protocol("received unencrypted data after SSL request"));
        }
        if is_passed {
            return Ok(Next::Pass(false));
        }
        if client.send(answer).await.is_err() {
            return Ok(Next::Nothing);
        }
        if let Some(certificate) = certificate {
            return Ok(Next::Encrypt(certificate, false));
        }
    }
}
