//! Renders PostgreSQL configuration files from Quorate's managed settings and the operator's
//! settings.
//!
//! Rendering is pure and never panics; [`crate::process::start::install`] writes the files. From
//! lowest to highest precedence (manual, section 20.1), they are: `postgresql.base.conf` (written
//! by `initdb` or the operator), `quorate.spec.conf` (the operator's cluster-wide settings),
//! `quorate.conf` (managed settings), `quorate.floor.conf` (see
//! [`crate::process::start::raise_to_floor`]), and `postgresql.auto.conf` (ALTER SYSTEM). Managed
//! settings must therefore be removed from the last one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use crate::auth::internal_roles::CONNECTION_OPTIONS;
use crate::config::tls;
use crate::data_dir::subscription_block;
use crate::process::sockets;
use crate::sql::xid_bound::{self, XidBound};
pub use quorate_config::former_value;
use quorate_config::{FORMERLY_CONFIGURABLE, is_setting_name, managed_setting};
use quorate_domain::spec::feedback::{HOT_STANDBY_FEEDBACK, sends_feedback, sets_feedback};
use quorate_types::{ClusterName, Epoch, MemberName};

/// First line of every file that we write.
pub const HEADER: &str = "# Written by quorate. Changes made here are overwritten.\n";

/// File with the settings that Quorate manages.
pub const MANAGED_FILE: &str = "quorate.conf";

/// File with a standby's `primary_conninfo` and `primary_slot_name`: see
/// [`crate::config::replication_conf`].
pub const REPLICATION_FILE: &str = "quorate.replication.conf";

/// Configuration file for the settings that Quorate had to raise so that PostgreSQL could start
/// ([`crate::process::start::raise_to_floor`]).
pub const FLOOR_FILE: &str = "quorate.floor.conf";

/// `wal_retrieve_retry_interval`, in milliseconds, of a sealed standby. The startup process sleeps
/// this long between polls for WAL, which limits how fast the standby's final LSN can be confirmed.
pub const SEALED_RETRY_MS: u32 = 20;

/// `wal_retrieve_retry_interval` of a sealed standby whose final LSN has already been read. It can
/// be long, because any role change starts with a reload, which wakes the startup process.
const SEALED_IDLE_RETRY_MS: u32 = 60_000;

/// `wal_retrieve_retry_interval` of a streaming standby. PostgreSQL's default of 5 s can delay a
/// promotion by 5 s.
const STREAMING_RETRY_MS: u32 = 100;

/// `wal_retrieve_retry_interval` of a writable primary, where it paces the restarts of subscriptions.
const SUBSCRIPTION_RETRY_MS: u32 = 1000;

/// `wal_sender_timeout` of connections between members. A lost standby must release its slot soon,
/// but a busy logical subscriber needs far longer, so members request it when they connect.
const MEMBER_SENDER_TIMEOUT: &str = "10s";

/// `wal_receiver_timeout` of a standby. On a primary, that setting applies to subscriptions only.
const MEMBER_RECEIVER_TIMEOUT: &str = "5s";

/// Errors from validating settings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("invalid parameter name {name:?}")]
    Name { name: String },
    #[error("the value of parameter {name} contains a line break or a NUL byte")]
    Value { name: String },
    #[error("parameter {name} is managed by Quorate and cannot be set")]
    Managed { name: String },
    /// The number of synchronous standbys does not fit the member list.
    #[error("invalid number of synchronous standbys: {wanted} of {have}")]
    Quorum {
        /// Number of synchronous standbys that must acknowledge a commit.
        wanted: u32,
        /// Number of distinct members listed as synchronous standbys.
        have: usize,
    },
}

/// PostgreSQL settings that Quorate manages but that the operator may tune within limits.
const TUNABLE_SETTINGS: [&str; 6] = [
    HOT_STANDBY_FEEDBACK,
    "fsync",
    "full_page_writes",
    "max_replication_slots",
    "max_wal_senders",
    "wal_level",
];

/// Settings that would stop WAL replay at a target.
const RECOVERY_TARGETS: [&str; 5] = [
    "recovery_target",
    "recovery_target_lsn",
    "recovery_target_name",
    "recovery_target_time",
    "recovery_target_xid",
];

/// The first major version with `idle_replication_slot_timeout`.
const IDLE_SLOT_MAJOR: u32 = 18;

/// The first major version whose standbys synchronize logical slots from the primary.
pub const SLOT_SYNC_MAJOR: u32 = 17;
/// The first major version that can create a logical slot on a standby.
pub const STANDBY_DECODING_MAJOR: u32 = 16;

/// Checks whether standbys synchronize logical slots from the primary. This needs version 17 or
/// later and `wal_level = logical`.
pub fn syncs_slots(major: u32, operator: &BTreeMap<String, String>) -> bool {
    major >= SLOT_SYNC_MAJOR && is_logical(operator)
}

fn is_logical(operator: &BTreeMap<String, String>) -> bool {
    operator.get("wal_level").is_some_and(|level| level == "logical")
}

/// Checks whether Quorate manages a setting: the operator cannot set it, or we write it anyway.
/// Names are case-insensitive, as in PostgreSQL.
pub fn is_managed(name: &str) -> bool {
    managed_setting(name).is_some() || is_tunable(name) || former_value(name).is_some()
}

/// Checks whether this is a setting that Quorate manages but that the operator may tune within
/// limits.
pub fn is_tunable(name: &str) -> bool {
    TUNABLE_SETTINGS.contains(&name.to_ascii_lowercase().as_str())
}

/// A standby listed in `synchronous_standby_names`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Standby {
    pub member: MemberName,
    /// The `application_name` under which the standby streams WAL.
    pub name: String,
}

impl From<MemberName> for Standby {
    /// Uses the member name as `application_name`.
    fn from(member: MemberName) -> Self {
        Self { name: member.to_string(), member }
    }
}

/// The value of `synchronous_standby_names` (PostgreSQL manual, section 20.6.2). `*` is not
/// supported, because a base backup or an unknown client would match it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SyncStandbyNames {
    /// No synchronous standbys. This immediately releases all waiting commits, so it must be chosen
    /// deliberately.
    Empty,
    /// Quorum-based synchronous replication: commits wait for any `count` of the members.
    Any { count: u32, members: Vec<Standby> },
    /// Priority-based synchronous replication: commits wait for the first `count` connected
    /// members.
    First {
        count: u32,
        /// The synchronous standbys, in order of priority.
        members: Vec<Standby>,
    },
}

impl SyncStandbyNames {
    /// Checks that the synchronous standbys are distinct and that the required `count` is between 1
    /// and their number.
    pub fn check(&self) -> Result<(), Error> {
        let (count, members) = match self {
            Self::Empty => return Ok(()),
            Self::Any { count, members } | Self::First { count, members } => (*count, members),
        };
        let distinct: BTreeSet<_> = members.iter().map(|m| &m.name).collect();
        if count == 0 || distinct.len() != members.len() || count as usize > members.len() {
            return Err(Error::Quorum { wanted: count, have: distinct.len() });
        }
        Ok(())
    }

    /// Renders the value of `synchronous_standby_names`.
    pub fn render(&self) -> String {
        let list = |members: &[Standby]| {
            let quoted: Vec<_> = members.iter().map(|m| format!("\"{}\"", m.name)).collect();
            quoted.join(", ")
        };
        match self {
            Self::Empty => String::new(),
            Self::Any { count, members } => format!("ANY {count} ({})", list(members)),
            Self::First { count, members } => format!("FIRST {count} ({})", list(members)),
        }
    }
}

/// The replication role that a server is configured for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicationRole {
    /// A standby that receives no WAL from any source.
    Sealed {
        /// The epoch that this standby waits for. The standby has promised to accept no more WAL
        /// from primaries of older epochs.
        promised: Epoch,
    },
    /// A sealed standby whose final LSN has been read and that has since been idle. It polls for
    /// WAL rarely, because each poll writes a line to the server log.
    SealedIdle {
        /// The epoch that this standby waits for while it receives no WAL.
        promised: Epoch,
    },
    /// A streaming standby.
    Standby {
        /// The epoch of the primary that the standby follows.
        epoch: Epoch,
        /// Host that the standby streams from: the primary or an upstream standby.
        host: String,
        /// Last known addresses of `host`, so that connecting does not wait for a name that no
        /// longer resolves. Empty if they are unknown or `host` is an address.
        addresses: Vec<IpAddr>,
        port: u16,
        /// This member's replication slot on the upstream server.
        slot: String,
        /// The `application_name` under which the standby streams WAL.
        name: String,
        /// Whether the standby has yet to connect to its primary. It then uses a very short
        /// `wal_retrieve_retry_interval`, so that it can acknowledge a newly promoted primary's WAL
        /// sooner. Later, fast retries would be wasted on a primary that is down.
        fast_retry: bool,
        /// Whether the standby's WAL volume has spare space. Checked only until the standby first
        /// connects to its primary, and `false` afterward.
        has_wal_space: bool,
        /// Apply delay in milliseconds (PostgreSQL manual, section 20.5.5,
        /// `recovery_min_apply_delay`). With 0, the operator's own setting applies.
        delay_ms: u64,
    },
    /// A member of a standby cluster, which replays WAL from the backup repositories and may stream.
    StandbyCluster {
        epoch: Epoch,
        restore_command: String,
        primary_conninfo: String,
        retry_ms: u32,
    },
    /// The primary, or a standby about to be promoted.
    Primary {
        epoch: Epoch,
        /// Whether transactions are read-only by default. True until the new primary is allowed to
        /// accept writes.
        read_only: bool,
    },
}

impl ReplicationRole {
    /// Returns the epoch for which this primary or standby role is configured.
    pub fn epoch(&self) -> Epoch {
        match self {
            Self::Sealed { promised } | Self::SealedIdle { promised } => *promised,
            Self::Standby { epoch, .. }
            | Self::StandbyCluster { epoch, .. }
            | Self::Primary { epoch, .. } => *epoch,
        }
    }

    /// Turns off the short `wal_retrieve_retry_interval`, for a standby that has connected to its
    /// primary.
    pub fn without_fast_retry(mut self) -> Self {
        if let Self::Standby { fast_retry: eager, has_wal_space: roomy, .. } = &mut self {
            (*eager, *roomy) = (false, false);
        }
        self
    }

    /// Whether the server may have a `primary_conninfo`.
    pub fn receives_wal(&self) -> bool {
        matches!(self, Self::Standby { .. } | Self::StandbyCluster { .. })
    }

    fn name(&self) -> &'static str {
        match self {
            Self::Sealed { .. } | Self::SealedIdle { .. } => "sealed",
            Self::Standby { .. } | Self::StandbyCluster { .. } => "standby",
            Self::Primary { .. } => "primary",
        }
    }
}

/// All inputs for rendering `quorate.conf`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManagedSettings {
    pub cluster: ClusterName,
    pub member: MemberName,
    /// Comma-separated listen addresses.
    pub listen_addresses: String,
    pub port: u16,
    pub pgdata: PathBuf,
    pub socket_dir: PathBuf,
    /// Further socket directories, for local clients.
    pub extra_socket_dirs: Vec<PathBuf>,
    pub log_dir: PathBuf,
    /// Password file for the walreceiver.
    pub passfile: PathBuf,
    /// The PostgreSQL user that the walreceiver connects as.
    pub replication_user: String,
    /// Extra libpq parameters for connections to other members, such as `sslmode`.
    pub connection: BTreeMap<String, String>,
    /// The server's TLS certificate and key; `None` if TLS is off or the operator configures it.
    pub tls_files: Option<tls::CertificateFiles>,
    /// Major version of PostgreSQL.
    pub major: u32,
    /// Minimum `max_wal_senders`; the operator may raise it. Equal on all members, because a
    /// standby must not have a lower value than its primary.
    pub max_wal_senders: u32,
    /// Minimum `max_replication_slots`; the operator may raise it.
    pub max_replication_slots: u32,
    /// The operator's settings for the cluster.
    pub operator: BTreeMap<String, String>,
    /// The value of `synchronous_standby_names`. Also set on standbys, because it must be in effect
    /// before a promotion.
    pub synchronous: SyncStandbyNames,
    pub role: ReplicationRole,
    /// Whether `wal_level = logical` is pending a restart. Until then, slot synchronization stays
    /// off, because it would log an error every second.
    pub logical_pending_restart: bool,
    /// Whether to override the logging settings so that a startup failure can be diagnosed. Set
    /// after the previous postmaster died, and only during startup, because it replaces the
    /// operator's log format.
    pub startup_diagnostics: bool,
    /// Whether a member may run an earlier release. It does not request its own
    /// `wal_sender_timeout`, so the short one has to apply to every client.
    pub has_outdated_nodes: bool,
    /// Whether a read-only primary includes the [`subscription_block`]. Every process would log a
    /// missing file.
    pub may_have_subscriptions: bool,
    /// Published only by the primary of the bound's epoch.
    pub xid_bound: Option<XidBound>,
}

/// Quotes a value for a configuration file (PostgreSQL manual, section 20.1.2). Line breaks and
/// NUL cannot be written and give `None`.
pub fn quote(value: &str) -> Option<String> {
    if value.contains(['\n', '\r', '\0']) {
        return None;
    }
    // The backslash is special in PostgreSQL's parser, though the manual does not say so.
    Some(format!("'{}'", value.replace('\\', "\\\\").replace('\'', "''")))
}

/// Quotes a value for a libpq connection string (manual, section 34.1.1.1). Accepts any input.
pub fn quote_conninfo(value: &str) -> String {
    format!("'{}'", value.replace('\\', "\\\\").replace('\'', "\\'"))
}

/// Renders a libpq connection string.
pub fn conninfo<'a>(parameters: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let parts: Vec<_> =
        parameters.into_iter().map(|(k, v)| format!("{k}={}", quote_conninfo(v))).collect();
    parts.join(" ")
}

/// Validates the operator's settings: names are well-formed and not managed, and values can be
/// written to a file. Tunable managed settings are allowed with certain values. PostgreSQL itself
/// validates the values (`super::dry_start::check_settings`).
pub fn validate_operator_settings(operator: &BTreeMap<String, String>) -> Result<(), Error> {
    for (name, value) in operator {
        if !is_setting_name(name) {
            return Err(Error::Name { name: name.clone() });
        }
        let tunable = match name.as_str() {
            "wal_level" => matches!(value.as_str(), "replica" | "logical"),
            "fsync" | "full_page_writes" => matches!(value.as_str(), "on" | "true" | "yes" | "1"),
            HOT_STANDBY_FEEDBACK => true,
            _ if former_value(name).is_some() => true,
            _ => TUNABLE_SETTINGS.contains(&name.as_str()) && value.parse::<u32>().is_ok(),
        };
        if is_managed(name) && !tunable {
            return Err(Error::Managed { name: name.clone() });
        }
        if quote(value).is_none() {
            return Err(Error::Value { name: name.clone() });
        }
    }
    Ok(())
}

/// Renders `postgresql.conf`.
pub fn render_main() -> String {
    format!(
        "{HEADER}include_if_exists 'postgresql.base.conf'\n\
         include 'quorate.spec.conf'\ninclude 'quorate.conf'\n\
         include_if_exists '{FLOOR_FILE}'\n"
    )
}

/// Renders settings as a configuration file.
pub(crate) fn render_lines(settings: &BTreeMap<String, String>) -> Result<String, Error> {
    lines(settings.iter().map(|(name, value)| (name.as_str(), value)))
}

fn lines<'a, V: AsRef<str> + 'a>(
    settings: impl IntoIterator<Item = (&'a str, V)>,
) -> Result<String, Error> {
    let mut text = HEADER.to_owned();
    for (name, value) in settings {
        let value = quote(value.as_ref()).ok_or_else(|| Error::Value { name: name.to_owned() })?;
        text.push_str(&format!("{name} = {value}\n"));
    }
    Ok(text)
}

/// Default server log rotation: one file per weekday, overwritten a week later, because PostgreSQL
/// removes no log files by default (manual, section 20.8.1). If the operator sets any of these,
/// none of the defaults apply.
const LOG_ROTATION: [(&str, &str); 4] = [
    ("log_filename", "postgresql-%a.log"),
    ("log_rotation_age", "1d"),
    ("log_rotation_size", "0"),
    ("log_truncate_on_rotation", "on"),
];

/// Default `wal_keep_size`, because `pg_rewind` needs WAL back to the last checkpoint before the
/// divergence.
const WAL_KEEP_SIZE: (&str, &str) = ("wal_keep_size", "256MB");
/// The default `wal_keep_size` as a number of megabytes.
pub const WAL_KEEP_MB: u64 = 256;

/// Removes the default settings that [`render_operator`] adds from `values`, which were read back
/// from configuration files.
pub(crate) fn remove_defaults(values: &mut BTreeMap<String, String>) {
    for group in [&LOG_ROTATION[..], &[WAL_KEEP_SIZE], &[("synchronous_commit", "on")]] {
        if group.iter().all(|(name, value)| values.get(*name).is_some_and(|found| found == value)) {
            values.retain(|name, _| group.iter().all(|(default, _)| default != name));
        }
    }
}

/// Validates the operator's settings and renders `quorate.spec.conf`.
pub fn render_operator(operator: &BTreeMap<String, String>) -> Result<String, Error> {
    validate_operator_settings(operator)?;
    // The operator's values override our defaults.
    let mut all = BTreeMap::from([("synchronous_commit", "on"), WAL_KEEP_SIZE]);
    let rotates = |name: &String| {
        let name = name.to_ascii_lowercase();
        name == "log_filename" || name.starts_with("log_rotation") || name.starts_with("log_trunc")
    };
    if !operator.keys().any(rotates) {
        all.extend(LOG_ROTATION);
    }
    all.extend(
        operator.iter().filter(|(k, _)| !is_managed(k)).map(|(k, v)| (k.as_str(), v.as_str())),
    );
    lines(all)
}

/// Renders `quorate.conf`, the managed settings.
pub fn render(settings: &ManagedSettings) -> Result<String, Error> {
    settings.synchronous.check()?;
    let path = |p: &PathBuf| p.to_string_lossy().into_owned();
    let mut cluster_name = format!("{}/{}", settings.cluster, settings.member);
    cluster_name.truncate(63);
    let logical = settings.operator.get("wal_level").is_some_and(|v| v == "logical");
    let at_least = |name: &str, own: u32| {
        let wanted = settings.operator.get(name).and_then(|v| v.parse::<u32>().ok());
        wanted.unwrap_or(0).max(own).to_string()
    };
    let mut all: BTreeMap<&str, String> = BTreeMap::from([
        ("cluster_name", cluster_name),
        ("fsync", on(true)),
        ("full_page_writes", on(true)),
        // Each of these would continue with data that is known to be corrupt. A session can still
        // set most of them to salvage data.
        ("data_sync_retry", on(false)),
        ("ignore_checksum_failure", on(false)),
        ("ignore_invalid_pages", on(false)),
        ("zero_damaged_pages", on(false)),
        // Use absolute paths: a relative one shows as `pending_restart` after every reload.
        ("hba_file", path(&settings.pgdata.join("pg_hba.conf"))),
        ("ident_file", path(&settings.pgdata.join("pg_ident.conf"))),
        ("hot_standby", on(true)),
        (HOT_STANDBY_FEEDBACK, on(sends_feedback(&settings.operator))),
        ("listen_addresses", settings.listen_addresses.clone()),
        ("port", settings.port.to_string()),
        (
            "unix_socket_directories",
            sockets::directory_list(&settings.socket_dir, &settings.extra_socket_dirs),
        ),
        ("unix_socket_group", String::new()),
        ("unix_socket_permissions", "0777".into()),
        ("log_directory", path(&settings.log_dir)),
        ("logging_collector", on(true)),
        (
            "max_replication_slots",
            at_least("max_replication_slots", settings.max_replication_slots),
        ),
        ("max_wal_senders", at_least("max_wal_senders", settings.max_wal_senders)),
        ("password_encryption", "scram-sha-256".into()),
        ("quorate.epoch", settings.role.epoch().to_string()),
        ("quorate.role", settings.role.name().into()),
        ("recovery_target_timeline", "latest".into()),
        // With `on`, a crashed server would restart automatically, without a lease.
        ("restart_after_crash", on(false)),
        ("restore_command", String::new()),
        ("superuser_reserved_connections", "5".into()),
        ("synchronous_standby_names", settings.synchronous.render()),
        ("wal_level", if logical { "logical" } else { "replica" }.into()),
        ("wal_log_hints", on(true)),
        ("wal_receiver_status_interval", "1s".into()),
    ]);
    if settings.has_outdated_nodes {
        all.insert("wal_sender_timeout", MEMBER_SENDER_TIMEOUT.into());
    }
    all.extend(RECOVERY_TARGETS.map(|name| (name, String::new())));
    all.extend(
        FORMERLY_CONFIGURABLE.iter().map(|(setting, value)| (setting.name, (*value).to_owned())),
    );
    if settings.major < IDLE_SLOT_MAJOR {
        all.remove("idle_replication_slot_timeout");
    }
    if let Some(tls::CertificateFiles { certificate, key }) = &settings.tls_files {
        all.insert("ssl", on(true));
        all.insert("ssl_cert_file", path(certificate));
        all.insert("ssl_key_file", path(key));
    }
    if settings.startup_diagnostics {
        all.insert("log_destination", "stderr".into());
        let prefix =
            crate::process::exit_reason::diagnostic_log_prefix(&settings.cluster, &settings.member);
        all.insert("log_line_prefix", prefix);
        all.insert("log_min_messages", "warning".into());
    }
    add_role_settings(settings, &mut all);
    let mut text = lines(all)?;
    if settings.role.receives_wal() {
        text.push_str(&format!("include_if_exists = '{REPLICATION_FILE}'\n"));
    }
    if let ReplicationRole::Primary { read_only: true, .. } = settings.role
        && settings.may_have_subscriptions
        && let Some(file) = quote(&path(&settings.pgdata.join(subscription_block::CONF_FILE)))
    {
        text.push_str(&format!("include_if_exists = {file}\n"));
    }
    Ok(text)
}

fn on(is_on: bool) -> String {
    if is_on { "on" } else { "off" }.to_owned()
}

/// Whether the operator has chosen `hot_standby_feedback`, or a standby can have logical slots that
/// would be invalidated without it.
fn needs_feedback(ManagedSettings { major, operator, .. }: &ManagedSettings) -> bool {
    sets_feedback(operator) || *major >= STANDBY_DECODING_MAJOR && is_logical(operator)
}

fn add_role_settings(settings: &ManagedSettings, all: &mut BTreeMap<&str, String>) {
    let mut retry_ms = STREAMING_RETRY_MS;
    let mut read_only = true;
    match &settings.role {
        ReplicationRole::Sealed { .. } | ReplicationRole::SealedIdle { .. } => {
            let idle = matches!(settings.role, ReplicationRole::SealedIdle { .. });
            retry_ms = if idle { SEALED_IDLE_RETRY_MS } else { SEALED_RETRY_MS };
            // Nothing may delay replay while the final LSN is determined.
            all.insert("recovery_min_apply_delay", "0".into());
            all.insert("max_standby_streaming_delay", "0".into());
            all.insert("max_standby_archive_delay", "0".into());
        }
        ReplicationRole::Standby { fast_retry: eager, has_wal_space: roomy, delay_ms, .. } => {
            all.insert("wal_receiver_timeout", MEMBER_RECEIVER_TIMEOUT.into());
            if *eager {
                retry_ms = SEALED_RETRY_MS;
                if *roomy {
                    // The new primary opens once a standby has flushed its first record. Do not
                    // make that wait for a whole segment to be zero-filled and synced. This needs
                    // spare space: without preallocation, a full disk would crash PostgreSQL.
                    all.insert("wal_init_zero", on(false));
                }
            }
            if *delay_ms > 0 {
                all.insert("recovery_min_apply_delay", format!("{delay_ms}ms"));
                // Even without a query, feedback holds back the primary's vacuum for the whole delay.
                if !needs_feedback(settings) {
                    all.insert(HOT_STANDBY_FEEDBACK, on(false));
                }
            }
        }
        ReplicationRole::StandbyCluster { restore_command, retry_ms: wanted, .. } => {
            retry_ms = *wanted;
            all.insert("restore_command", restore_command.clone());
            all.extend(standby_cluster_settings(&settings.operator));
        }
        // A standby is read-only anyway. The default of `true` covers one that was promoted
        // manually.
        ReplicationRole::Primary { epoch, read_only: wanted } => {
            read_only = *wanted;
            if !read_only {
                retry_ms = SUBSCRIPTION_RETRY_MS;
            }
            if let Some(bound) = settings.xid_bound.filter(|bound| bound.epoch == *epoch) {
                all.insert(xid_bound::SETTING, bound.to_string());
            }
        }
    }
    all.extend(standby_archive_settings(settings));
    if syncs_slots(settings.major, &settings.operator) {
        all.extend(slot_sync_settings(settings));
    }
    all.insert("wal_retrieve_retry_interval", format!("{retry_ms}ms"));
    all.insert("primary_conninfo", String::new());
    all.insert("primary_slot_name", String::new());
    all.insert("default_transaction_read_only", on(read_only));
    // Sessions can override the setting above. This one shows the value in the files.
    all.insert("quorate.read_only", on(read_only));
}

/// Returns the settings that keep a manually promoted standby from archiving. Its timeline has the ID
/// of the next epoch, and a recovery from the archive would follow it. A promotion removes
/// `standby.signal` before it writes any file of that timeline. A cascading standby keeps that file,
/// so the timeline in the file name is checked too.
fn standby_archive_settings(
    ManagedSettings { role, operator, .. }: &ManagedSettings,
) -> Vec<(&'static str, String)> {
    let newest = match role {
        ReplicationRole::Primary { .. } => return Vec::new(),
        // The promised epoch has not started yet.
        ReplicationRole::Sealed { promised } | ReplicationRole::SealedIdle { promised } => {
            promised.0.saturating_sub(1)
        }
        ReplicationRole::Standby { epoch, .. } | ReplicationRole::StandbyCluster { epoch, .. } => {
            epoch.0
        }
    };
    let value = |name: &str| {
        let mut set = operator.iter().filter(|(key, _)| key.eq_ignore_ascii_case(name));
        set.next_back().map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
    };
    let mut all = Vec::new();
    if let Some(command) = value("archive_command") {
        let test = format!("test -e standby.signal -a $((0x$(printf %%.8s %f))) -le {newest}");
        all.push(("archive_command", format!("{test} || exit 1; {command}")));
    }
    // A library cannot be made conditional.
    let archives_as_standby =
        value("archive_mode").is_some_and(|m| m.eq_ignore_ascii_case("always"));
    if value("archive_library").is_some() && !archives_as_standby {
        all.push(("archive_library", String::new()));
    }
    all
}

/// Returns the settings that keep a standby cluster from falling behind, and from affecting the
/// primary cluster or its WAL archive.
fn standby_cluster_settings(operator: &BTreeMap<String, String>) -> Vec<(&'static str, String)> {
    let mut all = vec![
        (HOT_STANDBY_FEEDBACK, "off"),
        ("archive_cleanup_command", ""),
        ("recovery_min_apply_delay", "0"),
        // Time to wait for an unresponsive primary before falling back to the repositories.
        ("wal_receiver_timeout", "10s"),
    ];
    for name in ["max_standby_archive_delay", "max_standby_streaming_delay"] {
        let bounded = operator.get(name).filter(|value| !value.trim().starts_with('-'));
        all.push((name, bounded.map_or("30s", String::as_str)));
    }
    if operator.get("archive_mode").is_some_and(|mode| mode.eq_ignore_ascii_case("always")) {
        all.push(("archive_mode", "on"));
    }
    all.into_iter().map(|(name, value)| (name, value.to_owned())).collect()
}

/// Renders [`REPLICATION_FILE`]: a standby's upstream server, `application_name` and slot.
pub fn render_replication(settings: &ManagedSettings) -> Result<String, Error> {
    render_replication_with(settings, Some(&member_options()))
}

/// Renders [`REPLICATION_FILE`] like the releases that did not request a `wal_sender_timeout`.
pub(crate) fn render_former_replication(settings: &ManagedSettings) -> Result<String, Error> {
    let options = syncs_slots(settings.major, &settings.operator).then_some(CONNECTION_OPTIONS);
    render_replication_with(settings, options)
}

/// Returns the libpq `options` of a replication connection to another member.
pub(crate) fn member_options() -> String {
    format!("{CONNECTION_OPTIONS} -c wal_sender_timeout={MEMBER_SENDER_TIMEOUT}")
}

fn render_replication_with(
    settings: &ManagedSettings,
    options: Option<&str>,
) -> Result<String, Error> {
    let slot = match &settings.role {
        ReplicationRole::Standby { slot, .. } => slot.clone(),
        _ => String::new(),
    };
    lines([("primary_conninfo", primary_conninfo(settings, options)), ("primary_slot_name", slot)])
}

/// Returns the settings with which standbys synchronize logical `failover` slots (PostgreSQL 17
/// manual, section 47.2.3). Synchronization is off on a sealed standby, which has no primary and
/// would log errors constantly. Logical consumers must not see WAL that the synchronous standbys
/// lack, or they would be ahead of the new primary after a failover.
fn slot_sync_settings(settings: &ManagedSettings) -> [(&'static str, String); 2] {
    let sync_slots = matches!(settings.role, ReplicationRole::Standby { .. })
        && !settings.logical_pending_restart;
    let standby_slots = match (&settings.role, &settings.synchronous) {
        (
            ReplicationRole::Primary { .. },
            SyncStandbyNames::Any { members, .. } | SyncStandbyNames::First { members, .. },
        ) => members.iter().map(|m| m.member.slot_name()).collect::<Vec<_>>().join(", "),
        _ => String::new(),
    };
    let on = if sync_slots { "on" } else { "off" };
    [("sync_replication_slots", on.to_owned()), ("synchronized_standby_slots", standby_slots)]
}

/// Returns the libpq TLS parameters for connections to other members. By default, libpq encrypts if
/// both sides support it. If encryption is required, channel binding also makes the server prove on
/// this connection that it knows the password.
pub fn connection(encrypted: bool) -> BTreeMap<String, String> {
    // If a root certificate file exists, for example in the home directory, libpq would verify the
    // server against it.
    let required =
        [("sslmode", "require"), ("channel_binding", "require"), ("sslrootcert", "/nonexistent")];
    let text = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    required.into_iter().filter(|_| encrypted).map(text).collect()
}

/// Returns the walreceiver's connection string. Timeouts are short, because an unreachable primary
/// must be detected within the duration of its lease.
pub fn primary_conninfo(settings: &ManagedSettings, options: Option<&str>) -> String {
    if let ReplicationRole::StandbyCluster { primary_conninfo, .. } = &settings.role {
        return primary_conninfo.clone();
    }
    let ReplicationRole::Standby { host, addresses, port, name, .. } = &settings.role else {
        return String::new();
    };
    let port = port.to_string();
    // The password file and TLS need the host name, so repeat it once per address (PostgreSQL
    // manual, section 34.1.2, `hostaddr`).
    let hosts = vec![host.as_str(); addresses.len().max(1)].join(",");
    let hostaddrs: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    let hostaddrs = hostaddrs.join(",");
    let passfile = settings.passfile.to_string_lossy();
    let mut parameters: BTreeMap<&str, &str> = BTreeMap::from([
        ("connect_timeout", "2"),
        ("keepalives", "1"),
        ("keepalives_count", "3"),
        ("keepalives_idle", "2"),
        ("keepalives_interval", "1"),
        ("tcp_user_timeout", "5000"),
    ]);
    parameters.extend(options.map(|options| ("options", options)));
    parameters.extend(settings.connection.iter().map(|(k, v)| (k.as_str(), v.as_str())));
    if syncs_slots(settings.major, &settings.operator) {
        // For the slot sync worker. The walreceiver ignores it.
        parameters.insert("dbname", "postgres");
    }
    parameters.extend([
        ("host", hosts.as_str()),
        ("port", port.as_str()),
        ("user", settings.replication_user.as_str()),
        ("passfile", passfile.as_ref()),
        ("application_name", name.as_str()),
    ]);
    if !addresses.is_empty() {
        parameters.insert("hostaddr", hostaddrs.as_str());
    }
    conninfo(parameters)
}

/// Removes managed settings from the text of a `postgresql.auto.conf`. Returns the remaining text
/// and the removed names. Values are not returned, because they may contain passwords. Never
/// panics.
pub fn strip_managed(auto: &str) -> (String, BTreeSet<String>) {
    let mut kept = String::new();
    let mut removed = BTreeSet::new();
    for line in auto.split_terminator('\n') {
        let start = line.trim_start();
        let end = start
            .find(|c: char| c.is_ascii() && !(c.is_ascii_alphanumeric() || "_.$".contains(c)))
            .unwrap_or(start.len());
        let name = start.get(..end).unwrap_or_default().to_ascii_lowercase();
        if is_managed(&name) {
            removed.insert(name);
        } else {
            kept.push_str(line);
            kept.push('\n');
        }
    }
    (kept, removed)
}

#[cfg(test)]
mod tests;
