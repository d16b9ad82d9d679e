//! `hactl backup key`: the encryption keys of the repositories.

use super::{Known, failed};
use crate::cli::failure::Failure;
use crate::cli::output;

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
