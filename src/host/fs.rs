//! File access that never lends root's permissions to another user. It replaces [`std::fs`].
//!
//! PostgreSQL's OS user can replace anything in its directories at any time. Callers need not know
//! which paths those are, because every operation resolves its path by the same rules:
//!
//! - After a symbolic link that another user made, the operation continues as that user.
//! - In another user's directory, a file of root or a hard link is opened as that user.
//! - In a [data directory](declare_data_dir), so are links and directories of root, and a tree is
//!   deleted as that user.
//! - Another user's FIFO is never opened.
//!
//! A path that comes from *data* of that user looks like any other: the result of [`read_link`] or
//! [`canonicalize`], or a path in a configuration file. Use it under an [`AssumedUser`].

mod checked_path;
mod credentials;
mod data_dirs;
mod exposed;
pub mod nonblocking;
mod open;

use std::ffi::OsString;
pub use std::fs::{File, FileType, Metadata, Permissions, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::fcntl::AT_FDCWD;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, UnixAddr};

use self::checked_path::{Access, CheckedPath, PathState, has_content, may_be_rearranged};
pub use self::checked_path::{mount_id, name_of};
pub use self::credentials::AssumedUser;
pub use self::data_dirs::{declare_data_dir, declare_state_dir};
pub use self::exposed::{PrivateDir, canonicalize_for_writing, is_exposed};
pub use self::open::OpenOptions;

const CONTENT: Access = Access::Content { follow: true, own: false };

fn with<T>(
    path: impl AsRef<Path>,
    access: Access,
    operation: impl FnOnce(&Path) -> io::Result<T>,
) -> io::Result<T> {
    CheckedPath::existing(path.as_ref(), access)?.apply(operation)
}

fn with_entries(
    from: impl AsRef<Path>,
    to: impl AsRef<Path>,
    operation: impl FnOnce(&Path, &Path) -> io::Result<()>,
) -> io::Result<()> {
    with(from, Access::Entry, |from| with(to, Access::Entry, |to| operation(from, to)))
}

/// Makes a system call that this module lacks on an existing file. `operation` gets a name for the
/// file that is valid only during the call.
pub fn with_resolved<T>(
    path: impl AsRef<Path>,
    operation: impl FnOnce(&Path) -> io::Result<T>,
) -> io::Result<T> {
    with(path, CONTENT, operation)
}

/// Connects to a Unix socket without waiting for its server. The server sees root as its peer, so
/// another user's link must lead to a socket of that user.
pub fn connect(path: &Path, kind: SockType) -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let fd = socket::socket(AddressFamily::Unix, kind, flags, None)?;
    let checked = CheckedPath::existing(path, Access::Content { follow: true, own: true })?;
    checked.apply(|path| match checked.assumed_user() {
        Some(uid) if uid != path.metadata()?.uid() => Err(io::ErrorKind::PermissionDenied.into()),
        _ => Ok(socket::connect(fd.as_raw_fd(), &UnixAddr::new(path)?)?),
    })?;
    Ok(fd)
}

/// Like [`connect`], for a stream on the current Tokio runtime.
pub fn connect_stream(path: &Path) -> io::Result<tokio::net::UnixStream> {
    tokio::net::UnixStream::from_std(connect(path, SockType::Stream)?.into())
}

/// Like [`File::open`].
pub fn open(path: impl AsRef<Path>) -> io::Result<File> {
    OpenOptions::new().read(true).open(path)
}

/// Like [`open()`], with [`OpenOptions::own_file`].
pub fn open_own(path: impl AsRef<Path>) -> io::Result<File> {
    OpenOptions::new().own_file().read(true).open(path)
}

/// Like [`File::create`].
pub fn create(path: impl AsRef<Path>) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(true).open(path)
}

/// Like [`File::create_new`].
pub fn create_new(path: impl AsRef<Path>) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create_new(true).open(path)
}

pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_all(open(path)?)
}

/// Like [`read`], with [`OpenOptions::own_file`].
pub fn read_own(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_all(open_own(path)?)
}

fn read_all(mut file: File) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    file.read_to_end(&mut content)?;
    Ok(content)
}

pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    io::read_to_string(open(path)?)
}

/// Like [`read_to_string`], with [`OpenOptions::own_file`].
pub fn read_own_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    io::read_to_string(open_own(path)?)
}

pub fn write(path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> io::Result<()> {
    create(path)?.write_all(content.as_ref())
}

/// Copies a regular file and its permissions, except the set-ID bits.
pub fn copy(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<u64> {
    let mut source = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(from)?;
    let found = source.metadata()?;
    if !found.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    let mode = found.mode() & 0o777;
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).custom_flags(libc::O_NOFOLLOW);
    let mut target = options.mode(mode).open(to)?;
    target.set_permissions(Permissions::from_mode(mode))?;
    io::copy(&mut source, &mut target)
}

pub fn metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    with(path, Access::Metadata, Path::metadata)
}

pub fn symlink_metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    with(path, Access::Entry, Path::symlink_metadata)
}

pub fn exists(path: impl AsRef<Path>) -> io::Result<bool> {
    match metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => found.map(|_| true),
    }
}

pub fn canonicalize(path: impl AsRef<Path>) -> io::Result<PathBuf> {
    with(path, Access::Metadata, Path::canonicalize)
}

pub fn read_link(path: impl AsRef<Path>) -> io::Result<PathBuf> {
    with(path, Access::Entry, Path::read_link)
}

/// Returns the target of a symbolic link, and the user who chose it, unless that is root.
pub fn read_link_with_author(path: impl AsRef<Path>) -> io::Result<(PathBuf, Option<u32>)> {
    let checked = CheckedPath::new(path.as_ref(), Access::Entry)?;
    checked.apply(|path| match path.parent().filter(|_| checked.state == PathState::Entry) {
        Some(dir) => checked_path::read_link(dir, path),
        None => Ok((path.read_link()?, None)),
    })
}

/// Creates a symbolic link. In another user's directory it belongs to that user, who can move it.
pub fn symlink(target: impl AsRef<Path>, link: impl AsRef<Path>) -> io::Result<()> {
    let checked = CheckedPath::new(link.as_ref(), Access::Entry)?;
    checked.apply(|link| {
        let dir = link.parent().filter(|_| checked.state == PathState::Entry);
        let owner = dir.map(Path::metadata).transpose()?.map(|dir| dir.uid());
        let _user = owner.filter(|uid| *uid != 0).map(AssumedUser::if_root).transpose()?;
        std::os::unix::fs::symlink(target, link)
    })
}

pub fn hard_link(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    with_entries(from, to, |from, to| std::fs::hard_link(from, to))
}

pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    with_entries(from, to, |from, to| std::fs::rename(from, to))
}

/// Renames with the flags of `renameat2(2)`.
pub fn rename_with(
    from: impl AsRef<Path>,
    to: impl AsRef<Path>,
    flags: nix::fcntl::RenameFlags,
) -> io::Result<()> {
    with_entries(from, to, |from, to| {
        Ok(nix::fcntl::renameat2(AT_FDCWD, from, AT_FDCWD, to, flags)?)
    })
}

pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    with(path, Access::Entry, |path| std::fs::remove_file(path))
}

pub fn remove_dir(path: impl AsRef<Path>) -> io::Result<()> {
    with(path, Access::Entry, |path| std::fs::remove_dir(path))
}

pub fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    if nix::unistd::geteuid().is_root() && data_dirs::depth(path) > 0 {
        return with(path, Access::Entry, |entry| data_dirs::remove_tree(path, entry));
    }
    // The standard library descends by descriptors, and follows no link.
    with(path, Access::Entry, |path| std::fs::remove_dir_all(path))
}

pub fn set_permissions(path: impl AsRef<Path>, permissions: Permissions) -> io::Result<()> {
    let access = Access::Content { follow: true, own: true };
    with(path, access, |path| std::fs::set_permissions(path, permissions))
}

/// Gives away a file that the caller has just created. Refuses a symbolic link.
pub fn chown(path: impl AsRef<Path>, uid: u32, gid: u32) -> io::Result<()> {
    let access = Access::Content { follow: false, own: true };
    with(path, access, |path| std::os::unix::fs::chown(path, Some(uid), Some(gid)))
}

/// Sets the mode of a directory, and its user and group if given. Refuses a symbolic link, and to
/// disclose the content of a directory of root that another user may have renamed to `path`.
pub fn set_dir_access(path: &Path, mode: u32, owner: Option<(u32, u32)>) -> io::Result<()> {
    use std::os::unix::fs::OpenOptionsExt as _;
    with(path, Access::Entry, |path| {
        let flags = libc::O_DIRECTORY | libc::O_NOFOLLOW;
        let dir = File::options().read(true).custom_flags(flags).open(path)?;
        let found = dir.metadata()?;
        let discloses = owner.is_some_and(|(uid, _)| uid != 0) || mode & !found.mode() & 0o066 != 0;
        if found.uid() == 0
            && discloses
            && may_be_rearranged(&path.with_file_name(".").metadata()?)
            && has_content(&dir)?
        {
            let reason = "the directory belongs to root and is not empty";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        }
        if let Some((uid, gid)) = owner {
            std::os::unix::fs::fchown(&dir, Some(uid), Some(gid))?;
        }
        dir.set_permissions(Permissions::from_mode(mode))
    })
}

pub fn create_dir(path: impl AsRef<Path>) -> io::Result<()> {
    DirBuilder::new().create(path)
}

pub fn create_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    DirBuilder::new().recursive(true).create(path)
}

/// Like [`std::fs::DirBuilder`] with its Unix extensions.
#[derive(Debug, Default)]
pub struct DirBuilder {
    mode: Option<u32>,
    recursive: bool,
}

impl DirBuilder {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn mode(&mut self, mode: u32) -> &mut Self {
        self.mode = Some(mode);
        self
    }

    pub fn recursive(&mut self, recursive: bool) -> &mut Self {
        self.recursive = recursive;
        self
    }

    pub fn create(&self, path: impl AsRef<Path>) -> io::Result<()> {
        let (path, mode) = (path.as_ref(), self.mode.unwrap_or(0o777));
        let mkdir = || match with(path, Access::Entry, |at| {
            std::fs::DirBuilder::new().mode(mode).create(at)
        }) {
            Err(_) if self.recursive && metadata(path).is_ok_and(|dir| dir.is_dir()) => Ok(()),
            created => created,
        };
        match mkdir() {
            Err(error) if self.recursive && error.kind() == io::ErrorKind::NotFound => {
                path.parent().map_or(Ok(()), |parent| self.create(parent).and_then(|()| mkdir()))
            }
            created => created,
        }
    }
}

pub fn read_dir(path: impl AsRef<Path>) -> io::Result<ReadDir> {
    Ok(ReadDir { entries: with(&path, CONTENT, Path::read_dir)?, dir: path.as_ref().into() })
}

/// Like [`std::fs::ReadDir`].
#[derive(Debug)]
pub struct ReadDir {
    entries: std::fs::ReadDir,
    dir: Arc<Path>,
}

impl Iterator for ReadDir {
    type Item = io::Result<DirEntry>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.entries.next()?.map(|entry| DirEntry { entry, dir: self.dir.clone() }))
    }
}

/// Like [`std::fs::DirEntry`]. Its metadata comes from the open directory, and follows no link.
#[derive(Debug)]
pub struct DirEntry {
    entry: std::fs::DirEntry,
    dir: Arc<Path>,
}

impl DirEntry {
    pub fn path(&self) -> PathBuf {
        self.dir.join(self.file_name())
    }

    pub fn file_name(&self) -> OsString {
        self.entry.file_name()
    }

    pub fn file_type(&self) -> io::Result<FileType> {
        self.entry.file_type()
    }

    pub fn metadata(&self) -> io::Result<Metadata> {
        self.entry.metadata()
    }
}
