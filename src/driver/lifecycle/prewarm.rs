//! Warms the cache of a switchover's target with the primary's hot blocks.
//!
//! The primary sends one batch of block numbers at a time, and the target replies once it has read
//! them. The target keeps no state, and stops when the primary stops asking. No failure here fails
//! the switchover.

use std::time::{Duration, Instant};

use quorate_agent::driver::{Error, PrewarmJob};
use quorate_host::watch;
use quorate_postgres::data_dir::prewarm::{FileBlocks, StorageFormat};
use quorate_postgres::sql::connection::LocalTarget;
use quorate_postgres::sql::hot_blocks::{self, HotBlocks};
use quorate_types::lock::MutexExt;
use quorate_types::{ClusterName, MemberName};
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use crate::error::{self, Result};
use crate::parameters::conf::ReplicationRole;
use crate::{PeerClient, PgDatabase, blocking};

/// Size of all databases up to which a cold cache costs less than the wait would.
const SMALL_CLUSTER_BYTES: u64 = 64 << 20;
/// Interval between checks whether the warming is still requested.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A request to a member to read blocks into its host's cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrewarmRequest {
    pub cluster: ClusterName,
    pub member: MemberName,
    pub format: StorageFormat,
    pub files: Vec<FileBlocks>,
}

impl PrewarmRequest {
    pub fn is_for(&self, database: &PgDatabase) -> bool {
        self.cluster == database.settings.cluster && self.member == database.settings.member
    }
}

impl PgDatabase {
    /// Sets the client with which the target of a switchover is asked to warm its cache.
    pub fn set_prewarm_client(&mut self, client: PeerClient<PrewarmRequest>) {
        self.prewarm_client = Some(client);
    }

    /// Reads the requested blocks. If it is canceled, only the current entry is completed.
    pub async fn prewarm(&self, request: PrewarmRequest) -> Result<()> {
        let PrewarmRequest { format, files, .. } = request;
        for file in files {
            // A failover has sealed this standby, and needs its disk.
            if self.is_sealed_or_primary() {
                return Err(Error::NotReady("the member is no longer streaming".to_owned()));
            }
            let (pgdata, user) = (self.settings.layout.pgdata.clone(), self.user.clone());
            blocking(move || file.load(&pgdata, format, &user)).await?.map_err(error::file)?;
        }
        Ok(())
    }

    fn is_sealed_or_primary(&self) -> bool {
        let state = self.state.lock_unpoisoned();
        let role = state.process.installed.as_ref().map(|files| &files.settings.role);
        role.is_some_and(|role| !matches!(role, ReplicationRole::Standby { .. }))
    }

    /// See [`quorate_agent::driver::PrimaryRole::start_prewarm`].
    pub(crate) async fn start_prewarm(&self, job: PrewarmJob) -> Option<watch::Receiver<bool>> {
        let client = self.prewarm_client.clone()?;
        let mut session = self.take_worker_session();
        let is_large = hot_blocks::is_data_larger(&mut session, SMALL_CLUSTER_BYTES).await;
        self.worker_session.put(session);
        // A server that does not respond may be the reason for the switchover.
        if !is_large.inspect_err(|error| warn!(%error, "could not warm the target's cache")).ok()? {
            return None;
        }
        let cluster = self.settings.cluster.clone();
        let sender = BlockSender { job, client, cluster, server: self.target() };
        let (ended, has_ended) = watch::channel(false);
        tokio::spawn(async move {
            sender.run().await;
            ended.send_replace(true);
        });
        Some(has_ended)
    }
}

struct BlockSender {
    job: PrewarmJob,
    client: PeerClient<PrewarmRequest>,
    cluster: ClusterName,
    server: LocalTarget,
}

impl BlockSender {
    async fn run(&self) {
        let (started, mut bytes) = (Instant::now(), 0);
        let canceled = async {
            while (self.job.still_requested)() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let outcome = tokio::select! {
            biased;
            () = canceled => Ok("stopped warming the target's cache"),
            () = tokio::time::sleep(self.job.timeout) => {
                Ok("warmed only part of the target's cache within prewarm_ms")
            }
            sent = self.send_all(&mut bytes) => sent.map(|()| "warmed the target's cache"),
        };
        let (member, elapsed) = (&self.job.target, started.elapsed());
        match outcome {
            Ok(message) => info!(%member, bytes, ?elapsed, "{message}"),
            Err(error) => warn!(%member, bytes, %error, "could not warm the target's cache"),
        }
    }

    /// Adds the size of the blocks that the target has confirmed to `bytes`.
    async fn send_all(&self, bytes: &mut usize) -> Result<()> {
        let PrewarmJob { target, address, timeout, .. } = &self.job;
        let list = HotBlocks::list(&self.server, *timeout).await.map_err(error::sql)?;
        loop {
            let files = list.next_batch().await.map_err(error::sql)?;
            if files.is_empty() {
                return Ok(());
            }
            let blocks: usize = files.iter().map(|file| file.blocks.len()).sum();
            let (cluster, member) = (self.cluster.clone(), target.clone());
            let request = PrewarmRequest { cluster, member, format: list.format, files };
            let send = || (self.client)(address.clone(), request.clone(), *timeout);
            // The connection may be from before the target's reboot.
            if send().await.is_err() {
                send().await.map_err(Error::Failed)?;
            }
            *bytes += blocks * usize::from(list.format.block_bytes);
        }
    }
}
