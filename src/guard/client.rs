//! The agent's client for the Unix socket of the guard.
#![allow(clippy::disallowed_methods)] // talks to a real process: real time, a task of its own

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_host::fs::{self, File};
use quorate_types::lock::MutexExt;
use quorate_types::{BootTime, GuardId};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::process::Command;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use crate::daemon::exit_code;
use crate::exit_proof::{self, ProofError, TreeExitProof};
use crate::protocol::{EVENT_ID, PACKET_BYTES_MAX, Reply, Request};
use crate::refusal::GuardRefusal;
use crate::spec::StartSpec;
use crate::status::{FencingKind, GuardStatus, TreeState};
use crate::{LOG_FILE, SOCKET_FILE, socket};

/// Timeout for a request from the agent to the guard.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for asking the guard to start PostgreSQL, which includes writing the guard's record to
/// disk and executing the program.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// The guard's log file is truncated when it exceeds this size, in bytes. A guard writes only a few
/// lines.
const LOG_BYTES_MAX: u64 = 256 * 1024;
/// Maximum size in bytes of a reply from the guard, with headroom for fields that later versions
/// add.
const REPLY_BYTES_MAX: usize = 4096;

/// An error in the communication between the agent and the guard.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The guard refused the agent's request.
    #[error(transparent)]
    Refused(#[from] GuardRefusal),
    /// A request to the guard timed out. It may or may not have been executed.
    #[error("the guard did not respond within {after:?}")]
    TimedOut { after: Duration },
    /// The connection to the guard closed. It is unknown whether the guard is alive or executed the
    /// request.
    #[error("lost the connection to the guard")]
    Lost,
    /// A new guard cannot start, because another guard, or the postmaster's parent process, is
    /// running in the run directory. Attach to that guard instead.
    #[error("another guard is running in {}", run_dir.display())]
    AnotherGuard { run_dir: PathBuf },
    /// A new guard cannot start, because PostgreSQL processes of the previous one may still be
    /// running. See [`prove_empty`].
    #[error("PostgreSQL processes of a previous guard may still be running; see {}", log.display())]
    EarlierTree { log: PathBuf },
    #[error("the guard failed to start (exit code {code:?}); see {}", log.display())]
    NotStarted {
        /// Exit code of `hanode guard`, or `None` if a signal killed it.
        code: Option<i32>,
        log: PathBuf,
    },
    #[error("the guard request is too large ({bytes} bytes, maximum {PACKET_BYTES_MAX})")]
    TooLong { bytes: usize },
    #[error("unexpected reply from the guard")]
    Protocol,
    #[error("PostgreSQL processes are still running after {after:?}")]
    NotEmpty { after: Duration },
    /// The exit of all PostgreSQL processes cannot be verified: with best-effort fencing only the
    /// guard can report it, and the connection to the guard is lost.
    #[error(
        "cannot verify that all PostgreSQL processes have exited: fencing is best-effort, and \
         the connection to the guard is lost"
    )]
    NoProof,
    /// A system call or file operation failed.
    #[error("{what}: {source}")]
    Io {
        /// The system call or file operation that failed.
        what: &'static str,
        source: io::Error,
    },
}

fn io_error(what: &'static str) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::Io { what, source }
}

type ReplyWithFd = (Reply, Option<OwnedFd>);
type PendingRequests = Option<BTreeMap<u32, oneshot::Sender<ReplyWithFd>>>;

/// State of a guard connection, shared between requests and the task that reads the replies.
struct ClientState {
    fd: AsyncFd<OwnedFd>,
    /// Requests awaiting the guard's reply. `None` once the connection is lost.
    pending: Mutex<PendingRequests>,
    tree: watch::Sender<TreeState>,
    next_id: AtomicU32,
    /// Set when the guard process reports that all PostgreSQL processes under it have exited. It
    /// remains valid after the connection to the guard is lost.
    tree_exited: AtomicBool,
    proof: Mutex<Option<(FencingKind, Arc<AsyncFd<OwnedFd>>)>>,
}

/// Aborts the task that reads the guard's replies when the last client is dropped.
struct ReaderTask(tokio::task::JoinHandle<()>);

impl Drop for ReaderTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A connection to a guard. Cloning is cheap, and requests from all clones run concurrently.
/// Dropping the last clone closes the connection without affecting the guard or PostgreSQL.
#[derive(Clone)]
pub struct GuardClient {
    guard_id: GuardId,
    shared: Arc<ClientState>,
    _reader: Arc<ReaderTask>,
}

impl GuardClient {
    /// Starts a new guard, PostgreSQL's fencing process, as `binary guard ...`, and waits up to
    /// `deadline` for it to respond. The returned connection is the guard's only tie to this
    /// process.
    pub async fn spawn(
        binary: &Path,
        run_dir: &Path,
        deadline: Duration,
    ) -> Result<GuardClient, Error> {
        match timeout(deadline, Self::spawn_inner(binary, run_dir)).await {
            Ok(result) => result,
            Err(_) => Err(Error::TimedOut { after: deadline }),
        }
    }

    async fn spawn_inner(binary: &Path, run_dir: &Path) -> Result<GuardClient, Error> {
        let mut random = [0u8; 16];
        getrandom::fill(&mut random).map_err(|e| Error::Io {
            what: "could not generate a guard ID",
            source: io::Error::other(e.to_string()),
        })?;
        let guard_id = GuardId::from_bytes(random);
        let log = run_dir.join(LOG_FILE);
        let stderr = open_log(&log).map_err(io_error("could not open the guard's log file"))?;
        // Clear the environment: it may contain secrets, and the guard does not need it.
        let status = Command::new(binary)
            .arg("guard")
            .arg("--run-dir")
            .arg(run_dir)
            .args(["--guard-id", guard_id.as_str()])
            .env_clear()
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(stderr)
            .kill_on_drop(true)
            .status()
            .await
            .map_err(io_error("could not execute the guard"))?;
        match status.code() {
            Some(0) => {}
            Some(exit_code::LOCKED) => {
                return Err(Error::AnotherGuard { run_dir: run_dir.to_owned() });
            }
            Some(exit_code::EARLIER_TREE) => return Err(Error::EarlierTree { log }),
            code => return Err(Error::NotStarted { code, log }),
        }
        match Self::attach_inner(run_dir).await? {
            Some(client) if client.guard_id == guard_id => Ok(client),
            Some(_) => Err(Error::AnotherGuard { run_dir: run_dir.to_owned() }),
            None => Err(Error::NotStarted { code: None, log }),
        }
    }

    /// Connects to the guard in `run_dir`, displacing any previous client. Returns `None` if no
    /// guard is running. Use [`prove_empty`] to check for leftover PostgreSQL processes.
    pub async fn attach(run_dir: &Path, deadline: Duration) -> Result<Option<GuardClient>, Error> {
        match timeout(deadline, Self::attach_inner(run_dir)).await {
            Ok(result) => result,
            Err(_) => Err(Error::TimedOut { after: deadline }),
        }
    }

    async fn attach_inner(run_dir: &Path) -> Result<Option<GuardClient>, Error> {
        let fd = match socket::connect(&run_dir.join(SOCKET_FILE)) {
            Ok(fd) => fd,
            Err(e)
                if matches!(
                    e.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
                ) =>
            {
                return Ok(None);
            }
            Err(e) => return Err(io_error("could not connect to the guard")(e)),
        };
        let shared = Arc::new(ClientState {
            // SAFETY: an `OwnedFd` holds one descriptor, which stays open for its whole lifetime.
            fd: unsafe { AsyncFd::register(fd) }
                .map_err(|e| io_error("could not poll the guard's socket")(e.into()))?,
            pending: Mutex::new(Some(BTreeMap::new())),
            tree: watch::Sender::new(TreeState::Idle),
            next_id: AtomicU32::new(EVENT_ID),
            tree_exited: AtomicBool::new(false),
            proof: Mutex::new(None),
        });
        let reader = Arc::new(ReaderTask(tokio::spawn(read_replies(shared.clone()))));
        let status = match shared.request(Request::Status, REQUEST_TIMEOUT).await? {
            (Reply::Status(status), _) => *status,
            _ => return Err(Error::Protocol),
        };
        let client = GuardClient { guard_id: status.guard_id, shared, _reader: reader };
        if status.init_pid.is_some() {
            client.fetch_proof().await?;
        }
        Ok(Some(client))
    }

    pub fn guard_id(&self) -> &GuardId {
        &self.guard_id
    }

    /// Asks the guard process to start PostgreSQL, and waits until the postmaster has been
    /// executed. A guard starts PostgreSQL only once. After a refusal, the start can be retried if
    /// [`GuardClient::status`] reports `Idle`.
    pub async fn start(&self, spec: &StartSpec) -> Result<GuardStatus, Error> {
        let request = Request::Start(Box::new(spec.clone()));
        let status = match self.shared.request(request, START_TIMEOUT).await? {
            (Reply::Status(status), _) => *status,
            _ => return Err(Error::Protocol),
        };
        self.fetch_proof().await?;
        Ok(status)
    }

    /// Extends the kernel's fencing timer to `deadline`, at which all PostgreSQL processes are
    /// killed. Returns the deadline now in force.
    pub async fn arm(&self, deadline: BootTime) -> Result<BootTime, Error> {
        match self.shared.request(Request::Arm(deadline), REQUEST_TIMEOUT).await? {
            (Reply::Armed(in_force), _) => Ok(in_force),
            _ => Err(Error::Protocol),
        }
    }

    /// Sends signal number `sig` to the postmaster.
    pub async fn signal(&self, sig: i32) -> Result<(), Error> {
        self.expect_done(Request::Signal(sig)).await
    }

    /// Kills the postmaster and all other PostgreSQL processes. Use [`GuardClient::wait_empty`] to
    /// wait until they have exited.
    pub async fn kill(&self) -> Result<(), Error> {
        self.expect_done(Request::Kill).await
    }

    /// Queries the status of the guard and of the PostgreSQL processes under it.
    pub async fn status(&self) -> Result<GuardStatus, Error> {
        match self.shared.request(Request::Status, REQUEST_TIMEOUT).await? {
            (Reply::Status(status), _) => Ok(*status),
            _ => Err(Error::Protocol),
        }
    }

    /// Asks the guard to exit. It refuses while any PostgreSQL process under it is alive.
    pub async fn exit(&self) -> Result<(), Error> {
        self.expect_done(Request::Exit).await
    }

    async fn expect_done(&self, request: Request) -> Result<(), Error> {
        match self.shared.request(request, REQUEST_TIMEOUT).await? {
            (Reply::Done, _) => Ok(()),
            _ => Err(Error::Protocol),
        }
    }

    /// Subscribes to the state of the PostgreSQL process tree, as pushed by the guard process that
    /// supervises it. The state stays `Lost` once the connection has closed.
    pub fn watch(&self) -> watch::Receiver<TreeState> {
        self.shared.tree.subscribe()
    }

    /// Waits up to `deadline` for proof that every process of the PostgreSQL process tree has
    /// exited. This queries the kernel, so it works even if the guard has died. Succeeds at once if
    /// the guard has started nothing.
    pub async fn wait_empty(&self, deadline: Duration) -> Result<(), Error> {
        match timeout(deadline, self.wait_empty_inner()).await {
            Ok(result) => result,
            Err(_) => Err(Error::NotEmpty { after: deadline }),
        }
    }

    async fn wait_empty_inner(&self) -> Result<(), Error> {
        if self.shared.tree_exited.load(Ordering::Acquire) {
            return Ok(());
        }
        let exit_proof = self.shared.proof.lock_unpoisoned().clone();
        let exit_proof = match exit_proof {
            Some(exit_proof) => Some(exit_proof),
            None => self.fetch_proof().await?,
        };
        match exit_proof {
            None => Ok(()),
            Some((FencingKind::PidNamespace, pidfd)) => {
                pidfd
                    .readable()
                    .await
                    .map_err(io_error("could not wait for the guard's init process"))?
                    .retain_ready();
                Ok(())
            }
            Some((FencingKind::BestEffort, _)) => {
                let mut tree = self.watch();
                let ended =
                    |tree: &TreeState| matches!(tree, TreeState::Empty(_) | TreeState::Lost);
                match tree.wait_for(ended).await.as_deref() {
                    Ok(TreeState::Empty(_)) => Ok(()),
                    _ => Err(Error::NoProof),
                }
            }
        }
    }

    /// Fetches from the guard process, and caches, the file descriptor that shows when all
    /// PostgreSQL processes have exited. Returns `None` if they already have.
    async fn fetch_proof(&self) -> Result<Option<(FencingKind, Arc<AsyncFd<OwnedFd>>)>, Error> {
        let (kind, fd) = match self.shared.request(Request::PidFd, REQUEST_TIMEOUT).await {
            Ok((Reply::PidFd(kind), Some(fd))) => (kind, fd),
            Err(Error::Refused(GuardRefusal::NotRunning)) => return Ok(None),
            Err(Error::Refused(GuardRefusal::TreeEnded)) => {
                self.shared.tree_exited.store(true, Ordering::Release);
                return Ok(None);
            }
            Ok(_) => return Err(Error::Protocol),
            Err(e) => return Err(e),
        };
        // SAFETY: an `OwnedFd` holds one descriptor, which stays open for its whole lifetime.
        let fd = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }
            .map_err(|e| io_error("could not poll the guard's init process")(e.into()))?;
        let proof = (kind, Arc::new(fd));
        *self.shared.proof.lock_unpoisoned() = Some(proof.clone());
        Ok(Some(proof))
    }
}

/// Opens the guard's log file for appending, and truncates it if it has grown too large.
fn open_log(path: &Path) -> io::Result<File> {
    let file =
        fs::OpenOptions::new().own_file().append(true).create(true).mode(0o600).open(path)?;
    if file.metadata()?.len() > LOG_BYTES_MAX {
        file.set_len(0)?;
    }
    Ok(file)
}

/// Removes a request from the pending map when it completes, times out or is canceled.
struct PendingRequestGuard<'a> {
    shared: &'a ClientState,
    id: u32,
}

impl Drop for PendingRequestGuard<'_> {
    fn drop(&mut self) {
        if let Some(pending) = self.shared.pending.lock_unpoisoned().as_mut() {
            pending.remove(&self.id);
        }
    }
}

impl ClientState {
    /// Sends a request to the guard without waiting for other pending ones, then waits for its
    /// reply. A refusal is returned as an error.
    async fn request(&self, request: Request, wait: Duration) -> Result<ReplyWithFd, Error> {
        let id = loop {
            match self.next_id.fetch_add(1, Ordering::Relaxed) {
                EVENT_ID => {}
                id => break id,
            }
        };
        let mut packet = Vec::with_capacity(64);
        request.encode(id, &mut packet);
        if packet.len() > PACKET_BYTES_MAX {
            return Err(Error::TooLong { bytes: packet.len() });
        }
        let (sender, receiver) = oneshot::channel();
        self.pending.lock_unpoisoned().as_mut().ok_or(Error::Lost)?.insert(id, sender);
        let _waiting = PendingRequestGuard { shared: self, id };
        let answer = timeout(wait, async {
            match self.send(&packet).await {
                // The sender is dropped when the connection closes.
                Ok(()) => receiver.await.map_err(|_| Error::Lost),
                Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Err(Error::Lost),
                Err(e) => Err(io_error("could not send a request to the guard")(e)),
            }
        })
        .await;
        match answer {
            Err(_) => Err(Error::TimedOut { after: wait }),
            Ok(Ok((Reply::Refused(refusal), _))) => Err(Error::Refused(refusal)),
            Ok(answer) => answer,
        }
    }

    fn update_tree_state(&self, tree: TreeState) {
        if let TreeState::Empty(_) = tree {
            self.tree_exited.store(true, Ordering::Release);
        }
        self.tree.send_if_modified(|current| std::mem::replace(current, tree) != tree);
    }

    async fn send(&self, packet: &[u8]) -> io::Result<()> {
        let send = |fd: &OwnedFd| socket::send(fd.as_fd(), packet, None);
        self.fd.async_io(Interest::WRITABLE, send).await
    }
}

/// Dispatches the guard's replies to pending requests until the connection closes.
async fn read_replies(shared: Arc<ClientState>) {
    let mut buf = vec![0u8; REPLY_BYTES_MAX];
    loop {
        let read = |fd: &OwnedFd| socket::recv_with_fd(fd.as_fd(), &mut buf);
        let (n, passed_fd) = match shared.fd.async_io(Interest::READABLE, read).await {
            Ok((n, passed_fd)) if n > 0 => (n, passed_fd),
            _ => break,
        };
        // Skip messages from a newer guard that this client cannot decode.
        let Ok((id, reply)) = Reply::decode(buf.get(..n).unwrap_or_default()) else { continue };
        match &reply {
            Reply::Event(tree) => shared.update_tree_state(*tree),
            Reply::Status(status) => shared.update_tree_state(status.tree),
            _ => {}
        }
        let sender =
            shared.pending.lock_unpoisoned().as_mut().and_then(|pending| pending.remove(&id));
        if let Some(sender) = sender {
            // The receiver is gone if the request timed out.
            let _ = sender.send((reply, passed_fd));
        }
    }
    *shared.pending.lock_unpoisoned() = None;
    shared.tree.send_replace(TreeState::Lost);
}

/// Verifies that all PostgreSQL processes have exited after their guard has died, using the boot
/// ID, PIDs and start times in `guard.json` in `run_dir`. Waits up to `deadline`. With `kill`, it
/// first kills the guard and the postmaster's parent process if they remain. Otherwise it kills
/// nothing.
pub async fn prove_empty(
    run_dir: &Path,
    kill: bool,
    deadline: Duration,
) -> Result<TreeExitProof, ProofError> {
    let dir = run_dir.to_owned();
    // The blocking task enforces the deadline.
    let task = tokio::task::spawn_blocking(move || exit_proof::prove(&dir, kill, deadline));
    task.await.unwrap_or_else(|e| {
        Err(ProofError::Io { path: run_dir.to_owned(), source: io::Error::other(e) })
    })
}
