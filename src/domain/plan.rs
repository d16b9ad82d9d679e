//! The planner: decides the leader's next change for a cluster, and explains why it does or does
//! not act.
//!
//! It is a pure function of the replicated state, observations, lease ledger and time. It proposes
//! at most one change, whose effect the next pass sees. `apply` validates every proposal again.

mod adoption;
mod auto_restart;
mod blocked_commits;
mod bootstrap;
mod disagreements;
mod disk_space;
mod drain;
mod early_seals;
mod failover;
mod finding;
mod health;
mod jobs;
mod monitor;
mod old_primary;
mod operation;
mod partition;
mod postponement;
mod ranking;
mod reconnect;
mod recovery;
mod removal;
mod replay;
mod restart;
mod restarted;
mod restore;
mod slots;
mod source;
mod spec_rollback;
mod standby_need;
mod successors;
mod sync;
mod timing;
mod unlogged;
mod upgrade;
mod version;
mod zones;

use std::ops::ControlFlow;
use std::time::Duration;

use quorate_types::{BootTime, ClusterName, MemberName, WallMillis};

use crate::protocol::lease::LeaderLedger;
use crate::state::command::Change;
use crate::state::live_status::LiveStatus;
use crate::state::observation::{MemberCondition, Observations, REPORT_TTL, ReceivedReport};
use crate::state::{ClusterPhase, ClusterState, Tenure};
pub use adoption::{
    InspectionWait, adoptable_data, check_adoption, preview_adoption, waived_refusals,
};
pub use drain::{DrainStatus, check_drain};
pub use finding::Finding;
pub use jobs::describe_progress;
pub use operation::{
    OperationProblem, SlotPolicy, check_failover, check_reinitialize, check_switchover,
    check_switchover_with,
};
pub use postponement::Postponement;
pub use ranking::CATCH_UP_START_TIMEOUT;
pub use reconnect::{RECONNECT_GRACE, standby_is_reconnecting};
pub use removal::{PossiblyRunning, check_member_removal, members_not_down};
pub use replay::ReplayQuorum;
pub(crate) use replay::standbys_needed;
pub use restart::{check_restart, settings_are_known};
pub use restore::check_restore;
pub use slots::{endangered_slots, resumable_slots, slots_missing_on};
pub use standby_need::{StandbyNeed, commits_wait_for};
pub use successors::{Successor, successors};
pub use upgrade::{check_revert, check_upgrade, way_back_members};

/// How long to wait for an epoch's initial synchronous standbys before choosing others.
pub const FIRST_SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which a promoted member that cannot open for writes, because its synchronous standbys
/// have not confirmed its WAL, accepts any reachable standby as synchronous, including those that
/// need a rewind first.
pub const SYNC_WIDEN_DELAY: Duration = Duration::from_secs(5);
/// Minimum time for which a failed promotion lowers a member's rank. The penalty also lasts until a
/// primary is active.
pub const FAILED_PROMOTION_TTL: Duration = Duration::from_secs(10);
/// How long a failover waits for the switchover target to be sealed.
pub const TARGET_SEAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a failover waits for a primary that restarts in place.
pub const PRIMARY_RESTART_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the only member that has the rows of unlogged tables may take for its start, for its
/// promotion, and in an upgrade for a stalled shutdown. After that, the member counts as failed.
pub const UNLOGGED_HOLDER_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the first grant after an upgrade waits for the former primary to start.
pub const UPGRADED_PRIMARY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a switchover waits for the primary to stop.
pub const SWITCHOVER_DEADLINE: Duration = Duration::from_secs(20);
/// Maximum time for the promotion of a member that was granted an epoch, even if it renews its
/// lease.
pub const PROMOTION_DEADLINE: Duration = Duration::from_secs(60);
/// How long a manual failover waits for its target to be sealed.
pub const FAILOVER_TARGET_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a manual failover waits for a candidate before the operation fails.
pub const FAILOVER_DEADLINE: Duration = Duration::from_secs(60);
/// How long a failover waits for a read quorum before it uses the operator's acceptance of data
/// loss.
pub const DATA_LOSS_DELAY: Duration = Duration::from_secs(5);
/// How long a member that is being removed may remain a synchronous standby before its removal is
/// aborted.
pub const REMOVAL_DEADLINE: Duration = Duration::from_secs(60);
/// Time that a primary may wait for its archiver after the shutdown checkpoint of a demotion.
pub const ARCHIVER_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a rolling restart waits for the next primary to have the replication slots that clients
/// use.
pub const SLOT_SYNC_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum lag of a switchover target, in bytes.
pub const SWITCHOVER_LAG_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Result of one planning pass.
#[derive(Debug, Clone, PartialEq)]
pub struct Plan {
    /// The change to the cluster state that the planner proposes to Raft, if any.
    pub proposal: Option<Change>,
    /// The planner's reasons for acting or not acting.
    pub findings: Vec<Finding>,
}

/// Runs one planning pass over a cluster. `wall` is used only for the crash limit and for
/// histories.
pub fn plan(
    cluster: &ClusterName,
    state: &ClusterState,
    observed: &Observations,
    ledger: &LeaderLedger,
    now: BootTime,
    wall: WallMillis,
) -> Plan {
    let pass = PlanPass { cluster, state, observed, ledger, now, wall };
    let mut findings = pass.member_findings();
    let doubt = pass.verify_recovered_state(&mut findings);
    let proposal = match (doubt, &state.phase) {
        (ControlFlow::Break(change), _) => change,
        (_, ClusterPhase::AwaitingMembers) => pass.begin_bootstrap(&mut findings),
        (_, ClusterPhase::Bootstrapping { member }) => pass.await_bootstrap(member, &mut findings),
        (_, ClusterPhase::Adopting { member, system_id, epoch, .. }) => {
            pass.plan_adoption(member, *system_id, *epoch, &mut findings)
        }
        (_, ClusterPhase::Following) => pass.plan_following(&mut findings),
        (_, ClusterPhase::Running) => match &state.tenure {
            Some(t) if t.closed.is_none() => pass.monitor_primary(t, &mut findings),
            Some(t) => pass.plan_failover(t, &mut findings),
            None => None,
        },
    };
    let proposal = pass.unless_paused(proposal, &mut findings);
    findings.extend(pass.awaited_zone());
    let proposal = proposal
        .or_else(|| pass.record_zones(&mut findings))
        .or_else(|| pass.plan_jobs(&mut findings))
        .or_else(|| pass.start_scheduled(&mut findings))
        .or_else(|| pass.roll_back_spec(&mut findings))
        .or_else(|| pass.finish_timing_change())
        .or_else(|| pass.record_upgrade_losses())
        .or_else(|| pass.record_finalization())
        .or_else(|| pass.record_primary_lsn())
        .or_else(|| pass.record_health())
        .or_else(|| pass.restart_automatically());
    if findings.is_empty() {
        findings.push(Finding::Settled);
    }
    Plan { proposal, findings }
}

struct PlanPass<'a> {
    cluster: &'a ClusterName,
    state: &'a ClusterState,
    observed: &'a Observations,
    ledger: &'a LeaderLedger,
    now: BootTime,
    wall: WallMillis,
}

impl<'a> PlanPass<'a> {
    /// Returns the live status of the cluster.
    fn live_status(&self) -> LiveStatus<'a> {
        let Self { state, observed: observations, now, .. } = *self;
        let renewed = self.ledger.last_acknowledged(self.cluster, state.epoch);
        LiveStatus { state, observations, lease_age: renewed.map(|at| now.since(at)), now }
    }

    fn fresh_report(&self, member: &MemberName) -> Option<&ReceivedReport> {
        fresh_report(self.observed, member, self.now)
    }

    /// Collects the problems that members report.
    fn member_findings(&self) -> Vec<Finding> {
        let mut findings: Vec<Finding> = self.outdated_findings().collect();
        findings.extend(self.disagreements());
        for member in self.state.members.keys() {
            match self.fresh_report(member) {
                None => findings.push(Finding::MemberUnreachable { member: member.clone() }),
                Some(o) => {
                    let unknown = o.report.condition == MemberCondition::Unknown;
                    let unknown = unknown.then(|| {
                        "the state of PostgreSQL cannot be determined at the moment".to_owned()
                    });
                    let alarms = o.report.alarms.iter().map(|a| a.text.clone());
                    let problems = o.report.problems.iter().cloned().chain(unknown).chain(alarms);
                    findings.extend(
                        problems.map(|problem| Finding::MemberProblem {
                            member: member.clone(),
                            problem,
                        }),
                    );
                }
            }
        }
        findings
    }

    /// Clamps the time `at` to no earlier than this Raft leader's election, since it observed
    /// nothing before that.
    fn clamp_to_election(&self, at: Option<BootTime>) -> BootTime {
        at.unwrap_or(self.now).max(self.ledger.elected())
    }
}

fn tenure_guard(state: &ClusterState) -> quorate_types::GuardId {
    match &state.tenure {
        Some(t) => t.guard.clone(),
        None => quorate_types::GuardId::from_bytes([0; 16]),
    }
}

fn awaiting_peers(state: &ClusterState, tenure: &Tenure) -> Finding {
    let peers = crate::protocol::failsafe::possible_witnesses(state, tenure).into_iter().collect();
    Finding::AwaitingPeers { member: tenure.member.clone(), peers }
}

fn promoting(tenure: &Tenure, step: &'static str) -> Finding {
    Finding::Promoting { member: tenure.member.clone(), epoch: tenure.epoch, step }
}

fn fresh_report<'a>(
    observed: &'a Observations,
    member: &MemberName,
    now: BootTime,
) -> Option<&'a ReceivedReport> {
    observed.members.get(member).filter(|o| now.since(o.at) <= REPORT_TTL)
}

#[cfg(test)]
pub(crate) mod tests;
