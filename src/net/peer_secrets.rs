//! Tracks which shared secret each peer has proven in a TLS handshake.

use std::collections::BTreeMap;
use std::sync::Mutex;

use quorate_types::lock::MutexExt;

use crate::node_certificates::VerifiedPeer;

/// Maximum number of peer nodes whose shared secret is tracked, which is more than any control
/// plane has.
const NODES_MAX: usize = 4096;

/// The ID of the shared secret that each peer node used in its last TLS handshake.
#[derive(Debug, Default)]
pub struct PeerSecrets(Mutex<BTreeMap<String, u64>>);

impl PeerSecrets {
    /// Checks whether `node` used the shared secret with this ID in its last TLS handshake.
    pub fn has(&self, node: &str, secret: u64) -> bool {
        let secrets = self.0.lock_unpoisoned();
        secrets.get(node) == Some(&secret)
    }

    pub(super) fn record(&self, peer: &VerifiedPeer) {
        let mut secrets = self.0.lock_unpoisoned();
        if secrets.len() < NODES_MAX || secrets.contains_key(&peer.node) {
            secrets.insert(peer.node.clone(), peer.secret);
        }
    }
}
