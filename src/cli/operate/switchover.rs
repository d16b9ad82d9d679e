//! `hactl switchover` and `hactl failover`.

use std::time::Duration;

use clap::Args;
use quorate_pb::v1;
use tokio::time::{Instant, sleep};

use crate::confirm::Consent;
use crate::failure::{Failure, REFUSED};
use crate::inspect::clients::switchover_impact;
use crate::operate::operation_wait::{WaitArgs, await_operation};
use crate::render::output::{self, Format};
use crate::render::progress::Progress;
use crate::target::ClusterArg;
use crate::{CommandContext, datetime};

/// Maximum wait for the switchover target to have the replication slots that clients use.
/// PostgreSQL synchronizes a logical slot within half a minute.
const SLOT_SYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum wait for the standbys to replay their WAL. The primary serves clients meanwhile.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `hactl switchover`.
#[derive(Debug, Args)]
pub(crate) struct SwitchoverArgs {
    #[command(flatten)]
    pub(crate) target: ClusterArg,
    /// Refuse unless this member is the current primary
    #[arg(long, visible_alias = "leader", alias = "master", value_name = "MEMBER")]
    primary: Option<String>,
    /// The member to promote. Default: the best standby
    #[arg(long, visible_alias = "candidate", value_name = "MEMBER")]
    to: Option<String>,
    /// Start time, such as 2026-11-23T02:00:00Z, +2h or now. The switchover starts within five
    /// minutes of that time or not at all
    #[arg(long, visible_alias = "scheduled", value_parser = datetime::parse_start_time, value_name = "TIME")]
    at: Option<u64>,
    /// Proceed even if the new primary lacks replication slots that clients use. Those clients must
    /// start over
    #[arg(long, conflicts_with = "at")]
    accept_slot_loss: bool,
    /// Run the checks without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Arguments of `hactl failover`.
#[derive(Debug, Args)]
pub(crate) struct FailoverArgs {
    #[command(flatten)]
    pub(crate) target: ClusterArg,
    /// Refuse unless this member is the current or most recent primary
    #[arg(long, visible_alias = "leader", alias = "master", value_name = "MEMBER")]
    primary: Option<String>,
    /// The member to promote. Default: the best member
    #[arg(long, visible_alias = "candidate", value_name = "MEMBER")]
    to: Option<String>,
    /// Promote even if acknowledged commits may be lost. No other check is skipped
    #[arg(long)]
    accept_data_loss: bool,
    /// State that the old primary is powered off or fenced, so that failsafe mode cannot keep it
    /// running. A wrong statement causes split brain
    #[arg(long)]
    primary_is_down: bool,
    /// Run the checks without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    wait: WaitArgs,
}

pub(crate) async fn switchover(
    mut context: CommandContext,
    args: &SwitchoverArgs,
) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.require_promptable()?;
    }
    let cluster = context.cluster().await?;
    let expect_epoch = current_epoch(&mut context, &cluster, args.primary.as_deref()).await?;
    let request = v1::SwitchoverRequest {
        cluster: cluster.clone(),
        // A primary that is promoted while this command waits must not be demoted by it.
        expect_epoch,
        target: args.to.clone().unwrap_or_default(),
        requested_by: requested_by(),
        dry_run: true,
        at_unix_ms: args.at.unwrap_or_default(),
        accept_slot_loss: args.accept_slot_loss,
        ..Default::default()
    };
    if args.dry_run {
        let checked = context.client.switchover(request).await?;
        let mut preview =
            format!("{}{}", promotion_preview(&checked.target), missing_slots_clause(&checked));
        for line in checked.clients.iter().flat_map(switchover_impact) {
            preview.push_str(&format!("\n{line}"));
        }
        preview.push_str(&unlogged_warning(&checked.unlogged_tables));
        let verdict = print_dry_run(context.format, &checked, &preview, &checked.problems);
        if let Some(forecast) = &checked.failover_forecast
            && context.format.is_human_readable()
        {
            output::line(&forecast.summary)?;
        }
        return verdict;
    }
    let checked = await_target(&mut context, &request).await?;
    if !args.consent.yes {
        refuse_on_problems(&checked.problems)?;
        let target_name = match checked.target.as_str() {
            "" => "the best standby",
            target => target,
        };
        let when = args
            .at
            .filter(|at| *at > 0)
            .map(|at| format!(" at {}", output::time(at)))
            .unwrap_or_default();
        let missing_slots = missing_slots_clause(&checked);
        let disturbed: Vec<String> = checked.clients.iter().flat_map(switchover_impact).collect();
        if !disturbed.is_empty() {
            output::note(&disturbed.join("\n"))?;
        }
        let question = format!(
            "Make {target_name} the primary of cluster {cluster}{when}{missing_slots}? Open \
             transactions are aborted, and writes pause briefly."
        );
        args.consent.ask(&format!("{question}{}", unlogged_warning(&checked.unlogged_tables)))?;
    }
    let request = v1::SwitchoverRequest { dry_run: false, ..request };
    let operation = context.client.switchover(request).await?.operation;
    await_operation(context, operation, &args.wait, promotion_result).await
}

/// Returns the cluster's epoch (timeline ID), and checks that the member given as `--primary`, if
/// any, is the primary.
async fn current_epoch(
    context: &mut CommandContext,
    cluster: &str,
    expected: Option<&str>,
) -> Result<u64, Failure> {
    let status = context.client.status(cluster).await?.clusters.pop().unwrap_or_default();
    let Some(expected) = expected else { return Ok(status.epoch) };
    // The tenure also names a primary that has failed.
    let message = match &status.tenure {
        Some(tenure) if tenure.member == expected => return Ok(status.epoch),
        Some(tenure) => {
            format!("the primary of cluster {cluster} is {}, not {expected}", tenure.member)
        }
        None => format!("cluster {cluster} has no primary"),
    };
    Err(Failure::refused(message, format!("check `hactl status {cluster}`")))
}

/// Repeats the dry run while the target only lacks replication slots or lags in replay.
async fn await_target(
    context: &mut CommandContext,
    request: &v1::SwitchoverRequest,
) -> Result<v1::SwitchoverResponse, Failure> {
    let (started, mut progress) = (Instant::now(), Progress::new(context.format));
    let mut timeout = Duration::ZERO;
    loop {
        let checked = context.client.switchover(request.clone()).await?;
        let Some(first) = checked.problems.first() else { return Ok(checked) };
        let is_only = |rule: &str| checked.problems.iter().all(|problem| problem.rule == rule);
        if is_only("switchover.target-slots") {
            timeout = timeout.max(SLOT_SYNC_TIMEOUT);
        } else if is_only("operation.replay-lag") {
            timeout = REPLAY_TIMEOUT;
        } else if !checked.problems.iter().all(may_be_restarting) {
            return Ok(checked);
        }
        if started.elapsed() >= timeout {
            return Ok(checked);
        }
        progress.show(&format!("waiting up to {} s: {}", timeout.as_secs(), first.message));
        sleep(POLL_INTERVAL).await;
    }
}

/// The target restarts to load copies of logical slots.
fn may_be_restarting(problem: &v1::Check) -> bool {
    problem.rule.starts_with("switchover.") || problem.rule == "operation.one-a-member"
}

/// Returns a warning line that names the unlogged tables, to append to a message; empty if there
/// are none.
pub(crate) fn unlogged_warning(tables: &[String]) -> String {
    match tables {
        [] => String::new(),
        _ => format!("\nThese unlogged tables will lose all their rows: {}.", tables.join(", ")),
    }
}

/// Returns a sentence suffix that lists the replication slots missing on the switchover target;
/// empty if there are none.
fn missing_slots_clause(checked: &v1::SwitchoverResponse) -> String {
    match checked.lacked_slots.as_slice() {
        [] => String::new(),
        slots => format!(
            ", losing these replication slots, whose consumers must start over: {}",
            slots.join(", ")
        ),
    }
}

pub(crate) async fn failover(
    mut context: CommandContext,
    args: &FailoverArgs,
) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.require_promptable()?;
    }
    let cluster = context.cluster().await?;
    let expect_epoch = current_epoch(&mut context, &cluster, args.primary.as_deref()).await?;
    let request = v1::FailoverRequest {
        cluster: cluster.clone(),
        expect_epoch,
        target: args.to.clone().unwrap_or_default(),
        accept_data_loss: args.accept_data_loss,
        primary_is_down: args.primary_is_down,
        requested_by: requested_by(),
        dry_run: true,
        ..Default::default()
    };
    if args.dry_run || !args.consent.yes {
        let checked = context.client.failover(request.clone()).await?;
        if args.dry_run {
            return print_dry_run(
                context.format,
                &checked,
                &promotion_preview(&checked.target),
                &checked.problems,
            );
        }
        refuse_on_problems(&checked.problems)?;
        let target_name =
            if checked.target.is_empty() { "the best member" } else { &checked.target };
        let question = format!(
            "Fail over cluster {cluster}: fence the current primary and promote {target_name}?"
        );
        let loss = args.accept_data_loss.then_some(" ACKNOWLEDGED COMMITS MAY BE LOST.");
        let down = args.primary_is_down.then_some(" THE OLD PRIMARY MUST BE DOWN.");
        let risks: String = loss.into_iter().chain(down).collect();
        if risks.is_empty() {
            args.consent.ask(&question)?;
        } else {
            args.consent.ask_for_name(&format!("{question}{risks}"), &cluster)?;
        }
        // Nodes of earlier releases ignore `expect_epoch`.
        if current_epoch(&mut context, &cluster, args.primary.as_deref()).await? != expect_epoch {
            let message =
                format!("cluster {cluster} has left epoch {expect_epoch} in the meantime");
            let hint =
                format!("check `hactl status {cluster}`; if promotions keep failing, add --yes");
            return Err(Failure::refused(message, hint));
        }
    }
    let request = v1::FailoverRequest { dry_run: false, ..request };
    let operation = context.client.failover(request).await?.operation;
    await_operation(context, operation, &args.wait, promotion_result).await
}

/// Formats the result of a completed switchover or failover.
fn promotion_result(operation: &v1::Operation) -> String {
    let took = operation.ended_unix_ms.saturating_sub(operation.started_unix_ms);
    format!("done: {} is primary, after {took} ms", operation.primary)
}

fn promotion_preview(target: &str) -> String {
    match target {
        "" => "the best member would be promoted".to_owned(),
        target => format!("{target} would be promoted"),
    }
}

/// Prints the result of a dry run, with `would` describing the effect. Fails if a check failed.
pub(crate) fn print_dry_run<T: serde::Serialize>(
    format: Format,
    response: &T,
    would: &str,
    problems: &[v1::Check],
) -> Result<(), Failure> {
    output::value(format, response, || {
        let mut lines = match problems {
            [] => format!("all checks passed; {would}"),
            _ => "the command would be refused:".to_owned(),
        };
        for p in problems {
            lines.push_str(&format!("\n  {} (rule {})", p.message, p.rule));
        }
        lines
    })?;
    if problems.is_empty() { Ok(()) } else { Err(Failure::AlreadyReported(REFUSED)) }
}

/// Prints the result of a dry run of an operation that has no target member to promote. Fails if a
/// precondition check failed.
pub(crate) fn print_checks<T: serde::Serialize>(
    format: Format,
    response: &T,
    problems: &[v1::Check],
) -> Result<(), Failure> {
    output::value(format, response, || {
        let each = problems.iter().map(|p| format!("\n  {} (rule {})", p.message, p.rule));
        match problems {
            [] => "all checks passed".to_owned(),
            _ => format!("the command would be refused:{}", each.collect::<String>()),
        }
    })?;
    if problems.is_empty() { Ok(()) } else { Err(Failure::AlreadyReported(REFUSED)) }
}

pub(crate) fn refuse_on_problems(problems: &[v1::Check]) -> Result<(), Failure> {
    if problems.is_empty() { Ok(()) } else { Err(Failure::from_checks(problems)) }
}

/// Returns the operator's `user@host`, which the event history records as the requester, reduced to
/// the characters and length that a request allows.
pub(crate) fn requested_by() -> String {
    let uid = nix::unistd::getuid();
    let user = nix::unistd::User::from_uid(uid).ok().flatten();
    let user = user.map_or_else(|| format!("uid {uid}"), |u| u.name);
    let host = nix::unistd::gethostname().map(|h| h.to_string_lossy().into_owned());
    let text = format!("{user}@{}", host.unwrap_or_else(|_| "unknown".to_owned()));
    let clean: String = text.chars().filter(|c| c.is_ascii() && !c.is_control()).collect();
    clean.chars().take(100).collect()
}
