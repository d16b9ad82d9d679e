//! A process between the daemon and a program that starts servers, such as `pg_upgrade`.
//!
//! Such a server leaves the program's process group, so killing the group would miss it. The
//! supervisor adopts all orphans, and kills them when the program exits, when it receives SIGTERM
//! or when the daemon dies. With the privilege for a PID namespace, they also die if the supervisor
//! itself is killed.
//!
//! All of this runs between `fork` and `exec`, so it neither allocates nor takes locks.

use std::io;
use std::ptr::null_mut;

use libc::{c_int, pid_t};

/// Upper bound of the file descriptors to close on kernels without `close_range(2)`.
const DESCRIPTORS_MAX: c_int = 1 << 16;

/// Turns the calling child of `daemon` into a supervisor. Returns only in the new process that is
/// to execute the program, with the PID of its parent.
///
/// # Safety
/// Call only between `fork` and `exec`.
pub(super) unsafe fn interpose(daemon: pid_t) -> io::Result<pid_t> {
    // SAFETY: system calls with integers and pointers to local variables.
    unsafe {
        let (mut all, mut original) = (std::mem::zeroed(), std::mem::zeroed());
        libc::sigfillset(&mut all);
        libc::sigprocmask(libc::SIG_SETMASK, &all, &mut original);
        check(libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGTERM))?;
        if libc::getppid() != daemon {
            return Err(io::Error::from_raw_os_error(libc::ESRCH));
        }
        check(libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1))?;
        // The IPC namespace takes the shared memory of killed servers with it.
        let has_namespace = libc::unshare(libc::CLONE_NEWPID | libc::CLONE_NEWIPC) == 0;
        let mut parent = libc::getpid();
        if let child @ 1.. = check(libc::fork())? {
            detach();
            let code = wait_for(child);
            kill_children(child);
            libc::_exit(code);
        }
        if has_namespace {
            // The program must not be process 1: it would take orphans for its own children.
            check(libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL))?;
            parent = libc::getpid();
            if let child @ 1.. = check(libc::fork())? {
                detach();
                libc::_exit(wait_for(child));
            }
        }
        libc::sigprocmask(libc::SIG_SETMASK, &original, null_mut());
        Ok(parent)
    }
}

fn check(result: c_int) -> io::Result<c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Closes the daemon's files. One is the pipe on which the daemon waits for the `exec`.
///
/// # Safety
/// The process must never use one of its descriptors again.
unsafe fn detach() {
    // SAFETY: plain system calls.
    unsafe {
        libc::prctl(libc::PR_SET_NAME, c"pg-supervisor".as_ptr());
        if libc::syscall(libc::SYS_close_range, 0, u32::MAX, 0) != 0 {
            for descriptor in 0..DESCRIPTORS_MAX {
                libc::close(descriptor);
            }
        }
    }
}

/// Reaps children until `child` exits or SIGTERM arrives. Returns the exit code as a shell would.
fn wait_for(child: pid_t) -> c_int {
    // SAFETY: system calls with integers and pointers to local variables.
    unsafe {
        let mut awaited = std::mem::zeroed();
        libc::sigemptyset(&mut awaited);
        libc::sigaddset(&mut awaited, libc::SIGCHLD);
        libc::sigaddset(&mut awaited, libc::SIGTERM);
        loop {
            let mut status = 0;
            match libc::waitpid(-1, &mut status, libc::WNOHANG) {
                pid if pid == child && libc::WIFEXITED(status) => return libc::WEXITSTATUS(status),
                pid if pid == child => return 128 + libc::WTERMSIG(status),
                1.. => {}
                _ if libc::sigwaitinfo(&awaited, null_mut()) == libc::SIGTERM => {
                    return 128 + libc::SIGTERM;
                }
                _ => {}
            }
        }
    }
}

/// Kills `first` and all other children. Each one's orphans become children in turn.
fn kill_children(first: pid_t) {
    kill_child(first);
    let mut buffer = [0u8; 4096];
    loop {
        // SAFETY: plain system calls; `read` stays within the buffer.
        let count = unsafe {
            let file = libc::open(c"/proc/thread-self/children".as_ptr(), libc::O_RDONLY);
            let count = libc::read(file, buffer.as_mut_ptr().cast(), buffer.len());
            libc::close(file);
            count
        };
        let text = str::from_utf8(&buffer[..usize::try_from(count).unwrap_or(0)]).unwrap_or("");
        let pids = text.split_whitespace().filter_map(|pid| pid.parse().ok());
        if pids.filter(|pid| kill_child(*pid)).count() == 0 {
            return;
        }
    }
}

/// Kills and reaps a process if it is a child. `/proc` may show the PIDs of another namespace.
fn kill_child(pid: pid_t) -> bool {
    // SAFETY: plain system calls. The PID of a child that is not reaped cannot be reused.
    unsafe {
        let found = libc::waitpid(pid, null_mut(), libc::WNOHANG);
        if found == 0 {
            libc::kill(pid, libc::SIGKILL);
            libc::waitpid(pid, null_mut(), 0);
        }
        found >= 0
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use crate::process::os_user::{Command, OsUser};

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Returns a command that leaves a process in another session, which holds a lock on `file`.
    fn with_detached_child(file: &Path, then: &str) -> Command {
        let script = format!(
            "exec 9>\"$0\"; flock 9; setsid sleep 600 >/dev/null 2>&1 & echo started >&9; {then}"
        );
        Command::new(Path::new("/bin/sh"), &OsUser::current().unwrap(), TIMEOUT)
            .args(["-c", &script])
            .arg(file)
            .supervised()
    }

    async fn eventually(mut is_done: impl FnMut() -> bool) {
        let poll = async {
            while !is_done() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, poll).await.unwrap();
    }

    fn is_unlocked(file: &Path) -> bool {
        std::fs::File::open(file).unwrap().try_lock().is_ok()
    }

    #[tokio::test]
    async fn detached_processes_die_when_the_program_exits_or_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("exits");
        let output = with_detached_child(&file, "echo done; exit 3").run().await.unwrap();
        assert_eq!((output.stdout.as_str(), output.status.as_str()), ("done\n", "exit status: 3"));
        assert!(is_unlocked(&file));

        let file = dir.path().join("dropped");
        tokio::select! {
            output = with_detached_child(&file, "sleep 600").run() => panic!("{output:?}"),
            () = eventually(|| std::fs::read(&file).is_ok_and(|text| !text.is_empty())) => {}
        }
        eventually(|| is_unlocked(&file)).await;
    }
}
