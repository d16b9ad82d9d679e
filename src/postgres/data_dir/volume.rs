//! Read-only inspection of symlinks, mount points and the file system that holds a directory.
//!
//! Reads `/proc/self/mountinfo` (proc(5)) and `/dev/disk/by-uuid`. Mounts are distinguished by
//! mount ID, because a bind mount can have the same device number as the directory it covers.

use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;
use quorate_host::fs;

use crate::files::{self, Error};

/// Maximum number of symlinks to follow, the same as the kernel's limit.
const SYMLINKS_MAX: usize = 40;
const BY_UUID: &str = "/dev/disk/by-uuid";

/// The file system that holds a directory, and the directory's path within it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// File system UUID, or empty if unavailable.
    pub uuid: String,
    /// File system ID from `statvfs`, or 0 if it has none.
    pub id: u64,
    /// Mount source, such as `/dev/sda1` or `server:/export`.
    pub source: String,
    /// Path of the directory within its file system.
    pub path: PathBuf,
}

/// Resolves `path` while it is itself a symlink, even if the last link is dangling. Symlinks among
/// its ancestors are left as they are.
pub fn resolve_symlink(path: &Path) -> Result<PathBuf, Error> {
    resolve_with_authors(path).map(|(target, _)| target)
}

/// Like [`resolve_symlink`], for a data directory. Root replaces that directory and creates its
/// siblings, so another user's link must lead to a place that is already that user's.
pub fn resolve_data_dir(path: &Path) -> Result<PathBuf, Error> {
    let (target, authors) = resolve_with_authors(path)?;
    let parent = files::parent(&target);
    let has_place = |uid: &u32| {
        let owns = |path: &Path| fs::symlink_metadata(path).is_ok_and(|found| found.uid() == *uid);
        // While the directory is being replaced, only its siblings exist.
        let prefix = format!("{}.", target.file_name().unwrap_or_default().to_string_lossy());
        let owns_sibling = |entry: fs::DirEntry| {
            entry.file_name().to_string_lossy().starts_with(&prefix) && owns(&entry.path())
        };
        owns(&target)
            || owns(parent)
            || owns(&target.join(super::layout::MOUNT_SUBDIR))
            || fs::read_dir(parent).into_iter().flatten().flatten().any(owns_sibling)
    };
    // The owner of the link's directory can also rename a link that root made for another purpose.
    let is_roots = |dir: &Path| fs::metadata(dir).is_ok_and(|found| found.uid() == 0);
    let is_unrelated = |entry: fs::DirEntry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        ![".", "lost+found", super::layout::MOUNT_SUBDIR].iter().any(|own| name.starts_with(own))
    };
    if target != path
        && !is_roots(files::parent(path))
        && is_roots(&target)
        && !files::exists(&target.join(super::layout::MOUNT_SUBDIR))?
        && fs::read_dir(&target).into_iter().flatten().flatten().any(is_unrelated)
    {
        let reason = format!("its target {} belongs to root and is not empty", target.display());
        return Err(Error::new("follow", path, io::Error::other(reason)));
    }
    if authors.iter().all(has_place) {
        return Ok(target);
    }
    let reason = format!(
        "its target {} is missing or does not belong to the link's owner; check that the volume \
         is mounted, or create the link as root",
        target.display()
    );
    Err(Error::new("follow", path, io::Error::new(io::ErrorKind::PermissionDenied, reason)))
}

/// Also returns the users other than root who made the links.
fn resolve_with_authors(path: &Path) -> Result<(PathBuf, Vec<u32>), Error> {
    let (mut at, mut authors) = (path.to_owned(), Vec::new());
    for _ in 0..SYMLINKS_MAX {
        match fs::read_link_with_author(&at) {
            Ok((to, author)) => {
                authors.extend(author);
                let to = files::parent(&at).join(to);
                // Remove the `..` components of relative links where possible.
                at = match (fs::canonicalize(files::parent(&to)), to.file_name()) {
                    (Ok(ancestor), Some(name)) => ancestor.join(name),
                    _ => to,
                };
            }
            Err(e) if matches!(e.raw_os_error(), Some(libc::EINVAL | libc::ENOENT)) => {
                return Ok((at, authors));
            }
            Err(e) => return Err(Error::new("follow", path, e)),
        }
    }
    Err(Error::new("follow", path, io::Error::from_raw_os_error(libc::ELOOP)))
}

/// Returns the dangling symlink among `path` and its ancestors, if any, and its target.
pub fn find_dangling_symlink(path: &Path) -> Option<(PathBuf, PathBuf)> {
    path.ancestors().find_map(|at| {
        let to = fs::read_link(at).ok()?;
        let absent = fs::metadata(at).is_err_and(|e| e.kind() == io::ErrorKind::NotFound);
        absent.then(|| (at.to_owned(), to))
    })
}

/// Checks whether `dir` is a mount point. A mount point cannot be renamed, and its siblings are on
/// another mount. Returns `false` if `dir` does not exist.
pub fn is_mount_point(dir: &Path) -> Result<bool, Error> {
    let Some(own) = mount_id(dir)? else { return Ok(false) };
    Ok(mount_id(&dir.join(".."))?.is_some_and(|ancestor| ancestor != own))
}

/// Returns the ID of the mount that holds `path`, or `None` if there is no such directory.
fn mount_id(path: &Path) -> Result<Option<u64>, Error> {
    let fail = |e| Error::new("stat", path, e);
    let flags = libc::O_PATH | libc::O_DIRECTORY;
    let opened = match fs::OpenOptions::new().read(true).custom_flags(flags).open(path) {
        Ok(opened) => opened,
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => {
            return Ok(None);
        }
        Err(e) => return Err(fail(e)),
    };
    fs::mount_id(&opened).map(Some).map_err(fail)
}

/// Returns the volume that holds `path`, or would hold it if it does not exist.
pub fn for_path(path: &Path) -> Result<Volume, Error> {
    let (ancestor, rest) = split_at_existing_ancestor(path)?;
    let fail = |e| Error::new("stat", path, e);
    let real = fs::canonicalize(ancestor).map_err(fail)?;
    let id = mount_id(&real)?.unwrap_or_default();
    let table = fs::read("/proc/self/mountinfo").map_err(fail)?;
    let mount = table
        .split(|b| *b == b'\n')
        .find_map(|line| parse_mountinfo_line(line).filter(|m| m.id == id));
    let Some(mount) = mount else { return Err(fail(io::ErrorKind::NotFound.into())) };
    let within = real.strip_prefix(&mount.point).unwrap_or(&real);
    let found = statvfs(&real).map_err(|e| fail(e.into()))?;
    Ok(Volume {
        uuid: uuid(&mount.source).unwrap_or_default(),
        id: found.filesystem_id(),
        // Drop the trailing slash that an empty `rest` leaves, because the path is compared as a
        // string.
        path: mount.root.join(within).join(rest).components().collect(),
        source: mount.source.to_string_lossy().into_owned(),
    })
}

/// Splits `path` into its nearest existing ancestor and the missing remainder.
fn split_at_existing_ancestor(path: &Path) -> Result<(&Path, &Path), Error> {
    for ancestor in path.ancestors() {
        match fs::metadata(ancestor) {
            Ok(_) => return Ok((ancestor, path.strip_prefix(ancestor).unwrap_or(Path::new("")))),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(Error::new("stat", ancestor, e)),
        }
    }
    Err(Error::new("stat", path, io::ErrorKind::NotFound.into()))
}

/// Looks up the UUID of a device's file system in udev's symlinks.
fn uuid(source: &Path) -> Option<String> {
    let device = fs::metadata(source).ok()?.rdev();
    let links = fs::read_dir(BY_UUID).ok()?.filter_map(Result::ok);
    let mut same = links.filter(|e| fs::metadata(e.path()).is_ok_and(|m| m.rdev() == device));
    same.next().map(|entry| entry.file_name().to_string_lossy().into_owned())
}

/// One line of `/proc/self/mountinfo`.
#[derive(Debug, PartialEq, Eq)]
struct Mount {
    id: u64,
    /// Root of the mount within its file system.
    root: PathBuf,
    point: PathBuf,
    source: PathBuf,
}

/// Parses a line such as `36 35 98:0 /mnt1 /mnt2 rw,noatime master:1 - ext3 /dev/root rw`. Never
/// panics.
fn parse_mountinfo_line(line: &[u8]) -> Option<Mount> {
    let mut fields = line.split(|b| *b == b' ');
    let id = std::str::from_utf8(fields.next()?).ok()?.parse().ok()?;
    let (root, point) = (unescape(fields.nth(2)?), unescape(fields.next()?));
    // Skip the optional fields.
    fields.find(|field| *field == b"-")?;
    Some(Mount { id, root, point, source: unescape(fields.nth(1)?) })
}

/// Decodes octal escapes, such as `\040` for a space.
fn unescape(field: &[u8]) -> PathBuf {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    while let [first, more @ ..] = rest {
        let escaped = match rest {
            [b'\\', a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', ..] => {
                Some((a - b'0') * 64 + (b - b'0') * 8 + (c - b'0'))
            }
            _ => None,
        };
        out.push(escaped.unwrap_or(*first));
        rest = if escaped.is_some() { &rest[4..] } else { more };
    }
    PathBuf::from(std::ffi::OsString::from_vec(out))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn mountinfo_line_is_parsed() {
        let line = b"36 35 98:0 /a\\040b /mnt/c\\134d rw,noatime master:1 x - ext3 /dev/root rw";
        let mount = parse_mountinfo_line(line).unwrap();
        assert_eq!((mount.id, mount.source.as_path()), (36, Path::new("/dev/root")));
        assert_eq!((mount.root, mount.point), ("/a b".into(), "/mnt/c\\d".into()));
        for cut in 0..line.len() {
            let _ = parse_mountinfo_line(&line[..cut]);
        }
    }

    #[test]
    fn dangling_symlinks_are_resolved() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().canonicalize().unwrap().join(name);
        fs::create_dir(at("disk")).unwrap();
        symlink("disk/main", at("link")).unwrap();
        symlink(at("link"), at("first")).unwrap();
        symlink("loop", at("loop")).unwrap();
        assert_eq!(resolve_symlink(&at("first")).unwrap(), at("disk/main"));
        assert_eq!(resolve_symlink(&at("disk")).unwrap(), at("disk"));
        assert!(resolve_symlink(&at("loop")).is_err());
        assert_eq!(find_dangling_symlink(&at("link/x")).unwrap(), (at("link"), "disk/main".into()));
        fs::create_dir(at("disk/main")).unwrap();
        assert_eq!(find_dangling_symlink(&at("link/x")), None);
    }

    #[test]
    fn volume_is_the_same_before_and_after_creation() {
        let root = tempfile::tempdir().unwrap();
        let main = root.path().join("a/main");
        let before = for_path(&main).unwrap();
        fs::create_dir_all(&main).unwrap();
        let after = for_path(&main).unwrap();
        assert_eq!(after.path.as_os_str(), before.path.as_os_str());
        assert_eq!(after, before);
        assert!(before.path.ends_with("a/main"), "{before:?}");
        assert!(!is_mount_point(&main).unwrap());
        assert!(!is_mount_point(&main.join("absent")).unwrap());
        assert!(is_mount_point(Path::new("/proc")).unwrap());
    }
}
