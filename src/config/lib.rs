//! Node configuration: one TOML file, read and validated once before anything starts.
//!
//! This crate defines the file format, its rules, and the values derived from the shared secret.
//! Cluster settings are read into the domain's `ClusterSpec` and validated there. Option names
//! carry their unit: `_ms` is milliseconds, `_bytes` is bytes.
//!
//! Validation has two steps. Both collect every problem instead of stopping at the first:
//! - [`Config::load`] checks only the text, with the environment variables that it refers to.
//! - [`check_machine`] checks what depends on the machine: permissions, users and socket path
//!   lengths.
//!
//! Relative paths are resolved against the directory of the configuration file.

#![forbid(unsafe_code)]

mod backup;
mod cluster_spec;
mod control_plane;
mod error;
mod http;
mod member;
mod network;
pub mod options;
mod parse;
mod proxy;
mod secret;
#[cfg(test)]
mod tests;
mod validate;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

pub use crate::parse::environment::refers_to_environment;
pub use backup::{BackupConfig, RestoreCommands, RestoreHostConfig, repository};
pub use cluster_spec::initdb::initdb_to_table;
pub use cluster_spec::sizing::{parse_cpus, parse_memory, parse_storage};
pub use cluster_spec::{
    definition_with_former_keys, parse_cluster_definition, parse_spec_document, spec_keys,
    spec_to_document, standard_spec_key, with_former_spec_keys,
};
pub use control_plane::join::{JoinError, JoinFile, JoinOptions, JoinedFile, JoiningNode};
pub use control_plane::peer_cache::{
    KnownController, PEER_CACHE_FILE, peer_cache_path, read_peer_cache, write_peer_cache,
};
pub use control_plane::timing::RaftConfig;
pub use control_plane::timing_update::{
    parse_timing_update, resolve_timing_update, timing_to_document,
};
pub use control_plane::{edit, template};
pub use error::Error;
pub use http::{HTTP_PORT, HttpConfig};
pub use member::custom_tags::{is_custom_tag, reload_custom_tags};
pub use member::hooks::{BEFORE_PROMOTION_TIMEOUT_MS_MAX, Hooks};
pub use member::local_access::LocalAccess;
pub use member::stream::StreamConfig;
pub use network::address::Address;
pub use network::cidr::Network;
pub use proxy::settings::{
    Consistency, Encryption, LoginSettings, PoolOverride, PoolSettings, PrimaryReads,
    ServerEncryption,
};
pub use proxy::{ApiCredentials, ProxyClusterConfig, ProxyConfig, ProxyHostConfig};
pub use secret::rotation::{NodeSecrets, known_secrets};
pub use secret::{Password, PasswordRole, SECRET_CHARS_MIN, Secret, read_private};
pub use validate::hardware::{
    HardwareError, UnrecordedHardware, check_hardware, recorded_generation,
};
pub use validate::host_check::{check_data_dirs, check_machine, check_repositories};
pub use validate::{absent_addresses, machine_warnings};

pub use parse::units::TIME_UNITS;
use quorate_domain::protocol::lease::LeaseTiming;
pub use quorate_domain::spec::hba::{self, check_hba_line as hba_problem, check_ident_line};
pub use quorate_domain::spec::{
    ConfigProblem, FORMERLY_CONFIGURABLE, MANAGED_SETTINGS, ManagedSetting, NewClusterOptions,
    former_reason, former_value, is_setting_name, managed_setting,
};
use quorate_domain::state::ClusterSpec;
use quorate_host::fs;
use quorate_types::{ClusterName, MemberName, NodeId, NodeName, Tags, ZoneName};

/// Maximum length of a Unix socket path in bytes: `sun_path` has 108, including the terminating NUL
/// (see unix(7)).
pub const SOCKET_PATH_BYTES_MAX: usize = 107;

/// The user that PostgreSQL runs as if `hanode` is started as root and `run_as` is not set.
pub const RUN_AS_DEFAULT: &str = "postgres";

/// Name of the status file that the backup process writes to a member's state directory.
pub const BACKUP_STATUS_FILE: &str = "backup.json";

/// Returns the file beside a member's backup `status_file` that exists while WAL from before the
/// upgrade `operation` could not be archived.
pub fn unarchived_wal_marker(status_file: &Path, operation: u64) -> PathBuf {
    status_file.with_file_name(format!("unarchived-wal-{operation}"))
}

/// Name of the file that records the status of the operator's custom base backup command.
pub const COMMAND_STATUS_FILE: &str = "backup-command.json";

/// A role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Votes in the Raft group, and makes decisions while it is the leader.
    Controller,
    /// Runs members of clusters.
    Agent,
    /// Routes client connections to the right PostgreSQL server.
    Proxy,
}

/// Format of the log on standard error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Policy for hosts whose kernel cannot guarantee that a whole process tree terminates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FencingPolicy {
    /// A member never becomes primary on a host that cannot guarantee that all PostgreSQL processes
    /// terminate.
    Required,
    /// A member may become primary even on a host that cannot guarantee fencing, and the status
    /// shows the weaker fencing. Two primaries are briefly possible.
    BestEffort,
}

/// Section `[node]`: the name, roles, addresses and directories of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// Name of the node, unique in the control plane.
    pub name: NodeName,
    /// The roles of this node: at least one of controller, agent and proxy.
    pub roles: BTreeSet<Role>,
    /// Listen address of the gRPC server.
    pub listen: SocketAddr,
    /// The address at which other nodes reach the gRPC server.
    pub advertise: Address,
    /// Directory of the Raft store and of member state.
    pub data_dir: PathBuf,
    /// Directory for sockets and for the files of the guards. Defaults to `<data_dir>/run`.
    pub run_dir: PathBuf,
    pub log_format: LogFormat,
}

/// Section `[tls]`: the certificate presented to clients instead of the node's own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// PEM file with the certificate and its intermediate certificates.
    pub cert: PathBuf,
    /// PEM file with the private key.
    pub key: PathBuf,
}

/// One `[[controller]]`: an initial voter of the Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControllerConfig {
    /// Raft node ID.
    pub id: NodeId,
    /// Name of the node that runs this controller.
    pub name: NodeName,
    /// gRPC address of this controller, equal to the `advertise` option of its node.
    pub address: Address,
}

/// A virtual IP, held only by the primary's host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VirtualAddress {
    pub address: Ipv4Addr,
    /// Network prefix length.
    pub prefix: u8,
    /// The local network interface to which the virtual IP is assigned.
    pub interface: String,
}

/// One `[[member]]`: an instance of PostgreSQL that this node's agent runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberConfig {
    pub cluster: ClusterName,
    /// Member name, unique in the cluster.
    pub name: MemberName,
    /// The address at which other members and clients reach this member's PostgreSQL server.
    pub address: Address,
    /// PostgreSQL's `listen_addresses`. Defaults to the IP address in `address`, or `*` if that is
    /// a host name.
    pub listen_addresses: String,
    /// The virtual IP that follows the primary.
    pub virtual_address: Option<VirtualAddress>,
    /// Listen address for this member's health checks, in addition to the node's HTTP port.
    pub http_listen: Option<SocketAddr>,
    /// Additional host names and IP addresses that clients use for this member, for its TLS
    /// certificate.
    pub certificate_names: Vec<String>,
    /// The member's PostgreSQL data directory (PGDATA).
    pub data_dir: PathBuf,
    /// Server log directory. Defaults to `<node.data_dir>/log/<cluster>.<name>`.
    pub log_dir: PathBuf,
    /// Directory of the PostgreSQL binaries; `None` to find them automatically.
    pub bin_dir: Option<PathBuf>,
    /// Unix socket directory. Defaults to `<node.run_dir>/<cluster>.<name>/socket`.
    pub socket_dir: PathBuf,
    /// How local users reach PostgreSQL and its server log.
    pub local_access: LocalAccess,
    /// User that PostgreSQL runs as; `None` means [`RUN_AS_DEFAULT`] under root, else the user
    /// that started `hanode`.
    pub run_as: Option<String>,
    /// File with the superuser's password; `None` derives the password from the shared secret.
    pub superuser_password_file: Option<PathBuf>,
    /// File with the replication role's password; `None` derives the password from the shared
    /// secret.
    pub replication_password_file: Option<PathBuf>,
    /// File with the password of the `pg_rewind` role; `None` derives the password from the shared
    /// secret.
    pub rewind_password_file: Option<PathBuf>,
    /// Whether this member may become primary on a host that cannot guarantee fencing.
    pub fencing: FencingPolicy,
    /// Tags that control what the member may be used for.
    pub tags: Tags,
    /// Whether Quorate may take over managing an existing server's data in `data_dir`, see `hactl
    /// cluster adopt`.
    pub adopt: bool,
    /// Directory of the existing server's `postgresql.conf`, if its command line does not name it.
    pub adopt_config_dir: Option<PathBuf>,
    /// Whether the member belongs to a standby cluster, which replays the backups of a cluster in
    /// another data center.
    pub follow: bool,
    /// The upstream server to stream from while in a standby cluster.
    pub stream: Option<StreamConfig>,
    /// Among equally good candidates, the one with the highest priority is promoted.
    pub failover_priority: i32,
    /// Maximum number of old data directories to keep after the member's data was replaced.
    pub aside_count_max: u32,
    /// Maximum total size of the old data directories kept after the member's data was replaced; 0
    /// means no limit.
    pub aside_bytes_max: u64,
    /// Hook programs: the member's own, or else the node's.
    pub hooks: Hooks,
    /// The options that were set under their former names, for messages.
    pub spelling: options::Spelling,
}

/// The validated configuration of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Path of the configuration file.
    pub file: PathBuf,
    /// Name of the control plane; every RPC carries it.
    pub control_plane: String,
    /// File of the secret that all nodes of the control plane share; read by [`Secret::load`].
    pub secret_file: PathBuf,
    /// The zone of this node, and so of its controller, members and proxy.
    pub zone: Option<ZoneName>,
    /// Whether the API requires authentication from the first start: `initial_access = "closed"`.
    pub starts_closed: bool,
    /// The operator's own TLS certificate, presented to clients instead of the node's, if any.
    pub tls: Option<TlsFiles>,
    /// Settings of this node, from section `[node]`.
    pub node: NodeConfig,
    /// Raft timing and this node's Raft ID.
    pub raft: RaftConfig,
    /// All initial controllers, the same on every node.
    pub controllers: Vec<ControllerConfig>,
    /// Initial lease timing of the clusters that this node creates.
    pub timing: LeaseTiming,
    /// Interval between a member's reports to the leader, in milliseconds.
    pub report_ms: u64,
    /// The spec of each cluster, identical on every node that lists it.
    pub clusters: BTreeMap<ClusterName, ClusterSpec>,
    /// The clusters whose section does not set `failsafe`.
    pub failsafe_unset: BTreeSet<ClusterName>,
    /// The members of this node.
    pub members: Vec<MemberConfig>,
    /// Proxy settings, if this node routes client connections.
    pub proxy: Option<ProxyConfig>,
    /// Backup settings.
    pub backup: Option<BackupConfig>,
    /// Settings of the HTTP server for health checks and metrics.
    pub http: HttpConfig,
    /// Settings that are allowed but questionable, to be logged at startup.
    pub warnings: Vec<ConfigProblem>,
}

impl Config {
    /// Reads and validates the file at `path`.
    ///
    /// # Errors
    /// [`Error::Read`], [`Error::Syntax`], or [`Error::Invalid`] with all problems at once.
    pub fn load(path: &Path) -> Result<Self, Error> {
        let read = |source| Error::Read { file: path.to_path_buf(), source };
        let text = fs::read_own_to_string(path).map_err(read)?;
        // Relative paths must not depend on later changes of the working directory.
        let file = std::path::absolute(path).map_err(read)?;
        Self::parse(&text, &file)
    }

    /// Parses and validates `text` as the contents of `file`, which need not exist.
    /// Relative paths are resolved against the directory of `file`.
    ///
    /// # Errors
    /// [`Error::Syntax`], or [`Error::Invalid`] with all problems at once.
    pub fn parse(text: &str, file: &Path) -> Result<Self, Error> {
        parse::read_config(parse::read_table(text, file)?, file)
            .map_err(|problems| Error::Invalid { file: file.to_path_buf(), problems })
    }

    pub fn has_role(&self, role: Role) -> bool {
        self.node.roles.contains(&role)
    }

    /// Directory of `member`'s guard. It holds the guard's socket, lock and record of its
    /// processes.
    pub fn guard_dir(&self, member: &MemberConfig) -> PathBuf {
        // No name contains a dot, so two members never share a directory.
        self.node.run_dir.join(format!("{}.{}.guard", member.cluster, member.name))
    }

    /// Directory of the short-lived files of `member`'s PostgreSQL, such as password files.
    pub fn member_run_dir(&self, member: &MemberConfig) -> PathBuf {
        self.node.run_dir.join(format!("{}.{}", member.cluster, member.name))
    }

    /// Directory of the agent's persistent state for `member`.
    pub fn member_state_dir(&self, member: &MemberConfig) -> PathBuf {
        self.node.data_dir.join("member").join(format!("{}.{}", member.cluster, member.name))
    }

    /// Returns the data directories of this node's members.
    pub fn member_data_dirs(&self) -> Vec<PathBuf> {
        self.members.iter().map(|member| member.data_dir.clone()).collect()
    }

    /// Path of the password file, maintained by the agent, with which hanode's OS user logs in to
    /// `member` as the superuser.
    pub fn superuser_passfile(&self, member: &MemberConfig) -> PathBuf {
        self.member_state_dir(member).join("superuser.pgpass")
    }

    /// Path of the file in which the backup process reports `member`'s backup status to the agent.
    pub fn backup_status_path(&self, member: &MemberConfig) -> PathBuf {
        self.member_state_dir(member).join(BACKUP_STATUS_FILE)
    }

    /// Path of the status file for `member`'s custom backup command.
    pub fn command_status_path(&self, member: &MemberConfig) -> PathBuf {
        self.member_state_dir(member).join(COMMAND_STATUS_FILE)
    }

    /// Returns the password of `role` for `member`: from its file if one is configured, else
    /// derived.
    ///
    /// # Errors
    /// The file is unusable. The problem names the option and never the content.
    pub fn password(
        &self,
        member: &MemberConfig,
        role: PasswordRole,
        secret: &Secret,
    ) -> Result<Password, ConfigProblem> {
        match member.password_file(role) {
            (key, Some(path)) => secret::read_password(path, &format!("{}.{key}", member.key())),
            (_, None) => Ok(secret.password(&self.control_plane, &member.cluster, role)),
        }
    }
}

impl MemberConfig {
    /// Returns the member's path in the configuration, for messages: `member[main/a]`.
    pub fn key(&self) -> String {
        format!("member[{}/{}]", self.cluster, self.name)
    }

    /// Returns the path of the member's option `name` as the operator wrote it, for messages.
    fn option_key(&self, name: &str) -> String {
        format!("{}.{}", self.key(), self.spelling.of(name))
    }

    /// Path of the Unix socket that PostgreSQL creates (PostgreSQL manual, section 20.3.1).
    pub fn postgres_socket(&self) -> PathBuf {
        self.socket_dir.join(format!(".s.PGSQL.{}", self.address.port()))
    }

    /// Reads the password for streaming from another data center.
    ///
    /// # Errors
    /// The password file is unusable.
    pub fn stream_password(&self, stream: &StreamConfig) -> Result<Password, ConfigProblem> {
        secret::read_password(
            &stream.password_file,
            &format!("{}.stream.password_file", self.key()),
        )
    }

    /// Returns the option name and the configured path of the password file for `role`.
    fn password_file(&self, role: PasswordRole) -> (&'static str, Option<&Path>) {
        let (key, path) = match role {
            PasswordRole::Superuser => ("superuser_password_file", &self.superuser_password_file),
            PasswordRole::Replication => {
                ("replication_password_file", &self.replication_password_file)
            }
            PasswordRole::Rewind => ("rewind_password_file", &self.rewind_password_file),
        };
        (key, path.as_deref())
    }
}

/// Converts a TOML parse error, omitting the text of the line, which may contain a secret.
fn syntax_error(file: &Path, text: &str, e: &toml::de::Error) -> Error {
    let start = e.span().map_or(0, |span| span.start);
    let before = text.get(..start).unwrap_or(text);
    let line_start = before.rfind('\n').map_or(0, |at| at + 1);
    Error::Syntax {
        file: file.to_path_buf(),
        line: before.matches('\n').count() + 1,
        column: before.len() - line_start + 1,
        problem: e.message().trim().replace('\n', ", "),
    }
}
