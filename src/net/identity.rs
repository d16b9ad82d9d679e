//! Credentials of nodes and API clients, and the single check that restricts internal services to
//! nodes.

use std::fmt;
use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant};

use quorate_types::lock::RwLockExt;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ServerConfig};
use subtle::ConstantTimeEq;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::custom_certificate::CustomCertificate;
use crate::node_certificates::{self, CaSeed, NODE_SERVER_NAME, NodeCertificates};
use crate::own_address::OwnAddress;
use crate::peer_secrets::PeerSecrets;
use crate::tls_policy::TlsPolicy;
use crate::{AUTHORIZATION_HEADER, Error, FORWARD_TO_HEADER, PeerInfo, PeerTransport};

/// gRPC metadata key for the name of the caller's control plane.
const CONTROL_PLANE_HEADER: &str = "quorate-control-plane";
/// gRPC metadata key for the secret token with which nodes authenticate to each other.
const TOKEN_HEADER: &str = "quorate-token";
/// gRPC metadata key for the JSON with which a daemon identifies its machine. Other programs send
/// `null`, and earlier releases nothing.
pub const MACHINE_HEADER: &str = "quorate-machine";
/// Error message for a node that uses plaintext when TLS is required.
const PLAINTEXT_REJECTED: &str = "this control plane requires encryption between nodes: the caller runs an older version, or \
     something in the network interferes with TLS";
/// Error message for a node whose connection was authenticated with a retired secret.
const RETIRED_SECRET_REJECTED: &str =
    "this connection was authenticated with a shared secret that is no longer valid";
/// Path prefix of the services that only nodes may call.
pub(super) const INTERNAL_SERVICE_PREFIX: &str = "/quorate.internal.";

/// How long connections between nodes remain accepted after the shared secret that authenticated
/// them was rotated out. Every node reconnects within this time.
const RETIRED_SECRET_GRACE: Duration = Duration::from_secs(60);

/// The credentials that nodes present to each other. Over TLS this is a certificate. Over plaintext
/// it is the control plane's name, to recognize foreign nodes, and a token, to keep them out.
/// Clones share the credentials, including later changes.
#[derive(Clone)]
pub struct NodeIdentity {
    control_plane: MetadataValue<Ascii>,
    machine: MetadataValue<Ascii>,
    pub(crate) address: Option<Arc<OwnAddress>>,
    credentials: Arc<RwLock<NodeCredentials>>,
    tls_policy: Arc<TlsPolicy>,
    peer_secrets: Arc<PeerSecrets>,
}

/// The tokens and certificates that a node currently presents and accepts.
struct NodeCredentials {
    /// Node authentication tokens, one per shared secret, with the preferred secret first.
    tokens: Vec<MetadataValue<Ascii>>,
    certificates: Option<NodeCertificates>,
    /// Certificate presented to API clients instead of the node's own.
    custom_certificate: Option<CustomCertificate>,
    /// Host names and addresses for the certificate of the HTTP ports.
    https_names: Vec<String>,
    /// The node's certificates from before its credentials last changed, and when they were
    /// retired.
    retired: Option<(NodeCertificates, Instant)>,
    /// Version of the node's credentials, incremented on every change.
    version: u64,
}

impl fmt::Debug for NodeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("control_plane", &self.control_plane)
            .finish_non_exhaustive()
    }
}

impl NodeIdentity {
    /// Creates a node's credentials from the control plane's name and the node token. Fails unless
    /// both are valid gRPC metadata.
    pub fn new(control_plane: &str, token: &str) -> Result<Self, Error> {
        Self::from_tokens(control_plane, [token])
    }

    /// Creates a node's credentials like `new`, but with one token per shared secret, the preferred
    /// secret first.
    ///
    /// # Errors
    /// Fails if the name or a token is not valid gRPC metadata.
    pub fn from_tokens<'a>(
        control_plane: &str,
        tokens: impl IntoIterator<Item = &'a str>,
    ) -> Result<Self, Error> {
        let value = |what, text: &str| match text.parse::<MetadataValue<Ascii>>() {
            Ok(value) if !text.is_empty() => Ok(value),
            _ => Err(Error::Identity { what }),
        };
        let control_plane = value("control plane name", control_plane)?;
        let token = |token: &str| {
            let mut token = value("token", token)?;
            token.set_sensitive(true);
            Ok(token)
        };
        let tokens = tokens.into_iter().map(token).collect::<Result<Vec<_>, Error>>()?;
        let credentials = NodeCredentials {
            tokens,
            certificates: None,
            custom_certificate: None,
            https_names: Vec::new(),
            retired: None,
            version: 0,
        };
        let credentials = Arc::new(RwLock::new(credentials));
        Ok(Self {
            control_plane,
            machine: MetadataValue::from_static("null"),
            address: None,
            credentials,
            tls_policy: Arc::default(),
            peer_secrets: Arc::default(),
        })
    }

    /// Adds certificates to the node's credentials, which enables TLS to other nodes that have
    /// them.
    #[must_use]
    pub fn with_certificates(self, keys: NodeCertificates) -> Self {
        self.credentials.write_unpoisoned().certificates = Some(keys);
        self
    }

    /// Sets the value of [`MACHINE_HEADER`].
    ///
    /// # Errors
    /// Fails if it is not valid gRPC metadata.
    pub fn with_machine(self, machine: &str) -> Result<Self, Error> {
        let machine = machine.parse().map_err(|_| Error::Identity { what: "node's address" })?;
        Ok(Self { machine, ..self })
    }

    /// Opens no more connections to other nodes if this machine loses the `advertised` address.
    /// Must be called inside a tokio runtime.
    #[must_use]
    pub fn with_address(self, advertised: String) -> Self {
        Self { address: Some(OwnAddress::track(advertised)), ..self }
    }

    /// Returns the value of [`MACHINE_HEADER`].
    pub fn machine(&self) -> MetadataValue<Ascii> {
        self.machine.clone()
    }

    /// Replaces the presented and accepted credentials with those of `other`. Connections are
    /// re-established at their next call.
    pub fn replace_credentials(&self, other: &Self) {
        let (tokens, keys) = other.with_credentials(|credentials| {
            (credentials.tokens.clone(), credentials.certificates.clone())
        });
        let mut credentials = self.credentials.write_unpoisoned();
        let retired = std::mem::replace(&mut credentials.certificates, keys);
        credentials.retired = retired.map(|keys| (keys, Instant::now()));
        credentials.tokens = tokens;
        credentials.version += 1;
    }

    fn with_credentials<T>(&self, f: impl FnOnce(&NodeCredentials) -> T) -> T {
        f(&self.credentials.read_unpoisoned())
    }

    /// Returns the node's certificates, if any.
    pub fn certificates(&self) -> Option<NodeCertificates> {
        self.with_credentials(|credentials| credentials.certificates.clone())
    }

    /// Sets the certificate that is presented to API clients.
    pub fn set_custom_certificate(&self, custom: CustomCertificate) {
        self.credentials.write_unpoisoned().custom_certificate = Some(custom);
    }

    /// Sets the host names and addresses for the certificate of the HTTP ports. Call it before they
    /// accept connections.
    pub fn set_https_names(&self, names: Vec<String>) {
        self.credentials.write_unpoisoned().https_names = names;
    }

    /// Selects the TLS configuration for the server name (SNI) that the client requested.
    pub(super) fn server_config_for(
        &self,
        keys: &NodeCertificates,
        host: Option<&str>,
        is_http: bool,
    ) -> Arc<ServerConfig> {
        if host == Some(NODE_SERVER_NAME) {
            return keys.server_config();
        }
        let for_clients = self.with_credentials(|credentials| {
            let names = &credentials.https_names;
            match &credentials.custom_certificate {
                Some(custom) => Some(custom.server.clone()),
                None if is_http && !names.is_empty() => keys.https_config(names),
                None => None,
            }
        });
        for_clients.unwrap_or_else(|| keys.server_config())
    }

    /// Returns the change counter of the node's credentials, and whether a rotation of the shared
    /// secret is in progress.
    pub(super) fn version(&self) -> (u64, bool) {
        self.with_credentials(|credentials| {
            (
                credentials.version,
                credentials.certificates.as_ref().is_some_and(NodeCertificates::is_rotating),
            )
        })
    }

    /// Returns the tracker of which shared secret each peer node last presented in a TLS handshake.
    pub fn peer_secrets(&self) -> &Arc<PeerSecrets> {
        &self.peer_secrets
    }

    /// Records which node presented this certificate chain in a successful TLS handshake with
    /// `keys`. Returns the ID of the peer's shared secret, or `None` if the peer is not a node.
    pub(super) fn record_peer(
        &self,
        keys: &NodeCertificates,
        chain: Option<&[CertificateDer<'_>]>,
    ) -> Option<u64> {
        let peer = keys.identify_peer(chain?)?;
        self.peer_secrets.record(&peer);
        Some(peer.secret)
    }

    /// Checks whether a connection authenticated with this secret is still accepted.
    fn accepts_secret(&self, secret: u64) -> bool {
        self.with_credentials(|credentials| {
            let in_grace = |(keys, since): &(NodeCertificates, Instant)| {
                since.elapsed() < RETIRED_SECRET_GRACE && keys.accepts_secret(secret)
            };
            credentials.certificates.as_ref().is_some_and(|keys| keys.accepts_secret(secret))
                || credentials.retired.as_ref().is_some_and(in_grace)
        })
    }

    /// Returns the TLS policy, which also tracks plaintext peers.
    pub fn tls_policy(&self) -> &Arc<TlsPolicy> {
        &self.tls_policy
    }

    /// Checks whether a call to `path` is allowed, given its headers and its connection's `peer`.
    pub(super) fn authorize(
        &self,
        path: &str,
        headers: &HeaderMap,
        peer: Option<&PeerInfo>,
    ) -> Result<(), Status> {
        if let Some(PeerTransport::Encrypted { node: Some(secret) }) =
            peer.map(|peer| peer.transport)
        {
            return match self.accepts_secret(secret) {
                true => Ok(()),
                false => Err(Status::unauthenticated(RETIRED_SECRET_REJECTED)),
            };
        }
        if !path.starts_with(INTERNAL_SERVICE_PREFIX) {
            return Ok(());
        }
        if self.tls_policy.is_required() {
            return Err(Status::unauthenticated(PLAINTEXT_REJECTED));
        }
        let presented = |key| headers.get(key).map(|v| v.as_bytes()).unwrap_or_default();
        if presented(CONTROL_PLANE_HEADER) != self.control_plane.as_encoded_bytes() {
            return Err(Status::permission_denied("this is another control plane"));
        }
        let matches_header = |token: &MetadataValue<Ascii>| {
            bool::from(presented(TOKEN_HEADER).ct_eq(token.as_encoded_bytes()))
        };
        if !self.with_credentials(|presented| presented.tokens.iter().any(matches_header)) {
            return Err(Status::unauthenticated("the token of the control plane does not match"));
        }
        if let Some(address) = peer.and_then(|peer| peer.address) {
            self.tls_policy.record_plaintext_call(&address.ip().to_string());
        }
        Ok(())
    }
}

/// The credentials that a client attaches to each call.
#[derive(Debug, Clone)]
pub enum CallerCredentials {
    /// The caller authenticates as a node of the control plane.
    Node(NodeIdentity),
    /// An API client without credentials.
    Anonymous,
    /// An API client that uses TLS, usually with a token.
    Holder(Holder),
    /// A local client whose calls the local node forwards to the node at this address.
    Forwarded(MetadataValue<Ascii>),
}

/// An API client's token and the CA that it trusts.
#[derive(Clone)]
pub struct Holder {
    /// The client's API token. `None` if the client has no token yet.
    key: Option<MetadataValue<Ascii>>,
    pub(super) client: Arc<ClientConfig>,
}

impl fmt::Debug for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Holder(hidden)")
    }
}

impl Holder {
    /// Creates credentials that send the token only to nodes with a certificate issued by
    /// `authority` (a PEM CA certificate).
    ///
    /// # Errors
    /// Fails if the token or the certificate is invalid.
    pub fn new(key: &str, authority: &str) -> Result<Self, Error> {
        let bearer = format!("Bearer {key}").parse::<MetadataValue<Ascii>>();
        let mut bearer = bearer.map_err(|_| Error::Identity { what: "API token" })?;
        bearer.set_sensitive(true);
        Ok(Self { key: Some(bearer), client: node_certificates::client_config_for_ca(authority)? })
    }

    /// Creates credentials without a token that trust only nodes with a certificate issued by
    /// `authority`.
    ///
    /// # Errors
    /// Fails if the certificate is invalid.
    pub fn without_key(authority: &str) -> Result<Self, Error> {
        Ok(Self { key: None, client: node_certificates::client_config_for_ca(authority)? })
    }

    /// Creates credentials with a node certificate, for a program that can read the shared secret.
    /// `seeds` has the ID and the CA key seed of each secret, the preferred one first.
    ///
    /// # Errors
    /// Fails if `seeds` is empty.
    pub fn from_secrets(control_plane: &str, seeds: &[(u64, [u8; 32])]) -> Result<Self, Error> {
        let seeds: Vec<CaSeed> = seeds.iter().map(|&(id, key)| CaSeed { id, key }).collect();
        // No node has a name with a dot, so a rotation never counts this caller as a node.
        let keys = NodeCertificates::new(control_plane, "local.client", &seeds, None)?;
        Ok(Self { key: None, client: keys.client_config() })
    }
}

impl CallerCredentials {
    /// Creates a local caller whose calls are forwarded to the node at `address`.
    ///
    /// # Errors
    /// Fails if the address is not valid gRPC metadata.
    pub fn forwarded_to(address: &str) -> Result<Self, Error> {
        let node = address.parse().map_err(|_| Error::Address { address: address.to_owned() })?;
        Ok(Self::Forwarded(node))
    }
}

impl Interceptor for CallerCredentials {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        match self {
            CallerCredentials::Node(identity) => {
                metadata.insert(CONTROL_PLANE_HEADER, identity.control_plane.clone());
                metadata.insert(MACHINE_HEADER, identity.machine());
                // Send the oldest token, because a node of an older version knows only the previous
                // secret.
                let token = identity
                    .with_credentials(|node_credentials| node_credentials.tokens.last().cloned());
                token.and_then(|token| metadata.insert(TOKEN_HEADER, token));
            }
            CallerCredentials::Holder(credentials) => {
                credentials.key.clone().and_then(|key| metadata.insert(AUTHORIZATION_HEADER, key));
            }
            CallerCredentials::Forwarded(node) => {
                drop(metadata.insert(FORWARD_TO_HEADER, node.clone()))
            }
            CallerCredentials::Anonymous => {}
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn try_call(caller: CallerCredentials, server: &NodeIdentity, path: &str) -> Result<(), Code> {
        let metadata = caller.clone().call(Request::new(())).unwrap().into_parts().0;
        server.authorize(path, &metadata.into_headers(), None).map_err(|status| status.code())
    }

    #[test]
    fn internal_services_reject_foreign_callers() {
        let ours = NodeIdentity::new("cp", "secret").unwrap();
        let node = |control_plane, token| {
            CallerCredentials::Node(NodeIdentity::new(control_plane, token).unwrap())
        };
        for path in ["/quorate.internal.v1.Raft/Vote", "/quorate.internal.v1.Agent/Call"] {
            assert_eq!(try_call(node("cp", "secret"), &ours, path), Ok(()));
            assert_eq!(try_call(node("other", "secret"), &ours, path), Err(Code::PermissionDenied));
            for token in ["secres", "secretx", "s"] {
                assert_eq!(try_call(node("cp", token), &ours, path), Err(Code::Unauthenticated));
            }
            assert_eq!(
                try_call(CallerCredentials::Anonymous, &ours, path),
                Err(Code::PermissionDenied)
            );
        }
        assert_eq!(
            try_call(CallerCredentials::Anonymous, &ours, "/quorate.v1.ControlPlane/GetStatus"),
            Ok(())
        );
    }

    #[test]
    fn token_is_never_printed() {
        let identity = NodeIdentity::new("cp", "hunter2").unwrap();
        assert!(
            !format!("{identity:?} {:?}", CallerCredentials::Node(identity.clone()))
                .contains("hunter2")
        );
        let error = NodeIdentity::new("cp", "hunter2\n").unwrap_err();
        assert!(!format!("{error} {error:?}").contains("hunter2"));
    }
}
