//! Measures the control plane while all clusters are at rest.

use std::time::{Duration, Instant};

use crate::messages::{FleetCommand, Latencies};
use crate::testbed::{Testbed, TimedOut};

/// Delay before the measurement, in which the nodes connect to the Raft followers.
const SETTLE_DELAY: Duration = Duration::from_secs(5);

/// Measures the controllers' CPU and memory use, and the latency of heartbeats.
pub async fn measure_usage(testbed: &mut Testbed, duration: Duration) -> Result<(), TimedOut> {
    testbed.begin("idle");
    let leader = testbed.controllers.leader().await;
    testbed.observe_for(SETTLE_DELAY).await;
    let _: Latencies = testbed.fleet.call(&FleetCommand::TakeHeartbeats).await;
    let (before, cpu) = (testbed.census().await.calls, testbed.sample_cpu());
    testbed.observe_for(duration).await;
    let (mut cpu, after) = (testbed.cpu_since(&cpu), testbed.census().await.calls);
    let heartbeats: Latencies = testbed.fleet.call(&FleetCommand::TakeHeartbeats).await;
    let mut memory = testbed.controllers.memory_mb();
    cpu.controllers.swap(0, leader);
    memory.swap(0, leader);
    testbed.record("all_percent", cpu.all_controllers());
    testbed.record("each_percent", cpu.controllers);
    testbed.record("fleet_percent", cpu.fleet);
    testbed.record("each_mb", memory);
    testbed.record("heartbeat_ms", heartbeats);
    let totals = [
        after.heartbeats - before.heartbeats,
        after.polls - before.polls,
        after.reports - before.reports,
    ];
    testbed.record("calls_per_s", totals.map(|total| total as f64 / duration.as_secs_f64()));
    testbed.wait_for_rest(Instant::now()).await.map(drop)
}

/// Measures the `hactl` commands that read all clusters.
pub async fn measure_hactl(testbed: &mut Testbed) -> Result<(), TimedOut> {
    testbed.begin("hactl");
    let (status_ms, status_bytes) = testbed.controllers.hactl(&["status"]).await;
    let (doctor_ms, _) = testbed.controllers.hactl(&["doctor"]).await;
    let (snapshot_ms, snapshot_bytes) = testbed.controllers.save_snapshot().await;
    testbed.record("ms", [status_ms, doctor_ms, snapshot_ms]);
    testbed.record("status_bytes", status_bytes);
    testbed.record("snapshot_bytes", snapshot_bytes);
    testbed.wait_for_rest(Instant::now()).await.map(drop)
}
