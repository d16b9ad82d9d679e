//! One node of a test cluster: its files, its daemon, its member's process tree.

use std::fs::File;
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use quorate_config::{Config, Secret};
use quorate_net::Identity;

use crate::address::{API_PORT, SQL_PORT};
use crate::client::Endpoint;
use crate::config::{self, CLUSTER};
use crate::process::Proc;
use crate::tree::Tree;
use crate::{SOON, hanode_bin, until_seen};

/// Gives a process another time of day: a library of Debian's package `libfaketime`.
#[cfg(target_arch = "x86_64")]
const CLOCK: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
#[cfg(not(target_arch = "x86_64"))]
const CLOCK: &str = "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1";

/// One node.
pub struct Node {
    /// Its number, from 0.
    pub index: usize,
    /// Its name: `n1`, `n2`, ...
    pub name: String,
    /// The name of its member: `a`, `b`, ...
    pub member: String,
    /// Its address.
    pub host: String,
    /// See [`config::Options::isolated`].
    pub isolated: bool,
    root: PathBuf,
    data_dir: &'static str,
    namespace: Option<RawFd>,
    /// The daemon's program, where it is not the one that is tested.
    program: Mutex<Option<PathBuf>>,
    child: Mutex<Option<Child>>,
}

impl Node {
    /// Node `index` of the cluster in `root`; its daemon runs in the network namespace if one is
    /// given. Nothing is started.
    pub fn new(
        index: usize,
        root: &Path,
        host: String,
        namespace: Option<RawFd>,
        data_dir: &'static str,
    ) -> Node {
        Node {
            index,
            name: config::node_name(index),
            member: config::member_name(index),
            host,
            isolated: false,
            root: root.to_path_buf(),
            data_dir,
            namespace,
            program: Mutex::default(),
            child: Mutex::new(None),
        }
    }

    // ---- places ----

    /// Its configuration file.
    pub fn config(&self) -> PathBuf {
        self.root.join(format!("{}.toml", self.name))
    }

    /// The daemon's log, of all its lives.
    pub fn log(&self) -> PathBuf {
        self.root.join(format!("{}.log", self.name))
    }

    /// Directory of everything that the node keeps.
    pub fn state_dir(&self) -> PathBuf {
        self.root.join(&self.name)
    }

    /// What its agent keeps of the member.
    pub fn member_dir(&self) -> PathBuf {
        self.state_dir().join("member").join(format!("{CLUSTER}.{}", self.member))
    }

    /// PGDATA.
    pub fn data_dir(&self) -> PathBuf {
        self.state_dir().join(self.data_dir)
    }

    /// What it shows to other nodes.
    pub fn identity(&self) -> Identity {
        let config = Config::load(&self.config()).expect("a configuration");
        let secret = Secret::load(&config.secret_file).expect("a secret");
        quorate_node::identity(&config.control_plane, &self.name, &secret).expect("an identity")
    }

    /// Directory of PostgreSQL's Unix socket.
    pub fn socket_dir(&self) -> PathBuf {
        self.run_dir().join("socket")
    }

    /// Directory of short-lived files of the member.
    pub fn run_dir(&self) -> PathBuf {
        self.state_dir().join("run").join(format!("{CLUSTER}.{}", self.member))
    }

    /// Directory of PostgreSQL's logs.
    pub fn log_dir(&self) -> PathBuf {
        self.state_dir().join("log").join(format!("{CLUSTER}.{}", self.member))
    }

    fn guard_dir(&self) -> PathBuf {
        self.state_dir().join("run").join(format!("{CLUSTER}.{}.guard", self.member))
    }

    /// `host:port` of its API.
    pub fn api(&self) -> String {
        format!("{}:{API_PORT}", self.host)
    }

    /// Where its PostgreSQL listens.
    pub fn sql(&self) -> Endpoint {
        Endpoint { host: self.host.clone(), port: SQL_PORT }
    }

    /// What the daemon has logged.
    pub fn daemon_log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.log()).unwrap_or_default()).into_owned()
    }

    /// What PostgreSQL has logged, all files after each other.
    pub fn postgres_log(&self) -> String {
        let Ok(entries) = std::fs::read_dir(self.log_dir()) else { return String::new() };
        let mut paths: Vec<PathBuf> = entries.filter_map(|e| Some(e.ok()?.path())).collect();
        paths.sort();
        let text = |p: &PathBuf| {
            String::from_utf8_lossy(&std::fs::read(p).unwrap_or_default()).into_owned()
        };
        paths.iter().map(text).collect()
    }

    // ---- its clock ----

    fn clock(&self) -> PathBuf {
        self.root.join(format!("{}.clock", self.name))
    }

    /// Whether its processes have a clock of their own.
    pub fn has_clock(&self) -> bool {
        self.clock().exists()
    }

    /// Sets the clock of its processes apart from the machine's, by so many seconds. Those that run already follow only
    /// if it was set before they began. Whether that can be had here.
    pub fn set_clock(&self, seconds: i64) -> bool {
        let can = Path::new(CLOCK).exists();
        if can {
            std::fs::write(self.clock(), format!("{seconds:+}\n")).expect("a file");
        }
        can
    }

    // ---- the daemon ----

    /// From its next start on the daemon is of this version, or of the one that is tested.
    pub fn install(&self, program: Option<PathBuf>) {
        *self.program.lock().unwrap_or_else(PoisonError::into_inner) = program;
    }

    /// Whether the daemon is the one built from this source tree, and not another version.
    pub fn runs_built_daemon(&self) -> bool {
        let installed = self.program.lock().unwrap_or_else(PoisonError::into_inner).is_some();
        !installed && std::env::var_os("HANODE_BIN").is_none()
    }

    /// A run of `hanode` with these arguments, on this node's network.
    pub fn hanode(&self, arguments: &[&str]) -> Command {
        use std::os::unix::process::CommandExt;
        let program = self.program.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut command = Command::new(program.unwrap_or_else(|| hanode_bin().into()));
        command.args(arguments).current_dir("/").stdin(Stdio::null());
        if self.has_clock() {
            command.env("LD_PRELOAD", CLOCK).env("FAKETIME_TIMESTAMP_FILE", self.clock());
            // Leases count the time since the machine was started, which nobody sets.
            command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("FAKETIME_CACHE_DURATION", "1");
        }
        if self.isolated {
            crate::isolation::isolate(&mut command, Some(&self.root));
        }
        let namespace = self.namespace;
        // SAFETY: setsid and setns are async-signal-safe, and the descriptor is open in the child.
        unsafe {
            command.pre_exec(move || {
                libc::setsid();
                match namespace {
                    Some(fd) if libc::setns(fd, libc::CLONE_NEWNET) != 0 => {
                        Err(std::io::Error::last_os_error())
                    }
                    _ => Ok(()),
                }
            })
        };
        command
    }

    /// Starts the daemon. Its log is appended to.
    pub fn start(&self) {
        let mut child = self.child.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(old) = child.as_mut() {
            let ended = old.try_wait().expect("a child");
            assert!(ended.is_some(), "the daemon of {} runs already", self.name);
        }
        let log = File::options().create(true).append(true).open(self.log()).expect("a log file");
        let config = self.config();
        let mut command = self.hanode(&["run", "--config", config.to_str().expect("UTF-8")]);
        let err = log.try_clone().expect("a descriptor");
        command.stdout(log).stderr(err);
        *child = Some(command.spawn().unwrap_or_else(|e| panic!("{}: {e}", hanode_bin())));
        crate::disturbance::record();
    }

    /// The daemon; it has to run.
    pub fn daemon(&self) -> Proc {
        let child = self.child.lock().unwrap_or_else(PoisonError::into_inner);
        let pid = child.as_ref().map(|c| c.id() as i32).expect("the daemon was started");
        Proc::find(pid).unwrap_or_else(|| panic!("the daemon of {} has ended", self.name))
    }

    /// Its process for backups, if that runs.
    pub fn keeper(&self) -> Option<Proc> {
        let daemon = Some(self.daemon().pid());
        crate::process::all()
            .into_iter()
            .find(|p| p.parent() == daemon && p.title().contains("backup"))
    }

    /// How the daemon ended; `None` while it runs.
    pub fn ended(&self) -> Option<ExitStatus> {
        let mut child = self.child.lock().unwrap_or_else(PoisonError::into_inner);
        child.as_mut().and_then(|c| c.try_wait().expect("a child"))
    }

    /// Waits until the daemon has ended.
    pub async fn wait_end(&self, limit: Duration) -> ExitStatus {
        let what = format!("the end of the daemon of {}", self.name);
        until_seen(&what, limit, || self.ended()).await
    }

    /// Kills the daemon alone.
    pub async fn kill_daemon(&self) {
        self.daemon().signal(libc::SIGKILL);
        self.wait_end(SOON).await;
    }

    /// Ends the daemon as for an upgrade: PostgreSQL goes on.
    pub async fn terminate_daemon(&self) {
        self.daemon().signal(libc::SIGTERM);
        self.wait_end(SOON).await;
    }

    /// `hanode stop`: PostgreSQL and the daemon end in order.
    pub async fn stop(&self) {
        let config = self.config();
        let mut command = self.hanode(&["stop", "--config", config.to_str().expect("UTF-8")]);
        let output = tokio::task::spawn_blocking(move || command.output().expect("hanode stop"));
        let output = output.await.expect("no panic");
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "hanode stop of {}: {errors}", self.name);
        if self.child.lock().unwrap_or_else(PoisonError::into_inner).is_some() {
            self.wait_end(SOON).await;
        }
    }

    // ---- its processes ----

    /// The process tree of its member, if it runs.
    pub fn find_tree(&self) -> Option<Tree> {
        Tree::find(&self.guard_dir(), &self.data_dir())
    }

    /// The process tree of its member; it has to run.
    pub fn tree(&self) -> Tree {
        self.find_tree().unwrap_or_else(|| panic!("no process tree on {}", self.name))
    }

    /// Kills everything of the node at once, as the loss of its power would.
    pub async fn kill_everything(&self) {
        let tree = self.find_tree();
        if self.ended().is_none() {
            self.daemon().signal(libc::SIGKILL);
        }
        if let Some(tree) = &tree {
            tree.guard.signal(libc::SIGKILL);
            tree.init.signal(libc::SIGKILL);
        }
        self.wait_end(SOON).await;
        if let Some(tree) = &tree {
            tree.gone(SOON).await;
        }
    }

    /// Stops every process of the node, as the pause of a virtual machine would.
    pub async fn freeze_everything(&self) {
        let tree = self.find_tree();
        self.daemon().freeze().await;
        if let Some(tree) = &tree {
            tree.freeze().await;
        }
    }

    /// Lets every process of the node go on.
    pub fn thaw_everything(&self) {
        if let Some(tree) = self.find_tree() {
            tree.thaw();
        }
        self.daemon().thaw();
    }
}
