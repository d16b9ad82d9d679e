//! The logic behind `hactl explain`: why the leader acts or waits.
//!
//! Combines the planner's findings with the doctor's current findings about members, and adds a
//! hint to each. This module is pure and decides nothing.

use std::collections::BTreeSet;

use quorate_types::MemberName;

use crate::alarm::NoticeCode;
use crate::candidate::Refusal;
use crate::doctor::{Diagnosis, HAS_ENDED, Patient};
use crate::event::EventKind;
use crate::observation::{Condition, Data, Report};
use crate::plan::Finding;
use crate::present::{Hearing, Primary};
use crate::rule::Rule;
use crate::state::Stage;

/// Maximum age in milliseconds of a hook failure that is still shown as the reason for having no
/// primary.
const HOOK_MS: u64 = 60_000;

/// One entry in the output of `hactl explain`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    pub rule: Rule,
    /// Human-readable description.
    pub text: String,
    /// Human-readable advice; empty if the condition resolves without action.
    pub todo: String,
    /// The affected member, if any.
    pub member: Option<MemberName>,
}

/// Returns everything that blocks the next step, and the problems of members.
pub fn explain(p: &Patient<'_>, findings: &[Finding]) -> Vec<Reason> {
    // The planner treats a standby cluster as a cluster that awaits adoption.
    let is_standby = crate::standby::StandbyCluster::of(&p.present()).is_some();
    let mut reasons: Vec<Reason> = findings
        .iter()
        .filter(|finding| decided(finding) && !is_standby)
        .map(|finding| Reason {
            rule: finding.rule(),
            text: finding.to_string(),
            todo: todo(p, finding),
            member: finding.member().cloned(),
        })
        .collect();
    reasons.extend(declined(p));
    reasons.extend(unconfirmed(p));
    if let Some(commits) = p.present().commits().filter(|c| c.wait()) {
        reasons.push(Reason {
            rule: rule!("sync.write-quorum"),
            text: commits.to_string(),
            todo: rule!("sync.write-quorum").hint.to_owned(),
            member: None,
        });
    }
    for member in p.present().awaited() {
        reasons.push(Reason {
            rule: rule!("member.reports"),
            text: format!(
                "the leader was elected {} ms ago, and has not heard from {member} yet",
                p.present().watched().as_millis()
            ),
            todo: String::new(),
            member: Some(member.clone()),
        });
    }
    for found in crate::doctor::members(p) {
        let reason = of_member(found);
        if !reasons.iter().any(|r| r.text == reason.text) {
            reasons.push(reason);
        }
    }
    if reasons.is_empty() {
        reasons.push(Reason {
            rule: Finding::Settled.rule(),
            text: Finding::Settled.to_string(),
            todo: String::new(),
            member: None,
        });
    }
    reasons
}

/// Whether the finding is about a decision. The planner's findings about members may be stale, so
/// they are recomputed.
fn decided(finding: &Finding) -> bool {
    !matches!(
        finding,
        Finding::Settled
            | Finding::CommitsWait { .. }
            | Finding::MemberSilent { .. }
            | Finding::MemberProblem { .. }
    )
}

fn of_member(found: Diagnosis) -> Reason {
    let rule = match found.check {
        "member.reports" => rule!("member.reports"),
        "member.follows" => rule!("member.follows"),
        _ => rule!("member.problem"),
    };
    Reason { rule, text: found.what, todo: found.todo, member: found.member }
}

/// Reports an operator's hook that declined a promotion and left the cluster without a primary.
fn declined(p: &Patient<'_>) -> Option<Reason> {
    if p.present().primary() != Primary::None {
        return None;
    }
    let recent = |at: u64| p.wall.0.saturating_sub(at) < HOOK_MS;
    let said = p.state.history.iter().rev().take_while(|event| recent(event.at.0));
    let (member, text) = said.into_iter().find_map(|event| match &event.kind {
        EventKind::Noticed { member, code: NoticeCode::HookFailed, text } => Some((member, text)),
        _ => None,
    })?;
    Some(Reason {
        rule: rule!("promotion"),
        text: format!("{member}: {text}"),
        todo: "see why the program declines; hanode's log on that node has its output".to_owned(),
        member: Some(member.clone()),
    })
}

/// Reports the standbys that a promoted member waits for before it opens for writes.
fn unconfirmed(p: &Patient<'_>) -> Option<Reason> {
    let tenure = p.state.open_tenure().filter(|t| t.stage == Stage::Promoted)?;
    let config = p.state.current_sync().filter(|c| c.w > 0)?;
    let present = p.present();
    let each: Vec<String> = config.members.iter().map(|m| present.doing(m)).collect();
    let member = &tenure.member;
    Some(Reason {
        rule: rule!("promotion"),
        text: format!(
            "{member} opens for writes once {} of its standbys have confirmed its log: {}",
            config.w,
            each.join("; ")
        ),
        todo: String::new(),
        member: Some(member.clone()),
    })
}

/// Returns the hint for a finding of the planner.
fn todo(p: &Patient<'_>, finding: &Finding) -> String {
    let (refusal, sealed) = match finding {
        Finding::AwaitingCandidates { refusal, sealed } => (refusal, sealed.as_slice()),
        Finding::TakeoverWouldFail { refusal } => (refusal, [].as_slice()),
        Finding::Verifying { missing, .. } if !missing.is_empty() => {
            return missed(p, missing.iter().collect());
        }
        other => return other.todo().to_owned(),
    };
    let mut missing: BTreeSet<&MemberName> = match refusal {
        Refusal::NotCovered { uncovered } => uncovered.iter().flat_map(|u| &u.missing).collect(),
        Refusal::Unverified { missing } => missing.iter().collect(),
        Refusal::NoCandidate { .. } => {
            p.state.members.iter().filter(|(_, m)| m.may_lead()).map(|(name, _)| name).collect()
        }
        _ => return finding.todo().to_owned(),
    };
    // The last primary has all acknowledged commits.
    missing.extend(p.state.tenure.as_ref().map(|t| &t.member));
    missing.retain(|m| !sealed.contains(m) && p.state.members.contains_key(*m));
    match missing.is_empty() {
        true => finding.todo().to_owned(),
        false => missed(p, missing),
    }
}

/// Returns the hint for members that a failover waits for.
///
/// While one of them responds, nothing is lost yet and accepting data loss is never suggested: that
/// member is starting, replaying, or reporting what blocks it. It is suggested only if all of them
/// are unreachable or have lost their data.
fn missed(p: &Patient<'_>, missing: BTreeSet<&MemberName>) -> String {
    let present = p.present();
    let (mut waits, mut ill, mut gone) = (Vec::new(), Vec::new(), Vec::new());
    for member in missing {
        match present.report_of(member).map(|o| &o.report) {
            Some(report) if report.data == Data::Empty => {
                gone.push(format!("{member}, whose data directory is empty"));
            }
            Some(report) => {
                let doing = present.doing(member);
                match keeps_from_running(report) {
                    None => waits.push(doing),
                    Some((said, None)) => ill.push(format!("{doing} ({said})")),
                    Some((said, Some(todo))) => ill.push(format!("{doing} ({said}): {todo}")),
                }
            }
            None if present.hearing(member) == Hearing::Awaited => {
                waits.push(present.doing(member))
            }
            None => {
                let node = p.state.members.get(member).map(|m| format!(" on node {}", m.node));
                gone.push(format!("{member}{}", node.unwrap_or_default()));
            }
        }
    }
    let mut out = Vec::new();
    if !waits.is_empty() {
        out.push(format!("wait, nothing is lost yet: {}", waits.join("; ")));
    }
    if !ill.is_empty() {
        out.push(format!("nothing is lost yet, mend what is named: {}", ill.join("; ")));
    }
    if !gone.is_empty() {
        out.push(format!("start {}", gone.join(" and ")));
    }
    if waits.is_empty()
        && ill.is_empty()
        && let Some(lost) = at_stake(p)
    {
        out.push(format!(
            "only if they are gone for good: `hactl failover --accept-data-loss`, which gives up \
             {lost}"
        ));
    }
    out.join("; ")
}

/// Returns a persistent error that a member reports, with its hint if one is known. A slow seal is
/// not such an error.
fn keeps_from_running(report: &Report) -> Option<(&str, Option<&'static str>)> {
    let alarms = report.alarms.iter().map(|a| &a.text);
    let said: Vec<&str> = report.problems.iter().chain(alarms).map(String::as_str).collect();
    let known = said.iter().find_map(|text| Some((*text, Some(crate::doctor::remedy(text)?))));
    let ended = || said.iter().find(|text| text.starts_with(HAS_ENDED)).map(|text| (*text, None));
    known.or_else(ended)
}

/// Describes what a failover without the missing members would lose, as far as is known. Returns
/// `None` if no member is left to promote.
fn at_stake(p: &Patient<'_>) -> Option<String> {
    let end = |member: &MemberName| match &p.present().report_of(member)?.report.condition {
        Condition::Standby(view) => Some((view.wal_epoch, view.flushed.max(view.replay))),
        _ => None,
    };
    let able = p.state.members.iter().filter(|(_, m)| m.may_lead());
    let (best, member) = able.filter_map(|(name, _)| Some((end(name)?, name))).max()?;
    let known = p.observations.primary_end.max(p.state.primary_end);
    let lsn = best.1;
    Some(match known.filter(|known| *known > best) {
        Some((_, primary)) => format!(
            "every commit after {lsn}, where the log of {member} ends; the primary was at {primary} \
             or later"
        ),
        None => format!(
            "the commits that only they have; the log of {member}, the best of the others, ends at \
             {lsn}"
        ),
    })
}

#[cfg(test)]
mod tests;
