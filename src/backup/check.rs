//! Checks repositories without a restore: every object that a backup or the WAL needs must exist,
//! authenticate and decompress in each of them. A bad copy is repaired from another repository.

mod object;
mod report;
mod retained;
mod sample;
mod scan;

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_types::WallMillis;

pub(crate) use self::object::validate;
pub use self::report::{BadCopy, CheckReport, CopyProblem, RepositoryReport, TimeRange};
pub(crate) use self::retained::RetainedObjects;
pub use self::sample::Sample;
use self::scan::Scan;
use crate::base::{self, BackupList, Progress, pack};
use crate::repositories::OpenRepository;
use crate::restore::{Catalog, KnownDamage, RangeEnd, RecoveryTarget, select_backup_in_ranges};
use crate::test_restore::Verification;
use crate::wal::{WalChunk, now};
use crate::{Error, Repositories};

/// Options of a repository check.
#[derive(Debug, Clone)]
pub struct Options {
    /// The indexes of the backup repositories whose objects the check downloads and validates. The
    /// other repositories are only listed, and supply intact copies for repairs.
    pub repositories: BTreeSet<usize>,
    /// Whether the repository check repairs bad copies and stores its report. Otherwise it writes
    /// nothing.
    pub repair: bool,
    /// The retention period. Expiry leaves gaps in older WAL, so those are not reported.
    pub retention: Duration,
    /// Maximum download rate of the repository check, in bytes per second.
    pub bytes_per_second: Option<u64>,
    /// Time by which an upload may reach one backup repository later than another, before the check
    /// reports the object as missing.
    pub upload_delay: Duration,
    /// The packs and WAL to download, if not all. The others only have to be listed.
    pub sample: Option<Sample>,
}

impl Options {
    /// Returns the options for checking and repairing all backup repositories.
    pub fn all(repositories: &Repositories, retention: Duration) -> Self {
        Self {
            repositories: (0..repositories.names().len()).collect(),
            repair: true,
            retention,
            bytes_per_second: None,
            upload_delay: Duration::from_secs(3),
            sample: None,
        }
    }
}

/// Returns the indexes of the repositories that respond.
pub async fn reachable(repositories: &Repositories) -> BTreeSet<usize> {
    let probes =
        (0..repositories.names().len()).map(|index| repositories.read_copy(index, scan::IDENTITY));
    let probes = join_all(probes).await.into_iter().enumerate();
    probes.filter_map(|(index, probe)| probe.is_ok().then_some(index)).collect()
}

/// Checks the repositories of a cluster. The caller passes all of them, reachable or not.
///
/// # Errors
/// No repository responds. Damage, and the failure of a single repository, are part of the report.
pub async fn check(
    repo: &OpenRepository,
    options: &Options,
    progress: &Progress,
) -> Result<CheckReport, Error> {
    // With an outdated key, newer objects would all look damaged.
    repo.keys.require_newest()?;
    let started = now();
    let available =
        OpenRepository { repositories: repo.repositories.reachable().await?.0, ..repo.clone() };
    let verification = Verification::read(&available.repositories, &repo.cipher).await?;
    let (seen_before, previous) = (verification.wal_end(), verification.check);
    let retained = RetainedObjects::read(&available.repositories, &repo.cipher).await?;
    let lost_packs = previous.as_ref().map(CheckReport::lost_packs).unwrap_or_default();
    let mut scan = Scan::begin(repo, options, &retained, lost_packs, progress).await?;
    scan.run().await;
    repo.keys.require_newest()?;

    let mut report =
        CheckReport { began: started, segment_bytes: scan.segment_bytes, ..CheckReport::default() };
    let was_lost = |name: &String| previous.as_ref().is_some_and(|old| old.lost.contains(name));
    report.lost = scan.lost;
    // A repository that did not respond may have the object, unless it lacked it before.
    report.lost.extend(scan.undecided.into_iter().filter(was_lost));
    let damage = damage_of(&available, &report.lost, &retained, scan.segment_bytes).await?;
    let catalog = Catalog::read(&available, None, &damage).await?;
    report.problems = wal_problems(&catalog, &retained, options.retention);
    report.wal_end = seen_before.max(catalog.wal_end());
    if let Some((timeline, lsn)) = seen_before.filter(|seen| Some(*seen) > catalog.wal_end()) {
        report.lacks_tail = true;
        report.problems.push(format!(
            "the WAL up to {lsn} on timeline {timeline} was there before, and its end is gone"
        ));
    }
    report.broken_backups =
        damage.broken.into_iter().filter(|id| retained.has_backup(id)).collect();
    let mut unusable = scan.earlier_lost_packs;
    unusable.extend(report.lost_packs());
    // No data is lost with the packs of a backup that was expired during the check.
    if report.broken_backups.is_empty() {
        report.lost.retain(|name| !name.starts_with("pack/"));
    }
    unusable.retain(|name| !report.lost.contains(name));
    // A pack is forgotten only once every repository shows that it was removed.
    report.unusable_packs = still_stored(&repo.repositories, &unusable).await.unwrap_or(unusable);
    // The problems are compared with the stored report by their text. Rewording one would make a
    // known loss count as new after an upgrade.
    let is_known = |old: &&CheckReport| {
        report.lost.is_subset(&old.lost) && report.problems.iter().all(|p| old.problems.contains(p))
    };
    report.lost_since = match previous.as_ref().filter(is_known) {
        _ if report.lost.is_empty() && report.problems.is_empty() => None,
        Some(previous) => previous.lost_since,
        None => Some(now()),
    };

    let mut writable = Vec::new();
    for (index, mut repository) in scan.repositories.into_iter().enumerate() {
        if repository.is_ours && repository.report.error.is_none() {
            writable.push(index);
        }
        if !options.repositories.contains(&index) {
            continue;
        }
        let alone = OpenRepository { repositories: repository.handle, ..repo.clone() };
        if repository.report.error.is_none() {
            match restorable_ranges(&alone, &repository.bad, &retained, scan.segment_bytes).await {
                Ok(ranges) => repository.report.restorable = ranges,
                Err(error) => repository.report.error = Some(error.to_string()),
            }
        }
        let repairable = repository.bad.difference(&report.lost).count();
        repository.report.unrepaired = repairable as u64;
        repository.report.checked = now();
        report.repositories.push(repository.report);
    }
    report.ended = now();
    if options.repair {
        let stored = report.clone().merged_with(previous, &repo.repositories.names());
        if let Err(error) = stored.store(repo, &writable).await {
            report.not_stored = Some(error.to_string());
        }
    }
    Ok(report)
}

/// Returns those of `packs` that a repository still has. Fails unless all repositories respond.
async fn still_stored(
    repositories: &Repositories,
    packs: &BTreeSet<String>,
) -> Result<BTreeSet<String>, Error> {
    let systems: BTreeSet<_> = packs.iter().map(|name| pack::split_system(name).1).collect();
    let mut stored = BTreeSet::new();
    for system in systems {
        let holder = system.map(|system| repositories.for_system(system));
        for object in holder.as_ref().unwrap_or(repositories).list("pack", "").await? {
            let name = match system {
                Some(system) => pack::qualify(&object.name, system),
                None => object.name,
            };
            if packs.contains(&name) {
                stored.insert(name);
            }
        }
    }
    Ok(stored)
}

/// Determines how the given bad repository objects affect what can be restored.
async fn damage_of(
    repo: &OpenRepository,
    bad: &BTreeSet<String>,
    retained: &RetainedObjects,
    segment_bytes: Option<u64>,
) -> Result<KnownDamage, Error> {
    let suspects = bad.iter().filter_map(|name| WalChunk::parse(name)).collect();
    let mut damage = KnownDamage { suspects, segment_bytes, ..KnownDamage::default() };
    let has_bad_packs = bad.iter().any(|name| name.starts_with("pack/"));
    for backup in BackupList::read(&repo.repositories, &repo.cipher).await?.readable {
        let mut is_broken =
            !retained.has_backup(&backup.id) || bad.contains(&format!("backup/{}", backup.id));
        if has_bad_packs && !is_broken {
            is_broken =
                match base::required_objects(&repo.repositories, &repo.cipher, &backup.id).await {
                    Ok(needs) => needs.into_iter().flatten().any(|name| bad.contains(&name)),
                    Err(Error::Damaged { .. }) => true,
                    Err(error) => return Err(error),
                };
        }
        if is_broken {
            damage.broken.insert(backup.id);
        }
    }
    Ok(damage)
}

/// Returns the point-in-time recovery ranges that one backup repository can restore on its own.
async fn restorable_ranges(
    alone: &OpenRepository,
    bad: &BTreeSet<String>,
    retained: &RetainedObjects,
    segment_bytes: Option<u64>,
) -> Result<Vec<TimeRange>, Error> {
    let damage = damage_of(alone, bad, retained, segment_bytes).await?;
    let catalog = Catalog::read(alone, None, &damage).await?;
    Ok(catalog.ranges().into_iter().map(TimeRange::from).collect())
}

/// Describes archived WAL that is missing from all repositories, which comparing their object
/// listings cannot reveal.
fn wal_problems(catalog: &Catalog, retained: &RetainedObjects, retention: Duration) -> Vec<String> {
    let mut problems = Vec::new();
    let retention = u64::try_from(retention.as_millis()).unwrap_or(u64::MAX);
    let oldest = WallMillis(now().0.saturating_sub(retention));
    let ranges = catalog.ranges();
    for (index, range) in ranges.iter().enumerate() {
        if range.end == RangeEnd::Gap && (index == 0 || range.window.times.1 >= oldest) {
            let end = range.window.lsns.1;
            problems.push(format!("the WAL has a gap from {end} on in every repository"));
        }
    }
    for backup in catalog.backups.readable.iter().filter(|b| retained.has_backup(&b.id)) {
        let alone = std::slice::from_ref(backup);
        let has_wal = catalog.timelines.values().any(|timeline| {
            select_backup_in_ranges(
                alone,
                &timeline.wal_ranges,
                &RecoveryTarget::Latest,
                &BTreeSet::new(),
            )
            .is_ok()
        });
        // The WAL of a backup that has just ended is still being uploaded.
        let is_uploading = scan::is_recent(backup.ended)
            && catalog.missing_tail() >= Some((backup.stop_timeline, backup.stop));
        if !has_wal && !is_uploading {
            let (id, start, stop) = (&backup.id, backup.start, backup.stop);
            problems.push(format!("backup {id} lacks WAL between {start} and {stop}"));
        }
    }
    problems
}
