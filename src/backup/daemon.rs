//! The process `hanode backup`, and what `hactl` does about backups on the machine where it runs.
//!
//! Owns the way from the configuration to the crate of backups, and a recovery from them. Nothing that a node needs to
//! renew a lease or to fence runs in it, and it needs no control plane: what it has to know, the member's server says.
//!
//! ```text
//!   beside   directories beside the data
//!   command  base backups by a tool of the operator's
//!   trial    a restore beside the data, to see whether all is well
//!   recover  a restored data directory replays the log up to a target
//!   signals  the refresh token from the control plane, and the end of the process
//!   spool    its directory beside the data, and whether it still runs
//!   fetch    how its PostgreSQL gets the log: `hanode fetch-log`
//!   follow   the data of a member whose cluster another data centre leads
//!   stream   how that gets the log from the primary there
//!   hot_standby, replay_state, polling   its server's settings, its lag, and when it polls the repository
//!   promotion      the test start before a promotion takes the repositories over
//!   configuration  the cluster configuration in the repository
//!   copy     the data of a new member, instead of a copy of another one: `hanode copy`
//!   tool     the same by a tool of the operator's
//! ```

// It talks to real servers and files only.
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

/// The user that members are asked as, where the one without a password is not let in.
const SUPERUSER: &str = "postgres";
/// Where memory runs out, this process ends before anything that a lease needs.
const OOM_SCORE: &str = "500";

/// Why backups cannot be looked after.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file says nothing of backups.
    #[error("{file}: has no section [backup]: add one, with [[backup.site]]")]
    NoBackup {
        /// The file.
        file: String,
    },
    /// The secret or a password cannot be read.
    #[error("{0}")]
    Secret(quorate_config::Problem),
    /// The printed key cannot be read.
    #[error("{}: {why}", file.display())]
    Key {
        /// Its file.
        file: PathBuf,
        /// Why.
        why: String,
    },
    /// A password cannot be used.
    #[error(transparent)]
    Password(#[from] quorate_postgres::credentials::Error),
    /// The user of a member's server cannot be used.
    #[error(transparent)]
    User(#[from] os_user::Error),
    /// The sites.
    #[error(transparent)]
    Site(#[from] crate::Error),
}

/// Where the backups of this file go.
///
/// # Errors
/// Nowhere, or settings are wrong.
pub fn sites(backup: &quorate_config::Backup) -> Result<Sites, Error> {
    Ok(Sites::open(&backup.sites, backup.write_sites)?)
}

/// The key as it was printed, in a file.
///
/// # Errors
/// It cannot be read.
pub fn key(file: &Path) -> Result<String, Error> {
    let error = |why: String| Error::Key { file: file.to_owned(), why };
    let text = small_file::read(file).map_err(|e| error(e.to_string()))?;
    text.ok_or_else(|| error("there is no such file".to_owned()))
}

/// Where a process of this node asks the control plane: through the socket of the node, and while that is away the
/// controllers, which may answer.
pub fn endpoints(config: &Config) -> Vec<String> {
    let socket = config.node.run_dir.join(quorate_net::API_SOCKET);
    let mut endpoints = vec![format!("{SOCKET}{}", socket.display())];
    endpoints.extend(config.controllers.iter().map(|c| c.address.to_string()));
    endpoints
}

/// When, and how much.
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

/// The members of this node, as the crate of backups knows them.
///
/// # Errors
/// The secret or a password cannot be used.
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
    // One that cannot be is refused by the server, where the other way in is shut as well.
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

/// Looks after the backups of this node's members until the daemon that has started it ends: the next one starts
/// another.
///
/// # Errors
/// The configuration cannot be used.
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
    // With a command alone the tool has a place of its own.
    if !backup.sites.is_empty() {
        let (sites, plan) = (sites(backup)?, plan(backup));
        // Followers read the file for each attempt. A wrong path is an error at once.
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
            // No log is kept for sites that there are no more.
            drop(std::fs::remove_file(config.backup_note(member)));
            trial::forget(member).await;
        }
    }
    keepers.run().await;
    Ok(())
}

/// The secrets that this node has now, for the backup keys.
///
/// # Errors
/// The file cannot be used.
fn current_secrets(config: &Config) -> Result<crate::keep::Secrets, Problem> {
    let secrets = quorate_config::Secrets::load(config)?;
    let text = |secret: &Secret| secret.expose().to_owned();
    let accepted = secrets.all().into_iter().map(text).collect();
    Ok(crate::keep::Secrets { accepted, former: secrets.former.as_ref().map(text) })
}
