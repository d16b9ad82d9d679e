//! Follows the local cluster between the roles of primary cluster and standby cluster, and keeps the
//! owner of the repositories consistent with that role.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_client::Client;
use quorate_domain::protocol::lineage::{Lineage, WalRelation};
use quorate_pb::v1::{self, ClusterPhase};
use quorate_postgres::wal::timeline_history;
use quorate_types::Epoch;
use quorate_types::lock::MutexExt as _;
use tokio::time::sleep;
use tracing::{info, warn};

use super::{CONTROL_POLL_INTERVAL, REQUEST_TIMEOUT, StandbyClusterTask, error_text};
use crate::operations::configuration::CurrentSpec;
use crate::operations::standby_cluster::switchover::{self, shares_repositories};
use crate::scheduler::OnDeposedFn;
use crate::wal::WalRange;
use crate::{Keys, RepositoryOwner};

/// Maximum number of characters of a requester's name that are recorded in the event history.
const REQUESTER_CHARS_MAX: usize = 90;

/// Returns the callback that runs when another control plane owns the repositories. Unless that is
/// part of a switchover, it removes the local cluster, which stops PostgreSQL and keeps all data.
pub(in crate::daemon) fn on_remote_promotion(task: Arc<StandbyClusterTask>) -> OnDeposedFn {
    Arc::new(move |_, new_owner| {
        let task = task.clone();
        Box::pin(async move {
            if let Err(error) = task.remove_deposed(&new_owner).await {
                warn!(error, "could not remove the cluster from this control plane yet");
            }
        })
    })
}

impl StandbyClusterTask {
    fn client(&self) -> Result<Client, String> {
        Client::new(&self.endpoints, REQUEST_TIMEOUT).map_err(error_text)
    }

    /// Returns the cluster's status; `None` if it was removed.
    async fn cluster(&self, client: &mut Client) -> Result<Option<v1::Cluster>, String> {
        // Only the status of all clusters shows a removal, but it is larger.
        let name = if self.is_standby() { "" } else { &self.member.cluster };
        let status = client.status(name).await.map_err(error_text)?;
        Ok(status.clusters.into_iter().find(|cluster| cluster.name == self.member.cluster))
    }

    fn is_standby_in(&self, cluster: &v1::Cluster) -> bool {
        match cluster.phase() {
            ClusterPhase::AwaitingMembers => self.settings.follow,
            ClusterPhase::Following => shares_repositories(cluster),
            _ => false,
        }
    }

    /// Polls the control plane. While it is unreachable, the role stays as it is.
    pub(super) async fn watch_role(&self) {
        let Ok(mut client) = self.client() else { return };
        let mut owned_epoch = 0;
        loop {
            if let Ok(cluster) = self.cluster(&mut client).await {
                if let Some(cluster) = cluster.as_ref().filter(|c| shares_repositories(c))
                    && cluster.primary == self.member.name
                    && cluster.epoch != owned_epoch
                {
                    self.set_role(&mut client, None).await;
                    match self.take_over(cluster).await {
                        Ok(true) => owned_epoch = cluster.epoch,
                        Ok(false) => {}
                        Err(error) => warn!(error, "could not take over the backup repositories"),
                    }
                }
                self.set_role(&mut client, cluster.filter(|c| self.is_standby_in(c))).await;
            }
            sleep(CONTROL_POLL_INTERVAL).await;
        }
    }

    /// Checks that no switchover has promoted the cluster since the last poll. The repositories show
    /// any other promotion in time.
    pub(super) async fn confirm_standby(&self) -> Result<bool, String> {
        match self.cluster(&mut self.client()?).await {
            Ok(cluster) => Ok(cluster.is_some_and(|cluster| self.is_standby_in(&cluster))),
            Err(error) if self.state.has_source.load(Ordering::Relaxed) => Err(error),
            Err(_) => Ok(true),
        }
    }

    /// Publishes the role, and caches the configuration of a `standby` cluster.
    async fn set_role(&self, client: &mut Client, standby: Option<v1::Cluster>) {
        let cached = self.local_configuration();
        let cached = cached.map(|local| (local.revision, local.spec.bootstrap_members.len()));
        if let Some(cluster) = &standby {
            self.state.has_source.store(shares_repositories(cluster), Ordering::Relaxed);
            if cached != Some((cluster.spec_revision, cluster.members.len()))
                && let Ok(local) = CurrentSpec::fetch(client, &cluster.name).await
            {
                *self.state.configuration.lock_unpoisoned() = Some(local);
            }
        } else {
            *self.state.configuration.lock_unpoisoned() = None;
        }
        self.is_standby.send_replace(standby.is_some());
    }

    /// Has the control plane forget its source, whose system identifier has changed.
    pub(super) async fn detach_source(&self) -> Result<(), String> {
        if !self.state.has_source.load(Ordering::Relaxed) {
            return Ok(());
        }
        switchover::detach(&mut self.client()?, &self.member.cluster).await.map_err(error_text)
    }

    /// On the primary, takes the repositories over from the cluster that a switchover has demoted.
    /// Returns whether this control plane owns them.
    async fn take_over(&self, cluster: &v1::Cluster) -> Result<bool, String> {
        let reachable = self.repositories.skip_unreachable();
        let repository = self.open_system(&reachable, &cluster.system_id).await?;
        let (repositories, timeline) = (&repository.repositories, Epoch(cluster.epoch).timeline());
        let own = RepositoryOwner {
            cluster: cluster.name.clone(),
            system: cluster.system_id.clone(),
            control_plane: self.member.control_plane.clone(),
        };
        if repositories.owner().await.map_err(error_text)?.as_ref() != Some(&own) {
            let wal = self.settings.data_dir.join("pg_wal");
            let history = timeline_history::read(&wal, timeline).map_err(error_text)?;
            let lineage = history.ok_or("the primary has no timeline history")?.lineage();
            let archived = repository.latest_wal_range().await.map_err(error_text)?;
            let first = repositories.first_timeline().await.map_err(error_text)?;
            if !archived.is_some_and(|archived| succeeds(&lineage, &archived, first)) {
                // The other task may have taken them over meanwhile.
                return Ok(repositories.owner().await.map_err(error_text)? == Some(own));
            }
            repositories.succeed_owner(own.clone(), timeline.0).await.map_err(error_text)?;
            info!(cluster = cluster.name, "took over the backup repositories after the switchover");
        }
        if let Some(file) = &self.key_file {
            // From now on, the secret of this control plane also decrypts the backups.
            let key = crate::daemon::read_key_file(file).map_err(error_text)?;
            let claimed = repositories.claim(own).await.map_err(error_text)?;
            let secrets = self.member.current_secrets();
            let secrets: Vec<_> = secrets.iter().map(String::as_bytes).collect();
            Keys::import_printed(&claimed, &key, &secrets).await.map_err(error_text)?;
        }
        Ok(true)
    }

    async fn remove_deposed(&self, new_owner: &str) -> Result<(), String> {
        let mut client = self.client()?;
        let Some(cluster) = self.cluster(&mut client).await? else { return Ok(()) };
        let is_deposed = match shares_repositories(&cluster) {
            _ if self.is_standby_in(&cluster) => false,
            // Only the primary is sure to have the timeline history that decides.
            true => cluster.primary == self.member.name && !self.may_own(&cluster).await?,
            // Otherwise the local configuration does not mention another data center.
            false => self.settings.follow,
        };
        if !is_deposed {
            return Ok(());
        }
        warn!(
            cluster = cluster.name,
            control_plane = new_owner,
            "the cluster was promoted in another data center; removing it from this control plane"
        );
        let requester = format!("the promotion in {new_owner}");
        let request = v1::RemoveClusterRequest {
            cluster: cluster.name,
            force: true,
            requested_by: requester.chars().take(REQUESTER_CHARS_MAX).collect(),
            dry_run: false,
        };
        client.remove_cluster(&request).await.map(drop).map_err(error_text)
    }

    /// Like [`Self::take_over`], but needs no encryption key to notice a later promotion.
    async fn may_own(&self, cluster: &v1::Cluster) -> Result<bool, String> {
        let prefix = format!("{}/{}", cluster.name, cluster.system_id);
        let repositories = self.repositories.skip_unreachable().with_prefix(&prefix);
        let first = repositories.first_timeline().await.map_err(error_text)?;
        Ok(u64::from(first) <= cluster.epoch && self.take_over(cluster).await?)
    }
}

/// Checks whether `lineage` continues all WAL of the repositories' owner, whose timelines begin at
/// `first`. That of a deposed cluster never does: it lacks its successor's timelines.
fn succeeds(lineage: &Lineage, archived: &WalRange, first: u32) -> bool {
    let newest = archived.timeline();
    newest.0 >= first
        && lineage.last().is_some_and(|own| own.epoch > newest.epoch())
        && lineage.relation_of(&archived.lineage, newest.epoch(), archived.to)
            == WalRelation::Prefix
}

#[cfg(test)]
mod tests {
    use quorate_types::{Lsn, WallMillis};

    use super::*;

    #[test]
    fn only_the_owners_successor_takes_the_repositories() {
        let old = Lineage::root(Epoch(1)).with(Epoch(2), Lsn(100));
        let archived = |lineage: &Lineage, to| WalRange {
            lineage: lineage.clone(),
            from: Lsn(0),
            to: Lsn(to),
            until: WallMillis(0),
            ends_at_gap: false,
        };
        let new = old.with(Epoch(11), Lsn(200));
        assert!(succeeds(&new, &archived(&old, 150), 2) && succeeds(&new, &archived(&old, 200), 0));
        assert!(!succeeds(&new, &archived(&old, 201), 2), "the owner kept writing");
        assert!(!succeeds(&old, &archived(&old, 150), 2), "there was no promotion");
        assert!(!succeeds(&new, &archived(&old, 150), 10), "a new owner has not archived yet");
        assert!(!succeeds(&new, &archived(&old.with(Epoch(10), Lsn(150)), 160), 10));
    }
}
