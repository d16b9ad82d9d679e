//! Member options that let the distribution's tools and habits find PostgreSQL on its host.

use std::path::{Path, PathBuf};

use crate::parse::section::{Section, resolve};

/// How local users reach a member's PostgreSQL and its server log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalAccess {
    /// Directories with a further Unix socket, which may be shared with other servers.
    pub extra_socket_dirs: Vec<PathBuf>,
    /// Whether PostgreSQL's OS user logs in as the superuser without a password.
    pub superuser_peer_auth: bool,
    /// Directories with symbolic links to the server log.
    pub log_link_dirs: Vec<PathBuf>,
}

impl LocalAccess {
    /// File in the member's run directory with the superuser's password, for PostgreSQL's OS user.
    pub const PASSFILE: &str = "superuser.pgpass";
    /// File in the member's run directory with the `host:port` of every member, one per line.
    pub const MEMBERS_FILE: &str = "members";
}

pub(crate) fn read(s: &mut Section, base: &Path) -> LocalAccess {
    LocalAccess {
        extra_socket_dirs: read_dirs(s, "extra_socket_dirs", "[\"/run/postgresql\"]", base),
        superuser_peer_auth: s.flag("superuser_peer_auth", false),
        log_link_dirs: read_dirs(s, "log_link_dirs", "[\"/var/log/postgresql\"]", base),
    }
}

fn read_dirs(s: &mut Section, key: &'static str, example: &str, base: &Path) -> Vec<PathBuf> {
    let mut dirs = Vec::new();
    for text in s.texts(key, example) {
        let dir = resolve(base, &text);
        // `unix_socket_directories` is a comma-separated list.
        let is_special = |c: char| c.is_control() || matches!(c, ',' | '"');
        if text.is_empty() || text.trim() != text || text.contains(is_special) {
            let hint = format!("list each directory separately, such as {key} = {example}");
            s.refuse(key, format!("{text:?}"), "is not a plain directory name", hint);
        } else if dirs.contains(&dir) {
            s.refuse(key, format!("{text:?}"), "is listed twice", "remove the duplicate");
        } else {
            dirs.push(dir);
        }
    }
    dirs
}
