//! Lets a cluster that was restored after the loss of all nodes continue with its existing backups.
//!
//! The cluster has the system identifier of the lost one, and therefore the same path in the
//! repositories. That path is owned by the lost control plane, and its encryption key is wrapped
//! with the lost secret. No node changes either automatically, because a copy restored beside a
//! running cluster looks the same.

use std::time::Duration;

use quorate_config::{Config, MemberConfig, Secret};
use quorate_postgres::process::binaries::{Binaries, data_major_version};
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::tools::controldata;
use quorate_postgres::wal::timeline_history::{self, TimelineHistory};
use tokio::time::{Instant, sleep};

use super::BackupContext;
use super::error::{Error, Refusal, failed};
use crate::member::{BackupMember, node_config};
use crate::repositories::OpenRepository;
use crate::{Keys, RepositoryOwner, wal};

/// Maximum wait for the member to run if the control plane has only just begun to adopt its data
/// directory.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The transfer of a cluster's backups to this control plane.
pub struct BackupTransfer<'a> {
    pub cluster: String,
    /// PostgreSQL system identifier of the restored cluster.
    pub system: String,
    pub previous_owner: RepositoryOwner,
    new_owner: RepositoryOwner,
    context: &'a BackupContext,
    node: &'a Config,
    member: &'a MemberConfig,
    secrets: Vec<Secret>,
    history: TimelineHistory,
    repository: OpenRepository,
    /// Whether this control plane's shared secret decrypts the newest backup encryption key.
    has_key: bool,
}

impl<'a> BackupTransfer<'a> {
    /// Finds the backups that belong to the data of a member of this node.
    pub async fn load(context: &'a BackupContext, member: &'a MemberConfig) -> Result<Self, Error> {
        let Some(node) = &context.node else {
            return Err(failed("no node is configured on this host"));
        };
        if member.follow {
            return Err(Refusal::StandbyCluster { member: member.name.to_string() }.into());
        }
        let secrets = quorate_config::known_secrets(node).map_err(failed)?;
        let (cluster, (system, history)) =
            (member.cluster.to_string(), read_data_identity(member).await?);
        let repositories = context.repositories.with_prefix(&format!("{cluster}/{system}"));
        let Some(previous_owner) = repositories.owner().await.map_err(failed)? else {
            return Err(Refusal::NoBackups { cluster, system }.into());
        };
        let repository = context.open(&cluster, &system).await?;
        let new_owner =
            RepositoryOwner { control_plane: node.control_plane.clone(), ..previous_owner.clone() };
        // An earlier secret or an interrupted attempt may open the old keys only.
        let has_key =
            Keys::read(&repository.repositories, &secret_bytes(&secrets)).await.is_ok_and(|own| {
                own.generation() >= repository.keys.generation() && own.require_newest().is_ok()
            });
        Ok(Self {
            cluster,
            system,
            previous_owner,
            new_owner,
            context,
            node,
            member,
            secrets,
            history,
            repository,
            has_key,
        })
    }

    /// Whether the repositories already name this control plane as their only writer, and it has
    /// their encryption key.
    pub fn is_complete(&self) -> bool {
        self.previous_owner == self.new_owner && self.has_key
    }

    /// Checks that the member can continue the backups. A dry run does not wait for it to start.
    pub async fn check(&self, dry_run: bool) -> Result<(), Error> {
        self.repository.keys.require_newest().map_err(failed)?;
        check_timeline_continues(&self.repository, &self.history).await?;
        let timeout = if dry_run { Duration::ZERO } else { START_TIMEOUT };
        wait_until_running(self.node, self.member, timeout).await
    }

    /// Transfers the backup repositories and their encryption key to this control plane. Call
    /// [`Self::check`] first.
    pub async fn execute(self) -> Result<(), Error> {
        let Self { previous_owner, new_owner, context, secrets, history, repository, .. } = self;
        // The operator has agreed to take them from the previous owner only.
        let owner = repository.repositories.owner().await.map_err(failed)?;
        if owner.is_none_or(|owner| owner != previous_owner && owner != new_owner) {
            return Err(Refusal::OwnerChanged.into());
        }
        // Rewrap the key first: that step alone takes nothing from the previous owner.
        if let Some(key) = &context.key {
            Keys::import_printed(&repository.repositories, key, &secret_bytes(&secrets))
                .await
                .map_err(failed)?;
        }
        if previous_owner != new_owner {
            // The restore has already skipped the timelines that the previous owner may still use.
            let repositories = &repository.repositories;
            let previous = repositories.first_timeline().await.map_err(failed)?;
            let first = history.timeline.0.max(previous.saturating_add(1));
            repositories.succeed_owner(new_owner, first).await.map_err(failed)?;
        }
        Ok(())
    }
}

fn secret_bytes(secrets: &[Secret]) -> Vec<&[u8]> {
    secrets.iter().map(|secret| secret.expose().as_bytes()).collect()
}

/// Fails unless the member runs as part of a cluster. Otherwise, transferring the repositories to
/// it would leave neither it nor their previous owner able to take backups.
async fn wait_until_running(
    node: &Config,
    local_member: &MemberConfig,
    timeout: Duration,
) -> Result<(), Error> {
    let members = node_config::members(node).map_err(failed)?;
    let is_own = |m: &BackupMember| m.data == local_member.data_dir;
    let member =
        members.into_iter().find(is_own).ok_or_else(|| failed("this node has no such member"))?;
    let mut session = SqlSession::new(member.server, QUERY_TIMEOUT);
    let query = "SELECT NOT pg_is_in_recovery() \
                 OR EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming') AS runs";
    let started = Instant::now();
    while !session.row(query).await.is_ok_and(|row| row.flag("runs").unwrap_or(false)) {
        if started.elapsed() >= timeout {
            return Err(Refusal::NotRunning { member: local_member.name.to_string() }.into());
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the system identifier and timeline history of a member's data directory.
async fn read_data_identity(member: &MemberConfig) -> Result<(String, TimelineHistory), Error> {
    let data = &member.data_dir;
    if !data.join("global/pg_control").exists() {
        return Err(Refusal::NoData { member: member.name.to_string(), dir: data.clone() }.into());
    }
    let user = OsUser::resolve(member.run_as.as_deref()).map_err(failed)?;
    let binaries = Binaries::find(member.bin_dir.as_deref(), data_major_version(data), &user).await;
    let control = controldata::read(&binaries.map_err(failed)?, &user, data).await;
    let control = control.map_err(failed)?;
    let timeline = control.newest_timeline();
    let history = timeline_history::read(&data.join("pg_wal"), timeline).map_err(failed)?;
    let history = history.unwrap_or(TimelineHistory { timeline, entries: Vec::new() });
    Ok((control.system_id.to_string(), history))
}

/// Refuses a timeline history that conflicts with the archived WAL or would not be the newest in
/// the repositories.
async fn check_timeline_continues(
    repository: &OpenRepository,
    local_history: &TimelineHistory,
) -> Result<(), Error> {
    let Some(newest) = wal::timelines(&repository.repositories).await.map_err(failed)?.pop_last()
    else {
        return Ok(());
    };
    if newest >= local_history.timeline {
        let refusal =
            Refusal::TimelineNotNewest { archived: newest, local: local_history.timeline };
        return Err(refusal.into());
    }
    // The newest timeline that both sides have also covers all earlier ones.
    for entry in local_history.entries.iter().rev() {
        if let Some(archived_history) =
            wal::history(&repository.repositories, entry.timeline).await.map_err(failed)?
        {
            if local_history.lineage().contradicts(&archived_history.lineage()) {
                return Err(Refusal::TimelineConflict(entry.timeline).into());
            }
            break;
        }
    }
    Ok(())
}
