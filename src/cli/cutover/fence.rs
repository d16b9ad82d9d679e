//! Sets the write fence on a demoted source, in case somebody promotes it, and removes it again.
//!
//! The cluster never stops for a writable source, which may be a retired server reused for tests.

use std::time::Duration;

use quorate_pb::v1::SourceStage;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::servers::{LocalMember, Servers};
use super::side::{CutoverSide, POLL_INTERVAL};
use crate::failure::Failure;
use crate::render::output;

/// Time for which the servers of a source get to restart after its demotion.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// Changes the fence on all servers at once, because clients may be paused.
pub(super) async fn set(servers: &Servers, is_fenced: bool) -> Result<(), Failure> {
    let mut tasks = JoinSet::new();
    for server in servers.reached.iter().filter(|server| !server.state.is_member) {
        let session = server.session.clone();
        tasks.spawn(async move {
            let result = session.set_write_fence(is_fenced).await;
            result.map_err(|e| {
                format!("could not change the write fence of {}: {e}", session.address)
            })
        });
    }
    let result: Result<(), String> = tasks.join_all().await.into_iter().collect();
    result.map_err(|message| Failure::refused(message, "run the command again"))
}

/// Fences the source of a promoted cluster, and waits until that covers `expected` servers.
pub(super) async fn fence_source(
    side: &mut CutoverSide,
    local: &LocalMember,
    expected: usize,
) -> Result<(), Failure> {
    let started = Instant::now();
    loop {
        let servers = Servers::connect(local, side, &side.config().addresses).await?;
        if !has_primary_role(side).await? {
            return Ok(());
        }
        let failure = set(&servers, true).await.err().map(|failure| failure.summary());
        // A demotion may have removed the fence just before it was set.
        if !has_primary_role(side).await? {
            return set(&servers, false).await;
        }
        let is_complete = failure.is_none() && servers.reached.len() >= expected;
        if is_complete || started.elapsed() > RESTART_TIMEOUT.min(side.timeout) {
            return servers.errors.iter().chain(&failure).try_for_each(|error| {
                output::note(&format!(
                    "warning: {error}; that server may have no write fence, so run `hactl cluster \
                     promote` again once it responds"
                ))
            });
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Removes the fence from the servers that missed its removal before the source's promotion.
pub(super) async fn unfence_source(side: &CutoverSide, local: &LocalMember) -> Result<(), Failure> {
    let servers = Servers::connect(local, side, &side.config().addresses).await?;
    set(&servers, false).await?;
    servers.errors.iter().try_for_each(|error| {
        output::note(&format!(
            "warning: {error}; that server may be read-only after a failover, so run `hactl cluster \
             demote` again once it responds"
        ))
    })
}

async fn has_primary_role(side: &mut CutoverSide) -> Result<bool, Failure> {
    side.wait_for("the Raft leader", |_| true).await?;
    Ok(matches!(side.stage(), SourceStage::Promoted | SourceStage::Demoting))
}
