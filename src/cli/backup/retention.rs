//! `hactl backup retention`, `keep` and `expire`: backup retention commands.

use clap::Args;
use quorate_backup::daemon;
use quorate_backup::keep::Place;
use quorate_backup::log::{self, now};
use quorate_backup::retention::{self, Reason, Rules, manual};
use serde::Serialize;

use super::{Known, failed};
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::restore::wanted;
use crate::table::{Column, Screen, Text, render};

/// Chooses among clusters that have had the same name.
#[derive(Debug, Args)]
pub(super) struct System {
    /// The system identifier, if several clusters have had this name
    #[arg(long, value_name = "NUMBER")]
    system: Option<String>,
}

impl System {
    /// Opens the cluster's backups in the reachable repositories. Also returns the cluster's name.
    pub(super) async fn open(
        &self,
        known: &Known,
        cluster: Option<&str>,
    ) -> Result<(String, Place), Failure> {
        let (cluster, system) = wanted(known, cluster, self.system.as_deref()).await?;
        let place = known.open(&cluster, &system).await?;
        Ok((cluster, place))
    }

    /// Opens the cluster's backups in all repositories, because a skipped one could hold a newer
    /// retention decision.
    async fn open_all(&self, known: &Known, cluster: Option<&str>) -> Result<Place, Failure> {
        let (_, place) = self.open(known, cluster).await?;
        if place.sites.health().len() < known.backup.sites.len() {
            return Err(Failure::refused(
                "retention needs every repository, and one is left out or does not answer",
                "run the command again when all of them answer",
            ));
        }
        Ok(place)
    }
}

/// Arguments of `hactl backup keep`.
#[derive(Debug, Args)]
pub(super) struct KeepArgs {
    /// The backup, as `hactl backup list` names it
    backup: String,
    /// Make the backup subject to retention again
    #[arg(long)]
    release: bool,
    #[command(flatten)]
    system: System,
}

/// Arguments of `hactl backup expire`.
#[derive(Debug, Args)]
pub(super) struct ExpireArgs {
    /// The backup, as `hactl backup list` names it. Without one, retention is applied once
    backup: Option<String>,
    /// Only check, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    system: System,
}

#[derive(Debug, Serialize)]
struct Changed<'a> {
    backup: &'a str,
    state: &'a str,
}

fn report(format: Format, backup: &str, state: &str, text: &str) -> Result<(), Failure> {
    output::value(format, &Changed { backup, state }, || format!("backup {backup} {text}\n"))
}

pub(super) async fn keep(
    args: &KeepArgs,
    known: &Known,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let Place { sites, seal, .. } = args.system.open_all(known, cluster).await?;
    if args.release {
        manual::release(&sites, &seal, &args.backup).await.map_err(failed)?;
        return report(format, &args.backup, "released", "is subject to retention again");
    }
    manual::keep(&sites, &seal, &args.backup).await.map_err(failed)?;
    report(format, &args.backup, "kept", "is kept until it is released")
}

pub(super) async fn expire(
    args: &ExpireArgs,
    known: &Known,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.possible()?;
    }
    let place = args.system.open_all(known, cluster).await?;
    let Some(backup) = &args.backup else {
        if args.dry_run {
            return show(&args.system, known, cluster, format).await;
        }
        args.consent.ask("Remove what the retention settings in this file do not keep?")?;
        return apply(&place, known, format).await;
    };
    manual::may_expire(&place, backup).await.map_err(failed)?;
    if args.dry_run {
        return report(format, backup, "unchanged", "would be removed");
    }
    args.consent.ask(&format!(
        "Remove backup {backup}? Times that no older backup leads to can no longer be restored."
    ))?;
    manual::expire(&place, backup).await.map_err(failed)?;
    check_deleted(&place)?;
    report(format, backup, "expired", "is removed; its space is freed within two days")
}

/// Fails if a repository has kept what the command deleted, so that the output never claims otherwise.
fn check_deleted(place: &Place) -> Result<(), Failure> {
    let keeping = place.sites.undeletable();
    if keeping.is_empty() {
        return Ok(());
    }
    Err(failed(quorate_backup::Error::Refused(format!(
        "the expiry is recorded, but the objects remain in {}: deletion is not allowed there. Run the command with a \
         configuration file that has credentials that may delete, and no `append_only`",
        keeping.join(" and ")
    ))))
}

#[derive(Debug, Serialize)]
struct Applied {
    removed_objects: usize,
    marked_objects: usize,
}

async fn apply(place: &Place, known: &Known, format: Format) -> Result<(), Failure> {
    let rules = rules(place, known).await?;
    let done = retention::tidy(&place.sites, &place.seal, &rules, now()).await.map_err(failed)?;
    check_deleted(place)?;
    place.sites.sweep().await;
    let (removed, marked) = (done.removed, done.marks.len().saturating_sub(done.removed));
    output::value(format, &Applied { removed_objects: removed, marked_objects: marked }, || {
        format!("removed {removed} objects; {marked} more are removed a day after they expired\n")
    })
}

/// The rules in the configuration file.
async fn rules(place: &Place, known: &Known) -> Result<Rules, Failure> {
    let plan = daemon::plan(&known.backup);
    Ok(Rules {
        window_ms: u64::try_from(plan.window.as_millis()).unwrap_or(u64::MAX),
        counts: plan.keep,
        current: log::timelines(&place.sites).await.map_err(failed)?.pop_last(),
        ..Rules::default()
    })
}

#[derive(Debug, Serialize)]
struct Row {
    backup: String,
    ended_unix_ms: u64,
    /// Empty for a backup that will expire.
    kept_by: Vec<Reason>,
}

const COLUMNS: [Column; 3] = [Column::new("BACKUP"), Column::new("ENDED"), Column::new("KEPT BY")];

/// Shows what the settings in the configuration file keep.
pub(super) async fn show(
    system: &System,
    known: &Known,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let place = system.open_all(known, cluster).await?;
    let rules = rules(&place, known).await?;
    let verdict = retention::evaluate(&place.sites, &place.seal, &rules, now()).await;
    let verdict = verdict.map_err(failed)?;
    let row = |backup: &retention::Backup| Row {
        backup: backup.id.clone(),
        ended_unix_ms: backup.ended.0,
        kept_by: verdict.needed.backups.get(&backup.id).into_iter().flatten().copied().collect(),
    };
    let rows: Vec<_> = verdict.backups.iter().map(row).collect();
    output::value(format, &rows, || {
        let cells = |row: &Row| -> Vec<Text> {
            let reasons = row.kept_by.iter().map(|reason| reason.text().to_owned());
            let reasons = reasons.reduce(|a, b| format!("{a}, {b}"));
            let reasons = reasons.unwrap_or_else(|| "nothing: it will expire".to_owned());
            vec![row.backup.clone().into(), output::time(row.ended_unix_ms).into(), reasons.into()]
        };
        render(&COLUMNS, &rows.iter().map(cells).collect::<Vec<_>>(), Screen::stdout())
    })
}
