//! Promotion of a member that has not followed a major version upgrade of the primary cluster.

use quorate_pb::v1;
use quorate_types::{Epoch, Timeline};

use super::{LocalClusterMember, PromoteOptions};
use crate::operations::BackupContext;
use crate::operations::error::{Error, Refusal, failed};
use crate::repositories::OpenRepository;
use crate::upgrade::{UpgradeChain, UpgradeRecord, replacing_system};
use crate::{RepositoryOwner, wal};

/// Refuses to promote data of a former system identifier. If it is from before an upgrade and the
/// operator accepts data loss, only warns.
pub(super) async fn check_version(
    context: &BackupContext,
    local: &LocalClusterMember<'_>,
    options: &PromoteOptions,
) -> Result<(), Error> {
    let system = local.control.system_id.to_string();
    let chain = read_upgrades(&local.repository).await?;
    let Some(why) = chain.why_former(&system) else { return Ok(()) };
    let Some(upgrade) = skipped_upgrade(&chain, &system).filter(|_| options.accept_data_loss)
    else {
        return Err(Refusal::FormerVersion { member: local.member.name.to_string(), why }.into());
    };
    context.note(&format!(
        "WARNING: this member's data ends at the {upgrade}. Promoting it LOSES ALL TRANSACTIONS \
         COMMITTED SINCE THEN. To keep them, do what `hactl status` says and wait until the member \
         has followed the upgrade. They can also be restored with `hactl restore --system-id {}`",
        chain.current()
    ))
}

/// Refuses a planned promotion while another member has yet to follow an upgrade, and warns in a
/// forced one. Afterward that member needs a new copy of the data.
pub(super) async fn check_members(
    context: &BackupContext,
    local: &LocalClusterMember<'_>,
    options: &PromoteOptions,
    clusters: &[v1::Cluster],
) -> Result<(), Error> {
    let chain = read_upgrades(&local.repository).await?;
    let system = local.control.system_id.to_string();
    // The timelines of the other major versions.
    let mut others = Vec::from_iter(chain.origin(&system).map(|upgrade| 0..=upgrade.timeline.0));
    for upgrade in chain.abandoned(&system).filter(|upgrade| upgrade.reverted) {
        let repositories = local.repository.repositories.for_system(&upgrade.new_system);
        let last = wal::timelines(&repositories).await.map_err(failed)?.pop_last();
        others.extend(last.map(|last| upgrade.timeline.0 + 1..=last.0));
    }
    let is_outdated = |member: &&v1::Member| {
        let timeline = Epoch(member.epoch).timeline();
        member.following.is_some() && others.iter().any(|range| range.contains(&timeline.0))
    };
    for member in clusters.iter().flat_map(|cluster| &cluster.members).filter(is_outdated) {
        let why = "it has not followed the upgrade or its reversal".to_owned();
        let refusal = Refusal::FormerVersion { member: member.name.clone(), why };
        if !options.accept_data_loss {
            return Err(refusal.into());
        }
        context.note(&format!("warning: {refusal}; move its data directory away afterward"))?;
    }
    Ok(())
}

/// Reads the upgrades. A damaged record is tolerated only if the member's data is current, because
/// without it a promotion can neither say what is lost nor stop the upgraded cluster.
pub(super) async fn read_upgrades(repository: &OpenRepository) -> Result<UpgradeChain, Error> {
    let damage = match repository.upgrades().await {
        Err(error @ crate::Error::Damaged { .. }) => error.to_string(),
        chain => return chain.map_err(failed),
    };
    match replacing_system(&repository.repositories).await.map_err(failed)? {
        Some(system) => Err(Refusal::DamagedUpgrade { system, damage }.into()),
        None => Ok(UpgradeChain::single(repository.repositories.system())),
    }
}

fn skipped_upgrade<'a>(chain: &'a UpgradeChain, system: &str) -> Option<&'a UpgradeRecord> {
    chain.in_effect().into_iter().find(|upgrade| upgrade.old_system == system)
}

/// If the member's data is from before an upgrade, takes over the upgraded cluster's backups, which
/// stops that cluster, and records the upgrade as reverted. Returns the newest timeline that an
/// upgraded cluster has used.
pub(super) async fn abandon_upgrade(
    context: &BackupContext,
    local: &LocalClusterMember<'_>,
    control_plane: &str,
) -> Result<Option<Timeline>, Error> {
    let chain = read_upgrades(&local.repository).await?;
    let mut newest = None;
    for upgrade in chain.upgrades() {
        let repositories = local.repository.repositories.for_system(&upgrade.new_system);
        newest = newest.max(wal::timelines(&repositories).await.map_err(failed)?.pop_last());
    }
    let Some(upgrade) = skipped_upgrade(&chain, &local.control.system_id.to_string()) else {
        return Ok(newest);
    };
    let upgraded = context.open(&local.cluster, chain.current()).await?;
    let owner =
        RepositoryOwner { system: chain.current().to_owned(), ..local.owner(control_plane) };
    let timeline = newest.unwrap_or(upgrade.timeline).0;
    upgraded.repositories.take_ownership(owner, timeline).await.map_err(failed)?;
    let reverted = UpgradeRecord { reverted: true, ..upgrade.clone() };
    reverted.store(&local.repository).await.map_err(failed)?;
    Ok(newest)
}
