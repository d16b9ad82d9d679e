//! `hactl upgrade`: checks, runs, shows, reverts and finishes a major version upgrade.

mod text;

use std::time::Duration;

use clap::{ArgGroup, Args};
use quorate_client::Client;
use quorate_pb::v1;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use crate::confirm::Consent;
use crate::failure::Failure;
use crate::operate::operation_wait::{WaitArgs, await_operation, check_outcome, follow_operation};
use crate::operate::switchover::{print_dry_run, refuse_on_problems, requested_by};
use crate::render::output;
use crate::render::progress::Progress;
use crate::target::ClusterArg;
use crate::{CommandContext, parse_duration};

/// Maximum wait for the update of statistics and extensions, which continues without `hactl`.
const FINALIZE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments of `hactl upgrade`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("action").args(["to", "back", "finish"]))]
pub(crate) struct UpgradeArgs {
    #[command(flatten)]
    pub(crate) target: ClusterArg,
    /// The new major version of PostgreSQL, such as 18
    #[arg(long, value_name = "MAJOR")]
    to: Option<u32>,
    /// Rehearse the upgrade and list its obstacles, without changing anything
    #[arg(long, requires = "to", conflicts_with_all = ["back", "finish"])]
    check: bool,
    /// Keep this standby stopped on the old version, so that --back is possible
    #[arg(long, value_name = "MEMBER", requires = "to", conflicts_with_all = ["back", "finish"])]
    keep_back: Option<String>,
    /// Proceed even if logical replication slots lose changes that their consumers have not read
    #[arg(long, requires = "to", conflicts_with_all = ["back", "finish"])]
    accept_slot_loss: bool,
    /// Proceed even if unlogged tables are emptied, because they cannot be kept or the shutdown
    /// stalls
    #[arg(long, requires = "to", conflicts_with_all = ["back", "finish"])]
    accept_unlogged_loss: bool,
    /// Proceed even if the commit timestamps of existing transactions are lost
    #[arg(long, requires = "to", conflicts_with_all = ["back", "finish"])]
    accept_commit_timestamp_loss: bool,
    /// Proceed even if objects that were created or changed in the system schemas are lost
    #[arg(long, requires = "to", conflicts_with_all = ["back", "finish"])]
    accept_catalog_loss: bool,
    /// Proceed even if stored values, such as tsvector columns, can give wrong results until
    /// they are recomputed
    #[arg(long, requires = "to", conflicts_with_all = ["back", "finish"])]
    accept_stale_data: bool,
    /// Set a PostgreSQL parameter together with the upgrade. Can be repeated
    #[arg(long, value_name = "NAME=VALUE", requires = "to", conflicts_with_all = ["back", "finish"])]
    set: Vec<String>,
    /// Do not update this extension. Can be repeated
    #[arg(long, value_name = "NAME", requires = "to", conflicts_with_all = ["back", "finish"])]
    skip_extension: Vec<String>,
    /// Let queries use indexes that may miss rows until they are rebuilt
    #[arg(long, requires = "to", conflicts_with_all = ["back", "finish"])]
    use_stale_indexes: bool,
    /// Abort the upgrade once writes have been paused this long, such as 30s. Default: 60s, or
    /// three times the forecast if that is longer
    #[arg(long, value_parser = parse_duration, value_name = "TIME", requires = "to")]
    #[arg(conflicts_with_all = ["back", "finish"])]
    max_pause: Option<Duration>,
    /// Revert the last upgrade. All writes since the upgrade are discarded
    #[arg(long)]
    back: bool,
    /// With --back: show what would be discarded, without changing anything
    #[arg(long, requires = "back", conflicts_with_all = ["to", "finish"])]
    dry_run: bool,
    /// Delete the old data and upgrade a kept-back standby. --back is no longer possible
    #[arg(long)]
    finish: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Machine-readable result of `--to`: the fields of the operation, and what it produced.
#[derive(Debug, Serialize)]
struct UpgradeResult {
    #[serde(flatten)]
    operation: v1::Operation,
    check: Option<v1::UpgradeCheck>,
    upgrade: Option<v1::Upgrade>,
    paused_ms: Option<u64>,
}

impl UpgradeResult {
    /// Takes from `status` only what `operation` produced, because another may have run since.
    fn new(operation: v1::Operation, status: v1::GetUpgradeResponse) -> Self {
        let upgrade = status.upgrade.filter(|upgrade| upgrade.operation == operation.id);
        Self {
            check: status.check.filter(|check| check.operation == operation.id),
            paused_ms: status.paused_ms.filter(|_| upgrade.is_some()),
            upgrade,
            operation,
        }
    }

    /// Fails if the check found obstacles, or the operation did not succeed for another reason.
    fn check_outcome(&self, wait: &WaitArgs) -> Result<(), Failure> {
        match self.check.as_ref().filter(|check| !check.obstacles.is_empty()) {
            Some(check) => Err(Failure::refused(
                format!(
                    "the check found {}; nothing was changed",
                    output::counted(check.obstacles.len(), "obstacle")
                ),
                "fix each cause, then repeat the command; `hactl upgrade` shows the list again",
            )),
            None => check_outcome(&self.operation, wait),
        }
    }
}

pub(crate) async fn run(mut context: CommandContext, args: &UpgradeArgs) -> Result<(), Failure> {
    let is_change = args.to.is_some() || args.back || args.finish;
    if is_change && !args.check && !args.dry_run {
        args.consent.require_promptable()?;
    }
    let cluster = context.cluster().await?;
    match args.to {
        Some(to) => upgrade(context, cluster, to, args).await,
        None if args.back => revert(context, cluster, args).await,
        None if args.finish => finish(context, cluster, args.consent).await,
        None => {
            let status = context.client.upgrade_status(&cluster).await?;
            output::value(context.format, &status, || text::status(&cluster, &status))
        }
    }
}

async fn upgrade(
    mut context: CommandContext,
    cluster: String,
    to: u32,
    args: &UpgradeArgs,
) -> Result<(), Failure> {
    let request = v1::StartUpgradeRequest {
        cluster: cluster.clone(),
        to_major: to,
        check_only: args.check,
        settings: args.set.clone(),
        skip_extensions: args.skip_extension.clone(),
        use_stale_indexes: args.use_stale_indexes,
        accept_stale_data: args.accept_stale_data,
        keep_back: args.keep_back.clone().unwrap_or_default(),
        accept_slot_loss: args.accept_slot_loss,
        accept_unlogged_loss: args.accept_unlogged_loss,
        accept_commit_timestamp_loss: args.accept_commit_timestamp_loss,
        accept_catalog_loss: args.accept_catalog_loss,
        max_pause_ms: args.max_pause.map_or(0, quorate_api::convert::millis),
        requested_by: requested_by(),
        ..Default::default()
    };
    if !args.check && !args.consent.yes {
        let (request, wait) =
            (v1::StartUpgradeRequest { check_only: true, ..request.clone() }, WaitArgs::default());
        let checked = run_operation(&mut context, request, &wait).await?;
        if let Some(check) = &checked.check {
            output::note(&text::check(check))?;
        }
        checked.check_outcome(&wait)?;
        let question = format!("Upgrade cluster {cluster} to PostgreSQL {to}?");
        args.consent.ask_after_wait(question).await?;
    }
    let mut result = run_operation(&mut context, request, &args.wait).await?;
    let is_human_readable = context.format.is_human_readable();
    let is_upgraded = !args.check && result.operation.state() == v1::OperationState::Done;
    if is_human_readable {
        match &result.check {
            Some(check) if args.check || !check.obstacles.is_empty() => {
                output::value(context.format, check, || text::check(check))?;
            }
            _ if is_upgraded => {
                output::line(text::completion(&result.operation, result.paused_ms))?;
            }
            _ => {}
        }
    }
    if let Some(upgrade) = result.upgrade.as_mut().filter(|_| is_upgraded) {
        await_finalization(&mut context, &cluster, upgrade).await?;
        if is_human_readable {
            let status = context.client.status(&cluster).await;
            let has_backups = status.is_ok_and(|s| s.clusters.iter().any(|c| c.backups.is_some()));
            output::value(context.format, &*upgrade, || text::next_steps(upgrade, has_backups))?;
        }
    }
    if !is_human_readable {
        output::value(context.format, &result, String::new)?;
    }
    result.check_outcome(&args.wait)?;
    result.upgrade.as_ref().map_or(Ok(()), |upgrade| check_losses(upgrade, args))
}

/// Fails if a completed upgrade has lost something that the operator did not accept.
fn check_losses(upgrade: &v1::Upgrade, args: &UpgradeArgs) -> Result<(), Failure> {
    let is_accepted = (upgrade.lost_slots.is_empty() || args.accept_slot_loss)
        && (!upgrade.lost_unlogged_tables || args.accept_unlogged_loss);
    match text::losses(upgrade).filter(|_| !is_accepted) {
        Some(losses) => Err(Failure::refused(
            format!("the cluster runs PostgreSQL {}, but has lost {losses}", upgrade.to_major),
            "`hactl history` shows the cause, and `hactl doctor` what to do",
        )),
        None => Ok(()),
    }
}

/// Starts an upgrade or a check, and follows it to its result.
async fn run_operation(
    context: &mut CommandContext,
    request: v1::StartUpgradeRequest,
    wait: &WaitArgs,
) -> Result<UpgradeResult, Failure> {
    let (cluster, check_only) = (request.cluster.clone(), request.check_only);
    let started = context.client.start_upgrade(request).await?.operation;
    let id = started.as_ref().map_or(0, |operation| operation.id);
    // The result of a check alone is printed in full by the caller.
    let mut is_shown = check_only;
    let operation = {
        let passed = await_passed_check(context.client.clone(), &cluster, id);
        let mut follow = std::pin::pin!(follow_operation(context, started, wait));
        tokio::select! {
            operation = &mut follow => operation?,
            check = passed, if !is_shown => {
                is_shown = true;
                show_consequences(&check)?;
                follow.await?
            }
        }
    };
    if operation.state() == v1::OperationState::Running {
        if !is_shown {
            output::note("the check is still running; `hactl upgrade` will show its warnings")?;
        }
        return Ok(UpgradeResult::new(operation, v1::GetUpgradeResponse::default()));
    }
    let status = match context.client.upgrade_status(&cluster).await {
        Ok(status) => status,
        // The exit code of an upgrade must report its outcome, which is already known.
        Err(error) if !check_only => {
            output::note(&format!("could not read the details ({error}); run `hactl upgrade`"))?;
            v1::GetUpgradeResponse::default()
        }
        Err(error) => return Err(error.into()),
    };
    let result = UpgradeResult::new(operation, status);
    if let Some(check) = result.check.as_ref().filter(|c| !is_shown && c.obstacles.is_empty()) {
        show_consequences(check)?;
    }
    Ok(result)
}

/// Waits until the check of an operation has passed, when the upgrade can still be canceled.
async fn await_passed_check(mut client: Client, cluster: &str, operation: u64) -> v1::UpgradeCheck {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let check = client.upgrade_status(cluster).await.ok().and_then(|status| status.check);
        if let Some(check) = check.filter(|c| c.operation == operation && c.obstacles.is_empty()) {
            return check;
        }
    }
}

fn show_consequences(check: &v1::UpgradeCheck) -> Result<(), Failure> {
    for section in text::consequences(check) {
        output::note(&section)?;
    }
    Ok(())
}

/// Refreshes `upgrade` until statistics and extensions are updated, the timeout, or SIGINT.
async fn await_finalization(
    context: &mut CommandContext,
    cluster: &str,
    upgrade: &mut v1::Upgrade,
) -> Result<(), Failure> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let timeout = context.timeout.min(FINALIZE_TIMEOUT);
    let mut progress = Progress::new(context.format);
    let poll = async {
        while !upgrade.finalized && !upgrade.reverted {
            progress.show("updating statistics, extensions and indexes");
            tokio::time::sleep(POLL_INTERVAL).await;
            let latest = context.client.upgrade_status(cluster).await.ok().and_then(|s| s.upgrade);
            if let Some(latest) = latest.filter(|latest| latest.operation == upgrade.operation) {
                *upgrade = latest;
            }
        }
    };
    tokio::select! {
        _ = tokio::time::timeout(timeout, poll) => {}
        _ = interrupt.recv() => {}
    }
    Ok(())
}

async fn revert(
    mut context: CommandContext,
    cluster: String,
    args: &UpgradeArgs,
) -> Result<(), Failure> {
    let request = v1::RevertUpgradeRequest {
        cluster: cluster.clone(),
        dry_run: true,
        requested_by: requested_by(),
        ..Default::default()
    };
    let checked = context.client.revert_upgrade(request.clone()).await?;
    let upgrade = checked.upgrade.clone().unwrap_or_default();
    let (from, effects) = (upgrade.from_major, text::revert_effects(&upgrade, &checked.recloned));
    if args.dry_run {
        let would = format!("cluster {cluster} would return to PostgreSQL {from}. {effects}");
        return print_dry_run(context.format, &checked, &would, &checked.problems);
    }
    refuse_on_problems(&checked.problems)?;
    let question = format!("Revert cluster {cluster} to PostgreSQL {from}? {effects}");
    args.consent.ask_for_name(&question, &cluster)?;
    if args.consent.yes && context.format.is_human_readable() {
        output::note(&effects)?;
    }
    let request = v1::RevertUpgradeRequest {
        dry_run: false,
        accept_data_loss: true,
        expect_upgrade: upgrade.operation,
        ..request
    };
    let started = context.client.revert_upgrade(request).await?.operation;
    await_operation(context, started, &args.wait, |finished| {
        format!(
            "done: {} is primary on PostgreSQL {from}, with the data of {}",
            finished.primary,
            output::time(upgrade.committed_unix_ms)
        )
    })
    .await
}

async fn finish(
    mut context: CommandContext,
    cluster: String,
    consent: Consent,
) -> Result<(), Failure> {
    let last = context.client.upgrade_status(&cluster).await?.upgrade;
    // Without an open upgrade nothing is at stake, and the control plane gives the answer.
    if let Some(open) = last.as_ref().filter(|last| !last.finished && !last.reverted) {
        consent.ask(&text::finish_question(&cluster, open))?;
    }
    let last = last.unwrap_or_default();
    let request = v1::FinishUpgradeRequest {
        cluster,
        expect_upgrade: last.operation,
        requested_by: requested_by(),
        ..Default::default()
    };
    let response = context.client.finish_upgrade(request).await?;
    output::value(context.format, &response, || text::finished(&last))
}

#[cfg(test)]
mod tests;
