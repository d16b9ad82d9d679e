//! Checks that a clone fits on every file system that it will use.
//!
//! The check runs before the old data is touched. It also verifies that the directories can be
//! created.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_agent::driver::{CopySpace, Error};
use quorate_domain::member::desired::StandbyDuty;
use quorate_host::clock::{BootClock, Clock};
use quorate_host::disk::space;
use quorate_host::fs;
use quorate_postgres::data_dir::copy_cleanup::CopyDirsGuard;
use quorate_postgres::data_dir::external_dirs;
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::data_dir::partial_copy::PartialCopy;
use quorate_postgres::files;
use quorate_postgres::process::os_user::OsUser;
use quorate_types::disk_space::CRITICAL_BYTES_MIN;
use quorate_types::lock::MutexExt;
use tracing::{info, warn};

use crate::data_dir::disk_usage::nearest_existing;
use crate::data_dir::replica::QUERY_TIMEOUT;
use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

/// Timeout for measuring the primary's data size.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(9);
/// Cache lifetime of the primary's measured data size, which is only reused while a clone waits for
/// disk space.
const MEASUREMENT_TTL: Duration = Duration::from_secs(60);

/// Measured size of a primary's data.
#[derive(Clone)]
pub(crate) struct SourceSize {
    address: String,
    at: Instant,
    /// Bytes in the data directory, and in each tablespace.
    bytes: BTreeMap<Option<u32>, u64>,
    /// Tablespace locations, by OID.
    tablespaces: BTreeMap<u32, PathBuf>,
}

/// Bytes that a clone writes to one file system.
struct DiskDemand {
    /// A directory on the file system that the clone writes to.
    path: PathBuf,
    bytes: u64,
}

impl DiskDemand {
    /// Returns the free space that a clone needs on one file system, including the reserve that
    /// must remain and the WAL written meanwhile.
    fn needed(&self) -> u64 {
        let reserve = space(&self.path).map_or(0, |s| s.critical_bytes()) + CRITICAL_BYTES_MIN;
        self.bytes.saturating_add(reserve)
    }

    fn free(&self) -> u64 {
        space(&self.path).map_or(u64::MAX, |s| s.free_bytes)
    }

    fn shortfall(&self) -> u64 {
        self.needed().saturating_sub(self.free())
    }
}

impl PgDatabase {
    pub(crate) async fn space_for_copy(&self, duty: &StandbyDuty) -> Result<CopySpace> {
        let size = self.source_size(duty).await?;
        let (layout, user) = (self.settings.layout.clone(), self.user.clone());
        let count_max = self.settings.aside_count_max;
        let result = blocking(move || {
            let layout = layout.for_new_data().map_err(error::directory)?;
            let fits = |copy: &PartialCopy| copy.tablespaces.keys().eq(size.tablespaces.keys());
            let partial = layout.keep_partial_copy(&user, fits).map_err(error::directory)?;
            let old = layout.latest_data_dir().map_err(error::directory)?;
            let demands = match partial {
                Some(partial) => remaining_demands(&layout, &partial, &size),
                None => disk_demands(&layout, old.as_deref(), &size, &user)?,
            };
            let enough = || demands.iter().all(|demand| demand.shortfall() == 0);
            let removed =
                layout.free_aside_space(count_max, &user, enough).map_err(error::directory)?;
            let worst = demands.iter().max_by_key(|demand| demand.shortfall());
            let worst = worst.ok_or_else(|| {
                Error::Failed("could not determine the target directory of the clone".to_owned())
            })?;
            Ok(CopySpace {
                needed_bytes: worst.needed(),
                free_bytes: worst.free(),
                path: worst.path.display().to_string(),
                removed: removed.iter().map(|p| p.display().to_string()).collect(),
            })
        });
        result.await?
    }

    /// Returns the size of the primary's data, or zero if it cannot be measured: an unknown size
    /// does not mean a lack of space.
    async fn source_size(&self, duty: &StandbyDuty) -> Result<SourceSize> {
        let cached = self.state.lock_unpoisoned().copy_need.clone();
        let is_new = |n: &SourceSize| n.address == duty.address && n.at.elapsed() < MEASUREMENT_TTL;
        if let Some(size) = cached.filter(is_new) {
            return Ok(size);
        }
        // The copy needs this list too, so a failure must surface now, while the standby still
        // runs.
        let remote = self.remote_for_rejoin(&duty.address)?;
        let tablespaces = remote.tablespaces(QUERY_TIMEOUT).await.map_err(error::sql)?;
        let (address, at) = (duty.address.clone(), Instant::now());
        Ok(match remote.data_bytes(MEASURE_TIMEOUT).await {
            Ok(bytes) => {
                let size = SourceSize { address, at, bytes, tablespaces };
                self.state.lock_unpoisoned().copy_need = Some(size.clone());
                size
            }
            Err(error) => {
                warn!(%error, "could not determine the disk space needed for cloning");
                SourceSize { address, at, bytes: BTreeMap::new(), tablespaces }
            }
        })
    }
}

/// Computes the bytes that a clone writes to each file system, starting with that of the data
/// directory. Also tests that every directory can be created.
fn disk_demands(
    layout: &Layout,
    old: Option<&Path>,
    size: &SourceSize,
    user: &OsUser,
) -> Result<Vec<DiskDemand>> {
    let wal = old.map(|old| wal_disk(layout, old)).transpose().map_err(error::file)?.flatten();
    let created =
        CopyDirsGuard::new(layout, old, wal.as_deref(), &size.tablespaces, BootClock.wall(), user);
    let created = created.map_err(error::file)?;
    let parent_dir = layout.pgdata.parent().map_or(Path::new("/"), nearest_existing);
    let mut demands = vec![DiskDemand { path: parent_dir.to_owned(), bytes: 0 }];
    let mut rest = size.bytes.clone();
    for (oid, dir) in &size.tablespaces {
        let ours = created.tablespaces.iter().find(|(theirs, _)| theirs == dir);
        if let Some((_, ours)) = ours {
            add_demand(
                &mut demands,
                ours.parent().unwrap_or(ours),
                rest.remove(&Some(*oid)).unwrap_or(0),
            );
        }
    }
    drop(created);
    let within = rest.values().sum::<u64>() + old.map_or(0, wal_bytes_to_move);
    if let Some(first) = demands.first_mut() {
        first.bytes += within;
    }
    Ok(demands)
}

/// Computes the bytes that an interrupted clone has yet to write to each file system.
fn remaining_demands(layout: &Layout, partial: &PartialCopy, size: &SourceSize) -> Vec<DiskDemand> {
    let (new, mut demands) = (layout.new_dir(), Vec::new());
    let tablespaces = partial.tablespaces.iter().map(|(oid, dir)| (Some(*oid), dir));
    for (oid, dir) in [(None, &new)].into_iter().chain(tablespaces) {
        let bytes = size.bytes.get(&oid).copied().unwrap_or(0);
        add_demand(&mut demands, dir, bytes.saturating_sub(external_dirs::tree_bytes(dir)));
    }
    demands
}

fn add_demand(demands: &mut Vec<DiskDemand>, path: &Path, bytes: u64) {
    let device = |path: &Path| fs::metadata(path).map(|m| m.dev()).ok();
    match demands.iter_mut().find(|demand| device(&demand.path) == device(path)) {
        Some(demand) => demand.bytes += bytes,
        None => demands.push(DiskDemand { path: path.to_owned(), bytes }),
    }
}

/// Returns the external WAL directory of the old data directory `old` if that file system is full.
/// On a dedicated WAL disk, the operator would have nothing else to delete.
fn full_wal_disk(old: &Path) -> Option<PathBuf> {
    let all = external_dirs::find_all(old).ok()?;
    let dir = all.into_iter().find(|o| o.tablespace.is_none())?.dir;
    let segment = super::disk_usage::segment_file_bytes(&dir);
    space(&dir)
        .is_ok_and(|space| space.with_wal_segments(segment).is_short_for_wal())
        .then_some(dir)
}

/// Returns the bytes of WAL that must move into the old data directory to free the WAL disk.
fn wal_bytes_to_move(old: &Path) -> u64 {
    full_wal_disk(old).map_or(0, |dir| external_dirs::wal_bytes(&dir))
}

/// Frees a full WAL disk by moving the WAL of `old` into its data directory, and records the disk's
/// location.
pub(crate) fn free_wal_disk(
    layout: &Layout,
    old: &Path,
    user: &OsUser,
) -> std::result::Result<(), files::Error> {
    let Some(dir) = full_wal_disk(old) else { return Ok(()) };
    info!(dir = %dir.display(), "the WAL disk is full; moving WAL to the data disk");
    layout.record_wal_disk(&dir, user)?;
    external_dirs::move_wal(old, None, user)
}

/// Moves the WAL into the data directory if its own directory is shared, and there is space.
pub(crate) fn leave_shared_wal_dir(
    layout: &Layout,
    user: &OsUser,
) -> std::result::Result<(), files::Error> {
    let Some(dir) = external_dirs::shared_wal_dir(&layout.pgdata)? else { return Ok(()) };
    // The rewind also saves a copy.
    let bytes = 2 * external_dirs::wal_bytes(&dir) + CRITICAL_BYTES_MIN;
    if (DiskDemand { path: layout.pgdata.clone(), bytes }).shortfall() > 0 {
        return Ok(());
    }
    info!(dir = %dir.display(), "the WAL directory has other files; moving WAL to the data disk");
    layout.record_wal_disk(&dir, user)?;
    external_dirs::move_wal(&layout.pgdata, None, user)
}

/// Returns the external WAL directory of `old`, even if its WAL was moved away for lack of space.
pub(crate) fn wal_disk(
    layout: &Layout,
    old: &Path,
) -> std::result::Result<Option<PathBuf>, files::Error> {
    let own = external_dirs::find_all(old)?.into_iter().find(|o| o.tablespace.is_none());
    own.map_or_else(|| layout.wal_disk(), |own| Ok(Some(own.dir)))
}

/// Moves WAL that was relocated into the data directory for lack of space back to the WAL disk,
/// unless that disk still lacks the space.
pub(crate) fn move_wal_back(
    layout: &Layout,
    user: &OsUser,
) -> std::result::Result<(), files::Error> {
    let Some(dir) = layout.wal_disk()? else { return Ok(()) };
    if !external_dirs::find_all(&layout.pgdata)?.iter().any(|o| o.tablespace.is_none()) {
        let to = external_dirs::allocate(&dir, true, BootClock.wall(), user)?;
        let bytes = external_dirs::tree_bytes(&layout.wal_dir()) + CRITICAL_BYTES_MIN;
        if (DiskDemand { path: to.clone(), bytes }).shortfall() > 0 {
            external_dirs::remove_if_unused(&to, user);
            warn!(
                dir = %dir.display(),
                "not enough space on the WAL disk; leaving WAL on the data disk"
            );
            return Ok(());
        }
        external_dirs::move_wal(&layout.pgdata, Some(&to), user)?;
        info!(dir = %to.display(), "moved WAL back to the WAL disk");
    }
    layout.clear_wal_disk()
}
