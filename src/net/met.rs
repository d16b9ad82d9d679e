//! Which secret the other nodes have, as each has proven in a greeting.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use crate::keys::Proven;

/// Most nodes that are remembered: more than a control plane has.
const NODES_MAX: usize = 4096;

/// The secret that each other node has shown last.
#[derive(Debug, Default)]
pub struct Met(Mutex<BTreeMap<String, u64>>);

impl Met {
    /// Whether the node of this name has shown this secret last.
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
