//! The `hanode backup` process, and the backup operations that `hactl` runs on the local host.
//!
//! This module builds the backup crate's inputs from the configuration. Its submodules implement
//! recovery, test restores, cloning from backups and standby clusters. Nothing that a node needs to
//! renew a lease or to fence runs in this process. It does not depend on the control plane: it gets
//! the state it needs from the member's server.

// This module only uses real servers and files, so it is not simulated.
#![allow(clippy::disallowed_methods)]

mod beside;
mod command;
pub mod configuration;
pub mod copy;
pub mod fetch;
pub mod follow;
mod hot_standby;
mod limits;
pub mod paused;
mod polling;
pub mod promotion;
pub mod recover;
mod replay_state;
pub mod signals;
pub mod spool;
mod stream;
mod tool;
pub mod trial;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_client::SOCKET;
use quorate_config::{Config, PasswordRole, Problem, Secret, known_secrets};
use quorate_host::small_file;
use quorate_postgres::access::{Access, DATABASE};
use quorate_postgres::binaries::major_of;
use quorate_postgres::connect::Target;
use quorate_postgres::credentials::{Login, Password};
use quorate_postgres::os_user::{self, OsUser};

use crate::Sites;
use crate::keep::{self, Member, Plan};
use crate::retention::Counts;
use command::Order;
use follow::Follower;

/// Fallback user for connecting to members if the passwordless login is rejected.
const SUPERUSER: &str = "postgres";
/// OOM score adjustment, so that the kernel kills this process before any that a lease depends on.
const OOM_SCORE: &str = "500";

/// An error in setting up the backup process.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{file}: has no section [backup]: add one, with [[backup.site]]")]
    NoBackup { file: String },
    /// The secret or a password cannot be read.
    #[error("{0}")]
    Secret(quorate_config::Problem),
    /// The exported encryption key cannot be read.
    #[error("{}: {why}", file.display())]
    Key { file: PathBuf, why: String },
    /// A password is invalid.
    #[error(transparent)]
    Password(#[from] quorate_postgres::credentials::Error),
    /// The OS user of a member's server is invalid.
    #[error(transparent)]
    User(#[from] os_user::Error),
    /// A repository error.
    #[error(transparent)]
    Site(#[from] crate::Error),
}

/// Opens the configured repositories.
///
/// # Errors
/// No repository is configured, or the settings are invalid.
pub fn sites(backup: &quorate_config::Backup) -> Result<Sites, Error> {
    Ok(Sites::open(&backup.sites, backup.write_sites)?)
}

/// Reads an exported encryption key from a file.
///
/// # Errors
/// The file is missing or cannot be read.
pub fn key(file: &Path) -> Result<String, Error> {
    let error = |why: String| Error::Key { file: file.to_owned(), why };
    let text = small_file::read(file).map_err(|e| error(e.to_string()))?;
    text.ok_or_else(|| error("there is no such file".to_owned()))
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
pub fn plan(backup: &quorate_config::Backup) -> Plan {
    Plan {
        intervals: keep::Intervals::new(backup.archive_interval),
        every: backup.every_hours.map(|hours| Duration::from_secs(hours * 3600)),
        window: Duration::from_secs(backup.keep_days * 86_400),
        keep: Counts {
            backups: backup.keep_backups,
            weekly: backup.keep_weekly,
            monthly: backup.keep_monthly,
            yearly: backup.keep_yearly,
        },
        verify: backup.verify_days.map(|days| Duration::from_secs(days * 86_400)),
        log_bytes_max: backup.log_bytes_max,
        bytes_per_second: backup.bytes_per_second_max,
        threads: backup.threads,
    }
}

/// Converts this node's members to the backup crate's type.
///
/// # Errors
/// The secret or a password is unreadable or invalid.
pub fn members(config: &Config) -> Result<Vec<Member>, Error> {
    let secrets = known_secrets(config).map_err(Error::Secret)?;
    config.members.iter().map(|member| one(config, member, &secrets)).collect()
}

fn one(
    config: &Config,
    member: &quorate_config::Member,
    secrets: &[Secret],
) -> Result<Member, Error> {
    let Some(secret) = secrets.first() else { unreachable!("a node has a secret") };
    let password = config.password(member, PasswordRole::Superuser, secret);
    let password = password.map_err(Error::Secret)?;
    // Replace an invalid password with a placeholder. The server rejects it, which matters only if
    // the passwordless login fails too.
    let password = Password::new(password.expose()).or_else(|| Password::new("none"));
    let Some(password) = password else { unreachable!("a word is a password") };
    let node = config.clone();
    let secret_source = keep::SecretSource(Arc::new(move || current_secrets(&node).ok()));
    Ok(Member {
        name: member.name.to_string(),
        cluster: member.cluster.to_string(),
        control_plane: config.control_plane.clone(),
        data: member.data_dir.clone(),
        user: OsUser::resolve(member.run_as.as_deref())?,
        server: Target {
            socket_dir: member.socket_dir.clone(),
            port: member.address.port(),
            login: Login::new(SUPERUSER, password)?,
            dbname: DATABASE.to_owned(),
            access: Access::new(major_of(&member.data_dir).unwrap_or_default()),
        },
        secrets: secrets.iter().map(|secret| secret.expose().to_owned()).collect(),
        secret_source: Some(secret_source),
        note: config.backup_note(member),
    })
}

/// Runs backups for this node's members until the parent daemon exits. The next daemon starts a new
/// process.
///
/// # Errors
/// The configuration is invalid.
pub async fn run(config: &Config) -> Result<(), Error> {
    let file = || config.file.display().to_string();
    let backup = config.backup.as_ref().ok_or_else(|| Error::NoBackup { file: file() })?;
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE) {
        tracing::debug!(%error, "the kernel does not end this process first");
    }
    crate::spare_memory();
    for member in &config.members {
        match Order::of(member, config, backup) {
            Some(order) => drop(tokio::spawn(command::keep(order))),
            None => drop(std::fs::remove_file(config.command_note(member))),
        }
    }
    let mut keepers = signals::Keepers::default();
    // If only a backup command is configured, the external tool has its own repository.
    if !backup.sites.is_empty() {
        let (sites, plan) = (sites(backup)?, plan(backup));
        // Standby cluster members reread the key file on each attempt. Read it here so that a wrong
        // path fails at startup.
        backup.key_file.as_deref().map(key).transpose()?;
        for (member, settings) in members(config)?.into_iter().zip(&config.members) {
            if settings.follow {
                tokio::spawn(follow::keep(Follower {
                    member: member.clone(),
                    own: settings.clone(),
                    threads: backup.threads,
                    sites: sites.clone(),
                    key_file: backup.key_file.clone(),
                    state_dir: config.member_state_dir(settings),
                    archive_interval: backup.archive_interval,
                    endpoints: endpoints(config),
                    known: Arc::default(),
                }));
            }
            let initial = config.clusters.get(&settings.cluster).cloned();
            tokio::spawn(configuration::keep(
                member.clone(),
                sites.clone(),
                endpoints(config),
                initial,
            ));
            let ground = trial::Ground::of(settings, config, backup);
            tokio::spawn(trial::make_room(ground.clone()));
            let tries = trial::by_itself(ground);
            let end = follow::end(endpoints(config), settings.follow);
            let signals = keepers.signals(&member.cluster, endpoints(config));
            keepers.tasks.spawn(keep::keep(
                member,
                sites.clone(),
                plan.clone(),
                tries,
                end,
                signals,
            ));
        }
    } else {
        for member in &config.members {
            // Stop retaining WAL for repositories that are no longer configured.
            drop(std::fs::remove_file(config.backup_note(member)));
            trial::forget(member).await;
        }
    }
    keepers.run().await;
    Ok(())
}

/// Returns the node's current secrets, for deriving the backup keys.
///
/// # Errors
/// Fails if `secret_file` is unusable.
fn current_secrets(config: &Config) -> Result<crate::keep::Secrets, Problem> {
    let secrets = quorate_config::Secrets::load(config)?;
    let text = |secret: &Secret| secret.expose().to_owned();
    let accepted = secrets.all().into_iter().map(text).collect();
    Ok(crate::keep::Secrets { accepted, former: secrets.former.as_ref().map(text) })
}
