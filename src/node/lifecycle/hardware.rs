//! Keeps a node from starting on a copy of its machine. See [`quorate_domain::protocol::hardware`].
//!
//! This precedes everything else that a daemon does, so a copy casts no vote, takes no virtual IP
//! and writes to no backup repository.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_config::{
    Config, HardwareError, UnrecordedHardware, check_hardware, recorded_generation,
};
use quorate_domain::protocol::hardware::{
    GENERATION_FILE, HardwareChange, UUID_FILE, VmGeneration,
};
use quorate_host::atomic_file;
use quorate_host::vm_resume::{self, KERNEL_LOG};
use quorate_net::{ChannelPool, NodeIdentity};
use quorate_pb::internal::v1 as pb;
use tracing::warn;

use crate::Error;
use crate::agent::controllers_nearest_first;
use crate::child_processes::proxy_processes;
use crate::controller::cache::load_cached_controllers;
use crate::lifecycle::stop;
use crate::rpc::peer;

const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Binds the data directory to this machine, unless it belongs to another. The controllers are told
/// of that, so that they raise an alarm.
pub(crate) async fn claim_data_dir(config: &Config, identity: &NodeIdentity) -> Result<(), Error> {
    // Watch first, so that no resume falls between the check and the watch.
    vm_resume::exit_on_resume()
        .map_err(|source| Error::Path { path: KERNEL_LOG.into(), source })?;
    let outcome = check_hardware(config);
    if let Err(HardwareError::Changed { change, .. }) = &outcome {
        if *change == HardwareChange::Resumed {
            stop_resumed_processes(config).await;
        }
        report_copy(config, identity, *change).await;
    }
    let UnrecordedHardware { uuid, generation } = outcome?;
    if let Some(uuid) = uuid {
        save(config, UUID_FILE, &uuid.to_string());
    }
    if let Some(generation) = generation {
        save_generation(config, &generation);
    }
    Ok(())
}

/// Stops what has outlived the daemon. PostgreSQL could acknowledge commits in the member's name.
async fn stop_resumed_processes(config: &Config) {
    if let Err(error) = stop::kill_members(config, KILL_TIMEOUT).await {
        warn!(%error, "could not stop PostgreSQL");
    }
    // The daemon is restarted every second, and must not undo an operator's deletion of the file.
    if recorded_generation(config).is_ok_and(|at| at.is_some_and(|at| at != VmGeneration::Refused))
    {
        save_generation(config, &VmGeneration::Refused);
    }
    proxy_processes::stop_all(&config.file).await;
}

fn save_generation(config: &Config, generation: &VmGeneration) {
    let text = serde_json::to_string(generation).expect("a generation has only plain fields");
    save(config, GENERATION_FILE, &text);
}

/// Only warns of a failure, because a full disk must not keep the node down.
fn save(config: &Config, file: &str, line: &str) {
    let path = config.node.data_dir.join(file);
    if let Err(error) = atomic_file::write(&path, &format!("{line}\n"), 0o644) {
        warn!(%error, file, "could not save the identity of this machine");
    }
}

/// Ignores failures, because a copy is often cut off from the controllers.
async fn report_copy(config: &Config, identity: &NodeIdentity, change: HardwareChange) {
    let pool = Arc::new(ChannelPool::new(identity.clone(), crate::dial_options(), Duration::ZERO));
    let call = peer::client(pool, pb::AgentMethod::ReportCopy);
    let controllers = controllers_nearest_first(config, &load_cached_controllers(config));
    join_all(controllers.into_iter().map(|address| call(address, change, REPORT_TIMEOUT))).await;
}
