//! Tells PostgreSQL's data from the daemon's state, which owners and modes cannot.
//!
//! A directory of root in another user's directory may be the daemon's own. In a data directory it
//! never is, so that user may have renamed it into place.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::RwLock;

use quorate_types::lock::RwLockExt;

use super::AssumedUser;

static DATA_DIRS: RwLock<BTreeMap<PathBuf, &[&str]>> = RwLock::new(BTreeMap::new());
static STATE_DIRS: RwLock<BTreeSet<PathBuf>> = RwLock::new(BTreeSet::new());

/// Declares a directory whose files are [our own](super::OpenOptions::own_file), even if an
/// operator's `chown -R` has given it away.
pub fn declare_state_dir(path: &Path) {
    STATE_DIRS.write_unpoisoned().insert(path.to_owned());
}

pub(super) fn is_state_file(path: &Path) -> bool {
    let dirs = STATE_DIRS.read_unpoisoned();
    path.parent().is_some_and(|dir| dirs.contains(dir))
}

/// Declares a data directory, and its siblings whose names continue with one of `suffixes`.
pub fn declare_data_dir(path: &Path, suffixes: &'static [&'static str]) {
    DATA_DIRS.write_unpoisoned().insert(path.to_owned(), suffixes);
}

/// Returns how many of the last components of `path` are a data directory or below one.
pub(super) fn depth(path: &Path) -> usize {
    let below = |(dir, suffixes): (&PathBuf, &&[&str])| {
        let rest = path.strip_prefix(dir.parent()?).ok()?;
        let name = rest.iter().next()?.as_encoded_bytes();
        let end = name.strip_prefix(dir.file_name()?.as_encoded_bytes())?;
        let is_sibling = suffixes.iter().any(|suffix| end.starts_with(suffix.as_bytes()));
        (end.is_empty() || is_sibling).then(|| rest.iter().count())
    };
    DATA_DIRS.read_unpoisoned().iter().find_map(below).unwrap_or(0)
}

/// Removes a tree with the permissions of the user who controls it. `entry` is its checked name.
/// A tree with files that this user may not delete is renamed, so that its path is free again.
pub(super) fn remove_tree(path: &Path, entry: &Path) -> io::Result<()> {
    let (found, parent) = (entry.symlink_metadata()?, entry.with_file_name(".").metadata()?);
    if !found.is_dir() {
        return std::fs::remove_file(entry);
    }
    let Some(uid) = [found.uid(), parent.uid()].into_iter().find(|uid| *uid != 0) else {
        return std::fs::remove_dir_all(entry);
    };
    let cleared = AssumedUser::if_root(uid).and_then(|_user| clear(entry));
    match (std::fs::remove_dir(entry), cleared) {
        (Err(_), Err(error)) if error.kind() == ErrorKind::PermissionDenied => {
            let name = format!("quorate-kept-{}", found.ino());
            std::fs::rename(entry, entry.with_file_name(&name))?;
            let dir = path.with_file_name(name);
            tracing::warn!(?dir, "kept files that PostgreSQL's OS user may not delete");
            Ok(())
        }
        (Err(_), Err(error)) => Err(error),
        (removed, _) => removed,
    }
}

/// Empties a directory, and continues after an entry that it may not remove.
fn clear(dir: &Path) -> io::Result<()> {
    let mut result = Ok(());
    for entry in dir.read_dir()? {
        let entry = entry?;
        let path = entry.path();
        let removed = match entry.file_type()?.is_dir() {
            true => std::fs::remove_dir(&path)
                .or_else(|_| clear(&path).and_then(|()| std::fs::remove_dir(&path))),
            false => std::fs::remove_file(&path),
        };
        match removed {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => result = Err(error),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    result
}
