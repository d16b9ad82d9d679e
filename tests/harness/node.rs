//! One node of a test cluster: its files, its daemon and its member's process tree.

use std::fs::File;
use std::io::Write as _;
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use quorate_config::{Config, Secret};
use quorate_net::NodeIdentity;
use quorate_types::lock::MutexExt;

use crate::address::{API_PORT, SQL_PORT};
use crate::client::Endpoint;
use crate::config::{self, CLUSTER};
use crate::process::Proc;
use crate::tree::Tree;
use crate::{STEP_TIMEOUT, hanode_bin, poll_until};

/// Library from Debian's `libfaketime` package, which shifts the wall clock of a process.
#[cfg(target_arch = "x86_64")]
const FAKETIME_LIBRARY: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
#[cfg(not(target_arch = "x86_64"))]
const FAKETIME_LIBRARY: &str = "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1";

pub struct Node {
    /// Index of the node, from 0.
    pub index: usize,
    /// Node name: `n1`, `n2`, ...
    pub name: String,
    /// Member name: `a`, `b`, ...
    pub member: String,
    /// IP address.
    pub host: String,
    /// See [`config::Options::isolated`].
    pub isolated: bool,
    root: PathBuf,
    data_dir: &'static str,
    namespace: Option<RawFd>,
    /// Daemon binary to run instead of the one under test.
    program: Mutex<Option<PathBuf>>,
    child: Mutex<Option<Child>>,
}

impl Node {
    /// Describes node `index` of the cluster in `root`, without starting it. The daemon will run in
    /// `namespace` if one is given.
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

    // ---- paths ----

    /// Returns the path of the configuration file.
    pub fn config(&self) -> PathBuf {
        self.root.join(format!("{}.toml", self.name))
    }

    /// Returns the path of the daemon log, which spans all restarts.
    pub fn log_path(&self) -> PathBuf {
        self.root.join(format!("{}.log", self.name))
    }

    /// Returns the node's state directory.
    pub fn state_dir(&self) -> PathBuf {
        self.root.join(&self.name)
    }

    /// Returns the directory with the agent's state for the member.
    pub fn member_dir(&self) -> PathBuf {
        self.state_dir().join("member").join(format!("{CLUSTER}.{}", self.member))
    }

    /// PGDATA.
    pub fn data_dir(&self) -> PathBuf {
        self.state_dir().join(self.data_dir)
    }

    /// Returns the node's Prometheus metrics, or `None` if it does not respond.
    pub async fn metrics(&self) -> Option<String> {
        self.http_get("/metrics").await
    }

    /// Returns the whole response to an HTTP request, or `None` if the node does not respond.
    pub async fn http_get(&self, path: &str) -> Option<String> {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

        let mut stream = tokio::net::TcpStream::connect((self.host.as_str(), 8008)).await.ok()?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.ok()?;
        let mut text = String::new();
        tokio::time::timeout(crate::STEP_TIMEOUT, stream.read_to_string(&mut text))
            .await
            .ok()?
            .ok()?;
        Some(text)
    }

    /// Returns the identity that the node presents to other nodes.
    pub fn identity(&self) -> NodeIdentity {
        let config = Config::load(&self.config()).expect("load the node configuration");
        let secret = Secret::load(&config.secret_file).expect("read the shared secret");
        quorate_node::identity(&config.control_plane, &self.name, &secret)
            .expect("derive the node's identity")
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

    /// Returns the `host:port` of the API.
    pub fn api(&self) -> String {
        format!("{}:{API_PORT}", self.host)
    }

    /// Returns the PostgreSQL endpoint.
    pub fn sql(&self) -> Endpoint {
        Endpoint { host: self.host.clone(), port: SQL_PORT }
    }

    /// Returns the contents of the daemon log.
    pub fn daemon_log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.log_path()).unwrap_or_default()).into_owned()
    }

    /// Returns the contents of all server log files, concatenated.
    pub fn postgres_log(&self) -> String {
        let Ok(entries) = std::fs::read_dir(self.log_dir()) else { return String::new() };
        let mut paths: Vec<PathBuf> = entries.filter_map(|e| Some(e.ok()?.path())).collect();
        paths.sort();
        let text = |p: &PathBuf| {
            String::from_utf8_lossy(&std::fs::read(p).unwrap_or_default()).into_owned()
        };
        paths.iter().map(text).collect()
    }

    /// Installs another PostgreSQL major version on this node; see [`config::Options::major`].
    pub fn install_postgres(&self, major: u32) {
        quorate_testkit::majors::install(&config::install_root(&self.root, &self.name), major);
    }

    /// Removes a PostgreSQL major version from this node.
    pub fn uninstall_postgres(&self, major: u32) {
        let dir = config::install_root(&self.root, &self.name).join(major.to_string());
        std::fs::remove_dir_all(dir).expect("remove the link to the installation");
    }

    /// Returns the major version of the data directory, or `None` if there is no data.
    pub fn data_major(&self) -> Option<u32> {
        std::fs::read_to_string(self.data_dir().join("PG_VERSION")).ok()?.trim().parse().ok()
    }

    // ---- private disk ----

    /// Gives the node's processes a directory of their own at [`Node::private_disk_mount_point`],
    /// from the next start on. A tablespace has the same path on every member.
    pub fn add_private_disk(&self) {
        quorate_testkit::Capability::Mounts.require();
        for dir in [self.private_disk(), self.private_disk_mount_point()] {
            std::fs::create_dir_all(dir).expect("create the directories of a private disk");
        }
    }

    /// Returns the path of the private disk as the node's processes see it, the same on all nodes.
    pub fn private_disk_mount_point(&self) -> PathBuf {
        self.root.join("private")
    }

    /// Returns the path of the private disk as the test sees it.
    pub fn private_disk(&self) -> PathBuf {
        self.root.join(format!("{}.private", self.name))
    }

    // ---- hardware ----

    /// Makes the node's processes see this UUID in the firmware, from the next start on.
    pub fn set_hardware_uuid(&self, uuid: &str) {
        let dir = self.device_classes().join("dmi/id");
        std::fs::create_dir_all(&dir).expect("create the directory of the UUID");
        std::fs::write(dir.join("product_uuid"), format!("{uuid}\n")).expect("write the UUID");
    }

    /// Appends a record to the kernel log that the node's processes see. The first call replaces the
    /// host's log, from the next start on.
    pub fn write_kernel_log(&self, record: &str) {
        let log = File::options().create(true).append(true).open(self.kernel_log());
        let written = log.and_then(|mut log| log.write_all(format!("{record}\n").as_bytes()));
        written.expect("write the kernel log");
    }

    pub fn clear_kernel_log(&self) {
        std::fs::write(self.kernel_log(), "").expect("clear the kernel log");
    }

    fn kernel_log(&self) -> PathBuf {
        self.root.join(format!("{}.kmsg", self.name))
    }

    fn device_classes(&self) -> PathBuf {
        self.root.join(format!("{}.class", self.name))
    }

    // ---- clock ----

    fn clock(&self) -> PathBuf {
        self.root.join(format!("{}.clock", self.name))
    }

    /// Checks whether the node's processes use a fake clock.
    pub fn has_clock(&self) -> bool {
        self.clock().exists()
    }

    /// Offsets the node's wall clock by `seconds`. Running processes follow only if an offset was
    /// set before they started. Returns whether `libfaketime` is available.
    pub fn set_clock(&self, seconds: i64) -> bool {
        let available = Path::new(FAKETIME_LIBRARY).exists();
        if available {
            std::fs::write(self.clock(), format!("{seconds:+}\n"))
                .expect("write the clock offset file");
        }
        available
    }

    // ---- the daemon ----

    /// Selects the daemon binary for the next start. `None` selects the one under test.
    pub fn install(&self, program: Option<PathBuf>) {
        *self.program.lock_unpoisoned() = program;
    }

    /// Whether the daemon is the one built from this source tree, and not another version.
    pub fn runs_built_daemon(&self) -> bool {
        let installed = self.program.lock_unpoisoned().is_some();
        !installed && std::env::var_os("HANODE_BIN").is_none()
    }

    /// Builds a `hanode` command that runs in this node's network namespace.
    pub fn hanode(&self, arguments: &[&str]) -> Command {
        use std::os::unix::process::CommandExt;
        let program = self.program.lock_unpoisoned().clone();
        let mut command = Command::new(program.unwrap_or_else(|| hanode_bin().into()));
        command.args(arguments).current_dir("/").stdin(Stdio::null());
        if self.has_clock() {
            command
                .env("LD_PRELOAD", FAKETIME_LIBRARY)
                .env("FAKETIME_TIMESTAMP_FILE", self.clock());
            // Leases use the time since boot, which cannot be set.
            command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("FAKETIME_CACHE_DURATION", "1");
        }
        if self.isolated {
            crate::isolation::isolate(&mut command, Some(&self.root));
        }
        if self.private_disk().exists() {
            let (disk, mount_point) = (self.private_disk(), self.private_disk_mount_point());
            crate::isolation::bind_privately(&mut command, &disk, &mount_point);
        }
        let hardware = [(self.device_classes(), "/sys/class"), (self.kernel_log(), "/dev/kmsg")];
        for (source, target) in hardware.into_iter().filter(|(source, _)| source.exists()) {
            command.env_remove("container").env_remove("KUBERNETES_SERVICE_HOST");
            crate::isolation::bind_privately(&mut command, &source, Path::new(target));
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

    /// Starts the daemon, appending to its log.
    pub fn start(&self) {
        let mut child = self.child.lock_unpoisoned();
        if let Some(old) = child.as_mut() {
            let ended = old.try_wait().expect("poll the daemon process");
            assert!(ended.is_some(), "the daemon of {} is already running", self.name);
        }
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path())
            .expect("open the daemon log");
        let config = self.config();
        let mut command = self.hanode(&["run", "--config", config.to_str().expect("UTF-8")]);
        let err = log.try_clone().expect("duplicate the log file descriptor");
        command.stdout(log).stderr(err);
        *child = Some(command.spawn().unwrap_or_else(|e| panic!("{}: {e}", hanode_bin())));
        crate::disturbance::record();
    }

    /// Returns the daemon process. Panics if it is not running.
    pub fn daemon(&self) -> Proc {
        let child = self.child.lock_unpoisoned();
        let pid = child.as_ref().map(|c| c.id() as i32).expect("the daemon was started");
        Proc::find(pid).unwrap_or_else(|| panic!("the daemon of {} has exited", self.name))
    }

    /// Returns the backup scheduler process, if it is running.
    pub fn backup_scheduler(&self) -> Option<Proc> {
        let daemon = Some(self.daemon().pid());
        crate::process::all()
            .into_iter()
            .find(|p| p.parent() == daemon && p.title().contains("backup"))
    }

    /// Returns the daemon's exit status, or `None` while it runs.
    pub fn exit_status(&self) -> Option<ExitStatus> {
        let mut child = self.child.lock_unpoisoned();
        child.as_mut().and_then(|c| c.try_wait().expect("poll the daemon process"))
    }

    /// Waits until the daemon has exited.
    pub async fn wait_for_exit(&self, limit: Duration) -> ExitStatus {
        let what = format!("the daemon of {} exits", self.name);
        poll_until(&what, limit, || self.exit_status()).await
    }

    /// Kills only the daemon.
    pub async fn kill_daemon(&self) {
        self.daemon().signal(libc::SIGKILL);
        self.wait_for_exit(STEP_TIMEOUT).await;
    }

    /// Stops the daemon with SIGTERM, as for an upgrade. PostgreSQL keeps running.
    pub async fn terminate_daemon(&self) {
        self.daemon().signal(libc::SIGTERM);
        self.wait_for_exit(STEP_TIMEOUT).await;
    }

    /// Shuts down PostgreSQL and the daemon cleanly with `hanode stop`.
    pub async fn stop(&self) {
        let config = self.config();
        let command = self.hanode(&["stop", "--config", config.to_str().expect("UTF-8")]);
        let output = crate::run_program(command).await;
        assert_eq!(output.code, 0, "hanode stop failed on {}: {}", self.name, output.stderr);
        if self.child.lock_unpoisoned().is_some() {
            self.wait_for_exit(STEP_TIMEOUT).await;
        }
    }

    // ---- processes ----

    /// Returns the member's process tree, if it is running.
    pub fn find_tree(&self) -> Option<Tree> {
        Tree::find(&self.guard_dir(), &self.data_dir())
    }

    /// Returns the member's process tree. Panics if it is not running.
    pub fn tree(&self) -> Tree {
        self.find_tree().unwrap_or_else(|| panic!("no process tree on {}", self.name))
    }

    /// Kills all of the node's processes at once, as in a power failure.
    pub async fn kill_everything(&self) {
        let tree = self.find_tree();
        if self.exit_status().is_none() {
            self.daemon().signal(libc::SIGKILL);
        }
        if let Some(tree) = &tree {
            tree.guard.signal(libc::SIGKILL);
            tree.init.signal(libc::SIGKILL);
        }
        self.wait_for_exit(STEP_TIMEOUT).await;
        if let Some(tree) = &tree {
            tree.wait_for_exit(STEP_TIMEOUT).await;
        }
    }

    /// Freezes all of the node's processes, like a paused virtual machine.
    pub async fn freeze_everything(&self) {
        let tree = self.find_tree();
        self.daemon().freeze().await;
        if let Some(tree) = &tree {
            tree.freeze().await;
        }
    }

    /// Resumes all of the node's processes.
    pub fn thaw_everything(&self) {
        if let Some(tree) = self.find_tree() {
            tree.thaw();
        }
        self.daemon().thaw();
    }
}
