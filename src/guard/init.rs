//! The init process: the postmaster's parent, forked without exec from the guard, which fences
//! PostgreSQL.
//!
//! It starts the postmaster, reaps orphans, reports the postmaster's exit status, and exits. It
//! dies with the guard (`PR_SET_PDEATHSIG`), and in a PID namespace every other process dies with
//! it.

use std::ffi::CStr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::time::Duration;

use crate::exec_args::ExecArgs;
use crate::refusal::StartStage;
use crate::socket;
use crate::status::FencingKind;
use crate::sys::{self, Forked};

/// Maximum size in bytes of a message between the guard and its child, the init process that runs
/// the postmaster.
pub const MESSAGE_BYTES_MAX: usize = 8;
/// Message from the guard to the init process: the init is recorded in `guard.json` and may start
/// the postmaster.
pub const GO: [u8; 1] = [1];
/// File descriptor number of the init process's control socket to the guard.
const CONTROL_FD: i32 = 3;
/// File descriptor number of the run directory's lock file in the init process, the postmaster's
/// parent.
const LOCK_FD: i32 = 4;
/// How often, and at which interval, the init checks whether the logging collector has exited.
const LOGGER_POLLS_MAX: u32 = 500;
const LOGGER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A message from the init process (the postmaster's parent) to the guard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InitMessage {
    /// The postmaster was executed. Its pidfd is passed with the message.
    Started,
    /// The postmaster could not be started.
    Failed(StartStage, i32),
    /// The postmaster exited with this `waitpid(2)` status.
    Exited(i32),
}

impl InitMessage {
    pub fn encode(self) -> [u8; MESSAGE_BYTES_MAX] {
        let (tag, stage, number) = match self {
            InitMessage::Started => (1, 0, 0),
            InitMessage::Failed(stage, errno) => (2, stage.code(), errno),
            InitMessage::Exited(status) => (3, 0, status),
        };
        let [a, b, c, d] = number.to_le_bytes();
        [tag, stage, 0, 0, a, b, c, d]
    }

    pub fn decode(bytes: &[u8]) -> Option<InitMessage> {
        let [tag, stage, _, _, a, b, c, d] = *bytes.first_chunk::<MESSAGE_BYTES_MAX>()?;
        let number = i32::from_le_bytes([a, b, c, d]);
        match tag {
            1 => Some(InitMessage::Started),
            2 => Some(InitMessage::Failed(StartStage::from_code(stage)?, number)),
            3 => Some(InitMessage::Exited(number)),
            _ => None,
        }
    }
}

/// Runs the init process, the postmaster's parent, after it has been forked. `control` is connected
/// to the guard. `lock` is the locked file, kept open so that the lock is held until both processes
/// have exited.
pub fn run(control: OwnedFd, lock: BorrowedFd<'_>, prepared: &ExecArgs, kind: FencingKind) -> ! {
    set_name(c"quorate-init");
    let Some(control) = close_other_fds(&control, lock) else { exit(10) };
    let control = control.as_fd();
    // Order matters: request the signal first, then check that the guard is alive. A dying guard's
    // descriptors are closed before its children are signaled, so one of the two is always
    // observed.
    // SAFETY: integers only.
    if unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) } != 0 {
        exit(11);
    }
    if kind != FencingKind::PidNamespace {
        // Adopt orphans, as the init of a PID namespace would.
        // SAFETY: integers only.
        unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1) };
    }
    if !wait_for_go(control) || is_hung_up(control) {
        exit(12);
    }
    match start_postmaster(prepared, kind) {
        Err((stage, errno)) => {
            let _ = socket::send(control, &InitMessage::Failed(stage, errno).encode(), None);
            exit(13);
        }
        Ok((pid, pidfd)) => {
            let message = InitMessage::Started.encode();
            if socket::send(control, &message, Some(pidfd.as_fd())).is_err() {
                // Without the postmaster's pidfd, the guard could not shut it down cleanly.
                exit(14);
            }
            drop(pidfd);
            reap_until_exit(pid, control)
        }
    }
}

fn reap_until_exit(postmaster: i32, control: BorrowedFd<'_>) -> ! {
    loop {
        match sys::wait_child(-1, true) {
            Some((pid, status)) if pid == postmaster => {
                if libc::WIFEXITED(status) && libc::WEXITSTATUS(status) != 0 {
                    await_logger();
                }
                // This fits in the socket buffer, because it is at most the third message.
                let _ = socket::send(control, &InitMessage::Exited(status).encode(), None);
                exit(0);
            }
            Some(_) => {}
            // Unreachable: the postmaster is our child until it is reaped above.
            None => exit(15),
        }
    }
}

/// Gives the logging collector a moment to write the error of a postmaster that has exited. That is
/// the only child for which the postmaster does not wait. A fence kills the init at any time.
fn await_logger() {
    for _ in 0..LOGGER_POLLS_MAX {
        // SAFETY: the status may be null.
        match unsafe { libc::waitpid(-1, std::ptr::null_mut(), libc::WNOHANG) } {
            -1 => return,
            #[allow(clippy::disallowed_methods, reason = "the init has no runtime")]
            0 => std::thread::sleep(LOGGER_POLL_INTERVAL),
            _ => {}
        }
    }
}

/// Closes every descriptor except the standard ones, the control socket and the lock. The guard's
/// end of the socket pair in particular must be closed, because the init detects the guard's death
/// by the hangup.
fn close_other_fds(control: &OwnedFd, lock: BorrowedFd<'_>) -> Option<OwnedFd> {
    const TEMP_FD_MIN: i32 = 10;
    // SAFETY: uses only open descriptors and integers. Both descriptors are first duplicated to
    // higher numbers, so that neither overwrites the other.
    unsafe {
        let control = libc::fcntl(control.as_raw_fd(), libc::F_DUPFD, TEMP_FD_MIN);
        let lock = libc::fcntl(lock.as_raw_fd(), libc::F_DUPFD, TEMP_FD_MIN);
        let ok = control >= 0
            && lock >= 0
            && libc::dup3(control, CONTROL_FD, libc::O_CLOEXEC) >= 0
            && libc::dup3(lock, LOCK_FD, libc::O_CLOEXEC) >= 0
            && sys::close_range(LOCK_FD + 1, i32::MAX);
        ok.then(|| OwnedFd::from_raw_fd(CONTROL_FD))
    }
}

fn wait_for_go(control: BorrowedFd<'_>) -> bool {
    let mut byte = [0u8; 1];
    loop {
        // SAFETY: `byte` outlives the call. Blocks until the guard sends a message or dies.
        let n = unsafe { libc::recv(control.as_raw_fd(), byte.as_mut_ptr().cast(), 1, 0) };
        match n {
            1 => return byte == GO,
            -1 if sys::last_errno() == libc::EINTR => {}
            _ => return false,
        }
    }
}

fn is_hung_up(control: BorrowedFd<'_>) -> bool {
    let mut poll = libc::pollfd { fd: control.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: one pollfd, which outlives the call.
    unsafe { libc::poll(&mut poll, 1, 0) < 0 || poll.revents & libc::POLLHUP != 0 }
}

/// Forks the postmaster and waits until its exec has succeeded.
fn start_postmaster(
    prepared: &ExecArgs,
    kind: FencingKind,
) -> Result<(i32, OwnedFd), (StartStage, i32)> {
    let failed = |stage| move |e: std::io::Error| (stage, sys::errno_of(&e));
    let mut pipe = [0i32; 2];
    // SAFETY: `pipe` has two elements. Both ends close on exec, which signals success.
    if unsafe { libc::pipe2(pipe.as_mut_ptr(), libc::O_CLOEXEC) } != 0 {
        return Err((StartStage::Fork, sys::last_errno()));
    }
    // SAFETY: the kernel just created these descriptors, and nothing else owns them.
    let (reader, writer) =
        unsafe { (OwnedFd::from_raw_fd(pipe[0]), OwnedFd::from_raw_fd(pipe[1])) };
    let init_pid = std::process::id();
    // SAFETY: the init has one thread.
    match unsafe { sys::fork_with(0) }.map_err(failed(StartStage::Fork))? {
        Forked::Child => {
            let (stage, errno) = exec_postmaster(prepared, kind, init_pid);
            let message = InitMessage::Failed(stage, errno).encode();
            // SAFETY: `message` outlives the call.
            unsafe { libc::write(writer.as_raw_fd(), message.as_ptr().cast(), message.len()) };
            exit(127)
        }
        Forked::Parent(pid, pidfd) => {
            drop(writer);
            let mut message = [0u8; MESSAGE_BYTES_MAX];
            let n = loop {
                // SAFETY: `message` outlives the call.
                let n = unsafe {
                    libc::read(reader.as_raw_fd(), message.as_mut_ptr().cast(), message.len())
                };
                if n >= 0 || sys::last_errno() != libc::EINTR {
                    break n;
                }
            };
            match InitMessage::decode(&message) {
                Some(InitMessage::Failed(stage, errno)) if n > 0 => Err((stage, errno)),
                _ => Ok((pid, pidfd)),
            }
        }
    }
}

/// Turns a forked child into the postmaster. Returns only on failure.
fn exec_postmaster(p: &ExecArgs, kind: FencingKind, init_pid: u32) -> (StartStage, i32) {
    let failed = |stage| (stage, sys::last_errno());
    // SAFETY: all pointers refer to C strings and null-terminated arrays owned by `p`. The process
    // has one thread.
    unsafe {
        libc::setsid();
        reset_signals();
        if let Some(value) = &p.oom_score_adj {
            restore_oom_score_adj(value);
        }
        if let Some(c) = &p.credentials {
            // Set the groups first, because that is no longer permitted after setresuid. In a user
            // namespace that maps only one user, they cannot be changed and stay as they are.
            let groups = libc::setgroups(c.groups.len(), c.groups.as_ptr());
            if (groups != 0 && libc::geteuid() != c.uid)
                || libc::setresgid(c.gid, c.gid, c.gid) != 0
                || libc::setresuid(c.uid, c.uid, c.uid) != 0
            {
                return failed(StartStage::Credentials);
            }
        }
        if kind != FencingKind::PidNamespace {
            // Without a PID namespace, the postmaster needs its own parent-death signal. Set it
            // after changing the user, which clears it, then check that the init is still alive.
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            if libc::getppid() as u32 != init_pid {
                return (StartStage::Fork, libc::ESRCH);
            }
        }
        libc::umask(p.umask);
        if libc::chdir(p.working_dir.as_ptr()) != 0 {
            return failed(StartStage::WorkingDirectory);
        }
        let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_APPEND | libc::O_CLOEXEC;
        let log = libc::open(p.log_file.as_ptr(), flags, 0o600);
        if log < 0 || libc::dup2(log, 1) < 0 || libc::dup2(log, 2) < 0 {
            return failed(StartStage::LogFile);
        }
        let null = libc::open(c"/dev/null".as_ptr(), libc::O_RDONLY | libc::O_CLOEXEC);
        if null >= 0 {
            libc::dup2(null, 0);
        }
        // All other descriptors of the init process have `O_CLOEXEC`.
        libc::execve(p.program.as_ptr(), p.argv.as_ptr(), p.env.as_ptr());
    }
    failed(StartStage::Exec)
}

/// Restores default signal dispositions and an empty mask. Signals that the guard ignores would
/// otherwise stay ignored after exec.
fn reset_signals() {
    // All zero is SIG_DFL without flags, in every layout of the kernel's sigaction.
    let default = [0usize; 4];
    let mask_bytes = 8usize;
    // SAFETY: `default` is as large as the kernel's sigaction, and `set` is initialized by
    // sigemptyset.
    // This uses the raw system call because signal(3) skips two signals that the C library reserves
    // for threads. The kernel rejects signals that cannot be changed.
    unsafe {
        for signal in 1..=libc::SIGRTMAX() {
            libc::syscall(
                libc::SYS_rt_sigaction,
                signal,
                default.as_ptr(),
                std::ptr::null_mut::<libc::c_void>(),
                mask_bytes,
            );
        }
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        libc::sigprocmask(libc::SIG_SETMASK, &set, std::ptr::null_mut());
    }
}

fn restore_oom_score_adj(value: &CStr) {
    // SAFETY: passes valid C strings. On failure the guard's value remains, which need not prevent
    // the start.
    unsafe {
        let fd = libc::open(c"/proc/self/oom_score_adj".as_ptr(), libc::O_WRONLY);
        if fd >= 0 {
            libc::write(fd, value.as_ptr().cast(), value.to_bytes().len());
            libc::close(fd);
        }
    }
}

/// Sets the process name shown in `ps` and `/proc/PID/comm`.
pub fn set_name(name: &CStr) {
    // SAFETY: a C string; the kernel copies 15 bytes at most.
    unsafe { libc::prctl(libc::PR_SET_NAME, name.as_ptr()) };
}

/// Exits a forked process without running the exit handlers inherited from its parent.
pub fn exit(code: i32) -> ! {
    // SAFETY: terminates the process.
    unsafe { libc::_exit(code) }
}
