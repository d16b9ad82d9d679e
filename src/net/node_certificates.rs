//! TLS certificates of nodes, derived from the shared secret so that nothing has to be distributed,
//! renewed or backed up.
//!
//! Every node derives the same CA key from the secret and issues itself a certificate at each
//! start. Nodes ignore validity dates between each other: an expired certificate or a wrong clock
//! must never cost a lease.
//!
//! During secret rotation a node has two secrets and a certificate for each. Both sides of a
//! handshake list the CAs they trust, so two nodes always find one in common.

use std::sync::{Arc, OnceLock};

use p256::pkcs8::EncodePrivateKey as _;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    ResolvesClientCert, Resumption, WantsClientCert, verify_server_cert_signed_by_trust_anchor,
    verify_server_name,
};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, DistinguishedName,
    RootCertStore, ServerConfig, SignatureScheme,
};

use crate::{Error, https_certificate};

/// ALPN name of HTTP/2, which gRPC clients in other languages require.
pub(super) const ALPN_H2: &[u8] = b"h2";

/// Server name that a client requests to reach any node of the control plane, whatever its address.
/// Every node certificate has this name and a node-specific one (see [`node_dns_name`]).
pub(super) const NODE_SERVER_NAME: &str = "node.quorate.internal";

/// Version of the certificate profile, written in the first line of a server's certificate file.
/// Change it whenever the X.509 extensions change, so that stored certificates are reissued.
const PROFILE: &str = "profile 2";

/// Returns the DNS name of a node. A `0` is appended because a DNS label must end with a letter or
/// digit, and a node name need not.
fn node_dns_name(node: &str) -> String {
    format!("{node}0.{NODE_SERVER_NAME}")
}

fn node_from_dns_name(host: &str) -> Option<&str> {
    host.strip_suffix(NODE_SERVER_NAME)?.strip_suffix("0.")
}

/// Key material derived from one shared secret.
#[derive(Clone, Copy)]
pub struct CaSeed {
    /// ID of the shared secret from which the CA is derived.
    pub id: u64,
    /// Seed of the CA's private key. It depends only on the secret.
    pub key: [u8; 32],
}

/// A node's certificates and trusted CAs, with the TLS configurations built from them.
#[derive(Clone)]
pub struct NodeCertificates(Arc<NodeCertificatesInner>);

struct NodeCertificatesInner {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    /// One certificate authority per shared secret, with the preferred secret first.
    authorities: Vec<CertificateAuthority>,
    /// The current CA's certificate, cross-signed by the previous CA, as PEM.
    cross_signed: Option<String>,
    /// The CAs of the HTTP ports, in the same order as `authorities`.
    https_authorities: Vec<CertificateAuthority>,
    /// The TLS configuration of the HTTP ports, built at the first HTTPS connection.
    https: OnceLock<Option<Arc<ServerConfig>>>,
}

/// The certificate authority derived from one secret.
pub(super) struct CertificateAuthority {
    id: u64,
    certificate: Certificate,
    pub(super) issuer: Issuer<'static, KeyPair>,
    params: CertificateParams,
    /// A trust store that contains only this CA.
    roots: RootCertStore,
}

/// A peer's identity, as verified from its certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VerifiedPeer {
    /// Node name.
    pub node: String,
    /// ID of the shared secret from which the peer's CA is derived.
    pub secret: u64,
}

impl NodeCertificates {
    /// Issues the certificates of `node`. In `seeds`, the preferred secret comes first and the one
    /// being retired last. `cross_signed` is the cross-signed PEM certificate saved from an earlier
    /// rotation.
    ///
    /// # Errors
    /// Fails if a name is not valid in a certificate, or if `seeds` is empty.
    pub fn new(
        control_plane: &str,
        node: &str,
        seeds: &[CaSeed],
        cross_signed: Option<&str>,
    ) -> Result<Self, Error> {
        let result = build_certificates(control_plane, node, seeds, cross_signed);
        result.map_err(|source| Error::Keys { source })
    }

    pub(super) fn server_config(&self) -> Arc<ServerConfig> {
        self.0.server.clone()
    }

    pub(super) fn client_config(&self) -> Arc<ClientConfig> {
        self.0.client.clone()
    }

    /// Returns the CA certificates as PEM, which clients use to verify nodes.
    pub fn ca_pem(&self) -> String {
        self.0.authorities.iter().map(|authority| authority.certificate.pem()).collect()
    }

    /// Returns the CA certificates as PEM that verify the nodes' HTTP ports.
    pub fn https_ca_pem(&self) -> String {
        self.0.https_authorities.iter().map(|authority| authority.certificate.pem()).collect()
    }

    /// Returns the TLS configuration of the HTTP ports. Only the `names` of the first call count.
    pub(super) fn https_config(&self, names: &[String]) -> Option<Arc<ServerConfig>> {
        let build = || {
            https_certificate::server_config(self.0.https_authorities.first()?, names)
                .inspect_err(
                    |error| tracing::warn!(%error, "could not issue the HTTPS certificate"),
                )
                .ok()
        };
        self.0.https.get_or_init(build).clone()
    }

    /// Returns the cross-signed PEM certificate that lets clients of the previous CA trust the
    /// current one.
    pub fn cross_signed_pem(&self) -> Option<&str> {
        self.0.cross_signed.as_deref()
    }

    /// Checks whether peers that authenticate with the shared secret of this ID are accepted.
    pub(super) fn accepts_secret(&self, secret: u64) -> bool {
        self.0.authorities.iter().any(|authority| authority.id == secret)
    }

    /// Checks whether a rotation of the shared secret is in progress, so that the node has more
    /// than one.
    pub(super) fn is_rotating(&self) -> bool {
        self.0.authorities.len() > 1
    }

    /// Identifies the peer node from a certificate chain that a TLS handshake has accepted.
    pub(super) fn identify_peer(&self, chain: &[CertificateDer<'_>]) -> Option<VerifiedPeer> {
        // Ignore intermediates: a cross-signed certificate does not prove possession of the
        // previous secret.
        let leaf = chain.first()?;
        let certificate = ParsedCertificate::try_from(leaf).ok()?;
        let algorithms = provider().signature_verification_algorithms.all;
        let signed = |authority: &&CertificateAuthority| {
            let roots = &authority.roots;
            verify_server_cert_signed_by_trust_anchor(
                &certificate,
                roots,
                &[],
                FIXED_TIME,
                algorithms,
            )
            .is_ok()
        };
        let secret = self.0.authorities.iter().find(signed)?.id;
        verify_server_name(&certificate, &ServerName::try_from(NODE_SERVER_NAME).ok()?).ok()?;
        let parsed = webpki::EndEntityCert::try_from(leaf).ok()?;
        let node = parsed.valid_dns_names().find_map(node_from_dns_name);
        Some(VerifiedPeer { node: node.unwrap_or_default().to_owned(), secret })
    }

    /// Issues a server certificate for these host names and addresses. Returns the chain and the
    /// private key as PEM. The chain's first line records what it was issued for, so that a stored
    /// certificate can be reused.
    ///
    /// # Errors
    /// Fails if a name is reserved or not valid in a certificate.
    pub fn issue_server_certificate(&self, names: &[String]) -> Result<(String, String), Error> {
        let make = || -> Result<(String, String), BoxError> {
            let authority = self.0.authorities.first().ok_or("no shared secret is configured")?;
            let is_reserved = |name: &&String| {
                let name = name.trim_end_matches('.').to_ascii_lowercase();
                name.ends_with(".quorate.internal")
            };
            if let Some(name) = names.iter().find(is_reserved) {
                return Err(format!("{name} is reserved for node certificates").into());
            }
            let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
            let common = names.first().map(String::as_str).unwrap_or_default();
            let mut leaf = certificate_params(common, names)?;
            leaf.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
            let leaf = leaf.signed_by(&key, &authority.issuer)?.pem();
            let cross_signed = self.cross_signed_pem().unwrap_or_default();
            let header = format!("For {} by {:016x}, {PROFILE}", names.join(" "), authority.id);
            Ok((format!("{header}\n{leaf}{cross_signed}"), key.serialize_pem()))
        };
        make().map_err(|source| Error::Keys { source })
    }
}

pub(super) type BoxError = Box<dyn std::error::Error + Send + Sync>;

fn build_certificates(
    control_plane: &str,
    node: &str,
    seeds: &[CaSeed],
    cross_signed: Option<&str>,
) -> Result<NodeCertificates, BoxError> {
    let authorities = seeds.iter().map(|seed| CertificateAuthority::new(control_plane, seed));
    let authorities = authorities.collect::<Result<Vec<_>, _>>()?;
    let cross_signed = match (authorities.as_slice(), cross_signed) {
        ([preferred, .., previous], _) => {
            let mut params = preferred.params.clone();
            params.use_authority_key_identifier_extension = true;
            let signed = params.signed_by(preferred.issuer.key(), &previous.issuer)?;
            Some(signed.pem())
        }
        (_, saved) => saved.map(str::to_owned),
    };
    let intermediate =
        cross_signed.as_ref().map(|pem| CertificateDer::from_pem_slice(pem.as_bytes()));
    let intermediate = intermediate.transpose()?;
    let mut roots = RootCertStore::empty();
    for authority in &authorities {
        roots.add(authority.certificate.der().clone())?;
    }
    let roots = Arc::new(roots);

    let provider = Arc::new(provider());
    let mut leaf = certificate_params(node, &[NODE_SERVER_NAME.to_owned(), node_dns_name(node)])?;
    leaf.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    leaf.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let mut resolver = Vec::new();
    for (number, authority) in authorities.iter().enumerate() {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut chain = vec![leaf.signed_by(&key, &authority.issuer)?.der().clone()];
        chain.extend(intermediate.clone().filter(|_| number == 0));
        let key = PrivateKeyDer::try_from(key.serialize_der())?;
        let certified = Arc::new(CertifiedKey::from_der(chain, key, &provider)?);
        resolver
            .extend(authority.roots.subjects().into_iter().map(|name| (name, certified.clone())));
    }
    if resolver.is_empty() {
        return Err("no shared secret is configured".into());
    }
    let resolver = Arc::new(CertResolver(resolver));

    let client_verifier =
        WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
    // API clients present no certificate. Their permissions are checked on each call.
    let client_verifier = client_verifier.allow_unauthenticated().build()?;
    let mut server = ServerConfig::builder_with_details(provider.clone(), Arc::new(FixedClock))
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(client_verifier)
        .with_cert_resolver(resolver.clone());
    server.alpn_protocols = vec![ALPN_H2.to_vec()];
    // Connections between nodes are few and long-lived, so session resumption gains nothing.
    server.send_tls13_tickets = 0;

    let mut client =
        client_config_builder(roots, provider, false)?.with_client_cert_resolver(resolver);
    client.alpn_protocols = vec![ALPN_H2.to_vec()];
    client.resumption = Resumption::disabled();
    let (server, client) = (Arc::new(server), Arc::new(client));
    let https = seeds.iter().map(|seed| https_certificate::authority(control_plane, seed));
    Ok(NodeCertificates(Arc::new(NodeCertificatesInner {
        https_authorities: https.collect::<Result<_, _>>()?,
        https: OnceLock::new(),
        server,
        client,
        authorities,
        cross_signed,
    })))
}

impl CertificateAuthority {
    /// Derives the CA for a control plane and a secret. The result is the same on every node.
    pub(super) fn new(control_plane: &str, seed: &CaSeed) -> Result<Self, BoxError> {
        // A private key must be below the order of the curve, which holds for any 255-bit number.
        let mut key = seed.key;
        key[0] &= 0x7f;
        let key = p256::SecretKey::from_slice(&key)?.to_pkcs8_der()?;
        let key = KeyPair::try_from(key.as_bytes())?;
        let mut params = certificate_params(control_plane, &[])?;
        // The secret's ID in the subject distinguishes the CAs of one control plane.
        let unit = DnType::OrganizationalUnitName;
        params.distinguished_name.push(unit, format!("{:016x}", seed.id));
        // Allow one intermediate: the cross-signed CA of the next secret.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        // A self-signed certificate needs no authority key identifier.
        params.use_authority_key_identifier_extension = false;
        let certificate = params.self_signed(&key)?;
        let mut roots = RootCertStore::empty();
        roots.add(certificate.der().clone())?;
        let issuer = Issuer::new(params.clone(), key);
        Ok(Self { id: seed.id, certificate, issuer, params, roots })
    }
}

/// Selects which of a node's TLS certificates to present, by the names of the CAs that the peer
/// trusts. The preferred certificate comes first.
#[derive(Debug)]
struct CertResolver(Vec<(DistinguishedName, Arc<CertifiedKey>)>);

impl CertResolver {
    /// Returns the first of the node's certificates whose CA the peer trusts, or else the one from
    /// the preferred shared secret.
    fn select(&self, is_trusted: impl Fn(&DistinguishedName) -> bool) -> Option<Arc<CertifiedKey>> {
        let trusted = self.0.iter().find(|(authority, _)| is_trusted(authority));
        trusted.or(self.0.first()).map(|(_, certified)| certified.clone())
    }
}

impl ResolvesServerCert for CertResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let trusted = hello.certificate_authorities().unwrap_or_default();
        self.select(|authority| trusted.iter().any(|name| name.as_ref() == authority.as_ref()))
    }
}

impl ResolvesClientCert for CertResolver {
    fn resolve(&self, trusted: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.select(|authority| trusted.contains(&authority.as_ref()))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Starts a TLS client configuration that trusts nodes certified by the CAs in `roots`. With
/// `allow_cross_signed`, it also trusts nodes whose CA comes from a newer shared secret and is
/// cross-signed by one of `roots`.
fn client_config_builder(
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
    allow_cross_signed: bool,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, rustls::Error> {
    let algorithms = provider.signature_verification_algorithms;
    let names = roots.subjects();
    // Offer only X25519. A node picks P-384 when offered, which costs more than all the rest of the
    // handshake.
    let kx_groups = vec![ring::kx_group::X25519];
    let provider = Arc::new(CryptoProvider { kx_groups, ..Arc::unwrap_or_clone(provider) });
    Ok(ClientConfig::builder_with_details(provider, Arc::new(FixedClock))
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(NodeCertVerifier {
            roots,
            names,
            algorithms,
            allow_cross_signed,
        })))
}

/// Builds the TLS configuration of a client that trusts these PEM CA certificates and has no
/// certificate itself.
pub(super) fn client_config_for_ca(authority: &str) -> Result<Arc<ClientConfig>, Error> {
    let make = || -> Result<ClientConfig, BoxError> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(authority.as_bytes()) {
            roots.add(certificate?)?;
        }
        if roots.is_empty() {
            return Err("no certificate found".into());
        }
        let mut client = client_config_builder(Arc::new(roots), Arc::new(provider()), true)?
            .with_no_client_auth();
        client.alpn_protocols = vec![ALPN_H2.to_vec()];
        Ok(client)
    };
    make().map(Arc::new).map_err(|source| Error::Authority { source })
}

/// Builds parameters for a non-expiring certificate with common name `name`, valid for `hosts`.
pub(super) fn certificate_params(
    name: &str,
    hosts: &[String],
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.push(DnType::OrganizationName, "Quorate");
    params.distinguished_name.push(DnType::CommonName, name);
    // RFC 5280, section 4.2.1.1, which strict verifiers enforce.
    params.use_authority_key_identifier_extension = true;
    params.not_before = rcgen::date_time_ymd(2000, 1, 1);
    params.not_after = rcgen::date_time_ymd(9999, 12, 31);
    Ok(params)
}

/// Returns the `ring` provider. Post-quantum key exchange would need another library that takes
/// minutes to compile, and traffic between nodes has no value a day later.
#[allow(deprecated)]
pub(super) fn provider() -> CryptoProvider {
    ring::default_provider()
}

/// A fixed time at which every node certificate is valid.
const FIXED_TIME: UnixTime = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1 << 30));

/// A fixed clock for TLS between nodes, which disables expiry checks.
#[derive(Debug)]
struct FixedClock;

impl TimeProvider for FixedClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(FIXED_TIME)
    }
}

/// TLS certificate verifier that accepts any node of the control plane at any address, because
/// anyone with the shared secret could issue a certificate for any address anyway.
#[derive(Debug)]
struct NodeCertVerifier {
    roots: Arc<RootCertStore>,
    names: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
    /// Whether intermediate (cross-signed) certificates are accepted.
    allow_cross_signed: bool,
}

/// Length of the shared secret's ID at the end of the name of the CA derived from it. The CAs of
/// one control plane differ only in this suffix.
const ID_CHARS: usize = 16;

impl NodeCertVerifier {
    /// Checks whether the certificate is also valid for TLS clients. No PostgreSQL certificate is,
    /// whatever names an older version has put into it.
    fn is_valid_for_clients(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> bool {
        let Ok(parsed) = webpki::EndEntityCert::try_from(certificate) else { return false };
        let (algorithms, roots) = (self.algorithms.all, &self.roots.roots);
        let usage = webpki::KeyUsage::client_auth();
        parsed
            .verify_for_usage(algorithms, roots, intermediates, FIXED_TIME, usage, None, None)
            .is_ok()
    }

    /// Checks whether the certificate was issued for this control plane, but by a CA derived from a
    /// different shared secret.
    fn has_other_secret(&self, certificate: &CertificateDer<'_>) -> bool {
        let Ok(parsed) = webpki::EndEntityCert::try_from(certificate) else { return false };
        let plane =
            |name: &[u8]| name.get(..name.len().saturating_sub(ID_CHARS)).map(<[u8]>::to_vec);
        let Some(issuer) = plane(parsed.issuer()).filter(|name| !name.is_empty()) else {
            return false;
        };
        let mut ours = self.names.iter().filter_map(|name| plane(name.as_ref()));
        ours.any(|name| name.ends_with(&issuer))
    }
}

impl ServerCertVerifier for NodeCertVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let certificate = ParsedCertificate::try_from(end_entity)?;
        let intermediate = if self.allow_cross_signed { intermediates } else { &[] };
        let (roots, algorithms) = (&self.roots, self.algorithms.all);
        match verify_server_cert_signed_by_trust_anchor(
            &certificate,
            roots,
            intermediate,
            FIXED_TIME,
            algorithms,
        ) {
            Err(_) if self.has_other_secret(end_entity) => {
                Err(CertificateError::BadSignature.into())
            }
            Err(error) => Err(error),
            Ok(()) if !self.is_valid_for_clients(end_entity, intermediate) => {
                Err(CertificateError::InvalidPurpose.into())
            }
            Ok(()) => {
                // Check the name too: this CA also signs the certificates of PostgreSQL and the
                // proxy, whose keys other users can read.
                let name = ServerName::try_from(NODE_SERVER_NAME)
                    .map_err(|_| CertificateError::NotValidForName)?;
                verify_server_name(&certificate, &name).map(|()| ServerCertVerified::assertion())
            }
        }
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        // TLS 1.2 is not offered.
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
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

    fn root_hint_subjects(&self) -> Option<&[DistinguishedName]> {
        Some(&self.names)
    }
}

/// Returns why the peer is not a node of this control plane, if the error is about its certificate.
pub(super) fn untrusted_peer_reason(error: &rustls::Error) -> Option<&'static str> {
    let rustls::Error::InvalidCertificate(reason) = error else { return None };
    Some(match reason {
        CertificateError::UnknownIssuer => "this is another control plane",
        CertificateError::BadSignature => "the secret of the control plane does not match",
        _ => "the peer's certificate does not belong to this control plane",
    })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const OLD: CaSeed = CaSeed { id: 1, key: [1; 32] };
    const NEW: CaSeed = CaSeed { id: 2, key: [2; 32] };

    /// Verifies a server's chain like a client that enforces RFC 5280.
    fn verify_strictly(server: &NodeCertificates, authority: &str) {
        let (chain, _) = server.issue_server_certificate(&["db.example.org".to_owned()]).unwrap();
        let script = r#"printf %s "$CHAIN" | openssl verify -x509_strict -purpose sslserver \
                        -CAfile <(printf %s "$AUTHORITY") -untrusted <(printf %s "$CHAIN")"#;
        let mut openssl = Command::new("bash");
        let output = openssl.args(["-c", script]).env("CHAIN", chain).env("AUTHORITY", authority);
        let output = output.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    #[test]
    fn strict_verifiers_accept_the_certificates_of_servers() {
        let keys = |seeds: &[CaSeed]| NodeCertificates::new("plane", "n1", seeds, None).unwrap();
        verify_strictly(&keys(&[OLD]), &keys(&[OLD]).ca_pem());
        // During secret rotation, clients may trust either CA.
        verify_strictly(&keys(&[NEW, OLD]), &keys(&[OLD]).ca_pem());
        verify_strictly(&keys(&[NEW, OLD]), &keys(&[NEW]).ca_pem());
    }

    /// Runs a TLS handshake in memory, for tests.
    fn handshake(
        client: Arc<ClientConfig>,
        server: Arc<ServerConfig>,
    ) -> Result<(), rustls::Error> {
        handshake_with(NODE_SERVER_NAME, client, server)
    }

    fn handshake_with(
        name: &'static str,
        client: Arc<ClientConfig>,
        server: Arc<ServerConfig>,
    ) -> Result<(), rustls::Error> {
        let name = ServerName::try_from(name).unwrap();
        let mut client = rustls::ClientConnection::new(client, name)?;
        let mut server = rustls::ServerConnection::new(server)?;
        while client.is_handshaking() {
            let mut bytes = Vec::new();
            client.write_tls(&mut bytes).unwrap();
            server.read_tls(&mut bytes.as_slice()).unwrap();
            server.process_new_packets()?;
            bytes.clear();
            while server.wants_write() {
                server.write_tls(&mut bytes).unwrap();
            }
            assert!(!bytes.is_empty());
            let mut unread = bytes.as_slice();
            while !unread.is_empty() {
                client.read_tls(&mut unread).unwrap();
                client.process_new_packets()?;
            }
        }
        // The server verifies a client's certificate only after the client has finished.
        let mut bytes = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut bytes).unwrap();
        }
        let mut unread = bytes.as_slice();
        while !unread.is_empty() {
            server.read_tls(&mut unread).unwrap();
            server.process_new_packets()?;
        }
        Ok(())
    }

    type ChainAndKey = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

    fn postgres_certificate(keys: &NodeCertificates) -> ChainAndKey {
        let (chain, key) = keys.issue_server_certificate(&["db.example.org".to_owned()]).unwrap();
        let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).map(Result::unwrap).collect();
        (chain, PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap())
    }

    fn server_with((chain, key): ChainAndKey) -> Arc<ServerConfig> {
        let server = ServerConfig::builder_with_provider(Arc::new(provider()));
        let server = server.with_protocol_versions(&[&TLS13]).unwrap().with_no_client_auth();
        Arc::new(server.with_single_cert(chain, key).unwrap())
    }

    /// Starts the configuration of an ordinary TLS client that trusts these PEM certificates.
    fn client_trusting(authority: &str) -> ConfigBuilder<ClientConfig, WantsClientCert> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(authority.as_bytes()) {
            roots.add(certificate.unwrap()).unwrap();
        }
        let client = ClientConfig::builder_with_provider(Arc::new(provider()));
        client.with_protocol_versions(&[&TLS13]).unwrap().with_root_certificates(roots)
    }

    #[test]
    fn postgresql_certificate_cannot_call_as_a_node() {
        for seeds in [&[OLD][..], &[NEW, OLD]] {
            let keys = NodeCertificates::new("plane", "n1", seeds, None).unwrap();
            let (chain, key) = postgres_certificate(&keys);
            assert_eq!(keys.identify_peer(&chain), None);
            let client = client_trusting(&keys.ca_pem()).with_client_auth_cert(chain, key);
            let refused = handshake(Arc::new(client.unwrap()), keys.server_config()).unwrap_err();
            assert!(matches!(refused, rustls::Error::InvalidCertificate(_)), "{refused}");
        }
    }

    #[test]
    fn server_certificate_with_the_name_of_nodes_is_refused() {
        let keys = NodeCertificates::new("plane", "n1", &[OLD], None).unwrap();
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let mut leaf = certificate_params("db", &[NODE_SERVER_NAME.to_owned()]).unwrap();
        leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let leaf = leaf.signed_by(&key, &keys.0.authorities[0].issuer).unwrap();
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let server = server_with((vec![leaf.der().clone()], key));
        let refused = handshake(keys.client_config(), server).unwrap_err();
        assert_eq!(refused, CertificateError::InvalidPurpose.into());
    }

    #[test]
    fn https_clients_accept_the_node_but_not_postgresql_on_the_same_host() {
        const HOST: &str = "db.example.org";
        let keys = NodeCertificates::new("plane", "n1", &[OLD], None).unwrap();
        let other = NodeCertificates::new("plane", "n2", &[OLD], None).unwrap();
        let client = Arc::new(client_trusting(&other.https_ca_pem()).with_no_client_auth());
        let https = keys.https_config(&[HOST.to_owned(), "10.0.0.1".to_owned()]).unwrap();
        handshake_with(HOST, client.clone(), https.clone()).unwrap();
        handshake_with("10.0.0.1", client.clone(), https.clone()).unwrap();
        handshake_with(HOST, client, server_with(postgres_certificate(&keys))).unwrap_err();
        handshake(keys.client_config(), https).unwrap_err();
    }

    #[test]
    fn postgresql_certificate_is_not_accepted_as_a_node_certificate() {
        let keys = NodeCertificates::new("plane", "n1", &[OLD], None).unwrap();
        let postgres = server_with(postgres_certificate(&keys));
        for client in [keys.client_config(), client_config_for_ca(&keys.ca_pem()).unwrap()] {
            handshake(client.clone(), keys.server_config()).unwrap();
            let refused = handshake(client, postgres.clone()).unwrap_err();
            assert!(untrusted_peer_reason(&refused).is_some(), "{refused}");
        }
        for name in
            [NODE_SERVER_NAME, "NODE.quorate.internal.", "*.quorate.internal", &node_dns_name("n1")]
        {
            assert!(keys.issue_server_certificate(&[name.to_owned()]).is_err(), "{name}");
        }
    }
}
