//! `hactl backup retention`, `keep` and `expire`: backup retention commands.

use clap::Args;
use quorate_backup::member::node_config;
use quorate_backup::repositories::OpenRepository;
use quorate_backup::retention::{self, KeepReason, RetentionRules, manual};
use quorate_backup::wal::{self, now};
use serde::Serialize;

use super::{BackupContext, failed};
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::render::output::{self, Format};
use crate::render::table::{CellText, Column, Screen, render};

/// Chooses among clusters that have had the same name.
#[derive(Debug, Args)]
pub(super) struct SystemIdArg {
    /// The system identifier, if several clusters have had this name
    #[arg(long = "system-id", alias = "system", value_name = "ID")]
    system: Option<String>,
}

impl SystemIdArg {
    /// Opens the cluster's backups in the reachable repositories. Also returns the cluster's name.
    /// After an upgrade, they are those of the major version that has `backup`.
    pub(super) async fn open(
        &self,
        backup_context: &BackupContext,
        cluster: Option<&str>,
        backup: Option<&str>,
    ) -> Result<(String, OpenRepository), Failure> {
        let (cluster, system) =
            backup_context.select_cluster(cluster, self.system.as_deref()).await?;
        let repository = backup_context.open(&cluster, &system).await?;
        match backup {
            Some(backup) => Ok((cluster, backup_context.locate_backup(repository, backup).await?)),
            None => Ok((cluster, repository)),
        }
    }

    /// Opens the cluster's backups in all repositories, because a skipped one could hold a newer
    /// retention decision.
    async fn open_all(
        &self,
        backup_context: &BackupContext,
        cluster: Option<&str>,
        backup: Option<&str>,
    ) -> Result<OpenRepository, Failure> {
        let (_, repository) = self.open(backup_context, cluster, backup).await?;
        if repository.repositories.health().len() < backup_context.backup.repositories.len() {
            return Err(Failure::refused(
                "retention needs all repositories, but one is excluded or unreachable",
                "run the command again when all repositories are reachable",
            ));
        }
        Ok(repository)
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
    system: SystemIdArg,
}

/// Arguments of `hactl backup expire`.
#[derive(Debug, Args)]
pub(super) struct ExpireArgs {
    /// The backup, as `hactl backup list` names it. Without one, retention is applied once
    backup: Option<String>,
    /// Run the checks without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    system: SystemIdArg,
}

#[derive(Debug, Serialize)]
struct BackupStateChange<'a> {
    backup: &'a str,
    state: &'a str,
}

fn report(format: Format, backup: &str, state: &str, text: &str) -> Result<(), Failure> {
    output::value(format, &BackupStateChange { backup, state }, || {
        format!("backup {backup} {text}\n")
    })
}

pub(super) async fn keep(
    args: &KeepArgs,
    backup_context: &BackupContext,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let OpenRepository { repositories, cipher, .. } =
        args.system.open_all(backup_context, cluster, Some(&args.backup)).await?;
    if args.release {
        manual::release(&repositories, &cipher, &args.backup).await.map_err(failed)?;
        return report(format, &args.backup, "released", "is subject to retention again");
    }
    manual::keep(&repositories, &cipher, &args.backup).await.map_err(failed)?;
    report(format, &args.backup, "kept", "is kept until it is released")
}

pub(super) async fn expire(
    args: &ExpireArgs,
    backup_context: &BackupContext,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.require_promptable()?;
    }
    let repository = args.system.open_all(backup_context, cluster, args.backup.as_deref()).await?;
    let Some(backup) = &args.backup else {
        if args.dry_run {
            return show(&args.system, backup_context, cluster, format).await;
        }
        args.consent.ask(
            "Remove all backups and WAL that the retention options in this configuration file do \
             not keep?",
        )?;
        return apply(&repository, backup_context, format).await;
    };
    manual::may_expire(&repository, backup).await.map_err(failed)?;
    if args.dry_run {
        return report(format, backup, "unchanged", "would be removed");
    }
    args.consent.ask(&format!(
        "Remove backup {backup}? Points in time that no older backup covers can no longer be \
         restored."
    ))?;
    manual::expire(&repository, backup).await.map_err(failed)?;
    check_deleted(&repository)?;
    report(format, backup, "expired", "was expired; its disk space is freed within two days")
}

/// Fails if a repository still holds backup objects that the command tried to delete, so that the
/// output never claims that they are gone.
fn check_deleted(repository: &OpenRepository) -> Result<(), Failure> {
    let keeping = repository.repositories.undeletable();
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
struct ExpireOutput {
    removed_objects: usize,
    marked_objects: usize,
}

async fn apply(
    repository: &OpenRepository,
    backup_context: &BackupContext,
    format: Format,
) -> Result<(), Failure> {
    let rules = rules(repository, backup_context).await?;
    let done =
        retention::expire_backups(&repository.repositories, &repository.cipher, &rules, now())
            .await
            .map_err(failed)?;
    check_deleted(repository)?;
    repository.repositories.sweep().await;
    let (removed, marked) = (done.removed, done.marks.len().saturating_sub(done.removed));
    output::value(
        format,
        &ExpireOutput { removed_objects: removed, marked_objects: marked },
        || {
            format!(
                "objects removed: {removed}; to be removed a day after they expired: {marked}\n"
            )
        },
    )
}

/// Builds the backup retention rules from the configuration file.
async fn rules(
    repository: &OpenRepository,
    backup_context: &BackupContext,
) -> Result<RetentionRules, Failure> {
    let policy = node_config::backup_policy(&backup_context.backup);
    Ok(RetentionRules {
        window_ms: u64::try_from(policy.window.as_millis()).unwrap_or(u64::MAX),
        counts: policy.retention_counts,
        current: wal::timelines(&repository.repositories).await.map_err(failed)?.pop_last(),
        ..RetentionRules::default()
    })
}

#[derive(Debug, Serialize)]
struct RetentionRow {
    backup: String,
    ended_unix_ms: u64,
    /// The retention rules that keep this backup. Empty for a backup that will expire.
    kept_by: Vec<KeepReason>,
}

const COLUMNS: [Column; 3] =
    [Column::new("BACKUP"), Column::new("FINISHED"), Column::new("KEPT BY")];

/// Shows which backups the retention settings in the configuration file keep.
pub(super) async fn show(
    system: &SystemIdArg,
    backup_context: &BackupContext,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let repository = system.open_all(backup_context, cluster, None).await?;
    let rules = rules(&repository, backup_context).await?;
    let verdict =
        retention::evaluate(&repository.repositories, &repository.cipher, &rules, now()).await;
    let verdict = verdict.map_err(failed)?;
    let row = |backup: &retention::RetentionBackup| RetentionRow {
        backup: backup.id.clone(),
        ended_unix_ms: backup.ended.0,
        kept_by: verdict.retained.backups.get(&backup.id).into_iter().flatten().copied().collect(),
    };
    let rows: Vec<_> = verdict.backups.iter().map(row).collect();
    output::value(format, &rows, || {
        let cells = |row: &RetentionRow| -> Vec<CellText> {
            let reasons = row.kept_by.iter().map(|reason| reason.text().to_owned());
            let reasons = reasons.reduce(|a, b| format!("{a}, {b}"));
            let reasons = reasons.unwrap_or_else(|| "nothing: it will expire".to_owned());
            vec![row.backup.clone().into(), output::time(row.ended_unix_ms).into(), reasons.into()]
        };
        render(&COLUMNS, &rows.iter().map(cells).collect::<Vec<_>>(), Screen::stdout())
    })
}
