//! Rewinds a diverged data directory with `pg_rewind` (PostgreSQL manual, "pg_rewind").
//!
//! The steps are: inspect, run crash recovery, save the WAL that only this member has, mark the
//! directory as incomplete, rewind, and clear the marker. An interrupted rewind leaves a directory
//! that looks startable but is not. It stays marked and must be re-cloned.
//!
//! A failure before `pg_rewind` starts writing leaves a directory that can be rewound later, since
//! the source may be back soon.
//!
//! The source must be a primary that has completed a checkpoint since its promotion. Until then,
//! its `pg_control` names the old timeline, and `pg_rewind` prints "no rewind required", does
//! nothing and exits with status 0. The caller must therefore detect divergence itself, from the
//! primary's timeline history.

mod common_wal;
mod writable;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use quorate_domain::member::commits::LOST_COMMITS;
use quorate_host::fs;
use quorate_types::{Lsn, SystemId, Timeline, WallMillis};
use tokio::sync::watch;

use crate::auth::credentials::Login;
use crate::config::conf;
use crate::config::local_files;
use crate::data_dir::external_dirs;
use crate::data_dir::layout::{self, Layout};
use crate::files;
use crate::process::binaries::Binaries;
use crate::process::os_user::{self, Command, OsUser, Output};
use crate::process::start::{self, SignalFile};
use crate::process::watchdog::ProgressSign;
use crate::tools::basebackup::SourceServer;
use crate::tools::controldata::{self, ControlData};
use crate::wal::database_copy::{UNREPEATABLE_COPY, has_unrepeatable_copy};
use crate::wal::{Segment, timeline_history};
use common_wal::CommonWal;

/// The reason in the name of a directory with saved WAL.
const SAVED_WAL: &str = "wal";
/// Reason reported for a canceled rewind.
const CANCELED: &str = "the rewind was canceled";

/// Errors from the steps around a rewind. A failure reported by PostgreSQL is an
/// [`PgRewindOutcome`] instead.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A program needed for the rewind could not be run to completion. The data directory stays
    /// marked as incomplete.
    #[error(transparent)]
    Run(#[from] os_user::Error),
    /// `pg_control` cannot be read.
    #[error(transparent)]
    Control(#[from] controldata::Error),
    #[error(transparent)]
    Layout(#[from] layout::Error),
    /// The directory's signal files could not be updated.
    #[error(transparent)]
    Start(#[from] start::Error),
    #[error(transparent)]
    File(#[from] files::Error),
}

/// Parameters of a rewind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RewindJob {
    /// The primary to rewind from. The connection uses the database `postgres`.
    pub source: SourceServer,
    /// Login to retry with if only the connection slots reserved for superusers are left.
    pub superuser: Option<Login>,
    /// The cluster's system identifier.
    pub system_id: SystemId,
    /// LSN at which this member's WAL diverged from the primary's timeline history, if known. WAL
    /// from there on exists nowhere else, so it is saved along with any unarchived WAL.
    pub diverged_at: Option<Lsn>,
    /// The timelines in the primary's history, ending with its current one. The rewind removes WAL
    /// of other timelines and history files of later ones, because future promotions may use those
    /// timeline IDs.
    pub lineage: BTreeSet<Timeline>,
    /// Whether the data directory is unusable without a rewind, so that running crash recovery on
    /// it loses nothing.
    pub foreign: bool,
    /// Whether the diverged WAL may hold acknowledged commits, which exempts it from retention.
    pub has_lost_commits: bool,
    /// Maximum time for which crash recovery or `pg_rewind` may do no work.
    pub timeout: Duration,
    /// Timestamp for the name of the directory in which WAL is saved before the rewind.
    pub at: WallMillis,
}

/// The result of a rewind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PgRewindOutcome {
    /// The rewind succeeded: the data directory matches the source server as of a checkpoint before
    /// the divergence. All settings must be rewritten and replication slots recreated.
    Rewound {
        /// LSN at which the data directory diverged from the primary.
        diverged_at: Lsn,
        /// Timeline on which the data directory diverged from the primary.
        timeline: Timeline,
        /// Directory with the WAL that was saved before the rewind, if there was any.
        saved: Option<PathBuf>,
    },
    /// `pg_rewind` saw no divergence and changed nothing.
    NotRequired,
    /// The rewind did not start and can be retried.
    NotStarted { reason: String },
    /// The rewind failed or is impossible.
    Failed {
        reason: String,
        /// Whether the failed rewind modified the data directory. If so, it stays marked as
        /// incomplete.
        modified: bool,
    },
}

/// Rewinds `layout.pgdata` so that it can follow the source server. The caller must have verified
/// that no server runs on that directory, and removed its stale lock file.
pub async fn rewind(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
    job: &RewindJob,
) -> Result<PgRewindOutcome, Error> {
    let (_stop_sender, stop) = watch::channel(());
    rewind_until(binaries, user, layout, job, stop).await
}

/// A prepared rewind. The data has not been changed yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreparedRewind {
    clean: bool,
    segment_bytes: u64,
    /// Directory with the WAL that only this member has, if it could already be saved and there was
    /// any.
    saved: Option<PathBuf>,
}

/// Like `rewind`, but kills the running program when the sender of `stop` is dropped. Unlike
/// dropping the future, this still reports how far it got.
pub async fn rewind_until(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
    job: &RewindJob,
    stop: watch::Receiver<()>,
) -> Result<PgRewindOutcome, Error> {
    match prepare(binaries, user, layout, job, &stop).await? {
        Ok(prepared) => execute(binaries, user, layout, job, prepared, stop).await,
        Err(reason) => Ok(failed_unmodified(reason)),
    }
}

/// Checks whether a rewind is possible, and saves the WAL that only this member has, which can be
/// slow. Does not change the data. The inner `Err` is the reason why a rewind is impossible.
pub async fn prepare(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
    job: &RewindJob,
    stop: &watch::Receiver<()>,
) -> Result<Result<PreparedRewind, String>, Error> {
    if let Some(why) = layout.incomplete_reason()? {
        return Ok(Err(format!(
            "an earlier operation on the data directory was interrupted: {why}"
        )));
    }
    let control = controldata::read(binaries, user, &layout.pgdata).await?;
    if let Some(reason) = rewind_blocker(layout, &control, job)? {
        return Ok(Err(reason));
    }
    let (clean, segment_bytes) = (control.state.is_clean(), control.segment_bytes);
    // Crash recovery comes first, and writes more.
    let saved = match clean {
        true => save_wal(layout, user, job, segment_bytes, stop)?,
        false => None,
    };
    Ok(Ok(PreparedRewind { clean, segment_bytes, saved }))
}

/// Runs a prepared rewind.
pub async fn execute(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
    job: &RewindJob,
    prepared: PreparedRewind,
    stop: watch::Receiver<()>,
) -> Result<PgRewindOutcome, Error> {
    let PreparedRewind { clean, segment_bytes, saved } = prepared;
    if is_canceled(&stop) {
        return Ok(PgRewindOutcome::NotStarted { reason: CANCELED.to_owned() });
    }
    let mut saved = saved;
    if !clean {
        // Crash recovery modifies the directory, even if the rewind never starts.
        let why = "crash recovery before pg_rewind was running";
        if let Err(e) = layout.mark_incomplete(why, user) {
            return not_started(layout, &e);
        }
        // Single-user mode refuses a standby's signal file.
        start::set_signal_file(layout, user, SignalFile::None)?;
        let output = crash_recovery(binaries, user, layout, job.timeout, &stop).await?;
        if !output.success {
            let was_canceled = is_canceled(&stop);
            if !was_canceled || job.foreign {
                layout.clear_incomplete()?;
            }
            let reason = match was_canceled {
                true => CANCELED.to_owned(),
                false => format!("crash recovery failed: {}", last_error_line(&output.stderr)),
            };
            return Ok(PgRewindOutcome::Failed { reason, modified: was_canceled && !job.foreign });
        }
        saved = save_wal(layout, user, job, segment_bytes, &stop)?;
    }
    let local_files_dir = layout.local_files_dir();
    let marked =
        local_files::save(&layout.pgdata, &local_files_dir, true, user).map_err(Error::from);
    let marked = marked.and_then(|()| Ok(layout.mark_incomplete("pg_rewind was running", user)?));
    match marked {
        Err(e) if clean => return not_started(layout, &e),
        marked => marked?,
    }
    // Only the copy of an attempt that changes the data is exempt from retention.
    let mut renamed = None;
    if let Some(dir) = saved.as_mut().filter(|_| job.has_lost_commits) {
        let kept = layout.aside_path(job.at, LOST_COMMITS)?;
        files::rename(dir, &kept)?;
        renamed = Some((std::mem::replace(dir, kept.clone()), kept));
    }
    let links = writable::prepare(layout, user)?;
    let common = CommonWal::open(&layout.wal_dir(), &job.lineage, job.diverged_at, segment_bytes)?;
    let output = run_pg_rewind(binaries, user, layout, job, &stop).await?;
    let outcome = match parse_outcome(&output, saved.clone()) {
        PgRewindOutcome::Failed { reason, modified: false } if clean && is_source_full(&output) => {
            PgRewindOutcome::NotStarted { reason }
        }
        // Crash recovery wrote its own checkpoint, so the directory has been modified.
        PgRewindOutcome::Failed { reason, modified } => {
            PgRewindOutcome::Failed { reason, modified: modified || (!clean && !job.foreign) }
        }
        other => other,
    };
    if let (PgRewindOutcome::Failed { modified: false, .. }, Some((dir, kept))) =
        (&outcome, renamed)
    {
        files::rename(&kept, &dir)?;
    }
    if let PgRewindOutcome::Rewound { diverged_at, .. } = outcome {
        remove_foreign_timelines(layout, &job.lineage, segment_bytes)?;
        let (dirs, owner) = (layout.clone(), user.clone());
        let restore =
            tokio::task::spawn_blocking(move || common.restore(&dirs, &owner, diverged_at));
        let interrupted =
            |e| files::Error::new("restore", &layout.wal_dir(), std::io::Error::other(e));
        if let Some(lsn) = restore.await.map_err(interrupted)?? {
            let reason =
                format!("neither this member nor the primary still has the WAL at LSN {lsn}");
            return Ok(PgRewindOutcome::Failed { reason, modified: true });
        }
        let copied = diverged_at..Lsn(u64::MAX);
        let found =
            has_unrepeatable_copy(layout.wal_dir(), segment_bytes, binaries.major(), copied).await;
        if !matches!(found, Ok(false)) {
            let reason = found.map_or_else(|e| e.to_string(), |_| UNREPEATABLE_COPY.to_owned());
            return Ok(PgRewindOutcome::Failed { reason, modified: true });
        }
    }
    if !matches!(outcome, PgRewindOutcome::Failed { modified: true, .. }) {
        links.restore(user)?;
        local_files::restore(&local_files_dir, &layout.pgdata, true, user)?;
        local_files::restrict_keys(&layout.pgdata, user)?;
        start::set_signal_file(layout, user, SignalFile::None)?;
        local_files::remove_saved(layout)?;
        layout.clear_incomplete()?;
    }
    if let (PgRewindOutcome::NotStarted { .. }, Some(dir)) = (&outcome, &saved) {
        // The WAL is still in place, and every attempt saves it again.
        fs::remove_dir_all(dir).map_err(|e| files::Error::new("remove", dir, e))?;
    }
    Ok(outcome)
}

async fn run_pg_rewind(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
    job: &RewindJob,
    stop: &watch::Receiver<()>,
) -> Result<Output, Error> {
    // Version 13 creates a temporary table, and a new primary is read-only until its barrier.
    // JIT compilation of the query that lists the source's files takes far longer than the query.
    let options =
        format!("{} -c default_transaction_read_only=off -c jit=off", conf::member_options());
    let options = conf::conninfo([("options", options.as_str())]);
    let command = |source: &SourceServer| {
        Command::new(&binaries.program("pg_rewind"), user, job.timeout)
            .restart_timeout_on(ProgressSign::Activity)
            .args(["--no-ensure-shutdown", "--target-pgdata"])
            .arg(&layout.pgdata)
            .arg("--source-server")
            .arg(format!("{} {options}", source.conninfo(Some("postgres"), "quorate_rewind")))
            .env("PGPASSFILE", &source.passfile)
    };
    let output = command(&job.source).run_until(canceled(stop)).await?;
    let Some(superuser) = job.superuser.as_ref().filter(|_| is_source_full(&output)) else {
        return Ok(output);
    };
    let source = SourceServer { user: superuser.user().to_owned(), ..job.source.clone() };
    let retried = command(&source)
        .env("PGPASSWORD", superuser.password().reveal())
        .run_until(canceled(stop))
        .await?;
    // The operator may not admit the superuser. The limit is then still the cause.
    let was_refused = retried.stderr.contains("connection to server at")
        && parse_divergence(&retried.stderr).is_none();
    Ok(if was_refused { output } else { retried })
}

/// Checks whether `pg_rewind` got no connection slot. libpq does not print the SQLSTATE, but a
/// member's `lc_messages` is fixed.
fn is_source_full(output: &Output) -> bool {
    let messages = ["remaining connection slots are reserved", "too many clients already"];
    !output.success && messages.iter().any(|message| output.stderr.contains(message))
}

/// Handles a rewind that cannot start because the data directory cannot be marked as incomplete on
/// a full or failing disk.
fn not_started(layout: &Layout, error: &impl std::fmt::Display) -> Result<PgRewindOutcome, Error> {
    layout.clear_incomplete()?;
    Ok(PgRewindOutcome::NotStarted { reason: error.to_string() })
}

/// Completes when the rewind is canceled.
async fn canceled(stop: &watch::Receiver<()>) {
    let mut stop = stop.clone();
    while stop.changed().await.is_ok() {}
}

fn is_canceled(stop: &watch::Receiver<()>) -> bool {
    stop.has_changed().is_err()
}

fn failed_unmodified(reason: String) -> PgRewindOutcome {
    PgRewindOutcome::Failed { reason, modified: false }
}

/// Returns the reason, if any, that rules out a rewind before anything is modified.
fn rewind_blocker(
    layout: &Layout,
    control: &ControlData,
    job: &RewindJob,
) -> Result<Option<String>, Error> {
    let label = files::exists(&layout.pgdata.join("backup_label"))?;
    Ok(if control.system_id != job.system_id {
        let (found, expected) = (control.system_id, job.system_id);
        Some(format!(
            "the data directory has system identifier {found}, but the cluster has {expected}"
        ))
    } else if label || control.backup_end_required {
        // Without the label, crash recovery would start at the wrong LSN.
        Some("the data directory is a base backup that has not reached a consistent state".into())
    } else if !control.can_rewind() {
        Some("pg_rewind requires data checksums or wal_log_hints, and both are off".into())
    } else if let Some(dir) = external_dirs::shared_wal_dir(&layout.pgdata)? {
        Some(format!("pg_rewind would delete the files in {} that are not WAL", dir.display()))
    } else {
        external_dirs::foreign_tablespace_entry(&layout.pgdata)?
            .map(|path| format!("pg_rewind would delete or overwrite {}", path.display()))
    })
}

/// Runs crash recovery in single-user mode: PostgreSQL replays its WAL to the end and shuts down
/// cleanly.
async fn crash_recovery(
    binaries: &Binaries,
    user: &OsUser,
    layout: &Layout,
    timeout: Duration,
    stop: &watch::Receiver<()>,
) -> Result<Output, Error> {
    let program = binaries.program("postgres");
    Ok(Command::new(&program, user, timeout)
        .restart_timeout_on(ProgressSign::Activity)
        .arg("--single")
        .args(start::path_arguments(layout))
        // Log to our stderr pipe, wait for no standby, and archive nothing.
        .args(["-c", "logging_collector=off", "-c", "log_destination=stderr"])
        .args(["-c", "synchronous_standby_names=", "-c", "archive_mode=off"])
        // The checkpoint would remove WAL that the rewind reads, and that is saved afterward.
        .args(["-c", "wal_keep_size=2147483647"])
        .arg("template1")
        .run_until(canceled(stop))
        .await?)
}

/// Prefixes of fatal messages from PostgreSQL and its programs. PostgreSQL 14 uses `fatal:`.
const FATAL_PREFIXES: [&str; 4] = ["FATAL:", "PANIC:", "error:", "fatal:"];

fn last_error_line(text: &str) -> String {
    let line = text.lines().rev().find(|l| FATAL_PREFIXES.iter().any(|level| l.contains(level)));
    line.or(text.lines().last()).unwrap_or("no message").trim().chars().take(500).collect()
}

/// Derives the outcome from the output of `pg_rewind`.
fn parse_outcome(output: &Output, saved: Option<PathBuf>) -> PgRewindOutcome {
    let text = format!("{}\n{}", output.stdout, output.stderr);
    // Printed just before the first change.
    let modified = text.contains("rewinding from last common checkpoint");
    if !output.success {
        return PgRewindOutcome::Failed { reason: last_error_line(&output.stderr), modified };
    }
    if text.contains("no rewind required") {
        return PgRewindOutcome::NotRequired;
    }
    match parse_divergence(&text) {
        Some((diverged_at, timeline)) if text.contains("Done!") => {
            PgRewindOutcome::Rewound { diverged_at, timeline, saved }
        }
        _ => PgRewindOutcome::Failed {
            reason: format!("unexpected output from pg_rewind: {text}"),
            modified: true,
        },
    }
}

/// Extracts the LSN and timeline from `pg_rewind`'s message `servers diverged at WAL location
/// 0/3000060 on timeline 1`.
pub fn parse_divergence(text: &str) -> Option<(Lsn, Timeline)> {
    let rest = text.split_once("diverged at WAL location ")?.1.lines().next()?;
    let (lsn, timeline) = rest.split_once(" on timeline ")?;
    Some((lsn.parse().ok()?, Timeline(timeline.trim().parse().ok()?)))
}

/// Saves the WAL that only this member has: unarchived segments, and those from the divergence on.
/// They are copied rather than hard-linked, because PostgreSQL recycles segment files. Returns
/// their directory, and stops early if canceled.
fn save_wal(
    layout: &Layout,
    user: &OsUser,
    job: &RewindJob,
    segment_bytes: u64,
    stop: &watch::Receiver<()>,
) -> Result<Option<PathBuf>, Error> {
    let wal = layout.wal_dir();
    let from = job.diverged_at.map(|lsn| lsn.0 / segment_bytes);
    let mut wanted = Vec::new();
    for entry in fs::read_dir(&wal).map_err(|e| files::Error::new("list", &wal, e))? {
        let entry = entry.map_err(|e| files::Error::new("list", &wal, e))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let ready = files::exists(&wal.join("archive_status").join(format!("{name}.ready")))?;
        // A timeline that the primary lacks altogether can start before `diverged_at`.
        let is_abandoned = |timeline| !job.lineage.is_empty() && !job.lineage.contains(&timeline);
        let newer = match Segment::parse(&name, segment_bytes) {
            Some(s) => from.is_some_and(|from| s.number >= from) || is_abandoned(s.timeline),
            None => timeline_history::parse_file_name(&name).is_some_and(is_abandoned),
        };
        let file = entry.file_type().is_ok_and(|t| t.is_file());
        if file && (ready || newer) {
            wanted.push((entry.path(), name));
        }
    }
    if wanted.is_empty() {
        return Ok(None);
    }
    let to = layout.aside_path(job.at, SAVED_WAL)?;
    files::ensure_dir(&to, 0o700, user)?;
    for (path, name) in wanted {
        if is_canceled(stop) {
            // Cancellation also skips the remaining steps.
            return Ok(None);
        }
        files::copy_file(&path, &to.join(name), user)?;
    }
    files::sync_dir(&to)?;
    Ok(Some(to))
}

/// Removes leftovers of a promotion that are not in the primary's history: WAL segments of other
/// timelines, and history files of later timelines. A future primary may be assigned such a
/// timeline's ID. Its promotion would then find the ID taken, or a standby would mistake the old
/// WAL for that primary's.
fn remove_foreign_timelines(
    layout: &Layout,
    lineage: &BTreeSet<Timeline>,
    segment_bytes: u64,
) -> Result<(), Error> {
    let Some(newest) = lineage.last() else { return Ok(()) };
    let wal = layout.wal_dir();
    for entry in fs::read_dir(&wal).map_err(|e| files::Error::new("list", &wal, e))? {
        let entry = entry.map_err(|e| files::Error::new("list", &wal, e))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let whole = name.strip_suffix(".partial").unwrap_or(&name);
        let foreign = match (
            timeline_history::parse_file_name(&name),
            Segment::parse(whole, segment_bytes),
        ) {
            (Some(timeline), _) => timeline > *newest,
            (None, Some(segment)) => !lineage.contains(&segment.timeline),
            (None, None) => false,
        };
        if !foreign {
            continue;
        }
        files::remove_if_exists(&entry.path())?;
        for done in ["ready", "done"] {
            files::remove_if_exists(&wal.join("archive_status").join(format!("{name}.{done}")))?;
        }
    }
    Ok(files::sync_dir(&wal)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn output(success: bool, stderr: &str) -> Output {
        let status = String::new();
        Output { success, status, stdout: String::new(), stderr: stderr.into() }
    }

    #[test]
    fn parses_each_outcome() {
        let done = "pg_rewind: servers diverged at WAL location 0/3000060 on timeline 1\n\
                    pg_rewind: rewinding from last common checkpoint at 0/2000060 on timeline 1\n\
                    pg_rewind: Done!\n";
        let (diverged_at, timeline) = (Lsn(0x300_0060), Timeline(1));
        assert_eq!(
            parse_outcome(&output(true, done), None),
            PgRewindOutcome::Rewound { diverged_at, timeline, saved: None }
        );
        let not = "pg_rewind: source and target cluster are on the same timeline\n\
                   pg_rewind: no rewind required\n";
        assert_eq!(parse_outcome(&output(true, not), None), PgRewindOutcome::NotRequired);
        for refused in [
            "pg_rewind: error: connection to server at \"::1\", port 1 failed: Connection refused\n",
            "pg_rewind: fatal: connection to server at \"::1\", port 1 failed: Connection refused\n\
             \tIs the server running on that host and accepting TCP/IP connections?\n",
        ] {
            let PgRewindOutcome::Failed { reason, modified } =
                parse_outcome(&output(false, refused), None)
            else {
                panic!()
            };
            assert!(reason.ends_with("Connection refused") && !modified, "{reason}");
        }
        let halfway = &done[..done.find("pg_rewind: Done!").unwrap()];
        for success in [true, false] {
            let outcome = parse_outcome(&output(success, halfway), None);
            assert!(
                matches!(outcome, PgRewindOutcome::Failed { modified: true, .. }),
                "{outcome:?}"
            );
        }
        assert!(matches!(
            parse_outcome(&output(true, ""), None),
            PgRewindOutcome::Failed { modified: true, .. }
        ));
    }

    const MIB: u64 = 1 << 20;

    fn layout(root: &std::path::Path) -> Layout {
        let layout = Layout::new(root.join("data"), root.join("r"), root.join("r"), root.join("l"));
        let layout = layout.unwrap();
        std::fs::create_dir_all(layout.wal_dir().join("archive_status")).unwrap();
        layout
    }

    fn names(dir: &std::path::Path) -> Vec<String> {
        let entries = std::fs::read_dir(dir).unwrap();
        let mut names: Vec<_> =
            entries.map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn unarchived_and_diverged_wal_is_saved() {
        let root = tempfile::tempdir().unwrap();
        let layout = layout(root.path());
        let wal = layout.wal_dir();
        // One archived old segment, one unarchived old segment, and two from the divergence on.
        let segment = |n: u32| format!("0000000200000000000000{n:02X}");
        for n in [1, 2, 5, 6] {
            std::fs::write(wal.join(segment(n)), format!("segment {n}")).unwrap();
        }
        std::fs::write(wal.join("archive_status").join(segment(1) + ".done"), "").unwrap();
        std::fs::write(wal.join("archive_status").join(segment(2) + ".ready"), "").unwrap();
        let mut job = RewindJob {
            superuser: None,
            source: SourceServer {
                host: String::new(),
                port: 0,
                user: String::new(),
                passfile: PathBuf::new(),
                connection: Default::default(),
            },
            system_id: SystemId(1),
            diverged_at: Some(Lsn(5 * MIB + 77)),
            lineage: BTreeSet::new(),
            foreign: false,
            has_lost_commits: false,
            timeout: Duration::ZERO,
            at: WallMillis(0),
        };
        let user = OsUser::current().unwrap();
        let (_stop_sender, stop) = watch::channel(());
        let saved = save_wal(&layout, &user, &job, MIB, &stop).unwrap().unwrap();
        assert_eq!(names(&saved), [2, 5, 6].map(segment));
        assert_eq!(std::fs::read_to_string(saved.join(segment(2))).unwrap(), "segment 2");
        assert_eq!(names(&wal).len(), 5, "WAL is copied, not moved");
        job.diverged_at = None;
        let saved = save_wal(&layout, &user, &job, MIB, &stop).unwrap().unwrap();
        assert_eq!(names(&saved), [segment(2)]);
        job.lineage = [Timeline(1), Timeline(3)].into();
        let saved = save_wal(&layout, &user, &job, MIB, &stop).unwrap().unwrap();
        assert_eq!(names(&saved), [1, 2, 5, 6].map(segment), "the primary lacks this timeline");
    }

    #[test]
    fn foreign_timelines_are_removed() {
        let root = tempfile::tempdir().unwrap();
        let layout = layout(root.path());
        let wal = layout.wal_dir();
        let lineage = BTreeSet::from([Timeline(1), Timeline(5)]);
        let segment = |timeline: u32| format!("{timeline:08X}0000000000000003");
        let kept = [segment(1), segment(5), "00000003.history".into(), "00000005.history".into()];
        let gone = [
            segment(3),
            segment(6),
            segment(6) + ".partial",
            "00000006.history".into(),
            "0000000A.history".into(),
        ];
        for name in kept.iter().chain(&gone) {
            std::fs::write(wal.join(name), "").unwrap();
            std::fs::write(wal.join("archive_status").join(format!("{name}.ready")), "").unwrap();
        }
        remove_foreign_timelines(&layout, &lineage, MIB).unwrap();
        let mut want = kept.to_vec();
        want.sort();
        let status: Vec<_> = want.iter().map(|n| format!("{n}.ready")).collect();
        assert_eq!(names(&wal.join("archive_status")), status);
        want.push("archive_status".to_owned());
        assert_eq!(names(&wal), want);
    }
}
