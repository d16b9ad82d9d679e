//! Restores a backup over a member's data, keeping what belongs to its host.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_host::fs;
use quorate_postgres::config::local_files;
use quorate_postgres::data_dir::backup_files::{CONTROL_FILE, TABLESPACE_DIR};
use quorate_postgres::data_dir::external_dirs;
use quorate_postgres::data_dir::layout::{self, Layout};
use quorate_postgres::files;
use quorate_postgres::process::os_user::OsUser;
use tokio::task::spawn_blocking;

use super::{Error, RestoreJob, restore};
use crate::{Cipher, Repositories};

/// Runs `job` as `user`. The member keeps its tablespace locations, certificates and keys, and if
/// `keeps_settings`, its configuration files. Calling it again resumes an interrupted restore.
///
/// # Errors
/// Those of [`restore`], or `user` cannot write to one of the tablespace locations.
pub async fn restore_member(
    mut job: RestoreJob,
    user: &OsUser,
    keeps_settings: bool,
    repositories: &Repositories,
    cipher: &Cipher,
) -> Result<(), Error> {
    let user = user.clone();
    let prepare = move || -> Result<_, layout::Error> {
        let layout = Layout::for_data_dir(&job.data)?.for_existing_data()?;
        let saved = layout.local_files_dir();
        if is_complete(&layout)? {
            local_files::save(&layout.pgdata, &saved, keeps_settings, &user)?;
        }
        job.local_files = files::exists(&saved)?.then_some(saved);
        job.tablespaces = tablespace_locations(&layout.pgdata, &user)?;
        job.owner = Some((user.uid(), user.gid()));
        job.user = Some(user);
        Ok((job, layout))
    };
    let (job, layout) = spawn_blocking(prepare).await.map_err(|_| Error::Canceled)??;
    let restored = restore(&job, repositories, cipher, &Arc::default()).await;
    let clean_up = move || -> Result<_, layout::Error> {
        if is_complete(&layout)? {
            local_files::remove_saved(&layout)?;
        }
        Ok(())
    };
    let cleaned = spawn_blocking(clean_up).await.map_err(|_| Error::Canceled)?;
    restored?;
    Ok(cleaned?)
}

/// Checks that no restore or rewind was interrupted, which may have overwritten the host's files.
fn is_complete(layout: &Layout) -> Result<bool, layout::Error> {
    Ok(files::exists(&layout.pgdata.join(CONTROL_FILE))? && layout.incomplete_reason()?.is_none())
}

fn tablespace_locations(
    data: &Path,
    user: &OsUser,
) -> Result<BTreeMap<u32, PathBuf>, files::Error> {
    let mut locations = BTreeMap::new();
    for link in external_dirs::find_all(data)? {
        let Some(oid) = link.tablespace else { continue };
        // The restore recognizes a location by the text of its link.
        let target = fs::read_link(data.join(TABLESPACE_DIR).join(oid.to_string()));
        let target = target.ok().filter(|target| target.is_absolute()).unwrap_or(link.dir);
        // The restore gives these directories to the user, who may have made the links. A missing
        // one may be on a disk that is not mounted.
        files::check_writable(&target, user)?;
        locations.insert(oid, target);
    }
    Ok(locations)
}
