//! `hactl node move`: gives a node's identity to the machine at another address.

use clap::Args;
use quorate_pb::v1;

use crate::CommandContext;
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::operate::switchover::requested_by;
use crate::render::output;

/// Arguments of `hactl node move`.
#[derive(Debug, Args)]
#[command(mut_arg("yes", crate::confirm::without_force_alias))]
pub(super) struct MoveArgs {
    /// Name of the node
    name: String,
    /// Its new node.advertise
    #[arg(long, value_name = "HOST:PORT")]
    address: String,
    /// Move a controller that is needed to elect a Raft leader. Run this on its new host
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    consent: Consent,
}

pub(super) async fn run(mut context: CommandContext, args: &MoveArgs) -> Result<(), Failure> {
    let MoveArgs { name, address, force, consent } = args;
    consent.require_promptable()?;
    consent.ask(&format!(
        "Move node {name} to {address}? If it still runs at its old address behind a partition, \
         there can be two primaries."
    ))?;
    if *force {
        let client = &context.client;
        let via = client.endpoints().first().map_or("", String::as_str);
        context.client = client.of_one(&quorate_client::beyond(via, address), client.limit());
    }
    let request = v1::MoveNodeRequest {
        name: name.clone(),
        address: address.clone(),
        requested_by: requested_by(),
        force: *force,
    };
    let response = context.client.move_node(request).await?;
    output::value(context.format, &response, || match (response.changed, force) {
        (false, _) => format!("node {name} is already at {address}"),
        (true, false) => format!("node {name} moved to {address}"),
        (true, true) => format!(
            "node {name} is moving to {address}; `hactl node history` shows when that is complete"
        ),
    })
}
