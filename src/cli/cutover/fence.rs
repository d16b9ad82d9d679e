//! Sets the write fence on a demoted source, in case somebody promotes it, and removes it again.
//!
//! The cluster never stops for a writable source, which may be a retired server reused for tests.

use quorate_pb::v1::SourceStage;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::servers::{LocalMember, Server, Servers};
use super::side::{CutoverSide, POLL_INTERVAL};
use crate::failure::Failure;
use crate::render::output;

/// Changes the fence on all servers at once, because clients may be paused.
pub(super) async fn set(
    servers: impl IntoIterator<Item = &Server>,
    is_fenced: bool,
) -> Result<(), Failure> {
    let mut tasks = JoinSet::new();
    for server in servers.into_iter().filter(|server| !server.state.is_member) {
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

/// Fences the servers at `addresses` once all of them are standbys. Until then the source may
/// still need them for a failover.
pub(super) async fn fence_standbys(
    side: &mut CutoverSide,
    local: &LocalMember,
    addresses: &[String],
    round: u64,
) -> Result<(), Failure> {
    loop {
        let servers = Servers::connect(local, side, addresses).await?;
        let obstacle = match servers.primary() {
            Some(primary) => format!("{} of the source accepts writes", primary.session.address),
            None => servers.errors.join("; "),
        };
        // The round ends at --max-pause.
        match side.require_round(round).await {
            Err(failure) if obstacle.is_empty() => return Err(failure),
            Err(_) => {
                return Err(Failure::refused(format!("the promotion was aborted: {obstacle}"), ""));
            }
            Ok(()) if obstacle.is_empty() => return set(&servers.reached, true).await,
            Ok(()) => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Fences the source of a promoted cluster, which may have servers that were re-cloned or presumed lost.
pub(super) async fn fence_source(side: &mut CutoverSide, servers: &Servers) -> Result<(), Failure> {
    if !has_primary_role(side).await? {
        return Ok(());
    }
    let failure = set(&servers.reached, true).await.err().map(|failure| failure.summary());
    // A demotion may have removed the fence just before it was set.
    if !has_primary_role(side).await? {
        return set(&servers.reached, false).await;
    }
    servers.errors.iter().chain(&failure).try_for_each(|error| {
        output::note(&format!(
            "warning: {error}; run `hactl cluster promote` again once that server responds, to \
             verify its write fence and archive its last WAL"
        ))
    })
}

/// Removes the fence from the servers that missed its removal before the source's promotion.
pub(super) async fn unfence_source(side: &CutoverSide, local: &LocalMember) -> Result<(), Failure> {
    let servers = Servers::connect(local, side, &side.config().addresses).await?;
    set(&servers.reached, false).await?;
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
