//! Imports a running source's parameters and access rules, by the rules of an adoption.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::spec::hba::SITE_ROLE_PREFIX;
use quorate_domain::spec::{redacted_value, without_auth_options};
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::adoption::{AdoptableData, LastRole, import};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_driver::{REPLICATION_USER, REWIND_USER, SUPERUSER};
use quorate_postgres::data_dir::adopt::remote;
use quorate_types::{Epoch, MemberName, Tags};

use super::checks;
use super::patroni::Patroni;
use super::servers::{LocalMember, Server};
use super::side::CutoverSide;
use crate::failure::Failure;

/// Key in `SourceConfig.manager` of the [`checksum`] of the last import.
pub(super) const CHECKSUM_KEY: &str = "imported";
/// The key of its [`rules_checksum`]. Two Quorate clusters need equal rules, and have none.
pub(super) const RULES_KEY: &str = "imported_rules";
/// The keys of the source's `write_quorum` and `write_quorum_min` at that time.
pub(super) const QUORUM_KEYS: [&str; 2] = ["imported_quorum", "imported_quorum_min"];

/// Reads the configuration that a server runs with.
pub(super) async fn read(local: &LocalMember, server: &Server) -> Result<AdoptableData, Failure> {
    if server.session.has_write_fence().await? {
        return Err(Failure::refused(
            format!("{} still has the write fence of a cutover", server.session.address),
            "run `hactl cluster demote`, or see docs/reference/following.md#write-fence",
        ));
    }
    read_settings(local, server).await
}

/// Reads the configuration of a demoted source, with the quorum that it had at the last import. A
/// standby's `synchronous_standby_names` may be a leftover, or the write fence.
pub(super) async fn read_demoted(
    side: &CutoverSide,
    local: &LocalMember,
    server: &Server,
) -> Result<AdoptableData, Failure> {
    let mut data = read_settings(local, server).await?;
    [data.source.write_quorum, data.source.write_quorum_min] = imported_quorum(side);
    Ok(data)
}

/// Returns the values of [`QUORUM_KEYS`].
pub(super) fn imported_quorum(side: &CutoverSide) -> [u32; 2] {
    let manager = side.config().manager;
    QUORUM_KEYS.map(|key| manager.get(key).and_then(|n| n.parse().ok()).unwrap_or(0))
}

async fn read_settings(local: &LocalMember, server: &Server) -> Result<AdoptableData, Failure> {
    let mut found = remote::read(&server.session).await?;
    let left_out = found.skipped.clone();
    found.skip_generated_rules(SUPERUSER, REPLICATION_USER, REWIND_USER);
    found.check_listen_addresses(&local.config.listen_addresses);
    // The sockets of the other members are unknown.
    found.check_shared_socket();
    let address = &server.session.address;
    Ok(AdoptableData {
        system_id: server.state.system_id,
        epoch: Epoch(server.state.timeline),
        end: server.state.lsn,
        was: LastRole::Unclear,
        lineage: Lineage::default(),
        problems: found.problems.iter().map(|problem| format!("{address}: {problem}")).collect(),
        steps: Vec::new(),
        parameters: found.parameters,
        left_out,
        hba: found.hba,
        ident: found.ident,
        standby: !server.state.is_primary,
        seen: Epoch(0),
        known: Epoch(0),
        life: 0,
        stored: None,
        source: Box::new(found.source),
    })
}

/// Reads the primary's configuration, with the quorum that its manager guarantees.
pub(super) async fn read_primary(
    side: &CutoverSide,
    local: &LocalMember,
    primary: &Server,
    patroni: Option<&Patroni>,
) -> Result<AdoptableData, Failure> {
    let mut data = read(local, primary).await?;
    if let Some(patroni) = patroni {
        // Patroni briefly waits for more standbys while it changes them, and for none that was taken over.
        let found = data.source.write_quorum;
        let (wanted, minimum) = patroni.write_quorum().unwrap_or((found, found));
        let standbys = side.status.members.len().saturating_sub(1);
        let possible = found.max(u32::try_from(standbys).unwrap_or(u32::MAX));
        (data.source.write_quorum, data.source.write_quorum_min) =
            (wanted.min(possible), minimum.min(possible));
    }
    data.problems.extend(tag_problem(side, data.source.write_quorum));
    Ok(data)
}

/// Returns a member's name, and the tags that decide whether it acknowledges commits.
pub(super) fn name_and_tags(member: &quorate_pb::v1::Member) -> Option<(MemberName, Tags)> {
    let listed = member.tags.clone().unwrap_or_default();
    let tags = Tags {
        nofailover: listed.nofailover,
        nosync: listed.nosync,
        delay_ms: listed.delay_ms,
        replicatefrom: listed.replicatefrom.parse().ok(),
        ..Tags::default()
    };
    Some((member.name.parse().ok()?, tags))
}

pub(super) fn tag_problem(side: &CutoverSide, quorum: u32) -> Option<String> {
    let members: Vec<_> = side.status.members.iter().filter_map(name_and_tags).collect();
    import::tag_problem(&members, quorum)
}

pub(super) const CHANGED: &str = "the source's parameters or access rules have changed since their \
    import; run `hactl cluster follow` again";

/// Returns the primary's [`checksum`] without the limits that a cutover raises.
pub(super) async fn checksum_in_cutover(
    side: &mut CutoverSide,
    local: &LocalMember,
    primary: &Server,
    patroni: Option<&Patroni>,
) -> Result<String, Failure> {
    let mut data = read_primary(side, local, primary, patroni).await?;
    data.parameters.retain(|name, _| !super::promote::STANDBY_LIMITS.contains(&name.as_str()));
    Ok(checksum(&data))
}

/// Lists the reasons why the cluster's configuration cannot replace the primary's current one.
pub(super) async fn verify(
    side: &mut CutoverSide,
    local: &LocalMember,
    primary: &Server,
    patroni: Option<&Patroni>,
) -> Result<Vec<String>, Failure> {
    let data = read_primary(side, local, primary, patroni).await?;
    let (spec, _) = side.spec().await?;
    let mut problems = weaker_settings(&spec, &data);
    problems.extend(checks::outdated_settings(local, side, &spec, &primary.session).await?);
    problems.extend(
        patroni.and_then(|patroni| patroni.durability_problem(&side.status.members, &spec)),
    );
    if side.config().manager.get(CHECKSUM_KEY) != Some(&checksum(&data)) {
        problems.push(CHANGED.to_owned());
    }
    problems.extend(data.problems);
    Ok(problems)
}

/// Lists the values and the defaults with which `spec` protects the data less than the source does.
pub(super) fn weaker_settings(spec: &ClusterSpec, data: &AdoptableData) -> Vec<String> {
    let mut problems = import::weakened_settings(spec, data);
    problems.extend(missing_protections(spec, data).iter().map(import::describe_missing));
    problems
}

/// Returns the source's parameters that protect the data, and were unset since their import.
pub(super) fn missing_protections(
    spec: &ClusterSpec,
    data: &AdoptableData,
) -> BTreeMap<String, String> {
    let planned =
        import::plan_import(spec, spec.bootstrap_members.len(), FeatureLevel::FOURTH, data);
    let missing = import::missing_protections(spec, &planned.parameters);
    missing.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Returns a checksum that reveals a change on the source.
pub(super) fn checksum(data: &AdoptableData) -> String {
    short_hash((&data.parameters, &data.source.conditional_parameters, &data.hba, &data.ident))
}

/// Like [`checksum`], for the access rules alone. A cutover changes parameters, but not these.
pub(super) fn rules_checksum(hba: &[String], ident: &[String]) -> String {
    let hba: Vec<_> = hba.iter().filter(|rule| !rule.contains(SITE_ROLE_PREFIX)).collect();
    short_hash((hba, ident))
}

/// Returns a problem unless the source's rules are those of `spec`, or of the last import.
pub(super) fn changed_rules(
    side: &CutoverSide,
    spec: &ClusterSpec,
    hba: &[String],
    ident: &[String],
) -> Option<String> {
    let found = rules_checksum(hba, ident);
    let is_known = side.config().manager.get(RULES_KEY) == Some(&found);
    (!is_known && found != rules_checksum(&spec.hba, &spec.ident)).then(|| {
        format!(
            "the access rules have changed since control plane {} got them; give it the same hba \
             and ident with `hactl config edit`",
            side.control_plane
        )
    })
}

/// It is short because viewers can read it, and the values can contain passwords.
fn short_hash(value: impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    format!("{:06x}", hasher.finish() >> 40)
}

/// The summary that `hactl cluster follow` shows before it changes anything.
#[derive(Debug, Default, serde::Serialize)]
pub(super) struct Preview {
    pub changes: Vec<String>,
    pub left_out: Vec<String>,
    pub warnings: Vec<String>,
    pub problems: Vec<String>,
}

impl Preview {
    /// Gives `spec` exactly the source's access rules, and its parameters. The first import keeps
    /// configured parameters that are not weaker. A later one cannot tell them from imported ones.
    pub fn merge(&mut self, spec: &mut ClusterSpec, data: &AdoptableData, is_first: bool) {
        if !is_first {
            let conditional = &data.source.conditional_parameters;
            spec.parameters.retain(|name, _| {
                !data.parameters.contains_key(name) && !conditional.contains_key(name)
            });
        }
        spec.hba.clone_from(&data.hba);
        spec.ident.clone_from(&data.ident);
        let members = spec.bootstrap_members.len();
        let planned = import::plan_import(spec, members, FeatureLevel::FOURTH, data);
        spec.parameters.extend(planned.parameters);
        self.left_out.extend(data.left_out.iter().cloned().chain(planned.left_out));
        self.problems.extend(planned.problems);
    }

    /// Lists the differences between two cluster configurations, without secrets.
    pub fn compare(&mut self, old: &ClusterSpec, new: &ClusterSpec) {
        for (name, value) in &new.parameters {
            if old.parameters.get(name) != Some(value) {
                self.changes.push(format!("parameter {name} = {}", redacted_value(name, value)));
            }
        }
        for (what, old, new) in
            [("hba rule", &old.hba, &new.hba), ("ident map", &old.ident, &new.ident)]
        {
            for line in new.iter().filter(|_| old != new) {
                self.changes.push(format!("{what} {}", without_auth_options(line)));
            }
            for line in old.iter().filter(|line| !new.contains(line)) {
                self.changes.push(format!("removed: {what} {}", without_auth_options(line)));
            }
        }
    }

    pub fn text(&self) -> String {
        let groups = [
            ("", &self.changes),
            ("not imported: ", &self.left_out),
            ("warning: ", &self.warnings),
        ];
        let lines =
            groups.iter().flat_map(|(label, all)| all.iter().map(move |l| format!("{label}{l}")));
        lines.collect::<Vec<_>>().join("\n")
    }
}
