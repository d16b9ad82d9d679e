//! Builds the summary sentence of a cluster and rates its urgency.

use std::time::Duration;

use quorate_types::MemberName;

use super::fault_tolerance::losses_survived;
use super::{ClusterSummary, Urgency, recent_failovers};
use crate::duration::format_duration;
use crate::member::standby_cluster::StandbyCluster;
use crate::plan::Finding;
use crate::state::live_status::{DISCONNECT_GRACE, PrimaryStatus};
use crate::state::{ClusterPhase, ClusterState, Tenure, TenureStage};
use crate::status::doctor::{self, DoctorInput, Severity};

/// Time after which an unfinished failover counts as an outage. One that waits for the old lease
/// takes four seconds.
const FAILOVER_GRACE: Duration = Duration::from_secs(10);

/// Summarizes a cluster as the leader sees it. `findings` are the planner's latest.
pub fn summarize(input: &DoctorInput<'_>, findings: &[Finding]) -> ClusterSummary {
    let mut summary = match &input.state.phase {
        ClusterPhase::Running => summarize_running(input, findings),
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
            format!(
                "No controller leads, so nobody knows how it is; {primary} was the last primary"
            ),
        ),
        (ClusterPhase::Running, None) => ClusterSummary::new(
            Urgency::Stopped,
            "No primary, and no controller leads that could grant one",
        ),
        _ => summarize_phase(state),
    }
}

/// Summarizes a standby cluster. It is healthy while it follows a primary and the doctor finds no
/// problem.
fn summarize_standby_cluster(input: &DoctorInput<'_>) -> Option<ClusterSummary> {
    let standby = StandbyCluster::from_status(&input.live_status())?;
    let has_problem = doctor::cluster(input).iter().any(|d| d.severity == Severity::Problem);
    let urgency = match standby.source.is_empty() || standby.following.is_empty() {
        true => Urgency::Stopped,
        false if has_problem => Urgency::Degraded,
        false => Urgency::Healthy,
    };
    Some(ClusterSummary::new(urgency, format!("A {}", standby.summary())))
}

/// Summarizes a cluster that has no data yet.
fn summarize_phase(state: &ClusterState) -> ClusterSummary {
    match &state.phase {
        ClusterPhase::AwaitingMembers => {
            let names = MemberName::list(&state.spec.bootstrap_members);
            let text = format!("No data yet: waiting for {names}");
            ClusterSummary::new(Urgency::Stopped, text)
        }
        ClusterPhase::Bootstrapping { member } => ClusterSummary::new(
            Urgency::Changing,
            format!("{member} makes the first data directory"),
        ),
        ClusterPhase::Adopting { member, .. } => {
            ClusterSummary::new(Urgency::Changing, format!("The data of {member} is taken over"))
        }
        ClusterPhase::Running => ClusterSummary::new(Urgency::Stopped, "Nobody has led it yet"),
    }
}

fn summarize_running(input: &DoctorInput<'_>, findings: &[Finding]) -> ClusterSummary {
    let present = input.live_status();
    match present.primary() {
        PrimaryStatus::Open(member) => summarize_writable(input, member),
        PrimaryStatus::RenewalOverdue(member, lease_age) => ClusterSummary::new(
            Urgency::Changing,
            format!("{member} has not renewed its lease for {}", format_duration(lease_age)),
        ),
        PrimaryStatus::LeaseExpired(member, lease_age) => ClusterSummary::new(
            Urgency::Stopped,
            format!("No primary: {member} has been silent for {}", format_duration(lease_age)),
        ),
        PrimaryStatus::Ended(member) => ClusterSummary::new(
            Urgency::Changing,
            format!("No primary: {}", present.describe_activity(member)),
        ),
        PrimaryStatus::None => match &input.state.tenure {
            Some(tenure) => summarize_failover(input, tenure, findings),
            None => ClusterSummary::new(Urgency::Stopped, "Nobody has led it yet"),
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
        (None, _) => format!("{member} opens as soon as its standbys follow"),
        (Some(_), _) => next_step(input, tenure, findings),
    };
    ClusterSummary::new(urgency, format!("{head}: {step}"))
}

/// Describes what a failover is waiting for before it can grant the next epoch.
fn next_step(input: &DoctorInput<'_>, tenure: &Tenure, findings: &[Finding]) -> String {
    let awaited_lease = |finding: &Finding| match finding {
        Finding::AwaitingExpiry { member, remaining } => Some((member.clone(), *remaining)),
        _ => None,
    };
    // The planner runs only periodically, so recompute the remaining time.
    let since = input.lease_age.unwrap_or_else(|| input.live_status().observed_for());
    let wait = input.state.spec.timing.failover_wait().saturating_sub(since);
    match findings.iter().find_map(awaited_lease) {
        Some((member, planned)) if !tenure.stopped => {
            let wait = if wait.is_zero() { planned } else { wait.min(planned) };
            return format!("the old lease of {member} ends in {}", format_duration(wait));
        }
        _ => {}
    }
    let stuck = findings.iter().find(|finding| {
        matches!(
            finding,
            Finding::AwaitingCandidates { .. }
                | Finding::AwaitingPeers { .. }
                | Finding::AwaitingSpace { .. }
                | Finding::CatchingUp { .. }
                | Finding::BelowFloor { .. }
                | Finding::CrashLimit { .. }
                | Finding::Paused { .. }
                | Finding::Verifying { .. }
        )
    });
    match stuck {
        Some(Finding::Paused { .. }) => "nothing takes over by itself".to_owned(),
        Some(Finding::AwaitingCandidates { refusal, .. }) => refusal.to_string(),
        Some(finding) => finding.to_string(),
        None => "the next one is being chosen".to_owned(),
    }
}

fn summarize_writable(input: &DoctorInput<'_>, member: &MemberName) -> ClusterSummary {
    let present = input.live_status();
    // Standbys reconnect briefly at every change of the synchronous configuration.
    if present.commit_wait_alarm(member, DISCONNECT_GRACE).is_some() {
        let text = format!("{member} is primary, and commits wait for a standby");
        return ClusterSummary::new(Urgency::Stopped, text);
    }
    let handover = input.state.operation.as_ref().and_then(|o| o.kind.handover_target());
    if let Some(to) = handover {
        let text = match to == member {
            true => format!("{member} is being restarted"),
            false => format!("{member} hands over to {to}"),
        };
        return ClusterSummary::new(Urgency::Changing, text);
    }
    let losses = losses_survived(input);
    let has_problem = || doctor::cluster(input).iter().any(|d| d.severity == Severity::Problem);
    let urgency = if losses == 0 || has_problem() { Urgency::Degraded } else { Urgency::Healthy };
    let survives = match losses {
        0 if input.state.members.len() == 1 => "there is no second member".to_owned(),
        0 => "one more loss may stop it".to_owned(),
        1 => "survives the loss of one node".to_owned(),
        n => format!("survives the loss of {} nodes", number_word(n)),
    };
    let standbys =
        describe_sync_standbys(input, member).map(|text| format!("{text}; ")).unwrap_or_default();
    ClusterSummary::new(urgency, format!("{member} takes writes; {standbys}{survives}"))
}

/// Describes the standbys that acknowledge commits; `None` if no member could.
fn describe_sync_standbys(input: &DoctorInput<'_>, primary: &MemberName) -> Option<String> {
    let others = input
        .state
        .members
        .iter()
        .filter(|(name, m)| *name != primary && m.may_acknowledge(primary));
    let all = others.count();
    let sync = input.state.current_sync().filter(|sync| sync.w > 0);
    let Some(sync) = sync else {
        return (all > 0).then(|| "commits wait for no standby".to_owned());
    };
    let present = input.live_status();
    let streaming = sync.members.iter().filter(|m| present.is_streaming_or_reconnecting(m)).count();
    Some(match (streaming, all.max(streaming)) {
        (0, _) => "no standby confirms now".to_owned(),
        (1, 1) => "its standby confirms".to_owned(),
        (2, 2) => "both standbys confirm".to_owned(),
        (streaming, all) if streaming == all => {
            format!("all {} standbys confirm", number_word(all))
        }
        (1, all) => format!("one of {} standbys confirms", number_word(all)),
        (streaming, all) => {
            format!("{} of {} standbys confirm", number_word(streaming), number_word(all))
        }
    })
}

fn number_word(n: usize) -> String {
    const WORDS: [&str; 10] =
        ["no", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine"];
    WORDS.get(n).map_or_else(|| n.to_string(), |word| (*word).to_owned())
}
