//! Client handshake up to the startup message: PROXY protocol header, TLS negotiation, cancel
//! requests and admission.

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

/// Handshake settings for incoming client connections.
#[derive(Debug)]
pub(crate) struct Entrance {
    /// Certificate presented to TLS clients. Without one, the proxy cannot terminate TLS.
    pub(crate) certificate: watch::Receiver<Option<Certificate>>,
    /// Whether unencrypted connections are rejected.
    pub(crate) encryption_required: bool,
    /// Networks of load balancers that send a PROXY protocol header.
    pub(crate) balancers: Vec<Network>,
}

/// A client after the handshake, with its request or the error to send to it.
pub(crate) struct Arrived {
    pub(crate) client: Wire,
    pub(crate) wish: Result<Wish, Refusal>,
}

/// The kind of connection that a client requests.
pub(crate) enum Wish {
    /// A session that the proxy takes part in.
    Session(Start),
    /// TLS passthrough to a server that is ready for the TLS handshake.
    Tunnel(Tunnel),
}

/// Next step of the client handshake.
enum Next {
    /// Start a session.
    Start(Start),
    /// Terminate TLS with this certificate, either directly or after an SSLRequest.
    Encrypt(Certificate, Direct),
    /// Pass TLS through to the server.
    Pass(Direct),
    /// Read the client's next packet.
    Say,
    /// Close the connection.
    Nothing,
}

/// Whether the client starts TLS with its first byte, without an SSLRequest.
type Direct = bool;

/// Encryption methods that the client has requested. Each may be requested once.
#[derive(Debug, Default)]
struct Asked {
    tls: bool,
    gss: bool,
}

/// Runs the client handshake within the login timeout. Returns `None` if the client wants no
/// session or has already been rejected.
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
                    // The client may continue in plaintext. The wait for a server does not count
                    // against its timeout.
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
                    // The TLS layer has already told the client.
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
    // The primary may stand in for a standby, and a standby may be promoted. Writes must not
    // succeed by accident.
    if port.only_reads() {
        start.only_read();
    }
    Ok(())
}

/// Connects to a server for TLS passthrough, and tells the client whether TLS is available.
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

/// Handles what precedes the first packet: the PROXY header and direct TLS.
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
                        // Health checks connect and close without sending anything.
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

/// Reads startup packets until one requires a further step.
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
            // Most clients send cancel requests unencrypted, whatever their TLS settings.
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
        // Plaintext injected by a third party must not be treated as coming from the client.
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
