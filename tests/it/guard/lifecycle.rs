//! Tests the guard's lifecycle: start, status, disconnect, reattach and exit.

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockType, UnixAddr};
use quorate_guard::{
    Error, FencingKind, GuardClient, GuardRefusal, ProcessExit, SOCKET_FILE, StartStage, TreeState,
};

use super::harness::{
    GuardEnv, RunningTree, WAIT_TIMEOUT, is_alive, process_state, send_signal, until, wait_for_tree,
};

fn refusal<T: std::fmt::Debug>(answer: Result<T, Error>) -> GuardRefusal {
    match answer {
        Err(Error::Refused(refusal)) => refusal,
        other => panic!("not refused: {other:?}"),
    }
}

#[tokio::test]
async fn the_logger_writes_the_last_message_of_a_failed_postmaster() {
    let env = GuardEnv::new();
    let client = env.spawn().await;
    let spec = env.sh("(while kill -0 $$; do :; done; sleep 0.01; echo last message) & exit 1");
    client.start(&spec).await.expect("start");
    client.wait_empty(WAIT_TIMEOUT).await.expect("all processes exit");
    let log = std::fs::read_to_string(&spec.log_file).expect("read the log");
    assert!(log.contains("last message"), "{log}");
}

#[tokio::test]
async fn postmaster_exit_is_reported_and_kills_orphans() {
    let orphan = "( setsid sh -c 'trap \"\" TERM; sleep 1000; sleep 1000' & ); read x; ";
    for (end, exit) in
        [("exit 7", ProcessExit::Code(7)), ("kill -USR1 $$", ProcessExit::Signal(libc::SIGUSR1))]
    {
        let env = GuardEnv::new();
        let fifo = env.dir().join("fifo");
        nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).expect("fifo");
        let script = format!("exec <{}; {orphan} {end}", fifo.display());
        let client = env.spawn().await;
        let opener = std::thread::spawn(move || std::fs::File::options().write(true).open(fifo));
        let tree = RunningTree::start(client, &env.sh(&script), 4).await;
        assert_eq!(*tree.client.watch().borrow(), TreeState::Running);
        drop(opener.join());
        let ended = wait_for_tree(&tree.client, |tree| matches!(tree, TreeState::Empty(_))).await;
        assert_eq!(ended, TreeState::Empty(Some(exit)));
        tree.assert_empties().await;
        // The guard keeps running until it is asked to exit.
        assert_eq!(tree.client.status().await.expect("status").tree, ended);
        tree.client.exit().await.expect("exit");
        until("the guard exits", || (!is_alive(tree.guard_pid, tree.guard_start)).then_some(()))
            .await;
        assert!(env.attach().await.is_none());
        // The exit proof remains valid.
        wait_for_tree(&tree.client, |tree| *tree == TreeState::Lost).await;
        tree.client.wait_empty(WAIT_TIMEOUT).await.expect("the tree stays empty");
    }
}

#[tokio::test]
async fn a_signal_reaches_the_postmaster_and_kill_reaches_all() {
    let env = GuardEnv::new();
    let client = env.spawn().await;
    assert_eq!(refusal(client.signal(libc::SIGTERM).await), GuardRefusal::NotRunning);
    assert_eq!(refusal(client.kill().await), GuardRefusal::NotRunning);
    client.wait_empty(WAIT_TIMEOUT).await.expect("nothing was started");
    let script = "trap 'exit 5' TERM; echo ready; while :; do sleep 0.01; done";
    client.start(&env.sh(script)).await.expect("start");
    until("the trap is set", || env.log().contains("ready").then_some(())).await;
    let invalid = refusal(client.signal(9999).await);
    assert_eq!(invalid, GuardRefusal::System { errno: libc::EINVAL });
    client.signal(libc::SIGTERM).await.expect("signal");
    let ended = wait_for_tree(&client, |tree| matches!(tree, TreeState::Empty(_))).await;
    assert_eq!(ended, TreeState::Empty(Some(ProcessExit::Code(5))));
    assert_eq!(refusal(client.signal(libc::SIGTERM).await), GuardRefusal::NotRunning);
    client.kill().await.expect("killing an exited tree succeeds");

    let env = GuardEnv::new();
    let tree = RunningTree::new(&env).await;
    assert_eq!(refusal(tree.client.exit().await), GuardRefusal::TreeAlive);
    tree.client.kill().await.expect("kill");
    tree.assert_empties().await;
    let ended = wait_for_tree(&tree.client, |tree| matches!(tree, TreeState::Empty(_))).await;
    assert_eq!(ended, TreeState::Empty(None));
}

#[tokio::test]
async fn a_guard_starts_one_tree() {
    let env = GuardEnv::new();
    let tree = RunningTree::new(&env).await;
    let again = tree.client.start(&env.stubborn()).await;
    assert_eq!(refusal(again), GuardRefusal::AlreadyStarted);
    tree.client.kill().await.expect("kill");
    tree.assert_empties().await;
    let again = tree.client.start(&env.stubborn()).await;
    assert_eq!(refusal(again), GuardRefusal::AlreadyStarted);
}

#[tokio::test]
async fn a_failed_start_names_its_step_and_leaves_nothing() {
    let env = GuardEnv::new();
    let good = env.sh("exit 0");
    let mut no_program = good.clone();
    no_program.program = "/nonexistent".into();
    let mut no_dir = good.clone();
    no_dir.working_dir = "/nonexistent".into();
    let mut no_log = good.clone();
    no_log.log_file = "/nonexistent/log".into();
    for (spec, stage) in [
        (no_program, StartStage::Exec),
        (no_dir, StartStage::WorkingDirectory),
        (no_log, StartStage::LogFile),
    ] {
        let env = GuardEnv::new();
        let client = env.spawn().await;
        let failed = GuardRefusal::Failed { stage, errno: libc::ENOENT };
        assert_eq!(refusal(client.start(&spec).await), failed);
        client.wait_empty(WAIT_TIMEOUT).await.expect("all processes exit");
        wait_for_tree(&client, |tree| *tree == TreeState::Empty(None)).await;
        client.exit().await.expect("exit");
    }
}

#[tokio::test]
async fn postmaster_inherits_only_what_the_spec_names() {
    let env = GuardEnv::new();
    let postgres = env.chown_to("postgres");
    let client = env.spawn().await;
    let mut spec = env.sh(
        "id -u; id -g; umask; pwd; echo $$; env | sort | tr '\\n' ' '; echo; \
         grep -E 'SigBlk|SigIgn|CapEff|NSpid|NSsid' /proc/self/status; ls /proc/self/fd | tr '\\n' ' '; \
         echo nice $(cut -d' ' -f19 /proc/self/stat); \
         cat /proc/self/oom_score_adj; echo done",
    );
    spec.env.push(("MARK".into(), "a b".into()));
    spec.credentials = Some(postgres.clone());
    spec.working_dir = env.run_dir();
    spec.umask = 0o027;
    client.start(&spec).await.expect("start");
    client.wait_empty(WAIT_TIMEOUT).await.expect("all processes exit");
    let log = env.log();
    let lines: Vec<&str> = log.lines().collect();
    assert_eq!(lines[0], postgres.uid.to_string(), "{log}");
    assert_eq!(lines[1], postgres.gid.to_string());
    assert_eq!(lines[2], "0027");
    assert_eq!(lines[3], env.run_dir().to_str().expect("UTF-8"));
    assert_eq!(lines[4], "2", "first child of the namespace");
    assert_eq!(lines[5].trim(), format!("MARK=a b PATH=/usr/bin:/bin PWD={}", lines[3]));
    for line in &lines[6..] {
        let mut words = line.split_ascii_whitespace();
        match words.next() {
            Some("SigBlk:" | "SigIgn:" | "CapEff:") => {
                assert_eq!(words.next(), Some("0000000000000000"), "{line}");
            }
            Some("NSsid:") => assert_eq!(words.last(), Some("2"), "not a session leader: {line}"),
            // The guard's own priority is not inherited.
            Some("nice") => assert_eq!(words.next(), Some("0"), "{line}"),
            // Standard streams and the directory that `ls` reads.
            Some("0") if words.next() == Some("1") => {
                assert!(line.starts_with("0 1 2 3 "), "{line}")
            }
            _ => {}
        }
    }
    let own = std::fs::read_to_string("/proc/self/oom_score_adj").expect("read oom_score_adj");
    assert!(log.trim_end().ends_with(&format!("{}\ndone", own.trim())), "{log}");
}

#[tokio::test]
async fn restarted_agent_reattaches_and_replaces_the_old_client() {
    let env = GuardEnv::new();
    let tree = RunningTree::new(&env).await;
    let deadline = quorate_host::clock::boot_now().plus(std::time::Duration::from_secs(100));
    tree.client.arm(deadline).await.expect("arm");
    let second = env.attach().await.expect("find the guard");
    assert_eq!(second.guard_id(), tree.client.guard_id());
    wait_for_tree(&tree.client, |tree| *tree == TreeState::Lost).await;
    let status = second.status().await.expect("status");
    assert_eq!((status.tree, status.deadline), (TreeState::Running, Some(deadline)));
    assert_eq!(status.fencing, Some(FencingKind::PidNamespace));
    assert_eq!(status.init_pid, Some(tree.init_pid));
    drop(second);
    let third = env.attach().await.expect("find the guard");
    assert_eq!(*third.watch().borrow(), TreeState::Running);
    // A disconnected client can still obtain its own exit proof.
    third.kill().await.expect("kill");
    tree.assert_empties().await;
    drop(third);
    // A client that attaches later still learns of the exit.
    let fourth = env.attach().await.expect("find the guard");
    wait_for_tree(&fourth, |tree| *tree == TreeState::Empty(None)).await;
    fourth.wait_empty(WAIT_TIMEOUT).await.expect("all processes exit");
}

#[tokio::test]
async fn signals_of_a_service_manager_are_ignored() {
    let env = GuardEnv::new();
    let tree = RunningTree::new(&env).await;
    for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGHUP, libc::SIGQUIT, libc::SIGPIPE] {
        send_signal(tree.guard_pid, signal);
        send_signal(tree.init_pid, signal);
        let status = tree.client.status().await.expect("the guard is running");
        assert_eq!(status.tree, TreeState::Running);
    }
    assert!(is_alive(tree.init_pid, tree.members[&tree.init_pid]));
    // The guard has its own session and no controlling terminal.
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", tree.guard_pid)).expect("stat");
    let fields: Vec<&str> =
        stat.rsplit_once(')').expect("stat").1.split_ascii_whitespace().collect();
    assert_eq!(fields[3], tree.guard_pid.to_string(), "session");
    assert_eq!(fields[4], "0", "no terminal");
}

#[tokio::test]
async fn run_directory_allows_only_one_guard() {
    let env = GuardEnv::new();
    let client = env.spawn().await;
    let hanode = std::path::Path::new(quorate_harness::hanode_bin());
    let second = GuardClient::spawn(hanode, &env.run_dir(), WAIT_TIMEOUT).await;
    assert!(matches!(second, Err(Error::AnotherGuard { .. })), "{:?}", second.err());
    client.status().await.expect("the first guard still responds");
    client.exit().await.expect("exit");
    wait_for_tree(&client, |tree| *tree == TreeState::Lost).await;

    // A guard refuses to start while the tree of an earlier guard is alive.
    let mut sleep = std::process::Command::new("sleep").arg("1000").spawn().expect("sleep");
    let pid = i32::try_from(sleep.id()).expect("the PID fits in i32");
    let mut record = until("the guard has exited", || {
        let record = env.record()?;
        let pid = i32::try_from(record["guard_pid"].as_i64()?).ok()?;
        process_state(pid).is_none_or(|(state, _)| state == 'Z').then_some(record)
    })
    .await;
    record["init_pid"] = pid.into();
    record["init_starttime"] = process_state(pid).expect("sleep").1.into();
    record["fencing"] = "pid-namespace".into();
    env.write_record(&record);
    let second = GuardClient::spawn(hanode, &env.run_dir(), WAIT_TIMEOUT).await;
    assert!(matches!(second, Err(Error::EarlierTree { .. })), "{:?}", second.err());
    sleep.kill().expect("kill");
    sleep.wait().expect("wait");
    env.spawn().await.exit().await.expect("exit");
}

fn connect_raw(env: &GuardEnv) -> OwnedFd {
    let fd = socket::socket(AddressFamily::Unix, SockType::SeqPacket, SockFlag::SOCK_CLOEXEC, None)
        .expect("socket");
    let address = UnixAddr::new(&env.run_dir().join(SOCKET_FILE)).expect("address");
    socket::connect(fd.as_raw_fd(), &address).expect("connect");
    fd
}

/// Sends a packet and returns the kind and payload of the response, or `None` if the connection was
/// closed.
fn request(fd: &OwnedFd, packet: &[u8]) -> Option<(u8, Vec<u8>)> {
    socket::send(fd.as_raw_fd(), packet, MsgFlags::MSG_NOSIGNAL).ok()?;
    let mut buf = [0u8; 4096];
    let n = socket::recv(fd.as_raw_fd(), &mut buf, MsgFlags::empty()).ok().filter(|n| *n > 0)?;
    Some((buf[2], buf[8..n].to_vec()))
}

#[tokio::test]
async fn malformed_frames_are_refused_without_side_effects() {
    const REFUSED: u8 = 0x84;
    let env = GuardEnv::new();
    let tree = RunningTree::new(&env).await;
    let fd = connect_raw(&env);
    // Valid headers with invalid payloads are refused, and the connection stays open.
    for (kind, payload, code) in [
        (1u8, &b""[..], 0u8),
        (1, &[0xff; 300][..], 0),
        (2, &[1, 2, 3][..], 0),
        (4, &[0][..], 0),
        (99, &[][..], 1),
        (0x81, &[][..], 1),
    ] {
        let mut packet = vec![b'Q', 1, kind, 0, 7, 0, 0, 0];
        packet.extend_from_slice(payload);
        assert_eq!(request(&fd, &packet), Some((REFUSED, vec![code])), "kind {kind}");
    }
    let status = [b'Q', 1, 5, 0, 7, 0, 0, 0];
    assert_eq!(request(&fd, &status).expect("receive a reply").0, 0x81);
    // A header of another protocol closes the connection.
    for packet in [&b"GET / HTTP/1.0\r\n\r\n"[..], b"Q", &[0; 8], &[b'Q'; 66_000]] {
        let fd = connect_raw(&env);
        assert_eq!(request(&fd, packet), Some((REFUSED, vec![0])));
        assert_eq!(request(&fd, &status), None, "the connection is closed");
    }
    // File descriptors passed with `SCM_RIGHTS` are not kept.
    let open_files =
        || std::fs::read_dir(format!("/proc/{}/fd", tree.guard_pid)).expect("descriptors").count();
    let fd = connect_raw(&env);
    request(&fd, &status);
    let before = open_files();
    let pass = [fd.as_raw_fd()];
    let iov = [std::io::IoSlice::new(&status)];
    let rights = [socket::ControlMessage::ScmRights(&pass)];
    socket::sendmsg::<()>(fd.as_raw_fd(), &iov, &rights, MsgFlags::empty(), None).expect("send");
    request(&fd, &status);
    assert_eq!(open_files(), before);
    // A client that never reads is dropped; the guard does not wait for it.
    let non_reader = connect_raw(&env);
    // SAFETY: `dup` returns a new descriptor, which only this value owns.
    let copy = unsafe { OwnedFd::from_raw_fd(libc::dup(non_reader.as_raw_fd())) };
    let flags = MsgFlags::MSG_NOSIGNAL | MsgFlags::MSG_DONTWAIT;
    until("the client that never reads is disconnected", || {
        let sent = socket::send(copy.as_raw_fd(), &status, flags);
        matches!(sent, Err(nix::errno::Errno::EPIPE)).then_some(())
    })
    .await;
    let client = env.attach().await.expect("the guard is running");
    assert_eq!(client.status().await.expect("status").tree, TreeState::Running);
}
