//! Streaming replication from the primary in another data center to a member of a standby cluster.
//!
//! The repositories still determine which cluster and timeline to follow, and supply any WAL that
//! streaming misses. So no replication slot is needed, and a network outage fills no disk. This
//! module finds the primary instead of leaving that to PostgreSQL, because a walreceiver waits
//! indefinitely on a hung server and does not report why it was rejected.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::{Address, MemberConfig, StreamConfig};
use quorate_postgres::auth::credentials::{Login, Password};
use quorate_postgres::config::conf;
use quorate_postgres::data_dir::replay_plan::ReplayPlan;
use quorate_postgres::files;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::{Command, OsUser};
use quorate_types::lock::MutexExt;
use quorate_types::pg_status::STANDBY_CLUSTER_APPLICATION_NAME;
use quorate_types::{SystemId, Timeline};
use tokio::task::JoinSet;

use crate::{PgDatabase, blocking};

/// Timeout for querying a member in the other data center.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of consecutive failures to find the primary before a problem is reported, so that a
/// remote switchover raises no alarm here.
const FAILURES_MAX: u32 = 2;

/// The running server's connection for `[member.stream]`.
#[derive(Default)]
pub(super) struct StreamingState {
    /// The timeline whose primary is wanted, if any.
    timeline: Option<Timeline>,
    search: JoinSet<Result<String, String>>,
    conninfo: String,
    failures: u32,
    last_error: String,
}

impl StreamingState {
    /// Returns the `primary_conninfo` that the last search has found for `plan`; empty for none.
    pub(super) fn conninfo(&mut self, plan: &ReplayPlan) -> String {
        let timeline = plan.may_stream.then_some(plan.timeline);
        if self.timeline != timeline {
            *self = Self { timeline, ..Self::default() };
        }
        match self.search.try_join_next() {
            Some(Ok(Ok(conninfo))) => (self.conninfo, self.failures) = (conninfo, 0),
            Some(Ok(Err(error))) => {
                (self.conninfo, self.last_error) = (String::new(), error);
                self.failures = self.failures.saturating_add(1);
            }
            Some(Err(_)) | None => {}
        }
        self.conninfo.clone()
    }

    /// Returns why the server is not streaming, once the failure has persisted.
    pub(super) fn problem(&self) -> Option<String> {
        let Self { failures: misses, last_error: reason, .. } = self;
        (*misses >= FAILURES_MAX).then(|| {
            format!(
                "not streaming from the primary cluster, only replaying WAL from the \
                 repositories: {reason}. Hint: check [member.stream] and the network to the \
                 other data center"
            )
        })
    }
}

impl PgDatabase {
    /// Searches `[member.stream]` for the primary in the background, unless the server is streaming.
    pub(super) fn maintain_stream(&self, plan: &ReplayPlan, is_streaming: bool) {
        let Some(member) = self.settings.streaming_member.as_deref() else { return };
        let state = &mut self.state.lock_unpoisoned().process.replay.stream;
        if is_streaming {
            state.failures = 0;
        } else if let Some(settings) = &member.stream
            && plan.may_stream
            && state.search.is_empty()
        {
            let search = PrimarySearch {
                settings: settings.clone(),
                member: member.clone(),
                binaries: self.binaries.clone(),
                user: self.user.clone(),
                system: plan.system_id,
                timeline: plan.timeline,
                passfile: self.settings.layout.run_dir.join("stream.pgpass"),
            };
            state.search.spawn(Arc::new(search).run());
        }
    }
}

/// One attempt to find the primary.
struct PrimarySearch {
    settings: StreamConfig,
    member: MemberConfig,
    binaries: Binaries,
    user: OsUser,
    system: SystemId,
    timeline: Timeline,
    passfile: PathBuf,
}

impl PrimarySearch {
    /// Reads the password each time, so that a new one needs no restart.
    fn write_passfile(&self) -> Result<(), String> {
        let password = self.member.stream_password(&self.settings).map_err(|e| e.to_string())?;
        let password =
            Password::new(password.expose()).ok_or("the replication password is invalid")?;
        let login = Login::new(&self.settings.user, password).map_err(|e| e.to_string())?;
        let line = login.passfile_line();
        let written = files::write_if_changed(&self.passfile, line.as_bytes(), 0o600, &self.user);
        written.map(drop).map_err(|error| error.to_string())
    }

    /// Returns the connection string of the primary, or the errors of all members.
    async fn run(self: Arc<Self>) -> Result<String, String> {
        let search = self.clone();
        blocking(move || search.write_passfile()).await.map_err(|error| error.to_string())??;
        let (mut probes, mut errors) = (JoinSet::new(), Vec::new());
        for address in self.settings.from.clone() {
            let search = self.clone();
            probes.spawn(async move {
                let conninfo = search.conninfo(&address, &search.passfile.to_string_lossy());
                let checked = search.check_primary(&conninfo).await;
                checked.map(|()| conninfo).map_err(|reason| format!("{address}: {reason}"))
            });
        }
        // The first success counts, so that an unresponsive member causes no delay.
        while let Some(Ok(result)) = probes.join_next().await {
            match result {
                Ok(conninfo) => return Ok(conninfo),
                Err(error) => errors.push(error),
            }
        }
        errors.sort();
        Err(errors.join("; "))
    }

    fn conninfo(&self, address: &Address, passfile: &str) -> String {
        let port = address.port().to_string();
        // A remote standby may be cut off from its primary, and would hold this server back.
        let primary = if self.binaries.major() >= 14 { "primary" } else { "read-write" };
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
        if columns.next() != Some(&self.system.to_string()) {
            return Err("the server has a different system identifier".to_owned());
        }
        match (columns.next().unwrap_or_default(), self.timeline.0) {
            (theirs, ours) if theirs == ours.to_string() => Ok(()),
            (theirs, ours) => Err(format!(
                "the server is on timeline {theirs}, but the repositories are on timeline {ours}"
            )),
        }
    }
}
