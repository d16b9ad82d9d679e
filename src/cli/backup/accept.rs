//! `hactl backup accept-repository`: accepts a location that no longer holds the expected
//! repository.

use clap::Args;
use quorate_backup::repositories;
use serde::Serialize;

use super::{BackupContext, failed, select_member};
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::render::output::{self, Format};

/// Arguments of `hactl backup accept-repository`.
#[derive(Debug, Args)]
pub(super) struct AcceptArgs {
    /// The repository's address, or its number in the configuration (from 1)
    #[arg(value_name = "ADDRESS|NUMBER")]
    address: String,
    #[command(flatten)]
    consent: Consent,
}

#[derive(Debug, Serialize)]
struct Accepted {
    cluster: String,
    repository: String,
}

pub(super) async fn accept(
    args: &AcceptArgs,
    backup_context: &BackupContext,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let index = backup_context.repositories.index_of(&args.address);
    let index = index.map_err(|error| Failure::Usage(format!("{}: {error}", args.address)))?;
    args.consent.require_promptable()?;
    let member = select_member(backup_context, cluster)?;
    let repository = backup_context.repositories.names().swap_remove(index);
    args.consent.ask(&format!(
        "Accept the current contents of repository {repository} for the backups of cluster {}? \
         If its file system is merely not mounted, answer no.",
        member.cluster
    ))?;
    repositories::accept_repository(&member, &backup_context.repositories, index)
        .await
        .map_err(failed)?;
    let accepted = Accepted { cluster: member.cluster, repository };
    output::value(format, &accepted, || {
        format!("cluster {} now uses {}", accepted.cluster, accepted.repository)
    })?;
    output::note("Unless another repository has the backups, take one now: `hactl backup now`.")
}
