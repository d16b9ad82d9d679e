//! CPU scheduling priority of the guard and the daemon.
//!
//! When a primary fails, all its clients reconnect, and each login forks a process. A lease renewal
//! or a failover step takes a few milliseconds and must not queue behind them. Without
//! `CAP_SYS_NICE`, the priority stays unchanged.

use crate::fs;

/// Nice value of the guard, PostgreSQL's fencing process: its priority is far above that of
/// ordinary processes, but not the highest.
pub const GUARD_NICE: i32 = -15;
/// Nice value of the node daemon. The daemon also serves untrusted clients, so its priority is
/// below that of the fencing process.
pub const DAEMON_NICE: i32 = -10;

/// Checks whether this thread has the default nice value and scheduling policy.
pub fn has_default_priority() -> bool {
    // SAFETY: both calls take only integers. 0 means this thread.
    let (nice, policy) =
        unsafe { (libc::getpriority(libc::PRIO_PROCESS, 0), libc::sched_getscheduler(0)) };
    nice == 0 && policy & !libc::SCHED_RESET_ON_FORK == libc::SCHED_OTHER
}

/// Sets this thread's nice value. Threads and processes that it starts do not inherit the value.
pub fn raise_thread(nice: i32) {
    let param = libc::sched_param { sched_priority: 0 };
    // SAFETY: `param` outlives the call.
    unsafe {
        let policy = libc::SCHED_OTHER | libc::SCHED_RESET_ON_FORK;
        if libc::sched_setscheduler(0, policy, &param) == 0 {
            libc::setpriority(libc::PRIO_PROCESS, 0, nice);
        }
    }
}

/// Raises the priority of a daemon thread, unless the operator has set a nice value or policy.
pub fn raise_daemon_thread() {
    if has_default_priority() {
        raise_thread(DAEMON_NICE);
    }
}

/// Sets the nice value of the session, if this process leads it. Outside of cgroups, the kernel
/// first shares CPU time among sessions (see "autogroup" in sched(7)), and every PostgreSQL process
/// is its own session.
pub fn raise_session(nice: i32) {
    // SAFETY: both calls take only integers.
    if unsafe { libc::getsid(0) == libc::getpid() } {
        let _ = fs::write("/proc/self/autogroup", nice.to_string());
    }
}

/// Calls `setsid` in a child process, so that it leaves its parent's process group and session,
/// whose CPU priority is raised. Safe to call between fork and exec.
///
/// # Errors
/// Fails if the process is already a process group leader.
pub fn leave_session() -> std::io::Result<()> {
    // SAFETY: takes no arguments.
    match unsafe { libc::setsid() } {
        -1 => Err(std::io::Error::last_os_error()),
        _ => Ok(()),
    }
}
