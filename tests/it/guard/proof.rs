//! Tests the exit proof for the process tree of a guard that is gone.

use std::time::Duration;

use quorate_guard::{ProofError, RECORD_FILE, TreeExitProof, prove_empty};

use super::harness::{GuardEnv, RunningTree, WAIT_TIMEOUT, is_alive, process_state, send_signal};

/// Timeout that allows one check but no real wait.
const SHORT_TIMEOUT: Duration = Duration::from_millis(50);

#[tokio::test]
async fn missing_record_proves_exit_and_corrupt_record_does_not() {
    let env = GuardEnv::new();
    let proof = prove_empty(&env.run_dir(), true, SHORT_TIMEOUT).await.expect("prove the exit");
    assert_eq!(proof, TreeExitProof::NeverRan);
    for broken in ["", "{", "{}", "[1]"] {
        std::fs::write(env.run_dir().join(RECORD_FILE), broken).expect("write");
        let proof = prove_empty(&env.run_dir(), true, SHORT_TIMEOUT).await;
        assert!(matches!(proof, Err(ProofError::Io { .. })), "{broken}: {proof:?}");
    }
}

#[tokio::test]
async fn idle_guard_prevents_the_exit_proof() {
    let env = GuardEnv::new();
    let client = env.spawn().await;
    let pid = client.status().await.expect("status").guard_pid;
    let start = process_state(pid).expect("find the guard").1;
    let proof = prove_empty(&env.run_dir(), false, SHORT_TIMEOUT).await;
    assert!(matches!(proof, Err(ProofError::GuardAlive { pid: p }) if p == pid), "{proof:?}");
    assert!(is_alive(pid, start));
    let proof = prove_empty(&env.run_dir(), true, WAIT_TIMEOUT).await.expect("prove the exit");
    assert_eq!(proof, TreeExitProof::NeverRan);
    assert!(!is_alive(pid, start));
    assert!(env.attach().await.is_none());
}

#[tokio::test]
async fn running_tree_is_not_empty_and_is_killed_only_on_request() {
    let env = GuardEnv::new();
    let tree = RunningTree::new(&env).await;
    let proof = prove_empty(&env.run_dir(), false, SHORT_TIMEOUT).await;
    assert!(
        matches!(proof, Err(ProofError::TreeAlive { pid }) if pid == tree.init_pid),
        "{proof:?}"
    );
    assert!(is_alive(tree.guard_pid, tree.guard_start));
    let proof = prove_empty(&env.run_dir(), true, WAIT_TIMEOUT).await.expect("prove the exit");
    assert_eq!(proof, TreeExitProof::Empty);
    assert!(!is_alive(tree.guard_pid, tree.guard_start));
    tree.assert_empties().await;
}

#[tokio::test]
async fn proof_waits_for_a_dying_tree() {
    let env = GuardEnv::new();
    let tree = RunningTree::new(&env).await;
    send_signal(tree.guard_pid, libc::SIGKILL);
    let proof = prove_empty(&env.run_dir(), false, WAIT_TIMEOUT).await.expect("prove the exit");
    assert_eq!(proof, TreeExitProof::Empty);
    tree.assert_empties().await;
    // The run directory can then be reused.
    let next = env.spawn().await;
    assert_ne!(next.guard_id(), tree.client.guard_id());
}

#[tokio::test]
async fn exited_tree_is_empty_while_its_guard_runs() {
    let env = GuardEnv::new();
    let client = env.spawn().await;
    client.start(&env.sh("exit 0")).await.expect("start");
    client.wait_empty(WAIT_TIMEOUT).await.expect("all processes exit");
    let proof = prove_empty(&env.run_dir(), false, SHORT_TIMEOUT).await.expect("prove the exit");
    assert_eq!(proof, TreeExitProof::Empty);
    client.status().await.expect("the guard is running");
}

#[tokio::test]
async fn processes_with_reused_pids_are_left_alone() {
    let env = GuardEnv::new();
    let client = env.spawn().await;
    client.start(&env.sh("exit 0")).await.expect("start");
    client.wait_empty(WAIT_TIMEOUT).await.expect("all processes exit");
    let guard_pid = client.status().await.expect("status").guard_pid;
    let guard_start = process_state(guard_pid).expect("find the guard").1;
    let original = env.record().expect("read the guard record");
    let mut sleep = std::process::Command::new("sleep").arg("1000").spawn().expect("sleep");
    let pid = i32::try_from(sleep.id()).expect("the PID fits in i32");
    let start = process_state(pid).expect("sleep").1;

    // The PIDs were reused by processes that started later.
    let mut record = original.clone();
    for role in ["guard", "init"] {
        record[format!("{role}_pid")] = pid.into();
        record[format!("{role}_starttime")] = (start - 1).into();
    }
    env.write_record(&record);
    let proof = prove_empty(&env.run_dir(), true, SHORT_TIMEOUT).await.expect("prove the exit");
    assert_eq!(proof, TreeExitProof::Empty);

    // Impossible values prove nothing.
    for (field, value) in [
        ("init_pid", (-1).into()),
        ("guard_pid", 0.into()),
        ("init_starttime", serde_json::Value::Null),
    ] {
        let mut broken = record.clone();
        broken[field] = value;
        env.write_record(&broken);
        let proof = prove_empty(&env.run_dir(), true, SHORT_TIMEOUT).await;
        assert!(matches!(proof, Err(ProofError::Io { .. })), "{field}: {proof:?}");
    }

    // The record is from another boot, so its PIDs are meaningless.
    for role in ["guard", "init"] {
        record[format!("{role}_starttime")] = start.into();
    }
    record["boot_id"] = "00000000-0000-0000-0000-000000000000".into();
    env.write_record(&record);
    let proof = prove_empty(&env.run_dir(), true, SHORT_TIMEOUT).await.expect("prove the exit");
    assert_eq!(proof, TreeExitProof::Empty);
    record["init_pid"] = serde_json::Value::Null;
    record["init_starttime"] = serde_json::Value::Null;
    env.write_record(&record);
    let proof = prove_empty(&env.run_dir(), true, SHORT_TIMEOUT).await.expect("prove the exit");
    assert_eq!(proof, TreeExitProof::NeverRan);

    // The record is from another PID namespace, so only the lock can be checked.
    record = original.clone();
    record["pid_namespace"] = "pid:[1]".into();
    env.write_record(&record);
    let proof = prove_empty(&env.run_dir(), true, SHORT_TIMEOUT).await;
    assert!(matches!(proof, Err(ProofError::Locked { .. })), "{proof:?}");
    env.write_record(&original);
    prove_empty(&env.run_dir(), true, WAIT_TIMEOUT).await.expect("kill the guard");
    assert!(!is_alive(guard_pid, guard_start));
    env.write_record(&record);
    let proof = prove_empty(&env.run_dir(), true, SHORT_TIMEOUT).await.expect("the lock is free");
    assert_eq!(proof, TreeExitProof::Assumed);

    assert!(is_alive(pid, start), "the unrelated process was not killed");
    sleep.kill().expect("kill");
    sleep.wait().expect("wait");
}
