//! Builds the summary sentence of a cluster and rates its urgency.

use std::time::Duration;

use quorate_types::MemberName;

use super::survival::losses_survived;
use super::{Glance, Standing, takeovers};
use crate::doctor::{self, Patient, Severity};
use crate::plan::Finding;
use crate::present::{BLINK, Primary};
use crate::standby::StandbyCluster;
use crate::state::{ClusterState, Phase, Stage, Tenure};

/// Time after which an unfinished failover counts as an outage. One that waits for the old lease
/// takes four seconds.
const TAKEOVER: Duration = Duration::from_secs(10);

/// Summarizes a cluster as the leader sees it. `findings` are the planner's latest.
pub fn glance(p: &Patient<'_>, findings: &[Finding]) -> Glance {
    let mut glance = match &p.state.phase {
        Phase::Running => running(p, findings),
        _ => standby(p).unwrap_or_else(|| agreed_phase(p.state)),
    };
    if let Some(paused) = &p.state.paused {
        glance.sentence = format!("{}; paused by {}", glance.sentence, paused.by);
        glance.standing = glance.standing.max(Standing::Weak);
    }
    glance
}

/// Summarizes a cluster from the last replicated state alone, for a node that knows of no leader.
pub fn agreed(state: &ClusterState) -> Glance {
    match (&state.phase, state.active_primary()) {
        (Phase::Running, Some(primary)) => Glance::new(
            Standing::Unknown,
            format!(
                "No controller leads, so nobody knows how it is; {primary} was the last primary"
            ),
        ),
        (Phase::Running, None) => Glance::new(
            Standing::Stopped,
            "No primary, and no controller leads that could grant one",
        ),
        _ => agreed_phase(state),
    }
}

/// Summarizes a standby cluster. It is healthy while it follows a primary and the doctor finds no
/// problem.
fn standby(p: &Patient<'_>) -> Option<Glance> {
    let standby = StandbyCluster::of(&p.present())?;
    let is_ill = doctor::cluster(p).iter().any(|d| d.severity == Severity::Problem);
    let standing = match standby.source.is_empty() || standby.following.is_empty() {
        true => Standing::Stopped,
        false if is_ill => Standing::Weak,
        false => Standing::Well,
    };
    Some(Glance::new(standing, format!("A {}", standby.summary())))
}

/// Summarizes a cluster that has no data yet.
fn agreed_phase(state: &ClusterState) -> Glance {
    match &state.phase {
        Phase::AwaitingMembers => {
            let names = MemberName::list(&state.spec.bootstrap_members);
            let text = format!("No data yet: waiting for {names}");
            Glance::new(Standing::Stopped, text)
        }
        Phase::Bootstrapping { member } => {
            Glance::new(Standing::Changing, format!("{member} makes the first data directory"))
        }
        Phase::Adopting { member, .. } => {
            Glance::new(Standing::Changing, format!("The data of {member} is taken over"))
        }
        Phase::Running => Glance::new(Standing::Stopped, "Nobody has led it yet"),
    }
}

fn running(p: &Patient<'_>, findings: &[Finding]) -> Glance {
    let present = p.present();
    match present.primary() {
        Primary::Open(member) => open(p, member),
        Primary::Quiet(member, silence) => Glance::new(
            Standing::Changing,
            format!("{member} has not renewed its lease for {}", span(silence)),
        ),
        Primary::Lost(member, silence) => Glance::new(
            Standing::Stopped,
            format!("No primary: {member} has been silent for {}", span(silence)),
        ),
        Primary::Ended(member) => {
            Glance::new(Standing::Changing, format!("No primary: {}", present.doing(member)))
        }
        Primary::None => match &p.state.tenure {
            Some(tenure) => takes_over(p, tenure, findings),
            None => Glance::new(Standing::Stopped, "Nobody has led it yet"),
        },
    }
}

/// Summarizes a failover or switchover in progress.
fn takes_over(p: &Patient<'_>, tenure: &Tenure, findings: &[Finding]) -> Glance {
    let last = takeovers(p.state).into_iter().next().filter(|t| t.active_ms.is_none());
    let began = last.map(|t| t.begun).or(tenure.closed.as_ref().map(|c| c.at));
    let lasts = began.map(|at| Duration::from_millis(p.wall.0.saturating_sub(at.0)));
    let standing = match lasts.is_some_and(|lasts| lasts > TAKEOVER) {
        true => Standing::Stopped,
        false => Standing::Changing,
    };
    let head = match lasts {
        Some(lasts) => format!("No primary for {}", span(lasts)),
        None => "No primary yet".to_owned(),
    };
    let member = &tenure.member;
    let what = match (&tenure.closed, tenure.stage) {
        (None, Stage::Granted) => format!("{member} is being promoted"),
        (None, _) => format!("{member} opens as soon as its standbys follow"),
        (Some(_), _) => next_step(p, tenure, findings),
    };
    Glance::new(standing, format!("{head}: {what}"))
}

/// Describes what the grant after a closed epoch waits for.
fn next_step(p: &Patient<'_>, tenure: &Tenure, findings: &[Finding]) -> String {
    let runs = |finding: &Finding| match finding {
        Finding::AwaitingExpiry { member, remaining } => Some((member.clone(), *remaining)),
        _ => None,
    };
    // The planner runs only periodically, so recompute the remaining time.
    let since = p.lease_age.unwrap_or_else(|| p.present().watched());
    let left = p.state.spec.timing.takeover_wait().saturating_sub(since);
    match findings.iter().find_map(runs) {
        Some((member, said)) if !tenure.stopped => {
            let left = if left.is_zero() { said } else { left.min(said) };
            return format!("the old lease of {member} ends in {}", span(left));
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
                | Finding::CrashBound { .. }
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

fn open(p: &Patient<'_>, member: &MemberName) -> Glance {
    let present = p.present();
    // Standbys reconnect briefly at every change of the synchronous configuration.
    if present.commits_wait(member, BLINK).is_some() {
        let text = format!("{member} is primary, and commits wait for a standby");
        return Glance::new(Standing::Stopped, text);
    }
    let handover = p.state.operation.as_ref().and_then(|o| o.kind.handover());
    if let Some(to) = handover {
        let text = match to == member {
            true => format!("{member} is being restarted"),
            false => format!("{member} hands over to {to}"),
        };
        return Glance::new(Standing::Changing, text);
    }
    let losses = losses_survived(p);
    let ill = || doctor::cluster(p).iter().any(|d| d.severity == Severity::Problem);
    let standing = if losses == 0 || ill() { Standing::Weak } else { Standing::Well };
    let survives = match losses {
        0 if p.state.members.len() == 1 => "there is no second member".to_owned(),
        0 => "one more loss may stop it".to_owned(),
        1 => "survives the loss of one node".to_owned(),
        n => format!("survives the loss of {} nodes", number(n)),
    };
    let confirm = confirmations(p, member).map(|text| format!("{text}; ")).unwrap_or_default();
    Glance::new(standing, format!("{member} takes writes; {confirm}{survives}"))
}

/// Describes the standbys that acknowledge commits; `None` if no member could.
fn confirmations(p: &Patient<'_>, primary: &MemberName) -> Option<String> {
    let others =
        p.state.members.iter().filter(|(name, m)| *name != primary && m.may_confirm(primary));
    let all = others.count();
    let sync = p.state.current_sync().filter(|sync| sync.w > 0);
    let Some(sync) = sync else {
        return (all > 0).then(|| "commits wait for no standby".to_owned());
    };
    let present = p.present();
    let there = sync.members.iter().filter(|m| present.keeps_up(m)).count();
    Some(match (there, all.max(there)) {
        (0, _) => "no standby confirms now".to_owned(),
        (1, 1) => "its standby confirms".to_owned(),
        (2, 2) => "both standbys confirm".to_owned(),
        (there, all) if there == all => format!("all {} standbys confirm", number(all)),
        (1, all) => format!("one of {} standbys confirms", number(all)),
        (there, all) => format!("{} of {} standbys confirm", number(there), number(all)),
    })
}

fn number(n: usize) -> String {
    const WORDS: [&str; 10] =
        ["no", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine"];
    WORDS.get(n).map_or_else(|| n.to_string(), |word| (*word).to_owned())
}

/// Formats a duration for display, in a single unit.
pub(crate) fn span(time: Duration) -> String {
    match time.as_secs() {
        0..10 => format!("{:.1} s", time.as_secs_f64()),
        s @ 10..120 => format!("{s} s"),
        s @ 120..7200 => format!("{} min", s / 60),
        s @ 7200..172_800 => format!("{} h", s / 3600),
        s => format!("{} days", s / 86_400),
    }
}
