//! Authorizes a streaming call again for each of its messages.

use tonic::codegen::http::HeaderMap;
use tonic::{Request, Status};

use crate::identity::INTERNAL_SERVICE_PREFIX;
use crate::{NodeIdentity, PeerInfo};

/// The credentials of a call that stays open. They may be retired while it lasts.
#[derive(Clone)]
pub struct OpenCall {
    /// The prefix of the path that decides which credentials are required.
    service: &'static str,
    identity: NodeIdentity,
    headers: HeaderMap,
    peer: Option<PeerInfo>,
}

impl OpenCall {
    /// Keeps the credentials of a call to one of the services that only nodes may use.
    pub fn internal<T>(identity: NodeIdentity, request: &Request<T>) -> Self {
        let headers = request.metadata().clone().into_headers();
        let peer = request.extensions().get::<PeerInfo>().copied();
        Self { service: INTERNAL_SERVICE_PREFIX, identity, headers, peer }
    }

    /// Keeps the node certificate, if any, of a call to a public service.
    pub(crate) fn public(identity: NodeIdentity, peer: Option<PeerInfo>) -> Self {
        Self { service: "/", identity, headers: HeaderMap::new(), peer }
    }

    /// Checks that the caller would be allowed to begin the call now.
    ///
    /// # Errors
    /// Returns the status with which a new call would be refused.
    pub fn authorize(&self) -> Result<(), Status> {
        self.identity.authorize(self.service, &self.headers, self.peer.as_ref())
    }
}
