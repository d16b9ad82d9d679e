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
pub(crate) struct PromoteArgs {
    /// The cluster. Default: --cluster, else that of this node's member
    name: Option<String>,
    /// The token that `hactl cluster demote` printed in the other data center
    #[arg(long, value_name = "TOKEN", value_parser = DemotionToken::parse, conflicts_with = "accept_data_loss")]
    token: Option<DemotionToken>,
    /// The other data center is lost: continue with the WAL that it had sent
    #[arg(long)]
    accept_data_loss: bool,
    /// The member of this node that becomes the primary, if there are several
    #[arg(long, value_name = "MEMBER")]
    member: Option<String>,
    /// Set a PostgreSQL parameter of the promoted cluster, such as shared_buffers=2GB. May be
    /// repeated
    #[arg(long, value_name = "NAME=VALUE")]
    set: Vec<String>,
    /// Only check the token and the configuration, without a test start of PostgreSQL
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    file: BackupConfigArgs,
}

/// Arguments of `hactl cluster demote`.
#[derive(Debug, Args)]
pub(crate) struct DemoteArgs {
    /// The cluster. Default: --cluster, else that of this node's member
    name: Option<String>,
    /// The member of this node, if there are several
    #[arg(long, value_name = "MEMBER")]
    member: Option<String>,
    /// Only check, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    file: BackupConfigArgs,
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
            format!("{member} would lead cluster {cluster}, with everything until {until}")
        });
    }
    let question = match args.accept_data_loss {
        true => format!(
            "Lead cluster {cluster} here, as if the other data centre was lost? What was committed there after {until} is \
             gone, unless {member} has streamed it. (An idle cluster uploads WAL only every few minutes.) If it still runs, the cluster ends there as soon as it sees the sites."
        ),
        false => format!("Lead cluster {cluster} here, with {member} as its primary?"),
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
            "cluster {cluster} is led here, and {member} is its primary, with everything until {until}"
        )
    })
}

/// Output of `hactl cluster demote`.
#[derive(Debug, Serialize)]
struct DemoteOutput {
    cluster: String,
    /// The token for `hactl cluster promote`, or `None` if another data center already owns the
    /// cluster.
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
    if args.dry_run {
        let demoted = DemoteOutput { cluster: cluster.clone(), token: None };
        return output::value(context.format, &demoted, || {
            format!("cluster {cluster} would end here")
        });
    }
    let question = match &owner {
        Some(owner) => format!(
            "Have cluster {cluster} follow control plane {owner}? What was written here and is not there IS GIVEN UP."
        ),
        None => format!(
            "End cluster {cluster} here? Nobody can write to it until it is promoted in another data centre, or here again."
        ),
    };
    args.consent.ask_for_name(&question, &cluster)?;
    let token = demotion.execute(&mut context.client, &context.format).await?;
    let demoted =
        DemoteOutput { cluster: cluster.clone(), token: token.map(|token| token.to_string()) };
    output::value(context.format, &demoted, || match &demoted.token {
        Some(token) => format!(
            "cluster {cluster} has ended here. Promote it in the other data centre, on the node of a member:\n\n  \
             hactl cluster promote {cluster} --token {token}\n"
        ),
        None => format!("cluster {cluster} follows control plane {}", owner.unwrap_or_default()),
    })
}
