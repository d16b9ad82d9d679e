//! Follows the local cluster between the roles of primary cluster and standby cluster, and keeps the
//! owner of the repositories consistent with that role.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_client::Client;
use quorate_pb::v1::{self, ClusterPhase};
use quorate_types::Epoch;
use quorate_types::lock::MutexExt as _;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::{CONTROL_POLL_INTERVAL, REQUEST_TIMEOUT, StandbyClusterTask, error_text};
use crate::operations::configuration::CurrentSpec;
use crate::operations::standby_cluster::switchover::{self, Ownership, shares_repositories};
use crate::scheduler::{OnDeposedFn, RemotePromotion};
use crate::{Error, Keys, Repositories, RepositoryOwner};

/// Maximum number of characters of a requester's name that are recorded in the event history.
const REQUESTER_CHARS_MAX: usize = 90;
/// Time after a switchover for which backups wait for the takeover of the repositories, instead of
/// raising an alarm about their owner.
const TAKEOVER_GRACE: Duration = Duration::from_secs(15);

/// Returns the callback that runs when another control plane owns the repositories. Unless that is
/// part of a switchover, it removes the local cluster, which stops PostgreSQL and keeps all data.
pub(in crate::daemon) fn on_remote_promotion(task: Arc<StandbyClusterTask>) -> OnDeposedFn {
    Arc::new(move |promotion| {
        let task = task.clone();
        Box::pin(async move {
            if let Err(error) = task.remove_deposed(promotion).await {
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
        let (mut owned_epoch, mut last_standby) = (0, Instant::now());
        loop {
            match self.cluster(&mut client).await {
                Ok(Some(cluster)) if self.promoted_from(&cluster).is_some() => {
                    let grace = TAKEOVER_GRACE.saturating_sub(last_standby.elapsed());
                    let is_due =
                        cluster.primary == self.member.name && cluster.epoch != owned_epoch;
                    let take = async {
                        let taken = if is_due { self.take_over(&cluster).await } else { Ok(false) };
                        match taken {
                            Ok(true) => owned_epoch = cluster.epoch,
                            Ok(false) => {}
                            Err(error) => {
                                warn!(error, "could not take over the backup repositories")
                            }
                        }
                        self.is_standby()
                            && self.ownership(&cluster).await == Ok(Ownership::Predecessor)
                    };
                    let mut take = std::pin::pin!(take);
                    let is_pending = timeout(grace, &mut take).await.ok();
                    if is_pending != Some(true) || grace.is_zero() {
                        self.set_role(&mut client, None).await;
                    }
                    if is_pending.is_none() {
                        take.await;
                    }
                }
                Ok(cluster) => {
                    last_standby = Instant::now();
                    self.set_role(&mut client, cluster.filter(|c| self.is_standby_in(c))).await;
                }
                Err(_) => {}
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

    /// Has the control plane forget its source, if it still expects the `former` system identifier there.
    pub(super) async fn detach_source(&self, former: &str) -> Result<(), String> {
        if !self.state.has_source.load(Ordering::Relaxed)
            || self.cluster(&mut self.client()?).await?.is_none_or(|c| c.system_id != former)
        {
            return Ok(());
        }
        if !self.settings.follow {
            return Err(
                "the primary cluster has another major version. Hint: set standby_cluster = \
                        true in [[member]] on every node, and restart hanode"
                    .to_owned(),
            );
        }
        switchover::detach(&mut self.client()?, &self.member.cluster).await.map_err(error_text)
    }

    fn promoted_from(&self, cluster: &v1::Cluster) -> Option<u64> {
        switchover::promoted_from(cluster)
            .filter(|_| self.settings.follow || shares_repositories(cluster))
    }

    /// Reads who owns the repositories. This needs no encryption key.
    async fn ownership(&self, cluster: &v1::Cluster) -> Result<Ownership, String> {
        self.ownership_of(cluster, &cluster.system_id).await
    }

    fn repositories_of(&self, system: &str) -> Repositories {
        self.repositories
            .skip_unreachable()
            .with_prefix(&format!("{}/{system}", self.member.cluster))
    }

    async fn ownership_of(&self, cluster: &v1::Cluster, system: &str) -> Result<Ownership, String> {
        switchover::ownership(
            &self.repositories_of(system),
            &self.member.control_plane,
            self.promoted_from(cluster),
        )
        .await
        .map_err(error_text)
    }

    /// On the primary, takes the repositories over from the cluster that a switchover has demoted.
    /// Returns whether this control plane owns them.
    async fn take_over(&self, cluster: &v1::Cluster) -> Result<bool, String> {
        let (system, epoch) = match (self.ownership(cluster).await?, &cluster.upgrade) {
            // The cluster was upgraded before it could take over.
            (Ownership::Unused, Some(upgrade)) => {
                (&upgrade.old_system_id, upgrade.checkpoint_epoch)
            }
            _ => (&cluster.system_id, cluster.epoch),
        };
        if self.ownership_of(cluster, system).await? == Ownership::Unused {
            return Ok(false);
        }
        let repository = self.open_system(&self.repositories.skip_unreachable(), system).await?;
        let (repositories, timeline) = (&repository.repositories, Epoch(epoch).timeline());
        let own = RepositoryOwner {
            cluster: cluster.name.clone(),
            system: system.clone(),
            control_plane: self.member.control_plane.clone(),
        };
        let ownership = self.ownership_of(cluster, system).await?;
        if ownership == Ownership::Other {
            // Until a takeover has imported the key, the scheduler cannot authenticate an owner.
            let since = self.promoted_from(cluster).unwrap_or(epoch);
            if (*system == cluster.system_id
                || repository.has_promotion_between(since, epoch).await)
                && let Err(Error::Deposed { leader, system, .. }) =
                    repositories.refuse_deposed(&own).await
            {
                let member_system = cluster.system_id.clone();
                self.remove_deposed(RemotePromotion {
                    control_plane: leader,
                    system,
                    member_system,
                })
                .await?;
            }
            return Ok(false);
        }
        if ownership == Ownership::Predecessor {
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
        // A repository that the predecessor never reached still names this control plane.
        let first = repositories.first_timeline().await.map_err(error_text)?;
        let may_be_outdated =
            shares_repositories(cluster) && Some(u64::from(first)) <= self.promoted_from(cluster);
        Ok(!may_be_outdated
            || self.repositories_of(system).all_belong_to(&self.member.control_plane).await)
    }

    async fn remove_deposed(&self, promotion: RemotePromotion) -> Result<(), String> {
        let RemotePromotion { control_plane: new_owner, system, member_system } = promotion;
        let mut client = self.client()?;
        let Some(cluster) = self.cluster(&mut client).await? else { return Ok(()) };
        // A member that has missed an upgrade sees the owner of the former version's backups.
        if member_system != cluster.system_id
            || matches!(cluster.phase(), ClusterPhase::AwaitingMembers | ClusterPhase::Following)
            || (self.promoted_from(&cluster).is_some()
                && self.ownership_of(&cluster, &system).await? != Ownership::Other)
        {
            return Ok(());
        }
        let since = cluster.primary_since_timeline;
        // Without a known peer, the new owner may be a restored copy that has only taken the backups.
        if !self.settings.follow && !shares_repositories(&cluster) {
            let repository =
                self.open_system(&self.repositories.skip_unreachable(), &system).await?;
            if !repository
                .has_displaced(&self.member.control_plane, since.unwrap_or(cluster.epoch))
                .await
                .map_err(error_text)?
            {
                return Ok(());
            }
        }
        let repositories = self.repositories_of(&system);
        let confirmed = repositories.has_later_owner(&self.member, cluster.epoch, since);
        if !confirmed.await.map_err(error_text)? {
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
            expect_epoch: cluster.epoch,
            expect_system_id: Some(cluster.system_id),
            force: true,
            requested_by: requester.chars().take(REQUESTER_CHARS_MAX).collect(),
            dry_run: false,
        };
        client.remove_cluster(&request).await.map(drop).map_err(error_text)
    }
}
