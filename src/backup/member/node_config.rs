//! Builds this crate's inputs from the node's configuration file: members, repositories and policy.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_client::SOCKET;
use quorate_config::{Config, ConfigProblem, PasswordRole, Secret, known_secrets};
use quorate_host::atomic_file;
use quorate_postgres::auth::credentials::{Login, Password, SUPERUSER};
use quorate_postgres::auth::login_fallback::{DEFAULT_DATABASE, LoginFallback};
use quorate_postgres::process::binaries::data_major_version;
use quorate_postgres::process::os_user::{self, OsUser};
use quorate_postgres::sql::connection::LocalTarget;

use super::BackupMember;
use crate::Repositories;
use crate::repositories::{SecretSource, Secrets};
use crate::retention::RetentionCounts;
use crate::scheduler::{self, BackupPolicy};

/// An error in setting up the backup process.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "{file}: section [backup] is missing. Hint: add it, with at least one \
         [[backup.repository]]"
    )]
    NoBackup { file: String },
    /// The control plane secret or a PostgreSQL password cannot be read.
    #[error("{0}")]
    Secret(quorate_config::ConfigProblem),
    /// The exported encryption key cannot be read.
    #[error("{}: {reason}", file.display())]
    Key { file: PathBuf, reason: String },
    /// A password is invalid.
    #[error(transparent)]
    Password(#[from] quorate_postgres::auth::credentials::Error),
    /// The OS user of a member's server is invalid.
    #[error(transparent)]
    User(#[from] os_user::Error),
    #[error(transparent)]
    Repository(#[from] crate::Error),
}

/// Opens the configured repositories.
///
/// # Errors
/// No repository is configured, or the settings are invalid.
pub fn open_repositories(backup: &quorate_config::BackupConfig) -> Result<Repositories, Error> {
    Ok(Repositories::open(&backup.repositories, backup.write_sites)?)
}

/// Reads an exported encryption key from a file.
///
/// # Errors
/// The file is missing or cannot be read.
pub fn read_key_file(file: &Path) -> Result<String, Error> {
    let error = |reason: String| Error::Key { file: file.to_owned(), reason };
    let text = atomic_file::read(file).map_err(|e| error(e.to_string()))?;
    text.ok_or_else(|| error("no such file".to_owned()))
}

/// Returns the control plane endpoints for a process on this node: the node's socket first, then
/// the controllers as a fallback.
pub fn endpoints(config: &Config) -> Vec<String> {
    let socket = config.node.run_dir.join(quorate_net::API_SOCKET);
    let mut endpoints = vec![format!("{SOCKET}{}", socket.display())];
    endpoints.extend(config.controllers.iter().map(|c| c.address.to_string()));
    endpoints
}

/// Builds the backup schedule, retention and limits from the configuration.
pub fn backup_policy(backup: &quorate_config::BackupConfig) -> BackupPolicy {
    BackupPolicy {
        intervals: scheduler::Intervals::new(backup.archive_interval),
        backup_interval: backup.every_hours.map(|hours| Duration::from_secs(hours * 3600)),
        window: Duration::from_secs(backup.keep_days * 86_400),
        retention_counts: RetentionCounts {
            backups: backup.keep_backups,
            weekly: backup.keep_weekly,
            monthly: backup.keep_monthly,
            yearly: backup.keep_yearly,
        },
        test_restore_interval: backup.verify_days.map(|days| Duration::from_secs(days * 86_400)),
        wal_bytes_max: backup.wal_bytes_max,
        bytes_per_second: backup.bytes_per_second_max,
        threads: backup.threads,
    }
}

/// Converts this node's members to the backup crate's type.
///
/// # Errors
/// The secret or a password is unreadable or invalid.
pub fn members(config: &Config) -> Result<Vec<BackupMember>, Error> {
    let secrets = known_secrets(config).map_err(Error::Secret)?;
    config.members.iter().map(|member| backup_member(config, member, &secrets)).collect()
}

fn backup_member(
    config: &Config,
    member: &quorate_config::MemberConfig,
    secrets: &[Secret],
) -> Result<BackupMember, Error> {
    let Some(secret) = secrets.first() else { unreachable!("a node has a secret") };
    let password = config.password(member, PasswordRole::Superuser, secret);
    let password = password.map_err(Error::Secret)?;
    // Replace an invalid password with a placeholder. The server rejects it, which matters only if
    // the passwordless login fails too.
    let password = Password::new(password.expose()).or_else(|| Password::new("none"));
    let Some(password) = password else { unreachable!("the placeholder is a valid password") };
    let node = config.clone();
    let secret_source = SecretSource(Arc::new(move || current_secrets(&node).ok()));
    Ok(BackupMember {
        name: member.name.to_string(),
        cluster: member.cluster.to_string(),
        control_plane: config.control_plane.clone(),
        data: member.data_dir.clone(),
        user: OsUser::resolve(member.run_as.as_deref())?,
        server: LocalTarget {
            socket_dir: member.socket_dir.clone(),
            port: member.address.port(),
            login: Login::new(SUPERUSER, password)?,
            dbname: DEFAULT_DATABASE.to_owned(),
            fallback: LoginFallback::new(data_major_version(&member.data_dir).unwrap_or_default()),
        },
        secrets: secrets.iter().map(|secret| secret.expose().to_owned()).collect(),
        secret_source: Some(secret_source),
        status_file: config.backup_status_path(member),
    })
}

/// Returns the node's current secrets, for deriving the backup keys.
///
/// # Errors
/// Fails if `secret_file` is unusable.
fn current_secrets(config: &Config) -> Result<Secrets, ConfigProblem> {
    let secrets = quorate_config::NodeSecrets::load(config)?;
    let text = |secret: &Secret| secret.expose().to_owned();
    let accepted = secrets.accepted().into_iter().map(text).collect();
    Ok(Secrets { accepted, former: secrets.former.as_ref().map(text) })
}
