//! `hactl restore --in-place`: point-in-time recovery (PITR) of a whole cluster.

use clap::Args;
use quorate_backup::operations::in_place::InPlaceRestore;
use quorate_backup::restore::RecoveryTarget;
use quorate_host::clock::{BootClock, Clock as _};
use quorate_pb::v1;
use serde::Serialize;

use crate::CommandContext;
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::operate::operation_wait::{WaitArgs, await_operation};
use crate::operate::switchover::{print_dry_run, refuse_on_problems, requested_by};
use crate::recovery::restore::RestoreArgs;
use crate::render::output;

/// No backup has the rows of unlogged tables, and a publisher does not send discarded rows again.
const SIDE_EFFECTS: &str = "Unlogged tables are emptied, subscriptions are disabled, and logical replication slots are lost";

/// Arguments of `hactl restore --in-place`.
#[derive(Debug, Args)]
pub(crate) struct InPlaceArgs {
    /// Restore the whole cluster in place: everything after the target is discarded. Run it on the
    /// node of a member
    #[arg(long, requires = "aim")]
    pub(crate) in_place: bool,
    /// The member of this node that gets the data and becomes the primary, if there are several
    #[arg(long, value_name = "MEMBER", requires = "in_place")]
    member: Option<String>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Output of a dry run of `hactl restore --in-place`.
#[derive(Debug, Serialize)]
struct InPlacePlan {
    cluster: String,
    member: String,
    backup: String,
    /// Start of the restorable time range.
    from_unix_ms: u64,
    to_unix_ms: u64,
    /// Estimated time until the cluster switches to the restored data.
    about_ms: u64,
    /// Whether the restore empties unlogged tables. Always true: see [`SIDE_EFFECTS`].
    empties_unlogged_tables: bool,
    /// The major version that the cluster returns to, if the target is before its last upgrade.
    #[serde(skip_serializing_if = "Option::is_none")]
    reverts_to_major: Option<u32>,
    /// Failed preconditions for which the in-place restore would be refused.
    problems: Vec<v1::Check>,
}

pub(crate) async fn run(mut context: CommandContext, args: &RestoreArgs) -> Result<(), Failure> {
    let InPlaceArgs { member, consent, wait, .. } = &args.in_place;
    if !args.dry_run {
        consent.require_promptable()?;
    }
    let backup_context = args.file.read_selected()?;
    let options = args.options()?;
    let local =
        backup_context.select_local_member(context.cluster.as_deref(), member.as_deref())?;
    let (cluster, member) = (local.cluster.to_string(), local.name.to_string());
    let request = v1::RestoreRequest {
        cluster: cluster.clone(),
        member: member.clone(),
        dry_run: true,
        requested_by: requested_by(),
        ..Default::default()
    };
    let problems = context.client.restore(request.clone()).await?.problems;
    if !args.dry_run {
        refuse_on_problems(&problems)?;
    }

    let status = context.client.status(&cluster).await?.clusters.pop().unwrap_or_default();
    let restore =
        InPlaceRestore::prepare(&backup_context, &options, local, &status, args.system.as_deref())
            .await?;
    let selection = restore.selection();
    let plan = InPlacePlan {
        cluster: cluster.clone(),
        member: member.clone(),
        backup: selection.plan.backup.id.clone(),
        from_unix_ms: selection.plan.window.times.0.0,
        to_unix_ms: selection.plan.window.times.1.0,
        about_ms: restore.estimated_ms(),
        empties_unlogged_tables: true,
        reverts_to_major: restore.reverts().map(|upgrade| upgrade.from),
        problems,
    };
    let reversal = restore.reverts().map_or_else(String::new, |upgrade| {
        format!(
            " This reverts the {upgrade}: every member needs PostgreSQL {}, the other members are \
             re-cloned, and synchronous commits wait for that.",
            upgrade.from
        )
    });
    let estimate = output::age(plan.about_ms.max(1000));
    if args.dry_run {
        let data_loss = data_loss_text(&options.target, "is discarded");
        let would = format!(
            "{member} would be restored from backup {} in about {estimate} and become the \
             primary. {data_loss}. {SIDE_EFFECTS}.{reversal} Recovery window: {}",
            plan.backup,
            selection.catalog.ranges_text(),
        );
        return print_dry_run(context.format, &plan, &would, &plan.problems);
    }
    let question = format!(
        "Restore cluster {cluster} in place? {}. {SIDE_EFFECTS}. The cluster keeps running \
         while {member} prepares the data, for about {estimate}. Then {member} becomes the \
         primary, and the other members become its standbys. The old data directories are kept.{reversal}",
        data_loss_text(&options.target, "IS DISCARDED")
    );
    consent.ask_for_name(&question, &cluster)?;

    restore.stage(&context.format).await?;
    // That can take hours, and the operator has agreed to replace only the data of that time.
    let now = context.client.status(&cluster).await?.clusters.pop().unwrap_or_default();
    if (&now.system_id, now.restored_after_timeline)
        != (&status.system_id, status.restored_after_timeline)
    {
        let message =
            format!("cluster {cluster} was upgraded or restored meanwhile, and is not changed");
        return Err(Failure::refused(message, "check `hactl history`, and run the command again"));
    }

    let request = v1::RestoreRequest { dry_run: false, expect_epoch: now.epoch, ..request };
    let started = context.client.restore(request).await?.operation;
    await_operation(context, started, wait, |finished| {
        let took = finished.ended_unix_ms.saturating_sub(finished.started_unix_ms);
        format!(
            "done: {} is primary with the restored data, after {}; `hactl old-data` lists the \
             old data directories",
            finished.primary,
            output::age(took)
        )
    })
    .await
}

/// Describes the data that a restore to `target` discards, with `verb` as the sentence's verb.
fn data_loss_text(target: &RecoveryTarget, verb: &str) -> String {
    match target {
        RecoveryTarget::Time(at) => {
            let ago = BootClock.wall().0.saturating_sub(at.millis().0);
            format!(
                "Everything written since {} {verb} ({})",
                output::time(at.millis().0),
                output::age(ago)
            )
        }
        _ => format!("Everything written after the recovery target {verb}"),
    }
}
