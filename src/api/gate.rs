//! Authentication and role-based authorization for every call of the control API. No other module
//! performs them.
//!
//! ```text
//!   over the node's Unix socket    root or the daemon's user: full access
//!   with an API token              the token's role, see `domain::access`
//!   forwarded by another node      the identity that the node asserts
//!   without credentials            full access, until the API is closed
//! ```

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quorate_domain::access::{Access, Caller, CallerWay, KeyProblem, Role};
use quorate_domain::rule;
use quorate_domain::rule::Rule;
use quorate_domain::view::View;
use quorate_net::{FOR_NODE, KEY, Peer, Way};
use quorate_types::{KeyName, WallMillis};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::metadata::AsciiMetadataValue;
use tonic::server::NamedService;

use crate::error::Error;
use crate::source::Source;

/// Metadata key in which a forwarding node asserts the original caller.
const CALLER: &str = "quorate-caller";
/// The method called by a joining node, which has no credentials yet.
const JOIN: &str = "JoinNode";
/// Prefix of every API token, so that a leaked one can be recognized.
const KEY_HEAD: &str = "quorate";

tokio::task_local! {
    static KNOWN: Known;
}

/// The authenticated caller and its role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Known {
    caller: Caller,
    role: Role,
}

/// Returns the caller of the request that the current task serves.
pub fn caller() -> Option<Caller> {
    KNOWN.try_with(|known| known.caller.clone()).ok()
}

/// Attaches the current caller's identity to a call to another node.
pub(super) fn introduce<T>(call: &mut tonic::Request<T>) {
    let said = KNOWN.try_with(serde_json::to_vec).ok().and_then(Result::ok);
    if let Some(said) = said.and_then(|said| AsciiMetadataValue::try_from(said).ok()) {
        call.metadata_mut().insert(CALLER, said);
    }
}

/// Requires `role` for one option of a call that is otherwise open to lower roles.
pub(super) fn demand(role: Role, what: &'static str) -> Result<(), Error> {
    match KNOWN.try_with(|known| known.role) {
        Ok(has) if has < role => Err(Denied::Role { has, wanted: role, what }.into()),
        _ => Ok(()),
    }
}

/// Reason for refusing a caller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    /// The caller sent no credentials.
    #[error("this control plane answers only callers with a key, and root on a node")]
    Closed,
    /// The API token is malformed or unknown.
    #[error("this key opens nothing: it was removed, or belongs to another control plane")]
    Key,
    /// The API token has expired.
    #[error("the time of the key {name} is over")]
    Over { name: KeyName },
    /// The caller's role is insufficient.
    #[error("{what} takes the role {wanted}, and this key has the role {has}")]
    Role {
        /// The caller's role.
        has: Role,
        /// The required role.
        wanted: Role,
        /// The requested action.
        what: &'static str,
    },
    /// The node secret was requested over an unencrypted connection.
    #[error("a node gets the secret only over an encrypted connection")]
    Plain,
    /// An API token was sent, or would be returned, in clear text.
    #[error("API tokens are accepted and issued only over TLS, the local socket or loopback")]
    PlainToken,
    /// The call is addressed to a node outside this control plane.
    #[error("{address:?} is not the address of a controller that this node knows")]
    Target { address: String },
}

impl Denied {
    /// Returns the rule that identifies this refusal.
    pub fn rule(&self) -> Rule {
        match self {
            Self::Closed => rule!("access.closed"),
            Self::Key => rule!("access.key"),
            Self::Over { .. } => rule!("access.key-ended"),
            Self::Role { .. } => rule!("access.role"),
            Self::Plain => rule!("access.encrypted"),
            Self::PlainToken => rule!("access.token-encrypted"),
            Self::Target { .. } => rule!("access.target"),
        }
    }
}

/// Returns the role that a method requires, and its description for error messages.
fn needed(method: &str) -> Option<(Role, &'static str)> {
    use Role::{Admin, Operator, Viewer};
    Some(match method {
        "GetStatus" | "WatchStatus" | "ListOperations" | "GetOperation" | "History"
        | "WatchHistory" | "Explain" | "Diagnose" | "ListNodes" | "ListClusters"
        | "GetConnection" => (Viewer, "this"),
        // Logs may contain users' statements and passwords.
        "ReadLogs" => (Operator, "to read logs"),
        // This call reveals only the number of clients.
        "ReportClients" => (Viewer, "to tell of clients"),
        "ListClients" => (Operator, "to see who is connected"),
        // A proxy on an application host has a viewer's token. It can answer only the commands that it was sent.
        "WatchProxyCommands" | "ReportProxyResult" => (Viewer, "to run a proxy"),
        "RunProxyCommand" => (Operator, "to administer proxies"),
        // Parameters may hold passwords.
        "DescribeNode" => (Operator, "to read the configuration of a node"),
        "GetSpec" | "SpecHistory" => (Operator, "to read the specification"),
        "Switchover" => (Operator, "a switchover"),
        "Failover" => (Operator, "a failover"),
        "Restart" => (Operator, "a restart"),
        "Reload" => (Operator, "a reload"),
        "Reinitialise" => (Operator, "to copy a member anew"),
        "Restore" => (Admin, "to take a cluster back in time"),
        "Pause" | "Resume" => (Operator, "a pause"),
        "CancelOperation" => (Operator, "to call an operation off"),
        // `archive_command` and libraries run programs on the hosts.
        "UpdateSpec" => (Admin, "to change the specification"),
        "GetSnapshot" => (Admin, "a snapshot"),
        "AddNode" | "RemoveNode" => (Admin, "to change nodes"),
        "RemoveMember" | "PermitMember" => (Admin, "to change members"),
        "CreateCluster" | "RemoveCluster" | "AdoptCluster" => (Admin, "to change clusters"),
        "GetAccess" | "AddKey" | "RemoveKey" | "SetAccess" => (Admin, "to change access"),
        // The request carries its own credential: see `invited`.
        JOIN => (Viewer, "to join"),
        _ => return None,
    })
}

/// Returns the API token for `name` and `secret` as its owner receives it, and the digest that the
/// control plane stores.
pub(super) fn key(name: &KeyName, secret: [u8; 32]) -> (String, String) {
    let key = format!("{KEY_HEAD}.{name}.{}", hex(&secret));
    let digest = digest(&key);
    (key, digest)
}

/// Returns an invitation token and its digest.
pub(super) fn token(secret: [u8; 32]) -> (String, String) {
    let token = hex(&secret);
    let digest = digest(&token);
    (token, digest)
}

/// Returns the SHA-256 digest that the control plane stores for an API token or invitation token.
pub(super) fn digest(shown: &str) -> String {
    hex(&Sha256::digest(shown))
}

/// Admits a node that claims to have an invitation. The token is verified where it is redeemed.
fn invited(peer: Option<&Peer>) -> Result<Known, Denied> {
    if peer.is_none_or(|peer| peer.way == Way::Plain) {
        return Err(Denied::Plain);
    }
    let from = peer.and_then(|peer| peer.address).map(|address| address.ip().to_string());
    let from = from.unwrap_or_default();
    Ok(Known {
        caller: Caller { name: String::new(), way: CallerWay::Open, from },
        role: Role::Viewer,
    })
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

/// Returns the name and role of an API token.
pub(super) fn holder(
    access: &Access,
    key: &str,
    now: WallMillis,
) -> Result<(String, Role), Denied> {
    with_key(access, key, String::new(), now).map(|known| (known.caller.name, known.role))
}

fn with_key(access: &Access, key: &str, from: String, now: WallMillis) -> Result<Known, Denied> {
    let name = key.strip_prefix(KEY_HEAD).and_then(|rest| rest.strip_prefix('.'));
    let name = name.and_then(|rest| rest.split_once('.')).map(|(name, _)| KeyName::new(name));
    let Some(Ok(name)) = name else { return Err(Denied::Key) };
    match access.key(&name, &digest(key), now) {
        Ok(known) => {
            let caller = Caller { name: name.to_string(), way: CallerWay::Key, from };
            Ok(Known { caller, role: known.role })
        }
        Err(KeyProblem::Unknown) => Err(Denied::Key),
        Err(KeyProblem::Over { .. }) => Err(Denied::Over { name }),
    }
}

/// Authenticates a request from its headers and its connection.
fn known(
    headers: &http::HeaderMap,
    peer: Option<&Peer>,
    view: &View,
    now: WallMillis,
) -> Result<Known, Denied> {
    let way = peer.map(|peer| peer.way);
    if let Some(Way::Socket { user }) = way {
        let name = if user == 0 { "root".to_owned() } else { format!("user {user}") };
        let caller = Caller { name, way: CallerWay::Socket, from: view.node.clone() };
        return Ok(Known { caller, role: Role::Admin });
    }
    if matches!(way, Some(Way::Encrypted { node: Some(_) }))
        && let Some(said) = headers.get(CALLER)
    {
        return serde_json::from_slice(said.as_bytes()).map_err(|_| Denied::Key);
    }
    let from = peer.and_then(|peer| peer.address).map(|address| address.ip().to_string());
    let from = from.unwrap_or_default();
    if let Some(shown) = headers.get(KEY) {
        let key = shown.to_str().ok().and_then(|shown| shown.strip_prefix("Bearer "));
        return with_key(&view.state.access, key.unwrap_or_default().trim(), from, now);
    }
    if view.state.access.closed {
        return Err(Denied::Closed);
    }
    let caller = Caller { name: String::new(), way: CallerWay::Open, from };
    Ok(Known { caller, role: Role::Admin })
}

/// Refuses a call that carries an API token across the network in clear text, in either direction.
fn check_token_privacy(
    method: &str,
    headers: &http::HeaderMap,
    peer: Option<&Peer>,
) -> Result<(), Denied> {
    let is_exposed = peer.is_some_and(|peer| {
        let is_local = peer.address.is_some_and(|from| from.ip().to_canonical().is_loopback());
        peer.way == Way::Plain && !is_local
    });
    match is_exposed && (method == "AddKey" || headers.contains_key(KEY)) {
        true => Err(Denied::PlainToken),
        false => Ok(()),
    }
}

/// Middleware that authenticates and authorizes calls to the service `S`.
#[derive(Clone)]
pub(super) struct Gate<S> {
    source: Arc<dyn Source>,
    service: S,
}

impl<S> Gate<S> {
    pub(super) fn new(source: Arc<dyn Source>, service: S) -> Self {
        Self { source, service }
    }

    /// Authorizes a call. Returns the caller, and the target address if the call is for another
    /// node.
    fn judge(&self, call: &http::Request<Body>) -> Result<(Known, Option<String>), Denied> {
        let (view, now) = (self.source.view(), self.source.wall());
        let (headers, peer) = (call.headers(), call.extensions().get::<Peer>());
        let method = call.uri().path().rsplit('/').next().unwrap_or_default();
        if method == JOIN {
            return invited(peer).map(|known| (known, None));
        }
        check_token_privacy(method, headers, peer)?;
        let known = known(headers, peer, &view, now)?;
        let (wanted, what) = needed(method).unwrap_or((Role::Admin, "this"));
        if known.role < wanted {
            return Err(Denied::Role { has: known.role, wanted, what });
        }
        let Some(node) = headers.get(FOR_NODE) else { return Ok((known, None)) };
        let address = String::from_utf8_lossy(node.as_bytes()).into_owned();
        match view.controllers.iter().find(|controller| controller.address == address) {
            // A forwarded call is meant for this node, whatever name the node has locally.
            Some(controller) if controller.name == view.node || headers.contains_key(CALLER) => {
                Ok((known, None))
            }
            Some(_) => Ok((known, Some(address))),
            None => Err(Denied::Target { address }),
        }
    }
}

impl<S: NamedService> NamedService for Gate<S> {
    const NAME: &'static str = S::NAME;
}

type Answer = Result<http::Response<Body>, Infallible>;

impl<S> Service<http::Request<Body>> for Gate<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Answer> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, mut call: http::Request<Body>) -> Self::Future {
        match self.judge(&call) {
            Err(denied) => {
                let refusal = tonic::Status::from(Error::from(denied)).into_http();
                Box::pin(async { Ok(refusal) })
            }
            Ok((known, None)) => Box::pin(KNOWN.scope(known, self.service.call(call))),
            Ok((known, Some(address))) => {
                let said = serde_json::to_vec(&known).unwrap_or_default();
                let headers = call.headers_mut();
                headers.remove(KEY);
                if let Ok(said) = http::HeaderValue::from_bytes(&said) {
                    headers.insert(CALLER, said);
                }
                let source = self.source.clone();
                Box::pin(async move { Ok(source.pass_on(&address, call).await) })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use prost::Message as _;
    use quorate_domain::ControlState;
    use quorate_domain::access::Key;
    use quorate_pb::DESCRIPTORS;

    use super::*;

    const NOW: WallMillis = WallMillis(1_000);

    fn peer(way: Way) -> Peer {
        Peer { address: Some(SocketAddr::from(([10, 0, 0, 5], 4000))), way }
    }

    fn headers(pairs: &[(&'static str, &str)]) -> http::HeaderMap {
        pairs.iter().map(|(key, value)| (key.parse().unwrap(), value.parse().unwrap())).collect()
    }

    /// Returns a view of a closed API that knows the operator `ann`, and her token.
    fn closed() -> (View, String) {
        let name = KeyName::new("ann").unwrap();
        let (secret, digest) = key(&name, [7; 32]);
        let known =
            Key { role: Role::Operator, digest, until: Some(WallMillis(5_000)), made_at: NOW };
        let keys = [(name, known)].into();
        let access = Access { closed: true, keys, ..Access::default() };
        let state = Arc::new(ControlState { access, ..ControlState::default() });
        (View { node: "n1".to_owned(), state, ..View::default() }, secret)
    }

    #[test]
    fn every_call_has_its_role() {
        let files = prost_types::FileDescriptorSet::decode(DESCRIPTORS).unwrap().file;
        let services =
            files.iter().filter(|f| f.package() == "quorate.v1").flat_map(|f| &f.service);
        let methods: Vec<&str> = services.flat_map(|s| &s.method).map(|m| m.name()).collect();
        assert!(methods.len() > 30);
        let missing: Vec<_> = methods.iter().filter(|method| needed(method).is_none()).collect();
        assert!(missing.is_empty(), "{missing:?}");
    }

    #[test]
    fn a_caller_is_who_he_can_show_to_be() {
        let (view, key) = closed();
        let bearer = format!("Bearer {key}");
        let who = |shown: &[(&'static str, &str)], way, now| {
            known(&headers(shown), Some(&peer(way)), &view, now)
                .map(|known| (known.caller.to_string(), known.role))
        };
        let tls = Way::Encrypted { node: None };
        let ann = ("ann (key) from 10.0.0.5".to_owned(), Role::Operator);
        assert_eq!(who(&[(KEY, &bearer)], tls, NOW), Ok(ann));
        let over = Denied::Over { name: KeyName::new("ann").unwrap() };
        assert_eq!(who(&[(KEY, &bearer)], tls, WallMillis(5_000)), Err(over));
        for wrong in ["", "Bearer", "Bearer quorate", "Bearer quorate.ann.00", &bearer[..80]] {
            assert_eq!(who(&[(KEY, wrong)], tls, NOW), Err(Denied::Key), "{wrong}");
        }
        assert_eq!(who(&[], tls, NOW), Err(Denied::Closed));
        let root = ("root on n1".to_owned(), Role::Admin);
        assert_eq!(who(&[], Way::Socket { user: 0 }, NOW), Ok(root));
        // Only a node may assert another caller's identity.
        let said = r#"{"caller":{"name":"eve","way":"socket","from":"n2"},"role":"admin"}"#;
        assert_eq!(who(&[(CALLER, said)], tls, NOW), Err(Denied::Closed));
        let eve = ("eve on n2".to_owned(), Role::Admin);
        assert_eq!(who(&[(CALLER, said)], Way::Encrypted { node: Some(7) }, NOW), Ok(eve));
    }

    #[test]
    fn tokens_do_not_cross_the_network_in_clear_text() {
        let address = Some(SocketAddr::from(([127, 0, 0, 1], 4000)));
        let (token, none) = (headers(&[(KEY, "Bearer x")]), headers(&[]));
        for (method, headers) in [("GetStatus", &token), ("AddKey", &none)] {
            let check = |peer: Peer| check_token_privacy(method, headers, Some(&peer));
            assert_eq!(check(peer(Way::Plain)), Err(Denied::PlainToken));
            assert_eq!(check(peer(Way::Encrypted { node: None })), Ok(()));
            assert_eq!(check(Peer { address, way: Way::Plain }), Ok(()));
            assert_eq!(check(Peer { address: None, way: Way::Socket { user: 0 } }), Ok(()));
        }
        assert_eq!(check_token_privacy("GetStatus", &none, Some(&peer(Way::Plain))), Ok(()));
    }
}
