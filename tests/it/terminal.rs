//! Runs `hactl` in a pseudo-terminal of a given width and checks what a user would see.

#![allow(clippy::disallowed_methods)] // tests run on tokio, over real sockets

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_domain::state::{FinishedOperation, OperationOutcome};
use quorate_harness::{STEP_TIMEOUT, poll_until};
use quorate_testkit::ChildGuard;
use quorate_types::WallMillis;

use crate::fake_node::{FakeNode, FakeServer, member};

fn hactl(endpoint: &str, args: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_hactl"));
    command.args(args.split_ascii_whitespace()).env_clear();
    command.env("XDG_CONFIG_HOME", "/nonexistent").env("TERM", "xterm-256color");
    command.env("HACTL_ENDPOINTS", endpoint);
    command
}

/// A child process whose stdin, stdout and stderr are one pseudo-terminal.
pub(crate) struct Terminal {
    child: Child,
    keyboard: File,
    output: Arc<Mutex<Vec<u8>>>,
    reader: std::thread::JoinHandle<()>,
}

impl Terminal {
    pub(crate) fn run(mut command: Command, columns: u16) -> Terminal {
        let (mut ours, mut theirs) = (0, 0);
        let size = libc::winsize { ws_row: 24, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        // SAFETY: openpty writes two descriptors, which are owned from here on.
        let (ours, theirs) = unsafe {
            let done = libc::openpty(
                &mut ours,
                &mut theirs,
                std::ptr::null_mut(),
                std::ptr::null(),
                &size,
            );
            assert_eq!(done, 0, "openpty: {}", std::io::Error::last_os_error());
            libc::fcntl(ours, libc::F_SETFD, libc::FD_CLOEXEC);
            (OwnedFd::from_raw_fd(ours), OwnedFd::from_raw_fd(theirs))
        };
        let copy = || Stdio::from(theirs.try_clone().expect("duplicate the descriptor"));
        command.stdin(copy()).stdout(copy()).stderr(copy());
        // SAFETY: both calls are async-signal-safe. They make this the controlling terminal of a
        // new session, so that Ctrl-C raises a signal.
        unsafe {
            command.pre_exec(|| {
                libc::setsid();
                libc::ioctl(0, libc::TIOCSCTTY, 0);
                Ok(())
            });
        }
        let child = command.spawn().expect("hactl");
        drop((command, theirs));
        let keyboard = File::from(ours);
        let mut screen = keyboard.try_clone().expect("duplicate the descriptor");
        let output = Arc::new(Mutex::new(Vec::new()));
        let all = output.clone();
        let reader = std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            // The read fails when the program exits.
            while let Ok(n @ 1..) = screen.read(&mut buffer) {
                all.lock().unwrap().extend_from_slice(&buffer[..n]);
            }
        });
        Terminal { child, keyboard, output, reader }
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.output.lock().unwrap()).replace("\r\n", "\n")
    }

    /// Waits until `part` appears on the screen.
    pub(crate) async fn wait_for_text(&self, part: &str) {
        let mut last = String::new();
        let what = format!("{part:?} on the screen");
        let check = || {
            last = self.text();
            last.contains(part).then_some(())
        };
        poll_until(&what, STEP_TIMEOUT, check).await;
    }

    pub(crate) fn type_text(&mut self, text: &str) {
        self.keyboard.write_all(text.as_bytes()).expect("write to the terminal");
    }

    /// Waits for the exit and returns its status with all output.
    pub(crate) async fn finish(self) -> (ExitStatus, String) {
        self.finish_within(STEP_TIMEOUT).await
    }

    pub(crate) async fn finish_within(mut self, timeout: Duration) -> (ExitStatus, String) {
        let ended = || self.child.try_wait().expect("poll the child process");
        let status = poll_until("hactl exits", timeout, ended).await;
        self.reader.join().expect("the task does not panic");
        let text = String::from_utf8_lossy(&self.output.lock().unwrap()).replace("\r\n", "\n");
        (status, text)
    }
}

/// Strips ANSI escape sequences.
fn strip_ansi(text: &str) -> String {
    let mut out = String::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        if c == '\x1b' {
            chars.by_ref().find(|c| c.is_ascii_alphabetic());
        } else {
            out.push(c);
        }
    }
    out
}

async fn run_in_terminal(
    endpoint: &str,
    args: &str,
    columns: u16,
    env: Option<(&str, &str)>,
) -> String {
    let mut command = hactl(endpoint, args);
    command.envs(env);
    let (status, text) = Terminal::run(command, columns).finish().await;
    assert!(status.success(), "{text}");
    text
}

/// Runs `hactl` with piped output and returns its exit code, stdout and stderr.
async fn piped(endpoint: &str, args: &str) -> (Option<i32>, String, String) {
    let mut command = hactl(endpoint, args);
    command.stdin(Stdio::null());
    let run = tokio::task::spawn_blocking(move || command.output().expect("hactl"));
    let out = run.await.expect("the task does not panic");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (out.status.code(), text(&out.stdout), text(&out.stderr))
}

#[tokio::test]
async fn no_line_is_wider_than_the_terminal() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let endpoint = leader.address.to_string();
    for columns in [40, 60, 80, 120] {
        for args in [
            "status",
            "history",
            "explain",
            "old-data",
            "status --topology",
            "operation list --all",
        ] {
            let text = strip_ansi(&run_in_terminal(&endpoint, args, columns, None).await);
            let too_wide = text.lines().find(|l| l.chars().count() > usize::from(columns));
            assert_eq!(too_wide, None, "{args} at {columns}:\n{text}");
        }
        let text = strip_ansi(&run_in_terminal(&endpoint, "status", columns, None).await);
        for part in ["MEMBER", "ROLE", "primary", "standby", "streaming"] {
            assert!(text.contains(part), "{part} at {columns}:\n{text}");
        }
    }
    let wide = strip_ansi(&run_in_terminal(&endpoint, "status", 250, None).await);
    let (_, pipe, _) = piped(&endpoint, "status").await;
    let header = |text: &str| text.lines().find(|l| l.starts_with("MEMBER")).map(str::to_owned);
    assert_eq!(header(&wide), header(&pipe), "all columns are shown:\n{wide}\n{pipe}");
}

#[tokio::test]
async fn colors_follow_the_terminal_and_options() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let endpoint = leader.address.to_string();
    let colored = |text: &str| text.contains("\x1b[");
    let on = async |args, env| colored(&run_in_terminal(&endpoint, args, 100, env).await);
    assert!(on("status", None).await);
    assert!(on("status", Some(("NO_COLOR", ""))).await, "an empty NO_COLOR is ignored");
    assert!(!on("status", Some(("NO_COLOR", "1"))).await);
    assert!(!on("status", Some(("TERM", "dumb"))).await);
    assert!(on("status --color always", Some(("NO_COLOR", "1"))).await);
    assert!(!on("status --color never", None).await);
    assert!(!on("status -o json", None).await);
    for args in ["status", "history", "explain", "--help", "status --color auto"] {
        let (code, out, err) = piped(&endpoint, args).await;
        assert_eq!(code, Some(0), "{err}");
        assert!(!colored(&out) && !colored(&err), "{args}: {out}{err}");
    }
    let (_, out, _) = piped(&endpoint, "status --color always").await;
    assert!(colored(&out), "{out}");
    let (code, _, err) = piped(&endpoint, "status --color sometimes").await;
    assert!(code == Some(2) && err.contains("always"), "{err}");
}

#[tokio::test]
async fn closed_pipe_exits_quietly() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let endpoint = leader.address.to_string();
    for args in ["status", "status -o json", "history", "completion bash", "status --watch"] {
        let mut command = hactl(&endpoint, args);
        // Close the pipe before the start, so that the first write fails.
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        command.stdin(Stdio::null()).stdout(writer).stderr(Stdio::piped());
        let mut child = ChildGuard::start(&mut command);
        let fake = leader.fake.clone();
        let mut n = 0;
        let status = poll_until(&format!("hactl {args} exits"), STEP_TIMEOUT, || {
            // A watch writes only when something changes.
            n += 1;
            fake.update_cluster(|cluster| cluster.next_operation += u64::from(n % 20 == 0));
            child.try_wait().expect("poll the child process")
        })
        .await;
        let mut err = String::new();
        child.stderr.take().expect("piped").read_to_string(&mut err).expect("read");
        assert_eq!((status.code(), err.as_str()), (Some(0), ""), "{args}");
    }
}

#[tokio::test]
async fn dangerous_commands_ask_for_confirmation() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let endpoint = leader.address.to_string();
    for (typed, what) in [("n\n", "no"), ("\n", "nothing"), ("\x04", "the end of the input")] {
        let mut terminal = Terminal::run(hactl(&endpoint, "switchover --to b"), 100);
        terminal.wait_for_text("Make b the primary of cluster main?").await;
        terminal.type_text(typed);
        let (status, text) = terminal.finish().await;
        assert_eq!(status.code(), Some(1), "{what}: {text}");
        assert!(text.contains("error: canceled"), "{what}: {text}");
    }
    let mut terminal = Terminal::run(hactl(&endpoint, "switchover --to b"), 100);
    terminal.wait_for_text("[y/N]").await;
    terminal.type_text("\x03");
    let (status, _) = terminal.finish().await;
    assert!(!status.success(), "Ctrl-C at a prompt cancels the command");
    assert!(leader.fake.cluster().operation.is_none(), "no operation was started");

    // Without a terminal the command is refused at once, with a hint.
    let (code, out, err) = piped(&endpoint, "switchover --to b").await;
    assert_eq!((code, out.as_str()), (Some(2), ""), "{err}");
    assert!(
        err.contains("cannot ask for confirmation") && err.contains("hint: add --yes"),
        "{err}"
    );

    let mut terminal = Terminal::run(hactl(&endpoint, "switchover --to b --no-wait"), 100);
    terminal.wait_for_text("[y/N]").await;
    terminal.type_text("y\n");
    let (status, text) = terminal.finish().await;
    assert!(status.success() && text.contains("operation 1: switchover"), "{text}");
    assert!(leader.fake.cluster().operation.is_some(), "the operation was started");
}

#[tokio::test]
async fn ctrl_c_interrupts_the_wait_but_not_the_operation() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let mut terminal = Terminal::run(hactl(&leader.address.to_string(), "switchover --yes"), 60);
    terminal.wait_for_text("operation 1: switchover to b of cluster main").await;
    // The progress line is redrawn with the elapsed time.
    poll_until("the elapsed time advances", STEP_TIMEOUT, || {
        let text = terminal.text();
        let elapsed = |line: &str| line.strip_suffix(" s")?.rsplit(' ').next()?.parse::<f64>().ok();
        let times: Vec<f64> = text.split("\r\x1b[K").filter_map(elapsed).collect();
        (times.last()? - times.first()? >= 0.5).then_some(())
    })
    .await;
    terminal.type_text("\x03");
    let (status, text) = terminal.finish().await;
    assert_eq!(status.code(), Some(4), "{text}");
    assert!(text.contains("operation 1 is still running"), "{text}");
    assert!(text.contains("hint: run `hactl operation show 1`"), "{text}");
    assert!(leader.fake.cluster().operation.is_some(), "the operation is still running");
    let long = text.split(['\r', '\n']).map(strip_ansi).find(|l| l.chars().count() > 76);
    assert_eq!(long, None, "{text}");
}

#[tokio::test]
async fn progress_in_a_pipe_is_a_line_for_each_change() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let fake = leader.fake.clone();
    let mut view = quorate_api::NodeSource::watch_view(fake.as_ref());
    let ending = tokio::spawn(async move {
        let started = view.wait_for(|v| v.state.clusters.values().any(|c| c.operation.is_some()));
        drop(started.await.unwrap());
        // Long enough for several polls that all see the same state.
        tokio::time::sleep(Duration::from_millis(700)).await;
        fake.update_cluster(|cluster| {
            let operation = cluster.operation.take().unwrap();
            let at = WallMillis(operation.at.0 + 700);
            let outcome = OperationOutcome::Done { primary: member("b") };
            cluster.finished.push_back(FinishedOperation { operation, outcome, at });
        });
    });
    let (code, out, err) = piped(&leader.address.to_string(), "switchover --yes --to b").await;
    ending.await.unwrap();
    assert_eq!((code, out.as_str()), (Some(0), "done: b is primary, after 700 ms\n"), "{err}");
    let lines: Vec<&str> = err.lines().collect();
    assert!((1..5).contains(&lines.len()), "{err}");
    assert!(lines.windows(2).all(|w| w[0] != w[1]) && !err.contains('\x1b'), "{err}");
}

/// Escape sequences that enter and leave the terminal's alternate screen.
const ENTER_ALT_SCREEN: &str = "\x1b[?1049h";
const LEAVE_ALT_SCREEN: &str = "\x1b[?1049l";

#[tokio::test]
async fn top_shows_clusters_runs_commands_and_restores_the_terminal() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let endpoint = leader.address.to_string();
    let mut terminal = Terminal::run(hactl(&endpoint, "top"), 100);
    for part in
        [ENTER_ALT_SCREEN, "Raft leader n1", "MEMBER", "c: the disk is almost full", "q quit"]
    {
        terminal.wait_for_text(part).await;
    }
    // Changes appear on the screen.
    leader.fake.update_cluster(|cluster| cluster.epoch.0 = 77);
    terminal.wait_for_text("timeline 77").await;
    // A key press shows and runs its command, with the terminal in normal mode.
    terminal.type_text("e");
    terminal.wait_for_text("$ hactl explain --cluster main").await;
    terminal.wait_for_text("Press Enter to return").await;
    assert!(terminal.text().contains(LEAVE_ALT_SCREEN));
    terminal.type_text("\n");
    // A change does a dry run first and asks for confirmation.
    let alt_screen_count = |terminal: &Terminal| terminal.text().matches(ENTER_ALT_SCREEN).count();
    poll_until("the screen is redrawn", STEP_TIMEOUT, || {
        (alt_screen_count(&terminal) == 2).then_some(())
    })
    .await;
    terminal.type_text("s");
    terminal.wait_for_text("New primary (a, b, c").await;
    terminal.type_text("b\n");
    terminal.wait_for_text("$ hactl switchover --to b --dry-run --cluster main").await;
    terminal.wait_for_text("Make b the primary of cluster main?").await;
    terminal.type_text("n\n");
    terminal.wait_for_text("error: canceled").await;
    terminal.type_text("\n");
    poll_until("the screen is redrawn", STEP_TIMEOUT, || {
        (alt_screen_count(&terminal) == 3).then_some(())
    })
    .await;
    terminal.type_text("q");
    let (status, text) = terminal.finish().await;
    assert!(status.success() && text.trim_end().ends_with(LEAVE_ALT_SCREEN), "{text}");
    assert!(leader.fake.cluster().operation.is_none(), "no operation was started");

    // SIGTERM is handled even while a command runs.
    for in_command in [false, true] {
        let mut terminal =
            Terminal::run(hactl(&endpoint, "top"), if in_command { 100 } else { 40 });
        terminal.wait_for_text("q quit").await;
        if in_command {
            // The first frame has no cluster yet, and the command needs one.
            terminal.wait_for_text("MEMBER").await;
            terminal.type_text("e");
            terminal.wait_for_text("Press Enter to return").await;
        }
        let pid = i32::try_from(terminal.child.id()).expect("the PID fits in i32");
        // SAFETY: `kill` takes only integers, and the PID is our child's.
        assert_eq!(unsafe { libc::kill(pid, libc::SIGTERM) }, 0);
        if in_command {
            terminal.type_text("\n");
        }
        let (_, text) = terminal.finish().await;
        assert!(text.trim_end().ends_with(LEAVE_ALT_SCREEN), "{text}");
    }

    let (code, out, err) = piped(&endpoint, "top").await;
    assert_eq!((code, out.as_str()), (Some(2), ""), "{err}");
    assert!(err.contains("hactl status --watch"), "{err}");
}

#[tokio::test(flavor = "multi_thread")]
async fn consent_to_a_failover_does_not_apply_to_the_next_primary() {
    let cluster = quorate_harness::Cluster::start("stale_consent", &Default::default()).await;
    cluster.wait_healthy().await;
    let mut prompts =
        [&["failover", "--accept-data-loss"][..], &["cluster", "remove", "main", "--force"]]
            .map(|arguments| Terminal::run(cluster.hactl_command(arguments), 200));
    for prompt in &prompts {
        prompt.wait_for_text("?").await;
    }
    let switched = cluster.switchover(&cluster.standbys().await[0].member).await;
    assert_eq!(switched.code, 0, "{switched:?}");
    let epoch = cluster.wait_healthy().await.epoch();
    prompts.iter_mut().for_each(|prompt| prompt.type_text("main\n"));
    for prompt in prompts {
        let (status, text) = prompt.finish().await;
        assert!(!status.success() && text.contains("epoch"), "{text}");
    }
    assert_eq!(cluster.wait_healthy().await.epoch(), epoch);
}
