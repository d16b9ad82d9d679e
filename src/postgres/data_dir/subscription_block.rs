//! Keeps subscription workers from starting between a promotion and the end of its barrier.
//!
//! A new worker acknowledges its origin's LSN to the publisher without waiting for a standby. Before the
//! barrier, a failover can still lose the transactions up to that LSN. The server is also read-only
//! then, which fails `nextval` and so triggers `disable_on_error`.
//!
//! No reloadable parameter stops the workers. But each loads `libpqwalreceiver` before it connects,
//! and exits if the first file of that name in `dynamic_library_path` is empty.

use std::path::Path;

use quorate_host::fs;

use crate::config::conf;
use crate::config::manual_edits::AUTO_CONF_FILE;
use crate::data_dir::adopt::parse_setting;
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

/// Returns the `dynamic_library_path` with which the block takes effect.
pub fn library_path(current: &str) -> String {
    // The entries must be absolute, and cannot contain a colon as a data directory can.
    let dir = format!("/proc/self/cwd/{DIR}");
    let others = current.split(':').filter(|other| !other.is_empty() && *other != dir);
    [dir.as_str()].into_iter().chain(others).collect::<Vec<_>>().join(":")
}

fn setting_line(current: &str) -> Option<String> {
    Some(format!("{LIBRARY_PATH} = {}\n", conf::quote(&library_path(current))?))
}

/// Creates the block, which takes effect at the next reload. `current` is the server's
/// `dynamic_library_path`.
pub fn install(pgdata: &Path, current: &str, user: &OsUser) -> Result<(), Error> {
    let (dir, setting) = (pgdata.join(DIR), setting_line(current).unwrap_or_default());
    files::as_user(user, pgdata, || {
        files::create_dir_if_missing(&dir, 0o700, user)?;
        files::write_if_changed(&dir.join(WORKER_LIBRARY), b"", 0o600, user)?;
        files::write_if_changed(&pgdata.join(CONF_FILE), setting.as_bytes(), 0o600, user)?;
        extend_auto_conf(pgdata, user)
    })
}

/// Adds the directory to a path from `ALTER SYSTEM`, which overrides [`CONF_FILE`]. It stays there:
/// it has no effect while it is missing, and each edit could overwrite a concurrent `ALTER SYSTEM`.
fn extend_auto_conf(pgdata: &Path, user: &OsUser) -> Result<(), Error> {
    let path = pgdata.join(AUTO_CONF_FILE);
    let old = files::read_if_exists(&path)?.unwrap_or_default();
    let extend = |line: &[u8]| {
        let (name, value) = parse_setting(str::from_utf8(line).ok()?).ok()??;
        setting_line(&value).filter(|_| name.eq_ignore_ascii_case(LIBRARY_PATH))
    };
    let new: Vec<u8> = old
        .split_inclusive(|byte| *byte == b'\n')
        .flat_map(|line| extend(line).map_or_else(|| line.to_vec(), String::into_bytes))
        .collect();
    if new == old {
        return Ok(());
    }
    files::write_atomic(&path, &new, 0o600, user)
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
