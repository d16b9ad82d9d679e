//! The PostgreSQL process tree under the guard process: starting it, fencing it and detecting its
//! exit.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::{fs, io};

use crate::exec_args::ExecArgs;
use crate::init::{self, InitMessage};
use crate::record::GuardRecord;
use crate::refusal::{GuardRefusal, StartStage};
use crate::socket;
use crate::spec::StartSpec;
use crate::status::{FencingKind, ProcessExit, TreeState};
use crate::sys::{self, Forked};

/// The state that the guard needs to start PostgreSQL.
pub struct StartContext<'a> {
    /// Directory that holds `guard.json`, the record of the processes that supervise PostgreSQL.
    pub run_dir: &'a Path,
    /// Contents of `guard.json` from before the process tree is started.
    pub record: &'a GuardRecord,
    /// The run directory's lock file, which the init process keeps open.
    pub lock: BorrowedFd<'a>,
    /// The `oom_score_adj` that the guard process had before it exempted itself from the OOM
    /// killer.
    pub oom_score_adj: Option<&'a str>,
}

/// A process tree that the guard has started: the init process, the postmaster and its children.
pub struct ProcessTree {
    kind: FencingKind,
    init_pid: i32,
    init: OwnedFd,
    control: OwnedFd,
    postmaster: Option<(Option<i32>, OwnedFd)>,
    exit: Option<ProcessExit>,
    state: TreeState,
    init_dead: bool,
}

/// A forked init process that waits for the guard's `GO` message before it starts the postmaster.
struct PendingInit {
    pid: i32,
    pidfd: OwnedFd,
    control: OwnedFd,
}

impl PendingInit {
    fn fork(
        flags: libc::c_int,
        kind: FencingKind,
        prepared: &ExecArgs,
        lock: BorrowedFd<'_>,
    ) -> io::Result<PendingInit> {
        let (ours, theirs) = socket::pair()?;
        // SAFETY: the guard has one thread.
        match unsafe { sys::fork_with(flags) }? {
            Forked::Child => init::run(theirs, lock, prepared, kind),
            Forked::Parent(pid, pidfd) => Ok(PendingInit { pid, pidfd, control: ours }),
        }
    }

    /// Kills and reaps a forked init process that has not started the postmaster yet.
    fn abandon(self) {
        let _ = sys::pidfd_send_signal(self.pidfd.as_fd(), libc::SIGKILL);
        sys::wait_child(self.pid, true);
    }
}

/// Starts PostgreSQL with the strongest working fencing method that `spec` permits. On failure, no
/// process is left running. A failure of the postmaster itself is reported later by
/// [`ProcessTree::read_control`].
pub fn start(spec: &StartSpec, context: &StartContext<'_>) -> Result<ProcessTree, GuardRefusal> {
    let failed =
        |stage| move |e: io::Error| GuardRefusal::Failed { stage, errno: sys::errno_of(&e) };
    let prepared =
        ExecArgs::new(spec, context.oom_score_adj).map_err(|_| GuardRefusal::Malformed)?;
    let (kind, init) = fork_fenced(spec, &prepared, context)?;

    // Write the record before sending GO, so that an unrecorded init never starts anything.
    let recorded = sys::start_ticks(init.pid).and_then(|init_starttime| {
        // The init is waiting for us and has not been reaped, so it exists.
        let init_starttime = init_starttime.ok_or(io::ErrorKind::NotFound)?;
        GuardRecord {
            init_pid: Some(init.pid),
            init_starttime: Some(init_starttime),
            fencing: Some(kind),
            ..context.record.clone()
        }
        .write(context.run_dir)
    });
    let ready = recorded.map_err(failed(StartStage::Record)).and_then(|()| {
        socket::send(init.control.as_fd(), &init::GO, None).map_err(failed(StartStage::Init))
    });
    if let Err(refusal) = ready {
        init.abandon();
        return Err(refusal);
    }
    Ok(ProcessTree {
        kind,
        init_pid: init.pid,
        init: init.pidfd,
        control: init.control,
        postmaster: None,
        exit: None,
        state: TreeState::Starting,
        init_dead: false,
    })
}

fn fork_fenced(
    spec: &StartSpec,
    prepared: &ExecArgs,
    context: &StartContext<'_>,
) -> Result<(FencingKind, PendingInit), GuardRefusal> {
    let wanted = |kind| spec.only.is_none_or(|only| only == kind);
    let fork = |flags, kind| PendingInit::fork(flags, kind, prepared, context.lock);
    let (mut pid_namespace, mut user_namespace) = (0, 0);
    if wanted(FencingKind::PidNamespace) {
        // Never use CLONE_NEWIPC: the shared memory interlock that keeps a second postmaster out of
        // the data directory works across PID namespaces only if IPC is shared.
        match fork(libc::CLONE_NEWPID, FencingKind::PidNamespace) {
            Ok(init) => return Ok((FencingKind::PidNamespace, init)),
            Err(e) => pid_namespace = namespace_denied_errno(&e)?,
        }
        match fork(libc::CLONE_NEWPID | libc::CLONE_NEWUSER, FencingKind::PidNamespace) {
            Ok(init) => match write_user_maps(init.pid, spec) {
                Ok(()) => return Ok((FencingKind::PidNamespace, init)),
                Err(e) => {
                    init.abandon();
                    user_namespace = sys::errno_of(&e);
                }
            },
            Err(e) => user_namespace = namespace_denied_errno(&e)?,
        }
    }
    if spec.best_effort && wanted(FencingKind::BestEffort) {
        // The guard also becomes a subreaper, to kill the orphans that the init leaves behind.
        // SAFETY: integers only.
        unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1) };
        let init = fork(0, FencingKind::BestEffort).map_err(|e| GuardRefusal::Failed {
            stage: StartStage::Clone,
            errno: sys::errno_of(&e),
        })?;
        return Ok((FencingKind::BestEffort, init));
    }
    Err(GuardRefusal::NoFencing { pid_namespace, user_namespace })
}

/// Returns the `errno` if the error means that the system does not permit creating the requested
/// namespace. Any other error fails the start request.
fn namespace_denied_errno(e: &io::Error) -> Result<i32, GuardRefusal> {
    match sys::errno_of(e) {
        errno @ (libc::EPERM | libc::ENOSPC | libc::EINVAL | libc::EUSERS) => Ok(errno),
        errno => Err(GuardRefusal::Failed { stage: StartStage::Clone, errno }),
    }
}

/// Writes identity UID and GID maps for the user namespace, so that file ownership looks the same
/// inside it.
fn write_user_maps(pid: i32, spec: &StartSpec) -> io::Result<()> {
    // SAFETY: cannot fail.
    let (uid, gid) = unsafe { (libc::geteuid(), libc::getegid()) };
    let (mut uids, mut gids) = (vec![uid], vec![gid]);
    match spec.credentials.as_ref().filter(|c| c.uid != uid) {
        // Mapping other users requires CAP_SETUID and CAP_SETGID in the parent namespace.
        Some(c) => {
            uids.push(c.uid);
            gids.push(c.gid);
            gids.extend_from_slice(&c.groups);
        }
        // The kernel requires this to map a group without CAP_SETGID.
        None => fs::write(format!("/proc/{pid}/setgroups"), "deny")?,
    }
    fs::write(format!("/proc/{pid}/uid_map"), identity_map(uids))?;
    fs::write(format!("/proc/{pid}/gid_map"), identity_map(gids))
}

fn identity_map(mut ids: Vec<u32>) -> String {
    ids.sort_unstable();
    ids.dedup();
    ids.iter().map(|id| format!("{id} {id} 1\n")).collect()
}

impl ProcessTree {
    /// Returns the fencing method in use.
    pub fn kind(&self) -> FencingKind {
        self.kind
    }

    pub fn init_pid(&self) -> i32 {
        self.init_pid
    }

    /// Returns the postmaster's PID, if known.
    pub fn postmaster_pid(&self) -> Option<i32> {
        self.postmaster.as_ref().and_then(|(pid, _)| *pid)
    }

    pub fn state(&self) -> TreeState {
        self.state
    }

    /// Returns the descriptors to poll for the init's messages and for its exit. Both are `None`
    /// once it has exited.
    pub fn poll_fds(&self) -> [Option<BorrowedFd<'_>>; 2] {
        [self.control.as_fd(), self.init.as_fd()].map(|fd| (!self.init_dead).then_some(fd))
    }

    /// Checks whether the postmaster's parent process has exited while other PostgreSQL processes
    /// may remain. Only polling can detect their exit.
    pub fn is_exiting(&self) -> bool {
        self.init_dead && !matches!(self.state, TreeState::Empty(_))
    }

    /// Returns the file descriptor with which the guard's client proves that all PostgreSQL
    /// processes have exited.
    pub fn proof_fd(&self) -> BorrowedFd<'_> {
        self.init.as_fd()
    }

    /// Receives one message from the init process, the postmaster's parent. Returns `None` if none
    /// is pending.
    pub fn read_control(&mut self) -> Option<InitMessage> {
        let mut buf = [0u8; init::MESSAGE_BYTES_MAX];
        let (n, passed) = socket::recv_with_fd(self.control.as_fd(), &mut buf).ok()?;
        let message = InitMessage::decode(buf.get(..n)?)?;
        match message {
            InitMessage::Started => {
                if let Some(pidfd) = passed {
                    let pid = sys::pidfd_pid(pidfd.as_fd()).unwrap_or_default();
                    self.postmaster = Some((pid, pidfd));
                }
                self.state = TreeState::Running;
            }
            InitMessage::Exited(status) => {
                if let Some(exit) = ProcessExit::from_wait_status(status) {
                    self.exit = Some(exit);
                    self.state = TreeState::PostmasterExited(exit);
                }
                self.postmaster = None;
            }
            InitMessage::Failed(..) => {}
        }
        Some(message)
    }

    /// Reaps the init process (the postmaster's parent) and kills any remaining PostgreSQL
    /// processes. Call it when the init's pidfd becomes readable, and repeatedly until the state is
    /// `Empty`.
    pub fn reap(&mut self) {
        if !self.init_dead {
            self.init_dead = true;
            self.postmaster = None;
            sys::wait_child(self.init_pid, false);
        }
        let empty = match self.kind {
            // The init of a PID namespace finishes exiting only after all other processes in it are
            // gone.
            FencingKind::PidNamespace => true,
            FencingKind::BestEffort => kill_orphans(),
        };
        if empty {
            self.state = TreeState::Empty(self.exit);
        }
    }

    /// Sends `signal` to the postmaster.
    pub fn signal(&self, signal: i32) -> Result<(), GuardRefusal> {
        let (_, pidfd) = self.postmaster.as_ref().ok_or(GuardRefusal::NotRunning)?;
        sys::pidfd_send_signal(pidfd.as_fd(), signal)
            .map_err(|e| GuardRefusal::System { errno: sys::errno_of(&e) })
    }

    /// Kills the postmaster's whole process tree. [`ProcessTree::reap`] detects when it has exited.
    pub fn kill(&self) -> Result<(), GuardRefusal> {
        if self.init_dead {
            return Ok(());
        }
        sys::pidfd_send_signal(self.init.as_fd(), libc::SIGKILL)
            .map_err(|e| GuardRefusal::System { errno: sys::errno_of(&e) })
    }
}

/// Kills and reaps the PostgreSQL processes that were reparented to this process when the
/// postmaster's parent died. Returns true if none remain.
fn kill_orphans() -> bool {
    // The children of a killed process are reparented to us too, so the caller must repeat this.
    let children = fs::read_to_string("/proc/thread-self/children").unwrap_or_default();
    for pid in children.split_ascii_whitespace().filter_map(|pid| pid.parse::<i32>().ok()) {
        // SAFETY: this is our own unreaped child, so its PID cannot have been reused.
        unsafe { libc::kill(pid, libc::SIGKILL) };
    }
    while sys::wait_child(-1, false).is_some() {}
    // SAFETY: a null status is allowed.
    let rc = unsafe { libc::waitpid(-1, std::ptr::null_mut(), libc::WNOHANG) };
    // ECHILD: no running or zombie child remains.
    rc == -1 && sys::last_errno() == libc::ECHILD
}
