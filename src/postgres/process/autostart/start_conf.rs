//! Reads and disables Debian's `start.conf` (`pg_createcluster(1)`).
//!
//! The file is below directories that the PostgreSQL OS user can write. It is never changed with
//! more privileges than the user who controls it already has, and only a known mode keyword from it
//! is saved.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use quorate_host::fs;

use crate::files;
use crate::process::os_user::OsUser;

/// Valid start modes in Debian's `start.conf`.
const MODES: [&str; 3] = ["auto", "manual", "disabled"];

/// Reads the start mode from Debian's `start.conf`. Returns `None` if the file does not exist,
/// which means `auto`.
///
/// # Errors
/// The file cannot be read or has an unknown mode.
pub(super) fn read_mode(path: &Path) -> Result<Option<&'static str>, files::Error> {
    let Some(content) = files::read_if_exists(path)? else { return Ok(None) };
    let text = String::from_utf8_lossy(&content);
    parse_mode(&text).map(Some).ok_or_else(|| {
        let why = "expected auto, manual or disabled";
        files::Error::new("parse", path, std::io::Error::other(why))
    })
}

/// Parses the start mode of Debian's `start.conf`: the first word outside a comment. Defaults to
/// `auto` if there is none.
pub(super) fn parse_mode(text: &str) -> Option<&'static str> {
    let lines = text.lines().map(|l| l.split('#').next().unwrap_or_default());
    match lines.flat_map(str::split_whitespace).next() {
        Some(word) => MODES.into_iter().find(|mode| *mode == word),
        None => Some("auto"),
    }
}

/// Returns the OS user as which to change `start.conf`, ours or PostgreSQL's, or `None` if neither
/// may.
///
/// Our own user is chosen only if no other user can replace a directory on the path: from `root`
/// downward, each must belong to root and not be a symlink.
pub(super) fn writer_for<'a>(
    root: &Path,
    dir: &Path,
    us: &'a OsUser,
    postgres: &'a OsUser,
) -> Option<&'a OsUser> {
    let ancestors: Vec<&Path> = dir.ancestors().take_while(|d| d.starts_with(root)).collect();
    let is_root_owned =
        |dir: &&Path| fs::symlink_metadata(dir).is_ok_and(|m| m.is_dir() && m.uid() == 0);
    // Check top-down, so that a checked directory cannot be moved afterward.
    if us.uid() == 0 && ancestors.iter().rev().all(is_root_owned) {
        return Some(us);
    }
    fs::metadata(dir).is_ok_and(|m| m.uid() == postgres.uid()).then_some(postgres)
}

/// Sets the mode in Debian's `start.conf` to `disabled`, with a comment that names the `undo`
/// script.
pub(super) fn disable(path: &Path, undo: &Path, writer: &OsUser) -> Result<(), files::Error> {
    let text = render_disabled(undo);
    files::as_user(writer, path, || files::write_atomic(path, text.as_bytes(), 0o644, writer))
}

/// Renders a disabled `start.conf`. systemd's generator expects exactly one non-comment line.
pub(super) fn render_disabled(undo: &Path) -> String {
    // A line break in the path would end the comment early.
    let undo = undo.display().to_string().replace(char::is_control, "?");
    format!(
        "# Quorate runs a server on this data directory. To undo this:\n#   sh {undo}\ndisabled\n"
    )
}
