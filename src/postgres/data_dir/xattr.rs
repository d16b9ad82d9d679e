//! Extended attributes (xattr(7)), and the one that marks a data directory as incomplete.
//!
//! The attribute moves with the volume. A marker file next to a mount point would stay on the old
//! host, and `pg_rewind` removes any file inside the directory that its source lacks. Not every
//! file system supports extended attributes, so this is the second of two markers.

use std::ffi::{CStr, CString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use quorate_host::fs;

const ATTRIBUTE_NAME: &CStr = c"user.quorate.incomplete";
/// Maximum length in bytes of the reason stored in the attribute that marks a data directory as
/// incomplete. Longer text is truncated.
const BYTES_MAX: usize = 200;

/// Makes a system call on `dir`, and returns its result unless that is negative.
fn call(dir: &Path, system_call: impl FnOnce(&CStr) -> isize) -> io::Result<usize> {
    fs::with_resolved(dir, |dir| {
        let path = CString::new(dir.as_os_str().as_bytes())?;
        usize::try_from(system_call(&path)).map_err(|_| io::Error::last_os_error())
    })
}

/// Marks a data directory as incomplete by storing `reason` in an extended attribute.
///
/// # Errors
/// The directory is missing or belongs to another user, or its file system has no extended
/// attributes.
pub fn set(dir: &Path, reason: &str) -> io::Result<()> {
    write(dir, ATTRIBUTE_NAME, &reason.as_bytes()[..reason.len().min(BYTES_MAX)])
}

pub(super) fn write(dir: &Path, name: &CStr, value: &[u8]) -> io::Result<()> {
    let len = value.len();
    // SAFETY: both strings are NUL-terminated, and `value` has `len` bytes.
    let written = call(dir, |path| unsafe {
        libc::setxattr(path.as_ptr(), name.as_ptr(), value.as_ptr().cast(), len, 0) as isize
    });
    written.map(drop)
}

/// Returns why a data directory is marked as incomplete, or `None` if it is not marked, the
/// directory is missing, or extended attributes are unsupported.
///
/// # Errors
/// The attribute cannot be read.
pub fn get(dir: &Path) -> io::Result<Option<String>> {
    match read(dir, ATTRIBUTE_NAME, BYTES_MAX) {
        Ok(value) => Ok(Some(String::from_utf8_lossy(&value).into_owned())),
        Err(error) => ignore_absent(error).map(|()| None),
    }
}

pub(super) fn read(dir: &Path, name: &CStr, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut value = vec![0_u8; bytes_max];
    // SAFETY: both strings are NUL-terminated, and the buffer has the given length.
    let len = call(dir, |path| unsafe {
        libc::getxattr(path.as_ptr(), name.as_ptr(), value.as_mut_ptr().cast(), value.len())
    });
    value.truncate(len?);
    Ok(value)
}

/// Removes the extended attribute that marks a data directory as incomplete, if it is set.
///
/// # Errors
/// The attribute cannot be removed.
pub fn clear(dir: &Path) -> io::Result<()> {
    // SAFETY: both strings are NUL-terminated.
    let removed = call(dir, |path| unsafe {
        libc::removexattr(path.as_ptr(), ATTRIBUTE_NAME.as_ptr()) as isize
    });
    removed.map(drop).or_else(ignore_absent)
}

/// Ignores errors that mean a missing attribute, a missing directory, or no support for extended
/// attributes.
fn ignore_absent(error: io::Error) -> io::Result<()> {
    let absent = [libc::ENODATA, libc::ENOENT, libc::ENOTDIR, libc::ENOTSUP, libc::ENOSYS];
    match error.raw_os_error() {
        Some(code) if absent.contains(&code) => Ok(()),
        _ => Err(error),
    }
}
