//! `hactl backup verify`: a test restore on this node.

use quorate_backup::check::{Report, RepositoryReport};
use quorate_backup::daemon::trial::{Ground, Steps};
use quorate_backup::trial::{Selection, Trial};
use quorate_backup::{daemon, keep};
use serde::Serialize;

use super::{Known, failed, member, watched};
use crate::failure::Failure;
use crate::output::{self, Format};

#[derive(Debug, Serialize)]
struct Verified<'a> {
    #[serde(flatten)]
    trial: &'a Trial,
    check: &'a Report,
}

pub(super) async fn verify(
    known: &Known,
    cluster: Option<&str>,
    whole: bool,
    format: Format,
) -> Result<(), Failure> {
    let member = member(known, cluster)?;
    let of = known.node.iter().flat_map(|node| node.members.iter().map(move |of| (node, of)));
    let mut of = of
        .filter(|(_, of)| of.name.as_str() == member.name && of.cluster.as_str() == member.cluster);
    let Some((node, settings)) = of.next() else { return Err(failed("the member is gone")) };
    let ground = Ground::of(settings, node, &known.backup);
    // The result is recorded in all repositories, whichever are read.
    let sites = daemon::sites(&known.backup).map_err(failed)?;
    let place = keep::place(&member, &sites).await.map_err(failed)?;
    let selection = match known.repository {
        Some(index) => Selection::One(index),
        None if whole => Selection::All,
        None => Selection::InTurn,
    };
    let steps = Steps::default();
    let tested = daemon::trial::verify(&member, &place, &ground, (selection, whole), &steps);
    let (trial, report) = watched(tested, format, || steps.said()).await.map_err(failed)?;
    let failure = failure(&trial, &report);
    output::value(format, &Verified { trial: &trial, check: &report }, || {
        let found = report.repositories.iter().filter_map(RepositoryReport::summary);
        let found = found.chain(report.loss());
        found.chain(result(&trial, failure.is_none())).map(|line| line + "\n").collect()
    })?;
    failure.map_or(Ok(()), Err)
}

/// Describes what was verified, if the restore succeeded.
fn result(trial: &Trial, is_pass: bool) -> Option<String> {
    let checked: String = trial.checked.iter().map(|what| format!(", {what}")).collect();
    let mut proven = format!("all its files, the WAL to {}{checked}", trial.until.1);
    if !trial.verified_repositories.is_empty() {
        proven += &format!("; read from {}", trial.verified_repositories.join(" and "));
    }
    let backup = &trial.backup;
    trial.damage.is_none().then(|| match &trial.skipped {
        Some(skipped) => format!(
            "backup {backup} was restored ({proven}), but its TABLES WERE NOT CHECKED: {}",
            skipped.why
        ),
        None if is_pass => format!("backup {backup} is good: {proven}"),
        None => format!("backup {backup} was restored: {proven}"),
    })
}

fn failure(trial: &Trial, report: &Report) -> Option<Failure> {
    let backup = &trial.backup;
    if let Some(damage) = &trial.damage {
        return Some(Failure::refused(
            format!("backup {backup} cannot be trusted: {damage}"),
            "a full base backup is taken automatically; `hactl backup now` takes it at once",
        ));
    }
    if let Some(loss) = report.loss().filter(|_| report.has_new_loss()) {
        return Some(Failure::refused(
            loss,
            "`hactl backup list` shows what can still be restored",
        ));
    }
    if let Some(one) = report.repositories.iter().find(|one| !one.is_complete()) {
        let message = format!("repository {} is not verified", one.repository);
        return Some(Failure::refused(message, "run `hactl backup check` for the details"));
    }
    let skipped = trial.skipped.as_ref().filter(|skipped| skipped.failed)?;
    Some(Failure::refused(
        format!("the tables of backup {backup} were not checked: {}", skipped.why),
        "fix that, and run `hactl backup verify` again",
    ))
}
