//! Wrappers for system calls that the standard library lacks, and readers for `/proc`.

use std::fs;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use quorate_host::clock::boot_now;
use quorate_types::BootTime;

/// Returns the `errno` of `error`, or `EIO` if it has none.
pub fn errno_of(error: &io::Error) -> i32 {
    error.raw_os_error().unwrap_or(libc::EIO)
}

/// Returns the `errno` of the last system call.
pub fn last_errno() -> i32 {
    errno_of(&io::Error::last_os_error())
}

/// Opens a pidfd for `pid`. It keeps referring to that process even if the PID is reused.
pub fn pidfd_open(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: takes two integers; the result is checked.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) };
    owned_fd(fd)
}

/// Sends `signal` to the process behind `pidfd`.
pub fn pidfd_send_signal(pidfd: BorrowedFd<'_>, signal: i32) -> io::Result<()> {
    // SAFETY: a null siginfo is allowed: the kernel fills in what kill(2) would.
    let rc = unsafe {
        libc::syscall(
            libc::SYS_pidfd_send_signal,
            pidfd.as_raw_fd(),
            signal,
            std::ptr::null::<libc::siginfo_t>(),
            0,
        )
    };
    if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns the PID behind `pidfd` in this process's namespace, or `None` once the process has been
/// reaped.
pub fn pidfd_pid(pidfd: BorrowedFd<'_>) -> io::Result<Option<i32>> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", pidfd.as_raw_fd()))?;
    let pid = info.lines().find_map(|line| line.strip_prefix("Pid:")?.trim().parse().ok());
    Ok(pid.filter(|pid| *pid > 0))
}

/// Closes the descriptors from `first` to `last`. Returns whether that succeeded.
///
/// # Safety
/// The process must have one thread, and must not use these descriptors again.
pub unsafe fn close_range(first: RawFd, last: RawFd) -> bool {
    // SAFETY: takes only integers. glibc has a wrapper only since 2.34.
    if unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) } == 0 {
        return true;
    }
    // Linux before 5.9, or a seccomp profile without that call.
    let Ok(entries) = fs::read_dir("/proc/self/fd") else { return false };
    let Ok(names) = entries.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()
    else {
        return false;
    };
    let open = names.iter().filter_map(|name| name.to_str()?.parse().ok());
    for fd in open.filter(|fd| (first..=last).contains(fd)) {
        // SAFETY: the caller no longer uses the descriptor.
        unsafe { libc::close(fd) };
    }
    true
}

/// The result of a fork, in the parent or in the child.
pub enum Forked {
    Child,
    /// The parent's side of a fork, with the child's PID and pidfd.
    Parent(i32, OwnedFd),
}

/// Like `fork(2)`, but takes clone flags and returns a pidfd to the parent.
///
/// # Safety
/// The caller must be single-threaded, so that the child inherits no lock held by another thread.
pub unsafe fn fork_with(flags: libc::c_int) -> io::Result<Forked> {
    let mut pidfd: RawFd = -1;
    let flags = flags | libc::SIGCHLD | libc::CLONE_PIDFD;
    // SAFETY: without CLONE_VM and with a null stack this is fork(2); `pidfd` outlives the call.
    // The order of the last arguments differs between architectures, but both are null.
    let pid = unsafe {
        libc::syscall(
            libc::SYS_clone,
            libc::c_long::from(flags),
            std::ptr::null_mut::<libc::c_void>(),
            &raw mut pidfd,
            std::ptr::null_mut::<libc::c_void>(),
            std::ptr::null_mut::<libc::c_void>(),
        )
    };
    match pid {
        0 => Ok(Forked::Child),
        pid if pid > 0 => {
            let pid = i32::try_from(pid).map_err(io::Error::other)?;
            Ok(Forked::Parent(pid, owned_fd(i64::from(pidfd))?))
        }
        _ => Err(io::Error::last_os_error()),
    }
}

fn owned_fd(fd: i64) -> io::Result<OwnedFd> {
    match RawFd::try_from(fd) {
        // SAFETY: the kernel just created this descriptor, and nothing else owns it.
        Ok(fd) if fd >= 0 => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Reaps child `pid`, waiting for it to exit if `block` is set. Returns its PID and status, or
/// `None` if it is still running or is not our child.
pub fn wait_child(pid: i32, block: bool) -> Option<(i32, i32)> {
    let mut status = 0;
    loop {
        // SAFETY: `status` outlives the call.
        let rc = unsafe { libc::waitpid(pid, &mut status, if block { 0 } else { libc::WNOHANG }) };
        match rc {
            rc if rc > 0 => return Some((rc, status)),
            -1 if last_errno() == libc::EINTR => continue,
            _ => return None,
        }
    }
}

/// Waits until `fd` is readable, which for a pidfd means that the process has exited. Returns false
/// if the deadline passes first.
pub fn wait_readable(fd: BorrowedFd<'_>, deadline: BootTime) -> bool {
    loop {
        let remaining = deadline.since(boot_now());
        // Rounded up, so that the last wait does not become a busy loop.
        let millis = i32::try_from(remaining.as_nanos().div_ceil(1_000_000)).unwrap_or(i32::MAX);
        let mut poll = libc::pollfd { fd: fd.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: one pollfd, which outlives the call.
        let rc = unsafe { libc::poll(&mut poll, 1, millis) };
        if rc > 0 && poll.revents & libc::POLLIN != 0 {
            return true;
        }
        if millis == 0 {
            return false;
        }
    }
}

/// Returns the start time of process `pid` in clock ticks since boot (field 22 of `/proc/PID/stat`,
/// see proc(5)), or `None` if there is no such process. With the boot ID, it distinguishes
/// processes that had the same PID.
pub fn start_ticks(pid: i32) -> io::Result<Option<u64>> {
    let stat = match fs::read_to_string(format!("/proc/{pid}/stat")) {
        Ok(stat) => stat,
        Err(e) if matches!(errno_of(&e), libc::ENOENT | libc::ESRCH) => return Ok(None),
        Err(e) => return Err(e),
    };
    // The second field is the name in parentheses, which may itself contain spaces and parentheses.
    let ticks = stat
        .rsplit_once(')')
        .and_then(|(_, rest)| rest.split_ascii_whitespace().nth(19))
        .and_then(|field| field.parse().ok());
    ticks.map(Some).ok_or_else(|| {
        io::Error::other(format!("could not parse the start time in /proc/{pid}/stat"))
    })
}

/// Returns the identifier of this process's PID namespace.
pub fn pid_namespace() -> io::Result<String> {
    let link = fs::read_link("/proc/self/ns/pid")?;
    Ok(link.to_string_lossy().into_owned())
}

/// Locks the guard's memory against paging, if permitted. `MCL_ONFAULT` locks only the pages in
/// use, because the guard is a small part of a large binary.
pub fn lock_memory() -> io::Result<()> {
    // Under a memlock limit, MCL_FUTURE could make later allocations fail.
    let future = if memory_lock_is_unlimited() { libc::MCL_FUTURE } else { 0 };
    // SAFETY: changes no memory.
    let rc = unsafe { libc::mlockall(libc::MCL_CURRENT | libc::MCL_ONFAULT | future) };
    if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn memory_lock_is_unlimited() -> bool {
    const CAP_IPC_LOCK: u32 = 14;
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` outlives the call.
    let rc = unsafe { libc::getrlimit(libc::RLIMIT_MEMLOCK, &mut limit) };
    if rc == 0 && limit.rlim_cur == libc::RLIM_INFINITY {
        return true;
    }
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    effective
        .and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok())
        .is_some_and(|bits| bits >> CAP_IPC_LOCK & 1 == 1)
}

/// Writes a line to the guard's log file. Write errors, such as a full disk, are ignored.
pub fn log(line: &str) {
    let _ = writeln!(io::stderr(), "guard {}: {line}", std::process::id());
}
