//! Checks that a source's data can run on the members, and that a cutover loses none of it.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_config::Address;
use quorate_domain::plan::ARCHIVER_DRAIN_TIMEOUT;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::adoption::import::falls_short_of;
use quorate_pb::v1;
use quorate_postgres::config::libraries;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::source::SourceSession;
use quorate_postgres::source::inventory::Inventory;
use tokio::time::{Instant, sleep};

use super::servers::{LocalMember, Server, Servers};
use super::side::{CutoverSide, POLL_INTERVAL};
use super::{CutoverOptions, SourceKind};
use crate::failure::Failure;
use crate::render::output;
use crate::render::progress::Progress;

/// Maximum number of objects that a message names.
const NAMES_MAX: usize = 10;
/// Parameters that name files that PostgreSQL needs for TLS.
const TLS_FILES: [&str; 6] = [
    "ssl_cert_file",
    "ssl_key_file",
    "ssl_ca_file",
    "ssl_crl_file",
    "ssl_crl_dir",
    "ssl_dh_params_file",
];

pub(super) fn refuse_any(problems: &[String]) -> Result<(), Failure> {
    match problems {
        [] => Ok(()),
        _ => Err(Failure::refused(problems.join("\nerror: "), "")),
    }
}

fn list(names: &[String]) -> String {
    match names.split_at_checked(NAMES_MAX) {
        Some((shown, rest @ [_, ..])) => format!("{} and {} more", shown.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// Lists what a cutover would lose, because physical replication does not copy it.
pub(super) fn losses(inventory: &Inventory, discard_unlogged: bool) -> Vec<String> {
    describe_losses(
        &inventory.logical_slots,
        if discard_unlogged { &[] } else { &inventory.unlogged },
    )
}

/// Like [`losses`], but quick enough to run while clients are held. `checked` has the directory stamps
/// from before an inventory without losses.
pub(super) async fn last_losses(
    primary: &SourceSession,
    checked: &[String],
    discard_unlogged: bool,
) -> Result<Vec<String>, Failure> {
    let unlogged =
        if discard_unlogged { Vec::new() } else { primary.unlogged_files(checked).await? };
    Ok(describe_losses(&primary.logical_slots().await?, &unlogged))
}

fn describe_losses(logical_slots: &[String], unlogged: &[String]) -> Vec<String> {
    let mut found = Vec::new();
    if !logical_slots.is_empty() {
        found.push(format!(
            "a cutover loses these logical replication slots: {}; drop them first, or use `hactl \
             cluster adopt`, which keeps them",
            list(logical_slots)
        ));
    }
    if !unlogged.is_empty() {
        found.push(format!(
            "a cutover empties these unlogged relations: {}; run ALTER TABLE ... SET LOGGED, or cut \
             over with --discard-unlogged",
            list(unlogged)
        ));
    }
    found
}

/// Reports what clients created between the last check and the shutdown of the source's `former`
/// primary. Its restart as a standby has emptied any unlogged table, so an abort would save nothing.
pub(super) async fn warn_of_late_losses(
    local: &LocalMember,
    side: &CutoverSide,
    source: &Servers,
    former: Option<&SourceSession>,
    options: &CutoverOptions,
) -> Result<(), Failure> {
    let (Some(former), Some(primary)) = (former, side.primary()) else { return Ok(()) };
    let read = async {
        let mut lost = Vec::new();
        if let Some(former) = source.reached.iter().find(|s| s.session.address == former.address) {
            lost = former.session.logical_slots().await?;
        }
        if !options.discard_unlogged {
            lost.extend(local.connect(&primary.address).await?.session.unlogged_files(&[]).await?);
        }
        Ok::<_, Failure>(lost)
    };
    let text = match read.await {
        Ok(lost) if lost.is_empty() => return Ok(()),
        Ok(lost) => format!(
            "logical slots or unlogged rows from the last moments of the source are lost: {}",
            list(&lost)
        ),
        Err(failure) => format!("could not look for new unlogged tables: {}", failure.summary()),
    };
    output::note(&format!("warning: {text}"))
}

/// Finds servers that would count a member as synchronous. Their own failover could then lose commits.
pub(super) async fn wildcard_standbys(servers: &Servers) -> Result<Vec<String>, Failure> {
    let mut found = Vec::new();
    for Server { session, .. } in &servers.reached {
        if session.setting("synchronous_standby_names").await?.contains('*') {
            found.push(format!(
                "synchronous_standby_names of {} contains *, so members would acknowledge commits in \
                 place of its standbys; list those by name, or under Patroni start a standby",
                session.address
            ));
        }
    }
    Ok(found)
}

/// Lists the logical slots of the source's standbys, which work only as long as those run.
pub(super) async fn standby_slots(servers: &Servers) -> Result<Vec<String>, Failure> {
    let mut found = Vec::new();
    for Server { session, .. } in servers.reached.iter().filter(|server| !server.state.is_primary) {
        let slots = session.logical_slots().await?;
        if !slots.is_empty() {
            found.push(format!(
                "the logical replication slots of {} are not copied: {}",
                session.address,
                list(&slots)
            ));
        }
    }
    Ok(found)
}

/// Finds those of `successors` that could accept a client certificate that `primary` has revoked.
pub(super) async fn trust_files(
    local: &LocalMember,
    primary: &SourceSession,
    successors: &[String],
) -> Result<Vec<String>, Failure> {
    let (expected, mut problems) = (primary.trust_files().await?, Vec::new());
    for address in successors.iter().filter(|_| !expected.is_empty()) {
        let Ok(server) = local.connect(address).await else {
            let text = format!("{address} does not respond, so its TLS files cannot be checked");
            // With a demoted source, a refusal would prolong the outage.
            match primary.state().await?.is_primary {
                true => problems.push(format!("{text}; start or remove it")),
                false => output::note(&format!("warning: {text}"))?,
            }
            continue;
        };
        let found = server.session.trust_files().await?;
        for name in expected.keys().filter(|name| found.get(*name) != expected.get(*name)) {
            let fix = if found.contains_key(name) { "copy it" } else { "install and configure it" };
            problems.push(format!(
                "{name} of {address} differs from that of {}; {fix} there",
                primary.address
            ));
        }
    }
    Ok(problems)
}

/// Connects to a member. One that does not stream may fail to respond, unless it runs and its
/// collations are in doubt: it then rejects clients, and could still be promoted.
pub(super) async fn connect_if_running(
    local: &LocalMember,
    member: &v1::Member,
) -> Result<Option<Server>, Failure> {
    let is_standby = matches!(member.role(), v1::MemberRole::Standby | v1::MemberRole::Sealed);
    match local.connect(&member.address).await {
        Err(_) if member.collation_mismatch && is_standby => Err(Failure::refused(
            format!("{} has another version of a collation that is in use", member.name),
            "see `hactl doctor`, and use the same operating system release on both sides",
        )),
        Err(_) if !(member.streaming || member.reads_withheld && is_standby) => Ok(None),
        server => server.map(Some),
    }
}

/// Finds members that lack a setting of both `spec` and `primary`. A promotion does not restart them.
pub(super) async fn outdated_settings(
    local: &LocalMember,
    side: &CutoverSide,
    spec: &ClusterSpec,
    primary: &SourceSession,
) -> Result<Vec<String>, Failure> {
    let (expected, mut problems) = (primary.fixed_settings().await?, Vec::new());
    for listed @ v1::Member { name: member, .. } in side.own_members() {
        let Some(server) = connect_if_running(local, listed).await? else { continue };
        for (name, value) in server.session.fixed_settings().await? {
            if falls_short_of(spec, &name, &value, expected.get(&name).map_or("", String::as_str)) {
                problems.push(format!(
                    "{member} still runs with {name} = '{value}'; reset any ALTER SYSTEM value \
                     there, and run `hactl restart {member}`"
                ));
            }
        }
    }
    Ok(problems)
}

/// The smallest WAL segment size, which divides all others.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// Finds members that are ahead of `primary` on its timeline, which means that it has lost WAL. Such a
/// member lacks the primary's later commits, although its LSN says otherwise.
pub(super) async fn diverged_members(
    local: &LocalMember,
    side: &CutoverSide,
    primary: &SourceSession,
) -> Result<Vec<String>, Failure> {
    let mut problems = Vec::new();
    for listed @ v1::Member { name, .. } in side.own_members() {
        let Some(Server { state: own, .. }) = connect_if_running(local, listed).await? else {
            continue;
        };
        // Read second, so that it includes all that the member can have received.
        let source = primary.state().await?;
        // A standby can replay a segment switch before the primary has flushed the rest of the segment.
        let is_ahead = own.lsn > source.lsn && !own.lsn.0.is_multiple_of(SEGMENT_BYTES_MIN);
        if source.is_primary && own.timeline == source.timeline && is_ahead {
            problems.push(format!(
                "{name} has replayed timeline {} up to {}, but {} has it only up to {}, as after a \
                 restore; save the rows that only {name} has, and run `hactl reinit {name}`",
                own.timeline, own.lsn, primary.address, source.lsn
            ));
        }
    }
    Ok(problems)
}

/// Checks for a server that would keep its tablespaces in the same directories as one of `members`.
pub(super) async fn shared_host(servers: &Servers, members: &[Address]) -> Result<(), Failure> {
    let is_shared = |s: &&Server| members.iter().any(|own| own.host() == s.session.address.host());
    let Some(Server { session, .. }) = servers.reached.iter().find(is_shared) else {
        return Ok(());
    };
    let text = format!("{} shares its host with a member", session.address);
    // `pg_basebackup` cannot copy them from a primary that blocks new ones.
    if servers.primary().is_some() && session.has_tablespaces().await? {
        return Err(Failure::refused(
            format!("{text}, and has tablespaces"),
            "retire that server and run `hactl cluster follow`, or move the member to another host",
        ));
    }
    output::note(&format!(
        "warning: {text}; new tablespaces are blocked there until `hactl cluster detach`, because \
         both would write to the same directory"
    ))
}

/// Checks this host before any data is copied. The other hosts are checked once they have it.
pub(super) async fn local_host(
    local: &LocalMember,
    major: u32,
    inventory: &Inventory,
    parameters: &BTreeMap<String, String>,
) -> Result<Vec<String>, Failure> {
    let (member, pgdata) = (&local.config, &local.config.data_dir);
    let user = OsUser::resolve(member.run_as.as_deref());
    let user = user.map_err(|error| Failure::refused(error.to_string(), ""))?;
    let binaries = match Binaries::find(member.bin_dir.as_deref(), Some(major), &user).await {
        Ok(binaries) => binaries,
        Err(error) => return Ok(vec![format!("the source runs PostgreSQL {major}: {error}")]),
    };
    let mut problems = inventory.local_problems(&binaries, &user, pgdata).await;
    let path = parameters.get("dynamic_library_path").map_or("$libdir", String::as_str);
    let missing = libraries::find_libdir(&binaries)
        .and_then(|libdir| libraries::first_missing(parameters, path, &libdir, pgdata));
    problems.extend(
        missing.map(|m| format!("{} lists {}, which is not installed", m.setting, m.library)),
    );
    for (name, path) in TLS_FILES.iter().filter_map(|name| parameters.get_key_value(*name)) {
        // A file in the data directory is copied with it.
        if !pgdata.join(path).starts_with(pgdata) && quorate_host::fs::metadata(path).is_err() {
            problems.push(format!("{name} is {path}, which does not exist; copy it to every node"));
        }
    }
    Ok(problems.iter().map(|problem| format!("{}: {problem}", member.name)).collect())
}

/// Compares the collations and extensions of each running member with the source's.
pub(super) async fn members(
    local: &LocalMember,
    side: &CutoverSide,
    source: &Inventory,
) -> Result<Vec<String>, Failure> {
    let (compared, withheld) =
        (compare_members(local, side, source).await?, side.source().withheld_members);
    // After the promotion, such a member would serve reads, and could become the primary.
    let skipped = side.own_members().filter(|m| !compared.contains_key(&m.address));
    let unknown = skipped.filter(|m| withheld.contains(&m.name)).map(|m| {
        format!(
            "{} does not stream, so its collations cannot be checked; start or remove it",
            m.name
        )
    });
    Ok(compared.values().flatten().cloned().chain(unknown).collect())
}

/// Compares the streaming members likewise, and lets those that pass serve reads.
pub(super) async fn admit_readers(
    local: &LocalMember,
    side: &mut CutoverSide,
    source: &Inventory,
) -> Result<(), Failure> {
    let problems = compare_members(local, side, source).await?;
    let compatible = problems.iter().map(|(at, found)| (at.clone(), found.is_empty())).collect();
    let request = side.request(v1::SourceAction::RecordComparison);
    side.send_with_retries(v1::ChangeSourceRequest { compatible, ..request }).await?;
    side.refresh().await?;
    refuse_any(&problems.into_values().flatten().collect::<Vec<_>>())
}

/// Returns the problems by the member's address.
async fn compare_members(
    local: &LocalMember,
    side: &CutoverSide,
    source: &Inventory,
) -> Result<BTreeMap<String, Vec<String>>, Failure> {
    let mut problems = BTreeMap::new();
    // Members have nothing to stream from a demoted source.
    let is_demoted = !side.has_writable_source();
    // A member that has passed before is checked even while it reconnects, because it can be promoted.
    let withheld = side.source().withheld_members;
    let is_comparable = |m: &&v1::Member| m.streaming || is_demoted || !withheld.contains(&m.name);
    for member in side.own_members().filter(is_comparable) {
        let Some(server) = connect_if_running(local, member).await? else { continue };
        let own = server.session.inventory().await?;
        let found = source.problems_of(&own).into_iter().map(|p| format!("{}: {p}", member.name));
        problems.insert(member.address.clone(), found.collect());
    }
    Ok(problems)
}

/// Returns the time in which a primary must clear its archive backlog before it is stopped.
pub(super) fn archive_backlog_limit(kind: SourceKind, options: &CutoverOptions) -> Duration {
    let limit = options.max_pause / 3;
    if kind == SourceKind::Quorate { limit.min(ARCHIVER_DRAIN_TIMEOUT / 2) } else { limit }
}

/// Waits until `archive_command` has cleared a backlog within `limit`. The other side does not
/// archive that WAL, and a shutdown would pause writes for it. An archiver that works in batches may
/// never have an empty queue.
pub(super) async fn await_archiver(
    side: &CutoverSide,
    primary: &SourceSession,
    limit: Duration,
) -> Result<(), Failure> {
    let (started, mut progress) = (Instant::now(), Progress::new(side.format));
    let mut waiting = primary.unarchived_segments().await?;
    while let Some(newest) = waiting.last().cloned() {
        let (queued, backlog) = (Instant::now(), waiting.len());
        while let Some(oldest) = waiting.first().filter(|oldest| **oldest <= newest) {
            let text = format!("{} has not archived WAL segment {oldest}", primary.address);
            if started.elapsed() > side.timeout {
                let hint =
                    "fix or speed up its archive_command, reduce the load, or raise --timeout";
                return Err(Failure::refused(text, hint));
            }
            progress.show(&format!("waiting: {text}"));
            sleep(POLL_INTERVAL).await;
            waiting = primary.unarchived_segments().await?;
        }
        if expected_drain_time(backlog, queued.elapsed(), waiting.len()) <= limit {
            break;
        }
    }
    Ok(())
}

/// Returns how long the archiver would hold up a shutdown, after it has cleared `cleared` segments in
/// `elapsed` while `remaining` built up. A short queue may only be the gap between two batches.
fn expected_drain_time(cleared: usize, elapsed: Duration, remaining: usize) -> Duration {
    elapsed.mul_f64(remaining.max(cleared) as f64 / cleared as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_growing_archive_backlog_is_expected_to_take_longer() {
        let second = Duration::from_secs(1);
        assert_eq!(expected_drain_time(2, second, 6), 3 * second);
        assert_eq!(expected_drain_time(2, second, 0), second);
    }
}
