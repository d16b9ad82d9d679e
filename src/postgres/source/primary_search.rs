//! Finds the primary among the servers of `[member.stream]`.
//!
//! That is not left to PostgreSQL, because a walreceiver waits indefinitely on a hung server and does
//! not report why it was rejected.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::{Address, MemberConfig, StreamConfig};
use quorate_types::pg_status::STANDBY_CLUSTER_APPLICATION_NAME;
use quorate_types::{SystemId, Timeline};
use tokio::task::{JoinSet, spawn_blocking};

use crate::auth::credentials::{Login, Password};
use crate::config::conf;
use crate::files;
use crate::process::binaries::Binaries;
use crate::process::os_user::{Command, OsUser};

/// Timeout for querying a member in the other data center.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// One attempt to find the primary.
pub struct PrimarySearch {
    pub settings: StreamConfig,
    pub member: MemberConfig,
    pub binaries: Binaries,
    pub user: OsUser,
    /// The system identifiers that the cluster may have.
    pub systems: Vec<SystemId>,
    /// The timeline that the primary must be on, if that matters.
    pub timeline: Option<Timeline>,
    /// The member's run directory, which gets the password file.
    pub run_dir: PathBuf,
}

/// A primary that has accepted a replication connection.
pub struct FoundPrimary {
    pub address: Address,
    pub conninfo: String,
}

impl PrimarySearch {
    /// Returns the first primary that answers, so that an unresponsive server causes no delay.
    ///
    /// # Errors
    /// The errors of all servers, if none is the primary.
    pub async fn run(self) -> Result<FoundPrimary, String> {
        let search = Arc::new(self);
        let writer = search.clone();
        spawn_blocking(move || writer.write_passfile()).await.map_err(|e| e.to_string())??;
        let (mut probes, mut errors) = (JoinSet::new(), Vec::new());
        for address in search.settings.from.clone() {
            let search = search.clone();
            probes.spawn(async move {
                let conninfo = search.conninfo(&address);
                match search.check_primary(&conninfo).await {
                    Ok(()) => Ok(FoundPrimary { address, conninfo }),
                    Err(reason) => Err(format!("{address}: {reason}")),
                }
            });
        }
        while let Some(Ok(result)) = probes.join_next().await {
            match result {
                Ok(primary) => return Ok(primary),
                Err(error) => errors.push(error),
            }
        }
        errors.sort();
        Err(errors.join("; "))
    }

    fn passfile(&self) -> PathBuf {
        self.run_dir.join("stream.pgpass")
    }

    /// Reads the password each time, so that a new one needs no restart.
    fn write_passfile(&self) -> Result<(), String> {
        let password = self.member.stream_password(&self.settings).map_err(|e| e.to_string())?;
        let password =
            Password::new(password.expose()).ok_or("the replication password is invalid")?;
        let login = Login::new(&self.settings.user, password).map_err(|e| e.to_string())?;
        let line = login.passfile_line();
        let written = files::write_if_changed(&self.passfile(), line.as_bytes(), 0o600, &self.user);
        written.map(drop).map_err(|error| error.to_string())
    }

    fn conninfo(&self, address: &Address) -> String {
        let (port, passfile) = (address.port().to_string(), self.passfile());
        // A remote standby may be cut off from its primary, and would hold this server back.
        let primary = if self.binaries.major() >= 14 { "primary" } else { "read-write" };
        let parameters = [
            ("host", address.host()),
            ("port", &port),
            ("user", &self.settings.user),
            ("passfile", &passfile.to_string_lossy()),
            ("application_name", STANDBY_CLUSTER_APPLICATION_NAME),
            ("target_session_attrs", primary),
        ];
        let encryption = conf::connection(self.settings.encryption_required);
        let encryption = encryption.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        conf::conninfo(parameters.into_iter().chain(encryption))
    }

    /// Checks that the connection string leads to this cluster's primary.
    async fn check_primary(&self, conninfo: &str) -> Result<(), String> {
        let psql = Command::new(&self.binaries.program("psql"), &self.user, QUERY_TIMEOUT);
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
        let system = columns.next().and_then(|text| text.parse().ok()).map(SystemId);
        if !system.is_some_and(|system| self.systems.contains(&system)) {
            return Err("the server has a different system identifier".to_owned());
        }
        match (columns.next().unwrap_or_default(), self.timeline) {
            (theirs, Some(Timeline(ours))) if theirs != ours.to_string() => Err(format!(
                "the server is on timeline {theirs}, but the repositories are on timeline {ours}"
            )),
            _ => Ok(()),
        }
    }
}
