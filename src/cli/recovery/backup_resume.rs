//! `hactl backup resume`: lets a cluster that was restored after the loss of all nodes continue
//! with its existing backups.
//!
//! The cluster has the system identifier of the lost one, and therefore the same path in the
//! repositories. That path is owned by the lost control plane, and its encryption key is wrapped
//! with the lost secret. No node changes either automatically, because a copy restored beside a
//! running cluster looks the same.

use std::time::Duration;

use clap::Args;
use quorate_backup::scheduler::OpenRepository;
use quorate_backup::{Keys, RepositoryOwner, wal};
use quorate_config::{Config, MemberConfig};
use quorate_postgres::process::binaries::{Binaries, data_major_version};
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::tools::controldata;
use quorate_postgres::wal::timeline_history::{self, TimelineHistory};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::backup::{BackupContext, failed};
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::recovery::in_place::select_local_member;
use crate::render::output::{self, Format};

/// Maximum wait for the member to run after an adoption that has just started.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Arguments of `hactl backup resume`.
#[derive(Debug, Args)]
pub(crate) struct ResumeArgs {
    /// The member on this node, if there are several
    #[arg(long, value_name = "MEMBER")]
    member: Option<String>,
    /// Run the checks without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
}

/// The output of the command or its dry run.
#[derive(Debug, Serialize)]
struct ResumeSummary {
    cluster: String,
    system: String,
    /// The control plane that previously owned the backups.
    from: String,
}

pub(crate) async fn run(
    args: &ResumeArgs,
    backup_config: &BackupContext,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.require_promptable()?;
    }
    let own = select_local_member(backup_config, cluster, args.member.as_deref())?;
    let Some(node) = &backup_config.node else { return Err(failed("this machine has no node")) };
    if own.follow {
        let text = format!("member {} follows another data centre", own.name);
        return Err(Failure::refused(text, "use `hactl cluster promote`"));
    }
    let secrets = quorate_config::known_secrets(node).map_err(failed)?;
    let secrets: Vec<_> = secrets.iter().map(|secret| secret.expose().as_bytes()).collect();
    let (cluster, (system, history)) = (own.cluster.to_string(), read_data_identity(own).await?);
    let repositories = backup_config.repositories.with_prefix(&format!("{cluster}/{system}"));
    let Some(previous_owner) = repositories.owner().await.map_err(failed)? else {
        let text = format!("the sites have no backups of cluster {cluster} (system {system})");
        return Err(Failure::refused(text, "there is nothing to do: they begin by themselves"));
    };
    let repository = backup_config.open(&cluster, &system).await?;
    let new_owner =
        RepositoryOwner { control_plane: node.control_plane.clone(), ..previous_owner.clone() };
    // An earlier secret or an interrupted attempt may open the old keys only.
    let has_key = Keys::read(&repository.repositories, &secrets).await.is_ok_and(|own| {
        own.generation() >= repository.keys.generation() && own.require_newest().is_ok()
    });
    let resumed = ResumeSummary {
        cluster: cluster.clone(),
        system,
        from: previous_owner.control_plane.clone(),
    };
    if previous_owner == new_owner && has_key {
        let text = || format!("the backups of cluster {cluster} are this control plane's already");
        return output::value(format, &resumed, text);
    }
    repository.keys.require_newest().map_err(failed)?;
    check_timeline_continues(&repository, &history).await?;
    wait_until_running(node, own, if args.dry_run { Duration::ZERO } else { START_TIMEOUT })
        .await?;
    if args.dry_run {
        let text = || format!("cluster {cluster} would go on with its backups");
        return output::value(format, &resumed, text);
    }
    let question = format!(
        "Have cluster {cluster} go on with the backups of control plane {}? If that still runs, IT HAS NO BACKUPS from \
         then on; and if its members have follow = true, IT STOPS.",
        previous_owner.control_plane
    );
    args.consent.ask_for_name(&question, &cluster)?;
    // Rewrap the key first: that step alone takes nothing from the previous owner.
    if let Some(key) = &backup_config.key {
        Keys::import_printed(&repository.repositories, key, &secrets).await.map_err(failed)?;
    }
    if previous_owner != new_owner {
        repository
            .repositories
            .take_ownership(new_owner, history.timeline.0)
            .await
            .map_err(failed)?;
    }
    output::value(format, &resumed, || {
        format!("cluster {cluster} goes on with its backups, within half a minute")
    })
}

/// Fails unless the member runs as part of a cluster. Otherwise it could not take backups, and the
/// previous owner no longer could either.
async fn wait_until_running(
    node: &Config,
    local_member: &MemberConfig,
    timeout: Duration,
) -> Result<(), Failure> {
    let members = quorate_backup::daemon::members(node).map_err(failed)?;
    let is_own = |m: &quorate_backup::scheduler::BackupMember| m.data == local_member.data_dir;
    let member =
        members.into_iter().find(is_own).ok_or_else(|| failed("this node has no such member"))?;
    let mut session = SqlSession::new(member.server, QUERY_TIMEOUT);
    let query = "SELECT NOT pg_is_in_recovery() \
                 OR EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming') AS runs";
    let started = Instant::now();
    while !session.row(query).await.is_ok_and(|row| row.flag("runs").unwrap_or(false)) {
        if started.elapsed() >= timeout {
            return Err(Failure::refused(
                format!(
                    "member {} is neither a primary nor a streaming standby",
                    local_member.name
                ),
                "run `hactl cluster adopt` first, and wait until `hactl status` shows a primary",
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the system identifier and timeline history of a member's data directory.
async fn read_data_identity(member: &MemberConfig) -> Result<(String, TimelineHistory), Failure> {
    let data = &member.data_dir;
    if !data.join("global/pg_control").exists() {
        let text = format!("member {} has no data in {}", member.name, data.display());
        return Err(Failure::refused(text, "type it on the node of the primary"));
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
) -> Result<(), Failure> {
    let hint = "if the cluster that wrote it is gone, restore once more; else give this one another path in `address`";
    let Some(newest) = wal::timelines(&repository.repositories).await.map_err(failed)?.pop_last()
    else {
        return Ok(());
    };
    if newest >= local_history.timeline {
        let text = format!(
            "the sites have timeline {newest}, and this data is on timeline {}, which is no later one",
            local_history.timeline
        );
        return Err(Failure::refused(text, hint));
    }
    // The newest timeline that both sides have also covers all earlier ones.
    for entry in local_history.entries.iter().rev() {
        if let Some(archived_history) =
            wal::history(&repository.repositories, entry.timeline).await.map_err(failed)?
        {
            if local_history.lineage().contradicts(&archived_history.lineage()) {
                let text = format!("the sites have another timeline {}", entry.timeline);
                return Err(Failure::refused(text, hint));
            }
            break;
        }
    }
    Ok(())
}
