//! Keeps a node from starting on a copy of its machine. See [`quorate_domain::protocol::hardware`].
//!
//! This precedes everything else that a daemon does, so a copy casts no vote, takes no virtual IP
//! and writes to no backup repository.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_config::{Config, HardwareError, check_hardware};
use quorate_domain::protocol::hardware::{HardwareChange, RECORD_FILE};
use quorate_host::atomic_file;
use quorate_net::{ChannelPool, NodeIdentity};
use quorate_pb::internal::v1 as pb;
use tracing::warn;

use crate::Error;
use crate::agent::controllers_nearest_first;
use crate::controller::cache::load_cached_controllers;
use crate::rpc::peer;

const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Binds the data directory to this machine, unless it belongs to another. The controllers are told
/// of that, so that they raise an alarm.
pub(crate) async fn claim_data_dir(config: &Config, identity: &NodeIdentity) -> Result<(), Error> {
    let outcome = check_hardware(config);
    if let Err(HardwareError::Changed { change, .. }) = &outcome {
        report_copy(config, identity, *change).await;
    }
    let path = config.node.data_dir.join(RECORD_FILE);
    // A full disk must not keep the node down.
    if let Some(uuid) = outcome?
        && let Err(error) = atomic_file::write(&path, &format!("{uuid}\n"), 0o644)
    {
        warn!(%error, file = RECORD_FILE, "could not save this machine's UUID");
    }
    Ok(())
}

/// Ignores failures, because a copy is often cut off from the controllers.
async fn report_copy(config: &Config, identity: &NodeIdentity, change: HardwareChange) {
    let pool = Arc::new(ChannelPool::new(identity.clone(), crate::dial_options(), Duration::ZERO));
    let call = peer::client(pool, pb::AgentMethod::ReportCopy);
    let controllers = controllers_nearest_first(config, &load_cached_controllers(config));
    join_all(controllers.into_iter().map(|address| call(address, change, REPORT_TIMEOUT))).await;
}
