//! `hactl restore --in-place`: point-in-time recovery (PITR) of a whole cluster.
//!
//! The restored data is prepared next to the data of a member of this node while the cluster keeps
//! running. The restore can be aborted at any time until the operation that puts the data in place
//! starts: see `domain::restore`.

use clap::Args;
use quorate_backup::restore::{RecoveryTarget, tablespaces};
use quorate_config::MemberConfig;
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::disk::space;
use quorate_pb::v1;
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::files;
use quorate_postgres::process::binaries::{Binaries, data_major_version};
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::tools::controldata;
use serde::Serialize;

use crate::CommandContext;
use crate::backup::{BackupContext, failed};
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::operate::operation_wait::{WaitArgs, await_operation};
use crate::operate::switchover::{print_dry_run, refuse_on_problems, requested_by};
use crate::recovery::restore::{
    RestoreArgs, RestoreDestination, RestoreEndState, RestoreSelection, restore_and_replay,
    select_cluster,
};
use crate::render::output;

/// Assumed restore throughput, for estimating the duration.
const ESTIMATED_BYTES_PER_SECOND: u64 = 100 << 20;

/// Warning about unlogged tables. No backup contains their data, because PostgreSQL writes no WAL
/// for them.
const UNLOGGED_WARNING: &str = "Unlogged tables are emptied";

/// Arguments of `hactl restore --in-place`.
#[derive(Debug, Args)]
pub(crate) struct InPlaceArgs {
    /// Restore the whole cluster in place: everything after the target is discarded. Run it on the
    /// node of a member
    #[arg(long, requires = "aim")]
    pub(crate) in_place: bool,
    /// The member of this node that gets the data and becomes the primary, if there are several
    #[arg(long, value_name = "MEMBER", requires = "in_place")]
    member: Option<String>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Output of a dry run.
#[derive(Debug, Serialize)]
struct InPlacePlan {
    cluster: String,
    member: String,
    backup: String,
    /// Start of the restorable time range.
    from_unix_ms: u64,
    to_unix_ms: u64,
    /// Estimated time until the cluster switches to the restored data.
    about_ms: u64,
    /// Always true: see [`UNLOGGED_WARNING`].
    empties_unlogged_tables: bool,
    /// Checks that would refuse the restore.
    problems: Vec<v1::Check>,
}

pub(crate) async fn run(mut context: CommandContext, args: &RestoreArgs) -> Result<(), Failure> {
    let InPlaceArgs { member, consent, wait, .. } = &args.in_place;
    if !args.dry_run {
        consent.require_promptable()?;
    }
    let backup_context = args.file.read_selected()?;
    let settings = args.set.settings()?;
    let local =
        select_local_member(&backup_context, context.cluster.as_deref(), member.as_deref())?;
    let (cluster, member) = (local.cluster.to_string(), local.name.to_string());
    let request = v1::RestoreRequest {
        cluster: cluster.clone(),
        member: member.clone(),
        dry_run: true,
        requested_by: requested_by(),
        ..Default::default()
    };
    let problems = context.client.restore(request.clone()).await?.problems;
    if !args.dry_run {
        refuse_on_problems(&problems)?;
    }

    let user = OsUser::resolve(local.run_as.as_deref()).map_err(failed)?;
    let system = system_identifier(local, &user).await.or_else(|| args.system.clone());
    let (_, system) = select_cluster(&backup_context, Some(&cluster), system.as_deref()).await?;
    let repository = backup_context.open(&cluster, &system).await?;
    let choice =
        RestoreSelection::resolve(args, &backup_context, (&cluster, &system), &repository).await?;
    let target = args.target.target();
    let layout = member_layout(local)?;
    let wal_bytes = choice.plan.wal_range.to.0.saturating_sub(choice.plan.backup.start.0);
    let bytes = choice.plan.backup.data_bytes.saturating_add(wal_bytes);
    check_disk_space(&layout, choice.plan.backup.data_bytes)?;
    let plan = InPlacePlan {
        cluster: cluster.clone(),
        member: member.clone(),
        backup: choice.plan.backup.id.clone(),
        from_unix_ms: choice.plan.window.times.0.0,
        to_unix_ms: choice.plan.window.times.1.0,
        about_ms: bytes.saturating_mul(1000) / ESTIMATED_BYTES_PER_SECOND,
        empties_unlogged_tables: true,
        problems,
    };
    let estimate = output::age(plan.about_ms.max(1000));
    let data_loss = data_loss_text(&target);
    if args.dry_run {
        let would = format!(
            "{member} would get the data from backup {} within about {estimate}, and be the next primary. {data_loss}. \
             {UNLOGGED_WARNING}. Everything {} can be reached",
            plan.backup,
            choice.catalog.ranges_text(),
        );
        return print_dry_run(context.format, &plan, &would, &plan.problems);
    }
    let question = format!(
        "Take cluster {cluster} back in time? {}. {UNLOGGED_WARNING}. The cluster goes on while {member} makes the data ready, \
         for about {estimate}. Then {member} is the primary, and the others follow it. The old data is kept aside.",
        data_loss.replace("is given up", "IS GIVEN UP")
    );
    consent.ask_for_name(&question, &cluster)?;

    let backup_tablespaces =
        tablespaces(&repository.repositories, &repository.cipher, &choice.plan.backup.id)
            .await
            .map_err(failed)?;
    let external_dirs = layout
        .allocate_restore_dirs(&backup_tablespaces, BootClock.wall(), &user)
        .map_err(failed)?;
    files::ensure_dir(&layout.restored_dir(), 0o700, &user).map_err(failed)?;
    let destination = RestoreDestination {
        data: layout.restored_dir(),
        external_dirs,
        user,
        bin_dir: args.bin_dir.clone().or_else(|| local.bin_dir.clone()),
        end_state: RestoreEndState::Member,
        settings,
    };
    restore_and_replay(args, &backup_context, &repository, &choice, &destination, context.format)
        .await?;
    layout.mark_restore_complete(&destination.user).map_err(failed)?;

    let request = v1::RestoreRequest { dry_run: false, ..request };
    let started = context.client.restore(request).await?.operation;
    await_operation(context, started, wait, |finished| {
        let took = finished.ended_unix_ms.saturating_sub(finished.started_unix_ms);
        format!(
            "done: {} is primary with the restored data, after {}; `hactl aside` lists what was there before",
            finished.primary,
            output::age(took)
        )
    })
    .await
}

/// Selects the member of this node that the command applies to.
pub(crate) fn select_local_member<'a>(
    backup_context: &'a BackupContext,
    cluster: Option<&str>,
    member: Option<&str>,
) -> Result<&'a MemberConfig, Failure> {
    let Some(node) = &backup_context.node else {
        let message =
            "this machine has no node: type it on that of the member that is to get the data";
        return Err(Failure::Usage(message.to_owned()));
    };
    let is_selected = |local: &&MemberConfig| {
        cluster.is_none_or(|name| local.cluster.as_str() == name)
            && member.is_none_or(|name| local.name.as_str() == name)
    };
    let mut matching = node.members.iter().filter(is_selected);
    let all: Vec<_> = node.members.iter().map(|m| format!("{} of {}", m.name, m.cluster)).collect();
    match (matching.next(), matching.next()) {
        (Some(local), None) => Ok(local),
        (None, _) => Err(Failure::Usage(format!(
            "this node has no such member: type it on the node of the member. Here is {}",
            all.join(", ")
        ))),
        _ => Err(Failure::Usage(format!("name one by --cluster and --member: {}", all.join(", ")))),
    }
}

/// Returns the system identifier of the member's data, if it has any.
async fn system_identifier(member: &MemberConfig, user: &OsUser) -> Option<String> {
    let major = data_major_version(&member.data_dir);
    let binaries = Binaries::find(member.bin_dir.as_deref(), major, user).await.ok()?;
    let control = controldata::read(&binaries, user, &member.data_dir).await.ok()?;
    Some(control.system_id.to_string())
}

/// Returns the member's directory layout, as its agent resolves it.
fn member_layout(member: &MemberConfig) -> Result<Layout, Failure> {
    // The other directories are not used here.
    let other = || member.socket_dir.clone();
    let layout = Layout::new(member.data_dir.clone(), other(), other(), other());
    let layout = layout.and_then(|l| l.resolve_symlink()?.for_existing_data()?.for_new_data());
    layout.map_err(failed)
}

/// Refuses the restore if the data would not fit. The check is skipped if an earlier attempt left
/// files, which are reused.
fn check_disk_space(layout: &Layout, needed: u64) -> Result<(), Failure> {
    let dir = layout.restored_dir();
    let Some(parent) = dir.parent().filter(|_| !dir.exists()) else { return Ok(()) };
    let free = space(parent)?.free_bytes;
    if free >= needed {
        return Ok(());
    }
    Err(Failure::refused(
        format!(
            "the restored data takes {}, and {} are free in {}",
            output::bytes(needed),
            output::bytes(free),
            parent.display()
        ),
        "make room there; `hactl aside` lists old data directories",
    ))
}

/// Describes the data that a restore to `target` discards.
fn data_loss_text(target: &RecoveryTarget) -> String {
    match target {
        RecoveryTarget::Time(at) => {
            let ago = BootClock.wall().0.saturating_sub(at.millis().0);
            format!(
                "All that was written since {} is given up ({})",
                output::time(at.millis().0),
                output::age(ago)
            )
        }
        _ => "All that was written after the target is given up".to_owned(),
    }
}
