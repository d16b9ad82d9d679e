//! The clients of a production-like cluster. All of them reconnect after an error.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_types::lock::MutexExt;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::Config;

use super::{DATA_TIMEOUT, ROWS_PER_TABLE, Scale};
use crate::{Conn, Endpoint, STEP_TIMEOUT, application};

const ORDER_INTERVAL: Duration = Duration::from_secs(1);
const BULK_INTERVAL: Duration = Duration::from_secs(60);
const REPORT_SQL: &str =
    "BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE total_0; SELECT pg_sleep(120); COMMIT";

/// Runs a bulk load now.
pub async fn bulk_load(primary: &Conn, rows: u32) {
    let loaded = timeout(DATA_TIMEOUT, primary.rows(&bulk_sql(rows))).await;
    loaded.expect("the bulk load ends in time").expect("the bulk load succeeds");
}

/// Starts a bulk load in the background, which a fault may interrupt.
pub fn start_bulk_load(primary: Conn, rows: u32) {
    tokio::spawn(async move { primary.rows(&bulk_sql(rows)).await.is_ok() });
}

fn bulk_sql(rows: u32) -> String {
    format!("TRUNCATE staging; INSERT INTO staging SELECT generate_series(1, {rows})")
}

/// What the pooled clients have seen of their orders.
#[derive(Debug, Default)]
pub struct OrderStats {
    /// The duration of the slowest one, whether it succeeded or not.
    pub longest: Duration,
    /// The number of failed ones for each error.
    pub errors: BTreeMap<String, u32>,
}

/// The running clients. Dropping it stops them.
pub struct Workload {
    tasks: JoinSet<()>,
    orders: Arc<Mutex<OrderStats>>,
}

impl Workload {
    /// Returns the statistics since the last call.
    pub fn take_order_stats(&self) -> OrderStats {
        std::mem::take(&mut self.orders.lock_unpoisoned())
    }

    pub async fn stop(&mut self) {
        self.tasks.shutdown().await;
    }
}

/// Starts the clients of these poolers, and the report on one standby.
pub fn start(mut pools: Vec<Endpoint>, reporting: Endpoint, scale: Scale) -> Workload {
    let (mut tasks, stats) = (JoinSet::new(), Arc::<Mutex<OrderStats>>::default());
    for client in 0..scale.clients() {
        pools.rotate_left(1);
        let order = move |round: u32| {
            let table = (client + round) % scale.tables();
            format!("SELECT place_order_{table}(ceil(random() * {ROWS_PER_TABLE})::int)")
        };
        let (config, stats) = (application(&pools, false), stats.clone());
        let record = move |duration: Duration, error: Option<String>| {
            let mut stats = stats.lock_unpoisoned();
            stats.longest = stats.longest.max(duration);
            if let Some(error) = error {
                *stats.errors.entry(error).or_default() += 1;
            }
        };
        let orders = repeat(config, ORDER_INTERVAL, STEP_TIMEOUT, order, record);
        tasks.spawn(async move {
            sleep(ORDER_INTERVAL * client / scale.clients()).await;
            orders.await;
        });
    }
    let bulk = move |_| bulk_sql(scale.bulk_rows());
    tasks.spawn(repeat(application(&pools, false), BULK_INTERVAL, DATA_TIMEOUT, bulk, |_, _| {}));
    let mut reader = application(&[reporting], false);
    reader.application_name("report");
    let report = |_| REPORT_SQL.to_owned();
    tasks.spawn(repeat(reader, ORDER_INTERVAL, DATA_TIMEOUT, report, |_, _| {}));
    Workload { tasks, orders: stats }
}

async fn repeat(
    config: Config,
    interval: Duration,
    limit: Duration,
    sql: impl Fn(u32) -> String,
    record: impl Fn(Duration, Option<String>),
) {
    let mut open: Option<Conn> = None;
    for round in 0.. {
        sleep(interval).await;
        let (kept, statement) = (open.take(), sql(round));
        let attempt = async {
            let conn = match kept {
                Some(conn) => conn,
                None => Conn::open(&config).await.map_err(describe)?,
            };
            conn.rows(&statement).await.map_err(describe)?;
            Ok(conn)
        };
        let started = Instant::now();
        let error;
        (open, error) = match timeout(limit, attempt).await {
            Ok(Ok(conn)) => (Some(conn), None),
            Ok(Err(error)) => (None, Some(error)),
            Err(_) => (None, Some("timeout".to_owned())),
        };
        record(started.elapsed(), error);
    }
}

fn describe(error: tokio_postgres::Error) -> String {
    match error.as_db_error() {
        Some(error) => format!("{} {}", error.code().code(), error.message()),
        None => error.to_string(),
    }
}
