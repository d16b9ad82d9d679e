//! Opens files through a [`CheckedPath`].

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use super::checked_path::{Access, CheckedPath, PathState};

/// Like [`std::fs::OpenOptions`] with its Unix extensions.
#[derive(Debug, Clone)]
pub struct OpenOptions {
    inner: std::fs::OpenOptions,
    flags: i32,
    create: bool,
    create_new: bool,
    own: bool,
}

impl Default for OpenOptions {
    fn default() -> Self {
        Self::new()
    }
}

impl OpenOptions {
    pub fn new() -> Self {
        Self { inner: File::options(), flags: 0, create: false, create_new: false, own: false }
    }

    pub fn read(&mut self, read: bool) -> &mut Self {
        self.inner.read(read);
        self
    }

    pub fn write(&mut self, write: bool) -> &mut Self {
        self.inner.write(write);
        self
    }

    pub fn append(&mut self, append: bool) -> &mut Self {
        self.inner.append(append);
        self
    }

    pub fn truncate(&mut self, truncate: bool) -> &mut Self {
        self.inner.truncate(truncate);
        self
    }

    pub fn create(&mut self, create: bool) -> &mut Self {
        self.inner.create(create);
        self.create = create;
        self
    }

    pub fn create_new(&mut self, create_new: bool) -> &mut Self {
        self.inner.create_new(create_new);
        self.create_new = create_new;
        self
    }

    pub fn mode(&mut self, mode: u32) -> &mut Self {
        self.inner.mode(mode);
        self
    }

    pub fn custom_flags(&mut self, flags: i32) -> &mut Self {
        self.flags = flags;
        self
    }

    /// Accepts a file of root in another user's directory, such as a key that the operator keeps in
    /// a home directory. Links are treated as always. The directory's owner can swap such files, so
    /// the content must not be passed on to that user.
    pub fn own_file(&mut self) -> &mut Self {
        self.own = true;
        self
    }

    pub fn open(&self, path: impl AsRef<Path>) -> io::Result<File> {
        match self.try_open(path.as_ref()) {
            // Another process created the file after we found it missing.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && !self.create_new => {
                self.try_open(path.as_ref())
            }
            opened => opened,
        }
    }

    fn try_open(&self, path: &Path) -> io::Result<File> {
        let access = match self.create_new {
            true => Access::Entry,
            false => Access::Content { follow: self.flags & libc::O_NOFOLLOW == 0, own: self.own },
        };
        let checked = CheckedPath::new(path, access)?;
        let mut options = self.inner.clone();
        options.custom_flags(match checked.state {
            PathState::Unrestricted => self.flags,
            // The name of a descriptor is itself a link.
            PathState::Open => self.flags & !libc::O_NOFOLLOW,
            PathState::Entry if self.create || self.create_new => self.flags | libc::O_EXCL,
            PathState::Entry => return Err(io::Error::from_raw_os_error(libc::ENOENT)),
        });
        checked.apply(|path| options.open(path))
    }
}
