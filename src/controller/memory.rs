//! The Raft leader's in-memory state: member reports, the lease ledger and planner findings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use quorate_agent_rpc::wire::{
    Heartbeat, HeartbeatReply, LeaseClaim, PresenceRevision, ReportRequest, catalog_digest,
};
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::plan::Finding;
use quorate_domain::protocol::lease::{LeaderLedger, RenewalTicket};
use quorate_domain::spec::settings_catalog::SettingsCatalog;
use quorate_domain::state::command::Rejection;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::live_status::LiveStatus;
use quorate_domain::state::observation::{MemberCondition, MemberReport, Observations, REPORT_TTL};
use quorate_domain::status::view::{ClusterView, MemberPresence, RejoinProgress};
use quorate_domain::{ClusterState, ControlState};
use quorate_host::clock::Clock;
use quorate_raft::Role;
use quorate_types::lock::MutexExt;
use quorate_types::{BootTime, ClusterName, Epoch, MemberName, NodeName};
use rustc_hash::FxHashMap;
use tokio::sync::Notify;

use crate::catalogs::Catalogs;
use crate::liveness::Liveness;
use crate::schedule::Schedule;
use crate::sessions::Sessions;

/// In-memory state of a controller. It is empty while the node is not the leader.
#[derive(Default)]
pub struct LeaderMemory {
    inner: Mutex<Option<Leadership>>,
    /// Wakes the planning loop.
    pub(super) wake: Notify,
    /// Wakes the caller of [`Self::changed`].
    wake_view: Notify,
}

/// The state of one term as Raft leader. A later term of the same node starts empty, because the
/// timers would be stale.
pub(super) struct Leadership {
    pub(super) ledger: LeaderLedger,
    pub(super) observations: FxHashMap<ClusterName, Observations>,
    pub(super) findings: FxHashMap<ClusterName, Vec<Finding>>,
    liveness: FxHashMap<ClusterName, Liveness>,
    pub(super) sessions: Sessions,
    pub(super) schedule: Schedule,
    /// Clusters whose reports or findings have changed since [`LeaderMemory::take_changed`].
    pub(super) changed: BTreeSet<ClusterName>,
    /// Clusters that may have flush LSNs to record in Raft.
    pub(super) unrecorded: BTreeSet<ClusterName>,
    /// Whether every cluster must be treated as if it had a gap in its recorded flush LSNs, because
    /// a reverted controller may have taken part in this leader's election.
    pub(super) may_lack_records: bool,
    /// The number of changes to the members' presence, and that of each cluster's last change.
    presence_changes: u64,
    presence_changed: FxHashMap<ClusterName, u64>,
    /// The latest refused registration of each member, with its time.
    refused: BTreeMap<ClusterName, BTreeMap<MemberName, (BootTime, Rejection)>>,
    /// The catalog of PostgreSQL parameters of each cluster.
    pub(super) catalogs: Catalogs,
}

/// The renewals of one call, as the ledger of one Raft term has recorded them.
pub(super) struct Arrivals {
    pub(super) term: u64,
    /// Each identifies a renewal until it is answered.
    pub(super) tickets: Vec<RenewalTicket>,
    /// Whether this leader has acknowledged each of the leases before.
    pub(super) are_routine: bool,
}

/// How long the Raft leader keeps reporting that a member's registration was refused. The member
/// retries at a much shorter interval.
const REFUSAL_TTL: Duration = Duration::from_secs(10);

impl Leadership {
    fn new(term: u64, since: BootTime) -> Self {
        Self {
            ledger: LeaderLedger::new(term, since),
            observations: FxHashMap::default(),
            findings: FxHashMap::default(),
            liveness: FxHashMap::default(),
            sessions: Sessions::default(),
            schedule: Schedule::default(),
            changed: BTreeSet::new(),
            unrecorded: BTreeSet::new(),
            may_lack_records: true,
            presence_changes: 0,
            presence_changed: FxHashMap::default(),
            refused: BTreeMap::new(),
            catalogs: Catalogs::default(),
        }
    }

    /// Brings the times of a cluster's reports up to the heartbeats that confirmed them.
    pub(super) fn confirm(&mut self, cluster: &ClusterName) {
        if let Some(observed) = self.observations.get_mut(cluster) {
            observed.confirm(&self.sessions.confirmations(cluster, self.ledger.term()));
        }
    }

    pub(super) fn confirm_all(&mut self) {
        for (cluster, observed) in &mut self.observations {
            observed.confirm(&self.sessions.confirmations(cluster, self.ledger.term()));
        }
    }

    /// Records something that the planner, the node's view and the cluster's agents must look at.
    pub(super) fn record_event(&mut self, cluster: &ClusterName, now: BootTime) {
        self.schedule.record_event(cluster, now);
        self.mark_changed(cluster);
    }

    fn mark_changed(&mut self, cluster: &ClusterName) {
        self.changed.insert(cluster.clone());
        self.presence_changes += 1;
        self.presence_changed.insert(cluster.clone(), self.presence_changes);
    }

    pub(super) fn record_findings(
        &mut self,
        cluster: &ClusterName,
        planned: Vec<Finding>,
        now: BootTime,
    ) {
        let mut findings = self.refusal_findings(cluster, now);
        findings.extend(planned);
        if self.findings.get(cluster) != Some(&findings) {
            self.findings.insert(cluster.clone(), findings);
            self.mark_changed(cluster);
        }
    }

    /// Announces what has changed only because time has passed, so that readers need not poll.
    pub(super) fn record_liveness(
        &mut self,
        name: &ClusterName,
        state: &ClusterState,
        now: BootTime,
    ) {
        let Some(observations) = self.observations.get(name) else { return };
        let lease_age = self.ledger.last_acknowledged(name, state.epoch).map(|at| now.since(at));
        let liveness = Liveness::of(&LiveStatus { state, observations, lease_age, now });
        if self.liveness.get(name) != Some(&liveness) {
            self.liveness.insert(name.clone(), liveness);
            self.changed.insert(name.clone());
        }
    }

    /// Discards what is known about a removed cluster.
    pub(super) fn forget(&mut self, cluster: &ClusterName) {
        self.observations.remove(cluster);
        self.findings.remove(cluster);
        self.liveness.remove(cluster);
        self.catalogs.remove(cluster);
        self.presence_changed.remove(cluster);
        self.sessions.forget_cluster(cluster);
        self.schedule.forget(cluster);
        self.changed.insert(cluster.clone());
    }

    fn view(&mut self, cluster: &ClusterName, now: BootTime) -> ClusterView {
        self.confirm(cluster);
        let observations = self.observations.get(cluster).cloned().unwrap_or_default();
        let epoch = observations.epoch_seen.map(|(epoch, _)| epoch);
        let renewed = epoch.and_then(|e| self.ledger.last_acknowledged(cluster, e));
        let lease_age = renewed.map(|at| now.since(at));
        if self
            .liveness
            .get(cluster)
            .is_some_and(|l| l.misses_expiry(&observations, lease_age, now))
        {
            // The planner would not announce the end of an expiry that only this reader has seen.
            self.liveness.remove(cluster);
            self.schedule.record_event(cluster, now);
        }
        ClusterView {
            observations,
            findings: self.findings.get(cluster).cloned().unwrap_or_default(),
            lease_age,
            catalog: self.catalogs.get(cluster),
        }
    }

    /// Returns a diagnostic finding for each member of a cluster whose registration was recently
    /// refused.
    fn refusal_findings(&self, cluster: &ClusterName, now: BootTime) -> Vec<Finding> {
        let own = self.refused.get(cluster).into_iter().flatten();
        let recent = own.filter(|(_, (at, _))| now.since(*at) <= REFUSAL_TTL);
        recent
            .map(|(member, (_, rejection))| Finding::RegistrationRefused {
                member: member.clone(),
                rule: rejection.rule(),
                why: rejection.to_string(),
            })
            .collect()
    }
}

impl LeaderMemory {
    // Held for a few map operations only, never across an await.
    pub(super) fn lock(&self) -> MutexGuard<'_, Option<Leadership>> {
        self.inner.lock_unpoisoned()
    }

    /// Resets the controller's in-memory state when its Raft role changes: fresh for a new term as
    /// leader, empty otherwise. Returns `true` if this node has just become the leader.
    ///
    /// The record of primary lease renewals starts now, not when the election was won. A renewal
    /// that arrived in between was recorded in the state that is discarded here, so the leader must
    /// wait for that lease to expire too, like those from before the election.
    pub(super) fn sync_with_role(&self, role: &Role, clock: &impl Clock) -> bool {
        let mut inner = self.lock();
        match &*inner {
            Some(l) if role.established && l.ledger.term() == role.term => return false,
            before if role.established => {
                let since = match before {
                    Some(l) if without(Mutant::LedgerKept) => l.ledger.elected(),
                    _ => clock.now().max(role.since),
                };
                *inner = Some(Leadership::new(role.term, since));
            }
            _ if without(Mutant::LedgerKept) => {}
            _ => *inner = None,
        }
        role.established
    }

    /// Records a member's status report. `run` is the run of the agent whose heartbeats confirm it,
    /// if any do. Returns `false` if this node is not the leader.
    pub(super) fn record_report(
        &self,
        request: ReportRequest,
        run: Option<u64>,
        now: BootTime,
    ) -> bool {
        let ReportRequest { cluster, member, node, report, .. } = request;
        let mut inner = self.lock();
        let Some(leadership) = &mut *inner else { return false };
        leadership.confirm(&cluster);
        let (observed, sequence) =
            (leadership.observations.entry(cluster.clone()).or_default(), report.sequence);
        observed.record(member.clone(), report, now);
        if observed.members.get(&member).is_some_and(|newest| newest.report.sequence == sequence) {
            leadership.sessions.record_sender((&cluster, &member), &node, run);
        }
        leadership.record_event(&cluster, now);
        drop(inner);
        self.wake.notify_one();
        true
    }

    /// Records a node's heartbeat. Returns `None` if this node is not the leader.
    pub(super) fn record_heartbeat(
        &self,
        node: &NodeName,
        heartbeat: Heartbeat,
        claims: &[LeaseClaim],
        now: BootTime,
    ) -> Option<HeartbeatReply> {
        let mut inner = self.lock();
        let leadership = inner.as_mut()?;
        let resend = leadership.sessions.has_lost_reports(node, heartbeat.run);
        if let Some(differences) = leadership.sessions.differences(node, &heartbeat, claims) {
            for cluster in &differences {
                // The previous heartbeat's confirmation is about to be overwritten.
                leadership.confirm(cluster);
                leadership.schedule.record_event(cluster, now);
                self.wake.notify_one();
            }
            leadership.sessions.record_heartbeat(node, heartbeat, claims, now);
        }
        let polling = leadership.sessions.is_polling(node);
        Some(HeartbeatReply { term: leadership.ledger.term(), polling, resend })
    }

    /// Records that the leader could not serve its agents in time from `from` until `now`.
    pub(super) fn record_lateness(&self, from: BootTime, now: BootTime) {
        if let Some(leadership) = &mut *self.lock() {
            leadership.ledger.lateness.record(from, now);
        }
    }

    pub(super) fn presence_revision(&self) -> PresenceRevision {
        let revision =
            |l: &Leadership| PresenceRevision { term: l.ledger.term(), number: l.presence_changes };
        self.lock().as_ref().map(revision).unwrap_or_default()
    }

    /// Checks whether the presence of a member of these clusters differs from that of revision
    /// `known`. That of an unreachable member includes the time, so it does if `counts_silence`.
    pub(super) fn has_new_presence(
        &self,
        clusters: &[ClusterName],
        known: PresenceRevision,
        counts_silence: bool,
    ) -> bool {
        let inner = self.lock();
        let Some(leadership) = &*inner else { return false };
        let is_unreachable = |f: &Finding| matches!(f, Finding::MemberUnreachable { .. });
        known.term != leadership.ledger.term()
            || clusters.iter().any(|cluster| {
                leadership.presence_changed.get(cluster).is_some_and(|at| *at > known.number)
                    || counts_silence
                        && leadership
                            .findings
                            .get(cluster)
                            .is_some_and(|f| f.iter().any(is_unreachable))
            })
    }

    /// Checks whether the Raft leader should ask the sender of `report` for its catalog of
    /// PostgreSQL parameters.
    pub(super) fn needs_catalog(
        &self,
        cluster: &ClusterName,
        state: &ClusterState,
        report: &MemberReport,
    ) -> bool {
        self.lock().as_mut().is_some_and(|l| l.catalogs.share_or_request((cluster, state), report))
    }

    /// Stores a cluster's catalog of PostgreSQL parameters in the Raft leader's memory. Returns
    /// `false` if this node is not the leader.
    pub(super) fn store_catalog(&self, cluster: ClusterName, catalog: SettingsCatalog) -> bool {
        let digest = catalog_digest(&catalog);
        let mut inner = self.lock();
        let Some(leadership) = &mut *inner else { return false };
        leadership.catalogs.insert(cluster, digest, catalog);
        true
    }

    /// Returns the highest feature level that the agents of all members currently support, or an
    /// error naming a member that does not report. An old report does not count, because the member
    /// may come back with an older version.
    pub(super) fn common_agent_level(
        &self,
        state: &ControlState,
        now: BootTime,
    ) -> Result<FeatureLevel, String> {
        let mut inner = self.lock();
        inner.iter_mut().for_each(Leadership::confirm_all);
        let observations = inner.as_ref().map(|l| &l.observations);
        let mut level = FeatureLevel(u32::MAX);
        for (cluster, c) in &state.clusters {
            let observed = observations.and_then(|o| o.get(cluster));
            for member in c.members.keys() {
                let newest = observed.and_then(|o| o.members.get(member));
                let Some(observed) = newest.filter(|o| now.since(o.at) <= REPORT_TTL) else {
                    return Err(format!("{member} of cluster {cluster} is not reporting"));
                };
                level = level.min(observed.report.about.level);
            }
        }
        Ok(level)
    }

    /// Records whether a member's registration with the control plane was accepted or refused.
    pub(super) fn record_registration(
        &self,
        cluster: &ClusterName,
        member: &MemberName,
        refusal: Option<Rejection>,
        now: BootTime,
    ) {
        let mut inner = self.lock();
        let Some(leadership) = &mut *inner else { return };
        let refused = leadership.refused.entry(cluster.clone()).or_default();
        match refusal {
            Some(rejection) => _ = refused.insert(member.clone(), (now, rejection)),
            None => _ = refused.remove(member),
        }
        if refused.is_empty() {
            leadership.refused.remove(cluster);
        }
        leadership.schedule.record_event(cluster, now);
        self.wake.notify_one();
    }

    /// Records the arrival of lease renewals. Returns `None` if this node is not the leader.
    pub(super) fn record_renewals(
        &self,
        claims: impl Iterator<Item = (ClusterName, Epoch)>,
        now: BootTime,
    ) -> Option<Arrivals> {
        let mut inner = self.lock();
        let (ledger, mut are_routine) = (&mut inner.as_mut()?.ledger, true);
        let record = |(cluster, epoch)| {
            are_routine &= ledger.last_acknowledged(&cluster, epoch).is_some();
            ledger.record_arrival(cluster, epoch, now)
        };
        let tickets = claims.map(record).collect();
        Some(Arrivals { term: ledger.term(), tickets, are_routine })
    }

    /// Acknowledges or refuses pending lease renewals. Returns `false` if the Raft leadership in
    /// which they arrived has ended; none may be acknowledged then.
    pub(super) fn resolve_renewals(&self, term: u64, verdicts: &[(RenewalTicket, bool)]) -> bool {
        let mut inner = self.lock();
        let Some(leadership) = inner.as_mut().filter(|l| l.ledger.term() == term) else {
            return false;
        };
        let mut all_known = true;
        for (ticket, acknowledged) in verdicts {
            if *acknowledged {
                all_known &= leadership.ledger.acknowledge(*ticket);
            } else {
                leadership.ledger.refuse(*ticket);
            }
        }
        all_known
    }

    /// Records that the primary of `cluster` knows the timing change of `revision`.
    pub(super) fn confirm_timing(&self, cluster: &ClusterName, revision: u64, now: BootTime) {
        if let Some(leadership) = &mut *self.lock() {
            leadership
                .observations
                .entry(cluster.clone())
                .or_default()
                .confirm_timing(revision, now);
            leadership.schedule.record_event(cluster, now);
            self.wake.notify_one();
        }
    }

    /// Returns the leader's view of a cluster's members; empty if this node is not the leader.
    pub(super) fn presence(
        &self,
        cluster: &ClusterName,
        state: &ClusterState,
        now: BootTime,
    ) -> BTreeMap<MemberName, MemberPresence> {
        let mut inner = self.lock();
        let Some(leadership) = &mut *inner else { return BTreeMap::new() };
        leadership.confirm(cluster);
        let observations = leadership.observations.get(cluster);
        let lsn = |report: &MemberReport| match &report.condition {
            // A standby that is not streaming may have diverged from the primary's WAL.
            MemberCondition::Standby(view) => view.streaming.map(|_| view.replay),
            // Without any LSN, standbys would drop their slot for the primary.
            MemberCondition::Primary(view) => Some(view.flushed.unwrap_or_default()),
            _ => None,
        };
        let welcomes = |report: &MemberReport| match &report.condition {
            MemberCondition::Standby(view) => {
                view.counts && view.streaming.is_some() && report.service.welcomes
            }
            _ => false,
        };
        let presence_of = |name: &MemberName| {
            let observed = observations.and_then(|o| o.members.get(name));
            let since = observed.map_or(leadership.ledger.elected(), |o| o.at);
            MemberPresence {
                position: observed.and_then(|o| lsn(&o.report)),
                received: observed.and_then(|o| match &o.report.condition {
                    MemberCondition::Standby(view) => view.streaming.map(|_| view.flushed),
                    _ => None,
                }),
                rejoin: observed.and_then(|o| RejoinProgress::from_report(&o.report)),
                heard: observed.is_some(),
                flushed: observations.and_then(|o| o.flushed.mark_for(name)),
                impersonated: observations.is_some_and(|o| o.impostors.impersonates(name)),
                shutting_down: observed.is_some_and(|o| {
                    o.report.service.shutdown_ms.is_some() && now.since(o.at) <= REPORT_TTL
                }),
                has_restarted: (state.guard_to_restart(name).zip(observed))
                    .is_some_and(|(old, o)| o.report.guard.as_ref() != Some(old)),
                welcomes: observed.is_some_and(|o| welcomes(&o.report)),
                preloaded: observed
                    .map(|o| o.report.settings.preloaded.clone())
                    .unwrap_or_default(),
                archived: observed.and_then(|o| o.report.archived),
                silent_ms: u64::try_from(now.since(since).as_millis()).unwrap_or(u64::MAX),
            }
        };
        state.members.keys().map(|name| (name.clone(), presence_of(name))).collect()
    }

    /// Returns the leader's view of a cluster, if this node is the leader and has observed it.
    pub fn cluster(&self, name: &ClusterName, now: BootTime) -> Option<ClusterView> {
        let mut inner = self.lock();
        let leadership = inner.as_mut().filter(|l| l.observations.contains_key(name))?;
        Some(leadership.view(name, now))
    }

    /// Returns the clusters that have a new report or other findings since the last call, or in
    /// which a report or the lease has expired.
    pub fn take_changed(&self) -> BTreeSet<ClusterName> {
        self.lock().as_mut().map(|l| std::mem::take(&mut l.changed)).unwrap_or_default()
    }

    /// Waits until [`Self::take_changed`] has something to return.
    pub async fn changed(&self) {
        while self.lock().as_ref().is_none_or(|l| l.changed.is_empty()) {
            self.wake_view.notified().await;
        }
    }

    pub(super) fn notify_changed(&self) {
        self.wake_view.notify_one();
    }

    /// Returns the leader's view of each cluster; empty if this node is not the leader. The lock is
    /// taken per cluster, so a concurrent renewal waits for at most one copy.
    pub fn clusters(&self, now: BootTime) -> BTreeMap<ClusterName, ClusterView> {
        let names = |l: &Leadership| l.observations.keys().cloned().collect();
        let names: Vec<ClusterName> = self.lock().as_ref().map(names).unwrap_or_default();
        let view = |name: ClusterName| {
            let view = self.lock().as_mut()?.view(&name, now);
            Some((name, view))
        };
        names.into_iter().filter_map(view).collect()
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::fixture::{Bench, at_ms, cluster, m, standby};

    use super::*;

    #[test]
    fn expiry_of_a_report_is_announced_once() {
        let (name, state) = (cluster(), Bench::active("a b c", 1).state().clone());
        let mut leadership = Leadership::new(1, at_ms(0));
        let observed = leadership.observations.entry(cluster()).or_default();
        observed.record(m("b"), standby("b", 2, 100), at_ms(0));
        let mut is_announced = |now| {
            leadership.record_liveness(&name, &state, now);
            leadership.changed.remove(&name)
        };
        let expiry = at_ms(0).plus(REPORT_TTL);
        assert!(is_announced(at_ms(0)) && !is_announced(expiry));
        assert!(is_announced(expiry.plus(Duration::from_millis(1))));
        assert!(!is_announced(expiry.plus(REPORT_TTL)));
    }

    #[test]
    fn recovery_is_announced_if_only_a_reader_saw_the_expiry() {
        let (name, state) = (cluster(), Bench::active("a b c", 1).state().clone());
        let mut leadership = Leadership::new(1, at_ms(0));
        let observed = leadership.observations.entry(cluster()).or_default();
        observed.record(m("b"), standby("b", 2, 100), at_ms(0));
        leadership.record_liveness(&name, &state, at_ms(0));
        leadership.changed.clear();
        drop(leadership.view(&name, at_ms(1000)));
        assert_eq!(leadership.schedule.next_due(), None);
        drop(leadership.view(&name, at_ms(9000)));
        assert_eq!(leadership.schedule.next_due(), Some(at_ms(9000)));
        leadership.observations.get_mut(&name).unwrap().confirm(&[(&m("b"), at_ms(9001))]);
        leadership.record_liveness(&name, &state, at_ms(9001));
        assert!(leadership.changed.contains(&name));
    }
}
