//! Caches the discovered list of controllers on disk for the node's next start.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use quorate_config::{Config, Learned, read_learned, write_learned};
use tracing::{info, warn};

use crate::Raft;

/// Writes the controller cache file. Clones share it.
#[derive(Clone)]
pub(super) struct Keeper {
    data_dir: PathBuf,
    // The agent and the controller both report the list. The lock serializes their writes.
    kept: Arc<Mutex<Option<Vec<Learned>>>>,
}

/// Loads the cached controllers. If the file is unreadable, logs a warning and returns none.
pub(super) fn known(config: &Config) -> Vec<Learned> {
    read_learned(&config.node.data_dir).unwrap_or_else(|error| {
        warn!(%error, file = quorate_config::LEARNED_FILE, "what was heard of the controllers is lost");
        Vec::new()
    })
}

impl Keeper {
    pub(super) fn new(config: &Config) -> Self {
        Self { data_dir: config.node.data_dir.clone(), kept: Arc::default() }
    }

    async fn keep(&self, mut controllers: Vec<Learned>) {
        if controllers.is_empty() {
            return;
        }
        controllers.sort();
        let own = self.clone();
        let written = tokio::task::spawn_blocking(move || {
            let mut kept = own.kept.lock().unwrap_or_else(PoisonError::into_inner);
            if kept.as_ref() == Some(&controllers) {
                return Ok(());
            }
            let names: Vec<&str> = controllers.iter().map(|c| c.name.as_str()).collect();
            info!(controllers = ?names, "the controllers of the control plane");
            write_learned(&own.data_dir, &controllers)?;
            *kept = Some(controllers);
            Ok::<(), std::io::Error>(())
        });
        if let Ok(Err(error)) = written.await {
            warn!(%error, "what was heard of the controllers is not kept");
        }
    }

    /// Saves the controller list whenever the leader sends one to this node's agent.
    pub(super) async fn follow_agent(
        self,
        mut told: quorate_host::watch::Receiver<Vec<quorate_agent_rpc::wire::Controller>>,
    ) {
        loop {
            let controllers = told.get().into_iter();
            let learned =
                controllers.map(|c| Learned { id: c.id, name: c.name, address: c.address });
            self.keep(learned.collect()).await;
            if told.changed().await.is_err() {
                return;
            }
        }
    }

    /// Saves the voters whenever the Raft membership changes on this node's controller.
    pub(super) async fn follow_group(self, raft: Raft) {
        let mut applied = raft.applied();
        drop(raft);
        let mut before = None;
        loop {
            let members = applied.get().state.nodes.members.clone();
            if before.as_ref() != Some(&members) {
                let voters = members.iter().filter(|(_, n)| n.voter).map(|(id, n)| Learned {
                    id: *id,
                    name: n.name.clone(),
                    address: n.address.clone(),
                });
                self.keep(voters.collect()).await;
                before = Some(members);
            }
            if applied.changed().await.is_err() {
                return;
            }
        }
    }
}
