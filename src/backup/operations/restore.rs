//! Point-in-time recovery (PITR) into a data directory on this machine.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_client::Client;
use quorate_postgres::auth::credentials::SUPERUSER;
use quorate_postgres::data_dir::external_dirs;
use quorate_postgres::data_dir::restore_swap::ExternalDirs;
use quorate_postgres::data_dir::stale_subscriptions;
use quorate_postgres::data_dir::standalone::{self, SetOverrides};
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::scratch_space::ScratchSpace;
use quorate_postgres::tools::controldata;
use quorate_postgres::wal::timeline_history;
use quorate_types::lock::MutexExt as _;
use quorate_types::{Lsn, SystemId, Timeline, WallMillis, shell};
use serde::Serialize;

use super::conversion::Conversion;
use super::error::{Error, Refusal, failed};
use super::invalid_databases::InvalidDatabase;
use super::paused::PausedRestore;
use super::recover::{
    Error as RecoveryError, RecoveryJob, RecoveryProgress, recover, recover_and_pause,
    recover_and_truncate,
};
use super::replay_end::{ReplayEnd, find_unreplayed};
use super::source::refuse_time_near_damaged_upgrade;
use super::{BackupContext, ProgressReporter, Step};
use crate::base::Progress;
use crate::member::node_config;
use crate::operations::configuration;
use crate::repositories::OpenRepository;
use crate::restore::{self, Catalog, RecoveryTarget, RestorePlan};
use crate::scheduler;
use crate::wal::drops::EarlyStop;
use crate::wal::{self, DamageStop, WalRange};

/// Timeout for requests to the control plane during a restore, which also works without it.
const CONTROL_PLANE_TIMEOUT: Duration = Duration::from_secs(10);

const NO_WAL: &str = "the repositories have no WAL for the requested timeline";
/// Number of timeline IDs that a restored server skips if the repository cannot say which one is
/// free.
const TIMELINES_SKIPPED: u32 = 8;

/// The backup to restore, and how to replay its WAL.
#[derive(Debug)]
pub struct RestoreOptions {
    pub target: RecoveryTarget,
    /// Whether to stop just after the target instead of just before it.
    pub inclusive: bool,
    /// The timeline to follow. Default: the newest.
    pub timeline: Option<Timeline>,
    /// The base backup to start from. Default: the nearest good one.
    pub backup: Option<String>,
    /// Parent directory for tablespaces. Default: their original locations.
    pub tablespaces: Option<PathBuf>,
    pub bin_dir: Option<PathBuf>,
    /// PostgreSQL parameters for the replay: see [`parse_settings`].
    pub settings: SetOverrides,
}

/// Parses `NAME=VALUE` arguments into PostgreSQL parameters.
pub fn parse_settings(arguments: &[String]) -> Result<SetOverrides, Error> {
    SetOverrides::parse(arguments).map_err(|error| Error::InvalidInput(error.to_string()))
}

/// Shell commands that an operator can use with the restored PostgreSQL server.
#[derive(Debug, Serialize)]
pub struct ServerCommands {
    pub start_command: String,
    pub connect_command: String,
    pub stop_command: String,
}

impl ServerCommands {
    fn new(to: &RestoreDestination, binaries: &Binaries) -> Self {
        let word = |text: &str| {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
            if text.chars().all(is_plain) { text.to_owned() } else { shell::quote(text) }
        };
        let path = |path: &Path| word(&path.to_string_lossy());
        let as_user = match to.user.needs_switch() {
            true => format!("runuser -u {} -- ", word(to.user.name())),
            false => String::new(),
        };
        let [pg_ctl, psql] = ["pg_ctl", "psql"].map(|name| path(&binaries.program(name)));
        let (data, log) = (path(&to.data), path(&to.data.join("restored.log")));
        let socket_dir =
            to.settings.get("unix_socket_directories").and_then(|all| all.split(',').next());
        let host = socket_dir.map_or_else(|| data.clone(), |dir| path(&to.data.join(dir.trim())));
        let port = word(to.settings.get("port").unwrap_or(standalone::PORT));
        Self {
            start_command: format!("{as_user}{pg_ctl} start -D {data} -l {log}"),
            connect_command: format!("{psql} -h {host} -p {port} -U {SUPERUSER}"),
            stop_command: format!("{as_user}{pg_ctl} stop -D {data}"),
        }
    }
}

/// The state in which a restore leaves the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RestoreEndState {
    /// A standalone primary on a new timeline.
    Promoted,
    /// A standalone standby whose WAL ends at the target.
    Paused,
    /// The restored data directory is for a cluster member: its WAL ends at the recovery target,
    /// and the cluster promotes it.
    Member,
}

/// The destination of a restore and the state in which it is left.
#[derive(Clone)]
pub(super) struct RestoreDestination {
    pub(super) data: PathBuf,
    /// New locations of `pg_wal` and tablespaces, if they differ from the original ones.
    pub(super) external_dirs: ExternalDirs,
    pub(super) user: OsUser,
    pub(super) bin_dir: Option<PathBuf>,
    pub(super) end_state: RestoreEndState,
    pub(super) settings: SetOverrides,
    /// A system identifier other than the backup's whose data may be overwritten.
    pub(super) replaces: Option<SystemId>,
}

/// A directory that is restored as a standalone server.
#[derive(Debug)]
pub struct StandaloneDestination {
    data: PathBuf,
    run_as: Option<String>,
    end_state: RestoreEndState,
}

/// The result of a restore as a standalone server.
#[derive(Debug)]
pub struct StandaloneOutcome {
    pub commands: ServerCommands,
    /// Whether the restore is known to lack a database, commits before its target, or the latest ones.
    pub incomplete: bool,
}

impl StandaloneDestination {
    /// Creates the destination of a standalone restore, and refuses a member's data directory. With
    /// `pause`, the server stays in recovery.
    pub fn new(
        context: &BackupContext,
        data: PathBuf,
        run_as: Option<String>,
        pause: bool,
    ) -> Result<Self, Error> {
        if let Some(member) = context.member_with_data_dir(&data) {
            return Err(Refusal::MemberDataDir { dir: data, member }.into());
        }
        let node_user = context.node.as_ref().and_then(|node| node.members.first()?.run_as.clone());
        let end_state = if pause { RestoreEndState::Paused } else { RestoreEndState::Promoted };
        Ok(Self { data, run_as: run_as.or(node_user), end_state })
    }

    /// Restores the files and replays WAL to the target.
    pub async fn restore(
        self,
        options: &RestoreOptions,
        context: &BackupContext,
        cluster: &str,
        repository: &OpenRepository,
        selection: &RestoreSelection,
        reporter: &impl ProgressReporter,
    ) -> Result<StandaloneOutcome, Error> {
        let user = OsUser::resolve(self.run_as.as_deref()).map_err(failed)?;
        let bin_dir = match &options.bin_dir {
            Some(dir) => Some(dir.clone()),
            None => selection.member_bin_dir(context, cluster, &user).await,
        };
        let to = RestoreDestination {
            data: self.data,
            external_dirs: ExternalDirs::default(),
            user,
            bin_dir,
            end_state: self.end_state,
            replaces: None,
            settings: options.settings.clone(),
        };
        let restoring =
            Box::pin(restore_and_replay(options, context, repository, selection, &to, reporter));
        // On a node, the directory may share its disk with a member.
        let RestoreOutcome { binaries, incomplete } = match context.node {
            Some(_) => ScratchSpace::urgent(&to.data).guard(restoring).await.map_err(failed)??,
            None => restoring.await?,
        };
        let external = external_dirs::find_all(&to.data);
        for one in external.map_err(failed)?.iter().filter(|one| one.tablespace.is_some()) {
            let dir = external_dirs::original_dir(&one.dir);
            context.note(&format!(
                "the data has a tablespace in {}. Before you turn it into a cluster, run on the \
                 other members' nodes: install -d -m 700 -o {} {}",
                one.dir.display(),
                to.user.name(),
                shell::quote(&dir.to_string_lossy())
            ))?;
        }
        Ok(StandaloneOutcome { commands: ServerCommands::new(&to, &binaries), incomplete })
    }
}

/// Returns the WAL range covered by the newest archived timeline.
pub(super) async fn archived_wal_range(repository: &OpenRepository) -> Result<WalRange, Error> {
    repository.latest_wal_range().await.map_err(failed)?.ok_or_else(|| failed(NO_WAL))
}

/// The base backup and the WAL selected to reach a recovery target.
pub struct RestoreSelection {
    pub plan: RestorePlan,
    pub catalog: Catalog,
    /// Set if the backup is of the major version before an upgrade, and the target after it.
    pub conversion: Option<Conversion>,
}

impl RestoreSelection {
    /// Chooses the base backup and the WAL for a restore. `cluster_id` is the cluster's name and
    /// system identifier.
    pub async fn resolve(
        options: &RestoreOptions,
        context: &BackupContext,
        cluster_id: (&str, &str),
        repository: &OpenRepository,
    ) -> Result<Self, Error> {
        // An outdated key must not pass off older data as the latest.
        if options.target == RecoveryTarget::Latest {
            repository.keys.require_newest().map_err(failed)?;
        }
        let (target, timeline) = (options.target.clone(), options.timeline);
        let chain = context.upgrades(repository).await?;
        let why_former = chain.why_former(cluster_id.1);
        if let (Some(node), None, None) = (&context.node, timeline, &why_former)
            && let Some(member) =
                node.members.iter().find(|member| member.cluster.as_str() == cluster_id.0)
        {
            scheduler::archive_target(&node.backup_status_path(member), repository, &target).await;
        }
        let mut catalog = context.catalog(repository, cluster_id.0, timeline).await?;
        // The end of the WAL may be in a repository that does not respond.
        let has_all = repository.repositories.health().len() == context.backup.repositories.len();
        // Only the cluster knows that nothing was committed since its last upload.
        if catalog.is_after_end(&target)
            && has_all
            && timeline.is_none()
            && let Some(until) = archived_until(context, cluster_id).await
        {
            // Read again, to include what was uploaded before the cluster answered.
            catalog = context.catalog(repository, cluster_id.0, None).await?;
            catalog.extend_until(until);
        }
        let conversion = Conversion::find(context, repository, &mut catalog).await?;
        let plan = catalog.plan(&target, options.backup.as_deref()).map_err(|error| {
            let is_after_end = match target {
                RecoveryTarget::Lsn(lsn) => catalog.wal_end().is_some_and(|(_, end)| lsn > end),
                _ => catalog.is_after_end(&target),
            };
            let may_be_idle = is_after_end && timeline.is_none() && why_former.is_none();
            let mut reason = match (&why_former, chain.origin(cluster_id.1)) {
                (Some(why), _) => format!(
                    "{error}. The data of system identifier {} is not current: {why}",
                    cluster_id.1
                ),
                (None, Some(upgrade)) if !is_after_end && conversion.is_none() => format!(
                    "{error}. Times from the {upgrade} to the end of the next base backup cannot \
                     be restored without its package and the old version's backup and WAL. For the last state before the upgrade, add --system-id {}",
                    upgrade.old_system
                ),
                _ => error.to_string(),
            };
            let earlier = chain.abandoned(cluster_id.1).filter(|u| Some(u.at) <= target.millis());
            if let Some(upgrade) = earlier.max_by_key(|upgrade| upgrade.at) {
                reason.push_str(&format!(
                    ". The {upgrade} was reverted. To restore the discarded data, restore into a \
                     directory with --system-id {}",
                    upgrade.new_system
                ));
            }
            Refusal::UnreachableTarget { reason, may_be_idle }
        })?;
        refuse_time_near_damaged_upgrade(repository, &catalog, &plan.backup, &target).await?;
        plan.notes.iter().try_for_each(|note| context.note(note))?;
        if let Some(why) = why_former {
            let major = plan.backup.version / 10_000;
            context.note(&format!("this restores data of PostgreSQL {major}; {why}"))?;
        } else if let (RecoveryTarget::Name(_), Some(upgrade)) =
            (&target, chain.origin(cluster_id.1))
        {
            context.note(&format!(
                "for a restore point from before the {upgrade}, add --system-id {}",
                upgrade.old_system
            ))?;
        }
        let conversion = conversion.filter(|_| !catalog.backups.readable.contains(&plan.backup));
        Ok(Self { plan, catalog, conversion })
    }

    /// Returns the `bin_dir` of this node's member of `cluster`, or of another member. It is not
    /// used if only the standard directories have the major versions that this restore needs.
    async fn member_bin_dir(
        &self,
        context: &BackupContext,
        cluster: &str,
        user: &OsUser,
    ) -> Option<PathBuf> {
        let members = context.node.iter().flat_map(|node| &node.members);
        let dir =
            members.min_by_key(|member| member.cluster.as_str() != cluster)?.bin_dir.clone()?;
        let converted = self.conversion.as_ref().map(|conversion| conversion.upgrade.from);
        for major in converted.into_iter().chain([self.plan.backup.version / 10_000]) {
            if Binaries::find(Some(&dir), Some(major), user).await.is_err()
                && Binaries::find(None, Some(major), user).await.is_ok()
            {
                return None;
            }
        }
        Some(dir)
    }

    /// Explains why the files were not restored, and names a backup that does not need the damaged
    /// object.
    async fn explain_failure(
        &self,
        repository: &OpenRepository,
        target: &RecoveryTarget,
        error: &restore::Error,
    ) -> Error {
        let object = match error {
            restore::Error::Repository(crate::Error::Damaged { name, .. }) => name.clone(),
            restore::Error::UnknownBackup(backup) => format!("backup/{backup}"),
            _ => return failed(error),
        };
        let advice =
            self.catalog.hint_for_damaged_object(repository, target, &self.plan, &object).await;
        failed(format!("{error}. {advice}"))
    }
}

/// Returns the time up to which all WAL is archived, according to the cluster status seen from this
/// node.
async fn archived_until(
    context: &BackupContext,
    (cluster, system): (&str, &str),
) -> Option<WallMillis> {
    let endpoints = node_config::endpoints(context.node.as_ref()?);
    let status = Client::new(&endpoints, CONTROL_PLANE_TIMEOUT).ok()?.status(cluster).await.ok()?;
    let cluster = status.clusters.iter().find(|cluster| cluster.system_id == system)?;
    cluster.backups.as_ref()?.until_unix_ms.map(WallMillis)
}

/// Makes the restored server choose a timeline ID that is not in the backup repositories, and that
/// the cluster now writing to them will not reach soon. A cluster created from the restored server
/// can then keep using those repositories.
async fn skip_used_timelines(
    recovery: &RecoveryJob<'_>,
    repository: &OpenRepository,
) -> Result<(), Error> {
    let newest = wal::timelines(&repository.repositories).await.map_err(failed)?.pop_last();
    let newest = newest.unwrap_or(recovery.timeline).0;
    let next =
        repository.repositories.free_timeline(newest).await.unwrap_or(newest + TIMELINES_SKIPPED);
    let (wal, next) = (recovery.data.join("pg_wal"), Timeline(next));
    let fill = || timeline_history::fill_history_gaps(&wal, recovery.timeline, next, recovery.user);
    recovery.user.run_as(fill)?.map(drop).map_err(failed)
}

/// Whether the destination is a paused restore that can replay on to the target.
async fn can_continue(
    options: &RestoreOptions,
    selection: &RestoreSelection,
    to: &RestoreDestination,
    binaries: &Binaries,
) -> bool {
    let Some(paused) = PausedRestore::read(&to.data, &to.user) else { return false };
    let Ok(control) = controldata::read(binaries, &to.user, &to.data).await else { return false };
    options.backup.is_none()
        && paused.is_continued_by(&control, selection.plan.backup.system, &selection.plan.wal_range)
        && paused.precedes(&options.target, options.inclusive)
}

/// The outcome of [`restore_and_replay`].
pub(super) struct RestoreOutcome {
    binaries: Binaries,
    incomplete: bool,
}

/// Restores the files and replays WAL to the target.
pub(super) async fn restore_and_replay(
    options: &RestoreOptions,
    context: &BackupContext,
    repository: &OpenRepository,
    selection: &RestoreSelection,
    to: &RestoreDestination,
    reporter: &impl ProgressReporter,
) -> Result<RestoreOutcome, Error> {
    let (RestorePlan { backup, wal_range, .. }, user) = (&selection.plan, &to.user);
    let target = options.target.clone();
    let binaries = Binaries::find(to.bin_dir.as_deref(), Some(backup.version / 10_000), user);
    let binaries = binaries.await.map_err(failed)?;
    to.settings
        .check(&binaries, user)
        .await
        .map_err(|error| Error::InvalidInput(error.to_string()))?;
    if let Some(damage) = backup.damage_message() {
        context.note(&damage)?;
    }
    let job = restore_job(options, context, selection, to);
    let is_continued = can_continue(options, selection, to, &binaries).await;
    if is_continued {
        context.note("continuing the paused restore")?;
    } else {
        restore_files(&job, options, context, repository, selection, to, reporter).await?;
    }
    stale_subscriptions::mark(&to.data, user).map_err(failed)?;
    for file in standalone::detach(&to.data, user, Some(&to.settings)).map_err(failed)? {
        context.note(&format!(
            "the configuration includes {}, which is not in the backup: its parameters are not restored",
            file.display()
        ))?;
    }
    let control = controldata::read(&binaries, user, &to.data).await.map_err(failed)?;
    let program = std::env::current_exe()?;
    let recovery = RecoveryJob {
        data: &to.data,
        others: &job.other_data_dirs,
        target: target.clone(),
        inclusive: options.inclusive,
        cut: wal_range.gap_lsn(),
        timeline: wal_range.timeline(),
        segment_bytes: control.segment_bytes,
        binaries: &binaries,
        user,
        program: &program,
    };
    if to.end_state != RestoreEndState::Member {
        skip_used_timelines(&recovery, repository).await?;
    }
    let stop = DamageStop::default();
    let mut replay = RecoveryProgress::stopping_at_damage(&stop);
    let start = if is_continued { control.replayed_lsn() } else { backup.start };
    replay.drop_scan_start = (target != RecoveryTarget::Latest).then_some(start);
    let consistent = if is_continued { start } else { backup.stop };
    let refusal = |early: &EarlyStop| refuse_early_stop(early, &target, consistent, to.end_state);
    let first = backup.start.min(control.redo).0 / control.segment_bytes;
    let total_segments = wal_range.to.0.div_ceil(control.segment_bytes).saturating_sub(first);
    let replayed = async {
        let replayed = replay_wal(&recovery, to.end_state, repository, &replay).await;
        let Some(early) = replay.early_stop.get().filter(|early| refusal(early).is_none()) else {
            return replayed;
        };
        let target = RecoveryTarget::Lsn(early.before);
        let earlier = RecoveryJob { target, inclusive: false, ..recovery.clone() };
        replay_wal(&earlier, to.end_state, repository, &replay).await
    };
    let step = Step::ReplayToTarget { replay: &replay, total_segments };
    let replayed = reporter.track(replayed, step).await;
    repository.repositories.damage_warnings().iter().try_for_each(|note| context.note(note))?;
    if let Some(reason) = replay.early_stop.get().and_then(refusal) {
        return Err(Refusal::UnreachableTarget { reason, may_be_idle: false }.into());
    }
    let mut incomplete = selection.plan.incomplete;
    match (replayed, stop.get()) {
        (Err(_), Some(damage)) => {
            let refusal = selection.catalog.explain_wal_damage(
                repository,
                &target,
                &damage,
                control.segment_bytes,
            );
            return Err(failed(refusal.await));
        }
        (Err(error), None) => return Err(failed(error)),
        (Ok(_), Some(damage)) if target == RecoveryTarget::Latest => {
            context.note(&damage.warning())?;
            incomplete = true;
        }
        (Ok(end), _) => {
            incomplete |= report_unreplayed(context, &recovery, repository, end, wal_range).await?;
        }
    }
    if let Some(build) = control.unsupported.as_ref().filter(|_| replay.drop_scan_start.is_some()) {
        // Refusing would withhold the backup of a cluster that an earlier release accepted.
        context.note(&format!(
            "warning: could not check whether the target is inside the drop of a database or \
             tablespace: {build}"
        ))?;
        incomplete = true;
    }
    incomplete |= report_invalid_databases(context, &replay, &backup.id)?;
    incomplete |= report_end_of_replay(context, &replay, &target)?;
    Ok(RestoreOutcome { binaries, incomplete })
}

fn restore_job(
    options: &RestoreOptions,
    context: &BackupContext,
    selection: &RestoreSelection,
    to: &RestoreDestination,
) -> restore::RestoreJob {
    let (backup, user) = (&selection.plan.backup, &to.user);
    restore::RestoreJob {
        data: to.data.clone(),
        backup: backup.id.clone(),
        tablespaces: to.external_dirs.tablespaces.clone(),
        tablespaces_below: options.tablespaces.clone(),
        wal: to.external_dirs.wal.clone(),
        other_data_dirs: context.node.iter().flat_map(|node| node.member_data_dirs()).collect(),
        owner: Some((user.uid(), user.gid())),
        user: Some(user.clone()),
        threads: context.backup.threads,
        replaces: to.replaces,
        ..restore::RestoreJob::default()
    }
}

/// Writes the files of the base backup, and for a standalone server also its configuration.
async fn restore_files(
    job: &restore::RestoreJob,
    options: &RestoreOptions,
    context: &BackupContext,
    repository: &OpenRepository,
    selection: &RestoreSelection,
    to: &RestoreDestination,
    reporter: &impl ProgressReporter,
) -> Result<(), Error> {
    if let Some(conversion) = &selection.conversion {
        conversion.restore(options, context, repository, to, reporter).await?;
    } else {
        let progress = Arc::new(Progress::default());
        let restored =
            restore::restore(job, &repository.repositories, &repository.cipher, &progress);
        if let Err(error) = reporter.track(restored, Step::RestoreFiles(&progress)).await {
            return Err(selection.explain_failure(repository, &options.target, &error).await);
        }
    }
    if to.end_state != RestoreEndState::Member {
        let warnings =
            configuration::install_newest(repository, &to.data, &to.user).await.map_err(failed)?;
        warnings.iter().try_for_each(|warning| context.note(warning))?;
    }
    Ok(())
}

/// Warns if a replay without a target has ended early, and returns whether it has.
pub(super) async fn report_unreplayed(
    context: &BackupContext,
    job: &RecoveryJob<'_>,
    repository: &OpenRepository,
    end: ReplayEnd,
    archived: &WalRange,
) -> Result<bool, Error> {
    if job.target != RecoveryTarget::Latest {
        return Ok(false);
    }
    let found = find_unreplayed(job, repository, end, archived.to).await.map_err(failed)?;
    let Some(unreplayed) = found else { return Ok(false) };
    context.note(&format!(
        "WARNING: {unreplayed}. This LOSES ALL TRANSACTIONS COMMITTED in between"
    ))?;
    Ok(true)
}

/// Reports a replay that did not end exactly at its target. Returns whether it omitted commits.
fn report_end_of_replay(
    context: &BackupContext,
    replay: &RecoveryProgress,
    target: &RecoveryTarget,
) -> Result<bool, Error> {
    if let Some(early) = replay.early_stop.get() {
        context.note(&describe_early_stop(early))?;
        return Ok(early.omitted_commits > 0);
    }
    if replay.is_at_end() && *target != RecoveryTarget::Latest {
        context.note(
            "the repositories have no commit after the target time, so all archived WAL was \
             replayed",
        )?;
    }
    Ok(false)
}

/// Refuses a restore whose target is known to be inside the drop of a database. Only warns of other
/// invalid databases, which a drop that failed long ago leaves too. Returns whether there may be
/// any.
fn report_invalid_databases(
    context: &BackupContext,
    replay: &RecoveryProgress,
    backup: &str,
) -> Result<bool, Error> {
    let invalid = match replay.invalid_databases.lock_unpoisoned().take().transpose() {
        Ok(invalid) => invalid.unwrap_or_default(),
        Err(error) => {
            context.note(&format!("warning: could not check the restored databases: {error}"))?;
            return Ok(true);
        }
    };
    for InvalidDatabase { name, xid, is_open } in &invalid {
        let reason = format!(
            "database \"{name}\" is NOT restored: a DROP DATABASE had already made it invalid. To \
             get it, choose an earlier target, or add --backup with a backup older than {backup}"
        );
        if *is_open || replay.early_stop.get().is_some_and(|early| early.xid == *xid) {
            return Err(Refusal::UnreachableTarget { reason, may_be_idle: false }.into());
        }
        context.note(&format!("warning: {reason}"))?;
    }
    Ok(!invalid.is_empty())
}

async fn replay_wal(
    job: &RecoveryJob<'_>,
    end_state: RestoreEndState,
    repository: &OpenRepository,
    progress: &RecoveryProgress,
) -> Result<ReplayEnd, RecoveryError> {
    match end_state {
        RestoreEndState::Promoted => {
            recover(job, repository, progress).await.map(|()| ReplayEnd::Promotion)
        }
        RestoreEndState::Paused => {
            recover_and_pause(job, repository, progress).await.map(ReplayEnd::At)
        }
        RestoreEndState::Member => {
            recover_and_truncate(job, repository, progress).await.map(ReplayEnd::At)
        }
    }
}

/// Explains why replay may not stop at `early` instead of `target`, if it may not.
fn refuse_early_stop(
    early: &EarlyStop,
    target: &RecoveryTarget,
    consistent: Lsn,
    end_state: RestoreEndState,
) -> Option<String> {
    let EarlyStop { before, xid, omitted_commits } = *early;
    let inside =
        format!("the target is inside transaction {xid}, which drops a database or tablespace");
    if before < consistent {
        return Some(format!(
            "{inside} during the base backup: restore with --lsn {before} --before"
        ));
    }
    // The operator has agreed to discard only what follows the target.
    let names_drop =
        matches!(target, RecoveryTarget::Transaction(id) if id & 0xFFFF_FFFF == u64::from(xid));
    (end_state == RestoreEndState::Member && omitted_commits > 0 && !names_drop).then(|| {
        format!(
            "{inside}. Keeping it would discard commits from before the target \
             ({omitted_commits}). Use --lsn {before} --before to do so, or --xid {xid} to keep \
             the commits instead"
        )
    })
}

fn describe_early_stop(EarlyStop { before, xid, omitted_commits }: &EarlyStop) -> String {
    let stopped = format!(
        "replay stopped before LSN {before}, to keep the database or tablespace that transaction \
         {xid} drops"
    );
    match omitted_commits {
        0 => format!("{stopped}; every commit up to the target is restored"),
        _ => format!(
            "warning: {stopped}. Commits between that LSN and the target are NOT restored: \
             {omitted_commits}. To get them, restore another copy with --xid {xid}"
        ),
    }
}
