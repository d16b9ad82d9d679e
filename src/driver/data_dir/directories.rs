//! Locates and creates the member's directories.
//!
//! Ensures that the directories outside PGDATA exist and that the PostgreSQL user can reach its
//! own, and resolves the real location of the data directory.

use std::ops::Deref;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use quorate_agent::driver::Error;
use quorate_domain::member::data_identity::{ExternalVolume, VolumeIdentity};
use quorate_host::fs;
use quorate_postgres::data_dir::external_dirs::{self, ExternalDir};
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::data_dir::volume::{self, Volume};
use quorate_postgres::files;
use quorate_postgres::process::os_user::OsUser;
use tracing::{info, warn};

use crate::error::{self, Result};
use crate::{PgDatabase, Settings, blocking};

/// The member's settings with the resolved data directory. The location can change: new data in a
/// mount point gets its own subdirectory, and a symlink can appear when its volume is mounted.
pub(crate) struct ResolvedSettings {
    /// The data directory as configured.
    pub configured_pgdata: PathBuf,
    settings: Settings,
    /// The member's settings after the next move of its data directory. Existing references to the
    /// old settings stay valid.
    moved: OnceLock<Box<ResolvedSettings>>,
}

impl Deref for ResolvedSettings {
    type Target = Settings;

    fn deref(&self) -> &Settings {
        &self.latest().settings
    }
}

impl ResolvedSettings {
    /// Resolves the data directory if it is a symlink.
    pub fn new(mut settings: Settings) -> Self {
        fs::declare_state_dir(&settings.state_dir);
        let configured = settings.layout.pgdata.clone();
        match settings.layout.resolve_symlink() {
            Ok(layout) => settings.layout = layout,
            // The error is reported again when the data directory is inspected.
            Err(error) => warn!(%error, "could not resolve the data directory path"),
        }
        Self { configured_pgdata: configured, settings, moved: OnceLock::new() }
    }

    fn latest(&self) -> &ResolvedSettings {
        let mut at = self;
        while let Some(next) = at.moved.get() {
            at = next;
        }
        at
    }

    /// Updates the member's settings to use the data directory path in `layout`.
    pub fn move_to(&self, layout: Layout) {
        if layout != self.layout {
            info!(pgdata = %layout.pgdata.display(), "using data directory");
            let last = self.latest();
            let settings = Settings { layout, ..last.settings.clone() };
            let moved = ResolvedSettings {
                configured_pgdata: self.configured_pgdata.clone(),
                settings,
                moved: OnceLock::new(),
            };
            // A concurrent caller would set the same value.
            let _ = last.moved.set(Box::new(moved));
        }
    }
}

impl PgDatabase {
    /// Resolves the data directory again. A volume may have been mounted since, either with a
    /// symlink on it or as the mount point that holds the data in a subdirectory.
    pub(crate) async fn resolve_data_dir(&self) -> Result<()> {
        if self.client().is_some() {
            // A running server stays where it was started.
            return Ok(());
        }
        let layout = self.settings.layout.with_pgdata(&self.settings.configured_pgdata);
        let resolved = blocking(move || layout.resolve_symlink()?.for_existing_data());
        self.settings.move_to(resolved.await?.map_err(error::directory)?);
        Ok(())
    }

    /// See [`quorate_agent::driver::DataStorage::external_dirs`].
    pub(crate) async fn external_dirs(&self) -> Result<Vec<ExternalVolume>> {
        let (pgdata, user) = (self.settings.layout.pgdata.clone(), self.user.clone());
        let found = blocking(move || {
            let parts = external_dirs::find_all(&pgdata)?
                .into_iter()
                .map(|o| describe_external_dir(&o, &user));
            parts.collect::<std::result::Result<Vec<_>, files::Error>>()
        });
        found.await?.map_err(error::file)
    }

    /// See [`quorate_agent::driver::DataStorage::data_location`].
    pub(crate) async fn data_location(&self) -> Result<(VolumeIdentity, bool)> {
        let pgdata = self.settings.layout.pgdata.clone();
        let found = blocking(move || {
            let has_data = match fs::read_dir(&pgdata) {
                Ok(mut entries) => entries.next().is_some(),
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => false,
                Err(e) => return Err(files::Error::new("list", &pgdata, e)),
            };
            Ok((volume::for_path(&pgdata)?, has_data))
        });
        let (volume, has_data) = found.await?.map_err(error::file)?;
        Ok((volume_identity(volume), has_data))
    }

    /// Creates what the member needs before its data is inspected: the state directories and the
    /// password files.
    pub(crate) async fn prepare_state_dirs(&self) -> Result<()> {
        let (settings, user, owner) =
            (self.settings.clone(), self.user.clone(), self.owner.clone());
        blocking(move || {
            let layout = &settings.layout;
            for dir in [&settings.state_dir, &settings.guard_dir, &layout.run_dir] {
                create_parents(dir).map_err(error::file)?;
            }
            // The PostgreSQL user can traverse it to reach the password file, but reads nothing
            // else.
            files::ensure_dir(&settings.state_dir, 0o711, &owner).map_err(error::file)?;
            files::ensure_dir(&settings.guard_dir, 0o700, &owner).map_err(error::file)?;
            files::ensure_dir(&layout.run_dir, 0o700, &user).map_err(error::file)?;
            let passfile = settings.passfile();
            check_reachable(&passfile, &user)
        })
        .await??;
        self.write_passfiles().await
    }

    /// Creates the password files and every directory except the data directory. The data
    /// directory's parents are created only here, before data is created or started.
    pub(crate) async fn prepare_dirs(&self) -> Result<()> {
        self.prepare_state_dirs().await?;
        let (settings, user) = (self.settings.clone(), self.user.clone());
        blocking(move || {
            let layout = &settings.layout;
            for dir in [&layout.socket_dir, &layout.log_dir, &layout.pgdata] {
                create_parents(dir).map_err(error::file)?;
            }
            layout.prepare(&user).map_err(error::directory)?;
            for path in [&layout.pgdata, &layout.socket_dir, &layout.log_dir] {
                check_reachable(path, &user)?;
            }
            Ok(())
        })
        .await?
    }
}

fn describe_external_dir(
    outlying: &ExternalDir,
    user: &OsUser,
) -> std::result::Result<ExternalVolume, files::Error> {
    let wal = outlying.tablespace.is_none();
    let has_data = match user.with_file_rights(|| fs::read_dir(&outlying.dir)).flatten() {
        Ok(mut entries) => entries.any(|entry| {
            let name = entry.map(|e| e.file_name());
            // Ignore files that PostgreSQL recreates automatically.
            name.is_ok_and(|name| match wal {
                true => external_dirs::is_segment(&name),
                false => name.to_string_lossy().starts_with("PG_"),
            })
        }),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => false,
        // Such as the bare mount point of a missing volume.
        Err(e) if e.kind() == std::io::ErrorKind::PermissionDenied => {
            fs::metadata(&outlying.dir).is_ok_and(|dir| dir.uid() == user.uid())
        }
        // A directory that cannot be listed is not known to be empty.
        Err(_) => true,
    };
    let place = volume_identity(volume::for_path(&outlying.dir)?);
    Ok(ExternalVolume {
        dir: outlying.dir.to_string_lossy().into_owned(),
        place,
        wal,
        holds: has_data,
    })
}

fn volume_identity(volume: Volume) -> VolumeIdentity {
    let path = volume.path.to_string_lossy().into_owned();
    VolumeIdentity { uuid: volume.uuid, id: volume.id, source: volume.source, path }
}

/// Creates the missing parents of `path` with mode 0755, regardless of the umask.
fn create_parents(path: &Path) -> std::result::Result<(), files::Error> {
    let missing: Vec<_> = path.ancestors().skip(1).take_while(|dir| !dir.exists()).collect();
    for dir in missing.into_iter().rev() {
        fs::create_dir(dir).map_err(|e| files::Error::new("create", dir, e))?;
        fs::set_dir_access(dir, 0o755, None)
            .map_err(|e| files::Error::new("set permissions of", dir, e))?;
    }
    Ok(())
}

/// Checks that `user` can traverse the parents of `path`. PostgreSQL would only report that it
/// cannot open a file.
fn check_reachable(path: &Path, user: &OsUser) -> Result<()> {
    if !user.needs_switch() {
        return Ok(());
    }
    for dir in path.ancestors().skip(1) {
        let meta = fs::metadata(dir).map_err(|e| error::file(files::Error::new("stat", dir, e)))?;
        let bit = if meta.uid() == user.uid() {
            0o100
        } else if meta.gid() == user.gid() || user.groups().contains(&meta.gid()) {
            0o010
        } else {
            0o001
        };
        if meta.mode() & bit == 0 {
            return Err(Error::Host(format!(
                "user {} cannot access {}: {} has mode {:04o}; run: chmod o+x {}",
                user.name(),
                path.display(),
                dir.display(),
                meta.mode() & 0o7777,
                dir.display()
            )));
        }
    }
    Ok(())
}
