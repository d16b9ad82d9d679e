//! Runs a test restore next to a member's data directory. It verifies that every block and all WAL
//! are present, that PostgreSQL starts with them, and that the tables pass their checks.
//!
//! The server has no network, little memory, and the lowest CPU and I/O priority. The files of one
//! test restore are kept to speed up the next, and are removed as soon as disk space runs low.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_config::Config;
use quorate_host::disk;
use quorate_postgres::binaries::Binaries;
use quorate_postgres::os_user::{Command, OsUser, Output};
use quorate_postgres::{controldata, history};
use quorate_types::Lsn;
use quorate_types::space::{Level, Space};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::beside;
use super::recover::{self, Order, PORT, Watched, recover_and};
use crate::base::{Backups, Progress, Summary};
use crate::check::{Options, Report};
use crate::keep::{Member, Place, Try, Work};
use crate::log::{Reach, now};
use crate::restore::{self, Target, choose};
use crate::trial::{Selection, Skipped, Source, Trial};

/// Rate limit if none is configured for backups. A test restore is not urgent.
const PACE: u64 = 50 << 20;
/// Timeout for the WAL of a backup to be archived. The next constant is the polling interval.
const LOG_WAIT: Duration = Duration::from_secs(30);
const LOG_LOOK: Duration = Duration::from_millis(500);
/// Interval between disk space checks during a test restore.
const LOOK: Duration = Duration::from_secs(2);
/// Interval between disk space checks while only the files of the last test restore remain.
const LOOK_SELDOM: Duration = Duration::from_secs(30);
/// Timeout for each table check.
const CHECK: Duration = Duration::from_secs(3 * 24 * 3600);
/// Maximum disk space reserved for replayed WAL, in addition to the data.
const LOG_BYTES: u64 = 1 << 30;
/// Exit status of `pg_amcheck` when it found a problem (see `main` in its source). Status 1 means
/// that it could not run the checks.
const FOUND: &str = "exit status: 2";
/// Lock file in the test restore directory, held by the process that works there.
const LOCK: &str = "lock";
/// Maximum number of characters of a program's output that are reported.
const SAID_MAX: usize = 300;

/// Directories, OS user and settings for the test restores of one member.
#[derive(Debug, Clone)]
pub struct Ground {
    /// Work directory next to the data directory.
    dir: PathBuf,
    /// Directory for fetched WAL files, writable only by this process.
    log: PathBuf,
    /// The member's data directory.
    beside: PathBuf,
    run_as: Option<String>,
    bin_dir: Option<PathBuf>,
    query: Option<String>,
    database: String,
    bytes_per_second: u64,
    /// The retention period.
    retention: Duration,
}

/// Progress of a test restore, for display.
#[derive(Debug, Default)]
pub struct Steps {
    /// Progress of the repository check.
    pub check: Progress,
    /// Progress of restoring the files.
    pub files: Arc<Progress>,
    /// Progress of WAL replay.
    pub log: Watched,
    looks: AtomicBool,
}

/// Result of a test restore: the checks that ran or were skipped, and any damage.
#[derive(Debug, Default)]
struct Findings {
    checked: Vec<String>,
    skipped: Option<Skipped>,
    damage: Option<String>,
}

/// Returns the test restore directory of a member.
fn dir(member: &quorate_config::Member) -> PathBuf {
    let mut name = member.data_dir.file_name().unwrap_or_default().to_owned();
    name.push(".trial");
    member.data_dir.with_file_name(name)
}

/// Removes the files of past test restores when no more are going to run.
pub async fn forget(member: &quorate_config::Member) {
    let (dir, run_as) = (dir(member), member.run_as.clone());
    let forget = move || {
        if dir.exists()
            && let Ok(user) = OsUser::resolve(run_as.as_deref())
            && let Err(error) = beside::remove(&user, &dir)
        {
            warn!(%error, dir = %dir.display(), "what trial restores have left stays");
        }
    };
    drop(spawn_blocking(forget).await);
}

impl Ground {
    pub fn of(
        member: &quorate_config::Member,
        config: &Config,
        backup: &quorate_config::Backup,
    ) -> Self {
        Self {
            dir: dir(member),
            log: config.member_state_dir(member).join("trial"),
            beside: member.data_dir.clone(),
            run_as: member.run_as.clone(),
            bin_dir: member.bin_dir.clone(),
            query: backup.verify_query.clone(),
            database: backup.verify_database.clone(),
            bytes_per_second: backup.bytes_per_second_max.unwrap_or(PACE),
            retention: super::plan(backup).window,
        }
    }
}

/// Returns the callback with which the backup scheduler runs automatic test restores.
pub fn by_itself(ground: Ground) -> Try {
    Arc::new(move |member, place| {
        let ground = ground.clone();
        Box::pin(async move {
            let (scope, steps) = ((Selection::InTurn, false), Steps::default());
            let (trial, report) = verify(&member, &place, &ground, scope, &steps).await?;
            let (cluster, backup) = (&member.cluster, &trial.backup);
            for found in report.repositories.iter().filter_map(|one| one.summary()) {
                warn!(cluster, found, "repository check");
            }
            let repositories = trial.verified_repositories.join(", ");
            match (&trial.damage, &trial.skipped) {
                (Some(damage), _) => warn!(cluster, backup, damage, "test restore failed"),
                (None, Some(Skipped { why, .. })) => {
                    warn!(cluster, backup, why, "test restore did not check the tables");
                }
                (None, None) => info!(cluster, backup, repositories, "test restore passed"),
            }
            Ok(())
        })
    })
}

/// Checks the selected repositories, restores the newest backup from one of them next to the
/// member's data, and records the result for all members. The second part of `scope` discards the
/// files of the previous test restore first.
///
/// # Errors
/// The test could not run here. That says nothing about the backup.
pub async fn verify(
    member: &Member,
    place: &Place,
    ground: &Ground,
    scope: (Selection, bool),
    steps: &Steps,
) -> Result<(Trial, Report), String> {
    let text = |error: crate::Error| error.to_string();
    let tested = attempt(member, place, ground, scope, steps);
    let tested = Work::Trial.does(&member.name, &place.sites, tested).await.map_err(text)??;
    tested.0.create(&place.sites, &place.seal).await.map_err(text)?;
    Ok(tested)
}

async fn attempt(
    member: &Member,
    place: &Place,
    ground: &Ground,
    (selection, whole): (Selection, bool),
    steps: &Steps,
) -> Result<(Trial, Report), String> {
    let text = |error: crate::Error| error.to_string();
    let available = Place { sites: place.sites.available(), ..place.clone() };
    let backups = Backups::read(&available.sites, &place.seal).await.map_err(text)?;
    let asked = Instant::now();
    let reach = loop {
        let reach = available.reach().await.map_err(text)?.ok_or("there is no WAL yet")?;
        // The WAL of a backup that has just ended is still being uploaded.
        let lacks = backups.newest().is_some_and(|newest| newest.stop > reach.to);
        if !lacks || asked.elapsed() > LOG_WAIT {
            break reach;
        }
        sleep(LOG_LOOK).await;
    };
    let choice = choose(&backups.readable, &reach, &Target::Latest);
    let backup = choice.map_err(|refusal| refusal.to_string())?.backup;
    let user = OsUser::resolve(ground.run_as.as_deref()).map_err(|error| error.to_string())?;
    let (own, needed) = (ground.clone(), backup.data_bytes);
    let (of, log) = (user.clone(), reach.to.0.saturating_sub(backup.start.0).min(LOG_BYTES));
    let entered = spawn_blocking(move || own.enter(&of, needed + log, whole)).await;
    let lock = entered.map_err(|error| error.to_string())??;
    let began = now();
    let options = Options {
        bytes_per_second: Some(ground.bytes_per_second),
        ..Options::all(&place.sites, ground.retention)
    };
    let source = Source::check(place, (backup, &reach), selection, options, &steps.check);
    let source = source.await.map_err(text)?;
    let restored = async {
        match source.damage {
            Some(damage) => Ok(Findings::damaged(damage)),
            None => ground.restore(&source.place, &user, backup, &reach, steps).await,
        }
    };
    let found = tokio::select! {
        found = restored => found,
        why = ground.filling_up(LOOK) => {
            ground.leave(&user).await;
            return Err(why);
        }
    };
    drop(lock);
    tokio::fs::remove_dir_all(&ground.log).await.ok();
    let Findings { checked, skipped, damage } = found?;
    let trial = Trial {
        backup: backup.id.clone(),
        member: member.name.clone(),
        began,
        ended: now(),
        until: (reach.timeline(), reach.to),
        checked,
        skipped,
        repositories: place.sites.names(),
        verified_repositories: if damage.is_none() { source.complete } else { Vec::new() },
        damage,
    };
    Ok((trial, source.report))
}

/// Removes the files of the last test restore whenever disk space runs low.
pub async fn make_room(ground: Ground) {
    loop {
        let why = ground.filling_up(LOOK_SELDOM).await;
        let Ok(user) = OsUser::resolve(ground.run_as.as_deref()) else { return };
        let (own, of) = (ground.clone(), user.clone());
        // A running test restore monitors disk space itself.
        let idle = spawn_blocking(move || own.dir.exists() && own.lock(&of).is_ok());
        if idle.await.unwrap_or(false) {
            info!(dir = %ground.dir.display(), why, "what a trial restore has left is removed");
            ground.leave(&user).await;
        }
        sleep(LOOK_SELDOM).await;
    }
}

impl Ground {
    /// Creates and locks the work directory, and checks that there is space for `needed` bytes. The
    /// lock is held until the returned file is closed.
    fn enter(&self, user: &OsUser, needed: u64, whole: bool) -> Result<File, String> {
        let of = |error: io::Error| format!("{}: {error}", self.dir.display());
        beside::make(user, &self.dir).map_err(of)?;
        let lock = self.lock(user)?;
        if whole {
            beside::clear(user, &self.dir, Some(LOCK)).map_err(of)?;
        }
        fs::remove_dir_all(&self.log).ok();
        let log = fs::DirBuilder::new().mode(0o700).create(&self.log);
        log.map_err(|error| format!("{}: {error}", self.log.display()))?;
        let there = user.act(|| size(&self.dir)).map_err(of)?;
        let space = disk::space(&self.dir).map_err(of)?;
        let more = needed.saturating_sub(there);
        let left = Space { free_bytes: space.free_bytes.saturating_sub(more), ..space };
        if left.level() != Level::Enough {
            let megabytes = |bytes: u64| bytes.div_ceil(1 << 20);
            return Err(format!(
                "there is no room for it beside the data: it takes {} MB more, and {} MB are free in {}",
                megabytes(more + space.low_bytes()),
                megabytes(space.free_bytes),
                self.dir.display()
            ));
        }
        Ok(lock)
    }

    fn lock(&self, user: &OsUser) -> Result<File, String> {
        let open = || {
            let mut options = OpenOptions::new();
            let options = options.write(true).create(true).truncate(false).mode(0o600);
            options.custom_flags(libc::O_NOFOLLOW).open(self.dir.join(LOCK))
        };
        let file = user.act(open).flatten();
        let file = file.map_err(|error| format!("{}: {error}", self.dir.display()))?;
        file.try_lock().map_err(|_| "another one is being tried here".to_owned())?;
        Ok(file)
    }

    /// Waits until disk space is low, and returns a message that says so.
    async fn filling_up(&self, pause: Duration) -> String {
        loop {
            sleep(pause).await;
            let dir = self.dir.clone();
            let space = spawn_blocking(move || disk::space(&dir).ok());
            if let Ok(Some(space)) = space.await
                && space.level() != Level::Enough
            {
                return format!("the disk of {} is filling up", self.dir.display());
            }
        }
    }

    /// Removes all files of the test restore.
    async fn leave(&self, user: &OsUser) {
        let (own, user) = (self.clone(), user.clone());
        let left = spawn_blocking(move || {
            fs::remove_dir_all(&own.log).ok();
            beside::remove(&user, &own.dir)
        });
        if let Ok(Err(error)) = left.await {
            warn!(%error, dir = %self.dir.display(), "what a trial restore has left stays");
        }
    }

    /// Restores the backup, replays WAL and checks the tables. An error says nothing about the
    /// backup.
    async fn restore(
        &self,
        place: &Place,
        user: &OsUser,
        backup: &Summary,
        reach: &Reach,
        steps: &Steps,
    ) -> Result<Findings, String> {
        let major = Some(backup.version / 10_000);
        let binaries = Binaries::find(self.bin_dir.as_deref(), major, user).await;
        let binaries = binaries.map_err(|error| error.to_string())?;
        let data = self.dir.join("data");
        let job = restore::Job {
            data: data.clone(),
            backup: backup.id.clone(),
            tablespaces_below: Some(self.dir.join("tablespaces")),
            user: Some(user.clone()),
            threads: 1,
            bytes_per_second: Some(self.bytes_per_second),
            ..restore::Job::default()
        };
        let restored = restore::restore(&job, &place.sites, &place.seal, &steps.files).await;
        match restored {
            Err(restore::Error::Site(error @ crate::Error::Damaged { .. })) => {
                return Ok(Findings::damaged(error.to_string()));
            }
            Err(error) => return Err(error.to_string()),
            Ok(_) => {}
        }
        let control = controldata::read(&binaries, user, &data).await;
        let control = control.map_err(|error| error.to_string())?;
        let program = std::env::current_exe().map_err(|error| error.to_string())?;
        let order = Order {
            data: &data,
            others: std::slice::from_ref(&self.beside),
            target: Target::Latest,
            inclusive: true,
            // Later WAL was not checked, and may not have arrived in this repository yet.
            cut: Some(reach.to),
            timeline: reach.timeline(),
            segment_bytes: control.segment_bytes,
            binaries: &binaries,
            user,
            program: &program,
        };
        let look = |socket: PathBuf| -> futures_util::future::BoxFuture<'_, Findings> {
            steps.looks.store(true, Relaxed);
            Box::pin(self.look(socket, &binaries, user, backup.version / 10_000))
        };
        let found = recover_and(&order, place, &steps.log, Some(&self.log), look).await;
        let found = match found {
            Ok(found) => found,
            Err(recover::Error::Recovery { why, log }) => {
                let why = last_words(&why, &log);
                // Neither an unreachable repository nor a local resource problem says anything
                // about the backup.
                if steps.log.was_away() || is_local(&log) {
                    return Err(why);
                }
                return Ok(Findings::damaged(why));
            }
            Err(error) => return Err(error.to_string()),
        };
        // PostgreSQL treats an unreadable record as the end of the WAL.
        let control = controldata::read(&binaries, user, &data).await;
        let control = control.map_err(|error| error.to_string())?;
        let (wal, newest) = (data.join("pg_wal"), control.newest_timeline());
        let history = spawn_blocking(move || history::read(&wal, newest)).await;
        let end = history.ok().and_then(Result::ok).flatten().map(|history| history.start());
        match end {
            Some(end) if ends_early(end, reach.to, control.segment_bytes) => {
                let why =
                    format!("the log can be replayed to {end} only, and goes to {}", reach.to);
                Ok(Findings::damaged(why))
            }
            _ => Ok(found),
        }
    }

    /// Checks the tables of the restored server, and runs the operator's query.
    async fn look(
        &self,
        socket: PathBuf,
        binaries: &Binaries,
        user: &OsUser,
        major: u32,
    ) -> Findings {
        let ask = |program: &str| {
            let command = Command::new(&binaries.program(program), user, CHECK).apart();
            let command = command.env("PGOPTIONS", session_options(major));
            command.arg("-h").arg(&socket).args(["-p", PORT, "-U", super::SUPERUSER])
        };
        let mut found = if binaries.program("pg_amcheck").is_file() {
            match ask("pg_amcheck").args(["--all", "--install-missing"]).run().await {
                Ok(output) => amcheck_findings(&output),
                Err(error) => Findings::skipped(format!("pg_amcheck failed: {error}"), true),
            }
        } else if major < 14 {
            Findings::skipped("pg_amcheck needs PostgreSQL 14 or later".to_owned(), false)
        } else {
            Findings::skipped("pg_amcheck is not installed".to_owned(), false)
        };
        if found.damage.is_some() {
            return found;
        }
        if let Some(query) = &self.query {
            let psql = ask("psql").args(["-X", "-q", "-A", "-t", "-v", "ON_ERROR_STOP=1"]);
            let said = psql.args(["-d", &self.database, "-c", query]).run().await;
            found.damage = match said {
                Ok(said) if said.success && !is_false(&said.stdout) => {
                    found.checked.push("verify_query".to_owned());
                    None
                }
                Ok(said) => Some(format!("verify_query: {}", excerpt(&said))),
                Err(error) => Some(format!("verify_query: {error}")),
            };
        }
        found
    }
}

impl Steps {
    /// Returns a one-line summary of the progress.
    pub fn said(&self) -> String {
        let (done, total) = (self.files.done.load(Relaxed), self.files.total.load(Relaxed));
        match (self.log.files.load(Relaxed), total) {
            (0, 0) => format!("repository check: {} MB", self.check.done.load(Relaxed) >> 20),
            (0, total) => format!("files: {}%", done * 100 / total),
            (log, _) if self.looks.load(Relaxed) => {
                format!("WAL: {log} files; checking the tables")
            }
            (log, _) => format!("WAL: {log} files"),
        }
    }
}

impl Findings {
    fn damaged(why: String) -> Self {
        Self { damage: Some(why), ..Self::default() }
    }

    fn skipped(why: String, failed: bool) -> Self {
        Self { skipped: Some(Skipped { why, failed }), ..Self::default() }
    }
}

/// Settings for the checking sessions. They override `ALTER DATABASE` and `ALTER ROLE`, whose limits
/// are meant for production traffic.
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
    let known = settings.iter().filter(|(since, _)| major >= *since);
    known.map(|(_, setting)| format!("-c {setting}")).collect::<Vec<_>>().join(" ")
}

/// Interprets the result of `pg_amcheck`. It exits with 2 for any failed query, not only for
/// corruption, and with 0 although it has skipped a database.
fn amcheck_findings(output: &Output) -> Findings {
    let is_interrupted = |line: &str| {
        is_local(line) || line.contains("canceling statement") || line.contains("out of memory")
    };
    let mut errors = output.stdout.lines().filter(|line| line.contains("ERROR:")).peekable();
    // Heap corruption is reported as rows, without an error.
    let has_rows = output.stdout.lines().any(|line| line.contains("\", block "));
    let is_only_interrupted = !has_rows && errors.peek().is_some() && errors.all(is_interrupted);
    if output.status == FOUND && !is_only_interrupted {
        Findings::damaged(format!("pg_amcheck: {}", excerpt(output)))
    } else if output.success && !output.stderr.contains("skipping database") {
        Findings { checked: vec!["pg_amcheck".to_owned()], ..Findings::default() }
    } else {
        Findings::skipped(format!("pg_amcheck failed: {}", excerpt(output)), true)
    }
}

/// Checks whether PostgreSQL ended replay in the middle of the WAL. The very last record may be
/// incomplete, so one segment is tolerated.
fn ends_early(end: Lsn, log: Lsn, segment_bytes: u64) -> bool {
    end.0.saturating_add(segment_bytes) < log.0
}

/// Server log messages that indicate a missing resource on this machine.
const LOCAL: [&str; 4] = [
    "No space left on device",
    "could not map anonymous shared memory",
    "Cannot allocate memory",
    "could not access file",
];

fn is_local(log: &str) -> bool {
    LOCAL.iter().any(|words| log.contains(words))
}

/// Returns one line that explains why PostgreSQL failed to start.
fn last_words(why: &str, log: &str) -> String {
    let is_end = |line: &&str| line.contains("FATAL:") || line.contains("PANIC:");
    match log.lines().rfind(is_end) {
        Some(line) => format!("{why}; PostgreSQL said: {}", line.trim()),
        None => why.to_owned(),
    }
}

/// Checks whether psql's output is the boolean `false`.
fn is_false(answer: &str) -> bool {
    answer.trim() == "f"
}

/// Condenses a program's output to one line.
fn excerpt(said: &Output) -> String {
    let text = if said.stderr.trim().is_empty() { &said.stdout } else { &said.stderr };
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let cut: String = line.chars().take(SAID_MAX).collect();
    if cut.is_empty() { said.status.clone() } else { cut }
}

/// Returns the total size of the files under a directory.
fn size(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let of = |entry: fs::DirEntry| match entry.metadata() {
        Ok(about) if about.is_dir() => size(&entry.path()),
        Ok(about) => about.len(),
        Err(_) => 0,
    };
    entries.map(of).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_early_end_is_told_from_an_incomplete_record() {
        let segment = 16 << 20;
        assert!(!ends_early(Lsn(100 << 20), Lsn((100 << 20) + 4000), segment));
        assert!(ends_early(Lsn(100 << 20), Lsn(140 << 20), segment));
        assert!(!ends_early(Lsn(100 << 20), Lsn(90 << 20), segment));
    }

    #[test]
    fn the_last_words_of_a_server_are_told() {
        let log = "LOG:  x\nFATAL:  requested timeline 3 is not there\nLOG:  shut down\n";
        let said = last_words("it has ended", log);
        assert_eq!(
            said,
            "it has ended; PostgreSQL said: FATAL:  requested timeline 3 is not there"
        );
        assert_eq!(last_words("gone", "LOG:  x"), "gone");
        assert!(!is_local(log) && is_local("PANIC:  could not write: No space left on device"));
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
    fn false_is_an_answer_and_nothing_is_none() {
        assert!(is_false("f\n") && !is_false("t\n") && !is_false("") && !is_false("0\n"));
        let said = |stdout: &str, stderr: &str| Output {
            success: false,
            status: "exit status: 1".to_owned(),
            stdout: stdout.to_owned(),
            stderr: stderr.to_owned(),
        };
        assert_eq!(excerpt(&said("f\n", "")), "f");
        assert_eq!(excerpt(&said("x", "ERROR:  no\n  table\n")), "ERROR: no table");
        assert_eq!(excerpt(&said("", "")), "exit status: 1");
    }
}
