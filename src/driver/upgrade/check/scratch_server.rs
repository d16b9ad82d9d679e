//! Runs a temporary server on a copy of the catalogs.

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use quorate_agent::driver::Error;
use quorate_postgres::auth::login_fallback::LoginFallback;
use quorate_postgres::files;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::Command;
use quorate_postgres::sql::connection::LocalTarget;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::upgrade::installation::server_errors;

use super::{QUERY_TIMEOUT, failed};
use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

/// Limit of the temporary server's lifetime.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3600);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The port only names the socket in the member's private run directory.
const PORT: u16 = 1;
pub(super) const HBA_FILE: &str = "pg_hba.conf";
pub(super) const IDENT_FILE: &str = "pg_ident.conf";

/// Settings that keep the temporary server from acting on the outside, from reading user tables,
/// which are holes, and from taking the memory of the member's own server.
const OVERRIDES: &[&str] = &[
    "archive_cleanup_command=",
    "archive_mode=off",
    "autovacuum=off",
    "external_pid_file=",
    "fsync=off",
    // A hot standby would need the primary's `max_worker_processes`.
    "hot_standby=off",
    "huge_pages=off",
    "lc_messages=C",
    "listen_addresses=",
    "log_destination=stderr",
    "log_line_prefix=",
    "log_min_messages=warning",
    "logging_collector=off",
    "max_logical_replication_workers=0",
    "max_worker_processes=0",
    "recovery_end_command=",
    "recovery_target=",
    "recovery_target_lsn=",
    "recovery_target_name=",
    "recovery_target_time=",
    "recovery_target_timeline=current",
    "recovery_target_xid=",
    "restore_command=false",
    "shared_buffers=32MB",
    "ssl=off",
    "synchronous_standby_names=",
    "unix_socket_group=",
    "unix_socket_permissions=0700",
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The directory is discarded afterward.
    Rehearsal,
    /// The directory is converted afterward, so it must not be vacuumed, and must be shut down cleanly.
    Conversion,
}

pub(super) struct ScratchServer<'a> {
    pub binaries: &'a Binaries,
    pub dir: &'a Path,
    /// The text of `postgresql.conf`.
    pub config: String,
    pub purpose: Purpose,
}

impl PgDatabase {
    /// Starts the server, runs `work` once it accepts connections, and stops it.
    pub(super) async fn with_scratch_server<T>(
        &self,
        ScratchServer { binaries, dir, config, purpose }: ScratchServer<'_>,
        work: impl AsyncFnOnce(&LocalTarget) -> Result<T>,
    ) -> Result<T> {
        let trust = "local all all trust\n".to_owned();
        let contents =
            vec![("postgresql.conf", config), (HBA_FILE, trust), (IDENT_FILE, String::new())];
        self.write_scratch_files(dir, contents).await?;

        let socket_dir = self.settings.layout.run_dir.clone();
        let paths = [
            ("data_directory", dir.to_owned()),
            ("hba_file", dir.join(HBA_FILE)),
            ("ident_file", dir.join(IDENT_FILE)),
            ("unix_socket_directories", socket_dir.clone()),
        ];
        let paths = paths.map(|(name, path)| {
            let mut argument = OsString::from(format!("--{name}="));
            argument.push(path);
            argument
        });
        let server = Command::new(&binaries.program("postgres"), &self.user, SERVER_TIMEOUT)
            // Only binary upgrade mode also turns off the vacuum against wraparound.
            .args((purpose == Purpose::Conversion).then_some("-b"))
            .arg("-D")
            .arg(dir)
            .arg(format!("--port={PORT}"))
            .args(paths)
            // The member's own server may use an absolute path. Version 15 has no such parameter.
            .args((binaries.major() < 15).then_some("--stats_temp_directory=pg_stat_tmp"))
            .args(OVERRIDES.iter().map(|setting| format!("--{setting}")));
        let fallback = LoginFallback::new(binaries.major());
        let target = LocalTarget { socket_dir, port: PORT, fallback, ..self.target() };
        let mut server = Box::pin(server.run());
        let result = tokio::select! {
            exited = &mut server => {
                let why = server_errors(&exited.map_err(error::run)?.stderr);
                return Err(failed(format!(
                    "PostgreSQL {} does not run with the cluster's settings: {why}",
                    binaries.major()
                )));
            }
            result = async { await_start(&target).await?; work(&target).await } => result,
        };
        // Killing the server would leak its shared memory segment.
        let mode = if purpose == Purpose::Conversion { "--mode=fast" } else { "--mode=immediate" };
        let stop = Command::new(&binaries.program("pg_ctl"), &self.user, STOP_TIMEOUT);
        if stop.args(["stop", "--no-wait", mode, "-D"]).arg(dir).run_ok().await.is_ok() {
            _ = tokio::time::timeout(STOP_TIMEOUT, server).await;
        }
        result
    }

    pub(super) async fn write_scratch_files(
        &self,
        dir: &Path,
        contents: Vec<(&'static str, String)>,
    ) -> Result<()> {
        let (dir, user) = (dir.to_owned(), self.user.clone());
        let write = move || {
            files::as_user(&user, &dir, || {
                contents.iter().try_for_each(|(name, text)| {
                    files::write_atomic(&dir.join(name), text.as_bytes(), 0o600, &user)
                })
            })
        };
        blocking(write).await?.map_err(error::file)
    }
}

/// [`SERVER_TIMEOUT`] bounds this wait.
async fn await_start(target: &LocalTarget) -> Result<()> {
    let mut session = SqlSession::new(target.clone(), QUERY_TIMEOUT);
    loop {
        match session.query("SELECT").await.map_err(error::sql) {
            Err(Error::NotReady(_)) => tokio::time::sleep(POLL_INTERVAL).await,
            result => return result.map(drop),
        }
    }
}
