//! Offers the Raft leader a multiple of the status reports that it can serve.

use std::time::{Duration, Instant};

use quorate_bench::log_progress;

use crate::arguments::Arguments;
use crate::messages::{FleetCommand, Latencies};
use crate::testbed::{Testbed, TimedOut};

pub async fn overload_leader(testbed: &mut Testbed, arguments: &Arguments) -> Result<(), TimedOut> {
    testbed.begin("overload");
    let leader = testbed.controllers.addresses().swap_remove(testbed.controllers.leader().await);
    let calibrate = FleetCommand::Calibrate { leader: leader.clone() };
    let sustainable: f64 = testbed.fleet.call(&calibrate).await;
    log_progress(&format!("overload: the leader sustains {sustainable:.0} calls per second"));
    testbed.record("sustainable_per_s", sustainable);

    let _: Latencies = testbed.fleet.call(&FleetCommand::TakeHeartbeats).await;
    let (calls_per_second, seconds) =
        (sustainable * arguments.overload_factor, arguments.overload_seconds);
    let () =
        testbed.fleet.call(&FleetCommand::Overload { leader, calls_per_second, seconds }).await;
    let (duration, cpu) = (Duration::from_secs(seconds), testbed.sample_cpu());
    let ended = Instant::now() + duration;
    testbed.observe_for(duration).await;
    let cpu = testbed.cpu_since(&cpu);
    let heartbeats: Latencies = testbed.fleet.call(&FleetCommand::TakeHeartbeats).await;
    testbed.record("heartbeat_ms", heartbeats);
    testbed.record("percent", [cpu.all_controllers(), cpu.fleet]);

    let rest = testbed.wait_for_rest(ended).await;
    let counts = testbed.census().await.overload;
    testbed.record("factor", counts.sent as f64 / duration.as_secs_f64() / sustainable);
    testbed.record("calls", [counts.served, counts.refused, counts.failed]);
    testbed.record("rest_s", rest?);
    Ok(())
}
