//! Finds the promotion of a standby cluster that runs another major version.
//!
//! Each version has its own `id`. A data center that is cut off during an upgrade or its reversal
//! takes over only the one that the primary cluster has left.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tracing::warn;

use super::{IdObject, OwnerChange, RESERVED_TIMELINES, RepositoryOwner, deposed_error};
use crate::member::state::RepositoryIdentities;
use crate::member::upgrades::KnownUpgrades;
use crate::repositories::OpenRepository;
use crate::upgrade::UpgradeRecord;
use crate::{Error, Keys};

/// The name under which a [`Promotion`] is signed.
const SIGNED_NAME: &str = "id/promotion";
const PROMOTIONS_MAX: usize = 16;

/// A change of `turn` by the promotion of a standby cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Promotion {
    from: u64,
    to: u64,
    /// The control plane of the turn `from`; empty if that had released the repositories.
    pub(super) displaced: String,
    signature: String,
}

impl Promotion {
    fn signed_content(&self, system: &str) -> Vec<u8> {
        format!("{system} {} {} {}", self.from, self.to, self.displaced).into_bytes()
    }
}

impl IdObject {
    /// Returns the promotions, with a new one from this turn.
    pub(super) fn promotions_with(self, to: u64, keys: &Keys) -> Vec<Promotion> {
        let displaced = self.owner.control_plane;
        let mut new = Promotion { from: self.turn, to, displaced, signature: String::new() };
        new.signature = keys.sign(SIGNED_NAME, &new.signed_content(&self.owner.system));
        let mut promotions = self.promotions.unwrap_or_default();
        promotions.push(new);
        promotions.split_off(promotions.len().saturating_sub(PROMOTIONS_MAX))
    }

    fn authentic_promotions(&self, keys: &Keys) -> impl Iterator<Item = &Promotion> {
        self.promotions.iter().flatten().filter(move |promotion| {
            let content = promotion.signed_content(&self.owner.system);
            keys.verify(SIGNED_NAME, &content, &promotion.signature)
        })
    }
}

/// What an owner knows about its turn in the repositories of a version that it has left.
struct FormerTurn<'a> {
    control_plane: &'a str,
    /// An upper bound of the turn's number.
    start: u64,
    /// The last timeline of that version.
    timeline: u64,
    /// The higher of `timeline` and the last turn that the member saw.
    last: u64,
    /// The highest turn that counts as a promotion if the release that took it keeps no records. It
    /// skips the reserved timelines once for a promotion, and twice for a restored copy.
    unrecorded_max: Option<u64>,
}

impl FormerTurn<'_> {
    /// Checks whether a promotion has ended the turn. An earlier one shows in a repository that has
    /// missed the failback. A later one may have displaced only a restored copy.
    fn is_ended_by(&self, id: &IdObject, keys: &Keys) -> bool {
        let reserved = u64::from(RESERVED_TIMELINES);
        if id.promotions.is_none() {
            return id.is_authentic(Some(keys))
                && id.turn > self.start
                && Some(id.turn) <= self.unrecorded_max;
        }
        id.authentic_promotions(keys).any(|promotion| {
            if promotion.displaced == self.control_plane {
                promotion.to > self.start
                    && promotion.from <= self.last.max(self.timeline + reserved - 1)
            } else {
                (promotion.from..promotion.to).contains(&self.last)
            }
        })
    }
}

impl OpenRepository {
    /// Checks whether a standby cluster was promoted in place of the cluster that `control_plane` has
    /// run `since` that timeline. It may have run others of the same name before.
    pub(crate) async fn has_displaced(
        &self,
        control_plane: &str,
        since: u64,
    ) -> Result<bool, Error> {
        let ids = self.repositories.read_ids().await?;
        let turn = ids.iter().map(|id| id.turn).max();
        let newest = ids.iter().filter(|id| Some(id.turn) == turn);
        // A restore and a promotion that have not seen each other choose the same timeline.
        Ok(newest
            .flat_map(|id| id.authentic_promotions(&self.keys))
            .any(|promotion| promotion.displaced == control_plane && promotion.to >= since))
    }

    /// Checks for a promotion that began in a turn up to `last`, and that got a later one than `first`.
    pub(crate) async fn has_promotion_between(&self, first: u64, last: u64) -> bool {
        let Ok(Some(id)) = self.repositories.newest_id().await else { return false };
        id.authentic_promotions(&self.keys)
            .any(|promotion| promotion.from <= last && promotion.to > first)
    }

    /// Fails if a standby cluster was promoted on a version that the owner has left, and hands the
    /// current version's backups to it. `known` has what the member last saw of each such version.
    pub(crate) async fn verify_other_versions(
        &self,
        upgrades: &KnownUpgrades,
        known: &BTreeMap<String, RepositoryIdentities>,
    ) -> Result<(), Error> {
        let Some(claim) = &self.repositories.claim else { return Ok(()) };
        let Some(owner) = &claim.owner else { return Ok(()) };
        let mut next = Some((owner.system.clone(), claim.change_number));
        while let Some((system, owned_since)) = next.take() {
            for upgrade in upgrades.involving(&system).collect::<Vec<_>>() {
                let left = if upgrade.reverted { &upgrade.new_system } else { &upgrade.old_system };
                let timeline = u64::from(upgrade.timeline.0);
                // A takeover after the upgrade has settled which version continues. A turn that
                // precedes it may be ahead of its timelines.
                let reserved = if upgrade.reverted { RESERVED_TIMELINES.into() } else { 0 };
                if *left == system || owned_since > timeline + reserved {
                    continue;
                }
                let former = self.repositories.skip_unreachable().for_system(left);
                let (ids, failure) = former.read_reachable_ids().await;
                let rank = |id: &IdObject| (id.turn, id.promotions.as_ref().map(Vec::len));
                let newest = ids.into_iter().flatten().max_by_key(rank);
                let seen = known.get(left).and_then(|ids| ids.values().map(|id| id.turn).max());
                // The control plane knows of a failback that only an unreachable repository shows.
                let since = upgrades.primary_since.map(|since| since.max(seen.unwrap_or(0)));
                if !upgrade.reverted {
                    let stored = newest.as_ref().map(|id| id.turn);
                    let turn =
                        stored.filter(|_| failure.is_none()).or(since.and(since.max(stored)));
                    next = turn.map(|turn| (left.clone(), turn));
                }
                let Some(id) = newest else { continue };
                let last = timeline.max(seen.unwrap_or(0));
                let start = since.or(seen.filter(|_| failure.is_none())).unwrap_or(last).min(last);
                // A turn of such a release may be ahead of `since`, so its end must be evident.
                let unrecorded_max = (failure.is_none() || seen.is_some())
                    .then_some(last + reserved + u64::from(RESERVED_TIMELINES));
                let turn = FormerTurn {
                    control_plane: &owner.control_plane,
                    start,
                    timeline,
                    last,
                    unrecorded_max,
                };
                let is_displaced = turn.is_ended_by(&id, &self.keys);
                if let Some(deposed) = deposed_error(owner, &id).filter(|_| is_displaced) {
                    if let Err(error) = self.concede(upgrade, id).await {
                        warn!(%error, "could not hand the backups to the promoted cluster");
                    }
                    return Err(deposed);
                }
            }
        }
        Ok(())
    }

    /// Writes what the promotion would have written, had it seen `upgrade`.
    async fn concede(&self, upgrade: &UpgradeRecord, promoted: IdObject) -> Result<(), Error> {
        let own = self.skip_unreachable();
        if upgrade.reverted {
            upgrade.reinstate(&own).await?;
        } else {
            let reverted = UpgradeRecord { reverted: true, ..upgrade.clone() };
            reverted.store(&own.for_system(&upgrade.new_system)).await?;
        }
        let timelines = crate::wal::timelines(&own.repositories).await?;
        let newest = timelines.into_iter().fold(upgrade.timeline, Ord::max);
        let system = own.repositories.system().to_owned();
        let owner = RepositoryOwner { system, ..promoted.owner };
        let first = own.repositories.free_timeline(newest.0).await?;
        // A promotion that was only inferred must not become a signed record.
        let change = promoted.promotions.map_or(OwnerChange::Other, |_| OwnerChange::Promotion);
        own.repositories.change_owner(owner, first.into(), change).await.map(drop)
    }
}
