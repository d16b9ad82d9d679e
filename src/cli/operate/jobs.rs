//! `hactl restart`, `reload`, `reinit`, `pause` and `resume`.

use std::time::Duration;

use clap::Args;
use quorate_pb::v1;

use crate::confirm::Consent;
use crate::failure::Failure;
use crate::operate::operation::format_operation;
use crate::operate::operation_wait::{WaitArgs, await_operation};
use crate::operate::switchover::{
    print_dry_run, refuse_on_problems, requested_by, unlogged_warning,
};
use crate::render::output;
use crate::{CommandContext, datetime};

/// Arguments of `hactl restart`.
#[derive(Debug, Args)]
pub(crate) struct RestartArgs {
    /// The member
    #[arg(value_name = "MEMBER", required_unless_present = "rolling")]
    member: Option<String>,
    /// Restart all members one at a time: the standbys first, the primary last, after a switchover
    #[arg(long, conflicts_with = "member")]
    rolling: bool,
    /// With --rolling: only members with pending settings or replaced binaries
    #[arg(long, requires = "rolling")]
    pending: bool,
    /// Restart MEMBER even if it is the primary: writes stop until it is back
    #[arg(long, conflicts_with = "rolling")]
    in_place: bool,
    /// When to start, such as 2026-11-23T02:00:00Z or +2h. The restart begins within five minutes
    /// of that time, or not at all
    #[arg(long, value_parser = datetime::parse_schedule_time, value_name = "TIME")]
    at: Option<u64>,
    /// Abort after this long, such as 90s, 10m or 2h
    #[arg(long, value_parser = datetime::parse_long_duration, value_name = "TIME", conflicts_with = "at")]
    deadline: Option<Duration>,
    /// Only check, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Arguments of `hactl reload`.
#[derive(Debug, Args)]
pub(crate) struct ReloadArgs {
    /// The member. Default: all
    #[arg(value_name = "MEMBER")]
    member: Option<String>,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Arguments of `hactl reinit`.
#[derive(Debug, Args)]
pub(crate) struct ReinitArgs {
    /// The standby
    #[arg(value_name = "MEMBER")]
    member: String,
    /// Abort after this long, such as 90s, 10m or 2h
    #[arg(long, value_parser = datetime::parse_long_duration, value_name = "TIME")]
    deadline: Option<Duration>,
    /// Only check, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Arguments of `hactl pause`.
#[derive(Debug, Args)]
pub(crate) struct PauseArgs {
    /// End the pause after this long, such as 90s, 10m or 2h
    #[arg(long = "for", value_parser = datetime::parse_long_duration, value_name = "TIME", conflicts_with = "until")]
    length: Option<Duration>,
    /// End the pause at this time, such as 2026-11-23T02:00:00Z
    #[arg(long, value_parser = datetime::parse_schedule_time, value_name = "TIME")]
    until: Option<u64>,
    #[command(flatten)]
    consent: Consent,
}

fn millis(length: Option<Duration>) -> u64 {
    length.map_or(0, |l| u64::try_from(l.as_millis()).unwrap_or(u64::MAX))
}

pub(crate) async fn restart(
    mut context: CommandContext,
    args: &RestartArgs,
) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.require_promptable()?;
    }
    let cluster = context.cluster().await?;
    let request = v1::RestartRequest {
        cluster: cluster.clone(),
        member: args.member.clone().unwrap_or_default(),
        pending_only: args.pending,
        in_place: args.in_place,
        at_unix_ms: args.at.unwrap_or_default(),
        deadline_ms: millis(args.deadline),
        dry_run: true,
        requested_by: requested_by(),
        ..Default::default()
    };
    if args.dry_run || !args.consent.yes {
        let checked = context.client.restart(request.clone()).await?;
        let would = match (&args.member, checked.members.as_slice()) {
            (Some(member), _) => format!("{member} would be restarted"),
            (None, []) => "the members would be restarted".to_owned(),
            (None, members) => format!("these would be restarted: {}", members.join(", ")),
        };
        let unlogged = unlogged_warning(&checked.unlogged_tables);
        if args.dry_run {
            return print_dry_run(
                context.format,
                &checked,
                &format!("{would}{unlogged}"),
                &checked.problems,
            );
        }
        refuse_on_problems(&checked.problems)?;
        args.consent
            .ask(&format!("{}{unlogged}", restart_question(args, &cluster, &checked.members)))?;
    }
    let request = v1::RestartRequest { dry_run: false, ..request };
    let started = context.client.restart(request).await?.operation;
    let what = if args.rolling { "all are restarted" } else { "it is restarted" };
    await_operation(context, started, &args.wait, |finished| completion_text(what, finished)).await
}

fn restart_question(args: &RestartArgs, cluster: &str, members: &[String]) -> String {
    let when = match args.at {
        Some(at) => format!(" at {}", output::time(at)),
        None => String::new(),
    };
    match &args.member {
        None if args.at.is_some() => format!(
            "Restart the members of cluster {cluster} one after the other{when}? A switchover \
             follows: open transactions on the primary are lost, and writes stop for a moment."
        ),
        None => format!(
            "Restart {} of cluster {cluster} one after the other? Where the primary is among them \
             a switchover follows: open transactions are lost, and writes stop for a moment.",
            members.join(", ")
        ),
        Some(member) if args.in_place => format!(
            "Restart {member} of cluster {cluster}{when}? Its sessions end, and where it is the \
             primary writes stop until it is back."
        ),
        Some(member) => {
            format!("Restart standby {member} of cluster {cluster}{when}? Its sessions end.")
        }
    }
}

/// Formats the message for a completed operation: its duration, and the primary if it changed.
fn completion_text(what: &str, finished: &v1::Operation) -> String {
    let took = finished.ended_unix_ms.saturating_sub(finished.started_unix_ms);
    match finished.primary.as_str() {
        "" => format!("done: {what}, after {}", output::age(took)),
        primary => format!("done: {what}, {primary} is primary, after {}", output::age(took)),
    }
}

pub(crate) async fn reload(mut context: CommandContext, args: &ReloadArgs) -> Result<(), Failure> {
    let cluster = context.cluster().await?;
    let request = v1::ReloadRequest {
        cluster,
        member: args.member.clone().unwrap_or_default(),
        requested_by: requested_by(),
        ..Default::default()
    };
    let started = context.client.reload(request).await?.operations;
    let mut failed = Vec::new();
    let mut running = None;
    let mut finished = Vec::new();
    for operation in started {
        let operation = match args.wait.no_wait {
            true => operation,
            false => context.client.follow(operation).await?,
        };
        match operation.state() {
            v1::OperationState::Failed | v1::OperationState::Cancelled => {
                failed.push(format!("{}: {}", operation.member, operation.failure));
            }
            v1::OperationState::Running => running = Some(operation.id),
            _ => {}
        }
        finished.push(operation);
    }
    let response = v1::ListOperationsResponse { operations: finished };
    output::value(context.format, &response, || {
        response.operations.iter().map(format_operation).collect::<Vec<_>>().join("\n")
    })?;
    match (failed.is_empty(), running) {
        (false, _) => Err(Failure::refused(
            failed.join("; "),
            "PostgreSQL goes on with what it had: correct the files, and reload again",
        )),
        (true, Some(id)) if !args.wait.no_wait => Err(Failure::StillRunning(id)),
        _ => Ok(()),
    }
}

pub(crate) async fn reinit(mut context: CommandContext, args: &ReinitArgs) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.require_promptable()?;
    }
    let cluster = context.cluster().await?;
    let member = &args.member;
    let request = v1::ReinitialiseRequest {
        cluster: cluster.clone(),
        member: member.clone(),
        deadline_ms: millis(args.deadline),
        dry_run: true,
        requested_by: requested_by(),
        ..Default::default()
    };
    if args.dry_run || !args.consent.yes {
        let checked = context.client.reinitialise(request.clone()).await?;
        if args.dry_run {
            let would = format!("{member} would be copied again");
            return print_dry_run(context.format, &checked, &would, &checked.problems);
        }
        refuse_on_problems(&checked.problems)?;
        args.consent.ask(&format!(
            "Copy {member} of cluster {cluster} again? Its old data is kept aside. Until the copy is \
             complete it serves no reads, and commits do not count on it."
        ))?;
    }
    let request = v1::ReinitialiseRequest { dry_run: false, ..request };
    let started = context.client.reinitialise(request).await?.operation;
    await_operation(context, started, &args.wait, |finished| {
        completion_text("it is copied", finished)
    })
    .await
}

pub(crate) async fn pause(mut context: CommandContext, args: &PauseArgs) -> Result<(), Failure> {
    args.consent.require_promptable()?;
    let cluster = context.cluster().await?;
    let until = match args.length {
        Some(length) => {
            let (status, _) = context.status(&cluster).await?;
            status.at_unix_ms.saturating_add(millis(Some(length)))
        }
        None => args.until.unwrap_or_default(),
    };
    let end = match until {
        0 => "until `hactl resume`".to_owned(),
        at => format!("until {}", output::time(at)),
    };
    let (status, _) = context.status(&cluster).await?;
    let has_no_primary = status.clusters.iter().any(|c| c.primary.is_empty());
    let now = if has_no_primary { "THERE IS NO PRIMARY NOW, and it stays so. " } else { "" };
    args.consent.ask(&format!(
        "Pause cluster {cluster} {end}? {now}No failover happens meanwhile: a primary that ends, or \
         that loses the control plane, stays down."
    ))?;
    let request = v1::PauseRequest {
        cluster: cluster.clone(),
        until_unix_ms: until,
        requested_by: requested_by(),
        ..Default::default()
    };
    let response = context.client.pause(request).await?;
    output::value(context.format, &response, || format!("cluster {cluster} is paused {end}"))
}

pub(crate) async fn resume(mut context: CommandContext) -> Result<(), Failure> {
    let cluster = context.cluster().await?;
    let request = v1::ResumeRequest {
        cluster: cluster.clone(),
        requested_by: requested_by(),
        ..Default::default()
    };
    let response = context.client.resume(request).await?;
    let human_readable = context.format.is_human_readable();
    output::value(context.format, &response, || format!("cluster {cluster} is resumed"))?;
    if human_readable {
        output::note("see `hactl explain` for what it does now")?;
    }
    Ok(())
}
