//! The generation of a control plane.
//!
//! The generation is incremented when a group of controllers that lost its majority is replaced
//! manually. A node that has seen a generation never obeys a lower one again. See
//! `docs/design/leases.md`.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Sequence number of a controller group among all that have served under one control plane name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Generation(pub u64);

impl Generation {
    /// Placeholder for "no Raft group yet": the generation of a store that has not joined a group,
    /// or of an agent that has not yet followed a control plane.
    pub const NONE: Generation = Generation(0);
    /// Generation of a newly bootstrapped control plane, before any recovery from a lost majority.
    pub const FIRST: Generation = Generation(1);

    pub fn next(self) -> Generation {
        Generation(self.0.saturating_add(1))
    }

    /// Treats a missing generation as the first, because a controller group without one was founded
    /// before groups were numbered.
    pub fn or_first(self) -> Generation {
        self.max(Generation::FIRST)
    }

    /// Returns [`Generation::NONE`], the Raft group number that means "no group yet", as the
    /// default of fields that start empty.
    pub fn none() -> Generation {
        Generation::NONE
    }
}

impl Default for Generation {
    /// Defaults to the first generation, because a message or store without one was written before
    /// groups were numbered.
    fn default() -> Self {
        Generation::FIRST
    }
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
