//! A cluster with the dataset on the old version, and the steps that all upgrade tests share.

use std::time::{Duration, Instant};

use quorate_harness::{
    Cluster, HEAL_TIMEOUT, HactlOutput, Mode, Node, Options, Proc, poll_until, process, until,
};
use quorate_postgres::upgrade::version_changes::REVIEWED_MAJOR;
use quorate_testkit::majors;

use super::dataset::{self, Checksums};

/// Timeout for the check and the conversion together. It only bounds a test that would hang.
pub const UPGRADE_TIMEOUT: Duration = Duration::from_secs(300);

pub fn options() -> Options {
    Options { proxies: true, ..Options::default() }
}

pub struct Fixture {
    pub cluster: Cluster,
    pub from: u32,
    pub to: u32,
    /// Checksums of the dataset on the old version.
    pub checksums: Checksums,
    options: Options,
    /// Length of each daemon log once the cluster had started.
    log_offsets: Vec<usize>,
}

impl Fixture {
    /// Starts a cluster on the old version, and installs the new one. `None` if the test is
    /// skipped.
    pub async fn start(name: &str, options: Options) -> Option<Fixture> {
        let fixture = Fixture::prepare(name, options)?.bring_up().await;
        fixture.cluster.install_postgres(fixture.to);
        Some(fixture)
    }

    /// Writes the configuration files, without starting anything.
    pub fn prepare(name: &str, options: Options) -> Option<Fixture> {
        let Some((from, to)) = majors::available_upgrade_pair() else {
            quorate_testkit::skip!("needs PostgreSQL {:?}", majors::upgrade_pair());
        };
        let options = Options { major: Some(from), ..options };
        let cluster = Cluster::prepare(name, &options);
        let (checksums, log_offsets) = (Checksums::new(), Vec::new());
        Some(Fixture { cluster, from, to, checksums, options, log_offsets })
    }

    /// Starts the cluster and loads the dataset. Only the old version is installed.
    pub async fn bring_up(mut self) -> Fixture {
        let cluster = &self.cluster;
        cluster.member_nodes().iter().for_each(dataset::create_tablespace_dir);
        cluster.bring_up(&self.options).await;
        dataset::load(cluster).await;
        self.checksums = dataset::checksums(cluster.primary().await).await;
        self.log_offsets = cluster.nodes.iter().map(|node| node.daemon_log().len()).collect();
        self
    }

    /// Runs `hactl upgrade --to` with further arguments.
    pub async fn upgrade(&self, more: &[&str]) -> HactlOutput {
        let to = self.to.to_string();
        let consent = (self.to > REVIEWED_MAJOR).then_some("--accept-stale-data");
        self.run(&[&["--to", &to], consent.as_slice(), more].concat()).await
    }

    /// Starts an upgrade, and calls `interruption` with the result of `trigger`.
    pub async fn upgrade_interrupted<T>(
        &self,
        trigger: impl Future<Output = T>,
        interruption: impl AsyncFnOnce(T),
    ) -> HactlOutput {
        let mut upgrade = std::pin::pin!(self.upgrade(&[]));
        let triggered = tokio::select! {
            triggered = trigger => triggered,
            output = &mut upgrade => panic!("hactl exited before the interruption: {output:?}"),
        };
        tokio::join!(upgrade, interruption(triggered)).0
    }

    pub async fn must_upgrade(&self, more: &[&str]) {
        let output = self.upgrade(more).await;
        assert_eq!(output.code, 0, "{output:?}");
    }

    pub async fn must_revert(&self) {
        let output = self.run(&["--back"]).await;
        assert_eq!(output.code, 0, "{output:?}");
    }

    /// Runs `hactl upgrade`, and waits for its outcome.
    pub async fn run(&self, arguments: &[&str]) -> HactlOutput {
        let timeout = format!("{}s", UPGRADE_TIMEOUT.as_secs());
        let arguments = [&["--timeout", &timeout, "upgrade", "--yes"], arguments].concat();
        let started = Instant::now();
        let output = self.cluster.hactl(&arguments).await;
        eprintln!("{arguments:?} took {:?}\n{}{}", started.elapsed(), output.stdout, output.stderr);
        output
    }

    pub async fn wait_for_finalization(&self) {
        until("statistics and extensions are updated", HEAL_TIMEOUT, || async {
            (self.cluster.status().await?.cluster()["upgrade"]["finalized"] == true).then_some(())
        })
        .await;
    }

    /// Writes a few rows, which [`Fixture::verify`] checks.
    pub async fn write_rows(&self) {
        let writer = self.cluster.writer(Mode::Held);
        self.cluster.wait_for_rows(10).await;
        writer.stop().await;
    }

    /// Verifies that every member runs `major`, and has all acknowledged rows and the dataset.
    pub async fn verify(&self, major: u32) {
        let cluster = &self.cluster;
        cluster.wait_healthy().await;
        if major == self.to {
            // Its locks would conflict with queries on the standbys.
            self.wait_for_finalization().await;
        }
        cluster.verify_rows(Vec::new(), Instant::now()).await;
        for node in cluster.member_nodes() {
            let sql = "SELECT current_setting('server_version_num')::int / 10000";
            let running = cluster.superuser(node.index).await.must(sql).await;
            assert_eq!(running, major.to_string(), "{}", node.member);
            assert_eq!(dataset::checksums(node).await, self.checksums, "{}", node.member);
            dataset::amcheck(node, major).await;
        }
    }

    /// Returns the members that were cloned since the cluster started.
    pub fn recloned(&self) -> Vec<&str> {
        let nodes = self.cluster.nodes.iter().zip(&self.log_offsets);
        let cloned =
            nodes.filter(|(node, from)| node.daemon_log()[**from..].contains("action=Clone"));
        cloned.map(|(node, _)| node.member.as_str()).collect()
    }
}

/// Lists the `pg_upgrade` processes that convert catalogs on `node`.
pub fn converters(node: &Node) -> Vec<Proc> {
    let is_converter = |process: &Proc| {
        let title = process.title();
        let program = title.split(' ').next().unwrap_or_default();
        program.ends_with("/pg_upgrade") && title.contains("--link")
    };
    process::in_directory(&node.state_dir()).into_iter().filter(is_converter).collect()
}

pub async fn wait_for_converters(node: &Node) -> Vec<Proc> {
    let what = format!("pg_upgrade runs on {}", node.name);
    poll_until(&what, UPGRADE_TIMEOUT, || Some(converters(node)).filter(|all| !all.is_empty()))
        .await
}

pub async fn freeze_wal_receiver(cluster: &Cluster, standby: &Node) -> Proc {
    let conn = cluster.superuser(standby.index).await;
    let pid = conn.must("SELECT pid FROM pg_stat_wal_receiver").await.parse().expect("a PID");
    let receiver = standby.tree().find_by_inner_pid(pid).expect("find the WAL receiver");
    receiver.freeze().await;
    receiver
}
