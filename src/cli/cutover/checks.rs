//! Checks that a source's data can run on the members, and that a cutover loses none of it.

use quorate_postgres::config::libraries;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::source::inventory::Inventory;

use super::servers::{LocalMember, Server, Servers};
use super::side::CutoverSide;
use crate::failure::Failure;

/// Maximum number of objects that a message names.
const NAMES_MAX: usize = 10;
/// Parameters that name files without which PostgreSQL does not start with TLS.
const TLS_FILES: [&str; 5] =
    ["ssl_cert_file", "ssl_key_file", "ssl_ca_file", "ssl_crl_file", "ssl_dh_params_file"];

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
    let mut found = Vec::new();
    if !inventory.logical_slots.is_empty() {
        found.push(format!(
            "a cutover loses these logical replication slots: {}; drop them first, or use `hactl \
             cluster adopt`, which keeps them",
            list(&inventory.logical_slots)
        ));
    }
    if !inventory.unlogged.is_empty() && !discard_unlogged {
        found.push(format!(
            "a cutover empties these unlogged relations: {}; run ALTER TABLE ... SET LOGGED, or cut \
             over with --discard-unlogged",
            list(&inventory.unlogged)
        ));
    }
    found
}

/// Finds servers that would count a member as synchronous. Their own failover could then lose commits.
pub(super) async fn wildcard_standbys(servers: &Servers) -> Result<Vec<String>, Failure> {
    let mut found = Vec::new();
    for Server { session, .. } in &servers.reached {
        if session.setting("synchronous_standby_names").await?.contains('*') {
            found.push(format!(
                "synchronous_standby_names of {} contains *, so members would acknowledge commits in \
                 place of its standbys; list those by name",
                session.address
            ));
        }
    }
    Ok(found)
}

/// Checks this host before any data is copied. The other hosts are checked once they have it.
pub(super) async fn local_host(
    local: &LocalMember,
    major: u32,
    inventory: &Inventory,
    parameters: &std::collections::BTreeMap<String, String>,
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

/// Compares the collations and extensions of each streaming member with the source's.
pub(super) async fn members(
    local: &LocalMember,
    side: &CutoverSide,
    source: &Inventory,
) -> Result<Vec<String>, Failure> {
    let mut problems = Vec::new();
    for member in side.own_members().filter(|member| member.streaming) {
        let own = local.connect(&member.address).await?.session.inventory().await?;
        problems.extend(source.problems_of(&own).iter().map(|p| format!("{}: {p}", member.name)));
    }
    Ok(problems)
}
