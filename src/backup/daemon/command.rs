//! Schedules base backups taken by an external command, such as pgBackRest: when it runs, and on
//! which member.
//!
//! The tool has its own repository, where members cannot see each other's backups. Instead, each
//! member reports its runs to the control plane and polls it. The command does not run while the
//! control plane is unreachable.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_client::Client;
use quorate_config::Config;
use quorate_domain::backup::Ran;
use quorate_host::small_file;
use quorate_pb::v1::{self, MemberRole};
use quorate_postgres::os_user::{Command, OsUser};
use quorate_types::WallMillis;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::keep::due::{self, Look, Turn};
use crate::log::now;

/// Interval between status requests to the control plane.
const LOOK: Duration = Duration::from_secs(10);
const ANSWER: Duration = Duration::from_secs(5);
/// Delay before a failed command is retried.
const AGAIN: Duration = Duration::from_secs(600);
/// Maximum number of characters of the command's error that are reported.
const SAID_MAX: usize = 300;

/// The backup command of one member, with its schedule.
#[derive(Debug, Clone)]
pub struct Order {
    command: String,
    /// The command is terminated after this time.
    limit: Duration,
    every: Duration,
    cluster: String,
    member: String,
    socket_dir: PathBuf,
    port: u16,
    run_as: Option<String>,
    /// Status file from which the agent reads the result.
    note: PathBuf,
    /// Control plane endpoints.
    endpoints: Vec<String>,
}

impl Order {
    /// Returns the job for a member, or `None` if no command or no automatic backups are
    /// configured.
    pub fn of(
        member: &quorate_config::Member,
        config: &Config,
        backup: &quorate_config::Backup,
    ) -> Option<Self> {
        Some(Self {
            command: backup.command.clone()?,
            limit: Duration::from_secs(backup.command_hours_max * 3600),
            every: Duration::from_secs(backup.every_hours? * 3600),
            cluster: member.cluster.to_string(),
            member: member.name.to_string(),
            socket_dir: member.socket_dir.clone(),
            port: member.address.port(),
            run_as: member.run_as.clone(),
            note: config.command_note(member),
            endpoints: super::endpoints(config),
        })
    }

    /// Runs the command as PostgreSQL's OS user.
    async fn run(&self, turn: Turn) -> Result<(), String> {
        let user = OsUser::resolve(self.run_as.as_deref()).map_err(|error| error.to_string())?;
        let role = if turn == Turn::Primary { "primary" } else { "standby" };
        let shell = Command::new(Path::new("/bin/sh"), &user, self.limit).arg("-c");
        let said = shell
            .arg(&self.command)
            .env("QUORATE_CLUSTER", &self.cluster)
            .env("QUORATE_MEMBER", &self.member)
            .env("QUORATE_ROLE", role)
            .env("PGHOST", &self.socket_dir)
            .env("PGPORT", self.port.to_string())
            .run_ok()
            .await;
        said.map(drop).map_err(|error| {
            let line = error.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
            line.chars().take(SAID_MAX).collect()
        })
    }

    async fn tell(&self, ran: &Ran) {
        let (path, text) = (self.note.clone(), serde_json::to_string(ran).unwrap_or_default());
        let written = spawn_blocking(move || small_file::write(&path, &text, 0o600)).await;
        if let Ok(Err(error)) = written {
            warn!(%error, file = %self.note.display(), "cannot be written");
        }
    }
}

/// Runs the command whenever a backup is due and it is this member's turn.
pub async fn keep(order: Order) {
    let path = order.note.clone();
    let known = spawn_blocking(move || small_file::read(&path).ok().flatten()).await;
    let known = known.ok().flatten().and_then(|text| serde_json::from_str::<Ran>(&text).ok());
    // A command that was running under the previous process was terminated with it.
    let mut ran = Ran { since: None, ..known.unwrap_or_default() };
    let mut told = false;
    let mut client = match Client::new(&order.endpoints, ANSWER) {
        Ok(client) => client,
        Err(error) => return warn!(%error, "the command for base backups does not run"),
    };
    let (mut none_since, mut pause) = (None, LOOK);
    loop {
        sleep(pause).await;
        pause = LOOK;
        let Ok(status) = client.status(&order.cluster).await else { continue };
        let Some(seen) = status.clusters.first().and_then(|c| Seen::of(c, &order.member)) else {
            continue;
        };
        if !told || seen.ended > ran.ended {
            if seen.ended > ran.ended {
                // Record another member's success, so that it is still known if that member is
                // lost. It also clears a local failure.
                (ran.ended, ran.problem) = (seen.ended, None);
            }
            order.tell(&ran).await;
            told = true;
        }
        let look = Look {
            now: now(),
            newest: ran.ended,
            none_since: *none_since.get_or_insert_with(now),
            busy: seen.busy,
        };
        if !due::is_due(&look, order.every, seen.turn, &order.member) {
            continue;
        }
        info!(cluster = order.cluster, command = order.command, "a base backup by your command");
        (ran.since, ran.problem) = (Some(now()), None);
        order.tell(&ran).await;
        match order.run(seen.turn).await {
            Ok(()) => ran.ended = Some(now()),
            Err(why) => {
                warn!(cluster = order.cluster, why, "the command for base backups failed");
                ran.problem = Some(format!("the command for base backups failed: {why}"));
                pause = AGAIN;
            }
        }
        ran.since = None;
        order.tell(&ran).await;
    }
}

/// The state of the backup command according to the control plane.
#[derive(Debug, PartialEq, Eq)]
struct Seen {
    turn: Turn,
    /// When the command last succeeded on any member.
    ended: Option<WallMillis>,
    /// When another member started the command, if it is still running.
    busy: Option<WallMillis>,
}

impl Seen {
    /// Returns `None` unless the member is the primary or a streaming standby.
    fn of(cluster: &v1::Cluster, member: &str) -> Option<Self> {
        let own = cluster.members.iter().find(|one| one.name == member)?;
        let turn = match own.role() {
            MemberRole::Primary => Turn::Primary,
            MemberRole::Standby if own.streaming => Turn::Standby,
            _ => return None,
        };
        let told = cluster.backups.as_ref();
        Some(Self {
            turn,
            ended: told.and_then(|told| told.command_ended_unix_ms).map(WallMillis),
            busy: told.and_then(|told| told.command_since_unix_ms).map(WallMillis),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_that_is_up_to_date_runs_it() {
        let seen = |role: MemberRole, streaming| {
            let member = v1::Member {
                name: "b".to_owned(),
                role: role.into(),
                streaming,
                ..Default::default()
            };
            let backups = v1::Backups { command_ended_unix_ms: Some(5), ..Default::default() };
            let (members, backups) = (vec![member], Some(backups));
            let cluster = v1::Cluster { members, backups, ..Default::default() };
            Seen::of(&cluster, "b").map(|seen| (seen.turn, seen.ended))
        };
        let ended = Some(WallMillis(5));
        assert_eq!(seen(MemberRole::Primary, false), Some((Turn::Primary, ended)));
        assert_eq!(seen(MemberRole::Standby, true), Some((Turn::Standby, ended)));
        assert_eq!(seen(MemberRole::Standby, false), None);
        assert_eq!(seen(MemberRole::Rewinding, false), None);
    }
}
