//! `hactl backup resume`: lets a cluster that was restored after the loss of all nodes continue
//! with its existing backups.

use clap::Args;
use quorate_backup::operations::BackupContext;
use quorate_backup::operations::resume::BackupTransfer;
use serde::Serialize;

use crate::confirm::Consent;
use crate::failure::Failure;
use crate::render::output::{self, Format};

/// Arguments of `hactl backup resume`.
#[derive(Debug, Args)]
pub(crate) struct ResumeArgs {
    /// The member on this node, if there are several
    #[arg(long, value_name = "MEMBER")]
    member: Option<String>,
    /// Run the checks without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
}

/// The output of `hactl backup resume` or its dry run.
#[derive(Debug, Serialize)]
struct ResumeSummary {
    cluster: String,
    system: String,
    /// The control plane that owned the cluster's backups before `hactl backup resume` took them
    /// over.
    from: String,
}

pub(crate) async fn run(
    args: &ResumeArgs,
    context: &BackupContext,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.require_promptable()?;
    }
    let member = context.select_local_member(cluster, args.member.as_deref())?;
    let transfer = BackupTransfer::load(context, member).await?;
    let cluster = transfer.cluster.clone();
    let resumed = ResumeSummary {
        cluster: cluster.clone(),
        system: transfer.system.clone(),
        from: transfer.previous_owner.control_plane.clone(),
    };
    if transfer.is_complete() {
        let text =
            || format!("the backups of cluster {cluster} already belong to this control plane");
        return output::value(format, &resumed, text);
    }
    transfer.check(args.dry_run).await?;
    if args.dry_run {
        let text = || format!("cluster {cluster} would resume its backups");
        return output::value(format, &resumed, text);
    }
    let question = format!(
        "Transfer the backups of cluster {cluster} from control plane {} to this one? If the old \
         cluster is still running, IT HAS NO BACKUPS from then on; if its members have \
         standby_cluster = true, IT STOPS.",
        resumed.from
    );
    args.consent.ask_for_name(&question, &cluster)?;
    transfer.execute().await?;
    output::value(format, &resumed, || format!("cluster {cluster} resumes its backups within 30 s"))
}
