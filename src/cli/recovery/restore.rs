//! `hactl restore`: point-in-time recovery (PITR) into a data directory on this machine.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use quorate_backup::operations::restore::{
    RestoreOptions, RestoreSelection, ServerCommands, StandaloneDestination, StandaloneOutcome,
    parse_settings,
};
use quorate_backup::operations::source::RestoreSource;
use quorate_backup::restore::{RecoveryTarget, WallMicros};
use quorate_types::{Lsn, Timeline};
use serde::Serialize;

use crate::backup::BackupConfigArgs;
use crate::datetime;
use crate::failure::Failure;
use crate::recovery::in_place::InPlaceArgs;
use crate::render::output::{self, Format};

/// Arguments of `hactl restore`.
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Target data directory: new, empty, or an old one of the same cluster, whose matching data is
    /// reused (delta restore)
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
    target: RestoreTargetArgs,
    /// Stop just before the target instead of just after it
    #[arg(long, requires = "aim")]
    before: bool,
    /// Action at the recovery target. Default: promote
    #[arg(long, value_name = "ACTION", conflicts_with = "in_place")]
    target_action: Option<TargetAction>,
    #[command(flatten)]
    set: SetArgs,
    /// The timeline to follow. Default: the newest
    #[arg(long, value_name = "NUMBER")]
    timeline: Option<u32>,
    /// The base backup to start from, as named by `hactl backup list`. Default: the nearest good
    /// one
    #[arg(long, value_name = "BACKUP")]
    backup: Option<String>,
    /// Only show which backup would be used, and the recovery window
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// The user that PostgreSQL runs as. Default: `run_as` of the node, else postgres
    #[arg(long, value_name = "USER")]
    run_as: Option<String>,
    /// Directory of the PostgreSQL binaries, if they are not found automatically
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// The system identifier, if several clusters had this name
    #[arg(long = "system-id", visible_alias = "system", value_name = "ID")]
    pub(crate) system: Option<String>,
    #[command(flatten)]
    pub(crate) file: BackupConfigArgs,
}

impl RestoreArgs {
    pub(crate) fn options(&self) -> Result<RestoreOptions, Failure> {
        Ok(RestoreOptions {
            target: self.target.target(),
            inclusive: !self.before,
            timeline: self.timeline.map(Timeline),
            backup: self.backup.clone(),
            tablespaces: self.tablespaces.clone(),
            bin_dir: self.bin_dir.clone(),
            settings: parse_settings(&self.set.parameters)?,
        })
    }
}

/// PostgreSQL parameters for a replay.
#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    /// Set a PostgreSQL parameter for the WAL replay and the restored server, but not for a
    /// cluster. Can be repeated
    #[arg(long = "set", value_name = "NAME=VALUE")]
    parameters: Vec<String>,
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
    /// Recover to this time, such as "2026-12-01 12:00:00.123456+01", 2026-12-01T11:00:00Z or -10m
    #[arg(long, visible_alias = "target-time", value_name = "TIME", value_parser = datetime::parse_recovery_time, allow_hyphen_values = true)]
    time: Option<datetime::UnixMicros>,
    /// Recover to this LSN, such as 0/3000148
    #[arg(long, visible_alias = "target-lsn", value_name = "LSN")]
    lsn: Option<Lsn>,
    /// Recover to this restore point, created by pg_create_restore_point()
    #[arg(long, visible_alias = "target-name", value_name = "NAME")]
    name: Option<String>,
    /// Recover to this transaction ID, which must not be that of a subtransaction
    #[arg(long, visible_alias = "target-xid", value_name = "NUMBER")]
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
    /// Whether the restore is known to lack commits before its target, or the latest ones.
    incomplete: bool,
    /// Whether the restored PostgreSQL server stays in recovery instead of being promoted.
    in_recovery: bool,
    /// Commands for operating the restored PostgreSQL server. Absent in a dry run.
    #[serde(flatten)]
    commands: Option<ServerCommands>,
}

pub(crate) async fn run(
    args: &RestoreArgs,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let Some(into) = args.into.clone() else {
        return Err(Failure::Usage(
            "give a target directory with --into, or use --in-place".to_owned(),
        ));
    };
    let (into, options) = (std::path::absolute(into)?, args.options()?);
    let context = args.file.read_selected()?;
    let in_recovery = args.target_action == Some(TargetAction::Pause);
    let destination =
        StandaloneDestination::new(&context, into.clone(), args.run_as.clone(), in_recovery)?;
    let RestoreSource { cluster, system, repository } =
        RestoreSource::open(&context, cluster, args.system.as_deref(), &options).await?;
    let selection =
        RestoreSelection::resolve(&options, &context, (&cluster, &system), &repository).await?;
    let window = selection.plan.window.times;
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
                "{} would be restored from backup {}; recovery window: {}\n",
                restored.cluster,
                restored.backup,
                selection.catalog.ranges_text()
            )
        });
    }
    let StandaloneOutcome { commands, incomplete } = destination
        .restore(&options, &context, &restored.cluster, &repository, &selection, &format)
        .await?;
    restored.incomplete = incomplete;
    let (state, next) = match in_recovery {
        true => (
            "is paused at the recovery target, and starts read-only",
            "To continue, stop it and restore again with a later target. To promote it, restore \
             again without --target-action.",
        ),
        false => ("is ready", "To turn it into a cluster, see docs/disaster-recovery.md."),
    };
    let text = format!(
        "{} {state}. It does not archive WAL or run subscriptions.\n  Start:    {}\n  Connect:  {}\n  Stop:     {}\n{next}\n",
        into.display(),
        commands.start_command,
        commands.connect_command,
        commands.stop_command,
    );
    restored.commands = Some(commands);
    output::value(format, &restored, || text)
}
