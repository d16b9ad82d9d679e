//! Resolves a path so that no other user can redirect it to something that only root may access.
//!
//! Each component is held open while the next is looked up, and the operation addresses the result
//! by its descriptor. Replacing a component after it was checked therefore has no effect.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use nix::errno::Errno;
use nix::fcntl::{self, AT_FDCWD, OFlag, OpenHow, ResolveFlag};
use nix::sys::stat::Mode;
use nix::sys::statfs::{PROC_SUPER_MAGIC, fstatfs};

use super::credentials::{AssumedUser, NOBODY, current_ids};
use super::data_dirs;

/// Maximum number of symbolic links in one path, as in Linux.
const LINKS_MAX: usize = 40;
const DESCRIPTORS_DIR: &str = "/proc/self/fd";
const PIN: OFlag = OFlag::O_PATH.union(OFlag::O_CLOEXEC).union(OFlag::O_NOFOLLOW);

/// An operation's use of the last component of its path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// Creates, renames, removes or inspects the directory entry, and never follows it.
    Entry,
    /// Follows links, and reads only metadata.
    Metadata,
    /// Reads or changes the file. For `own`, see [`super::OpenOptions::own_file`].
    Content { follow: bool, own: bool },
}

/// A resolved path. While it exists, the thread has the permissions with which it may be used.
pub(super) struct CheckedPath {
    path: PathBuf,
    pub(super) state: PathState,
    _descriptor: Option<File>,
    user: Option<AssumedUser>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PathState {
    /// The kernel may resolve the path: we are not root, or root's own path leads into `/proc`.
    Unrestricted,
    /// The path names an entry of an open directory. It must not be followed.
    Entry,
    /// The path names an open file.
    Open,
}

impl CheckedPath {
    /// Resolves `path`. A missing last component gives [`PathState::Entry`] for every `access`.
    pub(super) fn new(path: &Path, mut access: Access) -> io::Result<Self> {
        static HAS_PROC: LazyLock<bool> = LazyLock::new(|| Path::new(DESCRIPTORS_DIR).is_dir());
        let is_root = nix::unistd::geteuid().is_root();
        if !is_root || path.as_os_str().is_empty() || path.starts_with("/proc") {
            return Ok(Self::unrestricted(path.to_owned()));
        }
        if !*HAS_PROC {
            return Err(io::Error::other("/proc is not mounted"));
        }
        if let Access::Content { own, .. } = &mut access {
            *own |= data_dirs::is_state_file(path);
        }
        let is_own = matches!(access, Access::Metadata | Access::Content { own: true, .. });
        let data_depth = if is_own || current_ids().0 != 0 { 0 } else { data_dirs::depth(path) };
        PathWalk::start(path, data_depth.max(1))?.finish(access, data_depth)
    }

    /// Like [`Self::new`], but an `access` that follows the last component needs it to exist.
    pub(super) fn existing(path: &Path, access: Access) -> io::Result<Self> {
        let checked = Self::new(path, access)?;
        if access != Access::Entry && checked.state == PathState::Entry {
            return Err(Errno::ENOENT.into());
        }
        Ok(checked)
    }

    /// The user whose permissions the thread has because of this path.
    pub(super) fn assumed_user(&self) -> Option<u32> {
        self.user.as_ref().map(|_| current_ids().0)
    }

    fn unrestricted(path: PathBuf) -> Self {
        Self { path, state: PathState::Unrestricted, _descriptor: None, user: None }
    }

    /// Calls `operation` with a name for the result, which is valid only during the call.
    pub(super) fn apply<T>(&self, operation: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
        operation(&self.path)
    }
}

struct PathWalk {
    dir: File,
    /// The remaining components, last first.
    pending: Vec<OsString>,
    /// The user whose link was followed.
    link_author: Option<u32>,
    user: Option<AssumedUser>,
}

impl PathWalk {
    /// Starts a walk that visits at least the last `depth` components.
    fn start(path: &Path, depth: usize) -> io::Result<Self> {
        let walk = |dir, pending| Self { dir, pending, link_author: None, user: None };
        // Most paths contain no link, and one call then skips the other components.
        if let Some(parent) = path.file_name().and(path.ancestors().nth(depth)) {
            let how = OpenHow::new().flags(PIN | OFlag::O_DIRECTORY);
            let how = how.resolve(ResolveFlag::RESOLVE_NO_SYMLINKS);
            if let Ok(dir) = fcntl::openat2(AT_FDCWD, parent, how) {
                return Ok(walk(dir.into(), components(path).take(depth).collect()));
            }
        }
        let first = if path.is_absolute() { "/" } else { "." };
        Ok(walk(pin(AT_FDCWD, first.as_ref())?, components(path).collect()))
    }

    fn finish(mut self, access: Access, data_depth: usize) -> io::Result<CheckedPath> {
        let (mut links, mut is_in_data) = (0, false);
        // The directory of the last component, if another user could have moved a link there.
        let mut shared_dir = None;
        while let Some(name) = self.pending.pop() {
            let is_last = self.pending.is_empty();
            if is_last && access == Access::Entry {
                return Ok(self.entry(&name));
            }
            let file = match pin(&self.dir, &name) {
                Err(Errno::ENOENT) if is_last => return Ok(self.entry(&name)),
                file => file?,
            };
            let found = file.metadata()?;
            if is_in_procfs(&file, &found)? {
                // A process may read its own memory and descriptors under any user ID.
                if self.link_author.is_some() {
                    return Err(Errno::EACCES.into());
                }
                let mut path = std::fs::read_link(name_of(&file))?;
                path.extend(self.pending.iter().rev());
                return Ok(CheckedPath::unrestricted(path));
            }
            if is_last && shared_dir.is_none() {
                shared_dir = Some(self.dir.metadata()?).filter(is_shared);
            }
            is_in_data |= self.pending.len() < data_depth;
            if is_in_data && found.uid() == 0 && self.user.is_none() {
                self.assume_mover(&file, &found)?;
            }
            if found.is_symlink() {
                links += 1;
                let is_refused = is_last && matches!(access, Access::Content { follow: false, .. });
                if is_refused || links > LINKS_MAX {
                    return Err(Errno::ELOOP.into());
                }
                self.follow(&file, &found)?;
            } else if is_last {
                // Its owner could block us for as long as it likes.
                if found.file_type().is_fifo() && found.uid() != 0 && access != Access::Metadata {
                    return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
                }
                if let (Access::Content { own, .. }, Some(dir)) = (access, &shared_dir)
                    && let Some(uid) = required_user(dir, &found, own)
                {
                    self.assume(uid)?;
                }
                let (path, state) = (name_of(&file), PathState::Open);
                return Ok(CheckedPath { path, state, _descriptor: Some(file), user: self.user });
            } else {
                self.dir = file;
            }
        }
        Err(Errno::ENOENT.into())
    }

    /// Continues as the user who may have renamed a link or directory of root to this place. A
    /// mount point cannot be renamed, and an empty directory has nothing to protect.
    fn assume_mover(&mut self, file: &File, found: &Metadata) -> io::Result<()> {
        let mover = self.dir.metadata()?.uid();
        if mover != 0
            && (found.is_symlink()
                || found.is_dir() && has_content(file)? && mount_id(file)? == mount_id(&self.dir)?)
        {
            self.link_author.get_or_insert(mover);
            self.assume(mover)?;
        }
        Ok(())
    }

    fn follow(&mut self, link: &File, found: &Metadata) -> io::Result<()> {
        if let Some(author) = link_author(&self.dir.metadata()?, found) {
            // The second user would get the permissions of the first.
            if *self.link_author.get_or_insert(author) != author && self.user.is_some() {
                return Err(Errno::EACCES.into());
            }
            self.assume(author)?;
        }
        self.pending.extend(components(fcntl::readlinkat(link, "")?.as_ref()));
        Ok(())
    }

    fn assume(&mut self, uid: u32) -> io::Result<()> {
        if self.user.is_none() {
            self.user = AssumedUser::if_root(uid)?;
        }
        Ok(())
    }

    fn entry(self, name: &OsStr) -> CheckedPath {
        let (path, state) = (name_of(&self.dir).join(name), PathState::Entry);
        CheckedPath { path, state, _descriptor: Some(self.dir), user: self.user }
    }
}

/// Reads the target and the author from the same link, even if it is being replaced.
pub(super) fn read_link(dir: &Path, path: &Path) -> io::Result<(PathBuf, Option<u32>)> {
    let link = pin(AT_FDCWD, path.as_os_str())?;
    let found = link.metadata()?;
    if !found.is_symlink() {
        return Err(Errno::EINVAL.into());
    }
    Ok((fcntl::readlinkat(&link, "")?.into(), link_author(&dir.metadata()?, &found)))
}

/// The components of a path, last first. The root is `/`, for which `openat` ignores its directory.
fn components(path: &Path) -> impl Iterator<Item = OsString> {
    path.iter().rev().map(OsStr::to_owned)
}

/// Opens an entry without following or reading it.
fn pin(dir: impl AsFd, name: &OsStr) -> nix::Result<File> {
    // Only O_DIRECTORY triggers an automount.
    match fcntl::openat(&dir, name, PIN | OFlag::O_DIRECTORY, Mode::empty()) {
        Err(Errno::ENOTDIR) => fcntl::openat(&dir, name, PIN, Mode::empty()),
        opened => opened,
    }
    .map(File::from)
}

/// Whether a directory holds more than a new file system does.
pub(super) fn has_content(dir: &File) -> io::Result<bool> {
    let mut entries = name_of(dir).read_dir()?;
    Ok(!entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")))
}

/// Returns the ID of the mount that holds a file. Unlike the device, it differs for a bind mount.
pub fn mount_id(file: &File) -> io::Result<u64> {
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok());
    id.ok_or_else(|| io::ErrorKind::Unsupported.into())
}

/// Returns a path that leads to this file for as long as it is open.
pub fn name_of(file: &File) -> PathBuf {
    format!("{DESCRIPTORS_DIR}/{}", file.as_raw_fd()).into()
}

fn is_in_procfs(file: &File, found: &Metadata) -> io::Result<bool> {
    // A walk enters procfs at its root. Elsewhere `statfs` could cost a network round trip.
    const PROC_ROOT_INODE: u64 = 1;
    Ok(found.ino() == PROC_ROOT_INODE && fstatfs(file)?.filesystem_type() == PROC_SUPER_MAGIC)
}

/// Whether a user other than root may add entries to a directory. An ACL shows in the group's bits.
pub(super) fn is_shared(dir: &Metadata) -> bool {
    dir.uid() != 0 || dir.mode() & 0o022 != 0
}

/// Whether a user other than root may rename root's entries in a directory.
pub(super) fn may_be_rearranged(dir: &Metadata) -> bool {
    let others = if dir.gid() == 0 { 0o002 } else { 0o022 };
    dir.uid() != 0 || (dir.mode() & others != 0 && dir.mode() & libc::S_ISVTX == 0)
}

/// The user who may have put a link into `dir`, unless that is root.
fn link_author(dir: &Metadata, link: &Metadata) -> Option<u32> {
    match link.uid() {
        _ if !is_shared(dir) => None,
        0 => (link.nlink() > 1).then_some(NOBODY),
        uid => Some(uid),
    }
}

/// The user as whom a file in a shared directory must be opened, because that user may have renamed
/// or hard-linked it there without being allowed to open it.
fn required_user(dir: &Metadata, file: &Metadata, own: bool) -> Option<u32> {
    let (is_roots, is_linked) = (file.uid() == 0, file.nlink() > 1);
    match dir.uid() {
        _ if file.is_dir() => None,
        0 => (is_roots && is_linked && !own).then_some(NOBODY),
        // An owner can give itself any permission.
        uid if uid == file.uid() => None,
        uid => (is_linked || (is_roots && !own)).then_some(uid),
    }
}
