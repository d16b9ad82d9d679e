//! Entry point of `hanode guard`: argument parsing and daemonization.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use nix::fcntl::{Flock, FlockArg};
use quorate_host::fs::{self, File};
use quorate_types::GuardId;

use crate::server::GuardServer;
use crate::{init, sys};

/// Exit codes of the command that launches the guard, PostgreSQL's fencing process. 0 means that
/// the guard is ready.
pub mod exit_code {
    /// Exit code for a guard startup failure that has no code of its own. The guard's log file has
    /// the cause.
    pub const FAILED: i32 = 1;
    /// Exit code of `hanode guard` for invalid arguments.
    pub const USAGE: i32 = 64;
    /// Exit code of `hanode guard` if the run directory is locked by another guard process or by
    /// the postmaster's parent process.
    pub const LOCKED: i32 = 65;
    /// Exit code of `hanode guard` if it cannot start because PostgreSQL processes of a previous
    /// guard process may still be running.
    pub const EARLIER_TREE: i32 = 66;
}

/// Runs `hanode guard`. `args` are the arguments after `guard`. Must be called before any thread is
/// spawned.
///
/// Returns an exit code. The calling process returns as soon as the guard is ready in its own
/// process and session. The guard process returns when the guard exits.
pub fn main(args: &[OsString]) -> i32 {
    let Some((run_dir, guard_id)) = parse_args(args) else {
        sys::log("usage: hanode guard --run-dir ABSOLUTE-DIRECTORY --guard-id 32-HEX-DIGITS");
        return exit_code::USAGE;
    };
    // `hanode` excludes its memory from core dumps, and its children inherit that setting. Restore
    // the default: these processes hold no node secret, and a PostgreSQL core dump is useful.
    if let Err(e) = fs::write(crate::DUMP_FILTER, crate::DEFAULT_DUMP_FILTER) {
        sys::log(&format!("could not reset the core dump filter: {e}"));
    }
    // Close descriptors leaked by the parent, which would otherwise stay open for a long time.
    // SAFETY: this process has not yet opened anything that it uses later.
    unsafe { sys::close_range(3, i32::MAX) };
    // The parent waits for one byte: the exit code it returns.
    let (reader, writer) = match nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC) {
        Ok(pipe) => pipe,
        Err(e) => return fail(exit_code::FAILED, &format!("could not create a pipe: {e}")),
    };
    // SAFETY: no other thread exists yet.
    match unsafe { nix::unistd::fork() } {
        Err(e) => fail(exit_code::FAILED, &format!("could not fork: {e}")),
        Ok(nix::unistd::ForkResult::Parent { .. }) => {
            drop(writer);
            let mut code = [0u8; 1];
            match nix::unistd::read(&reader, &mut code) {
                Ok(1) => i32::from(code[0]),
                _ => exit_code::FAILED,
            }
        }
        Ok(nix::unistd::ForkResult::Child) => {
            drop(reader);
            detach();
            let guard = GuardServer::new(run_dir, guard_id);
            let code = guard.as_ref().err().copied().unwrap_or(0);
            let _ = nix::unistd::write(&writer, &[u8::try_from(code).unwrap_or(1)]);
            drop(writer);
            match guard {
                Ok(mut guard) => guard.run(),
                Err(code) => code,
            }
        }
    }
}

/// Logs the error message `what` and returns the process exit code `code`.
pub fn fail(code: i32, what: &str) -> i32 {
    sys::log(what);
    code
}

fn parse_args(args: &[OsString]) -> Option<(PathBuf, GuardId)> {
    let (mut run_dir, mut guard_id) = (None, None);
    let mut args = args.iter();
    while let Some(name) = args.next() {
        let value = args.next()?;
        if name == OsStr::new("--run-dir") {
            run_dir = Some(PathBuf::from(value)).filter(|dir| dir.is_absolute());
        } else if name == OsStr::new("--guard-id") {
            guard_id = Some(GuardId::new(value.to_str()?).ok()?);
        } else {
            return None;
        }
    }
    Some((run_dir?, guard_id?))
}

/// Detaches this process from its parent's session, working directory, umask and signal settings.
fn detach() {
    init::set_name(c"quorate-guard");
    let _ = nix::unistd::setsid();
    let _ = nix::unistd::chdir("/");
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o077));
    // SAFETY: changes only signal dispositions and the mask, and `set` is initialized by
    // sigemptyset.
    // Signals are ignored so that a service manager or a stray `kill` cannot take PostgreSQL down.
    // SIGCHLD must keep its default, or the init's exit status is lost.
    unsafe {
        for signal in [
            libc::SIGTERM,
            libc::SIGINT,
            libc::SIGHUP,
            libc::SIGQUIT,
            libc::SIGPIPE,
            libc::SIGUSR1,
            libc::SIGUSR2,
            libc::SIGALRM,
            libc::SIGXFSZ,
        ] {
            libc::signal(signal, libc::SIG_IGN);
        }
        libc::signal(libc::SIGCHLD, libc::SIG_DFL);
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        libc::sigprocmask(libc::SIG_SETMASK, &set, std::ptr::null_mut());
    }
}

/// Exempts this process from the OOM killer. Returns the previous `oom_score_adj`.
pub fn protect_from_oom() -> Option<String> {
    let path = "/proc/self/oom_score_adj";
    let before = fs::read_to_string(path).ok()?;
    // Requires CAP_SYS_RESOURCE. Without it nothing changes, so nothing needs to be restored.
    fs::write(path, "-1000").ok()?;
    Some(before.trim().to_owned())
}

/// Takes the file lock that allows only one guard per run directory. The error is a process exit
/// code.
pub fn lock(path: &Path) -> Result<Flock<File>, i32> {
    let file = fs::OpenOptions::new()
        .own_file()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
        .map_err(|e| fail(exit_code::FAILED, &format!("could not open guard.lock: {e}")))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, e)| match e {
        nix::errno::Errno::EWOULDBLOCK => {
            fail(exit_code::LOCKED, "guard.lock is held by another guard or its init process")
        }
        e => fail(exit_code::FAILED, &format!("could not lock guard.lock: {e}")),
    })
}
