//! Holds whether TLS is required between nodes, and tracks the peers that still use plaintext.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Maximum number of tracked plaintext peers, which is more than a control plane has nodes.
const PLAIN_MAX: usize = 256;

/// A node's TLS policy toward other nodes. Regardless of it, the node uses TLS with every peer that
/// supports it.
#[derive(Debug, Default)]
pub struct Protection {
    required: AtomicBool,
    /// Peers with which this node has used plaintext.
    plain: Mutex<BTreeMap<String, Plain>>,
}

#[derive(Debug)]
struct Plain {
    /// Number of open connections from this node to the peer.
    open: usize,
    /// Time of the peer's last call, or of the last change in `open`.
    at: Instant,
}

impl Protection {
    /// Sets whether TLS is required between nodes. Existing connections are checked at their next
    /// call.
    pub fn require(&self, required: bool) {
        self.required.store(required, Ordering::Relaxed);
    }

    /// Checks whether TLS is required between nodes.
    pub fn is_required(&self) -> bool {
        self.required.load(Ordering::Relaxed)
    }

    /// Returns the peers that used plaintext within `time`: `host:port` for outgoing connections,
    /// and the IP address for incoming ones.
    pub fn plain_within(&self, time: Duration) -> Vec<String> {
        let mut plain = self.lock();
        plain.retain(|_, known| known.open > 0 || known.at.elapsed() < time);
        plain.keys().cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Plain>> {
        self.plain.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, who: &str, open: impl FnOnce(usize) -> usize) {
        let mut plain = self.lock();
        let now = Instant::now();
        if let Some(known) = plain.get_mut(who) {
            (known.open, known.at) = (open(known.open), now);
        } else if plain.len() < PLAIN_MAX {
            plain.insert(who.to_owned(), Plain { open: open(0), at: now });
        }
    }

    /// Records an incoming plaintext call.
    pub(super) fn note_call(&self, who: &str) {
        self.note(who, |open| open);
    }

    /// Records an outgoing plaintext connection until the returned guard is dropped.
    pub(super) fn connected(self: &Arc<Self>, who: &str) -> PlainConnection {
        self.note(who, |open| open + 1);
        PlainConnection { protection: self.clone(), who: who.to_owned() }
    }
}

/// Guard that counts an open plaintext connection.
pub(super) struct PlainConnection {
    protection: Arc<Protection>,
    who: String,
}

impl Drop for PlainConnection {
    fn drop(&mut self) {
        self.protection.note(&self.who, |open| open.saturating_sub(1));
    }
}
