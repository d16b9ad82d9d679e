//! `hactl backup key` and `rotate-key`: the encryption keys of the repositories.

use std::time::{Duration, Instant};

use clap::Args;
use quorate_backup::repositories;
use serde::Serialize;

use super::{BackupContext, failed, select_member};
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::render::output::{self, Format};

/// Extra wait after a key rotation, beyond the repository check interval, so that every member's
/// backup process has seen the new encryption key.
const POLL_MARGIN: Duration = Duration::from_secs(2);
/// Time that the backup process of a new cluster gets to create its encryption key.
const KEY_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `hactl backup rotate-key`.
#[derive(Debug, Args)]
pub(super) struct RotateArgs {
    #[command(flatten)]
    consent: Consent,
}

#[derive(Debug, Serialize)]
struct RotatedKey {
    cluster: String,
    /// The identifying number of the new backup encryption key. The number is not secret.
    key: String,
    generation: u32,
}

pub(super) async fn rotate(
    args: &RotateArgs,
    backup_context: &BackupContext,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    args.consent.require_promptable()?;
    let member = select_member(backup_context, cluster)?;
    args.consent.ask(&format!(
        "Rotate the backup encryption key of cluster {}? Printed keys, and standby clusters that use them, cannot read newer \
         backups and WAL until you replace them. All nodes must run this version.",
        member.cluster
    ))?;
    let repository =
        repositories::rotate_key(&member, &backup_context.repositories).await.map_err(failed)?;
    // The guarantee that the old key decrypts nothing new holds only after every writer has
    // rechecked the key.
    tokio::time::sleep(repository.repositories.check_interval() + POLL_MARGIN).await;
    let (key, generation) = (repository.keys.number(), repository.keys.generation());
    let rotated = RotatedKey { cluster: member.cluster, key, generation };
    output::value(format, &rotated, || {
        format!("cluster {} now encrypts its backups with key {}", rotated.cluster, rotated.key)
    })?;
    output::note(
        "Run `hactl backup key` now. Store its output away from the nodes, and as `key_file` of standby clusters.",
    )
}

pub(super) async fn key(
    backup_context: &BackupContext,
    cluster: Option<&str>,
) -> Result<(), Failure> {
    let mut deadline = Instant::now() + KEY_TIMEOUT;
    let opened = loop {
        let clusters = backup_context.list_current_clusters(cluster).await?;
        // A new cluster's directory appears before its key.
        if !clusters.is_empty() {
            deadline = deadline.min(Instant::now() + KEY_TIMEOUT / 4);
        }
        let opened = backup_context.open_readable(clusters).await;
        let has_key = opened.as_ref().is_ok_and(|opened| !opened.is_empty());
        if has_key || backup_context.node.is_none() || Instant::now() > deadline {
            break opened?;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    if opened.is_empty() {
        return Err(failed("there is no encryption key yet, because there are no backups"));
    }
    for ((cluster, system), repository) in opened {
        let text = repository.keys.export(&repository.repositories).await.map_err(failed)?;
        output::note(&format!(
            "Encryption key of cluster {cluster} (system identifier {system}):"
        ))?;
        output::line(text)?;
    }
    output::note(
        "Store this key in a safe place away from the nodes. Anyone who has it can read the \
         backups.",
    )
}
