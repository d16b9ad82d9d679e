//! Builds the headline of a cluster, in the form "State: details", and rates its urgency.

use std::time::Duration;

use quorate_types::MemberName;
use quorate_types::plural::counted;

use super::fault_tolerance::losses_survived;
use super::{ClusterSummary, Urgency, recent_failovers};
use crate::duration::format_duration;
use crate::member::standby_cluster::StandbyCluster;
use crate::plan::Finding;
use crate::state::live_status::{DISCONNECT_GRACE, PrimaryStatus};
use crate::state::source::SourceStage;
use crate::state::{ClusterPhase, ClusterState, Tenure, TenureStage};
use crate::status::doctor::{self, DoctorInput, Severity};
use crate::status::source::describe_following;
use crate::status::upgrade::upgrade_pause;

/// Time after which an unfinished failover counts as an outage. A failover that waits for the old
/// primary's lease to expire takes four seconds.
const FAILOVER_GRACE: Duration = Duration::from_secs(10);

/// Summarizes a cluster as the leader sees it. `findings` are the planner's latest.
pub fn summarize(input: &DoctorInput<'_>, findings: &[Finding]) -> ClusterSummary {
    let mut summary = match &input.state.phase {
        ClusterPhase::Running => summarize_running(input, findings),
        ClusterPhase::Following => summarize_following(input),
        _ => summarize_standby_cluster(input).unwrap_or_else(|| summarize_phase(input.state)),
    };
    if let Some(paused) = &input.state.paused {
        summary.sentence = format!("{}; paused by {}", summary.sentence, paused.by);
        summary.urgency = summary.urgency.max(Urgency::Degraded);
    }
    summary
}

/// Summarizes a cluster from the last replicated state alone, for a node that knows of no leader.
pub fn summarize_without_leader(state: &ClusterState) -> ClusterSummary {
    match (&state.phase, state.active_primary()) {
        (ClusterPhase::Running, Some(primary)) => ClusterSummary::new(
            Urgency::Unknown,
            format!("Unknown: no Raft leader; the last known primary is {primary}"),
        ),
        (ClusterPhase::Running, None) => ClusterSummary::new(
            Urgency::Stopped,
            "No primary: a failover needs a Raft leader, and there is none",
        ),
        _ => summarize_phase(state),
    }
}

/// Summarizes a cluster that follows an external primary.
fn summarize_following(input: &DoctorInput<'_>) -> ClusterSummary {
    let (state, live) = (input.state, input.live_status());
    if let Some(wait) = live.source_wait() {
        let is_held = state.source_stage().and_then(SourceStage::hold).is_some();
        return labeled(if is_held { Urgency::Changing } else { Urgency::Stopped }, &wait);
    }
    let uses_repository = state.source.as_ref().is_some_and(|s| s.config.uses_repository);
    let has_wal =
        |name| live.fresh_report(name).and_then(|o| o.report.source.as_ref()?.own).is_some();
    let replicating = state.members.keys().filter(|name| {
        live.is_streaming(name)
            || live.awaits_replay_delay(name)
            || (uses_repository && has_wal(name))
    });
    let (count, total) = (replicating.count(), state.members.len());
    let urgency =
        if count < total || problem_count(input) > 0 { Urgency::Degraded } else { health(input) };
    labeled(
        urgency,
        &format!(
            "{}, {count} of {} replicating",
            describe_following(state),
            counted(total, "member")
        ),
    )
}

/// Summarizes a standby cluster. It is healthy while it follows a primary and the doctor finds no
/// problem.
fn summarize_standby_cluster(input: &DoctorInput<'_>) -> Option<ClusterSummary> {
    let standby = StandbyCluster::from_status(&input.live_status())?;
    let urgency = match standby.source.is_empty() || standby.following.is_empty() {
        true => Urgency::Stopped,
        false if problem_count(input) > 0 => Urgency::Degraded,
        false => health(input),
    };
    Some(labeled(urgency, &standby.summary()))
}

/// Returns the urgency of a cluster that has no problem: healthy, or degraded if automatic failover
/// is paused.
fn health(input: &DoctorInput<'_>) -> Urgency {
    if input.state.paused.is_some() { Urgency::Degraded } else { Urgency::Healthy }
}

fn problem_count(input: &DoctorInput<'_>) -> usize {
    doctor::cluster(input).iter().filter(|d| d.severity == Severity::Problem).count()
}

/// Builds a headline that begins with the name of its urgency.
fn labeled(urgency: Urgency, details: &str) -> ClusterSummary {
    let label = match urgency {
        Urgency::Healthy => "Healthy",
        Urgency::Degraded => "Degraded",
        Urgency::Changing => "Changing",
        Urgency::Unknown => "Unknown",
        Urgency::Stopped => "Stopped",
    };
    ClusterSummary::new(urgency, format!("{label}: {details}"))
}

/// Summarizes a cluster that has no data yet.
fn summarize_phase(state: &ClusterState) -> ClusterSummary {
    match &state.phase {
        ClusterPhase::AwaitingMembers => {
            let names = MemberName::list(&state.spec.bootstrap_members);
            let text = format!("Not initialized: waiting for {names}");
            ClusterSummary::new(Urgency::Stopped, text)
        }
        ClusterPhase::Following => labeled(Urgency::Unknown, &describe_following(state)),
        ClusterPhase::Bootstrapping { member } => ClusterSummary::new(
            Urgency::Changing,
            format!("Initializing: creating the data directory on {member}"),
        ),
        ClusterPhase::Adopting { member, .. } => ClusterSummary::new(
            Urgency::Changing,
            format!("Initializing: adopting the data directory of {member}"),
        ),
        ClusterPhase::Running => {
            ClusterSummary::new(Urgency::Stopped, "No primary yet: waiting for the first promotion")
        }
    }
}

fn summarize_running(input: &DoctorInput<'_>, findings: &[Finding]) -> ClusterSummary {
    if let Some(pause) = upgrade_pause(input) {
        let label = if pause.is_revert { "Reverting" } else { "Upgrading" };
        let urgency = if pause.is_overdue { Urgency::Stopped } else { Urgency::Changing };
        let text = format!("{label}: writes are paused for {}, {}", pause.purpose, pause.progress);
        return ClusterSummary::new(urgency, text);
    }
    let present = input.live_status();
    match present.primary() {
        PrimaryStatus::Open(member) => summarize_writable(input, member),
        PrimaryStatus::RenewalOverdue(member, lease_age) => ClusterSummary::new(
            Urgency::Changing,
            format!(
                "Primary not responding: {member} has not renewed its lease for {}",
                format_duration(lease_age)
            ),
        ),
        PrimaryStatus::LeaseExpired(member, lease_age) => ClusterSummary::new(
            Urgency::Stopped,
            format!("No primary: {member} has been unreachable for {}", format_duration(lease_age)),
        ),
        PrimaryStatus::Ended(member) => ClusterSummary::new(
            Urgency::Changing,
            format!("No primary: {}", present.describe_activity(member)),
        ),
        PrimaryStatus::None => match &input.state.tenure {
            Some(tenure) => summarize_failover(input, tenure, findings),
            None => ClusterSummary::new(
                Urgency::Stopped,
                "No primary yet: waiting for the first promotion",
            ),
        },
    }
}

/// Summarizes a failover or switchover in progress.
fn summarize_failover(
    input: &DoctorInput<'_>,
    tenure: &Tenure,
    findings: &[Finding],
) -> ClusterSummary {
    let last = recent_failovers(input.state).into_iter().next().filter(|t| t.active_ms.is_none());
    let started = last.map(|t| t.started).or(tenure.closed.as_ref().map(|c| c.at));
    let elapsed = started.map(|at| Duration::from_millis(input.wall.0.saturating_sub(at.0)));
    let urgency = match elapsed.is_some_and(|elapsed| elapsed > FAILOVER_GRACE) {
        true => Urgency::Stopped,
        false => Urgency::Changing,
    };
    let head = match elapsed {
        Some(elapsed) => format!("No primary for {}", format_duration(elapsed)),
        None => "No primary yet".to_owned(),
    };
    let member = &tenure.member;
    let step = match (&tenure.closed, tenure.stage) {
        (None, TenureStage::Granted) => format!("{member} is being promoted"),
        (None, _) => format!("{member} is promoted and waiting for a synchronous standby"),
        (Some(_), _) => next_step(input, tenure, findings),
    };
    ClusterSummary::new(urgency, format!("{head}: {step}"))
}

/// Describes what a failover is waiting for before it can choose the next primary.
fn next_step(input: &DoctorInput<'_>, tenure: &Tenure, findings: &[Finding]) -> String {
    let awaited_lease = |finding: &Finding| match finding {
        Finding::AwaitingExpiry { member, remaining } => Some((member.clone(), *remaining)),
        _ => None,
    };
    // The planner runs only periodically, so recompute the remaining time.
    let since = input.lease_age.unwrap_or_else(|| input.live_status().observed_for());
    let wait = input.state.timing_bound().failover_wait().saturating_sub(since);
    match findings.iter().find_map(awaited_lease) {
        Some((member, planned)) if !tenure.stopped => {
            let wait = if wait.is_zero() { planned } else { wait.min(planned) };
            return format!("the lease of {member} expires in {}", format_duration(wait));
        }
        _ => {}
    }
    let stuck = findings.iter().find(|finding| {
        matches!(
            finding,
            Finding::AwaitingCandidates { .. }
                | Finding::AwaitingPeers { .. }
                | Finding::AwaitingSource { .. }
                | Finding::AwaitingSpace { .. }
                | Finding::CatchingUp { .. }
                | Finding::BelowFloor { .. }
                | Finding::CrashLimit { .. }
                | Finding::Paused { .. }
                | Finding::Verifying { .. }
        )
    });
    match stuck {
        Some(Finding::Paused { .. }) => "automatic failover is disabled".to_owned(),
        Some(Finding::AwaitingCandidates { refusal, .. }) => refusal.to_string(),
        Some(finding) => finding.to_string(),
        None => "selecting a candidate".to_owned(),
    }
}

fn summarize_writable(input: &DoctorInput<'_>, member: &MemberName) -> ClusterSummary {
    let present = input.live_status();
    // Standbys reconnect briefly at every change of the synchronous configuration.
    if present.commit_wait_alarm(member, DISCONNECT_GRACE).is_some() {
        let text = format!(
            "Writes blocked: {member} is primary, but commits are waiting for a synchronous \
             standby"
        );
        return ClusterSummary::new(Urgency::Stopped, text);
    }
    let handover = input.state.operation.as_ref().and_then(|o| o.kind.handover_target());
    if let Some(to) = handover {
        let text = match to == member {
            true if input.state.source_stage().is_some_and(SourceStage::is_cutover) => {
                format!("Demoting: primary {member} is being stopped")
            }
            true => format!("Restarting: primary {member} is being restarted"),
            false => format!("Switchover: from {member} to {to}"),
        };
        return ClusterSummary::new(Urgency::Changing, text);
    }
    let (losses, problems) = (losses_survived(input), problem_count(input));
    let urgency = if losses == 0 || problems > 0 { Urgency::Degraded } else { health(input) };
    let standbys = input
        .state
        .members
        .keys()
        .filter(|name| *name != member && !input.state.is_kept_back(name));
    let total = standbys.clone().count();
    let (streaming, others): (Vec<_>, Vec<_>) =
        standbys.partition(|name| present.is_streaming_or_reconnecting(name));
    let streaming = streaming.len();
    let delayed = others.iter().filter(|name| present.awaits_replay_delay(name)).count();

    let mut details = vec![format!("{member} is primary")];
    if total == 0 {
        details.push("no standbys".to_owned());
    } else {
        let is_synchronous = input.state.current_sync().is_some_and(|sync| sync.w > 0);
        let mode = if is_synchronous { "" } else { " asynchronously" };
        details.push(format!("{streaming} of {} streaming{mode}", counted(total, "standby")));
    }
    if delayed > 0 {
        details.push(format!("{delayed} delayed"));
    }
    let kept_back = input.state.upgrade.as_ref().and_then(|upgrade| upgrade.keep_back.as_ref());
    details.extend(kept_back.map(|name| format!("{name} kept back")));
    if losses > 0 {
        details.push(format!("tolerates {}", counted(losses, "node failure")));
    }
    // A missing standby explains the rating. Otherwise the headline has to give the reason.
    if total > 0 && streaming + delayed == total {
        if losses == 0 {
            details.push("a node failure may stop writes".to_owned());
        }
        if problems > 0 {
            details.push(counted(problems, "problem"));
        }
    }
    labeled(urgency, &details.join(", "))
}
