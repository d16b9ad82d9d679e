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

/// Returns the generation number for a recovered control plane: the Unix time in seconds, but at
/// least `last + 1`. If the control plane is accidentally recovered twice, the two get different
/// numbers, and the later one replaces the earlier.
pub fn generation_after(last: Generation, at: WallMillis) -> Generation {
    Generation(at.0 / 1000).max(last.next())
}
