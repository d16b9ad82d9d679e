//! The logic behind `hactl explain`: why the leader acts or waits.
//!
//! Combines the planner's findings with the doctor's current findings about members, and adds a
//! hint to each. This module is pure and decides nothing.

use std::collections::BTreeSet;

use quorate_types::MemberName;
use quorate_types::plural::counted;

use crate::plan::Finding;
use crate::protocol::candidate::CandidateRefusal;
use crate::rule::Rule;
use crate::state::TenureStage;
use crate::state::alarm::NoticeCode;
use crate::state::cause::CauseKind;
use crate::state::event::EventKind;
use crate::state::live_status::{PrimaryStatus, Reachability};
use crate::state::observation::{DataDirState, MemberCondition, MemberReport};
use crate::status::doctor::{Causality, Diagnosis, DoctorInput, Evidence, fill_in_member, remedy};

/// Maximum age in milliseconds of a hook failure that is still shown as the reason for having no
/// primary.
const HOOK_FAILURE_TTL_MS: u64 = 60_000;

/// One entry in the output of `hactl explain`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    pub rule: Rule,
    /// Human-readable description of why the leader acts or waits.
    pub text: String,
    /// Human-readable advice; empty if the condition resolves without action.
    pub hint: String,
    /// The affected member, if any.
    pub member: Option<MemberName>,
    pub causality: Causality,
}

/// Builds the output of `hactl explain`: everything that blocks the leader's next step, and the
/// problems of members.
pub fn explain(input: &DoctorInput<'_>, findings: &[Finding]) -> Vec<Explanation> {
    // The planner treats a standby cluster as a cluster that awaits adoption.
    let is_standby =
        crate::member::standby_cluster::StandbyCluster::from_status(&input.live_status()).is_some();
    let of_members = crate::status::doctor::members(input);
    let causes = of_members.iter().filter(|found| found.causality == Causality::RootCause);
    let failed: BTreeSet<&MemberName> = causes.filter_map(|found| found.member.as_ref()).collect();
    let waiting_for = |members: Vec<&MemberName>| match members.iter().any(|m| failed.contains(m)) {
        true => Causality::Consequence,
        false => Causality::Independent,
    };
    let mut reasons: Vec<Explanation> = findings
        .iter()
        .filter(|finding| is_about_decision(finding) && !is_standby)
        .map(|finding| Explanation {
            rule: finding.rule(),
            text: finding.to_string(),
            hint: finding_hint(input, finding),
            member: finding.member().cloned(),
            causality: waiting_for(awaited_by(finding)),
        })
        .collect();
    reasons.extend(declined_promotion(input));
    reasons.extend(pending_barrier(input));
    if let Some(commits) = input.live_status().commit_status().filter(|c| c.is_blocked()) {
        reasons.push(Explanation {
            rule: rule!("sync.write-quorum"),
            text: commits.to_string(),
            hint: rule!("sync.write-quorum").hint.to_owned(),
            member: None,
            causality: waiting_for(commits.config.members.iter().collect()),
        });
    }
    for member in input.live_status().awaited_members() {
        reasons.push(Explanation {
            rule: rule!("member.reports"),
            text: format!(
                "the Raft leader was elected {} ms ago, and {member} has not reported yet",
                input.live_status().observed_for().as_millis()
            ),
            hint: String::new(),
            member: Some(member.clone()),
            causality: Causality::Independent,
        });
    }
    for reason in &mut reasons {
        reason.hint = Evidence::about(input, reason.member.as_ref()).hint(&reason.hint).to_owned();
    }
    for diagnosis in of_members {
        let reason = explain_diagnosis(diagnosis);
        if !reasons.iter().any(|r| r.text == reason.text && r.member == reason.member) {
            reasons.push(reason);
        }
    }
    if reasons.is_empty() {
        reasons.push(Explanation {
            rule: Finding::Settled.rule(),
            text: Finding::Settled.to_string(),
            hint: String::new(),
            member: None,
            causality: Causality::Independent,
        });
    }
    reasons
}

/// Whether a finding of the failover planner explains one of its decisions, as opposed to
/// describing a member's condition. Findings about members may be stale, so `hactl explain`
/// recomputes them.
fn is_about_decision(finding: &Finding) -> bool {
    !matches!(
        finding,
        Finding::Settled
            | Finding::CommitsWait { .. }
            | Finding::MemberUnreachable { .. }
            | Finding::MemberProblem { .. }
    )
}

/// Returns the members whose failure would explain a finding of the planner.
fn awaited_by(finding: &Finding) -> Vec<&MemberName> {
    use CandidateRefusal::{MayBeReverted, NotCovered};
    match finding {
        Finding::AwaitingCandidates { refusal: NotCovered { uncovered }, .. }
        | Finding::FailoverWouldFail { refusal: NotCovered { uncovered } } => {
            uncovered.iter().flat_map(|config| &config.missing).collect()
        }
        Finding::AwaitingCandidates { refusal: MayBeReverted { missing: members, .. }, .. }
        | Finding::AwaitingSpace { members } => members.iter().collect(),
        Finding::HolderStopped { member, .. } | Finding::HolderUnreachable { member, .. } => {
            vec![member]
        }
        _ => Vec::new(),
    }
}

fn explain_diagnosis(diagnosis: Diagnosis) -> Explanation {
    let rule = match diagnosis.check {
        "member.reports" => rule!("member.reports"),
        "member.follows" | "member.upgrade" => rule!("member.follows"),
        _ => rule!("member.problem"),
    };
    Explanation {
        rule,
        text: diagnosis.message,
        hint: diagnosis.hint,
        member: diagnosis.member,
        causality: diagnosis.causality,
    }
}

/// Reports an operator's hook that declined a promotion and left the cluster without a primary.
fn declined_promotion(input: &DoctorInput<'_>) -> Option<Explanation> {
    if input.live_status().primary() != PrimaryStatus::None {
        return None;
    }
    let recent = |at: u64| input.wall.0.saturating_sub(at) < HOOK_FAILURE_TTL_MS;
    let recent_events = input.state.history.iter().rev().take_while(|event| recent(event.at.0));
    let (member, text) = recent_events.into_iter().find_map(|event| match &event.kind {
        EventKind::Noticed { member, code: NoticeCode::HookFailed, text } => Some((member, text)),
        _ => None,
    })?;
    Some(Explanation {
        rule: rule!("promotion"),
        text: format!("{member}: {text}"),
        hint: format!(
            "run `hactl logs {member} --only hanode` to see the output of the failed hook"
        ),
        member: Some(member.clone()),
        causality: Causality::Independent,
    })
}

/// Reports the standbys that must acknowledge a newly promoted primary's WAL before it accepts
/// writes.
fn pending_barrier(input: &DoctorInput<'_>) -> Option<Explanation> {
    let tenure = input.state.open_tenure().filter(|t| t.stage == TenureStage::Promoted)?;
    let config = input.state.current_sync().filter(|c| c.w > 0)?;
    let present = input.live_status();
    let each: Vec<String> = config.members.iter().map(|m| present.describe_activity(m)).collect();
    let member = &tenure.member;
    Some(Explanation {
        rule: rule!("promotion"),
        text: format!(
            "{member} will accept writes once its WAL is acknowledged by {}: {}",
            counted(config.w, "synchronous standby"),
            each.join("; ")
        ),
        hint: String::new(),
        member: Some(member.clone()),
        causality: Causality::Independent,
    })
}

/// Returns the hint for a finding of the planner.
fn finding_hint(input: &DoctorInput<'_>, finding: &Finding) -> String {
    let (refusal, sealed) = match finding {
        Finding::AwaitingCandidates { refusal, sealed } => (refusal, sealed.as_slice()),
        Finding::FailoverWouldFail { refusal } => (refusal, [].as_slice()),
        Finding::Verifying { missing, .. } if !missing.is_empty() => {
            return missing_members_hint(input, missing.iter().collect());
        }
        other => return other.hint().to_owned(),
    };
    let mut missing: BTreeSet<&MemberName> = match refusal {
        CandidateRefusal::NotCovered { uncovered } => {
            uncovered.iter().flat_map(|u| &u.missing).collect()
        }
        CandidateRefusal::Unverified { missing }
        | CandidateRefusal::MayBeReverted { missing, .. } => missing.iter().collect(),
        CandidateRefusal::NoCandidate { .. } => input
            .state
            .members
            .iter()
            .filter(|(_, m)| m.is_promotable())
            .map(|(name, _)| name)
            .collect(),
        _ => return finding.hint().to_owned(),
    };
    // The last primary has all acknowledged commits.
    missing.extend(input.state.tenure.as_ref().map(|t| &t.member));
    missing.retain(|m| !sealed.contains(m) && input.state.members.contains_key(*m));
    match missing.is_empty() {
        true => finding.hint().to_owned(),
        false => missing_members_hint(input, missing),
    }
}

/// Returns the hint for members that a failover waits for.
///
/// While one of them responds, nothing is lost yet and accepting data loss is never suggested: that
/// member is starting, replaying, or reporting what blocks it. It is suggested only if all of them
/// are unreachable or have lost their data.
fn missing_members_hint(input: &DoctorInput<'_>, missing: BTreeSet<&MemberName>) -> String {
    let present = input.live_status();
    // A member that does not respond may have a copy, whatever it last reported.
    let has_no_data = |member: &MemberName| {
        present.fresh_report(member).is_some_and(|o| {
            matches!(o.report.data, DataDirState::Empty | DataDirState::Incomplete)
        })
    };
    if input.state.members.keys().all(has_no_data) {
        return format!(
            "no member has a usable data directory; check for a volume that is not mounted, and \
             for a copy in `hactl old-data`; only if the data is permanently lost, restore a \
             backup (see docs/disaster-recovery.md), or start without data: run `hactl cluster \
             remove {} --force` and create the cluster again",
            input.name
        );
    }
    let (mut recovering, mut failing, mut unavailable) = (Vec::new(), Vec::new(), Vec::new());
    for member in missing {
        match present.fresh_report(member).map(|o| &o.report) {
            Some(report) if report.data == DataDirState::Empty => {
                unavailable.push(format!("{member} (its data directory is empty)"));
            }
            Some(report) => {
                let activity = present.describe_activity(member);
                match blocking_error(report) {
                    None => recovering.push(activity),
                    Some((error, None)) => failing.push(format!("{activity} ({error})")),
                    Some((error, Some(hint))) => {
                        let hint =
                            fill_in_member(Evidence::about(input, Some(member)).hint(hint), member);
                        failing.push(format!("{activity} ({error}): {hint}"))
                    }
                }
            }
            None if present.reachability(member) == Reachability::Awaited => {
                recovering.push(present.describe_activity(member))
            }
            None => {
                let node = input.state.members.get(member).map(|m| format!(" on node {}", m.node));
                unavailable.push(format!("{member}{}", node.unwrap_or_default()));
            }
        }
    }
    let mut out = Vec::new();
    if !recovering.is_empty() {
        out.push(format!("wait, no data is lost yet: {}", recovering.join("; ")));
    }
    if !failing.is_empty() {
        out.push(format!("no data is lost yet; fix the reported error: {}", failing.join("; ")));
    }
    if !unavailable.is_empty() {
        out.push(format!("start {}", unavailable.join(" and ")));
    }
    if recovering.is_empty()
        && failing.is_empty()
        && let Some(lost) = describe_data_loss(input)
    {
        out.push(format!(
            "only if they are permanently lost, run `hactl failover --accept-data-loss`, which \
             discards {lost}"
        ));
    }
    out.join("; ")
}

/// Returns a persistent error that a member reports, with its hint if one is known. Being slow to
/// seal is not such an error.
fn blocking_error(report: &MemberReport) -> Option<(&str, Option<&'static str>)> {
    let alarms = report.alarms.iter().map(|alarm| (alarm.text.as_str(), alarm.cause()));
    let mut errors = report.problems_with_causes().chain(alarms);
    let with_hint = errors.find_map(|(text, cause)| Some((text, Some(remedy(cause)?))));
    with_hint.or_else(|| Some((report.problem(CauseKind::PostgresExited)?, None)))
}

/// Describes what a failover without the missing members would lose, as far as is known. Returns
/// `None` if no member is left to promote.
fn describe_data_loss(input: &DoctorInput<'_>) -> Option<String> {
    let end =
        |member: &MemberName| match &input.live_status().fresh_report(member)?.report.condition {
            MemberCondition::Standby(view) => Some((view.wal_epoch, view.flushed.max(view.replay))),
            _ => None,
        };
    let promotable = input.state.members.iter().filter(|(_, m)| m.is_promotable());
    let (best, member) = promotable.filter_map(|(name, _)| Some((end(name)?, name))).max()?;
    let primary_end = input.observations.primary_end.max(input.state.primary_end);
    let lsn = best.1;
    Some(match primary_end.filter(|primary_end| *primary_end > best) {
        Some((_, primary)) => format!(
            "every commit after LSN {lsn}, where the WAL of {member} ends; the primary had \
             reached at least {primary}"
        ),
        None => format!(
            "the commits that only they have; the WAL of {member}, the most advanced remaining \
             standby, ends at LSN {lsn}"
        ),
    })
}

#[cfg(test)]
mod tests;
