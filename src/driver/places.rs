//! Locates and creates the member's directories.
//!
//! Ensures that the directories outside PGDATA exist and that the PostgreSQL user can reach its
//! own, and resolves the real location of the data directory.

use std::fs::Permissions;
use std::ops::Deref;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use quorate_agent::driver::Error;
use quorate_domain::place::{Part, Place};
use quorate_postgres::files;
use quorate_postgres::layout::Layout;
use quorate_postgres::os_user::OsUser;
use quorate_postgres::outlying::{self, Outlying};
use quorate_postgres::volume::{self, Volume};
use tracing::{info, warn};

use crate::error::{self, Result};
use crate::{PgDatabase, Settings, blocking};

/// The member's settings with the resolved data directory. The location can change: new data in a
/// mount point gets its own subdirectory, and a symlink can appear when its volume is mounted.
pub(super) struct Placed {
    /// The data directory as configured.
    pub named: PathBuf,
    settings: Settings,
    /// The settings after the next move. Existing references to the old settings stay valid.
    moved: OnceLock<Box<Placed>>,
}

impl Deref for Placed {
    type Target = Settings;

    fn deref(&self) -> &Settings {
        &self.last().settings
    }
}

impl Placed {
    /// Resolves the data directory if it is a symlink.
    pub fn new(mut settings: Settings) -> Self {
        let named = settings.layout.pgdata.clone();
        match settings.layout.followed() {
            Ok(layout) => settings.layout = layout,
            // The error is reported again when the data directory is inspected.
            Err(error) => warn!(%error, "where the data directory is cannot be told"),
        }
        Self { named, settings, moved: OnceLock::new() }
    }

    fn last(&self) -> &Placed {
        let mut at = self;
        while let Some(next) = at.moved.get() {
            at = next;
        }
        at
    }

    /// Switches to the data directory of `layout`.
    pub fn move_to(&self, layout: Layout) {
        if layout != self.layout {
            info!(pgdata = %layout.pgdata.display(), "the data directory is here");
            let last = self.last();
            let settings = Settings { layout, ..last.settings.clone() };
            let moved = Placed { named: self.named.clone(), settings, moved: OnceLock::new() };
            // A concurrent caller would set the same value.
            let _ = last.moved.set(Box::new(moved));
        }
    }
}

impl PgDatabase {
    /// Resolves the data directory again. A volume may have been mounted since, either with a
    /// symlink on it or as the mount point that holds the data in a subdirectory.
    pub(super) async fn settle(&self) -> Result<()> {
        if self.client().is_some() {
            // A running server stays where it was started.
            return Ok(());
        }
        let layout = self.settings.layout.named(&self.settings.named);
        let settled = blocking(move || layout.followed()?.settled());
        self.settings.move_to(settled.await?.map_err(error::place)?);
        Ok(())
    }

    /// See [`quorate_agent::driver::Database::parts`].
    pub(super) async fn parts(&self) -> Result<Vec<Part>> {
        let pgdata = self.settings.layout.pgdata.clone();
        let found = blocking(move || {
            let parts = outlying::of(&pgdata)?.into_iter().map(|o| part(&o));
            parts.collect::<std::result::Result<Vec<_>, files::Error>>()
        });
        found.await?.map_err(error::file)
    }

    /// See [`quorate_agent::driver::Database::place`].
    pub(super) async fn place(&self) -> Result<(Place, bool)> {
        let pgdata = self.settings.layout.pgdata.clone();
        let found = blocking(move || {
            let holds = match std::fs::read_dir(&pgdata) {
                Ok(mut entries) => entries.next().is_some(),
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => false,
                Err(e) => return Err(files::Error::new("list", &pgdata, e)),
            };
            Ok((volume::of(&pgdata)?, holds))
        });
        let (volume, holds) = found.await?.map_err(error::file)?;
        Ok((place_of(volume), holds))
    }

    /// Creates what the member needs before its data is inspected: the state directories and the
    /// password files.
    pub(super) async fn prepare_own(&self) -> Result<()> {
        let (settings, user, owner) =
            (self.settings.clone(), self.user.clone(), self.owner.clone());
        blocking(move || {
            let layout = &settings.layout;
            for dir in [&settings.state_dir, &settings.guard_dir, &layout.run_dir] {
                make_above(dir).map_err(error::file)?;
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
    pub(super) async fn prepare(&self) -> Result<()> {
        self.prepare_own().await?;
        let (settings, user) = (self.settings.clone(), self.user.clone());
        blocking(move || {
            let layout = &settings.layout;
            for dir in [&layout.socket_dir, &layout.log_dir, &layout.pgdata] {
                make_above(dir).map_err(error::file)?;
            }
            layout.prepare(&user).map_err(error::place)?;
            for path in [&layout.pgdata, &layout.socket_dir, &layout.log_dir] {
                check_reachable(path, &user)?;
            }
            Ok(())
        })
        .await?
    }
}

fn part(outlying: &Outlying) -> std::result::Result<Part, files::Error> {
    let wal = outlying.tablespace.is_none();
    let holds = match std::fs::read_dir(&outlying.dir) {
        Ok(mut entries) => entries.any(|entry| {
            let name = entry.map(|e| e.file_name());
            // Ignore files that PostgreSQL recreates automatically.
            name.is_ok_and(|name| match wal {
                true => outlying::is_segment(&name),
                false => name.to_string_lossy().starts_with("PG_"),
            })
        }),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => false,
        // A directory that only the PostgreSQL user may list is not known to be empty.
        Err(_) => true,
    };
    let place = place_of(volume::of(&outlying.dir)?);
    Ok(Part { dir: outlying.dir.to_string_lossy().into_owned(), place, wal, holds })
}

fn place_of(volume: Volume) -> Place {
    let path = volume.path.to_string_lossy().into_owned();
    Place { uuid: volume.uuid, id: volume.id, source: volume.source, path }
}

/// Creates the missing parents of `path` with mode 0755, regardless of the umask.
fn make_above(path: &Path) -> std::result::Result<(), files::Error> {
    let missing: Vec<_> = path.ancestors().skip(1).take_while(|dir| !dir.exists()).collect();
    for dir in missing.into_iter().rev() {
        std::fs::create_dir(dir).map_err(|e| files::Error::new("create", dir, e))?;
        std::fs::set_permissions(dir, Permissions::from_mode(0o755))
            .map_err(|e| files::Error::new("change the mode of", dir, e))?;
    }
    Ok(())
}

/// Checks that `user` can traverse the parents of `path`. PostgreSQL would only report that it
/// cannot open a file.
fn check_reachable(path: &Path, user: &OsUser) -> Result<()> {
    if !user.switches() {
        return Ok(());
    }
    for dir in path.ancestors().skip(1) {
        let meta = std::fs::metadata(dir)
            .map_err(|e| error::file(files::Error::new("look at", dir, e)))?;
        let bit = if meta.uid() == user.uid() {
            0o100
        } else if meta.gid() == user.gid() || user.groups().contains(&meta.gid()) {
            0o010
        } else {
            0o001
        };
        if meta.mode() & bit == 0 {
            return Err(Error::Machine(format!(
                "user {} does not get to {}: {} has mode {:04o}; run: chmod o+x {}",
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
