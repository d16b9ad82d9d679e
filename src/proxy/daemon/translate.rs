//! Converts a control plane status into proxy routes.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_pb::v1::{self, MemberRole, OperationKind, OperationState, Reachability, TenureStage};
use quorate_types::ZoneName;

use super::upgrade_routes::WritePause;
use crate::{ClusterRoutes, LagEstimator, Routes, ServerEndpoint, StandbyRoute, parse_lsn};

/// How leaders before feature level 3, which omit `preparing_shutdown`, show that state.
const PRE_CHECKPOINT_MESSAGE: &str = "before PostgreSQL is stopped a checkpoint is written";

/// Usual interval between a member's reports, which limits the precision of every lag estimate.
const REPORT_INTERVAL_MS: u64 = 500;

/// Converts the control plane's status messages to proxy routes. Keeps earlier samples of each
/// primary's LSN, from which replay lag is estimated.
#[derive(Debug, Default)]
pub(super) struct RouteBuilder {
    lags: BTreeMap<String, LagEstimator>,
    /// Lease duration of each cluster whose primary has only best-effort fencing, and so may keep
    /// running after its lease expires.
    unfenced: BTreeMap<String, Duration>,
    /// The clusters whose writes an upgrade has paused.
    pauses: BTreeMap<String, WritePause>,
    /// The member that last accepted writes in each cluster.
    last_primaries: BTreeMap<String, String>,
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
        self.pauses.retain(|name, _| status.clusters.iter().any(|c| c.name == *name));
        self.last_primaries.retain(|name, _| status.clusters.iter().any(|c| c.name == *name));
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
        let pause = WritePause::update(self.pauses.remove(&cluster.name), cluster, now_ms);
        self.pauses.extend(pause.map(|pause| (cluster.name.clone(), pause)));
        let returning = self.returning_primary(cluster, is_active);
        let lag = self.lags.entry(cluster.name.clone()).or_default();
        let source = SourceRoute::new(cluster);
        if let Some(flush_lsn) = holder.and_then(|m| parse_lsn(&m.flush_lsn)).or(source.flush_lsn) {
            lag.record(now_ms, flush_lsn);
        }
        let departs = |m: &v1::Member| m.drained || m.shutting_down;
        let switchover = cluster.operation.as_ref().filter(|operation| {
            operation.kind() == OperationKind::Switchover
                && operation.state() == OperationState::Running
                && cluster.members.iter().any(departs)
        });
        let is_target = |m: &v1::Member| switchover.is_some_and(|op| op.target == m.name);
        // The holder of the tenure is, or is likely to be, promoted. That terminates its sessions.
        let stops_for_upgrade = |m: &v1::Member| {
            cluster.upgrade_stops_standbys || (pause.is_some() && m.name == tenure.member)
        };
        let serves_reads = |m: &&v1::Member| {
            // A standby that is sealed for a failover still serves the data it has.
            matches!(m.role(), MemberRole::Standby | MemberRole::Sealed)
                && m.reachability() == Reachability::Reporting
                && !m.leaving
                && !is_target(m)
                && returning != Some(&m.name)
                && !m.former_data
                && !stops_for_upgrade(m)
                && m.following.map_or(cluster.phase() != v1::ClusterPhase::AwaitingMembers, |f| {
                    f.serves_reads
                })
        };
        // An upgrade leaves no primary to compare with, and no WAL that a member could lack unless
        // another has it.
        let current = cluster.members.iter().filter(|m| !m.former_data);
        let wal_end = current.filter_map(|m| parse_lsn(&m.flush_lsn)).max();
        let wal_end =
            wal_end.filter(|_| pause.is_some() && (!is_active || tenure.closed.is_some()));
        // In a large control plane, the primary may have written for seconds since its last report.
        let report_age_ms = holder.and_then(|m| m.report_age_ms).unwrap_or(0);
        let lacks_lsn = |m: &v1::Member| m.role() == MemberRole::Primary && m.flush_lsn.is_empty();
        let unseen_ms = (!holder.is_some_and(lacks_lsn))
            .then(|| report_age_ms.saturating_sub(REPORT_INTERVAL_MS));
        let standby = |m: &v1::Member| {
            let tags = m.tags.clone().unwrap_or_default();
            let missing = wal_end.zip(parse_lsn(&m.replay_lsn));
            let missing = missing.map(|(end, replayed)| end.saturating_sub(replayed));
            StandbyRoute {
                server: server(m),
                lag_bytes: missing.or(m.replay_lag_bytes),
                lag_ms: m
                    .following
                    .map(|following| following.lag_ms)
                    .or(missing.filter(|bytes| *bytes == 0))
                    .or_else(|| Some(lag.lag_ms(now_ms, parse_lsn(&m.replay_lsn)?)? + unseen_ms?)),
                noloadbalance: tags.noloadbalance || tags.delay_ms > 0,
            }
        };
        let is_local = |m: &&v1::Member| self.zone.as_ref().is_some_and(|z| z.as_str() == m.zone);
        let stops = |operation| stops_primary(operation, tenure.epoch);
        let is_checkpointing = holder.is_some_and(|m| {
            m.preparing_shutdown
                .unwrap_or_else(|| m.problems.iter().any(|p| p.starts_with(PRE_CHECKPOINT_MESSAGE)))
        });
        let departing = cluster.members.iter().filter(|m| departs(m) || is_target(m));
        let target = cluster.members.iter().find(|m| is_target(m));
        ClusterRoutes {
            epoch: cluster.epoch,
            ended: tenure.closed.is_some() || source.is_awaited,
            primary: holder.map(server).or(source.primary),
            is_stale: false,
            switchover_pending: source.is_stopping
                || is_active
                    && !is_checkpointing
                    && (pause.is_some() || cluster.operation.as_ref().is_some_and(stops)),
            primary_isolated: false,
            failover_slots: cluster.sync_policy.as_ref().is_some_and(|p| p.failover_slots),
            standbys: cluster.members.iter().filter(serves_reads).map(standby).collect(),
            departing: departing.map(|m| m.address.clone()).collect(),
            same_zone: cluster.members.iter().filter(is_local).map(|m| m.name.clone()).collect(),
            promotion: switchover.zip(target).map(|(op, m)| (op.epoch, m.address.clone())),
            summary: cluster.summary.clone(),
            hba: cluster.host_rules.as_ref().map(|rules| rules.lines.clone()),
            system_id: cluster.system_id.clone(),
            // Like an upgrade, a cutover is aborted if the primary does not stop. That can take seconds.
            upgrade_pause: pause
                .map(|pause| pause.limit)
                .or(source.is_stopping.then_some(Duration::ZERO)),
            reader_drain_epoch: pause.and_then(|pause| pause.reader_drain_epoch(cluster)),
            reverted_upgrade: cluster.upgrade.as_ref().filter(|u| u.reverted).map(|u| u.operation),
            restored_after: cluster.restored_after_timeline,
        }
    }

    /// Returns the last primary if it is, or may be, promoted again. It rejects all logins while that
    /// restores its unlogged tables.
    fn returning_primary<'a>(
        &mut self,
        cluster: &'a v1::Cluster,
        is_active: bool,
    ) -> Option<&'a String> {
        let tenure = cluster.tenure.as_ref()?;
        let last = self.last_primaries.get(&cluster.name);
        if is_active && last != Some(&tenure.member) {
            self.last_primaries.insert(cluster.name.clone(), tenure.member.clone());
        } else if last.is_some_and(|last| *last != tenure.member) {
            return None;
        }
        let is_stopped =
            cluster.operation.as_ref().is_some_and(|op| stops_primary(op, tenure.epoch));
        (is_stopped || !is_active && tenure.closed.is_none()).then_some(&tenure.member)
    }

    /// Checks whether an upgrade pauses the writes of any cluster. Such a pause ends with time.
    pub(super) fn has_write_pause(&self) -> bool {
        !self.pauses.is_empty()
    }

    /// Returns the lease durations of the primaries with best-effort fencing.
    pub(super) fn unfenced_leases(&self) -> impl Iterator<Item = Duration> {
        self.unfenced.values().copied()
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

/// The route to the external primary that a cluster follows.
#[derive(Default)]
struct SourceRoute {
    primary: Option<ServerEndpoint>,
    flush_lsn: Option<u64>,
    /// Whether the source is being demoted.
    is_stopping: bool,
    /// Whether the cluster's own primary has stopped, and the source is not promoted yet.
    is_awaited: bool,
}

impl SourceRoute {
    fn new(cluster: &v1::Cluster) -> Self {
        let Some(source) = &cluster.source else { return Self::default() };
        let address = Some(source.primary.clone()).filter(|address| !address.is_empty());
        let server = source.servers.iter().find(|server| server.address == source.primary);
        Self {
            flush_lsn: server
                .filter(|_| cluster.tenure.is_none())
                .and_then(|server| parse_lsn(&server.lsn)),
            is_stopping: matches!(
                source.stage(),
                v1::SourceStage::Holding | v1::SourceStage::Fenced
            ),
            is_awaited: source.stage() == v1::SourceStage::Released && address.is_none(),
            primary: address.map(|address| ServerEndpoint { name: "source".to_owned(), address }),
        }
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
    fn primary_that_is_promoted_again_gets_no_readers() {
        for (next, readers) in [("a", vec!["b"]), ("b", vec!["a", "b"])] {
            let mut builder = RouteBuilder::default();
            builder.routes(&status(TenureStage::Active), 0);
            let mut granted = status(TenureStage::Granted);
            granted.clusters[0].members[0].role = MemberRole::Sealed.into();
            granted.clusters[0].tenure.as_mut().unwrap().member = next.into();
            let standbys = &builder.routes(&granted, 0).clusters["main"].standbys;
            assert_eq!(Vec::from_iter(standbys.iter().map(|s| &s.server.name)), readers);
        }
    }

    #[test]
    fn time_without_a_report_of_the_primary_counts_as_lag() {
        let lag =
            |age_ms| translated(|c| c.members[0].report_age_ms = Some(age_ms)).standbys[0].lag_ms;
        assert_eq!(lag(5000), Some(lag(500).unwrap() + 4500));
    }

    #[test]
    fn lag_is_unknown_while_the_lsn_of_the_primary_is() {
        let (mut builder, mut status) = (RouteBuilder::default(), status(TenureStage::Active));
        status.clusters[0].members[1].replay_lsn = "1/20".into();
        assert_eq!(builder.routes(&status, 0).clusters["main"].standbys[0].lag_ms, Some(0));
        status.clusters[0].members[0].flush_lsn.clear();
        assert_eq!(builder.routes(&status, 9000).clusters["main"].standbys[0].lag_ms, None);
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
            "older proxies depend on the agent's pre-checkpoint message"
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
        for preparing in [true, false] {
            let routes = translated(|c| {
                c.operation = operation(OperationKind::Switchover);
                c.members[0].preparing_shutdown = Some(preparing);
            });
            assert_eq!(routes.switchover_pending, !preparing);
        }
    }

    fn operation(kind: OperationKind) -> Option<v1::Operation> {
        let (kind, state) = (kind.into(), OperationState::Running.into());
        Some(v1::Operation { kind, epoch: 3, state, ..Default::default() })
    }

    fn start_pause(cluster: &mut v1::Cluster) {
        cluster.operation = operation(OperationKind::Upgrade);
        cluster.upgrade_pause_limit_ms = Some(90_000);
    }

    fn set_tenure(cluster: &mut v1::Cluster, epoch: u64, member: &str, stage: Option<TenureStage>) {
        let closed = stage.is_none().then(v1::Closed::default);
        let (member, stage) = (member.into(), stage.unwrap_or(TenureStage::Active).into());
        cluster.epoch = epoch;
        cluster.tenure = Some(v1::Tenure { epoch, member, stage, closed, stopped: false });
    }

    /// Returns a function that changes one cluster's status and translates it, a second later.
    fn successive_routes() -> impl FnMut(&dyn Fn(&mut v1::Cluster)) -> ClusterRoutes {
        let (mut builder, mut now_ms) = (RouteBuilder::default(), 0);
        let mut status = status(TenureStage::Active);
        move |change: &dyn Fn(&mut v1::Cluster)| {
            change(&mut status.clusters[0]);
            now_ms += 1000;
            builder.routes(&status, now_ms).clusters["main"].clone()
        }
    }

    fn readers(routes: &ClusterRoutes) -> String {
        routes.standbys.iter().map(|standby| standby.server.name.as_str()).collect()
    }

    #[test]
    fn clients_pause_for_an_upgrade_only_after_its_check() {
        for kind in [OperationKind::UpgradeCheck, OperationKind::Upgrade] {
            let checking = translated(|c| c.operation = operation(kind));
            assert!(!checking.switchover_pending && checking.upgrade_pause.is_none());
        }
        let stopping = translated(start_pause);
        assert!(stopping.switchover_pending);
        assert_eq!(stopping.upgrade_pause, Some(Duration::from_secs(90)));
        let reverting = translated(|c| c.operation = operation(OperationKind::RevertUpgrade));
        assert!(reverting.switchover_pending && reverting.upgrade_pause.is_some());
    }

    #[test]
    fn standbys_serve_reads_during_an_upgrade_only_with_current_data() {
        let mut next = successive_routes();
        next(&start_pause);
        let converting = next(&|c| {
            set_tenure(c, 3, "a", None);
            c.members = ["a", "b", "c"].map(|name| member(name, MemberRole::Sealed, "1/90")).into();
            c.members.iter_mut().for_each(|m| m.replay_lag_bytes = None);
            c.members[2].replay_lsn = "1/80".into();
        });
        assert_eq!((readers(&converting).as_str(), converting.reader_drain_epoch), ("bc", None));
        let lags: Vec<_> = converting.standbys.iter().map(|standby| standby.lag_bytes).collect();
        assert_eq!(lags, [Some(0), Some(16)]);
        let linking = next(&|c| c.upgrade_stops_standbys = true);
        assert_eq!((readers(&linking).as_str(), linking.reader_drain_epoch), ("", Some(4)));
        let committed = next(&|c| {
            set_tenure(c, 4, "a", None);
            (c.upgrade_stops_standbys, c.members[2].former_data) = (false, true);
        });
        assert_eq!((readers(&committed).as_str(), committed.reader_drain_epoch), ("b", None));
        assert!(committed.upgrade_pause.is_some());
        // The operation is still running.
        let open = next(&|c| {
            set_tenure(c, 5, "a", Some(TenureStage::Active));
            c.members[0].role = MemberRole::Primary.into();
        });
        assert!(open.upgrade_pause.is_none() && !open.switchover_pending);
        assert_eq!(readers(&open), "b");
    }

    #[test]
    fn pause_outlasts_an_aborted_upgrade() {
        let abort = |c: &mut v1::Cluster| (c.operation, c.upgrade_pause_limit_ms) = (None, None);
        let mut next = successive_routes();
        next(&start_pause);
        assert!(next(&abort).switchover_pending, "the primary may be shutting down already");
        let resumed = next(&|_| {});
        assert!(!resumed.switchover_pending && resumed.upgrade_pause.is_none());

        next(&start_pause);
        next(&|c| set_tenure(c, 3, "a", None));
        next(&abort);
        assert_eq!(next(&|_| {}).upgrade_pause, Some(Duration::from_secs(90)));
        let promoting = next(&|c| set_tenure(c, 4, "b", Some(TenureStage::Granted)));
        assert_eq!((readers(&promoting).as_str(), promoting.reader_drain_epoch), ("", Some(4)));
        let open = next(&|c| set_tenure(c, 4, "b", Some(TenureStage::Active)));
        assert_eq!((open.upgrade_pause, open.reader_drain_epoch), (None, None));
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
