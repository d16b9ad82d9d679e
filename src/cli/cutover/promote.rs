//! `hactl cluster promote`: demotes the source for good, and then promotes the cluster.

use std::time::Duration;

use clap::Args;
use quorate_client::Error;
use quorate_pb::v1::{self, SourceAction, SourceStage};
use quorate_postgres::source::{Demoter, SourceSession};
use tokio::time::{Instant, sleep};

use super::collations::ComparedCollations;
use super::manager::Manager;
use super::patroni::Patroni;
use super::servers::{LocalMember, Server, Servers};
use super::side::{CutoverSide, LAG_RULE, POLL_INTERVAL};
use super::{
    CutoverOptions, SourceKind, archive, checks, command, fence, find_source, import, print_result,
    quorate,
};
use crate::CommandContext;
use crate::failure::Failure;
use crate::recovery::standby_cluster;
use crate::render::output;

/// A standby does not run with lower values than its primary.
pub(super) const STANDBY_LIMITS: [&str; 5] = [
    "max_connections",
    "max_locks_per_transaction",
    "max_prepared_transactions",
    "max_wal_senders",
    "max_worker_processes",
];
/// Time for which a hold is requested again. Under load, the lag varies from one report to the next.
const HOLD_RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// Arguments of `hactl cluster promote`.
#[derive(Debug, Args)]
pub(crate) struct PromoteArgs {
    #[command(flatten)]
    common: standby_cluster::PromoteArgs,
    /// For a source other than Patroni or Quorate: a shell command that disables its failover, and
    /// restarts its primary as a standby in fast mode
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["token", "accept_data_loss", "source_config"])]
    stop_command: Option<String>,
    /// With --accept-data-loss: state that no server which is starting or rejects the login is a primary
    #[arg(long, requires = "accept_data_loss")]
    primary_is_down: bool,
    #[command(flatten)]
    options: CutoverOptions,
}

pub(crate) async fn run(mut context: CommandContext, args: &PromoteArgs) -> Result<(), Failure> {
    let PromoteArgs { common, stop_command, options, .. } = args;
    let (name, file) = (common.name.as_deref(), &common.file.config);
    let found = find_source(&mut context, name, file, options, stop_command.is_some()).await?;
    let Some((mut side, kind)) = found else {
        return standby_cluster::promote(context, common).await;
    };
    if common.token.is_some() || common.member.is_some() || !common.set.is_empty() {
        let message =
            "--token, --member and --set apply only to a promotion from a backup repository";
        return Err(Failure::Usage(message.to_owned()));
    }
    let consent = (!common.dry_run).then_some(common.consent);
    consent.as_ref().map_or(Ok(()), |consent| consent.require_promptable())?;
    let local = LocalMember::load(file, &side)?;
    if side.stage() == SourceStage::Fenced && !common.dry_run {
        // The control plane finishes or aborts an interrupted run that got this far.
        side.wait_for("the promotion in progress", |side| side.stage() != SourceStage::Fenced)
            .await?;
    }
    if side.stage() == SourceStage::Promoted {
        await_primary(&mut side).await?;
        if kind != SourceKind::Quorate && !common.dry_run {
            let servers = Servers::connect(&local, &side, &side.config().addresses).await?;
            fence::fence_source(&mut side, &servers).await?;
            archive::take_over_backlog(&side, &local, &servers).await?;
        }
    } else if common.accept_data_loss {
        force(&mut side, &local, kind, args).await?;
    } else if kind == SourceKind::Quorate {
        let mut other = quorate::open(&context, &side, options.source_config.as_deref()).await?;
        quorate::switch_over(
            [&mut other, &mut side],
            quorate::Direction::Promote,
            &local,
            options,
            consent,
        )
        .await?;
    } else {
        replace_foreign(&mut side, &local, kind, args).await?;
    }
    let text = match side.primary() {
        Some(primary) => format!("was promoted: {} is its primary", primary.name),
        None => "would be promoted".to_owned(),
    };
    print_result(context.format, &side, &text)
}

async fn replace_foreign(
    side: &mut CutoverSide,
    local: &LocalMember,
    kind: SourceKind,
    PromoteArgs { common, stop_command, options, .. }: &PromoteArgs,
) -> Result<(), Failure> {
    let config = side.config();
    let mut manager =
        Manager::open(side, local, kind, options, ("--stop-command", stop_command)).await?;
    let servers = Servers::connect_all(local, side).await?;
    // Without a primary, this continues a cutover.
    if servers.primary().is_none() && side.source().servers.iter().any(|server| server.is_primary) {
        servers.require_all()?;
    }
    if !servers.errors.is_empty() {
        return Err(Failure::refused(
            format!(
                "a server of the source would get no write fence: {}",
                servers.errors.join("; ")
            ),
            "start it; or retire it, remove any member with its address, and run `hactl cluster follow`; \
             if it was the primary, return to the source with `hactl cluster demote` next",
        ));
    }
    if let Manager::Patroni(patroni) = &manager
        && servers.primary().is_none()
        && !patroni.is_standby_cluster()
    {
        return Err(Failure::refused(
            "the source has no primary",
            "wait until Patroni has one again",
        ));
    }
    if !common.dry_run {
        manager.admit(side, &servers).await?;
    }
    await_members(side, options, common.dry_run).await?;
    check_source(side, local, &manager, &servers, options).await?;
    checks::shared_host(&servers, &side.own_addresses()?).await?;
    if common.dry_run {
        return Ok(());
    }
    common.consent.ask(&format!("Demote the source, and promote cluster {}?", side.name()))?;
    let primary = servers.primary().map(|server| &*server.session);
    let backlog_limit = checks::archive_backlog_limit(kind, options);
    let mut checked = Vec::new();
    if let Some(server @ Server { session: primary, .. }) = servers.primary() {
        // The prompt can take long, and so can each wait.
        checks::refuse_any(&import::verify(side, local, server, manager.patroni()).await?)?;
        let imported = import::checksum_in_cutover(side, local, server, manager.patroni()).await?;
        prepare_demotion(side, local, &mut manager, &servers, primary).await?;
        primary.checkpoint(side.timeout).await?;
        checks::await_archiver(side, primary, backlog_limit).await?;
        // The next check lists these directories, so the pause needs to list only those that change.
        if !options.discard_unlogged {
            checked = primary.directory_stamps().await?;
        }
        checks::refuse_any(&primary_problems(side, local, primary, options).await?)?;
        if import::checksum_in_cutover(side, local, server, manager.patroni()).await? != imported {
            return Err(Failure::refused(import::CHANGED, ""));
        }
        // This one writes only what was changed since the first.
        primary.checkpoint(side.timeout).await?;
    }
    await_members(side, options, false).await?;
    let mut collations = None;
    if let Some(primary) = primary {
        checks::await_archiver(side, primary, backlog_limit).await?;
        collations =
            ComparedCollations::read(local, side, primary, &side.member_addresses()).await?;
    }
    // A server that has failed meanwhile would abort the cutover after the source's demotion.
    Servers::connect(local, side, &config.addresses).await?.require_all()?;
    manager.check_again(side).await?;
    // A command may merely stop or restart the primary, so that must prove to be a standby.
    let mut round = hold(side, options, primary.filter(|_| kind == SourceKind::Patroni)).await?;
    let demoted = async {
        demote_foreign(side, local, options, &mut manager, &servers, &checked, &mut round).await?;
        if let Some(collations) = collations {
            fence::fence_standbys(side, local, &config.addresses, round).await?;
            collations.verify(local, side, &config.addresses, None).await?;
        }
        Ok((String::new(), 0))
    };
    let demoted = demoted.await;
    finish(side, round, demoted).await?;
    let servers = Servers::connect_all(local, side).await?;
    fence::fence_source(side, &servers).await?;
    archive::take_over_backlog(side, local, &servers).await?;
    checks::warn_of_late_losses(local, side, &servers, primary, options).await
}

/// Configures the source so that it can follow the cluster.
async fn prepare_demotion(
    side: &CutoverSide,
    local: &LocalMember,
    manager: &mut Manager,
    servers: &Servers,
    primary: &SourceSession,
) -> Result<(), Failure> {
    let limits = missing_limits(side, local, primary).await?;
    if let Manager::Patroni(patroni) = manager {
        return patroni.set_parameters(&limits).await;
    }
    for Server { session, .. } in &servers.reached {
        for (name, value) in &limits {
            session.alter_system(name, &value.to_string()).await?;
        }
    }
    let (upstream, login) = (side.own_addresses()?, &local.credentials.replication);
    command::set_upstream(primary, &upstream, login, side.config().encryption_required).await
}

/// Returns a failure that names the commands that continue.
pub(super) fn interrupted(side: &CutoverSide, message: String) -> Failure {
    let resume = "the source may be demoted, so that neither side accepts writes: run the command \
        again to continue";
    let hint = match SourceKind::of(&side.config()) {
        None | Some(SourceKind::Quorate) => resume.to_owned(),
        Some(_) => format!("{resume}, or `hactl cluster demote` to return to the source"),
    };
    Failure::refused(message, hint)
}

async fn check_source(
    side: &mut CutoverSide,
    local: &LocalMember,
    manager: &Manager,
    servers: &Servers,
    options: &CutoverOptions,
) -> Result<(), Failure> {
    let (mut problems, mut limits, mut restore_command) = (Vec::new(), Vec::new(), None);
    if let Some(Server { session, .. }) = servers.primary() {
        match manager.patroni() {
            Some(patroni) => restore_command = patroni.restore_command(servers).await?,
            None => limits = missing_limits(side, local, session).await?,
        }
    }
    let demoter = match manager.patroni() {
        Some(_) => Demoter::Manager { restore_command: restore_command.as_deref() },
        None => Demoter::Cutover { limits: &limits },
    };
    for server in &servers.reached {
        problems.extend(server.session.demotion_problems(demoter).await?);
    }
    let Some(primary) = servers.primary() else {
        return check_demoted_source(side, local, servers, options, problems).await;
    };
    for Server { session, .. } in servers.reached.iter().filter(|server| !server.state.is_primary) {
        // Servers usually share an archive, and would all report the same file.
        if problems.is_empty() {
            problems.extend(session.archived_timeline_problem(primary.state.timeline).await?);
        }
    }
    // The promotion ends this risk.
    for text in primary.session.unsafe_settings().await? {
        output::note(&format!("warning: {text}"))?;
    }
    problems.extend(primary_problems(side, local, &primary.session, options).await?);
    problems.extend(import::verify(side, local, primary, manager.patroni()).await?);
    checks::refuse_any(&problems)
}

async fn primary_problems(
    side: &CutoverSide,
    local: &LocalMember,
    primary: &SourceSession,
    options: &CutoverOptions,
) -> Result<Vec<String>, Failure> {
    let inventory = primary.inventory().await?;
    let mut problems = checks::losses(&inventory, options.discard_unlogged);
    problems.extend(checks::members(local, side, &inventory).await?);
    problems.extend(checks::trust_files(local, primary, &side.member_addresses()).await?);
    problems.extend(primary.fence_problems().await?);
    problems.extend(checks::diverged_members(local, side, primary).await?);
    Ok(problems)
}

/// The source may have been demoted by hand, and not by a run that has passed the checks.
async fn check_demoted_source(
    side: &mut CutoverSide,
    local: &LocalMember,
    servers: &Servers,
    options: &CutoverOptions,
    mut problems: Vec<String>,
) -> Result<(), Failure> {
    let address = side.source().primary;
    let former = servers.reached.iter().find(|s| s.session.address.to_string() == address);
    let former = former.or(servers.reached.first());
    let former = former.ok_or_else(|| Failure::refused("the source has no server left", ""))?;
    let inventory = former.session.inventory().await?;
    problems.extend(checks::losses(&inventory, options.discard_unlogged));
    problems.extend(checks::trust_files(local, &former.session, &side.member_addresses()).await?);
    problems.extend(checks::members(local, side, &inventory).await?);
    let unfenced = former.session.fence_problems().await?.into_iter();
    problems.extend(unfenced.map(|text| format!("{text}, after `hactl cluster demote`")));
    let (data, (spec, _)) = (import::read_demoted(side, local, former).await?, side.spec().await?);
    problems.extend(import::changed_rules(side, &spec, &data.hba, &data.ident));
    problems.extend(import::weaker_settings(&spec, &data));
    problems.extend(checks::outdated_settings(local, side, &spec, &former.session).await?);
    problems.extend(import::tag_problem(side, data.source.write_quorum));
    match problems.is_empty() {
        true => Ok(()),
        false => Err(interrupted(side, problems.join("\nerror: "))),
    }
}

/// Demotes the source and fences all of its servers during the hold of `round`, which it may replace
/// with another hold.
async fn demote_foreign(
    side: &mut CutoverSide,
    local: &LocalMember,
    options: &CutoverOptions,
    manager: &mut Manager,
    servers: &Servers,
    checked: &[String],
    round: &mut u64,
) -> Result<(), Failure> {
    let (primary, addresses) = (servers.primary().map(|s| &*s.session), side.config().addresses);
    // A source that has crashed or failed over during the drain is left to recover.
    if let Some(primary) = primary
        && primary.state().await?.timeline != side.status.epoch
    {
        return Err(Failure::refused("the source has changed its timeline", ""));
    }
    if let Some(primary) = primary {
        checks::refuse_any(
            &checks::last_losses(primary, checked, options.discard_unlogged).await?,
        )?;
    }
    side.require_round(*round).await?;
    let patroni = match manager {
        Manager::Command(option, line) => {
            command::run(option, line, options.max_pause).await?;
            return fence::fence_standbys(side, local, &addresses, *round).await;
        }
        Manager::Patroni(patroni) => patroni,
    };
    // A restart that Patroni has begun ignores the demotion, and its shutdown looks the same.
    if let Some(primary) = primary {
        primary.stage_write_fence().await?;
        primary.create_standby_signal().await?;
    }
    patroni.demote(&side.own_addresses()?).await?;
    if let Some(primary) = primary {
        if primary.install_staged_fence().await.is_ok() {
            let standbys = || servers.reached.iter().filter(|server| !server.state.is_primary);
            if fence::set(standbys(), true).await.is_ok() {
                return Ok(());
            }
            let restarted: Vec<_> = standbys().map(|s| s.session.address.to_string()).collect();
            return fence::fence_standbys(side, local, &restarted, *round).await;
        }
        // If it stopped before the demotion was stored, a server may have been promoted since.
        output::note("the source's primary has already stopped; waiting until it is a standby")?;
        *round = side.send(hold_request(side, options)).await?;
    }
    patroni.await_standby_leader(options.max_pause).await?;
    fence::fence_standbys(side, local, &addresses, *round).await
}

/// Returns the parameters that the source must raise to follow the cluster.
async fn missing_limits(
    side: &CutoverSide,
    local: &LocalMember,
    primary: &SourceSession,
) -> Result<Vec<(&'static str, u64)>, Failure> {
    // A member can have caught up without streaming, as after a failover of the source.
    let members = Servers::connect(local, side, &side.member_addresses()).await?;
    if members.reached.is_empty() {
        members.require_all()?;
    }
    let mut missing = Vec::new();
    for name in STANDBY_LIMITS {
        let mut needed = 0;
        for Server { session, .. } in &members.reached {
            needed = session.setting(name).await?.parse().unwrap_or(0).max(needed);
        }
        let found = primary.lowest_limit(name).await?;
        missing.extend((found < needed).then_some((name, needed)));
    }
    Ok(missing)
}

fn hold_request(side: &CutoverSide, options: &CutoverOptions) -> v1::ChangeSourceRequest {
    v1::ChangeSourceRequest { timeout_ms: options.timeout_ms(), ..side.request(SourceAction::Hold) }
}

/// Waits until enough members have caught up. A dry run fails instead.
pub(super) async fn await_members(
    side: &mut CutoverSide,
    options: &CutoverOptions,
    dry_run: bool,
) -> Result<(), Failure> {
    side.await_ready(&v1::ChangeSourceRequest { dry_run, ..hold_request(side, options) }).await
}

/// Holds the proxies' clients, demotes the source, and waits for the cluster's primary. `demote` gets
/// the hold's round, and returns the LSN and timeline at which the source's WAL ends, or empty values
/// if it does not know.
pub(super) async fn cut_over(
    side: &mut CutoverSide,
    options: &CutoverOptions,
    demote: impl AsyncFnOnce(&mut CutoverSide, u64) -> Result<(String, u64), Failure>,
) -> Result<(), Failure> {
    await_members(side, options, false).await?;
    let round = hold(side, options, None).await?;
    let end = demote(side, round).await;
    finish(side, round, end).await
}

/// Holds the proxies' clients, and returns the round.
///
/// With a session on the source's `primary`, its next shutdown checkpoint suffices. Otherwise the
/// control plane also waits until it answers as a standby, which takes Patroni several seconds.
async fn hold(
    side: &mut CutoverSide,
    options: &CutoverOptions,
    primary: Option<&SourceSession>,
) -> Result<u64, Failure> {
    let (mut hold, started) = (hold_request(side, options), Instant::now());
    let round = loop {
        if let Some(primary) = primary {
            let state = primary.state().await?;
            (hold.lsn, hold.timeline) = (state.lsn.to_string(), state.timeline);
        }
        match side.send(hold.clone()).await {
            Err(Failure::Client(Error::Refused(refusal)))
                if refusal.infos.iter().any(|info| info.rule == LAG_RULE)
                    && started.elapsed() < HOLD_RETRY_TIMEOUT =>
            {
                sleep(POLL_INTERVAL).await
            }
            result => break result,
        }
    };
    round.map_err(|failure| {
        let hint = "the source was not changed, and proxies release their clients after --max-pause; \
                    run the command again";
        Failure::refused(failure.summary(), hint)
    })
}

/// Confirms the source's demotion and waits for the cluster's primary, or aborts if `end` is an error.
async fn finish(
    side: &mut CutoverSide,
    expect_round: u64,
    end: Result<(String, u64), Failure>,
) -> Result<(), Failure> {
    let step = |action| v1::ChangeSourceRequest { expect_round, ..side.request(action) };
    let (abort, mut confirm) = (step(SourceAction::Abort), step(SourceAction::ConfirmFenced));
    match end {
        Ok(end) => (confirm.lsn, confirm.timeline) = end,
        Err(failure) => {
            // If this fails too, the control plane aborts at the time limit.
            _ = side.send(abort).await;
            return Err(interrupted(side, failure.summary()));
        }
    }
    // The status shows the outcome.
    _ = side.send_with_retries(confirm).await;
    let mut obstacle = String::new();
    side.wait_for("the source's last WAL record", |side| {
        let is_waiting = matches!(side.stage(), SourceStage::Holding | SourceStage::Fenced);
        if is_waiting || obstacle.is_empty() {
            obstacle = side.source().waiting_for;
        }
        !is_waiting && side.source().round > expect_round
    })
    .await?;
    match side.stage() {
        SourceStage::Promoted => await_primary(side).await,
        _ => Err(interrupted(side, format!("the promotion was aborted: {obstacle}"))),
    }
}

pub(super) async fn await_primary(side: &mut CutoverSide) -> Result<(), Failure> {
    side.wait_for("the new primary", |side| side.primary().is_some()).await
}

/// Promotes without the source's last record.
async fn force(
    side: &mut CutoverSide,
    local: &LocalMember,
    kind: SourceKind,
    PromoteArgs { common, options, primary_is_down, .. }: &PromoteArgs,
) -> Result<(), Failure> {
    // The members may merely be cut off from it.
    let servers = Servers::connect(local, side, &side.config().addresses).await?;
    if let Some(primary) = servers.primary() {
        let message = format!("{} of the source accepts writes", primary.session.address);
        return Err(Failure::refused(message, "promote without --accept-data-loss"));
    }
    if let Some(rejection) = servers.rejections.first().filter(|_| !primary_is_down) {
        let message =
            format!("a server of the source is running, and may be its primary: {rejection}");
        return Err(Failure::refused(
            message,
            "stop it or fix the login; if it is a standby, add --primary-is-down",
        ));
    }
    let request = side.request(SourceAction::ForcePromote);
    side.await_ready(&v1::ChangeSourceRequest { dry_run: common.dry_run, ..request.clone() })
        .await?;
    for name in side.source().withheld_members {
        output::note(&format!(
            "warning: {name} is not known to have the source's collations and extensions"
        ))?;
    }
    if common.dry_run {
        return Ok(());
    }
    let question = "Promote without the source? Commits that no member has received are lost. \
                    Its servers must be down and STAY DOWN, or there will be two primaries.";
    common.consent.ask_for_name(question, side.name())?;
    side.require_round(request.expect_round).await?;
    if kind == SourceKind::Patroni {
        // A Patroni that still runs would elect another primary.
        match Patroni::open(None, &side.config(), local, options.patroni_config.as_deref()).await {
            Ok(mut patroni) => patroni.demote(&side.own_addresses()?).await?,
            Err(e) => output::note(&format!("warning: Patroni was not demoted: {}", e.summary()))?,
        }
    }
    side.send(request).await?;
    await_primary(side).await?;
    if kind == SourceKind::Quorate {
        return Ok(());
    }
    let servers = Servers::connect(local, side, &side.config().addresses).await?;
    fence::fence_source(side, &servers).await
}
