//! A private directory for the Unix socket of a temporary server.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use quorate_host::fs;

use crate::files;

/// A socket's path has at most 107 bytes, and its name is `.s.PGSQL.` and a port number.
const PATH_BYTES_MAX: usize = 107 - "/.s.PGSQL.65535".len();

/// A new directory with mode 0700, which is removed when this value is dropped.
#[derive(Debug)]
pub struct SocketDir(PathBuf);

impl SocketDir {
    /// Creates the directory in `preferred`, or in `/tmp` if that path is too long or would need
    /// quoting. Call it as the PostgreSQL OS user.
    pub fn create(preferred: &Path) -> Result<Self, files::Error> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let mut path = preferred.join(format!("socket-{count}"));
        let bytes = path.as_os_str().as_encoded_bytes();
        let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-".contains(byte);
        if bytes.len() > PATH_BYTES_MAX || !bytes.iter().all(is_plain) {
            let nanos = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
            path = format!("/tmp/quorate-upgrade-{}-{count}-{nanos:x}", std::process::id()).into();
        }
        // This fails if another user has created the path.
        match fs::DirBuilder::new().mode(0o700).create(&path) {
            Ok(()) => Ok(Self(path)),
            Err(e) => Err(files::Error::new("create", &path, e)),
        }
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for SocketDir {
    fn drop(&mut self) {
        // It holds at most a socket and its lock file.
        let _ = fs::remove_dir_all(&self.0);
    }
}
