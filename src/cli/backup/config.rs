//! `hactl backup config`: prints the cluster configuration that the repository stores.

use clap::Args;
use quorate_backup::repositories::configuration;
use serde::Serialize;

use super::{BackupContext, failed};
use crate::failure::Failure;
use crate::render::output::{self, Format};

/// Arguments of `hactl backup config`.
#[derive(Debug, Args)]
pub(super) struct ConfigArgs {
    /// Print every stored version, oldest first
    #[arg(long)]
    all: bool,
    /// The system identifier, if the repository has several clusters of one name
    #[arg(long = "system-id", alias = "system", value_name = "ID")]
    system: Option<String>,
}

#[derive(Debug, Serialize)]
struct ConfigVersions {
    cluster: String,
    system: String,
    versions: Vec<ConfigVersion>,
}

#[derive(Debug, Serialize)]
struct ConfigVersion {
    saved_unix_ms: u64,
    control_plane: String,
    revision: u64,
    configuration: toml::Table,
}

pub(super) async fn run(
    args: &ConfigArgs,
    backup_context: &BackupContext,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let (cluster, system) = backup_context.select_cluster(cluster, args.system.as_deref()).await?;
    let repository = backup_context.open(&cluster, &system).await?;
    let mut versions = Vec::new();
    for name in configuration::names(&repository.repositories).await.map_err(failed)?.iter().rev() {
        match configuration::read(&repository.repositories, &repository.cipher, name).await {
            Ok(stored) => versions.push(ConfigVersion {
                saved_unix_ms: stored.saved_at.0,
                control_plane: stored.control_plane,
                revision: stored.revision,
                configuration: crate::config::document::for_output(
                    quorate_config::spec_to_document(&stored.spec),
                    format,
                ),
            }),
            Err(error @ quorate_backup::Error::Damaged { .. }) => output::note(&error.to_string())?,
            Err(error) => return Err(failed(error)),
        }
        if !args.all && !versions.is_empty() {
            break;
        }
    }
    if versions.is_empty() {
        let text = format!("the repository has no configuration of cluster {cluster}");
        return Err(Failure::refused(
            text,
            "upgrade hanode on the primary's node, which stores the configuration",
        ));
    }
    versions.reverse();
    let mut texts = Vec::new();
    for ConfigVersion { saved_unix_ms, control_plane, revision, configuration } in &versions {
        let (at, body) =
            (output::time(*saved_unix_ms), toml::to_string_pretty(configuration).map_err(failed)?);
        let body = crate::config::file::with_end_marker(&body);
        texts.push(format!("# cluster {cluster}, revision {revision} of control plane {control_plane}, stored {at}\n{body}"));
    }
    output::value(format, &ConfigVersions { cluster, system, versions }, || texts.join("\n"))
}
