//! The event loop of the guard, PostgreSQL's fencing process. It locks the run directory, then
//! serves one client and supervises one PostgreSQL process tree.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use nix::fcntl::Flock;
use quorate_host::clock::boot_now;
use quorate_host::fs::{self, File};
use quorate_host::priority;
use quorate_types::{BootTime, GuardId};

use crate::daemon::{self, exit_code};
use crate::init::InitMessage;
use crate::process_tree::{self, ProcessTree, StartContext};
use crate::protocol::{DecodeError, EVENT_ID, PACKET_BYTES_MAX, Reply, Request};
use crate::record::GuardRecord;
use crate::refusal::GuardRefusal;
use crate::spec::StartSpec;
use crate::status::{GuardStatus, TreeState};
use crate::timer::FenceTimer;
use crate::{LOCK_FILE, SOCKET_FILE, exit_proof, socket, sys};

/// The guard exits after this long with no client and no running PostgreSQL.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Interval between checks of whether all processes have exited, for a process tree without a PID
/// namespace.
const EXIT_POLL_INTERVAL_MS: i32 = 5;
/// Maximum number of requests served before the other descriptors are polled again.
const MAX_REQUESTS_PER_POLL: u32 = 16;

/// The guard process, which supervises and fences PostgreSQL. It is single-threaded and blocks only
/// in `poll(2)`.
pub struct GuardServer {
    run_dir: PathBuf,
    record: GuardRecord,
    lock: Flock<File>,
    oom_score_adj: Option<String>,
    listener: OwnedFd,
    client: Option<OwnedFd>,
    deadline: FenceTimer,
    tree: Option<ProcessTree>,
    /// ID of the start request that is waiting for the postmaster to run.
    pending_start: Option<u32>,
    idle_since: BootTime,
    should_exit: bool,
    packet_in: Vec<u8>,
    packet_out: Vec<u8>,
}

impl GuardServer {
    /// Locks and initializes the run directory. The error is an exit code, and its cause is logged.
    pub fn new(run_dir: PathBuf, guard_id: GuardId) -> Result<GuardServer, i32> {
        let failed = |what: &'static str| {
            move |e: io::Error| daemon::fail(exit_code::FAILED, &format!("{what}: {e}"))
        };
        let lock = daemon::lock(&run_dir.join(LOCK_FILE))?;
        if let Err(e) = exit_proof::prove_holding_lock(&run_dir) {
            return Err(daemon::fail(
                exit_code::EARLIER_TREE,
                &format!(
                    "could not verify that the previous PostgreSQL processes have exited: {e}"
                ),
            ));
        }
        let record =
            GuardRecord::for_current_process(guard_id).map_err(failed("could not read /proc"))?;
        record.write(&run_dir).map_err(failed("could not write guard.json"))?;
        let path = run_dir.join(SOCKET_FILE);
        // We hold the lock, so a leftover socket cannot belong to a running guard.
        match fs::remove_file(&path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                return Err(failed("could not remove the old socket")(e));
            }
            _ => {}
        }
        let listener = socket::listen(&path).map_err(failed("could not listen on guard.sock"))?;
        let deadline = FenceTimer::new()
            .map_err(|e| failed("could not create the fencing timer")(e.into()))?;
        let oom_score_adj = daemon::protect_from_oom();
        let guard = GuardServer {
            run_dir,
            record,
            lock,
            oom_score_adj,
            listener,
            client: None,
            deadline,
            tree: None,
            pending_start: None,
            idle_since: boot_now(),
            should_exit: false,
            packet_in: vec![0; PACKET_BYTES_MAX],
            packet_out: Vec::with_capacity(1024),
        };
        priority::raise_thread(priority::GUARD_NICE);
        priority::raise_session(priority::GUARD_NICE);
        if let Err(e) = sys::lock_memory() {
            sys::log(&format!("could not lock memory: {e}"));
        }
        Ok(guard)
    }

    /// Serves requests until asked to exit or until the idle timeout expires. Returns the exit
    /// code.
    pub fn run(&mut self) -> i32 {
        sys::log(&format!("ready, guard ID {}", self.record.guard_id));
        while !self.should_exit {
            self.poll_once();
        }
        let _ = fs::remove_file(self.run_dir.join(SOCKET_FILE));
        sys::log("exiting: no PostgreSQL processes to guard");
        0
    }

    /// Waits for events and handles them. Allocates only for a start request.
    fn poll_once(&mut self) {
        let tree_fds = self.tree.as_ref().map(ProcessTree::poll_fds).unwrap_or_default();
        let [control, init] = tree_fds;
        let fds = [Some(self.listener.as_fd()), self.client.as_ref().map(|c| c.as_fd())];
        let [listener, client] = fds;
        // A negative descriptor is skipped by poll(2).
        let mut polls = [listener, client, control, init].map(|fd| libc::pollfd {
            fd: fd.map_or(-1, |fd: BorrowedFd<'_>| fd.as_raw_fd()),
            events: libc::POLLIN,
            revents: 0,
        });
        let timeout = self.poll_timeout_ms();
        // SAFETY: `polls` outlives the call.
        let rc = unsafe { libc::poll(polls.as_mut_ptr(), polls.len() as libc::nfds_t, timeout) };
        if rc < 0 && sys::last_errno() != libc::EINTR {
            // Unreachable with valid arguments. Sleep briefly to avoid a busy loop.
            #[allow(clippy::disallowed_methods)] // the guard has no runtime to block
            std::thread::sleep(Duration::from_millis(1));
        }
        let [listener, client, control, init] = polls.map(|p| rc > 0 && p.revents != 0);

        // Handle requests first, because extending the timer is urgent.
        if client {
            self.serve_client();
        }
        if control {
            self.read_control();
        }
        if init {
            // Drain the messages that the init sent before it died.
            self.read_control();
        }
        if init || self.tree.as_ref().is_some_and(ProcessTree::is_exiting) {
            self.reap_tree();
        }
        if listener {
            self.accept();
        }
        if self.is_idle() && self.idle_time_left().is_zero() {
            self.should_exit = true;
        }
    }

    fn is_idle(&self) -> bool {
        self.client.is_none() && matches!(self.tree_state(), TreeState::Idle | TreeState::Empty(_))
    }

    fn idle_time_left(&self) -> Duration {
        self.idle_since.plus(IDLE_TIMEOUT).since(boot_now())
    }

    fn poll_timeout_ms(&self) -> i32 {
        if self.tree.as_ref().is_some_and(ProcessTree::is_exiting) {
            EXIT_POLL_INTERVAL_MS
        } else if self.is_idle() {
            i32::try_from(self.idle_time_left().as_millis()).unwrap_or(i32::MAX).saturating_add(1)
        } else {
            -1
        }
    }

    fn tree_state(&self) -> TreeState {
        self.tree.as_ref().map_or(TreeState::Idle, ProcessTree::state)
    }

    /// Accepts a connection, which replaces the current one because the older client may be stuck.
    fn accept(&mut self) {
        let Ok(client) = socket::accept(self.listener.as_fd()) else { return };
        // SAFETY: cannot fail.
        let own_uid = unsafe { libc::geteuid() };
        match socket::peer_uid(&client) {
            Ok(uid) if uid == own_uid || uid == 0 => {
                self.client = Some(client);
                self.pending_start = None;
            }
            _ => sys::log("rejected a connection from another user"),
        }
    }

    fn disconnect_client(&mut self) {
        self.client = None;
        self.pending_start = None;
        self.idle_since = boot_now();
    }

    fn serve_client(&mut self) {
        for _ in 0..MAX_REQUESTS_PER_POLL {
            let Some(client) = &self.client else { return };
            let n = match socket::recv(client.as_fd(), &mut self.packet_in) {
                Ok(0) => return self.disconnect_client(),
                Ok(n) => n,
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                Err(_) => return self.disconnect_client(),
            };
            // A truncated packet reports a length greater than the buffer.
            let packet = self.packet_in.get(..n).ok_or(DecodeError::Header);
            match packet.and_then(Request::decode) {
                Ok((id, request)) => self.handle_request(id, request),
                Err(DecodeError::Unsupported(id)) => {
                    self.reply(id, &Reply::Refused(GuardRefusal::Unsupported));
                }
                Err(DecodeError::Payload(id)) => {
                    self.reply(id, &Reply::Refused(GuardRefusal::Malformed));
                }
                // A peer that speaks another protocol is not the agent.
                Err(DecodeError::Header) => {
                    self.reply(EVENT_ID, &Reply::Refused(GuardRefusal::Malformed));
                    return self.disconnect_client();
                }
            }
        }
    }

    fn handle_request(&mut self, id: u32, request: Request) {
        let reply = match request {
            Request::Arm(deadline) => self.arm(deadline).map(Reply::Armed),
            Request::Status => Ok(Reply::Status(Box::new(self.status()))),
            Request::Start(spec) => match self.start(&spec) {
                // The reply is sent once the postmaster's exec has succeeded or failed.
                Ok(()) => {
                    self.pending_start = Some(id);
                    return self.send_tree_state();
                }
                Err(refusal) => Err(refusal),
            },
            Request::Signal(signal) => match &self.tree {
                Some(tree) => tree.signal(signal).map(|()| Reply::Done),
                None => Err(GuardRefusal::NotRunning),
            },
            Request::Kill => match &self.tree {
                Some(tree) => tree.kill().map(|()| Reply::Done),
                None => Err(GuardRefusal::NotRunning),
            },
            Request::PidFd => return self.send_proof_fd(id),
            Request::Exit => match self.tree_state() {
                TreeState::Idle | TreeState::Empty(_) => {
                    self.should_exit = true;
                    Ok(Reply::Done)
                }
                _ => Err(GuardRefusal::TreeAlive),
            },
        };
        self.reply(id, &reply.unwrap_or_else(Reply::Refused));
    }

    fn arm(&mut self, deadline: BootTime) -> Result<BootTime, GuardRefusal> {
        if matches!(self.tree_state(), TreeState::Empty(_)) {
            return Err(GuardRefusal::TreeEnded);
        }
        self.deadline.arm(deadline, boot_now())
    }

    fn start(&mut self, spec: &StartSpec) -> Result<(), GuardRefusal> {
        if self.tree.is_some() {
            return Err(GuardRefusal::AlreadyStarted);
        }
        let context = StartContext {
            run_dir: &self.run_dir,
            record: &self.record,
            lock: self.lock.as_fd(),
            oom_score_adj: self.oom_score_adj.as_deref(),
        };
        let tree = process_tree::start(spec, &context)?;
        sys::log(&format!(
            "started init process {}, fencing method: {}",
            tree.init_pid(),
            tree.kind()
        ));
        self.tree = Some(tree);
        Ok(())
    }

    fn status(&self) -> GuardStatus {
        GuardStatus {
            guard_id: self.record.guard_id.clone(),
            guard_pid: self.record.guard_pid,
            init_pid: self.tree.as_ref().map(ProcessTree::init_pid),
            postmaster_pid: self.tree.as_ref().and_then(ProcessTree::postmaster_pid),
            tree: self.tree_state(),
            deadline: self.deadline.in_force(),
            fencing: self.tree.as_ref().map(ProcessTree::kind),
        }
    }

    fn send_proof_fd(&mut self, id: u32) {
        let Some(tree) = &self.tree else {
            return self.reply(id, &Reply::Refused(GuardRefusal::NotRunning));
        };
        // An empty tree needs no proof.
        if let TreeState::Empty(_) = tree.state() {
            return self.reply(id, &Reply::Refused(GuardRefusal::TreeEnded));
        }
        Reply::PidFd(tree.kind()).encode(id, &mut self.packet_out);
        let Some(client) = &self.client else { return };
        if socket::send(client.as_fd(), &self.packet_out, Some(tree.proof_fd())).is_err() {
            self.disconnect_client();
        }
    }

    fn read_control(&mut self) {
        // The init sends at most three messages.
        for _ in 0..3 {
            let Some(message) = self.tree.as_mut().and_then(ProcessTree::read_control) else {
                return;
            };
            match (message, self.pending_start.take()) {
                (InitMessage::Failed(stage, errno), id) => {
                    let refusal = GuardRefusal::Failed { stage, errno };
                    sys::log(&refusal.to_string());
                    if let Some(id) = id {
                        self.reply(id, &Reply::Refused(refusal));
                    }
                }
                (InitMessage::Started, id) => {
                    self.send_tree_state();
                    if let Some(id) = id {
                        let status = self.status();
                        self.reply(id, &Reply::Status(Box::new(status)));
                    }
                }
                (InitMessage::Exited(_), _) => self.send_tree_state(),
            }
        }
    }

    fn reap_tree(&mut self) {
        let Some(tree) = &mut self.tree else { return };
        tree.reap();
        if let TreeState::Empty(exit) = tree.state() {
            self.deadline.disarm();
            self.idle_since = boot_now();
            match exit {
                Some(exit) => {
                    sys::log(&format!("all PostgreSQL processes have exited; postmaster: {exit}"))
                }
                None => sys::log("all PostgreSQL processes were killed"),
            }
            if let Some(id) = self.pending_start.take() {
                // The init died before it could report the cause.
                self.reply(id, &Reply::Refused(GuardRefusal::TreeEnded));
            }
            self.send_tree_state();
        }
    }

    fn send_tree_state(&mut self) {
        let event = Reply::Event(self.tree_state());
        self.reply(EVENT_ID, &event);
    }

    /// Sends a reply without blocking. A client that does not read is disconnected, and can
    /// reconnect and query the status.
    fn reply(&mut self, id: u32, reply: &Reply) {
        let Some(client) = &self.client else { return };
        reply.encode(id, &mut self.packet_out);
        if socket::send(client.as_fd(), &self.packet_out, None).is_err() {
            self.disconnect_client();
        }
    }
}
