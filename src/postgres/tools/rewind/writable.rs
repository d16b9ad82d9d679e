//! Prepares the operator's files in a data directory for `pg_rewind`, which opens each for writing
//! and refuses a symbolic link where its source has a file.

use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use quorate_host::fs;
use tracing::warn;

use crate::data_dir::backup_files::{EMPTY_DIRS, has_pages};
use crate::data_dir::external_dirs::replace_with_link;
use crate::data_dir::layout::Layout;
use crate::files;
use crate::process::os_user::OsUser;

/// Larger files of other users are left alone.
const COPY_BYTES_MAX: u64 = 16 << 20;

/// The paths and targets of the symbolic links that [`prepare`] has removed.
#[derive(Default)]
pub(super) struct RemovedLinks(Vec<(PathBuf, PathBuf)>);

impl RemovedLinks {
    pub(super) fn restore(&self, user: &OsUser) -> Result<(), files::Error> {
        // The rewind removes a directory that the source lacks.
        for (path, target) in self.0.iter().filter(|(path, _)| files::parent(path).is_dir()) {
            files::as_user(user, path, || replace_with_link(path, target))?;
        }
        Ok(())
    }
}

/// Makes the files writable, and removes the links that are among the saved local files. A failure is
/// only logged, because `pg_rewind` may not need to write that file.
pub(super) fn prepare(layout: &Layout, user: &OsUser) -> Result<RemovedLinks, files::Error> {
    files::as_user(user, &layout.pgdata, || {
        let (mut todo, mut links) = (vec![PathBuf::new()], RemovedLinks::default());
        while let Some(name) = todo.pop() {
            if has_pages(&name) || EMPTY_DIRS.iter().any(|dir| name == Path::new(dir)) {
                continue;
            }
            match prepare_entry(layout, &name, user, &mut links) {
                Ok(children) => todo.extend(children),
                Err(error) => warn!(%error, ?name, "could not make a file writable for pg_rewind"),
            }
        }
        Ok(links)
    })
}

/// Returns the entry's children if it is a directory.
fn prepare_entry(
    layout: &Layout,
    name: &Path,
    user: &OsUser,
    links: &mut RemovedLinks,
) -> io::Result<Vec<PathBuf>> {
    let path = layout.pgdata.join(name);
    let meta = fs::symlink_metadata(&path)?;
    let needed = if meta.is_dir() { 0o700 } else { 0o600 };
    if meta.is_symlink() {
        let saved = fs::symlink_metadata(layout.local_files_dir().join(name));
        if saved.is_ok_and(|saved| !saved.is_dir()) {
            links.0.push((path.clone(), fs::read_link(&path)?));
            fs::remove_file(&path)?;
        }
    } else if meta.uid() != user.uid() {
        if meta.is_file() && meta.len() <= COPY_BYTES_MAX {
            let mode = (meta.mode() & 0o777) | needed;
            files::write_atomic(&path, &fs::read(&path)?, mode, user).map_err(|e| e.source)?;
        }
    } else if meta.mode() & needed != needed {
        fs::set_permissions(&path, fs::Permissions::from_mode(meta.mode() | needed))?;
    }
    if !meta.is_dir() {
        return Ok(Vec::new());
    }
    fs::read_dir(&path)?.map(|entry| Ok(name.join(entry?.file_name()))).collect()
}
