//! Tests of drains and shutdowns of nodes, as the clients of a proxy see them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_harness::{
    Cluster, Conn, HEAL_TIMEOUT, Mode, Node, Options, STEP_TIMEOUT, Writer, until, write_file,
};

use super::{AUTO, POOL, RO, RW, SERVER_NAME_SQL, connect_client, port, wait_for_standby_route};

async fn must(cluster: &Cluster, arguments: &[&str]) -> String {
    let answer = cluster.hactl(arguments).await;
    assert_eq!(answer.code, 0, "{arguments:?}: {answer:?}");
    answer.stdout
}

async fn assert_refused(cluster: &Cluster, arguments: &[&str], reason: &str) {
    let answer = cluster.hactl(arguments).await;
    assert!(answer.code != 0 && answer.stderr.contains(reason), "{arguments:?}: {answer:?}");
}

async fn is_on(reader: &Conn, node: &Node) -> bool {
    reader.must(SERVER_NAME_SQL).await.ends_with(&node.member)
}

/// Opens a read-only session with some state on the member of `on`.
async fn reader_on(entry: &Node, on: &Node) -> Conn {
    let mut others = Vec::new();
    let started = Instant::now();
    loop {
        let reader = connect_client(port(entry, RO)).await;
        if is_on(&reader, on).await {
            reader.must("SET work_mem = '3MB'").await;
            return reader;
        }
        assert!(started.elapsed() < STEP_TIMEOUT, "no session was routed to {}", on.name);
        // The next session goes to the standby with fewer sessions.
        others = vec![reader].into_iter().chain(others.into_iter().take(3)).collect();
    }
}

/// Runs `action` while `reader` reads. No read may fail, lose the session's state, or see fewer
/// rows than an earlier one.
async fn while_reading(reader: &Conn, action: impl Future<Output = ()>) {
    let is_done = AtomicBool::new(false);
    let reads = async {
        let sql = "SELECT count(*) FROM q_rows WHERE current_setting('work_mem') = '3MB'";
        let mut last = 1_u64;
        while !is_done.load(Ordering::SeqCst) {
            let rows = reader.must(sql).await.parse().expect("a count");
            assert!(rows >= last, "read {rows} rows after {last}");
            last = rows;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::join!(reads, async {
        action.await;
        is_done.store(true, Ordering::SeqCst);
    });
}

/// Commits wait for both standbys, so that a missing one would stall them.
#[tokio::test(flavor = "multi_thread")]
async fn drain_and_shutdown_cause_no_client_errors() {
    let lines = ["write_quorum = 2", "write_quorum_min = 1", "shrink_after_ms = 600000"];
    let cluster = lines.map(str::to_owned).into();
    let options = Options { proxies: true, cluster, ..Options::default() };
    let cluster = Cluster::prepare("drain_and_shutdown", &options);
    for node in &cluster.nodes {
        let text = std::fs::read_to_string(node.config()).expect("read the configuration");
        write_file(
            &node.config(),
            &text.replacen("[proxy]\n", "[proxy]\ndrain_ms = 3000\n", 1),
            0o644,
        );
    }
    cluster.bring_up(&options).await;
    cluster.wait_for_feature_level().await;
    let since = Instant::now();
    let first = cluster.primary().await;
    let (second, entry) = (cluster.standbys().await[0], cluster.standbys().await[1]);
    let through = [(Mode::Fresh, RW), (Mode::Stateful, RW), (Mode::Held, POOL), (Mode::Held, AUTO)];
    let writers: Vec<Writer> = through
        .map(|(mode, by)| Writer::start(mode, vec![port(entry, by)], cluster.journal.clone()))
        .into();
    cluster.wait_for_rows(20).await;
    wait_for_standby_route(entry).await;

    eprintln!("-- a standby's node is drained");
    assert_refused(&cluster, &["node", "drain", "n9"], "known nodes: n1, n2, n3").await;
    let reader = reader_on(entry, entry).await;
    while_reading(&reader, async {
        must(&cluster, &["node", "drain", &entry.name]).await;
        until("the reader has moved", STEP_TIMEOUT, || async {
            (!is_on(&reader, entry).await).then_some(())
        })
        .await;
    })
    .await;
    assert_refused(&cluster, &["switchover", "--yes", "--to", &entry.member], "undrain").await;

    eprintln!("-- the primary's node is drained");
    must(&cluster, &["node", "drain", &first.name, "--dry-run"]).await;
    assert_eq!(must(&cluster, &["node", "list"]).await.matches("drain").count(), 1);
    while_reading(&reader, async { drop(must(&cluster, &["node", "drain", &first.name]).await) })
        .await;
    let status = cluster.leader_status().await;
    assert_eq!(status.primary().as_ref(), Some(&second.member));
    assert_eq!(status.raft_leader().as_ref(), Some(&second.name));
    assert_refused(&cluster, &["node", "drain", &second.name], "last member of cluster").await;
    let again = must(&cluster, &["node", "drain", &first.name, "-o", "json"]).await;
    assert_eq!(serde_json::from_str::<serde_json::Value>(&again).expect("JSON")["changed"], false);
    assert!(must(&cluster, &["status"]).await.contains("drained"));
    let doctor = cluster.hactl(&["doctor"]).await.stdout;
    assert!(doctor.contains(&format!("hactl node undrain {}", first.name)), "{doctor}");
    assert!(must(&cluster, &["node", "history"]).await.contains("was drained by"));

    eprintln!("-- the host of the primary, the Raft leader and the reader shuts down");
    must(&cluster, &["node", "undrain", &entry.name]).await;
    cluster.wait_healthy().await;
    while_reading(&reader, async {
        second.stop().await;
        cluster.wait_for_rows(20).await;
    })
    .await;
    second.start();
    assert_eq!(cluster.wait_healthy().await.primary().as_ref(), Some(&entry.member));
    drop(reader);

    eprintln!("-- the host of a synchronous standby with a reader shuts down");
    let reader = reader_on(entry, second).await;
    while_reading(&reader, async {
        second.stop().await;
        cluster.wait_for_rows(20).await;
    })
    .await;
    second.start();
    until("the drained node is not the Raft leader", HEAL_TIMEOUT, || async {
        (cluster.raft_leader().await.name != first.name).then_some(())
    })
    .await;
    let verdict = cluster.verify_rows(writers, since).await;
    assert_eq!((verdict.refused, verdict.unknown), (0, 0), "no client saw an error");
}
