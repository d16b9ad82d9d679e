//! Replays WAL in a restored data directory.
//!
//! PostgreSQL runs as a standalone server: no client can connect, and it does not archive. At the
//! target it is either promoted and shut down ([`recover`]), or stopped with its WAL ending there
//! ([`recover_and_truncate`], [`recover_and_pause`]). Only the test start before the promotion of a
//! standby cluster remains a standby.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_host::fs;
use quorate_postgres::auth::credentials::{Login, Password, SUPERUSER};
use quorate_postgres::auth::login_fallback::{DEFAULT_DATABASE, LoginFallback};
use quorate_postgres::data_dir::standalone;
use quorate_postgres::files;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::{Command, OsUser};
use quorate_postgres::sql::connection::{Error as SqlError, LocalTarget as Server};
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::tools::controldata;
use quorate_postgres::wal::wal_truncate::{truncate_ancestors, truncate_wal};
use quorate_types::lock::MutexExt as _;
use quorate_types::{Lsn, Timeline, shell};
use tokio::net::UnixListener;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::invalid_databases::{self, InvalidDatabase};
use super::limits::ReplayLimits;
use super::paused::PausedRestore;
use super::replay_end::{ReplayEnd, find_unreplayed};
use super::tablespace_guard::TablespaceGuard;
use super::{fetch, spool, work_dir};
use crate::repositories::OpenRepository;
use crate::restore::{RecoverySettings, RecoveryTarget, TargetAction, server_in};
use crate::wal::drops::EarlyStop;
use crate::wal::{self, DamageStop, WalFetcher};

/// Timeout for WAL recovery. It is effectively unlimited, because recovery takes as long as there
/// is WAL to replay.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30 * 24 * 3600);
/// Interval between checks of the recovering PostgreSQL server's state.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for the shutdown, including its checkpoint.
const STOP_TIMEOUT: Duration = Duration::from_secs(3600);
/// Timeout for queries to a server that pauses at the target.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for running this program with `--version`.
const VERSION_TIMEOUT: Duration = Duration::from_secs(30);
/// Socket in the spool directory on which PostgreSQL requests WAL.
const WAL_SOCKET: &str = "log.sock";
/// The server's client authentication file in the spool directory.
const HBA_FILE: &str = "pg_hba.conf";
/// Port number in the name of the server's socket.
pub(crate) const PORT: &str = standalone::PORT;
/// A recovery target LSN so high that replay never reaches it.
const UNREACHABLE_LSN: Lsn = Lsn(u64::MAX >> 1);

/// Why a recovery failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be written.
    #[error("{}: {reason}", path.display())]
    File { path: PathBuf, reason: io::Error },
    /// The WAL cannot be truncated.
    #[error(transparent)]
    Wal(#[from] files::Error),
    /// The control file cannot be read.
    #[error(transparent)]
    Control(#[from] controldata::Error),
    /// The configuration files cannot be rewritten.
    #[error(transparent)]
    Configuration(#[from] standalone::Error),
    #[error(transparent)]
    Repository(#[from] crate::Error),
    /// PostgreSQL's OS user cannot run the `restore_command`.
    #[error("user {user} cannot run {}, which is the restore_command that fetches WAL: {reason}", program.display())]
    Program {
        user: String,
        /// Path of the copy of this executable in the spool directory, which PostgreSQL runs as its
        /// `restore_command`.
        program: PathBuf,
        reason: String,
    },
    #[error(
        "PostgreSQL did not reach the recovery target: {reason}\nEnd of the server log:\n{log}"
    )]
    Recovery {
        /// Why the recovery failed, as far as it is known.
        reason: String,
        /// The last lines of the server log.
        log: String,
    },
}

/// Progress and errors of a running recovery.
#[derive(Debug, Default)]
pub struct RecoveryProgress {
    /// Number of distinct WAL segments that PostgreSQL has received.
    pub segments: AtomicU64,
    /// Number of the WAL segment after the newest one that PostgreSQL has received.
    next_segment: AtomicU64,
    problem: Mutex<Option<String>>,
    repository_unreachable: AtomicBool,
    /// Start LSN of the last record, if the WAL ended before the target.
    last_record: Mutex<Option<Lsn>>,
    finished: AtomicBool,
    /// Whether the server has `recovery_target_timeline = latest`, as every member has.
    pub(super) seeks_latest: bool,
    /// Whether the server has received a segment of the job's timeline.
    pub(crate) has_target_timeline: AtomicBool,
    /// Set if damaged WAL ends the replay instead of failing it.
    damage: Option<DamageStop>,
    /// If set, the replay fails instead of entering a drop after this LSN that contains its target.
    pub(super) drop_scan_start: Option<Lsn>,
    /// The target with which such a replay can continue.
    pub(super) early_stop: OnceLock<EarlyStop>,
    /// The databases that are unusable at the target of such a replay.
    pub(super) invalid_databases: Mutex<Option<Result<Vec<InvalidDatabase>, SqlError>>>,
}

impl RecoveryProgress {
    /// Creates the progress tracker for a server that the agent runs.
    pub(crate) fn for_member() -> Self {
        Self { seeks_latest: true, ..Self::default() }
    }

    /// Creates the progress tracker for a replay that treats damaged WAL as the end of the WAL. The
    /// caller must check `stop` afterwards.
    pub fn stopping_at_damage(stop: &DamageStop) -> Self {
        Self { damage: Some(stop.clone()), ..Self::default() }
    }

    /// Returns whether the target was a time with no later commit in the WAL, so that all WAL was
    /// replayed.
    pub fn is_at_end(&self) -> bool {
        self.finished.load(Ordering::Relaxed)
    }

    /// Whether damage has ended the WAL.
    pub(super) fn is_damaged(&self) -> bool {
        self.damage.as_ref().is_some_and(|stop| stop.get().is_some())
    }

    /// Inspects a server that has reached its target, if the replay was to avoid drops.
    async fn find_invalid_databases(&self, job: &RecoveryJob<'_>, socket_dir: PathBuf) {
        if self.drop_scan_start.is_some() {
            let found = invalid_databases::find(socket_dir, job.binaries.major()).await;
            *self.invalid_databases.lock_unpoisoned() = Some(found);
        }
    }

    /// Counts a fetched WAL segment as progress, unless a restarted replay requests it again.
    pub(crate) fn count_segment(&self, number: u64) {
        if self.next_segment.fetch_max(number + 1, Ordering::Relaxed) <= number {
            self.segments.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Takes the last error, so that it is reported only once.
    pub(crate) fn take_error(&self) -> Option<String> {
        self.problem.lock_unpoisoned().take()
    }

    pub(crate) fn record_error(&self, problem: &crate::Error) {
        let unreachable = matches!(problem, crate::Error::Repository { .. });
        self.repository_unreachable.store(unreachable, Ordering::Relaxed);
        *self.problem.lock_unpoisoned() = Some(problem.to_string());
    }

    /// Returns whether the last error was an unreachable repository, which says nothing about the
    /// state of the WAL.
    pub(crate) fn was_repository_unreachable(&self) -> bool {
        self.repository_unreachable.load(Ordering::Relaxed)
    }
}

/// Parameters of a recovery.
#[derive(Debug, Clone)]
pub struct RecoveryJob<'a> {
    /// A data directory that was just restored.
    pub data: &'a Path,
    /// Data directories of the members on this machine, running or not. Their files must not be
    /// modified.
    pub others: &'a [PathBuf],
    /// Recovery target.
    pub target: RecoveryTarget,
    /// Value of `recovery_target_inclusive`.
    pub inclusive: bool,
    /// LSN at which the WAL is treated as ending, because a gap follows.
    pub cut: Option<Lsn>,
    /// Recovery target timeline.
    pub timeline: Timeline,
    /// WAL segment size.
    pub segment_bytes: u64,
    pub binaries: &'a Binaries,
    /// OS user that runs PostgreSQL.
    pub user: &'a OsUser,
    /// Path of this executable, which PostgreSQL runs to fetch WAL. PostgreSQL's OS user need not
    /// have access to it.
    pub program: &'a Path,
}

/// Replays WAL to the target, then promotes the server and shuts it down. Without a target, the caller
/// must check the result with `find_unreplayed`.
///
/// # Errors
/// The target was not reached. The data directory can be restored again.
pub async fn recover(
    job: &RecoveryJob<'_>,
    repository: &OpenRepository,
    progress: &RecoveryProgress,
) -> Result<(), Error> {
    let end = wal_end_for_time_target(job, repository).await?;
    let inspect =
        move |spool| -> BoxFuture<'_, ()> { Box::pin(progress.find_invalid_databases(job, spool)) };
    let run = |job| recover_with(job, repository, progress, None, inspect);
    let first = run(job).await;
    match job_to_last_record(job, repository, progress, end.filter(|_| first.is_err())).await? {
        Some(retry) => run(&retry).await,
        None => first,
    }
}

/// Returns the current end of the archived WAL if the target is a time. Returns `None` if there is
/// a gap, because the commits in it are unknown.
async fn wal_end_for_time_target(
    job: &RecoveryJob<'_>,
    repository: &OpenRepository,
) -> Result<Option<Lsn>, Error> {
    match job.target {
        RecoveryTarget::Time(_) if job.cut.is_none() => {
            match repository.wal_range_of(job.timeline).await {
                // The damage may be after the target.
                Err(crate::Error::Damaged { .. }) => Ok(None),
                wal_range => Ok(wal_range?.map(|wal_range| wal_range.to)),
            }
        }
        _ => Ok(None),
    }
}

/// Returns a follow-up job for a recovery that replayed all WAL up to `end` without reaching its
/// target time. The job targets the last replayed record instead. PostgreSQL detects a target time
/// only by the first commit after it, and there may be none.
async fn job_to_last_record<'a>(
    job: &RecoveryJob<'a>,
    repository: &OpenRepository,
    progress: &RecoveryProgress,
    end: Option<Lsn>,
) -> Result<Option<RecoveryJob<'a>>, Error> {
    let last = progress.last_record.lock_unpoisoned().take();
    let Some((last, end)) = last.zip(end) else { return Ok(None) };
    // Damaged WAL may have had commits before that time.
    if progress.is_damaged() && matches!(job.target, RecoveryTarget::Time(_)) {
        return Ok(None);
    }
    if let Some(unreplayed) = find_unreplayed(job, repository, ReplayEnd::After(last), end).await? {
        let reason = format!("{unreplayed}: use `--lsn {last}` to restore everything before it");
        return Err(crate::Error::Refused(reason).into());
    }
    progress.finished.store(true, Ordering::Relaxed);
    // Target the last replayed record, not the latest WAL, which may have received a later commit
    // meanwhile.
    Ok(Some(RecoveryJob { target: RecoveryTarget::Lsn(last), inclusive: true, ..job.clone() }))
}

/// Returns the start LSN of the last record if the server log shows that the WAL ended before the
/// target. An invalid record looks the same.
fn ended_before_target(log: &str) -> Option<Lsn> {
    let (_, after) = log.rsplit_once("redo done at ")?;
    let ended = after.contains("recovery ended before configured recovery target was reached");
    after.split_whitespace().next()?.parse().ok().filter(|_| ended)
}

/// Replays WAL to the target and truncates it there, so that the server has nothing more to replay
/// when started as a standby. Returns the end LSN.
///
/// # Errors
/// The target was not reached. The data directory can be restored again.
pub async fn recover_and_truncate(
    job: &RecoveryJob<'_>,
    repository: &OpenRepository,
    progress: &RecoveryProgress,
) -> Result<Lsn, Error> {
    let (job, end) = match job.target {
        // PostgreSQL pauses only at a target, so a first pass finds the last record.
        RecoveryTarget::Latest => (
            &RecoveryJob { target: RecoveryTarget::Lsn(UNREACHABLE_LSN), ..job.clone() },
            Some(Lsn(0)),
        ),
        _ => (job, wal_end_for_time_target(job, repository).await?),
    };
    let first = replay_and_truncate(job, repository, progress).await;
    match job_to_last_record(job, repository, progress, end.filter(|_| first.is_err())).await? {
        Some(retry) => replay_and_truncate(&retry, repository, progress).await,
        None => first,
    }
}

/// Like [`recover_and_truncate`], and leaves a standalone server that starts read-only at the
/// target.
///
/// # Errors
/// As [`recover_and_truncate`].
pub async fn recover_and_pause(
    job: &RecoveryJob<'_>,
    repository: &OpenRepository,
    progress: &RecoveryProgress,
) -> Result<Lsn, Error> {
    let end = recover_and_truncate(job, repository, progress).await?;
    let history =
        wal::usable_ancestry(&repository.repositories, &repository.cipher, job.timeline).await?;
    let timeline = history.timeline_of(Lsn(end.0.saturating_sub(1)));
    let mut required = ReplayLimits::read(job, true).await?;
    required.include_settings(&standalone::read_set_overrides(job.data)?);
    let mut required = required.parameters();
    required.push(("hot_standby", "on".to_owned()));
    // `pg_wal` also has the history files of later timelines.
    required.push(("recovery_target_timeline", timeline.to_string()));
    standalone::finish(job.data, job.user, &required)?;
    PausedRestore::write(job, end)?;
    Ok(end)
}

async fn replay_and_truncate(
    job: &RecoveryJob<'_>,
    repository: &OpenRepository,
    progress: &RecoveryProgress,
) -> Result<Lsn, Error> {
    let mut limits = ReplayLimits::read(job, true).await?;
    loop {
        let callback = move |spool: PathBuf| -> BoxFuture<'_, Result<Lsn, String>> {
            Box::pin(async move {
                let end = wait_until_paused(job.data, spool.clone()).await?;
                progress.find_invalid_databases(job, spool).await;
                Ok(end)
            })
        };
        let replayed = replay_once(
            job,
            repository,
            progress,
            ReplayMode::Pause,
            &mut limits,
            &mut Some(callback),
        )
        .await;
        // A hot standby pauses or exits where the WAL requires higher limits.
        let log = match &replayed {
            Err(Error::Recovery { log, .. }) => log.as_str(),
            _ => "",
        };
        if limits.raise(job, log).await {
            continue;
        }
        let end = replayed?.map_err(|reason| Error::Recovery { reason, log: String::new() })?;
        let history =
            wal::usable_ancestry(&repository.repositories, &repository.cipher, job.timeline)
                .await?;
        let (wal, bytes) = (job.data.join("pg_wal"), job.segment_bytes);
        job.user
            .run_as(|| truncate_wal(&wal, &history, end, bytes))
            .map_err(file_error(&wal))??;
        return Ok(end);
    }
}

/// Callback that changes the `-c` options of a recovering PostgreSQL server just before it starts.
/// It receives the recovery's spool directory.
pub type AdjustOptions<'a> =
    &'a (dyn Fn(&Path, &mut Vec<(String, String)>) -> io::Result<()> + Sync);

/// Runs a standby that replays WAL as it arrives, until the callback returns. Its server limits,
/// such as `max_connections`, are at least `least`.
///
/// # Errors
/// PostgreSQL cannot continue from this data.
pub async fn run_standby<'a, T>(
    job: &RecoveryJob<'_>,
    repository: &OpenRepository,
    progress: &RecoveryProgress,
    least: &BTreeMap<&'static str, u64>,
    adjust: AdjustOptions<'_>,
    callback: impl FnOnce(PathBuf) -> BoxFuture<'a, T>,
) -> Result<T, Error> {
    let history = wal::ancestry(&repository.repositories, job.timeline).await?;
    let (wal, bytes) = (job.data.join("pg_wal"), job.segment_bytes);
    job.user.run_as(|| truncate_ancestors(&wal, &history, bytes)).map_err(file_error(&wal))??;
    let mut limits = ReplayLimits::read(job, true).await?;
    limits.include(least);
    replay_once(
        job,
        repository,
        progress,
        ReplayMode::Standby(adjust),
        &mut limits,
        &mut Some(callback),
    )
    .await
}

/// How PostgreSQL runs while it replays WAL, and what it does at the recovery target.
#[derive(Clone, Copy)]
enum ReplayMode<'a> {
    /// PostgreSQL is promoted when it reaches the recovery target.
    Promote,
    /// A server that is promoted at the target and isolated from the rest of the machine: see
    /// [`recover_with`].
    Isolated(&'a Path),
    /// PostgreSQL runs as a hot standby and pauses at the recovery target.
    Pause,
    /// PostgreSQL runs as a hot standby and keeps replaying WAL as it arrives.
    Standby(AdjustOptions<'a>),
}

/// Replays WAL, then runs the callback before the server is shut down. The callback receives the
/// socket directory. Any user who can open that socket is trusted.
///
/// If an isolation directory is given, WAL files are fetched into it, and the server runs with no
/// network, little memory, the lowest CPU and I/O priority, and no protection against power loss.
///
/// # Errors
/// As [`recover`].
pub async fn recover_with<'a, T>(
    job: &RecoveryJob<'_>,
    repository: &OpenRepository,
    progress: &RecoveryProgress,
    isolation_dir: Option<&Path>,
    callback: impl FnOnce(PathBuf) -> BoxFuture<'a, T>,
) -> Result<T, Error> {
    let mode = isolation_dir.map_or(ReplayMode::Promote, ReplayMode::Isolated);
    let (mut limits, mut callback) = (ReplayLimits::read(job, false).await?, Some(callback));
    loop {
        let replayed =
            replay_once(job, repository, progress, mode, &mut limits, &mut callback).await;
        match &replayed {
            Err(Error::Recovery { log, .. })
                if callback.is_some()
                    && ended_before_target(log).is_none()
                    && limits.raise(job, log).await => {}
            _ => return replayed,
        }
    }
}

/// Starts PostgreSQL for one attempt at WAL replay. The callback is consumed once the server
/// accepts connections.
async fn replay_once<'a, T>(
    job: &RecoveryJob<'_>,
    repository: &OpenRepository,
    progress: &RecoveryProgress,
    mode: ReplayMode<'_>,
    limits: &mut ReplayLimits,
    callback: &mut Option<impl FnOnce(PathBuf) -> BoxFuture<'a, T>>,
) -> Result<T, Error> {
    let isolation_dir = match mode {
        ReplayMode::Isolated(wal_dir) => Some(wal_dir),
        ReplayMode::Promote | ReplayMode::Pause | ReplayMode::Standby(_) => None,
    };
    *progress.last_record.lock_unpoisoned() = None;
    let spool = spool::path_for(job.data);
    let follows = matches!(mode, ReplayMode::Standby(_));
    let _lock = spool::acquire(job.user, &spool).await.map_err(file_error(&spool))?;
    let stale_lock =
        spool::clear_stale_lock_file(job.user, job.data).map_err(file_error(job.data))?;
    if follows && server_in(job.data).is_some() {
        // The agent has started a server in the meantime, and owns its files.
        return Err(file_error(job.data)(io::Error::other(
            "a server is running in this directory",
        )));
    }
    standalone::detach(job.data, job.user, None)?;
    limits.include_settings(&standalone::read_set_overrides(job.data)?);
    prepare_files(job, &spool, follows)?;
    let listener = listen(job.user, &spool)?;
    let (repositories, cipher) = (repository.repositories.clone(), repository.cipher.clone());
    let wal_dir = isolation_dir.unwrap_or(&spool).to_owned();
    let log =
        WalFetcher::new(repositories, cipher, job.timeline, job.segment_bytes, wal_dir).await?;
    let log = progress.damage.iter().fold(log.cut_at(job.cut), WalFetcher::stop_at_damage);

    let program = ensure_runnable(job, &spool).await?;
    let mut server =
        Command::new(&job.binaries.program("postgres"), job.user, RECOVERY_TIMEOUT).arg("-D");
    server = server.arg(job.data);
    let options =
        server_options(job, &program, &spool, mode).into_iter().chain(limits.parameters());
    let mut options: Vec<_> = options.map(|(name, value)| (name.to_owned(), value)).collect();
    if let ReplayMode::Standby(adjust) = mode {
        adjust(&spool, &mut options).map_err(file_error(&spool))?;
    }
    for (name, value) in options {
        server = server.arg("-c").arg(format!("{name}={value}"));
    }
    if isolation_dir.is_some() {
        server = server.isolated();
    }
    let mut tablespaces = TablespaceGuard::new(job, follows).map_err(file_error(job.data))?;
    let (exited, abort) = (AtomicBool::new(false), Notify::new());
    let serving = async {
        let ended = server.run_until(abort.notified()).await;
        exited.store(true, Ordering::Relaxed);
        ended
    };
    let working = async {
        // A standby waits indefinitely for WAL that it needs before it accepts connections, so it
        // is monitored from start to exit.
        if !follows {
            wait_until_ready(job, &stale_lock, &exited).await?;
        }
        let callback = callback.take().ok_or("the server was started twice")?;
        let server_exit = async {
            while !exited.load(Ordering::Relaxed) {
                sleep(POLL_INTERVAL).await;
            }
        };
        let output = tokio::select! {
            output = callback(spool.clone()) => output,
            () = server_exit, if follows => return Err("the server exited".to_owned()),
        };
        let stop = ["stop", "--silent", "--wait", "--mode=fast", "--timeout=3600", "-D"];
        let pg_ctl = Command::new(&job.binaries.program("pg_ctl"), job.user, STOP_TIMEOUT);
        let stopped = pg_ctl.args(stop).arg(job.data).run_ok().await;
        stopped.map(|_| output).map_err(|error| {
            abort.notify_one();
            error.to_string()
        })
    };
    // A hot standby checks its limits itself.
    let checked = matches!(mode, ReplayMode::Promote | ReplayMode::Isolated(_)).then_some(&*limits);
    // The server is terminated when its future is dropped.
    let (ended, result) = tokio::select! {
        both = async { tokio::join!(serving, working) } => both,
        failed = fetch::serve(listener, log, job, progress, follows, checked, Some(&mut tablespaces)) => {
            let reason = failed.err().map_or_else(String::new, |error| error.to_string());
            return Err(Error::Recovery { reason, log: String::new() });
        }
    };
    let cause = ended.as_ref().ok().and_then(|ended| tablespaces.explain(&ended.stderr));
    // The agent may take over a follower's directory as soon as its server has stopped.
    if !follows {
        tablespaces.finish().map_err(file_error(job.data))?;
    }
    let (reason, log) = match (result, ended) {
        (Ok(output), _) => {
            if !follows {
                let mut required = limits.parameters();
                required.retain(|(name, _)| *name != "max_worker_processes");
                standalone::finish(job.data, job.user, &required)?;
            }
            work_dir::remove(job.user, &spool).map_err(file_error(&spool))?;
            return Ok(output);
        }
        (Err(reason), Ok(ended)) => (reason, ended.stderr),
        (Err(_), Err(error)) => (error.to_string(), String::new()),
    };
    Err(explain_replay_failure(job, progress, cause.unwrap_or(reason), &log))
}

/// Builds the error of a failed replay from the server log.
fn explain_replay_failure(
    job: &RecoveryJob<'_>,
    progress: &RecoveryProgress,
    reason: String,
    log: &str,
) -> Error {
    let mut hint = progress.take_error();
    if hint.is_none() {
        *progress.last_record.lock_unpoisoned() = ended_before_target(log);
        if let Some((gap, last)) = job.cut.zip(ended_before_target(log)) {
            hint = Some(format!(
                "the archived WAL has a gap from {gap} on, which may contain the target: use \
                 `--lsn {last}` to restore everything before the gap"
            ));
        }
        if log.contains("could not access file") {
            hint = Some(
                "a library is missing on this host: install it, or add --set \
                 shared_preload_libraries="
                    .to_owned(),
            );
        }
    }
    let lines: Vec<_> = log.lines().collect();
    let last = lines.get(lines.len().saturating_sub(12)..).unwrap_or_default().join("\n");
    Error::Recovery { reason: hint.unwrap_or(reason), log: last }
}

/// Returns a closure for [`Result::map_err`] that adds the path to an I/O error.
pub(super) fn file_error(path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |reason| Error::File { path, reason }
}

/// Creates the files that the server needs besides its data, with the privileges of its OS user.
fn prepare_files(job: &RecoveryJob<'_>, spool: &Path, follows: bool) -> Result<(), Error> {
    let write = |path: PathBuf, text: &str| fs::write(&path, text).map_err(file_error(&path));
    let prepared = job.user.run_as(|| {
        let (signal, other) = match follows {
            true => ("standby.signal", "recovery.signal"),
            false => ("recovery.signal", "standby.signal"),
        };
        let other = job.data.join(other);
        match fs::remove_file(&other) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(file_error(&other)(error));
            }
            _ => write(job.data.join(signal), "")?,
        }
        write(spool.join(HBA_FILE), "local all all trust\n")
    });
    prepared.map_err(file_error(spool))?
}

/// Opens the socket on which PostgreSQL requests WAL.
pub(crate) fn listen(user: &OsUser, spool: &Path) -> Result<UnixListener, Error> {
    let socket = spool.join(WAL_SOCKET);
    let bound = user.run_as(|| std::os::unix::net::UnixListener::bind(&socket)).flatten();
    let register = |listener: std::os::unix::net::UnixListener| {
        listener.set_nonblocking(true).and_then(|()| UnixListener::from_std(listener))
    };
    bound.and_then(register).map_err(file_error(&socket))
}

/// Returns the `restore_command` that requests WAL on that socket.
pub(crate) fn restore_command(program: &Path, spool: &Path) -> String {
    // PostgreSQL substitutes `%` placeholders, and a shell runs the command.
    let quoted = |path: &Path| shell::quote(&path.to_string_lossy()).replace('%', "%%");
    let (program, socket) = (quoted(program), quoted(&spool.join(WAL_SOCKET)));
    format!("{program} {} {socket} %f %p", fetch::SUBCOMMAND)
}

/// Returns a path at which PostgreSQL's OS user can run this program. If the original is
/// inaccessible, for example in another user's home directory, it is copied to the spool directory.
pub(crate) async fn ensure_runnable(job: &RecoveryJob<'_>, spool: &Path) -> Result<PathBuf, Error> {
    let runs = async |program: &Path| {
        Command::new(program, job.user, VERSION_TIMEOUT).arg("--version").run_ok().await.map(drop)
    };
    if runs(job.program).await.is_ok() {
        return Ok(job.program.to_owned());
    }
    let copy = spool.join(job.program.file_name().unwrap_or_default());
    let mut from = fs::open_own(job.program).map_err(file_error(job.program))?;
    let copied = job.user.run_as(|| {
        let mut options = fs::OpenOptions::new();
        let mut to = options.write(true).create_new(true).mode(0o700).open(&copy)?;
        io::copy(&mut from, &mut to).map(drop)
    });
    copied.flatten().map_err(file_error(&copy))?;
    match runs(&copy).await {
        Ok(()) => Ok(copy),
        Err(reason) => Err(Error::Program {
            user: job.user.name().to_owned(),
            program: copy,
            reason: reason.to_string(),
        }),
    }
}

/// Waits until the server has finished recovery. `stale_lock` is the content of the lock file left
/// by a killed server.
async fn wait_until_ready(
    job: &RecoveryJob<'_>,
    stale_lock: &str,
    exited: &AtomicBool,
) -> Result<(), String> {
    let lock_file = job.data.join("postmaster.pid");
    loop {
        // The eighth line is the server's status (PostgreSQL manual, section 73.1).
        let content = files::read_if_exists(&lock_file);
        let content = content.ok().flatten().and_then(|bytes| String::from_utf8(bytes).ok());
        let content = content.filter(|content| content != stale_lock).unwrap_or_default();
        if content.lines().nth(7).is_some_and(|state| state.trim() == "ready") {
            return Ok(());
        }
        if exited.load(Ordering::Relaxed) {
            return Err("the server exited during recovery".to_owned());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the connection target for a recovery server with its socket in this directory. That
/// server uses trust authentication. The agent's role is tried first, because the superuser may be
/// missing or unable to log in.
pub(crate) fn connection_target(socket_dir: PathBuf) -> Server {
    let login = Password::new("none").map(|password| Login::new(SUPERUSER, password));
    let (Some(Ok(login)), Ok(port)) = (login, PORT.parse()) else {
        unreachable!("the placeholder password and the port are valid")
    };
    // Version 0 selects the session settings that every version has.
    let fallback = LoginFallback::new(0).single_database();
    Server { socket_dir, port, login, dbname: DEFAULT_DATABASE.to_owned(), fallback }
}

/// Waits until the server has paused at the target, and returns the replay LSN.
async fn wait_until_paused(data: &Path, socket_dir: PathBuf) -> Result<Lsn, String> {
    let mut session = SqlSession::new(connection_target(socket_dir), QUERY_TIMEOUT);
    let query = "SELECT r AS recovers, CASE WHEN r THEN pg_is_wal_replay_paused() ELSE false END AS waits, \
               pg_last_wal_replay_lsn() AS here FROM pg_is_in_recovery() r";
    while data.join("postmaster.pid").exists() {
        if let Ok(row) = session.row(query).await {
            match (row.flag("recovers"), row.flag("waits"), row.lsn("here")) {
                (Ok(true), Ok(true), Ok(here)) => return Ok(here),
                // If the server cannot accept connections yet at the target, it is promoted instead
                // of pausing.
                (Ok(false), ..) => {
                    return Err(
                        "the server could not pause at a target so close to the end of the base \
                         backup: choose a slightly later target, or one before that backup"
                            .to_owned(),
                    );
                }
                _ => {}
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    Err("the server exited during recovery".to_owned())
}

/// Returns the server's command-line options, which override all configuration files.
fn server_options(
    job: &RecoveryJob<'_>,
    program: &Path,
    spool: &Path,
    mode: ReplayMode<'_>,
) -> Vec<(&'static str, String)> {
    let recovery = RecoverySettings {
        target: job.target.clone(),
        inclusive: job.inclusive,
        timeline: job.timeline,
        command: restore_command(program, spool),
        action: if matches!(mode, ReplayMode::Pause) {
            TargetAction::Pause
        } else {
            TargetAction::Promote
        },
    };
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let fixed = [
        ("listen_addresses", ""),
        ("port", PORT),
        ("hot_standby", "off"),
        ("archive_mode", "off"),
        ("ssl", "off"),
        ("logging_collector", "off"),
        ("log_destination", "stderr"),
        // The server log is parsed.
        ("lc_messages", "C"),
        ("log_min_messages", "warning"),
        // PostgreSQL 13 would hide that replay waits for WAL.
        ("track_activities", "on"),
        ("synchronous_standby_names", ""),
        ("hot_standby_feedback", "off"),
        ("primary_slot_name", ""),
        ("recovery_min_apply_delay", "0"),
        ("external_pid_file", ""),
        // These commands would delete from the cluster's own archive.
        ("archive_cleanup_command", ""),
        ("recovery_end_command", ""),
        // Subscriptions would consume changes meant for the cluster itself, and jobs of extensions
        // would run twice.
        ("max_logical_replication_workers", "0"),
        ("max_worker_processes", "0"),
    ];
    let mut all: Vec<_> = fixed.map(|(name, value)| (name, value.to_owned())).into();
    if let ReplayMode::Pause | ReplayMode::Standby(_) = mode {
        all.push(("hot_standby", "on".to_owned()));
    }
    if let ReplayMode::Isolated(_) = mode {
        let segments = 4 * job.segment_bytes.div_ceil(1 << 20);
        let relaxed =
            [("fsync", "off"), ("autovacuum", "off"), ("default_transaction_read_only", "off")];
        all.extend(relaxed.map(|(name, value)| (name, value.to_owned())));
        all.push(("max_wal_size", format!("{}MB", segments.max(1024))));
    }
    if matches!(mode, ReplayMode::Standby(_)) {
        all.push(("wal_retrieve_retry_interval", "1s".to_owned()));
        all.push(("primary_conninfo", String::new()));
    }
    // A configuration file may name the original data directory.
    all.push(("data_directory", text(job.data)));
    all.push(("unix_socket_directories", text(spool)));
    all.push(("hba_file", text(&spool.join(HBA_FILE))));
    all.extend(recovery.settings());
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_record_is_read_from_the_log() {
        let done = "LOG:  redo done at 0/3000148 system usage: CPU\n";
        let ended = "FATAL:  recovery ended before configured recovery target was reached\n";
        assert_eq!(ended_before_target(&[done, ended].concat()), Some(Lsn(0x300_0148)));
        for log in [done, ended] {
            assert_eq!(ended_before_target(log), None, "{log}");
        }
    }

    #[test]
    fn shell_quote_keeps_one_word() {
        let word = "it's %f; $(x)";
        let line = format!("printf %s {}", shell::quote(word));
        let out = std::process::Command::new("sh").args(["-c", &line]).output();
        assert_eq!(String::from_utf8(out.unwrap().stdout).unwrap(), word);
    }
}
