//! The member whose backups are managed: its settings, its files and the state that it remembers.

pub mod files;
pub mod node_config;
pub(crate) mod state;
pub(crate) mod upgrades;

use std::path::PathBuf;

use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::sql::connection::LocalTarget;

use crate::repositories::SecretSource;

/// The identity, paths and secrets of the member whose backups are managed.
#[derive(Debug, Clone)]
pub struct BackupMember {
    pub name: String,
    pub cluster: String,
    pub control_plane: String,
    /// The data directory (PGDATA).
    pub data: PathBuf,
    /// The user that PostgreSQL runs as. Files under the data directory are read as this user.
    pub user: OsUser,
    /// Connection settings of the member's server.
    pub server: LocalTarget,
    /// The secrets of the control plane, the newest first.
    pub secrets: Vec<String>,
    /// Supplies the control plane secrets as they change; `None` if they never do.
    pub secret_source: Option<SecretSource>,
    /// Path of the status file that the agent reads.
    pub status_file: PathBuf,
}
