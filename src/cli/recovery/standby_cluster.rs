//! `hactl cluster promote` and `demote`: move the primary role of a cluster between data centers.
//!
//! Each data center has its own control plane, and both use the same backup repositories. The
//! repositories record which one owns the cluster: only the owner writes to them, and a promotion
//! takes ownership. A demotion stops the cluster here, archives all its WAL and releases ownership;
//! the token gives the end of that WAL. The standby cluster's data is then adopted like any other
//! data.

mod preflight;

use std::cmp::Ordering::{Equal, Greater, Less};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::Args;
use quorate_backup::base::BackupList;
use quorate_backup::daemon::configuration::CurrentSpec;
use quorate_backup::daemon::promotion::FollowerPause;
use quorate_backup::daemon::recover::{RecoveryJob, RecoveryProgress, recover};
use quorate_backup::daemon::spool::is_in_use;
use quorate_backup::daemon::standby_cluster::{belongs_to_lineage, restore_over};
use quorate_backup::restore::{self, RecoveryTarget, select_backup_in_ranges};
use quorate_backup::scheduler::OpenRepository;
use quorate_backup::wal::{WalRange, WalSource, WalUploader};
use quorate_backup::{Keys, Repositories, RepositoryOwner};
use quorate_config::{Config, MemberConfig};
use quorate_pb::v1::{self, ClusterPhase};
use quorate_postgres::data_dir::adopt::end_of_checkpoint;
use quorate_postgres::data_dir::standalone::{self, SetOverrides};
use quorate_postgres::process::binaries::{Binaries, data_major_version};
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::tools::controldata::{self, ControlData, DbState};
use quorate_postgres::wal::timeline_history;
use quorate_types::{Epoch, Lsn, Timeline};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use self::preflight::PromotionConfig;
use crate::CommandContext;
use crate::backup::{BackupConfigArgs, BackupContext, failed, with_progress};
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::operate::clusters::{send_adoption, send_removal};
use crate::operate::switchover::{refuse_on_problems, requested_by};
use crate::recovery::in_place::select_local_member;
use crate::recovery::restore::archived_wal_range;
use crate::render::output;

/// Delay after which two concurrent promotions can see each other.
const OWNERSHIP_SETTLE_DELAY: Duration = Duration::from_secs(2);
/// Timeout for PostgreSQL to stop here, which includes flushing its buffers.
const STOP_TIMEOUT: Duration = Duration::from_secs(1800);
/// Timeout for each step that waits for the agents or the control plane.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Arguments of `hactl cluster promote`.
#[derive(Debug, Args)]
pub(crate) struct PromoteArgs {
    /// The cluster. Default: --cluster, else that of this node's member
    name: Option<String>,
    /// The token that `hactl cluster demote` printed in the other data center
    #[arg(long, value_name = "TOKEN", value_parser = DemotionToken::parse, conflicts_with = "accept_data_loss")]
    token: Option<DemotionToken>,
    /// The other data center is lost: continue with the WAL that it had sent
    #[arg(long)]
    accept_data_loss: bool,
    /// The member of this node that becomes the primary, if there are several
    #[arg(long, value_name = "MEMBER")]
    member: Option<String>,
    /// Set a PostgreSQL parameter of the promoted cluster, such as shared_buffers=2GB. May be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    set: Vec<String>,
    /// Only check the token and the configuration, without a test start of PostgreSQL
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    file: BackupConfigArgs,
}

/// Arguments of `hactl cluster demote`.
#[derive(Debug, Args)]
pub(crate) struct DemoteArgs {
    /// The cluster. Default: --cluster, else that of this node's member
    name: Option<String>,
    /// The member of this node, if there are several
    #[arg(long, value_name = "MEMBER")]
    member: Option<String>,
    /// Only check, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    file: BackupConfigArgs,
}

/// The end of the WAL of a demoted cluster. A standby cluster with less WAL must not be promoted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DemotionToken {
    timeline: Timeline,
    end: Lsn,
}

impl DemotionToken {
    /// Parses `TIMELINE:LSN`.
    fn parse(text: &str) -> Result<Self, String> {
        let invalid = || "is no token: it looks like 7:0/3A0001C8".to_owned();
        let (timeline, end) = text.trim().split_once(':').ok_or_else(invalid)?;
        let timeline = timeline.parse().map(Timeline).map_err(|_| invalid())?;
        Ok(Self { timeline, end: end.parse().map_err(|_| invalid())? })
    }

    /// Returns what is missing if the archived WAL does not extend to this token.
    fn missing_wal(self, reach: &WalRange) -> Option<String> {
        let lineage = &reach.lineage;
        let at = lineage.0.iter().position(|epoch| epoch.epoch.timeline() == self.timeline);
        let until = at.map(|at| lineage.0.get(at + 1).map_or(reach.to, |next| next.start));
        match until {
            Some(until) if until >= self.end => None,
            Some(until) => Some(format!(
                "the sites have the log of timeline {} until {until}, and it ends at {}",
                self.timeline, self.end
            )),
            None => Some(format!("the sites have no log of timeline {}", self.timeline)),
        }
    }
}

impl std::fmt::Display for DemotionToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.timeline, self.end)
    }
}

/// A member of this node with its data directory and its cluster's repository.
struct LocalClusterMember<'a> {
    node: &'a Config,
    member: &'a MemberConfig,
    cluster: String,
    user: OsUser,
    binaries: Binaries,
    control: ControlData,
    repository: OpenRepository,
    owner: Option<RepositoryOwner>,
}

impl<'a> LocalClusterMember<'a> {
    async fn load(
        backup_context: &'a BackupContext,
        name: Option<&str>,
        member: Option<&str>,
    ) -> Result<Self, Failure> {
        let settings = select_local_member(backup_context, name, member)?;
        let Some(node) = &backup_context.node else {
            return Err(failed("this machine has no node"));
        };
        if !settings.follow {
            let hint = "set follow = true in [[member]] on every node of the cluster, and restart hanode there";
            let text = format!("member {} does not follow another data centre", settings.name);
            return Err(Failure::refused(text, hint));
        }
        // `pg_control` is the last file that a restore puts in place.
        if !settings.data_dir.join("global/pg_control").exists() {
            let text = format!("the data of member {} is not there yet", settings.name);
            let hint =
                "see `hactl status`: wait for it, or type it on a node whose member has its data";
            return Err(Failure::refused(text, hint));
        }
        let user = OsUser::resolve(settings.run_as.as_deref()).map_err(failed)?;
        let major = data_major_version(&settings.data_dir);
        let binaries =
            Binaries::find(settings.bin_dir.as_deref(), major, &user).await.map_err(failed)?;
        let control =
            controldata::read(&binaries, &user, &settings.data_dir).await.map_err(failed)?;
        let cluster = settings.cluster.to_string();
        let repository = backup_context.open(&cluster, &control.system_id.to_string()).await?;
        let owner = repository.repositories.owner().await.map_err(failed)?;
        Ok(Self { node, member: settings, cluster, user, binaries, control, repository, owner })
    }

    /// Returns the control plane that owns the repository, or an empty string if none does.
    fn owning_control_plane(&self) -> &str {
        self.owner.as_ref().map_or("", |owner| &owner.control_plane)
    }

    fn owner(&self, control_plane: &str) -> RepositoryOwner {
        RepositoryOwner {
            cluster: self.cluster.clone(),
            system: self.control.system_id.to_string(),
            control_plane: control_plane.to_owned(),
        }
    }

    async fn control(&self) -> Result<ControlData, Failure> {
        controldata::read(&self.binaries, &self.user, &self.member.data_dir).await.map_err(failed)
    }

    /// Returns a job that replays all WAL up to the end of `timeline`.
    fn recovery_job<'b>(&'b self, timeline: Timeline, program: &'b Path) -> RecoveryJob<'b> {
        RecoveryJob {
            data: &self.member.data_dir,
            others: &[],
            target: RecoveryTarget::Latest,
            inclusive: true,
            cut: None,
            timeline,
            segment_bytes: self.control.segment_bytes,
            binaries: &self.binaries,
            user: &self.user,
            program,
        }
    }

    /// Waits until no PostgreSQL runs on the data.
    async fn wait_until_stopped(&self, context: &CommandContext) -> Result<(), Failure> {
        let data = &self.member.data_dir;
        let started = Instant::now();
        let stopped = async {
            while is_in_use(data) {
                if started.elapsed() > STOP_TIMEOUT {
                    return Err(failed(format!(
                        "PostgreSQL does not stop: see {}",
                        data.display()
                    )));
                }
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        with_progress(stopped, context.format, || "PostgreSQL stops".to_owned()).await
    }
}

/// Output of a promotion or its dry run.
#[derive(Debug, Serialize)]
struct PromoteOutput {
    cluster: String,
    member: String,
    /// All transactions committed up to this time are included.
    until_unix_ms: u64,
}

pub(crate) async fn promote(
    mut context: CommandContext,
    args: &PromoteArgs,
) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.require_promptable()?;
    }
    let backup_context = args.file.read()?;
    let name = args.name.as_deref().or(context.cluster.as_deref());
    let settings = select_local_member(&backup_context, name, args.member.as_deref())?;
    let (cluster, member) = (settings.cluster.to_string(), settings.name.to_string());
    let status = context.client.status(&cluster).await?;
    if status.clusters.first().is_some_and(|c| c.phase() != ClusterPhase::AwaitingMembers) {
        let text = format!("cluster {cluster} is led here already");
        return Err(Failure::refused(text, "see `hactl status`"));
    }
    if !args.dry_run && settings.follow && restore::is_unfinished(&settings.data_dir) {
        let finished = finish_restore(&backup_context, settings);
        with_progress(finished, context.format, || "the data is restored".to_owned()).await?;
    }
    let local = LocalClusterMember::load(&backup_context, Some(&cluster), Some(&member)).await?;
    local.repository.keys.require_newest().map_err(failed)?;
    let archived = archived_wal_range(&local.repository).await?;
    let control_plane = local.node.control_plane.clone();
    if local.owning_control_plane() != control_plane {
        check_may_promote(&local, args, &archived)?;
    }
    if needs_restore(&local, &local.control, &archived) {
        // Check that a usable backup exists before the other data center is deposed.
        newest_backup(&local.repository, &archived).await?;
    }
    if archived.gap_lsn().is_some() {
        output::note(&format!("warning: the WAL after {} is damaged or missing", archived.to))?;
    }
    let mut configuration = PromotionConfig::load(&mut context, &local, &args.set).await?;
    configuration.submit(&mut context, &cluster, true).await?;
    if let Some(status) = status.clusters.first() {
        preflight::check_members(status, &member, &configuration)?;
    }
    let promoted = PromoteOutput {
        cluster: cluster.clone(),
        member: member.clone(),
        until_unix_ms: archived.until.0,
    };
    let until = output::time(archived.until.0);
    if args.dry_run {
        return output::value(context.format, &promoted, || {
            format!("{member} would lead cluster {cluster}, with everything until {until}")
        });
    }
    let question = match args.accept_data_loss {
        true => format!(
            "Lead cluster {cluster} here, as if the other data centre was lost? What was committed there after {until} is \
             gone, unless {member} has streamed it. (An idle cluster uploads WAL only every few minutes.) If it still runs, the cluster ends there as soon as it sees the sites."
        ),
        false => format!("Lead cluster {cluster} here, with {member} as its primary?"),
    };
    match args.accept_data_loss {
        true => args.consent.ask_for_name(&question, &cluster)?,
        false => args.consent.ask(&question)?,
    }

    let state_dir = local.node.member_state_dir(local.member);
    let pause = FollowerPause::request(&state_dir);
    let _pause = with_progress(pause, context.format, || "the standby stops".to_owned())
        .await
        .map_err(failed)?;
    local.wait_until_stopped(&context).await?;
    if local.owning_control_plane() != control_plane {
        let checked =
            run_preflight(&mut context, &backup_context, &local, &mut configuration, args).await;
        if checked.is_err() {
            // The follower must not start with a value of --set that was just refused.
            let _ = standalone::detach(
                &local.member.data_dir,
                &local.user,
                Some(&SetOverrides::default()),
            );
            output::note(
                "The repositories have not changed their owner, and this member follows again.",
            )?;
        }
        checked?;
    }

    let newest = archived_wal_range(&local.repository)
        .await?
        .timeline()
        .max(local.control().await?.newest_timeline());
    take_ownership(&backup_context, &local, &control_plane, newest).await?;
    // The other data center may have written more WAL until it was deposed.
    let (control, archived) =
        (local.control().await?, archived_wal_range(&local.repository).await?);
    let promoted = PromoteOutput { until_unix_ms: archived.until.0, ..promoted };
    let until = output::time(archived.until.0);
    // An earlier attempt may have completed the recovery already.
    if control.state != DbState::ShutDown || control.timeline <= archived.timeline() {
        let first = Timeline(local.repository.repositories.first_timeline().await.map_err(failed)?);
        let aligned = align_with_repository(&backup_context, &local, &control, &archived, first);
        let comparing = || "data and sites are compared".to_owned();
        let newest = with_progress(aligned, context.format, comparing).await?;
        configuration.install(&local)?;
        let program = std::env::current_exe()?;
        let job = RecoveryJob { cut: archived.gap_lsn(), ..local.recovery_job(newest, &program) };
        let (wal, next) = (local.member.data_dir.join("pg_wal"), Timeline(newest.0 + 1));
        match timeline_history::fill_history_gaps(&wal, newest, first.max(next), &local.user) {
            // An earlier attempt has used this timeline ID, so PostgreSQL takes the next one.
            Ok(_) | Err(timeline_history::Error::TimelineInUse { .. }) => {}
            Err(error) => return Err(failed(error)),
        }
        let replay = RecoveryProgress::default();
        let progress_text = || format!("log: {} files", replay.segments.load(Ordering::Relaxed));
        let replayed = recover(&job, &local.repository, &replay);
        with_progress(replayed, context.format, progress_text).await.map_err(failed)?;
    } else {
        configuration.install(&local)?;
    }
    configuration.submit(&mut context, &cluster, false).await?;
    adopt(&mut context, &cluster, &member).await?;
    output::value(context.format, &promoted, || {
        format!(
            "cluster {cluster} is led here, and {member} is its primary, with everything until {until}"
        )
    })
}

/// Verifies that the promotion can complete, while the repositories still belong to their previous
/// owner.
async fn run_preflight(
    context: &mut CommandContext,
    backup_context: &BackupContext,
    local: &LocalClusterMember<'_>,
    configuration: &mut PromotionConfig,
    args: &PromoteArgs,
) -> Result<(), Failure> {
    let (control, archived) =
        (local.control().await?, archived_wal_range(&local.repository).await?);
    // A primary's own timeline that the repository does not know was never this cluster's.
    let is_forked = control.newest_timeline() > archived.timeline() && !control.state.is_standby();
    if is_forked || needs_restore(local, &control, &archived) {
        let restored = restore_newest(backup_context, local.member, &local.repository, &archived);
        with_progress(restored, context.format, || "the newest backup is restored".to_owned())
            .await?;
    }
    configuration.install(local)?;
    configuration.submit(context, &local.cluster, true).await?;
    let required = args.token.map_or(Lsn(0), |token| token.end);
    preflight::rehearse(context, local, configuration, &archived, required).await?;
    preflight::check_adoption(context, local).await?;
    // The replay may have taken hours, in which the cluster was promoted elsewhere.
    let owner = local.repository.repositories.owner().await.map_err(failed)?;
    match owner.filter(|owner| {
        !owner.control_plane.is_empty() && owner.control_plane != local.owning_control_plane()
    }) {
        None => Ok(()),
        Some(owner) => Err(Failure::refused(
            format!(
                "cluster {} was promoted in control plane {} meanwhile",
                local.cluster, owner.control_plane
            ),
            "promote it in one data center only",
        )),
    }
}

/// Checks whether the archived WAL does not continue from this data, either because the data has
/// WAL that the other data center discarded or because it ends before a gap.
fn needs_restore(local: &LocalClusterMember<'_>, control: &ControlData, reach: &WalRange) -> bool {
    let (timeline, end) = (control.newest_timeline(), control.replayed_lsn());
    let is_ancestor =
        || belongs_to_lineage(&reach.lineage, &local.member.data_dir, &local.binaries, control);
    match timeline.cmp(&reach.timeline()) {
        Less => end < reach.from || !is_ancestor(),
        Equal => end < reach.from,
        Greater => false,
    }
}

/// Brings the data directory and the repositories to the same WAL history, and returns its
/// timeline. WAL that only the member has is uploaded. Timelines from `first` on belong to this
/// data center.
async fn align_with_repository(
    backup_context: &BackupContext,
    local: &LocalClusterMember<'_>,
    control: &ControlData,
    reach: &WalRange,
    first: Timeline,
) -> Result<Timeline, Failure> {
    let (timeline, end, newest) =
        (control.newest_timeline(), control.replayed_lsn(), reach.timeline());
    // An earlier attempt has replayed everything and started this timeline.
    if timeline > newest && timeline >= first {
        return Ok(timeline);
    }
    // Any other later timeline came from a repository that is lost.
    if (timeline == newest && end > reach.to) || (timeline > newest && control.state.is_standby()) {
        // The promotion's checkpoint would remove this WAL.
        upload_wal(local, &local.node.control_plane, timeline, end).await?;
        return Ok(timeline);
    }
    if needs_restore(local, control, reach) {
        restore_newest(backup_context, local.member, &local.repository, reach).await?;
    }
    Ok(newest)
}

async fn newest_backup(repository: &OpenRepository, reach: &WalRange) -> Result<String, Failure> {
    let backups = BackupList::read(&repository.repositories, &repository.cipher)
        .await
        .map_err(failed)?
        .readable;
    match select_backup_in_ranges(
        &backups,
        std::slice::from_ref(reach),
        &RecoveryTarget::Latest,
        &repository.suspect_backups().await,
    ) {
        Ok((choice, _)) => Ok(choice.backup.id.clone()),
        Err(refusal) => Err(failed(format!(
            "{refusal}, in the other data centre. If that is lost, `hactl restore` brings back what the sites have before \
             their gap"
        ))),
    }
}

async fn restore_newest(
    backup_context: &BackupContext,
    settings: &MemberConfig,
    repository: &OpenRepository,
    reach: &WalRange,
) -> Result<(), Failure> {
    let user = OsUser::resolve(settings.run_as.as_deref()).map_err(failed)?;
    let backup = newest_backup(repository, reach).await?;
    restore_over(&settings.data_dir, &user, backup_context.backup.threads, repository, &backup)
        .await
        .map_err(failed)
}

/// Finishes a restore that an earlier attempt left incomplete. Once this control plane owns the
/// repositories, nothing else would.
async fn finish_restore(
    backup_context: &BackupContext,
    settings: &MemberConfig,
) -> Result<(), Failure> {
    let control_plane = backup_context.node.as_ref().map(|node| &node.control_plane);
    for (cluster, system) in backup_context.list_clusters(Some(settings.cluster.as_str())).await? {
        let (repositories, _) = backup_context.repositories.reachable().await.map_err(failed)?;
        let owner = repositories
            .with_prefix(&format!("{cluster}/{system}"))
            .owner()
            .await
            .map_err(failed)?;
        if owner.is_some_and(|owner| Some(&owner.control_plane) == control_plane) {
            let repository = backup_context.open(&cluster, &system).await?;
            return restore_newest(
                backup_context,
                settings,
                &repository,
                &archived_wal_range(&repository).await?,
            )
            .await;
        }
    }
    Ok(())
}

/// Refuses the promotion if another data center owns the cluster or some of its WAL is missing.
fn check_may_promote(
    local: &LocalClusterMember<'_>,
    args: &PromoteArgs,
    reach: &WalRange,
) -> Result<(), Failure> {
    let (cluster, owner) = (&local.cluster, local.owning_control_plane());
    if args.accept_data_loss {
        return Ok(());
    }
    let lost = "if that data centre is lost, use --accept-data-loss";
    if !owner.is_empty() {
        let text = format!("cluster {cluster} is led by control plane {owner}");
        let hint = format!("end it there with `hactl cluster demote`, and give its token; {lost}");
        return Err(Failure::refused(text, hint));
    }
    let Some(token) = args.token else {
        let text = format!("cluster {cluster} was demoted: its token is missing");
        let hint = format!("give --token as `hactl cluster demote` has printed it; {lost}");
        return Err(Failure::refused(text, hint));
    };
    match token.missing_wal(reach) {
        None => Ok(()),
        Some(reason) => Err(Failure::refused(reason, "wait until the sites have all of it")),
    }
}

/// Makes this control plane the owner of the repositories. From then on the other one cannot write
/// to them, and local members stop following.
async fn take_ownership(
    backup_context: &BackupContext,
    local: &LocalClusterMember<'_>,
    control_plane: &str,
    newest: Timeline,
) -> Result<(), Failure> {
    if local.owning_control_plane() != control_plane {
        local
            .repository
            .repositories
            .take_ownership(local.owner(control_plane), newest.0)
            .await
            .map_err(failed)?;
        sleep(OWNERSHIP_SETTLE_DELAY).await;
    }
    let owner = local.repository.repositories.owner().await.map_err(failed)?;
    if owner.as_ref() != Some(&local.owner(control_plane)) {
        let text =
            format!("cluster {} is promoted in another data centre at this moment", local.cluster);
        return Err(Failure::refused(text, "promote it in one of them only"));
    }
    if let Some(key) = &backup_context.key {
        // From now on, the secret of this control plane also decrypts the backups.
        let repositories = local
            .repository
            .repositories
            .claim(local.owner(control_plane))
            .await
            .map_err(failed)?;
        let secrets: Vec<_> = backup_context.secrets.iter().map(String::as_bytes).collect();
        Keys::import_printed(&repositories, key, &secrets).await.map_err(failed)?;
    }
    Ok(())
}

/// Has the control plane adopt the data, and waits for the primary.
async fn adopt(context: &mut CommandContext, cluster: &str, member: &str) -> Result<(), Failure> {
    let request = v1::AdoptClusterRequest {
        cluster: cluster.to_owned(),
        primary: member.to_owned(),
        requested_by: requested_by(),
        dry_run: true,
        alone: true,
    };
    let started = Instant::now();
    loop {
        let problems = send_adoption(context, &request).await?.problems;
        if problems.is_empty() {
            break;
        }
        if started.elapsed() > STEP_TIMEOUT {
            refuse_on_problems(&problems)?;
        }
        sleep(POLL_INTERVAL).await;
    }
    send_adoption(context, &v1::AdoptClusterRequest { dry_run: false, ..request }).await?;
    let started = Instant::now();
    while started.elapsed() < STEP_TIMEOUT {
        let status = context.client.status(cluster).await;
        if status.is_ok_and(|status| status.clusters.iter().any(|c| !c.primary.is_empty())) {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(Failure::refused(
        "the primary is not open for writes yet",
        "see `hactl status` and `hactl explain`",
    ))
}

/// Output of a demotion.
#[derive(Debug, Serialize)]
struct DemoteOutput {
    cluster: String,
    /// The token for `hactl cluster promote`, or `None` if another data center already owns the
    /// cluster.
    token: Option<String>,
}

pub(crate) async fn demote(mut context: CommandContext, args: &DemoteArgs) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.require_promptable()?;
    }
    let backup_context = args.file.read()?;
    let name = args.name.as_deref().or(context.cluster.as_deref());
    let local = LocalClusterMember::load(&backup_context, name, args.member.as_deref()).await?;
    let (cluster, control_plane) = (local.cluster.clone(), local.node.control_plane.as_str());
    // Another data center may have been promoted because this one was presumed lost. The cluster
    // here has then been removed automatically, or is about to be. An earlier attempt may also have
    // removed it.
    let deposed =
        !local.owning_control_plane().is_empty() && local.owning_control_plane() != control_plane;
    let exists = cluster_exists(&mut context, &cluster).await?;
    let request = v1::RemoveClusterRequest {
        cluster: cluster.clone(),
        force: true,
        requested_by: requested_by(),
        dry_run: true,
    };
    if exists {
        if !deposed {
            require_local_primary(&mut context, &local).await?;
        }
        refuse_on_problems(&send_removal(&mut context, &request).await?.problems)?;
    }
    if args.dry_run {
        let demoted = DemoteOutput { cluster: cluster.clone(), token: None };
        return output::value(context.format, &demoted, || {
            format!("cluster {cluster} would end here")
        });
    }
    let question = match deposed {
        true => format!(
            "Have cluster {cluster} follow control plane {}? What was written here and is not there IS GIVEN UP.",
            local.owning_control_plane()
        ),
        false => format!(
            "End cluster {cluster} here? Nobody can write to it until it is promoted in another data centre, or here again."
        ),
    };
    args.consent.ask_for_name(&question, &cluster)?;
    if exists && !deposed {
        store_configuration(&mut context, &local).await?;
    }
    if exists {
        send_removal(&mut context, &v1::RemoveClusterRequest { dry_run: false, ..request }).await?;
    }
    local.wait_until_stopped(&context).await?;
    let token = if deposed { None } else { Some(release_ownership(&local, control_plane).await?) };
    let request = v1::CreateClusterRequest {
        cluster: cluster.clone(),
        specification: String::new(),
        requested_by: requested_by(),
    };
    let call =
        |mut c: quorate_client::Connection, request| async move { c.create_cluster(request).await };
    context.client.ask(false, &request, call).await?;
    let demoted =
        DemoteOutput { cluster: cluster.clone(), token: token.map(|token| token.to_string()) };
    output::value(context.format, &demoted, || match &demoted.token {
        Some(token) => format!(
            "cluster {cluster} has ended here. Promote it in the other data centre, on the node of a member:\n\n  \
             hactl cluster promote {cluster} --token {token}\n"
        ),
        None => format!("cluster {cluster} follows control plane {}", local.owning_control_plane()),
    })
}

/// Makes sure that the other data center gets a change of the configuration that was made a moment ago.
async fn store_configuration(
    context: &mut CommandContext,
    local: &LocalClusterMember<'_>,
) -> Result<(), Failure> {
    let control_plane = &local.node.control_plane;
    if local.owning_control_plane() != control_plane {
        return Ok(());
    }
    let status = context.client.status(&local.cluster).await?;
    let epoch = Epoch(status.clusters.first().map_or(0, |cluster| cluster.epoch));
    let current = CurrentSpec::fetch(&mut context.client, &local.cluster).await.map_err(failed)?;
    let stored = current.to_stored(control_plane, local.node.clusters.get(&local.member.cluster));
    let repositories =
        local.repository.repositories.claim(local.owner(control_plane)).await.map_err(failed)?;
    let written = quorate_backup::configuration::store(
        &repositories,
        &local.repository.cipher,
        epoch,
        &stored,
    );
    written.await.map(drop).map_err(failed)
}

/// Checks whether the control plane has the cluster. Refuses if it is a standby cluster, which
/// awaits its members.
async fn cluster_exists(context: &mut CommandContext, cluster: &str) -> Result<bool, Failure> {
    let status = context.client.status("").await?;
    let mut found = status.clusters.iter().filter(|c| c.name == cluster);
    match found.next().map(v1::Cluster::phase) {
        Some(ClusterPhase::AwaitingMembers) => Err(Failure::refused(
            format!("cluster {cluster} is not led here"),
            "see `hactl status`",
        )),
        found => Ok(found.is_some()),
    }
}

/// Refuses unless the local member is the primary, because only the primary's disk has the end of
/// the WAL.
async fn require_local_primary(
    context: &mut CommandContext,
    local: &LocalClusterMember<'_>,
) -> Result<(), Failure> {
    let status = context.client.status(&local.cluster).await?;
    let primary = status.clusters.first().map(|c| c.primary.clone()).unwrap_or_default();
    if primary == local.member.name.as_str() {
        return Ok(());
    }
    match primary.as_str() {
        "" => Err(Failure::refused("the cluster has no primary now", "see `hactl status`")),
        primary => Err(Failure::refused(
            format!("the primary is {primary}"),
            "type it on the node of that member, or switch over to one of this node first",
        )),
    }
}

/// Uploads the member's WAL that the repositories lack, as their owner.
async fn upload_wal(
    local: &LocalClusterMember<'_>,
    control_plane: &str,
    timeline: Timeline,
    end: Lsn,
) -> Result<Repositories, Failure> {
    let wal = local.member.data_dir.join("pg_wal");
    let source =
        WalSource { wal, user: local.user.clone(), segment_bytes: local.control.segment_bytes };
    let repositories =
        local.repository.repositories.claim(local.owner(control_plane)).await.map_err(failed)?;
    let uploader = WalUploader::start(
        repositories.clone(),
        local.repository.cipher.clone(),
        source,
        timeline,
        end,
    );
    let mut uploader = uploader.await.map_err(failed)?;
    while uploader.archived_lsn() < end {
        uploader.upload_next(end).await.map_err(failed)?;
    }
    Ok(repositories)
}

/// Uploads the remaining WAL and releases ownership of the repositories.
async fn release_ownership(
    local: &LocalClusterMember<'_>,
    control_plane: &str,
) -> Result<DemotionToken, Failure> {
    let control = local.control().await?;
    if control.state != DbState::ShutDown {
        let text =
            format!("PostgreSQL was not shut down in order in {}", local.member.data_dir.display());
        return Err(Failure::refused(
            text,
            "create the cluster again, and adopt this data: see install.md",
        ));
    }
    let (timeline, major) = (control.newest_timeline(), local.binaries.major());
    let end = end_of_checkpoint(control.checkpoint, control.segment_bytes, major);
    if local.owning_control_plane() == control_plane {
        let repositories = upload_wal(local, control_plane, timeline, end).await?;
        repositories.release_ownership(local.owner(control_plane)).await.map_err(failed)?;
    }
    Ok(DemotionToken { timeline, end })
}

#[cfg(test)]
mod tests {
    use quorate_domain::protocol::lineage::Lineage;
    use quorate_types::{Epoch, WallMillis};

    use super::*;

    #[test]
    fn token_specifies_required_wal() {
        let token = DemotionToken::parse(" 5:0/3000148\n").unwrap();
        assert_eq!(token.to_string(), "5:0/3000148");
        for wrong in ["", "5", "x:0/1", "5:7", "5:0/1/2"] {
            assert!(DemotionToken::parse(wrong).is_err(), "{wrong}");
        }
        let lineage = Lineage::root(Epoch(2)).with(Epoch(5), Lsn(0x200_0000));
        let range_to = |to| WalRange {
            lineage: lineage.clone(),
            from: Lsn(0),
            to: Lsn(to),
            until: WallMillis(0),
            ends_at_gap: false,
        };
        assert_eq!(token.missing_wal(&range_to(0x300_0148)), None);
        assert!(token.missing_wal(&range_to(0x300_0147)).unwrap().contains("ends at 0/3000148"));
        let older = DemotionToken { timeline: Timeline(2), end: Lsn(0x200_0001) };
        assert!(older.missing_wal(&range_to(0x400_0000)).is_some());
        assert!(
            DemotionToken { timeline: Timeline(3), ..older }
                .missing_wal(&range_to(0))
                .unwrap()
                .contains("no log")
        );
    }
}
