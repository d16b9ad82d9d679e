//! Authorizes a streaming call again for each of its messages.

use tonic::codegen::http::HeaderMap;
use tonic::{Request, Status};

use crate::identity::INTERNAL_SERVICE_PREFIX;
use crate::{NodeIdentity, PeerInfo};

/// The credentials of a call that stays open. They may be retired while it lasts.
pub struct OpenCall {
    identity: NodeIdentity,
    headers: HeaderMap,
    peer: Option<PeerInfo>,
}

impl OpenCall {
    /// Keeps the credentials of a call to one of the services that only nodes may use.
    pub fn internal<T>(identity: NodeIdentity, request: &Request<T>) -> Self {
        let headers = request.metadata().clone().into_headers();
        Self { identity, headers, peer: request.extensions().get::<PeerInfo>().copied() }
    }

    /// Checks that the caller would be allowed to begin the call now.
    ///
    /// # Errors
    /// Returns the status with which a new call would be refused.
    pub fn authorize(&self) -> Result<(), Status> {
        self.identity.authorize(INTERNAL_SERVICE_PREFIX, &self.headers, self.peer.as_ref())
    }
}
