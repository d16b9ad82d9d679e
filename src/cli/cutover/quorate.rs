//! A source that is a cluster of another Quorate control plane. Its demotion states where its WAL ends.

use std::collections::BTreeSet;
use std::path::Path;

use quorate_backup::operations::standby_cluster::switchover;
use quorate_domain::spec::hba::SITE_ROLE_PREFIX;
use quorate_domain::state::adoption::import::weakened_from_cluster;
use quorate_domain::state::{ClusterSpec, SynchronousMode};
use quorate_driver::REPLICATION_USER;
use quorate_pb::v1::{self, SourceAction, SourceStage};
use quorate_postgres::source::{SourceSession, access};
use tokio::time::Instant;

use super::collations::{ComparedCollations, FinalCheck};
use super::servers::LocalMember;
use super::side::CutoverSide;
use super::{CutoverOptions, SourceKind, checks, demote, import, promote};
use crate::CommandContext;
use crate::backup::BackupConfigArgs;
use crate::config::settings::{self, HactlSettings};
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::render::output;

/// Key in `SourceConfig.manager` of the only control plane that may continue after a demotion.
const SUCCESSOR_KEY: &str = "successor";

/// Connects to the other control plane.
pub(super) async fn open(
    context: &CommandContext,
    own: &CutoverSide,
    file: Option<&Path>,
) -> Result<CutoverSide, Failure> {
    let usage =
        || Failure::Usage("--source-config: give a hactl.toml with the source's endpoints".into());
    let file = HactlSettings::read_first(&[file.ok_or_else(usage)?.to_owned()])?;
    if file.endpoints.iter().all(|endpoint| endpoint.trim().is_empty()) {
        return Err(usage());
    }
    let client = settings::client(&file.endpoints, &file, crate::READ_TIMEOUT)?;
    let other =
        CutoverSide::connect(client, file.cluster.unwrap_or(own.name().to_owned()), context)
            .await?;
    if role_of(&other) == role_of(own) {
        let message = format!("both control planes are named {}", own.control_plane);
        return Err(Failure::refused(
            message,
            "give the other one's hactl.toml; each needs its own name",
        ));
    }
    let (expected, found) = (&own.status.system_id, &other.status.system_id);
    if !expected.is_empty() && found != expected {
        let message = format!("the source has system identifier {found}, expected {expected}");
        return Err(Failure::refused(message, "check `cluster` in the file of --source-config"));
    }
    Ok(other)
}

/// Returns the role with which a site follows another. The internal roles have the passwords of the
/// site that has the primary.
pub(super) fn role_of(side: &CutoverSide) -> String {
    let name = side.control_plane.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    format!("{SITE_ROLE_PREFIX}{name:.50}").to_ascii_lowercase()
}

/// Adds the rules for the members of both sites. Both roles exist in each, and one that no rule names
/// would need no password under a `trust` rule for all users.
pub(super) async fn admit(
    spec: &mut ClusterSpec,
    follower: &CutoverSide,
    source: &CutoverSide,
) -> Result<(), Failure> {
    // Without rules, every role may log in with its password, but not for replication.
    if spec.hba.is_empty() {
        spec.hba = quorate_postgres::data_dir::adopt::DEFAULT_RULES.map(str::to_owned).into();
    }
    // The source's members need no access yet, so one whose name is gone must not block the command.
    let source_ips = match source.member_ips().await {
        Err(_) if spec.hba.iter().any(|rule| rule.contains(&role_of(source))) => Vec::new(),
        ips => ips?,
    };
    for (side, ips) in [(follower, follower.member_ips().await?), (source, source_ips)] {
        let mut rules = access::member_rules(&role_of(side), &ips, spec.encryption_required);
        rules.retain(|rule| !spec.hba.contains(rule));
        spec.hba.splice(..0, rules);
    }
    Ok(())
}

/// Lets `follower` connect to `source`, and creates the role for the other direction.
pub(super) async fn prepare(
    source: &mut CutoverSide,
    primary: &SourceSession,
    follower: &CutoverSide,
) -> Result<(), Failure> {
    let verifier = primary.password_verifier(REPLICATION_USER).await?.unwrap_or_default();
    primary.create_follower_role(&role_of(source), &verifier).await?;
    let (mut spec, revision) = source.spec().await?;
    admit(&mut spec, follower, source).await?;
    source.update_spec(&spec, revision).await
}

/// The command that moves the primary role.
#[derive(Clone, Copy)]
pub(super) enum Direction {
    Promote,
    Demote,
}

impl Direction {
    /// Returns the `problems` of site `new` that refuse the command, and warns of the others. The
    /// way back stays open.
    fn refusals(self, new: &CutoverSide, problems: Vec<String>) -> Result<Vec<String>, Failure> {
        if matches!(self, Self::Promote) {
            return Ok(problems);
        }
        for problem in problems {
            output::note(&format!("warning: in {}: {problem}", new.control_plane))?;
        }
        Ok(Vec::new())
    }
}

/// Moves the primary role between two sites. `consent` is `None` for a dry run.
pub(super) async fn switch_over(
    [old, new]: [&mut CutoverSide; 2],
    direction: Direction,
    local: &LocalMember,
    options: &CutoverOptions,
    consent: Option<Consent>,
) -> Result<(), Failure> {
    if new.stage() == SourceStage::Promoted {
        return promote::await_primary(new).await;
    }
    let is_running = matches!(old.stage(), SourceStage::Unspecified | SourceStage::Promoted);
    if !is_running {
        require_successor(old, new)?;
    }
    if is_running && old.primary().is_none() {
        let message = format!("control plane {} has no primary", old.control_plane);
        return Err(Failure::refused(message, "wait for its failover, and run the command again"));
    }
    let mut primary = None;
    if let Some(member) = old.primary().filter(|_| is_running) {
        // Only a session on the primary shows which unlogged tables and slots would be lost.
        primary = Some(local.connect(&member.address).await?.session);
    }
    if let Some(primary) = &primary {
        check_data(new, local, primary, options).await?;
    }
    let reviewed =
        if is_running { Some(successor_spec(old, new, direction, local).await?) } else { None };
    if let Some((primary, SuccessorSpec { merged: (spec, _), .. })) =
        primary.as_ref().zip(reviewed.as_ref())
    {
        let outdated = checks::outdated_settings(local, new, spec, primary).await?;
        checks::refuse_any(&direction.refusals(new, outdated)?)?;
    }
    promote::await_members(new, options, consent.is_none()).await?;
    let Some(consent) = consent else { return Ok(()) };
    let (from, to) = (&old.control_plane, &new.control_plane);
    consent.ask(&format!("Move the primary of {} from {from} to {to}?", new.name()))?;
    let mut collations = None;
    if let Some(SuccessorSpec { source_revision, merged: (spec, revision) }) = reviewed {
        new.update_spec(&spec, revision).await?;
        name_successor(old, new).await?;
        if let Some(primary) = &primary {
            primary.checkpoint(old.timeout).await?;
            let backlog_limit = checks::archive_backlog_limit(SourceKind::Quorate, options);
            checks::await_archiver(old, primary, backlog_limit).await?;
            // The prompt and these waits can take long.
            check_data(new, local, primary, options).await?;
            collations =
                ComparedCollations::read(local, new, primary, &new.member_addresses()).await?;
        }
        old.await_ready(&demote::request(old, options)).await?;
        if old.spec().await?.1 != source_revision {
            let message = format!("the configuration in {} has just changed", old.control_plane);
            return Err(Failure::refused(message, "run the command again"));
        }
    }
    let check = match is_running {
        true => FinalCheck::NewCollations(collations),
        false => FinalCheck::AllCollations,
    };
    hand_over([old, new], local, options, &check).await
}

/// Refuses if site `new` would lose or misread any of the data of `primary`.
async fn check_data(
    new: &CutoverSide,
    local: &LocalMember,
    primary: &SourceSession,
    options: &CutoverOptions,
) -> Result<(), Failure> {
    let inventory = primary.inventory().await?;
    checks::refuse_any(&checks::losses(&inventory, options.discard_unlogged))?;
    checks::refuse_any(&checks::members(local, new, &inventory).await?)
}

/// Demotes one site and promotes the other.
async fn hand_over(
    [old, new]: [&mut CutoverSide; 2],
    local: &LocalMember,
    options: &CutoverOptions,
    check: &FinalCheck,
) -> Result<(), Failure> {
    let mut was_slow = false;
    let outcome = promote::cut_over(new, options, async |new: &mut CutoverSide, hold: u64| {
        let started = Instant::now();
        // The other control plane cannot tell that the hold has ended.
        new.require_round(hold).await?;
        demote::release(old, options).await?;
        // The clock stops while the machine is suspended.
        was_slow =
            started.elapsed() > options.max_pause / 2 || new.require_round(hold).await.is_err();
        final_wal(old, new, local, check).await
    })
    .await;
    // The old primary's checkpoints can outlast the hold, and it stops nevertheless.
    if outcome.is_ok() || !was_slow || new.stage() != SourceStage::Following {
        return outcome;
    }
    let round = old.source().round;
    promote::cut_over(new, options, async |new: &mut CutoverSide, _: u64| {
        old.require_round(round).await?;
        final_wal(old, new, local, check).await
    })
    .await
    .map_err(|failure| promote::interrupted(new, failure.summary()))
}

/// Returns the LSN and timeline at which the WAL of the demoted site ends, if `new` may continue there.
async fn final_wal(
    old: &CutoverSide,
    new: &CutoverSide,
    local: &LocalMember,
    check: &FinalCheck,
) -> Result<(String, u64), Failure> {
    require_successor(old, new)?;
    if matches!(check, FinalCheck::AllCollations) {
        // A member that rejects clients for its collations must not pass as one that is down.
        for member in new.own_members() {
            checks::connect_if_running(local, member).await?;
        }
    }
    let checked = check.run(local, old, &new.member_addresses()).await;
    checked.map_err(|failure| {
        let (problem, site) = (failure.summary(), &old.control_plane);
        let way_back = "`hactl cluster promote --accept-data-loss` there loses nothing";
        Failure::refused(format!("{problem}; to return to {site}, {way_back}"), "")
    })?;
    Ok((old.source().end_lsn, old.status.epoch))
}

/// The configuration with which a site takes the primary over.
struct SuccessorSpec {
    /// The revision of the other site's configuration that it was compared with.
    source_revision: u64,
    /// The new configuration, and the revision that it replaces.
    merged: (ClusterSpec, u64),
}

/// Refuses if `new` would admit clients that `old` has since locked out, or protect the data less. A
/// standby cluster gets the configuration instead, and may be smaller on purpose.
async fn successor_spec(
    old: &mut CutoverSide,
    new: &mut CutoverSide,
    direction: Direction,
    local: &LocalMember,
) -> Result<SuccessorSpec, Failure> {
    let (spec, source_revision) = old.spec().await?;
    if new.config().uses_repository {
        let backups = BackupConfigArgs::for_node(&local.file).read()?;
        let source = (&old.status, old.control_plane.as_str());
        let merged = switchover::prepare(&backups, &mut new.client, source, spec).await?;
        return Ok(SuccessorSpec { source_revision, merged });
    }
    let (mut own, revision) = new.spec().await?;
    let mut problems = Vec::from_iter(import::changed_rules(new, &own, &spec.hba, &spec.ident));
    let mut weakened = weakened_from_cluster(&own, &spec);
    if spec.synchronous != SynchronousMode::Async {
        weakened.extend(import::tag_problem(new, spec.write_quorum));
    }
    problems.extend(direction.refusals(new, weakened)?);
    let names = spec.parameters.keys().chain(own.parameters.keys()).map(String::as_str);
    let different: BTreeSet<_> =
        names.filter(|name| spec.parameters.get(*name) != own.parameters.get(*name)).collect();
    if !different.is_empty() {
        let (site, names) = (&new.control_plane, Vec::from_iter(different).join(", "));
        output::note(&format!("warning: these parameters have other values in {site}: {names}"))?;
    }
    if spec.encryption_required && !own.encryption_required {
        problems
            .push(format!("set encryption_required in control plane {} too", new.control_plane));
    }
    checks::refuse_any(&problems)?;
    admit(&mut own, old, new).await?;
    Ok(SuccessorSpec { source_revision, merged: (own, revision) })
}

/// Two standby clusters must not both continue from one demotion.
fn require_successor(old: &CutoverSide, new: &CutoverSide) -> Result<(), Failure> {
    let is_demoted = matches!(old.stage(), SourceStage::Demoting | SourceStage::Released);
    if is_demoted && old.config().manager.get(SUCCESSOR_KEY) == Some(&new.control_plane) {
        return Ok(());
    }
    let (from, to) = (&old.control_plane, &new.control_plane);
    Err(Failure::refused(
        format!("control plane {from} has no primary, and was not demoted in favor of {to}"),
        "run `hactl status` there to find the primary, or the cutover to finish first",
    ))
}

/// Makes `new` the source of `old`, in the way in which it follows `old` now.
async fn name_successor(old: &mut CutoverSide, new: &CutoverSide) -> Result<(), Failure> {
    let mut config = new.config();
    config.addresses = new.member_addresses();
    config.manager.insert(SUCCESSOR_KEY.to_owned(), new.control_plane.clone());
    if !config.user.is_empty() {
        config.user = role_of(old);
    }
    let (config, system_id) = (Some(config), old.status.system_id.clone());
    old.send(v1::ChangeSourceRequest { config, system_id, ..old.request(SourceAction::Configure) })
        .await?;
    Ok(())
}
