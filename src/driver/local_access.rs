//! Local access to a member: its sockets, the superuser's login without a password, and the links
//! to its server log.
//!
//! None of this is needed for replication or failover, so a failure here never prevents a start.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_config::LocalAccess;
use quorate_domain::spec::PendingSetting;
use quorate_host::runtime::sleep_until_tick;
use quorate_postgres::files;
use quorate_postgres::process::log_links::LogLinks;
use quorate_postgres::process::{binaries, sockets};
use quorate_types::lock::MutexExt;
use tracing::{info, warn};

use crate::error::Result;
use crate::{PgDatabase, blocking};

const SOCKET_SETTING: &str = "unix_socket_directories";
/// Interval between checks whether PostgreSQL has switched to another log file.
const LOG_LINK_INTERVAL: Duration = Duration::from_secs(2);

/// Differences between the configured local access and that of the running server.
#[derive(Default)]
pub(crate) struct LocalAccessState {
    /// The socket directory of a server that was started with another `socket_dir`.
    running_socket_dir: Option<PathBuf>,
    /// The socket directories that the server was started with, and why some were left out.
    reduced_sockets: Option<(String, String)>,
    /// The content of [`LocalAccess::MEMBERS_FILE`].
    members: String,
}

/// [`LocalAccessState`] under its own lock, because every new SQL session reads it.
pub(crate) type SharedLocalAccess = Arc<Mutex<LocalAccessState>>;

impl PgDatabase {
    /// Returns the directory in which the running server has its socket.
    pub(crate) fn socket_dir(&self) -> PathBuf {
        let running = self.local_access.lock_unpoisoned().running_socket_dir.clone();
        running.unwrap_or_else(|| self.settings.layout.socket_dir.clone())
    }

    /// Prepares the shared socket directories before a start, and records those that are unusable.
    pub(crate) async fn prepare_sockets(&self) -> Result<()> {
        let (own, port) = (self.settings.layout.socket_dir.clone(), self.settings.port);
        let (mut dirs, user) =
            (self.settings.local_access.extra_socket_dirs.clone(), self.user.clone());
        let prepare = move || {
            let mut problems = Vec::new();
            dirs.retain(|dir| {
                let prepared = sockets::prepare_shared_dir(dir, port, &user);
                prepared.map_err(|error| problems.push(error.to_string())).is_ok()
            });
            let list = sockets::directory_list(&own, &dirs);
            (!problems.is_empty()).then(|| (list, problems.join("; ")))
        };
        let reduced = blocking(prepare).await?;
        if let Some((_, reason)) = &reduced {
            warn!(%reason, "starting PostgreSQL without some of its extra sockets");
        }
        let mut state = self.local_access.lock_unpoisoned();
        (state.running_socket_dir, state.reduced_sockets) = (None, reduced);
        Ok(())
    }

    /// Returns the server's command-line arguments that leave out the unusable socket directories.
    pub(crate) fn socket_arguments(&self) -> Vec<String> {
        let reduced = self.local_access.lock_unpoisoned().reduced_sockets.clone();
        let arguments = |(list, _)| vec!["-c".to_owned(), format!("{SOCKET_SETTING}={list}")];
        reduced.map(arguments).unwrap_or_default()
    }

    /// Adds the reason for a missing socket to the settings that are not in effect.
    pub(crate) fn explain_missing_sockets(&self, pending: &mut Vec<PendingSetting>) {
        let reduced = self.local_access.lock_unpoisoned().reduced_sockets.clone();
        let Some((running, reason)) = reduced else { return };
        let own = &self.settings;
        let extra = &own.local_access.extra_socket_dirs;
        pending.retain(|setting| setting.name != SOCKET_SETTING);
        pending.push(PendingSetting {
            name: SOCKET_SETTING.to_owned(),
            running,
            wanted: sockets::directory_list(&own.layout.socket_dir, extra),
            from_alter_system: false,
            first: format!("{reason}; fix that, then run `hactl restart {}`", own.member),
        });
    }

    /// Finds the socket of a server that an earlier daemon started, whose `socket_dir` may have
    /// been another. PostgreSQL then reports the change as pending a restart.
    pub(crate) async fn find_running_socket(&self) -> Result<()> {
        let (layout, port) = (self.settings.layout.clone(), self.settings.port);
        let pgdata = layout.pgdata.clone();
        let running = blocking(move || sockets::running_socket_dir(&pgdata)).await?;
        let running = running.filter(|dir| *dir != layout.socket_dir);
        self.local_access.lock_unpoisoned().running_socket_dir.clone_from(&running);
        let Some(running) = running else { return Ok(()) };
        info!(running = %running.display(), "socket_dir takes effect when PostgreSQL restarts");
        // The proxy, backups, hooks and hactl know only the configured directory.
        let link = move || sockets::link(&running, &layout.socket_dir, port);
        let linked = match self.prepare_dirs().await {
            Ok(()) => blocking(link).await?.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(error) = linked {
            warn!(%error, "could not link PostgreSQL's socket into the new socket_dir");
        }
        Ok(())
    }

    /// Returns the OS users that log in as the superuser by peer authentication. The rule takes the
    /// place of the one with a password, so it includes everyone who is given that password.
    pub(crate) fn superuser_peers(&self) -> Vec<String> {
        if !self.settings.local_access.superuser_peer_auth {
            return Vec::new();
        }
        let users = [self.user.name(), self.owner.name()].into_iter();
        let mut users: Vec<_> =
            users.chain(self.settings.hooks.run_as.as_deref()).map(str::to_owned).collect();
        users.sort();
        users.dedup();
        users
    }

    /// Saves the members' addresses for `hactl psql` under PostgreSQL's OS user, which has no API
    /// token with which to ask for them.
    pub(crate) fn save_member_addresses(&self, addresses: &[String]) {
        if !self.settings.local_access.superuser_peer_auth {
            return;
        }
        let text = addresses.join("\n");
        if std::mem::replace(&mut self.local_access.lock_unpoisoned().members, text.clone()) == text
        {
            return;
        }
        let path = self.settings.layout.run_dir.join(LocalAccess::MEMBERS_FILE);
        let user = self.user.clone();
        tokio::task::spawn_blocking(move || {
            if let Err(error) = files::write_atomic(&path, text.as_bytes(), 0o600, &user) {
                warn!(%error, "could not save the members' addresses");
            }
        });
    }

    /// Keeps the links to the server log current for as long as this driver exists, also while
    /// PostgreSQL fails to start.
    pub(crate) fn spawn_log_links(&self) {
        let own = &self.settings;
        let (cluster, member) = (own.cluster.clone(), own.member.clone());
        let links = LogLinks { cluster, member, log_dir: own.layout.log_dir.clone() };
        for dir in &own.local_access.log_link_dirs {
            let (links, target) = (links.clone(), dir.clone());
            let (pgdata, installed) = (own.layout.pgdata.clone(), self.binaries.major());
            let update = move || {
                links.update(&target, binaries::data_major_version(&pgdata).unwrap_or(installed))
            };
            let (dir, driver) = (dir.clone(), Arc::downgrade(&self.local_access));
            tokio::spawn(async move {
                let mut has_warned = false;
                while driver.strong_count() > 0 {
                    let Ok(result) = blocking(update.clone()).await else { return };
                    if let (Err(error), false) = (&result, has_warned) {
                        warn!(%error, dir = %dir.display(), "could not link to the server log");
                    }
                    has_warned = result.is_err();
                    sleep_until_tick(LOG_LINK_INTERVAL).await;
                }
            });
        }
    }
}
