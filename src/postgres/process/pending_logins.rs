//! Finds the connections that have not finished logging in.
//!
//! Their processes have the settings and `pg_hba.conf` rules from the time of their fork, but SQL
//! does not list them yet. All functions here can block.

use std::collections::BTreeSet;
use std::io;

use quorate_host::fs;

use super::{proc_stats, signals, titles};

/// The logins to look for. One whose client has sent no startup packet yet is in both scopes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoginScope {
    All,
    Replication,
}

/// Children of the postmaster that may be logging in.
#[derive(Debug)]
pub struct PendingLogins {
    postmaster: i32,
    scope: LoginScope,
    pids: Vec<i32>,
}

impl PendingLogins {
    /// Begins with all current children. The kernel's own list of children is optional, and can skip
    /// one while another exits.
    pub fn list(postmaster: i32, scope: LoginScope) -> io::Result<Self> {
        let mut pids = Vec::new();
        for entry in fs::read_dir("/proc")? {
            let pid = entry?.file_name().to_str().and_then(|name| name.parse::<i32>().ok());
            // An unreadable process may only be exiting, so the next update decides.
            pids.extend(
                pid.filter(|pid| !matches!(inner_pid_of_child(postmaster, *pid), Ok(None))),
            );
        }
        Ok(Self { postmaster, scope, pids })
    }

    /// Keeps the running logins that are not among `sessions`, the PIDs that SQL lists.
    pub fn update(&mut self, sessions: &BTreeSet<i32>) -> io::Result<()> {
        for pid in std::mem::take(&mut self.pids) {
            let inner = inner_pid_of_child(self.postmaster, pid)?;
            if inner.is_some_and(|inner| !sessions.contains(&inner))
                && may_be_login(&titles::read(pid), self.scope)
            {
                self.pids.push(pid);
            }
        }
        Ok(())
    }

    /// Sends SIGTERM to the logins that [`Self::update`] has just kept.
    pub fn terminate(&self) -> io::Result<()> {
        self.pids.iter().try_for_each(|pid| signals::terminate(*pid).map(drop))
    }

    pub fn is_empty(&self) -> bool {
        self.pids.is_empty()
    }
}

/// Returns the PID by which PostgreSQL knows a process, if that is a running child of `postmaster`.
fn inner_pid_of_child(postmaster: i32, pid: i32) -> io::Result<Option<i32>> {
    let status = match proc_stats::read(pid, "status") {
        // It belongs to another user, or has a name that no PostgreSQL process has.
        Err(e)
            if matches!(e.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData) =>
        {
            None
        }
        status => status?,
    };
    let status = status.unwrap_or_default();
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
    let number = |name: &str| field(name)?.split_ascii_whitespace().last()?.parse::<i32>().ok();
    let is_zombie = field("State:").is_some_and(|state| state.trim_start().starts_with('Z'));
    let is_child = number("PPid:") == Some(postmaster) && !is_zombie;
    Ok(is_child.then(|| number("NSpid:").unwrap_or(pid)))
}

/// SQL does not list the logger or a background worker without a database either, but only a
/// connection has a client's address in its title.
fn may_be_login(title: &str, scope: LoginScope) -> bool {
    let Some(kind) = titles::process_type(title) else { return true };
    let is_address = |word: &str| {
        let port = word.strip_suffix(')').and_then(|word| word.rsplit_once('('));
        word == "[local]"
            || port.is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
    };
    title.split([' ', '\0']).any(is_address) && (scope == LoginScope::All || kind == "walsender")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn titles_identify_logins() {
        for (title, expected) in [
            ("/usr/bin/postgres\0-D\0/data\0", [true, true]),
            ("postgres: main: walsender repl 10.0.0.2(40312) authentication\0", [true, true]),
            ("postgres: main: app shop ::1(40312) authentication\0", [true, false]),
            ("postgres: logger shop [local]\0\0", [true, false]),
            ("postgres: main: logger \0", [false, false]),
            ("postgres: main: autoprewarm leader \0", [false, false]),
        ] {
            let scopes = [LoginScope::All, LoginScope::Replication];
            assert_eq!(scopes.map(|scope| may_be_login(title, scope)), expected, "{title}");
        }
    }
}
