//! `hactl cluster promote` and `demote`: move the primary role of a cluster between data centers.
//!
//! Each data center has its own control plane, and both use the same backup repositories. The
//! repositories record which one owns the cluster: only the owner writes to them, and a promotion
//! takes ownership. A demotion stops the cluster here, archives all its WAL and releases ownership;
//! the token gives the end of that WAL. The standby cluster's data is then adopted like any other
//! data.

mod preflight;

use std::cmp::Ordering::{Equal, Greater, Less};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::Args;
use quorate_backup::base::Backups;
use quorate_backup::daemon::configuration::Current;
use quorate_backup::daemon::follow::{is_of, refill};
use quorate_backup::daemon::promotion::FollowerPause;
use quorate_backup::daemon::recover::{Order, Watched, recover};
use quorate_backup::daemon::spool::is_in_use;
use quorate_backup::keep::Place;
use quorate_backup::log::{Reach, Shipper, Source};
use quorate_backup::restore::{self, Target, find};
use quorate_backup::{Keys, Owner, Sites};
use quorate_config::{Config, Member};
use quorate_pb::v1::{self, ClusterPhase};
use quorate_postgres::adopt::end_of_checkpoint;
use quorate_postgres::binaries::{Binaries, major_of};
use quorate_postgres::controldata::{self, ClusterState, ControlData};
use quorate_postgres::history;
use quorate_postgres::os_user::OsUser;
use quorate_postgres::standalone::{self, Settings};
use quorate_types::{Epoch, Lsn, Timeline};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use self::preflight::Configuration;
use crate::backup::{File, Known, failed, watched};
use crate::clusters::{send, send_adoption};
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::in_place::member_of;
use crate::operate::{refuse_on, requested_by};
use crate::restore::reach;
use crate::{Context, output};

/// Delay after which two concurrent promotions can see each other.
const SETTLE: Duration = Duration::from_secs(2);
/// Timeout for PostgreSQL to stop here, which includes flushing its buffers.
const STOP: Duration = Duration::from_secs(1800);
/// Timeout for each step that waits for the agents or the control plane.
const STEP: Duration = Duration::from_secs(120);
const LOOK: Duration = Duration::from_millis(300);

/// Arguments of `hactl cluster promote`.
#[derive(Debug, Args)]
pub(super) struct PromoteArgs {
    /// The cluster. Default: --cluster, else that of this node's member
    name: Option<String>,
    /// The token that `hactl cluster demote` printed in the other data center
    #[arg(long, value_name = "TOKEN", value_parser = Token::read, conflicts_with = "accept_data_loss")]
    token: Option<Token>,
    /// The other data center is lost: continue with the WAL that it had sent
    #[arg(long)]
    accept_data_loss: bool,
    /// The member of this node that becomes the primary, if there are several
    #[arg(long, value_name = "MEMBER")]
    member: Option<String>,
    /// Set a PostgreSQL parameter of the promoted cluster, such as shared_buffers=2GB. May be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    set: Vec<String>,
    /// Only check the token and the configuration, without a test start of PostgreSQL
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    file: File,
}

/// Arguments of `hactl cluster demote`.
#[derive(Debug, Args)]
pub(super) struct DemoteArgs {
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
    file: File,
}

/// The end of the WAL of a demoted cluster. A standby cluster with less WAL must not be promoted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Token {
    timeline: Timeline,
    end: Lsn,
}

impl Token {
    /// Parses `TIMELINE:LSN`.
    fn read(text: &str) -> Result<Self, String> {
        let wrong = || "is no token: it looks like 7:0/3A0001C8".to_owned();
        let (timeline, end) = text.trim().split_once(':').ok_or_else(wrong)?;
        let timeline = timeline.parse().map(Timeline).map_err(|_| wrong())?;
        Ok(Self { timeline, end: end.parse().map_err(|_| wrong())? })
    }

    /// Returns what is missing if the archived WAL does not extend to this token.
    fn missing(self, reach: &Reach) -> Option<String> {
        let lineage = &reach.lineage;
        let at = lineage.0.iter().position(|epoch| epoch.epoch.timeline() == self.timeline);
        let until = at.map(|at| lineage.0.get(at + 1).map_or(reach.to, |next| next.start));
        match until {
            Some(until) if until >= self.end => None,
            Some(until) => Some(format!(
                "the sites have the log of timeline {} until {until}, and it ends at {}",
                self.timeline, self.end
            )),
            None => Some(format!("the sites have no log of timeline {}", self.timeline)),
        }
    }
}

impl std::fmt::Display for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.timeline, self.end)
    }
}

/// A member of this node with its data directory and its cluster's repository.
struct Here<'a> {
    node: &'a Config,
    own: &'a Member,
    cluster: String,
    user: OsUser,
    binaries: Binaries,
    control: ControlData,
    place: Place,
    owner: Option<Owner>,
}

impl<'a> Here<'a> {
    async fn of(
        known: &'a Known,
        name: Option<&str>,
        member: Option<&str>,
    ) -> Result<Self, Failure> {
        let own = member_of(known, name, member)?;
        let Some(node) = &known.node else { return Err(failed("this machine has no node")) };
        if !own.follow {
            let mend = "set follow = true in [[member]] on every node of the cluster, and restart hanode there";
            let text = format!("member {} does not follow another data centre", own.name);
            return Err(Failure::refused(text, mend));
        }
        // `pg_control` is the last file that a restore puts in place.
        if !own.data_dir.join("global/pg_control").exists() {
            let text = format!("the data of member {} is not there yet", own.name);
            let mend =
                "see `hactl status`: wait for it, or type it on a node whose member has its data";
            return Err(Failure::refused(text, mend));
        }
        let user = OsUser::resolve(own.run_as.as_deref()).map_err(failed)?;
        let major = major_of(&own.data_dir);
        let binaries =
            Binaries::find(own.bin_dir.as_deref(), major, &user).await.map_err(failed)?;
        let control = controldata::read(&binaries, &user, &own.data_dir).await.map_err(failed)?;
        let cluster = own.cluster.to_string();
        let place = known.open(&cluster, &control.system_id.to_string()).await?;
        let owner = place.sites.owner().await.map_err(failed)?;
        Ok(Self { node, own, cluster, user, binaries, control, place, owner })
    }

    /// Returns the control plane that owns the repository, or an empty string if none does.
    fn leader(&self) -> &str {
        self.owner.as_ref().map_or("", |owner| &owner.control_plane)
    }

    fn owner(&self, control_plane: &str) -> Owner {
        Owner {
            cluster: self.cluster.clone(),
            system: self.control.system_id.to_string(),
            control_plane: control_plane.to_owned(),
        }
    }

    async fn control(&self) -> Result<ControlData, Failure> {
        controldata::read(&self.binaries, &self.user, &self.own.data_dir).await.map_err(failed)
    }

    /// Returns a job that replays all WAL up to the end of `timeline`.
    fn order<'b>(&'b self, timeline: Timeline, program: &'b Path) -> Order<'b> {
        Order {
            data: &self.own.data_dir,
            others: &[],
            target: Target::Latest,
            inclusive: true,
            cut: None,
            timeline,
            segment_bytes: self.control.segment_bytes,
            binaries: &self.binaries,
            user: &self.user,
            program,
        }
    }

    /// Waits until no PostgreSQL runs on the data.
    async fn stopped(&self, context: &Context) -> Result<(), Failure> {
        let data = &self.own.data_dir;
        let begun = Instant::now();
        let stopped = async {
            while is_in_use(data) {
                if begun.elapsed() > STOP {
                    return Err(failed(format!(
                        "PostgreSQL does not stop: see {}",
                        data.display()
                    )));
                }
                sleep(LOOK).await;
            }
            Ok(())
        };
        watched(stopped, context.format, || "PostgreSQL stops".to_owned()).await
    }
}

/// Output of a promotion or its dry run.
#[derive(Debug, Serialize)]
struct Promoted {
    cluster: String,
    member: String,
    /// All transactions committed up to this time are included.
    until_unix_ms: u64,
}

pub(super) async fn promote(mut context: Context, args: &PromoteArgs) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.possible()?;
    }
    let known = args.file.read()?;
    let name = args.name.as_deref().or(context.cluster.as_deref());
    let own = member_of(&known, name, args.member.as_deref())?;
    let (cluster, member) = (own.cluster.to_string(), own.name.to_string());
    let status = context.client.status(&cluster).await?;
    if status.clusters.first().is_some_and(|c| c.phase() != ClusterPhase::AwaitingMembers) {
        let text = format!("cluster {cluster} is led here already");
        return Err(Failure::refused(text, "see `hactl status`"));
    }
    if !args.dry_run && own.follow && restore::is_unfinished(&own.data_dir) {
        let finished = finish_restore(&known, own);
        watched(finished, context.format, || "the data is restored".to_owned()).await?;
    }
    let here = Here::of(&known, Some(&cluster), Some(&member)).await?;
    here.place.keys.require_newest().map_err(failed)?;
    let sent = reach(&here.place).await?;
    let ours = here.node.control_plane.clone();
    if here.leader() != ours {
        may_lead(&here, args, &sent)?;
    }
    if is_astray(&here, &here.control, &sent) {
        // Check that a usable backup exists before the other data center is deposed.
        newest_backup(&here.place, &sent).await?;
    }
    if sent.cut().is_some() {
        output::note(&format!("warning: the WAL after {} is damaged or missing", sent.to))?;
    }
    let mut configuration = Configuration::load(&mut context, &here, &args.set).await?;
    configuration.submit(&mut context, &cluster, true).await?;
    if let Some(status) = status.clusters.first() {
        preflight::check_members(status, &member, &configuration)?;
    }
    let promoted =
        Promoted { cluster: cluster.clone(), member: member.clone(), until_unix_ms: sent.until.0 };
    let until = output::time(sent.until.0);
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

    let state_dir = here.node.member_state_dir(here.own);
    let pause = FollowerPause::request(&state_dir);
    let _pause =
        watched(pause, context.format, || "the standby stops".to_owned()).await.map_err(failed)?;
    here.stopped(&context).await?;
    if here.leader() != ours {
        let proof = prove(&mut context, &known, &here, &mut configuration, args).await;
        if proof.is_err() {
            // The follower must not start with a value of --set that was just refused.
            let _ = standalone::detach(&here.own.data_dir, &here.user, Some(&Settings::default()));
            output::note(
                "The repositories have not changed their owner, and this member follows again.",
            )?;
        }
        proof?;
    }

    let newest = reach(&here.place).await?.timeline().max(here.control().await?.newest_timeline());
    take(&known, &here, &ours, newest).await?;
    // The other data center may have written more WAL until it was deposed.
    let (control, sent) = (here.control().await?, reach(&here.place).await?);
    let promoted = Promoted { until_unix_ms: sent.until.0, ..promoted };
    let until = output::time(sent.until.0);
    // An earlier attempt may have completed the recovery already.
    if control.state != ClusterState::ShutDown || control.timeline <= sent.timeline() {
        let first = Timeline(here.place.sites.first_timeline().await.map_err(failed)?);
        let aligned = align(&known, &here, &control, &sent, first);
        let comparing = || "data and sites are compared".to_owned();
        let newest = watched(aligned, context.format, comparing).await?;
        configuration.install(&here)?;
        let program = std::env::current_exe()?;
        let order = Order { cut: sent.cut(), ..here.order(newest, &program) };
        let (wal, next) = (here.own.data_dir.join("pg_wal"), Timeline(newest.0 + 1));
        match history::fill_below(&wal, newest, first.max(next), &here.user) {
            // An earlier attempt has used this timeline ID, so PostgreSQL takes the next one.
            Ok(_) | Err(history::Error::Taken { .. }) => {}
            Err(error) => return Err(failed(error)),
        }
        let replay = Watched::default();
        let how_far = || format!("log: {} files", replay.files.load(Ordering::Relaxed));
        let replayed = recover(&order, &here.place, &replay);
        watched(replayed, context.format, how_far).await.map_err(failed)?;
    } else {
        configuration.install(&here)?;
    }
    configuration.submit(&mut context, &cluster, false).await?;
    adopt(&mut context, &cluster, &member).await?;
    output::value(context.format, &promoted, || {
        format!(
            "cluster {cluster} is led here, and {member} is its primary, with everything until {until}"
        )
    })
}

/// Verifies that the promotion can complete, while the repositories still belong to their previous
/// owner.
async fn prove(
    context: &mut Context,
    known: &Known,
    here: &Here<'_>,
    configuration: &mut Configuration,
    args: &PromoteArgs,
) -> Result<(), Failure> {
    let (control, sent) = (here.control().await?, reach(&here.place).await?);
    // A primary's own timeline that the repository does not know was never this cluster's.
    let is_forked = control.newest_timeline() > sent.timeline() && !control.state.is_standby();
    if is_forked || is_astray(here, &control, &sent) {
        let restored = restore_newest(known, here.own, &here.place, &sent);
        watched(restored, context.format, || "the newest backup is restored".to_owned()).await?;
    }
    configuration.install(here)?;
    configuration.submit(context, &here.cluster, true).await?;
    let required = args.token.map_or(Lsn(0), |token| token.end);
    preflight::rehearse(context, here, configuration, &sent, required).await?;
    preflight::check_adoption(context, here).await?;
    // The replay may have taken hours, in which the cluster was promoted elsewhere.
    let owner = here.place.sites.owner().await.map_err(failed)?;
    match owner
        .filter(|owner| !owner.control_plane.is_empty() && owner.control_plane != here.leader())
    {
        None => Ok(()),
        Some(owner) => Err(Failure::refused(
            format!(
                "cluster {} was promoted in control plane {} meanwhile",
                here.cluster, owner.control_plane
            ),
            "promote it in one data center only",
        )),
    }
}

/// Checks whether the archived WAL does not continue from this data, either because the data has
/// WAL that the other data center discarded or because it ends before a gap.
fn is_astray(here: &Here<'_>, control: &ControlData, reach: &Reach) -> bool {
    let (timeline, end) = (control.newest_timeline(), control.replayed());
    let is_ancestor = || is_of(&reach.lineage, &here.own.data_dir, &here.binaries, control);
    match timeline.cmp(&reach.timeline()) {
        Less => end < reach.from || !is_ancestor(),
        Equal => end < reach.from,
        Greater => false,
    }
}

/// Brings the data directory and the repositories to the same WAL history, and returns its
/// timeline. WAL that only the member has is uploaded. Timelines from `first` on belong to this
/// data center.
async fn align(
    known: &Known,
    here: &Here<'_>,
    control: &ControlData,
    reach: &Reach,
    first: Timeline,
) -> Result<Timeline, Failure> {
    let (timeline, end, newest) = (control.newest_timeline(), control.replayed(), reach.timeline());
    // An earlier attempt has replayed everything and started this timeline.
    if timeline > newest && timeline >= first {
        return Ok(timeline);
    }
    // Any other later timeline came from a repository that is lost.
    if (timeline == newest && end > reach.to) || (timeline > newest && control.state.is_standby()) {
        // The promotion's checkpoint would remove this WAL.
        ship(here, &here.node.control_plane, timeline, end).await?;
        return Ok(timeline);
    }
    if is_astray(here, control, reach) {
        restore_newest(known, here.own, &here.place, reach).await?;
    }
    Ok(newest)
}

async fn newest_backup(place: &Place, reach: &Reach) -> Result<String, Failure> {
    let backups = Backups::read(&place.sites, &place.seal).await.map_err(failed)?.readable;
    match find(&backups, std::slice::from_ref(reach), &Target::Latest, &place.doubted().await) {
        Ok((choice, _)) => Ok(choice.backup.id.clone()),
        Err(refusal) => Err(failed(format!(
            "{refusal}, in the other data centre. If that is lost, `hactl restore` brings back what the sites have before \
             their gap"
        ))),
    }
}

async fn restore_newest(
    known: &Known,
    own: &Member,
    place: &Place,
    reach: &Reach,
) -> Result<(), Failure> {
    let user = OsUser::resolve(own.run_as.as_deref()).map_err(failed)?;
    let backup = newest_backup(place, reach).await?;
    refill(&own.data_dir, &user, known.backup.threads, place, &backup).await.map_err(failed)
}

/// Finishes a restore that an earlier attempt left incomplete. Once this control plane owns the
/// repositories, nothing else would.
async fn finish_restore(known: &Known, own: &Member) -> Result<(), Failure> {
    let ours = known.node.as_ref().map(|node| &node.control_plane);
    for (cluster, system) in known.places(Some(own.cluster.as_str())).await? {
        let (sites, _) = known.sites.answering().await.map_err(failed)?;
        let owner = sites.below(&format!("{cluster}/{system}")).owner().await.map_err(failed)?;
        if owner.is_some_and(|owner| Some(&owner.control_plane) == ours) {
            let place = known.open(&cluster, &system).await?;
            return restore_newest(known, own, &place, &reach(&place).await?).await;
        }
    }
    Ok(())
}

/// Refuses the promotion if another data center owns the cluster or some of its WAL is missing.
fn may_lead(here: &Here<'_>, args: &PromoteArgs, reach: &Reach) -> Result<(), Failure> {
    let (cluster, leader) = (&here.cluster, here.leader());
    if args.accept_data_loss {
        return Ok(());
    }
    let lost = "if that data centre is lost, use --accept-data-loss";
    if !leader.is_empty() {
        let text = format!("cluster {cluster} is led by control plane {leader}");
        let mend = format!("end it there with `hactl cluster demote`, and give its token; {lost}");
        return Err(Failure::refused(text, mend));
    }
    let Some(token) = args.token else {
        let text = format!("cluster {cluster} was demoted: its token is missing");
        let mend = format!("give --token as `hactl cluster demote` has printed it; {lost}");
        return Err(Failure::refused(text, mend));
    };
    match token.missing(reach) {
        None => Ok(()),
        Some(why) => Err(Failure::refused(why, "wait until the sites have all of it")),
    }
}

/// Makes this control plane the owner of the repositories. From then on the other one cannot write
/// to them, and local members stop following.
async fn take(known: &Known, here: &Here<'_>, ours: &str, newest: Timeline) -> Result<(), Failure> {
    if here.leader() != ours {
        here.place.sites.take_over(here.owner(ours), newest.0).await.map_err(failed)?;
        sleep(SETTLE).await;
    }
    let owner = here.place.sites.owner().await.map_err(failed)?;
    if owner.as_ref() != Some(&here.owner(ours)) {
        let text =
            format!("cluster {} is promoted in another data centre at this moment", here.cluster);
        return Err(Failure::refused(text, "promote it in one of them only"));
    }
    if let Some(key) = &known.key {
        // From now on, the secret of this control plane also decrypts the backups.
        let sites = here.place.sites.claim(here.owner(ours)).await.map_err(failed)?;
        let secrets: Vec<_> = known.secrets.iter().map(String::as_bytes).collect();
        Keys::typed(&sites, key, &secrets).await.map_err(failed)?;
    }
    Ok(())
}

/// Has the control plane adopt the data, and waits for the primary.
async fn adopt(context: &mut Context, cluster: &str, member: &str) -> Result<(), Failure> {
    let request = v1::AdoptClusterRequest {
        cluster: cluster.to_owned(),
        primary: member.to_owned(),
        requested_by: requested_by(),
        dry_run: true,
        alone: true,
    };
    let begun = Instant::now();
    loop {
        let problems = send_adoption(context, &request).await?.problems;
        if problems.is_empty() {
            break;
        }
        if begun.elapsed() > STEP {
            refuse_on(&problems)?;
        }
        sleep(LOOK).await;
    }
    send_adoption(context, &v1::AdoptClusterRequest { dry_run: false, ..request }).await?;
    let begun = Instant::now();
    while begun.elapsed() < STEP {
        let status = context.client.status(cluster).await;
        if status.is_ok_and(|status| status.clusters.iter().any(|c| !c.primary.is_empty())) {
            return Ok(());
        }
        sleep(LOOK).await;
    }
    Err(Failure::refused(
        "the primary is not open for writes yet",
        "see `hactl status` and `hactl explain`",
    ))
}

/// Output of a demotion.
#[derive(Debug, Serialize)]
struct Demoted {
    cluster: String,
    /// The token for `hactl cluster promote`, or `None` if another data center already owns the
    /// cluster.
    token: Option<String>,
}

pub(super) async fn demote(mut context: Context, args: &DemoteArgs) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.possible()?;
    }
    let known = args.file.read()?;
    let name = args.name.as_deref().or(context.cluster.as_deref());
    let here = Here::of(&known, name, args.member.as_deref()).await?;
    let (cluster, ours) = (here.cluster.clone(), here.node.control_plane.as_str());
    // Another data center may have been promoted because this one was presumed lost. The cluster
    // here has then been removed automatically, or is about to be. An earlier attempt may also have
    // removed it.
    let deposed = !here.leader().is_empty() && here.leader() != ours;
    let runs = is_there(&mut context, &cluster).await?;
    let request = v1::RemoveClusterRequest {
        cluster: cluster.clone(),
        force: true,
        requested_by: requested_by(),
        dry_run: true,
    };
    if runs {
        if !deposed {
            on_primary(&mut context, &here).await?;
        }
        refuse_on(&send(&mut context, &request).await?.problems)?;
    }
    if args.dry_run {
        let demoted = Demoted { cluster: cluster.clone(), token: None };
        return output::value(context.format, &demoted, || {
            format!("cluster {cluster} would end here")
        });
    }
    let question = match deposed {
        true => format!(
            "Have cluster {cluster} follow control plane {}? What was written here and is not there IS GIVEN UP.",
            here.leader()
        ),
        false => format!(
            "End cluster {cluster} here? Nobody can write to it until it is promoted in another data centre, or here again."
        ),
    };
    args.consent.ask_for_name(&question, &cluster)?;
    if runs && !deposed {
        store_configuration(&mut context, &here).await?;
    }
    if runs {
        send(&mut context, &v1::RemoveClusterRequest { dry_run: false, ..request }).await?;
    }
    here.stopped(&context).await?;
    let token = if deposed { None } else { Some(give_up(&here, ours).await?) };
    let request = v1::CreateClusterRequest {
        cluster: cluster.clone(),
        specification: String::new(),
        requested_by: requested_by(),
    };
    let call =
        |mut c: quorate_client::Connection, request| async move { c.create_cluster(request).await };
    context.client.ask(false, &request, call).await?;
    let demoted = Demoted { cluster: cluster.clone(), token: token.map(|token| token.to_string()) };
    output::value(context.format, &demoted, || match &demoted.token {
        Some(token) => format!(
            "cluster {cluster} has ended here. Promote it in the other data centre, on the node of a member:\n\n  \
             hactl cluster promote {cluster} --token {token}\n"
        ),
        None => format!("cluster {cluster} follows control plane {}", here.leader()),
    })
}

/// Makes sure that the other data center gets a change of the configuration that was made a moment ago.
async fn store_configuration(context: &mut Context, here: &Here<'_>) -> Result<(), Failure> {
    let ours = &here.node.control_plane;
    if here.leader() != ours {
        return Ok(());
    }
    let status = context.client.status(&here.cluster).await?;
    let epoch = Epoch(status.clusters.first().map_or(0, |cluster| cluster.epoch));
    let current = Current::fetch(&mut context.client, &here.cluster).await.map_err(failed)?;
    let stored = current.to_stored(ours, here.node.clusters.get(&here.own.cluster));
    let sites = here.place.sites.claim(here.owner(ours)).await.map_err(failed)?;
    let written = quorate_backup::configuration::store(&sites, &here.place.seal, epoch, &stored);
    written.await.map(drop).map_err(failed)
}

/// Checks whether the control plane has the cluster. Refuses if it is a standby cluster, which
/// awaits its members.
async fn is_there(context: &mut Context, cluster: &str) -> Result<bool, Failure> {
    let status = context.client.status("").await?;
    let mut found = status.clusters.iter().filter(|c| c.name == cluster);
    match found.next().map(v1::Cluster::phase) {
        Some(ClusterPhase::AwaitingMembers) => Err(Failure::refused(
            format!("cluster {cluster} is not led here"),
            "see `hactl status`",
        )),
        found => Ok(found.is_some()),
    }
}

/// Refuses unless the local member is the primary, because only the primary's disk has the end of
/// the WAL.
async fn on_primary(context: &mut Context, here: &Here<'_>) -> Result<(), Failure> {
    let status = context.client.status(&here.cluster).await?;
    let primary = status.clusters.first().map(|c| c.primary.clone()).unwrap_or_default();
    if primary == here.own.name.as_str() {
        return Ok(());
    }
    match primary.as_str() {
        "" => Err(Failure::refused("the cluster has no primary now", "see `hactl status`")),
        primary => Err(Failure::refused(
            format!("the primary is {primary}"),
            "type it on the node of that member, or switch over to one of this node first",
        )),
    }
}

/// Uploads the member's WAL that the repositories lack, as their owner.
async fn ship(here: &Here<'_>, ours: &str, timeline: Timeline, end: Lsn) -> Result<Sites, Failure> {
    let wal = here.own.data_dir.join("pg_wal");
    let source = Source { wal, user: here.user.clone(), segment_bytes: here.control.segment_bytes };
    let sites = here.place.sites.claim(here.owner(ours)).await.map_err(failed)?;
    let shipper = Shipper::begin(sites.clone(), here.place.seal.clone(), source, timeline, end);
    let mut shipper = shipper.await.map_err(failed)?;
    while shipper.until() < end {
        shipper.ship(end).await.map_err(failed)?;
    }
    Ok(sites)
}

/// Uploads the remaining WAL and releases ownership of the repositories.
async fn give_up(here: &Here<'_>, ours: &str) -> Result<Token, Failure> {
    let control = here.control().await?;
    if control.state != ClusterState::ShutDown {
        let text =
            format!("PostgreSQL was not shut down in order in {}", here.own.data_dir.display());
        return Err(Failure::refused(
            text,
            "create the cluster again, and adopt this data: see install.md",
        ));
    }
    let (timeline, major) = (control.newest_timeline(), here.binaries.major());
    let end = end_of_checkpoint(control.checkpoint, control.segment_bytes, major);
    if here.leader() == ours {
        let sites = ship(here, ours, timeline, end).await?;
        sites.give_up(here.owner(ours)).await.map_err(failed)?;
    }
    Ok(Token { timeline, end })
}

#[cfg(test)]
mod tests {
    use quorate_domain::lineage::Lineage;
    use quorate_types::{Epoch, WallMillis};

    use super::*;

    #[test]
    fn a_token_says_how_much_log_is_wanted() {
        let token = Token::read(" 5:0/3000148\n").unwrap();
        assert_eq!(token.to_string(), "5:0/3000148");
        for wrong in ["", "5", "x:0/1", "5:7", "5:0/1/2"] {
            assert!(Token::read(wrong).is_err(), "{wrong}");
        }
        let lineage = Lineage::root(Epoch(2)).with(Epoch(5), Lsn(0x200_0000));
        let reach = |to| Reach {
            lineage: lineage.clone(),
            from: Lsn(0),
            to: Lsn(to),
            until: WallMillis(0),
            is_cut: false,
        };
        assert_eq!(token.missing(&reach(0x300_0148)), None);
        assert!(token.missing(&reach(0x300_0147)).unwrap().contains("ends at 0/3000148"));
        let older = Token { timeline: Timeline(2), end: Lsn(0x200_0001) };
        assert!(older.missing(&reach(0x400_0000)).is_some());
        assert!(
            Token { timeline: Timeline(3), ..older }.missing(&reach(0)).unwrap().contains("no log")
        );
    }
}
