//! Finds the promotion of a standby cluster that runs another major version.
//!
//! Each version has its own `id`. A data center that is cut off during an upgrade or its reversal
//! takes over only the one that the primary cluster has left.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use tracing::warn;

use super::{IdObject, PROMOTION, RepositoryOwner, deposed_error};
use crate::member::state::RepositoryIdentities;
use crate::member::upgrades::KnownUpgrades;
use crate::repositories::OpenRepository;
use crate::upgrade::UpgradeRecord;
use crate::{Error, Keys};

impl IdObject {
    fn is_promotion(&self, keys: &Keys) -> bool {
        self.promotion.as_ref().is_some_and(|mac| keys.verify(PROMOTION, &self.ownership(), mac))
    }
}

impl OpenRepository {
    /// Fails if a standby cluster was promoted on a version that the owner has left, and hands the
    /// current version's backups to it. `known` has what the member last saw of each such version.
    pub(crate) async fn verify_other_versions(
        &self,
        upgrades: &KnownUpgrades,
        known: &BTreeMap<String, RepositoryIdentities>,
    ) -> Result<(), Error> {
        let Some(claim) = &self.repositories.claim else { return Ok(()) };
        let Some(owner) = &claim.owner else { return Ok(()) };
        let mut next = Some((owner.system.clone(), claim.change_number.load(Ordering::Relaxed)));
        while let Some((system, owned_since)) = next.take() {
            for upgrade in upgrades.involving(&system).collect::<Vec<_>>() {
                let left = if upgrade.reverted { &upgrade.new_system } else { &upgrade.old_system };
                let timeline = u64::from(upgrade.timeline.0);
                // A takeover after the upgrade has settled which version continues.
                if *left == system || owned_since > timeline {
                    continue;
                }
                let former = self.repositories.skip_unreachable().for_system(left);
                let (ids, failure) = former.read_reachable_ids().await;
                let ids = ids.into_iter().flatten();
                let Some(id) = ids.max_by_key(|id| (id.turn, id.is_promotion(&self.keys))) else {
                    continue;
                };
                // A repository may have missed the change to this owner, and name an earlier one.
                let seen = known.get(left).and_then(|ids| ids.values().map(|id| id.turn).max());
                let is_later = seen.is_none_or(|seen| id.turn > seen)
                    && (id.turn > timeline || (seen.is_some() && failure.is_none()));
                if let Some(deposed) = deposed_error(owner, &id)
                    && is_later
                    && id.is_promotion(&self.keys)
                {
                    if let Err(error) = self.concede(upgrade, id).await {
                        warn!(%error, "could not hand the backups to the promoted cluster");
                    }
                    return Err(deposed);
                }
                if !upgrade.reverted && failure.is_none() {
                    next = Some((left.clone(), id.turn));
                }
            }
        }
        Ok(())
    }

    /// Writes what the promotion would have written, had it seen `upgrade`.
    async fn concede(&self, upgrade: &UpgradeRecord, promoted: IdObject) -> Result<(), Error> {
        let own = self.skip_unreachable();
        if !upgrade.reverted {
            let reverted = UpgradeRecord { reverted: true, ..upgrade.clone() };
            reverted.store(&own.for_system(&upgrade.new_system)).await?;
        }
        let timelines = crate::wal::timelines(&own.repositories).await?;
        let newest = timelines.into_iter().fold(upgrade.timeline, Ord::max);
        let system = own.repositories.system().to_owned();
        let owner = RepositoryOwner { system, ..promoted.owner };
        own.repositories.take_ownership(owner, newest.0).await.map(drop)
    }
}
