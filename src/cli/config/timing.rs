//! Reports the progress of a lease timing change, and waits until it has taken effect.

use std::time::Duration;

use quorate_pb::v1;
use tokio::time::{Instant, sleep};

use super::rollout::{POLL_INTERVAL, cluster_status};
use crate::CommandContext;
use crate::failure::Failure;
use crate::render::output;
use crate::render::progress::Progress;

/// Describes what a pending timing change waits for.
pub(crate) fn describe(change: &v1::TimingChange) -> String {
    let revision = change.revision;
    match change.remaining_ms {
        None => {
            format!("lease timing of revision {revision}: waiting for the primary to confirm it")
        }
        Some(ms) => format!(
            "lease timing of revision {revision}: the longer leases expire in {} s",
            ms.div_ceil(1000)
        ),
    }
}

/// Waits until the timing of `revision` is in effect. The time that old leases need to expire does
/// not count toward the command's timeout.
pub(crate) async fn wait_until_in_effect(
    context: &mut CommandContext,
    cluster: &str,
    revision: u64,
) -> Result<(), Failure> {
    let started = Instant::now();
    let mut progress = Progress::new(context.format);
    let (mut lease_wait, mut primary) = (Duration::ZERO, Vec::new());
    while started.elapsed() < context.timeout + lease_wait {
        if let Some(status) = cluster_status(context, cluster).await? {
            let timing = status.timing.unwrap_or_default();
            let has_primary = status.tenure.as_ref().is_some_and(|t| t.closed.is_none());
            let note = match timing.change {
                _ if status.spec_revision < revision => None,
                None => Some("the new lease timing is in effect"),
                Some(change) if change.revision > revision => {
                    Some("a newer revision has changed the lease timing again")
                }
                Some(_) if !has_primary => {
                    Some("the new lease timing takes effect once the cluster has a primary")
                }
                Some(change) => {
                    progress.show(&describe(&change));
                    None
                }
            };
            if let Some(note) = note {
                progress.clear();
                return output::note(note);
            }
            lease_wait = Duration::from_millis(timing.takeover_wait_ms);
            primary = status.tenure.into_iter().map(|tenure| tenure.member).collect();
        }
        sleep(POLL_INTERVAL).await;
    }
    progress.clear();
    Err(Failure::RevisionPending { revision, members: primary })
}
