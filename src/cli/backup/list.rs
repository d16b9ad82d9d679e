//! `hactl backup list`: the base backups, and the times that can be restored.

use quorate_backup::base::{Backups, Summary};
use quorate_backup::restore::windows;
use quorate_backup::trial::{self, Trial};
use serde::Serialize;

use super::{Known, failed};
use crate::cli::failure::Failure;
use crate::cli::output::{self, Format, bytes};
use crate::cli::table::{Column, Screen, Text, Tone, render};

/// What is shown of the backups of a cluster.
#[derive(Debug, Serialize)]
struct Shown {
    cluster: String,
    system: String,
    /// The first and the last moment that can be restored.
    from_unix_ms: Option<u64>,
    to_unix_ms: Option<u64>,
    /// What else can be, before gaps in the log: the newest first.
    before_gaps: Vec<Earlier>,
    backups: Vec<Summary>,
    /// The restores that were tried last, the newest last.
    trials: Vec<Trial>,
    unreadable: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Earlier {
    from_unix_ms: u64,
    to_unix_ms: u64,
}

pub(super) async fn list(
    known: &Known,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let mut all = Vec::new();
    for (cluster, system) in known.places(cluster).await? {
        let place = known.open(&cluster, &system).await?;
        let found = Backups::read(&place.sites, &place.seal).await.map_err(failed)?;
        let log = place.reaches(None).await.map_err(failed)?;
        let (earlier, last): (Vec<_>, Vec<_>) =
            windows(&found.readable, &log).partition(|(_, reach)| reach.is_cut);
        let window = last.first().map(|(window, _)| *window);
        let earlier = earlier.iter().map(|(window, _)| window.times);
        all.push(Shown {
            cluster,
            system,
            from_unix_ms: window.map(|window| window.times.0.0),
            to_unix_ms: window.map(|window| window.times.1.0),
            before_gaps: earlier
                .map(|(from, to)| Earlier { from_unix_ms: from.0, to_unix_ms: to.0 })
                .collect(),
            backups: found.readable,
            trials: trial::read(&place.sites, &place.seal).await.map_err(failed)?,
            unreadable: found.unreadable.iter().map(ToString::to_string).collect(),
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

/// Whether a backup was restored on trial, and what came of it.
fn verified(trials: &[Trial], backup: &Summary) -> Text {
    match trials.iter().rfind(|trial| trial.backup == backup.id) {
        _ if !backup.is_good() => Text::toned("DAMAGED", Tone::Bad),
        None => "-".into(),
        Some(Trial { damage: None, ended, .. }) => Text::toned(output::time(ended.0), Tone::Good),
        Some(_) => Text::toned("FAILED", Tone::Bad),
    }
}

fn shown(of: &Shown) -> String {
    let time = output::time;
    let span = |from, to| format!("from {} to {}", time(from), time(to));
    let last = of.from_unix_ms.zip(of.to_unix_ms).map(|(from, to)| span(from, to));
    let earlier = of.before_gaps.iter().map(|one| span(one.from_unix_ms, one.to_unix_ms));
    let earlier = earlier.map(|span| format!("{span}, where the log has a gap"));
    let window = match last.into_iter().chain(earlier).reduce(|a, b| format!("{a}, and {b}")) {
        Some(spans) => format!("can be restored {spans}"),
        None => "cannot be restored: there is no base backup with its log".to_owned(),
    };
    let row = |backup: &Summary| -> Vec<Text> {
        vec![
            backup.id.clone().into(),
            time(backup.ended.0).into(),
            bytes(backup.data_bytes).into(),
            bytes(backup.new_bytes).into(),
            if backup.standby { "standby" } else { "primary" }.into(),
            verified(&of.trials, backup),
        ]
    };
    let rows: Vec<_> = of.backups.iter().map(row).collect();
    let table = render(&COLUMNS, &rows, Screen::stdout());
    let wrong = of.backups.iter().filter_map(Summary::damage).chain(of.unreadable.clone());
    let wrong: String = wrong.map(|why| why + "\n").collect();
    format!("{} {window} (system {})\n{table}{wrong}", of.cluster, of.system)
}
