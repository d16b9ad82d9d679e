//! The configuration of a node: one TOML file, read and validated once, before anything starts.
//!
//! Owns the file format, its rules, and what is derived from the shared secret. What is asked of a
//! cluster is read into the domain's `ClusterSpec` and judged there. Units are in the names: `_ms`
//! are milliseconds, `_bytes` bytes.
//!
//! Two steps, both collect every problem instead of stopping at the first:
//! - [`Config::load`] judges the text alone. The same file gives the same answer on every machine.
//! - [`check_machine`] judges what only the machine shows: rights, users, lengths of socket paths.
//!
//! Relative paths are meant from the directory of the configuration file.

mod address;
mod backup;
mod check;
mod cidr;
mod error;
mod hooks;
mod http;
mod join;
mod learned;
mod machine;
pub mod place;
mod pool;
mod proxy;
mod proxy_settings;
mod read;
mod reader;
mod secret;
mod secret_set;
mod specification;
mod stream;
#[cfg(test)]
mod tests;
mod timing;
mod units;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

pub use address::Address;
pub use backup::{Backup, BackupHost, RestoreCommands};
pub use check::{absent_addresses, machine_warnings};
pub use cidr::Network;
pub use error::Error;
pub use hooks::{BEFORE_PROMOTION_TIMEOUT_MS_MAX, Hooks};
pub use http::{HTTP_PORT, Http};
pub use join::{JoinError, JoinFile, JoinPlaces, JoiningNode};
pub use learned::{LEARNED_FILE, Learned, learned_path, read_learned, write_learned};
pub use machine::{check_machine, check_places};
pub use proxy::{HeldKey, Proxy, ProxyCluster, ProxyHost};
pub use proxy_settings::{
    Consistency, Encryption, PoolOverride, PoolSettings, PrimaryReads, ServerEncryption,
};
pub use secret::{Password, PasswordRole, SECRET_CHARS_MIN, Secret, read_private};
pub use secret_set::{Secrets, known as known_secrets};
pub use specification::{definition, document, specification, specification_keys};
pub use stream::Stream;
pub use timing::Raft;

use quorate_domain::lease::Timing;
pub use quorate_domain::specification::access::{
    self as hba, ident_problem, problem as hba_problem,
};
pub use quorate_domain::specification::{
    FORMER, OWNED, OwnedSetting, Problem, former_reason, former_value, is_setting_name,
    owned_reason,
};
use quorate_domain::state::ClusterSpec;
use quorate_types::{ClusterName, MemberName, NodeId, NodeName, Tags};

/// Longest path of a Unix socket, in bytes: `sun_path` has 108, one of them ends the text
/// (manual page unix(7)).
pub const SOCKET_PATH_BYTES_MAX: usize = 107;

/// The user that PostgreSQL runs as where `hanode` is started as root and `run_as` is not given.
pub const RUN_AS_DEFAULT: &str = "postgres";

/// What the process for backups says of a member, in the directory where its agent remembers things.
pub const BACKUP_NOTE: &str = "backup.json";
/// The same of the operator's own command for base backups.
pub const COMMAND_NOTE: &str = "backup-command.json";

/// What a node does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Votes in the Raft group and, as its leader, decides.
    Controller,
    /// Runs members of clusters.
    Agent,
    /// Leads clients to the right PostgreSQL.
    Proxy,
}

/// Format of the log on standard error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// For people.
    Text,
    /// One JSON object a line.
    Json,
}

/// What is done where the kernel gives no proof that a whole process tree ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fencing {
    /// Such a member never gets a lease.
    Required,
    /// It does, and status shows it: two primaries are possible for a time.
    BestEffort,
}

/// Section `[node]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Name of the node, unique in the control plane.
    pub name: NodeName,
    /// At least one role.
    pub roles: BTreeSet<Role>,
    /// Where the gRPC server listens.
    pub listen: SocketAddr,
    /// The same as others reach it.
    pub advertise: Address,
    /// Directory of the Raft store and of the records of members.
    pub data_dir: PathBuf,
    /// Directory of sockets and of the directories of guards; `<data_dir>/run` if not given.
    pub run_dir: PathBuf,
    /// Format of the log.
    pub log_format: LogFormat,
}

/// Section `[tls]`: what people and programs are shown in the place of the node's own certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// The certificate, with those that lead from it to its authority, as PEM.
    pub cert: PathBuf,
    /// Its key, as PEM.
    pub key: PathBuf,
}

/// One `[[controller]]`: a voter of the Raft group at its first start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Controller {
    /// Identity in the Raft group.
    pub id: NodeId,
    /// Name of its node.
    pub name: NodeName,
    /// Its gRPC address, equal to that node's `advertise`.
    pub address: Address,
}

/// An address that the machine of the primary has, and no other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VirtualAddress {
    /// The address.
    pub address: Ipv4Addr,
    /// Bits of its network.
    pub prefix: u8,
    /// The interface of this machine that has it.
    pub interface: String,
}

/// One `[[member]]`: an instance of PostgreSQL that this node's agent runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The cluster that it belongs to.
    pub cluster: ClusterName,
    /// Its name, unique in the cluster.
    pub name: MemberName,
    /// Where other members and clients reach it.
    pub address: Address,
    /// `listen_addresses` of PostgreSQL; by default the IP address of `address`, or `*` where that
    /// is a name.
    pub listen_addresses: String,
    /// The address that moves with the primary.
    pub virtual_address: Option<VirtualAddress>,
    /// Where health checks of it are answered, beside the node's port.
    pub http_listen: Option<SocketAddr>,
    /// Further names and addresses of hosts by which clients know the server.
    pub certificate_names: Vec<String>,
    /// PGDATA.
    pub data_dir: PathBuf,
    /// Directory of its logs; `<node.data_dir>/log/<cluster>.<name>` if not given.
    pub log_dir: PathBuf,
    /// Directory of `postgres` and its tools; `None` means that it is found on the machine.
    pub bin_dir: Option<PathBuf>,
    /// Directory of its Unix socket; `<node.run_dir>/<cluster>.<name>/socket` if not given.
    pub socket_dir: PathBuf,
    /// User that PostgreSQL runs as; `None` means [`RUN_AS_DEFAULT`] under root, else the user
    /// that started `hanode`.
    pub run_as: Option<String>,
    /// File of the superuser's password; `None` means derived from the shared secret.
    pub superuser_password_file: Option<PathBuf>,
    /// The same for the replication role.
    pub replication_password_file: Option<PathBuf>,
    /// The same for the role of `pg_rewind`.
    pub rewind_password_file: Option<PathBuf>,
    /// What is done where fencing cannot be guaranteed.
    pub fencing: Fencing,
    /// What it is to be used for, or not.
    pub tags: Tags,
    /// Whether the data of an existing server in `data_dir` may be adopted, see `hactl cluster adopt`.
    pub adopt: bool,
    /// Whether it follows the backups of the cluster while another data centre leads that.
    pub follow: bool,
    /// Where it streams from meanwhile.
    pub stream: Option<Stream>,
    /// Among equally good candidates the greatest is promoted.
    pub failover_priority: i32,
    /// So many replaced data directories are kept aside.
    pub aside_count_max: u32,
    /// So many bytes of them are kept; 0 means no such bound.
    pub aside_bytes_max: u64,
    /// Programs that are told of its role: its own, or those of the node.
    pub hooks: Hooks,
}

/// A valid configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The file it came from.
    pub file: PathBuf,
    /// Name of the control plane; every RPC carries it.
    pub control_plane: String,
    /// File of the secret that all nodes of the control plane share; read by [`Secret::load`].
    pub secret_file: PathBuf,
    /// The operator's own certificate, where there is one.
    pub tls: Option<Tls>,
    /// This node.
    pub node: Node,
    /// Times of Raft, and this node's identity in it.
    pub raft: Raft,
    /// All initial controllers, the same on every node.
    pub controllers: Vec<Controller>,
    /// Times of leases. Must be equal on all nodes: holder and leader measure one lease by them.
    pub timing: Timing,
    /// Time between two reports of a member to the leader, in milliseconds.
    pub report_ms: u64,
    /// What is asked of each cluster, the same on every node that has it.
    pub clusters: BTreeMap<ClusterName, ClusterSpec>,
    /// The members of this node.
    pub members: Vec<Member>,
    /// The way of clients, where it leads through this node.
    pub proxy: Option<Proxy>,
    /// Where backups go.
    pub backup: Option<Backup>,
    /// Health checks and metrics.
    pub http: Http,
    /// What is allowed but doubtful; to be logged at the start.
    pub warnings: Vec<Problem>,
}

impl Config {
    /// Reads and validates the file at `path`.
    ///
    /// # Errors
    /// [`Error::Read`], [`Error::Syntax`], or [`Error::Invalid`] with all problems at once.
    pub fn load(path: &Path) -> Result<Self, Error> {
        let read = |source| Error::Read { file: path.to_path_buf(), source };
        let text = std::fs::read_to_string(path).map_err(read)?;
        // Relative paths must keep their meaning whatever the working directory becomes later.
        let file = std::path::absolute(path).map_err(read)?;
        Self::parse(&text, &file)
    }

    /// Validates `text`, which stands in the file `file`. Reads nothing from the machine; relative
    /// paths in it are meant from the directory of `file`.
    ///
    /// # Errors
    /// [`Error::Syntax`], or [`Error::Invalid`] with all problems at once.
    pub fn parse(text: &str, file: &Path) -> Result<Self, Error> {
        let table: toml::Table = text.parse().map_err(|e| syntax(file, text, &e))?;
        read::config(table, file)
            .map_err(|problems| Error::Invalid { file: file.to_path_buf(), problems })
    }

    /// Whether this node has `role`.
    pub fn has_role(&self, role: Role) -> bool {
        self.node.roles.contains(&role)
    }

    /// Directory of the guard of `member`: its socket, lock and record.
    pub fn guard_dir(&self, member: &Member) -> PathBuf {
        // No name contains a dot, so two members never share a directory.
        self.node.run_dir.join(format!("{}.{}.guard", member.cluster, member.name))
    }

    /// Directory of the short-lived files of `member`'s PostgreSQL, such as password files.
    pub fn member_run_dir(&self, member: &Member) -> PathBuf {
        self.node.run_dir.join(format!("{}.{}", member.cluster, member.name))
    }

    /// Directory of what the agent remembers of `member`.
    pub fn member_state_dir(&self, member: &Member) -> PathBuf {
        self.node.data_dir.join("member").join(format!("{}.{}", member.cluster, member.name))
    }

    /// The password file with which the user of hanode logs in to `member` as its superuser: the
    /// agent keeps it there.
    pub fn superuser_passfile(&self, member: &Member) -> PathBuf {
        self.member_state_dir(member).join("superuser.pgpass")
    }

    /// Where `member`'s part of what the process for backups says is, for the agent.
    pub fn backup_note(&self, member: &Member) -> PathBuf {
        self.member_state_dir(member).join(BACKUP_NOTE)
    }

    /// The same about the operator's own command.
    pub fn command_note(&self, member: &Member) -> PathBuf {
        self.member_state_dir(member).join(COMMAND_NOTE)
    }

    /// Password of `role` for `member`: from its file where one is given, else derived.
    ///
    /// # Errors
    /// The file cannot be used; the problem names the key and never the content.
    pub fn password(
        &self,
        member: &Member,
        role: PasswordRole,
        secret: &Secret,
    ) -> Result<Password, Problem> {
        match member.password_file(role) {
            (key, Some(path)) => secret::read_password(path, &format!("{}.{key}", member.key())),
            (_, None) => Ok(secret.password(&self.control_plane, &member.cluster, role)),
        }
    }
}

impl Member {
    /// Its place in the file, for messages: `member[main/a]`.
    pub fn key(&self) -> String {
        format!("member[{}/{}]", self.cluster, self.name)
    }

    /// Path of the Unix socket that PostgreSQL makes (PostgreSQL manual, section 20.3.1).
    pub fn postgres_socket(&self) -> PathBuf {
        self.socket_dir.join(format!(".s.PGSQL.{}", self.address.port()))
    }

    /// The password by which it streams from another data centre.
    ///
    /// # Errors
    /// The file cannot be used.
    pub fn stream_password(&self, stream: &Stream) -> Result<Password, Problem> {
        secret::read_password(
            &stream.password_file,
            &format!("{}.stream.password_file", self.key()),
        )
    }

    /// Key and value of the password file of `role`.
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

/// The parser's error without the text of the line, which may hold a secret.
fn syntax(file: &Path, text: &str, e: &toml::de::Error) -> Error {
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
