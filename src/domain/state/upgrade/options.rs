//! The operator's choices for the new version, and what the rehearsal tells the conversion.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::state::ClusterSpec;

/// The operator's choices for the new version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpgradeOptions {
    /// Parameters that become part of the cluster configuration at the commit.
    pub settings: BTreeMap<String, String>,
    /// Extensions that are not updated.
    pub skipped_extensions: BTreeSet<String>,
    /// Whether queries keep using indexes that may miss rows, until they are rebuilt.
    pub uses_stale_indexes: bool,
    /// Whether objects that cannot be disabled may give wrong results until they are recomputed.
    pub accepts_stale_data: bool,
}

/// The earlier values of the parameters that an upgrade set; `None` for one that was not set.
pub type ReplacedSettings = BTreeMap<String, Option<String>>;

impl UpgradeOptions {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the cluster configuration of the new version.
    pub fn new_spec(&self, old: &ClusterSpec) -> ClusterSpec {
        let mut spec = old.clone();
        for (name, value) in &self.settings {
            set_parameter(&mut spec, name, Some(value));
        }
        spec
    }

    pub(crate) fn replaced_settings(&self, old: &ClusterSpec) -> ReplacedSettings {
        let earlier = |name: &String| match old
            .parameters
            .iter()
            .find(|(other, _)| other.eq_ignore_ascii_case(name))
        {
            Some((name, value)) => (name.clone(), Some(value.clone())),
            None => (name.clone(), None),
        };
        self.settings.keys().map(earlier).collect()
    }
}

/// Returns `spec` with the values from before an upgrade. Changes of other parameters stay.
pub(crate) fn restored_spec(spec: &ClusterSpec, replaced: &ReplacedSettings) -> ClusterSpec {
    let mut spec = spec.clone();
    for (name, value) in replaced {
        set_parameter(&mut spec, name, value.as_ref());
    }
    spec
}

fn set_parameter(spec: &mut ClusterSpec, name: &str, value: Option<&String>) {
    spec.parameters.retain(|other, _| !other.eq_ignore_ascii_case(name));
    spec.parameters.extend(value.map(|value| (name.to_owned(), value.clone())));
}

/// The upgrade's tasks, as found by the rehearsal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConversionPlan {
    /// Whether `pg_upgrade` succeeds only with `--no-statistics`.
    pub omits_statistics: bool,
    /// The databases with objects to recompute, each with the collations whose library changes.
    pub stale_databases: BTreeMap<String, BTreeSet<String>>,
    pub extension_updates: BTreeSet<ExtensionUpdate>,
    /// From the primary: the value of [`Self::ORIGINS_PARAMETER`] that keeps the old limit.
    pub origins_limit: Option<u64>,
}

impl ConversionPlan {
    pub const ORIGINS_PARAMETER: &str = "max_active_replication_origins";

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// An extension whose default version in the new installation differs from the installed one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ExtensionUpdate {
    pub name: String,
    pub from: String,
    pub to: String,
    pub is_skipped: bool,
}
