//! The network paths that a standby has tested.
//!
//! A lease only shows that the primary reaches the controllers. If its standbys cannot connect to
//! PostgreSQL, commits wait although the lease is renewed.

use std::collections::BTreeSet;

use quorate_types::{Epoch, MemberName};
use serde::{Deserialize, Serialize};

/// Results of a standby's connection tests to the primary and the other members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connectivity {
    /// The primary's host refuses connections to `hanode`. The network works, so this is no short
    /// outage.
    #[serde(default)]
    pub agent_refused: bool,
    /// Set while the standby cannot connect to PostgreSQL on the primary.
    #[serde(default)]
    pub blocked: Option<BlockedReplication>,
}

impl Connectivity {
    /// Whether the standby has no connectivity problem to report.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Repeated connections to the primary's PostgreSQL port have failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedReplication {
    /// Epoch of the primary that the standby cannot connect to.
    pub epoch: Epoch,
    /// The other members whose PostgreSQL port accepts a connection from this standby.
    pub reachable: BTreeSet<MemberName>,
}
