//! Marks a data directory as incomplete with an extended attribute (xattr(7)).
//!
//! The attribute moves with the volume. A marker file next to a mount point would stay on the old
//! host, and `pg_rewind` removes any file inside the directory that its source lacks. Not every
//! file system supports extended attributes, so this is the second of two markers.

use std::ffi::{CStr, CString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

const ATTRIBUTE_NAME: &CStr = c"user.quorate.incomplete";
/// Maximum length in bytes of the reason stored in the attribute that marks a data directory as
/// incomplete. Longer text is truncated.
const BYTES_MAX: usize = 200;

fn c_path(dir: &Path) -> io::Result<CString> {
    CString::new(dir.as_os_str().as_bytes()).map_err(io::Error::other)
}

/// Marks a data directory as incomplete by storing `reason` in an extended attribute.
///
/// # Errors
/// The directory is missing or belongs to another user, or its file system has no extended
/// attributes.
pub fn set(dir: &Path, reason: &str) -> io::Result<()> {
    let (path, value) = (c_path(dir)?, reason.as_bytes());
    let len = value.len().min(BYTES_MAX);
    // SAFETY: both strings are NUL-terminated, and `value` has at least `len` bytes.
    let rc = unsafe {
        libc::setxattr(path.as_ptr(), ATTRIBUTE_NAME.as_ptr(), value.as_ptr().cast(), len, 0)
    };
    if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns why a data directory is marked as incomplete, or `None` if it is not marked, the
/// directory is missing, or extended attributes are unsupported.
///
/// # Errors
/// The attribute cannot be read.
pub fn get(dir: &Path) -> io::Result<Option<String>> {
    let (path, mut value) = (c_path(dir)?, [0_u8; BYTES_MAX]);
    // SAFETY: both strings are NUL-terminated, and the buffer has the given length.
    let len = unsafe {
        libc::getxattr(
            path.as_ptr(),
            ATTRIBUTE_NAME.as_ptr(),
            value.as_mut_ptr().cast(),
            value.len(),
        )
    };
    match usize::try_from(len) {
        Ok(len) => {
            let text = String::from_utf8_lossy(value.get(..len).unwrap_or_default());
            Ok(Some(text.into_owned()))
        }
        Err(_) => ignore_absent(io::Error::last_os_error()).map(|()| None),
    }
}

/// Removes the extended attribute that marks a data directory as incomplete, if it is set.
///
/// # Errors
/// The attribute cannot be removed.
pub fn clear(dir: &Path) -> io::Result<()> {
    let path = c_path(dir)?;
    // SAFETY: both strings are NUL-terminated.
    let rc = unsafe { libc::removexattr(path.as_ptr(), ATTRIBUTE_NAME.as_ptr()) };
    if rc == 0 { Ok(()) } else { ignore_absent(io::Error::last_os_error()) }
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
