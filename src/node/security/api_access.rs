//! Keeps the API closed while a node lacks the replicated state, and records `initial_access` in
//! that state.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_api::InProcessClient;
use quorate_config::Config;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::status::api_access::LocalAccess;
use quorate_domain::status::view::NodeView;
use quorate_host::atomic_file;
use quorate_host::fs;
use quorate_host::watch::Receiver;
use quorate_pb::v1;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

/// File in the node's data directory that exists while the API is closed. It holds the revision of
/// the access state.
const MARKER_FILE: &str = "api-closed";
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Reads what the node's files say about access to the API.
pub(crate) fn load(config: &Config) -> LocalAccess {
    let closed_at = match atomic_file::read(&config.node.data_dir.join(MARKER_FILE)) {
        Ok(text) => text.map(|text| text.trim().parse().unwrap_or(1)),
        // Unknown is closed. A closed API has a revision of at least 1.
        Err(_) => Some(1),
    };
    LocalAccess { starts_closed: config.starts_closed, closed_at }
}

/// Saves the revision at which the API is closed, or that it is open.
pub(crate) fn save(data_dir: &Path, closed_at: Option<u64>) -> io::Result<()> {
    let file = data_dir.join(MARKER_FILE);
    match closed_at {
        Some(revision) => atomic_file::write(&file, &format!("{revision}\n"), 0o644),
        None => match fs::remove_file(file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        },
    }
}

/// Saves each change of the replicated setting for the node's next start.
pub(crate) async fn save_changes(mut view: Receiver<Arc<NodeView>>, data_dir: PathBuf) {
    let mut saved = None;
    loop {
        let current = view.borrow_and_update().clone();
        let access = &current.state.access;
        let is_known = current.index > 0 && current.local_access.closed_at.is_none();
        if is_known && saved != Some(access.closed) {
            let (dir, closed_at) = (data_dir.clone(), access.closed.then_some(access.revision));
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || save(&dir, closed_at)).await
            {
                warn!(%error, "could not save whether the API is closed");
            }
            saved = Some(access.closed);
        }
        if view.changed().await.is_err() {
            return;
        }
    }
}

/// Asks the Raft leader to record `initial_access = "closed"`, which closes the nodes without the
/// option too. Every controller that has the option does so, because the leader may lack it.
pub(crate) async fn record_initial_access(mut view: Receiver<Arc<NodeView>>, api: InProcessClient) {
    if view.wait_for(|view| view.state.level >= FeatureLevel::THIRD).await.is_err() {
        return;
    }
    while view.get().state.access.is_undecided() {
        let request =
            v1::SetAccessRequest { closed: Some(true), initial: true, ..Default::default() };
        let call =
            api.at_leader(request, |mut api, request| async move { api.set_access(request).await });
        if let Ok(Err(status)) = timeout(RECORD_TIMEOUT, call).await {
            debug!(%status, "could not record initial_access; retrying");
        }
        sleep(RETRY_INTERVAL).await;
    }
}
