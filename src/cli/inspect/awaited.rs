//! Members that a new Raft leader has not heard from yet. They must not be taken for stopped.

use std::time::Duration;

use quorate_pb::v1::{self, Reachability};
use tokio::time::{Instant, sleep};

use crate::CommandContext;
use crate::failure::Failure;
use crate::render::output;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Checks whether it is too early to tell if the member is reachable.
pub(crate) fn is_awaited(member: &v1::Member) -> bool {
    matches!(member.reachability(), Reachability::Awaited | Reachability::Unknown)
}

/// Returns the members of a cluster once none is awaited. At the command's timeout, warns of those
/// that still are.
pub(crate) async fn reported_members(
    context: &mut CommandContext,
    cluster: &str,
) -> Result<Vec<v1::Member>, Failure> {
    let deadline = Instant::now() + context.timeout;
    loop {
        let status = context.client.status(cluster).await?;
        let members: Vec<_> = status.clusters.into_iter().flat_map(|c| c.members).collect();
        if !members.iter().any(is_awaited) || Instant::now() >= deadline {
            for member in members.iter().filter(|member| is_awaited(member)) {
                output::note(&format!("warning: {} has not reported yet", member.name))?;
            }
            return Ok(members);
        }
        sleep(POLL_INTERVAL).await;
    }
}
