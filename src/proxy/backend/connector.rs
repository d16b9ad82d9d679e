//! Opens connections to PostgreSQL servers, with TLS whenever they support it.
//!
//! A server proves its identity in either of two ways: with a certificate issued by the nodes' CA,
//! or through SCRAM channel binding, which succeeds only with a server that knows the user's
//! password.

use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use quorate_config::ServerEncryption;
use quorate_pgwire::error_response::error_field;
use quorate_pgwire::frames::HEADER_BYTES;
use quorate_pgwire::protocol::{backend, field};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{self, RootCertStore};

use super::late_connections::{Answered, LateConnections};
use crate::auth::credentials::Credentials;
use crate::auth::login::{
    AuthenticatedBackend, FileValuesCache, LoginFailure, reauthenticate, server_lost,
};
use crate::frontend::certificate::Certificate;
use crate::frontend::startup::StartupMessage;
use crate::message_stream::MessageStream;

/// Timeout for a server to accept a connection, and then for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for PostgreSQL's first response on a new connection.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// TCP keepalive idle time. A dead server is detected after this time plus three probes within the
/// same time again.
const SERVER_KEEPALIVE_IDLE: Duration = Duration::from_secs(5);

/// CA certificates that verify servers.
#[derive(Clone)]
pub struct CaBundle(Arc<RootCertStore>);

impl fmt::Debug for CaBundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Authority({})", self.0.len())
    }
}

impl CaBundle {
    /// Parses CA certificates from PEM text.
    ///
    /// # Errors
    /// A clause that describes the problem.
    pub fn from_pem(text: &str) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(text.as_bytes()) {
            let certificate = certificate.map_err(|_| "contains no valid certificate")?;
            roots.add(certificate).map_err(|error| format!("cannot be used: {error}"))?;
        }
        match roots.is_empty() {
            true => Err("contains no certificate".to_owned()),
            false => Ok(Self(Arc::new(roots))),
        }
    }

    /// Checks whether `chain` is signed by this CA and is valid for `host`.
    fn verifies(&self, chain: &[CertificateDer<'_>], host: &str) -> bool {
        let Some((leaf, intermediates)) = chain.split_first() else { return false };
        let (Ok(leaf), Ok(host)) = (ParsedCertificate::try_from(leaf), ServerName::try_from(host))
        else {
            return false;
        };
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let (now, crypto) =
            (UnixTime::since_unix_epoch(now), quorate_pgwire::tls::crypto_provider());
        let algorithms = crypto.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&leaf, &self.0, intermediates, now, algorithms)
            .is_ok()
            && verify_server_name(&leaf, &host).is_ok()
    }
}

/// Connects to servers according to the configured TLS mode.
pub(crate) struct BackendConnector {
    encryption: ServerEncryption,
    authority: watch::Receiver<Option<CaBundle>>,
    login_certificate: watch::Receiver<Option<Certificate>>,
    tls: TlsConnector,
    late: LateConnections,
    pub(crate) file_values: FileValuesCache,
}

impl BackendConnector {
    pub(crate) fn new(
        encryption: ServerEncryption,
        authority: watch::Receiver<Option<CaBundle>>,
        login_certificate: watch::Receiver<Option<Certificate>>,
    ) -> Result<Self, rustls::Error> {
        Ok(Self {
            encryption,
            authority,
            login_certificate,
            tls: tls_connector()?,
            late: LateConnections::default(),
            file_values: FileValuesCache::default(),
        })
    }

    pub(crate) fn has_login_certificate(&self) -> bool {
        self.login_certificate.borrow().is_some()
    }

    pub(crate) async fn connect(&self, address: &str) -> Result<MessageStream, String> {
        self.connect_with(address, &self.tls).await
    }

    async fn connect_with(
        &self,
        address: &str,
        tls: &TlsConnector,
    ) -> Result<MessageStream, String> {
        if self.encryption == ServerEncryption::Disable {
            return with_connect_timeout(address, connect_tcp(address)).await;
        }
        let answered = with_connect_timeout(address, self.late.request_tls(address)).await?;
        let handshake = async {
            match self.negotiate_tls(answered, address, tls).await {
                // The server's certificate or TLS versions may be unsupported.
                Err(_) if self.encryption == ServerEncryption::Prefer => connect_tcp(address).await,
                result => result,
            }
        };
        with_connect_timeout(address, handshake).await
    }

    /// Connects to a server for TLS passthrough. With `send_request`, sends an SSLRequest first and
    /// returns `None` if the server declines.
    pub(crate) async fn connect_for_passthrough(
        &self,
        address: &str,
        send_request: bool,
    ) -> Result<Option<MessageStream>, String> {
        if !send_request {
            return with_connect_timeout(address, connect_tcp(address)).await.map(Some);
        }
        let answered = with_connect_timeout(address, self.late.request_tls(address)).await?;
        Ok(answered.accepts_tls.then_some(answered.server))
    }

    /// Connects to a server and sends the startup message. The response is left for the caller to
    /// read.
    pub(crate) async fn connect_and_start(
        &self,
        address: &str,
        start: &StartupMessage,
    ) -> Result<MessageStream, LoginFailure> {
        self.connect_as(address, start, &Credentials::default()).await
    }

    /// Like [`Self::connect_and_start`], with the proxy's login certificate if `keys` allow it.
    pub(crate) async fn connect_as(
        &self,
        address: &str,
        start: &StartupMessage,
        keys: &Credentials,
    ) -> Result<MessageStream, LoginFailure> {
        let tls = match &*self.login_certificate.borrow() {
            Some(certificate) if keys.uses_login_certificate() => certificate.connector.clone(),
            _ => self.tls.clone(),
        };
        let server = self.connect_with(address, &tls).await.map_err(LoginFailure::TryNextServer)?;
        let (server, is_rejected) = send_startup(server, start).await?;
        if !is_rejected
            || self.encryption != ServerEncryption::Prefer
            || !server.stream.is_encrypted()
        {
            return Ok(server);
        }
        // `pg_hba.conf` may admit this user only without TLS. libpq retries in the same way.
        match timeout(CONNECT_TIMEOUT, connect_tcp(address)).await {
            Ok(Ok(plain)) => match send_startup(plain, start).await {
                Ok((plain, false)) => Ok(plain),
                _ => Ok(server),
            },
            _ => Ok(server),
        }
    }

    /// Opens another session for an authenticated client. The caller sets the deadline.
    pub(crate) async fn log_in(
        &self,
        address: &str,
        start: &StartupMessage,
        keys: &Credentials,
    ) -> Result<AuthenticatedBackend, LoginFailure> {
        let server = self.connect_as(address, start, keys).await?;
        reauthenticate(server, start, keys, &self.file_values).await
    }

    async fn negotiate_tls(
        &self,
        Answered { server, accepts_tls }: Answered,
        address: &str,
        tls: &TlsConnector,
    ) -> io::Result<MessageStream> {
        match (accepts_tls, self.encryption) {
            (true, _) => {}
            (false, ServerEncryption::Prefer) => return Ok(server),
            (false, _) => return Err(io::Error::other("the server does not support TLS")),
        }
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let authority = self.authority.borrow().clone();
        let is_trusted = |chain: &[CertificateDer<'_>]| {
            self.encryption == ServerEncryption::Prefer
                || authority.is_some_and(|authority| authority.verifies(chain, host))
        };
        Ok(MessageStream::from_stream(server.stream.connect_tls(tls, is_trusted).await?))
    }
}

pub(crate) fn tls_connector() -> Result<TlsConnector, rustls::Error> {
    let mut config = quorate_pgwire::tls::unverified_tls_config()?;
    config.enable_sni = false;
    Ok(Arc::new(config).into())
}

/// Sends the startup message and waits for the response. Also returns whether `pg_hba.conf`
/// rejected the connection.
async fn send_startup(
    mut server: MessageStream,
    start: &StartupMessage,
) -> Result<(MessageStream, bool), LoginFailure> {
    let first = async {
        server.send(&start.raw).await?;
        let mut negotiation = Vec::new();
        let mut first = server.read_message().await?;
        if first.0 == backend::NEGOTIATE_PROTOCOL_VERSION {
            negotiation = std::mem::replace(&mut first, server.read_message().await?).1;
        }
        Ok((negotiation, first))
    };
    let (negotiation, (tag, response)) = match timeout(FIRST_RESPONSE_TIMEOUT, first).await {
        Ok(first) => first.map_err(server_lost)?,
        Err(_) => {
            return Err(LoginFailure::TryNextServer(
                "timed out waiting for the server's response".to_owned(),
            ));
        }
    };
    let is_rejected = tag == backend::ERROR_RESPONSE
        && error_field(&response[HEADER_BYTES..], field::CODE) == Some("28000");
    server.unread.splice(..0, [negotiation, response].concat());
    Ok((server, is_rejected))
}

async fn with_connect_timeout<T>(
    address: &str,
    attempt: impl Future<Output = io::Result<T>>,
) -> Result<T, String> {
    match timeout(CONNECT_TIMEOUT, attempt).await {
        Ok(connected) => connected.map_err(|error| format!("{address}: {error}")),
        Err(_) => {
            Err(format!("{address}: connection timed out after {} s", CONNECT_TIMEOUT.as_secs()))
        }
    }
}

pub(super) async fn connect_tcp(address: &str) -> io::Result<MessageStream> {
    Ok(MessageStream::new(TcpStream::connect(address).await?, SERVER_KEEPALIVE_IDLE))
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};

    use super::*;

    #[test]
    fn ca_verifies_issuer_and_host_name() {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let root = params.self_signed(&key).unwrap();
        let issuer = Issuer::new(params, key);
        let leaf = KeyPair::generate().unwrap();
        let names = ["10.0.0.1".to_owned(), "db.example.org".to_owned()];
        let leaf = CertificateParams::new(names).unwrap().signed_by(&leaf, &issuer).unwrap();
        let (authority, chain) = (CaBundle::from_pem(&root.pem()).unwrap(), [leaf.der().clone()]);
        assert!(authority.verifies(&chain, "10.0.0.1"));
        assert!(authority.verifies(&chain, "db.example.org"));
        assert!(!authority.verifies(&chain, "10.0.0.2") && !authority.verifies(&[], "10.0.0.1"));
        let other = KeyPair::generate().unwrap();
        let other = CertificateParams::new(Vec::new()).unwrap().self_signed(&other).unwrap();
        assert!(!CaBundle::from_pem(&other.pem()).unwrap().verifies(&chain, "10.0.0.1"));
        assert!(CaBundle::from_pem("").is_err());
    }
}
