//! Fencing of PostgreSQL through a delegated cgroup v2, for hosts that do not permit PID
//! namespaces.
//!
//! When the kernel timer kills the guard, PostgreSQL's supervisor, a process must write to
//! `cgroup.kill`. This is the *watcher*, a forked process that keeps the file open and waits for
//! the guard to die. It is weaker than a PID namespace, where the kernel does the killing: a
//! stopped watcher does nothing.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::init;
use crate::sys::{self, Forked};

/// A cgroup v2 directory that holds one process tree.
pub struct Cgroup {
    dir: PathBuf,
    kill: File,
    events: File,
}

impl Cgroup {
    /// Opens the cgroup v2 directory `dir`. Requires `cgroup.kill`, available since Linux 5.14.
    pub fn open(dir: &Path) -> io::Result<Cgroup> {
        let kill = File::options().write(true).open(dir.join("cgroup.kill"))?;
        let events = File::open(dir.join("cgroup.events"))?;
        Ok(Cgroup { dir: dir.to_owned(), kill, events })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the `cgroup.events` descriptor. See [`is_populated`].
    pub fn events(&self) -> BorrowedFd<'_> {
        self.events.as_fd()
    }

    /// Checks whether the cgroup or a descendant still contains a process.
    pub fn is_populated(&self) -> io::Result<bool> {
        is_populated(&self.events)
    }

    /// Moves process `pid` into the cgroup. Its future children inherit the cgroup.
    pub fn add_process(&self, pid: i32) -> io::Result<()> {
        let mut procs = File::options().write(true).open(self.dir.join("cgroup.procs"))?;
        procs.write_all(pid.to_string().as_bytes())
    }

    /// Kills every process in the cgroup, including those being forked concurrently.
    pub fn kill(&self) -> io::Result<()> {
        (&self.kill).write_all(b"1")
    }

    pub fn spawn_watcher(&self) -> io::Result<CgroupWatcher> {
        let guard = sys::pidfd_open(i32::try_from(std::process::id()).map_err(io::Error::other)?)?;
        // SAFETY: the guard has one thread.
        match unsafe { sys::fork_with(0) }? {
            Forked::Child => self.run_watcher(&guard),
            Forked::Parent(pid, pidfd) => Ok(CgroupWatcher { pid, pidfd }),
        }
    }

    fn run_watcher(&self, guard: &OwnedFd) -> ! {
        init::set_name(c"quorate-watch");
        // Close the descriptors inherited from the guard, because its clients wait for their
        // connections to close.
        let keep = [guard.as_raw_fd(), self.kill.as_raw_fd()];
        let (low, high) = (keep[0].min(keep[1]), keep[0].max(keep[1]));
        let close = |first: i32, last: i32| {
            if first <= last {
                // SAFETY: takes only integers, and the closed descriptors are not used below.
                unsafe { sys::close_range(first, last) };
            }
        };
        // SAFETY: only creates a new session.
        unsafe { libc::setsid() };
        close(3, low - 1);
        close(low + 1, high - 1);
        close(high + 1, i32::MAX);
        let no_deadline = quorate_types::BootTime::from_nanos(u64::MAX);
        while !sys::wait_readable(guard.as_fd(), no_deadline) {}
        init::exit(i32::from(self.kill().is_err()))
    }
}

/// Checks an open `cgroup.events` file for remaining processes.
pub fn is_populated(events: &File) -> io::Result<bool> {
    let mut buf = [0u8; 256];
    // A removed cgroup is empty, because the kernel only removes empty ones.
    let n = match events.read_at(&mut buf, 0) {
        Err(e) if e.raw_os_error() == Some(libc::ENODEV) => return Ok(false),
        n => n?,
    };
    let text = std::str::from_utf8(buf.get(..n).unwrap_or_default()).map_err(io::Error::other)?;
    match text.lines().find_map(|line| line.strip_prefix("populated ")) {
        Some("0") => Ok(false),
        Some("1") => Ok(true),
        _ => Err(io::Error::other("cgroup.events has no valid \"populated\" field")),
    }
}

/// The process that kills PostgreSQL through `cgroup.kill` when the guard, its supervisor process,
/// dies. The watcher is killed on drop.
pub struct CgroupWatcher {
    pid: i32,
    pidfd: OwnedFd,
}

impl CgroupWatcher {
    /// Returns a pidfd that becomes readable when the cgroup watcher process exits.
    pub fn pidfd(&self) -> BorrowedFd<'_> {
        self.pidfd.as_fd()
    }
}

impl Drop for CgroupWatcher {
    fn drop(&mut self) {
        let _ = sys::pidfd_send_signal(self.pidfd.as_fd(), libc::SIGKILL);
        sys::wait_child(self.pid, true);
    }
}
