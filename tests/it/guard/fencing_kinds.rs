//! Tests the fencing fallbacks on restricted systems: user namespaces and best effort.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use quorate_guard::{
    Error, FencingKind, GuardClient, GuardRefusal, ProcessExit, StartSpec, TreeExitProof,
    TreeState, prove_empty,
};
use quorate_host::clock::boot_now;

use super::harness::{
    GuardEnv, LEASE_TTL, RunningTree, WAIT_TIMEOUT, is_alive, pids, process_state, remaining,
    send_signal, stop, until, wait_for_tree,
};

fn user_namespace(pid: i32) -> PathBuf {
    fs::read_link(format!("/proc/{pid}/ns/user")).expect("read the user namespace")
}

#[tokio::test]
async fn an_ordinary_user_is_fenced_by_a_user_namespace() {
    for both_stopped in [false, true] {
        let env = GuardEnv::new();
        let postgres = env.chown_to("postgres");
        let wrapper = env.wrapper(
            "exec /usr/bin/setpriv --reuid=postgres --regid=postgres --init-groups HANODE",
        );
        let client = env.spawn_with(&wrapper).await;
        let mut spec = env.stubborn();
        // Requesting the current user is allowed.
        spec.credentials = Some(postgres.clone());
        let tree = RunningTree::start(client, &spec, 6).await;
        let status = tree.client.status().await.expect("status");
        assert_eq!(status.fencing, Some(FencingKind::PidNamespace));
        assert_ne!(user_namespace(tree.init_pid), user_namespace(tree.guard_pid));
        let facts = fs::read_to_string(format!("/proc/{}/status", tree.init_pid)).expect("status");
        let uid = format!("Uid:\t{0}\t{0}\t{0}\t{0}", postgres.uid);
        assert!(facts.contains(&uid), "same user inside: {facts}");
        let own_ipc = fs::read_link("/proc/self/ns/ipc").expect("read the test's IPC namespace");
        let ipc = fs::read_link(format!("/proc/{}/ns/ipc", tree.init_pid)).expect("namespace");
        assert_eq!(ipc, own_ipc, "the interlock needs a shared IPC namespace");
        if both_stopped {
            tree.client.arm(boot_now().plus(LEASE_TTL)).await.expect("arm");
            stop(tree.guard_pid).await;
            stop(tree.init_pid).await;
        } else {
            send_signal(tree.guard_pid, libc::SIGKILL);
        }
        tree.assert_empties().await;
    }
}

#[tokio::test]
async fn root_without_sys_admin_changes_user_in_a_user_namespace() {
    let env = GuardEnv::new();
    let postgres = env.chown_to("postgres");
    let wrapper = env.wrapper("exec /usr/bin/setpriv --bounding-set=-sys_admin HANODE");
    let mut spec = env.stubborn();
    spec.credentials = Some(postgres.clone());
    let tree = RunningTree::start(env.spawn_with(&wrapper).await, &spec, 6).await;
    assert_ne!(user_namespace(tree.init_pid), user_namespace(tree.guard_pid));
    let postmaster = tree.client.status().await.expect("status").postmaster_pid.expect("pid");
    let facts = fs::read_to_string(format!("/proc/{postmaster}/status")).expect("status");
    assert!(facts.contains(&format!("Uid:\t{}\t", postgres.uid)), "{facts}");
    send_signal(tree.guard_pid, libc::SIGKILL);
    tree.assert_empties().await;
}

/// Spawns a guard that cannot create PID namespaces but is otherwise unrestricted.
async fn spawn_without_namespaces(env: &GuardEnv) -> GuardClient {
    let limit = "echo 0 > /proc/sys/user/max_pid_namespaces";
    let wrapper = env.wrapper(&format!(
        "[ -n \"$INSIDE\" ] || INSIDE=1 exec /usr/bin/unshare --user --map-root-user \"$0\" \"$@\"\n\
         {limit}\nexec HANODE"
    ));
    env.spawn_with(&wrapper).await
}

#[tokio::test]
async fn start_without_fencing_requires_best_effort() {
    let env = GuardEnv::new();
    let client = spawn_without_namespaces(&env).await;
    let no_fencing =
        GuardRefusal::NoFencing { pid_namespace: libc::ENOSPC, user_namespace: libc::ENOSPC };
    let spec = env.sh("exit 4");
    match client.start(&spec).await {
        Err(Error::Refused(refusal)) => assert_eq!(refusal, no_fencing),
        other => panic!("not refused: {other:?}"),
    }
    assert_eq!(client.status().await.expect("status").tree, TreeState::Idle);
    let spec = StartSpec { best_effort: true, ..spec };
    let status = client.start(&spec).await.expect("start");
    assert_eq!(status.fencing, Some(FencingKind::BestEffort));
    client.wait_empty(WAIT_TIMEOUT).await.expect("the guard reports the exit");
    wait_for_tree(&client, |tree| *tree == TreeState::Empty(Some(ProcessExit::Code(4)))).await;
}

/// Starts a tree without a namespace and returns its processes, identified by an environment
/// variable.
async fn start_marked(client: &GuardClient, spec: &StartSpec, count: usize) -> BTreeMap<i32, u64> {
    let mut spec = spec.clone();
    let mark = format!("MARK={}", client.guard_id());
    let (name, value) = mark.split_once('=').expect("the marker is NAME=VALUE");
    spec.env.push((name.into(), value.into()));
    client.start(&spec).await.expect("start");
    let is_marked = |pid: &i32| {
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        environment.split(|b| *b == 0).any(|entry| entry == mark.as_bytes())
    };
    until("all processes have started", || {
        let found = pids().filter(is_marked);
        let found: BTreeMap<i32, u64> =
            found.filter_map(|pid| Some((pid, process_state(pid)?.1))).collect();
        (found.len() >= count).then_some(found)
    })
    .await
}

fn alive_of(members: &BTreeMap<i32, u64>) -> Vec<i32> {
    let mut left = remaining(members);
    left.retain(|pid| is_alive(*pid, members[pid]));
    left
}

#[tokio::test]
async fn best_effort_kills_all_on_request_and_the_postmaster_when_the_guard_dies() {
    let only = Some(FencingKind::BestEffort);
    let env = GuardEnv::new();
    let spec = StartSpec { only, best_effort: true, ..env.stubborn() };
    let client = env.spawn().await;
    let members = start_marked(&client, &spec, 5).await;
    client.kill().await.expect("kill");
    client.wait_empty(WAIT_TIMEOUT).await.expect("the guard reports the exit");
    assert_eq!(alive_of(&members), Vec::<i32>::new());

    let env = GuardEnv::new();
    let spec = StartSpec { only, best_effort: true, ..env.stubborn() };
    let client = env.spawn().await;
    let members = start_marked(&client, &spec, 5).await;
    let status = client.status().await.expect("status");
    let postmaster = status.postmaster_pid.expect("pid");
    send_signal(status.guard_pid, libc::SIGKILL);
    until("the postmaster exits", || (!is_alive(postmaster, members[&postmaster])).then_some(()))
        .await;
    assert!(matches!(client.wait_empty(WAIT_TIMEOUT).await, Err(Error::NoProof)));
    let proof =
        prove_empty(&env.run_dir(), false, WAIT_TIMEOUT).await.expect("recorded processes exited");
    assert_eq!(proof, TreeExitProof::Assumed);
    // Best-effort fencing lets the other processes survive, so the test must kill them.
    for pid in alive_of(&members) {
        send_signal(pid, libc::SIGKILL);
    }
}
