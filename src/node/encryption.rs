//! Encryption between nodes: required as soon as nobody needs plain connections, and remembered.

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

/// Whoever was spoken with in clear text within this time may need it.
pub(super) const PLAIN_WITHIN: Duration = Duration::from_secs(600);
/// How long a leader listens before it takes silence for an answer: nodes call every second.
const LISTEN: Duration = Duration::from_secs(10);
/// How often it looks.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// How long the command may take.
const PROPOSE_DEADLINE: Duration = Duration::from_secs(3);
/// The file in the data directory of a node that is there while encryption is required: a restart must
/// not fall back to clear text until it hears of the others again.
const FILE: &str = "encryption-required";

/// What was remembered before this start.
pub(super) fn remembered(data_dir: &std::path::Path) -> bool {
    data_dir.join(FILE).exists()
}

/// Has the node obey what is agreed on, and remember it.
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

/// While this node leads, requires encryption once nobody needs plain connections, unless the operator
/// has said how it is to be.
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
