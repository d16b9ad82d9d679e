//! The leader's record of each node's heartbeats.
//!
//! A heartbeat updates one entry here, however many members the node has. The reports that it
//! confirms are brought up to date only when they are read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_agent_rpc::wire::{Heartbeat, LeaseClaim};
use quorate_types::{BootTime, ClusterName, MemberName, NodeName};
use rustc_hash::FxHashMap;

#[derive(Debug, Default)]
pub(super) struct Sessions {
    nodes: FxHashMap<NodeName, Session>,
    /// The node and the agent run that sent each member's newest report, if heartbeats confirm it.
    senders: FxHashMap<ClusterName, BTreeMap<MemberName, (NodeName, u64)>>,
}

#[derive(Debug, Default)]
struct Session {
    /// The newest heartbeat and its arrival time.
    newest: Option<(Heartbeat, BootTime)>,
    claims: Vec<LeaseClaim>,
    /// The clusters for which the node has reported.
    clusters: BTreeSet<ClusterName>,
    /// For each cluster, the run whose report was last replaced by that of another run.
    replaced: BTreeMap<ClusterName, u64>,
    is_overdue: bool,
    open_polls: usize,
}

impl Session {
    fn all_clusters(&self) -> impl Iterator<Item = &ClusterName> {
        self.clusters.iter().chain(self.claims.iter().map(|claim| &claim.cluster))
    }
}

impl Sessions {
    fn session(&mut self, node: &NodeName) -> &mut Session {
        self.nodes.entry(node.clone()).or_default()
    }

    /// Records who sent a member's newest report. `run` is `None` if no heartbeat confirms it.
    pub(super) fn record_sender(
        &mut self,
        (cluster, member): (&ClusterName, &MemberName),
        node: &NodeName,
        run: Option<u64>,
    ) {
        let senders = self.senders.entry(cluster.clone()).or_default();
        let previous = match run {
            Some(run) => senders.insert(member.clone(), (node.clone(), run)),
            None => senders.remove(member),
        };
        if let Some((node, previous)) = previous.filter(|(_, previous)| Some(*previous) != run) {
            self.session(&node).replaced.insert(cluster.clone(), previous);
        }
        if let Some(run) = run {
            let session = self.session(node);
            session.clusters.insert(cluster.clone());
            if session.replaced.get(cluster) == Some(&run) {
                session.replaced.remove(cluster);
            }
        }
    }

    /// Checks whether a report of this run was replaced. Its agent would not send it again unasked.
    pub(super) fn has_lost_reports(&self, node: &NodeName, run: u64) -> bool {
        self.nodes.get(node).is_some_and(|session| session.replaced.values().any(|r| *r == run))
    }

    /// Returns the clusters for which this heartbeat says something other than the previous one, or
    /// `None` if it arrived out of order.
    pub(super) fn differences(
        &self,
        node: &NodeName,
        heartbeat: &Heartbeat,
        claims: &[LeaseClaim],
    ) -> Option<Vec<ClusterName>> {
        let Some(session) = self.nodes.get(node) else { return Some(Vec::new()) };
        let previous = session.newest.as_ref().map(|(previous, _)| previous);
        let previous = previous.filter(|previous| previous.run == heartbeat.run);
        if previous.is_some_and(|previous| previous.number >= heartbeat.number) {
            return None;
        }
        let Some(previous) = previous.filter(|p| p.term == heartbeat.term && !session.is_overdue)
        else {
            return Some(session.all_clusters().cloned().collect());
        };
        let mut changed: Vec<_> =
            previous.unconfirmed.symmetric_difference(&heartbeat.unconfirmed).cloned().collect();
        if session.claims != claims {
            let kept: BTreeSet<_> = claims.iter().map(|c| (&c.cluster, c.epoch)).collect();
            let dropped = session.claims.iter().filter(|c| !kept.contains(&(&c.cluster, c.epoch)));
            changed.extend(dropped.map(|claim| claim.cluster.clone()));
        }
        Some(changed)
    }

    pub(super) fn record_heartbeat(
        &mut self,
        node: &NodeName,
        heartbeat: Heartbeat,
        claims: &[LeaseClaim],
        now: BootTime,
    ) {
        let session = self.session(node);
        (session.newest, session.is_overdue) = (Some((heartbeat, now)), false);
        if session.claims != claims {
            session.claims = claims.to_vec();
        }
    }

    /// Returns the members whose reports a heartbeat to the leader of `term` has confirmed, each
    /// with the arrival time of that heartbeat.
    pub(super) fn confirmations(
        &self,
        cluster: &ClusterName,
        term: u64,
    ) -> Vec<(&MemberName, BootTime)> {
        let senders = self.senders.get(cluster).into_iter().flatten();
        let confirmed = senders.filter_map(|(member, (node, run))| {
            let (heartbeat, at) = self.nodes.get(node)?.newest.as_ref()?;
            let confirms = (heartbeat.run, heartbeat.term) == (*run, term)
                && !heartbeat.unconfirmed.contains(cluster);
            confirms.then_some((member, *at))
        });
        confirmed.collect()
    }

    /// Returns the number of the cluster's members that timely heartbeats confirm.
    pub(super) fn heard_members(&self, cluster: &ClusterName) -> usize {
        let is_heard = |(node, run): &&(NodeName, u64)| {
            let session = self.nodes.get(node).filter(|session| !session.is_overdue);
            let newest = session.and_then(|session| session.newest.as_ref());
            newest.is_some_and(|(h, _)| h.run == *run && !h.unconfirmed.contains(cluster))
        };
        self.senders.get(cluster).map_or(0, |senders| senders.values().filter(is_heard).count())
    }

    /// Marks the nodes whose heartbeat has become overdue. Returns their clusters, and the time at
    /// which the next node can become overdue.
    pub(super) fn expire(&mut self, now: BootTime) -> (Vec<ClusterName>, Option<BootTime>) {
        let (mut clusters, mut next) = (Vec::new(), None::<BootTime>);
        for session in self.nodes.values_mut().filter(|session| !session.is_overdue) {
            let Some((heartbeat, at)) = &session.newest else { continue };
            // The same time after which a lease renewal is overdue.
            let overdue_at = at.plus(Duration::from_millis(heartbeat.interval_ms) * 3 / 2);
            if now >= overdue_at {
                session.is_overdue = true;
                clusters.extend(session.all_clusters().cloned());
            } else {
                next = Some(next.map_or(overdue_at, |next| next.min(overdue_at)));
            }
        }
        (clusters, next)
    }

    /// Returns the number of members on nodes whose heartbeat is overdue.
    pub(super) fn overdue_members(&self) -> usize {
        let overdue = self.nodes.values().filter(|session| session.is_overdue);
        overdue.map(|session| session.clusters.len()).sum()
    }

    pub(super) fn forget_cluster(&mut self, cluster: &ClusterName) {
        for (node, _) in self.senders.remove(cluster).unwrap_or_default().values() {
            let session = self.session(node);
            session.clusters.remove(cluster);
            session.replaced.remove(cluster);
        }
    }

    /// Records that a long poll of the node has begun or ended.
    pub(super) fn count_poll(&mut self, node: &NodeName, is_open: bool) {
        let count = &mut self.session(node).open_polls;
        *count = if is_open { *count + 1 } else { count.saturating_sub(1) };
    }

    pub(super) fn is_polling(&self, node: &NodeName) -> bool {
        self.nodes.get(node).is_some_and(|session| session.open_polls > 0)
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::fixture::{at_ms, cluster, m};

    use super::*;

    fn heartbeat(run: u64, number: u64) -> Heartbeat {
        Heartbeat { run, number, term: 7, interval_ms: 500, unconfirmed: BTreeSet::new() }
    }

    fn reporting() -> (Sessions, NodeName) {
        let (mut sessions, node) = (Sessions::default(), NodeName::new("n").unwrap());
        sessions.record_sender((&cluster(), &m("a")), &node, Some(1));
        sessions.record_heartbeat(&node, heartbeat(1, 5), &[], at_ms(1000));
        (sessions, node)
    }

    #[test]
    fn heartbeat_confirms_only_current_reports_of_its_own_run_and_term() {
        let (sessions, node) = reporting();
        assert_eq!(sessions.confirmations(&cluster(), 7), [(&m("a"), at_ms(1000))]);
        assert_eq!(sessions.differences(&node, &heartbeat(1, 6), &[]), Some(Vec::new()));
        assert_eq!(sessions.differences(&node, &heartbeat(1, 4), &[]), None);
        for other in [
            heartbeat(2, 1),
            Heartbeat { term: 6, ..heartbeat(1, 6) },
            Heartbeat { unconfirmed: [cluster()].into(), ..heartbeat(1, 6) },
        ] {
            let (mut sessions, node) = reporting();
            assert_eq!(sessions.differences(&node, &other, &[]), Some(vec![cluster()]));
            sessions.record_heartbeat(&node, other, &[], at_ms(1500));
            assert!(sessions.confirmations(&cluster(), 7).is_empty());
        }
    }

    #[test]
    fn report_that_an_earlier_run_has_replaced_is_requested_again() {
        let (mut sessions, node) = reporting();
        for (run, is_lost) in [(2, false), (1, true), (2, false)] {
            sessions.record_sender((&cluster(), &m("a")), &node, Some(run));
            assert_eq!(sessions.has_lost_reports(&node, 2), is_lost, "after run {run}");
        }
    }

    #[test]
    fn overdue_node_wakes_its_clusters_once_and_again_when_it_returns() {
        let (mut sessions, node) = reporting();
        assert_eq!(sessions.expire(at_ms(1749)), (Vec::new(), Some(at_ms(1750))));
        assert_eq!(sessions.expire(at_ms(1750)), (vec![cluster()], None));
        assert_eq!(sessions.expire(at_ms(9000)), (Vec::new(), None));
        assert_eq!(sessions.differences(&node, &heartbeat(1, 6), &[]), Some(vec![cluster()]));
    }
}
