//! Virtual hosts with their own network, processes, shared memory and programs, which can be
//! powered off.
//!
//! A host is a PID namespace plus the related namespaces. Its init process only waits; killing it
//! makes the kernel kill all other processes at once. The programs of the other systems are
//! overlaid on `/usr`, so none must be installed on the machine.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, User};
use quorate_harness::reaper::Reaper;
use quorate_harness::{Endpoint, PrivateNetwork, Proc, write_file};
use quorate_types::lock::MutexExt;

use crate::{create_server_dir, machine, server_user};

/// Default PostgreSQL port.
pub const PORT: u16 = 5432;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// Init script of a host. `$1` is the host's directory, and `$2` holds the programs of the other
/// systems.
const INIT_SCRIPT: &str = r#"
set -e
mount -t tmpfs -o mode=1777 tmpfs /dev/shm
[ ! -d "$2/usr" ] || mount -t overlay -o "lowerdir=$2/usr:/usr" overlay /usr
mkdir -p /run/postgresql
mount --bind "$1/run" /run/postgresql
echo up
while :; do sleep 3600 & wait; done
"#;

/// A set of virtual hosts. Dropping it kills all their processes and removes their directory.
pub struct VirtualHosts {
    dir: PathBuf,
    network: PrivateNetwork,
    programs: PathBuf,
    owner: User,
    running: Vec<Mutex<Option<RunningHost>>>,
    services: Mutex<Vec<Child>>,
    reaper: Option<Reaper>,
}

/// A powered-on host.
struct RunningHost {
    /// Process that created the namespaces and waits for their init process.
    launcher: Child,
    /// PID of the init process, as seen from outside the namespace.
    init: Pid,
}

impl VirtualHosts {
    /// Starts one host per network namespace. `programs` is the directory that
    /// `scripts/get-ha-systems.sh` prints.
    pub fn start(network: PrivateNetwork, programs: PathBuf) -> VirtualHosts {
        let dir = create_server_dir();
        let reaper = Some(Reaper::watch(&dir));
        let owner = server_user().expect("creating virtual hosts requires root");
        let running = (0..network.count()).map(|_| Mutex::default()).collect();
        let services = Mutex::default();
        let hosts = VirtualHosts { dir, network, programs, owner, running, services, reaper };
        for i in 0..hosts.network.count() {
            for host_dir in [hosts.host_dir(i), hosts.host_dir(i).join("run")] {
                fs::create_dir(&host_dir).expect("create a directory");
                hosts.set_owner(&host_dir);
            }
            hosts.boot(i);
        }
        hosts
    }

    // ---- paths and addresses ----

    /// Returns the parent directory of all hosts.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the directory that holds all files of host `i` (zero-based).
    pub fn host_dir(&self, i: usize) -> PathBuf {
        self.dir.join(VirtualHosts::name(i))
    }

    pub fn name(i: usize) -> String {
        format!("h{}", i + 1)
    }

    pub fn address(i: usize) -> String {
        PrivateNetwork::host(i)
    }

    /// Returns the Unix socket of a PostgreSQL on host `i` that uses Debian's socket directory.
    pub fn socket(&self, i: usize) -> Endpoint {
        Endpoint { host: self.host_dir(i).join("run").display().to_string(), port: PORT }
    }

    /// Writes a file on host `i`, owned by the PostgreSQL user, and returns its path.
    pub fn write(&self, i: usize, name: &str, text: &str) -> String {
        let file = self.host_dir(i).join(name);
        write_file(&file, text, 0o600);
        self.set_owner(&file);
        file.display().to_string()
    }

    fn set_owner(&self, path: &Path) {
        let (uid, gid) = (self.owner.uid.as_raw(), self.owner.gid.as_raw());
        chown(path, Some(uid), Some(gid)).expect("chown");
    }

    // ---- power and network ----

    /// Powers on host `i`, with only its init process running.
    pub fn boot(&self, i: usize) {
        let namespace = self.network.namespace(i);
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/proc/{}/fd/{namespace}", std::process::id()));
        command.args(["unshare", "--mount", "--ipc", "--pid", "--fork", "--kill-child"]);
        command.args(["--mount-proc", "sh", "-c", INIT_SCRIPT, "host"]);
        command.arg(self.host_dir(i)).arg(&self.programs).current_dir("/");
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut launcher = command.spawn().expect("nsenter");
        let mut line = String::new();
        let out = launcher.stdout.take().expect("stdout is piped");
        BufReader::new(out).read_line(&mut line).expect("read the launcher's output");
        assert_eq!(line, "up\n", "{} did not start", VirtualHosts::name(i));
        let children = format!("/proc/{0}/task/{0}/children", launcher.id());
        let children = fs::read_to_string(children).expect("find the host's init process");
        let init = children.split_ascii_whitespace().next().and_then(|pid| pid.parse().ok());
        let init = Pid::from_raw(init.expect("find the host's init process"));
        *self.running(i) = Some(RunningHost { launcher, init });
    }

    /// Powers off host `i`, killing all its processes at once.
    pub fn kill(&self, i: usize) {
        let Some(mut running) = self.running(i).take() else { return };
        let _ = kill(running.init, Signal::SIGKILL);
        // Returns once the namespace is empty.
        let _ = running.launcher.wait();
    }

    /// Kills only the postmaster that runs in `data_dir`.
    pub fn kill_postmaster(&self, data_dir: &Path) {
        let file = fs::read_to_string(data_dir.join("postmaster.pid")).expect("postmaster.pid");
        // The file holds the PID inside the host's namespace.
        let inner: i32 =
            file.lines().next().and_then(|l| l.parse().ok()).expect("parse the postmaster's PID");
        let runs_there =
            |pid: &i32| fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd == *data_dir);
        let entries = fs::read_dir("/proc").expect("/proc");
        let mut found = entries
            .filter_map(|e| e.ok()?.file_name().to_str()?.parse::<i32>().ok())
            .filter(runs_there)
            .filter_map(Proc::find);
        let postmaster = found.find(|p| p.inner_pid() == Some(inner));
        postmaster.expect("find the postmaster").signal(libc::SIGKILL);
    }

    /// Sets the network link of host `i` up or down.
    pub fn set_link(&self, i: usize, on: bool) {
        self.network.switch(i)(on);
    }

    fn running(&self, i: usize) -> std::sync::MutexGuard<'_, Option<RunningHost>> {
        self.running[i].lock_unpoisoned()
    }

    // ---- programs ----

    /// Builds a command that runs on host `i` as the PostgreSQL user.
    pub fn command(&self, i: usize, program: &str) -> Command {
        let (uid, gid) = (self.owner.uid, self.owner.gid);
        self.enter(i, &[format!("--setuid={uid}"), format!("--setgid={gid}")], program)
    }

    /// Builds a command that runs on host `i` as root.
    pub fn root_command(&self, i: usize, program: &str) -> Command {
        self.enter(i, &[], program)
    }

    fn enter(&self, i: usize, user_args: &[String], program: &str) -> Command {
        let init = self.running(i).as_ref().map(|r| r.init).expect("the host is running");
        let path = [&self.programs.join("patroni/bin"), &machine::postgres_bin()]
            .map(|dir| format!("{}:", dir.display()))
            .concat();
        let mut command = Command::new("nsenter");
        command.arg(format!("--target={init}")).args(["--mount", "--ipc", "--net", "--pid"]);
        command.args(user_args).arg("--").arg(program);
        let host_dir = self.host_dir(i);
        command.env_clear().env("PATH", path + "/usr/sbin:/usr/bin:/sbin:/bin");
        command.env("HOME", &host_dir).env("TMPDIR", &host_dir).env("XDG_RUNTIME_DIR", &host_dir);
        command.env("LANG", "C.UTF-8").current_dir("/").stdin(Stdio::null());
        command
    }

    /// Starts a service. Its output goes to `NAME.log` in the host's directory.
    pub fn start_service(&self, i: usize, name: &str, mut command: Command) {
        let log = self.host_dir(i).join(format!("{name}.log"));
        let log = File::options().create(true).append(true).open(log).expect("open the log file");
        command.stdout(log.try_clone().expect("duplicate the file descriptor")).stderr(log);
        let service = command.spawn().unwrap_or_else(|e| panic!("{name}: {e}"));
        let mut services = self.services.lock_unpoisoned();
        // Reap the services of killed hosts.
        services.retain_mut(|s| matches!(s.try_wait(), Ok(None)));
        services.push(service);
    }
}

/// Runs a command and returns its output. Panics on failure.
pub async fn run(command: Command) -> String {
    try_run(command).await.unwrap_or_else(|error| panic!("{error}"))
}

/// Runs a command and returns its output or an error message.
pub async fn try_run(command: Command) -> Result<String, String> {
    let what = format!("{:?}", command.get_args().collect::<Vec<_>>());
    let mut command = tokio::process::Command::from(command);
    let output = tokio::time::timeout(COMMAND_TIMEOUT, command.kill_on_drop(true).output()).await;
    let output = output.map_err(|_| format!("{what} timed out after {COMMAND_TIMEOUT:?}"))?;
    let output = output.map_err(|e| format!("{what}: {e}"))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    match output.status.success() {
        true => Ok(out),
        false => Err(format!("{what}: {}\n{out}\n{err}", output.status)),
    }
}

impl Drop for VirtualHosts {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let show = r#"tail -n 25 "$1"/*.log "$1"/h*/*.log"#;
            let _ = Command::new("sh").args(["-c", show, "sh"]).arg(&self.dir).status();
        }
        for i in 0..self.running.len() {
            self.kill(i);
        }
        for service in self.services.lock_unpoisoned().iter_mut() {
            let _ = service.wait();
        }
        let _ = fs::remove_dir_all(&self.dir);
        drop(self.reaper.take());
    }
}
