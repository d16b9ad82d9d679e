//! Probes what this machine allows a test to do.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// A privilege or kernel feature that not every machine offers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Capability {
    /// Running programs as other users, and changing the owner of files.
    Root,
    /// PID namespaces, directly or inside a user namespace. The guard fences with them.
    PidNamespaces,
    UserNamespaces,
    /// Mount namespaces and mounts, outside a user namespace.
    Mounts,
}

impl Capability {
    pub fn is_available(self) -> bool {
        static PROBED: [OnceLock<bool>; 4] = [const { OnceLock::new() }; 4];
        *PROBED[self as usize].get_or_init(|| match self {
            Self::Root => std::fs::metadata("/proc/self").expect("/proc/self").uid() == 0,
            Self::PidNamespaces => can_unshare(&["--pid"]) || Self::UserNamespaces.is_available(),
            Self::UserNamespaces => can_unshare(&["--user", "--map-root-user", "--pid"]),
            Self::Mounts => can_unshare(&["--mount"]),
        })
    }

    /// Skips the running test unless the machine has this capability. Fixtures call it, so that a
    /// test need not know what they require.
    #[track_caller]
    pub fn require(self) {
        if !self.is_available() {
            crate::skip::exit(match self {
                Self::Root => "needs root",
                Self::PidNamespaces => "cannot create PID namespaces",
                Self::UserNamespaces => "cannot create user namespaces",
                Self::Mounts => "cannot create mount namespaces",
            });
        }
    }
}

fn can_unshare(options: &[&str]) -> bool {
    let output = Command::new("unshare").args(options).args(["--fork", "true"]).output();
    output.is_ok_and(|output| output.status.success())
}

/// Returns the directory of the PostgreSQL programs under test: `PGBIN`, or else
/// [`installed_bin_dir`].
pub fn postgres_bin_dir() -> PathBuf {
    let dir = std::env::var_os("PGBIN").map(PathBuf::from).or_else(installed_bin_dir);
    dir.expect("PostgreSQL is installed, or PGBIN is set")
}

/// Returns the path of a program in [`postgres_bin_dir`].
pub fn postgres_program(name: &str) -> PathBuf {
    postgres_bin_dir().join(name)
}

/// Returns the directory of the server that `hanode` chooses: the newest one in the layout of
/// Debian, PGDG's RPMs or SUSE, or else the one in `PATH`.
pub fn installed_bin_dir() -> Option<PathBuf> {
    let layouts = ["/usr/lib/postgresql/", "/usr/pgsql-", "/usr/lib/postgresql"];
    let versioned = (10..40).rev().flat_map(|major| layouts.map(|at| format!("{at}{major}/bin")));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut dirs = versioned.map(PathBuf::from).chain(std::env::split_paths(&path));
    let server = dirs.find_map(|dir| dir.join("postgres").canonicalize().ok())?;
    server.parent().map(Path::to_owned)
}
