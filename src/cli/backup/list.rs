//! `hactl backup list`: the base backups, and the times that can be restored.

use quorate_backup::base::Summary;
use quorate_backup::check::{Report, RepositoryReport, TimeRange};
use quorate_backup::keep::{Catalog, Place, RangeEnd};
use quorate_backup::trial::Trial;
use quorate_domain::backup::Note;
use quorate_host::small_file;
use quorate_types::Timeline;
use serde::Serialize;

use super::timelines::{self, State, TimelineRow};
use super::{Known, failed};
use crate::failure::Failure;
use crate::output::{self, Format, bytes};
use crate::table::{Column, Screen, Text, Tone, render};

/// The backups of one cluster.
#[derive(Debug, Serialize)]
struct Shown {
    cluster: String,
    system: String,
    /// The unbroken range that extends to the end of the WAL.
    from_unix_ms: Option<u64>,
    to_unix_ms: Option<u64>,
    /// The other ranges of the current timeline, newest first. Each ends at a gap or at a fork.
    before_gaps: Vec<TimeRange>,
    timelines: Vec<TimelineRow>,
    backups: Vec<Summary>,
    /// The recent test restores, newest last.
    trials: Vec<Trial>,
    /// Errors for manifests and WAL objects that cannot be read.
    unreadable: Vec<String>,
    repositories: Vec<Repository>,
    /// The last repository check.
    check: Option<Report>,
    warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Repository {
    repository: String,
    /// Time of the last test restore that verified the repository.
    verified_unix_ms: Option<u64>,
}

impl Known {
    /// Reads the catalog of what can be restored. On a node it also detects WAL that was archived
    /// and is now missing.
    pub(crate) async fn catalog(
        &self,
        place: &Place,
        cluster: &str,
        timeline: Option<Timeline>,
    ) -> Result<Catalog, Failure> {
        // Read the status files first. The repositories are listed later, so they must have at
        // least this much WAL.
        let notes = self.node.iter().flat_map(|node| {
            let members = node.members.iter().filter(|member| member.cluster.as_str() == cluster);
            members.filter_map(|member| small_file::read(&node.backup_note(member)).ok().flatten())
        });
        let archived = notes.filter_map(|text| serde_json::from_str::<Note>(&text).ok()?.log_until);
        let archived = archived.max();
        let mut catalog = place.catalog(timeline).await.map_err(failed)?;
        archived.into_iter().for_each(|mark| catalog.expect_wal(mark));
        Ok(catalog)
    }
}

pub(super) async fn list(
    known: &Known,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let configured = quorate_backup::daemon::sites(&known.backup).map_err(failed)?.names();
    let mut all = Vec::new();
    for (cluster, system) in known.places(cluster).await? {
        let place = known.open(&cluster, &system).await?;
        let catalog = known.catalog(&place, &cluster, None).await?;
        let ranges = catalog.ranges().into_iter().map(TimeRange::from);
        let (last, before_gaps): (Vec<_>, _) =
            ranges.partition(|one| one.end == RangeEnd::EndOfWal);
        let repository = |repository: &String| Repository {
            verified_unix_ms: catalog.verification.verified(repository).map(|trial| trial.ended.0),
            repository: repository.clone(),
        };
        let manifests = catalog.backups.unreadable.iter().map(ToString::to_string);
        all.push(Shown {
            cluster,
            system,
            from_unix_ms: last.first().map(|range| range.from_unix_ms),
            to_unix_ms: last.first().map(|range| range.to_unix_ms),
            before_gaps,
            timelines: timelines::rows(&catalog),
            unreadable: manifests.chain(catalog.damaged_wal.clone()).collect(),
            repositories: configured.iter().map(repository).collect(),
            warnings: place.sites.damage_seen(),
            backups: catalog.backups.readable,
            trials: catalog.verification.trials,
            check: catalog.verification.check,
        });
    }
    output::value(format, &all, || match all.is_empty() {
        true => "there are no backups yet\n".to_owned(),
        false => all.iter().map(shown).collect::<Vec<_>>().join("\n"),
    })
}

const COLUMNS: [Column; 6] = [
    Column::new("BACKUP"),
    Column::new("ENDED"),
    Column::new("SIZE").right(),
    Column::new("NEW").right().spare(1),
    Column::new("OF").spare(2),
    Column::new("VERIFIED"),
];

/// The result of the last test restore of a backup.
fn verified(of: &Shown, backup: &Summary) -> Text {
    let is_broken =
        of.check.as_ref().is_some_and(|check| check.broken_backups.contains(&backup.id));
    match of.trials.iter().rfind(|trial| trial.backup == backup.id) {
        _ if !backup.is_good() || is_broken => Text::toned("DAMAGED", Tone::Bad),
        None => "-".into(),
        Some(Trial { damage: Some(_), .. }) => Text::toned("FAILED", Tone::Bad),
        Some(Trial { skipped: Some(_), ended, .. }) => {
            format!("{}, tables not checked", output::time(ended.0)).into()
        }
        Some(Trial { ended, .. }) => Text::toned(output::time(ended.0), Tone::Good),
    }
}

fn span(from: u64, to: u64) -> String {
    format!("from {} to {}", output::time(from), output::time(to))
}

/// Restorable ranges in one line.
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

fn repository_line(of: &Shown, one: &Repository) -> String {
    let verified = one.verified_unix_ms.map(output::time);
    let verified =
        verified.map_or_else(|| "not verified".to_owned(), |at| format!("verified {at}"));
    let report = of.check.as_ref().and_then(|check| check.of(&one.repository));
    let checked = report.map(|report| format!(", checked {}", output::time(report.checked.0)));
    let found = report.and_then(RepositoryReport::summary).map(|summary| format!("\n{summary}"));
    let (checked, found) = (checked.unwrap_or_default(), found.unwrap_or_default());
    format!("repository {}: {verified}{checked}{found}", one.repository)
}

fn shown(of: &Shown) -> String {
    let current = of.timelines.iter().find(|timeline| timeline.state == State::Current);
    let window = match current.map(|timeline| &timeline.restorable[..]) {
        None | Some([]) => "cannot be restored: there is no base backup with its WAL".to_owned(),
        Some(ranges) => format!("can be restored {}", ranges_text(ranges)),
    };
    let row = |backup: &Summary| -> Vec<Text> {
        vec![
            backup.id.clone().into(),
            output::time(backup.ended.0).into(),
            bytes(backup.data_bytes).into(),
            bytes(backup.new_bytes).into(),
            if backup.standby { "standby" } else { "primary" }.into(),
            verified(of, backup),
        ]
    };
    let rows: Vec<_> = of.backups.iter().map(row).collect();
    let table = render(&COLUMNS, &rows, Screen::stdout());
    let abandoned = of.timelines.iter().filter(|timeline| timeline.state == State::Abandoned);
    let abandoned = abandoned.filter(|timeline| !timeline.restorable.is_empty()).map(|one| {
        format!("with --timeline {} (abandoned): {}", one.timeline, ranges_text(&one.restorable))
    });
    let skipped = of.trials.last().and_then(|trial| trial.skipped.as_ref());
    let lines = abandoned
        .chain(of.repositories.iter().map(|one| repository_line(of, one)))
        .chain(
            skipped.map(|s| format!("the last test restore did not check the tables: {}", s.why)),
        )
        .chain(of.backups.iter().filter_map(Summary::damage))
        .chain(of.check.as_ref().and_then(Report::loss))
        .chain(of.unreadable.iter().chain(&of.warnings).cloned());
    let lines: String = lines.map(|line| line + "\n").collect();
    format!("{} {window} (system {})\n{table}{lines}", of.cluster, of.system)
}
