//! Derives the map from old to new relation files from the hard links that `pg_upgrade` made.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;

use quorate_host::fs;

use super::Error;
use crate::files;
use crate::tools::controldata::ControlData;
use crate::upgrade::package::FileMapping;
use crate::upgrade::relation_file::INIT_FORK;
use crate::upgrade::skeleton::copy::{DatabaseDir, database_dirs, list};
use crate::upgrade::skeleton::pg_class::{self, FileId};

/// One side of a conversion.
pub(super) struct DataDir {
    pub path: PathBuf,
    pub major: u32,
    pub control: ControlData,
}

/// The first segment of a relation's main fork.
struct MainFork {
    /// Path relative to the data directory.
    path: String,
    /// Device and inode number.
    inode: (u64, u64),
}

impl DataDir {
    fn database_dirs(&self) -> Result<Vec<DatabaseDir>, files::Error> {
        database_dirs(&self.path, self.major, &self.control)
    }

    fn main_forks(&self) -> Result<BTreeMap<FileId, MainFork>, files::Error> {
        let mut found = BTreeMap::new();
        for dir in self.database_dirs()? {
            for name in list(&self.path.join(&dir.path))? {
                let Ok(node) = name.parse() else { continue };
                let path = format!("{}/{name}", dir.path.display());
                let full = self.path.join(&path);
                let meta = fs::metadata(&full).map_err(|e| files::Error::new("stat", &full, e))?;
                let inode = (meta.dev(), meta.ino());
                found.insert(FileId::new(&dir, node), MainFork { path, inode });
            }
        }
        Ok(found)
    }
}

/// Returns the maps of the logged and of the unlogged relations, after checking that they have every
/// table and index of the new catalogs.
///
/// Unlogged relations are left with only their new init fork, as on any standby.
pub(super) fn derive(
    old: &DataDir,
    new: &DataDir,
) -> Result<(Vec<FileMapping>, Vec<FileMapping>), Error> {
    let old_paths: BTreeMap<_, _> =
        old.main_forks()?.into_values().map(|fork| (fork.inode, fork.path)).collect();
    let new_forks = new.main_forks()?;
    let is_mapped = |file| new_forks.get(&file).is_some_and(|f| old_paths.contains_key(&f.inode));
    let mut has_template0 = false;
    for dir in new.database_dirs()? {
        let mut relations = pg_class::read(&new.path, &dir, new.major)?;
        // `template0` stays as `initdb` made it. Its OID is fixed only since version 15.
        if !has_template0
            && !relations.is_empty()
            && relations.iter().all(|r| r.is_catalog() && !is_mapped(r.file))
        {
            has_template0 = true;
            continue;
        }
        relations.retain(|relation| relation.is_linked() && !is_mapped(relation.file));
        for relation in relations {
            // A dead row version has no file.
            if let Some(fork) = new_forks.get(&relation.file) {
                return Err(Error::Unmapped {
                    name: relation.name,
                    path: fork.path.clone().into(),
                });
            }
        }
    }
    let (mut map, mut unlogged) = (Vec::new(), Vec::new());
    for fork in new_forks.into_values() {
        let Some(old_path) = old_paths.get(&fork.inode) else { continue };
        let path = new.path.join(&fork.path);
        if files::exists(&new.path.join(format!("{}{INIT_FORK}", fork.path)))? {
            fs::remove_file(&path).map_err(|e| files::Error::new("remove", &path, e))?;
            unlogged.push(FileMapping { old: old_path.clone(), new: fork.path });
            continue;
        }
        // A rehearsal starts a server on the result.
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))
            .map_err(|e| files::Error::new("set permissions of", &path, e))?;
        map.push(FileMapping { old: old_path.clone(), new: fork.path });
    }
    Ok((map, unlogged))
}
