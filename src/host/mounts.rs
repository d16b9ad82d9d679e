//! Detects a directory whose file system is configured on this host but not mounted.
//!
//! An empty mount point looks like any other directory. Only `/etc/fstab` and systemd's mount units
//! tell them apart, so a file system that is mounted by hand or by a script is not detected.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use crate::fs;

const UNIT_DIR: &str = "/etc/systemd/system";

/// Returns the mount point if `dir` is an empty or missing directory at or below one that is not
/// mounted. A directory with content is in use as it is. Blocks on the file system.
pub fn missing_mount(dir: &Path) -> Option<PathBuf> {
    let fstab = fs::read_to_string("/etc/fstab").unwrap_or_default();
    let mut configured = fields(&fstab, 1);
    configured.extend(unit_mount_points(Path::new(UNIT_DIR)));
    let mounted = fields(&fs::read_to_string("/proc/self/mountinfo").ok()?, 4);
    find_missing(dir, &configured, &mounted)
}

fn find_missing(dir: &Path, configured: &[PathBuf], mounted: &[PathBuf]) -> Option<PathBuf> {
    // Compare names first: resolving a path would block on a hung network file system.
    let is_unmounted = |point: &&PathBuf| point.parent().is_some() && !mounted.contains(point);
    let point = configured.iter().filter(is_unmounted).find(|point| {
        let real = resolve(point);
        let dir = resolve(dir);
        let covers = |other: &PathBuf| other.starts_with(&real) && dir.starts_with(other);
        dir.starts_with(&real) && !mounted.iter().any(covers)
    })?;
    let has_content = fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some());
    (!has_content).then(|| point.clone())
}

/// Resolves the symbolic links in the part of `path` that exists.
fn resolve(path: &Path) -> PathBuf {
    let real = |at: &Path| Some(fs::canonicalize(at).ok()?.join(path.strip_prefix(at).ok()?));
    path.ancestors().find_map(real).unwrap_or_else(|| path.to_owned())
}

/// Returns the absolute paths in one column of `fstab` or `mountinfo`.
fn fields(table: &str, column: usize) -> Vec<PathBuf> {
    let lines = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    let paths = lines.filter_map(|line| line.split_whitespace().nth(column)).map(unescape);
    paths.filter(|path| path.is_absolute()).collect()
}

/// Decodes the octal escapes of fstab(5), such as `\040` for a space.
fn unescape(field: &str) -> PathBuf {
    let mut parts = field.split('\\');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let code = part.split_at_checked(3);
        match code.and_then(|(code, rest)| Some((u8::from_str_radix(code, 8).ok()?, rest))) {
            Some((byte, rest)) => bytes.extend([byte].into_iter().chain(rest.bytes())),
            None => bytes.extend([b'\\'].into_iter().chain(part.bytes())),
        }
    }
    OsString::from_vec(bytes).into()
}

fn unit_mount_points(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let units = paths.filter(|path| path.extension().is_some_and(|kind| kind == "mount"));
    let mount_point = |unit: PathBuf| {
        let text = fs::read_to_string(unit).ok()?;
        text.lines().find_map(|line| line.trim().strip_prefix("Where=")).map(PathBuf::from)
    };
    units.filter_map(mount_point).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_read_from_fstab_and_units() {
        let fstab =
            "# /dev/sdb /old ext4\nnas:/b /mnt/my\\040backup nfs rw\n/dev/sdc none swap sw\n";
        assert_eq!(fields(fstab, 1), [Path::new("/mnt/my backup")]);
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("srv-b.mount"), "[Mount]\nWhat=nas:/b\nWhere=/srv/b\n").unwrap();
        fs::write(dir.path().join("other.service"), "Where=/srv/c\n").unwrap();
        assert_eq!(unit_mount_points(dir.path()), [Path::new("/srv/b")]);
    }

    #[test]
    fn only_an_empty_directory_on_an_unmounted_file_system_is_reported() {
        let temp = tempfile::tempdir().unwrap();
        let root = fs::canonicalize(temp.path()).unwrap();
        let (point, below, link) = (root.join("nas"), root.join("nas/pg"), root.join("link"));
        fs::create_dir_all(&below).unwrap();
        std::os::unix::fs::symlink(&below, &link).unwrap();
        let configured = [PathBuf::from("/"), point.clone()];
        for dir in [&below, &link, &point.join("absent")] {
            assert_eq!(find_missing(dir, &configured, &[]).as_ref(), Some(&point), "{dir:?}");
            assert_eq!(find_missing(dir, &configured, std::slice::from_ref(&point)), None);
        }
        assert_eq!(find_missing(&below, &configured, std::slice::from_ref(&below)), None);
        assert_eq!(find_missing(&root.join("nas2"), &configured, &[]), None);
        fs::write(below.join("id"), "").unwrap();
        assert_eq!(find_missing(&below, &configured, &[]), None);
    }
}
