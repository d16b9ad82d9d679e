//! Probe that measures write outages as a client sees them, by inserting a row on a new connection
//! every 20 ms.
//!
//! Inserts start on schedule even if earlier ones are unfinished. Otherwise, one connection that
//! hangs until its timeout would inflate the measured outage.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_harness::{Conn, Endpoint, STEP_TIMEOUT, poll_until};
use quorate_types::lock::MutexExt;
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::{AsyncMessage, Config, NoTls};

use crate::{PASSWORD, USER};

/// Interval between the starts of two inserts.
pub const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// Connection timeout per host, like libpq's `connect_timeout=1`.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which an insert is abandoned with an unknown outcome.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of inserts in flight. It exceeds the number started within [`WRITE_TIMEOUT`], so
/// hung inserts never delay new ones.
const MAX_IN_FLIGHT: usize = 128;

/// An acknowledged row.
#[derive(Debug, Clone, Copy)]
struct AcknowledgedRow {
    id: i64,
    started: Instant,
    ended: Instant,
}

/// The longest time without an acknowledged row.
#[derive(Debug, Clone, Copy)]
pub struct WriteGap {
    /// Last acknowledgment before the gap.
    pub from: Instant,
    /// First acknowledgment after the gap.
    pub to: Instant,
    /// Number of other gaps of at least 100 ms.
    pub others: usize,
}

impl WriteGap {
    pub fn length(&self) -> Duration {
        self.to - self.from
    }
}

#[derive(Default)]
struct ProbeState {
    rows: Mutex<Vec<AcknowledgedRow>>,
    /// Start times of the inserts that failed or have an unknown outcome.
    failures: Mutex<Vec<Instant>>,
    in_flight: AtomicUsize,
    stop: AtomicBool,
}

/// A running write probe. Dropping it stops the probe.
pub struct WriteProbe {
    shared: Arc<ProbeState>,
    task: tokio::task::JoinHandle<()>,
}

impl WriteProbe {
    /// Starts inserting into whichever of `endpoints` accepts writes. The host order is shuffled
    /// for each row, based on `seed`.
    pub fn start(endpoints: Vec<Endpoint>, seed: u64) -> WriteProbe {
        let shared = Arc::new(ProbeState::default());
        let task = tokio::spawn(run(endpoints, SplitMix64(seed), shared.clone()));
        WriteProbe { shared, task }
    }

    fn rows(&self) -> Vec<AcknowledgedRow> {
        self.shared.rows.lock_unpoisoned().clone()
    }

    /// Returns the number of acknowledged rows.
    pub fn acknowledged(&self) -> usize {
        self.rows().len()
    }

    /// Returns the number of inserts that failed or have an unknown outcome.
    pub fn failures(&self) -> usize {
        self.shared.failures.lock_unpoisoned().len()
    }

    /// Returns the time from the beginning of `period` to the start of the last insert in it that
    /// failed. Unlike the longest gap, this shows clients that hang on a replaced primary.
    pub fn failing_for(&self, period: std::ops::Range<Instant>) -> Duration {
        let failures = self.shared.failures.lock_unpoisoned();
        let last = failures.iter().filter(|started| period.contains(*started)).max();
        last.map_or(Duration::ZERO, |started| *started - period.start)
    }

    /// Returns the latencies of acknowledged inserts in milliseconds, including connection time.
    pub fn latencies(&self) -> crate::stats::Series {
        let took = |r: &AcknowledgedRow| crate::ms(r.ended - r.started);
        crate::stats::Series(self.rows().iter().map(took).collect())
    }

    /// Waits until inserts started after `since` are acknowledged at the normal rate.
    pub async fn wait_for_writes(&self, since: Instant, timeout: Duration) {
        poll_until("rows are acknowledged", timeout, || {
            let now = Instant::now();
            let is_recent = |r: &&AcknowledgedRow| {
                r.started >= since && now - r.ended < Duration::from_millis(300)
            };
            (self.rows().iter().filter(is_recent).count() >= 8).then_some(())
        })
        .await;
    }

    /// Returns the longest gap that ended at or after `from`.
    pub fn longest_gap(&self, from: Instant) -> Option<WriteGap> {
        let mut ends: Vec<Instant> = self.rows().iter().map(|r| r.ended).collect();
        ends.sort();
        let gaps = || ends.windows(2).filter(|w| w[1] >= from).map(|w| (w[1] - w[0], w[0], w[1]));
        let (_, from, to) = gaps().max()?;
        let long = gaps().filter(|g| g.0 >= Duration::from_millis(100)).count();
        Some(WriteGap { from, to, others: long.saturating_sub(1) })
    }

    /// Stops the probe, waits for inserts in flight and returns the IDs of the acknowledged rows.
    pub async fn stop(self) -> BTreeSet<i64> {
        self.shared.stop.store(true, Ordering::SeqCst);
        let ended = || (self.shared.in_flight.load(Ordering::SeqCst) == 0).then_some(());
        poll_until("all in-flight inserts have completed", STEP_TIMEOUT, ended).await;
        self.rows().iter().map(|r| r.id).collect()
    }
}

impl Drop for WriteProbe {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::SeqCst);
        self.task.abort();
    }
}

/// Counts the acknowledged rows that are missing on the primary.
pub async fn count_lost_rows(acknowledged: &BTreeSet<i64>, primary: &Conn) -> usize {
    let rows = primary.rows("SELECT id FROM probe").await.expect("query the probe table");
    let present: BTreeSet<i64> = rows.iter().flatten().filter_map(|id| id.parse().ok()).collect();
    acknowledged.difference(&present).count()
}

async fn run(endpoints: Vec<Endpoint>, mut rng: SplitMix64, shared: Arc<ProbeState>) {
    let mut tick = tokio::time::interval(WRITE_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for id in 0.. {
        tick.tick().await;
        if shared.stop.load(Ordering::SeqCst) {
            return;
        }
        if shared.in_flight.load(Ordering::SeqCst) >= MAX_IN_FLIGHT {
            continue;
        }
        let mut hosts = endpoints.clone();
        rng.shuffle(&mut hosts);
        shared.in_flight.fetch_add(1, Ordering::SeqCst);
        let shared = shared.clone();
        tokio::spawn(async move {
            let started = Instant::now();
            let done = tokio::time::timeout(WRITE_TIMEOUT, insert_row(id, &hosts)).await;
            if matches!(done, Ok(Ok(true))) {
                let row = AcknowledgedRow { id, started, ended: Instant::now() };
                shared.rows.lock_unpoisoned().push(row);
            } else {
                shared.failures.lock_unpoisoned().push(started);
            }
            shared.in_flight.fetch_sub(1, Ordering::SeqCst);
        });
    }
}

/// Inserts one row. Returns false if the commit came with a notice, because a canceled synchronous
/// wait guarantees nothing.
async fn insert_row(id: i64, hosts: &[Endpoint]) -> Result<bool, tokio_postgres::Error> {
    let mut config = Config::new();
    for host in hosts {
        config.host(&host.host).port(host.port);
    }
    config.user(USER).password(PASSWORD).dbname("postgres").application_name("probe");
    config.connect_timeout(CONNECT_TIMEOUT).target_session_attrs(TargetSessionAttrs::ReadWrite);
    let (client, mut connection) = config.connect(NoTls).await?;
    let got_notice = Arc::new(AtomicBool::new(false));
    let notice_flag = got_notice.clone();
    // The task exits when the client is dropped.
    tokio::spawn(async move {
        while let Some(Ok(message)) = poll_fn(|cx| connection.poll_message(cx)).await {
            if matches!(message, AsyncMessage::Notice(_)) {
                notice_flag.store(true, Ordering::SeqCst);
            }
        }
    });
    client.batch_execute(&format!("INSERT INTO probe VALUES ({id})")).await?;
    Ok(!got_notice.load(Ordering::SeqCst))
}

/// Seeded random number generator (SplitMix64).
struct SplitMix64(u64);

impl SplitMix64 {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    fn shuffle<T>(&mut self, list: &mut [T]) {
        for i in (1..list.len()).rev() {
            list.swap(i, (self.next() % (i as u64 + 1)) as usize);
        }
    }
}
