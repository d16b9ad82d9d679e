//! Selects the backups for a restore among the system identifiers that a cluster has had through
//! major version upgrades.

use quorate_types::{WallMillis, calendar};

use super::BackupContext;
use super::error::{Error, Refusal, failed};
use super::restore::RestoreOptions;
use crate::base::BackupSummary;
use crate::repositories::OpenRepository;
use crate::restore::{Catalog, RecoveryTarget};
use crate::upgrade::{UpgradeChain, record_names};
use crate::wal;

/// The backups of one system identifier, from which a restore reaches its target.
#[derive(Debug)]
pub struct RestoreSource {
    pub cluster: String,
    pub system: String,
    pub repository: OpenRepository,
}

impl RestoreSource {
    /// Opens the backups of the system identifier that the cluster had at the recovery target. An
    /// explicit `system` is used as it is.
    pub async fn open(
        context: &BackupContext,
        cluster: Option<&str>,
        system: Option<&str>,
        options: &RestoreOptions,
    ) -> Result<Self, Error> {
        let is_explicit = system.is_some();
        let (cluster, system) = context.select_cluster(cluster, system).await?;
        let repository = context.open(&cluster, &system).await?;
        let source = Self { cluster, system, repository };
        if is_explicit {
            return Ok(source);
        }
        let chain = context.upgrades(&source.repository).await?;
        let system = system_at_target(&source.repository, &chain, options).await?;
        Ok(Self { repository: source.repository.for_system(&system), system, ..source })
    }
}

/// Returns the system identifier whose backups and WAL contain the recovery target.
pub(crate) async fn system_at_target(
    repository: &OpenRepository,
    chain: &UpgradeChain,
    options: &RestoreOptions,
) -> Result<String, Error> {
    if chain.upgrades().is_empty() {
        return Ok(chain.current().to_owned());
    }
    if let Some(timeline) = options.timeline {
        // The first segment after an upgrade can also be stored under the old timeline.
        for system in chain.systems() {
            let timelines = wal::timelines(&repository.repositories.for_system(system)).await;
            if timelines.map_err(failed)?.contains(&timeline) {
                return Ok(system.to_owned());
            }
        }
    }
    if let Some(backup) = &options.backup
        && let Some(system) = system_with_backup(repository, chain, backup).await?
    {
        return Ok(system);
    }
    let mut system = chain.current();
    for upgrade in chain.in_effect().into_iter().rev() {
        let is_before = match &options.target {
            RecoveryTarget::Time(at) => *at < upgrade.at,
            RecoveryTarget::Lsn(lsn) => *lsn < upgrade.start,
            // Transaction IDs continue across an upgrade, and only base backups record them.
            RecoveryTarget::Transaction(_) => {
                let catalog = repository.for_system(system).catalog(None).await.map_err(failed)?;
                catalog.plan(&options.target, None).is_err()
            }
            RecoveryTarget::Latest | RecoveryTarget::Name(_) => false,
        };
        if !is_before {
            break;
        }
        system = &upgrade.old_system;
    }
    Ok(system.to_owned())
}

/// Returns the system identifier that has the base backup with this name.
pub(super) async fn system_with_backup(
    repository: &OpenRepository,
    chain: &UpgradeChain,
    backup: &str,
) -> Result<Option<String>, Error> {
    let name = format!("backup/{backup}");
    for system in chain.systems() {
        let listed = repository.repositories.for_system(system).list("backup", "").await;
        if listed.map_err(failed)?.iter().any(|object| object.name == name) {
            return Ok(Some(system.to_owned()));
        }
    }
    Ok(None)
}

/// Refuses a time at which the cluster may have run a later major version, if the records that would
/// tell are damaged. Replay from `backup` would silently yield the state at that upgrade.
pub(crate) async fn refuse_time_near_damaged_upgrade(
    repository: &OpenRepository,
    catalog: &Catalog,
    backup: &BackupSummary,
    target: &RecoveryTarget,
) -> Result<(), Error> {
    let RecoveryTarget::Time(at) = target else { return Ok(()) };
    let damage = match repository.upgrades().await {
        Err(damage @ crate::Error::Damaged { .. }) => damage,
        chain => return chain.map(drop).map_err(failed),
    };
    let repositories = &repository.repositories;
    let promoted = catalog.timelines.get(&backup.timeline).and_then(|info| info.began);
    for [old, new] in record_names(repositories).await.map_err(failed)?.into_values() {
        // The high half of a system identifier is the second of its `initdb`, which precedes the
        // upgrade in the same epoch.
        let created = WallMillis(new.parse().map_or(0, |id: u64| (id >> 32) * 1000));
        if old != repositories.system() || *at < created {
            continue;
        }
        let timelines = wal::timelines(&repositories.for_system(&new)).await.map_err(failed)?;
        let is_after_return = match timelines.first() {
            Some(first) => backup.timeline > *first,
            None => promoted.is_some_and(|promoted| promoted > WallMillis(created.0 + 1000)),
        };
        if !is_after_return {
            let reason = format!(
                "the cluster may have run a later major version at the target, and the record of \
                 that upgrade is unreadable: {damage}. Choose a time before {}, use --lsn or --xid, \
                 or restore the later version with --system-id {new}",
                calendar::format_timestamp(created.0)
            );
            return Err(Refusal::UnreachableTarget { reason, may_be_idle: false }.into());
        }
    }
    Ok(())
}
