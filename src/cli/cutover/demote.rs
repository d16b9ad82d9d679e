//! `hactl cluster demote`: stops the cluster's primary, and then promotes the source.

use clap::Args;
use quorate_pb::v1::{self, SourceAction, SourceStage};
use quorate_types::Lsn;
use tokio::time::{Instant, sleep};

use super::manager::Manager;
use super::servers::{LocalMember, Servers};
use super::site::{POLL_INTERVAL, Site};
use super::{CutoverOptions, SourceKind, checks, command, find_source, print_result, quorate};
use crate::CommandContext;
use crate::failure::Failure;
use crate::recovery::standby_cluster;
use crate::render::progress::Progress;

const RESUME_HINT: &str = "the cluster is demoted, so neither side may accept writes: run the command \
    again; if the source is lost, keep it down and run `hactl cluster promote --accept-data-loss`";
/// Replay lag up to which a server of the source is ready for the cutover.
const LAG_BYTES_MAX: u64 = 16 << 20;

/// Arguments of `hactl cluster demote`.
#[derive(Debug, Args)]
pub(crate) struct DemoteArgs {
    #[command(flatten)]
    common: standby_cluster::DemoteArgs,
    /// For a source other than Patroni or Quorate: a shell command that promotes its former primary
    #[arg(long, value_name = "COMMAND", conflicts_with = "source_config")]
    promote_command: Option<String>,
    #[command(flatten)]
    options: CutoverOptions,
}

pub(crate) async fn run(mut context: CommandContext, args: &DemoteArgs) -> Result<(), Failure> {
    let DemoteArgs { common, promote_command, options } = args;
    let (name, file) = (common.name.as_deref(), &common.file.config);
    let found = find_source(&mut context, name, file, options, promote_command.is_some()).await?;
    let Some((mut site, kind)) = found else {
        return standby_cluster::demote(context, common).await;
    };
    let consent = (!common.dry_run).then_some(common.consent);
    consent.as_ref().map_or(Ok(()), |consent| consent.require_promptable())?;
    let local = LocalMember::load(file, site.name())?;
    if kind == SourceKind::Quorate {
        let mut other = quorate::open(&context, &site, options.source_config.as_deref()).await?;
        quorate::switch_over([&mut site, &mut other], &local, options, consent).await?;
    } else {
        let command = ("--promote-command", promote_command);
        let manager = Manager::open(&site, &local, kind, options, command).await?;
        return_to_foreign(&mut site, &local, manager, args).await?;
    }
    if common.dry_run {
        return print_result(context.format, &site, "would be demoted");
    }
    let follows = |site: &Site| site.stage() == SourceStage::Following && has_writable_source(site);
    site.wait_for("the source's primary", follows).await.map_err(with_resume_hint)?;
    print_result(
        context.format,
        &site,
        &format!("was demoted, and follows {}", site.source().primary),
    )
}

fn with_resume_hint(failure: Failure) -> Failure {
    Failure::refused(failure.summary(), RESUME_HINT)
}

fn has_writable_source(site: &Site) -> bool {
    site.source().servers.iter().any(|server| server.is_primary)
}

async fn return_to_foreign(
    site: &mut Site,
    local: &LocalMember,
    mut manager: Manager,
    DemoteArgs { common, options, .. }: &DemoteArgs,
) -> Result<(), Failure> {
    if let Some(member) = site.primary().filter(|_| site.stage() == SourceStage::Promoted) {
        let inventory = local.connect(&member.address).await?.session.inventory().await?;
        checks::refuse_any(&checks::losses(&inventory, options.discard_unlogged))?;
    }
    if common.dry_run {
        return site
            .await_ready(&v1::ChangeSourceRequest { dry_run: true, ..request(site, options) })
            .await;
    }
    common.consent.ask(&format!("Demote cluster {}, and promote its source?", site.name()))?;
    if matches!(site.stage(), SourceStage::Holding | SourceStage::Fenced) {
        site.send(site.request(SourceAction::Abort)).await?;
    }
    let Some(candidates) = await_candidates(site, local, &mut manager).await? else {
        return Ok(());
    };
    if site.stage() == SourceStage::Promoted {
        site.await_ready(&request(site, options)).await?;
    }
    release(site, options).await?;
    let round = site.source().round;
    site.wait_for("the source to replay the last WAL record", |site| {
        site.source().round != round || behind(site, &candidates, 0).is_none()
    })
    .await
    .map_err(with_resume_hint)?;
    // In a later round, a promotion of the cluster may have begun.
    if site.source().round != round {
        return Err(Failure::refused("another cutover has intervened", "see `hactl status`"));
    }
    let promoted = match &mut manager {
        Manager::Patroni(patroni) => patroni.promote().await,
        Manager::Command(option, line) => command::run(option, line, site.timeout).await,
    };
    promoted.map_err(with_resume_hint)
}

/// Waits until every server that the source may promote has nearly caught up, and returns their
/// addresses. Returns `None` if the source needs no promotion.
async fn await_candidates(
    site: &mut Site,
    local: &LocalMember,
    manager: &mut Manager,
) -> Result<Option<Vec<String>>, Failure> {
    let (started, mut progress) = (Instant::now(), Progress::new(site.format));
    // A small lag proves nothing: replay pauses until a restart if a limit such as max_wal_senders is
    // too low.
    let flushed =
        |site: &Site| site.primary().and_then(|primary| primary.flush_lsn.parse::<Lsn>().ok());
    let mut target = None;
    loop {
        site.refresh().await?;
        target = target.or(flushed(site));
        let written =
            flushed(site).zip(target).map_or(0, |(now, then)| now.0.saturating_sub(then.0));
        let mut candidates = site.config().addresses;
        let servers = Servers::connect(local, site, &candidates).await?;
        // A server that restarts meanwhile fails this, and is waited for below.
        let mut obstacle = manager.admit(site, &servers).await.err().map(|e| e.summary());
        let mut is_promoted = servers.primary().is_some() || has_writable_source(site);
        if let Manager::Patroni(patroni) = manager {
            patroni.refresh().await?;
            candidates
                .retain(|at| patroni.members.iter().any(|m| m.address == *at && m.is_candidate));
            if is_promoted || !patroni.has_leader() || candidates.is_empty() {
                obstacle = Some("Patroni has no standby leader".to_owned());
            }
            is_promoted = !patroni.is_standby_cluster();
        }
        match (is_promoted, site.status.phase()) {
            (true, v1::ClusterPhase::Following) => return Ok(None),
            (true, _) => {
                let hint =
                    "both sides may have accepted writes: stop the source, and compare the data";
                return Err(Failure::refused("the source was promoted beside the cluster", hint));
            }
            (false, _) => {}
        }
        let Some(obstacle) =
            obstacle.or_else(|| behind(site, &candidates, written.min(LAG_BYTES_MAX)))
        else {
            return Ok(Some(candidates));
        };
        if started.elapsed() > site.timeout {
            let hint = "repair the source, and run the command again; `hactl cluster follow` \
                        changes the list of its servers";
            return Err(Failure::refused(format!("the source is not ready: {obstacle}"), hint));
        }
        progress.show(&format!("waiting: {obstacle}"));
        sleep(4 * POLL_INTERVAL).await;
    }
}

/// Describes the first of `candidates` that lacks more than `slack` bytes of the newest WAL on either
/// side.
fn behind(site: &Site, candidates: &[String], slack: u64) -> Option<String> {
    let source = site.source();
    let lsn = |text: &String| text.parse::<Lsn>().map_or(0, |lsn| lsn.0);
    // The source may have failed over just before its demotion.
    let timeline = match site.status.phase() {
        v1::ClusterPhase::Following if source.end_lsn.is_empty() => {
            source.servers.iter().map(|server| server.timeline).fold(site.status.epoch, u64::max)
        }
        _ => site.status.epoch,
    };
    let members = site.own_members().filter(|member| member.epoch == timeline);
    let servers = source.servers.iter().filter(|server| server.timeline == timeline);
    let newest = match (site.primary(), lsn(&source.end_lsn)) {
        (Some(primary), _) => lsn(&primary.flush_lsn),
        (None, end @ 1..) => end,
        (None, 0) => {
            let all = members.map(|m| &m.replay_lsn).chain(servers.clone().map(|s| &s.lsn));
            all.map(lsn).fold(0, u64::max)
        }
    };
    let is_ready = |address: &&String| {
        servers
            .clone()
            .any(|s| s.address == **address && lsn(&s.lsn).saturating_add(slack) >= newest)
    };
    let address = candidates.iter().find(|address| !is_ready(address))?;
    Some(match source.servers.iter().find(|s| s.address == *address && !s.error.is_empty()) {
        Some(server) => format!("{address}: {}", server.error),
        None => format!("{address} has not caught up on timeline {timeline}"),
    })
}

pub(super) fn request(site: &Site, options: &CutoverOptions) -> v1::ChangeSourceRequest {
    v1::ChangeSourceRequest {
        timeout_ms: options.timeout_ms(),
        ..site.request(SourceAction::Demote)
    }
}

/// Stops the cluster's primary, if any, and waits until its source may be promoted.
pub(super) async fn release(site: &mut Site, options: &CutoverOptions) -> Result<(), Failure> {
    let round = match site.stage() {
        SourceStage::Demoting | SourceStage::Released => site.source().round,
        _ => site.send(request(site, options)).await.map_err(|failure| {
            Failure::refused(failure.summary(), "run the command again to continue")
        })?,
    };
    let has_ended =
        |site: &Site| site.source().round >= round && site.stage() != SourceStage::Demoting;
    site.wait_for("the primary to stop", has_ended).await?;
    match site.stage() {
        SourceStage::Released => Ok(()),
        _ => Err(Failure::refused(
            "the demotion was aborted, and the primary role has not moved",
            "see `hactl history`, and run the command again",
        )),
    }
}
