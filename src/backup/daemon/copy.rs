//! `hanode copy`: clones a new member from the backups, like `pg_basebackup` but without load on
//! any member.
//!
//! It prints the same messages to standard error as `pg_basebackup`, so the caller needs only one
//! parser. The copy includes the WAL up to the end of the archive, and streams from the primary
//! from there.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, io};

use quorate_config::Config;
use quorate_postgres::binaries::Binaries;
use quorate_postgres::os_user::OsUser;
use quorate_postgres::wal::Segment;
use quorate_postgres::{controldata, files, history, standalone};
use quorate_types::{Lsn, Timeline};
use tokio::time::sleep;

use crate::Sites;
use crate::base::{Backups, Progress};
use crate::keep::{Member, Place};
use crate::log::{self, Gatherer, Reach};
use crate::restore::{self, Target, find, tablespaces};

/// Interval between progress reports.
const SAY: Duration = Duration::from_millis(500);
/// Subdirectory of the member's state directory to which WAL files are fetched.
const SPOOL: &str = "copy";
/// Up to this much WAL is always replayed rather than cloning the primary, however small the backup
/// is.
const LOG_BYTES: u64 = 1 << 30;

/// Source and destination of a copy.
#[derive(Debug)]
pub struct Order {
    pub cluster: String,
    /// The cluster's member on this node.
    pub member: String,
    /// The system identifier.
    pub system: String,
    /// The timeline of the primary that the copy is to follow.
    pub timeline: u32,
    /// The new data directory.
    pub into: PathBuf,
    /// Separate WAL directory, if any.
    pub wal: Option<PathBuf>,
    /// Destination of each tablespace, by OID.
    pub tablespaces: Vec<(u32, PathBuf)>,
}

/// Parses a tablespace mapping of the form `OID=DIR`.
///
/// # Errors
/// The text does not have that form.
pub fn tablespace(text: &str) -> Result<(u32, PathBuf), String> {
    let (number, dir) = text.split_once('=').ok_or("it has no `=`")?;
    Ok((number.parse().map_err(|_| "it has no number")?, PathBuf::from(dir)))
}

/// Why a copy from the backups failed. The caller then clones another member.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid.
    #[error(transparent)]
    Settings(#[from] super::Error),
    /// The backups are not suitable for this copy.
    #[error("{0}")]
    Useless(String),
    /// A repository error.
    #[error(transparent)]
    Site(#[from] crate::Error),
    /// Restoring the files failed.
    #[error(transparent)]
    Restore(#[from] restore::Error),
    /// The restored control file cannot be read.
    #[error(transparent)]
    Control(#[from] controldata::Error),
    /// PostgreSQL's programs or OS user cannot be used.
    #[error("{0}")]
    Machine(String),
    /// A timeline history error.
    #[error(transparent)]
    History(#[from] history::Error),
    /// A file cannot be written.
    #[error(transparent)]
    File(#[from] files::Error),
}

pub(super) fn useless<T>(why: impl Into<String>) -> Result<T, Error> {
    Err(Error::Useless(why.into()))
}

fn machine(error: impl ToString) -> Error {
    Error::Machine(error.to_string())
}

/// Clones the member from the backups.
///
/// # Errors
/// The copy failed, and the contents of the destination are unusable.
pub async fn copy(config: &Config, order: &Order) -> Result<(), Error> {
    let Some(backup) = &config.backup else {
        return useless("there is no section [backup]");
    };
    let mut members = super::members(config)?.into_iter().zip(&config.members);
    let is_meant = |m: &Member| m.cluster == order.cluster && m.name == order.member;
    let Some((member, own)) = members.find(|(member, _)| is_meant(member)) else {
        return useless("this node has no such member");
    };
    let user = OsUser::resolve(own.run_as.as_deref()).map_err(machine)?;
    if let Some(commands) = &backup.restore {
        return super::tool::copy(commands, own, &user, order).await;
    }
    crate::spare_memory();
    let (sites, progress) = (super::sites(backup)?, Arc::new(Progress::default()));
    let copied = async {
        let place = Place::read_for(&member, &order.system, &sites).await?;
        from_sites(config, order, (own, &user), (&place, backup.threads), &progress).await
    };
    tokio::select! {
        copied = copied => copied,
        never = say(&progress, &sites) => match never {},
    }
}

async fn from_sites(
    config: &Config,
    order: &Order,
    (own, user): (&quorate_config::Member, &OsUser),
    (place, threads): (&Place, usize),
    progress: &Arc<Progress>,
) -> Result<(), Error> {
    let timeline = Timeline(order.timeline);
    let Some(reach) = place.reach_of(timeline).await? else {
        return useless("the sites have no log of the primary yet");
    };
    let found = Backups::read(&place.sites, &place.seal).await?;
    let doubted = place.doubted().await;
    let choice = find(&found.readable, std::slice::from_ref(&reach), &Target::Latest, &doubted);
    let chosen = choice.map_err(|refusal| Error::Useless(refusal.to_string()))?.0.backup;
    if !chosen.is_good() {
        return useless(format!("backup {} has damaged pages", chosen.id));
    }
    let behind = reach.to.0.saturating_sub(chosen.start.0);
    if behind > chosen.data_bytes.max(LOG_BYTES) {
        return useless(format!("{behind} bytes of log would have to be replayed"));
    }
    let were = tablespaces(&place.sites, &place.seal, &chosen.id).await?;
    let given: BTreeMap<u32, PathBuf> = order.tablespaces.iter().cloned().collect();
    if !were.keys().eq(given.keys()) {
        return useless("the primary has other tablespaces than the backup");
    }

    let job = restore::Job {
        data: order.into.clone(),
        backup: chosen.id.clone(),
        tablespaces: given,
        wal: order.wal.clone(),
        owner: Some((user.uid(), user.gid())),
        user: Some(user.clone()),
        threads,
        ..restore::Job::default()
    };
    restore::restore(&job, &place.sites, &place.seal, progress).await?;
    standalone::prepare_member_copy(&order.into, user).map_err(machine)?;
    let binaries = Binaries::find(own.bin_dir.as_deref(), Some(chosen.version / 10_000), user);
    let binaries = binaries.await.map_err(machine)?;
    let bytes = controldata::read(&binaries, user, &order.into).await?.segment_bytes;
    // Restoring the files took time, so include the WAL that was archived meanwhile.
    let Some(reach) = place.reach_of(timeline).await? else {
        return useless("the log is gone");
    };
    let wal = order.into.join("pg_wal");
    let log = Log {
        place,
        reach: &reach,
        start: chosen.start,
        from: chosen.timeline,
        segment_bytes: bytes,
    };
    let spool = config.member_state_dir(own).join(SPOOL);
    log.put(&wal, user, spool, || say_once(progress)).await?;
    eprintln!("write-ahead log start point: {} on timeline {}", chosen.start, chosen.timeline);
    eprintln!("write-ahead log end point: {}", chosen.stop);
    Ok(())
}

/// Prints progress whenever anything advances, until dropped. The caller aborts a copy that prints
/// nothing, and with many files minutes can pass without a byte being copied.
async fn say(progress: &Progress, sites: &Sites) -> Infallible {
    let mut said = None;
    loop {
        let counts = [&progress.done, &progress.steps].map(|count| count.load(Ordering::Relaxed));
        let now = Some((counts, sites.answers()));
        if now != said {
            said = now;
            say_once(progress);
        }
        sleep(SAY).await;
    }
}

pub(super) fn say_once(progress: &Progress) {
    let kilobytes = |bytes: &AtomicU64| bytes.load(Ordering::Relaxed) / 1024;
    let (done, total) = (kilobytes(&progress.done), kilobytes(&progress.total));
    let percent = (done * 100).checked_div(total).unwrap_or_default();
    eprintln!("{done}/{total} kB ({percent}%), 0/1 tablespace");
}

/// The WAL from the start of a backup to the end of the archive.
struct Log<'a> {
    place: &'a Place,
    reach: &'a Reach,
    start: Lsn,
    from: Timeline,
    segment_bytes: u64,
}

impl Log<'_> {
    /// Downloads the WAL into `wal`, with the history files that lead to its timeline. Calls
    /// `on_file` for each file.
    async fn put(
        &self,
        wal: &Path,
        user: &OsUser,
        spool: PathBuf,
        on_file: impl Fn(),
    ) -> Result<(), Error> {
        let (sites, bytes) = (&self.place.sites, self.segment_bytes);
        let at = |path: &Path| {
            let path = path.to_owned();
            move |error: io::Error| files::Error::new("write", &path, error)
        };
        let forget = || match fs::remove_dir_all(&spool) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        };
        forget().and_then(|()| fs::create_dir(&spool)).map_err(at(&spool))?;
        let timeline = self.reach.timeline();
        let history = log::ancestry(sites, timeline).await?;
        let seal = self.place.seal.clone();
        let mut log = Gatherer::new(sites.clone(), seal, timeline, bytes, spool.clone()).await?;
        // Files of PostgreSQL's OS user are accessed only with that user's privileges.
        let take = |path: &Path| {
            on_file();
            let to = wal.join(path.file_name().unwrap_or_default());
            let mut from = fs::File::open(path)?;
            user.act(|| {
                let mut options = fs::OpenOptions::new();
                let mut file = options.write(true).create_new(true).mode(0o600).open(&to)?;
                io::copy(&mut from, &mut file)?;
                file.sync_all()
            })
            .flatten()?;
            fs::remove_file(path)
        };
        for entry in &history.entries {
            if let Some(path) = log.get(&history::file_name(entry.timeline)).await? {
                take(&path).map_err(at(&path))?;
            }
        }
        if timeline > self.from {
            // At startup, PostgreSQL probes timeline IDs upward and stops at the first gap.
            history::fill_below(wal, self.from, timeline, user)?;
        }
        if let Some(path) = log.get(&history::file_name(timeline)).await? {
            take(&path).map_err(at(&path))?;
        }
        for number in self.start.0 / bytes..=self.reach.to.0.saturating_sub(1) / bytes {
            let name = Segment { timeline: log.timeline_of(number), number }.file_name(bytes);
            match log.get(&name).await? {
                Some(path) => take(&path).map_err(at(&path))?,
                None => return useless(format!("the sites lack {name} of the log")),
            }
        }
        drop(log);
        forget().map_err(at(&spool))?;
        Ok(files::sync_dir(wal)?)
    }
}
