//! Replays WAL in a restored data directory.
//!
//! PostgreSQL runs as a standalone server: no client can connect, and it does not archive. At the target it is either
//! promoted and shut down ([`recover`]), or stopped with its WAL ending there ([`halt`], [`pause`]). Only the server of a
//! standby cluster keeps replaying, and may stream.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_postgres::access::{Access, DATABASE};
use quorate_postgres::binaries::Binaries;
use quorate_postgres::connect::Target as Server;
use quorate_postgres::credentials::{Login, Password};
use quorate_postgres::cut::{cut, cut_ancestors};
use quorate_postgres::os_user::{Command, OsUser};
use quorate_postgres::sql::Session;
use quorate_postgres::{conf, controldata, files, outlying, standalone};
use quorate_types::{Lsn, Timeline};
use tokio::net::UnixListener;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::limits::Limits;
use super::paused::Paused;
use super::{SUPERUSER, beside, fetch, spool};
use crate::keep::Place;
use crate::log::{self, DamageStop, Gatherer};
use crate::restore::{Recovery, Target, Then, running, server_in};

/// Effectively unlimited, because recovery takes as long as there is WAL to replay.
const RECOVERY: Duration = Duration::from_secs(30 * 24 * 3600);
/// Interval between checks of the server's state.
const LOOK: Duration = Duration::from_millis(200);
/// Timeout for the shutdown, including its checkpoint.
const STOP: Duration = Duration::from_secs(3600);
/// Timeout for queries to a server that pauses at the target.
const ANSWER: Duration = Duration::from_secs(5);
/// Timeout for running this program with `--version`.
const SAY: Duration = Duration::from_secs(30);
/// Socket in the spool directory on which PostgreSQL requests WAL.
const LOG: &str = "log.sock";
/// The server's client authentication file in the spool directory.
const RULES: &str = "pg_hba.conf";
/// File with the `primary_conninfo` of a standby cluster's server. Unlike a command-line option, it
/// is reread on reload.
pub(super) const SOURCE: &str = "source.conf";
/// Port number in the name of the server's socket.
pub(super) const PORT: &str = standalone::PORT;
/// A target that no WAL reaches.
const UNREACHABLE: Lsn = Lsn(u64::MAX >> 1);

/// Why a recovery failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be written.
    #[error("{}: {why}", path.display())]
    File { path: PathBuf, why: io::Error },
    /// The WAL cannot be truncated.
    #[error(transparent)]
    Log(#[from] files::Error),
    /// The control file cannot be read.
    #[error(transparent)]
    Control(#[from] controldata::Error),
    /// The configuration files cannot be rewritten.
    #[error(transparent)]
    Configuration(#[from] standalone::Error),
    /// A repository error.
    #[error(transparent)]
    Site(#[from] crate::Error),
    /// PostgreSQL's OS user cannot run the `restore_command`.
    #[error("user {user} cannot run {}, which fetches the log: {why}", program.display())]
    Program {
        user: String,
        /// The copy of this program in the spool directory.
        program: PathBuf,
        why: String,
    },
    #[error("PostgreSQL did not reach the target: {why}\nEnd of the server log:\n{log}")]
    Recovery {
        /// The cause, as far as it is known.
        why: String,
        /// The last lines of the server log.
        log: String,
    },
}

/// Progress and errors of a running recovery.
#[derive(Debug, Default)]
pub struct Watched {
    /// Number of distinct WAL segments that PostgreSQL has received.
    pub files: AtomicU64,
    /// Number of the segment after the newest one received.
    next_segment: AtomicU64,
    problem: Mutex<Option<String>>,
    away: AtomicBool,
    /// Start LSN of the last record, if the WAL ended before the target.
    ran_out: Mutex<Option<Lsn>>,
    finished: AtomicBool,
    /// Set if damaged WAL ends the replay instead of failing it.
    damage: Option<DamageStop>,
}

impl Watched {
    /// For a replay that treats damaged WAL as its end. The caller must check `stop` afterwards.
    pub fn stopping_at_damage(stop: &DamageStop) -> Self {
        Self { damage: Some(stop.clone()), ..Self::default() }
    }

    /// Returns whether the target was a time with no later commit in the WAL, so that all WAL was
    /// replayed.
    pub fn is_at_end(&self) -> bool {
        self.finished.load(Ordering::Relaxed)
    }

    /// Counts a segment, unless a restarted replay asks for it again.
    pub(super) fn count_segment(&self, number: u64) {
        if self.next_segment.fetch_max(number + 1, Ordering::Relaxed) <= number {
            self.files.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Takes the last error, so that it is reported only once.
    pub(crate) fn told(&self) -> Option<String> {
        self.problem.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    pub(super) fn say(&self, problem: &crate::Error) {
        let away = matches!(problem, crate::Error::Site { .. });
        self.away.store(away, Ordering::Relaxed);
        *self.problem.lock().unwrap_or_else(PoisonError::into_inner) = Some(problem.to_string());
    }

    /// Returns whether the last error was an unreachable repository, which says nothing about the
    /// state of the WAL.
    pub(super) fn was_away(&self) -> bool {
        self.away.load(Ordering::Relaxed)
    }
}

/// Parameters of a recovery.
#[derive(Debug, Clone)]
pub struct Order<'a> {
    /// A data directory that was just restored.
    pub data: &'a Path,
    /// Data directories of the members on this machine, running or not. Their files must not be
    /// modified.
    pub others: &'a [PathBuf],
    /// Recovery target.
    pub target: Target,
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
    /// Path of this program, which fetches the WAL. The user need not have access to it.
    pub program: &'a Path,
}

/// Replays WAL to the target, then promotes the server and shuts it down.
///
/// # Errors
/// The target was not reached. The data directory can be restored again.
pub async fn recover(order: &Order<'_>, place: &Place, watched: &Watched) -> Result<(), Error> {
    let end = end_for_time(order, place).await?;
    let open = |order| recover_and(order, place, watched, None, |_| Box::pin(async {}));
    let first = open(order).await;
    match to_end(order, watched, end).filter(|_| first.is_err()) {
        Some(again) => open(&again).await,
        None => first,
    }
}

/// Returns the current end of the archived WAL if the target is a time. Returns `None` if there is
/// a gap, because the commits in it are unknown.
async fn end_for_time(order: &Order<'_>, place: &Place) -> Result<Option<Lsn>, Error> {
    match order.target {
        Target::Time(_) if order.cut.is_none() => {
            match place.reach_of(order.timeline).await {
                // The damage may be after the target.
                Err(crate::Error::Damaged { .. }) => Ok(None),
                reach => Ok(reach?.map(|reach| reach.to)),
            }
        }
        _ => Ok(None),
    }
}

/// Returns the job that completes a recovery to a time which replayed the WAL up to `end` without
/// reaching its target. PostgreSQL detects a target time by the first commit after it, and there
/// may be none.
fn to_end<'a>(order: &Order<'a>, watched: &Watched, end: Option<Lsn>) -> Option<Order<'a>> {
    let last = watched.ran_out.lock().unwrap_or_else(PoisonError::into_inner).take()?;
    // Damaged WAL may have had commits before that time.
    let is_damaged = watched.damage.as_ref().is_some_and(|stop| stop.get().is_some());
    if is_damaged && matches!(order.target, Target::Time(_)) {
        return None;
    }
    // The last record may be long, or the rest of its segment unused.
    if last.0.saturating_add(order.segment_bytes) < end?.0 {
        return None;
    }
    watched.finished.store(true, Ordering::Relaxed);
    // Target the last replayed record, not the latest WAL, which may have received a later commit
    // meanwhile.
    Some(Order { target: Target::Lsn(last), inclusive: true, ..order.clone() })
}

/// Returns the start LSN of the last record if the server log shows that the WAL ended before the
/// target, and not because of corruption.
fn ran_out(log: &str) -> Option<Lsn> {
    let (before, after) = log.rsplit_once("redo done at ")?;
    let ended = after.contains("recovery ended before configured recovery target was reached");
    let damaged = before.contains("incorrect resource manager data checksum");
    after.split_whitespace().next()?.parse().ok().filter(|_| ended && !damaged)
}

/// Returns the tablespace directories that other servers of the same cluster have on this machine
/// and this data directory lacks. If the WAL creates such a tablespace, PostgreSQL would write into
/// their files.
fn foreign_tablespaces(data: &Path, others: BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
    let system = |data: &Path| {
        let (mut system, mut options) = ([0; 8], fs::File::options());
        let control =
            options.read(true).custom_flags(libc::O_NONBLOCK).open(data.join("global/pg_control"));
        control.and_then(|mut file| file.read_exact(&mut system)).ok().map(|()| system)
    };
    let (own, of) = (outlying::of(data).unwrap_or_default(), system(data));
    let others = others.into_iter().filter(|other| of.is_some() && system(other) == of);
    let theirs = others.flat_map(|other| outlying::of(&other).unwrap_or_default());
    let is_new = |one: &outlying::Outlying| {
        one.tablespace.is_some() && own.iter().all(|own| own.tablespace != one.tablespace)
    };
    // Only the directories that PostgreSQL created: the location may contain anything else, even
    // this data directory.
    let inside = theirs.filter(is_new).filter_map(|one| fs::read_dir(one.dir).ok()).flatten();
    let is_its = |entry: &fs::DirEntry| entry.file_name().as_encoded_bytes().starts_with(b"PG_");
    inside.flatten().filter(is_its).map(|entry| entry.path()).filter(|dir| dir.is_dir()).collect()
}

/// Replays WAL to the target and truncates it there, so that the server has nothing more to replay
/// when started as a standby. Returns the end LSN.
///
/// # Errors
/// The target was not reached. The data directory can be restored again.
pub async fn halt(order: &Order<'_>, place: &Place, watched: &Watched) -> Result<Lsn, Error> {
    let (order, end) = match order.target {
        // PostgreSQL pauses only at a target, so a first pass finds the last record.
        Target::Latest => {
            (&Order { target: Target::Lsn(UNREACHABLE), ..order.clone() }, Some(Lsn(0)))
        }
        _ => (order, end_for_time(order, place).await?),
    };
    let first = halt_at(order, place, watched).await;
    match to_end(order, watched, end).filter(|_| first.is_err()) {
        Some(again) => halt_at(&again, place, watched).await,
        None => first,
    }
}

/// Like [`halt`], and leaves a standalone server that starts read-only at the target.
///
/// # Errors
/// As [`halt`].
pub async fn pause(order: &Order<'_>, place: &Place, watched: &Watched) -> Result<Lsn, Error> {
    let end = halt(order, place, watched).await?;
    let history = log::usable_ancestry(&place.sites, &place.seal, order.timeline).await?;
    let timeline = history.timeline_of(Lsn(end.0.saturating_sub(1)));
    let mut required = Limits::read(order, true).await?;
    required.include_settings(&standalone::settings_of(order.data, order.user)?);
    let mut required = required.parameters();
    required.push(("hot_standby", "on".to_owned()));
    // `pg_wal` also has the history files of later timelines.
    required.push(("recovery_target_timeline", timeline.to_string()));
    standalone::finish(order.data, order.user, &required)?;
    Paused::write(order, end)?;
    Ok(end)
}

async fn halt_at(order: &Order<'_>, place: &Place, watched: &Watched) -> Result<Lsn, Error> {
    let mut limits = Limits::read(order, true).await?;
    loop {
        let look = move |spool| -> BoxFuture<'_, Result<Lsn, String>> {
            Box::pin(waits(order.data, spool))
        };
        let replayed =
            replay_once(order, place, watched, How::Waits, &mut limits, &mut Some(look)).await;
        // A hot standby pauses or exits where the WAL requires higher limits.
        let log = match &replayed {
            Err(Error::Recovery { log, .. }) => log.as_str(),
            _ => "",
        };
        if limits.raise(order, log).await {
            continue;
        }
        let end = replayed?.map_err(|why| Error::Recovery { why, log: String::new() })?;
        let history = log::usable_ancestry(&place.sites, &place.seal, order.timeline).await?;
        let (wal, bytes) = (order.data.join("pg_wal"), order.segment_bytes);
        order.user.act(|| cut(&wal, &history, end, bytes)).map_err(at(&wal))??;
        return Ok(end);
    }
}

/// Changes the `-c` options of a server just before it starts. It receives the spool directory.
pub type Adjust<'a> = &'a (dyn Fn(&Path, &mut Vec<(String, String)>) -> io::Result<()> + Sync);

/// Runs a standby that replays WAL as it arrives, until the callback returns. Its limits are at
/// least `least`.
///
/// # Errors
/// PostgreSQL cannot continue from this data.
pub async fn follow_with<'a, T>(
    order: &Order<'_>,
    place: &Place,
    watched: &Watched,
    least: &BTreeMap<&'static str, u64>,
    adjust: Adjust<'_>,
    look: impl FnOnce(PathBuf) -> BoxFuture<'a, T>,
) -> Result<T, Error> {
    let history = log::ancestry(&place.sites, order.timeline).await?;
    let (wal, bytes) = (order.data.join("pg_wal"), order.segment_bytes);
    order.user.act(|| cut_ancestors(&wal, &history, bytes)).map_err(at(&wal))??;
    let mut limits = Limits::read(order, true).await?;
    limits.include(least);
    replay_once(order, place, watched, How::Follows(adjust), &mut limits, &mut Some(look)).await
}

/// The kind of server that replays.
#[derive(Clone, Copy)]
enum How<'a> {
    /// A server that is promoted at the target.
    Opens,
    /// A server that is promoted at the target and isolated from the rest of the machine: see
    /// [`recover_and`].
    Apart(&'a Path),
    /// A hot standby that pauses at the target.
    Waits,
    /// A hot standby that keeps replaying.
    Follows(Adjust<'a>),
}

/// Replays WAL, then runs the callback before the server is shut down. The callback receives the
/// socket directory. Any user who can open that socket is trusted.
///
/// If an isolation directory is given, WAL files are fetched into it, and the server runs with no
/// network, little memory, the lowest CPU and I/O priority, and no protection against power loss.
///
/// # Errors
/// As [`recover`].
pub async fn recover_and<'a, T>(
    order: &Order<'_>,
    place: &Place,
    watched: &Watched,
    apart: Option<&Path>,
    look: impl FnOnce(PathBuf) -> BoxFuture<'a, T>,
) -> Result<T, Error> {
    let how = apart.map_or(How::Opens, How::Apart);
    let (mut limits, mut look) = (Limits::read(order, false).await?, Some(look));
    loop {
        let replayed = replay_once(order, place, watched, how, &mut limits, &mut look).await;
        match &replayed {
            Err(Error::Recovery { log, .. })
                if look.is_some() && ran_out(log).is_none() && limits.raise(order, log).await => {}
            _ => return replayed,
        }
    }
}

/// Runs the server once. The callback is taken when the server accepts connections.
async fn replay_once<'a, T>(
    order: &Order<'_>,
    place: &Place,
    watched: &Watched,
    how: How<'_>,
    limits: &mut Limits,
    look: &mut Option<impl FnOnce(PathBuf) -> BoxFuture<'a, T>>,
) -> Result<T, Error> {
    let apart = match how {
        How::Apart(files) => Some(files),
        How::Opens | How::Waits | How::Follows(_) => None,
    };
    *watched.ran_out.lock().unwrap_or_else(PoisonError::into_inner) = None;
    let spool = spool::of(order.data);
    let follows = matches!(how, How::Follows(_));
    let _held = spool::hold(order.user, &spool).await.map_err(at(&spool))?;
    let left = spool::left_by_server(order.user, order.data).map_err(at(order.data))?;
    if follows && server_in(order.data).is_some() {
        // The agent has started a server in the meantime, and owns its files.
        return Err(at(order.data)(io::Error::other("a server is running in this directory")));
    }
    standalone::detach(order.data, order.user, None)?;
    limits.include_settings(&standalone::settings_of(order.data, order.user)?);
    let (listener, conf) = prepare(order, &spool, follows)?;
    let listener = UnixListener::from_std(listener).map_err(at(&spool))?;
    let (sites, seal) = (place.sites.clone(), place.seal.clone());
    let files = apart.unwrap_or(&spool).to_owned();
    let log = Gatherer::new(sites, seal, order.timeline, order.segment_bytes, files).await?;
    let log = watched.damage.iter().fold(log.cut_at(order.cut), Gatherer::stop_at_damage);

    let program = runnable(order, &spool).await?;
    let mut server =
        Command::new(&order.binaries.program("postgres"), order.user, RECOVERY).arg("-D");
    server = server.arg(order.data);
    let options = settings(order, &program, &spool, conf.as_deref(), how)
        .into_iter()
        .chain(limits.parameters());
    let mut options: Vec<_> = options.map(|(name, value)| (name.to_owned(), value)).collect();
    if let How::Follows(adjust) = how {
        adjust(&spool, &mut options).map_err(at(&spool))?;
    }
    for (name, value) in options {
        server = server.arg("-c").arg(format!("{name}={value}"));
    }
    if apart.is_some() {
        server = server.apart();
    }
    let others = running().into_iter().chain(order.others.iter().cloned()).collect();
    let hidden =
        order.user.act(|| foreign_tablespaces(order.data, others)).map_err(at(order.data))?;
    server = hidden.iter().fold(server, |server, dir| server.without(dir));
    let (over, given_up) = (AtomicBool::new(false), Notify::new());
    let serving = async {
        let ended = server.run_until(given_up.notified()).await;
        over.store(true, Ordering::Relaxed);
        ended
    };
    let working = async {
        // A standby waits indefinitely for WAL that it needs before it accepts connections, so it
        // is monitored from start to exit.
        if !follows {
            opened(order, &left, &over).await?;
        }
        let look = look.take().ok_or("it was started twice")?;
        let ends = async {
            while !over.load(Ordering::Relaxed) {
                sleep(LOOK).await;
            }
        };
        let looked = tokio::select! {
            looked = look(spool.clone()) => looked,
            () = ends, if follows => return Err("it has ended".to_owned()),
        };
        let stop = ["stop", "--silent", "--wait", "--mode=fast", "--timeout=3600", "-D"];
        let pg_ctl = Command::new(&order.binaries.program("pg_ctl"), order.user, STOP);
        let stopped = pg_ctl.args(stop).arg(order.data).run_ok().await;
        stopped.map(|_| looked).map_err(|error| {
            given_up.notify_one();
            error.to_string()
        })
    };
    // A hot standby checks its limits itself.
    let checked = matches!(how, How::Opens | How::Apart(_)).then_some(&*limits);
    // The server is terminated when its future is dropped.
    let (ended, done) = tokio::select! {
        both = async { tokio::join!(serving, working) } => both,
        failed = fetch::serve(listener, log, order, watched, follows, checked) => {
            let why = failed.err().map_or_else(String::new, |error| error.to_string());
            return Err(Error::Recovery { why, log: String::new() });
        }
    };
    let (why, log) = match (done, ended) {
        (Ok(looked), _) => {
            // The agent may take over a follower's directory as soon as its server has stopped.
            if !follows {
                let mut required = limits.parameters();
                required.retain(|(name, _)| *name != "max_worker_processes");
                standalone::finish(order.data, order.user, &required)?;
            }
            beside::remove(order.user, &spool).map_err(at(&spool))?;
            return Ok(looked);
        }
        (Err(why), Ok(ended)) => (why, ended.stderr),
        (Err(_), Err(error)) => (error.to_string(), String::new()),
    };
    let mut told = watched.told();
    if told.is_none() {
        *watched.ran_out.lock().unwrap_or_else(PoisonError::into_inner) = ran_out(&log);
        if let Some((gap, last)) = order.cut.zip(ran_out(&log)) {
            told = Some(format!(
                "the log at the sites has a gap from {gap} on, and the target may lie in it: `--lsn {last}` has all \
                 that is before it"
            ));
        }
        if log.contains("could not access file") {
            told = Some(
                "a library is missing on this machine: install it, or add --set shared_preload_libraries="
                    .to_owned(),
            );
        }
        if !hidden.is_empty() && log.contains("Read-only file system") {
            let dirs: Vec<_> = hidden.iter().map(|dir| dir.display().to_string()).collect();
            told = Some(format!(
                "the log makes a tablespace that another server has, in {}: take a new base backup, or restore on \
                 another machine",
                dirs.join(" or ")
            ));
        }
    }
    let lines: Vec<_> = log.lines().collect();
    let last = lines.get(lines.len().saturating_sub(12)..).unwrap_or_default().join("\n");
    Err(Error::Recovery { why: told.unwrap_or(why), log: last })
}

/// Returns a closure for [`Result::map_err`] that adds the path to an I/O error.
fn at(path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |why| Error::File { path, why }
}

/// Creates the files that the server needs besides its data, with the privileges of its OS user.
/// Returns the listener for WAL requests and, for a standby cluster, the main configuration file.
fn prepare(
    order: &Order<'_>,
    spool: &Path,
    follows: bool,
) -> Result<(std::os::unix::net::UnixListener, Option<PathBuf>), Error> {
    let write = |path: PathBuf, text: &str| fs::write(&path, text).map_err(at(&path));
    let prepared = order.user.act(|| {
        let (signal, other) = match follows {
            true => ("standby.signal", "recovery.signal"),
            false => ("recovery.signal", "standby.signal"),
        };
        let other = order.data.join(other);
        match fs::remove_file(&other) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(at(&other)(error)),
            _ => write(order.data.join(signal), "")?,
        }
        write(spool.join(RULES), "local all all trust\n")?;
        let conf = spool.join("postgresql.conf");
        if follows {
            let usual = order.data.join("postgresql.conf");
            let usual = conf::quote(&usual.to_string_lossy()).unwrap_or_default();
            write(spool.join(SOURCE), "primary_conninfo = ''\n")?;
            write(conf.clone(), &format!("include_if_exists {usual}\ninclude '{SOURCE}'\n"))?;
        }
        let socket = spool.join(LOG);
        let listener = std::os::unix::net::UnixListener::bind(&socket).map_err(at(&socket))?;
        listener.set_nonblocking(true).map_err(at(&socket))?;
        Ok((listener, follows.then_some(conf)))
    });
    prepared.map_err(at(spool))?
}

/// Returns a path at which PostgreSQL's OS user can run this program. If the original is
/// inaccessible, for example in another user's home directory, it is copied to the spool directory.
async fn runnable(order: &Order<'_>, spool: &Path) -> Result<PathBuf, Error> {
    let runs = async |program: &Path| {
        Command::new(program, order.user, SAY).arg("--version").run_ok().await.map(drop)
    };
    if runs(order.program).await.is_ok() {
        return Ok(order.program.to_owned());
    }
    let copy = spool.join(order.program.file_name().unwrap_or_default());
    let mut from = fs::File::open(order.program).map_err(at(order.program))?;
    let copied = order.user.act(|| {
        let mut options = fs::OpenOptions::new();
        let mut to = options.write(true).create_new(true).mode(0o700).open(&copy)?;
        io::copy(&mut from, &mut to).map(drop)
    });
    copied.flatten().map_err(at(&copy))?;
    match runs(&copy).await {
        Ok(()) => Ok(copy),
        Err(why) => Err(Error::Program {
            user: order.user.name().to_owned(),
            program: copy,
            why: why.to_string(),
        }),
    }
}

/// Waits until the server has finished recovery. `left` is the content of the lock file left by a
/// killed server.
async fn opened(order: &Order<'_>, left: &str, over: &AtomicBool) -> Result<(), String> {
    let lock_file = order.data.join("postmaster.pid");
    loop {
        // The eighth line is the server's status (PostgreSQL manual, section 73.1).
        let said = files::as_user(order.user, &lock_file, || files::read_if_exists(&lock_file));
        let said = said.ok().flatten().and_then(|bytes| String::from_utf8(bytes).ok());
        let said = said.filter(|said| said != left).unwrap_or_default();
        if said.lines().nth(7).is_some_and(|state| state.trim() == "ready") {
            return Ok(());
        }
        if over.load(Ordering::Relaxed) {
            return Err("it has ended before that".to_owned());
        }
        sleep(LOOK).await;
    }
}

/// Returns the connection target for a recovery server with its socket in this directory. That
/// server uses trust authentication.
pub(crate) fn server_at(socket_dir: PathBuf) -> Server {
    let login = Password::new("none").map(|password| Login::new(SUPERUSER, password));
    let (Some(Ok(login)), Ok(port)) = (login, PORT.parse()) else {
        unreachable!("a word is a password, and the port a number")
    };
    let (dbname, access) = (DATABASE.to_owned(), Access::default());
    Server { socket_dir, port, login, dbname, access }
}

/// Waits until the server has paused at the target, and returns the replay LSN.
async fn waits(data: &Path, socket_dir: PathBuf) -> Result<Lsn, String> {
    let mut session = Session::new(server_at(socket_dir), ANSWER);
    let ask = "SELECT r AS recovers, CASE WHEN r THEN pg_is_wal_replay_paused() ELSE false END AS waits, \
               pg_last_wal_replay_lsn() AS here FROM pg_is_in_recovery() r";
    while data.join("postmaster.pid").exists() {
        if let Ok(row) = session.row(ask).await {
            match (row.flag("recovers"), row.flag("waits"), row.lsn("here")) {
                (Ok(true), Ok(true), Ok(here)) => return Ok(here),
                // If the server cannot accept connections yet at the target, it is promoted instead
                // of pausing.
                (Ok(false), ..) => {
                    return Err("it could not wait there, too close behind the base backup: name a moment a little \
                                later, or one before that backup"
                        .to_owned());
                }
                _ => {}
            }
        }
        sleep(LOOK).await;
    }
    Err("it has ended before that".to_owned())
}

/// Returns the server's command-line options, which override all configuration files.
fn settings(
    order: &Order<'_>,
    program: &Path,
    spool: &Path,
    conf: Option<&Path>,
    how: How<'_>,
) -> Vec<(&'static str, String)> {
    // PostgreSQL substitutes `%` placeholders, and a shell runs the command.
    let quoted = |path: &Path| quote(&path.to_string_lossy()).replace('%', "%%");
    let (program, socket) = (quoted(program), quoted(&spool.join(LOG)));
    let recovery = Recovery {
        target: order.target.clone(),
        inclusive: order.inclusive,
        timeline: order.timeline,
        command: format!("{program} {} {socket} %f %p", fetch::TASK),
        then: if matches!(how, How::Waits) { Then::Pause } else { Then::Promote },
    };
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let quiet = [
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
    let mut all: Vec<_> = quiet.map(|(name, value)| (name, value.to_owned())).into();
    if let How::Waits | How::Follows(_) = how {
        all.push(("hot_standby", "on".to_owned()));
    }
    if let How::Apart(_) = how {
        let segments = 4 * order.segment_bytes.div_ceil(1 << 20);
        let small =
            [("fsync", "off"), ("autovacuum", "off"), ("default_transaction_read_only", "off")];
        all.extend(small.map(|(name, value)| (name, value.to_owned())));
        all.push(("max_wal_size", format!("{}MB", segments.max(1024))));
    }
    if matches!(how, How::Follows(_)) {
        all.push(("wal_retrieve_retry_interval", "1s".to_owned()));
        // Time to wait for an unresponsive primary before falling back to the repositories.
        all.push(("wal_receiver_timeout", "10s".to_owned()));
    }
    // A configuration file may name the original data directory.
    all.push(("data_directory", text(order.data)));
    all.push(("unix_socket_directories", text(spool)));
    all.push(("hba_file", text(&spool.join(RULES))));
    all.extend(conf.map(|conf| ("config_file", text(conf))));
    all.extend(recovery.settings());
    all
}

/// Quotes text as one word for a shell.
pub fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_log_that_is_whole_runs_out() {
        let done = "LOG:  redo done at 0/3000148 system usage: CPU\n";
        let ended = "FATAL:  recovery ended before configured recovery target was reached\n";
        let damaged = "LOG:  incorrect resource manager data checksum in record at 0/3000180\n";
        assert_eq!(ran_out(&[done, ended].concat()), Some(Lsn(0x300_0148)));
        for log in [done, ended, &[damaged, done, ended].concat()] {
            assert_eq!(ran_out(log), None, "{log}");
        }
    }

    #[test]
    fn a_word_stays_one() {
        let word = "it's %f; $(x)";
        let line = format!("printf %s {}", quote(word));
        let out = std::process::Command::new("sh").args(["-c", &line]).output();
        assert_eq!(String::from_utf8(out.unwrap().stdout).unwrap(), word);
    }
}
