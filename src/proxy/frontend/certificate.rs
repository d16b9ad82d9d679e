//! The proxy's TLS certificates, and SCRAM channel binding.
//!
//! A SCRAM login can be bound to the certificate that the client received (`tls-server-end-point`,
//! RFC 5929, section 4). That prevents a man-in-the-middle attack even if the client does not
//! verify the certificate.

use std::fmt;
use std::sync::Arc;

use sha2::{Digest as _, Sha256, Sha384, Sha512};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{NoClientAuth, NoServerSessionStorage};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{self, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use x509_cert::der::Decode as _;

use crate::auth::client_certificate::DeferredVerifier;

/// ALPN protocol name that direct TLS clients send (PostgreSQL manual, section 55.2.11).
pub(crate) const ALPN_PROTOCOL: &[u8] = b"postgresql";

/// A certificate and private key with which the proxy accepts TLS clients, or logs in at servers.
#[derive(Clone)]
pub struct Certificate {
    pub(crate) acceptor: TlsAcceptor,
    /// Like `acceptor`, but asks the client for an optional certificate.
    mutual_acceptor: TlsAcceptor,
    pub(crate) connector: TlsConnector,
    /// The `tls-server-end-point` channel binding data.
    pub(crate) channel_binding: Option<Box<[u8]>>,
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Certificate(hidden)")
    }
}

impl Certificate {
    /// Parses a certificate chain and its private key from PEM.
    ///
    /// # Errors
    /// A clause that describes the problem. It never contains the key.
    pub fn from_pem(chain: &str, key: &str) -> Result<Self, String> {
        let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<Vec<_>, _>>();
        let chain = chain.map_err(|_| "contains no valid certificate")?;
        let Some(leaf) = chain.first() else { return Err("contains no certificate".to_owned()) };
        let end_point = channel_binding(leaf);
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(
            |_| "has an unreadable private key: it must be in PEM format, without a passphrase",
        )?;
        let provider = quorate_pgwire::tls::crypto_provider();
        let key = CertifiedKey::from_der(chain, key, &provider).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => "does not match the private key".to_owned(),
            error => format!("cannot be used: {error}"),
        })?;
        let resolver = Arc::new(SingleCertAndKey::from(key));
        let acceptor = |verifier: Arc<dyn ClientCertVerifier>| {
            let mut config = ServerConfig::builder_with_provider(provider.clone())
                .with_safe_default_protocol_versions()
                .map_err(|error| error.to_string())?
                .with_client_cert_verifier(verifier)
                .with_cert_resolver(resolver.clone());
            config.alpn_protocols = vec![ALPN_PROTOCOL.to_vec()];
            // Like PostgreSQL, disable session resumption: every connection does a full handshake.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            Ok::<TlsAcceptor, String>(Arc::new(config).into())
        };
        let mut client =
            quorate_pgwire::tls::unverified_tls_config().map_err(|error| error.to_string())?;
        client.client_auth_cert_resolver = resolver.clone();
        Ok(Self {
            acceptor: acceptor(Arc::new(NoClientAuth))?,
            mutual_acceptor: acceptor(Arc::new(DeferredVerifier(
                provider.signature_verification_algorithms,
            )))?,
            connector: Arc::new(client).into(),
            channel_binding: end_point,
        })
    }

    /// Makes the handshake ask the client for a certificate.
    pub(crate) fn request_client_certificate(&mut self) {
        self.acceptor = self.mutual_acceptor.clone();
    }
}

/// Returns the channel binding data for a certificate: its digest under its signature's hash
/// function. `None` if PostgreSQL clients cannot compute one either.
pub(crate) fn channel_binding(certificate: &CertificateDer<'_>) -> Option<Box<[u8]>> {
    let parsed = x509_cert::Certificate::from_der(certificate).ok()?;
    match parsed.signature_algorithm.oid.to_string().as_str() {
        // RSA with MD5, SHA-1 and SHA-256; ECDSA with SHA-1 and SHA-256.
        "1.2.840.113549.1.1.4"
        | "1.2.840.113549.1.1.5"
        | "1.2.840.113549.1.1.11"
        | "1.2.840.10045.4.1"
        | "1.2.840.10045.4.3.2" => Some(Sha256::digest(certificate).to_vec().into()),
        "1.2.840.113549.1.1.12" | "1.2.840.10045.4.3.3" => {
            Some(Sha384::digest(certificate).to_vec().into())
        }
        "1.2.840.113549.1.1.13" | "1.2.840.10045.4.3.4" => {
            Some(Sha512::digest(certificate).to_vec().into())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};

    use super::*;

    fn signed_by(key: &KeyPair) -> rcgen::Certificate {
        CertificateParams::new(["db.example.org".to_owned()]).unwrap().self_signed(key).unwrap()
    }

    #[test]
    fn certificate_requires_matching_key() {
        let (key, other) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
        let chain = signed_by(&key).pem();
        let (key, other) = (key.serialize_pem(), other.serialize_pem());
        // Certificate and key may share a file.
        let both = format!("For db.example.org\n{chain}{key}");
        assert!(
            Certificate::from_pem(&chain, &key).is_ok()
                && Certificate::from_pem(&both, &both).is_ok()
        );
        for (chain, key, expected) in [
            (&*chain, &*other, "does not match the private key"),
            (&chain, &chain, "unreadable private key"),
            ("", &key, "contains no certificate"),
        ] {
            let error = Certificate::from_pem(chain, key).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn channel_binding_uses_the_signature_hash() {
        let length = |algorithm| {
            let key = KeyPair::generate_for(algorithm).unwrap();
            channel_binding(signed_by(&key).der()).map(|digest| digest.len())
        };
        assert_eq!(length(&rcgen::PKCS_ECDSA_P256_SHA256), Some(32));
        assert_eq!(length(&PKCS_ECDSA_P384_SHA384), Some(48));
        // Ed25519 has no separate hash function.
        assert_eq!(length(&PKCS_ED25519), None);
        assert_eq!(channel_binding(&CertificateDer::from(vec![0x30, 0])), None);
    }
}
