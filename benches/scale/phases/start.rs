//! Starts all clusters together.

use std::time::Instant;

use crate::arguments::Arguments;
use crate::messages::{FleetCommand, FleetSettings, ProxyPlacement};
use crate::testbed::{Testbed, TimedOut};

pub async fn start_clusters(testbed: &mut Testbed, arguments: &Arguments) -> Result<(), TimedOut> {
    let clusters = testbed.clusters;
    let settings = FleetSettings {
        clusters,
        members_per_node: arguments.together.get(),
        proxies: arguments.proxies,
        failsafe: !arguments.no_failsafe,
        ramp_seconds: arguments.ramp,
        controllers: testbed.controllers.addresses(),
        config: testbed.controllers.config(),
    };
    let (nodes, proxies): (usize, usize) = testbed.fleet.call(&FleetCommand::Start(settings)).await;
    let started = Instant::now();
    testbed.begin("start");
    testbed.record("nodes", nodes);
    testbed.record("proxies", proxies);
    let census = testbed.wait_until("all have a primary", |c| c.writable == clusters).await?;
    testbed.record("writable_s", census.writable_s);
    if arguments.proxies != ProxyPlacement::None {
        let census =
            testbed.wait_until("all proxies have routes", |c| c.routed == clusters).await?;
        testbed.record("routed_s", census.routed_s);
    }
    let rest_s = testbed.wait_for_rest(started).await?;
    testbed.record("rest_s", rest_s);
    Ok(())
}
