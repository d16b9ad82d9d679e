//! TLS settings for clients that verify the server in their own way.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WantsClientCert};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, ConfigBuilder, DigitallySignedStruct, SignatureScheme};

/// Returns the TLS crypto provider. Post-quantum key exchange would need another library, which
/// takes minutes to compile.
#[allow(deprecated)]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    // PostgreSQL before 18 accepts only P-256. Offering another group first would cost a round
    // trip, and P-384 an extra millisecond.
    let kx_groups =
        vec![ring::kx_group::SECP256R1, ring::kx_group::X25519, ring::kx_group::SECP384R1];
    Arc::new(CryptoProvider { kx_groups, ..ring::default_provider() })
}

/// Returns a TLS configuration that accepts any certificate. The peer is verified later, by channel
/// binding or by its certificate.
///
/// # Errors
/// The TLS library supports no safe protocol version.
pub fn unverified_tls_config() -> Result<ClientConfig, rustls::Error> {
    let mut config = tls_config_builder(|_, _, _| Ok(()))?.with_no_client_auth();
    // Every connection does a full handshake, because channel binding data is valid for one
    // connection only.
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Begins a TLS configuration in which `check` accepts or rejects the server's certificate. The
/// server must still prove that it has the certificate's key.
///
/// # Errors
/// The TLS library supports no safe protocol version.
pub fn tls_config_builder<F>(
    check: F,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, rustls::Error>
where
    F: Fn(ServerChain<'_>, &ServerName<'_>, UnixTime) -> Result<(), rustls::Error>
        + Send
        + Sync
        + 'static,
{
    let provider = crypto_provider();
    let verifier = CustomVerifier { algorithms: provider.signature_verification_algorithms, check };
    Ok(ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier)))
}

/// The certificates that a server has sent.
#[derive(Debug, Clone, Copy)]
pub struct ServerChain<'a> {
    pub end_entity: &'a CertificateDer<'a>,
    pub intermediates: &'a [CertificateDer<'a>],
}

struct CustomVerifier<F> {
    algorithms: WebPkiSupportedAlgorithms,
    check: F,
}

impl<F> std::fmt::Debug for CustomVerifier<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CustomVerifier")
    }
}

impl<F> ServerCertVerifier for CustomVerifier<F>
where
    F: Fn(ServerChain<'_>, &ServerName<'_>, UnixTime) -> Result<(), rustls::Error> + Send + Sync,
{
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        (self.check)(ServerChain { end_entity, intermediates }, name, now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
