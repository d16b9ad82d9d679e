//! Client handshake up to the startup message: PROXY protocol header, TLS negotiation, cancel
//! requests and admission.

use std::net::IpAddr;

use quorate_config::{Encryption, Network};
use quorate_pgwire::error_response::ErrorResponse;
use quorate_pgwire::protocol::ssl_response;
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tracing::debug;

use crate::auth::hba::{self, ClientAddress};
use crate::auth::login::{LoginFailure, log_refusal};
use crate::frontend::certificate::Certificate;
use crate::frontend::proxy_protocol::{self, ProxyHeader};
use crate::frontend::startup::{ReplicationMode, StartupMessage, StartupPacket};
use crate::frontend::tls_passthrough::{self, TlsTunnel};
use crate::message_stream::MessageStream;
use crate::routing::cancel::route_cancel;
use crate::session::ProxyPort;
use crate::session::registry::ConnectionSlot;
use crate::stats::increment;

/// Handshake settings for incoming client connections.
#[derive(Debug)]
pub(crate) struct FrontendConfig {
    /// Certificate presented to TLS clients. Without one, the proxy cannot terminate TLS.
    pub(crate) certificate: watch::Receiver<Option<Certificate>>,
    /// Whether unencrypted connections are rejected.
    pub(crate) encryption_required: bool,
    /// The `pg_hba.conf` methods whose cleartext passwords the proxy keeps.
    pub(crate) reuse_passwords: Vec<String>,
    /// Networks of load balancers that send a PROXY protocol header.
    pub(crate) balancers: Vec<Network>,
}

/// A client after the handshake, with its request or the error to send to it.
pub(crate) struct AcceptedClient {
    pub(crate) client: MessageStream,
    pub(crate) request: Result<ClientRequest, ErrorResponse>,
}

/// The kind of connection that a client requests.
pub(crate) enum ClientRequest {
    /// The client requests a session whose messages the proxy can read, as opposed to TLS
    /// passthrough.
    Session(StartupMessage),
    /// The client requests TLS passthrough, and the proxy has connected to a server that is ready
    /// for the TLS handshake.
    Tunnel(TlsTunnel),
}

/// Next step of the client handshake.
enum HandshakeStep {
    /// The handshake is complete: start a session with this startup message.
    Start(StartupMessage),
    /// Terminate TLS with this certificate, either directly or after an SSLRequest.
    TerminateTls(Certificate, IsDirectTls),
    /// Pass TLS through to the server.
    PassTls(IsDirectTls),
    /// Read the client's next packet.
    ReadPacket,
    /// Close the client's connection without starting a session.
    Close,
}

/// Whether the client starts TLS with its first byte, without an SSLRequest.
type IsDirectTls = bool;

/// Encryption methods that the client has requested. Each may be requested once.
#[derive(Debug, Default)]
struct EncryptionRequests {
    tls: bool,
    gss: bool,
}

/// Runs the client handshake within the login timeout. Returns `None` if the client wants no
/// session or has already been rejected.
pub(crate) async fn accept_client(
    mut client: MessageStream,
    port: &ProxyPort,
    connected: &mut ConnectionSlot,
) -> Option<AcceptedClient> {
    let mut deadline = Instant::now() + port.login_timeout;
    let timeout_error = || {
        let message =
            format!("no startup packet received within {} ms", port.login_timeout.as_millis());
        ErrorResponse::protocol_violation(message)
    };
    let (mut requested, peer) = (EncryptionRequests::default(), connected.address);
    let preamble = timeout_at(deadline, read_preamble(&mut client, port, connected)).await;
    let mut next = preamble.unwrap_or_else(|_| Err(timeout_error()));
    loop {
        match next {
            Ok(HandshakeStep::Close) => return None,
            Ok(HandshakeStep::Start(mut start)) => {
                let Err(failure) = admit(&mut client, port, connected, peer, &mut start).await
                else {
                    return Some(AcceptedClient {
                        client,
                        request: Ok(ClientRequest::Session(start)),
                    });
                };
                log_refusal(port, connected, &start.user, &failure);
                if let LoginFailure::Refused(refusal) = failure {
                    increment(&port.cluster.counters.refused);
                    client.close_with_error(&refusal).await;
                }
                return None;
            }
            Err(refusal) => return Some(AcceptedClient { client, request: Err(refusal) }),
            Ok(HandshakeStep::ReadPacket) => {}
            Ok(HandshakeStep::PassTls(direct)) => {
                match open_passthrough(&mut client, port, connected, peer, direct).await {
                    Ok(Some(tunnel)) => {
                        return Some(AcceptedClient {
                            client,
                            request: Ok(ClientRequest::Tunnel(tunnel)),
                        });
                    }
                    // The client may continue in plaintext. The wait for a server does not count
                    // against its timeout.
                    Ok(None) => deadline = Instant::now() + port.login_timeout,
                    Err(LoginFailure::Refused(refusal)) => {
                        return Some(AcceptedClient { client, request: Err(refusal) });
                    }
                    Err(_) => return None,
                }
            }
            Ok(HandshakeStep::TerminateTls(mut certificate, direct)) => {
                if port.connector.has_login_certificate() {
                    certificate.request_client_certificate();
                }
                requested.tls = true;
                let handshake = timeout_at(deadline, client.accept_tls(&certificate, direct)).await;
                client = match handshake {
                    Ok(Ok(client)) => client,
                    // The TLS layer has already told the client.
                    Ok(Err(error)) => {
                        debug!(client = %connected.address, %error, "TLS handshake with the client failed");
                        return None;
                    }
                    Err(_) => return None,
                };
            }
        }
        let read_packets = read_startup_packets(&mut client, port, connected, &mut requested);
        next = timeout_at(deadline, read_packets).await.unwrap_or_else(|_| Err(timeout_error()));
    }
}

/// Applies the proxy's limits and `pg_hba.conf` to a startup message.
async fn admit(
    client: &mut MessageStream,
    port: &ProxyPort,
    connected: &mut ConnectionSlot,
    peer: IpAddr,
    start: &mut StartupMessage,
) -> Result<(), LoginFailure> {
    let (config, is_encrypted) = (&port.frontend, client.stream.is_encrypted());
    connected.database = start.database();
    if start.replication != ReplicationMode::No && port.is_read_only() {
        let hint = "Connect directly to the member, or to the read-write port.";
        let message = "replication connections are not supported on the read-only port";
        return Err(ErrorResponse::unsupported(message, hint).into());
    }
    if config.encryption_required && !client.stream.is_confidential() {
        return Err(ErrorResponse::tls_required(
            is_tls_passthrough(port) || config.certificate.borrow().is_some(),
        )
        .into());
    }
    connected.admit(&port.cluster.settings.name, &start.user)?;
    let address = ClientAddress { address: connected.address, peer };
    let chain =
        port.connector.has_login_certificate().then(|| client.stream.peer_certificates().to_vec());
    start.admission = tokio::select! {
        biased;
        admission = hba::check_login(port, address, is_encrypted, chain.as_deref(), start) => {
            admission?
        }
        () = client.wait_for_close() => return Err(LoginFailure::ClientClosed),
    };
    // The primary may stand in for a standby, and a standby may be promoted. Writes must not
    // succeed by accident.
    if port.is_read_only() {
        start.default_to_read_only();
    }
    Ok(())
}

/// Connects to a server for TLS passthrough, and tells the client whether TLS is available.
async fn open_passthrough(
    client: &mut MessageStream,
    port: &ProxyPort,
    connected: &mut ConnectionSlot,
    peer: IpAddr,
    direct: IsDirectTls,
) -> Result<Option<TlsTunnel>, LoginFailure> {
    connected.admit(&port.cluster.settings.name, "")?;
    let address = ClientAddress { address: connected.address, peer };
    let may_encrypt = tokio::select! {
        biased;
        checked = hba::check_tunnel(port, address) => checked?,
        () = client.wait_for_close() => return Err(LoginFailure::ClientClosed),
    };
    let tunnel =
        if may_encrypt { tls_passthrough::open(client, port, !direct).await? } else { None };
    if !direct {
        client
            .send(&[if tunnel.is_some() { ssl_response::ACCEPTED } else { ssl_response::REFUSED }])
            .await
            .map_err(|_| LoginFailure::ClientClosed)?;
    }
    Ok(tunnel)
}

fn is_tls_passthrough(port: &ProxyPort) -> bool {
    port.cluster.settings.encryption == Encryption::Passthrough
}

/// Handles what precedes the first packet: the PROXY header and direct TLS.
async fn read_preamble(
    client: &mut MessageStream,
    port: &ProxyPort,
    connected: &mut ConnectionSlot,
) -> Result<HandshakeStep, ErrorResponse> {
    let (config, mut address) = (&port.frontend, connected.address);
    if !client.stream.is_unix() && config.balancers.iter().any(|network| network.contains(address))
    {
        let mut header = Vec::new();
        loop {
            match proxy_protocol::parse_header(&header) {
                ProxyHeader::Complete(source) => {
                    address = source.unwrap_or(address);
                    break;
                }
                ProxyHeader::Incomplete(more) => {
                    let filled = header.len();
                    header.resize(filled + more, 0);
                    if client.stream.read_exact(&mut header[filled..]).await.is_err() {
                        // Health checks connect and close without sending anything.
                        return Ok(HandshakeStep::Close);
                    }
                }
                ProxyHeader::Invalid => {
                    let text = format!(
                        "no PROXY header received from {address}, which is in \
                         proxy_protocol_from"
                    );
                    return Err(ErrorResponse::protocol_violation(text));
                }
            }
        }
    }
    if !connected.set_address(address) {
        return Ok(HandshakeStep::Close);
    }
    let certificate = config.certificate.borrow().clone();
    match certificate {
        _ if is_tls_passthrough(port) && client.stream.starts_direct_tls().await => {
            Ok(HandshakeStep::PassTls(true))
        }
        Some(certificate) if client.stream.starts_direct_tls().await => {
            Ok(HandshakeStep::TerminateTls(certificate, true))
        }
        _ => Ok(HandshakeStep::ReadPacket),
    }
}

/// Reads a client's startup packets until one needs action beyond reading on, such as starting TLS
/// or a session.
async fn read_startup_packets(
    client: &mut MessageStream,
    port: &ProxyPort,
    connected: &ConnectionSlot,
    requested: &mut EncryptionRequests,
) -> Result<HandshakeStep, ErrorResponse> {
    let (config, address) = (&port.frontend, connected.address);
    loop {
        let Ok(packet) = client.read_startup_packet().await else {
            return Ok(HandshakeStep::Close);
        };
        let has_proxy_header =
            client.unread.first_chunk().is_some_and(proxy_protocol::starts_header);
        let (requested, is_tls) = match packet {
            Err(_) if has_proxy_header => {
                let text = format!(
                    "received a PROXY header from {address}, which is not in proxy_protocol_from"
                );
                return Err(ErrorResponse::protocol_violation(text));
            }
            Err(refusal) => return Err(refusal),
            Ok(StartupPacket::Startup(start)) => return Ok(HandshakeStep::Start(start)),
            // Most clients send cancel requests unencrypted, whatever their TLS settings.
            Ok(StartupPacket::Cancel(key)) => {
                route_cancel(port, key).await;
                client.close().await;
                return Ok(HandshakeStep::Close);
            }
            Ok(StartupPacket::SslRequest) => (&mut requested.tls, !client.stream.is_unix()),
            Ok(StartupPacket::GssEncRequest) => (&mut requested.gss, false),
        };
        if std::mem::replace(requested, true) {
            return Err(ErrorResponse::protocol_violation("duplicate encryption request"));
        }
        let certificate = config.certificate.borrow().clone();
        let certificate = certificate.filter(|_| is_tls);
        let answer =
            if certificate.is_some() { ssl_response::ACCEPTED } else { ssl_response::REFUSED };
        // Plaintext injected by a third party must not be treated as coming from the client.
        let is_passthrough = is_tls && is_tls_passthrough(port);
        if (certificate.is_some() || is_passthrough) && !client.unread.is_empty() {
            return Err(ErrorResponse::protocol_violation(
                "received unencrypted data after SSL request",
            ));
        }
        if is_passthrough {
            return Ok(HandshakeStep::PassTls(false));
        }
        if client.send(&[answer]).await.is_err() {
            return Ok(HandshakeStep::Close);
        }
        if let Some(certificate) = certificate {
            return Ok(HandshakeStep::TerminateTls(certificate, false));
        }
    }
}
