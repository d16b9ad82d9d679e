//! Separates the root causes of an outage from the findings that follow from them.
//!
//! Only a member that is out of service has a root cause: its finding with the deepest [`Symptom`].
//! A finding that no cause explains stays independent, so that it is never folded away.

use std::collections::BTreeMap;

use quorate_types::MemberName;

use super::{Diagnosis, DoctorInput};
use crate::state::cause::{Cause, CauseKind, ErrorClass};
use crate::state::observation::MemberCondition;

/// The place of a finding in an outage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Causality {
    RootCause,
    /// Expected to disappear when the root causes are fixed.
    Consequence,
    #[default]
    Independent,
}

/// A finding's part in an outage. Those of a member are ordered from cause to effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Symptom {
    Unreachable,
    DiskFull,
    /// An error that a full disk explains.
    WriteError,
    /// Any other error that can keep PostgreSQL from running or streaming.
    Error,
    NotStreaming,
    /// A member cannot take part in a quorum.
    Ineligible,
    /// The cluster lacks standbys for commits or for a failover.
    FewStandbys,
    NoPrimary,
    Paused,
}

impl Symptom {
    pub(super) fn of_error(cause: Cause) -> Self {
        match (cause.kind, cause.error) {
            // A promotion that crashes on a full disk reports only a closed connection.
            (_, ErrorClass::DiskFull) | (CauseKind::PromotionFailed, ErrorClass::Other) => {
                Self::WriteError
            }
            _ => Self::Error,
        }
    }
}

/// Sets the causality of one cluster's findings.
pub(super) fn classify(input: &DoctorInput<'_>, findings: &mut [Diagnosis]) {
    use Symptom::*;
    let mut faults: BTreeMap<MemberName, Vec<Symptom>> = BTreeMap::new();
    for finding in findings.iter() {
        if let (Some(member), Some(symptom)) = (&finding.member, finding.symptom)
            && symptom <= NotStreaming
        {
            faults.entry(member.clone()).or_default().push(symptom);
        }
    }
    // An error alone proves no outage: a crash loop is still reported for a while after it ends.
    faults.retain(|member, symptoms| {
        symptoms.iter().any(|s| !matches!(s, WriteError | Error)) || is_failing(input, member)
    });
    let primary = input.primary();
    let is_needed = |name: &MemberName| {
        Some(name) != primary && input.state.members.get(name).is_some_and(|m| m.is_promotable())
    };
    let lacks_member = faults.keys().any(is_needed);
    let has_no_primary = findings.iter().any(|finding| finding.symptom == Some(NoPrimary));
    for finding in findings {
        let Some(symptom) = finding.symptom else { continue };
        let deepest = finding.member.as_ref().and_then(|member| faults.get(member)?.iter().min());
        finding.causality = match (symptom, deepest) {
            (Paused, _) if has_no_primary => Causality::RootCause,
            (FewStandbys | NoPrimary, _) if lacks_member => Causality::Consequence,
            (FewStandbys | NoPrimary, _) | (_, None) => Causality::Independent,
            (_, Some(deepest)) if *deepest == symptom || symptom == Error => Causality::RootCause,
            (_, Some(_)) => Causality::Consequence,
        };
    }
}

fn is_failing(input: &DoctorInput<'_>, member: &MemberName) -> bool {
    input.report_of(member).is_some_and(|observed| {
        let report = &observed.report;
        let is_up = match &report.condition {
            // A standby is of no use to a failover until it is sealed.
            MemberCondition::Standby(view) => {
                view.sealed.is_some() || input.state.open_tenure().is_some()
            }
            other => matches!(other, MemberCondition::Primary(_)),
        };
        !is_up
            || (input.primary().is_none() && report.problem(CauseKind::PromotionFailed).is_some())
    })
}
