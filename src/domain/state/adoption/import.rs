//! Fits the configuration of an adopted server into a cluster configuration.
//!
//! Parameters pass the validation of `hactl config set`. An import that would weaken an access rule
//! or a durability setting is refused.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::{MemberName, Tags};

use super::AdoptableData;
use crate::protocol::zones::CrossZoneCommit;
use crate::spec::hba_order::{fields, may_weaken};
use crate::spec::preload_libraries::{
    STATISTICS_LIBRARY, check_for_older_data, split_library_list,
};
use crate::spec::settings_catalog::parse_bool;
use crate::spec::{ConfigProblem, redacted_value, validate_entries, without_auth_options};
use crate::state::feature_level::FeatureLevel;
use crate::state::{ClusterSpec, SynchronousMode};

const PRELOAD: &str = "shared_preload_libraries";

/// The outcome of fitting a server's configuration into a cluster's.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ConfigImport {
    pub parameters: BTreeMap<String, String>,
    /// Parameters that are not imported, each with the reason.
    pub left_out: Vec<String>,
    /// Reasons to refuse the adoption, with hints.
    pub problems: Vec<String>,
    /// Whether a parameter was left out because some node does not support it.
    pub needs_higher_level: bool,
}

/// Returns the feature level that `spec` needs with one more parameter.
///
/// # Errors
/// The reason why `hactl config set` would refuse that parameter.
pub fn check_parameter(
    spec: &ClusterSpec,
    members: usize,
    name: &str,
    value: &str,
) -> Result<FeatureLevel, ConfigProblem> {
    let mut changed = spec.clone();
    changed.parameters.insert(name.to_owned(), value.to_owned());
    let mut found = validate_entries(&changed, members).into_iter();
    let new = found.find(|problem| !validate_entries(spec, members).contains(problem));
    new.map_or_else(|| Ok(changed.required_level()), Err)
}

/// Whether the value that members use without this parameter is at least as safe as any that the
/// validation refuses.
pub fn has_safe_default(name: &str) -> bool {
    matches!(
        name,
        "fsync"
            | "full_page_writes"
            | "hot_standby_feedback"
            | "ssl"
            | "synchronous_commit"
            | "wal_level"
    )
}

/// Decides what a cluster with `spec` imports from the primary's data. Restored data may get
/// weaker settings, because its configuration was a cluster's and the operator may override it.
pub fn plan_import(
    spec: &ClusterSpec,
    members: usize,
    level: FeatureLevel,
    data: &AdoptableData,
) -> ConfigImport {
    let (mut import, mut merged) = (ConfigImport::default(), spec.clone());
    let is_foreign = data.source.is_foreign;
    for (name, value) in data.parameters.iter().chain(&data.source.conditional_parameters) {
        let setting = format!("{name} = {}", redacted_value(name, value));
        let configured = spec.parameters.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
        if let Some((key, own)) = configured {
            let shown = redacted_value(name, own);
            let conflict = format!("{setting}: the cluster configuration has {shown}");
            if (key, own) == (name, value) {
                import.parameters.insert(name.clone(), value.clone());
            } else if !is_foreign || strength(name, own) >= strength(name, value) {
                import.left_out.push(conflict);
            }
            continue;
        }
        match check_parameter(&merged, members, name, value) {
            Ok(needed) if needed > level.max(spec.required_level()) => {
                import.needs_higher_level = true;
                import.left_out.push(format!("{setting}: not all nodes support it yet"));
            }
            Ok(_) => {
                merged.parameters.insert(name.clone(), value.clone());
                import.parameters.insert(name.clone(), value.clone());
            }
            // The agent has dropped an insufficient `wal_level`, and slots may need this one.
            Err(problem) if is_foreign && (!has_safe_default(name) || name == "wal_level") => {
                import.problems.push(format!("cannot import {setting}: {problem}"));
            }
            Err(problem) => import.left_out.push(format!("{setting}: {}", problem.problem)),
        }
    }
    if is_foreign {
        import.problems.extend(weakened_settings(spec, data));
        import.problems.extend(overridden_rule_problem(&spec.hba, &data.hba));
    }
    // A standby cluster may yet prove with a demotion token that it lacks nothing.
    if data.source.is_restored && !data.standby {
        import
            .problems
            .extend(check_for_older_data(&merged.parameters).err().map(|p| p.to_string()));
    }
    import
}

/// Keeps restored `data` from archiving WAL unless the operator's `own` configuration asks for it, and
/// names another destination. A copy of a running cluster would add its timelines to that one's
/// archive. `merged` is that configuration with the one that the data brings.
///
/// # Errors
/// The operator has to decide.
pub fn protect_archive(
    own: &ClusterSpec,
    merged: &mut ClusterSpec,
    data: &AdoptableData,
) -> Result<(), String> {
    const MODE: &str = "archive_mode";
    const DESTINATIONS: [&str; 2] = ["archive_command", "archive_library"];
    let enabled = |name: &str| {
        let value = parameter(merged, name).or(data.parameters.get(name));
        value.filter(|value| strength(name, value) > 0).cloned()
    };
    let archives =
        enabled(MODE).is_some() && DESTINATIONS.into_iter().any(|name| enabled(name).is_some());
    if !(data.source.is_restored && archives) {
        return Ok(());
    }
    // The new nodes' files are often copies of the original's, so an equal value is no choice.
    let destination = DESTINATIONS.into_iter().find(|&name| {
        enabled(name).is_some_and(|value| {
            parameter(own, name) != Some(&value) || data.parameters.get(name) == Some(&value)
        })
    });
    let inherited = match (parameter(own, MODE), destination) {
        // The merge replaces a value that the old cluster was created with.
        (Some(mode), _) if strength(MODE, mode) == 0 => {
            merged.parameters.retain(|name, _| !name.eq_ignore_ascii_case(MODE));
            merged.parameters.insert(MODE.to_owned(), mode.clone());
            return Ok(());
        }
        (Some(_), None) => return Ok(()),
        (None, None) => MODE,
        (_, Some(name)) => name,
    };
    // The value is not shown, because a command can contain a password.
    Err(format!(
        "the restored data has the {inherited} of the cluster that it comes from, and could write \
         into its WAL archive; run `hactl config set archive_mode=off --no-wait --no-validate` for \
         a copy, or add --original-is-lost if that cluster is gone"
    ))
}

/// Whether the server ran with WAL archiving.
pub fn archives_wal(data: &AdoptableData) -> bool {
    let is_enabled = |name: &str| {
        let value = data.parameters.get(name).or(data.source.conditional_parameters.get(name));
        value.is_some_and(|value| strength(name, value) > 0)
    };
    is_enabled("archive_mode") && (is_enabled("archive_command") || is_enabled("archive_library"))
}

/// Lists the settings in which a cluster with `spec` would protect the data less than its server does.
pub fn weakened_settings(spec: &ClusterSpec, data: &AdoptableData) -> Vec<String> {
    let found =
        |name: &str| data.parameters.get(name).or(data.source.conditional_parameters.get(name));
    let mut problems =
        weakened(spec, found, (data.source.write_quorum, data.source.write_quorum_min));
    if data.source.copies_logical_slots && !spec.failover_slots {
        problems.push(
            "pg_failover_slots is not imported, so a failover would lose logical replication slots; \
             run `hactl config set wal_level=logical failover_slots=true --no-wait --no-validate`"
                .to_owned(),
        );
    }
    problems
}

/// Returns a problem if the tags of `members` would let some primary's commits wait for fewer standbys
/// than the source's `quorum`. Only `nosync` says that this is intended.
pub fn tag_problem(members: &[(MemberName, Tags)], quorum: u32) -> Option<String> {
    let mut primaries = members.iter().filter(|(_, tags)| tags.is_promotable());
    primaries.find_map(|(primary, _)| {
        let standbys = members.iter().filter(|(name, tags)| name != primary && !tags.nosync);
        let wanted = standbys.clone().count().min(quorum as usize);
        let (able, unable): (Vec<_>, Vec<_>) =
            standbys.partition(|(_, tags)| tags.may_acknowledge(primary));
        let (name, _) = unable.first().filter(|_| able.len() < wanted)?;
        Some(format!(
            "commits would wait for {} instead of {wanted} standbys, because nofailover, delay_ms or \
             replicatefrom keeps {name} from being synchronous; remove that from its [[member]] \
             section, or add nosync = true to accept it, and restart hanode",
            able.len()
        ))
    })
}

/// Lists the settings in which a cluster with `spec` would protect the data less than its `source`.
pub fn weakened_from_cluster(spec: &ClusterSpec, source: &ClusterSpec) -> Vec<String> {
    let mut problems = weakened(spec, |name| parameter(source, name), write_quorum(source));
    problems.extend(missing_protections(spec, &source.parameters).map(describe_missing));
    let fix = "change it on either side with `hactl config set --no-wait`";
    let own = parameter(spec, PRELOAD).map_or("", String::as_str);
    problems.extend(
        missing_libraries(source, own)
            .map(|library| format!("{PRELOAD}: the cluster configuration lacks {library}; {fix}")),
    );
    let requires_zones = |spec: &ClusterSpec| spec.cross_zone_commit == CrossZoneCommit::Required;
    if requires_zones(source) && !requires_zones(spec) {
        problems.push(format!(
            "cross_zone_commit = required: the cluster configuration lacks it; {fix}"
        ));
    }
    if let Some(bytes) = spec.max_lag_bytes.filter(|bytes| Some(*bytes) > source.max_lag_bytes)
        && spec.synchronous == SynchronousMode::Async
    {
        problems.push(format!(
            "max_lag_bytes = {bytes} lets a failover lose more than on the source; {fix}"
        ));
    }
    problems
}

/// Returns the libraries that `spec` preloads and `list` does not name, except for the optional
/// [`STATISTICS_LIBRARY`].
fn missing_libraries(spec: &ClusterSpec, list: &str) -> impl Iterator<Item = String> {
    let loaded = split_library_list(list);
    let wanted = split_library_list(parameter(spec, PRELOAD).map_or("", String::as_str));
    wanted
        .into_iter()
        .filter(move |library| library != STATISTICS_LIBRARY && !loaded.contains(library))
}

/// Checks whether a standby that runs with `value` would lack a protection or a library of `spec`
/// once it is promoted. What the current primary lacks too does not count.
pub fn falls_short_of(spec: &ClusterSpec, name: &str, value: &str, on_primary: &str) -> bool {
    match (name, value) {
        _ if value == on_primary => false,
        (PRELOAD, list) => missing_libraries(spec, list)
            .any(|library| split_library_list(on_primary).contains(&library)),
        // On a primary, `always` means the same.
        ("archive_mode", "on") => false,
        _ => is_weaker_than(spec, name, value),
    }
}

/// Returns those of `imported` that `spec` leaves to a weaker default.
pub fn missing_protections<'a>(
    spec: &'a ClusterSpec,
    imported: &'a BTreeMap<String, String>,
) -> impl Iterator<Item = (&'a String, &'a String)> {
    imported.iter().filter(|(key, value)| {
        let name = key.to_ascii_lowercase();
        parameter(spec, &name).is_none()
            && strength(&name, default_value(&name)) < strength(&name, value)
    })
}

/// Returns the refusal for one of the [`missing_protections`].
pub fn describe_missing((name, value): (&String, &String)) -> String {
    format!(
        "{name} = {}: the cluster configuration lacks it; set it with `hactl config set --no-wait`",
        redacted_value(name, value)
    )
}

fn parameter<'a>(spec: &'a ClusterSpec, name: &str) -> Option<&'a String> {
    spec.parameters.iter().find_map(|(key, value)| key.eq_ignore_ascii_case(name).then_some(value))
}

/// Returns PostgreSQL's default, or an empty string if that ranks lowest.
fn default_value(name: &str) -> &'static str {
    match name {
        "synchronous_commit" => "on",
        "ssl_min_protocol_version" => "TLSv1.2",
        _ => "",
    }
}

fn weakened<'a>(
    spec: &ClusterSpec,
    found: impl Fn(&str) -> Option<&'a String>,
    quorum: (u32, u32),
) -> Vec<String> {
    let weakened = |(key, own): (&String, &String)| {
        let name = key.to_ascii_lowercase();
        let value = found(&name).map_or(default_value(&name), String::as_str);
        (strength(&name, own) < strength(&name, value)).then(|| {
            format!(
                "{name} = {}: the cluster configuration has {}, which is weaker; run `hactl config \
                 set --unset {key} --no-wait`, or change it on the server",
                redacted_value(&name, value),
                redacted_value(&name, own)
            )
        })
    };
    spec.parameters.iter().filter_map(weakened).chain(quorum_problem(spec, quorum)).collect()
}

/// Checks whether `value` protects the data less than the parameter's value in `spec`.
pub fn is_weaker_than(spec: &ClusterSpec, name: &str, value: &str) -> bool {
    strength(name, value)
        < strength(name, parameter(spec, name).map_or(default_value(name), String::as_str))
}

/// Ranks the values of a parameter that protects data. All values of other parameters rank equal.
fn strength(name: &str, value: &str) -> usize {
    let order: &[&str] = match name {
        "synchronous_commit" => &["off", "local", "remote_write", "on", "remote_apply"],
        "archive_mode" | "ssl" | "track_commit_timestamp" => &["off", "on", "always"],
        "wal_level" => &["replica", "logical"],
        "ssl_min_protocol_version" => &["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"],
        "archive_command" | "archive_library" | "ssl_crl_file" | "ssl_crl_dir" => {
            return usize::from(!value.is_empty());
        }
        _ => &[],
    };
    let word = parse_bool(value).map_or(value, |on| if on { "on" } else { "off" });
    order.iter().position(|known| known.eq_ignore_ascii_case(word)).unwrap_or(0)
}

/// Returns the number of standbys that commits wait for, and its minimum.
fn write_quorum(spec: &ClusterSpec) -> (u32, u32) {
    match spec.synchronous {
        SynchronousMode::Async => (0, 0),
        _ => (spec.write_quorum, spec.write_quorum_min),
    }
}

fn quorum_problem(spec: &ClusterSpec, found: (u32, u32)) -> Option<String> {
    let mode = if spec.synchronous == SynchronousMode::Async { "synchronous=quorum " } else { "" };
    let (quorum, minimum) = write_quorum(spec);
    let needed = (quorum.max(found.0), minimum.max(found.1));
    (needed != (quorum, minimum)).then(|| {
        format!(
            "synchronous_standby_names makes commits wait for more standbys than the cluster would \
             (write_quorum = {quorum}, write_quorum_min = {minimum}); run `hactl config set \
             {mode}write_quorum={} write_quorum_min={} --no-wait`, or change it on the server",
            needed.0, needed.1
        )
    })
}

/// Returns the pairs of a configured rule and an imported rule that it would precede, although it
/// does not on the server. Imported rules are appended to the configured ones.
pub fn reordered_rules<'a>(
    configured: &'a [String],
    imported: &'a [String],
) -> Vec<(&'a String, &'a String)> {
    let mut remaining: Vec<_> = imported.iter().map(|rule| (fields(rule), rule)).collect();
    let (mut pairs, mut placed) = (Vec::new(), BTreeSet::new());
    for rule in configured {
        let own = fields(rule);
        if placed.insert(own.clone()) {
            let overtaken = remaining.iter().take_while(|(other, _)| *other != own);
            pairs.extend(overtaken.map(|(_, other)| (rule, *other)));
            remaining.retain(|(other, _)| *other != own);
        }
    }
    pairs
}

/// Finds a configured rule that may admit clients of whom an imported rule demands more.
fn overridden_rule_problem(configured: &[String], imported: &[String]) -> Option<String> {
    let weakens = |(first, second): &(&String, &String)| may_weaken(first, second);
    let (first, second) = reordered_rules(configured, imported).into_iter().find(weakens)?;
    Some(format!(
        "the cluster's hba rule \"{}\" would match before the server's pg_hba.conf rule \"{}\"; \
         run `hactl config set --unset hba --allow-empty-hba --no-wait`",
        without_auth_options(first),
        without_auth_options(second)
    ))
}

/// Describes the first access rule in which a standby differs from the primary.
pub fn access_difference(primary: &AdoptableData, standby: &AdoptableData) -> Option<String> {
    let files = [
        ("pg_hba.conf", &primary.hba, &standby.hba),
        ("pg_ident.conf", &primary.ident, &standby.ident),
    ];
    files.into_iter().find_map(|(file, theirs, own)| {
        let line = |lines: &[String], at: usize| lines.get(at).map(|line| fields(line));
        let at = (0..own.len().max(theirs.len())).find(|at| line(own, *at) != line(theirs, *at))?;
        let [own, theirs] = [own, theirs].map(|lines| match lines.get(at) {
            Some(line) => format!("\"{}\"", without_auth_options(line)),
            None => "none".to_owned(),
        });
        Some(format!(
            "entry {} of {file} differs from the primary's ({own} instead of {theirs}), and all \
             members get the primary's",
            at + 1
        ))
    })
}

/// Returns the names of the parameters in which two servers differ.
pub fn differing_parameters<'a>(one: &'a AdoptableData, other: &'a AdoptableData) -> Vec<&'a str> {
    let [one, other] = [one, other].map(|data| {
        data.parameters.iter().chain(&data.source.conditional_parameters).collect::<BTreeSet<_>>()
    });
    let mut names: Vec<_> = one.symmetric_difference(&other).map(|&(name, _)| &**name).collect();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use super::super::LastRole;
    use super::*;

    fn spec(members: &[&str]) -> ClusterSpec {
        ClusterSpec::new(members.iter().map(|name| name.parse().unwrap()).collect())
    }

    fn server() -> AdoptableData {
        let mut data = super::super::tests::data(LastRole::Primary, 500);
        data.source.is_foreign = true;
        data
    }

    fn plan(spec: &ClusterSpec, data: &AdoptableData) -> ConfigImport {
        plan_import(spec, spec.bootstrap_members.len(), FeatureLevel::THIRD, data)
    }

    #[test]
    fn another_cluster_must_keep_the_zones_and_the_limit_on_lost_wal() {
        let lagging = |max_lag_bytes| ClusterSpec { max_lag_bytes, ..spec(&["a"]) };
        let zoned = ClusterSpec { cross_zone_commit: CrossZoneCommit::Required, ..lagging(None) };
        let strictest_first = [zoned, lagging(None), lagging(Some(1)), lagging(Some(2))];
        for pair in strictest_first.windows(2) {
            assert!(weakened_from_cluster(&pair[0], &pair[1]).is_empty());
            assert_eq!(weakened_from_cluster(&pair[1], &pair[0]).len(), 1);
        }
    }

    #[test]
    fn parameters_are_validated_for_this_cluster() {
        for (members, name, value, is_imported) in [
            (&["a"][..], "synchronous_commit", "off", true),
            (&["a", "b"], "synchronous_commit", "off", false),
            (&["a", "b"], "synchronous_commit", "remote_apply", true),
            (&["a", "b"], "hot_standby_feedback", "off", true),
            (&["a", "b"], "wal_sender_timeout", "5min", false),
        ] {
            let mut data = server();
            data.source.conditional_parameters.insert(name.into(), value.into());
            let import = plan(&spec(members), &data);
            assert_eq!(import.parameters.contains_key(name), is_imported, "{import:?}");
            assert_eq!(import.left_out.is_empty(), is_imported, "{import:?}");
            assert_eq!(import.needs_higher_level, name == "wal_sender_timeout");
            assert!(import.problems.is_empty(), "{import:?}");
        }
    }

    #[test]
    fn a_restored_copy_is_not_adopted_with_a_replication_extension() {
        let (mut data, mut spec) = (server(), spec(&["a"]));
        data.parameters.insert("shared_preload_libraries".into(), "pglogical".into());
        assert!(plan(&spec, &data).problems.is_empty());
        data.source.is_restored = true;
        assert!(plan(&spec, &data).problems[0].contains("pglogical would skip"));
        spec.parameters.insert("shared_preload_libraries".into(), String::new());
        assert!(plan(&spec, &data).problems.is_empty());
    }

    #[test]
    fn a_restored_copy_archives_only_to_a_destination_of_its_own() {
        for name in ["archive_command", "archive_library"] {
            let mut data = server();
            data.source.is_restored = true;
            data.parameters.insert("archive_mode".into(), "on".into());
            data.parameters.insert(name.into(), "original".into());
            for case @ (mode, configured, in_effect, is_allowed) in [
                (None, None, "original", false),
                (None, Some("copy"), "copy", false),
                (Some("on"), None, "original", false),
                (Some("on"), Some("original"), "original", false),
                // The merge replaces a value that the original was created with.
                (Some("on"), Some("initial"), "original", false),
                (Some("on"), Some("copy"), "copy", true),
                (Some("on"), Some(""), "", true),
                (Some("off"), Some("original"), "original", true),
            ] {
                let (mut own, mut merged) = (spec(&["a"]), spec(&["a"]));
                for (key, value) in [("archive_mode", mode), (name, configured)] {
                    own.parameters.extend(value.map(|value| (key.to_owned(), value.to_owned())));
                }
                merged.parameters.insert("archive_mode".into(), "on".into());
                merged.parameters.insert(name.into(), in_effect.into());
                let result = protect_archive(&own, &mut merged, &data);
                assert_eq!(result.is_ok(), is_allowed, "{name}: {case:?}");
                assert_eq!(merged.parameters["archive_mode"], mode.unwrap_or("on"));
            }
        }
    }

    #[test]
    fn weaker_durability_is_refused() {
        let mut data = server();
        (data.source.write_quorum, data.source.write_quorum_min) = (1, 1);
        for members in [&["a"][..], &["a", "b"]] {
            assert!(plan(&spec(members), &data).problems[0].contains("write_quorum_min=1"));
        }
        let mut three = spec(&["a", "b", "c"]);
        three.parameters.insert("Synchronous_Commit".into(), "true".into());
        assert!(plan(&three, &data).problems.is_empty());
        data.parameters.insert("synchronous_commit".into(), "remote_apply".into());
        assert!(plan(&three, &data).problems[0].contains("remote_apply"));
        data.source.is_foreign = false;
        assert!(plan(&three, &data).problems.is_empty());
    }

    #[test]
    fn a_default_of_the_server_is_not_weakened() {
        let (mut data, mut spec) = (server(), spec(&["a"]));
        spec.parameters.insert("Synchronous_Commit".into(), "off".into());
        assert!(plan(&spec, &data).problems[0].contains("--unset Synchronous_Commit"));
        data.source.conditional_parameters.insert("synchronous_commit".into(), "off".into());
        assert!(plan(&spec, &data).problems.is_empty());
    }

    #[test]
    fn configured_rules_do_not_override_stricter_ones() {
        let configured = ["host all all samenet scram-sha-256".to_owned()];
        for (rule, is_refused) in [
            ("host all guest 10.0.0.0 255.0.0.0 reject", true),
            ("hostssl all all all scram-sha-256", true),
            ("host all all all ldap ldapbindpasswd=hunter2", true),
            ("host all all all md5 # comment", false),
            ("local all all peer", false),
        ] {
            let mut imported = [rule.to_owned(), configured[0].clone()];
            let problem = overridden_rule_problem(&configured, &imported);
            assert_eq!(problem.is_some(), is_refused, "{rule}");
            assert!(!problem.unwrap_or_default().contains("hunter2"));
            imported.reverse();
            assert_eq!(overridden_rule_problem(&configured, &imported), None, "{rule}");
        }
    }

    #[test]
    fn differences_of_a_standby_are_named() {
        let mut standby = server();
        standby.hba[0].push_str("  # same rule");
        assert_eq!(access_difference(&server(), &standby), None);
        standby.hba.insert(0, "host all app all reject".to_owned());
        assert!(access_difference(&server(), &standby).unwrap().contains("app all reject"));
        standby.parameters.insert("work_mem".into(), "1GB".into());
        assert_eq!(differing_parameters(&server(), &standby), ["work_mem"]);
    }

    #[test]
    fn tags_must_not_shrink_the_quorum() {
        let name = |name: &str| MemberName::new(name).unwrap();
        let is_refused = |all: &[&Tags], quorum| {
            let tags = all.iter().map(|tags| (*tags).clone());
            let members: Vec<_> = ["a", "b", "c"].map(name).into_iter().zip(tags).collect();
            tag_problem(&members, quorum).is_some()
        };
        let plain = &Tags::default();
        assert!(!is_refused(&[plain, plain], 2));
        for (tags, follows_a) in [
            (Tags { nofailover: true, ..Tags::default() }, false),
            (Tags { delay_ms: 1, ..Tags::default() }, false),
            (Tags { replicatefrom: Some(name("a")), ..Tags::default() }, true),
        ] {
            assert!(!is_refused(&[plain, &tags], 0), "{tags:?}");
            assert_eq!(is_refused(&[plain, &tags], 1), !follows_a, "{tags:?}");
            assert!(!is_refused(&[plain, plain, &tags], 1), "{tags:?}");
            assert!(is_refused(&[plain, plain, &tags], 2), "{tags:?}");
            assert!(!is_refused(&[plain, plain, &Tags { nosync: true, ..tags }], 2));
        }
    }
}
