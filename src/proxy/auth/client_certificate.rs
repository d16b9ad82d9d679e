//! Verifies client certificates against the CA and the revocation lists that PostgreSQL uses.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};
use x509_cert::der::Decode as _;
use x509_cert::der::oid::ObjectIdentifier;

const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");

/// The content of `ssl_ca_file` and `ssl_crl_file`.
#[derive(Debug)]
pub(crate) struct ClientAuthority {
    /// Each of them must accept a certificate.
    verifiers: Vec<Arc<dyn ClientCertVerifier>>,
    /// As in OpenSSL, these only complete a chain, and so can be revoked.
    intermediates: Vec<CertificateDer<'static>>,
    /// Unix time at which the first root expires. A verifier ignores the dates of its roots.
    valid_until: u64,
    authorities: Vec<u8>,
    revocations: Option<Vec<u8>>,
}

impl ClientAuthority {
    /// Returns `None` unless both files are usable in full.
    pub(crate) fn from_pem(authorities: &[u8], revocations: Option<&[u8]>) -> Option<Self> {
        let (mut roots, mut intermediates) = (RootCertStore::empty(), Vec::new());
        let (now, mut valid_until) = (UnixTime::now().as_secs(), u64::MAX);
        for certificate in CertificateDer::pem_slice_iter(authorities) {
            let certificate = certificate.ok()?;
            let parsed = x509_cert::Certificate::from_der(&certificate).ok()?.tbs_certificate;
            let validity = [parsed.validity.not_before, parsed.validity.not_after];
            let [from, until] = validity.map(|time| time.to_unix_duration().as_secs());
            if parsed.subject != parsed.issuer {
                intermediates.push(certificate);
            } else if (from..=until).contains(&now) {
                valid_until = valid_until.min(until);
                roots.add(certificate).ok()?;
            }
        }
        let lists = CertificateRevocationListDer::pem_slice_iter(revocations.unwrap_or_default());
        let lists = lists.collect::<Result<Vec<_>, _>>().ok()?;
        if revocations.is_some() && lists.is_empty() {
            return None;
        }
        let provider = quorate_pgwire::tls::crypto_provider();
        let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
        let all = builder.clone().with_crls(lists.clone()).enforce_revocation_expiration();
        let mut verifiers = vec![all.build().ok()?];
        // A verifier reads only the first list of each issuer, and a later one may be newer.
        for list in lists.into_iter().skip(1) {
            let one = builder.clone().with_crls([list]).allow_unknown_revocation_status();
            verifiers.push(one.build().ok()?);
        }
        let (authorities, revocations) = (authorities.to_vec(), revocations.map(<[u8]>::to_vec));
        Some(Self { verifiers, intermediates, valid_until, authorities, revocations })
    }

    /// Verifies a client's chain, and returns the common name in its certificate, if there is one.
    pub(crate) fn verify(
        &self,
        chain: &[CertificateDer<'static>],
    ) -> Result<Option<Vec<u8>>, rustls::Error> {
        if UnixTime::now().as_secs() > self.valid_until {
            let remaining = Self::from_pem(&self.authorities, self.revocations.as_deref());
            return remaining.ok_or(rustls::CertificateError::Expired)?.verify(chain);
        }
        let (leaf, sent) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let intermediates = [sent, &self.intermediates].concat();
        for verifier in &self.verifiers {
            verifier.verify_client_cert(leaf, &intermediates, UnixTime::now())?;
        }
        Ok(common_name(leaf))
    }
}

/// The subject's first common name, which is the one that PostgreSQL uses.
fn common_name(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let subject = x509_cert::Certificate::from_der(certificate).ok()?.tbs_certificate.subject;
    let mut attributes = subject.0.iter().flat_map(|name| name.0.iter());
    let name = attributes.find(|attribute| attribute.oid == COMMON_NAME)?.value.value();
    (!name.is_empty() && !name.contains(&0)).then(|| name.to_vec())
}

/// Checks in the TLS handshake only that the client has its certificate's private key. The chain is
/// verified later, if the client's `pg_hba.conf` rule requires a certificate.
#[derive(Debug)]
pub(crate) struct DeferredVerifier(pub(crate) WebPkiSupportedAlgorithms);

impl ClientCertVerifier for DeferredVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
