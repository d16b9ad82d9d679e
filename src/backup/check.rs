//! Checks repositories without a restore: every object that a backup or the WAL needs must exist,
//! authenticate and decompress in each of them. A bad copy is repaired from another repository.

mod object;
mod report;
mod retained;
mod scan;

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_types::WallMillis;

pub(crate) use self::object::validate;
pub use self::report::{Finding, Problem, Report, RepositoryReport, TimeRange};
pub(crate) use self::retained::Retained;
use self::scan::Scan;
use crate::base::{self, Backups, Progress};
use crate::keep::{Catalog, KnownDamage, Place, RangeEnd};
use crate::log::{Piece, now};
use crate::restore::{Target, find};
use crate::trial::Verification;
use crate::{Error, Sites};

/// Options of a repository check.
#[derive(Debug, Clone)]
pub struct Options {
    /// The indexes of the repositories to read. The others are only listed, and supply repairs.
    pub repositories: BTreeSet<usize>,
    /// Whether to repair, and to store the report. Otherwise nothing is written.
    pub repair: bool,
    /// The retention period. Expiry leaves gaps in older WAL, so those are not reported.
    pub retention: Duration,
    /// Limit for the download rate.
    pub bytes_per_second: Option<u64>,
    /// How long an object may take to arrive in one repository after another has listed it.
    pub upload_delay: Duration,
}

impl Options {
    /// Checks and repairs all repositories.
    pub fn all(sites: &Sites, retention: Duration) -> Self {
        Self {
            repositories: (0..sites.names().len()).collect(),
            repair: true,
            retention,
            bytes_per_second: None,
            upload_delay: Duration::from_secs(3),
        }
    }
}

/// Returns the indexes of the repositories that respond.
pub async fn reachable(sites: &Sites) -> BTreeSet<usize> {
    let probes = (0..sites.names().len()).map(|index| sites.read_copy(index, scan::IDENTITY));
    let probes = join_all(probes).await.into_iter().enumerate();
    probes.filter_map(|(index, probe)| probe.is_ok().then_some(index)).collect()
}

/// Checks the repositories of a cluster. The caller passes all of them, reachable or not.
///
/// # Errors
/// No repository responds. Damage, and the failure of a single repository, are part of the report.
pub async fn check(place: &Place, options: &Options, progress: &Progress) -> Result<Report, Error> {
    // With an outdated key, newer objects would all look damaged.
    place.keys.require_newest()?;
    let began = now();
    let available = Place { sites: place.sites.answering().await?.0, ..place.clone() };
    let verification = Verification::read(&available.sites, &place.seal).await?;
    let (seen_before, previous) = (verification.wal_end(), verification.check);
    let retained = Retained::read(&available.sites, &place.seal).await?;
    let mut scan = Scan::begin(place, options, &retained, progress).await?;
    scan.run().await;
    place.keys.require_newest()?;

    let mut report = Report { began, segment_bytes: scan.segment_bytes, ..Report::default() };
    let was_lost = |name: &String| previous.as_ref().is_some_and(|old| old.lost.contains(name));
    report.lost = scan.lost;
    // A repository that did not respond may have the object, unless it lacked it before.
    report.lost.extend(scan.undecided.into_iter().filter(was_lost));
    let known = damage_of(&available, &report.lost, &retained, scan.segment_bytes).await?;
    let catalog = Catalog::read(&available, None, &known).await?;
    report.problems = wal_problems(&catalog, &retained, options.retention);
    report.wal_end = seen_before.max(catalog.wal_end());
    if let Some((timeline, lsn)) = seen_before.filter(|seen| Some(*seen) > catalog.wal_end()) {
        report.lacks_tail = true;
        report.problems.push(format!(
            "the WAL up to {lsn} on timeline {timeline} was there before, and its end is gone"
        ));
    }
    report.broken_backups = known.broken.into_iter().filter(|id| retained.has_backup(id)).collect();
    // A backup that was expired during the check has taken its packs with it.
    if report.broken_backups.is_empty() {
        report.lost.retain(|name| !name.starts_with("pack/"));
    }
    let is_known = |old: &&Report| {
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
        let alone = Place { sites: repository.sites, ..place.clone() };
        if repository.report.error.is_none() {
            match ranges(&alone, &repository.bad, &retained, scan.segment_bytes).await {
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
        let stored = report.clone().merged_with(previous, &place.sites.names());
        if let Err(error) = stored.store(place, &writable).await {
            report.not_stored = Some(error.to_string());
        }
    }
    Ok(report)
}

/// Returns the effect of these bad objects on a restore.
async fn damage_of(
    place: &Place,
    bad: &BTreeSet<String>,
    retained: &Retained,
    segment_bytes: Option<u64>,
) -> Result<KnownDamage, Error> {
    let suspects = bad.iter().filter_map(|name| Piece::parse(name)).collect();
    let mut known = KnownDamage { suspects, segment_bytes, ..KnownDamage::default() };
    let has_bad_packs = bad.iter().any(|name| name.starts_with("pack/"));
    for backup in Backups::read(&place.sites, &place.seal).await?.readable {
        let mut is_broken =
            !retained.has_backup(&backup.id) || bad.contains(&format!("backup/{}", backup.id));
        if has_bad_packs && !is_broken {
            is_broken = match base::needs(&place.sites, &place.seal, &backup.id).await {
                Ok(needs) => needs.into_iter().flatten().any(|name| bad.contains(&name)),
                Err(Error::Damaged { .. }) => true,
                Err(error) => return Err(error),
            };
        }
        if is_broken {
            known.broken.insert(backup.id);
        }
    }
    Ok(known)
}

/// Returns the ranges that one repository can restore on its own.
async fn ranges(
    alone: &Place,
    bad: &BTreeSet<String>,
    retained: &Retained,
    segment_bytes: Option<u64>,
) -> Result<Vec<TimeRange>, Error> {
    let known = damage_of(alone, bad, retained, segment_bytes).await?;
    let catalog = Catalog::read(alone, None, &known).await?;
    Ok(catalog.ranges().into_iter().map(TimeRange::from).collect())
}

/// Describes WAL that is missing from all repositories, which no listing can reveal.
fn wal_problems(catalog: &Catalog, retained: &Retained, retention: Duration) -> Vec<String> {
    let mut problems = Vec::new();
    let retention = u64::try_from(retention.as_millis()).unwrap_or(u64::MAX);
    let oldest = WallMillis(now().0.saturating_sub(retention));
    let ranges = catalog.ranges();
    for (index, range) in ranges.iter().enumerate() {
        if range.end == RangeEnd::Gap && (index == 0 || range.window.times.1 >= oldest) {
            let end = range.window.positions.1;
            problems.push(format!("the WAL has a gap from {end} on in every repository"));
        }
    }
    for backup in catalog.backups.readable.iter().filter(|b| retained.has_backup(&b.id)) {
        let alone = std::slice::from_ref(backup);
        let has_wal = catalog.timelines.values().any(|timeline| {
            find(alone, &timeline.reaches, &Target::Latest, &BTreeSet::new()).is_ok()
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
