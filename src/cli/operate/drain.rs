//! `hactl node drain` and `hactl node undrain`.

use std::time::{Duration, Instant};

use clap::Args;
use quorate_pb::v1;

use crate::CommandContext;
use crate::failure::Failure;
use crate::operate::switchover::{requested_by, unlogged_warning};
use crate::render::output;
use crate::render::progress::Progress;

/// Interval between checks of a drain's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a warning must persist to be shown. Standbys reconnect after a switchover, and
/// controllers after a change of the Raft leader.
const WARNING_DELAY: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(super) struct DrainArgs {
    /// Name of the node
    name: String,
    /// Only check that the node can be drained, and list the primaries that would move
    #[arg(long, conflicts_with = "no_wait")]
    dry_run: bool,
    /// Return as soon as the node is marked as drained, before its primaries have moved
    #[arg(long)]
    no_wait: bool,
}

#[derive(Debug, Args)]
pub(super) struct UndrainArgs {
    /// Name of the node
    name: String,
}

pub(super) async fn drain(mut context: CommandContext, args: &DrainArgs) -> Result<(), Failure> {
    let name = &args.name;
    let (requested_by, dry_run) = (requested_by(), args.dry_run);
    let request = v1::DrainNodeRequest { name: name.clone(), requested_by, dry_run };
    let response = context.client.drain_node(request).await?;
    let primaries = match response.clusters.as_slice() {
        [] => "it has no primary".to_owned(),
        clusters => format!("it has the primary of {}", clusters.join(", ")),
    };
    let unlogged = unlogged_warning(&response.unlogged_tables);
    if dry_run {
        let verdict = if response.changed { "can be drained" } else { "is already drained" };
        return output::value(context.format, &response, || {
            format!("node {name} {verdict}; {primaries}{unlogged}")
        });
    }
    if !unlogged.is_empty() {
        output::note(unlogged.trim_start())?;
    }
    if args.no_wait {
        return output::value(context.format, &response, || {
            format!("node {name} is being drained; see `hactl node list`")
        });
    }
    let warnings = await_drain(&mut context, name).await?;
    output::value(context.format, &response, || {
        format!(
            "node {name} is drained: it has no primary and is not the Raft leader. After the \
             maintenance, run `hactl node undrain {name}`"
        )
    })?;
    for warning in warnings {
        output::note(&format!("warning: if node {name} stopped now, {warning}"))?;
    }
    Ok(())
}

/// Shows the progress of a drain until nothing is pending. Returns its warnings.
async fn await_drain(context: &mut CommandContext, name: &str) -> Result<Vec<String>, Failure> {
    let deadline = Instant::now() + context.timeout;
    let mut progress = Progress::new(context.format);
    let mut pending = "no Raft leader responds".to_owned();
    let mut complete_since = None;
    loop {
        match context.client.list_nodes().await {
            Ok(list) => {
                let node = list.nodes.into_iter().find(|node| node.name == name);
                let Some(drain) = node.and_then(|node| node.drain) else {
                    return Err(Failure::refused(
                        format!("node {name} was undrained or removed during the drain"),
                        "see `hactl node history`",
                    ));
                };
                if drain.pending.is_empty() {
                    let since = *complete_since.get_or_insert_with(Instant::now);
                    let is_final = since.elapsed() >= WARNING_DELAY || Instant::now() >= deadline;
                    if drain.warnings.is_empty() || is_final {
                        return Ok(drain.warnings);
                    }
                } else {
                    pending = drain.pending.join("; ");
                    progress.show(&format!("draining node {name}: {pending}"));
                }
            }
            // The drain itself changes the Raft leader.
            Err(quorate_client::Error::NoLeader(_) | quorate_client::Error::Unreachable(_)) => {}
            Err(error) => return Err(error.into()),
        }
        if Instant::now() >= deadline {
            return Err(Failure::refused(
                format!("timed out waiting for the drain of node {name}: {pending}"),
                "the drain continues; run the command again to wait for it, or cancel it with \
                 `hactl node undrain NAME`",
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn undrain(
    mut context: CommandContext,
    args: &UndrainArgs,
) -> Result<(), Failure> {
    let request = v1::UndrainNodeRequest { name: args.name.clone(), requested_by: requested_by() };
    let response = context.client.undrain_node(request).await?;
    output::value(context.format, &response, || match response.changed {
        true => format!("node {} is no longer drained; no primary is moved back", args.name),
        false => format!("node {} is not drained", args.name),
    })
}

/// Returns the state of a node's drain for `hactl node list`.
pub(super) fn drain_text(node: &v1::Node) -> Option<&'static str> {
    node.drain.as_ref().map(|drain| if drain.pending.is_empty() { "drained" } else { "draining" })
}
