//! Caches the discovered list of controllers on disk for the node's next start.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use quorate_config::{Config, KnownController, read_peer_cache, write_peer_cache};
use quorate_types::lock::MutexExt as _;
use tracing::{info, warn};

use crate::Raft;

/// Saves the list of known controllers to disk for the node's next start. Clones share the file.
#[derive(Clone)]
pub(crate) struct ControllerCache {
    data_dir: PathBuf,
    // The agent and the controller both report the list. The lock serializes their writes.
    last_saved: Arc<Mutex<Option<Vec<KnownController>>>>,
}

/// Loads the cached controllers. If the file is unreadable, logs a warning and returns none.
pub(crate) fn load_cached_controllers(config: &Config) -> Vec<KnownController> {
    read_peer_cache(&config.node.data_dir).unwrap_or_else(|error| {
        warn!(%error, file = quorate_config::PEER_CACHE_FILE, "could not read the cached list of controllers");
        Vec::new()
    })
}

impl ControllerCache {
    pub(crate) fn new(config: &Config) -> Self {
        Self { data_dir: config.node.data_dir.clone(), last_saved: Arc::default() }
    }

    async fn save(&self, mut controllers: Vec<KnownController>) {
        if controllers.is_empty() {
            return;
        }
        controllers.sort();
        let cache = self.clone();
        let written = tokio::task::spawn_blocking(move || {
            let mut last_saved = cache.last_saved.lock_unpoisoned();
            if last_saved.as_ref() == Some(&controllers) {
                return Ok(());
            }
            let names: Vec<&str> = controllers.iter().map(|c| c.name.as_str()).collect();
            info!(controllers = ?names, "list of controllers updated");
            write_peer_cache(&cache.data_dir, &controllers)?;
            *last_saved = Some(controllers);
            Ok::<(), std::io::Error>(())
        });
        if let Ok(Err(error)) = written.await {
            warn!(%error, "could not save the list of controllers");
        }
    }

    /// Saves the controller list whenever the leader sends one to this node's agent.
    pub(crate) async fn sync_from_agent(
        self,
        mut updates: quorate_host::watch::Receiver<Vec<quorate_agent_rpc::wire::ControllerInfo>>,
    ) {
        loop {
            let controllers = updates.get().into_iter();
            let learned =
                controllers.map(|c| KnownController { id: c.id, name: c.name, address: c.address });
            self.save(learned.collect()).await;
            if updates.changed().await.is_err() {
                return;
            }
        }
    }

    /// Saves the voters whenever the Raft membership changes on this node's controller.
    pub(crate) async fn sync_from_raft(self, raft: Raft) {
        let mut applied = raft.applied();
        drop(raft);
        let mut before = None;
        loop {
            let members = applied.get().state.nodes.members.clone();
            if before.as_ref() != Some(&members) {
                let voters = members.iter().filter(|(_, n)| n.voter).map(|(id, n)| {
                    KnownController { id: *id, name: n.name.clone(), address: n.address.clone() }
                });
                self.save(voters.collect()).await;
                before = Some(members);
            }
            if applied.changed().await.is_err() {
                return;
            }
        }
    }
}
