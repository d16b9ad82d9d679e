//! Opens connections to PostgreSQL servers, with TLS whenever they support it.
//!
//! A server proves its identity in either of two ways: with a certificate issued by the nodes' CA,
//! or through SCRAM channel binding, which succeeds only with a server that knows the user's
//! password.

use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use quorate_pgwire::frames::HEAD;
use quorate_pgwire::protocol::backend;
use quorate_pgwire::refusal::field;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{self, RootCertStore};

use crate::login::{Failure, gone};
use crate::opening::{self, Start};
use crate::settings::ServerEncryption;
use crate::wire::Wire;

/// Timeout for connecting to a server, including the TLS handshake.
const CONNECT: Duration = Duration::from_secs(3);
/// Timeout for the server's first response.
const FIRST: Duration = Duration::from_secs(10);
/// TCP keepalive idle time. A dead server is detected after this time plus three probes within the
/// same time again.
const SERVER_IDLE: Duration = Duration::from_secs(5);

/// CA certificates that verify servers.
#[derive(Clone)]
pub struct Authority(Arc<RootCertStore>);

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Authority({})", self.0.len())
    }
}

impl Authority {
    /// Parses PEM certificates.
    ///
    /// # Errors
    /// A clause that describes the problem.
    pub fn read(text: &str) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(text.as_bytes()) {
            let certificate = certificate.map_err(|_| "holds no certificate that can be read")?;
            roots.add(certificate).map_err(|error| format!("cannot be used: {error}"))?;
        }
        match roots.is_empty() {
            true => Err("holds no certificate".to_owned()),
            false => Ok(Self(Arc::new(roots))),
        }
    }

    /// Checks whether `chain` is signed by this CA and is valid for `host`.
    fn vouches(&self, chain: &[CertificateDer<'_>], host: &str) -> bool {
        let Some((own, between)) = chain.split_first() else { return false };
        let (Ok(own), Ok(host)) = (ParsedCertificate::try_from(own), ServerName::try_from(host))
        else {
            return false;
        };
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let (now, known) = (UnixTime::since_unix_epoch(now), quorate_pgwire::tls::provider());
        let algorithms = known.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&own, &self.0, between, now, algorithms).is_ok()
            && verify_server_name(&own, &host).is_ok()
    }
}

/// Connects to servers according to the configured TLS mode.
pub(crate) struct Reach {
    encryption: ServerEncryption,
    authority: watch::Receiver<Option<Authority>>,
    connector: TlsConnector,
}

impl Reach {
    pub(crate) fn new(
        encryption: ServerEncryption,
        authority: watch::Receiver<Option<Authority>>,
    ) -> Result<Self, rustls::Error> {
        Ok(Self { encryption, authority, connector: connector()? })
    }

    pub(crate) async fn connect(&self, address: &str) -> Result<Wire, String> {
        let connects = async {
            let server = open(address).await?;
            match self.encrypt(server, address).await {
                Ok(server) => Ok(server),
                // The server's certificate or TLS versions may be unsupported.
                Err(_) if self.encryption == ServerEncryption::Prefer => open(address).await,
                Err(error) => Err(error),
            }
        };
        in_time(address, connects).await
    }

    /// Connects to a server and sends the startup message. The response is left for the caller to
    /// read.
    pub(crate) async fn begin(&self, address: &str, start: &Start) -> Result<Wire, Failure> {
        let server = self.connect(address).await.map_err(Failure::Elsewhere)?;
        let (server, is_barred) = ask(server, start).await?;
        if !is_barred
            || self.encryption != ServerEncryption::Prefer
            || !server.stream.is_encrypted()
        {
            return Ok(server);
        }
        // `pg_hba.conf` may admit this user only without TLS. libpq retries in the same way.
        match timeout(CONNECT, open(address)).await {
            Ok(Ok(plain)) => match ask(plain, start).await {
                Ok((plain, false)) => Ok(plain),
                _ => Ok(server),
            },
            _ => Ok(server),
        }
    }

    async fn encrypt(&self, mut server: Wire, address: &str) -> io::Result<Wire> {
        if self.encryption == ServerEncryption::Disable {
            return Ok(server);
        }
        match (encrypts(&mut server).await?, self.encryption) {
            (true, _) => {}
            (false, ServerEncryption::Prefer) => return Ok(server),
            (false, _) => return Err(io::Error::other("it does not encrypt")),
        }
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let authority = self.authority.borrow().clone();
        let is_trusted = |chain: &[CertificateDer<'_>]| {
            self.encryption == ServerEncryption::Prefer
                || authority.is_some_and(|authority| authority.vouches(chain, host))
        };
        Ok(Wire::of(server.stream.connect(&self.connector, is_trusted).await?))
    }
}

pub(crate) fn connector() -> Result<TlsConnector, rustls::Error> {
    let mut config = quorate_pgwire::tls::encrypts_with_anybody()?;
    config.enable_sni = false;
    Ok(Arc::new(config).into())
}

/// Sends the startup message and waits for the response. Also returns whether `pg_hba.conf`
/// rejected the connection.
async fn ask(mut server: Wire, start: &Start) -> Result<(Wire, bool), Failure> {
    let first = async {
        server.send(&start.raw).await?;
        let mut negotiation = Vec::new();
        let mut first = server.message().await?;
        if first.0 == backend::NEGOTIATE_PROTOCOL_VERSION {
            negotiation = std::mem::replace(&mut first, server.message().await?).1;
        }
        Ok((negotiation, first))
    };
    let (negotiation, (tag, said)) = match timeout(FIRST, first).await {
        Ok(first) => first.map_err(gone)?,
        Err(_) => return Err(Failure::Elsewhere("it does not answer".to_owned())),
    };
    let is_barred = tag == backend::ERROR_RESPONSE && field(&said[HEAD..], b'C') == Some("28000");
    server.rest.splice(..0, [negotiation, said].concat());
    Ok((server, is_barred))
}

/// Connects to a server for TLS passthrough. With `send_request`, sends an SSLRequest first and
/// returns `None` if the server declines.
pub(crate) async fn offers_tls(address: &str, asks: bool) -> Result<Option<Wire>, String> {
    let connects = async {
        let mut server = open(address).await?;
        Ok((!asks || encrypts(&mut server).await?).then_some(server))
    };
    in_time(address, connects).await
}

/// Sends an SSLRequest and returns whether the server accepts it.
async fn encrypts(server: &mut Wire) -> io::Result<bool> {
    server.send(&opening::ask_for_tls()).await?;
    // Read exactly one byte: any plaintext after it could have been injected.
    match server.stream.read_u8().await? {
        b'S' => Ok(true),
        b'N' => Ok(false),
        _ => Err(io::Error::other("it does not say whether it encrypts")),
    }
}

async fn in_time<T>(
    address: &str,
    connects: impl Future<Output = io::Result<T>>,
) -> Result<T, String> {
    match timeout(CONNECT, connects).await {
        Ok(connected) => connected.map_err(|error| format!("{address}: {error}")),
        Err(_) => Err(format!("{address}: no connection within {} s", CONNECT.as_secs())),
    }
}

async fn open(address: &str) -> io::Result<Wire> {
    Ok(Wire::new(TcpStream::connect(address).await?, SERVER_IDLE))
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};

    use super::*;

    #[test]
    fn an_authority_vouches_for_its_own_by_name() {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let root = params.self_signed(&key).unwrap();
        let issuer = Issuer::new(params, key);
        let own = KeyPair::generate().unwrap();
        let names = ["10.0.0.1".to_owned(), "db.example.org".to_owned()];
        let own = CertificateParams::new(names).unwrap().signed_by(&own, &issuer).unwrap();
        let (authority, chain) = (Authority::read(&root.pem()).unwrap(), [own.der().clone()]);
        assert!(authority.vouches(&chain, "10.0.0.1"));
        assert!(authority.vouches(&chain, "db.example.org"));
        assert!(!authority.vouches(&chain, "10.0.0.2") && !authority.vouches(&[], "10.0.0.1"));
        let other = KeyPair::generate().unwrap();
        let other = CertificateParams::new(Vec::new()).unwrap().self_signed(&other).unwrap();
        assert!(!Authority::read(&other.pem()).unwrap().vouches(&chain, "10.0.0.1"));
        assert!(Authority::read("").is_err());
    }
}
