//! Leak test: hundreds of consecutive switchovers under load must not increase resource use.
//!
//! Run it with `make marathon`. Each switchover takes a few seconds.

use std::path::Path;
use std::time::{Duration, Instant};

use quorate_harness::{Cluster, Mode, Node, Options};

/// Resource use of a node.
#[derive(Debug, Clone, Copy)]
struct ResourceUsage {
    memory_kib: usize,
    /// Open files, without `table_files`.
    files: usize,
    /// Open table files of the Raft store. Their number rises until a compaction.
    table_files: usize,
    threads: usize,
    slots: usize,
    /// Size of the Raft store.
    store_kib: usize,
    /// Size of the daemon's other state, without logs and data.
    state_kib: usize,
}

fn dir_size_kib(path: &Path) -> usize {
    let Ok(entries) = std::fs::read_dir(path) else { return 0 };
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => dir_size_kib(&entry.path()),
        Ok(found) => found.len().div_ceil(1024) as usize,
        // Deleted meanwhile.
        Err(_) => 0,
    };
    entries.flatten().map(size).sum()
}

async fn node_usage(cluster: &Cluster, node: &Node) -> ResourceUsage {
    let pid = node.daemon().pid();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))
        .expect("read the daemon's status in /proc");
    let field = |name: &str| {
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .expect("a field of the process status");
        line.split_ascii_whitespace().next().and_then(|n| n.parse().ok()).expect("a number")
    };
    let slots = "SELECT count(*) FROM pg_replication_slots";
    let slots = cluster.superuser(node.index).await.must(slots).await;
    let (tables, files): (Vec<_>, Vec<_>) = std::fs::read_dir(format!("/proc/{pid}/fd"))
        .expect("list the daemon's open files")
        .filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok())
        .partition(|path| path.extension().is_some_and(|extension| extension == "sst"));
    eprintln!("open files of {}: {files:?}", node.name);
    ResourceUsage {
        memory_kib: field("VmRSS:"),
        threads: field("Threads:"),
        files: files.len(),
        table_files: tables.len(),
        slots: slots.parse().expect("a number"),
        store_kib: dir_size_kib(&node.state_dir().join("raft")),
        state_kib: dir_size_kib(&node.state_dir().join("member")),
    }
}

async fn cluster_usage(cluster: &Cluster) -> Vec<ResourceUsage> {
    cluster.wait_healthy().await;
    let mut found = Vec::new();
    for node in cluster.member_nodes() {
        found.push(node_usage(cluster, node).await);
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long-running: make marathon"]
async fn switchovers_leak_no_resources() {
    let count = std::env::var("QUORATE_SWITCHOVERS").ok().and_then(|n| n.parse().ok());
    let count: usize = count.unwrap_or(500);
    let cluster = Cluster::start("marathon", &Options::shipped_timing()).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    let (mut before, mut durations) = (Vec::new(), Vec::new());
    for number in 0..count {
        // Take the baseline after a warm-up.
        if number == count.div_ceil(10) {
            before = cluster_usage(&cluster).await;
            eprintln!("after {number}: {before:#?}");
        }
        let to = &cluster.standbys().await[number % 2].member;
        cluster.wait_healthy().await;
        let started = Instant::now();
        let output = cluster.switchover(to).await;
        assert_eq!(output.code, 0, "switchover {number}: {output:?}");
        durations.push(started.elapsed());
        cluster.wait_for_rows(5).await;
    }
    let after = cluster_usage(&cluster).await;
    durations.sort();
    let at = |part: usize| durations.get(count * part / 100).copied().unwrap_or(Duration::ZERO);
    eprintln!("after {count}: {after:#?}");
    eprintln!(
        "{count} switchovers: median {:?}, p99 {:?}, longest {:?}",
        at(50),
        at(99),
        durations.last()
    );
    for (before, after) in before.iter().zip(&after) {
        let grown = |of: fn(&ResourceUsage) -> usize| of(after).saturating_sub(of(before));
        let text = format!("{before:?} became {after:?}");
        assert!(grown(|u| u.files) <= 8 && grown(|u| u.threads) <= 8, "{text}");
        assert!(grown(|u| u.table_files) <= 32, "{text}");
        assert_eq!(grown(|u| u.slots), 0, "{text}");
        // Allow for recent events, the Raft log since the last snapshot, and allocator overhead.
        assert!(grown(|u| u.memory_kib) <= 24 << 10, "{text}");
        assert!(grown(|u| u.store_kib) <= 48 << 10, "{text}");
        assert!(grown(|u| u.state_kib) <= 1 << 10, "{text}");
    }
    cluster.verify_rows(writers, since).await;
}
