//! The repositories' part in a switchover between two control planes that are each other's source.
//!
//! Nothing here runs while writes are paused. The new primary's backup process takes the
//! repositories over afterwards.

use quorate_client::Client;
use quorate_domain::spec::StoredSpec;
use quorate_domain::state::ClusterSpec;
use quorate_pb::v1::{self, ClusterPhase};
use quorate_types::Lsn;

use crate::Repositories;
use crate::operations::BackupContext;
use crate::operations::configuration::{self, CurrentSpec};
use crate::operations::error::{Error, Refusal, failed};
use crate::operations::restore::archived_wal_range;

/// The most WAL that may be unarchived before a switchover. The new primary has to archive it, and
/// has only what the default `wal_keep_size` has kept.
const UNARCHIVED_BYTES_MAX: u64 = 128 << 20;

/// Checks that the standby cluster of `new` can take the repositories over from the running cluster
/// `old`, which belongs to `control_plane`. Returns the configuration that it gets, and the revision
/// that this replaces.
pub async fn prepare(
    context: &BackupContext,
    new: &mut Client,
    (old, control_plane): (&v1::Cluster, &str),
    old_spec: ClusterSpec,
) -> Result<(ClusterSpec, u64), Error> {
    let repository = context.open(&old.name, &old.system_id).await?;
    repository.keys.require_newest().map_err(failed)?;
    let owner = repository.repositories.owner().await.map_err(failed)?;
    let archived = archived_wal_range(&repository).await?;
    let (stored, _) = configuration::read_newest(&repository).await.map_err(failed)?;
    let flushed =
        old.members.iter().filter_map(|member| member.flush_lsn.parse::<Lsn>().ok()).max();
    let is_archiving = owner.is_some_and(|owner| owner.control_plane == control_plane)
        && archived.timeline().epoch().0 == old.epoch
        && flushed.is_some_and(|end| end.0.saturating_sub(archived.to.0) <= UNARCHIVED_BYTES_MAX);
    let Some(stored) = stored.filter(|_| is_archiving) else {
        return Err(Refusal::NotArchiving { control_plane: control_plane.to_owned() }.into());
    };
    // The new primary would mistake its predecessor for a later owner, and stop.
    let first = repository.repositories.first_timeline().await.map_err(failed)?;
    if u64::from(first) > old.epoch {
        return Err(Refusal::TimelineBelowOwnership { first }.into());
    }
    let current = CurrentSpec::fetch(new, &old.name).await.map_err(failed)?;
    let mut newest = StoredSpec { spec: old_spec, ..stored.clone() };
    newest.record_removed_rules([&stored]);
    let merged = newest.merge_into(current.destination());
    for line in &merged.left_out {
        context.note(&format!("not copied from the primary cluster's configuration: {line}"))?;
    }
    Ok((merged.spec, current.revision))
}

pub(super) async fn is_following(client: &mut Client, cluster: &str) -> Result<bool, Error> {
    let status = client.status(cluster).await?;
    Ok(status.clusters.iter().any(|cluster| cluster.phase() == ClusterPhase::Following))
}

/// Whether the cluster's source is another control plane with the same backup repositories.
pub fn shares_repositories(cluster: &v1::Cluster) -> bool {
    let config = cluster.source.as_ref().and_then(|source| source.config.as_ref());
    config.is_some_and(|config| config.uses_repository)
}

/// Makes a standby cluster follow the repositories alone, so that its data can be adopted.
pub(crate) async fn detach(client: &mut Client, cluster: &str) -> Result<(), Error> {
    let status = client.status(cluster).await?;
    let following = status.clusters.into_iter().find(|c| c.phase() == ClusterPhase::Following);
    let Some(source) = following.and_then(|cluster| cluster.source) else { return Ok(()) };
    let request = v1::ChangeSourceRequest {
        cluster: cluster.to_owned(),
        expect_round: source.round,
        action: v1::SourceAction::Detach.into(),
        // The callers check the ownership of the repositories themselves.
        unconfirmed: true,
        ..Default::default()
    };
    client.change_source(request).await?;
    Ok(())
}

/// The owner of the repositories, as a primary cluster sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ownership {
    Unused,
    Own,
    /// The cluster that a switchover has demoted in favor of this one.
    Predecessor,
    /// Any other. The first timeline of a later owner is above the last one of the predecessor.
    Other,
}

/// Returns the last timeline of the source that was demoted in favor of the cluster.
pub(crate) fn promoted_from(cluster: &v1::Cluster) -> Option<u64> {
    Some(cluster.source.as_ref()?.promoted_from_timeline).filter(|timeline| *timeline > 0)
}

pub(crate) async fn ownership(
    repositories: &Repositories,
    control_plane: &str,
    promoted_from: Option<u64>,
) -> Result<Ownership, crate::Error> {
    // In this order, a concurrent takeover by this control plane is not mistaken for another's.
    let first = repositories.first_timeline().await?;
    Ok(match repositories.owner().await? {
        None => Ownership::Unused,
        Some(owner) if owner.control_plane == control_plane => Ownership::Own,
        Some(_) if Some(u64::from(first)) <= promoted_from => Ownership::Predecessor,
        Some(_) => Ownership::Other,
    })
}
