//! Keeps subscription workers from starting between a promotion and the end of its barrier.
//!
//! A new worker confirms its origin's LSN to the publisher without waiting for a standby. Before the
//! barrier, a failover can still lose the transactions up to that LSN. The server is also read-only
//! then, which fails `nextval` and so triggers `disable_on_error`.
//!
//! No reloadable parameter stops the workers. But each loads `libpqwalreceiver` before it connects,
//! and exits if the first file of that name in `dynamic_library_path` is empty.

use std::path::Path;

use quorate_host::fs;

use crate::config::conf;
use crate::files::{self, Error};
use crate::process::os_user::OsUser;

pub const LIBRARY_PATH: &str = "dynamic_library_path";
/// Base backups and `pg_rewind` skip names with this prefix.
const DIR: &str = "pgsql_tmp.quorate-stale-subscriptions";
/// Sets the path. Only the configuration of a read-only primary includes it.
pub(crate) const CONF_FILE: &str = "pgsql_tmp.quorate-stale-subscriptions/block.conf";
const WORKER_LIBRARY: &str = "libpqwalreceiver";
/// The file of `pg_subscription`, unless `VACUUM FULL` has replaced it.
const CATALOG_FILE: &str = "global/6100";

/// Unlike a query, this cannot wait for a lock of the lost primary.
pub fn may_have_subscriptions(pgdata: &Path) -> bool {
    !fs::metadata(pgdata.join(CATALOG_FILE)).is_ok_and(|file| file.len() == 0)
}

/// Returns the `dynamic_library_path` with which the block takes effect, or `None` if such a list
/// cannot name `pgdata`.
pub fn library_path(pgdata: &Path, current: &str) -> Option<String> {
    let dir = pgdata.join(DIR).display().to_string();
    let others = current.split(':').filter(|other| !other.is_empty() && *other != dir);
    let all: Vec<_> = [dir.as_str()].into_iter().chain(others).collect();
    (!dir.contains(':')).then(|| all.join(":"))
}

/// Creates the block. `current` is the server's `dynamic_library_path`.
pub fn install(pgdata: &Path, current: &str, user: &OsUser) -> Result<(), Error> {
    let Some(path) = library_path(pgdata, current).and_then(|path| conf::quote(&path)) else {
        return Ok(());
    };
    let (dir, setting) = (pgdata.join(DIR), format!("{LIBRARY_PATH} = {path}\n"));
    files::as_user(user, pgdata, || {
        files::create_dir_if_missing(&dir, 0o700, user)?;
        files::write_atomic(&dir.join(WORKER_LIBRARY), b"", 0o600, user)?;
        files::write_atomic(&pgdata.join(CONF_FILE), setting.as_bytes(), 0o600, user)
    })
}

pub fn exists(pgdata: &Path) -> Result<bool, Error> {
    files::exists(&pgdata.join(DIR))
}

pub fn remove(pgdata: &Path, user: &OsUser) -> Result<(), Error> {
    let dir = pgdata.join(DIR);
    files::as_user(user, pgdata, || {
        fs::remove_dir_all(&dir).map_err(|error| Error::new("remove", &dir, error))
    })
}
