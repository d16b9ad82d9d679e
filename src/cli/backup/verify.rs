//! `hactl backup verify`: a test restore on this node.

use quorate_backup::keep;

use super::{Known, failed, member, watched};
use crate::backups;
use crate::backups::trial::{Ground, Steps};
use crate::cli::failure::Failure;
use crate::cli::output::{self, Format};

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
    if known.repository.is_some() {
        return Err(Failure::Usage(
            "--repository: a test restore reads all repositories".to_owned(),
        ));
    }
    let place = keep::place(&member, &known.sites).await.map_err(failed)?;
    let steps = Steps::default();
    let tried = backups::trial::verify(&member, &place, &ground, whole, &steps);
    let trial = watched(tried, format, || steps.said()).await.map_err(failed)?;
    output::value(format, &trial, || match &trial.damage {
        None => {
            let checked: String = trial.checked.iter().map(|what| format!(", {what}")).collect();
            format!(
                "backup {} is good: all its files, the log to {}{checked}\n",
                trial.backup, trial.until.1
            )
        }
        Some(_) => String::new(),
    })?;
    match trial.damage {
        None => Ok(()),
        Some(damage) => Err(Failure::refused(
            format!("backup {} cannot be trusted: {damage}", trial.backup),
            "a base backup is taken anew by itself; `hactl backup now` does it at once",
        )),
    }
}
