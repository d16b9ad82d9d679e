//! `hactl backup export` and `export-wal`: files that PostgreSQL restores without Quorate.

use std::io::{self, BufWriter, IsTerminal as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use quorate_backup::base::BackupSummary;
use quorate_backup::export::{self, DropStart, ExportRange, WalExport};
use quorate_backup::restore::{Catalog, RecoveryTarget, UnreachableTarget};
use quorate_host::fs::{self, DirBuilder, File, OpenOptions};
use quorate_types::{Lsn, Timeline};
use serde::Serialize;

use super::retention::SystemIdArg;
use super::{BackupContext, failed, file_progress_text, with_progress};
use crate::failure::Failure;
use crate::render::output::{self, Format};

const BUFFER_BYTES: usize = 1 << 20;

/// Arguments of `hactl backup export`.
#[derive(Debug, Args)]
pub(super) struct ExportArgs {
    /// The tar file to create, or - for standard output
    #[arg(value_name = "FILE")]
    tar: PathBuf,
    /// The backup, as `hactl backup list` names it. Default: the newest good one
    #[arg(long, value_name = "BACKUP")]
    backup: Option<String>,
    #[command(flatten)]
    system: SystemIdArg,
}

/// Arguments of `hactl backup export-wal`.
#[derive(Debug, Args)]
pub(super) struct ExportWalArgs {
    /// The directory for the segments. They get the same owner as the directory
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Start where this backup starts. Default: the newest good one
    #[arg(long, value_name = "BACKUP", conflicts_with = "from")]
    backup: Option<String>,
    /// Start at this LSN
    #[arg(long, value_name = "LSN")]
    from: Option<Lsn>,
    /// End with the segment that contains this LSN. Default: the end of the WAL
    #[arg(long, value_name = "LSN")]
    to: Option<Lsn>,
    /// The timeline to follow. Default: the newest
    #[arg(long, value_name = "NUMBER")]
    timeline: Option<u32>,
    #[command(flatten)]
    system: SystemIdArg,
}

#[derive(Debug, Serialize)]
struct ExportedBackup<'a> {
    backup: &'a str,
    file: &'a Path,
}

#[derive(Debug, Serialize)]
struct ExportedWal<'a> {
    directory: &'a Path,
    files: usize,
    timeline: Timeline,
    from: Lsn,
    to: Lsn,
}

/// The named backup, or the one that a restore to the end of the WAL would start from.
fn choose_backup(catalog: &Catalog, name: Option<&str>) -> Result<BackupSummary, Failure> {
    let Some(name) = name else {
        return Ok(catalog.plan(&RecoveryTarget::Latest, None).map_err(failed)?.backup);
    };
    catalog.backups.readable.iter().find(|backup| backup.id == name).cloned().ok_or_else(|| {
        Failure::refused(format!("there is no readable backup {name}"), "see `hactl backup list`")
    })
}

pub(super) async fn backup(
    args: &ExportArgs,
    backup_context: &BackupContext,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let to_stdout = args.tar == Path::new("-");
    if to_stdout && io::stdout().is_terminal() {
        return Err(Failure::Usage(
            "refusing to write a tar file to a terminal: give a file name".to_owned(),
        ));
    }
    if !to_stdout && args.tar.symlink_metadata().is_ok() {
        let text = format!("{} already exists", args.tar.display());
        return Err(Failure::refused(text, "give a new file name, or - for standard output"));
    }
    let (cluster, repository) =
        args.system.open(backup_context, cluster, args.backup.as_deref()).await?;
    let backup = choose_backup(
        &backup_context.catalog(&repository, &cluster, None).await?,
        args.backup.as_deref(),
    )?;
    if let Some(damage) = backup.damage_message() {
        output::note(&damage)?;
    }
    let progress = Arc::default();
    if to_stdout {
        let stdout = BufWriter::with_capacity(BUFFER_BYTES, io::stdout());
        let written = export::archive(&repository, &backup.id, stdout, &progress).await;
        let (drops, mut stdout) = written.map_err(failed)?;
        stdout.flush()?;
        warn_of_drops_in_backup(&drops)?;
        return output::note(&format!("exported backup {}", backup.id));
    }
    let partial = PartialFile::create(&args.tar)?;
    let file = BufWriter::with_capacity(BUFFER_BYTES, partial.file.try_clone()?);
    let written = export::archive(&repository, &backup.id, file, &progress);
    let (drops, mut file) =
        with_progress(written, format, || file_progress_text(&progress)).await.map_err(failed)?;
    file.flush().map_err(write_error(&args.tar))?;
    partial.finish()?;
    warn_of_drops_in_backup(&drops)?;
    output::value(format, &ExportedBackup { backup: &backup.id, file: &args.tar }, || {
        format!("exported backup {} to {}; it is not encrypted\n", backup.id, args.tar.display())
    })
}

fn warn_of_drops_in_backup(drops: &[DropStart]) -> Result<(), Failure> {
    drops.iter().try_for_each(|DropStart { xid, .. }| {
        output::note(&format!(
            "warning: transaction {xid} drops a database or tablespace during this backup. To get \
             it, export an older backup"
        ))
    })
}

pub(super) async fn wal(
    args: &ExportWalArgs,
    backup_context: &BackupContext,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let (cluster, repository) =
        args.system.open(backup_context, cluster, args.backup.as_deref()).await?;
    let catalog =
        backup_context.catalog(&repository, &cluster, args.timeline.map(Timeline)).await?;
    let backup = choose_backup(&catalog, args.backup.as_deref())?;
    let from = args.from.unwrap_or(backup.start);
    if let Some(to) = args.to.filter(|to| *to <= from) {
        return Err(Failure::Usage(format!("--to {to}: must be after the start LSN {from}")));
    }
    let timeline = catalog.target_timeline().ok_or_else(|| failed(UnreachableTarget::NoWal))?;
    if let Some((_, end)) =
        catalog.missing_tail().filter(|(tail_timeline, _)| *tail_timeline >= timeline)
        && args.to.is_none()
        && args.timeline.is_none()
    {
        return Err(Failure::refused(
            format!("WAL was archived up to {end}, but its last part is missing or damaged"),
            "set the end LSN with --to; `hactl backup check` shows what is lost",
        ));
    }
    let archived = &catalog.timelines[&timeline];
    if args.from.is_none()
        && archived.history.shared_until(backup.stop_timeline, Lsn(0)) < backup.stop
        && backup.stop_timeline != timeline
    {
        return Err(Failure::refused(
            format!("backup {} is not in the history of timeline {timeline}", backup.id),
            format!(
                "add --timeline {}, or select an older backup with --backup",
                backup.stop_timeline
            ),
        ));
    }
    let segment_bytes =
        export::segment_bytes(&repository.repositories, &repository.cipher, &backup.id).await;
    let range =
        ExportRange { timeline, from, to: args.to, segment_bytes: segment_bytes.map_err(failed)? };
    let wal =
        WalExport::segments(&repository, range, &archived.wal_ranges).await.map_err(failed)?;
    let mut wal = wal.finding_drops(backup.version / 10_000);
    let directory = args.directory.as_path();
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .map_err(write_error(directory))?;
    let owner = directory.metadata().map_err(write_error(directory))?;
    let mut count = 0;
    while let Some((name, mut content)) = wal.next().await.map_err(failed)? {
        let path = directory.join(name);
        let (user, group) = (Some(owner.uid()), Some(owner.gid()));
        // Downloads continue while the file is written and synced.
        let written = tokio::task::spawn_blocking(move || {
            let mut partial = PartialFile::create(&path)?;
            io::copy(&mut content, &mut partial.file).map_err(write_error(&path))?;
            if nix::unistd::geteuid().is_root() {
                std::os::unix::fs::fchown(&partial.file, user, group)
                    .map_err(write_error(&path))?;
            }
            partial.finish()
        });
        written.await.map_err(failed)??;
        count += 1;
    }
    for DropStart { xid, lsn } in wal.drops() {
        output::note(&format!(
            "warning: transaction {xid} drops a database or tablespace, which a recovery to just \
             before its commit leaves unusable. To keep it, set recovery_target_lsn = '{lsn}' and \
             recovery_target_inclusive = off"
        ))?;
    }
    let to = wal.end();
    output::value(format, &ExportedWal { directory, files: count, timeline, from, to }, || {
        let (directory, count) = (directory.display(), output::counted(count, "file"));
        format!("exported {count} to {directory}: WAL from {from} to {to}, timeline {timeline}\n")
    })
}

fn write_error(path: &Path) -> impl FnOnce(io::Error) -> Failure {
    move |error| failed(format!("could not write {}: {error}", path.display()))
}

/// A temporary file that is renamed to its final name only when it is complete.
struct PartialFile {
    file: File,
    temporary: PathBuf,
    path: PathBuf,
}

impl PartialFile {
    fn create(path: &Path) -> Result<Self, Failure> {
        let mut temporary = path.to_owned();
        temporary.as_mut_os_string().push(format!(".partial-{}", std::process::id()));
        // An exclusive create follows no link that the directory's owner may have put there.
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary);
        Ok(Self { file: file.map_err(write_error(path))?, temporary, path: path.to_owned() })
    }

    fn finish(self) -> Result<(), Failure> {
        let done = self.file.sync_all().and_then(|()| fs::rename(&self.temporary, &self.path));
        done.map_err(write_error(&self.path))
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // After `finish` the temporary name no longer exists.
        let _ = fs::remove_file(&self.temporary);
    }
}
