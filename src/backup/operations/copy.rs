//! `hanode copy`: clones a new member from the backups, like `pg_basebackup` but without load on
//! any member.
//!
//! It prints the same messages to standard error as `pg_basebackup`, so the caller needs only one
//! parser. The copy replays or includes the WAL up to the end of the archive, and streams from the
//! primary from there. Blocks that an interrupted copy has left are not downloaded again.

mod replay;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_config::Config;
use quorate_host::fs;
use quorate_postgres::data_dir::standalone;
use quorate_postgres::files;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::scratch_space::ScratchSpace;
use quorate_postgres::tools::controldata;
use quorate_postgres::wal::{Segment, timeline_history};
use quorate_types::{Lsn, Timeline};
use tokio::time::sleep;

use super::recover::{self, RecoveryJob};
use crate::Repositories;
use crate::base::{BackupList, Progress};
use crate::member::{BackupMember, node_config};
use crate::repositories::OpenRepository;
use crate::restore::{self, RecoveryTarget, select_backup_in_ranges, tablespaces};
use crate::wal::{self, WalFetcher, WalRange};

/// Interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// Subdirectory of the member's state directory to which WAL files are fetched.
const SPOOL_DIR: &str = "copy";
/// Up to this much WAL is always replayed rather than cloning the primary, however small the backup
/// is.
const REPLAY_BYTES_ALLOWED: u64 = 1 << 30;

/// Source and destination for cloning a member from the backups.
#[derive(Debug)]
pub struct CopyJob {
    pub cluster: String,
    /// Name of the local member that is cloned from the backups.
    pub member: String,
    /// PostgreSQL system identifier of the cluster to clone.
    pub system: String,
    /// The timeline of the primary that the copy is to follow.
    pub timeline: u32,
    /// The new data directory.
    pub data_dir: PathBuf,
    /// Separate WAL directory, if any.
    pub wal: Option<PathBuf>,
    /// Destination of each tablespace, by OID.
    pub tablespaces: Vec<(u32, PathBuf)>,
}

/// Parses a tablespace mapping of the form `OID=DIR`.
///
/// # Errors
/// The text does not have that form.
pub fn parse_tablespace_mapping(text: &str) -> Result<(u32, PathBuf), String> {
    let (number, dir) = text.split_once('=').ok_or("expected OID=DIR")?;
    Ok((number.parse().map_err(|_| "the tablespace OID is not a number")?, PathBuf::from(dir)))
}

/// Why a copy from the backups failed. The caller then clones another member.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid.
    #[error(transparent)]
    Settings(#[from] node_config::Error),
    /// The backups are not suitable for cloning this member.
    #[error("{0}")]
    Unusable(String),
    #[error(transparent)]
    Repository(#[from] crate::Error),
    /// Restoring the files failed.
    #[error(transparent)]
    Restore(#[from] restore::Error),
    #[error(transparent)]
    Replay(#[from] recover::Error),
    /// The restored control file cannot be read.
    #[error(transparent)]
    Control(#[from] controldata::Error),
    /// PostgreSQL's programs or OS user cannot be used.
    #[error("{0}")]
    Host(String),
    #[error(transparent)]
    History(#[from] timeline_history::Error),
    /// A file cannot be written.
    #[error(transparent)]
    File(#[from] files::Error),
}

pub(super) fn unusable<T>(reason: impl Into<String>) -> Result<T, Error> {
    Err(Error::Unusable(reason.into()))
}

fn host_error(error: impl ToString) -> Error {
    Error::Host(error.to_string())
}

/// Clones the member from the backups.
///
/// # Errors
/// The copy failed, and the contents of the destination are unusable.
pub async fn copy(config: &Config, job: &CopyJob) -> Result<(), Error> {
    let Some(backup) = &config.backup else {
        return unusable("the node configuration has no [backup] section");
    };
    let mut members = node_config::members(config)?.into_iter().zip(&config.members);
    let is_target = |m: &BackupMember| m.cluster == job.cluster && m.name == job.member;
    let Some((member, settings)) = members.find(|(member, _)| is_target(member)) else {
        return unusable("this node has no such member");
    };
    let user = OsUser::resolve(settings.run_as.as_deref()).map_err(host_error)?;
    if let Some(commands) = &backup.restore {
        return super::external_restore::copy(commands, settings, &user, job).await;
    }
    crate::tune_allocator();
    let (repositories, progress) =
        (node_config::open_repositories(backup)?, Arc::new(Progress::default()));
    let copied = async {
        let repository = OpenRepository::read_for(&member, &job.system, &repositories).await?;
        copy_from_repository(
            config,
            job,
            (settings, &user),
            (&repository, backup.threads),
            &progress,
        )
        .await
    };
    tokio::select! {
        copied = copied => copied,
        never = report_progress(&progress, &repositories) => match never {},
    }
}

async fn copy_from_repository(
    config: &Config,
    request: &CopyJob,
    (settings, user): (&quorate_config::MemberConfig, &OsUser),
    (repository, threads): (&OpenRepository, usize),
    progress: &Arc<Progress>,
) -> Result<(), Error> {
    let timeline = Timeline(request.timeline);
    let Some(wal_range) = repository.wal_range_of(timeline).await? else {
        return unusable("the repositories have no WAL of the primary's timeline yet");
    };
    let found = BackupList::read(&repository.repositories, &repository.cipher).await?;
    let suspect = repository.suspect_backups().await;
    let choice = select_backup_in_ranges(
        &found.readable,
        std::slice::from_ref(&wal_range),
        &RecoveryTarget::Latest,
        &suspect,
    );
    let chosen = choice.map_err(|refusal| Error::Unusable(refusal.to_string()))?.0.backup;
    if !chosen.is_good() {
        return unusable(format!("backup {} has damaged pages", chosen.id));
    }
    let behind = wal_range.to.0.saturating_sub(chosen.start.0);
    if behind > chosen.data_bytes.max(REPLAY_BYTES_ALLOWED) {
        return unusable(format!(
            "the newest backup is too old: {behind} bytes of WAL would have to be replayed"
        ));
    }
    let in_backup = tablespaces(&repository.repositories, &repository.cipher, &chosen.id).await?;
    let requested: BTreeMap<u32, PathBuf> = request.tablespaces.iter().cloned().collect();
    if !in_backup.keys().eq(requested.keys()) {
        return unusable("the tablespaces of the primary differ from those in the backup");
    }

    let job = restore::RestoreJob {
        data: request.data_dir.clone(),
        backup: chosen.id.clone(),
        tablespaces: requested,
        wal: request.wal.clone(),
        owner: Some((user.uid(), user.gid())),
        user: Some(user.clone()),
        threads,
        ..restore::RestoreJob::default()
    };
    restore::restore(&job, &repository.repositories, &repository.cipher, progress).await?;
    standalone::prepare_member_copy(&request.data_dir, user).map_err(host_error)?;
    let binaries = Binaries::find(settings.bin_dir.as_deref(), Some(chosen.version / 10_000), user);
    let binaries = binaries.await.map_err(host_error)?;
    let bytes = controldata::read(&binaries, user, &request.data_dir).await?.segment_bytes;
    let recovery = RecoveryJob {
        data: &request.data_dir,
        others: &config.member_data_dirs(),
        target: RecoveryTarget::Latest,
        inclusive: true,
        cut: None,
        timeline,
        segment_bytes: bytes,
        binaries: &binaries,
        user,
        program: &std::env::current_exe().map_err(host_error)?,
    };
    let (start, wal_range) = replay::catch_up(recovery, repository, chosen, progress).await?;
    let wal = request.data_dir.join("pg_wal");
    let backup_wal = BackupWal {
        repository,
        range: &wal_range,
        start,
        from: chosen.timeline,
        segment_bytes: bytes,
    };
    let spool = config.member_state_dir(settings).join(SPOOL_DIR);
    let (wal_space, spool_space) = (ScratchSpace::urgent(&wal), ScratchSpace::urgent(&spool));
    let download = backup_wal.download(&wal, user, spool, || print_progress(progress));
    wal_space.guard(spool_space.guard(download)).await.flatten().map_err(host_error)??;
    eprintln!("write-ahead log start point: {} on timeline {}", chosen.start, chosen.timeline);
    eprintln!("write-ahead log end point: {}", chosen.stop);
    Ok(())
}

/// Prints a progress line whenever cloning from the backups advances in any way, until dropped. The
/// caller aborts a clone that prints nothing, and with many files minutes can pass without a byte
/// being copied.
async fn report_progress(progress: &Progress, repositories: &Repositories) -> Infallible {
    let mut reported = None;
    loop {
        let counts = [&progress.done, &progress.steps].map(|count| count.load(Ordering::Relaxed));
        let now = Some((counts, repositories.response_count()));
        if now != reported {
            reported = now;
            print_progress(progress);
        }
        sleep(PROGRESS_INTERVAL).await;
    }
}

pub(super) fn print_progress(progress: &Progress) {
    let kilobytes = |bytes: &AtomicU64| bytes.load(Ordering::Relaxed) / 1024;
    let (done, total) = (kilobytes(&progress.done), kilobytes(&progress.total));
    let percent = (done * 100).checked_div(total).unwrap_or_default();
    eprintln!("{done}/{total} kB ({percent}%), 0/1 tablespace");
}

/// The WAL that a clone has not replayed, up to the end of the archive.
struct BackupWal<'a> {
    repository: &'a OpenRepository,
    range: &'a WalRange,
    start: Lsn,
    from: Timeline,
    segment_bytes: u64,
}

impl BackupWal<'_> {
    /// Downloads the WAL into `wal`, with the history files that lead to its timeline. Calls
    /// `on_file` for each file.
    async fn download(
        &self,
        wal: &Path,
        user: &OsUser,
        spool: PathBuf,
        on_file: impl Fn(),
    ) -> Result<(), Error> {
        let (repositories, bytes) = (&self.repository.repositories, self.segment_bytes);
        let write_error = |path: &Path| {
            let path = path.to_owned();
            move |error: io::Error| files::Error::new("write", &path, error)
        };
        let remove_spool = || match fs::remove_dir_all(&spool) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        };
        remove_spool().and_then(|()| fs::create_dir(&spool)).map_err(write_error(&spool))?;
        let timeline = self.range.timeline();
        let history = wal::ancestry(repositories, timeline).await?;
        let cipher = self.repository.cipher.clone();
        let mut fetcher =
            WalFetcher::new(repositories.clone(), cipher, timeline, bytes, spool.clone()).await?;
        // Files of PostgreSQL's OS user are accessed only with that user's privileges.
        let install = |path: &Path| {
            on_file();
            let to = wal.join(path.file_name().unwrap_or_default());
            let mut from = fs::open_own(path)?;
            user.run_as(|| {
                let mut options = fs::OpenOptions::new();
                let mut file =
                    options.write(true).create(true).truncate(true).mode(0o600).open(&to)?;
                io::copy(&mut from, &mut file)?;
                file.sync_all()
            })
            .flatten()?;
            fs::remove_file(path)
        };
        for entry in &history.entries {
            if let Some(path) = fetcher.get(&timeline_history::file_name(entry.timeline)).await? {
                install(&path).map_err(write_error(&path))?;
            }
        }
        if timeline > self.from {
            // Replay has fetched this file already.
            files::remove_if_exists(&wal.join(timeline_history::file_name(timeline)))?;
            // At startup, PostgreSQL probes timeline IDs upward and stops at the first gap.
            timeline_history::fill_history_gaps(wal, self.from, timeline, user)?;
        }
        if let Some(path) = fetcher.get(&timeline_history::file_name(timeline)).await? {
            install(&path).map_err(write_error(&path))?;
        }
        for number in self.start.0 / bytes..=self.range.to.0.saturating_sub(1) / bytes {
            let name = Segment { timeline: fetcher.timeline_of(number), number }.file_name(bytes);
            match fetcher.get(&name).await? {
                Some(path) => install(&path).map_err(write_error(&path))?,
                None => {
                    return unusable(format!(
                        "WAL segment {name} is missing from the repositories"
                    ));
                }
            }
        }
        drop(fetcher);
        remove_spool().map_err(write_error(&spool))?;
        Ok(files::sync_dir(wal)?)
    }
}
