//! Makes TLS between nodes mandatory once no peer needs plaintext, and persists that setting.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::state::access::{AccessChange, AccessCommand, NodeEncryption};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::status::view::NodeView;
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::fs;
use quorate_host::runtime::sleep_until_tick;
use quorate_host::watch::Receiver;
use quorate_net::TlsPolicy;
use quorate_raft::Proposal;
use tracing::{info, warn};

use crate::Raft;
use crate::view::ControllerAvailability;

/// A peer that connected without TLS within this time is assumed to still need plaintext.
pub(crate) const PLAINTEXT_PEER_TTL: Duration = Duration::from_secs(600);
/// How long a new Raft leader observes traffic before concluding that no node still connects
/// without TLS. Nodes call it every second.
const OBSERVATION_DELAY: Duration = Duration::from_secs(10);
/// Interval at which the Raft leader checks whether TLS between nodes can be made mandatory.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for the Raft proposal that makes TLS between nodes mandatory.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Marker file in the node's data directory that exists while TLS is required. It keeps a restarted
/// node from falling back to plaintext before it has received the replicated state.
const MARKER_FILE: &str = "encryption-required";

/// Checks whether TLS between nodes is mandatory before the node has the replicated state. Every
/// version that can close the API supports TLS, so a closed control plane needs no plaintext.
pub(crate) fn is_required_at_start(config: &quorate_config::Config) -> bool {
    let local = super::api_access::load(config);
    local.starts_closed
        || local.closed_at.is_some()
        || config.node.data_dir.join(MARKER_FILE).exists()
}

/// Applies the replicated encryption setting to this node and persists it.
pub(crate) async fn apply_policy(
    mut view: Receiver<Arc<NodeView>>,
    tls_policy: Arc<TlsPolicy>,
    data_dir: PathBuf,
) {
    let mut saved = None;
    loop {
        let current = view.borrow_and_update().clone();
        let required = match current.state.access.encryption {
            NodeEncryption::Required => true,
            NodeEncryption::Automatic => current.is_closed_initially(),
            NodeEncryption::Optional => false,
        };
        if current.index > 0 && saved.replace(required) != Some(required) {
            if required != tls_policy.is_required() {
                info!(required, "encryption policy between nodes changed");
            }
            tls_policy.set_required(required);
            persist(data_dir.join(MARKER_FILE), required).await;
        }
        if view.changed().await.is_err() {
            return;
        }
    }
}

async fn persist(file: PathBuf, required: bool) {
    let path = file.clone();
    let written = tokio::task::spawn_blocking(move || match required {
        true => fs::OpenOptions::new().own_file().append(true).create(true).open(&path)?.sync_all(),
        false => fs::remove_file(&path),
    });
    if let Ok(Err(error)) = written.await
        && error.kind() != std::io::ErrorKind::NotFound
    {
        warn!(%error, file = %file.display(), "could not save the encryption policy");
    }
}

/// On the leader, proposes to require TLS once no peer needs plaintext, unless the operator has set
/// the mode explicitly.
pub(crate) async fn require_when_possible(
    part: Receiver<ControllerAvailability>,
    view: Receiver<Arc<NodeView>>,
    tls_policy: Arc<TlsPolicy>,
    clock: Arc<BootClock>,
) {
    loop {
        sleep_until_tick(CHECK_INTERVAL).await;
        let (current, Ok(part)) = (view.get(), part.get()) else { continue };
        let is_ready_leader = current.leadership.established
            && current.now.since(current.leadership.since) >= OBSERVATION_DELAY
            && current.state.level >= FeatureLevel::SECOND;
        if is_ready_leader
            && current.state.access.encryption == NodeEncryption::Automatic
            && tls_policy.plaintext_peers_within(PLAINTEXT_PEER_TTL).is_empty()
        {
            propose(&part.raft, &clock).await;
        }
    }
}

async fn propose(raft: &Raft, clock: &BootClock) {
    let access = AccessChange::Encrypt { encryption: NodeEncryption::Required };
    let command = AccessCommand { access_at: clock.wall(), access };
    match raft.propose_any(Proposal::Access(command), PROPOSE_TIMEOUT).await {
        Ok(_) => info!("all nodes use TLS; encryption between nodes is now required"),
        Err(error) => warn!(%error, "could not make encryption between nodes required"),
    }
}
