//! `hactl cluster promote` and `demote`: move the primary role of a cluster between data centers.

use clap::Args;
use quorate_backup::operations::standby_cluster::{
    Demotion, DemotionToken, PromoteOptions, Promotion,
};
use serde::Serialize;

use crate::CommandContext;
use crate::backup::BackupConfigArgs;
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::operate::switchover::requested_by;
use crate::render::output;

/// Arguments of `hactl cluster promote`.
#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct PromoteArgs {
    /// Cluster name. Default: --cluster, or the cluster of this node's member
    pub name: Option<String>,
    /// The token that `hactl cluster demote` printed in the other data center
    #[arg(long, value_name = "TOKEN", value_parser = DemotionToken::parse, conflicts_with = "accept_data_loss")]
    pub token: Option<DemotionToken>,
    /// Promote although the source or the other data center is lost. Commits that have not arrived
    /// here are lost
    #[arg(long)]
    pub accept_data_loss: bool,
    /// The member of this node that becomes the primary, if there are several
    #[arg(long, value_name = "MEMBER")]
    pub member: Option<String>,
    /// Set a PostgreSQL parameter of the promoted cluster, such as shared_buffers=2GB. May be
    /// repeated
    #[arg(long, value_name = "NAME=VALUE")]
    pub set: Vec<String>,
    /// Run the checks without changing anything, and without a test start of PostgreSQL
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub consent: Consent,
    #[command(flatten)]
    pub file: BackupConfigArgs,
}

/// Arguments of `hactl cluster demote`.
#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct DemoteArgs {
    /// Cluster name. Default: --cluster, or the cluster of this node's member
    pub name: Option<String>,
    /// The member of this node, if there are several
    #[arg(long, value_name = "MEMBER")]
    pub member: Option<String>,
    /// Run the checks without changing anything
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub consent: Consent,
    #[command(flatten)]
    pub file: BackupConfigArgs,
}

/// Output of `hactl cluster promote` or its dry run.
#[derive(Debug, Serialize)]
struct PromoteOutput {
    cluster: String,
    member: String,
    /// The promoted standby cluster has all transactions committed up to this time.
    until_unix_ms: u64,
}

pub(crate) async fn promote(
    mut context: CommandContext,
    args: &PromoteArgs,
) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.require_promptable()?;
    }
    let backup_context = args.file.read()?;
    let name = args.name.as_deref().or(context.cluster.as_deref());
    let settings = backup_context.select_local_member(name, args.member.as_deref())?;
    let (cluster, member) = (settings.cluster.to_string(), settings.name.to_string());
    let options = PromoteOptions {
        token: args.token,
        accept_data_loss: args.accept_data_loss,
        set: args.set.clone(),
        dry_run: args.dry_run,
        requested_by: requested_by(),
    };
    let promotion = Promotion::prepare(
        &mut context.client,
        &backup_context,
        settings,
        &options,
        &context.format,
    )
    .await?;
    let promoted = PromoteOutput {
        cluster: cluster.clone(),
        member: member.clone(),
        until_unix_ms: promotion.archived_until().0,
    };
    let until = output::time(promotion.archived_until().0);
    if args.dry_run {
        return output::value(context.format, &promoted, || {
            format!(
                "{member} would become the primary of cluster {cluster}, with all commits up to \
                 {until}"
            )
        });
    }
    let question = match args.accept_data_loss {
        true => format!(
            "Promote standby cluster {cluster}, treating the other data center as lost? Commits \
             made there after {until} are lost, unless {member} has streamed them. (An idle \
             cluster uploads WAL only every few minutes.) If the old cluster is still running, \
             THERE ARE TWO PRIMARIES until it reaches the backup repository."
        ),
        false => format!("Promote standby cluster {cluster}, with {member} as its primary?"),
    };
    match args.accept_data_loss {
        true => args.consent.ask_for_name(&question, &cluster)?,
        false => args.consent.ask(&question)?,
    }

    let included_until = promotion.execute(&mut context.client, &context.format).await?;
    let promoted = PromoteOutput { until_unix_ms: included_until.0, ..promoted };
    let until = output::time(included_until.0);
    output::value(context.format, &promoted, || {
        format!(
            "cluster {cluster} was promoted: {member} is its primary, with all commits up to \
             {until}"
        )
    })
}

/// Output of `hactl cluster demote`.
#[derive(Debug, Serialize)]
struct DemoteOutput {
    cluster: String,
    /// The token to pass to `hactl cluster promote` in the other data center, or `None` if another
    /// data center has already taken over the cluster.
    token: Option<String>,
}

pub(crate) async fn demote(mut context: CommandContext, args: &DemoteArgs) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.require_promptable()?;
    }
    let backup_context = args.file.read()?;
    let name = args.name.as_deref().or(context.cluster.as_deref());
    let demotion = Demotion::prepare(
        &mut context.client,
        &backup_context,
        name,
        args.member.as_deref(),
        requested_by(),
    )
    .await?;
    let cluster = demotion.cluster().to_owned();
    let owner = demotion.deposed_by().map(str::to_owned);
    if owner.is_none() {
        output::note(
            "note: a demotion empties unlogged tables, and the other data center gets no replication slots",
        )?;
    }
    if args.dry_run {
        let demoted = DemoteOutput { cluster: cluster.clone(), token: None };
        return output::value(context.format, &demoted, || {
            format!("cluster {cluster} would be demoted to a standby cluster")
        });
    }
    let question = match &owner {
        Some(owner) => format!(
            "Make cluster {cluster} a standby cluster of control plane {owner}? Commits that \
             exist only here ARE DISCARDED."
        ),
        None => format!(
            "Demote cluster {cluster} to a standby cluster? It accepts no writes until it is \
             promoted in another data center, or here again."
        ),
    };
    args.consent.ask_for_name(&question, &cluster)?;
    let token = demotion.execute(&mut context.client, &context.format).await?;
    let demoted =
        DemoteOutput { cluster: cluster.clone(), token: token.map(|token| token.to_string()) };
    output::value(context.format, &demoted, || match &demoted.token {
        Some(token) => format!(
            "cluster {cluster} was demoted. To promote it in the other data center, run this \
             there on the node of a member:\n\n  hactl cluster promote {cluster} --token \
             {token}\n"
        ),
        None => format!(
            "cluster {cluster} is now a standby cluster of control plane {}",
            owner.unwrap_or_default()
        ),
    })
}
