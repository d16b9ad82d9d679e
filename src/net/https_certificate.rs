//! The certificate that a node presents on its HTTP ports.
//!
//! HTTPS clients verify a host name. PostgreSQL has a certificate for the same host name, so this
//! one comes from a separate CA, which signs nothing else. That CA is derived from the shared
//! secret too.

use std::sync::Arc;

use rcgen::{ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256};
use ring::hmac;
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use rustls::version::TLS13;

use crate::node_certificates::{
    BoxError, CaSeed, CertificateAuthority, certificate_params, provider,
};

/// Derives the HTTPS CA from the seed of the nodes' CA.
pub(super) fn authority(
    control_plane: &str,
    seed: &CaSeed,
) -> Result<CertificateAuthority, BoxError> {
    let key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &seed.key), b"https");
    let seed = CaSeed { id: seed.id, key: key.as_ref().try_into()? };
    CertificateAuthority::new(&format!("{control_plane} HTTPS"), &seed)
}

/// Issues a certificate for these host names and addresses, and builds the TLS configuration that
/// presents it.
pub(super) fn server_config(
    authority: &CertificateAuthority,
    names: &[String],
) -> Result<Arc<ServerConfig>, BoxError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let mut leaf = certificate_params(names.first().ok_or("no host name")?, names)?;
    leaf.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let chain = vec![leaf.signed_by(&key, &authority.issuer)?.der().clone()];
    let server = ServerConfig::builder_with_provider(Arc::new(provider()))
        .with_protocol_versions(&[&TLS13])?
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::try_from(key.serialize_der())?)?;
    Ok(Arc::new(server))
}
