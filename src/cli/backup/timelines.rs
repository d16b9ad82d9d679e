//! `hactl backup timelines`: the timelines in the repositories, and what each can restore.

use quorate_backup::check::TimeRange;
use quorate_backup::restore::{Catalog, TimelineInfo};
use quorate_types::{Lsn, Timeline};
use serde::Serialize;

use super::BackupContext;
use crate::failure::Failure;
use crate::render::output::{self, Format};
use crate::render::table::{CellText, Column, Screen, render};

#[derive(Debug, Serialize)]
struct ClusterTimelines {
    cluster: String,
    system: String,
    timelines: Vec<TimelineRow>,
}

#[derive(Debug, Serialize)]
pub(super) struct TimelineRow {
    pub(super) timeline: Timeline,
    parent: Option<Timeline>,
    /// LSN at which the timeline forked from its parent.
    fork_lsn: Option<Lsn>,
    began_unix_ms: Option<u64>,
    pub(super) state: TimelineState,
    /// Time ranges that can be restored on this timeline, newest first.
    pub(super) restorable: Vec<TimeRange>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum TimelineState {
    /// The timeline that a restore follows by default.
    Current,
    /// An ancestor timeline whose WAL is entirely part of the current timeline's history.
    Ancestor,
    /// A timeline with commits that the current timeline lacks.
    Abandoned,
}

/// Returns one row of `hactl backup timelines` for each timeline in the backup catalog, oldest
/// first.
pub(super) fn rows(catalog: &Catalog) -> Vec<TimelineRow> {
    let row = |(&timeline, info): (&Timeline, &TimelineInfo)| TimelineRow {
        timeline,
        parent: info.history.parent(),
        fork_lsn: info.history.parent().map(|_| info.history.start()),
        began_unix_ms: info.began.map(|at| at.millis().0),
        state: match catalog.is_abandoned(timeline) {
            true => TimelineState::Abandoned,
            false if catalog.target_timeline() == Some(timeline) => TimelineState::Current,
            false => TimelineState::Ancestor,
        },
        restorable: catalog.ranges_of(timeline).into_iter().map(TimeRange::from).collect(),
    };
    catalog.timelines.iter().map(row).collect()
}

pub(super) async fn timelines(
    backup_context: &BackupContext,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let mut all = Vec::new();
    let listed = backup_context.list_clusters(cluster).await?;
    for ((cluster, system), repository) in backup_context.open_readable(listed).await? {
        let timelines = rows(&backup_context.catalog(&repository, &cluster, None).await?);
        all.push(ClusterTimelines { cluster, system, timelines });
    }
    output::value(format, &all, || match all.is_empty() {
        true => "there are no backups yet\n".to_owned(),
        false => all.iter().map(table).collect::<Vec<_>>().join("\n"),
    })
}

const COLUMNS: [Column; 6] = [
    Column::new("TIMELINE"),
    Column::new("STATE"),
    Column::new("PARENT"),
    Column::new("FORK LSN"),
    Column::new("RESTORABLE FROM"),
    Column::new("TO"),
];

fn table(listing: &ClusterTimelines) -> String {
    let mut rows: Vec<Vec<CellText>> = Vec::new();
    for one in &listing.timelines {
        let or_dash = |value: Option<String>| value.unwrap_or_else(|| "-".to_owned());
        let mut head = [
            one.timeline.to_string(),
            format!("{:?}", one.state).to_lowercase(),
            or_dash(one.parent.map(|parent| parent.to_string())),
            or_dash(one.fork_lsn.map(|lsn| lsn.to_string())),
        ];
        let times = |range: &TimeRange| [range.from_unix_ms, range.to_unix_ms].map(output::time);
        let mut ranges: Vec<_> = one.restorable.iter().rev().map(times).collect();
        if ranges.is_empty() {
            ranges.push(["-", "-"].map(str::to_owned));
        }
        for range in ranges {
            rows.push(
                std::mem::take(&mut head).into_iter().chain(range).map(CellText::from).collect(),
            );
        }
    }
    format!(
        "{} (system identifier {})\n{}",
        listing.cluster,
        listing.system,
        render(&COLUMNS, &rows, Screen::stdout())
    )
}
