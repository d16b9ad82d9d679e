//! Puts a member's relation files under the converted catalogs, as clones or as hard links.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use quorate_host::fs::{self, File, OpenOptions};

use super::package::{self, FileMapping, Manifest};
use super::{relation_file, sync};
use crate::data_dir::layout::Layout;
use crate::data_dir::{external_dirs, volume};
use crate::files;
use crate::process::os_user::OsUser;

/// Errors from building the new data directory.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    File(#[from] files::Error),
    #[error(transparent)]
    Layout(#[from] crate::data_dir::layout::Error),
    #[error(transparent)]
    Package(#[from] package::Error),
    #[error("relation file {} is missing; re-clone this member", path.display())]
    MissingRelation { path: PathBuf },
    /// One of [`link_obstacles`].
    #[error("{0}")]
    Obstacle(String),
    #[error("the upgrade package is not unpacked in {}", path.display())]
    NotUnpacked { path: PathBuf },
}

/// The way in which new data gets the relation files of old data. Neither copies any data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkMode {
    /// Copy-on-write clones (reflinks), which leave the old data intact.
    Clone,
    /// Hard links. The first write to the new data destroys the old data.
    HardLink,
}

impl LinkMode {
    /// Returns [`LinkMode::Clone`] if the data directory and every tablespace of `old` can be cloned
    /// to their counterparts in `new`.
    pub fn between(old: &Path, new: &Path) -> Result<Self, files::Error> {
        let mut dirs = vec![PathBuf::from("base")];
        let tablespaces = external_dirs::find_all(old)?.into_iter().filter_map(|o| o.tablespace);
        dirs.extend(tablespaces.map(|oid| PathBuf::from(format!("pg_tblspc/{oid}"))));
        let clones = dirs.iter().all(|dir| try_clone(&old.join(dir), &new.join(dir)).is_ok());
        Ok(if clones { Self::Clone } else { Self::HardLink })
    }

    /// Creates `to`, which must not exist, from the file `from`. A clone is not synced.
    pub(super) fn link(self, from: &Path, to: &Path) -> Result<(), files::Error> {
        if self == Self::HardLink {
            return fs::hard_link(from, to).map_err(|e| files::Error::new("link", from, e));
        }
        let source = fs::open(from).map_err(|e| files::Error::new("open", from, e))?;
        let target = package::create_file(to)?;
        clone_file(&source, &target)
            .and_then(|()| target.set_permissions(source.metadata()?.permissions()))
            .map_err(|e| files::Error::new("clone", from, e))
    }
}

fn clone_file(source: &File, target: &File) -> io::Result<()> {
    // SAFETY: both descriptors are open for the whole call.
    match unsafe { libc::ioctl(target.as_raw_fd(), libc::FICLONE, source.as_raw_fd()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Clones an unnamed file from one directory to another, which changes neither.
fn try_clone(from: &Path, to: &Path) -> io::Result<()> {
    let create = |dir: &Path| {
        let mut options = OpenOptions::new();
        options.read(true).write(true).mode(0o600).custom_flags(libc::O_TMPFILE).open(dir)
    };
    let mut source = create(from)?;
    source.write_all(&[1; 8192])?;
    clone_file(&source, &create(to)?)
}

/// Gives the unpacked package in `new` every fork and segment that `old` has of the mapped
/// relations, and syncs the result. Replaces the files of an earlier call. The caller must have
/// verified that `old` is stopped at the manifest's checkpoint.
pub fn link_files(
    old: &Path,
    new: &Path,
    manifest: &Manifest,
    mode: LinkMode,
    user: &OsUser,
) -> Result<(), Error> {
    files::as_user(user, old, || {
        let (mut listings, mut unsynced) = (BTreeMap::new(), BTreeSet::new());
        for mapping in manifest.files.iter().chain(unlogged_to_link(old, new, manifest)?) {
            let (from, to) = (old.join(&mapping.old), new.join(&mapping.new));
            let dir = files::parent(&from).to_owned();
            if !listings.contains_key(&dir) {
                listings.insert(dir.clone(), list_relations(&dir)?);
            }
            let node = from.file_name().unwrap_or_default().to_string_lossy();
            let suffixes = listings[&dir].get(&*node).map_or(&[][..], Vec::as_slice);
            // A standby has only the init fork of an unlogged relation.
            if !suffixes.iter().any(|s| s.is_empty() || s == relation_file::INIT_FORK) {
                return Err(Error::MissingRelation { path: from.clone() });
            }
            for suffix in suffixes {
                let target = new.join(format!("{}{suffix}", mapping.new));
                if files::exists(&target)? {
                    // As with `pg_upgrade`, an init fork comes from the new version.
                    if suffix == relation_file::INIT_FORK {
                        continue;
                    }
                    fs::remove_file(&target)
                        .map_err(|e| files::Error::new("remove", &target, e))?;
                }
                mode.link(&old.join(format!("{}{suffix}", mapping.old)), &target)?;
                unsynced.extend((mode == LinkMode::Clone).then_some(target));
            }
            unsynced.insert(files::parent(&to).to_owned());
        }
        Ok(sync::sync_all(&Vec::from_iter(unsynced))?)
    })
}

/// Returns the unlogged relations if `old` has the contents of all, as only the old primary does. Its
/// first start then keeps them as a restart would; see [`crate::data_dir::unlogged`].
fn unlogged_to_link<'a>(
    old: &Path,
    new: &Path,
    manifest: &'a Manifest,
) -> Result<&'a [FileMapping], files::Error> {
    let mut has_all = true;
    for mapping in &manifest.primary.unlogged {
        has_all &= files::exists(&old.join(&mapping.old))?;
        // An interrupted attempt may have linked only some segments.
        files::remove_if_exists(&new.join(&mapping.new))?;
    }
    Ok(if has_all { manifest.primary.unlogged.as_slice() } else { &[] })
}

/// Returns the suffixes of the forks and segments in a database directory, by file node.
fn list_relations(dir: &Path) -> Result<BTreeMap<String, Vec<String>>, files::Error> {
    let failed = |e| files::Error::new("list", dir, e);
    let mut found = BTreeMap::<String, Vec<String>>::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        if let Some((node, suffix)) = name.to_str().and_then(relation_file::split) {
            found.entry(node.to_owned()).or_default().push(suffix.to_owned());
        }
    }
    Ok(found)
}

/// Predicts whether an upgrade clones the member's relation files. Changes nothing.
pub fn can_clone(layout: &Layout, user: &OsUser) -> bool {
    let Ok(external) = external_dirs::find_all(&layout.pgdata) else { return false };
    let mut tablespaces = external.iter().filter(|o| o.tablespace.is_some());
    can_clone_data_dir(layout)
        && tablespaces.all(|o| {
            let parent = external_dirs::substitute_parent(&o.dir, user);
            parent.is_ok_and(|parent| {
                user.with_file_rights(|| try_clone(&o.dir, &parent)).flatten().is_ok()
            })
        })
}

fn can_clone_data_dir(layout: &Layout) -> bool {
    try_clone(&layout.pgdata.join("base"), files::parent(&layout.pgdata)).is_ok()
}

/// Lists the reasons, each with its fix, why a new data directory cannot be linked beside the
/// member's and then replace it. Changes nothing.
pub fn link_obstacles(layout: &Layout, user: &OsUser) -> Result<Vec<String>, files::Error> {
    let (pgdata, parent) = (&layout.pgdata, files::parent(&layout.pgdata));
    if volume::is_mount_point(pgdata)? {
        return Ok(vec![format!(
            "data directory {0} is a mount point, which cannot be renamed; while the member is \
             stopped, move its contents to {0}/pgdata, or re-clone it with `hactl reinit`",
            pgdata.display()
        )]);
    }
    let stat = |path: &Path| fs::metadata(path).map_err(|e| files::Error::new("stat", path, e));
    let mut found = Vec::new();
    if stat(pgdata)?.dev() != stat(parent)?.dev() && !can_clone(layout, user) {
        found.push(format!(
            "data directory {} is a subvolume whose files can be neither cloned nor linked to {}; \
             re-clone the member with `hactl reinit`",
            pgdata.display(),
            parent.display()
        ));
    }
    let base = pgdata.join("base");
    for dir in [pgdata, &base, &pgdata.join("pg_tblspc")] {
        let failed = |e| files::Error::new("list", dir, e);
        for entry in fs::read_dir(dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let (path, kind) = (entry.path(), entry.file_type().map_err(failed)?);
            if kind.is_dir() && volume::is_mount_point(&path)? {
                found.push(format!(
                    "{} is a mount point inside the data directory; mount the file system \
                     elsewhere, and use a symbolic link for WAL or a tablespace for tables",
                    path.display()
                ));
            } else if kind.is_symlink()
                && (path == base || *dir == base)
                && entry.file_name() != "pgsql_tmp"
            {
                found.push(format!(
                    "{} is a symbolic link; move its files into the data directory or to a \
                     tablespace",
                    path.display()
                ));
            }
        }
    }
    let real = fs::canonicalize(pgdata).map_err(|e| files::Error::new("resolve", pgdata, e))?;
    for external in external_dirs::find_all(pgdata)? {
        let dir = &external.dir;
        if fs::canonicalize(dir).is_ok_and(|dir| dir.starts_with(&real)) {
            let what = if external.tablespace.is_some() { "tablespace" } else { "WAL" };
            found.push(format!(
                "{what} directory {} is inside the data directory; move it outside",
                dir.display()
            ));
        }
    }
    Ok(found)
}
