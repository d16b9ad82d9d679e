//! The Raft leader's in-memory state: member reports, the lease ledger and planner findings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_domain::mutant::{Mutant, without};
use quorate_domain::plan::Finding;
use quorate_domain::protocol::lease::{LeaderLedger, RenewalTicket};
use quorate_domain::spec::settings_catalog::SettingsCatalog;
use quorate_domain::state::command::Rejection;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::{MemberCondition, MemberReport, Observations, REPORT_TTL};
use quorate_domain::status::view::{ClusterView, MemberPresence};
use quorate_domain::{ClusterState, ControlState};
use quorate_host::clock::Clock;
use quorate_raft::Role;
use quorate_types::lock::MutexExt;
use quorate_types::{BootTime, ClusterName, Epoch, MemberName};
use tokio::sync::Notify;

/// In-memory state of a controller. It is empty while the node is not the leader.
#[derive(Default)]
pub struct LeaderMemory {
    inner: Mutex<Option<Leadership>>,
    /// Wakes the planning loop.
    pub(super) wake: Notify,
}

/// The state of one term as Raft leader. A later term of the same node starts empty, because the
/// timers would be stale.
pub(super) struct Leadership {
    pub(super) ledger: LeaderLedger,
    pub(super) observations: BTreeMap<ClusterName, Observations>,
    pub(super) findings: BTreeMap<ClusterName, Vec<Finding>>,
    /// Clusters whose members have reported since the planner last examined them.
    pub(super) reported: BTreeSet<ClusterName>,
    /// The latest refused registration of each member, with its time.
    pub(super) refused: BTreeMap<(ClusterName, MemberName), (BootTime, Rejection)>,
    /// The catalog of PostgreSQL parameters of each cluster.
    pub(super) catalogs: BTreeMap<ClusterName, Arc<SettingsCatalog>>,
}

/// How long the Raft leader keeps reporting that a member's registration was refused. The member
/// retries at a much shorter interval.
const REFUSAL_TTL: Duration = Duration::from_secs(10);

impl Leadership {
    fn view(&self, cluster: &ClusterName, now: BootTime) -> ClusterView {
        let observations = self.observations.get(cluster).cloned().unwrap_or_default();
        let epoch = observations.epoch_seen.map(|(epoch, _)| epoch);
        let renewed = epoch.and_then(|e| self.ledger.last_acknowledged(cluster, e));
        ClusterView {
            observations,
            findings: self.findings.get(cluster).cloned().unwrap_or_default(),
            lease_age: renewed.map(|at| now.since(at)),
            catalog: self.catalogs.get(cluster).cloned(),
        }
    }

    /// Returns a diagnostic finding for each member of a cluster whose registration was recently
    /// refused.
    pub(super) fn refusal_findings(&self, cluster: &ClusterName, now: BootTime) -> Vec<Finding> {
        let own = self.refused.iter().filter(|((c, _), _)| c == cluster);
        let recent = own.filter(|(_, (at, _))| now.since(*at) <= REFUSAL_TTL);
        recent
            .map(|((_, member), (_, rejection))| Finding::RegistrationRefused {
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
                *inner = Some(Leadership {
                    ledger: LeaderLedger::new(role.term, since),
                    observations: BTreeMap::new(),
                    findings: BTreeMap::new(),
                    reported: BTreeSet::new(),
                    refused: BTreeMap::new(),
                    catalogs: BTreeMap::new(),
                });
            }
            _ if without(Mutant::LedgerKept) => {}
            _ => *inner = None,
        }
        role.established
    }

    /// Records a member's status report in the Raft leader's memory. Returns `false` if this node
    /// is not the leader.
    pub(super) fn record_report(
        &self,
        cluster: ClusterName,
        member: MemberName,
        report: MemberReport,
        now: BootTime,
    ) -> bool {
        let mut inner = self.lock();
        let Some(leadership) = &mut *inner else { return false };
        leadership.reported.insert(cluster.clone());
        leadership.observations.entry(cluster).or_default().record(member, report, now);
        drop(inner);
        self.wake.notify_one();
        true
    }

    /// Checks whether the Raft leader should ask the sender of `report` for its catalog of
    /// PostgreSQL parameters.
    pub(super) fn needs_catalog(
        &self,
        cluster: &ClusterName,
        state: &ClusterState,
        report: &MemberReport,
    ) -> bool {
        let inner = self.lock();
        let Some(leadership) = &*inner else { return false };
        report.has_better_catalog(state, leadership.catalogs.get(cluster).map(|c| c.major))
    }

    /// Stores a cluster's catalog of PostgreSQL parameters in the Raft leader's memory. Returns
    /// `false` if this node is not the leader.
    pub(super) fn store_catalog(&self, cluster: ClusterName, catalog: SettingsCatalog) -> bool {
        let mut inner = self.lock();
        let Some(leadership) = &mut *inner else { return false };
        leadership.catalogs.insert(cluster, Arc::new(catalog));
        true
    }

    /// Returns the highest feature level (version of the feature set) that the agents of all
    /// members currently support, or an error naming a member that does not report. An old report
    /// does not count, because the member may come back with an older version.
    pub(super) fn common_agent_level(
        &self,
        state: &ControlState,
        now: BootTime,
    ) -> Result<FeatureLevel, String> {
        let inner = self.lock();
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
        let key = (cluster.clone(), member.clone());
        match refusal {
            Some(rejection) => _ = leadership.refused.insert(key, (now, rejection)),
            None => _ = leadership.refused.remove(&key),
        }
    }

    /// Records the arrival of lease renewals at the Raft leader. Returns a ticket that identifies
    /// each renewal until it is answered, and the current Raft term.
    pub(super) fn record_renewals(
        &self,
        claims: impl Iterator<Item = (ClusterName, Epoch)>,
        now: BootTime,
    ) -> Option<(u64, Vec<RenewalTicket>)> {
        let mut inner = self.lock();
        let leadership = inner.as_mut()?;
        let tickets = claims
            .map(|(cluster, epoch)| leadership.ledger.record_arrival(cluster, epoch, now))
            .collect();
        Some((leadership.ledger.term(), tickets))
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
        }
    }

    /// Returns the leader's view of these members of a cluster; empty if this node is not the
    /// leader.
    pub(super) fn presence<'a>(
        &self,
        cluster: &ClusterName,
        members: impl Iterator<Item = &'a MemberName>,
        now: BootTime,
    ) -> BTreeMap<MemberName, MemberPresence> {
        let inner = self.lock();
        let Some(leadership) = &*inner else { return BTreeMap::new() };
        let observations = leadership.observations.get(cluster);
        let lsn = |report: &MemberReport| match &report.condition {
            // A standby that is not streaming may have diverged from the primary's WAL.
            MemberCondition::Standby(view) => view.streaming.map(|_| view.replay),
            MemberCondition::Primary(view) => Some(view.flushed),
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
                heard: observed.is_some(),
                flushed: observations.and_then(|o| o.flushed.mark_for(name)),
                impersonated: observations.is_some_and(|o| o.impostors.impersonates(name)),
                welcomes: observed.is_some_and(|o| welcomes(&o.report)),
                preloaded: observed
                    .map(|o| o.report.settings.preloaded.clone())
                    .unwrap_or_default(),
                archived: observed.and_then(|o| o.report.archived),
                silent_ms: u64::try_from(now.since(since).as_millis()).unwrap_or(u64::MAX),
            }
        };
        members.map(|name| (name.clone(), presence_of(name))).collect()
    }

    /// Returns the leader's view of each cluster; empty if this node is not the leader. The lock is
    /// taken per cluster, so a concurrent renewal waits for at most one copy.
    pub fn clusters(&self, now: BootTime) -> BTreeMap<ClusterName, ClusterView> {
        let names = |l: &Leadership| l.observations.keys().cloned().collect();
        let names: Vec<ClusterName> = self.lock().as_ref().map(names).unwrap_or_default();
        let view = |name: ClusterName| {
            let view = self.lock().as_ref()?.view(&name, now);
            Some((name, view))
        };
        names.into_iter().filter_map(view).collect()
    }
}
