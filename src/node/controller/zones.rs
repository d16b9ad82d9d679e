//! Learns the zones of the controllers, for the status and `hactl doctor`.
//!
//! No decision depends on them, so they are not replicated. Every controller asks the others, and
//! so knows the zone of a lost controller when it becomes the Raft leader.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_config::Config;
use quorate_host::runtime::sleep_until_tick;
use quorate_host::watch;
use quorate_types::{NodeId, ZoneName};

use crate::view::ControllerAvailability;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) type ControllerZones = BTreeMap<NodeId, ZoneName>;

/// Returns a receiver of the controllers' zones. A node without a zone sends no requests.
pub(crate) fn track(
    config: &Config,
    controller: watch::Receiver<ControllerAvailability>,
) -> watch::Receiver<ControllerZones> {
    let own: ControllerZones = config.raft.node_id.zip(config.zone.clone()).into_iter().collect();
    let uses_zones = !own.is_empty();
    let zones = watch::Sender::new(own);
    let receiver = zones.subscribe();
    if uses_zones {
        tokio::spawn(poll_peers(controller, zones));
    }
    receiver
}

async fn poll_peers(
    controller: watch::Receiver<ControllerAvailability>,
    zones: watch::Sender<ControllerZones>,
) {
    loop {
        if let Ok(running) = controller.get() {
            let replies = running.raft.peer_zones().await;
            zones.send_if_modified(|known| {
                known.retain(|id, _| !replies.contains_key(id));
                known.extend(replies.into_iter().filter_map(|(id, zone)| Some((id, zone?))));
                true
            });
        }
        sleep_until_tick(POLL_INTERVAL).await;
    }
}
