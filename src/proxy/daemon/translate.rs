//! Converts a control plane status into proxy routes.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_pb::v1::{self, MemberRole, OperationKind, OperationState, Reachability, TenureStage};
use quorate_types::ZoneName;

use crate::{ClusterRoutes, LagEstimator, Routes, ServerEndpoint, StandbyRoute, parse_lsn};

/// Status text of a primary that runs a checkpoint ahead of its shutdown for a switchover. That can
/// take long, and it keeps serving clients meanwhile.
const PRE_CHECKPOINT_MESSAGE: &str = "before PostgreSQL is stopped a checkpoint is written";

/// Converts the control plane's status messages to proxy routes. Keeps earlier samples of each
/// primary's LSN, from which replay lag is estimated.
#[derive(Debug, Default)]
pub(super) struct RouteBuilder {
    lags: BTreeMap<String, LagEstimator>,
    /// Lease duration of each cluster whose primary has only best-effort fencing, and so may keep
    /// running after its lease expires.
    unfenced: BTreeMap<String, Duration>,
    /// Zone of the proxy.
    zone: Option<ZoneName>,
}

impl RouteBuilder {
    pub(super) fn new(zone: Option<ZoneName>) -> Self {
        Self { zone, ..Self::default() }
    }

    /// Converts the leader's status to proxy routes. `now_ms` is the current time on any monotonic
    /// clock.
    pub(super) fn routes(&mut self, status: &v1::Status, now_ms: u64) -> Routes {
        self.lags.retain(|name, _| status.clusters.iter().any(|c| c.name == *name));
        self.unfenced.clear();
        let clusters = status.clusters.iter();
        let clusters = clusters.map(|c| (c.name.clone(), self.cluster(c, now_ms))).collect();
        Routes { clusters }
    }

    fn cluster(&mut self, cluster: &v1::Cluster, now_ms: u64) -> ClusterRoutes {
        let tenure = cluster.tenure.clone().unwrap_or_default();
        let is_active = tenure.stage() == TenureStage::Active && tenure.epoch == cluster.epoch;
        let server =
            |m: &v1::Member| ServerEndpoint { name: m.name.clone(), address: m.address.clone() };
        let holder = cluster.members.iter().find(|m| m.name == tenure.member && is_active);
        if holder.is_some_and(|m| m.fencing() == v1::Fencing::BestEffort) {
            let ttl = cluster.timing.as_ref().map_or(0, |timing| timing.ttl_ms);
            self.unfenced.insert(cluster.name.clone(), Duration::from_millis(ttl));
        }
        let lag = self.lags.entry(cluster.name.clone()).or_default();
        if let Some(flush_lsn) = holder.and_then(|m| parse_lsn(&m.flush_lsn)) {
            lag.record(now_ms, flush_lsn);
        }
        let departs = |m: &v1::Member| m.drained || m.shutting_down;
        let switchover = cluster.operation.as_ref().filter(|operation| {
            operation.kind() == OperationKind::Switchover
                && operation.state() == OperationState::Running
                && cluster.members.iter().any(departs)
        });
        let is_target = |m: &v1::Member| switchover.is_some_and(|op| op.target == m.name);
        let serves_reads = |m: &&v1::Member| {
            // A standby that is sealed for a failover still serves the data it has.
            matches!(m.role(), MemberRole::Standby | MemberRole::Sealed)
                && m.reachability() == Reachability::Reporting
                && !m.leaving
                && !is_target(m)
                && m.following.is_none_or(|following| following.serves_reads)
        };
        let standby = |m: &v1::Member| {
            let tags = m.tags.clone().unwrap_or_default();
            StandbyRoute {
                server: server(m),
                lag_bytes: m.replay_lag_bytes,
                lag_ms: m
                    .following
                    .map(|following| following.lag_ms)
                    .or_else(|| lag.lag_ms(now_ms, parse_lsn(&m.replay_lsn)?)),
                noloadbalance: tags.noloadbalance || tags.delay_ms > 0,
            }
        };
        let is_local = |m: &&v1::Member| self.zone.as_ref().is_some_and(|z| z.as_str() == m.zone);
        let stops = |operation| stops_primary(operation, tenure.epoch);
        let is_checkpointing = holder
            .is_some_and(|m| m.problems.iter().any(|p| p.starts_with(PRE_CHECKPOINT_MESSAGE)));
        let departing = cluster.members.iter().filter(|m| departs(m) || is_target(m));
        let target = cluster.members.iter().find(|m| is_target(m));
        ClusterRoutes {
            epoch: cluster.epoch,
            ended: tenure.closed.is_some(),
            primary: holder.map(server),
            switchover_pending: is_active
                && !is_checkpointing
                && cluster.operation.as_ref().is_some_and(stops),
            primary_isolated: false,
            failover_slots: cluster.sync_policy.as_ref().is_some_and(|p| p.failover_slots),
            standbys: cluster.members.iter().filter(serves_reads).map(standby).collect(),
            departing: departing.map(|m| m.address.clone()).collect(),
            same_zone: cluster.members.iter().filter(is_local).map(|m| m.name.clone()).collect(),
            promotion: switchover.zip(target).map(|(op, m)| (op.epoch, m.address.clone())),
            summary: cluster.summary.clone(),
            hba: cluster.host_rules.as_ref().map(|rules| rules.lines.clone()),
        }
    }

    /// Returns the routes to use after the control plane's leader has been unreachable for the
    /// given time. Drops each primary with best-effort fencing whose lease may have expired,
    /// because another member may have been promoted.
    pub(super) fn without_leader(&self, current: &Routes, unreachable_for: Duration) -> Routes {
        let mut routes = current.clone();
        for (name, _) in self.unfenced.iter().filter(|(_, ttl)| unreachable_for > **ttl) {
            let Some(cluster) = routes.clusters.get_mut(name) else { continue };
            if let Some(primary) = cluster.primary.take() {
                cluster.summary = format!(
                    "the control plane is unreachable, and {} has fencing = \"best-effort\": \
                     another member may have been promoted",
                    primary.name
                );
            }
        }
        routes
    }
}

/// Checks whether a cluster operation, such as a switchover, is about to stop the primary of
/// `epoch`.
fn stops_primary(operation: &v1::Operation, epoch: u64) -> bool {
    let is_stopping = match operation.kind() {
        OperationKind::Switchover | OperationKind::RestartPrimary => true,
        // The standbys restart first. Only then is there a switchover target.
        OperationKind::RollingRestart => !operation.target.is_empty(),
        _ => false,
    };
    is_stopping && operation.state() == OperationState::Running && operation.epoch == epoch
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, role: MemberRole, at: &str) -> v1::Member {
        let position = at.to_owned();
        v1::Member {
            name: name.to_owned(),
            address: format!("{name}:5432"),
            role: role.into(),
            reachability: Reachability::Reporting.into(),
            flush_lsn: position.clone(),
            replay_lsn: if role == MemberRole::Primary { String::new() } else { position },
            replay_lag_bytes: Some(7),
            ..Default::default()
        }
    }

    fn status(stage: TenureStage) -> v1::Status {
        let tenure =
            v1::Tenure { epoch: 3, member: "a".into(), stage: stage.into(), ..Default::default() };
        let cluster = v1::Cluster {
            name: "main".into(),
            epoch: 3,
            tenure: Some(tenure),
            timing: Some(v1::Timing { ttl_ms: 3000, ..Default::default() }),
            members: vec![
                member("a", MemberRole::Primary, "1/20"),
                member("b", MemberRole::Standby, "1/10"),
                member("c", MemberRole::Down, ""),
            ],
            ..Default::default()
        };
        v1::Status { clusters: vec![cluster], ..Default::default() }
    }

    fn translated(change: impl FnOnce(&mut v1::Cluster)) -> ClusterRoutes {
        let mut status = status(TenureStage::Active);
        change(&mut status.clusters[0]);
        RouteBuilder::default().routes(&status, 0).clusters["main"].clone()
    }

    #[test]
    fn primary_is_the_holder_of_the_active_epoch() {
        let cluster = translated(|_| {});
        assert_eq!(cluster.primary.map(|p| p.address).as_deref(), Some("a:5432"));
        assert!(!cluster.ended && !cluster.switchover_pending && cluster.epoch == 3);
        // The epoch continues even if the leader has no report from its primary yet.
        assert!(translated(|c| c.members[0].role = MemberRole::Unknown.into()).primary.is_some());
        let closed = |c: &mut v1::Cluster| {
            let tenure = c.tenure.as_mut().expect("the cluster has a tenure");
            tenure.closed = Some(v1::Closed::default());
        };
        assert!(translated(closed).ended);
        let promoted = status(TenureStage::Promoted);
        let routes = RouteBuilder::default().routes(&promoted, 0);
        assert_eq!(routes.clusters["main"].primary, None);
    }

    #[test]
    fn hba_is_unknown_from_an_older_leader_and_empty_without_host_rules() {
        assert_eq!(translated(|c| c.host_rules = None).hba, None);
        for lines in [Vec::new(), vec!["hostssl all all all md5".to_owned()]] {
            let rules = v1::HostRules { lines: lines.clone() };
            assert_eq!(translated(|c| c.host_rules = Some(rules)).hba, Some(lines));
        }
    }

    #[test]
    fn clients_pause_only_for_switchover_or_restart() {
        let with = |kind: OperationKind, target: &str, epoch| {
            translated(|c| {
                c.operation = Some(v1::Operation {
                    kind: kind.into(),
                    target: target.into(),
                    epoch,
                    state: OperationState::Running.into(),
                    ..Default::default()
                });
            })
            .switchover_pending
        };
        assert!(with(OperationKind::Switchover, "b", 3));
        assert!(with(OperationKind::RollingRestart, "b", 3));
        assert!(!with(OperationKind::RollingRestart, "", 3));
        assert!(!with(OperationKind::Failover, "b", 3));
        assert!(!with(OperationKind::Switchover, "b", 2));
    }

    /// Tests that the proxy does not pause clients during the long checkpoint that a primary runs
    /// before it stops for a switchover.
    #[test]
    fn clients_do_not_pause_for_the_pre_checkpoint() {
        let source = include_str!("../../agent/steps/pre_checkpoint.rs");
        assert!(
            source.contains(PRE_CHECKPOINT_MESSAGE),
            "the agent's pre-checkpoint message has changed"
        );
        let writes = translated(|c| {
            c.operation = Some(v1::Operation {
                kind: OperationKind::Switchover.into(),
                epoch: 3,
                state: OperationState::Running.into(),
                ..Default::default()
            });
            c.members[0].problems = vec![format!("{PRE_CHECKPOINT_MESSAGE}, for 7 s by now")];
        });
        assert!(!writes.switchover_pending);
    }

    #[test]
    fn replicating_standbys_are_listed_with_lag() {
        let mut builder = RouteBuilder::default();
        let mut status = status(TenureStage::Active);
        builder.routes(&status, 1000);
        status.clusters[0].members[0].flush_lsn = "1/30".into();
        status.clusters[0].members[1].replay_lsn = "1/20".into();
        let cluster = builder.routes(&status, 5000).clusters["main"].clone();
        let [b] = cluster.standbys.as_slice() else { panic!("{cluster:?}") };
        assert_eq!((b.server.name.as_str(), b.lag_bytes, b.lag_ms), ("b", Some(7), Some(4000)));
        let tags = v1::Tags { delay_ms: 60_000, ..Default::default() };
        let delayed = translated(|c| c.members[1].tags = Some(tags));
        assert!(delayed.standbys[0].noloadbalance);
    }

    #[test]
    fn only_a_named_zone_is_shared_with_the_proxy() {
        let mut status = status(TenureStage::Active);
        status.clusters[0].members[0].zone = "east".into();
        status.clusters[0].members[1].zone = "west".into();
        let local = |zone: Option<&str>| {
            let mut builder = RouteBuilder::new(zone.map(|zone| zone.parse().unwrap()));
            builder.routes(&status, 0).clusters["main"].same_zone.clone()
        };
        assert_eq!(local(Some("west")), ["b"]);
        assert!(local(Some("north")).is_empty() && local(None).is_empty());
    }

    #[test]
    fn only_fenced_primary_is_kept_without_leader() {
        let mut builder = RouteBuilder::default();
        let mut status = status(TenureStage::Active);
        let routes = builder.routes(&status, 0);
        assert_eq!(builder.without_leader(&routes, Duration::from_secs(60)), routes);
        status.clusters[0].members[0].fencing = v1::Fencing::BestEffort.into();
        let routes = builder.routes(&status, 0);
        assert_eq!(builder.without_leader(&routes, Duration::from_secs(2)), routes);
        let later = builder.without_leader(&routes, Duration::from_secs(4));
        assert_eq!(later.clusters["main"].primary, None);
        assert!(later.clusters["main"].summary.contains("best-effort"));
    }
}
