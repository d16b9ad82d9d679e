//! Revisions of the cluster configuration (spec), diffs between them, and members' reports on the
//! revision they run.
//!
//! This module is pure. The spec itself is defined in [`crate::state`] and changed by `apply`. The
//! submodules list its options and validate their values.

pub mod feedback;
pub mod hba;
pub mod hba_order;
pub mod initdb;
mod new_cluster;
mod objects;
mod options;
mod patroni;
pub mod preload_libraries;
mod secrets;
mod settings;
pub mod settings_catalog;
pub mod sizing;
mod stored;
pub mod tested_builds;
mod validation;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use new_cluster::NewClusterOptions;
pub use options::{OptionKind, SPEC_OPTIONS, SpecOption, display_name};
pub use patroni::patroni_equivalent;
pub use secrets::{REDACTED, is_secret_name, may_be_secret, redacted_value, without_auth_options};
pub use settings::{
    FORMERLY_CONFIGURABLE, MANAGED_SETTINGS, ManagedSetting, former_reason, former_value,
    is_setting_name, managed_setting,
};
pub use stored::{CollationVersions, MergeDestination, MergedSpec, STORED_SPEC_FILE, StoredSpec};
pub use validation::{
    ConfigProblem, KILL_MARGIN_MS_MIN, change_problem, fatal_problem, validate_entries,
    validate_spec,
};

use quorate_types::WallMillis;

use crate::state::alarm::bounded;
use crate::state::{ClusterSpec, SynchronousMode};

/// Oldest supported major version of PostgreSQL: `primary_conninfo` is reloadable since 13.
pub const MAJOR_MIN: u32 = 13;
/// Newest supported major version of PostgreSQL.
pub const MAJOR_MAX: u32 = 19;

/// Maximum number of retained spec revisions, including the newest.
pub const REVISIONS_MAX: usize = 10;
/// Maximum number of cluster configuration changes listed in one history event.
pub const CHANGES_MAX: usize = 20;
/// Maximum number of pending-restart settings in a member's report.
pub const PENDING_SETTINGS_MAX: usize = 16;
/// Maximum total bytes of names, values and lines in one spec. Ten revisions are retained, and each
/// is a Raft log entry.
pub const SPEC_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of roles, and of databases, in a spec.
pub const OBJECTS_MAX: usize = 100;

/// A database that the cluster configuration declares, to be created if it is missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseSpec {
    pub name: String,
    /// Owner when the database is created; `None` for the superuser.
    #[serde(default)]
    pub owner: Option<String>,
    /// Extensions that must be installed in the database.
    #[serde(default)]
    pub extensions: Vec<String>,
}

/// A PostgreSQL role that the cluster configuration declares, to be created if it is missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleSpec {
    pub name: String,
    /// Whether the role has `LOGIN`.
    #[serde(default)]
    pub login: bool,
    /// PostgreSQL roles that this role is a member of.
    #[serde(default)]
    pub in_roles: Vec<String>,
    /// Path of the password file on the nodes, read when the role is created. The password itself
    /// is never stored here.
    #[serde(default)]
    pub password_file: Option<String>,
}

/// One revision of a cluster's configuration.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SpecRevision {
    /// Sequential revision number, starting at 1.
    pub revision: u64,
    /// Creation time, by the proposer's wall clock.
    pub at: WallMillis,
    /// User who requested this revision of the cluster configuration.
    pub by: String,
    /// Changes from the previous revision of the cluster configuration, as stored in the history.
    pub changes: Vec<SpecChange>,
    /// Reason for an automatic revision (a rollback).
    #[serde(default)]
    pub why: Option<String>,
    /// The complete cluster configuration at this revision.
    pub spec: ClusterSpec,
}

/// One difference between two cluster configurations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpecChange {
    /// Option name, such as `parameters.work_mem` or `hba`.
    pub key: String,
    /// The option's previous value; `None` if the option was added.
    #[serde(default)]
    pub old: Option<String>,
    /// The option's new value; `None` if the option was removed.
    #[serde(default)]
    pub new: Option<String>,
}

impl SpecChange {
    fn new(key: impl Into<String>, old: Option<&str>, new: Option<&str>) -> Self {
        let text = |t: Option<&str>| t.map(str::to_owned);
        Self { key: key.into(), old: text(old), new: text(new) }
    }

    /// Returns the change as stored in histories: truncated, and without values that may hold a
    /// password.
    pub fn for_history(&self) -> Self {
        self.without_secrets(secrets::is_hidden_in_stored_history)
    }

    /// Returns the change as shown to users, with possible secrets redacted.
    pub fn redacted(&self) -> Self {
        self.without_secrets(may_be_secret)
    }

    fn without_secrets(&self, is_hidden: fn(&str) -> bool) -> Self {
        let redact = |text: &String| match self.key.as_str() {
            "hba" => bounded(&without_auth_options(text)),
            key if is_hidden(key) => REDACTED.to_owned(),
            _ => bounded(text),
        };
        let text = |text: &Option<String>| text.as_ref().map(redact);
        Self { key: bounded(&self.key), old: text(&self.old), new: text(&self.new) }
    }
}

/// A setting that takes effect only after PostgreSQL restarts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingSetting {
    pub name: String,
    /// The setting's value in the running PostgreSQL.
    pub running: String,
    /// The setting's value after PostgreSQL restarts.
    pub wanted: String,
    /// The step required before restarting PostgreSQL for this setting; empty if a restart
    /// is enough.
    #[serde(default)]
    pub first: String,
    /// Whether the wanted value comes from `ALTER SYSTEM` on this member.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_alter_system: bool,
}

impl PendingSetting {
    /// Returns the running and wanted values of a setting that is pending a restart, with secrets
    /// redacted.
    pub fn redacted_values(&self) -> (&str, &str) {
        (redacted_value(&self.name, &self.running), redacted_value(&self.name, &self.wanted))
    }
}

/// A spec revision that a member's PostgreSQL rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedSpec {
    pub revision: u64,
    /// Last cluster configuration revision that this member's PostgreSQL ran with; 0 if unknown.
    pub last_good: u64,
    /// Setting named in PostgreSQL's error; empty if none.
    #[serde(default)]
    pub setting: String,
    /// Error message with which PostgreSQL rejected the configuration revision.
    pub why: String,
}

/// A member's report on the spec that its PostgreSQL runs with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsReport {
    /// Cluster configuration revision written to the member's PostgreSQL configuration files; 0 if
    /// unknown.
    #[serde(default)]
    pub revision: u64,
    /// PostgreSQL major version; 0 if unknown.
    #[serde(default)]
    pub major: u32,
    /// Settings that wait for a restart, at most [`PENDING_SETTINGS_MAX`].
    #[serde(default)]
    pub pending: Vec<PendingSetting>,
    /// Set if PostgreSQL rejects the spec. The last good settings stay in effect.
    #[serde(default)]
    pub refused: Option<RefusedSpec>,
    /// Whether the server encrypts connections.
    #[serde(default)]
    pub encrypts: bool,
    /// Libraries loaded through `shared_preload_libraries`.
    #[serde(default)]
    pub preloaded: Vec<String>,
    /// Libraries on the node that can be loaded by plain name; `None` if unknown.
    #[serde(default)]
    pub libraries: Option<BTreeSet<String>>,
    /// Whether the member's host supports the cluster's `initdb` options; `None` if they are the
    /// defaults or have not been checked yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initdb: Option<initdb::InitdbSupport>,
    /// Digest of the server's parameter catalog; `None` until a leader has asked for the catalog.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catalog_digest: Option<u64>,
    /// `None` from older versions, and if the host's size is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<sizing::ResourceReport>,
}

impl SettingsReport {
    /// Truncates the lists and texts in a member's settings report to the limits for storage and
    /// transmission.
    pub fn bounded(mut self) -> Self {
        self.pending.truncate(PENDING_SETTINGS_MAX);
        for p in &mut self.pending {
            p.running = bounded(&p.running);
            p.wanted = bounded(&p.wanted);
        }
        if let Some(refused) = &mut self.refused {
            refused.why = bounded(&refused.why);
        }
        self
    }
}

impl crate::state::ClusterState {
    /// Checks whether the current revision is the automatic rollback of a rejected one.
    pub fn is_rolled_back(&self) -> bool {
        let last = self.spec_history.back();
        last.is_some_and(|r| r.revision == self.spec_revision && r.why.is_some())
    }
}

impl ClusterSpec {
    /// Returns this spec with the PostgreSQL parameters, `hba` and `ident` of `other`. Control
    /// plane options are unchanged.
    pub fn with_server_files_of(&self, other: &ClusterSpec) -> ClusterSpec {
        ClusterSpec {
            parameters: other.parameters.clone(),
            hba: other.hba.clone(),
            ident: other.ident.clone(),
            ..self.clone()
        }
    }

    /// Returns the total size in bytes of all operator-supplied text in the cluster configuration.
    pub fn size_bytes(&self) -> usize {
        let parameters = self.parameters.iter().map(|(k, v)| k.len() + v.len());
        let lines = self.hba.iter().chain(&self.ident).map(String::len);
        let roles = self.roles.iter().map(|r| {
            let names = r.in_roles.iter().map(String::len).sum::<usize>();
            r.name.len() + names + r.password_file.as_ref().map_or(0, String::len)
        });
        let databases = self.databases.iter().map(|d| {
            let names = d.extensions.iter().map(String::len).sum::<usize>();
            d.name.len() + names + d.owner.as_ref().map_or(0, String::len)
        });
        parameters.chain(lines).chain(roles).chain(databases).sum()
    }
}

/// Returns the differences between two specs, sorted by option name, followed by changed `hba` and
/// `ident` lines.
pub fn diff_specs(old: &ClusterSpec, new: &ClusterSpec) -> Vec<SpecChange> {
    let (a, b) = (keys(old), keys(new));
    let names: BTreeSet<&String> = a.keys().chain(b.keys()).collect();
    let mut changes = Vec::new();
    for name in names {
        let (before, after) = (a.get(name), b.get(name));
        if before != after {
            let text = |t: Option<&String>| t.cloned();
            changes.push(SpecChange { key: name.clone(), old: text(before), new: text(after) });
        }
    }
    for key in SPEC_OPTIONS {
        if let OptionKind::Lines { get, .. } = &key.kind {
            lines(key.name, get(old), get(new), &mut changes);
        }
    }
    changes
}

/// Returns every option of a cluster configuration except the `hba` and `ident` lines, with its
/// value as text.
fn keys(spec: &ClusterSpec) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    let mut put = |key: &str, value: String| _ = all.insert(key.to_owned(), value);
    for key in SPEC_OPTIONS {
        match &key.kind {
            OptionKind::Mode => put(key.name, mode_name(spec.synchronous).to_owned()),
            OptionKind::Number { get, .. } => {
                if let Some(n) = get(spec) {
                    put(key.name, n.to_string());
                }
            }
            OptionKind::Flag { get, .. } => put(key.name, get(spec).to_string()),
            OptionKind::Text { get, .. } => {
                if let Some(text) = get(spec) {
                    put(key.name, text);
                }
            }
            OptionKind::Lines { .. } => {}
            OptionKind::Initdb => {
                for (name, value) in spec.initdb.entries() {
                    put(&format!("initdb.{name}"), value);
                }
            }
            OptionKind::Parameters => {
                for (name, value) in &spec.parameters {
                    put(&format!("parameters.{name}"), value.clone());
                }
            }
            OptionKind::Roles => {
                for role in &spec.roles {
                    put(&format!("role.{}", role.name), role_text(role));
                }
            }
            OptionKind::Databases => {
                for database in &spec.databases {
                    put(&format!("database.{}", database.name), database_text(database));
                }
            }
        }
    }
    for (name, value) in spec.timing.options() {
        put(&format!("timing.{name}"), value.to_string());
    }
    all
}

fn role_text(role: &RoleSpec) -> String {
    let mut text = if role.login { "login" } else { "no login" }.to_owned();
    if !role.in_roles.is_empty() {
        text.push_str(&format!(", in {}", role.in_roles.join(", ")));
    }
    if let Some(file) = &role.password_file {
        text.push_str(&format!(", password in {file}"));
    }
    text
}

fn database_text(database: &DatabaseSpec) -> String {
    let mut text = format!("of {}", database.owner.as_deref().unwrap_or("the superuser"));
    if !database.extensions.is_empty() {
        text.push_str(&format!(", with {}", database.extensions.join(", ")));
    }
    text
}

fn lines(key: &str, old: &[String], new: &[String], changes: &mut Vec<SpecChange>) {
    if old == new {
        return;
    }
    let before = changes.len();
    let removed = old.iter().filter(|line| !new.contains(line));
    changes.extend(removed.map(|line| SpecChange::new(key, Some(line), None)));
    let added = new.iter().filter(|line| !old.contains(line));
    changes.extend(added.map(|line| SpecChange::new(key, None, Some(line))));
    if changes.len() == before {
        let text = |n: usize| format!("{n} lines");
        let (a, b) = (text(old.len()), format!("{}, in another order", text(new.len())));
        changes.push(SpecChange::new(key, Some(&a), Some(&b)));
    }
}

/// Returns the synchronous replication mode's name as written in a configuration file.
pub fn mode_name(mode: SynchronousMode) -> &'static str {
    match mode {
        SynchronousMode::Quorum => "quorum",
        SynchronousMode::Priority => "priority",
        SynchronousMode::Async => "async",
    }
}

#[cfg(test)]
mod tests;
