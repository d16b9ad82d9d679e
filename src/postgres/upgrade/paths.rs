//! Paths of the files that an upgrade keeps beside the data directory.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use quorate_host::fs;

use crate::data_dir::layout::Layout;
use crate::files;

const INFIX: &str = ".upgrade-";

/// The files of one upgrade operation, named `<pgdata>.upgrade-<operation>.<kind>`. They are
/// siblings of the data directory, so that files can be linked and renamed between them. The
/// PostgreSQL OS user may be unable to create them: use [`files::ensure_dir`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpgradePaths {
    layout: Layout,
    operation: u64,
}

impl UpgradePaths {
    pub fn new(layout: &Layout, operation: u64) -> Self {
        Self { layout: layout.clone(), operation }
    }

    fn path(&self, kind: &str) -> PathBuf {
        self.layout.sibling(&format!("{INFIX}{}.{kind}", self.operation))
    }

    /// Returns the scratch directory of the conversion. It is deleted without following symlinks.
    pub fn work_dir(&self) -> PathBuf {
        self.path("work")
    }

    /// Returns the path of the package, which exists only once it is complete and synced.
    pub fn package_file(&self) -> PathBuf {
        self.path("package")
    }

    /// Returns the new data directory, until it replaces the old one.
    pub fn staged_dir(&self) -> PathBuf {
        self.path("new")
    }

    /// Returns the old data directory, once it is replaced.
    pub fn old_dir(&self) -> PathBuf {
        self.path("old")
    }

    /// Returns the new data directory while the package is being unpacked.
    pub(super) fn unpacking_dir(&self) -> PathBuf {
        self.path("unpacking")
    }

    /// Returns the new data directory while it lacks the member's files.
    pub fn unpacked_dir(&self) -> PathBuf {
        self.path("unpacked")
    }

    /// Returns the name of a data directory that is to be deleted.
    pub(super) fn discarded_dir(&self) -> PathBuf {
        self.path("discarded")
    }

    /// Returns all data directories of the operation except [`Self::discarded_dir`].
    pub(super) fn data_dirs(&self) -> [PathBuf; 4] {
        [self.unpacking_dir(), self.unpacked_dir(), self.staged_dir(), self.old_dir()]
    }
}

/// Lists the data directories that upgrades keep beside the member's.
pub fn list_data_dirs(layout: &Layout) -> Result<Vec<PathBuf>, files::Error> {
    let mut found = Vec::new();
    for operation in list_operations(layout)? {
        for dir in UpgradePaths::new(layout, operation).data_dirs() {
            found.extend(files::exists(&dir)?.then_some(dir));
        }
    }
    Ok(found)
}

/// Lists the upgrade operations that have files beside the data directory.
pub fn list_operations(layout: &Layout) -> Result<BTreeSet<u64>, files::Error> {
    let parent = files::parent(&layout.pgdata);
    let name = layout.pgdata.file_name().unwrap_or_default().to_string_lossy();
    let prefix = format!("{name}{INFIX}");
    let entries = match fs::read_dir(parent) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        Err(e) => return Err(files::Error::new("list", parent, e)),
    };
    let operation_of =
        |name: &str| name.strip_prefix(&prefix)?.split_once('.')?.0.parse::<u64>().ok();
    let mut found = BTreeSet::<u64>::new();
    for entry in entries {
        let name = entry.map_err(|e| files::Error::new("list", parent, e))?.file_name();
        found.extend(name.to_str().and_then(operation_of));
    }
    Ok(found)
}
