//! A member that follows another data centre streams from the primary there.
//!
//! The sites still say whom it follows, on which timeline, and have what it misses. So it needs no slot, and a line that is
//! down fills no disk. The primary is looked for here, not by PostgreSQL: a walreceiver waits for ever at a server that
//! hangs, and tells nobody why it is not let in.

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

/// Longest wait for a member of the other data centre.
const ANSWER: Duration = Duration::from_secs(5);
/// So often no primary is found before people are told: a switchover there is no alarm here.
const MISSES_MAX: u32 = 2;

/// Where one running server streams from.
pub(super) struct Stream<'a> {
    pub(super) settings: &'a quorate_config::Stream,
    pub(super) member: &'a quorate_config::Member,
    pub(super) order: &'a Order<'a>,
    pub(super) system: SystemId,
    /// The directory beside the data.
    pub(super) spool: PathBuf,
    pub(super) state: State,
}

#[derive(Default)]
pub(super) struct State {
    /// What the server was told last.
    told: String,
    /// Whether it may not have heard that.
    is_unsure: bool,
    misses: u32,
    why: String,
}

impl Stream<'_> {
    /// Leads a server that does not stream to the primary, if it is `wanted`; else away from it.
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

    /// Why it does not stream, once that lasts.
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

    /// The connection string of the primary, or what each member said.
    async fn find(&self) -> Result<String, String> {
        // Anew each time, so that a new password needs no restart.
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
        // Whoever is silent does not hold up the answer of the primary.
        let found = select_ok(asked).await.map(|(conninfo, _)| conninfo);
        found.map_err(|()| {
            let mut said: Vec<_> = told.try_iter().collect();
            said.sort();
            said.join("; ")
        })
    }

    fn conninfo(&self, address: &Address, passfile: &str) -> String {
        let port = address.port().to_string();
        // A standby may be cut off from its primary, and would hold this one back.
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

    /// Whether this is the way to the primary of the timeline that the sites name.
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
