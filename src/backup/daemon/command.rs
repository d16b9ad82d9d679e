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
use quorate_domain::state::backup::BackupCommandStatus;
use quorate_host::atomic_file;
use quorate_pb::v1::{self, MemberRole};
use quorate_postgres::process::os_user::{Command, OsUser};
use quorate_types::WallMillis;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::scheduler::turns::{self, ScheduleInput, WorkerRole};
use crate::wal::now;

/// Interval between status requests to the control plane.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before a failed command is retried.
const RETRY_BACKOFF: Duration = Duration::from_secs(600);
/// Maximum number of characters of the command's error that are reported.
const ERROR_CHARS_MAX: usize = 300;

/// The backup command of one member, with its schedule.
#[derive(Debug, Clone)]
pub struct CommandJob {
    command: String,
    /// Time after which the external backup command is terminated.
    timeout: Duration,
    interval: Duration,
    cluster: String,
    member: String,
    socket_dir: PathBuf,
    port: u16,
    run_as: Option<String>,
    /// Status file from which the agent reads the result of the backup command.
    status_file: PathBuf,
    /// Control plane endpoints.
    endpoints: Vec<String>,
}

impl CommandJob {
    /// Returns the job that runs a member's external backup command, or `None` if no command or no
    /// automatic backups are configured.
    pub fn from_config(
        member: &quorate_config::MemberConfig,
        config: &Config,
        backup: &quorate_config::BackupConfig,
    ) -> Option<Self> {
        Some(Self {
            command: backup.command.clone()?,
            timeout: Duration::from_secs(backup.command_hours_max * 3600),
            interval: Duration::from_secs(backup.every_hours? * 3600),
            cluster: member.cluster.to_string(),
            member: member.name.to_string(),
            socket_dir: member.socket_dir.clone(),
            port: member.address.port(),
            run_as: member.run_as.clone(),
            status_file: config.command_status_path(member),
            endpoints: super::endpoints(config),
        })
    }

    /// Runs the external backup command as PostgreSQL's OS user.
    async fn run(&self, turn: WorkerRole) -> Result<(), String> {
        let user = OsUser::resolve(self.run_as.as_deref()).map_err(|error| error.to_string())?;
        let role = if turn == WorkerRole::Primary { "primary" } else { "standby" };
        let shell = Command::new(Path::new("/bin/sh"), &user, self.timeout).arg("-c");
        let output = shell
            .arg(&self.command)
            .env("QUORATE_CLUSTER", &self.cluster)
            .env("QUORATE_MEMBER", &self.member)
            .env("QUORATE_ROLE", role)
            .env("PGHOST", &self.socket_dir)
            .env("PGPORT", self.port.to_string())
            .run_ok()
            .await;
        output.map(drop).map_err(|error| {
            let line = error.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
            line.chars().take(ERROR_CHARS_MAX).collect()
        })
    }

    /// Tells the other members that the command is running, for as long as `run` takes.
    async fn announce_during<T>(
        &self,
        result: &BackupCommandStatus,
        run: impl Future<Output = T>,
    ) -> T {
        let mut run = std::pin::pin!(run);
        loop {
            self.write_status(&BackupCommandStatus { since: Some(now()), ..result.clone() }).await;
            if let Ok(done) = timeout(turns::BUSY_RENEW_INTERVAL, &mut run).await {
                return done;
            }
        }
    }

    async fn write_status(&self, result: &BackupCommandStatus) {
        let (path, text) =
            (self.status_file.clone(), serde_json::to_string(result).unwrap_or_default());
        let written = spawn_blocking(move || atomic_file::write(&path, &text, 0o600)).await;
        if let Ok(Err(error)) = written {
            warn!(%error, file = %self.status_file.display(), "could not write the backup status file");
        }
    }
}

/// Runs the external backup command whenever a backup is due and it is this member's turn.
pub async fn run_scheduler(job: CommandJob) {
    let path = job.status_file.clone();
    let saved = spawn_blocking(move || atomic_file::read(&path).ok().flatten()).await;
    let saved = saved
        .ok()
        .flatten()
        .and_then(|text| serde_json::from_str::<BackupCommandStatus>(&text).ok());
    // A command that was running under the previous process was terminated with it.
    let mut result = BackupCommandStatus { since: None, ..saved.unwrap_or_default() };
    let mut reported = false;
    let mut client = match Client::new(&job.endpoints, REQUEST_TIMEOUT) {
        Ok(client) => client,
        Err(error) => {
            return warn!(%error, "could not create a control plane client; the external backup command will not run");
        }
    };
    let (mut none_since, mut delay) = (None, POLL_INTERVAL);
    loop {
        sleep(delay).await;
        delay = POLL_INTERVAL;
        let Ok(status) = client.status(&job.cluster).await else { continue };
        let Some(remote) =
            status.clusters.first().and_then(|c| CommandStatus::from_cluster(c, &job.member))
        else {
            continue;
        };
        if !reported || remote.last_success > result.ended {
            if remote.last_success > result.ended {
                // Record another member's success, so that it is still known if that member is
                // lost. It also clears a local failure.
                (result.ended, result.problem) = (remote.last_success, None);
            }
            job.write_status(&result).await;
            reported = true;
        }
        // No backup of the other major version can replay the present WAL.
        let upgrade = status.clusters.first().and_then(|cluster| cluster.upgrade.as_ref());
        let upgraded = upgrade.filter(|upgrade| !upgrade.reverted);
        let upgraded = upgraded.map(|upgrade| WallMillis(upgrade.committed_unix_ms));
        let newest = result.ended.filter(|ended| Some(*ended) > upgraded);
        none_since.take_if(|_| newest.is_some());
        let inputs = ScheduleInput {
            now: now(),
            newest,
            needed_since: *none_since.get_or_insert_with(now),
            busy: remote.running_since,
        };
        if !turns::is_due(&inputs, job.interval, remote.turn, &job.member) {
            continue;
        }
        info!(cluster = job.cluster, command = job.command, "running the external backup command");
        result.problem = None;
        match job.announce_during(&result, job.run(remote.turn)).await {
            Ok(()) => result.ended = Some(now()),
            Err(reason) => {
                warn!(cluster = job.cluster, reason, "the external backup command failed");
                result.problem = Some(format!("the external backup command failed: {reason}"));
                delay = RETRY_BACKOFF;
            }
        }
        job.write_status(&result).await;
    }
}

/// The state of the backup command according to the control plane.
#[derive(Debug, PartialEq, Eq)]
struct CommandStatus {
    turn: WorkerRole,
    /// When the external backup command last succeeded on any member.
    last_success: Option<WallMillis>,
    /// When another member last announced that it runs the external backup command.
    running_since: Option<WallMillis>,
}

impl CommandStatus {
    /// Extracts the backup command's state from the cluster status. Returns `None` unless `member`
    /// is the primary or a streaming standby.
    fn from_cluster(cluster: &v1::Cluster, member: &str) -> Option<Self> {
        let local = cluster.members.iter().find(|one| one.name == member)?;
        let is_delayed = local.tags.as_ref().is_some_and(|tags| tags.delay_ms > 0);
        let turn = match local.role() {
            MemberRole::Primary => WorkerRole::Primary,
            MemberRole::Standby if local.streaming && is_delayed => WorkerRole::DelayedStandby,
            MemberRole::Standby if local.streaming => WorkerRole::Standby,
            _ => return None,
        };
        let backups = cluster.backups.as_ref();
        Some(Self {
            turn,
            last_success: backups.and_then(|backups| backups.command_ended_unix_ms).map(WallMillis),
            running_since: backups
                .and_then(|backups| backups.command_since_unix_ms)
                .map(WallMillis),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_primary_or_streaming_standby_runs_command() {
        let status_for = |role: MemberRole, streaming, delay_ms| {
            let member = v1::Member {
                name: "b".to_owned(),
                role: role.into(),
                streaming,
                tags: Some(v1::Tags { delay_ms, ..Default::default() }),
                ..Default::default()
            };
            let backups = v1::Backups { command_ended_unix_ms: Some(5), ..Default::default() };
            let (members, backups) = (vec![member], Some(backups));
            let cluster = v1::Cluster { members, backups, ..Default::default() };
            CommandStatus::from_cluster(&cluster, "b")
                .map(|status_for| (status_for.turn, status_for.last_success))
        };
        let ended = Some(WallMillis(5));
        assert_eq!(status_for(MemberRole::Primary, false, 0), Some((WorkerRole::Primary, ended)));
        assert_eq!(status_for(MemberRole::Standby, true, 0), Some((WorkerRole::Standby, ended)));
        assert_eq!(status_for(MemberRole::Standby, false, 0), None);
        assert_eq!(status_for(MemberRole::Rewinding, false, 0), None);
        let delayed = Some((WorkerRole::DelayedStandby, ended));
        assert_eq!(status_for(MemberRole::Standby, true, 1), delayed);
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_run_is_announced_again_within_a_day() {
        let dir = tempfile::tempdir().unwrap();
        let job = CommandJob {
            command: String::new(),
            timeout: Duration::MAX,
            interval: Duration::MAX,
            cluster: String::new(),
            member: String::new(),
            socket_dir: PathBuf::new(),
            port: 0,
            run_as: None,
            status_file: dir.path().join("status"),
            endpoints: Vec::new(),
        };
        let run = async {
            for _day in 0..3 {
                // The wall clock is not simulated, so only a new file shows a new announcement.
                std::fs::remove_file(&job.status_file).unwrap();
                sleep(Duration::from_secs(24 * 3600 - 60)).await;
                let text = std::fs::read_to_string(&job.status_file).unwrap();
                let status: BackupCommandStatus = serde_json::from_str(&text).unwrap();
                assert!(status.since.is_some());
            }
        };
        job.announce_during(&BackupCommandStatus::default(), run).await;
    }
}
