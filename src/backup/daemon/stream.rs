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
use quorate_postgres::credentials::{Login, Password};
use quorate_postgres::os_user::Command;
use quorate_postgres::sql::Session;
use quorate_postgres::{conf, files};
use quorate_types::SystemId;
use quorate_types::shown::FOLLOWER_NAME;
use tracing::info;

use super::recover::{Order, SOURCE};

/// Timeout for querying a member in the other data center.
const ANSWER: Duration = Duration::from_secs(5);
/// Number of consecutive failures to find the primary before a problem is reported, so that a
/// remote switchover raises no alarm here.
const MISSES_MAX: u32 = 2;

/// Manages the `primary_conninfo` of one running server.
pub(super) struct Stream<'a> {
    pub(super) settings: &'a quorate_config::Stream,
    pub(super) member: &'a quorate_config::Member,
    pub(super) order: &'a Order<'a>,
    pub(super) system: SystemId,
    /// The recovery's spool directory.
    pub(super) spool: PathBuf,
    pub(super) state: State,
}

#[derive(Default)]
pub(super) struct State {
    /// The `primary_conninfo` that was last written.
    told: String,
    /// Whether the server may not have reloaded that value yet.
    is_unsure: bool,
    misses: u32,
    why: String,
}

impl Stream<'_> {
    /// Points a server that is not streaming at the primary if streaming is `wanted`. Otherwise
    /// clears its `primary_conninfo`.
    pub(super) async fn keep(&mut self, session: &mut Session, wanted: bool, streams: bool) {
        let found = match (wanted, streams) {
            (false, _) => Ok(String::new()),
            (true, true) => Ok(self.state.told.clone()),
            (true, false) => self.find().await,
        };
        let told = self.tell(session, found.as_deref().unwrap_or_default()).await;
        match found.and(told) {
            Ok(()) => self.state.misses = 0,
            Err(why) => (self.state.misses, self.state.why) = (self.state.misses + 1, why),
        }
    }

    /// Returns why the server is not streaming, once the failure has persisted.
    pub(super) fn problem(&self) -> Option<String> {
        let State { misses, why, .. } = &self.state;
        (*misses >= MISSES_MAX).then(|| {
            format!("it follows the sites alone, and does not stream: check [member.stream] and the line. {why}")
        })
    }

    async fn tell(&mut self, session: &mut Session, conninfo: &str) -> Result<(), String> {
        if self.state.told == conninfo && !self.state.is_unsure {
            return Ok(());
        }
        (self.state.told, self.state.is_unsure) = (conninfo.to_owned(), true);
        let value = conf::quote(conninfo).ok_or("a path has a line break")?;
        self.write(SOURCE, &format!("primary_conninfo = {value}\n"))?;
        session.reload().await.map_err(|error| error.to_string())?;
        info!(member = %self.member.name, conninfo, "the way to the other data centre");
        self.state.is_unsure = false;
        Ok(())
    }

    fn write(&self, name: &str, text: &str) -> Result<PathBuf, String> {
        let path = self.spool.join(name);
        let written = files::write_if_changed(&path, text.as_bytes(), 0o600, self.order.user);
        written.map(|_| path).map_err(|error| error.to_string())
    }

    /// Returns the connection string of the primary, or the errors of all members.
    async fn find(&self) -> Result<String, String> {
        // Read the password each time, so that a new one needs no restart.
        let password = self.member.stream_password(self.settings).map_err(|e| e.to_string())?;
        let password = Password::new(password.expose()).ok_or("the password cannot be used")?;
        let login = Login::new(&self.settings.user, password).map_err(|e| e.to_string())?;
        let passfile = self.write("pgpass", &login.passfile_line())?;
        let (tell, told) = std::sync::mpsc::channel();
        let asked = self.settings.from.iter().map(|address| {
            let (conninfo, tell) = (self.conninfo(address, &passfile.to_string_lossy()), &tell);
            Box::pin(async move {
                let leads = self.leads(&conninfo).await;
                leads.map(|()| conninfo).map_err(|why| drop(tell.send(format!("{address}: {why}"))))
            })
        });
        // Take the first success, so that an unresponsive member does not delay finding the
        // primary.
        let found = select_ok(asked).await.map(|(conninfo, _)| conninfo);
        found.map_err(|()| {
            let mut said: Vec<_> = told.try_iter().collect();
            said.sort();
            said.join("; ")
        })
    }

    fn conninfo(&self, address: &Address, passfile: &str) -> String {
        let port = address.port().to_string();
        // A remote standby may be cut off from its primary, and would hold this server back.
        let primary = if self.order.binaries.major() >= 14 { "primary" } else { "read-write" };
        let own = [
            ("host", address.host()),
            ("port", &port),
            ("user", &self.settings.user),
            ("passfile", passfile),
            ("application_name", FOLLOWER_NAME),
            ("target_session_attrs", primary),
        ];
        let encryption = conf::connection(self.settings.encryption_required);
        let encryption = encryption.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        conf::conninfo(own.into_iter().chain(encryption))
    }

    /// Checks that the connection string leads to this cluster's primary, on the timeline that the
    /// repositories specify.
    async fn leads(&self, conninfo: &str) -> Result<(), String> {
        let psql = Command::new(&self.order.binaries.program("psql"), self.order.user, ANSWER);
        let conninfo = format!("{conninfo} replication=true");
        let asked = psql.args(["-XwAt", "-d", &conninfo, "-c", "IDENTIFY_SYSTEM"]).run().await;
        let said = asked.map_err(|error| error.to_string())?;
        if !said.success {
            let first = said.stderr.lines().next().unwrap_or(&said.status);
            return Err(first.split_once(" failed: ").map_or(first, |(_, why)| why).to_owned());
        }
        let mut columns = said.stdout.split('|');
        if columns.next() != Some(&self.system.to_string()) {
            return Err("it has the data of another cluster".to_owned());
        }
        match (columns.next().unwrap_or_default(), self.order.timeline.0) {
            (theirs, ours) if theirs == ours.to_string() => Ok(()),
            (theirs, ours) => Err(format!("it leads timeline {theirs}, and the sites name {ours}")),
        }
    }
}
