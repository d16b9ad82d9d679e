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
use crate::target::{self, ClusterArg};
use crate::{CommandContext, datetime};

/// Arguments of `hactl restart`.
#[derive(Debug, Args)]
#[command(
    override_usage = "hactl restart [OPTIONS] [CLUSTER] <MEMBER>\n       hactl restart [OPTIONS] [CLUSTER] --rolling"
)]
pub(crate) struct RestartArgs {
    /// The member, optionally preceded by the cluster name. With --rolling, only the cluster name
    #[arg(num_args = 1..=2, value_name = "MEMBER", required_unless_present = "rolling")]
    names: Vec<String>,
    /// Restart all members one at a time: the standbys first, the primary last, after a switchover
    #[arg(long)]
    rolling: bool,
    /// With --rolling: only members with pending settings or replaced binaries
    #[arg(long, requires = "rolling")]
    pending: bool,
    /// Restart MEMBER even if it is the primary: writes stop until it is back
    #[arg(long, conflicts_with = "rolling")]
    in_place: bool,
    /// Start time, such as 2026-11-23T02:00:00Z, +2h or now. The restart starts within five minutes
    /// of that time or not at all
    #[arg(long, visible_alias = "scheduled", value_parser = datetime::parse_start_time, value_name = "TIME")]
    at: Option<u64>,
    /// Abort after this long, such as 90s, 10m or 2h
    #[arg(long, value_parser = datetime::parse_long_duration, value_name = "TIME", conflicts_with = "at")]
    deadline: Option<Duration>,
    /// Run the checks without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Arguments of `hactl reload`.
#[derive(Debug, Args)]
#[command(override_usage = "hactl reload [OPTIONS] [CLUSTER] [MEMBER]")]
pub(crate) struct ReloadArgs {
    /// The member, the cluster name, or both. Default: all members
    #[arg(num_args = 1..=2, value_name = "MEMBER")]
    names: Vec<String>,
    /// Accepted for scripts written for patronictl; a reload never asks for confirmation
    #[arg(long = "force", hide = true)]
    _force: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Arguments of `hactl reinit`.
#[derive(Debug, Args)]
#[command(override_usage = "hactl reinit [OPTIONS] [CLUSTER] <MEMBER>")]
pub(crate) struct ReinitArgs {
    /// The standby, optionally preceded by the cluster name
    #[arg(num_args = 1..=2, value_name = "MEMBER", required = true)]
    names: Vec<String>,
    /// Abort after this long, such as 90s, 10m or 2h
    #[arg(long, value_parser = datetime::parse_long_duration, value_name = "TIME")]
    deadline: Option<Duration>,
    /// Run the checks without changing anything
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
    #[command(flatten)]
    pub(crate) target: ClusterArg,
    /// Resume automatically after this long, such as 90s, 10m or 2h
    #[arg(long = "for", value_parser = datetime::parse_long_duration, value_name = "TIME", conflicts_with = "until")]
    length: Option<Duration>,
    /// Resume automatically at this time, such as 2026-11-23T02:00:00Z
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
    let (cluster, member) = target::cluster_or_member(&mut context, &args.names).await?;
    match (&member, args.rolling) {
        (Some(member), true) => {
            let message = format!(
                "--rolling restarts all members, but {member} names one member or an unknown cluster"
            );
            return Err(Failure::Usage(message));
        }
        (None, false) => {
            let hint = format!(
                "name a member, or restart all of them with `hactl restart {cluster} --rolling`"
            );
            return Err(Failure::refused(format!("{cluster} is a cluster, not a member"), hint));
        }
        _ => {}
    }
    let request = v1::RestartRequest {
        cluster: cluster.clone(),
        member: member.clone().unwrap_or_default(),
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
        let would = match (&member, checked.members.as_slice()) {
            (Some(member), _) => format!("{member} would be restarted"),
            (None, []) => "the members would be restarted".to_owned(),
            (None, members) => format!("these members would be restarted: {}", members.join(", ")),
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
        let question = restart_question(args, &cluster, member.as_deref(), &checked.members);
        args.consent.ask(&format!("{question}{unlogged}"))?;
    }
    let request = v1::RestartRequest { dry_run: false, ..request };
    let started = context.client.restart(request).await?.operation;
    let what = if args.rolling { "rolling restart completed" } else { "restart completed" };
    await_operation(context, started, &args.wait, |finished| completion_text(what, finished)).await
}

fn restart_question(
    args: &RestartArgs,
    cluster: &str,
    member: Option<&str>,
    members: &[String],
) -> String {
    let at = args.at.filter(|at| *at > 0);
    let when = match at {
        Some(at) => format!(" at {}", output::time(at)),
        None => String::new(),
    };
    match member {
        None if at.is_some() => format!(
            "Start a rolling restart of cluster {cluster}{when}? It includes a switchover: open \
             transactions on the primary are aborted, and writes pause briefly."
        ),
        None => format!(
            "Restart {} of cluster {cluster} one at a time? If the primary is among them, this \
             includes a switchover: open transactions are aborted, and writes pause briefly.",
            members.join(", ")
        ),
        Some(member) if args.in_place => format!(
            "Restart {member} of cluster {cluster}{when}? Its sessions are terminated. If it is \
             the primary, writes stop until it is back."
        ),
        Some(member) => {
            format!(
                "Restart standby {member} of cluster {cluster}{when}? Its sessions are \
                 terminated."
            )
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
    let (cluster, member) = target::cluster_or_member(&mut context, &args.names).await?;
    let request = v1::ReloadRequest {
        cluster,
        member: member.unwrap_or_default(),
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
            "PostgreSQL keeps its previous settings: correct the configuration files, then run \
             `hactl reload` again",
        )),
        (true, Some(id)) if !args.wait.no_wait => Err(Failure::StillRunning(id)),
        _ => Ok(()),
    }
}

pub(crate) async fn reinit(mut context: CommandContext, args: &ReinitArgs) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.require_promptable()?;
    }
    let (cluster, member) = target::cluster_and_member(&mut context, &args.names).await?;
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
            let would = format!("{member} would be re-cloned");
            return print_dry_run(context.format, &checked, &would, &checked.problems);
        }
        refuse_on_problems(&checked.problems)?;
        args.consent.ask(&format!(
            "Re-clone {member} of cluster {cluster}? Its old data directory is kept. Until the \
             clone is complete, it serves no reads and does not acknowledge commits."
        ))?;
    }
    let request = v1::ReinitialiseRequest { dry_run: false, ..request };
    let started = context.client.reinitialise(request).await?.operation;
    await_operation(context, started, &args.wait, |finished| {
        completion_text("re-clone completed", finished)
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
    let now =
        if has_no_primary { "THE CLUSTER HAS NO PRIMARY, and none will be promoted. " } else { "" };
    args.consent.ask(&format!(
        "Pause cluster {cluster} {end}? {now}Automatic failover is disabled during the pause: a \
         primary that crashes or loses contact with the control plane stays down."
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
        output::note(
            "automatic failover is enabled again; `hactl explain` shows any pending actions",
        )?;
    }
    Ok(())
}
