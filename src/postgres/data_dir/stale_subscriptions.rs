//! Marks a data directory that has gone back in time.
//!
//! A publisher does not send a change again once its subscriber has confirmed it, and reports no
//! error if asked for it. The subscriptions in such data would therefore skip rows. In a copy, they
//! would also consume the changes that the original needs.
//!
//! Only a primary can disable them, and a promotion starts their workers at once. No reloadable
//! parameter prevents that. But a worker loads `libpqwalreceiver` before it connects, and exits if
//! the first file of that name in `dynamic_library_path` is empty.

use std::path::{Path, PathBuf};

use quorate_host::fs;

use crate::files::{self, Error};
use crate::process::os_user::OsUser;

const MARKER_FILE: &str = "quorate.stale-subscriptions";
/// Base backups and `pg_rewind` skip names with this prefix.
const BLOCKING_DIR: &str = "pgsql_tmp.quorate-stale-subscriptions";
const WORKER_LIBRARY: &str = "libpqwalreceiver";
/// The file of `pg_subscription`, unless `VACUUM FULL` has replaced it.
const CATALOG_FILE: &str = "global/6100";

/// Makes the next promotion of this data disable its subscriptions.
pub fn mark(pgdata: &Path, user: &OsUser) -> Result<(), Error> {
    files::as_user(user, pgdata, || {
        files::write_atomic(&pgdata.join(MARKER_FILE), b"", 0o600, user)
    })
}

pub fn is_marked(pgdata: &Path) -> Result<bool, Error> {
    files::exists(&pgdata.join(MARKER_FILE))
}

pub fn unmark(pgdata: &Path, user: &OsUser) -> Result<(), Error> {
    if is_marked(pgdata)? {
        files::as_user(user, pgdata, || files::remove_if_exists(&pgdata.join(MARKER_FILE)))?;
    }
    Ok(())
}

/// Returns the directory that must be first in `dynamic_library_path` for [`block_workers`] to take
/// effect, or `None` if the data has no stale subscriptions.
pub fn prepare_start(pgdata: &Path, user: &OsUser) -> Result<Option<PathBuf>, Error> {
    unblock_workers(pgdata, user)?;
    let has_none = || fs::metadata(pgdata.join(CATALOG_FILE)).is_ok_and(|file| file.len() == 0);
    Ok((is_marked(pgdata)? && !has_none()).then(|| pgdata.join(BLOCKING_DIR)))
}

/// Keeps subscription workers from starting. A WAL receiver cannot start either.
pub fn block_workers(pgdata: &Path, user: &OsUser) -> Result<(), Error> {
    let dir = pgdata.join(BLOCKING_DIR);
    files::as_user(user, pgdata, || {
        files::create_dir_if_missing(&dir, 0o700, user)?;
        files::write_atomic(&dir.join(WORKER_LIBRARY), b"", 0o600, user)
    })
}

pub fn unblock_workers(pgdata: &Path, user: &OsUser) -> Result<(), Error> {
    let dir = pgdata.join(BLOCKING_DIR);
    if !files::exists(&dir)? {
        return Ok(());
    }
    files::as_user(user, pgdata, || {
        fs::remove_dir_all(&dir).map_err(|error| Error::new("remove", &dir, error))
    })
}
