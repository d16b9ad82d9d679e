//! `hactl backup key` and `rotate-key`: the encryption keys of the repositories.

use std::time::Duration;

use clap::Args;
use quorate_backup::keep;
use serde::Serialize;

use super::{Known, failed, member};
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::output::{self, Format};

/// Time for the members' backup processes to poll once.
const POLL_MARGIN: Duration = Duration::from_secs(2);

/// Arguments of `hactl backup rotate-key`.
#[derive(Debug, Args)]
pub(super) struct RotateArgs {
    #[command(flatten)]
    consent: Consent,
}

#[derive(Debug, Serialize)]
struct Rotated {
    cluster: String,
    /// The number of the new key, which is not secret.
    key: String,
    generation: u32,
}

pub(super) async fn rotate(
    args: &RotateArgs,
    known: &Known,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    args.consent.possible()?;
    let member = member(known, cluster)?;
    args.consent.ask(&format!(
        "Rotate the backup encryption key of cluster {}? Printed keys, and standby clusters that use them, cannot read newer \
         backups and WAL until you replace them. All nodes must run this version.",
        member.cluster
    ))?;
    let place = keep::rotate_key(&member, &known.sites).await.map_err(failed)?;
    // The guarantee that the old key decrypts nothing new holds only after every writer has
    // rechecked the key.
    tokio::time::sleep(place.sites.check_interval() + POLL_MARGIN).await;
    let (key, generation) = (place.keys.number(), place.keys.generation());
    let rotated = Rotated { cluster: member.cluster, key, generation };
    output::value(format, &rotated, || {
        format!("cluster {} now encrypts its backups with key {}", rotated.cluster, rotated.key)
    })?;
    output::note(
        "Run `hactl backup key` now. Store its output away from the nodes, and as `key_file` of standby clusters.",
    )
}

pub(super) async fn key(known: &Known, cluster: Option<&str>) -> Result<(), Failure> {
    let places = known.places(cluster).await?;
    if places.is_empty() {
        return Err(failed("there are no backups yet, and so no key"));
    }
    for (cluster, system) in places {
        let place = known.open(&cluster, &system).await?;
        let text = place.keys.export(&place.sites).await.map_err(failed)?;
        output::note(&format!("The key of {cluster} (system {system}):"))?;
        output::line(text)?;
    }
    output::note("Print it, and keep it where no node is: whoever has it can read the backups.")
}
