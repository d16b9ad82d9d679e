//! The leader's planning loop, which runs the planner and proposes its changes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_domain::ControlState;
use quorate_domain::plan::{self, Finding};
use quorate_domain::state::TenureStage;
use quorate_domain::state::clusters::ClustersChange;
use quorate_domain::state::command::{Change, Command, CommandReply};
use quorate_domain::state::membership::MembershipChange;
use quorate_domain::state::observation::{MemberCondition, REPORT_TTL};
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Runtime as _};
use quorate_raft::ProposeError;
use quorate_types::{BootTime, ClusterName};
use tracing::{info, warn};

use crate::{Consensus, LeaderMemory, decision_log};

/// Maximum number of Raft log entries by which the target of a leadership transfer may lag behind.
const LAG_ENTRIES_MAX: u64 = 10;
/// Timeout of a Raft leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(1000);
/// Longest round trip to a majority with which a routine Raft leadership transfer starts. A leader
/// keeps working on links that are too slow for the election that a transfer needs.
const TRANSFER_PROBE_TIMEOUT: Duration = Duration::from_millis(250);

/// Disk write latency above which purely informational Raft log entries are postponed; a small
/// fraction of the lease duration.
const INFORMATIONAL_WRITE_TIMEOUT: Duration = Duration::from_millis(150);

/// Delay after the planner has scanned all clusters, as a multiple of the scan's duration, so that
/// full scans use a twentieth of a CPU core. The delay has an upper limit. Each cluster is also
/// examined whenever one of its members reports.
const SCAN_PAUSE_FACTOR: u32 = 20;
const MAX_SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of clusters planned while holding the lock on the leader's memory.
const PLAN_BATCH_SIZE: usize = 64;
/// Maximum number of changes that the planning loop proposes to Raft concurrently.
const PROPOSAL_BATCH_SIZE: usize = 64;

/// Settings of the planning loop.
#[derive(Debug, Clone)]
pub struct Options {
    /// Interval at which the planner runs without being woken.
    pub tick: Duration,
    /// Timeout for proposing one change to Raft.
    pub propose_timeout: Duration,
    /// Name of this node, used to move Raft leadership away from a node that hosts a primary.
    pub node: String,
    /// How long all clusters must be stable before Raft leadership is moved.
    pub transfer_delay: Duration,
}

impl Options {
    /// Returns the default settings of the planning loop for the named node.
    pub fn new(node: String) -> Self {
        Self {
            tick: Duration::from_millis(100),
            propose_timeout: Duration::from_secs(2),
            node,
            transfer_delay: Duration::from_secs(5),
        }
    }
}

/// Runs the Raft leader's planning loop until the future is dropped.
pub async fn run<R: Consensus, C: Clock>(
    options: Options,
    raft: R,
    memory: Arc<LeaderMemory>,
    clock: Arc<C>,
) {
    let mut role = raft.role();
    let mut applied = raft.applied();
    let mut task = PlanLoop {
        options,
        raft,
        memory,
        clock,
        stable_since: None,
        planned: Arc::default(),
        next_full_scan: BootTime::default(),
    };
    loop {
        let now_role = role.get();
        if task.memory.sync_with_role(&now_role, &*task.clock) {
            task.next_full_scan = BootTime::default();
        }
        if now_role.established {
            if task.run_pass().await {
                // Something was proposed: plan again immediately on its result.
                continue;
            }
        } else {
            // Wait for leadership.
            task.stable_since = None;
            if role.changed().await.is_err() {
                return;
            }
            continue;
        }
        let tick = R::Runtime::sleep(task.next_full_scan.since(task.clock.now()));
        runtime::first_of(vec![
            Box::pin(async { task.memory.wake.notified().await }),
            Box::pin(role.changed_or_pending()),
            Box::pin(applied.changed_or_pending()),
            Box::pin(tick),
        ])
        .await;
    }
}

struct PlanLoop<R: Consensus, C> {
    options: Options,
    raft: R,
    memory: Arc<LeaderMemory>,
    clock: Arc<C>,
    stable_since: Option<BootTime>,
    /// The control plane state that the planner examined in its previous pass.
    planned: Arc<ControlState>,
    /// Time of the planner's next scan of all clusters, changed or not.
    next_full_scan: BootTime,
}

/// A change that the planner wants to propose to Raft: the cluster, the change and the reason.
type PlannedChange = (ClusterName, Change, String);

impl<R: Consensus, C: Clock> PlanLoop<R, C> {
    /// Runs the planner once over the clusters that have changed or whose members have reported,
    /// and periodically over all. Returns `true` if a proposal made progress.
    async fn run_pass(&mut self) -> bool {
        let state = self.raft.applied().get().state.clone();
        let before = std::mem::replace(&mut self.planned, state.clone());
        let now = self.clock.now();
        let full_scan = now >= self.next_full_scan;
        if full_scan {
            self.next_full_scan = now.plus(self.options.tick);
        }
        let Some(names) = self.clusters_to_plan(&state, (!full_scan).then_some(&*before)) else {
            return false;
        };
        let Some(proposals) = self.plan(&state, &names) else { return false };
        if full_scan {
            // Count from the end of the scan, so that renewals get the lock before the next one,
            // however long it took.
            let end = self.clock.now();
            self.next_full_scan = end.plus(
                (SCAN_PAUSE_FACTOR * end.since(now)).min(MAX_SCAN_INTERVAL).max(self.options.tick),
            );
        }
        let (informational, decisions): (Vec<_>, Vec<_>) =
            proposals.into_iter().partition(|(_, change, _)| is_informational(change));
        let has_decisions = !decisions.is_empty();
        if has_decisions {
            self.stable_since = None;
        }
        let progress = self.propose_all(decisions).await;
        // An entry that the controllers' disks cannot write delays renewals. If they share a disk
        // with PostgreSQL, that disk's trouble is exactly what these entries would record.
        if !informational.is_empty() && self.raft.probe_disk(INFORMATIONAL_WRITE_TIMEOUT).await {
            self.propose_all(informational).await;
        }
        if full_scan && !has_decisions {
            self.maybe_transfer_leadership(&state).await;
        }
        progress
    }

    /// Returns the clusters to plan: all if `before` is `None`, else those that changed since
    /// `before` or have reported. Returns `None` if this node is not the leader.
    fn clusters_to_plan(
        &self,
        state: &ControlState,
        before: Option<&ControlState>,
    ) -> Option<Vec<ClusterName>> {
        let mut memory = self.memory.lock();
        let leadership = memory.as_mut()?;
        let mut reported = std::mem::take(&mut leadership.reported);
        let Some(before) = before else {
            leadership.observations.retain(|name, _| state.clusters.contains_key(name));
            leadership.findings.retain(|name, _| state.clusters.contains_key(name));
            return Some(state.clusters.keys().cloned().collect());
        };
        reported.extend(state.changed_since(before).into_iter().cloned());
        Some(reported.into_iter().collect())
    }

    /// Runs the planner for these clusters. Returns `None` if this node is not the leader.
    fn plan(&self, state: &ControlState, names: &[ClusterName]) -> Option<Vec<PlannedChange>> {
        let (now, wall) = (self.clock.now(), self.clock.wall());
        let mut proposals = Vec::new();
        // Release the lock between batches to let renewals and reports through.
        for batch in names.chunks(PLAN_BATCH_SIZE) {
            let mut memory = self.memory.lock();
            let leadership = memory.as_mut()?;
            for name in batch {
                let Some(cluster) = state.cluster(name) else { continue };
                let observed = leadership.observations.entry(name.clone()).or_default();
                observed.observe_state(cluster, now);
                observed.level = state.level;
                let plan = plan::plan(name, cluster, observed, &leadership.ledger, now, wall);
                if let Some(change) = plan.proposal {
                    let decisive = plan.findings.iter().filter(|f| is_decisive(f));
                    let why: Vec<String> = decisive.map(Finding::to_string).collect();
                    proposals.push((name.clone(), change, why.join("; ")));
                }
                let mut findings = leadership.refusal_findings(name, now);
                findings.extend(plan.findings);
                leadership.findings.insert(name.clone(), findings);
            }
        }
        Some(proposals)
    }

    /// Proposes the planned changes to Raft concurrently, so that no cluster waits for another's
    /// disk writes. Returns `true` if anything was committed.
    async fn propose_all(&self, mut proposals: Vec<PlannedChange>) -> bool {
        let mut progress = false;
        while !proposals.is_empty() {
            let batch = proposals.drain(..proposals.len().min(PROPOSAL_BATCH_SIZE));
            let batch: Vec<_> = batch.map(|proposed| self.propose(proposed)).collect();
            progress |= join_all(batch).await.contains(&true);
        }
        progress
    }

    async fn propose(&self, (cluster, change, why): PlannedChange) -> bool {
        let kind = change_name(&change);
        let informational = is_informational(&change);
        let command = Command { cluster: cluster.clone(), at: self.clock.wall(), change };
        let before = decision_log::running_operation(&self.raft.applied().get().state, &cluster);
        match self.raft.propose(command, self.options.propose_timeout).await {
            Ok(CommandReply::Applied { .. }) if informational => {
                tracing::debug!(%cluster, change = kind, why, "noted");
                true
            }
            Ok(reply @ CommandReply::Applied { .. }) => {
                let applied = self.raft.applied().get();
                decision_log::log_decision(
                    (&applied.state, applied.term),
                    (Some(&cluster), kind),
                    (before, &reply),
                    &why,
                );
                true
            }
            Ok(CommandReply::Nothing) => true,
            Ok(CommandReply::Rejected(rejection)) => {
                warn!(%cluster, change = kind, rule = rejection.rule().name, %rejection, "rejected");
                false
            }
            Err(ProposeError::NotLeader { .. }) => false,
            Err(error) => {
                warn!(%cluster, change = kind, %error, "could not commit the change to the Raft log");
                false
            }
        }
    }

    /// Moves Raft leadership away from a node that hosts a primary once all clusters are stable.
    /// Losing that node would otherwise cost an election followed by a lease expiry.
    /// A drained node gives it up whether or not it hosts a primary, and never receives it.
    async fn maybe_transfer_leadership(&mut self, state: &ControlState) {
        let now = self.clock.now();
        let primaries_at = |node: &str| {
            let clusters = state.clusters.values();
            clusters
                .filter(|c| {
                    let primary = c.active_primary().and_then(|m| c.members.get(m));
                    primary.is_some_and(|m| m.node.as_str() == node)
                })
                .count()
        };
        let local_primaries = primaries_at(&self.options.node);
        let stable = state.clusters.values().all(|c| {
            c.operation.is_none()
                && c.syncs.len() <= 1
                && c.open_tenure().is_some_and(|t| matches!(t.stage, TenureStage::Active { .. }))
        });
        let is_drained = state.is_node_drained(&self.options.node);
        if !is_drained && (local_primaries == 0 || !stable) {
            self.stable_since = None;
            return;
        }
        let since = *self.stable_since.get_or_insert(now);
        let delay = match is_drained {
            true => self.memory.drained_transfer_delay(state, now),
            false => self.options.transfer_delay,
        };
        if now.since(since) < delay {
            return;
        }
        self.stable_since = None;
        let candidates = self.raft.successors(LAG_ENTRIES_MAX).into_iter();
        let best = candidates
            .filter(|(_, peer)| !self.memory.is_departing(state, &peer.name, now))
            .map(|(id, peer)| (primaries_at(&peer.name), id, peer.name))
            .min_by_key(|(count, id, _)| (*count, *id));
        if let Some((count, id, node)) = best
            && (is_drained || count < local_primaries && self.members_are_quiet())
            && self.raft.read_barrier(TRANSFER_PROBE_TIMEOUT).await.is_ok()
        {
            let from = if is_drained { "a drained node" } else { "the node of a primary" };
            info!(to = %node, "moving Raft leadership away from {from}");
            if let Err(error) = self.raft.transfer_leadership(id, TRANSFER_TIMEOUT).await {
                warn!(to = %node, %error, "could not transfer Raft leadership");
            }
        }
    }

    /// Checks that no member is being initialized or rewound.
    fn members_are_quiet(&self) -> bool {
        let memory = self.memory.lock();
        let Some(leadership) = &*memory else { return false };
        let now = self.clock.now();
        let reports = leadership.observations.values().flat_map(|o| o.members.values());
        reports.filter(|o| now.since(o.at) <= REPORT_TTL).all(|o| {
            !matches!(
                o.report.condition,
                MemberCondition::Rewinding
                    | MemberCondition::Initialising
                    | MemberCondition::BootstrapFailed { .. }
            )
        })
    }
}

/// Checks whether a diagnostic from the planner explains a change that it proposes, rather than
/// only reporting a problem.
fn is_decisive(finding: &Finding) -> bool {
    !matches!(
        finding,
        Finding::Settled
            | Finding::MemberUnreachable { .. }
            | Finding::SpecRefused { .. }
            | Finding::MemberProblem { .. }
            | Finding::RegistrationRefused { .. }
    )
}

/// Checks whether a planned change only records information (a member's alarms or the primary's
/// LSN). Such a change neither makes the cluster unstable nor leads to further work.
fn is_informational(change: &Change) -> bool {
    matches!(change, Change::NoteHealth { .. } | Change::NotePosition { .. })
}

fn change_name(change: &Change) -> &'static str {
    match change {
        Change::CreateCluster { .. } => "create cluster",
        Change::RegisterMember { .. } => "register member",
        Change::SetZone { .. } => "record zone",
        Change::BeginBootstrap { .. } => "begin bootstrap",
        Change::AbandonBootstrap { .. } => "abandon bootstrap",
        Change::FinishBootstrap { .. } => "finish bootstrap",
        Change::Close { .. } => "close epoch",
        Change::RecordStop { .. } => "record stop",
        Change::RaiseEpoch { .. } => "raise epoch",
        Change::Grant(_) => "grant epoch",
        Change::RecordPromotion { .. } => "record promotion",
        Change::Activate { .. } => "activate",
        Change::BeginSyncChange { .. } => "begin change of synchronous standbys",
        Change::FinishSyncChange { .. } => "finish change of synchronous standbys",
        Change::StartSwitchover { .. } => "start switchover",
        Change::StartFailover { .. } => "start failover",
        Change::StartRestart { .. } => "start restart",
        Change::StartReload { .. } => "start reload",
        Change::StartReinitialise { .. } => "start re-clone",
        Change::StartRestore { .. } => "start restore",
        Change::Upgrade(_) => "take the next step of an upgrade",
        Change::StepOperation { .. } => "take the next step of a rolling restart",
        Change::Schedule { .. } => "schedule an operation",
        Change::StartScheduled { .. } => "start a scheduled operation",
        Change::CancelOperation { .. } => "cancel an operation",
        Change::Pause { .. } => "pause",
        Change::Resume { .. } => "resume",
        Change::Requested { change, .. } => change_name(change),
        Change::CatchUp(_) => "order catch-up",
        Change::NotePosition { .. } => "record LSN",
        Change::NoteHealth { .. } => "record health",
        Change::UpdateSpec { .. } => "change cluster configuration",
        Change::FinishTimingChange { .. } => "finish change of lease timing",
        Change::RollBackSpec { .. } => "roll back cluster configuration",
        Change::FinishOperation { .. } => "finish operation",
        Change::Adopt(_) => "begin adoption",
        Change::Membership(MembershipChange::BeginRemoval { .. }) => "begin removal",
        Change::Membership(MembershipChange::AbandonRemoval { .. }) => "abandon removal",
        Change::Membership(MembershipChange::FinishRemoval { .. }) => "remove member",
        Change::Membership(MembershipChange::Permit { .. }) => "permit member",
        Change::Clusters(ClustersChange::Create { .. }) => "create cluster",
        Change::Clusters(ClustersChange::Remove { .. }) => "remove cluster",
    }
}
