//! `hactl restore`: point-in-time recovery (PITR) into a data directory on this machine.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::{Args, ValueEnum};
use quorate_backup::base::Progress as Bytes;
use quorate_backup::daemon::configuration;
use quorate_backup::daemon::paused::PausedRestore;
use quorate_backup::daemon::recover::{
    RecoveryJob, RecoveryProgress, recover, recover_and_pause, recover_and_truncate, shell_quote,
};
use quorate_backup::restore::{self, RecoveryTarget, WallMicros};
use quorate_backup::scheduler::{self, Catalog, OpenRepository, RestorePlan};
use quorate_backup::wal::{self, DamageStop, WalRange};
use quorate_client::Client;
use quorate_postgres::data_dir::restore_swap::ExternalDirs;
use quorate_postgres::data_dir::standalone::{self, SetOverrides};
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::tools::controldata;
use quorate_postgres::wal::timeline_history;
use quorate_types::{Lsn, Timeline, WallMillis};
use serde::Serialize;

use crate::backup::{
    BackupConfigArgs, BackupContext, failed, file_progress_text, member_with_data_dir,
    with_progress,
};
use crate::datetime;
use crate::failure::Failure;
use crate::recovery::in_place::InPlaceArgs;
use crate::render::output::{self, Format};

/// Timeout for the control plane, which a restore does not require.
const CONTROL_PLANE_TIMEOUT: Duration = Duration::from_secs(10);

const NO_WAL: &str = "there is no WAL that leads there";
const IDLE_HINT: &str = "an idle cluster archives its WAL every 10 minutes: omit the target to restore every archived \
                         commit, or run SELECT pg_switch_wal() on the primary and try again";
/// Number of timelines to skip if the repository cannot say which one is free.
const TIMELINES_SKIPPED: u32 = 8;

/// Arguments of `hactl restore`.
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// The data directory: new, empty, or an old one of the same cluster, whose matching data is
    /// reused
    #[arg(
        long,
        value_name = "DIR",
        required_unless_present = "in_place",
        conflicts_with = "in_place"
    )]
    into: Option<PathBuf>,
    /// Parent directory for tablespaces, each in a subdirectory named by its OID. Default: their
    /// original locations
    #[arg(long, value_name = "DIR", conflicts_with = "in_place")]
    tablespaces: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) in_place: InPlaceArgs,
    #[command(flatten)]
    pub(crate) target: RestoreTargetArgs,
    /// Stop just before the target instead of just after it
    #[arg(long, requires = "aim")]
    pub(crate) before: bool,
    /// Action at the recovery target. Default: promote
    #[arg(long, value_name = "ACTION", conflicts_with = "in_place")]
    target_action: Option<TargetAction>,
    #[command(flatten)]
    pub(crate) set: SetArgs,
    /// The timeline (epoch) to follow. Default: the newest
    #[arg(long, value_name = "NUMBER")]
    pub(crate) timeline: Option<u32>,
    /// The base backup to start from, as named by `hactl backup list`. Default: the nearest good
    /// one
    #[arg(long, value_name = "BACKUP")]
    backup: Option<String>,
    /// Only show which backup would be used and which range is recoverable
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// The user that PostgreSQL runs as. Default: `run_as` of the node, else postgres
    #[arg(long, value_name = "USER")]
    run_as: Option<String>,
    /// Directory of the PostgreSQL binaries, if they are not found automatically
    #[arg(long, value_name = "DIR")]
    pub(crate) bin_dir: Option<PathBuf>,
    /// The system identifier, if several clusters had this name
    #[arg(long, value_name = "NUMBER")]
    pub(crate) system: Option<String>,
    #[command(flatten)]
    pub(crate) file: BackupConfigArgs,
}

/// PostgreSQL parameters for a replay.
#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    /// Set a PostgreSQL parameter for the WAL replay and the restored server, but not for a cluster. Can be repeated
    #[arg(long = "set", value_name = "NAME=VALUE")]
    parameters: Vec<String>,
}

impl SetArgs {
    pub(crate) fn settings(&self) -> Result<SetOverrides, Failure> {
        SetOverrides::parse(&self.parameters).map_err(|error| Failure::Usage(error.to_string()))
    }
}

/// The action taken at the recovery target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum TargetAction {
    /// End recovery: the server accepts writes
    Promote,
    /// Stay in recovery: the server is read-only, and another restore continues from there
    Pause,
}

/// The recovery target. Without one, all WAL is replayed.
#[derive(Debug, Args)]
#[group(id = "aim", multiple = false)]
pub(crate) struct RestoreTargetArgs {
    /// A point in time, such as "2026-12-01 12:00:00.123456+01", 2026-12-01T11:00:00Z or -10m
    #[arg(long, value_name = "TIME", value_parser = datetime::parse_recovery_time, allow_hyphen_values = true)]
    time: Option<datetime::UnixMicros>,
    /// An LSN, such as 0/3000148
    #[arg(long, value_name = "LSN")]
    lsn: Option<Lsn>,
    /// A restore point created by pg_create_restore_point()
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// A top-level transaction ID, not that of a subtransaction
    #[arg(long, value_name = "NUMBER")]
    xid: Option<u64>,
}

impl RestoreTargetArgs {
    pub(crate) fn target(&self) -> RecoveryTarget {
        let time = self.time.map(|at| RecoveryTarget::Time(WallMicros(at.0)));
        let name = self.name.clone().map(RecoveryTarget::Name);
        let target = time.or(self.lsn.map(RecoveryTarget::Lsn)).or(name);
        target.or(self.xid.map(RecoveryTarget::Transaction)).unwrap_or(RecoveryTarget::Latest)
    }
}

/// The output of a restore or its dry run.
#[derive(Debug, Serialize)]
struct RestoreSummary {
    cluster: String,
    backup: String,
    into: PathBuf,
    from_unix_ms: u64,
    to_unix_ms: u64,
    /// Whether a restore without a target is known to lack later commits.
    incomplete: bool,
    /// Whether the server stays in recovery.
    in_recovery: bool,
    /// Absent in a dry run.
    #[serde(flatten)]
    commands: Option<ServerCommands>,
}

/// Shell commands for the restored server.
#[derive(Debug, Serialize)]
struct ServerCommands {
    start_command: String,
    connect_command: String,
    stop_command: String,
}

impl ServerCommands {
    fn new(to: &RestoreDestination, binaries: &Binaries) -> Self {
        let word = |text: &str| {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
            if text.chars().all(is_plain) { text.to_owned() } else { shell_quote(text) }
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
            connect_command: format!("{psql} -h {host} -p {port} -U {}", standalone::SUPERUSER),
            stop_command: format!("{as_user}{pg_ctl} stop -D {data}"),
        }
    }
}

/// The state in which a restore leaves the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RestoreEndState {
    /// A standalone primary on a new timeline.
    Promoted,
    /// A standalone standby whose WAL ends at the target.
    Paused,
    /// The data of a member: its WAL ends at the target, and the cluster promotes it.
    Member,
}

/// The destination of a restore and the state in which it is left.
pub(crate) struct RestoreDestination {
    pub(crate) data: PathBuf,
    /// New locations of `pg_wal` and tablespaces, if they differ from the original ones.
    pub(crate) external_dirs: ExternalDirs,
    pub(crate) user: OsUser,
    pub(crate) bin_dir: Option<PathBuf>,
    pub(crate) end_state: RestoreEndState,
    pub(crate) settings: SetOverrides,
}

pub(crate) async fn run(
    args: &RestoreArgs,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let Some(into) = args.into.clone() else {
        return Err(Failure::Usage("name a directory by --into, or give --in-place".to_owned()));
    };
    let (into, settings) = (std::path::absolute(into)?, args.set.settings()?);
    let backup_config = args.file.read_selected()?;
    if let Some(member) = member_with_data_dir(&backup_config, &into) {
        return Err(Failure::refused(
            format!("{} is the data directory of member {member}", into.display()),
            "restore beside it, or take the whole cluster back with --in-place",
        ));
    }
    let (cluster, system) = select_cluster(&backup_config, cluster, args.system.as_deref()).await?;
    let repository = backup_config.open(&cluster, &system).await?;
    let selection =
        RestoreSelection::resolve(args, &backup_config, (&cluster, &system), &repository).await?;
    let window = selection.plan.window.times;
    let in_recovery = args.target_action == Some(TargetAction::Pause);
    let mut restored = RestoreSummary {
        cluster,
        backup: selection.plan.backup.id.clone(),
        incomplete: selection.plan.incomplete,
        into: into.clone(),
        from_unix_ms: window.0.0,
        to_unix_ms: window.1.0,
        in_recovery,
        commands: None,
    };
    if args.dry_run {
        return output::value(format, &restored, || {
            format!(
                "{} would be restored from backup {}; everything {} can be reached\n",
                restored.cluster,
                restored.backup,
                selection.catalog.ranges_text()
            )
        });
    }
    let node_user =
        backup_config.node.as_ref().and_then(|node| node.members.first()?.run_as.clone());
    let user = args.run_as.clone().or(node_user);
    let to = RestoreDestination {
        data: into,
        external_dirs: ExternalDirs::default(),
        user: OsUser::resolve(user.as_deref()).map_err(failed)?,
        bin_dir: args.bin_dir.clone(),
        end_state: if in_recovery { RestoreEndState::Paused } else { RestoreEndState::Promoted },
        settings,
    };
    let RestoreOutcome { binaries, incomplete } =
        restore_and_replay(args, &backup_config, &repository, &selection, &to, format).await?;
    restored.incomplete = incomplete;
    let commands = ServerCommands::new(&to, &binaries);
    let (state, next) = match in_recovery {
        true => (
            "is paused at the target, and starts read-only",
            "To continue, stop it and restore again with a later target. To promote it, do so without --target-action.",
        ),
        false => (
            "is ready",
            "To make a cluster of it, see \"After all nodes are lost\" in the manual (restore.md).",
        ),
    };
    let text = format!(
        "{} {state}. It does not archive WAL or run subscriptions.\n  Start:    {}\n  Connect:  {}\n  Stop:     {}\n{next}\n",
        to.data.display(),
        commands.start_command,
        commands.connect_command,
        commands.stop_command,
    );
    restored.commands = Some(commands);
    output::value(format, &restored, || text)
}

/// Selects one cluster in the repositories. Returns its name and system identifier.
pub(crate) async fn select_cluster(
    backup_config: &BackupContext,
    cluster: Option<&str>,
    system: Option<&str>,
) -> Result<(String, String), Failure> {
    let mut clusters = backup_config.list_clusters(cluster).await?;
    clusters.retain(|(_, system_id)| system.is_none_or(|system| system == system_id));
    match clusters.as_slice() {
        [one] => Ok(one.clone()),
        [] => Err(failed("there are no backups of it")),
        many => {
            let list: Vec<_> = many
                .iter()
                .map(|(name, system_id)| format!("{name} (system {system_id})"))
                .collect();
            let list = list.join(", ");
            Err(Failure::Usage(format!("name one by --cluster and --system: {list}")))
        }
    }
}

/// Returns the WAL range covered by the newest archived timeline.
pub(crate) async fn archived_wal_range(repository: &OpenRepository) -> Result<WalRange, Failure> {
    repository.latest_wal_range().await.map_err(failed)?.ok_or_else(|| failed(NO_WAL))
}

/// The backup and the WAL that lead to a target.
pub(crate) struct RestoreSelection {
    pub(crate) plan: RestorePlan,
    pub(crate) catalog: Catalog,
}

impl RestoreSelection {
    pub(crate) async fn resolve(
        args: &RestoreArgs,
        backup_config: &BackupContext,
        cluster_id: (&str, &str),
        repository: &OpenRepository,
    ) -> Result<Self, Failure> {
        // An outdated key must not pass off older data as the latest.
        if args.target.target() == RecoveryTarget::Latest {
            repository.keys.require_newest().map_err(failed)?;
        }
        let (target, timeline) = (args.target.target(), args.timeline.map(Timeline));
        if let (Some(node), None) = (&backup_config.node, timeline)
            && let Some(member) =
                node.members.iter().find(|member| member.cluster.as_str() == cluster_id.0)
        {
            scheduler::archive_target(&node.backup_status_path(member), repository, &target).await;
        }
        let mut catalog = backup_config.catalog(repository, cluster_id.0, timeline).await?;
        // The end of the WAL may be in a repository that does not respond.
        let has_all =
            repository.repositories.health().len() == backup_config.backup.repositories.len();
        // Only the cluster knows that nothing was committed since its last upload.
        if catalog.is_after_end(&target)
            && has_all
            && timeline.is_none()
            && let Some(until) = archived_until(backup_config, cluster_id).await
        {
            // Read again, to include what was uploaded before the cluster answered.
            catalog = backup_config.catalog(repository, cluster_id.0, None).await?;
            catalog.extend_until(until);
        }
        let plan = catalog.plan(&target, args.backup.as_deref()).map_err(|error| {
            let is_after_end = match target {
                RecoveryTarget::Lsn(lsn) => catalog.wal_end().is_some_and(|(_, end)| lsn > end),
                _ => catalog.is_after_end(&target),
            };
            let may_be_idle = is_after_end && timeline.is_none();
            Failure::refused(error.to_string(), if may_be_idle { IDLE_HINT } else { "" })
        })?;
        plan.notes.iter().try_for_each(|note| output::note(note))?;
        Ok(Self { plan, catalog })
    }

    /// Explains why the files were not restored, and names a backup that does not need the damaged object.
    async fn explain_failure(
        &self,
        repository: &OpenRepository,
        target: &RecoveryTarget,
        error: &restore::Error,
    ) -> Failure {
        let object = match error {
            restore::Error::Repository(quorate_backup::Error::Damaged { name, .. }) => name.clone(),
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
    backup_config: &BackupContext,
    (cluster, system): (&str, &str),
) -> Option<WallMillis> {
    let endpoints = quorate_backup::daemon::endpoints(backup_config.node.as_ref()?);
    let status = Client::new(&endpoints, CONTROL_PLANE_TIMEOUT).ok()?.status(cluster).await.ok()?;
    let cluster = status.clusters.iter().find(|cluster| cluster.system_id == system)?;
    cluster.backups.as_ref()?.until_unix_ms.map(WallMillis)
}

/// Makes the restored server choose a timeline that the repositories do not have and their owner
/// will not reach soon. A cluster created from the server can then keep using them.
async fn skip_used_timelines(
    recovery: &RecoveryJob<'_>,
    repository: &OpenRepository,
) -> Result<(), Failure> {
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
    args: &RestoreArgs,
    selection: &RestoreSelection,
    to: &RestoreDestination,
    binaries: &Binaries,
) -> bool {
    let Some(paused) = PausedRestore::read(&to.data, &to.user) else { return false };
    let Ok(control) = controldata::read(binaries, &to.user, &to.data).await else { return false };
    args.backup.is_none()
        && paused.is_continued_by(&control, selection.plan.backup.system, &selection.plan.wal_range)
        && paused.precedes(&args.target.target(), !args.before)
}

/// The outcome of [`restore_and_replay`].
pub(crate) struct RestoreOutcome {
    binaries: Binaries,
    incomplete: bool,
}

/// Restores the files and replays WAL to the target.
pub(crate) async fn restore_and_replay(
    args: &RestoreArgs,
    backup_config: &BackupContext,
    repository: &OpenRepository,
    selection: &RestoreSelection,
    to: &RestoreDestination,
    format: Format,
) -> Result<RestoreOutcome, Failure> {
    let (RestorePlan { backup, wal_range, .. }, user) = (&selection.plan, &to.user);
    let target = args.target.target();
    let binaries = Binaries::find(to.bin_dir.as_deref(), Some(backup.version / 10_000), user);
    let binaries = binaries.await.map_err(failed)?;
    to.settings.check(&binaries, user).await.map_err(|error| Failure::Usage(error.to_string()))?;
    if let Some(damage) = backup.damage_message() {
        output::note(&damage)?;
    }
    let members = backup_config.node.iter().flat_map(|node| &node.members);
    let job = restore::RestoreJob {
        data: to.data.clone(),
        backup: backup.id.clone(),
        tablespaces: to.external_dirs.tablespaces.clone(),
        tablespaces_below: args.tablespaces.clone(),
        wal: to.external_dirs.wal.clone(),
        other_data_dirs: members.map(|member| member.data_dir.clone()).collect(),
        owner: Some((user.uid(), user.gid())),
        user: Some(user.clone()),
        threads: backup_config.backup.threads,
        ..restore::RestoreJob::default()
    };
    if can_continue(args, selection, to, &binaries).await {
        output::note("continuing the paused restore")?;
    } else {
        let progress = Arc::new(Bytes::default());
        let restored =
            restore::restore(&job, &repository.repositories, &repository.cipher, &progress);
        if let Err(error) = with_progress(restored, format, || file_progress_text(&progress)).await
        {
            return Err(selection.explain_failure(repository, &target, &error).await);
        }
        if to.end_state != RestoreEndState::Member {
            let warnings =
                configuration::install_newest(repository, &to.data, user).await.map_err(failed)?;
            warnings.iter().try_for_each(|warning| output::note(warning))?;
        }
    }
    for file in standalone::detach(&to.data, user, Some(&to.settings)).map_err(failed)? {
        output::note(&format!(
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
        inclusive: !args.before,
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
    let replay = RecoveryProgress::stopping_at_damage(&stop);
    let first = backup.start.min(control.redo).0 / control.segment_bytes;
    let total_segments = wal_range.to.0.div_ceil(control.segment_bytes).saturating_sub(first);
    let progress_text = || {
        // The cluster may archive more WAL in the meantime.
        let done = replay.segments.load(Ordering::Relaxed);
        format!("WAL: segment {done} of at most {}", total_segments.max(done))
    };
    let replayed = async {
        match to.end_state {
            RestoreEndState::Promoted => recover(&recovery, repository, &replay).await,
            RestoreEndState::Paused => {
                recover_and_pause(&recovery, repository, &replay).await.map(drop)
            }
            RestoreEndState::Member => {
                recover_and_truncate(&recovery, repository, &replay).await.map(drop)
            }
        }
    };
    let replayed = with_progress(replayed, format, progress_text).await;
    repository.repositories.damage_warnings().iter().try_for_each(|note| output::note(note))?;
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
        (Ok(()), Some(damage)) if target == RecoveryTarget::Latest => {
            output::note(&damage.warning())?;
            incomplete = true;
        }
        (Ok(()), _) => {}
    }
    if replay.is_at_end() && recovery.target != RecoveryTarget::Latest {
        output::note(
            "the repositories have no commit after that time: all their WAL was replayed",
        )?;
    }
    Ok(RestoreOutcome { binaries, incomplete })
}
