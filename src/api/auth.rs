//! Authentication and role-based authorization for every call of the control API. No other module
//! performs them.
//!
//! ```text
//!   over the node's Unix socket    root or the daemon's user: full access
//!   with an API token              the token's role, see `quorate_domain::state::access`
//!   forwarded by another node      the identity that the node asserts
//!   with a node certificate        full access: only the shared secret yields one
//!   without credentials            full access, unless the API is closed
//! ```
//!
//! A stream is authorized again for as long as it is open.

mod revocable_body;

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quorate_domain::rule;
use quorate_domain::rule::Rule;
use quorate_domain::state::access::{AccessState, ApiTokenError, Caller, CallerAuth, Role};
use quorate_domain::status::view::NodeView;
use quorate_net::{AUTHORIZATION_HEADER, FORWARD_TO_HEADER, OpenCall, PeerInfo, PeerTransport};
use quorate_types::{KeyName, WallMillis, hex};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::metadata::AsciiMetadataValue;
use tonic::server::NamedService;

use self::revocable_body::revocable;
use crate::error::Error;
use crate::source::NodeSource;

/// Metadata key in which a forwarding node asserts the original caller.
const CALLER_HEADER: &str = "quorate-caller";
/// Name of the gRPC method that a joining node calls, before it has credentials.
const JOIN_METHOD: &str = "JoinNode";
/// Prefix of every API token, so that a leaked one can be recognized.
const TOKEN_PREFIX: &str = "quorate";
/// Name in the audit log of a caller that presents a node certificate, such as root on a node whose
/// daemon is down.
const SECRET_HOLDER: &str = "holder of the shared secret";

tokio::task_local! {
    static KNOWN: Principal;
}

/// The authenticated caller and its role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Principal {
    caller: Caller,
    role: Role,
}

/// Returns the caller of the request that the current task serves.
pub fn caller() -> Option<Caller> {
    KNOWN.try_with(|principal| principal.caller.clone()).ok()
}

/// Attaches the current caller's identity to a call to another node.
pub(super) fn attach_caller<T>(call: &mut tonic::Request<T>) {
    let asserted = KNOWN.try_with(serde_json::to_vec).ok().and_then(Result::ok);
    if let Some(asserted) =
        asserted.and_then(|asserted| AsciiMetadataValue::try_from(asserted).ok())
    {
        call.metadata_mut().insert(CALLER_HEADER, asserted);
    }
}

/// Checks that the caller has at least `role`, for a request option that needs a higher role than
/// the API call itself.
pub(super) fn require_role(role: Role, what: &'static str) -> Result<(), Error> {
    match KNOWN.try_with(|principal| principal.role) {
        Ok(has) if has < role => Err(AuthError::Role { has, wanted: role, what }.into()),
        _ => Ok(()),
    }
}

/// Reason for refusing a caller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// The caller sent no credentials.
    #[error("authentication required: use an API token, or run as root on a node")]
    Closed,
    /// The API token is malformed or unknown.
    #[error("invalid API token: it was removed, or belongs to another control plane")]
    InvalidToken,
    /// The node cannot verify a token, because it has not received the replicated state.
    #[error("this node cannot verify API tokens before it has reached the control plane")]
    NoState,
    /// The API token has expired.
    #[error("API token {name} has expired")]
    TokenExpired { name: KeyName },
    /// The caller's role is insufficient.
    #[error("permission denied: {what} requires role {wanted}, but this API token has role {has}")]
    Role {
        /// The role that the refused caller has.
        has: Role,
        /// The minimum role that the refused action requires.
        wanted: Role,
        /// Description of the refused action, for the error message.
        what: &'static str,
    },
    /// The node secret was requested over an unencrypted connection.
    #[error("the shared secret is sent only over an encrypted connection")]
    PlaintextJoin,
    /// An API token was sent, or would be returned, in clear text.
    #[error("API tokens are accepted and issued only over TLS, the local socket or loopback")]
    PlaintextToken,
    /// The call is addressed to a node outside this control plane.
    #[error("{address:?} is not the address of a known controller")]
    UnknownTarget { address: String },
}

impl AuthError {
    /// Returns the rule, a machine-readable error code, for this authentication or authorization
    /// failure.
    pub fn rule(&self) -> Rule {
        match self {
            Self::Closed => rule!("access.closed"),
            Self::InvalidToken => rule!("access.key"),
            Self::NoState => rule!("node.serving"),
            Self::TokenExpired { .. } => rule!("access.key-ended"),
            Self::Role { .. } => rule!("access.role"),
            Self::PlaintextJoin => rule!("access.encrypted"),
            Self::PlaintextToken => rule!("access.token-encrypted"),
            Self::UnknownTarget { .. } => rule!("access.target"),
        }
    }
}

/// Returns the role that a method requires, and its description for error messages.
fn required_role(method: &str) -> Option<(Role, &'static str)> {
    use Role::{Admin, Operator, Viewer};
    Some(match method {
        "GetStatus" | "WatchStatus" | "ListOperations" | "GetOperation" | "History"
        | "WatchHistory" | "Explain" | "Diagnose" | "ListNodes" | "ListClusters"
        | "GetConnection" => (Viewer, "reading the status"),
        // Logs may contain users' statements and passwords.
        "ReadLogs" => (Operator, "reading logs"),
        // This call reveals only the number of clients.
        "ReportClients" => (Viewer, "reporting clients"),
        "ListClients" => (Operator, "listing clients"),
        // A proxy on an application host has a viewer's token. It can answer only the commands that
        // it was sent.
        "WatchRoutes" | "WatchProxyCommands" | "ReportProxyResult" | "ForwardCancel" => {
            (Viewer, "running a proxy")
        }
        "RunProxyCommand" => (Operator, "administering proxies"),
        // Parameters may hold passwords.
        "DescribeNode" => (Operator, "reading a node's configuration"),
        "GetSpec" | "SpecHistory" => (Operator, "reading the cluster configuration"),
        "Switchover" => (Operator, "a switchover"),
        "Failover" => (Operator, "a failover"),
        "Restart" => (Operator, "a restart"),
        "Reload" => (Operator, "a reload"),
        "Reinitialise" => (Operator, "re-cloning a member"),
        "Restore" => (Admin, "a point-in-time restore"),
        // The handler requires the admin role for more than a check.
        "StartUpgrade" | "GetUpgrade" => (Operator, "checking an upgrade"),
        "RevertUpgrade" | "FinishUpgrade" => (Admin, "reverting or finishing an upgrade"),
        "Pause" | "Resume" => (Operator, "pausing or resuming"),
        "DrainNode" | "UndrainNode" => (Operator, "draining or undraining a node"),
        "CancelOperation" => (Operator, "canceling an operation"),
        // `archive_command` and libraries run programs on the hosts.
        "UpdateSpec" => (Admin, "changing the cluster configuration"),
        "GetSnapshot" => (Admin, "a snapshot"),
        "AddNode" | "RemoveNode" => (Admin, "adding or removing nodes"),
        "ChangeSource" => (Admin, "following, promoting or demoting a cluster"),
        "MoveNode" => (Admin, "moving a node"),
        "RemoveMember" | "PermitMember" => (Admin, "adding or removing members"),
        "CreateCluster" | "RemoveCluster" | "AdoptCluster" => {
            (Admin, "creating, adopting or removing clusters")
        }
        "GetAccess" | "AddKey" | "RemoveKey" | "SetAccess" => (Admin, "managing access"),
        // The request carries its own credential: see `invited`.
        JOIN_METHOD => (Viewer, "joining"),
        // This call reveals no more than `/metrics` does.
        "GetActivity" => (Viewer, "reading the activity"),
        _ => return None,
    })
}

fn is_stream(method: &str) -> bool {
    method.starts_with("Watch") || method == "ReadLogs"
}

fn method_of(call: &http::Request<Body>) -> &str {
    call.uri().path().rsplit('/').next().unwrap_or_default()
}

/// Returns the API token for `name` and `secret` as its owner receives it, and the digest that the
/// control plane stores.
pub(super) fn new_api_token(name: &KeyName, secret: [u8; 32]) -> (String, String) {
    let key = format!("{TOKEN_PREFIX}.{name}.{}", hex::encode(secret));
    let digest = digest(&key);
    (key, digest)
}

/// Returns a token that invites a new node to join, and the digest that the control plane stores.
pub(super) fn new_invitation_token(secret: [u8; 32]) -> (String, String) {
    let token = hex::encode(secret);
    let digest = digest(&token);
    (token, digest)
}

/// Returns the SHA-256 digest that the control plane stores for an API token or invitation token.
pub(super) fn digest(credential: &str) -> String {
    hex::encode(Sha256::digest(credential))
}

/// Lets a joining node make its call without credentials, over an encrypted connection only. Its
/// invitation token is verified later, when it is redeemed.
fn authenticate_joining_node(peer: Option<&PeerInfo>) -> Result<Principal, AuthError> {
    if peer.is_none_or(|peer| peer.transport == PeerTransport::Plain) {
        return Err(AuthError::PlaintextJoin);
    }
    let from = peer.and_then(|peer| peer.address).map(|address| address.ip().to_string());
    let from = from.unwrap_or_default();
    Ok(Principal {
        caller: Caller { name: String::new(), way: CallerAuth::Open, from },
        role: Role::Viewer,
    })
}

/// Returns the name and role of an API token.
pub(super) fn token_holder(
    access: &AccessState,
    key: &str,
    now: WallMillis,
) -> Result<(String, Role), AuthError> {
    authenticate_token(access, key, String::new(), now)
        .map(|principal| (principal.caller.name, principal.role))
}

fn authenticate_token(
    access: &AccessState,
    key: &str,
    from: String,
    now: WallMillis,
) -> Result<Principal, AuthError> {
    let name = key.strip_prefix(TOKEN_PREFIX).and_then(|rest| rest.strip_prefix('.'));
    let name = name.and_then(|rest| rest.split_once('.')).map(|(name, _)| KeyName::new(name));
    let Some(Ok(name)) = name else { return Err(AuthError::InvalidToken) };
    let role = token_role(access, &name, &digest(key), now)?;
    Ok(Principal { caller: Caller { name: name.to_string(), way: CallerAuth::Key, from }, role })
}

fn token_role(
    access: &AccessState,
    name: &KeyName,
    digest: &str,
    now: WallMillis,
) -> Result<Role, AuthError> {
    match access.find_token(name, digest, now) {
        Ok(stored) => Ok(stored.role),
        Err(ApiTokenError::Unknown) => Err(AuthError::InvalidToken),
        Err(ApiTokenError::Expired { .. }) => Err(AuthError::TokenExpired { name: name.clone() }),
    }
}

/// Authenticates a request from its headers and its connection.
fn authenticate(
    headers: &http::HeaderMap,
    peer: Option<&PeerInfo>,
    view: &NodeView,
    now: WallMillis,
) -> Result<Principal, AuthError> {
    let way = peer.map(|peer| peer.transport);
    if let Some(PeerTransport::Socket { user }) = way {
        let name = if user == 0 { "root".to_owned() } else { format!("user {user}") };
        let caller = Caller { name, way: CallerAuth::Socket, from: view.node.clone() };
        return Ok(Principal { caller, role: Role::Admin });
    }
    let is_node = matches!(way, Some(PeerTransport::Encrypted { node: Some(_) }));
    if is_node && let Some(asserted) = headers.get(CALLER_HEADER) {
        let principal: Principal =
            serde_json::from_slice(asserted.as_bytes()).map_err(|_| AuthError::InvalidToken)?;
        // The forwarding node may not know yet that the API is closed.
        return match principal.caller.way == CallerAuth::Open && view.is_api_closed() {
            true => Err(AuthError::Closed),
            false => Ok(principal),
        };
    }
    let from = peer.and_then(|peer| peer.address).map(|address| address.ip().to_string());
    let from = from.unwrap_or_default();
    if let Some(credential) = headers.get(AUTHORIZATION_HEADER) {
        if view.index == 0 && view.state.access.is_default() {
            return Err(AuthError::NoState);
        }
        let key =
            credential.to_str().ok().and_then(|credential| credential.strip_prefix("Bearer "));
        return authenticate_token(&view.state.access, key.unwrap_or_default().trim(), from, now);
    }
    if is_node {
        let caller = Caller { name: SECRET_HOLDER.to_owned(), way: CallerAuth::Socket, from };
        return Ok(Principal { caller, role: Role::Admin });
    }
    if view.is_api_closed() {
        return Err(AuthError::Closed);
    }
    let caller = Caller { name: String::new(), way: CallerAuth::Open, from };
    Ok(Principal { caller, role: Role::Admin })
}

/// Refuses a call that carries an API token across the network in clear text, in either direction.
fn check_token_privacy(
    method: &str,
    headers: &http::HeaderMap,
    peer: Option<&PeerInfo>,
) -> Result<(), AuthError> {
    let is_exposed = peer.is_some_and(|peer| {
        let is_local = peer.address.is_some_and(|from| from.ip().to_canonical().is_loopback());
        peer.transport == PeerTransport::Plain && !is_local
    });
    match is_exposed && (method == "AddKey" || headers.contains_key(AUTHORIZATION_HEADER)) {
        true => Err(AuthError::PlaintextToken),
        false => Ok(()),
    }
}

/// The state that the permission for an open stream depends on. A token's role never changes.
struct StreamPermission {
    /// The connection's node certificate, whose secret can be retired.
    connection: Option<OpenCall>,
    needs_open_api: bool,
    /// Name and digest of the caller's token. A forwarded call can be for a token that this node
    /// does not know yet, which only the forwarding node then watches.
    token: Option<(KeyName, String)>,
}

impl StreamPermission {
    /// `view` must be the one by which the call was authorized.
    fn new(call: &http::Request<Body>, caller: &Caller, view: &NodeView) -> Self {
        let name =
            KeyName::new(caller.name.as_str()).ok().filter(|_| caller.way == CallerAuth::Key);
        let stored = name.as_ref().and_then(|name| view.state.access.keys.get(name));
        Self {
            connection: call.extensions().get::<OpenCall>().cloned(),
            needs_open_api: caller.way == CallerAuth::Open,
            token: name.zip(stored.map(|stored| stored.digest.clone())),
        }
    }

    fn check(&self, source: &dyn NodeSource) -> Result<(), tonic::Status> {
        self.connection.iter().try_for_each(OpenCall::authorize)?;
        if self.needs_open_api && source.view().is_api_closed() {
            return Err(Error::from(AuthError::Closed).into());
        }
        if let Some((name, digest)) = &self.token {
            token_role(&source.view().state.access, name, digest, source.wall())
                .map_err(Error::from)?;
        }
        Ok(())
    }
}

/// Middleware that authenticates and authorizes calls to the service `S`.
#[derive(Clone)]
pub(super) struct AuthLayer<S> {
    source: Arc<dyn NodeSource>,
    service: S,
}

impl<S> AuthLayer<S> {
    pub(super) fn new(source: Arc<dyn NodeSource>, service: S) -> Self {
        Self { source, service }
    }

    /// Authorizes a call. Returns the caller, and the target address if the call is for another
    /// node.
    fn authorize(
        &self,
        call: &http::Request<Body>,
        view: &NodeView,
    ) -> Result<(Principal, Option<String>), AuthError> {
        let (headers, peer) = (call.headers(), call.extensions().get::<PeerInfo>());
        let method = method_of(call);
        if method == JOIN_METHOD {
            return authenticate_joining_node(peer).map(|principal| (principal, None));
        }
        check_token_privacy(method, headers, peer)?;
        let principal = authenticate(headers, peer, view, self.source.wall())?;
        let (wanted, what) = required_role(method).unwrap_or((Role::Admin, "this"));
        if principal.role < wanted {
            return Err(AuthError::Role { has: principal.role, wanted, what });
        }
        let Some(node) = headers.get(FORWARD_TO_HEADER) else { return Ok((principal, None)) };
        let address = String::from_utf8_lossy(node.as_bytes()).into_owned();
        // A node that lags can redirect callers to a leader that is not among its voters yet.
        let mut known = view.controllers.iter().chain(&view.leadership.leader);
        match known.find(|controller| controller.address == address) {
            // A forwarded call is meant for this node, whatever name the node has locally.
            Some(controller)
                if controller.name == view.node || headers.contains_key(CALLER_HEADER) =>
            {
                Ok((principal, None))
            }
            Some(_) => Ok((principal, Some(address))),
            None => Err(AuthError::UnknownTarget { address }),
        }
    }
}

impl<S: NamedService> NamedService for AuthLayer<S> {
    const NAME: &'static str = S::NAME;
}

type CallResult = Result<http::Response<Body>, Infallible>;

impl<S> Service<http::Request<Body>> for AuthLayer<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = CallResult> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, mut call: http::Request<Body>) -> Self::Future {
        let view = self.source.view();
        let (principal, target) = match self.authorize(&call, &view) {
            Ok(authorized) => authorized,
            Err(denied) => {
                let refusal = tonic::Status::from(Error::from(denied)).into_http();
                return Box::pin(async { Ok(refusal) });
            }
        };
        let permission = is_stream(method_of(&call))
            .then(|| StreamPermission::new(&call, &principal.caller, &view));
        let response: Self::Future = match target {
            None => Box::pin(KNOWN.scope(principal, self.service.call(call))),
            Some(address) => {
                let asserted = serde_json::to_vec(&principal).unwrap_or_default();
                let headers = call.headers_mut();
                headers.remove(AUTHORIZATION_HEADER);
                if let Ok(asserted) = http::HeaderValue::from_bytes(&asserted) {
                    headers.insert(CALLER_HEADER, asserted);
                }
                let source = self.source.clone();
                Box::pin(async move { Ok(source.forward_call(&address, call).await) })
            }
        };
        let Some(permission) = permission else { return response };
        let source = self.source.clone();
        Box::pin(async move {
            let response = response.await?;
            // The caller decides when the request is complete, and so when the response begins.
            Ok(match permission.check(&*source) {
                Ok(()) => response.map(|body| revocable(body, move || permission.check(&*source))),
                Err(refusal) => refusal.into_http(),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use prost::Message as _;
    use quorate_domain::ControlState;
    use quorate_domain::state::access::ApiTokenRecord;
    use quorate_pb::DESCRIPTORS;

    use super::*;

    const NOW: WallMillis = WallMillis(1_000);

    fn peer(way: PeerTransport) -> PeerInfo {
        PeerInfo { address: Some(SocketAddr::from(([10, 0, 0, 5], 4000))), transport: way }
    }

    fn headers(pairs: &[(&'static str, &str)]) -> http::HeaderMap {
        pairs.iter().map(|(key, value)| (key.parse().unwrap(), value.parse().unwrap())).collect()
    }

    /// Returns a test view of a node whose API requires credentials and knows the operator `ann`,
    /// and her API token.
    fn closed_api() -> (NodeView, String) {
        let name = KeyName::new("ann").unwrap();
        let (secret, digest) = new_api_token(&name, [7; 32]);
        let stored = ApiTokenRecord {
            role: Role::Operator,
            digest,
            until: Some(WallMillis(5_000)),
            made_at: NOW,
        };
        let keys = [(name, stored)].into();
        let access = AccessState { closed: true, keys, ..AccessState::default() };
        let state = Arc::new(ControlState { access, ..ControlState::default() });
        (NodeView { node: "n1".to_owned(), state, ..NodeView::default() }, secret)
    }

    #[test]
    fn every_rpc_has_a_required_role() {
        let files = prost_types::FileDescriptorSet::decode(DESCRIPTORS).unwrap().file;
        let services =
            files.iter().filter(|f| f.package() == "quorate.v1").flat_map(|f| &f.service);
        for method in services.clone().flat_map(|s| &s.method) {
            assert_eq!(is_stream(method.name()), method.server_streaming(), "{}", method.name());
        }
        let methods: Vec<&str> = services.flat_map(|s| &s.method).map(|m| m.name()).collect();
        assert!(methods.len() > 30);
        let missing: Vec<_> =
            methods.iter().filter(|method| required_role(method).is_none()).collect();
        assert!(missing.is_empty(), "{missing:?}");
    }

    #[test]
    fn caller_is_identified_by_credentials() {
        let (view, key) = closed_api();
        let bearer = format!("Bearer {key}");
        let who = |credential: &[(&'static str, &str)], way, now| {
            authenticate(&headers(credential), Some(&peer(way)), &view, now)
                .map(|principal| (principal.caller.to_string(), principal.role))
        };
        let tls = PeerTransport::Encrypted { node: None };
        let ann = ("ann (API token) from 10.0.0.5".to_owned(), Role::Operator);
        assert_eq!(who(&[(AUTHORIZATION_HEADER, &bearer)], tls, NOW), Ok(ann));
        let over = AuthError::TokenExpired { name: KeyName::new("ann").unwrap() };
        assert_eq!(who(&[(AUTHORIZATION_HEADER, &bearer)], tls, WallMillis(5_000)), Err(over));
        for wrong in ["", "Bearer", "Bearer quorate", "Bearer quorate.ann.00", &bearer[..80]] {
            assert_eq!(
                who(&[(AUTHORIZATION_HEADER, wrong)], tls, NOW),
                Err(AuthError::InvalidToken),
                "{wrong}"
            );
        }
        assert_eq!(who(&[], tls, NOW), Err(AuthError::Closed));
        let root = ("root on n1".to_owned(), Role::Admin);
        assert_eq!(who(&[], PeerTransport::Socket { user: 0 }, NOW), Ok(root));
        // Only a node may assert another caller's identity.
        let asserted = r#"{"caller":{"name":"eve","way":"socket","from":"n2"},"role":"admin"}"#;
        assert_eq!(who(&[(CALLER_HEADER, asserted)], tls, NOW), Err(AuthError::Closed));
        let eve = ("eve on n2".to_owned(), Role::Admin);
        assert_eq!(
            who(&[(CALLER_HEADER, asserted)], PeerTransport::Encrypted { node: Some(7) }, NOW),
            Ok(eve)
        );
    }

    #[test]
    fn node_without_state_lets_no_anonymous_caller_through() {
        let who = |credential: &[(&'static str, &str)], node, view: &NodeView| {
            let peer = peer(PeerTransport::Encrypted { node });
            authenticate(&headers(credential), Some(&peer), view, NOW).map(|found| found.role)
        };
        let mut starting = NodeView::default();
        starting.local_access.starts_closed = true;
        assert_eq!(who(&[], None, &starting), Err(AuthError::Closed));
        assert_eq!(who(&[], Some(7), &starting), Ok(Role::Admin));
        // The client tries another node instead of reporting the token as invalid.
        let token = [(AUTHORIZATION_HEADER, "Bearer quorate.ann.00")];
        assert_eq!(who(&token, None, &starting), Err(AuthError::NoState));

        let asserted = r#"{"caller":{"name":"","way":"open","from":"10.0.0.9"},"role":"admin"}"#;
        let forwarded = [(CALLER_HEADER, asserted)];
        assert_eq!(who(&forwarded, Some(7), &NodeView::default()), Ok(Role::Admin));
        assert_eq!(who(&forwarded, Some(7), &closed_api().0), Err(AuthError::Closed));
    }

    #[test]
    fn tokens_do_not_cross_the_network_in_clear_text() {
        let address = Some(SocketAddr::from(([127, 0, 0, 1], 4000)));
        let (token, none) = (headers(&[(AUTHORIZATION_HEADER, "Bearer x")]), headers(&[]));
        for (method, headers) in [("GetStatus", &token), ("AddKey", &none)] {
            let check = |peer: PeerInfo| check_token_privacy(method, headers, Some(&peer));
            assert_eq!(check(peer(PeerTransport::Plain)), Err(AuthError::PlaintextToken));
            assert_eq!(check(peer(PeerTransport::Encrypted { node: None })), Ok(()));
            assert_eq!(check(PeerInfo { address, transport: PeerTransport::Plain }), Ok(()));
            assert_eq!(
                check(PeerInfo { address: None, transport: PeerTransport::Socket { user: 0 } }),
                Ok(())
            );
        }
        assert_eq!(
            check_token_privacy("GetStatus", &none, Some(&peer(PeerTransport::Plain))),
            Ok(())
        );
    }
}
