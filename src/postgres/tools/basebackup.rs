//! Clones another member's data directory with `pg_basebackup` (PostgreSQL manual,
//! "pg_basebackup").
//!
//! An unfinished copy is never mistaken for a data directory. The copy is written to
//! `<pgdata>.new`, and is renamed into place only after `pg_basebackup` has finished and synced it
//! and its system identifier matches. The previous data directory is set aside. An interrupted copy
//! is completed by [`super::resume`].
//!
//! A fresh copy counts in no quorum until it has flushed WAL past an LSN that the primary had after
//! the copy finished.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::task::spawn_blocking;

use crate::config::conf::conninfo;
use crate::config::local_files;
use crate::data_dir::layout::{self, Layout};
use crate::data_dir::partial_copy::{PartialCopy, StagingLock};
use crate::files;
use crate::process::binaries::Binaries;
use crate::process::os_user::{self, Command, OsUser};
use crate::process::watchdog::ProgressSign;
use crate::sql::remote::RemoteServer;
use crate::tools::controldata::{self, ControlData};
use crate::tools::resume::{self, Resume};
use crate::tools::writeback::Writeback;
use crate::wal::database_copy::{UNREPEATABLE_COPY, has_unrepeatable_copy};
pub use quorate_types::pg_status::COPY_APPLICATION_NAME as APPLICATION_NAME;
use quorate_types::{Lsn, SystemId, Timeline, WallMillis};

/// Errors from cloning a data directory.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The server being cloned has another system identifier than this cluster.
    #[error("the source server has system identifier {found}, but the cluster has {expected}")]
    SystemIdMismatch { found: SystemId, expected: SystemId },
    #[error("could not find the start and end LSN in the output of pg_basebackup: {output}")]
    MissingLsns { output: String },
    /// The base backup was not installed as the data directory.
    #[error("could not install the cloned data directory: {0}")]
    Unfinished(String),
    #[error("the clone must be compared with its source again: {0}")]
    Outdated(String),
    #[error("could not resume the clone: {0}")]
    Resume(#[from] resume::Error),
    #[error(transparent)]
    File(#[from] files::Error),
    #[error(transparent)]
    Run(#[from] os_user::Error),
    /// The copy's `pg_control` cannot be read.
    #[error(transparent)]
    Control(#[from] controldata::Error),
    #[error(transparent)]
    Layout(#[from] layout::Error),
}

/// Connection parameters of the server to copy or rewind from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceServer {
    pub host: String,
    pub port: u16,
    /// Database role to connect as: the replication user for `pg_basebackup`, or the rewind user
    /// for `pg_rewind`.
    pub user: String,
    pub passfile: PathBuf,
    /// Extra libpq parameters, such as `sslmode`.
    pub connection: BTreeMap<String, String>,
}

impl SourceServer {
    /// Returns the connection string. Its timeouts detect an unreachable source within seconds.
    pub fn conninfo(&self, dbname: Option<&str>, application_name: &str) -> String {
        let port = self.port.to_string();
        let passfile = self.passfile.to_string_lossy();
        let options = crate::config::conf::member_options();
        let mut parameters: BTreeMap<&str, &str> = BTreeMap::from([
            ("connect_timeout", "5"),
            ("keepalives", "1"),
            ("keepalives_count", "3"),
            ("keepalives_idle", "5"),
            ("keepalives_interval", "2"),
            ("options", options.as_str()),
            ("tcp_user_timeout", "20000"),
        ]);
        parameters.extend(self.connection.iter().map(|(k, v)| (k.as_str(), v.as_str())));
        parameters.extend([
            ("host", self.host.as_str()),
            ("port", port.as_str()),
            ("user", self.user.as_str()),
            ("passfile", passfile.as_ref()),
            ("application_name", application_name),
        ]);
        parameters.extend(dbname.map(|name| ("dbname", name)));
        conninfo(parameters)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CopyProgress {
    pub bytes_done: u64,
    /// Estimated total size of the base backup in bytes. The estimate can grow during the copy.
    pub bytes_total: u64,
}

/// Parameters for cloning a data directory with `pg_basebackup`.
#[derive(Debug, Clone)]
pub struct CopyJob {
    pub source: SourceServer,
    /// The cluster's system identifier.
    pub system_id: SystemId,
    /// Replication slot that retains the WAL the copy needs. Without one, PostgreSQL uses a
    /// temporary slot, and WAL written between the copy and the first start may be removed.
    pub slot: Option<String>,
    /// Whether to create the replication slot on the server being cloned.
    pub create_slot: bool,
    /// Tablespace mapping: pairs of source directory and local directory.
    pub tablespaces: Vec<(PathBuf, PathBuf)>,
    /// WAL directory, if it is outside the data directory.
    pub wal_dir: Option<PathBuf>,
    /// Whether cloning preserves the PostgreSQL settings that were edited by hand on this host.
    /// False if they may be why PostgreSQL failed to start.
    pub keep_settings: bool,
    /// A program to run instead of `pg_basebackup`. It runs as our own OS user and must print the
    /// same output.
    pub custom_command: Option<CustomCommand>,
    /// The record with which a later attempt can resume this one. Without it, a failed copy is
    /// removed.
    pub partial: Option<PartialCopy>,
    /// The source with the rewind user's login, if the files of an earlier attempt are to be used.
    pub resume_from: Option<RemoteServer>,
    /// Maximum time without progress.
    pub timeout: Duration,
    /// Timestamp for the name under which the replaced data directory is set aside.
    pub at: WallMillis,
    /// Reason for replacing the old directory, used in its set-aside name.
    pub reason: String,
}

/// A replacement for `pg_basebackup`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CustomCommand {
    pub program: PathBuf,
    /// Arguments of the program that replaces `pg_basebackup`, including the path of the new data
    /// directory.
    pub arguments: Vec<OsString>,
}

/// Result of a base backup that was completed and installed as the data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyResult {
    /// The source's timeline when the copy started.
    pub timeline: Timeline,
    /// LSN at which the base backup's WAL starts.
    pub start: Lsn,
    /// LSN at which the base backup becomes consistent. Before the clone may count in a quorum, it
    /// must flush past a later LSN, which the caller gets from the primary.
    pub end: Lsn,
    pub control: ControlData,
    /// Path to which the old data directory was set aside.
    pub old_data_dir: Option<PathBuf>,
}

/// Clones the source server and replaces `layout.pgdata` with the copy. The caller must have
/// verified that no server runs on that directory. The copy has the source's settings, so call
/// [`crate::process::start::install`] before starting it. A failed copy is removed, unless it
/// can be resumed.
pub async fn copy(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
    job: &CopyJob,
    on_progress: impl FnMut(CopyProgress),
) -> Result<CopyResult, Error> {
    copy_then(binaries, user, layout, job, on_progress, || ()).await
}

/// Clones the source server like `copy`, but calls `finish` as soon as the clone has replaced the
/// data directory. That replacement continues if this future is dropped, so whatever `finish`
/// captures lives until then. If cloning fails, `finish` is dropped without being called.
pub async fn copy_then(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
    job: &CopyJob,
    on_progress: impl FnMut(CopyProgress),
    finish: impl FnOnce() + Send + 'static,
) -> Result<CopyResult, Error> {
    let copied = copy_new(binaries, user, layout, job, on_progress, finish).await;
    if let Err(error) = &copied {
        let is_resumable = match error {
            Error::Resume(error) => error.is_transient(),
            other => matches!(other, Error::Run(_) | Error::Outdated(_)),
        };
        let (layout, user) = (layout.clone(), user.clone());
        // The next attempt deals with any leftovers.
        let _ = spawn_blocking(move || layout.keep_partial_copy(&user, |_| is_resumable)).await;
    }
    copied
}

async fn copy_new(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
    job: &CopyJob,
    mut on_progress: impl FnMut(CopyProgress),
    finish: impl FnOnce() + Send + 'static,
) -> Result<CopyResult, Error> {
    let (task_layout, owner, task_job) = (layout.clone(), user.clone(), job.clone());
    let lock = spawn_blocking(move || prepare(&task_layout, &task_job, &owner)).await;
    let lock = Arc::new(lock.map_err(|e| Error::Unfinished(e.to_string()))??);
    let new = layout.new_dir();
    let tablespaces = job.tablespaces.iter().map(|(_, ours)| ours);
    let mut writeback = Writeback::new(tablespaces.chain([&new]).cloned().collect());
    let on_progress = |progress| {
        writeback.advance(progress);
        on_progress(progress);
    };
    let (start, timeline, end) = match job.partial.clone().zip(job.resume_from.clone()) {
        Some((partial, remote)) if job.custom_command.is_none() => {
            let outdated =
                PartialCopy { outdated_passes: partial.outdated_passes + 1, ..partial.clone() };
            let (layout, owner) = (layout.clone(), user.clone());
            let (binaries, user, job) = (binaries.clone(), user.clone(), job.clone());
            let resume = Resume { binaries, user, dir: new.clone(), job, partial, remote };
            let resumed = resume.run(lock.clone(), on_progress).await;
            if matches!(resumed, Err(resume::Error::DatabaseChanged)) {
                let recorded =
                    spawn_blocking(move || layout.record_partial_copy(&outdated, &owner));
                recorded.await.map_err(|e| Error::Unfinished(e.to_string()))??;
            }
            resumed?
        }
        _ => run_program(binaries, user, &new, job, on_progress).await?,
    };
    let control = controldata::read(binaries, user, &new).await?;
    if control.system_id != job.system_id {
        return Err(Error::SystemIdMismatch { found: control.system_id, expected: job.system_id });
    }
    // A custom command does not report at which LSN its files were complete.
    if job.custom_command.is_none() {
        let found = has_unrepeatable_copy(
            new.join("pg_wal"),
            control.segment_bytes,
            binaries.major(),
            start..end,
        );
        if found.await.map_err(|e| Error::Outdated(e.to_string()))? {
            return Err(Error::Outdated(UNREPEATABLE_COPY.to_owned()));
        }
    }
    let (task_layout, owner, job) = (layout.clone(), user.clone(), job.clone());
    let caller_alive = Arc::new(());
    let caller = Arc::downgrade(&caller_alive);
    let installed = spawn_blocking(move || {
        let _lock = lock;
        install(&task_layout, &job, &owner, &caller).inspect(|_| finish())
    });
    let installed = installed.await;
    drop(caller_alive);
    let old_data_dir = installed.map_err(|e| Error::Unfinished(e.to_string()))??;
    Ok(CopyResult { timeline, start, end, control, old_data_dir })
}

/// Locks the staging directory, empties it unless the copy is resumed, and records the copy.
fn prepare(layout: &Layout, job: &CopyJob, user: &OsUser) -> Result<StagingLock, Error> {
    let lock = StagingLock::acquire(&layout.new_dir())?;
    if job.resume_from.is_none() {
        layout.make_new_dir(user)?;
    }
    let external_dirs = job.tablespaces.iter().map(|(_, ours)| ours).chain(&job.wal_dir);
    layout.record_copy_dirs(&external_dirs.map(PathBuf::as_path).collect::<Vec<_>>(), user)?;
    if let Some(partial) = &job.partial {
        layout.record_partial_copy(partial, user)?;
    }
    Ok(lock)
}

/// Runs `pg_basebackup` or its replacement. Returns the start LSN, the timeline and the end LSN.
async fn run_program(
    binaries: &Binaries,
    user: &OsUser,
    new: &Path,
    job: &CopyJob,
    mut on_progress: impl FnMut(CopyProgress),
) -> Result<(Lsn, Timeline, Lsn), Error> {
    let mut line = Vec::new();
    let command = match &job.custom_command {
        None => basebackup_command(binaries, user, new, job),
        Some(custom) => {
            // The node's configuration and the repository's credentials can depend on any variable.
            let command = Command::new(&custom.program, &OsUser::current()?, job.timeout);
            command.inherit_env().args(&custom.arguments)
        }
    };
    // Activity would prove nothing: the process that streams WAL runs even if the copy hangs.
    let mut output = command
        .restart_timeout_on(ProgressSign::Output)
        .run_with(|chunk| {
            for byte in chunk {
                if !matches!(byte, b'\r' | b'\n') {
                    line.push(*byte);
                    continue;
                }
                if let Some(progress) = parse_progress(&String::from_utf8_lossy(&line)) {
                    on_progress(progress);
                }
                line.clear();
            }
        })
        .await?;
    if !output.success {
        output.stderr = diagnostics(&output.stderr);
    }
    let output = os_user::check_exit_status("pg_basebackup", output)?;
    parse_lsns(&output.stderr).ok_or(Error::MissingLsns { output: output.stderr })
}

/// Builds the `pg_basebackup` command that copies to `new`.
fn basebackup_command(binaries: &Binaries, user: &OsUser, new: &Path, job: &CopyJob) -> Command {
    let program = binaries.program("pg_basebackup");
    // Its WAL streaming child would outlive a killed daemon, and keep the slot.
    let mut command = Command::new(&program, user, job.timeout)
        .supervised()
        .current_dir(new)
        .arg("--no-clean")
        .args(["--format=plain", "--wal-method=stream", "--checkpoint=fast", "--no-password"])
        .args(["--progress", "--verbose", "--no-manifest", "--label", APPLICATION_NAME, "--pgdata"])
        .arg(new)
        .arg("--dbname")
        .arg(job.source.conninfo(None, APPLICATION_NAME));
    if let Some(slot) = &job.slot {
        command = command.arg("--slot").arg(slot);
        if job.create_slot {
            command = command.arg("--create-slot");
        }
    }
    if let Some(dir) = &job.wal_dir {
        command = command.arg("--waldir").arg(dir);
    }
    for (theirs, ours) in &job.tablespaces {
        let escape = |p: &PathBuf| p.to_string_lossy().replace('=', "\\=");
        let mapping = format!("{}={}", escape(theirs), escape(ours));
        command = command.arg("--tablespace-mapping").arg(mapping);
    }
    command
}

/// Installs a finished base backup as the data directory, unless `caller` shows that the clone was
/// canceled.
fn install(
    layout: &Layout,
    job: &CopyJob,
    user: &OsUser,
    caller: &Weak<()>,
) -> Result<Option<PathBuf>, Error> {
    local_files::copy_into_new(layout, &layout.new_dir(), job.keep_settings, user)?;
    // The copy now has its symlinks, so its external directories are removed along with it.
    layout.forget_copy_dirs()?;
    if caller.strong_count() == 0 {
        return Err(Error::Unfinished("cloning was canceled".to_owned()));
    }
    let old_data_dir = layout.install_new(job.at, &job.reason)?;
    // Any earlier incomplete data directory has now been set aside.
    layout.clear_incomplete()?;
    local_files::remove_saved(layout)?;
    layout.forget_partial_copy()?;
    Ok(old_data_dir)
}

/// Summarizes the output of a failed `pg_basebackup`, without progress lines. Errors come first,
/// because alarms are truncated to a few hundred bytes.
fn diagnostics(stderr: &str) -> String {
    let lines =
        stderr.split(['\r', '\n']).map(|line| line.trim().trim_start_matches("pg_basebackup: "));
    let lines: Vec<&str> =
        lines.filter(|line| !line.is_empty() && parse_progress(line).is_none()).collect();
    let mut kept: Vec<&str> = Vec::new();
    for prefixes in [["error:", "fatal:"], ["detail:", "hint:"], ["warning:", "could not"]] {
        let is_marked =
            |line: &&str| prefixes.iter().any(|prefix| line.to_lowercase().contains(prefix));
        for line in lines.iter().copied().filter(is_marked).take(2) {
            if !kept.contains(&line) {
                kept.push(line);
            }
        }
    }
    if kept.is_empty() { lines.join("; ") } else { kept.join("; ") }
}

/// Parses a progress line, such as `12345/67890 kB (18%), 0/1 tablespace`. Never panics.
pub fn parse_progress(line: &str) -> Option<CopyProgress> {
    let (done, rest) = line.trim_start().split_once('/')?;
    let (total, unit) = rest.split_once(' ')?;
    if !unit.starts_with("kB") {
        return None;
    }
    let bytes = |text: &str| text.parse::<u64>().ok()?.checked_mul(1024);
    Some(CopyProgress { bytes_done: bytes(done)?, bytes_total: bytes(total)? })
}

/// Extracts the start LSN, timeline and end LSN from the output of `pg_basebackup --verbose`. Never
/// panics.
pub fn parse_lsns(text: &str) -> Option<(Lsn, Timeline, Lsn)> {
    let after = |mark: &str| Some(text.split_once(mark)?.1.lines().next()?.trim());
    let (start, timeline) = after("write-ahead log start point: ")?.split_once(" on timeline ")?;
    let end = after("write-ahead log end point: ")?;
    Some((start.parse().ok()?, Timeline(timeline.parse().ok()?), end.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn canceled_copy_is_not_installed() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let layout = Layout::new(path("data"), path("run"), path("run"), path("log")).unwrap();
        let user = OsUser::current().unwrap();
        let job = CopyJob {
            source: SourceServer {
                host: String::new(),
                port: 0,
                user: String::new(),
                passfile: PathBuf::new(),
                connection: BTreeMap::new(),
            },
            system_id: SystemId(1),
            slot: None,
            create_slot: false,
            tablespaces: Vec::new(),
            wal_dir: None,
            keep_settings: true,
            custom_command: None,
            partial: None,
            resume_from: None,
            timeout: Duration::ZERO,
            at: WallMillis(0),
            reason: "test".to_owned(),
        };
        for dir in [&layout.pgdata, &layout.new_dir()] {
            std::fs::create_dir(dir).unwrap();
        }
        std::fs::write(layout.pgdata.join("old"), "").unwrap();
        let caller_alive = Arc::new(());
        let caller = Arc::downgrade(&caller_alive);
        let kept = install(&layout, &job, &user, &caller).unwrap().unwrap();
        assert!(kept.join("old").exists() && !layout.pgdata.join("old").exists());
        std::fs::create_dir(layout.new_dir()).unwrap();
        std::fs::write(layout.pgdata.join("new"), "").unwrap();
        drop(caller_alive);
        let refused = install(&layout, &job, &user, &caller);
        assert!(matches!(refused, Err(Error::Unfinished(_))), "{refused:?}");
        assert!(layout.pgdata.join("new").exists());
        assert_eq!(layout.list_aside().unwrap().len(), 1);
    }

    #[test]
    fn errors_are_kept_and_progress_is_dropped() {
        let stderr = "pg_basebackup: checkpoint completed\n 10/20 kB (50%), 0/1 tablespace\r\
                      WARNING:  checksum verification failed in file \"./base/5/1\"\n\
                      20/20 kB (100%), 1/1 tablespace\n\
                      pg_basebackup: error: checksum error occurred\n";
        let expected = "error: checksum error occurred; \
                        WARNING:  checksum verification failed in file \"./base/5/1\"";
        assert_eq!(diagnostics(stderr), expected);
        assert_eq!(diagnostics("10/20 kB (50%)\nkilled\n"), "killed");
    }

    #[test]
    fn output_is_parsed() {
        let progress = parse_progress("  1024/2048 kB (50%), 0/1 tablespace (/x)").unwrap();
        assert_eq!(progress, CopyProgress { bytes_done: 1 << 20, bytes_total: 2 << 20 });
        let text = "pg_basebackup: write-ahead log start point: 0/2000028 on timeline 3\n\
                    pg_basebackup: starting\n\
                    pg_basebackup: write-ahead log end point: 0/2000100\n";
        let found = parse_lsns(text).unwrap();
        assert_eq!(found, (Lsn(0x200_0028), Timeline(3), Lsn(0x200_0100)));
    }

    proptest! {
        #[test]
        fn parsers_never_panic(text in "\\PC*|[0-9/ kB(%]*") {
            let _ = parse_progress(&text);
            let _ = parse_lsns(&text);
        }
    }
}
