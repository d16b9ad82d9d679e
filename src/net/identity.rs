//! Credentials of nodes and API clients, and the single check that restricts internal services to
//! nodes.

use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ServerConfig};
use tonic::codegen::http::HeaderMap;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::certificate::OwnCertificate;
use crate::keys::{self, ANY_NODE, Keys};
use crate::met::Met;
use crate::protection::Protection;
use crate::{Error, FOR_NODE, KEY, Peer, Way};

/// Metadata key: name of the control plane.
const CONTROL_PLANE: &str = "quorate-control-plane";
/// Metadata key for the secret node token.
const TOKEN: &str = "quorate-token";
/// Error message for a node that uses plaintext when TLS is required.
const PLAIN_REFUSED: &str = "calls between the nodes of this control plane have to be encrypted: the \
                             caller runs an older version, or something on the way breaks TLS";
/// Error message for a node whose connection was authenticated with a retired secret.
const FORMER_REFUSED: &str = "the secret that this connection was made with is out of force";
/// Path prefix of the services that only nodes may call.
const BETWEEN_NODES: &str = "/quorate.internal.";

/// How long connections authenticated with a retired secret remain accepted. Every node reconnects
/// within this time.
const STANDING: Duration = Duration::from_secs(60);

/// The credentials that nodes present to each other. Over TLS this is a certificate. Over plaintext
/// it is the control plane's name, to recognize foreign nodes, and a token, to keep them out.
/// Clones share the credentials, including later changes.
#[derive(Clone)]
pub struct Identity {
    control_plane: MetadataValue<Ascii>,
    shown: Arc<RwLock<Shown>>,
    protection: Arc<Protection>,
    met: Arc<Met>,
}

/// The current credentials.
struct Shown {
    /// One token per secret, with the preferred secret first.
    tokens: Vec<MetadataValue<Ascii>>,
    keys: Option<Keys>,
    /// Certificate presented to API clients instead of the node's own.
    clients: Option<OwnCertificate>,
    /// The previous certificates, and when they were retired.
    former: Option<(Keys, Instant)>,
    /// Incremented on every change.
    number: u64,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("control_plane", &self.control_plane)
            .finish_non_exhaustive()
    }
}

impl Identity {
    /// Creates an identity. Fails unless both values are valid gRPC metadata.
    pub fn new(control_plane: &str, token: &str) -> Result<Self, Error> {
        Self::of_tokens(control_plane, [token])
    }

    /// Like `new`, with one token per secret and the preferred secret first.
    ///
    /// # Errors
    /// Fails if the name or a token is not valid gRPC metadata.
    pub fn of_tokens<'a>(
        control_plane: &str,
        tokens: impl IntoIterator<Item = &'a str>,
    ) -> Result<Self, Error> {
        let value = |what, text: &str| match text.parse::<MetadataValue<Ascii>>() {
            Ok(value) if !text.is_empty() => Ok(value),
            _ => Err(Error::Identity { what }),
        };
        let control_plane = value("name of the control plane", control_plane)?;
        let token = |token: &str| {
            let mut token = value("token", token)?;
            token.set_sensitive(true);
            Ok(token)
        };
        let tokens = tokens.into_iter().map(token).collect::<Result<Vec<_>, Error>>()?;
        let shown = Shown { tokens, keys: None, clients: None, former: None, number: 0 };
        let shown = Arc::new(RwLock::new(shown));
        Ok(Self { control_plane, shown, protection: Arc::default(), met: Arc::default() })
    }

    /// Adds certificates, which enables TLS to other nodes that have them.
    #[must_use]
    pub fn with_keys(self, keys: Keys) -> Self {
        self.shown.write().unwrap_or_else(PoisonError::into_inner).keys = Some(keys);
        self
    }

    /// Replaces the presented and accepted credentials with those of `other`. Connections are
    /// re-established at their next call.
    pub fn change(&self, other: &Self) {
        let (tokens, keys) = other.read(|shown| (shown.tokens.clone(), shown.keys.clone()));
        let mut shown = self.shown.write().unwrap_or_else(PoisonError::into_inner);
        let former = std::mem::replace(&mut shown.keys, keys);
        shown.former = former.map(|keys| (keys, Instant::now()));
        shown.tokens = tokens;
        shown.number += 1;
    }

    fn read<T>(&self, what: impl FnOnce(&Shown) -> T) -> T {
        what(&self.shown.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the node's certificates, if any.
    pub fn keys(&self) -> Option<Keys> {
        self.read(|shown| shown.keys.clone())
    }

    /// Sets the certificate that is presented to API clients.
    pub fn show_to_clients(&self, own: OwnCertificate) {
        self.shown.write().unwrap_or_else(PoisonError::into_inner).clients = Some(own);
    }

    /// Selects the TLS configuration for the server name (SNI) that the client requested.
    pub(super) fn server_for(&self, keys: &Keys, host: Option<&str>) -> Arc<ServerConfig> {
        let own = self.read(|shown| shown.clients.as_ref().map(|own| own.server.clone()));
        own.filter(|_| host != Some(ANY_NODE)).unwrap_or_else(|| keys.server())
    }

    /// Returns the version of the credentials, and whether a secret rotation is in progress.
    pub(super) fn version(&self) -> (u64, bool) {
        self.read(|shown| (shown.number, shown.keys.as_ref().is_some_and(Keys::change)))
    }

    /// Returns the record of which secret each peer has.
    pub fn met(&self) -> &Arc<Met> {
        &self.met
    }

    /// Records the peer that presented this chain in a successful handshake with `keys`. Returns
    /// the ID of its secret, or `None` if it is not a node.
    pub(super) fn meet(&self, keys: &Keys, chain: Option<&[CertificateDer<'_>]>) -> Option<u64> {
        let proven = keys.proven(chain?)?;
        self.met.note(&proven);
        Some(proven.secret)
    }

    /// Checks whether a connection authenticated with this secret is still accepted.
    fn accepts(&self, secret: u64) -> bool {
        self.read(|shown| {
            let stands = |(keys, since): &(Keys, Instant)| {
                since.elapsed() < STANDING && keys.accepts(secret)
            };
            shown.keys.as_ref().is_some_and(|keys| keys.accepts(secret))
                || shown.former.as_ref().is_some_and(stands)
        })
    }

    /// Returns the TLS policy, which also tracks plaintext peers.
    pub fn protection(&self) -> &Arc<Protection> {
        &self.protection
    }

    /// Checks whether a call to `path` is allowed, given its headers and its connection's `peer`.
    pub(super) fn admits(
        &self,
        path: &str,
        headers: &HeaderMap,
        peer: Option<&Peer>,
    ) -> Result<(), Status> {
        if let Some(Way::Encrypted { node: Some(secret) }) = peer.map(|peer| peer.way) {
            return match self.accepts(secret) {
                true => Ok(()),
                false => Err(Status::unauthenticated(FORMER_REFUSED)),
            };
        }
        if !path.starts_with(BETWEEN_NODES) {
            return Ok(());
        }
        if self.protection.is_required() {
            return Err(Status::unauthenticated(PLAIN_REFUSED));
        }
        let shown = |key| headers.get(key).map(|v| v.as_bytes()).unwrap_or_default();
        if shown(CONTROL_PLANE) != self.control_plane.as_encoded_bytes() {
            return Err(Status::permission_denied("this is another control plane"));
        }
        let is_one = |token: &MetadataValue<Ascii>| equal(shown(TOKEN), token.as_encoded_bytes());
        if !self.read(|shown| shown.tokens.iter().any(is_one)) {
            return Err(Status::unauthenticated("the token of the control plane does not match"));
        }
        if let Some(address) = peer.and_then(|peer| peer.address) {
            self.protection.note_call(&address.ip().to_string());
        }
        Ok(())
    }
}

/// The credentials that a client attaches to each call.
#[derive(Debug, Clone)]
pub enum Caller {
    /// A node of the control plane.
    Node(Identity),
    /// An API client without credentials.
    Anybody,
    /// An API client that uses TLS, usually with a token.
    Holder(Holder),
    /// A local client whose calls the local node forwards to the node at this address.
    Through(MetadataValue<Ascii>),
}

/// An API client's token and the CA that it trusts.
#[derive(Clone)]
pub struct Holder {
    /// `None` if the client has no token yet.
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
        let mut bearer = bearer.map_err(|_| Error::Identity { what: "key" })?;
        bearer.set_sensitive(true);
        Ok(Self { key: Some(bearer), client: keys::client_of(authority)? })
    }

    /// Creates credentials without a token that trust only nodes with a certificate issued by
    /// `authority`.
    ///
    /// # Errors
    /// Fails if the certificate is invalid.
    pub fn without_key(authority: &str) -> Result<Self, Error> {
        Ok(Self { key: None, client: keys::client_of(authority)? })
    }
}

impl Caller {
    /// Creates a local caller whose calls are forwarded to the node at `address`.
    ///
    /// # Errors
    /// Fails if the address is not valid gRPC metadata.
    pub fn through(address: &str) -> Result<Self, Error> {
        let node = address.parse().map_err(|_| Error::Address { address: address.to_owned() })?;
        Ok(Self::Through(node))
    }
}

impl Interceptor for Caller {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        match self {
            Caller::Node(identity) => {
                metadata.insert(CONTROL_PLANE, identity.control_plane.clone());
                // Send the oldest token, because a node of an older version knows only the previous
                // secret.
                let token = identity.read(|shown| shown.tokens.last().cloned());
                token.and_then(|token| metadata.insert(TOKEN, token));
            }
            Caller::Holder(holder) => {
                holder.key.clone().and_then(|key| metadata.insert(KEY, key));
            }
            Caller::Through(node) => drop(metadata.insert(FOR_NODE, node.clone())),
            Caller::Anybody => {}
        }
        Ok(request)
    }
}

/// Compares in constant time for inputs of equal length.
fn equal(a: &[u8], b: &[u8]) -> bool {
    if a.len() != b.len() {
        return false;
    }
    let difference = a.iter().zip(b).fold(0, |acc, (x, y)| std::hint::black_box(acc | (x ^ y)));
    std::hint::black_box(difference) == 0
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn asks(caller: Caller, server: &Identity, path: &str) -> Result<(), Code> {
        let shown = caller.clone().call(Request::new(())).unwrap().into_parts().0;
        server.admits(path, &shown.into_headers(), None).map_err(|status| status.code())
    }

    #[test]
    fn strangers_are_refused_where_nodes_talk_to_each_other() {
        let ours = Identity::new("cp", "secret").unwrap();
        let node =
            |control_plane, token| Caller::Node(Identity::new(control_plane, token).unwrap());
        for path in ["/quorate.internal.v1.Raft/Vote", "/quorate.internal.v1.Agent/Call"] {
            assert_eq!(asks(node("cp", "secret"), &ours, path), Ok(()));
            assert_eq!(asks(node("other", "secret"), &ours, path), Err(Code::PermissionDenied));
            for token in ["secres", "secretx", "s"] {
                assert_eq!(asks(node("cp", token), &ours, path), Err(Code::Unauthenticated));
            }
            assert_eq!(asks(Caller::Anybody, &ours, path), Err(Code::PermissionDenied));
        }
        assert_eq!(asks(Caller::Anybody, &ours, "/quorate.v1.ControlPlane/GetStatus"), Ok(()));
    }

    #[test]
    fn the_token_is_never_shown() {
        let identity = Identity::new("cp", "hunter2").unwrap();
        assert!(!format!("{identity:?} {:?}", Caller::Node(identity.clone())).contains("hunter2"));
        let error = Identity::new("cp", "hunter2\n").unwrap_err();
        assert!(!format!("{error} {error:?}").contains("hunter2"));
    }
}
