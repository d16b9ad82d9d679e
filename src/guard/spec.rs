//! Parameters with which the guard is asked to start PostgreSQL.

use std::ffi::CString;
use std::io;
use std::path::PathBuf;

use crate::status::FencingKind;

/// The user and groups that a process runs as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials {
    pub uid: u32,
    /// Primary group id.
    pub gid: u32,
    /// All supplementary groups, see `setgroups(2)`.
    pub groups: Vec<u32>,
}

impl Credentials {
    /// Looks up `user` in the system's user and group databases. This may block on files or a
    /// directory service, so the guard never calls it.
    pub fn for_user(user: &str) -> io::Result<Credentials> {
        let unknown =
            || io::Error::new(io::ErrorKind::NotFound, format!("OS user {user} does not exist"));
        let entry = nix::unistd::User::from_name(user)?.ok_or_else(unknown)?;
        let name = CString::new(user)?;
        let groups = nix::unistd::getgrouplist(&name, entry.gid)?;
        Ok(Credentials {
            uid: entry.uid.as_raw(),
            gid: entry.gid.as_raw(),
            groups: groups.into_iter().map(|g| g.as_raw()).collect(),
        })
    }
}

/// The program that the guard starts (the postmaster), and its execution environment. The program
/// inherits nothing from the guard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartSpec {
    /// Absolute path of the program that the guard starts.
    pub program: PathBuf,
    /// Arguments, starting with the program name. PostgreSQL locates its installation from that
    /// name, so it must be the absolute path.
    pub argv: Vec<String>,
    /// All environment variables of the started program.
    pub env: Vec<(String, String)>,
    /// User and groups that the started program runs as. `None` keeps the guard's.
    pub credentials: Option<Credentials>,
    /// Working directory of the started program, opened after switching to its user and groups.
    pub working_dir: PathBuf,
    /// File to which standard output and error are appended. It is created with mode 0600 as the
    /// new user.
    pub log_file: PathBuf,
    /// File mode creation mask, such as `0o077`.
    pub umask: u32,
    /// Accept [`FencingKind::BestEffort`] if no stronger method works.
    pub best_effort: bool,
    /// Use only this fencing method. `BestEffort` also requires `best_effort`.
    pub only: Option<FencingKind>,
}
