//! Finds the preload libraries of a cluster configuration that members lack.
//!
//! This module is pure. A missing library breaks the next start, or every new session. A
//! configuration that names a library is therefore checked against the libraries that the members
//! report before it is accepted.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::{BootTime, MemberName, shell};

use crate::spec::ConfigProblem;
use crate::state::ClusterSpec;
use crate::state::observation::Observations;

/// Settings that name libraries to load (PostgreSQL manual, section 20.11.4), each with whether it
/// searches only `$libdir/plugins`.
pub const PRELOAD_SETTINGS: [(&str, bool); 3] = [
    (SHARED_SETTING, false),
    ("session_preload_libraries", false),
    ("local_preload_libraries", true),
];
pub const SHARED_SETTING: &str = "shared_preload_libraries";
/// Preloaded by new clusters, although some distributions package it separately. No data depends
/// on it, so a member that lacks it starts without it.
pub const STATISTICS_LIBRARY: &str = "pg_stat_statements";
/// Extensions whose own workers consume a replication slot on another server.
const REPLICATION_EXTENSIONS: [&str; 4] = ["bdr", "pgactive", "pglogical", "spock"];
/// The setting that holds the library search path.
const SEARCH_PATH_SETTING: &str = "dynamic_library_path";
/// Age after which a member's library list is ignored as stale.
const REPORT_TTL: Duration = Duration::from_secs(15);

/// A preload library that some members lack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingLibrary {
    /// Name of the preload setting that lists the missing library, spelled as in the configuration.
    pub setting: String,
    /// Value of the preload setting that lists the missing library.
    pub value: String,
    pub library: String,
    /// Members that lack the library.
    pub members: Vec<MemberName>,
}

/// Splits a library list as PostgreSQL does: at commas, except inside double quotes.
pub fn split_library_list(list: &str) -> Vec<String> {
    let mut found = Vec::new();
    let (mut name, mut quoted) = (String::new(), false);
    for c in list.chars() {
        match c {
            '"' => quoted = !quoted,
            ',' if !quoted => found.push(std::mem::take(&mut name)),
            c => name.push(c),
        }
    }
    found.push(name);
    found.iter().map(|n| n.trim().to_owned()).filter(|n| !n.is_empty()).collect()
}

/// Returns a library's name without its directory and suffix.
pub fn base_name(library: &str) -> &str {
    library.rsplit('/').next().unwrap_or_default().trim_end_matches(".so")
}

/// Returns `shared_preload_libraries` without [`STATISTICS_LIBRARY`], or `None` unless these
/// parameters preload it from the default directory.
pub fn without_statistics(parameters: &BTreeMap<String, String>) -> Option<String> {
    let all = split_library_list(parameters.get(SHARED_SETTING)?);
    let others = all.iter().filter(|name| *name != STATISTICS_LIBRARY);
    let others: Vec<_> = others.map(|name| format!("\"{name}\"")).collect();
    (others.len() < all.len() && !parameters.contains_key(SEARCH_PATH_SETTING))
        .then(|| others.join(","))
}

/// Returns the preload settings in `parameters`: name, value, and whether only `$libdir/plugins` is
/// searched.
pub fn preload_settings(
    parameters: &BTreeMap<String, String>,
) -> impl Iterator<Item = (&String, &String, bool)> {
    parameters.iter().filter_map(|(name, value)| {
        let (_, plugins) = PRELOAD_SETTINGS.iter().find(|(p, _)| name.eq_ignore_ascii_case(p))?;
        Some((name, value, *plugins))
    })
}

/// Checks that data that has gone back in time can be promoted with these parameters. Unlike
/// PostgreSQL's subscriptions, those of an extension cannot be disabled before they connect.
///
/// # Errors
/// A replication extension is preloaded.
pub fn check_for_older_data(parameters: &BTreeMap<String, String>) -> Result<(), ConfigProblem> {
    let replicates = |library: &String| REPLICATION_EXTENSIONS.contains(&base_name(library));
    for (_, list) in parameters.iter().filter(|(name, _)| name.eq_ignore_ascii_case(SHARED_SETTING))
    {
        let (found, others): (Vec<_>, Vec<_>) =
            split_library_list(list).into_iter().partition(replicates);
        let Some(library) = found.first() else { continue };
        let problem = format!(
            "on older data, {library} would skip rows, or consume those that the original cluster \
             needs"
        );
        let setting = shell::quote(&format!("{SHARED_SETTING}={}", others.join(",")));
        let hint = format!(
            "run `hactl config set {setting} --no-wait --no-validate`, and add {library} again once \
             you have disabled its subscriptions"
        );
        return Err(ConfigProblem::new(SHARED_SETTING, list, problem, hint));
    }
    Ok(())
}

/// Returns the libraries that members are known to lack, among those in the preload settings that
/// `new` changes. Only plain names are checked, since they resolve through the search path that
/// members report on. A member without a recent report is assumed to have every library.
pub fn missing_libraries(
    old: &ClusterSpec,
    new: &ClusterSpec,
    observations: &Observations,
    now: BootTime,
) -> Vec<MissingLibrary> {
    let search = |spec: &ClusterSpec| {
        let given =
            spec.parameters.iter().find(|(k, _)| k.eq_ignore_ascii_case(SEARCH_PATH_SETTING));
        given.map(|(_, v)| v.clone())
    };
    if search(old) != search(new) {
        return Vec::new();
    }
    let mut all = Vec::new();
    for (setting, value, plugins) in preload_settings(&new.parameters) {
        if plugins || old.parameters.get(setting) == Some(value) {
            continue;
        }
        for library in split_library_list(value).into_iter().filter(|name| !name.contains('/')) {
            let plain = library.strip_suffix(".so").unwrap_or(&library);
            let recent = observations.members.iter().filter(|(_, o)| now.since(o.at) <= REPORT_TTL);
            let lacks = recent.filter(|(_, o)| {
                let installed = o.report.settings.libraries.as_ref();
                installed.is_some_and(|installed| !installed.contains(plain))
            });
            let members: Vec<MemberName> = lacks.map(|(member, _)| member.clone()).collect();
            if !members.is_empty() {
                let (setting, value) = (setting.clone(), value.clone());
                all.push(MissingLibrary { setting, value, library, members });
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_split_as_postgresql_does_it() {
        assert_eq!(split_library_list("a, b ,\"c,d\",, \"e\""), ["a", "b", "c,d", "e"]);
        assert_eq!(split_library_list(" "), Vec::<String>::new());
    }

    #[test]
    fn only_libraries_known_to_be_missing_are_reported() {
        use std::collections::BTreeSet;

        use crate::fixture::{TestLeader, spec, standby};
        use crate::state::SynchronousMode;

        let mut leader = TestLeader::new();
        for (name, has) in
            [("a", Some("one two")), ("b", Some("one")), ("c", None), ("d", Some(""))]
        {
            let mut report = standby(name, 2, 100);
            let all = |list: &str| list.split_whitespace().map(str::to_owned).collect();
            report.settings.libraries = has.map(all);
            leader.receive(name, report);
        }
        let old = spec("a b c d", SynchronousMode::Quorum, 1);
        let with_parameter = |name: &str, value: &str| {
            let mut new = old.clone();
            new.parameters.insert(name.to_owned(), value.to_owned());
            new
        };
        let check = |new: &ClusterSpec, after: u64| {
            let now = leader.now.plus(Duration::from_secs(after));
            let found = missing_libraries(&old, new, &leader.observed, now);
            let text = |n: &MissingLibrary| {
                let members: Vec<_> = n.members.iter().map(ToString::to_string).collect();
                format!("{}: {}", n.library, members.join(" "))
            };
            found.iter().map(text).collect::<BTreeSet<_>>()
        };
        let none = BTreeSet::new();
        let both = with_parameter("shared_preload_libraries", "one.so,two");
        assert_eq!(check(&both, 0), ["one.so: d", "two: b d"].map(str::to_owned).into());
        assert_eq!(check(&both, 60), none, "stale reports are ignored");
        assert_eq!(check(&with_parameter("Session_Preload_Libraries", "two"), 0).len(), 1);
        assert_eq!(
            check(&with_parameter("local_preload_libraries", "two"), 0),
            none,
            "local_preload_libraries loads from the plugins directory"
        );
        assert_eq!(
            check(&with_parameter("shared_preload_libraries", "/x/two"), 0),
            none,
            "a library with a path is not checked"
        );
        let mut elsewhere = both.clone();
        elsewhere.parameters.insert(SEARCH_PATH_SETTING.to_owned(), "/x".to_owned());
        assert_eq!(
            check(&elsewhere, 0),
            none,
            "libraries are not checked under a custom search path"
        );
        assert_eq!(
            missing_libraries(&both, &both, &leader.observed, leader.now),
            vec![],
            "an unchanged setting is not checked"
        );
    }

    #[test]
    fn replication_extensions_are_refused_for_older_data() {
        let check = |list| {
            check_for_older_data(&[("Shared_Preload_Libraries".into(), String::from(list))].into())
        };
        assert_eq!(check("pglogical_ticker, pg_cron"), Ok(()));
        for list in ["pg_cron,pglogical", "\"$libdir/spock.so\", pg_cron, bdr"] {
            let hint = check(list).unwrap_err().hint.replace('\'', "");
            assert!(hint.contains("libraries=pg_cron --no-wait"), "{hint}");
        }
    }
}
