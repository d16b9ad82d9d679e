//! Measures the clients' pauses and errors, and the standbys' replay, after one fault.

use std::time::{Duration, Instant};

use quorate_harness::Conn;
use quorate_harness::production::workload::{OrderStats, Workload};
use tokio::task::JoinSet;

use super::await_writes;
use crate::probe::WriteProbe;
use crate::stats::{Series, seconds};
use crate::{log_progress, ms, pause_for};

/// Time after a fault in which the synchronous standbys change: more than `shrink_after_ms`.
const OBSERVATION_TIME: Duration = Duration::from_secs(15);
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) const COLUMNS: [&str; 7] = [
    "case",
    "median",
    "maximum",
    "median pooled",
    "failed orders",
    "median forecast",
    "median replay",
];

pub(super) struct Measurement {
    pub outage_ms: f64,
    /// Time from the fault until the longest write pause ended. The load can cause another one.
    pub resumed_ms: f64,
    pub orders: OrderStats,
    /// The expected failover time just before the primary's host was lost.
    pub forecast_ms: Option<f64>,
    /// When each slow standby had replayed its backlog, in ascending order. `None` for one that was
    /// still replaying at the end, or whose session was terminated.
    pub replay_ms: Vec<Option<f64>>,
}

impl Measurement {
    fn failed_orders(&self) -> u32 {
        self.orders.errors.values().sum()
    }

    pub fn log(&self, title: &str) {
        let [outage, resumed, pooled] =
            [self.outage_ms, self.resumed_ms, ms(self.orders.longest)].map(seconds);
        let failed = self.failed_orders();
        log_progress(&format!(
            "{title}: {outage} until {resumed}, pooled {pooled}, {failed} orders failed"
        ));
        for (error, count) in &self.orders.errors {
            log_progress(&format!("  {count}: {error}"));
        }
        for replay in self.replay_ms.iter().flatten() {
            log_progress(&format!("  a slow standby has replayed after {}", seconds(*replay)));
        }
    }
}

/// Returns the row of [`COLUMNS`] for the runs of one case.
pub(super) fn summarize(name: &str, runs: &[Measurement]) -> Vec<String> {
    let series =
        |figure: fn(&Measurement) -> Option<f64>| Series(runs.iter().filter_map(figure).collect());
    let outages = series(|run| Some(run.outage_ms));
    vec![
        name.to_owned(),
        seconds(outages.median()),
        seconds(outages.max()),
        seconds(series(|run| Some(ms(run.orders.longest))).median()),
        runs.iter().map(Measurement::failed_orders).sum::<u32>().to_string(),
        seconds(series(|run| run.forecast_ms).median()),
        seconds(series(|run| *run.replay_ms.last()?).median()),
    ]
}

/// A measurement in progress.
pub(super) struct Observer {
    started: Instant,
    replays: JoinSet<Option<Instant>>,
}

impl Observer {
    /// Starts just before the fault. `slow` has a session on each standby with a backlog.
    pub async fn start(workload: &Workload, slow: Vec<Conn>) -> Self {
        let mut replays = JoinSet::new();
        for standby in slow {
            let received = standby.must("SELECT pg_last_wal_receive_lsn()").await;
            replays.spawn(async move {
                let sql = format!("SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{received}'");
                while standby.rows(&sql).await.ok()?.is_empty() {
                    pause_for(REPLAY_POLL_INTERVAL).await;
                }
                Some(Instant::now())
            });
        }
        workload.take_order_stats();
        Self { started: Instant::now(), replays }
    }

    /// Waits until writes have resumed and the synchronous standbys have settled.
    pub async fn finish(mut self, probe: &WriteProbe, workload: &Workload) -> Measurement {
        pause_for(OBSERVATION_TIME).await;
        await_writes(probe).await;
        let gap = probe.longest_gap(self.started).expect("rows were acknowledged");
        let count = self.replays.len();
        let replayed = |_| Some(ms(self.replays.try_join_next()?.ok()?? - self.started));
        Measurement {
            outage_ms: ms(gap.length()),
            resumed_ms: ms(gap.to - self.started),
            orders: workload.take_order_stats(),
            forecast_ms: None,
            replay_ms: (0..count).map(replayed).collect(),
        }
    }
}
