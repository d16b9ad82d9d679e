//! PostgreSQL's settings: what is ours, what is the operator's, and how both get into files.
//!
//! Owns the rendering, pure and total. Files are written by [`crate::start::install`]. The order
//! of precedence in PostgreSQL (manual, section 20.1) is: `postgresql.base.conf` (what `initdb`
//! or the operator wrote), then `quorate.spec.conf` (the operator's settings for the whole
//! cluster), then `quorate.conf` (ours), then `quorate.floor.conf` (see
//! [`crate::start::raise_to_floor`]), then `postgresql.auto.conf` (ALTER SYSTEM). So ours have to
//! be taken out of the last one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use crate::tls;
pub use quorate_config::former_value;
use quorate_config::{FORMER, is_setting_name, owned_reason};
use quorate_types::{ClusterName, Epoch, MemberName};

/// First line of every file that we write.
pub const HEADER: &str = "# Written by quorate. Changes made here are overwritten.\n";

/// File of the settings that the cluster owns.
pub const OWN_SETTINGS: &str = "quorate.conf";

/// File of a standby's replication identity: see [`crate::replication_conf`].
pub const REPLICATION_FILE: &str = "quorate.replication.conf";

/// File of the settings that had to be raised for a start ([`crate::start::raise_to_floor`]).
pub const FLOOR_FILE: &str = "quorate.floor.conf";

/// `wal_retrieve_retry_interval` of a sealed server, in milliseconds: how long its startup process
/// sleeps between two looks, so how fast a seal can be confirmed.
pub const SEALED_RETRY_MS: u32 = 20;

/// The same once its position was read. Whatever is to become of it then begins with a reload, which
/// wakes the startup process.
const RESTED_RETRY_MS: u32 = 60_000;

/// The same for a standby that follows. PostgreSQL's default of 5 s can cost a promotion 5 s.
const FOLLOWING_RETRY_MS: u32 = 100;

/// Why settings cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Not a setting's name.
    #[error("{name:?} is not the name of a setting")]
    Name {
        /// The name.
        name: String,
    },
    /// No file can hold it.
    #[error("the value of setting {name} has a line break or a NUL in it")]
    Value {
        /// The setting.
        name: String,
    },
    /// It is ours.
    #[error("setting {name} is managed by quorate and cannot be set")]
    Owned {
        /// The setting.
        name: String,
    },
    /// More confirmations than members.
    #[error("{wanted} of {have} members cannot confirm a commit")]
    Quorum {
        /// How many must confirm.
        wanted: u32,
        /// How many there are.
        have: usize,
    },
}

/// Settings of ours in which the operator has a say: within bounds, we write what they want.
const SHARED: [&str; 5] =
    ["fsync", "full_page_writes", "max_replication_slots", "max_wal_senders", "wal_level"];

/// Settings by which a replay would end somewhere.
const RECOVERY_TARGETS: [&str; 5] = [
    "recovery_target",
    "recovery_target_lsn",
    "recovery_target_name",
    "recovery_target_time",
    "recovery_target_xid",
];

/// The first major version with `idle_replication_slot_timeout`.
const IDLE_SLOT_MAJOR: u32 = 18;

/// The first major version whose standbys copy logical slots from their primary.
pub const SLOT_SYNC_MAJOR: u32 = 17;

/// Whether standbys of this major version copy logical slots from their primary: since 17, and
/// where the operator wants logical decoding at all.
pub fn syncs_slots(major: u32, operator: &BTreeMap<String, String>) -> bool {
    major >= SLOT_SYNC_MAJOR && operator.get("wal_level").is_some_and(|v| v == "logical")
}

/// Whether a setting is ours: one that the operator cannot give, or that we write all the same.
/// Names are compared as PostgreSQL does, without case.
pub fn is_owned(name: &str) -> bool {
    owned_reason(name).is_some() || is_shared(name) || former_value(name).is_some()
}

/// Whether it is one of ours in which the operator has a say: within bounds, what they want is
/// written.
pub fn is_shared(name: &str) -> bool {
    SHARED.contains(&name.to_ascii_lowercase().as_str())
}

/// A standby whose confirmations count.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Standby {
    /// Who.
    pub member: MemberName,
    /// Under which name it streams: see `super::names`.
    pub name: String,
}

impl From<MemberName> for Standby {
    /// Under its own name.
    fn from(member: MemberName) -> Self {
        Self { name: member.to_string(), member }
    }
}

/// Who must confirm a commit: `synchronous_standby_names` (PostgreSQL manual, section 20.6.2).
/// There is no `*`: a base backup or a stranger would count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Synchronous {
    /// Nobody. It releases all that wait at once, so it has to be meant.
    Nobody,
    /// Any `count` of these.
    Any {
        /// How many.
        count: u32,
        /// Of whom.
        members: Vec<Standby>,
    },
    /// The first `count` of these that are there.
    First {
        /// How many.
        count: u32,
        /// Of whom, best first.
        members: Vec<Standby>,
    },
}

impl Synchronous {
    /// Checks that as many can confirm as must.
    pub fn check(&self) -> Result<(), Error> {
        let (count, members) = match self {
            Self::Nobody => return Ok(()),
            Self::Any { count, members } | Self::First { count, members } => (*count, members),
        };
        let distinct: BTreeSet<_> = members.iter().map(|m| &m.name).collect();
        if count == 0 || distinct.len() != members.len() || count as usize > members.len() {
            return Err(Error::Quorum { wanted: count, have: distinct.len() });
        }
        Ok(())
    }

    /// The setting's value.
    pub fn render(&self) -> String {
        let list = |members: &[Standby]| {
            let quoted: Vec<_> = members.iter().map(|m| format!("\"{}\"", m.name)).collect();
            quoted.join(", ")
        };
        match self {
            Self::Nobody => String::new(),
            Self::Any { count, members } => format!("ANY {count} ({})", list(members)),
            Self::First { count, members } => format!("FIRST {count} ({})", list(members)),
        }
    }
}

/// What a server is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    /// A standby that takes WAL from nobody.
    Sealed {
        /// The epoch that it waits for: WAL of older ones is not taken any more.
        promised: Epoch,
    },
    /// The same once its position was read, and nobody has needed it since: it looks for WAL seldom,
    /// since each look is a line of its log.
    Rested {
        /// The epoch that it waits for.
        promised: Epoch,
    },
    /// A standby that follows.
    Standby {
        /// The epoch that it follows.
        epoch: Epoch,
        /// The host of the primary, or of the standby that it streams from.
        host: String,
        /// Its last known addresses, so that nothing waits for a name that is not resolved any more;
        /// empty where they are not known, or `host` is one itself.
        addresses: Vec<IpAddr>,
        /// The port there.
        port: u16,
        /// This member's slot there.
        slot: String,
        /// The name under which it streams (`application_name`).
        name: String,
        /// Whether it has yet to find its primary: then it looks as often as a sealed one, and a
        /// promotion is confirmed the sooner. Later that would be a waste where the primary is gone.
        eager: bool,
        /// Whether its log has room to spare: asked while it is eager, and `false` later.
        roomy: bool,
        /// How late it applies WAL, in milliseconds (PostgreSQL manual, section 20.5.5,
        /// `recovery_min_apply_delay`); with 0 the operator's own setting holds.
        delay_ms: u64,
    },
    /// The primary, also just before its promotion.
    Primary {
        /// Its epoch.
        epoch: Epoch,
        /// Whether transactions are read-only by default: until it is active.
        read_only: bool,
    },
}

impl Role {
    /// The epoch that the role belongs to.
    pub fn epoch(&self) -> Epoch {
        match self {
            Self::Sealed { promised } | Self::Rested { promised } => *promised,
            Self::Standby { epoch, .. } | Self::Primary { epoch, .. } => *epoch,
        }
    }

    /// The same for a standby that has found its primary.
    pub fn calm(mut self) -> Self {
        if let Self::Standby { eager, roomy, .. } = &mut self {
            (*eager, *roomy) = (false, false);
        }
        self
    }

    fn name(&self) -> &'static str {
        match self {
            Self::Sealed { .. } | Self::Rested { .. } => "sealed",
            Self::Standby { .. } => "standby",
            Self::Primary { .. } => "primary",
        }
    }
}

/// Everything that our file is made from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The cluster.
    pub cluster: ClusterName,
    /// This member.
    pub member: MemberName,
    /// Addresses to listen at, separated by commas.
    pub listen_addresses: String,
    /// The port.
    pub port: u16,
    /// The data directory.
    pub pgdata: PathBuf,
    /// Directory of the socket.
    pub socket_dir: PathBuf,
    /// Directory of the logs.
    pub log_dir: PathBuf,
    /// Password file for the walreceiver.
    pub passfile: PathBuf,
    /// The user of the walreceiver.
    pub replication_user: String,
    /// More parameters of connections to other members, such as `sslmode`.
    pub connection: BTreeMap<String, String>,
    /// With what the server encrypts; `None` where it does not, or the operator says how.
    pub encryption: Option<tls::Files>,
    /// Major version of PostgreSQL.
    pub major: u32,
    /// The least `max_wal_senders`; the operator may want more. The same on all members: a standby
    /// must not have less than its primary.
    pub max_wal_senders: u32,
    /// The least `max_replication_slots`; the operator may want more.
    pub max_replication_slots: u32,
    /// The operator's settings for the cluster.
    pub operator: BTreeMap<String, String>,
    /// Who must confirm a commit. Standbys have it as well: it must be there before a promotion.
    pub synchronous: Synchronous,
    /// What the server is for.
    pub role: Role,
    /// Whether `wal_level` is to become `logical`, and the server still runs with less: until its
    /// restart it copies no logical slots, and would complain once a second that it cannot.
    pub waits_for_logical: bool,
    /// Whether it is to say as exactly as it can why it does not start: the one before it died. Not
    /// for longer than a start, since the operator's own form of the log gives way to that.
    pub telling: bool,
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

/// Quotes a value for a libpq connection string (manual, section 34.1.1.1). Total.
pub fn quote_conninfo(value: &str) -> String {
    format!("'{}'", value.replace('\\', "\\\\").replace('\'', "\\'"))
}

/// Renders a libpq connection string.
pub fn conninfo<'a>(parameters: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let parts: Vec<_> =
        parameters.into_iter().map(|(k, v)| format!("{k}={}", quote_conninfo(v))).collect();
    parts.join(" ")
}

/// Checks the operator's settings: the names' shape, that none is ours, that a file can hold them.
/// Some values of settings in which the operator has a say are allowed although they are ours.
/// Whether PostgreSQL takes a value is asked of PostgreSQL (`super::dry_start::check_settings`).
pub fn check_operator(operator: &BTreeMap<String, String>) -> Result<(), Error> {
    for (name, value) in operator {
        if !is_setting_name(name) {
            return Err(Error::Name { name: name.clone() });
        }
        let shared = match name.as_str() {
            "wal_level" => matches!(value.as_str(), "replica" | "logical"),
            "fsync" | "full_page_writes" => matches!(value.as_str(), "on" | "true" | "yes" | "1"),
            _ if former_value(name).is_some() => true,
            _ => SHARED.contains(&name.as_str()) && value.parse::<u32>().is_ok(),
        };
        if is_owned(name) && !shared {
            return Err(Error::Owned { name: name.clone() });
        }
        if quote(value).is_none() {
            return Err(Error::Value { name: name.clone() });
        }
    }
    Ok(())
}

/// The content of `postgresql.conf`.
pub fn render_main() -> String {
    format!(
        "{HEADER}include_if_exists 'postgresql.base.conf'\n\
         include 'quorate.spec.conf'\ninclude 'quorate.conf'\n\
         include_if_exists '{FLOOR_FILE}'\n"
    )
}

/// Settings as lines of a file.
pub(super) fn render_lines(settings: &BTreeMap<String, String>) -> Result<String, Error> {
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

/// One file for each day of the week, written over a week later: by default PostgreSQL removes none
/// (manual, section 20.8.1). Who gives one of these settings has them all.
const LOG_ROTATION: [(&str, &str); 4] = [
    ("log_filename", "postgresql-%a.log"),
    ("log_rotation_age", "1d"),
    ("log_rotation_size", "0"),
    ("log_truncate_on_rotation", "on"),
];

/// A rewind needs WAL back to the last checkpoint before the divergence.
const WAL_KEEP_SIZE: (&str, &str) = ("wal_keep_size", "256MB");

/// Removes the defaults that [`render_operator`] adds from values that were read back.
pub(super) fn remove_defaults(values: &mut BTreeMap<String, String>) {
    for group in [&LOG_ROTATION[..], &[WAL_KEEP_SIZE], &[("synchronous_commit", "on")]] {
        if group.iter().all(|(name, value)| values.get(*name).is_some_and(|found| found == value)) {
            values.retain(|name, _| group.iter().all(|(default, _)| default != name));
        }
    }
}

/// The content of `quorate.spec.conf`: the operator's settings, checked.
pub fn render_operator(operator: &BTreeMap<String, String>) -> Result<String, Error> {
    check_operator(operator)?;
    // The operator's word has precedence over the default that we give.
    let mut all = BTreeMap::from([("synchronous_commit", "on"), WAL_KEEP_SIZE]);
    let rotates = |name: &String| {
        let name = name.to_ascii_lowercase();
        name == "log_filename" || name.starts_with("log_rotation") || name.starts_with("log_trunc")
    };
    if !operator.keys().any(rotates) {
        all.extend(LOG_ROTATION);
    }
    all.extend(
        operator.iter().filter(|(k, _)| !is_owned(k)).map(|(k, v)| (k.as_str(), v.as_str())),
    );
    lines(all)
}

/// The content of `quorate.conf`: the settings that are ours.
pub fn render(settings: &Settings) -> Result<String, Error> {
    settings.synchronous.check()?;
    let path = |p: &PathBuf| p.to_string_lossy().into_owned();
    let on = |b: bool| if b { "on" } else { "off" }.to_owned();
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
        // Each of these would go on with data that is known to be damaged. A session can still set
        // most of them for a rescue.
        ("data_sync_retry", on(false)),
        ("ignore_checksum_failure", on(false)),
        ("ignore_invalid_pages", on(false)),
        ("zero_damaged_pages", on(false)),
        // Absolute: a relative one would be shown as waiting for a restart after each reload.
        ("hba_file", path(&settings.pgdata.join("pg_hba.conf"))),
        ("ident_file", path(&settings.pgdata.join("pg_ident.conf"))),
        ("hot_standby", on(true)),
        ("hot_standby_feedback", on(true)),
        ("listen_addresses", settings.listen_addresses.clone()),
        ("port", settings.port.to_string()),
        ("unix_socket_directories", path(&settings.socket_dir)),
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
        // With `on` a crashed server opens again by itself, without a lease.
        ("restart_after_crash", on(false)),
        ("restore_command", String::new()),
        ("superuser_reserved_connections", "5".into()),
        ("synchronous_standby_names", settings.synchronous.render()),
        ("wal_level", if logical { "logical" } else { "replica" }.into()),
        ("wal_log_hints", on(true)),
        ("wal_receiver_status_interval", "1s".into()),
        ("wal_receiver_timeout", "5s".into()),
        ("wal_sender_timeout", "10s".into()),
    ]);
    all.extend(RECOVERY_TARGETS.map(|name| (name, String::new())));
    all.extend(FORMER.iter().map(|(setting, value)| (setting.name, (*value).to_owned())));
    if settings.major < IDLE_SLOT_MAJOR {
        all.remove("idle_replication_slot_timeout");
    }
    if let Some(tls::Files { certificate, key }) = &settings.encryption {
        all.insert("ssl", on(true));
        all.insert("ssl_cert_file", path(certificate));
        all.insert("ssl_key_file", path(key));
    }
    if settings.telling {
        all.insert("log_destination", "stderr".into());
        let prefix = crate::words::telling_prefix(&settings.cluster, &settings.member);
        all.insert("log_line_prefix", prefix);
        all.insert("log_min_messages", "warning".into());
    }
    let mut retry_ms = FOLLOWING_RETRY_MS;
    let mut read_only = true;
    match &settings.role {
        Role::Sealed { .. } | Role::Rested { .. } => {
            let rested = matches!(settings.role, Role::Rested { .. });
            retry_ms = if rested { RESTED_RETRY_MS } else { SEALED_RETRY_MS };
            // Nothing may hold replay up while a position is taken.
            all.insert("recovery_min_apply_delay", "0".into());
            all.insert("max_standby_streaming_delay", "0".into());
            all.insert("max_standby_archive_delay", "0".into());
        }
        Role::Standby { eager, roomy, delay_ms, .. } => {
            if *eager {
                retry_ms = SEALED_RETRY_MS;
                if *roomy {
                    // The new primary opens once a standby has its first record: that does not wait until a
                    // whole segment was filled with zeros and synced. A disk that is full then would end
                    // PostgreSQL.
                    all.insert("wal_init_zero", on(false));
                }
            }
            if *delay_ms > 0 {
                all.insert("recovery_min_apply_delay", format!("{delay_ms}ms"));
            }
        }
        // A standby would be read-only anyhow. This is for one that was promoted by hand.
        Role::Primary { read_only: wanted, .. } => read_only = *wanted,
    }
    if syncs_slots(settings.major, &settings.operator) {
        all.extend(slot_sync(settings));
    }
    all.insert("wal_retrieve_retry_interval", format!("{retry_ms}ms"));
    all.insert("primary_conninfo", String::new());
    all.insert("primary_slot_name", String::new());
    all.insert("default_transaction_read_only", on(read_only));
    // Sessions can pin the one above; this one shows what the files say.
    all.insert("quorate.read_only", on(read_only));
    let mut text = lines(all)?;
    if matches!(settings.role, Role::Standby { .. }) {
        text.push_str(&format!("include_if_exists = '{REPLICATION_FILE}'\n"));
    }
    Ok(text)
}

/// The content of [`REPLICATION_FILE`]: where a standby streams from, and under which name and slot.
pub fn render_replication(settings: &Settings) -> Result<String, Error> {
    let slot = match &settings.role {
        Role::Standby { slot, .. } => slot.clone(),
        _ => String::new(),
    };
    lines([("primary_conninfo", primary_conninfo(settings)), ("primary_slot_name", slot)])
}

/// Logical slots that were made with `failover` are copied by the standbys (PostgreSQL 17 manual,
/// section 47.2.3). A sealed server has no primary to copy from, and would complain all the time.
/// No logical consumer gets to see what the synchronous standbys do not have: after a failover it
/// would be ahead of the new primary.
fn slot_sync(settings: &Settings) -> [(&'static str, String); 2] {
    let copies = matches!(settings.role, Role::Standby { .. }) && !settings.waits_for_logical;
    let ahead = match (&settings.role, &settings.synchronous) {
        (
            Role::Primary { .. },
            Synchronous::Any { members, .. } | Synchronous::First { members, .. },
        ) => members.iter().map(|m| m.member.slot_name()).collect::<Vec<_>>().join(", "),
        _ => String::new(),
    };
    let on = if copies { "on" } else { "off" };
    [("sync_replication_slots", on.to_owned()), ("synchronized_standby_slots", ahead)]
}

/// More parameters of connections to other members. By default libpq encrypts where both sides can. Where
/// that is required, it also has the server prove on this very connection that it knows the password.
pub fn connection(encrypted: bool) -> BTreeMap<String, String> {
    // Where there is a list of authorities, in the home directory say, libpq would ask for one of them.
    let required =
        [("sslmode", "require"), ("channel_binding", "require"), ("sslrootcert", "/nonexistent")];
    let text = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    required.into_iter().filter(|_| encrypted).map(text).collect()
}

/// The walreceiver's connection string. Timeouts are short: a primary that is gone must be given
/// up within a lease.
fn primary_conninfo(settings: &Settings) -> String {
    let Role::Standby { host, addresses, port, name, .. } = &settings.role else {
        return String::new();
    };
    let port = port.to_string();
    // The name stays, for the password file and for TLS: once for each address (PostgreSQL manual,
    // section 34.1.2, `hostaddr`).
    let hosts = vec![host.as_str(); addresses.len().max(1)].join(",");
    let known: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    let known = known.join(",");
    let passfile = settings.passfile.to_string_lossy();
    let mut parameters: BTreeMap<&str, &str> = BTreeMap::from([
        ("connect_timeout", "2"),
        ("keepalives", "1"),
        ("keepalives_count", "3"),
        ("keepalives_idle", "2"),
        ("keepalives_interval", "1"),
        ("tcp_user_timeout", "5000"),
    ]);
    parameters.extend(settings.connection.iter().map(|(k, v)| (k.as_str(), v.as_str())));
    if syncs_slots(settings.major, &settings.operator) {
        // For what copies logical slots; the walreceiver itself takes no notice of it.
        parameters.insert("dbname", "postgres");
        parameters.entry("options").or_insert(crate::logins::CONNECTION_OPTIONS);
    }
    parameters.extend([
        ("host", hosts.as_str()),
        ("port", port.as_str()),
        ("user", settings.replication_user.as_str()),
        ("passfile", passfile.as_ref()),
        ("application_name", name.as_str()),
    ]);
    if !addresses.is_empty() {
        parameters.insert("hostaddr", known.as_str());
    }
    conninfo(parameters)
}

/// Takes our settings out of the text of a `postgresql.auto.conf`. Returns the rest and the names
/// that were taken out; values are not reported, they may hold passwords. Total.
pub fn strip_owned(auto: &str) -> (String, BTreeSet<String>) {
    let mut kept = String::new();
    let mut removed = BTreeSet::new();
    for line in auto.lines() {
        let start = line.trim_start();
        let end = start
            .find(|c: char| c.is_ascii() && !(c.is_ascii_alphanumeric() || "_.$".contains(c)))
            .unwrap_or(start.len());
        let name = start.get(..end).unwrap_or_default().to_ascii_lowercase();
        if is_owned(&name) {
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
