//! Shared harness of the guard tests: run directory, process inspection, waiting and cleanup.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_guard::{Credentials, GuardClient, RECORD_FILE, StartSpec, TreeState};
use tempfile::TempDir;

/// Timeout for every expected event.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Time until a deadline that a test lets expire. On a busy machine, a shorter one could pass
/// before the guard is armed, renewed or stopped.
pub const LEASE_TTL: Duration = Duration::from_secs(3);

/// Polls until the closure returns a value. Panics after [`WAIT_TIMEOUT`].
pub async fn until<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let search = async {
        loop {
            if let Some(found) = check() {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    match tokio::time::timeout(WAIT_TIMEOUT, search).await {
        Ok(found) => found,
        Err(_) => panic!("timed out after {WAIT_TIMEOUT:?} waiting for: {what}"),
    }
}

/// Waits until the client sees a tree state that `wanted` accepts.
pub async fn wait_for_tree(client: &GuardClient, wanted: impl Fn(&TreeState) -> bool) -> TreeState {
    let mut tree = client.watch();
    let waited = tokio::time::timeout(WAIT_TIMEOUT, tree.wait_for(wanted)).await;
    *waited.expect("the tree reaches the state in time").expect("the client is connected")
}

/// Returns the state letter and start time of a process, or `None` if it does not exist.
pub fn process_state(pid: i32) -> Option<(char, u64)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace();
    let state = fields.next()?.chars().next()?;
    Some((state, fields.nth(18)?.parse().ok()?))
}

/// Lists all processes in the PID namespace of `pid`, with their start times.
pub fn members(pid: i32) -> BTreeMap<i32, u64> {
    let namespace = |pid: i32| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let Some(wanted) = namespace(pid) else { return BTreeMap::new() };
    pids()
        .filter(|pid| namespace(*pid).as_ref() == Some(&wanted))
        .filter_map(|pid| Some((pid, process_state(pid)?.1)))
        .collect()
}

/// Lists the PIDs in `/proc`.
pub fn pids() -> impl Iterator<Item = i32> {
    fs::read_dir("/proc")
        .expect("/proc is mounted")
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
}

/// Returns the processes that still exist, including zombies.
pub fn remaining(members: &BTreeMap<i32, u64>) -> Vec<i32> {
    let same =
        |(pid, start): &(&i32, &u64)| process_state(**pid).is_some_and(|(_, s)| s == **start);
    members.iter().filter(same).map(|(pid, _)| *pid).collect()
}

/// Checks whether the process with this PID and start time exists and is not a zombie.
pub fn is_alive(pid: i32, start: u64) -> bool {
    process_state(pid).is_some_and(|(state, s)| s == start && state != 'Z' && state != 'X')
}

pub fn send_signal(pid: i32, signal: i32) {
    // SAFETY: `kill` takes only integers.
    let rc = unsafe { libc::kill(pid, signal) };
    assert_eq!(rc, 0, "signal {signal} to {pid}: {}", std::io::Error::last_os_error());
}

/// Sends SIGSTOP and waits until the process is stopped.
pub async fn stop(pid: i32) {
    send_signal(pid, libc::SIGSTOP);
    until("the process stops", || (process_state(pid)?.0 == 'T').then_some(())).await;
}

/// A temporary run directory. Dropping it kills its guard and process tree.
pub struct GuardEnv {
    dir: TempDir,
}

impl GuardEnv {
    pub fn new() -> GuardEnv {
        quorate_testkit::Capability::PidNamespaces.require();
        let dir = TempDir::new().expect("create a temporary directory");
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).expect("chmod");
        fs::create_dir(dir.path().join("run")).expect("mkdir");
        GuardEnv { dir }
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn run_dir(&self) -> PathBuf {
        self.dir().join("run")
    }

    /// Makes `user` the owner of the run directory and its parent.
    pub fn chown_to(&self, user: &str) -> Credentials {
        quorate_testkit::Capability::Root.require();
        let owner = Credentials::for_user(user).expect("the user exists");
        for path in [self.dir().to_owned(), self.run_dir()] {
            std::os::unix::fs::chown(path, Some(owner.uid), Some(owner.gid)).expect("chown");
        }
        owner
    }

    pub async fn spawn(&self) -> GuardClient {
        self.spawn_with(Path::new(quorate_harness::hanode_bin())).await
    }

    pub async fn spawn_with(&self, binary: &Path) -> GuardClient {
        match GuardClient::spawn(binary, &self.run_dir(), WAIT_TIMEOUT).await {
            Ok(client) => client,
            Err(e) => panic!("{e}\n{}", self.guard_log()),
        }
    }

    pub fn guard_log(&self) -> String {
        fs::read_to_string(self.run_dir().join("guard.log")).unwrap_or_default()
    }

    /// Writes a wrapper script that runs the command line `prefix`, with `HANODE` replaced by the
    /// path of the binary.
    pub fn wrapper(&self, prefix: &str) -> PathBuf {
        quorate_testkit::Capability::UserNamespaces.require();
        let path = self.dir().join("wrapper");
        let hanode = quorate_harness::hanode_bin();
        fs::write(&path, format!("#!/bin/sh\n{} \"$@\"\n", prefix.replace("HANODE", hanode)))
            .expect("write");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("chmod");
        path
    }

    pub async fn attach(&self) -> Option<GuardClient> {
        GuardClient::attach(&self.run_dir(), WAIT_TIMEOUT).await.expect("attach")
    }

    /// Returns a start spec that runs a shell script.
    pub fn sh(&self, script: &str) -> StartSpec {
        StartSpec {
            program: "/bin/sh".into(),
            argv: vec!["sh".into(), "-c".into(), script.into()],
            env: vec![("PATH".into(), "/usr/bin:/bin".into())],
            credentials: None,
            working_dir: "/".into(),
            log_file: self.dir().join("log"),
            umask: 0o077,
            best_effort: false,
            only: None,
        }
    }

    /// Returns a start spec for a tree with ordinary children and an orphan that has left its
    /// session and ignores signals.
    pub fn stubborn(&self) -> StartSpec {
        self.sh("sleep 1000 & sleep 1000 & \
             ( setsid sh -c 'trap \"\" HUP INT TERM USR1 USR2; while :; do sleep 1000; done' & ) \n\
             trap '' TERM; while :; do wait; sleep 1; done")
    }

    /// Returns the postmaster's output.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir().join("log")).unwrap_or_default()
    }

    pub fn record(&self) -> Option<serde_json::Value> {
        serde_json::from_slice(&fs::read(self.run_dir().join(RECORD_FILE)).ok()?).ok()
    }

    pub fn write_record(&self, record: &serde_json::Value) {
        fs::write(self.run_dir().join(RECORD_FILE), record.to_string()).expect("write");
    }
}

impl Drop for GuardEnv {
    fn drop(&mut self) {
        let Some(record) = self.record() else { return };
        for role in ["guard", "init"] {
            let pid =
                record[format!("{role}_pid")].as_i64().and_then(|pid| i32::try_from(pid).ok());
            let start = record[format!("{role}_starttime")].as_u64();
            if let (Some(pid), Some(start)) = (pid, start)
                && is_alive(pid, start)
            {
                // SAFETY: `kill` takes only integers.
                unsafe { libc::kill(pid, libc::SIGKILL) };
            }
        }
    }
}

/// A started process tree and its processes, including the init process.
pub struct RunningTree {
    pub client: GuardClient,
    pub guard_pid: i32,
    pub guard_start: u64,
    pub init_pid: i32,
    pub members: BTreeMap<i32, u64>,
}

impl RunningTree {
    /// Starts the stubborn tree under a new guard and waits for all its processes.
    pub async fn new(env: &GuardEnv) -> RunningTree {
        let client = env.spawn().await;
        let spec = env.stubborn();
        Self::start(client, &spec, 6).await
    }

    /// Starts `spec` and waits until its namespace has `count` processes.
    pub async fn start(client: GuardClient, spec: &StartSpec, count: usize) -> RunningTree {
        let status = client.start(spec).await.expect("start");
        assert_eq!(status.tree, TreeState::Running);
        let init_pid = status.init_pid.expect("the init PID");
        let postmaster_pid = status.postmaster_pid.expect("the postmaster PID");
        let what =
            format!("{count} processes in the tree that logs to {}", spec.log_file.display());
        let members =
            until(&what, || Some(members(init_pid)).filter(|members| members.len() >= count)).await;
        assert!(members.contains_key(&postmaster_pid), "{postmaster_pid} in {members:?}");
        assert!(!members.contains_key(&status.guard_pid));
        let guard_start = process_state(status.guard_pid).expect("find the guard").1;
        RunningTree { client, guard_pid: status.guard_pid, guard_start, init_pid, members }
    }

    /// Waits for the exit proof and verifies at once that no process is left, except an init
    /// process that is still a zombie.
    pub async fn assert_empties(&self) {
        self.client.wait_empty(WAIT_TIMEOUT).await.expect("all processes exit");
        let mut left = remaining(&self.members);
        left.retain(|pid| {
            *pid != self.init_pid || process_state(*pid).is_some_and(|(s, _)| s != 'Z')
        });
        assert_eq!(left, Vec::<i32>::new(), "processes are alive after the exit proof");
    }
}
