//! `hactl cluster demote`: stops the cluster's primary, and then promotes the source.

use clap::Args;
use quorate_domain::plan::SWITCHOVER_LAG_BYTES_MAX;
use quorate_domain::state::SynchronousMode;
use quorate_pb::v1::{self, SourceAction, SourceStage};
use quorate_postgres::source::inventory::Inventory;
use quorate_types::Lsn;
use tokio::time::{Instant, sleep};

use super::collations::{ComparedCollations, FinalCheck, located};
use super::manager::Manager;
use super::servers::{LocalMember, Server, Servers};
use super::side::{CutoverSide, POLL_INTERVAL};
use super::{
    CutoverOptions, SourceKind, checks, command, fence, find_source, import, permit, print_result,
    quorate,
};
use crate::CommandContext;
use crate::failure::Failure;
use crate::recovery::standby_cluster;
use crate::render::output;
use crate::render::progress::Progress;

const RESUME_HINT: &str = "the cluster is demoted, so neither side may accept writes: run the command \
    again; if the source is lost, keep it down and run `hactl cluster promote --accept-data-loss`";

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
    let Some((mut side, kind)) = found else {
        return standby_cluster::demote(context, common).await;
    };
    let consent = (!common.dry_run).then_some(common.consent);
    consent.as_ref().map_or(Ok(()), |consent| consent.require_promptable())?;
    let local = LocalMember::load(file, &side)?;
    if kind == SourceKind::Quorate {
        let mut other = quorate::open(&context, &side, options.source_config.as_deref()).await?;
        quorate::switch_over(
            [&mut side, &mut other],
            quorate::Direction::Demote,
            &local,
            options,
            consent,
        )
        .await?;
    } else {
        let command = ("--promote-command", promote_command);
        let manager = Manager::open(&side, &local, kind, options, command).await?;
        return_to_foreign(&mut side, &local, manager, args).await?;
    }
    if common.dry_run {
        return print_result(context.format, &side, "would be demoted");
    }
    let follows =
        |side: &CutoverSide| side.stage() == SourceStage::Following && side.has_writable_source();
    side.wait_for("the source's primary", follows).await.map_err(with_resume_hint)?;
    if kind != SourceKind::Quorate {
        fence::unfence_source(&side, &local).await?;
    }
    print_result(
        context.format,
        &side,
        &format!("was demoted, and follows {}", side.source().primary),
    )
}

fn with_resume_hint(failure: Failure) -> Failure {
    Failure::refused(failure.summary(), RESUME_HINT)
}

async fn return_to_foreign(
    side: &mut CutoverSide,
    local: &LocalMember,
    mut manager: Manager,
    DemoteArgs { common, options, .. }: &DemoteArgs,
) -> Result<(), Failure> {
    check_demotion(side, local, &manager, options).await?;
    let (spec, _) = side.spec().await?;
    let rules = import::rules_checksum(&spec.hba, &spec.ident);
    if side.config().manager.get(import::RULES_KEY).is_some_and(|imported| *imported != rules) {
        output::note(
            "warning: the cluster's access rules have changed since their import, and the source keeps its own",
        )?;
    }
    let [mut quorum, _] = import::imported_quorum(side);
    if let Some((wanted, _)) = manager.patroni().and_then(|patroni| patroni.write_quorum()) {
        // Its standbys may have been taken over or stopped since.
        let servers = Servers::connect(local, side, &side.config().addresses).await?.reached;
        quorum = wanted.min(u32::try_from(servers.len().saturating_sub(1)).unwrap_or(u32::MAX));
    }
    if spec.synchronous != SynchronousMode::Async && quorum < spec.write_quorum {
        output::note(&format!(
            "warning: commits on the source wait for {quorum} standbys, and the cluster has write_quorum = {}",
            spec.write_quorum
        ))?;
    }
    if common.dry_run {
        return side
            .await_ready(&v1::ChangeSourceRequest { dry_run: true, ..request(side, options) })
            .await;
    }
    common.consent.ask(&format!("Demote cluster {}, and promote its source?", side.name()))?;
    if matches!(side.stage(), SourceStage::Holding | SourceStage::Fenced) {
        side.send(side.request(SourceAction::Abort)).await?;
    }
    let Some((candidates, servers)) = await_candidates(side, local, &mut manager).await? else {
        return Ok(());
    };
    let check = if side.stage() == SourceStage::Promoted {
        let mut collations = None;
        // The prompt and the wait can take long.
        check_demotion(side, local, &manager, options).await?;
        if let Some(primary) = side.primary() {
            let primary = local.connect(&primary.address).await?.session;
            collations = ComparedCollations::read(local, side, &primary, &candidates).await?;
        }
        side.await_ready(&request(side, options)).await?;
        manager.check_again(side).await?;
        FinalCheck::NewCollations(collations)
    } else {
        FinalCheck::AllCollations
    };
    release(side, options).await?;
    let round = side.source().round;
    side.wait_for("the source to replay the last WAL record", |side| {
        side.source().round != round || behind(side, &candidates, 0).is_none()
    })
    .await
    .map_err(with_resume_hint)?;
    // In a later round, a promotion of the cluster may have begun.
    if side.source().round != round {
        return Err(Failure::refused("another cutover has intervened", "see `hactl status`"));
    }
    check.run(local, side, &candidates).await.map_err(with_resume_hint)?;
    let holder = permit::take(side).await.map_err(with_resume_hint)?;
    if let Err(failure) = fence::set(&servers.reached, false).await {
        _ = permit::give_back(side, &holder).await;
        return Err(with_resume_hint(failure));
    }
    let promoted = match &mut manager {
        Manager::Patroni(patroni) => patroni.promote().await,
        Manager::Command(option, line) => command::run(option, line, side.timeout).await,
    };
    // A request that failed here may still arrive there, so its permit is kept.
    promoted.map_err(with_resume_hint)?;
    permit::give_back(side, &holder).await.or_else(|failure| {
        output::note(&format!(
            "warning: the next promotion needs --revoke-permits: {}",
            failure.summary()
        ))
    })
}

/// Checks that the demotion of the cluster's primary, if any, would lose nothing, and that the source
/// could commit afterward.
async fn check_demotion(
    side: &CutoverSide,
    local: &LocalMember,
    manager: &Manager,
    options: &CutoverOptions,
) -> Result<(), Failure> {
    // Patroni chooses its own candidates, and in synchronous mode also the synchronous standbys.
    let patroni = manager.patroni();
    if side.stage() == SourceStage::Promoted {
        let mut problems = Vec::new();
        for server in Servers::connect(local, side, &side.config().addresses).await?.reached {
            if patroni.is_none_or(|it| it.is_candidate(&server.session.address.to_string())) {
                problems.extend(server.session.replay_delay().await?);
            }
            if patroni.is_none_or(|it| it.write_quorum().is_none()) {
                problems.extend(server.session.missing_standbys().await?);
            }
        }
        checks::refuse_any(&problems)?;
    }
    let Some(member) = side.primary().filter(|_| side.stage() == SourceStage::Promoted) else {
        return Ok(());
    };
    let primary = local.connect(&member.address).await?.session;
    checks::refuse_any(&checks::trust_files(local, &primary, &side.config().addresses).await?)?;
    let backlog_limit = checks::archive_backlog_limit(SourceKind::Quorate, options);
    checks::await_archiver(side, &primary, backlog_limit).await?;
    let inventory = primary.inventory().await?;
    checks::refuse_any(&checks::losses(&inventory, options.discard_unlogged))?;
    let servers = Servers::connect(local, side, &side.config().addresses).await?;
    check_hosts(&inventory, &servers, manager).await
}

/// Refuses if a server that the source may promote lacks a collation version or an extension.
async fn check_hosts(
    inventory: &Inventory,
    source: &Servers,
    manager: &Manager,
) -> Result<(), Failure> {
    let mut problems = Vec::new();
    for Server { session, .. } in &source.reached {
        if manager.patroni().is_none_or(|it| it.is_candidate(&session.address.to_string())) {
            problems.extend(located(session, &inventory.problems_of(&session.inventory().await?)));
        }
    }
    checks::refuse_any(&problems)
}

/// Waits until every server that the source may promote has nearly caught up, and returns their
/// addresses with sessions on all servers. Returns `None` if the source needs no promotion.
async fn await_candidates(
    side: &mut CutoverSide,
    local: &LocalMember,
    manager: &mut Manager,
) -> Result<Option<(Vec<String>, Servers)>, Failure> {
    let (started, mut progress) = (Instant::now(), Progress::new(side.format));
    // A small lag proves nothing: replay pauses until a restart if a limit such as max_wal_senders is
    // too low.
    let flushed = |side: &CutoverSide| {
        side.primary().and_then(|primary| primary.flush_lsn.parse::<Lsn>().ok())
    };
    let mut target = None;
    loop {
        side.refresh().await?;
        target = target.or(flushed(side));
        let written =
            flushed(side).zip(target).map_or(0, |(now, then)| now.0.saturating_sub(then.0));
        let mut candidates = side.config().addresses;
        let servers = Servers::connect(local, side, &candidates).await?;
        // A server that restarts meanwhile fails this, and is waited for below.
        let mut obstacle = manager.admit(side, &servers).await.err().map(|e| e.summary());
        let mut is_promoted = servers.primary().is_some() || side.has_writable_source();
        if let Manager::Patroni(patroni) = manager {
            patroni.refresh().await?;
            candidates.retain(|at| patroni.is_candidate(at));
            if is_promoted || !patroni.has_leader() || candidates.is_empty() {
                obstacle = Some("Patroni has no standby leader".to_owned());
            }
            is_promoted = !patroni.is_standby_cluster();
        }
        match (is_promoted, side.status.phase()) {
            (true, v1::ClusterPhase::Following) => return Ok(None),
            (true, _) => {
                let hint =
                    "both sides may have accepted writes: stop the source, and compare the data";
                return Err(Failure::refused("the source was promoted beside the cluster", hint));
            }
            (false, _) => {}
        }
        // A server without a session would keep its write fence.
        let has_session =
            |at: &String| servers.reached.iter().any(|s| s.session.address.to_string() == *at);
        if !candidates.iter().all(has_session) {
            obstacle = Some(servers.errors.join("; "));
        }
        let Some(obstacle) =
            obstacle.or_else(|| behind(side, &candidates, written.min(SWITCHOVER_LAG_BYTES_MAX)))
        else {
            return Ok(Some((candidates, servers)));
        };
        if started.elapsed() > side.timeout {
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
fn behind(side: &CutoverSide, candidates: &[String], slack: u64) -> Option<String> {
    let source = side.source();
    let lsn = |text: &String| text.parse::<Lsn>().map_or(0, |lsn| lsn.0);
    // The source may have failed over just before its demotion.
    let timeline = match side.status.phase() {
        v1::ClusterPhase::Following if source.end_lsn.is_empty() => {
            source.servers.iter().map(|server| server.timeline).fold(side.status.epoch, u64::max)
        }
        _ => side.status.epoch,
    };
    let members = side.own_members().filter(|member| member.epoch == timeline);
    let servers = source.servers.iter().filter(|server| server.timeline == timeline);
    let newest = match (side.primary(), lsn(&source.end_lsn)) {
        (Some(primary), _) if primary.flush_lsn.is_empty() => {
            return Some(format!("the LSN of {} is unknown", primary.name));
        }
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

pub(super) fn request(side: &CutoverSide, options: &CutoverOptions) -> v1::ChangeSourceRequest {
    v1::ChangeSourceRequest {
        timeout_ms: options.timeout_ms(),
        protect_unlogged_tables: !options.discard_unlogged,
        protect_logical_slots: true,
        ..side.request(SourceAction::Demote)
    }
}

/// Stops the cluster's primary, if any, and waits until its source may be promoted.
pub(super) async fn release(
    side: &mut CutoverSide,
    options: &CutoverOptions,
) -> Result<(), Failure> {
    let round = match side.stage() {
        SourceStage::Demoting | SourceStage::Released => side.source().round,
        _ => side.send(request(side, options)).await.map_err(|failure| {
            Failure::refused(failure.summary(), "run the command again to continue")
        })?,
    };
    let has_ended =
        |side: &CutoverSide| side.source().round >= round && side.stage() != SourceStage::Demoting;
    // The demotion cannot be canceled, and has its own deadline. Unattended, it would leave no primary.
    while let Err(failure) = side.wait_for("the primary to stop", has_ended).await {
        side.refresh().await.map_err(|_| failure)?;
    }
    match side.stage() {
        SourceStage::Released => Ok(()),
        _ => Err(Failure::refused(
            "the demotion was aborted, and the primary role has not moved",
            "see `hactl history`, and run the command again",
        )),
    }
}
