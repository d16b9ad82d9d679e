//! Health check endpoints for load balancers, where the status code is the result.
//!
//! Load balancers route clients to nodes that return 200, so each path has the same meaning as in
//! Patroni. Differences are on the safe side: a member counts as primary only while its epoch is
//! active and its lease is valid.

use quorate_domain::own::Own;
use serde_json::Value;

use crate::request::Asked;
use crate::sight::{Confirms, Sight};
use crate::words::{self, Role, State, streams};

/// Default maximum lag of a standby that passes `/readiness`, in bytes.
pub(crate) const READY_LAG_BYTES: u64 = 1 << 20;

/// A health check on a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Check {
    Primary,
    StandbyLeader,
    Replica,
    ReadOnly,
    Sync,
    ReadOnlySync,
    Quorum,
    ReadOnlyQuorum,
    Async,
    Health,
    Readiness,
}

/// Each health check's paths, and the condition under which it returns 200.
pub(crate) const PATHS: &[(&[&str], Check, &str)] = &[
    (
        &["/primary", "/", "/leader", "/read-write", "/master"],
        Check::Primary,
        "it is the primary and takes writes",
    ),
    (&["/replica"], Check::Replica, "it is a standby that serves reads"),
    (&["/read-only"], Check::ReadOnly, "either of the two"),
    (&["/sync", "/synchronous"], Check::Sync, "it is a synchronous standby by priority"),
    (
        &["/read-only-sync", "/read-only-synchronous"],
        Check::ReadOnlySync,
        "it is the primary or such a standby",
    ),
    (&["/quorum"], Check::Quorum, "it is a standby of which a quorum confirms commits"),
    (&["/read-only-quorum"], Check::ReadOnlyQuorum, "it is the primary or such a standby"),
    (&["/async", "/asynchronous"], Check::Async, "it is a standby that no commit waits for"),
    (&["/health"], Check::Health, "its PostgreSQL runs and answers"),
    (&["/readiness"], Check::Readiness, "it is the primary, or a standby that streams without lag"),
    (
        &["/standby-leader", "/standby_leader"],
        Check::StandbyLeader,
        "it is a member of a standby cluster and serves reads",
    ),
];

impl Check {
    pub(crate) fn of(path: &str) -> Option<Self> {
        PATHS.iter().find(|(names, ..)| names.contains(&path)).map(|(_, check, _)| *check)
    }

    /// Checks whether the endpoint returns 200.
    ///
    /// # Errors
    /// Fails on an invalid query parameter, with a message that shows the correct form.
    pub(crate) fn passes(self, asked: &Asked, sight: &Sight, own: &Own) -> Result<bool, String> {
        let lag_max = asked.parameter("lag").map(|text| bytes(&text)).transpose()?;
        let (role, state) = (Role::of(own, sight.now), State::of(own));
        let primary = role == Role::Primary;
        let running = state == State::Running;
        let serves_reads = words::following(own).map(|state| state.serves_reads);
        let confirms = |how| sight.confirms(own) == Some(how);
        let behind = |bytes_max: Option<u64>| {
            let lag = sight.lag(own).map_or(0, |(_, replayed)| replayed);
            bytes_max.is_some_and(|max| lag > max)
        };
        let replica = || {
            let state_wanted = asked.parameter("replication_state");
            role == Role::Replica
                && running
                && serves_reads != Some(false)
                && !own.tags.noloadbalance
                && !behind(lag_max)
                && state_wanted.is_none_or(|wanted| streams(own) && wanted == "streaming")
        };
        let passes = match self {
            Self::Primary => return Ok(primary),
            Self::StandbyLeader => return Ok(serves_reads == Some(true)),
            Self::Replica => replica(),
            Self::ReadOnly => primary || replica(),
            Self::Sync => confirms(Confirms::ByPriority) && replica(),
            Self::ReadOnlySync => {
                sight.hears() && (primary || confirms(Confirms::ByPriority) && replica())
            }
            Self::Quorum => confirms(Confirms::InQuorum) && replica(),
            Self::ReadOnlyQuorum => {
                sight.hears() && (primary || confirms(Confirms::InQuorum) && replica())
            }
            Self::Async => confirms(Confirms::No) && replica(),
            Self::Health => running,
            Self::Readiness => primary || ready(asked, sight, own, lag_max)?,
        };
        Ok(passes && has_tags(asked, own))
    }
}

/// Checks whether a standby is receiving WAL and is within the lag limit.
fn ready(asked: &Asked, sight: &Sight, own: &Own, lag_max: Option<u64>) -> Result<bool, String> {
    let (received, replayed) = sight.lag(own).unwrap_or_default();
    let lag = match asked.parameter("mode").as_deref() {
        None | Some("apply") => replayed,
        Some("write") => received,
        Some(other) => return Err(format!("mode is {other:?}: write apply or write")),
    };
    let spec = sight.clusters.get(&own.cluster).and_then(|c| c.state.spec.max_lag_bytes);
    let receives = words::following(own).map_or(streams(own), |state| state.serves_reads);
    Ok(receives && lag <= lag_max.or(spec).unwrap_or(READY_LAG_BYTES))
}

/// Checks whether the member matches every `tag_*` query parameter.
fn has_tags(asked: &Asked, own: &Own) -> bool {
    let tags = words::tags(&own.tags, own.priority);
    let has = |name: &str, wanted: &str| {
        let value = tags.get(name).map(|value| match value {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        });
        value.as_deref() == Some(wanted)
    };
    asked
        .parameters()
        .all(|(name, wanted)| name.strip_prefix("tag_").is_none_or(|name| has(name, &wanted)))
}

/// Parses a byte size. Patroni treats an invalid value as no limit. Here it is an error, because a
/// typo would route clients to standbys that are far behind.
fn bytes(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = (text[..digits].parse::<u64>(), text[digits..].trim());
    let factor = ["B", "kB", "MB", "GB", "TB"].iter().position(|known| *known == unit);
    let factor = if unit.is_empty() { Some(0) } else { factor };
    match (number, factor.and_then(|power| u32::try_from(power).ok())) {
        (Ok(number), Some(power)) => Ok(number.saturating_mul(1024u64.pow(power))),
        _ => Err(format!(
            "lag is {text:?}: write a number of bytes, or one with B, kB, MB, GB or TB, such as 100MB"
        )),
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::backup::Coverage;
    use quorate_domain::observation::Condition;
    use quorate_domain::standby::Following;
    use quorate_types::{Epoch, Lsn, WallMillis};

    use super::*;
    use crate::fixture::{Case, case};

    /// Member states, with the letters of a table of Patroni's API: primary, newly promoted,
    /// asynchronous, priority and quorum standbys, a `noloadbalance` standby, and a server that is
    /// down.
    const STATES: [(&str, Case); 7] = [
        ("A", Case::Primary),
        ("F", Case::Promoted),
        ("B", Case::Async),
        ("C", Case::Priority),
        ("D", Case::Quorum),
        ("E", Case::NoLoadBalance),
        ("G", Case::Down),
    ];

    fn passing(path: &str, query: &str) -> String {
        let check = Check::of(path).unwrap();
        let pass = |state: Case| {
            let sight = case(state);
            let asked = Asked { path, query, ..Asked::default() };
            check.passes(&asked, &sight, &sight.members[0]).unwrap()
        };
        STATES.iter().filter(|(_, state)| pass(*state)).map(|(name, _)| *name).collect()
    }

    #[test]
    fn each_path_says_200_in_its_states() {
        let table = [
            ("/", "A"),
            ("/primary", "A"),
            ("/leader", "A"),
            ("/read-write", "A"),
            ("/master", "A"),
            ("/standby-leader", ""),
            ("/replica", "BCD"),
            ("/read-only", "ABCD"),
            ("/sync", "C"),
            ("/synchronous", "C"),
            ("/read-only-sync", "AC"),
            ("/quorum", "D"),
            ("/read-only-quorum", "AD"),
            ("/async", "B"),
            ("/asynchronous", "B"),
            ("/health", "AFBCDE"),
        ];
        for (path, states) in table {
            assert_eq!(passing(path, ""), states, "{path}");
        }
    }

    #[test]
    fn a_member_of_a_standby_cluster_serves_reads_while_its_state_is_fresh() {
        let passing = |serves_reads, age_ms: u64| {
            let mut sight = case(Case::Down);
            let report = &mut std::sync::Arc::make_mut(&mut sight.members)[0].report;
            let following =
                Some(Following { serves_reads, lag_bytes: 2048, ..Following::default() });
            report.backups =
                Some(Coverage { looked: WallMillis(1), following, ..Coverage::default() });
            report.about.wall = WallMillis(1 + age_ms);
            let passes = |(path, query): &(&str, &str)| {
                let asked = Asked { path, query, ..Asked::default() };
                Check::of(path).unwrap().passes(&asked, &sight, &sight.members[0]).unwrap()
            };
            let paths =
                ["/primary", "/replica", "/read-only", "/standby-leader", "/health", "/readiness"];
            let asked = paths.map(|path| (path, "")).into_iter().chain([("/replica", "lag=1kB")]);
            asked.filter(passes).map(|(path, _)| path).collect::<String>()
        };
        assert_eq!(passing(true, 0), "/replica/read-only/standby-leader/health/readiness");
        assert_eq!(passing(false, 0), "/health");
        assert_eq!(passing(true, 60_000), "");
    }

    #[test]
    fn parameters_narrow_who_passes() {
        // The fixture's standbys have replayed 5 MB of 10 MB.
        assert_eq!(passing("/replica", "lag=5MB"), "BCD");
        assert_eq!(passing("/replica", "lag=5242879"), "");
        assert_eq!(passing("/read-only", "lag=1kB"), "A");
        assert_eq!(passing("/readiness", ""), "A");
        assert_eq!(passing("/readiness", "lag=5MB"), "ABCDE");
        assert_eq!(passing("/readiness", "lag=1MB&mode=write"), "ABCDE");
        assert_eq!(passing("/replica", "replication_state=streaming"), "BCD");
        assert_eq!(passing("/replica", "replication_state=whatever"), "");
        assert_eq!(passing("/health", "tag_noloadbalance=true"), "E");
        assert_eq!(passing("/replica", "tag_region=eu"), "");
        assert_eq!(passing("/primary", "tag_region=eu"), "A", "a primary is one whatever its tags");
    }

    #[test]
    fn what_cannot_be_read_is_refused() {
        let sight = case(Case::Async);
        for query in ["lag=100mb", "lag=", "lag=-1", "lag=1.5MB", "mode=x"] {
            let asked = Asked { query, ..Asked::default() };
            let refused = Check::Readiness.passes(&asked, &sight, &sight.members[0]);
            assert!(refused.unwrap_err().contains("write"), "{query}");
        }
    }

    #[test]
    fn a_primary_is_one_until_its_lease_ends_by_the_clock_of_the_request() {
        let mut sight = case(Case::Primary);
        let lease = sight.members[0].lease.unwrap();
        let is_primary = |sight: &Sight| {
            Check::Primary.passes(&Asked::default(), sight, &sight.members[0]).unwrap()
        };
        assert!(is_primary(&sight));
        sight.now = lease.stop_at;
        assert!(!is_primary(&sight));
    }

    #[test]
    fn without_a_controller_nobody_is_known_to_be_synchronous() {
        for (path, state, still) in [
            ("/quorum", Case::Quorum, false),
            ("/sync", Case::Priority, false),
            ("/async", Case::Async, false),
            ("/read-only-sync", Case::Primary, false),
            ("/replica", Case::Quorum, true),
            ("/primary", Case::Primary, true),
        ] {
            let mut sight = case(state);
            sight.heard = None;
            let passes =
                Check::of(path).unwrap().passes(&Asked::default(), &sight, &sight.members[0]);
            assert_eq!(passes, Ok(still), "{path}");
        }
    }

    #[test]
    fn a_standby_that_has_heard_of_nothing_newer_lacks_nothing() {
        let mut sight = case(Case::Async);
        assert_eq!(sight.lag(&sight.members[0]), Some((0, 5 << 20)));
        sight.clusters.clear();
        assert_eq!(sight.lag(&sight.members[0]), None);
        // The end LSN that the standby received directly from its primary counts too.
        let mut own = sight.members[0].clone();
        if let Condition::Standby(view) = &mut own.report.condition {
            view.primary_end = Some((Epoch(2), Lsn(view.flushed.0 + 7)));
        }
        assert_eq!(sight.lag(&own), Some((7, (5 << 20) + 7)));
    }
}
