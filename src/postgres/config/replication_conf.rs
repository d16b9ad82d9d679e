//! Keeps a member's replication identity (`primary_conninfo`, `primary_slot_name`) out of its data
//! directory.
//!
//! A copy of the data directory that had the identity would take the member's slot and acknowledge
//! commits in its name. An absolute include would not help, because a copy on the same machine
//! could follow it.
//!
//! `quorate.conf` therefore includes [`FILE`] by a relative name, which PostgreSQL resolves next to
//! the including file. The file in the data directory is empty. The member's server starts with a
//! `config_file` in the run directory, which reads `quorate.conf` a second time through a link
//! there, and so finds the file with the identity. An older release that takes over the running
//! server rewrites `quorate.conf` without the include, so a stale identity never overrides its
//! settings.

use std::path::PathBuf;

use quorate_host::fs;

use crate::config::conf::{self, FLOOR_FILE, HEADER, MANAGED_FILE, REPLICATION_FILE as FILE};
use crate::data_dir::layout::Layout;
use crate::files;
use crate::process::os_user::OsUser;
use crate::process::start::{Error, ServerRunState};

/// The file in which PostgreSQL records the command line of the last server started on a data
/// directory.
const COMMAND_LINE: &str = "postmaster.opts";

/// Returns the path, in the run directory, that the member's PostgreSQL server uses as its
/// `config_file`.
pub fn config_file(layout: &Layout) -> PathBuf {
    layout.run_dir.join("postgresql.conf")
}

/// Whether the running PostgreSQL server was started by an older Quorate release. Such a server
/// reads configuration only from its data directory until it restarts.
fn reads_data_directory_only(layout: &Layout) -> Result<bool, Error> {
    let Some(command) = files::read_if_exists(&layout.pgdata.join(COMMAND_LINE))? else {
        return Ok(false);
    };
    let command = String::from_utf8_lossy(&command);
    // The file is empty for a moment while the server writes it.
    Ok(command.ends_with('\n') && !command.contains(&*config_file(layout).to_string_lossy()))
}

/// Renders the configuration files that supply a member's `primary_conninfo` and
/// `primary_slot_name`. Only a streaming standby needs these settings, so neither stopping a
/// standby's replication (a seal) nor a promotion waits for them to be written.
fn render(
    layout: &Layout,
    settings: &conf::ManagedSettings,
    server: ServerRunState,
) -> Result<Vec<(PathBuf, String)>, Error> {
    let quoted = |name: &str| {
        let path = layout.pgdata.join(name);
        conf::quote(&path.to_string_lossy()).ok_or(conf::Error::Value { name: name.to_owned() })
    };
    let main = format!(
        "{HEADER}include {}\ninclude '{MANAGED_FILE}'\ninclude_if_exists {}\n",
        quoted("postgresql.conf")?,
        quoted(FLOOR_FILE)?
    );
    let mut rendered = vec![(config_file(layout), main)];
    if server == ServerRunState::Stopped || settings.role.receives_wal() {
        let identity =
            match server == ServerRunState::Running && lacks_sender_timeout(layout, settings)? {
                true => conf::render_former_replication(settings)?,
                false => conf::render_replication(settings)?,
            };
        rendered.extend(identity_files(layout, identity)?);
    }
    Ok(rendered)
}

fn identity_files(layout: &Layout, identity: String) -> Result<[(PathBuf, String); 2], Error> {
    let inside = if reads_data_directory_only(layout)? { identity.as_str() } else { HEADER };
    Ok([(layout.pgdata.join(FILE), inside.to_owned()), (layout.run_dir.join(FILE), identity)])
}

/// Whether the installed `primary_conninfo` is current, except that an earlier release wrote it.
fn lacks_sender_timeout(layout: &Layout, settings: &conf::ManagedSettings) -> Result<bool, Error> {
    let installed = files::read_if_permitted(&layout.run_dir.join(FILE))?;
    Ok(installed == Some(conf::render_former_replication(settings)?.into_bytes()))
}

/// Adds `wal_sender_timeout` to a `primary_conninfo` that an earlier release wrote. Returns whether
/// it did.
///
/// Call this only when replay has caught up. The change stops the WAL receiver, and PostgreSQL
/// starts another only after it has replayed all local WAL.
pub fn add_sender_timeout(
    layout: &Layout,
    user: &OsUser,
    settings: &conf::ManagedSettings,
) -> Result<bool, Error> {
    if !lacks_sender_timeout(layout, settings)? {
        return Ok(false);
    }
    for (path, text) in identity_files(layout, conf::render_replication(settings)?)? {
        files::write_if_changed(&path, text.as_bytes(), 0o600, user)?;
    }
    Ok(true)
}

fn is_linked(layout: &Layout) -> bool {
    let target = fs::read_link(layout.run_dir.join(MANAGED_FILE));
    target.is_ok_and(|target| target == layout.pgdata.join(MANAGED_FILE))
}

/// Writes the configuration files that supply a member's `primary_conninfo` and
/// `primary_slot_name`, before the `quorate.conf` that includes them. Returns whether any changed.
pub(crate) fn install(
    layout: &Layout,
    user: &OsUser,
    settings: &conf::ManagedSettings,
    server: ServerRunState,
) -> Result<bool, Error> {
    if server == ServerRunState::Stopped {
        files::remove_if_exists(&layout.pgdata.join(COMMAND_LINE))?;
    }
    if !files::exists(&layout.run_dir)? {
        files::ensure_dir(&layout.run_dir, 0o700, user)?;
    }
    let mut changed = !is_linked(layout);
    if changed {
        let link = layout.run_dir.join(MANAGED_FILE);
        files::remove_if_exists(&link)?;
        fs::symlink(layout.pgdata.join(MANAGED_FILE), &link)
            .map_err(|e| files::Error::new("create symbolic link", &link, e))?;
    }
    for (path, text) in render(layout, settings, server)? {
        changed |= files::write_if_changed(&path, text.as_bytes(), 0o600, user)?;
    }
    Ok(changed)
}

/// Whether the replication configuration files on disk match what [`install`] would write.
pub(crate) fn is_installed(
    layout: &Layout,
    settings: &conf::ManagedSettings,
) -> Result<bool, Error> {
    for (path, text) in render(layout, settings, ServerRunState::Running)? {
        if files::read_if_permitted(&path)?.as_deref() != Some(text.as_bytes()) {
            return Ok(false);
        }
    }
    Ok(is_linked(layout))
}
