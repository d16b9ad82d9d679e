//! Closes the gap that a source leaves in its WAL archive if its archiver fails during its shutdown.

use std::time::Duration;

use super::checks;
use super::servers::{LocalMember, Server, Servers};
use super::side::CutoverSide;
use crate::failure::Failure;
use crate::render::output;

/// Has the cluster's primary archive what the source has not. The cluster is promoted by now, so a
/// failure is only a warning.
pub(super) async fn take_over_backlog(
    side: &CutoverSide,
    local: &LocalMember,
    servers: &Servers,
) -> Result<(), Failure> {
    for server in servers.reached.iter().filter(|server| !server.state.is_primary) {
        if let Err(failure) = take_over(side, local, server).await {
            output::note(&format!(
                "warning: the WAL archive may lack the last segments of {}: {}; run the \
                 command again, or take a new base backup",
                server.session.address,
                failure.summary()
            ))?;
        }
    }
    Ok(())
}

async fn take_over(
    side: &CutoverSide,
    local: &LocalMember,
    source: &Server,
) -> Result<(), Failure> {
    let segments = source.session.unarchived_segments().await?;
    if segments.is_empty() {
        return Ok(());
    }
    let primary =
        side.primary().ok_or_else(|| Failure::refused("the cluster has no primary", ""))?;
    let primary = local.connect(&primary.address).await?.session;
    let (mut queued, mut missing) = (Vec::new(), None);
    for segment in &segments {
        match primary.queue_for_archiving(segment).await? {
            true => queued.push(segment),
            false => missing = Some(segment),
        }
    }
    // The queue would not survive a failover, so the source keeps its own until now.
    checks::await_archiver(side, &primary, Duration::MAX).await?;
    for segment in queued {
        // Many archive commands fail for a file that is already archived.
        source.session.mark_archived(segment).await?;
        primary.remove_queued_marker(segment).await?;
    }
    missing.map_or(Ok(()), |segment| {
        Err(Failure::refused(format!("the primary cannot archive {segment}"), ""))
    })
}
