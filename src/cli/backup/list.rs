//! `hactl backup list`: the base backups, and the times that can be restored.

use quorate_backup::base::BackupSummary;
use quorate_backup::check::{CheckReport, RepositoryReport, TimeRange};
use quorate_backup::member::node_config;
use quorate_backup::operations::conversion::Conversion;
use quorate_backup::restore::RangeEnd;
use quorate_backup::test_restore::TestRestoreRecord;
use quorate_backup::upgrade::UpgradeRecord;
use serde::Serialize;

use super::timelines::{self, TimelineRow, TimelineState};
use super::{BackupContext, failed};
use crate::failure::Failure;
use crate::render::output::{self, Format, bytes};
use crate::render::table::{CellText, Column, Screen, Tone, render};

/// The backups of one cluster.
#[derive(Debug, Serialize)]
struct ClusterBackups {
    cluster: String,
    system: String,
    /// Whether these are the backups of the cluster's present data, and not of another major
    /// version or of another cluster with its name.
    current: bool,
    /// The major version upgrade that created this system identifier.
    created_by: Option<UpgradeRecord>,
    /// The major version upgrade at which its WAL ends.
    ended_by: Option<UpgradeRecord>,
    /// Start of the restorable time range that extends without a gap to the end of the archived
    /// WAL.
    from_unix_ms: Option<u64>,
    to_unix_ms: Option<u64>,
    /// The earlier restorable time ranges of the current timeline, newest first. Each ends at a WAL
    /// gap or at a timeline fork.
    before_gaps: Vec<TimeRange>,
    timelines: Vec<TimelineRow>,
    backups: Vec<BackupSummary>,
    /// The recent test restores, newest last.
    trials: Vec<TestRestoreRecord>,
    /// Errors for manifests and WAL objects that cannot be read.
    unreadable: Vec<String>,
    repositories: Vec<RepositoryRow>,
    /// The report of the last integrity check of the backup repositories.
    check: Option<CheckReport>,
    warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
struct RepositoryRow {
    repository: String,
    /// Time of the last test restore that verified the repository.
    verified_unix_ms: Option<u64>,
}

pub(super) async fn list(
    backup_context: &BackupContext,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let configured =
        node_config::open_repositories(&backup_context.backup).map_err(failed)?.names();
    let mut all = Vec::new();
    let quiet = BackupContext { on_note: |_| Ok(()), ..backup_context.clone() };
    let current = quiet.list_current_clusters(cluster).await?;
    let listed = backup_context.list_clusters(cluster).await?;
    for ((cluster, system), opened) in backup_context.open_readable(listed).await? {
        if backup_context.is_expired(&opened).await? {
            continue;
        }
        let chain = backup_context.upgrades(&opened).await?;
        let mut catalog = backup_context.catalog(&opened, &cluster, None).await?;
        Conversion::find(backup_context, &opened, &mut catalog).await?;
        let ranges = catalog.ranges().into_iter().map(TimeRange::from);
        let (last, before_gaps): (Vec<_>, _) =
            ranges.partition(|one| one.end == RangeEnd::EndOfWal);
        let repository = |repository: &String| RepositoryRow {
            verified_unix_ms: catalog
                .verification
                .verified(repository)
                .map(|record| record.ended.0),
            repository: repository.clone(),
        };
        let manifests = catalog.backups.unreadable.iter().map(ToString::to_string);
        all.push(ClusterBackups {
            current: current.contains(&(cluster.clone(), system.clone())),
            created_by: chain.origin(&system).cloned(),
            ended_by: chain.successor(&system).cloned(),
            cluster,
            system,
            from_unix_ms: last.first().map(|range| range.from_unix_ms),
            to_unix_ms: last.first().map(|range| range.to_unix_ms),
            before_gaps,
            timelines: timelines::rows(&catalog),
            unreadable: manifests.chain(catalog.damaged_wal.clone()).collect(),
            repositories: configured.iter().map(repository).collect(),
            warnings: opened.repositories.damage_warnings(),
            backups: catalog.backups.readable,
            trials: catalog.verification.test_restores,
            check: catalog.verification.check,
        });
    }
    all.sort_by_key(|listing| (listing.cluster.clone(), !listing.current));
    output::value(format, &all, || match all.is_empty() {
        true => "there are no backups yet\n".to_owned(),
        false => all.iter().map(render_cluster).collect::<Vec<_>>().join("\n"),
    })
}

const COLUMNS: [Column; 6] = [
    Column::new("BACKUP"),
    Column::new("FINISHED"),
    Column::new("SIZE").right(),
    Column::new("NEW").right().optional(1),
    Column::new("SOURCE").optional(2),
    Column::new("VERIFIED"),
];

/// The result of the last test restore of a backup.
fn verified_cell(listing: &ClusterBackups, backup: &BackupSummary) -> CellText {
    let is_broken =
        listing.check.as_ref().is_some_and(|check| check.broken_backups.contains(&backup.id));
    match listing.trials.iter().rfind(|record| record.backup == backup.id) {
        _ if !backup.is_good() || is_broken => CellText::toned("DAMAGED", Tone::Bad),
        None => "-".into(),
        Some(TestRestoreRecord { damage: Some(_), .. }) => CellText::toned("FAILED", Tone::Bad),
        Some(TestRestoreRecord { skipped: Some(_), ended, .. }) => {
            format!("{}, tables not checked", output::time(ended.0)).into()
        }
        Some(TestRestoreRecord { ended, .. }) => CellText::toned(output::time(ended.0), Tone::Good),
    }
}

fn span(from: u64, to: u64) -> String {
    format!("from {} to {}", output::time(from), output::time(to))
}

/// Formats the time ranges available for point-in-time recovery as one line.
pub(super) fn ranges_text(ranges: &[TimeRange]) -> String {
    let text = |range: &TimeRange| {
        let end = match range.end {
            RangeEnd::EndOfWal => "",
            RangeEnd::Gap => ", where the WAL has a gap",
            RangeEnd::Fork => ", where an abandoned timeline continues",
        };
        span(range.from_unix_ms, range.to_unix_ms) + end
    };
    let all: Vec<_> = ranges.iter().map(text).collect();
    if all.is_empty() { "nothing".to_owned() } else { all.join(", and ") }
}

fn repository_line(listing: &ClusterBackups, one: &RepositoryRow) -> String {
    let verified = one.verified_unix_ms.map(output::time);
    let verified =
        verified.map_or_else(|| "not verified".to_owned(), |at| format!("verified {at}"));
    let report = listing.check.as_ref().and_then(|check| check.for_repository(&one.repository));
    let checked = report.map(|report| format!(", checked {}", output::time(report.checked.0)));
    let found = report.and_then(RepositoryReport::summary).map(|summary| format!("\n{summary}"));
    let (checked, found) = (checked.unwrap_or_default(), found.unwrap_or_default());
    format!("repository {}: {verified}{checked}{found}", one.repository)
}

fn upgrade_lines(listing: &ClusterBackups) -> impl Iterator<Item = String> {
    let created = listing.created_by.iter().map(|upgrade| match upgrade.reverted {
        true => format!(
            "the {upgrade} was reverted: restore this data with --system-id {}",
            listing.system
        ),
        false => format!("begins at the {upgrade}"),
    });
    let is_reverted = listing.created_by.as_ref().is_some_and(|upgrade| upgrade.reverted);
    created.chain(match &listing.ended_by {
        Some(upgrade) => Some(format!("ends at the {upgrade}")),
        None if listing.current || is_reverted => None,
        None => Some(format!(
            "this node runs other data: restore these backups with --system-id {}",
            listing.system
        )),
    })
}

fn render_cluster(listing: &ClusterBackups) -> String {
    let current =
        listing.timelines.iter().find(|timeline| timeline.state == TimelineState::Current);
    let window = match current.map(|timeline| &timeline.restorable[..]) {
        None | Some([]) => "cannot be restored: there is no base backup with its WAL".to_owned(),
        Some(ranges) => format!("can be restored {}", ranges_text(ranges)),
    };
    let row = |backup: &BackupSummary| -> Vec<CellText> {
        vec![
            backup.id.clone().into(),
            output::time(backup.ended.0).into(),
            bytes(backup.data_bytes).into(),
            bytes(backup.new_bytes).into(),
            if backup.standby { "standby" } else { "primary" }.into(),
            verified_cell(listing, backup),
        ]
    };
    let rows: Vec<_> = listing.backups.iter().map(row).collect();
    let table = render(&COLUMNS, &rows, Screen::stdout());
    let abandoned =
        listing.timelines.iter().filter(|timeline| timeline.state == TimelineState::Abandoned);
    let abandoned = abandoned.filter(|timeline| !timeline.restorable.is_empty()).map(|one| {
        format!("with --timeline {} (abandoned): {}", one.timeline, ranges_text(&one.restorable))
    });
    let skipped = listing.trials.last().and_then(|record| record.skipped.as_ref());
    let lines = upgrade_lines(listing)
        .chain(abandoned)
        .chain(listing.repositories.iter().map(|one| repository_line(listing, one)))
        .chain(
            skipped.map(|s| format!("the last test restore did not check the tables: {}", s.why)),
        )
        .chain(listing.backups.iter().filter_map(BackupSummary::damage_message))
        .chain(listing.check.as_ref().and_then(CheckReport::loss))
        .chain(listing.unreadable.iter().chain(&listing.warnings).cloned());
    let lines: String = lines.map(|line| line + "\n").collect();
    format!("{} {window} (system identifier {})\n{table}{lines}", listing.cluster, listing.system)
}
