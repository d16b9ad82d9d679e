//! Converts a [`Skeleton`] with `pg_upgrade`, and prepares the result to start as a standby.

mod failure;
mod file_map;
mod initdb;
mod options;
mod socket_dir;
mod undumped;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_domain::state::upgrade::StopCheckpoint;
use quorate_host::fs;
use quorate_types::{Lsn, Timeline};
use tracing::info;

pub use self::initdb::{InitdbProfile, prepare};
pub use self::options::ConversionOptions;
pub use self::socket_dir::SocketDir;
use self::undumped::UndumpedState;
pub use self::warnings::UpgradeWarning;
use super::package::{self, Manifest, PrimaryObjects};
use super::skeleton::{self, Skeleton, Source, blocking_as, server, write};
use crate::config::conf;
use crate::data_dir::{external_dirs, origins};
use crate::files;
use crate::process::binaries::Binaries;
use crate::process::os_user::{self, Command};
use crate::tools::controldata::{self, ControlData, DbState};
use crate::wal::timeline_history::{self, HistoryEntry, TimelineHistory};
use crate::wal::{self, Segment};

/// Timeout of `pg_upgrade`. The limit of the write pause usually ends it much earlier.
const PG_UPGRADE_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
const TOOL_TIMEOUT: Duration = Duration::from_secs(120);
const JOBS_MAX: usize = 8;
/// The first major version whose `pg_upgrade` has `--no-sync`.
const NO_SYNC_MAJOR: u32 = 15;
/// Overrides settings of roles and databases that would interrupt `pg_upgrade`, or change the arrays
/// that it restores.
const SESSION_OPTIONS: &str = "-c role=none -c statement_timeout=0 -c lock_timeout=0 \
    -c idle_in_transaction_session_timeout=0 -c default_transaction_read_only=off -c array_nulls=on";
/// Characters that the shell interprets in the commands that `pg_upgrade` builds.
const SHELL_CHARACTERS: [char; 4] = ['"', '$', '`', '\\'];
const AUTO_CONF: &str = "postgresql.auto.conf";

/// Errors from converting the catalogs.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("pg_upgrade failed: {summary}")]
    PgUpgrade { summary: String },
    #[error("pg_upgrade could not transfer the planner statistics: {summary}")]
    Statistics { summary: String },
    #[error(
        "pg_upgrade cannot use the path {}, which contains a double quote, a backtick, a dollar \
         sign or a backslash; rename the directory", path.display()
    )]
    Path { path: PathBuf },
    #[error("pg_upgrade did not link the files of relation {name:?} ({})", path.display())]
    Unmapped { name: String, path: PathBuf },
    #[error(
        "subscriptions are still copying tables: {subscriptions}; wait until srsubstate in \
         pg_subscription_rel is 'r' for all of them"
    )]
    TablesCopying { subscriptions: String },
    #[error("the converted catalogs are unusable: {why}")]
    Unusable { why: String },
    #[error("a file operation was interrupted: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Skeleton(#[from] skeleton::Error),
    #[error(transparent)]
    Conf(#[from] conf::Error),
    #[error(transparent)]
    Control(#[from] controldata::Error),
    #[error(transparent)]
    Run(#[from] os_user::Error),
    #[error(transparent)]
    File(#[from] files::Error),
}

/// The result of a conversion. Nothing in it is synced.
#[derive(Debug)]
pub struct Converted {
    /// The new data directory, shut down cleanly, with the configuration files of `initdb`. Mapped
    /// relations are empty files, and its tablespaces are in the skeleton's scratch directory.
    pub dir: PathBuf,
    /// The manifest, without slots.
    pub manifest: Manifest,
    /// The databases with an enabled subscription, which writes as soon as there is a primary.
    pub subscribing_databases: BTreeSet<String>,
    /// Duration of the conversion, without `initdb`.
    pub elapsed: Duration,
    pub warnings: Vec<UpgradeWarning>,
}

/// Converts `skeleton` to the version of `new`. Moves the result of [`prepare`] from `prepared`, if
/// it exists, and otherwise runs `initdb`.
pub async fn run(
    skeleton: &Skeleton,
    new: &Binaries,
    prepared: Option<&Path>,
) -> Result<Converted, Error> {
    let Skeleton { source: Source { binaries: old, user, .. }, root, control, .. } = skeleton;
    for path in [root.clone(), old.dir(), new.dir()] {
        if path.to_string_lossy().contains(SHELL_CHARACTERS) {
            return Err(Error::Path { path });
        }
    }
    let dir = root.join("new");
    let old_conf = server_conf(skeleton, old.major())?;
    let (at, pgdata, to) = (root.clone(), skeleton.pgdata(), dir.clone());
    let prepared = prepared.map(Path::to_owned);
    let (socket, was_prepared) = blocking_as::<_, Error>(user, root, move || {
        // Only the PostgreSQL OS user can reach the socket.
        write(&at.join("pg_hba.conf"), "local all all trust\n")?;
        write(&pgdata.join("pg_ident.conf"), "")?;
        write(&pgdata.join("postgresql.conf"), &old_conf)?;
        Ok((SocketDir::create(&at)?, prepared.is_some_and(|from| fs::rename(from, to).is_ok())))
    })
    .await?;
    let initdb_started = Instant::now();
    if !was_prepared {
        let profile = InitdbProfile::from_skeleton(skeleton).await?;
        initdb::run(new, user, &profile, control, &dir).await?;
    }

    let started = Instant::now();
    let undumped = UndumpedState::read(skeleton).await?;
    let superuser = initdb::take_superuser(user, &dir).await?;
    write_file(skeleton, dir.join(AUTO_CONF), server_conf(skeleton, new.major())?).await?;
    let warnings = pg_upgrade(skeleton, new, &dir, &superuser, &socket).await?;
    options::mark_stale_indexes(&skeleton.source, new, &dir).await?;
    let upgraded = Instant::now();
    undumped.write(&skeleton.source, new, &dir).await?;
    write_file(skeleton, dir.join(AUTO_CONF), String::new()).await?;
    let (new_control, start) = start_timeline(skeleton, new, &dir).await?;
    let timeline_started = Instant::now();

    let (from, to) = (old.major(), new.major());
    let old_data =
        file_map::DataDir { path: skeleton.pgdata(), major: from, control: control.clone() };
    let system_id = new_control.system_id;
    let new_data = file_map::DataDir { path: dir.clone(), major: to, control: new_control };
    let (files, unlogged) =
        blocking_as(user, root, move || file_map::derive(&old_data, &new_data)).await?;
    info!(
        from,
        to,
        relations = files.len(),
        skeleton_ms = skeleton.elapsed.as_millis(),
        initdb_ms = (started - initdb_started).as_millis(),
        pg_upgrade_ms = (upgraded - started).as_millis(),
        timeline_ms = (timeline_started - upgraded).as_millis(),
        file_map_ms = timeline_started.elapsed().as_millis(),
        "converted the catalogs"
    );
    let checkpoint = StopCheckpoint {
        system_id: control.system_id,
        epoch: control.timeline.epoch(),
        lsn: control.checkpoint,
    };
    let (format, slots) = (package::FORMAT, Vec::new());
    let primary = PrimaryObjects { unlogged, ..PrimaryObjects::default() };
    let subscribing_databases = undumped.subscribing_databases();
    let manifest =
        Manifest { format, from, to, checkpoint, system_id, start, files, slots, primary };
    Ok(Converted { dir, manifest, warnings, subscribing_databases, elapsed: started.elapsed() })
}

/// Renders the configuration of a server of version `major` that runs during the conversion.
pub fn server_conf(skeleton: &Skeleton, major: u32) -> Result<String, conf::Error> {
    let Skeleton { source, root, control, relations, .. } = skeleton;
    let mut settings = server::settings(major, control, *relations, &source.parameters);
    if major != source.binaries.major() {
        source.conversion.add_settings(&mut settings);
    }
    settings.insert("hba_file".to_owned(), root.join("pg_hba.conf").to_string_lossy().into_owned());
    conf::render_lines(&settings)
}

async fn write_file(skeleton: &Skeleton, path: PathBuf, text: String) -> Result<(), Error> {
    blocking_as(&skeleton.source.user, &skeleton.root, move || Ok(write(&path, &text)?)).await
}

async fn pg_upgrade(
    skeleton: &Skeleton,
    new: &Binaries,
    dir: &Path,
    superuser: &str,
    socket: &SocketDir,
) -> Result<Vec<UpgradeWarning>, Error> {
    let Skeleton { source: Source { binaries: old, user, .. }, root, .. } = skeleton;
    let jobs = std::thread::available_parallelism().map_or(1, NonZero::get).min(JOBS_MAX);
    let mut options = SESSION_OPTIONS.to_owned();
    options.extend((old.major() >= 14).then_some(" -c idle_session_timeout=0"));
    options.extend((old.major() >= 17).then_some(" -c transaction_timeout=0"));
    let output = Command::new(&new.program("pg_upgrade"), user, PG_UPGRADE_TIMEOUT)
        .args(["--link", "--username", superuser, "--jobs", &jobs.to_string()])
        .args((new.major() >= NO_SYNC_MAJOR).then_some("--no-sync"))
        .args(skeleton.source.conversion.plan.omits_statistics.then_some("--no-statistics"))
        // Otherwise the reports of warnings are deleted.
        .arg("--retain")
        .arg("--old-bindir")
        .arg(old.dir())
        .arg("--new-bindir")
        .arg(new.dir())
        .arg("--old-datadir")
        .arg(skeleton.pgdata())
        .arg("--new-datadir")
        .arg(dir)
        .arg("--socketdir")
        .arg(socket.path())
        .env("PGOPTIONS", &options)
        .current_dir(root)
        .supervised()
        .run()
        .await?;
    // The logs are in the working directory before version 15.
    let log_dirs = [root.clone(), dir.join("pg_upgrade_output.d")];
    let explain = move || {
        if !output.success {
            return Err(failure::explain(&output, &log_dirs));
        }
        let warnings = warnings::collect(&output.stdout, &log_dirs);
        external_dirs::remove_any(&log_dirs[1])?;
        Ok(warnings)
    };
    blocking_as(user, root, explain).await
}

/// Moves the new data to the timeline after the old one, in a segment after all old WAL. Returns
/// its control file and the timeline's start.
async fn start_timeline(
    skeleton: &Skeleton,
    new: &Binaries,
    dir: &Path,
) -> Result<(ControlData, Lsn), Error> {
    let Skeleton { source: Source { user, parameters, .. }, control: old, history, .. } = skeleton;
    let (timeline, segment_bytes) = (Timeline(old.timeline.0.saturating_add(1)), old.segment_bytes);
    // The old checkpoint record may end in the next segment. `pg_resetwal` raises the number if the
    // new catalogs need it.
    let minimum = Segment { timeline, number: old.checkpoint.0 / segment_bytes + 2 };
    Command::new(&new.program("pg_resetwal"), user, TOOL_TIMEOUT)
        .args(["-l", &minimum.file_name(segment_bytes), "-D"])
        .arg(dir)
        .run_ok()
        .await?;

    // `pg_resetwal` records `wal_level = minimal`, with which no standby starts. Every member can
    // run with the old primary's values.
    let is_logical = parameters.get("wal_level").is_some_and(|level| level == "logical");
    let mut recorded: BTreeMap<&str, String> =
        old.floor.iter().map(|(name, value)| (*name, value.to_string())).collect();
    recorded.insert("wal_level", if is_logical { "logical" } else { "replica" }.to_owned());
    recorded.insert("wal_log_hints", "on".to_owned());
    recorded.insert(origins::limit_parameter(new.major()), server::ORIGINS_MAX.to_owned());
    recorded.insert("fsync", "off".to_owned());
    recorded.insert("huge_pages", "off".to_owned());
    let arguments: Vec<_> = recorded
        .iter()
        .flat_map(|(name, value)| ["-c".to_owned(), format!("{name}={value}")])
        .collect();
    let action = "record the cluster's settings in the new control file";
    server::single_user(new, user, dir, &arguments, "", action).await?;

    let control = controldata::read_new(new, user, dir).await?;
    let segment = Segment::containing(timeline, control.checkpoint, segment_bytes);
    let start = segment.start(segment_bytes);
    if (control.state, control.timeline) != (DbState::ShutDown, timeline)
        || start <= old.checkpoint
        || control.system_id == old.system_id
    {
        let why = format!("expected a new system on timeline {timeline}, but found {control:?}");
        return Err(Error::Unusable { why });
    }
    let mut entries = history.entries.clone();
    let reason = format!("upgrade to PostgreSQL {}", new.major());
    entries.push(HistoryEntry { timeline: old.timeline, end: start, reason });
    let (text, wal_dir) = (TimelineHistory { timeline, entries }.render(), dir.join("pg_wal"));
    blocking_as(user, dir, move || {
        let found = wal::segments(&wal_dir, segment_bytes)?;
        if !found.iter().eq([&segment]) {
            let why = format!("expected only the WAL segment {segment:?}, but found {found:?}");
            return Err(Error::Unusable { why });
        }
        Ok(write(&wal_dir.join(timeline_history::file_name(timeline)), &text)?)
    })
    .await?;
    Ok((control, start))
}
