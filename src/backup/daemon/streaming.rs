//! Streaming replication from the primary in another data center to a member of a standby cluster.
//!
//! The repositories still determine which cluster and timeline to follow, and supply any WAL that
//! streaming misses. So no replication slot is needed, and a network outage fills no disk. This
//! module finds the primary instead of leaving that to PostgreSQL, because a walreceiver waits
//! indefinitely on a hung server and does not report why it was rejected.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::select_ok;
use quorate_config::Address;
use quorate_postgres::auth::credentials::{Login, Password};
use quorate_postgres::config::conf;
use quorate_postgres::files;
use quorate_postgres::process::os_user::Command;
use quorate_types::SystemId;
use quorate_types::pg_status::STANDBY_CLUSTER_APPLICATION_NAME;

use crate::operations::recover::RecoveryJob;

/// Timeout for querying a member in the other data center.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of consecutive failures to find the primary before a problem is reported, so that a
/// remote switchover raises no alarm here.
const FAILURES_MAX: u32 = 2;

/// Finds the `primary_conninfo` of one running server.
pub(super) struct RemoteStreaming<'a> {
    pub(super) settings: &'a quorate_config::StreamConfig,
    pub(super) member: &'a quorate_config::MemberConfig,
    pub(super) job: &'a RecoveryJob<'a>,
    pub(super) system: SystemId,
    /// Spool directory for the WAL files that recovery fetches from the backup repositories.
    pub(super) spool: PathBuf,
    pub(super) state: StreamingState,
}

#[derive(Default)]
pub(super) struct StreamingState {
    failures: u32,
    last_error: String,
}

impl RemoteStreaming<'_> {
    /// Returns the `primary_conninfo` for a server that is not streaming; empty if no primary is
    /// found.
    pub(super) async fn search(&mut self) -> String {
        let found = self.find_primary().await;
        self.state = match found.clone() {
            Ok(_) => StreamingState::default(),
            Err(last_error) => StreamingState { failures: self.state.failures + 1, last_error },
        };
        found.unwrap_or_default()
    }

    /// Returns why the server is not streaming, once the failure has persisted.
    pub(super) fn problem(&self) -> Option<String> {
        let StreamingState { failures: misses, last_error: reason, .. } = &self.state;
        (*misses >= FAILURES_MAX).then(|| {
            format!(
                "not streaming from the primary cluster, only replaying WAL from the \
                 repositories: {reason}. Hint: check [member.stream] and the network to the \
                 other data center"
            )
        })
    }

    fn write(&self, name: &str, text: &str) -> Result<PathBuf, String> {
        let path = self.spool.join(name);
        let written = files::write_if_changed(&path, text.as_bytes(), 0o600, self.job.user);
        written.map(|_| path).map_err(|error| error.to_string())
    }

    /// Returns the connection string of the primary, or the errors of all members.
    async fn find_primary(&self) -> Result<String, String> {
        // Read the password each time, so that a new one needs no restart.
        let password = self.member.stream_password(self.settings).map_err(|e| e.to_string())?;
        let password =
            Password::new(password.expose()).ok_or("the replication password is invalid")?;
        let login = Login::new(&self.settings.user, password).map_err(|e| e.to_string())?;
        let passfile = self.write("pgpass", &login.passfile_line())?;
        let (error_tx, error_rx) = std::sync::mpsc::channel();
        let probes = self.settings.from.iter().map(|address| {
            let (conninfo, error_tx) =
                (self.conninfo(address, &passfile.to_string_lossy()), &error_tx);
            Box::pin(async move {
                let checked = self.check_primary(&conninfo).await;
                checked
                    .map(|()| conninfo)
                    .map_err(|reason| drop(error_tx.send(format!("{address}: {reason}"))))
            })
        });
        // Take the first success, so that an unresponsive member does not delay finding the
        // primary.
        let found = select_ok(probes).await.map(|(conninfo, _)| conninfo);
        found.map_err(|()| {
            let mut errors: Vec<_> = error_rx.try_iter().collect();
            errors.sort();
            errors.join("; ")
        })
    }

    fn conninfo(&self, address: &Address, passfile: &str) -> String {
        let port = address.port().to_string();
        // A remote standby may be cut off from its primary, and would hold this server back.
        let primary = if self.job.binaries.major() >= 14 { "primary" } else { "read-write" };
        let parameters = [
            ("host", address.host()),
            ("port", &port),
            ("user", &self.settings.user),
            ("passfile", passfile),
            ("application_name", STANDBY_CLUSTER_APPLICATION_NAME),
            ("target_session_attrs", primary),
        ];
        let encryption = conf::connection(self.settings.encryption_required);
        let encryption = encryption.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        conf::conninfo(parameters.into_iter().chain(encryption))
    }

    /// Checks that the connection string leads to this cluster's primary, on the timeline that the
    /// repositories specify.
    async fn check_primary(&self, conninfo: &str) -> Result<(), String> {
        let psql = Command::new(&self.job.binaries.program("psql"), self.job.user, QUERY_TIMEOUT);
        let conninfo = format!("{conninfo} replication=true");
        let result = psql.args(["-XwAt", "-d", &conninfo, "-c", "IDENTIFY_SYSTEM"]).run().await;
        let output = result.map_err(|error| error.to_string())?;
        if !output.success {
            let first = output.stderr.lines().next().unwrap_or(&output.status);
            return Err(first
                .split_once(" failed: ")
                .map_or(first, |(_, reason)| reason)
                .to_owned());
        }
        let mut columns = output.stdout.split('|');
        if columns.next() != Some(&self.system.to_string()) {
            return Err("the server has a different system identifier".to_owned());
        }
        match (columns.next().unwrap_or_default(), self.job.timeline.0) {
            (theirs, ours) if theirs == ours.to_string() => Ok(()),
            (theirs, ours) => Err(format!(
                "the server is on timeline {theirs}, but the repositories are on timeline {ours}"
            )),
        }
    }
}
