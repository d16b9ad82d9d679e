//! `hactl restore --in-place`: point-in-time recovery (PITR) of a whole cluster.
//!
//! The restored data is prepared next to the data of a member of this node while the cluster keeps
//! running. The restore can be aborted at any time until the operation that puts the data in place
//! starts: see `domain::restore`.

use clap::Args;
use quorate_backup::restore::{Target, tablespaces};
use quorate_config::Member;
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::disk::space;
use quorate_pb::v1;
use quorate_postgres::binaries::{Binaries, major_of};
use quorate_postgres::layout::Layout;
use quorate_postgres::os_user::OsUser;
use quorate_postgres::{controldata, files};
use serde::Serialize;

use crate::backup::{Known, failed};
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::follow::{Wait, finish};
use crate::operate::{refuse_on, report, requested_by};
use crate::restore::{Chosen, Destination, Finish, RestoreArgs, fill, wanted};
use crate::{Context, output};

/// Assumed restore throughput, for estimating the duration.
const BYTES_PER_SECOND: u64 = 100 << 20;

/// Warning about unlogged tables. No backup contains their data, because PostgreSQL writes no WAL
/// for them.
const UNLOGGED: &str = "Unlogged tables are emptied";

/// Arguments of `hactl restore --in-place`.
#[derive(Debug, Args)]
pub(super) struct InPlaceArgs {
    /// Restore the whole cluster in place: everything after the target is discarded. Run it on the
    /// node of a member
    #[arg(long, requires = "aim")]
    pub(super) in_place: bool,
    /// The member of this node that gets the data and becomes the primary, if there are several
    #[arg(long, value_name = "MEMBER", requires = "in_place")]
    member: Option<String>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    wait: Wait,
}

/// Output of a dry run.
#[derive(Debug, Serialize)]
struct Outlook {
    cluster: String,
    member: String,
    backup: String,
    /// Start of the restorable time range.
    from_unix_ms: u64,
    to_unix_ms: u64,
    /// Estimated time until the cluster switches to the restored data.
    about_ms: u64,
    /// Always true: see [`UNLOGGED`].
    empties_unlogged_tables: bool,
    /// Checks that would refuse the restore.
    problems: Vec<v1::Check>,
}

pub(super) async fn run(mut context: Context, args: &RestoreArgs) -> Result<(), Failure> {
    let InPlaceArgs { member, consent, wait, .. } = &args.in_place;
    if !args.dry_run {
        consent.possible()?;
    }
    let known = args.file.read_selected()?;
    let settings = args.set.settings()?;
    let own = member_of(&known, context.cluster.as_deref(), member.as_deref())?;
    let (cluster, member) = (own.cluster.to_string(), own.name.to_string());
    let request = v1::RestoreRequest {
        cluster: cluster.clone(),
        member: member.clone(),
        dry_run: true,
        requested_by: requested_by(),
        ..Default::default()
    };
    let problems = context.client.restore(request.clone()).await?.problems;
    if !args.dry_run {
        refuse_on(&problems)?;
    }

    let user = OsUser::resolve(own.run_as.as_deref()).map_err(failed)?;
    let system = system_of(own, &user).await.or_else(|| args.system.clone());
    let (_, system) = wanted(&known, Some(&cluster), system.as_deref()).await?;
    let place = known.open(&cluster, &system).await?;
    let choice = Chosen::of(args, &known, (&cluster, &system), &place).await?;
    let target = args.target.target();
    let layout = layout(own)?;
    let log = choice.plan.reach.to.0.saturating_sub(choice.plan.backup.start.0);
    let bytes = choice.plan.backup.data_bytes.saturating_add(log);
    has_room(&layout, choice.plan.backup.data_bytes)?;
    let outlook = Outlook {
        cluster: cluster.clone(),
        member: member.clone(),
        backup: choice.plan.backup.id.clone(),
        from_unix_ms: choice.plan.window.times.0.0,
        to_unix_ms: choice.plan.window.times.1.0,
        about_ms: bytes.saturating_mul(1000) / BYTES_PER_SECOND,
        empties_unlogged_tables: true,
        problems,
    };
    let about = output::age(outlook.about_ms.max(1000));
    let given_up = given_up(&target);
    if args.dry_run {
        let would = format!(
            "{member} would get the data from backup {} within about {about}, and be the next primary. {given_up}. \
             {UNLOGGED}. Everything {} can be reached",
            outlook.backup,
            choice.catalog.ranges_text(),
        );
        return report(context.format, &outlook, &would, &outlook.problems);
    }
    let question = format!(
        "Take cluster {cluster} back in time? {}. {UNLOGGED}. The cluster goes on while {member} makes the data ready, \
         for about {about}. Then {member} is the primary, and the others follow it. The old data is kept aside.",
        given_up.replace("is given up", "IS GIVEN UP")
    );
    consent.ask_for_name(&question, &cluster)?;

    let theirs =
        tablespaces(&place.sites, &place.seal, &choice.plan.backup.id).await.map_err(failed)?;
    let elsewhere =
        layout.provide_for_restored(&theirs, BootClock.wall(), &user).map_err(failed)?;
    files::ensure_dir(&layout.restored_dir(), 0o700, &user).map_err(failed)?;
    let to = Destination {
        data: layout.restored_dir(),
        elsewhere,
        user,
        bin_dir: args.bin_dir.clone().or_else(|| own.bin_dir.clone()),
        finish: Finish::Member,
        settings,
    };
    fill(args, &known, &place, &choice, &to, context.format).await?;
    layout.finish_restored(&to.user).map_err(failed)?;

    let request = v1::RestoreRequest { dry_run: false, ..request };
    let begun = context.client.restore(request).await?.operation;
    finish(context, begun, wait, |ended| {
        let took = ended.ended_unix_ms.saturating_sub(ended.started_unix_ms);
        format!(
            "done: {} is primary with the restored data, after {}; `hactl aside` lists what was there before",
            ended.primary,
            output::age(took)
        )
    })
    .await
}

/// Selects the member of this node that the command applies to.
pub(super) fn member_of<'a>(
    known: &'a Known,
    cluster: Option<&str>,
    member: Option<&str>,
) -> Result<&'a Member, Failure> {
    let Some(node) = &known.node else {
        let why = "this machine has no node: type it on that of the member that is to get the data";
        return Err(Failure::Usage(why.to_owned()));
    };
    let is_meant = |own: &&Member| {
        cluster.is_none_or(|name| own.cluster.as_str() == name)
            && member.is_none_or(|name| own.name.as_str() == name)
    };
    let mut meant = node.members.iter().filter(is_meant);
    let all: Vec<_> = node.members.iter().map(|m| format!("{} of {}", m.name, m.cluster)).collect();
    match (meant.next(), meant.next()) {
        (Some(own), None) => Ok(own),
        (None, _) => Err(Failure::Usage(format!(
            "this node has no such member: type it on the node of the member. Here is {}",
            all.join(", ")
        ))),
        _ => Err(Failure::Usage(format!("name one by --cluster and --member: {}", all.join(", ")))),
    }
}

/// Returns the system identifier of the member's data, if it has any.
async fn system_of(own: &Member, user: &OsUser) -> Option<String> {
    let major = major_of(&own.data_dir);
    let binaries = Binaries::find(own.bin_dir.as_deref(), major, user).await.ok()?;
    let control = controldata::read(&binaries, user, &own.data_dir).await.ok()?;
    Some(control.system_id.to_string())
}

/// Returns the member's directory layout, as its agent resolves it.
fn layout(own: &Member) -> Result<Layout, Failure> {
    // The other directories are not used here.
    let other = || own.socket_dir.clone();
    let layout = Layout::new(own.data_dir.clone(), other(), other(), other());
    let layout = layout.and_then(|l| l.followed()?.settled()?.for_new());
    layout.map_err(failed)
}

/// Refuses the restore if the data would not fit. The check is skipped if an earlier attempt left
/// files, which are reused.
fn has_room(layout: &Layout, needed: u64) -> Result<(), Failure> {
    let dir = layout.restored_dir();
    let Some(above) = dir.parent().filter(|_| !dir.exists()) else { return Ok(()) };
    let free = space(above)?.free_bytes;
    if free >= needed {
        return Ok(());
    }
    Err(Failure::refused(
        format!(
            "the restored data takes {}, and {} are free in {}",
            output::bytes(needed),
            output::bytes(free),
            above.display()
        ),
        "make room there; `hactl aside` lists old data directories",
    ))
}

/// Describes the data that a restore to `target` discards.
fn given_up(target: &Target) -> String {
    match target {
        Target::Time(at) => {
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
