//! Holds whether TLS is required between nodes, and tracks the peers that still use plaintext.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_types::lock::MutexExt;

/// Maximum number of tracked plaintext peers, which is more than a control plane has nodes.
const PLAINTEXT_PEERS_MAX: usize = 256;

/// A node's TLS policy toward other nodes. Regardless of it, the node uses TLS with every peer that
/// supports it.
#[derive(Debug, Default)]
pub struct TlsPolicy {
    required: AtomicBool,
    /// Peers with which this node has used plaintext.
    plaintext_peers: Mutex<BTreeMap<String, PlaintextPeer>>,
}

#[derive(Debug)]
struct PlaintextPeer {
    /// Number of open plaintext connections from this node to the peer.
    open: usize,
    /// Time of the peer's last plaintext call, or at which a plaintext connection to it was last
    /// opened or closed.
    last_seen: Instant,
}

impl TlsPolicy {
    /// Sets whether TLS is required between nodes. Existing connections are checked at their next
    /// call.
    pub fn set_required(&self, required: bool) {
        self.required.store(required, Ordering::Relaxed);
    }

    /// Checks whether TLS is required between nodes.
    pub fn is_required(&self) -> bool {
        self.required.load(Ordering::Relaxed)
    }

    /// Returns the peers that used plaintext within `time`: `host:port` for outgoing connections,
    /// and the IP address for incoming ones.
    pub fn plaintext_peers_within(&self, time: Duration) -> Vec<String> {
        let mut peers = self.plaintext_peers.lock_unpoisoned();
        peers.retain(|_, entry| entry.open > 0 || entry.last_seen.elapsed() < time);
        peers.keys().cloned().collect()
    }

    fn record(&self, peer: &str, open: impl FnOnce(usize) -> usize) {
        let mut peers = self.plaintext_peers.lock_unpoisoned();
        let now = Instant::now();
        if let Some(entry) = peers.get_mut(peer) {
            (entry.open, entry.last_seen) = (open(entry.open), now);
        } else if peers.len() < PLAINTEXT_PEERS_MAX {
            peers.insert(peer.to_owned(), PlaintextPeer { open: open(0), last_seen: now });
        }
    }

    /// Records an incoming plaintext call.
    pub(super) fn record_plaintext_call(&self, peer: &str) {
        self.record(peer, |open| open);
    }

    /// Records an outgoing plaintext connection until the returned guard is dropped.
    pub(super) fn track_plaintext_connection(self: &Arc<Self>, peer: &str) -> PlaintextGuard {
        self.record(peer, |open| open + 1);
        PlaintextGuard { policy: self.clone(), peer: peer.to_owned() }
    }
}

/// Counts one open plaintext connection to a peer until dropped.
pub(super) struct PlaintextGuard {
    policy: Arc<TlsPolicy>,
    peer: String,
}

impl Drop for PlaintextGuard {
    fn drop(&mut self) {
        self.policy.record(&self.peer, |open| open.saturating_sub(1));
    }
}
