//! Reads and atomically replaces the small state files that a node keeps across restarts.
//!
//! These functions block on the disk.

use std::io::{self, Write as _};
use std::path::Path;

use crate::fs::{self, OpenOptions};

/// Reads a text file. Returns `None` if it does not exist.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn read(path: &Path) -> io::Result<Option<String>> {
    match fs::read_own_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Atomically creates or replaces a file. After a crash it has either the old or the new content.
/// It has `mode` from the moment it is created.
///
/// # Errors
/// Fails if the file cannot be written. The old file then remains.
pub fn write(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".new");
    let temp_path = path.with_file_name(name);
    // A temporary file left by a crash may have a different mode.
    match fs::remove_file(&temp_path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temp_path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temp_path, path)?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    fs::open_own(parent.unwrap_or(Path::new(".")))?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_file_is_replaced_with_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kept.toml");
        assert_eq!(read(&path).unwrap(), None);
        fs::write(dir.path().join("kept.toml.new"), "half").unwrap();
        for text in ["first", "second"] {
            write(&path, text, 0o600).unwrap();
            assert_eq!(read(&path).unwrap().as_deref(), Some(text));
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert!(write(&dir.path().join("none/x"), "", 0o600).is_err());
    }
}
