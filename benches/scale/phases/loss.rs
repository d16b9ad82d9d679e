//! Measures the loss of nodes and of the Raft leader.

use std::time::{Duration, Instant};

use crate::messages::{FailoverTimes, FleetCommand};
use crate::testbed::{Testbed, TimedOut};

/// Time for which the killed Raft leader stays down.
const LEADER_DOWNTIME: Duration = Duration::from_secs(10);

/// Powers off `nodes` nodes of one zone, or else all, and restarts them after the failovers.
pub async fn lose_nodes(
    testbed: &mut Testbed,
    phase: &'static str,
    nodes: Option<usize>,
) -> Result<(), TimedOut> {
    testbed.begin(phase);
    let clusters = testbed.clusters;
    let primaries: usize = testbed.fleet.call(&FleetCommand::PowerOff { nodes }).await;
    testbed.record("primaries", primaries);
    testbed.wait_until("the lost primaries are replaced", |c| c.routed == clusters).await?;
    let times: FailoverTimes = testbed.fleet.call(&FleetCommand::Failovers).await;
    testbed.record("closed_ms", times.closed);
    testbed.record("writable_ms", times.writable);
    testbed.record("routed_ms", times.routed);
    let () = testbed.fleet.call(&FleetCommand::PowerOn).await;
    let rest_s = testbed.wait_for_rest(Instant::now()).await?;
    testbed.record("rest_s", rest_s);
    Ok(())
}

/// Kills the Raft leader and restarts it, then restarts a follower.
pub async fn lose_leader(testbed: &mut Testbed) -> Result<(), TimedOut> {
    testbed.begin("leader");
    let leader = testbed.controllers.leader().await;
    testbed.controllers.kill(leader).await;
    testbed.observe_for(LEADER_DOWNTIME).await;
    testbed.controllers.start_again(leader);
    testbed.wait_for_rest(Instant::now()).await?;
    let restart_ms = testbed.controllers.restart_follower().await;
    testbed.record("follower_restart_ms", restart_ms);
    testbed.wait_for_rest(Instant::now()).await.map(drop)
}
