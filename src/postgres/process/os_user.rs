//! The OS user that PostgreSQL's programs run as, and running commands as that user.
//!
//! Handles the user switch, a clean environment and timeouts. No child process is left behind: each
//! command has its own process group, which is killed when the command times out or its future is
//! dropped. Passwords are never passed as arguments, because every user on the host can see those.

use std::collections::BTreeMap;
use std::ffi::{CString, OsStr, OsString};
use std::future::Future;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use quorate_host::fs::AssumedUser;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use super::watchdog::{ProgressSign, Watchdog};

/// Maximum amount of a command's output to keep. The end is kept, because that is where the error
/// is.
const OUTPUT_BYTES_MAX: usize = 256 << 10;
/// Maximum amount of output to include in an error message.
const EXCERPT_BYTES_MAX: usize = 2000;

/// Errors from resolving the OS user or running a command.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("OS user {name:?} does not exist; create it, or set run_as to another user")]
    NoSuchUser { name: String },
    /// PostgreSQL refuses to run as root, and we must not silently choose another user.
    #[error("PostgreSQL cannot run as root; set run_as to another OS user")]
    Root,
    /// Only root can run commands as another user.
    #[error(
        "cannot run PostgreSQL as OS user {wanted:?}: this process runs as {current:?}, and only \
         root can switch users"
    )]
    NotRoot {
        current: String,
        /// The OS user that PostgreSQL is configured to run as.
        wanted: String,
    },
    #[error("could not look up the OS user: {0}")]
    Lookup(#[from] nix::Error),
    #[error("could not execute {}: {source}", program.display())]
    Spawn { program: PathBuf, source: std::io::Error },
    #[error("{program} timed out after {deadline:?} and was killed{excerpt}")]
    Timeout {
        program: String,
        deadline: Duration,
        /// The end of the program's output.
        excerpt: String,
    },
    /// The program exited unsuccessfully.
    #[error("{program} failed ({status}){excerpt}")]
    Failed {
        program: String,
        /// Exit status as text.
        status: String,
        /// The end of the program's output.
        excerpt: String,
    },
    /// Reading the program's output or writing its input failed.
    #[error("could not communicate with {program}: {source}")]
    Io { program: String, source: std::io::Error },
}

/// An OS user that commands and file operations run as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OsUser {
    name: String,
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
    home: PathBuf,
    needs_switch: bool,
}

impl OsUser {
    /// Resolves the user that PostgreSQL runs as. As root, that is the configured user, or
    /// `postgres` by default. Otherwise, it is the current user, and a configured name must match.
    pub fn resolve(configured: Option<&str>) -> Result<Self, Error> {
        let current = Self::current()?;
        if current.uid != 0 {
            return match configured {
                Some(wanted) if wanted != current.name => {
                    Err(Error::NotRoot { current: current.name, wanted: wanted.to_owned() })
                }
                _ => Ok(current),
            };
        }
        let name = configured.unwrap_or("postgres");
        let user = nix::unistd::User::from_name(name)?
            .ok_or_else(|| Error::NoSuchUser { name: name.to_owned() })?;
        if user.uid.is_root() {
            return Err(Error::Root);
        }
        Self::from_entry(user, true)
    }

    /// Returns the user that this process runs as.
    pub fn current() -> Result<Self, Error> {
        let uid = nix::unistd::geteuid();
        match nix::unistd::User::from_uid(uid)? {
            Some(user) => Self::from_entry(user, false),
            // A container may run us under a UID without a passwd entry.
            None => Ok(Self {
                name: uid.to_string(),
                uid: uid.as_raw(),
                gid: nix::unistd::getegid().as_raw(),
                groups: Vec::new(),
                home: PathBuf::from("/"),
                needs_switch: false,
            }),
        }
    }

    fn from_entry(user: nix::unistd::User, needs_switch: bool) -> Result<Self, Error> {
        let name = CString::new(user.name.as_str())
            .map_err(|_| Error::NoSuchUser { name: user.name.clone() })?;
        let groups = nix::unistd::getgrouplist(&name, user.gid)?;
        Ok(Self {
            name: user.name,
            uid: user.uid.as_raw(),
            gid: user.gid.as_raw(),
            groups: groups.into_iter().map(nix::unistd::Gid::as_raw).collect(),
            home: user.dir,
            needs_switch,
        })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn uid(&self) -> u32 {
        self.uid
    }

    /// Returns the primary group ID.
    pub fn gid(&self) -> u32 {
        self.gid
    }

    /// Returns the IDs of all groups of this OS user.
    pub fn groups(&self) -> &[u32] {
        &self.groups
    }

    /// Whether commands switch to this user, which is the case if we are root.
    pub fn needs_switch(&self) -> bool {
        self.needs_switch
    }

    /// Runs `work` with this user's file permissions on a short-lived thread. If we are root,
    /// nothing that the user plants in a path, such as a symlink, can reach more than the user
    /// could. New files belong to the user. The thread keeps our signal permissions and other
    /// privileges (`setfsuid(2)`). The process cannot dump core meanwhile.
    ///
    /// # Errors
    /// The thread cannot be started or the permissions cannot be assumed. `work` has not run.
    pub fn run_as<T: Send>(&self, work: impl FnOnce() -> T + Send) -> std::io::Result<T> {
        if !self.needs_switch {
            return Ok(work());
        }
        std::thread::scope(|scope| {
            let builder = std::thread::Builder::new().name(format!("files as {}", self.name));
            let done = builder.spawn_scoped(scope, || self.with_file_rights(work))?;
            done.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Like [`OsUser::run_as`], but on the calling thread, which is cheap enough to use for each
    /// file. `work` must not start threads or tasks, because they would keep this user's
    /// permissions.
    ///
    /// # Errors
    /// The permissions cannot be assumed. `work` has not run.
    pub fn with_file_rights<T>(&self, work: impl FnOnce() -> T) -> std::io::Result<T> {
        if !self.needs_switch {
            return Ok(work());
        }
        let _user = AssumedUser::new(self.uid, self.gid, &self.groups)?;
        Ok(work())
    }

    /// Returns the environment for programs run as this user. Only the time zone is inherited, so
    /// the caller's `PG*` variables have no effect. Messages are in English because we parse some.
    pub fn environment(&self) -> BTreeMap<OsString, OsString> {
        let mut env = BTreeMap::new();
        let mut set = |k: &str, v: &OsStr| env.insert(OsString::from(k), v.to_owned());
        set("PATH", OsStr::new("/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"));
        set("LC_MESSAGES", OsStr::new("C"));
        set("HOME", self.home.as_os_str());
        set("USER", OsStr::new(&self.name));
        set("LOGNAME", OsStr::new(&self.name));
        if let Some(tz) = std::env::var_os("TZ") {
            set("TZ", &tz);
        }
        env
    }
}

/// Exit status and output of a program.
#[derive(Debug, Clone)]
pub struct Output {
    /// Whether the program exited with status 0.
    pub success: bool,
    /// Exit status as text.
    pub status: String,
    /// The last 256 KiB of the program's standard output.
    pub stdout: String,
    /// The last 256 KiB of the program's standard error.
    pub stderr: String,
}

/// Builder for running a program as a given user.
#[derive(Debug)]
pub struct Command {
    program: PathBuf,
    args: Vec<OsString>,
    env: BTreeMap<OsString, OsString>,
    user: OsUser,
    timeout: Duration,
    progress: Option<ProgressSign>,
    stdin: Vec<u8>,
    isolated: bool,
    supervised: bool,
    dir: PathBuf,
}

/// Sends a signal to a process group when dropped, unless the program is known to have exited.
struct KillGroupOnDrop(Option<i32>, libc::c_int);

impl Drop for KillGroupOnDrop {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // SAFETY: plain system call. The leader has not been reaped, so its PID has not been
            // reused.
            unsafe { libc::kill(-group, self.1) };
        }
    }
}

impl Command {
    /// Creates a command that runs `program` as `user` with a timeout.
    pub fn new(program: &Path, user: &OsUser, timeout: Duration) -> Self {
        Self {
            program: program.to_owned(),
            args: Vec::new(),
            env: user.environment(),
            user: user.clone(),
            timeout,
            progress: None,
            stdin: Vec::new(),
            isolated: false,
            supervised: false,
            dir: PathBuf::from("/"),
        }
    }

    /// Counts the timeout from the last sign of progress, instead of from the start.
    #[must_use]
    pub fn restart_timeout_on(mut self, sign: ProgressSign) -> Self {
        self.progress = Some(sign);
        self
    }

    /// Also kills the descendants that leave the program's process group, such as servers that it
    /// starts. None of them outlives the program.
    #[must_use]
    pub fn supervised(mut self) -> Self {
        self.supervised = true;
        self
    }

    /// Sets the working directory, which is `/` by default.
    #[must_use]
    pub fn current_dir(mut self, dir: &Path) -> Self {
        dir.clone_into(&mut self.dir);
        self
    }

    /// Runs the program without network access and at low CPU and I/O priority. It fails to start
    /// if the system does not permit that.
    #[must_use]
    pub fn isolated(mut self) -> Self {
        self.isolated = true;
        self
    }

    /// Adds an argument. Never a password.
    #[must_use]
    pub fn arg(mut self, arg: impl AsRef<OsStr>) -> Self {
        self.args.push(arg.as_ref().to_owned());
        self
    }

    #[must_use]
    pub fn args<I: IntoIterator<Item = S>, S: AsRef<OsStr>>(mut self, args: I) -> Self {
        self.args.extend(args.into_iter().map(|a| a.as_ref().to_owned()));
        self
    }

    /// Sets an environment variable.
    #[must_use]
    pub fn env(mut self, key: &str, value: impl AsRef<OsStr>) -> Self {
        self.env.insert(key.into(), value.as_ref().to_owned());
        self
    }

    /// Passes on the environment of this process. Use it only for Quorate's own programs.
    pub fn inherit_env(mut self) -> Self {
        self.env.extend(std::env::vars_os());
        self
    }

    /// Sets the program's standard input, which is empty by default.
    #[must_use]
    pub fn stdin(mut self, input: impl Into<Vec<u8>>) -> Self {
        self.stdin = input.into();
        self
    }

    /// Runs the program and returns its output, regardless of the exit status.
    pub async fn run(self) -> Result<Output, Error> {
        self.run_with(|_| {}).await
    }

    /// Runs the program. A nonzero exit status is an error that includes the end of the output.
    pub async fn run_ok(self) -> Result<Output, Error> {
        let program = self.name();
        check_exit_status(&program, self.run().await?)
    }

    /// Like [`Command::run`], and passes each chunk of stderr to `on_stderr` as it arrives.
    pub async fn run_with(self, on_stderr: impl FnMut(&[u8])) -> Result<Output, Error> {
        self.run_watched(on_stderr, std::future::pending()).await
    }

    /// Like [`Command::run`], but kills the program when `stop` completes. Its output is still read
    /// to the end, so the caller can tell how far it got.
    pub async fn run_until(self, stop: impl Future<Output = ()>) -> Result<Output, Error> {
        self.run_watched(|_| {}, stop).await
    }

    async fn run_watched(
        self,
        on_stderr: impl FnMut(&[u8]),
        stop: impl Future<Output = ()>,
    ) -> Result<Output, Error> {
        let (program, deadline) = (self.name(), self.timeout);
        let watchdog = Watchdog::new(deadline, self.progress);
        let (mut out, mut err) = (TailBuffer::default(), TailBuffer::default());
        let run = Box::pin(self.spawn_and_wait(&mut out, &mut err, &watchdog, on_stderr, stop));
        let status = tokio::select! {
            biased;
            status = run => Some(status?),
            () = watchdog.expired() => None,
        };
        let Some(status) = status else {
            return Err(Error::Timeout { program, deadline, excerpt: excerpt(&err.text()) });
        };
        Ok(Output {
            success: status.success(),
            status: status.to_string(),
            stdout: out.text(),
            stderr: err.text(),
        })
    }

    fn name(&self) -> String {
        self.program.file_name().unwrap_or(self.program.as_os_str()).to_string_lossy().into_owned()
    }

    async fn spawn_and_wait(
        self,
        out: &mut TailBuffer,
        err: &mut TailBuffer,
        watchdog: &Watchdog,
        mut on_stderr: impl FnMut(&[u8]),
        stop: impl Future<Output = ()>,
    ) -> Result<std::process::ExitStatus, Error> {
        let name = self.name();
        let io = |source| Error::Io { program: name.clone(), source };
        let mut command = tokio::process::Command::new(&self.program);
        command.args(&self.args).env_clear().envs(&self.env).current_dir(&self.dir);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.kill_on_drop(!self.supervised);
        // A supervisor must survive the signal, to kill the other processes.
        let signal = if self.supervised { libc::SIGTERM } else { libc::SIGKILL };
        // SAFETY: the function makes a single system call.
        unsafe { command.pre_exec(quorate_host::priority::leave_session) };
        become_user(&mut command, &self.user, self.isolated, self.supervised);
        let mut child = command
            .spawn()
            .map_err(|source| Error::Spawn { program: self.program.clone(), source })?;
        let mut group = KillGroupOnDrop(child.id().and_then(|p| i32::try_from(p).ok()), signal);
        let (stdin, stdout, stderr) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let input = self.stdin;
        let feed = async {
            if let Some(mut pipe) = stdin {
                // A program that does not read its input explains why on stderr.
                let _ = pipe.write_all(&input).await;
            }
            Ok(())
        };
        let read_out = out.fill(stdout, |_| {});
        let read_err = err.fill(stderr, |chunk| {
            watchdog.record_output();
            on_stderr(chunk);
        });
        let leader = group.0;
        if let Some(pid) = leader {
            watchdog.record_start(pid);
        }
        let stop = async {
            stop.await;
            if let Some(leader) = leader {
                // SAFETY: plain system call. The leader has not been reaped, so its PID has not
                // been reused.
                unsafe { libc::kill(-leader, signal) };
            }
            // Killing the group closes the pipes, which completes the other branch.
            std::future::pending::<()>().await;
        };
        let ended = async { tokio::try_join!(feed, read_out, read_err) };
        tokio::select! {
            ended = ended => ended.map_err(io)?,
            () = stop => ((), (), ()),
        };
        let status = child.wait().await.map_err(io)?;
        group.0 = None;
        Ok(status)
    }
}

/// Lowers the CPU and I/O priority of this thread and of the programs that it starts.
pub fn lower_thread_priority() {
    const NICE: libc::c_int = 10;
    /// The lowest I/O priority of Linux's best-effort class, `IOPRIO_CLASS_BE`.
    const LOWEST_IO_PRIORITY: libc::c_int = 2 << 13 | 7;
    const IOPRIO_WHO_PROCESS: libc::c_int = 1;
    // SAFETY: both calls take only integers; 0 means this thread. A failure changes nothing.
    unsafe {
        libc::setpriority(libc::PRIO_PROCESS, 0, NICE);
        libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, LOWEST_IO_PRIORITY);
    }
}

/// Makes a command permanently drop its privileges, with umask 077 and only the user's own groups.
fn become_user(
    command: &mut tokio::process::Command,
    user: &OsUser,
    isolated: bool,
    supervised: bool,
) {
    let (needs_switch, uid, gid, groups) =
        (user.needs_switch, user.uid, user.gid, user.groups.clone());
    let parent = i32::try_from(std::process::id()).unwrap_or_default();
    // A non-root user needs a user namespace to be allowed to unshare the network.
    let user_namespace = if needs_switch { 0 } else { libc::CLONE_NEWUSER };
    let prepare = move || {
        // SAFETY: only async-signal-safe system calls between fork and exec; the lists were
        // allocated before the fork.
        unsafe {
            let parent = if supervised { super::supervisor::interpose(parent)? } else { parent };
            libc::umask(0o077);
            if isolated && libc::unshare(libc::CLONE_NEWNET | user_namespace) != 0 {
                return Err(std::io::Error::last_os_error());
            }
            if isolated {
                lower_thread_priority();
            }
            if needs_switch
                && (libc::setgroups(groups.len(), groups.as_ptr()) != 0
                    || libc::setgid(gid) != 0
                    || libc::setuid(uid) != 0)
            {
                return Err(std::io::Error::last_os_error());
            }
            // A tool that outlived the daemon would keep writing to a directory that the next
            // daemon considers its own. Set this after the user switch, which clears it. The signal
            // fires when the spawning thread exits, and runtime threads live as long as the
            // process.
            if libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) != 0 {
                return Err(std::io::Error::last_os_error());
            }
            if libc::getppid() != parent {
                return Err(std::io::Error::from_raw_os_error(libc::ESRCH));
            }
        }
        Ok(())
    };
    // SAFETY: see above; the closure neither allocates nor takes locks.
    unsafe { command.pre_exec(prepare) };
}

/// Turns a program's unsuccessful exit status into an error.
pub fn check_exit_status(program: &str, output: Output) -> Result<Output, Error> {
    if output.success {
        return Ok(output);
    }
    let text = if output.stderr.trim().is_empty() { &output.stdout } else { &output.stderr };
    let excerpt = excerpt(text);
    Err(Error::Failed { program: program.to_owned(), status: output.status, excerpt })
}

/// Returns the end of `text`, for an error message.
fn excerpt(text: &str) -> String {
    let text = text.trim();
    if text.is_empty() {
        return String::new();
    }
    let mut from = text.len().saturating_sub(EXCERPT_BYTES_MAX);
    while !text.is_char_boundary(from) {
        from += 1;
    }
    format!(": {}", &text[from..])
}

/// A bounded buffer that keeps the end of a stream.
#[derive(Default)]
struct TailBuffer(Vec<u8>);

impl TailBuffer {
    async fn fill(
        &mut self,
        pipe: Option<impl AsyncRead + Unpin>,
        mut each: impl FnMut(&[u8]),
    ) -> std::io::Result<()> {
        let Some(mut pipe) = pipe else { return Ok(()) };
        // Allocate on the heap: an inline array would enlarge every enclosing future, some by twice
        // its size.
        let mut buffer = vec![0; 8192];
        loop {
            let n = pipe.read(&mut buffer).await?;
            if n == 0 {
                return Ok(());
            }
            each(&buffer[..n]);
            self.0.extend_from_slice(&buffer[..n]);
            if self.0.len() > 2 * OUTPUT_BYTES_MAX {
                self.0.drain(..self.0.len() - OUTPUT_BYTES_MAX);
            }
        }
    }

    fn text(&self) -> String {
        let from = self.0.len().saturating_sub(OUTPUT_BYTES_MAX);
        String::from_utf8_lossy(&self.0[from..]).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn shell(script: &str, deadline: Duration) -> Command {
        let user = OsUser::current().unwrap();
        Command::new(Path::new("/bin/sh"), &user, deadline).arg("-c").arg(script)
    }

    const LONG: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn output_and_status_are_reported() {
        let output = shell("cat; echo err >&2; umask", LONG).stdin("in\n").run().await.unwrap();
        assert_eq!(output.stdout, "in\n0077\n");
        assert_eq!(output.stderr, "err\n");
        let error = shell("echo why >&2; exit 3", LONG).run_ok().await.unwrap_err();
        assert_eq!(error.to_string(), "sh failed (exit status: 3): why");
    }

    #[tokio::test]
    async fn environment_is_not_inherited() {
        let output = shell("env", LONG).run_ok().await.unwrap();
        assert!(output.stdout.contains("LC_MESSAGES=C\n"), "{}", output.stdout);
        assert!(!output.stdout.contains("CARGO"), "{}", output.stdout);
    }

    #[tokio::test]
    async fn isolated_command_has_no_network_and_low_priority() {
        quorate_testkit::Capability::UserNamespaces.require();
        let user = OsUser::resolve(nix::unistd::geteuid().is_root().then_some("nobody")).unwrap();
        let script = "tail -n +3 /proc/net/dev | cut -d: -f1; nice";
        let shell = Command::new(Path::new("/bin/sh"), &user, LONG).args(["-c", script]);
        let stdout = shell.isolated().run_ok().await.unwrap().stdout;
        let words: Vec<_> = stdout.split_whitespace().collect();
        let [devices @ .., nice] = &words[..] else { panic!("{stdout}") };
        // The kernel adds unconnected tunnel devices to every namespace.
        assert!(devices.contains(&"lo") && !devices.iter().any(|name| name.starts_with("eth")));
        assert!(nice.parse::<i32>().unwrap() >= 10, "{stdout}");
    }

    #[tokio::test]
    async fn output_is_bounded() {
        let output = shell("yes | head -c 3000000; echo end", LONG).run_ok().await.unwrap();
        assert_eq!(output.stdout.len(), OUTPUT_BYTES_MAX);
        assert!(output.stdout.ends_with("end\n"));
    }

    #[tokio::test]
    async fn killed_program_output_is_captured() {
        let notify = Arc::new(tokio::sync::Notify::new());
        let (waiter, dir) = (notify.clone(), tempfile::tempdir().unwrap());
        let marker = dir.path().join("begun");
        let script =
            format!("echo begun >&2; touch {}; sleep 1000; echo done >&2", marker.display());
        tokio::spawn(async move {
            while !marker.exists() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            notify.notify_one();
        });
        let output = shell(&script, LONG).run_until(waiter.notified()).await.unwrap();
        assert!(!output.success);
        assert_eq!(output.stderr, "begun\n");
    }

    #[tokio::test]
    async fn timeout_kills_the_process_group() {
        // The grandchild holds the pipe open and must be killed too.
        let script = "sleep 1000 & echo $! >&2; wait";
        let error = shell(script, Duration::from_secs(3)).run().await.unwrap_err();
        let Error::Timeout { excerpt, .. } = error else { panic!("{error}") };
        let pid: i32 = excerpt.trim_start_matches(": ").parse().unwrap();
        for _ in 0..500 {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            if stat.is_empty() || stat.contains(") Z ") {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("process {pid} is still there");
    }

    #[tokio::test]
    async fn blocked_program_makes_no_progress() {
        for sign in [ProgressSign::Activity, ProgressSign::Output] {
            let blocked = shell("echo begun >&2; sleep 1000", Duration::from_millis(200));
            let run = tokio::time::timeout(LONG, blocked.restart_timeout_on(sign).run());
            assert!(matches!(run.await, Ok(Err(Error::Timeout { .. }))), "{sign:?}");
        }
    }

    #[test]
    fn run_as_applies_user_file_permissions() {
        use std::os::unix::fs::{MetadataExt, PermissionsExt};
        if !nix::unistd::geteuid().is_root() {
            return;
        }
        let user = OsUser::resolve(Some("nobody")).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mode = |mode| std::fs::Permissions::from_mode(mode);
        std::fs::set_permissions(dir.path(), mode(0o777)).unwrap();
        let (secret, made) = (dir.path().join("secret"), dir.path().join("made"));
        std::fs::write(&secret, "x").unwrap();
        // Root's group must not grant access either.
        std::fs::set_permissions(&secret, mode(0o640)).unwrap();
        assert!(user.run_as(|| std::fs::read(&secret)).unwrap().is_err());
        user.run_as(|| std::fs::write(&made, "y")).unwrap().unwrap();
        assert_eq!(std::fs::metadata(&made).unwrap().uid(), user.uid());
        assert!(std::fs::read(&secret).is_ok(), "the original permissions are restored");
        assert!(nix::sys::prctl::get_dumpable().unwrap());
    }

    #[test]
    fn unknown_users_are_refused() {
        assert!(OsUser::resolve(Some("no-such-user-here")).is_err());
        if nix::unistd::geteuid().is_root() {
            assert!(matches!(OsUser::resolve(Some("root")), Err(Error::Root)));
        }
    }
}
