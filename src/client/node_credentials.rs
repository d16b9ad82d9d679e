//! Credentials for programs on a node, which they need only while its daemon is down.

use std::fmt;
use std::sync::Arc;

use quorate_net::Holder;
use tokio::time::{Instant, timeout_at};

/// Loads credentials from the node's shared secret. They are loaded again for each use, because the
/// secret can be rotated.
#[derive(Clone)]
pub(crate) struct NodeCredentials(pub(crate) Arc<dyn Fn() -> Option<Holder> + Send + Sync>);

impl NodeCredentials {
    /// Returns `None` if the secret cannot be read by `deadline`.
    pub(crate) async fn load(&self, deadline: Instant) -> Option<Holder> {
        let load = self.0.clone();
        timeout_at(deadline, tokio::task::spawn_blocking(move || load())).await.ok()?.ok()?
    }
}

impl fmt::Debug for NodeCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NodeCredentials")
    }
}
