//! Offline recovery of a control plane that has lost its majority, and snapshots of its state. Used
//! by `hactl`.
//!
//! Contains the snapshot file, the receipt of a retired controller, the lock that keeps offline
//! tools and `hanode` apart, and the rules for starting a new generation from a surviving store or
//! a snapshot. `quorate_raft` writes the store, and `quorate_domain::apply::recover` changes the
//! state.

mod envelope;
mod lock;
pub mod offline_store;
pub mod receipt;
pub mod recover;
pub mod restore;
pub mod snapshot_file;

#[cfg(test)]
mod tests;

pub use envelope::EnvelopeError;
pub use lock::{LockError, lock};

use quorate_domain::state::generation::Generation;
use quorate_types::WallMillis;

/// Generation numbers per millisecond. The node ID selects one of them.
const GENERATIONS_PER_MS: u64 = 1000;

/// Returns the generation number for a control plane that is recovered on `node`: the Unix time in
/// milliseconds followed by the last three digits of the node ID, and above `last`. If two halves of
/// a control plane are recovered, they get different numbers, and the later replaces the earlier.
pub fn generation_after(last: Generation, at: WallMillis, node: u64) -> Generation {
    let time = at.0.max(last.0 / GENERATIONS_PER_MS + 1);
    Generation(time.saturating_mul(GENERATIONS_PER_MS).saturating_add(node % GENERATIONS_PER_MS))
}
