//! Plans member removals, and checks the preconditions for removing a member or a cluster.

use std::time::Duration;

use quorate_types::{BootTime, MemberName};

use super::operation::current_primary_view;
use super::{Finding, PlanPass, REMOVAL_DEADLINE, fresh_report};
use crate::mutant::{Mutant, without};
use crate::protocol::failsafe::leaves_no_peer;
use crate::state::command::Change;
use crate::state::membership::{MembershipChange, MembershipRefusal};
use crate::state::observation::{MemberCondition, Observations};
use crate::state::{ClusterState, SynchronousMode, Tenure};

impl PlanPass<'_> {
    /// Finishes the removal of members that are in no synchronous configuration any more. The
    /// regular synchronous configuration change drops them first.
    pub(super) fn plan_removals(
        &self,
        tenure: &Tenure,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        let mut proposal = None;
        for member in self.state.leaving.keys() {
            findings.push(Finding::MemberLeaving { member: member.clone() });
            let first_seen = self.observed.leaving_seen.get(member);
            let waited = first_seen.map_or(Duration::ZERO, |at| self.now.since(*at));
            let counts = self.state.syncs.iter().any(|c| c.members.contains(member));
            let idle = self.state.operation.is_none() && !self.state.jobs.contains_key(member);
            let may_leave = !counts || without(Mutant::CountingMemberLeaves);
            let removed = [member].into();
            let change = if tenure.peers.contains(member) && leaves_no_peer(tenure, &removed) {
                let why = format!(
                    "it is the last failsafe peer of primary {} on timeline {}",
                    tenure.member, tenure.epoch
                );
                MembershipChange::AbandonRemoval { member: member.clone(), why }
            } else if may_leave && idle {
                let (expect_epoch, member) = (tenure.epoch, member.clone());
                MembershipChange::FinishRemoval { expect_epoch, member }
            } else if waited >= REMOVAL_DEADLINE {
                let why = format!(
                    "it is still a synchronous standby after {} s, because the other standbys \
                     have not acknowledged the new synchronous configuration",
                    waited.as_secs()
                );
                MembershipChange::AbandonRemoval { member: member.clone(), why }
            } else {
                continue;
            };
            proposal = proposal.or(Some(Change::Membership(change)));
        }
        proposal
    }
}

/// Checks a member removal against the leader's observations. `apply` checks it against the
/// replicated state.
pub fn check_member_removal(
    state: &ClusterState,
    observed: &Observations,
    member: &MemberName,
    now: BootTime,
) -> Result<(), MembershipRefusal> {
    if let Some(tenure) =
        state.open_tenure().filter(|t| t.needs_peer_witness() && t.peers.contains(member))
    {
        // A peer that is permanently down cannot serve as a witness.
        let is_reporting =
            |m: &&MemberName| *m != member && fresh_report(observed, m, now).is_some();
        if !tenure.peers.iter().any(|peer| is_reporting(&peer)) {
            let (member, holder) = (member.clone(), tenure.member.clone());
            return Err(MembershipRefusal::LastPeer { member, holder, epoch: tenure.epoch });
        }
    }
    let counts = state.syncs.iter().any(|c| c.members.contains(member));
    let floor = match state.spec.synchronous {
        SynchronousMode::Async => 0,
        SynchronousMode::Quorum | SynchronousMode::Priority => state.spec.write_quorum_min,
    };
    let Some(primary) = state.active_primary().filter(|_| counts && floor > 0) else {
        return Ok(());
    };
    let view = current_primary_view(state, observed, now);
    let streams = |name: &&MemberName| {
        let progress = view.and_then(|v| v.standbys.get(*name));
        *name != member
            && state.may_acknowledge(name, primary)
            && progress.is_some_and(|s| s.streaming)
            && fresh_report(observed, name, now).is_some()
    };
    let streaming = state.members.keys().filter(streams).count();
    let streaming = u32::try_from(streaming).unwrap_or(u32::MAX);
    match streaming < floor {
        true => Err(MembershipRefusal::OthersStream { member: member.clone(), streaming, floor }),
        false => Ok(()),
    }
}

/// Members of a cluster that are not known to be down.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PossiblyRunning {
    /// Members whose current report shows them running.
    pub running: Vec<MemberName>,
    /// Members without a current report, which may be running.
    pub unreachable: Vec<MemberName>,
}

impl PossiblyRunning {
    /// Refuses the removal of the cluster if any member may be running.
    pub fn check(self) -> Result<(), MembershipRefusal> {
        match self {
            Self { running, .. } if !running.is_empty() => {
                Err(MembershipRefusal::MembersRun { members: running })
            }
            Self { unreachable: silent, .. } if !silent.is_empty() => {
                Err(MembershipRefusal::MembersSilent { members: silent })
            }
            Self { .. } => Ok(()),
        }
    }
}

/// Returns the members that are not known to be down. Only a current report proves that, and a
/// newly elected leader has none.
pub fn members_not_down(
    state: &ClusterState,
    observed: &Observations,
    now: BootTime,
) -> PossiblyRunning {
    let mut out = PossiblyRunning::default();
    for name in state.members.keys() {
        let down = |c: &MemberCondition| {
            matches!(
                c,
                MemberCondition::Down
                    | MemberCondition::BootstrapFailed { .. }
                    | MemberCondition::Adoptable(_)
            )
        };
        match fresh_report(observed, name, now) {
            Some(o) if down(&o.report.condition) => {}
            Some(_) => out.running.push(name.clone()),
            None => out.unreachable.push(name.clone()),
        }
    }
    out
}
