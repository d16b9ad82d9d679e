//! Leak test: hundreds of consecutive switchovers under load must not increase resource use.
//!
//! Run it with `make marathon`. Each switchover takes a few seconds.

use std::path::Path;
use std::time::{Duration, Instant};

use quorate_harness::{Cluster, Mode, Node, Options, SOON, until};

/// Resource use of a node.
#[derive(Debug, Clone, Copy)]
struct Use {
    memory_kib: usize,
    files: usize,
    threads: usize,
    slots: usize,
    /// Size of the Raft store.
    store_kib: usize,
    /// Size of the daemon's other state, without logs and data.
    state_kib: usize,
}

fn kib(path: &Path) -> usize {
    let Ok(entries) = std::fs::read_dir(path) else { return 0 };
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => kib(&entry.path()),
        Ok(found) => found.len().div_ceil(1024) as usize,
        // Deleted meanwhile.
        Err(_) => 0,
    };
    entries.flatten().map(size).sum()
}

async fn uses(cluster: &Cluster, node: &Node) -> Use {
    let pid = node.daemon().pid();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("a process");
    let field = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("a field");
        line.split_ascii_whitespace().next().and_then(|n| n.parse().ok()).expect("a number")
    };
    let slots = "SELECT count(*) FROM pg_replication_slots";
    let slots = cluster.superuser(node.index).await.must(slots).await;
    Use {
        memory_kib: field("VmRSS:"),
        threads: field("Threads:"),
        files: std::fs::read_dir(format!("/proc/{pid}/fd")).expect("a process").count(),
        slots: slots.parse().expect("a number"),
        store_kib: kib(&node.state_dir().join("raft")),
        state_kib: kib(&node.state_dir().join("member")),
    }
}

async fn all(cluster: &Cluster) -> Vec<Use> {
    cluster.healed().await;
    let mut found = Vec::new();
    for node in cluster.member_nodes() {
        found.push(uses(cluster, node).await);
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes as long as somebody wants: make marathon"]
async fn switchovers_leave_nothing_behind() {
    let count = std::env::var("QUORATE_SWITCHOVERS").ok().and_then(|n| n.parse().ok());
    let count: usize = count.unwrap_or(500);
    let cluster = Cluster::start("marathon", &Options::default()).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    let (mut before, mut took) = (Vec::new(), Vec::new());
    for number in 0..count {
        // Take the baseline after a warm-up.
        if number == count.div_ceil(10) {
            before = all(&cluster).await;
            eprintln!("after {number}: {before:#?}");
        }
        let to = &cluster.standbys().await[number % 2].member;
        cluster.healed().await;
        let begun = Instant::now();
        // The last switchover has just restarted the walsenders, and the standby's report of that
        // may be late.
        let taken = || async {
            Some(cluster.switchover(to).await)
                .filter(|a| !a.stderr.contains("switchover.target-streams"))
        };
        let answer = until("the standby streams", SOON, taken).await;
        assert_eq!(answer.code, 0, "number {number}: {answer:?}");
        took.push(begun.elapsed());
        cluster.rows_flow(5).await;
    }
    let after = all(&cluster).await;
    took.sort();
    let at = |part: usize| took.get(count * part / 100).copied().unwrap_or(Duration::ZERO);
    eprintln!("after {count}: {after:#?}");
    eprintln!(
        "{count} switchovers: median {:?}, p99 {:?}, longest {:?}",
        at(50),
        at(99),
        took.last()
    );
    for (before, after) in before.iter().zip(&after) {
        let grown = |of: fn(&Use) -> usize| of(after).saturating_sub(of(before));
        let text = format!("{before:?} became {after:?}");
        assert!(grown(|u| u.files) <= 8 && grown(|u| u.threads) <= 8, "{text}");
        assert_eq!(grown(|u| u.slots), 0, "{text}");
        // Allow for recent events, the Raft log since the last snapshot, and allocator overhead.
        assert!(grown(|u| u.memory_kib) <= 24 << 10, "{text}");
        assert!(grown(|u| u.store_kib) <= 48 << 10, "{text}");
        assert!(grown(|u| u.state_kib) <= 1 << 10, "{text}");
    }
    cluster.judge(writers, since).await;
}
