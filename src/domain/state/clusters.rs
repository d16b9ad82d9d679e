//! Commands that create and remove clusters, and the records kept of removed clusters.

use quorate_types::{ClusterName, Epoch, SystemId, WallMillis};
use serde::{Deserialize, Serialize};

use crate::state::{ClusterSpec, ControlState};

/// Maximum number of removed clusters on record. Those whose name has been reused are evicted
/// first.
pub const REMOVED_CLUSTERS_MAX: usize = 200;

/// Record of a removed cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedCluster {
    pub name: ClusterName,
    /// System identifier, if the cluster had data.
    pub system_id: Option<SystemId>,
    /// Highest epoch granted before the cluster was removed.
    pub epoch: Epoch,
    /// Number of members that the cluster had when it was removed.
    pub members: u32,
    /// User who requested the cluster's removal.
    pub by: String,
    /// Time of the removal, by the proposer's wall clock.
    pub at: WallMillis,
    /// Whether the removal was forced while members were running.
    pub forced: bool,
    /// Whether the operator has since created a cluster with this name, so that members may
    /// register again.
    #[serde(default)]
    pub lifted: bool,
    /// The cluster's configuration, for creating it again. Since
    /// [`super::feature_level::FeatureLevel::SECOND`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<Box<ClusterSpec>>,
}

/// A command that creates or removes a cluster.
// Values of this type are rare and short-lived.
#[allow(clippy::large_enum_variant)]
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClustersChange {
    /// Creates a cluster before any member registers. This frees the name of a removed cluster.
    Create {
        spec: ClusterSpec,
        /// User who requested the cluster's creation.
        by: String,
    },
    /// Removes a cluster. Its primary's lease is no longer renewed. Its agents stop PostgreSQL,
    /// keep the data, and do not re-create the cluster.
    Remove {
        /// Must equal the cluster's highest granted epoch, or the removal is rejected.
        expect_epoch: Epoch,
        /// Whether to remove the cluster even if members are running.
        forced: bool,
        /// User who requested the cluster's removal.
        by: String,
    },
}

impl ControlState {
    /// Whether a cluster with this name was removed and must not be re-created automatically.
    pub fn is_removed(&self, name: &ClusterName) -> bool {
        !self.clusters.contains_key(name)
            && self.removed_clusters.iter().any(|r| r.name == *name && !r.lifted)
    }

    /// Returns the configuration of a removed cluster, with its last members as the bootstrap
    /// members.
    pub fn former_spec(&self, name: &ClusterName) -> Option<&ClusterSpec> {
        let removed = self.removed_clusters.iter().rfind(|r| r.name == *name);
        removed?.spec.as_deref()
    }
}
