//! `hactl member`: lists, adds and removes the members of a cluster.

use clap::{Args, Subcommand};
use quorate_pb::{text, v1};
use tokio::time::{Duration, Instant, sleep};

use crate::CommandContext;
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::operate::switchover::{print_checks, refuse_on_problems, requested_by};
use crate::render::output::{self, Format};
use crate::render::table::{CellText, Column, Screen, render};
use crate::target::cluster_and_member;

/// Interval between status requests while a member is being removed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Commands of `hactl member`.
#[derive(Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// List the members, including those that are leaving or were removed
    List,
    /// Allow a removed member to rejoin, or cancel a removal in progress
    #[command(override_usage = "hactl member add [OPTIONS] [CLUSTER] <MEMBER>")]
    Add(AddArgs),
    /// Remove a standby from the cluster. Its PostgreSQL is stopped, and its data is kept
    #[command(override_usage = "hactl member remove [OPTIONS] [CLUSTER] <MEMBER>")]
    Remove(RemoveArgs),
}

/// Arguments of `hactl member add`.
#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    /// The member, optionally preceded by the cluster name
    #[arg(num_args = 1..=2, value_name = "MEMBER", required = true)]
    names: Vec<String>,
}

/// Arguments of `hactl member remove`.
#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// The member, optionally preceded by the cluster name
    #[arg(num_args = 1..=2, value_name = "MEMBER", required = true)]
    names: Vec<String>,
    /// Run the checks without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
}

const COLUMNS: [Column; 6] = [
    Column::new("MEMBER"),
    Column::new("NODE"),
    Column::new("ADDRESS"),
    Column::new("STATE"),
    Column::new("SINCE").optional(1),
    Column::new("BY").optional(2),
];

pub(crate) async fn run(context: CommandContext, command: &MemberCommand) -> Result<(), Failure> {
    match command {
        MemberCommand::List => list(context).await,
        MemberCommand::Add(args) => add(context, args).await,
        MemberCommand::Remove(args) => remove(context, args).await,
    }
}

async fn list(mut context: CommandContext) -> Result<(), Failure> {
    let cluster = context.cluster().await?;
    let status = context.client.status(&cluster).await?;
    let Some(found) = status.clusters.into_iter().next() else {
        return Err(Failure::refused("the response contains no cluster", ""));
    };
    let json = serde_json::json!({
        "cluster": found.name, "members": found.members, "removed": found.removed_members,
    });
    output::value(context.format, &json, || render(&COLUMNS, &rows(&found), Screen::stdout()))
}

fn rows(cluster: &v1::Cluster) -> Vec<Vec<CellText>> {
    let member = |m: &v1::Member| -> Vec<CellText> {
        let role = text::of::<v1::MemberRole>(m.role);
        let state = if m.leaving { format!("{role}, leaving") } else { role.to_owned() };
        let (name, node, address) = (m.name.clone(), m.node.clone(), m.address.clone());
        vec![name.into(), node.into(), address.into(), state.into(), "".into(), "".into()]
    };
    let removed = |m: &v1::RemovedMember| -> Vec<CellText> {
        let (name, node, address) = (m.name.clone(), m.node.clone(), m.address.clone());
        let (since, by) = (output::time(m.at_unix_ms), m.by.clone());
        vec![name.into(), node.into(), address.into(), "removed".into(), since.into(), by.into()]
    };
    let members = cluster.members.iter().map(member);
    members.chain(cluster.removed_members.iter().map(removed)).collect()
}

async fn add(mut context: CommandContext, args: &AddArgs) -> Result<(), Failure> {
    let (cluster, member) = cluster_and_member(&mut context, &args.names).await?;
    let request = v1::PermitMemberRequest {
        cluster: cluster.clone(),
        member: member.clone(),
        requested_by: requested_by(),
        ..Default::default()
    };
    let response = context.client.permit_member(request).await?;
    output::value(context.format, &response, || {
        format!(
            "{member} may now join cluster {cluster}. Add this to hanode.toml on its \
             node:\n\n[[member]]\ncluster = \"{cluster}\"\nname = \"{member}\"\naddress = \
             \"HOST:PORT\"\ndata_dir = \"/var/lib/quorate/{cluster}/{member}\"\n\nThen run \
             `systemctl restart quorate` there: hanode registers the member automatically."
        )
    })
}

async fn remove(mut context: CommandContext, args: &RemoveArgs) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.require_promptable()?;
    }
    let (cluster, member) = cluster_and_member(&mut context, &args.names).await?;
    let request = v1::RemoveMemberRequest {
        cluster: cluster.clone(),
        member: member.clone(),
        requested_by: requested_by(),
        dry_run: true,
        ..Default::default()
    };
    let checked = context.client.remove_member(request.clone()).await?;
    if args.dry_run {
        return print_checks(context.format, &checked, &checked.problems);
    }
    refuse_on_problems(&checked.problems)?;
    args.consent.ask(&format!(
        "Remove {member} from cluster {cluster}? Its PostgreSQL is stopped, and its data is \
         kept."
    ))?;
    let request = v1::RemoveMemberRequest { dry_run: false, ..request };
    let response = context.client.remove_member(request).await?;
    wait_for_removal(&mut context, &cluster, &member).await?;
    if context.format != Format::Table {
        return output::value(context.format, &response, String::new);
    }
    output::line(format!(
        "{member} was removed from cluster {cluster}. Its node stops PostgreSQL and keeps the \
         data; delete the [[member]] section from that node's hanode.toml."
    ))
}

/// Waits until the member is removed or its removal is aborted.
async fn wait_for_removal(
    context: &mut CommandContext,
    cluster: &str,
    member: &str,
) -> Result<(), Failure> {
    let deadline = Instant::now() + context.timeout;
    loop {
        match context.client.status(cluster).await {
            Ok(status) => {
                let found = status.clusters.iter().flat_map(|c| &c.members);
                match found.into_iter().find(|m| m.name == member) {
                    None => return Ok(()),
                    Some(m) if !m.leaving => {
                        let message = format!("the removal of {member} was aborted");
                        return Err(Failure::refused(message, "run `hactl history` to see why"));
                    }
                    Some(_) => {}
                }
            }
            Err(quorate_client::Error::NoLeader(_) | quorate_client::Error::Unreachable(_)) => {}
            Err(error) => return Err(error.into()),
        }
        if Instant::now() >= deadline {
            let message = format!(
                "timed out waiting for the removal of {member}, which is still in progress"
            );
            return Err(Failure::refused(
                message,
                "run `hactl explain` to see what it is waiting for",
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}
