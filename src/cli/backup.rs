//! `hactl backup`: lists, takes, checks and exports backups, and manages their encryption keys.
//!
//! It works locally from the `[backup]` section of a file, and needs no control plane, which may
//! have been lost.

mod accept;
mod check;
mod config;
mod export;
mod key;
mod list;
mod retention;
mod timelines;
mod verify;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_backup::member::{BackupMember, node_config};
use quorate_backup::operations::{BackupContext, ProgressReporter, Step};
use quorate_backup::repositories;
use quorate_backup::scheduler;
use quorate_config::{Config, RestoreHostConfig, Secret};
use quorate_host::atomic_file;

use crate::failure::Failure;
use crate::inspect::ps::DEFAULT_CONFIG_PATH;
use crate::recovery::backup_resume::{self, ResumeArgs};
use crate::render::output::{self, Format, bytes};
use crate::render::progress::Progress;

/// Interval between progress updates.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments of `hactl backup`.
#[derive(Debug, Args)]
pub(super) struct BackupArgs {
    #[command(subcommand)]
    command: BackupCommand,
    #[command(flatten)]
    file: BackupConfigArgs,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// List base backups and the recovery window of each cluster
    List,
    /// Take a base backup of this node's member now
    Now {
        /// Request an immediate checkpoint, which causes more I/O, instead of waiting for the next
        /// one
        #[arg(long)]
        fast: bool,
    },
    /// List the timelines, with their parents, fork points and restorable times
    Timelines,
    /// Read every object in each repository, and repair damaged or missing ones from another. Needs
    /// no PostgreSQL
    Check {
        /// Only report, and write nothing
        #[arg(long)]
        no_repair: bool,
    },
    /// Verify the newest backup with a test restore on this node
    Verify {
        /// Read every repository instead of the next one in rotation, and restore into an empty
        /// directory
        #[arg(long = "full", visible_alias = "whole")]
        whole: bool,
    },
    /// Show which retention rule keeps each backup
    Retention(retention::SystemIdArg),
    /// Keep a backup regardless of the retention settings
    Keep(retention::KeepArgs),
    /// Remove a backup, or apply the retention settings once
    Expire(retention::ExpireArgs),
    /// Write a base backup as a tar file that PostgreSQL restores without Quorate
    Export(export::ExportArgs),
    /// Write a range of WAL as plain segment files
    ExportWal(export::ExportWalArgs),
    /// Print the encryption key of the backups, to be stored away from the nodes
    Key,
    /// Encrypt new backups and WAL with a new key. Keys that were printed earlier cannot decrypt
    /// them
    RotateKey(key::RotateArgs),
    /// Accept an empty or replaced repository, on all members
    AcceptRepository(accept::AcceptArgs),
    /// Print the cluster configuration that is stored in the repository
    Config(config::ConfigArgs),
    /// Resume the backups of a lost cluster that was restored into a new control plane
    Resume(ResumeArgs),
}

/// Options that locate the backup configuration, the key and the repository.
#[derive(Debug, Args)]
pub(super) struct BackupConfigArgs {
    /// This node's hanode.toml, or a file with only a [backup] section
    #[arg(long, global = true, value_name = "FILE", default_value = DEFAULT_CONFIG_PATH)]
    pub(crate) config: PathBuf,
    /// File with the encryption key from `hactl backup key`. Needed if the shared secret is lost
    #[arg(long, global = true, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Read only this repository: its address, or its number in the configuration (from 1). Not for
    /// commands that write
    #[arg(long, global = true, value_name = "ADDRESS|NUMBER")]
    repository: Option<String>,
}

impl BackupCommand {
    fn accepts_one_repository(&self) -> bool {
        matches!(
            self,
            Self::List
                | Self::Timelines
                | Self::Check { .. }
                | Self::Verify { .. }
                | Self::Export(_)
                | Self::ExportWal(_)
                | Self::Config(_)
        )
    }

    /// Whether the command writes nothing to a repository, not even a report.
    fn is_read_only(&self) -> bool {
        match self {
            Self::Check { no_repair } => *no_repair,
            Self::Verify { .. } => false,
            Self::Key | Self::Retention(_) => true,
            _ => self.accepts_one_repository(),
        }
    }
}

pub(super) fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::refused(error.to_string(), "")
}

/// A copy of a node has the original's repositories, and its cron jobs.
fn refuse_copy(context: BackupContext) -> Result<BackupContext, Failure> {
    context.node.as_ref().map(quorate_config::check_hardware).transpose().map_err(failed)?;
    Ok(context)
}

impl BackupConfigArgs {
    pub(super) fn for_node(config: &std::path::Path) -> Self {
        Self { config: config.to_owned(), key_file: None, repository: None }
    }

    /// Reads the backup configuration for a command that writes to the repositories.
    pub(super) fn read(&self) -> Result<BackupContext, Failure> {
        self.read_all().and_then(refuse_copy)
    }

    fn read_all(&self) -> Result<BackupContext, Failure> {
        match &self.repository {
            Some(name) => Err(Failure::Usage(format!(
                "--repository {name}: this command writes to all repositories, so that they stay \
                 identical. Run it without --repository"
            ))),
            None => self.read_selected(),
        }
    }

    /// Reads the backup configuration for a command that `--repository` may restrict to one
    /// repository.
    pub(super) fn read_selected(&self) -> Result<BackupContext, Failure> {
        let usage = |error: quorate_config::Error| Failure::Usage(error.to_string());
        let secret_error =
            |problem: quorate_config::ConfigProblem| Failure::Usage(problem.to_string());
        let text = |path: &PathBuf| match atomic_file::read(path) {
            Ok(Some(text)) => Ok(text),
            Ok(None) => Err(Failure::Usage(format!("{}: no such file", path.display()))),
            Err(error) => Err(Failure::Usage(format!("{}: {error}", path.display()))),
        };
        let mut key = self.key_file.as_ref().map(text).transpose()?;
        let (backup, node, secrets) = match RestoreHostConfig::load(&self.config).map_err(usage)? {
            Some(host) => {
                let secret = host.secret_file.as_deref().map(Secret::load).transpose();
                (host.backup, None, secret.map_err(secret_error)?.into_iter().collect())
            }
            None => {
                let node = Config::load(&self.config).map_err(usage)?;
                let missing =
                    || node_config::Error::NoBackup { file: self.config.display().to_string() };
                let backup = node.backup.clone().ok_or_else(missing);
                let backup = backup.map_err(|error| Failure::Usage(error.to_string()))?;
                // With an exported key the secret is not needed, and it may have been lost.
                let secrets = match quorate_config::known_secrets(&node) {
                    Err(_) if key.is_some() => Vec::new(),
                    loaded => loaded.map_err(secret_error)?,
                };
                (backup, Some(node), secrets)
            }
        };
        let secrets: Vec<_> = secrets.iter().map(|secret| secret.expose().to_owned()).collect();
        if key.is_none() {
            key = backup.key_file.as_ref().map(text).transpose()?;
        }
        if secrets.is_empty() && key.is_none() {
            let hint =
                "set secret_file in it, or pass the output of `hactl backup key` with --key-file";
            let file = self.config.display();
            return Err(Failure::Usage(format!(
                "{file}: neither a secret nor an encryption key is configured: {hint}"
            )));
        }
        quorate_backup::tune_allocator();
        let repositories = node_config::open_repositories(&backup)
            .map_err(|error| Failure::Usage(error.to_string()))?;
        let select = |name: &String| {
            let index = repositories.index_of(name);
            index.map_err(|error| Failure::Usage(format!("--repository {name}: {error}")))
        };
        let repository = self.repository.as_ref().map(select).transpose()?;
        let repositories = match repository {
            Some(index) => repositories.only(index).map_err(failed)?,
            None => repositories,
        };
        Ok(BackupContext {
            backup,
            repositories,
            repository,
            node,
            secrets,
            key,
            is_key_explicit: self.key_file.is_some(),
            on_note: output::write_note,
        })
    }
}

pub(super) async fn run(
    args: &BackupArgs,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let context = match args.command.accepts_one_repository() {
        true => args.file.read_selected()?,
        false => args.file.read_all()?,
    };
    let backup_context = if args.command.is_read_only() { context } else { refuse_copy(context)? };
    let result = match &args.command {
        BackupCommand::List => list::list(&backup_context, cluster, format).await,
        BackupCommand::Now { fast } => back_up_now(&backup_context, cluster, *fast, format).await,
        BackupCommand::Timelines => timelines::timelines(&backup_context, cluster, format).await,
        BackupCommand::Check { no_repair } => {
            check::check(&backup_context, cluster, !no_repair, format).await
        }
        BackupCommand::Verify { whole } => {
            verify::verify(&backup_context, cluster, *whole, format).await
        }
        BackupCommand::Export(args) => export::backup(args, &backup_context, cluster, format).await,
        BackupCommand::ExportWal(args) => export::wal(args, &backup_context, cluster, format).await,
        BackupCommand::Retention(system) => {
            retention::show(system, &backup_context, cluster, format).await
        }
        BackupCommand::Keep(args) => retention::keep(args, &backup_context, cluster, format).await,
        BackupCommand::Expire(args) => {
            retention::expire(args, &backup_context, cluster, format).await
        }
        BackupCommand::Config(args) => config::run(args, &backup_context, cluster, format).await,
        BackupCommand::Resume(args) => {
            backup_resume::run(args, &backup_context, cluster, format).await
        }
        BackupCommand::Key => key::key(&backup_context, cluster).await,
        BackupCommand::RotateKey(args) => key::rotate(args, &backup_context, cluster, format).await,
        BackupCommand::AcceptRepository(args) => {
            accept::accept(args, &backup_context, cluster, format).await
        }
    };
    // A failed command can have changed the status too, as a failed test restore does.
    if let Some(node) = &backup_context.node
        && !matches!(
            args.command,
            BackupCommand::List
                | BackupCommand::Timelines
                | BackupCommand::Retention(_)
                | BackupCommand::Export(_)
                | BackupCommand::ExportWal(_)
        )
    {
        let is_selected = |name: &str| cluster.is_none_or(|wanted| wanted == name);
        for member in node.members.iter().filter(|member| is_selected(member.cluster.as_str())) {
            scheduler::request_refresh(&node.backup_status_path(member)).await;
        }
    }
    result
}

/// Selects the cluster member on this node to which a `hactl backup` command applies.
fn select_member(
    backup_context: &BackupContext,
    cluster: Option<&str>,
) -> Result<BackupMember, Failure> {
    let Some(node) = &backup_context.node else {
        return Err(Failure::Usage(
            "this command needs a node's hanode.toml, but --config names a file with backup \
             options only; run it on the node of a member"
                .to_owned(),
        ));
    };
    let members = node_config::members(node).map_err(failed)?;
    let mut matching = members.into_iter().filter(|m| cluster.is_none_or(|name| name == m.cluster));
    match (matching.next(), matching.next()) {
        (Some(member), None) => Ok(member),
        (None, _) => Err(failed("this node has no member of the selected cluster")),
        _ => Err(Failure::Usage(
            "this node has several members: select one with --cluster".to_owned(),
        )),
    }
}

async fn back_up_now(
    backup_context: &BackupContext,
    cluster: Option<&str>,
    fast: bool,
    format: Format,
) -> Result<(), Failure> {
    let member = select_member(backup_context, cluster)?;
    let repository = repositories::open_repository(&member, &backup_context.repositories)
        .await
        .map_err(failed)?;
    let (policy, progress) = (node_config::backup_policy(&backup_context.backup), Arc::default());
    let work = async {
        let summary = scheduler::take_base_backup(&member, &repository, &policy, fast, &progress)
            .await
            .map_err(failed)?;
        let can_be_restored =
            scheduler::wait_for_backup_wal(&repository, &summary).await.map_err(failed)?;
        Ok::<_, Failure>((summary, can_be_restored))
    };
    let (summary, can_be_restored) =
        with_progress(work, format, || file_progress_text(&progress)).await?;
    if let Some(damage) = summary.damage_message() {
        output::note(&damage)?;
    }
    if !can_be_restored {
        return Err(Failure::refused(
            format!(
                "backup {} was taken but cannot be restored yet: its WAL up to {} is not \
                 archived",
                summary.id, summary.stop
            ),
            "check the WAL archiving lag with `hactl status`; the backup becomes usable once its \
             WAL is archived",
        ));
    }
    output::value(format, &summary, || {
        let (all, new) = (bytes(summary.data_bytes), bytes(summary.new_bytes));
        format!(
            "backup {} of {} completed: {all} in total, {new} new\n",
            summary.id, member.cluster
        )
    })
}

/// Runs `work` and shows its progress until it completes.
pub(super) async fn with_progress<T>(
    work: impl Future<Output = T>,
    format: Format,
    progress_text: impl Fn() -> String,
) -> T {
    let mut line = Progress::new(format);
    let mut work = std::pin::pin!(work);
    loop {
        match tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
            Ok(done) => {
                line.clear();
                return done;
            }
            Err(_) => line.show(&progress_text()),
        }
    }
}

impl ProgressReporter for Format {
    async fn track<T>(&self, work: impl Future<Output = T>, step: Step<'_>) -> T {
        with_progress(work, *self, || step_text(step)).await
    }
}

fn step_text(step: Step<'_>) -> String {
    match step {
        Step::RestoreFiles(progress) => file_progress_text(progress),
        Step::ReplayToTarget { replay, total_segments } => {
            // The cluster may archive more WAL in the meantime.
            let done = replay.segments.load(Ordering::Relaxed);
            format!("WAL: segment {done} of at most {}", total_segments.max(done))
        }
        Step::FinishRestore => "finishing the restore".to_owned(),
        Step::FindPrimary => "checking that the other primary is down".to_owned(),
        Step::PauseFollower => "stopping the standby".to_owned(),
        Step::StopServer => "stopping PostgreSQL".to_owned(),
        Step::RestoreNewestBackup => "restoring the newest backup".to_owned(),
        Step::Rehearse(replay) => {
            format!("test start: WAL files replayed: {}", replay.segments.load(Ordering::Relaxed))
        }
        Step::AlignWithRepository => "comparing the data with the repository".to_owned(),
        Step::ReplayToEnd(replay) => {
            format!("WAL files replayed: {}", replay.segments.load(Ordering::Relaxed))
        }
    }
}

/// Formats the progress of copying the files of a backup.
pub(super) fn file_progress_text(progress: &quorate_backup::base::Progress) -> String {
    let done = progress.done.load(Ordering::Relaxed);
    match progress.total.load(Ordering::Relaxed) {
        0 => "waiting for PostgreSQL".to_owned(),
        total => format!("files: {}% of {}", done * 100 / total, bytes(total)),
    }
}
