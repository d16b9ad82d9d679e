//! `hactl cluster adopt`.

use std::time::Duration;

use clap::Args;
use quorate_client::TRANSIENT_RULES;
use quorate_pb::v1;
use tokio::time::{Instant, sleep};

use super::{POLL_INTERVAL, await_cluster};
use crate::CommandContext;
use crate::confirm::Consent;
use crate::failure::{Failure, REFUSED};
use crate::operate::switchover::{refuse_on_problems, requested_by};
use crate::render::output;

/// Time for the members to report a server that was just stopped, or a file that was just corrected.
const REPORT_DELAY: Duration = Duration::from_secs(5);

/// Arguments of `hactl cluster adopt`.
#[derive(Debug, Args)]
pub(crate) struct AdoptArgs {
    /// Cluster name. Default: --cluster, or the only cluster
    name: Option<String>,
    /// The member that has the primary's data, if that cannot be determined
    #[arg(long, value_name = "MEMBER")]
    primary: Option<String>,
    /// Let restored data continue the original cluster's `archive_command` or `archive_library`.
    /// Never use it while the original runs
    #[arg(long)]
    original_is_lost: bool,
    /// Show the import and run the checks without changing anything. The servers may still run
    #[arg(long)]
    dry_run: bool,
    /// Do not wait until the cluster has a primary
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    consent: Consent,
}

pub(super) async fn run(mut context: CommandContext, args: &AdoptArgs) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.require_promptable()?;
    }
    await_cluster(&mut context).await;
    let cluster = match &args.name {
        Some(name) => name.clone(),
        None => context.cluster().await?,
    };
    let request = v1::AdoptClusterRequest {
        cluster: cluster.clone(),
        primary: args.primary.clone().unwrap_or_default(),
        requested_by: requested_by(),
        dry_run: true,
        protect_archive: !args.original_is_lost,
        ..Default::default()
    };
    let checked = check(&mut context, &request).await?;
    if args.dry_run {
        output::value(context.format, &checked, || dry_run_text(&checked))?;
        return match checked.problems.is_empty() {
            true => Ok(()),
            false => Err(Failure::AlreadyReported(REFUSED)),
        };
    }
    refuse_on_problems(&checked.problems)?;
    if !args.consent.yes {
        output::note(&import_text(&checked))?;
    }
    args.consent.ask(&format!("Adopt the data of {} as cluster {cluster}?", checked.member))?;
    let request = v1::AdoptClusterRequest {
        dry_run: false,
        expect_member: checked.member,
        expect_system_id: checked.system_id,
        ..request
    };
    // The leader first waits for the members to inspect their data again.
    let mut patient = context.client.clone().with_limit(context.timeout);
    let response = patient.adopt_cluster(&request).await?;
    // A timeout is no failure: a synchronous standby may first have to be cloned.
    let has_primary = !args.no_wait
        && await_status(&mut context, &cluster, Duration::MAX, |c| !c.primary.is_empty()).await;
    output::value(context.format, &response, || {
        let outcome = match has_primary {
            true => "adoption finished: the cluster has a primary",
            false => "adoption started: follow it with `hactl status`",
        };
        format!("{}\n{outcome}", import_text(&response))
    })
}

/// Waits for a cluster that satisfies `is_ready`, at most for the command's timeout.
pub(super) async fn await_status(
    context: &mut CommandContext,
    cluster: &str,
    limit: Duration,
    is_ready: fn(&v1::Cluster) -> bool,
) -> bool {
    let started = Instant::now();
    while started.elapsed() < limit.min(context.timeout) {
        match context.client.status(cluster).await {
            Ok(status) if status.clusters.iter().any(is_ready) => return true,
            Ok(_) => sleep(POLL_INTERVAL).await,
            Err(_) => break,
        }
    }
    false
}

/// Repeats the dry run while its objections may be due to missing or outdated reports.
async fn check(
    context: &mut CommandContext,
    request: &v1::AdoptClusterRequest,
) -> Result<v1::AdoptClusterResponse, Failure> {
    let started = Instant::now();
    loop {
        let response = context.client.adopt_cluster(request).await?;
        let limits = response.problems.iter().map(|problem| match problem.rule.as_str() {
            "adopt.ready" => REPORT_DELAY.min(context.timeout),
            rule if TRANSIENT_RULES.contains(&rule) => context.timeout / 2,
            _ => Duration::ZERO,
        });
        if limits.max().is_none_or(|limit| started.elapsed() >= limit) {
            return Ok(response);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn dry_run_text(response: &v1::AdoptClusterResponse) -> String {
    let mut lines = Vec::from_iter((!response.member.is_empty()).then(|| import_text(response)));
    if response.awaits_stop {
        lines.push("ready once the servers are stopped:".to_owned());
    } else if !response.problems.is_empty() {
        lines.push("the command would be refused:".to_owned());
    }
    lines.extend(response.problems.iter().map(|p| format!("  {} (rule {})", p.message, p.rule)));
    lines.join("\n")
}

fn import_text(response: &v1::AdoptClusterResponse) -> String {
    let mut text = format!(
        "{} has the primary's data: system identifier {}, timeline {}; the cluster starts on \
         timeline {}",
        response.member,
        response.system_id,
        response.timeline,
        response.first_epoch.max(response.timeline + 1)
    );
    if !response.stored_configuration.is_empty() {
        text.push_str(&format!(
            "\n  cluster configuration from the backup repository: {}",
            response.stored_configuration
        ));
    }
    let mut parameters: Vec<_> = response.parameters.iter().collect();
    parameters.sort();
    for (name, value) in parameters {
        text.push_str(&format!("\n  parameter {name} = {value}"));
    }
    for line in &response.hba {
        text.push_str(&format!("\n  hba rule {line}"));
    }
    for line in &response.ident {
        text.push_str(&format!("\n  ident map {line}"));
    }
    for what in &response.left_out {
        text.push_str(&format!("\n  not imported: {what}"));
    }
    for step in &response.steps {
        text.push_str(&format!("\n  disabled on {step}"));
    }
    for warning in &response.warnings {
        text.push_str(&format!("\n  warning: {warning}"));
    }
    text
}
