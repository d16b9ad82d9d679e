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

/// Why the search has not accepted a server.
#[derive(Debug, thiserror::Error)]
#[error("{address}: {reason}")]
pub struct ProbeError {
    pub address: Address,
    pub reason: String,
    /// Whether the server is running, and may be the primary nevertheless.
    pub is_role_unknown: bool,
}

/// The result of a search that has found no primary, with an error for each server.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.iter().map(ProbeError::to_string).collect::<Vec<_>>().join("; "))]
pub struct NoPrimary(pub Vec<ProbeError>);

/// Why a server that has accepted the login is not the primary that was searched for.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Mismatch {
    #[error("the server has a different system identifier")]
    System,
    #[error("the server is a standby")]
    Standby,
    /// Before PostgreSQL 14, a primary that is read-only by default looks like a standby.
    #[error("the server is read-only")]
    ReadOnly,
    /// Such a timeline can have the same ID as the repositories'.
    #[error("the server was promoted outside Quorate")]
    Unassigned,
    #[error("the server is on timeline {theirs}, but the repositories are on timeline {ours}")]
    Timeline { theirs: String, ours: u32 },
}

impl PrimarySearch {
    /// Returns the first primary that answers, so that an unresponsive server causes no delay.
    pub async fn run(self) -> Result<FoundPrimary, NoPrimary> {
        let search = Arc::new(self);
        let writer = search.clone();
        let written = spawn_blocking(move || writer.write_passfile()).await;
        let written = written.unwrap_or_else(|error| Err(error.to_string()));
        let (mut probes, mut errors) = (JoinSet::new(), Vec::new());
        for address in search.settings.from.clone() {
            probes.spawn(search.clone().probe(address, written.clone()));
        }
        while let Some(Ok(result)) = probes.join_next().await {
            match result {
                Ok(primary) => return Ok(primary),
                Err(error) => errors.push(error),
            }
        }
        errors.sort_by_cached_key(ProbeError::to_string);
        Err(NoPrimary(errors))
    }

    async fn probe(
        self: Arc<Self>,
        address: Address,
        passfile: Result<(), String>,
    ) -> Result<FoundPrimary, ProbeError> {
        let conninfo = self.conninfo(&address);
        let identified = match passfile {
            Ok(()) => self.identify(&conninfo).await,
            Err(reason) => Err(reason),
        };
        let (reason, is_role_unknown) =
            match identified.map(|output| mismatch(&output, &self.systems, self.timeline)) {
                Ok(None) => return Ok(FoundPrimary { address, conninfo }),
                Ok(Some(mismatch)) => (mismatch.to_string(), mismatch == Mismatch::ReadOnly),
                Err(reason) => (reason, self.is_running(&address).await),
            };
        Err(ProbeError { address, reason, is_role_unknown })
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

    /// Returns a line with the server's system identifier and timeline, followed by its role, and by
    /// the role that its agent has assigned if the timeline matters.
    async fn identify(&self, conninfo: &str) -> Result<String, String> {
        // With `target_session_attrs`, a standby would fail like a rejected login.
        let conninfo = format!("{conninfo} replication=true target_session_attrs=any");
        let show_role: &[&str] = match self.binaries.major() {
            14.. => &["-c", "SHOW in_hot_standby"],
            _ => &["-c", "SHOW transaction_read_only", "-c", "SHOW default_transaction_read_only"],
        };
        let psql = Command::new(&self.binaries.program("psql"), &self.user, QUERY_TIMEOUT)
            .args(["-XwAt", "-v", "ON_ERROR_STOP=1", "-d", &conninfo, "-c", "IDENTIFY_SYSTEM"])
            .args(show_role)
            .args(self.timeline.iter().flat_map(|_| ["-c", "SHOW quorate.role"]));
        let output = psql.run().await.map_err(|error| error.to_string())?;
        if output.success {
            return Ok(output.stdout);
        }
        let first = output.stderr.lines().next().unwrap_or(&output.status);
        Err(first.split_once(" failed: ").map_or(first, |(_, reason)| reason).to_owned())
    }

    /// Whether the server accepts connections. It need not be authentic, so it gets no password.
    async fn is_running(&self, address: &Address) -> bool {
        let port = address.port().to_string();
        let conninfo = conf::conninfo([
            ("host", address.host()),
            ("port", &port),
            ("user", &self.settings.user),
            ("passfile", "/nonexistent"),
        ]);
        let ping = Command::new(&self.binaries.program("pg_isready"), &self.user, QUERY_TIMEOUT);
        ping.args(["-d", &conninfo]).run().await.is_ok_and(|output| output.success)
    }
}

/// Compares the output of [`PrimarySearch::identify`] with the primary that is searched for.
fn mismatch(output: &str, systems: &[SystemId], timeline: Option<Timeline>) -> Option<Mismatch> {
    let mut lines = output.lines();
    let mut columns = lines.next().unwrap_or_default().split('|');
    let system = columns.next().and_then(|text| text.parse().ok()).map(SystemId);
    if !system.is_some_and(|system| systems.contains(&system)) {
        return Some(Mismatch::System);
    }
    match (lines.next(), lines.next()) {
        (Some("on"), Some("on")) => return Some(Mismatch::ReadOnly),
        (Some("on"), _) => return Some(Mismatch::Standby),
        _ => {}
    }
    let (theirs, Timeline(ours)) = (columns.next().unwrap_or_default(), timeline?);
    if output.lines().last() != Some("primary") {
        return Some(Mismatch::Unassigned);
    }
    (theirs != ours.to_string()).then(|| Mismatch::Timeline { theirs: theirs.to_owned(), ours })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manually_promoted_server_is_not_streamed_from() {
        let check = |roles: &str, timeline| {
            mismatch(&format!("7|3|0/5000|\n{roles}\n"), &[SystemId(7)], timeline)
        };
        assert_eq!(check("off\nprimary", Some(Timeline(3))), None);
        assert_eq!(check("off\noff\nprimary", Some(Timeline(3))), None);
        assert_eq!(check("off\nstandby", Some(Timeline(3))), Some(Mismatch::Unassigned));
        // A search for any writable server finds it.
        assert_eq!(check("off", None), None);
    }
}
