//! `hactl restore`: a data directory as the cluster was at some moment, on this machine.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::Args;
use quorate_backup::base::{Backups, Progress as Bytes, Summary};
use quorate_backup::keep::Place;
use quorate_backup::log::{self, Reach};
use quorate_backup::restore::{self, Target, Window, find};
use serde::Serialize;

use super::backup::{File, Known, failed, files, is_of_member, watched};
use super::failure::Failure;
use super::in_place::InPlaceArgs;
use super::output::{self, Format};
use super::when;
use crate::backups::recover::{Order, Watched, halt, recover};
use crate::client::Client;
use crate::domain::types::{Lsn, Timeline, WallMillis};
use crate::postgres::binaries::Binaries;
use crate::postgres::controldata;
use crate::postgres::history;
use crate::postgres::os_user::OsUser;
use crate::postgres::restored::Elsewhere;

/// Longest wait for the control plane, which a restore can do without.
const ANSWER: Duration = Duration::from_secs(10);

const NO_LOG: &str = "there is no log that leads there";

/// Arguments of `hactl restore`.
#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    /// The data directory: a new one, an empty one, or an old one of the same cluster, of which what fits is kept
    #[arg(
        long,
        value_name = "DIR",
        required_unless_present = "in_place",
        conflicts_with = "in_place"
    )]
    into: Option<PathBuf>,
    /// Where tablespaces go, each into a directory with its number. Default: where they were
    #[arg(long, value_name = "DIR", conflicts_with = "in_place")]
    tablespaces: Option<PathBuf>,
    #[command(flatten)]
    pub(super) in_place: InPlaceArgs,
    #[command(flatten)]
    pub(super) target: Aim,
    /// Stop just before the target instead of just behind it
    #[arg(long, requires = "aim")]
    pub(super) before: bool,
    /// The timeline (epoch) to follow, where it is not the newest
    #[arg(long, value_name = "NUMBER")]
    pub(super) timeline: Option<u32>,
    /// The base backup to begin with, as `hactl backup list` names it. Default: the nearest good one
    #[arg(long, value_name = "BACKUP")]
    backup: Option<String>,
    /// Only say which backup would be taken, and what can be reached
    #[arg(long)]
    pub(super) dry_run: bool,
    /// The user that PostgreSQL runs as. Default: `run_as` of the node, else postgres
    #[arg(long, value_name = "USER")]
    run_as: Option<String>,
    /// PostgreSQL's programs, where they are not found
    #[arg(long, value_name = "DIR")]
    pub(super) bin_dir: Option<PathBuf>,
    /// The system identifier, where several clusters had this name
    #[arg(long, value_name = "NUMBER")]
    pub(super) system: Option<String>,
    #[command(flatten)]
    pub(super) file: File,
}

/// How far; without any of these, to the end of the log.
#[derive(Debug, Args)]
#[group(id = "aim", multiple = false)]
pub(super) struct Aim {
    /// A moment, such as "2026-12-01 12:00:00+01" or 2026-12-01T11:00:00Z
    #[arg(long, value_name = "TIME", value_parser = when::moment)]
    time: Option<u64>,
    /// A position in the log, such as 0/3000148
    #[arg(long, value_name = "LSN")]
    lsn: Option<Lsn>,
    /// A restore point that pg_create_restore_point() made
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// A transaction
    #[arg(long, value_name = "NUMBER")]
    xid: Option<u64>,
}

impl Aim {
    pub(super) fn target(&self) -> Target {
        let time = self.time.map(|at| Target::Time(WallMillis(at)));
        let name = self.name.clone().map(Target::Name);
        let target = time.or(self.lsn.map(Target::Lsn)).or(name);
        target.or(self.xid.map(Target::Transaction)).unwrap_or(Target::Latest)
    }
}

/// What was restored, or would be.
#[derive(Debug, Serialize)]
struct Restored {
    cluster: String,
    backup: String,
    into: PathBuf,
    from_unix_ms: u64,
    to_unix_ms: u64,
}

/// Where a restore goes, and as what.
pub(super) struct Destination {
    pub(super) data: PathBuf,
    /// What of it lies elsewhere, if not where it was.
    pub(super) elsewhere: Elsewhere,
    pub(super) user: OsUser,
    pub(super) bin_dir: Option<PathBuf>,
    /// Whether it becomes the data of a member: then its log ends at the target, and it is promoted by the cluster.
    pub(super) of_member: bool,
}

pub(super) async fn run(
    args: &RestoreArgs,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let Some(into) = args.into.clone() else {
        return Err(Failure::Usage("name a directory by --into, or give --in-place".to_owned()));
    };
    let known = args.file.read()?;
    if let Some(member) = is_of_member(&known, &into) {
        return Err(Failure::refused(
            format!("{} is the data directory of member {member}", into.display()),
            "restore beside it, or take the whole cluster back with --in-place",
        ));
    }
    let (cluster, system) = wanted(&known, cluster, args.system.as_deref()).await?;
    let place = known.open(&cluster, &system).await?;
    let choice = Chosen::of(args, &known, (&cluster, &system), &place).await?;
    let window = choice.window.times;
    let restored = Restored {
        cluster,
        backup: choice.backup.id.clone(),
        into: into.clone(),
        from_unix_ms: window.0.0,
        to_unix_ms: window.1.0,
    };
    if args.dry_run {
        return output::value(format, &restored, || {
            format!(
                "{} would be restored from backup {}; everything from {} to {} can be reached\n",
                restored.cluster,
                restored.backup,
                output::time(window.0.0),
                output::time(window.1.0)
            )
        });
    }
    let of_node = known.node.as_ref().and_then(|node| node.members.first()?.run_as.clone());
    let user = args.run_as.clone().or(of_node);
    let to = Destination {
        data: into,
        elsewhere: Elsewhere::default(),
        user: OsUser::resolve(user.as_deref()).map_err(failed)?,
        bin_dir: args.bin_dir.clone(),
        of_member: false,
    };
    fill(args, &known, &place, &choice, &to, format).await?;
    output::value(format, &restored, || {
        format!(
            "{} is ready: a server that was shut down in order. Start it to look at the data, or see the manual \
             (restore.md) for how a cluster is made of it\n",
            restored.into.display()
        )
    })
}

/// Which of the clusters is meant.
pub(super) async fn wanted(
    known: &Known,
    cluster: Option<&str>,
    system: Option<&str>,
) -> Result<(String, String), Failure> {
    let mut places = known.places(cluster).await?;
    places.retain(|(_, of)| system.is_none_or(|system| system == of));
    match places.as_slice() {
        [one] => Ok(one.clone()),
        [] => Err(failed("there are no backups of it")),
        many => {
            let list: Vec<_> =
                many.iter().map(|(name, of)| format!("{name} (system {of})")).collect();
            let list = list.join(", ");
            Err(Failure::Usage(format!("name one by --cluster and --system: {list}")))
        }
    }
}

/// What the newest log reaches.
pub(super) async fn reach(place: &Place) -> Result<Reach, Failure> {
    place.reach().await.map_err(failed)?.ok_or_else(|| failed(NO_LOG))
}

/// The way to a target.
pub(super) struct Chosen {
    pub(super) backup: Summary,
    pub(super) reach: Reach,
    /// What else the same log leads to.
    pub(super) window: Window,
    /// What to begin with if that backup turns out to be damaged.
    instead: Option<String>,
}

impl Chosen {
    pub(super) async fn of(
        args: &RestoreArgs,
        known: &Known,
        of: (&str, &str),
        place: &Place,
    ) -> Result<Self, Failure> {
        let backups = Backups::read(&place.sites, &place.seal).await.map_err(failed)?.readable;
        let log = reaches(args, known, of, place).await?;
        let (target, doubted) = (args.target.target(), place.doubted().await);
        let among = match &args.backup {
            None => &backups[..],
            Some(id) => {
                std::slice::from_ref(backups.iter().find(|b| b.id == *id).ok_or_else(|| {
                    Failure::refused(format!("there is no backup {id}"), "see `hactl backup list`")
                })?)
            }
        };
        let (choice, reach) = find(among, &log, &target, &doubted).map_err(failed)?;
        if reach.is_cut && target == Target::Latest {
            output::note(&format!(
                "the log at the sites has a gap from {} on: this restore ends there, and LACKS WHAT WAS COMMITTED \
                 AFTER {}, or some time before that",
                reach.to,
                output::time(reach.until.0)
            ))?;
        }
        if reach.is_cut && matches!(target, Target::Transaction(_) | Target::Name(_)) {
            output::note(&format!(
                "the log at the sites has a gap from {} on: the restore fails if its target does not lie before that",
                reach.to
            ))?;
        }
        // Newer ones refer to what it has.
        let older: Vec<_> = backups.iter().filter(|b| b.id < choice.backup.id).cloned().collect();
        let instead = find(&older, std::slice::from_ref(reach), &target, &doubted).ok();
        if let (Target::Name(_), Some((other, _))) = (&target, &instead) {
            output::note(&format!(
                "a restore point of before {} is not found from backup {}: for that add --backup {}",
                output::time(choice.backup.ended.0),
                choice.backup.id,
                other.backup.id
            ))?;
        }
        Ok(Self {
            backup: choice.backup.clone(),
            reach: reach.clone(),
            window: choice.window,
            instead: instead.map(|(other, _)| other.backup.id.clone()),
        })
    }

    /// Why its files did not come, with another way if there is one.
    fn failure(&self, error: &restore::Error) -> Failure {
        match (error, &self.instead) {
            (restore::Error::Site(quorate_backup::Error::Damaged { .. }), Some(other)) => failed(
                format!("{error}. An older backup leads there as well: add --backup {other}"),
            ),
            _ => failed(error),
        }
    }
}

/// What a restore can reach. While nobody writes, the sites hear nothing: then only the cluster knows that they have
/// everything until now.
async fn reaches(
    args: &RestoreArgs,
    known: &Known,
    of: (&str, &str),
    place: &Place,
) -> Result<Vec<Reach>, Failure> {
    let timeline = args.timeline.map(Timeline);
    let mut found = place.reaches(timeline).await.map_err(failed)?;
    let newest = found.first().ok_or_else(|| failed(NO_LOG))?;
    let is_later = matches!(args.target.target(), Target::Time(at) if at > newest.until);
    // The end of the log may be at a site that does not answer.
    let has_all = place.sites.health().len() == known.backup.sites.len();
    if is_later
        && has_all
        && timeline.is_none()
        && let Some(until) = sent_until(known, of).await
    {
        // Anew: it has to have what was sent before the cluster said so.
        found = place.reaches(None).await.map_err(failed)?;
        if let Some(newest) = found.first_mut() {
            newest.until = until.max(newest.until);
        }
    }
    Ok(found)
}

/// Until when the sites have everything, as `hactl status` says on this node.
async fn sent_until(known: &Known, (cluster, system): (&str, &str)) -> Option<WallMillis> {
    let endpoints = crate::backups::endpoints(known.node.as_ref()?);
    let status = Client::new(&endpoints, ANSWER).ok()?.status(cluster).await.ok()?;
    let cluster = status.clusters.iter().find(|cluster| cluster.system_id == system)?;
    cluster.backups.as_ref()?.until_unix_ms.map(WallMillis)
}

/// Has a restored server take a timeline that the sites do not know, and their owner does not reach soon: a cluster that
/// is made of it can go on with them.
async fn leave_timelines(order: &Order<'_>, place: &Place) -> Result<(), Failure> {
    let newest = log::timelines(&place.sites).await.map_err(failed)?.pop_last();
    let next = place.sites.free_timeline(newest.unwrap_or(order.timeline).0).await;
    let (wal, next) = (order.data.join("pg_wal"), Timeline(next.map_err(failed)?));
    history::fill_below(&wal, order.timeline, next, order.user).map(drop).map_err(failed)
}

pub(super) async fn fill(
    args: &RestoreArgs,
    known: &Known,
    place: &Place,
    chosen: &Chosen,
    to: &Destination,
    format: Format,
) -> Result<(), Failure> {
    let (Chosen { backup, reach, .. }, user) = (chosen, &to.user);
    let binaries = Binaries::find(to.bin_dir.as_deref(), Some(backup.version / 10_000), user);
    let binaries = binaries.await.map_err(failed)?;
    if let Some(damage) = backup.damage() {
        output::note(&damage)?;
    }
    let members = known.node.iter().flat_map(|node| &node.members);
    let job = restore::Job {
        data: to.data.clone(),
        backup: backup.id.clone(),
        tablespaces: to.elsewhere.tablespaces.clone(),
        tablespaces_below: args.tablespaces.clone(),
        wal: to.elsewhere.wal.clone(),
        others: members.map(|member| member.data_dir.clone()).collect(),
        owner: Some((user.uid(), user.gid())),
        threads: known.backup.threads,
        ..restore::Job::default()
    };
    let progress = Arc::new(Bytes::default());
    let restored = restore::restore(&job, &place.sites, &place.seal, &progress);
    watched(restored, format, || files(&progress)).await.map_err(|error| chosen.failure(&error))?;
    let control = controldata::read(&binaries, user, &to.data).await.map_err(failed)?;
    let program = std::env::current_exe()?;
    let order = Order {
        data: &to.data,
        others: &job.others,
        target: args.target.target(),
        inclusive: !args.before,
        cut: reach.cut(),
        timeline: reach.timeline(),
        segment_bytes: control.segment_bytes,
        binaries: &binaries,
        user,
        program: &program,
    };
    if !to.of_member {
        leave_timelines(&order, place).await?;
    }
    let replay = Watched::default();
    let all = reach.to.0.saturating_sub(backup.start.0).div_ceil(control.segment_bytes);
    let how_far = || {
        let files = replay.files.load(Ordering::Relaxed);
        format!("log: {files} files of {all} at most")
    };
    let replayed = async {
        match to.of_member {
            true => halt(&order, place, &replay).await.map(drop),
            false => recover(&order, place, &replay).await,
        }
    };
    watched(replayed, format, how_far).await.map_err(failed)?;
    match replay.is_at_end() {
        true => {
            output::note("the sites have no commit after that time: all their log was replayed")
        }
        false => Ok(()),
    }
}
