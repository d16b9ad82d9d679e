//! Runs a test restore on a member's node. It verifies that every block and all WAL
//! are present, that PostgreSQL starts with them, and that the tables pass their checks.
//!
//! The server has no network, little memory, and the lowest CPU and I/O priority. The files of one
//! test restore are kept to speed up the next, and are removed as soon as disk space runs low.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_config::Config;
use quorate_host::fs::{self, File, OpenOptions};
use quorate_postgres::auth::login_fallback::LoginFallback;
use quorate_postgres::data_dir::volume;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::{Command, OsUser, Output};
use quorate_postgres::scratch_space::ScratchSpace;
use quorate_postgres::sql::connection;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::tools::controldata;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::base::{BackupList, BackupSummary, Progress};
use crate::check::{CheckReport, Options};
use crate::member::BackupMember;
use crate::operations::recover::{self, PORT, RecoveryJob, RecoveryProgress, recover_with};
use crate::operations::replay_end::{ReplayEnd, find_unreplayed};
use crate::operations::tablespace_guard::is_blocked_replay;
use crate::operations::work_dir;
use crate::repositories::OpenRepository;
use crate::restore::{self, RecoveryTarget, select_backup};
use crate::scheduler::{TestRestoreFn, WorkKind};
use crate::test_restore::{
    RepositorySelection, SkippedTableCheck, TestRestoreRecord, TestRestoreSource,
};
use crate::wal::{WalRange, now};

/// Rate limit if none is configured for backups. A test restore is not urgent.
const DEFAULT_BYTES_PER_SECOND: u64 = 50 << 20;
/// Maximum time that a test restore waits for the backup's WAL to be archived.
const WAL_WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const WAL_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between disk space checks while only the files of the last test restore remain.
const IDLE_SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Timeout for each table check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3 * 24 * 3600);
/// Maximum disk space reserved for replayed WAL, in addition to the data.
const WAL_RESERVE_BYTES: u64 = 1 << 30;
/// Exit status of `pg_amcheck` when it found a problem (see `main` in its source). Status 1 means
/// that it could not run the checks.
const AMCHECK_FOUND_PROBLEM: &str = "exit status: 2";
/// Lock file in the test restore directory, held by the process that works there.
const LOCK_FILE: &str = "lock";
/// Maximum number of characters of a program's output that are reported.
const EXCERPT_CHARS_MAX: usize = 300;

/// Directories, OS user and settings for the test restores of one member.
#[derive(Debug, Clone)]
pub struct TestRestoreEnv {
    /// Work directory for test restores, in `verify_dir` or next to the member's data directory.
    dir: PathBuf,
    /// The work directory from before `verify_dir` was set.
    former_dir: Option<PathBuf>,
    /// Directory for fetched WAL files, writable only by this process.
    wal_dir: PathBuf,
    /// The member's data directory.
    data_dir: PathBuf,
    run_as: Option<String>,
    bin_dir: Option<PathBuf>,
    query: Option<String>,
    database: String,
    bytes_per_second: u64,
    retention: Duration,
}

/// Progress of a test restore, for display.
#[derive(Debug, Default)]
pub struct TestRestoreProgress {
    /// Progress of the repository check.
    pub check: Progress,
    /// Progress of restoring the files.
    pub files: Arc<Progress>,
    /// Progress of WAL replay.
    pub wal: RecoveryProgress,
    checking_tables: AtomicBool,
}

/// Result of a test restore: the checks that ran or were skipped, and any damage.
#[derive(Debug, Default)]
struct TestRestoreFindings {
    checked: Vec<String>,
    skipped: Option<SkippedTableCheck>,
    damage: Option<String>,
}

/// Returns the default test restore directory of a member.
fn dir(member: &quorate_config::MemberConfig) -> PathBuf {
    let mut name = member.data_dir.file_name().unwrap_or_default().to_owned();
    name.push(".trial");
    member.data_dir.with_file_name(name)
}

/// Removes the files of past test restores when no more are going to run.
pub async fn remove_leftovers(member: &quorate_config::MemberConfig) {
    let (dir, run_as) = (dir(member), member.run_as.clone());
    let remove = move || {
        if dir.exists()
            && let Ok(user) = OsUser::resolve(run_as.as_deref())
            && let Err(error) = work_dir::remove(&user, &dir)
        {
            warn!(%error, dir = %dir.display(), "could not remove the files of earlier test restores");
        }
    };
    drop(spawn_blocking(remove).await);
}

impl TestRestoreEnv {
    pub fn new(
        member: &quorate_config::MemberConfig,
        config: &Config,
        backup: &quorate_config::BackupConfig,
    ) -> Self {
        let name = format!("{}.{}.trial", member.cluster, member.name);
        let chosen = backup.verify_dir.as_ref().map_or_else(|| dir(member), |top| top.join(name));
        Self {
            former_dir: Some(dir(member)).filter(|former| !chosen.starts_with(former)),
            dir: chosen,
            wal_dir: config.member_state_dir(member).join("trial"),
            data_dir: member.data_dir.clone(),
            run_as: member.run_as.clone(),
            bin_dir: member.bin_dir.clone(),
            query: backup.verify_query.clone(),
            database: backup.verify_database.clone(),
            bytes_per_second: backup.bytes_per_second_max.unwrap_or(DEFAULT_BYTES_PER_SECOND),
            retention: super::backup_policy(backup).window,
        }
    }
}

/// Returns the callback with which the backup scheduler runs automatic test restores.
pub fn scheduler_callback(env: TestRestoreEnv) -> TestRestoreFn {
    Arc::new(move |member, repository| {
        let env = env.clone();
        Box::pin(async move {
            let (scope, progress) =
                ((RepositorySelection::InTurn, false), TestRestoreProgress::default());
            let (record, report) = verify(&member, &repository, &env, scope, &progress).await?;
            let (cluster, backup) = (&member.cluster, &record.backup);
            for found in report.repositories.iter().filter_map(|one| one.summary()) {
                warn!(cluster, found, "the repository check found problems");
            }
            let repositories = record.verified_repositories.join(", ");
            match (&record.damage, &record.skipped) {
                (Some(damage), _) => warn!(cluster, backup, damage, "test restore failed"),
                (None, Some(SkippedTableCheck { why: reason, .. })) => {
                    warn!(cluster, backup, reason, "test restore did not check the tables");
                }
                (None, None) => info!(cluster, backup, repositories, "test restore passed"),
            }
            Ok(())
        })
    })
}

/// Checks the selected repositories, restores the newest backup from one of them into the
/// work directory, and records the result for all members. The second part of `scope` discards the
/// files of the previous test restore first.
///
/// # Errors
/// The test could not run here. That says nothing about the backup.
pub async fn verify(
    member: &BackupMember,
    repository: &OpenRepository,
    env: &TestRestoreEnv,
    scope: (RepositorySelection, bool),
    progress: &TestRestoreProgress,
) -> Result<(TestRestoreRecord, CheckReport), String> {
    let text = |error: crate::Error| error.to_string();
    let tested = attempt(member, repository, env, scope, progress);
    let tested = WorkKind::TestRestore
        .run_with_marker(&member.name, &repository.repositories, tested)
        .await
        .map_err(text)??;
    tested.0.create(&repository.repositories, &repository.cipher).await.map_err(text)?;
    Ok(tested)
}

async fn attempt(
    member: &BackupMember,
    repository: &OpenRepository,
    env: &TestRestoreEnv,
    (selection, discard_previous): (RepositorySelection, bool),
    progress: &TestRestoreProgress,
) -> Result<(TestRestoreRecord, CheckReport), String> {
    let text = |error: crate::Error| error.to_string();
    let available = OpenRepository {
        repositories: repository.repositories.skip_unreachable(),
        ..repository.clone()
    };
    let backups =
        BackupList::read(&available.repositories, &repository.cipher).await.map_err(text)?;
    let started = Instant::now();
    let wal_range = loop {
        let wal_range = available
            .latest_wal_range()
            .await
            .map_err(text)?
            .ok_or("the repositories have no WAL yet")?;
        // The WAL of a backup that has just ended is still being uploaded.
        let is_wal_missing = backups.newest().is_some_and(|newest| newest.stop > wal_range.to);
        if !is_wal_missing || started.elapsed() > WAL_WAIT_TIMEOUT {
            break wal_range;
        }
        sleep(WAL_POLL_INTERVAL).await;
    };
    let choice = select_backup(&backups.readable, &wal_range, &RecoveryTarget::Latest);
    let backup = choice.map_err(|refusal| refusal.to_string())?.backup;
    let user = OsUser::resolve(env.run_as.as_deref()).map_err(|error| error.to_string())?;
    let (task_env, needed) = (env.clone(), backup.data_bytes);
    let (task_user, wal_bytes) =
        (user.clone(), wal_range.to.0.saturating_sub(backup.start.0).min(WAL_RESERVE_BYTES));
    let prepared = spawn_blocking(move || {
        task_env.prepare_dir(&task_user, needed + wal_bytes, discard_previous)
    })
    .await;
    let lock = prepared.map_err(|error| error.to_string())??;
    let began = now();
    let options = Options {
        bytes_per_second: Some(env.bytes_per_second),
        ..Options::all(&repository.repositories, env.retention)
    };
    let source = TestRestoreSource::check(
        repository,
        (backup, &wal_range),
        selection,
        options,
        &progress.check,
    );
    let source = source.await.map_err(text)?;
    let restored = async {
        match source.damage {
            Some(damage) => Ok(TestRestoreFindings::damaged(damage)),
            None => env.restore(&source.repository, &user, backup, &wal_range, progress).await,
        }
    };
    let findings = tokio::select! {
        findings = restored => findings,
        reason = env.wait_for_low_space() => {
            env.remove_files(&user).await;
            return Err(reason);
        }
    };
    drop(lock);
    fs::nonblocking::remove_dir_all(&env.wal_dir).await.ok();
    let TestRestoreFindings { checked, skipped, damage } = findings?;
    let record = TestRestoreRecord {
        backup: backup.id.clone(),
        member: member.name.clone(),
        began,
        ended: now(),
        until: (wal_range.timeline(), wal_range.to),
        checked,
        skipped,
        repositories: repository.repositories.names(),
        verified_repositories: if damage.is_none() { source.complete } else { Vec::new() },
        damage,
    };
    Ok((record, source.report))
}

/// Removes the files of the last test restore whenever disk space runs low.
pub async fn free_space_when_low(env: TestRestoreEnv) {
    loop {
        sleep(IDLE_SPACE_CHECK_INTERVAL).await;
        let space = ScratchSpace::new(&env.dir);
        let Ok(Err(reason)) = spawn_blocking(move || space.require(0)).await else { continue };
        let Ok(user) = OsUser::resolve(env.run_as.as_deref()) else { return };
        let (task_env, task_user) = (env.clone(), user.clone());
        // A running test restore monitors disk space itself.
        let idle =
            spawn_blocking(move || task_env.dir.exists() && task_env.lock(&task_user).is_ok());
        if idle.await.unwrap_or(false) {
            info!(dir = %env.dir.display(), %reason, "removing the files of the last test restore to free disk space");
            env.remove_files(&user).await;
        }
    }
}

impl TestRestoreEnv {
    /// Creates and locks the work directory, and checks that there is space for `needed` bytes. The
    /// lock is held until the returned file is closed.
    fn prepare_dir(
        &self,
        user: &OsUser,
        needed: u64,
        discard_previous: bool,
    ) -> Result<File, String> {
        let dir_error = |error: io::Error| format!("{}: {error}", self.dir.display());
        work_dir::create(user, &self.dir).map_err(dir_error)?;
        let lock = self.lock(user)?;
        // An operator may have made it a link or a mount point, even for the same disk.
        if let Some(former) = &self.former_dir
            && !former.is_symlink()
            && volume::is_mount_point(former).is_ok_and(|is_mounted| !is_mounted)
            && let Err(error) = work_dir::remove(user, former)
        {
            warn!(%error, dir = %former.display(), "could not remove the files of earlier test restores");
        }
        if discard_previous {
            work_dir::clear(user, &self.dir, Some(LOCK_FILE)).map_err(dir_error)?;
        }
        fs::remove_dir_all(&self.wal_dir).ok();
        let created = fs::DirBuilder::new().mode(0o700).create(&self.wal_dir);
        created.map_err(|error| format!("{}: {error}", self.wal_dir.display()))?;
        let existing = user.run_as(|| dir_size(&self.dir)).map_err(dir_error)?;
        let more = needed.saturating_sub(existing);
        ScratchSpace::new(&self.dir).require(more).map_err(|error| error.to_string())?;
        Ok(lock)
    }

    fn lock(&self, user: &OsUser) -> Result<File, String> {
        let open = || {
            let mut options = OpenOptions::new();
            let options = options.write(true).create(true).truncate(false).mode(0o600);
            options.custom_flags(libc::O_NOFOLLOW).open(self.dir.join(LOCK_FILE))
        };
        let file = user.run_as(open).flatten();
        let file = file.map_err(|error| format!("{}: {error}", self.dir.display()))?;
        file.try_lock().map_err(|_| "another test restore is running on this member".to_owned())?;
        Ok(file)
    }

    /// Waits until disk space is low, and returns a message that says so.
    async fn wait_for_low_space(&self) -> String {
        // Only a few WAL files are fetched ahead, so their disk needs less of a reserve.
        let (data, wal) = (ScratchSpace::new(&self.dir), ScratchSpace::urgent(&self.wal_dir));
        tokio::select! {
            error = data.exhausted() => error.to_string(),
            error = wal.exhausted() => error.to_string(),
        }
    }

    /// Removes all files of the test restore.
    async fn remove_files(&self, user: &OsUser) {
        let (env, user) = (self.clone(), user.clone());
        let removed = spawn_blocking(move || {
            fs::remove_dir_all(&env.wal_dir).ok();
            work_dir::remove(&user, &env.dir)
        });
        if let Ok(Err(error)) = removed.await {
            warn!(%error, dir = %self.dir.display(), "could not remove the files of the test restore");
        }
    }

    /// Restores the backup, replays WAL and checks the tables. An error means that the test could
    /// not run, not that the backup is bad.
    async fn restore(
        &self,
        repository: &OpenRepository,
        user: &OsUser,
        backup: &BackupSummary,
        wal_range: &WalRange,
        progress: &TestRestoreProgress,
    ) -> Result<TestRestoreFindings, String> {
        let major = Some(backup.version / 10_000);
        let binaries = Binaries::find(self.bin_dir.as_deref(), major, user).await;
        let binaries = binaries.map_err(|error| error.to_string())?;
        let data = self.dir.join("data");
        let job = restore::RestoreJob {
            data: data.clone(),
            backup: backup.id.clone(),
            tablespaces_below: Some(self.dir.join("tablespaces")),
            user: Some(user.clone()),
            threads: 1,
            bytes_per_second: Some(self.bytes_per_second),
            ..restore::RestoreJob::default()
        };
        let restored =
            restore::restore(&job, &repository.repositories, &repository.cipher, &progress.files)
                .await;
        match restored {
            Err(restore::Error::Repository(error @ crate::Error::Damaged { .. })) => {
                return Ok(TestRestoreFindings::damaged(error.to_string()));
            }
            Err(error) => return Err(error.to_string()),
            Ok(_) => {}
        }
        let control = controldata::read(&binaries, user, &data).await;
        let control = control.map_err(|error| error.to_string())?;
        let program = std::env::current_exe().map_err(|error| error.to_string())?;
        let recovery = RecoveryJob {
            data: &data,
            others: std::slice::from_ref(&self.data_dir),
            target: RecoveryTarget::Latest,
            inclusive: true,
            // Later WAL was not checked, and may not have arrived in this repository yet.
            cut: Some(wal_range.to),
            timeline: wal_range.timeline(),
            segment_bytes: control.segment_bytes,
            binaries: &binaries,
            user,
            program: &program,
        };
        let check = |socket: PathBuf| -> futures_util::future::BoxFuture<'_, TestRestoreFindings> {
            progress.checking_tables.store(true, Relaxed);
            Box::pin(self.check_tables(socket, &binaries, user, backup.version / 10_000))
        };
        let findings =
            recover_with(&recovery, repository, &progress.wal, Some(&self.wal_dir), check).await;
        let findings = match findings {
            Ok(findings) => findings,
            Err(recover::Error::Recovery { reason, log }) => {
                let reason = failure_summary(&reason, &log);
                // Neither an unreachable repository nor a local resource problem says anything
                // about the backup.
                if progress.wal.was_repository_unreachable() || is_local_failure(&log) {
                    return Err(reason);
                }
                return Ok(TestRestoreFindings::damaged(reason));
            }
            Err(error) => return Err(error.to_string()),
        };
        let found =
            find_unreplayed(&recovery, repository, ReplayEnd::Promotion, wal_range.to).await;
        let found = found.map_err(|error| error.to_string())?;
        Ok(found
            .map_or(findings, |unreplayed| TestRestoreFindings::damaged(unreplayed.to_string())))
    }

    /// Checks the tables of the restored server, and runs the operator's query.
    async fn check_tables(
        &self,
        socket: PathBuf,
        binaries: &Binaries,
        user: &OsUser,
        major: u32,
    ) -> TestRestoreFindings {
        if let Err(error) = roll_back_prepared(socket.clone(), major).await {
            let reason = format!("could not roll back the prepared transactions: {error}");
            return TestRestoreFindings::skipped(reason, true);
        }
        let role = match login_role(socket.clone(), major).await {
            Ok(role) => role,
            Err(error) => {
                return TestRestoreFindings::skipped(format!("could not log in: {error}"), true);
            }
        };
        let client = |program: &str| {
            let command = Command::new(&binaries.program(program), user, CHECK_TIMEOUT).isolated();
            let command = command.env("PGOPTIONS", session_options(major));
            command.arg("-h").arg(&socket).args(["-p", PORT, "-U", role.as_str()])
        };
        let mut findings = if binaries.program("pg_amcheck").is_file() {
            // `verify_query` keeps the database's role, on which its `search_path` may depend.
            // Installing the extension must not fire event triggers.
            let no_triggers =
                if major >= 17 { "event_triggers=off" } else { "session_replication_role=replica" };
            let options = format!("{} -c role=none -c {no_triggers}", session_options(major));
            match client("pg_amcheck")
                .env("PGOPTIONS", options)
                .args(["--all", "--install-missing"])
                .run()
                .await
            {
                Ok(output) => amcheck_findings(&output),
                Err(error) => {
                    TestRestoreFindings::skipped(format!("pg_amcheck failed: {error}"), true)
                }
            }
        } else if major < 14 {
            TestRestoreFindings::skipped(
                "pg_amcheck needs PostgreSQL 14 or later".to_owned(),
                false,
            )
        } else {
            TestRestoreFindings::skipped("pg_amcheck is not installed".to_owned(), false)
        };
        if findings.damage.is_some() {
            return findings;
        }
        if let Some(query) = &self.query {
            let psql = client("psql").args(["-X", "-q", "-A", "-t", "-v", "ON_ERROR_STOP=1"]);
            let query_output = psql.args(["-d", &self.database, "-c", query]).run().await;
            findings.damage = match query_output {
                Ok(query_output) if query_output.success && !is_false(&query_output.stdout) => {
                    findings.checked.push("verify_query".to_owned());
                    None
                }
                Ok(query_output) => Some(format!("verify_query: {}", excerpt(&query_output))),
                Err(error) => Some(format!("verify_query: {error}")),
            };
        }
        findings
    }
}

impl TestRestoreProgress {
    /// Returns a one-line summary of the progress.
    pub fn summary(&self) -> String {
        let (done, total) = (self.files.done.load(Relaxed), self.files.total.load(Relaxed));
        match (self.wal.segments.load(Relaxed), total) {
            (0, 0) => format!("repository check: {} MB", self.check.done.load(Relaxed) >> 20),
            (0, total) => format!("files: {}%", done * 100 / total),
            (segments, _) if self.checking_tables.load(Relaxed) => {
                format!("WAL: {segments} files; checking the tables")
            }
            (segments, _) => format!("WAL: {segments} files"),
        }
    }
}

impl TestRestoreFindings {
    fn damaged(reason: String) -> Self {
        Self { damage: Some(reason), ..Self::default() }
    }

    fn skipped(reason: String, failed: bool) -> Self {
        Self { skipped: Some(SkippedTableCheck { why: reason, failed }), ..Self::default() }
    }
}

/// Ends the prepared transactions of the restored server, whose locks would block the checks forever.
async fn roll_back_prepared(socket: PathBuf, major: u32) -> Result<(), connection::Error> {
    let mut target = recover::connection_target(socket);
    target.fallback = LoginFallback::new(major);
    let sql = "SELECT datname, format('ROLLBACK PREPARED %L', gid) AS command \
               FROM pg_prepared_xacts JOIN pg_database ON datname = database WHERE datallowconn";
    for row in SqlSession::new(target.clone(), CHECK_TIMEOUT).query(sql).await? {
        let mut session =
            SqlSession::new(target.with_database(row.text("datname")?), CHECK_TIMEOUT);
        session.query(row.text("command")?).await?;
    }
    Ok(())
}

/// Returns the role that checks the restored server: the operator's superuser if that can log in,
/// and otherwise the agent's.
async fn login_role(socket: PathBuf, major: u32) -> Result<String, connection::Error> {
    let mut target = recover::connection_target(socket);
    target.fallback = LoginFallback::new(major).prefer_password();
    let mut session = SqlSession::new(target, CHECK_TIMEOUT);
    let row = session.row("SELECT session_user::text AS name").await?;
    Ok(row.text("name")?.to_owned())
}

/// Returns the settings for the sessions that check a test restore's tables. They override `ALTER
/// DATABASE` and `ALTER ROLE`, whose limits are meant for production traffic.
fn session_options(major: u32) -> String {
    let settings = [
        (0, "statement_timeout=0"),
        (0, "lock_timeout=0"),
        (0, "idle_in_transaction_session_timeout=0"),
        (0, "default_transaction_read_only=off"),
        (0, "lc_messages=C"),
        (14, "idle_session_timeout=0"),
        (17, "transaction_timeout=0"),
    ];
    let supported = settings.iter().filter(|(since, _)| major >= *since);
    supported.map(|(_, setting)| format!("-c {setting}")).collect::<Vec<_>>().join(" ")
}

/// Interprets the result of `pg_amcheck`. It exits with 2 for any failed query, not only for
/// corruption, and with 0 although it has skipped a database.
fn amcheck_findings(output: &Output) -> TestRestoreFindings {
    let is_interrupted = |line: &str| {
        is_local_failure(line)
            || line.contains("canceling statement")
            || line.contains("out of memory")
    };
    let mut errors = output.stdout.lines().filter(|line| line.contains("ERROR:")).peekable();
    // Heap corruption is reported as rows, without an error.
    let has_rows = output.stdout.lines().any(|line| line.contains("\", block "));
    let is_only_interrupted = !has_rows && errors.peek().is_some() && errors.all(is_interrupted);
    if output.status == AMCHECK_FOUND_PROBLEM && !is_only_interrupted {
        TestRestoreFindings::damaged(format!("pg_amcheck: {}", excerpt(output)))
    } else if output.success && !output.stderr.contains("skipping database") {
        TestRestoreFindings {
            checked: vec!["pg_amcheck".to_owned()],
            ..TestRestoreFindings::default()
        }
    } else {
        TestRestoreFindings::skipped(format!("pg_amcheck failed: {}", excerpt(output)), true)
    }
}

/// Server log messages that indicate a missing resource on this machine.
const LOCAL_FAILURES: [&str; 5] = [
    "No space left on device",
    "could not map anonymous shared memory",
    "Cannot allocate memory",
    "could not access file",
    // The socket path under a long data directory exceeds the kernel's limit.
    "could not create any Unix-domain sockets",
];

fn is_local_failure(log: &str) -> bool {
    LOCAL_FAILURES.iter().any(|words| log.contains(words)) || is_blocked_replay(log)
}

/// Returns one line that explains why PostgreSQL failed to start.
fn failure_summary(reason: &str, log: &str) -> String {
    let is_end = |line: &&str| line.contains("FATAL:") || line.contains("PANIC:");
    match log.lines().rfind(is_end) {
        Some(line) => format!("{reason}; server log: {}", line.trim()),
        None => reason.to_owned(),
    }
}

/// Checks whether psql's output is the boolean `false`.
fn is_false(output: &str) -> bool {
    output.trim() == "f"
}

/// Condenses a program's output to one line.
fn excerpt(output: &Output) -> String {
    let text = if output.stderr.trim().is_empty() { &output.stdout } else { &output.stderr };
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let cut: String = line.chars().take(EXCERPT_CHARS_MAX).collect();
    if cut.is_empty() { output.status.clone() } else { cut }
}

/// Returns the total size of the files under a directory.
fn dir_size(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let entry_size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => dir_size(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    entries.map(entry_size).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_summary_includes_last_fatal_message() {
        let log = "LOG:  x\nFATAL:  requested timeline 3 is not there\nLOG:  shut down\n";
        let summary = failure_summary("the server exited", log);
        assert_eq!(
            summary,
            "the server exited; server log: FATAL:  requested timeline 3 is not there"
        );
        assert_eq!(failure_summary("gone", "LOG:  x"), "gone");
        assert!(
            !is_local_failure(log)
                && is_local_failure("PANIC:  could not write: No space left on device")
        );
        assert!(is_local_failure("FATAL:  could not create any Unix-domain sockets"));
    }

    #[test]
    fn an_interrupted_amcheck_is_neither_a_pass_nor_damage() {
        let result = |code: u8, stdout: &str, stderr: &str| {
            let (stdout, stderr) = (stdout.to_owned(), stderr.to_owned());
            let status = format!("exit status: {code}");
            let found = amcheck_findings(&Output { success: code == 0, status, stdout, stderr });
            (found.checked.len(), found.skipped.is_some(), found.damage.is_some())
        };
        let (passed, skipped, damaged) = ((1, false, false), (0, true, false), (0, false, true));
        let canceled =
            "btree index \"d.s.i\":\n    ERROR:  canceling statement due to user request\n";
        let heap = "heap table \"d.s.t\", block 3, offset 1:\n    xmin 9 precedes oldest\n";
        let index = "btree index \"d.s.i\":\n    ERROR:  item order invariant violated\n";
        assert_eq!(result(0, "", ""), passed);
        assert_eq!(result(0, "", "pg_amcheck: warning: skipping database \"d\": amcheck"), skipped);
        assert_eq!(result(1, "", "pg_amcheck: error: query failed"), skipped);
        assert_eq!(result(2, canceled, ""), skipped);
        for corruption in [heap, index] {
            assert_eq!(result(2, corruption, ""), damaged);
            assert_eq!(result(2, &[canceled, corruption].concat(), ""), damaged);
        }
    }

    #[test]
    fn only_false_fails_query_and_excerpt_falls_back_to_status() {
        assert!(is_false("f\n") && !is_false("t\n") && !is_false("") && !is_false("0\n"));
        let output = |stdout: &str, stderr: &str| Output {
            success: false,
            status: "exit status: 1".to_owned(),
            stdout: stdout.to_owned(),
            stderr: stderr.to_owned(),
        };
        assert_eq!(excerpt(&output("f\n", "")), "f");
        assert_eq!(excerpt(&output("x", "ERROR:  no\n  table\n")), "ERROR: no table");
        assert_eq!(excerpt(&output("", "")), "exit status: 1");
    }
}
