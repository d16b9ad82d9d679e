//! Tests that the process tree dies with its guard, and the guard at its deadline, even if
//! processes are stopped or dead.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_guard::{Error, GuardRefusal, TreeState};
use quorate_host::clock::boot_now;

use super::harness::{
    GuardEnv, LEASE_TTL, RunningTree, WAIT_TIMEOUT, is_alive, send_signal, stop, until,
    wait_for_tree,
};

#[tokio::test]
async fn guard_death_kills_every_process() {
    let env = GuardEnv::new();
    let tree = RunningTree::new(&env).await;
    send_signal(tree.guard_pid, libc::SIGKILL);
    tree.assert_empties().await;
    wait_for_tree(&tree.client, |tree| *tree == TreeState::Lost).await;
    assert!(matches!(tree.client.status().await, Err(Error::Lost)));
}

#[tokio::test]
async fn deadline_kills_every_process_even_if_guard_or_init_is_stopped() {
    let cases = [(false, false), (true, false), (false, true), (true, true)];
    join_all(cases.map(|(stop_guard, stop_init)| async move {
        let env = GuardEnv::new();
        let tree = RunningTree::new(&env).await;
        let deadline = boot_now().plus(LEASE_TTL);
        assert_eq!(tree.client.arm(deadline).await.expect("arm"), deadline);
        if stop_guard {
            stop(tree.guard_pid).await;
        }
        if stop_init {
            stop(tree.init_pid).await;
        }
        tree.assert_empties().await;
        assert!(boot_now() >= deadline, "the tree was killed before its deadline");
        assert!(!is_alive(tree.guard_pid, tree.guard_start));
    }))
    .await;
}

#[tokio::test]
async fn client_disconnect_keeps_the_deadline() {
    let env = GuardEnv::new();
    let tree = RunningTree::new(&env).await;
    tree.client.arm(boot_now().plus(LEASE_TTL)).await.expect("arm");
    let (init_pid, members) = (tree.init_pid, tree.members.clone());
    drop(tree);
    until("the process tree exits", || {
        let left = super::harness::remaining(&members);
        left.iter().all(|pid| *pid == init_pid).then_some(())
    })
    .await;
    until("the init process exits", || (!is_alive(init_pid, members[&init_pid])).then_some(()))
        .await;
}

#[tokio::test]
async fn renewals_keep_the_tree_alive() {
    let env = GuardEnv::new();
    let tree = RunningTree::new(&env).await;
    let first = tree.client.arm(boot_now().plus(LEASE_TTL)).await.expect("arm");
    while boot_now() < first.plus(Duration::from_millis(500)) {
        let deadline = boot_now().plus(LEASE_TTL);
        assert_eq!(tree.client.arm(deadline).await.expect("renewal"), deadline);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let status = tree.client.status().await.expect("status");
    assert_eq!(status.tree, TreeState::Running);
    assert!(status.deadline.expect("armed") > first);
    tree.assert_empties().await;
}

#[tokio::test]
async fn deadline_can_only_be_extended() {
    let env = GuardEnv::new();
    let tree = RunningTree::new(&env).await;
    let now = boot_now();
    let far = now.plus(Duration::from_secs(600));
    let refused = |answer| match answer {
        Err(Error::Refused(refusal)) => refusal,
        other => panic!("not refused: {other:?}"),
    };
    assert_eq!(refused(tree.client.arm(now).await), GuardRefusal::DeadlinePassed);
    let too_far = now.plus(Duration::from_secs(4000));
    assert_eq!(refused(tree.client.arm(too_far).await), GuardRefusal::DeadlineTooFar);
    assert_eq!(tree.client.status().await.expect("status").deadline, None);
    tree.client.arm(far).await.expect("arm");
    let earlier = now.plus(Duration::from_secs(300));
    let backwards = GuardRefusal::DeadlineBackwards { in_force: far };
    assert_eq!(refused(tree.client.arm(earlier).await), backwards);
    assert_eq!(tree.client.status().await.expect("status").deadline, Some(far));
    // Only the exit of the tree disarms the guard, and it cannot be armed afterward.
    tree.client.kill().await.expect("kill");
    tree.assert_empties().await;
    wait_for_tree(&tree.client, |tree| matches!(tree, TreeState::Empty(_))).await;
    assert_eq!(tree.client.status().await.expect("status").deadline, None);
    let later = now.plus(Duration::from_secs(900));
    assert_eq!(refused(tree.client.arm(later).await), GuardRefusal::TreeEnded);
}

#[tokio::test]
async fn exited_tree_disarms_and_keeps_its_exit_status() {
    let env = GuardEnv::new();
    let client = env.spawn().await;
    let armed = env.dir().join("armed");
    let script = format!("until [ -e {} ]; do sleep 0.01; done; exit 3", armed.display());
    client.start(&env.sh(&script)).await.expect("start");
    let deadline = client.arm(boot_now().plus(LEASE_TTL)).await.expect("arm");
    std::fs::write(&armed, "").expect("create the marker file");
    client.wait_empty(WAIT_TIMEOUT).await.expect("all processes exit");
    until("the deadline passes", || {
        (boot_now() > deadline.plus(Duration::from_millis(100))).then_some(())
    })
    .await;
    let tree = client.status().await.expect("the guard is running").tree;
    assert_eq!(tree, TreeState::Empty(Some(quorate_guard::ProcessExit::Code(3))));
}

/// Measures the time from the guard's death to an empty PID namespace.
#[tokio::test]
#[ignore = "a measurement: make test-slow"]
async fn measure_time_to_empty() {
    let mut micros = Vec::new();
    let mut arm_micros = Vec::new();
    for _ in 0..20 {
        let env = GuardEnv::new();
        let script = "i=0; while [ $i -lt 100 ]; do sleep 1000 & i=$((i+1)); done; wait";
        let tree = RunningTree::start(env.spawn().await, &env.sh(script), 102).await;
        for _ in 0..50 {
            let start = boot_now();
            tree.client.arm(start.plus(Duration::from_secs(60))).await.expect("arm");
            arm_micros.push(boot_now().since(start).as_micros());
        }
        let start = boot_now();
        send_signal(tree.guard_pid, libc::SIGKILL);
        tree.client.wait_empty(WAIT_TIMEOUT).await.expect("all processes exit");
        micros.push(boot_now().since(start).as_micros());
        tree.assert_empties().await;
    }
    micros.sort_unstable();
    arm_micros.sort_unstable();
    let at = |v: &[u128], percent: usize| v[(v.len() - 1) * percent / 100];
    println!(
        "102 processes, SIGKILL of the guard to empty, us: p50 {} max {}; arm round trip, us: \
         p50 {} p99 {} max {}",
        at(&micros, 50),
        at(&micros, 100),
        at(&arm_micros, 50),
        at(&arm_micros, 99),
        at(&arm_micros, 100)
    );
}
