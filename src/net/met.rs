//! Tracks which shared secret each peer has proven in a TLS handshake.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use crate::keys::Proven;

/// Maximum number of tracked nodes, which is more than any control plane has.
const NODES_MAX: usize = 4096;

/// The ID of the secret that each peer last presented.
#[derive(Debug, Default)]
pub struct Met(Mutex<BTreeMap<String, u64>>);

impl Met {
    /// Checks whether `node` last presented this secret.
    pub fn has(&self, node: &str, secret: u64) -> bool {
        let met = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        met.get(node) == Some(&secret)
    }

    pub(super) fn note(&self, proven: &Proven) {
        let mut met = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if met.len() < NODES_MAX || met.contains_key(&proven.node) {
            met.insert(proven.node.clone(), proven.secret);
        }
    }
}
