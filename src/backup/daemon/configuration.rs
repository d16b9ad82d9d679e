//! Backs up the cluster configuration to the repository.
//!
//! The primary's node polls the revision in the control plane, so the repository gets no requests
//! while nothing changes.

use std::time::Duration;

use quorate_client::Client;
use quorate_domain::state::ClusterSpec;
use quorate_pb::v1;
use quorate_postgres::process::binaries::data_major_version;
use quorate_postgres::sql::collations::library_versions;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::{Epoch, backoff};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::Repositories;
use crate::member::BackupMember;
use crate::operations::configuration::{CurrentSpec, Error};
use crate::repositories::{OpenRepository, configuration};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the primary's node polls the control plane for a new revision of the cluster
/// configuration. Other nodes poll less often.
const PRIMARY_INTERVAL: Duration = Duration::from_secs(1);
const STANDBY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Backs up each new revision of the cluster configuration to the repositories while `member` is
/// the primary.
pub(super) async fn back_up_revisions(
    member: BackupMember,
    repositories: Repositories,
    endpoints: Vec<String>,
    initial: Option<ClusterSpec>,
) {
    let mut client = match Client::new(&endpoints, REQUEST_TIMEOUT) {
        Ok(client) => client,
        Err(error) => {
            return warn!(%error, "could not create a control plane client; the cluster configuration will not be \
             backed up");
        }
    };
    let (mut stored_version, mut delay, mut failures) = (None, PRIMARY_INTERVAL, 0_u32);
    loop {
        sleep(delay).await;
        delay = STANDBY_INTERVAL;
        let Ok(status) = client.status(&member.cluster).await else { continue };
        let Some(cluster) = status.clusters.first() else { continue };
        // Without a primary, this member may be promoted at any moment.
        if cluster.primary == member.name || cluster.primary.is_empty() {
            delay = PRIMARY_INTERVAL;
        }
        let version = (cluster.system_id.clone(), cluster.epoch, cluster.spec_revision);
        // A revision that PostgreSQL refuses is about to be rolled back.
        let mut refusals = cluster.members.iter().filter_map(|m| m.refused_spec.as_ref());
        let is_refused = refusals.any(|refused| refused.revision == cluster.spec_revision);
        if cluster.primary != member.name || stored_version.as_ref() == Some(&version) || is_refused
        {
            continue;
        }
        match store(&member, &repositories, &mut client, cluster, initial.as_ref()).await {
            Ok(()) => (stored_version, failures) = (Some(version), 0),
            Err(error) => {
                if !matches!(error, Error::NotOwner) {
                    warn!(cluster = member.cluster, %error, "could not back up the cluster configuration");
                }
                delay = backoff::exponential(PRIMARY_INTERVAL, RETRY_BACKOFF_MAX, failures);
                failures = failures.saturating_add(1);
            }
        }
    }
}

async fn store(
    member: &BackupMember,
    repositories: &Repositories,
    client: &mut Client,
    cluster: &v1::Cluster,
    initial: Option<&ClusterSpec>,
) -> Result<(), Error> {
    // Only the archiver initializes a repository, because only it knows whether an empty location
    // is new.
    let owner = repositories
        .with_prefix(&format!("{}/{}", member.cluster, cluster.system_id))
        .owner()
        .await?;
    if owner.is_none_or(|owner| owner.control_plane != member.control_plane) {
        return Err(Error::NotOwner);
    }
    let repository =
        OpenRepository::open_existing(member, &cluster.system_id, repositories).await?;
    let current = CurrentSpec::fetch(client, &member.cluster).await?;
    let mut stored = current.to_stored(&member.control_plane, initial);
    let mut server = member.server.clone();
    if let Ok(Some(major)) = member.blocking(|member| data_major_version(&member.data)).await {
        server.fallback = server.fallback.with_major(major);
    }
    // A server that does not answer must not delay a removed access rule.
    let versions = library_versions(&mut SqlSession::new(server, REQUEST_TIMEOUT))
        .await
        .map(|versions| stored.collation_versions = versions);
    if configuration::store(
        &repository.repositories,
        &repository.cipher,
        Epoch(cluster.epoch),
        &stored,
    )
    .await?
    {
        info!(
            cluster = member.cluster,
            revision = stored.revision,
            "cluster configuration backed up"
        );
    }
    versions.map_err(Error::Collations)
}
