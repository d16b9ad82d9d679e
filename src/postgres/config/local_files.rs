//! Preserves host-specific files in the data directory: certificates, keys and settings edited by
//! hand.
//!
//! A re-clone or a rewind takes every file from the source server, so the member's own versions are
//! restored afterward. A file that only the source has is kept, because the cluster's settings may
//! name it.

use std::collections::BTreeSet;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};

use quorate_host::fs;

use crate::data_dir::external_dirs;
use crate::data_dir::layout::{self, Layout};
use crate::files::{self, Error};
use crate::process::os_user::OsUser;

/// Settings that name host-specific files.
const FILE_SETTINGS: [&str; 7] = [
    "ssl_cert_file",
    "ssl_key_file",
    "ssl_ca_file",
    "ssl_crl_file",
    "ssl_crl_dir",
    "ssl_dh_params_file",
    "krb_server_keyfile",
];
/// PostgreSQL configuration files that can name host-specific files, such as certificates and keys.
const CONFIG_FILES: [&str; 3] =
    ["postgresql.base.conf", "quorate.spec.conf", "postgresql.auto.conf"];
/// PostgreSQL configuration files that belong to this host rather than to the cluster. An error in
/// them can keep PostgreSQL from starting.
const LOCAL_CONFIG_FILES: [&str; 3] =
    ["postgresql.auto.conf", "postgresql.base.conf", "postgresql.conf.edited"];
/// File name extensions of certificates, keys and similar files.
const EXTENSIONS: [&str; 9] = ["crt", "key", "pem", "crl", "csr", "der", "p12", "pfx", "keytab"];
/// Maximum directory depth and maximum file size in the search for host-specific files below the
/// data directory.
const DEPTH_MAX: usize = 3;
const BYTES_MAX: u64 = 1 << 20;

/// Lists the host-specific files, relative to `pgdata`. With `with_settings`, includes the host's
/// configuration files.
pub fn list(pgdata: &Path, with_settings: bool) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    let mut take = |path: PathBuf| {
        let plain = path.components().all(|c| matches!(c, Component::Normal(_)));
        let meta = fs::metadata(pgdata.join(&path)).ok().filter(|_| plain);
        if meta.is_some_and(|m| m.is_file() && m.len() <= BYTES_MAX) {
            found.insert(path);
        }
    };
    for file in CONFIG_FILES {
        let text = files::read_if_exists(&pgdata.join(file)).ok().flatten().unwrap_or_default();
        for value in String::from_utf8_lossy(&text).lines().filter_map(parse_file_setting) {
            let value = Path::new(&value);
            let relative = value.strip_prefix(pgdata).unwrap_or(value);
            take(relative.to_owned());
            // `ssl_crl_dir` names a directory of revocation lists.
            for entry in fs::read_dir(pgdata.join(relative)).into_iter().flatten().flatten() {
                take(relative.join(entry.file_name()));
            }
        }
    }
    if with_settings {
        LOCAL_CONFIG_FILES.iter().for_each(|name| take(PathBuf::from(name)));
    }
    let mut todo = vec![PathBuf::new()];
    while let Some(dir) = todo.pop() {
        for entry in fs::read_dir(pgdata.join(&dir)).into_iter().flatten().flatten() {
            let (path, name) = (dir.join(entry.file_name()), entry.file_name());
            let known = name.to_string_lossy();
            let is_postgres_dir =
                ["base", "global", "log"].contains(&&*known) || known.starts_with("pg_");
            let is_dir = entry.file_type().is_ok_and(|t| t.is_dir());
            if is_dir && !is_postgres_dir && path.components().count() < DEPTH_MAX {
                todo.push(path);
            } else if path.extension().is_some_and(|e| EXTENSIONS.iter().any(|known| e == *known)) {
                take(path);
            }
        }
    }
    found
}

/// Extracts the path from a line such as `ssl_key_file = 'server.key'  # of this machine`.
fn parse_file_setting(line: &str) -> Option<String> {
    let (name, value) = line.split_once('=')?;
    if !FILE_SETTINGS.contains(&name.trim().to_ascii_lowercase().as_str()) {
        return None;
    }
    let value = value.trim();
    let value = match value.strip_prefix('\'') {
        Some(quoted) => quoted.split('\'').next()?,
        None => value.split([' ', '\t', '#']).next()?,
    };
    (!value.is_empty()).then(|| value.to_owned())
}

/// Durably copies the host-specific files of the data directory `from` over those in `to`.
pub fn copy_between(
    from: &Path,
    to: &Path,
    with_settings: bool,
    user: &OsUser,
) -> Result<(), Error> {
    copy(from, to, || list(from, with_settings), user)
}

/// Durably restores the host-specific files that [`save`] stored in `saved` into the data directory
/// `to`, overwriting its versions.
pub fn restore(saved: &Path, to: &Path, with_settings: bool, user: &OsUser) -> Result<(), Error> {
    let all = || {
        let (mut found, mut todo) = (BTreeSet::new(), vec![PathBuf::new()]);
        while let Some(dir) = todo.pop() {
            for entry in fs::read_dir(saved.join(&dir)).into_iter().flatten().flatten() {
                let path = dir.join(entry.file_name());
                match entry.file_type() {
                    Ok(kind) if kind.is_dir() => todo.push(path),
                    _ if !with_settings
                        && LOCAL_CONFIG_FILES.iter().any(|name| path == Path::new(name)) => {}
                    _ => drop(found.insert(path)),
                }
            }
        }
        found
    };
    copy(saved, to, all, user)
}

/// Copies files as the PostgreSQL OS user, who owns all of them.
fn copy(
    from: &Path,
    to: &Path,
    which: impl FnOnce() -> BTreeSet<PathBuf> + Send,
    user: &OsUser,
) -> Result<(), Error> {
    files::as_user(user, from, || {
        let mut dirs = BTreeSet::new();
        for path in which() {
            let target = to.join(&path);
            let parent_dir = files::parent(&target);
            fs::create_dir_all(parent_dir).map_err(|e| Error::new("create", parent_dir, e))?;
            if let Some(link) = external_target(from, &path) {
                external_dirs::replace_with_link(&target, &link)?;
            } else if let Some(content) = files::read_if_exists(&from.join(&path))? {
                files::write_if_changed(&target, &content, 0o600, user)?;
            }
            dirs.insert(parent_dir.to_owned());
        }
        dirs.iter().try_for_each(|dir| files::sync_dir(dir))
    })
}

/// Returns the target of a symbolic link that leads out of `dir`. It stays a link, because a copy
/// would miss the renewals of a certificate.
fn external_target(dir: &Path, path: &Path) -> Option<PathBuf> {
    let target = fs::read_link(dir.join(path)).ok()?;
    let is_internal = target.starts_with(dir) || is_inside(dir, path) == Some(true);
    (target.is_absolute() && !is_internal).then_some(target)
}

fn is_inside(dir: &Path, path: &Path) -> Option<bool> {
    Some(fs::canonicalize(dir.join(path)).ok()?.starts_with(fs::canonicalize(dir).ok()?))
}

/// Removes group access from the keys in a copied data directory. PostgreSQL accepts it only on a
/// key of root, and a copy belongs to `user`.
pub fn restrict_keys(pgdata: &Path, user: &OsUser) -> Result<(), Error> {
    files::as_user(user, pgdata, || {
        for name in list(pgdata, false) {
            let path = pgdata.join(&name);
            let is_shared =
                |meta: fs::Metadata| meta.uid() == user.uid() && meta.mode() & 0o077 == 0o040;
            if fs::metadata(&path).is_ok_and(is_shared)
                && is_inside(pgdata, &name) == Some(true)
                && fs::read_to_string(&path).is_ok_and(|pem| pem.contains("PRIVATE KEY"))
            {
                fs::set_permissions(&path, fs::Permissions::from_mode(0o600))
                    .and_then(|()| fs::open(&path)?.sync_all())
                    .map_err(|e| Error::new("change the mode of", &path, e))?;
            }
        }
        Ok(())
    })
}

/// Atomically saves the host-specific files in `at`, before the data directory is overwritten. The
/// data must be complete, because they replace the copies of an earlier attempt.
pub fn save(pgdata: &Path, at: &Path, with_settings: bool, user: &OsUser) -> Result<(), Error> {
    external_dirs::remove_any(at)?;
    let mut staging = at.as_os_str().to_owned();
    staging.push("-tmp");
    let staging = PathBuf::from(staging);
    external_dirs::remove_any(&staging)?;
    files::ensure_dir(&staging, 0o700, user)?;
    copy_between(pgdata, &staging, with_settings, user)?;
    files::rename(&staging, at)
}

/// Copies the host-specific files into a new data directory: the saved ones if there are any, and
/// otherwise those of the old data directory.
pub fn copy_into_new(
    layout: &Layout,
    new: &Path,
    with_settings: bool,
    user: &OsUser,
) -> Result<(), layout::Error> {
    let saved = layout.local_files_dir();
    if files::exists(&saved)? {
        restore(&saved, new, with_settings, user)?;
    } else if let Some(old) = layout.latest_data_dir()? {
        copy_between(&old, new, with_settings, user)?;
    }
    Ok(restrict_keys(new, user)?)
}

/// Removes the saved copies of the host-specific files, once they have been restored to the data
/// directory.
pub fn remove_saved(layout: &Layout) -> Result<(), Error> {
    external_dirs::remove_any(&layout.local_files_dir())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_specific_files_are_preserved() {
        let root = tempfile::tempdir().unwrap();
        let user = OsUser::current().unwrap();
        let (old, new, saved) =
            (root.path().join("old"), root.path().join("new"), root.path().join("kept"));
        let put = |dir: &Path, name: &str, text: &str| {
            let path = dir.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let own = ["server.crt", "server.key", "tls/ca.pem", "private", "postgresql.auto.conf"];
        for name in own {
            put(&old, name, "b");
            put(&new, name, "a");
        }
        let absolute = old.join("private").display().to_string();
        let spec =
            format!("ssl_key_file = '{absolute}' # x\nssl_ca_file = '../secret'\nssl = on\n");
        put(&old, "quorate.spec.conf", &spec);
        let data_files = ["PG_VERSION", "base/5/1.key", "pg_wal/x.pem", "global/pg_control"];
        for name in data_files {
            put(&old, name, "b");
            put(&new, name, "a");
        }
        put(root.path(), "secret", "s");
        put(&new, "only.crt", "a");

        put(&saved, "server.key", "outdated");
        save(&old, &saved, true, &user).unwrap();
        let read = |name: &str| fs::read_to_string(new.join(name)).unwrap();
        restore(&saved, &new, false, &user).unwrap();
        assert_eq!(read("postgresql.auto.conf"), "a", "postgresql.auto.conf is preserved");
        assert_eq!(read("private"), "b", "a file named only in the settings is preserved");
        restore(&saved, &new, true, &user).unwrap();
        assert_eq!(own.map(read), ["b"; 5]);
        fs::write(new.join("server.crt"), "a").unwrap();
        copy_between(&old, &new, true, &user).unwrap();
        assert_eq!(read("server.crt"), "b");
        assert_eq!(data_files.map(read), ["a"; 4]);
        assert_eq!(read("only.crt"), "a");
    }
}
