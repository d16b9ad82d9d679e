//! Benchmark of WAL archiving under `pgbench -c8`: its overhead, and the RPO that it achieves.
//!
//! - `commits`: transactions per second with archiving running, and with the backup processes
//!   frozen.
//! - `lost`: age of the newest recoverable commit if all nodes are lost at an arbitrary moment.
//!   Each run copies the repository as it is at that moment and restores it later.
//! - `failovers`: the repository becomes unavailable, the primary is killed, and the repository
//!   returns. At the end, every acknowledged row must be recoverable from a backup taken before the
//!   first failover.
//! - `throughput`: archiving and downloading a backlog through a slow link, beside pgBackRest. It runs
//!   once, and needs `MINIO_BIN`.
//!
//! `cargo bench --bench archive -- lost --runs 50`

// Benchmarks drive real processes, so they use the real clock.
#![allow(clippy::disallowed_methods)]

mod slow_link;
mod throughput;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use quorate_bench::load::{self, BackgroundLoad};
use quorate_bench::stats::{Series, Table};
use quorate_bench::{log_progress, ms, pause_for, pgbench, runtime};
use quorate_harness::{Cluster, HEAL_TIMEOUT, Mode, Options, Proc, restored, until};

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Case {
    Commits,
    Lost,
    #[value(alias = "takeovers")]
    Failovers,
    Throughput,
}

/// Benchmarks WAL archiving.
#[derive(Debug, Parser)]
struct Arguments {
    /// Cases to measure.
    #[arg(default_values = ["commits", "lost", "failovers"])]
    cases: Vec<Case>,
    /// Number of runs.
    #[arg(long, default_value_t = 7)]
    runs: u64,
    /// Seconds for which the repository is unavailable before each failover.
    #[arg(long, default_value_t = 30)]
    away: u64,
    /// Number of 16 MiB WAL segments in the backlog of `throughput`.
    #[arg(long, default_value_t = 40)]
    segments: u64,
    /// Passed by cargo.
    #[arg(long, hide = true)]
    bench: bool,
}

struct ArchiveBench {
    cluster: Cluster,
    dir: tempfile::TempDir,
}

fn format_spread(series: &Series) -> String {
    format!("{:.2} ({:.2} to {:.2})", series.median(), series.min(), series.max())
}

impl ArchiveBench {
    async fn start(every_hours: u32) -> Self {
        let dir = restored::repository_dir();
        let options = Options {
            member: vec![restored::backup_section(dir.path(), every_hours)],
            cluster: vec!["crash_failovers_max = 1000".into()],
            ..Options::shipped_timing()
        };
        let cluster = Cluster::start("archive", &options).await;
        quorate_bench::prepare(&cluster).await;
        Self { cluster, dir }
    }

    fn repository_dir(&self) -> PathBuf {
        self.dir.path().join("site")
    }

    async fn back_up(&self) {
        let file = self.cluster.primary().await.config();
        let now = ["backup", "now", "--fast", "--config", file.to_str().expect("UTF-8")];
        until("a base backup completes", HEAL_TIMEOUT, || async {
            (self.cluster.hactl(&now).await.code == 0).then_some(())
        })
        .await;
    }

    /// Returns the backup scheduler process of each node.
    fn backup_schedulers(&self) -> Vec<Proc> {
        self.cluster
            .nodes
            .iter()
            .map(|node| node.backup_scheduler().expect("the backup scheduler is running"))
            .collect()
    }

    /// Runs `work` with the backup schedulers frozen, so that no WAL is uploaded.
    async fn with_archiving_frozen<T>(&self, work: impl Future<Output = T>) -> T {
        let schedulers = self.backup_schedulers();
        for scheduler in &schedulers {
            scheduler.freeze().await;
        }
        let done = work.await;
        schedulers.into_iter().for_each(Proc::thaw);
        done
    }

    async fn measure_commits(&self, runs: u64, table: &mut Table) {
        let primary = self.cluster.primary().await.sql();
        pgbench::initialize(&primary, load::SCALE).await;
        let tps = async || pgbench::measure(&primary, "tpcb-like", load::CLIENTS, 5).await.tps;
        tps().await;
        let mut ratios = Series::default();
        for run in 0..runs as usize {
            let mut both = [0.0; 2];
            for side in [run % 2, 1 - run % 2] {
                restored::wait_for_archive(&self.cluster).await;
                both[side] =
                    if side == 0 { tps().await } else { self.with_archiving_frozen(tps()).await };
            }
            ratios.0.push(both[0] / both[1]);
        }
        table.row(vec![
            "commit throughput with WAL archiving, relative to without".into(),
            format_spread(&ratios),
        ]);
        let peak_kb = self
            .backup_schedulers()
            .into_iter()
            .filter_map(|scheduler| peak_memory_kb(scheduler.pid()))
            .max()
            .expect("read the peak memory");
        table.row(vec!["peak memory of a backup process, MB".into(), (peak_kb >> 10).to_string()]);
    }

    async fn measure_rpo(&self, runs: u64, table: &mut Table) {
        let load = BackgroundLoad::start(&self.cluster.endpoints()).await;
        let writer = self.cluster.writer(Mode::Held);
        let mut losses = Vec::new();
        for run in 0..runs {
            // Regular backups limit the WAL that each restore must replay.
            if run % 5 == 0 {
                self.back_up().await;
            }
            // Spread the samples evenly over the one-second upload interval.
            pause_for(Duration::from_millis(1000 + run * 618 % 1000)).await;
            let copy = restored::repository_dir();
            let at = self
                .with_archiving_frozen(async {
                    (Instant::now(), hard_link_copy(&self.repository_dir(), copy.path())).0
                })
                .await;
            losses.push((at, copy));
        }
        writer.stop().await;
        drop(load);
        let (entries, mut ages) = (self.cluster.journal.entries(), Series::default());
        for (at, copy) in losses {
            let rows = restored::restore(
                &self.cluster,
                copy.path(),
                &restored::backup_section(copy.path(), 0),
            )
            .await;
            let newest = entries
                .iter()
                .rfind(|entry| rows.contains(&entry.id))
                .expect("an acknowledged row was restored");
            ages.0.push(ms(at.saturating_duration_since(newest.started)) / 1000.0);
        }
        table.row(vec!["age of the newest recoverable commit, s".into(), format_spread(&ages)]);
    }

    async fn measure_failovers(&self, runs: u64, downtime: Duration, table: &mut Table) {
        let (cluster, moved_dir) = (&self.cluster, self.repository_dir().with_extension("away"));
        let writer = cluster.writer(Mode::Held);
        self.back_up().await;
        for run in 0..runs {
            let (epoch, primary) = (cluster.wait_healthy().await.epoch(), cluster.primary().await);
            fs::rename(self.repository_dir(), &moved_dir).expect("rename the backup repository");
            let session = cluster.superuser(primary.index).await;
            session.must("SELECT pg_switch_wal(); CHECKPOINT").await;
            pause_for(downtime).await;
            primary.tree().postmaster().signal(libc::SIGKILL);
            cluster.wait_for_new_epoch(epoch).await;
            cluster.wait_for_rows(10).await;
            fs::rename(&moved_dir, self.repository_dir()).expect("rename the backup repository");
            // In every other run, the new primary is killed before it has uploaded anything.
            if run % 2 == 1 {
                restored::wait_for_archive(cluster).await;
                log_progress(&format!("{} failovers", run + 1));
            }
        }
        writer.stop().await;
        restored::wait_for_archive(cluster).await;
        restored::assert_restores_all_rows(
            cluster,
            self.dir.path(),
            &restored::backup_section(self.dir.path(), 0),
        )
        .await;
        table.row(vec![
            format!("rows restored after {runs} failovers"),
            format!("all {}", cluster.journal.acknowledged()),
        ]);
    }
}

/// Copies a repository with hard links, which is safe because its objects are immutable.
fn hard_link_copy(repository: &Path, into: &Path) {
    assert!(Command::new("cp").arg("-al").args([repository, into]).status().expect("cp").success());
}

fn peak_memory_kb(pid: impl std::fmt::Display) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse().ok()
}

fn main() {
    let Arguments { cases, runs, away, segments, .. } = Arguments::parse();
    let mut table = Table::new("WAL archiving", &["", &format!("median of {runs} (min to max)")]);
    for case in &cases {
        runtime().block_on(async {
            // `commits` includes the memory use of a base backup. In the other cases, a new base
            // backup would hide a gap in the WAL.
            match case {
                Case::Commits => {
                    ArchiveBench::start(1).await.measure_commits(runs, &mut table).await
                }
                Case::Lost => ArchiveBench::start(0).await.measure_rpo(runs, &mut table).await,
                Case::Failovers => {
                    ArchiveBench::start(0)
                        .await
                        .measure_failovers(runs, Duration::from_secs(away), &mut table)
                        .await
                }
                Case::Throughput => throughput::measure(segments).await.print(),
            }
        });
    }
    if !matches!(cases[..], [Case::Throughput]) {
        table.print();
    }
}
