//! Clones a member from the backups of an external tool, such as pgBackRest.
//!
//! One command restores the files and another fetches WAL. A member has no `restore_command`, so
//! all WAL that the tool has is fetched here. The rest comes from the primary.

use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_config::{MemberConfig, RestoreCommands};
use quorate_host::fs;
use quorate_postgres::data_dir::{backup_label, standalone};
use quorate_postgres::files;
use quorate_postgres::process::binaries::{Binaries, data_major_version};
use quorate_postgres::process::os_user::{Command, OsUser};
use quorate_postgres::process::watchdog::ProgressSign;
use quorate_postgres::tools::controldata;
use quorate_postgres::wal::Segment;
use quorate_postgres::wal::timeline_history::{self, TimelineHistory};
use quorate_types::{Lsn, Timeline};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::copy::{CopyJob, Error, print_progress, unusable};
use crate::base::Progress;

/// Maximum time for which a command may do no work. The agent terminates a command of the external
/// backup tool that writes nothing much sooner.
const STALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time without growth of the clone after which a slow measurement no longer counts as progress.
const NO_GROWTH_MAX: Duration = Duration::from_secs(30);
/// Interval between measurements of how much data the external restore command has written.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Shell prefix that kills the process group when the shell exits. To abort a copy the agent kills
/// this process, and the kernel then kills only the shell. Its children must not continue writing
/// where the next copy is made.
const KILL_GROUP_ON_EXIT: &str =
    "(while kill -0 $$; do sleep 0.1; done; kill -s KILL -- -$$) >/dev/null 2>&1 &";

/// A job that clones a member with the restore commands of an external backup tool.
struct ExternalRestore<'a> {
    commands: &'a RestoreCommands,
    user: &'a OsUser,
    job: &'a CopyJob,
}

/// Clones a member with the external backup tool's restore commands, and reports progress.
pub(super) async fn copy(
    commands: &RestoreCommands,
    settings: &MemberConfig,
    user: &OsUser,
    job: &CopyJob,
) -> Result<(), Error> {
    // A tool restores tablespaces to their original locations, which hold the member's old data.
    if !job.tablespaces.is_empty() {
        return unusable("restore_files_command is not used for a cluster with tablespaces");
    }
    let tool = ExternalRestore { commands, user, job };
    let progress = Arc::new(Progress::default());
    let measure = || measure_clone(tool.dirs(), user.clone(), progress.clone());
    let (start, timeline, stop) = tokio::select! {
        restored = tool.restore(settings) => restored?,
        never = report_growth(&progress, measure, || print_progress(&progress)) => match never {},
    };
    // A sync adds no bytes, and has its own timeout.
    let mut synced = std::pin::pin!(tool.sync());
    loop {
        print_progress(&progress);
        if let Ok(synced) = timeout(PROGRESS_INTERVAL, &mut synced).await {
            break synced?;
        }
    }
    eprintln!("write-ahead log start point: {start} on timeline {timeline}");
    eprintln!("write-ahead log end point: {stop}");
    Ok(())
}

impl ExternalRestore<'_> {
    fn dirs(&self) -> Vec<PathBuf> {
        self.job.wal.iter().chain([&self.job.data_dir]).cloned().collect()
    }

    fn command(&self, program: &str) -> Command {
        Command::new(Path::new(program), self.user, STALL_TIMEOUT)
            .restart_timeout_on(ProgressSign::Activity)
    }

    /// Returns a shell command that runs as PostgreSQL's OS user.
    fn shell(&self, line: &str) -> Command {
        self.command("/bin/sh")
            .args(["-c", line])
            .env("QUORATE_CLUSTER", &self.job.cluster)
            .env("QUORATE_MEMBER", &self.job.member)
            .env("QUORATE_DATA", &self.job.data_dir)
    }

    /// Fetches a WAL file from the external backup tool into `pg_wal`. Returns whether the tool has
    /// the file.
    async fn fetch(&self, name: &str) -> Result<bool, Error> {
        let to = self.job.data_dir.join("pg_wal").join(name);
        let line = self.commands.wal.replace("%f", name).replace("%p", "\"$QUORATE_TO\"");
        let output = self.shell(&line).env("QUORATE_TO", &to).run().await;
        let output = output.map_err(|error| Error::Host(error.to_string()))?;
        if !output.success {
            self.as_user(&to, || files::remove_if_exists(&to).map_err(io::Error::other))?;
        }
        Ok(output.success && to.exists())
    }

    /// Runs a file operation with only the privileges of PostgreSQL's OS user, who owns the files.
    fn as_user<T: Send>(
        &self,
        path: &Path,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> Result<T, Error> {
        let done = self.user.run_as(work).flatten();
        Ok(done.map_err(|error| files::Error::new("use", path, error))?)
    }

    /// Removes the files of an interrupted clone, because the tool expects empty directories. That
    /// can take minutes, and must not block the progress reports.
    async fn clear(&self) -> Result<(), Error> {
        for dir in self.dirs() {
            let (user, path) = (self.user.clone(), dir.clone());
            let cleared = spawn_blocking(move || super::work_dir::clear(&user, &path, None)).await;
            let cleared = cleared.map_err(io::Error::other).flatten();
            cleared.map_err(|error| files::Error::new("empty", &dir, error))?;
        }
        Ok(())
    }

    /// Restores the files and the WAL. Returns the backup's start LSN, timeline and end LSN.
    async fn restore(&self, own: &MemberConfig) -> Result<(Lsn, Timeline, Lsn), Error> {
        let (data, wal) = (&self.job.data_dir, self.job.data_dir.join("pg_wal"));
        self.clear().await?;
        let files = format!("{KILL_GROUP_ON_EXIT}\n{}", self.commands.files);
        if let Err(error) = self.shell(&files).run_ok().await {
            return unusable(format!("restore_files_command failed: {error}"));
        }
        let label = data.join("backup_label");
        let Some((start, from)) =
            backup_label::start(&self.as_user(&label, || fs::read_to_string(&label))?)
        else {
            return unusable("restore_files_command did not create a valid backup_label");
        };
        self.as_user(data, || self.prepare(&wal))?;
        standalone::prepare_member_copy(data, self.user)
            .map_err(|error| Error::Host(error.to_string()))?;
        let binaries =
            Binaries::find(own.bin_dir.as_deref(), data_major_version(data), self.user).await;
        let binaries = binaries.map_err(|error| Error::Host(error.to_string()))?;
        let control = controldata::read(&binaries, self.user, data).await?;
        let (bytes, timeline) = (control.segment_bytes, Timeline(self.job.timeline));

        self.fetch(&timeline_history::file_name(timeline)).await?;
        let history = timeline_history::read(&wal, timeline)?;
        let history = history.unwrap_or(TimelineHistory { timeline, entries: Vec::new() });
        // The end of a standby's backup is in its control file. The end of a primary's backup is in
        // the archived backup history file.
        let first = Segment::containing(from, start, bytes).file_name(bytes);
        let backup_history = format!("{first}.{:08X}.backup", start.0 % bytes);
        let mut stop = control.min_recovery.max(start);
        if self.fetch(&backup_history).await? {
            let backup_history = wal.join(backup_history);
            let text = self.as_user(&backup_history, || fs::read_to_string(&backup_history))?;
            stop = backup_label::stop_lsn(&text).map_or(stop, |at| at.max(stop));
        }
        let ends_on = control.newest_timeline().max(from);
        if history.timeline_of(start) != from || history.shared_until(ends_on, Lsn(0)) < stop {
            return unusable(format!(
                "the backup from restore_files_command is not in the history of timeline \
                 {timeline}"
            ));
        }
        for entry in history.entries.iter().filter(|entry| entry.timeline >= from) {
            self.fetch(&timeline_history::file_name(entry.timeline)).await?;
        }
        if timeline > from {
            // At startup, PostgreSQL probes timeline IDs upward and stops at the first gap.
            let own = wal.join(timeline_history::file_name(timeline));
            self.as_user(&own, || fs::remove_file(&own))?;
            timeline_history::fill_history_gaps(&wal, from, timeline, self.user)?;
            files::write_atomic(&own, history.render().as_bytes(), 0o600, self.user)?;
        }
        let mut end = Lsn(start.0 - start.0 % bytes);
        loop {
            // A segment is read from the newest timeline that begins in it.
            let segment_timeline = history.timeline_of(Lsn(end.0 + bytes - 1));
            if !self
                .fetch(&Segment::containing(segment_timeline, end, bytes).file_name(bytes))
                .await?
            {
                break;
            }
            end.0 += bytes;
        }
        if end <= start || end < stop {
            return unusable(format!("restore_wal_command could not fetch the WAL at {end}"));
        }
        Ok((start, from, stop))
    }

    /// Syncs the clone, because not every tool syncs what it writes.
    async fn sync(&self) -> Result<(), Error> {
        for dir in self.dirs() {
            let synced = self.command("/bin/sync").arg("-f").arg(dir).run_ok().await;
            synced.map_err(|error| Error::Host(error.to_string()))?;
        }
        Ok(())
    }

    /// Removes what the external backup tool prepared for its own recovery, and creates the WAL
    /// directory at its configured location.
    fn prepare(&self, wal: &Path) -> io::Result<()> {
        let ignore_missing = |removed: io::Result<()>| match removed {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        };
        for name in ["recovery.signal", "standby.signal", "postmaster.pid"] {
            ignore_missing(fs::remove_file(self.job.data_dir.join(name)))?;
        }
        // A file system snapshot has the source's slots, which would retain WAL here forever.
        let slots = self.job.data_dir.join("pg_replslot");
        ignore_missing(fs::remove_dir_all(&slots))?;
        fs::create_dir(&slots)?;
        // If `pg_wal` is a symlink, only the link is removed: it points to the WAL of the server
        // that was backed up.
        ignore_missing(fs::remove_dir_all(wal))?;
        if let Some(wal_dir) = &self.job.wal {
            fs::symlink(wal_dir, wal)?;
        }
        fs::create_dir_all(wal.join("archive_status"))
    }
}

/// Calls `report` whenever the size of the clone changes, until dropped. The agent aborts a clone
/// that reports nothing, and with many files one measurement can take minutes. So a measurement that
/// advances is reported too, unless earlier ones have shown that the clone no longer grows.
async fn report_growth<F: Future<Output = u64>>(
    progress: &Progress,
    measure: impl Fn() -> F,
    report: impl Fn(),
) -> Infallible {
    let (mut changed_at, mut is_growing) = (Instant::now(), true);
    loop {
        let (started, mut measured) = (Instant::now(), std::pin::pin!(measure()));
        let bytes = loop {
            let steps = progress.steps.load(Ordering::Relaxed);
            match timeout(PROGRESS_INTERVAL, &mut measured).await {
                Ok(bytes) => break bytes,
                Err(_) if is_growing && progress.steps.load(Ordering::Relaxed) != steps => report(),
                Err(_) => {}
            }
        };
        if progress.done.swap(bytes, Ordering::Relaxed) != bytes {
            progress.total.store(bytes, Ordering::Relaxed);
            changed_at = Instant::now();
            report();
        }
        is_growing = started.saturating_duration_since(changed_at) < NO_GROWTH_MAX;
        sleep(PROGRESS_INTERVAL).await;
    }
}

async fn measure_clone(dirs: Vec<PathBuf>, user: OsUser, progress: Arc<Progress>) -> u64 {
    let measure = move || user.run_as(|| dirs.iter().map(|dir| disk_usage(dir, &progress)).sum());
    spawn_blocking(measure).await.ok().and_then(Result::ok).unwrap_or_default()
}

/// Returns the disk usage of the files under a directory, in bytes. Each file is a step of `progress`.
fn disk_usage(dir: &Path, progress: &Progress) -> u64 {
    use std::os::unix::fs::MetadataExt as _;
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_usage(&entry.path(), progress),
        metadata => metadata.map_or(0, |metadata| metadata.blocks() * 512),
    };
    fs::read_dir(dir).into_iter().flatten().flatten().inspect(|_| progress.step()).map(bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_measurement_is_progress_only_while_the_clone_grows() {
        // Growth per measurement, whether the measurement hangs, whether the agent would abort.
        for (growth, hangs, expected) in [(1, false, false), (0, false, true), (1, true, true)] {
            let (progress, reported) = (&Progress::default(), tokio::sync::Notify::new());
            let measure = || async move {
                for _file in 0..300 {
                    sleep(Duration::from_secs(if hangs { 3600 } else { 1 })).await;
                    progress.step();
                }
                (progress.done.load(Ordering::Relaxed) + growth).max(1)
            };
            let abort = async {
                while timeout(Duration::from_secs(30), reported.notified()).await.is_ok() {}
            };
            let is_aborted = tokio::select! {
                never = report_growth(progress, measure, || reported.notify_one()) => match never {},
                aborted = timeout(Duration::from_secs(3000), abort) => aborted.is_ok(),
            };
            assert_eq!(is_aborted, expected, "{growth} {hangs}");
        }
    }
}
