//! Makes TLS between nodes mandatory once no peer needs plaintext, and persists that setting.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::access::{AccessAct, AccessCommand, Encryption};
use quorate_domain::level::Level;
use quorate_domain::view::View;
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::watch::Receiver;
use quorate_net::Protection;
use quorate_raft::Proposal;
use tracing::{info, warn};

use crate::Raft;
use crate::view::Taken;

/// A peer that used plaintext within this time may still need it.
pub(super) const PLAIN_WITHIN: Duration = Duration::from_secs(600);
/// How long a new leader observes traffic before concluding that no peer uses plaintext. Nodes call
/// every second.
const LISTEN: Duration = Duration::from_secs(10);
/// Interval between the leader's checks.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Timeout for the Raft proposal.
const PROPOSE_DEADLINE: Duration = Duration::from_secs(3);
/// Marker file in the node's data directory that exists while TLS is required. It keeps a restarted
/// node from falling back to plaintext before it has received the replicated state.
const FILE: &str = "encryption-required";

/// Checks whether TLS was required before this start.
pub(super) fn remembered(data_dir: &std::path::Path) -> bool {
    data_dir.join(FILE).exists()
}

/// Applies the replicated encryption setting to this node and persists it.
pub(super) async fn obey(
    mut view: Receiver<Arc<View>>,
    protection: Arc<Protection>,
    data_dir: PathBuf,
) {
    loop {
        let (known, state) = {
            let view = view.borrow_and_update();
            (view.index > 0, view.state.clone())
        };
        let required = state.access.encryption == Encryption::Required;
        if known && required != protection.is_required() {
            info!(required, "encryption between nodes");
            protection.require(required);
            remember(data_dir.join(FILE), required).await;
        }
        if view.changed().await.is_err() {
            return;
        }
    }
}

async fn remember(file: PathBuf, required: bool) {
    let path = file.clone();
    let written = tokio::task::spawn_blocking(move || match required {
        true => std::fs::File::create(&path)?.sync_all(),
        false => std::fs::remove_file(&path),
    });
    if let Ok(Err(error)) = written.await
        && error.kind() != std::io::ErrorKind::NotFound
    {
        warn!(%error, file = %file.display(), "whether encryption is required is not remembered");
    }
}

/// On the leader, proposes to require TLS once no peer needs plaintext, unless the operator has set
/// the mode explicitly.
pub(super) async fn require(
    part: Receiver<Taken>,
    view: Receiver<Arc<View>>,
    protection: Arc<Protection>,
    clock: Arc<BootClock>,
) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let (seen, Ok(part)) = (view.get(), part.get()) else { continue };
        let leads = seen.leadership.established
            && seen.now.since(seen.leadership.since) >= LISTEN
            && seen.state.level >= Level::SECOND;
        if leads
            && seen.state.access.encryption == Encryption::Automatic
            && protection.plain_within(PLAIN_WITHIN).is_empty()
        {
            propose(&part.raft, &clock).await;
        }
    }
}

async fn propose(raft: &Raft, clock: &BootClock) {
    let access = AccessAct::Encrypt { encryption: Encryption::Required };
    let command = AccessCommand { access_at: clock.wall(), access };
    match raft.propose_any(Proposal::Access(command), PROPOSE_DEADLINE).await {
        Ok(_) => info!("all nodes encrypt what they say to each other: from now on they have to"),
        Err(error) => warn!(%error, "encryption between nodes was not required"),
    }
}
