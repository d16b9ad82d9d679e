//! Promotion and demotion: move the primary role of a cluster between data centers.
//!
//! Each data center has its own control plane, and both use the same backup repositories. The
//! repositories record which one owns the cluster: only the owner writes to them, and a promotion
//! takes ownership. A demotion stops the cluster here, archives all its WAL and releases ownership;
//! the token gives the end of that WAL. The standby cluster's data is then adopted like any other
//! data.

mod live_primary;
mod preflight;
pub mod switchover;
mod token;
mod upgrade;

use std::cmp::Ordering::{Equal, Greater, Less};
use std::path::Path;
use std::time::Duration;

use quorate_client::{Client, Connection};
use quorate_config::{Config, MemberConfig};
use quorate_pb::v1::{self, ClusterPhase};
use quorate_postgres::config::conf::STANDBY_DECODING_MAJOR;
use quorate_postgres::data_dir::adopt::end_of_checkpoint;
use quorate_postgres::data_dir::replay_plan::{ReplayFiles, ReplayLock};
use quorate_postgres::data_dir::standalone::{self, SetOverrides};
use quorate_postgres::data_dir::{slot_image, stale_subscriptions};
use quorate_postgres::process::binaries::{Binaries, data_major_version};
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::tools::controldata::{self, ControlData, DbState};
use quorate_postgres::wal::timeline_history;
use quorate_types::{Epoch, Lsn, Timeline, WallMillis};
use tokio::time::{Instant, sleep};

use self::preflight::PromotionConfig;
pub use self::token::{DemotionToken, InvalidToken};
use super::configuration::CurrentSpec;
use super::error::{Error, Refusal, failed};
use super::local_data::belongs_to_lineage;
use super::promotion::FollowerPause;
use super::recover::{RecoveryJob, RecoveryProgress, recover};
use super::replay_end::ReplayEnd;
use super::restore::{archived_wal_range, report_unreplayed};
use super::spool::{clear_member_lock_file, is_in_use};
use super::{BackupContext, ProgressReporter, Step};
use crate::base::BackupList;
use crate::repositories::OpenRepository;
use crate::restore::{self, RecoveryTarget, select_backup_in_ranges};
use crate::wal::{WalRange, WalSource, WalUploader};
use crate::{Keys, Repositories, RepositoryOwner};

/// Delay after taking ownership of the repositories, so that concurrent promotions detect each other
/// even if they are forced.
const OWNERSHIP_SETTLE_DELAY: Duration = Duration::from_secs(2);
/// Timeout for PostgreSQL to stop here, which includes flushing its buffers.
const STOP_TIMEOUT: Duration = Duration::from_secs(1800);
/// Timeout for each step that waits for the agents or the control plane.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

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
        context: &'a BackupContext,
        name: Option<&str>,
        member: Option<&str>,
    ) -> Result<Self, Error> {
        let settings = context.select_local_member(name, member)?;
        let Some(node) = &context.node else {
            return Err(failed("no node is configured on this host"));
        };
        if !settings.follow {
            return Err(Refusal::NotStandbyCluster { member: settings.name.to_string() }.into());
        }
        // `pg_control` is the last file that a restore puts in place.
        if !settings.data_dir.join("global/pg_control").exists() {
            return Err(Refusal::DataNotRestored { member: settings.name.to_string() }.into());
        }
        let user = OsUser::resolve(settings.run_as.as_deref()).map_err(failed)?;
        let major = data_major_version(&settings.data_dir);
        let binaries =
            Binaries::find(settings.bin_dir.as_deref(), major, &user).await.map_err(failed)?;
        let control =
            controldata::read(&binaries, &user, &settings.data_dir).await.map_err(failed)?;
        let cluster = settings.cluster.to_string();
        let repository = context.open(&cluster, &control.system_id.to_string()).await?;
        let owner = repository.repositories.owner().await.map_err(failed)?;
        Ok(Self { node, member: settings, cluster, user, binaries, control, repository, owner })
    }

    /// Returns the control plane that owns (alone may write to) the backup repository, or an empty
    /// string if none does.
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

    async fn control(&self) -> Result<ControlData, Error> {
        controldata::read(&self.binaries, &self.user, &self.member.data_dir).await.map_err(failed)
    }

    fn adoption_dry_run(&self, requested_by: &str) -> v1::AdoptClusterRequest {
        v1::AdoptClusterRequest {
            cluster: self.cluster.clone(),
            primary: self.member.name.to_string(),
            requested_by: requested_by.to_owned(),
            dry_run: true,
            alone: true,
            ..Default::default()
        }
    }

    /// Returns the timeline on which the cluster was last removed from this control plane.
    async fn removed_timeline(&self, client: &mut Client) -> Result<Option<Timeline>, Error> {
        let call = |mut c: Connection, request| async move { c.list_clusters(request).await };
        let removed = client.ask(true, &v1::ListClustersRequest {}, call).await?.removed;
        let last =
            removed.iter().rfind(|cluster| cluster.name == self.cluster && cluster.epoch > 0);
        let last = last.filter(|last| last.system_id == self.control.system_id.to_string());
        Ok(last.map(|last| Epoch(last.epoch).timeline()))
    }

    /// Removes the logical slots of stopped data that has replayed another data center's WAL.
    /// Before version 16, PostgreSQL does not notice that they lack catalog rows.
    fn remove_unprotected_slots(&self, context: &BackupContext) -> Result<(), Error> {
        let data = &self.member.data_dir;
        if self.binaries.major() < STANDBY_DECODING_MAJOR {
            for (name, _) in slot_image::read_logical_slots(data).map_err(failed)? {
                slot_image::remove_slot(data, &self.user, &name).map_err(failed)?;
                context.note(&format!("dropped the outdated logical replication slot {name}"))?;
            }
        }
        Ok(())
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
    async fn wait_until_stopped(&self, reporter: &impl ProgressReporter) -> Result<(), Error> {
        let data = &self.member.data_dir;
        let started = Instant::now();
        let stopped = async {
            while is_in_use(data) {
                if started.elapsed() > STOP_TIMEOUT {
                    return Err(failed(format!(
                        "timed out waiting for PostgreSQL in {} to stop",
                        data.display()
                    )));
                }
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        reporter.track(stopped, Step::StopServer).await
    }
}

/// Parameters of a promotion.
#[derive(Debug)]
pub struct PromoteOptions {
    /// The token from the demotion in the other data center.
    pub token: Option<DemotionToken>,
    /// Whether to promote although the other data center was not demoted.
    pub accept_data_loss: bool,
    /// PostgreSQL parameters of the promoted cluster, as `NAME=VALUE`.
    pub set: Vec<String>,
    /// Whether to only run the checks in [`Promotion::prepare`] and change nothing.
    pub dry_run: bool,
    /// Who requested the promotion, for the event history.
    pub requested_by: String,
}

/// A standby cluster's promotion that has passed its first checks, those that need no shutdown of
/// PostgreSQL.
pub struct Promotion<'a> {
    context: &'a BackupContext,
    options: &'a PromoteOptions,
    local: LocalClusterMember<'a>,
    configuration: PromotionConfig,
    archived_until: WallMillis,
}

impl<'a> Promotion<'a> {
    /// Checks the demotion token, the archived WAL and the configuration before a standby cluster's
    /// promotion. Unless this is a dry run, it first finishes a restore that an earlier attempt
    /// left incomplete.
    pub async fn prepare(
        client: &mut Client,
        context: &'a BackupContext,
        settings: &MemberConfig,
        options: &'a PromoteOptions,
        reporter: &impl ProgressReporter,
    ) -> Result<Self, Error> {
        let (cluster, member) = (settings.cluster.to_string(), settings.name.to_string());
        let status = client.status(&cluster).await?;
        let has_source = status.clusters.first().is_some_and(|c| {
            c.phase() == ClusterPhase::Following && switchover::shares_repositories(c)
        });
        if !has_source && status.clusters.iter().any(|c| c.phase() != ClusterPhase::AwaitingMembers)
        {
            return Err(Refusal::AlreadyPromoted { cluster }.into());
        }
        if !options.dry_run && settings.follow && restore::is_unfinished(&settings.data_dir) {
            let finished = finish_restore(context, settings);
            reporter.track(finished, Step::FinishRestore).await?;
        }
        let mut local = LocalClusterMember::load(context, Some(&cluster), Some(&member)).await?;
        if options.accept_data_loss {
            live_primary::refuse(client, context, &local, reporter).await?;
        }
        local.repository.keys.require_newest().map_err(failed)?;
        upgrade::check_version(context, &local, options).await?;
        let archived = archived_wal_range(&local.repository).await?;
        let control_plane = local.node.control_plane.clone();
        if has_source && local.owning_control_plane() == control_plane {
            // The other cluster may be promoted, and about to take the repositories over.
            if !options.accept_data_loss {
                return Err(Refusal::SwitchoverPending { cluster }.into());
            }
            local.owner = Some(local.owner(""));
        }
        check_may_promote(client, context, &local, options, &archived).await?;
        if local.owning_control_plane() != control_plane {
            upgrade::check_members(context, &local, options, &status.clusters).await?;
            // Such a member would be useless afterward. One that is down is compared when it starts.
            for member in status.clusters.iter().flat_map(|cluster| &cluster.members) {
                let found =
                    member.collation_mismatch.then(|| "collation version mismatch".to_owned());
                preflight::check_collations(context, options, &member.name, Ok(found))?;
            }
        }
        if needs_restore(&local, &local.control, &archived) {
            // Check that a usable backup exists before the other data center is deposed.
            newest_backup(&local.repository, &archived).await?;
        }
        if archived.gap_lsn().is_some() {
            context
                .note(&format!("warning: the WAL after {} is damaged or missing", archived.to))?;
        }
        let configuration = PromotionConfig::load(client, context, &local, options).await?;
        configuration.submit(client, &cluster, true).await?;
        if let Some(status) = status.clusters.first() {
            preflight::check_members(status, &member, &configuration)?;
        }
        Ok(Self { context, options, local, configuration, archived_until: archived.until })
    }

    /// Returns the time up to which all commits were archived when the promotion's checks ran.
    pub fn archived_until(&self) -> WallMillis {
        self.archived_until
    }

    /// Makes this control plane the only writer of the backup repositories, replays all WAL, and
    /// has the control plane manage the data directory as its cluster. Returns the time up to which
    /// all commits are included.
    pub async fn execute(
        self,
        client: &mut Client,
        reporter: &impl ProgressReporter,
    ) -> Result<WallMillis, Error> {
        let Self { context, options, local, mut configuration, .. } = self;
        let cluster = local.cluster.clone();
        let control_plane = local.node.control_plane.clone();
        let files = ReplayFiles::in_dir(&local.node.member_state_dir(local.member));
        let pause = FollowerPause::request(&files, ReplayLock::Promotion);
        let _pause = reporter.track(pause, Step::PauseFollower).await.map_err(failed)?;
        clear_member_lock_file(&local.user, &local.member.data_dir, &local.member.socket_dir)?;
        local.wait_until_stopped(reporter).await?;
        if local.owning_control_plane() != control_plane {
            let checked =
                run_preflight(client, context, &local, &mut configuration, options, reporter).await;
            if checked.is_err() {
                // The follower must not start with a value of --set that was just refused.
                let _ = standalone::detach(
                    &local.member.data_dir,
                    &local.user,
                    Some(&SetOverrides::default()),
                );
                context.note(
                    "The owner of the repositories is unchanged, and this member resumes replay \
                     as part of the standby cluster.",
                )?;
            }
            checked?;
        }

        let newest = archived_wal_range(&local.repository)
            .await?
            .timeline()
            .max(local.control().await?.newest_timeline());
        // The source may have been upgraded since `prepare`.
        upgrade::check_version(context, &local, options).await?;
        if let Some(token) = options.token.filter(|_| !options.accept_data_loss)
            && !token.redeem(context, &local).await?
        {
            return Err(Refusal::ConcurrentPromotion { cluster }.into());
        }
        let upgraded = upgrade::abandon_upgrade(context, &local, &control_plane).await?;
        let newest = upgraded.map_or(newest, |upgraded| upgraded.max(newest));
        take_ownership(context, &local, &control_plane, newest).await?;
        // The other data center may have written more WAL until it was deposed.
        let (control, archived) =
            (local.control().await?, archived_wal_range(&local.repository).await?);
        // A repository may have failed since `prepare`.
        if let Some(token) = options.token.filter(|_| !options.accept_data_loss) {
            token.check(&archived)?;
        }
        // An earlier attempt may have completed the recovery already.
        if control.state != DbState::ShutDown || control.timeline <= archived.timeline() {
            let first =
                Timeline(local.repository.repositories.first_timeline().await.map_err(failed)?);
            let aligned = align_with_repository(context, &local, &control, &archived, first);
            let newest = reporter.track(aligned, Step::AlignWithRepository).await?;
            configuration.install(&local)?;
            let program = std::env::current_exe()?;
            let job =
                RecoveryJob { cut: archived.gap_lsn(), ..local.recovery_job(newest, &program) };
            let (wal, next) = (local.member.data_dir.join("pg_wal"), Timeline(newest.0 + 1));
            match timeline_history::fill_history_gaps(&wal, newest, first.max(next), &local.user) {
                // An earlier attempt has used this timeline ID, so PostgreSQL takes the next one.
                Ok(_) | Err(timeline_history::Error::TimelineInUse { .. }) => {}
                Err(error) => return Err(failed(error)),
            }
            let replay = RecoveryProgress::default();
            let replayed = recover(&job, &local.repository, &replay);
            reporter.track(replayed, Step::ReplayToEnd(&replay)).await.map_err(failed)?;
            // The preflight has replayed up to a token.
            if options.token.is_none() && newest == archived.timeline() {
                report_unreplayed(
                    context,
                    &job,
                    &local.repository,
                    ReplayEnd::Promotion,
                    &archived,
                )
                .await?;
            }
        } else {
            configuration.install(&local)?;
        }
        // Only a demotion token proves that no commit is lost.
        let marked = match options.token {
            Some(_) => stale_subscriptions::unmark(&local.member.data_dir, &local.user),
            None => stale_subscriptions::mark(&local.member.data_dir, &local.user),
        };
        marked.map_err(failed)?;
        if local.removed_timeline(client).await? < Some(archived.timeline()) {
            local.remove_unprotected_slots(context)?;
        }
        configuration.submit(client, &cluster, false).await?;
        adopt(client, &local, &options.requested_by).await?;
        Ok(archived.until)
    }
}

/// Verifies that the standby cluster's promotion can complete, before it takes write access to the
/// backup repositories from their previous owner.
async fn run_preflight(
    client: &mut Client,
    context: &BackupContext,
    local: &LocalClusterMember<'_>,
    configuration: &mut PromotionConfig,
    options: &PromoteOptions,
    reporter: &impl ProgressReporter,
) -> Result<(), Error> {
    let (control, archived) =
        (local.control().await?, archived_wal_range(&local.repository).await?);
    // A primary's own timeline that the repository does not know was never this cluster's.
    let is_forked = control.newest_timeline() > archived.timeline() && !control.state.is_standby();
    if is_forked || needs_restore(local, &control, &archived) {
        let restored = restore_newest(context, local.member, &local.repository, &archived);
        reporter.track(restored, Step::RestoreNewestBackup).await?;
    }
    configuration.install(local)?;
    configuration.check_file_values(context)?;
    if options.token.is_none() {
        configuration.check_for_lost_commits()?;
    }
    configuration.submit(client, &local.cluster, true).await?;
    let required = options.token.map_or(Lsn(0), |token| token.end);
    let found = preflight::rehearse(local, configuration, &archived, required, reporter).await?;
    preflight::check_collations(context, options, local.member.name.as_str(), found)?;
    if options.accept_data_loss {
        // The other data center may have returned during the replay.
        live_primary::refuse(client, context, local, reporter).await?;
    }
    let (repositories, own) =
        (&local.repository.repositories, local.owner(&local.node.control_plane));
    if repositories.owner().await.map_err(failed)?.as_ref() == Some(&own)
        && switchover::is_following(client, &local.cluster).await?
    {
        // Without its source, a demoted owner would look like an interrupted promotion.
        repositories.release_ownership(own).await.map_err(failed)?;
    }
    switchover::detach(client, &local.cluster).await?;
    preflight::check_adoption(client, local, &options.requested_by).await?;
    // The replay may have taken hours, in which the cluster was promoted elsewhere.
    let owner = local.repository.repositories.owner().await.map_err(failed)?;
    match owner.filter(|owner| {
        !owner.control_plane.is_empty() && owner.control_plane != local.owning_control_plane()
    }) {
        None => Ok(()),
        Some(owner) => {
            let (cluster, owner) = (local.cluster.clone(), owner.control_plane);
            Err(Refusal::PromotedElsewhere { cluster, owner }.into())
        }
    }
}

/// Checks whether the data directory must be restored because the archived WAL does not continue
/// from it: it has WAL that the other data center discarded, or it ends before a gap in the
/// archive.
fn needs_restore(
    local: &LocalClusterMember<'_>,
    control: &ControlData,
    archived: &WalRange,
) -> bool {
    let (timeline, end) = (control.newest_timeline(), control.replayed_lsn());
    let is_ancestor =
        || belongs_to_lineage(&archived.lineage, &local.member.data_dir, &local.binaries, control);
    match timeline.cmp(&archived.timeline()) {
        Less => end < archived.from || !is_ancestor(),
        Equal => end < archived.from,
        Greater => false,
    }
}

/// Brings the data directory and the repositories to the same WAL history, and returns its
/// timeline. WAL that only the member has is uploaded. Timelines from `first` on belong to this
/// data center.
async fn align_with_repository(
    context: &BackupContext,
    local: &LocalClusterMember<'_>,
    control: &ControlData,
    archived: &WalRange,
    first: Timeline,
) -> Result<Timeline, Error> {
    let (timeline, end, newest) =
        (control.newest_timeline(), control.replayed_lsn(), archived.timeline());
    // An earlier attempt has replayed everything and started this timeline.
    if timeline > newest && timeline >= first {
        return Ok(timeline);
    }
    // Any other later timeline came from a repository that is lost.
    if (timeline == newest && end > archived.to)
        || (timeline > newest && control.state.is_standby())
    {
        // The promotion's checkpoint would remove this WAL.
        upload_wal(local, &local.node.control_plane, timeline, end).await?;
        return Ok(timeline);
    }
    if needs_restore(local, control, archived) {
        restore_newest(context, local.member, &local.repository, archived).await?;
    }
    Ok(newest)
}

async fn newest_backup(repository: &OpenRepository, archived: &WalRange) -> Result<String, Error> {
    let backups = BackupList::read(&repository.repositories, &repository.cipher)
        .await
        .map_err(failed)?
        .readable;
    match select_backup_in_ranges(
        &backups,
        std::slice::from_ref(archived),
        &RecoveryTarget::Latest,
        &repository.suspect_backups().await,
    ) {
        Ok((choice, _)) => Ok(choice.backup.id.clone()),
        Err(refusal) => Err(failed(format!(
            "{refusal} in the other data center. If that data center is lost, `hactl restore` \
             restores the data up to the gap in the archived WAL"
        ))),
    }
}

async fn restore_newest(
    context: &BackupContext,
    settings: &MemberConfig,
    repository: &OpenRepository,
    archived: &WalRange,
) -> Result<(), Error> {
    let user = OsUser::resolve(settings.run_as.as_deref()).map_err(failed)?;
    let job = restore::RestoreJob {
        data: settings.data_dir.clone(),
        backup: newest_backup(repository, archived).await?,
        other_data_dirs: context.node.iter().flat_map(|node| node.member_data_dirs()).collect(),
        threads: context.backup.threads,
        ..restore::RestoreJob::default()
    };
    restore::restore_member(job, &user, true, &repository.repositories, &repository.cipher)
        .await
        .map_err(failed)
}

/// Finishes restoring the member's data directory if an earlier promotion attempt left that
/// incomplete. Once this control plane has taken over the backup repositories, nothing else would
/// finish it.
async fn finish_restore(context: &BackupContext, settings: &MemberConfig) -> Result<(), Error> {
    let control_plane = context.node.as_ref().map(|node| &node.control_plane);
    for (cluster, system) in context.list_current_clusters(Some(settings.cluster.as_str())).await? {
        let (repositories, _) = context.repositories.reachable().await.map_err(failed)?;
        let owner = repositories
            .with_prefix(&format!("{cluster}/{system}"))
            .owner()
            .await
            .map_err(failed)?;
        if owner.is_some_and(|owner| Some(&owner.control_plane) == control_plane) {
            let repository = context.open(&cluster, &system).await?;
            return restore_newest(
                context,
                settings,
                &repository,
                &archived_wal_range(&repository).await?,
            )
            .await;
        }
    }
    Ok(())
}

/// Refuses the promotion if another data center still holds the cluster's primary role, according
/// to the backup repositories, or if some of the cluster's WAL is missing.
async fn check_may_promote(
    client: &mut Client,
    context: &BackupContext,
    local: &LocalClusterMember<'_>,
    options: &PromoteOptions,
    archived: &WalRange,
) -> Result<(), Error> {
    let (cluster, owner) = (local.cluster.clone(), local.owning_control_plane());
    if options.accept_data_loss {
        return Ok(());
    }
    if !owner.is_empty() && owner != local.node.control_plane {
        return Err(Refusal::NotDemoted { cluster, owner: owner.to_owned() }.into());
    }
    let Some(token) = options.token else {
        return Err(Refusal::TokenMissing { cluster }.into());
    };
    // A token's winner may continue an interrupted promotion, unless it has run the cluster since.
    if let Some(last) = local.removed_timeline(client).await?.filter(|last| *last > token.timeline)
    {
        return Err(Refusal::TokenOutdated(last).into());
    }
    token.check(archived)?;
    token.arbiters(context, local).await.map(drop)
}

/// Makes this control plane the owner of the repositories. From then on the other one cannot write
/// to them, and local members stop following.
async fn take_ownership(
    context: &BackupContext,
    local: &LocalClusterMember<'_>,
    control_plane: &str,
    newest: Timeline,
) -> Result<(), Error> {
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
        return Err(Refusal::ConcurrentPromotion { cluster: local.cluster.clone() }.into());
    }
    if let Some(key) = &context.key {
        // From now on, the secret of this control plane also decrypts the backups.
        let repositories = local
            .repository
            .repositories
            .claim(local.owner(control_plane))
            .await
            .map_err(failed)?;
        let secrets: Vec<_> = context.secrets.iter().map(String::as_bytes).collect();
        Keys::import_printed(&repositories, key, &secrets).await.map_err(failed)?;
    }
    Ok(())
}

/// Has the control plane start managing the promoted member's data directory, and waits until the
/// cluster has a primary.
async fn adopt(
    client: &mut Client,
    local: &LocalClusterMember<'_>,
    requested_by: &str,
) -> Result<(), Error> {
    let (cluster, request) = (&local.cluster, local.adoption_dry_run(requested_by));
    let timeline = local.control().await?.newest_timeline();
    let started = Instant::now();
    loop {
        let response = client.adopt_cluster(&request).await?;
        // A leader of an earlier release would adopt from its last report, which can still describe
        // what an interrupted promotion left.
        if response.problems.is_empty() && Epoch(response.timeline) == timeline.epoch() {
            break;
        }
        if started.elapsed() > STEP_TIMEOUT {
            require_no_problems(response.problems)?;
            return Err(failed(format!(
                "member {} has not reported its data on timeline {timeline}; see `hactl explain`, \
                 and run the command again",
                local.member.name
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
    let request = v1::AdoptClusterRequest { dry_run: false, ..request };
    client.clone().with_limit(STEP_TIMEOUT).adopt_cluster(&request).await?;
    let started = Instant::now();
    while started.elapsed() < STEP_TIMEOUT {
        let status = client.status(cluster).await;
        if status.is_ok_and(|status| status.clusters.iter().any(|c| !c.primary.is_empty())) {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(Refusal::PrimaryNotOpen.into())
}

fn require_no_problems(problems: Vec<v1::Check>) -> Result<(), Error> {
    if problems.is_empty() { Ok(()) } else { Err(Error::ChecksFailed(problems)) }
}

/// A demotion that has passed its checks and has changed nothing yet.
pub struct Demotion<'a> {
    local: LocalClusterMember<'a>,
    /// Whether another data center has already been promoted and has taken over the cluster's
    /// backup repositories.
    deposed: bool,
    /// Whether the cluster to demote still exists in the local control plane.
    exists: bool,
    /// The request that removes the cluster from the control plane, with its dry-run flag set.
    request: v1::RemoveClusterRequest,
}

impl<'a> Demotion<'a> {
    /// Checks that the cluster can be demoted from this node.
    pub async fn prepare(
        client: &mut Client,
        context: &'a BackupContext,
        cluster: Option<&str>,
        member: Option<&str>,
        requested_by: String,
    ) -> Result<Self, Error> {
        let local = LocalClusterMember::load(context, cluster, member).await?;
        let (cluster, control_plane) = (local.cluster.clone(), local.node.control_plane.as_str());
        // Another data center may have been promoted because this one was presumed lost. The
        // cluster here has then been removed automatically, or is about to be. An earlier attempt
        // may also have removed it.
        let deposed = !local.owning_control_plane().is_empty()
            && local.owning_control_plane() != control_plane;
        let found = find_promoted(client, &local).await?;
        let exists = found.is_some();
        // A repository that has missed this cluster's promotion would not get its last WAL.
        if exists && local.owning_control_plane().is_empty() {
            return Err(Refusal::NotArchiving { control_plane: control_plane.to_owned() }.into());
        }
        if deposed && let Some(own) = context.members().find(|m| m.cluster == cluster) {
            let timeline = local.control.newest_timeline().0.into();
            // The opened repositories omit the unreachable ones.
            let all = context
                .repositories
                .with_prefix(local.repository.repositories.prefix())
                .skip_unreachable();
            let confirmed = all.has_later_owner(&own, timeline, None);
            if !confirmed.await.map_err(failed)? {
                return Err(
                    Refusal::NotArchiving { control_plane: control_plane.to_owned() }.into()
                );
            }
        }
        let request = v1::RemoveClusterRequest {
            cluster: cluster.clone(),
            // This site may be promoted again while the prompt is open.
            expect_epoch: found.as_ref().map_or(0, |found| found.epoch),
            expect_system_id: found.map(|found| found.system_id),
            force: true,
            requested_by,
            dry_run: true,
        };
        if exists {
            match deposed {
                true => require_no_switchover(client, &local).await?,
                false => require_local_primary(client, &local).await?,
            }
            require_no_problems(client.remove_cluster(&request).await?.problems)?;
        }
        Ok(Self { local, deposed, exists, request })
    }

    pub fn cluster(&self) -> &str {
        &self.local.cluster
    }

    /// Returns the other control plane that has already taken over the cluster's backup
    /// repositories by a promotion, if there is one.
    pub fn deposed_by(&self) -> Option<&str> {
        self.deposed.then(|| self.local.owning_control_plane())
    }

    /// Stops the cluster and recreates it as a standby cluster. Returns the token (the end of its
    /// WAL) for promoting the other data center, or `None` if that one has already taken over.
    pub async fn execute(
        self,
        client: &mut Client,
        reporter: &impl ProgressReporter,
    ) -> Result<Option<DemotionToken>, Error> {
        let Self { local, deposed, exists, request } = self;
        let control_plane = local.node.control_plane.as_str();
        let requested_by = request.requested_by.clone();
        if exists && !deposed {
            // The prompt can take long.
            require_local_primary(client, &local).await?;
            prepare_repositories(client, &local).await?;
        }
        if exists {
            client.remove_cluster(&v1::RemoveClusterRequest { dry_run: false, ..request }).await?;
        }
        local.wait_until_stopped(reporter).await?;
        let token = if deposed {
            None
        } else {
            Some(release_ownership(client, &local, control_plane).await?)
        };
        let request = v1::CreateClusterRequest {
            cluster: local.cluster.clone(),
            specification: String::new(),
            requested_by,
        };
        let call = |mut c: Connection, request| async move { c.create_cluster(request).await };
        client.ask(false, &request, call).await?;
        Ok(token)
    }
}

/// Stores the cluster configuration in the repositories before a demotion, so that the other data
/// center gets even the latest change. Also names the token's arbiter, while a failure does no harm.
async fn prepare_repositories(
    client: &mut Client,
    local: &LocalClusterMember<'_>,
) -> Result<(), Error> {
    let control_plane = &local.node.control_plane;
    let status = client.status(&local.cluster).await?;
    let epoch = Epoch(status.clusters.first().map_or(0, |cluster| cluster.epoch));
    let current = CurrentSpec::fetch(client, &local.cluster).await.map_err(failed)?;
    let stored = current.to_stored(control_plane, local.node.clusters.get(&local.member.cluster));
    let repositories =
        local.repository.repositories.claim(local.owner(control_plane)).await.map_err(failed)?;
    let written = crate::repositories::configuration::store(
        &repositories,
        &local.repository.cipher,
        epoch,
        &stored,
    );
    written.await.map_err(failed)?;
    token::name_arbiter(local, epoch.timeline()).await?;
    match local.repository.repositories.arbiters(epoch.timeline(), 1).await.map_err(failed)? {
        Some(_) => Ok(()),
        None => Err(Refusal::ArbiterLost.into()),
    }
}

/// Returns the cluster if the control plane has it. Refuses if it is a standby cluster, which
/// awaits its members, or if the member has other data.
async fn find_promoted(
    client: &mut Client,
    local: &LocalClusterMember<'_>,
) -> Result<Option<v1::Cluster>, Error> {
    let (status, cluster) = (client.status("").await?, &local.cluster);
    let found = status.clusters.iter().find(|c| c.name == *cluster);
    match found.map(v1::Cluster::phase) {
        Some(ClusterPhase::AwaitingMembers | ClusterPhase::Following) => {
            Err(Refusal::NotPromoted { cluster: cluster.to_owned() }.into())
        }
        _ if found.is_some_and(|c| c.system_id != local.control.system_id.to_string()) => {
            let why = "it has another system identifier".to_owned();
            Err(Refusal::FormerVersion { member: local.member.name.to_string(), why }.into())
        }
        _ => Ok(found.cloned()),
    }
}

/// Refuses while the repositories still belong to the cluster that a switchover has demoted. The
/// cluster here then only seems deposed, and has commits that are not archived.
async fn require_no_switchover(
    client: &mut Client,
    local: &LocalClusterMember<'_>,
) -> Result<(), Error> {
    let status = client.status(&local.cluster).await?;
    let Some(cluster) = status.clusters.first() else { return Ok(()) };
    let control_plane = local.node.control_plane.clone();
    let promoted_from = switchover::promoted_from(cluster);
    match switchover::ownership(&local.repository.repositories, &control_plane, promoted_from)
        .await
        .map_err(failed)?
    {
        switchover::Ownership::Other => Ok(()),
        _ => Err(Refusal::NotArchiving { control_plane }.into()),
    }
}

/// Refuses unless the local member is the primary, because only the primary's disk has the end of
/// the WAL.
async fn require_local_primary(
    client: &mut Client,
    local: &LocalClusterMember<'_>,
) -> Result<(), Error> {
    let status = client.status(&local.cluster).await?;
    let primary = status.clusters.first().map(|c| c.primary.clone()).unwrap_or_default();
    if primary == local.member.name.as_str() {
        return Ok(());
    }
    match primary.as_str() {
        "" => Err(Refusal::NoPrimary.into()),
        primary => Err(Refusal::PrimaryElsewhere { primary: primary.to_owned() }.into()),
    }
}

/// Uploads the member's WAL that the backup repositories lack. It writes as `control_plane`, which
/// must own them.
async fn upload_wal(
    local: &LocalClusterMember<'_>,
    control_plane: &str,
    timeline: Timeline,
    end: Lsn,
) -> Result<Repositories, Error> {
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

/// Uploads the demoted cluster's remaining WAL, and releases the backup repositories so that
/// another control plane can become their writer.
async fn release_ownership(
    client: &mut Client,
    local: &LocalClusterMember<'_>,
    control_plane: &str,
) -> Result<DemotionToken, Error> {
    let control = local.control().await?;
    if control.state != DbState::ShutDown {
        return Err(Refusal::UncleanShutdown { dir: local.member.data_dir.clone() }.into());
    }
    let (timeline, major) = (control.newest_timeline(), local.binaries.major());
    // An earlier primary may have shut down cleanly too, and lacks the commits since.
    if local.removed_timeline(client).await? != Some(timeline) {
        return Err(Refusal::NotLastPrimary { member: local.member.name.to_string() }.into());
    }
    let end = end_of_checkpoint(control.checkpoint, control.segment_bytes, major);
    let token = DemotionToken { timeline, end };
    if local.owning_control_plane() == control_plane {
        token::name_arbiter(local, timeline).await?;
        let repositories = upload_wal(local, control_plane, timeline, end).await?;
        repositories.release_ownership(local.owner(control_plane)).await.map_err(failed)?;
    } else if token.check(&archived_wal_range(&local.repository).await?).is_err() {
        // An earlier demotion has released these repositories, and not an earlier attempt.
        return Err(Refusal::NotArchiving { control_plane: control_plane.to_owned() }.into());
    }
    Ok(token)
}
