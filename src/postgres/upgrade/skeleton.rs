//! The *skeleton*: a copy of a data directory's catalogs, on which `pg_upgrade` runs.
//!
//! Catalogs, sequences and transaction status are copied. Every other relation is an empty,
//! unreadable file (a *hole*), so the cost does not depend on the size of tables, and `pg_upgrade`
//! would fail if it read one. The source is only read, and shares no file with the skeleton.

mod backup_wal;
pub(super) mod copy;
pub(super) mod pg_class;
pub(super) mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_host::fs;
use quorate_types::Lsn;
use tracing::debug;

use self::copy::Holes;
pub use self::server::{LIBRARY_SETTINGS, ORIGINS_MAX};
use super::convert::ConversionOptions;
use crate::config::conf;
use crate::data_dir::external_dirs;
use crate::files;
use crate::process::binaries::Binaries;
use crate::process::os_user::{self, OsUser};
use crate::scratch_space::{self, ScratchSpace};
use crate::sql::connection::{self, Connection, LocalTarget};
use crate::sql::session::single_row;
use crate::tools::controldata::{self, ControlData, DbState};
use crate::wal::timeline_history::{self, TimelineHistory};

const SQL_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the checkpoint at the start of a backup.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(1800);
/// The first major version with `pg_backup_start` and `pg_backup_stop`.
const BACKUP_FUNCTIONS_MAJOR: u32 = 15;

/// Errors from copying the catalogs.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "cannot convert the catalogs of {}: it was not shut down cleanly as a primary (state \
         {state:?})", pgdata.display()
    )]
    NotShutDown { pgdata: PathBuf, state: DbState },
    #[error(
        "cannot upgrade with prepared transactions (transaction IDs {}); find them in \
         pg_prepared_xacts, and run COMMIT PREPARED or ROLLBACK PREPARED", xids.join(", ")
    )]
    PreparedTransactions { xids: Vec<String> },
    #[error("could not parse {}: {why}", path.display())]
    Corrupt { path: PathBuf, why: String },
    #[error("could not {action}: {message}")]
    SingleUser { action: &'static str, message: String },
    #[error("a file operation was interrupted: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
    #[error(
        "cannot replay the WAL since the last checkpoint: {0}; free some space, or try again under less write load"
    )]
    NoSpaceForWal(#[source] scratch_space::Error),
    #[error(transparent)]
    Sql(#[from] connection::Error),
    #[error(transparent)]
    Conf(#[from] conf::Error),
    #[error(transparent)]
    Control(#[from] controldata::Error),
    #[error(transparent)]
    History(#[from] timeline_history::Error),
    #[error(transparent)]
    Run(#[from] os_user::Error),
    #[error(transparent)]
    File(#[from] files::Error),
}

/// The data directory whose catalogs are copied.
#[derive(Debug, Clone)]
pub struct Source {
    pub pgdata: PathBuf,
    /// The binaries of the data directory's version.
    pub binaries: Binaries,
    pub user: OsUser,
    /// The operator's settings. Only libraries, their settings and `wal_level` are used.
    pub parameters: BTreeMap<String, String>,
    pub conversion: ConversionOptions,
}

/// A complete skeleton, which is shut down cleanly.
#[derive(Debug)]
pub struct Skeleton {
    pub(super) source: Source,
    /// The scratch directory that holds the skeleton, its tablespaces and later the new catalogs.
    pub(super) root: PathBuf,
    /// The control file at the time of the copy.
    pub(super) control: ControlData,
    /// The history of the checkpoint's timeline.
    pub(super) history: TimelineHistory,
    /// Number of holes.
    pub(super) relations: u64,
    /// Duration of the copy from stopped data.
    pub elapsed: Duration,
}

impl Skeleton {
    pub fn pgdata(&self) -> PathBuf {
        copy::pgdata_in(&self.root)
    }
}

/// Runs file operations below `path` as `user`, on a blocking thread.
pub(super) async fn blocking_as<T, E>(
    user: &OsUser,
    path: &Path,
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E>
where
    T: Send + 'static,
    E: From<files::Error> + From<tokio::task::JoinError> + Send + 'static,
{
    let (user, path) = (user.clone(), path.to_owned());
    tokio::task::spawn_blocking(move || files::as_user(&user, &path, work)).await?
}

/// Copies the catalogs of a primary that was shut down cleanly. `root` must not exist, and its
/// parent must belong to the PostgreSQL OS user.
pub async fn from_stopped(source: &Source, root: &Path) -> Result<Skeleton, Error> {
    let started = Instant::now();
    let control = controldata::read(&source.binaries, &source.user, &source.pgdata).await?;
    if control.state != DbState::ShutDown {
        return Err(Error::NotShutDown { pgdata: source.pgdata.clone(), state: control.state });
    }
    let (source, root) = (source.clone(), root.to_owned());
    blocking_as(&source.user.clone(), &root.clone(), move || {
        let prepared = copy::list(&source.pgdata.join("pg_twophase"))?;
        if !prepared.is_empty() {
            // The name is the hexadecimal transaction ID, since version 17 preceded by its epoch.
            let xid = |name: String| match u64::from_str_radix(&name, 16) {
                Ok(full) => (full as u32).to_string(),
                Err(_) => name,
            };
            let xids = prepared.into_iter().take(10).map(xid).collect();
            return Err(Error::PreparedTransactions { xids });
        }
        let major = source.binaries.major();
        let relations = copy::catalogs(
            &source.pgdata,
            &root,
            major,
            &control,
            Holes::Unreadable,
            &BTreeSet::new(),
        )?;
        let (wal, timeline) = (source.pgdata.join("pg_wal"), control.timeline);
        let history = timeline_history::read(&wal, timeline)?;
        let history = history.unwrap_or(TimelineHistory { timeline, entries: Vec::new() });
        copy::checkpoint_wal(&wal, &root, &control)?;
        Ok(Skeleton { source, root, control, history, relations, elapsed: started.elapsed() })
    })
    .await
}

/// Copies the catalogs of a running primary or standby, like [`from_stopped`]. Takes a base backup
/// without the content of tables, and recovers it in single-user mode. Prepared transactions are
/// rolled back in the copy, so that they hide no other obstacle.
pub async fn from_running(
    source: &Source,
    target: &LocalTarget,
    root: &Path,
) -> Result<Skeleton, Error> {
    let backup_root = root.with_extension("backup");
    let pgdata = copy::pgdata_in(&backup_root);
    let control = controldata::read(&source.binaries, &source.user, &source.pgdata).await?;
    take_backup(source, target, &backup_root, control.clone()).await?;
    // Replay finds zeros in every page of a hole that it has no full-page image of.
    let arguments = ["-c".to_owned(), "ignore_invalid_pages=on".to_owned()];
    let action = "recover the copy of the catalogs";
    server::single_user(&source.binaries, &source.user, &pgdata, &arguments, "", action).await?;
    let (recovered, major) = (pgdata.clone(), source.binaries.major());
    blocking_as::<_, Error>(&source.user, &pgdata, move || {
        copy::reset_unlogged(&recovered, major, &control)?;
        let two_phase = recovered.join("pg_twophase");
        external_dirs::remove_any(&two_phase)?;
        Ok(copy::create_dir(&two_phase)?)
    })
    .await?;
    // The second copy leaves out what replay wrote to the holes.
    let skeleton = from_stopped(&Source { pgdata, ..source.clone() }, root).await?;
    let remove = move || Ok(external_dirs::remove_any(&backup_root)?);
    blocking_as::<_, Error>(&source.user, root, remove).await?;
    Ok(skeleton)
}

/// Takes the base backup, with its WAL and configuration. PostgreSQL aborts the backup and drops
/// the slot when the connection closes.
async fn take_backup(
    source: &Source,
    target: &LocalTarget,
    root: &Path,
    control: ControlData,
) -> Result<(), Error> {
    let major = source.binaries.major();
    let (start, stop) = match major {
        BACKUP_FUNCTIONS_MAJOR.. => {
            ("pg_backup_start('quorate upgrade', true)", "pg_backup_stop(false)")
        }
        _ => ("pg_start_backup('quorate upgrade', true, false)", "pg_stop_backup(false, false)"),
    };
    let connection = Connection::open(target, SQL_TIMEOUT).await?;
    connection.query("SET statement_timeout = 0", SQL_TIMEOUT).await?;
    let slot = "SELECT pg_create_physical_replication_slot('pg_upgrade_' || pg_backend_pid(), \
                true, true)";
    match connection.query(slot, SQL_TIMEOUT).await {
        // Usually `wal_keep_size` retains enough.
        Err(error @ connection::Error::Server { .. }) => {
            debug!(%error, "could not create a slot to retain WAL for the rehearsal");
        }
        other => drop(other?),
    }
    let rows = connection.query(&format!("SELECT {start} AS lsn"), CHECKPOINT_TIMEOUT).await?;
    let start = single_row(rows)?.lsn("lsn")?;

    let needed = query_dumped_files(&connection, target).await?;
    let (from, to, data) = (source.pgdata.clone(), root.to_owned(), control.clone());
    let copy = move || copy::catalogs(&from, &to, major, &data, Holes::Replayable, &needed);
    let relations = blocking_as(&source.user, root, copy).await?;

    // A standby's backup ends at its minimum recovery point, which can be long before the schema
    // changes that it has replayed.
    let sql = format!(
        "SELECT labelfile, CASE WHEN pg_is_in_recovery() \
         THEN greatest(lsn, pg_last_wal_replay_lsn()) ELSE lsn END AS lsn FROM {stop}"
    );
    let row = single_row(connection.query(&sql, SQL_TIMEOUT).await?)?;
    let (label, end): (String, Lsn) = (row.text("labelfile")?.to_owned(), row.lsn("lsn")?);
    let (source, to) = (source.clone(), root.to_owned());
    blocking_as(&source.user.clone(), root, move || {
        let pgdata = copy::pgdata_in(&to);
        // Replay writes about as much again into the holes.
        let bytes = 2 * (end.0.saturating_sub(start.0) + control.segment_bytes);
        ScratchSpace::new(&to).require(bytes).map_err(Error::NoSpaceForWal)?;
        backup_wal::copy(&source.pgdata.join("pg_wal"), &to, start..end, control.segment_bytes)?;
        write(&pgdata.join("backup_label"), &label)?;
        let settings = server::settings(major, &control, relations, &source.parameters);
        Ok(write(&pgdata.join("postgresql.conf"), &conf::render_lines(&settings)?)?)
    })
    .await
}

/// Asks a running server for the files to copy, because `pg_class` may be current only in its
/// buffers. A file that replaces one of these later is created by the WAL of the backup.
async fn query_dumped_files(
    connection: &Connection,
    target: &LocalTarget,
) -> Result<BTreeSet<PathBuf>, connection::Error> {
    // A connection limit of -2 marks a database whose DROP DATABASE was interrupted.
    let databases = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2";
    let mut paths = BTreeSet::new();
    for database in connection.query(databases, SQL_TIMEOUT).await? {
        let target = target.with_database(database.text("datname")?);
        let connection = Connection::open(&target, SQL_TIMEOUT).await?;
        for row in connection.query(&pg_class::dumped_files_sql(), SQL_TIMEOUT).await? {
            paths.extend(row.optional("path")?.map(PathBuf::from));
        }
    }
    Ok(paths)
}

/// Writes a scratch file, without syncing it.
pub(super) fn write(path: &Path, text: &str) -> Result<(), files::Error> {
    fs::write(path, text).map_err(|e| files::Error::new("write", path, e))
}
