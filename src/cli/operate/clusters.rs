//! `hactl cluster`: lists, creates, adopts and removes clusters.

mod adopt;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_pb::v1;
use tokio::time::{Instant, sleep};

use crate::CommandContext;
use crate::config::file;
use crate::confirm::Consent;
use crate::cutover::{self, demote, follow, promote};
use crate::failure::Failure;
use crate::operate::switchover::{print_checks, refuse_on_problems, requested_by};
use crate::render::output;
use crate::render::table::{CellText, Column, Screen, render};

/// Commands of `hactl cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// List the clusters, including removed ones
    List,
    /// Create a cluster before its members register
    Create(CreateArgs),
    /// Adopt an existing PostgreSQL cluster with its data and settings. Stop it first
    Adopt(adopt::AdoptArgs),
    /// Remove a cluster from the control plane. Its PostgreSQL is stopped, and all data is kept
    Remove(RemoveArgs),
    /// Make a cluster the standby of a running PostgreSQL primary, its source. Run it as root on a
    /// node
    Follow(follow::FollowArgs),
    /// Promote this cluster to replace its source, or the cluster in another data center. Run it as
    /// root on a node; with --token, on that of the member that becomes the primary
    Promote(promote::PromoteArgs),
    /// Demote this cluster in favor of its source, or of another data center. Run it as root on the
    /// node of its primary
    Demote(demote::DemoteArgs),
    /// Stop retaining WAL for the former source of a promoted cluster
    Detach(cutover::DetachArgs),
}

impl ClusterCommand {
    pub(crate) fn default_timeout(&self) -> Duration {
        match self {
            Self::List | Self::Remove(_) | Self::Detach(_) => crate::READ_TIMEOUT,
            Self::Follow(_) => crate::COPY_TIMEOUT,
            Self::Create(_) | Self::Adopt(_) => crate::OPERATION_TIMEOUT,
            Self::Promote(_) | Self::Demote(_) => cutover::WAIT_TIMEOUT,
        }
    }
}

/// Arguments of `hactl cluster create`.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Name of the cluster
    name: String,
    /// TOML file with the options of one [[cluster]] section, without `name`, and optionally
    /// [timing]. A node's hanode.toml works too
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
}

/// Arguments of `hactl cluster remove`.
#[derive(Debug, Args)]
#[command(mut_arg("yes", crate::confirm::without_force_alias))]
pub(crate) struct RemoveArgs {
    /// Name of the cluster
    name: String,
    /// Remove it even if members are running or unreachable. They are stopped
    #[arg(long)]
    force: bool,
    /// Run the checks without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
}

const POLL_INTERVAL: Duration = Duration::from_millis(200);

const COLUMNS: [Column; 6] = [
    Column::new("CLUSTER"),
    Column::new("TIMELINE").right(),
    Column::new("PRIMARY"),
    Column::new("MEMBERS").right(),
    Column::new("SYSTEM ID").optional(1),
    Column::new("STATE"),
];

pub(crate) async fn run(context: CommandContext, command: &ClusterCommand) -> Result<(), Failure> {
    match command {
        ClusterCommand::List => list(context).await,
        ClusterCommand::Create(args) => create(context, args).await,
        ClusterCommand::Adopt(args) => adopt::run(context, args).await,
        ClusterCommand::Remove(args) => remove(context, args).await,
        ClusterCommand::Promote(args) => promote::run(context, args).await,
        ClusterCommand::Demote(args) => demote::run(context, args).await,
        ClusterCommand::Follow(args) => follow::run(context, args).await,
        ClusterCommand::Detach(args) => cutover::detach(context, args).await,
    }
}

/// Waits for nodes that were started a moment ago to listen and elect a Raft leader. The next
/// request reports the error if they do not.
async fn await_startup(context: &mut CommandContext) {
    use quorate_client::Error::{NoLeader, Unreachable};
    let started = Instant::now();
    loop {
        let limit = match context.client.status("").await {
            Err(Unreachable(_)) => context.timeout.min(crate::READ_TIMEOUT),
            Err(NoLeader(_)) => context.timeout,
            _ => return,
        };
        if started.elapsed() > limit {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Like [`await_startup`], and waits for the first member to register, which creates the cluster.
pub(crate) async fn await_cluster(context: &mut CommandContext) {
    await_startup(context).await;
    adopt::await_status(context, "", crate::READ_TIMEOUT, |_| true).await;
}

async fn list(mut context: CommandContext) -> Result<(), Failure> {
    let response = context
        .client
        .read(|mut c| async move { c.list_clusters(v1::ListClustersRequest {}).await })
        .await?;
    output::value(context.format, &response, || {
        match (&response.clusters[..], &response.removed[..]) {
            ([], []) => "this control plane has no clusters yet".to_owned(),
            _ => render(&COLUMNS, &rows(&response), Screen::stdout()),
        }
    })
}

fn rows(response: &v1::ListClustersResponse) -> Vec<Vec<CellText>> {
    let row = |name: &str, epoch: u64, primary: &str, members: u32, id: &str, state: String| {
        let (epoch, members) = (epoch.to_string(), members.to_string());
        let texts = [name.to_owned(), epoch, primary.to_owned(), members, id.to_owned(), state];
        texts.into_iter().map(CellText::from).collect::<Vec<CellText>>()
    };
    let existing = response
        .clusters
        .iter()
        .map(|c| row(&c.name, c.epoch, &c.primary, c.members, &c.system_id, c.summary.clone()));
    let removed = response.removed.iter().map(|c| {
        let forced = if c.forced { ", forced" } else { "" };
        let state = format!("removed {} by {}{forced}", output::time(c.at_unix_ms), c.by);
        row(&c.name, c.epoch, "", c.members, &c.system_id, state)
    });
    existing.chain(removed).collect()
}

async fn create(mut context: CommandContext, args: &CreateArgs) -> Result<(), Failure> {
    let spec_text = file::read(&args.file)?;
    // To the API an empty document means "the configuration before the removal". A failed export
    // must not request that by accident.
    let table = file::parse(&spec_text)?;
    let spec_text = match table.contains_key("control_plane") {
        true => definition_in_node_file(table, &args.name)?,
        false => spec_text,
    };
    await_startup(&mut context).await;
    let request = v1::CreateClusterRequest {
        cluster: args.name.clone(),
        // The controller may run an older version, which knows only the former option names.
        specification: quorate_config::definition_with_former_keys(&spec_text),
        requested_by: requested_by(),
    };
    let call =
        |mut c: quorate_client::Connection, request| async move { c.create_cluster(request).await };
    let response = context.client.ask(false, &request, call).await?;
    output::value(context.format, &response, || {
        format!(
            "cluster {} created: add a [[member]] section for it to hanode.toml on each of its \
             nodes",
            args.name
        )
    })
}

/// Returns the definition of a cluster in a node's configuration file.
fn definition_in_node_file(mut file: toml::Table, name: &str) -> Result<String, Failure> {
    let sections = file.get("cluster").and_then(toml::Value::as_array).into_iter().flatten();
    let mut sections = sections.filter_map(toml::Value::as_table);
    let found = sections.find(|s| s.get("name").and_then(toml::Value::as_str) == Some(name));
    let missing = || Failure::Usage(format!("the file has no [[cluster]] section named {name}"));
    let mut definition = found.ok_or_else(missing)?.clone();
    definition.extend(file.remove("timing").map(|timing| ("timing".to_owned(), timing)));
    Ok(definition.to_string())
}

async fn remove(mut context: CommandContext, args: &RemoveArgs) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.require_promptable()?;
    }
    let seen = context.client.status(&args.name).await?.clusters.pop().unwrap_or_default();
    let request = v1::RemoveClusterRequest {
        cluster: args.name.clone(),
        // The cluster may be created again while the prompt is open.
        expect_epoch: seen.epoch,
        expect_system_id: Some(seen.system_id),
        force: args.force,
        requested_by: requested_by(),
        dry_run: true,
    };
    let checked = context.client.remove_cluster(&request).await?;
    if args.dry_run {
        return print_checks(context.format, &checked, &checked.problems);
    }
    refuse_on_problems(&checked.problems)?;
    let question = format!(
        "Remove cluster {} and its history from the control plane? PostgreSQL is stopped on all \
         members. No data is deleted.",
        args.name
    );
    args.consent.ask_for_name(&question, &args.name)?;
    let response = context
        .client
        .remove_cluster(&v1::RemoveClusterRequest { dry_run: false, ..request })
        .await?;
    output::value(context.format, &response, || {
        format!(
            "cluster {} removed. Its data directories are kept; its members cannot register \
             again until you run `hactl cluster create {} --file FILE`",
            args.name, args.name
        )
    })
}
