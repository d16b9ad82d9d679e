//! Loads and validates an operator-provided TLS certificate, which is presented to API clients.
//! Nodes authenticate each other with the shared secret, independently of this certificate.

use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use x509_cert::der::Decode as _;

use crate::node_certificates::{ALPN_H2, provider};

/// An operator-provided certificate and private key, ready to present to clients.
#[derive(Clone)]
pub struct CustomCertificate {
    pub(super) server: Arc<ServerConfig>,
    /// The certificate's expiry time, since the Unix epoch.
    pub expires_at: Duration,
}

impl CustomCertificate {
    /// Parses and validates a PEM certificate chain and key. `host` is the name by which clients
    /// reach this node.
    ///
    /// # Errors
    /// Returns the problem as a sentence fragment. It never includes the key.
    pub fn from_pem(chain: &str, key: &str, host: &str, now: Duration) -> Result<Self, String> {
        let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<Vec<_>, _>>();
        let chain = chain.map_err(|_| "contains no readable certificate")?;
        let Some(leaf) = chain.first().cloned() else {
            return Err("contains no certificate".into());
        };
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes());
        let key = key.map_err(|_| "has an unreadable private key: expected unencrypted PEM")?;
        let decoded = x509_cert::Certificate::from_der(&leaf);
        let decoded = decoded.map_err(|e| format!("contains an invalid certificate: {e}"))?;
        let validity = &decoded.tbs_certificate.validity;
        let (valid_from, expires_at) =
            (validity.not_before.to_unix_duration(), validity.not_after.to_unix_duration());
        if now >= expires_at {
            return Err("has expired".to_owned());
        }
        if now < valid_from {
            return Err("is not valid yet".to_owned());
        }
        let parsed = ParsedCertificate::try_from(&leaf);
        let named = ServerName::try_from(host).ok().zip(parsed.ok());
        if named.is_none_or(|(host, leaf)| verify_server_name(&leaf, &host).is_err()) {
            return Err(format!(
                "is not valid for {host}, the host name that clients use for this node"
            ));
        }
        let provider = Arc::new(provider());
        let certified = CertifiedKey::from_der(chain, key, &provider);
        let certified = certified.map_err(|_| "does not match the private key")?;
        let server =
            ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]);
        let server = server.map_err(|e| e.to_string())?.with_no_client_auth();
        let mut server = server.with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
        server.alpn_protocols = vec![ALPN_H2.to_vec()];
        Ok(Self { server: Arc::new(server), expires_at })
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    /// Returns roughly January 1 of a year from 2024 on, as time since the Unix epoch.
    fn year(year: u64) -> Duration {
        Duration::from_secs((year - 1970) * 31_557_600)
    }

    #[test]
    fn certificate_is_validated() {
        let key = KeyPair::generate().unwrap();
        let names = ["db1.example.org".to_owned(), "10.0.0.1".to_owned()];
        let mut params = CertificateParams::new(names).unwrap();
        params.not_before = date_time_ymd(2025, 1, 1);
        params.not_after = date_time_ymd(2030, 1, 1);
        let chain = params.self_signed(&key).unwrap().pem();
        let key = key.serialize_pem();
        let read = |chain: &str, key: &str, host, now| {
            CustomCertificate::from_pem(chain, key, host, now)
                .map(|certificate| certificate.expires_at)
        };
        for host in ["db1.example.org", "10.0.0.1"] {
            let expires_at = read(&chain, &key, host, year(2027)).unwrap();
            assert!(expires_at > year(2029) && expires_at < year(2031));
        }
        let other = KeyPair::generate().unwrap().serialize_pem();
        for (chain, key, host, now, expected) in [
            (&*chain, &*key, "db2.example.org", 2027, "is not valid for db2.example.org"),
            (&chain, &key, "10.0.0.1", 2031, "has expired"),
            (&chain, &key, "10.0.0.1", 2024, "is not valid yet"),
            (&chain, &other, "10.0.0.1", 2027, "does not match the private key"),
            (&chain, "x", "10.0.0.1", 2027, "an unreadable private key"),
            ("x", &key, "10.0.0.1", 2027, "contains no certificate"),
        ] {
            let error = read(chain, key, host, year(now)).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
