//! Benchmark of WAL archiving under `pgbench -c8`: its overhead, and the RPO that it achieves.
//!
//! - `commits`: transactions per second with archiving running, and with the backup processes
//!   frozen.
//! - `lost`: age of the newest recoverable commit if all nodes are lost at an arbitrary moment.
//!   Each run copies the repository as it is at that moment and restores it later.
//! - `takeovers`: the repository becomes unavailable, the primary is killed, and the repository
//!   returns. At the end, every acknowledged row must be recoverable from a backup taken before the
//!   first failover.
//!
//! `cargo bench --bench archive -- lost --runs 50`

// Benchmarks drive real processes, so they use the real clock.
#![allow(clippy::disallowed_methods)]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use quorate_bench::figures::{Series, Table};
use quorate_bench::load::{self, Load};
use quorate_bench::{ms, pgbench, rest, runtime, tell};
use quorate_harness::{Cluster, HEAL, Mode, Options, Proc, restored, until};

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Case {
    Commits,
    Lost,
    Takeovers,
}

/// Benchmarks WAL archiving.
#[derive(Debug, Parser)]
struct Arguments {
    /// Cases to measure.
    #[arg(default_values = ["commits", "lost", "takeovers"])]
    cases: Vec<Case>,
    /// Number of runs.
    #[arg(long, default_value_t = 7)]
    runs: u64,
    /// Seconds for which the repository is unavailable before each failover.
    #[arg(long, default_value_t = 30)]
    away: u64,
    /// Passed by cargo.
    #[arg(long, hide = true)]
    bench: bool,
}

struct Bench {
    cluster: Cluster,
    dir: tempfile::TempDir,
}

fn spread(series: &Series) -> String {
    format!("{:.2} ({:.2} to {:.2})", series.median(), series.min(), series.max())
}

impl Bench {
    async fn start(every_hours: u32) -> Self {
        let dir = restored::place();
        let options = Options {
            member: vec![restored::section(dir.path(), every_hours)],
            cluster: vec!["crash_failovers_max = 1000".into()],
            ..Options::default()
        };
        let cluster = Cluster::start("archive", &options).await;
        quorate_bench::prepare(&cluster).await;
        Self { cluster, dir }
    }

    fn site(&self) -> PathBuf {
        self.dir.path().join("site")
    }

    async fn back_up(&self) {
        let file = self.cluster.primary().await.config();
        let now = ["backup", "now", "--fast", "--config", file.to_str().expect("UTF-8")];
        until("a backup", HEAL, || async {
            (self.cluster.hactl(&now).await.code == 0).then_some(())
        })
        .await;
    }

    /// Returns the backup scheduler process of each node.
    fn keepers(&self) -> Vec<Proc> {
        self.cluster.nodes.iter().map(|node| node.keeper().expect("it runs")).collect()
    }

    /// Runs `work` with the backup schedulers frozen, so that no WAL is uploaded.
    async fn frozen<T>(&self, work: impl Future<Output = T>) -> T {
        let keepers = self.keepers();
        for keeper in &keepers {
            keeper.freeze().await;
        }
        let done = work.await;
        keepers.into_iter().for_each(Proc::thaw);
        done
    }

    async fn commits(&self, runs: u64, table: &mut Table) {
        let primary = self.cluster.primary().await.sql();
        pgbench::initialize(&primary, load::SCALE).await;
        let tps = async || pgbench::measure(&primary, "tpcb-like", load::CLIENTS, 5).await.tps;
        tps().await;
        let mut shares = Series::default();
        for run in 0..runs as usize {
            let mut both = [0.0; 2];
            for side in [run % 2, 1 - run % 2] {
                restored::is_sent(&self.cluster).await;
                both[side] = if side == 0 { tps().await } else { self.frozen(tps()).await };
            }
            shares.0.push(both[0] / both[1]);
        }
        table.row(vec!["commits while the log is sent, of those without".into(), spread(&shares)]);
        let peak = |keeper: Proc| {
            let status = fs::read_to_string(format!("/proc/{}/status", keeper.pid())).ok()?;
            status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse::<u64>().ok()
        };
        let most = self.keepers().into_iter().filter_map(peak).max().expect("a figure");
        table
            .row(vec!["most memory of a process for backups, MB".into(), (most >> 10).to_string()]);
    }

    async fn lost(&self, runs: u64, table: &mut Table) {
        let load = Load::start(&self.cluster.endpoints()).await;
        let writer = self.cluster.writer(Mode::Held);
        let mut losses = Vec::new();
        for run in 0..runs {
            // Regular backups limit the WAL that each restore must replay.
            if run % 5 == 0 {
                self.back_up().await;
            }
            // Spread the samples evenly over the one-second upload interval.
            rest(Duration::from_millis(1000 + run * 618 % 1000)).await;
            let copy = restored::place();
            let at =
                self.frozen(async { (Instant::now(), link(&self.site(), copy.path())).0 }).await;
            losses.push((at, copy));
        }
        writer.stop().await;
        drop(load);
        let (entries, mut ages) = (self.cluster.journal.entries(), Series::default());
        for (at, copy) in losses {
            let rows =
                restored::restore(&self.cluster, copy.path(), &restored::section(copy.path(), 0))
                    .await;
            let newest = entries.iter().rfind(|entry| rows.contains(&entry.id)).expect("a row");
            ages.0.push(ms(at.saturating_duration_since(newest.begun)) / 1000.0);
        }
        table.row(vec!["age of the newest commit that comes back, s".into(), spread(&ages)]);
    }

    async fn takeovers(&self, runs: u64, away: Duration, table: &mut Table) {
        let (cluster, gone) = (&self.cluster, self.site().with_extension("away"));
        let writer = cluster.writer(Mode::Held);
        self.back_up().await;
        for run in 0..runs {
            let (epoch, primary) = (cluster.healed().await.epoch(), cluster.primary().await);
            fs::rename(self.site(), &gone).expect("a site");
            let session = cluster.superuser(primary.index).await;
            session.must("SELECT pg_switch_wal(); CHECKPOINT").await;
            rest(away).await;
            primary.tree().postmaster().signal(libc::SIGKILL);
            cluster.new_epoch(epoch).await;
            cluster.rows_flow(10).await;
            fs::rename(&gone, self.site()).expect("a site");
            // In every other run, the new primary is killed before it has uploaded anything.
            if run % 2 == 1 {
                restored::is_sent(cluster).await;
                tell(&format!("{} takeovers", run + 1));
            }
        }
        writer.stop().await;
        restored::is_sent(cluster).await;
        restored::has_all_rows(cluster, self.dir.path(), &restored::section(self.dir.path(), 0))
            .await;
        table.row(vec![
            format!("rows that come back after {runs} takeovers"),
            format!("all {}", cluster.journal.acknowledged()),
        ]);
    }
}

/// Copies a repository with hard links, which is safe because its objects are immutable.
fn link(site: &Path, into: &Path) {
    assert!(Command::new("cp").arg("-al").args([site, into]).status().expect("cp").success());
}

fn main() {
    let Arguments { cases, runs, away, .. } = Arguments::parse();
    let mut table = Table::new("The archive", &["", &format!("median of {runs} (least to most)")]);
    for case in cases {
        runtime().block_on(async {
            // `commits` includes the memory use of a base backup. In the other cases, a new base
            // backup would hide a gap in the WAL.
            let bench = Bench::start(matches!(case, Case::Commits).into()).await;
            match case {
                Case::Commits => bench.commits(runs, &mut table).await,
                Case::Lost => bench.lost(runs, &mut table).await,
                Case::Takeovers => {
                    bench.takeovers(runs, Duration::from_secs(away), &mut table).await
                }
            }
        });
    }
    table.print();
}
