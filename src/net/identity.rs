//! Who calls, and which services are open to him: asked here for every call, and nowhere else.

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
/// Metadata key: the token, a secret.
const TOKEN: &str = "quorate-token";
/// What a node is told that does not encrypt where that is required.
const PLAIN_REFUSED: &str = "calls between the nodes of this control plane have to be encrypted: the \
                             caller runs an older version, or something on the way breaks TLS";
/// What a node is told whose connection is older than the secret.
const FORMER_REFUSED: &str = "the secret that this connection was made with is out of force";
/// What the paths of the services begin with that nodes have for each other.
const BETWEEN_NODES: &str = "/quorate.internal.";

/// For how long connections go on that were made with a secret which is out of force: until then each
/// node has made new ones.
const STANDING: Duration = Duration::from_secs(60);

/// What nodes show each other: a certificate, or over a plain connection the name of the control plane,
/// so that strangers are told apart, and a token, so that they are kept out. Clones share it, also
/// where it is changed.
#[derive(Clone)]
pub struct Identity {
    control_plane: MetadataValue<Ascii>,
    shown: Arc<RwLock<Shown>>,
    protection: Arc<Protection>,
    met: Arc<Met>,
}

/// What is shown now.
struct Shown {
    /// One for each secret, the wanted one first.
    tokens: Vec<MetadataValue<Ascii>>,
    keys: Option<Keys>,
    /// What people and programs are shown in the place of the node's own certificate.
    clients: Option<OwnCertificate>,
    /// Keys that are out of force, and since when.
    former: Option<(Keys, Instant)>,
    /// Grows with every change.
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
    /// Checks that both can be sent as metadata.
    pub fn new(control_plane: &str, token: &str) -> Result<Self, Error> {
        Self::of_tokens(control_plane, [token])
    }

    /// The same with a token for each secret, the wanted one first.
    ///
    /// # Errors
    /// The name or a token cannot be sent.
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

    /// With certificates, so that connections to nodes that have them too are encrypted.
    #[must_use]
    pub fn with_keys(self, keys: Keys) -> Self {
        self.shown.write().unwrap_or_else(PoisonError::into_inner).keys = Some(keys);
        self
    }

    /// From now on this is shown and accepted, what `other` shows. Connections are made anew at their
    /// next call.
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

    /// Its certificates, where it has any.
    pub fn keys(&self) -> Option<Keys> {
        self.read(|shown| shown.keys.clone())
    }

    /// From now on people and programs are shown this certificate.
    pub fn show_to_clients(&self, own: OwnCertificate) {
        self.shown.write().unwrap_or_else(PoisonError::into_inner).clients = Some(own);
    }

    /// What is answered to who asks for this host.
    pub(super) fn server_for(&self, keys: &Keys, host: Option<&str>) -> Arc<ServerConfig> {
        let own = self.read(|shown| shown.clients.as_ref().map(|own| own.server.clone()));
        own.filter(|_| host != Some(ANY_NODE)).unwrap_or_else(|| keys.server())
    }

    /// The number of what it shows, and whether that is about to change.
    pub(super) fn version(&self) -> (u64, bool) {
        self.read(|shown| (shown.number, shown.keys.as_ref().is_some_and(Keys::change)))
    }

    /// Which secret others have.
    pub fn met(&self) -> &Arc<Met> {
        &self.met
    }

    /// Takes note of who has shown this chain, which a greeting with `keys` has accepted. Returns the
    /// secret that he has; `None` for one who is no node.
    pub(super) fn meet(&self, keys: &Keys, chain: Option<&[CertificateDer<'_>]>) -> Option<u64> {
        let proven = keys.proven(chain?)?;
        self.met.note(&proven);
        Some(proven.secret)
    }

    /// Whether a connection may go on over which this secret was shown.
    fn accepts(&self, secret: u64) -> bool {
        self.read(|shown| {
            let stands = |(keys, since): &(Keys, Instant)| {
                since.elapsed() < STANDING && keys.accepts(secret)
            };
            shown.keys.as_ref().is_some_and(|keys| keys.accepts(secret))
                || shown.former.as_ref().is_some_and(stands)
        })
    }

    /// Whether plain connections between nodes are allowed, and who has them.
    pub fn protection(&self) -> &Arc<Protection> {
        &self.protection
    }

    /// Whether a call of this path may be made by who shows these headers, over a connection to `peer`.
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

/// Who calls, as each call shows it.
#[derive(Debug, Clone)]
pub enum Caller {
    /// A node of the control plane.
    Node(Identity),
    /// A person or a program, who shows nothing.
    Anybody,
    /// One with a key.
    Holder(Holder),
    /// One on the machine of a node, who calls another node through it: that at this address.
    Through(MetadataValue<Ascii>),
}

/// What a person or a program shows and trusts who has a key.
#[derive(Clone)]
pub struct Holder {
    /// `None` for one who has none yet.
    key: Option<MetadataValue<Ascii>>,
    pub(super) client: Arc<ClientConfig>,
}

impl fmt::Debug for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Holder(hidden)")
    }
}

impl Holder {
    /// The holder of `key`, who shows it only to nodes that `authority` (a certificate as PEM) vouches
    /// for.
    ///
    /// # Errors
    /// One of the two is none.
    pub fn new(key: &str, authority: &str) -> Result<Self, Error> {
        let bearer = format!("Bearer {key}").parse::<MetadataValue<Ascii>>();
        let mut bearer = bearer.map_err(|_| Error::Identity { what: "key" })?;
        bearer.set_sensitive(true);
        Ok(Self { key: Some(bearer), client: keys::client_of(authority)? })
    }

    /// One who shows nothing, and trusts only nodes that `authority` vouches for.
    ///
    /// # Errors
    /// It is no certificate.
    pub fn without_key(authority: &str) -> Result<Self, Error> {
        Ok(Self { key: None, client: keys::client_of(authority)? })
    }
}

impl Caller {
    /// Somebody on the machine of a node, who calls through it the one at `address`.
    ///
    /// # Errors
    /// It is no address.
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
                // A node of an older version knows no more than the one from before.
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

/// Compares in a time that depends on the lengths only.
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
