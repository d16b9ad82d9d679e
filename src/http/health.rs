//! Health check endpoints for load balancers, where the status code is the result.
//!
//! Load balancers route clients to nodes that return 200, so each path has the same meaning as in
//! Patroni. Differences are on the safe side: a member counts as primary only while it accepts
//! writes and its lease is valid.

use quorate_domain::status::local_member::LocalMember;
use serde_json::Value;

use crate::patroni::{self, PatroniRole, PatroniState, is_streaming};
use crate::request::HttpRequest;
use crate::snapshot::{NodeSnapshot, SyncState};

/// Default maximum lag of a standby that passes `/readiness`, in bytes.
pub(crate) const READY_LAG_BYTES: u64 = 1 << 20;

/// A condition on a cluster member that an HTTP health check endpoint tests, such as being the
/// primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HealthCheck {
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
pub(crate) const HEALTH_CHECKS: &[(&[&str], HealthCheck, &str)] = &[
    (
        &["/primary", "/", "/leader", "/read-write", "/master"],
        HealthCheck::Primary,
        "the member is the primary and accepts writes",
    ),
    (&["/replica"], HealthCheck::Replica, "the member is a standby that serves reads"),
    (
        &["/read-only"],
        HealthCheck::ReadOnly,
        "the member is the primary, or a standby that serves reads",
    ),
    (
        &["/sync", "/synchronous"],
        HealthCheck::Sync,
        "the member is a priority-based synchronous standby",
    ),
    (
        &["/read-only-sync", "/read-only-synchronous"],
        HealthCheck::ReadOnlySync,
        "the member is the primary or a priority-based synchronous standby",
    ),
    (&["/quorum"], HealthCheck::Quorum, "the member is a quorum-based synchronous standby"),
    (
        &["/read-only-quorum"],
        HealthCheck::ReadOnlyQuorum,
        "the member is the primary or a quorum-based synchronous standby",
    ),
    (&["/async", "/asynchronous"], HealthCheck::Async, "the member is an asynchronous standby"),
    (&["/health"], HealthCheck::Health, "PostgreSQL is running and responds"),
    (
        &["/readiness"],
        HealthCheck::Readiness,
        "the member is the primary, or a streaming standby within the lag limit",
    ),
    (
        &["/standby-leader", "/standby_leader"],
        HealthCheck::StandbyLeader,
        "the member belongs to a standby cluster and serves reads",
    ),
];

impl HealthCheck {
    pub(crate) fn from_path(path: &str) -> Option<Self> {
        HEALTH_CHECKS.iter().find(|(names, ..)| names.contains(&path)).map(|(_, check, _)| *check)
    }

    /// Checks whether a member passes a health check, so that its endpoint returns HTTP 200.
    ///
    /// # Errors
    /// Fails on an invalid query parameter, with a message that shows the correct form.
    pub(crate) fn passes(
        self,
        request: &HttpRequest,
        snapshot: &NodeSnapshot,
        local: &LocalMember,
    ) -> Result<bool, String> {
        let lag_max = request.parameter("lag").map(|text| parse_byte_size(&text)).transpose()?;
        let (role, state) =
            (PatroniRole::from_member(local, snapshot.now), PatroniState::from_member(local));
        let primary = role == PatroniRole::Primary;
        let running = state == PatroniState::Running;
        let serves_reads = patroni::standby_cluster_replay(local).map(|state| state.serves_reads);
        // The lag of a standby cluster's member is unknown while its backup process is down.
        let cluster = snapshot.clusters.get(&local.cluster);
        let is_standby_cluster = cluster.is_some_and(|c| c.state.replays_repositories());
        let serves_reads = serves_reads.or(is_standby_cluster.then_some(false));
        let has_sync_state = |how| snapshot.sync_state(local) == Some(how);
        let behind = |bytes_max: Option<u64>| {
            let lag = snapshot.lag(local).map_or(0, |(_, replayed)| replayed);
            let is_unknown = serves_reads.is_none()
                && !is_streaming(local)
                && snapshot.lacks_primary_lsn(&local.cluster);
            bytes_max.is_some_and(|max| is_unknown || lag > max)
        };
        let replica = || {
            let state_wanted = request.parameter("replication_state");
            role == PatroniRole::Replica
                && running
                && serves_reads != Some(false)
                && !local.tags.noloadbalance
                && !local.report.service.withholds_reads()
                && !cluster.is_some_and(|c| c.state.withholds_reads(&local.name))
                && snapshot.former_system_id(local).is_none()
                && !snapshot.is_drained()
                && local.report.service.shutdown_ms.is_none()
                && !behind(lag_max)
                && state_wanted.is_none_or(|wanted| is_streaming(local) && wanted == "streaming")
        };
        let passes = match self {
            Self::Primary => return Ok(primary),
            Self::StandbyLeader => return Ok(serves_reads == Some(true)),
            Self::Replica => replica(),
            Self::ReadOnly => primary || replica(),
            Self::Sync => has_sync_state(SyncState::Priority) && replica(),
            Self::ReadOnlySync => {
                snapshot.has_controller_contact()
                    && (primary || has_sync_state(SyncState::Priority) && replica())
            }
            Self::Quorum => has_sync_state(SyncState::Quorum) && replica(),
            Self::ReadOnlyQuorum => {
                snapshot.has_controller_contact()
                    && (primary || has_sync_state(SyncState::Quorum) && replica())
            }
            Self::Async => has_sync_state(SyncState::Async) && replica(),
            Self::Health => running,
            Self::Readiness => primary || is_standby_ready(request, snapshot, local, lag_max)?,
        };
        Ok(passes && has_tags(request, local))
    }
}

/// Checks whether a standby is receiving WAL and is within the lag limit.
fn is_standby_ready(
    request: &HttpRequest,
    snapshot: &NodeSnapshot,
    local: &LocalMember,
    lag_max: Option<u64>,
) -> Result<bool, String> {
    let (received, replayed) = snapshot.lag(local).unwrap_or_default();
    let lag = match request.parameter("mode").as_deref() {
        None | Some("apply") => replayed,
        Some("write") => received,
        Some(other) => return Err(format!("invalid mode {other:?}: expected apply or write")),
    };
    let spec = snapshot.clusters.get(&local.cluster).and_then(|c| c.state.spec.max_lag_bytes);
    let receives = patroni::standby_cluster_replay(local)
        .map_or(is_streaming(local), |state| state.serves_reads);
    Ok(receives
        && !local.report.service.withholds_reads()
        && lag <= lag_max.or(spec).unwrap_or(READY_LAG_BYTES))
}

/// Checks whether the member matches every `tag_*` query parameter. As in Patroni, a parameter
/// without a value is ignored, and of a repeated one only the first value counts.
fn has_tags(request: &HttpRequest, local: &LocalMember) -> bool {
    let tags = patroni::tags(&local.tags, local.priority);
    let has = |name: &str, wanted: &str| {
        let value = tags.get(name).map(|value| match value {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        });
        value.as_deref() == Some(wanted)
    };
    let mut seen = std::collections::BTreeSet::new();
    request
        .parameters()
        .filter(|(name, wanted)| !wanted.is_empty() && seen.insert(name.clone()))
        .all(|(name, wanted)| name.strip_prefix("tag_").is_none_or(|name| has(name, &wanted)))
}

/// Parses a byte size. Patroni treats an invalid value as no limit. Here it is an error, because a
/// typo would route clients to standbys that are far behind.
fn parse_byte_size(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = (text[..digits].parse::<u64>(), text[digits..].trim());
    let factor = ["B", "kB", "MB", "GB", "TB"].iter().position(|known| *known == unit);
    let factor = if unit.is_empty() { Some(0) } else { factor };
    match (number, factor.and_then(|power| u32::try_from(power).ok())) {
        (Ok(number), Some(power)) => Ok(number.saturating_mul(1024u64.pow(power))),
        _ => Err(format!(
            "invalid lag {text:?}: expected a number with an optional unit (B, kB, MB, GB or TB), \
             such as 100MB"
        )),
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::member::standby_cluster::StandbyClusterMember;
    use quorate_domain::state::backup::BackupCoverage;
    use quorate_domain::state::observation::MemberCondition;
    use quorate_types::{Epoch, Lsn, WallMillis};

    use super::*;
    use crate::fixture::{MemberCase, snapshot_for};

    /// The member states in which the health checks are tested, each labeled with a letter:
    /// primary, newly promoted, asynchronous, priority and quorum standbys, a `noloadbalance`
    /// standby, and a server that is down.
    const STATES: [(&str, MemberCase); 7] = [
        ("A", MemberCase::Primary),
        ("F", MemberCase::Promoted),
        ("B", MemberCase::Async),
        ("C", MemberCase::Priority),
        ("D", MemberCase::Quorum),
        ("E", MemberCase::NoLoadBalance),
        ("G", MemberCase::Down),
    ];

    fn passing(path: &str, query: &str) -> String {
        let check = HealthCheck::from_path(path).unwrap();
        let pass = |state: MemberCase| {
            let snapshot = snapshot_for(state);
            let request = HttpRequest { path, query, ..HttpRequest::default() };
            check.passes(&request, &snapshot, &snapshot.members[0]).unwrap()
        };
        STATES.iter().filter(|(_, state)| pass(*state)).map(|(name, _)| *name).collect()
    }

    #[test]
    fn each_path_returns_200_in_its_states() {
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
            let mut snapshot = snapshot_for(MemberCase::Down);
            let report = &mut std::sync::Arc::make_mut(&mut snapshot.members)[0].report;
            let following = Some(StandbyClusterMember {
                serves_reads,
                lag_bytes: 2048,
                ..StandbyClusterMember::default()
            });
            report.backups = Some(BackupCoverage {
                looked: WallMillis(1),
                following,
                ..BackupCoverage::default()
            });
            report.about.wall = WallMillis(1 + age_ms);
            let passes = |(path, query): &(&str, &str)| {
                let requests = HttpRequest { path, query, ..HttpRequest::default() };
                HealthCheck::from_path(path)
                    .unwrap()
                    .passes(&requests, &snapshot, &snapshot.members[0])
                    .unwrap()
            };
            let paths =
                ["/primary", "/replica", "/read-only", "/standby-leader", "/health", "/readiness"];
            let requests =
                paths.map(|path| (path, "")).into_iter().chain([("/replica", "lag=1kB")]);
            requests.filter(passes).map(|(path, _)| path).collect::<String>()
        };
        assert_eq!(passing(true, 0), "/replica/read-only/standby-leader/health/readiness");
        assert_eq!(passing(false, 0), "/health");
        assert_eq!(passing(true, 60_000), "");
    }

    #[test]
    fn a_standby_with_data_from_before_an_upgrade_serves_no_reads() {
        let mut snapshot = snapshot_for(MemberCase::Quorum);
        let local = snapshot.members[0].clone();
        let request = HttpRequest { path: "/replica", ..HttpRequest::default() };
        assert_eq!(HealthCheck::Replica.passes(&request, &snapshot, &local), Ok(true));
        let cluster = snapshot.clusters.get_mut(&local.cluster).unwrap();
        let state = std::sync::Arc::make_mut(&mut cluster.state);
        let old = state.system_id.replace(quorate_types::SystemId(2));
        state.former_system_ids.extend(old);
        assert_eq!(snapshot.former_system_id(&local), old);
        assert_eq!(HealthCheck::Replica.passes(&request, &snapshot, &local), Ok(false));
    }

    #[test]
    fn a_standby_serves_reads_only_once_its_collations_are_equal() {
        use quorate_domain::member::collations::CollationVerdict::*;
        let snapshot = snapshot_for(MemberCase::Quorum);
        for verdict in [Unknown, Mismatch, Equal] {
            let mut local = snapshot.members[0].clone();
            local.report.service.collations = Some(verdict);
            let passes = HealthCheck::Replica.passes(&HttpRequest::default(), &snapshot, &local);
            assert_eq!(passes, Ok(verdict == Equal), "{verdict:?}");
        }
    }

    #[test]
    fn query_parameters_restrict_checks() {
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
        assert_eq!(passing("/primary", "tag_region=eu"), "A", "the primary check ignores tags");
    }

    #[test]
    fn custom_tags_match_as_in_patroni() {
        let mut snapshot = snapshot_for(MemberCase::Async);
        let tags = serde_json::json!({"dc": "Zürich 1", "rack": 7, "reports": false});
        std::sync::Arc::make_mut(&mut snapshot.members)[0].tags.custom =
            serde_json::from_value(tags).unwrap();
        for (query, expected) in [
            ("tag_dc=Z%C3%BCrich+1&tag_rack=7&tag_reports=false", true),
            ("tag_dc=z%C3%BCrich+1", false),
            ("tag_rack=7&tag_other=7", false),
            ("tag_rack=07", false),
            ("tag_reports=False", false),
            ("tag_rack=7&tag_rack=8", true),
            ("tag_rack=&tag_rack=8&tag_rack=7", false),
            ("tag_other=&tag_rack", true),
        ] {
            let request = HttpRequest { query, ..HttpRequest::default() };
            let passes = HealthCheck::Replica.passes(&request, &snapshot, &snapshot.members[0]);
            assert_eq!(passes, Ok(expected), "{query}");
        }
    }

    #[test]
    fn invalid_parameters_are_rejected() {
        let snapshot = snapshot_for(MemberCase::Async);
        for query in ["lag=100mb", "lag=", "lag=-1", "lag=1.5MB", "mode=x"] {
            let request = HttpRequest { query, ..HttpRequest::default() };
            let refused = HealthCheck::Readiness.passes(&request, &snapshot, &snapshot.members[0]);
            assert!(refused.unwrap_err().contains("expected"), "{query}");
        }
    }

    #[test]
    fn primary_check_fails_once_lease_expires() {
        let mut snapshot = snapshot_for(MemberCase::Primary);
        let lease = snapshot.members[0].lease.unwrap();
        let is_primary = |snapshot: &NodeSnapshot| {
            HealthCheck::Primary
                .passes(&HttpRequest::default(), snapshot, &snapshot.members[0])
                .unwrap()
        };
        assert!(is_primary(&snapshot));
        snapshot.now = lease.stop_at;
        assert!(!is_primary(&snapshot));
    }

    #[test]
    fn sync_checks_fail_without_a_controller() {
        for (path, state, still) in [
            ("/quorum", MemberCase::Quorum, false),
            ("/sync", MemberCase::Priority, false),
            ("/async", MemberCase::Async, false),
            ("/read-only-sync", MemberCase::Primary, false),
            ("/replica", MemberCase::Quorum, true),
            ("/primary", MemberCase::Primary, true),
        ] {
            let mut snapshot = snapshot_for(state);
            snapshot.last_contact = None;
            let passes = HealthCheck::from_path(path).unwrap().passes(
                &HttpRequest::default(),
                &snapshot,
                &snapshot.members[0],
            );
            assert_eq!(passes, Ok(still), "{path}");
        }
    }

    #[test]
    fn disconnected_standby_does_not_measure_its_lag_against_itself() {
        let passes = |query, primary_lsn, has_contact: bool| {
            let mut snapshot = snapshot_for(MemberCase::Async);
            snapshot.last_contact.take_if(|_| !has_contact);
            let members = snapshot.clusters.values_mut().flat_map(|c| c.members.values_mut());
            members.for_each(|member| member.lsn = primary_lsn);
            let mut local = snapshot.members[0].clone();
            if let MemberCondition::Standby(view) = &mut local.report.condition {
                (view.streaming, view.primary_end) = (None, Some((Epoch(2), view.replay)));
            }
            let request = HttpRequest { query, ..HttpRequest::default() };
            HealthCheck::Replica.passes(&request, &snapshot, &local).unwrap()
        };
        assert!(!passes("lag=1MB", None, true) && passes("lag=5MB", None, true), "in a failover");
        assert!(!passes("lag=1GB", Some(Lsn(0)), true), "the primary's status query fails");
        assert!(!passes("lag=1GB", Some(Lsn(1)), false), "the node is cut off");
        assert!(passes("", Some(Lsn(0)), false));
    }

    #[test]
    fn lag_is_measured_against_newest_known_primary_lsn() {
        let mut snapshot = snapshot_for(MemberCase::Async);
        assert_eq!(snapshot.lag(&snapshot.members[0]), Some((0, 5 << 20)));
        snapshot.clusters.clear();
        assert_eq!(snapshot.lag(&snapshot.members[0]), None);
        // The end LSN that the standby received directly from its primary counts too.
        let mut local = snapshot.members[0].clone();
        if let MemberCondition::Standby(view) = &mut local.report.condition {
            view.primary_end = Some((Epoch(2), Lsn(view.flushed.0 + 7)));
        }
        assert_eq!(snapshot.lag(&local), Some((7, (5 << 20) + 7)));
    }
}
