//! Saves the operator's original configuration files before adoption replaces them.

use std::path::{Path, PathBuf};

use super::start_options::{OPTIONS_FILE, StartOptions};
use super::{Error, ParsedSettings, locate_config};
use crate::config::conf::{self, HEADER};
use crate::data_dir::layout::Layout;
use crate::files;
use crate::process::autostart::undo_script::{self, UndoStep};
use crate::process::autostart::{HostServices, UNDO_SCRIPT, UNDONE_FILE};
use crate::process::os_user::OsUser;
use crate::source::fence::with_fence;

/// Maximum number of saved versions of one original configuration file of an adopted server.
pub(super) const SAVED_VERSIONS_MAX: usize = 9;

/// Saves an existing server's configuration files and their includes in `dir`, before Quorate takes
/// the server over. An included file is named after its path, with `%` for `/`. Existing copies are
/// never overwritten: different content, from a server that was taken over before, gets a numeric
/// suffix.
///
/// The files are read as `postgres`, because that user may have placed symlinks there. The copies
/// belong to `owner`. An undo script next to them restores the files of the data directory, and
/// runs the `controldata` program to find the minimum `max_*` settings that the data needs at that
/// time.
///
/// # Errors
/// A file has too many saved versions, or cannot be read or saved.
pub fn save_original_config(
    pgdata: &Path,
    dir: &Path,
    owner: &OsUser,
    postgres: &OsUser,
    controldata: &Path,
) -> Result<(), Error> {
    let found = files::as_user(postgres, pgdata, || files_to_save(pgdata))?;
    files::ensure_dir(dir, 0o700, owner)?;
    files::remove_if_exists(&dir.join(UNDONE_FILE))?;
    files::remove_if_exists(&dir.join(undo_script::CLUSTER_REMOVED_FILE))?;
    let mut to_restore = Vec::new();
    for OriginalFile { name, from, content } in found {
        // Restore only the files that ours replace. An edited generated file is not a usable
        // configuration without the other generated files.
        let replaced = from == pgdata.join(&name) && !content.starts_with(HEADER.as_bytes());
        let saved = save_version(&dir.join(name), &content, owner)?;
        if replaced {
            to_restore.push((saved, from));
        }
    }
    let mut steps: Vec<UndoStep<'_>> = to_restore
        .iter()
        .map(|(saved, path)| UndoStep::File { saved, path, by: postgres })
        .collect();
    if !steps.is_empty() {
        steps.push(UndoStep::Limits { program: controldata, pgdata, by: postgres });
        undo_script::add_steps(&dir.join(UNDO_SCRIPT), &steps, owner)?;
    }
    Ok(())
}

/// Saves a version of an original configuration file, unless an identical copy exists. Returns the
/// path of the copy.
fn save_version(path: &Path, content: &[u8], owner: &OsUser) -> Result<PathBuf, Error> {
    for number in 1..=SAVED_VERSIONS_MAX {
        let mut to = path.as_os_str().to_owned();
        if number > 1 {
            to.push(format!(".{number}"));
        }
        let to = PathBuf::from(to);
        match files::read_if_exists(&to)? {
            Some(saved) if saved == content => return Ok(to),
            Some(_) => {}
            None => {
                files::write_atomic(&to, content, 0o600, owner)?;
                return Ok(to);
            }
        }
    }
    let why = format!(
        "{SAVED_VERSIONS_MAX} saved versions of this file already exist; move them elsewhere"
    );
    Err(Error::Conf { path: path.to_path_buf(), why })
}

/// An existing server's configuration file, which is backed up before Quorate takes the server over
/// and replaces it.
struct OriginalFile {
    /// File name of the configuration file's saved copy.
    name: String,
    /// Path of the original configuration file.
    from: PathBuf,
    content: Vec<u8>,
}

/// Returns an existing server's configuration files to back up before Quorate takes it over: all
/// that differ from what Quorate generates.
fn files_to_save(pgdata: &Path) -> Result<Vec<OriginalFile>, Error> {
    let paths = &locate_config(pgdata, &HostServices::default());
    let ours =
        [HEADER.as_bytes(), CLEARED_BASE_CONF, EMPTY_AUTO_CONF, conf::render_main().as_bytes()]
            .map(<[u8]>::to_vec);
    let mut found = Vec::new();
    let own = |name: &str| pgdata.join(name);
    for (from, name) in [
        (&paths.main, "postgresql.conf"),
        (&paths.hba, "pg_hba.conf"),
        (&paths.ident, "pg_ident.conf"),
        (&own("postgresql.auto.conf"), "postgresql.auto.conf"),
        (&own("postgresql.base.conf"), "postgresql.base.conf"),
    ] {
        // A rollback must not restore the write fence of a demoted source.
        let saved = |content: Vec<u8>| OriginalFile {
            name: name.to_owned(),
            from: from.clone(),
            content: with_fence(&content, false),
        };
        found.extend(files::read_if_exists(from)?.map(saved));
    }
    // After a rollback, it tells `pg_ctl restart` and the next adoption which files to use.
    if matches!(StartOptions::read(pgdata), Ok(Some(_))) {
        let (name, from) = (OPTIONS_FILE.to_owned(), own(OPTIONS_FILE));
        let content = files::read_if_exists(&from)?;
        found.extend(content.map(|content| OriginalFile { name, from, content }));
    }
    let mut all = ParsedSettings::default();
    // Read errors were already reported. Unreadable files stay where they are.
    let _ = all.read(&paths.main);
    for (path, content) in all.included {
        // Skip files that were collected above, and our generated `quorate.*` files.
        let named = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let managed = named.starts_with("quorate.") && content.starts_with(HEADER.as_bytes());
        if path != own("postgresql.base.conf") && !managed {
            let name = path.to_string_lossy().trim_start_matches('/').replace('/', "%");
            found.push(OriginalFile { name, from: path, content });
        }
    }
    found.retain(|file| !ours.contains(&file.content));
    Ok(found)
}

/// Contents of `postgresql.base.conf` after Quorate has taken over an existing server, and of a
/// `postgresql.auto.conf` without settings.
pub(super) const CLEARED_BASE_CONF: &[u8] =
    b"# What was configured before this cluster was adopted is in its specification.\n";
const EMPTY_AUTO_CONF: &[u8] = b"# Do not edit this file manually!\n";

/// Empties `postgresql.base.conf` and `postgresql.auto.conf`, whose settings are now in the cluster
/// configuration. The caller must have saved them first.
pub fn clear_adopted_config(layout: &Layout, user: &OsUser) -> Result<(), Error> {
    for (name, text) in
        [("postgresql.base.conf", CLEARED_BASE_CONF), ("postgresql.auto.conf", EMPTY_AUTO_CONF)]
    {
        files::write_if_changed(&layout.pgdata.join(name), text, 0o600, user)?;
    }
    files::remove_if_exists(&layout.pgdata.join(quorate_domain::spec::STORED_SPEC_FILE))?;
    Ok(())
}
