//! Gives a resumed clone the directories and file names of its source.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use quorate_host::fs;
use tokio::task::yield_now;

use super::source::Tree;
use super::wal::WAL_DIR;
use super::{Error, Resume};
use crate::data_dir::backup_files::TABLESPACE_DIR;
use crate::data_dir::external_dirs::{remove_any, replace_with_link};

pub(super) fn remove(path: &Path) -> io::Result<()> {
    remove_any(path).map_err(|error| error.source)
}

/// Creates a directory, replacing anything else of its name.
pub(super) fn ensure_dir(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path).is_ok_and(|meta| meta.is_dir()) {
        return Ok(());
    }
    remove(path)?;
    fs::DirBuilder::new().mode(0o700).create(path)
}

/// Opens a file for reading and writing, and creates it if it is missing.
pub(super) fn create(path: &Path) -> io::Result<fs::File> {
    let mut options = fs::OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    options.custom_flags(libc::O_NOFOLLOW).open(path)
}

impl Resume {
    /// Creates the links to the clone's external directories. `pg_basebackup` does so late.
    pub(super) fn prepare_links(&self) -> Result<(), Error> {
        let link = |path: &Path, to: &Path| replace_with_link(path, to).map_err(|e| e.source);
        self.with_path(TABLESPACE_DIR, ensure_dir)?;
        for (oid, to) in &self.partial.tablespaces {
            self.with_path(format!("{TABLESPACE_DIR}/{oid}"), |path| link(path, to))?;
        }
        self.with_path(WAL_DIR, |path| match &self.partial.wal {
            Some(to) => link(path, to),
            None => ensure_dir(path),
        })
    }

    /// Creates the source's directories, and removes everything that the source lacks.
    pub(super) async fn match_tree(&self, tree: &Tree) -> Result<(), Error> {
        let is_tablespace = |dir: &str| Path::new(dir).parent() == Some(Path::new(TABLESPACE_DIR));
        let mut ours = self.partial.tablespaces.keys().map(|oid| format!("{TABLESPACE_DIR}/{oid}"));
        if ours.len() != tree.dirs.iter().filter(|dir| is_tablespace(dir)).count()
            || !ours.all(|dir| tree.dirs.contains(&dir))
        {
            return Err(Error::Unsupported("the source has other tablespaces"));
        }
        for dir in [""].into_iter().chain(tree.dirs.iter().map(String::as_str)) {
            // Other servers may have files in a tablespace's location.
            if dir == WAL_DIR || is_tablespace(dir) {
                continue;
            }
            self.with_path(dir, |path| {
                ensure_dir(path)?;
                for entry in fs::read_dir(path)? {
                    let entry = entry?;
                    let (name, meta) = (Path::new(dir).join(entry.file_name()), entry.metadata()?);
                    // A file with another hard link may belong to another server.
                    let is_own_file = meta.is_file() && meta.nlink() == 1;
                    let is_writable = meta.mode() & 0o600 == 0o600;
                    let is_wanted = |name: &str| {
                        tree.dirs.contains(name)
                            || is_own_file && is_writable && tree.files.contains_key(name)
                    };
                    if !name.to_str().is_some_and(is_wanted) {
                        remove(&entry.path())?;
                    }
                }
                Ok(())
            })?;
            yield_now().await;
        }
        Ok(())
    }

    /// Syncs all files, including those that an earlier attempt wrote.
    pub(super) async fn sync_tree(&self, tree: &Tree) -> Result<(), Error> {
        for name in tree.files.keys().chain(&tree.dirs).map(String::as_str).chain([""]) {
            self.with_path(name, |path| match fs::open(path) {
                // The source removed it after the listing.
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                opened => opened?.sync_all(),
            })?;
            yield_now().await;
        }
        Ok(())
    }
}
